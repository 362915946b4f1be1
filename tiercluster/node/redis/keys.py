"""The commands on keys: on single ones and their expiry, and on all (SCAN, KEYS, DBSIZE, FLUSHDB).

A scan visits the owners one by one, in the order of their first slots. Its cursor is

    ring version | slot | position in the slot

The ring and the slot say whose turn it is, so any node can go on with it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import dropwhile, islice, product, zip_longest
from math import inf

from tiercluster.cluster.protocol.messages import MAX_SCAN_PAGE
from tiercluster.cluster.protocol.routing import POSITION_BITS, SLOTS, Router
from tiercluster.cluster.session.operations import DeletePrefixOp, ScanOp
from tiercluster.errors import DeadlineExceeded, Unavailable
from tiercluster.store.operations import DeleteOp, GetOp, Operation, PeekOp, TouchOp
from tiercluster.store.parts import read_manifest
from tiercluster.values.keys import DATABASES
from tiercluster.values.serialization import ENCODING, is_manifest, unseal

from .arguments import MAX_PATTERN_BYTES, SYNTAX, Time, integer, matcher, prefix_of, seconds
from .changes import at_owner, change
from .long_work import LongAnswer, check_all, slices
from .resp import OK, CommandError, Simple
from .state import ClientState, CommandSteps, ServerState, Steps
from .values import check_keys, checked_key, prefixed, text_of, text_or_none
from .view import View

ABSENT = -2  # the reply of TTL for a missing key
FOREVER = -1  # the reply of TTL for a key without an expiry
SAME_S = 0.0005  # two expiries that differ by less are in the same millisecond


def delete(client: ClientState, args: list[bytes]) -> CommandSteps:
    yield from check_all(check_keys, args)
    count = 0
    for some in slices(map(len, args)):
        operation = DeleteOp(tuple(dict.fromkeys(prefixed(client.prefix, args[some]))))
        yield operation
        count += sum(operation.found)
    return count


def exists(client: ClientState, args: list[bytes]) -> CommandSteps:
    yield from check_all(check_keys, args)
    count = len(args)
    for some in slices(map(len, args)):
        operation = PeekOp(prefixed(client.prefix, args[some]))
        yield operation
        count -= operation.versions.count(0)
    return count


def rename(client: ClientState, args: list[bytes]) -> CommandSteps:
    """Run RENAME. Both keys must be in one hash slot, and the value readable by Redis clients."""
    view = client.view
    if view is None:
        return (yield from at_owner(client, [b"RENAME", *args], args))
    old, new = (checked_key(client.prefix, key) for key in args)
    found = view.read(old)
    if found is None:
        raise CommandError("ERR no such key")
    if old != new:
        text_of(found.value, found.flags & ENCODING)
        view.copy(found, new)
        view.remove(old)
    return OK


def type_(client: ClientState, args: list[bytes]) -> CommandSteps:
    """Run TYPE, which answers `string`, or `object` for a value that Redis clients cannot read."""
    operation = GetOp((checked_key(client.prefix, args[0]),))
    yield operation
    data = operation.datas[0]
    if data is None:
        return Simple(b"none")
    is_text = text_or_none(data, operation.flags[0]) is not None
    return Simple(b"string" if is_text else b"object")


def memory(client: ClientState, args: list[bytes]) -> CommandSteps:
    """MEMORY USAGE: the bytes of a key and its value, before compression and in whatever tier."""
    for word, samples in zip_longest(args[2::2], args[3::2]):
        if word.upper() != b"SAMPLES" or samples is None or integer(samples) < 0:
            raise CommandError(SYNTAX)
    operation = GetOp((checked_key(client.prefix, args[1]),))
    yield operation
    data = operation.datas[0]
    if data is None:
        return None
    is_large = is_manifest(data, operation.flags[0])
    return len(args[1]) + (read_manifest(unseal(data).data).size_bytes if is_large else len(data))


# --- how long a key lives -----------------------------------------------------------------------


def lifetime(*, is_ms: bool, is_at: bool) -> Callable[[ClientState, list[bytes]], CommandSteps]:
    """Build the handler of TTL, PTTL, EXPIRETIME or PEXPIRETIME."""

    def run(client: ClientState, args: list[bytes]) -> CommandSteps:
        operation = PeekOp((checked_key(client.prefix, args[0]),), is_at)
        yield operation
        if not operation.versions[0]:
            return ABSENT
        time = operation.ttls[0]
        if time is None:
            return FOREVER
        ms = round(1000 * time)
        return ms if is_ms else (ms + 500) // 1000

    return run


def expire(
    command: str, *, is_ms: bool, is_at: bool
) -> Callable[[ClientState, list[bytes]], CommandSteps]:
    """Build the handler of EXPIRE, PEXPIRE, EXPIREAT or PEXPIREAT."""

    def run(client: ClientState, args: list[bytes]) -> CommandSteps:
        words = _conditions(args[2:])
        ttl = seconds(args[1], Time(is_ms, is_at), command, client.server.wall)
        if words:
            request = [command.encode(), *args]
            return (yield from change(client, request, partial(_expire_if, words, ttl)))
        operation = TouchOp((checked_key(client.prefix, args[0]),), max(ttl, 0.0))
        yield operation
        return int(operation.found[0])

    return run


def _conditions(given: list[bytes]) -> frozenset[bytes]:
    for word in given:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise CommandError(f"ERR Unsupported option {word.decode(errors='replace')}")
    words = frozenset(map(bytes.upper, given))
    if b"NX" in words and len(words) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= words:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return words


def _expire_if(words: frozenset[bytes], ttl: float, view: View, key: bytes) -> int:
    found = view.entry(key)
    expires = view.expiry(ttl)
    if found is None:
        return 0
    checks = {
        b"NX": found.expires == inf,
        b"XX": found.expires < inf,
        b"GT": expires > found.expires + SAME_S,
        b"LT": expires < found.expires - SAME_S,
    }
    return int(all(checks[word] for word in words) and view.retime(key, expires))


def persist(client: ClientState, args: list[bytes]) -> CommandSteps:
    def apply(view: View, key: bytes) -> int:
        found = view.entry(key)
        return int(found is not None and found.expires < inf and view.retime(key, inf))

    return change(client, [b"PERSIST", *args], apply)


# --- all keys -------------------------------------------------------------------------------------

# 53 together: JavaScript clients keep a cursor in a float.
RING_BITS = 19
CURSOR_BITS = 34
MAX_CHANGES = 100  # ring changes during one command
USUAL_COUNT = 10
NO_OWNER = "no member is known to serve keys"


def scan(client: ClientState, args: list[bytes]) -> CommandSteps:
    at = int(args[0]) if args[0].isdigit() and len(args[0]) < 20 else -1
    if not 0 <= at < 1 << (RING_BITS + CURSOR_BITS):
        raise CommandError("ERR invalid cursor")
    count, pattern, has_type = _scan_options(args[1:])
    if not has_type:
        return [b"0", []]
    keys, after = yield from _page(client, pattern, at, min(count, MAX_SCAN_PAGE))
    return [b"%d" % after, keys]


def _scan_options(given: list[bytes]) -> tuple[int, bytes, bool]:
    """Parse SCAN's options into the count, the pattern, and whether TYPE allows strings."""
    count = USUAL_COUNT
    pattern = b"*"
    has_type = True
    for word, value in zip(map(bytes.upper, given[::2]), given[1::2], strict=False):
        match word:
            case b"COUNT" if integer(value) > 0:
                count = integer(value)
            case b"MATCH":
                pattern = value
            case b"TYPE":
                has_type = value.lower() == b"string"
            case _:
                raise CommandError(SYNTAX)
    if len(given) % 2:
        raise CommandError(SYNTAX)
    return count, pattern, has_type


