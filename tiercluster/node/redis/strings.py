"""The commands on strings."""

from __future__ import annotations

from decimal import Decimal, InvalidOperation

from tiercluster.cluster.client.session.operations import GetOp, IncrOp, StoreOp
from tiercluster.cluster.errors import SerializationError
from tiercluster.cluster.protocol.messages import MAX_VALUE_BYTES, Incr, Mode
from tiercluster.cluster.protocol.serialization import RAW

from .arguments import (
    KEEP,
    NO_INTEGER,
    SYNTAX,
    TIMES,
    SetOptions,
    integer,
    options,
    seconds,
)
from .changes import (
    BoundedRead,
    Current,
    New,
    change,
    current,
    not_stored,
    remove,
    require_text,
    retime,
    store_if,
    text_in,
)
from .long_work import SLICE_BYTES, LongAnswer, slices
from .resp import OK, CommandError
from .state import ClientState, CommandSteps, Steps
from .values import (
    check_keys,
    checked_key,
    flags_for,
    flags_for_all,
    integer_in,
    prefixed,
    text_of,
    text_or_none,
)

INT64 = range(-(2**63), 2**63)
OVERFLOW = "ERR increment or decrement would overflow"
NO_FLOAT = "ERR value is not a valid float"
LONGEST_FLOAT = 256


# --- reads --------------------------------------------------------------------------------------


def get(client: ClientState, args: list[bytes]) -> CommandSteps:
    operation = GetOp((checked_key(client.prefix, args[0]),))
    yield operation
    data, flags = operation.datas[0], operation.flags[0]
    if data is None:
        client.server.misses += 1
        return None
    client.server.hits += 1
    return text_of(data, flags)


def mget(client: ClientState, args: list[bytes]) -> CommandSteps:
    check_keys(args)
    with LongAnswer(client) as answer:
        for some in slices(map(len, args)):
            operation = BoundedRead(prefixed(client.prefix, args[some]))
            yield operation
            missing = operation.datas.count(None)
            client.server.misses += missing
            client.server.hits += len(operation.keys) - missing
            yield from _add_texts(client, answer, operation)
        return answer.whole()


def _add_texts(client: ClientState, answer: LongAnswer, read: BoundedRead) -> Steps[None]:
    size_bytes = read.size_bytes
    if size_bytes <= SLICE_BYTES and max(read.flags) <= RAW:
        answer.extend(read.datas)
        return
    with client.holding(size_bytes):
        for data, flags in zip(read.datas, read.flags, strict=True):
            yield None
            answer.append(None if data is None else text_or_none(data, flags))


def strlen(client: ClientState, args: list[bytes]) -> CommandSteps:
    return len(text_in((yield from current(checked_key(client.prefix, args[0])))))


def getrange(client: ClientState, args: list[bytes]) -> CommandSteps:
    start, end = integer(args[1]), integer(args[2])
    text = text_in((yield from current(checked_key(client.prefix, args[0]))))
    if start < 0 and end < 0 and start > end:
        return b""
    first, last = (max(at + len(text), 0) if at < 0 else at for at in (start, end))
    return text[first : last + 1]


# --- the SET family -----------------------------------------------------------------------------


def set_(client: ClientState, args: list[bytes]) -> CommandSteps:
    key, value = checked_key(client.prefix, args[0]), args[1]
    return _set(key, value, None) if len(args) == 2 else _set_with_options(client, key, value, args)


def _set_with_options(
    client: ClientState, key: bytes, value: bytes, args: list[bytes]
) -> CommandSteps:
    given = options(args[2:], (b"NX", b"XX", b"GET"), (b"KEEPTTL", KEEP), "set")
    if {b"NX", b"XX"} <= given.words:
        raise CommandError(SYNTAX)
    if b"GET" in given.words or given.ttl == KEEP:
        return (yield from _set_after_reading(key, value, given))
    if not given.words:
        return (yield from _set(key, value, given.ttl))
    mode = Mode.ADD if b"NX" in given.words else Mode.REPLACE
    return OK if (yield from store_if(mode, key, New(value, given.ttl))) else None


def _set_after_reading(key: bytes, value: bytes, given: SetOptions) -> CommandSteps:
    """SET with GET or KEEPTTL, which depend on the current entry."""

    def is_meant(before: Current | None) -> bool:
        return before is None if b"NX" in given.words else before is not None

    def decide(before: Current | None) -> New | None:
        if b"GET" in given.words:
            require_text(before)
        is_conditional = bool(given.words & {b"NX", b"XX"})
        return New(value, given.ttl) if not is_conditional or is_meant(before) else None

    before = yield from change(key, decide)
    if b"GET" in given.words:
        return before.text if before else None
    return OK if decide(before) else None


def _set(key: bytes, value: bytes, ttl: float | None) -> CommandSteps:
    operation = StoreOp(Mode.SET, (key,), (value,), bytes((flags_for(value),)), ttl)
    yield operation
    if not operation.versions[0]:
        raise not_stored()
    return OK


def mset(client: ClientState, args: list[bytes]) -> CommandSteps:
    if len(args) % 2:
        raise CommandError("ERR wrong number of arguments for 'mset' command")
    keys, values = args[::2], args[1::2]
    check_keys(keys)
    flags_for(max(values, key=len))  # nothing is stored if one is too large
    is_stored = True
    for some in slices(map(len, values)):
        pairs = dict(zip(prefixed(client.prefix, keys[some]), values[some], strict=True))
        datas = tuple(pairs.values())
        operation = StoreOp(Mode.SET, tuple(pairs), datas, flags_for_all(datas), None)
        yield operation
        is_stored &= all(operation.versions)
    if not is_stored:
        raise not_stored()
    return OK


