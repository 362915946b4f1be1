"""A disk of ordinary speed: ext4 on a loop device, which the kernel throttles. Root only.

With cgroup v1, the limit holds for the device. With cgroup v2 it holds for the processes of one
group, so a program must be started behind `ThrottledDisk.launcher`.
"""

from __future__ import annotations

import os
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

CGROUPS = Path("/sys/fs/cgroup")


class Speed(NamedTuple):
    """The limits of a disk, for reading and for writing each."""

    bytes_per_s: int
    operations_per_s: int


CLOUD = Speed(125_000_000, 3000)  # the default volume of the large providers
SPINNING = Speed(150_000_000, 150)
HUNG = Speed(2, 2)  # the least that the kernel accepts
UNLIMITED = Speed(0, 0)


class ThrottleV1:
    """Limits a device, given as ``MAJOR:MINOR``, through the blkio controller."""

    launcher: tuple[str, ...] = ()

    def __init__(self, device: str, cgroups: Path) -> None:
        self._device = device
        self._group = cgroups / "blkio"

    def limit(self, speed: Speed) -> None:
        for way in "read", "write":
            for unit, most in zip(("bps", "iops"), speed, strict=True):
                setting = self._group / f"blkio.throttle.{way}_{unit}_device"
                setting.write_text(f"{self._device} {most}")

    def close(self) -> None:
        self.limit(UNLIMITED)


class ThrottleV2:
    """Limits a device, given as ``MAJOR:MINOR``, through the io controller of a new group."""

    def __init__(self, device: str, cgroups: Path) -> None:
        self._device = device
        self._group = cgroups / f"tiercluster-{device}"
        # Without the memory controller, the writeback of a group's files escapes its limits.
        (cgroups / "cgroup.subtree_control").write_text("+io +memory")
        self._group.mkdir(exist_ok=True)
        joins = 'echo $$ > "$0" && exec "$@"'
        self.launcher = "sh", "-c", joins, str(self._group / "cgroup.procs")

    def limit(self, speed: Speed) -> None:
        bps, iops = (most or "max" for most in speed)
        limits = f"rbps={bps} wbps={bps} riops={iops} wiops={iops}"
        (self._group / "io.max").write_text(f"{self._device} {limits}")

    def close(self) -> None:
        self.limit(UNLIMITED)
        with suppress(OSError):  # a process is still exiting; the next run reuses the group
            self._group.rmdir()


def throttle_kind(cgroups: Path = CGROUPS) -> type[ThrottleV1 | ThrottleV2] | None:
    """Return the class that can limit a device on this system, if there is one."""
    if (cgroups / "blkio" / "blkio.throttle.read_bps_device").exists():
        return ThrottleV1
    with suppress(OSError):
        if {"io", "memory"} <= {*(cgroups / "cgroup.controllers").read_text().split()}:
            return ThrottleV2
    return None


def can_throttle() -> bool:
    return throttle_kind() is not None and os.geteuid() == 0


class ThrottledDisk(ExitStack):
    """Mounts a new disk at ``path``. Leaving the block removes it.

    Attributes:
        launcher: A prefix for the commands of programs that are to feel the limit.
    """

    def __init__(self, path: Path, speed: Speed = CLOUD, gigabytes: int = 8) -> None:
        super().__init__()
        kind = throttle_kind()
        assert kind is not None
        self.path = path
        image = path.with_suffix(".img")
        with ExitStack() as stack:
            path.mkdir(parents=True, exist_ok=True)
            _run("truncate", "-s", f"{gigabytes}G", image)
            stack.callback(image.unlink)
            _run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image)
            loop = _run("losetup", "--find", "--show", image)
            stack.callback(_run, "losetup", "--detach", loop)
            device = Path("/sys/block", Path(loop).name)
            # Otherwise each sync would wait for the host's own disk, too.
            (device / "queue/write_cache").write_text("write through")
            stack.callback((device / "queue/write_cache").write_text, "write back")
            _run("mount", loop, path)
            stack.callback(_run, "umount", "--lazy", path)
            throttle = kind((device / "dev").read_text().strip(), CGROUPS)
            stack.callback(throttle.close)
            self.limit = throttle.limit
            self.launcher = throttle.launcher
            self.limit(speed)
            self.push(stack.pop_all())

    def sync(self) -> None:
        _run("sync", "--file-system", self.path)

    def drop_cached(self) -> None:
        """Drop its files from the page cache, as in a cache that is much larger than memory."""
        self.sync()
        for path in filter(Path.is_file, self.path.rglob("*")):
            with suppress(FileNotFoundError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()
