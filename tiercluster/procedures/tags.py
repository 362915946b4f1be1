"""Invalidation by tag: creates, checks and removes the tokens of tags."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from math import inf
from typing import Self

from tiercluster.errors import (
    SerializationError,
)
from tiercluster.operations.operations import (
    UNSTORED,
    DeleteOp,
    Fetched,
    GetOp,
    Mode,
    OnceStoreOp,
)
from tiercluster.operations.steps import (
    Procedure,
    with_one_timeout,
)
from tiercluster.values.encodings import ENVELOPE, PERSISTENT, RAW
from tiercluster.values.envelopes import (
    NO_METADATA,
    TOKEN_BYTES,
    Envelope,
    Metadata,
    Tokens,
    tag_ids,
    unseal,
)
from tiercluster.values.keys import Key, Space, fallback_tag_id

from .failures import no_room_error
from .unconfirmed import Unconfirmed
from .witnesses import WITNESS_TTL_S

TAG_TRIES = 4  # attempts to read or create tag tokens while others invalidate them


class UnreadToken(bytes):
    """Stands in for the token of a tag that could not be read in time. It matches no real token.

    Attributes:
        needed_since: The monotonic time from which an invalidation of the tag must win.
    """

    needed_since: float

    def __new__(cls, needed_since: float) -> Self:
        token = super().__new__(cls, TOKEN_BYTES)
        token.needed_since = needed_since
        return token


def has_unread_token(tokens: Iterable[tuple[bytes, bytes]]) -> bool:
    return any(isinstance(token, UnreadToken) for _, token in tokens)


class Tags:
    """Invalidation by tag, for one namespace.

    Each tag has a random token. An entry is stored with the tokens of its tags, and is valid while
    all of them are current.

    The token of a tag is an entry of its own. Whatever removes it (`invalidate`, an eviction, a
    failure) invalidates all entries that name it, because the next token is a new one.

    A node refuses to replace a token that an offline disk may bring back. Writers then use a second
    token for the tag, its *fallback* token, and `invalidate` removes both.
    """

    # Why this suffices: docs/design/calls.md#tags.

    def __init__(self, space: Space, unconfirmed: Unconfirmed) -> None:
        self._unconfirmed = unconfirmed
        self._prefix = space.tags().prefix

    def add_tokens(
        self, tags: Iterable[Key], given: Metadata = NO_METADATA, persist: bool = False
    ) -> Procedure[Metadata | None]:
        """Read or create the tokens of these tags. Call this before computing the value.

        A token is a random value that invalidating its tag removes. An entry is valid only while
        the tokens stored with it are current.

        Args:
            tags: The tags of the entry that will be stored.
            given: The entry's other metadata.
            persist: The entry is sure to be persistent, so new tokens are made persistent too.

        Returns:
            ``given`` with the tokens. None if no tier can store them, or the tags keep being
            invalidated.
        """
        return with_one_timeout(self.add_tokens_by_id(tag_ids(tags), given, persist))

    def add_tokens_by_id(
        self, ids: Sequence[bytes], given: Metadata, persist: bool
    ) -> Procedure[Metadata | None]:
        """Return ``given`` plus the current token of each tag, creating the missing tokens.

        A token is a random value that invalidating its tag removes.

        Args:
            ids: The ids of the tags. The tokens will be in the same order.
            given: The entry's other metadata.
            persist: Whether new tokens must survive a crash.

        Returns:
            The new metadata, or None if some token could not be stored in TAG_TRIES attempts.
        """
        tokens = yield from self._read_tokens(ids, meta=persist)

        for _ in range(TAG_TRIES):
            missing_ids = list(dict.fromkeys(tag_id for tag_id in ids if tag_id not in tokens))
            if not missing_ids:
                return given._replace(
                    tokens=tuple((tag_id, tokens[tag_id].data) for tag_id in ids),
                    has_persistent_tokens=all(token.is_persistent for token in tokens.values()),
                )

            # Read the tokens back, because another writer may have created them first.
            yield from self._create_tokens(missing_ids, persist=persist, is_fill=given.is_optional)
            tokens |= yield from self._read_tokens(missing_ids, meta=persist)

            # Where a token is still missing, try the tag's second (fallback) id next. A node
            # refuses to create a token if an offline disk may still have the old one.
            ids = [tag_id if tag_id in tokens else fallback_tag_id(tag_id) for tag_id in ids]
        return None

    def _create_tokens(
        self, ids: Collection[bytes], *, persist: bool, is_fill: bool
    ) -> Procedure[None]:
        """Store a new random token for each of these tags, unless the tag already has one."""
        tokens = [os.urandom(TOKEN_BYTES) for _ in ids]
        token_flags = RAW | PERSISTENT if persist else RAW
        flags = bytes([token_flags] * len(ids))

        add = OnceStoreOp(Mode.ADD, self.encode_keys(ids), tokens, flags, WITNESS_TTL_S)
        add.is_fill = is_fill
        yield add

    def persist(self, tokens: Tokens) -> Procedure[None]:
        """Make the tokens of these tags survive a crash, unless the tags were invalidated.

        Args:
            tokens: Pairs of a tag's id and the token that the caller has read for the tag.

        Raises:
            Unavailable: The store has no room for the tokens.
        """
        our_tokens = set(tokens)
        distinct_ids = list(dict.fromkeys(tag_id for tag_id, _ in tokens))
        stored_tokens = yield from self._read_tokens(distinct_ids, meta=True)
        to_persist = {
            tag_id: token
            for tag_id, token in stored_tokens.items()
            if (tag_id, token.data) in our_tokens and not token.is_persistent
        }
        if not to_persist:
            return

        # Use a compare-and-set. If another client has just invalidated a tag, a plain write would
        # bring its token back, and with it all the invalidated entries. A refused write needs no
        # retry: the token is then either gone, or was made persistent by another writer.
        datas = [token.data for token in to_persist.values()]
        flags = bytes([RAW | PERSISTENT] * len(to_persist))
        write = OnceStoreOp(Mode.CAS, self.encode_keys(to_persist), datas, flags, ttl=None)
        write.each_expected = [token.version for token in to_persist.values()]
        write.ttls = [token.ttl for token in to_persist.values()]
        yield write

        if UNSTORED in write.versions:
            raise no_room_error()

    def encode_keys(self, ids: Iterable[bytes]) -> tuple[bytes, ...]:
        return tuple(self._prefix + tag for tag in ids)

    def _read_tokens(
        self, ids: Collection[bytes], until: float = inf, *, meta: bool = False
    ) -> Procedure[dict[bytes, Fetched]]:
        """Return the current token of each of these tags that has one, by tag id.

        The read bypasses the in-process cache, whose copies may lag.

        Args:
            ids: The ids of the tags.
            until: The deadline, in monotonic seconds.
            meta: Also fetch the version, TTL and persistence of each token.
        """
        if not ids:
            return {}

        read = GetOp(self.encode_keys(ids), meta)
        read.until = until
        yield read

        tokens = {}
        for index, tag_id in enumerate(ids):
            token = read.found(index)
            if token is not None:
                tokens[tag_id] = token
        return tokens

    def token_keys(self, ids: Iterable[bytes]) -> tuple[bytes, ...]:
        """Return the keys of both tokens of each of these tags."""
        return self.encode_keys(
            each for tag_id in ids for each in (tag_id, fallback_tag_id(tag_id))
        )

    def invalidate(self, tag: Key) -> Procedure[int]:
        """Invalidate all entries with this tag. Always return 1."""
        yield from self.invalidate_ids(tag_ids([tag]))
        return 1

    def invalidate_ids(self, ids: Iterable[bytes]) -> Procedure[None]:
        """Invalidate all entries with any of these tags, by deleting their tokens."""
        yield from self._unconfirmed.write_or_invalidate(DeleteOp(self.token_keys(ids)))

    def are_current(self, tokens: Mapping[bytes, bytes]) -> Procedure[bool]:
        """Return whether each of these tags, by id, still has the given token."""
        current = yield from self._read_tokens(tokens)
        return tokens == {tag_id: token.data for tag_id, token in current.items()}

    def select_current(
        self, tokens: Collection[tuple[bytes, bytes]]
    ) -> Procedure[set[tuple[bytes, bytes]]]:
        """Return those pairs of a tag's id and a token in which the token is still current."""
        current = yield from self._read_tokens({tag_id for tag_id, _ in tokens})
        return {(tag_id, token.data) for tag_id, token in current.items()}.intersection(tokens)

    # --- reads ----------------------------------------------------------------------------------

    def filter_valid(
        self, stored: Mapping[int, bytes], until: float
    ) -> Procedure[dict[int, Envelope]]:
        """Parse stored values with metadata, and return those that no tag has invalidated.

        A value is stored with the token that each of its tags had at the time. It is valid if all
        its tags still have those tokens.

        Args:
            stored: The stored bytes of values with metadata, by index.
            until: The deadline, in monotonic seconds.
        """
        entries = {index: _parse_envelope(data) for index, data in stored.items()}
        ids = {tag_id for entry in entries.values() for tag_id, _ in entry.metadata.tokens}
        if not ids:
            return entries

        current = yield from self._read_tokens(ids, until)
        valid_entries = {}
        for index, entry in entries.items():
            is_valid = all(
                tag_id in current and current[tag_id].data == token
                for tag_id, token in entry.metadata.tokens
            )
            if is_valid:
                valid_entries[index] = entry
        return valid_entries


def _parse_envelope(sealed: bytes) -> Envelope:
    """Split stored bytes into metadata and value.

    Malformed bytes are passed on unchanged, so that the error is raised when the value is decoded.
    """
    try:
        return unseal(sealed)
    except SerializationError:
        return Envelope(Metadata(), sealed, ENVELOPE)
