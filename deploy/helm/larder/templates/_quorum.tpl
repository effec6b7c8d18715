{{/*
The podManagementPolicy and minMembers in effect, and the running pods' minMembers, as JSON. 0 stands for no setting.

A StatefulSet's policy is immutable, so only one that is known to be new gets Parallel and a quorum by default. Under
`helm template`, nothing is known: `lookup` returns no list at all, rather than an empty one. The list is of secrets
because Helm needs that permission anyway.
*/}}
{{- define "larder.quorum" -}}
{{- $name := include "larder.name" . }}
{{- $running := (lookup "apps/v1" "StatefulSet" .Release.Namespace $name).spec | default dict }}
{{- $isNew := and .Release.IsInstall (not $running) (lookup "v1" "Secret" .Release.Namespace "") }}
{{- $pod := $running.template }}
{{- if and .Release.IsUpgrade (not $running) }}
  {{- /* The StatefulSet may have been deleted with --cascade=orphan. */}}
  {{- $pod = lookup "v1" "Pod" .Release.Namespace (print $name "-0") }}
{{- end }}
{{- $runningCount := include "larder.minMembersOf" $pod | int }}

{{- $replicas := int .Values.replicaCount }}
{{- $majority := lt $replicas 3 | ternary 1 (div $replicas 2 | add1) }}
{{- $count := int .Values.minMembers }}
{{- $policy := or $isNew (gt (max $count $runningCount) 1) | empty | ternary "OrderedReady" "Parallel" }}
{{- $policy = coalesce .Values.podManagementPolicy $running.podManagementPolicy $policy }}
{{- /* Without a quorum, a partition loses values despite their copies. */}}
{{- $hasOwnCount := contains "LARDER_CLUSTER_MIN_MEMBERS" (toJson .Values.extraEnv) }}
{{- $wantsQuorum := or $isNew $runningCount (and (include "larder.hasCopies" .) (not $hasOwnCount)) }}
{{- if and (not $count) (eq $policy "Parallel") $wantsQuorum }}{{ $count = $majority }}{{ end }}

{{- if and $replicas (lt $replicas (int $running.replicas)) }}
  {{- /* The rollout of a lower minMembers may not have reached all pods yet. */}}
  {{- range until $replicas }}
    {{- $pod = lookup "v1" "Pod" $.Release.Namespace (print $name "-" .) }}
    {{- $runningCount = include "larder.minMembersOf" $pod | int | max $runningCount | int }}
  {{- end }}
{{- end }}

{{- if regexMatch "(?m)^[^#\n]*\\bmin_members *=" .Values.config }}
  {{- fail "Set minMembers instead of min_members in config." }}
{{- else if and (gt $count 1) (has "OrderedReady" (list $policy $running.podManagementPolicy)) }}
  {{- print "minMembers needs podManagementPolicy=Parallel, because one pod alone is never ready. To change the policy "
    "of a release, first run: kubectl delete statefulset " $name " --cascade=orphan" | fail }}
{{- else if and $replicas (gt $count 1) (ge $count $replicas) }}
  {{- fail "Set minMembers below replicaCount, or no pod would serve while one restarts." }}
{{- else if and $replicas (gt $runningCount 1) (ge $runningCount $replicas) (not .Values.allowQuorumLoss) }}
  {{- print "The running pods need " $runningCount " members, so replicaCount=" $replicas " would interrupt the service. "
    "First roll out minMembers=" (max $count 1) " with the current replicaCount, and wait until all pods have it. Or "
    "set allowQuorumLoss=true." | fail }}
{{- end }}
{{- dict "podManagementPolicy" $policy "minMembers" $count "running" $runningCount | toJson }}
{{- end -}}

{{/* The minMembers of a pod or of a pod template, or nothing. */}}
{{- define "larder.minMembersOf" -}}
{{- range ((.).spec).containers }}
  {{- range .env }}
    {{- if eq .name "LARDER_CLUSTER_MIN_MEMBERS" }}{{ .value }}{{ end }}
  {{- end }}
{{- end }}
{{- end -}}
