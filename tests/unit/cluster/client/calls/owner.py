"""Answers the scripts of calls as the owner of all keys would, on a clock that they move."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from tiercluster.cluster.client.calls.on_error import Swallowed
from tiercluster.cluster.client.calls.scripts import Api
from tiercluster.cluster.client.calls.steps import Make, Pause, Script
from tiercluster.cluster.client.options import make_options
from tiercluster.cluster.client.session.operations import (
    DeleteOp,
    GetOp,
    LockOp,
    OnceStoreOp,
    Operation,
    PeekOp,
    StoreOp,
)
from tiercluster.cluster.errors import DeadlineExceeded
from tiercluster.cluster.protocol.keys import Space
from tiercluster.cluster.protocol.messages import CLAIM, Mode


def calls(on_error: str = "raise", timeout: float = 1.0) -> Api:
    options = make_options("127.0.0.1:1", "", None, "cbor", timeout, on_error, 0)
    return Api(options, Space(b""), Swallowed())


@dataclass(frozen=True, slots=True)
class Takes:
    """The result or exception of a function called there, and how long it takes."""

    seconds: float
    result: Any


@dataclass(frozen=True, slots=True)
class Outcome:
    at: float
    result: Any


class Owner:
    """``late_s``: how late its answers come; ``is_dead``: none come."""

    def __init__(self) -> None:
        self.now = 100.0
        self.late_s = 0.0
        self.is_dead = False
        self.held: dict[bytes, tuple[int, float]] = {}  # version and end of each lease
        self.holders: dict[bytes, int] = {}
        self.takes_back = False  # as after a crash
        self.store: dict[bytes, tuple[bytes, int]] = {}
        self.versions = 0
        self.made: list[Any] = []
        self.deleted: list[bytes] = []

    def answer(self, step: Any) -> None:
        match step:
            case LockOp():
                step.sends += 1
                step.until = min(step.until, self.now + 1.0)
                step.answers = [self._lock(step, at) for at in range(len(step.keys))]
            case OnceStoreOp():
                self._lease(step)
            case StoreOp():
                self.store[step.keys[0]] = step.datas[0], step.flags[0]
                step.versions = [1]
            case GetOp():
                found = [self.store.get(key, (None, 0)) for key in step.keys]
                step.datas = [data for data, _ in found]
                step.flags = bytearray([flags for _, flags in found])
            case PeekOp():
                step.versions = [self._holder(key) for key in step.keys]
            case DeleteOp():
                step.found = [self._holder(step.keys[0]) == step.version]
                if step.found[0]:
                    self.deleted.append(step.keys[0])
                    del self.held[step.keys[0]]
            case Make():
                self.made.append(step.function())
            case Pause(seconds):
                self.now += seconds
        self.now += self.late_s

    def _holder(self, key: bytes) -> int:
        version, end = self.held.get(key, (0, 0.0))
        return version if end > self.now else 0

    def _lock(self, step: LockOp, at: int) -> int:
        key, ttl, version = step.keys[at], step.ttls[at], self._holder(step.keys[at])
        holder, fence, may_put_back = CLAIM.unpack(step.claims[at])
        if step.mode is not Mode.REPLACE:
            if version != step.expected:
                return 0
            self.versions = fence = self.versions + 1
        elif version and self.holders.get(key) == holder:
            if not ttl:
                self.deleted.append(key)
                del self.held[key]
            return version
        elif version or not (may_put_back and self.takes_back):
            return 0
        self.held[key], self.holders[key] = (fence, self.now + ttl), holder
        return fence

    def _lease(self, add: OnceStoreOp) -> None:
        key = add.keys[0]
        if not self._holder(key):
            self.versions += 1
            self.held[key] = self.versions, self.now + (add.ttl or 0.0)
            add.versions = [self.versions]

    def run(self, script: Any, result: Any = None) -> Any:
        """Run a script to its end; ``result`` is that of the step that it waits for."""
        try:
            while True:
                step = script.send(result)
                self.answer(step)
                result = self.made[-1] if isinstance(step, Make) else None
        except StopIteration as end:
            return end.value

    def run_all(self, scripts: list[Script[Any]], timeout: float = 1.0) -> list[Outcome]:
        """Run all scripts concurrently; their makers are `Takes`."""
        order, outcomes = itertools.count(), dict[int, Outcome]()
        waiting: list[Any] = [(self.now, next(order), i, None) for i in range(len(scripts))]
        while waiting:
            self.now, _, index, result = heapq.heappop(waiting)
            script = scripts[index]
            resume: Callable[[Any], Any] = script.send
            if isinstance(result, BaseException):
                resume = script.throw
            try:
                step = resume(result)
            except StopIteration as stop:
                outcomes[index] = Outcome(self.now, stop.value)
            except BaseException as error:  # noqa: BLE001 - it is what came of it
                outcomes[index] = Outcome(self.now, error)
            else:
                after, answer = self._carried_out(step, timeout)
                heapq.heappush(waiting, (self.now + after, next(order), index, answer))
        return [outcomes[index] for index in range(len(scripts))]

    def _carried_out(self, step: Any, timeout: float) -> tuple[float, Any]:
        """Its duration and its outcome."""
        if isinstance(step, Pause):
            return step.seconds, None
        if isinstance(step, Make):
            takes = step.function()
            self.made.append(self.now)
            return takes.seconds, takes.result
        assert isinstance(step, Operation)
        if self.is_dead:
            return max(min(timeout, step.until - self.now), 0.0), DeadlineExceeded("dead")
        self.answer(step)
        return 0.001, None
