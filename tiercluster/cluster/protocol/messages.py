"""The messages that clients and nodes exchange: kinds, statuses, fields and limits.

`codec` converts them to frames and back. Times in a request and a reply are on the answering node's
monotonic clock, in ms (deadline 0: none). ``client`` identifies the sender for life (8 random
bytes). With ``rid`` it identifies a write, so that a retry (``retry``) is never applied twice.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from struct import Struct
from typing import ClassVar, NamedTuple, TypeVar, dataclass_transform

from tiercluster.tiermap import other_protocol

# --- Protocol -------------------------------------------------------------------------------------
# The constants of the protocol: limits, kinds, statuses.

REPLY = 128

MAX_HEADER_BYTES = 4 * 2**20
MAX_BODY_BYTES = 64 * 2**20
MAX_KEYS = 10_000  # per message
# A node serves a request in one piece, so these keep its turns short. Clients split larger calls.
MAX_REQUEST_KEYS = 1000
MAX_READ_BYTES = 16 * 2**20  # of values in the answer to a GET; the others are LEFT_OUT
MAX_KEY_BYTES = 1024  # the user's key, in UTF-8
MAX_NAMESPACE_BYTES = 200
MAX_WIRE_KEY_BYTES = 1 + MAX_NAMESPACE_BYTES + MAX_KEY_BYTES
MAX_VALUE_BYTES = 8 * 2**20
MAX_TTL_S = 10**15  # 30 million years
MAX_SCAN_PAGE = 1000
CLIENT_ID_BYTES = 8
PRIOR_S = 8.0  # a call that began longer ago names no `prior` request
NAME_BYTES = 20  # names a write in a Replicate: client, request id, ms for which its answer is kept
MISS = -1  # in place of a value's size
LEFT_OUT = -2
UNSTORED = -1  # in place of the version of a conditional write
EVER = 2**62  # in place of a map version, or of ms: later, or longer, than any
LOCK_LEASE_S = 10.0  # for which an owner grants no lock of a slot whose locks a crash has taken
IN_DOUBT = -1  # in place of the version of such a lock
CLAIM = Struct(">qq?")  # the value of a lock: its holder, its version, whether to put it back


class WireError(ValueError):
    """Bytes that are not a valid message."""


class OtherProtocol(WireError):
    """A message in another version of the protocol."""

    def __init__(self, them: str, version: int, us: str) -> None:
        super().__init__(other_protocol(them, version, us))
        self.version = version


class Kind(IntEnum):
    GET = 1
    STORE = 2
    DELETE = 3
    INCR = 4
    TOUCH = 5
    PEEK = 6
    SCAN = 7
    DELETE_PREFIX = 8
    WATCH_GET = 9  # a GET for the near cache: the sender keeps the values until invalidated
    HELLO = 20
    SUBSCRIBE = 21
    MAP_PUSH = 22  # a reply without a request: rid 0
    PROPOSE = 23
    STATUS = 24
    EVENTS = 25
    FAULT = 26
    PROBE = 27
    NODE_FAULT = 28
    NEAR_LEASE = 29
    INVALIDATE = 30  # a reply without a request: rid 0
    PEER_PING = 40
    REPLICA_GET = 42  # from an owner that lacks entries
    REPLICA_KEYS = 43
    REPLICATE = 44
    FILL = 45
    PEER_PACE = 46
    LOCKS_ASK = 47
    LOCKS_TELL = 48
    PEER_RECOVERED = 49


class OpKind(IntEnum):
    """The kind of a change to a key, in a Replicate."""

    PUT = 0
    DROP = 1
    TOUCH = 2


class Pressure:
    """What a node cannot take now. A replica reports these bits with each confirmation."""

    NO_ROOM = 1  # no refill: its disk is out, and its memory is full
    BUSY = 2  # a refill must wait for its disk
    BEHIND = 4  # so must the answers to writes
    FULL = 8  # writes must be refused
    MARKS = 16  # prefix deletes must be refused


class Status(IntEnum):
    OK = 0
    STALE_MAP = 1  # not applied; fields: MapUpdate
    RETRY = 2  # not applied: no lease, settling, or not ready; try again in a moment
    SHED = 3  # not applied: a bounded queue is full
    DEADLINE = 4  # not applied: came too late
    BAD_REQUEST = 5  # fields: Refusal, as for all below
    REFUSED = 6
    NO_QUORUM = 7
    UNKNOWN_REF = 8
    UNKNOWN_OUTCOME = 9  # may have been applied
    FORBIDDEN = 10
    READ_ONLY = 11  # not applied: quorum lost and on_quorum_loss = read_only
    MOVED = 12  # applied, but the key moved before its new owner confirmed the write


OK = Status.OK  # for the data path: on Python 3.11 the lookup of a member costs more than a call


class Mode(IntEnum):
    SET = 0
    ADD = 1
    REPLACE = 2
    CAS = 3


class Place(IntEnum):
    """Where a value was found."""

    HOT = 0
    WARM = 1
    COLD = 2
    REMOTE = 3  # a replica had it: the owner's tier has failed


def wire_key(namespace: bytes, key: bytes) -> bytes:
    """A key with its namespace, unambiguous for any bytes in either."""
    return bytes((len(namespace),)) + namespace + key


# --- Replies --------------------------------------------------------------------------------------
# The replies: one frozen class for each kind. `shape` is as in `requests`.

_T = TypeVar("_T")


@dataclass_transform(frozen_default=True)
def message(cls: type[_T]) -> type[_T]:
    """A dataclass that is frozen only for the type checker. Each call creates several messages, and
    a truly frozen one takes three times as long to create."""
    return dataclass(slots=True, unsafe_hash=True)(cls)


class Result:
    """The fields of a reply."""

    __slots__ = ()
    shape: ClassVar[str]


@message
class Values(Result):
    """``sizes``: of the values in the body, in the order of the keys. MISS: absent; LEFT_OUT:
    not read, for lack of room or time; ask again. The last three fields are empty unless
    ``meta`` was requested; ttl None: never expires."""

    sizes: tuple[int, ...]
    flags: bytes
    versions: tuple[int, ...] = ()
    ttls: tuple[float | None, ...] = ()
    places: bytes = b""
    shape: ClassVar[str] = "N y V t?* y"


@message
class Watched(Result):
    """Like Values, for a near cache: later changes to the keys are reported under ``subscription``,
    after message ``seq``. If ``subscription`` is 0 they are not, and the values must not be
    kept."""

    sizes: tuple[int, ...]
    flags: bytes
    versions: tuple[int, ...]
    ttls: tuple[float | None, ...]
    subscription: int
    seq: int
    shape: ClassVar[str] = "N y V t?* u u"


@message
class NearGrant(Result):
    """``seq``: the number of the newest INVALIDATE of this subscription; all up to it were sent
    before this reply. Near copies may be served for ``valid_ms`` after the request was sent; 0: not
    now. ``subscription`` 0: this node has too many watchers."""

    subscription: int
    seq: int
    valid_ms: int
    shape: ClassVar[str] = "u u u"


@message
class Invalidated(Result):
    """The keys may have changed. ``everything``: so may all keys read under the subscription."""

    subscription: int
    seq: int
    keys: tuple[bytes, ...]
    everything: bool
    shape: ClassVar[str] = "u u K b"


@message
class Stored(Result):
    """The version now stored for each key, or 0 if it was not stored. UNSTORED: the condition of an
    ADD, REPLACE or CAS held, but no tier took the value."""

    versions: Sequence[int]
    shape: ClassVar[str] = "V"


@message
class Flags(Result):
    """Whether each key was there (delete, touch)."""

    found: tuple[bool, ...]
    shape: ClassVar[str] = "b*"


@message
class Counter(Result):
    """``found`` False: absent and no initial given; ``integer`` False: not an integer."""

    found: bool
    integer: bool
    value: int
    version: int
    shape: ClassVar[str] = "b b i i"


@message
class Peeked(Result):
    """The version of each key (0: absent), its seconds left (None: never expires), and the flags of
    its value."""

    versions: tuple[int, ...]
    ttls: tuple[float | None, ...]
    flags: bytes
    shape: ClassVar[str] = "V t?* y"


@message
class Page(Result):
    """Keys of a scan; ``cursor`` -1: the end."""

    keys: tuple[bytes, ...]
    cursor: int
    shape: ClassVar[str] = "K i"


@message
class ReplicaPage(Result):
    """A replica's keys, and where its next page begins; ``slot`` -1: the end."""

    keys: tuple[bytes, ...]
    slot: int
    word: int
    shape: ClassVar[str] = "K i u"


