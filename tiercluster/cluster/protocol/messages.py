"""The messages that clients and nodes exchange: their limits, their fields, and their kinds.

A verb is a class for its request, one for its reply, and a line in `Kind`. The annotations of the
fields say how they are encoded and what is refused (`common.codec`); rules between the fields
of a request are in its ``check``. `codec` puts the header around them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, IntEnum, auto
from functools import partial
from math import copysign
from operator import itemgetter
from typing import Annotated, Any, NamedTuple, cast, dataclass_transform

from tiercluster.common.codec import (
    ADDITION,
    Form,
    Range,
    Size,
    Unsigned,
    nested,
    other_protocol,
    packed,
)
from tiercluster.operations.operations import UNSTORED as UNSTORED
from tiercluster.operations.operations import FoundIn as FoundIn
from tiercluster.operations.operations import Mode as Mode
from tiercluster.operations.operations import Use as Use
from tiercluster.operations.selectors import EVERYTHING, MAX_SELECTOR_BYTES, selection_of
from tiercluster.operations.stems import MAX_SKIPPED_STEMS
from tiercluster.tiermap.types import Address
from tiercluster.values.limits import (
    MAX_COST_S,
    MAX_KEY_BYTES,
    MAX_NAMESPACE_BYTES,
    MAX_TTL_S,
    MAX_VALUE_BYTES,
)

REPLY = 128  # added to the number of a `Kind` in the header of a reply

MAX_HEADER_BYTES = 4 * 2**20
MAX_BODY_BYTES = 64 * 2**20
MAX_KEYS = 10_000  # per message
# A node serves a request in one piece, so these keep its turns short. Clients split larger calls.
MAX_REQUEST_KEYS = 1000
MAX_READ_BYTES = 16 * 2**20  # of values in the answer to a GET; the others are LEFT_OUT
MAX_INSPECTED_BYTES = 1024  # enough for a tag's token and for an upload lease
MAX_FOUND_PARTS = 256  # in one FindParts or DropValues
MAX_OFFERED_ROWS = 256  # persistent entries in one message between nodes
MAX_SCAN_PAGE = 2000  # with a replica's 1,000 keys, all of the greatest length, they fit a header
CLIENT_ID_BYTES = 8
NO_CLIENT = bytes(CLIENT_ID_BYTES)  # the client id in a member's request
TRUSTED = 0  # in place of an application: a node, the operator, or anybody without credentials
PRIOR_S = 8.0  # a call that began longer ago than this cannot use `Request.prior`
IDEMPOTENCY_KEY_BYTES = 20  # in a Replicate: client, request id, ms for which the answer is kept
QUERY_SEQ = 0  # in place of the number of a `Replicate`
MISS = -1  # in place of a value's size
LEFT_OUT = -2


class WireError(ValueError):
    """Bytes that are not a valid message."""


class OtherProtocol(WireError):
    """A message in another version of the protocol."""

    def __init__(self, them: str, version: int, us: str) -> None:
        super().__init__(other_protocol(them, version, us))
        self.version = version


class OpKind(IntEnum):
    """The kind of change to a key that its owner sends to a replica."""

    PUT = 0
    DROP = 1
    TOUCH = 2
    COPY = 3  # a PUT of an entry that the owner has had before; a full disk may decline it
    RESENT = 4  # a PUT that not every node has confirmed; the replica may have it already


# Hot path: replication uses these plain ints, which are faster than looking up an enum member.
OP_PUT = OpKind.PUT.value
OP_DROP = OpKind.DROP.value
OP_TOUCH = OpKind.TOUCH.value
OP_COPY = OpKind.COPY.value
OP_RESENT = OpKind.RESENT.value

_LAST_OP_KIND = max(OpKind)
EVICTION = 2  # the flags of a DROP that only frees room; a delete's say whether its key was there


class Pressure:
    """Bit flags by which an overloaded node says which work must wait or be refused.

    A replica reports them each time it acknowledges replicated writes.
    """

    NO_ROOM = 1  # no backfill: its disk is out, and its memory is full
    BUSY = 2  # a backfill must wait for its disk
    BEHIND = 4  # the answers to writes must wait for its disk
    FULL = 8  # writes must be refused
    TOMBSTONES = 16  # prefix deletes must be refused


class Status(IntEnum):
    """The outcome of a request, in the header of its reply."""

    OK = 0
    STALE_MAP = 1  # not applied; fields: MapUpdate
    RETRY = 2  # not applied: no lease, lease handoff, or not ready; try again in a moment
    SHED = 3  # not applied: a bounded queue is full
    DEADLINE = 4  # not applied: came too late
    BAD_REQUEST = 5  # fields: Refusal, as for all below
    REFUSED = 6
    NO_QUORUM = 7
    UNKNOWN_REF = 8
    UNKNOWN_OUTCOME = 9  # may have been applied
    FORBIDDEN = 10
    FENCED = 11  # not applied: like RETRY, and the cause is that the node has lost its quorum
    MOVED = 12  # applied, but the key moved before its new owner confirmed the write
    DENIED = 13  # not applied: the credential lacks the right to a namespace
    WAITING = 14  # no answer yet, but a sign of life: the request waits for a disk or a new map
    MISDIRECTED = 15  # not applied: the request is meant for another member (`Request.to`)
    PROCEED = 16  # not applied: the room that the request has asked for is reserved (see `Slow`)


OK = Status.OK  # for the data path: a global is faster to look up than a member of an enum


_CAS = int(Mode.CAS)  # avoids a slow enum lookup, like OK


class PartState(IntEnum):
    """A node's answer about a part of a large value: present, absent, refused, etc."""

    ABSENT = 0
    ARRIVING = 1  # it is being written
    STORED = 2
    OUT = 3  # it is on a disk that is out of service
    ENDED = 4  # its value was evicted, or nobody can read it any more
    BUSY = 5  # ask again: the node is starting, making room, or waiting for something else
    # Only in the answer to a MovePart:
    READY = 6  # the bytes have been moved, or may be
    FAILED = 7  # an error of the disk
    NO_DISK = 8  # this node takes no parts now
    NO_ROOM = 9
    NOT_WORTH_IT = 10  # it would evict values that took much longer to compute
    OVER_QUOTA = 11  # no room in this node's share of the namespace's limit
    QUEUED = 12  # ask again: the disk is at work on as many transfers as the node allows


class Via(IntEnum):
    """Whether a large value's bytes use their own TCP connection, or ordinary requests (RELAY)."""

    CHANNEL = 0
    RELAY = 1


class RowState(IntEnum):
    """A node's answer when another node offers it a copy of a persistent entry (row)."""

    HELD = 0
    WANTED = 1  # the holder has asked the owner for the row
    LACKING = 2
    FULL = 3  # its disk has nothing that the copy may evict
    TOO_LARGE = 4  # the row is too large for the holder's disk, even if that were empty


