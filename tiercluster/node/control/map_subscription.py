"""Gets the map without a Raft worker, by subscribing at another member and proposing through it.

A subscriber delivers the same events as a Raft worker (Applied, LeaderStatus, BarrierDone). The
member that it subscribes at is its *upstream*. It keeps only an upstream of its own cluster that
sees a quorum first-hand: any other member's map may be outdated, and two non-voters that subscribed
to each other would learn nothing.

    choose --> connected --a map of our cluster--> ours --it reports a quorum--> confirmed
      ^                                                                             |
      +---------- no quorum for SILENCE_S, disconnected, or suspected by this node -+

Pure; `node/workers/map_subscriber.py` has the thread and the connection.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from typing import Any, NamedTuple, Protocol

from xxhash import xxh3_64_intdigest

from tiercluster.cluster.protocol.messages import (
    Decided,
    Fields,
    Kind,
    MapUpdate,
    Propose,
    Reply,
    Report,
    Status,
    StatusQuery,
    Subscribe,
)
from tiercluster.cluster.protocol.node_status import NodeStatus, decode_status
from tiercluster.errors import ProtocolError
from tiercluster.tiermap import (
    MAX_EVENTS,
    MAX_OUTCOMES,
    Barrier,
    Event,
    MapState,
    Member,
    NodeState,
    Outcome,
    OutcomeCode,
    TierMap,
    are_different_clusters,
    decode_command,
    decode_delta,
    decode_event,
    decode_map,
    encode_command,
    patch,
)
from tiercluster.tiermap.raft import Applied, BarrierDone, ConsensusEvent, LeaderStatus, Superseded

RENEW_S = 1.0  # between renewals of the subscription, which also prove that the member is alive
SILENCE_S = 2.5  # without news of a quorum: try another member
PROPOSAL_S = 2.0  # a proposal without an answer is dropped; its proposer tries again
OWN_BARRIER = "barrier:"  # id prefix of this node's own barriers
# Any other status means that the command is undecided, and has to be proposed again.
_OUTCOMES = {Status.REFUSED: OutcomeCode.REFUSED, Status.UNKNOWN_REF: OutcomeCode.UNKNOWN}

_decoded = lru_cache(1)(decode_map)  # each map is read twice: to check its cluster, and to apply it


class MemberLink(Protocol):
    """The network connection to the member from which this node currently gets the tier map."""

    def resolve(self, address: str) -> tuple[str, ...]:
        """Return the IP addresses, with ports, to which an address with a host name resolves."""

    def connect(self, address: str | None) -> None:
        """Close the connection, and open one to this address, if any."""

    def send(self, kind: Kind, rid: int, fields: Fields) -> bool:
        """Send a request; False if there is no connection."""

    def report_foreign(self, address: str) -> None:
        """Tell the operator that the node at this address belongs to another cluster."""


class _Proposal(NamedTuple):
    """A command that was forwarded to another member, whose reply is due by the time ``until``.

    ``barrier`` is the id if the command is one of this node's own barriers, else empty.
    """

    until: float
    command_id: str
    barrier: str
    frame: bytes


def barrier_frame(node: str, barrier_id: str) -> bytes:
    """Encode a no-op command whose commit proves that this node's tier map is current.

    If it is passed to `MapSubscriber.propose`, a `BarrierDone` event with ``barrier_id`` follows.
    """
    return encode_command(Barrier(id=f"{OWN_BARRIER}{barrier_id}", by=node))


class MapSubscriber:
    """Gets tier maps from another member (the upstream), and forwards proposed commands to it.

    Args:
        node: This node's id.
        seed: Comma-separated addresses of members; may be empty if ``state`` lists members.
        first: An address to try before the seeds; may be empty.
        state: The state to start from.
        link: The connection to the upstream.
        deliver: Receives the events for the coordinator.
    """

    def __init__(
        self,
        node: str,
        seed: str,
        first: str,
        state: MapState,
        link: MemberLink,
        deliver: Callable[[ConsensusEvent[Any]], object],
    ) -> None:
        self._seed = seed
        self._first = (first,) if first and first != seed else ()
        self._link = link
        self._deliver = deliver
        self._subscribed = SubscribedMap(state, deliver)
        self._upstream = Upstream(node)
        self._address: str | None = None  # of the upstream
        self._is_ours = False  # whether the upstream is known to be of this node's cluster
        self._foreign: set[str] = set()  # addresses at which another cluster answers
        self._proposals: dict[int, _Proposal] = {}  # unanswered, by request id
        self._last_rid = 0
        self._renewed_at = -math.inf

    def link_checked(self, is_up: bool, is_new: bool, now: float) -> None:
        """Renew the subscription if the connection is new, and otherwise every RENEW_S.

        Each renewal also asks whether the upstream still has a quorum. Without those answers,
        `tick` would replace the upstream.

        Args:
            is_up: Whether the connection is established.
            is_new: Whether it has been replaced since the last call.
            now: Monotonic seconds.
        """
        if not is_up:
            self._upstream.disconnected()
        if is_new or now - self._renewed_at > RENEW_S:
            known = self._subscribed.map
            subscribe = Subscribe(
                known.version, replay=True, digest=known.digest if self._is_ours else ""
            )
            query = StatusQuery(brief=True)
            if self._send(Kind.SUBSCRIBE, subscribe) and self._send(Kind.STATUS, query):
                self._renewed_at = now

    def tick(self, now: float) -> None:
        """Replace the upstream member if it has timed out, and drop overdue proposals."""
        if now > self._upstream.leave_at:
            self._subscribe_to_next(now)
        for rid in [rid for rid, proposal in self._proposals.items() if proposal.until < now]:
            self._failed(self._proposals.pop(rid))

    def suspected(self, node: str, now: float) -> None:
        """Note that a member answers no pings, and switch away if it supplies the tier maps."""
        self._upstream.suspected(node, now)

    def _subscribe_to_next(self, now: float) -> None:
        """Connect to the next member that may supply maps, and assume no quorum meanwhile."""
        if self._address is not None:
            self._deliver(LeaderStatus(leader=None, is_leader=False, quorum=False, term=0))
        self._address = self._upstream.choose(self._subscribed.map, self._seeds(), now)
        self._link.connect(self._address)
        self._renewed_at = -math.inf
        self._is_ours = not self._subscribed.map.members

    def _seeds(self) -> tuple[str, ...]:
        """Return the configured addresses at which to look for a member to subscribe at.

        A DNS name with several addresses is expanded so that each can be tried: the name alone
        might lead to this node.
        """
        seeds: tuple[str, ...] = self._first
        for seed in filter(None, self._seed.split(",")):
            found = self._link.resolve(seed)
            seeds += found if len(found) > 1 else (seed,)
        return seeds

    def _send(self, kind: Kind, fields: Fields) -> int:
        """Send a request to the upstream, and return its id; 0 if there is no connection.

        A proposal must not reach another cluster. Until the upstream is known to be of this one,
        the proposal gets an id but is not sent; `_map_received` sends it later.
        """
        if self._address is None:
            return 0
        self._last_rid = rid = self._last_rid + 1
        is_dropped = kind is Kind.PROPOSE and not self._is_ours
        return rid if is_dropped or self._link.send(kind, rid, fields) else 0

    # --- proposals --------------------------------------------------------------------------------

    def propose(self, frame: bytes, now: float) -> None:
        """Forward an encoded command to the upstream, unless it awaits an answer already."""
        if any(proposal.frame == frame for proposal in self._proposals.values()):
            return  # the member retries it already; our retries would multiply the load
        command = decode_command(frame)
        _, is_own, barrier_id = command.id.partition(OWN_BARRIER)
        barrier = barrier_id if is_own else ""  # an operator's barrier is an ordinary command
        self._send_proposal(_Proposal(now + PROPOSAL_S, command.id, barrier, frame))

    def _send_proposal(self, proposal: _Proposal) -> None:
        """Forward a proposal, and keep it by request id to match the upstream's answer.

        Without a connection the proposal fails at once.
        """
        if rid := self._send(Kind.PROPOSE, Propose(proposal.frame)):
            self._proposals[rid] = proposal
        else:
            self._failed(proposal)

    def _failed(self, proposal: _Proposal) -> None:
        """Abandon a forwarded command that could not be sent or was not decided.

        The failure of a barrier (a no-op commit) is reported as an event. Other commands need none,
        because their proposers repeat them anyway.
        """
        if proposal.barrier:
            self._deliver(BarrierDone(proposal.barrier, ok=False))

    def _decided(self, proposal: _Proposal, code: OutcomeCode, reason: str, version: int) -> None:
        """Record a committed proposal. Its result is delivered once the map has ``version``."""
        if proposal.barrier:
            self._subscribed.barrier_decided(proposal.barrier, version)
        else:
            self._subscribed.decided(Outcome(proposal.command_id, code, reason, version))
        self._subscribed.catch_up()

    def _refused(self, proposal: _Proposal, reply: Reply) -> None:
        """Handle an error reply to a proposal.

        A final refusal becomes the command's outcome; any other error leaves the command undecided.
        """
        if proposal.barrier or reply.status not in _OUTCOMES:
            self._failed(proposal)
            return
        code = _OUTCOMES[reply.status]
        text = getattr(reply.fields, "text", "")
        outcome = Outcome(proposal.command_id, code, text, reply.map_version)
        self._subscribed.remember(outcomes=(outcome,))

    # --- replies of the member --------------------------------------------------------------------

    def replies_received(self, replies: Iterable[Reply], now: float) -> None:
        """Handle the upstream's maps, statuses and answers to proposals. Ignore invalid replies."""
        for reply in replies:
            with suppress(ValueError, ProtocolError):
                self._reply_received(reply, now)

    def _reply_received(self, reply: Reply, now: float) -> None:
        """Dispatch one reply by its type: a map, a status, or the answer to a proposal."""
        match reply.fields:
            case MapUpdate(data=data) if data:  # empty if this node has the same map already
                self._map_received(reply.fields)
            case Report():
                self._status_received(decode_status(reply.fields), now)
            case Decided(code, reason, version) if reply.rid in self._proposals:
                outcome = OutcomeCode(code)  # if it is invalid, the proposal goes on waiting
                self._decided(self._proposals.pop(reply.rid), outcome, reason, version)
            case _ if reply.rid in self._proposals:
                self._refused(self._proposals.pop(reply.rid), reply)

    def _map_received(self, update: MapUpdate) -> None:
        """Apply a full map or a delta, if it is newer and from this cluster's current voters."""
        assert self._address is not None
        known = self._subscribed.map
        was_ours = self._is_ours
        sent = _decoded(update.data) if update.base == 0 else decode_delta(update.data)
        if are_different_clusters(sent.founded, known.founded):
            self._found_foreign(self._address, has_our_name=sent.cluster == known.cluster)
            return
        self._foreign.discard(self._address)
        try:
            new = self._subscribed.updated(update)
        except ValueError:
            if update.base > known.version and was_ours:
                self._renewed_at = -math.inf  # a gap: request the missing versions at once
            return
        self._is_ours = not known.members or _is_of_current_voters(new, known)
        if self._is_ours and new.version > known.version:
            self._subscribed.use_map(new, map(decode_event, update.events))
        if self._is_ours and not was_ours:  # resend proposals left unanswered
            for rid in list(self._proposals):
                self._send_proposal(self._proposals.pop(rid))
        self._subscribed.catch_up()

    def _found_foreign(self, address: str, has_our_name: bool) -> None:
        """Record that another cluster answers at an address.

        If that is so at most voters' addresses, and the name is this cluster's, the cluster was
        founded anew. `Superseded` then makes this node exit.
        """
        self._is_ours = False
        if address not in self._foreign:
            self._link.report_foreign(address)
        self._foreign.add(address)
        voters = self._subscribed.map.voters
        gone = tuple(m.id for m in voters if m.address in self._foreign)
        if has_our_name and 2 * len(gone) > len(voters):
            self._deliver(Superseded(gone))

    def _status_received(self, status: NodeStatus, now: float) -> None:
        """Pass on the Raft leader and quorum reported by the member that supplies the tier maps.

        If that member has a quorum, stay subscribed to it.
        """
        if not self._is_ours:
            return
        # Deliver it even if unchanged: a sick Raft worker may have reported "no quorum" in between.
        self._deliver(
            LeaderStatus(leader=status.leader, is_leader=False, quorum=status.quorum, term=0)
        )
        # Only a first-hand claim counts, not `hears_quorum`:
        # 1. etcd dies. n1 notices first and subscribes to n2, which still sees a quorum.
        # 2. n2 notices and subscribes to n1, which has just heard of a quorum from n2.
        # 3. If each repeated what it was told, they would assure each other of it for ever.
        if status.quorum:
            self._upstream.confirmed(status.id, now)


