"""Tombstones, expiry and eviction take a small part of each turn and each commit."""

from __future__ import annotations

from itertools import pairwise

import pytest

from tests.harness.call_counts import count_calls
from tests.unit.node.shard_world import key
from tiercluster.cluster.protocol.messages import DeletePrefix, Get, Mode, Store, Touch
from tiercluster.cluster.protocol.routing import SLOTS, slot_of
from tiercluster.node.common.cold_messages import ColdCommand, ColdCommit
from tiercluster.node.peers.replication.unchecked_entries import UncheckedEntries
from tiercluster.node.store.entries import sweep
from tiercluster.node.store.ledger import pace
from tiercluster.node.store.ledger.batches import Commit
from tiercluster.node.store.ledger.pace import BYTES_PER_ROW, TARGET_S, RemovalPace
from tiercluster.node.store.ledger.suspended import Baseline
from tiercluster.node.usage import quotas
from tiercluster.tiermap import LimitNamespace, Tier
from tiercluster.values.encodings import PERSISTENT
from tiercluster.values.keys import namespaced_key

from .world import Node

ALLOWED_ROWS = 4
NAMESPACE = key("row")[:1]


class WatchedNode(Node):
    """Records how many rows each commit deletes."""

    def __init__(self) -> None:
        self.deletes: list[int] = []
        self.row_counts: list[int] = []  # before each commit
        super().__init__()

    @property
    def largest_removal(self) -> int:
        return max(before - after for before, after in pairwise(self.row_counts))

    def tell_cold(self, command: ColdCommand) -> bool:
        if isinstance(command, ColdCommit):
            self.deletes.append(len(Commit.decode(command.data, command.values).expiries))
            self.row_counts.append(self.core.engine.store.ledger_index.row_count)
        return super().tell_cold(command)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> WatchedNode:
    """A node with 40 rows that are only on its disk."""
    monkeypatch.setattr(pace, "MIN_ROWS", ALLOWED_ROWS)
    monkeypatch.setattr(pace, "MAX_ROWS", ALLOWED_ROWS)
    monkeypatch.setattr(sweep, "KEYS_PER_PURGE_PAGE", 2)
    node = WatchedNode()
    for number in range(40):
        node.set(f"row{number}", b"value")
    node.wait(0.5)
    node.start()
    node.deletes.clear()
    return node


@pytest.mark.parametrize("selector", [NAMESPACE, key("row")], ids=["namespace", "prefix"])
def test_a_clear_waits_for_a_slow_disk_and_leaves_no_row(
    node: WatchedNode, selector: bytes
) -> None:
    node.hangs = (ColdCommit,)
    node.send(DeletePrefix(selector, 0))
    node.wait(0.5)
    node.resume()
    node.wait(5)
    assert sum(node.deletes) == 40
    assert max(node.deletes) <= ALLOWED_ROWS + 1  # The last page may exceed the allowance.

    node.start()
    assert node.count("persistent_entries") == 0


def test_the_first_step_of_a_clear_does_no_work_for_single_rows() -> None:
    def calls_to_clear(row_count: int) -> int:
        node = Node()
        for number in range(row_count):
            node.set(f"{{one slot}}{number}", b"value")
        ledger = node.core.engine.store.ledger_index
        return count_calls(lambda: ledger.clear(NAMESPACE, range(SLOTS), is_whole=True))

    calls_to_clear(1)  # fills the caches
    assert calls_to_clear(50) == calls_to_clear(5)


def test_a_clear_counts_each_key_once_and_hides_no_other_row(node: WatchedNode) -> None:
    other = namespaced_key(b"other", b"row")
    node.call(Store(int(Mode.SET), (other,), (4,), bytes([PERSISTENT]), (None,), ()), b"kept")
    node.wait(0.5)
    node.start()
    for number in range(39):  # These also have a copy in hot.
        node.set(f"row{number}", b"value")
    node.wait(0.5)

    node.hangs = (ColdCommit,)
    node.send(DeletePrefix(NAMESPACE, 0))
    (tombstone,) = node.core.engine.store.tombstones
    assert node.call(Get((other,))).body == b"kept"
    node.resume()
    node.wait(5)
    assert (tombstone.count, node.count("entries")) == (40, 1)


