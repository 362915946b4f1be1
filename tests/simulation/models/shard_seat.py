"""The shard thread of a simulated process: the real `ShardLoop`, on queues in place of sockets."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from tests.simulation.checkers.invariants import Checkers
from tiercluster.cluster.protocol.codec import (
    decode_reply,
    decode_request,
    encode_reply,
    encode_request,
)
from tiercluster.cluster.protocol.messages import Fields, Kind, Reply, Request, Status
from tiercluster.node.access.backpressure import UnreadAnswers
from tiercluster.node.common.cold_messages import (
    ColdAnswer,
    ColdCommand,
    ColdDelayed,
    ColdLedgerDone,
    ColdMovePart,
)
from tiercluster.node.common.messages import ShardOrder, ShardReport, ShardStopped, UseMap
from tiercluster.node.peers.membership.timeout_multiplier import MAX_SMALL_CLUSTER_PEERS
from tiercluster.node.shard.core import ShardCore
from tiercluster.node.shard.events import ChannelArrived, Event, Requested, TurnBegan
from tiercluster.node.shard.loop import ShardLoop
from tiercluster.node.shard.outbound import drive
from tiercluster.tiermap import TierMap

from .channel_model import End
from .loop import Loop
from .network import Connection, Network

if TYPE_CHECKING:
    from .node_model import SimNode

PEER_TIMEOUT_S = 2.0  # UNACKNOWLEDGED_MS of node/workers/peer_links.py
PING_TIMEOUT_S = 1.0  # its HEARTBEAT_TIMEOUT_MS
TURN_S = 0.001  # of the processor, for a slice of background work
RING_S = 0.003  # of the processor, for a map by which keys have other owners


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
        self._core = core
        self._node = node
        self._world_loop = loop
        self._network = network
        self._checkers = checkers
        self._uses_wire = uses_wire
        self._links: dict[str, Connection] = {}
        self._ping_links: dict[str, Connection] = {}
        self._orders: deque[ShardOrder] = deque()
        self._cold_answers: deque[ColdAnswer] = deque()
        self._replies: deque[tuple[str, Any]] = deque()
        self._requests: deque[tuple[bytes, Any]] = deque()
        self._channels: deque[tuple[bytes, End]] = deque()
        self._socket: End | None = None  # of the channel that the core is deciding about
        self._turn_due = self._is_over = self._is_in_mid_turn = False
        self._busy_until = 0.0
        self._ring_version = 0
        self._founded = ""
        never: Any = None  # a world's network takes any answer at once
        unread = UnreadAnswers({}, never)
        self.loop = ShardLoop(core, self._step, self, unread, node.clock, node.wall)

    def resume(self, stopped_s: float, is_in_mid_turn: bool) -> None:
        """Continue after the process was frozen for ``stopped_s``."""
        self._busy_until += stopped_s
        self._is_in_mid_turn = is_in_mid_turn
        self._turn_due = False
        self._wake(self._node.hop())

    def _wake(self, delay_s: float = 0.0) -> None:
        if not self._turn_due:
            self._turn_due = True
            self._world_loop.after(delay_s, self.turn)

    def turn(self, ticks: bool = False) -> None:
        """Run one turn of the shard's loop."""
        if self._node.shard is not self or not self._node.is_running or self._is_over:
            return
        if not ticks:
            self._turn_due = False
        if self._world_loop.now < self._busy_until:
            self._wake(self._busy_until - self._world_loop.now)
            return
        has_messages = bool(self._orders or self._cold_answers)
        peers = [self._receive_reply] if self._replies else []
        self.loop.turn(has_messages, peers, self._receive_request if self._requests else None)
        self._is_in_mid_turn = False
        if self._requests or self._replies:
            self._wake()
        self._checkers.node_changed(self._node)
        if self.loop.pause_s(math.inf) <= 0:  # background work goes on at once
            self._wake(TURN_S)
        if self._core.is_stopped:  # the thread ends
            self._is_over = True
            self.tell_control(ShardStopped())

    def _step(self, event: Event, now: float) -> None:
        """Pass an event to the core, showing each request to the checkers first."""
        if type(event) is TurnBegan and self._is_in_mid_turn:
            return
        if type(event) is Requested:
            self._checkers.request_taken(self._node, event.identity, event.request)
        drive(self._core, self, event, now)

    def _receive_reply(self) -> bool:
        node, message = self._replies.popleft()
        reply = message if type(message) is Reply else decode_reply(message)
        if reply.status is Status.MISDIRECTED:  # `PeerLinks` drops these
            self._world_loop.note(self._node.name, f"reaches another node in place of {node}")
        else:
            self.loop.reply_received(node, reply)
        self._checkers.node_changed(self._node)
        return bool(self._replies)

    def _receive_request(self) -> bool:
        identity, message = self._requests.popleft()
        request = message if type(message) is Request else decode_request(message)
        self.loop.request_received(identity, request)
        return bool(self._requests)

    # --- the loop's shell -------------------------------------------------------------------------

    def worker_messages(self) -> Iterator[ShardOrder | ColdAnswer]:
        while self._orders:
            yield (order := self._orders.popleft())
            if isinstance(order, UseMap) and order.state.map.ring_version != self._ring_version:
                self._ring_version = order.state.map.ring_version
                self._busy_until = max(self._busy_until, self._world_loop.now) + RING_S
            self._checkers.node_changed(self._node)
        while self._cold_answers:
            yield self._cold_answers.popleft()

    def serve_tcp(self, now: float) -> None:
        while self._channels:
            number, self._socket = self._channels.popleft()
            self._step(ChannelArrived(number, 0), now)
            if self._socket is not None:
                self._socket.close()
            self._socket = None

    def do_chores(self, now: float) -> None:
        pass

    def is_clogged(self, identity: bytes) -> bool:
        return False

    # --- incoming messages ------------------------------------------------------------------------

    def arrived(self, identity: bytes, message: Any) -> None:
        """Queue a message that has reached the ROUTER socket."""
        self._requests.append((identity, message))
        if self._node.is_running:
            self._wake()

    def channel_arrived(self, number: bytes, end: End) -> None:
        self._channels.append((number, end))
        if self._node.is_running:
            self._wake()

    def _peer_says(self, node: str, message: Any) -> None:
        self._replies.append((node, message))
        if self._node.is_running:
            self._wake()

    def cold_says(self, answer: ColdAnswer) -> None:
        if isinstance(answer, ColdLedgerDone):
            self._checkers.copies.judge_ledgers()
        self._cold_answers.append(answer)
        # A report of delays only updates a figure, so it waits for the next turn. Waking the shard
        # would draw a random number, and so change the course of every world with a busy disk.
        if self._node.is_running and not isinstance(answer, ColdDelayed):
            self._wake(self._node.hop())

    def order(self, order: ShardOrder) -> None:
        self._orders.append(order)
        self._wake(self._node.hop())

    # --- the effects of the core ------------------------------------------------------------------

    def reply(self, identity: bytes, reply: Reply) -> bool:
        self._checkers.replied(self._node, identity, reply)
        plain = reply.kind >= Kind.PEER_PING and not self._uses_wire
        self._network.reply(identity, reply if plain else encode_reply(reply))
        return True

    def send_peer(
        self, node: str, kind: Kind, rid: int, version: int, fields: Fields, body: bytes
    ) -> bool:
        link = self._links.get(node)
        if link is None:
            return False
        request = Request.to_peer((node, self._founded), kind, rid, version, fields, body)
        self._checkers.peer_asked(self._node, node, request)
        if kind is Kind.PEER_PING and link.has_room:
            link = self._ping_links.get(node, link)
        return link.send(encode_request(request) if self._uses_wire else request)

    def link_peers(self, tier_map: TierMap) -> None:
        self._founded = tier_map.cluster_id
        wanted = {m.id: m.address for m in tier_map.members if m.id != self._node.name}
        quick = {*tier_map.lease_grantors, *list(wanted)[:MAX_SMALL_CLUSTER_PEERS]}
        self._link(self._links, wanted, PEER_TIMEOUT_S)
        self._link(self._ping_links, {n: wanted[n] for n in wanted if n in quick}, PING_TIMEOUT_S)

    def _link(self, links: dict[str, Connection], wanted: dict[str, str], timeout_s: float) -> None:
        for node in [n for n in links if wanted.get(n) != links[n].address]:
            links.pop(node).close()
        for node, address in wanted.items():
            if node not in links:
                says = self._node.bound(lambda message, node=node: self._peer_says(node, message))
                links[node] = Connection(
                    self._network, self._node, address, timeout_s, says, lambda state: None
                )

    def tell_cold(self, command: ColdCommand) -> bool:
        self._checkers.cold_asked(self._node, command)
        assert self._node.cold is not None
        if isinstance(command, ColdMovePart) and command.descriptor >= 0:
            assert self._socket is not None, "a descriptor is used after its step"
            self._node.cold.parts.sockets[command.request_id], self._socket = self._socket, None
        return self._node.cold.command(command)

    def tell_control(self, report: ShardReport) -> object:
        self._checkers.reported(self._node, report)
        self._node.shard_says(report)
        return None
