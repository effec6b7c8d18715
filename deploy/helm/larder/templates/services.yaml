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
    {{- if (.Values.redis).cluster }}
    - { name: redis-cluster, port: 6380, targetPort: redis-cluster }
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
{{- if (.Values.proxy).enabled }}
{{- $service := .Values.proxy.service | default dict }}
---
# The proxy has its own service, so that publishing the site does not publish Larder's API.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "larder.name" . }}-proxy
  {{- include "larder.metadata" . | nindent 2 }}
    app.kubernetes.io/component: proxy
  {{- with $service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ $service.type | default "ClusterIP" }}
  {{- with $service.externalTrafficPolicy }}
  externalTrafficPolicy: {{ . }}
  {{- end }}
  selector:
    {{- include "larder.selector" . | nindent 4 }}
  ports:
    - { name: {{ include "larder.proxyScheme" . }}, port: {{ include "larder.proxyPort" . }}, targetPort: proxy }
{{- end }}
