"""Who may use a file, by its status.

On Windows the status does not tell, and every file passes. The access lists there are inherited
from the user's profile, or set by `os.mkdir` with the mode 0o700, and are not checked.
"""

from __future__ import annotations

import os
import stat
import sys
from contextlib import suppress

from .portable import system

_HAS_MODES = sys.platform != "win32"


def is_own(status: os.stat_result) -> bool:
    """Return whether the file belongs to this process's user."""
    return not _HAS_MODES or status.st_uid == system.geteuid()


def is_private(status: os.stat_result) -> bool:
    """Return whether only this process's user can access the file."""
    return not _HAS_MODES or (is_own(status) and not status.st_mode & 0o077)


def is_open_to_group_only(status: os.stat_result) -> bool:
    """Return whether the file is this user's, and its group but nobody else has access, too."""
    return is_own(status) and not is_private(status) and not status.st_mode & stat.S_IRWXO


def revoke_group_access(descriptor: int) -> bool:
    """Make the user's own file private if only its group has access. Return whether it is private.

    Kubernetes gives a pod's ``fsGroup`` access to all files of a volume whenever the pod starts.
    """
    status = os.fstat(descriptor)
    if is_open_to_group_only(status):
        with suppress(OSError):
            system.fchmod(descriptor, stat.S_IMODE(status.st_mode) & ~stat.S_IRWXG)
        status = os.fstat(descriptor)  # some file systems ignore the change
    return is_private(status)


def lets_others_replace(folder: os.stat_result) -> bool:
    """Return whether another user, apart from root, can replace our entries in the folder."""
    is_shared = bool(folder.st_mode & 0o022) and not folder.st_mode & stat.S_ISVTX
    return _HAS_MODES and (is_shared or folder.st_uid not in (0, system.geteuid()))
