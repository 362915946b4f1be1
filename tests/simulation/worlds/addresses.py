"""Addresses that pass from node to node, as those of pods do (docs/design/connections.md).

The map and the clients keep a node's old address until it has joined again. So their messages reach
another member meanwhile, or even their own sender. The usual checkers judge these worlds.
"""

from __future__ import annotations

from random import Random

from tests.simulation.models.network import Network
from tests.simulation.models.node_model import SimNode

from .plan import Plan

SPARE_ADDRESS = "10.0.0.1:spare"  # no client has it as a seed


class Addresses:
    """Gives each new process any address at which no other process listens."""

    def __init__(self, plan: Plan, network: Network, nodes: list[SimNode]) -> None:
        self._network = network
        self._random = Random(f"addresses {plan.seed}")
        # A client finds the cluster only if some node has one of its seeds.
        self._pool = (*plan.seeds, SPARE_ADDRESS) if len(nodes) > 1 else plan.seeds
        for node in nodes:
            node.before_start = self._reassign

    def _reassign(self, node: SimNode) -> None:
        taken = {address for address, server in self._network.servers.items() if server.is_up}
        address = self._random.choice([free for free in self._pool if free not in taken])
        if address != node.settings.listen:
            node.listen_at(address)
