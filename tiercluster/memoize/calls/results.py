"""Fills the cache after a miss: reserves (claims) keys, runs the function, and stores results.

    claim the keys --> read the tags' tokens --> compute --> store each result with its record
                                                               '--not stored--> withdraw its claim

If another caller is computing the same result, a *backup claim* holds a further variant of the key.

A failure of the cluster, at any of these steps, never fails the call. `result_writer` makes up for
the failed steps if the result is costly: after the run, or else when the outage is over.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, cast

from tiercluster.common.clock import monotonic
from tiercluster.errors import AccessDenied, SerializationError, TierclusterError
from tiercluster.memoize import switches
from tiercluster.memoize.caveats import RUNS_UNCACHED, Caveat
from tiercluster.memoize.inputs.input_checks import double_inputs
from tiercluster.memoize.inputs.result_paths import contains_path
from tiercluster.memoize.inputs.traces import Input, Trace, repack_with_ttl, unpack_trace
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.errors import ChangedArgument, HasHiddenInputs, NoKey
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.memoize.keys.trust import Trust
from tiercluster.memoize.pickles.result_codec import draft_of
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.procedures.circuit_breaker import MIN_TIMEOUT_SHARE, is_outage
from tiercluster.procedures.tags import UnreadToken, has_unread_token
from tiercluster.procedures.unstored import LONG_RUN_S
from tiercluster.values.encodings import COSTLY_S
from tiercluster.values.envelopes import MAX_TAGS, Large, Metadata, Tokens, tag_ids
from tiercluster.values.keys import Key
from tiercluster.values.result_keys import ResultKey

from . import claims, item_results
from .claims import Claim, Entry, State
from .explanations import Explainer
from .history import FunctionHistory
from .inheritance import Inheritance, Source, add_inherited
from .outcomes import Outcome, Status
from .previews import preview_arguments
from .result_writer import INVALIDATED, MAY_BE_INVALIDATED, EncodedResult, ResultWriter
from .runs import Exclusions
from .single_flight import LockState
from .variants import Variants

SEE_THE_LOG: Final = (
    "it ran, but its result could not be stored; see the warnings of the 'tiercluster' logger"
)


_new = tuple.__new__  # Hot path: this takes a third of the time of a named tuple's constructor.
_FAILED = (Status.UNPREPARED, Status.NOT_STORED)


class Storable(NamedTuple):
    """A computed result that may be stored.

    Attributes:
        call: The call, with the key for its inputs as they are after the run.
        batch_size: The number of items in the run, if the value is an item result of a batched
            function.
        has_record: Whether the result gets a record in the catalog.
    """

    value: Any
    call: Call
    metadata: Metadata
    batch_size: int | None = None
    has_record: bool = True


# What a run has produced for each call: a result to store, or the `Outcome` of one that is not.
RunResults = Sequence[Storable | Outcome]
# Runs the function once. For each call, it gets the metadata with the tokens of the tags, or None
# if the result cannot be stored.
Computation = Callable[[Sequence[Metadata | None]], Procedure[RunResults]]


# What decides the stored metadata of a result; see the arguments of `CacheFill._complete_trace`.
_TraceSources = tuple[Metadata, tuple[Input, ...], bool]


class _ItemResultTemplate(NamedTuple):
    """The parts of an entry that are the same for all item results of an array.

    A packed item result is one item's part of a numeric array, as bytes. If it is not compressed,
    its entry is ``header + item_result + trace``.

    Attributes:
        metadata: The metadata that an item result must have to fit this template.
        item_result_size_bytes: The size that an item result must have to fit this template.
    """

    metadata: Metadata
    item_result_size_bytes: int
    header: bytes
    trace: bytes
    flags: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreContext:
    """The objects and options that are needed to store the results of one function.

    Attributes:
        history: None for a function with ``key=``.
        base_metadata: The metadata that all the results have in common.
        has_previews: Whether the record of a result shows the call's arguments.
        hidden_types: The classes in ``hash_by=``, whose instances those previews do not show.
    """

    api: Api
    keys: FunctionKeys
    trust: Trust
    explainer: Explainer
    history: FunctionHistory | None
    variants: Variants
    source: Source
    base_metadata: Metadata
    has_previews: bool
    hidden_types: tuple[type, ...]

    def report_refusal(self, error: TierclusterError, cost_s: float = 0.0) -> Procedure[str]:
        """Report why a run's result cannot be stored, also in listings, and return the reason."""
        if isinstance(error, NoKey):
            yield from self.explainer.catalog.record_uncached_call(error.brief)
        elif not is_outage(error):
            # The message may name a file, and so a part of an argument.
            may_show = self.has_previews or isinstance(error, ChangedArgument)
            brief = str(error) if may_show else SEE_THE_LOG
            yield from self.explainer.catalog.record_uncached_call(brief)

        if not isinstance(error, HasHiddenInputs):
            return self._log_not_stored(error, cost_s)
        self.keys.caveats.add(Caveat(RUNS_UNCACHED, error.why))
        return error.why

    def _log_not_stored(self, error: TierclusterError, cost_s: float) -> str:
        """Log the error that keeps a result from being stored, and return its message."""
        if isinstance(error, NoKey):  # its message repeats the name of the function
            error = SerializationError(error.why)
        if not isinstance(error, ChangedArgument):  # which has a warning of its own
            self.api.swallowed.note_unstored(error, self.keys.name, cost_s=cost_s)
        return str(error)


