"""Regular expressions that a program pays for only if it uses them."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache


def lazy_pattern[S: (str, bytes)](text: S, flags: int = 0) -> Callable[[], re.Pattern[S]]:
    """Return a function that compiles the pattern at its first call.

    Compiling a long pattern takes as much time as importing several modules.
    """
    return cache(lambda: re.compile(text, flags))
