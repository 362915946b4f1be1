"""Faults of the whole node: allowed or not, limited in time, and over by themselves."""

from __future__ import annotations

import pytest

from tiercluster.cluster.protocol.messages import NodeFault, Refusal, Status
from tiercluster.node.node_faults import DELAY_S, NodeFaults


class World:
    """The faults, and their process."""

    def __init__(self, allowed: bool = True) -> None:
        self.cuts: list[float] = []
        self.done: list[str] = []
        self.cut_off = self.cuts.append
        self.faults = NodeFaults(allowed, self)

    def kill(self) -> None:
        self.done.append("killed")

    def freeze(self, seconds: float) -> None:
        self.done.append(f"frozen for {seconds:g}")

    def log_fault(self, fault: NodeFault) -> None:
        pass

    def inject(self, now: float, kind: str, for_ms: float = 0.0) -> Status:
        return self.faults.inject(NodeFault(kind, for_ms), now)[0]


@pytest.fixture
def world() -> World:
    return World()


@pytest.mark.parametrize("kind", ["kill", "freeze", "partition", ""])
def test_nothing_is_done_unless_the_node_allows_it(kind: str) -> None:
    world = World(allowed=False)
    status, fields = world.faults.inject(NodeFault(kind, 1000.0), 10.0)
    assert status is Status.REFUSED
    assert fields == Refusal("this node was started without --allow-faults")
    world.faults.tick(11.0)
    assert (world.done, world.cuts, world.faults.cut_off_until) == ([], [], 0.0)


@pytest.mark.parametrize(
    ("kind", "for_ms"),
    [
        ("freeze", 0),
        ("freeze", 60_001),
        ("partition", 0),
        ("partition", float("nan")),
        ("freeze", -1),
        ("melt", 10),
    ],
)
def test_a_fault_that_would_not_end_by_itself_is_refused(
    world: World, kind: str, for_ms: float
) -> None:
    assert world.inject(10.0, kind, for_ms) is Status.BAD_REQUEST
    world.faults.tick(11.0)
    assert (world.done, world.cuts) == ([], [])


@pytest.mark.parametrize(("kind", "done"), [("kill", "killed"), ("freeze", "frozen for 2")])
def test_a_fault_of_the_process_waits_for_its_answer_to_leave(
    world: World, kind: str, done: str
) -> None:
    assert world.inject(10.0, kind, 2000.0) is Status.OK
    world.faults.tick(10.0 + DELAY_S / 2)
    assert world.done == []
    world.faults.tick(10.0 + DELAY_S)
    world.faults.tick(11.0)
    assert world.done == [done]


def test_a_partition_lasts_until_it_is_over_or_healed(world: World) -> None:
    assert world.inject(10.0, "partition", 2000.0) is Status.OK
    assert world.faults.cut_off_until == 12.0
    assert world.inject(11.0, "") is Status.OK
    assert world.faults.cut_off_until == 0.0
    assert world.cuts == [12.0, 0.0]
