"""The messages that clients and nodes exchange: their limits, their fields, and their kinds.

A verb is a class for its request, one for its reply, and a line in `Kind`. The annotations of the
fields say how they are encoded and what is refused (`common.codec`); rules between the fields
of a request are in its ``check``. `codec` puts the header around them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from functools import partial
from math import copysign
from operator import itemgetter
from typing import Annotated, Any, NamedTuple, TypeVar, dataclass_transform

from tiercluster.common.codec import Form, Range, Size, Unsigned, nested, other_protocol, packed
from tiercluster.store.operations import CLAIM as CLAIM
from tiercluster.store.operations import LOCK_GRACE_S as LOCK_GRACE_S
from tiercluster.store.operations import UNSTORED as UNSTORED
from tiercluster.store.operations import Mode as Mode
from tiercluster.store.operations import Place as Place
from tiercluster.store.operations import Use as Use
from tiercluster.tiermap.types import Address
from tiercluster.values.limits import (
    MAX_COST_S,
    MAX_KEY_BYTES,
    MAX_NAMESPACE_BYTES,
    MAX_TTL_S,
    MAX_VALUE_BYTES,
)

REPLY = 128

MAX_HEADER_BYTES = 4 * 2**20
MAX_BODY_BYTES = 64 * 2**20
MAX_KEYS = 10_000  # per message
# A node serves a request in one piece, so these keep its turns short. Clients split larger calls.
MAX_REQUEST_KEYS = 1000
MAX_READ_BYTES = 16 * 2**20  # of values in the answer to a GET; the others are LEFT_OUT
MAX_INSPECTED_BYTES = 1024  # enough for a manifest with all its tags
MAX_FOUND_PARTS = 256  # in one FindParts or DropValues
MAX_OFFERED_ROWS = 256  # in one message about the rows of ledgers
MAX_SCAN_PAGE = 1000
MAX_TRANSACTION_COMMANDS = 1000
MAX_TRANSACTION_BYTES = 16 * 2**20  # of its commands; of the values that it writes; of its answers
MAX_KEPT_ANSWER_BYTES = 1024  # of a transaction; the retry of one with a longer answer is "unknown"
CLIENT_ID_BYTES = 8
TRUSTED = 0  # in place of an application: a node, the operator, or anybody without credentials
PRIOR_S = 8.0  # a call that began longer ago names no `prior` request
IDEMPOTENCY_KEY_BYTES = 20  # in a Replicate: client, request id, ms for which the answer is kept
QUERY_SEQ = 0  # in place of the number of a `Replicate`
NO_BODY = "the value of the refused request is no longer kept"  # see `Slow`
MISS = -1  # in place of a value's size
LEFT_OUT = -2
EVER = 2**62  # in place of a map version, or of ms: later, or longer, than any
IN_DOUBT = -1  # in place of the version of a lock during its LOCK_GRACE_S


class WireError(ValueError):
    """Bytes that are not a valid message."""


class OtherProtocol(WireError):
    """A message in another version of the protocol."""

    def __init__(self, them: str, version: int, us: str) -> None:
        super().__init__(other_protocol(them, version, us))
        self.version = version


class OpKind(IntEnum):
    """The kind of a change to a key, in a Replicate."""

    PUT = 0
    DROP = 1
    TOUCH = 2
    ANSWER = 3  # changes nothing: the value is the answer to the transaction that it ends
    COPY = 4  # a PUT of an entry that the owner has had before; a full disk may decline it
    RESENT = 5  # a PUT from an uncommitted suffix, which the replica may have already


_LAST_OP_KIND = max(OpKind)


class Pressure:
    """What a node cannot take now. A replica reports these bits with each confirmation."""

    NO_ROOM = 1  # no backfill: its disk is out, and its memory is full
    BUSY = 2  # a backfill must wait for its disk
    BEHIND = 4  # so must the answers to writes
    FULL = 8  # writes must be refused
    MARKS = 16  # prefix deletes must be refused


class Status(IntEnum):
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


OK = Status.OK  # for the data path: on Python 3.11 the lookup of a member costs more than a call


_CAS = int(Mode.CAS)  # like OK


class PartState(IntEnum):
    """What a node says about a part of a large value."""

    ABSENT = 0
    ARRIVING = 1  # it is being written
    STORED = 2
    OUT = 3  # it is on a disk that is out of service
    ENDED = 4  # its value was evicted, or nobody can read it any more
    BUSY = 5  # ask again: the node is starting or making room, or has too many transfers
    # Only in the answer to a MovePart:
    READY = 6  # the bytes have been moved, or may be
    FAILED = 7  # an error of the disk
    NO_DISK = 8  # this node takes no parts now
    NO_ROOM = 9
    NOT_WORTH_IT = 10  # see `Evicts`
    OVER_QUOTA = 11  # no room in this node's share of the namespace's limit


class Via(IntEnum):
    """The way of a part's bytes; see `cluster/large/transfer.py`."""

    CHANNEL = 0
    RELAY = 1


class RowState(IntEnum):
    """What a holder says to the offer of a row."""

    HELD = 0
    WANTED = 1  # it has asked the owner for it
    LACKING = 2
    FULL = 3  # its disk has nothing that the copy may evict
    TOO_LARGE = 4  # for its disk, however much room that has


class Evicts(IntEnum):
    """Whether live values are evicted to make room for a part, or for the copy of an entry."""

    NEVER = 0
    CHEAP = 1  # only those that are worth much less, and are not valuable
    LESSER = 2  # only those that are worth much less
    IF_WORTH_IT = 3  # not if its value is huge, and much cheaper to compute than they are
    ALWAYS = 4


