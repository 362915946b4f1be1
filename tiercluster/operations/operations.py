"""The requests that a client sends to a store. The store records each result in its request."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from enum import IntEnum
from functools import cached_property
from typing import Any, ClassVar, Final, NamedTuple, cast

from tiercluster.errors import ProtocolError, SerializationError, TierclusterError
from tiercluster.values.encodings import COST, ENCODING, PERSISTENT
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import ValueCodec

UNSTORED = -1  # as a version: the write's condition held, but no tier could store the value


class Mode(IntEnum):
    """The condition of a write: none, key absent, key present, or version unchanged."""

    SET = 0
    ADD = 1
    REPLACE = 2
    CAS = 3


class FoundIn(IntEnum):
    """Where a value was found."""

    HOT = 0
    WARM = 1
    COLD = 2
    REMOTE = 3  # a replica had it: the owner's tier has failed


class Use(IntEnum):
    """The side effects of checking that a large value's files exist."""

    NONE = 0
    KEEP = 1  # Keep the files for a moment even if the value is overwritten: it is being read.
    HIT = 2  # Keep the files, and also count a hit.


class Path(NamedTuple):
    """The network path by which a member was reached.

    Attributes:
        endpoint: The IP address and port at which the member answered; empty behind a proxy.
        slack_s: The extra time to allow for the link's latency; see `RoundTrip`.
        is_near: TCP has the round trip of a LAN, and the member's direct port answers.
    """

    endpoint: str = ""
    slack_s: float = 0.0
    is_near: bool = False

    @property
    def is_far(self) -> bool:
        """Whether answers are slow, and the cause may be distance instead of a busy machine."""
        return self.slack_s > 0 and not self.is_near


NEAR: Final = Path()


class Patience(IntEnum):
    """Whether a call waits until its deadline for unreachable nodes, which may be restarting."""

    HURRIED = -1  # Never wait, and do not extend the timeout when a node asks the call to wait.
    NONE = 0  # Never wait.
    ONCE = 1  # Wait, unless an earlier call has already waited without success.
    ALWAYS = 2
    COSTLY = 3  # Even a write waits for a node that is short of CPU time, to avoid recomputing.


class Operation:
    """One request to a store.

    Attributes:
        name: The name of the operation in telemetry.
        is_write: The operation changes data, and may have been applied even if no answer came.
        is_repeatable: Applying the operation twice has the same effect as applying it once.
        is_set: The operation stores unconditionally, so a repetition might undo a newer write.
        until: The latest allowed deadline, in monotonic seconds. Sending the operation replaces
            this by the actual deadline, which a slow link postpones (`Attempt.allow`).
        store_id: The identity of the store that has answered. Versions mean nothing in another.
        may_return_early: The connection may return as soon as it has sent the request. It then sets
            ``in_flight``, and the results arrive when the operation is carried out a second time.
        in_flight: What the connection needs in order to read the outstanding reply; else None.
    """

    name = ""
    is_write: ClassVar[bool] = False
    is_repeatable: ClassVar[bool] = True
    is_set: ClassVar[bool] = False
    keys: Sequence[bytes] = ()
    until = float("inf")
    extra_time_s = 0.0  # the time that a slow link has added, which no timeout counts
    is_transfer = False  # it moves a large value, which lifts the call's overall deadline
    is_dispensable = False  # the call succeeds without it, so it never postpones the deadline
    calls: int = 1  # the number of user calls that it serves
    store_id: Hashable = None
    may_return_early = False
    in_flight: object = None

    # The remaining attributes are used only by a cluster.
    bad_request: ClassVar[type[TierclusterError]] = ProtocolError  # raised for a BAD_REQUEST
    patience = Patience.NONE
    node: str | None = None  # the member to ask; None: the owner of each key
    ring_version = float("inf")  # if ``node`` is asked as an owner: the version of key placement
    path: Path = NEAR  # the network path of the last answer
    answered_by: str = ""  # the node whose answer is being read
    router: object = None  # in use when the last answer came; see the cluster's `router_of`

    def note_answer_of(self, other: Operation) -> None:
        """Record that this operation was answered by the same store and node as ``other``.

        ``other`` is the combined request as a part of which this operation was sent.
        """
        self.store_id = other.store_id
        self.answered_by = other.answered_by
        self.router = other.router
        self.path = other.path

    def size(self, index: int) -> int:
        """Return the bytes that the key at ``index`` adds to the body of a request."""
        return 0

    def total_size(self) -> int:
        """Return the sum of `size` over all keys."""
        return 0


