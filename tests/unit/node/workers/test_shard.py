"""The shard worker's shell on real sockets, with a peer that sends nonsense."""

from __future__ import annotations

import queue
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
import zmq

from tests.unit.node.shard_world import settings
from tiercluster.node.common.invariants import InvariantError
from tiercluster.node.common.messages import (
    ShardReport,
    ShardStats,
    ShardStopped,
    StopServing,
    StoreClosed,
    UseMap,
)
from tiercluster.node.peers.membership.slots import SlotOwnership
from tiercluster.node.workers.shard import ShardWorker
from tiercluster.tiermap import MapState, Member, TierMap

WAIT_TIMEOUT_S = 120.0


def until(reports: queue.SimpleQueue[ShardReport], wanted: Callable[[ShardReport], bool]) -> None:
    end = time.monotonic() + WAIT_TIMEOUT_S
    while not wanted(reports.get(timeout=end - time.monotonic())):
        pass


def bad_replies(report: ShardReport) -> int | None:
    return dict(report.counters).get("bad_replies") if isinstance(report, ShardStats) else None


def test_malformed_replies_of_a_peer_are_counted(tmp_path: Path) -> None:
    reports: queue.SimpleQueue[ShardReport] = queue.SimpleQueue()
    worker = ShardWorker(replace(settings(), data=tmp_path), "t", reports.put)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as peer:
        peer.linger = 0
        peer.routing_id = b"n2"
        peer.rcvtimeo = round(WAIT_TIMEOUT_S * 1000)
        address = f"127.0.0.1:{peer.bind_to_random_port('tcp://127.0.0.1')}"
        members = (Member("n1", "127.0.0.1:1", incarnation="t#1"), Member("n2", address))
        worker.start()
        worker.orders.tell(UseMap(MapState(TierMap("c", 1, 1, members))))
        identity, *_ = peer.recv_multipart()
        for _ in range(3):
            peer.send_multipart([identity, b"nonsense"])
        until(reports, lambda report: bad_replies(report) == 3)
        worker.orders.tell(StopServing(0.0))
        worker.join(WAIT_TIMEOUT_S)


@pytest.mark.slow
def test_a_broken_invariant_ends_the_shard_without_a_clean_close(tmp_path: Path) -> None:
    reports: list[ShardReport] = []
    worker = ShardWorker(replace(settings(), data=tmp_path), "t", reports.append)
    with patch.object(SlotOwnership, "use_map", side_effect=InvariantError("epochs rise")):
        worker.start()
        worker.orders.tell(UseMap(MapState(TierMap("c", 1, 1))))
        worker.join(WAIT_TIMEOUT_S)
    assert reports[-1] == ShardStopped("InvariantError: epochs rise")
    assert not any(isinstance(report, StoreClosed) for report in reports)
