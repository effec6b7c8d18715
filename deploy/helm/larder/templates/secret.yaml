{{- if not .Values.existingSecret }}
{{- /* An upgrade keeps the secrets. With a new gossip key, restarted pods would form a second cluster. */}}
{{- $kept := (lookup "v1" "Secret" .Release.Namespace (include "larder.name" .)).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "larder.name" . }}
  {{- include "larder.metadata" . | nindent 2 }}
  annotations:
    # Like the volumes, it outlives the release. It can also become the existingSecret.
    helm.sh/resource-policy: keep
data:
  gossip-key: {{ get $kept "gossip-key" | default (randBytes 32 | b64enc) }}
  {{- range list "admin-token" "client-token" "metrics-token" }}
  {{ . }}: {{ get $kept . | default (randAlphaNum 43 | b64enc) }}
  {{- end }}
{{- end }}
