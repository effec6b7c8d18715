{{/*
The podManagementPolicy and minMembers in effect, and the running pods' minMembers, as JSON. 0 stands for a number
that is unknown or not set. `isInExtraEnv` tells that the chart must not set the variable a second time.

A StatefulSet's policy is immutable, so only one that is known to be new gets Parallel and a quorum by default. Under
`helm template`, nothing is known: `lookup` returns no list at all, rather than an empty one. The list is of secrets
because Helm needs that permission anyway.

Where the chart can't choose a quorum, the user must choose. It runs without one unasked only if there is no second pod.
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
{{- $own := dict }}
{{- range .Values.extraEnv }}
  {{- if eq .name "LARDER_CLUSTER_MIN_MEMBERS" }}{{ $own = . }}{{ end }}
{{- end }}
{{- /* Without a quorum, a partition loses values despite their copies. */}}
{{- $wantsQuorum := or $isNew $runningCount (include "larder.hasCopies" .) }}
{{- if and (not $count) (not $own) (eq $policy "Parallel") $wantsQuorum (ne $replicas 2) }}
  {{- $count = $majority }}
{{- end }}
{{- $inEffect := empty $own | ternary $count (int $own.value) }}
{{- if gt (include "larder.minMembersValues" $running.template | fromJsonArray | len) 1 }}
  {{- /* Chart 0.2.0 kept such a pair from an older chart. A patch that removes one of the two removes both. */}}
  {{- print "The StatefulSet has LARDER_CLUSTER_MIN_MEMBERS twice, so Helm can't update it. First run: kubectl "
    "delete statefulset " $name " --cascade=orphan" | fail }}
{{- end }}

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
    "First roll out minMembers=" ($inEffect | default $majority) " with the current replicaCount, and wait until all "
    "pods have it. Or set allowQuorumLoss=true." | fail }}
{{- else if and $own (not $own.value) (not $own.valueFrom) }}
  {{- fail "LARDER_CLUSTER_MIN_MEMBERS is empty in extraEnv. Remove it, and set minMembers." }}
{{- else if not (or $count $own) }}
  {{- $isParallel := eq ($running.podManagementPolicy | default "") "Parallel" }}
  {{- $needsNewSet := not (or $isNew $isParallel) }}
  {{- dict "name" $name "namespace" .Release.Namespace "replicas" $replicas "needsNewSet" $needsNewSet
    | include "larder.quorumChoices" | fail }}
{{- end }}
{{- dict "podManagementPolicy" $policy "minMembers" $inEffect "isInExtraEnv" (not (empty $own)) "running" $runningCount
  | toJson }}
{{- end -}}

{{- define "larder.quorumChoices" -}}
Set minMembers, because the chart can't choose a quorum for this release.

To run without a quorum, set the following. Pods that can't reach each other then serve separately, which can lose
acknowledged writes and give a lock two holders.

  minMembers: 1

To run with a quorum, set:
{{ if lt .replicas 3 }}
  replicaCount: 3
{{- end }}
  minMembers: {{ div (max .replicas 3) 2 | add1 }}
  podManagementPolicy: Parallel
{{- if .needsNewSet }}

Kubernetes can't change the policy of a StatefulSet. If yours exists with OrderedReady, first run this command, which
leaves the pods running:

  kubectl --namespace {{ .namespace }} delete statefulset {{ .name }} --cascade=orphan
{{- end }}

See "The quorum" in docs/operating/kubernetes.md.
{{- end -}}

{{/*
How a rollout waits until DNS has a new pod's address: "minReadySeconds", "probe" or nothing. Without a quorum, the next
pod would serve alone if it found only former addresses there.

Before Kubernetes 1.34, a rollout with Parallel ignores minReadySeconds, so the pod's readiness has to wait instead.
That would only prolong the outage of a single pod. But a pod that is left after scaling down keeps the delay, because a
change would restart it and lose its values. `helm template` can't tell the two apart.
*/}}
{{- define "larder.dnsWait" -}}
{{- if gt (int .quorum.minMembers) 1 }}
{{- else if eq .quorum.podManagementPolicy "OrderedReady" }}minReadySeconds
{{- else if eq .root.Values.discovery "gossip" }}
  {{- $namespace := .root.Release.Namespace }}
  {{- $needsDelay := or (gt (int .root.Values.replicaCount) 1) (not (lookup "v1" "Secret" $namespace "")) }}
  {{- $running := lookup "apps/v1" "StatefulSet" $namespace (include "larder.name" .root) }}
  {{- range ((($running.spec).template).spec).containers }}
    {{- $needsDelay = or $needsDelay (.readinessProbe).initialDelaySeconds }}
  {{- end }}
  {{- if $needsDelay }}probe{{ end }}
{{- end }}
{{- end -}}

{{/* The minMembers of a pod or of a pod template, or nothing. If the variable is there twice, the last one counts. */}}
{{- define "larder.minMembersOf" -}}
{{- include "larder.minMembersValues" . | fromJsonArray | last | default "" }}
{{- end -}}

{{/* The values of all variables that set minMembers in a pod or in a pod template, as JSON. */}}
{{- define "larder.minMembersValues" -}}
{{- $values := list }}
{{- range ((.).spec).containers }}
  {{- range .env }}
    {{- if eq .name "LARDER_CLUSTER_MIN_MEMBERS" }}{{ $values = append $values .value }}{{ end }}
  {{- end }}
{{- end }}
{{- toJson $values }}
{{- end -}}
