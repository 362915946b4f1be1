"""A write that asks a node for room waits for as long as the node tells it to."""

from __future__ import annotations

from tiercluster.cluster.protocol.messages import Refusal, Status
from tiercluster.cluster.session.attempt import MAX_SHED, Sent, Subcall

from .attempt_world import KEYS, AttemptUnderTest, incr, owner_of, world_of

OWNER = owner_of(KEYS[0])


def ask_for_room(world: AttemptUnderTest, answer: Status) -> Subcall:
    world.now += 0.25
    world.last_rid += 1
    (subcall,) = world.attempt.step(world.now, world.router, world.epochs.get)
    sent = Sent(OWNER, world.last_rid, link_epoch=1, stamp=0, large_bytes=2**20, is_asking=True)
    world.attempt.note_sent(subcall, sent, world.now)
    world.answer(subcall, answer, Refusal(""))
    return subcall


def test_waiting_for_room_uses_up_neither_the_timeout_nor_retries() -> None:
    world = world_of(incr(), deadline=1.0)
    for _ in range(10 * MAX_SHED):
        ask_for_room(world, Status.SHED)
    assert world.attempt.error is None
    assert world.attempt.retries == 0


def test_the_write_names_its_reservation_and_brings_its_body() -> None:
    world = world_of(incr())
    ask_for_room(world, Status.PROCEED)
    (subcall,) = world.attempt.step(world.now, world.router, world.epochs.get)
    assert subcall.room_at == (OWNER, world.last_rid)
    assert subcall.body_at == (None, 0)
