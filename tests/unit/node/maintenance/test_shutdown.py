"""A clean stop, and the data that the next start adopts."""

from __future__ import annotations

import tracemalloc
from array import array
from dataclasses import replace

import pytest

from tests.unit.node.engine_maps import apply_to_tiers
from tests.unit.node.shard_world import ShardUnderTest, fill, key, noise, only, settings
from tiercluster.cluster.protocol.messages import DeletePrefix, DropValues, MovePart, Touch, Via
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.cold_messages import ColdOpen, ColdProbe
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.messages import ColdAwaited, Probed, StoreClosed, TierTripped
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.maintenance import restart, shutdown
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries.cold_queue import SERVICE_DEADLINE_S
from tiercluster.node.store.tables.packed_index import Leaf
from tiercluster.operations import parts
from tiercluster.tiermap import AdminState, Health, MapState, Tier
from tiercluster.values.encodings import PERSISTENT

from .restarts import WALL, restarted, stop


def unsaved(world: ShardUnderTest) -> int:
    (closed,) = world.reported(StoreClosed)
    return closed.lost


def test_a_clean_stop_saves_everything_and_a_start_takes_it_over() -> None:
    world = ShardUnderTest(is_alone=True)
    fill(world, 50)
    world.store("zip", b"a" * 10_000, flags=9, ttl=60.0)
    newest = world.shard.store.version
    stop(world)
    assert world.cold.marker == ("boot-1", 1)
    restarted(world)
    assert all(world.get(number) == noise(number) for number in range(50))
    values, body = world.get_meta("zip", meta=True)
    assert (body, values.flags) == (b"a" * 10_000, b"\t")
    assert values.ttls[0] == pytest.approx(58.0, abs=2)
    assert world.store("n", b"v") > newest


def test_the_index_is_unpacked_before_the_node_joins_when_a_pause_costs_it_nothing() -> None:
    world = only(Tier.COLD)
    world.store("k", b"v")
    stop(world)
    world.shard, opened = world.start("boot-2"), world.cold.opened()
    world.shard.startup.store_opened(opened, world.now)
    apply_to_tiers(world.shard, MapState(world.map), world.now)
    world.shard.startup.adopt(replace(opened, index=b""), range(SLOTS), world.now)
    assert world.get("k") == b"v"


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_disk_that_reads_a_large_marker_is_neither_probed_nor_closed(is_stopped: bool) -> None:
    world = only(Tier.COLD)
    world.join()
    world.cold.silent = True
    world.shard.startup.begin()
    world.shard.startup.marker_found(1600 * MiB, world.now)
    awaited = ColdAwaited(world.now + restart.OPEN_S + 100)
    if is_stopped:
        world.shard.begin_stop(world.now, 5.0)
    world.tick(1.0, 150)
    assert world.reported(ColdAwaited) == [awaited]
    assert world.cold.log[-1] == ColdOpen(restart.OPEN_REQUEST_ID, wipe=False, process="boot-1")
    world.tick(1.0, 40)
    assert not isinstance(world.cold.log[-1], ColdOpen), "its time is up"


def starting() -> ShardUnderTest:
    """A process that has opened a disk with one entry, and waits for the cluster to resume."""
    world = only(Tier.COLD)
    world.store("k", noise(0))
    stop(world)
    world.shard = world.start("boot-2")
    world.shard.startup.store_opened(world.cold.opened(), world.now)
    world.use_map()
    return world


@pytest.mark.parametrize("is_drained", [False, True])
def test_a_disk_that_is_drained_during_a_start_loses_its_index_too(is_drained: bool) -> None:
    world = starting()
    if is_drained:
        world.set_tier(Tier.COLD, admin=AdminState.OUT)
        world.tick()
        world.set_tier(Tier.COLD, admin=AdminState.IN, health=Health.RECOVERING, generation=2)
        world.shard.probes.probe(Tier.COLD, world.now)
        world.recover(Tier.COLD)
    stop(world)
    assert restarted(world).shard.store.count(COLD) == len(world.cold.blocks) == (not is_drained)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_disk_that_is_replaced_during_a_start_loses_its_index_too(is_replaced: bool) -> None:
    world = starting()
    if is_replaced:
        world.cold.blocks.clear()
    world.shard.probes.probe(Tier.COLD, world.now)
    stop(world)
    assert [probed.is_emptied for probed in world.reported(Probed)] == [is_replaced]
    assert restarted(world).shard.store.count(COLD) == (not is_replaced)


