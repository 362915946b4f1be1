"""What an owner lacks comes from its replicas: by key, never old, and never a guess."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.unit.node.engines_world import Cluster
from tests.unit.node.shard_world import key, put
from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    Delete,
    DeletePrefix,
    Fault,
    Fields,
    Flags,
    Get,
    Incr,
    Kind,
    Mode,
    Page,
    Peek,
    ReplicaGet,
    ReplicaKeys,
    Scan,
    Status,
    Touch,
    Values,
)
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.common.failures import FailureKind
from tiercluster.operations.selectors import Selection
from tiercluster.tiermap import TIERS, NodeState, Tier

from . import persistent_values


def without_backfill(cluster: Cluster) -> Cluster:
    cluster.holds = lambda message: message.kind in (Kind.BACKFILL, Kind.REPLICA_KEYS)
    return cluster


def lost(value: bytes = b"old") -> tuple[Cluster, bytes]:
    """n1 owns the key, and has lost it with its hot tier. n2 has it."""
    cluster = Cluster()
    (name,) = cluster.keys_of("n1", "n2")
    cluster.store(name, value)
    without_backfill(cluster).fail("n1", Tier.HOT)
    cluster.recover("n1", Tier.HOT)
    return cluster, name


def scanned(cluster: Cluster, node: str) -> list[bytes]:
    keys, cursor = list[bytes](), 0
    while cursor >= 0:
        _, page, _ = cluster.ask(node, Scan(b"\0", cursor, 30))
        assert isinstance(page, Page)
        keys, cursor = keys + list(page.keys), page.cursor
    return keys


@pytest.mark.slow_after_first
@pytest.mark.parametrize("keep", [False, True])
@pytest.mark.parametrize("tier", TIERS)
def test_entries_of_a_failed_tier_are_read_from_the_replicas(tier: Tier, keep: bool) -> None:
    cluster = Cluster()
    values = cluster.fill(map(key, range(200)))
    cluster.fail("n1", tier)
    assert {name: cluster.get(name) for name in values} == values
    assert sorted(k for node in cluster.nodes for k in scanned(cluster, node)) == sorted(values)
    cluster.recover("n1", tier, keep)
    assert {name: cluster.get(name) for name in values} == values


def test_keys_with_equal_versions_keep_their_own_values() -> None:
    cluster = Cluster(replicas=3)
    names = [*cluster.keys_of("n1", "n2", "n3"), *cluster.keys_of("n3", "n1", "n2")]
    values = cluster.fill(names, size=10)
    cluster.change("n3", state=NodeState.DOWN)
    cluster.run_until_stable()
    without_backfill(cluster).fail("n1", Tier.HOT)
    _, found, body = cluster.ask("n1", Get(tuple(names), meta=True))
    assert isinstance(found, Values)
    assert found.versions[0] == found.versions[1]
    assert body == b"".join(values.values())


def test_a_miss_in_a_complete_slot_asks_nobody() -> None:
    cluster = Cluster()
    cluster.holds = lambda message: True
    assert cluster.get(key("never there")) is None
    assert not cluster.held


def test_a_read_that_the_disk_fails_is_answered_by_a_replica() -> None:
    cluster = Cluster()
    values = cluster.fill(cluster.keys_of("n1", "n2", count=100))
    cluster["n1"].cold.failing = FailureKind.IO_ERROR
    name = next(iter(values))
    assert cluster.get(name) == values[name]


@pytest.mark.slow
def test_a_damaged_entry_comes_from_a_replica_and_makes_its_slot_incomplete() -> None:
    cluster = Cluster()
    values = cluster.fill(cluster.keys_of("n1", "n2", count=100))
    cluster["n1"].cold.blocks[1] = b"garbage"
    name = next(iter(values))
    assert without_backfill(cluster).get(name) == values[name]
    assert (cluster.incomplete, cluster["n1"].counter("unreadable")) == ({"n1": 1}, 1)


Change = Callable[[Cluster, bytes], object]
CHANGES: dict[str, tuple[Change, bytes | None]] = {
    "a write": (lambda cluster, name: cluster.store(name, b"new"), b"new"),
    "a clear": (lambda cluster, name: cluster.send("n1", DeletePrefix(name, 0)), None),
    "a clear of all": (lambda cluster, name: cluster.send("n1", DeletePrefix(b"\0", 0)), None),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("what", CHANGES)
@pytest.mark.parametrize("when", ["unconfirmed at the question", "before the answer arrives"])
def test_a_replicas_answer_is_discarded_if_the_key_has_changed_since(what: str, when: str) -> None:
    (cluster, name), (change, expected) = lost(), CHANGES[what]

    def change_and_lose() -> None:
        change(cluster, name)
        cluster["n1"].shard.store.forget(name, slot_of(name))

    cluster.holds_reply = lambda reply: reply.kind is Kind.REPLICA_GET
    if when == "unconfirmed at the question":
        cluster.holds = lambda message: message.kind is not Kind.REPLICA_GET
        change_and_lose()
    read = cluster.send("n1", Get((name,)))
    if when == "before the answer arrives":
        change_and_lose()
    cluster.release()
    assert cluster.answers[read][2] == (expected or b"")
    assert cluster.get(name) == expected


def dependent(name: bytes) -> dict[str, Fields]:
    return {
        "get": Get((name,)),
        "peek": Peek((name,)),
        "add": put(name, b"", Mode.ADD),
        "replace": put(name, b"", Mode.REPLACE),
        "cas": put(name, b"", Mode.CAS, 1),
        "incr": Incr(name, 1, None, None),
        "touch": Touch((name,), 0.0),
        "delete": Delete((name,)),
        "scan": Scan(b"\0", 0, 1000),
    }


@pytest.mark.slow_after_first
@pytest.mark.parametrize("verb", dependent(b""))
def test_a_silent_replica_does_not_make_a_key_absent(verb: str) -> None:
    cluster, name = lost()
    cluster.holds = lambda message: True
    rid = cluster.send("n1", dependent(name)[verb])
    cluster.tick(0.25, 10)
    assert cluster.answers[rid][0] is Status.RETRY


@pytest.mark.parametrize(("multiplier", "status"), [(1, Status.OK), (8, Status.RETRY)])
def test_a_read_gives_up_on_a_stalled_replica_later_on_a_busy_host(
    multiplier: int, status: Status
) -> None:
    cluster, name = lost()
    cluster.holds, shard = lambda message: True, cluster["n1"].shard
    shard.sender.contact.silent_members = lambda now, after_s: {"n2"} if after_s < 1.0 else set()
    shard.replica_reads.timeout_multiplier = multiplier
    rid = cluster.send("n1", Get((name,)))
    cluster.tick(0.25, 10)
    assert cluster.answers[rid][0] is status


@pytest.mark.slow_after_first
@pytest.mark.parametrize("verb", ["replace", "cas", "incr", "touch", "delete"])
def test_a_key_that_a_change_found_absent_is_gone_from_the_replicas_too(verb: str) -> None:
    cluster = Cluster()
    (name,) = cluster.keys_of("n1", "n2")
    cluster.store(name, b"1")
    cluster["n1"].shard.store.forget(name, slot_of(name))  # as by an eviction
    assert cluster.ask("n1", dependent(name)[verb])[0] is Status.OK
    cluster.change("n1", state=NodeState.DOWN)
    assert cluster.get(name) is None


@pytest.mark.parametrize("change", ["set", "delete"])
def test_a_scan_shows_the_changes_that_the_replica_does_not_have_yet(change: str) -> None:
    cluster = Cluster()
    old, new = cluster.keys_of("n1", "n2", count=2)
    cluster.store(old, b"old")
    cluster.holds = lambda message: message.kind is Kind.REPLICATE
    if change == "set":
        cluster.store(new, b"new")
    else:
        cluster.ask("n1", Delete((old,)))
    cluster.fail("n1", Tier.HOT)
    assert set(scanned(cluster, "n1")) == ({old, new} if change == "set" else set())


def test_a_scan_lists_no_key_of_a_clear_that_the_replica_does_not_have_yet() -> None:
    cluster, name = lost()
    cluster.holds = lambda message: message.kind is Kind.REPLICATE
    cluster.send("n1", DeletePrefix(name, 0))
    assert cluster.ask("n1", Scan(b"\0", 0, 1000))[0] is Status.RETRY


def test_a_delete_by_pattern_reaches_a_key_that_an_earlier_process_or_owner_evicted() -> None:
    cluster = Cluster()
    (name,) = cluster.keys_of("n1", "n2")
    cluster.store(name, b"v")
    cluster["n1"].shard.store.forget(name, slot_of(name))  # and no eviction is counted
    cluster.ask("n1", DeletePrefix(Selection(name[:-1], "?").encode(), 0))
    assert cluster.lacking({name: b"v"}) == [("n1", name), ("n2", name)]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("keep", [False, True])
@pytest.mark.parametrize("ttl", [0.0, 1.0, 100.0])
def test_a_touch_holds_while_the_tier_is_out_and_afterwards(ttl: float, keep: bool) -> None:
    cluster = Cluster()
    (name,) = cluster.keys_of("n1", "n2")
    cluster.store(name, b"v")
    cluster.ask("n1", Touch((name,), 5.0))
    without_backfill(cluster).fail("n1", Tier.HOT)
    assert cluster.ask("n1", Touch((name,), ttl))[1] == Flags((True,))
    cluster.recover("n1", Tier.HOT, keep)
    cluster.now += 2.0 if ttl < 5 else 50.0
    assert cluster.get(name) == (None if ttl < 5 else b"v")


@pytest.mark.slow
def test_touches_of_packed_entries_cost_no_copies() -> None:
    cluster = Cluster()
    values = cluster.fill(names := cluster.keys_of("n1", "n2", count=150))
    written = cluster["n2"].counter("cold_bytes_written")
    assert cluster.ask("n1", Touch(tuple(names), 60.0))[1] == Flags((True,) * 150)
    assert (cluster.lacking(values), cluster["n2"].counter("cold_bytes_written")) == ([], written)
    cluster.now += 61
    assert len(cluster.lacking(values)) == 300


def test_a_merged_read_leaves_out_what_a_failing_tier_cannot_give() -> None:
    cluster = Cluster()
    cluster.fail("n1", Tier.HOT)
    names = tuple(cluster.fill(cluster.keys_of("n1", "n2", count=40), size=10))
    cluster.ask("n1", Fault("warm", "eio", 0.0, 1.0))
    assert cluster.ask("n1", Get(names, at_once=True))[1] == Values((LEFT_OUT,) * 40, bytes(40))


@pytest.mark.slow
def test_a_slot_that_becomes_complete_while_its_page_is_read_is_listed_whole() -> None:
    cluster = Cluster()
    values = cluster.fill(cluster.keys_of("n1", "n2", count=80))
    without_backfill(cluster).recover("n1", Tier.HOT)
    cluster["n1"].holds_cold = True
    rid = cluster.send("n1", Scan(b"\0", 0, 1000))
    cluster.release()
    cluster.tick()
    cluster["n1"].shard.store.completeness.complete(range(SLOTS))  # as that backfill ends
    cluster["n1"].holds_cold = False
    cluster.run()
    page = cluster.answers[rid][1]
    assert isinstance(page, Page)
    end = page.cursor >> 24 if page.cursor >= 0 else SLOTS
    assert set(page.keys) >= {name for name in values if slot_of(name) < end} != set()


def test_a_scan_lists_a_key_that_only_a_replica_has_kept_if_it_is_asked_to() -> None:
    cluster = Cluster()
    (name,) = cluster.keys_of("n1", "n2")
    cluster.store(name, b"v")
    cluster.run_until_stable()
    cluster["n1"].shard.store.forget(name, slot_of(name))  # as an eviction does

    assert cluster.ask("n1", Scan(b"\0", 0, 1000))[1] == Page((), -1)
    assert cluster.ask("n1", Scan(b"\0", 0, 1000, with_replicas=True))[1] == Page((name,), -1)


def on_disk_and_in_hot() -> tuple[Cluster, bytes, bytes]:
    """n1 owns both keys. n2 has them in hot."""
    cluster = Cluster()
    on_disk, in_hot = cluster.keys_of("n1", "n2", count=2)
    for tier in (Tier.HOT, Tier.WARM):
        cluster.fail("n1", tier)
    cluster.store(on_disk, b"v")
    cluster.recover("n1", Tier.HOT)
    cluster.store(in_hot, b"v")
    cluster.run_until_stable()
    return cluster, on_disk, in_hot


def test_a_key_is_listed_if_the_replica_gives_it_up_once_the_owner_has_it_again() -> None:
    cluster, on_disk, in_hot = on_disk_and_in_hot()
    without_backfill(cluster).recover("n1", Tier.HOT)
    cluster["n1"].shard.store.forget(in_hot, slot_of(in_hot))  # as the sweep does
    cluster["n1"].holds_cold = True
    rid = cluster.send("n1", Scan(b"\0", 0, 1000))
    cluster.release()
    cluster.tick(0.06, 3)
    assert "n1" not in cluster.incomplete
    cluster.holds = lambda message: message.kind is Kind.BACKFILL
    cluster.recover("n2", Tier.HOT)  # as a drain may, now that n1 lacks nothing
    cluster["n1"].holds_cold = False
    cluster.run()
    page = cluster.answers[rid][1]
    assert isinstance(page, Page)
    assert set(page.keys) == {on_disk, in_hot}


def test_a_key_that_is_lost_and_backfilled_while_its_page_is_read_is_listed() -> None:
    cluster, damaged, in_hot = on_disk_and_in_hot()
    node = cluster["n1"]
    node.cold.blocks.update(dict.fromkeys(node.cold.blocks, b"garbage"))
    node.holds_cold = True
    rid = cluster.send("n1", Scan(b"\0", 0, 1000))
    read = node.for_cold.popleft()
    node.holds_cold = False
    cluster.fail("n1", Tier.HOT)  # so the page, which is chosen again, waits again
    cluster.store(in_hot, b"v")
    node.holds_cold = True
    answer = node.cold.do(read)
    assert answer is not None
    node.shard.cold_answer(answer, cluster.now)
    cluster.recover("n1", Tier.HOT)
    cluster.tick(0.06, 3)
    assert ("n1" in cluster.incomplete, rid in cluster.answers) == (False, False)
    node.holds_cold = False
    cluster.run()
    page = cluster.answers[rid][1]
    assert isinstance(page, Page)
    assert set(page.keys) == {damaged, in_hot}


def question_about(name: bytes, kind: str) -> Fields:
    """Return a question that the owner of this key may ask a replica."""
    if kind == "value":
        return ReplicaGet((name,))
    return ReplicaKeys(b"", (slot_of(name),), 0, 0)


@pytest.mark.parametrize("kind", ["value", "keys"])
def test_a_node_refuses_questions_about_a_slot_that_it_does_not_replicate(kind: str) -> None:
    """An empty answer would tell the owner that the key does not exist."""
    cluster = Cluster()
    (name,) = cluster.keys_of("n1", "n2")
    cluster.store(name, b"value")
    assert cluster.ask("n2", question_about(name, kind))[0] is Status.OK
    assert cluster.ask("n3", question_about(name, kind))[0] is Status.REFUSED


def test_a_replica_withholds_a_value_if_the_holders_change_while_it_reads_its_disk() -> None:
    cluster = Cluster()
    (name,) = persistent_values.write(cluster, cluster.keys_of("n1", "n2"))
    cluster.tick(0.3)
    replica = cluster["n2"]
    replica.shard.store.hot_index.remove(name, slot_of(name))  # only the disk has it now
    replica.holds_cold = True
    request_id = cluster.send("n2", ReplicaGet((name,)))
    assert request_id not in cluster.answers

    cluster.change("n3", state=NodeState.DOWN)
    replica.holds_cold = False
    cluster.run()
    assert cluster.answers[request_id][0] is Status.REFUSED
