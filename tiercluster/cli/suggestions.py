"""Suggests corrections for mistyped names of commands, settings and nodes."""

from __future__ import annotations

import re
from collections.abc import Iterable
from difflib import SequenceMatcher, get_close_matches

from .exit_codes import Code, Stop

MAX_LISTED_NAMES = 30
MAX_DIFFERENCE = 2  # characters that only one of two names has: one replaced, or two swapped


def correction(typed: str, known: Iterable[str]) -> str | None:
    """Return the known name that the user probably meant to type, or None.

    A long common prefix does not make two names alike. A different number is not a typo either: n4
    is not a misspelling of n3.
    """
    typed = typed.lower()
    candidates = {name.lower(): name for name in known if _is_typo(typed, name.lower())}
    best_matches = get_close_matches(typed, candidates, n=1)
    return candidates[best_matches[0]] if best_matches else None


def _is_typo(typed: str, name: str) -> bool:
    """Return whether two names differ in only a few characters, and contain the same numbers."""
    matching_blocks = SequenceMatcher(None, typed, name).get_matching_blocks()
    shared_chars = sum(block.size for block in matching_blocks)
    differing_chars = len(typed) + len(name) - 2 * shared_chars
    has_same_numbers = re.findall(r"\d+", typed) == re.findall(r"\d+", name)
    return differing_chars <= MAX_DIFFERENCE and has_same_numbers


def not_found(what: str, name: str, known: Iterable[str]) -> Stop:
    """Build the error for an unknown name, with a suggestion and a list of the known names.

    Args:
        what: The kind of thing that was named, such as "node".
        name: What the user typed.
        known: The valid names.
    """
    names = list(known)
    suggestion = correction(name, names)
    hint = f"did you mean {suggestion}? " if suggestion else ""

    listed = ", ".join(names[:MAX_LISTED_NAMES]) or "none"
    if len(names) > MAX_LISTED_NAMES:
        listed += ", ..."
    return Stop(Code.NOT_FOUND, f"no {what} {name}: {hint}known: {listed}")
