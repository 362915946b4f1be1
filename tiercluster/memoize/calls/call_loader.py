"""Runs a cached function for a single call, and has the result stored if its inputs are unchanged.

`single_flight` decides which of the callers that have missed does this, and `results` stores.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.common.stopwatch import Stopwatch
from tiercluster.errors import SerializationError, TierclusterError
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.inputs.depends_on import UncheckableInput
from tiercluster.memoize.keys.call import Call, can_key_change, has_default_key
from tiercluster.memoize.keys.errors import ImportedLate
from tiercluster.operations.steps import Compute, Just, Procedure
from tiercluster.values.envelopes import Metadata

from .call_log import CallLog
from .claims import Claim
from .key_steps import complete_key, repeat_earlier_imports
from .outcomes import EXCLUDED, Outcome, Status
from .payoff import NOTICEABLE_CHECK_S
from .results import CacheFill, RunResults, Storable, StoreContext
from .runs import Run, begin_run
from .single_flight import LockState

if TYPE_CHECKING:
    from .cached_calls import Caching

INPUTS_CHANGED: Final = "its inputs changed between the cache lookup and the start of the function"


class Decorated(NamedTuple):
    """The objects that all calls of one cached function share."""

    function: Callable[..., Any]
    caching: Caching
    context: StoreContext
    log: CallLog


class TimedResult(NamedTuple):
    """What a function has returned, and how long it ran.

    Attributes:
        busy_s: The time that it would take on an idle machine; None if it mostly waited.
    """

    value: Any
    cost_s: float
    busy_s: float | None


class CallLoader:
    """The `Loader` for one call, which runs the function and stores its result.

    The result is stored only if the key still describes what the function has read. Otherwise later
    calls would get a result of other inputs.
    """

    def __init__(
        self,
        decorated: Decorated,
        call: Call,
        ttl_s: float | None,
        claim: Claim | None,
        mode: str,
        *,
        is_miss: bool,
    ) -> None:
        """Prepare to compute and store the result of one call. Nothing happens yet.

        Args:
            decorated: The function, and the objects that all its calls share.
            call: The arguments and the key.
            ttl_s: The TTL of the result.
            claim: The reservation of the key, if the read that missed has made one.
            mode: `switches.REFRESH` if the user has asked for a new result, or else `switches.ON`.
            is_miss: False if the run replaces a result that may still be stored.
        """
        self.call = call
        self._decorated = decorated
        self._ttl_s = ttl_s
        self._claim = claim
        self._mode = mode
        self._is_miss = is_miss

        self._context = decorated.context
        self.api = self._context.api
        self._keys = self._context.keys
        self._catalog = self._context.explainer.catalog

    @property
    def encoded_key(self) -> bytes:
        """The key of the call's first variant, so that callers of all variants share one lock."""
        first_variant = self._keys.scheme.in_variant(self.call, 0)
        return self.api.space.encode_key(first_variant.key)

    @property
    def owns_claim(self) -> bool:
        return self._claim is not None and self._claim.is_owned

    def read(self) -> Procedure[Just | None]:
        """Return the cached result if there is one by now, in any variant of the call."""
        variants = self._context.variants
        if not self._keys.scheme.has_variants:
            lookup = self.api.lookup(self.api.space.encode_key(self.call.key))
            return (yield from self.api.errors.or_recompute(lookup, variants.on_unreadable_result))

        (choice,) = yield from variants.choose([self.call], force_search=True)
        self.call = choice.call
        return choice.cached

    def compute_and_store(self, lock_state: LockState) -> Procedure[Outcome]:
        """Run the function, and try to cache its result."""
        # If the key has changed while we waited for another caller, the new key may have a result.
        if lock_state.may_have_waited:
            cached = yield from self._read_if_key_has_changed()
            if cached is not None:
                return Outcome(cached.value, Status.ALREADY_CACHED)

        if self._is_miss:
            yield from self._decorated.log.miss(self.call, self._context.explainer)

        return (yield from self._fill_cache(lock_state))

    def _fill_cache(self, lock_state: LockState) -> Procedure[Outcome]:
        """Have `CacheFill`, which handles batches, run and store this call as a batch of one."""

        def run_function(metadata_per_call: Sequence[Metadata | None]) -> Procedure[RunResults]:
            (metadata,) = metadata_per_call
            result = yield from self._run_function(lock_state, metadata)
            return [result]

        fill = CacheFill(
            self._context,
            calls=[self.call],
            lock_state=lock_state,
            ttl_s=self._ttl_s,
            existing_claims=[self._claim] if self._claim else [],
            mode=self._mode,
        )
        (outcome,) = yield from fill.run(run_function)
        return outcome

    def can_prepare(self) -> Procedure[bool]:
        # Pass no lock, because a lock's holder may overwrite the entry, and so a newer result.
        return CacheFill(self._context, [self.call], LockState(), self._ttl_s).can_prepare()

    def _read_if_key_has_changed(self) -> Procedure[Just | None]:
        has_changed = yield from self._update_key()
        if not has_changed:
            return None
        return (yield from self.read())

    def _update_key(self) -> Procedure[bool]:
        """Derive the key again after waiting for another caller, and return whether it has changed.

        That caller's run may have written an input file or imported a module. Both are part of the
        key, so its result is then under another key than the one that we have missed.
        """
        old_call = self.call
        if not can_key_change(old_call):
            return False

        new_call = yield from self._derive_key_again(old_call)
        if new_call is None or new_call.key == old_call.key:
            return False
        self.call = new_call
        return True

    def _derive_key_again(self, old_call: Call) -> Procedure[Call | None]:
        """Return the call with the key for its current inputs; None if they cannot be hashed."""
        try:
            call = self._keys.scheme.call(old_call.args, old_call.kwargs)
            call = yield from complete_key(self._keys, call)
            call = yield from repeat_earlier_imports(self._keys, self._catalog, call)
        except UncheckableInput, SerializationError:
            return None

        # Keep the key's last digit (its variant), so that only a changed input changes the key.
        return self._keys.scheme.in_variant(call, old_call.variant)

    def _run_function(
        self, lock_state: LockState, metadata: Metadata | None
    ) -> Procedure[Storable | Outcome]:
        """Run the function, and return its result with the metadata to store.

        If the result must not be stored, return an `Outcome` with the reason instead. ``metadata``
        is None if the cluster has failed before the run.
        """
        # The inputs may have changed since the key was derived, as while waiting for a lock.
        was_key_valid_at_start = self._is_key_still_valid(lock_state)
        run = begin_run(self._keys, self._context.trust.libraries, self.call)
        timed = yield from self._run_and_time(run, lock_state)

        if metadata is None:
            return Outcome(timed.value, Status.UNPREPARED)
        if not was_key_valid_at_start:
            return Outcome(timed.value, Status.NOT_STORED, INPUTS_CHANGED)
        reason = reason_not_to_store(self._decorated, timed.value)
        if reason is not None:
            if reason != EXCLUDED:  # which the user has asked for
                yield from self._context.explainer.catalog.record_uncached_call(reason)
            return Outcome(timed.value, Status.NOT_STORED, reason)

        return (yield from self._attach_used_inputs(run, timed, metadata))

    def _attach_used_inputs(
        self, run: Run, timed: TimedResult, metadata: Metadata
    ) -> Procedure[Storable | Outcome]:
        """Pair a result with the files and variables that its run used, for later hits to check.

        If an input has changed during the run, or cannot be checked, return the reason instead.
        """
        try:
            call_after_run = yield from self._check_inputs_after_run(run)
            (trace,) = yield from run.build_traces(call_after_run, timed.value)
        except TierclusterError as error:
            reason = yield from self._context.report_refusal(error)
            return Outcome(timed.value, Status.NOT_STORED, reason)

        metadata = metadata._replace(cost_s=timed.cost_s, busy_s=timed.busy_s, trace=trace)
        return Storable(timed.value, call_after_run, metadata)

    def _run_and_time(self, run: Run, lock_state: LockState) -> Procedure[TimedResult]:
        """Call the user's function, and measure how long it takes."""
        call = self.call
        function = partial(self._decorated.function, *call.args, **call.kwargs)

        stopwatch = stopwatch_for_run(hashing_s=call.check_s)

        started_at = monotonic()
        with lock_state.while_function_runs():
            value = yield from run.compute(Compute(function))
        elapsed_s = monotonic() - started_at
        busy_s = stopwatch.busy_s(elapsed_s)

        call.run_times = elapsed_s, busy_s  # `PayoffMonitor` reads them when the call has ended
        return TimedResult(value, cost_s=elapsed_s, busy_s=busy_s)

    def _is_key_still_valid(self, lock_state: LockState) -> bool:
        """Return False if another thread or task has changed an argument since the key was derived.

        A default key is verified after the run anyway, so it needs this extra check only after a
        wait for another caller. An argument could be changed during that wait, and changed back
        during the run.
        """
        if has_default_key(self.call) and not lock_state.may_have_waited:
            return True
        return self._keys.scheme.is_unchanged(self.call)

    def _check_inputs_after_run(self, run: Run) -> Procedure[Call]:
        """Return the call with its final key, which covers any modules that the run imported."""
        try:
            return (yield from run.check_inputs())
        except ImportedLate as late:
            yield from run.record_imports(self._catalog, [self.call], self._ttl_s)
            return (yield from run.add_late_imports_to_key(late))


def stopwatch_for_run(hashing_s: float) -> Stopwatch:
    """Start a stopwatch for a run of the function, whose inputs took ``hashing_s`` to hash.

    If hashing was slow, we need a precise run time to decide whether caching saves time.
    """
    return Stopwatch(is_thorough=hashing_s > NOTICEABLE_CHECK_S)


def reason_not_to_store(decorated: Decorated, value: Any) -> str | None:
    """Return why a function's result must not be stored; None if it may be."""
    if inspect.iscoroutine(value):
        remedy = "Put the decorator directly on the async def function that creates the coroutine"
        caveat = Caveat("returns a coroutine, which is not cached", remedy=remedy)
        decorated.context.keys.caveats.add(caveat)
        return "it returns a coroutine"

    if not decorated.caching.allows(value):
        return EXCLUDED
    return None
