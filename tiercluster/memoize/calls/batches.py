"""Calls of a batched function, which takes a list of items and caches an item result for each.

    derive each item's key --> read all in bulk --> split the missing ones into batches; for each:
        claim the keys --> call the function once --> store each item result if its claim is intact

A call that cannot
be split safely runs whole, and neither reads nor stores anything. The items of a batch are claimed
and stored together, by the same `CacheFill` as a single call's result. A quick batch takes one
round trip, because its keys were claimed with those of other batches, and the next batch does not
wait for it (`overlap`). See docs/design/calls.md#batches.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cache, partial
from importlib import import_module
from importlib.util import find_spec
from itertools import repeat
from math import ceil, inf
from types import FunctionType
from typing import Any, Final, NamedTuple, TypeGuard, cast

from tiercluster.common.clock import monotonic
from tiercluster.errors import SerializationError, TierclusterError
from tiercluster.memoize import switches
from tiercluster.memoize.bugs import call_user_code, ignoring_bugs, with_bug_fallback
from tiercluster.memoize.catalog.catalog import REWRITE_INTERVAL_S
from tiercluster.memoize.catalog.hits import Hits
from tiercluster.memoize.catalog.kept import KeptChanges
from tiercluster.memoize.catalog.records import SAMPLE_ITEM_RESULTS, is_sampled
from tiercluster.memoize.catalog.reports import Explanation
from tiercluster.memoize.caveats import Caveat, Caveats
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.origins import innermost
from tiercluster.memoize.hashing.models import torch_mode
from tiercluster.memoize.inputs.active_watches import is_watched, record_files
from tiercluster.memoize.inputs.depends_on import UncheckableInput
from tiercluster.memoize.keys.arguments import checked_names
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.default_keys import DefaultKeys
from tiercluster.memoize.keys.errors import NoKey
from tiercluster.operations.operations import PeekOp
from tiercluster.operations.steps import Compute, FileWork, Just, Procedure
from tiercluster.procedures import scans
from tiercluster.procedures.api import Api
from tiercluster.values.envelopes import Metadata
from tiercluster.values.keys import Key
from tiercluster.values.result_keys import variant_keys

from . import claims, item_results, neighbours
from .batch_arguments import Batch, BatchParameters
from .cached_calls import Batching, CachedCalls, Caching, why_uncached
from .call_loader import INPUTS_CHANGED, reason_not_to_store, stopwatch_for_run
from .claims import MAX_BULK_KEYS, EarlyClaims
from .explanations import Hit, list_inputs
from .inheritance import current_inheritance
from .item_results import ItemResult, Unsplittable
from .key_steps import yield_to_event_loop
from .options import BatchedOptions
from .outcomes import Outcome, Status
from .overlap import Overlap
from .payoff import NOTICEABLE_CHECK_S
from .results import CacheFill, RunResults, Storable
from .runs import begin_run
from .single_flight import LockState

MAX_BATCH_SIZE: Final = 10_000
MIN_READ_SIZE: Final = 32  # items that are read within one timeout, while their sizes are unknown
MAX_READ_SIZE: Final = MAX_BULK_KEYS
QUICK_READ_FRACTION: Final = 0.1  # a read is quick if it takes at most this much of the timeout
QUICK_BATCH_S: Final = 0.1  # after a batch that has run for longer, no keys are claimed ahead

_new_storable = partial(tuple.__new__, Storable)  # quicker than the constructor
_OPTION_NAMES = tuple(BatchedOptions.__annotations__)
_NOT_SPLIT = "so the call is neither split nor cached"


class _BatchKeys(NamedTuple):
    """The cache keys of a batch.

    Attributes:
        shared_call: A call with the inputs that all items have in common.
        item_calls: A call for each item, with its key.
    """

    shared_call: Call
    item_calls: list[Call]


class _Lookup(NamedTuple):
    """The cache keys of a batch, and the item results that are cached under them."""

    shared_call: Call
    item_calls: list[Call]
    cached: dict[Key, ItemResult]

    @property
    def keys(self) -> list[Key]:
        return [call.key for call in self.item_calls]

    def index_by_missing_key(self) -> dict[Key, int]:
        """Map each key that has missed to the index of the first item that has this key."""
        indexes: dict[Key, int] = {}
        for index, key in enumerate(self.keys):
            if key not in self.cached:
                indexes.setdefault(key, index)
        return indexes

    def select(self, indexes: Sequence[int]) -> _BatchKeys:
        """Return the keys of the items at these indexes."""
        return _BatchKeys(self.shared_call, [self.item_calls[index] for index in indexes])


class _ItemResultKind(NamedTuple):
    """What item results must have in common for one sample of records to stand for them all."""

    shared_key: Key  # covers the code and the shared arguments
    is_persistent: bool


class _BatchRun(NamedTuple):
    """What one run of the function on a batch has produced.

    Attributes:
        item_results: The result, split by item.
        dependent_indexes: The item results that other items may have shaped; see `neighbours`.
        traces: The recorded inputs of each item.
        reason_not_stored: Why the item results must not be stored; None if they may be.
        cost_s: The run time per item.
        busy_s: The run time per item on an idle machine; None if the run mostly waited.
    """

    item_results: list[ItemResult]
    dependent_indexes: set[int]
    traces: list[bytes]
    reason_not_stored: str | None
    cost_s: float
    busy_s: float | None


@dataclass(slots=True)
class _BatchJob:
    """One batch that is being computed and stored.

    Attributes:
        batch: The arguments of the batch.
        shared_call: The inputs that all items have in common.
        item_calls: A call for each item, with its key.
        merged_call: A call with the inputs of all items.
        last_key: The key of the last item, before the run.
        item_results: The function's result, split by item. Empty until the function has run.
        sampled_indexes: The item results that get a record, as a sample of the batch.
    """

    batch: Batch
    shared_call: Call
    item_calls: list[Call]
    merged_call: Call
    last_key: Key
    item_results: list[ItemResult] = field(default_factory=list)
    sampled_indexes: list[int] = field(default_factory=list)


@dataclass(slots=True)
class _CallState:
    """What the batches of one call share, as they compute its missing items one after another.

    Attributes:
        mode: Whether caching is on or refreshing.
        missing_keys: The keys under which the items have missed, in the order of the batches.
        claiming: Runs the requests for early claims.
        storing: Runs the batches, each of which ends by storing its item results.
        started_item_count: How many missing items belong to the current batch or an earlier one.
        may_claim_ahead: Whether the keys of later batches may be claimed early. That is so if the
            latest batch has run for less than QUICK_BATCH_S, and its keys had not changed.
        sampled_kind: The shared key and the persistence of the last quick item results that got
            records.
        sampled_at: The monotonic time at which they did.
        has_refused_run: Whether a batch's item results could not be stored, as when it has moved a
            stream.
    """

    mode: str
    missing_keys: list[Key]
    early_claims: EarlyClaims
    claiming: Overlap
    storing: Overlap
    started_item_count: int = 0
    may_claim_ahead: bool = False
    sampled_kind: _ItemResultKind | None = None
    sampled_at: float = -inf
    has_refused_run: bool = False

    def release_unusable_claims(self) -> Procedure[None]:
        """Give up the keys that were claimed in advance, if the next batches cannot use them.

        Slow batches cannot, because the claims might expire before those batches have ended.
        """
        unused = self.early_claims.unused
        are_outdated = bool(unused) and unused[0].key != self.missing_keys[self.started_item_count]
        if are_outdated or not self.may_claim_ahead:
            yield from self.early_claims.withdraw()

    def keys_to_claim_early(self, batch_size: int) -> list[Key]:
        """Return the keys of the next few unclaimed batches, if it is time to claim them."""
        batches_per_request = MAX_BULK_KEYS // batch_size
        if not self.may_claim_ahead or batches_per_request <= 1:
            return []

        # Ask while one batch's claims are left, so that the node can work while that batch runs.
        claimed_count = len(self.early_claims.unused)
        is_running_out = claimed_count in (0, batch_size)
        if not is_running_out:
            return []

        first_unclaimed = self.started_item_count + claimed_count
        key_count = batches_per_request * batch_size
        return self.missing_keys[first_unclaimed : first_unclaimed + key_count]

    def has_recent_sample(self, kind: _ItemResultKind) -> bool:
        """Return whether an earlier batch's records can also stand for item results of this kind.

        An old sample cannot, because it would expire before the new item results do.
        """
        is_recent = monotonic() < self.sampled_at + REWRITE_INTERVAL_S
        return self.sampled_kind == kind and is_recent

    def note_sample(self, kind: _ItemResultKind) -> None:
        self.sampled_kind = kind
        self.sampled_at = monotonic()

    def forget_sample_if_lost(
        self, outcomes: Sequence[Outcome], sampled_indexes: Sequence[int]
    ) -> None:
        """Let a later batch supply records if ours were not stored, or `clear` has deleted them."""
        statuses = [outcome.status for outcome in outcomes]
        is_sample_lost = any(statuses[index] is not Status.STORED for index in sampled_indexes)
        if is_sample_lost or Status.SUPERSEDED in statuses:
            self.sampled_kind = None

    def note_finished_run(self, last_key: Key, elapsed_s: float) -> None:
        """Allow claiming ahead if the current batch was quick, and its last key is unchanged."""
        last_key_at_lookup = self.missing_keys[self.started_item_count - 1]
        are_keys_unchanged = last_key == last_key_at_lookup
        self.may_claim_ahead = elapsed_s < QUICK_BATCH_S and are_keys_unchanged


class _ReadPace:
    """Chooses how many values to ask for in one request, so that it ends within the timeout."""

    def __init__(self, timeout_s: float) -> None:
        self._quick_read_s = QUICK_READ_FRACTION * timeout_s
        self.keys_per_request = MIN_READ_SIZE

    def adjust(self, hit_count: int, elapsed_s: float) -> None:
        """Halve the size of requests after a slow read, and double it after a quick one."""
        # A read that mostly missed says nothing about how long the values take to arrive.
        has_mostly_hit = hit_count > self.keys_per_request / 2
        if elapsed_s > self._quick_read_s:
            self.keys_per_request = max(self.keys_per_request // 2, MIN_READ_SIZE)
        elif has_mostly_hit:
            self.keys_per_request = min(self.keys_per_request * 2, MAX_READ_SIZE)


def batch_caching(
    function: Any, batch_size: int, progress: bool, options: dict[str, Any]
) -> Caching:
    """Check the arguments of `Client.batched`, and return them as a `Caching`.

    Args:
        function: The decorator's positional argument: the function, or None.
        batch_size: The most items in one run of the function.
        progress: Whether to show a progress bar.
        options: The other keyword arguments.

    Raises:
        TypeError: An option is unknown, positional or of the wrong type.
        ValueError: An option has an invalid value.
    """
    is_function = callable(function) or isinstance(function, classmethod)
    if function is not None and not is_function:
        raise TypeError(f"batched() takes its options by name, such as batch_size={function!r}")

    unknown = sorted(name for name in options if name not in _OPTION_NAMES)
    if unknown:
        raise TypeError(
            f"batched() has no option {unknown[0]!r}; valid options: {', '.join(_OPTION_NAMES)}"
        )

    if type(batch_size) is not int or not 1 <= batch_size <= MAX_BATCH_SIZE:
        raise ValueError(f"batch_size must be 1 to {MAX_BATCH_SIZE}, not {batch_size!r}")
    if progress and not find_spec("tqdm"):
        raise ValueError("progress=True needs tqdm: pip install tqdm")

    # ``split=`` names the arguments with an element for each item, and ``shared=`` the others.
    split = checked_names("split", options.get("split", ()))
    shared = checked_names("shared", options.get("shared", ()))
    in_both = sorted(name for name in split if name in shared)
    if in_both:
        raise ValueError(f"{in_both[0]!r} cannot be listed in both split= and shared=")

    batching = Batching(batch_size, progress, split, shared)
    other_options = {name: value for name, value in options.items() if name not in Batching._fields}
    return Caching(batching=batching, **other_options)


class BatchedCalls(CachedCalls):
    """The operations of a function under `Client.batched`."""

    def __init__(
        self,
        api: Api,
        function: Callable[..., Any],
        caching: Caching,
        hits: Hits | None = None,
        caveats: Caveats | None = None,
        prefix: str | None = None,
    ) -> None:
        super().__init__(api, function, caching, hits, caveats, prefix)
        batching = caching.batching
        assert batching is not None
        self._batching = batching
        self._parameters = BatchParameters(
            function, self._keys.name, split=batching.split, shared=batching.shared
        )

        # Ignoring the items would give them all the same key. The functions in ``depends_on=`` are
        # called once for the whole list, so they cannot take any argument that differs by item.
        items_name = self._parameters.items_name
        misused_names = [items_name] if items_name in caching.ignore else []
        if self.tracking.depends_on:
            used_names = self.tracking.depends_on.arguments
            misused_names += [name for name in (items_name, *batching.split) if name in used_names]
        if misused_names:
            raise ValueError(
                f"ignore= and depends_on= cannot use {min(misused_names)!r}, because that "
                "argument has a value for each item; use hash_by= to choose what identifies an item"
            )

    # --- the operations of `CachedCalls` ----------------------------------------------------------

    def _call_without_running(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Procedure[Any]:
        # The items may be an iterator, and the explanation of a miss needs them again.
        args, kwargs = self._parameters.parse(args, kwargs).arguments()
        return super()._call_without_running(args, kwargs)

    def _call_in_mode(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], mode: str
    ) -> Procedure[Any]:
        batch = self._parameters.parse(args, kwargs)
        if mode != switches.ON:
            return self._call_batched(batch, mode)
        if self._monitor.should_bypass():
            return self._monitor.time_uncached_run(self._call_batched(batch, switches.OFF))
        return self._api.circuit_breaker.guard(self._call_batched(batch, mode))

    def refresh(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        batch = self._parameters.parse(args, kwargs)
        args, kwargs = batch.arguments()
        yield from ignoring_bugs(self.invalidate(args, kwargs), self.caveats)

        mode = switches.OFF if switches.mode() == switches.OFF else switches.REFRESH
        return (yield from self._call_batched(batch, mode))

    def invalidate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[bool]:
        # The items may be an iterator, and are needed again for each former name of the script.
        args, kwargs = self._parameters.parse(args, kwargs).arguments()
        return super().invalidate(args, kwargs)

    def _delete_results(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[bool]:
        """Delete the results of all items, and return whether there were any.

        The items are handled separately, so that one without a key does not stop the others.
        """
        batch = self._parameters.parse(args, kwargs)
        scheme = self._keys.scheme
        has_deleted = False

        if not isinstance(scheme, DefaultKeys):  # With ``key=``, each item has one result.
            keys = []
            for item_args, item_kwargs in batch.arguments_per_item():
                try:
                    keys.append(self._keys.key(item_args, item_kwargs))
                except NoKey:  # The item has no result, but its callers may have one.
                    yield from super()._delete_results(item_args, item_kwargs)
            for chunk in claims.in_chunks(list(dict.fromkeys(keys))):
                has_deleted |= yield from self._delete_keys(chunk, call_ids=chunk)
            return has_deleted

        # Otherwise an item has a result for each version of the code, all under one prefix. Delete
        # as many of those groups as possible in bulk.
        prefixes = yield from self._try_deriving_key(self._item_key_prefixes(scheme, batch))
        distinct_prefixes = list(dict.fromkeys(prefixes or ()))
        in_bulk = yield from scans.delete_groups_by_name(self._api, distinct_prefixes)
        for bulk_keys in claims.in_chunks(in_bulk.keys):
            yield from self._catalog.invalidate(bulk_keys)
            has_deleted = True

        # Delete the other groups one by one, and invalidate the results that have used any item.
        for some_prefixes in claims.in_chunks(distinct_prefixes):
            deleted_keys: list[str] = []
            unfinished = [prefix for prefix in some_prefixes if prefix not in in_bulk.finished]
            delete_results = self._delete_each_prefix(unfinished, on_deleted=deleted_keys.extend)
            delete_all = self._call_tags.invalidate_after(self._api, delete_results, some_prefixes)
            yield from self._api.errors.or_miss(delete_all, fallback=None)

            # Record the deletion, so that `explain` can give it as the reason for the next miss.
            yield from self._catalog.invalidate(deleted_keys)
            has_deleted |= bool(deleted_keys)
        return has_deleted

    def _delete_each_prefix(
        self, prefixes: Sequence[str], on_deleted: Callable[[list[str]], None]
    ) -> Procedure[None]:
        """Delete the keys under each prefix, and pass the deleted keys to ``on_deleted``.

        A user who has chosen to ignore the cache's errors will not retry. For that user, one
        failure must not stop the other deletions, so the error is raised only at the end.
        """
        last_error = None
        for prefix in prefixes:
            try:
                deleted_keys = yield from scans.delete_group(self._api, prefix)
                on_deleted(deleted_keys)
            except TierclusterError as error:
                user_ignores_errors = self._api.options.misses_on_error
                if not user_ignores_errors:
                    raise
                last_error = error

        if last_error is not None:
            raise last_error

    def key_for(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Key:
        batch = self._parameters.parse(args, kwargs)
        if len(batch.items) != 1:
            raise ValueError("each item has a key of its own: pass key_for() a list of one item")
        (call,) = self._derive_item_calls(batch, self._derive_shared_call(batch), torch_mode())
        return call.key

    # --- explanations -----------------------------------------------------------------------------

    def _explain(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Explanation]:
        """Say whether all items of a call would hit. If not, explain the first that would miss."""
        batch = self._parameters.parse(args, kwargs)
        bypass_reason = self._why_bypassed() or self._why_not_split(batch)
        if bypass_reason is not None:
            return self._explainer.explanation("bypassed", bypass_reason)

        try:
            keys = yield from self._derive_keys(batch)
        except (UncheckableInput, SerializationError) as error:
            return self._explainer.explanation("bypassed", why_uncached(error))

        # Find each item's result. A script may have stored some before its project was renamed.
        item_calls = keys.item_calls
        hits: list[Hit | None] = [None] * len(item_calls)
        yield from self._find_remaining_hits(item_calls, hits)
        for former in (yield from self._find_under_former_names()):
            former_keys = yield from former._derive_keys(batch)
            yield from former._find_remaining_hits(former_keys.item_calls, hits)

        missing_indexes = [index for index, hit in enumerate(hits) if hit is None]
        if not missing_indexes:
            values = yield from self._read_values(item_calls)
            unusable_count = len(values) - len(neighbours.select_usable(values))
            if unusable_count:
                detail = f"{unusable_count} of the rows may depend on items that this call lacks"
                return self._explainer.explanation("changed", detail)

            all_hits = [hit for hit in hits if hit is not None]
            hit = self._explainer.explain_hits(all_hits, f"{len(hits)} of {len(hits)} items")
            return replace(hit, inputs=list_inputs(item_calls[0], all_hits[0].trace))

        # A real call would first import the modules that the function imports in its body. Their
        # code is part of the keys, so the items might then hit.
        first_batch = [item_calls[index] for index in missing_indexes[: self._batching.batch_size]]
        have_keys_changed = yield from self._repeat_batch_imports(keys.shared_call, first_batch)
        if have_keys_changed:
            return (yield from self._explain(*batch.arguments()))

        # Explain the first miss, and say how many there are.
        call = first_batch[0]
        miss = yield from self._explainer.explain_miss(call)
        summary = (
            f"{len(missing_indexes)} of {len(item_calls)} items miss, "
            f"the first at index {missing_indexes[0]}"
        )
        detail = f"{miss.detail}; {summary}" if miss.detail else summary
        miss = replace(miss, detail=detail, inputs=list_inputs(call, packed_trace=b""))
        return (yield from self._with_keep_command(miss, call))

    def _why_not_split(self, batch: Batch) -> str | None:
        if not batch.items:
            return "the list of items is empty"
        ambiguous_names = self._parameters.find_ambiguous(batch)
        if ambiguous_names:
            return f"{ambiguous_names[0]} is in neither split= nor shared="
        return None

    def _find_remaining_hits(
        self, item_calls: list[Call], hits: list[Hit | None]
    ) -> Procedure[None]:
        """Replace each None in ``hits`` with that item's own or kept result, if there is one."""
        history = self._history
        if history is not None:
            yield from history.read()

        for index, call in enumerate(item_calls):
            candidates = history.with_kept_keys(call) if history else [call]
            for candidate in candidates:
                if hits[index] is None:
                    hits[index] = yield from self._explainer.find_hit(candidate)

    # --- keys -------------------------------------------------------------------------------------

    def _derive_keys(
        self, batch: Batch, earlier: _BatchKeys | None = None
    ) -> Procedure[_BatchKeys]:
        """Return the cache key of each item in a batch.

        In ``embed(texts, model)``, the function's code and the model are the same for all texts.
        So this shared part is hashed once, and then combined with the hash of each text.

        Args:
            batch: The arguments of the call.
            earlier: The keys that these items had before. They are reused if nothing has changed.
        """
        if self._payoff.has_slow_keys:  # let other tasks run before hashing blocks them
            yield from yield_to_event_loop()
        shared_call = self._derive_shared_call(batch)
        self._payoff.has_slow_keys = shared_call.check_s > NOTICEABLE_CHECK_S

        scheme = self._keys.scheme
        derive_item_calls = partial(self._derive_item_calls, batch, shared_call, torch_mode())
        if not isinstance(scheme, DefaultKeys):  # The user makes the keys, through ``key=``.
            return _BatchKeys(shared_call, derive_item_calls())

        if earlier is not None:
            items = batch.values_to_hash(self.tracking.ignored)
            if scheme.are_item_keys_current(earlier.shared_call, shared_call, items):
                return _BatchKeys(shared_call, earlier.item_calls)

        # Hashing an item that is a path reads its file, which an async client does in a thread.
        item_calls: list[Call] = yield FileWork(derive_item_calls)
        return _BatchKeys(shared_call, item_calls)

    def _derive_shared_call(self, batch: Batch) -> Call:
        """Derive the part of the key that all items share. Custom keys have no such part."""
        args, kwargs = batch.shared_arguments()
        return self._keys.scheme.without_items(args, kwargs, batch.items)

    def _derive_item_calls(
        self, batch: Batch, shared_call: Call, torch_settings: object
    ) -> list[Call]:
        """Turn a batch into one `Call` for each item, with its own cache key. This may read files.

        For example, ``embed(["a", "b"], model)`` becomes ``embed("a", model)`` and
        ``embed("b", model)``.

        Args:
            batch: The arguments of the batched call.
            shared_call: The part of the key that all items have in common.
            torch_settings: Settings such as ``no_grad``, which are part of the key. They are
                passed in because they are per thread, and this may run in a worker thread.
        """
        scheme = self._keys.scheme
        items = batch.values_to_hash(self.tracking.ignored)
        parameter = self._parameters.items_name

        # There is a quicker way if all items are strings or numbers. It returns None otherwise.
        if isinstance(scheme, DefaultKeys):
            calls = scheme.calls_of_plain_items(
                shared_call, parameter, items, batch.arguments_of_item
            )
            if calls is not None:
                return calls

        # Otherwise create the calls without keys, and then fill the keys in.
        calls = [Call(args, kwargs) for args, kwargs in batch.arguments_per_item()]
        calls_with_items = zip(calls, items, strict=True)
        scheme.complete_items(shared_call, parameter, calls_with_items, torch_settings)
        return calls

    def _item_key_prefixes(self, scheme: DefaultKeys, batch: Batch) -> Procedure[list[str]]:
        """Return for each item the key prefix that its results have in all code versions.

        An item without a key is left out.
        """
        args, kwargs = batch.shared_arguments()
        shared_prefix = scheme.group(args, kwargs)

        prefixes = []
        for item in batch.values_to_hash(self.tracking.ignored):
            try:
                prefixes.append(scheme.item_group(shared_prefix, self._parameters.items_name, item))
            except NoKey as error:
                yield from self._report_missing_key(error)
        return prefixes

    def _repeat_batch_imports(self, shared_call: Call, item_calls: list[Call]) -> Procedure[bool]:
        """Import what an earlier run of this batch has imported; True if that changes the keys."""
        scheme = self._keys.scheme
        if not (shared_call.modules_to_import and isinstance(scheme, DefaultKeys)):
            return False
        modules = yield from self._catalog.read_imports(scheme.imports_id(item_calls))
        return scheme.with_imports(shared_call, modules).version != shared_call.version

    # --- a whole call -----------------------------------------------------------------------------

    def _call_batched(self, batch: Batch, mode: str) -> Procedure[Any]:
        """Return the result of a batched call, caching each item separately if that is safe.

        If splitting the call could change its result, the function runs on all items, uncached.
        """
        can_split = yield from ignoring_bugs(self._can_split(batch), self.caveats)
        if not can_split:
            return (yield from self._run_whole_batch(batch))

        try:
            return (yield from self._call_item_by_item(batch, mode))
        except Unsplittable as error:
            remedy = (
                "Return one row for each item, in the order of the items. An item's row must "
                "not depend on the other items"
            )
            self.caveats.add(Caveat(f"{error}, {_NOT_SPLIT}", remedy=remedy))
            yield from self._list_as_uncached("its result does not have one row for each item")
            has_run_on_all_items = error.item_count == len(batch.items)
            if has_run_on_all_items:
                return error.result
        return (yield from self._run_whole_batch(batch))

    def _run_whole_batch(self, batch: Batch) -> Procedure[Any]:
        return self._run_as_source(batch.bind(self._function), batch.arguments_per_item())

    def _can_split(self, batch: Batch) -> Procedure[bool]:
        """Return whether the call can safely be cached item by item, and warn if that is unclear.

        A call without items cannot: only the function knows the type of its empty result.
        """
        ambiguous_names = self._parameters.find_ambiguous(batch)
        for name in ambiguous_names:
            warning = Caveat(
                f"got {{}}, which may have one row for each item, {_NOT_SPLIT}",
                subject=f"the argument {name}",
                remedy=f"If it does, pass split=[{name!r}] to batched(). If it applies to all "
                f"items, pass shared=[{name!r}]",
            )
            self.caveats.add(warning)

        if ambiguous_names:
            reason = f"{ambiguous_names[0]} is in neither split= nor shared="
            yield from self._list_as_uncached(reason)
        return bool(batch.items) and not ambiguous_names

    def _call_item_by_item(self, batch: Batch, mode: str) -> Procedure[Any]:
        """Read the cached item results, compute the missing ones, and join them all."""
        return item_results.join((yield from self._find_item_results(batch, mode)))

    def _find_item_results(self, batch: Batch, mode: str) -> Procedure[list[ItemResult]]:
        """Return the item result of each item, from the cache or else from the function."""
        started_at = monotonic()
        lookup = None
        if mode != switches.OFF:
            lookup = yield from ignoring_bugs(self._look_up(batch, mode), self.caveats)

        # If caching is off, or the items have no keys, still run ``batch_size`` at a time.
        if lookup is None:
            uncached: list[ItemResult] = []
            with self._progress_bar(total=len(batch.items), cached=0) as advance_bar:
                for indexes in self._in_batches(range(len(batch.items))):
                    uncached += yield from self._run_batch_uncached(batch.select(indexes))
                    advance_bar(len(indexes))
            return uncached

        # If an outage has hit the lookup, the items that seem to be missing may well be cached.
        breaker = self._api.circuit_breaker
        has_met_outage = breaker.is_open or breaker.state.closed_at >= started_at
        keys = lookup.keys
        in_order = yield from self._compute_missing(
            batch, lookup, mode, has_met_outage=has_met_outage and mode == switches.ON
        )

        # Reconsider whether caching this function saves more time than hashing takes.
        if mode == switches.ON:
            review = self._monitor.review_call(
                lookup.shared_call, started_at, key=keys[0], item_count=len(keys)
            )
            yield from ignoring_bugs(review, self.caveats)
        return in_order

    def _run_batch_uncached(self, batch: Batch) -> Procedure[list[ItemResult]]:
        result = yield from self._run_whole_batch(batch)
        return self._split_result(result, batch)

    def _compute_missing(
        self, batch: Batch, lookup: _Lookup, mode: str, *, has_met_outage: bool
    ) -> Procedure[list[ItemResult]]:
        """Run the function on the uncached items, in batches. Return the item results of all items.

        Args:
            batch: The arguments of the user's whole call.
            lookup: The keys of the items, and the item results that are cached.
            mode: Whether caching is on or refreshing.
            has_met_outage: Whether to look up the remaining items again once the cache is back.
        """
        # Equal items have the same key. They are computed once, and the repeats count as hits.
        index_by_missing_key = lookup.index_by_missing_key()
        missing_keys = list(index_by_missing_key)
        missing_indexes = list(index_by_missing_key.values())
        if mode == switches.ON:
            self._api.lookups.hits += len(lookup.item_calls) - len(missing_keys)

        call_state = _CallState(
            mode=mode,
            missing_keys=missing_keys,
            early_claims=EarlyClaims(self._api),
            claiming=Overlap(self.caveats),
            storing=Overlap(self.caveats),
        )
        computed: list[ItemResult] = []

        def compute_batches() -> Procedure[None]:
            cached_count = len(lookup.cached)
            total_count = cached_count + len(missing_indexes)
            with self._progress_bar(total=total_count, cached=cached_count) as advance_bar:
                for indexes in self._in_batches(missing_indexes):
                    yield from ignoring_bugs(self._claim_keys_ahead(call_state), self.caveats)
                    call_state.started_item_count += len(indexes)

                    fill = self._fill_batch(
                        batch.select(indexes), lookup.select(indexes), call_state
                    )
                    computed.extend((yield from fill))
                    advance_bar(len(indexes))
                    if has_met_outage and not self._api.circuit_breaker.is_open:
                        return

        # Leave nothing unfinished, even if a batch raises. Wait for the replies to the requests
        # that are under way, and release the keys that were claimed ahead and not used.
        compute_and_store = call_state.storing.finish_after(compute_batches())
        compute_and_finish = call_state.claiming.finish_after(compute_and_store)
        yield from claims.withdraw_on_error(call_state.early_claims.unused, compute_and_finish)
        yield from ignoring_bugs(call_state.early_claims.withdraw(), self.caveats)

        keys = lookup.keys
        by_key = lookup.cached | dict(zip(missing_keys, computed, strict=False))

        # If the batches have stopped because the cache is back, start again with the other items.
        later: dict[int, ItemResult] = {}
        if len(computed) < len(missing_keys):
            indexes = [index for index, key in enumerate(keys) if key not in by_key]
            self._api.lookups.hits -= len(indexes) - len(missing_keys[len(computed) :])  # repeats
            remaining = yield from self._find_item_results(batch.select(indexes), mode)
            later = dict(zip(indexes, remaining, strict=True))
            by_key |= {keys[index]: item_result for index, item_result in later.items()}

        in_order = _item_results_in_order(by_key, keys)
        for index, item_result in later.items():
            in_order[index] = item_result

        # An item result that may not be stored is no hit for a repeat either. For example, the
        # function has read from one stream, and still has to read from an equal one.
        if call_state.has_refused_run:
            repeats = [i for i, key in enumerate(keys) if index_by_missing_key.get(key, i) != i]
            for some in self._in_batches([index for index in repeats if index not in later]):
                repeated = yield from self._run_batch_uncached(batch.select(some))
                for index, item_result in zip(some, repeated, strict=True):
                    in_order[index] = item_result
        return in_order

    def _claim_keys_ahead(self, call_state: _CallState) -> Procedure[None]:
        """Reserve (claim) the keys of the next several batches in one request.

        A key is claimed before its result is computed, so that an invalidation during the run is
        noticed. A request for each batch would slow quick batches down, so their keys are claimed
        together. A slow batch claims its own keys when it starts.
        """
        yield from call_state.claiming.finish()  # wait for the reply to the previous request
        yield from call_state.release_unusable_claims()

        keys = call_state.keys_to_claim_early(self._batching.batch_size)
        if keys:
            yield from call_state.claiming.run(call_state.early_claims.take(keys))

    def _in_batches(self, indexes: Sequence[int]) -> Iterator[Sequence[int]]:
        batch_size = self._batching.batch_size
        for start in range(0, len(indexes), batch_size):
            yield indexes[start : start + batch_size]

    @contextmanager
    def _progress_bar(self, total: int, cached: int) -> Iterator[Callable[[int], object]]:
        """Show a progress bar if the user has asked for one, and yield a function to advance it."""
        if not self._batching.progress or cached == total:
            yield lambda count: None
            return
        name = self._keys.name.rpartition(".")[2]
        with import_module("tqdm.auto").tqdm(desc=name, total=total, initial=cached) as bar:
            yield bar.update

    # --- reading item results ---------------------------------------------------------------------

    def _look_up(self, batch: Batch, mode: str) -> Procedure[_Lookup | None]:
        """Derive a cache key for each item, and read the results that are cached under them.

        Return None if the items cannot be cached, for example because one cannot be hashed.
        """
        started_at = monotonic()
        keys = yield from self._try_deriving_key(self._derive_keys(batch))
        if keys is None:
            return None

        call_by_key = {call.key: call for call in keys.item_calls}
        distinct_calls = list(call_by_key.values())

        # If a cached function is calling this one, its result depends on the same files, and must
        # be invalidated whenever an item is.
        if is_watched():
            record_files(keys.shared_call.including(keys.item_calls).keyed_paths)
        outer_run = current_inheritance()
        if outer_run is not None:
            yield from self._pass_dependencies_to(outer_run, distinct_calls)

        # A refresh treats all items as missing. It deletes the results that it would not overwrite:
        # those from before a kept change, or a renaming of the script's project.
        if mode != switches.ON:
            yield from self._delete_kept_results(keys.item_calls)
            yield from self._invalidate_under_former_names(*batch.arguments())
            return _Lookup(keys.shared_call, keys.item_calls, cached={})

        tried = self._trust.kept_changes
        cached = yield from self._read_item_results(distinct_calls, started_at)
        lookup = _Lookup(keys.shared_call, keys.item_calls, cached)

        missed = []
        if len(cached) < len(distinct_calls):
            yield from self._try_deriving_key(self._read_earlier_keys(batch, lookup, tried))
            missed = [call for call in distinct_calls if call.key not in cached]
            if missed:
                yield from self._announce_changes(missed)
            if not cached:
                self._count_miss(lookup.shared_call)

        first_miss = missed[0] if missed else None
        yield from self._log.batch(len(cached), len(missed), first_miss, self._explainer)
        return lookup

    def _read_earlier_keys(
        self, batch: Batch, lookup: _Lookup, tried: KeptChanges
    ) -> Procedure[None]:
        """Add to ``lookup`` what was stored before a kept change, or a renaming of the project."""
        for function in (yield from self._find_earlier_functions(tried)):
            started_at = monotonic()
            missing = lookup.index_by_missing_key()
            if not missing:
                return

            items = batch.select(list(missing.values()))
            old_item_results = yield from function._read_item_results_for_new_keys(
                items, list(missing), started_at
            )
            lookup.cached.update(old_item_results)

    def _read_item_results_for_new_keys(
        self, batch: Batch, new_keys: list[Key], started_at: float
    ) -> Procedure[dict[Key, ItemResult]]:
        """Read the item results under this function's name, and return them by ``new_keys``."""
        old_keys = yield from self._derive_keys(batch)

        # The kept item results may have been computed after an import in the function's body.
        scheme = self._keys.scheme
        if (
            old_keys.shared_call.modules_to_import
            and self._history
            and isinstance(scheme, DefaultKeys)
        ):
            scheme.with_imports(old_keys.shared_call, self._history.modules_of_kept_code())
            old_keys = yield from self._derive_keys(batch)

        item_results_by_old_key = yield from self._read_item_results(
            old_keys.item_calls, started_at
        )
        return {
            new_key: item_results_by_old_key[old_call.key]
            for new_key, old_call in zip(new_keys, old_keys.item_calls, strict=True)
            if old_call.key in item_results_by_old_key
        }

    def _read_item_results(
        self, calls: list[Call], called_at: float
    ) -> Procedure[dict[Key, ItemResult]]:
        """Return the cached item results of these items by key, and count them as hits.

        Args:
            calls: A call for each item, with its key.
            called_at: The monotonic time at which the lookup began, for the statistics.
        """
        if not self._trust.kept_changes:
            values = yield from self._read_values(calls)
            cached = item_results.select_item_results(neighbours.select_usable(values))
            if cached:
                first_hit = next(call for call in calls if call.key in cached)
                self._count_hits(first_hit, cached.keys(), monotonic() - called_at)
            return cached

        # After a kept change, read the items' own keys and their kept keys together.
        candidates_by_item = yield from self._with_kept_keys(calls)
        all_candidates = [call for candidates in candidates_by_item for call in candidates]
        values = yield from self._read_values(all_candidates)
        found_item_results = item_results.select_item_results(neighbours.select_usable(values))

        cached = {}
        hits_by_version = defaultdict[str, list[Call]](list)
        for call, candidates in zip(calls, candidates_by_item, strict=True):
            nearest = next((each for each in candidates if each.key in found_item_results), None)
            if nearest is not None:
                cached[call.key] = found_item_results[nearest.key]
                hits_by_version[nearest.version].append(nearest)

        for hits in hits_by_version.values():
            self._count_hits(hits[0], [hit.key for hit in hits], monotonic() - called_at)
            called_at = monotonic()  # The time so far is counted only once.
        return cached

    def _read_values(self, calls: list[Call]) -> Procedure[dict[Key, Any]]:
        """Read the cached values of these calls in bulk, and return them by key.

        Each request must finish within the timeout, but the sizes of the values are unknown. So
        the number of keys in a request starts small, and grows while values arrive quickly.
        """
        values: dict[Key, Any] = {}
        pace = _ReadPace(self._api.options.timeout)
        has_mostly_missed = False
        position = 0
        while position < len(calls):
            # If the last page mostly missed, the next probably will too, so take many keys at once.
            page_size = MAX_READ_SIZE if has_mostly_missed else pace.keys_per_request
            page = calls[position : position + page_size]
            position += len(page)

            # If the page needs several requests, first ask which of its calls have a value at all.
            # If that request fails, they all miss.
            unread = page
            if len(page) > pace.keys_per_request:
                unread = (yield from self._api.errors.or_recompute(self._select_stored(page))) or []

            hit_count = 0
            while unread:
                chunk = unread[: pace.keys_per_request]
                unread = unread[len(chunk) :]

                started_at = monotonic()
                found_count = yield from self._variants.read_values(chunk, into=values)
                pace.adjust(found_count, elapsed_s=monotonic() - started_at)
                hit_count += found_count
            has_mostly_missed = hit_count <= len(page) / 2
        return values

    def _select_stored(self, calls: list[Call]) -> Procedure[list[Call]]:
        """Return those calls that have an entry under one of the keys that a read would try."""
        keys = self._api.space.encode_keys([call.key for call in calls])
        if self._keys.scheme.searches_all_variants:
            keys = [variant_key for key in keys for variant_key in variant_keys(key)]
        keys_per_call = len(keys) // len(calls)

        peek = PeekOp(keys)
        yield peek
        stored = {index // keys_per_call for index, version in enumerate(peek.versions) if version}
        return [calls[index] for index in sorted(stored)]

    # --- computing item results -------------------------------------------------------------------

    def _fill_batch(
        self, batch: Batch, missed: _BatchKeys, call_state: _CallState
    ) -> Procedure[list[ItemResult]]:
        """Compute, store and return the item results of one batch that has missed.

        Args:
            batch: The arguments of the batch.
            missed: The keys under which its items have missed.
            call_state: What all batches of the user's call share.
        """
        mode = call_state.mode
        call_state.may_claim_ahead = False  # set again after the run, if the batch was quick

        # Earlier batches may have taken hours, so the inputs may have changed since the lookup.
        lookup = yield from ignoring_bugs(self._look_up_again(batch, missed, mode), self.caveats)
        if lookup is None:  # the arguments can no longer be hashed
            call_state.has_refused_run = True
            return (yield from self._run_batch_uncached(batch))

        keys = lookup.keys
        if mode == switches.ON:
            self._api.lookups.count_many(hits=len(lookup.cached), total=len(keys))

        # Usually the second lookup has found nothing, and the whole batch runs.
        missing = _BatchKeys(lookup.shared_call, lookup.item_calls)
        if lookup.cached:
            indexes = [index for index, key in enumerate(keys) if key not in lookup.cached]
            if not indexes:
                return [lookup.cached[key] for key in keys]
            batch = batch.select(indexes)
            missing = lookup.select(indexes)

        # A bug of ours only leaves the item results uncached.
        missing_keys = [call.key for call in missing.item_calls]
        compute = self._compute_and_store(batch, missing, call_state)
        fallback = partial(self._item_results_after_bug, batch, mode)
        computed = yield from with_bug_fallback(compute, self.caveats, fallback)
        by_key = lookup.cached | dict(zip(missing_keys, computed, strict=True))
        return [by_key[key] for key in keys]

    def _item_results_after_bug(
        self, batch: Batch, mode: str, result: Just | None
    ) -> Procedure[list[ItemResult]]:
        args, kwargs = batch.arguments()
        value = yield from self._finish_after_bug(args, kwargs, mode, result)
        return self._split_result(value, batch)

    def _look_up_again(
        self, batch: Batch, missed: _BatchKeys, mode: str
    ) -> Procedure[_Lookup | None]:
        """Derive the keys of a batch again just before it runs, and read them if they have changed.

        For example, the first batch may call ``model.eval()``, which changes the model and so the
        keys of all later items. The program's previous run did the same, so their results may be
        cached under the new keys.

        Returns:
            The current keys, and the item results found under them. None if the arguments cannot be
            hashed.
        """
        keys = yield from self._try_deriving_key(self._derive_keys(batch, earlier=missed))
        if keys is None:
            return None
        shared_call, item_calls = keys

        # Modules that the function imports in its body are part of the keys. Import those that it
        # needed the last time, and start again if that changes the keys.
        have_imports_changed_keys = yield from self._repeat_batch_imports(shared_call, item_calls)
        if have_imports_changed_keys:
            return (yield from self._look_up_again(batch, missed, mode))

        cached: dict[Key, ItemResult] = {}
        if mode == switches.ON and item_calls is not missed.item_calls:
            current_keys = [call.key for call in item_calls]
            missed_keys = [call.key for call in missed.item_calls]
            if current_keys != missed_keys:
                cached = yield from self._read_item_results(item_calls, called_at=monotonic())
        return _Lookup(shared_call, item_calls, cached)

    def _compute_and_store(
        self, batch: Batch, keys: _BatchKeys, call_state: _CallState
    ) -> Procedure[list[ItemResult]]:
        """Run the function on a batch, then cache and return each item's result.

        This returns once the item results are sent. The node's reply may be read only after the
        next batch has run; see `overlap`.
        """
        # An item that has missed may still have a result for other files or another environment. It
        # then gets another variant, so as not to overwrite that result.
        item_calls = keys.item_calls
        if call_state.mode == switches.ON and self._keys.scheme.searches_all_variants:
            choices = yield from self._variants.choose(item_calls)
            item_calls = [choice.call for choice in choices]

        merged_call = keys.shared_call.including(item_calls)
        job = _BatchJob(
            batch, keys.shared_call, item_calls, merged_call, last_key=item_calls[-1].key
        )
        fill = CacheFill(
            self._computing.decorated.context,
            calls=item_calls,
            lock_state=LockState(),
            ttl_s=self._ttl_s,
            existing_claims=call_state.early_claims.hand_over([call.key for call in item_calls]),
            mode=call_state.mode,
            may_suspend=True,
        )

        def fill_and_clean_up() -> Procedure[None]:
            outcomes = yield from fill.run(partial(self._compute_results, job, call_state))
            call_state.forget_sample_if_lost(outcomes, job.sampled_indexes)
            if call_state.mode == switches.REFRESH:
                yield from self._delete_unreplaced(item_calls, outcomes)

        yield from call_state.storing.run(fill_and_clean_up())
        return job.item_results

    def _compute_results(
        self, job: _BatchJob, call_state: _CallState, item_metadata: Sequence[Metadata | None]
    ) -> Procedure[RunResults]:
        """Run the function, leave its item results in ``job``, and return what to store."""
        run = yield from self._run_batch(job.batch, job.merged_call, job.item_calls)
        job.item_results.extend(run.item_results)
        if run.reason_not_stored is not None:
            call_state.has_refused_run = True

        results = self._results_to_store(run, job.item_calls, item_metadata, call_state)
        job.sampled_indexes = _add_records_to_sample(results, job.shared_call, call_state)

        elapsed_s = run.cost_s * len(job.item_calls)
        call_state.note_finished_run(job.last_key, elapsed_s)
        return results

    def _run_batch(
        self, batch: Batch, merged_call: Call, item_calls: list[Call]
    ) -> Procedure[_BatchRun]:
        """Run the function on a batch, measuring its time and recording the inputs that it reads.

        Args:
            batch: The arguments of the batch.
            merged_call: A call with the inputs of all items in the batch.
            item_calls: A call for each item, with its key.
        """
        # Another thread may have changed an argument since the keys were derived. Default keys are
        # checked after the run anyway.
        scheme = self._keys.scheme
        were_keys_valid = isinstance(scheme, DefaultKeys) or all(
            map(scheme.is_unchanged, item_calls)
        )

        run = begin_run(self._keys, self._trust.libraries, merged_call)
        stopwatch = stopwatch_for_run(hashing_s=merged_call.check_s)
        started_at = monotonic()
        value = yield from run.compute(Compute(batch.bind(self._function)))
        elapsed_s = monotonic() - started_at
        busy_s = stopwatch.busy_s(elapsed_s)
        split_results = call_user_code(self._split_result, value, batch)

        # Check that the keys still describe the inputs, and list the other inputs of each item.
        traces: list[bytes] = []
        reason_not_stored = None
        try:
            call_after_run = yield from run.check_inputs()
            if call_after_run.files != merged_call.files:
                raise SerializationError(
                    "it wrote to files that are also its inputs; pass output paths as strings, not "
                    "as Path objects"
                )
            traces = yield from run.build_traces(merged_call, value, batch.items)
        except TierclusterError as error:
            reason_not_stored = yield from self._computing.decorated.context.report_refusal(
                error, elapsed_s
            )
        if not were_keys_valid:
            reason_not_stored = INPUTS_CHANGED

        # The modules that the function has imported are part of its keys. Let later calls know.
        yield from run.record_imports(self._catalog, item_calls, self._ttl_s)

        # The names in the code tell whether the items may have shaped each other's rows.
        names = _global_names(innermost(self._function))
        for code in merged_call.reachable_code:
            names |= code.names.read | code.names.possible_attributes

        return _BatchRun(
            item_results=split_results,
            dependent_indexes=neighbours.find_dependent_rows(value, names),
            traces=traces,
            reason_not_stored=reason_not_stored,
            cost_s=elapsed_s / len(item_calls),
            busy_s=None if busy_s is None else busy_s / len(item_calls),
        )

    def _split_result(self, result: Any, batch: Batch) -> list[ItemResult]:
        """Split the function's result into item results, or raise `Unsplittable`."""
        try:
            return self._split_and_check(result, batch)
        except Unsplittable as error:
            error.note_batch(result, len(batch.items))
            raise

    def _split_and_check(self, result: Any, batch: Batch) -> list[ItemResult]:
        split_values = [argument.value for argument in batch.split_arguments]
        split_results = item_results.split(result, batch.items, split_values, self._keys.name)

        # A result such as ``{"id": i}`` from ``enumerate(items)`` would be different in another
        # batch, so it must not be cached. A single item result is too little to recognize that by.
        if len(split_results) > 1:
            uses_enumerate = "enumerate" in _global_names(innermost(self._function))
            if uses_enumerate and item_results.contain_batch_positions(split_results, batch.items):
                raise Unsplittable("returns the position of each item in its batch")
        return split_results

    def _results_to_store(
        self,
        run: _BatchRun,
        item_calls: list[Call],
        item_metadata: Sequence[Metadata | None],
        call_state: _CallState,
    ) -> list[Storable | Outcome]:
        """Pair each item result with its metadata, or else with the reason not to store it."""
        # A record for each of many quick item results would be too slow, so only a sample of them
        # later gets records.
        batch_size = len(item_calls)
        has_record = not is_sampled(item_calls[0].version, batch_size, run.cost_s)

        # Costly results are kept on disk. One item may take only milliseconds, so the estimated
        # cost of all missing items decides.
        persist = self._caching.persist
        if self._api.persists(persist, cost_s=run.cost_s * len(call_state.missing_keys)):
            persist = True

        @cache  # Most items have the same metadata and inputs.
        def completed(metadata: Metadata, trace: bytes) -> Metadata:
            return metadata._replace(
                cost_s=run.cost_s,
                keeps_cost=not has_record,  # statistics normally take the cost from the record
                busy_s=run.busy_s,
                persist=persist,
                trace=trace,
            )

        first_metadata = item_metadata[0]
        if first_metadata and self._are_all_storable_alike(run, item_metadata):  # the usual case
            # Hot path: `zip` and `map` avoid running Python code for each item.
            storable_fields = zip(
                run.item_results,
                item_calls,
                repeat(completed(first_metadata, run.traces[0])),
                repeat(batch_size),
                repeat(has_record),
            )
            return list(map(_new_storable, storable_fields))

        as_stored = run.item_results
        if run.dependent_indexes:
            keys = [call.key for call in item_calls]
            as_stored = neighbours.with_memberships(run.item_results, keys, run.dependent_indexes)

        results: list[Storable | Outcome] = []
        for index, metadata in enumerate(item_metadata):
            item_result = run.item_results[index]
            if metadata is None:  # a request for this item has failed before the run
                results.append(Outcome(item_result, Status.UNPREPARED))
                continue

            reason = run.reason_not_stored or self._reason_not_to_store(item_result)
            if reason is not None:
                results.append(Outcome(item_result, Status.NOT_STORED, reason))
                continue

            metadata = completed(metadata, run.traces[index])
            call = item_calls[index]
            results.append(Storable(as_stored[index], call, metadata, batch_size, has_record))
        return results

    def _are_all_storable_alike(
        self, run: _BatchRun, item_metadata: Sequence[Metadata | None]
    ) -> bool:
        """Return whether all item results may be stored unchecked, with the same metadata."""
        if run.reason_not_stored is not None or run.dependent_indexes:
            return False

        # Only ``unless=`` can object to numbers. The item results of a batch are all packed, or
        # none is.
        are_packed_numbers = isinstance(run.item_results[0], bytes)
        if not are_packed_numbers or self._caching.unless is not None:
            return False
        return _are_equal(item_metadata) and _are_equal(run.traces)

    def _reason_not_to_store(self, item_result: ItemResult) -> str | None:
        if isinstance(item_result, bytes) and self._caching.unless is None:
            return None  # Nothing else can object to numbers, so they need not be unpacked.
        return reason_not_to_store(self._computing.decorated, item_results.element_of(item_result))


def _are_equal(values: Sequence[object]) -> bool:
    return values.count(values[0]) == len(values)


def _add_records_to_sample(
    results: list[Storable | Outcome], shared_call: Call, call_state: _CallState
) -> list[int]:
    """Mark a few of a quick batch's results to be stored with a record. Return their indexes.

    Writing a record for each of thousands of quick item results would be slow. So a small sample
    stands for all those that have the same code and shared arguments.
    """
    first = next(filter(_lacks_record, results), None)
    if first is None:
        return []

    kind = _ItemResultKind(shared_key=shared_call.key, is_persistent=bool(first.metadata.persist))
    if call_state.has_recent_sample(kind):
        return []
    call_state.note_sample(kind)

    # Spread the sample out, so that some of it remains if the user invalidates a range of items.
    unrecorded = [index for index, result in enumerate(results) if _lacks_record(result)]
    indexes = unrecorded[:: ceil(len(unrecorded) / SAMPLE_ITEM_RESULTS)]
    for index in indexes:
        results[index] = cast(Storable, results[index])._replace(has_record=True)
    return indexes


def _lacks_record(result: Storable | Outcome) -> TypeGuard[Storable]:
    return isinstance(result, Storable) and not result.has_record


def _global_names(function: Any) -> set[str]:
    """Return the names of the globals that a function uses, and of their attributes."""
    if type(function) is not FunctionType:
        return set()
    uses = analyze(function.__code__).uses
    return {name for use in uses if use.is_global for name in (use.name, *use.attribute_path)}


def _item_results_in_order(
    item_results_by_key: Mapping[Key, ItemResult], keys: Sequence[Key]
) -> list[ItemResult]:
    """Return the item result of each key.

    A repeated item gets a copy, so that changing one result does not change another.
    """
    if len(item_results_by_key) == len(keys):  # no item is repeated
        return [item_results_by_key[key] for key in keys]

    ordered_item_results = []
    seen_keys = set()
    for key in keys:
        item_result = item_results_by_key[key]
        # Only the elements of a list or tuple need a copy. Joining arrays or tables copies them.
        if key in seen_keys and item_results.is_from_sequence(item_result):
            with suppress(Exception):  # a value that cannot be copied is shared instead
                item_result = deepcopy(item_result)
        seen_keys.add(key)
        ordered_item_results.append(item_result)
    return ordered_item_results
