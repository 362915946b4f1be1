"""The core of n1 in a cluster of three, whose peers are played by the test."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from tests.unit.node.core_world import CoreWorld
from tests.unit.node.shard_world import CLIENT, KINDS, key, settings
from tiercluster.cluster.protocol.messages import (
    QUERY_SEQ,
    Confirmed,
    Fields,
    Get,
    Kind,
    Pong,
    Replicate,
    Reply,
    Request,
    Status,
)
from tiercluster.cluster.protocol.routing import SLOTS, holders, slot_of
from tiercluster.node.common.cold_messages import ColdCommand, ColdWrite, ColdWritten
from tiercluster.node.common.messages import ShardReport, ShardTurn, Withhold
from tiercluster.node.shard.core import ShardCore
from tiercluster.node.shard.events import PeerReplied, Requested
from tiercluster.node.store.changes import COUNTED
from tiercluster.tiermap import Member, NodeState, TierMap

from .maps import down, map_of

N1 = Member("n1", "a:1", incarnation="boot#1", since_version=1)
N2, N3 = (Member(f"n{i}", "a:1", incarnation=f"i{i}", since_version=1) for i in (2, 3))


ALL = map_of(1, N1, N2, N3)
TABLE = holders(ALL)


def key_of(owner: str, copy: str, number: int = 0) -> bytes:
    names = (key(f"k{i}") for i in range(1000))
    return [k for k in names if TABLE[slot_of(k)] == (owner, copy)][number]


class ShardWithReplicas(CoreWorld):
    """n1 of three. Its messages to peers are in ``sent``."""

    def __init__(self, tier_map: TierMap = ALL) -> None:
        self.now = 100.0
        self.replies = {}
        self.sent: list[tuple[str, Fields]] = []
        self.turns: list[ShardTurn] = []
        self.cold: list[ColdCommand] = []
        peers = (("n2", "b:2"), ("n3", "b:3"))
        config = replace(settings(), peers=peers)
        self.core = ShardCore(config, "boot", self.now)
        self.step(Withhold(frozenset(), True))
        self.use(tier_map)
        self.granted()
        if any(m.state is not NodeState.UP for m in tier_map.members):
            self.now += 0.6  # a newcomer waits for the departed member's lease
            self.granted()
            self.granted()

    def granted(self) -> None:
        self.answer_pings()
        self.tick()

    def answer_pings(self) -> None:
        version, sent_ms = self.map.version, int(self.now * 1000)
        for member in self.map.members:
            if member.id != "n1" and member.state is NodeState.UP:
                pong = Pong(member.id, member.incarnation, sent_ms, version, "", 400)
                reply = Reply(Kind.PEER_PING, 0, version, 0, Status.OK, pong)
                self.step(PeerReplied(member.id, reply))

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool:
        self.sent.append((node, fields))
        return True

    def tell_control(self, report: ShardReport) -> None:
        if isinstance(report, ShardTurn):
            self.turns.append(report)

    def tell_cold(self, command: ColdCommand) -> bool:
        self.cold.append(command)
        return True

    def writes(self) -> list[ColdWrite]:
        return [command for command in self.cold if isinstance(command, ColdWrite)]

    def written(self, asked: ColdWrite) -> None:
        """The disk has done it."""
        number = asked.blocks[0][0]
        self.step(ColdWritten(asked.request_id, number, 1, 0.001))

    def confirm(self) -> None:
        """Every recipient confirms its messages, until there are no more."""
        self.flush()
        while any(isinstance(asked, Replicate) for _, asked in self.sent):
            sent, self.sent = self.sent, []
            for node, asked in sent:
                if isinstance(asked, Replicate):
                    is_query = asked.seq == QUERY_SEQ
                    confirmed = Confirmed(asked.to, asked.epoch, asked.seq, "", 0, is_query)
                    reply = Reply(Kind.REPLICATE, 0, self.map.version, 0, Status.OK, confirmed)
                    self.step(PeerReplied(node, reply))
            self.flush()

    def begin(
        self,
        rid: int,
        fields: Fields,
        body: bytes = b"",
        *,
        prior: int = 0,
        retry: bool = False,
        began: float = 100.001,
    ) -> Callable[[], Reply | None]:
        """The answer, when there is one. By default the call began just after the world did."""
        request = Request(
            KINDS[type(fields).__name__],
            rid,
            self.map.version,
            int((self.now + 5.0) * 1000),
            CLIENT,
            retry or bool(prior),
            fields,
            body,
            prior=prior,
            began_ms=round(began * 1000),
        )
        self.step(Requested(b"me", request))
        return lambda: self.replies.get((b"me", rid))

    def get(self, rid: int, name: bytes) -> Callable[[], Reply | None]:
        return self.begin(rid, Get((name,), False))


def status(answer: Callable[[], Reply | None]) -> Status | None:
    reply = answer()
    return None if reply is None else reply.status


def replicated(
    world: ShardWithReplicas,
    name: bytes,
    value: bytes,
    names: bytes,
    seq: int = 1,
    position: int = 0,
) -> None:
    message = Replicate(
        "n3",
        "i3",
        "boot#1",
        1,
        seq,
        b"\0",
        (name,),
        (7,),
        (len(value),),
        b"\0",
        (None,),
        names,
        0,
        position=position,
    )
    request = Request(Kind.REPLICATE, seq, world.map.version, 0, b"peer-n3-", False, message, value)
    world.step(Requested(b"n3", request))
    reply = world.replies[b"n3", seq]
    assert isinstance(reply.fields, Confirmed)
    assert reply.fields.applied == seq


def named(rid: int, counts: bool = False) -> bytes:
    number = rid | (COUNTED << 56 if counts else 0)
    return CLIENT + number.to_bytes(8, "big") + (5000).to_bytes(4, "big")


def taken_over(world: ShardWithReplicas) -> None:
    """n3 dies. n1 had all its entries."""
    world.core.engine.replica_state.note_backfilled("n3", tuple(range(SLOTS)))
    world.use(map_of(2, N1, N2, down(N3, 2)))
    world.now += 0.1
    world.granted()


LARGE = bytes(200_000)  # for memory
BACKFILLING = replace(N2, backfilling=True)
EARLIER = map_of(1, N1, BACKFILLING, N3)  # n1 owns what is n2's
LATER = map_of(2, N1, N2, N3)


def run_until_stable(world: ShardWithReplicas) -> None:
    for _ in range(6):
        world.now += 0.15
        world.granted()
        world.confirm()
