"""Persistent values that wait for their rows, on a single node whose other tiers overflow."""

from __future__ import annotations

import pytest

from tests.unit.node.shard_world import key, noise
from tiercluster.cluster.protocol.messages import Delete
from tiercluster.node.common.cold_messages import ColdLoad
from tiercluster.node.settings import MiB
from tiercluster.node.store.entries import tiering
from tiercluster.tiermap import Tier
from tiercluster.values.encodings import PERSISTENT, cost_flags

from .world import Node, store

COSTLY = PERSISTENT | cost_flags(3600)


def node_with_ledger() -> Node:
    node = Node(cold=MiB)
    node.set("first", b"1")
    node.wait(0.5)
    return node


def flood(node: Node) -> None:
    """Write more ordinary values than all tiers hold, within a second. Some may be refused."""
    for number in range(130):
        node.send(*store(number, noise(number), flags=0))
        node.now += 0.005
        node.tick()
        node.run_disk()


def test_a_full_log_keeps_a_value_until_the_ledger_has_loaded() -> None:
    node = node_with_ledger()
    node.start(hangs=(ColdLoad,))
    node.send(*store("costly", b"2", flags=COSTLY))
    flood(node)
    node.resume()
    node.wait(1.0)
    assert (node.get("costly"), node.count("costly_values_lost")) == (b"2", 0)

    flood(node)  # the log evicts again
    assert node.get(129) == noise(129)
    node.start()
    assert node.get("costly") == b"2"


def test_a_value_that_the_log_evicts_while_the_ledger_hangs_is_reported() -> None:
    node = node_with_ledger()
    node.start(hangs=(ColdLoad,))
    node.wait(3.0)  # the load is overdue now
    node.send(*store("costly", b"2", flags=COSTLY))
    flood(node)
    node.resume()
    node.wait(5.0)
    assert (node.get("costly"), node.count("costly_values_lost")) == (None, 1)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_value_that_memory_drops_during_an_outage_is_reported_unless_it_is_deleted(
    is_deleted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tiering, "LENT_WHILE_OUT_BYTES", 0)
    node = node_with_ledger()
    node.fail(Tier.COLD)
    node.set("costly", b"2", flags=COSTLY)
    flood(node)
    if is_deleted:
        node.call(Delete((key("costly"),)))

    node.recover(Tier.COLD)
    node.wait(5.0)
    assert (node.get("first"), node.get("costly")) == (b"1", None)
    assert node.count("costly_values_lost") == (0 if is_deleted else 1)
