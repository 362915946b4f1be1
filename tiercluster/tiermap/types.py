"""Defines the tier map: the cluster's agreed record of its members and their storage tiers.

All types here are frozen and plain, so they cross threads, sockets and snapshots unchanged. Their
annotations carry their limits, which `encoding` enforces.

Health of a tier (proposed by its own node, from evidence):

    UP --TierFailed--> DOWN --TierRecovering--> RECOVERING --TierRecovered--> UP
                         ^------TierFailed----------+

Admin state of a tier (the operator's intent; a probe never changes it):

    IN --Drain--> DRAINING --Drained--> OUT --Restore--> IN (with health RECOVERING)

Whether a member's disk counts as one of a slot's copies (docs/design/failover.md#dead-disks):

    included --DiskExcluded, or a drain of cold--> excluded --DiskIncluded--> included

docs/internals/protocol.md compares the version stamps.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from typing import Annotated, NamedTuple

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
MIN_WEIGHT = 1e-7  # negligible beside the default weight of the smallest disk
MAX_WEIGHT = 1e6
MAX_REPLICAS = 3
MAX_QUOTAS = 100
MAX_SLOTS = 1024  # the total number of slots

DEFAULT_MAX_UNAVAILABLE = 1 / 3
DEFAULT_REPLICAS = 2
MIN_MEMBERS_FOR_COPIES = 3  # a smaller cluster keeps one copy of each entry
ON_ETCD = "etcd"  # in place of the consensus port, if the map is kept there
READ_ONLY = "its disk is read-only"  # in place of the reason of such a tier
FORCED_RECONFIGURATION_GAP = 10_000  # more versions than lost voters can have committed unseen
CLUSTER = "cluster"  # in place of a node, in the events of a cluster stop and resumption
LOST = "LOST"  # in place of a state, in the event of a `Loss`


_ELLIPSIS = "…"
_MAX_FACT_NAME_BYTES = 64
_MAX_FACT_TEXT_BYTES = 256
_MAX_NUMBER_TEXT_BYTES = 32
_NUMBER_BYTES = 9  # the most that a number takes in CBOR

_NODE_ID = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{MAX_NODE_ID_CHARS - 1}}}", re.ASCII)
_RELEASE = re.compile(r"(\d+)\.(\d+)\.(\d+)", re.ASCII)
_DOMAIN = re.compile(rf"[A-Za-z0-9._-]{{0,{MAX_ID_BYTES}}}", re.ASCII)


# --- The types of fields, with their limits -------------------------------------------------------


def check_node_id(text: str) -> None:
    """Raise ValueError unless the text is a valid node id."""
    if not _NODE_ID.fullmatch(text):
        raise ValueError(
            f"{text[:80]!r} is not a node id: use 1 to {MAX_NODE_ID_CHARS} letters, digits, dots, "
            "underscores or hyphens, starting with a letter or digit"
        )


def check_domain_name(text: str) -> None:
    """Raise ValueError unless the text is empty, or a valid name for a host or zone."""
    if not _DOMAIN.fullmatch(text):
        raise ValueError(
            f"{text[:80]!r} is not a valid name: use up to {MAX_ID_BYTES} letters, digits, dots, "
            "underscores or hyphens"
        )


def _check_namespace(name: bytes) -> None:
    if name.startswith(b"\0"):
        raise ValueError("a namespace cannot start with NUL")


def _check_evidence(facts: Evidence) -> None:
    """Raise ValueError if the facts are too large together, or if one number is too large."""
    total_bytes = sum(_fact_bytes(name, value) for name, value in facts)
    if total_bytes > MAX_EVIDENCE_BYTES:
        raise ValueError(f"evidence larger than {MAX_EVIDENCE_BYTES} bytes")

    for name, value in facts:
        if not isinstance(value, str) and abs(value) > MAX_COUNT:
            raise ValueError(f"the number {name[:80]!r} in the evidence of a report is too large")


NodeId = Annotated[str, check_node_id]
NodeIds = Annotated[tuple[NodeId, ...], Size(MAX_MEMBERS)]
Id = Annotated[str, Size(MAX_ID_BYTES, least=1)]
Name = Annotated[str, Size(MAX_ID_BYTES)]  # like an id, but it may be empty
DomainName = Annotated[str, check_domain_name]  # of a host or a zone
StateName = Annotated[str, Size(16)]
Address = Annotated[str, Size(MAX_ADDRESS_BYTES)]
Reason = Annotated[str, Size(MAX_REASON_BYTES)]
Count = Annotated[int, Range(0, MAX_COUNT)]
Replicas = Annotated[int, Range(0, MAX_REPLICAS)]
WallTime = Annotated[float, Range(-MAX_COUNT, MAX_COUNT)]  # seconds
Weight = Annotated[float, Range(MIN_WEIGHT, MAX_WEIGHT)]
Share = Annotated[float, Range(0, 1)]
DomainNumber = Annotated[int, Range(0, MAX_MEMBERS)]
RingEntry = tuple[NodeId, Weight, DomainNumber, DomainNumber]  # the numbers are of zone and host
Namespace = Annotated[bytes, Size(194), _check_namespace]  # as `values.keys` allows them
Slots = Annotated[tuple[Annotated[int, Range(0, MAX_SLOTS - 1)], ...], Size(MAX_SLOTS)]
Secret = Annotated[bytes, Size(32)]
Quotas = Annotated[tuple[tuple[Namespace, Count], ...], Size(MAX_QUOTAS)]  # with bytes, sorted
RingEntries = Annotated[tuple[RingEntry, ...], Size(MAX_MEMBERS)]  # sorted
Voters = Annotated[tuple[tuple[NodeId, Address], ...], Size(MAX_MEMBERS)]  # with Raft ports, sorted
Fact = tuple[str, str | int | float | bool]
Evidence = Annotated[tuple[Fact, ...], Size(MAX_EVIDENCE_ITEMS), _check_evidence]


def brief(text: str, limit: int = MAX_REASON_BYTES) -> str:
    """Truncate the text to ``limit`` bytes of UTF-8, ending in an ellipsis if it was too long."""
    encoded = text.encode("utf-8", "replace")
    if len(encoded) <= limit:
        return encoded.decode()

    truncated = encoded[: limit - len(_ELLIPSIS.encode())]
    return truncated.decode("utf-8", "ignore") + _ELLIPSIS


def listed(names: Iterable[str], most: int = 3, between: str = ", ") -> str:
    """Join the first ``most`` names for a message, and say how many more there are."""
    all_names = list(names)
    shown = all_names[:most]
    if len(all_names) > most:
        shown.append(f"and {len(all_names) - most} more")
    return between.join(shown)


def evidence(**facts: str | int | float) -> Evidence:
    """Convert keyword arguments to evidence: name-value pairs that tell operators about a change.

    To stay within the limits, long strings are truncated, infinite or oversized numbers become
    strings, and surplus facts are dropped.
    """
    pairs: list[Fact] = []
    total_bytes = 0
    for name, value in list(facts.items())[:MAX_EVIDENCE_ITEMS]:
        short_name = brief(name, _MAX_FACT_NAME_BYTES)
        short_value = _shorten_value(value)

        total_bytes += _fact_bytes(short_name, short_value)
        if total_bytes > MAX_EVIDENCE_BYTES:
            break
        pairs.append((short_name, short_value))
    return tuple(pairs)


def _fact_bytes(name: str, value: str | int | float) -> int:
    """Return the bytes that one name-value pair counts against MAX_EVIDENCE_BYTES."""
    value_bytes = len(value.encode()) if isinstance(value, str) else _NUMBER_BYTES
    return len(name.encode()) + value_bytes


def _shorten_value(value: str | int | float) -> str | int | float:
    """Truncate a long string, or turn an infinite or oversized number into a short string."""
    if isinstance(value, str):
        return brief(value, _MAX_FACT_TEXT_BYTES)
    if math.isfinite(value) and abs(value) <= MAX_COUNT:
        return value
    return brief(str(value), _MAX_NUMBER_TEXT_BYTES)


class ReasonCode(StrEnum):
    """Why a tier or a member last changed.

    Each ``reason`` is a text for people, which any release may reword. Code must look only at the
    ``reason_code`` beside it. The values are part of the map's format.
    """

    # Tiers
    FAILED = "failed"
    SLOW = "slow"  # it works, but much more slowly than its peers
    SUSPECTED = "suspected"  # it is failing, but too many other tiers are out of service
    PROBED = "probed"  # it has passed its first probe
    RECOVERED = "recovered"
    RESTARTED = "restarted"  # its node has restarted
    DRAIN_REQUESTED = "drain_requested"
    DRAIN_FORCED = "drain_forced"
    DRAIN_GIVEN_UP = "drain_given_up"
    DRAINED = "drained"
    RESTORED = "restored"
    DISK_UNPLACED = "disk_unplaced"  # only in events: a disk no longer counts as a replica
    DISK_PLACED = "disk_placed"  # only in events: that disk counts as a replica again

    # Members
    JOINED = "joined"
    STOPPED = "stopped"  # it has stopped cleanly
    UNREACHABLE = "unreachable"
    LATE = "late"  # a stopped cluster has resumed without it
    ABANDONED = "abandoned"  # the voters were replaced by force without it
    REMOVED = "removed"
    REMOVED_BY_FORCE = "removed_by_force"  # it was still in service, so it may still have a lease
    READMITTED = "readmitted"


# --- Tiers ----------------------------------------------------------------------------------------


class Tier(StrEnum):
    """The three tiers of a node, from the fastest to the largest."""

    HOT = "hot"
    WARM = "warm"
    COLD = "cold"


TIERS: tuple[Tier, ...] = (Tier.HOT, Tier.WARM, Tier.COLD)


class Health(StrEnum):
    """Whether a tier works, according to its own node."""

    UP = "UP"
    DOWN = "DOWN"
    RECOVERING = "RECOVERING"


class AdminState(StrEnum):
    """Whether the operator wants a tier in service."""

    IN = "IN"
    DRAINING = "DRAINING"
    OUT = "OUT"


class DrainMode(StrEnum):
    """How long the drain of a tier waits for other members to copy the tier's data."""

    NORMAL = "normal"  # until they have all of it
    FORCED = "forced"  # for as long as the copying makes progress
    GIVEN_UP = "given_up"  # not at all: a forced drain has stalled, or nobody can take the data