def keys(client: ClientState, args: list[bytes]) -> CommandSteps:
    for _ in range(MAX_CHANGES):
        with LongAnswer(client) as answer:
            if (yield from _all_pages(client, args[0], answer.extend)):
                return answer.whole()
    raise too_busy()


def dbsize(client: ClientState, args: list[bytes]) -> CommandSteps:
    counts: list[int] = []
    for _ in range(MAX_CHANGES):
        if (yield from _all_pages(client, b"*", lambda page: counts.append(len(page)))):
            return sum(counts)
        counts.clear()
    raise too_busy()


def _all_pages(
    client: ClientState, pattern: bytes, on_page: Callable[[list[bytes]], object]
) -> Steps[bool]:
    """Scan the whole database, and pass each page of matching keys to ``on_page``.

    Returns:
        False if keys changed owner meanwhile, so that some may have been seen twice.
    """
    server = client.server
    ring = server.router.tier_map.ring_version
    at = 0
    while True:
        page, after = yield from _page(client, pattern, at, MAX_SCAN_PAGE)
        on_page(page)
        if server.router.tier_map.ring_version != ring or (at > 0 and after == at):
            return False
        if not after:
            return True
        at = after


def flushdb(client: ClientState, args: list[bytes]) -> CommandSteps:
    return flush(client.server, args, (client.prefix,))


def flushall(client: ClientState, args: list[bytes]) -> CommandSteps:
    """Run FLUSHALL. Forbidden databases are tried first, so that a refusal deletes nothing."""
    server = client.server
    return flush(server, args, sorted(DATABASES, key=server.credential.rights.to_prefix))


