"""Works out which cluster a starting node belongs to, and stops a node whose data does not fit.

Each node saves its last *tier map*, the cluster's agreed record of its members, beside its Raft
log. A *barrier* is an empty command, whose commit shows how far that log reaches.

A node's data does not fit if its directory was emptied, or restored from an old backup.

The saved map identifies the cluster and has the addresses of the members, so `plan_start` can start
a node from it alone.

A node cannot tell by itself that its directory was emptied, or restored from an older copy. So
members send a `ClusterInfo` to the address of every member that they miss, and `Identity` checks
these messages at the receiver (docs/design/voters.md#identity):

    the receiver                                  what follows
    is about to found a cluster                   it exits
    belongs to another cluster                    it exits, if the sender's cluster outranks its own
    has an older copy of a log still in use       it exits
    has the only log, which lacks versions        the map skips those versions; the cache is emptied

A node also exits if the values on its disk belong to another cluster, or to a later version of the
map. Joining would erase them, although nothing shows that they are obsolete.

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
    Member,
    NodeState,
    TierMap,
    Voters,
    are_different_clusters,
    first_member_of,
    listed,
    process_of,
)
from tiercluster.tiermap.raft import BarrierDone

from .actions import Action, AskBarrier, log
from .quorum import BARRIER_TIMEOUT_S

WARN_AFTER_S = 10.0  # without catching up for this long, log advice for the operator
LOG_INTERVAL_S = 60.0  # between repetitions of that line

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
FOREIGN_CLUSTER = (
    "{address} is the address of a member of the cluster at {sender}, but {data} belongs to "
    "another cluster. To rejoin, empty {data} and start this node with --join {sender}; if it was "
    "the only voter, then run `tiercluster voter recover {node}`. To keep both clusters, use "
    "another --listen, or remove that member with `tiercluster node remove`"
)
OLDER_COPY = (
    "{data} is an older copy: the cluster at {sender} has changed since it was made. Empty "
    "{data} and start this node with --join {sender}"
)
FOREIGN_VALUES = (
    "{cold} holds values of another cluster, and was left as it is. To keep them, start this node "
    "with the {where} that it had when it stored them, or with --join and the address of a member "
    "of that cluster. To start without them, empty {cold}"
)
NEWER_VALUES = (
    "{cold} holds values that are newer than the tier map, and was left as it is. The map may have "
    "been restored from a backup. To keep the values, start this node with the {where} that it had "
    "when it stored them. To start without them, empty {cold}"
)
WAITING = (
    "start a majority of the voters ({voters}). If most of them have lost their Raft files, run "
    "`tiercluster voter recover`. To discard this cluster, empty --data on all of its nodes"
)
WAITING_AS_NEW = (
    "start the other voters ({voters}). If they already run as a cluster that this node should "
    "join, start it with --join and the address of any member"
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


def plan_start(settings: NodeSettings, stored: DataFound) -> Start:
    """Decide how a node starts, from its flags and its data directory.

    The directory wins where the two differ, because members and voters change while the flags stay
    the same.

    Args:
        settings: The settings as the operator has given them.
        stored: What the data directory contains.

    Returns:
        The settings to run with, and the saved map to begin with.

    Raises:
        ValueError: The node must not start like this. The message says what to do.
    """
    if settings.map:  # The map is kept in etcd, so a saved copy does not count.
        return Start(settings)

    saved = _usable_saved_map(settings, stored)
    has_raft_directory = stored.peers is not None
    if has_raft_directory:
        return Start(_with_stored_voters(settings, stored, saved.map), saved)

    other_members = [member for member in saved.map.present if member.id != settings.id]
    if other_members:
        return Start(_as_non_voter(settings, other_members), saved)

    can_rebuild_log = is_only_machine(settings, stored)  # see `workers/lost_log.py`
    if stored.damage and not settings.join and not settings.peers and not can_rebuild_log:
        raise ValueError(UNKNOWN_CLUSTER.format(damage=stored.damage, data=settings.data))
    return Start(settings)


def is_only_machine(settings: NodeSettings, stored: DataFound) -> bool:
    """Return whether the saved map shows this node as the only voter, with only its own shards.

    A machine can run several members, its shards: n1.3, for example, is a shard of n1. Such a
    cluster has no other machine from which it could get a lost Raft log back.
    """
    saved_map = stored.saved.map
    if settings.map or settings.join or settings.peers:
        return False
    if stored.owner != settings.id or saved_map.cluster != settings.cluster:
        return False

    voter_ids = [node for node, _ in saved_map.raft_voters]
    member_ids = [member.id for member in saved_map.present]
    return voter_ids == [settings.id] and all(
        settings.id in (member_id, first_member_of(member_id)) for member_id in member_ids
    )


def _as_non_voter(settings: NodeSettings, other_members: list[Member]) -> NodeSettings:
    """Return settings with which a node rejoins through other members, without a vote.

    Without a Raft log even a former voter starts this way. Started with its own flags, it might
    found a second cluster.
    """
    voters_first = sorted(other_members, key=lambda member: not member.votes)
    known_addresses = ",".join(member.address for member in voters_first[:MAX_VOTERS])
    return replace(settings, peers=(), join=settings.join or known_addresses)


def _usable_saved_map(settings: NodeSettings, stored: DataFound) -> MapState:
    """Return the saved map if this node can start from it, else NO_STATE.

    The map is ignored if the node joins under a new id, or moves from etcd to Raft.

    Raises:
        ValueError: The directory belongs to another node, or to a cluster of another name.
    """
    saved_map = stored.saved.map
    if not saved_map.members or saved_map.is_on_etcd:
        return NO_STATE

    if stored.owner != settings.id:
        if settings.joins_through:
            return NO_STATE
        raise ValueError(
            OTHER_NODE.format(data=settings.data, owner=stored.owner, node=settings.id)
        )

    if saved_map.cluster != settings.cluster:
        raise ValueError(
            OTHER_NAME.format(data=settings.data, saved=saved_map.cluster, given=settings.cluster)
        )
    return stored.saved


def _with_stored_voters(
    settings: NodeSettings, stored: DataFound, saved_map: TierMap
) -> NodeSettings:
    """Return the settings to run with, for a node that already has a Raft log on its disk.

    That log was made for certain voters, and --peer may name others. The stored voters win if an
    operator has changed the voters since the cluster was founded, or if there is no --peer.
    Otherwise --peer is kept.

    Raises:
        ValueError: --peer is given to the only voter of an existing cluster.
    """
    stored_peers = stored.peers
    assert stored_peers is not None

    # Each change of the voters starts a new log, or "group". The founders' log is group 0.
    were_voters_changed = stored.group > 0
    if were_voters_changed:
        join = settings.join if stored_peers else ""  # The only voter has nobody to join.
        return replace(settings, peers=stored_peers, join=join)

    if not settings.peers:
        return replace(settings, peers=stored_peers)

    has_original_voters = not saved_map.voters_since
    is_only_voter = has_original_voters and settings.is_sole_voter(saved_map.raft_voters)
    if is_only_voter:
        # The nodes that --peer names would form a second cluster, while this one ran on alone.
        peers = listed(dict(settings.peers))
        raise ValueError(OTHER_VOTERS.format(data=settings.data, node=settings.id, peers=peers))
    return settings


# --- what the other members say -------------------------------------------------------------------


class _CommittedVersion(NamedTuple):
    """Evidence that a map version was committed: the member at ``address`` has applied it.

    ``has_quorum`` says that this member still reaches a quorum. The other fields are its map's.
    """

    version: int
    voters_since: int
    recovery: str
    address: str
    has_quorum: bool = False


class _LogCheck(NamedTuple):
    """A pending test of whether this node's Raft log contains a version known to be committed.

    The test commits a barrier, and then looks at the version that the log has reached.

    Attributes:
        committed: The version that the log must have reached.
        voters_since: The tier map version of the last change of voters, when the test began.
        barrier_id: The barrier's id; None if any barrier will do.
        asked_at: When the barrier was requested; None until then.
    """

    committed: _CommittedVersion
    voters_since: int
    barrier_id: str | None = None
    asked_at: float | None = None


class Identity:
    """Keeps a node with an empty, foreign or outdated directory from serving as a second cluster.

    Attributes:
        refusal: Why this node must exit, and what to do; None while it may run.
        values_map: The map under which the values on the disk were stored, until they are known to
            fit the cluster; None if there are none.
        rollback: Set once the cluster's log has proved to lack committed versions.
        strangers: The members at whose address another cluster has answered, since they last
            joined.
    """

    def __init__(self, settings: NodeSettings, process_id: str, saved: TierMap, now: float) -> None:
        self._settings = settings
        self._process_id = process_id
        self._started_at = now
        self._next_log_at = now + WARN_AFTER_S
        self.refusal: str | None = None
        self.values_map: TierMap | None = None
        self.rollback: SplitBrainDetected | None = None

        # The message of another cluster that expects a member at this address; not judged yet.
        self._expecting_cluster: ClusterInfo | None = None
        # For each of `strangers`, the member's incarnation when the other cluster answered.
        self._foreign_incarnations: dict[str, str] = {}

        # The Raft log must reach at least the version of the map that this node has saved.
        self._barriers_sent = 0
        self._log_check: _LogCheck | None = None
        if saved.members:
            saved_version = _CommittedVersion(
                version=saved.version,
                voters_since=saved.voters_since,
                recovery=saved.recovery,
                address=settings.address,
            )
            self._log_check = _LogCheck(saved_version, saved.voters_since)

    @property
    def strangers(self) -> tuple[str, ...]:
        return tuple(sorted(self._foreign_incarnations))

    def allows_join(self, tier_map: TierMap, now: float) -> bool:
        """Return whether this node may join: its Raft log must not be suspected of being outdated.

        A sole voter could serve without any other node, so it first waits for members of an
        existing cluster to contact it. A non-voter waits for a map with members, because the first
        join founds the cluster.
        """
        return self.values_map is None and self._is_map_reliable(tier_map, now)

    def _is_map_reliable(self, tier_map: TierMap, now: float) -> bool:
        """Return whether no doubt is left that a current ``tier_map`` is that of our cluster.

        There is doubt while our Raft log may have been restored from an old backup, while a sole
        voter may yet be contacted by its real cluster, and until a joining node has received a map.
        """
        # A rollback means that the log has lost versions. Resolving it changes `recovery_version`.
        has_unresolved_rollback = (
            self.rollback is not None and self.rollback.since == tier_map.recovery_version
        )
        if self._log_check is not None or has_unresolved_rollback:
            return False

        if self._settings.is_sole_voter(tier_map.raft_voters):
            return now >= self._started_at + self._settings.discovery_wait_s
        if self._settings.joins_through:
            return bool(tier_map.members)
        return True

    def use_map(self, tier_map: TierMap) -> None:
        """Stop reporting a foreign cluster at a member's address once it rejoins or is removed."""
        for node, incarnation in list(self._foreign_incarnations.items()):
            member = tier_map.member(node)
            is_same_incarnation = (
                member is not None
                and member.state is not NodeState.LEFT
                and member.incarnation == incarnation
            )
            if not is_same_incarnation:
                del self._foreign_incarnations[node]

    def on_cluster_info(
        self, event: ClusterHeard, tier_map: TierMap, is_voting: bool
    ) -> list[Action]:
        """Check what another node says about its cluster for signs that our data does not fit.

        ``is_voting`` says that this node's Raft worker has a quorum, so that its log can be tested.
        """
        info = event.info

        # The sender is in our cluster. If it has a newer map, our Raft log may have lost versions.
        if info.cluster_id == tier_map.cluster_id:
            if is_voting and self._log_check is None and self._is_ahead(info, tier_map):
                self._start_log_check(info, tier_map)
            return []

        # Another cluster expects a member at this address. `tick` decides whether to exit, based
        # on the most credible such message.
        if info.expects:
            previous = self._expecting_cluster
            if previous is None or _credibility(info) > _credibility(previous):
                self._expecting_cluster = info
            return []

        # Another cluster has merely answered at the address of one of our members.
        if are_different_clusters(tier_map.cluster_id, info.cluster_id):
            return self._note_foreign_node(event.member, tier_map)
        return []

    def _start_log_check(self, info: ClusterInfo, tier_map: TierMap) -> None:
        """Begin to test whether our Raft log contains the map version that another member has."""
        committed = _CommittedVersion(
            version=info.version,
            voters_since=info.voters_since,
            recovery=info.recovery,
            address=info.address,
            has_quorum=info.has_quorum,
        )
        self._log_check = _LogCheck(committed, tier_map.voters_since, self._next_barrier_id())

    @staticmethod
    def _is_ahead(info: ClusterInfo, tier_map: TierMap) -> bool:
        """Return whether the sender's tier map is a later version of this node's, and not a fork.

        A higher version under earlier voters does not count: it comes from an older copy that has
        run on alone. `tiermap.History` compares histories that a forced reconfiguration has split.
        """
        is_newer = (info.voters_since, info.version) > (tier_map.voters_since, tier_map.version)
        return is_newer and info.recovery == tier_map.recovery

    def _next_barrier_id(self) -> str:
        self._barriers_sent += 1
        return f"{self._process_id}/check/{self._barriers_sent}"

    def _note_foreign_node(self, node: str, tier_map: TierMap) -> list[Action]:
        """Record and log, once, that another cluster answers at this member's address."""
        member = tier_map.member(node)
        if member is None or member.state is NodeState.LEFT or node in self._foreign_incarnations:
            return []
        self._foreign_incarnations[node] = member.incarnation
        line = log(
            "critical",
            "stranger_met",
            member=node,
            address=member.address,
            effect="the node at this member's address belongs to a different cluster",
            remedy=f"if that node is {node}, empty its --data and start it with --join; "
            f"otherwise, start {node} at another address",
        )
        return [line]

    def on_barrier_done(self, result: BarrierDone, tier_map: TierMap) -> list[Action]:
        """Use the result of a barrier to finish the test of whether our Raft log has lost versions.

        A barrier sees every map version that was committed before it was requested. So the version
        at which it completes must be at least ``check.committed``, which some member has applied.
        """
        check = self._log_check
        if check is None or not result.ok:
            return []
        is_other_barrier = check.barrier_id is not None and check.barrier_id != result.barrier_id
        if is_other_barrier:
            return []
        self._log_check = None

        # If the voters changed during the test, the old log has ended, and is rightly behind.
        # `recovery` identifies the last time that an operator replaced the voters by force.
        is_same_log = check.voters_since == tier_map.voters_since
        is_same_history = check.committed.recovery == tier_map.recovery
        if result.version is None or not is_same_log or not is_same_history:
            return []
        return self._handle_missing_versions(check.committed, result.version, tier_map)

    def _handle_missing_versions(
        self, committed: _CommittedVersion, log_version: int, tier_map: TierMap
    ) -> list[Action]:
        """React if this node's Raft log is older than a map version that is known to be committed.

        The voters' files must then have been restored from a backup. There are two cases:

        - The real cluster still runs: a member with the later version has a quorum, or knows of a
          later change of the voters. This node exits.
        - Nothing newer is running. This node sets `rollback`, so that the map skips the lost
          versions, and no version is used twice.

        Args:
            committed: A map version that this node has saved, or that another member has named.
            log_version: The version at which the log ends.
            tier_map: The map that the log has produced.
        """
        is_missing_versions = committed.version > log_version
        has_newer_voters = committed.voters_since > tier_map.voters_since
        has_cluster_moved_on = has_newer_voters or (is_missing_versions and committed.has_quorum)
        if has_cluster_moved_on:
            self._refuse(OLDER_COPY, committed.address)
            return []
        if not is_missing_versions:
            return []

        self.rollback = SplitBrainDetected(tier_map.recovery_version, committed.version)
        line = log(
            "critical",
            "rollback_found",
            effect="the cache is emptied, because it may hold stale values",
            log_version=log_version,
            seen_version=committed.version,
        )
        return [line]

    def tick(self, tier_map: TierMap, is_caught_up: bool, now: float) -> list[Action]:
        """Decide whether this node must exit because it does not belong to this cluster.

        Returns:
            The actions that are due: a barrier that tests the Raft log for lost versions, or a
            warning that this node still waits for a quorum.
        """
        # A node without a map may just be a member that lags. Only a sole voter that has caught up
        # with its own log can be sure that it has no cluster yet.
        is_sure_of_cluster = bool(tier_map.cluster_id) or (
            is_caught_up and self._settings.is_sole_voter(tier_map.raft_voters)
        )
        if self._expecting_cluster is not None and is_sure_of_cluster:
            self._exit_if_expected_elsewhere(self._expecting_cluster, tier_map)
            self._expecting_cluster = None

        if self.values_map is not None and is_caught_up and self._is_map_reliable(tier_map, now):
            self._exit_if_values_do_not_fit(self.values_map, tier_map)

        actions = self._advance_log_check(now)
        if not is_caught_up:
            actions += self._log_wait(tier_map, now)
        return actions

    def _exit_if_values_do_not_fit(self, values_map: TierMap, tier_map: TierMap) -> None:
        """Decide whether this node must exit, because joining would erase the disk's values."""
        if tier_map.descends_from(values_map):
            self.values_map = None
        elif self.refusal is None:
            template = (
                NEWER_VALUES if values_map.cluster_id == tier_map.cluster_id else FOREIGN_VALUES
            )
            where = "--map" if self._settings.map else "--data"
            self.refusal = template.format(cold=self._settings.cold_directory, where=where)

    def _exit_if_expected_elsewhere(self, sender: ClusterInfo, tier_map: TierMap) -> None:
        """Decide whether this node must exit, because another cluster expects a member here.

        ``sender`` describes the node that has sent that message, and its cluster.
        """
        if process_of(sender.cluster_id) == self._process_id:
            return  # This process founded the sender's cluster, and the sender applied that first.

        # This node was about to found a cluster of its own.
        is_relevant = sender.is_member or sender.cluster == self._settings.cluster
        if not tier_map.cluster_id and is_relevant:
            self._refuse(NOT_FOUNDED, sender.address)
            return

        # From here on, the sender counts only if it is a member of a different cluster with the
        # same name. A sender that has not joined its own cluster may just have an old map.
        if not sender.is_member or sender.cluster != tier_map.cluster:
            return
        if not are_different_clusters(tier_map.cluster_id, sender.cluster_id):
            return

        # Leaving a cluster of several members needs more evidence. A sender without a quorum may
        # be the remnant of an abandoned cluster.
        is_only_member = len(tier_map.present) == 1
        expects_this_node = sender.expects == self._settings.id
        if is_only_member or (sender.has_quorum and expects_this_node):
            self._refuse(FOREIGN_CLUSTER, sender.address)

    def _refuse(self, text: str, sender: str) -> None:
        """Set `refusal` from a message template. The coordinator then stops the node."""
        settings = self._settings
        self.refusal = text.format(
            address=settings.address, data=settings.data, node=settings.id, sender=sender
        )

    def _advance_log_check(self, now: float) -> list[Action]:
        """Request, once, the barrier that tests the Raft log for lost tier map versions.

        A test that times out is dropped, because a pending test keeps this node from joining.
        """
        check = self._log_check
        if check is None or check.barrier_id is None:
            return []

        if check.asked_at is None:
            self._log_check = check._replace(asked_at=now)
            return [AskBarrier(check.barrier_id)]

        has_timed_out = now > check.asked_at + BARRIER_TIMEOUT_S
        if has_timed_out:
            self._log_check = None  # The next `ClusterInfo` starts a new test.
        return []

    def _log_wait(self, tier_map: TierMap, now: float) -> list[Action]:
        """Tell the operator, now and then, which voters this node is waiting for."""
        voters = tier_map.raft_voters or self._settings.peers
        if now < self._next_log_at or not voters:
            return []
        self._next_log_at = now + LOG_INTERVAL_S

        template = WAITING if tier_map.raft_voters else WAITING_AS_NEW
        remedy = template.format(voters=listed(dict(voters), MAX_VOTERS))
        return [log("warning", "waits_for_quorum", remedy=remedy)]


def _credibility(info: ClusterInfo) -> tuple[bool, bool]:
    """Return a sort key for how credible a node is that expects a member at this address.

    A sender that has joined its cluster ranks higher, and then one that has a quorum.
    """
    return info.is_member, info.has_quorum