class NodeState(StrEnum):
    """A member's stored state. `MemberState` divides UP further."""

    UP = "UP"
    DOWN = "DOWN"
    LEFT = "LEFT"


class MemberState(StrEnum):
    """Where a member is in its lifecycle.

    The first five states divide `NodeState.UP`. `machine/nodes.py` has the diagram.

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


OWNING = frozenset({MemberState.SERVING, MemberState.LEAVING})
HOLDING = OWNING | {MemberState.BACKFILLING}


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
    """The agreed state of one tier of one node.

    Raising ``generation`` hides all entries that the tier stored earlier, as after an outage.
    """

    tier: Tier
    health: Health = Health.UP
    admin: AdminState = AdminState.IN
    generation: Count = 1
    suspect: bool = False  # the tier is failing, but stays UP as too many others are out
    reason: Reason = ""
    by: Name = ""  # proposer of the last change
    since_version: Count = 0
    evidence: Evidence = ()
    is_read_only: bool = False  # it counts as DOWN, but its node still reads it (`DiskReadOnly`)
    reason_code: ReasonCode | None = None  # None until the first change
    drain_mode: DrainMode | None = None  # None unless the tier is DRAINING

    @property
    def is_usable(self) -> bool:
        """Whether the tier is healthy and neither draining nor drained, so that it may be used.

        Its node must also be UP, which is not checked here.
        """
        return self.health is Health.UP and self.admin is AdminState.IN

    @property
    def is_slow(self) -> bool:
        """Whether the tier is out of service for being slow, and not for a failure."""
        return self.health is Health.DOWN and self.reason_code is ReasonCode.SLOW

    @property
    def is_forced(self) -> bool:
        """Whether the tier is in a forced drain, and still waits for others to copy its data."""
        return self.drain_mode is DrainMode.FORCED

    @property
    def is_readable(self) -> bool:
        """Whether its entries may be read (if its node is UP)."""
        return self.health is Health.UP and self.admin is not AdminState.OUT

    @property
    def state(self) -> TierState:
        """The one state that users see. An operator's drain takes precedence over the health."""
        if self.admin is AdminState.OUT:
            return TierState.DRAINED
        if self.admin is AdminState.DRAINING:
            return TierState.DRAINING
        if self.health is Health.RECOVERING:
            return TierState.RECOVERING
        if self.health is Health.DOWN or self.is_read_only:
            return TierState.DOWN
        return TierState.UP

    @property
    def why(self) -> str:
        """The text that explains the tier's state; READ_ONLY for a usable but read-only tier."""
        return READ_ONLY if self.is_read_only and self.is_usable else self.reason


