# What an operator must act on. Each rule names the part of the documentation that says what to do.
# They work in any Prometheus that scrapes the nodes' HTTP ports as job "tiercluster".
groups:
  - name: tiercluster
    rules:
      - alert: TierclusterNoQuorum
        expr: tiercluster_quorum == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} sees no quorum: no failover can be decided"
          what_to_do: docs/operations.md#no-quorum

      - alert: TierclusterNodeDown
        expr: max by (node) (tiercluster_node_state{state="DOWN"}) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.node }} is down: one node less may be lost"
          what_to_do: docs/operations.md#a-node-does-not-answer

      - alert: TierclusterNotServing
        expr: |  # but for nodes that an operator has drained
          (tiercluster_serving == 0) * on (instance) group_left (node) tiercluster_info
            unless on (node) min by (node) (
              label_replace(tiercluster_tier_state{state="DRAINED"}, "node", "$1", "ref", "(.*)/.*")
            ) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.node }} runs and answers no data requests"
          what_to_do: docs/operations.md#a-node-serves-no-keys

      - alert: TierclusterMembersDisagree
        expr: tiercluster_node_events_total{kind=~"digest_mismatches|raft_digest_mismatches|raft_failed_frames|copies_stale"} > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} counts {{ $labels.kind }}, which must never happen"
          what_to_do: docs/operations.md#members-disagree

      - alert: TierclusterNoMetrics
        expr: up{job="tiercluster"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer on its HTTP port"
          what_to_do: docs/operations.md#a-node-does-not-answer

      - alert: TierclusterTierDown
        expr: max by (ref) (tiercluster_tier_state{state="DOWN"}) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.ref }} has failed and does not come back by itself"
          what_to_do: docs/operations.md#a-tier-is-down

      - alert: TierclusterTierRemedied
        expr: tiercluster_tier_remedied == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.tier }} of {{ $labels.instance }} is {{ $labels.note }}"
          what_to_do: docs/operations.md#disk-full

      - alert: TierclusterCopiesMissing
        expr: tiercluster_slots_to_fill > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} lacks copies of {{ $value }} slots: losing another node may lose entries"
          what_to_do: docs/operations.md#slots-lack-copies

      - alert: TierclusterOverload
        expr: sum by (instance) (rate(tiercluster_node_events_total{kind=~"refused_shed|dropped_disk_too_slow"}[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} turns work away"
          what_to_do: docs/operations.md#overload

      - alert: TierclusterDrainForgotten
        expr: max by (ref) (tiercluster_tier_state{state="DRAINED"}) == 1
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.ref }} has been out of service for a day, by an operator"
          what_to_do: docs/operations.md#a-disk-out-of-service-on-a-tuesday
