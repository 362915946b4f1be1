"""A shard with a fake cold process and a fake replica, all in one place and on one clock."""

from __future__ import annotations

import random
from collections import deque
from dataclasses import replace
from unittest.mock import patch

from tests.unit.node.engine_maps import apply_to_tiers
from tiercluster.cluster.protocol.messages import (
    UNBOUND,
    Counter,
    Delete,
    Fault,
    Fields,
    Get,
    Incr,
    Kind,
    Mode,
    MovePart,
    PartMoved,
    PartState,
    Request,
    Result,
    Status,
    Store,
    Stored,
    Values,
    Via,
)
from tiercluster.cluster.protocol.routing import SLOTS, slot_of, slots_of
from tiercluster.node.cold.activity import REPORT_S
from tiercluster.node.common.cold_messages import ColdActivity, ColdCommand
from tiercluster.node.common.effects import (
    Answer,
    Effect,
    InnerEffect,
    LateAnswer,
    Origin,
    Release,
    ToCold,
    ToControl,
    ToPeer,
)
from tiercluster.node.common.messages import ShardReport
from tiercluster.node.settings import MiB, NodeSettings, TierSettings
from tiercluster.node.shard.engine import ShardEngine
from tiercluster.node.shard.requests import DATA_KINDS, keys_of
from tiercluster.node.store.entries.entry_store import (
    SLOT_INCOMPLETE,
    TIER_OUT_OF_SERVICE,
    Found,
    NeedsFetch,
)
from tiercluster.operations.parts import Part
from tiercluster.tiermap import (
    TIERS,
    AdminState,
    Health,
    MapState,
    Member,
    Tier,
    TierMap,
    TierRecord,
)
from tiercluster.values.keys import namespaced_key

from .fake_cold import FakeCold
from .fake_replica import ME, OTHER, FakePeer, Replicas

CLIENT = b"client-1"
KINDS = {
    "Get": Kind.GET,
    "Store": Kind.STORE,
    "Delete": Kind.DELETE,
    "Incr": Kind.INCR,
    "Touch": Kind.TOUCH,
    "Peek": Kind.PEEK,
    "Scan": Kind.SCAN,
    "DeletePrefix": Kind.DELETE_PREFIX,
    "FindParts": Kind.FIND_PARTS,
    "MovePart": Kind.MOVE_PART,
    "DropValues": Kind.DROP_VALUES,
    "Fault": Kind.FAULT,
    "Reclaim": Kind.RECLAIM,
    "ReplicaGet": Kind.REPLICA_GET,
    "ReplicaKeys": Kind.REPLICA_KEYS,
    "UsageQuery": Kind.USAGE,
    "TopKeysQuery": Kind.TOP_KEYS,
}


def key(name: str | int) -> bytes:
    return namespaced_key(b"", str(name).encode())


def settings(hot: int = MiB, warm: int = MiB, cold: int = 4 * MiB, **more: object) -> NodeSettings:
    return NodeSettings(
        id=ME,
        allow_faults=True,
        hot=TierSettings(hot, 5),
        warm=TierSettings(warm, 10),
        cold=TierSettings(cold, 15),
        **more,  # type: ignore[arg-type]
    )


def handle(shard: ShardEngine, request: Request, origin: Origin, now: float) -> Answer | None:
    """Give a request to the part that answers it, without the gate."""
    if request.kind not in DATA_KINDS:
        return shard.handle(request, origin, now)
    if isinstance(request.fields, Get):
        return shard.verbs.get(request.fields, slots_of(keys_of(request)), origin, now)
    return shard.verbs.handle(request, slots_of(keys_of(request)), origin, now)


def drain(shard: ShardEngine, now: float) -> list[Effect | InnerEffect]:
    """Empty the outbox of an engine that has no core."""
    shard.cold_queue.flush(now)
    effects = list(shard.outbox)
    shard.outbox.clear()
    return effects


