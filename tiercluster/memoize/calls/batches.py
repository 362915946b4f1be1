"""What a call of a batched function does: it takes a list of items, and each has its own entry.

    derive each item's key --> read all in bulk --> split the missing ones into batches; for each:
        claim the keys --> call the function once --> store each row if its claim is intact

A call that cannot be split safely runs whole, and neither reads nor stores anything.
The items of a batch are claimed and stored together, by the same `Load` as a single call's result.
See docs/design/calls.md#batches.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from types import FunctionType
from typing import Any, Final, NamedTuple

from tiercluster.calls.api import Api
from tiercluster.common.clock import monotonic
from tiercluster.common.stopwatch import Stopwatch
from tiercluster.errors import SerializationError
from tiercluster.memoize import switches
from tiercluster.memoize.bugs import call_user_code, nothing, shielded
from tiercluster.memoize.catalog.hits import Hits
from tiercluster.memoize.catalog.reports import Explanation
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.origins import innermost
from tiercluster.memoize.hashing.models import torch_mode
from tiercluster.memoize.inputs.depends_on import UncheckableInput
from tiercluster.memoize.inputs.watching import is_watched, record_files
from tiercluster.memoize.keys.arguments import checked_names, is_generator
from tiercluster.memoize.keys.default_keys import Call, ChangedArgument, DefaultKeys, NoKey
from tiercluster.operations.steps import Compute, FileWork, Just, Procedure
from tiercluster.values.keys import Key
from tiercluster.values.serialization import Metadata

from . import rows
from .batch_arguments import BatchParameters, Given
from .cached_calls import (
    BatchedOptions,
    Batching,
    CachedCalls,
    Caching,
    UncachedCalls,
    objection,
    why_uncached,
)
from .payoff import NOTICEABLE_CHECK_S
from .results import Computed, Load
from .rows import Row, Unsplittable
from .runs import Run, begin_run, yield_to_event_loop
from .single_flight import Fate, Outcome, Turn

MAX_BATCH_SIZE: Final = 10_000
FIRST_READ: Final = 32  # items that are read within one timeout, while their sizes are unknown
MAX_READ: Final = 1024  # items in one bulk read
# After a read within this fraction of the timeout, the next has twice the items.
QUICK_SHARE: Final = 0.1

_OPTIONS = tuple(BatchedOptions.__annotations__)
# The names by which code gets numbers that no seed determines.
_CHANCE = frozenset(("urandom", "uuid4", "secrets", "SystemRandom"))
_WHOLE = "so the call is neither split nor cached"


class _Lookup(NamedTuple):
    """The outcome of looking up a batched call's items in the cache.

    Attributes:
        keys: The cache key of each item.
        found: The cached results, by key.
        shared: The part of the key derivation that all items have in common.
    """

    keys: Sequence[Any]
    found: dict[Any, Row]
    shared: Call | None = None


def batch_caching(first: Any, batch_size: int, progress: bool, options: dict[str, Any]) -> Caching:
    """Check the arguments of `Client.batched`, and return them as a `Caching`.

    Args:
        first: The decorator's positional argument: the function, or None.
        batch_size: The most items in one run of the function.
        progress: Whether to show a progress bar.
        options: The other keyword arguments.

    Raises:
        TypeError: An option is unknown, positional or of the wrong type.
        ValueError: An option has an invalid value.
    """
    if first is not None and not callable(first) and not isinstance(first, classmethod):
        raise TypeError(f"batched() takes its options by name, such as batch_size={first!r}")
    if unknown := options.keys() - _OPTIONS:
        raise TypeError(f"batched() has no option {min(unknown)!r}: {', '.join(_OPTIONS)}")
    if type(batch_size) is not int or not 1 <= batch_size <= MAX_BATCH_SIZE:
        raise ValueError(f"batch_size must be 1 to {MAX_BATCH_SIZE}, not {batch_size!r}")
    if progress and not find_spec("tqdm"):
        raise ValueError("progress=True needs tqdm: pip install tqdm")
    split, shared = (checked_names(name, options.get(name, ())) for name in ("split", "shared"))
    if both := set(split) & set(shared):
        raise ValueError(f"{min(both)!r} cannot be both split and shared")
    others = {name: value for name, value in options.items() if name not in Batching._fields}
    return Caching(batching=Batching(batch_size, progress, split, shared), **others)


def calls_of(
    api: Api, function: Callable[..., Any], caching: Caching, hits: Hits
) -> CachedCalls | UncachedCalls:
    """Return the object that implements a function decorated with `cached` or `batched`.

    A generator function gets a warning, and is never cached.
    """
    calls = (BatchedCalls if caching.batching else CachedCalls)(api, function, caching, hits)
    if not is_generator(function):
        return calls
    calls.caveats.add(Caveat("is a generator, and cannot be cached", remedy="Return a list"))
    calls.caveats.log()
    uncached = UncachedCalls(function, "it is a generator")
    uncached.tracking = calls.tracking  # cached callers still inherit its ``depends_on``
    return uncached


class BatchedCalls(CachedCalls):
    """The operations of a function under `Client.batched`."""

    def __init__(
        self, api: Api, function: Callable[..., Any], caching: Caching, *rest: Any
    ) -> None:
        super().__init__(api, function, caching, *rest)
        assert caching.batching is not None
        self._batch_size, self._shows_progress, split, shared = caching.batching
        self._parameters = BatchParameters(function, self._keys.name, split, shared)
        self._name = self._parameters.name
        probed = self.tracking.outside.arguments if self.tracking.outside else set()
        if unusable := probed.intersection(split) | {self._name} & {*probed, *caching.ignore}:
            raise ValueError(
                f"ignore= and depends_on= cannot use {min(unusable)!r}, which holds the items; "
                "say what identifies an item with hash_by="
            )

    def _without_run(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        # The items may be an iterator, and the explanation of a miss needs them again.
        return super()._without_run(*self._parameters.given(args, kwargs).whole())

    def _in_mode(self, args: tuple[Any, ...], kwargs: dict[str, Any], mode: str) -> Procedure[Any]:
        given = self._parameters.given(args, kwargs)
        if mode == switches.ON and self._referee.is_aside():
            return self._referee.uncached(self._results(given, switches.OFF))
        results = self._results(given, mode)
        return self._api.gate.guarded(results) if mode == switches.ON else results

    def refresh(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Any]:
        given = self._parameters.given(args, kwargs)
        yield from shielded(self.invalidate(*given.whole()), self.caveats, nothing)
        mode = switches.OFF if switches.mode() == switches.OFF else switches.REFRESH
        return (yield from self._results(given, mode))

    def invalidate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[bool]:
        # The items may be an iterator, and each former home needs them again.
        return super().invalidate(*self._parameters.given(args, kwargs).whole())

    def _invalidate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[bool]:
        """Delete the results of all items, and return whether there were any.

        The items are handled separately, so that one without a key does not stop the others.
        """
        given = self._parameters.given(args, kwargs)
        was_there = False
        if not isinstance(default := self._keys.scheme, DefaultKeys):
            for arguments in given.each():
                was_there |= yield from super()._invalidate(*arguments)
            return was_there
        for group in (yield from self._if_checkable(self._groups(default, given))) or ():
            was_there |= yield from self._delete_group(group)
        return was_there

    def key_for(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Key:
        given = self._parameters.given(args, kwargs)
        if len(given.items) != 1:
            raise ValueError("each item has a key of its own: pass key_for() a list of one")
        return self._calls(given, self._shared(given), torch_mode())[0].key

    def explain(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Procedure[Explanation]:
        """Count the items that would miss, and explain the first of them."""
        given = self._parameters.given(args, kwargs)
        if why := self._why_bypassed():
            return self._explainer.said("bypassed", why)
        if not given.items:
            return self._explainer.said("bypassed", "it has no items")
        if names := self._parameters.doubtful(given):
            return self._explainer.said("bypassed", f"{names[0]} is in neither split= nor shared=")
        try:
            shared, calls = yield from self._derived(given)
        except (UncheckableInput, SerializationError) as error:
            return self._explainer.said("bypassed", why_uncached(error))
        hits = []
        for call in calls:
            hits.append((yield from self._explainer.hit_of(call)))
        for former in (yield from self._former_to_read(self._homes.current())):
            for at, call in enumerate((yield from former._derived(given))[1]):
                hits[at] = hits[at] or (yield from former._explainer.hit_of(call))
        missing = [at for at, hit in enumerate(hits) if hit is None]
        if not missing:
            count = f"{len(calls)} of {len(calls)} items"
            return self._explainer.said_of_hits(count, filter(None, hits))
        first_batch = [calls[at] for at in missing[: self._batch_size]]
        if (yield from self._import_noted(shared, first_batch)):
            return (yield from self.explain(*given.whole()))
        first = yield from self._explainer.miss(calls[missing[0]])
        count = f"{len(missing)} of {len(calls)} items miss, the first at index {missing[0]}"
        return replace(first, detail=f"{first.detail}; {count}" if first.detail else count)

    # --- keys -----------------------------------------------------------------------------------

    def _shared(self, given: Given) -> Call:
        """Derive the part of the key that all items share. Custom keys have no such part."""
        return self._keys.scheme.without_items(*given.shared())

    def _calls(self, given: Given, shared: Call, mode: object) -> list[Call]:
        """Return a `Call` with a complete key for each item. This reads files.

        Args:
            given: The arguments. In each returned call, the item replaces the list.
            shared: The result of `_shared`.
            mode: The `torch_mode` of the caller's thread, which may not be this thread.
        """
        calls = [Call(*arguments) for arguments in given.each()]
        items = given.identities(self.tracking.ignored)
        self._keys.scheme.complete_items(shared, self._name, zip(calls, items, strict=True), mode)
        return calls

    def _derived(self, given: Given) -> Procedure[tuple[Call, list[Call]]]:
        """Derive the cache keys of a batched call, without blocking an event loop.

        Return a `Call` for the arguments that all items share, and one with each item's key.
        """
        if self._payoff.has_slow_keys:
            yield from yield_to_event_loop()
        shared = self._shared(given)
        self._payoff.has_slow_keys = shared.check_s > NOTICEABLE_CHECK_S
        derive = partial(self._calls, given, shared, torch_mode())
        calls: list[Call] = (yield FileWork(derive)) if shared.group else derive()
        return shared, calls

    def _groups(self, default: DefaultKeys, given: Given) -> Procedure[list[str]]:
        """Return each item's group: the key prefix of its results in all code versions.

        An item without a key is left out.
        """
        shared = default.group(*given.shared())
        groups = []
        for item in given.identities(self.tracking.ignored):
            try:
                groups.append(default.item_group(shared, self._name, item))
            except NoKey as error:
                yield from self._go_without_key(error)
        return groups

    # --- a call ---------------------------------------------------------------------------------

    def _results(self, given: Given, mode: str) -> Procedure[Any]:
        """Return the result of a batched call, caching each item separately if that is safe.

        If splitting the call could change its result, the function runs on all items, uncached.
        """
        if (yield from shielded(self._can_split(given), self.caveats, nothing)):
            try:
                return (yield from self._by_item(given, mode))
            except Unsplittable as error:
                remedy = "An item's result must not depend on the other items"
                self.caveats.add(Caveat(f"{error}, {_WHOLE}", remedy=remedy))
                if error.result is not None and rows.count_of(error.result) == len(given.items):
                    return error.result  # its one batch was the whole call
        return (yield Compute(given.applied_to(self._function)))

    def _can_split(self, given: Given) -> Procedure[bool]:
        """Return whether the call can safely be cached item by item.

        A call without items cannot: only the function knows the type of its empty result.
        """
        yield from ()
        names = self._parameters.doubtful(given)
        self.caveats.add(*map(_doubt_about, names))
        return bool(given.items) and not names

    def _look_up(self, given: Given, mode: str) -> Procedure[_Lookup | None]:
        """Derive the keys and read the rows; None if the items have no keys."""
        began = monotonic()
        if (derived := (yield from self._if_checkable(self._derived(given)))) is None:
            return None
        shared, calls = derived
        if is_watched():
            record_files(shared.including(calls).keyed_paths)
        keys = [call.key for call in calls]
        distinct = list(dict(zip(keys, calls, strict=True)).values())
        if len(distinct) < len(keys):
            self.caveats.add(*self._of_repeated_items(calls[0]))
        found = dict[Key, Row]()
        if mode == switches.ON:
            found = yield from self._read(distinct, began)
            if len(found) < len(distinct):
                yield from self._if_checkable(self._add_former_rows(found, given, keys))
            if not found:
                self._count_miss(shared)
            if len(found) < len(distinct):
                yield from self._log_miss(next(call for call in calls if call.key not in found))
        else:
            yield from self._invalidate_former(*given.whole())
        return _Lookup(keys, found, shared)

    def _add_former_rows(
        self, found: dict[Key, Row], given: Given, keys: Sequence[Key]
    ) -> Procedure[None]:
        """Add to ``found`` the missing rows that are stored under the script's former homes."""
        for former in (yield from self._former_to_read(self._homes.after_miss())):
            began = monotonic()
            if missing := {key: at for at, key in enumerate(keys) if key not in found}:
                _, calls = yield from former._derived(given.at([*missing.values()]))
                stored = yield from former._read(calls, began)
                pairs = zip(missing, calls, strict=True)
                found |= {key: stored[call.key] for key, call in pairs if call.key in stored}

    def _by_item(self, given: Given, mode: str) -> Procedure[Any]:
        began = monotonic()
        lookup = None
        if mode != switches.OFF:
            lookup = yield from shielded(self._look_up(given, mode), self.caveats, nothing)
        keys, found, shared = lookup or _Lookup(range(len(given.items)), {})
        items = {key: at for at, key in enumerate(keys)}
        missing = [key for key in items if key not in found]
        with self._progress(len(items), len(found)) as count:
            for at in range(0, len(missing), self._batch_size):
                some = missing[at : at + self._batch_size]
                batch = given.at([items[key] for key in some])
                load = self._rows(batch, some, mode if lookup else switches.OFF, len(missing))
                found.update(zip(some, (yield from load), strict=True))
                count(len(some))
        if shared is not None and mode == switches.ON:
            review = self._referee.review(shared, began, keys[0], len(keys))
            yield from shielded(review, self.caveats, nothing)
        return rows.join(list(_in_order(found, keys)))

    def _of_repeated_items(self, call: Call) -> Iterator[Caveat]:
        """Yield warnings that equal items get one result, if the function uses randomness.

        A user who repeats a prompt for such a function wants several samples.
        """
        functions = (function for reach in call.reaches for function in reach.functions)
        used = {name for function in functions for name in _global_names(function)}
        for name in sorted(_CHANCE & used):
            if not self.tracking.leaves_out(name):
                what = "gives equal items one result, although it uses {}"
                yield Caveat(what, name, "For several samples, pair each item with a number", name)

    def _split(self, result: Any, batch: Given) -> list[Row]:
        columns = [column.value for column in batch.columns]
        found = rows.split(result, batch.items, columns, self._keys.name)
        may_count = len(found) > 1 and "enumerate" in _global_names(innermost(self._function))
        if may_count and rows.has_positions(found, batch.items):
            raise Unsplittable("returns the position of each item in its batch", result)
        return found

    def _read(self, calls: list[Call], called_at: float) -> Procedure[dict[Key, Row]]:
        """Read the cached rows by key, in bulk reads whose size adapts to their speed."""
        api = self._api
        found = dict[Key, Any]()
        at = 0
        count = FIRST_READ
        while some := calls[at : at + count]:
            began = monotonic()
            before = len(found)
            at = at + count
            read = api.get_many([call.key for call in some], found)
            yield from api.or_recompute(read, self._variants.note_unreadable)
            if len(found) - before < len(some):
                yield from self._variants.probe(some)
            if self._keys.scheme.has_outdated:
                missed = [call for call in some if call.key not in found]
                choices = yield from self._variants.choose(missed)
                for call, choice in zip(missed, choices, strict=True):
                    if choice.found:
                        found[call.key] = choice.found.value
            if monotonic() - began > QUICK_SHARE * api.options.timeout:
                count = max(count // 2, FIRST_READ)
            elif 2 * (len(found) - before) > count:  # misses say nothing about sizes
                count = min(count * 2, MAX_READ)
        found = {key: row for key, row in found.items() if rows.is_row(row)}
        if found:
            self._hits.add(self._catalog.keys, calls[0].version, monotonic() - called_at, *found)
        return found

    def _rows(self, batch: Given, missed: list[Key], mode: str, total: int) -> Procedure[list[Row]]:
        """Compute and store one batch, and return its rows.

        The keys are derived again, because earlier batches may have taken hours.

        Args:
            batch: The arguments of the batch.
            missed: The keys under which its items have missed.
            mode: See `switches.mode`.
            total: The number of missing items in the whole call.
        """
        plan = None
        if mode != switches.OFF:
            plan = yield from shielded(self._plan(batch, missed, mode), self.caveats, nothing)
        if plan is None:
            result = yield Compute(batch.applied_to(self._function))
            return self._split(result, batch)
        shared, calls, found = plan
        keys = [call.key for call in calls]
        if left := [at for at, key in enumerate(keys) if key not in found]:
            rest = batch.at(left)
            load = self._load(rest, shared, [calls[at] for at in left], mode, total)
            fallback = partial(self._rows_after_bug, rest, mode)
            loaded = yield from shielded(load, self.caveats, fallback)
            found.update(zip((keys[at] for at in left), loaded, strict=True))
        return [found[key] for key in keys]

    def _rows_after_bug(self, batch: Given, mode: str, result: Just | None) -> Procedure[list[Row]]:
        return self._split((yield from self._after_bug(*batch.whole(), mode, result)), batch)

    def _plan(
        self, batch: Given, missed: list[Key], mode: str
    ) -> Procedure[tuple[Call, list[Call], dict[Key, Row]] | None]:
        """Derive the keys of a batch again, just before it runs.

        Returns:
            The shared call, each item's call, and any rows that are cached under changed keys. None
            if the items have no keys.
        """
        if (derived := (yield from self._if_checkable(self._derived(batch)))) is None:
            return None
        shared, calls = derived
        if (yield from self._import_noted(shared, calls)):
            return (yield from self._plan(batch, missed, mode))
        keys = [call.key for call in calls]
        # An earlier batch may have changed an argument, as ``model.eval()`` does. It did so in the
        # last run, too, so that run's results are under the new keys.
        if mode == switches.ON and keys != missed:
            return shared, calls, (yield from self._read(calls, monotonic()))
        return shared, calls, {}

    def _import_noted(self, shared: Call, calls: list[Call]) -> Procedure[bool]:
        """Import what an earlier run of this batch has imported; True if that changes the keys."""
        if not (shared.awaited_modules and isinstance(self._keys.scheme, DefaultKeys)):
            return False
        noted = yield from self._catalog.read_imports(self._keys.scheme.imports_id(calls))
        return self._keys.scheme.with_imports(shared, noted).version != shared.version

    def _load(
        self, batch: Given, shared: Call, calls: list[Call], mode: str, total: int
    ) -> Procedure[list[Row]]:
        """Run the function on a batch, then cache and return each item's result.

        Args:
            batch: The arguments of the batch.
            shared: The part of the key derivation that all items have in common.
            calls: A `Call` with the key of each item.
            mode: See `switches.mode`.
            total: The number of uncached items in the user's whole call.
        """
        if mode == switches.ON and self._keys.scheme.has_outdated:
            calls = [choice.call for choice in (yield from self._variants.choose(calls))]
        compute = partial(self._compute, batch, shared.including(calls), calls, total, mode)
        load = Load(self._decorated.results, calls, Turn(), self._ttl_s, mode=mode)
        outcomes = yield from load.run(compute)
        if mode == switches.REFRESH:
            yield from self._delete_unreplaced(calls, outcomes)
        return [outcome.value for outcome in outcomes]

    def _compute(
        self,
        batch: Given,
        whole: Call,
        calls: list[Call],
        total: int,
        mode: str,
        prepared: Sequence[Metadata | None],
    ) -> Procedure[list[Computed | Outcome]]:
        """Run the function on a batch, and split its result into one for each item.

        Args:
            batch: The arguments of the batch.
            whole: A `Call` with the inputs of all items in the batch.
            calls: A `Call` with the key of each item.
            total: The number of uncached items in the user's whole call.
            mode: See `switches.mode`.
            prepared: The metadata for each item's result; None if it cannot be stored.

        Returns:
            For each item, a `Computed` to store, or an `Outcome` if it stays uncached.
        """
        # Another thread or task may have mutated an argument while the keys were being claimed.
        # For default keys, `Run.check_inputs` finds that.
        is_unchanged = bool(whole.group) or all(map(self._keys.scheme.is_unchanged, calls))
        run = begin_run(self._keys, whole)
        stopwatch = Stopwatch(is_thorough=whole.check_s > NOTICEABLE_CHECK_S)
        began = monotonic()
        result = yield from run.compute(Compute(batch.applied_to(self._function)))
        elapsed_s = monotonic() - began
        cost_s = elapsed_s / len(calls)
        if busy_s := stopwatch.busy_s(elapsed_s):
            busy_s /= len(calls)
        computed = call_user_code(self._split, result, batch)
        tracing = _traces(run, whole, result, batch.items)
        traces: list[bytes] = yield from self._api.best_effort(tracing, [], subject=self._keys.name)
        is_unchanged &= bool(traces)
        yield from run.record_imports(self._catalog, calls, self._ttl_s)
        if any(prepared) and mode == switches.ON:
            yield from self._decorated.misses.note_run(calls, cost_s, total)
        # An embedding takes milliseconds; what is costly to lose is the call as a whole.
        persist = self._api.persists(self._caching.persist, cost_s * total) or self._caching.persist
        results: list[Computed | Outcome] = []
        for at, (row, metadata) in enumerate(zip(computed, prepared, strict=True)):
            if metadata is None:
                results.append(Outcome(row, Fate.UNPREPARED))
            elif why := objection(self._decorated, rows.element(row), is_unchanged):
                results.append(Outcome(row, Fate.UNSTORED, why))
            else:
                complete = metadata._replace(
                    cost_s=cost_s, busy_s=busy_s, persist=persist, trace=traces[at]
                )
                results.append(Computed(row, calls[at], complete))
        return results

    @contextmanager
    def _progress(self, total: int, cached: int) -> Iterator[Callable[[int], object]]:
        if not self._shows_progress or cached == total:
            yield lambda count: None
            return
        name = self._keys.name.rpartition(".")[2]
        with import_module("tqdm.auto").tqdm(desc=name, total=total, initial=cached) as bar:
            yield bar.update


def _doubt_about(name: str) -> Caveat:
    return Caveat(
        f"got {{}}, which may have one row for each item, {_WHOLE}",
        f"the argument {name}",
        f"If so, pass split=[{name!r}] to batched(), and otherwise shared=[{name!r}]",
    )


def _global_names(function: Any) -> set[str]:
    """Return the names of the globals that a function uses, and of their attributes."""
    uses = analyze(function.__code__).uses if type(function) is FunctionType else ()
    return {name for use in uses if use.is_global for name in (use.name, *use.path)}


def _traces(run: Run, whole: Call, result: Any, items: list[Any]) -> Procedure[list[bytes]]:
    """Return each item's packed trace, or an empty list if the function changed an argument.

    Raises:
        SerializationError: The items' keys no longer describe the other inputs.
    """
    try:
        after = yield from run.check_inputs()
    except ChangedArgument:
        return []
    if after.files != whole.files:
        raise SerializationError(
            "it has written files that are in its key; pass outputs as strings"
        )
    return (yield from run.build_traces(whole, result, items))


def _in_order(found: Mapping[Any, Row], keys: Sequence[Any]) -> Iterator[Row]:
    """Yield the row of each key.

    A repeated item gets a copy, so that changing one result does not change another.
    """
    seen = set()
    for key in keys:
        row = found[key]
        if key in seen and row[0] in rows.SEQUENCES:
            with suppress(Exception):  # raised by a value that cannot be copied
                row = deepcopy(row)
        seen.add(key)
        yield row
