"""Claims, by which a result is stored only if its key has not changed since the function began.

Before computing, a caller *claims* the key: it notes the version of the key's entry, and if there
is no entry, adds a placeholder that reads as a miss. The result is stored by compare-and-set on
that version. Without a claim, an invalidation could be undone:

1. A caller misses, and its function reads the old price.
2. Another caller changes the price and invalidates the key, which holds nothing yet.
3. The first caller stores the old price, for a whole TTL.

With a claim, step 2 deletes the placeholder and step 3 fails, as it does if the placeholder is lost
in any other way. Callers that miss at the same time share one claim. Claims are the leases of
R. Nishtala et al.: Scaling Memcache at Facebook. NSDI 2013, 3.2.1.

    NONE --fetch, take--> ASKED --our placeholder was stored--> OWN ----store, withdraw--> NONE
                            |----`take` finds an entry--------> SHARED --store-----------> NONE
                            '----anything else----------------> NONE

Usually the read that misses makes the claim (`Claim.fetch`), and `Claim.take` has nothing to do.
Nodes pin a placeholder against eviction, and also the entry that makes its ADD fail.
"""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import suppress
from enum import Enum, auto
from typing import Final, TypeVar

from tiercluster.calls.api import Api
from tiercluster.common.chance import chance
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.store.operations import (
    UNSTORED,
    Attachment,
    DeleteOp,
    GetOp,
    Mode,
    OnceStoreOp,
    Operation,
    PeekOp,
)
from tiercluster.store.steps import Procedure, with_deadline, with_one_timeout
from tiercluster.values.keys import Key
from tiercluster.values.limits import CLAIM_S
from tiercluster.values.serialization import (
    ENVELOPE,
    Large,
    Metadata,
    claim_placeholder,
    is_claim,
    is_manifest,
)

T = TypeVar("T")

INTERRUPTED_S: Final = 0.05  # that an interrupted read may take to remove its claim
CLAIM_TRIES: Final = 3  # to claim a key while others delete it

_FLAGS = bytes((ENVELOPE,))


class _State(Enum):
    NONE = auto()
    ASKED = auto()  # our placeholder may have been stored
    OWN = auto()  # the claimed entry is our placeholder, so we must remove it
    SHARED = auto()  # it is another caller's placeholder, or an earlier result