def _is_of_current_voters(new: TierMap, known: TierMap) -> bool:
    """Whether a received map is of this cluster, with voters at least as recent as the known ones.

    If its voters are older, the sender lags, or runs alone on an older copy of its directory.
    """
    is_current = (new.recovered_in, new.voters_since) >= (known.recovered_in, known.voters_since)
    return is_current and new.identity == known.identity


class SubscribedMap:
    """A subscriber's copy of the state: the map, its events, and the outcomes of own proposals.

    Maps and outcomes arrive separately. This class passes them to ``deliver`` in a safe order: an
    outcome or a barrier never comes before its map.
    """

    def __init__(self, state: MapState, deliver: Callable[[ConsensusEvent[Any]], object]) -> None:
        self._state = state
        self._deliver = deliver
        self._barriers: dict[str, int] = {}  # id: the version that must be applied first
        # Outcomes whose version is not applied here yet.
        self._early: deque[Outcome] = deque(maxlen=MAX_OUTCOMES)

    @property
    def map(self) -> TierMap:
        return self._state.map

    def updated(self, update: MapUpdate) -> TierMap:
        """Return the map that results from a full or incremental update.

        Raises:
            ValueError: The update is invalid, or an earlier one is missing.
        """
        if update.base == 0:
            return _decoded(update.data)
        return patch(self._state.map, decode_delta(update.data))

    def use_map(self, new: TierMap, events: Iterable[Event]) -> None:
        """Deliver a new map together with its events.

        If the map makes this node a voter, its Raft log begins with this state, and the events
        could not be added later.
        """
        fresh = (event for event in events if event.version > self.map.version)
        self._state = replace(
            self._state, map=new, events=(*self._state.events, *fresh)[-MAX_EVENTS:]
        )
        self._deliver(Applied(self._state))

    def remember(self, outcomes: tuple[Outcome, ...]) -> None:
        """Deliver these outcomes to the coordinator, which then stops repeating their commands."""
        self._state = replace(
            self._state, outcomes=(self._state.outcomes + outcomes)[-MAX_OUTCOMES:]
        )
        self._deliver(Applied(self._state))

    def decided(self, outcome: Outcome) -> None:
        """Queue a command's result until this node has the tier map version that it produced.

        `catch_up` then delivers it, so that the coordinator never sees a result before its effect.
        If a repeated command is answered twice, its result is queued once.
        """
        if all(early.command_id != outcome.command_id for early in self._early):
            self._early.append(outcome)

    def barrier_decided(self, barrier_id: str, version: int) -> None:
        """Queue the success of a no-op commit, until this node's tier map reaches ``version``."""
        self._barriers[barrier_id] = version

    def catch_up(self) -> None:
        """Deliver the queued results of commands whose tier map version has now arrived."""
        # An outcome must not overtake its map:
        # 1. This node reports n3 as unreachable, and grants it no lease while that is undecided.
        # 2. The report is the last one needed. Its outcome arrives, the map with n3 DOWN not yet.
        # 3. The report is decided and n3 seems UP, so this node grants it a lease again, while
        #    others already serve its keys.
        version = self._state.map.version
        known = tuple(o for o in self._early if o.version <= version)
        if known:
            early = (o for o in self._early if o.version > version)
            self._early = deque(early, maxlen=MAX_OUTCOMES)
            self.remember(outcomes=known)
        for barrier_id, version in list(self._barriers.items()):
            if self._state.map.version >= version:
                del self._barriers[barrier_id]
                self._deliver(BarrierDone(barrier_id, ok=True, version=version))


