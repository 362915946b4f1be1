"""Writes that wait for a disk while their keys go to another owner, and perhaps come back."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.node.maps import down, map_of
from tests.unit.node.replicas_world import (
    BACKFILLING,
    EARLIER,
    LARGE,
    LATER,
    N1,
    N2,
    N3,
    ShardWithReplicas,
    key_of,
    run_until_stable,
    status,
)
from tests.unit.node.shard_world import put
from tiercluster.cluster.protocol.messages import (
    Confirmed,
    Get,
    Incr,
    Kind,
    Mode,
    OpKind,
    Replicate,
    Request,
    Status,
    Store,
    Stored,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.blocks import Packer
from tiercluster.node.common.cold_messages import ColdBlocks, ColdClose, ColdRead
from tiercluster.node.failover.disk_activity import MAX_SILENCE_S
from tiercluster.node.shard.events import Requested
from tiercluster.tiermap import Health, Member, NodeState, Tier


def memory(member: Member, health: Health) -> Member:
    tiers = (t if t.tier is Tier.COLD else replace(t, health=health) for t in member.tiers)
    return replace(member, tiers=tuple(tiers))


def cas(name: bytes, value: bytes, version: int) -> Store:
    return put(name, value, Mode.CAS, version)


def told(
    world: ShardWithReplicas, name: bytes, value: bytes, version: int, *, to: str = "boot#1"
) -> str:
    """n2, which owns the key, tells n1 that its slot is complete; returns n1's reason to refuse."""
    message = Replicate(
        "n2",
        "i2",
        to,
        1,
        1,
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
    peer = Request(Kind.REPLICATE, 1, world.map.version, 0, bytes(8), False, message, value)
    world.step(Requested(b"n2", peer))
    fields = world.replies[b"n2", 1].fields
    assert isinstance(fields, Confirmed)
    return fields.why


def version_of(world: ShardWithReplicas, name: bytes, value: bytes) -> int:
    """Of a value that is stored now."""
    stored = world.begin(1, put(name, value), value)
    world.confirm()
    reply = stored()
    assert reply is not None
    assert isinstance(reply.fields, Stored)
    return reply.fields.versions[0]


@pytest.mark.parametrize("is_stored", [True, False])
def test_a_cas_that_waits_while_another_owner_takes_a_rival_cas_does_not_also_win(
    is_stored: bool,
) -> None:
    world = ShardWithReplicas(EARLIER)
    name = key_of("n2", "n1")
    first = version_of(world, name, b"v")
    waiting = world.begin(2, cas(name, LARGE, first), LARGE)
    (asked,) = world.writes()
    world.use(LATER)
    world.granted()
    if is_stored:
        assert told(world, name, b"x", (2 << 40) + 1) == ""
    world.use(map_of(3, N1, down(N2, 3), N3))
    run_until_stable(world)
    world.written(asked)
    world.confirm()
    assert status(waiting) is Status.MOVED


def test_a_write_that_waits_while_this_node_is_removed_from_three_has_moved() -> None:
    """Two nodes keep no replicas, but n2 serves the value that it has: the previous one."""
    world, name = ShardWithReplicas(), key_of("n1", "n2")
    version_of(world, name, b"v")
    waiting = world.begin(2, put(name, LARGE), LARGE)
    (asked,) = world.writes()
    world.use(map_of(2, replace(N1, state=NodeState.LEFT, since_version=2), N2, N3))
    world.written(asked)
    assert status(waiting) is Status.MOVED


def test_a_write_that_waits_while_this_node_is_out_and_comes_back_has_moved() -> None:
    world = ShardWithReplicas()
    name = key_of("n1", "n2")
    first = version_of(world, name, b"v")
    waiting = world.begin(2, put(name, LARGE), LARGE)
    (asked,) = world.writes()
    world.use(map_of(2, replace(N1, state=NodeState.DOWN, since_version=2), N2, N3))
    back = replace(N1, incarnation="boot#2", since_version=3, backfilling=True)
    world.use(map_of(3, back, N2, N3))
    world.granted()
    assert told(world, name, b"v", first, to="boot#2") == ""
    world.use(map_of(4, replace(back, backfilling=False), N2, N3))
    run_until_stable(world)
    world.written(asked)
    world.confirm()
    assert status(waiting) is Status.MOVED


@pytest.mark.parametrize(
    ("asks", "answer"), [("incr", Status.RETRY), ("get", Status.MOVED)], ids=["incr", "get"]
)
def test_a_request_whose_key_goes_to_another_owner_while_it_is_read_is_not_carried_out(
    asks: str, answer: Status
) -> None:
    """n2 gives its values the same versions, so n1's write would pass for one of them. n1 may have
    read a write that n2 never heard of."""
    world = ShardWithReplicas(map_of(1, memory(N1, Health.DOWN), BACKFILLING, N3))
    name = key_of("n2", "n1")
    stored = world.begin(1, put(name, b"5"), b"5")
    (asked,) = world.writes()
    world.written(asked)
    world.confirm()
    assert status(stored) is Status.OK
    world.use(map_of(2, N1, BACKFILLING, N3))
    waits = world.begin(2, Incr(name, 1, None, None) if asks == "incr" else Get((name,), False))
    read = next(command for command in world.cold if isinstance(command, ColdRead))
    world.use(map_of(3, N1, N2, N3))
    parts = Packer().cut([data for _, data in asked.blocks], read.ordinals)
    world.step(ColdBlocks(read.request_id, parts, 0.001))
    world.confirm()
    assert world.core.engine.store.hot_index.count == 0
    assert status(waits) is answer


@pytest.mark.parametrize(("turns", "is_given_up"), [(1, False), (300, True)])
def test_a_stall_of_the_shard_does_not_count_against_the_disk(
    turns: int, is_given_up: bool
) -> None:
    world = ShardWithReplicas()
    world.begin(1, put(key_of("n1", "n2"), LARGE), LARGE)
    for _ in range(turns):
        world.now += (MAX_SILENCE_S + 0.1) / turns
        world.tick()
    assert (
        world.core.engine.writer.blocks_under_way == 0 or len(world.writes()) > 1
    ) is is_given_up


def test_a_set_whose_key_leaves_and_comes_back_is_applied_once() -> None:
    world, name = ShardWithReplicas(EARLIER), key_of("n2", "n1")
    world.begin(1, put(name, b"A"), b"A")
    world.use(LATER)
    world.granted()
    world.use(map_of(3, N1, down(N2, 3), N3))
    run_until_stable(world)
    reads = [world.get(10, name)]
    for rid, value, prior in ((2, b"B", 0), (3, b"A", 1)):
        world.begin(rid, put(name, value), value, prior=prior)
        reads.append(world.get(10 + rid, name))
        world.confirm()
    assert [reply.body for read in reads if (reply := read())] == [b"A", b"B", b"B"]
    assert world.replies[b"me", 3].status is Status.UNKNOWN_OUTCOME


@pytest.mark.parametrize("has_marker", [True, False])
def test_a_sleep_does_not_end_the_wait_of_a_stop_for_a_disk_that_opens(has_marker: bool) -> None:
    world = ShardWithReplicas()
    engine = world.core.engine
    engine.startup.begin()
    if has_marker:
        engine.startup.marker_found(0, world.now)
    engine.begin_stop(world.now, 5.0)
    world.now += 8 * 3600.0
    for _ in range(20):
        world.now += 0.1
        world.tick()
    assert engine.startup.is_reading(world.now) is has_marker
    assert not any(isinstance(command, ColdClose) for command in world.cold)
