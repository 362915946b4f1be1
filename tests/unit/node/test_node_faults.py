"""Faults of the whole node: allowed or not, limited in time, and over by themselves."""

from __future__ import annotations

import threading
import time

import pytest

from tiercluster.cluster.protocol.messages import Kind, NodeFault, Refusal, Status
from tiercluster.node import node_faults
from tiercluster.node.messages import CutOff
from tiercluster.node.node_faults import DELAY_S, NodeFaults


class World:
    def __init__(self, patch: pytest.MonkeyPatch, allowed: bool = True) -> None:
        self.told: list[CutOff] = []
        self.done: list[str] = []
        patch.setattr(node_faults, "kill", lambda: self.done.append("killed"))
        patch.setattr(node_faults, "freeze", lambda s: self.done.append(f"frozen for {s:g}"))
        self.faults = NodeFaults(allowed, self.told.append)

    def ask(self, now: float, kind: str, for_ms: float = 0.0) -> Status:
        return self.faults.answer(NodeFault(kind, for_ms), now)[0]


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    return World(monkeypatch)


@pytest.mark.parametrize("kind", ["kill", "freeze", "partition", ""])
def test_nothing_is_done_unless_the_node_allows_it(
    monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    world = World(monkeypatch, allowed=False)
    status, fields = world.faults.answer(NodeFault(kind, 1000.0), 10.0)
    assert status is Status.REFUSED
    assert fields == Refusal("this node was started without --allow-faults")
    world.faults.tick(11.0)
    assert (world.done, world.told, world.faults.is_cut_off(10.1)) == ([], [], False)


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
def test_what_would_not_end_by_itself_is_refused(world: World, kind: str, for_ms: float) -> None:
    assert world.ask(10.0, kind, for_ms) is Status.BAD_REQUEST
    world.faults.tick(11.0)
    assert (world.done, world.told) == ([], [])


@pytest.mark.parametrize(("kind", "done"), [("kill", "killed"), ("freeze", "frozen for 2")])
def test_a_fault_of_the_process_waits_for_its_answer_to_leave(
    world: World, kind: str, done: str
) -> None:
    assert world.ask(10.0, kind, 2000.0) is Status.OK
    world.faults.tick(10.0 + DELAY_S / 2)
    assert world.done == []
    world.faults.tick(10.0 + DELAY_S)
    world.faults.tick(11.0)
    assert world.done == [done]


def test_a_partition_drops_what_members_send_until_it_is_over_or_healed(world: World) -> None:
    assert world.ask(10.0, "partition", 2000.0) is Status.OK
    dropped = {kind for kind in node_faults.KINDS if world.faults.drops(kind, 11.9)}
    assert {Kind.PEER_PING, Kind.REPLICATE, Kind.REPLICA_GET} <= dropped
    assert not {Kind.GET, Kind.STORE, Kind.STATUS, Kind.NODE_FAULT} & dropped
    assert world.faults.is_cut_off(11.9)
    assert not world.faults.is_cut_off(12.0)
    assert not world.faults.drops(Kind.PEER_PING, 12.0)
    assert world.ask(11.0, "") is Status.OK
    assert not world.faults.is_cut_off(11.1)
    assert world.told == [CutOff(12.0), CutOff(0.0)]


def test_no_thread_runs_while_the_process_is_frozen() -> None:
    beats = [time.monotonic()]
    stop = threading.Event()

    def beat() -> None:
        while not stop.wait(0.001):
            beats.append(time.monotonic())

    thread = threading.Thread(target=beat)
    thread.start()
    began = time.monotonic()
    node_faults.freeze(0.2)
    ended = time.monotonic()
    stop.set()
    thread.join()
    assert ended - began >= 0.2
    assert not [at for at in beats if began + 0.01 < at < began + 0.19]