# --- The types of fields --------------------------------------------------------------------------


def _unpack_key(plain: Any, min_bytes: int = 1) -> bytes:
    if type(plain) is not bytes or not plain or plain[0] > MAX_NAMESPACE_BYTES:
        raise WireError("a key or prefix has no valid namespace")
    if not min_bytes <= len(plain) - 1 - plain[0] <= MAX_KEY_BYTES:
        raise WireError("a key is empty, shorter than its namespace, or too long")
    return plain


_BETWEEN_KEYS = b"\xff"  # UTF-8 never contains it
_BETWEEN = _BETWEEN_KEYS[0]
_BYTES = frozenset((bytes,))
_FIRST_BYTE = itemgetter(slice(1))


def _joined_keys(most: int) -> Form:
    """The form of up to ``most`` keys as one string of bytes, which costs a fifth of an array. If
    one of them contains the separator, they are an array."""

    def pack(keys: tuple[bytes, ...]) -> bytes | tuple[bytes, ...]:
        if len(keys) == 1:
            return keys[0] if _BETWEEN not in keys[0] else keys
        joined = _BETWEEN_KEYS.join(keys)
        return joined if joined.count(_BETWEEN_KEYS) + 1 == len(keys) else keys

    def unpack(plain: Any) -> tuple[bytes, ...]:
        if type(plain) is bytes and _BETWEEN not in plain:
            return (_unpack_key(plain),)
        if type(plain) is bytes:
            keys = tuple(plain.split(_BETWEEN_KEYS, most))
            is_alike = plain.count(_BETWEEN_KEYS + plain[:1]) == len(keys) - 1
        elif type(plain) is tuple and _BYTES.issuperset(map(type, plain)):
            keys = plain
            is_alike = len(set(map(_FIRST_BYTE, keys))) == 1
        else:
            raise WireError("invalid field of keys")
        if len(keys) > most:
            raise WireError(f"this message has at most {most} keys")
        # Among keys whose namespaces are equally long, the shortest and the longest stand for all.
        by_size = sorted(keys, key=len)
        for key in (by_size[0], by_size[-1]) if is_alike else keys:
            _unpack_key(key)
        return keys

    return Form(unpack, pack)


def _unpack_ttl(plain: Any) -> Any:
    """A longer time is cut, not refused: what is left of the longest one may be rounded up on its
    way to a replica."""
    if type(plain) not in (float, int) or plain != plain:
        raise WireError("a time to live is not a number")
    return plain if -MAX_TTL_S <= plain <= MAX_TTL_S else copysign(MAX_TTL_S, plain)


EncodedKey = Annotated[bytes, Form(_unpack_key)]  # see `namespaced_key`
Prefix = Annotated[bytes, Form(partial(_unpack_key, min_bytes=0))]  # at least a whole namespace
Keys = Annotated[tuple[EncodedKey, ...], _joined_keys(MAX_REQUEST_KEYS)]
OfferedKeys = Annotated[tuple[EncodedKey, ...], _joined_keys(MAX_OFFERED_ROWS)]
ManyKeys = Annotated[tuple[EncodedKey, ...], _joined_keys(MAX_KEYS)]
Ttl = Annotated[float, Form(_unpack_ttl)]  # seconds
Ttls = Annotated[tuple[Ttl | None, ...], Size(MAX_KEYS)]
Int32 = Annotated[int, Range(-(2**31), 2**31 - 1)]
Int32s = Annotated[tuple[Int32, ...], packed("i", MAX_KEYS)]
Int64s = Annotated[tuple[int, ...], packed("q", MAX_KEYS)]

_T = TypeVar("_T")


@dataclass_transform(frozen_default=True)
def message(cls: type[_T]) -> type[_T]:
    """A dataclass that is frozen only for the type checker. Each call creates several messages, and
    a truly frozen one takes three times as long to create."""
    return dataclass(slots=True, unsafe_hash=True)(cls)


# --- Within replication messages ------------------------------------------------------------------


@message
class LedgerLag:
    """What one end of a stream has applied, but its ledger may lack.

    Attributes:
        seq: The last message with such a change.
        due: The commit that makes this message durable, and all before it.
        is_awaited: Answers must wait for ``due``, as this ledger stands in for the owner's.
    """

    seq: Unsigned
    due: Unsigned
    is_awaited: bool


@message
class Departure:
    """A node that has left the holders of a slot.

    Attributes:
        left_in: The version of the first map without it.
        commit: The last commit that it has reported of its ledger; 0 if none was heard.
        lag_since: If its ledger was last written under this version or a later one, the log also
            has the changes that the node had applied, but not committed.
    """

    node: str
    left_in: Unsigned
    commit: Unsigned
    lag_since: Unsigned


@message
class SlotHistory:
    """An owner's log of the changed keys in a slot; `SlotLog` explains the fields."""

    slot: Unsigned
    since: Unsigned
    intervals: tuple[tuple[Unsigned, Int64s, tuple[tuple[Prefix, Unsigned], ...]], ...]
    departures: tuple[Departure, ...]
    lacks: bool
    is_partial: bool


_LOG_ITEMS = 2**15  # of CBOR, in all logs of one message
SlotHistories = Annotated[
    tuple[SlotHistory, ...], nested(SlotHistory, MAX_HEADER_BYTES, _LOG_ITEMS)
]


# --- Replies --------------------------------------------------------------------------------------


class Result:
    """The fields of a reply."""

    __slots__ = ()


