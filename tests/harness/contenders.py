"""A process whose threads and tasks call cached functions and invalidate.

    python -m tests.harness.contenders ADDRESSES DIRECTORY NUMBER [FLAW]

It works until its stdin is closed, and then prints what each did and saw: a `History`. Times are
those of the host's monotonic clock, so the histories of several processes can be judged together.
Each job is written once: a thread runs it with a `Client`, a task with an `AsyncClient`.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import json
import sys
import threading
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from random import Random
from time import monotonic, sleep
from typing import Any, NamedTuple

from tiercluster import AsyncClient, Client
from tiercluster.errors import TierclusterError

ITEMS = 2
SESSIONS = 12
TIMEOUT_S = 0.4  # shorter than a freeze, so that calls fail
FLAWS = ("shared results", "no invalidation", "no delete")
SHAPES = ((1, 2), [1, 2], {"a": 1, "b": 2}, {"b": 2, "a": 1}, 1, 1.0, True)


class Change(NamedTuple):
    """The source of an item has this version, and its invalidation was confirmed ``at``."""

    item: str
    version: int
    at: float


class Result(NamedTuple):
    """A call of a cached function, begun ``at``; the call that it got the result of."""

    item: str
    version: int
    at: float
    call: str
    result_of: str


class Reading(NamedTuple):
    """A read of a key that only the reader changes; values below ``least`` were invalidated."""

    key: str
    value: int
    least: int


@dataclass(slots=True)
class History:
    """The combined records of all contending processes."""

    changes: list[Change] = field(default_factory=list)
    results: list[Result] = field(default_factory=list)
    readings: list[Reading] = field(default_factory=list)
    least: dict[str, int] = field(default_factory=dict)  # by key, at the end

    def add(self, printed: str) -> None:
        other = json.loads(printed)
        self.changes += map(Change._make, other["changes"])
        self.results += map(Result._make, other["results"])
        self.readings += map(Reading._make, other["readings"])
        self.least |= other["least"]


# --- the checkers -------------------------------------------------------------------------------


def foreign_results(history: History) -> list[Result]:
    return [result for result in history.results if result.call != result.result_of]


def invalidated_results(history: History) -> list[Result]:
    by_item = defaultdict[str, list[Change]](list)
    for change in history.changes:
        by_item[change.item].append(change)
    return [
        result
        for result in history.results
        if any(
            change.version > result.version and change.at < result.at
            for change in by_item[result.item]
        )
    ]


def undone_deletes(history: History) -> list[Reading]:
    return [reading for reading in history.readings if reading.value < reading.least]


CHECKERS = (foreign_results, invalidated_results, undone_deletes)  # one to a flaw


# --- the jobs -----------------------------------------------------------------------------------


async def _done(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


def _version_of(source: str) -> int:
    return Path(source).stat().st_size


def _function(rate: int, is_async: bool) -> Callable[..., Any]:
    """Return a closure that reads its source and then takes a while to finish."""

    def compute(source: str, shape: object) -> tuple[int, str]:
        version = _version_of(source)
        sleep(0.02)
        return version, repr((rate, shape))

    async def compute_async(source: str, shape: object) -> tuple[int, str]:
        version = _version_of(source)
        await asyncio.sleep(0.02)
        return version, repr((rate, shape))

    return compute_async if is_async else compute


class Contender:
    """``strict`` raises errors; ``soft`` is the same kind of client with ``on_error="miss"``."""

    def __init__(
        self, process: int, name: str, strict: Any, soft: Any, directory: Path, flaw: str
    ) -> None:
        name = f"p{process}{name}"
        self._name = name
        self._strict = strict
        self._soft = soft
        self._flaw = flaw
        self._directory = directory
        self._random = Random(name)
        self.history = History()
        is_async = isinstance(strict, AsyncClient)
        # A tracked source would make results miss by itself, and so hide a lost invalidation.
        keyed = {"key": "{source}"} if flaw == "shared results" else {"untracked": ["source*"]}
        cached = strict.cached(ttl=None, **keyed)
        self._functions = {rate: cached(_function(rate, is_async)) for rate in (1, 2)}
        self._values = itertools.count(1)

    async def work(self, over: threading.Event) -> None:
        jobs = [self._call, self._change, self._log_out]
        while not over.is_set():
            with suppress(TierclusterError):
                await self._random.choices(jobs, (8, 2, 4))[0]()
            await asyncio.sleep(0.005)

    def _pick(self) -> tuple[str, int, object, str]:
        """Choose a call's arguments, and name its result for this kind of client."""
        number = self._random.randrange(ITEMS)
        rate = self._random.choice((1, 2))
        shape = self._random.choice(SHAPES)
        item = repr((number, rate, shape, type(self._strict).__name__))
        return str(self._directory / f"source{number}"), rate, shape, item

    async def _call(self) -> None:
        source, rate, shape, item = self._pick()
        began = monotonic()
        version, result_of = await _done(self._functions[rate](source, shape))
        self.history.results.append(Result(item, version, began, repr((rate, shape)), result_of))

    async def _change(self) -> None:
        source, rate, shape, item = self._pick()
        with Path(source).open("ab", buffering=0) as file:
            file.write(b".")
            version = file.tell()
        if self._flaw != "no invalidation":
            await _done(self._functions[rate].invalidate(source, shape))
        self.history.changes.append(Change(item, version, monotonic()))

    async def _log_out(self) -> None:
        """Read a session, and then end or replace it. Whether that succeeds is not looked at."""
        client = self._soft
        least = self.history.least
        key = f"{self._name}:{self._random.randrange(SESSIONS)}"
        value = next(self._values)
        if (found := await _done(client.get(key))) is not None:
            self.history.readings.append(Reading(key, found, least[key]))
        least[key] = value
        match self._random.choice(("set", "set", "delete", "tag")):
            case "set":
                await _done(client.set(key, value, tags=[key]))
            case "delete" if self._flaw != "no delete":
                await _done(client.delete(key))
            case "tag":
                await _done(client.invalidate_tag(key))


async def _contend(addresses: str, directory: Path, number: int, flaw: str) -> list[Contender]:
    over = threading.Event()
    options: dict[str, Any] = {"timeout": TIMEOUT_S}
    with (
        Client(addresses, **options) as strict,
        Client(addresses, on_error="miss", **options) as soft,
    ):
        async with (
            AsyncClient(addresses, **options) as async_strict,
            AsyncClient(addresses, on_error="miss", **options) as async_soft,
        ):
            threads = [Contender(number, f"t{n}", strict, soft, directory, flaw) for n in range(2)]
            tasks = [
                Contender(number, f"a{n}", async_strict, async_soft, directory, flaw)
                for n in range(4)
            ]

            def end() -> None:
                sys.stdin.read()
                over.set()

            await asyncio.gather(
                asyncio.to_thread(end),
                *(asyncio.to_thread(asyncio.run, contender.work(over)) for contender in threads),
                *(contender.work(over) for contender in tasks),
            )
    return threads + tasks


def main(addresses: str, directory: str, number: str, flaw: str = "") -> None:
    for contender in asyncio.run(_contend(addresses, Path(directory), int(number), flaw)):
        print(json.dumps(asdict(contender.history)))


if __name__ == "__main__":
    main(*sys.argv[1:])
