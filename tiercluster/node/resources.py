"""What this process takes from the system: open files, and so connections; and its heap.

glibc gives each thread its own heap ("arena"). Entries are allocated in one thread and freed in
another, so each heap keeps holes that are never reused, and the process grows for hours. So all
threads share one. A burst, such as filling a member that was away, leaves holes below later
allocations; glibc returns those only on request. Measured in docs/decisions/0005-threads.md.
"""

from __future__ import annotations

import ctypes
import os
import resource
import time
from contextlib import suppress

from tiercluster.cluster.net.listener import Places

# --- open files -----------------------------------------------------------------------------------

SPARE_DESCRIPTORS = 256  # for files, other sockets, and connections not yet closed
MOST_DESCRIPTORS = 16_384  # our own upper limit; each connection may cost 33 KiB
SURPLUS = 64  # connections accepted beyond the limit, only to be told so
REMEDY = "allow this process more open files: ulimit -n, or LimitNOFILE= in its systemd unit"


def raise_limit() -> None:
    """Raise the limit on open files above the usual 1,024, as far as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MOST_DESCRIPTORS if hard == resource.RLIM_INFINITY else min(MOST_DESCRIPTORS, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):  # the system may allow less than it reports
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def client_places(tcp_ports: int = 0) -> Places:
    """The connection limit of the client port. ``tcp_ports``: the number of plain TCP ports that
    share the descriptors."""
    limit = _limit() - tcp_ports * tcp_places()
    return Places(max(limit - SPARE_DESCRIPTORS, limit // 2), SURPLUS)


def tcp_places() -> int:
    """The connection limit of a plain TCP port."""
    return _limit() // 4


def _limit() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return MOST_DESCRIPTORS if soft == resource.RLIM_INFINITY else soft


# --- the heap -------------------------------------------------------------------------------------

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8  # malloc.h


def share_one_heap() -> None:
    """Limit glibc to one heap; call this before threads start. Does nothing if the operator has set
    MALLOC_ARENA_MAX, or if the C library has no arenas."""
    if "MALLOC_ARENA_MAX" not in os.environ:
        _set(M_ARENA_MAX, 1)


def keep_free_pages(size_bytes: int) -> None:
    """Retain this much free memory. A process that repeatedly allocates and frees large buffers
    would otherwise take a page fault for each of their pages."""
    _set(M_TRIM_THRESHOLD, size_bytes)
    _set(M_MMAP_THRESHOLD, size_bytes // 2)


def _set(option: int, value: int) -> None:
    try:
        ctypes.CDLL(None).mallopt(option, value)
    except (OSError, AttributeError):  # musl, macOS
        return


def return_free_pages() -> float:
    """Return free memory to the system; the result is how many seconds that took. No thread can
    allocate meanwhile: 0.002 s for a heap of 50 MiB, 0.013 s for one of 1 GiB. 0.0 if the C library
    has no malloc_trim(3)."""
    began = time.monotonic()
    try:
        ctypes.CDLL(None).malloc_trim(0)
    except (OSError, AttributeError):  # musl, macOS
        return 0.0
    return time.monotonic() - began