class Evicts(IntEnum):
    """Which stored values a full disk may evict for an incoming part or replicated entry."""

    NEVER = 0
    CHEAP = 1  # only values that are worth much less, and are neither costly nor much read
    LESSER = 2  # only values that are worth much less
    IF_WORTH_IT = 3  # unless the new value is huge, and much cheaper to compute than the victims
    ALWAYS = 4


# --- The types of fields --------------------------------------------------------------------------


def _unpack_key(plain: Any, min_bytes: int = 1) -> bytes:
    if type(plain) is not bytes or not plain or plain[0] > MAX_NAMESPACE_BYTES:
        raise WireError("a key or prefix has no valid namespace")
    if not min_bytes <= len(plain) - 1 - plain[0] <= MAX_KEY_BYTES:
        raise WireError("a key is empty, shorter than its namespace, or too long")
    return plain


def _unpack_selector(plain: Any) -> bytes:
    if type(plain) is not bytes or len(plain) > MAX_SELECTOR_BYTES:
        raise WireError("a selector is not bytes, or too long")
    selection = selection_of(plain)
    if selection.is_too_long:
        raise WireError("the pattern of a selector is too long")
    if plain != EVERYTHING:
        _unpack_key(selection.prefix, min_bytes=0)
    return plain


_KEY_SEPARATOR = b"\xff"  # UTF-8 never contains it
_KEY_SEPARATOR_INT = _KEY_SEPARATOR[0]  # the same byte, in the form that `in` finds fastest
_BYTES = frozenset((bytes,))
_FIRST_BYTE = itemgetter(slice(1))


def _joined_keys(max_keys: int) -> Form:
    """Return the wire form that joins up to ``max_keys`` keys into one byte string.

    That costs a fifth of a CBOR array. An array is used only if a key contains the separator.
    """

    def pack(keys: tuple[bytes, ...]) -> bytes | tuple[bytes, ...]:
        if len(keys) == 1:
            return keys[0] if _KEY_SEPARATOR_INT not in keys[0] else keys
        joined = _KEY_SEPARATOR.join(keys)
        return joined if joined.count(_KEY_SEPARATOR) + 1 == len(keys) else keys

    def unpack(plain: Any) -> tuple[bytes, ...]:
        """Split a received field into its keys, and validate them.

        The field has the keys either joined by a separator byte, or as a tuple.
        """
        if type(plain) is bytes and _KEY_SEPARATOR_INT not in plain:  # a single key
            return (_unpack_key(plain),)

        # Get the keys, and find out whether they all begin with the same byte. That byte is the
        # length of the key's namespace.
        if type(plain) is bytes:
            keys = tuple(plain.split(_KEY_SEPARATOR, max_keys))
            # Hot path: every key but the first follows a separator, so one search counts them.
            first_byte = plain[:1]
            other_keys_with_that_byte = plain.count(_KEY_SEPARATOR + first_byte)
            have_same_namespace_length = other_keys_with_that_byte == len(keys) - 1
        elif type(plain) is tuple and _BYTES.issuperset(map(type, plain)):  # All items are bytes.
            keys = plain
            have_same_namespace_length = len(set(map(_FIRST_BYTE, keys))) == 1
        else:
            raise WireError("invalid field of keys")
        if len(keys) > max_keys:
            raise WireError(f"this message may have at most {max_keys} keys")

        # If all namespaces are equally long, the same length limits apply to all keys. It is then
        # enough to validate the shortest and the longest key.
        by_size = sorted(keys, key=len)
        to_check = (by_size[0], by_size[-1]) if have_same_namespace_length else keys
        for key in to_check:
            _unpack_key(key)
        return keys

    return Form(unpack, pack)


def _unpack_ttl(plain: Any) -> Any:
    """Validate a received time to live, and clamp it to MAX_TTL_S.

    A longer time is not refused, because the remainder of a maximal TTL may be rounded up on its
    way to a replica.
    """
    if type(plain) not in (float, int) or plain != plain:
        raise WireError("a time to live is not a number")
    return plain if -MAX_TTL_S <= plain <= MAX_TTL_S else copysign(MAX_TTL_S, plain)


EncodedKey = Annotated[bytes, Form(_unpack_key)]  # see `namespaced_key`
Prefix = Annotated[bytes, Form(partial(_unpack_key, min_bytes=0))]  # at least a whole namespace
Selector = Annotated[bytes, Form(_unpack_selector)]  # see `operations/selectors.py`
Keys = Annotated[tuple[EncodedKey, ...], _joined_keys(MAX_REQUEST_KEYS)]
OfferedKeys = Annotated[tuple[EncodedKey, ...], _joined_keys(MAX_OFFERED_ROWS)]
ManyKeys = Annotated[tuple[EncodedKey, ...], _joined_keys(MAX_KEYS)]
Ttl = Annotated[float, Form(_unpack_ttl)]  # seconds
Ttls = Annotated[tuple[Ttl | None, ...], Size(MAX_KEYS)]
Int32 = Annotated[int, Range(-(2**31), 2**31 - 1)]
Int32s = Annotated[tuple[Int32, ...], packed("i", MAX_KEYS)]
Int64s = Annotated[tuple[int, ...], packed("q", MAX_KEYS)]


@dataclass_transform(frozen_default=True)
def message[TT](cls: type[TT]) -> type[TT]:
    """Make the class a dataclass that is frozen only for the type checker.

    Each call creates several messages, and a truly frozen one takes three times as long to create.
    All messages share their methods for comparing and printing, since compiling those for each
    class would add a twentieth to the start of every client.
    """
    for name, method in ("__eq__", _is_equal), ("__hash__", _hash), ("__repr__", _describe):
        setattr(cls, name, method)
    return dataclass(slots=True, eq=False, repr=False)(cls)


def _fields_of(instance: Any) -> dict[str, Any]:
    return {name: getattr(instance, name) for name in instance.__dataclass_fields__}


def _is_equal(instance: Any, other: object) -> bool:
    if type(other) is not type(instance):
        return cast(bool, NotImplemented)
    return _fields_of(instance) == _fields_of(other)


def _hash(instance: Any) -> int:
    return hash(tuple(_fields_of(instance).values()))


def _describe(instance: Any) -> str:
    shown = ", ".join(f"{name}={value!r}" for name, value in _fields_of(instance).items())
    return f"{type(instance).__qualname__}({shown})"


# --- Within replication messages ------------------------------------------------------------------


@message
class LedgerLag:
    """Describes replicated changes that a node has applied, but may not have made durable yet.

    The ledger keeps the node's persistent entries on disk.

    Attributes:
        seq: The number of the last replication message with such a change.
        required_commit: The number of the ledger commit that makes this message durable, and all
            before it.
        has_row: From a replica, a byte for each op of message ``seq``: whether it has changed a key
            that the ledger may have. Answers about the other keys need not wait.
    """

    seq: Unsigned
    required_commit: Unsigned
    has_row: bytes