@message
class Values(Result):
    """``sizes``: of the values in the body, in the order of the keys. MISS: absent; LEFT_OUT:
    not read, for lack of room or time; ask again. ``versions``, ``ttls`` and ``places`` are empty
    unless ``meta`` was requested, and only then do ``flags`` include the bits PERSISTENT and COST.
    ttl None: never expires. ``claimed``: empty, or for each key the version of the placeholder that
    this read has stored, 0 if none."""

    sizes: Int32s
    flags: bytes
    versions: Int64s = ()
    ttls: Ttls = ()
    places: bytes = b""
    claimed: Int64s = ()


@message
class Watched(Result):
    """Like Values, for a near cache: later changes to the keys are reported under ``subscription``,
    after message ``seq``. If ``subscription`` is 0 they are not, and the values must not be
    kept."""

    sizes: Int32s
    flags: bytes
    versions: Int64s
    ttls: Ttls
    subscription: Unsigned
    seq: Unsigned


@message
class NearGrant(Result):
    """``seq``: the number of the newest INVALIDATE of this subscription; all up to it were sent
    before this reply. Near copies may be served for ``valid_ms`` after the request was sent; 0: not
    now. ``subscription`` 0: this node has too many watchers."""

    subscription: Unsigned
    seq: Unsigned
    valid_ms: Unsigned


@message
class Invalidated(Result):
    """The keys may have changed. ``everything``: so may all keys read under the subscription."""

    subscription: Unsigned
    seq: Unsigned
    keys: ManyKeys
    everything: bool


@message
class Stored(Result):
    """The version now stored for each key, or 0 if it was not stored. UNSTORED: the condition of an
    ADD, REPLACE or CAS held, but no tier took the value."""

    versions: Annotated[Sequence[int], packed("q", MAX_KEYS)]


@message
class Flags(Result):
    """Whether each key was there (delete, touch)."""

    found: Annotated[tuple[bool, ...], Size(MAX_KEYS)]


@message
class Counter(Result):
    """``found`` False: absent and no initial given; ``integer`` False: not an integer."""

    found: bool
    integer: bool
    value: int
    version: int


@message
class Peeked(Result):
    """The version of each key (0: absent), its seconds left (None: never expires), and the flags of
    its value. ``heads`` and ``sizes``: empty unless heads were asked for. A size is 0 if the node
    has read only the head."""

    versions: Int64s
    ttls: Ttls
    flags: bytes
    heads: Annotated[tuple[bytes, ...], Size(MAX_KEYS)] = ()
    sizes: Int64s = ()


@message
class Transacted(Result):
    """The body has the answer of each command, unless none has run: ``is_aborted``, as a watched
    key has another stamp, or given up with this ``error`` of Redis. ``stamps``: the present ones,
    for an aborted request without commands. ``hits``, ``misses``: of GET and MGET."""

    is_aborted: bool = False
    stamps: Int64s = ()
    error: str = ""
    hits: Unsigned = 0
    misses: Unsigned = 0


@message
class Page(Result):
    """Keys of a scan; ``cursor`` -1: the end."""

    keys: ManyKeys
    cursor: int


@message
class ReplicaPage(Result):
    """A replica's keys, the slots asked for in which it is ``lacking`` entries, and where its
    next page begins; ``slot`` -1: the end. ``whole``: the slots asked for that are complete."""

    keys: ManyKeys
    lacking: Int32s
    slot: int
    word: Unsigned
    whole: Int32s = ()


@message
class Offer(Result):
    """The ``versions`` of the entries on a replica's disk, ``counts`` of them for each of the
    ``slots``, and where its next page begins; ``slot`` -1: the end."""

    slots: Int32s
    counts: Int32s
    versions: Int64s
    slot: int
    word: Unsigned


@message
class Count(Result):
    count: int
    cursor: int


@message
class PartStates(Result):
    """A `PartState` for each part. ``takes_parts``: the node would accept new ones."""

    states: bytes
    takes_parts: bool = False


@message
class RowStates(Result):
    """A `RowState` for each key, or each slot."""

    states: bytes


@message
class PartMoved(Result):
    """``state``: a `PartState`. ``written``: the bytes that the node has of a part that is being
    written. ``ticket``: for a channel (`large.tickets`); empty if the node offers none. A piece
    that was read by RELAY is in the body. ``evicted``: the live values that have just made
    way for the part; 0 if the request has also brought a piece. ``rest_ms``: as in `Confirmed`."""

    state: Unsigned
    written: Unsigned = 0
    ticket: bytes = b""
    evicted: Unsigned = 0
    rest_ms: Unsigned = 0


@message
class Welcome(Result):
    """``map`` is a snapshot (tiermap.encoding); ``direct_port`` takes the same messages over plain
    TCP (`framing`), 0: there is none. With keys the body may hold a `framing.Ticket` instead.
    ``incarnation`` is the one that ``map`` has for ``node`` only if this process has joined."""

    node: str
    incarnation: str
    map: bytes
    direct_port: Unsigned = 0


@message
class MapUpdate(Result):
    """A snapshot, or the difference from ``base`` (0: snapshot). ``has_lost_quorum``, in the
    answer to a Subscribe or in a push: the member reaches no majority, so others may have a newer
    map. ``events``, only for a subscriber that asks for a replay: those that led to this map."""

    base: int
    data: bytes
    has_lost_quorum: bool = False
    events: Annotated[tuple[bytes, ...], Size(MAX_KEYS)] = ()


@message
class Decided(Result):
    """The outcome of a Propose: an OutcomeCode, the reason, the version."""

    code: str
    reason: str
    version: int


@message
class Report(Result):
    """Plain values in CBOR: the status of this node, its usage, or the result of one probe."""

    data: bytes


@message
class EventList(Result):
    events: Annotated[tuple[bytes, ...], Size(MAX_KEYS)]


