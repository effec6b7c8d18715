apiVersion: v1
kind: Service
metadata:
  name: {{ include "larder.name" . }}
  {{- include "larder.metadata" . | nindent 2 }}
spec:
  selector:
    {{- include "larder.selector" . | nindent 4 }}
  ports:
    - { name: client, port: 5273, targetPort: client }
    - { name: peer, port: 5274, targetPort: peer }
    {{- if (.Values.redis).enabled }}
    - { name: redis, port: 6379, targetPort: redis }
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "larder.name" . }}-headless
  {{- include "larder.metadata" . | nindent 2 }}
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  # Pods that start together must find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "larder.selector" . | nindent 4 }}
  ports:
    - { name: peer, port: 5274, targetPort: peer }
    - { name: gossip, port: 5275, targetPort: gossip, protocol: UDP }
    - { name: admin, port: 5276, targetPort: admin }