def setnx(client: ClientState, args: list[bytes]) -> CommandSteps:
    return int(
        (yield from store_if(Mode.ADD, checked_key(client.prefix, args[0]), New(args[1], None)))
    )


def setex(client: ClientState, args: list[bytes]) -> CommandSteps:
    return (yield from _set_for(client, args, b"EX", "setex"))


def psetex(client: ClientState, args: list[bytes]) -> CommandSteps:
    return (yield from _set_for(client, args, b"PX", "psetex"))


def _set_for(client: ClientState, args: list[bytes], unit: bytes, command: str) -> CommandSteps:
    if integer(args[1]) <= 0:
        raise CommandError(f"ERR invalid expire time in '{command}' command")
    ttl = seconds(args[1], TIMES[unit], command)
    return (yield from _set(checked_key(client.prefix, args[0]), args[2], ttl))


def getset(client: ClientState, args: list[bytes]) -> CommandSteps:
    return set_(client, [*args, b"GET"])


def getex(client: ClientState, args: list[bytes]) -> CommandSteps:
    key = checked_key(client.prefix, args[0])
    given = options(args[1:], (), (b"PERSIST", None), "getex")
    if given.is_timed:
        found = yield from retime(key, given.ttl, require_text)
    else:
        found = yield from current(key)
    return found.text if found else None


def getdel(client: ClientState, args: list[bytes]) -> CommandSteps:
    found = yield from remove(checked_key(client.prefix, args[0]))
    return found.text if found else None


def append(client: ClientState, args: list[bytes]) -> CommandSteps:
    def longer(before: Current | None) -> New:
        return New(text_in(before) + args[1])

    before = yield from change(checked_key(client.prefix, args[0]), longer)
    return len(longer(before).data)


def setrange(client: ClientState, args: list[bytes]) -> CommandSteps:
    key, offset, patch = checked_key(client.prefix, args[0]), integer(args[1]), args[2]
    if offset < 0:
        raise CommandError("ERR offset is out of range")
    if offset + len(patch) > MAX_VALUE_BYTES:
        raise CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")

    def patched(before: Current | None) -> New | None:
        text = text_in(before)
        padded = text[:offset].ljust(offset, b"\0")
        return New(padded + patch + text[offset + len(patch) :]) if patch else None

    before = yield from change(key, patched)
    new = patched(before)
    return len(new.data if new else text_in(before))


# --- counters -----------------------------------------------------------------------------------


def incr(client: ClientState, args: list[bytes]) -> CommandSteps:
    return (yield from _add(checked_key(client.prefix, args[0]), 1))


def decr(client: ClientState, args: list[bytes]) -> CommandSteps:
    return (yield from _add(checked_key(client.prefix, args[0]), -1))


def incrby(client: ClientState, args: list[bytes]) -> CommandSteps:
    return (yield from _add(checked_key(client.prefix, args[0]), integer(args[1])))


def decrby(client: ClientState, args: list[bytes]) -> CommandSteps:
    delta = -integer(args[1])
    if delta not in INT64:
        raise CommandError("ERR decrement would overflow")
    return (yield from _add(checked_key(client.prefix, args[0]), delta))


def _add(key: bytes, delta: int) -> CommandSteps:
    operation = IncrOp(Incr(key, delta, 0, None))
    try:
        yield operation
    except SerializationError:
        raise CommandError(OVERFLOW) from None
    counter = operation.counter
    assert counter is not None
    if counter.integer:
        return counter.value
    return (yield from _add_to_text(key, delta))


def _add_to_text(key: bytes, delta: int) -> CommandSteps:
    """Increment a number that was stored as text; the result is stored as an integer."""

    def total(before: Current | None) -> int:
        number = integer_in(before.text) if before else 0
        if number is None:
            raise CommandError(NO_INTEGER)
        if number + delta not in INT64:
            raise CommandError(OVERFLOW)
        return number + delta

    before = yield from change(key, lambda old: New(b"%d" % total(old)))
    return total(before)


def incrbyfloat(client: ClientState, args: list[bytes]) -> CommandSteps:
    delta = _decimal(args[1])

    def total(before: Current | None) -> bytes:
        return _written(_decimal(before.text if before else b"0") + delta)

    before = yield from change(checked_key(client.prefix, args[0]), lambda old: New(total(old)))
    return total(before)


def _decimal(text: bytes) -> Decimal:
    try:
        number = Decimal(text.decode("ascii")) if len(text) <= LONGEST_FLOAT else Decimal("nan")
    except (InvalidOperation, UnicodeDecodeError):
        number = Decimal("nan")
    if not number.is_finite() or text != text.strip() or b"_" in text:
        raise CommandError(NO_FLOAT)
    if abs(number.adjusted()) > LONGEST_FLOAT:
        raise CommandError("ERR increment would produce NaN or Infinity")
    return number


def _written(number: Decimal) -> bytes:
    """The number as Redis formats it: no exponent, no trailing zeros."""
    text = f"{number:.17f}".rstrip("0").rstrip(".")
    return (text if text not in ("-0", "") else "0").encode()