class Claim:
    """One caller's claim of a key. ``is_exclusive``: the caller holds the single-flight lock, and
    the key has missed under it. ``is_in_bulk``: it is one of many in a `Lockstep`."""

    def __init__(
        self, api: Api, key: Key, *, is_exclusive: bool = False, is_in_bulk: bool = False
    ) -> None:
        self.key = key
        self._api = api
        self._is_exclusive = is_exclusive
        self.is_in_bulk = is_in_bulk
        self._token = chance.getrandbits(63) or 1
        self._state = _State.NONE
        self._version = 0  # of the claimed entry
        self.store_id: Hashable = None  # of the store that has given that version
        self.is_far = False  # whether it has answered over a slow link

    @property
    def encoded_key(self) -> bytes:
        return self._api.space.encode_key(self.key)

    @property
    def is_own(self) -> bool:
        return self._state is _State.OWN

    @property
    def _placeholder(self) -> bytes:
        return claim_placeholder(self._token)

    # --- taking it --------------------------------------------------------------------------------

    def fetch(self, read: GetOp) -> Procedure[dict[int, Metadata]]:
        """`Api.fetch` for a read of the key, which its node is asked to claim if it is absent."""
        read.claim = self._token
        self._state = _State.ASKED
        try:
            return (yield from self._api.fetch(read))
        except (GeneratorExit, TierclusterError):  # a further request would fail, too
            raise
        except BaseException:
            # Only briefly: the caller may have given up because the cluster does not answer.
            yield from with_deadline(monotonic() + INTERRUPTED_S, self.withdraw())
            raise
        finally:
            self._state = _State.NONE
            self._note_answer(read, read.claimed)

    def take(self) -> Procedure[bool]:
        """Claim the key, so that any later invalidation makes `store` fail. False if the cluster
        fails, no tier can store a placeholder, or the key keeps changing between two requests."""
        if self.is_own:
            return True
        self._state = _State.ASKED
        is_taken = yield from self._api.best_effort(with_one_timeout(self._take()), False)
        if not is_taken:
            self._state = _State.NONE
        return is_taken

    def _take(self) -> Procedure[bool]:
        for _ in range(CLAIM_TRIES):
            version = yield from self._put(Mode.ADD)
            if not version:
                version = yield from self._dead_entry() if self._is_exclusive else self._entry()
            if version == UNSTORED:
                return False
            if version:
                self._version = version
                self._state = _State.OWN if self.is_own else _State.SHARED
                return True
        return False

    def _put(self, mode: Mode, expected: int = 0) -> Procedure[int]:
        """Store the placeholder by ADD or CAS. Returns its version, 0 if the condition did not
        hold, or UNSTORED if no tier took it."""
        put = OnceStoreOp(
            mode, (self.encoded_key,), (self._placeholder,), _FLAGS, CLAIM_S, expected
        )
        yield put
        self._note_answer(put, put.versions[0])
        return put.versions[0]

    def _note_answer(self, operation: Operation, version: int) -> None:
        """``version``: that of our placeholder, as `_put` returns it."""
        self.is_far = operation.path.slack_s > 0
        if operation.store_id is not None:
            self.store_id = operation.store_id
        if version not in (0, UNSTORED):
            self._version = version
            self._state = _State.OWN

    def _entry(self) -> Procedure[int]:
        """The version of the key's existing entry, which then serves as the claim, even if the
        entry reads as a miss; 0 if there is no entry. Only the manifest of an evicted result is
        replaced, if it may expire during the computation: its node has given it a day."""
        peek = PeekOp((self.encoded_key,), with_heads=True)
        yield peek
        may_expire = is_manifest(peek.heads[0], peek.flags[0]) and not _is_lasting(peek.ttls[0])
        if may_expire and not (yield from self._api.exists(self.key)):
            return (yield from self._dead_entry())
        return peek.versions[0]

    def _dead_entry(self) -> Procedure[int]:
        """Claim a key whose entry has just read as a miss, such as a result with an
        invalidated tag or an earlier placeholder. Returns a version as `_put` does.

        That entry could expire during a long computation and make our compare-and-set fail, so our
        placeholder replaces it. A recent placeholder is shared instead: its caller may have lost
        only the lock and still be computing, and would then finish before us."""
        read = GetOp((self.encoded_key,), meta=True)
        yield read
        if (found := read.found(0)) is None:
            return 0
        if _is_lasting(found.ttl) and is_claim(found.data, found.flags):
            return found.version
        return (yield from self._put(Mode.CAS, found.version))

    def move_to(self, key: Key) -> Procedure[bool]:
        """Claim another key instead; False if that fails, or the old claim was no longer intact.

        The new claim is made before the old one is checked, so no invalidation falls between."""
        old = DeleteOp((self.encoded_key,), self._version)
        self.key = key
        self._state = _State.NONE
        is_taken = yield from self.take()
        yield old
        return is_taken and old.found[0]

    # --- ending it --------------------------------------------------------------------------------

    def store(
        self, data: bytes | Large, flags: int, ttl_s: float | None, record: Attachment
    ) -> Procedure[bool]:
        """Replace the claimed entry, and store the record with it; False if the key has changed.
        After an error this may be repeated, because it cannot overwrite a newer value."""
        version = yield from self._api.store_encoded_once(
            Mode.CAS, self.encoded_key, data, flags, ttl_s, self._version, record
        )
        self._state = _State.NONE
        return bool(version)

    def withdrawn_on_error(self, procedure: Procedure[T]) -> Procedure[T]:
        """Run a procedure, and `withdraw` if it raises."""
        try:
            return (yield from procedure)
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException:
            yield from self.withdraw()
            raise

    def withdraw(self) -> Procedure[None]:
        """Remove our placeholder if no result has replaced it; otherwise it would stay for CLAIM_S.
        Cluster errors are ignored, so that they cannot hide the function's result or exception."""
        if self._state is _State.NONE:
            return
        with suppress(TierclusterError):  # the claim will expire
            yield from with_one_timeout(self._withdraw())
        self._state = _State.NONE

    def _withdraw(self) -> Procedure[None]:
        """The removal names a version, so a result that another caller has stored stays."""
        keys = (self.encoded_key,)
        if self._state is _State.ASKED:  # the request was interrupted
            yield (peek := PeekOp(keys, with_heads=True))
            if peek.heads[0] == self._placeholder:
                self._version = peek.versions[0]
                self._state = _State.OWN
        if self.is_own and self.is_in_bulk:
            # Make it expire at once. Deletes cannot be merged, as a request names only one version,
            # so a cancelled call would wait a round trip for each item.
            yield OnceStoreOp(Mode.CAS, keys, (self._placeholder,), _FLAGS, 0.0, self._version)
        elif self.is_own:
            yield DeleteOp(keys, self._version)


def _is_lasting(ttl_s: float | None) -> bool:
    """Whether an entry with so much time left can serve as a claim."""
    return ttl_s is None or ttl_s > CLAIM_S / 2
