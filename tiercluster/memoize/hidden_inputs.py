"""Describes the inputs that a cached function is known to have, but that no hit could check.

Such a hidden input is, for example, whatever `eval` finds, or the files that another program
reads. A call that has one runs without the cache, until the user has declared it:

    found in the code, before the run --> the call has no key, so nothing is read or stored
    found by the run -------------------> the result is returned, but not stored

A declaration is the input's name in the ``untracked`` option, and covers no other input. See
docs/design/inputs.md#hidden-inputs.
"""

from __future__ import annotations

import glob
from collections.abc import Iterable
from typing import Final, NamedTuple

MAX_REASONS: Final = 3  # that one warning spells out; the others are only counted


class HiddenInput(NamedTuple):
    """One reason why a hit might differ from a run.

    Attributes:
        reason: What the function does, as in "it starts the program sh". Listings show this text,
            so it must not contain the value of an argument.
        remedy: What the user must do first, as a sentence without its period.
        name: The entry of ``untracked`` that declares the input. None if the remedy is all that is
            needed.
    """

    reason: str
    remedy: str
    name: str | None = None


def describe_reasons(hidden_inputs: Iterable[HiddenInput]) -> str:
    """Return why a function runs without the cache, as a clause."""
    reasons = list(dict.fromkeys(hidden.reason for hidden in hidden_inputs))
    text = "; ".join(reasons[:MAX_REASONS])
    if len(reasons) > MAX_REASONS:
        text += f" (and {len(reasons) - MAX_REASONS} more reasons)"
    return text


def describe_remedies(hidden_inputs: Iterable[HiddenInput]) -> str:
    """Return how to have a function cached, in sentences that end with the option to paste."""
    hidden_inputs = list(hidden_inputs)
    sentences = list(dict.fromkeys(hidden.remedy for hidden in hidden_inputs))

    names = [hidden.name for hidden in hidden_inputs if hidden.name is not None]
    if names:
        sentences.append(f"Then pass {untracked_option(names)}")
    return ". ".join(sentences)


def untracked_option(names: Iterable[str]) -> str:
    """Return the ``untracked`` option that matches exactly these names, as Python code."""
    patterns = [glob.escape(name) for name in dict.fromkeys(names)]
    return f"untracked={patterns}"
