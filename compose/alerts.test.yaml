# promtool test rules compose/alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: What comes back by itself wakes nobody, and what does not is told with its name
    interval: 1m
    input_series:
      - series: 'tiercluster_finding{instance="a",kind="tier_down",subject="n1/cold"}'
        values: "1x3 stale"
      - series: 'tiercluster_finding{instance="a",kind="tier_failing",subject="n2/cold"}'
        values: "_ _ _ 1x2 stale"
      - series: 'tiercluster_finding{instance="b",kind="tier_down",subject="n2/cold"}'
        values: "_x6 1x24"
      - series: 'tiercluster_finding{instance="a",kind="node_down",subject="n3"}'
        values: "_x10 1x20"
    alert_rule_test:
      - alertname: TierclusterTierDown
        eval_time: 7m
      - alertname: TierclusterTierDown
        eval_time: 9m
        exp_alerts:
          - exp_labels: {subject: n2/cold, severity: warning}
            exp_annotations:
              summary: n2/cold has failed and has not recovered
              what_to_do: docs/operate/troubleshooting.md#a-tier-is-down
      - alertname: TierclusterNodeDown
        eval_time: 14m
      - alertname: TierclusterNodeDown
        eval_time: 16m
        exp_alerts:
          - exp_labels: {subject: n3, severity: critical}
            exp_annotations:
              summary: "n3 is down: the cluster has less redundancy"
              what_to_do: docs/operate/troubleshooting.md#a-node-does-not-answer

  - name: A start that waits for nodes wakes somebody only if it lasts
    interval: 1m
    input_series:
      - series: 'tiercluster_finding{instance="a",kind="stopped",subject=""}'
        values: "1x20"
    alert_rule_test:
      - alertname: TierclusterStopped
        eval_time: 4m
      - alertname: TierclusterStopped
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: the cluster is stopped, and serves nothing until its nodes are back
              what_to_do: docs/operate/troubleshooting.md#the-cluster-is-stopped

  - name: A node that was drained on purpose may serve nothing, another may not
    interval: 1m
    input_series:
      - series: 'tiercluster_finding{instance="a",kind="node_drained",subject="n1"}'
        values: "1x20"
      - series: 'tiercluster_finding{instance="b",kind="not_serving",subject="n2"}'
        values: "1x20"
    alert_rule_test:
      - alertname: TierclusterNotServing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {subject: n2, severity: critical}
            exp_annotations:
              summary: n2 is running but is not serving data requests
              what_to_do: docs/operate/troubleshooting.md#a-node-serves-no-keys

  - name: Without a quorum, without metrics, and when maps differ
    interval: 1m
    input_series:
      - series: 'tiercluster_finding{instance="a",kind="no_quorum",subject=""}'
        values: "_x5 1x10"
      - series: 'tiercluster_finding{instance="a",kind="no_vote",subject="n1"}'
        values: "1x20"
      - series: 'tiercluster_finding{instance="a",kind="disk_stuck",subject="n3"}'
        values: "_x5 1x10"
      - series: 'up{job="tiercluster",instance="b"}'
        values: "0x20"
      - series: 'tiercluster_finding{instance="a",kind="disagree",subject="n1"}'
        values: "_x5 1x10"
    alert_rule_test:
      - alertname: TierclusterNoQuorum
        eval_time: 5m
      - alertname: TierclusterNoQuorum
        eval_time: 6m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations:
              summary: "a sees no quorum: failover is not possible"
              what_to_do: docs/operate/troubleshooting.md#no-quorum
      - alertname: TierclusterVoteMissing
        eval_time: 6m
        exp_alerts:
          - exp_labels: {subject: n1, severity: warning}
            exp_annotations:
              summary: "n1 is not voting: run `tiercluster doctor` to find out why"
              what_to_do: docs/operate/troubleshooting.md#a-dead-voter
      - alertname: TierclusterDiskStuck
        eval_time: 6m
        exp_alerts:
          - exp_labels: {subject: n3, severity: warning}
            exp_annotations:
              summary: the disk of n3 does not answer
              what_to_do: docs/operate/troubleshooting.md#a-stuck-disk
      - alertname: TierclusterNoMetrics
        eval_time: 6m
        exp_alerts:
          - exp_labels: {instance: b, job: tiercluster, severity: warning}
            exp_annotations:
              summary: b is not responding on its HTTP port
              what_to_do: docs/operate/troubleshooting.md#a-node-does-not-answer
      - alertname: TierclusterMembersDisagree
        eval_time: 6m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations:
              summary: a reports that members disagree about the tier map or a replica, which should never happen
              what_to_do: docs/operate/troubleshooting.md#members-disagree

  - name: No node serves
    interval: 1m
    input_series:
      - series: 'tiercluster_finding{instance="a",kind="outage"}'
        values: "1x5"
    alert_rule_test:
      - alertname: TierclusterOutage
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: the cluster has a quorum, but no node is serving keys
              what_to_do: docs/operate/troubleshooting.md#a-node-serves-no-keys

  - name: Another cluster at the address of a member
    interval: 1m
    input_series:
      - series: 'tiercluster_finding{instance="a",kind="stranger",subject="n2"}'
        values: "1x5"
    alert_rule_test:
      - alertname: TierclusterTwoClusters
        eval_time: 1m
        exp_alerts:
          - exp_labels: {subject: n2, severity: critical}
            exp_annotations:
              summary: a node of another cluster has answered at the address of n2
              what_to_do: docs/operate/troubleshooting.md#two-clusters-share-an-address

  - name: What a node turns away, lacks or had to give up
    interval: 1m
    input_series:
      - series: 'tiercluster_node_events_total{instance="a",kind="refused_shed"}'
        values: "0+300x40"
      - series: 'tiercluster_node_events_total{instance="b",kind="refused_shed"}'
        values: "0+30x40"
      - series: 'tiercluster_finding{instance="a",kind="lacks_copies",subject="n1"}'
        values: "1x20 stale _x5 1x40"
      - series: 'tiercluster_finding{instance="a",kind="tier_limited",subject="n1/cold"}'
        values: "1x40"
      - series: 'tiercluster_finding{instance="a",kind="tier_errors",subject="n1/cold"}'
        values: "1x40"
      - series: 'tiercluster_node_events_total{instance="a",kind="slots_lost"}'
        values: "0x10 7x40"
    alert_rule_test:
      - alertname: TierclusterValuesLost
        eval_time: 15m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: a has lost the last complete replica of some keys, or of expensive or frequently read values
              what_to_do: docs/operate/troubleshooting.md#missing-replicas
      - alertname: TierclusterValuesLost
        eval_time: 40m
      - alertname: TierclusterOverload
        eval_time: 15m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: a is overloaded, and is refusing requests or dropping entries
              what_to_do: docs/concepts/reliability.md#overload
      - alertname: TierclusterCopiesMissing
        eval_time: 40m
      - alertname: TierclusterCopiesMissing
        eval_time: 60m
        exp_alerts:
          - exp_labels: {subject: n1, severity: warning}
            exp_annotations:
              summary: "n1 is missing replicas: losing another node may lose entries"
              what_to_do: docs/operate/troubleshooting.md#missing-replicas
      - alertname: TierclusterTierErrors
        eval_time: 10m
        exp_alerts:
          - exp_labels: {subject: n1/cold, severity: warning}
            exp_annotations:
              summary: n1/cold is in service, but some of its operations fail
              what_to_do: docs/operate/troubleshooting.md#a-tier-is-down
      - alertname: TierclusterTierRemedied
        eval_time: 20m
        exp_alerts:
          - exp_labels: {subject: n1/cold, severity: warning}
            exp_annotations:
              summary: n1/cold is too small, or its file system is full
              what_to_do: docs/operate/troubleshooting.md#disk-full
