"""The values of the tier map: the state of members and tiers that the cluster agrees on.

All of them are frozen and plain, so they cross threads, sockets and snapshots unchanged. Their
annotations carry their limits, which `encoding` enforces.

Health of a tier (proposed by its own node, from evidence):

    UP --TierFailed--> DOWN --TierRecovering--> RECOVERING --TierRecovered--> UP
                         ^------TierFailed----------+

Admin state of a tier (the operator's intent; a probe never changes it):

    IN --Drain--> DRAINING --Drained--> OUT --Restore--> IN (with health RECOVERING)
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Generic, TypeVar, cast

from tiercluster.common.codec import Range, Size

MAX_MEMBERS = 1024  # including LEFT ones; the one that left first makes room for a new one
MAX_VOTERS = 7  # each change of the map waits for a majority of them
MAX_GRANTORS = 5  # on etcd; every member pings each of them
MAX_EVENTS = 1000
MAX_OUTCOMES = 1024
MAX_NODE_ID_CHARS = 64
MAX_ID_BYTES = 128  # command ids, incarnations, proposers, cluster ids
MAX_ADDRESS_BYTES = 255
MAX_REASON_BYTES = 512
MAX_EVIDENCE_ITEMS = 16
MAX_EVIDENCE_BYTES = 1024  # all keys and values of one Evidence together
MAX_COUNT = 2**62  # versions and generations; far below CBOR's bignums
MAX_SPLIT_BRAIN_VERSION = 2**22  # half of what the version of an entry has room for
MIN_WEIGHT = 1e-3
MAX_WEIGHT = 1e6
MAX_REPLICAS = 3

DEFAULT_MAX_UNAVAILABLE = 1 / 3
DEFAULT_REPLICAS = 2
MIN_MEMBERS_FOR_COPIES = 3  # members
ON_ETCD = "etcd"  # in place of the consensus port, if the map is kept there
FORCED = "drain forced"  # reason of a DRAINING tier that waits for no other copies
FORCED_RECONFIGURATION_GAP = (
    10_000  # versions, at a recovery: more than the lost voters can have decided unseen
)
CLUSTER = "cluster"  # in place of a node, in the events of a stop and a start of all
STOPPED = "stopped"  # reason of a member that is DOWN after a clean stop
REMOVED_BY_FORCE = "removed while UP"  # so begins the reason of one that may have had a lease

T = TypeVar("T")

_NODE_ID = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{MAX_NODE_ID_CHARS - 1}}}", re.ASCII)
_DOMAIN = re.compile(rf"[A-Za-z0-9._-]{{0,{MAX_ID_BYTES}}}", re.ASCII)


# --- The types of fields, with their limits -------------------------------------------------------


def check_node_id(text: str) -> None:
    """ValueError unless a node may have this id."""
    if not _NODE_ID.fullmatch(text):
        raise ValueError(
            f"{text[:80]!r} is not a node id: 1 to {MAX_NODE_ID_CHARS} letters, digits, . _ -"
        )


def check_domain_name(text: str) -> None:
    """ValueError unless a host or a zone may have this name. It may be empty."""
    if not _DOMAIN.fullmatch(text):
        raise ValueError(
            f"{text[:80]!r} is not a name: up to {MAX_ID_BYTES} letters, digits, . _ -"
        )


def _check_evidence(facts: Evidence) -> None:
    if sum(_fact_bytes(*fact) for fact in facts) > MAX_EVIDENCE_BYTES:
        raise ValueError(f"evidence larger than {MAX_EVIDENCE_BYTES} bytes")
    for key, value in facts:
        if not isinstance(value, str) and abs(value) > MAX_COUNT:
            raise ValueError(f"evidence {key[:80]!r} is too large a number")


NodeId = Annotated[str, check_node_id]
NodeIds = Annotated[tuple[NodeId, ...], Size(MAX_MEMBERS)]
Id = Annotated[str, Size(MAX_ID_BYTES, least=1)]
Name = Annotated[str, Size(MAX_ID_BYTES)]  # like an id, but it may be empty
DomainName = Annotated[str, check_domain_name]  # of a host or a zone
StateName = Annotated[str, Size(16)]
Address = Annotated[str, Size(MAX_ADDRESS_BYTES)]
Reason = Annotated[str, Size(MAX_REASON_BYTES)]
Port = Annotated[int, Range(0, 2**16 - 1)]
Count = Annotated[int, Range(0, MAX_COUNT)]
Replicas = Annotated[int, Range(0, MAX_REPLICAS)]
WallTime = Annotated[float, Range(-MAX_COUNT, MAX_COUNT)]  # seconds
Weight = Annotated[float, Range(MIN_WEIGHT, MAX_WEIGHT)]
Share = Annotated[float, Range(0, 1)]
DomainNumber = Annotated[int, Range(0, MAX_MEMBERS)]
Place = tuple[NodeId, Weight, DomainNumber, DomainNumber]  # in a ring; then its zone and its host
Places = Annotated[tuple[Place, ...], Size(MAX_MEMBERS)]  # sorted
Voters = Annotated[tuple[tuple[NodeId, Address], ...], Size(MAX_MEMBERS)]  # with Raft ports, sorted
Fact = tuple[str, str | int | float | bool]
Evidence = Annotated[tuple[Fact, ...], Size(MAX_EVIDENCE_ITEMS), _check_evidence]


def brief(text: str, limit: int = MAX_REASON_BYTES) -> str:
    """``text`` truncated to ``limit`` bytes of UTF-8; ends in an ellipsis if it was too long."""
    raw = text.encode("utf-8", "replace")
    if len(raw) <= limit:
        return raw.decode()
    return raw[: limit - 3].decode("utf-8", "ignore") + "…"


def listed(names: Iterable[str], most: int = 3, between: str = ", ") -> str:
    """The first of these, and how many more there are."""
    names = list(names)
    more = [f"and {len(names) - most} more"] if len(names) > most else []
    return between.join([*names[:most], *more])


def evidence(**facts: str | int | float) -> Evidence:
    """Facts as evidence within its limits: long strings are truncated, infinite or oversized
    numbers become strings, and facts beyond the limits are dropped."""
    kept: list[Fact] = []
    room = MAX_EVIDENCE_BYTES
    for key, value in list(facts.items())[:MAX_EVIDENCE_ITEMS]:
        fact = (brief(key, 64), _fitting(value))
        room -= _fact_bytes(*fact)
        if room < 0:
            break
        kept.append(fact)
    return tuple(kept)


def _fact_bytes(key: str, value: str | int | float) -> int:
    """The bytes that one fact counts against MAX_EVIDENCE_BYTES."""
    return len(key.encode()) + (len(value.encode()) if isinstance(value, str) else 9)


def _fitting(value: str | int | float) -> str | int | float:
    if isinstance(value, str):
        return brief(value, 256)
    return value if math.isfinite(value) and abs(value) <= MAX_COUNT else brief(str(value), 32)


# --- Tiers ----------------------------------------------------------------------------------------


class Tier(StrEnum):
    """The three tiers of a node, from the fastest to the largest."""

    HOT = "hot"
    WARM = "warm"
    COLD = "cold"


TIERS: tuple[Tier, ...] = (Tier.HOT, Tier.WARM, Tier.COLD)


class Health(StrEnum):
    UP = "UP"
    DOWN = "DOWN"
    RECOVERING = "RECOVERING"


class AdminState(StrEnum):
    IN = "IN"
    DRAINING = "DRAINING"
    OUT = "OUT"


class NodeState(StrEnum):
    UP = "UP"
    DOWN = "DOWN"
    LEFT = "LEFT"


class MemberState(StrEnum):
    """Where a member is in its lifecycle. The first five states divide `NodeState.UP`.
    `lifecycle.py` has the diagram and the table of transitions.

    Attributes:
        BACKFILLING: Receives copies of the slots that it will hold, and owns no slot yet.
        SERVING: Owns and replicates slots.
        LEAVING: Is stopping or being drained, and serves until other members have its entries.
        HANDED_OVER: Has given up its slots in a planned exit, and holds none.
        NO_TIER: Holds no slots, because each of its tiers has failed or is drained.
        DOWN: Has stopped or was reported unreachable. Keeps its place in the ring.
        LEFT: Was removed by an operator, and may not join until it is restored.
    """

    BACKFILLING = "BACKFILLING"
    SERVING = "SERVING"
    LEAVING = "LEAVING"
    HANDED_OVER = "HANDED_OVER"
    NO_TIER = "NO_TIER"
    DOWN = "DOWN"
    LEFT = "LEFT"


_OWNING = MemberState.SERVING, MemberState.LEAVING
_HOLDING = (*_OWNING, MemberState.BACKFILLING)


class TierState(StrEnum):
    """Health and admin state in one word, for display."""

    UP = "UP"
    DRAINING = "DRAINING"
    DRAINED = "DRAINED"
    DOWN = "DOWN"
    RECOVERING = "RECOVERING"


@dataclass(frozen=True, slots=True, order=True)
class TierRef:
    """One tier of one node, written ``n2/cold``."""

    node: NodeId
    tier: Tier

    def __str__(self) -> str:
        return f"{self.node}/{self.tier}"

    @classmethod
    def parse(cls, text: str) -> TierRef:
        """Parse ``n2/cold``; ValueError says what is wrong with any other text."""
        node, slash, tier = text.partition("/")
        if not node or not slash or tier not in {t.value for t in TIERS}:
            raise ValueError(f"{text!r} is not a tier: expected NODE/hot, NODE/warm or NODE/cold")
        return cls(node, Tier(tier))


@dataclass(frozen=True, slots=True)
class TierRecord:
    """One tier as the cluster sees it; a new ``generation`` hides its entries from before an
    outage."""

    tier: Tier
    health: Health = Health.UP
    admin: AdminState = AdminState.IN
    generation: Count = 1
    suspect: bool = False  # its DOWN was refused by the guard
    reason: Reason = ""
    by: Name = ""  # proposer of the last change
    since_version: Count = 0
    evidence: Evidence = ()

    @property
    def is_usable(self) -> bool:
        """Whether new work may be placed here (if its node is UP)."""
        return self.health is Health.UP and self.admin is AdminState.IN

    @property
    def is_readable(self) -> bool:
        """Whether its entries may be read (if its node is UP)."""
        return self.health is Health.UP and self.admin is not AdminState.OUT

    @property
    def state(self) -> TierState:
        match self.admin, self.health:
            case AdminState.OUT, _:
                return TierState.DRAINED
            case AdminState.DRAINING, _:
                return TierState.DRAINING
            case _, Health.DOWN:
                return TierState.DOWN
            case _, Health.RECOVERING:
                return TierState.RECOVERING
            case _:
                return TierState.UP


# --- Members --------------------------------------------------------------------------------------


def process_of(incarnation: str) -> str:
    """The process part of an incarnation, the same for all incarnations of one process."""
    return incarnation.partition("#")[0]


def first_shard_of(node: str) -> str:
    """``n1`` for ``n1.3``, by the ids that `start --shards` gives; any other id as it is."""
    first, _, number = node.rpartition(".")
    return first if first and number.isdigit() else node


def _check_tiers(records: tuple[TierRecord, ...]) -> None:
    if tuple([record.tier for record in records]) != TIERS:
        raise ValueError("a member needs the three tiers in their order")


TierRecords = Annotated[tuple[TierRecord, ...], Size(len(TIERS)), _check_tiers]


@dataclass(frozen=True, slots=True)
class Member:
    """One node: its addresses, its state, and its three tiers in the order of TIERS."""

    id: NodeId
    address: Address  # host:port that clients and members connect to
    raft: Address = ""  # host:port of its consensus port, or ON_ETCD; empty for a follower
    weight: Weight = 1.0
    state: NodeState = NodeState.UP
    incarnation: Name = ""  # unique for each start and each rejoin
    unreachable_by: NodeIds = ()  # observers that report it unreachable, sorted
    lost_by: NodeIds = ()  # the subset that reports it ``lost``
    reason: Reason = ""
    since_version: Count = 0
    tiers: TierRecords = tuple(TierRecord(t) for t in TIERS)
    backfilling: bool = False  # it receives copies of its future keys, and owns nothing yet
    out_of_sync: NodeIds = ()  # owners whose writes do not reach it, sorted
    out_of_sync_version: Count = 0  # the last version that added one
    handed_over: bool = False  # after a planned exit: it no longer owns or replicates keys
    catching_up: NodeIds = ()  # owners that it was apart from, and whose entries it still lacks
    host: DomainName = ""  # its machine; empty: one of its own
    zone: DomainName = ""  # the hosts that may fail together with its own; empty: not known
    redis_port: Port = 0  # for Redis Cluster clients, at the host of ``address``; 0: none
    stopping: bool = False  # it is UP, and was asked to stop
    disk_of: Name = ""  # the incarnation whose closed disk is still valid (`ClusterStop`)
    grants_leases: bool = False  # on etcd: it is one of `TierMap.grantors`
    emptied_in: Count = 0  # the last version in which it had to begin without what it held before

    def tier(self, tier: Tier) -> TierRecord:
        return self.tiers[TIERS.index(tier)]

    @property
    def process(self) -> str:
        """The process that joined: its incarnations are ``process#1``, ``process#2``, ..."""
        return process_of(self.incarnation)

    @property
    def machine(self) -> str:
        """Equal for the members of one machine: ``host h1``, or ``node n1`` without a host."""
        return f"host {self.host}" if self.host else f"node {self.id}"

    @property
    def domain(self) -> str:
        """Equal for members that may fail together: ``zone a``, or `machine` without a zone."""
        return f"zone {self.zone}" if self.zone else self.machine

    @property
    def first_shard(self) -> str:
        """Judged by its id alone; see `TierMap.started_as`."""
        return first_shard_of(self.id) if self.host else self.id

    @property
    def votes(self) -> bool:
        """Whether it is a Raft voter."""
        return self.raft not in ("", ON_ETCD)

    @property
    def changed_in(self) -> int:
        """The last version that changed its incarnation, state or tiers, or cut it off from an
        owner."""
        return max(
            self.since_version, self.out_of_sync_version, *(t.since_version for t in self.tiers)
        )

    @property
    def lifecycle(self) -> MemberState:
        """The member's named state, derived from its stored fields and its tiers."""
        if self.state is not NodeState.UP:
            return MemberState.DOWN if self.state is NodeState.DOWN else MemberState.LEFT
        if self.handed_over:
            return MemberState.HANDED_OVER
        has_usable = self.has_usable
        if not has_usable and not any(t.is_readable for t in self.tiers):
            return MemberState.NO_TIER
        if self.backfilling:
            return MemberState.BACKFILLING
        return MemberState.SERVING if has_usable and not self.stopping else MemberState.LEAVING

    @property
    def has_tier(self) -> bool:
        """Whether it can hold entries: UP with at least one readable tier."""
        return self.lifecycle in _HOLDING

    @property
    def is_going(self) -> bool:
        """Whether all its tiers are being drained: it serves until other nodes have its keys."""
        return self.has_tier and not self.has_usable

    @property
    def is_leaving(self) -> bool:
        """Whether it serves only until it has handed over its keys."""
        return self.lifecycle is MemberState.LEAVING

    @property
    def has_usable(self) -> bool:
        return any(t.is_usable for t in self.tiers)

    @property
    def serves(self) -> bool:
        """Whether it may own keys: it can hold entries, and its backfill is complete."""
        return self.lifecycle in _OWNING

    @property
    def is_backfilling(self) -> bool:
        """Whether it is receiving copies of the keys that it will own."""
        return self.backfilling and self.lifecycle is MemberState.BACKFILLING


