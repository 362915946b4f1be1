"""The core with replicas: which answers wait, and the answer to a retry on another node."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import patch

import pytest

from tests.unit.node.maps import down, map_of
from tests.unit.node.replicas_world import N1, N2, N3, TABLE, ShardWithReplicas, key_of, status
from tests.unit.node.shard_world import put, settings
from tiercluster.cluster.protocol.messages import (
    Count,
    Delete,
    DeletePrefix,
    OpKind,
    Replicate,
    Status,
    Stored,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.peers.replication.stream import MAX_BYTES, QUERY_S
from tiercluster.node.shard.core import TICK_S, TIDY_INTERVAL_S
from tiercluster.node.shard.events import TurnBegan, TurnEnded
from tiercluster.tiermap import Health, Tier


def test_a_write_and_a_read_of_it_are_answered_when_the_replica_has_confirmed() -> None:
    world = ShardWithReplicas()
    name = key_of("n1", "n2")
    written, read = world.begin(1, put(name), b"v"), world.get(2, name)
    other = world.get(3, key_of("n1", "n2", 1))
    assert (written(), read(), status(other)) == (None, None, Status.OK)
    world.confirm()
    answers = written(), read()
    assert answers[0] is not None
    assert isinstance(answers[0].fields, Stored)
    assert answers[1] is not None
    assert answers[1].body == b"v"


def test_a_write_that_only_cold_takes_is_answered_when_the_disk_and_the_replica_have_it() -> None:
    world = ShardWithReplicas()
    name = key_of("n1", "n2")
    world.begin(1, put(name), b"0")
    world.confirm()
    no_memory = tuple(
        t if t.tier is Tier.COLD else replace(t, health=Health.DOWN, since_version=2)
        for t in N1.tiers
    )
    world.use(map_of(2, replace(N1, tiers=no_memory), N2, N3))
    first, later = world.begin(2, put(name), b"1"), world.begin(3, put(name), b"2")
    (earlier,) = world.writes()
    world.written(earlier)
    world.flush()
    assert first() is None
    told = [op for _, f in world.sent if isinstance(f, Replicate) for op in f.kinds]
    assert told == [OpKind.PUT, OpKind.PUT]
    world.confirm()
    assert (status(first), later()) == (Status.OK, None)
    world.written(world.writes()[-1])
    world.confirm()
    assert status(later) is Status.OK


def test_a_held_answer_is_sent_when_its_replica_goes_down() -> None:
    world = ShardWithReplicas()
    written = world.begin(1, put(key_of("n1", "n2")), b"v")
    world.use(map_of(2, N1, down(N2, 2), N3))
    assert status(written) is Status.OK


def test_an_unconfirmed_write_whose_key_changes_owner_is_answered_with_moved() -> None:
    two = map_of(2, N1, N2, down(N3, 1))
    world = ShardWithReplicas(two)
    name = key_of("n3", "n1")
    written, read = world.begin(1, put(name), b"v"), world.get(2, name)
    world.use(map_of(3, N1, N2, replace(N3, incarnation="i3b", since_version=3)))
    assert status(written) is Status.MOVED
    assert status(read) is Status.RETRY


def test_a_clear_is_one_message_to_each_replica() -> None:
    world = ShardWithReplicas()
    world.confirm()
    cleared = world.begin(1, DeletePrefix(b"\0k", 0))
    world.flush()
    told = [(node, m.cleared) for node, m in world.sent if isinstance(m, Replicate) and m.cleared]
    assert sorted(told) == [
        (node, tuple(slot for slot, holders in enumerate(TABLE) if holders == ("n1", node)))
        for node in ("n2", "n3")
    ]
    assert cleared() is None
    world.confirm()
    reply = cleared()
    assert reply is not None
    assert isinstance(reply.fields, Count)


def test_a_version_that_the_owner_has_evicted_is_deleted_where_it_is_kept() -> None:
    world = ShardWithReplicas()
    name = key_of("n1", "n2")
    stored = world.begin(1, put(name), b"v")
    world.confirm()
    reply = stored()
    assert reply is not None
    assert isinstance(reply.fields, Stored)
    store = world.core.engine.store
    entry = store.hot_index.get(name, slot_of(name))
    assert entry is not None
    store.hot_index.remove(entry.key, slot_of(name))  # as eviction does
    world.sent.clear()
    deleted = world.begin(2, Delete((name,), reply.fields.versions[0]))
    world.flush()
    told = [kind for _, f in world.sent if isinstance(f, Replicate) for kind in f.kinds]
    assert (told, deleted()) == ([OpKind.DROP], None)


def test_writes_are_shed_while_a_copy_lags_too_far_behind_and_refused_for_good() -> None:
    world = ShardWithReplicas()
    name = key_of("n1", "n2")
    value = bytes(64 * 2**10)
    for rid in range(1, MAX_BYTES // len(value) + 2):
        world.begin(rid, put(name, value), value)
    shed = world.begin(1000, put(name), b"v")
    assert status(shed) is Status.SHED
    assert status(world.get(1001, key_of("n1", "n2", 1))) is Status.OK
    world.confirm()
    assert status(world.begin(1000, put(name), b"v", retry=True)) is Status.RETRY
    second = world.begin(1002, put(name), b"v")
    world.confirm()
    assert status(second) is Status.OK


def test_a_write_waits_for_its_replica_even_in_a_minority() -> None:
    world = ShardWithReplicas()
    written = world.begin(1, put(key_of("n1", "n2")), b"v")
    for _ in range(20):
        world.step(TurnBegan(world.now))
        world.pass_by(0.1)
    assert written() is None


def test_the_control_worker_hears_of_a_replica_that_confirms_nothing() -> None:
    world = ShardWithReplicas()
    world.begin(1, put(key_of("n1", "n2")), b"v")
    for _ in range(7):
        world.now += 0.1
        world.step(TurnBegan(world.now))
        world.granted()
    assert world.turns[-1].unreachable == {"n2"}
    assert not world.turns[-1].fully_synced


def test_a_tick_is_due_soon_while_a_copy_is_under_way_and_else_with_the_next_ping() -> None:
    world = ShardWithReplicas()
    heartbeat_s = settings().detector.heartbeat_s
    replica_state = world.core.engine.replica_state
    for owner, slots in replica_state.slots_to_backfill_by_owner().items():
        replica_state.note_backfilled(owner, tuple(slots))
    world.now += heartbeat_s
    world.step(TurnEnded(False))
    assert world.core.next_turn_at == pytest.approx(world.now + heartbeat_s)
    world.begin(1, put(key_of("n1", "n2")), b"v")
    world.step(TurnEnded(False))
    assert world.core.next_turn_at == pytest.approx(world.now + TICK_S)
    world.confirm()
    world.step(TurnEnded(True))
    assert world.core.next_turn_at == pytest.approx(world.now + heartbeat_s)


def test_a_lost_copy_is_sent_again_without_a_tick_of_the_whole_engine() -> None:
    world = ShardWithReplicas()
    engine = world.core.engine
    for owner, slots in engine.replica_state.slots_to_backfill_by_owner().items():
        engine.replica_state.note_backfilled(owner, tuple(slots))
    world.pass_by(TIDY_INTERVAL_S)
    world.granted()
    written = world.begin(1, put(key_of("n1", "n2")), b"v")
    world.flush()
    world.sent.clear()
    with patch.object(engine.jobs, "tick", wraps=engine.jobs.tick) as tick:
        world.pass_by(QUERY_S + TICK_S)
    assert written() is None
    world.confirm()
    assert (status(written), tick.call_count) == (Status.OK, 0)
