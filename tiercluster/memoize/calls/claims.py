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

    NONE --fetch, take--> ASKED --our placeholder was stored--> OWN -----store--> STORED or BROKEN
                            |                                    '--withdraw----> NONE
                            |----`take` finds an entry--------> SHARED --store--> STORED or BROKEN
                            '----anything else----------------> NONE

Claims are taken, stored and withdrawn in bulk: those of a batch together, and that of a single call
as a list of one. The read by which a single call misses usually makes its claim (`Claim.fetch`).
Nodes pin a placeholder against eviction, and also the entry that makes its ADD fail.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from contextlib import suppress
from enum import Enum, auto
from typing import Final, NamedTuple, TypeVar

from tiercluster.calls.api import NO_ROOM, Api
from tiercluster.common.chance import chance
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError, Unavailable
from tiercluster.operations.operations import (
    UNSTORED,
    Attachment,
    DeleteOp,
    GetOp,
    Mode,
    OnceStoreOp,
    Operation,
    PeekOp,
)
from tiercluster.operations.steps import Procedure, with_deadline, with_one_timeout
from tiercluster.values.keys import Key
from tiercluster.values.limits import CLAIM_S, MAX_VALUE_BYTES
from tiercluster.values.result_keys import variant_keys
from tiercluster.values.serialization import (
    ENVELOPE,
    Large,
    Metadata,
    claim_placeholder,
    is_claim,
    is_manifest,
)

T = TypeVar("T")

INTERRUPTED_S: Final = 0.05  # how long an interrupted read may take to remove its claim
CLAIM_TRIES: Final = 3  # attempts to claim a key that others keep deleting
MAX_BULK_KEYS: Final = 512  # keys in one operation, which has to end within one timeout
MAX_ATTACHED_BYTES: Final = 2**18  # no records are added beyond this, as they travel in the header

_FLAGS = bytes((ENVELOPE,))


class State(Enum):
    """The state of a claim; see the diagram in the module's docstring."""

    NONE = auto()
    ASKED = auto()  # our placeholder may have been stored
    OWN = auto()  # the claimed entry is our placeholder, so we must remove it
    SHARED = auto()  # it is another caller's placeholder, or an earlier result
    STORED = auto()  # our result has replaced the claimed entry
    BROKEN = auto()  # our result was refused, because the key had changed


_TAKEN = (State.OWN, State.SHARED)


class Claim:
    """One caller's claim of a key. Only this module changes its attributes.

    Attributes:
        token: Tells our placeholder from those of other callers.
        version: The version of the claimed entry.
        store_id: The identity of the store that has given that version.
        has_failed: Whether the read of `fetch` has failed.
        is_contended: Whether the shared entry is the placeholder of another caller.
    """

    state = State.NONE
    version = 0
    store_id: Hashable = None
    has_failed = False
    is_contended = False

    def __init__(self, api: Api, key: Key) -> None:
        self._api = api
        self.key = key
        self.encoded_key = api.space.encode_key(key)
        self.token = chance.getrandbits(63) or 1

    @property
    def is_own(self) -> bool:
        return self.state is State.OWN

    @property
    def is_taken(self) -> bool:
        """Whether a result may be stored under this claim."""
        return self.state in _TAKEN

    def fetch(self, read: GetOp) -> Procedure[dict[int, Metadata]]:
        """Read the key like `Api.fetch`, and reserve it with a placeholder in the same request.

        The store adds the placeholder only if it has no entry for the call, under this key or under
        a variant (the same key with another last digit).
        """
        read.claim = self.token
        self.state = State.ASKED
        try:
            return (yield from self._api.fetch(read))
        except (GeneratorExit, TierclusterError):  # a further request would fail, too
            self.has_failed = True
            raise
        except BaseException:
            # Only briefly: the caller may have given up because the cluster does not answer.
            yield from with_deadline(monotonic() + INTERRUPTED_S, withdraw([self]))
            raise
        finally:
            self.state = State.NONE
            if read.claimed:
                _note_placeholders([self], read, [read.claimed])

    def move_to(self, key: Key, *, is_exclusive: bool) -> Procedure[bool]:
        """Claim another key instead; False if that fails, or the old claim was no longer intact.

        The new claim is made before the old one is checked, so no invalidation falls between.
        """
        old = DeleteOp((self.encoded_key,), self.version)
        self.key = key
        self.encoded_key = self._api.space.encode_key(key)
        self.state = State.NONE
        yield from take(self._api, [self], is_exclusive=is_exclusive)
        yield old
        return self.is_taken and old.found[0]


def in_portions(items: Sequence[T]) -> list[Sequence[T]]:
    """Split items into slices of at most `MAX_BULK_KEYS`, the limit of one bulk operation."""
    return [items[at : at + MAX_BULK_KEYS] for at in range(0, len(items), MAX_BULK_KEYS)]


def _having(state: State, claims: Sequence[Claim]) -> list[Claim]:
    return [claim for claim in claims if claim.state is state]


def _set_state(state: State, claims: Sequence[Claim]) -> None:
    for claim in claims:
        claim.state = state


def _keys_of(claims: Sequence[Claim]) -> list[bytes]:
    return [claim.encoded_key for claim in claims]


