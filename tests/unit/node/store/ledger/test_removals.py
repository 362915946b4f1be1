"""Clears and expiry take only a small part of each commit, so other writes never wait long."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import key
from tiercluster.cluster.protocol.messages import DeletePrefix
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.cold_messages import ColdCommand, ColdCommit
from tiercluster.node.peers.replication.receiver import ReplicationReceiver
from tiercluster.node.store.entries import sweep
from tiercluster.node.store.ledger import pace
from tiercluster.node.store.ledger.batches import Commit
from tiercluster.node.store.ledger.pace import BYTES_PER_ROW, TARGET_S, RemovalPace
from tiercluster.node.store.ledger.suspended import Baseline
from tiercluster.tiermap import Tier

from .world import Node

ALLOWED_ROWS = 4
NAMESPACE = key("row")[:1]


class WatchedNode(Node):
    """Records how many rows each commit deletes."""

    def __init__(self) -> None:
        self.deletes: list[int] = []
        super().__init__()

    def tell_cold(self, command: ColdCommand) -> bool:
        if isinstance(command, ColdCommit):
            self.deletes.append(len(Commit.decode(command.data, command.values).expiries))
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


def test_a_clear_does_not_wait_for_a_failed_disk(node: WatchedNode) -> None:
    node.hangs = (ColdCommit,)
    node.send(DeletePrefix(NAMESPACE, 0))
    node.fail(Tier.COLD)
    node.wait(2)
    assert not any(tombstone.ledger_cut for tombstone in node.core.engine.store.clears)


@pytest.mark.parametrize("wait_s", [0.3, 5])
def test_rows_that_were_given_up_after_an_absence_leave_gradually_and_stay_hidden(
    monkeypatch: pytest.MonkeyPatch, wait_s: float
) -> None:
    monkeypatch.setattr(pace, "MIN_ROWS", ALLOWED_ROWS)
    monkeypatch.setattr(pace, "MAX_ROWS", ALLOWED_ROWS)
    # A node on its own would give the rows up at once.
    monkeypatch.setattr(ReplicationReceiver, "release_unchecked", lambda self, now: None)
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
