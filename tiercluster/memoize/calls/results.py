"""Storing the results of one run of a cached function: those of a batch, or that of a single call.

    claim the keys --> read the tags' tokens --> compute --> store each result with its record
                                                               '--not stored--> withdraw its claim

A failure of the cluster, at any of these steps, only leaves the result uncached. But if an outage
begins after the first two, a costly result is kept, and stored under its claim when that is over.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

from tiercluster.calls.api import NOT_CACHED, Api
from tiercluster.calls.gate import FAILURES, Kept
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.memoize import switches
from tiercluster.memoize.catalog.records import Record
from tiercluster.memoize.inputs.traces import Trace, double_inputs, holds_path, unpacked
from tiercluster.memoize.keys.default_keys import Call, ChangedArgument
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.memoize.keys.trust import Trust
from tiercluster.memoize.pickles.result_codec import draft_of
from tiercluster.operations.steps import Procedure
from tiercluster.values.serialization import COSTLY_S, PERSISTENT, Large, Metadata

from . import claims
from .claims import Claim, Entry, State
from .explanations import Explainer, preview
from .single_flight import Fate, Outcome, Turn
from .variants import Variants

SEE_THE_LOG: Final = "it ran, but its result could not be stored; see the logger tiercluster"


class Computed(NamedTuple):
    """A result that may be stored.

    Attributes:
        call: The call, with the key for its inputs as they are after the run.
    """

    value: Any
    call: Call
    metadata: Metadata


# Runs the function once. For each call, it gets the metadata with the tokens of the tags, or None
# if the result cannot be stored. It returns an `Outcome` for a result that is not to be stored.
Computation = Callable[[Sequence[Metadata | None]], Procedure[Sequence[Computed | Outcome]]]


class _Encoded(NamedTuple):
    """A result with the bytes and flags of its entry.

    Attributes:
        at: The position of the result's call in the `Load`.
    """

    at: int
    result: Computed
    data: bytes | Large
    flags: int
    size_bytes: int


class _Write(NamedTuple):
    """All that is stored of a result. It keeps neither the value nor the call's arguments alive."""

    entry: Entry
    metadata: Metadata
    record: Record


@dataclass(frozen=True, slots=True)
class Results:
    """The objects and options that are needed to store the results of one function.

    Attributes:
        given: The metadata that all the results have in common.
        hashed: The classes in ``hash_by=``, which previews hide; None for no previews at all.
    """

    api: Api
    keys: FunctionKeys
    trust: Trust
    explainer: Explainer
    variants: Variants
    given: Metadata
    hashed: tuple[type, ...] | None

    def failed(self, value: Any, error: TierclusterError) -> Outcome:
        """Report the error that keeps a result from being stored."""
        if not isinstance(error, ChangedArgument):
            self.api.swallowed.note(error, NOT_CACHED, self.keys.name)
        return Outcome(value, Fate.UNSTORED, str(error))  # the log has only the first of a burst


