# The read-through cache of docs/origins/sql.md. Change the URL and the queries to match your database.

minMembers: 2

resources:
  requests: { memory: 1Gi }
  limits: { memory: 1Gi }

config: |
  [groups.users]
  capacity       = "512MiB"
  ttl            = "5m"
  stale_if_error = "1h"
  soft_timeout   = "1s"

  [groups.users.origin]
  kind        = "postgres"
  # Anyone who may read a pod can read this. If the URL has a password, use "env:NAME" and `extraEnv`.
  url         = "postgres://larder@db.shop.svc/app?sslmode=require"
  select      = "SELECT body FROM users WHERE id = $1"
  select_many = "SELECT id, body FROM users WHERE id = ANY($1)"
