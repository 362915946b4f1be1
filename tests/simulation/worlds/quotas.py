"""An operator who sets, lowers and removes quotas, and the checker that nodes keep them.

A quota excuses misses in its own namespace, and nothing else: no stale read, and no loss of others.
"""

from __future__ import annotations

from math import inf
from random import Random
from typing import TYPE_CHECKING

from tests.simulation.checkers.internals import visible
from tests.simulation.checkers.promises import Violation
from tests.simulation.models.node_model import SimNode
from tiercluster.cluster.protocol.routing import holders
from tiercluster.values.keys import namespace_of

from .workload import Operators

if TYPE_CHECKING:
    from .world import ClusterWorld

WITHIN = "a namespace stays within its quota"
LIMITS = (0, 1000, 8000, 20_000, 60_000)
SLACK_BYTES = 500  # in place of the real minimum
SIZE_ERROR = 1.04  # of the index
TRIMMED_S = 8.0


class Quotas:
    """Changes the quotas of the plan's limited namespaces at random, and checks their usage."""

    def __init__(self, world: ClusterWorld, operators: Operators) -> None:
        self._world = world
        self._operators = operators
        self._names = world.plan.limited
        self._random = Random(f"quotas {world.plan.seed}")
        self._is_on = True
        world.checkers.excuses.limited_until = inf
        for name in self._names:
            self._change(name)

    def _change(self, name: bytes) -> None:
        if self._is_on:
            self._operators.limit(name, self._random.choice(LIMITS))
            self._world.loop.after(self._random.uniform(0.3, 3.0), self._change, name)

    def stop(self) -> None:
        self._is_on = False

    def finish(self) -> None:
        """Check that the recovered cluster keeps its current quotas, and then lower ones."""
        self._judge()
        self._limit_all(self._random.choice(LIMITS[1:3]))
        self._judge()
        self._limit_all(0)
        self._world.checkers.excuses.limited_until = self._world.loop.now

    def _limit_all(self, limit_bytes: int) -> None:
        loop = self._world.loop
        wanted = {name: limit_bytes for name in self._names if limit_bytes}
        until = loop.now + TRIMMED_S
        while any(
            node.core and dict(node.core.view.map.quotas) != wanted for node in self._world.nodes
        ):
            if loop.now > until:
                raise Violation(WITHIN, f"not all nodes have got the limits {wanted}")
            for name in self._names:
                self._operators.limit(name, limit_bytes)
            loop.run(loop.now + 1.0)

    def _judge(self) -> None:
        loop = self._world.loop
        tier_map = self._world.consensus.state.map
        until = loop.now + TRIMMED_S
        table = holders(tier_map)
        for node in self._world.nodes:
            share = sum(node.name in names for names in table) / len(table)
            for name, limit_bytes in tier_map.quotas:
                while (held := self._held(node, name)) > limit_bytes * share * SIZE_ERROR:
                    if loop.now > until:
                        text = f"{held} bytes of {name!r}, with {share:.0%} of {limit_bytes}"
                        raise Violation(WITHIN, f"{node.name} has {text}")
                    loop.run(loop.now + 0.2)

    def _held(self, node: SimNode, name: bytes) -> int:
        """Measure a namespace's bytes on a node, without using the node's own figures."""
        keys = [key for key in self._world.plan.all_keys if namespace_of(key) == name]
        parts = [file.part for file in node.disk.files.values()]
        in_files = sum(part.size_bytes for part in parts if namespace_of(part.key) == name)
        return in_files + sum(
            len(k) + len(entry.value) for k in keys if (entry := visible(node, k))
        )
