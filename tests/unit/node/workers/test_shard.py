"""The shard worker's shell on real sockets, with a peer that sends nonsense."""

from __future__ import annotations

import math
import queue
import time
from collections.abc import Callable
from unittest.mock import Mock, patch

import zmq

from tests.unit.node.shard_world import settings
from tiercluster.node.messages import ShardReport, ShardStats, StopServing, UseMap
from tiercluster.node.shard.core import ShardCore
from tiercluster.node.workers.shard import ShardWorker
from tiercluster.tiermap import MapState, Member, TierMap

PATIENCE_S = 120.0


def until(reports: queue.SimpleQueue[ShardReport], wanted: Callable[[ShardReport], bool]) -> None:
    end = time.monotonic() + PATIENCE_S
    while not wanted(reports.get(timeout=end - time.monotonic())):
        pass


def bad_replies(report: ShardReport) -> int | None:
    return dict(report.counters).get("bad_replies") if isinstance(report, ShardStats) else None


def test_answers_of_a_peer_that_are_none_are_counted_and_told() -> None:
    reports: queue.SimpleQueue[ShardReport] = queue.SimpleQueue()
    worker = ShardWorker(settings(), "t", reports.put)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as peer:
        peer.linger = 0
        peer.routing_id = b"n2"
        peer.rcvtimeo = round(PATIENCE_S * 1000)
        address = f"127.0.0.1:{peer.bind_to_random_port('tcp://127.0.0.1')}"
        members = (Member("n1", "127.0.0.1:1", incarnation="t#1"), Member("n2", address))
        worker.start()
        worker.orders.tell(UseMap(MapState(TierMap("c", 1, 1, members))))
        identity, *_ = peer.recv_multipart()
        for _ in range(3):
            peer.send_multipart([identity, b"nonsense"])
        until(reports, lambda report: bad_replies(report) == 3)
        worker.orders.tell(StopServing(0.0))
        worker.join(PATIENCE_S)


def test_the_timers_of_the_shell_do_not_depend_on_those_of_the_core() -> None:
    """On a saturated shard the core's are due in mid-turn, never when a turn begins."""
    worker, ticks = ShardWorker(settings(), "t", lambda report: True), queue.SimpleQueue[float]()
    worker.tell_cold = lambda command: False  # type: ignore[method-assign]
    never = property(lambda core: math.inf, lambda core, due: None)
    with patch.object(worker._faults, "tick", ticks.put):
        with patch.object(ShardCore, "due", never, create=True):
            worker.start()
            assert ticks.get(timeout=PATIENCE_S)
        worker.orders.tell(StopServing(0.0))
        worker.join(PATIENCE_S)


def test_requests_are_counted_as_read_and_those_of_a_dropped_connection_are_not_served() -> None:
    worker = ShardWorker(settings(), "t", lambda report: True)
    worker._queued.dropped.add(b"gone")
    with patch.object(worker, "_serve") as serve:
        for identity in (b"gone", b"there"):
            worker._serve_known(
                [Mock(bytes=identity, __len__=lambda _: 5), Mock(bytes=b"x", get=lambda _: 9)]
            )
    assert [call.args[0] for call in serve.call_args_list] == [b"there"]
    assert worker._queued._read[9]
    worker.orders.tell(StopServing(0.0))
    worker.start()
    worker.join(PATIENCE_S)
