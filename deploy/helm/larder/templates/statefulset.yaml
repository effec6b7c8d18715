{{- $tlsSecret := include "larder.tlsSecret" . }}
{{- $scheme := empty $tlsSecret | ternary "HTTP" "HTTPS" }}
{{- $domain := include "larder.podDomain" . }}
{{- $image := required "Set image.repository to an image built from deploy/Dockerfile." .Values.image.repository }}
{{- $sizesDatabases := regexMatch "db1|\\bgroups *=" .Values.config }}
{{- $hasDefaultMemory := eq (toString ((.Values.resources).limits).memory) "512Mi" }}
{{- if and (.Values.redis).enabled $hasDefaultMemory (not $sizesDatabases) }}
{{ fail "Two Redis databases of 256MiB don't fit in 512Mi. Raise resources.limits.memory to 1Gi, or size [groups.db1] in config." }}
{{- end }}
{{- if and (.Values.redis).cluster (not .Values.redis.enabled) }}
{{ fail "redis.cluster adds a port to the one for Redis clients. Set redis.enabled too." }}
{{- end }}
{{- $proxy := (.Values.proxy).enabled | empty | ternary dict .Values.proxy }}
{{- if and $proxy (not (regexMatch "^https?://[^/?#]+/?$" ($proxy.upstream | default ""))) }}
{{ fail "Set proxy.upstream to the application's URL without a path, such as http://web.shop.svc:8000." }}
{{- end }}
{{- if and $proxy $hasDefaultMemory (not (regexMatch "(?m)^[^#\n]*\\b(groups\\.pages\\b|(pages|group) *=)" .Values.config)) }}
{{ fail "256MiB of pages don't fit in 512Mi beside the other groups. Raise resources.limits.memory to 1Gi, or size [groups.pages] in config." }}
{{- end }}
{{- include "larder.checkSharding" . }}
{{- $quorum := include "larder.quorum" . | fromJson }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "larder.name" . }}
  {{- include "larder.metadata" . | nindent 2 }}
