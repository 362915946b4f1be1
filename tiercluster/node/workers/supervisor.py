"""Tells systemd that this node is ready, alive or stopping, if it was started with Type=notify.

The protocol is that of sd_notify(3): lines of text, as datagrams to the socket in NOTIFY_SOCKET.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress

from tiercluster.common.clock import monotonic
from tiercluster.node.monitoring.page.life import Life

CHECK_INTERVAL_S = 5.0  # between checks, unless the watchdog needs them more often
CHECKS_PER_TIMEOUT = 4  # of the watchdog


class Supervisor:
    """Sends systemd this node's status, and feeds its watchdog.

    It does nothing unless ``environ`` has NOTIFY_SOCKET. ``life`` returns the node's status line
    and when its workers last ran. It must be safe to call from any thread.
    """

    def __init__(self, environ: Mapping[str, str], life: Callable[[], Life]) -> None:
        path = environ.get("NOTIFY_SOCKET", "")
        if path.startswith("@"):  # systemd's notation for an abstract socket address
            path = "\0" + path.removeprefix("@")
        self._path = path

        self._life = life
        self._watchdog_timeout_s = _watchdog_timeout_s(environ)
        self._status = ""
        self._ended = threading.Event()

    @property
    def is_present(self) -> bool:
        return bool(self._path)

    def start(self) -> None:
        if self.is_present:
            threading.Thread(target=self._run, name="supervisor", daemon=True).start()

    def end(self) -> None:
        self._ended.set()

    def notify(self, *lines: str) -> None:
        """Send lines such as WATCHDOG=1 to systemd's notification socket, if there is one.

        Errors are ignored: systemd's watchdog notices missing messages.
        """
        if not self.is_present:
            return
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifier:
            notifier.setblocking(False)  # noqa: FBT003 - positional only
            notifier.sendto("\n".join(lines).encode(), self._path)

    def _run(self) -> None:
        pause_s = min(CHECK_INTERVAL_S, self._watchdog_timeout_s / CHECKS_PER_TIMEOUT)
        while not self._ended.wait(pause_s):
            self.notify(*self.due_lines(monotonic()))

    def due_lines(self, now: float) -> list[str]:
        """Return the status line if it has changed, and WATCHDOG=1 if no worker hangs."""
        life = self._life()
        lines = []
        if life.status != self._status:
            lines.append(f"STATUS={life.status}")
            self._status = life.status

        has_run_recently = now - life.turned_at < self._watchdog_timeout_s / 2
        if has_run_recently:
            lines.append("WATCHDOG=1")
        return lines


def _watchdog_timeout_s(environ: Mapping[str, str]) -> float:
    """Return how long systemd waits for WATCHDOG=1; infinity if it does not watch this process."""
    microseconds = environ.get("WATCHDOG_USEC", "")
    watched_pid = environ.get("WATCHDOG_PID", "")

    is_enabled = microseconds.isdecimal() and int(microseconds) > 0
    is_for_this_process = watched_pid in ("", str(os.getpid()))
    if is_enabled and is_for_this_process:
        return int(microseconds) / 1e6
    return float("inf")
