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
        """Log an event, unless the credential has caused MAX_LINES of them in this window."""
        self._counts[event, credential] += 1
        if self._counts[event, credential] <= MAX_LINES:
            self._log(event, credential=credential, **details)

    def tick(self, now: float) -> None:
        """Start a new rate-limit window if one is due, and log how many lines were suppressed."""
        if now < self._window_ends:
            return

        for (event, credential), count in self._counts.items():
            omitted = count - MAX_LINES
            if omitted > 0:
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
        """Count a denied request. None stands for all the namespaces without their own counter."""
        if namespace in self._counts or len(self._counts) < MAX_NAMESPACES:
            self._counts[namespace] += 1
        else:
            self._counts[None] += 1

    def usages(self) -> tuple[Usage, ...]:
        return tuple(Usage(name, denied=count) for name, count in self._counts.items())