@message
class Count(Result):
    count: int
    cursor: int
    shape: ClassVar[str] = "i i"


@message
class Welcome(Result):
    """``map`` is a snapshot (tiermap.encoding); ``direct_port`` takes the same messages over plain
    TCP (`framing`), 0: there is none."""

    node: str
    incarnation: str
    map: bytes
    direct_port: int = 0
    shape: ClassVar[str] = "s s y u"


@message
class MapUpdate(Result):
    """A snapshot, or the difference from ``base`` (0: snapshot)."""

    base: int
    data: bytes
    shape: ClassVar[str] = "i y"


@message
class Decided(Result):
    """The outcome of a Propose: an OutcomeCode, the reason, the version."""

    code: str
    reason: str
    version: int
    shape: ClassVar[str] = "s s i"


@message
class Report(Result):
    """A cbor2 map of plain values: the `status` of this node, or the result of one probe."""

    data: bytes
    shape: ClassVar[str] = "y"


@message
class EventList(Result):
    events: tuple[bytes, ...]
    shape: ClassVar[str] = "y*"


@message
class Pong(Result):
    """``lease_ms``: how long the sender of the ping may serve, counted from when it sent the ping;
    0: this answer grants no lease. ``long_ms`` is as in Ping, ``founded`` as in the map."""

    node: str
    incarnation: str
    sent_ms: int
    map_version: int
    digest: str
    lease_ms: int
    long_ms: int = 0
    founded: str = ""
    shape: ClassVar[str] = "s s i i s u u s"


