"""Which slots a node leaves incomplete while a member restarts."""

from __future__ import annotations

from dataclasses import replace

from tests.unit.node.maps import down, map_of
from tiercluster.node.peers.replication.temporary_replicas import TemporaryReplicas
from tiercluster.tiermap import AdminState, Member, ReasonCode

N1, N2, N3, N4 = (Member(f"n{i}", "a:1", incarnation=f"i{i}") for i in (1, 2, 3, 4))


def test_a_slot_that_comes_from_another_temporary_replica_is_backfilled_at_once() -> None:
    temporary_replicas, stopped = (
        TemporaryReplicas("n1"),
        replace(down(N2, 2), reason_code=ReasonCode.STOPPED),
    )
    out_of_sync = map_of(2, replace(N1, out_of_sync=("n4",)), stopped, N3, N4)
    in_sync = map_of(3, N1, stopped, N3, N4)
    temporary_replicas.use_map(out_of_sync, 0.0)
    put_off = temporary_replicas.slots(out_of_sync, set(), 1.0)
    temporary_replicas.use_map(in_sync, 2.0)
    assert temporary_replicas.slots(in_sync, set(), 3.0) == put_off != set()
    from_the_start = TemporaryReplicas("n1")
    from_the_start.use_map(in_sync, 2.0)
    assert from_the_start.slots(in_sync, set(), 3.0) > put_off


def test_nothing_is_postponed_for_a_stopped_member_whose_memory_is_drained() -> None:
    stopped = replace(down(N2, 2), reason_code=ReasonCode.STOPPED)
    hot, warm, cold = stopped.tiers
    memory = [replace(record, admin=AdminState.OUT) for record in (hot, warm)]
    temporary_replicas = TemporaryReplicas("n1")

    restarting = map_of(2, N1, stopped, N3, N4)
    temporary_replicas.use_map(restarting, 0.0)
    assert temporary_replicas.slots(restarting, set(), 1.0)

    being_removed = map_of(3, N1, replace(stopped, tiers=(*memory, cold)), N3, N4)
    temporary_replicas.use_map(being_removed, 2.0)
    assert not temporary_replicas.slots(being_removed, set(), 3.0)
