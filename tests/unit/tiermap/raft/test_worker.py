"""The worker on real sockets: elections, commits, lost leaders, full disks, hostile neighbours."""

from __future__ import annotations

import errno
import os
import pickle
import shutil
import socket
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import zmq

from tests.harness.bomb import Bomb
from tests.harness.cluster import wait_until
from tests.harness.ports import free_ports
from tiercluster.tiermap.raft import Applied, BarrierDone, Healed, RaftCounters, Sick
from tiercluster.tiermap.raft.member import RaftMember
from tiercluster.tiermap.raft.settings import MAX_FRAME_BYTES

from .loopback import Loopback

MakeLoopback = Callable[..., Loopback]


def test_a_cluster_of_one_commits_at_once(make: MakeLoopback) -> None:
    alone = make(1)
    alone.start()
    alone.barrier("n1", "ready")
    alone.commit("n1", "c")

    assert alone.ears["n1"].state == ("c",)
    assert alone.ears["n1"].leader_status.is_leader
    assert alone.ears["n1"].leader_status.quorum


def test_a_worker_that_waits_for_messages_is_not_stalled(
    make: MakeLoopback, monkeypatch: pytest.MonkeyPatch
) -> None:
    alone = make(1)
    alone.start()
    alone.barrier("n1", "ready")
    worker = alone.workers["n1"]
    wait_until(lambda: worker.stalled_s == 0.0, "it waits")

    disk_answers = threading.Event()
    monkeypatch.setattr(RaftMember, "propose", lambda self, entry: disk_answers.wait(5))
    worker.propose(b"c")
    wait_until(lambda: worker.stalled_s > 0.02, "it is stalled")
    disk_answers.set()


def test_committed_commands_survive_a_restart(make: MakeLoopback) -> None:
    alone = make(1, compact_entries=4)  # by snapshot and log together
    alone.start()
    for i in range(7):
        alone.commit("n1", f"c{i}")
    alone.stop()
    alone.start()
    alone.barrier("n1", "again")

    assert alone.ears["n1"].state == tuple(f"c{i}" for i in range(7))


@pytest.mark.slow
def test_three_members_agree_and_outlive_their_leader(make: MakeLoopback) -> None:
    three = make(3)
    three.start()
    for name in three.names:
        three.barrier(name, "ready")
        three.commit(name, f"from {name}")
    leader = three.leader()
    three.stop(leader)
    rest = list(three.workers)
    three.commit(rest[0], "after the leader")
    three.start(leader)
    for name in three.names:
        three.barrier(name, "end")

    states = {three.ears[name].state for name in three.names}
    assert len(states) == 1
    assert {"from n1", "from n2", "from n3", "after the leader"} <= set(states.pop())


def test_a_minority_says_that_it_has_no_quorum_and_passes_no_barrier(make: MakeLoopback) -> None:
    three = make(3, barrier_timeout_s=0.3)
    three.start()
    leader = three.leader()
    three.stop(*[name for name in three.names if name != leader])
    ear = three.ears[leader]
    ear.wait(lambda: not ear.leader_status.quorum)
    three.workers[leader].barrier("alone")
    ear.wait(lambda: ear.has(BarrierDone, barrier_id="alone"))

    assert ear.has(BarrierDone, barrier_id="alone", ok=False)
    assert not ear.leader_status.is_leader


def test_a_majority_begins_without_the_rest_which_joins_later(make: MakeLoopback) -> None:
    three = make(3, bootstrap_timeout_s=0.3)
    three.start("n1", "n2")
    three.commit("n1", "without n3")
    three.start("n3")
    three.barrier("n3", "joined")

    assert set(three.ears["n3"].state) == {"without n3"}  # proposed again while there was no leader


@pytest.mark.slow
def test_a_wiped_member_catches_up_and_votes_again(make: MakeLoopback, tmp_path: Path) -> None:
    three = make(3, compact_entries=5)
    three.start()
    leader = three.leader()
    for i in range(12):
        three.commit(leader, f"c{i}")
    wiped, other = (name for name in three.names if name != leader)
    three.stop(wiped)
    shutil.rmtree(tmp_path / wiped)
    three.start(wiped)
    three.barrier(wiped, "caught up")
    assert three.ears[wiped].state == three.ears[leader].state
    three.stop(other)  # now its vote and its acknowledgement are needed
    three.commit(leader, "with the wiped one")


