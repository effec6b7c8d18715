# The caching proxy of docs/proxy.md, behind an ingress controller. Change the upstream and the network.

minMembers: 2

proxy:
  enabled: true
  upstream: http://web.shop.svc:8000
  # The addresses of the controller's pods.
  trustedProxies: [10.244.0.0/16]

resources:
  requests: { memory: 2Gi }
  limits: { memory: 2Gi }

config: |
  [groups.pages]
  capacity               = "1GiB"
  stale_while_revalidate = "10s"
  stale_if_error         = "1h"
