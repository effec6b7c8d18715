# The read-through cache of docs/origins/sql.md. Change the URL and the query to match your database,
# and set that up with `larder explain --sql`.

minMembers: 2

resources:
  requests: { memory: 1Gi }
  limits: { memory: 1Gi }

config: |
  [groups.list]
  capacity       = "512MiB"
  ttl            = "1h"
  stale_if_error = "1h"

  [groups.list.origin]
  kind   = "postgres"
  # Anyone who may read a pod can read this. If the URL has a password, use "env:NAME" and `extraEnv`.
  url    = "postgres://larder@db.shop.svc/shop?sslmode=require"
  key    = "{category}:{currency}:{page}"
  format = "rows"
  follow = true
  select = """
      SELECT p.id, p.name, pr.cents FROM products p
      JOIN prices pr ON pr.product_id = p.id AND pr.currency = $2
      WHERE p.category_id = $1 ORDER BY pr.cents, p.id LIMIT 20 OFFSET 20 * $3"""