def test_a_stop_copies_the_index_only_once() -> None:
    world = only(Tier.COLD)
    world.shard.store.packed.index.leaves[0] = [Leaf(sizes=array("B", bytes(20 * MiB)))]
    tracemalloc.start()
    try:
        world.shard.begin_stop(world.now, 5.0)
        world.tick(0.01, 20)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert 20 * MiB < len(world.cold.index) < peak < 30 * MiB


def test_entries_that_make_room_for_the_index_count_as_lost() -> None:
    world = only(Tier.COLD)
    for number in range(10):
        world.store(number, noise(number, 20_000))
    world.tick(0.01, 20)
    world.cold.room_bytes = world.cold.size_bytes + 1
    stop(world)
    lost = unsaved(world)
    assert 0 < lost < 10
    assert restarted(world).shard.store.count(COLD) == 10 - lost
    assert sum(world.get(number) is None for number in range(10)) == lost


def test_entries_expire_by_the_wall_clock_through_any_number_of_processes() -> None:
    world = only(Tier.COLD)
    world.store("k", b"v", ttl=100.0)
    wall = world.now + WALL
    for offset in (WALL - 5000.0, WALL + 3000.0, WALL - 7.0):
        stop(world)
        wall += 2.0  # 200 ticks
        world.now = wall - offset
        restarted(world, offset)
        values, _ = world.get_meta("k", meta=True)
        assert values.ttls[0] == pytest.approx(WALL + 200.0 - wall, abs=0.1)


@pytest.mark.parametrize(
    ("boot_id", "step_s", "left_s"),
    [
        ("first", -3600.0, {"minute": None, "day": 86_300.0}),
        ("first", 3600.0, {"minute": None, "day": 86_300.0}),
        ("second", 0.0, {"minute": None, "day": 86_300.0}),
        ("second", 3600.0, {"minute": None, "day": 82_700.0}),
        ("second", -3600.0, {"minute": None, "day": None}),
    ],
)
def test_a_step_of_the_wall_clock_during_a_stop_brings_no_expired_entry_back(
    boot_id: str, step_s: float, left_s: dict[str, float | None]
) -> None:
    world = only(Tier.COLD)
    world.shard.wall.boot_id = "first"
    for name, ttl in ("minute", 60.0), ("day", 86_400.0), ("ever", None):
        world.store(name, b"v", ttl=ttl)
    stop(world)
    world.now += 98.0  # the stop took 2 s
    restarted(world, WALL + step_s, boot_id)
    assert world.get("ever") == b"v"
    found = {n: world.get(n) and world.get_meta(n, meta=True)[0].ttls[0] for n in left_s}
    assert found == pytest.approx(left_s, abs=1.0)


def test_the_next_process_keeps_and_serves_the_parts_of_a_full_disk() -> None:
    world = ShardUnderTest(is_alone=True)
    world.join()
    stored = [parts.Part(number.to_bytes(16), 0, 0, 100, key("k")) for number in range(31)]
    for part in stored:
        world.store_part(part)
    stop(world)
    restarted(world).tick(0.01, 10)
    for part in stored:
        rid = world.send(MovePart(part.pack(), 0, 100, Via.RELAY))
        assert world.answers[rid][2] == b"p" * 100


def test_deletes_touches_and_clears_hold_after_a_restart() -> None:
    world = only(Tier.COLD)
    for name in ("kept", "deleted", "touched", "expired", "cleared"):
        world.store(name, b"v", ttl=1.0 if name == "expired" else None)
    world.delete("deleted")
    world.ask(Touch((key("touched"),), 1.0))
    world.ask(DeletePrefix(key("clear"), 0))
    stop(world)
    restarted(world)
    world.now += 2
    names = ("kept", "deleted", "touched", "expired", "cleared")
    assert [world.get(name) for name in names] == [b"v", None, None, None, None]


def test_only_slots_that_this_node_still_owns_are_adopted() -> None:
    world = only(Tier.COLD)
    fill(world, 50)
    stop(world)
    world.shard = world.start("boot-2")
    apply_to_tiers(world.shard, MapState(world.map), world.now)
    opened = world.cold.opened()
    world.shard.wall.offset_s = WALL
    world.shard.startup.adopt(opened, range(0, SLOTS, 2), world.now)
    found = sum(world.get(number) == noise(number) for number in range(50))
    assert 10 < found < 40


def test_an_entry_that_the_disk_did_not_take_in_time_is_a_miss_after_a_restart() -> None:
    world = ShardUnderTest(is_alone=True)
    fill(world, 60)
    world.cold.failing = FailureKind.TIMEOUT
    world.shard.begin_stop(world.now, 1.0)
    world.tick(0.1, 5)
    world.cold.failing = None
    world.tick(0.1, 100)
    assert world.shard.shutdown.is_over
    restarted(world)
    found = [world.get(number) for number in range(60)]
    assert all(value in (None, noise(number)) for number, value in enumerate(found))


