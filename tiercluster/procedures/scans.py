"""Calls that go through many keys: scans, and deletes by prefix or pattern."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import NamedTuple

from tiercluster.errors import TierclusterError
from tiercluster.operations.globs import Pattern
from tiercluster.operations.operations import DeleteOp
from tiercluster.operations.selectors import Selection, selects
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.values.keys import Key, Space, decode_text, is_internal
from tiercluster.values.numbers import integer

from .api import Api
from .unconfirmed import BulkDelete

PAGE_KEYS = 1000  # for callers that go on to read the values
MIN_BULK_GROUPS = 16  # fewer are deleted sooner one by one
MAX_LISTED_PER_GROUP = 400  # listing this many keys twice takes about as long as one prefix delete


OnKeys = Callable[[int], object]  # a progress callback: gets the number of keys just handled


def ignore_keys(count: int) -> None:
    pass


class KeyScan:
    """Lists the keys of a namespace, page by page."""

    def __init__(self, api: Api, prefix: Key, match: Key | None, limit: int | None) -> None:
        """Prepare a scan. Nothing is sent until the first page is requested.

        Args:
            api: The calls for the namespace to scan.
            prefix: The text with which the keys must begin.
            match: A glob that the keys must match as well, if any.
            limit: The maximum number of keys to list, if any.
        """
        self._api = api
        self._remaining = None if limit is None else integer("limit", limit)
        self._pattern = None if match is None else Pattern(match)
        self._encoded_prefix = api.space.starting_with(prefix)

        # The store can filter only by a prefix, so give it the longest one that we know.
        scanned_prefix = self._encoded_prefix
        if self._pattern is not None:
            pattern_prefix = api.space.starting_with(self._pattern.prefix)
            scanned_prefix = max(scanned_prefix, pattern_prefix, key=len)
        self._cursor = api.store.scan(scanned_prefix)

    @property
    def is_done(self) -> bool:
        has_reached_limit = self._remaining is not None and self._remaining <= 0
        return self._cursor.is_done or has_reached_limit

    def skip(self, stem: bytes) -> None:
        """Let later pages leave out the keys with this encoded stem (`operations/stems.py`)."""
        self._cursor.skip(stem)

    def page(self) -> Procedure[list[str]]:
        """Return the next keys. A page may be empty although the scan is not done."""
        encoded_keys = yield from self.encoded_keys(page_keys=2 * PAGE_KEYS)

        # A key whose delete has failed, and is being retried, counts as deleted.
        unconfirmed = self._api.unconfirmed
        if unconfirmed.pending:
            encoded_keys = [key for key in encoded_keys if not unconfirmed.hides(key)]
        return _texts_of(self._api.space, encoded_keys)

    def encoded_keys(self, page_keys: int | None = None) -> Procedure[list[bytes]]:
        """Fetch the next page of keys that match the pattern, up to the scan's limit."""
        page_keys = page_keys or PAGE_KEYS
        if self._pattern is not None:
            # Many keys may not match, so fetch a full page even if the limit is nearly reached.
            candidates = yield from self._cursor.page(page_keys)
            keys = [key for key in candidates if self._matches(key, self._pattern)]
        elif self._remaining is not None:
            keys = yield from self._cursor.page(min(self._remaining, page_keys))
        else:
            keys = yield from self._cursor.page(page_keys)

        if self._remaining is not None:
            keys = keys[: self._remaining]  # The store may return more keys than we asked for.
            self._remaining -= len(keys)
        return keys

    def _matches(self, encoded_key: bytes, pattern: Pattern) -> bool:
        has_prefix = encoded_key.startswith(self._encoded_prefix)
        return has_prefix and pattern.matches(self._api.space.text(encoded_key))


def _texts_of(space: Space, encoded_keys: list[bytes]) -> list[str]:
    """Apply `Space.text` to each key. Unless a key has a line break, all are decoded at once."""
    joined = b"\n".join([b"", *encoded_keys])
    if joined.count(b"\n") != len(encoded_keys) * (1 + space.prefix.count(b"\n")):
        return [space.text(key) for key in encoded_keys]
    return decode_text(joined.replace(b"\n" + space.prefix, b"\n")).split("\n")[1:]


