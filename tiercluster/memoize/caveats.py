"""Collects the warnings (*caveats*) about a cached function, and logs them at the end of a call.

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

    def warn(self, *caveats: Caveat) -> None:
        """Log these caveats now, in as few warnings as they fit in."""
        max_chars = MAX_WARNING_CHARS - len(f"{self.function} ")
        for message in _format_warnings(caveats, max_chars):
            _log.warning("%s %s", self.function, message)


_Group = Sequence[Caveat]  # caveats that differ only in their subjects, and share a sentence


def _format_warnings(caveats: Iterable[Caveat], max_chars: int) -> list[str]:
    """Combine caveats into as few messages of at most ``max_chars`` characters as possible."""
    # Caveats that differ only in their subjects are grouped, to share one sentence.
    groups: dict[tuple[str, str], list[Caveat]] = {}
    for caveat in caveats:
        groups.setdefault((caveat.what, caveat.remedy), []).append(caveat)

    # Add each group to the last message if it fits, or else start a new message.
    messages: list[list[_Group]] = []
    for group in groups.values():
        if messages and len(_format_message([*messages[-1], group])) <= max_chars:
            messages[-1].append(group)
        else:
            messages.append([group])

    return [_format_within_limit(message, max_chars) for message in messages]


def _format_within_limit(groups: Sequence[_Group], max_chars: int) -> str:
    """Format one message in at most ``max_chars`` characters, keeping its advice."""
    # Shorten the list of subjects, as in "a, b and 3 more", until the message fits.
    for max_subjects in range(MAX_SUBJECTS, 0, -1):
        text = _format_message(groups, max_subjects)
        if len(text) <= max_chars:
            return text

    # Even a single subject is too long, so shorten it.
    first_caveat = groups[0][0]
    subject = escape_unprintable(first_caveat.subject)
    excess_chars = len(text) - max_chars
    short_subject = abridged(subject, max(len(subject) - excess_chars, MIN_SUBJECT_CHARS))
    return abridged(text.replace(subject, short_subject, 1), max_chars)


def _format_message(groups: Sequence[_Group], max_subjects: int = MAX_SUBJECTS) -> str:
    sentences = [_format_group(group, max_subjects) for group in groups]
    return escape_unprintable(". It also ".join(sentences))


def _format_group(group: _Group, max_subjects: int) -> str:
    """Return a text such as "will not notice a, b and 3 more", followed by the remedy."""
    subjects = ", ".join(caveat.subject for caveat in group[:max_subjects])
    if len(group) > max_subjects:
        subjects += f" and {len(group) - max_subjects} more"

    caveat = group[0]
    problem = caveat.what.replace("{}", subjects, 1)
    return ". ".join(part for part in (problem, caveat.remedy) if part)