# --- Members --------------------------------------------------------------------------------------


class Release(NamedTuple):
    """A version of tiercluster. A later release compares as greater."""

    major: int
    minor: int
    patch: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}.{self.patch}"

    @classmethod
    def parse(cls, version: str) -> Release:
        """Parse ``0.3.0``, ignoring a suffix such as ``rc1``. Raise ValueError for other text."""
        numbers = _RELEASE.match(version)
        if numbers is None:
            raise ValueError(f"{version[:80]!r} is not a version of tiercluster")
        return cls(*map(int, numbers.groups()))


THIS_RELEASE = Release(0, 4, 0)  # `tiercluster.__version__`, which lower layers cannot import
# The only release that can share a cluster with this one, and does not name itself.
_UNNAMED_RELEASE = Release(0, 2, 0)


def process_id_for(token: str, release: Release) -> str:
    """Build the id of a node's process from a unique token and its release: ``abc@0.3.0``.

    The release is not a field of `Member`, because older nodes and clients reject a record with a
    field that they do not know. They do store and forward the incarnation, whatever its text. So
    all members keep the same map, and a downgraded node cannot leave its former release behind.
    """
    return f"{token}@{release}"


def process_of(incarnation: str) -> str:
    """Return the part of an incarnation that identifies the process: ``abc`` for ``abc#2``."""
    return incarnation.partition("#")[0]


def first_member_of(node: str) -> str:
    """Return the id of a machine's first shard: ``n1`` for ``n1.3``.

    That is how `start --shards` names its members. Any other id is returned unchanged.
    """
    first, _, number = node.rpartition(".")
    return first if first and number.isdigit() else node


def _check_tiers(records: tuple[TierRecord, ...]) -> None:
    if tuple([record.tier for record in records]) != TIERS:
        raise ValueError("a member must list the tiers hot, warm and cold, in that order")


TierRecords = Annotated[tuple[TierRecord, ...], Size(len(TIERS)), _check_tiers]


