"""Redis itself, as the control of a test."""

from __future__ import annotations

import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .cluster import wait_until
from .ports import free_ports


def redis_version() -> str:
    """Return the version of `redis-server` on the PATH, such as 7.0.15; empty if there is none."""
    program = shutil.which("redis-server")
    said = subprocess.check_output([program, "--version"], text=True) if program else ""
    return said.partition(" v=")[2].partition(" ")[0]


@contextmanager
def real_redis(folder: Path) -> Iterator[int]:
    """Run a Redis server that saves no keys, and yield its port."""
    (port,) = free_ports(1)
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    server = subprocess.Popen([*command, "--dir", str(folder)], stdout=subprocess.DEVNULL)
    try:
        wait_until(lambda: _accepts(port), "Redis serves")
        yield port
    finally:
        server.kill()
        server.wait()


def _accepts(port: int) -> bool:
    with socket.socket() as s:
        return s.connect_ex(("127.0.0.1", port)) == 0
