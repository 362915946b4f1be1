"""Reserves (claims) a key before its value is computed, so that no invalidation is undone.

To *claim* a key is to note the version of its entry, so that the result can be stored by
compare-and-set. A missing key first gets a *claim entry*.

A claim entry reads as a miss, and holds a random *token*. Without a claim, an invalidation could
be undone:

1. A caller misses, and its function reads the old price.
2. Another caller changes the price and invalidates the key, which holds nothing yet.
3. The first caller stores the old price, for a whole TTL.

With a claim, step 2 deletes the claim entry and step 3 fails, as it does if that entry is lost in
any other way. Callers that miss at the same time share one claim entry. Claims are the leases of
R. Nishtala et al.: Scaling Memcache at Facebook. NSDI 2013, 3.2.1.

    UNCLAIMED --fetch, take--> REQUESTED --our claim entry was stored--> OWNED
                                   |-----`take` finds an entry---------> SHARED
                                   '-----anything else-----------------> UNCLAIMED

    OWNED or SHARED --store--> STORED or REJECTED
    OWNED --withdraw--> UNCLAIMED

Claims are taken, stored and withdrawn in bulk: those of a batch together, and that of a single call
as a list of one. The read by which a single call misses usually makes its claim (`Claim.fetch`),
and quick batches take theirs several batches ahead (`EarlyClaims`).
Nodes pin a claim entry against eviction, and also the entry that makes its ADD fail.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import Enum, auto
from itertools import accumulate
from typing import Final, NamedTuple

from tiercluster.common.chance import chance
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.operations.operations import (
    UNSTORED,
    Attachment,
    DeleteOp,
    FillOp,
    GetOp,
    Mode,
    OnceStoreOp,
    Operation,
    PeekOp,
)
from tiercluster.operations.steps import Procedure, Suspend, with_deadline, with_one_timeout
from tiercluster.procedures.api import Api
from tiercluster.procedures.failures import no_room_error
from tiercluster.values.encodings import ENVELOPE
from tiercluster.values.envelopes import Large, Metadata, encode_claim, is_claim, is_manifest
from tiercluster.values.keys import Key
from tiercluster.values.limits import CLAIM_S, MAX_VALUE_BYTES
from tiercluster.values.result_keys import variant_keys

INTERRUPTED_S: Final = 0.05  # how long an interrupted read may take to remove its claim
CLAIM_TRIES: Final = 3  # attempts to claim a key that others keep deleting
MAX_BULK_KEYS: Final = 1000  # keys in one operation, which has to end within one timeout
MAX_ATTACHED_BYTES: Final = 2**18  # no records are added beyond this, as they travel in the header

_FLAGS = bytes((ENVELOPE,))


class State(Enum):
    """The state of a claim; see the diagram in the module's docstring."""

    UNCLAIMED = auto()
    REQUESTED = auto()  # our claim entry may have been stored
    OWNED = auto()  # the key holds our claim entry, so we must remove it
    SHARED = auto()  # it holds another caller's claim entry, or an earlier result
    STORED = auto()  # our result has replaced the claimed entry
    REJECTED = auto()  # our result was refused, because the key had changed


_TAKEN = (State.OWNED, State.SHARED)
_ENDED = (State.STORED, State.REJECTED)
_MAY_HAVE_CLAIM_ENTRY = (State.REQUESTED, State.OWNED)