@message
class Departure:
    """The record that a node has stopped storing a slot, kept so that it can catch up later.

    The log is the list of the slot's keys that have changed since.

    Attributes:
        left_version: The version of the first map in which the node is not a holder.
        commit: The last commit that it has reported of its ledger; 0 if none was heard.
    """

    node: str
    left_version: Unsigned
    commit: Unsigned


@message
class SlotHistory:
    """The wire form of the list of keys that have changed in a slot since nodes left it.

    A returning node learns from it which of its stored entries are still current. `SlotLog`
    explains the fields.
    """

    slot: Unsigned
    since: Unsigned
    intervals: tuple[tuple[Unsigned, Int64s, tuple[tuple[Selector, Unsigned], ...]], ...]
    departures: tuple[Departure, ...]
    was_owner_incomplete: bool
    is_partial: bool


_LOG_ITEMS = 2**15  # the most CBOR items in all logs of one message
# A log without its slot and keys, and the slots that share it, each with the keys of each interval.
_AlikeLogs = tuple[SlotHistory, tuple[tuple[Unsigned, tuple[Int64s, ...]], ...]]
_GROUPED_LOGS = nested(_AlikeLogs, MAX_HEADER_BYTES, _LOG_ITEMS)


def _pack_logs(logs: Sequence[SlotHistory]) -> Any:
    """Encode the logs of several slots, and what they have in common only once.

    Most slots have the same departures and prefix deletes. Decoding those for each slot would hold
    up the pings behind them, so replicas would go out of sync, and the logs would be sent again.
    """
    if not logs:
        return b""

    # Group the logs that are equal apart from their slot and their keys.
    groups: dict[SlotHistory, list[tuple[int, list[Int64s]]]] = {}
    for log in logs:
        common_part = _with_keys(log, 0, [()] * len(log.intervals))
        keys_by_interval = [keys for _, keys, _ in log.intervals]
        groups.setdefault(common_part, []).append((log.slot, keys_by_interval))
    return _GROUPED_LOGS.plain([*groups.items()])


def _unpack_logs(plain: Any) -> tuple[SlotHistory, ...]:
    if plain == b"":
        return ()
    groups = _GROUPED_LOGS.unpack(plain)
    return tuple(_with_keys(common, *own) for common, slots in groups for own in slots)


def _with_keys(log: SlotHistory, slot: int, keys: Sequence[Int64s]) -> SlotHistory:
    pairs = zip(log.intervals, keys, strict=True)
    intervals = tuple((began, changed, prefixes) for (began, _, prefixes), changed in pairs)
    return replace(log, slot=slot, intervals=intervals)


SlotHistories = Annotated[tuple[SlotHistory, ...], Form(_unpack_logs, _pack_logs)]


# --- Replies --------------------------------------------------------------------------------------


class Result:
    """The fields of a reply."""

    __slots__ = ()


@message
class Values(Result):
    """The answer to a read. Each field has one item per key, and the values are in the body.

    ``versions``, ``ttls`` and ``found_in`` are empty unless `Get.meta` was set.

    Attributes:
        sizes: The size of each value. MISS means absent. LEFT_OUT means that the value was not
            read, for lack of room or time, and must be requested again.
        flags: Each value's flags, with the PERSISTENT and COST bits only if `Get.meta` was set.
        ttls: The remaining seconds; None for an entry that never expires.
        found_in: The `FoundIn` where each value was found.
        claimed: The version of the claim that this read has stored, or 0. May be empty.
    """

    sizes: Int32s
    flags: bytes
    versions: Int64s = ()
    ttls: Ttls = ()
    found_in: bytes = b""
    claimed: Int64s = ()


@message
class Stored(Result):
    """The answer to a `Store`: each key's new version, or 0 if the value was not stored.

    UNSTORED means that the condition of an ADD, REPLACE or CAS held, but no tier took the value.
    """

    versions: Annotated[Sequence[int], packed("q", MAX_KEYS)]


@message
class Flags(Result):
    """The answer to a `Delete` or a `Touch`: whether each key was found."""

    found: Annotated[tuple[bool, ...], Size(MAX_KEYS)]


@message
class Counter(Result):
    """The answer to an `Incr`.

    Attributes:
        found: False if the key was absent, and no initial value was given.
        integer: False if the stored value is not an integer.
    """

    found: bool
    integer: bool
    value: int
    version: int


@message
class Peeked(Result):
    """The answer to a `Peek`: the metadata of each key, without its value.

    Attributes:
        versions: 0 for an absent key.
        ttls: The remaining seconds; None for an entry that never expires.
        heads: Each entry's leading metadata, such as its tags (`head_of`); empty unless requested.
        sizes: Each entry's size, or 0 if the node has read only its head; empty like ``heads``.
    """

    versions: Int64s
    ttls: Ttls
    flags: bytes
    heads: Annotated[tuple[bytes, ...], Size(MAX_KEYS)] = ()
    sizes: Int64s = ()


@message
class Page(Result):
    """One page of a scan's keys, and the cursor of the next page, which is -1 at the end."""

    keys: ManyKeys
    cursor: int


@message
class ReplicaPage(Result):
    """One page of the keys that a replica has in some slots; answers `ReplicaKeys`.

    Attributes:
        lacking: The requested slots in which the replica lacks entries.
        slot: The slot in which the next page begins; -1 at the end.
        key_hash: The position in that slot at which the next page begins.
        complete_slots: The requested slots that are complete.
    """

    keys: ManyKeys
    lacking: Int32s
    slot: int
    key_hash: Unsigned
    complete_slots: Int32s = ()


@message
class VersionsPage(Result):
    """One page of the versions of the entries on a replica's disk; answers `ReplicaVersions`.

    Attributes:
        counts: How many of ``versions`` belong to each of ``slots``.
        slot: The slot in which the next page begins; -1 at the end.
        key_hash: The position in that slot at which the next page begins.
    """

    slots: Int32s
    counts: Int32s
    versions: Int64s
    slot: int
    key_hash: Unsigned


@message
class Count(Result):
    """The answer to one step of deleting a prefix or freeing disk space, with the next cursor."""

    count: int
    cursor: int


@message
class PartStates(Result):
    """A node's answer to which parts of large values it has: a `PartState` byte for each.

    ``takes_parts`` says whether the node would accept new files.
    """

    states: bytes
    takes_parts: bool = False


@message
class RowStates(Result):
    """A node's answer to whether it has certain persistent entries, as `RowState` bytes.

    There is one byte for each key of an `OfferRows`.
    """

    states: bytes


