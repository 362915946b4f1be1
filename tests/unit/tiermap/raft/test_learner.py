"""A learner finds out, on real sockets, whether it could vote."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from tiercluster.node.workers.raft_learner import Learner
from tiercluster.node.workers.raft_worker import RaftWorker
from tiercluster.tiermap.raft import LearnerStatus, RaftCounters, RaftSettings

from .loopback import APPLICATION, Ear, Loopback, with_keys

MakeLoopback = Callable[..., Loopback]


@contextmanager
def learning(settings: RaftSettings) -> Iterator[Ear]:
    ear = Ear()
    learner = Learner(settings, 7, ear, lambda: None)
    learner.start()
    try:
        yield ear
    finally:
        learner.stop()
        learner.join()


def test_a_learner_whose_key_was_refused_is_answered_once_the_voter_knows_it(
    make: MakeLoopback,
) -> None:
    pair = with_keys(make(2, fsync=False))
    keys, told = pair.keys["n1"], Ear()
    alone = replace(pair.settings("n1"), peers=(), keys=replace(keys, peers=()))
    voter = pair.workers["n1"] = RaftWorker(alone, APPLICATION, told)
    voter.start()
    with learning(pair.settings("n2")) as ear:
        told.wait(lambda: any(isinstance(e, RaftCounters) and e.denied for e in told.events))
        assert not ear.has(LearnerStatus, voters=("n1",))
        voter.use_keys(keys)
        voter.use_learner("n2", pair.settings("n2").raft_address)
        ear.wait(lambda: ear.has(LearnerStatus, since=7, voters=("n1",)))


@pytest.mark.parametrize("problem", ["cannot listen", "cannot write"])
def test_a_learner_reports_a_port_or_a_disk_that_it_cannot_use(
    make: MakeLoopback, problem: str
) -> None:
    pair = make(2, fsync=False)
    settings = pair.settings("n2")
    if problem == "cannot write":
        settings = replace(settings, directory=pair.path / "gone" / "raft")
    with socket.create_server(("127.0.0.1", pair.ports["n2"])), learning(settings) as ear:
        ear.wait(
            lambda: any(isinstance(e, LearnerStatus) and problem in e.problem for e in ear.events)
        )
