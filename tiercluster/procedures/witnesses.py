"""Proves after an outage that nothing was invalidated while the cache could not be asked.

A *witness* is an entry that an invalidation deletes. If a witness is still there, and is older than
a call, then no such invalidation has happened since the call began. There are two kinds:

- The token of a tag. Each cached function has a tag that every invalidation of it deletes.
- One entry for each namespace, which is deleted along with results that are not deleted through
  their function: by a clear, a prefix, a pattern or their keys.

A witness is created with a TTL of `WITNESS_TTL_S`, so its remaining TTL tells its age without any
comparison of clocks. A witness that is lost only costs a result. See docs/design/calls.md#outages.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import batched
from math import inf
from typing import Final, NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.common.threads import fork_lock
from tiercluster.errors import TierclusterError
from tiercluster.operations.operations import Fetched, GetOp, Mode, OnceStoreOp
from tiercluster.operations.steps import Procedure, with_deadline
from tiercluster.values.encodings import PERSISTENT, RAW
from tiercluster.values.envelopes import TOKEN_BYTES
from tiercluster.values.keys import CATALOG, Space, scope_prefix

WITNESS_TTL_S: Final = 20 * 365 * 86_400.0
RECHECK_S: Final = 10.0  # a function's misses look for its witnesses at most this often
MAX_KEYS_PER_REQUEST: Final = 1000
# An age is trusted only beyond these errors, since the node's clock runs at its own rate.
AGE_ERROR_S: Final = 2.0
AGE_ERROR_SHARE: Final = 0.001


def namespace_witness(space: Space) -> bytes:
    """Return the key of a namespace's witness. It is in the catalog, which every clear deletes."""
    return Space(CATALOG).encode_key(scope_prefix(space.name) + "{witness}")


class _Sighting(NamedTuple):
    """The random content of a witness, and the monotonic time at which it was first seen."""

    token: bytes
    seen_at: float


class Witnesses:
    """Creates the witnesses of a client's cached functions, and checks them after a fault.

    All threads of the client share this object.

    Args:
        is_enabled: Whether the store's functions and namespaces have witnesses. The tokens of the
            user's tags are checked in any case.
    """

    def __init__(self, *, is_enabled: bool) -> None:
        self.is_enabled = is_enabled
        self._unchecked_by_namespace = defaultdict[bytes, set[bytes]](set)
        self._checked_at: dict[bytes, float] = {}
        self._sightings: dict[bytes, _Sighting] = {}

    def register(self, space: Space, key: bytes) -> None:
        """Have the next miss in the namespace create the witness of a newly decorated function."""
        if self.is_enabled and key not in self._checked_at:
            with fork_lock():
                self._unchecked_by_namespace[space.name].add(key)

    def create_if_due(self, space: Space, key: bytes, timeout_s: float) -> Procedure[None]:
        """Before a function runs, create its witness, the namespace's, and the registered ones.

        The other functions may first be called during an outage, when it would be too late.
        Errors of the store are ignored.
        """
        now = monotonic()
        if not self.is_enabled or now < self._checked_at.get(key, -inf) + RECHECK_S:
            return

        with fork_lock():
            registered = self._unchecked_by_namespace.pop(space.name, set())
        keys = list(dict.fromkeys([namespace_witness(space), key, *sorted(registered)]))
        self._checked_at.update(dict.fromkeys(keys, now))

        try:
            for chunk in batched(keys, MAX_KEYS_PER_REQUEST, strict=False):
                yield from with_deadline(monotonic() + timeout_s, self._create_missing(chunk))
        except TierclusterError:
            with fork_lock():
                self._unchecked_by_namespace[space.name] |= registered

    def _create_missing(self, keys: Sequence[bytes]) -> Procedure[None]:
        missing = yield from self._look_at(keys)
        if not missing:
            return

        # A witness is needed most after a crash, but no call should wait for its sync.
        tokens = [os.urandom(TOKEN_BYTES) for _ in missing]
        flags = bytes([RAW | PERSISTENT] * len(missing))
        add = OnceStoreOp(Mode.ADD, missing, tokens, flags, WITNESS_TTL_S)
        add.is_fill = True
        add.may_sync_later = True
        yield add

        refused = []  # as when another process has just created them
        for key, token, version in zip(missing, tokens, add.versions, strict=True):
            if version:
                self._note_sighting(key, token)
            else:
                refused.append(key)
        if refused:
            yield from self._look_at(refused)

    def _look_at(self, keys: Sequence[bytes]) -> Procedure[list[bytes]]:
        """Remember the witnesses that exist now, and return the keys of the others."""
        read = GetOp(keys)
        yield read

        missing = []
        for key, token in zip(keys, read.datas, strict=True):
            if token is None:
                missing.append(key)
            else:
                self._note_sighting(key, token)
        return missing

    def _note_sighting(self, key: bytes, token: bytes) -> None:
        earlier = self._sightings.get(key)
        if earlier is None or earlier.token != token:
            self._sightings[key] = _Sighting(token, monotonic())

    def read_older(self, times: Mapping[bytes, float]) -> Procedure[dict[bytes, bytes]]:
        """Return the tokens of the witnesses that have existed since these monotonic times, by key.

        Raises:
            TierclusterError: The store has failed.
        """
        tokens = {}
        for chunk in batched(times, MAX_KEYS_PER_REQUEST, strict=False):
            read = GetOp(chunk, meta=True)
            yield read
            for index, key in enumerate(chunk):
                witness = read.found(index)
                if witness is not None and self._has_existed_since(times[key], key, witness):
                    tokens[key] = witness.data
        return tokens

    def _has_existed_since(self, since: float, key: bytes, witness: Fetched) -> bool:
        sighting = self._sightings.get(key)
        if sighting is not None and sighting.token == witness.data and sighting.seen_at <= since:
            return True

        # The token of an earlier release has no such TTL, so its age is unknown.
        if witness.ttl is None or witness.ttl < WITNESS_TTL_S / 2:
            return False
        elapsed_s = monotonic() - since
        age_s = WITNESS_TTL_S - witness.ttl
        return age_s > elapsed_s * (1 + AGE_ERROR_SHARE) + AGE_ERROR_S