class Fetched(NamedTuple):
    """The stored bytes and the metadata that a read has found for one key."""

    data: bytes
    flags: int
    version: int
    ttl: float | None
    found_in: int
    is_persistent: bool
    node: str  # the node that answered
    cost_bits: int  # the computing time, as encoded in the entry's flags (the mask COST)


# The fields of `Fetched` from ``version`` on, for a read that has not asked for them.
_NO_META: Final = (0, None, 0, False, "", 0)


class GetOp(Operation):
    """Reads the values of some keys.

    Attributes:
        meta: Also fetch each entry's version, TTL and location.
        datas: The value of each key, or None for a miss.
        flags: The encoding of each value.
        claim: For a read of one key, a nonzero token asks to store a claim on a miss; see
            `Get`.
        claimed: The version of that claim, or 0 if none was stored.
        inline_bytes: Up to this size, the store may return a large value instead of its manifest.
        is_short: Take only as many values as the store gives at once; see `left_out`.
    """

    name = "GET"
    claim = 0
    claimed = 0
    inline_bytes = 0
    is_short = False

    def __init__(self, keys: Sequence[bytes], meta: bool = False) -> None:
        self.keys = keys
        self.meta = meta
        self.datas: list[bytes | None] = [None] * len(keys)
        self.flags = bytearray(len(keys))
        self._metas: dict[int, tuple[int, float | None, int, bool, str, int]] = {}

    @cached_property
    def left_out(self) -> set[bytes]:
        """The keys that were skipped because their values did not fit the reply (``is_short``)."""
        return set()

    @cached_property
    def answer_times(self) -> dict[str, float]:
        """The seconds that each member took to answer. Quick answers may be left out."""
        return {}

    def fill(
        self,
        index: int,
        data: bytes | None,
        flags: int,
        version: int,
        ttl: float | None,
        found_in: int,
        node: str,
    ) -> None:
        """Record what the store has found for one of the requested keys.

        Args:
            index: The position of the key in ``keys``.
            data: The stored bytes, or None for a miss.
            flags: The stored flags, which combine the encoding, persistence and computing time.
            version: The version of the entry.
            ttl: The seconds until the entry expires, or None if it never does.
            found_in: The tier in which the entry was found, as a `FoundIn`.
            node: The node that has answered.
        """
        self.datas[index] = data
        self.flags[index] = flags & ENCODING
        # Hot path: a plain tuple, with the fields of `Fetched` from ``version`` on.
        self._metas[index] = version, ttl, found_in, bool(flags & PERSISTENT), node, flags & COST

    def found(self, index: int) -> Fetched | None:
        """Return the result for one key, or None. Without ``meta``, only data and flags are set."""
        data = self.datas[index]
        if data is None:
            return None
        meta = self._metas.get(index, _NO_META)
        return Fetched(data, self.flags[index], *meta)

    def value(self, codec: ValueCodec, default: Any) -> Any:
        """Return the decoded value that a read of one key has found, or ``default``."""
        data = self.datas[0]
        return default if data is None else codec.decode(data, self.flags[0], self.keys[0])

    def put(self, index: int, data: Buffer, flags: int) -> None:
        """Replace a result by its unwrapped or downloaded value.

        The data may be any buffer rather than bytes, so it must be passed only to a codec.
        """
        self.datas[index] = cast(bytes, data)
        self.flags[index] = flags

    def take_over(self, index: int, later: GetOp) -> None:
        """Replace the result at ``index`` by the result of a later read of that key alone."""
        self.datas[index] = later.datas[0]
        self.flags[index] = later.flags[0]
        if 0 in later._metas:
            self._metas[index] = later._metas[0]

    def hide(self, index: int) -> None:
        """Turn the result for one key into a miss."""
        self.datas[index] = None
        self.flags[index] = 0
        self.claimed = 0


