"""A process's resident memory, and how much it may grow during a long run.

assert grown(before, after) == []
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

# The growth allowed for the tables of events and outcomes, which fill up.
GROWTH = 0.03
GROWTH_BYTES = 3 * 2**20
MIB = 2**20


def memory_bytes(pid: int) -> int:
    """Return a process's resident memory."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def is_grown(before: int, after: int) -> bool:
    """Return whether a process's memory, in bytes, has grown more than allowed."""
    return after > before * (1 + GROWTH) + GROWTH_BYTES


def grown(before: Mapping[str, int], after: Mapping[str, int]) -> list[str]:
    """Return one sentence for each process, by name, that has grown too much."""
    return [
        f"{name} has grown from {before[name] / MIB:.1f} to {after[name] / MIB:.1f} MiB"
        for name in before
        if is_grown(before[name], after[name])
    ]


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process and its descendants."""
    tasks = Path(f"/proc/{pid}/task").glob("*/children")
    children = [int(child) for task in tasks for child in task.read_text().split()]
    return memory_bytes(pid) + sum(map(resident_bytes, children))
