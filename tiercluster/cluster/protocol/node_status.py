"""What a node says about itself when it is asked for its STATUS.

On the wire it is a CBOR map with the names of the fields. A field that is missing has its default,
which never claims that something works; a name that is not known is skipped.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated

import cbor2

from tiercluster.common.codec import by_name
from tiercluster.errors import protocol_error

from .codec import decode_plain
from .messages import Report

HANDOFF_STUCK_S = 10.0  # a healthy lease handoff ends well before this, even on a busy host


class TierNote(StrEnum):
    """A limitation of a tier that is still in service. The values appear in JSON and in metrics."""

    NONE = ""
    READ_ONLY = "read-only"
    SHRUNK = "shrunk"  # its capacity was lowered, because there is no space for more


@dataclass(frozen=True, slots=True)
class TierReport:
    """The status of one tier, as its own node sees it.

    Hits and misses count from the start of the process. ``waiting_share`` is the share of the last
    few seconds, from 0 to 1, in which a disk has kept work waiting. It is None for a memory tier.
    """

    tier: str = ""
    entries: int = 0
    bytes: int = 0
    capacity_bytes: int = 0  # the limit in force now
    hits: int = 0
    misses: int = 0
    breaker: str = ""  # closed, open, half_open
    note: TierNote = TierNote.NONE
    errors: int = 0  # recent I/O errors and corrupt reads
    latched: bool = False  # the tier has failed so often that it is no longer probed
    waiting_share: float | None = None
    is_slow: bool = False  # it is in service, and has been slow for several seconds

    @property
    def is_tripped(self) -> bool:
        """Whether the node has stopped using the tier, whatever the map says."""
        return self.breaker in ("open", "half_open")


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """A node's report on its map, its consensus and its tiers.

    Attributes:
        quorum: The node's own Raft replica is in touch with a majority, or the node itself reaches
            etcd.
        hears_quorum: Like ``quorum``, but also true while the node subscribes to the map at a
            member that reports a quorum.
    """

    id: str = ""
    pid: int = 0
    incarnation: str = ""
    uptime_s: float = 0.0
    # Its map.
    cluster: str = ""
    version: int = 0
    ring_version: int = 0
    digest: str = ""
    replicas: int = 0
    map_age_s: float = 0.0
    # The consensus.
    raft: str = ""  # the node's Raft address, whether or not it votes
    leader: str | None = None
    quorum: bool = False
    hears_quorum: bool = False
    voting: bool = False
    note: str = ""  # why it does not vote
    cannot_vote_yet: bool = False  # it is to get a vote, and ``note`` says what prevents that
    is_log_stuck: bool = False  # its Raft worker hangs, waiting for the disk of its log
    other_voters: str = ""  # the voters according to Raft, if they have long differed from the map
    strangers: tuple[str, ...] = ()  # members at whose address another cluster has answered
    digest_mismatches: int = 0  # how often another member's state differed
    failed_frames: int = 0  # committed commands that it could not apply
    # Its keys.
    serving: bool = False
    serving_reason: str = ""
    awaits_disk: bool = False  # the cluster is stopped, and this node's store does not open
    is_in_minority: bool = False  # it has no lease, because too few grantors answer
    # For how long it has been refusing keys that it has gained; None if it serves all of its keys.
    handoff_s: float | None = None
    # The members that are too distant for this node's lease, with round trips in ms.
    too_far: Mapping[str, int] = field(default_factory=dict)
    tiers: tuple[Annotated[TierReport, by_name(TierReport)], ...] = ()
    counters: Mapping[str, int] = field(default_factory=dict)
    # Its settings.
    allows_faults: bool = False

    def tier(self, name: str) -> TierReport:
        """Return the report of the named tier; all zeros if there is none."""
        return next((report for report in self.tiers if report.tier == name), TierReport())

    def count(self, counter: str) -> int:
        return self.counters.get(counter, 0)


@dataclass(frozen=True, slots=True)
class SlotStatus:
    """The states of one slot on one node, as values of the enums in `node/store/slot_states.py`.

    Attributes:
        backfill: Whether the node lacks entries of the slot.
        index: Whether the node has read the index of the slot's persistent entries from its disk.
        validation: Whether the node hides entries of the slot because they may be outdated.
    """

    backfill: str = ""
    index: str = ""
    validation: str = ""


_FORM = by_name(NodeStatus)
_SLOT_FORM = by_name(SlotStatus)


def encode_status(status: NodeStatus) -> Report:
    return Report(cbor2.dumps(_FORM.plain(status)))


def encode_brief_status(node: str, leader: str | None, quorum: bool) -> Report:
    return Report(cbor2.dumps({"id": node, "leader": leader, "quorum": quorum}))


def decode_status(result: object) -> NodeStatus:
    """Decode the answer to a `StatusQuery`, raising ProtocolError if it is malformed."""
    if not isinstance(result, Report):
        raise protocol_error("the node's reply is not a status")
    try:
        status: NodeStatus = _FORM.unpack(decode_plain(result.data))
    except ValueError as error:
        raise protocol_error(f"cannot decode a status: {error}") from None
    return status


def encode_slot_status(status: SlotStatus) -> Report:
    return Report(cbor2.dumps(_SLOT_FORM.plain(status)))


def decode_slot_status(result: object) -> SlotStatus:
    """Decode the answer to a `StatusQuery` for a slot, raising ProtocolError if it is malformed."""
    if not isinstance(result, Report):
        raise protocol_error("the node's reply is not the status of a slot")
    try:
        status: SlotStatus = _SLOT_FORM.unpack(decode_plain(result.data))
    except ValueError as error:
        raise protocol_error(f"cannot decode the status of a slot: {error}") from None
    return status
