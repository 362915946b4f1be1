"""The lock tables of a whole cluster, on one clock."""

from __future__ import annotations

from dataclasses import replace

from tiercluster.cluster.protocol.messages import Locks
from tiercluster.cluster.protocol.routing import Router, slot_of
from tiercluster.node.common.map_view import MapView
from tiercluster.node.peers.locks import Held, LockTable
from tiercluster.node.peers.membership.slots import SlotOwnership
from tiercluster.node.store.entries.store import VERSION_SHIFT
from tiercluster.tiermap import MapState, Member, NodeState, TierMap
from tiercluster.values.keys import Space

KEYS = [Space(b"").locks().prefix + b"l%d" % i for i in range(60)]
T = 30.0


class Node:
    """One process of one node: the lock table behind the real ownership."""

    def __init__(self, cluster: Cluster, name: str, token: str) -> None:
        self.cluster, self.name, self.token = cluster, name, token
        self.ownership = SlotOwnership(name, token)
        self.view = MapView(name, token)
        self.versions = 0
        self.table = LockTable(name, self.view, self._next, self._ask)
        self.is_cut = False  # no report gets in or out
        self.questions: list[tuple[str, int]] = []

    def _next(self) -> int:
        self.versions += 1
        return (self.ownership.ring_version << VERSION_SHIFT) + self.versions

    def _ask(self, node: str, slot: int, now: float) -> None:
        self.questions.append((node, slot))

    def receive_answers(self, now: float) -> None:
        while self.questions:
            node, slot = self.questions.pop()
            other = self.cluster.nodes.get(node)
            if other is not None and not self.is_cut and not other.is_cut:
                self.table.receive(other.table.report(now, slot), now)

    def use(self, tier_map: TierMap, now: float) -> None:
        self.view.advance(MapState(tier_map), now)
        if self.ownership.use_map(tier_map, now) and self.table.use_map(self.ownership, now):
            self.broadcast(now)
        for name, report in self.table.to_pass_on():
            self.cluster.passed_on.append((name, report))

    def broadcast(self, now: float) -> None:
        report = self.table.report(now)
        for other in self.cluster.nodes.values():
            if other is not self and not self.is_cut and not other.is_cut:
                other.table.receive(report, now)


class Cluster:
    """A map that all members apply at once, and locks that are requested from its owners."""

    def __init__(self, *names: str) -> None:
        self.now = 100.0
        self.nodes: dict[str, Node] = {}
        self.members: dict[str, Member] = {}
        self.disks: dict[str, tuple[Locks, float]] = {}
        self.passed_on: list[tuple[str, Locks]] = []  # on their way, each to a member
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
        if name in self.disks:
            self.nodes[name].table.succeed(*self.disks.pop(name), self.now)
        if self.version:  # it follows the map before it joins
            self.nodes[name].use(self.map, self.now)
        self.commit()

    def crash(self, name: str) -> None:
        self.nodes.pop(name, None)
        self.members[name] = replace(self.members[name], state=NodeState.DOWN, since_version=0)
        self.commit()

    def lose(self, name: str) -> None:
        """It is voted out, and its process goes on."""
        self.members[name] = replace(self.members[name], state=NodeState.DOWN, since_version=0)
        self.commit()

    def rejoin(self, name: str) -> None:
        member, process = self.members[name], self.nodes[name].token
        incarnation = int(member.incarnation.partition("#")[2]) + 1
        self.members[name] = replace(
            member, state=NodeState.UP, incarnation=f"{process}#{incarnation}", since_version=0
        )
        self.commit()

    def stop(self, *names: str) -> None:
        """Cleanly, and at the same time: each tells those that stay, and saves what it knows."""
        stopping = [self.nodes.pop(name) for name in names]
        for node in stopping:
            node.table.stop(self.now)
            node.broadcast(self.now)
            self.disks[node.name] = node.table.for_successor(self.now)
        if self.nodes:
            for name in names:
                self.crash(name)

    def commit(self) -> None:
        self.version += 1
        members = tuple(
            replace(m, since_version=self.version) if m.since_version == 0 else m
            for _, m in sorted(self.members.items())
        )
        self.members = {m.id: m for m in members}
        self.map = TierMap("c", self.version, self.version, members, "", founded=self.founded)
        for node in self.nodes.values():
            node.use(self.map, self.now)
        while self.passed_on:
            name, report = self.passed_on.pop()
            self.nodes[name].table.receive(report, self.now)
        for node in self.nodes.values():
            for name in self.nodes:
                incarnation = self.members[name].incarnation
                node.ownership.confirm(name, incarnation, self.version, self.now)
        self.later(0.6)

    def later(self, seconds: float) -> None:
        self.now += seconds
        for node in self.nodes.values():
            if node.ownership.is_handoff_complete:
                node.table.handoff_completed(self.now)
            node.table.tick(self.now)
            node.receive_answers(self.now)

    def owner(self, key: bytes) -> Node:
        return self.nodes[Router(self.map).owner_of(key) or ""]

    def table(self, key: bytes) -> LockTable:
        """That of the owner. Retries like a client while other members are being asked."""
        while not self.owner(key).table.prepare(slot_of(key), self.now):
            self.later(0.02)
        return self.owner(key).table

    def add(self, key: bytes, ttl: float = T, holder: int = 0) -> int | None:
        return self.table(key).add(key, slot_of(key), holder, ttl, self.now)

    def peek(self, key: bytes) -> int:
        return self.table(key).peek(key, slot_of(key), self.now)[0]

    def extend(self, key: bytes, version: int | None, ttl: float = T) -> int:
        return self.table(key).extend(key, slot_of(key), version or 0, ttl, self.now)

    def renew(self, key: bytes, version: int | None, holder: int, may_put_back: bool = True) -> int:
        table = self.table(key)
        own = Held(version or 0, holder, self.now + T)
        return table.renew(key, slot_of(key), own, may_put_back, self.now)

    def release(self, key: bytes, version: int | None) -> bool:
        table = self.table(key)
        return table.release(key, slot_of(key), lambda h: h.version == version, self.now) != 0

    def granted(self, keys: list[bytes] = KEYS, ttl: float = T) -> set[bytes]:
        return {key for key in keys if self.add(key, ttl)}


def owned(cluster: Cluster, name: str) -> list[bytes]:
    return [key for key in KEYS if cluster.owner(key).name == name]
