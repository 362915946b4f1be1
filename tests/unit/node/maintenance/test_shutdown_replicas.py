"""A clean stop while other owners go on: the entries that the next process adopts are not older
than the writes that those owners acknowledged."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.unit.node.fake_cold import FakeCold
from tests.unit.node.replicas_world import TABLE, ShardWithReplicas, replicated
from tests.unit.node.shard_world import key, put, settings
from tiercluster.cluster.protocol.messages import (
    Confirmed,
    Kind,
    OpKind,
    Ping,
    Replicate,
    Request,
    Status,
    Values,
)
from tiercluster.cluster.protocol.routing import holders, slot_of
from tiercluster.node.common.cold_messages import ColdClose, ColdOpen
from tiercluster.node.common.effects import ToControl
from tiercluster.node.common.messages import (
    HandOver,
    PingReceived,
    StopServing,
    StoreClosed,
    UseMap,
    Withhold,
)
from tiercluster.node.maintenance.saved_index import read_snapshot
from tiercluster.node.peers.replication.replica_state import ReplicaState
from tiercluster.node.shard.core import ShardCore
from tiercluster.node.shard.events import Requested, Started, TurnBegan
from tiercluster.tiermap import (
    TIERS,
    AwaitDisks,
    Drain,
    HandedOver,
    MapState,
    NodeBackfilled,
    NodeStopped,
    NodeStopping,
    ReplicaOutOfSync,
    Restore,
    ResumeCluster,
    Tier,
    TierFailed,
    TierMap,
    TierRecovered,
    TierRef,
)

from .committed_log import Committed


class Shutdown(ShardWithReplicas):
    """n1 with a disk; ``holds_close``: the store takes long to close."""

    def __init__(self, committed: Committed, holds_close: bool = False) -> None:
        self.disk, self._holds_close = FakeCold(), holds_close
        self.held: list[ColdClose] = []
        super().__init__(committed.map)

    def run(self, ticks: int) -> None:
        for _ in range(ticks):
            self.now += 0.01
            self.step(TurnBegan(self.now))
            self.tick()
            while self.cold:
                self._do(self.cold.pop(0))

    def _do(self, command: Any) -> None:
        if isinstance(command, ColdClose) and self._holds_close:
            self.held.append(command)
        elif not isinstance(command, ColdOpen):
            self.answer(command)

    def answer(self, command: Any) -> None:
        answer = self.disk.do(command)
        if answer is not None:
            self.step(answer)

    def told(self, seq: int, name: bytes, version: int, value: bytes) -> Confirmed:
        """By n3, which owns the key."""
        message = Replicate(
            "n3",
            "i3",
            "boot#1",
            1,
            seq,
            bytes((OpKind.PUT,)),
            (name,),
            (version,),
            (len(value),),
            b"\0",
            (None,),
            b"",
            0,
            backfilled=(slot_of(name),),
        )
        asked = Request(Kind.REPLICATE, seq, self.map.version, 0, bytes(8), False, message, value)
        self.step(Requested(b"n3", asked))
        fields = self.replies[b"n3", seq].fields
        assert isinstance(fields, Confirmed)
        return fields


def a_key(tier_map: TierMap, *kept_by: str) -> bytes:
    table = holders(tier_map)
    names = (key(f"k{i}") for i in range(2000))
    return next(k for k in names if table[slot_of(k)] == kept_by)


def started(committed: Committed, disk: FakeCold) -> ShardWithReplicas:
    """All have left, n1 last. It returns, the cluster resumes, and an empty n3 grants a lease."""
    before, me = committed.map, committed.map.member("n1")
    assert me is not None
    after = committed.join("n1", "again#1", me.incarnation, disk.marker is not None)
    world = ShardWithReplicas.__new__(ShardWithReplicas)
    world.now, world.replies, world.sent, world.turns, world.cold = 1000.0, {}, [], [], []
    config = replace(settings(), peers=())
    world.core = ShardCore(config, "again", world.now)
    world.step(Withhold(frozenset(), True))
    world.step(Started())
    world.step(UseMap(MapState(before)))
    world.cold.clear()  # the command to open, which this answers
    world.step(disk.opened())
    world.use(after)
    world.use(committed.commit(ResumeCluster, since=after.stop.since))
    n3 = committed.map.member("n3")
    assert n3 is not None
    world.use(committed.join("n3", "empty#1", n3.incarnation))
    for _ in range(40):
        world.now += 0.1
        world.step(TurnBegan(world.now))
        world.granted()
    return world


def found_after_a_start(committed: Committed, disk: FakeCold, name: bytes) -> bytes | None:
    world = started(committed, disk)

    def catch_up() -> None:
        while world.cold:
            if answer := disk.do(world.cold.pop(0)):
                world.step(answer)

    catch_up()  # or the disk would be late, and the read would go to a replica
    read = world.get(1, name)
    catch_up()
    reply = read()
    assert reply is not None
    assert reply.status is Status.OK
    assert isinstance(reply.fields, Values)
    return reply.body if reply.fields.sizes[0] >= 0 else None


@pytest.mark.slow
def test_owned_entries_survive_a_clean_restart() -> None:
    """Without this, the other tests would prove nothing."""
    committed = Committed()
    world = Shutdown(committed)
    name = a_key(committed.map, "n1", "n2")
    stored = world.begin(1, put(name, b"mine"), b"mine")
    world.confirm()
    assert stored() is not None
    world.step(StopServing(5.0))
    world.run(200)
    assert world.core.is_stopped
    committed.stop("n3", "n2", "n1")
    assert found_after_a_start(committed, world.disk, name) == b"mine"


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_a_stop_reports_whether_the_replicas_have_all_writes(is_confirmed: bool) -> None:
    committed = Committed()
    world = Shutdown(committed)
    world.begin(1, put(a_key(committed.map, "n1", "n2"), b"mine"), b"mine")
    if is_confirmed:
        world.confirm()
    world.step(StopServing(5.0))
    world.run(200)
    # Its replicas of other slots were never backfilled.
    assert world.core.engine.shutdown.closed == StoreClosed(1, 0, 0, is_confirmed, has_marker=True)


def test_a_node_that_has_handed_over_saves_the_slots_that_it_owned_and_replicated() -> None:
    committed = Committed()
    world, held_under = Shutdown(committed), committed.map
    own, copy = a_key(committed.map, "n1", "n2"), a_key(committed.map, "n3", "n1")
    world.begin(1, put(own, b"mine"), b"mine")
    world.confirm()
    world.told(1, copy, 5, b"theirs")
    world.step(HandOver())
    known = committed.map.version
    world.use(
        committed.commit(
            HandedOver, node="n1", incarnation="boot#1", known_version=known, stops=True
        )
    )
    world.step(StopServing(5.0))
    world.run(200)
    holding = read_snapshot(world.disk.opened().index)
    assert holding.map == held_under
    assert holding.slots >= {slot_of(own), slot_of(copy)}
    assert holding.incomplete & {slot_of(own), slot_of(copy)} == {slot_of(copy)}
    assert world.core.engine.store.log.count == 2


def test_a_drained_node_that_is_restored_after_its_signal_takes_copies_and_maps_again() -> None:
    """Its NodeStopping is late, so it gets keys again, which it then has to hand over."""
    committed = Committed()
    world, name = Shutdown(committed), a_key(committed.map, "n3", "n1")
    me = {"node": "n1", "incarnation": "boot#1"}
    world.use(committed.commit(Drain, node="n1", tiers=TIERS))
    world.step(HandOver())
    world.use(committed.commit(HandedOver, known_version=committed.map.version, **me))
    world.use(committed.commit(Restore, node="n1", tiers=TIERS))
    world.use(committed.commit(TierRecovered, ref=TierRef("n1", Tier.HOT), generation=2))
    world.use(committed.commit(NodeStopping, **me))
    assert world.told(1, name, 5, b"theirs").applied == 1
    world.use(committed.commit(NodeBackfilled, known_version=committed.map.version, **me))
    assert world.core.view.map == committed.map


def test_a_hand_over_for_a_stop_is_final_even_if_the_stop_was_not_announced() -> None:
    committed, refs = Committed(), [TierRef("n1", tier) for tier in TIERS]
    known = committed.map.version
    committed.commit(HandedOver, node="n1", incarnation="boot#1", known_version=known, stops=True)
    for ref in refs:
        committed.commit(TierFailed, ref=ref, generation=1, reason="errors")
    me = committed.commit(TierRecovered, ref=refs[0], generation=1).member("n1")
    assert me is not None
    assert me.handed_over


def test_while_the_store_is_closed_nothing_is_confirmed() -> None:
    committed = Committed()
    world = Shutdown(committed, holds_close=True)
    name = a_key(committed.map, "n3", "n1")
    assert world.told(1, name, 5, b"old").why == ""
    world.step(StopServing(5.0))
    world.run(200)
    (closing,) = world.held
    assert world.told(2, name, 6, b"new").applied == 1
    world.answer(closing)
    world.run(2)
    assert world.core.is_stopped
    committed.stop("n3", "n2", "n1")
    assert found_after_a_start(committed, world.disk, name) == b"old"


@pytest.mark.slow
def test_a_copy_that_its_owner_changed_during_the_stop_is_not_adopted() -> None:
    committed = Committed()
    world = Shutdown(committed)
    name = a_key(committed.map, "n3", "n1")
    assert world.told(1, name, 5, b"old").why == ""
    world.step(StopServing(5.0))
    world.run(9)  # the entries in memory are on their way to disk
    world.use(
        committed.commit(
            ReplicaOutOfSync, "n3", node="n1", incarnation="boot#1", by_incarnation="i3"
        )
    )
    world.run(200)
    assert world.core.is_stopped
    committed.stop("n3", "n2", "n1")
    assert found_after_a_start(committed, world.disk, name) is None


@pytest.mark.slow
def test_nor_is_such_a_copy_sent_to_the_replicas_because_it_was_unreplicated() -> None:
    committed = Committed()
    world = Shutdown(committed)
    replicated(world, a_key(committed.map, "n3", "n1"), b"old", b"", position=100)
    world.step(StopServing(5.0))
    world.run(200)
    committed.commit(ReplicaOutOfSync, "n3", node="n1", incarnation="boot#1", by_incarnation="i3")
    committed.stop("n3", "n2", "n1")
    committed.join("n2", "again2#1", "i2")
    sent = [
        message
        for _, message in started(committed, world.disk).sent
        if isinstance(message, Replicate)
    ]
    assert not any(message.keys for message in sent)


@pytest.mark.parametrize(("is_backfilled", "found"), [(False, b"old"), (True, None)])
def test_a_copy_on_disk_outlives_its_owner_unless_that_has_served_again(
    is_backfilled: bool, found: bytes | None
) -> None:
    committed = Committed()
    world = Shutdown(committed)
    name = a_key(committed.map, "n3", "n1")
    world.told(1, name, 5, b"old")
    world.step(StopServing(5.0))
    world.run(200)
    known = committed.join("n3", "i3b", "i3").version
    if is_backfilled:
        committed.commit(NodeBackfilled, node="n3", incarnation="i3b", known_version=known)
    committed.commit(NodeStopped, node="n3", incarnation="i3b")
    committed.stop("n2", "n1")
    assert found_after_a_start(committed, world.disk, name) == found


def test_a_node_that_was_taken_for_stopped_keeps_what_it_has_in_memory() -> None:
    committed = Committed()
    world = Shutdown(committed)
    name = a_key(committed.map, "n1", "n2")
    world.begin(1, put(name, b"mine"), b"mine")
    world.confirm()
    committed.stop("n2", "n3")
    world.use(committed.commit(AwaitDisks, known_version=committed.map.version))
    world.use(committed.join("n1", "boot#2", "boot#1", keep=True))
    world.use(committed.commit(ResumeCluster, since=committed.map.stop.since))
    assert world.core.engine.store.entry_count == 1
    assert world.core.engine.replica_state.min_epochs[slot_of(name)] == 0
    assert not world.core.engine.store.is_frozen_for_shutdown


def test_a_disk_does_not_count_if_its_node_was_backfilling_in_a_map_that_it_skipped() -> None:
    committed = Committed()
    world = Shutdown(committed)
    name = a_key(committed.map, "n1", "n2")
    world.begin(1, put(name, b"old"), b"old")
    world.confirm()
    world.step(StopServing(5.0))
    world.run(200)
    committed.join("n1", "again#1", "boot#1", keep=True)
    committed.stop("n2", "n3")
    world.core = ShardCore(settings(), "again", world.now)
    for event in Started(), world.disk.opened(), UseMap(committed.state):
        world.step(event)
    assert world.core.engine.store.log.count == 0


@pytest.mark.parametrize("is_displaced", [False, True])
def test_a_replica_that_skips_a_hand_over_keeps_the_slot_or_counts_it(is_displaced: bool) -> None:
    committed, state = Committed(), ReplicaState("n1", "boot")
    state.use_map(committed.map)
    slots = tuple(
        slot for slot, kept_by in enumerate(state.holders_by_slot) if kept_by == ("n3", "n1")
    )
    state.note_backfilled("n3", slots)
    if is_displaced:
        committed.commit(
            ReplicaOutOfSync, "n2", node="n1", incarnation="boot#1", by_incarnation="i2"
        )
    known = committed.map.version
    committed.commit(HandedOver, node="n3", incarnation="i3", known_version=known, stops=True)
    committed.stop("n3")
    state.use_map(committed.map)
    assert (state.min_epochs[slots[0]] > 0, state.slots_lost) == (
        is_displaced,
        len(slots) * is_displaced,
    )


def test_a_node_that_finds_nobody_to_backfill_it_counts_its_slots_as_lost() -> None:
    committed, state = Committed(), ReplicaState("n1", "again")
    committed.stop("n2", "n3")
    state.use_map(committed.join("n1", "again#1", "boot#1"))
    assert state.slots_lost == state.held_slot_count > 0


def test_pings_tell_a_stopping_node_how_many_slots_a_member_lacks() -> None:
    world = ShardWithReplicas()
    ping = [fields for _, fields in world.sent if isinstance(fields, Ping)][-1]
    assert ping.lacking == sum(kept_by[1] == "n1" for kept_by in TABLE) > 0
    theirs = replace(ping, node="n2", incarnation="i2")
    request = Request(Kind.PEER_PING, 1, world.map.version, 0, bytes(8), False, theirs)
    effects = world.core.step(Requested(b"n2", request), world.now)
    (heard,) = [effect.report for effect in effects if isinstance(effect, ToControl)]
    assert isinstance(heard, PingReceived)
    assert heard.lacking == ping.lacking
