"""Redis commands against a shard core, without a socket or a clock."""

from __future__ import annotations

import math
from collections import deque
from itertools import count

import hiredis

from tiercluster.cluster.protocol.messages import Status
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.operations import build_request, kind_of, read_reply
from tiercluster.node.redis.command_queue import CommandQueue, Run
from tiercluster.node.redis.resp import encode
from tiercluster.node.redis.state import ClientState, ServerState
from tiercluster.store.operations import Operation

from .core_world import ALONE, CoreWorld

TRIES = 5  # of an operation that the core puts off
_RIDS = count(1000)


class RedisWorld:
    """One connection. With ``is_slow`` operations wait until `finish`."""

    def __init__(self, core: CoreWorld | None = None) -> None:
        self.core = core or CoreWorld(ALONE, peers=())
        self.server = ServerState("n1", lambda: 1000.0, router=Router(ALONE))
        self.client = ClientState(1, self.server)
        self.queue = CommandQueue(self.client, self, lambda client_id: None)
        self._unread: deque[bytes] = deque()
        self.is_slow = False
        self.waiting: list[Run] = []
        self.deferred: list[Run] = []
        self.steps_left = math.inf  # in this turn

    def execute(self, operation: Operation, run: Run) -> bool:
        if self.is_slow:
            self.waiting.append(run)
            return False
        self._carry_out(operation)
        return True

    def has_time(self) -> bool:
        self.steps_left -= 1
        return self.steps_left >= 0

    def defer(self, run: Run) -> None:
        self.deferred.append(run)

    def _carry_out(self, operation: Operation) -> None:
        part = tuple(range(len(operation.keys)))
        fields, body = build_request(operation, part)
        for _ in range(TRIES):
            reply = self.core.ask(next(_RIDS), fields, body, kind=kind_of(operation))
            if reply.status is not Status.RETRY:
                break
        operation.router = self.server.router
        read_reply(operation, part, reply)

    def finish(self, index: int = 0) -> None:
        """Carry out one of the operations that wait."""
        run = self.waiting.pop(index)
        assert run.operation is not None
        self._carry_out(run.operation)
        self.queue.continue_run(run)
        self._read()

    def send(self, command: str | list[str]) -> None:
        words = command.split() if isinstance(command, str) else command
        self._unread.append(encode([word.encode() for word in words]))
        self._read()

    def resume(self) -> None:
        self.queue.resume()
        self._read()

    def continue_deferred(self) -> None:
        """Unless the steps of the turn are limited."""
        while self.deferred and self.steps_left == math.inf:
            self.queue.continue_run(self.deferred.pop(0))

    def _read(self) -> None:
        while self._unread and self.queue.wants_input:
            self.queue.data_received(self._unread.popleft())

    def answers(self) -> list[object]:
        """The answers since the last call, with bytes decoded to text."""
        reader = hiredis.Reader(encoding="latin-1")
        while output := self.queue.take_output():
            reader.feed(output)
        found: list[object] = []
        while (answer := reader.gets()) is not False:
            found.append(answer)
        assert not reader.has_data()
        return found

    def play(self, command: str | list[str]) -> object:
        self.send(command)
        self.continue_deferred()
        (answer,) = self.answers()
        return answer

    def batch(self, *commands: str | list[str]) -> object:
        """The answer to EXEC."""
        for command in ("MULTI", *commands):
            self.play(command)
        return self.play("EXEC")
