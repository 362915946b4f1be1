"""Runs programs as users other than root. The tests that use this need root."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

OWNER = 4241
OTHER = 4242


def as_user(user: int) -> list[str]:
    """Return a command prefix. The user may read all files, as Python may be in root's home."""
    return [
        *("setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"),
        *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),
    ]


@contextmanager
def connection_of(user: int, port: int) -> Iterator[None]:
    """Have this user hold a connection to a loopback port."""
    program = f"import socket, sys; s = socket.create_connection(('127.0.0.1', {port})); input()"
    command = [*as_user(user), sys.executable, "-c", program]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as holder:
        try:
            yield
        finally:
            holder.communicate(b"\n")
