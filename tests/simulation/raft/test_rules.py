"""Rules of our Raft members that have no counterpart in the plain library."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pysyncobj import SyncObjConf
from pysyncobj.node import Node

from tiercluster.tiermap.raft.pysyncobj_setup import library_conf

from .raft_directed import Bench


@pytest.fixture
def ours(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    bench = Bench("hardened", "ABC", tmp_path, monkeypatch)
    bench.connect_all()
    yield bench
    bench.close()


def test_an_entry_is_on_the_disk_before_it_is_acknowledged(
    ours: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    acknowledged: list[int] = []
    send = ours.net.ends["B"].send

    def watch(node: Node, message: Any) -> bool:
        if message["type"] == "next_node_idx" and message["success"]:
            assert ours.journals["B"].is_synced()
            acknowledged.append(message["next_node_idx"])
        return send(node, message)

    monkeypatch.setattr(ours.net.ends["B"], "send", watch)
    ours.elect("A")
    ours.put("A", "c")
    ours.run(1)

    assert max(acknowledged) == 4  # the first entry, the leader's no-op, the command


def test_a_leader_counts_its_own_copy_only_when_it_is_on_the_disk(
    ours: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = ours.journals["A"]
    committed: list[int] = []

    def watch(index: int) -> None:
        assert journal.is_synced()
        committed.append(index)

    monkeypatch.setattr(journal, "setRaftCommitIndex", watch)
    monkeypatch.setattr(journal, "onOneSecondTimer", lambda: None)
    ours.elect("A")
    ours.put("A", "c")
    ours.tick("A")
    assert not journal.is_synced()  # sent to the others already, so that both disks work at once
    ours.run(1)

    assert max(committed) == 3


def test_a_vote_that_arrives_twice_counts_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench("hardened", "ABCDE", tmp_path, monkeypatch)
    bench.connect_all()
    bench.stand("A")
    bench.tick("A")
    for _ in range(3):
        bench.inject("B", "A", {"type": "response_vote", "term": 1})
    assert not bench.leads("A")
    bench.inject("C", "A", {"type": "response_vote", "term": 1})
    assert bench.leads("A")
    bench.close()


def test_a_heartbeat_commits_only_what_it_has_verified(ours: Bench) -> None:
    follower = ours.members["A"]
    noop = [b"\x01", 2, 1]
    tail = [[b"\x01", 3, 1], [b"\x01", 4, 1]]  # of a leader of term 1, never committed
    append = {"type": "append_entries", "prevLogIdx": 1, "prevLogTerm": 0}
    ours.inject("B", "A", {**append, "term": 1, "commit_index": 1, "entries": [noop, *tail]})
    ours.inject(
        "C",
        "A",
        {**append, "term": 2, "commit_index": 4, "entries": [], "prevLogIdx": 2, "prevLogTerm": 1},
    )

    assert follower.raftCommitIndex == 2


def test_a_new_link_takes_back_what_the_member_had_acknowledged(ours: Bench) -> None:
    """It may have lost its disk meanwhile; it acknowledges again the entries that it still has."""
    ours.elect("A")
    ours.put("A", "c")
    ours.run(1)
    assert ours.private("A", "raftMatchIndex")[Node("B")] == 3
    ours.net.disconnect("A", "B")
    ours.net.connect("A", "B")
    assert ours.private("A", "raftMatchIndex")[Node("B")] == 0
    ours.run(1)
    assert ours.private("A", "raftMatchIndex")[Node("B")] == 3


def test_a_deposed_leader_hears_of_the_newer_term_in_the_answer(ours: Bench) -> None:
    ours.elect("A")
    ours.net.disconnect("A", "C")
    ours.members["C"]._SyncObj__setCurrentTerm(9, None)
    ours.net.connect("A", "C")
    ours.run(0.3)

    assert ours.private("A", "raftCurrentTerm") >= 9


def test_h4_dynamic_membership_is_refused_at_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ValueError, match="voters are fixed"):
        Bench("hardened", "A", tmp_path, monkeypatch, dynamicMembershipChange=True)


def test_h18_an_option_that_the_library_does_not_know_is_refused() -> None:
    SyncObjConf(flushJournal=True)  # the plain library is silent about it
    with pytest.raises(ValueError, match="knows no option flushJournal"):
        library_conf(flushJournal=True)


def test_h18_ticking_by_the_library_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ValueError, match="own thread ticks"):
        Bench("hardened", "A", tmp_path, monkeypatch, autoTick=True)
