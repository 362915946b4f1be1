"""Plans the nodes of a development cluster: their names, ports, hosts and arguments."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from tiercluster.common.ports import HOST
from tiercluster.node.settings import DIRECT_PORT_OFFSET

FEW_VOTERS = 3
MAX_VOTERS = 5
SHARD_PORTS = 10  # between two nodes with shards, whatever their number
RAFT_OFFSET = 100
HTTP_OFFSET = 200
OFFSETS = 0, RAFT_OFFSET, HTTP_OFFSET
LOG = "log"
UNTIL_EOF = "--until-eof"


@dataclass(frozen=True, slots=True)
class NodePlan:
    """One node to start. ``arguments`` are those of `tiercluster start`."""

    id: str
    listen: str
    http: str
    data: Path
    arguments: tuple[str, ...]

    @property
    def log(self) -> Path:
        return self.data / LOG

    @property
    def domains(self) -> str:
        """The node's simulated host and zone as text, such as ``host=h1 zone=z1 ``, if any."""
        return "".join(
            f"{flag.removeprefix('--')}={value} "
            for flag, value in pairwise(self.arguments)
            if flag in ("--host", "--zone")
        )

    @property
    def command(self) -> str:
        """The shell command that runs this node alone; ctrl-c stops it."""
        arguments = [argument for argument in self.arguments if argument != UNTIL_EOF]
        return shlex.join(("tiercluster", "start", *arguments))


@dataclass(frozen=True, slots=True)
class Layout:
    """The simulated hosts and zones of a development cluster.

    Nodes are assigned to hosts round-robin, and so are hosts to zones. That spreads the first
    nodes, which are the voters, as widely as possible.

    Attributes:
        hosts: The number of hosts; 0 to simulate none.
        zones: The number of zones; 0 to simulate none.
        kept_voters: The number of voters in an earlier run whose data is reused, or else 0.
    """

    hosts: int = 0
    zones: int = 0
    kept_voters: int = 0

    def flags(self, node_index: int) -> list[str]:
        """Return the --host and --zone arguments for a node, if hosts are simulated."""
        if not self.hosts:
            return []

        host_index = node_index % self.hosts
        flags = ["--host", f"h{host_index + 1}"]
        if self.zones:
            flags += ["--zone", f"z{host_index % self.zones + 1}"]
        return flags

    def voters(self, nodes: int) -> int:
        """Return how many nodes vote. With three or more hosts, each voter has its own host."""
        if self.kept_voters:
            return min(nodes, self.kept_voters)
        if self.hosts < FEW_VOTERS:
            return min(nodes, MAX_VOTERS)
        return MAX_VOTERS if self.hosts >= MAX_VOTERS else FEW_VOTERS


ONE_MACHINE = Layout()


def plans(
    nodes: int, port: int, data: Path, extra: Sequence[str] = (), layout: Layout = ONE_MACHINE
) -> tuple[NodePlan, ...]:
    """Plan the nodes of a local cluster, of which the first few are voters.

    Args:
        nodes: The number of nodes.
        port: The client port of the first node, from which all other ports follow.
        data: The directory that gets a subdirectory for each node.
        extra: Further arguments for each node's `tiercluster start`.
        layout: The simulated hosts and zones.
    """
    voters = range(layout.voters(nodes))
    return tuple(
        _plan_node(index, voters, port, data, extra=(*layout.flags(index), *extra))
        for index in range(nodes)
    )


def port_offsets(nodes: int, has_shards: bool = False) -> list[int]:
    """Return all ports that a local cluster may use, as offsets from its first port."""
    width = nodes * (SHARD_PORTS if has_shards else 1)
    return [offset + i for offset in (-DIRECT_PORT_OFFSET, *OFFSETS) for i in range(width)]


def _plan_node(index: int, voters: range, port: int, data: Path, extra: Sequence[str]) -> NodePlan:
    """Work out the name, addresses and `tiercluster start` arguments of one node.

    ``voters`` holds the indexes of the Raft voters, and ``port`` is the first node's client port.
    """
    ports_per_node = SHARD_PORTS if "--shards" in extra else 1

    def address_of(node_index: int, offset: int = 0) -> str:
        return f"{HOST}:{port + offset + ports_per_node * node_index}"

    node = f"n{index + 1}"
    listen = address_of(index)
    http = address_of(index, HTTP_OFFSET)
    arguments = ["--id", node, "--listen", listen, "--http", http, "--data", str(data / node)]

    if index in voters:
        arguments += ["--raft", address_of(index, RAFT_OFFSET)]
        for peer in voters:
            if peer != index:
                arguments += ["--peer", f"n{peer + 1}={address_of(peer, RAFT_OFFSET)}"]
    else:
        arguments += ["--join", address_of(0)]

    return NodePlan(node, listen, http, data / node, arguments=(*arguments, UNTIL_EOF, *extra))