@message
class PartMoved(Result):
    """The answer to a request to read or write a part of a large value.

    The bytes of a read are in the body, unless they use a dedicated TCP connection (channel).

    Attributes:
        state: A `PartState`.
        written: How many bytes the node has of a part that is being written.
        ticket: A packed `ChannelTicket`; empty if the node offers no channel.
        evicted: The number of live values just evicted to make room for the part; 0 if the request
            has also brought a piece.
        rest_ms: How long the sender should pause before its next background copies.
    """

    state: Unsigned
    written: Unsigned = 0
    ticket: bytes = b""
    evicted: Unsigned = 0
    rest_ms: Unsigned = 0


@message
class Welcome(Result):
    """The answer to a `Hello`, with the node's identity and its tier map.

    Attributes:
        incarnation: Equals the incarnation of ``node`` in ``map`` only if this process has joined.
        map: A snapshot of the tier map (`tiermap.encoding`).
        direct_port: Accepts the same messages over plain TCP (`framing`); 0 if there is none. With
            encryption, the body may hold a `framing.Ticket` instead.
        unreserved_bytes: A client that would have more than this in large writes under way must
            first ask for room (see `Slow`). None if the node has ample memory.
    """

    node: str
    incarnation: str
    map: bytes
    direct_port: Unsigned = 0
    unreserved_bytes: Unsigned | None = None


@message
class MapUpdate(Result):
    """A tier map, as a full snapshot or as a delta.

    Attributes:
        base: The version to which the delta applies; 0 for a snapshot.
        has_lost_quorum: The member reaches no majority, so others may have a newer map. Set only in
            a push, or in the answer to a Subscribe.
        events: The events that led to this map, if the subscriber has asked for a replay.
    """

    base: int
    data: bytes
    has_lost_quorum: bool = False
    events: Annotated[tuple[bytes, ...], Size(MAX_KEYS)] = ()


@message
class Decided(Result):
    """The outcome of a proposed change to the tier map: an `OutcomeCode`, why, and the version."""

    code: str
    reason: str
    version: int


@message
class Report(Result):
    """The answer to a status query, a usage query or a test of a tier, encoded in CBOR."""

    data: bytes


@message
class EventList(Result):
    """The answer to an `EventsQuery`: the cluster's recent events, each encoded separately."""

    events: Annotated[tuple[bytes, ...], Size(MAX_KEYS)]


@message
class Pong(Result):
    """The answer to a heartbeat, which may permit its sender to serve keys for a short time.

    Attributes:
        lease_ms: How long the ping's sender may serve, from when it sent the ping; 0 for no lease.
        withholds_confirmation: The answering node grants no leases, or cannot yet confirm that
            earlier owners of keys have stopped serving.
        cluster_id: As in `TierMap`.
    """

    node: str
    incarnation: str
    sent_ms: int
    map_version: int
    digest: str
    lease_ms: Unsigned
    withholds_confirmation: bool = False
    cluster_id: str = ""


@message
class Confirmed(Result):
    """A replica's acknowledgement of the `Replicate` messages that it has applied.

    Attributes:
        incarnation: The replica's incarnation.
        epoch: The epoch of the replication stream.
        applied: All messages up to this sequence number have been applied.
        why: The reason, if the replica has refused the message that this answers.
        pressure: The replica's `Pressure` bits.
        is_of_query: This answers a `Replicate` with QUERY_SEQ.
        rest_ms: After a message with background copies, how long the sender should pause before the
            next copies; 0 if the replica has no clients.
    """

    incarnation: str
    epoch: Unsigned
    applied: Unsigned
    why: str
    pressure: Unsigned = 0
    is_of_query: bool = False
    rest_ms: Unsigned = 0
    lag: LedgerLag | None = None  # the changes that the replica may not have on disk yet
    durable: Unsigned = 0  # the last commit of its ledger


@message
class Refusal(Result):
    """The explanation in a reply whose status is neither OK nor STALE_MAP.

    Attributes:
        text: For people; code must not depend on its wording.
        lacks_body: The request refers to a value that the node no longer keeps (see `Slow`).
    """

    text: str
    lacks_body: bool = False


@dataclass(frozen=True, slots=True)
class Slowness:
    """How slow a disk was in a speed test, in each direction. Anything above 1 is slow."""

    writing: float
    reading: float


@message
class SlownessReply(Result):
    """The result of a node's recent speed tests; None if it has none yet."""

    slowness: Slowness | None


@message
class Ack(Result):
    """The answer to a request that has no result."""


# --- Requests -------------------------------------------------------------------------------------


class Fields:
    """The fields of a request."""

    __slots__ = ()

    def check(self, body_bytes: int) -> None:
        """Raise WireError unless the fields agree with each other and with the body's size."""


def _add_up(sizes: tuple[int, ...], body_bytes: int) -> bool:
    """Whether values of these sizes are valid, and make up a body of this size."""
    if len(sizes) == 1:
        return sizes[0] == body_bytes <= MAX_VALUE_BYTES
    are_valid = not sizes or 0 <= min(sizes) <= max(sizes) <= MAX_VALUE_BYTES
    return are_valid and sum(sizes) == body_bytes


@message
class Get(Fields):
    """A request for the values of some keys.

    Attributes:
        meta: Also return each entry's version and TTL, and where it was found.
        at_once: Answer from memory only, leaving out values that would need a wait.
        claims: Empty, or a token for each key. A missing key whose token is not 0 gets a
            claim (`encode_claim`), if the sender could write the key now. The request still counts
            as a read: a claim reads as a miss, so a repeated or late request changes nothing
            visible.
        inline_bytes: A large value of one part and up to this size may be returned like an entry,
            in place of its manifest.
    """

    keys: Keys
    meta: bool = False
    at_once: bool = False
    claims: Int64s = ()
    inline_bytes: Annotated[int, Range(0, MAX_VALUE_BYTES)] = 0

    def check(self, body_bytes: int) -> None:
        if self.claims and len(self.claims) != len(self.keys):
            raise WireError("the lists in a Get request differ in length")


@message
class Store(Fields):
    """A request to write the values in the body under some keys.

    In any mode but SET, each key may have an *attachment*: an entry of raw bytes in the same slot.
    It is stored, with the same cost and persistence, if its key meets the mode's condition. The
    answer says nothing about attachments.

    Attributes:
        ttls: One TTL for all keys, or one per key; None for no expiry.
        versions: The expected version of each key; only for CAS.
        is_fill: The write only caches what a caller has computed, and invalidates nothing. So the
            owner may decline it, and keep the old entry. It has no effect on a SET.
    """

    mode: Annotated[int, Range(0, len(Mode) - 1)]
    keys: Keys
    sizes: Int32s
    flags: bytes
    ttls: Ttls
    versions: Int64s = ()
    is_fill: bool = False
    attached_keys: Keys = ()
    attached_values: Annotated[tuple[bytes, ...], Size(MAX_REQUEST_KEYS)] = ()
    attached_ttls: Ttls = ()

    def check(self, body_bytes: int) -> None:
        """Raise WireError unless the lists match each other and the size of the body."""
        key_count = len(self.keys)
        ttl_count = len(self.ttls)
        has_valid_ttls = ttl_count > 0 and ttl_count in (1, key_count)
        if not (key_count == len(self.sizes) == len(self.flags) and has_valid_ttls):
            raise WireError("the lists in a Store request differ in length")

        if not _add_up(self.sizes, body_bytes):
            raise WireError("the sizes in a Store request do not match its body")
        if body_bytes > MAX_VALUE_BYTES:
            raise WireError(f"a Store request may have at most {MAX_VALUE_BYTES} bytes of values")

        expected_version_count = key_count if self.mode == _CAS else 0
        if len(self.versions) != expected_version_count:
            raise WireError(
                "a Store request must have a version for each key if it is a compare-and-set, and "
                "no versions otherwise"
            )

        if self.attached_keys:
            lengths = {len(self.attached_keys), len(self.attached_values), len(self.attached_ttls)}
            if self.mode == Mode.SET or lengths != {key_count}:
                raise WireError(
                    "only a conditional Store request can write extra entries, one for each key"
                )


