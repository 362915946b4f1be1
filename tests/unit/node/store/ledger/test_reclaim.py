"""A round of `Reclaim` waits for the disk, but only as long as somebody asks."""

from __future__ import annotations

from math import inf

from tiercluster.cluster.protocol.messages import Count, Reclaim
from tiercluster.node.store.reclaim import ABANDONED_S
from tiercluster.tiermap import Tier

from .world import Node


def poll(node: Node, cursor: int = 0) -> int:
    answer = node.call(Reclaim(cursor)).fields
    assert isinstance(answer, Count)
    node.wait(0.3)
    return answer.cursor


def test_a_round_that_nobody_waits_for_is_given_up_and_a_later_request_begins_another() -> None:
    node = Node()
    node.set("k", b"5")
    node.wait(0.5)
    node.fail(Tier.COLD)
    cursor = poll(node)
    assert poll(node, cursor) == cursor > 0
    assert node.core.engine.work_due_at < inf
    node.now += ABANDONED_S
    node.wait(0.3)
    assert node.core.engine.work_due_at == inf
    node.recover(Tier.COLD)
    assert [poll(node, cursor), poll(node, cursor)] == [cursor, 0]


def test_a_cursor_from_before_a_restart_waits_for_a_new_round() -> None:
    node = Node()
    cursor = poll(node, 77)
    assert (cursor, poll(node, cursor)) == (1, 0)
