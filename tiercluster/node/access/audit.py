"""The audit log, at a bounded rate, and the count of denied requests by namespace."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from tiercluster.cluster.protocol.usage import MAX_NAMESPACES, Usage

WINDOW_S = 60.0
MAX_LINES = 60  # in a window, for each credential and event, so that a flood hides no other


class AuditLog:
    """Logs security events, with a rate limit for each credential and kind of event.

    Args:
        log: Called with the name of an event, and its details as keywords.
    """

    def __init__(self, log: Callable[..., object] = lambda *_, **__: None) -> None:
        self._log = log
        self._counts = Counter[tuple[str, str]]()
        self._window_ends = 0.0

    def note(self, event: str, credential: str, **details: object) -> None:
        self._counts[event, credential] += 1
        if self._counts[event, credential] <= MAX_LINES:
            self._log(event, credential=credential, **details)

    def tick(self, now: float) -> None:
        """Start a new rate-limit window if one is due, and log how many lines were suppressed."""
        if now < self._window_ends:
            return
        for (event, credential), count in self._counts.items():
            if count > MAX_LINES:
                omitted = count - MAX_LINES
                self._log("audit_lines_omitted", credential=credential, of=event, count=omitted)
        self._counts.clear()
        self._window_ends = now + WINDOW_S


class Denials:
    """Counts denied requests by namespace.

    The first MAX_NAMESPACES namespaces are counted separately; all others share one counter.
    """

    def __init__(self) -> None:
        self._counts = Counter[bytes | None]()

    def note(self, namespace: bytes | None) -> None:
        has_room = namespace in self._counts or len(self._counts) < MAX_NAMESPACES
        self._counts[namespace if has_room else None] += 1

    def usages(self) -> tuple[Usage, ...]:
        return tuple(Usage(name, denied=count) for name, count in self._counts.items())
