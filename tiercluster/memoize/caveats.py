"""Collects the warnings (*caveats*) about a cached function, and logs them at the end of a call.

See docs/design/calls.md#warnings.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from tiercluster.common.recent import Recent
from tiercluster.common.threads import fork_lock

from .catalog.reports import escape_unprintable

MAX_REMEMBERED: Final = 4096  # caveats that a process has logged, and does not repeat
MAX_SUBJECTS: Final = 12  # subjects that one sentence names; the others are only counted


RUNS_UNCACHED: Final = "runs without the cache: {}"

_log = logging.getLogger("tiercluster")
_logged: Recent[tuple[object, Caveat | str], bool] = Recent(MAX_REMEMBERED)


@dataclass(frozen=True, slots=True)
class Caveat:
    """A warning that a function is not cached, or that the cache costs it time or money.

    Attributes:
        what: Follows the function's name, with ``{}`` for the subject: "modified its argument {}".
        subject: Caveats that differ only in this share a sentence.
        remedy: What the user can do, as a sentence without its period.
    """

    what: str
    subject: str = ""
    remedy: str = ""


class Caveats:
    """Collects and logs the warnings of one function, each only once in a process.

    Args:
        function: The function's name, with which each warning begins.
        source: An identity that stays equal when a factory or a notebook cell defines the function
            again.
    """

    def __init__(self, function: str, source: object) -> None:
        self.function = escape_unprintable(function)
        self._source = source
        self._pending: list[Caveat] = []

    def add(self, *caveats: Caveat) -> None:
        """Queue caveats for `log`, except those that this process has already seen."""
        for caveat in caveats:
            if self.is_first_mention(caveat):
                with fork_lock():
                    self._pending.append(caveat)

    def is_first_mention(self, topic: Caveat | str) -> bool:
        """Return True only the first time that this process asks about a topic."""
        with fork_lock():
            is_first = _logged.get((self._source, topic)) is None
            _logged.put((self._source, topic), value=True)
        return is_first

    def log(self) -> None:
        """Log the queued caveats. Call this at the end of each call of the function."""
        if not self._pending:
            return
        with fork_lock():
            pending = self._pending
            self._pending = []
        self.warn(*pending)

    def warn(self, *caveats: Caveat, details: Sequence[str] = ()) -> None:
        """Log these caveats now. Those that differ only in their subjects share one warning.

        The ``details`` follow on lines of their own.
        """
        groups: dict[tuple[str, str], list[Caveat]] = {}
        for caveat in caveats:
            groups.setdefault((caveat.what, caveat.remedy), []).append(caveat)

        for group in groups.values():
            lines = [_format_warning(group), *map(escape_unprintable, details)]
            _log.warning("%s %s", self.function, "\n".join(lines))


def _format_warning(group: Sequence[Caveat]) -> str:
    """Return a text such as "modified its argument a, b and 3 more", followed by the remedy."""
    subjects = ", ".join(caveat.subject for caveat in group[:MAX_SUBJECTS])
    if len(group) > MAX_SUBJECTS:
        subjects += f" and {len(group) - MAX_SUBJECTS} more"

    caveat = group[0]
    text = caveat.what.replace("{}", subjects, 1)
    if caveat.remedy:
        text += f". {caveat.remedy}"
    return escape_unprintable(text)
