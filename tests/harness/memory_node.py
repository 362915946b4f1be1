"""Runs the scripts of calls on one node in memory, step by step, on a clock that tests move."""

from __future__ import annotations

import heapq
import itertools
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any, NamedTuple

from tests.harness.options import cluster_options
from tiercluster.cluster.protocol.messages import Delete, Peek, Peeked, Status
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.operations import MapOp, build_request, read_reply
from tiercluster.errors import DeadlineExceeded
from tiercluster.operations.operations import Operation
from tiercluster.operations.steps import Compute, Pause, Procedure, Step
from tiercluster.procedures.api import Api
from tiercluster.procedures.failures import Swallowed
from tiercluster.values.keys import LOCKS_MARK, Space

from .memory_cluster import MemoryCluster, joined


def calls(on_error: str = "raise", timeout: float = 1.0) -> Api:
    """Return the `Api` of a new client."""
    options = cluster_options("", None, "cbor", timeout, on_error)
    return Api(options, Space(b""), Swallowed())


class Entry(NamedTuple):
    """The version and expiry time of a stored entry."""

    version: int
    ends: float | None


@dataclass(frozen=True, slots=True)
class Takes:
    """The result or exception of a function called there, and how long it takes."""

    seconds: float
    result: Any


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a script, and when the script ended."""

    at: float
    result: Any


class Memory:
    """One client and one node in memory, with faults that a test can set.

    Attributes:
        steps: The steps carried out.
        made: The results of the functions called.
        fails: The error for the next operations of each kind.
        late_s: The delay of answers.
        is_silent: In `run_all`, no answers come.
        silent_kinds: The kinds of operations that get no answer.
    """

    def __init__(self, on_error: str = "raise") -> None:
        self.api = calls(on_error)
        self.now = 100.0
        self.cluster = MemoryCluster([joined("n1")], lambda: self.now)
        self.steps: list[Step] = []
        self.made: list[Any] = []
        self.fails: dict[type, Exception] = {}
        self.late_s = 0.0
        self.is_silent = False
        self.silent_kinds: tuple[type, ...] = ()
        self._keys: dict[bytes, None] = {}  # all that were ever named

    @property
    def entries(self) -> dict[bytes, Entry]:
        """All that the node has, by encoded key: values, tokens of tags, claims and locks."""
        found = {}
        for key in self._keys:
            peeked = self.cluster["n1"].ask(Peek((key,))).fields
            assert isinstance(peeked, Peeked)
            (version,) = peeked.versions
            (ttl,) = peeked.ttls
            if version > 0:
                found[key] = Entry(version, None if ttl is None else round(self.now + ttl, 6))
        return found

    @property
    def locks(self) -> dict[bytes, Entry]:
        return {key: entry for key, entry in self.entries.items() if key.startswith(LOCKS_MARK, 1)}

    def evict(self, *keys: bytes) -> None:
        for key in keys:
            self.cluster["n1"].ask(Delete((key,)))

    def carry_out(self, step: Step) -> Any:
        self.steps.append(step)
        if type(step) in self.fails:
            raise self.fails[type(step)]
        result = None
        match step:
            case Compute():
                self.made.append(result := step.function())
            case Pause():
                self.now += step.seconds
            case MapOp():
                step.router = Router(self.cluster.map)
            case _:
                self._send(step)
        self.now += self.late_s
        return result

    def _send(self, operation: Operation) -> None:
        operation.until = min(operation.until, self.now + self.api.options.timeout)
        operation.router = Router(self.cluster.map)
        operation.store_id = self.cluster.map.identity
        self._keys |= dict.fromkeys(operation.keys)
        part = tuple(range(len(operation.keys)))
        while part:
            reply = self.cluster["n1"].ask(*build_request(operation, part))
            assert reply.status is Status.OK, reply
            part = read_reply(operation, part, reply)

    def run(self, procedure: Procedure[Any], answer: Any = None) -> Any:
        """Run a script to its end; ``answer`` is that of the step that it waits for, if any."""
        going = Going(self, procedure, answer)
        while not going.is_done:
            going.step()
        return going.result

    def run_all(self, procedures: list[Procedure[Any]], timeout: float = 1.0) -> list[Outcome]:
        """Run all scripts concurrently; their functions return `Takes`."""
        order = itertools.count()
        outcomes = dict[int, Outcome]()
        waiting: list[Any] = [(self.now, next(order), i, None) for i in range(len(procedures))]
        contexts = [copy_context() for _ in procedures]  # as each thread or task has its own
        while waiting:
            self.now, _, index, answer = heapq.heappop(waiting)
            procedure = procedures[index]
            try:
                is_raised = isinstance(answer, BaseException)
                step = contexts[index].run(procedure.throw if is_raised else procedure.send, answer)
            except StopIteration as stop:
                outcomes[index] = Outcome(self.now, stop.value)
            except BaseException as error:  # noqa: BLE001 - it is what came of it
                outcomes[index] = Outcome(self.now, error)
            else:
                takes = self._begin(step, timeout)
                heapq.heappush(
                    waiting, (self.now + takes.seconds, next(order), index, takes.result)
                )
        return [outcomes[index] for index in range(len(procedures))]

    def _begin(self, step: Step, timeout: float) -> Takes:
        if isinstance(step, Pause):
            return Takes(step.seconds, None)
        if isinstance(step, Operation) and (self.is_silent or type(step) in self.silent_kinds):
            return Takes(max(min(timeout, step.until - self.now), 0.0), DeadlineExceeded("silent"))
        return self.carry_out(step) or Takes(0.001, None)


class Going:
    """A script that is carried out step by step, among others.

    ``result`` may be an exception only if the script returned one; errors are raised.
    """

    def __init__(self, memory: Memory, procedure: Procedure[Any], answer: Any = None) -> None:
        self._memory = memory
        self._procedure = procedure
        self._answer = answer
        self._context = copy_context()
        self.is_done = False
        self.result: Any = None

    def step(self) -> None:
        self._context.run(self._step)

    def _step(self) -> None:
        assert not self.is_done, "the script has ended"
        try:
            if isinstance(self._answer, _Raised):
                step = self._procedure.throw(self._answer.error)
            else:
                step = self._procedure.send(self._answer)
        except StopIteration as stop:
            self.is_done = True
            self.result = stop.value
            return
        try:
            self._answer = self._memory.carry_out(step)
        except Exception as error:  # noqa: BLE001 - it is the script's
            self._answer = _Raised(error)


@dataclass(frozen=True, slots=True)
class _Raised:
    error: Exception