class Attachment(NamedTuple):
    """A second entry, such as a bookkeeping record, that is written only if its main entry is."""

    key: bytes
    value: bytes
    ttl: float | None


class StoreOp(Operation):
    """Writes the values of some keys.

    Attributes:
        versions: The result: the version now stored for each key, or 0 if the value was not stored.
        ttls: A TTL for each key, which overrides ``ttl``. May be empty.
        each_expected: A version for each key, which overrides ``expected``. May be empty.
        attachments: A second entry to store with each key. May be empty.
        cost_s: The computing time of each value, if it is known more exactly than the flags can
            say. Only the embedded store uses it.
        is_fill: The write follows a miss, so the store may decline it and keep the old entry.
        may_sync_later: The values were quick to compute. A store that would wait for its disk may
            sync them in the background instead.
    """

    name = "STORE"
    is_write = True
    is_set = True
    is_fill = False
    may_sync_later = False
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
        """Describe a write of one or more keys.

        Args:
            mode: The condition under which each key is written.
            keys: The encoded keys.
            datas: The serialized value for each key.
            flags: One byte of flags for each key.
            ttl: The seconds until the entries expire, or None for no expiry.
            expected: For a compare-and-set, the version that the entry must still have.
        """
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
    """A conditional write (add, replace or compare-and-set), which must not be applied twice."""

    is_repeatable = False
    is_set = False


class FillOp(OnceStoreOp):
    """A conditional write of a value that was computed after a miss. The store may decline it."""

    is_fill = True


class _ExistingKeysOp(Operation):
    """A write whose result, ``found``, says for each key whether it had an entry."""

    is_write = True

    def __init__(self, keys: Sequence[bytes]) -> None:
        self.keys = keys
        self.found = [False] * len(keys)


class DeleteOp(_ExistingKeysOp):
    """Deletes keys, only at ``version`` if that is given. ``found`` tells which were deleted."""

    name = "DELETE"

    def __init__(self, keys: Sequence[bytes], version: int | None = None) -> None:
        super().__init__(keys)
        self.version = version


class TouchOp(_ExistingKeysOp):
    """Sets the TTL of keys."""

    name = "TOUCH"

    def __init__(self, keys: Sequence[bytes], ttl: float | None) -> None:
        super().__init__(keys)
        self.ttl = ttl


class Incr(NamedTuple):
    """The arguments of an atomic increment.

    Attributes:
        initial: The value at which an absent counter starts. With None, it stays absent.
        ttl: The TTL of a new counter. An existing counter keeps its remaining time.
        persist: Make the counter persistent. A persistent counter stays so in any case.
    """

    key: bytes
    delta: int
    initial: int | None
    ttl: float | None
    persist: bool = False


class Counter(NamedTuple):
    """The result of an increment: the new value and version, if an integer counter was found."""

    found: bool  # False: absent, and no initial value was given
    integer: bool
    value: int
    version: int


class IncrOp(Operation):
    """Increments a counter, with the answer in ``counter``. An overflow is a BAD_REQUEST."""

    name = "INCR"
    is_write = True
    is_repeatable = False
    bad_request = SerializationError

    def __init__(self, fields: Incr) -> None:
        self.keys = (fields.key,)
        self.fields = fields
        self.counter: Counter | None = None


class PeekOp(Operation):
    """Reads the metadata of some keys, without their values.

    Attributes:
        versions: The version of each entry, or 0 if it is absent.
        ttls: The seconds left; None for no expiry.
        heads: With ``with_heads``, the tags and the manifest of each value; see `head_of`.
        sizes: With ``with_heads``, the bytes of each entry as it was written, or 0 if the store
            would have to read the entry to tell.
    """

    name = "PEEK"

    def __init__(self, keys: Sequence[bytes], *, with_heads: bool = False) -> None:
        self.keys = keys
        self.with_heads = with_heads
        self.heads = [b""] * len(keys)
        self.sizes = [0] * len(keys)
        self.versions = [0] * len(keys)
        self.ttls: list[float | None] = [None] * len(keys)
        self.flags = bytearray(len(keys))

    def hide(self, index: int) -> None:
        """Turn the result for one key into a miss."""
        self.versions[index] = 0
        self.ttls[index] = None
        self.flags[index] = 0
        self.heads[index] = b""
