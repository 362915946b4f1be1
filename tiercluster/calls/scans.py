"""Calls that go through many keys: scans, and deletes by prefix or pattern."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from copy import copy
from functools import partial
from itertools import compress, filterfalse

from tiercluster.common.clock import monotonic
from tiercluster.errors import InvalidKey, TierclusterError
from tiercluster.store.operations import DeleteOp
from tiercluster.store.steps import Procedure, with_deadline
from tiercluster.values.keys import Key, decode_text, encode_key
from tiercluster.values.numbers import integer

from .api import Api
from .unconfirmed import Sweep

PAGE_KEYS = 1000

_TOKEN = re.compile(
    r"(?P<star>\*+)|(?P<one>\?)|\[(?P<not>\^?)(?P<set>(?:\\.|[^\]\\])+)\]|\\(?P<plain>.)|(?P<char>.)",
    re.DOTALL,
)


OnKeys = Callable[[int], object]  # gets the number of keys in each step of a long call


def ignore_keys(count: int) -> None:
    pass


class KeyScan:
    """A scan that fetches page by page."""

    def __init__(self, api: Api, prefix: Key, match: Key | None, limit: int | None) -> None:
        self._left = math.inf if limit is None else integer("limit", limit)
        self._api = api
        self._pattern = None if match is None else Pattern(match)
        encoded_key = api.space.starting_with(prefix)
        if self._pattern is not None:  # use the longer of the two prefixes
            encoded_key = max(encoded_key, api.space.starting_with(self._pattern.prefix), key=len)
        self._needed = api.space.starting_with(prefix)
        self._cursor = api.store.scan(encoded_key)

    def branch(self) -> KeyScan:
        """Return an independent copy of the scan at its current position."""
        other = copy(self)
        other._cursor = self._cursor.branch()
        return other

    @property
    def is_done(self) -> bool:
        return self._cursor.is_done or self._left <= 0

    def page(self) -> Procedure[list[str]]:
        """Return the next keys. A page may be empty although the scan is not done."""
        encoded_keys = yield from self.encoded_keys()
        if self._api.unconfirmed.pending:
            encoded_keys = list(filterfalse(self._api.unconfirmed.hides, encoded_keys))
        return [self._api.space.text(encoded_key) for encoded_key in encoded_keys]

    def encoded_keys(self, *, to_delete: bool = False) -> Procedure[list[bytes]]:
        """Return the next page as encoded keys.

        Args:
            to_delete: Include the keys that only a replica still has.
        """
        most = PAGE_KEYS if self._pattern is not None else min(self._left, PAGE_KEYS)
        listed = yield from self._cursor.page(int(most), to_delete=to_delete)
        found = listed if self._pattern is None else list(filter(self._wants, listed))
        found = found if len(found) <= self._left else found[: int(self._left)]
        self._left -= len(found)
        return found

    def _wants(self, encoded_key: bytes) -> bool:
        return encoded_key.startswith(self._needed) and (
            self._pattern is None or self._pattern.matches(self._api.space.text(encoded_key))
        )


def all_keys(api: Api, prefix: Key, most: int | None = None) -> Procedure[list[bytes]]:
    """Return the encoded keys with this prefix, up to ``most`` of them."""
    scan = KeyScan(api, prefix, None, most)
    found = []
    while not scan.is_done:
        found += yield from scan.encoded_keys()
    return found


def delete_prefix(api: Api, prefix: Key, on_keys: OnKeys = ignore_keys) -> Procedure[int]:
    """Delete the keys with this prefix, and return how many there were.

    The store may cut the counting short at the client's timeout, unless the caller follows the
    progress with ``on_keys``.
    """
    delete = _delete_prefix(api, prefix, on_keys)
    return api.store.in_time(api.end_of_call(), delete) if on_keys is ignore_keys else delete


def _delete_prefix(api: Api, prefix: Key, on_keys: OnKeys) -> Procedure[int]:
    start = api.space.starting_with(prefix)
    total = 0

    def note_deleted(count: int) -> None:
        nonlocal total
        total += count
        on_keys(count)

    try:
        yield from api.store.delete_prefix(start, note_deleted)
    except TierclusterError as error:
        again = partial(api.store.delete_prefix, start, None)
        sweep = Sweep(lambda key: key.startswith(start), again)
        api.unconfirmed.add_pending_sweep(error, (start, None), sweep)
        raise
    return total


def delete_pattern(api: Api, glob: Key) -> Procedure[int]:
    """Delete the matching keys that a scan finds."""
    pattern = Pattern(glob)
    if pattern.is_prefix:
        return delete_prefix(api, pattern.prefix)
    return api.store.in_time(
        api.end_of_call(), delete_matching(api, pattern.prefix, pattern.expression)
    )


def delete_matching(
    api: Api, prefix: Key, pattern: re.Pattern[str], on_keys: OnKeys = ignore_keys
) -> Procedure[int]:
    """Delete the keys with this prefix that fully match ``pattern``, and return their number.

    Each request has its own timeout.
    """
    began = monotonic()
    start = api.space.starting_with(prefix)
    # The matches before this scan's position are deleted.
    reached = KeyScan(api, prefix, None, None)

    def covers(encoded_key: bytes) -> bool:
        return (
            encoded_key.startswith(start)
            and pattern.fullmatch(api.space.text(encoded_key)) is not None
        )

    def delete(on_keys: OnKeys = ignore_keys) -> Procedure[int]:
        """Delete the matches from the position ``reached`` on, and return their number.

        A retry resumes there, even if an earlier run has only stalled and is still active.
        """
        nonlocal reached
        deleted = 0
        scan = reached.branch()
        while not scan.is_done:
            page = yield from scan.encoded_keys(to_delete=True)
            on_keys(len(page))
            if found := tuple(filter(covers, page)):
                operation = DeleteOp(found)
                yield operation
                deleted += sum(operation.found)
            reached = scan.branch()
        return deleted

    try:
        return (yield from delete(on_keys))
    except TierclusterError as error:
        api.unconfirmed.add_pending_sweep(error, (start, pattern), Sweep(covers, delete, began))
        raise


def delete_group(api: Api, group: str, kept: Key = "") -> Procedure[list[str]]:
    """Delete the keys that start with ``group``, apart from ``kept``, and return them.

    ``group`` ends with a Redis-style ``{tag}``, so the keys are in one slot and only that is
    scanned. They are deleted by name, because a node allows only a few prefix deletes at a time.
    """
    start = api.space.starting_with(group)

    def delete(spared: bytes = b"") -> Procedure[list[str]]:
        # A claim can move once within its group, so a second pass follows any finding:
        # 1. Our scan lists the claim of a running function.
        # 2. That function has written an input. It claims the new key, and finds the old intact.
        # 3. We delete only the old key, and the result stays under the new one.
        listed = set[bytes]()
        deleted = yield from delete_once(spared, listed)
        if listed:
            deleted += yield from delete_once(spared, listed)
        return deleted

    def delete_once(spared: bytes, listed: set[bytes]) -> Procedure[list[str]]:
        deleted = list[str]()
        scan = KeyScan(api, group, None, None)
        while not scan.is_done:
            if found := {*(yield from scan.encoded_keys(to_delete=True))} - {spared}:
                listed |= found
                yield (operation := DeleteOp(tuple(found)))
                deleted += map(api.space.text, compress(operation.keys, operation.found))
        return deleted

    try:
        return (yield from with_deadline(api.end_of_call(), delete(api.space.starting_with(kept))))
    except TierclusterError as error:
        sweep = Sweep(lambda key: key.startswith(start), delete)
        api.unconfirmed.add_pending_group(error, start, sweep)
        raise


class Pattern:
    """A glob pattern for keys, with the rules of Redis.

    ``*`` matches any text, ``?`` one character, ``[a-c]`` one of these characters, and ``[^a-c]``
    any other. A backslash escapes the next character.

    Attributes:
        prefix: The literal start of every match.
        is_prefix: The whole pattern is ``prefix*``.
        expression: The equivalent regular expression.
    """

    def __init__(self, pattern: Key) -> None:
        """InvalidKey if the pattern is not a valid key, or has an unclosed ``[``."""
        text = decode_text(encode_key(pattern))
        segments = [""]
        self.prefix = ""
        is_literal = True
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
    """Return a range for a regex character class. Like Redis, accept its ends in any order."""
    return "-".join(re.escape(end) for end in sorted((first, last or first)))


def _joined(segments: list[str]) -> str:
    """Join the segments between a glob's stars into one regular expression.

    Every star but the last matches lazily and never backtracks. This still finds every match, and
    avoids a polynomial blow-up on long keys.
    """
    first, *others = segments
    if not others:
        return first
    return first + "".join(f"(?>.*?{segment})" for segment in others[:-1]) + ".*" + others[-1]