def all_keys(api: Api, prefix: Key, most: int | None = None) -> Procedure[list[bytes]]:
    """Return the encoded keys with this prefix, up to ``most`` of them."""
    scan = KeyScan(api, prefix, match=None, limit=most)
    keys = []
    while not scan.is_done:
        keys += yield from scan.encoded_keys()
    return keys


def delete_prefix(api: Api, prefix: Key, on_keys: OnKeys = ignore_keys) -> Procedure[int]:
    """Delete the keys with this prefix, as in `delete_selected`."""
    return delete_selected(api, api.space.starting_with(prefix), on_keys)


def delete_default_keys(api: Api, prefix: str, on_keys: OnKeys = ignore_keys) -> Procedure[int]:
    """Delete the results of the function with this prefix, and spare the namespace's witness.

    The caller must then invalidate the function's own tags; see `witnesses`.
    """
    selector = api.space.starting_with(prefix + "{")  # the hash of the arguments follows
    return delete_selected(api, selector, on_keys, spares_witness=True)


def delete_pattern(api: Api, glob: Key) -> Procedure[int]:
    """Delete the keys that match a glob, as in `delete_selected`."""
    pattern = Pattern(glob)
    selection = Selection(api.space.starting_with(pattern.prefix), pattern.rest)
    return delete_selected(api, selection.encode())


def delete_selected(
    api: Api, selector: bytes, on_keys: OnKeys = ignore_keys, *, spares_witness: bool = False
) -> Procedure[int]:
    """Delete all keys that a selector (a prefix or a glob) matches, and count the readable ones.

    Args:
        api: The calls for the keys' namespace.
        selector: An encoded `Selection`.
        on_keys: A progress callback, which gets the number of keys in each deleted batch. Without
            one, the store may stop counting at the client's timeout.
        spares_witness: Whether to leave the runs of other functions unaffected.
    """
    yield from _remove_copies(api, selector)

    # A caller that shows progress is willing to wait, so it gets no deadline.
    delete = _delete_and_count(api, selector, on_keys, spares_witness)
    if on_keys is ignore_keys:
        delete = api.store.apply_deadline(api.new_deadline(), delete)
    return (yield from delete)


def _remove_copies(api: Api, selector: bytes) -> Procedure[None]:
    """Remove this machine's copies of the large values that are about to be deleted."""
    if api.store.copy_remover is not None and not is_internal(api.space.prefix):
        yield from api.store.copy_remover.remove_selected(selector)


def _delete_and_count(
    api: Api, selector: bytes, on_keys: OnKeys, spares_witness: bool
) -> Procedure[int]:
    """Delete the selected keys and count them. After a failure, queue a retry and raise."""
    total = 0

    def count_batch(count: int) -> None:
        nonlocal total
        total += count
        on_keys(count)

    def delete(on_deleted: OnKeys | None) -> Procedure[None]:
        if not spares_witness:
            yield from api.delete_witness()
        yield from api.store.delete_selected(selector, on_deleted)

    try:
        yield from delete(count_batch)
    except TierclusterError as error:
        retry = BulkDelete(covers=partial(selects, selector), procedure=partial(delete, None))
        api.unconfirmed.add_pending_bulk_delete(error, selector, retry)
        raise
    return total


