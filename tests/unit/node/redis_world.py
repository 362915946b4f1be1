"""Redis commands against a shard core, without a socket or a clock."""

from __future__ import annotations

import math

import hiredis

from tiercluster.cluster.client.session.operations import Operation
from tiercluster.cluster.protocol.routing import Router
from tiercluster.node.redis.lane import Lane, Run
from tiercluster.node.redis.talk import Here, Talk

from .core_world import ALONE, CoreWorld


class RedisWorld:
    """One connection. With ``is_slow`` operations wait until `finish`."""

    def __init__(self) -> None:
        self.core = CoreWorld(ALONE, peers=())
        self.here = Here("n1", router=Router(ALONE), wall=1000.0)
        self.talk = Talk(1, self.here)
        self.lane = Lane(self.talk, self)
        self.is_slow = False
        self.waiting: list[Run] = []
        self.put_offs: list[Run] = []
        self.steps_left = math.inf  # in this turn
        self._last_rid = 0

    def ask(self, operation: Operation, run: Run) -> bool:
        if self.is_slow:
            self.waiting.append(run)
            return False
        self._carry_out(operation)
        return True

    def has_time(self) -> bool:
        self.steps_left -= 1
        return self.steps_left >= 0

    def put_off(self, run: Run) -> None:
        self.put_offs.append(run)

    def _carry_out(self, operation: Operation) -> None:
        part = tuple(range(len(operation.keys)))
        fields, body = operation.build_request(part)
        self._last_rid += 1
        reply = self.core.ask(self._last_rid, fields, body)
        operation.router = self.here.router
        operation.read_reply(part, reply)

    def finish(self, index: int = 0) -> None:
        """Carry out one of the operations that wait."""
        run = self.waiting.pop(index)
        assert run.operation is not None
        self._carry_out(run.operation)
        self.lane.resume(run)

    def send(self, command: str) -> None:
        self.lane.take([word.encode() for word in command.split()])

    def answers(self) -> list[object]:
        """The answers since the last call, with bytes decoded to text."""
        reader = hiredis.Reader(encoding="latin-1")
        while output := self.lane.take_output():
            reader.feed(output)
        found: list[object] = []
        while (answer := reader.gets()) is not False:
            found.append(answer)
        assert not reader.has_data()
        return found

    def play(self, command: str) -> object:
        self.send(command)
        (answer,) = self.answers()
        return answer