@message
class Delete(Fields):
    """A request to delete keys; with a ``version``, only an entry that still has that version."""

    keys: Keys
    version: int | None = None


@message
class Incr(Fields):
    """A request to add ``delta`` to a counter; `store.operations.Incr` explains the fields."""

    key: EncodedKey
    delta: int
    initial: int | None
    ttl: Ttl | None
    persist: bool = False

    @property
    def keys(self) -> tuple[bytes]:
        return (self.key,)


@message
class Touch(Fields):
    """A request to change when some keys expire."""

    keys: Keys
    ttl: Ttl | None


@message
class Peek(Fields):
    """A request for the metadata of some keys, without their values.

    Attributes:
        with_heads: Also return each entry's tags and, for a large value, the description of its
            files.
    """

    keys: Keys
    with_heads: bool = False


@message
class Inspect(Fields):
    """A read by which a node finds out whether a large value is still referenced.

    It does not count as a hit. The answer is MISS only if the key is certainly absent, and LEFT_OUT
    in case of doubt. Of a value above MAX_INSPECTED_BYTES, only the head is returned (`head_of`).

    Attributes:
        heads: Read no values, and only report in the flags which entries are persistent.
    """

    keys: Keys
    heads: bool = False


@message
class Retire(Fields):
    """A request to make entries non-persistent, and to let them expire within ``ttls``.

    It applies only to entries that still have these ``versions``. They keep their values and
    versions. See `node/store/ledger/orphans.py`.
    """

    keys: Keys
    versions: Int64s
    ttls: Ttls

    def check(self, body_bytes: int) -> None:
        if not len(self.keys) == len(self.versions) == len(self.ttls):
            raise WireError("the lists in a request to retire entries differ in length")


@message
class FindParts(Fields):
    """Asks a node which of these parts of large values it has.

    Attributes:
        parts: The parts, each encoded by `Part.pack`.
        use: A `Use`: whether to keep the files for a moment, and to count a hit.
        hits: Sent only by another holder: how often it has seen each part's value read, so that all
            holders rank the value alike for eviction.
        ends_lease: Their writer gives up the lease that it has sent with them.
    """

    parts: Annotated[tuple[bytes, ...], Size(MAX_FOUND_PARTS)]
    use: Annotated[int, Range(0, len(Use) - 1)] = 0
    hits: Int32s = ()
    ends_lease: bool = False


@message
class MovePart(Fields):
    """A request to read or write the bytes from ``start`` to ``end`` in a large value's part.

    The first write reserves room for the whole part. With `Via.RELAY` the bytes are in the body.

    Attributes:
        evicts: An `Evicts`, which says what may be evicted to make room.
        cost: The seconds that each byte of the value took to compute.
        value_bytes: The size of the whole value, as far as its writer knows it.
        hits: How often the value was read, if the sender is a holder.
        is_copy: A holder is copying the part in the background, and no client is waiting.
        lease_s: For how long to keep the part although its value has no manifest yet.
        channel: The name of an idle channel on which the ticket will be presented, if any.
        is_patient: The sender would rather wait for a late disk than turn to another member.
        is_cheap: The sender would rather not store the value than wait in a long queue.
    """

    part: bytes
    start: Unsigned
    end: Unsigned
    via: Annotated[int, Range(0, len(Via) - 1)]
    is_write: bool = False
    evicts: Annotated[int, Range(0, len(Evicts) - 1)] = 0
    cost: Annotated[float, Range(0, MAX_COST_S)] = 0.0
    value_bytes: Unsigned = 0
    hits: Annotated[int, Range(0, 2**31 - 1)] = 0
    is_copy: bool = False
    lease_s: Ttl = 0.0
    channel: bytes = b""
    is_patient: bool = False
    is_cheap: bool = False


@message
class DropValues(Fields):
    """Tells a node that the sender has evicted its parts of these large values.

    Attributes:
        is_final: The receiver must drop its parts, too. Otherwise it decides by the next two
            fields.
        limit_bytes: The size limit of the sender's disk.
        is_short: The sender's disk is short of space.
    """

    ids: Annotated[tuple[bytes, ...], Size(MAX_FOUND_PARTS)]
    is_final: bool = True
    limit_bytes: Unsigned = 0
    is_short: bool = False


@message
class Reclaim(Fields):
    """A request to free the disk space of deleted entries.

    Begin with cursor 0, which covers all deletions so far. Repeat the request with the cursor of
    each answer, until that is 0.
    """

    cursor: Unsigned


@message
class Scan(Fields):
    """A request for one page of the keys with a prefix.

    Attributes:
        prefix: An encoded prefix, which begins with a namespace.
        cursor: Where to continue. It means the same on all nodes: ``(slot << 24) + hash``.
        skipped_stems: The keys with these stems may be left out; see `operations/stems.py`.
        with_replicas: Also list the keys that only a replica still has, since the owner has evicted
            them. Send this only once all nodes run 0.3.0 or later.
    """

    prefix: Prefix
    cursor: int
    limit: int
    skipped_stems: Annotated[tuple[EncodedKey, ...], _joined_keys(MAX_SKIPPED_STEMS)] = ()
    with_replicas: bool = field(default=False, metadata=ADDITION)


@message
class DeletePrefix(Fields):
    """A request to delete from one node all keys with a prefix, or those that a selector picks.

    The request with cursor 0 deletes all the keys. Further requests with the answer's cursor only
    count them, and are optional.
    """

    selector: Selector
    cursor: int


@message
class Hello(Fields):
    """The first request on a connection."""


@message
class Subscribe(Fields):
    """A request to push tier map changes to this connection, renewed every few seconds.

    Attributes:
        version: The version of the subscriber's map.
        replay: For subscribers that are nodes: first push each change since ``version``, if still
            available, and send every map in full, with its events.
        digest: The digest of the subscriber's map. A member with the same map answers with a
            `MapUpdate` without data.
    """

    version: int
    replay: bool = False
    digest: str = ""