def test_a_store_that_cannot_be_opened_is_out_at_once() -> None:
    world = ShardUnderTest()
    world.shard.tier_health.trip(COLD, Failure(FailureKind.GONE), world.now)
    world.run()
    assert [r.tier for r in world.reported(TierTripped)] == [Tier.COLD]
    world.shard.startup.wipe(world.now)
    world.run()
    assert ColdOpen(1, wipe=True) in world.cold.log


def test_a_stop_whose_grace_ends_amid_a_write_keeps_what_is_on_the_disk() -> None:
    world = ShardUnderTest(is_alone=True)
    fill(world, 100)
    on_disk = [number for number in range(100) if world.place(number) == "cold"]
    world.hold_cold = True
    world.shard.begin_stop(world.now, 0.2)
    world.tick(0.01, 35)
    world.hold_cold = False
    world.run()
    assert world.shard.shutdown.is_over
    assert unsaved(world) == 100 - len(on_disk)
    restarted(world)
    assert [number for number in range(100) if world.get(number) == noise(number)] == on_disk != []


def stop_on_a_slow_disk() -> ShardUnderTest:
    """Each write takes half of the grace."""
    world = ShardUnderTest(is_alone=True)
    fill(world, 100)
    world.hold_cold = True
    world.shard.begin_stop(world.now, 0.2)
    for _ in range(100):
        world.tick(0.01, 10)
        world.release_cold()
    world.hold_cold = False
    assert world.shard.shutdown.is_over
    return world


@pytest.mark.slow
def test_a_stop_goes_on_beyond_its_grace_while_entries_move() -> None:
    world = stop_on_a_slow_disk()
    assert unsaved(world) == 0
    restarted(world)
    assert all(world.get(number) == noise(number) for number in range(100))


def test_entries_that_a_full_disk_evicts_during_a_stop_count_as_unsaved() -> None:
    world = ShardUnderTest(settings(cold=MiB), is_alone=True)
    fill(world, 100)
    held = world.shard.store.entry_count
    stop(world)
    lost = unsaved(world)
    restarted(world)
    assert lost == held - sum(world.get(number) is not None for number in range(100)) > 0


def test_a_stop_evicts_no_persistent_value_for_the_entries_in_memory() -> None:
    world = ShardUnderTest(settings(hot=4 * MiB), is_alone=True)
    world.join()
    for number in range(150):
        world.store(f"row{number}", noise(number), flags=PERSISTENT)
        world.tick(0.01, 3)
    world.tick(0.1, 20)
    row_count = world.shard.store.ledger_index.row_count
    assert 100 < row_count < 150, "the disk is full"

    fill(world, 60)
    stop(world)
    assert world.shard.store.ledger_index.row_count == row_count
    assert 0 < unsaved(world) <= 60


@pytest.mark.parametrize("is_dead", [False, True])
def test_a_stop_gives_the_entries_in_memory_the_space_of_dead_files_only(is_dead: bool) -> None:
    world = ShardUnderTest(is_alone=True)
    world.join()
    stored = [parts.Part(number.to_bytes(16), 0, 0, 100, key("k")) for number in range(31)]
    for part in stored:
        world.store_part(part)
    fill(world, 20)
    if is_dead:
        world.ask(DropValues(tuple(part.id for part in stored)))

    stop(world)
    assert len(world.shard.store.parts) == (0 if is_dead else len(stored))
    assert (unsaved(world) == 0) is is_dead


def test_a_large_index_gets_the_time_to_be_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutdown, "SLOWEST_BYTES_PER_S", 10)
    world = only(Tier.COLD)
    fill(world, 10)
    world.hold_cold = True
    world.shard.begin_stop(world.now, 5.0)
    world.tick(0.5, int(8 * SERVICE_DEADLINE_S))
    assert not world.shard.shutdown.is_over
    world.release_cold()
    assert (world.shard.shutdown.is_over, unsaved(world)) == (True, 0)


def test_a_stop_on_a_hung_disk_ends_before_docker_would_kill_it() -> None:
    world = only(Tier.COLD)
    fill(world, 10)
    world.hold_cold = True
    world.shard.cold_queue.submit(ColdProbe, lambda *outcome: None, world.now, 60.0)
    world.shard.begin_stop(world.now, 5.0)
    world.tick(0.05, 160)
    assert world.shard.shutdown.is_over


def test_a_stop_whose_store_fails_to_close_says_that_nothing_is_saved() -> None:
    world = only(Tier.COLD)
    fill(world, 10)
    world.cold.failing = FailureKind.NO_SPACE
    stop(world)
    assert unsaved(world) == 10
