"""The warnings of a cached function, which are collected during a call and logged at its end.

See docs/design/calls.md#warnings.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from tiercluster.common.messages import MAX_TITLE_CHARS, MAX_WARNING_CHARS, abridged
from tiercluster.common.recent import Recent
from tiercluster.common.threads import fork_lock

from .catalog.reports import escape_unprintable

MAX_REMEMBERED: Final = 4096  # caveats that a process has logged, and does not repeat
MAX_SUBJECTS: Final = 12  # subjects that one sentence names; the others are only counted
MIN_SUBJECT_CHARS: Final = 40  # a long subject is not shortened below this
UNNOTICED: Final = "will not notice changes of {}"  # the caveats that ``depends_on`` answers

_log = logging.getLogger("tiercluster")
_logged: Recent[tuple[object, Caveat | str], bool] = Recent(MAX_REMEMBERED)


@dataclass(frozen=True, slots=True)
class Caveat:
    """One way in which a cached function may not behave like the plain one.

    Attributes:
        what: Follows the function's name, with ``{}`` for the subject: "will not notice {}".
        subject: Caveats that differ only in this and in ``name`` share a sentence.
        remedy: What the user can do, as a sentence without its period.
        name: The entry of ``untracked`` that silences the caveat, if any. The warning does not
            advise it, since what it leaves out may decide the result.
    """

    what: str
    subject: str = ""
    remedy: str = ""
    name: str = ""


class Caveats:
    """Collects and logs the warnings of one function, each only once in a process.

    Args:
        function: The function's name, with which each warning begins.
        source: An identity that stays equal when a factory or a notebook cell defines the function
            again.
    """

    def __init__(self, function: str, source: object) -> None:
        self.function = abridged(escape_unprintable(function), MAX_TITLE_CHARS)
        self._source = source
        self._pending: list[Caveat] = []

    def add(self, *caveats: Caveat) -> None:
        """Queue caveats for `log`, except those that this process has already seen."""
        for caveat in filter(self.is_new, caveats):
            with fork_lock():
                self._pending.append(caveat)

    def is_new(self, topic: Caveat | str) -> bool:
        """Return True only the first time that this process asks about a topic."""
        with fork_lock():
            is_new = _logged.get((self._source, topic)) is None
            _logged.put((self._source, topic), value=True)
        return is_new

    def log(self) -> None:
        """Log the queued caveats. Call this at the end of each call of the function."""
        if not self._pending:
            return
        with fork_lock():
            pending = self._pending
            self._pending = []
        self.warn(*pending)

    def warn(self, *caveats: Caveat) -> None:
        """Log these caveats now, in as few warnings as they fit in."""
        for message in _messages(caveats, MAX_WARNING_CHARS - len(f"{self.function} ")):
            _log.warning("%s %s", self.function, message)


_Kind = Sequence[Caveat]  # caveats that share a sentence


def _messages(caveats: Iterable[Caveat], room: int) -> list[str]:
    """Return texts of at most ``room`` characters, which leave out no kind of caveat."""
    kinds: dict[tuple[str, str], list[Caveat]] = {}
    for caveat in caveats:
        kinds.setdefault((caveat.what, caveat.remedy), []).append(caveat)
    pages: list[list[_Kind]] = []
    for kind in kinds.values():
        if pages and len(_text([*pages[-1], kind])) <= room:
            pages[-1].append(kind)
        else:
            pages.append([kind])
    return [_fitted(page, room) for page in pages]


def _fitted(kinds: Sequence[_Kind], room: int) -> str:
    """Format caveats in at most ``room`` characters.

    Fewer subjects are named until the text fits, and then the remaining one is shortened. The
    remedy stays.
    """
    for named in range(MAX_SUBJECTS, 0, -1):
        if len(text := _text(kinds, named)) <= room:
            return text
    subject = escape_unprintable(kinds[0][0].subject)
    left = max(len(subject) - (len(text) - room), MIN_SUBJECT_CHARS)
    return abridged(text.replace(subject, abridged(subject, left), 1), room)


def _text(kinds: Sequence[_Kind], named: int = MAX_SUBJECTS) -> str:
    return escape_unprintable(". It also ".join(_sentence(kind, named) for kind in kinds))


def _sentence(kind: _Kind, named: int) -> str:
    subjects = ", ".join(caveat.subject for caveat in kind[:named])
    if len(kind) > named:
        subjects += f" and {len(kind) - named} more"
    return ". ".join(filter(None, (kind[0].what.replace("{}", subjects, 1), kind[0].remedy)))
