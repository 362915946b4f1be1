"""What the system allows this process: open files, and so connections, cores, and disk space."""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from tiercluster.cluster.net.listener import Places
from tiercluster.node.settings import MiB

SPARE_DESCRIPTORS = 256  # for files, other sockets, and connections not yet closed
MAX_DESCRIPTORS = 16_384  # our own upper limit; each connection may cost 33 KiB
SURPLUS = 64  # connections accepted beyond the limit, only to be told so
REMEDY = "allow this process more open files: ulimit -n, or LimitNOFILE= in its systemd unit"
MIN_DISK_BYTES, MAX_DISK_BYTES, DISK_SHARE = 256 * MiB, 16 * 1024 * MiB, 4


def default_disk_bytes(free_bytes: int) -> int:
    """The size of a new cold tier on a file system with this much free space."""
    return min(max(free_bytes // DISK_SHARE // MiB * MiB, MIN_DISK_BYTES), MAX_DISK_BYTES)


def raise_limit() -> None:
    """Raise the limit on open files above the usual 1,024, as far as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MAX_DESCRIPTORS if hard == resource.RLIM_INFINITY else min(MAX_DESCRIPTORS, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):  # the system may allow less than it reports
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def client_places(tcp_ports: int = 0) -> Places:
    """The connection limit of the client port. ``tcp_ports``: the number of other ports that
    share the descriptors."""
    limit = _limit() - tcp_ports * tcp_places()
    return Places(max(limit - SPARE_DESCRIPTORS, limit // 2), SURPLUS)


def tcp_places() -> int:
    """The connection limit of the direct port, and of the Redis port."""
    return _limit() // 4


def _limit() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return MAX_DESCRIPTORS if soft == resource.RLIM_INFINITY else soft


def usable_cores(root: Path = Path("/")) -> int:
    """The cores that this process may run on, or fewer if its control groups have a quota."""
    affinity = getattr(os, "sched_getaffinity", None)
    cores = len(affinity(0)) if affinity else os.cpu_count() or 1
    return max(1, min([cores, *_quotas(root)]))


def _quotas(root: Path) -> Iterator[int]:
    """In whole cores, of each control group from this process's own up, in both versions."""
    for line in _words(root / "proc/self/cgroup"):
        controllers, _, group = line.partition(":")[2].partition(":")
        if controllers and "cpu" not in controllers.split(","):
            continue
        for level in (own := Path(group.lstrip("/")), *own.parents):
            at = root / "sys/fs/cgroup" / controllers / level
            names = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if controllers else ("cpu.max",)
            match [word for name in names for word in _words(at / name)]:
                case [quota, period] if quota.isdecimal() and period.isdecimal():
                    yield int(quota) // int(period)


def _words(file: Path) -> list[str]:
    try:
        return file.read_text(errors="replace").split()
    except OSError:
        return []
