"""A node's part in the consensus: a voter's replica, or the feed of another member.

A follower always uses the feed. A voter uses it while its replica is out (its journal's disk is
full, its log is damaged) or left behind (its link to the leader is cut, but another member's is
not). The node then still learns of all decisions, and proposes through the member that it follows.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from tiercluster.node.security.keys import NodeKeys
from tiercluster.tiermap import MapState


class Source(Protocol):
    """Delivers decisions and takes proposals; all calls only enqueue."""

    def start(self) -> None: ...
    def propose(self, frame: bytes) -> bool: ...
    def barrier(self, token: str) -> None: ...
    def cut_off(self, until: float) -> None: ...
    def stop(self, timeout_s: float = 2.0) -> None: ...


class Voter(Source, Protocol):
    """A voter's replica."""

    has_vote: bool

    @property
    def stalled_s(self) -> float: ...


class MemberFeed(Source, Protocol):
    """The feed of another member, for a node that does not vote."""

    def use_keys(self, keys: NodeKeys) -> None: ...


def _no_keys(keys: NodeKeys) -> None:
    pass


def _no_replica(state: MapState, had_vote: bool) -> None:
    pass


class Consensus:
    """For use by one thread, which waits for nothing before `stop`. ``replica`` is None on a
    follower. ``make_feed`` makes a feed from a state and the first address to try; ``use_keys``
    passes new keys to the replica and to later feeds. ``next_replica`` makes the replica for a new
    set of voters, None if this node has no vote. ``group``: the map version that set the current
    voters; ``node``: this node's id."""

    def __init__(
        self,
        replica: Voter | None,
        make_feed: Callable[[MapState, str], MemberFeed],
        use_keys: Callable[[NodeKeys], None] = _no_keys,
        next_replica: Callable[[MapState, bool], Voter | None] = _no_replica,
        group: int = 0,
        node: str = "",
    ) -> None:
        self._node = node
        self._replica = replica
        self._next_replica, self._group = next_replica, group
        self._use_keys = use_keys
        self._make_feed = make_feed
        self._cut_until = 0.0
        self._feed = make_feed(MapState(), "") if replica is None else None

    def start(self) -> None:
        for source in (self._replica, self._feed):
            if source is not None:
                source.start()

    @property
    def stalled_s(self) -> float:
        """Seconds since the last turn of the replica's loop; 0 for a follower."""
        return self._replica.stalled_s if self._replica is not None else 0.0

    @property
    def _source(self) -> Source:
        source = self._feed or self._replica
        assert source is not None
        return source

    def propose(self, frame: bytes) -> bool:
        """Enqueue a command; False if it was not taken."""
        return self._source.propose(frame)

    def barrier(self, token: str) -> None:
        """Ask for a barrier; BarrierDone(token) follows."""
        self._source.barrier(token)

    def cut_off(self, until: float) -> None:
        """A game day's partition: drop all messages to and from other members."""
        self._cut_until = until
        for source in (self._replica, self._feed):
            if source is not None:
                source.cut_off(until)

    def use_keys(self, keys: NodeKeys) -> None:
        """Use these newly read keys."""
        self._use_keys(keys)
        if self._feed is not None:
            self._feed.use_keys(keys)

    def follow_feed(self, state: MapState, first: str = "") -> None:
        """The replica is out or left behind: follow another member, if any is known."""
        if self._feed is None and (first or any(m.id != self._node for m in state.map.members)):
            self._feed = self._make_feed(state, first)
            self._feed.cut_off(self._cut_until)
            self._feed.start()

    def follow_replica(self) -> None:
        """The replica takes part again: stop the feed."""
        if self._feed is not None and self._replica is not None:
            self._feed.stop(0.0)
            self._feed = None

    def use_voters(self, state: MapState) -> None:
        """If the map has new voters, vote with them from now on, or follow them."""
        if state.map.voters_since <= self._group:
            return
        self._group = state.map.voters_since
        last, had_vote = self._replica, self._replica is not None and self._replica.has_vote
        if last is not None:
            last.stop(0.0)
        self._replica = replica = self._next_replica(state, had_vote)
        if replica is None:
            self.follow_feed(state)
            return
        replica.cut_off(self._cut_until)
        if replica.has_vote:
            self.follow_replica()
        replica.start()

    def stop(self) -> None:
        for source in (self._feed, self._replica):
            if source is not None:
                source.stop()