@message
class Propose(Fields):
    """A request to change the tier map, answered once the receiving node has applied the change.

    ``command`` is encoded by `tiermap.command_encoding`.
    """

    command: bytes


@message
class StatusQuery(Fields):
    """A request for the node's `NodeStatus`, which comes in a `Report`.

    Attributes:
        brief: Report only ``id``, ``leader`` and ``quorum``, which map subscribers poll every
            second.
        slot: Report only the `SlotStatus` of this slot, in place of the node's status.
    """

    brief: bool = False
    slot: int | None = None


@message
class UsageQuery(Fields):
    """A request for the node's last counted `NodeUsage`, which comes at once in a `Report`.

    Attributes:
        recount: Also begin a new count. Poll without this flag until the count is over.
    """

    recount: bool = False


@message
class TopKeysQuery(Fields):
    """Like `UsageQuery`, but also lists the most-read keys, and the largest found by a recount."""

    recount: bool = False


@message
class EventsQuery(Fields):
    """A request for the cluster's events since a map version."""

    since: int


@message
class Fault(Fields):
    """A request to inject a fault into a tier's I/O path.

    Attributes:
        kind: The kind of fault; an empty string clears the fault.
        for_ms: The fault ends by itself after this time, unless it is 0.
    """

    tier: str
    kind: str
    ms: float
    rate: float
    for_ms: float = 0.0


@message
class Probe(Fields):
    """A request to test one of the node's tiers through its real I/O path."""

    tier: str


@message
class Ping(Fields):
    """A heartbeat between nodes. All fields describe the sender.

    Attributes:
        sent_ms: The time on the sender's clock, which the `Pong` echoes.
        map_version: The version of the map that the sender's shard has applied.
        fully_synced: The sender has all entries that this map assigns to it.
        withholds_confirmation: The sender grants no leases, or cannot yet confirm that earlier
            owners of keys have stopped serving.
        hands_over: The sender was asked to stop, and waits until the others are fully synced.
        lacking: In how many of its slots the sender may lack entries.
        wants_ping_back: The sender wants a ping in return.
        sole_parts: How many of the sender's parts of large values may be on no member that stays.
        commit: The last commit of the sender's ledger.
        has_suspended: The sender has persistent entries that it may use again only after learning
            which keys have changed in its absence, or entries that backfills had to pass over.
        progress: A counter that rises while the sender's copying makes progress.
        keeps_last_copies: The sender is stopping with last copies for which others have no room.
    """

    node: str
    incarnation: str
    sent_ms: int
    map_version: int
    digest: str
    leaving: bool
    fully_synced: bool = False
    withholds_confirmation: bool = False
    hands_over: bool = False
    lacking: Unsigned = 0
    wants_ping_back: bool = False
    sole_parts: Unsigned = 0
    commit: Unsigned = 0
    has_suspended: bool = False
    progress: Unsigned = 0
    keeps_last_copies: bool = False


@message
class SlownessQuery(Fields):
    """A request for the result of recent speed tests, from a node whose own disk seems slow."""


@message
class ClusterInfo(Fields, Result):
    """Says which cluster the node at ``address`` belongs to, and how recent its map is.

    A node sends this to the address of a missing member, and the answer describes the receiver in
    turn. Fields not listed here are those of `TierMap`.

    Attributes:
        is_member: The sending process has joined the cluster.
        has_quorum: The sender also holds a lease, so its voters are alive.
        expects: The member that the sender expects at the receiver's address, if any.
    """

    address: Address
    cluster_id: str
    recovery_version: Unsigned
    recovery: str
    version: Unsigned
    voters_since: Unsigned = 0
    is_member: bool = False
    has_quorum: bool = False
    cluster: str = ""
    expects: str = ""


@message
class Replicate(Fields):
    """One message in the stream of an owner's writes to a replica.

    ``incarnation``, ``to`` and ``epoch`` identify the stream. ``kinds`` (`OpKind`), ``keys``,
    ``versions``, ``sizes``, ``flags`` and ``ttls`` have one item per operation. The values are in
    the body.

    Attributes:
        incarnation: The owner's incarnation.
        to: The replica's incarnation.
        seq: The sequence number, from 1. With QUERY_SEQ the message is empty, and only asks for a
            `Confirmed`.
        idempotency_keys: Empty, or 20 bytes per operation: client id, request id, and ms to
            remember.
        sent_ms: The time of sending on the receiver's clock, from which ``ttls`` count; 0 if
            unknown.
        cleared: After the operations, delete the entries in these slots that the selector
            ``prefix`` covers, with a version up to ``cleared_version``.
        backfilled: The slots that have now been sent completely, for the `StartBackfill` with
            ``loss_number``.
        position: How many bytes the owner has queued for more than one replica so far.
        replicated: The position up to which all replicas have those bytes.
        kept: The versions from the replica's `VersionsPage` that are current after these
            operations.
        kept_ttls: The TTL for each of ``kept``.
        kept_spans: Four numbers for each run in ``kept``: the slot, the first and last position in
            that slot, and the count.
    """

    node: str
    incarnation: str
    to: str
    epoch: Unsigned
    seq: Unsigned
    kinds: bytes
    keys: ManyKeys
    versions: Int64s
    sizes: Int32s
    flags: bytes
    ttls: Ttls
    idempotency_keys: bytes
    sent_ms: Unsigned
    prefix: bytes = b""
    cleared: Int32s = ()
    backfilled: Int32s = ()
    cleared_version: Unsigned = 0
    loss_number: Unsigned = 0
    position: Unsigned = 0
    replicated: Unsigned = 0
    kept: Int64s = ()
    kept_ttls: Ttls = ()
    kept_spans: Int64s = ()
    lag: LedgerLag | None = None  # the changes that the owner may not have on disk yet
    durable: Unsigned = 0  # the last commit of its ledger
    logs: SlotHistories = ()  # they are applied before the ops

    def check(self, body_bytes: int) -> None:
        """Raise WireError unless the lists match each other and the size of the body."""
        count = len(self.keys)
        lists_with_item_per_key = (self.kinds, self.versions, self.sizes, self.flags, self.ttls)
        if set(map(len, lists_with_item_per_key)) != {count}:
            raise WireError("the lists in a Replicate request differ in length")
        if not _add_up(self.sizes, body_bytes):
            raise WireError("the sizes in a Replicate request do not match its body")
        if count and (max(self.kinds) > _LAST_OP_KIND or min(self.versions) < 0):
            raise WireError("a Replicate request has an unknown operation or an invalid version")
        if len(self.idempotency_keys) not in (0, count * IDEMPOTENCY_KEY_BYTES):
            raise WireError("a Replicate request has the wrong number of idempotency keys")

        if self.kept or self.kept_spans or self.kept_ttls:
            # `kept_spans` is a flat list of (slot, first position, last position, count). Each
            # count says how many of the versions in `kept` belong to that span.
            version_counts = self.kept_spans[3::4]
            are_spans_complete = len(self.kept_spans) % 4 == 0
            if not (are_spans_complete and _add_up(version_counts, len(self.kept))):
                raise WireError(
                    "the fields kept and kept_spans of a Replicate request do not match"
                )
            if len(self.kept) != len(self.kept_ttls):
                raise WireError(
                    "the fields kept and kept_ttls of a Replicate request differ in length"
                )


