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

# The connections of this many groups stay open even without a client, ready for the next task.
MAX_RECENT_GROUPS: Final = 8


class _Group:
    """The clients with equal settings, which all use the connections of ``connection_owner``."""

    def __init__(self, settings: object, connection_owner: Any) -> None:
        self.settings = settings
        self.connection_owner = connection_owner
        self.members = WeakSet[GroupMembership]()


_groups = WeakValueDictionary[object, _Group]()  # by settings
_recent_groups = deque[_Group]()  # least recently joined first; this keeps them alive


class GroupMembership:
    """A client's membership in a group that shares connections.

    It ends when the client leaves the group, or is garbage-collected.

    Args:
        settings: Identifies the group, which is created if it does not exist.
        connection_owner: The client whose connections the group will use, if the group is new.
    """

    def __init__(self, settings: object, connection_owner: Any) -> None:
        """Join the group of clients that have these settings, creating it if there is none.

        ``connection_owner`` is the client whose connections the group will share if it is new.
        """
        new_group = _Group(settings, connection_owner)
        with fork_lock():
            self._group = _groups.setdefault(settings, new_group)
            self._group.members.add(self)
            evicted_group = _mark_as_recently_used(self._group)

        # Free the evicted group only now. Its finalizers wait for background threads, which may
        # need the lock that we were holding.
        del evicted_group
        self.connection_owner = self._group.connection_owner

    def leave(self) -> bool:
        """Leave the group, and return whether this was its last member.

        The last member is responsible for closing the shared connections.
        """
        group = self._group
        with fork_lock():
            group.members.discard(self)
            if group.members:
                return False

            if _groups.get(group.settings) is group:
                del _groups[group.settings]
            if group in _recent_groups:
                _recent_groups.remove(group)
        return True


def _mark_as_recently_used(group: _Group) -> _Group | None:
    """Move a group to the end of the recent groups, and return the one that this evicts, if any."""
    if group in _recent_groups:
        _recent_groups.remove(group)
    _recent_groups.append(group)

    if len(_recent_groups) > MAX_RECENT_GROUPS:
        return _recent_groups.popleft()
    return None


def is_in_streamlit() -> bool:
    """Return whether this thread is running the script of a Streamlit app."""
    script_runner = sys.modules.get("streamlit.runtime.scriptrunner")
    get_context = getattr(script_runner, "get_script_run_ctx", None)
    return get_context is not None and get_context(suppress_warning=True) is not None
