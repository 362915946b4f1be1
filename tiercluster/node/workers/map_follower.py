"""Follows the map without a Raft worker: reads the feed of another member and proposes through it.

It takes the place of a voter's Raft worker, with the same methods (`propose`, `barrier`, `stop`)
and the same events (Applied, LeaderStatus, BarrierDone). It stays only with a voter of its own
cluster that has a quorum: any other member's map may be outdated, and two followers that follow
each other learn nothing. That is why it uses the client's connection but not its session, which
follows any member that answers.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from tiercluster.cluster.errors import ProtocolError, Unauthorized
from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.net.link import Link, wait_for
from tiercluster.cluster.net.sockets import new_context
from tiercluster.cluster.protocol.codec import encode_request
from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    Decided,
    EventList,
    EventsQuery,
    Fields,
    Kind,
    MapUpdate,
    OtherProtocol,
    Propose,
    Reply,
    Report,
    Request,
    Status,
    StatusQuery,
    Subscribe,
)
from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status
from tiercluster.codec import other_protocol
from tiercluster.names import NAMES
from tiercluster.node.control.following import FollowedMap, Upstream
from tiercluster.node.inbox import Inbox
from tiercluster.node.security import NodeKeys
from tiercluster.tiermap import (
    Barrier,
    MapState,
    Outcome,
    OutcomeCode,
    ReportUnreachable,
    decode_command,
    decode_event,
    encode_command,
)
from tiercluster.tiermap.raft import (
    BarrierDone,
    ConsensusEvent,
    LeaderStatus,
    Superseded,
)

RENEW_S = 1.0  # between renewals of the subscription, which also prove that the member is alive
PROPOSAL_S = 2.0  # a proposal without an answer is dropped; its proposer tries again
PROPOSALS_LIMIT = 1000
POLL_S = 0.1
RECEIVE_TURN = 100  # replies read before proposals get their turn
OWN_BARRIER = "barrier:"  # id prefix of this node's own barriers
SAY_EACH_S = 10.0  # between reports that a member does not know our key

log = logging.getLogger(__name__)


class _Proposal(NamedTuple):
    """``barrier``: the token, if this is one of this node's own barriers."""

    until: float
    command_id: str
    barrier: str
    frame: bytes


