"""Carries out the scripts of calls on entries in memory, one step at a time, on a clock that tests
move."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from tiercluster.cluster.client.calls.on_error import Swallowed
from tiercluster.cluster.client.calls.scripts import Api
from tiercluster.cluster.client.calls.steps import Make, Pause, Script, Step
from tiercluster.cluster.client.options import make_options
from tiercluster.cluster.client.session.operations import (
    DeleteOp,
    GetOp,
    IncrOp,
    LockOp,
    PeekOp,
    StoreOp,
    TouchOp,
)
from tiercluster.cluster.protocol.keys import Space
from tiercluster.cluster.protocol.messages import Counter, Mode


@dataclass(slots=True)
class Entry:
    data: bytes
    flags: int
    version: int
    ends: float


class Memory:
    """``steps``: the steps carried out; ``fails``: the error of the next operations of a kind."""

    def __init__(self, on_error: str = "raise") -> None:
        options = make_options("h:1", "", None, "cbor", 1.0, on_error, 0)
        self.api = Api(options, Space(b""), Swallowed())
        self.now = 100.0
        self.entries: dict[bytes, Entry] = {}
        self.steps: list[Step] = []
        self.fails: dict[type, Exception] = {}
        self._version = 0

    def run(self, script: Script[Any]) -> Any:
        """To its end."""
        going = Going(self, script)
        while not going.is_done:
            going.step()
        return going.result

    def carry_out(self, step: Step) -> Any:
        self.steps.append(step)
        if type(step) in self.fails:
            raise self.fails[type(step)]
        match step:
            case Make():
                return step.function()
            case Pause():
                self.now += step.seconds
            case StoreOp():
                step.versions = [self._store(step, at) for at in range(len(step.keys))]
            case LockOp():
                step.answers = [self._lock(step)]
            case GetOp():
                self._get(step)
            case DeleteOp():
                step.found = [self._delete(key, step.version) for key in step.keys]
            case IncrOp():
                step.counter = self._incr(step)
            case PeekOp():
                found = [self._live(key) for key in step.keys]
                step.versions = [entry.version if entry else 0 for entry in found]
                step.ttls = [entry.ends - self.now if entry else None for entry in found]
                step.flags = bytearray(entry.flags if entry else 0 for entry in found)
            case TouchOp():
                found = [self._live(key) for key in step.keys]
                for at, entry in enumerate(found):
                    if entry is not None:
                        entry.ends = self._end(step.ttls[at] if step.ttls else step.ttl)
                step.found = [entry is not None for entry in found]
            case _:
                raise AssertionError(step)
        return None

    def _end(self, ttl: float | None) -> float:
        return float("inf") if ttl is None else self.now + ttl

    def _live(self, key: bytes) -> Entry | None:
        entry = self.entries.get(key)
        return entry if entry is not None and entry.ends > self.now else None

    def _put(self, key: bytes, data: bytes, flags: int, ends: float) -> int:
        self._version += 1
        self.entries[key] = Entry(data, flags, self._version, ends)
        return self._version

    def _store(self, step: StoreOp, at: int) -> int:
        key, old = step.keys[at], self._live(step.keys[at])
        if step.mode is Mode.ADD and old is not None:
            return 0
        if step.mode is Mode.CAS and (old is None or old.version != step.expected):
            return 0
        ends = self._end(step.ttls[at] if step.ttls else step.ttl)
        return self._put(key, step.datas[at], step.flags[at], ends)

    def _lock(self, step: LockOp) -> int:
        """Only takes and releases."""
        key, holder, old = step.keys[0], step.claims[0][:8], self._live(step.keys[0])
        if step.mode is Mode.ADD:
            return 0 if old else self._put(key, holder, 0, self._end(step.ttls[0]))
        return self.entries.pop(key).version if old and old.data == holder else 0

    def _get(self, step: GetOp) -> None:
        for at, key in enumerate(step.keys):
            entry = self._live(key)
            step.datas[at] = entry.data if entry else None
            step.flags[at] = entry.flags if entry else 0
            if entry and step.meta:
                ttl = None if entry.ends == float("inf") else entry.ends - self.now
                step._metas[at] = entry.version, ttl, 0

    def _delete(self, key: bytes, version: int | None) -> bool:
        entry = self._live(key)
        if entry is None or version not in (None, entry.version):
            return False
        del self.entries[key]
        return True

    def _incr(self, step: IncrOp) -> Counter:
        fields, entry = step.fields, self._live(step.fields.key)
        if entry is None and fields.initial is None:
            return Counter(False, True, 0, 0)
        value = (int(entry.data) if entry else fields.initial or 0) + fields.delta
        if fields.most is not None and value > fields.most:
            return Counter(True, True, value, 0)
        ends = entry.ends if entry else self._end(fields.ttl)
        return Counter(True, True, value, self._put(fields.key, b"%d" % value, 0, ends))


class Going:
    """A script that is carried out step by step, among others. ``result`` may be an exception only
    if the script returned one; errors are raised."""

    def __init__(self, memory: Memory, script: Script[Any]) -> None:
        self._memory, self._script = memory, script
        self._answer: Any = None
        self.is_done = False
        self.result: Any = None

    def step(self) -> None:
        assert not self.is_done, "the script has ended"
        try:
            if isinstance(self._answer, _Raised):
                step = self._script.throw(self._answer.error)
            else:
                step = self._script.send(self._answer)
        except StopIteration as stop:
            self.is_done, self.result = True, stop.value
            return
        try:
            self._answer = self._memory.carry_out(step)
        except Exception as error:  # noqa: BLE001 - it is the script's
            self._answer = _Raised(error)


@dataclass(frozen=True, slots=True)
class _Raised:
    error: Exception
