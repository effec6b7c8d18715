{{/*
Fails if a Redis database must state `sharded` and doesn't. The node's own check would halt a rollout.
What the chart can't read, such as a list of groups from a secret, is left to the node.
*/}}
{{- define "larder.checkSharding" -}}
{{- $keys := include "larder.configLines" . }}
{{- $env := dict }}
{{- range .Values.extraEnv }}
  {{- $_ := empty .valueFrom | ternary (.value | default "" | toString) "env:" | set $env .name }}
{{- end }}
{{- $inRedis := "(?m)^redis(\\.|=.*[{,])" }}
{{- $listens := or (.Values.redis).enabled $env.LARDER_REDIS_LISTEN (regexMatch (print $inRedis "listen=") $keys) }}
{{- $hasClusterPort := or (.Values.redis).cluster $env.LARDER_REDIS_CLUSTER_LISTEN
  (regexMatch (print $inRedis "cluster_listen=") $keys) }}

{{- $defaultHasOrigin := dict "group" "default" "keys" $keys "env" $env | include "larder.hasOrigin" }}
{{- $databases := list (empty $defaultHasOrigin | ternary "default" "db0") "db1" }}
{{- $listed := regexFind (print $inRedis "groups=(\\[[^\\]]*|[^,}\\n]*)") $keys | splitList "=" | last }}
{{- with $env.LARDER_REDIS_GROUPS | default $listed }}
  {{- $databases = contains ":" . | ternary list (regexFindAll "[\\w-]+" . -1) }}
{{- end }}

{{- $unstated := list }}
{{- range $number, $group := $databases }}
  {{- $query := dict "group" $group "keys" $keys "env" $env }}
  {{- $isStated := or (get $env (print (include "larder.groupVariable" $group) "SHARDED"))
    (regexMatch (print (include "larder.groupPattern" $group) "sharded=") $keys) }}
  {{- if not (or $isStated (include "larder.hasOrigin" $query) (and $hasClusterPort (eq $number 0))) }}
    {{- $unstated = append $unstated $group }}
  {{- end }}
{{- end }}
{{- if and $listens $unstated }}{{ include "larder.shardingChoices" $unstated | fail }}{{ end }}
{{- end -}}

{{- define "larder.shardingChoices" -}}
Set `sharded` in config for each of these Redis databases: {{ join ", " . }}.

For a new cluster, keep each database on one pod, with a copy on another. A group with copies counts twice for memory.
{{ range . }}
  [groups.{{ . }}]
  sharded = false
  copies  = 2
{{- end }}

To keep the values of a running cluster, leave them spread over the pods. MULTI, RENAME and scripts are then not atomic
across keys of different pods.
{{ range . }}
  [groups.{{ . }}]
  sharded = true
{{- end }}
{{- end -}}

{{/* Something if `group` has an origin in the variables `env` or in the lines `keys`, and otherwise nothing. */}}
{{- define "larder.hasOrigin" -}}
{{- $variable := print (include "larder.groupVariable" .group) "ORIGIN" }}
{{- $origin := print (include "larder.groupPattern" .group) "origin" }}
{{- with get .env (print $variable "_KIND") | default (get .env $variable) }}
  {{- if not (regexMatch "(^|kind *= *)[\"']?none\\b" .) }}true{{ end }}
{{- else }}
  {{- $isNone := regexMatch (print $origin "(\\.|=\\{)kind=none\\b") .keys }}
  {{- if and (regexMatch (print $origin "[.=]") .keys) (not $isNone) }}true{{ end }}
{{- end }}
{{- end -}}

{{/* What comes before a key of this group in larder.configLines, as a regular expression. */}}
{{- define "larder.groupPattern" -}}
(?m)^groups(\.|=.*[{,]){{ . }}(\.|=.*[{,])
{{- end -}}

{{/* What comes before a key of this group in a variable's name. */}}
{{- define "larder.groupVariable" -}}
LARDER_GROUPS_{{ upper . | replace "-" "_" }}_
{{- end -}}
