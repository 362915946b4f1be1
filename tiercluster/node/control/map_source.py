"""Gets tier maps from this node's Raft worker, or through a subscription to a peer.

A non-voter always subscribes (`map_subscription`). A voter does so while its Raft worker cannot use
its log (a full disk, a damaged file) or is left behind (stalled by its disk, or cut off from a
leader that another member still reaches). The node then still gets every decision, and sends its
proposals through that peer.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from tiercluster.node.access.security import NodeKeys
from tiercluster.tiermap import NO_STATE, MapState, TierMap


class Source(Protocol):
    """A provider of committed maps that also accepts proposals. Its calls only enqueue work."""

    def start(self) -> None: ...
    def propose(self, frame: bytes) -> bool: ...
    def barrier(self, id: str) -> None: ...
    def stop(self, timeout_s: float = 2.0) -> None: ...


class Voter(Source, Protocol):
    """A voter's Raft worker, or the worker that keeps the map on etcd.

    Attributes:
        has_vote: Whether the worker may vote now. False while a new or wiped voter catches up
            (`tiermap/raft/admission.py`), and always on etcd.
        stalled_s: For how long the worker has been busy with one turn of its loop, to detect a
            hang. It is 0 while the worker waits for something to do.
    """

    @property
    def has_vote(self) -> bool: ...
    @property
    def stalled_s(self) -> float: ...


class Subscription(Source, Protocol):
    """A subscription to another member's map, for a node without a working Raft worker."""

    def use_keys(self, keys: NodeKeys) -> None: ...
    def suspect(self, node: str) -> None: ...


class RaftWorkerMaker(Protocol):
    """Makes this node's Raft worker for the voters that a map names."""

    def fits(self, tier_map: TierMap) -> bool:
        """Whether the current worker, or the lack of one, is right for the map's voters."""

    def next(self, state: MapState, had_vote: bool) -> Voter | None:
        """Make the Raft worker for the tier map's new voters; None if this node needs none.

        ``had_vote`` says that this node could vote before the change, or forced the change itself.
        It then cannot have forgotten a vote, which may let the new worker vote at once.
        """

    def use_map(self, tier_map: TierMap) -> None:
        """Take note of the voters' addresses, and of a pending change of the voters."""

    def use_keys(self, keys: NodeKeys) -> None: ...


class Consensus:
    """Gives access to the consensus through a local Raft worker, or through another member.

    Only the control thread calls it, and only `stop` blocks.

    Args:
        worker: The Raft worker; None on a non-voter.
        make_subscription: Makes a subscription from a state and the first address to try.
        workers: Makes the next Raft worker when the voters change.
        node: This node's id.
        saved: The map that the node starts with.
    """

    def __init__(
        self,
        worker: Voter | None,
        make_subscription: Callable[[MapState, str], Subscription],
        workers: RaftWorkerMaker,
        node: str,
        saved: MapState = NO_STATE,
    ) -> None:
        self._node = node
        self._worker = worker
        self._worker_maker = workers
        self._make_subscription = make_subscription
        self._subscription = make_subscription(saved, "") if worker is None else None

    def start(self) -> None:
        for source in (self._worker, self._subscription):
            if source is not None:
                source.start()

    @property
    def stalled_s(self) -> float:
        """For how long the Raft worker has been busy with one turn; 0 on a non-voter."""
        return self._worker.stalled_s if self._worker is not None else 0.0

    @property
    def _source(self) -> Source:
        """Where to send proposals: the member subscribed to, if any, or else the Raft worker."""
        source = self._subscription or self._worker
        assert source is not None
        return source

    def propose(self, frame: bytes) -> bool:
        """Enqueue a command; False if it was not taken."""
        return self._source.propose(frame)

    def barrier(self, barrier_id: str) -> None:
        """Commit a barrier.

        The result arrives as a `BarrierDone` event with this id.
        """
        self._source.barrier(barrier_id)

    def use_keys(self, keys: NodeKeys) -> None:
        """Pass reloaded security keys to the Raft workers and the subscription."""
        self._worker_maker.use_keys(keys)
        if self._subscription is not None:
            self._subscription.use_keys(keys)

    def subscribe_to_peer(
        self, state: MapState, first: str = "", replaces_current: bool = False
    ) -> None:
        """Start to get maps from another member, if one is known.

        Args:
            state: The state to start from.
            first: The address to try first; may be empty.
            replaces_current: Whether to replace a running subscription with one that begins at
                ``first``.
        """
        if replaces_current and first and self._subscription is not None:
            self._subscription.stop(0.0)
            self._subscription = None
        if self._subscription is not None:
            return

        knows_other_member = any(member.id != self._node for member in state.map.members)
        if first or knows_other_member:
            self._subscription = self._make_subscription(state, first)
            self._subscription.start()

    def suspect(self, node: str) -> None:
        """Stop waiting for maps from this silent member, if we are subscribed to it."""
        if self._subscription is not None:
            self._subscription.suspect(node)

    def unsubscribe(self) -> None:
        """Stop getting maps from another member, unless this node has no Raft worker."""
        if self._subscription is not None and self._worker is not None:
            self._subscription.stop(0.0)
            self._subscription = None

    def use_voters(self, state: MapState, is_forced_by_us: bool = False) -> None:
        """Start, replace or stop the Raft worker, to match the voters that the tier map names.

        ``is_forced_by_us`` says that this process replaced the voters by force, so the new worker
        may vote at once (see `UseVoters`).
        """
        if not self._worker_maker.fits(state.map):
            self._replace_worker(state, is_forced_by_us)
        self._worker_maker.use_map(state.map)

    def _replace_worker(self, state: MapState, is_forced_by_us: bool) -> None:
        """After a change of the voters, stop the old Raft worker and start one for the new voters.

        ``is_forced_by_us`` says that this process has made the change itself, without a quorum.
        """
        had_vote = False
        if self._worker is not None:
            had_vote = self._worker.has_vote
            self._worker.stop(0.0)  # without waiting for it

        # A node that voted before, or made the change, cannot have forgotten a vote. The new worker
        # may then be allowed to vote at once.
        remembers_its_votes = had_vote or is_forced_by_us
        self._worker = self._worker_maker.next(state, remembers_its_votes)
        if self._worker is None:  # This node is no longer a voter.
            self.subscribe_to_peer(state)
            return

        if self._worker.has_vote:
            self.unsubscribe()
        self._worker.start()

    def stop(self) -> None:
        for source in (self._subscription, self._worker):
            if source is not None:
                source.stop()