class Claim:
    """One caller's claim of a key. Only this module changes its attributes.

    Attributes:
        token: Tells our claim entry from those of other callers.
        version: The version of the claimed entry.
        answer: The request whose answer has given that version.
        failure: The error that has kept `take` from taking the claim, if any.
        has_failed: Whether the read of `fetch` has failed.
        is_contended: Whether the shared entry is the claim entry of another caller.
    """

    state = State.UNCLAIMED
    version = 0
    answer: Operation | None = None
    failure: TierclusterError | None = None
    has_failed = False
    is_contended = False

    def __init__(
        self, api: Api, key: Key, encoded_key: bytes | None = None, token: int | None = None
    ) -> None:
        self._api = api
        self.key = key
        self.encoded_key = encoded_key or api.space.encode_key(key)
        self.token = token or _new_token()

    @property
    def is_owned(self) -> bool:
        """Whether the key holds our own claim entry."""
        return self.state is State.OWNED

    @property
    def is_taken(self) -> bool:
        """Whether a result may be stored under this claim."""
        return self.state in _TAKEN

    @property
    def has_ended(self) -> bool:
        """Whether our result has been stored or refused."""
        return self.state in _ENDED

    def end_like(self, successor: Claim) -> None:
        """Take over the outcome of a later claim of the same key."""
        self.state = successor.state

    def fetch(self, read: GetOp) -> Procedure[dict[int, Metadata]]:
        """Read the key. On a miss, claim it in the same request, which saves a round trip.

        If the call has no result at all, the store puts a claim entry under the key, and returns
        its version. Our result will later replace that claim entry by compare-and-set.
        """
        read.claim = self.token  # a random number that marks the claim as ours
        self.state = State.REQUESTED
        try:
            return (yield from self._api.fetch(read))
        except GeneratorExit, TierclusterError:
            # We cannot reach the store to remove the claim entry, so it is left to expire.
            self.has_failed = True
            raise
        except BaseException:
            # The user may have pressed Ctrl-C because the cluster hangs, so try only briefly.
            yield from with_deadline(monotonic() + INTERRUPTED_S, withdraw([self]))
            raise
        finally:
            # However the read has ended, ``read.claimed`` has a version if the store has added our
            # claim entry. The state then becomes OWNED.
            self.state = State.UNCLAIMED
            claimed_version = read.claimed
            if claimed_version:
                _record_claimed_versions([self], read, [claimed_version])

    def move_to(self, key: Key, *, is_exclusive: bool) -> Procedure[bool]:
        """Claim another key instead of the current one, and return whether that succeeded.

        It fails if the old key has been invalidated since it was claimed. The new key is claimed
        before the old one is checked, so that no invalidation can slip in between.
        """
        delete_old_if_unchanged = DeleteOp((self.encoded_key,), self.version)

        self.key = key
        self.encoded_key = self._api.space.encode_key(key)
        self.state = State.UNCLAIMED
        yield from take(self._api, [self], is_exclusive=is_exclusive)

        yield delete_old_if_unchanged
        return self.is_taken and delete_old_if_unchanged.found[0]


def new_claims(api: Api, keys: Sequence[Key]) -> list[Claim]:
    """Return a claim for each key, none of which is taken yet. They can all have the same token."""
    token = _new_token()
    encoded_keys = api.space.encode_keys(keys)
    return [
        Claim(api, key, encoded_key, token)
        for key, encoded_key in zip(keys, encoded_keys, strict=True)
    ]


def _new_token() -> int:
    return chance.getrandbits(63) or 1


def in_chunks[T](items: Sequence[T]) -> list[Sequence[T]]:
    """Split items into slices of at most `MAX_BULK_KEYS`, the limit of one bulk operation."""
    return [items[start : start + MAX_BULK_KEYS] for start in range(0, len(items), MAX_BULK_KEYS)]


def _in_state(state: State, claims: Sequence[Claim]) -> list[Claim]:
    return [claim for claim in claims if claim.state is state]


def _set_state(state: State, claims: Sequence[Claim]) -> None:
    for claim in claims:
        claim.state = state


def reject(claims: Sequence[Claim]) -> None:
    """End claims whose results are not going to be stored."""
    _set_state(State.REJECTED, claims)


def reopen(claims: Sequence[Claim]) -> None:
    """Let the results of rejected claims be written again, with the same expected versions."""
    _set_state(State.SHARED, _in_state(State.REJECTED, claims))


