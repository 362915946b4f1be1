"""Rules of our Raft members that have no counterpart in the plain library."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pysyncobj import FAIL_REASON, SyncObjConf
from pysyncobj.node import Node

from tiercluster.tiermap.raft.pysyncobj_setup import dumps, library_conf

from .raft_directed import Bench, Eager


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


def test_h2_an_incomplete_snapshot_commits_nothing(ours: Bench) -> None:
    ours.elect("A")
    ours.put("A", "never committed")
    ours.tick("A")
    first_chunk = {"type": "append_entries", "serialized": (b"...", True, False)}
    ours.inject("B", "A", {**first_chunk, "term": 2, "commit_index": 9})
    ours.tick("A")

    assert ours.applied("A") == []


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


def test_a_member_that_was_cut_off_does_not_depose_the_leader(
    ours: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours.elect("A")
    monkeypatch.delattr(Eager, "_SyncObj__connectedToAnyone")  # from now on with the pre-vote
    ours.net.disconnect("A", "C")
    ours.run(5)
    ours.net.connect("A", "C")
    ours.run(1)

    assert ours.leads("A")
    assert [member.term for member in ours.members.values()] == [1, 1, 1]


def test_h9_a_wiped_member_sends_nothing_before_it_is_admitted(
    ours: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours.crash("C")
    ours.wiped.add("C")
    ours.boot("C")
    ours.connect_all()
    ours.elect("A", "AB")
    ours.drain("A", "C")  # a request for its vote, and then entries
    monkeypatch.delattr(Eager, "_SyncObj__connectedToAnyone")
    ours.stand("C")
    ours.tick("C")

    assert not ours.net.queues["C", "A"]


def test_h13_a_callback_that_raises_does_not_keep_others_from_being_called(ours: Bench) -> None:
    ours.elect("A")
    ours.put("B", "first", callback=lambda result, reason: 1 / 0)
    ours.put("B", "second")
    ours.tick("B")
    ours.net.disconnect("A", "B")

    assert ours.outcomes["second"] == FAIL_REASON.LEADER_CHANGED


def test_a_member_works_without_the_pipe_that_the_library_would_leak(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipe = os.pipe()
    monkeypatch.setattr(os, "pipe", lambda: pipe)
    bench = Bench("hardened", "A", tmp_path, monkeypatch, appendEntriesUseBatch=False)
    bench.elect("A")
    bench.put("A", "c")
    bench.run(0.5)
    bench.close()

    assert bench.acknowledged == ["c"]
    for end in pipe:
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(end)


def test_h4_a_forwarded_change_of_the_voters_does_not_enter_the_log(ours: Bench) -> None:
    ours.elect("A")
    last = ours.journals["A"].last_index
    ours.inject("B", "A", {"type": "apply_command", "command": b"\x02" + dumps(("rem", "C"))})
    ours.tick("A")

    assert ours.journals["A"].last_index == last


@pytest.mark.parametrize("method", ["addNodeToCluster", "removeNodeFromCluster"])
def test_h4_a_call_that_changes_the_voters_is_denied(ours: Bench, method: str) -> None:
    reasons: list[int] = []
    getattr(ours.members["A"], method)(Node("C"), lambda result, reason: reasons.append(reason))

    assert reasons == [FAIL_REASON.REQUEST_DENIED]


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
    with pytest.raises(ValueError, match="drives pysyncobj from its own thread"):
        Bench("hardened", "A", tmp_path, monkeypatch, autoTick=True)
