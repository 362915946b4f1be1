"""What a process may do here: run a node, open files, print any text, and see others."""

from __future__ import annotations

import io
import os
import sys
from contextlib import suppress
from pathlib import Path

if sys.platform != "win32":
    import resource

RUNS_NODES = sys.platform != "win32"
NO_NODES = (
    "nodes do not run on Windows: run them in WSL or with Docker Compose, and connect from here. "
    "tiercluster.local() needs no node"
)


def open_file_limit() -> int | None:
    """Return how many files and sockets this process may have open; None if there is no limit."""
    if sys.platform == "win32":
        return None
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if soft == resource.RLIM_INFINITY else soft


def raise_open_file_limit(count: int) -> None:
    """Raise `open_file_limit` to this count, or as far as the system allows."""
    if sys.platform != "win32":
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = count if hard == resource.RLIM_INFINITY else min(count, hard)
        if soft != resource.RLIM_INFINITY and soft < wanted:
            with suppress(ValueError, OSError):  # the system may allow less than it reports
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def print_unicode() -> None:
    """Write UTF-8 to pipes and files on Windows, whose code pages lack most characters."""
    for stream in (sys.stdout, sys.stderr):
        if sys.platform == "win32" and isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding="utf-8", errors=stream.errors)


def environment_of(pid: int) -> dict[str, str] | None:
    """Return the environment variables with which a process began; None if it has ended."""
    if sys.platform != "linux":
        import psutil  # noqa: PLC0415 - Linux does without it

        try:
            return dict(psutil.Process(pid).environ())
        except psutil.Error, OSError:
            return None

    try:
        entries = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0")
    except OSError:
        return None
    return dict(entry.split("=", 1) for entry in entries if "=" in entry) or None
