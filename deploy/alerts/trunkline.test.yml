# Run by `make alerts`. In these a probe makes 5 pops a minute at nyc, and 20 messages a minute come from nyc to sea.

rule_files: [trunkline.yml]
evaluation_interval: 1m
# Without it promtool takes them in any order, and alerts may see the shares of a minute ago.
group_eval_order: [trunkline-shares, trunkline-budgets, trunkline-promises, trunkline-measuring, trunkline-causes]

tests:
  - name: one pop in a hundred may fail, and a single bad event wakes nobody
    interval: 1m
    input_series:
      - series: trunkline_probe_operations_total{datacenter="nyc",at="nyc",operation="pop",outcome="good"}
        values: 0+5x120
      - series: trunkline_probe_operations_total{datacenter="nyc",at="nyc",operation="pop",outcome="failed"}
        values: 0 1x119
      - series: trunkline_probe_operations_total{datacenter="sea",at="sea",operation="pop",outcome="good"}
        values: 0+5x120
      - series: trunkline_probe_messages_total{datacenter="nyc",from="nyc",to="sea",outcome="good"}
        values: 0+20x120
      - series: trunkline_probe_messages_total{datacenter="nyc",from="nyc",to="sea",outcome="late"}
        values: 0+0x120
      - series: trunkline_probe_violations_total{datacenter="nyc",kind="lost"}
        values: 0+0x120
      - series: trunkline_probe_overdue_messages{datacenter="nyc"}
        values: 0x120
    alert_rule_test:
      - { eval_time: 2m, alertname: TrunklineOperationsFail }
      - { eval_time: 3m, alertname: TrunklineOperationsFail }
      - { eval_time: 5m, alertname: TrunklineOperationsFail }
      - { eval_time: 20m, alertname: TrunklineOperationsFailSlowly }
      - { eval_time: 2h, alertname: TrunklineOperationsFail }
      - { eval_time: 2h, alertname: TrunklineOperationsFailSlowly }
      - { eval_time: 2h, alertname: TrunklineMessagesLate }
      - { eval_time: 2h, alertname: TrunklineMessagesLateSlowly }
      - { eval_time: 2h, alertname: TrunklinePromiseBroken }
      - { eval_time: 2h, alertname: TrunklineMessagesWaitForTheirId }
      - { eval_time: 2h, alertname: TrunklineNotMeasured }
      - { eval_time: 2h, alertname: TrunklinePairNotMeasured }
      - { eval_time: 2h, alertname: TrunklineProbeMissing }

  - name: an outage pages after 13.44 % of an hour, and ends half an hour after it is over
    interval: 1m
    input_series:
      - series: trunkline_probe_operations_total{datacenter="nyc",at="nyc",operation="pop",outcome="good"}
        values: 0+5x60 300x19 300+5x60
      - series: trunkline_probe_operations_total{datacenter="nyc",at="nyc",operation="pop",outcome="failed"}
        values: 0x60 0+5x20 100x60
    alert_rule_test:
      - { eval_time: 65m, alertname: TrunklineOperationsFail }
      - eval_time: 75m
        alertname: TrunklineOperationsFail
        exp_alerts:
          - exp_labels: { severity: page, at: nyc, operation: pop }
            exp_annotations:
              summary: "pop at nyc: 23.73% fail or take more than 500 ms"
              runbook: docs/operations/alerts.md#trunklineoperationsfail
      - { eval_time: 112m, alertname: TrunklineOperationsFail }

  - name: messages that come late from one datacenter to another page, and name the pair
    interval: 1m
    input_series:
      - series: trunkline_probe_messages_total{datacenter="nyc",from="nyc",to="sea",outcome="good"}
        values: 0+18x130
      - series: trunkline_probe_messages_total{datacenter="nyc",from="nyc",to="sea",outcome="late"}
        values: 0+2x130
      - series: trunkline_probe_messages_total{datacenter="nyc",from="sea",to="nyc",outcome="good"}
        values: 0+20x130
      - series: trunkline_probe_messages_total{datacenter="nyc",from="sea",to="nyc",outcome="late"}
        values: 0+0x130
    alert_rule_test:
      - eval_time: 2h
        alertname: TrunklineMessagesLate
        exp_alerts:
          - exp_labels: { severity: page, from: nyc, to: sea }
            exp_annotations:
              summary: "Of the messages pushed at nyc, 10% cannot be popped at sea within 1 s"
              runbook: docs/operations/alerts.md#trunklinemessageslate

  - name: what must never happen pages at once
    interval: 1m
    input_series:
      - series: trunkline_probe_violations_total{datacenter="sea",kind="doubled"}
        values: 0x10 1x60
      - series: trunkline_probe_overdue_messages{datacenter="sea"}
        values: 0x10 7x60
    alert_rule_test:
      - { eval_time: 10m, alertname: TrunklinePromiseBroken }
      - eval_time: 12m
        alertname: TrunklinePromiseBroken
        exp_alerts:
          - exp_labels: { severity: page, datacenter: sea, kind: doubled }
            exp_annotations:
              summary: "What must never happen has been seen from sea: doubled"
              runbook: docs/operations/alerts.md#trunklinepromisebroken
      - { eval_time: 30m, alertname: TrunklinePromiseBroken }
      - { eval_time: 15m, alertname: TrunklineMessagesWaitForTheirId }
      - eval_time: 25m
        alertname: TrunklineMessagesWaitForTheirId
        exp_alerts:
          - exp_labels: { severity: page, datacenter: sea }
            exp_annotations:
              summary: Messages were acknowledged more than a minute ago and have no ID, so nobody can read them
              runbook: docs/operations/alerts.md#trunklinemessageswaitfortheirid

  - name: no news is not good news
    interval: 1m
    input_series:
      # nyc's probe misses a fifth of its beats, sea's measures nothing.
      - series: trunkline_probe_operations_total{datacenter="nyc",at="nyc",operation="pop",outcome="good"}
        values: 0+4x60
      - series: trunkline_probe_operations_total{datacenter="nyc",at="nyc",operation="pop",outcome="not_measured"}
        values: 0+1x60
      - series: trunkline_probe_operations_total{datacenter="sea",at="sea",operation="pop",outcome="good"}
        values: 7x60
      - series: trunkline_probe_messages_total{datacenter="nyc",from="nyc",to="sea",outcome="good"}
        values: 7x60
    alert_rule_test:
      - eval_time: 30m
        alertname: TrunklineNotMeasured
        exp_alerts:
          - exp_labels: { severity: ticket, datacenter: nyc }
            exp_annotations:
              summary: The probe of nyc cannot tell whether promises are kept
              runbook: docs/operations/alerts.md#trunklinenotmeasured
          - exp_labels: { severity: ticket, datacenter: sea }
            exp_annotations:
              summary: The probe of sea cannot tell whether promises are kept
              runbook: docs/operations/alerts.md#trunklinenotmeasured
      - eval_time: 30m
        alertname: TrunklinePairNotMeasured
        exp_alerts:
          - exp_labels: { severity: ticket, from: nyc, to: sea }
            exp_annotations:
              summary: No probe can tell whether messages come from nyc to sea
              runbook: docs/operations/alerts.md#trunklinepairnotmeasured
      - { eval_time: 30m, alertname: TrunklineProbeMissing }

  - name: a datacenter without a probe is told of by the others
    interval: 1m
    input_series:
      - series: trunkline_probe_operations_total{datacenter="nyc",at="nyc",operation="pop",outcome="good"}
        values: 0+5x30
      - series: trunkline_probe_messages_total{datacenter="nyc",from="nyc",to="sea",outcome="good"}
        values: 0+20x30
      - series: trunkline_probe_messages_total{datacenter="nyc",from="sea",to="nyc",outcome="good"}
        values: 0+20x30
    alert_rule_test:
      - eval_time: 15m
        alertname: TrunklineProbeMissing
        exp_alerts:
          - exp_labels: { severity: ticket, datacenter: sea }
            exp_annotations:
              summary: No probe runs in sea, or Prometheus does not reach it
              runbook: docs/operations/alerts.md#trunklineprobemissing

  - name: a cluster without a probe is told of
    interval: 1m
    input_series: []
    alert_rule_test:
      - eval_time: 15m
        alertname: TrunklineProbeMissing
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: No probe runs, or Prometheus does not reach it
              runbook: docs/operations/alerts.md#trunklineprobemissing

  - name: clients suffer and the probe does not see it
    interval: 1m
    input_series:
      - series: trunkline_probe_operations_total{datacenter="nyc",at="nyc",operation="push_local",outcome="good"}
        values: 0+5x120
      - series: trunkline_probe_operations_total{datacenter="nyc",at="nyc",operation="push_local",outcome="late"}
        values: 0+0x120
      - series: trunkline_push_messages_total{datacenter="nyc",level="local",outcome="ok"}
        values: 0+100x120
      - series: trunkline_push_seconds_bucket{datacenter="nyc",level="local",le="0.5"}
        values: 0+60x120
    alert_rule_test:
      - eval_time: 100m
        alertname: TrunklineProbeAndServersDisagree
        exp_alerts:
          - exp_labels: { severity: ticket, datacenter: nyc }
            exp_annotations:
              summary: At nyc the share of bad pushes that the probe sees differs from that of all clients by 40%
              runbook: docs/operations/alerts.md#trunklineprobeandserversdisagree

  - name: causes have their own alerts
    interval: 1m
    input_series:
      - series: trunkline_message_store_behind_seconds{datacenter="nyc",node="nyc-store-1",from="sea"}
        values: 45x60
      - series: trunkline_message_store_behind_seconds{datacenter="nyc",node="nyc-store-2",from="sea"}
        values: 0x60
      - series: trunkline_probe_subscriptions{datacenter="nyc",pace="stale"}
        values: 0x9 2x110
      - series: trunkline_probe_subscriptions{datacenter="sea",pace="stale"}
        values: 0x9 1x110
      - series: trunkline_probe_subscriptions{datacenter="nyc",pace="falls_behind"}
        values: 0x9 1x30 0x9 1x70
      # Two in a row, and one alone.
      - series: trunkline_probe_large_messages_total{datacenter="nyc",outcome="failed"}
        values: 0x9 1x9 2x90
      - series: trunkline_probe_large_messages_total{datacenter="sea",outcome="failed"}
        values: 0x9 1x110
      - series: trunkline_message_id_order_time_held{datacenter="nyc",node="nyc-message-id"}
        values: 2x60
      - series: trunkline_message_id_clock_offset_seconds{node="nyc-message-id"}
        values: -30x60
      - series: trunkline_message_id_clock_offset_seconds{node="sea-message-id"}
        values: 2x60
      - series: up{job="trunkline",instance="10.0.0.7:7120"}
        values: 0x60
      - series: up{job="trunkline",instance="10.0.0.8:7120"}
        values: 1x60
      - series: up{job="another",instance="10.0.0.9:80"}
        values: 0x60
      - series: trunkline_message_store_records_lost_total{node="nyc-store-1"}
        values: 0x5 1x55
      - series: trunkline_message_store_records_lost_total{node="nyc-store-2"}
        values: 3x60
    alert_rule_test:
      - { eval_time: 60m, alertname: TrunklineSubscriptionStale }
      - eval_time: 80m
        alertname: TrunklineSubscriptionStale
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: Messages wait for 2 subscriptions, and nobody acknowledges any
              runbook: docs/operations/alerts.md#trunklinesubscriptionstale
      - { eval_time: 80m, alertname: TrunklineLagRises }
      - eval_time: 115m
        alertname: TrunklineLagRises
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: 1 subscriptions are popped more slowly than messages come
              runbook: docs/operations/alerts.md#trunklinelagrises
      - eval_time: 59m
        alertname: TrunklineLargeMessagesFail
        exp_alerts:
          - exp_labels: { severity: ticket, datacenter: nyc }
            exp_annotations:
              summary: Messages of 100 MB do not get from one datacenter to another, as the probe of nyc sees it
              runbook: docs/operations/alerts.md#trunklinelargemessagesfail
      - eval_time: 10m
        alertname: TrunklineReplicationBehind
        exp_alerts:
          - exp_labels: { severity: ticket, datacenter: nyc, from: sea }
            exp_annotations:
              summary: nyc lacks records of sea that are 45s old
              runbook: docs/operations/alerts.md#trunklinereplicationbehind
      - eval_time: 10m
        alertname: TrunklineOrderTimeHeld
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "The clocks of the message-id nodes have jumped"
              runbook: docs/operations/alerts.md#trunklineordertimeheld
      - eval_time: 10m
        alertname: TrunklineClockWrong
        exp_alerts:
          - exp_labels: { severity: ticket, node: nyc-message-id }
            exp_annotations:
              summary: The clock of nyc-message-id differs from those of the other message-id nodes
              runbook: docs/operations/alerts.md#trunklineclockwrong
      - eval_time: 10m
        alertname: TrunklineNodeSilent
        exp_alerts:
          - exp_labels: { severity: ticket, job: trunkline, instance: "10.0.0.7:7120" }
            exp_annotations:
              summary: 10.0.0.7:7120 has not answered for 5 minutes
              runbook: docs/operations/alerts.md#trunklinenodesilent
      - eval_time: 10m
        alertname: TrunklineRecordsLost
        exp_alerts:
          - exp_labels: { severity: page, node: nyc-store-1 }
            exp_annotations:
              summary: nyc-store-1 has found messages of which no replica has a sound copy
              runbook: docs/operations/alerts.md#trunklinerecordslost
