"""The shard thread of one simulated process: drives the core as `node/workers/shard.py` does."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any

from tiercluster.cluster.protocol.codec import (
    decode_reply,
    decode_request,
    encode_reply,
    encode_request,
)
from tiercluster.cluster.protocol.messages import CLIENT_ID_BYTES, Fields, Kind, Reply, Request
from tiercluster.node.cold_messages import ColdAnswer, ColdCommand
from tiercluster.node.messages import ShardOrder, ShardReport, ShardStopped, UseMap
from tiercluster.node.shard.core import ShardCore, drive
from tiercluster.node.shard.events import Event, PeerReplied, Requested, TurnBegan, TurnEnded
from tiercluster.tiermap import TierMap

from .checkers import Checkers
from .loop import Loop
from .network import Connection, Network
from .redis_seat import RedisSeat

if TYPE_CHECKING:
    from .node_model import SimNode

REQUEST_TURN = 64
PEER_TIMEOUT_S = 1.0  # HEARTBEAT_TIMEOUT_MS of node/workers/peer_links.py
TURN_S = 0.001  # of the processor, for a slice of background work
RING_S = 0.003  # of the processor, for a map by which keys have other owners
_NOBODY = bytes(CLIENT_ID_BYTES)


class ShardSeat:
    """The queues and the links of the thread; they end with its process."""

    def __init__(
        self,
        core: ShardCore,
        node: SimNode,
        loop: Loop,
        network: Network,
        checkers: Checkers,
        uses_wire: bool,
    ) -> None:
        self._core, self._node = core, node
        self._loop, self._network, self._checkers = loop, network, checkers
        self._uses_wire = uses_wire
        self._links: dict[str, Connection] = {}
        self._orders: deque[ShardOrder] = deque()
        self._cold_answers: deque[ColdAnswer] = deque()
        self._replies: deque[tuple[str, Any]] = deque()
        self._requests: deque[tuple[bytes, Any]] = deque()
        self._turn_due = self._is_over = self._is_in_mid_turn = False
        self._busy_until, self._ring_version = 0.0, 0
        self.redis: RedisSeat | None = None
        if node.has_redis:
            self.redis = RedisSeat(
                node,
                loop,
                network,
                lambda identity, request, now: self._take_request(identity, request),
                self._wake,
            )

    def resume(self, stopped_s: float, is_in_mid_turn: bool) -> None:
        """The process goes on after it was stopped for so long."""
        self._busy_until += stopped_s
        self._is_in_mid_turn, self._turn_due = is_in_mid_turn, False
        self._wake(self._node.hop())

    def _wake(self, delay_s: float = 0.0) -> None:
        if not self._turn_due:
            self._turn_due = True
            self._loop.after(delay_s, self.turn)

    def turn(self, ticks: bool = False) -> None:
        """One turn of the shard's loop."""
        if self._node.shard is not self or not self._node.is_running or self._is_over:
            return
        if not ticks:
            self._turn_due = False
        if self._loop.now < self._busy_until:
            self._wake(self._busy_until - self._loop.now)
            return
        if not self._is_in_mid_turn:
            self.step(TurnBegan(self._node.wall()))
        self._is_in_mid_turn = False
        is_answered = bool(self._orders or self._cold_answers or self._replies)
        while self._orders:
            order = self._orders.popleft()
            self.step(order)
            if isinstance(order, UseMap) and order.state.map.ring_version != self._ring_version:
                self._ring_version = order.state.map.ring_version
                self._busy_until = max(self._busy_until, self._loop.now) + RING_S
            self._checkers.node_changed(self._node)
        while self._cold_answers:
            self.step(self._cold_answers.popleft())
        while self._replies:
            self._take_reply(*self._replies.popleft())
        for _ in range(min(REQUEST_TURN, len(self._requests))):
            self._take_request(*self._requests.popleft())
        if self._requests:
            self._wake()
        if self.redis is not None:
            self.redis.turn()
        self.step(TurnEnded(is_answered))
        self._checkers.node_changed(self._node)
        if self._core.due <= self._node.clock():  # background work goes on at once
            self._wake(TURN_S)
        if self._core.is_stopped:  # the thread ends
            self._is_over = True
            self.tell_control(ShardStopped("stopped"))

    def step(self, event: Event) -> None:
        drive(self._core, self, event, self._node.clock())

    def _take_reply(self, node: str, message: Any) -> None:
        reply = message if isinstance(message, Reply) else decode_reply(message)
        self.step(PeerReplied(node, reply))
        self._checkers.node_changed(self._node)

    def _take_request(self, identity: bytes, message: Any) -> None:
        request = message if isinstance(message, Request) else decode_request(message)
        self._checkers.request_taken(self._node, identity, request)
        self.step(Requested(identity, request))

    # --- incoming messages ------------------------------------------------------------------------

    def arrived(self, identity: bytes, message: Any) -> None:
        """Something for the ROUTER socket."""
        self._requests.append((identity, message))
        if self._node.is_running:
            self._wake()

    def _peer_says(self, node: str, message: Any) -> None:
        self._replies.append((node, message))
        if self._node.is_running:
            self._wake()

    def cold_says(self, answer: ColdAnswer) -> None:
        self._cold_answers.append(answer)
        if self._node.is_running:
            self._wake(self._node.hop())

    def order(self, order: ShardOrder) -> None:
        self._orders.append(order)
        self._wake(self._node.hop())

    # --- the effects of the core ------------------------------------------------------------------

    def reply(self, identity: bytes, reply: Reply) -> bool:
        self._checkers.replied(self._node, identity, reply)
        if not identity:
            return self.redis is not None and self.redis.reply_received(reply)
        plain = reply.kind >= Kind.PEER_PING and not self._uses_wire
        self._network.reply(identity, reply if plain else encode_reply(reply))
        return True

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool:
        link = self._links.get(node)
        if link is None:
            return False
        request = Request(kind, rid, version, 0, _NOBODY, False, fields, body)
        self._checkers.peer_asked(self._node, node, request)
        return link.send(encode_request(request) if self._uses_wire else request)

    def link_peers(self, tier_map: TierMap) -> None:
        if self.redis is not None:
            self.redis.port.use_map(tier_map)
        wanted = {m.id: m.address for m in tier_map.members if m.id != self._node.name}
        for node in [n for n in self._links if wanted.get(n) != self._links[n].address]:
            self._links.pop(node).close()
        for node, address in wanted.items():
            if node not in self._links:
                says = self._node.bound(lambda message, node=node: self._peer_says(node, message))
                self._links[node] = Connection(
                    self._network, self._node, address, PEER_TIMEOUT_S, says, lambda state: None
                )

    def tell_cold(self, command: ColdCommand) -> bool:
        self._checkers.cold_asked(self._node, command)
        assert self._node.cold is not None
        return self._node.cold.command(command)

    def tell_control(self, report: ShardReport) -> object:
        self._checkers.reported(self._node, report)
        self._node.shard_says(report)
        return None
