{{- if .Values.tls.certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "larder.name" . }}
  {{- include "larder.metadata" . | nindent 2 }}
spec:
  secretName: {{ include "larder.tlsSecret" . }}
  issuerRef: {{ toJson .Values.tls.certManager.issuerRef }}
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - "*.{{ include "larder.podDomain" . }}"
    - {{ include "larder.name" . }}
    - {{ include "larder.name" . }}.{{ .Release.Namespace }}
    - {{ include "larder.host" . }}
    - {{ include "larder.host" . }}.{{ .Values.clusterDomain }}
    {{- range .Values.tls.certManager.extraDnsNames }}
    - {{ quote . }}
    {{- end }}
{{- end }}
