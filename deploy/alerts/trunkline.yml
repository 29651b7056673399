# Prometheus alerting rules. Prometheus must scrape /metrics on every node's admin address. The runbooks are in
# docs/operations/alerts.md, which every node serves. `make verify` tests the rules with the *.test.yml files.
#
# The error budget is 1 % of the events in 28 days. An alert fires if the burn rate would spend 2 % of the budget in an
# hour, 5 % in 6 hours or 10 % in 3 days. The rate must also hold over a window one twelfth as long, so that the alert
# clears soon after its cause does (The Site Reliability Workbook, chapter 5).

groups:
  # The label `url` is the page that the alerts link to: the one that the operator has recorded in trunkline:runbooks:custom
  # (docs/operations/monitoring.md), or else that of a running node. Only a node with TLS reports certificates.
  - name: trunkline-runbooks
    rules:
      - record: trunkline:runbooks
        expr: >-
          topk(1, max by (url) (
          trunkline:runbooks:custom
          or on () label_replace(up{job="trunkline"} == 1 and on (instance) trunkline_tls_certificate_expiry_timestamp_seconds,
          "url", "https://$1/runbooks/alerts", "instance", "(.*)")
          or on () label_replace(up{job="trunkline"} == 1, "url", "http://$1/runbooks/alerts", "instance", "(.*)")
          or on () label_replace(vector(1), "url", "docs/operations/alerts.md", "", "")))

  # The fraction of bad events. Events that a probe could not measure are excluded.
  - name: trunkline-ratios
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
      # The fraction of bad pushes, measured by the push servers and by the probe. The probe's pushes with failover are excluded.
      - record: trunkline:pushes_bad_at_servers:ratio30m
        expr: >-
          1 - sum by (datacenter) (rate(trunkline_push_seconds_bucket{le="0.5"}[30m]))
          / sum by (datacenter) (rate(trunkline_push_messages_total[30m]))
      - record: trunkline:pushes_bad_at_probe:ratio30m
        expr: >-
          sum by (datacenter) (rate(trunkline_probe_operations_total{operation=~"push_.*",at!~".* elsewhere",outcome=~"late|failed"}[30m]))
          / sum by (datacenter) (rate(trunkline_probe_operations_total{operation=~"push_.*",at!~".* elsewhere",outcome!="not_measured"}[30m]))

  # These alerts wait before they fire, because one bad event is a large fraction just after a probe starts. With four
  # pushes per minute, one failure exceeds 5.6 % for 5 minutes, and 0.933 % for 29 minutes.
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
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklineoperationsfail'
      - alert: TrunklineOperationsFailSlowly
        expr: >-
          (trunkline:operations_bad:ratio3d > 0.933 * 0.01 and trunkline:operations_bad:ratio6h > 0.933 * 0.01)
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.operation }} at {{ $labels.at }}: {{ $value | humanizePercentage }} fail or take more than 500 ms"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklineoperationsfailslowly'
      - alert: TrunklineMessagesLate
        expr: >-
          (trunkline:messages_bad:ratio1h > 13.44 * 0.01 and trunkline:messages_bad:ratio5m > 13.44 * 0.01)
          or (trunkline:messages_bad:ratio6h > 5.6 * 0.01 and trunkline:messages_bad:ratio30m > 5.6 * 0.01)
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the messages pushed in {{ $labels.from }} cannot be popped in {{ $labels.to }} within 1 s"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinemessageslate'
      - alert: TrunklineMessagesLateSlowly
        expr: >-
          (trunkline:messages_bad:ratio3d > 0.933 * 0.01 and trunkline:messages_bad:ratio6h > 0.933 * 0.01)
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the messages pushed in {{ $labels.from }} cannot be popped in {{ $labels.to }} within 1 s"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinemessageslateslowly'

  - name: trunkline-slos
    rules:
      - alert: TrunklineGuaranteeViolated
        expr: >-
          sum by (datacenter, kind) (increase(trunkline_probe_violations_total[15m])) > 0
        labels: { severity: page }
        annotations:
          summary: "The probe in {{ $labels.datacenter }} observed a correctness violation: {{ $labels.kind }}"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklineguaranteeviolated'
      - alert: TrunklineOrderingStalled
        expr: >-
          max by (datacenter) (trunkline_probe_overdue_messages) > 0
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "Messages acknowledged more than a minute ago still have no ID and cannot be read"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklineorderingstalled'
      - alert: TrunklineLargeMessagesFail
        expr: >-
          sum by (datacenter) (increase(trunkline_probe_large_messages_total{outcome="failed"}[1h])) > 1.5
        labels: { severity: ticket }
        annotations:
          summary: "The probe in {{ $labels.datacenter }} cannot send 100 MB messages between datacenters"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinelargemessagesfail'

  # A probe checks its datacenter's broker every 5 s.
  - name: trunkline-kafka
    rules:
      - alert: TrunklineKafkaFails
        expr: >-
          sum by (datacenter) (rate(trunkline_probe_kafka_checks_total{outcome="failed"}[5m]))
          / sum by (datacenter) (rate(trunkline_probe_kafka_checks_total[5m])) > 0.1
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the checks of the Kafka broker in {{ $labels.datacenter }} fail"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinekafkafails'
      - alert: TrunklineKafkaClientsRedirected
        expr: >-
          sum by (datacenter) (rate(trunkline_probe_kafka_checks_total{outcome="redirected"}[5m])) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "The Kafka clients of {{ $labels.datacenter }} are sent to another datacenter"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinekafkaclientsredirected'

  # Missing measurements can hide an outage.
  - name: trunkline-probes
    rules:
      - alert: TrunklineNotMeasured
        expr: >-
          sum by (datacenter) (rate(trunkline_probe_operations_total{outcome!="not_measured"}[10m])) == 0
          or sum by (datacenter) (rate(trunkline_probe_operations_total{outcome="not_measured"}[10m]))
          / sum by (datacenter) (rate(trunkline_probe_operations_total[10m])) > 0.1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "The probe in {{ $labels.datacenter }} cannot measure the SLOs"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinenotmeasured'
      - alert: TrunklinePairNotMeasured
        expr: >-
          sum by (from, to) (rate(trunkline_probe_messages_total{outcome!="not_measured"}[10m])) == 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "No probe can measure delivery from {{ $labels.from }} to {{ $labels.to }}"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinepairnotmeasured'
      - alert: TrunklineProbeMissing
        expr: >-
          absent(trunkline_probe_operations_total)
          or group by (datacenter) (label_replace(trunkline_probe_messages_total, "datacenter", "$1", "to", "(.+)"))
          unless group by (datacenter) (trunkline_probe_operations_total)
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "No probe is running{{ with $labels.datacenter }} in {{ . }}{{ end }}, or Prometheus cannot reach it"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklineprobemissing'
      - alert: TrunklineProbeAndServersDisagree
        expr: >-
          abs(trunkline:pushes_bad_at_probe:ratio30m - trunkline:pushes_bad_at_servers:ratio30m) > 0.1
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "The probe and the push servers in {{ $labels.datacenter }} disagree on the fraction of bad pushes by {{ $value | humanizePercentage }}"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklineprobeandserversdisagree'

  # Every pop server reports the lag of the whole cluster, so lags are aggregated with `max`. Only a limited number of
  # subscriptions have their own series. If none of them fires an alert, the part after `or on ()` checks the others.
  - name: trunkline-subscriptions
    rules:
      - alert: TrunklineSubscriptionBehind
        expr: >-
          max by (topic, consumer) (trunkline_subscription_lag_seconds{topic!~"trunkline-probe\\..*"}) > 900
          or on () max(trunkline_subscriptions_omitted_lag_max_seconds) > 900
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ with $labels.topic }}Consumer {{ $labels.consumer }} of topic {{ . }}{{ else }}A subscription{{ end }} is {{ $value | humanizeDuration }} behind"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinesubscriptionbehind'
      # Tools and finished jobs leave consumer groups behind, whose lag grows until their offsets expire.
      - alert: TrunklineConsumerGroupBehind
        expr: >-
          max by (topic, consumer_group) (trunkline_consumer_group_lag_seconds{active="true", topic!~"trunkline-probe\\..*"}) > 900
          or on () max(trunkline_consumer_groups_omitted_lag_max_seconds) > 900
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ with $labels.topic }}Consumer group {{ $labels.consumer_group }} in topic {{ . }}{{ else }}A consumer group{{ end }} is {{ $value | humanizeDuration }} behind"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklineconsumergroupbehind'
      - alert: TrunklineDeadLettersGrowing
        expr: >-
          sum by (topic, consumer) (increase(trunkline_subscription_dead_letters_total[15m])) > 0
          or on () sum(increase(trunkline_pop_dead_letters_total{outcome!="failed"}[15m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "Messages that {{ with $labels.topic }}consumer {{ $labels.consumer }} of topic {{ . }}{{ else }}a subscription{{ end }} cannot process are moving to a dead-letter topic"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinedeadlettersgrowing'
      - alert: TrunklineLagNotMeasured
        expr: >-
          max(trunkline_subscriptions_lag_complete) == 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "No pop server can measure the lag of all subscriptions"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinelagnotmeasured'

  - name: trunkline-causes
    rules:
      - alert: TrunklineNoLeader
        expr: >-
          max by (group) (trunkline_raft_has_leader) == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "The Raft group {{ $labels.group }} has no leader"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinenoleader'
      # A rolling restart moves each leader a few times.
      - alert: TrunklineFrequentElections
        expr: >-
          max by (group) (increase(trunkline_raft_leader_changes_total[30m])) > 10
        labels: { severity: ticket }
        annotations:
          summary: "The leader of the Raft group {{ $labels.group }} has changed more than 10 times in 30 minutes"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinefrequentelections'
      - alert: TrunklineMixedVersions
        expr: >-
          count(group by (version, commit) (trunkline_build_info)) > 1
        for: 4h
        labels: { severity: ticket }
        annotations:
          summary: "The cluster has been running {{ $value }} different builds for 4 hours"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinemixedversions'
      - alert: TrunklineUpgradeNotFinalized
        expr: >-
          min(trunkline_feature_version_supported) > min(trunkline_feature_version)
        for: 7d
        labels: { severity: ticket }
        annotations:
          summary: "All nodes have supported feature version {{ $value }} for a week, but the upgrade is not finalized"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklineupgradenotfinalized'
      - alert: TrunklineSubscriptionStale
        expr: >-
          max(trunkline_probe_subscriptions{trend="stale"}) > 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} subscriptions have a backlog and are not acknowledging messages"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinesubscriptionstale'
      - alert: TrunklineLagRises
        expr: >-
          max(trunkline_probe_subscriptions{trend="falling_behind"}) > 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} subscriptions are falling further behind"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinelagrises'
      - alert: TrunklineReplicationBehind
        expr: >-
          max by (from, datacenter) (trunkline_message_store_replication_lag_seconds) > 30
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Replication from {{ $labels.from }} to {{ $labels.datacenter }} is {{ $value | humanizeDuration }} behind"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinereplicationbehind'
      - alert: TrunklineDelayedMessagesOverdue
        expr: >-
          max by (datacenter) (trunkline_message_store_delayed_overdue_seconds) > 60
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Delayed messages are {{ $value | humanizeDuration }} overdue in {{ $labels.datacenter }}"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinedelayedmessagesoverdue'
      - alert: TrunklineCompactionStalled
        expr: >-
          max(trunkline_message_store_compaction_waiting_seconds) > 6 * 3600
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "A partition has been due for compaction for {{ $value | humanizeDuration }}"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinecompactionstalled'
      - alert: TrunklineDiskFullInAWeek
        expr: >-
          predict_linear(trunkline_storage_free_bytes[1d], 7 * 86400) < 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "The disk of {{ $labels.node }} will be full within a week at the current growth rate"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinediskfullinaweek'
      - alert: TrunklineDiskFullInADay
        expr: >-
          predict_linear(trunkline_storage_free_bytes[6h], 86400) < 0
        for: 30m
        labels: { severity: page }
        annotations:
          summary: "The disk of {{ $labels.node }} will be full within a day at the current growth rate"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinediskfullinaday'
      - alert: TrunklineCommitClockStalled
        expr: >-
          sum(trunkline_message_id_commit_clock_stalled) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "The clocks of the message-id nodes have jumped"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinecommitclockstalled'
      - alert: TrunklineClockWrong
        expr: >-
          abs(trunkline_message_id_clock_offset_seconds) > 2
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "The clock of {{ $labels.node }} differs from those of the other message-id nodes"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklineclockwrong'
      - alert: TrunklineGroupDiverged
        expr: >-
          max by (node) (trunkline_groups_diverged) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.node }} no longer serves a group, because its history differs from another node's"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinegroupdiverged'
      - alert: TrunklineVoterQuarantined
        expr: >-
          max by (node) (trunkline_voter_quarantined) > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.node }} does not vote, because its data directory is a copy and another voter is unreachable"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinevoterquarantined'
      # The job that scrapes the nodes must be named `trunkline`.
      - alert: TrunklineNodeDown
        expr: >-
          up{job="trunkline"} == 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} has not responded for 5 minutes"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinenodedown'
      - alert: TrunklineRecordsLost
        expr: >-
          increase(trunkline_message_store_records_lost_total[1h]) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.node }} has found messages that are corrupt on every replica"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinerecordslost'
      - alert: TrunklineDataCorrupt
        expr: >-
          trunkline_message_store_scrub_unrepaired > 0 or trunkline_message_store_scrub_index_corrupt > 0
        for: 15m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.node }} has corrupt data that it cannot repair"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinedatacorrupt'
      - alert: TrunklineDiskCorruptsData
        expr: >-
          increase(trunkline_message_store_scrub_corrupt_total[1d]) > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.node }} has found corrupt data on its disk"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinediskcorruptsdata'
      - alert: TrunklineScrubOverdue
        expr: >-
          trunkline_message_store_scrub_age_seconds > 2.5 * trunkline_message_store_scrub_interval_seconds
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.node }} has not verified its data in time"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinescruboverdue'
      # A healthy store finishes within five sixths of the deadline.
      - alert: TrunklineErasureLate
        expr: >-
          trunkline_storage_unerased_age_seconds > 0.9 * trunkline_storage_erasure_deadline_seconds
          or max by (from) (trunkline_message_store_replication_lag_seconds) > scalar(min(trunkline_storage_erasure_deadline_seconds)) / 6
          or trunkline_message_store_sweep_trimmed_age_seconds > scalar(min(trunkline_storage_erasure_deadline_seconds)) * 0.65
          or trunkline_message_store_sweep_pending_age_seconds > scalar(min(trunkline_storage_erasure_deadline_seconds)) / 6
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ or $labels.node $labels.from }} is late in erasing deleted data"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklineerasurelate'
      - alert: TrunklinePurgeStalled
        expr: >-
          trunkline_message_store_purge_pending_messages > 0
          and rate(trunkline_message_store_records_purged_total[10m]) == 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.node }} keeps deleted messages"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinepurgestalled'
      - alert: TrunklineOverloaded
        expr: sum by (datacenter, bottleneck) (rate(trunkline_push_throttled_total[1m])) > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "Pushes in {{ $labels.datacenter }} are throttled; the bottleneck is {{ $labels.bottleneck }}"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklineoverloaded'
      # A store rejects new generated producer IDs from half of its limit.
      - alert: TrunklineProducersFull
        expr: >-
          trunkline_message_store_producers >= 2097152 or trunkline_message_store_principals_at_producer_quota > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.node }} rejects new producer IDs"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklineproducersfull'
      # The messages behind an open transaction are not readable, so they do not count as lag.
      - alert: TrunklineLongTransaction
        expr: >-
          max by (topic, transactional_id)
          (trunkline_message_id_transaction_age_seconds or trunkline_position_transaction_age_seconds) > 300
        labels: { severity: ticket }
        annotations:
          summary: "The transaction of {{ $labels.transactional_id }} delays the readers of {{ or $labels.topic `a consumer group` }}"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinelongtransaction'
      # A voter that is cut off reports an outdated backup, so the lowest age counts. The limit is 0 without backups.
      - alert: TrunklineBackupOverdue
        expr: >-
          min(trunkline_message_id_backup_age_seconds and trunkline_message_id_backup_age_max_seconds > 0)
          > max(trunkline_message_id_backup_age_max_seconds)
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "No backup has succeeded for {{ $value | humanizeDuration }}"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinebackupoverdue'
      - alert: TrunklineArchiveLocationFails
        expr: >-
          max by (node) (trunkline_message_store_archive_location_failing) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.node }} cannot use an archive location"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinearchivelocationfails'
      # A working archive uploads within minutes. A backlog that lasts has to shrink.
      - alert: TrunklineArchiveBehind
        expr: >-
          sum by (node) (trunkline_message_store_archive_backlog_bytes) > 2^30
          and sum by (node) (trunkline_message_store_archive_backlog_bytes) >= sum by (node) (trunkline_message_store_archive_backlog_bytes offset 1h)
        for: 2h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.node }} has {{ $value | humanize1024 }}B that should have been archived"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinearchivebehind'
      # The time is 0 while the disk is not growing.
      - alert: TrunklineArchiveFillsDisks
        expr: >-
          min by (node) (trunkline_message_store_archive_disk_full_seconds > 0) < 2 * 86400
          and sum by (node) (trunkline_message_store_archive_backlog_bytes) > 2^30
        for: 30m
        labels: { severity: page }
        annotations:
          summary: "Archiving is behind, and the disk of {{ $labels.node }} will be full in {{ $value | humanizeDuration }}"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinearchivefillsdisks'
      - alert: TrunklineArchiveDamaged
        expr: >-
          sum by (node) (trunkline_message_store_archive_damaged_objects) > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.node }} finds archived objects intact in no location"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinearchivedamaged'
      # Only the leader of group 0 reports a value above 0.
      - alert: TrunklineChangeStalled
        expr: >-
          max(trunkline_message_id_change_stalled_seconds) > 1800
        labels: { severity: ticket }
        annotations:
          summary: "A change of the cluster has made no progress for {{ $value | humanizeDuration }}"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinechangestalled'
      # An automatic issuer must renew earlier than this. With the Helm chart, cert-manager renews with 45 days left.
      - alert: TrunklineCertificateExpiresInAMonth
        expr: >-
          trunkline_tls_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 30 days"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinecertificateexpiresinamonth'
      - alert: TrunklineCertificateExpiresInAWeek
        expr: >-
          trunkline_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 7 days"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinecertificateexpiresinaweek'
      # A single failure is normal: a process can read a new certificate before its key has been replaced.
      - alert: TrunklineCertificateReloadFails
        expr: >-
          increase(trunkline_tls_reload_failures_total[5m]) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} cannot load its changed TLS files, and still uses the previous ones"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinecertificatereloadfails'
      - alert: TrunklineTokenKeysStale
        expr: >-
          increase(trunkline_auth_key_refresh_failures_total[15m]) > 0
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} cannot refresh the keys that verify tokens, and still uses the previous ones"
          runbook_url: '{{ with query "trunkline:runbooks" }}{{ . | first | label "url" }}{{ end }}#trunklinetokenkeysstale'
