"""The map's state machine, with the commands that stop and start a cluster."""

from __future__ import annotations

from typing import Any

from tiercluster.tiermap import (
    Command,
    MapState,
    NodeBackfilled,
    NodeJoined,
    NodeStopped,
    Rebalanced,
    TierMap,
    apply,
)

INCARNATIONS = {"n1": "boot#1", "n2": "i2", "n3": "i3"}


class Committed:
    """The log of a cluster of three members, all backfilled."""

    def __init__(self) -> None:
        self.state = MapState()
        self._count = 0
        for node, incarnation in INCARNATIONS.items():
            self.join(node, incarnation)
        for member in self.map.members:
            if member.backfilling:
                known = self.map.version
                self.commit(
                    NodeBackfilled,
                    node=member.id,
                    incarnation=member.incarnation,
                    known_version=known,
                )
        self.commit(Rebalanced, known_version=self.map.version)

    @property
    def map(self) -> TierMap:
        return self.state.map

    def commit(self, kind: type[Command], by: str = "", **fields: Any) -> TierMap:
        self._count += 1
        before = self.map.version
        self.state = apply(self.state, kind(id=str(self._count), by=by, **fields))
        assert self.map.version == before + 1, self.state.outcomes[-1]
        return self.map

    def join(self, node: str, incarnation: str, expected: str = "", keep: bool = False) -> TierMap:
        return self.commit(
            NodeJoined,
            node,
            node=node,
            cluster="c",
            address="a:1",
            incarnation=incarnation,
            expected=expected,
            saved_incarnation=expected if keep else "",
            replicas=2,
        )

    def stop(self, *nodes: str) -> None:
        for node in nodes:
            self.commit(NodeStopped, node, node=node, incarnation=INCARNATIONS[node])
