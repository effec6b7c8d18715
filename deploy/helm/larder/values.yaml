# docs/operating/kubernetes.md explains the chart. It needs `image.repository`, and either `tls` or `insecure`.
# examples/ has the recommended values for each use.

image:
  # There is no published image: build one from deploy/Dockerfile.
  repository: ""
  # By default, the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

replicaCount: 3
# cluster.min_members. With auto, a new release needs a majority of its replicas, and keeps that rule in upgrades. So
# does one with copies whose podManagementPolicy is Parallel. Other releases must state a number, as must two replicas
# and `helm template`. With 1, pods that can't reach each other serve separately, and can lose writes.
minMembers: auto
# Lets an upgrade lower replicaCount to the running pods' minMembers or below. Requests fail during that rollout. Turn
# it off again afterwards, because --reuse-values keeps it.
allowQuorumLoss: false

# The nodes' configuration file. The chart sets names, addresses, discovery and certificates by variables, which beat
# this file. A change restarts the pods one at a time. Anyone who may read a pod can read it, so pass secrets with
# extraEnv or extraVolumes.
config: |
  [groups.default]
  capacity = "256MiB"

# Serves Redis clients on port 6379. Unless `config` sets redis.groups, this adds the groups of databases 0 and 1 that
# it lacks, with 256MiB each: raise the memory for them. Each database without an origin must state `sharded` in
# `config`, as in examples/redis.yaml, except database 0 with `cluster`.
redis:
  enabled: false
  # Also serves database 0 to Redis Cluster clients on port 6380. They connect to each pod, so they must run in the same
  # Kubernetes cluster. Changing this empties database 0, which refuses requests until all pods have restarted.
  # Each pod announces its IP address or, with TLS, its name under the headless service.
  cluster: false

# Serves a web application through the caching proxy, on a service of its own that exposes none of Larder's API. Unless
# `config` sizes it, this adds the group `pages` with 256MiB: raise the memory for it. Other keys of [proxy] and the
# rules go in `config`. The bodies of slow clients wait in an emptyDir.
proxy:
  enabled: false
  # The application, such as http://web.shop.svc:8000.
  upstream: ""
  # The service's port. 0 means 80, or 443 with tlsSecret. The pods listen on 8080.
  port: 0
  # The lifetime of responses that state none, such as 2m. By default, they are not cached.
  defaultTtl: ""
  # The addresses or networks whose X-Forwarded-* headers count, such as those of an ingress controller's pods.
  trustedProxies: []
  # A secret with the site's tls.crt and tls.key. Without it the port speaks plain HTTP, whatever `tls` says.
  tlsSecret: ""
  # Keeps a running pod ready when it loses its quorum, because it can still serve the site without the cache. The pod
  # then also stays in the service of the API and the Redis port, which refuse requests without a quorum. Redis
  # clients are disconnected, and may need several attempts to reach another pod. With true, a pod that has not joined
  # within ten minutes is restarted.
  readyWithoutQuorum: true
  service:
    type: ClusterIP
    annotations: {}
    # For a LoadBalancer or a NodePort. Local keeps the clients' addresses.
    externalTrafficPolicy: ""

# A value of 2 sets `copies = 2` on the group `default`, unless that has an origin, and on the two default Redis
# databases. For other groups, or if `config` sets redis.groups, set `copies = 2` in `config`, as examples/redis.yaml
# does. Copies need the quorum of minMembers to survive a network partition.
copies: 1

# docs/operating/sizing.md derives the memory from the groups' capacities. Count a group with copies twice, because a
# pod exceeds its capacity while it takes over from another. A CPU limit can stall a handoff.
resources:
  requests: { cpu: 500m, memory: 512Mi }
  limits: { memory: 512Mi }

tls:
  # A secret with tls.crt, tls.key and ca.crt.
  existingSecret: ""
  certManager:
    # The issuer that makes that secret instead, such as { name: internal-ca, kind: ClusterIssuer }.
    issuerRef: {}
    # Names besides the services' and the pods'. `kubectl port-forward` needs localhost.
    extraDnsNames: [localhost]
  # A ConfigMap whose ca.crt replaces the secret's, as trust-manager provides. Set it if your issuer writes no ca.crt,
  # or to change the CA.
  caConfigMap: ""

# Lets any client that reaches a pod read, write and stop it, without TLS or a token. Together with `tls`, it lets
# you move a running cluster to TLS.
insecure: false

# A secret with gossip-key, admin-token, client-token and metrics-token. By default, the chart generates one. Tools that
# use `helm template`, such as Argo CD, need this, or each rendering would have other secrets.
existingSecret: ""

# gossip, or etcd or consul with their keys in `config`. The cluster's name is that of the service, such as
# larder.shop.svc. If releases in two Kubernetes clusters share that name and a registry, give each its own etcd_prefix
# or consul_service.
discovery: gossip
clusterDomain: cluster.local
# "[::]" if the pods have IPv6 addresses.
bindAddress: 0.0.0.0

# node.shutdown_delay, node.soft_drain_timeout and node.drain_timeout. The pods' grace period follows from them, and is
# 345 s by default, so don't set these keys in `config`.
shutdownDelaySeconds: 10
# A pod may take five more minutes than this while others copy its values.
softDrainTimeoutSeconds: 30
# If set, this limits the whole drain instead, including the wait for copies.
drainTimeoutSeconds: null

# Parallel, which a quorum needs, or OrderedReady. By default, a release keeps its policy and a new one gets Parallel.
# `helm template` can't tell them apart, and gives OrderedReady unless minMembers is above 1. State it if extraEnv sets
# the quorum, or before you change minMembers to or from 1.
podManagementPolicy: ""

persistence:
  # Write-behind groups need this. Without it, a pod also drops all its values if it loses its quorum and regains it
  # through a new pod.
  enabled: true
  size: 4Gi
  storageClass: ""

podDisruptionBudget:
  enabled: true

# These two need the Prometheus operator. Give them the labels by which your Prometheus selects them.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
# The rules and the dashboard cover all clusters, so enable them in one release only.
prometheusRule:
  enabled: false
  labels: {}
# A ConfigMap for Grafana's sidecar.
dashboard:
  enabled: false
  labels: { grafana_dashboard: "1" }

# For the secrets that `config` reads with "env:NAME" or "file:PATH".
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

fullnameOverride: ""
serviceAccountName: ""
priorityClassName: ""
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
# By default, the pods prefer different machines.
affinity: {}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
