{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "larder.name" . }}
  {{- include "larder.metadata" . | nindent 2 }}
    {{- with .Values.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "larder.selector" . | nindent 6 }}
      app.kubernetes.io/component: headless
  endpoints:
    - port: admin
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval }}
      # The rules expect a job for each cluster, whose name starts with "larder". A pod keeps its name, but not its IP.
      relabelings:
        - { action: replace, targetLabel: job, replacement: larder/{{ .Release.Namespace }}/{{ .Release.Name }} }
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
      {{- with include "larder.tlsSecret" . }}
      scheme: https
      authorization:
        credentials: { name: {{ include "larder.secret" $ }}, key: metrics-token }
      tlsConfig:
        # Prometheus connects to a pod's IP, which the certificate does not bear.
        serverName: {{ include "larder.host" $ }}
        ca:
          {{- if $.Values.tls.caConfigMap }}
          configMap: { name: {{ $.Values.tls.caConfigMap }}, key: ca.crt }
          {{- else }}
          secret: { name: {{ . }}, key: ca.crt }
          {{- end }}
      {{- end }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "larder.name" . }}
  {{- include "larder.metadata" . | nindent 2 }}
    {{- with .Values.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if .Values.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "larder.name" . }}-dashboard
  {{- include "larder.metadata" . | nindent 2 }}
    {{- with .Values.dashboard.labels }}{{ toYaml . | nindent 4 }}{{ end }}
data:
  larder.json: |
    {{- .Files.Get "files/larder.json" | nindent 4 }}
{{- end }}
