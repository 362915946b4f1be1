"""The commands on keys and their expiry."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf

from tiercluster.cluster.client.session.operations import (
    DeleteOp,
    DeletePrefixOp,
    GetOp,
    PeekOp,
    ScanOp,
    TouchOp,
)
from tiercluster.cluster.errors import Unavailable
from tiercluster.cluster.protocol.messages import MAX_SCAN_PAGE
from tiercluster.cluster.protocol.routing import Router

from .arguments import MAX_PATTERN_BYTES, SYNTAX, Time, integer, matcher, prefix_of, seconds
from .changes import Current, retime, too_busy
from .long_work import LongAnswer, slices
from .resp import OK, CommandError, Simple
from .talk import CommandSteps, Here, Steps, Talk
from .values import PREFIX, check_keys, text_or_none, wire, wires

ABSENT, FOREVER = -2, -1  # in place of a time

May = Callable[[Current], bool]


def delete(talk: Talk, args: list[bytes]) -> CommandSteps:
    check_keys(args)
    count = 0
    for some in slices(map(len, args)):
        operation = DeleteOp(tuple(dict.fromkeys(wires(args[some]))))
        yield operation
        count += sum(operation.found)
    return count


def exists(talk: Talk, args: list[bytes]) -> CommandSteps:
    check_keys(args)
    count = len(args)
    for some in slices(map(len, args)):
        operation = PeekOp(wires(args[some]))
        yield operation
        count -= operation.versions.count(0)
    return count


def type_(talk: Talk, args: list[bytes]) -> CommandSteps:
    """`string`, or `object` for values that Redis clients cannot read."""
    operation = GetOp((wire(args[0]),))
    yield operation
    data = operation.datas[0]
    if data is None:
        return Simple(b"none")
    is_text = text_or_none(data, operation.flags[0]) is not None
    return Simple(b"string" if is_text else b"object")


# --- how long a key lives -----------------------------------------------------------------------


def lifetime(*, is_ms: bool, is_at: bool) -> Callable[[Talk, list[bytes]], CommandSteps]:
    """The TTL family: the remaining time, or the absolute expiry time."""

    def run(talk: Talk, args: list[bytes]) -> CommandSteps:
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


def expire(
    command: str, *, is_ms: bool, is_at: bool
) -> Callable[[Talk, list[bytes]], CommandSteps]:
    """The EXPIRE family."""

    def run(talk: Talk, args: list[bytes]) -> CommandSteps:
        key, time = wire(args[0]), Time(is_ms, is_at)
        ttl = seconds(args[1], time, talk.here.wall, command)
        words = frozenset(map(bytes.upper, args[2:]))
        if words:
            return (yield from _expire_if(key, ttl, _condition(words, ttl)))
        operation = TouchOp((key,), max(ttl, 0.0))
        yield operation
        return int(operation.found[0])

    return run


def _expire_if(key: bytes, ttl: float, may: May) -> CommandSteps:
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


def persist(talk: Talk, args: list[bytes]) -> CommandSteps:
    before = yield from retime(wire(args[0]), None, lambda old: old.ttl is not None)
    return int(before is not None and before.ttl is not None)


# --- Scans ----------------------------------------------------------------------------------------
# The commands that concern all keys: SCAN, KEYS, DBSIZE and FLUSHDB.
#
# A scan visits the owners one by one. A cursor has the ring version, the node's place among those
# that serve, and the node's own cursor. If keys have changed owner since, the scan begins again:
# one may have moved from a node that is still to come to one that is done.

# 62 together: clients keep a cursor in a signed 64-bit integer.
RING_BITS, PLACE_BITS, CURSOR_BITS = 17, 11, 34
MAX_CHANGES = 100  # ring changes during one command
USUAL_COUNT = 10


def scan(talk: Talk, args: list[bytes]) -> CommandSteps:
    at = int(args[0]) if args[0].isdigit() and len(args[0]) < 20 else -1
    if not 0 <= at < 1 << (RING_BITS + PLACE_BITS + CURSOR_BITS):
        raise CommandError("ERR invalid cursor")
    count, pattern, has_type = _scan_options(args[1:])
    if not has_type:
        return [b"0", []]
    keys, after = yield from _page(talk.here, pattern, at, min(count, MAX_SCAN_PAGE))
    return [b"%d" % after, keys]


def _scan_options(given: list[bytes]) -> tuple[int, bytes, bool]:
    """COUNT, MATCH, and whether TYPE allows strings, the only type here."""
    count, pattern, has_type = USUAL_COUNT, b"*", True
    if len(given) % 2:
        raise CommandError(SYNTAX)
    for word, value in zip(map(bytes.upper, given[::2]), given[1::2], strict=True):
        match word:
            case b"COUNT":
                count = integer(value)
            case b"MATCH":
                pattern = value
            case b"TYPE":
                has_type = value.lower() == b"string"
            case _:
                raise CommandError(SYNTAX)
    if count < 1:
        raise CommandError(SYNTAX)
    return count, pattern, has_type


def keys(talk: Talk, args: list[bytes]) -> CommandSteps:
    for _ in range(MAX_CHANGES):
        with LongAnswer(talk) as answer:
            if (yield from _all_pages(talk.here, args[0], answer.extend)):
                return answer.whole()
    raise too_busy()


def dbsize(talk: Talk, args: list[bytes]) -> CommandSteps:
    counts: list[int] = []
    for _ in range(MAX_CHANGES):
        if (yield from _all_pages(talk.here, b"*", lambda page: counts.append(len(page)))):
            return sum(counts)
        counts.clear()
    raise too_busy()


def _all_pages(here: Here, pattern: bytes, take: Callable[[list[bytes]], object]) -> Steps[bool]:
    """False if keys changed owner meanwhile, so that some may have been taken twice."""
    ring, at = here.router.tier_map.ring_version, 0
    while True:
        page, after = yield from _page(here, pattern, at, MAX_SCAN_PAGE)
        take(page)
        if here.router.tier_map.ring_version != ring or after == at > 0:
            return False
        if not after:
            return True
        at = after


def flushdb(talk: Talk, args: list[bytes]) -> CommandSteps:
    if [word.upper() for word in args] not in ([], [b"SYNC"], [b"ASYNC"]):
        raise CommandError(SYNTAX)
    router = talk.here.router
    for _ in range(MAX_CHANGES):
        router = max(router, talk.here.router, key=_version)
        newest = yield from _flush(talk.here, router)
        if newest.tier_map.ring_version == router.tier_map.ring_version:
            return OK
        router = newest  # keys have changed owner meanwhile
    raise too_busy()


def _flush(here: Here, router: Router) -> Steps[Router]:
    """Delete the keys on every owner, stopping if the ring changes. Return the newest map."""
    ring = router.tier_map.ring_version
    for node in _serving(router):
        operation = DeletePrefixOp(node, PREFIX, 0)
        try:
            yield operation
        except Unavailable:
            if node in _serving(here.router):
                raise
            return here.router
        newest = operation.router or router
        if newest.tier_map.ring_version != ring:
            return newest
    return router


def _page(here: Here, pattern: bytes, at: int, count: int) -> Steps[tuple[list[bytes], int]]:
    """The matching keys from a cursor on, and the next cursor; 0: the end."""
    if len(pattern) > MAX_PATTERN_BYTES:
        raise CommandError(f"ERR a pattern has at most {MAX_PATTERN_BYTES} bytes")
    nodes, ring = _serving(here.router), here.router.tier_map.ring_version
    first = ring % (1 << RING_BITS) << PLACE_BITS | 1  # above 0, which ends a scan
    node_at, cursor = divmod(at, 1 << CURSOR_BITS)
    if not 0 <= node_at - first < len(nodes):
        node_at, cursor = first, 0
    while True:
        operation = ScanOp(nodes[node_at - first], PREFIX + prefix_of(pattern), cursor, count)
        yield operation
        page = operation.page
        if (operation.router or here.router).tier_map.ring_version != ring:
            return [], node_at << CURSOR_BITS | cursor  # this node's map is about to change, too
        if page.keys or page.cursor != cursor:  # else the owner is still sorting a crowded slot
            break
    if page.cursor >= 0:
        after = node_at << CURSOR_BITS | page.cursor
    else:
        after = node_at + 1 << CURSOR_BITS if node_at + 1 - first < len(nodes) else 0
    return (yield from _matching(pattern, page.keys)), after


def _matching(pattern: bytes, wires: Sequence[bytes]) -> Steps[list[bytes]]:
    """A match may take as many steps as the pattern's length times the key's."""
    found, count = list[bytes](), MAX_PATTERN_BYTES // max(len(pattern), 1)
    yield None
    is_match = matcher(pattern).fullmatch
    for at in range(0, len(wires), count):
        yield None
        found += [key[1:] for key in wires[at : at + count] if is_match(key, 1)]
    return found


def _serving(router: Router) -> list[str]:
    """Unavailable if there is none, as in a node that has no map yet: others may have keys."""
    if not router.tier_map.serving:
        raise Unavailable("no member is known to serve keys")
    return [member.id for member in router.tier_map.serving]


def _version(router: Router) -> int:
    return router.version
