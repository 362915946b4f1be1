"""The errors that keep a call from getting a cache key, or its result from being stored."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from tiercluster.errors import SerializationError

MAX_NAMED: Final = 3  # files or variables in one message


class NoKey(SerializationError):
    """No key can be derived for a call.

    Attributes:
        brief: The reason without any argument values, which is safe to store.
        why: The reason in full.
    """

    def __init__(self, function: str, brief: str, detail: str = "") -> None:
        super().__init__(f"{function} cannot be cached: {brief}{detail}")
        self.brief = brief
        self.why = brief + detail


class ChangedArgument(SerializationError):
    """The cached function has mutated an argument. The user has already been warned."""


class ImportedLate(SerializationError):
    """The function has imported code during its run that its key does not cover.

    Attributes:
        changed: The labels of the code and variables whose hashes now differ.
    """

    def __init__(self, modules: Iterable[str], changed: Iterable[str]) -> None:
        super().__init__(
            f"it imported {listed(sorted(modules))} while it was running, so that code was not in "
            "its key; move the import to the top of the module or of the cached function"
        )
        self.changed = frozenset(changed)


def listed(names: Sequence[str]) -> str:
    """Join the first few names for a message, and count the rest."""
    text = ", ".join(names[:MAX_NAMED])
    if len(names) > MAX_NAMED:
        text += f" and {len(names) - MAX_NAMED} more"
    return text