def _check_order(members: tuple[Member, ...]) -> None:
    """Routing and deltas rely on it."""
    ids = [member.id for member in members]
    if ids != sorted(set(ids)):
        raise ValueError("members are not in the order of their ids")


Members = Annotated[tuple[Member, ...], Size(MAX_MEMBERS), _check_order]


def places_of(members: Sequence[Member]) -> Places:
    """The members as a ring. Their zones and hosts are numbered, because only who shares one
    matters: no key moves when a container or a machine gets another name. A host that is in no
    zone counts as one. All numbers are 0 if no two members are closer than any other two."""
    known = {m.host: m.domain for m in members if m.host and m.zone}
    zones = [m.domain if m.zone else known.get(m.host, m.domain) for m in members]
    hosts = [f"{zone}/{m.machine}" for zone, m in zip(zones, members, strict=True)]
    if {len(set(zones)), len(set(hosts))} <= {1, len(members)}:
        return _without_domains(members)
    numbered = zip(members, _numbers(zones), _numbers(hosts), strict=True)
    return tuple([(m.id, m.weight, zone, host) for m, zone, host in numbered])


def _without_domains(members: Sequence[Member]) -> Places:
    return tuple([(m.id, m.weight, 0, 0) for m in members])


def _numbers(names: list[str]) -> list[int]:
    numbers: dict[str, int] = {}
    return [numbers.setdefault(name, len(numbers)) for name in names]