@message
class Pong(Result):
    """``lease_ms``: how long the sender of the ping may serve, counted from when it sent the ping;
    0: this answer grants no lease. ``awaits`` is as in Ping, ``founded`` as in the map."""

    node: str
    incarnation: str
    sent_ms: int
    map_version: int
    digest: str
    lease_ms: Unsigned
    awaits: bool = False
    founded: str = ""


@message
class Confirmed(Result):
    """This incarnation of the node has applied the messages of this epoch up to ``applied``.
    ``why``: the reason if it refused the message that this answers. ``pressure``: see
    `Pressure`. ``is_of_query``: it answers a `Replicate` with QUERY_SEQ. ``rest_ms``: after a
    message with copies, how long the next are to wait; 0 if the node has no clients."""

    incarnation: str
    epoch: Unsigned
    applied: Unsigned
    why: str
    pressure: Unsigned = 0
    is_of_query: bool = False
    rest_ms: Unsigned = 0
    lag: LedgerLag | None = None  # of the replica
    durable: Unsigned = 0  # the last commit of its ledger


@message
class Refusal(Result):
    text: str


@message
class Ack(Result):
    """The answer to a request that has no result."""


# --- Requests -------------------------------------------------------------------------------------


class Fields:
    """The fields of a request."""

    __slots__ = ()

    def check(self, body_bytes: int) -> None:
        """WireError unless the fields fit each other, and a body of this size."""


def _add_up(sizes: tuple[int, ...], body_bytes: int) -> bool:
    """Whether values of these sizes are valid, and make up a body of this size."""
    if len(sizes) == 1:
        return sizes[0] == body_bytes <= MAX_VALUE_BYTES
    are_valid = not sizes or 0 <= min(sizes) <= max(sizes) <= MAX_VALUE_BYTES
    return are_valid and sum(sizes) == body_bytes


@message
class Get(Fields):
    """``at_once``: answer from memory only, leaving out values that would need a wait.

    ``claims``: empty, or a token for each key. A key that misses, and whose token is not 0, gets a
    `claim_placeholder` if the sender could write it now. The request still counts as a read: a
    placeholder reads as a miss, so a repeated or late one changes nothing that a read can see."""

    keys: Keys
    meta: bool = False
    at_once: bool = False
    claims: Int64s = ()

    def check(self, body_bytes: int) -> None:
        if self.claims and len(self.claims) != len(self.keys):
            raise WireError("a get whose lists differ in length")


@message
class Store(Fields):
    """The values are in the body. ``ttls`` has one element for all keys, or one per key; None:
    never expires. ``versions`` is only for CAS. ``is_at``: ``ttls`` are Unix times, by the wall
    clock of the keys' owner.

    Any mode but SET may have an *attachment* for each key: an entry of raw bytes in the same slot,
    which is stored if that key meets the condition, with the same cost and persistence. The answer
    says nothing about it."""

    mode: Annotated[int, Range(0, len(Mode) - 1)]
    keys: Keys
    sizes: Int32s
    flags: bytes
    ttls: Ttls
    versions: Int64s = ()
    is_at: bool = False
    attached_keys: Keys = ()
    attached_values: Annotated[tuple[bytes, ...], Size(MAX_REQUEST_KEYS)] = ()
    attached_ttls: Ttls = ()

    def check(self, body_bytes: int) -> None:
        count = len(self.keys)
        ttls = len(self.ttls)
        if not count == len(self.sizes) == len(self.flags) or not ttls or ttls not in (1, count):
            raise WireError("a store whose lists differ in length")
        if not _add_up(self.sizes, body_bytes):
            raise WireError("a store whose sizes do not match its body")
        if body_bytes > MAX_VALUE_BYTES:
            raise WireError(f"a store has at most {MAX_VALUE_BYTES} bytes of values")
        if len(self.versions) != (count if self.mode == _CAS else 0):
            raise WireError("a store has a version for each key if it is a CAS, else none")
        if self.attached_keys:
            lengths = map(len, (self.attached_keys, self.attached_values, self.attached_ttls))
            if self.mode == Mode.SET or set(lengths) != {count}:
                raise WireError("only a conditional store has attachments, one for each key")


@message
class Delete(Fields):
    keys: Keys
    version: int | None = None


@message
class Incr(Fields):
    """See `store.operations.Incr`."""

    key: EncodedKey
    delta: int
    initial: int | None
    ttl: Ttl | None
    most: int | None = None
    persist: bool = False

    @property
    def keys(self) -> tuple[bytes]:
        return (self.key,)


@message
class Touch(Fields):
    """``ttls``: one for each key, in place of ``ttl``. ``is_at``: as in `Store`."""

    keys: Keys
    ttl: Ttl | None
    ttls: Ttls = ()
    is_at: bool = False

    def check(self, body_bytes: int) -> None:
        if len(self.ttls) not in (0, len(self.keys)):
            raise WireError("a touch whose lists differ in length")


@message
class Transact(Fields):
    """Run Redis commands on these keys of one slot, in one step, if the first keys still have these
    ``stamps`` (`node.entries.watches`). The body has their words (`node.redis.changes`), ``counts``
    of them for each command. ``protocol``: the version of RESP for their answers."""

    keys: Keys
    counts: Annotated[tuple[Int32, ...], packed("i", MAX_TRANSACTION_COMMANDS)]
    protocol: Annotated[int, Range(2, 3)]
    stamps: Int64s = ()

    def check(self, body_bytes: int) -> None:
        if body_bytes > MAX_TRANSACTION_BYTES:
            raise WireError(f"a transaction has at most {MAX_TRANSACTION_BYTES} bytes")


