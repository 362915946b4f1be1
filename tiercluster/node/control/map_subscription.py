"""Gets tier maps by subscribing to another member (the upstream), on a node without a Raft worker.

The upstream is *trusted* once it has sent a map of this node's cluster.

A subscriber delivers the same events as a Raft worker (Applied, LeaderStatus, BarrierDone), and
forwards proposals and barriers to the upstream. It keeps only an upstream of its own cluster that
sees a quorum first-hand: any other member's map may be outdated, and two non-voters that subscribed
to each other would learn nothing.

    choose --> connected --a map of our cluster--> ours --it reports a quorum--> confirmed
      ^                                                                             |
      +---------- no quorum for UPSTREAM_TIMEOUT_S, disconnected, or suspected by this node -+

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

# Between renewals of the subscription, which also prove that the member is alive.
RENEW_INTERVAL_S = 1.0
UPSTREAM_TIMEOUT_S = 2.5  # without news of a quorum: try another member
PROPOSAL_TIMEOUT_S = 2.0  # a proposal without an answer is dropped; its proposer tries again
BARRIER_ID_MARKER = "barrier:"  # id prefix of this node's own barriers
# Any other status means that the command is undecided, and has to be proposed again.
_OUTCOMES = {Status.REFUSED: OutcomeCode.REFUSED, Status.UNKNOWN_REF: OutcomeCode.UNKNOWN}

# Each map is read twice: to check its cluster, and to apply it.
_decode_map_cached = lru_cache(1)(decode_map)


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


class _ForwardedCommand(NamedTuple):
    """A command that was forwarded to another member, whose reply is due by ``deadline``.

    ``barrier_id`` is None unless the command is one of this node's own barriers.
    """

    deadline: float
    command_id: str
    barrier_id: str | None
    frame: bytes


def barrier_frame(node: str, barrier_id: str) -> bytes:
    """Encode the command for one of this node's barriers.

    If it is passed to `MapSubscriber.propose`, a `BarrierDone` event with ``barrier_id`` follows.
    """
    return encode_command(Barrier(id=f"{BARRIER_ID_MARKER}{barrier_id}", by=node))


def _barrier_id_in(command_id: str) -> str | None:
    """Return the barrier id that `barrier_frame` has put in a command's id; None for others."""
    _, marker, barrier_id = command_id.partition(BARRIER_ID_MARKER)
    return barrier_id if marker else None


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
        """Prepare to subscribe, trying the address ``first`` and then those in ``seed``.

        ``seed`` is a comma-separated list. New maps are passed to ``deliver``.
        """
        self._seed = seed
        self._preferred_addresses = [first] if first and first != seed else []
        self._link = link
        self._deliver = deliver
        self._subscribed = SubscribedMap(state, deliver)

        # The member that currently supplies the maps.
        self._upstream = Upstream(node)
        self._address: str | None = None
        self._is_upstream_trusted = False  # whether it is known to be in this node's cluster
        self._foreign_addresses: set[str] = set()  # at which another cluster answers
        self._renewed_at = -math.inf

        # This node's commands are forwarded to that member, and wait here for their answers.
        self._unanswered: dict[int, _ForwardedCommand] = {}  # by request id
        self._last_request_id = 0

    def renew_if_due(self, is_up: bool, is_new: bool, now: float) -> None:
        """Renew the subscription if the connection is new, and otherwise every RENEW_INTERVAL_S.

        Each renewal also asks whether the upstream still has a quorum. Without those answers,
        `tick` would replace the upstream.

        Args:
            is_up: Whether the connection is established.
            is_new: Whether it has been replaced since the last call.
            now: Monotonic seconds.
        """
        if not is_up:
            self._upstream.record_disconnect()

        is_renewal_due = is_new or now - self._renewed_at > RENEW_INTERVAL_S
        if not is_renewal_due:
            return

        # Given the digest of our map, the upstream sends only what is new. Leave the digest out
        # until we have seen the upstream's own map, which shows whether it is in our cluster.
        known_map = self._subscribed.map
        digest = known_map.digest if self._is_upstream_trusted else ""
        subscribe = Subscribe(known_map.version, replay=True, digest=digest)
        subscribe_request_id = self._send(Kind.SUBSCRIBE, subscribe)
        if subscribe_request_id is None:
            return  # It could not be sent, so the next call tries again.

        # The renewal counts only if the question about the quorum could be sent too.
        status_request_id = self._send(Kind.STATUS, StatusQuery(brief=True))
        if status_request_id is not None:
            self._renewed_at = now

    def tick(self, now: float) -> None:
        """Replace the upstream member if it has timed out, and drop overdue proposals."""
        if now > self._upstream.leave_at:
            self._subscribe_to_next(now)

        for request_id, command in list(self._unanswered.items()):
            if command.deadline < now:
                del self._unanswered[request_id]
                self._abandon(command)

    def suspected(self, node: str, now: float) -> None:
        """Note that a member answers no pings, and switch away if it supplies the tier maps."""
        self._upstream.suspected(node, now)

    def _subscribe_to_next(self, now: float) -> None:
        """Connect to the next member that may supply tier maps."""
        # What the previous member said about the quorum no longer counts.
        had_upstream = self._address is not None
        if had_upstream:
            self._deliver(LeaderStatus(leader=None, is_leader=False, quorum=False, term=0))

        known_map = self._subscribed.map
        self._address = self._upstream.choose(known_map, self._seed_addresses(), now)
        self._link.connect(self._address)
        self._renewed_at = -math.inf  # This makes the subscription request due at once.

        # The member must first show that it is in our cluster, unless we have no cluster yet.
        self._is_upstream_trusted = not known_map.members

    def _seed_addresses(self) -> tuple[str, ...]:
        """Return the configured addresses at which to look for a member to subscribe at.

        A DNS name with several addresses is expanded so that each can be tried: the name alone
        might lead to this node.
        """
        addresses = list(self._preferred_addresses)
        for seed in self._seed.split(","):
            if not seed:
                continue

            resolved_addresses = self._link.resolve(seed)
            if len(resolved_addresses) > 1:
                addresses.extend(resolved_addresses)
            else:
                addresses.append(seed)
        return tuple(addresses)

    def _send(self, kind: Kind, fields: Fields) -> int | None:
        """Send a request to the upstream, and return its id; None if there is no connection."""
        if self._address is None:
            return None
        request_id = self._next_request_id()
        was_sent = self._link.send(kind, request_id, fields)
        return request_id if was_sent else None

    def _next_request_id(self) -> int:
        self._last_request_id += 1
        return self._last_request_id

    # --- proposals --------------------------------------------------------------------------------

    def propose(self, frame: bytes, now: float) -> None:
        """Forward an encoded command to the upstream, unless it awaits an answer already."""
        if any(pending.frame == frame for pending in self._unanswered.values()):
            return  # The upstream is already retrying it. Our retries would multiply the load.

        command_id = decode_command(frame).id
        command = _ForwardedCommand(
            deadline=now + PROPOSAL_TIMEOUT_S,
            command_id=command_id,
            barrier_id=_barrier_id_in(command_id),
            frame=frame,
        )
        self._forward(command)

    def _forward(self, command: _ForwardedCommand) -> None:
        """Send a command to the upstream, and keep it by request id to match the answer.

        Without a connection the command fails at once.
        """
        # A command must not reach another cluster. So it is held back until the upstream's map has
        # shown that the upstream is in ours.
        has_upstream = self._address is not None
        if has_upstream and not self._is_upstream_trusted:
            self._unanswered[self._next_request_id()] = command
            return

        request_id = self._send(Kind.PROPOSE, Propose(command.frame))
        if request_id is None:
            self._abandon(command)
        else:
            self._unanswered[request_id] = command

    def _abandon(self, command: _ForwardedCommand) -> None:
        """Give up on a forwarded command that could not be sent or was not decided.

        A failed barrier is reported as an event. Other commands need none, because their proposers
        repeat them anyway.
        """
        if command.barrier_id:
            self._deliver(BarrierDone(command.barrier_id, ok=False))

    def _on_decided(
        self, command: _ForwardedCommand, code: OutcomeCode, reason: str, version: int
    ) -> None:
        """Record a committed command. Its result is delivered once the map has ``version``."""
        if command.barrier_id:
            self._subscribed.queue_barrier(command.barrier_id, version)
        else:
            self._subscribed.queue_outcome(Outcome(command.command_id, code, reason, version))
        self._subscribed.deliver_ready_results()

    def _on_error_reply(self, command: _ForwardedCommand, reply: Reply) -> None:
        """Handle an error reply to a forwarded command.

        A final refusal becomes the command's outcome. Any other error leaves the command undecided.
        """
        outcome_code = _OUTCOMES.get(reply.status)
        if outcome_code is None or command.barrier_id:
            self._abandon(command)
            return

        reason = getattr(reply.fields, "text", "")
        outcome = Outcome(command.command_id, outcome_code, reason, reply.map_version)
        self._subscribed.deliver_outcomes((outcome,))

    # --- replies of the member --------------------------------------------------------------------

    def replies_received(self, replies: Iterable[Reply], now: float) -> None:
        """Handle the upstream's maps, statuses and answers to proposals. Ignore invalid replies."""
        for reply in replies:
            with suppress(ValueError, ProtocolError):
                self._on_reply(reply, now)

    def _on_reply(self, reply: Reply, now: float) -> None:
        """Dispatch one reply by its type: a map, a status, or the answer to a proposal."""
        fields = reply.fields
        # A map update has no data if this node already has the map.
        if isinstance(fields, MapUpdate) and fields.data:
            self._on_map_update(fields)
            return
        if isinstance(fields, Report):
            self._on_status(decode_status(fields), now)
            return

        request_id = reply.rid
        if request_id not in self._unanswered:
            return  # No forwarded command is waiting for this reply.

        if isinstance(fields, Decided):
            # Parse the code first: if it is invalid, the command must go on waiting.
            outcome_code = OutcomeCode(fields.code)
            command = self._unanswered.pop(request_id)
            self._on_decided(command, outcome_code, fields.reason, fields.version)
        else:
            command = self._unanswered.pop(request_id)
            self._on_error_reply(command, reply)

    def _on_map_update(self, update: MapUpdate) -> None:
        """Handle a full tier map, or a delta, from the upstream, after checking its cluster."""
        assert self._address is not None
        known_map = self._subscribed.map

        # Ignore the map if the upstream turns out to be in a different cluster.
        received = _decode_header(update)
        if are_different_clusters(received.cluster_id, known_map.cluster_id):
            has_our_name = received.cluster == known_map.cluster
            self._on_foreign_cluster(self._address, has_our_name)
            return
        self._foreign_addresses.discard(self._address)

        try:
            new_map = self._subscribed.map_after(update)
        except ValueError:
            # A delta applies only to the version that it was computed from (its base).
            has_missed_versions = update.base > known_map.version
            if has_missed_versions and self._is_upstream_trusted:
                self._renewed_at = -math.inf  # Renew the subscription at once, to get them.
            return

        # A node without a map trusts any upstream. Otherwise the map must not come from voters that
        # have since been replaced.
        is_trusted = not known_map.members or _is_of_current_voters(new_map, known_map)
        was_trusted = self._is_upstream_trusted
        self._is_upstream_trusted = is_trusted

        if is_trusted and new_map.version > known_map.version:
            events = (decode_event(encoded) for encoded in update.events)
            self._subscribed.use_map(new_map, events)
        if is_trusted and not was_trusted:
            # Our commands have been held back until now. Forward them under new request ids.
            for request_id in list(self._unanswered):
                command = self._unanswered.pop(request_id)
                self._forward(command)
        self._subscribed.deliver_ready_results()

    def _on_foreign_cluster(self, address: str, has_our_name: bool) -> None:
        """Record that a different cluster answers at an address, and exit if it replaces ours.

        If a cluster with our name answers at the addresses of most of our voters, then our cluster
        was wiped and set up again without this node.
        """
        self._is_upstream_trusted = False
        if address not in self._foreign_addresses:
            self._link.report_foreign(address)
            self._foreign_addresses.add(address)

        voters = self._subscribed.map.voters
        replaced_voters = tuple(
            voter.id for voter in voters if voter.address in self._foreign_addresses
        )
        if has_our_name and len(replaced_voters) > len(voters) / 2:
            self._deliver(Superseded(replaced_voters))  # This event makes the node exit.

    def _on_status(self, status: NodeStatus, now: float) -> None:
        """Pass on the Raft leader and quorum reported by the member that supplies the tier maps.

        If that member has a quorum, stay subscribed to it.
        """
        if not self._is_upstream_trusted:
            return

        # Deliver the status even if it is unchanged: a failing local Raft worker may have reported
        # "no quorum" in between.
        self._deliver(
            LeaderStatus(leader=status.leader, is_leader=False, quorum=status.quorum, term=0)
        )

        # Stay only with a member that has a quorum itself. Otherwise two members that subscribe to
        # each other would repeat an outdated report of a quorum to each other forever.
        if status.quorum:
            self._upstream.record_quorum(status.id, now)


