"""Runs a cached function for a single call, and has the result stored if its inputs are unchanged.

`single_flight` decides which of the callers that have missed does this, and `results` stores.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.common.stopwatch import Stopwatch
from tiercluster.errors import SerializationError, TierclusterError
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.inputs.depends_on import UncheckableInput
from tiercluster.memoize.keys.call import Call, can_key_change, has_default_key
from tiercluster.memoize.keys.errors import ImportedLate
from tiercluster.operations.steps import Compute, Just, Procedure
from tiercluster.procedures.unstored import LONG_RUN_S
from tiercluster.values.envelopes import Metadata

from .call_log import CallLog
from .claims import Claim
from .key_steps import complete_key, repeat_earlier_imports
from .outcomes import EXCLUDED, Outcome, Status
from .payoff import NOTICEABLE_CHECK_S
from .results import CacheFill, RunResults, Storable, StoreContext
from .runs import begin_run
from .single_flight import LockState

INPUTS_CHANGED: Final = "its inputs changed between the cache lookup and the start of the function"


class Decorated(NamedTuple):
    """The objects that all calls of one cached function share.

    Attributes:
        allows: Whether the decorator's options allow caching a result.
    """

    function: Callable[..., Any]
    allows: Callable[[Any], bool]
    context: StoreContext
    log: CallLog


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
        if lock_state.may_have_waited and (yield from self._update_key()):
            cached = yield from self.read()
            if cached is not None:
                return Outcome(cached.value, Status.ALREADY_CACHED)

        if self._is_miss:
            yield from self._decorated.log.miss(self.call, self._context.explainer)

        # `CacheFill` handles batches, and takes this call as a batch of one.
        fill = CacheFill(
            self._context,
            calls=[self.call],
            lock_state=lock_state,
            ttl_s=self._ttl_s,
            existing_claims=[self._claim] if self._claim else [],
            mode=self._mode,
        )
        (outcome,) = yield from fill.run(partial(self._run_function, lock_state))
        return outcome

    def can_prepare(self) -> Procedure[bool]:
        # Pass no lock, because a lock's holder may overwrite the entry, and so a newer result.
        return CacheFill(self._context, [self.call], LockState(), self._ttl_s).can_prepare()

    def _update_key(self) -> Procedure[bool]:
        """Derive the key again after waiting for another caller, and return whether it has changed.

        That caller's run may have written an input file or imported a module. Both are part of the
        key, so its result is then under another key than the one that we have missed.
        """
        old_call = self.call
        if not can_key_change(old_call):
            return False

        try:
            new_call = self._keys.scheme.call(old_call.args, old_call.kwargs)
            new_call = yield from complete_key(self._keys, new_call)
            new_call = yield from repeat_earlier_imports(self._keys, self._catalog, new_call)
        except UncheckableInput, SerializationError:
            return False

        # Keep the key's last digit (its variant), so that only a changed input changes the key.
        new_call = self._keys.scheme.in_variant(new_call, old_call.variant)
        if new_call.key == old_call.key:
            return False
        self.call = new_call
        return True

    def _run_function(
        self, lock_state: LockState, metadata_per_call: Sequence[Metadata | None]
    ) -> Procedure[RunResults]:
        """Run the function, as the `Computation` for a batch of one call."""
        (metadata,) = metadata_per_call  # None if a failure before the run rules out storing

        # Another thread or task may have changed an argument since the key was derived. A default
        # key is verified after the run anyway, so it needs this check only after a wait for another
        # caller. An argument could be changed during that wait, and changed back during the run.
        call = self.call
        needs_check = lock_state.may_have_waited or not has_default_key(call)
        was_key_valid_at_start = not needs_check or self._keys.scheme.is_unchanged(call)

        # Call the user's function, and measure how long it takes.
        run = begin_run(self._keys, self._context.trust.libraries, call)
        function = partial(self._decorated.function, *call.args, **call.kwargs)
        stopwatch = stopwatch_for_run(hashing_s=call.check_s)
        started_at = monotonic()
        with lock_state.while_function_runs():
            value = yield from run.compute(Compute(function))
        elapsed_s = monotonic() - started_at
        busy_s = stopwatch.busy_s(elapsed_s)
        call.run_times = elapsed_s, busy_s  # `PayoffMonitor` reads them when the call has ended

        if metadata is None:
            return [Outcome(value, Status.UNPREPARED)]
        if not was_key_valid_at_start:
            if elapsed_s >= LONG_RUN_S:
                unstored = self.api.circuit_breaker.unstored
                unstored.report(self._keys.name, INPUTS_CHANGED, cost_s=elapsed_s)
            return [Outcome(value, Status.NOT_STORED, INPUTS_CHANGED)]
        reason = reason_not_to_store(self._decorated, value)
        if reason is not None:
            if reason != EXCLUDED:  # which the user has asked for
                yield from self._catalog.record_uncached_call(reason)
            return [Outcome(value, Status.NOT_STORED, reason)]

        # Check that the key still describes the inputs, and extend it by any modules that the run
        # has imported. Then list the other inputs, for later hits to check.
        try:
            try:
                call_after_run = yield from run.check_inputs()
            except ImportedLate as late:
                yield from run.record_imports(self._catalog, [call], self._ttl_s)
                call_after_run = yield from run.add_late_imports_to_key(late)
            (trace,) = yield from run.build_traces(call_after_run, value)
        except TierclusterError as error:
            reason = yield from self._context.report_refusal(error, elapsed_s)
            return [Outcome(value, Status.NOT_STORED, reason)]

        metadata = metadata._replace(cost_s=elapsed_s, busy_s=busy_s, trace=trace)
        return [Storable(value, call_after_run, metadata)]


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

    if not decorated.allows(value):
        return EXCLUDED
    return None
