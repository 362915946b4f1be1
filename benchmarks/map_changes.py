"""How long a member does not answer when the map changes: `python benchmarks/map_changes.py`.

A cluster of so many members is made in memory. One member is new, dies, and returns; measured is
the time that the serving thread of another takes for each map, after its control thread has
prepared it as in a node. The longest of all maps of each change is printed, in milliseconds.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from typing import Any

from tiercluster.cluster.protocol.routing import prepare
from tiercluster.node.common.messages import UseMap, Withhold
from tiercluster.node.settings import NodeSettings
from tiercluster.node.shard.core import ShardCore
from tiercluster.tiermap import (
    Command,
    MapState,
    NodeBackfilled,
    NodeJoined,
    Rebalanced,
    ReportUnreachable,
    apply,
)

VOTERS = ("n0", "n1", "n2")


class World:
    """The log of the cluster."""

    def __init__(self, members: int) -> None:
        self.state, self._count = MapState(), 0
        self.names = [f"n{i}" for i in range(members)]
        for name in self.names:
            self.join(name, "")
        self.commit(Rebalanced, self.names[0], known=self.state.map.version)

    def commit(self, kind: type[Command], by: str, **fields: Any) -> None:
        self._count += 1
        self.state = apply(self.state, kind(id=str(self._count), by=by, **fields))

    def join(self, name: str, expected: str) -> None:
        number = int(expected.rpartition("#")[2] or 0) + 1
        self.commit(
            NodeJoined,
            name,
            node=name,
            cluster="c",
            address=f"{name}:1",
            raft=f"{name}:2" if name in VOTERS else "",
            expected=expected,
            incarnation=f"{name}#{number}",
        )

    def incarnation(self, name: str) -> str:
        member = self.state.map.member(name)
        return member.incarnation if member is not None else ""


def measured(world: World, core: ShardCore, change: Callable[[], None]) -> tuple[float, float]:
    """The time for the map that the change makes: of the serving thread, and to prepare it."""
    change()
    began = time.perf_counter()
    prepare(world.state.map)
    prepared = time.perf_counter()
    core.step(UseMap(world.state), time.monotonic())
    return time.perf_counter() - prepared, prepared - began


def run(members: int) -> None:
    world = World(members)
    core = ShardCore(NodeSettings(id="n0"), "n0", time.monotonic())
    core.step(Withhold(frozenset(), True), time.monotonic())
    core.step(UseMap(world.state), time.monotonic())
    map_ = world.state.map

    def report(by: str) -> None:
        world.commit(
            ReportUnreachable, by, node="n1", incarnation=world.incarnation("n1"), lost=True
        )

    def fill(name: str) -> None:
        known = world.state.map.version
        world.commit(
            NodeBackfilled, name, node=name, incarnation=world.incarnation(name), known=known
        )

    changes: dict[str, list[Callable[[], None]]] = {
        "a new member": [
            lambda: world.join("new", ""),
            lambda: world.commit(Rebalanced, "n0", known=world.state.map.version),
        ],
        "a death": [lambda by=by: report(by) for by in ("n0", "n2")],
        "a return": [lambda: world.join("n1", world.incarnation("n1")), lambda: fill("n1")],
    }
    for name, steps in changes.items():
        took = [measured(world, core, step) for step in steps]
        longest, prepared = max(t for t, _ in took) * 1000, max(p for _, p in took) * 1000
        print(
            f"{members:4} members, {name:12}: {longest:6.1f} ms; to prepare it {prepared:6.1f} ms"
        )
    assert world.state.map.version > map_.version


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("members", type=int, nargs="*", default=[3, 10, 100, 300])
    for count in parser.parse_args().members:
        run(count)
