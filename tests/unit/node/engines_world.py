"""The engines of a small cluster, wired to each other and to fake disks, on one clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace

from tests.unit.node.engine_maps import apply_to_slots, apply_to_tiers
from tests.unit.node.fake_cold import FakeCold, value_in
from tests.unit.node.shard_world import CLIENT, KINDS, drain, handle, key, noise, put, settings
from tiercluster.cluster.protocol.messages import (
    Confirmed,
    Fields,
    Get,
    Kind,
    Reply,
    Request,
    Status,
    Values,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.cold_messages import ColdCommand
from tiercluster.node.common.effects import Answer, LateAnswer, Origin, ToCold, ToControl, ToPeer
from tiercluster.node.common.messages import ShardReport
from tiercluster.node.settings import MiB
from tiercluster.node.shard.engine import ShardEngine
from tiercluster.tiermap import AdminState, Health, MapState, Member, Tier, TierMap


class Node:
    """``holds_cold``: commands wait in ``for_cold``."""

    def __init__(self, name: str, cold: int) -> None:
        self.name = name
        self.shard = ShardEngine(replace(settings(cold=cold), id=name), name)
        self.cold = FakeCold()
        self.for_cold: deque[ColdCommand] = deque()
        self.holds_cold = False
        self.reports: list[ShardReport] = []

    def counter(self, name: str) -> int:
        return dict(self.shard.counters())[name]


class Cluster:
    """Messages for which ``holds`` is true wait in ``held``; so do replies, by ``holds_reply``.
    ``colds``: the nodes whose disk has another size than ``cold``."""

    def __init__(
        self, count: int = 3, replicas: int = 2, cold: int = 64 * MiB, **colds: int
    ) -> None:
        self.now = 100.0
        names = (f"n{i + 1}" for i in range(count))
        self.nodes = {name: Node(name, colds.get(name, cold)) for name in names}
        self.holds: Callable[[ToPeer], bool] = lambda message: False
        self.holds_reply: Callable[[Reply], bool] = lambda reply: False
        self.held: list[Callable[[], None]] = []
        self.answers: dict[int, Answer] = {}
        self._rid = 0
        members = tuple(Member(name, "a:1", incarnation=f"{name}#1") for name in self.nodes)
        self.map = TierMap("c", 0, 0, members, replicas=replicas)
        self.use(members, is_new_ring=True)
        self.run_until_stable()

    def __getitem__(self, name: str) -> Node:
        return self.nodes[name]

    # --- the map --------------------------------------------------------------------------------

    def use(self, members: tuple[Member, ...], is_new_ring: bool) -> None:
        version = self.map.version + 1
        ring = version if is_new_ring else self.map.ring_version
        self.map = replace(self.map, version=version, ring_version=ring, members=members)
        for node, me in zip(self.nodes.values(), members, strict=True):
            apply_to_tiers(node.shard, MapState(self.map), self.now)
            apply_to_slots(node.shard, me.incarnation, is_new_ring, self.now)
        self.run()

    def change(self, name: str, **change: object) -> None:
        members = [replace(m, **change) if m.id == name else m for m in self.map.members]  # type: ignore[arg-type]
        self.use(tuple(members), is_new_ring="tiers" not in change)

    def set_tier(self, name: str, tier: Tier, **change: object) -> None:
        member = self.map.member(name)
        assert member is not None
        record = replace(member.tier(tier), since_version=self.map.version + 1, **change)  # type: ignore[arg-type]
        self.change(name, tiers=tuple(record if t.tier is tier else t for t in member.tiers))

    def fail(self, name: str, tier: Tier) -> None:
        self.set_tier(name, tier, health=Health.DOWN)

    def recover(self, name: str, tier: Tier, keep: bool = False) -> None:
        generation = {} if keep else {"generation": self.map.version + 1}
        self.set_tier(name, tier, health=Health.UP, admin=AdminState.IN, **generation)

    def holders(self, name: bytes) -> tuple[str, ...]:
        tables = (
            node.shard.replica_state.holders_by_slot[slot_of(name)] for node in self.nodes.values()
        )
        return max(tables, key=len)

    def keys_of(self, *holders: str, count: int = 1) -> list[bytes]:
        names = (key(f"k{i}") for i in range(100 * count))
        return [name for name in names if self.holders(name) == holders][:count]

    # --- effects and time -----------------------------------------------------------------------

    def run(self) -> None:
        while any([self._step(node) for node in self.nodes.values()]):  # noqa: C419
            pass

    def _step(self, node: Node) -> bool:
        node.shard.sender.flush(self.now)
        effects = drain(node.shard, self.now)
        for effect in effects:
            match effect:
                case LateAnswer(origin, status, fields, body):
                    self._reply(node, origin, (status, fields, body))
                case ToCold(command):
                    node.for_cold.append(command)
                case ToPeer():
                    self._send(node, effect)
                case ToControl(report):
                    node.reports.append(report)
        if node.for_cold and not node.holds_cold:
            if answer := node.cold.do(node.for_cold.popleft()):
                node.shard.cold_answer(answer, self.now)
            return True
        if is_ready := node.shard.jobs.is_ready(self.now):
            node.shard.jobs.tick(self.now)
        return bool(effects) or is_ready

    def _send(self, node: Node, message: ToPeer) -> None:
        origin, version = (
            Origin(node.name.encode(), message.request_id, message.kind),
            self.map.version,
        )
        request = Request(message.kind, 0, version, 0, CLIENT, False, message.fields, message.body)

        def arrive() -> None:
            if answered := handle(self[message.node].shard, request, origin, self.now):
                self._reply(self[message.node], origin, answered)

        self.held.append(arrive) if self.holds(message) else arrive()

    def _reply(self, node: Node, origin: Origin, answered: Answer) -> None:
        if origin.identity == CLIENT:
            self.answers[origin.rid] = answered
            return
        asker = self[origin.identity.decode()].shard
        reply = Reply(origin.kind, origin.rid, self.map.version, 0, *answered)

        def arrive() -> None:
            if isinstance(reply.fields, Confirmed):
                asker.sender.confirmed(node.name, reply.fields, self.now)
            else:
                asker.peers.finish(reply.rid, reply, self.now)

        self.held.append(arrive) if self.holds_reply(reply) else arrive()

    def release(self) -> None:
        """Deliver what was held, and hold nothing more."""
        self.holds = self.holds_reply = lambda message: False
        while self.held:
            self.held.pop(0)()
        self.run()

    def tick(self, seconds: float = 0.1, times: int = 1) -> None:
        """Time passes, in which all ping each other. Disks are never late."""
        for _ in range(times):
            self.now += seconds
            for node in self.nodes.values():
                node.shard.cold_queue.extend_timeouts(seconds)
                fully_synced_version = self.map.version * node.shard.is_fully_synced
                for other in self.nodes.values():
                    other.shard.sender.contact.pong_received(node.name, self.now)
                    other.shard.sender.contact.ping_received(node.name, fully_synced_version, False)
            for node in self.nodes.values():
                node.shard.jobs.tick(self.now)
            self.run()

    def run_until_stable(self) -> None:
        self.tick(0.25, 12)

    @property
    def incomplete(self) -> dict[str, int]:
        counts = {name: node.counter("slots_to_backfill") for name, node in self.nodes.items()}
        return {name: count for name, count in counts.items() if count}

    # --- requests -------------------------------------------------------------------------------

    def send(self, node: str, fields: Fields, body: bytes = b"") -> int:
        self._rid += 1
        kind: Kind = KINDS[type(fields).__name__]
        request = Request(kind, self._rid, self.map.version, 0, CLIENT, False, fields, body)
        origin = Origin(CLIENT, self._rid, kind, self.now + 10)
        if answered := handle(self[node].shard, request, origin, self.now):
            self.answers[self._rid] = answered
        self.run()
        return self._rid

    def ask(self, node: str, fields: Fields, body: bytes = b"") -> Answer:
        return self.answers[self.send(node, fields, body)]

    def store(self, name: bytes, value: bytes) -> int:
        return self.send(self.holders(name)[0], put(name, value), value)

    def get(self, name: bytes) -> bytes | None:
        status, values, body = self.ask(self.holders(name)[0], Get((name,)))
        assert status is Status.OK
        assert isinstance(values, Values)
        return None if values.sizes[0] < 0 else body

    def fill(self, names: Iterable[bytes], size: int = 30_000) -> dict[bytes, bytes]:
        values = {name: name + noise(number, size) for number, name in enumerate(names)}
        for name, value in values.items():
            assert self.answers[self.store(name, value)][0] is Status.OK
        return values

    def lacking(self, values: dict[bytes, bytes]) -> list[tuple[str, bytes]]:
        """The copies of these values that their holders do not have."""
        return [
            (node, name)
            for name, value in values.items()
            for node in self.holders(name)
            if value_in(self[node].shard, self[node].cold, name, self.now) != value
        ]