@dataclass(frozen=True, slots=True)
class Member:
    """One node's record in the tier map.

    The fields are stored by position, so new ones go at the end. Below they are grouped by subject,
    each with its invariant. Tuples of ids are sorted. `lifecycle` combines the flags into one
    state.

    Identity, which only a join changes:
        id: Never changes.
        incarnation: Differs for each join. Empty only between a readmission and the next join.
        address: The host:port to which clients and peers connect.
        weight: The member's share of the slots, relative to the other members.
        host, zone: Its failure domains. Without a host, the member shares its machine with nobody.

    Role in the consensus:
        raft: The host:port of a voter's Raft port, or ON_ETCD. Empty for any other member.
        declines_vote: The autopilot never promotes this member (`start --no-vote`, `voter remove`).
        grants_leases: The member is a chosen grantor. Set only on etcd.

    State:
        state: UP from a join until the member stops, is reported unreachable, or is removed.
        since_version: The last version that changed ``state`` or ``incarnation``.
        reason, reason_code: Why it did, for people and for code.
        tiers: One record for each of TIERS, in that order.
        stopping: The member was asked to stop. Set only while it is UP.
        handed_over: It has given up its slots in a planned exit. Cleared when it rejoins or is
            removed, or when one of its tiers becomes usable again.

    Failure reports, which are empty unless the member is UP:
        unreachable_by: The grantors that report it unreachable. All of them are UP.
        long_unreachable_by: The subset of those that has heard nothing for several timeouts.

    Replication. A cluster stop freezes these fields, and the invariants hold outside such a stop:
        backfilling: It receives the entries of its future slots, and owns none. Implies
            `can_hold_entries`.
        out_of_sync: The owners that acknowledge writes without it. All of them are UP.
        catching_up: The owners whose writes it has missed, and must still copy. Shares no owner
            with ``out_of_sync``. A rejoin clears both.
        out_of_sync_version: The last version that added an owner to ``out_of_sync``. Never falls.
        emptied_version: The last version that invalidated all its entries. Never falls.
        guest_slots: The slots of which it is a guest replica. Empty unless `may_be_guest`.

    Disk:
        disk_excluded_version: The version that excluded its disk; 0 while the disk counts as a
            copy.
        ledger_invalid_until: A ledger last written under this version, or an earlier one, may have
            missed acknowledged writes. Never falls.
        keeps_last_copies: It has left with values that no other member may have. Cleared when it
            reports them back or gone, or is readmitted.

    Restart:
        saved_incarnation: The incarnation that wrote its disk, if that disk is still valid. A
            stopped cluster waits for exactly the members that have one.
        has_crashed: That incarnation did not close the disk, so only the ledger is valid. Means
            nothing without ``saved_incarnation``.
        intact_version: The version in which the cluster last resumed, if this member had kept all
            its entries while others had crashed. Otherwise 0.
    """

    id: NodeId
    address: Address
    raft: Address = ""
    weight: Weight = 1.0
    state: NodeState = NodeState.UP
    incarnation: Name = ""
    unreachable_by: NodeIds = ()
    long_unreachable_by: NodeIds = ()
    reason: Reason = ""
    since_version: Count = 0
    tiers: TierRecords = tuple(TierRecord(t) for t in TIERS)
    backfilling: bool = False
    out_of_sync: NodeIds = ()
    out_of_sync_version: Count = 0
    handed_over: bool = False
    catching_up: NodeIds = ()
    host: DomainName = ""
    zone: DomainName = ""
    stopping: bool = False
    saved_incarnation: Name = ""
    grants_leases: bool = False
    emptied_version: Count = 0
    has_crashed: bool = False
    ledger_invalid_until: Count = 0
    disk_excluded_version: Count = 0
    intact_version: Count = 0
    declines_vote: bool = False
    guest_slots: Slots = ()
    keeps_last_copies: bool = False
    reason_code: ReasonCode | None = None

    def tier(self, tier: Tier) -> TierRecord:
        return self.tiers[TIERS.index(tier)]

    @property
    def disk(self) -> TierRecord:
        """The record of the member's disk, which is its cold tier."""
        return self.tier(Tier.COLD)

    @property
    def has_saved_disk(self) -> bool:
        """Whether the entries that the member left on its disk at a cluster stop are valid."""
        return bool(self.saved_incarnation)

    @property
    def process(self) -> str:
        """The id of the operating system process with which the member has joined.

        Each join of that process has its own incarnation id: ``process#1``, ``process#2``, and so
        on.
        """
        return process_of(self.incarnation)

    @property
    def release(self) -> Release | None:
        """The release with which the member last joined; None if it is newly readmitted."""
        if self.is_newly_readmitted:
            return None

        _, _, version = self.process.partition("@")  # see `process_id_for`
        try:
            return Release.parse(version)
        except ValueError:
            return _UNNAMED_RELEASE

    @property
    def machine(self) -> str:
        """The label of the member's machine: ``host h1``, or ``node n1`` if the host is unknown."""
        return f"host {self.host}" if self.host else f"node {self.id}"

    @property
    def domain(self) -> str:
        """The label of the member's failure domain: ``zone a``, or `machine` without a zone."""
        return f"zone {self.zone}" if self.zone else self.machine

    @property
    def first_member(self) -> str:
        """The id of the first shard on this member's machine, guessed from the member's id.

        `TierMap.node_id_of` verifies the guess.
        """
        return first_member_of(self.id) if self.host else self.id

    @property
    def is_newly_readmitted(self) -> bool:
        """Whether an operator has readmitted this removed member, and it has not joined since."""
        return not self.incarnation

    @property
    def has_stopped_cleanly(self) -> bool:
        """Whether the member is DOWN because it was stopped, and not because it fell silent."""
        return self.state is NodeState.DOWN and self.reason_code is ReasonCode.STOPPED

    @property
    def votes(self) -> bool:
        """Whether the member is a Raft voter."""
        return self.raft not in ("", ON_ETCD)

    @property
    def changed_version(self) -> int:
        """The last tier map version that changed this member in a way that affects its entries.

        Such changes are a rejoin, a new `NodeState`, a change of a tier, being marked as having
        missed writes, and its disk ceasing to count as a replica.
        """
        tier_changed_version = max(record.since_version for record in self.tiers)
        return max(
            self.since_version,
            self.out_of_sync_version,
            self.disk_excluded_version,
            tier_changed_version,
        )

    @property
    def disk_counts_as_copy(self) -> bool:
        """Whether the member's disk is not excluded. A member keeps its slots either way."""
        return not self.disk_excluded_version

    @property
    def lifecycle(self) -> MemberState:
        """The member's named state, derived from its stored fields and its tiers."""
        if self.state is not NodeState.UP:
            return MemberState.DOWN if self.state is NodeState.DOWN else MemberState.LEFT
        if self.handed_over:
            return MemberState.HANDED_OVER

        # A tier that is being drained is no longer usable, but is still readable.
        has_usable_tier = self.has_usable_tier
        if not has_usable_tier and not any(record.is_readable for record in self.tiers):
            return MemberState.NO_TIER

        if self.backfilling:
            return MemberState.BACKFILLING
        if self.stopping or not has_usable_tier:
            return MemberState.LEAVING
        return MemberState.SERVING

    @property
    def can_hold_entries(self) -> bool:
        """Whether the member can hold entries: it is BACKFILLING, SERVING or LEAVING."""
        return self.lifecycle in HOLDING

    @property
    def is_draining_all_tiers(self) -> bool:
        """Whether the member still holds entries, but all its working tiers are being drained.

        Unlike `is_leaving`, this ignores a request to stop, and may be true during a backfill.
        """
        return self.can_hold_entries and not self.has_usable_tier

    @property
    def is_leaving(self) -> bool:
        """Whether the member is stopping or draining, and serves until others have its data."""
        return self.lifecycle is MemberState.LEAVING

    @property
    def has_usable_tier(self) -> bool:
        """Whether any tier is healthy and in service, whatever the member's own state."""
        return any(t.is_usable for t in self.tiers)

    @property
    def serves(self) -> bool:
        """Whether the member may own keys: it is SERVING or LEAVING."""
        return self.lifecycle in OWNING

    @property
    def has_found_no_room(self) -> bool:
        """Whether its stop has left costly values on its disk, as no other member took them."""
        return self.keeps_last_copies and self.handed_over

    @property
    def may_keep_last_copies(self) -> bool:
        """Whether the member is absent, and its disk may have values that no other member has."""
        is_reachable = self.serves and not self.out_of_sync
        if is_reachable:
            return False

        is_disk_drained = self.tier(Tier.COLD).admin is not AdminState.IN
        has_handed_over_everything = self.handed_over and not self.keeps_last_copies
        return not is_disk_drained and not has_handed_over_everything

    @property
    def may_be_guest(self) -> bool:
        """Whether the member may be a guest replica: it serves, and is in sync with every owner."""
        return self.serves and not self.out_of_sync

    @property
    def is_backfilling(self) -> bool:
        """Whether the member is running but still copying its entries, and so owns no keys yet.

        The stored flag alone does not tell, because a cluster stop preserves the flag of a member
        that is DOWN.
        """
        return self.backfilling and self.lifecycle is MemberState.BACKFILLING


def has_working_disk(member: Member) -> bool:
    """Whether the member's disk is in service, and the map knows of no failure of it."""
    return _has_readable_disk(member) and not member.tier(Tier.COLD).is_read_only


def _has_readable_disk(member: Member) -> bool:
    """Return whether the member is UP, with a disk that is in service and not failing."""
    record = member.tier(Tier.COLD)
    return member.state is NodeState.UP and record.is_usable and not record.suspect


