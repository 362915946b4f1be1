"""Lets the copies of a client in one process use the same connections and threads.

A worker unpickles a client with every task, and Streamlit creates one with every run of its script.
Neither closes them. See docs/design/keys.md#workers.
"""

from __future__ import annotations

import sys
from collections import deque
from typing import Any, Final
from weakref import WeakSet, WeakValueDictionary

from tiercluster.common.threads import fork_lock

MAX_KEPT: Final = 8  # groups whose connections stay open for the next task, without any client


class _Group:
    """The clients with equal settings, which all use the connections of the client ``lender``."""

    def __init__(self, settings: object, lender: Any) -> None:
        self.settings = settings
        self.lender = lender
        self.shares = WeakSet[Share]()


_groups = WeakValueDictionary[object, _Group]()
_kept = deque[_Group]()


class Share:
    """A client's membership in a group that shares connections, until released or collected.

    Args:
        settings: Identifies the group.
        lender: The client whose connections the group will use, if the group is new.
    """

    def __init__(self, settings: object, lender: Any) -> None:
        new = _Group(settings, lender)
        with fork_lock():
            self._group = group = _groups.setdefault(settings, new)
            group.shares.add(self)
            if group in _kept:
                _kept.remove(group)
            _kept.append(group)
            oldest = _kept.popleft() if len(_kept) > MAX_KEPT else None
        del oldest  # only now: its finalizers wait for threads that may need the lock
        self.lender = group.lender

    def release(self) -> bool:
        """Leave the group. True if no client is left, so that the caller must close everything."""
        group = self._group
        with fork_lock():
            group.shares.discard(self)
            if group.shares:
                return False
            if _groups.get(group.settings) is group:
                del _groups[group.settings]
            if group in _kept:
                _kept.remove(group)
        return True


def is_in_streamlit() -> bool:
    """Whether this thread runs the script of a Streamlit app."""
    ask = getattr(sys.modules.get("streamlit.runtime.scriptrunner"), "get_script_run_ctx", None)
    return ask is not None and ask(suppress_warning=True) is not None
