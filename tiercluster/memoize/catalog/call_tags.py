"""The tags by which invalidating a cached function also invalidates the results of its callers.

They work like the user's tags: each has a token, and deleting that invalidates all results that
were stored with it. A function has three kinds:

    tag               deleted by                  a caller's result has it if the run made
    `CallTags.whole`  clear                       a few calls
    `CallTags.of`     invalidate or refresh of    that call, among a few
                      these arguments
    `CallTags.any`    all of these                many calls

A caller that has made many calls replaces their tags by `CallTags.any`, in two steps:

1. It reads the token of `CallTags.any`.
2. It checks that the tags of its single calls are still valid.

So an invalidation deletes `CallTags.any` last. If step 1 comes before that, the caller's token is
deleted. If it comes after, step 2 sees that the tags of the single calls are gone.

The ids of a function's tags begin alike, so that a reader can group a result's tokens by function.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, Self

from xxhash import xxh3_64_digest

from tiercluster.errors import TierclusterError
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.values.keys import Key, encode_key

_MAX_IDS_PER_DELETE: Final = 256
_MARK: Final = b"\xfftc"
_STEM_BYTES: Final = 8  # the mark, and a hash of the function's name


class CallTags(NamedTuple):
    """Builds the 16-byte ids of one function's tags. Each begins with ``stem``."""

    stem: bytes

    @classmethod
    def of_function(cls, key_prefix: str) -> Self:
        """Return the tags of the function whose default keys have this prefix."""
        return cls((_MARK + xxh3_64_digest(encode_key(key_prefix)))[:_STEM_BYTES])

    @classmethod
    def containing(cls, tag_id: bytes) -> Self | None:
        """Return the tags of the function that has this one; None for a tag of the user's."""
        return cls(tag_id[:_STEM_BYTES]) if tag_id.startswith(_MARK) else None

    @property
    def whole(self) -> bytes:
        return self.stem + b"whole..."

    @property
    def any(self) -> bytes:
        return self.stem + b"any....."

    def of(self, arguments: Key) -> bytes:
        """Return the id for one call, given its custom key or its `Call.group_prefix`."""
        return self.stem + xxh3_64_digest(encode_key(arguments))

    def invalidate_after[T](
        self, api: Api, delete: Procedure[T], calls: Sequence[Key] | None
    ) -> Procedure[T]:
        """Run ``delete`` for some calls' results, and then invalidate those of their callers."""
        try:
            result = yield from delete
        except TierclusterError as error:
            self._leave_pending(api, error, calls)
            raise
        yield from self.invalidate(api, calls)
        return result

    def invalidate(self, api: Api, calls: Sequence[Key] | None) -> Procedure[None]:
        """Invalidate the cached results that were computed from these calls of this function.

        If a cached ``report()`` calls ``price("a")``, the report is stored with an automatic tag
        for that call. Invalidating the tag then invalidates the report. If ``calls`` is None, this
        applies to all calls of ``price``.

        Delete the prices first. Otherwise a new report could use an old price, and remain valid.
        """
        ids = self._ids_of(calls)
        try:
            yield from _invalidate_in_chunks(api, ids)
            yield from self._invalidate_tag_for_any_call(api)
        except TierclusterError as error:
            self._leave_pending(api, error, calls)  # to be retried later
            raise

    def _invalidate_tag_for_any_call(self, api: Api) -> Procedure[None]:
        """Invalidate the results that have used many calls. Do this after the single calls' tags.

        A report that has used many prices swaps their tags for the tag "any call": it reads that
        tag, and then checks the tags of the single calls. If we invalidated that tag first:

        1. We invalidate "any call".
        2. The report reads the new token of "any call", and finds the single tags unchanged.
        3. We invalidate the single tags, which the report no longer has. It stays valid.
        """
        yield from api.tags.invalidate_ids([self.any])

    def _ids_of(self, calls: Sequence[Key] | None) -> list[bytes]:
        return [self.whole] if calls is None else [self.of(arguments) for arguments in calls]

    def _leave_pending(
        self, api: Api, error: TierclusterError, calls: Sequence[Key] | None
    ) -> None:
        api.unconfirmed.add_pending(error, api.tags.token_keys([*self._ids_of(calls), self.any]))


def _invalidate_in_chunks(api: Api, tag_ids: list[bytes]) -> Procedure[None]:
    for start in range(0, len(tag_ids), _MAX_IDS_PER_DELETE):
        yield from api.tags.invalidate_ids(tag_ids[start : start + _MAX_IDS_PER_DELETE])
