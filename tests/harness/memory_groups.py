"""A real memory limit, as a container has: a control group of version 1 or 2. Root only."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")


def _is_v1() -> bool:
    return (CGROUPS / "memory/memory.limit_in_bytes").exists()


def can_limit_memory() -> bool:
    with suppress(OSError):
        has_controller = _is_v1() or "memory" in (CGROUPS / "cgroup.controllers").read_text()
        return has_controller and os.geteuid() == 0
    return False


def _own_v1_group() -> Path:
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, group = line.split(":", 2)
        folder = CGROUPS / "memory" / group.lstrip("/")
        if "memory" in controllers.split(",") and folder.exists():
            return folder
    return CGROUPS / "memory"


class MemoryGroup:
    """A new group whose processes are killed above ``limit_bytes``, and cannot swap.

    Attributes:
        launcher: A prefix for the commands of programs that are to run in the group.
    """

    def __init__(self, name: str, limit_bytes: int) -> None:
        if _is_v1():
            parent = _own_v1_group()
            limit_file = "memory.limit_in_bytes"
            swap_file = "memory.swappiness"
            self._events_file = "memory.oom_control"
        else:
            # In version 2, a group that has processes cannot pass controllers on to its children.
            parent = CGROUPS
            (parent / "cgroup.subtree_control").write_text("+memory")
            limit_file = "memory.max"
            swap_file = "memory.swap.max"
            self._events_file = "memory.events"

        self._folder = parent / f"tiercluster-test-{os.getpid()}-{name}"
        self._folder.mkdir()
        (self._folder / limit_file).write_text(str(limit_bytes))
        with suppress(OSError):  # this kernel has no swap
            (self._folder / swap_file).write_text("0")
        joins = 'echo $$ > "$0" && exec "$@"'
        self.launcher = ["sh", "-c", joins, str(self._folder / "cgroup.procs")]

    @property
    def kills(self) -> int:
        """The number of processes that the kernel has killed for lack of memory."""
        lines = (self._folder / self._events_file).read_text().splitlines()
        return int(dict(line.split() for line in lines)["oom_kill"])

    @property
    def is_empty(self) -> bool:
        return not (self._folder / "cgroup.procs").read_text()

    def remove(self) -> None:
        self._folder.rmdir()