# --- The map --------------------------------------------------------------------------------------


def are_strangers(founded: str, other: str) -> bool:
    """Whether two maps, given by `TierMap.founded`, are of different clusters. A map that nobody
    has joined may become any."""
    return bool(founded and other) and founded != other


def half_of(grantors: int) -> int:
    """The fewest observers that include one of every majority."""
    return (grantors + 1) // 2


@dataclass(frozen=True, slots=True)
class VoterChange:
    """A change that was asked for in version ``since`` and waits for the resulting voters: ``node``
    is to vote at ``raft``, or to lose its vote (""). ``ready``: the incarnations that have shown
    that they can vote, sorted. All fields are empty while no change waits."""

    since: Count = 0
    node: Name = ""
    raft: Address = ""
    ready: Annotated[tuple[Id, ...], Size(MAX_MEMBERS)] = ()

    @property
    def learner(self) -> str:
        """The node that is to get a vote, if any."""
        return self.node if self.raft else ""


NO_CHANGE = VoterChange()


@dataclass(frozen=True, slots=True)
class Saved:
    """How many entries a member has saved at a stop of the cluster, and how many it could not."""

    node: NodeId
    incarnation: Id
    entries: Count
    lost: Count


@dataclass(frozen=True, slots=True)
class ClusterStop:
    """From version ``since`` until the cluster resumes, nobody serves and no slot changes its
    holders. ``ordered``: the last version in which an operator asked for it. ``saved``: the last
    report of each member, sorted. All fields are empty while the cluster runs."""

    since: Count = 0
    ordered: Count = 0
    saved: Annotated[tuple[Saved, ...], Size(MAX_MEMBERS)] = ()

    def report_of(self, member: Member) -> Saved | None:
        return next((one for one in self.saved if one.incarnation == member.incarnation), None)