@message
class Peek(Fields):
    """``is_at``: the ``ttls`` of the answer are Unix times, as in `Store`. ``with_heads``: the
    answer has the `head_of` each value."""

    keys: Keys
    is_at: bool = False
    with_heads: bool = False


@message
class Inspect(Fields):
    """A Get by which a node finds out whether a large value can still be read; it counts as no hit.
    MISS is answered only if it is sure, else LEFT_OUT. Values above MAX_INSPECTED_BYTES come
    empty. ``heads``: no value is read, and the flags say which entries are persistent."""

    keys: Keys
    heads: bool = False


@message
class Retire(Fields):
    """Those of the entries that still have these ``versions`` cease to be persistent, and expire
    within ``ttls``. They keep their values and versions. See `node/store/ledger/orphans.py`."""

    keys: Keys
    versions: Int64s
    ttls: Ttls

    def check(self, body_bytes: int) -> None:
        if not len(self.keys) == len(self.versions) == len(self.ttls):
            raise WireError("a retirement whose lists differ in length")


@message
class FindParts(Fields):
    """Which of these parts (`large.parts.Part.pack`) the node has. ``hits``, from another holder:
    how often it has seen each part's value read, so that all holders value it alike."""

    parts: Annotated[tuple[bytes, ...], Size(MAX_FOUND_PARTS)]
    use: Annotated[int, Range(0, len(Use) - 1)] = 0
    hits: Int32s = ()


@message
class MovePart(Fields):
    """Read or write the pieces between ``start`` and ``end`` in a part. The first write reserves
    the room for the whole part. By RELAY the pieces are in the body.
    ``cost``: the seconds that each byte of the value took to compute.
    ``value_bytes``: the size of the value, as far as its writer knows it. ``hits``, from a holder:
    how often the value was read. ``is_copy``: a holder sends it, and no client waits."""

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


@message
class DropValues(Fields):
    """The sender has evicted its parts of the large values with these ids. ``is_final``: the others
    must go, too. Otherwise the receiver decides, by the limit of the sender's disk, and by whether
    that ``is_short`` of space."""

    ids: Annotated[tuple[bytes, ...], Size(MAX_FOUND_PARTS)]
    is_final: bool = True
    limit_bytes: Unsigned = 0
    is_short: bool = False


@message
class Reclaim(Fields):
    """Free the disk space of what was deleted before the request with cursor 0. Repeat it with the
    cursor of its answer, until that is 0."""

    cursor: Unsigned


@message
class Scan(Fields):
    """A page of the keys with this encoded prefix, which begins with a namespace. ``cursor`` is the
    same on all nodes: ``slot << 24 | hash``. ``to_delete``: also list keys that were evicted here,
    if a replica still has them, and invalidate the near copies of all keys with the prefix."""

    prefix: Prefix
    cursor: int
    limit: int
    to_delete: bool = False


@message
class DeletePrefix(Fields):
    """Cursor 0 deletes the keys. The cursor of its answer only counts them, and may be ignored."""

    prefix: Prefix
    cursor: int


@message
class WatchGet(Fields):
    """A Get for a near cache, which keeps the values until they are invalidated. ``watcher``: the
    client id of the connection to notify then. That connection has asked for a NearLease.

    ``is_peek``: leave out the values, and watch absent keys, too. A size is then 0, or MISS, or
    LEFT_OUT for a key that is not found but may turn up without a write."""

    keys: Keys
    watcher: bytes
    is_peek: bool = False


@message
class NearLease(Fields):
    """Renew this connection's invalidations. ``subscription``: its number; 0 starts a new one."""

    subscription: Unsigned


@message
class Hello(Fields):
    """The first request on a connection."""


@message
class Subscribe(Fields):
    """Push map changes to this connection from ``version`` on; renewed every few seconds.
    ``replay``, for a node that subscribes: first push each change since then, if the member still
    has them, and send every map in full, with its events. ``digest``: of that version. If the
    member has the same map, it answers with a `MapUpdate` without data."""

    version: int
    replay: bool = False
    digest: str = ""


@message
class Propose(Fields):
    """A tier-map command (tiermap.command_encoding); answered once it is applied here."""

    command: bytes


@message
class StatusQuery(Fields):
    """Answered with a `node_status.NodeStatus` in a Report. ``brief``: only with what a map
    subscriber asks for every second: ``id``, ``leader`` and ``quorum``."""

    brief: bool = False


@message
class UsageQuery(Fields):
    """Answered at once, with the last `usage.NodeUsage` in a Report. ``recount``: also begin a new
    count; ask again without it until that is over. ``if_quick``: count first, if that takes only a
    few milliseconds."""

    recount: bool = False
    if_quick: bool = False


@message
class TopKeysQuery(Fields):
    """Like UsageQuery, with the hot and the large keys. The latter are found by its recount."""

    recount: bool = False


@message
class EventsQuery(Fields):
    since: int


@message
class Fault(Fields):
    """Inject a fault into a tier's own I/O path; ``kind`` "" clears it. It ends by itself after
    ``for_ms``, unless that is 0."""

    tier: str
    kind: str
    ms: float
    rate: float
    for_ms: float = 0.0


@message
class Probe(Fields):
    tier: str