def members_that_must_sync(members: Sequence[Member]) -> Sequence[Member]:
    """Select the members that must have all their entries before maintenance may go ahead.

    A member whose disk is out of service may never get all its entries, and other members store
    them instead. So such members are left out, unless no other member remains.
    """
    members_with_disks = [member for member in members if member.disk_counts_as_copy]
    return members_with_disks if members_with_disks else members


def _check_order(members: tuple[Member, ...]) -> None:
    """Raise ValueError unless the ids are unique and sorted, as routing and deltas require."""
    ids = [member.id for member in members]
    if ids != sorted(set(ids)):
        raise ValueError("members are not in the order of their ids")


Members = Annotated[tuple[Member, ...], Size(MAX_MEMBERS), _check_order]


def ring_entries_of(members: Sequence[Member]) -> RingEntries:
    """Describe the members as input for the hash ring: id, weight, zone number and host number.

    Zones and hosts are numbered because placement depends only on which members share one. Renaming
    a machine therefore moves no key.
    """
    zones = _zone_of_each(members)
    hosts = [f"{zone}/{member.machine}" for zone, member in zip(zones, members, strict=True)]

    # Zones make no difference if all members share one, or if each has its own. Likewise hosts.
    trivial_counts = (1, len(members))
    if len(set(zones)) in trivial_counts and len(set(hosts)) in trivial_counts:
        return _without_domains(members)

    numbered = zip(members, _number_names(zones), _number_names(hosts), strict=True)
    return tuple([(member.id, member.weight, zone, host) for member, zone, host in numbered])


def _zone_of_each(members: Sequence[Member]) -> list[str]:
    """Return a label for each member's zone.

    A member without a zone gets that of another member on its host. If there is none, the host
    counts as a zone of its own.
    """
    zone_by_host = {member.host: member.domain for member in members if member.host and member.zone}

    zones = []
    for member in members:
        if member.zone:
            zones.append(member.domain)
        else:
            zones.append(zone_by_host.get(member.host, member.machine))
    return zones


def _without_domains(members: Sequence[Member]) -> RingEntries:
    """Describe the members as input for the hash ring, as if all shared one zone and host."""
    return tuple([(m.id, m.weight, 0, 0) for m in members])


def _number_names(names: list[str]) -> list[int]:
    """Replace each name by a number, in the order of first appearance."""
    numbers: dict[str, int] = {}
    return [numbers.setdefault(name, len(numbers)) for name in names]


# --- The map --------------------------------------------------------------------------------------


def are_different_clusters(cluster_id: str, other: str) -> bool:
    """Return whether two values of `TierMap.cluster_id` belong to different clusters.

    An empty value, from a map that no node has joined, matches every cluster.
    """
    return bool(cluster_id and other) and cluster_id != other


def half_of(grantors: int) -> int:
    """Return half of this many nodes, rounded up: the fewest that overlap every majority."""
    return (grantors + 1) // 2


@dataclass(frozen=True, slots=True)
class VoterChange:
    """A pending change of the voters. All fields are empty while no change is pending.

    Attributes:
        since: The version in which the change was requested.
        node: The member that gains or loses a vote.
        raft: The member's Raft address; empty if the member loses its vote.
        ready: The sorted incarnations of the resulting voters that have reported, with
            `VoterReady`, that they are ready for the change.
        is_automatic: The cluster has begun the change itself while growing to three voters; no
            operator asked for it.
    """

    since: Count = 0
    node: Name = ""
    raft: Address = ""
    ready: Annotated[tuple[Id, ...], Size(MAX_MEMBERS)] = ()
    is_automatic: bool = False

    @property
    def is_pending(self) -> bool:
        return bool(self.since)

    @property
    def learner(self) -> str:
        """The node that is to get a vote, if any."""
        return self.node if self.raft else ""


NO_CHANGE = VoterChange()


@dataclass(frozen=True, slots=True)
class AutopilotState:
    """The progress of automatically promoting members until there are three Raft voters.

    Attributes:
        is_off: Automatic promotion is paused, from a forced recovery of the voters until an
            operator next changes them.
        standby: The incarnation of the member that has tested its disk and its
            connections to the voters, and waits to become the third voter.
        second: The member that keeps its vote only if a third voter follows.
    """

    is_off: bool = False
    standby: Name = ""
    second: Name = ""


AUTOPILOT_IDLE = AutopilotState()
AUTOPILOT_OFF = AutopilotState(is_off=True)


@dataclass(frozen=True, slots=True)
class Saved:
    """How many entries a member has saved at a stop of the cluster, and how many it could not."""

    node: NodeId
    incarnation: Id
    entries: Count
    lost: Count


@dataclass(frozen=True, slots=True)
class ClusterStop:
    """A stop of the entire cluster, during which no member serves and no slot changes holders.

    All fields are empty while the cluster runs.

    Attributes:
        since: The version in which the stop began.
        ordered: The last version in which an operator asked for the stop.
        saved: Each member's last report of what it saved, sorted by node.
        served: The members that served until the stop, sorted.
        complete: Those that have kept every entry of the slots that they held, sorted.
        replicated: Those that have saved, with all their changes confirmed by replicas, sorted.
    """

    since: Count = 0
    ordered: Count = 0
    saved: Annotated[tuple[Saved, ...], Size(MAX_MEMBERS)] = ()
    served: NodeIds = ()
    complete: NodeIds = ()
    replicated: NodeIds = ()

    def report_of(self, member: Member) -> Saved | None:
        """Return what the member's current run has reported as saved; None if it has not yet."""
        for report in self.saved:
            if report.incarnation == member.incarnation:
                return report
        return None


NO_STOP = ClusterStop()


@dataclass(frozen=True, slots=True)
class History:
    """Identifies the line of maps to which a map belongs, to detect and resolve a split brain.

    A forced reconfiguration cannot stop the lost voters from continuing their log, so one cluster
    may have several histories with overlapping versions. The fields are those of `TierMap`.
    """

    recovery_version: int
    recovery: str
    version: int

    def gives_way_to(self, other: History) -> bool:
        """Return whether the ``other`` line of tier maps supersedes this one.

        Replacing lost voters by force makes the map's version jump to ``recovery_version``. Nodes
        and clients accept the other line's maps if that jump has passed all versions of this line.
        """
        has_jumped_past_us = other.recovery_version > self.version
        is_later_recovery = (
            other.recovery_version >= self.recovery_version + FORCED_RECONFIGURATION_GAP
        )
        return has_jumped_past_us and is_later_recovery

    def must_resolve_split_brain(self, other: History) -> bool:
        """Return whether two lines of tier maps form a split brain that this side must resolve.

        The side that has more recently replaced its voters by force does so, by proposing
        ResolveSplitBrain.
        """
        is_later = (self.recovery_version, self.recovery) > (other.recovery_version, other.recovery)
        return is_later and not other.gives_way_to(self)


