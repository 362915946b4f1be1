"""Values move between tiers, and a write always wins over a move."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import (
    CLIENT,
    NOISE,
    ShardUnderTest,
    counter,
    fill,
    handle,
    key,
    noise,
    only,
    put,
)
from tests.unit.node.shard_world import settings as node_settings
from tiercluster.cluster.protocol.messages import Get, Kind, Mode, Request, Status
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.cold_messages import ColdRead, ColdWrite
from tiercluster.node.common.effects import Origin
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries import tiering, verbs
from tiercluster.node.store.entries.entry_store import VERSION_SHIFT
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.tiermap import Tier


def take_away(world: ShardUnderTest, ring: int) -> None:
    """Another node owned all keys for a while."""
    world.shard.store.set_slots(ring, [ring] * SLOTS, ring, bytes((1,)) * SLOTS)


def test_demoted_entries_are_read_from_warm_and_then_from_cold() -> None:
    world = ShardUnderTest(is_alone=True)
    fill(world, 100)
    assert {world.place(number) for number in range(100)} == {"hot", "warm", "cold"}
    assert all(world.get(number) == noise(number) for number in range(100))


def test_an_entry_on_its_way_to_cold_is_read_from_warm_until_cold_confirms() -> None:
    world = only(Tier.WARM, Tier.COLD)
    world.hold_cold = True
    fill(world, 31)
    assert any(isinstance(command, ColdWrite) for command in world.cold_waiting)
    assert {world.place(number) for number in range(31)} == {"warm"}
    world.release_cold(100)
    assert world.place(0) == "cold"


def test_a_write_of_an_entry_on_its_way_to_cold_wins() -> None:
    world = only(Tier.WARM, Tier.COLD)
    world.hold_cold = True
    fill(world, 31)
    world.store(0, b"new")
    world.release_cold(100)
    assert world.get(0) == b"new"
    assert world.place(0) == "warm"


def test_a_second_read_promotes() -> None:
    world = only(Tier.COLD)
    world.store("k", b"v")
    world.recover(Tier.HOT)
    assert [world.get("k"), world.place("k")] == [b"v", "cold"]
    assert [world.get("k"), world.place("k")] == [b"v", "hot"]


@pytest.mark.parametrize("warm", [MiB, 2 * MiB], ids=["too large for warm", "fit for warm"])
def test_without_a_disk_a_read_promotes_only_if_warm_has_room_for_the_victim(warm: int) -> None:
    world = ShardUnderTest(node_settings(hot=2 * MiB, warm=warm), is_alone=True)
    world.fail(Tier.COLD)
    world.fail(Tier.HOT)
    world.store("k", noise(99))
    world.recover(Tier.HOT)
    for number in range(17):
        world.store(number, noise(number, 122_000))
    assert world.get("k") == world.get("k") == noise(99)
    assert world.place("k") == ("warm" if warm == MiB else "hot")
    assert counter(world, "dropped") == 0


def test_a_failed_move_keeps_the_entry() -> None:
    world = only(Tier.WARM, Tier.COLD)
    world.cold.failing = FailureKind.IO_ERROR
    fill(world, 31)
    assert all(world.get(number) == noise(number) for number in range(31))


def test_an_entry_that_many_wait_for_is_read_once() -> None:
    world = only(Tier.WARM, Tier.COLD)
    for number in range(20):
        world.store(f"small {number}", b"v")
    fill(world, 40)
    assert world.place("small 0") == "cold"
    world.hold_cold = True
    rids = [world.send(Get((key("small 0"), key("small 0")))) for _ in range(3)]
    assert [len(c.numbers) for c in world.cold_waiting if isinstance(c, ColdRead)] == [1]
    world.release_cold()
    assert all(world.answers[rid][2] == b"vv" for rid in rids)


def test_a_read_that_a_write_overtakes_gives_the_new_value_and_never_caches_the_old() -> None:
    world = only(Tier.COLD)
    world.store("k", b"old")
    world.recover(Tier.HOT)
    world.hold_cold = True
    rid = world.send(Get((key("k"),)))
    world.store("k", b"new")
    world.release_cold(10)
    assert world.answers[rid][2] == b"new"
    assert world.get("k") == b"new"


def test_a_value_too_large_for_hot_and_warm_goes_to_cold() -> None:
    world = ShardUnderTest(node_settings(cold=16 * MiB))
    assert world.store("k", NOISE[:100_000])
    assert world.place("k") == "cold"
    assert world.get("k") == NOISE[:100_000]


def test_entries_from_before_another_node_owned_the_slot_are_gone_in_every_tier() -> None:
    world = ShardUnderTest(is_alone=True)
    fill(world, 100)
    take_away(world, 5)
    assert [world.get(number) for number in range(100)] == [None] * 100
    assert world.store("n", b"v") >> VERSION_SHIFT == 5
    world.tick(0.02, 600)
    assert world.shard.store.hot_index.count == 1
    assert world.shard.store.packed.index.count == 0
    assert world.shard.store.warm.size_bytes == 0
    assert world.get("n") == b"v"


def test_a_write_that_waits_while_another_node_owns_the_slot_does_not_come_back() -> None:
    world = only(Tier.COLD)
    world.hold_cold = True
    world.send(put(key("k"), b"old"), b"old")
    take_away(world, 5)
    world.hold_cold = False
    world.run()
    assert world.place("k") is None
    added = world.store("k", b"2", Mode.ADD)
    assert added > 0
    assert world.get("k") == b"2"


def test_large_values_count_as_many_and_answers_of_the_disk_do_not_lengthen_a_turn(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = ShardUnderTest(is_alone=True)
    world.hold_cold = True
    fill(world, 65)
    monkeypatch.setattr(tiering, "MAX_DEMOTED", 8)
    world.shard.store.hot.capacity //= 2
    before = counter(world, "demoted")
    world.shard.tiering.tick(world.now)
    assert counter(world, "demoted") == before + 2
    world.answer_cold()
    assert counter(world, "demoted") == before + 2


def test_values_that_are_replaced_on_their_way_to_the_disk_hold_up_no_writer_afterwards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tiering, "MAX_QUEUED_FOR_DISK_BYTES", 100_000)
    world = only(Tier.COLD)
    world.hold_cold = True
    for name in "a" + "b" * 10:
        record = Record(key(name), 1, 0, noise(0, 60_000))
        world.shard.tiering.place(record, slot_of(record.key), NEVER, world.now)
    world.hold_cold = False
    world.tick()
    world.run()
    assert not world.shard.store.packed.queued_for_disk.size_bytes
    assert not world.shard.tiering.is_full


@pytest.mark.slow
def test_a_value_that_displaces_thousands_does_so_over_several_turns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = ShardUnderTest(is_alone=True)
    for number in range(4000):
        world.store(number, b"v")
    monkeypatch.setattr(tiering, "MAX_DEMOTED", 50)
    world.tick()
    before, value = counter(world, "demoted"), noise(0, 60_000)
    request = Request(Kind.STORE, 0, 1, 0, CLIENT, False, put(key("large"), value), value)
    assert handle(world.shard, request, Origin(b"me", 0, Kind.STORE), world.now) is None
    assert counter(world, "demoted") == before + 50
    world.run()
    assert world.answers[0][0] is Status.OK
    assert world.shard.store.hot.size_bytes <= MiB


def test_one_request_promotes_few_entries_and_the_next_one_more(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(verbs, "MAX_PROMOTED", 2)
    world, promoted = ShardUnderTest(is_alone=True), []
    fill(world, 50)
    for _ in range(4):
        world.ask(Get(tuple(map(key, range(5))), False))
        promoted.append(counter(world, "promoted"))
    assert promoted == [0, 2, 4, 5]


def test_a_long_request_leaves_its_demotions_to_the_next_tick() -> None:
    world, has_demoted = ShardUnderTest(is_alone=True), []
    fill(world, 50)
    for number, work_us in ((50, 40), (51, 20_000)):
        world.shard.jobs.tick(world.now)
        before, value = counter(world, "demoted"), noise(number)
        request = Request(Kind.STORE, number, 1, 0, CLIENT, False, put(key(number), value), value)
        world.shard.tiering.spend(work_us)
        handle(world.shard, request, Origin(b"me", number, Kind.STORE), world.now)
        has_demoted.append(counter(world, "demoted") > before)
    world.shard.jobs.tick(world.now)
    assert has_demoted == [True, False]
    assert counter(world, "demoted") > before


@pytest.mark.slow
def test_a_disk_that_was_lent_room_returns_to_its_size_and_keeps_what_is_alive() -> None:
    world = ShardUnderTest(node_settings(cold=4 * MiB), is_alone=True)
    budget = world.shard.store.budget
    budget.allow_growth_to(16 * MiB)
    fill(world, 400)
    world.set_tier(Tier.COLD)
    assert budget.capacity > budget.log_bytes > 8 * MiB
    for number in range(400):
        if number % 10:
            world.delete(number)
    budget.allow_growth_to(0)
    for number in range(1000):
        world.store(f"busy {number % 80}", noise(number))
        world.tick()
    assert budget.log_bytes <= budget.capacity == 4 * MiB
    assert [number for number in range(0, 400, 10) if world.get(number) is None] == []
