"""What exit code 0 of each command promises, by the true state of the world.

Nothing here reads a status, a finding or the table of goals. Each function yields what is not so.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from tests.simulation.models.node_model import SimNode
from tests.simulation.worlds.world import ClusterWorld
from tiercluster.tiermap import TIERS, AdminState, Health, Member, NodeState, Tier, TierMap

Untrue = Iterator[str]
LOOK_S = 0.1
HEARD_S = 0.5  # beyond the consensus's own timeout, until every node has said that it is alone


class Truth:
    """Lists the ways in which the world contradicts a command's claim of success."""

    def __init__(self, world: ClusterWorld) -> None:
        self._world = world
        self._consensus = world.consensus
        self._nodes = {node.name: node for node in world.nodes}
        self._quorum_at = world.loop.now
        self._watch()

    def _watch(self) -> None:
        if self._has_quorum:
            self._quorum_at = self._world.loop.now
        self._world.loop.after(LOOK_S, self._watch)

    @property
    def _has_quorum(self) -> bool:
        leader = self._consensus.leader
        return leader is not None and self._consensus.has_majority(leader)

    @property
    def _map(self) -> TierMap:
        return self._consensus.state.map

    def _member(self, name: str) -> Member:
        member = self._map.member(name)
        assert member is not None
        return member

    # --- the promises ---------------------------------------------------------------------------

    def of(self, line: str) -> Untrue:
        words = line.split()
        waits = "--wait" in words
        match words:
            case ["status" | "check", *_] if waits or words[0] == "check":
                yield from self.all_is_well(may_drain=not waits)
            case ["status", *_]:
                yield from self.quorum()
            case ["tier" | "node" | "fault" as noun, verb, target, *_] if verb != "replace":
                node, _, tier = target.partition("/")
                tiers = TIERS if tier in ("", "*") else (Tier(tier),)
                shards = [name for name in self._nodes if name.startswith(f"{node}.")]
                targets = [node, *shards] if noun == "node" else [node]
                for name in targets:
                    yield from self._of_tiers(f"{noun} {verb}", name, tiers, waits)
            case ["voter", "add" | "remove" as verb, node, *_]:
                yield from self._votes({node: verb == "add"})
            case [noun, "replace", old, new, *_]:
                yield from self._votes({old: False, new: True})
                if noun == "node":
                    yield from self._of_tiers("node remove", old, TIERS, waits)
            case _:
                raise AssertionError(f"what does `{line}` promise?")

    def _of_tiers(self, command: str, name: str, tiers: tuple[Tier, ...], waits: bool) -> Untrue:
        member = self._member(name)
        node = self._nodes[name]
        for tier in tiers:
            ref = f"{name}/{tier}"
            record = member.tier(tier)
            is_called_up = member.state is NodeState.UP and record.health is Health.UP
            match command.split():
                case [_, "drain"] if record.admin is AdminState.IN:
                    yield f"{ref} is in service"
                case [_, "drain"] if waits and record.admin is not AdminState.OUT:
                    yield f"{ref} is not drained"
                case [_, "drain"] if waits and member.state is NodeState.UP and _uses(node, tier):
                    yield f"{name} still uses {ref}"
                case [_, "restore"] if record.admin is not AdminState.IN:
                    yield f"{ref} is held out"
                case [_, "restore"] if waits or is_called_up:
                    yield from self._works(name, tier)
                    yield from [f"{ref} is broken"] * is_broken(node, tier)
                case [_, "probe"] | [_, "clear"] if is_broken(node, tier):
                    yield f"{ref} is broken"
                case [_, "inject"] if not is_broken(node, tier):
                    yield f"{ref} has no fault"
                case [_, "remove"] if member.state is not NodeState.LEFT:
                    yield f"{name} is a member"
        if waits:
            yield from self._copies(spares_diskless=True)
        if waits and command == "node restore":
            yield from self._serves(member)

    def all_is_well(self, *, may_drain: bool) -> Untrue:
        """Yield whatever contradicts the claim that the cluster is healthy.

        A broken tier that nothing has touched yet does not count: these commands only listen.
        """
        yield from self.quorum()
        for member in self._map.present:
            kept = [r.tier for r in member.tiers if r.admin is AdminState.IN]
            if kept or not may_drain:
                yield from self._serves(member)
            for tier in kept:
                # `status --wait` does without a disk that has stand-ins, and `check` does not.
                if may_drain or tier is not Tier.COLD or member.disk_counts_as_copy:
                    yield from self._works(member.id, tier)
        yield from self._copies(spares_diskless=False)

    def quorum(self) -> Untrue:
        lost_s = self._world.loop.now - self._quorum_at
        if not self._has_quorum and lost_s > self._consensus.fallback_s + HEARD_S:
            yield "there has been no quorum for seconds"

    def unused_tiers(self, name: str) -> Iterator[str]:
        """Yield the tiers that this node has given up, although no operator wants that."""
        node = self._nodes[name]
        for record in self._member(name).tiers:
            if node.core is not None and _tier(node, record.tier).record_at_trip is not None:
                yield from [f"{name}/{record.tier}"] * (record.admin is AdminState.IN)

    # --- their parts ----------------------------------------------------------------------------

    def _works(self, name: str, tier: Tier) -> Untrue:
        member = self._member(name)
        node = self._nodes[name]
        if member.state is not NodeState.UP or not member.tier(tier).is_usable:
            yield f"{name}/{tier} is not UP"
        if not node.is_running or not _uses(node, tier):
            yield f"{name} does not use {name}/{tier}"

    def _serves(self, member: Member) -> Untrue:
        node: Any = self._nodes[member.id]
        may_serve = node.is_running and node.core._gate.open and member.serves
        if not may_serve or node.clock() >= node.core._lease.held_until:
            yield f"{member.id} does not serve"

    def _copies(self, *, spares_diskless: bool) -> Untrue:
        for member in self._map.members:
            node: Any = self._nodes[member.id]
            if not member.can_hold_entries or node.core is None:
                continue
            if (spares_diskless or not member.disk_counts_as_copy) and not _uses(node, Tier.COLD):
                continue
            if (
                member.backfilling
                or member.out_of_sync
                or not node.core.engine.replica_state.is_fully_synced
            ):
                yield f"{member.id} lacks copies"

    def _votes(self, wanted: dict[str, bool]) -> Untrue:
        for name, votes in wanted.items():
            if self._member(name).votes != votes:
                yield f"{name} {'has no' if votes else 'has a'} vote"
        if not self._has_quorum:
            yield "the voters have no quorum"


def is_broken(node: SimNode, tier: Tier) -> bool:
    if tier is Tier.COLD:
        return node.disk.plan is not None
    core: Any = node.core
    if core is None:
        return False
    store = core.engine.store
    return bool((store.hot if tier is Tier.HOT else store.warm).faults.is_on)


def _tier(node: SimNode, tier: Tier) -> Any:
    core: Any = node.core
    return core.engine.tier_health.tiers[TIERS.index(tier)]


def _uses(node: SimNode, tier: Tier) -> bool:
    return node.core is not None and bool(_tier(node, tier).is_readable)
