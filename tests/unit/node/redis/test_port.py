"""The Redis port with operations that this node's own core does not carry out at once."""

from __future__ import annotations

from collections import Counter
from typing import Any
from unittest.mock import Mock

import pytest

from tests.unit.node.redis_world import RedisWorld
from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    Kind,
    Mode,
    Peek,
    Peeked,
    Refusal,
    Reply,
    Request,
    Status,
    Values,
)
from tiercluster.cluster.session.attempt import Attempt
from tiercluster.cluster.session.session import Session
from tiercluster.errors import DeadlineExceeded, SerializationError, Unavailable
from tiercluster.node.redis.command_queue import Run
from tiercluster.node.redis.long_work import SLICE_KEYS
from tiercluster.node.redis.port import CALL_S, RedisPort
from tiercluster.store.operations import DeleteOp, GetOp, Incr, IncrOp, Operation, StoreOp

KEY = b"\0k"


class _Session(Session):
    """Keeps its attempts, and sends nothing."""

    def __init__(self) -> None:
        super().__init__(Mock(), ("a:1",), None, opened=lambda link: None)
        self.begun: list[Attempt] = []

    def begin(self, *args: Any, **options: Any) -> Attempt:
        self.begun.append(super().begin(*args, **options))
        return self.begun[-1]

    def pump_or_fail(self, *args: Any, **options: Any) -> None:
        pass


class World:
    """A port whose core records its requests, and answers at once if there is a ``status``."""

    def __init__(self) -> None:
        self.now = 100.0
        self.takes_s = 0.0  # for each request
        self.status: Status | None = None
        self.requests: list[Request] = []
        self.served_at: list[float] = []
        self.session = _Session()
        self.port = RedisPort(
            RedisWorld().server, self._serve, self.session, lambda: self.now, Counter()
        )
        self.executor = self.port.executor
        self.flush = Mock()
        self.queue = self.port.connect("client:1", self.flush)
        self.port.time_slice.renew()

    def _serve(self, identity: bytes, request: Request, now: float) -> None:
        self.requests.append(request)
        self.served_at.append(now)
        self.now += self.takes_s
        if self.status is not None:
            assert self.answer(self.status)

    def answer(self, status: Status) -> bool:
        request = self.requests[-1]
        count = len(request.fields.keys) if isinstance(request.fields, Peek) else 1
        peeked = Peeked((5,) * count, (None,) * count, bytes(count))
        fields = peeked if status is Status.OK else Refusal("why")
        return self.port.reply_received(Reply(request.kind, request.rid, 1, 1, status, fields))

    def execute(self, operation: Operation) -> tuple[bool, Run]:
        run = Run(self.queue, None)
        return self.executor.execute(operation, run), run

    def runnable(self) -> list[Run]:
        self.executor.collect(False)
        return [self.executor.runnable.popleft() for _ in range(len(self.executor.runnable))]


@pytest.fixture
def world() -> World:
    return World()


def incr() -> IncrOp:
    return IncrOp(Incr(KEY, 1, 0, None))


def test_a_late_answer_continues_its_command_in_the_next_turn(world: World) -> None:
    world.queue.data_received(b"TTL k\r\n")
    world.port.turn(world.now, False)
    assert not world.flush.called
    assert world.answer(Status.OK)
    assert world.port.due == 0
    world.port.turn(world.now, False)
    assert world.flush.called
    assert world.queue.take_output() == b":-1\r\n"
    assert world.executor.is_idle


def test_a_command_that_has_used_up_the_time_continues_in_the_next_turn(world: World) -> None:
    world.status, world.takes_s = Status.OK, 1.0
    world.queue.data_received(b"EXISTS %b\r\n" % (b"k " * 3 * SLICE_KEYS))
    for turns in (1, 2, 3):
        world.port.turn(world.now, False)
        assert len(world.requests) == turns


def test_new_long_commands_in_every_turn_do_not_stop_an_earlier_one(world: World) -> None:
    world.status, world.takes_s = Status.OK, 1.0
    for queue in (world.queue, *(world.port.connect("client:2", Mock()) for _ in range(9))):
        world.port.time_slice.renew()
        queue.data_received(b"EXISTS %b\r\n" % (b"k " * 2 * SLICE_KEYS))
        world.port.turn(world.now, False)
    assert world.queue.take_output() == b":%d\r\n" % (2 * SLICE_KEYS)


def test_a_closed_connection_is_forgotten_while_its_command_completes(world: World) -> None:
    world.queue.data_received(b"TTL k\r\n")
    world.queue.connection_lost()
    assert not world.port.server.clients
    assert world.answer(Status.OK)
    world.port.turn(world.now, False)
    assert world.executor.is_idle
    assert not world.flush.called


def test_an_operation_is_checked_against_the_time_at_which_it_runs(world: World) -> None:
    """With the time at which the turn began, a lease that has ended since would still hold."""
    world.port.turn(world.now, False)
    world.now += 60
    world.port.time_slice.renew()
    world.queue.data_received(b"GET k\r\n")
    assert world.served_at == [world.now]
    assert world.requests[0].deadline_ms > 1000 * world.now


def test_an_operation_fails_if_the_core_does_not_answer_in_time(world: World) -> None:
    is_done, run = world.execute(incr())
    assert not is_done
    assert world.port.due == world.now + CALL_S
    world.now += CALL_S
    assert world.runnable() == [run]
    assert isinstance(run.error, DeadlineExceeded)
    assert not world.answer(Status.OK)  # too late for anybody


@pytest.mark.parametrize("status", [Status.STALE_MAP, Status.RETRY, Status.SHED, Status.DEADLINE])
def test_a_refused_write_is_forwarded_as_a_new_one(world: World, status: Status) -> None:
    world.status = status
    assert not world.execute(incr())[0]
    (attempt,) = world.session.begun
    assert attempt.subcalls[0].prior == 0


def test_the_next_owner_learns_which_write_may_have_reached_it(world: World) -> None:
    """Otherwise it would count twice."""
    world.status = Status.MOVED
    assert not world.execute(incr())[0]
    (attempt,) = world.session.begun
    assert attempt.subcalls[0].prior == world.requests[0].rid
    assert attempt.subcalls[0].node is None


def test_after_an_unknown_outcome_only_a_repeatable_write_is_forwarded(world: World) -> None:
    world.status = Status.UNKNOWN_OUTCOME
    assert not world.execute(DeleteOp((KEY,)))[0]
    is_done, run = world.execute(incr())
    assert is_done
    assert isinstance(run.error, Unavailable)


def test_a_set_with_an_unknown_outcome_is_forwarded_as_a_retry(world: World) -> None:
    world.status = Status.UNKNOWN_OUTCOME
    assert not world.execute(StoreOp(Mode.SET, [KEY], [b"v"], b"\0", None))[0]
    (attempt,) = world.session.begun
    assert attempt.subcalls[0].prior == world.requests[0].rid


def test_a_counter_beyond_its_range_is_no_failure_of_the_cluster(world: World) -> None:
    world.status = Status.BAD_REQUEST
    is_done, run = world.execute(incr())
    assert is_done
    assert isinstance(run.error, SerializationError)


def test_values_that_the_core_has_left_out_are_read_through_the_session(world: World) -> None:
    assert not world.execute(GetOp((KEY, KEY)))[0]
    values = Values((1, LEFT_OUT), b"\1\1")
    world.port.reply_received(Reply(Kind.GET, world.requests[0].rid, 1, 1, Status.OK, values, b"v"))
    assert world.runnable() == []
    assert len(world.session.begun) == 1
