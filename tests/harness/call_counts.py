"""Counts the function calls that some work takes, which is steadier than timing it."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable


def count_calls(work: Callable[[], object], in_files: str | None = None) -> int:
    """Return how many functions this thread calls during the work.

    `cProfile` would also count the threads that earlier tests have left running.

    Args:
        work: What to run.
        in_files: A pattern for the paths of the Python files whose functions count. Without it,
            all functions count, also built-in ones.
    """
    events: list[tuple[str, str]] = []
    sys.setprofile(lambda frame, event, argument: events.append((event, frame.f_code.co_filename)))
    try:
        work()
    finally:
        sys.setprofile(None)

    if in_files is None:
        return sum(event in ("call", "c_call") for event, _ in events)
    return sum(event == "call" and bool(re.search(in_files, path)) for event, path in events)
