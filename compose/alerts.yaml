# What an operator must act on. Each rule names the part of the documentation that says what to do.
# They work in any Prometheus that scrapes the nodes' HTTP ports as job "tiercluster".
# Most only choose among the findings that `tiercluster doctor` prints, and say how long one may last.
groups:
  - name: tiercluster
    rules:
      - alert: TierclusterNoQuorum
        expr: max by (instance) (tiercluster_finding{kind=~"no_quorum|cut_off"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} sees no quorum: failover is not possible"
          what_to_do: docs/operate/troubleshooting.md#no-quorum

      - alert: TierclusterStopped
        expr: max(tiercluster_finding{kind="stopped"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: the cluster is stopped, and serves nothing until its nodes are back
          what_to_do: docs/operate/troubleshooting.md#the-cluster-is-stopped

      - alert: TierclusterOutage
        expr: max(tiercluster_finding{kind="outage"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: the cluster has a quorum, but no node is serving keys
          what_to_do: docs/operate/troubleshooting.md#a-node-serves-no-keys

      - alert: TierclusterNodeDown
        expr: max by (subject) (tiercluster_finding{kind="node_down"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.subject }} is down: the cluster has less redundancy"
          what_to_do: docs/operate/troubleshooting.md#a-node-does-not-answer

      - alert: TierclusterNotServing
        expr: max by (subject) (tiercluster_finding{kind=~"not_serving|no_tier|syncing|handoff_stuck"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.subject }} is running but is not serving data requests"
          what_to_do: docs/operate/troubleshooting.md#a-node-serves-no-keys

      - alert: TierclusterMembersDisagree
        expr: max by (instance) (tiercluster_finding{kind=~"disagree|other_voters"})
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} reports that members disagree about the tier map or a replica, which should never happen"
          what_to_do: docs/operate/troubleshooting.md#members-disagree

      - alert: TierclusterTwoClusters
        expr: max by (subject) (tiercluster_finding{kind="stranger"})
        labels:
          severity: critical
        annotations:
          summary: "a node of another cluster has answered at the address of {{ $labels.subject }}"
          what_to_do: docs/operate/troubleshooting.md#two-clusters-share-an-address

      - alert: TierclusterNoMetrics
        expr: up{job="tiercluster"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not responding on its HTTP port"
          what_to_do: docs/operate/troubleshooting.md#a-node-does-not-answer

      - alert: TierclusterVoteMissing
        expr: max by (subject) (tiercluster_finding{kind="no_vote"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.subject }} is not voting: run `tiercluster doctor` to find out why"
          what_to_do: docs/operate/troubleshooting.md#a-dead-voter

      - alert: TierclusterDiskStuck
        expr: max by (subject) (tiercluster_finding{kind="disk_stuck"})
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "the disk of {{ $labels.subject }} does not answer"
          what_to_do: docs/operate/troubleshooting.md#a-stuck-disk

      - alert: TierclusterTierDown
        expr: max by (subject) (tiercluster_finding{kind=~"tier_down|tier_failing"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.subject }} has failed and has not recovered"
          what_to_do: docs/operate/troubleshooting.md#a-tier-is-down

      - alert: TierclusterTierErrors
        expr: max by (subject) (tiercluster_finding{kind="tier_errors"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.subject }} is in service, but some of its operations fail"
          what_to_do: docs/operate/troubleshooting.md#a-tier-is-down

      - alert: TierclusterTierRemedied
        expr: max by (subject) (tiercluster_finding{kind="tier_limited"})
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.subject }} is too small, or its file system is full"
          what_to_do: docs/operate/troubleshooting.md#disk-full

      - alert: TierclusterCopiesMissing
        expr: max by (subject) (tiercluster_finding{kind=~"lacks_copies|at_risk|unreachable|no_room|out_of_sync"})
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.subject }} is missing replicas: losing another node may lose entries"
          what_to_do: docs/operate/troubleshooting.md#missing-replicas

      - alert: TierclusterValuesLost
        expr: sum by (instance) (increase(tiercluster_node_events_total{kind=~"slots_lost|costly_values_lost"}[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has lost the last complete replica of some keys, or of expensive or frequently read values"
          what_to_do: docs/operate/troubleshooting.md#missing-replicas

      - alert: TierclusterOldCredentials
        expr: max by (subject) (tiercluster_finding{kind="old_credentials"})
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.subject }} may still accept credentials that were replaced or revoked"
          what_to_do: docs/operate/troubleshooting.md#credentials-and-certificates

      - alert: TierclusterOverload
        expr: sum by (instance) (rate(tiercluster_node_events_total{kind=~"refused_shed|dropped_disk_too_slow"}[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is overloaded, and is refusing requests or dropping entries"
          what_to_do: docs/concepts/reliability.md#overload

      - alert: TierclusterDrainForgotten
        expr: max by (subject) (tiercluster_finding{kind=~"tier_drained|node_drained"})
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.subject }} has been drained for a day"
          what_to_do: docs/operate/maintenance.md#planned-disk-maintenance
