"""A network link of ordinary speed: two network namespaces, joined by a shaped cable. Root only."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
from contextlib import ExitStack

import psutil

CLONE_NEWNET = 0x40000000
SERVER_HOST = "192.0.2.1"
CLIENT_HOST = "192.0.2.2"


def can_shape_links() -> bool:
    return os.geteuid() == 0 and all(map(shutil.which, ["ip", "tc", "nsenter", "unshare"]))


class Link(ExitStack):
    """Moves this thread for good into a network of its own, whose only neighbour is the server.

    Attributes:
        launcher: A prefix for the commands of programs that are to run at the other end.
    """

    def __init__(self) -> None:
        super().__init__()
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), "cannot make a network namespace")

        # The server's namespace lasts until this process has its input closed.
        command = ["unshare", "--net", "sh", "-c", "echo ready && exec cat"]
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.enter_context(holder)
        assert holder.stdout is not None
        holder.stdout.readline()

        self.launcher = "nsenter", f"--target={holder.pid}", "--net"
        self._launchers = {"client": (), "server": self.launcher}
        self._run("client", f"ip link add client type veth peer name server netns {holder.pid}")
        for end, host in ("client", CLIENT_HOST), ("server", SERVER_HOST):
            self._run(end, f"ip address add {host}/24 dev {end}")
            self._run(end, f"ip link set {end} up")
            self._run(end, "ip link set lo up")

    def limit(self, megabits_per_s: int | None) -> None:
        """Limit each direction to this rate, or remove the limit."""
        if megabits_per_s is None:
            queue = "pfifo"
        else:
            queue = f"tbf rate {megabits_per_s}mbit burst 128k latency 50ms"
        for end in self._launchers:
            self._run(end, f"tc qdisc replace dev {end} root {queue}")

    def received_bytes(self) -> int:
        """Return how much the client has received so far."""
        return int(psutil.net_io_counters(pernic=True)["client"].bytes_recv)

    def sent_bytes(self) -> int:
        """Return how much the client has sent so far."""
        return int(psutil.net_io_counters(pernic=True)["client"].bytes_sent)

    def _run(self, end: str, command: str) -> None:
        subprocess.run([*self._launchers[end], *command.split()], check=True)