def test_expired_rows_leave_a_few_at_a_time(node: WatchedNode) -> None:
    for number in range(40):
        node.call(Touch((key(f"row{number}"),), 1.0))
    node.wait(0.5)
    node.row_counts.clear()
    node.wait(30)
    assert (node.count("persistent_entries"), node.largest_removal) == (0, ALLOWED_ROWS)


def test_a_lowered_quota_waits_for_a_slow_disk(
    node: WatchedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quotas, "WORK_PER_TURN_US", 60)  # so that a step evicts six rows
    node.hangs = (ColdCommit,)
    node.commit(LimitNamespace, namespace=b"", limit_bytes=500)
    node.wait(0.9)
    assert len(node.core.engine.store.ledger_index.pending_expiries) <= 2 * ALLOWED_ROWS
    node.resume()
    node.wait(10)
    assert node.count("persistent_entries") < 10


def test_a_clear_does_not_wait_for_a_failed_disk(node: WatchedNode) -> None:
    node.hangs = (ColdCommit,)
    node.send(DeletePrefix(NAMESPACE, 0))
    node.fail(Tier.COLD)
    node.wait(2)
    assert not any(tombstone.detached_rows for tombstone in node.core.engine.store.tombstones)


@pytest.mark.parametrize("wait_s", [0.3, 5])
def test_rows_that_were_given_up_after_an_absence_leave_gradually_and_stay_hidden(
    monkeypatch: pytest.MonkeyPatch, wait_s: float
) -> None:
    monkeypatch.setattr(pace, "MIN_ROWS", ALLOWED_ROWS)
    monkeypatch.setattr(pace, "MAX_ROWS", ALLOWED_ROWS)
    # A node on its own would give the rows up at once.
    monkeypatch.setattr(UncheckedEntries, "release", lambda self, now: None)
    node = WatchedNode()
    names = [f"{{{group}}}{number}" for group in "abcde" for number in range(8)]  # in five slots
    for name in names:
        node.set(name, b"old")
    node.wait(0.5)
    node.start()

    store = node.core.engine.store
    slots = {slot_of(key(name)) for name in names}
    store.suspend(dict.fromkeys(slots, Baseline(0)), {})
    rewritten = names[::8]
    for name in rewritten:
        node.set(name, b"new")
    node.wait(0.5)

    node.deletes.clear()
    store.end_checks(slots)
    node.wait(wait_s)
    assert 0 < max(node.deletes) < 16

    monkeypatch.undo()
    node.start()
    expected = [b"new" if name in rewritten else None for name in names]
    assert [node.get(name) for name in names] == expected
    node.wait(5)
    assert node.count("persistent_entries") == len(rewritten)


def test_the_allowance_follows_the_speed_of_the_disk() -> None:
    removals = RemovalPace()
    for rows_per_s, expected in [(10**6, pace.MAX_ROWS), (10_000, 1000), (10, pace.MIN_ROWS)]:
        for _ in range(6):
            removals.note_committed(removals.rows, 0, took_s=removals.rows / rows_per_s)
        assert removals.rows == expected


def test_a_commit_without_removals_does_not_change_the_allowance() -> None:
    removals = RemovalPace()
    removals.note_committed(0, 0, took_s=TARGET_S / 100)
    assert removals.rows == pace.MIN_ROWS


def test_a_large_row_counts_as_several() -> None:
    removals = RemovalPace()
    removals.note_queued(pace.MIN_ROWS * BYTES_PER_ROW)
    assert removals.is_used_up
    removals.note_sent()
    assert not removals.is_used_up
