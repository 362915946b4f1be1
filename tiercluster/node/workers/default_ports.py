"""Keeps a node's default direct port apart from the ports of other nodes on the same machine.

By default, a node takes the ports 100 below and 100 above its client port. So the direct port of
one node is the Raft port of a node whose client port is 200 lower.
"""

from __future__ import annotations

from collections.abc import Iterable

from tiercluster.common.addresses import is_of_this_machine, join, port_problem, split
from tiercluster.node.settings import DIRECT_PORT_OFFSET, NodeSettings
from tiercluster.tiermap import TierMap

MAX_PORT = 2**16 - 1


def addresses_of_members(settings: NodeSettings, saved_map: TierMap) -> set[str]:
    """Return the client and Raft addresses of the cluster that a starting node knows of."""
    raft_addresses = {address for _, address in (*settings.peers, *saved_map.raft_voters)}
    return raft_addresses | {member.address for member in saved_map.present}


def is_reserved(port: int, addresses: Iterable[str]) -> bool:
    """Return whether one of these addresses is this port of this machine, even if it is free."""
    return any(
        address.endswith(f":{port}") and is_of_this_machine(address) for address in addresses
    )


def blame_direct_port(address: str, flag: str) -> str | None:
    """Explain that a busy port may be another node's direct port; None if it cannot be one.

    ``flag`` is the option of `start` that has chosen the address.
    """
    host, port = split(address)
    client_port = port + DIRECT_PORT_OFFSET
    if client_port > MAX_PORT or not is_of_this_machine(address):
        return None
    if not port_problem(join(host, client_port)):
        return None

    return (
        f"if a node listens on port {client_port}, it has taken {port} as its direct port: "
        f"restart that node with another --direct, or choose another {flag}"
    )
