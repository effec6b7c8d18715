{{/* The bytes in a size of Larder or a quantity of Kubernetes, or 0 for any other text. */}}
{{- define "larder.bytes" -}}
{{- $text := toString . | lower | nospace | replace "_" "" | trimSuffix "b" }}
{{- $unit := regexFind "[a-z]*$" $text }}
{{- $factors := dict "" 1 "k" 1e3 "m" 1e6 "g" 1e9 "t" 1e12 "ki" 0x1p10 "mi" 0x1p20 "gi" 0x1p30 "ti" 0x1p40 }}
{{- mulf (trimSuffix $unit $text | float64) (get $factors $unit | default 0) | int64 }}
{{- end -}}

{{/* The MiB that the full groups of a pod take. A capacity from a file or a secret counts as 0. */}}
{{- define "larder.capacityMib" -}}
{{- $lines := include "larder.configLines" . | splitList "\n" }}
{{- range .Values.extraEnv }}
  {{- $variable := print .name "=" .value | lower }}
  {{- $lines = append $lines (regexReplaceAll "^larder_(groups)_(.+)_(capacity|when_full|copies)=" $variable "$1.$2.$3=") }}
{{- end }}
{{- $keys := join "\n" $lines | replace "-" "_" }}

{{- $groups := regexFindAll "(?m)^groups\\.\\w+" $keys -1 | default (list "groups.default") }}
{{- if and (.Values.redis).enabled (not (regexMatch "redis[._]groups=" $keys)) }}
  {{- $groups = concat $groups (list "groups.default" "groups.db1") }}
{{- end }}
{{- if and (.Values.proxy).enabled (not (regexMatch "proxy[._]group=" $keys)) }}
  {{- $groups = append $groups "groups.pages" }}
{{- end }}

{{- $copiedGroups := list }}
{{- range regexFindAll "GROUPS_[A-Z0-9]+_COPIES" (include "larder.copiesEnv" .) -1 }}
  {{- $copiedGroups = append $copiedGroups (lower . | trimSuffix "_copies" | replace "_" ".") }}
{{- end }}
{{- $groups = concat $groups $copiedGroups }}

{{- $total := 0 }}
{{- range uniq $groups }}
  {{- $inGroup := print "(?m)^" . "(\\.|=.*[{,])" }}
  {{- $capacity := regexFindAll (print $inGroup "capacity=[^,}\\n]*") $keys -1 | last | default "256MiB" }}
  {{- $bytes := splitList "=" $capacity | last | include "larder.bytes" }}
  {{- $takesOverWhenFull := or (has . $copiedGroups) (regexMatch (print $inGroup "(when_full=reject|copies=2)") $keys) }}
  {{- $mayDouble := and (gt (int $.Values.replicaCount) 1) $takesOverWhenFull }}
  {{- $total = add $total (mul $bytes (ternary 2 1 $mayDouble)) }}
{{- end }}
{{- div $total 0x100000 }}
{{- end -}}

{{/* A warning if the full groups and the process exceed the memory limit. It advises the manual's sizing formula. */}}
{{- define "larder.memoryWarning" -}}
{{- $processMib := 64 }}
{{- $proxyMib := empty (.Values.proxy).enabled | ternary 0 256 }}
{{- $capacityMib := include "larder.capacityMib" . }}
{{- $limit := ((.Values.resources).limits).memory | default 0 }}
{{- $limitMib := div (include "larder.bytes" $limit) 0x100000 }}
{{- if and $limitMib (gt (add $capacityMib $processMib) $limitMib) -}}
WARNING: The groups may take {{ $capacityMib }}Mi, so a pod with a limit of {{ $limitMib }}Mi can be killed when they fill up.
Raise resources.limits.memory to at least {{ add (div (mul $capacityMib 13) 10) $processMib $proxyMib }}Mi, or lower the capacities in config.
{{- end }}
{{- end -}}