class ShardUnderTest:
    """`run` carries out effects until there are none; with ``hold_cold`` or ``hold_peers`` they
    wait in `cold_waiting` and `peers_waiting` to be released one by one. ``is_alone``: no other
    node has replicas."""

    def __init__(self, config: NodeSettings | None = None, is_alone: bool = False) -> None:
        self.now = 100.0
        self.cold = FakeCold()
        self.peer = FakePeer()
        self.is_alone = is_alone
        self.config = config or settings()
        self.shard = self.start("boot-1")
        self.hold_cold = self.hold_peers = False
        self.cold_waiting: deque[ColdCommand] = deque()
        self.peers_waiting: deque[ToPeer] = deque()
        self.answers: dict[int, tuple[Status, Result, bytes]] = {}
        self.reports: list[ShardReport] = []
        self.rid = 0
        self.sender = UNBOUND  # of the next requests
        self.incarnation = 1
        self.map = TierMap("c", 1, 1, (Member(ME, "a:1"), Member(OTHER, "a:2")), "")
        self.shard.wall.offset_s = 1_000_000.0
        self.use_map()
        self.shard.store.set_slots(1, [1] * SLOTS, 1, bytes((1,)) * SLOTS)

    def start(self, process_id: str) -> ShardEngine:
        with patch("tiercluster.node.shard.engine.ReplicationSender", Replicas):
            shard = ShardEngine(self.config, process_id)
        assert isinstance(shard.sender, Replicas)
        shard.sender.peer = None if self.is_alone else self.peer
        return shard

    # --- the map --------------------------------------------------------------------------------

    def use_map(self) -> None:
        apply_to_tiers(self.shard, MapState(self.map), self.now)
        self.run()

    def set_tier(self, tier: Tier, node: str = ME, **change: object) -> TierRecord:
        """Commit a change of one tier."""
        version = self.map.version + 1
        member = self.map.member(node)
        assert member is not None
        record = replace(member.tier(tier), since_version=version, **change)  # type: ignore[arg-type]
        tiers = tuple(record if t.tier is tier else t for t in member.tiers)
        members = tuple(
            replace(member, tiers=tiers) if m is member else m for m in self.map.members
        )
        self.map = replace(self.map, version=version, members=members)
        self.use_map()
        return record

    def join(self) -> None:
        """The map names the first process, which therefore takes parts."""
        me, *others = self.map.members
        self.map = replace(self.map, members=(replace(me, incarnation="boot-1"), *others))
        self.use_map()

    def hand_over(self) -> None:
        """Others have the keys of this node, of which an operator drains every tier."""
        me = self.map.member(ME)
        assert me is not None
        members = tuple(replace(m, handed_over=m is me) for m in self.map.members)
        self.map = replace(self.map, version=self.map.version + 1, members=members)
        self.use_map()

    def fail(self, tier: Tier) -> None:
        self.set_tier(tier, health=Health.DOWN)

    def recover(self, tier: Tier, *, keep: bool = False) -> None:
        member = self.map.member(ME)
        assert member is not None
        self.set_tier(tier, health=Health.RECOVERING)
        bump = 0 if keep else 1
        generation = member.tier(tier).generation + bump
        self.set_tier(tier, health=Health.UP, admin=AdminState.IN, generation=generation)

    # --- effects --------------------------------------------------------------------------------

    def run(self) -> None:
        while True:
            effects = drain(self.shard, self.now)
            can_release = (self.cold_waiting and not self.hold_cold) or (
                self.peers_waiting and not self.hold_peers
            )
            if not effects and not can_release:
                if not self.shard.jobs.is_ready(self.now):
                    return
                self.shard.jobs.tick(self.now)
            for effect in effects:
                match effect:
                    case LateAnswer(origin, status, fields, body) | Release(
                        origin, (status, fields, body), True
                    ):
                        assert origin.rid not in self.answers
                        self.answers[origin.rid] = status, fields, body
                    case ToCold(command):
                        self.cold_waiting.append(command)
                    case ToPeer():
                        self.peers_waiting.append(effect)
                    case ToControl(report):
                        self.reports.append(report)
            while self.cold_waiting and not self.hold_cold:
                self.answer_cold()
            while self.peers_waiting and not self.hold_peers:
                self._release_peer()

    def answer_cold(self) -> None:
        answer = self.cold.do(self.cold_waiting.popleft())
        if answer is not None:
            self.shard.cold_answer(answer, self.now)

    def _release_peer(self) -> None:
        effect = self.peers_waiting.popleft()
        self.shard.peers.finish(effect.request_id, self.peer.do(effect, self.now), self.now)

    def work(self, seconds: float, bytes_per_s: float = 125e6, longest_s: float = 0.0) -> None:
        """Let time pass, while the disk shows signs of life."""
        for _ in range(round(seconds / REPORT_S)):
            moved_bytes = int(bytes_per_s * REPORT_S)
            self.shard.cold_answer(
                ColdActivity(REPORT_S, 0, moved_bytes, True, longest_s), self.now
            )
            self.tick(REPORT_S)

    def release_cold(self, count: int = 1) -> None:
        for _ in range(min(count, len(self.cold_waiting))):
            self.answer_cold()
        self.run()

    def release_peers(self, count: int = 1) -> None:
        for _ in range(min(count, len(self.peers_waiting))):
            self._release_peer()
        self.run()

    def tick(self, seconds: float = 0.01, times: int = 1) -> None:
        for _ in range(times):
            self.now += seconds
            self.shard.jobs.tick(self.now)
            self.run()

    # --- requests -------------------------------------------------------------------------------

    def send(
        self, fields: Fields, body: bytes = b"", deadline: float = 0.0, kind: Kind | None = None
    ) -> int:
        """The request's id; its answer comes to `answers`, perhaps later."""
        self.rid += 1
        kind = kind or KINDS[type(fields).__name__]
        request = Request(kind, self.rid, self.map.version, 0, CLIENT, False, fields, body)
        request = replace(request, sender=self.sender)
        origin = Origin(b"me", self.rid, kind, deadline)
        answered = handle(self.shard, request, origin, self.now)
        if answered is not None:
            self.answers[self.rid] = answered
        self.run()
        return self.rid

    def ask(self, fields: Fields, body: bytes = b"") -> Result:
        """The fields of an OK answer that must be there at once."""
        status, result, _ = self.answers[self.send(fields, body)]
        assert status is Status.OK, (status, result)
        return result

    def store(
        self,
        name: str | int,
        value: bytes,
        mode: Mode = Mode.SET,
        flags: int = 0,
        ttl: float | None = None,
        version: int | None = None,
    ) -> int:
        versions = () if version is None else (version,)
        fields = Store(int(mode), (key(name),), (len(value),), bytes((flags,)), (ttl,), versions)
        result = self.ask(fields, value)
        assert isinstance(result, Stored)
        return result.versions[0]

    def store_part(self, part: Part) -> None:
        """Of one piece, after `join`."""
        size = part.size_bytes
        moved = self.ask(MovePart(part.pack(), 0, size, Via.RELAY, True), b"p" * size)
        assert moved == PartMoved(PartState.STORED, size)

    def get(self, name: str | int) -> bytes | None:
        values, body = self.get_meta(name)
        return None if values.sizes[0] < 0 else body

    def get_meta(self, name: str | int, meta: bool = False) -> tuple[Values, bytes]:
        status, result, body = self.answers[self.send(Get((key(name),), meta))]
        assert status is Status.OK
        assert isinstance(result, Values)
        return result, body

    def place(self, name: str | int) -> str | None:
        """Where the entry is."""
        store, slot = self.shard.store, slot_of(key(name))
        sight = store.find(key(name), slot, self.now, {})
        if isinstance(sight, Found | NeedsFetch):
            return "cold" if isinstance(sight, NeedsFetch) else str(TIERS[sight.tier_index])
        is_asked = sight in (TIER_OUT_OF_SERVICE, SLOT_INCOMPLETE) and not self.is_alone
        return "remote" if is_asked and key(name) in self.peer.rows else None

    def delete(self, name: str | int) -> bool:
        result = self.ask(Delete((key(name),)))
        return result.found[0]  # type: ignore[union-attr]

    def incr(
        self, name: str | int, delta: int = 1, initial: int | None = None, ttl: float | None = None
    ) -> Counter:
        result = self.ask(Incr(key(name), delta, initial, ttl))
        assert isinstance(result, Counter)
        return result

    def reported(self, kind: type) -> list[ShardReport]:
        return [r for r in self.reports if isinstance(r, kind)]