class MapFollower:
    """Follows one member at a time. It tries the next one if that member is silent, does not vote,
    has no quorum or belongs to another cluster."""

    def __init__(
        self,
        node: str,
        seed: str,
        deliver: Callable[[ConsensusEvent[Any]], object],
        keys: NodeKeys | None = None,
        state: MapState | None = None,
        first: str = "",
    ) -> None:
        """``seed``: a member's address, empty if ``state`` names members to follow. ``first``: one
        to try before it."""
        self._node = node
        self._seed, self._first = seed, (first,) if first and first != seed else ()
        self._deliver = deliver
        self._keys = curve_keys(keys) if keys else None
        self._new_keys: deque[NodeKeys] = deque(maxlen=1)  # the newest
        self._client = os.urandom(CLIENT_ID_BYTES)
        self._inbox: Inbox[bytes] = Inbox(PROPOSALS_LIMIT)
        self._stopping = threading.Event()
        self._followed = FollowedMap(state or MapState(), deliver)
        self._waiting: dict[int, _Proposal] = {}  # by request id
        self._rid = 0
        self._upstream = Upstream(node)
        self._cut_until = 0.0
        self._renewed = 0.0
        self._is_ours = False  # whether that member is of our own cluster
        self._strangers: set[str] = set()  # addresses at which another cluster answers
        self._context = new_context()
        self._link: Link | None = None
        self._say_at = 0.0
        self._thread = threading.Thread(target=self._run, name="follower", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def propose(self, frame: bytes) -> bool:
        """Enqueue a command for the member; False if too many are waiting. Any thread."""
        return self._inbox.tell(frame)

    def barrier(self, token: str) -> None:
        """BarrierDone(token) follows once a no-op is committed and its version is applied here."""
        frame = encode_command(Barrier(id=f"{OWN_BARRIER}{token}", by=self._node))
        if not self._inbox.tell(frame):
            self._deliver(BarrierDone(token, ok=False))

    def cut_off(self, until: float) -> None:
        """Drop all messages until this monotonic time, for a game day. Any thread."""
        self._cut_until = until

    def use_keys(self, keys: NodeKeys) -> None:
        """Use these keys from now on. Any thread."""
        self._new_keys.append(keys)

    def stop(self, timeout_s: float = 2.0) -> None:
        self._stopping.set()  # seen within POLL_S
        self._thread.join(timeout_s)

    # --- the loop -------------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._stopping.is_set():
            self._turn(time.monotonic())
            wait_for([self._link] if self._link else [], POLL_S, self._inbox.fileno())
        self._hang_up()
        self._context.term()

    def _turn(self, now: float) -> None:
        while self._new_keys:
            self._keys = curve_keys(self._new_keys.popleft())
            if self._link is not None:
                self._link.use_keys(self._keys)
        if self._link is not None:
            self._look_after(self._link, now)
            known = self._followed.map
            self._receive(self._link, now)
            if self._followed.map is not known:
                self._send(Kind.EVENTS, EventsQuery(self._followed.newest_event))
        for frame in self._inbox.drain():
            self._send_proposal(frame)
        if now > self._upstream.leave_at:
            self._connect(now)
        self._expire(now)

    def _look_after(self, link: Link, now: float) -> None:
        """Renew the subscription when it is due, and on each new connection."""
        epoch = link.epoch
        link.read_monitor(now)
        if not link.is_up:
            self._upstream.disconnected()
        if link.epoch != epoch or now - self._renewed > RENEW_S:
            self._renew(now)
        if isinstance(link.refusal, Unauthorized) and now >= self._say_at:
            self._say_at = now + SAY_EACH_S
            log.error(
                "%s does not know the key of %s: copy nodes/%s.key into the --keys directory of "
                "every member, then send each of them SIGHUP",
                link.address,
                self._node,
                self._node,
            )

    def _hang_up(self) -> None:
        if self._link is not None:
            self._link.close()
            self._link = None

    def _seeds(self) -> tuple[str, ...]:
        """The seed's addresses: one name may resolve to all members, including this node."""
        if not self._seed:
            return self._first
        found = NAMES.endpoints(self._seed)
        return self._first + (found if len(found) > 1 else (self._seed,))

    def _connect(self, now: float) -> None:
        if self._link is not None:
            self._hang_up()
            self._deliver(LeaderStatus(None, False, False, 0))
        address = self._upstream.choose(self._followed.map, self._seeds(), now)
        if address is None:
            return
        self._link = Link(self._context, address, self._keys)
        self._renewed = 0.0
        self._is_ours = not self._followed.map.members

    def _renew(self, now: float) -> None:
        """Renew the subscription. If there is no connection yet, the next round tries again."""
        subscribe = Subscribe(self._followed.map.version, replay=True)
        if self._send(Kind.SUBSCRIBE, subscribe) and self._send(Kind.STATUS, StatusQuery()):
            self._renewed = now

    def _send(self, kind: Kind, fields: Fields) -> int:
        """The request's id; 0 if there is no connection. A request to a member that is cut off, and
        a proposal to another cluster, are dropped, as if lost on the way."""
        if self._link is None:
            return 0
        self._rid += 1
        if self._is_cut_off() or (kind is Kind.PROPOSE and not self._is_ours):
            return self._rid
        request = Request(kind, self._rid, 0, 0, self._client, False, fields)
        return self._rid if self._link.send(encode_request(request)) else 0

    def _is_cut_off(self) -> bool:
        return time.monotonic() < self._cut_until

    def _send_proposal(self, frame: bytes) -> None:
        if any(proposal.frame == frame for proposal in self._waiting.values()):
            return  # the member retries it already; our retries would multiply the load
        command = decode_command(frame)
        if isinstance(command, ReportUnreachable):
            self._upstream.suspected(command.node, time.monotonic())
        _, is_own, token = command.id.partition(OWN_BARRIER)
        barrier = token if is_own else ""  # an operator's barrier is an ordinary command
        self._pass_on(_Proposal(time.monotonic() + PROPOSAL_S, command.id, barrier, frame))

    def _pass_on(self, proposal: _Proposal) -> None:
        if rid := self._send(Kind.PROPOSE, Propose(proposal.frame)):
            self._waiting[rid] = proposal
        elif proposal.barrier:
            self._deliver(BarrierDone(proposal.barrier, ok=False))

    def _expire(self, now: float) -> None:
        for rid in [r for r, proposal in self._waiting.items() if proposal.until < now]:
            if barrier := self._waiting.pop(rid).barrier:
                self._deliver(BarrierDone(barrier, ok=False))

    # --- replies of the member ------------------------------------------------------------------

    def _receive(self, link: Link, now: float) -> None:
        for _ in range(RECEIVE_TURN):
            try:
                reply = link.receive(now)
                if reply is None:
                    return
                if not self._is_cut_off():
                    self._take(reply)
            except OtherProtocol as error:
                why = other_protocol(link.address, error.version, "this node")
                log.error("cannot follow this member: %s", why)
            except (ValueError, ProtocolError):  # ignore an invalid reply
                pass

    def _take(self, reply: Reply) -> None:
        match reply.fields:
            case MapUpdate():
                self._update(reply.fields)
            case EventList(frames):
                self._followed.remember(events=tuple(map(decode_event, frames)))
            case Decided(code, reason, version):
                self._decided(reply.rid, OutcomeCode(code), reason, version)
            case Report():
                self._report(decode_status(reply.fields))
            case _ if reply.rid in self._waiting:
                self._turned_down(reply)

    def _update(self, update: MapUpdate) -> None:
        known, was_ours = self._followed.map, self._is_ours
        if self._meets_stranger(update):
            self._is_ours = False
            return
        try:
            new = self._followed.updated(update)
        except ValueError:
            if update.base > known.version and was_ours:
                self._renewed = 0.0  # a gap: request the missing versions at once
            return
        self._is_ours = not known.members or new.identity == known.identity
        if self._is_ours and new.version > known.version:
            self._followed.use_map(new)
        if self._is_ours and not was_ours:  # resend proposals left unanswered
            for rid in list(self._waiting):
                self._pass_on(self._waiting.pop(rid))
        self._followed.catch_up()

    def _meets_stranger(self, update: MapUpdate) -> bool:
        """Whether this member is of another cluster. If most of our voters are, tell the node."""
        assert self._link is not None
        if not self._followed.is_foreign(update):
            self._strangers.discard(self._link.address)
            return False
        if self._link.address not in self._strangers:
            log.error("%s belongs to another cluster than this node's --data", self._link.address)
        self._strangers.add(self._link.address)
        voters = self._followed.map.voters
        gone = tuple(m.id for m in voters if m.address in self._strangers)
        if 2 * len(gone) > len(voters):
            self._deliver(Superseded(gone))
        return True

    def _decided(self, rid: int, code: OutcomeCode, reason: str, version: int) -> None:
        _, command_id, barrier, _ = self._waiting.pop(rid, _Proposal(0.0, "", "", b""))
        if barrier:
            self._followed.barrier_decided(barrier, version)
        elif command_id:
            self._followed.decided(Outcome(command_id, code, reason, version))
        self._followed.catch_up()

    def _turned_down(self, reply: Reply) -> None:
        """REFUSED and UNKNOWN_REF are outcomes. Any other status means that the command is
        undecided and has to be proposed again."""
        _, command_id, barrier, _ = self._waiting.pop(reply.rid)
        text = getattr(reply.fields, "text", "")
        codes = {Status.REFUSED: OutcomeCode.REFUSED, Status.UNKNOWN_REF: OutcomeCode.UNKNOWN}
        if barrier:
            self._deliver(BarrierDone(barrier, ok=False))
        elif reply.status in codes:
            outcome = Outcome(command_id, codes[reply.status], text, reply.map_version)
            self._followed.remember(outcomes=(outcome,))

    def _report(self, status: NodeStatus) -> None:
        """Only a first-hand claim counts. When etcd dies, n1 notices first and follows n2, which
        still sees a quorum. Then n2 notices and follows n1. If either repeated what it was told,
        they would assure each other of a quorum for ever."""
        if not self._is_ours:
            return
        # Every time: a Raft worker that fails to heal reports in between that it sees no quorum.
        self._deliver(LeaderStatus(status.leader, False, status.quorum, 0))
        if status.quorum:
            self._upstream.confirmed(status.id, time.monotonic())


def curve_keys(keys: NodeKeys) -> CurveKeys:
    """A node's own keys, for the connections that clients use."""
    server, *others = keys.servers
    return CurveKeys(keys.own.public, keys.own.secret, server, tuple(others))
