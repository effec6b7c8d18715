# The replacement for Redis of docs/redis.md.

minMembers: 2

redis:
  enabled: true

# Each group holds 256MiB, and counts twice because it has copies.
resources:
  requests: { memory: 1536Mi }
  limits: { memory: 1536Mi }

config: |
  [groups.default]  # database 0
  capacity = "256MiB"
  sharded  = false
  copies   = 2

  [groups.db1]      # databases 1 to 15
  sharded = false
  copies  = 2
