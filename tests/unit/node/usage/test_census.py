"""What one node counts in its tiers, how far off it may be, and what it costs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from random import Random

import pytest

from tests.unit.node.maintenance.restarts import restarted, stop
from tests.unit.node.shard_world import NOISE, ShardUnderTest, settings
from tiercluster.cluster.protocol.messages import (
    Delete,
    DeletePrefix,
    Store,
    TopKeysQuery,
    UsageQuery,
)
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.cluster.protocol.usage import (
    MAX_NAMESPACES,
    MAX_REPORTED_KEYS,
    NodeUsage,
    Usage,
    decode_usage,
)
from tiercluster.node.common.cold_messages import ColdRead
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.common.tier_index import COLD, HOT, WARM
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.usage import census
from tiercluster.node.usage.census import MIN_COUNT_INTERVAL_S, STABLE_AFTER_S
from tiercluster.operations import parts
from tiercluster.tiermap import Tier
from tiercluster.values.keys import Space, namespace_of, namespaced_key


class Filled(ShardUnderTest):
    """``sizes``: of the values that were stored, by key."""

    def __init__(self) -> None:
        super().__init__(settings(cold=256 * MiB), is_alone=True)
        self.sizes: dict[bytes, int] = {}

    def put(self, sizes: Iterable[tuple[bytes, int]], ttl: float | None = None) -> None:
        pairs = list(sizes)
        for at in range(0, len(pairs), 100):
            keys, its = zip(*pairs[at : at + 100], strict=True)
            body = b"".join([NOISE[n * 4001 :][:size] for n, size in enumerate(its)])
            self.send(Store(0, keys, its, b"\1" * len(keys), (ttl,)), body)
            self.tick(0.001)
        self.sizes.update(pairs)

    def counted(self, kind: type[UsageQuery | TopKeysQuery] = UsageQuery) -> NodeUsage:
        self.ask(kind(recount=True))
        while self.shard.usage(self.now).is_counting:
            self.tick()
        return decode_usage(self.ask(kind()))

    def held(self) -> dict[bytes | None, Usage]:
        return {usage.namespace: usage for usage in self.counted().held if usage != Usage(None)}

    def assert_near(self, entries: float, size: float) -> None:
        """The figures of each namespace are off by no more than these shares."""
        count, total = Counter[bytes](), Counter[bytes]()
        for key, size_bytes in self.sizes.items():
            count[namespace_of(key)] += 1
            total[namespace_of(key)] += len(key) + size_bytes
        held = self.held()
        assert {n: usage.entries for n, usage in held.items()} == pytest.approx(count, rel=entries)
        assert {n: usage.size_bytes for n, usage in held.items()} == pytest.approx(total, rel=size)


def some(namespace: bytes, count: int, size: int) -> list[tuple[bytes, int]]:
    return [(namespaced_key(namespace, b"%d-%d" % (size, n)), size) for n in range(count)]


def in_all_tiers() -> Filled:
    """The namespace `old` is only on disk."""
    world, mixed = Filled(), some(b"web", 1500, 200) + some(b"", 1500, 2000)
    Random(1).shuffle(mixed)
    world.put(some(b"old", 20, 50_000) + mixed)
    assert all(map(world.shard.store.count, (HOT, WARM, COLD)))
    return world


@pytest.mark.slow
def test_entries_in_all_tiers_are_counted_exactly_and_their_bytes_within_4_percent() -> None:
    world = in_all_tiers()
    world.assert_near(entries=0, size=0.04)
    assert not world.counted().is_sampled


@pytest.mark.slow
def test_the_next_process_finds_the_names_on_the_disk() -> None:
    world = in_all_tiers()
    stop(world)
    restarted(world).shard.store.set_slots(1, [0] * SLOTS, 0, bytes((1,)) * SLOTS)
    world.assert_near(entries=0, size=0.04)


def test_what_is_overwritten_deleted_cleared_or_expired_is_not_counted() -> None:
    world = Filled()
    world.put(some(b"brief", 20, 50_000), ttl=1.0)
    world.put(some(b"cleared", 20, 50_000) + some(b"kept", 60, 50_000) * 2)
    world.put(some(b"brief", 5, 10), ttl=1.0)
    world.send(Delete(tuple(key for key, _ in some(b"kept", 10, 50_000))))
    world.send(DeletePrefix(namespaced_key(b"cleared", b""), 0))
    world.now += 1.0
    assert {name: usage.entries for name, usage in world.held().items()} == {b"kept": 50}


@pytest.mark.slow
def test_only_owned_slots_are_counted_and_a_count_of_other_slots_is_not_shown() -> None:
    world = in_all_tiers()
    world.counted()
    world.shard.store.set_slots(2, [1] * SLOTS, 1, bytes(slot % 2 for slot in range(SLOTS)))
    assert world.shard.usage(world.now).held == ()
    world.sizes = {key: size for key, size in world.sizes.items() if slot_of(key) % 2}
    world.assert_near(entries=0, size=0.04)


def test_tags_and_locks_on_disk_count_for_their_namespace() -> None:
    world, space = Filled(), Space(b"a:b")
    world.put(some(space.tags().name, 3, 8) + some(space.locks().name, 4, 1))
    world.put(some(b"filler", 100, 50_000))
    assert world.held()[b"a:b"].entries == 7


@pytest.mark.slow
def test_a_sample_misses_neither_a_small_namespace_nor_a_few_large_values(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Hash tags crowd the keys into a few slots, as if the index were a hundred times as large."""
    monkeypatch.setattr(census, "SAMPLE_ENTRIES", 500)
    world, rng = Filled(), Random(2)
    sizes = [(b"web", rng.randrange(150, 250)) for _ in range(9000)] + [(b"tiny", 200)] * 3
    sizes = [(b"web", 400_000 + n) for n in range(5)] + sizes[::-1]
    world.put(
        (namespaced_key(name, b"{%d}%d" % (n % 4, n)), size) for n, (name, size) in enumerate(sizes)
    )
    owned = {slot_of(key) for key in world.sizes}
    world.shard.store.set_slots(2, [1] * SLOTS, 1, bytes(slot in owned for slot in range(SLOTS)))
    world.assert_near(entries=0, size=0.04)
    report = world.counted(TopKeysQuery)
    assert report.is_sampled
    assert sorted(size for _, size in report.big)[-5:] == [400_000 + n for n in range(5)]
    assert len(report.big) == MAX_REPORTED_KEYS


