"""A shard core whose effects are recorded instead of sent."""

from __future__ import annotations

from dataclasses import replace

from tiercluster.cluster.protocol.messages import Fields, Get, Kind, Pong, Reply, Request, Status
from tiercluster.node.common.cold_messages import ColdCommand
from tiercluster.node.common.messages import ShardReport, UseMap, Withhold
from tiercluster.node.shard.core import ShardCore
from tiercluster.node.shard.events import Event, PeerReplied, Requested, TurnEnded
from tiercluster.node.shard.outbound import drive
from tiercluster.tiermap import MapState, Member, TierMap

from .shard_world import CLIENT, KINDS, key, settings

PROCESS_ID = "boot"
ALONE = TierMap("c", 1, 1, (Member("n1", "a:1", incarnation=f"{PROCESS_ID}#1"),))
WITH_N2 = replace(
    ALONE, version=2, ring_version=2, members=(*ALONE.members, Member("n2", "a:2", incarnation="x"))
)


class CoreWorld:
    """n1 with a lease from n2 for as long as `granted` was called not long ago."""

    told_to_wait: tuple[int, ...] = ()  # the id of a request, for each of its signs of life

    def __init__(
        self,
        tier_map: TierMap = WITH_N2,
        peers: tuple[tuple[str, str], ...] = (("n2", "b:2"),),
    ) -> None:
        self.now = 100.0
        self.replies: dict[tuple[bytes, int], Reply] = {}
        self.reports: list[ShardReport] = []
        config = replace(settings(), peers=peers)
        self.core = ShardCore(config, PROCESS_ID, self.now)
        self.step(Withhold(frozenset(), True))
        self.use(tier_map)
        self.granted()

    def step(self, event: Event) -> None:
        drive(self.core, self, event, self.now)

    def tick(self) -> None:
        """End a turn in which the timers are due."""
        self.core.next_turn_at = self.now
        self.step(TurnEnded(False))

    def flush(self) -> None:
        """End a turn before any timer is due."""
        self.core.next_turn_at = max(self.core.next_turn_at, self.now + 1e-6)
        self.step(TurnEnded(False))

    def use(self, tier_map: TierMap) -> None:
        self.map = tier_map
        self.step(UseMap(MapState(tier_map)))

    def granted(self) -> None:
        self.tick()
        version, sent_ms = self.map.version, int(self.now * 1000)
        pong = Pong("n2", "x", sent_ms, version, "", 400)
        self.step(PeerReplied("n2", Reply(Kind.PEER_PING, 0, version, 0, Status.OK, pong)))

    def pass_by(self, seconds: float) -> None:
        self.now += seconds
        self.tick()

    # --- effects --------------------------------------------------------------------------------

    def reply(self, identity: bytes, reply: Reply) -> bool:
        if reply.status is Status.WAITING:
            self.told_to_wait += (reply.rid,)
        else:
            self.replies[identity, reply.rid] = reply
        return True

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool:
        return True

    def link_peers(self, tier_map: TierMap) -> None:
        pass

    def tell_cold(self, command: ColdCommand) -> bool:
        return True

    def tell_control(self, report: ShardReport) -> None:
        self.reports.append(report)

    # --- requests -------------------------------------------------------------------------------

    def ask(
        self,
        rid: int,
        fields: Fields,
        body: bytes = b"",
        *,
        client: bytes = CLIENT,
        retry: bool = False,
        version: int | None = None,
        deadline: float = 200.0,
        connection: bytes = b"new",
        kind: Kind | None = None,
    ) -> Reply:
        kind, version = (
            kind or KINDS[type(fields).__name__],
            self.map.version if version is None else version,
        )
        request = Request(kind, rid, version, int(deadline * 1000), client, retry, fields, body)
        self.step(Requested(connection, request))
        return self.replies[connection, rid]

    def value(self, name: str) -> bytes:
        return self.ask(1000, Get((key(name),), False), client=b"reader--").body
