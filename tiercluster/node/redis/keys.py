"""The commands on keys and their expiry."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from tiercluster.cluster.session.operations import DeleteOp, GetOp, PeekOp, TouchOp

from .arguments import Time, seconds
from .changes import Current, retime
from .long_work import slices
from .resp import CommandError, Simple
from .talk import Script, Talk
from .values import check_keys, text_or_none, wire, wires

ABSENT, FOREVER = -2, -1  # in place of a time

May = Callable[[Current], bool]


def delete(talk: Talk, args: list[bytes]) -> Script:
    check_keys(args)
    count = 0
    for some in slices(map(len, args)):
        operation = DeleteOp(tuple(dict.fromkeys(wires(args[some]))))
        yield operation
        count += sum(operation.found)
    return count


def exists(talk: Talk, args: list[bytes]) -> Script:
    check_keys(args)
    count = len(args)
    for some in slices(map(len, args)):
        operation = PeekOp(wires(args[some]))
        yield operation
        count -= operation.versions.count(0)
    return count


def type_(talk: Talk, args: list[bytes]) -> Script:
    """`string`, or `object` for values that Redis clients cannot read."""
    operation = GetOp((wire(args[0]),))
    yield operation
    data = operation.datas[0]
    if data is None:
        return Simple(b"none")
    is_text = text_or_none(data, operation.flags[0]) is not None
    return Simple(b"string" if is_text else b"object")


# --- how long a key lives -----------------------------------------------------------------------


def lifetime(*, is_ms: bool, is_at: bool) -> Callable[[Talk, list[bytes]], Script]:
    """The TTL family: the remaining time, or the absolute expiry time."""

    def run(talk: Talk, args: list[bytes]) -> Script:
        operation = PeekOp((wire(args[0]),))
        yield operation
        if not operation.versions[0]:
            return ABSENT
        left = operation.ttls[0]
        if left is None:
            return FOREVER
        ms = round(1000 * (left + talk.here.wall if is_at else left))
        return ms if is_ms else (ms + 500) // 1000

    return run


def expire(command: str, *, is_ms: bool, is_at: bool) -> Callable[[Talk, list[bytes]], Script]:
    """The EXPIRE family."""

    def run(talk: Talk, args: list[bytes]) -> Script:
        key, time = wire(args[0]), Time(is_ms, is_at)
        ttl = seconds(args[1], time, talk.here.wall, command)
        words = frozenset(map(bytes.upper, args[2:]))
        if words:
            return (yield from _expire_if(key, ttl, _condition(words, ttl)))
        operation = TouchOp((key,), max(ttl, 0.0))
        yield operation
        return int(operation.found[0])

    return run


def _expire_if(key: bytes, ttl: float, may: May) -> Script:
    before = yield from retime(key, max(ttl, 0.0), may)
    return int(before is not None and may(before))


def _condition(words: frozenset[bytes], ttl: float) -> May:
    """The condition that NX, XX, GT and LT place on a key's current time to live."""
    unknown = words - {b"NX", b"XX", b"GT", b"LT"}
    if unknown:
        raise CommandError(f"ERR Unsupported option {min(unknown).decode(errors='replace')}")
    if b"NX" in words and len(words) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= words:
        raise CommandError("ERR GT and LT options at the same time are not compatible")

    def may(before: Current) -> bool:
        left = inf if before.ttl is None else before.ttl
        checks = {
            b"NX": before.ttl is None,
            b"XX": before.ttl is not None,
            b"GT": ttl > left,
            b"LT": ttl < left,
        }
        return all(checks[word] for word in words)

    return may


def persist(talk: Talk, args: list[bytes]) -> Script:
    before = yield from retime(wire(args[0]), None, lambda old: old.ttl is not None)
    return int(before is not None and before.ttl is not None)
