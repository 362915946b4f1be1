"""The load generator of `bench` and `demo`: paced threads that time and count calls.

Each command supplies only its workload: a `LoadClient` whose `steps` choose the keys and values.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tiercluster.client.client import Client
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError

from .measuring import Latencies


@dataclass(slots=True)
class Tally:
    """The counts and latencies of a load generator's calls.

    ``failed_reads`` and ``failed_writes`` count calls that raised an error. The other numbers count
    the keys of answered calls.
    """

    hits: int = 0
    misses: int = 0
    wrong: int = 0  # hits that the workload found stale or corrupt
    writes: int = 0
    not_stored: int = 0
    failed_reads: int = 0
    failed_writes: int = 0
    reads_took: Latencies = field(default_factory=Latencies)
    writes_took: Latencies = field(default_factory=Latencies)

    @property
    def reads(self) -> int:
        return self.hits + self.misses + self.failed_reads


def total(tallies: Iterable[Tally]) -> Tally:
    """Add up the counters of several tallies, and merge their latency histograms."""
    combined = Tally()
    for tally in tallies:
        for field_name in Tally.__slots__:
            value = getattr(tally, field_name)
            subtotal = getattr(combined, field_name)
            if isinstance(value, Latencies):
                subtotal.merge(value)
            else:
                setattr(combined, field_name, subtotal + value)
    return combined


class Call(NamedTuple):
    """The start, end (in monotonic seconds) and outcome of a call. An error has no result."""

    began: float
    ended: float
    result: Any
    error: TierclusterError | None = None


@dataclass(kw_only=True)
class LoadClient:
    """One thread of generated load. A failed call is counted and returned, never raised.

    Attributes:
        pace_s: The mean time from one step to the next; 0 is as fast as possible.
        tally: Where calls are counted.
        last_error: The message of the latest failed call.
        stopping: Set by another thread to end the run.
        client: The connection, once `run` has opened it.
    """

    pace_s: float = 0.0
    tally: Tally = field(default_factory=Tally)
    last_error: str = ""
    stopping: threading.Event = field(default_factory=threading.Event)
    client: Client = field(init=False)

    def steps(self) -> Iterator[None]:
        """Perform the workload with `read`, `write` and `delete`, and yield after each step."""
        raise NotImplementedError

    def run(self, connection: AbstractContextManager[Client]) -> None:
        """Open the connection, and send requests until the workload ends or ``stopping`` is set."""
        with connection as self.client:
            next_step_at = monotonic()
            for _ in self.steps():
                if self.pace_s:
                    # Add jitter, so that the clients do not all call at the same moment.
                    interval_s = random.uniform(0.5, 1.5) * self.pace_s
                    next_step_at = max(next_step_at + interval_s, monotonic())
                    self.stopping.wait(next_step_at - monotonic())
                if self.stopping.is_set():
                    return

    def read(self, keys: list[str]) -> Call:
        """Read keys in one call, whose result is a dict of the hits."""
        call = self._time_call(self._get, keys)
        if call.error:
            self.tally.failed_reads += 1
        else:
            hits = sum(key in call.result for key in keys)
            self.tally.hits += hits
            self.tally.misses += len(keys) - hits
            self.tally.reads_took.record(call.ended - call.began)
        return call

    def write(self, values: dict[str, Any], ttl_s: float | None = None) -> Call:
        """Write values in one call, whose result lists the keys that were not stored."""
        call = self._time_call(self._set, values, ttl_s)
        if call.error:
            self.tally.failed_writes += 1
        else:
            self.tally.writes += len(values)
            self.tally.not_stored += len(call.result)
            self.tally.writes_took.record(call.ended - call.began)
        return call

    def delete(self, key: str) -> Call:
        call = self._time_call(self.client.delete, key)
        if call.error is not None:
            self.tally.failed_writes += 1
        return call

    def _time_call(self, function: Callable[..., Any], *args: Any) -> Call:
        """Call a client method, and return its start and end times with its result or error."""
        began = monotonic()
        try:
            result = function(*args)
        except TierclusterError as error:
            self.last_error = f"{type(error).__name__}: {error}"
            return Call(began, monotonic(), None, error)
        return Call(began, monotonic(), result)

    def _get(self, keys: list[str]) -> dict[str, Any]:
        if len(keys) > 1:
            return self.client.get_many(keys)
        value = self.client.get(keys[0])
        return {} if value is None else {keys[0]: value}

    def _set(self, values: dict[str, Any], ttl_s: float | None) -> list[str]:
        if len(values) > 1:
            return self.client.set_many(values, ttl_s)
        return [key for key, value in values.items() if not self.client.set(key, value, ttl_s)]


@contextmanager
def running(
    workers: Sequence[LoadClient], connect: Callable[[], AbstractContextManager[Client]]
) -> Iterator[list[Future[None]]]:
    """Run each worker in its own thread, at most until the end of the block.

    Args:
        workers: The workloads to run.
        connect: Opens a connection, and is called once for each worker.

    Yields:
        A future for each worker. The caller must check the futures for exceptions.
    """
    futures: list[Future[None]] = []
    try:
        futures.extend(_start(worker, connect()) for worker in workers)
        yield futures
    finally:
        for worker in workers:
            worker.stopping.set()
        wait(futures)


def _start(worker: LoadClient, connection: AbstractContextManager[Client]) -> Future[None]:
    """Run the worker in a daemon thread.

    A ThreadPoolExecutor would join its threads at exit. The program would then keep waiting for a
    frozen cluster after a second Ctrl-C, and a third Ctrl-C would print a traceback.
    """
    future: Future[None] = Future()

    def run() -> None:
        try:
            worker.run(connection)
        except BaseException as error:  # noqa: BLE001
            future.set_exception(error)
        else:
            future.set_result(None)

    threading.Thread(target=run, name="load", daemon=True).start()
    return future
