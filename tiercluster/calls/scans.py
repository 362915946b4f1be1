"""Calls that ask each member in turn: scans, deletes by prefix or pattern, and namespaces."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from copy import copy
from itertools import compress, filterfalse
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import MAX_SCAN_PAGE, Count, Kind, Reclaim, UsageQuery
from tiercluster.cluster.protocol.routing import POSITION_BITS, SLOTS, Router, slot_of, slots_with
from tiercluster.cluster.protocol.usage import NodeUsage, decode_usage
from tiercluster.cluster.session.operations import DeletePrefixOp, NodeOp, ScanOp
from tiercluster.common.clock import monotonic
from tiercluster.errors import DeadlineExceeded, InvalidKey, TierclusterError, Unavailable
from tiercluster.store.operations import DeleteOp, PeekOp
from tiercluster.store.steps import Pause, Procedure, with_deadline
from tiercluster.values.keys import Key, decode_text, encode_key
from tiercluster.values.numbers import integer

from .api import Api
from .cluster import fetch_map
from .unconfirmed import Sweep

POLL_S = 0.02

_NOBODY = "no member is serving in the latest map"
_END = SLOTS << POSITION_BITS
_TOKEN = re.compile(
    r"(?P<star>\*+)|(?P<one>\?)|\[(?P<not>\^?)(?P<set>(?:\\.|[^\]\\])+)\]|\\(?P<plain>.)|(?P<char>.)",
    re.DOTALL,
)


class KeyScan:
    """A scan that fetches page by page. It keeps a cursor for each slot, not for each node, so a
    slot that changes its owner meanwhile goes on at the new one."""

    def __init__(self, api: Api, prefix: Key, match: Key | None, limit: int | None) -> None:
        self._left = math.inf if limit is None else integer("limit", limit)
        self._api = api
        self._pattern = None if match is None else Pattern(match)
        encoded_key = api.space.starting_with(prefix)
        if self._pattern is not None:  # use the longer of the two prefixes
            encoded_key = max(encoded_key, api.space.starting_with(self._pattern.prefix), key=len)
        self._encoded_key, self._needed = encoded_key, api.space.starting_with(prefix)
        # Those of the unfinished slots.
        self._cursors = {slot: slot << POSITION_BITS for slot in slots_with(encoded_key)}
        self._router: Router | None = None

    def branch(self) -> KeyScan:
        """A scan that goes on from here, and leaves this one where it is."""
        other = copy(self)
        other._cursors = dict(self._cursors)
        return other

    @property
    def is_done(self) -> bool:
        return not self._cursors or self._left <= 0

    def page(self) -> Procedure[list[str]]:
        """The next keys; there may be none though the scan is not done."""
        encoded_keys = yield from self.encoded_keys()
        if self._api.unconfirmed.pending:
            encoded_keys = list(filterfalse(self._api.unconfirmed.hides, encoded_keys))
        return [self._api.space.text(encoded_key) for encoded_key in encoded_keys]

    def encoded_keys(self, *, to_delete: bool = False) -> Procedure[list[bytes]]:
        """Like `page`, as encoded keys. ``to_delete``: also those that only a replica still has."""
        router = self._router or (yield from self._first_map())
        first, cursor = next(iter(self._cursors.items()))
        node = router.owner(first)
        if node is None:
            raise Unavailable(_NOBODY)
        most = MAX_SCAN_PAGE if self._pattern is not None else min(self._left, MAX_SCAN_PAGE)
        operation = ScanOp(node, self._encoded_key, cursor, int(most), to_delete)
        self._router = yield from _ask_owner(router, operation)
        if not _has_same_owners(self._router, router):
            return []  # it is not known which slots this page covers
        # Another slot that was begun at its former owner waits: this page would repeat its keys.
        unbegun = (slot for slot, at in self._cursors.items() if at == slot << POSITION_BITS)
        own = {first, *(slot for slot in unbegun if router.owner(slot) == node)}
        found = [key for key in operation.page.keys if slot_of(key) in own and self._wants(key)]
        self._advance(own, operation.page.cursor)
        found = found if len(found) <= self._left else found[: int(self._left)]
        self._left -= len(found)
        return found

    def _first_map(self) -> Procedure[Router]:
        """A scan of one slot needs no other member than its owner, whom any request finds."""
        if len(self._cursors) > 1:
            return (yield from fetch_map())
        yield (peek := PeekOp((self._encoded_key,)))
        return peek.router or (yield from fetch_map())

    def _wants(self, encoded_key: bytes) -> bool:
        return encoded_key.startswith(self._needed) and (
            self._pattern is None or self._pattern.matches(self._api.space.text(encoded_key))
        )

    def _advance(self, slots: set[int], cursor: int) -> None:
        """The owner of these slots has listed their keys below ``cursor``; -1: all."""
        reached = cursor if cursor >= 0 else _END
        for slot in slots:
            if slot < reached >> POSITION_BITS:
                del self._cursors[slot]
            else:
                self._cursors[slot] = max(self._cursors[slot], reached)


def all_keys(api: Api, prefix: Key, most: int | None = None) -> Procedure[list[bytes]]:
    """The encoded keys with this prefix."""
    scan, found = KeyScan(api, prefix, None, most), []
    while not scan.is_done:
        found += yield from scan.encoded_keys()
    return found


def _ask_owner(router: Router, operation: NodeOp) -> Procedure[Router]:
    """Send a member a request about all of its slots, and return the newest map.

    A member refuses a request whose map has other owners than its own. So the operation has an
    answer only if the returned map has the same owners as ``router``, and the answer then covers
    the slots that ``router`` assigns to the member."""
    operation.ring_version = router.tier_map.ring_version
    try:
        yield operation
    except (Unavailable, DeadlineExceeded):
        with suppress(Unavailable, DeadlineExceeded):
            newest = yield from fetch_map()
            if not _has_same_owners(newest, router):
                return newest
        raise
    assert operation.router is not None
    return operation.router


def _has_same_owners(one: Router, other: Router) -> bool:
    return one.tier_map.ring_version == other.tier_map.ring_version


def delete_prefix(api: Api, prefix: Key) -> Procedure[int]:
    """Delete the keys with this prefix on all members, then count them in the time that is left."""
    return with_deadline(api.end_of_call(), _delete_prefix(api, api.space.starting_with(prefix)))


def _delete_prefix(api: Api, encoded_key: bytes) -> Procedure[int]:
    try:
        done = yield from clear_at_owners(encoded_key)
    except TierclusterError as error:
        sweep = Sweep(lambda key: key.startswith(encoded_key), lambda: clear_at_owners(encoded_key))
        api.unconfirmed.add_pending_sweep(error, (encoded_key, None), sweep)
        raise
    return (yield from _count_deleted(done, encoded_key))


def clear_at_owners(encoded_key: bytes) -> Procedure[list[DeletePrefixOp]]:
    router = yield from fetch_map()
    done: list[DeletePrefixOp] = []
    left = _owners(router)
    while left:
        operation = DeletePrefixOp(left.pop(0), encoded_key, 0)
        newest = yield from _ask_owner(router, operation)
        done += [operation] if operation.result is not None else []
        if not _has_same_owners(newest, router):
            # Begin again with all members, also those that are done:
            # 1. n1 deletes the prefix in the slots that it owns.
            # 2. n2 dies before it has done so. n1 takes over its slots, with their replicas.
            # 3. If we only went on with the members that are left, those keys would live on at n1.
            router, left = newest, _owners(newest)
    return done


def _owners(router: Router) -> list[str]:
    if not router.tier_map.serving:
        raise Unavailable(_NOBODY)
    return [member.id for member in router.tier_map.serving]


def _count_deleted(done: list[DeletePrefixOp], encoded_key: bytes) -> Procedure[int]:
    """The keys are gone already, so an error only ends the counting."""
    count = sum(operation.count.count for operation in done)
    with suppress(TierclusterError):
        for first in done:
            operation = first
            while operation.count.cursor > 0:
                operation = DeletePrefixOp(str(first.node), encoded_key, operation.count.cursor)
                operation.ring_version = first.ring_version
                yield operation
                count += operation.count.count
    return count


def delete_pattern(api: Api, glob: Key) -> Procedure[int]:
    """Delete the matching keys that a scan finds."""
    pattern = Pattern(glob)
    if pattern.is_prefix:
        return delete_prefix(api, pattern.prefix)
    return with_deadline(
        api.end_of_call(), delete_matching(api, pattern.prefix, pattern.expression)
    )


def delete_matching(api: Api, prefix: Key, pattern: re.Pattern[str]) -> Procedure[int]:
    """Delete the keys with this prefix that match as a whole. Each message has its own timeout."""
    began, start = monotonic(), api.space.starting_with(prefix)
    reached = KeyScan(api, prefix, None, None)  # all that it has listed is deleted

    def covers(encoded_key: bytes) -> bool:
        return (
            encoded_key.startswith(start)
            and pattern.fullmatch(api.space.text(encoded_key)) is not None
        )

    def delete() -> Procedure[int]:
        """Delete from ``reached`` on. A retry resumes there, even if an earlier run has only
        stalled and is still active."""
        nonlocal reached
        deleted, scan = 0, reached.branch()
        while not scan.is_done:
            if found := tuple(filter(covers, (yield from scan.encoded_keys(to_delete=True)))):
                operation = DeleteOp(found)
                yield operation
                deleted += sum(operation.found)
            reached = scan.branch()
        return deleted

    try:
        return (yield from delete())
    except TierclusterError as error:
        api.unconfirmed.add_pending_sweep(error, (start, pattern), Sweep(covers, delete, began))
        raise


def delete_group(api: Api, group: str, kept: Key = "") -> Procedure[list[str]]:
    """Delete the keys with a prefix that ends with their ``{tag}``, apart from ``kept``. Only their
    slot is scanned. This is no prefix delete, of which a node allows only a few at a time.
    Returns the keys that were deleted."""
    start = api.space.starting_with(group)

    def delete(spared: bytes = b"") -> Procedure[list[str]]:
        deleted, scan = list[str](), KeyScan(api, group, None, None)
        while not scan.is_done:
            if found := {*(yield from scan.encoded_keys(to_delete=True))} - {spared}:
                yield (operation := DeleteOp(tuple(found)))
                deleted += map(api.space.text, compress(operation.keys, operation.found))
        return deleted

    try:
        return (yield from with_deadline(api.end_of_call(), delete(api.space.starting_with(kept))))
    except TierclusterError as error:
        sweep = Sweep(lambda key: key.startswith(start), delete)
        api.unconfirmed.add_pending_group(error, start, sweep)
        raise


def free_space(until: float) -> Procedure[list[str]]:
    """Have all members give the disk space of deleted entries back, and wait for that. Returns
    those that have not finished by ``until``."""
    router = yield from fetch_map()
    cursors = {member.id: 0 for member in router.tier_map.up}
    while True:
        for node, cursor in cursors.items():
            yield (operation := NodeOp(Kind.RECLAIM, node, Reclaim(cursor)))
            assert isinstance(operation.result, Count)
            cursors[node] = operation.result.cursor
        cursors = {node: cursor for node, cursor in cursors.items() if cursor}
        if not cursors or monotonic() >= until:
            return list(cursors)
        yield Pause(POLL_S)


def free_local_space(api: Api) -> Procedure[None]:
    """`free_space` within one timeout, if the node is a local one. That may stop as soon as the
    program ends, and would leave the files there until its next start."""
    if api.access.local is not None:
        with suppress(TierclusterError):  # the entries are deleted all the same
            yield from free_space(api.end_of_call())


class Pattern:
    """A glob pattern for keys, with the rules of Redis: ``*`` matches any text, ``?`` one
    character, ``[a-c]`` one of these, ``[^a-c]`` one of the others; a backslash escapes the next
    character.

    ``prefix``: the literal start of every match. ``is_prefix``: the pattern is ``prefix*``."""

    def __init__(self, pattern: Key) -> None:
        """InvalidKey if the pattern is not a valid key, or has an unclosed ``[``."""
        text = decode_text(encode_key(pattern))
        segments, self.prefix, is_literal = [""], "", True
        for token in _TOKEN.finditer(text):
            if token["char"] == "[":
                raise InvalidKey(f"unclosed [ in the pattern {text!r}; escape it as \\[")
            literal = token["plain"] or token["char"] or ""
            is_literal = is_literal and bool(literal)
            self.prefix += literal if is_literal else ""
            if token["star"]:
                segments.append("")
            else:
                segments[-1] += re.escape(literal) or _one_of(token)
        self.is_prefix = text.endswith("*") and segments == [re.escape(self.prefix), ""]
        self.expression = re.compile(_joined(segments), re.DOTALL)

    def matches(self, key: str) -> bool:
        return self.expression.fullmatch(key) is not None


def _one_of(token: re.Match[str]) -> str:
    if token["one"]:
        return "."
    ranges = re.findall(r"(\\.|.)(?:-(\\.|.))?", token["set"], re.DOTALL)
    spans = [_range(first[-1], last[-1:]) for first, last in ranges]
    return f"[{token['not']}{''.join(spans)}]"


def _range(first: str, last: str) -> str:
    """Redis takes the ends of a range in any order."""
    return "-".join(re.escape(end) for end in sorted((first, last or first)))


def _joined(segments: list[str]) -> str:
    """Every star but the last matches lazily and never backtracks. This still finds every match,
    and avoids a polynomial blow-up on long keys."""
    first, *others = segments
    if not others:
        return first
    return first + "".join(f"(?>.*?{segment})" for segment in others[:-1]) + ".*" + others[-1]


# --- namespaces -----------------------------------------------------------------------------------

MAX_COUNT_S = 300.0  # for a node to find its namespaces
COUNT_PAUSE_S = 0.05
COUNT_TRIES = 4


class Namespaces(NamedTuple):
    """``unnamed_entries``: about how many are in others, as a node names only its largest."""

    names: set[bytes]
    unnamed_entries: int


def namespaces() -> Procedure[Namespaces]:
    """The users' namespaces that have entries, by the nodes' counts: no scan goes across them."""
    held = [one for usage in (yield from _usages()) for one in usage.held]
    names = {one.namespace for one in held if one.namespace is not None}
    unnamed = sum(one.entries for one in held if one.namespace is None)
    return Namespaces({name for name in names if not name.startswith(b"\0")}, unnamed)


def _usages() -> Procedure[list[NodeUsage]]:
    """A new count of each member's namespaces."""
    for _ in range(COUNT_TRIES):  # a failover voids the counts
        before = (yield from fetch_map()).tier_map
        for member in before.serving:
            yield NodeOp(Kind.USAGE, member.id, UsageQuery(recount=True))
        found = []
        for member in before.serving:
            found.append((yield from _counted(member.id)))
        if (yield from fetch_map()).tier_map.ring_version == before.ring_version:
            return found
    raise Unavailable("members keep joining and leaving: name the namespaces")


def _counted(node: str) -> Procedure[NodeUsage]:
    until = monotonic() + MAX_COUNT_S
    while monotonic() < until:
        yield (ask := NodeOp(Kind.USAGE, node, UsageQuery()))
        if not (usage := decode_usage(ask.result)).is_counting:
            return usage
        yield Pause(COUNT_PAUSE_S)
    raise DeadlineExceeded(f"{node} has not listed its namespaces in time: name the ones you mean")
