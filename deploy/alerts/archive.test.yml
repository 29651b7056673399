# Tests for the alerts about archiving.

rule_files: [trunkline.yml]
evaluation_interval: 1m

tests:
  - name: a location that keeps failing raises a ticket
    interval: 1m
    input_series:
      - series: trunkline_message_store_archive_location_failing{node="nyc-store-1"}
        values: 0x10 1x30 0x10
      - series: trunkline_message_store_archive_location_failing{node="sea-store-1"}
        values: 0x25 1x5 0x20
    alert_rule_test:
      - eval_time: 30m
        alertname: TrunklineArchiveLocationFails
        exp_alerts:
          - exp_labels: { severity: ticket, node: nyc-store-1 }
            exp_annotations:
              summary: nyc-store-1 cannot use an archive location
              runbook_url: docs/operations/alerts.md#trunklinearchivelocationfails
      - { eval_time: 45m, alertname: TrunklineArchiveLocationFails }

  - name: a backlog raises a ticket unless it is small or shrinks
    interval: 1m
    input_series:
      - series: trunkline_message_store_archive_backlog_bytes{node="nyc-store-1"}
        values: 2147483648x240
      - series: trunkline_message_store_archive_backlog_bytes{node="mci-store-1"}
        values: 1000+1000x240
      - series: trunkline_message_store_archive_backlog_bytes{node="sea-store-1"}
        values: 900000000000-1000000000x240
    alert_rule_test:
      - { eval_time: 170m, alertname: TrunklineArchiveBehind }
      - eval_time: 200m
        alertname: TrunklineArchiveBehind
        exp_alerts:
          - exp_labels: { severity: ticket, node: nyc-store-1 }
            exp_annotations:
              summary: nyc-store-1 has 2GiB that should have been archived
              runbook_url: docs/operations/alerts.md#trunklinearchivebehind

  - name: a backlog pages if the disk will be full within two days
    interval: 1m
    input_series:
      - series: trunkline_message_store_archive_backlog_bytes{node="nyc-store-1"}
        values: 2147483648x60
      - series: trunkline_message_store_archive_disk_full_seconds{node="nyc-store-1"}
        values: 86400x60
      - series: trunkline_message_store_archive_backlog_bytes{node="mci-store-1"}
        values: 2147483648x60
      - series: trunkline_message_store_archive_disk_full_seconds{node="mci-store-1"}
        values: 0x60
      - series: trunkline_message_store_archive_backlog_bytes{node="sea-store-1"}
        values: 0x60
      - series: trunkline_message_store_archive_disk_full_seconds{node="sea-store-1"}
        values: 86400x60
    alert_rule_test:
      - eval_time: 40m
        alertname: TrunklineArchiveFillsDisks
        exp_alerts:
          - exp_labels: { severity: page, node: nyc-store-1 }
            exp_annotations:
              summary: Archiving is behind, and the disk of nyc-store-1 will be full in 1d 0h 0m 0s
              runbook_url: docs/operations/alerts.md#trunklinearchivefillsdisks

  - name: an object that cannot be repaired pages
    interval: 1m
    input_series:
      - series: trunkline_message_store_archive_damaged_objects{node="nyc-store-1"}
        values: 0x10 1x20
    alert_rule_test:
      - { eval_time: 10m, alertname: TrunklineArchiveDamaged }
      - eval_time: 20m
        alertname: TrunklineArchiveDamaged
        exp_alerts:
          - exp_labels: { severity: page, node: nyc-store-1 }
            exp_annotations:
              summary: nyc-store-1 finds archived objects intact in no location
              runbook_url: docs/operations/alerts.md#trunklinearchivedamaged
