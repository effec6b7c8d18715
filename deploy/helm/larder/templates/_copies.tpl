{{/* The variables that `copies` stands for, and the pod's zone if any group has copies. */}}
{{- define "larder.copiesEnv" -}}
{{- $config := regexReplaceAll "(?m)^\\s*#.*$" .Values.config "" }}
{{- $hasCopies := eq (int (.Values.copies | default 1)) 2 }}
{{- if $hasCopies }}
{{- $groups := list }}
{{- $defaultHasOrigin := regexMatch "groups\\.default\\.origin|(?m)^\\s*\\[groups\\.default\\].*(\\n[ \\t]*([^\\[\\s].*)?)*\\n[ \\t]*origin\\b" $config }}
{{- if (.Values.redis).enabled }}
{{- if not (regexMatch "\\bgroups *=" $config) }}
{{- $groups = list (ternary "DB0" "DEFAULT" $defaultHasOrigin) "DB1" }}
{{- end }}
{{- else if and (contains "groups.default" $config) (not $defaultHasOrigin) }}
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
{{- if and (or $hasCopies (regexMatch "\\bcopies *= *2" $config)) (not $hasZone) }}
{{- /* Without the label, the variable is empty, and the node ignores it. */}}
- name: LARDER_NODE_ZONE
  valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
{{- end }}
{{- end -}}
