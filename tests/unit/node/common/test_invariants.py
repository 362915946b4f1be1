"""A corrupted core raises, whatever Python's flags; a peer's nonsense corrupts nothing."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace

import pytest

from tests.unit.node.peers.replication.sender_world import ALL, DONE, SenderUnderTest
from tests.unit.node.shard_world import settings
from tiercluster.cluster.protocol.messages import Confirmed, Kind
from tiercluster.node.common.effects import Origin, Outbox
from tiercluster.node.common.invariants import InvariantError
from tiercluster.node.peers.membership.serving_lease import ServingLease
from tiercluster.node.peers.replication.stream import HeldAnswer, HeldAnswers, Stream


def test_an_invariant_is_checked_under_python_o() -> None:
    code = "from tiercluster.node.common.invariants import require; require(False, 'epochs rise')"
    ran = subprocess.run([sys.executable, "-Oc", code], capture_output=True, text=True, check=False)
    assert "InvariantError: epochs rise" in ran.stderr


@pytest.mark.parametrize(("field", "text"), [("seq", "without gaps"), ("size", "no bytes")])
def test_a_stream_notices_that_its_counts_are_wrong(field: str, text: str) -> None:
    stream = Stream("n2", "i2", 1, 0.0)
    stream.message(0.0)
    setattr(stream, field, 7)
    with pytest.raises(InvariantError, match=text):
        stream.confirm(Confirmed("i2", 1, 1, ""), 0.0)


def test_a_message_cannot_count_twice_for_an_answer() -> None:
    answers, waiting = HeldAnswers(Outbox()), list[HeldAnswer]()
    answers.hold(Origin(b"me", 1, Kind.STORE), DONE, [waiting])
    answers.count_confirmation(waiting)
    with pytest.raises(InvariantError, match="counts once"):
        answers.count_confirmation(waiting)


def test_a_lease_that_nobody_has_clamped_is_not_taken() -> None:
    with pytest.raises(InvariantError, match="maximum"):
        ServingLease(settings().detector).pong("n2", 1.0, 3600.0, 1, 1.0, True)


@pytest.mark.parametrize("applied", [-1, 0, 2, 2**62])
def test_no_confirmation_of_a_peer_breaks_an_invariant(applied: int) -> None:
    world = SenderUnderTest()
    key = world.key_to("n2")
    for version in (2, 3):
        world.put(key)
        world.hold(key, rid=version)
        message = world.flush()[-1]
        world.confirm(message, applied)
        world.confirm(message, applied)
        world.use(replace(ALL, version=version))
    world.confirm(message)
    assert world.released() == [(2, True), (3, True)]
