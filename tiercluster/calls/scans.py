"""Calls that go through many keys: scans, and deletes by prefix or pattern."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from itertools import filterfalse

from tiercluster.errors import TierclusterError
from tiercluster.operations.globs import Pattern
from tiercluster.operations.selectors import Selection, selects
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.values.keys import Key, decode_text
from tiercluster.values.numbers import integer

from .api import Api
from .unconfirmed import BulkDelete

PAGE_KEYS = 1000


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

    @property
    def is_done(self) -> bool:
        return self._cursor.is_done or self._left <= 0

    def page(self) -> Procedure[list[str]]:
        """Return the next keys. A page may be empty although the scan is not done."""
        encoded_keys = yield from self.encoded_keys()
        if self._api.unconfirmed.pending:
            encoded_keys = list(filterfalse(self._api.unconfirmed.hides, encoded_keys))
        return [self._api.space.text(encoded_key) for encoded_key in encoded_keys]

    def encoded_keys(self) -> Procedure[list[bytes]]:
        """Return the next page as encoded keys."""
        most = PAGE_KEYS if self._pattern is not None else min(self._left, PAGE_KEYS)
        listed = yield from self._cursor.page(int(most))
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
    """Delete the keys with this prefix, as in `delete_selected`."""
    return delete_selected(api, api.space.starting_with(prefix), on_keys)


def delete_pattern(api: Api, glob: Key) -> Procedure[int]:
    """Delete the keys that match a glob, as in `delete_selected`."""
    pattern = Pattern(glob)
    selection = Selection(api.space.starting_with(pattern.prefix), pattern.rest)
    return delete_selected(api, selection.encode())


def delete_selected(api: Api, selector: bytes, on_keys: OnKeys = ignore_keys) -> Procedure[int]:
    """Delete the selected keys, and return how many of them could be read.

    The store may cut the counting short at the client's timeout, unless the caller follows the
    progress with ``on_keys``.
    """
    delete = _delete_selected(api, selector, on_keys)
    return (
        api.store.apply_deadline(api.new_deadline(), delete) if on_keys is ignore_keys else delete
    )


def _delete_selected(api: Api, selector: bytes, on_keys: OnKeys) -> Procedure[int]:
    total = 0

    def note_deleted(count: int) -> None:
        nonlocal total
        total += count
        on_keys(count)

    try:
        yield from api.store.delete_selected(selector, note_deleted)
    except TierclusterError as error:
        api.unconfirmed.add_pending_bulk_delete(
            error, (selector, None), bulk_delete_of(api, selector)
        )
        raise
    return total


def delete_group(api: Api, group: str, kept: Key = "") -> Procedure[list[str]]:
    """Delete the keys that start with ``group``, apart from ``kept``.

    ``group`` ends with a Redis-style ``{tag}``, so the keys are in one slot.

    Returns:
        Those of the keys that a scan found just before. The delete does not depend on that scan.
    """
    start = api.space.starting_with(group)
    selection = Selection(start, excluded=decode_text(api.space.starting_with(kept)[len(start) :]))

    def delete() -> Procedure[list[str]]:
        listed = yield from all_keys(api, group)
        yield from api.store.delete_selected(selection.encode(), None)
        return [api.space.text(key) for key in listed if selection.has(key)]

    try:
        return (yield from with_deadline(api.new_deadline(), delete()))
    except TierclusterError as error:
        api.unconfirmed.add_pending_group(error, start, bulk_delete_of(api, start))
        raise


def bulk_delete_of(api: Api, selector: bytes) -> BulkDelete:
    """Describe a failed delete of the selected keys, so that it can be retried."""
    return BulkDelete(
        partial(selects, selector), partial(api.store.delete_selected, selector, None)
    )
