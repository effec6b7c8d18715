{{/* Something if any group has copies, and otherwise nothing. */}}
{{- define "larder.hasCopies" -}}
{{- $inConfig := regexMatch "(?m)^[^#\n]*\\bcopies *= *2" .Values.config }}
{{- if or (eq (int .Values.copies) 2) $inConfig }}true{{ end }}
{{- end -}}

{{/* The variables that `copies` stands for, and the pod's zone if any group has copies. */}}
{{- define "larder.copiesEnv" -}}
{{- if eq (int .Values.copies) 2 }}
{{- /* Comments, the `groups` of a token and origins of the kind none would mislead the patterns below. */}}
{{- $config := regexReplaceAll "(?m)(^|[ \\t])#.*$" .Values.config "" }}
{{- $config = regexReplaceAll "\\[\\[security\\.tokens\\]\\].*(\\n[ \\t]*([^\\[\\s].*)?)*" $config "\n" }}
{{- $config = regexReplaceAll "\\borigin( *= *\\{ *|\\.|\\]\\s*)kind *= *[\"']none[\"']" $config "" }}
{{- $groups := list }}
{{- $defaultHasOrigin := regexMatch "groups\\.default\\.origin|(?m)^\\s*\\[groups\\.default\\].*(\\n[ \\t]*([^\\[\\s].*)?)*\\n[ \\t]*origin\\b" $config }}
{{- if (.Values.redis).enabled }}
{{- if not (regexMatch "\\bgroups *=" $config) }}
{{- $groups = list (ternary "DB0" "DEFAULT" $defaultHasOrigin) "DB1" }}
{{- end }}
{{- else if and (regexMatch "groups\\.default[^\\w-]" $config) (not $defaultHasOrigin) }}
{{- $groups = list "DEFAULT" }}
{{- end }}
{{- if not $groups }}
{{ fail "copies is for the group default and the two default Redis databases. Set copies = 2 on your own groups in config instead." }}
{{- end }}
{{- range $groups }}
- { name: LARDER_GROUPS_{{ . }}_COPIES, value: "2" }
{{- end }}
{{- end }}
{{- $hasZone := contains "LARDER_NODE_ZONE" (toJson .Values.extraEnv) }}
{{- if and (include "larder.hasCopies" .) (not $hasZone) }}
{{- /* Without the label, the variable is empty, and the node ignores it. */}}
- name: LARDER_NODE_ZONE
  valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
{{- end }}
{{- end -}}
