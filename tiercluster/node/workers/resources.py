"""Derives connection limits and the default disk size from what the system allows this process."""

from __future__ import annotations

from tiercluster.cluster.net.listener import ConnectionTable
from tiercluster.node.settings import MiB
from tiercluster.platforms.processes import open_file_limit, raise_open_file_limit

SPARE_DESCRIPTORS = 256  # for files, other sockets, and connections not yet closed
MAX_DESCRIPTORS = 16_384  # our own upper limit; each connection may cost 33 KiB
SURPLUS_CONNECTIONS = 64  # connections accepted beyond the limit, only to be told so
REMEDY = "allow this process more open files: ulimit -n, or LimitNOFILE= in its systemd unit"
MIN_DISK_BYTES = 256 * MiB
MAX_DISK_BYTES = 16 * 1024 * MiB
DISK_SHARE = 4  # by default, the cold tier takes a quarter of the free space


def default_disk_bytes(free_bytes: int) -> int:
    """Return the default size of a new cold tier on a file system with this much free space."""
    share_mib = free_bytes // DISK_SHARE // MiB
    return min(max(share_mib * MiB, MIN_DISK_BYTES), MAX_DISK_BYTES)


def raise_limit() -> None:
    """Raise the limit on open files above the usual 1,024, as far as the system allows."""
    raise_open_file_limit(MAX_DESCRIPTORS)


def client_connection_table() -> ConnectionTable:
    """Return the client port's connection table, whose limit leaves room for the direct port."""
    descriptors = _descriptor_limit() - direct_connection_limit()
    connection_limit = max(descriptors - SPARE_DESCRIPTORS, descriptors // 2)
    return ConnectionTable(connection_limit, SURPLUS_CONNECTIONS)


def direct_connection_limit() -> int:
    """Return how many connections the direct port may have open at once."""
    return _descriptor_limit() // 4


def _descriptor_limit() -> int:
    return open_file_limit() or MAX_DESCRIPTORS
