"""Tags: an entry is valid while each of its tags has the token that was stored with the entry.

The token of a tag is an entry of its own. Whatever removes it (`invalidate`, an eviction, a
failure) invalidates all entries that name it, because the next token is a new one. Why this
suffices is in docs/decisions/0015-tags.md.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping

from tiercluster.cluster.envelopes import TOKEN_BYTES, Envelope, Notes, tag_ids, unseal
from tiercluster.cluster.errors import SerializationError
from tiercluster.cluster.keys import Key, Space
from tiercluster.cluster.serialization import ENVELOPE, RAW_FLAGS
from tiercluster.cluster.session.operations import DeleteOp, GetOp, OnceStoreOp
from tiercluster.cluster.wire import Mode

from .steps import Script
from .unconfirmed import Unconfirmed

ATTEMPTS = 4  # to read or create an entry's tokens while others invalidate them


class Tags:
    """The tags of one namespace. ``until``: a deadline in monotonic seconds."""

    def __init__(self, space: Space, unconfirmed: Unconfirmed) -> None:
        self._unconfirmed = unconfirmed
        self._prefix = space.tags().prefix

    def notes(self, tags: Iterable[Key], until: float) -> Script[Notes | None]:
        """The notes to store with an entry that has these tags; call this before computing the
        value. None if no tier can store the tokens, or the tags keep being invalidated."""
        ids = tag_ids(tags)
        known = yield from self._tokens(ids, until)
        for _ in range(ATTEMPTS):
            missing = [one for one in ids if one not in known]
            if not missing:
                return Notes(tuple((one, known[one]) for one in ids))
            yield from self._make(missing, until)
            known.update((yield from self._tokens(missing, until)))
        return None

    def _make(self, ids: Collection[bytes], until: float) -> Script[None]:
        tokens = [os.urandom(TOKEN_BYTES) for _ in ids]
        add = OnceStoreOp(Mode.ADD, self._wires(ids), tokens, RAW_FLAGS * len(tokens), None)
        add.until = until
        yield add

    def _wires(self, ids: Iterable[bytes]) -> tuple[bytes, ...]:
        return tuple(self._prefix + one for one in ids)

    def _tokens(self, ids: Collection[bytes], until: float) -> Script[dict[bytes, bytes]]:
        """The existing tokens, always read from their owners: a near cache may lag."""
        if not ids:
            return {}
        get = GetOp(self._wires(ids))
        get.until = until
        yield get
        pairs = zip(ids, get.datas, strict=True)
        return {one: token for one, token in pairs if token is not None}

    def invalidate(self, tag: Key) -> Script[int]:
        yield from self._unconfirmed.invalidating(DeleteOp(self._wires(tag_ids((tag,)))))
        return 1

    # --- reads ----------------------------------------------------------------------------------

    def put_back(self, read: GetOp, sealed: Mapping[int, bytes]) -> Script[dict[int, Notes]]:
        """Unwrap the values from `take_out` and restore those whose tags are valid, within the
        read's deadline. Returns their notes."""
        opened = {index: _opened(data) for index, data in sealed.items()}
        ids = {one for envelope in opened.values() for one, _ in envelope.notes.tokens}
        known = yield from self._tokens(ids, read.until)
        valid = {
            index: envelope
            for index, envelope in opened.items()
            if all(known.get(one) == token for one, token in envelope.notes.tokens)
        }
        for index, envelope in valid.items():
            read.datas[index], read.flags[index] = envelope.data, envelope.flags
        return {index: envelope.notes for index, envelope in valid.items()}


def take_out(read: GetOp) -> dict[int, bytes]:
    """Remove the values in envelopes from a read: until their tags are checked they are absent."""
    taken: dict[int, bytes] = {}
    for index, data in enumerate(read.datas):
        if data is not None and read.flags[index] == ENVELOPE:
            taken[index], read.datas[index] = data, None
    return taken


def _opened(sealed: bytes) -> Envelope:
    """An invalid envelope is restored unchanged, so that the error is raised on decoding."""
    try:
        return unseal(sealed)
    except SerializationError:
        return Envelope(Notes(), sealed, ENVELOPE)
