"""Works out which cluster a starting node belongs to, and stops a node whose data does not fit.

Each node saves its last tier map, the cluster's agreed record of its members, beside its Raft log.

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
    """Return the settings and the saved tier map with which a node starts.

    ``settings`` comes from the command line, and ``stored`` from the data directory. Where the two
    differ the directory wins, because a cluster changes while its command lines stay the same.

    Raises:
        ValueError: The node must not start like this. The message says what to do.
    """
    is_map_on_etcd = bool(settings.map)
    if is_map_on_etcd:
        return Start(settings)  # A saved copy of the map does not count.

    # A voter continues with the Raft log that it has.
    saved = _usable_saved_map(settings, stored)
    has_raft_log = stored.peers is not None
    if has_raft_log:
        return Start(_with_stored_voters(settings, stored, saved.map), saved)

    # A node without a log rejoins through the members that it remembers.
    other_members = [member for member in saved.map.present if member.id != settings.id]
    if other_members:
        # Even a former voter starts without a vote. Started with its own flags, it might found a
        # second cluster.
        voters_first = sorted(other_members, key=lambda member: not member.votes)
        known_addresses = ",".join(member.address for member in voters_first[:MAX_VOTERS])
        return Start(replace(settings, peers=(), join=settings.join or known_addresses), saved)

    # Otherwise the node starts afresh, unless damaged files may hide that it has a cluster.
    is_cluster_known = bool(settings.join or settings.peers) or is_only_machine(settings, stored)
    if stored.damage and not is_cluster_known:
        raise ValueError(UNKNOWN_CLUSTER.format(damage=stored.damage, data=settings.data))
    return Start(settings)


def is_only_machine(settings: NodeSettings, stored: DataFound) -> bool:
    """Return whether the saved map shows that the whole cluster runs on this machine.

    No other machine could then give this node a lost Raft log back, so it may rebuild the log.
    """
    saved_map = stored.saved.map
    uses_etcd = bool(settings.map)
    has_other_machines_in_settings = uses_etcd or bool(settings.join or settings.peers)
    is_our_map = stored.owner == settings.id and saved_map.cluster == settings.cluster
    if has_other_machines_in_settings or not is_our_map:
        return False

    are_all_members_local = all(_is_shard_of(settings.id, member) for member in saved_map.present)
    is_only_voter = saved_map.voter_ids == (settings.id,)
    return is_only_voter and are_all_members_local


def _is_shard_of(node: str, member: Member) -> bool:
    """Return whether the node runs this member. The node n1 runs n1, n1.1, n1.2 and so on."""
    return member.id == node or first_member_of(member.id) == node


def _usable_saved_map(settings: NodeSettings, stored: DataFound) -> MapState:
    """Return the tier map in the data directory if this node can start from it, else NO_STATE.

    Raises:
        ValueError: The directory belongs to another node, or to a cluster of another name.
    """
    saved_map = stored.saved.map
    if not saved_map.members:
        return NO_STATE
    if saved_map.is_on_etcd:
        return NO_STATE  # The node is moving from etcd to Raft.

    if stored.owner != settings.id:
        if settings.joins_through:
            return NO_STATE  # The node joins under a new id.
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
    """Decide whether a restarting voter takes its peers from its Raft log, or from ``--peer``.

    Returns:
        The settings with those peers.

    Raises:
        ValueError: ``--peer`` is given to the only voter of an existing cluster.
    """
    stored_peers = stored.peers
    assert stored_peers is not None

    # If the voters have changed since the cluster was founded, --peer is outdated.
    were_voters_changed = stored.group > 0  # The founders are group 0.
    if were_voters_changed:
        join = settings.join if stored_peers else ""  # The only voter has nobody to join.
        return replace(settings, peers=stored_peers, join=join)

    if not settings.peers:  # --peer is not given.
        return replace(settings, peers=stored_peers)

    # --peer cannot add voters to a cluster that this node has founded alone. The nodes that it
    # names would form a second cluster, while this one ran on by itself.
    has_original_voters = not saved_map.voters_since
    was_founded_alone = has_original_voters and settings.is_sole_voter(saved_map.raft_voters)
    if was_founded_alone:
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


class _BackupCheck(NamedTuple):
    """A pending check of whether this node's Raft log was restored from an old backup.

    The check commits a barrier, and then looks at the version that the log has reached.

    Attributes:
        committed: The version that the log must have reached.
        voters_since: The tier map version of the last change of voters, when the check began.
        barrier_id: The barrier's id; None if any barrier will do.
        asked_at: When the barrier was requested; None until then.
    """

    committed: _CommittedVersion
    voters_since: int
    barrier_id: str | None = None
    asked_at: float | None = None

    def is_answered_by(self, result: BarrierDone) -> bool:
        """Return whether this is the successful result of the barrier that the check awaits."""
        return result.ok and self.barrier_id in (None, result.barrier_id)

    def has_log_been_replaced(self, tier_map: TierMap) -> bool:
        """Return whether new voters have begun a new Raft log, so that the check proves nothing."""
        have_voters_changed = self.voters_since != tier_map.voters_since
        were_voters_replaced_by_force = self.committed.recovery != tier_map.recovery
        return have_voters_changed or were_voters_replaced_by_force


class Identity:
    """Keeps a node with an empty, foreign or outdated directory from serving as a second cluster.

    Attributes:
        refusal: Why this node must exit, and what to do; None while it may run.
        map_of_disk_values: The map under which the values on the disk were stored, until they are
            known to fit the cluster; None if there are none.
        rollback: Set once the cluster's log has proved to lack committed versions.
        strangers: The members at whose address another cluster has answered, since they last
            joined.
    """

    def __init__(self, settings: NodeSettings, process_id: str, saved: TierMap, now: float) -> None:
        """Begin the checks. ``saved`` is the last tier map that this node had before its start."""
        self._settings = settings
        self._process_id = process_id
        self._started_at = now
        self._next_log_at = now + WARN_AFTER_S
        self.refusal: str | None = None  # the error message, if this node must exit
        self.map_of_disk_values: TierMap | None = None  # the map under which they were stored

        # A message from another cluster, which expects one of its members at our address.
        self._claim_on_our_address: ClusterInfo | None = None
        # The ids and incarnations of our members at whose address another cluster has answered.
        self._foreign_incarnations: dict[str, str] = {}

        # Begin to check our Raft log against the saved map. If the log ends before that map's
        # version, it was restored from an old backup.
        self.rollback: SplitBrainDetected | None = None  # set once that is proved
        self._barriers_sent = 0
        self._backup_check: _BackupCheck | None = None
        if saved.members:
            saved_version = _CommittedVersion(
                version=saved.version,
                voters_since=saved.voters_since,
                recovery=saved.recovery,
                address=settings.address,
            )
            self._backup_check = _BackupCheck(saved_version, saved.voters_since)

    @property
    def strangers(self) -> tuple[str, ...]:
        return tuple(sorted(self._foreign_incarnations))

    def allows_join(self, tier_map: TierMap, now: float) -> bool:
        """Return whether this node may join: its Raft log must not be suspected of being outdated.

        A sole voter could serve without any other node, so it first waits for members of an
        existing cluster to contact it. A non-voter waits for a map with members, because the first
        join founds the cluster.
        """
        return self.map_of_disk_values is None and self._is_map_reliable(tier_map, now)

    def _is_map_reliable(self, tier_map: TierMap, now: float) -> bool:
        """Return whether a starting node can be sure that this is the real map of its cluster."""
        # Not while our Raft log may be an old backup, or is known to be one and awaits its repair.
        is_checking_log = self._backup_check is not None
        if is_checking_log or self._is_rollback_unrepaired(tier_map):
            return False

        # A sole voter's directory may have been emptied. Give its old cluster time to contact it.
        if self._settings.is_sole_voter(tier_map.raft_voters):
            return now >= self._started_at + self._settings.discovery_wait_s

        # A node that joins an existing cluster must first have received that cluster's map.
        if self._settings.joins_through:
            return bool(tier_map.members)
        return True

    def _is_rollback_unrepaired(self, tier_map: TierMap) -> bool:
        """Return whether the Raft log has lost versions, and the map has not skipped them yet."""
        # The repair changes `recovery_version`.
        return self.rollback is not None and self.rollback.since == tier_map.recovery_version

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
        """Compare another node's description of its cluster with our map, and note conflicts."""
        sender = event.info

        # Case 1: the sender is in our cluster. If its map is newer, our Raft log may have been
        # restored from an old backup. Only a working voter can check that.
        if sender.cluster_id == tier_map.cluster_id:
            can_start_check = is_voting and self._backup_check is None
            if can_start_check and self._is_ahead(sender, tier_map):
                committed = _CommittedVersion(
                    version=sender.version,
                    voters_since=sender.voters_since,
                    recovery=sender.recovery,
                    address=sender.address,
                    has_quorum=sender.has_quorum,
                )
                self._barriers_sent += 1
                barrier_id = f"{self._process_id}/check/{self._barriers_sent}"
                self._backup_check = _BackupCheck(committed, tier_map.voters_since, barrier_id)
            return []

        # Case 2: another cluster expects one of its members at our address. Keep the most credible
        # such claim. `tick` decides whether this node must exit.
        if sender.expects:
            previous = self._claim_on_our_address
            if previous is None or _credibility(sender) > _credibility(previous):
                self._claim_on_our_address = sender
            return []

        # Case 3: we tried to reach one of our members, and another cluster has answered.
        if are_different_clusters(tier_map.cluster_id, sender.cluster_id):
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
        """Finish the check of whether our Raft log was restored from an old backup.

        The check knows a map version that was committed in the past, and has appended a no-op (a
        barrier) to the log. An intact log has reached that version by the time the no-op is
        applied.
        """
        check = self._backup_check
        if check is None or not check.is_answered_by(result):
            return []
        self._backup_check = None

        # New voters begin a new log. The old log then lacks later versions, without being a backup.
        log_version = result.version
        if log_version is None or check.has_log_been_replaced(tier_map):
            return []

        committed = check.committed
        is_missing_versions = committed.version > log_version
        is_missing_new_voters = committed.voters_since > tier_map.voters_since
        if not is_missing_versions and not is_missing_new_voters:
            return []  # Our log is intact.

        # If the real cluster has gone on without this node, this node must exit.
        if is_missing_new_voters or committed.has_quorum:
            self._refuse(OLDER_COPY, committed.address)
            return []

        # Our log is the only one left. Setting `rollback` makes the map jump past the lost
        # versions, so that no version number is used twice.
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
        """Run the periodic checks of whether this node's data belongs to this cluster.

        ``is_caught_up`` says that the map is known to be current. A failed check makes the node
        exit.
        """
        # Does another cluster expect one of its members at our address?
        claim = self._claim_on_our_address
        if claim is not None and self._is_sure_of_cluster(tier_map, is_caught_up):
            self._exit_if_expected_elsewhere(claim, tier_map)
            self._claim_on_our_address = None

        # Were the values on our disk stored under another cluster's map, or a newer one?
        disk_map = self.map_of_disk_values
        if disk_map is not None and is_caught_up and self._is_map_reliable(tier_map, now):
            self._exit_if_values_do_not_fit(disk_map, tier_map)

        # Was our Raft log restored from an old backup?
        actions = self._advance_backup_check(now)

        if not is_caught_up:
            actions += self._log_wait_for_quorum(tier_map, now)
        return actions

    def _is_sure_of_cluster(self, tier_map: TierMap, is_caught_up: bool) -> bool:
        """Return whether this node knows its cluster, or knows that it has none yet."""
        if tier_map.cluster_id:
            return True

        # A node without a map may just be a member that lags. Only a sole voter that has read its
        # whole log can rule that out.
        return is_caught_up and self._settings.is_sole_voter(tier_map.raft_voters)

    def _exit_if_values_do_not_fit(self, disk_map: TierMap, tier_map: TierMap) -> None:
        """Decide whether this node must exit, because joining would erase the disk's values."""
        if tier_map.descends_from(disk_map):
            self.map_of_disk_values = None
        elif self.refusal is None:
            is_same_cluster = disk_map.cluster_id == tier_map.cluster_id
            template = NEWER_VALUES if is_same_cluster else FOREIGN_VALUES
            where = "--map" if self._settings.map else "--data"
            self.refusal = template.format(cold=self._settings.cold_directory, where=where)

    def _exit_if_expected_elsewhere(self, sender: ClusterInfo, tier_map: TierMap) -> None:
        """Decide whether to exit, because another cluster expects a member at our address.

        That happens if the data directory of that member was emptied or swapped. ``sender``
        describes the node that has told us so.
        """
        was_founded_by_us = process_of(sender.cluster_id) == self._process_id
        if was_founded_by_us:
            return  # The sender has merely learned of our new cluster before we did.

        # If this node has no cluster yet, it must not found a second one.
        has_no_cluster = not tier_map.cluster_id
        does_cluster_exist = sender.is_member or sender.cluster == self._settings.cluster
        if has_no_cluster and does_cluster_exist:
            self._refuse(NOT_FOUNDED, sender.address)
        elif self._must_yield_to_cluster_of(sender, tier_map):
            self._refuse(FOREIGN_CLUSTER, sender.address)

    def _must_yield_to_cluster_of(self, sender: ClusterInfo, tier_map: TierMap) -> bool:
        """Return whether the sender's cluster, and not ours, seems to be this node's real one."""
        # Only a different cluster with the same name can be mistaken for ours.
        has_our_name = sender.cluster == tier_map.cluster
        is_other_cluster = are_different_clusters(tier_map.cluster_id, sender.cluster_id)
        if not (has_our_name and is_other_cluster):
            return False
        if not sender.is_member:
            return False  # The sender has not joined that cluster, and may just have an old map.

        are_we_alone = len(tier_map.present) == 1
        if are_we_alone:
            return True

        # Leaving a cluster of several members needs more evidence, because a sender without a
        # quorum may be the remnant of an abandoned cluster.
        return sender.has_quorum and sender.expects == self._settings.id

    def _refuse(self, text: str, sender: str) -> None:
        """Set `refusal` from a message template. The coordinator then stops the node."""
        settings = self._settings
        self.refusal = text.format(
            address=settings.address, data=settings.data, node=settings.id, sender=sender
        )

    def _advance_backup_check(self, now: float) -> list[Action]:
        """Advance the check of whether our Raft log was restored from an old backup.

        The check commits a no-op (a barrier), whose result shows which map version the log has
        reached. This method requests that no-op, and gives up if it takes too long.
        """
        check = self._backup_check
        if check is None:
            return []
        if check.barrier_id is None:
            return []  # This check uses the barrier that every node commits when it starts.

        if check.asked_at is None:
            self._backup_check = check._replace(asked_at=now)
            return [AskBarrier(check.barrier_id)]

        # Do not wait forever, because a pending check keeps this node from joining. A new check
        # begins when a member next tells us of a newer map.
        has_timed_out = now > check.asked_at + BARRIER_TIMEOUT_S
        if has_timed_out:
            self._backup_check = None
        return []

    def _log_wait_for_quorum(self, tier_map: TierMap, now: float) -> list[Action]:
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
