"""A map with replicas, to which a test applies one command after the other."""

from __future__ import annotations

from typing import Any

from tiercluster.tiermap import (
    DiskExcluded,
    MapState,
    Member,
    OutcomeCode,
    Tier,
    TierFailed,
    TierMap,
    TierRecovered,
    TierRef,
    apply,
)

DONE, STALE, REFUSED = OutcomeCode.DONE, OutcomeCode.STALE, OutcomeCode.REFUSED


class Log:
    def __init__(self, count: int = 3) -> None:
        members = tuple(Member(f"n{n + 1}", "a:1", incarnation="i") for n in range(count))
        self.state = MapState(TierMap("c", 5, 5, members, replicas=2))

    @property
    def map(self) -> TierMap:
        return self.state.map

    def commit(self, kind: Any, **fields: Any) -> OutcomeCode:
        self.state = apply(self.state, kind(id=str(len(self.state.outcomes)), by="n2", **fields))
        return self.state.outcomes[-1].code

    def fail(self, node: str) -> OutcomeCode:
        return self.commit(TierFailed, ref=TierRef(node, Tier.COLD), generation=1, reason="eio")

    def recover(self, node: str) -> OutcomeCode:
        return self.commit(TierRecovered, ref=TierRef(node, Tier.COLD), generation=1, keep=True)

    def unplace(self, node: str) -> OutcomeCode:
        return self.commit(DiskExcluded, node=node, incarnation="i")

    def lose(self, node: str) -> None:
        self.fail(node)
        assert self.unplace(node) is DONE