def _keys_of(claims: Sequence[Claim]) -> list[bytes]:
    return [claim.encoded_key for claim in claims]


# --- taking claims --------------------------------------------------------------------------------


def take(api: Api, claims: Sequence[Claim], *, is_exclusive: bool = False) -> Procedure[None]:
    """Claim the keys, so that any later invalidation makes `store` fail.

    A claim is not taken if the store fails, has no room for it, or the key keeps
    changing between two requests.

    Args:
        api: The client's operations.
        claims: The claims, whose states are updated.
        is_exclusive: The caller holds the single-flight lock, and the key has missed under that
            lock.
    """
    for chunk in in_chunks(_in_state(State.UNCLAIMED, claims)):
        taking = take_or_raise(api, chunk, is_exclusive=is_exclusive)
        yield from api.errors.best_effort(taking, fallback=None)


def take_or_raise(
    api: Api, claims: Sequence[Claim], *, is_exclusive: bool = False
) -> Procedure[None]:
    """Do the work of `take` for up to `MAX_BULK_KEYS` unclaimed keys, and raise any failure."""
    _set_state(State.REQUESTED, claims)
    try:
        yield from with_one_timeout(_take_requested(api, claims, is_exclusive=is_exclusive))
    except TierclusterError as error:
        for claim in _in_state(State.REQUESTED, claims):
            claim.state = State.UNCLAIMED
            claim.failure = error
        raise
    _set_state(State.UNCLAIMED, _in_state(State.REQUESTED, claims))


def _take_requested(api: Api, claims: Sequence[Claim], *, is_exclusive: bool) -> Procedure[None]:
    """Reserve (claim) keys before their results are computed, by noting each entry's version.

    A result is later stored by compare-and-set on that version. So the store fails if the key has
    been invalidated meanwhile.

    Args:
        api: The client's operations.
        claims: Only REQUESTED claims are taken. Each becomes OWNED or SHARED if that succeeds.
        is_exclusive: Whether the caller holds the keys' lock, and has missed while holding it.
    """
    # An entry may be deleted between the two steps, so they may have to be repeated.
    for _ in range(CLAIM_TRIES):
        pending = _in_state(State.REQUESTED, claims)
        if not pending:
            return

        with_existing_entry = yield from _claim_empty_keys(pending)
        if not with_existing_entry:
            return

        if is_exclusive:
            # We have read these keys under the lock, and missed. So their entries are unusable.
            yield from _claim_unusable_entries(with_existing_entry)
        else:
            yield from _claim_existing_entries(api, with_existing_entry)


def _claim_empty_keys(
    claims: Sequence[Claim], *, may_suspend: bool = False
) -> Procedure[list[Claim]]:
    """Add a claim entry under each key that is empty, and return the claims of the other keys."""
    yield from _write_claim_entries(Mode.ADD, claims, may_suspend=may_suspend)
    return _in_state(State.REQUESTED, claims)


