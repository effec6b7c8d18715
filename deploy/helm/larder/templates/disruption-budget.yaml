{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "larder.name" . }}
  {{- include "larder.metadata" . | nindent 2 }}
spec:
  # An unflushed write is on two nodes.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "larder.selector" . | nindent 6 }}
{{- end }}
