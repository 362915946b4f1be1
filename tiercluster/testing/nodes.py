"""The node processes of a test cluster: their ports, their commands, and their start and end."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tiercluster.common.interpreter import python_command, python_environment
from tiercluster.common.launcher import Process, spawn
from tiercluster.common.ports import HOST, reserved_ports
from tiercluster.node.settings import DIRECT_PORT_OFFSET

from .processes import environment, wait_ready

PROGRAM = python_command("-m", "tiercluster")
PORTS_EACH = 3
ALONE = {"TIERCLUSTER_DISCOVERY_WAIT_S": "0"}  # no other cluster has a member at a reserved port
SMALL = {"TIERCLUSTER_COLD": "256MiB"}  # unless a flag says otherwise, whatever space is free


@dataclass(frozen=True, slots=True)
class NodePorts:
    """The ports of a test node."""

    client: int
    raft: int
    http: int


class Nodes:
    """The processes of the voters n1 to nN, each a `tiercluster start` with ``flags``.

    This class is not public. Our own tests override its methods to run nodes on other hosts, disks
    and clocks.
    """

    def __init__(
        self, directory: Path, count: int, flags: Sequence[str], program: Sequence[str] = PROGRAM
    ) -> None:
        self.directory = directory
        self.ids = [f"n{i + 1}" for i in range(count)]
        self.processes: dict[str, Process] = {}
        self._flags = tuple(flags)
        self._program = tuple(program)
        self._group: int | None = None  # the process group that the nodes join
        self._reserved = ExitStack()
        weakref.finalize(self, self._reserved.close)  # if it is never started
        self.ports = self._choose_ports(self.ids)

    def _choose_ports(self, nodes: Sequence[str]) -> dict[str, NodePorts]:
        """Reserve three consecutive free ports for each node, and its default direct port."""
        offsets = range(PORTS_EACH * len(nodes))
        direct_offsets = [offset - DIRECT_PORT_OFFSET for offset in offsets[::PORTS_EACH]]
        first_port = self._reserved.enter_context(reserved_ports({*offsets, *direct_offsets}))

        ports = {}
        for index, node in enumerate(nodes):
            base_port = first_port + PORTS_EACH * index
            ports[node] = NodePorts(client=base_port, raft=base_port + 1, http=base_port + 2)
        return ports

    def host(self, node: str) -> str:
        """Return the IP address that the node listens on."""
        return HOST

    def data(self, node: str) -> Path:
        return self.directory / "data" / node

    def environment(self, node: str) -> dict[str, str]:
        return python_environment(environment(**ALONE, **SMALL))

    def command(self, node: str) -> list[str]:
        """Return the command line that starts a node."""
        ports = self.ports[node]
        host = self.host(node)
        return [
            *(*self._program, "start", "--id", node),
            *("--listen", f"{host}:{ports.client}"),
            *("--raft", f"{host}:{ports.raft}"),
            *("--http", f"{host}:{ports.http}"),
            *("--data", str(self.data(node))),
            *self._joining(node, list(self.ports)),
            *self._flags,
        ]

    def _joining(self, node: str, voters: Sequence[str]) -> list[str]:
        """Return the flags with which the node finds the other voters."""
        return [f"--peer={n}={self.host(n)}:{self.ports[n].raft}" for n in voters if n != node]

    def launch(self, *nodes: str) -> None:
        """Start these nodes without waiting for them."""
        for node in nodes:
            self.data(node).mkdir(parents=True, exist_ok=True)
            self.processes[node] = self._spawn(node)

    def _spawn(self, node: str) -> Process:
        command = self.command(node)
        env = self.environment(node)
        start = partial(spawn, command, env, process_group=self._group)
        return Process(self.directory / node, start)

    def wait_ready(self, *nodes: str) -> None:
        wait_ready([self.processes[node] for node in nodes])

    def is_alive(self, node: str) -> bool:
        return node in self.processes and self.processes[node].is_alive

    def close(self) -> None:
        """Kill the nodes, as nobody needs their data, and give up their ports."""
        for process in self.processes.values():
            process.kill()
        self._reserved.close()