class EarlyClaims:
    """Claims for batches that have yet to run, so that one request serves several batches.

    An early claim is as safe as any: an invalidation before the run merely wins, too.

    Attributes:
        unused: The claims that no batch has been given yet.
    """

    def __init__(self, api: Api) -> None:
        self._api = api
        self.unused: list[Claim] = []

    def take(self, keys: Sequence[Key]) -> Procedure[None]:
        """Claim up to `MAX_BULK_KEYS` further keys, which the batches will ask for in this order.

        If there are unused claims, the procedure may be suspended while their batch runs. It must
        be finished before any of the new claims is handed over or withdrawn. A claim that it fails
        to take is left to its batch.
        """
        may_suspend = bool(self.unused)
        claims = new_claims(self._api, keys)
        self.unused += claims

        _set_state(State.REQUESTED, claims)
        taking = self._take_requested(claims, may_suspend=may_suspend)
        yield from self._api.errors.best_effort(taking, fallback=None)
        _set_state(State.UNCLAIMED, _in_state(State.REQUESTED, claims))

    def _take_requested(self, claims: Sequence[Claim], *, may_suspend: bool) -> Procedure[None]:
        # The two steps must not share one timeout, because a slow batch may run between them.
        with_existing_entry = yield from _claim_empty_keys(claims, may_suspend=may_suspend)
        if with_existing_entry:
            yield from _claim_existing_entries(self._api, with_existing_entry)

    def hand_over(self, keys: Sequence[Key]) -> list[Claim]:
        """Return a claim for each key of the next batch, and remove those claims from `unused`.

        `unused` is in the order of the items, so it begins with the claims for this batch. But if
        an input has changed since they were taken, some items now have other keys. Such an item
        gets a new claim, which the batch has to take itself.
        """
        if not self.unused:
            return new_claims(self._api, keys)

        batch_size = len(keys)
        early_claims = self.unused[:batch_size]
        are_keys_unchanged = [claim.key for claim in early_claims] == keys
        if are_keys_unchanged:
            del self.unused[:batch_size]
            return early_claims

        unmatched_by_key = {claim.key: claim for claim in early_claims}
        batch_claims = []
        for key in keys:
            if key in unmatched_by_key:
                batch_claims.append(unmatched_by_key.pop(key))
            else:
                batch_claims.append(Claim(self._api, key))

        # The claims of the outdated keys remain in `unused`, so that `withdraw` releases them.
        self.unused[:batch_size] = unmatched_by_key.values()
        return batch_claims

    def withdraw(self) -> Procedure[None]:
        yield from withdraw(self.unused)
        self.unused.clear()


def take_free_variants(api: Api, claims: Sequence[Claim]) -> Procedure[None]:
    """Move each claim to an unused variant of its key, and take it. Cluster errors are ignored."""
    for chunk in in_chunks(claims):
        with suppress(TierclusterError):
            yield from with_one_timeout(_take_free_variants(api, chunk))


def _take_free_variants(api: Api, claims: Sequence[Claim]) -> Procedure[None]:
    """Move each claim to an unused variant of its key, and store a claim entry there.

    A claim ends as OWNED, or as UNCLAIMED if it gets no variant.
    """
    remaining = claims
    for _ in range(CLAIM_TRIES):
        yield from _choose_free_variants(api, remaining)
        with_free_key = _in_state(State.REQUESTED, remaining)
        if not with_free_key:
            return

        # Another caller may have taken some of the chosen keys meanwhile. Try those claims again.
        remaining = yield from _claim_empty_keys(with_free_key)
        if not remaining:
            return
        _set_state(State.UNCLAIMED, remaining)


def _choose_free_variants(api: Api, claims: Sequence[Claim]) -> Procedure[None]:
    """Point each claim at the first unused key of its call, if any, and make it REQUESTED."""
    peek = PeekOp([key for claim in claims for key in variant_keys(claim.encoded_key)])
    yield peek
    used_keys = {key for key, version in zip(peek.keys, peek.versions, strict=True) if version}

    for claim in claims:
        free_keys = [key for key in variant_keys(claim.encoded_key) if key not in used_keys]
        if free_keys:
            claim.encoded_key = free_keys[0]
            claim.key = api.space.text(free_keys[0])
            claim.state = State.REQUESTED


def find_intact(claims: Sequence[Claim]) -> Procedure[set[Claim]]:
    """Return the claims whose entries are still unchanged."""
    intact = set[Claim]()
    for chunk in in_chunks(claims):
        peek = PeekOp(_keys_of(chunk))
        yield peek
        for claim, current_version in zip(chunk, peek.versions, strict=True):
            if claim.version == current_version:
                intact.add(claim)
    return intact