@message
class Ping(Fields):
    """A heartbeat. ``sent_ms``: on the sender's clock, returned in the Pong; ``map_version``: of
    the map that the sender's shard has applied; ``fully_synced``: the sender has all entries that
    this map assigns to it; ``awaits``: the sender is no grantor, or cannot yet confirm the lease
    handoff for this map; ``hands_over``: it was asked to stop, and waits until the others are fully
    synced; ``lacking``: how many of its slots are incomplete; ``asks``: it wants a ping in
    return; ``sole_parts``: its parts of large values that may be on no member that stays."""

    node: str
    incarnation: str
    sent_ms: int
    map_version: int
    digest: str
    leaving: bool
    fully_synced: bool = False
    awaits: bool = False
    hands_over: bool = False
    lacking: Unsigned = 0
    asks: bool = False
    sole_parts: Unsigned = 0
    commit: Unsigned = 0  # the last one of its ledger
    has_suspended: bool = False  # rows, for which it needs the logs of changes
    progress: Unsigned = 0  # rises while its copying gets anywhere
    keeps_last_copies: bool = False  # it is stopping, and others have no room for them


@message
class Paced(Fields):
    """The recent speed of the sender's tier: the 95th percentiles of reads and writes in
    microseconds, and how many there were. It needs no answer."""

    node: str
    incarnation: str
    tier: str
    read_us: Unsigned
    reads: Unsigned
    write_us: Unsigned
    writes: Unsigned


@message
class ClusterInfo(Fields, Result):
    """Which cluster the node at ``address`` belongs to, and how far its map has come; the fields
    are those of `TierMap`. A node sends it to the address of a member that it misses, and the
    answer says the same of the receiver. ``is_member``: this process has joined the cluster.
    ``has_quorum``: it also holds a lease, so its voters are alive. ``expects``: the member that the
    sender knows to have the receiver's address, if any."""

    address: Address
    founded: str
    recovered_in: Unsigned
    recovery: str
    version: Unsigned
    voters_since: Unsigned = 0
    is_member: bool = False
    has_quorum: bool = False
    cluster: str = ""
    expects: str = ""


@message
class LocksQuery(Fields):
    """Ask a member for its Locks, which must include this slot."""

    slot: Unsigned


@message
class Locks(Fields, Result):
    """A node's records of the locks in ``slots`` (`node/peers/locks.py`), as of the map
    ``version``; EVER if it has stopped. ``exact``, ``through`` and ``clear_ms`` have a number for
    each slot; the other tuples one for each lock. This answers LocksQuery. A node that has lost
    slots, or stops, also sends it to all members."""

    node: str
    incarnation: str
    version: Unsigned
    forgot: Unsigned
    slots: Int32s = ()
    exact: Int64s = ()
    through: Int64s = ()
    clear_ms: Int64s = ()
    keys: ManyKeys = ()
    versions: Int64s = ()
    holders: Int64s = ()
    left_ms: Int64s = ()
    applications: Int64s = ()  # may be empty: all are TRUSTED


@message
class Replicate(Fields):
    """Message ``seq``, from 1, in the stream of an owner's writes to a replica. The incarnations of
    both nodes (``incarnation``, ``to``) and ``epoch`` identify the stream. ``kinds`` (OpKind),
    ``keys``, ``versions``, ``sizes`` (of the values in the body), ``flags`` and ``ttls`` have one
    element per op; ``idempotency_keys`` has 20 bytes per op (client, request id, ms left) or is
    empty. After these ops, entries with ``prefix`` up to ``cleared_version`` are gone from the
    ``cleared`` slots, and the ``backfilled`` slots have been sent completely, as asked for with
    ``ticket``. ``kept``: versions of an `Offer` that are current after these ops, with their
    ``kept_ttls``. ``kept_spans`` has four numbers for each run of them: slot, first and last word,
    and count. ``sent_ms``: the
    time of sending on the receiver's clock, from which ``ttls`` count; 0 if unknown. ``position``:
    how many bytes the owner has queued for more than one replica so far; all replicas have those up
    to ``replicated``. With QUERY_SEQ it is empty, and only asks for a `Confirmed`."""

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
    ticket: Unsigned = 0
    position: Unsigned = 0
    replicated: Unsigned = 0
    kept: Int64s = ()
    kept_ttls: Ttls = ()
    kept_spans: Int64s = ()
    lag: LedgerLag | None = None  # of the owner
    durable: Unsigned = 0  # the last commit of its ledger
    logs: SlotHistories = ()  # they are applied before the ops

    def check(self, body_bytes: int) -> None:
        count = len(self.keys)
        if set(map(len, (self.kinds, self.versions, self.sizes, self.flags, self.ttls))) != {count}:
            raise WireError("a replicate whose lists differ in length")
        if not _add_up(self.sizes, body_bytes):
            raise WireError("a replicate whose sizes do not match its body")
        if count and (max(self.kinds) > _LAST_OP_KIND or min(self.versions) < 0):
            raise WireError("a replicate with an unknown kind or invalid version")
        if len(self.idempotency_keys) not in (0, count * IDEMPOTENCY_KEY_BYTES):
            raise WireError("a replicate whose idempotency keys do not match")
        if self.kept or self.kept_spans or self.kept_ttls:
            counts = self.kept_spans[3::4]
            is_whole = len(self.kept_spans) % 4 == 0
            if not (is_whole and _add_up(counts, len(self.kept))):
                raise WireError("a replicate whose kept versions do not match their spans")
            if len(self.kept) != len(self.kept_ttls):
                raise WireError("a replicate whose kept versions do not match their times")


@message
class StartBackfill(Fields):
    """Send all entries of these slots to ``node``, in the stream of your writes to it. ``ticket``
    comes back with each slot that is complete. ``has_more`` asks the reverse: get backfilled
    yourself, because ``node`` can read entries again that earlier backfills have passed over."""

    node: str
    incarnation: str
    to: str
    slots: Int32s
    ticket: Unsigned = 0
    has_more: bool = False


