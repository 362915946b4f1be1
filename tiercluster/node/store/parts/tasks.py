"""Background work of several steps, written as a generator that yields what it waits for.

A task yields a list of calls, to peers or to the cold process, and is resumed with their results.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Any, TypeVar

from tiercluster.cluster.protocol.messages import Fields, Kind
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.store.entries.cold_queue import TIMEOUT_S

T = TypeVar("T")

MAX_CALLS = 8  # of one task, under way; the other requests to peers are for clients that wait

Done = Callable[[Any, float], None]  # gets the result and the time
Call = Callable[[Done, float], bool]  # False: it could not begin, and its result is None
Steps = Generator[Sequence[Call], list[Any], T]


def ask(peers: PeerRequests, node: str, kind: Kind, fields: Fields, body: bytes = b"") -> Call:
    """A request to a member. Its result is the `Reply`, or None."""
    return partial(peers.send, node, kind, fields, body, min_timeout_s=TIMEOUT_S)


class Task:
    """Runs one generator at a time. ``now``: the time of its current or last step."""

    def __init__(self) -> None:
        self._steps: Steps[None] | None = None
        self._unsent: list[tuple[int, Call]] = []
        self._results: Any = None
        self._awaited = 0
        self.now = float("-inf")

    @property
    def is_idle(self) -> bool:
        return self._steps is None

    def start(self, steps: Steps[None], now: float) -> None:
        self._steps, self._results = steps, None
        self._go_on(now)

    def cancel(self) -> None:
        self._steps = None

    def _go_on(self, now: float) -> None:
        self.now = now
        while self._steps is not None:
            while self._unsent and self._awaited < MAX_CALLS:
                index, call = self._unsent.pop()
                self._awaited += call(partial(self._done, index), now)
            if self._awaited:
                return
            try:
                calls = self._steps.send(self._results)
            except StopIteration:
                self._steps = None
            else:
                self._unsent, self._results = list(enumerate(calls)), [None] * len(calls)

    def _done(self, index: int, result: Any, now: float) -> None:
        self._awaited -= 1
        self._results[index] = result
        self._go_on(now)
