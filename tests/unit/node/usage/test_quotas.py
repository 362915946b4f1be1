"""A namespace above its limit loses its own least valuable entries, and nobody else's."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from unittest.mock import patch

import pytest

from tests.harness.memory_cluster import failed, joined
from tests.harness.memory_parts import PIECE, Make, Nodes, make, value
from tests.unit.node.shard_world import key
from tests.unit.node.store.ledger.world import Node, store
from tiercluster.cluster.protocol.messages import Mode, MovePart, Peek, Status, Store, Via
from tiercluster.node.common.cold_messages import ColdCommit
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries import accounts
from tiercluster.node.store.entries.accounts import ENTRY_BYTES
from tiercluster.node.store.parts.replicator import Replicator
from tiercluster.node.store.tables.key_hashes import SHARED_PREFIXES
from tiercluster.node.usage import candidates, quotas
from tiercluster.operations.parts import Part
from tiercluster.procedures.api import Api
from tiercluster.procedures.failures import Swallowed
from tiercluster.tiermap import DiskExcluded, Drain, LimitNamespace, Tier
from tiercluster.values.encodings import PERSISTENT, cost_flags
from tiercluster.values.keys import Space, scope_prefix

__all__ = ["make"]

SIZE = 10_000  # that an entry is charged
TEAM, OTHER = Space(b""), Space(b"other")
CATALOG, LEASES = (prefix + scope_prefix(b"").encode() for prefix in SHARED_PREFIXES)


def limit(node: Node, entries: int) -> None:
    node.commit(LimitNamespace, namespace=b"", limit_bytes=entries * SIZE)


def fill(
    node: Node, prefix: bytes, count: int, flags: int = 0, ttl: float | None = None
) -> list[bytes]:
    keys = [prefix + b"%04d" % number for number in range(count)]
    for at in range(0, count, 10):
        size, some = SIZE - ENTRY_BYTES - len(keys[0]), tuple(keys[at : at + 10])
        fields = Store(int(Mode.SET), some, (size,) * 10, bytes([flags] * 10), (ttl,), ())
        node.call(fields, Random(at).randbytes(10 * size))
    return keys


def kept(node: Node, keys: list[bytes]) -> list[bytes]:
    versions = node.call(Peek(tuple(keys))).fields.versions
    return [key for key, version in zip(keys, versions, strict=True) if version]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prefix", "flags"),
    [
        (prefix, flags)
        for prefix in (TEAM.prefix, TEAM.tags().prefix, CATALOG, LEASES)
        for flags in (0, PERSISTENT)
    ],
)
def test_a_flood_of_any_entries_evicts_only_the_oldest_of_its_own(
    prefix: bytes, flags: int
) -> None:
    node = Node(cold=8 * MiB)
    theirs = fill(node, OTHER.prefix, 100, flags)
    theirs += fill(node, SHARED_PREFIXES[0] + scope_prefix(OTHER.name).encode(), 10, flags)
    limit(node, 200)
    keys = fill(node, prefix, 1000, flags)
    assert len(kept(node, keys)) <= 250
    node.wait(3)
    assert 180 <= len(left := kept(node, keys)) <= 206
    assert set(keys[-170:]) <= set(left)
    assert kept(node, theirs) == theirs
    assert node.core.engine.usage(node.now).limited[0].evicted == 1000 - len(left)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("flags", [PERSISTENT, 0])
@pytest.mark.parametrize("others", [0, 150], ids=["in hot", "on disk"])
def test_a_flood_of_cheap_entries_leaves_the_costly_ones(others: int, flags: int) -> None:
    node = Node()
    costly = fill(node, key("costly"), 10, PERSISTENT | cost_flags(3600))
    fill(node, OTHER.prefix, others)
    limit(node, 40)
    cheap = fill(node, key("cheap"), 80, flags)
    node.wait(2)
    assert kept(node, costly + cheap[-10:]) == costly + cheap[-10:]
    assert len(kept(node, cheap)) <= 32


@pytest.mark.slow
@pytest.mark.parametrize("hot", [MiB, 8 * MiB])
def test_costly_entries_leave_room_for_new_ones_and_age(hot: int) -> None:
    node = Node(hot=hot, cold=8 * MiB)
    limit(node, 200)
    old = fill(node, key("old"), 200, PERSISTENT | cost_flags(20))
    cheap = fill(node, key("cheap"), 200, PERSISTENT)
    node.wait(2)
    assert kept(node, cheap[-10:]) == cheap[-10:]
    assert 120 <= len(kept(node, old)) <= 160
    new = fill(node, key("new"), 1000, PERSISTENT | cost_flags(4))
    node.wait(2)
    assert (kept(node, old), kept(node, new[-140:])) == ([], new[-140:])


def test_a_lower_limit_spares_what_was_read_and_a_removed_one_spares_all() -> None:
    node = Node()
    keys = fill(node, TEAM.prefix, 60)
    assert node.get("0003")
    limit(node, 10)
    node.wait(2)
    assert keys[3] in kept(node, keys)
    assert len(kept(node, keys)) == 9
    limit(node, 0)
    fill(node, TEAM.prefix, 60)
    node.wait(2)
    assert kept(node, keys) == keys


def test_overwrites_and_expired_entries_cost_no_room() -> None:
    node = Node()
    limit(node, 40)
    keys = fill(node, key("old"), 20)
    for number in range(6):
        keys[20:] = fill(node, TEAM.prefix, 10)
        node.set(f"brief{number}", bytes(8 * SIZE), ttl=0.2, flags=0)
        node.wait(0.3)
    assert kept(node, keys) == keys


@pytest.mark.slow
@pytest.mark.parametrize("prefix", [TEAM.prefix, CATALOG])
@pytest.mark.parametrize("hot", [MiB, 32 * MiB])
def test_a_flood_that_expires_at_once_evicts_nothing_of_others(prefix: bytes, hot: int) -> None:
    node = Node(hot=hot, cold=8 * MiB)
    theirs = fill(node, OTHER.prefix, 100, PERSISTENT)
    limit(node, 200)
    for number in range(20):
        fill(node, prefix + b"%d/" % number, 50, PERSISTENT, ttl=0.15)
        node.wait(0.2)
    node.start()
    assert kept(node, theirs) == theirs


@pytest.mark.slow_after_first
@pytest.mark.parametrize("prefix", [CATALOG, TEAM.prefix])
def test_entries_from_before_a_crash_count_and_evicted_ones_stay_away(prefix: bytes) -> None:
    node = Node()
    keys = fill(node, prefix, 40, PERSISTENT)
    node.wait(1)
    node.start()
    limit(node, 20)
    node.wait(4)
    assert 18 <= len(left := kept(node, keys)) <= 20
    limit(node, 0)
    node.start()
    assert kept(node, keys) == left


@pytest.mark.slow
def test_a_ledger_whose_commits_are_late_still_counts() -> None:
    node = Node(cold=16 * MiB)
    theirs = fill(node, OTHER.prefix, 840)
    limit(node, 420)
    fill(node, key("lasting"), 410, PERSISTENT)
    node.wait(1)
    node.hangs = (ColdCommit,)
    node.set("late", b"1")
    while node.core.engine.store.ledger_index.is_open:
        node.wait(0.1)
    keys = fill(node, TEAM.prefix, 1000)
    node.resume()
    node.wait(1)
    assert kept(node, theirs) == theirs
    assert kept(node, keys[-5:]) == keys[-5:]


def test_a_writer_that_outruns_eviction_must_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas, "MAX_WORK_PER_WRITE_US", 1)
    monkeypatch.setattr(quotas.Quotas, "tick", lambda self, now: None)
    node = Node(cold=32 * MiB)
    limit(node, 1)
    node.set("a", bytes(MiB), flags=0)
    assert node.status(node.send(*store("b", b"1"))) is Status.RETRY
    assert node.core.engine.usage(node.now).limited[0].refused == 1
    fill(node, OTHER.prefix, 10)
    monkeypatch.undo()
    node.set("b", b"1")


def test_who_may_not_read_a_namespace_learns_nothing_of_its_quota() -> None:
    (node := Node()).commit(LimitNamespace, namespace=b"secret", limit_bytes=1)
    usage = node.core.engine.usage(node.now)
    assert "secret" in repr(usage)
    assert "secret" not in repr((usage.only(lambda name: name == b""), usage.without_names()))


def test_only_so_many_records_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accounts, "MAX_SHARED_KEYS", 5)
    limit(node := Node(), 100)
    keys = fill(node, CATALOG, 20)
    assert kept(node, keys) == keys[-5:]


def test_a_sample_finds_the_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(candidates, "MAX_SAMPLE", 32)
    monkeypatch.setattr(quotas, "MAX_KEPT_ENTRIES", 32)
    keys = fill(node := Node(), TEAM.prefix, 300)
    limit(node, 200)
    node.wait(4)
    assert 180 <= len(left := kept(node, keys)) <= 206
    assert left[-150:] == keys[-150:]


# --- large values ---------------------------------------------------------------------------------

LARGE = 10 * PIECE


def limit_large(nodes: Nodes, values: float) -> None:
    size = int(values * LARGE)
    nodes.cluster.commit(LimitNamespace(id=str(size), by="", namespace=b"", limit_bytes=size))


@pytest.mark.slow
def test_large_values_make_way_for_those_of_their_namespace_by_worth(make: Make) -> None:
    nodes = make()
    other = Api(nodes.api.options, OTHER, Swallowed())
    assert nodes.run(other.set("theirs", value(0, LARGE), None, ()))
    limit_large(nodes, 4)
    for number in range(8):
        assert nodes.set(str(number), value(number, LARGE), cost=None if number else 60)
        assert sum(nodes.has(str(n)) for n in range(8)) <= 4
    before = [nodes.has(str(n)) for n in range(8)]
    assert not nodes.set("too large", value(0, 5 * LARGE))
    assert before == [nodes.has(str(n)) for n in range(8)]
    limit_large(nodes, 2)
    nodes.wait(2)
    assert [n for n in range(8) if nodes.has(str(n))] == [0]
    assert nodes.run(other.exists("theirs"))


def test_parts_without_a_manifest_count(make: Make) -> None:
    nodes = make(nodes=1, replicas=1)
    limit_large(nodes, 1)
    for number in range(40):
        part = Part(bytes([number] * 16), 0, 0, PIECE, TEAM.tags().prefix + b"k")
        nodes.cluster["n1"].ask(MovePart(part.pack(), 0, PIECE, Via.RELAY, True, 2), bytes(PIECE))
        assert len(nodes.table()) < 10


@pytest.mark.slow
def test_the_drain_of_a_disk_evicts_nothing(make: Make) -> None:
    nodes = make(nodes=2, replicas=1)
    limit_large(nodes, 16)
    for number in range(10):
        assert nodes.set(str(number), value(number, LARGE))
    nodes.cluster.commit(Drain(id="d", by="", node="n1", tiers=(Tier.COLD,)))
    nodes.wait(5)
    assert len(nodes.table("n2")) == len(nodes.sent_parts())


@pytest.mark.slow
def test_entries_get_a_larger_share_only_when_another_disk_has_left_the_placement(
    make: Make,
) -> None:
    nodes = make(nodes=2, replicas=1)
    limit_large(nodes, 1)
    nodes.cluster.commit(failed("n1/cold"))
    keys = [f"{{{nodes.cluster.key_of('n2')}}}{number}" for number in range(40)]
    for name in keys:
        assert nodes.set(name, value(0, LARGE // 40))
    nodes.wait(2)
    assert 15 <= sum(map(nodes.has, keys)) <= 21
    nodes.cluster.commit(DiskExcluded(id="u", by="n1", node="n1", incarnation="n1-a"))
    for name in keys:
        assert nodes.set(name, value(0, LARGE // 40))
    nodes.wait(2)
    assert 30 <= sum(map(nodes.has, keys)) <= 40


@pytest.mark.slow
def test_many_large_values_are_evicted_in_batches(make: Make) -> None:
    nodes = make(nodes=1, replicas=1)
    limit_large(nodes, 16)
    with patch("tiercluster.node.store.parts.room.EVICTION_BATCH_DIVISOR", 4):
        for number in range(20):
            assert nodes.set(f"k{number}", value(number, LARGE))
            if evicted := nodes.count("large_values_evicted"):
                break
    assert evicted == number // 4 > 1


@pytest.mark.slow
def test_a_write_evicts_nothing_for_the_parts_that_move_to_a_new_member(make: Make) -> None:
    # A member joins this cluster without a backfill, so the manifests must stay at n1.
    # Each first part stays with its manifest, so it must be a small share of its value.
    tag = make(nodes=2, replicas=1).cluster.key_of("n1")
    nodes = make(nodes=1, replicas=1)
    limit_large(nodes, 16)
    with patch("tiercluster.cluster.large.upload.PART_PIECES", 1):
        for number in range(10):
            assert nodes.set(f"{{{tag}}}{number}", value(number, LARGE))
    nodes.cluster.commit(replace(joined("n2"), replicas=1))
    with patch.object(Replicator, "_start_copies"):
        nodes.wait(2)
        assert nodes.set("new", value(10, LARGE))
    nodes.wait(2)
    assert all(nodes.has(f"{{{tag}}}{number}") for number in range(10))
