"""A node with a full disk: admission, second chances, promotion."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random

import pytest

from tests.unit.node.shard_world import ShardUnderTest, counter, fill, key, noise, only, settings
from tiercluster.cluster.protocol.messages import DeletePrefix, Mode, Store
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.common.cold_messages import ColdRead
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries.entry_store import NO_ROOM_DELAY_S
from tiercluster.tiermap import Tier
from tiercluster.values.encodings import COSTLY_S, ENVELOPE, cost_flags

from .pinned_values import A_MANIFEST, TOO_MANY

ROOM = 200  # about this many values of `noise` fit into all tiers, 139 of them on disk


def write(world: ShardUnderTest, numbers: Iterable[int]) -> None:
    for number in numbers:
        world.store(number, noise(number))


def read_through(world: ShardUnderTest, numbers: Iterable[int]) -> int:
    """Read these, and store those that miss; return the hits."""
    hits = 0
    for number in numbers:
        if world.get(number) == noise(number):
            hits += 1
        else:
            world.store(number, noise(number))
    return hits


def selective(world: ShardUnderTest) -> ShardUnderTest:
    """It has learned that new keys do not return: 100 are read between scans of 200."""
    for first in range(1000, 2600, 200):
        read_through(world, [*range(100), *range(first, first + 200)])
    return world


# --- admission ----------------------------------------------------------------------------------


@pytest.mark.slow
def test_keys_that_are_missed_once_do_not_displace_others_from_a_full_disk() -> None:
    world = selective(ShardUnderTest())
    read_through(world, range(5000, 5000 + 2 * ROOM))
    assert read_through(world, range(100)) > 80  # LRU has none


@pytest.mark.slow
def test_replicas_drop_entries_that_their_owner_does_not_admit() -> None:
    world = selective(ShardUnderTest())
    read_through(world, range(5000, 5100))
    gone = {key(number) for number in range(5000, 5100) if world.place(number) is None}
    assert len(gone) > 50
    assert gone.isdisjoint(world.peer.rows)


@pytest.mark.slow
def test_only_an_owner_refuses_admission() -> None:
    world = selective(ShardUnderTest())
    before = counter(world, "not_admitted")
    world.shard.store.set_slots(2, [1] * SLOTS, 1, bytes(SLOTS))
    read_through(world, range(5000, 5100))
    assert counter(world, "not_admitted") == before > 0


def shrink(world: ShardUnderTest) -> None:
    world.cold.failing = FailureKind.NO_SPACE
    while not counter(world, "reallocations"):
        world.tick(0.1)
    world.cold.failing = None
    world.tick(0.1, 20)


@pytest.mark.slow
def test_an_owner_whose_disk_has_shrunk_takes_nothing_from_its_replicas() -> None:
    shrink(world := selective(ShardUnderTest()))
    read_through(world, range(5000, 5100))
    assert world.peer.rows.keys() >= set(map(key, range(5000, 5100)))


@pytest.mark.slow
def test_what_a_shrunk_disk_evicts_is_read_from_a_replica_and_later_copied_back() -> None:
    write(world := ShardUnderTest(), range(100))
    shrink(world)
    write(world, range(100, 130))
    assert counter(world, "tier_lost") > counter(world, "evicted") == 0
    assert world.get(0) == noise(0)
    assert counter(world, "slots_to_backfill") > 0
    world.tick(0.5, int(2 * NO_ROOM_DELAY_S) + 20)
    assert counter(world, "slots_to_backfill") == 0
    assert read_through(world, range(130)) == 130


@pytest.mark.slow
def test_a_bulk_load_is_admitted() -> None:
    world = selective(ShardUnderTest())
    write(world, range(5000, 5080))
    assert all(world.place(number) for number in range(5000, 5080))


@pytest.mark.slow
@pytest.mark.parametrize(
    "use", [ShardUnderTest.get, ShardUnderTest.incr, lambda w, name: w.get_meta(name, True)]
)
def test_an_entry_that_was_used_in_hot_is_admitted(
    use: Callable[[ShardUnderTest, str], object],
) -> None:
    world = selective(ShardUnderTest())
    for name in ("used", "unused"):
        assert world.get(name) is None
        world.store(name, b"1")
    use(world, "used")
    numbers = iter(range(5000, 6000))
    while world.place("used") == "hot":
        write(world, [number := next(numbers)])  # a miss might push them out of the history
        world.get(number)
    assert (world.place("used"), world.place("unused")) == ("warm", None)


@pytest.mark.slow
@pytest.mark.parametrize("mode", [Mode.SET, Mode.CAS])
def test_a_costly_entry_is_admitted(mode: Mode) -> None:
    world = selective(ShardUnderTest())
    for name in ("costly", "cheap"):
        assert world.get(name) is None
        versions = (world.store(name, b""),) if mode is Mode.CAS else ()
        flags = bytes((cost_flags(COSTLY_S if name == "costly" else 0),))
        fields = int(mode), (key(name),), (1,), flags, (None,), versions
        world.ask(Store(*fields), b"1")
    numbers = iter(range(5000, 6000))
    while world.place("costly") == "hot":
        write(world, [number := next(numbers)])
        world.get(number)
    assert (world.place("costly"), world.place("cheap")) == ("warm", None)


@pytest.mark.slow
def test_a_manifest_that_hot_has_no_room_to_pin_is_admitted() -> None:
    world = selective(ShardUnderTest())
    assert world.get("first") is world.get("plain") is None
    world.store("plain", b"1")
    for name in ("first", *range(6000, 6000 + TOO_MANY)):
        world.store(name, A_MANIFEST, flags=ENVELOPE)
    numbers = iter(range(5000, 6000))
    while world.place("first") == "hot":
        write(world, [next(numbers)])
    assert (world.place("first"), world.place("plain")) == ("warm", None)


@pytest.mark.slow
def test_a_disk_with_room_admits_everything() -> None:
    world = selective(ShardUnderTest(settings(cold=64 * MiB)))
    assert counter(world, "not_admitted") == counter(world, "second_chances") == 0


@pytest.mark.slow
def test_a_disk_whose_keys_were_deleted_has_room() -> None:
    world = selective(ShardUnderTest())
    for number in range(2600):
        world.delete(number)
    world.tick(0.25, times=SLOTS // 10)
    read_through(world, range(5000, 5150))
    assert read_through(world, range(5000, 5150)) == 150


@pytest.mark.slow
def test_everything_is_admitted_again_when_new_keys_do_return() -> None:
    world = selective(ShardUnderTest())

    def each_twice(first: int) -> int:
        return read_through(
            world, [n - late for n in range(first, first + 300) for late in (0, 60)]
        )

    each_twice(5000)
    assert each_twice(5300) == 300


# --- second chances -----------------------------------------------------------------------------


@pytest.mark.slow
def test_a_read_gives_an_entry_one_more_round_on_the_disk() -> None:
    world = ShardUnderTest()
    fill(world, 100)
    assert world.get(20)
    write(world, range(100, 100 + ROOM))
    assert [world.place(number) for number in (19, 20, 21)] == [None, "cold", None]
    write(world, range(1000, 1000 + ROOM))
    assert world.place(20) is None


@pytest.mark.slow
def test_a_disk_on_which_all_was_read_is_not_rewritten_for_one_entry() -> None:
    world = ShardUnderTest()
    fill(world, 2 * ROOM)
    world.shard._second_chance._allowed_rewrites = 0  # noqa: SLF001 - as if they were used up
    read_through(world, [n for n in range(2 * ROOM) if world.place(n) == "cold"][10:])
    write(world, range(1000, 1015))
    world.tick(times=200)
    assert 0 < counter(world, "second_chances") < 70


@pytest.mark.slow
def test_a_stop_writes_the_entries_in_memory_and_gives_no_second_chances() -> None:
    world = ShardUnderTest()
    fill(world, 2 * ROOM)
    read_through(world, [n for n in range(2 * ROOM) if world.place(n) == "cold"][10:])
    world.shard.begin_stop(world.now, 5.0)
    world.tick(times=100)
    assert world.cold.marker is not None
    assert counter(world, "second_chances") == 0


def being_read() -> ShardUnderTest:
    """The disk has been asked for "last", whose block is about to go."""
    world = ShardUnderTest(is_alone=True)
    fill(world, 20)
    world.store("last", noise(0), ttl=60)
    write(world, range(20, 100))
    assert world.get("last")
    world.hold_cold = True
    for number in range(100, 100 + ROOM):
        write(world, [number])
        while world.cold_waiting:
            if isinstance(world.cold_waiting[0], ColdRead):
                return world
            world.release_cold()
    raise AssertionError("no second chance")


def retime(world: ShardUnderTest) -> None:
    """As a replica does for a touch."""
    world.shard.store.set_expiry(key("last"), slot_of(key("last")), world.now + 1)


def write_to_warm(world: ShardUnderTest) -> None:
    world.fail(Tier.HOT)
    world.store("last", b"new")


def lose_disk(world: ShardUnderTest) -> None:
    world.fail(Tier.COLD)
    world.recover(Tier.COLD)


MEANWHILE: dict[str, tuple[Callable[[ShardUnderTest], object], bytes | None]] = {
    "nothing": (lambda world: None, noise(0)),
    "a write to warm": (write_to_warm, b"new"),
    "a delete": (lambda world: world.shard.store.forget(key("last"), slot_of(key("last"))), None),
    "a clear": (lambda world: world.ask(DeletePrefix(key("la"), 0)), None),
    "a shorter time to live": (retime, None),
    "a gap": (lambda w: w.shard.store.set_slots(2, [2] * SLOTS, 2, b"\1" * SLOTS), None),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("what", MEANWHILE)
def test_a_second_chance_brings_nothing_old_back(what: str) -> None:
    world, (happen, expected) = being_read(), MEANWHILE[what]
    happen(world)
    world.hold_cold = False
    world.run()
    world.tick(2.0)
    assert counter(world, "second_chances") == (what in ("nothing", "a shorter time to live"))
    assert world.get("last") == expected


@pytest.mark.slow
def test_second_chances_go_on_after_the_disk_has_failed_in_the_middle_of_one() -> None:
    world = being_read()
    world.cold_waiting.clear()
    world.hold_cold = False
    world.tick(10.0)
    lose_disk(world)
    write(world, range(1000, 1100))
    assert world.get(1020)
    write(world, range(2000, 2000 + ROOM))
    assert world.place(1020) == "cold"


# --- promotion ----------------------------------------------------------------------------------


def test_from_a_full_disk_an_entry_moves_up_at_its_third_read_or_its_last_chance() -> None:
    world = ShardUnderTest()
    fill(world, 2 * ROOM)
    on_disk = [number for number in range(2 * ROOM) if world.place(number) == "cold"]
    assert world.get(on_disk[0])
    assert world.place(on_disk[0]) == "hot"
    places = [world.get(on_disk[50]) and world.place(on_disk[50]) for _ in range(3)]
    assert places == ["cold", "cold", "hot"]


# --- dead bytes ---------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 3000, 30_000, 200_000])
def test_dead_bytes_leave_the_disk_before_live_ones(size: int) -> None:
    world = only(Tier.WARM, Tier.COLD)  # warm does not take the largest
    count = min(2 * MiB // size, 2000)
    for number in range(count):
        world.store(number, noise(number, size))
    for round_ in range(12):
        for number in range(40):
            world.store(f"churn {number}", noise(round_ + number))
    assert world.cold.oldest > count * size // 200_000 > 0  # the log has gone round
    assert counter(world, "evicted") == 0 < counter(world, "compacted")
    assert all(world.get(number) == noise(number, size) for number in range(count))


@pytest.mark.slow
def test_small_entries_that_stay_do_not_count_for_the_dead_large_ones_in_their_blocks() -> None:
    world = only(Tier.WARM, Tier.COLD)
    for round_ in range(1500):
        for number in range(9 * round_, 9 * round_ + 9):
            world.store(number, b"small")
        world.store(f"page {round_ % 200}", noise(round_, 7900))
    assert counter(world, "evicted") == 0 < counter(world, "compacted")


@pytest.mark.slow
def test_a_disk_that_is_full_of_live_entries_evicts_and_counts_them() -> None:
    world = ShardUnderTest(is_alone=True)
    fill(world, 2 * ROOM)
    gone = sum(world.place(number) is None for number in range(2 * ROOM))
    assert counter(world, "evicted") == gone > 0
    assert counter(world, "slots_to_backfill") == 0


def test_a_block_that_does_not_fit_beside_the_live_entries_is_written_all_the_same() -> None:
    """Compaction cannot make room for it, however often it rewrites the disk."""
    world = ShardUnderTest(settings(warm=32 * MiB, cold=4 * MiB), is_alone=True)
    world.fail(Tier.HOT)
    for number in range(20):
        world.store(number, noise(number, 100_000))
    world.store("large", Random(0).randbytes(1_900_000))
    assert world.place("large") == "warm"
    world.shard.begin_stop(world.now, 5.0)
    world.tick(times=100)
    assert world.cold.marker is not None
    assert world.place("large") == "cold"