@message
class StartBackfill(Fields):
    """Asks the receiver to copy all entries of these slots to ``node`` (a backfill).

    Attributes:
        loss_number: The loss number of the sender (`Completeness`), which comes back with each slot
            that is completely copied. Another name for the field would need a new PROTOCOL.
        has_more: Asks for the reverse: the receiver should start a backfill of its own, because
            ``node`` can again read entries that earlier backfills have skipped.
    """

    node: str
    incarnation: str
    to: str
    slots: Int32s
    loss_number: Unsigned = 0
    has_more: bool = False


@message
class HasFetched(Fields):
    """Asks a node to confirm that it has copied all it needs of these slots from the sender.

    The sender has returned with persistent values of slots that have moved to other nodes.
    """

    slots: Int32s


def _check_worths(keys: tuple[bytes, ...], worths: tuple[int, ...]) -> None:
    if len(worths) != len(keys) or not all(0 <= worth <= 0xFFFF for worth in worths):
        raise WireError("each key needs an eviction priority from 0 to 65535")


@message
class NoteReads(Fields):
    """Tells a replica that clients have read these keys at their owner ``node``.

    Attributes:
        worths: Each key's eviction priority at the owner (`node/store/ledger/worths.py`). For a key
            that is not persistent, it holds only the number of hits.
    """

    node: str
    keys: OfferedKeys
    worths: Int32s

    def check(self, body_bytes: int) -> None:
        _check_worths(self.keys, self.worths)


@message
class RowsEvicted(Fields):
    """Tells another node with these persistent keys that the sender has evicted its copies.

    ``limit_bytes`` is the size limit of the sender's disk, and ``is_short`` says that this disk is
    short of space. The receiver decides by them whether to drop its own copies.
    """

    keys: OfferedKeys
    limit_bytes: Unsigned
    is_short: bool


@message
class OfferRows(Fields):
    """Offers copies of persistent entries to another node that should have them, but may not.

    Attributes:
        worths: Each key's eviction priority.
        is_last: The sender is about to leave, so the receiver's copy would be the only one.
        returns: The sender is only stopping, so entries that find no room can wait on its disk.
    """

    keys: OfferedKeys
    worths: Int32s
    is_last: bool
    returns: bool = False

    def check(self, body_bytes: int) -> None:
        _check_worths(self.keys, self.worths)


@message
class WantRows(Fields):
    """Asks the owner to send the entries of these keys in its replication stream to ``node``."""

    node: str
    keys: OfferedKeys


@message
class ReplicaGet(Fields):
    """A read from a replica, with all metadata, by an owner that lacks entries.

    Attributes:
        heads: Leave out the values.
        is_backfill: The read belongs to a bulk copy of slots (a backfill). An entry in a tier that
            is out of service is not reported as absent while such copies wait for that tier.
        must_be_sure: Do not report such an entry as absent even after that wait has ended.
        step_bytes: For background work, leave out further values after this many bytes; 0 if a
            client is waiting.
    """

    keys: Keys
    heads: bool = False
    is_backfill: bool = False
    must_be_sure: bool = False
    step_bytes: Unsigned = 0


@message
class ReplicaKeys(Fields):
    """A request for one page of a replica's keys with this prefix in these slots.

    Attributes:
        slot: The slot in which the page begins.
        key_hash: The position in that slot at which the page begins.
        most: The most keys in the page; 0 for the default.
    """

    prefix: bytes
    slots: Int32s
    slot: Unsigned
    key_hash: Unsigned
    most: Unsigned = 0


@message
class ReplicaVersions(Fields):
    """A request for one page of the versions on a replica's disk, paged like `ReplicaKeys`."""

    slots: Int32s
    slot: Unsigned
    key_hash: Unsigned


# --- Kinds ----------------------------------------------------------------------------------------


class Role(IntEnum):
    """The kind of credential that a request requires. Each role includes the earlier ones."""

    CLIENT = auto()
    ADMIN = auto()
    NODE = auto()


class Handler(Enum):
    """The component of a node that answers a request."""

    READ = auto()  # of the request's keys
    WRITE = auto()
    READ_ALL = auto()  # of all keys of the node
    WRITE_ALL = auto()
    SUBSCRIBERS = auto()
    REPORTS = auto()
    CONTROL = auto()
    HEARTBEATS = auto()
    ENGINE = auto()


class Spec(NamedTuple):
    """A request kind's message classes, the lowest role that may send it, and its handler."""

    request: type[Fields]
    reply: type[Result]
    role: Role
    handler: Handler


