"""A node's view of a map on etcd, while etcd answers and while it does not."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.harness.cluster import wait_until
from tests.harness.joins import joined
from tests.unit.tiermap.etcd.fake_etcd import FakeEtcd, lost
from tiercluster.node.workers import map_on_etcd
from tiercluster.node.workers.map_on_etcd import WITH_ETCD, WITHOUT, MapOnEtcd
from tiercluster.tiermap import encode_command
from tiercluster.tiermap.raft import Applied, BarrierDone, Healed, Sick

JOIN = encode_command(joined("n1", id="1"))


class FakeGateway:
    """Its watch never fires: the next beat finds the changes."""

    bell = None

    def __init__(self, etcd: FakeEtcd) -> None:
        self.call = etcd.call

    def listen(self) -> bool:
        return False

    def hang_up(self) -> None:
        pass

    def close(self) -> None:
        pass


class Seat:
    """One node's part, with the events that it received."""

    def __init__(self, node: str, etcd: FakeEtcd) -> None:
        self.told: list[Any] = []
        gateway: Any = FakeGateway(etcd)
        self.map = MapOnEtcd(node, "app", gateway, self.told.append)
        self.map.start()

    def knows(self, node: str) -> bool:
        states = [event.state for event in list(self.told) if isinstance(event, Applied)]
        return bool(states) and states[-1].map.member(node) is not None

    def hears(self, event: object) -> None:
        wait_until(lambda: event in self.told, f"{event}")


@pytest.fixture
def etcd(monkeypatch: pytest.MonkeyPatch) -> FakeEtcd:
    for name, value in (("BEAT_S", 0.02), ("PATIENCE_S", 0.1), ("BARRIER_S", 0.1)):
        monkeypatch.setattr(map_on_etcd, name, value)
    return FakeEtcd()


@pytest.fixture
def seats(etcd: FakeEtcd) -> Iterator[tuple[Seat, Seat]]:
    both = Seat("n1", etcd), Seat("n2", etcd)
    yield both
    for seat in both:
        seat.map.stop()


def test_what_one_proposes_all_apply(seats: tuple[Seat, Seat]) -> None:
    one, other = seats
    assert one.map.propose(JOIN)
    wait_until(lambda: one.knows("n1") and other.knows("n1"), "both know n1")
    one.map.barrier("t")
    one.hears(BarrierDone("t", ok=True))
    assert WITH_ETCD in one.told


def test_a_node_without_etcd_is_sick_until_it_is_back(
    etcd: FakeEtcd, seats: tuple[Seat, Seat]
) -> None:
    seat = seats[0]
    seat.hears(WITH_ETCD)
    etcd.before = lost
    seat.map.barrier("t")
    seat.hears(BarrierDone("t", ok=False))
    seat.hears(Sick("lost"))
    assert seat.told.index(WITHOUT) < seat.told.index(Sick("lost"))
    seat.told.clear()
    etcd.before = lambda: None
    seat.hears(Healed())
    assert seat.told.index(WITH_ETCD) < seat.told.index(Healed())


def test_an_etcd_that_takes_no_writes_is_no_use(etcd: FakeEtcd, seats: tuple[Seat, Seat]) -> None:
    """As with a full disk: reads go on."""
    seat, put = seats[0], etcd._request_put
    seat.hears(WITH_ETCD)
    etcd._request_put = lambda _: lost()  # type: ignore[assignment,return-value]
    seat.map.propose(JOIN)
    seat.hears(Sick("lost"))
    assert Healed() not in seat.told
    etcd._request_put = put  # type: ignore[method-assign]
    seat.hears(Healed())