def _decode_header(update: MapUpdate) -> TierMap:
    """Decode an update far enough to tell its cluster. A delta lacks the unchanged members."""
    is_full_map = update.base == 0
    if is_full_map:
        return _decode_map_cached(update.data)
    return decode_delta(update.data).partial_map


def _is_of_current_voters(new: TierMap, known: TierMap) -> bool:
    """Whether a received map is of this cluster, with voters at least as recent as the known ones.

    If its voters are older, the sender lags, or runs alone on an older copy of its directory.
    """
    new_voters_version = (new.recovery_version, new.voters_since)
    known_voters_version = (known.recovery_version, known.voters_since)
    return new_voters_version >= known_voters_version and new.identity == known.identity


class SubscribedMap:
    """A subscriber's copy of the state: the map, its events, and the outcomes of own proposals.

    Maps and outcomes arrive separately. This class passes them to ``deliver`` in a safe order: an
    outcome or a barrier never comes before its map.
    """

    def __init__(self, state: MapState, deliver: Callable[[ConsensusEvent[Any]], object]) -> None:
        self._state = state
        self._deliver = deliver
        self._queued_barriers: dict[str, int] = {}  # id: the version that must be applied first
        # Outcomes whose version is not applied here yet.
        self._queued_outcomes: deque[Outcome] = deque(maxlen=MAX_OUTCOMES)

    @property
    def map(self) -> TierMap:
        return self._state.map

    def map_after(self, update: MapUpdate) -> TierMap:
        """Return the map that results from a full or incremental update.

        Raises:
            ValueError: The update is invalid, or an earlier one is missing.
        """
        if update.base == 0:
            return _decode_map_cached(update.data)
        return patch(self._state.map, decode_delta(update.data))

    def use_map(self, new: TierMap, events: Iterable[Event]) -> None:
        """Deliver a new map together with its events.

        If the map makes this node a voter, its Raft log begins with this state, and the events
        could not be added later.
        """
        new_events = [event for event in events if event.version > self.map.version]
        all_events = (*self._state.events, *new_events)
        self._state = replace(self._state, map=new, events=all_events[-MAX_EVENTS:])
        self._deliver(Applied(self._state))

    def deliver_outcomes(self, outcomes: tuple[Outcome, ...]) -> None:
        """Deliver these outcomes to the coordinator, which then stops repeating their commands."""
        self._state = replace(
            self._state, outcomes=(self._state.outcomes + outcomes)[-MAX_OUTCOMES:]
        )
        self._deliver(Applied(self._state))

    def queue_outcome(self, outcome: Outcome) -> None:
        """Queue a command's result until this node has the tier map version that it produced.

        That way the coordinator never sees a result before its effect. If a repeated command is
        answered twice, its result is queued once.
        """
        if all(early.command_id != outcome.command_id for early in self._queued_outcomes):
            self._queued_outcomes.append(outcome)

    def queue_barrier(self, barrier_id: str, version: int) -> None:
        """Queue the success of a barrier, until this node's tier map reaches ``version``."""
        self._queued_barriers[barrier_id] = version

    def deliver_ready_results(self) -> None:
        """Deliver the results of our commands, once we have the tier map that shows their effect.

        Results and maps arrive separately, and a result must not overtake its map. Otherwise:

        1. This node reports A as unreachable, and grants it no lease until the result arrives.
        2. The result arrives, but our map still shows A as UP, without our report.
        3. This node grants A a lease again, for keys that other nodes now serve.
        """
        map_version = self._state.map.version

        ready = [outcome for outcome in self._queued_outcomes if outcome.version <= map_version]
        if ready:
            waiting = [
                outcome for outcome in self._queued_outcomes if outcome.version > map_version
            ]
            self._queued_outcomes = deque(waiting, maxlen=MAX_OUTCOMES)
            self.deliver_outcomes(tuple(ready))

        # The same goes for barriers, the no-ops whose result tells us that our map is current.
        for barrier_id, barrier_version in list(self._queued_barriers.items()):
            if barrier_version <= map_version:
                del self._queued_barriers[barrier_id]
                self._deliver(BarrierDone(barrier_id, ok=True, version=barrier_version))