class CacheFill:
    """Computes and stores the results of some calls, by one run of their function.

    Args:
        context: The function's shared objects.
        calls: A single call, or the items of a batch.
        lock_state: Whether the caller holds the single-flight lock.
        ttl_s: The TTL of the results.
        existing_claims: The claims of the calls, if their reads have made any.
        mode: See `switches.mode`. A refresh must replace the first variant, and takes no other.
        may_suspend: Whether the fill may be suspended while it waits for the store; see `overlap`.
    """

    def __init__(
        self,
        context: StoreContext,
        calls: Sequence[Call],
        lock_state: LockState,
        ttl_s: float | None,
        *,
        existing_claims: Sequence[Claim] = (),
        mode: str = switches.ON,
        may_suspend: bool = False,
    ) -> None:
        """Prepare to compute and store the results of these calls. Nothing happens until `run`."""
        self._context = context
        self._api = context.api
        self._calls = calls
        self._lock_state = lock_state
        self._ttl_s = ttl_s
        self._is_miss = mode == switches.ON  # as opposed to a refresh
        self._may_suspend = may_suspend

        self._claims = list(existing_claims) or [Claim(context.api, call.key) for call in calls]

        self._began_at = 0.0  # just before the function runs
        self._has_unread_tokens = False  # whether a fault has left any result with an `UnreadToken`
        self._has_earlier_tokens = False  # see `Inheritance`

        # If another caller is computing the same call, our result may need a second key. These are
        # the claims of such keys, by the index of the call.
        self._backup_claims: dict[int, Claim] = {}

        # A result that contains a path in the project's folder would be wrong for a colleague.
        self._project_paths = context.keys.scheme.input_checker.private_path_prefixes()

        # A result that was computed with a test's mocks may only be used with the same mocks.
        self._extra_inputs = double_inputs()

        # The results in a batch are mostly alike, so parts of their encoding are kept and reused.
        self._completed_metadata: dict[_TraceSources, Metadata] = {}
        self._item_result_template: _ItemResultTemplate | None = None

    def run(self, compute: Computation) -> Procedure[list[Outcome]]:
        """Claim the keys, compute the results, and store those that were not invalidated."""
        outcomes = yield from claims.withdraw_on_error(self._claims, self._run(compute))

        unstored_indexes = [
            index for index, outcome in enumerate(outcomes) if outcome.status in _FAILED
        ]
        if unstored_indexes:
            yield from claims.withdraw([self._claims[index] for index in unstored_indexes])

        # Keep the reasons, so that `explain` can tell the user why these calls miss again.
        for index in unstored_indexes:
            reason = outcomes[index].reason or SEE_THE_LOG
            self._context.explainer.remember_not_stored(self._calls[index], reason)
        return outcomes

    def can_prepare(self) -> Procedure[bool]:
        """Return whether the keys can be claimed, and the tags read, now."""
        metadata = yield from claims.withdraw_on_error(self._claims, self._prepare())
        yield from claims.withdraw(self._claims)
        return None not in metadata and not self._has_unread_tokens

    def _run(self, compute: Computation) -> Procedure[list[Outcome]]:
        """Claim the keys, run the function, and store its results. Return each call's outcome."""
        metadata = yield from self._prepare()

        computation = self._compute_and_inherit(compute, metadata)
        if self._backup_claims:  # Another caller is computing the same results.
            backups = list(self._backup_claims.values())
            computation = self._compute_with_backup_claims(computation)
            computation = claims.withdraw_on_error(backups, computation)
        if self._api.store.copy_remover is not None:
            yield from self._api.store.copy_remover.remove_unused_if_due()
        self._began_at = monotonic()
        results = yield from computation
        if self._has_unread_tokens or None in metadata:
            results = yield from self._salvage(results)

        writes, outcomes = yield from self._encode_all(results)
        for positions in claims.group_into_requests([write.entry for write in writes]):
            outcomes |= yield from self._store([writes[each] for each in positions], results)
        return [outcomes[index] for index in range(len(results))]

    def _compute_and_inherit(
        self, compute: Computation, metadata: Sequence[Metadata | None]
    ) -> Procedure[RunResults]:
        """Run the function, and let its results inherit from the cached results that it has used.

        If ``report()`` calls a cached ``price()``, the report gets the tags of that price, and
        expires no later. So invalidating the price also invalidates the report.
        """
        # Nothing is inherited from a called function that the user has named in ``untracked=``.
        scheme = self._context.keys.scheme
        untracked = Exclusions(scheme.input_checker, ignored_paths=())
        has_default_key = scheme.has_variants  # ``key=`` has no ``untracked=``
        is_untracked = untracked.excludes_name if has_default_key else None
        inheritance = Inheritance(self._context.source, is_untracked=is_untracked)
        results = yield from inheritance.run(compute(metadata))

        storable = [result for result in results if isinstance(result, Storable)]
        if not storable:
            return results

        # A result has room for a limited number of tags, and its own come first.
        own_tag_count = max([len(result.metadata.tokens) for result in storable])
        inherited_tags = yield from inheritance.finish(own_tag_count)
        self._has_earlier_tokens = inheritance.has_earlier_tokens

        # The results cannot be stored if they fail to inherit all, as with too many tags.
        failure = None
        if inheritance.hidden_inputs:
            error = HasHiddenInputs(self._context.keys.name, inheritance.hidden_inputs)
            reason = yield from self._context.report_refusal(error)
            failure = Outcome(None, Status.NOT_STORED, reason)
        elif not inheritance.is_complete:
            failure = Outcome(None, Status.UNPREPARED)
        if not inheritance.is_complete or (inherited_tags and has_unread_token(inherited_tags)):
            self._has_unread_tokens = True

        # They must not outlive the results that they have used. If an entry of ``untracked=`` has
        # applied, then removing that entry also causes a miss.
        self._ttl_s = inheritance.limit_ttl(self._ttl_s)
        self._extra_inputs += tuple(untracked.used_patterns_as_inputs())

        if failure is not None:
            return [_mark_as_not_stored(result, failure) for result in results]
        if inherited_tags:
            return [_with_inherited_tags(result, inherited_tags) for result in results]
        return results

    # --- before the run ---------------------------------------------------------------------------

    def _prepare(self) -> Procedure[list[Metadata | None]]:
        """Claim the keys, and read the current state of their tags, before the function runs.

        If a key or a tag is invalidated during the run, the result will then not be served.

        Returns:
            The metadata to store with each call's result; None where a failure rules that out.
        """
        keys = self._context.keys
        if self._context.source.has_tags:
            tags = [keys.tags(call.args, call.kwargs) for call in self._calls]
        else:  # Without ``tags=``, the arguments make no difference.
            tags = [keys.tags((), {})] * len(self._calls)

        holds_lock = self._lock_state.is_exclusive
        yield from claims.take(self._api, self._claims, is_exclusive=holds_lock)
        claimed_indexes = [index for index, claim in enumerate(self._claims) if claim.is_taken]

        # Another caller that is computing the same call may read different files, and our result
        # then needs a key of its own. But the holder of the lock owns the normal key, a refresh
        # must replace the result under it, and a key from ``key=`` has no alternatives.
        may_use_backup_keys = not holds_lock and self._is_miss and keys.scheme.has_variants
        for index in claimed_indexes:
            claim = self._claims[index]
            if holds_lock or claim.is_owned:
                # If our claim were evicted during the run, we could not store the result.
                self._lock_state.keys_to_keep_alive.append(claim.encoded_key)
            elif may_use_backup_keys and claim.is_contended:
                self._backup_claims[index] = Claim(self._api, self._calls[index].key)

        metadata_by_index: dict[int, Metadata] = {}
        for chunk in claims.in_chunks(claimed_indexes):
            chunk_metadata = yield from self._lock_state.read_tag_tokens(
                self._api, [tags[index] for index in chunk], self._context.base_metadata
            )
            if chunk_metadata is not None:
                metadata_by_index.update(zip(chunk, chunk_metadata, strict=True))
        if len(metadata_by_index) == len(self._calls):
            yield from self._create_witnesses()
            return [metadata_by_index[index] for index in range(len(self._calls))]

        unread_token = UnreadToken(needed_since=monotonic())
        return [
            metadata_by_index.get(index) or self._postpone(claim, tags[index], unread_token)
            for index, claim in enumerate(self._claims)
        ]

    def _create_witnesses(self) -> Procedure[None]:
        """Create the entries that can later show that a fault has hidden no invalidation."""
        api = self._api
        call_tags = self._context.source.call_tags
        assert call_tags is not None
        (key,) = api.tags.encode_keys([call_tags.any])

        # The call can do without them, so their requests get too little time to open the breaker.
        timeout_s = 0.8 * MIN_TIMEOUT_SHARE * api.options.timeout
        return api.circuit_breaker.witnesses.create_if_due(api.space, key, timeout_s)

    # --- calls that a fault has kept from claiming their keys or reading their tags ---------------

    @property
    def _call_tag(self) -> bytes | None:
        """The tag that can stand in for a claim, because every invalidation of a call deletes it.

        A key of the user's may be deleted without it, and a refresh ends by deleting it.
        """
        call_tags = self._context.source.call_tags
        has_default_keys = self._context.keys.scheme.has_variants
        if call_tags is None or not has_default_keys or not self._is_miss:
            return None
        return call_tags.any if self._api.circuit_breaker.witnesses.is_enabled else None

    def _postpone(self, claim: Claim, tags: Sequence[Key], token: UnreadToken) -> Metadata | None:
        """Return the metadata with which a call can be prepared after its run, if it can be."""
        ids = list(tag_ids(tags))
        if not claim.is_taken:
            if self._call_tag is None or isinstance(claim.failure, AccessDenied):
                return None
            ids.append(self._call_tag)
        if len(ids) > MAX_TAGS:
            return None

        self._has_unread_tokens = True
        return self._context.base_metadata._replace(tokens=tuple((each, token) for each in ids))

    def _salvage(self, results: RunResults) -> Procedure[RunResults]:
        """After a run that could not be prepared, keep the costly results and claim their keys."""
        api = self._api
        cost_s = monotonic() - self._began_at
        salvaged = list(results)

        unclaimed = {}
        for index, result in enumerate(results):
            if isinstance(result, Outcome) or not has_unread_token(result.metadata.tokens):
                continue

            # A changed key can be found only through a record that the run has just tried to store.
            claim = self._claims[index]
            is_findable = result.call.key == claim.key or not api.circuit_breaker.is_open
            is_costly = result.metadata.cost_s * len(results) >= COSTLY_S
            is_worth_saving = is_costly or api.persists(result.metadata.persist)
            if not (is_findable and is_worth_saving):
                salvaged[index] = Outcome(result.value, Status.UNPREPARED)
            elif not claim.is_taken:
                unclaimed[index] = result

        lost_indexes = [
            index
            for index, result in enumerate(salvaged)
            if isinstance(result, Outcome) and result.status is Status.UNPREPARED
        ]
        if lost_indexes and (cost_s >= COSTLY_S or self._context.base_metadata.persist):
            failure = self._claims[lost_indexes[0]].failure
            api.circuit_breaker.unstored.report(
                self._context.keys.name,
                MAY_BE_INVALIDATED if failure is None or is_outage(failure) else str(failure),
                cost_s=cost_s * len(lost_indexes) / len(results),
                count=len(lost_indexes),
            )

        # If the cache is back, choose the variants as a miss does. Otherwise the keys stay.
        if unclaimed and not api.circuit_breaker.is_open:
            with suppress(TierclusterError):
                calls = [result.call for result in unclaimed.values()]
                choices = yield from self._context.variants.choose(calls, force_search=True)
                new_claims = []
                for (index, result), choice in zip(unclaimed.items(), choices, strict=True):
                    if choice.cached is not None:
                        salvaged[index] = Outcome(result.value, Status.SUPERSEDED)
                        continue
                    salvaged[index] = result._replace(call=choice.call)
                    self._claims[index] = Claim(api, choice.call.key)
                    new_claims.append(self._claims[index])
                yield from claims.take(api, new_claims)
        return salvaged

    # --- keys that another caller has claimed -----------------------------------------------------

    def _compute_with_backup_claims(
        self, computation: Procedure[RunResults]
    ) -> Procedure[RunResults]:
        """Compute results whose keys another caller has claimed, with a backup key for each.

        Two colleagues may compute the same call at once, but from different versions of an input
        file, and both results should be kept. The other caller may also fail, and give up the key.
        """
        # The backup keys are claimed first, so that an invalidation during the run applies to them.
        yield from claims.take_free_variants(self._api, list(self._backup_claims.values()))
        results = list((yield from computation))

        to_move = {}
        for index, backup in self._backup_claims.items():
            candidate = results[index]
            if backup.is_owned and isinstance(candidate, Storable):
                to_move[index] = candidate

        # Ask the cluster which results need their backup keys. If it cannot tell, all do.
        already_cached = set[int]()
        with suppress(TierclusterError):
            # A result without inputs equals the other caller's, so it stays under the normal key,
            # unless that key has been written or deleted during our run.
            claims_without_inputs = []
            for index, result in to_move.items():
                trace = unpack_trace(result.metadata.trace)
                has_recorded_inputs = self._extra_inputs or (trace is not None and trace.inputs)
                if not has_recorded_inputs:
                    claims_without_inputs.append(self._claims[index])
            staying_claims = yield from claims.find_intact(claims_without_inputs)
            to_move = {
                index: result
                for index, result in to_move.items()
                if self._claims[index] not in staying_claims
            }

            calls = [result.call for result in to_move.values()]
            choices = yield from self._context.variants.choose(calls, force_search=True)
            indexed_choices = zip(to_move, choices, strict=True)
            already_cached = {index for index, choice in indexed_choices if choice.cached}

        for index, result in to_move.items():
            if index in already_cached:
                # The other caller has stored a result that is valid for our files, so drop ours.
                results[index] = Outcome(result.value, Status.SUPERSEDED)
                continue

            backup = self._backup_claims.pop(index)
            self._claims[index] = backup
            backup_key = ResultKey.parse(backup.encoded_key)
            assert backup_key is not None
            call = self._context.keys.scheme.in_variant(result.call, backup_key.variant)
            results[index] = result._replace(call=call)

        unused_backups = list(self._backup_claims.values())
        yield from claims.withdraw(unused_backups)
        return results

    # --- after the run ----------------------------------------------------------------------------

    def _encode_all(
        self, results: RunResults
    ) -> Procedure[tuple[list[EncodedResult], dict[int, Outcome]]]:
        """Serialize the results that are to be stored.

        Returns:
            The serialized results, and the outcome of each result that is not stored, by index.
        """
        writes: list[EncodedResult] = []
        not_stored = {}
        index = 0
        while index < len(results):
            result = results[index]
            if isinstance(result, Outcome):  # it has already been decided not to store this one
                not_stored[index] = result
            else:
                encoded: EncodedResult | Outcome
                try:
                    encoded = yield from self._encode(index, result)
                except TierclusterError as error:
                    cost_s = result.metadata.cost_s
                    reason = yield from self._context.report_refusal(error, cost_s)
                    encoded = Outcome(result.value, Status.NOT_STORED, reason)

                if isinstance(encoded, Outcome):  # it has failed
                    not_stored[index] = encoded
                else:
                    writes.append(encoded)
            index += 1

            # Hot path: the item results of an array all have the same header. Once one item result
            # is encoded, its header serves as a template for the following item results, up to the
            # first that differs.
            if self._item_result_template is not None:
                similar_item_results = self._encode_like_template(
                    self._item_result_template, results, start=index
                )
                writes += similar_item_results
                index += len(similar_item_results)
        return writes, not_stored

    def _encode(self, index: int, result: Storable) -> Procedure[EncodedResult | Outcome]:
        """Turn the result of the call at ``index`` into the entry that is to be stored."""
        # If the function has written one of its own input files, that has changed the key. The
        # result hits while that file stays as it is, if the new key can be claimed.
        claim = self._claims[index]
        if result.call.key != claim.key:
            variants = self._context.variants
            (choice,) = yield from variants.choose([result.call], force_search=self._is_miss)
            holds_lock = self._lock_state.is_exclusive
            has_moved = yield from claim.move_to(choice.call.key, is_exclusive=holds_lock)
            if not has_moved:
                cost_s = result.metadata.cost_s
                if cost_s >= LONG_RUN_S:
                    reason = str(claim.failure or INVALIDATED)
                    unstored = self._api.circuit_breaker.unstored
                    unstored.report(self._context.keys.name, reason, cost_s=cost_s)
                return Outcome(result.value, Status.NOT_STORED)
            result = result._replace(call=choice.call)

        codec = self._api.values
        is_item_result = result.batch_size is not None  # one item's result, from a batched function
        users_value = (
            item_results.part_of(result.value) if is_item_result else result.value
        )  # without a wrapper

        # An item result of numbers is packed as bytes, which the user's own serializer may not
        # accept.
        must_unpack = is_item_result and not codec.is_built_in
        value_to_encode: Any = item_results.as_pair(result.value) if must_unpack else result.value

        # 1. Serialize the value. This gives a draft, because a pickle cannot be signed yet: its
        #    signature also covers the trace, the list of inputs that a later hit must check.
        draft = draft_of(codec, value_to_encode, claim.encoded_key)

        # 2. Add to the trace what the draft has revealed, such as the libraries in a pickle.
        has_project_path = contains_path(self._project_paths, users_value, draft.buffers)
        metadata = self._complete_trace(result, draft.inputs, has_project_path=has_project_path)

        # 3. Sign the draft if it is a pickle, compress it, and add the metadata.
        payload, payload_flags = draft.finish(metadata.trace)
        payload, payload_flags = yield from self._api.compress(payload, payload_flags, metadata)
        is_bulk = len(self._calls) > 1
        entry, flags = self._api.build_entry(payload, payload_flags, metadata, is_bulk=is_bulk)

        # 4. If this is a packed item result, let the next item results copy its entry and skip
        # steps 1 to 3.
        if is_bulk and type(value_to_encode) is bytes and type(entry) is bytes:
            is_metadata_shared_by_item_results = (
                metadata is result.metadata or metadata in self._completed_metadata.values()
            )
            if is_metadata_shared_by_item_results:
                header, found_item_result, trailer = entry.partition(value_to_encode)
                is_uncompressed = found_item_result and trailer == metadata.trace
                if is_uncompressed:
                    self._item_result_template = _ItemResultTemplate(
                        result.metadata, len(value_to_encode), header, trailer, flags
                    )

        size_bytes = sum(map(len, draft.buffers))
        return self._build_write(index, result, entry, flags, size_bytes=size_bytes)

    def _encode_like_template(
        self, template: _ItemResultTemplate, results: RunResults, *, start: int
    ) -> list[EncodedResult]:
        """Encode packed item results by putting each between the template's header and trace.

        This is a shortcut for `_encode`. It begins at the index ``start``, and stops before the
        first result that does not fit the template.
        """
        metadata, size_bytes, header, trace, flags = template
        no_record = None

        writes = []
        for index in range(start, len(results)):
            result = results[index]
            claim = self._claims[index]
            if not isinstance(result, Storable):
                break

            item_result = result.value
            fits_template = (
                type(item_result) is bytes
                and len(item_result) == size_bytes
                and result.metadata is metadata
            )
            if not fits_template:
                break
            if result.call.key != claim.key:
                break  # The run has changed the key, so the new key has to be claimed first.

            data = header + item_result + trace
            if result.has_record:
                writes.append(self._build_write(index, result, data, flags, size_bytes=size_bytes))
            else:
                # Hot path: this is `_build_write` for an item result without a record.
                # ``_new(Entry, ...)`` is a quicker way to write ``Entry(...)``.
                entry = _new(Entry, (claim, data, flags, no_record))
                writes.append(_new(EncodedResult, (index, entry, metadata, size_bytes, no_record)))
        return writes

    def _complete_trace(
        self, result: Storable, pickle_inputs: tuple[Input, ...], *, has_project_path: bool
    ) -> Metadata:
        """Complete and sign a result's trace: the list of inputs that a later hit must check.

        Args:
            result: The result, with the inputs that were recorded during its run.
            pickle_inputs: The libraries whose objects are in the pickled result.
            has_project_path: Whether the result contains a path in the project's folder.

        Returns:
            The result's metadata, with the new trace.
        """
        # The item results of a batch mostly have the same metadata, which is then completed only
        # once.
        sources = (result.metadata, pickle_inputs, has_project_path)
        completed_metadata = self._completed_metadata.get(sources)
        if completed_metadata is not None:
            return completed_metadata

        input_checker = self._context.keys.scheme.input_checker
        trace = result.metadata.trace

        # A hit also needs the libraries whose objects were pickled, and the same mocks in place.
        if pickle_inputs:
            self._context.trust.dependencies.add(Trace(inputs=pickle_inputs))
        extra_inputs = (*pickle_inputs, *self._extra_inputs)
        if extra_inputs:
            trace = input_checker.add_inputs(trace, extra_inputs)

        # A result such as "/home/ann/project/out.csv" would be wrong in a colleague's checkout.
        if has_project_path:
            trace = input_checker.tie_to_checkout(trace)

        # Note the TTL, so that the result's age can be told if the user later shortens ``ttl=``.
        if self._ttl_s is not None:
            trace = repack_with_ttl(trace, self._ttl_s)

        if not trace:  # A hit has nothing to check.
            return result.metadata

        # A hit opens the files that the trace names, so it must be able to tell who wrote the list.
        trust = self._context.trust
        metadata = result.metadata._replace(trace=trust.sign(result.call, trace))

        # A signature is valid for only one key, so the next item results can reuse only an unsigned
        # trace.
        is_item_result_of_batch = result.batch_size is not None
        if is_item_result_of_batch and not trust.needs_signature(trace):
            self._completed_metadata[sources] = metadata
        return metadata

    def _build_write(
        self, index: int, result: Storable, data: bytes | Large, flags: int, *, size_bytes: int
    ) -> EncodedResult:
        """Pair a serialized result with its claim, and with its record if it gets one."""
        record = None
        attachment = None
        if result.has_record:
            preview = ""
            if self._context.has_previews:
                preview = preview_arguments(result.call, self._context.hidden_types)
            record = self._context.explainer.build_record(
                result.call,
                preview=preview,
                size_bytes=size_bytes,
                metadata=result.metadata,
                ttl_s=self._ttl_s,
                batch_size=result.batch_size,
            )
            attachment = self._context.explainer.catalog.attachment_for(record)

        entry = Entry(self._claims[index], data, flags, attachment)
        return EncodedResult(index, entry, result.metadata, size_bytes, record)

    def _store(
        self, writes: Sequence[EncodedResult], results: RunResults
    ) -> Procedure[dict[int, Outcome]]:
        """Store results in one request, and return the outcome of each by the index of its call."""
        first = results[writes[0].call_index]  # all have the same code version and cost
        assert isinstance(first, Storable)

        # Results that were quick to compute need not reach the disk before the reply is sent.
        is_quick = first.metadata.cost_s * len(self._calls) < COSTLY_S
        writer = ResultWriter(
            api=self._api,
            function=self._context.keys.name,
            ttl_s=self._ttl_s,
            began_at=self._began_at,
            is_costly=not is_quick,
            has_unread_tokens=self._has_unread_tokens,
            has_earlier_tokens=self._has_earlier_tokens,
            call_tag=self._call_tag,
            explainer=self._context.explainer,
            symbols=self._context.keys.scheme.symbols(first.call),
        )

        # The next batch may then run before the reply has been read. But a further request would
        # be held up, and that batch must know whether records were stored.
        is_only_request = len(writes) == len(results)
        has_records = writes[0].record is not None
        may_suspend = self._may_suspend and is_quick and is_only_request and not has_records
        store_once = partial(writer.store, writes, may_sync_later=is_quick, may_suspend=may_suspend)

        outcomes = {}
        try:
            yield from self._lock_state.store_with_retries(
                self._api, store_once, compute_time_s=first.metadata.cost_s
            )
        except TierclusterError as error:
            outcomes = self._handle_failed_store(error, writer, writes, results)
        yield from writer.record_stored(writes)

        history = self._context.history
        if history is not None and not outcomes:
            calls = [cast(Storable, results[write.call_index]).call for write in writes]
            yield from history.note_stored(calls, writes[0].metadata.trace)

        # Each other write has reached the cache. It was either stored, or refused because its key
        # was written or invalidated during the run.
        # Hot path: locals are quicker than enum members, and `_new` than ``Outcome(...)``.
        stored_state = State.STORED
        stored_status = Status.STORED
        no_reason = None
        for write in writes:
            index = write.call_index
            if index not in outcomes:
                is_stored = write.entry.claim.state is stored_state
                status = stored_status if is_stored else Status.SUPERSEDED
                outcomes[index] = _new(Outcome, (results[index].value, status, no_reason))
        return outcomes

    def _handle_failed_store(
        self,
        error: TierclusterError,
        writer: ResultWriter,
        writes: Sequence[EncodedResult],
        results: RunResults,
    ) -> dict[int, Outcome]:
        """Queue the unstored results for after the outage, or else report that they are not cached.

        Returns:
            The outcome of each affected result, by the index of its call.
        """
        # A request can go to several nodes. The claims on those that did answer have ended.
        unstored = [write for write in writes if not write.entry.claim.has_ended]
        if not unstored:
            return {}

        if writer.defer(unstored, error, on_done=self._lock_state.give_up):
            outcome = Outcome(None, Status.DEFERRED)
        else:
            writer.report_failure(unstored, error)
            outcome = Outcome(None, Status.NOT_STORED, reason=str(error))
        return {
            write.call_index: outcome._replace(value=results[write.call_index].value)
            for write in unstored
        }


def _mark_as_not_stored(result: Storable | Outcome, failure: Outcome) -> Outcome:
    """Give a result the status and the reason of ``failure``, unless it has failed already."""
    return result if isinstance(result, Outcome) else failure._replace(value=result.value)


def _with_inherited_tags(result: Storable | Outcome, tags: Tokens) -> Storable | Outcome:
    if isinstance(result, Outcome):  # it is not to be stored anyway
        return result
    return result._replace(metadata=add_inherited(tags, result.metadata))
