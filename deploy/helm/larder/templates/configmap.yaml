apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "larder.name" . }}
  {{- include "larder.metadata" . | nindent 2 }}
data:
  larder.toml: |
    {{- include "larder.config" . | trim | nindent 4 }}
