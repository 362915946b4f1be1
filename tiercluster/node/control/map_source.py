"""A node's part in the consensus: a voter's Raft worker, or the feed of another member.

A follower always uses the feed. A voter uses it while its Raft worker is out (its journal's disk is
full, its log is damaged) or left behind (its link to the leader is cut, but another member's is
not). The node then still learns of all decisions, and proposes through the member that it follows.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from tiercluster.node.security import NodeKeys
from tiercluster.tiermap import NO_STATE, MapState, TierMap


class Source(Protocol):
    """Delivers decisions and takes proposals; all calls only enqueue."""

    def start(self) -> None: ...
    def propose(self, frame: bytes) -> bool: ...
    def barrier(self, token: str) -> None: ...
    def cut_off(self, until: float) -> None: ...
    def stop(self, timeout_s: float = 2.0) -> None: ...


class Voter(Source, Protocol):
    """A voter's Raft worker."""

    @property
    def has_vote(self) -> bool: ...
    @property
    def stalled_s(self) -> float: ...


class MemberFeed(Source, Protocol):
    """The feed of another member, for a node that does not vote."""

    def use_keys(self, keys: NodeKeys) -> None: ...
    def suspect(self, node: str) -> None: ...


class RaftWorkerMaker(Protocol):
    """Makes this node's Raft worker for the voters that a map names."""

    def fits(self, tier_map: TierMap) -> bool: ...
    def next(self, state: MapState, had_vote: bool) -> Voter | None: ...
    def use_map(self, tier_map: TierMap) -> None: ...
    def use_keys(self, keys: NodeKeys) -> None: ...


class Consensus:
    """For use by one thread, which waits for nothing before `stop`. ``worker`` is None on a
    follower. ``make_feed`` makes a feed from a state and the first address to try. ``node``: this
    node's id. ``saved``: the map that the node starts with."""

    def __init__(
        self,
        worker: Voter | None,
        make_feed: Callable[[MapState, str], MemberFeed],
        workers: RaftWorkerMaker,
        node: str,
        saved: MapState = NO_STATE,
    ) -> None:
        self._node = node
        self._worker = worker
        self._workers = workers
        self._make_feed = make_feed
        self._cut_until = 0.0
        self._feed = make_feed(saved, "") if worker is None else None

    def start(self) -> None:
        for source in (self._worker, self._feed):
            if source is not None:
                source.start()

    @property
    def stalled_s(self) -> float:
        """Seconds since the last turn of the Raft worker's loop; 0 for a follower."""
        return self._worker.stalled_s if self._worker is not None else 0.0

    @property
    def _source(self) -> Source:
        source = self._feed or self._worker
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
        for source in (self._worker, self._feed):
            if source is not None:
                source.cut_off(until)

    def use_keys(self, keys: NodeKeys) -> None:
        """Use these newly read keys."""
        self._workers.use_keys(keys)
        if self._feed is not None:
            self._feed.use_keys(keys)

    def subscribe_to_feed(self, state: MapState, first: str = "", anew: bool = False) -> None:
        """The Raft worker is out or left behind: follow another member, if any is known."""
        if anew and self._feed is not None and first:
            self._feed.stop(0.0)
            self._feed = None
        if self._feed is None and (first or any(m.id != self._node for m in state.map.members)):
            self._feed = self._make_feed(state, first)
            self._feed.cut_off(self._cut_until)
            self._feed.start()

    def suspect(self, node: str) -> None:
        """That member is silent: if it is the one followed, turn to another."""
        if self._feed is not None:
            self._feed.suspect(node)

    def leave_feed(self) -> None:
        """The Raft worker takes part again: stop the feed."""
        if self._feed is not None and self._worker is not None:
            self._feed.stop(0.0)
            self._feed = None

    def use_voters(self, state: MapState, is_ours: bool = False) -> None:
        """Vote with the map's voters from now on, or follow them."""
        if not self._workers.fits(state.map):
            self._change_worker(state, is_ours)
        self._workers.use_map(state.map)

    def _change_worker(self, state: MapState, is_ours: bool) -> None:
        last, had_vote = self._worker, self._worker is not None and self._worker.has_vote
        if last is not None:
            last.stop(0.0)
        self._worker = worker = self._workers.next(state, had_vote or is_ours)
        if worker is None:
            self.subscribe_to_feed(state)
            return
        worker.cut_off(self._cut_until)
        if worker.has_vote:
            self.leave_feed()
        worker.start()

    def stop(self) -> None:
        for source in (self._feed, self._worker):
            if source is not None:
                source.stop()