class Load:
    """Computes and stores the results of some calls, by one run of their function.

    Args:
        results: The function's shared objects.
        calls: A single call, or the items of a batch.
        turn: The caller's state of the single-flight lock.
        ttl_s: The TTL of the results.
        claimed: The claims of the calls, if their reads have made any.
        mode: See `switches.mode`. A refresh must replace the first variant, and takes no other.
    """

    def __init__(
        self,
        results: Results,
        calls: Sequence[Call],
        turn: Turn,
        ttl_s: float | None,
        claimed: Sequence[Claim] = (),
        mode: str = switches.ON,
    ) -> None:
        self._results = results
        self._api = results.api
        self._calls = calls
        self._turn = turn
        self._ttl_s = ttl_s
        self._is_miss = mode == switches.ON
        self._claims = [*claimed] or [Claim(results.api, call.key) for call in calls]
        self._spares: dict[int, Claim] = {}  # by position; see `_compute_contended`
        self._checkout = results.keys.scheme.surroundings.spellings()
        self._doubles = double_inputs()

    def run(self, compute: Computation) -> Procedure[list[Outcome]]:
        """Take the claims, compute the results, and store those whose claims are intact."""
        outcomes = yield from claims.withdrawn_on_error(self._claims, self._run(compute))
        unstored = (Fate.UNPREPARED, Fate.UNSTORED)
        if failed := [at for at, outcome in enumerate(outcomes) if outcome.fate in unstored]:
            yield from claims.withdraw([self._claims[at] for at in failed])
        for at in failed:
            self._results.explainer.note_unstored(self._calls[at], outcomes[at].why or SEE_THE_LOG)
        return outcomes

    def can_prepare(self) -> Procedure[bool]:
        """Return whether the keys can be claimed, and the tags read, now."""
        prepared = yield from claims.withdrawn_on_error(self._claims, self._prepare())
        yield from claims.withdraw(self._claims)
        return None not in prepared

    def _run(self, compute: Computation) -> Procedure[list[Outcome]]:
        # This comes first, because the function may change its arguments.
        hashed = self._results.hashed
        previews = ["" if hashed is None else preview(call, hashed) for call in self._calls]
        computation = compute((yield from self._prepare()))
        if spares := [*self._spares.values()]:
            computation = claims.withdrawn_on_error(spares, self._compute_contended(computation))
        results = yield from computation
        outcomes: dict[int, Outcome] = {}
        ready: list[_Encoded] = []
        for at, result in enumerate(results):
            if isinstance(result, Outcome):
                outcomes[at] = result
                continue
            claim = self._claims[at]
            try:
                if result.call.key == claim.key:
                    ready.append(self._encode(at, result))
                elif moved := (yield from self._move(claim, result.call)):
                    ready.append(self._encode(at, result._replace(call=moved)))
                else:
                    outcomes[at] = Outcome(result.value, Fate.UNSTORED)
            except TierclusterError as error:
                outcomes[at] = self._results.failed(result.value, error)
        writes = self._with_records(ready, previews)
        for request in claims.in_requests([write.entry for write in writes]):
            store = self._store([ready[at] for at in request], [writes[at] for at in request])
            outcomes |= yield from store
        return [outcomes[at] for at in range(len(results))]

    def _prepare(self) -> Procedure[list[Metadata | None]]:
        """Reserve the keys and read their tags' tokens, to detect invalidations during the run.

        Return the metadata to store with each call's result, or None where either step failed.
        """
        turn = self._turn
        tags = [self._results.keys.tags(call.args, call.kwargs) for call in self._calls]
        yield from claims.take(self._api, self._claims, is_exclusive=turn.is_exclusive)
        taken = [at for at, claim in enumerate(self._claims) if claim.is_taken]
        prepared: dict[int, Metadata] = {}
        for at in taken:
            if turn.is_exclusive or self._claims[at].is_own:
                turn.relies_on.append(self._claims[at].encoded_key)
            elif self._claims[at].is_contended and self._is_miss and self._calls[at].group:
                self._spares[at] = Claim(self._api, self._calls[at].key)
        for portion in claims.in_portions(taken):
            read = turn.read_tokens(self._api, [tags[at] for at in portion], self._results.given)
            if found := (yield from read):
                prepared.update(zip(portion, found, strict=True))
        return list(map(prepared.get, range(len(tags))))

    def _compute_contended(
        self, computation: Procedure[Sequence[Computed | Outcome]]
    ) -> Procedure[Sequence[Computed | Outcome]]:
        """Compute results whose keys another caller has reserved, with a spare key for each.

        That caller may read other files, or fail and withdraw its placeholder. Our result then goes
        under the spare, an unused variant of the key. The spare is reserved before the function
        begins, so an invalidation deletes it like any other placeholder.
        """
        yield from claims.take_spares(self._api, [*self._spares.values()])
        results = [*(yield from computation)]
        computed = {
            at: result
            for at, spare in self._spares.items()
            if spare.is_own and isinstance(result := results[at], Computed)
        }
        for at, is_duplicate in (yield from self._leaving_shared(computed)).items():
            result = computed[at]
            if is_duplicate:
                results[at] = Outcome(result.value, Fate.SUPERSEDED)
            else:
                spare = self._claims[at] = self._spares.pop(at)
                call = self._results.keys.scheme.in_variant(result.call, int(spare.key[-1:]))
                results[at] = result._replace(call=call)
        yield from claims.withdraw([*self._spares.values()])
        return results

    def _leaving_shared(self, computed: dict[int, Computed]) -> Procedure[dict[int, bool]]:
        """Select the results that cannot be stored under the key that another caller reserved.

        Either that caller's placeholder has changed, or the result depends on recorded inputs such
        as files. It may then be useless to that caller, who has reserved no other key.

        Returns:
            For the position of each, whether another caller has stored a usable result meanwhile.
        """
        leaving = dict.fromkeys(computed, False)
        universal = {
            self._claims[at]: at
            for at, result in computed.items()
            if not (self._doubles or (unpacked(result.metadata.trace) or Trace()).inputs)
        }
        with suppress(TierclusterError):
            for claim in (yield from claims.intact([*universal])):
                del leaving[universal[claim]]
            calls = [computed[at].call for at in leaving]
            choices = yield from self._results.variants.choose(calls, always=True)
            leaving = {at: bool(choice.found) for at, choice in zip(leaving, choices, strict=True)}
        return leaving

    def _move(self, claim: Claim, after: Call) -> Procedure[Call | None]:
        """Move a claim to the call's new key, after the function wrote files that the key covers.

        The result then hits for as long as those files stay as the function has left them.

        Returns:
            The call with the variant chosen under the new key; None if the claim has failed.
        """
        (choice,) = yield from self._results.variants.choose([after], always=self._is_miss)
        is_moved = yield from claim.move_to(choice.call.key, is_exclusive=self._turn.is_exclusive)
        return choice.call if is_moved else None

    def _encode(self, at: int, result: Computed) -> _Encoded:
        claim = self._claims[at]
        api = self._api
        results = self._results
        value, call, metadata = result
        buffers, inputs, finish = draft_of(api.values, value, claim.encoded_key)
        trace = metadata.trace
        if inputs := (*inputs, *self._doubles):
            trace = results.keys.scheme.surroundings.extended(trace, inputs)
        if holds_path(self._checkout, value, buffers):
            trace = results.keys.scheme.surroundings.tied(trace)
        if trace:
            metadata = metadata._replace(trace=results.trust.signed(call, trace))
        data, flags = api.entry(*finish(metadata.trace), metadata, is_bulk=len(self._calls) > 1)
        return _Encoded(at, result, data, flags, sum(map(len, buffers)))

    def _with_records(self, ready: Sequence[_Encoded], previews: Sequence[str]) -> list[_Write]:
        # A short loop for each step is quicker than one long loop for all steps.
        explainer = self._results.explainer
        records = [
            explainer.record_of(result.call, previews[at], size_bytes, result.metadata, self._ttl_s)
            for at, result, _, _, size_bytes in ready
        ]
        attachments = list(map(explainer.catalog.attachment, records))
        columns = zip(ready, records, attachments, strict=True)
        return [
            _Write(Entry(self._claims[at], data, flags, attachment), result.metadata, record)
            for (at, result, data, flags, _), record, attachment in columns
        ]

    def _store(
        self, ready: Sequence[_Encoded], writes: Sequence[_Write]
    ) -> Procedure[dict[int, Outcome]]:
        """Store the results of one request, and return what has become of each, by its position."""
        explainer = self._results.explainer
        _, call, metadata = ready[0].result
        writer = _Writer(self._api, explainer, self._results.keys.scheme.symbols(call), self._ttl_s)
        outcomes = {}
        try:
            yield from self._turn.retrying(self._api, lambda: writer.now(writes), metadata.cost_s)
        except TierclusterError as error:
            for encoded, write in zip(ready, writes, strict=True):
                if not write.entry.claim.is_taken:  # its owner has answered
                    continue
                if isinstance(error, FAILURES) and writer.keep(write, self._turn.end):
                    outcomes[encoded.at] = Outcome(encoded.result.value, Fate.KEPT)
                else:
                    outcomes[encoded.at] = self._results.failed(encoded.result.value, error)
        yield from writer.note_stored(writes)
        for encoded in ready:
            is_stored = self._claims[encoded.at].state is State.STORED
            fate = Fate.STORED if is_stored else Fate.SUPERSEDED
            outcomes.setdefault(encoded.at, Outcome(encoded.result.value, fate))
        return outcomes