def only(
    *usable: Tier, config: NodeSettings | None = None, is_alone: bool = True
) -> ShardUnderTest:
    """A world in which all tiers but these are DOWN, and nobody has replicas."""
    world = ShardUnderTest(config, is_alone)
    for tier in TIERS:
        if tier not in usable:
            world.fail(tier)
    return world


NOISE = random.Random(7).randbytes(2**20)


def noise(number: int, size: int = 30_000) -> bytes:
    """Bytes that do not compress, the same for the same number."""
    return b"%d:" % number + NOISE[number % 1000 : number % 1000 + size]


def fill(world: ShardUnderTest, count: int) -> None:
    """Keys 0 to count - 1, each with its noise."""
    for number in range(count):
        world.store(number, noise(number))


def inject(world: ShardUnderTest, tier: Tier, kind: str = "eio", rate: float = 1.0) -> None:
    world.ask(Fault(str(tier), kind, 0.0, rate))


def alone() -> ShardUnderTest:
    return ShardUnderTest(is_alone=True)


def counter(world: ShardUnderTest, name: str) -> int:
    return dict(world.shard.counters())[name]


def put(name: bytes, value: bytes = b"v", mode: Mode = Mode.SET, *version: int) -> Store:
    """The fields of a write of one key, without flags or time to live."""
    return Store(int(mode), (name,), (len(value),), b"\0", (None,), version)
