{{/* A StatefulSet with a name of more than 52 characters can't label its pods. */}}
{{- define "larder.name" -}}
{{- $name := contains "larder" .Release.Name | ternary .Release.Name (print .Release.Name "-larder") -}}
{{- .Values.fullnameOverride | default $name | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "larder.selector" -}}
app.kubernetes.io/name: larder
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end -}}

{{/* An object's metadata besides its name. It ends within the labels, so that more can follow. */}}
{{- define "larder.metadata" -}}
namespace: {{ quote .Release.Namespace }}
labels:
  {{- include "larder.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ quote .Chart.AppVersion }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{/* The name by which clients and Prometheus verify a node. */}}
{{- define "larder.host" -}}
{{ include "larder.name" . }}.{{ .Release.Namespace }}.svc
{{- end -}}

{{/* The name that resolves to all pods, and under which each pod has its own. */}}
{{- define "larder.podDomain" -}}
{{ include "larder.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "larder.secret" -}}
{{ .Values.existingSecret | default (include "larder.name" .) }}
{{- end -}}

{{/* The name of the certificate's secret, or nothing without TLS. */}}
{{- define "larder.tlsSecret" -}}
{{- if and .Values.tls.existingSecret .Values.tls.certManager.issuerRef -}}
{{ fail "Set only one of tls.existingSecret and tls.certManager.issuerRef." }}
{{- else if .Values.tls.existingSecret -}}
{{ .Values.tls.existingSecret }}
{{- else if .Values.tls.certManager.issuerRef -}}
{{ include "larder.name" . }}-tls
{{- else if not .Values.insecure -}}
{{ fail "Set tls.existingSecret or tls.certManager.issuerRef, or insecure=true on a network that you trust." }}
{{- end -}}
{{- end -}}

{{- define "larder.proxyScheme" -}}
{{ empty .Values.proxy.tlsSecret | ternary "http" "https" }}
{{- end -}}

{{/* The port of the proxy's service. */}}
{{- define "larder.proxyPort" -}}
{{ .Values.proxy.port | default (empty .Values.proxy.tlsSecret | ternary 80 443) }}
{{- end -}}

{{- define "larder.config" -}}
{{ .Values.config }}
{{- if include "larder.tlsSecret" . }}
{{- range $name, $may := dict "admin" "read write lock metrics admin" "client" "read write lock" "metrics" "metrics" }}
[[security.tokens]]
name  = "{{ $name }}"
token = "file:/etc/larder/secrets/{{ $name }}-token"
may   = {{ splitList " " $may | toJson }}
{{- end }}
{{- end }}
{{- end -}}

{{/*
`config` without comments, blanks and quotes, and with each key's table before it, as in `groups.users.ttl=5m`. An array
takes one line. Older versions of Helm can't parse TOML.
*/}}
{{- define "larder.configLines" -}}
{{- $text := regexReplaceAll "#.*|[ \\t\\r\"']" (toString .Values.config) "" }}
{{- $text = regexReplaceAll "([\\[{,])\\n+|\\n+([\\]}])" $text "${1}${2}" }}
{{- $lines := list }}
{{- $table := "" }}
{{- range splitList "\n" $text }}
  {{- if hasPrefix "[" . }}
    {{- $table = print (trimAll "[]" .) "." }}
    {{- $lines = append $lines $table }}
  {{- else }}
    {{- $lines = append $lines (print $table .) }}
  {{- end }}
{{- end }}
{{- join "\n" $lines }}
{{- end -}}