class Upstream:
    """Chooses the member to get tier maps from, and when to switch to another (``leave_at``).

    A subscriber learns of failures through its upstream. If the upstream itself fails, failover on
    this node waits until another is found, so switching has to be quick. ``node`` is this node's
    id.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._member = ""  # the upstream's id, if known
        self._tried: set[str] = set()  # addresses, in this round
        self._rounds = 0
        self._has_subscribed = self._is_confirmed = False
        self.leave_at = self._suspected_at = -math.inf

    def choose(self, tier_map: TierMap, seeds: Sequence[str], now: float) -> str | None:
        """Pick the address to try next; None if none is known.

        Each round tries all voters, the seeds, and one non-voter, which may know of new voters. The
        seeds come first only until a subscription has succeeded: later, a seed may be another name
        of the member that has just failed.
        """
        others = sorted((m for m in tier_map.present if m.id != self._node), key=self._rank)
        voters = [m.address for m in others if m.votes]
        addresses = [*voters, *seeds] if self._has_subscribed else [*seeds, *voters]
        if rest := sorted(m.address for m in others if not m.votes):
            addresses.append(rest[self._rounds % len(rest)])
        if not addresses:
            return None
        if self._tried.issuperset(addresses):
            self._tried = set()
            self._rounds += 1
        address = next(candidate for candidate in addresses if candidate not in self._tried)
        self._tried.add(address)
        ids = {member.address: member.id for member in others}
        self._member = ids.get(address, "")
        self._is_confirmed = False
        self.leave_at = now + SILENCE_S
        return address

    def _rank(self, member: Member) -> tuple[bool, bool, int]:
        """Return a sort key that puts healthy members first, except the upstream just left.

        A hash breaks ties, which spreads the subscribers over the voters.
        """
        is_out = member.state is not NodeState.UP or member.id == self._member
        spread = xxh3_64_intdigest(f"{self._node} {member.id}".encode())
        return is_out, bool(member.unreachable_by), spread

    def confirmed(self, member: str, now: float) -> None:
        """Keep the upstream for another SILENCE_S, because it has reported a quorum."""
        self._member = member
        self._tried = set()
        self._has_subscribed = self._is_confirmed = True
        self.leave_at = now + SILENCE_S

    def disconnected(self) -> None:
        """Switch to another member at once if a working subscription has lost its connection.

        A member that has not reported a quorum yet keeps its full timeout, as it may still be
        connecting.
        """
        if self._is_confirmed:
            self.leave_at = -math.inf

    def suspected(self, member: str, now: float) -> None:
        """Switch members at once if the silent one is the upstream, but at most once in SILENCE_S.

        A node that suspects all members must still stay with one for long enough to get an answer.
        """
        if member == self._member and now - self._suspected_at > SILENCE_S:
            self._suspected_at = now
            self.leave_at = -math.inf