class _Writer(NamedTuple):
    """Stores encoded results, now or after an outage.

    Attributes:
        symbols: The fingerprints of the code and globals that computed the results, by label.
    """

    api: Api
    explainer: Explainer
    symbols: dict[str, bytes]
    ttl_s: float | None

    def now(self, writes: Sequence[_Write]) -> Procedure[None]:
        """Store the results of one request, as `claims.store` does."""
        tokens = {
            token: None
            for entry, metadata, _ in writes
            if entry.flags & PERSISTENT and not metadata.has_persistent_tokens
            for token in metadata.tokens
        }
        if tokens:
            yield from self.api.persist_tokens(PERSISTENT, Metadata((*tokens,), is_optional=True))
        entries = [write.entry for write in writes]
        yield from claims.store(self.api, entries, self.ttl_s, writes[0].metadata.cost_s)

    def note_stored(self, writes: Sequence[_Write]) -> Procedure[None]:
        """Tell the explainer which of these results were stored."""
        if stored := [write for write in writes if write.entry.claim.state is State.STORED]:
            records = {write.entry.claim.key: write.record for write in stored}
            yield from self.explainer.note_stored(records, self.symbols, stored[0].entry.flags)

    def keep(self, write: _Write, end: Callable[[], None]) -> bool:
        """Queue a costly result to be stored after an outage, and return whether it was queued.

        Args:
            write: The result. The client's `Gate` keeps a copy, if it has room.
            end: Called once the result has been stored or given up.
        """
        gate = self.api.gate
        entry, metadata, record = write
        is_costly = metadata.cost_s >= COSTLY_S or entry.flags & PERSISTENT
        if not (gate.is_shut and is_costly and gate.has_room(record.size_bytes)):
            return False
        try:
            copy = write._replace(entry=entry._replace(data=_copied(entry.data)))
        except MemoryError:
            return False
        store = partial(self.late, copy, monotonic())
        return gate.keep(Kept(record.size_bytes, metadata.cost_s, entry.claim.store_id, store, end))

    def late(self, write: _Write, kept_at: float) -> Procedure[bool]:
        """Store a result after an outage for the rest of its TTL, and return whether that worked.

        The result is dropped if this client has tried to invalidate it meanwhile.
        """
        api = self.api
        claim = write.entry.claim
        ttl_s = None if self.ttl_s is None else self.ttl_s - (monotonic() - kept_at)
        tokens = api.tags.encode_keys(tag for tag, _ in write.metadata.tokens)
        is_hidden = any(map(api.unconfirmed.hides, (claim.encoded_key, *tokens)))
        if is_hidden or (ttl_s is not None and ttl_s <= 0):
            yield from claims.withdraw([claim])
            return False
        yield from self._replace(ttl_s=ttl_s).now([write])
        yield from self.note_stored([write])
        return claim.state is State.STORED


def _copied(data: bytes | Large) -> bytes | Large:
    """Return encoded data that shares no memory with the result.

    The buffers of a large result are the memory of its arrays, which the caller may change.
    """
    if isinstance(data, Large):
        return data._replace(buffers=[bytes(buffer) for buffer in data.buffers])
    return data
