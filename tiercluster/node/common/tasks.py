"""Background work of several steps, written as a generator that yields what it waits for.

A task yields a list of calls, to peers or to the cold process, and is resumed with their results.
It can also wait for a tick, which divides long work among turns.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Any, TypeVar

from tiercluster.cluster.protocol.messages import Fields, Kind

from .cold_messages import TIMEOUT_S
from .peer_requests import PeerRequests

T = TypeVar("T")

MAX_CALLS = 8  # of one task, under way; the other requests to peers are for clients that wait

Done = Callable[[Any, float], None]  # gets the result and the time
Call = Callable[[Done, float], bool]  # False: it could not begin, and its result is None
Steps = Generator[Sequence[Call], list[Any], T]


def ask(peers: PeerRequests, node: str, kind: Kind, fields: Fields, body: bytes = b"") -> Call:
    """Return a `Call` that sends a request to a member. Its result is the `Reply`, or None."""
    return partial(peers.send, node, kind, fields, body, min_timeout_s=TIMEOUT_S)


class Task:
    """Runs one generator at a time.

    Attributes:
        now: The time of its current or last step.
    """

    def __init__(self) -> None:
        self._steps: Steps[None] | None = None
        self._unsent: list[tuple[int, Call]] = []  # each with the index of its result
        self._results: Any = None  # what the generator is resumed with
        self._awaited = 0  # calls under way
        self._on_tick: Done | None = None
        self.now = float("-inf")

    @property
    def is_idle(self) -> bool:
        return self._steps is None

    def start(self, steps: Steps[None], now: float) -> None:
        self._steps = steps
        self._unsent = []
        self._results = None
        self._awaited = 0
        self._go_on(now)

    def cancel(self) -> None:
        """Abandon the generator. Late results of its calls are ignored."""
        self._steps = None

    def tick(self, now: float) -> None:
        """Resume the generator if it waits for `next_tick`."""
        if done := self._on_tick:
            self._on_tick = None
            done(None, now)

    def next_tick(self, done: Done, now: float) -> bool:
        """Wait for the next `tick`. A generator yields this method as a `Call`."""
        self._on_tick = done
        return True

    def until(self, is_done: Callable[[], bool]) -> Steps[None]:
        """Wait for a condition, which is checked now and at each `tick`."""
        while not is_done():
            yield [self.next_tick]

    def _go_on(self, now: float) -> None:
        self.now = now
        while self._steps is not None:
            while self._unsent and self._awaited < MAX_CALLS:
                index, call = self._unsent.pop()
                if call(partial(self._done, self._steps, index), now):
                    self._awaited += 1
            if self._awaited:
                return
            try:
                calls = self._steps.send(self._results)
            except StopIteration:
                self._steps = None
            else:
                self._unsent = list(enumerate(calls))
                self._results = [None] * len(calls)

    def _done(self, steps: Steps[None], index: int, result: Any, now: float) -> None:
        if steps is self._steps:
            self._awaited -= 1
            self._results[index] = result
            self._go_on(now)