NO_STOP = ClusterStop()


@dataclass(frozen=True, slots=True)
class History:
    """Where a map comes from; the fields are those of TierMap. A recovery does not end the log that
    it gives up, so one cluster may have several histories, whose versions overlap."""

    recovered_in: int
    recovery: str
    version: int

    def gives_way_to(self, other: History) -> bool:
        """Whether the other has leapt past all of this one, so that every node and client takes its
        maps for newer. That holds for all earlier maps of its own."""
        return (
            other.recovered_in > self.version
            and other.recovered_in >= self.recovered_in + FORCED_RECONFIGURATION_GAP
        )

    def must_resolve_split_brain(self, other: History) -> bool:
        """Whether the two are rivals, and this is the one that has to leap past the other."""
        is_later = (self.recovered_in, self.recovery) > (other.recovered_in, other.recovery)
        return is_later and not other.gives_way_to(self)


class _Kept(Generic[T]):
    """A property that each map computes once. Before Python 3.12, `functools.cached_property` takes
    a lock, which a client's forked child may inherit in the locked state."""

    def __init__(self, compute: Callable[[TierMap], T]) -> None:
        self._compute, self.__doc__ = compute, compute.__doc__

    def __get__(self, tier_map: TierMap | None, owner: type) -> T:
        if tier_map is None:
            return cast(T, self)
        value = vars(tier_map)[self._compute.__name__] = self._compute(tier_map)
        return value


