"""The replies: one frozen class for each kind. `shape` is as in `requests`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, TypeVar, dataclass_transform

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
