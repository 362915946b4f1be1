"""The verbs on entries in memory: results, versions, times to live and limits."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import ShardUnderTest, key, only
from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    MISS,
    Counter,
    Delete,
    Flags,
    FoundIn,
    Get,
    Incr,
    Mode,
    Peek,
    Peeked,
    Status,
    Store,
    Stored,
    Touch,
    Values,
)
from tiercluster.node.failover.disk_activity import MAX_SILENCE_S
from tiercluster.node.store.entries import verbs
from tiercluster.node.store.entries.entry_store import VERSION_SHIFT
from tiercluster.node.store.entries.verbs import PartialAnswer
from tiercluster.tiermap import TIERS, Tier

BIG = 2**63 - 1


def test_many_keys_are_stored_and_read_in_one_request_each() -> None:
    world = ShardUnderTest()
    keys = (key("a"), key("b"), key("c"))
    stored = world.ask(Store(0, keys, (1, 0, 3), b"\1\2\3", (None, 5.0, None)), b"1333")
    assert isinstance(stored, Stored)
    assert list(stored.versions) == sorted(stored.versions)
    rid = world.send(Get((*keys, key("none")), meta=True))
    _, values, body = world.answers[rid]
    assert body == b"1333"
    assert values == Values(
        (1, 0, 3, -1),
        b"\1\2\3\0",
        (*stored.versions, 0),
        (None, 5.0, None, None),
        bytes((FoundIn.HOT, FoundIn.HOT, FoundIn.HOT, 0)),
    )


def test_a_read_finds_the_same_values_with_and_without_meta() -> None:
    world = ShardUnderTest()
    world.store("a", b"1", flags=7)
    assert world.get_meta("a") == (Values((1,), b"\7"), b"1")


def test_versions_rise_with_each_write_of_any_key() -> None:
    world = ShardUnderTest()
    versions = [world.store(n % 3, b"v") for n in range(9)]
    assert versions == sorted(set(versions))
    assert versions[0] >> VERSION_SHIFT == 1


@pytest.mark.parametrize("ttl", [0.0, -1.0, float("nan")])
def test_a_ttl_of_zero_or_less_expires_at_once(ttl: float) -> None:
    world = ShardUnderTest()
    world.store("k", b"old")
    world.store("k", b"v", ttl=ttl)
    assert world.get("k") is None
    assert world.store("k", b"w", Mode.ADD)


def test_cas_stores_only_over_the_version_it_names() -> None:
    world = ShardUnderTest()
    version = world.store("k", b"1")
    assert world.store("k", b"2", Mode.CAS, version=version - 1) == 0
    assert world.store("k", b"2", Mode.CAS, version=version)
    assert world.store("k", b"3", Mode.CAS, version=version) == 0
    assert world.store("none", b"3", Mode.CAS, version=version) == 0
    assert world.get("k") == b"2"


def test_a_delete_with_a_version_spares_an_entry_of_another_version() -> None:
    world = ShardUnderTest()
    version = world.store("k", b"1")
    assert world.ask(Delete((key("k"),), version + 1)) == Flags((False,))
    assert world.ask(Delete((key("k"), key("none")), version)) == Flags((True, False))
    assert world.get("k") is None


def test_touch_changes_the_time_left_and_nothing_else() -> None:
    world = ShardUnderTest()
    version = world.store("k", b"1", ttl=1.0)
    assert world.ask(Touch((key("k"), key("none")), 9.0)) == Flags((True, False))
    assert world.ask(Peek((key("k"), key("none")))) == Peeked((version, 0), (9.0, None), b"\0\0")
    world.ask(Touch((key("k"),), None))
    world.now += 100
    assert world.get("k") == b"1"


def test_a_counter_starts_from_its_initial_value_and_counts() -> None:
    world = ShardUnderTest()
    assert world.incr("n") == Counter(False, True, 0, 0)
    assert world.incr("n", 2, initial=10).value == 12
    assert world.incr("n", -17, initial=10).value == -5
    assert world.get("n") == b"-5"


def test_a_value_that_is_no_integer_is_left_alone() -> None:
    world = ShardUnderTest()
    for value, flags in ((b"x1", 0), (b"1", 1), (b"", 0), (b"1.5", 0), (b" 1", 0)):
        version = world.store("n", value, flags=flags)
        assert world.incr("n") == Counter(True, False, 0, version)
        assert world.get("n") == value


@pytest.mark.parametrize(("start", "delta"), [(BIG, 1), (-BIG - 1, -1), (0, 2**64)])
def test_a_counter_never_leaves_64_bits(start: int, delta: int) -> None:
    world = ShardUnderTest()
    world.store("n", b"%d" % start)
    rid = world.send(Incr(key("n"), delta, None, None))
    assert world.answers[rid][0] is Status.BAD_REQUEST
    assert world.get("n") == b"%d" % start


@pytest.mark.parametrize("tier", TIERS)
def test_a_counter_keeps_its_first_ttl_in_every_tier(tier: Tier) -> None:
    world = only(tier)
    counted = []
    for _ in range(9):
        counted.append(world.incr("n", initial=0, ttl=10.0).value)
        world.now += 4
    assert counted == [1, 2, 3] * 3


def test_touch_prolongs_a_counter() -> None:
    world = ShardUnderTest()
    world.incr("n", initial=0, ttl=10.0)
    world.ask(Touch((key("n"),), 99.0))
    world.incr("n", initial=0, ttl=10.0)
    assert world.ask(Peek((key("n"),))).ttls == (99.0,)  # type: ignore[union-attr]


def test_a_counter_that_expires_while_it_is_read_from_disk_restarts() -> None:
    world = only(Tier.COLD)
    world.incr("n", initial=5, ttl=10.0)
    world.hold_cold = True
    rid = world.send(Incr(key("n"), 1, 0, 10.0))
    world.now += 10
    world.hold_cold = False
    world.run()
    assert world.answers[rid][1].value == 1  # type: ignore[union-attr]


def test_a_counter_on_disk_is_counted_once_its_value_is_here() -> None:
    world = only(Tier.COLD)
    world.store("n", b"5")
    world.hold_cold = True
    first, second = (world.send(Incr(key("n"), 1, None, None)) for _ in range(2))
    assert first not in world.answers
    world.hold_cold = False
    world.run()
    assert world.answers[first][1].value == 6  # type: ignore[union-attr]
    assert world.answers[second][1].value == 7  # type: ignore[union-attr]
    assert world.get("n") == b"7"


def test_of_two_adds_at_once_only_one_is_stored() -> None:
    world = only(Tier.COLD)
    world.hold_cold = True
    fields = Store(int(Mode.ADD), (key("k"),), (1,), b"\0", (None,))
    first, second = world.send(fields, b"1"), world.send(fields, b"2")
    assert world.answers[second][1] == Stored((0,))
    world.hold_cold = False
    world.run()
    assert world.answers[first][1].versions[0]  # type: ignore[union-attr]
    assert world.get("k") == b"1"


def test_a_counter_that_cannot_be_read_is_not_restarted() -> None:
    world = only(Tier.COLD)
    world.store("n", b"5")
    world.hold_cold = True
    rid = world.send(Incr(key("n"), 1, 100, None))
    world.tick(MAX_SILENCE_S + 0.1)
    assert world.answers[rid][0] is Status.RETRY


def test_a_counter_written_while_its_old_value_was_read_counts_from_the_new() -> None:
    world = only(Tier.COLD)
    world.store("n", b"5")
    world.recover(Tier.HOT)
    world.hold_cold = True
    rid = world.send(Incr(key("n"), 1, None, None))
    world.store("n", b"50")
    world.release_cold(5)
    assert world.answers[rid][1].value == 51  # type: ignore[union-attr]


# --- limits ---------------------------------------------------------------------------------------


def test_an_answer_never_has_a_body_above_the_limit() -> None:
    huge = b"x" * (8 * 2**20)
    gathering = PartialAnswer(False, [len(huge)] * 9, [0] * 9, [huge] * 9)  # type: ignore[arg-type]
    _, values, body = gathering.answer(0.0, verbs.MAX_READ_BYTES)
    assert len(body) == 2 * len(huge)
    assert values.sizes == (len(huge),) * 2 + (LEFT_OUT,) * 7  # type: ignore[union-attr]


def test_a_read_of_a_large_value_is_a_miss_in_the_tiers_before_the_disk() -> None:
    """A node's hit ratio is all its hits over its lookups in hot, and must not exceed 100%."""
    world = ShardUnderTest()
    world.shard.store.parts.counts["hits"] += 1
    tiers = world.shard.stats(world.now).tiers
    assert [(tier.hits, tier.misses) for tier in tiers] == [(0, 1), (0, 1), (1, 0)]


def test_hits_misses_and_writes_are_counted() -> None:
    world = ShardUnderTest()
    world.store("k", b"v")
    world.get("k")
    world.get("none")
    stats = world.shard.stats(world.now)
    assert (stats.tiers[0].hits, stats.tiers[0].misses, stats.tiers[0].entries) == (1, 1, 1)
    assert dict(stats.counters)["misses"] == 1
    assert stats.breakers == ("closed",) * 3


def test_values_that_do_not_fit_into_one_answer_are_left_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(verbs, "MAX_READ_BYTES", 50)
    world = ShardUnderTest()
    for name, size in (("a", 30), ("b", 30), ("c", 0), ("d", 20)):
        world.store(name, name.encode() * size)
    keys = tuple(map(key, ("none", "a", "b", "c", "d")))
    _, values, body = world.answers[world.send(Get(keys))]
    assert isinstance(values, Values)
    assert values.sizes == (MISS, 30, LEFT_OUT, 0, LEFT_OUT)
    assert body == b"a" * 30
    _, values, body = world.answers[world.send(Get((key("b"), key("d"))))]
    assert values == Values((30, 20), bytes(2))
    assert body == b"b" * 30 + b"d" * 20
