"""The warnings of a cached function, which are collected during a call and logged as one."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from tiercluster.common.recent import Recent
from tiercluster.common.threads import fork_lock

from .catalog.reports import visible

MAX_REMEMBERED: Final = 4096  # caveats that a process has logged, and does not repeat

_log = logging.getLogger("tiercluster")
_logged: Recent[tuple[object, Caveat | str], bool] = Recent(MAX_REMEMBERED)


@dataclass(frozen=True, slots=True)
class Caveat:
    """One way in which a cached function may not behave like the plain one.

    Attributes:
        what: Follows the function's name, with ``{}`` for the subject: "will not notice {}".
        subject: Caveats that differ only in this and in ``name`` share a sentence.
        remedy: What the user can do, as a sentence without its period.
        name: What to list in ``untracked`` to accept the caveat; empty if nothing does.
    """

    what: str
    subject: str = ""
    remedy: str = ""
    name: str = ""


class Caveats:
    """The caveats of one function. ``source``: equal for all definitions of that function, as by a
    factory or a cell that is run again."""

    def __init__(self, function: str, source: object) -> None:
        self._function = function
        self._source = source
        self._pending: list[Caveat] = []

    def add(self, *caveats: Caveat) -> None:
        """Keep those for `log` that this process has not logged yet."""
        for caveat in filter(self.is_new, caveats):
            with fork_lock():
                self._pending.append(caveat)

    def is_new(self, topic: Caveat | str) -> bool:
        """Return True only the first time that this process asks about a topic."""
        with fork_lock():
            is_new = _logged.get((self._source, topic)) is None
            _logged.put((self._source, topic), True)
        return is_new

    def log(self) -> None:
        """Call this at the end of each call."""
        if not self._pending:
            return
        with fork_lock():
            pending = self._pending
            self._pending = []
        if pending:
            _log.warning("%s %s", self._function, visible(_message(pending)))


def _message(caveats: Iterable[Caveat]) -> str:
    subjects: dict[tuple[str, str], list[str]] = {}
    names: dict[str, None] = {}
    for one in caveats:
        subjects.setdefault((one.what, one.remedy), []).append(one.subject)
        if one.name:
            names[one.name] = None
    findings = [
        ". ".join(filter(None, (what.replace("{}", ", ".join(listed), 1), remedy)))
        for (what, remedy), listed in subjects.items()
    ]
    text = ". It also ".join(findings)
    return f"{text}. To accept this, pass untracked={[*names]}" if names else text
