"""The tier failover: taking a failed tier out of service, and bringing it back. Pure.

- Each tier has a circuit *breaker*. It opens, or *trips*, after too many failures, and the node
  then avoids the tier until the map shows its recovery.
- A *probe* is a test of a tier through its real I/O path.
- The *hold-down* is the wait between a failure and the first probe. It doubles with each *relapse*,
  a new failure of a tier that had seemed to recover.
- A tier that relapses too often is *latched*: it stays out until an operator restores it.
- A failed tier is *suspect* if the map keeps it UP, because too many other tiers are out.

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