@message
class HasFetched(Fields):
    """From a guest of these slots: acknowledge if you need no more entries from it."""

    slots: Int32s


@message
class HadCustody(Fields):
    """Has your custody of these slots lasted through the map of this version? For each slot the
    answer is HELD, LACKING, or WANTED while its rows may yet be restored."""

    slots: Int32s
    version: Unsigned


def _check_worths(keys: tuple[bytes, ...], worths: tuple[int, ...]) -> None:
    if len(worths) != len(keys) or not all(0 <= worth <= 0xFFFF for worth in worths):
        raise WireError("each key needs a worth of 16 bits")


@message
class NoteReads(Fields):
    """From the owner ``node``: clients have read these keys. ``worths``: of their rows in its
    ledger (`node/store/tables/worths.py`); only the hits, for a key without a row."""

    node: str
    keys: OfferedKeys
    worths: Int32s

    def check(self, body_bytes: int) -> None:
        _check_worths(self.keys, self.worths)


@message
class RowsEvicted(Fields):
    """From another holder: it has evicted these keys alone. The other fields are as in
    `DropValues`."""

    keys: OfferedKeys
    limit_bytes: Unsigned
    is_short: bool


@message
class OfferRows(Fields):
    """From another holder: its ledger has these keys, with these worths. ``is_last``: it is about
    to leave, so the receiver's copy would be the only one. ``returns``: it is only stopping, so
    what finds no room can wait on its disk."""

    keys: OfferedKeys
    worths: Int32s
    is_last: bool
    returns: bool = False

    def check(self, body_bytes: int) -> None:
        _check_worths(self.keys, self.worths)


@message
class WantRows(Fields):
    """Send the entries of these keys to ``node``, in the stream of your writes to it."""

    node: str
    keys: OfferedKeys


@message
class ReplicaGet(Fields):
    """From an owner that lacks entries: the replica's entries of these keys, with all metadata.
    ``heads``: without their values. ``is_backfill``: one in a tier that is out is not absent,
    while backfills wait for that tier. ``must_be_sure``: nor at any later time.
    ``step_bytes``: for background work, after how much to leave out the rest; 0: a client waits."""

    keys: Keys
    heads: bool = False
    is_backfill: bool = False
    must_be_sure: bool = False
    step_bytes: Unsigned = 0


@message
class ReplicaKeys(Fields):
    """A page of a replica's keys with this prefix and slots, from ``slot`` and ``word`` on.
    ``most``: keys in the page; 0 for the usual number. ``to_delete``: as in `Scan`."""

    prefix: bytes
    slots: Int32s
    slot: Unsigned
    word: Unsigned
    most: Unsigned = 0
    to_delete: bool = False


@message
class ReplicaVersions(Fields):
    """A page of the versions on a replica's disk in these slots, from ``slot`` and ``word`` on."""

    slots: Int32s
    slot: Unsigned
    word: Unsigned


# --- Kinds ----------------------------------------------------------------------------------------


class Role(IntEnum):
    """The key that a request requires. Each role includes the permissions of earlier ones."""

    CLIENT = auto()
    ADMIN = auto()
    NODE = auto()


class Route(Enum):
    """The component of a node that answers a request."""

    READ = auto()  # of the request's keys
    WRITE = auto()
    READ_ALL = auto()  # of all keys of the node
    WRITE_ALL = auto()
    NEAR_CACHE = auto()
    SUBSCRIBERS = auto()
    REPORTS = auto()
    CONTROL = auto()
    HEARTBEATS = auto()
    ENGINE = auto()


class Spec(NamedTuple):
    """``role``: the lowest role that may send the request."""

    request: type[Fields]
    reply: type[Result]
    role: Role
    route: Route


