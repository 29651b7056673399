# Alerts for Prometheus, which scrapes /metrics of every node's admin address. What each means, and what to do, stands in
# docs/operations/alerts.md. `make alerts` runs trunkline.test.yml over them.
#
# Budgets are of 28 days, in which 1 % of events may be bad. An alert fires where 2 % of a budget would go in an hour, 5 % in
# 6 hours or 10 % in 3 days, and it still goes as fast over a twelfth of that time: so it ends soon after its reason has
# (The Site Reliability Workbook, chapter 5).

groups:
  # The share of bad events. What a probe could not measure is neither good nor bad.
  - name: trunkline-shares
    rules:
      - record: trunkline:operations_bad:ratio5m
        expr: >-
          sum by (at, operation) (rate(trunkline_probe_operations_total{outcome=~"late|failed"}[5m]))
          / sum by (at, operation) (rate(trunkline_probe_operations_total{outcome!="not_measured"}[5m]))
      - record: trunkline:operations_bad:ratio30m
        expr: >-
          sum by (at, operation) (rate(trunkline_probe_operations_total{outcome=~"late|failed"}[30m]))
          / sum by (at, operation) (rate(trunkline_probe_operations_total{outcome!="not_measured"}[30m]))
      - record: trunkline:operations_bad:ratio1h
        expr: >-
          sum by (at, operation) (rate(trunkline_probe_operations_total{outcome=~"late|failed"}[1h]))
          / sum by (at, operation) (rate(trunkline_probe_operations_total{outcome!="not_measured"}[1h]))
      - record: trunkline:operations_bad:ratio6h
        expr: >-
          sum by (at, operation) (rate(trunkline_probe_operations_total{outcome=~"late|failed"}[6h]))
          / sum by (at, operation) (rate(trunkline_probe_operations_total{outcome!="not_measured"}[6h]))
      - record: trunkline:operations_bad:ratio3d
        expr: >-
          sum by (at, operation) (rate(trunkline_probe_operations_total{outcome=~"late|failed"}[3d]))
          / sum by (at, operation) (rate(trunkline_probe_operations_total{outcome!="not_measured"}[3d]))
      - record: trunkline:messages_bad:ratio5m
        expr: >-
          sum by (from, to) (rate(trunkline_probe_messages_total{outcome=~"late|failed"}[5m]))
          / sum by (from, to) (rate(trunkline_probe_messages_total{outcome!="not_measured"}[5m]))
      - record: trunkline:messages_bad:ratio30m
        expr: >-
          sum by (from, to) (rate(trunkline_probe_messages_total{outcome=~"late|failed"}[30m]))
          / sum by (from, to) (rate(trunkline_probe_messages_total{outcome!="not_measured"}[30m]))
      - record: trunkline:messages_bad:ratio1h
        expr: >-
          sum by (from, to) (rate(trunkline_probe_messages_total{outcome=~"late|failed"}[1h]))
          / sum by (from, to) (rate(trunkline_probe_messages_total{outcome!="not_measured"}[1h]))
      - record: trunkline:messages_bad:ratio6h
        expr: >-
          sum by (from, to) (rate(trunkline_probe_messages_total{outcome=~"late|failed"}[6h]))
          / sum by (from, to) (rate(trunkline_probe_messages_total{outcome!="not_measured"}[6h]))
      - record: trunkline:messages_bad:ratio3d
        expr: >-
          sum by (from, to) (rate(trunkline_probe_messages_total{outcome=~"late|failed"}[3d]))
          / sum by (from, to) (rate(trunkline_probe_messages_total{outcome!="not_measured"}[3d]))
      # The same of pushes, as the push servers see those of all clients. A probe's own ones that may go elsewhere are left out.
      - record: trunkline:pushes_bad_at_servers:ratio30m
        expr: >-
          1 - sum by (datacenter) (rate(trunkline_push_seconds_bucket{le="0.5"}[30m]))
          / sum by (datacenter) (rate(trunkline_push_messages_total[30m]))
      - record: trunkline:pushes_bad_at_probe:ratio30m
        expr: >-
          sum by (datacenter) (rate(trunkline_probe_operations_total{operation=~"push_.*",at!~".* elsewhere",outcome=~"late|failed"}[30m]))
          / sum by (datacenter) (rate(trunkline_probe_operations_total{operation=~"push_.*",at!~".* elsewhere",outcome!="not_measured"}[30m]))

  # A while more, for in the beginning of a probe a single bad event is a large share: of the four events a minute that there
  # are of a push, it is more than 5.6 % for 5 minutes, and more than 0.933 % for 29.
  - name: trunkline-budgets
    rules:
      - alert: TrunklineOperationsFail
        expr: >-
          (trunkline:operations_bad:ratio1h > 13.44 * 0.01 and trunkline:operations_bad:ratio5m > 13.44 * 0.01)
          or (trunkline:operations_bad:ratio6h > 5.6 * 0.01 and trunkline:operations_bad:ratio30m > 5.6 * 0.01)
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.operation }} at {{ $labels.at }}: {{ $value | humanizePercentage }} fail or take more than 500 ms"
          runbook: docs/operations/alerts.md#trunklineoperationsfail
      - alert: TrunklineOperationsFailSlowly
        expr: >-
          (trunkline:operations_bad:ratio3d > 0.933 * 0.01 and trunkline:operations_bad:ratio6h > 0.933 * 0.01)
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.operation }} at {{ $labels.at }}: {{ $value | humanizePercentage }} fail or take more than 500 ms"
          runbook: docs/operations/alerts.md#trunklineoperationsfailslowly
      - alert: TrunklineMessagesLate
        expr: >-
          (trunkline:messages_bad:ratio1h > 13.44 * 0.01 and trunkline:messages_bad:ratio5m > 13.44 * 0.01)
          or (trunkline:messages_bad:ratio6h > 5.6 * 0.01 and trunkline:messages_bad:ratio30m > 5.6 * 0.01)
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Of the messages pushed at {{ $labels.from }}, {{ $value | humanizePercentage }} cannot be popped at {{ $labels.to }} within 1 s"
          runbook: docs/operations/alerts.md#trunklinemessageslate
      - alert: TrunklineMessagesLateSlowly
        expr: >-
          (trunkline:messages_bad:ratio3d > 0.933 * 0.01 and trunkline:messages_bad:ratio6h > 0.933 * 0.01)
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "Of the messages pushed at {{ $labels.from }}, {{ $value | humanizePercentage }} cannot be popped at {{ $labels.to }} within 1 s"
          runbook: docs/operations/alerts.md#trunklinemessageslateslowly

  - name: trunkline-promises
    rules:
      - alert: TrunklinePromiseBroken
        expr: >-
          sum by (datacenter, kind) (increase(trunkline_probe_violations_total[15m])) > 0
        labels: { severity: page }
        annotations:
          summary: "What must never happen has been seen from {{ $labels.datacenter }}: {{ $labels.kind }}"
          runbook: docs/operations/alerts.md#trunklinepromisebroken
      - alert: TrunklineMessagesWaitForTheirId
        expr: >-
          max by (datacenter) (trunkline_probe_overdue_messages) > 0
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "Messages were acknowledged more than a minute ago and have no ID, so nobody can read them"
          runbook: docs/operations/alerts.md#trunklinemessageswaitfortheirid
      - alert: TrunklineLargeMessagesFail
        expr: >-
          sum by (datacenter) (increase(trunkline_probe_large_messages_total{outcome="failed"}[1h])) > 1.5
        labels: { severity: ticket }
        annotations:
          summary: "Messages of 100 MB do not get from one datacenter to another, as the probe of {{ $labels.datacenter }} sees it"
          runbook: docs/operations/alerts.md#trunklinelargemessagesfail

  # No news is not good news.
  - name: trunkline-measuring
    rules:
      - alert: TrunklineNotMeasured
        expr: >-
          sum by (datacenter) (rate(trunkline_probe_operations_total{outcome!="not_measured"}[10m])) == 0
          or sum by (datacenter) (rate(trunkline_probe_operations_total{outcome="not_measured"}[10m]))
          / sum by (datacenter) (rate(trunkline_probe_operations_total[10m])) > 0.1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "The probe of {{ $labels.datacenter }} cannot tell whether promises are kept"
          runbook: docs/operations/alerts.md#trunklinenotmeasured
      - alert: TrunklinePairNotMeasured
        expr: >-
          sum by (from, to) (rate(trunkline_probe_messages_total{outcome!="not_measured"}[10m])) == 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "No probe can tell whether messages come from {{ $labels.from }} to {{ $labels.to }}"
          runbook: docs/operations/alerts.md#trunklinepairnotmeasured
      - alert: TrunklineProbeMissing
        expr: >-
          absent(trunkline_probe_operations_total)
          or group by (datacenter) (label_replace(trunkline_probe_messages_total, "datacenter", "$1", "to", "(.+)"))
          unless group by (datacenter) (trunkline_probe_operations_total)
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "No probe runs{{ with $labels.datacenter }} in {{ . }}{{ end }}, or Prometheus does not reach it"
          runbook: docs/operations/alerts.md#trunklineprobemissing
      - alert: TrunklineProbeAndServersDisagree
        expr: >-
          abs(trunkline:pushes_bad_at_probe:ratio30m - trunkline:pushes_bad_at_servers:ratio30m) > 0.1
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "At {{ $labels.datacenter }} the share of bad pushes that the probe sees differs from that of all clients by {{ $value | humanizePercentage }}"
          runbook: docs/operations/alerts.md#trunklineprobeandserversdisagree

  - name: trunkline-causes
    rules:
      - alert: TrunklineSubscriptionStale
        expr: >-
          max(trunkline_probe_subscriptions{pace="stale"}) > 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "Messages wait for {{ $value }} subscriptions, and nobody acknowledges any"
          runbook: docs/operations/alerts.md#trunklinesubscriptionstale
      - alert: TrunklineLagRises
        expr: >-
          max(trunkline_probe_subscriptions{pace="falls_behind"}) > 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} subscriptions are popped more slowly than messages come"
          runbook: docs/operations/alerts.md#trunklinelagrises
      - alert: TrunklineReplicationBehind
        expr: >-
          max by (from, datacenter) (trunkline_message_store_behind_seconds) > 30
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.datacenter }} lacks records of {{ $labels.from }} that are {{ $value | humanizeDuration }} old"
          runbook: docs/operations/alerts.md#trunklinereplicationbehind
      - alert: TrunklineDiskFullInAWeek
        expr: >-
          predict_linear(trunkline_storage_free_bytes[1d], 7 * 86400) < 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "The disk of {{ $labels.node }} is full within a week if it goes on filling as it does"
          runbook: docs/operations/alerts.md#trunklinediskfullinaweek
      - alert: TrunklineDiskFullInADay
        expr: >-
          predict_linear(trunkline_storage_free_bytes[6h], 86400) < 0
        for: 30m
        labels: { severity: page }
        annotations:
          summary: "The disk of {{ $labels.node }} is full within a day if it goes on filling as it does"
          runbook: docs/operations/alerts.md#trunklinediskfullinaday
      - alert: TrunklineOrderTimeHeld
        expr: >-
          sum(trunkline_message_id_order_time_held) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "The clocks of the message-id nodes have jumped"
          runbook: docs/operations/alerts.md#trunklineordertimeheld
      - alert: TrunklineClockWrong
        expr: >-
          abs(trunkline_message_id_clock_offset_seconds) > 2
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "The clock of {{ $labels.node }} differs from those of the other message-id nodes"
          runbook: docs/operations/alerts.md#trunklineclockwrong
      - alert: TrunklineGroupDiverged
        expr: >-
          max by (node) (trunkline_groups_diverged) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.node }} no longer serves a group, because its history differs from another node's"
          runbook: docs/operations/alerts.md#trunklinegroupdiverged
      - alert: TrunklineVoterQuarantined
        expr: >-
          max by (node) (trunkline_voter_quarantined) > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.node }} does not vote, because its data directory is a copy and another voter is unreachable"
          runbook: docs/operations/alerts.md#trunklinevoterquarantined
      # The job that scrapes Trunkline must have that name.
      - alert: TrunklineNodeSilent
        expr: >-
          up{job="trunkline"} == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} has not answered for 5 minutes"
          runbook: docs/operations/alerts.md#trunklinenodesilent
      - alert: TrunklineRecordsLost
        expr: >-
          increase(trunkline_message_store_records_lost_total[1h]) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.node }} has found messages of which no replica has a sound copy"
          runbook: docs/operations/alerts.md#trunklinerecordslost