class Kind(IntEnum):
    """Every kind of message.

    Each row has the number on the wire, the request and reply classes, the role that may send the
    request, and the node's component that answers. Kinds without a request are pushed by the node,
    with request id 0.
    """

    GET = 1, Get, Values, Role.CLIENT, Handler.READ
    STORE = 2, Store, Stored, Role.CLIENT, Handler.WRITE
    DELETE = 3, Delete, Flags, Role.CLIENT, Handler.WRITE
    INCR = 4, Incr, Counter, Role.CLIENT, Handler.WRITE
    TOUCH = 5, Touch, Flags, Role.CLIENT, Handler.WRITE
    PEEK = 6, Peek, Peeked, Role.CLIENT, Handler.READ
    SCAN = 7, Scan, Page, Role.CLIENT, Handler.READ_ALL
    DELETE_PREFIX = 8, DeletePrefix, Count, Role.CLIENT, Handler.WRITE_ALL
    INSPECT = 10, Inspect, Values, Role.NODE, Handler.READ
    FIND_PARTS = 13, FindParts, PartStates, Role.CLIENT, Handler.ENGINE
    MOVE_PART = 14, MovePart, PartMoved, Role.CLIENT, Handler.ENGINE
    RETIRE = 16, Retire, Flags, Role.NODE, Handler.WRITE
    RECLAIM = 17, Reclaim, Count, Role.CLIENT, Handler.ENGINE
    HELLO = 20, Hello, Welcome, Role.CLIENT, Handler.REPORTS
    SUBSCRIBE = 21, Subscribe, MapUpdate, Role.CLIENT, Handler.SUBSCRIBERS
    MAP_PUSH = 22, None, MapUpdate
    PROPOSE = 23, Propose, Decided, Role.ADMIN, Handler.CONTROL
    STATUS = 24, StatusQuery, Report, Role.CLIENT, Handler.REPORTS
    EVENTS = 25, EventsQuery, EventList, Role.CLIENT, Handler.REPORTS
    FAULT = 26, Fault, Ack, Role.ADMIN, Handler.ENGINE
    PROBE = 27, Probe, Report, Role.ADMIN, Handler.CONTROL
    RECEIVING = 31, None, Ack
    USAGE = 37, UsageQuery, Report, Role.CLIENT, Handler.ENGINE
    TOP_KEYS = 38, TopKeysQuery, Report, Role.ADMIN, Handler.ENGINE
    PEER_PING = 40, Ping, Pong, Role.NODE, Handler.HEARTBEATS
    REPLICA_VERSIONS = 41, ReplicaVersions, VersionsPage, Role.NODE, Handler.ENGINE
    REPLICA_GET = 42, ReplicaGet, Values, Role.NODE, Handler.ENGINE
    REPLICA_KEYS = 43, ReplicaKeys, ReplicaPage, Role.NODE, Handler.ENGINE
    REPLICATE = 44, Replicate, Confirmed, Role.NODE, Handler.ENGINE
    BACKFILL = 45, StartBackfill, Ack, Role.NODE, Handler.ENGINE
    PEER_SLOWNESS = 46, SlownessQuery, SlownessReply, Role.NODE, Handler.ENGINE
    PEER_CLUSTER = 49, ClusterInfo, ClusterInfo, Role.NODE, Handler.HEARTBEATS
    DROP_VALUES = 50, DropValues, Ack, Role.NODE, Handler.ENGINE
    NOTE_READS = 51, NoteReads, Ack, Role.NODE, Handler.ENGINE
    ROWS_EVICTED = 52, RowsEvicted, Ack, Role.NODE, Handler.ENGINE
    OFFER_ROWS = 53, OfferRows, RowStates, Role.NODE, Handler.ENGINE
    WANT_ROWS = 54, WantRows, Ack, Role.NODE, Handler.ENGINE
    HAS_FETCHED = 55, HasFetched, Ack, Role.NODE, Handler.ENGINE

    reply: type[Result]
    spec: Spec | None

    def __new__(cls, number: int, request: Any = None, reply: Any = None, *access: Any) -> Kind:
        kind = int.__new__(cls, number)
        kind._value_ = number
        kind.reply = reply
        kind.spec = Spec(request, reply, *access) if request else None
        return kind


KINDS = {kind: kind.spec for kind in Kind if kind.spec}  # those that have requests


def kinds_for(*handlers: Handler) -> frozenset[Kind]:
    """Return the kinds of requests that any of these components answers."""
    return frozenset(kind for kind, spec in KINDS.items() if spec.handler in handlers)


WRITES = kinds_for(Handler.WRITE, Handler.WRITE_ALL)
# These writes are idempotent. Clients and nodes never apply any other write twice, except a plain
# SET, which has rules of its own (`node.shard.retries`).
REPEATABLE_WRITES = frozenset((Kind.DELETE, Kind.TOUCH, Kind.DELETE_PREFIX, Kind.RETIRE))


# --- Whole messages -------------------------------------------------------------------------------

_PEER_CLUSTER = Kind.PEER_CLUSTER  # avoids a slow enum lookup, like OK


@dataclass(frozen=True, slots=True)
class Sender:
    """What a node knows of a request's credential.

    Attributes:
        application: A number for the credential's name. It is the same on all nodes, and
            survives a key rotation.
        public_key: The key that the sender has presented; empty without credentials.
        may_read: Whether the answer may name a namespace; None: it may name all.
    """

    application: int = TRUSTED
    public_key: bytes = b""
    may_read: Callable[[bytes | None], bool] | None = None


UNBOUND = Sender()


class Slow(NamedTuple):
    """Extra header fields of a write that may take long, for a slow link or for lack of memory.

    Attributes:
        kept_ms: How long after the request's deadline the node must still recognize a retry.
        body_of: The id of a refused STORE whose body the node has kept and is to reuse; 0 for none.
        body_bytes: The size of that body.
        asked_bytes: The request only asks for room for its body, which has this size and is left
            out. The answer is PROCEED, or SHED if the client is to ask again.
        waited_ms: For how long the call that asks for room has been waiting.
        room_of: The id of the request that has reserved room for this one; 0 for none.
    """

    kept_ms: int = 0
    body_of: int = 0
    body_bytes: int = 0
    asked_bytes: int = 0
    waited_ms: int = 0
    room_of: int = 0


# A member's id, and the `TierMap.cluster_id` of its cluster. Every request has one, and a named
# tuple would take longer to create and to encode.
Recipient = tuple[str, str] | tuple[()]
ANY_MEMBER: Recipient = ()


@message
class Request:
    """A whole request. Times here and in a `Reply` are on the answering node's monotonic clock.

    Attributes:
        rid: The request id. With ``client`` it identifies a write, so that none is applied twice.
        deadline_ms: When the request becomes void; 0 for never.
        client: Eight random bytes that identify the sender for its lifetime.
        retry: The request has been sent before.
        to: The member that the request is meant for. Any other node refuses it, because an address
            may have passed from one node to another.
        prior: The id of an earlier request for the same SET, or other write of one key, which a
            node may have applied. It is sent in place of ``retry``, together with ``began_ms``.
        began_ms: No later than when the first such request was sent.
        sender: Never sent. The node fills it in for the kinds that need it
            (`node/access/check.py`).
    """

    kind: Kind
    rid: int
    map_version: int
    deadline_ms: int
    client: bytes
    retry: bool
    fields: Fields
    body: bytes = b""
    to: Recipient = ANY_MEMBER
    prior: int = 0
    began_ms: int = 0
    slow: Slow | None = None
    sender: Sender = UNBOUND

    @staticmethod
    def plain(
        kind: Kind,
        rid: int,
        client: bytes,
        fields: Fields,
        map_version: int = 0,
        to: Recipient = ANY_MEMBER,
    ) -> Request:
        """Return a first attempt that has neither a deadline nor a body."""
        return Request(
            kind, rid, map_version, deadline_ms=0, client=client, retry=False, fields=fields, to=to
        )

    @staticmethod
    def to_peer(
        to: Recipient, kind: Kind, rid: int, map_version: int, fields: Fields, body: bytes
    ) -> Request:
        """Return a request from one member to another. It has no deadline and no client."""
        if kind is _PEER_CLUSTER:  # it asks who has this address now
            to = ANY_MEMBER
        # Hot path: keywords would slow down every replicated write.
        return Request(kind, rid, map_version, 0, NO_CLIENT, False, fields, body, to)  # noqa: FBT003


@message
class Reply:
    """A whole reply, or a message that a node pushes.

    Attributes:
        fields: The kind's reply class if the status is OK, `MapUpdate` for STALE_MAP, and otherwise
            `Refusal`.
    """

    kind: Kind
    rid: int
    map_version: int
    clock_ms: int
    status: Status
    fields: Result
    body: bytes = b""
