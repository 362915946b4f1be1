"""Runs background work that is written as a generator, which yields the calls that it waits for.

The generator yields a list of asynchronous calls, to peers or to the cold process, and is resumed
with the list of their results. It can also wait for the next tick, which lets requests be served in
the middle of long work.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Any

from tiercluster.cluster.protocol.messages import Fields, Kind

from .cold_messages import DEFAULT_READ_TIMEOUT_S
from .peer_requests import PeerRequests

MAX_CALLS = 8  # of one task, under way; the other requests to peers are for clients that wait

Done = Callable[[Any, float], None]  # gets the result and the time
# A call may finish at once. If it returns False, it could not begin, and its result is None.
Call = Callable[[Done, float], bool | None]
type Steps[T] = Generator[Sequence[Call], list[Any], T]


def ask(peers: PeerRequests, node: str, kind: Kind, fields: Fields, body: bytes = b"") -> Call:
    """Return a `Call` that sends a request to a node. Its result is the `Reply`, or None."""
    return partial(peers.send, node, kind, fields, body, min_timeout_s=DEFAULT_READ_TIMEOUT_S)


class Task:
    """Runs one generator at a time.

    Attributes:
        now: The time of its current or last step.
    """

    def __init__(self) -> None:
        self._steps: Steps[None] | None = None
        self._unstarted_calls: list[tuple[int, Call]] = []  # each with the index of its result
        self._call_results: Any = None  # what the generator is resumed with
        self._calls_in_progress = 0  # calls under way
        self._is_starting_calls = False
        self._on_tick: Done | None = None
        self.now = float("-inf")

    @property
    def is_idle(self) -> bool:
        return self._steps is None

    @property
    def awaits_tick(self) -> bool:
        """Whether the generator is between two steps, and would take the next at a `tick`."""
        return self._on_tick is not None

    def start(self, steps: Steps[None], now: float) -> None:
        """Replace the current generator with a new one, and run that until it has to wait."""
        self._steps = steps
        self._unstarted_calls = []
        self._call_results = None
        self._calls_in_progress = 0
        self._resume(now)

    def cancel(self) -> None:
        """Abandon the generator. Late results of its calls are ignored."""
        self._steps = None

    def tick(self, now: float) -> None:
        """Resume the generator if it waits for `next_tick`."""
        callback = self._on_tick
        if callback is not None:
            self._on_tick = None
            callback(None, now)

    def next_tick(self, done: Done, now: float) -> bool:
        """Wait for the next `tick`. A generator yields this method as a `Call`."""
        self._on_tick = done
        return True

    def until(self, is_done: Callable[[], bool]) -> Steps[None]:
        """Wait for a condition, which is checked now and at each `tick`."""
        while not is_done():
            yield [self.next_tick]

    def _resume(self, now: float) -> None:
        """Run the task's generator until it has to wait, or has finished.

        The generator yields a list of asynchronous calls, and is resumed with the list of their
        results.
        """
        self.now = now
        while self._steps is not None:
            # Start the calls that the generator has yielded, with at most MAX_CALLS in progress.
            self._is_starting_calls = True
            while self._unstarted_calls and self._calls_in_progress < MAX_CALLS:
                result_index, call = self._unstarted_calls.pop()
                self._calls_in_progress += 1
                has_started = call(partial(self._finish_call, self._steps, result_index), now)
                if has_started is False:
                    self._calls_in_progress -= 1
            self._is_starting_calls = False

            if self._steps is None:
                return  # One of the calls has cancelled the task.
            if self._calls_in_progress:
                return  # As each call ends, `_finish_call` stores its result and calls this again.

            # All results are in, so send them to the generator, which yields its next calls.
            try:
                calls = self._steps.send(self._call_results)
            except StopIteration:
                self._steps = None
            else:
                self._unstarted_calls = list(enumerate(calls))
                self._call_results = [None] * len(calls)

    def _finish_call(
        self, steps: Steps[None] | None, result_index: int, result: Any, now: float
    ) -> None:
        """Store the result of a call, unless its generator has been cancelled or replaced."""
        if steps is not self._steps:
            return

        self._calls_in_progress -= 1
        self._call_results[result_index] = result
        if not self._is_starting_calls:  # Otherwise `_resume` is running, and goes on by itself.
            self._resume(now)
