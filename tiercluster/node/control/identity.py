"""Which cluster a node belongs to: how it starts, and when it must not serve. Pure.

Every member saves its last tier map beside its Raft files. That map identifies the cluster and has
the addresses of the members, so `plan_start` can start a node from it alone.

A node cannot tell by itself that its directory was emptied, or restored from an older copy. So
members send a `ClusterInfo` to the address of every member that they miss, and `Identity` judges
these messages at the receiver (docs/design/voters.md#identity):

    the receiver                                  what follows
    is about to found a cluster                   it exits
    belongs to another cluster                    it exits, if the sender's cluster outranks its own
    has an older copy of a log still in use       it exits
    has the only log, which lacks versions        the map skips those versions; the cache is emptied

Times are monotonic seconds.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import ClusterInfo
from tiercluster.node.common.messages import ClusterHeard, SplitBrainDetected
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    MAX_VOTERS,
    NO_STATE,
    MapState,
    NodeState,
    TierMap,
    Voters,
    are_different_clusters,
    listed,
    process_of,
)
from tiercluster.tiermap.raft import BarrierDone

from .actions import Action, AskBarrier, log
from .quorum import BARRIER_AGAIN_S

WAITING_S = 10.0  # without catching up for this long, log advice for the operator
LOG_EACH_S = 60.0  # between repetitions of that line

OTHER_NODE = (
    "--data {data} belongs to node {owner}, but this is {node}: start it with --id {owner}, or "
    "give it its own directory"
)
OTHER_NAME = (
    "--data {data} belongs to the cluster named {saved}, but this node's setting is {given}: "
    "correct the setting, or empty that directory"
)
OTHER_VOTERS = (
    "--data {data} belongs to a cluster in which {node} is the only voter, but --peer lists "
    "{peers}: start it without --peer, start the others with --join, and give them votes with "
    "`tiercluster voter add`"
)
UNKNOWN_CLUSTER = (
    "{damage}. This node cannot tell which cluster it belongs to: start it with --join and the "
    "address of a member, or empty {data} to start a new cluster"
)
NOT_FOUNDED = (
    "{address} is the address of a member of the cluster at {sender}, so this node does not start "
    "a new cluster there. To rejoin, start it with --join {sender}; if it was the only voter, "
    "then run `tiercluster voter recover {node}`. To start a new cluster, stop the old one's nodes "
    "and empty {data}, or use another --listen"
)
STRANGER = (
    "{address} is the address of a member of the cluster at {sender}, but {data} belongs to "
    "another cluster. To rejoin, empty {data} and start this node with --join {sender}; if it was "
    "the only voter, then run `tiercluster voter recover {node}`. To keep both clusters, use "
    "another --listen, or remove that member with `tiercluster node remove`"
)
OLDER_COPY = (
    "{data} is an older copy: the cluster at {sender} has gone on without it. Empty {data} and "
    "start this node with --join {sender}"
)
WAITING = (
    "start a majority of the voters ({voters}). If most of them have lost their Raft files, run "
    "`tiercluster voter recover`. To give up this cluster, empty --data on all of its nodes"
)
WAITING_AS_NEW = (
    "start the other voters ({voters}). If they already run as a cluster that this node is to "
    "enter, start it with --join and the address of any member"
)


# --- the start ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class DataFound:
    """What a starting node finds in its data directory.

    Attributes:
        saved: The last tier map, with its events; empty if there is none that can be read.
        owner: The node that saved that map.
        group: The newest group of voters that has a Raft directory (`tiermap.raft.groups`).
        peers: The other voters of that group; None if the directory does not name them.
        damage: What could not be read, in words; empty if there is no such file.
    """

    saved: MapState = NO_STATE
    owner: str = ""
    group: int = 0
    peers: Voters | None = None
    damage: str = ""


class Start(NamedTuple):
    """The settings to run with, and the map to begin with: empty if the node has no cluster yet."""

    settings: NodeSettings
    saved: MapState = NO_STATE


def plan_start(settings: NodeSettings, found: DataFound) -> Start:
    """Decide how a node starts, from its flags and its data directory.

    The directory wins where the two differ, because members and voters change while the flags stay
    the same.

    Args:
        settings: The settings as the operator has given them.
        found: What the data directory contains.

    Returns:
        The settings to run with, and the saved map to begin with.

    Raises:
        ValueError: The node must not start like this. The message says what to do.
    """
    if settings.map:  # the map is kept in etcd, so a saved copy does not count
        return Start(settings)
    saved = _own_map(settings, found)
    if found.peers is not None:
        return Start(_with_stored_voters(settings, found, saved.map), saved)
    if others := [member for member in saved.map.present if member.id != settings.id]:
        # Without a Raft log even a former voter starts as a non-voter. Started with its flags, it
        # might found a second cluster.
        others.sort(key=lambda member: not member.votes)
        join = settings.join or ",".join(member.address for member in others[:MAX_VOTERS])
        return Start(replace(settings, peers=(), join=join), saved)
    if found.damage and not (settings.join or settings.peers):
        raise ValueError(UNKNOWN_CLUSTER.format(damage=found.damage, data=settings.data))
    return Start(settings)


def _own_map(settings: NodeSettings, found: DataFound) -> MapState:
    """Return the saved map if this node can start from it, else NO_STATE.

    The map is ignored if the node joins under a new id, or moves from etcd to Raft.

    Raises:
        ValueError: The directory belongs to another node, or to a cluster of another name.
    """
    saved = found.saved.map
    data = settings.data
    if (
        not saved.members
        or saved.is_on_etcd
        or (found.owner != settings.id and settings.joins_through)
    ):
        return NO_STATE
    if found.owner != settings.id:
        raise ValueError(OTHER_NODE.format(data=data, owner=found.owner, node=settings.id))
    if saved.cluster != settings.cluster:
        raise ValueError(OTHER_NAME.format(data=data, saved=saved.cluster, given=settings.cluster))
    return found.saved


def _with_stored_voters(settings: NodeSettings, found: DataFound, saved: TierMap) -> NodeSettings:
    """Choose between the voters in the Raft directory and those given with --peer.

    The directory wins if the voters were changed at runtime, or if there is no --peer.

    Raises:
        ValueError: --peer is given to the only voter of an existing cluster.
    """
    assert found.peers is not None
    if found.group:
        return replace(settings, peers=found.peers, join=settings.join if found.peers else "")
    if settings.peers and not saved.voters_since and settings.is_sole_voter(saved.raft_voters):
        # The nodes that --peer names would form a second cluster, while this one ran on alone.
        peers = listed(dict(settings.peers))
        raise ValueError(OTHER_VOTERS.format(data=settings.data, node=settings.id, peers=peers))
    return replace(settings, peers=settings.peers or found.peers)


# --- what the other members say -------------------------------------------------------------------


class _Committed(NamedTuple):
    """Evidence that a map version was committed: the member at ``address`` has applied it.

    ``has_quorum`` says that this member still reaches a quorum. The other fields are its map's.
    """

    version: int
    voters_since: int
    recovery: str
    address: str
    has_quorum: bool = False


class _Check(NamedTuple):
    """A pending test of whether this node's Raft log contains a version known to be committed.

    The test commits a no-op (a barrier), and then looks at the version that the log has reached.

    Attributes:
        committed: The version that the log must have reached.
        voters_since: The tier map version of the last change of voters, when the test began.
        barrier_id: The barrier's id; empty if any barrier will do.
        asked_at: When the barrier was requested; 0 until then.
    """

    committed: _Committed
    voters_since: int
    barrier_id: str = ""
    asked_at: float = 0.0


class Identity:
    """Keeps a node with an empty, foreign or outdated directory from serving as a second cluster.

    Attributes:
        refusal: Why this node must exit, and what to do; empty while it may run.
        rollback: Set once the cluster's log has proved to lack committed versions.
        strangers: The members at whose address another cluster has answered, since they last
            joined.
    """

    def __init__(self, settings: NodeSettings, process_id: str, saved: TierMap, now: float) -> None:
        self._settings = settings
        self._process_id = process_id
        self._started_at = now
        # A cluster that expects a member at this address; not judged yet.
        self._sender: ClusterInfo | None = None
        self._check: _Check | None = None
        if saved.members:
            own = _Committed(saved.version, saved.voters_since, saved.recovery, settings.address)
            self._check = _Check(own, saved.voters_since)
        self._barriers = 0
        self._log_at = now + WAITING_S
        # For each of `strangers`, the member's incarnation when the other cluster answered.
        self._foreign_incarnations: dict[str, str] = {}
        self.refusal = ""
        self.rollback: SplitBrainDetected | None = None

    @property
    def strangers(self) -> tuple[str, ...]:
        return tuple(sorted(self._foreign_incarnations))

    def allows_join(self, tier_map: TierMap, now: float) -> bool:
        """Return whether this node may join: its Raft log must not be suspected of being outdated.

        A sole voter could serve without any other node, so it first waits for members of an
        existing cluster to contact it. A non-voter waits for a map with members, because the first
        join founds the cluster.
        """
        if self._check or (self.rollback and self.rollback.since == tier_map.recovered_in):
            return False
        if self._settings.is_sole_voter(tier_map.raft_voters):
            return now >= self._started_at + self._settings.discovery_wait_s
        return bool(tier_map.members) or not self._settings.joins_through

    def use_map(self, tier_map: TierMap) -> None:
        """Stop reporting a foreign cluster at a member's address once it rejoins or is removed."""
        self._foreign_incarnations = {
            node: incarnation
            for node, incarnation in self._foreign_incarnations.items()
            if (member := tier_map.member(node))
            and member.incarnation == incarnation
            and member.state is not NodeState.LEFT
        }

    def heard(self, event: ClusterHeard, tier_map: TierMap, is_voting: bool) -> list[Action]:
        """Check another node's `ClusterInfo` for signs that our directory is outdated or foreign.

        If the sender has a newer map of this cluster, test whether our Raft log has lost versions,
        provided that our Raft worker has a quorum (``is_voting``). If it is of another cluster that
        expects a member at this address, `tick` decides whether to exit. Another cluster that
        merely answered at a member's address is recorded in ``strangers``.
        """
        info = event.info
        if tier_map.founded == info.founded:
            if is_voting and self._check is None and self._is_ahead(info, tier_map):
                seen = _Committed(
                    info.version, info.voters_since, info.recovery, info.address, info.has_quorum
                )
                self._check = _Check(seen, tier_map.voters_since, self._next_barrier_id())
        elif info.expects:
            self._sender = max(self._sender or info, info, key=_rank)
        elif are_different_clusters(tier_map.founded, info.founded):
            return self._note_foreign_node(event.member, tier_map)
        return []

    @staticmethod
    def _is_ahead(info: ClusterInfo, tier_map: TierMap) -> bool:
        """Return whether the sender's tier map is a later version of this node's, and not a fork.

        A higher version under earlier voters does not count: it comes from an older copy that has
        run on alone. `tiermap.History` compares histories that a forced reconfiguration has split.
        """
        is_newer = (info.voters_since, info.version) > (tier_map.voters_since, tier_map.version)
        return is_newer and info.recovery == tier_map.recovery

    def _next_barrier_id(self) -> str:
        self._barriers += 1
        return f"{self._process_id}/check/{self._barriers}"

    def _note_foreign_node(self, node: str, tier_map: TierMap) -> list[Action]:
        """Record and log, once, that another cluster answers at this member's address."""
        member = tier_map.member(node)
        if member is None or member.state is NodeState.LEFT or node in self._foreign_incarnations:
            return []
        self._foreign_incarnations[node] = member.incarnation
        return [log("critical", "stranger_met", member=node, address=member.address)]

    def barrier_done(self, done: BarrierDone, tier_map: TierMap) -> list[Action]:
        """Decide from a barrier's result whether the Raft log has lost committed versions.

        A barrier sees every version committed before it was requested. If a known version is
        missing, the voters' files were restored from an older copy. This node then exits if the
        real cluster still runs. Otherwise it sets `rollback`, so that no version is used twice.
        """
        check = self._check
        if check is None or not done.ok or check.barrier_id not in ("", done.barrier_id):
            return []
        self._check = None
        committed = check.committed
        # If the voters changed during the test, the old log has ended, and is rightly behind.
        is_same_log = check.voters_since == tier_map.voters_since
        if done.version is None or not is_same_log or committed.recovery != tier_map.recovery:
            return []
        lacks_versions = committed.version > done.version
        if committed.voters_since > tier_map.voters_since or (
            lacks_versions and committed.has_quorum
        ):
            self._refuse(OLDER_COPY, committed.address)
        elif lacks_versions:
            self.rollback = SplitBrainDetected(tier_map.recovered_in, committed.version)
            facts = {"log_version": done.version, "seen_version": committed.version}
            return [log("critical", "rollback_found", effect="the cache is emptied", **facts)]
        return []

    def tick(self, tier_map: TierMap, is_caught_up: bool, now: float) -> list[Action]:
        """Decide whether to exit because another cluster expects one of its members here.

        Return the actions that are due: a no-op commit that tests the Raft log for lost versions,
        or a warning that this node still waits for a quorum.
        """
        # A node without a map may be a member that lags. Only the sole voter can be sure that its
        # log is empty, once it has caught up with that.
        is_known = bool(tier_map.founded) or (
            is_caught_up and self._settings.is_sole_voter(tier_map.raft_voters)
        )
        if self._sender is not None and is_known:
            self._judge(self._sender, tier_map)
            self._sender = None
        return self._ask_barrier(now) + ([] if is_caught_up else self._log_wait(tier_map, now))

    def _judge(self, sender: ClusterInfo, tier_map: TierMap) -> None:
        """Decide whether this node must exit because the sender's cluster expects a member here.

        If this node has not founded its cluster yet, it exits if the sender has joined a cluster or
        has the same cluster name. If this node's cluster exists, both must be true, because a
        sender that has not joined may have an old map.

        If this node's cluster has several members, the sender must also expect this node's id and
        have a quorum. Without a quorum it may be the remnant of an abandoned cluster.
        """
        is_alone = len(tier_map.present) == 1
        is_namesake = sender.expects == self._settings.id
        is_outranked = sender.is_member and sender.cluster == tier_map.cluster
        is_outranked &= is_alone or (sender.has_quorum and is_namesake)
        # This process founded the sender's cluster, and the sender applied that map first.
        if process_of(sender.founded) == self._process_id:
            return
        if not tier_map.founded and (sender.is_member or sender.cluster == self._settings.cluster):
            self._refuse(NOT_FOUNDED, sender.address)
        elif is_outranked and are_different_clusters(tier_map.founded, sender.founded):
            self._refuse(STRANGER, sender.address)

    def _refuse(self, text: str, sender: str) -> None:
        """Set `refusal` from a message template. The coordinator then stops the node."""
        settings = self._settings
        self.refusal = text.format(
            address=settings.address, data=settings.data, node=settings.id, sender=sender
        )

    def _ask_barrier(self, now: float) -> list[Action]:
        """Request, once, the no-op commit that tests the Raft log for lost tier map versions.

        A test that times out is dropped, because a pending test keeps this node from joining.
        """
        check = self._check
        if check is None or not check.barrier_id:
            return []
        if not check.asked_at:
            self._check = check._replace(asked_at=now)
            return [AskBarrier(check.barrier_id)]
        if now > check.asked_at + BARRIER_AGAIN_S:  # the next ClusterInfo starts a new test
            self._check = None
        return []

    def _log_wait(self, tier_map: TierMap, now: float) -> list[Action]:
        """Tell the operator, now and then, which voters this node is waiting for."""
        voters = tier_map.raft_voters or self._settings.peers
        if now < self._log_at or not voters:
            return []
        self._log_at = now + LOG_EACH_S
        text = WAITING if tier_map.raft_voters else WAITING_AS_NEW
        remedy = text.format(voters=listed(dict(voters), MAX_VOTERS))
        return [log("warning", "waits_for_quorum", remedy=remedy)]


def _rank(info: ClusterInfo) -> tuple[bool, bool]:
    """Return a sort key for how credible a node is that expects a member at this address.

    A sender that has joined its cluster ranks higher, and then one that has a quorum.
    """
    return info.is_member, info.has_quorum
