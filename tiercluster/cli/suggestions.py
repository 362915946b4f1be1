"""What a mistyped name was meant to be."""

from __future__ import annotations

import re
from collections.abc import Iterable
from difflib import SequenceMatcher, get_close_matches

from .exit_codes import Code, Stop

MAX_DIFFERENCE = 2  # characters that only one of two names has: one replaced, or two swapped


def correction(typed: str, known: Iterable[str]) -> str | None:
    """The known name of which ``typed`` is a typo, if any. A long common prefix does not make two
    names alike, and another number is no typo: n4 is not a misspelling of n3."""
    typed = typed.lower()
    near = {name.lower(): name for name in known if _is_typo(typed, name.lower())}
    return next((near[name] for name in get_close_matches(typed, near, n=1)), None)


def _is_typo(typed: str, name: str) -> bool:
    common = sum(block.size for block in SequenceMatcher(None, typed, name).get_matching_blocks())
    is_near = len(typed) + len(name) - 2 * common <= MAX_DIFFERENCE
    return is_near and re.findall(r"\d+", typed) == re.findall(r"\d+", name)


def not_found(what: str, name: str, known: Iterable[str]) -> Stop:
    """The error for a name that is not among the known ones."""
    names = list(known)
    close = correction(name, names)
    hint = f"did you mean {close}? " if close else ""
    listed = ", ".join(names[:30]) + (", ..." if names[30:] else "") or "none"
    return Stop(Code.NOT_FOUND, f"no {what} {name}: {hint}known: {listed}")
