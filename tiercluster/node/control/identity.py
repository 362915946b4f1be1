"""Which cluster a node belongs to: how it starts, and when it must not serve. Pure.

Every member saves its last tier map beside its Raft files. That map identifies the cluster and has
the addresses of the members, so `plan_start` can start a node from it alone.

A directory that was emptied, or put back from an older copy, cannot say so itself. Only the other
members can: they send a `ClusterInfo` to the address of every member that they miss. `Identity`
judges these messages (decision 0053):

    the receiver                                  what follows
    is about to found a cluster                   it exits
    belongs to another cluster                    it exits, if the sender's cluster outranks its own
    has an older copy of a log that lives on      it exits
    has the only log, which lacks versions        the cluster leaps past them, and is emptied

Times are monotonic seconds.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import ClusterInfo
from tiercluster.node.messages import ClusterHeard, SplitBrainDetected
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import (
    MAX_VOTERS,
    NO_STATE,
    MapState,
    NodeState,
    TierMap,
    Voters,
    are_strangers,
    listed,
    process_of,
)
from tiercluster.tiermap.raft import BarrierDone

from .actions import Action, AskBarrier, log
from .quorum import BARRIER_AGAIN_S

WAITING_S = 10.0  # without a current map, until the log says what to do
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
    "a new cluster there. To rejoin, start it with --join {sender}. To start a new cluster, stop "
    "the old one's nodes and empty {data}, or use another --listen"
)
STRANGER = (
    "{address} is the address of a member of the cluster at {sender}, but {data} belongs to "
    "another cluster. To rejoin, empty {data} and start this node with --join {sender}. To keep "
    "both clusters, use another --listen, or remove that member with `tiercluster node remove`"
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
    """Combine a node's flags with its directory. The directory wins where the two differ, because
    members and voters change while the flags stay the same.

    Raises:
        ValueError: The node must not start like this. The message says what to do.
    """
    if settings.map:  # the flag names the one map that counts
        return Start(settings)
    saved = _own_map(settings, found)
    if found.peers is not None:
        return Start(_with_stored_voters(settings, found, saved.map), saved)
    if others := [member for member in saved.map.present if member.id != settings.id]:
        # Without a log even a voter follows at first: with its flags it might found a cluster.
        others.sort(key=lambda member: not member.votes)
        join = settings.join or ",".join(member.address for member in others[:MAX_VOTERS])
        return Start(replace(settings, peers=(), join=join), saved)
    if found.damage and not (settings.join or settings.peers):
        raise ValueError(UNKNOWN_CLUSTER.format(damage=found.damage, data=settings.data))
    return Start(settings)


def _own_map(settings: NodeSettings, found: DataFound) -> MapState:
    """The saved map, if it is this node's. A node that joins under a new id has no use for it, nor
    has one that moves from etcd to Raft."""
    saved, data = found.saved.map, settings.data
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
    """The voters of the Raft directory count if they were changed at runtime, or if no --peer names
    any."""
    assert found.peers is not None
    if found.group:
        return replace(settings, peers=found.peers, join=settings.join if found.peers else "")
    if settings.peers and not saved.voters_since and list(dict(saved.raft_voters)) == [settings.id]:
        # The nodes that --peer names would form a second cluster, while this one ran on alone.
        peers = listed(dict(settings.peers))
        raise ValueError(OTHER_VOTERS.format(data=settings.data, node=settings.id, peers=peers))
    return replace(settings, peers=settings.peers or found.peers)


# --- what the other members say -------------------------------------------------------------------


class _Committed(NamedTuple):
    """A map that is known to have been committed, and the member that has it. ``has_quorum``: the
    voters of that member are alive."""

    version: int
    voters_since: int
    recovery: str
    address: str
    has_quorum: bool = False


class _Check(NamedTuple):
    """A barrier that tests whether the log has reached ``committed``. ``token``: empty if any
    barrier will do. ``voters_since``: of this node's map when the barrier was asked for."""

    committed: _Committed
    voters_since: int
    token: str = ""
    asked_at: float = 0.0