@message
class Confirmed(Result):
    """This incarnation of the node has applied the messages of this epoch up to ``applied``.
    ``why``: the reason if it refused the message that this answers. ``pressure``: see
    `Pressure`."""

    incarnation: str
    epoch: int
    applied: int
    why: str
    pressure: int = 0
    shape: ClassVar[str] = "s u u s u"


@message
class Refusal(Result):
    text: str
    shape: ClassVar[str] = "s"


@message
class Ack(Result):
    shape: ClassVar[str] = ""


# --- Requests -------------------------------------------------------------------------------------
# The requests: one frozen class for each kind.
#
# `shape` has a code for each field, which names its check: i int of 64 bits, u int from 0 to
# 2**63 - 1, f finite float, t time to live, b bool, s str, y bytes, k key, p prefix of keys,
# ? optional, * a tuple of at most MAX_KEYS. Tuples that are packed on the wire: K keys, N integers
# of 32 bits, V integers of 64 bits.


class Fields:
    """The fields of a request."""

    __slots__ = ()
    shape: ClassVar[str]


@message
class Get(Fields):
    """``at_once``: answer from memory only, leaving out values that would need a wait."""

    keys: tuple[bytes, ...]
    meta: bool = False
    at_once: bool = False
    shape: ClassVar[str] = "K b b"


@message
class Store(Fields):
    """The values are in the body. ``ttls`` has one element for all keys, or one per key; None:
    never expires. ``versions`` is only for CAS. ``keeps_ttl``: a conditional write keeps the
    expiry of the entry that it replaces, which a touch may have changed without a new version."""

    mode: int
    keys: tuple[bytes, ...]
    sizes: tuple[int, ...]
    flags: bytes
    ttls: tuple[float | None, ...]
    versions: tuple[int, ...] = ()
    keeps_ttl: bool = False
    shape: ClassVar[str] = "i K N y t?* V b"


@message
class Delete(Fields):
    keys: tuple[bytes, ...]
    version: int | None = None
    shape: ClassVar[str] = "K i?"


