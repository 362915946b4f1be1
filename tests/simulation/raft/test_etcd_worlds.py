"""The drivers of three nodes on one etcd, in virtual time, while requests and answers get lost."""

from __future__ import annotations

import random

import pytest

from tests.harness.joins import joined
from tests.harness.seeds import seeds
from tests.unit.tiermap.etcd.fake_etcd import FakeEtcd, lost
from tiercluster.tiermap import encode_command
from tiercluster.tiermap.etcd import BARRIER_S, TIMEOUT_S, EtcdDriver, EtcdError, MapLog
from tiercluster.tiermap.raft import Applied, BarrierDone, Healed, LeaderStatus, Sick

STEP_S = 0.25


class Node:
    """A driver, run as `MapOnEtcd` runs it, and the checks of what it tells."""

    def __init__(self, name: str, etcd: FakeEtcd) -> None:
        self.driver = EtcdDriver(MapLog("app", name, etcd.call), 0.0)
        self.loss = 0.0  # the odds for each request, and for each answer
        self.version = 0
        self.well_at = 0.0
        self.is_sick = self.has_quorum = False
        self.barriers: dict[str, int] = {}  # by time: the newest version that any node had then

    def turn(self, entry_id: str, frames: list[bytes], now: float) -> None:
        try:
            events = [*self.driver.exchange(entry_id, frames), *self.driver.on_success(now)]
            self.well_at = now
        except EtcdError as error:
            events = self.driver.on_failure(str(error), now)
        for event in events:
            match event:
                case Applied(state):
                    assert state.map.version >= self.version, "told of an older map"
                    self.version = state.map.version
                case BarrierDone(barrier_id, ok):
                    newest = self.barriers.pop(barrier_id)
                    assert self.version >= newest if ok else now >= float(barrier_id) + BARRIER_S
                case Sick() | Healed():
                    self.is_sick = isinstance(event, Sick)
                case LeaderStatus(quorum=quorum):
                    self.has_quorum = quorum
        assert all(now < float(barrier_id) + BARRIER_S for barrier_id in self.barriers), (
            "a barrier hangs"
        )
        assert self.is_sick == (now - self.well_at > TIMEOUT_S)
        assert self.has_quorum == (self.well_at > 0 and not self.is_sick)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", seeds(3, 20))
def test_barriers_and_health_are_reported_truly(seed: int) -> None:
    rng = random.Random(seed)
    etcd = FakeEtcd()
    nodes = [Node(name, etcd) for name in ("n1", "n2", "n3")]
    for step in range(1, 200):
        now = step * STEP_S
        for number, node in enumerate(nodes):
            if rng.random() < 0.1:
                node.loss = rng.choice((0.0, 0.2, 1.0))
            etcd.before = etcd.after = lambda odds=node.loss: rng.random() < odds and lost()
            if rng.random() < 0.2:
                node.barriers[str(now)] = max(other.version for other in nodes)
                node.driver.barrier(str(now), now)
            name = f"m{step}-{number}"
            frames = [encode_command(joined(name, id=name))] if rng.random() < 0.05 else []
            node.turn(name, frames, now)
    assert all(node.version for node in nodes)