def _build_claim_write(mode: Mode, claims: Sequence[Claim], ttl_s: float) -> OnceStoreOp:
    tokens = [claim.token for claim in claims]
    entry_by_token = {token: encode_claim(token) for token in set(tokens)}  # mostly just one
    claim_entries = [entry_by_token[token] for token in tokens]
    write = OnceStoreOp(mode, _keys_of(claims), claim_entries, _FLAGS * len(claims), ttl_s)
    write.each_expected = [claim.version for claim in claims]
    write.is_fill = True
    return write


def _write_claim_entries(
    mode: Mode, claims: Sequence[Claim], *, may_suspend: bool = False
) -> Procedure[None]:
    """Write a claim entry under each key, by add or compare-and-set (``mode``).

    A claim whose conditional write is refused stays in the state REQUESTED.
    """
    write = _build_claim_write(mode, claims, CLAIM_S)
    write.may_return_early = may_suspend
    try:
        yield from _carry_out(write)
    finally:  # one node's failure does not undo what the others have acknowledged
        _record_claimed_versions(claims, write, write.versions)


def _carry_out(write: Operation) -> Procedure[None]:
    """Carry out a write. If it returns early, let the caller compute before its reply is read."""
    yield write
    if write.in_flight is not None:
        yield Suspend(0.0)
        yield write  # Yielding the same write again reads the reply.


def _record_claimed_versions(
    claims: Sequence[Claim], operation: Operation, versions: Sequence[int]
) -> None:
    """Update claims from their stored versions: 0 if refused, UNSTORED for lack of room."""
    owned = State.OWNED  # Hot path: looking up a member of an enum is slow.
    for claim, version in zip(claims, versions, strict=True):
        claim.answer = operation
        if version == UNSTORED:
            claim.state = State.UNCLAIMED
        elif version:
            claim.version = version
            claim.state = owned


def _claim_existing_entries(api: Api, claims: Sequence[Claim]) -> Procedure[None]:
    """Claim keys that already have an entry, by remembering the version of that entry.

    The entry is either an earlier result, or the claim entry of another caller that is computing.
    Our result will replace it by compare-and-set on that version.
    """
    peek = PeekOp(_keys_of(claims), with_heads=True)  # reads the headers, but not the values
    yield peek

    damaged = []
    for index, claim in enumerate(claims):
        is_damaged = yield from _is_expiring_with_lost_parts(api, claim.key, peek, index)
        if is_damaged:
            damaged.append(claim)
            continue

        version = peek.versions[index]
        if version == 0:  # The entry has been deleted, so the claim stays REQUESTED.
            continue

        claim.version = version
        claim.state = State.SHARED  # the claim relies on an entry that is not ours
        is_another_caller_computing = is_claim(peek.heads[index], peek.flags[index])
        claim.is_contended = is_another_caller_computing

    # Replace the damaged entries with claim entries, which last until we have finished.
    if damaged:
        yield from _claim_unusable_entries(damaged)


def _is_expiring_with_lost_parts(api: Api, key: Key, peek: PeekOp, index: int) -> Procedure[bool]:
    """Return whether a peeked entry is the remnant of a large result, and will soon expire.

    The entry of a large result is only a manifest, which lists its parts. It outlives evicted parts
    for a while. If it expired while we compute, our compare-and-set on its version would fail.
    """
    is_large_result = is_manifest(peek.heads[index], peek.flags[index])
    if not is_large_result or _outlasts_computation(peek.ttls[index]):
        return False

    has_all_parts = yield from api.exists(key)
    return not has_all_parts