@dataclass(frozen=True)  # no slots, for `_Kept`
class TierMap:
    """The state that the cluster has agreed on, at one version.

    ``cluster`` is the configured name. ``founded`` is the incarnation of the first node that ever
    joined. It distinguishes clusters of the same name, such as one whose nodes were wiped and set
    up again. ``ring_version`` is the last version that changed who may own keys (the serving
    members, their weights or incarnations). ``displaced_in`` is the last that may have taken a slot
    from a member that went on serving.

    ``max_unavailable`` is the guard's limit, ``replicas`` the number of nodes that hold each entry
    (0 until a node joins). Both come from the first node that joined, so they cannot differ between
    members.

    ``voters_since``: the version that set the current voters (the members with a Raft address); 0
    while the configured voters are in force. ``first_voters``: those, until they are changed.
    ``recovered_in``: the last version that RecoverVoters or ResolveSplitBrain made, at least
    FORCED_RECONFIGURATION_GAP above the one before it. ``recovery``: the id of that command.

    ``old_ring``: after members have joined or left for good, or changed their weights or domains,
    keys are still placed by this ring until all members have their entries; empty otherwise.
    """

    cluster: Name = ""
    version: Count = 0
    ring_version: Count = 0
    members: Members = ()
    digest: Name = ""  # chain over all effective commands, hex
    max_unavailable: Share = DEFAULT_MAX_UNAVAILABLE  # share of the tiers of a class, 0 to 1
    founded: Name = ""
    replicas: Replicas = 0
    old_ring: Places = ()
    voters_since: Count = 0
    first_voters: Voters = ()
    voter_change: VoterChange = NO_CHANGE
    recovered_in: Count = 0
    recovery: Name = ""
    stop: ClusterStop = NO_STOP
    displaced_in: Count = 0

    @property
    def is_stopped(self) -> bool:
        return self.stop.since > 0

    @_Kept
    def up(self) -> tuple[Member, ...]:
        return tuple([m for m in self.members if m.state is NodeState.UP])

    def is_back(self, member: Member) -> bool:
        """Whether the member has joined since the cluster stopped, and is not stopping again."""
        is_new = member.state is NodeState.UP and member.since_version > self.stop.since
        return is_new and not member.stopping

    @property
    def awaited(self) -> tuple[str, ...]:
        """The members of a stopped cluster whose disks are valid, and that are not back."""
        members = self.members if self.is_stopped else ()
        return tuple([m.id for m in members if m.disk_of and not self.is_back(m)])

    @property
    def why_stopped(self) -> str:
        """What a stopped cluster is doing, as a sentence."""
        if not any(map(self.is_back, self.members)):
            return "the cluster is stopping" if self.up else "the cluster is stopped"
        names = listed(self.awaited, 5)
        return "the cluster is starting" + (f", waiting for {names}" if names else "")

    @_Kept
    def copies(self) -> int:
        """How many nodes hold each entry, including its owner. It is one in a cluster of fewer than
        three: one node of two cannot know whether it is the only one left."""
        is_enough = len(self.present) >= MIN_MEMBERS_FOR_COPIES
        return self.replicas if self.replicas and is_enough else 1

    @property
    def may_have_copies(self) -> bool:
        """Whether another member may have, or have had, a copy of an entry."""
        return len(self.members) > 1

    @_Kept
    def is_replicating(self) -> bool:
        """Whether slots may have replicas now. Without others, a slot has those to which it is
        about to move."""
        is_moving = bool(self.old_ring) or any(
            m.lifecycle in (MemberState.BACKFILLING, MemberState.LEAVING) for m in self.members
        )
        return self.copies > 1 or is_moving

    @_Kept
    def present(self) -> tuple[Member, ...]:
        """The members that have not LEFT, UP or not."""
        return tuple([m for m in self.members if m.state is not NodeState.LEFT])

    @_Kept
    def voters(self) -> tuple[Member, ...]:
        """The voting members, UP or not. Excludes configured voters that never joined."""
        return tuple([m for m in self.members if m.votes])

    @property
    def next_voters(self) -> tuple[Member, ...]:
        """The members that vote once `voter_change` has taken effect."""
        node, raft = self.voter_change.node, self.voter_change.raft
        return tuple([m for m in self.members if (raft if m.id == node else m.votes)])

    def is_ready_to_vote(self, member: Member) -> bool:
        """Whether the member has shown that it can vote after `voter_change`."""
        return member.state is NodeState.UP and member.incarnation in self.voter_change.ready

    @_Kept
    def raft_voters(self) -> Voters:
        """All that Raft counts, joined or not. Empty until a voter has joined, and on etcd."""
        if not self.voters_since and not self.first_voters:
            return ()
        return tuple(
            sorted((dict(self.first_voters) | {m.id: m.raft for m in self.voters}).items())
        )

    @_Kept
    def grantors(self) -> tuple[str, ...]:
        """The nodes that grant leases and report silent members, UP or not: the voters, or on etcd
        a few members in their place. All members, in a map that names neither."""
        voters = [node for node, _ in self.raft_voters]
        named = voters or [m.id for m in self.members if m.votes or m.grants_leases]
        return tuple(named or [m.id for m in self.present])

    @_Kept
    def serving(self) -> tuple[Member, ...]:
        """The members that may own keys."""
        return tuple([m for m in self.members if m.serves])

    @_Kept
    def new_ring(self) -> Places:
        """The members that have not LEFT, with their weights and, if there are copies to spread,
        their domains. Keys are placed among them as soon as all have received their entries."""
        return (places_of if self.copies > 1 else _without_domains)(self.present)

    @property
    def ring(self) -> Places:
        """The nodes among which keys are placed now, with their weights and domains."""
        return self.old_ring or self.new_ring

    @property
    def identity(self) -> tuple[str, str]:
        """Identifies the cluster; versions of different clusters cannot be compared."""
        return self.cluster, self.founded

    @property
    def history(self) -> History:
        return History(self.recovered_in, self.recovery, self.version)

    @_Kept
    def is_on_etcd(self) -> bool:
        """Whether the map is kept in etcd: no majority of members is needed to change it."""
        return any(m.raft == ON_ETCD for m in self.members)

    def follows(self, earlier: TierMap) -> bool:
        """Whether there is no map between the two."""
        step = self.version - earlier.version
        return step <= 1 or (
            step == FORCED_RECONFIGURATION_GAP and self.version == self.recovered_in
        )

    def started_as(self) -> dict[str, str]:
        """For each member, the id that was given to `start`: the same for all shards of a node. An
        id like 10.0.0.2 only looks like that of a shard."""
        hosts = {m.id: m.host for m in self.members}
        return {
            m.id: m.first_shard if hosts.get(m.first_shard) == m.host else m.id
            for m in self.members
        }

    def leaves_slots_with(self, node: str, earlier: TierMap) -> bool:
        """Whether ``node``, unless it was emptied since, has held its slots of the earlier map in
        all maps up to this one. Then no write was acknowledged without it."""
        was = earlier.member(node)
        return was is not None and was.serves and 0 < self.displaced_in <= earlier.version

    def member(self, node: str) -> Member | None:
        return self._by_id.get(node)

    @_Kept
    def _by_id(self) -> dict[str, Member]:
        return {m.id: m for m in self.members}

    def record(self, ref: TierRef) -> TierRecord | None:
        member = self.member(ref.node)
        return member.tier(ref.tier) if member else None

    def refs(self) -> Iterator[tuple[TierRef, TierRecord]]:
        for member in self.members:
            for record in member.tiers:
                yield TierRef(member.id, record.tier), record