def delete_group(api: Api, group: str, kept: Key = "") -> Procedure[list[str]]:
    """Delete all keys that start with ``group``, except for the key ``kept``.

    ``group`` ends with a Redis-style hash tag, as in ``f:{1a2b}``, so its keys are on one node.

    Returns:
        The deleted keys, except any that were written while this call was running.
    """
    encoded_prefix = api.space.starting_with(group)

    # A selection names the key to spare by what follows the prefix: ":x" for ``f:{1a2b}:x``.
    encoded_kept_key = api.space.starting_with(kept)
    kept_suffix = encoded_kept_key[len(encoded_prefix) :]
    selection = Selection(encoded_prefix, excluded=decode_text(kept_suffix))

    yield from _remove_copies(api, selection.encode())
    delete = _list_and_delete(api, group, selection)
    try:
        return (yield from with_deadline(api.new_deadline(), delete))
    except TierclusterError as error:
        # Queue a background retry. It also deletes ``kept``, which at worst costs a recomputation.
        retry = bulk_delete_of(api, encoded_prefix)
        api.unconfirmed.add_pending_group(error, encoded_prefix, retry)
        raise


def _list_and_delete(api: Api, prefix: str, selection: Selection) -> Procedure[list[str]]:
    """Delete the selected keys, all of which have this prefix, and return their names."""
    # The store does not report which keys it deletes, so list them first.
    listed_keys = yield from all_keys(api, prefix)
    yield from api.store.delete_selected(selection.encode(), on_deleted=None)
    return [api.space.text(key) for key in listed_keys if selection.has(key)]


class DeletedGroups(NamedTuple):
    """The outcome of `delete_groups_by_name`.

    Attributes:
        keys: The keys that were deleted.
        finished: The groups of which no earlier entry is left.
    """

    keys: list[str]
    finished: set[str]


def delete_groups_by_name(api: Api, groups: Sequence[str]) -> Procedure[DeletedGroups]:
    """Try to do the work of `delete_group` for many groups, with a few requests.

    The groups must differ only in their hash tags. This lists all keys that begin like them, and
    deletes those of the groups by name. It gives up if there are too many keys, if a listing may be
    incomplete, or if a request fails. So call `delete_group` for each group that is not finished.
    """
    outcome = DeletedGroups(keys=[], finished=set())
    if len(groups) < MIN_BULK_GROUPS:
        return outcome

    group_by_prefix = {api.space.starting_with(group): group for group in groups}
    first_prefix = next(iter(group_by_prefix))
    shared_start = first_prefix[: first_prefix.rindex(b"{") + 1]

    def listable_version() -> Procedure[int | None]:
        return api.store.scan(shared_start).listable_version()

    def list_keys() -> Procedure[dict[bytes, str] | None]:
        """Return the group of each key that is in one; None if there are too many other keys."""
        cursor = api.store.scan(shared_start)
        cursor.include_every_copy()

        group_by_key = {}
        listed_count = 0
        while not cursor.is_done:
            if listed_count > MAX_LISTED_PER_GROUP * len(groups):
                return None
            keys = yield from cursor.page(2 * PAGE_KEYS)
            listed_count += len(keys)
            for key in keys:
                end_of_hash_tag = key.find(b"}", len(shared_start)) + 1
                group = group_by_prefix.get(key[:end_of_hash_tag])
                if group is not None:
                    group_by_key[key] = group
        return group_by_key

    with suppress(TierclusterError):
        version = yield from listable_version()
        if version is None:
            return outcome
        listed_keys = yield from list_keys()
        if listed_keys is None:
            return outcome

        for chunk in batched(listed_keys, PAGE_KEYS, strict=False):
            yield from api.remove_copies(chunk)
            yield DeleteOp(chunk)
            outcome.keys.extend(map(api.space.text, chunk))

        # Unlike a prefix delete, these steps are not atomic, so look for keys that have escaped:
        # 1. We list the claim of a computation that is running.
        # 2. It moves its claim to another key of the group, because it has changed an input.
        # 3. We delete only the old key, so its result would be stored.
        new_keys = yield from list_keys()
        if new_keys is not None and version == (yield from listable_version()):
            outcome.finished.update(set(groups).difference(new_keys.values()))
    return outcome


def bulk_delete_of(api: Api, selector: bytes) -> BulkDelete:
    """Describe a failed delete of the selected keys, so that it can be retried."""
    return BulkDelete(
        covers=partial(selects, selector),
        procedure=partial(api.store.delete_selected, selector, None),
    )
