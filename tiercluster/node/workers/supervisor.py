"""Tells systemd that this node is ready, alive or stopping, if it was started with Type=notify.

The protocol is that of sd_notify(3): lines of text, as datagrams to the socket in NOTIFY_SOCKET.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

LOOK_S = 5.0  # between checks, unless the watchdog needs them more often
LOOKS = 4  # checks per watchdog timeout


@dataclass(frozen=True, slots=True)
class Life:
    """``turned_at``: a monotonic time since which every worker has done a turn. ``status``: one
    line for `systemctl status`."""

    turned_at: float
    status: str


class Supervisor:
    """Does nothing unless ``environ`` names a socket. ``look`` may be called from any thread."""

    def __init__(self, environ: Mapping[str, str], look: Callable[[], Life]) -> None:
        path = environ.get("NOTIFY_SOCKET", "")
        self._path = "\0" + path[1:] if path.startswith("@") else path  # an abstract address
        self._look = look
        self._patience_s = _patience_s(environ)
        self._status = ""
        self._ended = threading.Event()

    @property
    def is_there(self) -> bool:
        return bool(self._path)

    def start(self) -> None:
        if self.is_there:
            threading.Thread(target=self._run, name="supervisor", daemon=True).start()

    def end(self) -> None:
        self._ended.set()

    def tell(self, *lines: str) -> None:
        """Send these lines. Errors are ignored: the watchdog notices missing messages."""
        if not self.is_there:
            return
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifier:
            notifier.setblocking(False)
            notifier.sendto("\n".join(lines).encode(), self._path)

    def _run(self) -> None:
        pause_s = min(LOOK_S, self._patience_s / LOOKS)
        while not self._ended.wait(pause_s):
            self.tell(*self.news(time.monotonic()))

    def news(self, now: float) -> list[str]:
        """The lines to send now: the status if it has changed, and WATCHDOG=1 only if every worker
        has run recently."""
        life = self._look()
        lines = [f"STATUS={life.status}"] if life.status != self._status else []
        self._status = life.status
        is_alive = now - life.turned_at < self._patience_s / 2
        return [*lines, "WATCHDOG=1"] if is_alive else lines


def _patience_s(environ: Mapping[str, str]) -> float:
    """How long systemd waits for WATCHDOG=1; infinite if it does not watch this process."""
    asked, process = environ.get("WATCHDOG_USEC", ""), environ.get("WATCHDOG_PID", "")
    is_watched = asked.isdecimal() and int(asked) and process in ("", str(os.getpid()))
    return int(asked) / 1e6 if is_watched else float("inf")
