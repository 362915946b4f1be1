"""The shapes of network partitions: which paths between hosts are cut."""

from __future__ import annotations

from collections.abc import Sequence

from tests.simulation.models.loop import Loop
from tests.simulation.models.node_model import SimNode

Paths = list[tuple[str, str]]  # from whom, to whom


def around(node: SimNode, others: Sequence[SimNode]) -> Paths:
    """Return the paths between this node and the others, both ways."""
    names = [other.name for other in others if other is not node]
    return [(node.name, name) for name in names] + [(name, node.name) for name in names]


def pair(loop: Loop, hosts: list[str]) -> tuple[str, str]:
    """Choose two hosts, or the only one and a client."""
    a, b = loop.random.sample(hosts, 2) if len(hosts) > 1 else (hosts[0], "c1")
    return a, b


def one_way(loop: Loop, hosts: list[str]) -> Paths:
    """Choose one direction of one link, or of all links of a host."""
    a, b = pair(loop, hosts)
    if not loop.chance(0.5):
        return [(a, b)]
    outward = loop.chance(0.5)
    return [(a, other) if outward else (other, a) for other in hosts if other != a]


def halves(loop: Loop, hosts: list[str]) -> Paths:
    left = [host for host in hosts if loop.chance(0.5)]
    right = [host for host in hosts if host not in left]
    return [path for a in left for b in right for path in ((a, b), (b, a))]
