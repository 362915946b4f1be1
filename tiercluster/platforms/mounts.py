"""Private mounts and broken file systems, for the demo. Only Linux has them."""

from __future__ import annotations

import ctypes
import fcntl
import os
import struct
import sys
from pathlib import Path

from .proc import OWN_PROCESS

HAS_MOUNT_NAMESPACES = sys.platform == "linux"
_CLONE_NEWNS = 0x00020000
_CLONE_NEWUSER = 0x10000000
_EXT4_SHUTDOWN = 0x8004587D  # _IOR('X', 125, __u32)
_NO_FLUSH = 2  # like a power cut


def enter_mount_namespace() -> None:
    """Give this process mounts of its own. OSError if the kernel refuses.

    An ordinary user becomes root in a new user namespace, so that its children may mount.
    """
    user = os.geteuid()
    group = os.getegid()
    is_root = user == 0

    flags = _CLONE_NEWNS if is_root else _CLONE_NEWNS | _CLONE_NEWUSER
    if ctypes.CDLL(None, use_errno=True).unshare(flags) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    if not is_root:  # Map this user and group to root in the new user namespace.
        (OWN_PROCESS / "setgroups").write_text("deny", encoding="ascii")
        (OWN_PROCESS / "uid_map").write_text(f"0 {user} 1", encoding="ascii")
        (OWN_PROCESS / "gid_map").write_text(f"0 {group} 1", encoding="ascii")


def shut_down_ext4(mount_point: Path) -> None:
    """Make every further access to this file system an I/O error."""
    handle = os.open(mount_point, os.O_RDONLY)
    try:
        fcntl.ioctl(handle, _EXT4_SHUTDOWN, struct.pack("I", _NO_FLUSH))
    finally:
        os.close(handle)