@message
class Incr(Fields):
    """An absent counter starts at ``initial`` and lives for ``ttl``; an existing one keeps its
    remaining time. A sum above ``most`` is not stored, and answered with version 0."""

    key: bytes
    delta: int
    initial: int | None
    ttl: float | None
    most: int | None = None
    shape: ClassVar[str] = "k i i? t? i?"


@message
class Touch(Fields):
    """``ttls``: one for each key, in place of ``ttl``."""

    keys: tuple[bytes, ...]
    ttl: float | None
    ttls: tuple[float | None, ...] = ()
    shape: ClassVar[str] = "K t? t?*"


@message
class Peek(Fields):
    keys: tuple[bytes, ...]
    shape: ClassVar[str] = "K"


@message
class Scan(Fields):
    """A page of the keys with this wire prefix, which begins with a namespace. ``cursor`` is the
    same on all nodes: ``slot << 24 | hash``. ``to_delete``: also list keys that were evicted here,
    if a replica still has them, and recall the near copies of all keys with the prefix."""

    prefix: bytes
    cursor: int
    limit: int
    to_delete: bool = False
    shape: ClassVar[str] = "p i i b"


@message
class DeletePrefix(Fields):
    """Cursor 0 deletes the keys. The cursor of its answer only counts them, and may be ignored."""

    prefix: bytes
    cursor: int
    shape: ClassVar[str] = "p i"


@message
class WatchGet(Fields):
    """``watcher``: the client id of the connection to notify when one of the keys changes. That
    connection has asked for a NearLease."""

    keys: tuple[bytes, ...]
    watcher: bytes
    shape: ClassVar[str] = "K y"


@message
class NearLease(Fields):
    """Renew this connection's invalidations. ``subscription``: its number; 0 starts a new one."""

    subscription: int
    shape: ClassVar[str] = "u"


@message
class Hello(Fields):
    shape: ClassVar[str] = ""


@message
class Subscribe(Fields):
    """Push map changes to this connection from ``version`` on; renewed every few seconds.
    ``replay``: first push each change since then, if the member still has them."""

    version: int
    replay: bool = False
    shape: ClassVar[str] = "i b"


@message
class Propose(Fields):
    """A tier-map command (tiermap.encoding); answered once it is applied here."""

    command: bytes
    shape: ClassVar[str] = "y"


@message
class StatusQuery(Fields):
    shape: ClassVar[str] = ""


@message
class EventsQuery(Fields):
    since: int
    shape: ClassVar[str] = "i"


@message
class Fault(Fields):
    """Inject a fault into a tier's own I/O path; ``kind`` "" clears it. It ends by itself after
    ``for_ms``, unless that is 0."""

    tier: str
    kind: str
    ms: float
    rate: float
    for_ms: float = 0.0
    shape: ClassVar[str] = "s s f f f"


@message
class NodeFault(Fields):
    """A fault of a whole node: kill, freeze, or partition from all other members. It ends by itself
    after ``for_ms``; ``kind`` "" heals a partition."""

    kind: str
    for_ms: float = 0.0
    shape: ClassVar[str] = "s f"


@message
class Probe(Fields):
    tier: str
    shape: ClassVar[str] = "s"


@message
class Ping(Fields):
    """``sent_ms``: on the sender's clock, returned in the Pong; ``map_version``: of the map that
    the sender's shard has applied; ``whole``: the sender has all entries that this map assigns to
    it; ``long_ms``: how long unusually long leases may still be in force, as far as the sender
    knows; ``hands_over``: it was asked to stop, and waits until the others are whole;
    ``lacking``: how many of its slots are incomplete."""

    node: str
    incarnation: str
    sent_ms: int
    map_version: int
    digest: str
    leaving: bool
    whole: bool = False
    long_ms: int = 0
    hands_over: bool = False
    lacking: int = 0
    shape: ClassVar[str] = "s s i i s b b u b u"


@message
class Paced(Fields):
    """The recent speed of the sender's tier: the 95th percentiles of reads and writes in
    microseconds, and how many there were. It needs no answer."""

    node: str
    incarnation: str
    tier: str
    read_us: int
    reads: int
    write_us: int
    writes: int
    shape: ClassVar[str] = "s s s u u u u"