# --- The state machine's state --------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Event:
    """A committed change of the tier map, as printed by ``tiercluster events``.

    Attributes:
        version: The version of the tier map that the change produced.
        time: When it was proposed, in seconds since the epoch, by the proposer's clock. For
            information only; order events by ``version``.
        ref: The node or tier that changed, such as ``"n2"`` or ``"n2/cold"``.
        from_state: The state before the change.
        to_state: The state after the change.
        by: Who proposed the change.
        reason: Why it was proposed.
        evidence: The observations that support the reason.
    """

    version: Count
    time: WallTime  # the proposer's wall clock, seconds; evidence only
    ref: Name
    from_state: StateName
    to_state: StateName
    by: Name
    reason: Reason
    evidence: Evidence = ()


class OutcomeCode(StrEnum):
    DONE = "done"  # applied, the map changed
    NOOP = "noop"  # already in that state
    STALE = "stale"  # its condition no longer holds; nothing changed
    REFUSED = "refused"  # by the guard
    UNKNOWN = "unknown"  # no such node or tier


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one command, read from the applied state."""

    command_id: Id
    code: OutcomeCode
    reason: Reason
    version: Count


@dataclass(frozen=True, slots=True)
class MapState:
    """The content of the state machine and of a snapshot: the map, the last events and the outcomes
    of the last commands (both bounded, oldest first)."""

    map: TierMap = TierMap()
    events: Annotated[tuple[Event, ...], Size(MAX_EVENTS)] = ()
    outcomes: Annotated[tuple[Outcome, ...], Size(MAX_OUTCOMES)] = ()


NO_STATE = MapState()  # of a node that has no cluster yet