# --- taking claims --------------------------------------------------------------------------------


def take(api: Api, claims: Sequence[Claim], *, is_exclusive: bool = False) -> Procedure[None]:
    """Claim the keys, so that any later invalidation makes `store` fail.

    A claim is not taken if the store fails, has no room for a placeholder, or the key keeps
    changing between two requests.

    Args:
        api: The client's operations.
        claims: The claims, whose states are updated.
        is_exclusive: The caller holds the single-flight lock, and the key has missed under that
            lock.
    """
    for portion in in_portions(_having(State.NONE, claims)):
        _set_state(State.ASKED, portion)
        yield from api.best_effort(with_one_timeout(_take(api, portion, is_exclusive)), None)
        _set_state(State.NONE, _having(State.ASKED, portion))


def _take(api: Api, claims: Sequence[Claim], is_exclusive: bool) -> Procedure[None]:
    claim_entries = _claim_dead_entries if is_exclusive else _share_entries
    for _ in range(CLAIM_TRIES):
        if claims := _having(State.ASKED, claims):
            yield from _put(Mode.ADD, claims)
        if claims := _having(State.ASKED, claims):
            yield from claim_entries(api, claims)


def take_spares(api: Api, spares: Sequence[Claim]) -> Procedure[None]:
    """Reserve an unused alternative key for each of these claims, ignoring cluster errors.

    The alternatives are the key's variants, which differ only in the last digit. Each claim is
    updated to refer to its new key.
    """
    for portion in in_portions(spares):
        with suppress(TierclusterError):
            yield from with_one_timeout(_take_spares(api, portion))


def _take_spares(api: Api, spares: Sequence[Claim]) -> Procedure[None]:
    for _ in range(CLAIM_TRIES):
        yield (peek := PeekOp([key for own in _keys_of(spares) for key in variant_keys(own)]))
        versions = dict(zip(peek.keys, peek.versions, strict=True))
        for spare in spares:
            if free := [key for key in variant_keys(spare.encoded_key) if not versions[key]]:
                spare.encoded_key = free[0]
                spare.key = api.space.text(free[0])
                spare.state = State.ASKED
        if asked := _having(State.ASKED, spares):
            yield from _put(Mode.ADD, asked)
        if not (spares := _having(State.ASKED, spares)):
            return
        _set_state(State.NONE, spares)


def intact(claims: Sequence[Claim]) -> Procedure[set[Claim]]:
    """Return the claims whose entries are still unchanged."""
    found = set[Claim]()
    for portion in in_portions(claims):
        yield (peek := PeekOp(_keys_of(portion)))
        pairs = zip(portion, peek.versions, strict=True)
        found.update(claim for claim, version in pairs if claim.version == version)
    return found


def _write_of_placeholders(mode: Mode, claims: Sequence[Claim], ttl_s: float) -> OnceStoreOp:
    placeholders = [claim_placeholder(claim.token) for claim in claims]
    write = OnceStoreOp(mode, _keys_of(claims), placeholders, _FLAGS * len(claims), ttl_s)
    write.each_expected = [claim.version for claim in claims]
    write.is_fill = True
    return write


def _put(mode: Mode, claims: Sequence[Claim]) -> Procedure[None]:
    """Write the placeholders that reserve these keys, by add or compare-and-set (``mode``).

    A claim whose conditional write is refused stays in the state ASKED.
    """
    put = _write_of_placeholders(mode, claims, CLAIM_S)
    try:
        yield put
    finally:  # one owner's failure does not undo what the others have acknowledged
        _note_placeholders(claims, put, put.versions)


def _note_placeholders(claims: Sequence[Claim], answer: Operation, versions: Sequence[int]) -> None:
    """Note each placeholder's version: 0 if it was refused, UNSTORED if there was no room."""
    for claim, version in zip(claims, versions, strict=True):
        claim.store_id = answer.store_id
        if version == UNSTORED:
            claim.state = State.NONE
        elif version:
            claim.version = version
            claim.state = State.OWN


def _share_entries(api: Api, claims: Sequence[Claim]) -> Procedure[None]:
    """Record the version of each key's existing entry, for a later compare-and-set of the result.

    The entry is kept even if it reads as a miss. The exception is the manifest (list of parts) of
    an evicted large result, which its node keeps for only a day. If that may expire during the
    computation, a placeholder replaces it.
    """
    yield (peek := PeekOp(_keys_of(claims), with_heads=True))
    evicted = []
    for at, claim in enumerate(claims):
        may_expire = is_manifest(peek.heads[at], peek.flags[at]) and not _is_lasting(peek.ttls[at])
        if may_expire and not (yield from api.exists(claim.key)):
            evicted.append(claim)
        elif peek.versions[at]:
            claim.version = peek.versions[at]
            claim.is_contended = is_claim(peek.heads[at], peek.flags[at])
            claim.state = State.SHARED
    if evicted:
        yield from _claim_dead_entries(api, evicted)