@message
class Recovered(Fields, Result):
    """The history of the map (`tiermap.History`) that the member at ``address`` has, in the cluster
    ``founded``. The answer says the same of the receiver."""

    address: str
    founded: str
    recovered_in: int
    recovery: str
    version: int
    shape: ClassVar[str] = "s s u s u"


@message
class LocksAsked(Fields):
    """Ask a member for its Locks, which must include this slot."""

    slot: int
    shape: ClassVar[str] = "u"


@message
class Locks(Fields, Result):
    """A node's records of the locks in ``slots`` (`node/locks.py`), as of the map
    ``version``; EVER if it has stopped. ``exact``, ``through`` and ``clear_ms`` have a number for
    each slot; the other tuples one for each lock. This answers LocksAsked. A node that has lost
    slots, or stops, also sends it to all members."""

    node: str
    incarnation: str
    version: int
    forgot: int
    slots: tuple[int, ...] = ()
    exact: tuple[int, ...] = ()
    through: tuple[int, ...] = ()
    clear_ms: tuple[int, ...] = ()
    keys: tuple[bytes, ...] = ()
    versions: tuple[int, ...] = ()
    holders: tuple[int, ...] = ()
    left_ms: tuple[int, ...] = ()
    shape: ClassVar[str] = "s s u u N V V V K V V V"


@message
class Replicate(Fields):
    """Message ``seq``, from 1, in the stream of an owner's writes to a replica. The incarnations of
    both nodes (``incarnation``, ``to``) and ``epoch`` identify the stream. ``kinds`` (OpKind),
    ``keys``, ``versions``, ``sizes`` (of the values in the body), ``flags`` and ``ttls`` have one
    element per op; ``names`` has 20 bytes per op (client, request id, ms left) or is empty. After
    these ops, entries with ``prefix`` up to ``cleared_version`` are gone from the ``cleared``
    slots, and the ``filled`` slots have been sent completely, as asked for with ``ticket``.
    ``resync``: the receiver must discard its entries from this owner.
    ``sent_ms``: the time of sending on the receiver's clock, from which ``ttls`` count; 0 if
    unknown. ``position``: how many bytes the owner has queued for more than one replica so far;
    all replicas have those up to ``settled``."""

    node: str
    incarnation: str
    to: str
    epoch: int
    seq: int
    resync: bool
    kinds: bytes
    keys: tuple[bytes, ...]
    versions: tuple[int, ...]
    sizes: tuple[int, ...]
    flags: bytes
    ttls: tuple[float | None, ...]
    names: bytes
    sent_ms: int
    prefix: bytes = b""
    cleared: tuple[int, ...] = ()
    filled: tuple[int, ...] = ()
    cleared_version: int = 0
    ticket: int = 0
    position: int = 0
    settled: int = 0
    shape: ClassVar[str] = "s s s u u b y K V N y t?* y u y N N u u u u"


@message
class Fill(Fields):
    """Send all entries of these slots to ``node``, in the stream of your writes to it. ``ticket``
    comes back with each slot that is complete."""

    node: str
    incarnation: str
    to: str
    slots: tuple[int, ...]
    ticket: int = 0
    shape: ClassVar[str] = "s s s N u"


@message
class ReplicaGet(Fields):
    """The replica's entries of these keys, with all metadata. ``heads``: without their values."""

    keys: tuple[bytes, ...]
    heads: bool = False
    shape: ClassVar[str] = "K b"


@message
class ReplicaKeys(Fields):
    """A page of a replica's keys with this prefix and slots, from ``slot`` and ``word`` on."""

    prefix: bytes
    slots: tuple[int, ...]
    slot: int
    word: int
    shape: ClassVar[str] = "y N u u"


# --- Messages -------------------------------------------------------------------------------------
# Requests and replies, and the table of their kinds: contents, permissions and route.


class Role(IntEnum):
    """The key that a request requires. Each role includes the permissions of earlier ones."""

    CLIENT = auto()
    ADMIN = auto()
    NODE = auto()