def flush(server: ServerState, args: list[bytes], prefixes: Sequence[bytes]) -> CommandSteps:
    """Delete the keys with these encoded prefixes, in the whole cluster."""
    if [word.upper() for word in args] not in ([], [b"SYNC"], [b"ASYNC"]):
        raise CommandError(SYNTAX)
    router = server.router
    for _ in range(MAX_CHANGES):
        router = max(router, server.router, key=_version)
        newest = yield from _flush_owners(server, router, prefixes)
        if newest.tier_map.ring_version == router.tier_map.ring_version:
            return OK
        router = newest  # keys have changed owner meanwhile
    raise too_busy()


def _flush_owners(server: ServerState, router: Router, prefixes: Sequence[bytes]) -> Steps[Router]:
    """Delete the keys with these prefixes on every serving member, and return a routing table.

    If keys change owner meanwhile, this stops early and returns the newer table, with which the
    caller must start again.
    """
    ring = router.tier_map.ring_version
    for node, prefix in product(_serving(router), prefixes):
        operation = DeletePrefixOp(node, prefix, 0)
        try:
            yield operation
        except Unavailable:
            if node in _serving(newest := _newest(server, operation)):
                raise
            return newest
        newest = operation.router or router
        if newest.tier_map.ring_version != ring:
            return newest
    return router


def _page(
    client: ClientState, pattern: bytes, at: int, count: int
) -> Steps[tuple[list[bytes], int]]:
    """Return one page of matching keys from cursor ``at``, and the next cursor (0 at the end)."""
    if len(pattern) > MAX_PATTERN_BYTES:
        raise CommandError(f"ERR a pattern has at most {MAX_PATTERN_BYTES} bytes")
    router = client.server.router
    prefix = client.prefix
    ring = router.tier_map.ring_version
    mark = 1 + ring % ((1 << RING_BITS) - 1) << CURSOR_BITS  # above 0, which ends a scan
    # A cursor of another ring version begins the scan again, or a key could be missed:
    # 1. The scan has finished n1, and n2 is still to come.
    # 2. The ring changes, and a key moves from n2 to n1.
    # 3. The scan goes on at n2, which no longer has the key.
    cursor = at - mark if 0 <= at - mark < 1 << CURSOR_BITS else 0
    node = router.owner(cursor >> POSITION_BITS)
    if node is None:
        raise Unavailable(NO_OWNER)
    while True:
        operation = ScanOp(node, prefix + prefix_of(pattern), cursor, count)
        try:
            yield operation
        except (Unavailable, DeadlineExceeded):
            if _newest(client.server, operation).tier_map.ring_version == ring:
                raise
            return [], mark | cursor  # it has died, and others have its keys
        page = operation.page
        if (operation.router or client.server.router).tier_map.ring_version != ring:
            return [], mark | cursor  # this node's map is about to change, too
        if page.keys or page.cursor != cursor:  # else the owner is still sorting a crowded slot
            break
    found = yield from _matching(pattern, [key[len(prefix) :] for key in page.keys])
    after = _next_cursor(router, node, page.cursor)
    return found, 0 if after is None else mark | after


def _next_cursor(router: Router, node: str, reached: int) -> int | None:
    """Return the cursor at which a scan continues; None if the last owner has finished.

    The owner ``node`` has listed its keys below ``reached``, or all if that is negative. The scan
    continues in that owner's remaining slots, or else in the first slot of the next owner.
    """
    for slot in range(reached >> POSITION_BITS if reached >= 0 else SLOTS, SLOTS):
        if router.owner(slot) == node:
            return max(reached, slot << POSITION_BITS)
    owners = list(map(router.owner, range(SLOTS)))
    later = dropwhile(lambda owner: owner != node, dict.fromkeys(owners))
    following = next(islice(later, 1, None), None)
    return None if following is None else owners.index(following) << POSITION_BITS


def _matching(pattern: bytes, keys: Sequence[bytes]) -> Steps[list[bytes]]:
    """Filter keys by a glob pattern, yielding in between so that other work can run.

    One match may take as many steps as the pattern's length times the key's.
    """
    found = list[bytes]()
    count = MAX_PATTERN_BYTES // max(len(pattern), 1)
    yield None
    is_match = matcher(pattern).fullmatch
    for at in range(0, len(keys), count):
        yield None
        found += filter(is_match, keys[at : at + count])
    return found


def too_busy() -> CommandError:
    return CommandError("TRYAGAIN the keys keep changing their owners")


def _serving(router: Router) -> list[str]:
    """Return the ids of the serving members.

    Raises:
        Unavailable: None is known. This node may have no map yet, while other nodes have keys.
    """
    if not router.tier_map.serving:
        raise Unavailable(NO_OWNER)
    return [member.id for member in router.tier_map.serving]


def _newest(server: ServerState, operation: Operation) -> Router:
    """Return the router with the newer tier map: this node's, or the one that the operation used.

    The session that forwarded the operation may learn of a map before this node does.
    """
    return max(server.router, operation.router or server.router, key=_version)


def _version(router: Router) -> int:
    return router.version