def _claim_unusable_entries(claims: Sequence[Claim]) -> Procedure[None]:
    """Claim keys that hold an entry which we cannot use, such as one with an invalidated tag.

    Our result will replace that entry by compare-and-set, which fails if the entry has expired by
    then. So an entry that expires soon is replaced now, with a claim entry that lasts long enough.
    Any other entry is left alone, because other clients may still be able to use it.
    """
    read = GetOp(_keys_of(claims), meta=True)
    yield read

    expiring_soon = []
    for index, claim in enumerate(claims):
        entry = read.found(index)
        if entry is None:  # deleted meanwhile; the caller tries again
            continue

        claim.version = entry.version
        if is_claim(entry.data, entry.flags):
            # Another caller is computing, and began before us. Replacing its claim entry would stop
            # it from storing its result, so less time is enough here.
            lasts_long_enough = _outlasts_computation(entry.ttl)
        else:
            lasts_long_enough = entry.ttl is None or entry.ttl >= CLAIM_S

        if lasts_long_enough:
            claim.state = State.SHARED  # knowing the entry's version is all that we need
        else:
            expiring_soon.append(claim)

    if expiring_soon:
        yield from _write_claim_entries(Mode.CAS, expiring_soon)


def _outlasts_computation(ttl_s: float | None) -> bool:
    """Return whether an entry with this remaining TTL can be expected to outlast a computation."""
    return ttl_s is None or ttl_s > CLAIM_S / 2


# --- storing results ------------------------------------------------------------------------------


class Entry(NamedTuple):
    """An encoded result to store under a claim, and its record for the catalog if it gets one."""

    claim: Claim
    data: bytes | Large
    flags: int
    record: Attachment | None


def group_into_requests(entries: Sequence[Entry]) -> Iterator[list[int]]:
    """Split entries into groups that each fit into one request, and yield their indexes.

    An entry may come with a record, which describes the result in listings. In one request, either
    all entries have a record or none has. Each large entry gets a request of its own.
    """
    if len(entries) == 1:  # as for any call that is not batched
        yield [0]
        return

    with_record = []
    without_record = []
    large = []
    for index, entry in enumerate(entries):
        if isinstance(entry.data, Large):
            large.append(index)
        elif entry.record is None:
            without_record.append(index)
        else:
            with_record.append(index)

    # Entries with records go first. If we are interrupted, listings can then still tell which
    # function the stored results belong to.
    yield from _split_by_size(entries, with_record)
    yield from _split_by_size(entries, without_record)
    for index in large:
        yield [index]


def _split_by_size(entries: Sequence[Entry], indexes: list[int]) -> Iterator[list[int]]:
    """Split the indexes of small entries into groups that stay within the limits of a request.

    There are limits on the number of entries, on the size of their data, and on the size of their
    attached records. Either all of these entries have a record, or none has.
    """
    data_sizes = [len(entries[index].data) for index in indexes]
    limits = [_SizeLimit(data_sizes, MAX_VALUE_BYTES)]

    records = filter(None, [entries[index].record for index in indexes])
    record_sizes = [len(record.value) for record in records]
    if record_sizes:
        limits.append(_SizeLimit(record_sizes, MAX_ATTACHED_BYTES))

    start = 0
    while start < len(indexes):
        end_by_size = min([limit.end_of_group(start) for limit in limits])
        end = min(end_by_size, start + MAX_BULK_KEYS)
        yield indexes[start:end]
        start = end


class _SizeLimit:
    """Finds how many consecutive entries it takes to reach a total size."""

    def __init__(self, sizes: Sequence[int], max_bytes: int) -> None:
        # Hot path: a binary search in running totals is quicker than adding up sizes in a loop.
        self._offsets = list(accumulate(sizes, initial=0))  # sizes 5, 3, 4 give 0, 5, 8, 12
        self._max_bytes = max_bytes

    def end_of_group(self, start: int) -> int:
        """Return the index after the entry that reaches the limit, so that no group is empty."""
        return bisect_left(self._offsets, self._offsets[start] + self._max_bytes)


