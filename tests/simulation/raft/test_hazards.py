"""Each hazard of the plain library shown on its real code, and shown to be closed in ours.

The numbers are those of docs/design/pysyncobj.md. Every test runs the same script on
both; on ``plain`` it must show the defect, or the script proves nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from pysyncobj import FAIL_REASON
from pysyncobj.node import Node

from .raft_directed import APPLICATION, Bench

pytestmark = [
    # The plain library leaves the files of its dumps open.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
]
MakeBench = Callable[..., Bench]


@pytest.fixture(params=["plain", "hardened"])
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def make(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeBench]:
    made: list[Bench] = []

    def build(names: str = "ABC", **options: Any) -> Bench:
        made.append(Bench(kind, names, tmp_path, monkeypatch, **options))
        made[-1].connect_all()
        return made[-1]

    yield build
    for bench in made:
        bench.close()


def test_h1_an_acknowledgement_of_an_earlier_leadership_is_not_counted(
    kind: str, make: MakeBench
) -> None:
    bench = make("ABCDE")
    bench.elect("A", seconds=0.6)
    for other in "CDE":
        bench.net.disconnect("A", other)
    for i in range(6):
        bench.put("A", f"old{i}")
    bench.step(0.2, "A")
    bench.step(0.2, "A")
    bench.drain("A", "B")  # B has stored old0..5; its acknowledgements stay in flight
    bench.elect("C", "CDE", 0.5)
    bench.put("C", "new0")
    bench.run(0.5, "CDE")
    bench.net.connect("A", "C")
    for _ in range(40):
        bench.tick("C", "A")
        bench.exchange("C", "A")
        bench.clock.now += 0.05
    bench.net.connect("A", "D")
    bench.stand("A")
    bench.tick("A")
    for other in "CD":
        bench.drain("A", other)
        bench.drain(other, "A")
    assert bench.leads("A")
    bench.net.disconnect("A", "C")
    for i in range(3):
        bench.put("A", f"precious{i}")
    for _ in range(6):
        bench.step(0.12, "A")
        bench.drain("A", "D")
        bench.drain("D", "A")
    bench.drain("B", "A")  # the old acknowledgements
    bench.tick("A")
    bench.tick("A")
    bench.crash("A")
    bench.crash("D")
    bench.connect_all("BCE")
    leader = bench.run_until_stable("BCE")

    assert bool(bench.lost(leader)) == (kind == "plain")


def test_h2_a_chunk_of_a_snapshot_does_not_commit_what_a_minority_leader_wrote(
    kind: str, make: MakeBench
) -> None:
    bench = make()
    bench.elect("A", seconds=0.6)
    bench.put("A", "base")
    bench.run(0.5)
    bench.net.disconnect("A", "B")
    bench.net.disconnect("A", "C")
    for i in range(3):
        bench.put("A", f"minority{i}")
    bench.tick("A")
    bench.elect("B", "BC", 0.6)
    for i in range(10):
        bench.put("B", f"major{i}")
    bench.run(1, "BC")
    bench.members["B"].forceLogCompaction()
    bench.tick("B")
    bench.tick("B")
    bench.net.connect("A", "B")
    bench.step(0.2, "B")
    bench.deliver("B", "A")  # one message only
    bench.tick("A")
    said_to_be_done = [c for c in bench.acknowledged if c.startswith("minority")]
    bench.run(10)

    assert bool(said_to_be_done) == (kind == "plain")
    assert bool(bench.lost(bench.leader())) == (kind == "plain")


def test_h3_a_batch_sent_again_cuts_nothing_that_was_acknowledged(
    kind: str, make: MakeBench
) -> None:
    bench = make(appendEntriesBatchSizeBytes=200)
    bench.elect("A", seconds=0.6)
    bench.net.disconnect("A", "C")
    bench.net.disconnect("A", "B")  # a blip: what is sent now is lost
    bench.net.connect("A", "B")
    for i in range(3):
        bench.put("A", f"x{i}")
    bench.step(0.2, "A")
    bench.step(0.2, "A")
    bench.net.disconnect("A", "B")
    bench.net.connect("A", "B")
    for i in range(12):
        bench.put("A", f"y{i:02}")
    for _ in range(4):
        bench.step(0.2, "A")
    bench.drain("A", "B")
    bench.deliver("B", "A")  # the first of several resets
    for _ in range(3):
        bench.step(0.2, "A")
    bench.drain("A", "B")
    bench.deliver("B", "A")  # a stale reset, in front of the acknowledgements
    bench.step(0.2, "A")
    bench.drain("B", "A")
    bench.tick("A")
    bench.tick("A")
    bench.deliver("A", "B")  # one of the batches that were sent again, and A dies
    bench.crash("A")
    bench.net.connect("B", "C")
    leader = bench.run_until_stable("BC")

    assert bench.acknowledged
    assert bool(bench.lost(leader)) == (kind == "plain")


def test_h4_an_uncommitted_entry_does_not_change_the_voters(kind: str, make: MakeBench) -> None:
    bench = make(dynamicMembershipChange=True) if kind == "plain" else make()
    bench.elect("A")
    bench.net.disconnect("A", "B")
    bench.net.disconnect("A", "C")  # nothing can commit now
    for other in "BC":
        bench.members["A"].removeNodeFromCluster(Node(other))
    bench.tick("A")
    voters = {node.id for node in bench.members["A"].otherNodes}

    assert (voters == set()) == (kind == "plain")
    assert (voters == {"B", "C"}) == (kind == "hardened")


def test_h5_a_member_with_a_divergent_tail_catches_up(kind: str, make: MakeBench) -> None:
    bench = make(appendEntriesBatchSizeBytes=300)
    bench.elect("A", seconds=0.6)
    bench.net.disconnect("A", "B")
    bench.net.disconnect("A", "C")
    bench.put("A", "divergent0")
    bench.put("A", "divergent1")
    bench.tick("A")
    bench.elect("B", "BC", 0.6)
    for i in range(60):
        bench.put("B", f"b{i}")
    bench.run(2, "BC")
    bench.elect("C", "BC", 1)  # a new leader starts at the end of its log
    bench.net.connect("A", "B")
    bench.net.connect("A", "C")
    bench.run(30)

    assert (bench.applied("A") != bench.applied("B")) == (kind == "plain")


def test_h6_a_late_answer_is_not_taken_for_another_command(kind: str, make: MakeBench) -> None:
    bench = make(commandsWaitLeader=True)
    bench.elect("A")
    bench.net.disconnect("B", "C")
    bench.stand("B")
    bench.net.disconnect("A", "C")
    bench.net.connect("A", "C")
    bench.put("A", "x")
    bench.step(0.2, "A", "B")
    bench.drain("B", "A")  # A refuses its vote, but steps down
    assert bench.private("A", "raftLeader") is None
    bench.put("C", "old")
    bench.tick("C")
    bench.drain("C", "A")  # waits at A for a leader
    bench.crash("C")
    bench.boot("C")
    bench.net.connect("A", "C")
    bench.stand("A")
    bench.tick("A")
    bench.exchange("A", "B")
    assert bench.leads("A")
    bench.drain("A", "C")
    bench.put("C", "new")
    bench.tick("C")
    bench.tick("A")  # answers the old request of C's earlier life
    bench.clock.now += 0.2
    bench.drain("A", "C")
    bench.net.disconnect("A", "C")  # and the new request is lost
    bench.net.connect("A", "C")
    bench.net.connect("B", "C")
    bench.run(3)

    lied_to = bench.outcomes["new"] == FAIL_REASON.SUCCESS and "new" not in bench.applied("A")
    assert lied_to == (kind == "plain")


def test_h7_a_command_lost_with_its_connection_is_answered(kind: str, make: MakeBench) -> None:
    bench = make()
    bench.elect("A")
    bench.put("B", "lost request")
    bench.tick("B")
    bench.net.disconnect("A", "B")
    bench.net.connect("A", "B")
    bench.run(20)

    assert bench.leads("A")
    assert (bench.outcomes["lost request"] is None) == (kind == "plain")


def test_h8_a_crash_between_dump_and_trim_loses_no_entry(
    kind: str, make: MakeBench, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = make()
    bench.elect("A")
    for i in range(5):
        bench.put("A", f"c{i}")
    bench.run(1)
    bench.put("A", "precious")
    bench.step(0.2, "A")
    bench.step(0.2, "A")
    for other in "BC":
        bench.drain("A", other)
        bench.drain(other, "A")
    bench.tick("A")
    bench.tick("A")  # acknowledged; the others hold the entry but do not know that it is committed
    assert "precious" in bench.acknowledged
    bench.crash("A")
    for name in "BC":
        _dump_and_die_before_the_trim(bench, name, monkeypatch)
    for name in "BC":
        bench.boot(name)
    bench.connect_all()
    leader = bench.run_until_stable("BC")

    assert bool(bench.lost(leader)) == (kind == "plain")


def _dump_and_die_before_the_trim(bench: Bench, name: str, patch: pytest.MonkeyPatch) -> None:
    member = bench.members[name]
    member.forceLogCompaction()
    with patch.context() as crash:
        crash.setattr(member._SyncObj__raftLog, "deleteEntriesTo", _die)
        if bench.kind == "plain":
            member._SyncObj__tryLogCompaction()  # it trims at its second look
        with pytest.raises(PowerCutError):
            member._SyncObj__tryLogCompaction()
    bench.crash(name)


class PowerCutError(Exception):
    pass


def _die(*args: object) -> None:
    raise PowerCutError


def test_h13_a_command_that_raises_does_not_wedge_the_cluster(kind: str, make: MakeBench) -> None:
    bench = make()
    bench.application = replace(APPLICATION, apply=_apply_or_raise)
    for name in "ABC":
        bench.crash(name)
        bench.boot(name)
    bench.connect_all()
    bench.elect("A")
    bench.put("A", "raise")
    _run_whatever_it_raises(bench, 2)
    bench.put("A", "next")
    _run_whatever_it_raises(bench, 2)

    assert (bench.outcomes["next"] != FAIL_REASON.SUCCESS) == (kind == "plain")


def _apply_or_raise(state: tuple[str, ...], frame: bytes) -> tuple[str, ...]:
    if frame == b"raise":
        raise RuntimeError("a machine that raises")
    return APPLICATION.apply(state, frame)


def _run_whatever_it_raises(bench: Bench, seconds: float) -> None:
    for _ in range(int(seconds / 0.05)):
        for name in bench.names:
            try:
                bench.tick(name)
            except RuntimeError:
                continue
        for a in bench.names:
            for b in bench.names:
                if a != b:
                    bench.drain(a, b)
        bench.clock.now += 0.05


def test_h13_a_callback_that_raises_does_not_apply_a_command_twice(
    kind: str, make: MakeBench
) -> None:
    bench = make()
    bench.elect("A")
    once = [True]

    def explode(result: object, reason: int) -> None:
        if once and reason == FAIL_REASON.SUCCESS:
            once.clear()
            raise RuntimeError("a callback that raises")

    bench.put("A", "c", callback=explode)
    _run_whatever_it_raises(bench, 2)

    assert (bench.applied("A") != bench.applied("B")) == (kind == "plain")
    assert (bench.applied("A") == ["c"]) == (kind == "hardened")
