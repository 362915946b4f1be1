# promtool test rules compose/alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: What comes back by itself wakes nobody, and what does not is told with its name
    interval: 1m
    input_series:
      - series: 'tiercluster_tier_state{instance="a",ref="n1/cold",state="DOWN"}'
        values: "1x3 0x27"
      - series: 'tiercluster_tier_state{instance="a",ref="n2/cold",state="DOWN"}'
        values: "0x2 1x27"
      - series: 'tiercluster_tier_state{instance="b",ref="n2/cold",state="DOWN"}'
        values: "0x2 1x27"
      - series: 'tiercluster_node_state{instance="a",node="n3",state="DOWN"}'
        values: "0x9 1x20"
    alert_rule_test:
      - alertname: TierclusterTierDown
        eval_time: 7m
      - alertname: TierclusterTierDown
        eval_time: 9m
        exp_alerts:
          - exp_labels: {ref: n2/cold, severity: warning}
            exp_annotations:
              summary: n2/cold has failed and does not come back by itself
              what_to_do: docs/operations.md#a-tier-is-down
      - alertname: TierclusterNodeDown
        eval_time: 14m
      - alertname: TierclusterNodeDown
        eval_time: 16m
        exp_alerts:
          - exp_labels: {node: n3, severity: critical}
            exp_annotations:
              summary: "n3 is down: one node less may be lost"
              what_to_do: docs/operations.md#a-node-does-not-answer

  - name: A node that was drained on purpose may serve nothing, another may not
    interval: 1m
    input_series:
      - series: 'tiercluster_serving{instance="a"}'
        values: "0x20"
      - series: 'tiercluster_serving{instance="b"}'
        values: "0x20"
      - series: 'tiercluster_serving{instance="c"}'
        values: "1x20"
      - series: 'tiercluster_info{instance="a",node="n1",cluster="default",program="1"}'
        values: "1x20"
      - series: 'tiercluster_info{instance="b",node="n2",cluster="default",program="1"}'
        values: "1x20"
      - series: 'tiercluster_info{instance="c",node="n3",cluster="default",program="1"}'
        values: "1x20"
      - series: 'tiercluster_tier_state{instance="c",ref="n1/hot",state="DRAINED"}'
        values: "1x20"
      - series: 'tiercluster_tier_state{instance="c",ref="n1/cold",state="DRAINED"}'
        values: "1x20"
      - series: 'tiercluster_tier_state{instance="c",ref="n2/hot",state="DRAINED"}'
        values: "1x20"
      - series: 'tiercluster_tier_state{instance="c",ref="n2/cold",state="DRAINED"}'
        values: "0x20"
    alert_rule_test:
      - alertname: TierclusterNotServing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {instance: b, node: n2, severity: critical}
            exp_annotations:
              summary: n2 runs and answers no data requests
              what_to_do: docs/operations.md#a-node-serves-no-keys

  - name: Without a quorum, without metrics, and when maps differ
    interval: 1m
    input_series:
      - series: 'tiercluster_quorum{instance="a"}'
        values: "1x4 0x10"
      - series: 'up{job="tiercluster",instance="b"}'
        values: "0x20"
      - series: 'tiercluster_node_events_total{instance="a",kind="copies_stale"}'
        values: "0x4 1x10"
      - series: 'tiercluster_node_events_total{instance="a",kind="stored"}'
        values: "7x20"
    alert_rule_test:
      - alertname: TierclusterNoQuorum
        eval_time: 5m
      - alertname: TierclusterNoQuorum
        eval_time: 6m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations:
              summary: "a sees no quorum: no failover can be decided"
              what_to_do: docs/operations.md#no-quorum
      - alertname: TierclusterNoMetrics
        eval_time: 6m
        exp_alerts:
          - exp_labels: {instance: b, job: tiercluster, severity: warning}
            exp_annotations:
              summary: b does not answer on its HTTP port
              what_to_do: docs/operations.md#a-node-does-not-answer
      - alertname: TierclusterMembersDisagree
        eval_time: 6m
        exp_alerts:
          - exp_labels: {instance: a, kind: copies_stale, severity: critical}
            exp_annotations:
              summary: a counts copies_stale, which must never happen
              what_to_do: docs/operations.md#members-disagree

  - name: What a node turns away, lacks or had to give up
    interval: 1m
    input_series:
      - series: 'tiercluster_node_events_total{instance="a",kind="refused_shed"}'
        values: "0+300x40"
      - series: 'tiercluster_node_events_total{instance="b",kind="refused_shed"}'
        values: "0+30x40"
      - series: 'tiercluster_slots_to_fill{instance="a"}'
        values: "9x20 0x5 9x40"
      - series: 'tiercluster_tier_remedied{instance="a",tier="cold",note="read-only"}'
        values: "1x40"
    alert_rule_test:
      - alertname: TierclusterOverload
        eval_time: 15m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: a turns work away
              what_to_do: docs/operations.md#overload
      - alertname: TierclusterCopiesMissing
        eval_time: 40m
      - alertname: TierclusterCopiesMissing
        eval_time: 60m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: "a lacks copies of 9 slots: losing another node may lose entries"
              what_to_do: docs/operations.md#slots-lack-copies
      - alertname: TierclusterTierRemedied
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, tier: cold, note: read-only, severity: warning}
            exp_annotations:
              summary: cold of a is read-only
              what_to_do: docs/operations.md#disk-full