@dataclass(frozen=True)  # no slots, for `cached_property`
class TierMap:
    """The cluster's agreed record of its members, their storage tiers, and who holds which keys.

    Attributes:
        cluster: The configured name.
        version: Rises with each command that changes the map.
        ring_version: The last version that changed who may own keys: the ring, the serving members
            or their incarnations.
        members: All members, including LEFT ones, sorted by id.
        max_unavailable: The fraction of the tiers of one kind that may be out of service at once.
            Set by the first node that joined, so that all members use the same value.
        cluster_id: The incarnation of that first node. Distinguishes clusters of the same name,
            such as one that was wiped and set up again.
        replicas: How many nodes should hold each entry. Also set by the first node; 0 before.
        old_ring: The ring that still places keys during a rebalance; empty otherwise.
        voters_since: The version that set the current voters; 0 for the configured voters.
        first_voters: The configured voters, until the voters are changed.
        recovery_version: The version in which lost voters were last replaced by a forced
            reconfiguration, at least FORCED_RECONFIGURATION_GAP above its predecessor.
        recovery: The id of the command that made that reconfiguration.
        displaced_version: The last version that may have taken a slot from a member that kept
            serving, other than by marking that member out of sync.
        has_ledgers: Whether any member has had a persistent entry.
        slot_taken_version: The last version that may have given a serving owner's slot to another
            member.
        slot_returned_after: The value of ``slot_taken_version`` at the last change that may have
            given a serving member a slot, which may be one that it had lost.
        holders_version: The last version of a running cluster that may have changed the owner or
            the replicas of any slot.
        previous_holders_version: The last such version before that one.
        quotas: The namespaces that have a limit, each with its bytes. Only members get them.
        hash_secret: Keys the hashes in every index. Set by the first node; only members get it.
    """

    cluster: Name = ""
    version: Count = 0
    ring_version: Count = 0
    members: Members = ()
    digest: Name = ""  # chain over all effective commands, hex
    max_unavailable: Share = DEFAULT_MAX_UNAVAILABLE  # share of the tiers of a class, 0 to 1
    cluster_id: Name = ""
    replicas: Replicas = 0
    old_ring: RingEntries = ()
    voters_since: Count = 0
    first_voters: Voters = ()
    voter_change: VoterChange = NO_CHANGE
    recovery_version: Count = 0
    recovery: Name = ""
    stop: ClusterStop = NO_STOP
    displaced_version: Count = 0
    has_ledgers: bool = False
    slot_taken_version: Count = 0
    slot_returned_after: Count = 0
    holders_version: Count = 0
    previous_holders_version: Count = 0
    quotas: Quotas = ()
    hash_secret: Secret = field(default=b"", repr=False)
    autopilot: AutopilotState = AUTOPILOT_IDLE

    @property
    def for_clients(self) -> TierMap:
        """The map as clients get it: without ``hash_secret``, or quotas, which name namespaces."""
        return replace(self, quotas=(), hash_secret=b"")

    @property
    def is_stopped(self) -> bool:
        return self.stop.since > 0

    @property
    def is_rebalancing(self) -> bool:
        """Whether keys are about to move to new owners, which are still copying the entries."""
        return bool(self.old_ring)

    @cached_property
    def up(self) -> tuple[Member, ...]:
        return tuple([m for m in self.members if m.state is NodeState.UP])

    def is_back(self, member: Member) -> bool:
        """Whether the member has joined since the cluster stopped, and is not stopping again."""
        has_rejoined = member.state is NodeState.UP and member.since_version > self.stop.since
        return has_rejoined and not member.stopping

    @property
    def awaited(self) -> tuple[str, ...]:
        """The ids of the members with valid saved disks for which a stopped cluster still waits."""
        if not self.is_stopped:
            return ()
        return tuple([m.id for m in self.members if m.saved_incarnation and not self.is_back(m)])

    @property
    def why_stopped(self) -> str:
        """What a stopped cluster is doing, as a sentence."""
        is_starting = any(self.is_back(member) for member in self.members)
        if not is_starting:
            return "the cluster is stopping" if self.up else "the cluster is stopped"
        if not self.awaited:
            return "the cluster is starting"
        return f"the cluster is starting, waiting for {listed(self.awaited, most=5)}"

    @cached_property
    def copies(self) -> int:
        """Return how many nodes hold each entry, including its owner.

        A cluster of fewer than three members keeps one copy: one node of two cannot know whether it
        is the only one left.
        """
        if not self.replicas or len(self.present) < MIN_MEMBERS_FOR_COPIES:
            return 1
        return self.replicas

    @cached_property
    def may_hide_entries(self) -> bool:
        """Whether all copies of some entry may be on nodes or disks that are out of service."""
        members = [m for m in self.present if m.tier(Tier.COLD).state is not TierState.DRAINED]
        unreadable = [m for m in members if not (m.serves and _has_readable_disk(m))]
        if len(unreadable) < self.copies:
            return False

        # The copies of an entry are spread over as many failure domains as possible.
        domains_per_entry = min(self.copies, len({member.domain for member in members}))
        affected_domains = {member.domain for member in unreadable}
        return len(affected_domains) >= domains_per_entry

    @property
    def keeps_missed_changes(self) -> bool:
        """Whether a stop saves the changes that a failed disk has missed.

        If a working disk has replicas, a ledger that may never be read again must not outrank them.
        """
        return self.copies == 1 or not any(has_working_disk(member) for member in self.present)

    def relies_on_disk(self, node: str) -> bool:
        """Return whether this member's disk may have values that no other working disk has."""
        unavailable_disks = [m for m in self.present if m.id == node or not has_working_disk(m)]
        return len(unavailable_disks) >= self.copies

    @property
    def may_have_copies(self) -> bool:
        """Whether another member may have, or have had, a copy of an entry."""
        return len(self.members) > 1

    @cached_property
    def is_replicating(self) -> bool:
        """Return whether any owner may have to send its writes to other nodes now."""
        if self.copies > 1:
            return True

        # Even a cluster that keeps one copy of each entry replicates at times. A slot that is about
        # to move is copied to its next owner.
        is_any_joining_or_leaving = any(
            member.lifecycle in (MemberState.BACKFILLING, MemberState.LEAVING)
            for member in self.members
        )
        are_slots_moving = self.is_rebalancing or is_any_joining_or_leaving

        # Other members also stand in for a failed disk. And a member that has returned with old
        # values is a temporary (guest) replica, until it has passed them on.
        has_extra_replicas = bool(self.excluded_disks or self.guests)
        return are_slots_moving or has_extra_replicas

    @cached_property
    def guests(self) -> tuple[tuple[str, Slots], ...]:
        """Return (member id, slots) for each member that is a guest replica."""
        return tuple([(m.id, m.guest_slots) for m in self.members if m.guest_slots])

    @cached_property
    def excluded_disks(self) -> frozenset[str]:
        """Return the ids of the members whose disks are excluded."""
        return frozenset([m.id for m in self.present if not m.disk_counts_as_copy])

    @cached_property
    def present(self) -> tuple[Member, ...]:
        """Return the members that have not been removed, whether UP or DOWN."""
        return tuple([m for m in self.members if m.state is not NodeState.LEFT])

    @cached_property
    def newest_release(self) -> Release | None:
        """Return the latest release among the present members; None if none has joined."""
        return max((m.release for m in self.present if m.release), default=None)

    def is_upgraded_to(self, release: Release) -> bool:
        """Return whether every member runs this release or a later one.

        Only then may nodes and clients use what that release has added to the protocol. Members
        that are DOWN or have yet to join count too, because they can appear at any moment.
        """
        have_voters_joined = all(self.member(node) for node, _ in self.raft_voters)
        if not self.present or not have_voters_joined:
            return False
        return all(m.release is not None and m.release >= release for m in self.present)

    @cached_property
    def voters(self) -> tuple[Member, ...]:
        """Return the voting members, UP or not, without configured voters that never joined."""
        return tuple([m for m in self.members if m.votes])

    @property
    def next_voters(self) -> tuple[Member, ...]:
        """The members that vote once `voter_change` has taken effect."""
        change = self.voter_change
        voters = []
        for member in self.members:
            will_vote = bool(change.raft) if member.id == change.node else member.votes
            if will_vote:
                voters.append(member)
        return tuple(voters)

    def is_ready_to_vote(self, member: Member) -> bool:
        """Return whether the member has reported ready for the pending change of the Raft voters.

        The report (`VoterReady`) counts only while the member is UP and has not rejoined since.
        """
        return member.state is NodeState.UP and member.incarnation in self.voter_change.ready

    @cached_property
    def raft_voters(self) -> Voters:
        """Return the ids and addresses of all voters, including those that never joined.

        The result is empty until a voter has joined, and on etcd.
        """
        if not self.voters_since and not self.first_voters:
            return ()

        addresses = dict(self.first_voters)
        for voter in self.voters:
            addresses[voter.id] = voter.raft
        return tuple(sorted(addresses.items()))

    @property
    def voter_ids(self) -> tuple[str, ...]:
        """The sorted ids of `raft_voters`."""
        return tuple([node for node, _ in self.raft_voters])

    @cached_property
    def lease_grantors(self) -> tuple[str, ...]:
        """Return the ids of the nodes, UP or not, that grant leases and report silent members.

        These are the Raft voters, or on etcd a few chosen members. If the map names neither, all
        members are grantors.
        """
        if self.raft_voters:
            return self.voter_ids

        chosen = tuple([m.id for m in self.members if m.votes or m.grants_leases])
        if chosen:
            return chosen
        return tuple([member.id for member in self.present])

    @cached_property
    def serving(self) -> tuple[Member, ...]:
        """Return the members that may own keys."""
        return tuple([m for m in self.members if m.serves])

    @cached_property
    def new_ring(self) -> RingEntries:
        """Return the hash ring that assigns keys to members once any rebalance has finished.

        It lists the members that have not been removed, with their weights. Zones and hosts are
        included only if there are replicas to spread over them.
        """
        if self.copies > 1:
            return ring_entries_of(self.present)
        return _without_domains(self.present)

    @property
    def ring(self) -> RingEntries:
        """The nodes among which keys are placed now, with their weights and domains."""
        return self.old_ring or self.new_ring

    @property
    def ids_in_ring(self) -> set[str]:
        """The ids of the nodes among which keys are placed now."""
        return {node for node, *_ in self.ring}

    @property
    def spreads_copies_over_hosts(self) -> bool:
        """Whether the hash ring takes hosts into account when it places the copies of a slot."""
        # A ring that ignores hosts gives every member the host number 0.
        return any(host_number != 0 for *_, host_number in self.ring)

    @cached_property
    def roles(self) -> object:
        """Return everything that decides which members hold each slot, as one opaque value.

        Compare the values of two maps to see whether slots may have moved. Most new versions of the
        map leave it unchanged.
        """
        member_roles = tuple(
            (m.id, m.serves, m.is_backfilling, m.is_leaving, m.out_of_sync, m.catching_up)
            for m in self.present
        )
        return (
            member_roles,
            self.copies,
            self.old_ring,
            self.new_ring,
            self.excluded_disks,
            self.guests,
        )

    @property
    def holders_signature(self) -> object:
        """A value that differs between maps if keys may have moved, or a member has restarted."""
        return self.roles, tuple(member.incarnation for member in self.present)

    @property
    def identity(self) -> tuple[str, str]:
        """Identifies the cluster; versions of different clusters cannot be compared."""
        return self.cluster, self.cluster_id

    @property
    def history(self) -> History:
        return History(self.recovery_version, self.recovery, self.version)

    @cached_property
    def is_on_etcd(self) -> bool:
        """Whether the map is kept in etcd: no majority of members is needed to change it."""
        return any(m.raft == ON_ETCD for m in self.members)

    def follows(self, earlier: TierMap) -> bool:
        """Whether no version lies between ``earlier`` and this map, so that none was skipped."""
        distance = self.version - earlier.version
        if distance <= 1:
            return True

        # Replacing the voters by force makes the version jump.
        return self.version == self.recovery_version and distance == FORCED_RECONFIGURATION_GAP

    def descends_from(self, earlier: TierMap) -> bool:
        """Return whether this is a map of the same cluster as ``earlier``, and not an older one."""
        return self.cluster_id == earlier.cluster_id and self.version >= earlier.version

    def node_id_of(self, member: Member) -> str:
        """Return the id of the node that runs this member: ``n1`` for both ``n1`` and ``n1.3``.

        A node that is started with `--shards` runs several members, and has the id of the first.
        Any other node is a single member, and has that member's id.
        """
        # An id may only look like a shard's. 10.0.0.2 is a shard only if 10.0.0 is a member too,
        # and is on the same host.
        first_shard = self.member(member.first_member)
        if first_shard is not None and first_shard.host == member.host:
            return first_shard.id
        return member.id

    def is_additional_shard(self, member: Member) -> bool:
        """Return whether the member is a node's second or later shard, such as ``n1.3``."""
        return self.node_id_of(member) != member.id

    def has_kept_slots(self, node: str, earlier: TierMap) -> bool:
        """Return whether ``node`` kept its slots in every map from ``earlier`` to this one.

        If so, the node missed no acknowledged write. The caller must also check
        `Member.emptied_version`.
        """
        if 0 < self.holders_version <= earlier.version and not self.is_stopped:
            return True  # No slot has moved at all, so this holds for a backfilling member too.

        member_then = earlier.member(node)
        member_now = self.member(node)
        if member_then is None or member_now is None or not member_then.serves:
            return False
        if not self.displaced_version:
            return False  # This map has no record of when slots last moved.

        last_possible_loss = max(self.displaced_version, member_now.out_of_sync_version)
        return last_possible_loss <= earlier.version

    def invalidates_ledger(self, node: str, earlier: TierMap) -> bool:
        """Return whether the persistent entries on a node's disk (its ledger) may be outdated.

        The ledger was last written under the map ``earlier``. The result applies only to the slots
        that the node owns both in that map and in this one.
        """
        member_then = earlier.member(node)
        member_now = self.member(node)
        if member_then is None or member_now is None:
            return True
        if self.distrusts_ledger(node, earlier):
            return True

        was_disk_emptied = member_then.disk.generation != member_now.disk.generation

        # It is not enough to own a slot then and now, if another node owned it in between:
        # 1. A's disk hangs. B joins, takes the slot of the key x, and deletes x.
        # 2. B dies, so the slot is A's again. Then the power fails, and A's ledger still has x.
        may_have_lost_and_regained_slot = self.slot_returned_after > earlier.version
        return was_disk_emptied or may_have_lost_and_regained_slot

    def distrusts_ledger(self, node: str, earlier: TierMap) -> bool:
        """Return whether this map ensures that a node's ledger would be ignored after a crash.

        If so, writes can be acknowledged without waiting for them to reach the ledger.

        Args:
            node: The node's id.
            earlier: The map under which the ledger was last written.
        """
        member = self.member(node)
        is_same_history = (
            earlier.cluster_id == self.cluster_id and earlier.recovery == self.recovery
        )
        if member is None or not is_same_history:
            return True

        # The ledger must have been written since the member's entries were last invalidated, and
        # after the last version under which it is known to have missed writes.
        first_valid_version = max(member.emptied_version, member.ledger_invalid_until + 1)
        is_ledger_valid = first_valid_version <= earlier.version <= self.version
        return not is_ledger_valid

    def member(self, node: str) -> Member | None:
        """Return the member with this id, even if it is DOWN or LEFT; None if there is none."""
        return self._by_id.get(node)

    @cached_property
    def _by_id(self) -> dict[str, Member]:
        return {m.id: m for m in self.members}

    def record(self, ref: TierRef) -> TierRecord | None:
        """Return the record of one tier; None if its node is not in the map."""
        member = self.member(ref.node)
        return member.tier(ref.tier) if member else None

    def refs(self) -> Iterator[tuple[TierRef, TierRecord]]:
        """Yield the name and the record of each tier of each member."""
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
        reason_code: A fixed name for the reason, such as ``"stopped"``, if it has one. The wording
            of ``reason`` may change between releases.
    """

    version: Count
    time: WallTime  # the proposer's wall clock, seconds; evidence only
    ref: Name
    from_state: StateName
    to_state: StateName
    by: Name
    reason: Reason
    evidence: Evidence = ()
    reason_code: ReasonCode | None = None


class Loss(StrEnum):
    """Why the last copy of values that are expensive to recompute, or often read, was lost."""

    DAMAGED = "damaged"
    GIVEN_UP = "given_up"
    EVICTED = "evicted"
    HOLDERS_GONE = "holders_gone"
    UNVERIFIED = "unverified"
    UNACCOUNTED = "unaccounted"  # counted in slots, whose values nobody knows


class Whereabouts(StrEnum):
    """What has become of the last copies with which a member has left."""

    AWAY = "away"
    BACK = "back"
    GONE = "gone"


class OutcomeCode(StrEnum):
    """Whether a command took effect, and if not, why."""

    DONE = "done"  # applied, the map changed
    NOOP = "noop"  # already in that state
    STALE = "stale"  # its condition no longer holds; nothing changed
    REFUSED = "refused"  # a rule forbids it, such as the limit on tiers out of service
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
    """The whole state of the state machine, which is also the content of a snapshot.

    Attributes:
        map: The current tier map.
        events: The last MAX_EVENTS changes, oldest first.
        outcomes: The results of the last MAX_OUTCOMES commands, oldest first.
    """

    map: TierMap = TierMap()
    events: Annotated[tuple[Event, ...], Size(MAX_EVENTS)] = ()
    outcomes: Annotated[tuple[Outcome, ...], Size(MAX_OUTCOMES)] = ()


NO_STATE = MapState()  # of a node that has no cluster yet
