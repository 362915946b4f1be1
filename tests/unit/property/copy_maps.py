"""Histories of maps in which members come, go, backfill, lose their tiers, and fall out of sync."""

from __future__ import annotations

from dataclasses import dataclass

from hypothesis import strategies as st

from tiercluster.tiermap import (
    TIERS,
    Command,
    MapState,
    NodeBackfilled,
    NodeJoined,
    NodeState,
    NodeStopped,
    RemoveNode,
    ReplicaInSync,
    ReplicaOutOfSync,
    Restore,
    TierFailed,
    TierMap,
    TierRecovered,
    TierRecovering,
    TierRef,
    apply,
)

NODES = ("n1", "n2", "n3", "n4")
TOKEN = "boot"

nodes = st.sampled_from(NODES)
STEPS = st.one_of(
    st.tuples(st.just("join"), nodes, st.sampled_from(["1", "1", "1", "2.5"])),
    st.tuples(st.just("stop"), nodes, st.just("")),
    st.tuples(st.just("remove"), nodes, st.just("")),
    st.tuples(st.just("tiers down"), nodes, st.just("")),
    st.tuples(st.just("tiers up"), nodes, st.just("")),
    st.tuples(st.just("backfilled"), nodes, st.just("")),
    st.tuples(st.just("backfilled"), nodes, st.just("")),
    st.tuples(st.just("out_of_sync"), nodes, nodes),
    st.tuples(st.just("in_sync"), nodes, nodes),
)
Step = tuple[str, str, str]


@dataclass
class History:
    """``maps``: one for each version."""

    state: MapState
    maps: list[TierMap]
    count: int = 0

    def take(self, step: Step) -> None:
        for command in self._commands(step):
            before = self.state.map
            self.state = apply(self.state, command)
            if self.state.map != before:
                self.maps.append(self.state.map)

    def _commands(self, step: Step) -> list[Command]:
        what, node, more = step
        self.count += 1
        tier_map, name = self.state.map, f"s{self.count}"
        member, by = tier_map.member(node), tier_map.member(more)
        incarnation = member.incarnation if member else ""
        if what == "join" and member is not None and member.state is NodeState.LEFT:
            back = Restore(id=f"{name}back", by="op", node=node, tiers=TIERS)
            return [back, joined(node, name, float(more), number=self.count + 1)]
        if what == "join":
            return [joined(node, name, float(more), incarnation)]
        if member is None:
            return []
        match what:
            case "stop":
                return [NodeStopped(id=name, by="op", node=node, incarnation=incarnation)]
            case "remove":
                return [RemoveNode(id=name, by="op", node=node, force=True)]
            case "tiers down":
                return [
                    TierFailed(
                        id=f"{name}{r.tier}",
                        by=node,
                        ref=TierRef(node, r.tier),
                        generation=r.generation,
                        reason="EIO",
                    )
                    for r in member.tiers
                ]
            case "tiers up":
                return [
                    c(
                        id=f"{name}{c.__name__}{r.tier}",
                        by=node,
                        ref=TierRef(node, r.tier),
                        generation=r.generation,
                    )
                    for r in member.tiers
                    for c in (TierRecovering, TierRecovered)
                ]
            case "backfilled":
                return [
                    NodeBackfilled(
                        id=name,
                        by=node,
                        node=node,
                        incarnation=incarnation,
                        known_version=self.state.map.version,
                    )
                ]
            case "out_of_sync" | "in_sync":
                kind = ReplicaOutOfSync if what == "out_of_sync" else ReplicaInSync
                return [
                    kind(
                        id=name,
                        by=more,
                        node=node,
                        incarnation=incarnation,
                        by_incarnation=by.incarnation if by else "",
                    )
                ]
        raise AssertionError(what)


def joined(
    node: str,
    name: str,
    weight: float = 1.0,
    expected: str = "",
    replicas: int = 2,
    number: int = 0,
) -> NodeJoined:
    number = number or int(expected.partition("#")[2] or 0) + 1
    return NodeJoined(
        id=name,
        by=node,
        node=node,
        cluster="c",
        address="a:1",
        weight=weight,
        expected=expected,
        incarnation=f"{TOKEN}#{number}",
        max_unavailable=1.0,
        replicas=replicas,
    )


def begun(replicas: int) -> History:
    """All four serve."""
    history = History(MapState(), [])
    for node in NODES:
        history.state = apply(history.state, joined(node, f"j{node}", replicas=replicas))
    for node in NODES:
        history.take(("backfilled", node, ""))
    history.maps = [history.state.map]
    assert all(m.serves for m in history.maps[0].members)
    return history
