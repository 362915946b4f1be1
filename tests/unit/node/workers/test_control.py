"""The control worker's shell: messages in, calls out, one thread."""

from __future__ import annotations

import select
import threading
from collections.abc import Iterator
from dataclasses import replace
from unittest.mock import Mock

import pytest

from tests.harness.cluster import wait_until
from tiercluster.node.common.messages import (
    ColdReady,
    ConsensusReport,
    PingReceived,
    ServingChanged,
    ShardOrder,
    ShardStopped,
    StopServing,
    UseMap,
)
from tiercluster.node.control.coordinator import Coordinator
from tiercluster.node.control.loop import STALLED_S
from tiercluster.node.control.map_source import Consensus
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.control import ControlWorker
from tiercluster.tiermap import (
    MapState,
    NodeState,
    UseLedgers,
    apply,
    decode_command,
    encode_command,
)
from tiercluster.tiermap.raft import Applied, BarrierDone, LeaderStatus


class _AtOnce:
    """A Raft worker that commits at once, as long as it comes round."""

    stalled_s = 0.0

    def __init__(self, bench: Bench) -> None:
        self._bench = bench

    def start(self) -> None:
        pass

    def propose(self, frame: bytes) -> bool:
        return self._bench.propose(frame)

    def barrier(self, barrier_id: str) -> None:
        self._bench.tell(BarrierDone(barrier_id, True))

    def stop(self, timeout_s: float = 2.0) -> None:
        pass

    def use_keys(self, keys: object) -> None:
        pass


class Bench:
    """A control worker whose consensus commits at once and whose shard obeys."""

    def __init__(self) -> None:
        self.state = MapState()
        self.orders: list[ShardOrder] = []
        self.ready, self.ended = threading.Event(), threading.Event()
        self.refuses_next_map = False  # as if the shard's inbox were full
        self.raft = _AtOnce(self)
        self.worker = ControlWorker(
            NodeSettings(),
            "t",
            tell_shard=self._order,
            make_consensus=lambda tell: Consensus(
                self.raft, lambda state, first: _AtOnce(self), Mock(), "n1"
            ),
            on_ready=self.ready.set,
            on_end=self.ended.set,
            ask_statuses=Mock(),
        )

    def tell(self, event: object) -> None:
        assert self.worker.inbox.tell(event)  # type: ignore[arg-type]

    def _order(self, order: ShardOrder) -> bool:
        if self.refuses_next_map and isinstance(order, UseMap):
            self.refuses_next_map = False
            return False
        self.orders.append(order)
        if isinstance(order, StopServing):
            self.tell(ShardStopped())
        return True

    def propose(self, frame: bytes) -> bool:
        self.state = apply(self.state, decode_command(frame))
        self.tell(Applied(self.state))
        return True

    def start(self) -> None:
        self.worker.start()
        self.tell(LeaderStatus("n1", True, True, 1))
        self.tell(ColdReady(False, "", 0, None))
        self.tell(ServingChanged(True, "lease held", 1))


@pytest.fixture
def bench() -> Iterator[Bench]:
    bench = Bench()
    yield bench
    bench.worker.stop()
    bench.worker.join(120)


def test_a_node_joins_says_that_it_is_ready_and_stops_cleanly(bench: Bench) -> None:
    bench.start()
    assert bench.ready.wait(5)
    assert any(isinstance(o, UseMap) for o in bench.orders)
    assert not bench.worker.is_stopping
    bench.worker.stop()
    assert bench.worker.is_stopping
    assert bench.ended.wait(5)
    assert bench.worker.finish.ok
    assert bench.state.map.members[0].state is NodeState.DOWN
    assert not bench.worker.inbox.tell(ShardStopped("late")), "a dead worker took a message"


def test_a_routine_ping_does_not_wake_the_control_worker() -> None:
    worker = Bench().worker
    heard = PingReceived("n2", "n2#1", 1.0, 1, "", leaving=False)
    assert worker.report(heard)
    assert not select.select([worker.inbox], [], [], 0.0)[0]
    assert worker.report(replace(heard, leaving=True))
    assert select.select([worker.inbox], [], [], 0.0)[0]


def test_an_order_that_did_not_fit_is_sent_again(bench: Bench) -> None:
    bench.start()
    assert bench.ready.wait(5)

    # Nothing else changes the map from now on, so only a second attempt can bring it to the shard.
    bench.refuses_next_map = True
    bench.propose(encode_command(UseLedgers(id="change", by="n1")))
    wait_until(lambda: UseMap(bench.state) in bench.orders, "the shard has the new map")
    assert not bench.refuses_next_map


@pytest.mark.slow
def test_an_exception_in_the_control_worker_ends_the_node_with_a_failure(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Coordinator, "tick", lambda *_: 1 / 0)
    bench.worker.start()
    assert bench.ended.wait(5)
    assert not bench.worker.finish.ok


def test_a_raft_worker_that_hangs_has_no_quorum_until_it_runs_again(bench: Bench) -> None:
    bench.start()
    assert bench.ready.wait(5)

    def says_quorum(quorum: bool) -> bool:
        known = [o for o in bench.orders if isinstance(o, ConsensusReport)]
        return bool(known) and known[-1].quorum is quorum

    wait_until(lambda: says_quorum(True), "it has a quorum")
    bench.raft.stalled_s = STALLED_S + 0.1
    wait_until(lambda: says_quorum(False), "what it said last counts no more")
    bench.raft.stalled_s = 0.0
    wait_until(lambda: says_quorum(True), "it counts again")
