"""A result is stored only if its key has not changed since before it was computed.

    claim: the version of the key's entry; if there is none, add one that reads as absent
      --> compute --> compare-and-set on that version

Otherwise an invalidation could be undone:

1. A caller misses, and its function reads the old price.
2. Another changes the price and invalidates the key, which holds nothing yet.
3. The first stores the old price, for a whole TTL.

Now step 2 deletes the claim, and step 3 fails. So does it if the claim is lost in any other way.
These are the leases of R. Nishtala et al.: Scaling Memcache at Facebook. NSDI 2013, 3.2.1.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

from tiercluster.cluster.envelopes import TOKEN_BYTES, Notes, seal
from tiercluster.cluster.errors import TierclusterError
from tiercluster.cluster.serialization import RAW
from tiercluster.cluster.session.operations import DeleteOp, GetOp, OnceStoreOp, PeekOp
from tiercluster.cluster.wire import UNSTORED, Mode

from .making import MAX_MAKER_LOCK_S, Making
from .steps import Make, Script, by

CLAIM_S = MAX_MAKER_LOCK_S  # a result that takes longer is not stored
ATTEMPTS = 3  # to claim a key while others delete it
_NO_TAG = bytes(16)  # it never has a token, so no read returns an entry that names it
_NOT_CACHED = "the value was returned but not cached"


class ClaimedMaking(Making):
    """Makes a value under a claim. Callers that miss at the same time share one."""

    _version = 0  # of the claimed entry
    _is_ours = False  # whether we added that entry

    def value(self) -> Script[Any]:
        api = self.api
        mark, flags = seal(b"", RAW, Notes(((_NO_TAG, os.urandom(TOKEN_BYTES)),)))
        try:
            claim = by(api.end_of_call(), self._claim(mark, flags))
            if not (yield from api.spared(claim, False, _NOT_CACHED)):
                return (yield Make(self._make))
            value = yield from super().value()
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException:
            yield from self._withdraw(mark)
            raise
        if self._is_ours and not (self.is_kept or self.is_overtaken):
            yield from self._withdraw(mark)
        return value

    def _claim(self, mark: bytes, flags: int) -> Script[bool]:
        for _ in range(ATTEMPTS):
            add = OnceStoreOp(Mode.ADD, (self.wire,), (mark,), bytes((flags,)), CLAIM_S)
            yield add
            if add.versions[0] == UNSTORED:
                return False
            self._version, self._is_ours = add.versions[0], add.versions[0] != 0
            if not self._is_ours:
                peek = PeekOp((self.wire,))
                yield peek
                self._version = peek.versions[0]
            if self._version:
                return True
        return False

    def _keep(self, value: Any, notes: Notes) -> Script[bool]:
        store = self.api.store_once(Mode.CAS, self._key, value, self._ttl, self._version, notes)
        version = yield from self.api.spared(store, None, _NOT_CACHED)
        self.is_overtaken = version == 0
        return bool(version)

    def _withdraw(self, mark: bytes) -> Script[None]:
        with suppress(TierclusterError):  # the claim will expire
            yield from by(self.api.end_of_call(), self._delete(mark))

    def _delete(self, mark: bytes) -> Script[None]:
        if not self._version:  # interrupted before the answer came
            read = GetOp((self.wire,), meta=True)
            yield read
            found = read.found(0)
            if found is not None and found.data == mark:
                self._version, self._is_ours = found.version, True
        if self._is_ours:
            yield DeleteOp((self.wire,), self._version)
