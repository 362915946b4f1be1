"""Clients that work on the same few keys and record every result.

They write values that nobody else writes, and count on keys of their own kind. `OurCaller` has our
client, `RedisCaller` and `TransactingCaller` one of Redis; what one writes, the others read.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from functools import partial
from threading import Event
from typing import Any, NamedTuple

import redis

from tiercluster import Client

from .crew import Crew
from .history import Asked, Recorder

VALUES = [f"key{i}" for i in range(8)]
COUNTERS = [f"count{i}" for i in range(3)]
PAIRS = [(f"{{pair{i}}}a", f"{{pair{i}}}b") for i in range(2)]
COUNTER_STEP = 1_000_000  # between the values at which counters start: no count reaches the next
PAUSE_S = 0.003
LOST_S = 0.05  # between a Redis client's attempts to reconnect


def told(answer: Any) -> int | None:
    """All values are numbers; a Redis client reads their digits."""
    return None if answer is None else int(answer)


class Numbers:
    """Each is given out once, whichever client asks."""

    def __init__(self, client: int) -> None:
        self._client = client
        self._count = 0

    def next(self) -> int:
        self._count += 1
        return self._count * 1000 + self._client


class OurCaller:
    """Sets, gets, deletes, compares-and-sets and counts."""

    def __init__(self, addresses: str, recorder: Recorder, seed: int) -> None:
        self._client = Client(addresses, timeout=5.0)
        self._recorder = recorder
        self._rng = random.Random(f"{seed}/{recorder.client}")
        self._numbers = Numbers(recorder.client)

    def run(self, over: Event) -> None:
        with self._client:
            while not over.is_set():
                self._step()
                time.sleep(PAUSE_S)

    def _step(self) -> None:
        client, record = self._client, self._recorder.record
        key, counter = self._rng.choice(VALUES), self._rng.choice(COUNTERS)
        new = self._numbers.next()
        match self._rng.choices("rwcdin", (5, 4, 2, 1, 2, 1))[0]:
            case "r":
                record(key, "r", None, lambda: told(client.get(key)))
            case "w":
                record(key, "w", new, lambda: _stored(client.set(key, new)))
            case "d":
                record(key, "d", None, lambda: client.delete(key))
            case "c":
                self._compare_and_set(key, new)
            case "i":
                first = new * COUNTER_STEP
                record(counter, "i", (1, first), lambda: client.incr(counter, initial=first - 1))
            case _:
                record(counter, "r", None, lambda: told(client.get(counter)))

    def _compare_and_set(self, key: str, new: int) -> None:
        versions: list[int] = []

        def read() -> Any:
            item = self._client.gets(key)
            versions.extend([item.version] if item else [])
            return told(item.value) if item else None

        old = self._recorder.record(key, "r", None, read)
        if versions:
            cas = (old, new)
            self._recorder.record(key, "c", cas, lambda: self._client.cas(key, new, versions[0]))


def _stored(done: bool) -> bool:
    """A write that was refused may or may not have left the old value: unknown."""
    if not done:
        raise RuntimeError("not stored")
    return True


class Command(NamedTuple):
    """A Redis command and its operations: one that returns the old value is a read and a write."""

    words: tuple[str, ...]
    asked: tuple[Asked, ...]

    def outs(self, answer: Any) -> list[Any]:
        if isinstance(answer, Exception):
            return [answer] * len(self.asked)
        return [told(answer) if one.f in "ri" else True for one in self.asked]


class RedisCaller:
    """Sends one command, or some at once. ``client`` must not repeat them by itself: a write that
    is applied twice is none of the operations that the checker knows."""

    def __init__(
        self,
        client: Any,
        recorder: Recorder,
        seed: int,
        *,
        at_once: int = 4,
        values: Sequence[str] = VALUES,
        counters: Sequence[str] = COUNTERS,
    ) -> None:
        self._client = client
        self._recorder = recorder
        self._rng = random.Random(f"{seed}/{recorder.client}")
        self._numbers = Numbers(recorder.client)
        self._at_once = at_once
        self._values, self._counters = values, counters

    def run(self, over: Event) -> None:
        with self._client:
            errors, known = self._recorder.errors, 0
            while not over.is_set():
                if len(errors) > known and not self._is_served():
                    time.sleep(LOST_S)
                    continue
                known = len(errors)
                self._step()
                time.sleep(PAUSE_S)

    def _is_served(self) -> bool:
        """Wait until the client is served. Until then it would only add calls of unknown outcome,
        which are slow to check."""
        try:
            self._client.get("nobody")
        except (redis.RedisError, redis.exceptions.RedisClusterException):
            return False
        return True

    def _step(self) -> None:
        commands = [self._command() for _ in range(self._rng.choice((1, 1, 1, self._at_once)))]
        asked = [one for command in commands for one in command.asked]
        self._recorder.record_all(asked, lambda: self._answers(commands))

    def _answers(self, commands: list[Command]) -> list[Any]:
        if len(commands) == 1:
            return commands[0].outs(self._client.execute_command(*commands[0].words))
        pipe = self._client.pipeline(transaction=False)
        for command in commands:
            pipe.execute_command(*command.words)
        answers = pipe.execute(raise_on_error=False)
        pairs = zip(commands, answers, strict=True)
        return [out for command, answer in pairs for out in command.outs(answer)]

    def _command(self) -> Command:
        key, counter = self._rng.choice(self._values), self._rng.choice(self._counters)
        new = self._numbers.next()
        read, write, delete = Asked(key, "r"), Asked(key, "w", new), Asked(key, "d")
        weights = {
            Command(("GET", key), (read,)): 5,
            Command(("SET", key, str(new)), (write,)): 4,
            Command(("GETSET", key, str(new)), (read, write)): 1,
            Command(("DEL", key), (delete,)): 1,
            Command(("GETDEL", key), (read, delete)): 1,
            Command(("INCR", counter), (Asked(counter, "i", (1, 1)),)): 2,
            Command(("GET", counter), (Asked(counter, "r"),)): 1,
        }
        return self._rng.choices(list(weights), list(weights.values()))[0]


_SWAP = """
local old = redis.call('MGET', unpack(KEYS))
for _, key in ipairs(KEYS) do
    if ARGV[1] then redis.call('SET', key, ARGV[1]) else redis.call('DEL', key) end