def test_a_full_disk_takes_one_member_out_and_it_heals(
    make: MakeLoopback, monkeypatch: pytest.MonkeyPatch
) -> None:
    three = make(3, heal_first_s=0.05, heal_max_s=0.1)
    three.start()
    leader = three.leader()
    sick, _ = (name for name in three.names if name != leader)
    three.barrier(sick, "well")
    is_full = threading.Event()
    is_full.set()
    real = os.pwrite

    def pwrite(fd: int, data: Any, at: int) -> int:
        if is_full.is_set() and threading.current_thread().name == f"raft-{sick}":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return real(fd, data, at)

    monkeypatch.setattr(os, "pwrite", pwrite)
    three.commit(leader, "while one is sick")
    ear = three.ears[sick]
    ear.wait(lambda: ear.has(Sick))
    assert "No space left on device" in next(e for e in ear.events if isinstance(e, Sick)).reason
    assert not three.workers[sick].propose(b"x")
    is_full.clear()
    ear.wait(lambda: ear.has(Healed))
    three.barrier(sick, "again")

    assert three.ears[sick].state[-1] == "while one is sick"


def test_h18_a_loop_that_ends_by_a_bug_says_so_and_restarts(
    make: MakeLoopback, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    alone = make(1, heal_first_s=0.05, heal_max_s=0.1)
    alone.start()
    alone.commit("n1", "before")
    ear, bugs, tick = alone.ears["n1"], [KeyError("a bug")], RaftMember.tick

    def ticks(self: RaftMember[Any], wait_s: float) -> None:
        if bugs:
            raise bugs.pop()
        tick(self, wait_s)

    monkeypatch.setattr(RaftMember, "tick", ticks)
    ear.wait(lambda: ear.has(Healed))
    alone.commit("n1", "after")

    assert ear.has(Sick, reason="internal error: KeyError('a bug')")
    message = "internal error in the Raft worker; please report this as a bug"
    assert [r.levelname for r in caplog.records if r.message == message] == ["CRITICAL"]
    assert ear.state == ("before", "after")


def test_a_missing_vote_file_keeps_a_member_out_and_says_what_to_do(
    make: MakeLoopback, tmp_path: Path
) -> None:
    alone = make(1)
    alone.start()
    alone.commit("n1", "c")
    alone.stop()
    (tmp_path / "n1" / "vote").unlink()
    alone.start()
    ear = alone.ears["n1"]
    ear.wait(lambda: ear.has(Sick))

    assert "move its raft directory away" in next(e for e in ear.events).reason  # type: ignore[union-attr]


def test_a_member_of_another_cluster_is_ignored(make: MakeLoopback, tmp_path: Path) -> None:
    pair = make(2, barrier_timeout_s=0.7)
    pair.start("n1")
    pair.options["cluster"] = "another"
    pair.start("n2")
    pair.workers["n1"].barrier("never")
    ear = pair.ears["n1"]
    ear.wait(lambda: ear.has(BarrierDone, barrier_id="never"))

    assert ear.has(BarrierDone, barrier_id="never", ok=False)


def test_a_proposal_is_refused_if_the_inbox_is_full_or_it_is_too_large(make: MakeLoopback) -> None:
    pair = make(2, inbox_limit=2)
    pair.start("n1")  # no leader: proposals wait
    worker = pair.workers["n1"]

    assert not worker.propose(bytes(MAX_FRAME_BYTES + 1))
    assert [worker.propose(b"c") for _ in range(3)] == [True, True, False]


def test_a_member_whose_state_differs_drops_it_and_rejoins(
    make: MakeLoopback, tmp_path: Path
) -> None:
    three = make(3, heal_first_s=0.05)
    three.start()
    leader = three.leader()
    wrong, _ = (name for name in three.names if name != leader)
    three.barrier(wrong, "well")
    three.applies[wrong] = lambda state, frame: (*state, "nonsense")
    three.commit(leader, "a")
    ear = three.ears[wrong]
    ear.wait(lambda: ear.has(Sick))
    three.applies.clear()  # the fault is healed
    ear.wait(lambda: ear.has(Healed))
    three.commit(three.leader(), "b")
    ear.wait(lambda: ear.state[-1:] == ("b",))

    counts = [event for event in ear.events if isinstance(event, RaftCounters)]
    assert counts[-1].digest_mismatches >= 2, "forgotten with the member that was given up"
    assert ear.state == three.ears[leader].state
    assert list(tmp_path.glob(f"{wrong}.differs-*"))


def test_an_entry_that_cannot_be_applied_is_counted_and_the_next_one_is(make: MakeLoopback) -> None:
    def apply(state: tuple[str, ...], frame: bytes) -> tuple[str, ...]:
        if frame == b"poison":
            raise ZeroDivisionError("a mistake")
        return (*state, frame.decode())

    alone = make(1)
    alone.applies["n1"] = apply
    alone.start()
    alone.commit("n1", "a")
    assert alone.workers["n1"].propose(b"poison")
    alone.commit("n1", "b")
    ear = alone.ears["n1"]
    ear.wait(lambda: ear.has(RaftCounters, failed_frames=1))

    assert ear.state == ("a", "b")
    assert ear.has(RaftCounters, failed_frames=0, voters=("n1",))


def test_pickle_bombs_and_garbage_on_the_raft_port_do_nothing(
    make: MakeLoopback, tmp_path: Path
) -> None:
    pair = make(2)
    pair.start()
    leader = pair.leader()
    bomb = pickle.dumps(Bomb(tmp_path / "the bomb went off"), 2)
    with zmq.Context() as context, context.socket(zmq.DEALER) as attacker:
        attacker.linger = 500
        attacker.routing_id = b"stranger"
        attacker.connect(f"tcp://127.0.0.1:{pair.ports[leader]}")
        for data in (bomb, b"\x00" + bomb, b"", b"\x81" * 100_000, os.urandom(1000)):
            attacker.send(data)
            attacker.send_multipart([data, data])
    with socket.create_connection(("127.0.0.1", pair.ports[leader])) as raw:
        raw.sendall(os.urandom(64) + bomb)
    pair.commit("n1", "still alive")
    pair.commit("n2", "both of them")

    assert not (tmp_path / "the bomb went off").exists()


def test_a_pickle_bomb_from_a_peer_is_refused(make: MakeLoopback, tmp_path: Path) -> None:
    alone = make(2)
    alone.start("n1")
    bomb = pickle.dumps(Bomb(tmp_path / "the bomb went off"), 2)
    with zmq.Context() as context, context.socket(zmq.DEALER) as attacker:
        attacker.linger = 500
        attacker.routing_id = b"n2"  # on loopback without keys, a name is the only credential
        attacker.connect(f"tcp://127.0.0.1:{alone.ports['n1']}")
        attacker.send(bomb)
    ear = alone.ears["n1"]
    ear.wait(lambda: ear.has(RaftCounters, refused=1))
    alone.start("n2")
    alone.commit("n1", "still alive")

    assert not (tmp_path / "the bomb went off").exists()


def test_every_version_of_a_burst_is_delivered(make: MakeLoopback) -> None:
    """As when the leader of 300 nodes dies, and each repeats its report during the election."""
    alone = make(1)
    alone.applies["n1"] = lambda state, frame: tuple(dict.fromkeys((*state, frame.decode())))
    alone.start()
    alone.barrier("n1", "ready")
    for number in range(450):
        assert alone.workers["n1"].propose(b"%d" % (number % 150))
    alone.barrier("n1", "end")

    versions = {len(e.state) for e in alone.ears["n1"].events if isinstance(e, Applied)}
    assert versions >= set(range(1, 151))


@pytest.mark.parametrize("by", ["its hello", "the map"])
def test_a_member_that_has_moved_is_found(make: MakeLoopback, by: str) -> None:
    """Of two voters, so that nothing can be decided without it."""
    cluster = make(2, fsync=False)
    cluster.start()
    cluster.commit("n1", "before")
    cluster.stop("n2")
    (cluster.ports["n2"],) = free_ports(1)
    address = f"127.0.0.1:{cluster.ports['n2']}"
    if by == "the map":
        cluster.workers["n1"].use_addresses((("n2", ".1:5"), ("n2", address)))
    else:
        cluster.options["advertised"] = address
    cluster.start("n2")
    cluster.commit("n2", "after")
