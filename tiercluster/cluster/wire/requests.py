"""The requests: one frozen class for each kind.

`shape` has a code for each field, which names its check: i int of 64 bits, u int from 0 to
2**63 - 1, f finite float, t time to live, b bool, s str, y bytes, k key, p prefix of keys,
? optional, * a tuple of at most MAX_KEYS. Tuples that are packed on the wire: K keys, N integers of
32 bits, V integers of 64 bits.
"""

from __future__ import annotations

from typing import ClassVar

from .replies import Result, message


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
    """A node's records of the locks in ``slots`` (`node/locks/handover.py`), as of the map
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