class Upstream:
    """Chooses the member to get tier maps from, and when to switch to another (``leave_at``).

    A subscriber learns of failures through its upstream. If the upstream itself fails, failover on
    this node waits until another is found, so switching has to be quick. ``node`` is this node's
    id.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._upstream_id: str | None = None  # None while it is unknown
        self._tried_addresses: set[str] = set()  # in this round
        self._rounds = 0
        self._has_subscribed = False  # whether any upstream has ever reported a quorum
        self._is_confirmed = False  # whether the current one has
        self._suspected_at = -math.inf
        self.leave_at = -math.inf

    def choose(self, tier_map: TierMap, seeds: Sequence[str], now: float) -> str | None:
        """Pick the next address to subscribe to, and start the timeout for its answer.

        The addresses of the other members, and the configured ``seeds``, are tried in turn. Return
        None if no address is known.
        """
        other_members = [member for member in tier_map.present if member.id != self._node]
        other_members.sort(key=self._rank)

        # The seeds come first only until a subscription has succeeded. Later, a seed may be another
        # name for the member that has just failed.
        voters = [member.address for member in other_members if member.votes]
        candidates = [*voters, *seeds] if self._has_subscribed else [*seeds, *voters]

        # Each round also tries a different non-voter, which may know of new voters.
        non_voters = sorted(member.address for member in other_members if not member.votes)
        if non_voters:
            candidates.append(non_voters[self._rounds % len(non_voters)])

        if not candidates:
            return None

        if self._tried_addresses.issuperset(candidates):  # All were tried, so start over.
            self._tried_addresses = set()
            self._rounds += 1
        untried = [address for address in candidates if address not in self._tried_addresses]
        address = untried[0]
        self._tried_addresses.add(address)

        id_by_address = {member.address: member.id for member in other_members}
        self._upstream_id = id_by_address.get(address)
        self._is_confirmed = False
        self.leave_at = now + UPSTREAM_TIMEOUT_S
        return address

    def _rank(self, member: Member) -> tuple[bool, bool, int]:
        """Return a sort key that puts healthy members first, except the upstream just left.

        A hash breaks ties, which spreads the subscribers over the voters.
        """
        is_last_resort = member.state is not NodeState.UP or member.id == self._upstream_id
        is_suspected = bool(member.unreachable_by)
        tie_breaker = xxh3_64_intdigest(f"{self._node} {member.id}".encode())
        return is_last_resort, is_suspected, tie_breaker

    def record_quorum(self, member: str, now: float) -> None:
        """Keep the upstream for another UPSTREAM_TIMEOUT_S, because it has reported a quorum."""
        self._upstream_id = member
        self._tried_addresses = set()
        self._has_subscribed = True
        self._is_confirmed = True
        self.leave_at = now + UPSTREAM_TIMEOUT_S

    def record_disconnect(self) -> None:
        """Switch to another member at once if a working subscription has lost its connection.

        A member that has not reported a quorum yet keeps its full timeout, as it may still be
        connecting.
        """
        if self._is_confirmed:
            self.leave_at = -math.inf

    def suspected(self, member: str, now: float) -> None:
        """Leave the upstream at once if it is the silent member; at most once per timeout.

        A node that suspects all members must still stay with one for long enough to get an answer.
        """
        if member == self._upstream_id and now - self._suspected_at > UPSTREAM_TIMEOUT_S:
            self._suspected_at = now
            self.leave_at = -math.inf