spec:
  serviceName: {{ include "larder.name" . }}-headless
  replicas: {{ .Values.replicaCount }}
  podManagementPolicy: {{ $quorum.podManagementPolicy }}
  {{- $dnsWait := include "larder.dnsWait" (dict "root" . "quorum" $quorum) }}
  {{- $dnsWaitSeconds := 35 }}
  {{- if eq $dnsWait "minReadySeconds" }}
  # DNS may remember its last answer for 30 s. Without a quorum, a pod that finds no other there would serve alone.
  minReadySeconds: {{ $dnsWaitSeconds }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "larder.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "larder.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        # Unlike a ConfigMap, this never changes under a running pod, so a bad configuration reaches only the first.
        larder.toml: {{ include "larder.config" . | toJson }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- $hasDrainTimeout := not (kindIs "invalid" .Values.drainTimeoutSeconds) }}
      {{- $softDrainSeconds := int (.Values.softDrainTimeoutSeconds | default 30) }}
      {{- $copyOvertimeSeconds := 300 }}
      {{- $drainSecondsMax := ternary (int .Values.drainTimeoutSeconds) (add $softDrainSeconds $copyOvertimeSeconds) $hasDrainTimeout }}
      terminationGracePeriodSeconds: {{ add .Values.shutdownDelaySeconds $drainSecondsMax 5 }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      {{- range $key := list "affinity" "imagePullSecrets" "nodeSelector" "priorityClassName" "serviceAccountName"
        "tolerations" "topologySpreadConstraints" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- if not .Values.affinity }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "larder.selector" . | nindent 20 }}
      {{- end }}
      containers:
        - name: larder
          image: "{{ $image }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve, --config, /etc/larder/larder.toml, --log-format, json]
          env:
            - { name: LARDER_NODE_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: LARDER_NODE_ADVERTISE, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - { name: LARDER_NODE_LISTEN, value: "{{ .Values.bindAddress }}:5273" }
            - { name: LARDER_NODE_PEER, value: "{{ .Values.bindAddress }}:5274" }
            - { name: LARDER_NODE_ADMIN, value: "{{ .Values.bindAddress }}:5276" }
            {{- if (.Values.redis).enabled }}
            - { name: LARDER_REDIS_LISTEN, value: "{{ .Values.bindAddress }}:6379" }
            {{- end }}
            {{- if (.Values.redis).cluster }}
            - { name: LARDER_REDIS_CLUSTER_LISTEN, value: "{{ .Values.bindAddress }}:6380" }
            {{- if include "larder.tlsSecret" . }}
            # The certificate has the pods' names, but not their addresses.
            - { name: LARDER_REDIS_CLUSTER_ADVERTISE, value: "$(LARDER_NODE_NAME).{{ include "larder.podDomain" . }}:6380" }
            {{- end }}
            {{- end }}
            {{- with $proxy }}
            - { name: LARDER_PROXY_LISTEN, value: "{{ $.Values.bindAddress }}:8080" }
            - { name: LARDER_PROXY_UPSTREAM, value: {{ quote .upstream }} }
            - { name: TMPDIR, value: /var/cache/larder }
            {{- with .defaultTtl }}
            - { name: LARDER_PROXY_DEFAULT_TTL, value: {{ quote . }} }
            {{- end }}
            {{- with .trustedProxies }}
            - { name: LARDER_PROXY_TRUSTED_PROXIES, value: {{ toJson . | quote }} }
            {{- end }}
            {{- if .tlsSecret }}
            - { name: LARDER_PROXY_CERT, value: /etc/larder/proxy/tls.crt }
            - { name: LARDER_PROXY_KEY, value: /etc/larder/proxy/tls.key }
            {{- end }}
            {{- end }}
            {{- with include "larder.copiesEnv" . }}{{ trim . | nindent 12 }}{{ end }}
            - { name: LARDER_NODE_DATA_DIR, value: /var/lib/larder }
            - { name: LARDER_NODE_SHUTDOWN_DELAY, value: {{ .Values.shutdownDelaySeconds }}s }
            {{- if $hasDrainTimeout }}
            - { name: LARDER_NODE_DRAIN_TIMEOUT, value: {{ .Values.drainTimeoutSeconds }}s }
            {{- else }}
            - { name: LARDER_NODE_SOFT_DRAIN_TIMEOUT, value: {{ $softDrainSeconds }}s }
            {{- end }}
            - { name: LARDER_CLUSTER_NAME, value: {{ include "larder.host" . }} }
            - { name: LARDER_CLUSTER_DISCOVERY, value: {{ .Values.discovery }} }
            {{- if not $quorum.isInExtraEnv }}
            - { name: LARDER_CLUSTER_MIN_MEMBERS, value: {{ quote $quorum.minMembers }} }
            {{- end }}
            {{- if eq .Values.discovery "gossip" }}
            - { name: LARDER_CLUSTER_GOSSIP, value: "{{ .Values.bindAddress }}:5275" }
            - { name: LARDER_CLUSTER_GOSSIP_KEY, value: "file:/etc/larder/secrets/gossip-key" }
            - { name: LARDER_CLUSTER_SEEDS, value: '["{{ $domain }}.:5275"]' }
            {{- end }}
            - { name: LARDER_SECURITY_INSECURE, value: {{ quote .Values.insecure }} }
            {{- if $tlsSecret }}
            - { name: LARDER_SECURITY_CERT, value: /etc/larder/tls/tls.crt }
            - { name: LARDER_SECURITY_KEY, value: /etc/larder/tls/tls.key }
            - { name: LARDER_SECURITY_CA, value: /etc/larder/tls/ca.crt }
            - { name: LARDER_SECURITY_NODE_NAMES, value: '["*.{{ $domain }}"]' }
            {{- end }}
            # For commands in `kubectl exec`. The certificate covers the pod's own name.
            - { name: LARDER_NODE, value: "{{ lower $scheme }}://$(LARDER_NODE_NAME).{{ $domain }}:5273" }
            - { name: LARDER_ADMIN, value: "{{ lower $scheme }}://$(LARDER_NODE_NAME).{{ $domain }}:5276" }
            {{- if $tlsSecret }}
            - { name: LARDER_CA, value: /etc/larder/tls/ca.crt }
            - name: LARDER_TOKEN
              valueFrom: { secretKeyRef: { name: {{ include "larder.secret" . }}, key: admin-token } }
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - { name: client, containerPort: 5273 }
            - { name: peer, containerPort: 5274 }
            - { name: gossip, containerPort: 5275, protocol: UDP }
            - { name: admin, containerPort: 5276 }
            {{- if (.Values.redis).enabled }}
            - { name: redis, containerPort: 6379 }
            {{- end }}
            {{- if (.Values.redis).cluster }}
            - { name: redis-cluster, containerPort: 6380 }
            {{- end }}
            {{- if $proxy }}
            - { name: proxy, containerPort: 8080 }
            {{- end }}
          {{- $staysReady := and (not (empty $proxy)) (ne (toString $proxy.readyWithoutQuorum) "false") }}
          {{- if $staysReady }}
          # A rollout must still wait until the pod has joined and has its entries. After ten minutes, it starts again.
          startupProbe:
            httpGet: { path: /readyz, port: admin, scheme: {{ $scheme }} }
            periodSeconds: 3
            timeoutSeconds: 3
            failureThreshold: 200
          {{- end }}
          # A starting node passes this too.
          livenessProbe:
            httpGet: { path: /healthz, port: admin, scheme: {{ $scheme }} }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # One failure means little: every node is unready for a moment when it gains slots.
          readinessProbe:
            httpGet: { path: {{ ternary "/readyz/proxy" "/readyz" $staysReady }}, port: admin, scheme: {{ $scheme }} }
            {{- if eq $dnsWait "probe" }}
            # The next pod must find this one in DNS, which may remember its last answer for 30 s.
            initialDelaySeconds: {{ $dnsWaitSeconds }}
            {{- end }}
            periodSeconds: 3
            timeoutSeconds: 3
            failureThreshold: 3
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
            readOnlyRootFilesystem: true
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - { name: config, mountPath: /etc/larder, readOnly: true }
            - { name: data, mountPath: /var/lib/larder }
            {{- if $proxy }}
            - { name: proxy-buffers, mountPath: /var/cache/larder }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: config
          projected:
            defaultMode: 288 # 0440
            sources:
              - downwardAPI:
                  items: [{ path: larder.toml, fieldRef: { fieldPath: "metadata.annotations['larder.toml']" } }]
              - secret:
                  name: {{ include "larder.secret" . }}
                  items:
                    {{- range list "gossip-key" "admin-token" "client-token" "metrics-token" }}
                    - { key: {{ . }}, path: secrets/{{ . }} }
                    {{- end }}
              {{- if $tlsSecret }}
              - secret:
                  name: {{ $tlsSecret }}
                  items: [{ key: tls.crt, path: tls/tls.crt }, { key: tls.key, path: tls/tls.key }]
              - {{ empty .Values.tls.caConfigMap | ternary "secret" "configMap" }}:
                  name: {{ .Values.tls.caConfigMap | default $tlsSecret }}
                  items: [{ key: ca.crt, path: tls/ca.crt }]
              {{- end }}
              {{- with $proxy.tlsSecret }}
              - secret:
                  name: {{ quote . }}
                  items: [{ key: tls.crt, path: proxy/tls.crt }, { key: tls.key, path: proxy/tls.key }]
              {{- end }}
        {{- if not .Values.persistence.enabled }}
        - { name: data, emptyDir: {} }
        {{- end }}
        {{- if $proxy }}
        - { name: proxy-buffers, emptyDir: {} }
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  {{- if .Values.persistence.enabled }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: {{ .Values.persistence.size }} } }
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
  {{- end }}
