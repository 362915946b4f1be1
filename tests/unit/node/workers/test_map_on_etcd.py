"""A node's view of a map on etcd, while etcd answers and while it does not."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from tests.harness.cluster import wait_until
from tests.harness.joins import joined
from tests.unit.tiermap.etcd.fake_etcd import FakeEtcd, lost
from tiercluster.node.workers import map_on_etcd
from tiercluster.node.workers.map_on_etcd import MapOnEtcd
from tiercluster.tiermap import encode_command
from tiercluster.tiermap.etcd import WITH_ETCD, WITHOUT_ETCD
from tiercluster.tiermap.raft import Applied, BarrierDone, Healed, Sick

JOIN = encode_command(joined("n1", id="1"))


class FakeGateway:
    """Its watch never fires: the next beat finds the changes."""

    watch = None

    def __init__(self, etcd: FakeEtcd) -> None:
        self.call = etcd.call

    def poll_watch(self) -> bool:
        return False

    def close_watch(self) -> None:
        pass

    def close(self) -> None:
        pass


class Seat:
    """One node's part, with the events that it received."""

    def __init__(self, node: str, etcd: FakeEtcd) -> None:
        self.events: list[Any] = []
        gateway: Any = FakeGateway(etcd)
        self.map = MapOnEtcd(node, "app", gateway, self.events.append)
        self.map.start()

    def knows(self, node: str) -> bool:
        states = [event.state for event in list(self.events) if isinstance(event, Applied)]
        return bool(states) and states[-1].map.member(node) is not None

    def wait_for(self, event: object) -> None:
        wait_until(lambda: event in self.events, f"{event}")


@pytest.fixture
def etcd(monkeypatch: pytest.MonkeyPatch) -> FakeEtcd:
    monkeypatch.setattr(map_on_etcd, "BEAT_S", 0.02)
    for name in ("TIMEOUT_S", "BARRIER_S"):
        monkeypatch.setattr(f"tiercluster.tiermap.etcd.{name}", 0.1)
    return FakeEtcd()


@pytest.fixture
def seats(etcd: FakeEtcd) -> Iterator[tuple[Seat, Seat]]:
    both = Seat("n1", etcd), Seat("n2", etcd)
    yield both
    for seat in both:
        seat.map.stop()


def test_a_proposal_of_one_node_is_applied_by_all(seats: tuple[Seat, Seat]) -> None:
    one, other = seats
    assert one.map.propose(JOIN)
    wait_until(lambda: one.knows("n1") and other.knows("n1"), "both know n1")
    one.map.barrier("t")
    one.wait_for(BarrierDone("t", ok=True))
    assert WITH_ETCD in one.events


def test_a_node_without_etcd_is_sick_until_it_is_back(
    etcd: FakeEtcd, seats: tuple[Seat, Seat]
) -> None:
    seat = seats[0]
    seat.wait_for(WITH_ETCD)
    etcd.before = lost
    seat.map.barrier("t")
    seat.wait_for(BarrierDone("t", ok=False))
    seat.wait_for(Sick("lost"))
    assert seat.events.index(WITHOUT_ETCD) < seat.events.index(Sick("lost"))
    seat.events.clear()
    etcd.before = lambda: None
    seat.wait_for(Healed())
    assert seat.events.index(WITH_ETCD) < seat.events.index(Healed())


def test_a_node_stays_sick_while_etcd_takes_no_writes(
    etcd: FakeEtcd, seats: tuple[Seat, Seat]
) -> None:
    """As with a full disk: reads go on."""
    seat = seats[0]
    seat.wait_for(WITH_ETCD)
    with patch.object(etcd, "_request_put", lambda _: lost()):
        seat.map.propose(JOIN)
        seat.wait_for(Sick("lost"))
        assert Healed() not in seat.events
    seat.wait_for(Healed())
