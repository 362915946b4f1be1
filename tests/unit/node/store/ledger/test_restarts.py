"""What the next process finds, however the last ones ended."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import key, noise
from tiercluster.cluster.protocol.messages import Delete, DeletePrefix, Get, Scan, Status
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.cold_messages import (
    ColdAnswer,
    ColdClose,
    ColdCommit,
    ColdDied,
    ColdFailed,
    ColdLoad,
    ColdOpen,
)
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.messages import RunProbe, StopServing, StoreClosed
from tiercluster.node.maintenance import restart
from tiercluster.tiermap import Tier

from .world import Node, store


@pytest.fixture
def node() -> Node:
    node = Node()
    node.set("k", b"5")
    node.set("volatile", b"5", flags=0)
    node.wait(0.5)
    return node


def test_a_crash_keeps_only_the_persistent_entries(node: Node) -> None:
    node.start()
    assert (node.get("k"), node.get("volatile"), node.count("entries")) == (b"5", None, 1)


@pytest.mark.slow
def test_a_clean_stop_keeps_all_and_a_crash_after_it_the_persistent_ones(node: Node) -> None:
    node.set("last", b"6")
    version = node.core.view.version
    node.stop()
    closed = node.core.engine.shutdown.closed
    assert closed == StoreClosed(
        3, 0, version, True, closed.missed_changes, has_marker=True, has_ledger=True
    )
    assert closed.missed_changes
    node.start(hangs=(ColdCommit,))
    assert node.get("volatile") == b"5"
    node.start()
    assert [*map(node.get, ("k", "last", "volatile"))] == [b"5", b"6", None]


@pytest.mark.slow
def test_starts_that_crash_before_their_first_commit_lose_nothing(node: Node) -> None:
    for _ in range(3):
        node.start(hangs=(ColdCommit, ColdLoad))
    node.start()
    assert node.get("k") == b"5"


@pytest.mark.parametrize("is_clean", [False, True])
def test_a_ledger_that_is_put_back_from_an_earlier_process_is_refused(
    node: Node, is_clean: bool
) -> None:
    backup = node.disk.database.serialize()
    node.start()
    node.call(Delete((key("k"),)))
    if is_clean:
        node.stop()
    node.disk.database.deserialize(backup)
    node.start()
    assert node.get("k") is None


@pytest.mark.parametrize(("away_s", "left"), [(50, b"5"), (150, None), (-50, None)])
def test_a_time_to_live_runs_on_through_a_power_cut(away_s: int, left: bytes | None) -> None:
    node = Node()
    node.set("k", b"5", ttl=100.0)
    node.wait(0.5)
    node.wall_offset_s, node.now, node.boot_id = node.wall_offset_s + node.now + away_s, 1.0, "next"
    node.start()
    assert node.get("k") == left
    node.now += 70
    node.wait(0.5)
    assert (node.get("k"), node.count("persistent_entries")) == (None, 0)


def test_a_new_key_does_not_wait_for_the_disk(node: Node) -> None:
    node.hangs = (ColdCommit,)
    assert node.status(node.send(*store("new", b"6"))) is Status.OK
    node.resume()
    node.wait(0.5)
    node.start()
    assert node.get("new") == b"6"


def test_the_death_of_the_cold_process_costs_only_its_log(node: Node) -> None:
    node.stop()
    node.start()
    node.step(ColdDied("killed"))
    node.disk.blocks.clear()
    node.fail(Tier.COLD)
    node.call(Scan(b"\0", 0, 100))
    node.now += 60
    node.step(RunProbe(Tier.COLD))
    node.wait(0.1)
    node.recover(Tier.COLD)
    assert (node.get("k"), node.get("volatile")) == (b"5", None)


@pytest.mark.parametrize("keep", [True, False], ids=["same-disk", "new-disk"])
def test_what_was_stored_during_an_outage_becomes_persistent_after_it(
    node: Node, keep: bool
) -> None:
    node.fail(Tier.COLD)
    for number in range(45):  # more than hot holds
        node.set(number, noise(number))
    node.recover(Tier.COLD, keep)
    node.wait(1.0)
    assert node.count("entries") == 47
    node.start()
    assert [*map(node.get, ("k", *range(45)))] == [b"5", *map(noise, range(45))]


@pytest.mark.parametrize("prefix", [b"\0", b"\0k"])
def test_scans_and_prefix_deletes_count_each_entry_once(prefix: bytes) -> None:
    node, names = Node(), [f"k{number}" for number in range(6)]
    for name in names:
        node.set(name, b"5")
    node.wait(0.5)
    node.start()
    assert node.get("k0") == node.get("k1") == b"5"  # which brings them to hot
    assert sorted(node.call(Scan(prefix, 0, 100)).fields.keys) == [*map(key, names)]
    cursor = count = 0
    while cursor >= 0:
        counted = node.call(DeletePrefix(prefix, cursor)).fields
        count, cursor = count + counted.count, counted.cursor
    node.wait(0.5)
    node.start()
    assert (count, node.count("entries"), node.count("prefix_marks")) == (6, 0, 0)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_key_that_is_stored_right_after_a_clear_has_one_value(
    node: Node, is_deleted: bool
) -> None:
    node.call(DeletePrefix(key("k")[:1], 0))
    node.set("k", b"6")
    node.set("other", b"6")
    node.call(DeletePrefix(key("other"), 0))  # commits the new row before the purge has had a turn
    node.start(hangs=(ColdLoad,))
    node.resume()
    if is_deleted:
        node.call(Delete((key("k"),)))
    for _ in range(2):
        assert node.get("k") == (None if is_deleted else b"6")
        node.wait(1)
        node.start()
    assert node.count("persistent_entries") == (not is_deleted)


@pytest.mark.parametrize(
    "mishaps",
    [
        [ColdDied("killed")] * 4,
        [ColdFailed(0, Failure(FailureKind.TIMEOUT), 2.0)] * 9,
        [ColdFailed(0, Failure(FailureKind.IO_ERROR), 0.0)] * 4,
    ],
    ids=["killed", "locked", "error"],
)
def test_a_store_that_opens_at_a_later_attempt_keeps_its_entries(
    node: Node, mishaps: list[ColdAnswer]
) -> None:
    node.start(mishaps=mishaps)
    assert node.get("k") == b"5"


@pytest.mark.parametrize(
    "mishap", [ColdDied("killed"), ColdFailed(0, Failure(FailureKind.IO_ERROR), 0.0)]
)
def test_a_node_whose_store_never_opened_keeps_a_ledger_once_its_disk_works(
    node: Node, mishap: ColdAnswer
) -> None:
    node.start(mishaps=[mishap] * restart.OPEN_ATTEMPTS)
    node.set("new", b"1")
    node.wait(0.5)
    node.start()
    assert (node.get("k"), node.get("new")) == (b"5", b"1")


@pytest.mark.parametrize("is_clean", [False, True])
def test_a_ledger_outlasts_its_cold_process_while_the_cluster_awaits_members(
    node: Node, is_clean: bool
) -> None:
    if is_clean:
        node.stop()
    node.join()
    node.disk.blocks.clear()
    node.disk.closed = True
    node.step(ColdDied("killed"))
    node.fail(Tier.COLD)
    node.wait(2)
    node.step(RunProbe(Tier.COLD))
    node.wait(0.1)
    assert not node.disk.closed
    node.recover(Tier.COLD)
    node.serve()
    assert node.get("k") == b"5"
    assert (node.count("entries"), node.count("tier_lost")) == (1, is_clean)


def test_a_key_without_a_row_that_changed_during_the_start_stops_waiting_for_the_ledger() -> None:
    node = Node()
    node.set("{slot}persistent", b"1")
    node.wait(0.5)
    node.start(hangs=(ColdLoad,))
    volatile = key("{slot}volatile")
    node.core.engine.store.ledger_index.forget(
        volatile, slot_of(volatile)
    )  # a copy: no answer waits
    node.resume()
    node.wait(1.0)
    node.hangs = (ColdCommit,)
    assert node.status(node.send(Get((volatile,), False))) is Status.OK


def test_a_stop_before_a_slow_disk_has_opened_leaves_its_ledger_valid(node: Node) -> None:
    node.launch(hangs=(ColdOpen, ColdClose))
    node.use(node.state.map)
    node.step(StopServing(0.2))
    node.wait(2)
    node.resume()
    assert node.core.engine.shutdown.is_over
    node.start()
    assert node.get("k") == b"5"