def store(
    api: Api,
    entries: Sequence[Entry],
    ttl_s: float | None,
    cost_s: float = 0.0,
    *,
    may_sync_later: bool = False,
    may_suspend: bool = False,
) -> Procedure[None]:
    """Store results under their claimed keys, in one request.

    Each write is a compare-and-set. The claim becomes STORED, or REJECTED if its key has changed
    since it was claimed. So a retry after an error cannot overwrite a newer value.

    Args:
        api: The client's operations.
        entries: Several small results, or a single large one.
        ttl_s: The TTL of the results.
        cost_s: The time that each result took to compute.
        may_sync_later: The store may reply before the results have reached its disk.
        may_suspend: The caller may do other work between the request and its reply.

    Raises:
        Unavailable: The store has no room, or cannot be reached.
    """
    first = entries[0]
    if isinstance(first.data, Large):  # it is always alone in its request
        new_version = yield from api.store_large_if(
            Mode.CAS,
            first.claim.encoded_key,
            first.data,
            first.flags,
            ttl_s,
            expected=first.claim.version,
            attachment=first.record,
            may_sync_later=may_sync_later,
        )
        first.claim.state = State.STORED if new_version else State.REJECTED
        return

    claims, datas, flags, records = zip(*entries, strict=True)
    write = FillOp(Mode.CAS, _keys_of(claims), datas, bytes(flags), ttl_s)
    write.each_expected = [claim.version for claim in claims]
    write.attachments = [record for record in records if record is not None]
    write.cost_s = cost_s
    write.may_sync_later = may_sync_later
    write.may_return_early = may_suspend

    have_all_nodes_answered = False
    try:
        yield from _carry_out(write)
        have_all_nodes_answered = True
    finally:
        # Even if one node fails, the others may have stored their entries. The version of an entry
        # that was not written is 0, which may also mean that its node has not answered.
        stored = State.STORED  # Hot path: looking up a member of an enum is slow.
        for claim, new_version in zip(claims, write.versions, strict=True):
            if new_version == UNSTORED:  # there was no room; the claim stays valid for another try
                continue
            if new_version != 0:
                claim.state = stored
            elif have_all_nodes_answered:
                claim.state = State.REJECTED

    if UNSTORED in write.versions:
        raise no_room_error()


# --- withdrawing claims ---------------------------------------------------------------------------


def withdraw_on_error[T](claims: Sequence[Claim], procedure: Procedure[T]) -> Procedure[T]:
    """Run a procedure, and `withdraw` the claims if it raises."""
    try:
        return (yield from procedure)
    except GeneratorExit:  # no further steps will be run
        raise
    except BaseException:
        yield from withdraw(claims)
        raise


def withdraw(claims: Sequence[Claim]) -> Procedure[None]:
    """Remove our claim entries that no result has replaced, or they would stay for CLAIM_S.

    The store's errors are ignored, so that they cannot hide the function's result or exception.
    """
    ours = [claim for claim in claims if claim.state in _MAY_HAVE_CLAIM_ENTRY]
    for chunk in in_chunks(ours):
        with suppress(TierclusterError):  # the claims will expire
            yield from with_one_timeout(_remove_claim_entries(chunk))
        _set_state(State.UNCLAIMED, chunk)


def _remove_claim_entries(claims: Sequence[Claim]) -> Procedure[None]:
    """Remove our claim entries, unless a result has replaced them."""
    # After an interrupted request, find out which of the claim entries it did store.
    interrupted = _in_state(State.REQUESTED, claims)
    if interrupted:
        peek = PeekOp(_keys_of(interrupted), with_heads=True)
        yield peek
        for claim, header, version in zip(interrupted, peek.heads, peek.versions, strict=True):
            if header == encode_claim(claim.token):
                claim.version = version
                claim.state = State.OWNED

    # Overwrite the claim entries with a TTL of 0 instead of deleting them. A bulk delete cannot
    # check each key's version, so it might remove a result. Also, a delete makes a node with a
    # failing disk discard all the persistent entries on that disk.
    owned = _in_state(State.OWNED, claims)
    if owned:
        yield _build_claim_write(Mode.CAS, owned, ttl_s=0.0)
