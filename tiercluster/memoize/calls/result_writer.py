"""Stores serialized results, at once or after an outage, and warns of the costly ones that fail.

A key is claimed, and the tokens of its tags are read, before its result is computed, so that an
invalidation meanwhile wins. If a fault has prevented that, or has destroyed the claim, both are
done afterwards, and `witnesses` must show that nothing was invalidated since the run began:

    no claim, or unread tokens --> claim the key --> check the witnesses --> store
    refused after a fault ---------^                        '--one is missing or too new--> warn
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.memoize.catalog.call_tags import CallTags
from tiercluster.memoize.inputs.traces import Trace, unpack_trace
from tiercluster.operations.operations import PeekOp
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.procedures.circuit_breaker import DeferredResults, is_outage
from tiercluster.procedures.failures import no_room_error
from tiercluster.procedures.tags import UnreadToken, has_unread_token
from tiercluster.procedures.unstored import LONG_RUN_S
from tiercluster.procedures.witnesses import namespace_witness
from tiercluster.values.encodings import PERSISTENT, RAW
from tiercluster.values.envelopes import (
    MAX_TAGS,
    Large,
    Metadata,
    Tokens,
    in_envelope,
    is_claim,
    metadata_in,
    with_tokens,
)
from tiercluster.values.result_keys import variant_keys

from . import claims
from .claims import Claim, Entry, State

if TYPE_CHECKING:
    from tiercluster.memoize.catalog.records import Record

    from .explanations import Explainer

MAY_BE_INVALIDATED: Final = (
    "the cache failed while the function ran, and an invalidation in that time cannot be ruled out"
)
INVALIDATED: Final = "it was invalidated while the function ran, or the cache was too full"
KEY_IN_USE: Final = "a result for other input files or variables has taken its place in the cache"
EXPIRED: Final = "its TTL ran out before the cache was back"


class EncodedResult(NamedTuple):
    """All that is stored of a result. It keeps neither the value nor the call's arguments alive.

    Attributes:
        call_index: The position of the result's call in the `CacheFill`.
    """

    call_index: int
    entry: Entry
    metadata: Metadata
    size_bytes: int
    record: Record | None


class ResultWriter(NamedTuple):
    """Stores encoded results of one run, now or after an outage.

    Attributes:
        function: The name of the function, for warnings.
        began_at: The monotonic time at which the run began.
        is_costly: Whether the run took at least `COSTLY_S`.
        has_unread_tokens: Whether any result may have an `UnreadToken`. One without a claim has.
        has_earlier_tokens: Whether the results have inherited tokens from before ``began_at``.
        call_tag: The tag that every invalidation of these calls deletes; None if there is no such
            tag, as for a key of the user's, which anyone may delete directly.
        explainer: None for `get_or_set`, whose values have no records.
        symbols: The hashes of the code and globals that computed the results, by label.
    """

    api: Api
    function: str
    ttl_s: float | None
    began_at: float
    is_costly: bool
    has_unread_tokens: bool
    has_earlier_tokens: bool
    call_tag: bytes | None
    explainer: Explainer | None
    symbols: Mapping[str, bytes]

    def store(
        self,
        writes: Sequence[EncodedResult],
        *,
        may_sync_later: bool = False,
        may_suspend: bool = False,
    ) -> Procedure[None]:
        """Store results that fit one request, except those that were invalidated during the run.

        Args:
            writes: The serialized results.
            may_sync_later: The store may reply before the results have reached its disk.
            may_suspend: The caller may do other work between the request and its reply.
        """
        if self.has_unread_tokens:
            writes = yield from self._prepare_late(writes)
        if not writes:
            return
        yield from self._write(writes, may_sync_later=may_sync_later, may_suspend=may_suspend)

        rejected_state = State.REJECTED  # Hot path: looking up a member of an enum is slow.
        rejected = [write for write in writes if write.entry.claim.state is rejected_state]
        if rejected and self._is_worth_saving(rejected):
            try:
                yield from self._retry_rejected(rejected)
            except TierclusterError:
                # If our caller tries again, the results are refused once more, and come back here.
                claims.reopen(_claims_of(rejected))
                raise

    def _write(
        self,
        writes: Sequence[EncodedResult],
        *,
        may_sync_later: bool = False,
        may_suspend: bool = False,
    ) -> Procedure[None]:
        # A result is valid only while the tokens of its tags are unchanged. So the tokens of a
        # persistent result must survive a restart, too.
        tokens: list[tuple[bytes, bytes]] = []
        for write in writes:
            metadata = write.metadata
            if not metadata.tokens or metadata.has_persistent_tokens:
                continue
            if write.entry.flags & PERSISTENT:
                tokens += metadata.tokens
        if tokens:
            with_tokens = Metadata(tuple(dict.fromkeys(tokens)), is_optional=True)
            yield from self.api.persist_tokens(PERSISTENT, with_tokens)

        entries = [write.entry for write in writes]
        cost_s = writes[0].metadata.cost_s  # the same for all, since one run has computed them
        yield from claims.store(
            self.api,
            entries,
            self.ttl_s,
            cost_s,
            may_sync_later=may_sync_later,
            may_suspend=may_suspend,
        )

    def record_stored(self, writes: Sequence[EncodedResult]) -> Procedure[None]:
        """Tell the explainer which of these results were stored."""
        if self.explainer is None:
            return

        stored_state = State.STORED  # Hot path: looking up a member of an enum is slow.
        stored = [write for write in writes if write.entry.claim.state is stored_state]
        self.explainer.forget_not_stored(write.entry.claim.key for write in stored)

        records = [write.record for write in stored if write.record is not None]
        if records:
            yield from self.explainer.remember_stored(records, self.symbols, stored[0].entry.flags)

    def _is_worth_saving(self, writes: Sequence[EncodedResult]) -> bool:
        """Return whether these results justify memory and further requests after a fault."""
        return self.is_costly or bool(writes[0].entry.flags & PERSISTENT)

    def _give_up(self, writes: Sequence[EncodedResult], reason: str) -> Procedure[None]:
        """Warn that these results are not stored, and release their keys."""
        if not writes:
            return
        self.api.circuit_breaker.unstored.report(
            self.function, reason, cost_s=_total_cost_s(writes), count=len(writes)
        )
        given_up = _claims_of(writes)
        yield from claims.withdraw(given_up)
        claims.reject(given_up)

    # --- claims and tokens after the run ----------------------------------------------------------

    def _retry_rejected(self, writes: Sequence[EncodedResult]) -> Procedure[None]:
        """Store results again whose claims a fault has destroyed. Warn of other refused results."""
        peek = PeekOp([claim.encoded_key for claim in _claims_of(writes)], with_heads=True)
        yield peek

        # Most often another caller has stored its result first. Only after a long run is it worth
        # reading that result, to see whether it is valid and can take the place of ours.
        if _total_cost_s(writes) >= LONG_RUN_S and any(peek.versions):
            writes = yield from self._select_missing(writes)
        else:
            writes = [
                write
                for index, write in enumerate(writes)
                if not peek.versions[index] or is_claim(peek.heads[index], peek.flags[index])
            ]
        if not writes:
            return

        # Without a fault, someone has deleted the claim, perhaps in a way that no witness shows.
        claimed_by = writes[0].entry.claim.answer
        assert claimed_by is not None
        if not self.api.store.has_changed_between(claimed_by, peek):
            if _total_cost_s(writes) >= LONG_RUN_S:  # Quicker runs often meet an invalidation.
                yield from self._give_up(writes, INVALIDATED)
            return

        has_room_for_tag = all(len(write.metadata.tokens) < MAX_TAGS for write in writes)
        if self.call_tag is None or not has_room_for_tag:
            yield from self._give_up(writes, MAY_BE_INVALIDATED)
            return

        # The results get new claims, and the call's tag stands in for the lost ones. The fault may
        # also have destroyed the tokens of nested calls, for which their functions' tags stand in.
        unread_token = UnreadToken(self.began_at)
        retries = []
        for write in writes:
            tokens: dict[bytes, bytes] = {}
            for tag_id, token in write.metadata.tokens:
                nested_tags = None if self.has_earlier_tokens else CallTags.containing(tag_id)
                if nested_tags is None:
                    tokens[tag_id] = token
                else:
                    tokens[nested_tags.any] = unread_token
            tokens[self.call_tag] = unread_token

            retry = self._with_tokens(write, tuple(tokens.items()))
            new_claim = Claim(self.api, write.entry.claim.key)
            retries.append(retry._replace(entry=retry.entry._replace(claim=new_claim)))

        verified = yield from self._prepare_late(retries)
        if verified:
            yield from self._write(verified)
        for write, retry in zip(writes, retries, strict=True):
            write.entry.claim.end_like(retry.entry.claim)

        rejected = [write for write in verified if write.entry.claim.state is State.REJECTED]
        rejected = yield from self._select_missing(rejected)
        yield from self._give_up(rejected, INVALIDATED)

    def _prepare_late(self, writes: Sequence[EncodedResult]) -> Procedure[list[EncodedResult]]:
        """Take the claims and read the tokens, where a fault has prevented that before the run.

        Returns:
            The results that may be stored, with their real tokens. The others have been reported.
        """
        api = self.api
        writes = [write for write in writes if not write.entry.claim.has_ended]

        # Claim the keys first, so that any invalidation either deletes a witness before we look at
        # it, or meets the claim or the stored result. The cache may well have the results already,
        # since a call that would have been a hit also runs during an outage.
        unclaimed = [write for write in writes if not write.entry.claim.is_taken]
        unclaimed = yield from self._select_missing(unclaimed)
        yield from claims.take_or_raise(api, _claims_of(unclaimed))
        if not all(write.entry.claim.is_taken for write in unclaimed):
            raise no_room_error()
        writes = [write for write in writes if write.entry.claim.is_taken]

        # Ask for each witness since the time at which it should have been read.
        times: dict[bytes, float] = {}
        for write in writes:
            times |= self._witnesses_of(write)
        old_tokens = yield from api.circuit_breaker.witnesses.read_older(times)

        # A crash may also have destroyed the tokens that were read in time.
        known_tokens = {
            pair
            for write in writes
            for pair in write.metadata.tokens
            if not isinstance(pair[1], UnreadToken)
        }
        current_tokens = yield from api.tags.select_current(known_tokens)

        verified = []
        unverified = []
        for write in writes:
            tokens = self._fill_in_tokens(write.metadata.tokens, old_tokens)
            has_witnesses = self._witnesses_of(write).keys() <= old_tokens.keys()
            has_lost_token = bool(known_tokens.intersection(tokens) - current_tokens)
            if has_witnesses and not has_lost_token and not self._has_pending_invalidation(write):
                verified.append(self._with_tokens(write, tokens))
            else:
                unverified.append(write)
        yield from self._give_up(unverified, MAY_BE_INVALIDATED)
        return verified

    def _witnesses_of(self, write: EncodedResult) -> dict[bytes, float]:
        """Return the keys of the witnesses that a result needs, and since when each must exist."""
        times = {}
        for tag_id, token in write.metadata.tokens:
            if isinstance(token, UnreadToken):
                (key,) = self.api.tags.encode_keys([tag_id])
                times[key] = token.needed_since
                if tag_id == self.call_tag:  # That tag stands in for the claim.
                    times[namespace_witness(self.api.space)] = token.needed_since
        return times

    def _fill_in_tokens(self, tokens: Tokens, tokens_by_key: Mapping[bytes, bytes]) -> Tokens:
        keys = self.api.tags.encode_keys(tag_id for tag_id, _ in tokens)
        return tuple(
            (tag_id, tokens_by_key.get(key, token) if isinstance(token, UnreadToken) else token)
            for key, (tag_id, token) in zip(keys, tokens, strict=True)
        )

    def _with_tokens(self, write: EncodedResult, tokens: Tokens) -> EncodedResult:
        """Return a result with other tokens, in its entry and in its record."""
        if not has_unread_token(tokens) and not has_unread_token(write.metadata.tokens):
            return write

        metadata = write.metadata._replace(tokens=tokens, has_persistent_tokens=False)
        data, flags = with_tokens(write.entry.data, write.entry.flags, tokens)
        entry = write.entry._replace(data=data, flags=flags)

        record = write.record
        if record is not None and self.explainer is not None:
            record = replace(record, tokens=in_envelope(b"", RAW, Metadata(tokens)))
            entry = entry._replace(record=self.explainer.catalog.attachment_for(record))
        return write._replace(entry=entry, metadata=metadata, record=record)

    def _select_missing(self, writes: Sequence[EncodedResult]) -> Procedure[list[EncodedResult]]:
        """Return the results whose keys have no valid result, and end the claims of the others."""
        from .variants import read_stored_variants  # noqa: PLC0415 - `get_or_set` seldom needs it

        keys = [claim.encoded_key for claim in _claims_of(writes)]
        stored = yield from read_stored_variants(self.api, keys)

        missing = []
        displaced = []
        for write, key in zip(writes, keys, strict=True):
            packed_trace = metadata_in(write.entry.data, write.entry.flags).trace
            inputs = (unpack_trace(packed_trace) or Trace()).inputs
            rivals = [stored[each] for each in variant_keys(key) if each in stored]
            if any(rival.trace.inputs == inputs for rival in rivals):
                claims.reject([write.entry.claim])
            elif key in stored:
                displaced.append(write)
            else:
                missing.append(write)
        yield from self._give_up(displaced, KEY_IN_USE)
        return missing

    def _has_pending_invalidation(self, write: EncodedResult) -> bool:
        """Return whether a delete of the result's key, tags or witnesses is still queued."""
        tag_keys = self.api.tags.encode_keys(tag for tag, _ in write.metadata.tokens)
        keys = [write.entry.claim.encoded_key, *tag_keys, *self._witnesses_of(write)]
        return any(self.api.unconfirmed.hides(key) for key in keys)

    # --- after an outage --------------------------------------------------------------------------

    def defer(
        self, writes: Sequence[EncodedResult], error: TierclusterError, on_done: Callable[[], None]
    ) -> bool:
        """Keep costly results in memory during an outage, to store them when the cluster is back.

        Args:
            writes: The results. The client's circuit breaker keeps copies, if it has room.
            error: Why they could not be stored.
            on_done: Called once the results have been stored or given up.

        Returns:
            Whether the results were queued. If not, the caller should `report_failure`.
        """
        breaker = self.api.circuit_breaker
        size_bytes = sum(write.size_bytes for write in writes)
        is_in_outage = breaker.is_open and is_outage(error)
        if not (is_in_outage and self._is_worth_saving(writes) and breaker.has_room(size_bytes)):
            return False

        try:
            copies = [_with_own_buffers(write) for write in writes]
        except MemoryError:
            return False

        answers = [claim.answer for claim in _claims_of(writes) if claim.is_taken and claim.answer]
        deferred = DeferredResults(
            function=self.function,
            count=len(writes),
            size_bytes=size_bytes,
            cost_s=_total_cost_s(writes),
            store_id=answers[0].store_id if answers else None,
            store=partial(self._store_deferred, copies, deferred_at=monotonic()),
            end=on_done,
        )
        return breaker.defer(deferred)

    def report_failure(self, writes: Sequence[EncodedResult], error: TierclusterError) -> None:
        """Count and log the error that has kept these results from being stored or queued."""
        self.api.swallowed.note_unstored(
            error, self.function, cost_s=_total_cost_s(writes), count=len(writes)
        )

    def _store_deferred(
        self, writes: Sequence[EncodedResult], deferred_at: float
    ) -> Procedure[None]:
        """Store results after an outage for the rest of their TTL.

        A result is dropped if it has expired, or this client has tried to invalidate it.
        """
        writes = [write for write in writes if not write.entry.claim.has_ended]  # in an earlier try

        remaining_ttl_s = None
        if self.ttl_s is not None:
            remaining_ttl_s = self.ttl_s - (monotonic() - deferred_at)
            if remaining_ttl_s <= 0:
                yield from self._give_up(writes, EXPIRED)
                return

        invalidated = [write for write in writes if self._has_pending_invalidation(write)]
        yield from self._give_up(invalidated, INVALIDATED)

        writes = [write for write in writes if not write.entry.claim.has_ended]
        yield from self._replace(ttl_s=remaining_ttl_s).store(writes)
        yield from self.record_stored(writes)


def _claims_of(writes: Sequence[EncodedResult]) -> list[Claim]:
    return [write.entry.claim for write in writes]


def _total_cost_s(writes: Sequence[EncodedResult]) -> float:
    return sum(write.metadata.cost_s for write in writes)


def _with_own_buffers(write: EncodedResult) -> EncodedResult:
    """Copy a large result, whose buffers are the memory of arrays that the caller may change."""
    data = write.entry.data
    if not isinstance(data, Large):
        return write
    data = data._replace(buffers=[bytes(buffer) for buffer in data.buffers])
    return write._replace(entry=write.entry._replace(data=data))
