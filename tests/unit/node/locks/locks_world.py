"""The lock tables of a whole cluster, on one clock."""

from __future__ import annotations

from dataclasses import replace

from tiercluster.cluster.keys import Space
from tiercluster.cluster.routing.ring import slot_of
from tiercluster.cluster.routing.router import Router
from tiercluster.node.entries.directory import VERSION_SHIFT
from tiercluster.node.locks.lock_table import HELD, LockTable, No
from tiercluster.node.ownership.slots import SlotOwnership
from tiercluster.tiermap import Member, NodeState, TierMap

KEYS = [Space(b"").locks().prefix + b"l%d" % i for i in range(60)]
T = 30.0


class Node:
    """One process of one node: the lock table behind the real ownership."""

    def __init__(self, cluster: Cluster, name: str, token: str) -> None:
        self.cluster, self.name, self.token = cluster, name, token
        self.ownership = SlotOwnership(name, token, 0.5)
        self.versions = 0
        self.table = LockTable(name, self._next, self._ask)
        self.is_cut = False  # its questions are not answered

    def _next(self) -> int:
        self.versions += 1
        return (self.ownership.ring_version << VERSION_SHIFT) + self.versions

    def _ask(self, node: str, slot: int, ring_version: int, now: float) -> None:
        other = self.cluster.nodes.get(node)
        if other is None or self.is_cut or other.is_cut:
            return
        self.table.told(slot, ring_version, other.table.answer(slot, ring_version, now), now)

    def use(self, tier_map: TierMap, now: float) -> None:
        changed = self.ownership.use_map(tier_map, now)
        slots, gained = self.ownership.slots, self.ownership.gained
        if changed and self.table.use_map(tier_map, slots, gained) and not self.is_cut:
            told = self.table.farewell(now, is_last=False)
            for other in self.cluster.nodes.values():
                if told is not None and other is not self and not other.is_cut:
                    other.table.hear_farewell(self.name, self.ownership.incarnation, told, now)

    def add(self, key: bytes, ttl: float = T) -> int | No:
        return self.table.add(key, slot_of(key), ttl, self.cluster.now)


class Cluster:
    """A map that all members apply at once, and locks that are requested from its owners."""

    def __init__(self, *names: str) -> None:
        self.now = 100.0
        self.nodes: dict[str, Node] = {}
        self.members: dict[str, Member] = {}
        self.version = 0
        self.founded = ""
        for name in names:
            self.join(name)

    def join(self, name: str, token: str = "") -> None:
        token = token or f"{name}-{self.version}"
        incarnation = f"{token}#1"
        self.founded = self.founded or incarnation
        self.members[name] = Member(name, f"{name}:1", incarnation=incarnation)
        self.nodes[name] = Node(self, name, token)
        if self.version:  # it follows the map before it joins
            self.nodes[name].use(self.map, self.now)
        self.commit()

    def crash(self, name: str) -> None:
        self.nodes.pop(name, None)
        self.members[name] = replace(self.members[name], state=NodeState.DOWN)
        self.commit()

    def lose(self, name: str) -> None:
        """It is voted out, and its process goes on."""
        self.members[name] = replace(self.members[name], state=NodeState.DOWN)
        self.commit()

    def rejoin(self, name: str) -> None:
        member, process = self.members[name], self.nodes[name].token
        incarnation = int(member.incarnation.partition("#")[2]) + 1
        self.members[name] = replace(member, state=NodeState.UP,
                                     incarnation=f"{process}#{incarnation}",
                                     since_version=0)  # fmt: skip
        self.commit()

    def stop(self, name: str) -> None:
        """Cleanly: it says farewell to all."""
        told = self.nodes[name].table.farewell(self.now)
        incarnation = self.members[name].incarnation
        for node in self.nodes.values():
            if told is not None:
                node.table.hear_farewell(name, incarnation, told, self.now)
        self.crash(name)

    def commit(self) -> None:
        self.version += 1
        members = tuple(replace(m, since_version=self.version) if m.since_version == 0 else m
                        for _, m in sorted(self.members.items()))  # fmt: skip
        self.members = {m.id: m for m in members}
        self.map = TierMap("c", self.version, self.version, members, "", founded=self.founded)
        for node in self.nodes.values():
            node.use(self.map, self.now)
        for node in self.nodes.values():
            for name, other in self.nodes.items():
                if other is not node:
                    incarnation = self.members[name].incarnation
                    node.ownership.confirm(name, incarnation, self.version, self.now)
        self.later(0.6)

    def later(self, seconds: float) -> None:
        self.now += seconds
        for node in self.nodes.values():
            node.ownership.tick(self.now)
            if node.ownership.is_settled:
                node.table.settled(self.now)
            node.table.tick(self.now)

    def owner(self, key: bytes) -> Node:
        return self.nodes[Router(self.map).owner_of(key) or ""]

    def add(self, key: bytes, ttl: float = T) -> int | No:
        """Retry like a client while the last owner is being asked."""
        while (answer := self.owner(key).add(key, ttl)) is No.ASKING:
            self.later(0.02)
        return answer

    def granted(self, keys: list[bytes] = KEYS, ttl: float = T) -> set[bytes]:
        return {key for key in keys if self.add(key, ttl) not in (HELD, No.FULL)}


def owned(cluster: Cluster, name: str) -> list[bytes]:
    return [key for key in KEYS if cluster.owner(key).name == name]
