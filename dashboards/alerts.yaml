# Prometheus rules for Larder. docs/operating/runbook.md says what to do about each alert.
#
# The rules expect one job for each cluster, scraped at least every 30 s. Test them with
# `promtool test rules alerts.test.yaml`.

groups:
  - name: larder.rules
    rules:
      - record: job_group:larder_gets:rate5m
        expr: sum by (job, group) (rate(larder_gets_total[5m]))

      - record: job_group:larder_origin_loads:rate5m
        expr: sum by (job, group) (rate(larder_loads_total{source="origin"}[5m]))

      - record: job_group:larder_cluster_hits:rate5m
        expr: sum by (job, group) (rate(larder_cluster_hits_total[5m]))

      # The share of gets that were answered from memory, whichever node had the value. It leaves out the gets of
      # older nodes, which don't count such hits.
      - record: job_group:larder_hit_ratio:rate5m
        expr: |
          job_group:larder_cluster_hits:rate5m
          / (sum by (job, group) (rate(larder_gets_total[5m]) and larder_cluster_hits_total) > 0)

      - record: job_group:larder_origin_error_ratio:rate2m
        expr: |
          sum by (job, group) (rate(larder_origin_requests_total{result!="ok"}[2m]))
          / (sum by (job, group) (rate(larder_origin_requests_total[2m])) > 0)

      - record: job_group:larder_get_duration_seconds:p99_rate5m
        expr: histogram_quantile(0.99, sum by (job, group, le) (rate(larder_get_duration_seconds_bucket[5m]))) >= 0

  - name: larder.alerts
    rules:
      # Each group is compared with its own past, weighted by traffic, because no one ratio suits all groups.
      - alert: LarderHitRatioDropped
        expr: |
          job_group:larder_hit_ratio:rate5m
            < sum_over_time(job_group:larder_cluster_hits:rate5m[1h] offset 10m)
                / sum_over_time(job_group:larder_gets:rate5m[1h] offset 10m) - 0.2
          and job_group:larder_gets:rate5m > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The hit ratio of {{ $labels.group }} has dropped to {{ $value | humanizePercentage }}."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#larderhitratiodropped

      - alert: LarderRequestsFailing
        expr: |
          sum by (job, group, op) (rate(larder_failed_requests_total{op="get"}[2m]))
            > ignoring (op) group_left () 0.01 * sum by (job, group) (rate(larder_gets_total[2m]))
          or sum by (job, group, op) (rate(larder_failed_requests_total{op="write"}[2m]))
            > ignoring (op) group_left () 0.01 * sum by (job, group) (rate(larder_writes_total[2m]))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanize }} {{ $labels.op }}s of {{ $labels.group }} fail every second."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#larderrequestsfailing

      - alert: LarderOriginErrors
        expr: job_group:larder_origin_error_ratio:rate2m > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to the origin of {{ $labels.group }} fail."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#larderoriginerrors

      - alert: LarderOriginBudgetExhausted
        expr: sum by (job, group) (rate(larder_load_errors_total{kind="overload"}[2m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Loads of {{ $labels.group }} are rejected, because too many wait for the origin."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#larderoriginbudgetexhausted

      - alert: LarderUpstreamErrors
        expr: |
          sum by (job) (rate(larder_proxy_upstream_requests_total{result!="ok"}[2m]))
          / sum by (job) (rate(larder_proxy_upstream_requests_total[2m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to the upstream of {{ $labels.job }} fail."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#larderupstreamerrors

      - alert: LarderQueryNotFollowed
        expr: min by (job, group) (larder_query_followed) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The query of {{ $labels.group }} is not followed, so its database gets every read."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#larderquerynotfollowed

      - alert: LarderChangeFeedDown
        expr: max by (job, group) (larder_change_feed_connected) == 0 unless on (job, group) larder_query_followed
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "No node hears of changes at the origin of {{ $labels.group }}."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#larderchangefeeddown

      - alert: LarderFlushesFailing
        expr: >-
          sum by (job, group) (rate(larder_write_behind_flushes_total{result="retry"}[2m])) > 0
          unless sum by (job, group) (rate(larder_write_behind_flushes_total{result="ok"}[2m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The origin of {{ $labels.group }} takes none of the writes that wait for it."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#larderflushesfailing

      - alert: LarderWriteBehindLagging
        expr: max by (job, group) (larder_write_behind_oldest_seconds) > 5 * 60
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "A write to {{ $labels.group }} has waited {{ $value | humanizeDuration }} for the origin."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#larderwritebehindlagging

      - alert: LarderRecoveryWaiting
        expr: larder_write_behind_waiting_slots > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot serve {{ $value }} slots until other members answer."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#larderrecoverywaiting

      - alert: LarderDeadLetters
        expr: larder_write_behind_dead_letters > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} holds writes to {{ $labels.group }} that it gave up on: {{ $value }}."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#larderdeadletters

      - alert: LarderCopiesMissing
        expr: sum by (job, group) (larder_slots_without_copy) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} slots of {{ $labels.group }} have no second copy, so a crash would lose their values."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#lardercopiesmissing

      - alert: LarderValuesLost
        expr: sum by (job, group) (increase(larder_lost_slots_total[5m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Values of {{ $labels.group }} were lost together with their copies."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#lardervalueslost

      # Only groups with copies have larder_slots_without_copy, and only those that reject writes outgrow their capacity.
      - alert: LarderValuesEvicted
        expr: |
          sum by (job, group) (increase(larder_evictions_total{tier="main",reason="capacity"}[5m])) > 0
          and on (job, group) (
            larder_slots_without_copy
            or sum without (tier) (larder_cache_bytes) > 1.25 * larder_cache_capacity_bytes
          )
          unless on (job, group) larder_proxy_info
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The full group {{ $labels.group }} has evicted values that can't be loaded again."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#lardervaluesevicted

      - alert: LarderSplitViews
        expr: count by (job) (count_values by (job) ("digest", larder_view_digest)) > 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The nodes of {{ $labels.job }} have {{ $value }} different member lists."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#lardersplitviews

      - alert: LarderNodeUnreachable
        expr: count by (job, member) (larder_member_reached == 0)
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} of its peers cannot reach the member {{ $labels.member }}."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#lardernodeunreachable

      # A node that is down exports nothing, so only the job's name says that the target is Larder.
      - alert: LarderNodeDown
        expr: up{job=~"larder.*"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#lardernodedown

      - alert: LarderNodeNotReady
        expr: larder_ready == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} runs, but is not ready."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#lardernodenotready

      - alert: LarderReloadFailed
        expr: larder_problems{kind="reload"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} could not reload its configuration."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#larderreloadfailed

      - alert: LarderCertificateExpiring
        expr: larder_certificate_expiry_seconds < 7 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} has {{ $value | humanizeDuration }} left."
          runbook_url: https://github.com/larder-cache/larder/blob/main/docs/operating/runbook.md#lardercertificateexpiring