class Identity:
    """Keeps a node from serving beside the cluster that expects it at its address.

    Attributes:
        refusal: Why this node must exit, and what to do; empty while it may run.
        rollback: Set once the cluster's log has proved to lack committed versions.
        strangers: The members at whose address another cluster has answered, since they last
            joined.
    """

    def __init__(self, settings: NodeSettings, token: str, saved: TierMap, now: float) -> None:
        self._settings, self._token, self._started_at = settings, token, now
        self._sender: ClusterInfo | None = None  # expects a member here; not judged yet
        self._check: _Check | None = None
        if saved.members:
            own = _Committed(saved.version, saved.voters_since, saved.recovery, settings.address)
            self._check = _Check(own, saved.voters_since)
        self._barriers = 0
        self._log_at = now + WAITING_S
        self._met_as: dict[str, str] = {}  # the incarnation of each of `strangers`
        self.refusal = ""
        self.rollback: SplitBrainDetected | None = None

    @property
    def strangers(self) -> tuple[str, ...]:
        return tuple(sorted(self._met_as))

    def allows_join(self, tier_map: TierMap, now: float) -> bool:
        """False while it is open whether this node's log is the cluster's. The only voter needs
        nobody in order to serve, so it first gives the other members time to find it. A follower
        must not found the cluster in its place."""
        if self._check or (self.rollback and self.rollback.since == tier_map.recovered_in):
            return False
        if self._is_sole_voter(tier_map):
            return now >= self._started_at + self._settings.discovery_wait_s
        return bool(tier_map.members) or not self._settings.joins_through

    def _is_sole_voter(self, tier_map: TierMap) -> bool:
        voters = tier_map.raft_voters or self._settings.voters
        return [node for node, _ in voters] == [self._settings.id]

    def use_map(self, tier_map: TierMap) -> None:
        """Forget the strangers whose member has joined again, or was removed."""
        self._met_as = {
            node: incarnation
            for node, incarnation in self._met_as.items()
            if (member := tier_map.member(node))
            and member.incarnation == incarnation
            and member.state is not NodeState.LEFT
        }

    def heard(self, event: ClusterHeard, tier_map: TierMap, is_voting: bool) -> list[Action]:
        """Take the `ClusterInfo` of another node. ``is_voting``: this node's own Raft worker has a
        quorum."""
        info = event.info
        if tier_map.founded == info.founded:
            if is_voting and self._check is None and self._is_ahead(info, tier_map):
                seen = _Committed(
                    info.version, info.voters_since, info.recovery, info.address, info.has_quorum
                )
                self._check = _Check(seen, tier_map.voters_since, self._next_token())
        elif info.expects:
            self._sender = max(self._sender or info, info, key=_rank)
        elif are_strangers(tier_map.founded, info.founded):
            return self._stranger_answered(event.member, tier_map)
        return []

    @staticmethod
    def _is_ahead(info: ClusterInfo, tier_map: TierMap) -> bool:
        """Histories that a recovery has separated are left to `tiermap.History`. A higher version
        under earlier voters is that of an older copy that has run on by itself."""
        is_newer = (info.voters_since, info.version) > (tier_map.voters_since, tier_map.version)
        return is_newer and info.recovery == tier_map.recovery

    def _next_token(self) -> str:
        self._barriers += 1
        return f"{self._token}/check/{self._barriers}"

    def _stranger_answered(self, node: str, tier_map: TierMap) -> list[Action]:
        member = tier_map.member(node)
        if member is None or member.state is NodeState.LEFT or node in self._met_as:
            return []
        self._met_as[node] = member.incarnation
        return [log("critical", "stranger_met", member=node, address=member.address)]

    def barrier_done(self, done: BarrierDone, tier_map: TierMap) -> list[Action]:
        """A barrier sees every version that was committed before it was asked for. If it has not
        seen one, the voters' files were put back from an older copy."""
        check = self._check
        if check is None or not done.ok or check.token not in ("", done.token):
            return []
        self._check, committed = None, check.committed
        # A log that has just ended is behind for a good reason: the next voters have gone on.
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
        """Judge the last sender, and return the barrier or the log line that is due."""
        # A node without a map may be a member that lags. Only the sole voter can be sure that its
        # log is empty, once it has caught up with that.
        is_known = bool(tier_map.founded) or (is_caught_up and self._is_sole_voter(tier_map))
        if self._sender is not None and is_known:
            self._judge(self._sender, tier_map)
            self._sender = None
        return self._ask_barrier(now) + ([] if is_caught_up else self._log_wait(tier_map, now))

    def _judge(self, sender: ClusterInfo, tier_map: TierMap) -> None:
        """A sender that has not joined may have an old map, and one without a quorum may be the
        remnant of a cluster that was given up. Neither may end a cluster of several nodes. Nor may
        any sender end a cluster that is evidently another one: by its name, or by its members."""
        is_alone, is_namesake = len(tier_map.present) == 1, sender.expects == self._settings.id
        is_outranked = sender.is_member and sender.cluster == tier_map.cluster
        is_outranked &= is_alone or (sender.has_quorum and is_namesake)
        if process_of(sender.founded) == self._token:  # it has seen this node's join first
            return
        if not tier_map.founded and (sender.is_member or sender.cluster == self._settings.cluster):
            self._refuse(NOT_FOUNDED, sender.address)
        elif is_outranked and are_strangers(tier_map.founded, sender.founded):
            self._refuse(STRANGER, sender.address)

    def _refuse(self, text: str, sender: str) -> None:
        settings = self._settings
        self.refusal = text.format(address=settings.address, data=settings.data, sender=sender)

    def _ask_barrier(self, now: float) -> list[Action]:
        check = self._check
        if check is None or not check.token:
            return []
        if not check.asked_at:
            self._check = check._replace(asked_at=now)
            return [AskBarrier(check.token)]
        if now > check.asked_at + BARRIER_AGAIN_S:  # the sender repeats what it knows
            self._check = None
        return []

    def _log_wait(self, tier_map: TierMap, now: float) -> list[Action]:
        voters = tier_map.raft_voters or self._settings.peers
        if now < self._log_at or not voters:
            return []
        self._log_at = now + LOG_EACH_S
        text = WAITING if tier_map.raft_voters else WAITING_AS_NEW
        remedy = text.format(voters=listed(dict(voters), MAX_VOTERS))
        return [log("warning", "waits_for_quorum", remedy=remedy)]


def _rank(info: ClusterInfo) -> tuple[bool, bool]:
    return info.is_member, info.has_quorum
