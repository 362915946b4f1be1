"""Suggests corrections for mistyped names of commands, settings and nodes."""

from __future__ import annotations

import re
from collections.abc import Iterable
from difflib import SequenceMatcher, get_close_matches

from .exit_codes import Code, Stop

MAX_DIFFERENCE = 2  # characters that only one of two names has: one replaced, or two swapped


def correction(typed: str, known: Iterable[str]) -> str | None:
    """Return the known name that the user probably meant to type, or None.

    A long common prefix does not make two names alike. A different number is not a typo either: n4
    is not a misspelling of n3.
    """
    typed = typed.lower()
    near = {name.lower(): name for name in known if _is_typo(typed, name.lower())}
    return next((near[name] for name in get_close_matches(typed, near, n=1)), None)


def _is_typo(typed: str, name: str) -> bool:
    common = sum(block.size for block in SequenceMatcher(None, typed, name).get_matching_blocks())
    is_near = len(typed) + len(name) - 2 * common <= MAX_DIFFERENCE
    return is_near and re.findall(r"\d+", typed) == re.findall(r"\d+", name)


def not_found(what: str, name: str, known: Iterable[str]) -> Stop:
    """Build the error for an unknown name, with a suggestion and a list of the known names.

    Args:
        what: The kind of thing that was named, such as "node".
        name: What the user typed.
        known: The valid names.
    """
    names = list(known)
    close = correction(name, names)
    hint = f"did you mean {close}? " if close else ""
    listed = ", ".join(names[:30]) + (", ..." if names[30:] else "") or "none"
    return Stop(Code.NOT_FOUND, f"no {what} {name}: {hint}known: {listed}")