def _claim_dead_entries(api: Api, claims: Sequence[Claim]) -> Procedure[None]:
    """Claim keys whose entries have just read as misses, such as results with an invalidated tag.

    If such an entry could expire during a long computation and make our compare-and-set fail, our
    placeholder replaces it. Any other is shared: a result may be readable for other clients, and a
    placeholder's caller may have lost only the lock, and would then finish before us.
    """
    yield (read := GetOp(_keys_of(claims), meta=True))
    replaced = []
    for at, claim in enumerate(claims):
        if (found := read.found(at)) is None:
            continue
        claim.version = found.version
        outlasts_claim = found.ttl is None or found.ttl >= CLAIM_S
        if outlasts_claim or (_is_lasting(found.ttl) and is_claim(found.data, found.flags)):
            claim.state = State.SHARED
        else:
            replaced.append(claim)
    if replaced:
        yield from _put(Mode.CAS, replaced)


def _is_lasting(ttl_s: float | None) -> bool:
    """Return whether an entry with this remaining TTL can be expected to outlast a computation.

    If it expired earlier, the compare-and-set that stores the result would fail.
    """
    return ttl_s is None or ttl_s > CLAIM_S / 2


# --- storing results ------------------------------------------------------------------------------


class Entry(NamedTuple):
    """An encoded result to store under a claim, and its record for the catalog."""

    claim: Claim
    data: bytes | Large
    flags: int
    record: Attachment


def in_requests(entries: Sequence[Entry]) -> Iterator[list[int]]:
    """Yield the positions of the entries for each call of `store`. Large ones go last, alone."""
    large = []
    request: list[int] = []
    size_bytes = attached_bytes = 0
    for at, (_, data, _, record) in enumerate(entries):
        if isinstance(data, Large):
            large.append([at])
            continue
        request.append(at)
        size_bytes += len(data)
        attached_bytes += len(record.value)
        is_full = size_bytes >= MAX_VALUE_BYTES or attached_bytes >= MAX_ATTACHED_BYTES
        if is_full or len(request) == MAX_BULK_KEYS:
            yield request
            request = []
            size_bytes = attached_bytes = 0
    if request:
        yield request
    yield from large


def store(
    api: Api, entries: Sequence[Entry], ttl_s: float | None, cost_s: float = 0.0
) -> Procedure[None]:
    """Store the entries of one request, which leaves each claim STORED or BROKEN.

    After an error, this may be repeated for the claims that are still taken, because it cannot
    overwrite a newer value.

    Args:
        api: The client's operations.
        entries: One group from `in_requests`.
        ttl_s: The TTL of the results.
        cost_s: The time that each result took to compute.

    Raises:
        Unavailable: The store has no room, or cannot be reached.
    """
    claim, data, flags, record = entries[0]
    if isinstance(data, Large):
        version = yield from api.store_large_once(
            Mode.CAS, claim.encoded_key, data, flags, ttl_s, claim.version, record
        )
        claim.state = State.STORED if version else State.BROKEN
        return
    claims, datas, each_flags, records = zip(*entries, strict=True)
    write = OnceStoreOp(Mode.CAS, _keys_of(claims), datas, bytes(each_flags), ttl_s)
    write.each_expected = [claim.version for claim in claims]
    write.attachments = records
    write.cost_s = cost_s
    write.is_fill = True
    is_answered = False
    try:
        yield write
        is_answered = True
    finally:  # as in `_put`
        for claim, version in zip(claims, write.versions, strict=True):
            if version not in (0, UNSTORED):
                claim.state = State.STORED
            elif is_answered and not version:
                claim.state = State.BROKEN
    if UNSTORED in write.versions:
        raise Unavailable(NO_ROOM)


# --- withdrawing claims ---------------------------------------------------------------------------


def withdrawn_on_error(claims: Sequence[Claim], procedure: Procedure[T]) -> Procedure[T]:
    """Run a procedure, and `withdraw` if it raises."""
    try:
        return (yield from procedure)
    except GeneratorExit:  # no further steps will be run
        raise
    except BaseException:
        yield from withdraw(claims)
        raise


def withdraw(claims: Sequence[Claim]) -> Procedure[None]:
    """Remove our placeholders that no result has replaced; otherwise they would stay for CLAIM_S.

    The store's errors are ignored, so that they cannot hide the function's result or exception.
    """
    ours = (State.ASKED, State.OWN)
    for portion in in_portions([claim for claim in claims if claim.state in ours]):
        with suppress(TierclusterError):  # the claims will expire
            yield from with_one_timeout(_withdraw(portion))
        _set_state(State.NONE, portion)


def _withdraw(claims: Sequence[Claim]) -> Procedure[None]:
    """Remove the placeholders by their versions, so that the results of other callers stay."""
    if interrupted := _having(State.ASKED, claims):
        yield (peek := PeekOp(_keys_of(interrupted), with_heads=True))
        for claim, head, version in zip(interrupted, peek.heads, peek.versions, strict=True):
            if head == claim_placeholder(claim.token):
                claim.version = version
                claim.state = State.OWN
    if own := _having(State.OWN, claims):
        # Make them expire at once. A delete names only one version, and is a change of the key, for
        # which a node gives up the ledger of a failing disk.
        yield _write_of_placeholders(Mode.CAS, own, 0.0)