class Kind(IntEnum):
    """Every kind of message: its number, its request and reply, the role that may send it, and the
    node's component that answers. Those without a request are pushed by the node, with rid 0."""

    GET = 1, Get, Values, Role.CLIENT, Route.READ
    STORE = 2, Store, Stored, Role.CLIENT, Route.WRITE
    DELETE = 3, Delete, Flags, Role.CLIENT, Route.WRITE
    INCR = 4, Incr, Counter, Role.CLIENT, Route.WRITE
    TOUCH = 5, Touch, Flags, Role.CLIENT, Route.WRITE
    PEEK = 6, Peek, Peeked, Role.CLIENT, Route.READ
    SCAN = 7, Scan, Page, Role.CLIENT, Route.READ_ALL
    DELETE_PREFIX = 8, DeletePrefix, Count, Role.CLIENT, Route.WRITE_ALL
    WATCH_GET = 9, WatchGet, Watched, Role.CLIENT, Route.NEAR_CACHE
    INSPECT = 10, Inspect, Values, Role.NODE, Route.READ
    TRANSACT = 11, Transact, Transacted, Role.NODE, Route.WRITE
    TRANSACT_READ = 12, Transact, Transacted, Role.NODE, Route.READ
    FIND_PARTS = 13, FindParts, PartStates, Role.CLIENT, Route.ENGINE
    MOVE_PART = 14, MovePart, PartMoved, Role.CLIENT, Route.ENGINE
    RETIRE = 16, Retire, Flags, Role.NODE, Route.WRITE
    RECLAIM = 17, Reclaim, Count, Role.CLIENT, Route.ENGINE
    HELLO = 20, Hello, Welcome, Role.CLIENT, Route.REPORTS
    SUBSCRIBE = 21, Subscribe, MapUpdate, Role.CLIENT, Route.SUBSCRIBERS
    MAP_PUSH = 22, None, MapUpdate
    PROPOSE = 23, Propose, Decided, Role.ADMIN, Route.CONTROL
    STATUS = 24, StatusQuery, Report, Role.CLIENT, Route.REPORTS
    EVENTS = 25, EventsQuery, EventList, Role.CLIENT, Route.REPORTS
    FAULT = 26, Fault, Ack, Role.ADMIN, Route.ENGINE
    PROBE = 27, Probe, Report, Role.ADMIN, Route.CONTROL
    NEAR_LEASE = 29, NearLease, NearGrant, Role.CLIENT, Route.NEAR_CACHE
    INVALIDATE = 30, None, Invalidated
    RECEIVING = 31, None, Ack
    USAGE = 37, UsageQuery, Report, Role.CLIENT, Route.ENGINE
    TOP_KEYS = 38, TopKeysQuery, Report, Role.ADMIN, Route.ENGINE
    PEER_PING = 40, Ping, Pong, Role.NODE, Route.HEARTBEATS
    REPLICA_VERSIONS = 41, ReplicaVersions, Offer, Role.NODE, Route.ENGINE
    REPLICA_GET = 42, ReplicaGet, Values, Role.NODE, Route.ENGINE
    REPLICA_KEYS = 43, ReplicaKeys, ReplicaPage, Role.NODE, Route.ENGINE
    REPLICATE = 44, Replicate, Confirmed, Role.NODE, Route.ENGINE
    BACKFILL = 45, StartBackfill, Ack, Role.NODE, Route.ENGINE
    PEER_PACE = 46, Paced, Ack, Role.NODE, Route.HEARTBEATS
    LOCKS_QUERY = 47, LocksQuery, Locks, Role.NODE, Route.ENGINE
    LOCKS_REPORT = 48, Locks, Ack, Role.NODE, Route.ENGINE
    PEER_CLUSTER = 49, ClusterInfo, ClusterInfo, Role.NODE, Route.HEARTBEATS
    DROP_VALUES = 50, DropValues, Ack, Role.NODE, Route.ENGINE
    NOTE_READS = 51, NoteReads, Ack, Role.NODE, Route.ENGINE
    ROWS_EVICTED = 52, RowsEvicted, Ack, Role.NODE, Route.ENGINE
    OFFER_ROWS = 53, OfferRows, RowStates, Role.NODE, Route.ENGINE
    WANT_ROWS = 54, WantRows, Ack, Role.NODE, Route.ENGINE
    HAS_FETCHED = 55, HasFetched, Ack, Role.NODE, Route.ENGINE
    HAD_CUSTODY = 56, HadCustody, RowStates, Role.NODE, Route.ENGINE

    reply: type[Result]
    spec: Spec | None

    def __new__(cls, number: int, request: Any = None, reply: Any = None, *access: Any) -> Kind:
        kind = int.__new__(cls, number)
        kind._value_ = number
        kind.reply = reply
        kind.spec = Spec(request, reply, *access) if request else None
        return kind


KINDS = {kind: kind.spec for kind in Kind if kind.spec}  # those that have requests


def kinds_for(*routes: Route) -> frozenset[Kind]:
    """The kinds of requests that take one of these routes."""
    return frozenset(kind for kind, spec in KINDS.items() if spec.route in routes)


WRITES = kinds_for(Route.WRITE, Route.WRITE_ALL)
# Applied twice, these do no more than applied once. Clients and nodes take any other write for one
# that must not be repeated, except a plain SET, which has rules of its own (`node.shard.retries`).
REPEATABLE_WRITES = frozenset((Kind.DELETE, Kind.TOUCH, Kind.DELETE_PREFIX, Kind.RETIRE))


# --- Whole messages -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Sender:
    """What a node knows of a request's credential.

    Attributes:
        application: A number for its name, which is the same on all nodes and outlasts a rotation.
        public_key: The key that it has shown; empty without credentials.
        may_read: Whether the answer may name a namespace; None: it may name all.
    """

    application: int = TRUSTED
    public_key: bytes = b""
    may_read: Callable[[bytes | None], bool] | None = None


UNBOUND = Sender()


class Slow(NamedTuple):
    """What a write over a slow link needs, because its call may outlast the request's deadline.

    Attributes:
        kept_ms: For how long after that deadline the write is to be remembered for its retries.
        body_of: The id of a refused STORE, whose body stands for this one's; 0: none.
        body_bytes: The size of that body.
    """

    kept_ms: int = 0
    body_of: int = 0
    body_bytes: int = 0


@message
class Request:
    """Times here and in a Reply are on the answering node's monotonic clock; deadline 0: none.
    ``client`` identifies the sender for life (8 random bytes). With ``rid`` it identifies a write,
    so that a retry (``retry``) is never applied twice.

    ``prior``: the id of an earlier request for this SET, or other write of one key, which a node
    may have applied. It is sent in place of ``retry``, together with ``began_ms``: when the first
    such request was sent, on the receiver's clock, or earlier.

    ``words`` is never sent: the body of a `Transact`, if the node has unpacked it already. Nor is
    ``sender``, which the node fills in for the kinds that need it (`node/access/check.py`)."""

    kind: Kind
    rid: int
    map_version: int
    deadline_ms: int
    client: bytes
    retry: bool
    fields: Fields
    body: bytes = b""
    prior: int = 0
    began_ms: int = 0
    slow: Slow | None = None
    words: Sequence[bytes] | None = None
    sender: Sender = UNBOUND


@message
class Reply:
    """``fields``: of the kind's class if the status is OK, MapUpdate for STALE_MAP, otherwise
    Refusal."""

    kind: Kind
    rid: int
    map_version: int
    clock_ms: int
    status: Status
    fields: Result
    body: bytes = b""