end
"""
_COUNT = "local n = redis.call('INCR', KEYS[1]) redis.call('EXPIRE', KEYS[1], 3600) return n"

Keys = tuple[str, ...]


class TransactingCaller(RedisCaller):
    """Uses MULTI, WATCH and scripts: on the keys of the others, and on PAIRS, whose two keys are
    always written together and are one key of the history.

    A step that reads and writes is recorded as a compare-and-set that has succeeded, so nothing may
    lie between its halves. No operation writes what a failed script or an aborted EXEC has."""

    def _step(self) -> None:
        keys = self._rng.choice(self._rng.choice((PAIRS, [(key,) for key in self._values])))
        new, by_script = self._numbers.next(), self._rng.random() < 0.5
        swap = self._swap_by_script if by_script else self._swap_by_multi
        match self._rng.choices("rstwfi", (5, 4, 2, 3, 1, 2))[0]:
            case "r":
                self._recorder.record(keys[0], "r", None, lambda: _whole(self._client.mget(keys)))
            case "s":
                self._record_swap(keys, new, swap)
            case "t":
                self._record_swap(keys, None, swap)
            case "w":
                self._watch(keys, new)
            case "f":
                self._recorder.record(keys[0], "r", None, lambda: self._fail(keys, new))
            case _:
                counter = self._rng.choice(self._counters)
                self._recorder.record(counter, "i", (1, 1), lambda: self._count(counter, by_script))

    def _record_swap(
        self, keys: Keys, new: int | None, swap: Callable[[Keys, int | None], list[Any]]
    ) -> None:
        """With None for ``new`` it takes the value, as one takes a token."""
        f = "d" if new is None else "w"
        old = self._recorder.record(keys[0], f, new, lambda: _whole(swap(keys, new)))
        if old is not None:
            self._recorder.restate("c", (old, new), True)

    def _swap_by_multi(self, keys: Keys, new: int | None) -> list[Any]:
        pipe = self._client.pipeline()
        for key in keys:
            pipe.get(key)
            pipe.execute_command(*(("DEL", key) if new is None else ("SET", key, new)))
        return list(pipe.execute()[::2])

    def _swap_by_script(self, keys: Keys, new: int | None) -> list[Any]:
        script = self._client.register_script(f"{_SWAP} return old")
        return list(script(keys, () if new is None else (new,)))

    def _fail(self, keys: Keys, new: int) -> None:
        try:
            self._client.eval(f"{_SWAP} error('on purpose')", len(keys), *keys, new)
        except redis.ResponseError as error:
            if "on purpose" not in str(error):
                raise

    def _count(self, counter: str, by_script: bool) -> Any:
        if by_script:
            return self._client.eval(_COUNT, 1, counter)
        return self._client.pipeline().incr(counter).expire(counter, 3600).execute()[0]

    def _watch(self, keys: Keys, new: int) -> None:
        def read() -> Any:
            pipe.watch(keys[-1])
            return told(pipe.get(keys[-1]))

        def write() -> bool:
            pipe.multi()
            for key in keys:
                pipe.set(key, new)
            try:
                pipe.execute()
            except redis.WatchError as error:
                if "changed" not in str(error):  # it is also raised for a broken connection
                    raise
                return False
            return True

        with self._client.pipeline() as pipe:
            old = self._recorder.record(keys[0], "r", None, read)
            if old is not None:
                self._recorder.record(keys[0], "c", (old, new), write)


def _whole(answers: list[Any]) -> Any:
    """The value of keys that are written together. The cache may forget any of them; if they
    differ, it is a value that nobody wrote."""
    values = sorted({told(answer) or 0 for answer in answers} - {0})
    return tuple(values) if len(values) > 1 else next(iter(values), None)


class Callers(Crew):
    """Each works in a thread of its own."""

    def __init__(self, *callers: OurCaller | RedisCaller) -> None:
        super().__init__(*[partial(self._run, caller) for caller in callers])

    def _run(self, caller: OurCaller | RedisCaller) -> None:
        caller.run(self.over)
