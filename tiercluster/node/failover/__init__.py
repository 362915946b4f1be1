"""The tier failover: taking a failed tier out of service, and bringing it back. Pure.

In the shard, which uses the tiers:

- `recovery_table` and `recovery` choose a remedy for each failure, and apply it.
- `breaker` and `tier_health` count the failures, and stop all use of a tier that trips.
- `disk_activity` tells a busy disk from a hung one, and `disk_speed` from a slow one.

In the control worker, which talks to the cluster:

- `tier_failover` proposes the failure to the tier map, so that all nodes route around the tier.
- `prober` decides when to probe a tier that is out, and when it may return.

The probes themselves use a tier's real I/O path, and so are in `store/probes.py`. The speed
tests that decide about a slow disk are in `store/slow_disk.py`.
"""