@pytest.mark.slow
def test_the_error_of_a_sample_among_many_namespaces_and_expired_rows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each of the two has some 300 samples of living rows: 15 % is three standard errors."""
    monkeypatch.setattr(census, "SAMPLE_ENTRIES", 1000)
    world, brief = Filled(), some(b"a", 2000, 301)
    world.put(brief, ttl=5.0)
    world.put(some(b"a", 4000, 300) + some(b"b", 4000, 900))
    world.put((namespaced_key(b"%d" % n, b"k"), 300) for n in range(4000))
    world.now += 5.0
    monkeypatch.setattr(world.shard.sweep, "tick", lambda now: None)
    held = world.held()
    assert [held[name].entries for name in (b"a", b"b")] == pytest.approx([4000] * 2, rel=0.15)
    assert held[b"b"].size_bytes == pytest.approx(4000 * 910, rel=0.15)


@pytest.mark.slow
def test_countless_namespaces_are_summed_up_and_the_large_one_is_still_named(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(census, "MAX_TRACKED_NAMESPACES", 512)
    world = Filled()
    world.put(
        [(namespaced_key(b"%d" % n, b"k"), 500) for n in range(3000)] + some(b"large", 900, 500)
    )
    held = world.held()
    assert held.keys() == {b"large", None}
    assert held[b"large"].entries == pytest.approx(900, rel=0.02)
    assert held[b"large"].entries + held[None].entries == 3900


def test_a_node_names_its_largest_namespaces() -> None:
    world = Filled()
    world.put((namespaced_key(b"%d" % n, b"k"), 10 * n) for n in range(MAX_NAMESPACES + 10))
    held = world.held()
    assert (len(held), held[None].entries, b"9" in held) == (MAX_NAMESPACES + 1, 10, False)


def test_parts_count_for_their_key_however_odd_and_leases_for_none() -> None:
    world, key = Filled(), namespaced_key(b"web", b"k")
    world.join()
    world.store_part(parts.Part(bytes(16), 0, 0, 1000, key))
    world.store_part(parts.Part(bytes(16), 2**32 - 1, parts.MAX_BYTES - 5, 5, key))
    world.put([(parts.lease_key(bytes(16), b"\0k"), 0)])
    assert {name: usage.size_bytes for name, usage in world.held().items()} == {b"web": 1005}
    assert world.counted(TopKeysQuery).big == ((key, parts.MAX_BYTES),)


@pytest.mark.slow
def test_a_count_waits_until_the_ledger_is_read_back(monkeypatch: pytest.MonkeyPatch) -> None:
    world = in_all_tiers()
    loaded_at = world.now + 1
    monkeypatch.setattr(EntryStore, "is_loading", property(lambda _: world.now < loaded_at))
    assert not world.counted().is_lacking


@pytest.mark.slow
def test_a_tier_that_is_out_is_not_read_and_the_count_says_that_it_lacks_entries() -> None:
    world = in_all_tiers()
    world.fail(Tier.COLD)
    world.hold_cold = True
    report = world.counted(TopKeysQuery)
    assert report.is_lacking
    assert not [
        command
        for command in world.cold_waiting
        if isinstance(command, ColdRead) and command.numbers
    ]
    assert 0 < sum(usage.entries for usage in report.held) < len(world.sizes)


@pytest.mark.slow
def test_a_name_that_could_not_be_read_is_found_by_a_later_count() -> None:
    world = in_all_tiers()
    world.cold.failing = FailureKind.IO_ERROR
    assert world.held()[None].entries == 20
    world.cold.failing = None
    world.tick(0.25, round(8 * MIN_COUNT_INTERVAL_S))
    assert b"old" in [usage.namespace for usage in world.shard.usage(world.now).held]


@pytest.mark.slow
def test_a_count_takes_many_turns_and_goes_on_while_the_store_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(census, "SAMPLE_ENTRIES", 500)
    monkeypatch.setattr(census, "WORK_PER_TURN_US", 50)
    world = in_all_tiers()
    world.ask(TopKeysQuery(recount=True))
    for turn in range(10_000):
        world.put(some(b"new%d" % (turn // 9), 2, 30_000 + turn))
        if turn % 9 == 0:
            world.send(DeletePrefix(namespaced_key(b"new%d" % (turn // 9 - 2), b""), 0))
        world.tick()
        if not world.shard.usage(world.now).is_counting:
            break
    assert 50 < turn < 9999


def test_a_node_counts_by_itself_but_only_after_a_change(monkeypatch: pytest.MonkeyPatch) -> None:
    def entries() -> int:
        return sum(usage.entries for usage in world.shard.usage(world.now).held)

    world = Filled()
    world.put(some(b"web", 3, 10))
    world.tick(0.25, round(8 * STABLE_AFTER_S))
    assert entries() == 3
    world.put(some(b"web", 4, 10))
    assert world.shard.usage(world.now).age_s
    world.tick(0.25, round(4 * MIN_COUNT_INTERVAL_S))
    assert entries() == 4
    monkeypatch.setattr(world.shard.store, "visible_positions", None)  # a count would call it
    world.tick(1.0, round(2 * MIN_COUNT_INTERVAL_S))
    assert world.shard.usage(world.now).age_s == 0
