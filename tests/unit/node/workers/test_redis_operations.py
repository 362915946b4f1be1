"""Operations that this node's own core does not carry out at once."""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest
import zmq

from tests.unit.node.redis_world import RedisWorld
from tiercluster.cluster.client.session.operations import DeleteOp, IncrOp, Operation, PeekOp
from tiercluster.cluster.errors import DeadlineExceeded, SerializationError, Unavailable
from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    Incr,
    Kind,
    Peeked,
    Refusal,
    Reply,
    Request,
    Status,
    Values,
)
from tiercluster.node.redis.changes import BoundedRead
from tiercluster.node.redis.lane import Run
from tiercluster.node.redis.tracking import Tracker
from tiercluster.node.workers.redis_operations import CALL_S, Operations

KEY = b"\0k"


class Core:
    """Records its requests; answers at once with ``status``, if there is one."""

    def __init__(self) -> None:
        self.status: Status | None = None
        self.asked: list[Request] = []
        self.operations: Operations | None = None

    def request(self, identity: bytes, request: Request, now: float) -> None:
        self.asked.append(request)
        if self.status is not None:
            self.answer(self.status)

    def answer(self, status: Status) -> None:
        request = self.asked[-1]
        fields = Peeked((5,), (None,), b"\0") if status is Status.OK else Refusal("why")
        assert self.operations is not None
        assert self.operations.answered(Reply(request.kind, request.rid, 1, 1, status, fields))


@pytest.fixture
def core() -> Core:
    return Core()


@pytest.fixture
def silent() -> Iterator[str]:
    """An address that never answers. One that refuses would end an attempt, sooner or later."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture
def operations(core: Core, silent: str) -> Iterator[Operations]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    here = RedisWorld().here
    core.operations = made = Operations(
        context,
        zmq.Poller(),
        silent,
        None,
        core,
        here,
        Tracker(lambda number, push: None),
        lambda: made.now,
        lambda: True,
    )
    made.now = 100.0
    yield made
    made.close()
    context.destroy(0)


def run_of(operation: Operation) -> Run:
    run = Run(RedisWorld().lane, None)
    run.operation = operation
    return run


def incr() -> IncrOp:
    return IncrOp(Incr(KEY, 1, 0, None))


def test_an_answer_that_comes_later_lets_the_command_go_on(
    core: Core, operations: Operations
) -> None:
    run = run_of(operation := PeekOp((KEY,)))
    assert not operations.ask(operation, run)
    assert operations.turn(False) == []
    core.answer(Status.OK)
    assert operations.due == 0
    assert operations.turn(False) == [run]
    assert operation.versions == [5]
    assert operations.is_idle


def test_an_answer_that_never_comes_is_given_up(core: Core, operations: Operations) -> None:
    run = run_of(operation := incr())
    assert not operations.ask(operation, run)
    assert operations.due == operations.now + CALL_S
    operations.now += CALL_S
    assert operations.turn(False) == [run]
    assert isinstance(run.error, DeadlineExceeded)
    with pytest.raises(AssertionError):
        core.answer(Status.OK)  # too late for anybody


@pytest.mark.parametrize("status", [Status.STALE_MAP, Status.RETRY, Status.SHED, Status.DEADLINE])
def test_what_was_not_applied_here_is_asked_of_the_cluster(
    core: Core, operations: Operations, status: Status
) -> None:
    core.status = status
    assert not operations.ask(incr(), run_of(incr()))
    ((attempt, _),) = operations._attempts.values()
    assert attempt.asks[0].prior == 0


def test_the_next_owner_learns_which_write_may_have_reached_it(
    core: Core, operations: Operations
) -> None:
    """Otherwise it would count twice."""
    core.status = Status.MOVED
    assert not operations.ask(incr(), run_of(incr()))
    ((attempt, _),) = operations._attempts.values()
    assert attempt.asks[0].prior == core.asked[0].rid
    assert attempt.asks[0].node is None


def test_only_what_may_be_repeated_is_repeated_if_its_outcome_is_unknown(
    core: Core, operations: Operations
) -> None:
    core.status = Status.UNKNOWN_OUTCOME
    delete, count = DeleteOp((KEY,)), incr()
    assert not operations.ask(delete, run_of(delete))
    run = run_of(count)
    assert operations.ask(count, run)
    assert isinstance(run.error, Unavailable)


def test_a_counter_beyond_its_range_is_no_failure_of_the_cluster(
    core: Core, operations: Operations
) -> None:
    core.status = Status.BAD_REQUEST
    run = run_of(operation := incr())
    assert operations.ask(operation, run)
    assert isinstance(run.error, SerializationError)


def test_values_that_the_core_has_left_out_are_asked_for_again(
    core: Core, operations: Operations
) -> None:
    run = run_of(operation := BoundedRead((KEY, KEY)))
    assert not operations.ask(operation, run)
    values = Values((1, LEFT_OUT), b"\1\1")
    operations.answered(Reply(Kind.GET, core.asked[0].rid, 1, 1, Status.OK, values, b"v"))
    assert operations.turn(False) == []
    assert len(operations._attempts) == 1