class Route(Enum):
    """The part of a node that answers a request."""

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
    PROCESS = auto()


class Spec(NamedTuple):
    """``role``: the lowest role that may send the request."""

    request: type[Fields]
    reply: type[Result]
    role: Role
    route: Route


KINDS = {
    Kind.GET: Spec(Get, Values, Role.CLIENT, Route.READ),
    Kind.PEEK: Spec(Peek, Peeked, Role.CLIENT, Route.READ),
    Kind.SCAN: Spec(Scan, Page, Role.CLIENT, Route.READ_ALL),
    Kind.STORE: Spec(Store, Stored, Role.CLIENT, Route.WRITE),
    Kind.DELETE: Spec(Delete, Flags, Role.CLIENT, Route.WRITE),
    Kind.INCR: Spec(Incr, Counter, Role.CLIENT, Route.WRITE),
    Kind.TOUCH: Spec(Touch, Flags, Role.CLIENT, Route.WRITE),
    Kind.DELETE_PREFIX: Spec(DeletePrefix, Count, Role.CLIENT, Route.WRITE_ALL),
    Kind.WATCH_GET: Spec(WatchGet, Watched, Role.CLIENT, Route.NEAR_CACHE),
    Kind.NEAR_LEASE: Spec(NearLease, NearGrant, Role.CLIENT, Route.NEAR_CACHE),
    Kind.SUBSCRIBE: Spec(Subscribe, MapUpdate, Role.CLIENT, Route.SUBSCRIBERS),
    Kind.HELLO: Spec(Hello, Welcome, Role.CLIENT, Route.REPORTS),
    Kind.STATUS: Spec(StatusQuery, Report, Role.CLIENT, Route.REPORTS),
    Kind.EVENTS: Spec(EventsQuery, EventList, Role.CLIENT, Route.REPORTS),
    Kind.PROPOSE: Spec(Propose, Decided, Role.ADMIN, Route.CONTROL),
    Kind.PROBE: Spec(Probe, Report, Role.ADMIN, Route.CONTROL),
    Kind.FAULT: Spec(Fault, Ack, Role.ADMIN, Route.ENGINE),
    Kind.NODE_FAULT: Spec(NodeFault, Ack, Role.ADMIN, Route.PROCESS),
    Kind.PEER_PING: Spec(Ping, Pong, Role.NODE, Route.HEARTBEATS),
    Kind.PEER_PACE: Spec(Paced, Ack, Role.NODE, Route.HEARTBEATS),
    Kind.PEER_RECOVERED: Spec(Recovered, Recovered, Role.NODE, Route.HEARTBEATS),
    Kind.REPLICATE: Spec(Replicate, Confirmed, Role.NODE, Route.ENGINE),
    Kind.FILL: Spec(Fill, Ack, Role.NODE, Route.ENGINE),
    Kind.REPLICA_GET: Spec(ReplicaGet, Values, Role.NODE, Route.ENGINE),
    Kind.REPLICA_KEYS: Spec(ReplicaKeys, ReplicaPage, Role.NODE, Route.ENGINE),
    Kind.LOCKS_ASK: Spec(LocksAsked, Locks, Role.NODE, Route.ENGINE),
    Kind.LOCKS_TELL: Spec(Locks, Ack, Role.NODE, Route.ENGINE),
}
# The last two are sent without a request, with rid 0.
REPLIES: dict[Kind, type[Result]] = {kind: spec.reply for kind, spec in KINDS.items()} | {
    Kind.MAP_PUSH: MapUpdate,
    Kind.INVALIDATE: Invalidated,
}


def kinds_for(*routes: Route) -> frozenset[Kind]:
    """The kinds of requests that take one of these routes."""
    return frozenset(kind for kind, spec in KINDS.items() if spec.route in routes)


@message
class Request:
    """``prior``: the id of an earlier request for this SET, or other write of one key, which a node
    may have applied. It is sent in place of ``retry``, together with ``began_ms``: when the first
    such request was sent, on the receiver's clock, or earlier."""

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
