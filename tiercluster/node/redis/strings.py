"""The commands on strings."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from functools import partial
from itertools import islice

from tiercluster.cluster.protocol.messages import (
    MAX_BODY_BYTES,
    UNSTORED,
    Fields,
    Kind,
    Mode,
    Reply,
)
from tiercluster.cluster.protocol.routing import slots_of
from tiercluster.cluster.session.operations import WIRE_FORMS, ClusterOp, KeyIndices
from tiercluster.errors import ProtocolError, SerializationError, Unavailable
from tiercluster.store.operations import GetOp, Incr, IncrOp, OnceStoreOp, StoreOp
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.serialization import RAW

from .arguments import SYNTAX, TIMES, SetOptions, integer, lifetime, options
from .changes import at_owner, change
from .long_work import SLICE_BYTES, LongAnswer, check_all, slices
from .resp import OK, Answer, CommandError
from .state import ClientState, CommandSteps, Steps
from .values import (
    check_keys,
    checked_key,
    flags_for,
    flags_for_all,
    prefixed,
    text_of,
    text_or_none,
)
from .view import View

INT64 = range(-(2**63), 2**63)
OVERFLOW = "ERR increment or decrement would overflow"
NOT_STORED = "OOM no tier could store the value: they are full, failing or too small"
NO_FLOAT = "ERR value is not a valid float"
# Redis calculates with the long double of x86.
MAX_FLOAT_BYTES = 5119
SMALLEST_FLOAT = Decimal("3.65e-4951")
LARGEST_FLOAT = Decimal("1.18973e4932")
MAX_REREADS = 3
AT_ONE_MOMENT_BYTES = 4 * 2**20  # one reply has room for so much, also from a replica's disk
FLOAT_US = 6  # the work of an addition, beyond that of any command


# --- reads --------------------------------------------------------------------------------------


class BoundedRead(ClusterOp, GetOp):
    """A multi-key read with a limit on the total size of its values.

    An owner may omit values from its reply. This operation does not request them again, but lists
    them in ``left`` for the caller.

    The read fails once its values exceed ``room_bytes``.

    Attributes:
        size_bytes: The size of the values received.
        left: The indices of the keys that the owners left out of their replies.
    """

    kind = Kind.GET
    size_bytes = 0
    left: KeyIndices = ()

    def __init__(self, keys: Sequence[bytes], room_bytes: int = MAX_BODY_BYTES) -> None:
        super().__init__(keys)
        self._room_bytes = room_bytes

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        return WIRE_FORMS[GetOp].build(self, subset)

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        self.left += WIRE_FORMS[GetOp].read(self, subset, reply)
        self.size_bytes = sum(map(len, filter(None, self.datas)))
        min_bytes = self.size_bytes + 1 if self.left else self.size_bytes
        if min_bytes > self._room_bytes:
            raise ProtocolError(f"the values together exceed {MAX_BODY_BYTES} bytes")
        return ()


def _read_all(client: ClientState, keys: Sequence[bytes]) -> Steps[BoundedRead]:
    """Read all keys; atomically if they share a slot and the values fit AT_ONE_MOMENT_BYTES."""
    # 1. The owner answers with {t}x = 1, and leaves out {t}y, for which its disk is too slow.
    # 2. A transaction sets both to 2.
    # 3. The next round brings {t}y = 2, and the answer would have half of that transaction.
    for _ in range(1 + MAX_REREADS):
        read = BoundedRead(keys)
        yield read
        if not read.left:
            return read
        yield from _read_rest(client, read)
        if read.size_bytes > AT_ONE_MOMENT_BYTES or len(set(slots_of(keys))) > 1:
            return read
    raise Unavailable("a tier is too slow to read these keys of one slot at one moment")


def _read_rest(client: ClientState, read: BoundedRead) -> Steps[None]:
    """Fetch the values that nodes omitted from their replies to ``read``, and add them to it.

    This repeats until no value is missing. Each request has its own deadline, and meanwhile the
    values count toward the connection's memory.
    """
    keys = read.keys
    while left := read.left:
        rest = BoundedRead([keys[at] for at in left], MAX_BODY_BYTES - read.size_bytes)
        with client.holding(read.size_bytes):
            yield rest
        for at, data, flags in zip(left, rest.datas, rest.flags, strict=True):
            read.datas[at] = data
            read.flags[at] = flags
        read.left = tuple([left[at] for at in rest.left])
        read.size_bytes += rest.size_bytes


def get(client: ClientState, args: list[bytes]) -> CommandSteps:
    operation = GetOp((checked_key(client.prefix, args[0]),))
    yield operation
    data = operation.datas[0]
    flags = operation.flags[0]
    if data is None:
        client.server.misses += 1
        return None
    client.server.hits += 1
    return text_of(data, flags)


def mget(client: ClientState, args: list[bytes]) -> CommandSteps:
    yield from check_all(check_keys, args)
    if client.view is not None:  # a script needs the answer before it is encoded
        return (yield from _texts_in_view(client, args))
    with LongAnswer(client) as answer:
        for some in slices(map(len, args)):
            yield from _add_texts(client, answer, prefixed(client.prefix, args[some]))
        return answer.whole()


def _add_texts(client: ClientState, answer: LongAnswer, keys: Sequence[bytes]) -> Steps[None]:
    read = yield from _read_all(client, keys)
    size_bytes = read.size_bytes
    missing = read.datas.count(None)
    client.server.misses += missing
    client.server.hits += len(keys) - missing
    if size_bytes <= SLICE_BYTES and max(read.flags) <= RAW:
        answer.extend(read.datas)
        return
    with client.holding(size_bytes):
        for data, flags in zip(read.datas, read.flags, strict=True):
            yield None
            answer.append(None if data is None else text_or_none(data, flags))


def _texts_in_view(client: ClientState, keys: list[bytes]) -> CommandSteps:
    operation = GetOp(prefixed(client.prefix, keys))
    yield operation
    hits, misses = operation.hits_and_misses()
    client.server.hits += hits
    client.server.misses += misses
    found = zip(operation.datas, operation.flags, strict=True)
    return [None if data is None else text_or_none(data, flags) for data, flags in found]


def _text(client: ClientState, key: bytes) -> Steps[bytes]:
    operation = GetOp((checked_key(client.prefix, key),))
    yield operation
    data = operation.datas[0]
    return b"" if data is None else text_of(data, operation.flags[0])


def strlen(client: ClientState, args: list[bytes]) -> CommandSteps:
    return len((yield from _text(client, args[0])))


def getrange(client: ClientState, args: list[bytes]) -> CommandSteps:
    start = integer(args[1])
    end = integer(args[2])
    text = yield from _text(client, args[0])
    if start < 0 and end < 0 and start > end:
        return b""
    first, last = (max(at + len(text), 0) if at < 0 else at for at in (start, end))
    return text[first : last + 1]


# --- the SET family -----------------------------------------------------------------------------


def set_(client: ClientState, args: list[bytes]) -> Answer | CommandSteps:
    key = checked_key(client.prefix, args[0])
    value = args[1]
    view = client.view
    if len(args) == 2 and view is None:
        return _set(key, value, None)
    given = options(args[2:], (b"NX", b"XX", b"GET"), b"KEEPTTL")
    if b"NX" in given.words and b"XX" in given.words:
        raise CommandError(SYNTAX)
    ttl = given.ttl("set", client.server.wall)
    if view is not None:
        return _set_in_view(view, key, value, given, ttl)
    if b"GET" in given.words or given.expiry == b"KEEPTTL":
        return at_owner(client, [b"SET", *args], args[:1])
    return _set_nx_or_xx(key, value, given, ttl) if given.words else _set(key, value, ttl)


def _set_in_view(
    view: View, key: bytes, value: bytes, given: SetOptions, ttl: float | None
) -> Answer:
    """Run SET on a transaction's private copy of its keys, and return the reply.

    The old entry may be on disk, so it is read only if NX, XX, GET or KEEPTTL needs it.
    """
    words = given.words
    before = view.text(key) if b"GET" in words else None
    is_allowed = not words or (b"XX" if view.entry(key) is None else b"NX") not in words
    if is_allowed and given.expiry == b"KEEPTTL":
        view.rewrite(key, value)
    elif is_allowed:
        view.write(key, value, view.expiry(ttl))
    return OK if is_allowed and b"GET" not in words else before


def _set_nx_or_xx(key: bytes, value: bytes, given: SetOptions, ttl: float | None) -> CommandSteps:
    mode = Mode.ADD if b"NX" in given.words else Mode.REPLACE
    return OK if (yield from _set_if(mode, key, value, ttl)) else None


def _set_if(mode: Mode, key: bytes, value: bytes, ttl: float | None) -> Steps[bool]:
    """Store a value only if its key is absent (ADD) or present (REPLACE); return whether stored."""
    operation = OnceStoreOp(mode, (key,), (value,), bytes((flags_for(value),)), ttl)
    yield operation
    if operation.versions[0] == UNSTORED:
        raise CommandError(NOT_STORED)
    return bool(operation.versions[0])


def _set(key: bytes, value: bytes, ttl: float | None) -> CommandSteps:
    operation = StoreOp(Mode.SET, (key,), (value,), bytes((flags_for(value),)), ttl)
    yield operation
    if not operation.versions[0]:
        raise CommandError(NOT_STORED)
    return OK


def mset(client: ClientState, args: list[bytes]) -> CommandSteps:
    if len(args) % 2:
        raise CommandError("ERR wrong number of arguments for 'mset' command")
    yield from check_all(_check_pairs, args)  # nothing is stored if one is invalid
    is_stored = True
    for some in slices(map(len, islice(args, 1, None, 2))):
        words = args[2 * some.start : 2 * some.stop]
        pairs = dict(zip(prefixed(client.prefix, words[::2]), words[1::2], strict=True))
        datas = tuple(pairs.values())
        operation = StoreOp(Mode.SET, tuple(pairs), datas, flags_for_all(datas), None)
        yield operation
        is_stored &= all(operation.versions)
    if not is_stored:
        raise CommandError(NOT_STORED)
    return OK


def _check_pairs(words: list[bytes]) -> None:
    check_keys(words[::2])
    flags_for(max(words[1::2], key=len))


def setnx(client: ClientState, args: list[bytes]) -> CommandSteps:
    return int((yield from _set_if(Mode.ADD, checked_key(client.prefix, args[0]), args[1], None)))


def setex(client: ClientState, args: list[bytes]) -> CommandSteps:
    return (yield from _set_for(client, args, b"EX", "setex"))


def psetex(client: ClientState, args: list[bytes]) -> CommandSteps:
    return (yield from _set_for(client, args, b"PX", "psetex"))


def _set_for(client: ClientState, args: list[bytes], unit: bytes, command: str) -> CommandSteps:
    ttl = lifetime(args[1], TIMES[unit], command, client.server.wall)
    return (yield from _set(checked_key(client.prefix, args[0]), args[2], ttl))


def getset(client: ClientState, args: list[bytes]) -> Answer | CommandSteps:
    return set_(client, [*args, b"GET"])


def getex(client: ClientState, args: list[bytes]) -> CommandSteps:
    given = options(args[1:], (), b"PERSIST")

    def apply(view: View, key: bytes) -> Answer:
        text = view.text(key)
        found = view.entry(key)
        if found and found.expires != (expires := view.expiry(given.ttl("getex", view.wall))):
            view.retime(key, expires)
        return text

    return change(client, [b"GETEX", *args], apply) if given.expiry else get(client, args)


def getdel(client: ClientState, args: list[bytes]) -> CommandSteps:
    def apply(view: View, key: bytes) -> Answer:
        text = view.text(key)
        view.remove(key)
        return text

    return change(client, [b"GETDEL", *args], apply)


def append(client: ClientState, args: list[bytes]) -> CommandSteps:
    def apply(view: View, key: bytes) -> Answer:
        longer = (view.text(key) or b"") + args[1]
        view.rewrite(key, longer)
        return len(longer)

    return change(client, [b"APPEND", *args], apply)


def setrange(client: ClientState, args: list[bytes]) -> CommandSteps:
    offset = integer(args[1])
    patch = args[2]
    if offset < 0:
        raise CommandError("ERR offset is out of range")

    def apply(view: View, key: bytes) -> Answer:
        text = view.text(key) or b""
        if not patch:
            return len(text)
        if offset + len(patch) > MAX_VALUE_BYTES:
            raise CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
        patched = b"".join((text[:offset].ljust(offset, b"\0"), patch, text[offset + len(patch) :]))
        view.rewrite(key, patched)
        return len(patched)

    return change(client, [b"SETRANGE", *args], apply)


# --- counters -----------------------------------------------------------------------------------


def incr(client: ClientState, args: list[bytes]) -> CommandSteps:
    return _add(client, args[0], 1)


def decr(client: ClientState, args: list[bytes]) -> CommandSteps:
    return _add(client, args[0], -1)


def incrby(client: ClientState, args: list[bytes]) -> CommandSteps:
    return _add(client, args[0], integer(args[1]))


def decrby(client: ClientState, args: list[bytes]) -> CommandSteps:
    delta = -integer(args[1])
    if delta not in INT64:
        raise CommandError("ERR decrement would overflow")
    return _add(client, args[0], delta)


def _add(client: ClientState, key: bytes, delta: int) -> CommandSteps:
    """Increment a key by ``delta``, and return the new value.

    The native increment is tried first, because it is faster. It does not accept a number that is
    stored as text, which needs a transaction.
    """
    if client.view is None:
        operation = IncrOp(Incr(checked_key(client.prefix, key), delta, 0, None))
        try:
            yield operation
        except SerializationError:
            raise CommandError(OVERFLOW) from None
        assert operation.counter is not None
        if operation.counter.integer:
            return operation.counter.value
    return (yield from change(client, [b"INCRBY", key, b"%d" % delta], partial(_added, delta)))


def _added(delta: int, view: View, key: bytes) -> Answer:
    text = view.text(key)
    total = delta if text is None else integer(text) + delta
    if total not in INT64:
        raise CommandError(OVERFLOW)
    view.rewrite(key, b"%d" % total)
    return total


def incrbyfloat(client: ClientState, args: list[bytes]) -> CommandSteps:
    def apply(view: View, key: bytes) -> Answer:
        text = view.text(key)
        terms = _decimal(b"0" if text is None else text), _decimal(args[1])
        if not all(map(Decimal.is_finite, terms)) or abs(terms[0] + terms[1]) > LARGEST_FLOAT:
            raise CommandError("ERR increment would produce NaN or Infinity")
        total = _written(terms[0] + terms[1])
        view.spend(FLOAT_US + (len(total) + len(args[1])) // 100)
        view.rewrite(key, total)
        return total

    return change(client, [b"INCRBYFLOAT", *args], apply)


def _decimal(text: bytes) -> Decimal:
    """Parse a float as C's strtold does. Infinity is accepted; NaN raises CommandError."""
    number = Decimal("nan")
    if len(text) <= MAX_FLOAT_BYTES and text == text.strip() and b"_" not in text:
        with suppress(InvalidOperation, ValueError, OverflowError):
            digits = text.decode("ascii")
            is_hex = digits.lstrip("+-")[:2].lower() == "0x"
            number = Decimal(float.fromhex(digits) if is_hex else digits)
    if number.is_nan():
        raise CommandError(NO_FLOAT)
    if number.is_finite() and number and not SMALLEST_FLOAT <= number.copy_abs() <= LARGEST_FLOAT:
        raise CommandError(NO_FLOAT)
    return number


def _written(number: Decimal) -> bytes:
    """Format a number as Redis does: no exponent, no trailing zeros."""
    text = f"{number:.17f}".rstrip("0").rstrip(".")
    return (text if text not in ("-0", "") else "0").encode()
