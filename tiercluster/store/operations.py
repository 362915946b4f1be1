"""The operations: what one request asks of a store, and the results that the store fills in."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from enum import IntEnum
from functools import cached_property
from struct import Struct
from typing import TYPE_CHECKING, Any, ClassVar, Final, NamedTuple, cast

from tiercluster.errors import ProtocolError, SerializationError, TierclusterError
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import COST, ENCODING, PERSISTENT, ValueCodec

if TYPE_CHECKING:
    from tiercluster.cluster.protocol.routing import Router

UNSTORED = -1  # in place of the version of a conditional write
LOCK_GRACE_S = 10.0  # for which an owner grants no lock of a slot whose locks a crash has taken
CLAIM = Struct(">qq?")  # the value of a lock: its holder, its version, whether to put it back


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


class Use(IntEnum):
    """What a look at the parts of large values means for those values."""

    NONE = 0
    KEEP = 1  # they are being read: keep them for a moment, even if they are overwritten
    HIT = 2  # the same, and count a read


class Path(NamedTuple):
    """How a member was reached. ``endpoint``: the IP address and port at which it answered; empty
    behind a proxy. ``slack_s``: see `RoundTrip`."""

    endpoint: str = ""
    slack_s: float = 0.0


NEAR: Final = Path()


class UnixTime(float):
    """As the ``ttl`` of a StoreOp or a TouchOp: when the entry expires. Only the key's owner can
    turn that into a TTL without an error, as only it knows when that TTL begins."""

    __slots__ = ()


class Patience(IntEnum):
    """Whether a call waits until its deadline for members that are away, as they may restart."""

    NONE = 0
    ONCE = 1  # not if an earlier call has waited in vain
    ALWAYS = 2


class Operation:
    """One request to a store.

    Attributes:
        name: What telemetry calls it.
        is_write: It may have been applied even if no answer came.
        is_repeatable: Applying it again has the same effect.
        is_set: It stores without a condition. Applied again, it might undo a newer write.
        until: In monotonic seconds, an upper bound on the deadline. Once it is sent, the deadline
            itself, which a slow link postpones (`Attempt.allow`).
        store_id: The identity of the store that has answered. Versions mean nothing in another.
    """

    name = ""
    is_write: ClassVar[bool] = False
    is_repeatable: ClassVar[bool] = True
    is_set: ClassVar[bool] = False
    keys: Sequence[bytes] = ()
    until = float("inf")
    waived_s = 0.0  # of its duration, the part that a slow link took, and no timeout counts
    is_punctual = False  # nothing postpones its deadline, because the caller relies on that
    is_transfer = False  # of a large value: its call has no deadline for the whole from here on
    calls: int = 1  # the number of user calls that it serves
    store_id: Hashable = None

    # Only a cluster heeds or sets these:
    bad_request: ClassVar[type[TierclusterError]] = ProtocolError  # raised for a BAD_REQUEST
    patience = Patience.NONE
    node: str | None = None  # the member to ask; None: the owner of each key
    ring_version = float("inf")  # set if ``node`` is asked as an owner, in a map of this ring
    path: Path = NEAR  # by which the last answer came
    answered_by: str = ""  # the node whose answer is being read
    router: Router | None = None  # in use when the last answer came

    def note_answer_of(self, other: Operation) -> None:
        """Note who has answered another operation, which has done the work of this one."""
        self.store_id = other.store_id
        self.answered_by = other.answered_by
        self.router = other.router
        self.path = other.path

    def size(self, index: int) -> int:
        """Bytes that this key adds to the body of a request."""
        return 0

    def total_size(self) -> int:
        """The sum of `size` over all keys."""
        return 0

    def hits_and_misses(self) -> tuple[int, int]:
        """How many of the keys were found and how many not, if values were read."""
        return 0, 0


class Fetched(NamedTuple):
    data: bytes
    flags: int
    version: int
    ttl: float | None
    place: int
    is_persistent: bool
    node: str  # the one that answered
    cost_bits: int  # the bits COST of the entry's flags


class GetOp(Operation):
    """``datas``: the value of each key, or None; ``flags``: the flags of each value.

    A read of one key may have a ``claim``: see `Get`. ``claimed`` is then the version of its
    placeholder, or 0 if none was stored.

    A read that ``is_short`` takes only as many values as the store gives at once."""

    name = "GET"
    claim = 0
    claimed = 0
    is_short = False

    def __init__(self, keys: Sequence[bytes], meta: bool = False) -> None:
        self.keys = keys
        self.meta = meta
        self.datas: list[bytes | None] = [None] * len(keys)
        self.flags = bytearray(len(keys))
        self._metas: dict[int, tuple[int, float | None, int, bool, str, int]] = {}

    @cached_property
    def left_out(self) -> set[bytes]:
        """The keys that a short read has not read."""
        return set()

    def fill(
        self,
        index: int,
        data: bytes | None,
        flags: int,
        version: int,
        ttl: float | None,
        place: int,
        node: str,
    ) -> None:
        """Set the result for one key of a read with ``meta``, from all bits of its flags."""
        self.datas[index] = data
        self.flags[index] = flags & ENCODING
        self._metas[index] = version, ttl, place, bool(flags & PERSISTENT), node, flags & COST

    def found(self, index: int) -> Fetched | None:
        """The value of one key, or None; more than data and flags only if ``meta``."""
        data = self.datas[index]
        if data is None:
            return None
        meta = self._metas.get(index, (0, None, 0, False, "", 0))
        return Fetched(data, self.flags[index], *meta)

    def value(self, codec: ValueCodec, default: Any) -> Any:
        """The decoded value that a read of one key has found, or ``default``."""
        data = self.datas[0]
        return default if data is None else codec.decode(data, self.flags[0], self.keys[0])

    def put(self, index: int, data: Buffer, flags: int) -> None:
        """Replace what was found by what it stands for, which only a codec may be given."""
        self.datas[index] = cast(bytes, data)
        self.flags[index] = flags

    def take_over(self, index: int, later: GetOp, at: int = 0) -> None:
        """Replace what was found by the result of a later read, which has that key ``at``."""
        self.datas[index], self.flags[index] = later.datas[at], later.flags[at]
        if at in later._metas:
            self._metas[index] = later._metas[at]

    def hide(self, index: int) -> None:
        """Make a miss of what was found."""
        self.datas[index] = None
        self.flags[index] = 0
        self.claimed = 0

    def hits_and_misses(self) -> tuple[int, int]:
        misses = 0 if all(self.datas) else self.datas.count(None)
        return len(self.datas) - misses, misses


class Attachment(NamedTuple):
    """An entry that is stored together with another: see `Store`."""

    key: bytes
    value: bytes
    ttl: float | None


class StoreOp(Operation):
    """``versions``: the version now stored for each key, 0 if the value was not stored. ``ttls``
    and ``each_expected``: one for each key, in place of ``ttl`` and ``expected``.
    ``attachments``: none, or one for each key. ``cost_s``: what each value took to compute, if
    that is known more exactly than its flags can say. Only the embedded store uses it."""

    name = "STORE"
    is_write = True
    is_set = True
    cost_s = 0.0
    ttls: Sequence[float | None] = ()
    each_expected: Sequence[int] = ()
    attachments: Sequence[Attachment] = ()

    def __init__(
        self,
        mode: Mode,
        keys: Sequence[bytes],
        datas: Sequence[bytes],
        flags: bytes,
        ttl: float | None,
        expected: int = 0,
    ) -> None:
        """``datas`` and ``flags``: one value and one byte per key; ``expected``: the version for
        CAS."""
        self.mode = mode
        self.keys = keys
        self.datas = datas
        self.flags = flags
        self.ttl = ttl
        self.expected = expected
        self.versions = [0] * len(keys)

    def size(self, index: int) -> int:
        return len(self.datas[index])

    def total_size(self) -> int:
        return sum(map(len, self.datas))


class OnceStoreOp(StoreOp):
    """Add, replace and compare-and-set: applied a second time, they would answer differently."""

    is_repeatable = False
    is_set = False


class LockOp(Operation):
    """Takes, extends or renews locks, each with its CLAIM and TTL. ``answers``: the version of each
    lock, 0 if it is not ours, None if no answer came; ``sends``: how many requests were made.

    It does not count as a write: each request identifies the holder, so it may be sent to one owner
    after the other."""

    name = "STORE"

    def __init__(
        self,
        mode: Mode,
        keys: Sequence[bytes],
        claims: Sequence[bytes],
        ttls: Sequence[float],
        expected: int = 0,
    ) -> None:
        self.mode = mode
        self.keys = keys
        self.claims = claims
        self.ttls = ttls
        self.expected = expected
        self.answers: list[int | None] = [None] * len(keys)
        self.sends = 0


class _FlagsOp(Operation):
    is_write = True

    def __init__(self, keys: Sequence[bytes]) -> None:
        self.keys = keys
        self.found = [False] * len(keys)


class DeleteOp(_FlagsOp):
    name = "DELETE"

    def __init__(self, keys: Sequence[bytes], version: int | None = None) -> None:
        super().__init__(keys)
        self.version = version


class TouchOp(_FlagsOp):
    """``ttls``: one for each key, in place of ``ttl``."""

    name = "TOUCH"
    ttls: Sequence[float | None] = ()

    def __init__(self, keys: Sequence[bytes], ttl: float | None) -> None:
        super().__init__(keys)
        self.ttl = ttl


class Incr(NamedTuple):
    """An absent counter starts at ``initial`` and lives for ``ttl``; an existing one keeps its
    remaining time. A sum above ``most`` is not stored, and answered with version 0. ``persist``
    makes the counter persistent; one that is persistent stays so."""

    key: bytes
    delta: int
    initial: int | None
    ttl: float | None
    most: int | None = None
    persist: bool = False


class Counter(NamedTuple):
    """The answer to an `Incr`."""

    found: bool  # False: absent, and no initial value was given
    integer: bool
    value: int
    version: int


class IncrOp(Operation):
    """``counter``: the owner's answer. Past 64 bits the owner answers BAD_REQUEST instead."""

    name = "INCR"
    is_write = True
    is_repeatable = False
    bad_request = SerializationError

    def __init__(self, fields: Incr) -> None:
        self.keys = (fields.key,)
        self.fields = fields
        self.counter: Counter | None = None


class PeekOp(Operation):
    """``versions``: 0 if absent; ``ttls``: seconds left, or with ``is_at`` Unix times; None: never
    expires. ``heads``: with ``with_heads``, the `head_of` each value; ``sizes`` then has the bytes
    of each entry as it was written, or 0 if the store would have to read it to tell."""

    name = "PEEK"

    def __init__(
        self, keys: Sequence[bytes], is_at: bool = False, *, with_heads: bool = False
    ) -> None:
        self.keys = keys
        self.is_at = is_at
        self.with_heads = with_heads
        self.heads = [b""] * len(keys)
        self.sizes = [0] * len(keys)
        self.versions = [0] * len(keys)
        self.ttls: list[float | None] = [None] * len(keys)
        self.flags = bytearray(len(keys))

    def hide(self, index: int) -> None:
        """Make a miss of what was found."""
        self.versions[index] = 0
        self.ttls[index] = None
        self.flags[index] = 0
        self.heads[index] = b""
