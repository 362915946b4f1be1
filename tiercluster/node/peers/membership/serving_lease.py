"""Tracks this node's lease to answer requests, which a few nodes (the grantors) keep renewing.

The grantors are the few nodes that monitor all others. Each answers a ping with a grant, its
permission to serve for a few more seconds.

    HELD --no grants for lease_s--> WAITING --silence for quorum_grace_s--> MINORITY
      ^-------------grants--------------+  ^-------------an answer-------------+

A node that is cut off stops serving when its lease ends, before the others give its slots away.
WAITING and MINORITY differ only in what clients and operators are told.
A pure core, the first of three rules in docs/internals/protocol.md. Times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple

from tiercluster.node.common.invariants import require
from tiercluster.node.settings import DetectorSettings

from .timeout_multiplier import MAX_MULTIPLIER

ELECTION_S = 2.0  # for so long, the lack of a quorum may only mean that a leader is being elected


class LeaseState(StrEnum):
    """Whether this node holds its lease to serve, awaits a renewal, or is cut off in a minority."""

    HELD = "held"
    WAITING = "waiting"  # the lease has lapsed, perhaps briefly: requests get RETRY
    MINORITY = "minority"  # the same, and the cause is known: too few grantors answer


class _EarlyGrant(NamedTuple):
    """A grant that was made under a tier map which this node has not applied yet."""

    map_version: int
    ends_at: float


def grants_needed(grantors: int, is_grantor: bool) -> int:
    """Return how many other grantors must grant this node's lease.

    A lease needs a majority of all grantors, UP or not, counting this node if it is one. The
    majority overlaps any half that could vote this node out, or confirm the handoff of its slots.
    """
    majority = grantors // 2 + 1
    return majority - 1 if is_grantor else majority


class ServingLease:
    """This node's time-limited permission to answer requests.

    The grantors' pongs extend it, and the gate compares ``held_until`` with the time of each
    request.

    If the map is on etcd, any node that reaches etcd can change the map, and with it the grantors.
    A node that is cut off from etcd may have an outdated map, so it needs grants from all grantors
    that are UP: they prove that none has helped to remove it.
    """

    def __init__(self, settings: DetectorSettings) -> None:
        self._settings = settings
        self.timeout_multiplier = 1.0  # how many times longer than usual an answer may take
        self.held_until = math.inf  # when the lease ends

        # The grantors are the few nodes that renew leases. The current tier map names them.
        self._version = 0
        self._other_grantors: frozenset[str] = frozenset()
        self._grants_needed = 1
        self._is_on_etcd = False
        self._joined_in_version: dict[str, int] = {}  # by node; its earlier grants are invalid

        # What each grantor has sent. A grant is its permission to serve for a few more seconds.
        self._grant_ends: dict[str, float] = {}
        self._early_grants: dict[str, _EarlyGrant] = {}  # made under a map that we do not have yet
        self._renewing_until: dict[str, float] = {}  # its last grant's arrival plus its length
        self._answered_at: dict[str, float] = {}  # its last answer, with or without a grant

        # If the lease has ended, these tell a short delay from being cut off from the cluster.
        self.has_quorum = False
        self._no_quorum_since = math.inf
        self._newest_peer_version = 0  # the highest map version in any answer
        self._waiting_since = -math.inf  # the start of the grace period for answers
        self._pinged_at = math.inf  # nobody has been pinged yet

    def use_timeout_multiplier(self, factor: float) -> None:
        self.timeout_multiplier = factor

    def use_map(
        self, version: int, others: Iterable[str], needed: int, now: float, is_on_etcd: bool = False
    ) -> None:
        """Update from a new tier map which grantors must renew this node's lease.

        A grant is one grantor's permission to serve for a few more seconds. Grants that were made
        under this map, but arrived before it, take effect now.

        Args:
            version: The map's version.
            others: The other grantors that are UP.
            needed: How many of them must grant the lease (`grants_needed`).
            now: Monotonic seconds.
            is_on_etcd: Whether etcd keeps the map, instead of Raft.
        """
        self._grants_needed = needed
        self._is_on_etcd = is_on_etcd

        # New grantors need time to answer, so restart the grace period for their answers. The lease
        # itself is not extended: they may already have voted this node out.
        other_grantors = frozenset(others)
        is_first_map = self._version == 0
        if is_first_map or other_grantors != self._other_grantors:
            self._waiting_since = max(now, self._waiting_since)
        self._version = version
        self._other_grantors = other_grantors

        self._accept_early_grants()
        self._update_held_until()

    def _accept_early_grants(self) -> None:
        """Count the grants that were set aside until this node had applied their tier map."""
        for node, grant in list(self._early_grants.items()):
            if grant.map_version <= self._version:
                del self._early_grants[node]
                self._record_grant(node, grant.ends_at)

    def joined(self, node: str, version: int) -> None:
        """Discard the earlier grants of a member that has rejoined in map ``version``.

        Call this before `use_map`.
        """
        # The earlier grants must not count any longer:
        # 1. On a busy host B grants us a lease of three seconds, and restarts.
        # 2. B's new process knows nothing of that grant. It does not hear from us for half a
        #    second, and reports us as unreachable.
        # 3. We are voted out, and our successor serves while we still rely on the old grant.
        self._joined_in_version[node] = version
        self._grant_ends.pop(node, None)
        self._renewing_until.pop(node, None)

        early_grant = self._early_grants.get(node)
        if early_grant is not None and early_grant.map_version < version:
            del self._early_grants[node]

    def use_quorum(self, has_quorum: bool, now: float) -> None:
        """Record whether this node has a quorum, and so receives every new map.

        On etcd, that decides how many grants the lease needs.
        """
        self.has_quorum = has_quorum
        if has_quorum:
            self._no_quorum_since = math.inf
        else:
            self._no_quorum_since = min(self._no_quorum_since, now)

        if self._is_on_etcd:
            self._update_held_until()

    def pong(
        self, node: str, sent_at: float, lease_s: float, version: int, now: float, trusted: bool
    ) -> None:
        """Record the answer to a ping, and extend the lease if the answer contains a grant.

        Args:
            node: The member that has answered.
            sent_at: When the ping was sent.
            lease_s: The length of the grant, counted from ``sent_at``; 0 for none.
            version: The version of the member's map.
            now: Monotonic seconds.
            trusted: False if this node has itself reported the member. Its grant is then ignored.
        """
        # Other nodes assume that no lease lasts longer than this. The check cannot fail on bad
        # input from a peer, because the caller has capped ``sent_at`` and ``lease_s``.
        ends_at = sent_at + lease_s
        latest_allowed_end = now + MAX_MULTIPLIER * self._settings.lease_s
        require(ends_at <= latest_allowed_end, "no lease is held for longer than the maximum")

        self._answered_at[node] = now
        self._newest_peer_version = max(self._newest_peer_version, version)

        is_from_before_rejoin = version < self._joined_in_version.get(node, 0)
        if lease_s == 0 or not trusted or is_from_before_rejoin:
            return
        self._renewing_until[node] = now + lease_s

        # A grant that was made under a newer map is set aside until we have that map. Otherwise:
        # 1. The new map has more grantors, and so requires more grants.
        # 2. Under our old map, this grant seems to be enough.
        # 3. We keep serving after the other grantors have voted us out.
        if version > self._version:
            self._early_grants[node] = _EarlyGrant(version, ends_at)
        else:
            self._record_grant(node, ends_at)
            self._update_held_until()

    def _record_grant(self, node: str, until: float) -> None:
        """Record a grantor's grant. A pong that arrives out of order never shortens the grant."""
        self._grant_ends[node] = max(until, self._grant_ends.get(node, -math.inf))

    def _update_held_until(self) -> None:
        self.held_until = self._time_reached_by_majority(self._grant_ends)

    def _time_reached_by_majority(self, time_by_grantor: dict[str, float]) -> float:
        """Return the latest time that enough grantors for a lease have reached or passed.

        Given the end of each grantor's grant, the result is the end of the lease. Given the time of
        each grantor's last answer, it is the time since which too few have answered.
        """
        needed_count = self._grants_needed
        if self._is_on_etcd and not self.has_quorum:
            # Our tier map may be outdated, so a majority is not enough: all must agree.
            needed_count = max(needed_count, 1, len(self._other_grantors))

        return _nth_latest(time_by_grantor, self._other_grantors, needed_count)

    def pinged(self, now: float) -> None:
        """Record that the due pings were sent.

        If this node was late with them, the peers' silence so far is its own fault, and must not
        make it conclude that it is in a minority.
        """
        if now - self._pinged_at > self._settings.longest_gap_s:
            self._waiting_since = max(now, self._waiting_since)
        self._pinged_at = now

    def is_missing_grantors(self, now: float) -> bool:
        """Return whether the lease has expired, and too few nodes send renewals, even late ones.

        This node then looks for its cluster with extra messages at every heartbeat.
        """
        # The end of the lease alone must not start that search:
        # 1. On a busy host the grantors fall behind, so their grants have expired on arrival.
        # 2. All members lose their leases, and send the grantors many times the usual messages.
        # 3. The pings queue behind those messages, so the next grants are later still.
        if now < self.held_until:
            return False
        return now >= self._time_reached_by_majority(self._renewing_until)

    def has_lost_quorum(self, now: float) -> bool:
        """Return whether this node is in a minority, or has long been unable to change the map.

        In the second case it may still have its lease, but no dead member can be replaced.
        """
        is_election_overdue = now > self._no_quorum_since + ELECTION_S
        return is_election_overdue or self.state(now) is LeaseState.MINORITY

    def state(self, now: float) -> LeaseState:
        """Return whether this node holds its lease, waits for a renewal, or is cut off.

        A node without a lease counts as cut off (in the MINORITY) only if too few nodes have
        answered it for a while. It is WAITING as long as there may be a harmless cause.
        """
        if now < self.held_until:
            return LeaseState.HELD

        # The renewal may just be a little late.
        grace_s = self._settings.quorum_grace_s * self.timeout_multiplier
        grace_began_at = max(self.held_until, self._waiting_since)
        if now < grace_began_at + grace_s:
            return LeaseState.WAITING

        # The cause may lie with this node: it has stalled, or it has an outdated tier map.
        are_own_pings_late = now - self._pinged_at > self._settings.longest_gap_s
        is_map_outdated = self._newest_peer_version > self._version
        if are_own_pings_late or is_map_outdated:
            return LeaseState.WAITING

        # A majority may still be answering our pings, although it does not renew the lease.
        lease_s = self._settings.lease_s * self.timeout_multiplier
        majority_answered_at = self._time_reached_by_majority(self._answered_at)
        if majority_answered_at > now - lease_s - grace_s:
            return LeaseState.WAITING

        return LeaseState.MINORITY


def _nth_latest(times: dict[str, float], nodes: frozenset[str], count: int) -> float:
    """Return the ``count``-th latest of these nodes' times; infinity if ``count`` is 0."""
    if count == 0:
        return math.inf
    if len(nodes) < count:
        return -math.inf

    latest_first = sorted((times.get(node, -math.inf) for node in nodes), reverse=True)
    return latest_first[count - 1]
