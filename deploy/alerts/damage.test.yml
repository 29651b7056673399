rule_files: [trunkline.yml]

tests:
  - name: a diverged group pages at once, and a quarantine only if it lasts
    interval: 1m
    input_series:
      - series: trunkline_groups_diverged{node="nyc-store-1"}
        values: 0x4 1x10
      - series: trunkline_groups_diverged{node="nyc-store-2"}
        values: 0x15
      - series: trunkline_voter_quarantined{node="nyc-message-id"}
        values: 1x15
      - series: trunkline_voter_quarantined{node="mci-message-id"}
        values: 0x7 1x7
    alert_rule_test:
      - { eval_time: 4m, alertname: TrunklineGroupDiverged }
      - eval_time: 5m
        alertname: TrunklineGroupDiverged
        exp_alerts:
          - exp_labels: { severity: page, node: nyc-store-1 }
            exp_annotations:
              summary: nyc-store-1 no longer serves a group, because its history differs from another node's
              runbook: docs/operations/alerts.md#trunklinegroupdiverged
      - eval_time: 10m
        alertname: TrunklineVoterQuarantined
        exp_alerts:
          - exp_labels: { severity: page, node: nyc-message-id }
            exp_annotations:
              summary: nyc-message-id does not vote, because its data directory is a copy and another voter is unreachable
              runbook: docs/operations/alerts.md#trunklinevoterquarantined
