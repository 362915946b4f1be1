"""Whether this node may answer at all: the lease that the grantors renew with every ping.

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

from tiercluster.node.common.invariants import require
from tiercluster.node.settings import DetectorSettings

from .timeout_multiplier import MAX_MULTIPLIER

ELECTION_S = 2.0  # for so long, the lack of a quorum may only mean that a leader is being elected


class LeaseState(StrEnum):
    """Whether this node holds its lease to serve, awaits a renewal, or is cut off in a minority."""

    HELD = "held"
    WAITING = "waiting"  # the lease has lapsed, perhaps briefly: requests get RETRY
    MINORITY = "minority"  # the same, and the cause is known: too few grantors answer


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
        self._others: frozenset[str] = frozenset()
        self._needed = 1
        self._is_on_etcd = self.has_quorum = False
        self._version = 0
        self._no_quorum_since = math.inf
        self._granted: dict[str, float] = {}  # by grantor: when its grant ends
        self._early: dict[str, tuple[int, float]] = {}  # grants under maps not applied here yet
        self._granting: dict[str, float] = {}  # by grantor: its last grant's arrival plus length
        self._joined_at: dict[str, int] = {}  # by node: grants under older maps are void
        self._answered: dict[str, float] = {}  # by node: its last pong, with or without a grant
        self._newest_seen = 0  # the highest map version in any pong
        self._waiting_since = -math.inf
        self._pinged_at = math.inf  # nobody has been asked yet
        self.timeout_multiplier = 1.0  # how many times longer than usual an answer may take
        self.held_until = math.inf

    def use_timeout_multiplier(self, factor: float) -> None:
        self.timeout_multiplier = factor

    def use_map(
        self, version: int, others: Iterable[str], needed: int, now: float, is_on_etcd: bool = False
    ) -> None:
        """Update from a new tier map which nodes must renew this node's lease to serve requests.

        A renewal from a node with a newer map is set aside when it arrives. It takes effect here,
        once this node has that map too.

        Args:
            version: The map's version.
            others: The other lease-granting nodes that are UP.
            needed: How many of them must grant the lease (`grants_needed`).
            now: Monotonic seconds.
            is_on_etcd: Whether etcd keeps the map, instead of Raft.
        """
        self._needed = needed
        self._is_on_etcd = is_on_etcd
        # A member that just came UP counts only once it has granted: this node may apply the map
        # late, after a pause in which the newcomer has already helped to vote it out.
        others = frozenset(others)
        if others != self._others or self._version == 0:
            self._waiting_since = max(now, self._waiting_since)
        self._version = version
        self._others = others
        for node, (under, until) in list(self._early.items()):
            if under <= version:
                del self._early[node]
                self._grant(node, until)
        self._recompute()

    def joined(self, node: str, version: int) -> None:
        """Discard the earlier grants of a member that has rejoined in map ``version``.

        Call this before `use_map`.
        """
        # Its earlier grants are void:
        # 1. On a busy host B grants us a lease of three seconds, and restarts.
        # 2. The new process knows nothing of that grant. It does not hear us for half a second,
        #    and reports us.
        # 3. We are voted out, and our successor serves while we still count on the old grant.
        self._joined_at[node] = version
        self._granted.pop(node, None)
        self._granting.pop(node, None)
        if node in self._early and self._early[node][0] < version:
            del self._early[node]

    def use_quorum(self, has_quorum: bool, now: float) -> None:
        """Record whether this node has a quorum, and so receives every new map.

        On etcd, that decides how many grants the lease needs.
        """
        self.has_quorum = has_quorum
        self._no_quorum_since = math.inf if has_quorum else min(self._no_quorum_since, now)
        if self._is_on_etcd:
            self._recompute()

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
        # `Grants` waits only this long for leases that it does not know. The caller has clamped
        # both of the peer's numbers.
        latest = now + MAX_MULTIPLIER * self._settings.lease_s
        require(sent_at + lease_s <= latest, "no lease is held for longer than the maximum")
        self._answered[node] = now
        self._newest_seen = max(self._newest_seen, version)
        if not lease_s or not trusted or version < self._joined_at.get(node, 0):
            return
        self._granting[node] = now + lease_s
        # Whose grants are enough depends on the map, so a grant waits for its map:
        # 1. Our map has three grantors, in which B's grant is enough.
        # 2. B's map has five. There the other three can vote us out without B.
        # 3. If we counted B's grant under our map, we would serve beside our successor.
        if version > self._version:
            self._early[node] = (version, sent_at + lease_s)
            return
        self._grant(node, sent_at + lease_s)
        self._recompute()

    def _grant(self, node: str, until: float) -> None:
        """Record a grantor's grant. A pong that arrives out of order never shortens the grant."""
        self._granted[node] = max(until, self._granted.get(node, -math.inf))

    def _recompute(self) -> None:
        self.held_until = self._enough_since(self._granted)

    def _enough_since(self, times: dict[str, float]) -> float:
        """Return the n-th latest of the granting nodes' ``times``, if a lease needs n grants.

        Given the end of each grantor's grant, the result is the end of the lease. Given the time of
        each grantor's last pong, it shows whether this node is in a minority.
        """
        needs_all = self._is_on_etcd and not self.has_quorum
        needed = max(self._needed, 1, len(self._others)) if needs_all else self._needed
        return _newest(times, self._others, needed)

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
        return now >= self.held_until and now >= self._enough_since(self._granting)

    def has_lost_quorum(self, now: float) -> bool:
        """Return whether this node is in a minority, or has long been unable to change the map.

        In the second case it may still have its lease, but no dead member can be replaced.
        """
        return now > self._no_quorum_since + ELECTION_S or self.state(now) is LeaseState.MINORITY

    def state(self, now: float) -> LeaseState:
        """Return the state of the lease at ``now``.

        A node without a lease is in the MINORITY only if too few nodes have answered it for a
        while. It is WAITING as long as a short delay, its own stall or an outdated tier map could
        be the cause.
        """
        if now < self.held_until:
            return LeaseState.HELD
        grace_s = self._settings.quorum_grace_s * self.timeout_multiplier
        waiting_since = max(self.held_until, self._waiting_since)
        is_late = now - self._pinged_at > self._settings.longest_gap_s
        if is_late or now < waiting_since + grace_s:
            return LeaseState.WAITING
        if self._newest_seen > self._version:
            return LeaseState.WAITING  # a peer has a newer map: catch up first
        since = now - self._settings.lease_s * self.timeout_multiplier - grace_s
        is_answered = self._enough_since(self._answered) > since
        return LeaseState.WAITING if is_answered else LeaseState.MINORITY


def _newest(times: dict[str, float], nodes: frozenset[str], count: int) -> float:
    """Return the ``count``-th latest of these nodes' times; infinity if ``count`` is 0."""
    if count == 0:
        return math.inf
    if len(nodes) < count:
        return -math.inf
    return sorted((times.get(n, -math.inf) for n in nodes), reverse=True)[count - 1]
