"""Between two commits for which nobody waits, the shard sleeps."""

from __future__ import annotations

from tiercluster.node.shard.core import TICK_S
from tiercluster.node.store.ledger.writer import COMMIT_INTERVAL_S, MAX_RESTING_BYTES

from .world import Node


def test_a_small_change_needs_no_ticks_until_its_commit_is_due() -> None:
    node = Node()
    node.set("first", b"1")
    node.wait(0.5)
    engine = node.core.engine
    commits = engine.ledger_writer.commits
    node.set("second", b"2")
    while engine.ledger_writer.commits == commits:
        node.wait(0.1)
    node.set("third", b"3")
    assert node.now + TICK_S < engine.work_due_at <= node.now + COMMIT_INTERVAL_S
    node.wait(COMMIT_INTERVAL_S + 0.1)
    assert engine.ledger_writer.is_flushed
    node.set("large", bytes(MAX_RESTING_BYTES))
    assert engine.work_due_at <= node.now
