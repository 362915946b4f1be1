"""Hits and misses by namespace, and the sample of hot keys."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from tests.unit.node.shard_world import ShardUnderTest, fill, key, put
from tiercluster.cluster.protocol.messages import LEFT_OUT, MISS, Get
from tiercluster.cluster.protocol.usage import MAX_NAMESPACES, MAX_REPORTED_KEYS
from tiercluster.node.store.entries import reads as module
from tiercluster.node.store.entries.reads import MAX_SAMPLED, QUIET_S, WINDOW_S, HotKeys, ReadCounts
from tiercluster.values.keys import CATALOG, Space, namespaced_key


def counts(reads: ReadCounts) -> dict[bytes | None, tuple[int, int]]:
    return {usage.namespace: (usage.hits, usage.misses) for usage in reads.usages(0.0)}


def read(reads: ReadCounts, *namespaces: bytes) -> None:
    for namespace in namespaces:
        reads.note((namespaced_key(namespace, b"k"),), (1,))


def test_each_key_of_a_read_counts_for_its_own_namespace_unless_it_is_left_out() -> None:
    reads, (a, b, plain) = ReadCounts(), (namespaced_key(name, b"k") for name in (b"a", b"b", b""))
    reads.note((), ())
    reads.note((a,), (LEFT_OUT,))
    reads.note((a, a, a), (0, MISS, LEFT_OUT))
    reads.note((a, plain, b, b, a), (5, MISS, 5, LEFT_OUT, 5))
    assert counts(reads) == {b"a": (3, 1), b"b": (1, 0), b"": (0, 1), None: (0, 0)}
    assert dict(reads.hot_keys(0.0)) == {a: 4, b: 1, plain: 1}


def test_reads_from_all_tiers_are_counted_once() -> None:
    world = ShardUnderTest(is_alone=True)
    fill(world, 100)
    assert {world.place(number) for number in range(100)} == {"hot", "warm", "cold"}
    world.send(Get(tuple(map(key, range(110)))))
    world.get(99)
    world.get("absent")
    assert counts(world.shard.read_counts)[b""] == (101, 11)


def test_reads_of_tags_and_locks_are_no_lookups() -> None:
    reads, space = ReadCounts(), Space(b"web")
    reads.note((space.tags().encode_key("t"), space.locks().encode_key("r")), (8, MISS))
    assert (counts(reads), reads.hot_keys(0.0)) == ({None: (0, 0)}, ())


@pytest.mark.parametrize("meta", [False, True])
@pytest.mark.parametrize("other_entries", [0, 100])  # 100 reach all tiers
def test_the_tiers_count_no_reads_of_internal_keys(meta: bool, other_entries: int) -> None:
    world = ShardUnderTest(is_alone=True)
    internal, absent = (namespaced_key(CATALOG, name) for name in (b"here", b"absent"))
    lookalike = namespaced_key(b"", b"\0user")
    for stored in (internal, lookalike):
        world.send(put(stored), b"v")
    fill(world, other_entries)

    world.send(Get((internal, absent), meta))
    world.send(Get((internal, lookalike, absent, key("absent")), meta))
    assert (sum(world.shard.verbs.hits), world.shard.verbs.misses) == (1, 1)


def test_no_count_falls_or_takes_anothers_reads_while_namespaces_come_and_go() -> None:
    reads, rng, true, shown = ReadCounts(), Random(1), Counter[bytes](), dict[object, int]()
    for period in range(12):
        reads.tick(period * QUIET_S)
        names = [b"steady", *(b"%d" % (period // 3 % 2 * 150 + n) for n in range(150))]
        names[1:] = rng.sample(names[1:], 150)
        true.update(names)
        read(reads, *names)
        now = {name: hits for name, (hits, _) in counts(reads).items()}
        assert len(now) <= MAX_NAMESPACES + 1
        assert all(hits >= shown.get(name, 0) for name, hits in now.items())
        shown |= now
        assert sum(shown.values()) == true.total()
    assert shown[b"steady"] == 12
    assert len(shown) > 1.5 * MAX_NAMESPACES, "the quiet ones have given way"


def test_only_so_many_namespaces_that_have_given_way_are_remembered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "MAX_RETIRED", 1)
    reads, names = ReadCounts(), [b"%d" % n for n in range(MAX_NAMESPACES)]
    read(reads, *names)
    reads.tick(0.0)
    read(reads, b"late")
    reads.tick(QUIET_S)
    read(reads, names[0], names[-1])
    assert counts(reads) == {names[0]: (1, 0), names[-1]: (2, 0), None: (1, 0)}


def test_the_rates_of_hot_keys_among_countless_others_are_within_a_quarter() -> None:
    """The keys come in a fixed cycle, which even gaps would never see through."""
    reads = ReadCounts()
    reads.tick(0.0)
    for turn in range(2000):
        batch = [*map(key, ["a"] * 16 + ["b"] * 4), *map(key, range(108 * turn, 108 * turn + 108))]
        reads.note(batch, [1] * len(batch))
    found = reads.hot_keys(10.0)
    assert found[:2] == (
        (key("a"), pytest.approx(3200, rel=0.25)),
        (key("b"), pytest.approx(800, rel=0.25)),
    )
    assert len(found) == MAX_REPORTED_KEYS


def test_the_sample_is_bounded_and_forgets_after_two_windows() -> None:
    hot, keys = HotKeys(), list(map(key, range(2 * MAX_SAMPLED)))
    hot.tick(0.0)
    hot.reads_until_sample -= len(keys)
    hot.sample(keys, [1] * len(keys))
    hot.tick(WINDOW_S)
    assert 0 < len(hot.rates(WINDOW_S)) <= MAX_SAMPLED
    hot.tick(2 * WINDOW_S)
    assert hot.rates(2 * WINDOW_S) == []
