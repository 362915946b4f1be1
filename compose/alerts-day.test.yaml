# As alerts.test.yaml, for what takes hours: it looks once an hour.
rule_files: [alerts.yaml]
evaluation_interval: 1h
tests:
  - name: A disk that somebody took out yesterday
    interval: 5m
    input_series:
      - series: 'tiercluster_finding{instance="a",kind="tier_drained",subject="n1/cold"}'
        values: "1x400"
    alert_rule_test:
      - alertname: TierclusterDrainForgotten
        eval_time: 26h
        exp_alerts:
          - exp_labels: {subject: n1/cold, severity: warning}
            exp_annotations:
              summary: n1/cold has been drained for a day
              what_to_do: docs/operate/maintenance.md#planned-disk-maintenance

  - name: A rotation that is finished on one node, and forgotten on another
    interval: 5m
    input_series:
      - series: 'tiercluster_finding{instance="a",kind="old_credentials",subject="n1"}'
        values: "1x6 stale"
      - series: 'tiercluster_finding{instance="b",kind="old_credentials",subject="n2"}'
        values: "1x40"
    alert_rule_test:
      - alertname: TierclusterOldCredentials
        eval_time: 2h
        exp_alerts:
          - exp_labels: {subject: n2, severity: warning}
            exp_annotations:
              summary: n2 may still accept credentials that were replaced or revoked
              what_to_do: docs/operate/troubleshooting.md#credentials-and-certificates
