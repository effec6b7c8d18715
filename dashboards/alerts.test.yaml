# Tests alerts.yaml with its real durations: `promtool test rules alerts.test.yaml`.
#
# Each alert has a case that fires, checked just before and when it is due, and a similar case that must stay silent.

rule_files: [alerts.yaml]
evaluation_interval: 1m
# The alerts read the recorded series. In any other order they fire one evaluation later.
group_eval_order: [larder.rules, larder.alerts]

tests:
  - name: a drop of the hit ratio fires, unlike a steady low ratio, a drop without traffic or a pause
    interval: 1m
    input_series:
      - series: 'larder_gets_total{job="larder",instance="a",group="dropped"}'
        values: 0+600x100
      - series: 'larder_cluster_hits_total{job="larder",instance="a",group="dropped"}'
        values: 0+540x70 37800+0x29
      - series: 'larder_gets_total{job="larder",instance="a",group="low"}'
        values: 0+600x100
      - series: 'larder_cluster_hits_total{job="larder",instance="a",group="low"}'
        values: 0+60x100
      - series: 'larder_gets_total{job="larder",instance="a",group="quiet"}'
        values: 0+30x100
      - series: 'larder_cluster_hits_total{job="larder",instance="a",group="quiet"}'
        values: 0+30x70 2100+0x29
      - series: 'larder_gets_total{job="larder",instance="a",group="paused"}'
        values: 0+600x50 30000+0x20 30600+600x29
      - series: 'larder_cluster_hits_total{job="larder",instance="a",group="paused"}'
        values: 0+540x50 27000+0x20 27540+540x29
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 76m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 77m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderHitRatioDropped",severity="warning",group="dropped"}'
            value: 1

  - name: lasting origin errors fire, unlike a burst or a small share
    interval: 1m
    input_series:
      - series: 'larder_origin_requests_total{job="larder",instance="a",group="failing",op="load",result="ok"}'
        values: 0+90x20
      - series: 'larder_origin_requests_total{job="larder",instance="a",group="failing",op="load",result="timeout"}'
        values: 0+0x5 10+10x14
      - series: 'larder_origin_requests_total{job="larder",instance="a",group="burst",op="load",result="ok"}'
        values: 0+90x20
      - series: 'larder_origin_requests_total{job="larder",instance="a",group="burst",op="load",result="error"}'
        values: 0+0x4 500+0x15
      - series: 'larder_origin_requests_total{job="larder",instance="a",group="few",op="load",result="ok"}'
        values: 0+99x20
      - series: 'larder_origin_requests_total{job="larder",instance="a",group="few",op="load",result="error"}'
        values: 0+1x20
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderOriginErrors",severity="critical",group="failing"}'
            value: 1

  - name: lasting rejections fire, unlike a burst or other errors
    interval: 1m
    input_series:
      - series: 'larder_load_errors_total{job="larder",instance="a",group="busy",kind="overload"}'
        values: 0+0x5 10+10x14
      - series: 'larder_load_errors_total{job="larder",instance="a",group="burst",kind="overload"}'
        values: 0+0x4 500+0x15
      - series: 'larder_load_errors_total{job="larder",instance="a",group="other",kind="peer"}'
        values: 0+10x20
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderOriginBudgetExhausted",severity="warning",group="busy"}'
            value: 1

  - name: lasting upstream errors fire, unlike a burst, a small share or an idle proxy
    interval: 1m
    input_series:
      - series: 'larder_proxy_upstream_requests_total{job="failing",instance="a",result="ok"}'
        values: 0+90x20
      - series: 'larder_proxy_upstream_requests_total{job="failing",instance="a",result="unreachable"}'
        values: 0+0x5 10+10x14
      - series: 'larder_proxy_upstream_requests_total{job="burst",instance="a",result="ok"}'
        values: 0+90x20
      - series: 'larder_proxy_upstream_requests_total{job="burst",instance="a",result="error"}'
        values: 0+0x4 500+0x15
      - series: 'larder_proxy_upstream_requests_total{job="few",instance="a",result="ok"}'
        values: 0+99x20
      - series: 'larder_proxy_upstream_requests_total{job="few",instance="a",result="error"}'
        values: 0+1x20
      - series: 'larder_proxy_upstream_requests_total{job="idle",instance="a",result="error"}'
        values: 7+0x20
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="failing",alertname="LarderUpstreamErrors",severity="critical"}'
            value: 1

  - name: an old unflushed write fires, unlike one that is flushed after five minutes
    interval: 1m
    input_series:
      - series: 'larder_write_behind_oldest_seconds{job="larder",instance="a",group="stuck"}'
        values: 0+60x20
      - series: 'larder_write_behind_oldest_seconds{job="larder",instance="a",group="slow"}'
        values: 0+60x5 0+0x14
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 7m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 8m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderWriteBehindLagging",severity="critical",group="stuck"}'
            value: 1

  - name: a change feed fires once its last listener has gone
    interval: 1m
    input_series:
      - series: 'larder_change_feed_connected{job="larder",instance="a",group="g"}'
        values: 1 0+0x9
      - series: 'larder_change_feed_connected{job="larder",instance="b",group="g"}'
        values: 1+0x4 0+0x5
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderChangeFeedDown",severity="critical",group="g"}'
            value: 1

  - name: a query that is not followed has one alert of its own
    interval: 1m
    input_series:
      - series: 'larder_query_followed{job="larder",instance="a",group="g"}'
        values: 1 0 1+0x2 0+0x5
      - series: 'larder_change_feed_connected{job="larder",instance="a",group="g"}'
        values: 1 0 1+0x2 0+0x5
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderQueryNotFollowed",severity="critical",group="g"}'
            value: 1

  - name: retried flushes fire once none succeeds
    interval: 1m
    input_series:
      - series: 'larder_write_behind_flushes_total{job="larder",instance="a",group="g",result="retry"}'
        values: 0+5x10
      - series: 'larder_write_behind_flushes_total{job="larder",instance="a",group="g",result="ok"}'
        values: 0+5x5 25+0x4
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 8m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderFlushesFailing",severity="warning",group="g"}'
            value: 1

  - name: a dead letter fires until it is retried or dropped
    interval: 1m
    input_series:
      - series: 'larder_write_behind_dead_letters{job="larder",instance="a",group="g"}'
        values: 0 0 1+0x60 0
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderDeadLetters",severity="warning",group="g",instance="a"}'
            value: 1
      - expr: ALERTS{alertstate="firing"}
        eval_time: 62m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderDeadLetters",severity="warning",group="g",instance="a"}'
            value: 1
      - expr: ALERTS{alertstate="firing"}
        eval_time: 63m
        exp_samples: []

  - name: differing views fire, unlike a view change or another cluster
    interval: 1m
    input_series:
      - series: 'larder_view_digest{job="larder",instance="a"}'
        values: 1 1 2+0x18
      - series: 'larder_view_digest{job="larder",instance="b"}'
        values: 1 1 1 2 2 3+0x15
      - series: 'larder_view_digest{job="larder-test",instance="c"}'
        values: 4+0x20
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 9m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderSplitViews",severity="critical"}'
            value: 1

  - name: an unreachable member fires once for all peers, unlike a restart
    interval: 1m
    input_series:
      - series: 'larder_member_reached{job="larder",instance="a",member="c"}'
        values: 1 1 0+0x10
      - series: 'larder_member_reached{job="larder",instance="b",member="c"}'
        values: 1 1 0+0x10
      - series: 'larder_member_reached{job="larder",instance="a",member="b"}'
        values: 1 0 0 1+0x9
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderNodeUnreachable",severity="critical",member="c"}'
            value: 1

  - name: a node that stays down fires, unlike a restart or another program
    interval: 1m
    input_series:
      - series: 'up{job="larder",instance="a"}'
        values: 1 1 0+0x10
      - series: 'up{job="larder",instance="b"}'
        values: 1 0 0 1+0x9
      - series: 'up{job="postgres",instance="c"}'
        values: 0+0x12
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderNodeDown",severity="warning",instance="a"}'
            value: 1

  - name: a node that stays unready fires, unlike a start
    interval: 1m
    input_series:
      - series: 'larder_ready{job="larder",instance="a"}'
        values: 1 1 0+0x10
      - series: 'larder_ready{job="larder",instance="b"}'
        values: 0 0 1+0x10
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderNodeNotReady",severity="critical",instance="a"}'
            value: 1

  - name: a certificate fires in its last week
    interval: 1m
    input_series:
      - series: 'larder_certificate_expiry_seconds{job="larder",instance="a"}'
        values: 604860-60x10
      - series: 'larder_certificate_expiry_seconds{job="larder",instance="b"}'
        values: 700000-60x10
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 7m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderCertificateExpiring",severity="warning",instance="a"}'
            value: 1

  - name: failing gets and writes fire, unlike a small share
    interval: 1m
    input_series:
      - series: 'larder_gets_total{job="larder",instance="a",group="failing"}'
        values: 0+100x20
      - series: 'larder_failed_requests_total{job="larder",instance="a",group="failing",op="get"}'
        values: 0+0x5 10+10x14
      - series: 'larder_writes_total{job="larder",instance="a",group="failing",result="ok"}'
        values: 0+0x20
      - series: 'larder_failed_requests_total{job="larder",instance="a",group="failing",op="write"}'
        values: 0+0x5 1+1x14
      - series: 'larder_gets_total{job="larder",instance="a",group="few"}'
        values: 0+1000x20
      - series: 'larder_failed_requests_total{job="larder",instance="a",group="few",op="get"}'
        values: 0+1x20
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderRequestsFailing",severity="critical",group="failing",op="get"}'
            value: 1
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderRequestsFailing",severity="critical",group="failing",op="write"}'
            value: 1

  - name: a recovery that waits fires, unlike one that ends
    interval: 1m
    input_series:
      - series: 'larder_write_behind_waiting_slots{job="larder",instance="a"}'
        values: 0 5461+0x9
      - series: 'larder_write_behind_waiting_slots{job="larder",instance="b"}'
        values: 0 5461 0+0x8
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderRecoveryWaiting",severity="critical",instance="a"}'
            value: 1

  - name: slots that stay without a copy fire, unlike those of a deploy
    interval: 1m
    input_series:
      - series: 'larder_slots_without_copy{job="larder",instance="a",group="lasting"}'
        values: 0 5461+0x9
      - series: 'larder_slots_without_copy{job="larder",instance="a",group="deployed"}'
        values: 0 5461 2730 0 2730 0+0x5
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderCopiesMissing",severity="warning",group="lasting"}'
            value: 1

  - name: a new loss of slots fires, unlike an old one
    interval: 1m
    input_series:
      - series: 'larder_lost_slots_total{job="larder",instance="a",group="new"}'
        values: 0 0 0 5461+0x6
      - series: 'larder_lost_slots_total{job="larder",instance="a",group="old"}'
        values: 5461+0x9
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderValuesLost",severity="warning",group="new"}'
            value: 1

  - name: evictions fire in a group that has copies or rejects writes, unlike expiry or evictions in a cache
    interval: 1m
    input_series:
      - series: 'larder_evictions_total{job="larder",instance="a",group="copied",tier="main",reason="capacity"}'
        values: 0 0 0 50+0x6
      - series: 'larder_slots_without_copy{job="larder",instance="a",group="copied"}'
        values: 0+0x9
      - series: 'larder_evictions_total{job="larder",instance="a",group="pages",tier="main",reason="capacity"}'
        values: 0 0 0 50+0x6
      - series: 'larder_slots_without_copy{job="larder",instance="a",group="pages"}'
        values: 0+0x9
      - series: 'larder_proxy_info{job="larder",instance="a",group="pages"}'
        values: 1+0x9
      - series: 'larder_evictions_total{job="larder",instance="a",group="expiring",tier="main",reason="expired"}'
        values: 0 0 0 50+0x6
      - series: 'larder_slots_without_copy{job="larder",instance="a",group="expiring"}'
        values: 0+0x9
      - series: 'larder_evictions_total{job="larder",instance="a",group="rejecting",tier="main",reason="capacity"}'
        values: 0 0 0 50+0x6
      - series: 'larder_cache_bytes{job="larder",instance="a",group="rejecting",tier="main"}'
        values: 1990+0x9
      - series: 'larder_cache_capacity_bytes{job="larder",instance="a",group="rejecting"}'
        values: 1000+0x9
      - series: 'larder_evictions_total{job="larder",instance="a",group="cache",tier="main",reason="capacity"}'
        values: 0 0 0 50+0x6
      - series: 'larder_cache_bytes{job="larder",instance="a",group="cache",tier="main"}'
        values: 1000+0x9
      - series: 'larder_cache_capacity_bytes{job="larder",instance="a",group="cache"}'
        values: 1000+0x9
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderValuesEvicted",severity="warning",group="copied"}'
            value: 1
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderValuesEvicted",severity="warning",group="rejecting"}'
            value: 1

  - name: a failed reload fires, unless it is mended soon
    interval: 1m
    input_series:
      - series: 'larder_problems{job="larder",instance="a",kind="reload"}'
        values: 0 1+0x9
      - series: 'larder_problems{job="larder",instance="b",kind="reload"}'
        values: 0 1 1 0+0x7
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - labels: 'ALERTS{alertstate="firing",job="larder",alertname="LarderReloadFailed",severity="warning",instance="a",kind="reload"}'
            value: 1
