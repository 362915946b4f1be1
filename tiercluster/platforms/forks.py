"""Forks, which Windows does not have."""

from __future__ import annotations

import os
from collections.abc import Callable


def around_forks(before: Callable[[], None], after: Callable[[], None]) -> None:
    """Have these called for each fork; ``after`` both in the parent and in the child."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=before, after_in_parent=after, after_in_child=after)
