"""Skips (*bypasses*) the cache, or warns, if hashing (*checking*) the inputs is slower than a run.

This module takes the measurements, reads and writes the catalog, and warns. `payoff` decides.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from typing import Any, Final

from tiercluster.common.clock import monotonic
from tiercluster.common.recent import Recent
from tiercluster.common.stopwatch import Stopwatch
from tiercluster.common.threads import fork_lock
from tiercluster.errors import TierclusterError
from tiercluster.memoize import switches
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.catalog.records import Record
from tiercluster.memoize.catalog.reports import format_duration
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.inputs.active_watches import is_watched
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.default_keys import CODE, FILES, DefaultKeys
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.operations.steps import Procedure, with_one_timeout
from tiercluster.procedures.api import Api
from tiercluster.values.keys import Key

from .payoff import SLOW_CHECK_S, CallTimes, Payoff, RunTime, State

MAX_RECORDS_READ: Final = 1000  # records that are searched for a costly result
MAX_NESTED_FUNCTIONS: Final = 256  # whose `Payoff` is kept for their next decoration

_BYPASS_WARNING = (
    "runs without the cache until a call takes longer, because caching slows it down: {}"
)
_SLOWER_WARNING = "is slower with the cache: {}"
_BLOCKING_WARNING = "blocks the event loop at each call: {}"
_REMEDY_FOR_VALUE = "If that value never changes, wrap it in tiercluster.constant()"
_REMEDY_FOR_CODE_OR_FILES = (
    "Make the function depend on less code or fewer files, or cache its caller instead"
)

_nested_payoffs = Recent[object, Payoff](MAX_NESTED_FUNCTIONS)


class KeepReason(Enum):
    """Why a function stays cached even if that is slower. Each value follows the word "because"."""

    PERSIST = "it has persist="
    LOCK = "it has lock="
    TTL = "it has a TTL"
    ASYNC = "it is async, and may be calling a paid service, which would charge for every call"
    HAS_WAITED = (
        "it spends time waiting, and may be calling a paid service, which would charge for every "
        "call"
    )
    CACHED_CALLER = "the cached function that calls it needs to know its inputs"


def payoff_for(function: object, options: tuple[object, ...]) -> Payoff:
    """Return the object that measures whether caching saves time, for a newly decorated function.

    A function that is defined inside another is decorated again on each call of the outer one. It
    gets the same object each time, since it might otherwise never collect enough measurements.
    """
    code = getattr(function, "__code__", None)
    is_nested = "<locals>" in getattr(code, "co_qualname", "")
    if not is_nested:
        return Payoff()

    # If a notebook cell is run again, the measurements should start afresh. The cell's new code
    # object equals the old one, so only ``id(code)`` tells them apart.
    definition = (code, id(code), options)
    payoff = _nested_payoffs.get(definition) or Payoff()
    _nested_payoffs.put(definition, payoff)
    return payoff


class PayoffMonitor:
    """Measures whether caching one function saves time, and warns or stops caching if not.

    A function whose options give it a ``keep_reason``, such as a TTL, only gets the warning.
    """

    def __init__(
        self,
        api: Api,
        keys: FunctionKeys,
        catalog: Catalog,
        payoff: Payoff,
        keep_reason: KeepReason | None,
    ) -> None:
        self._api = api
        self._keys = keys
        self._catalog = catalog
        self._payoff = payoff
        self._keep_reason = keep_reason

    def should_bypass(self) -> bool:
        """Return whether a call is to run uncached.

        A call within another cached function never does, because the outer function learns of some
        files only from this function's key and trace.
        """
        return self._payoff.state is State.BYPASSED and not is_watched() and switches.allows_runs()

    def describe_times(self) -> str:
        return _describe_times(self._payoff.check_s, self._payoff.run_s)

    def time_uncached_run(self, run: Procedure[Any]) -> Procedure[Any]:
        """Run the function without the cache, and go back to caching if the run was slow.

        Caching was turned off because the function seemed quicker than hashing its inputs. Other
        arguments may prove that wrong, so each uncached run is timed.
        """
        stopwatch = Stopwatch(is_thorough=True)
        started_at = monotonic()
        value = yield from run
        elapsed_s = monotonic() - started_at
        run_time = _run_time(elapsed_s, stopwatch.busy_s(elapsed_s))

        with fork_lock():
            was_costly = self._payoff.record_uncached_run(run_time)  # may turn caching on again
        yield from self._keep_caching_if_run_waited(run_time)

        if was_costly:
            # Store how much time caching must waste before it stops, for later processes to obey.
            store_threshold = self._catalog.set_bypass_threshold(self._payoff.threshold_s)
            yield from self._api.circuit_breaker.guard(store_threshold)
        return value

    def _keep_caching_if_run_waited(self, run: RunTime) -> Procedure[None]:
        """Keep a function cached in all processes once it has waited, perhaps for a paid API."""
        if run.is_long_wait and not self._payoff.is_bypass_forbidden:
            with fork_lock():
                self._payoff.forbid_bypass()
            yield from self._api.circuit_breaker.guard(self._catalog.forbid_bypass())

    def review_call(
        self, call: Call, started_at: float, key: Key, item_count: int = 1
    ) -> Procedure[None]:
        """After a call, record how long it took to hash its inputs, and react if that is too long.

        Several slow calls in a row may turn caching off. Calls that are only a little slow cause
        at most a warning, once their time has added up.

        Args:
            call: The call, with its measured times.
            started_at: The monotonic time at which the call began.
            key: The key of the call's result. After a hit, the run time is looked up by this key.
            item_count: The number of items in a batched call, which multiplies that run time.
        """
        if switches.is_strict():  # in strict mode, the machine's speed must not matter
            return

        run = None
        if call.run_times is not None:  # Only a miss has a run.
            elapsed_s, busy_s = call.run_times
            run = _run_time(elapsed_s, busy_s)
        times = CallTimes(
            check_s=call.check_s,
            started_at=started_at,
            ended_at=call.checked_at,
            run=run,
            key=key,
            item_count=item_count,
        )

        # Add this call's time for hashing to that of the earlier calls.
        payoff = self._payoff
        with fork_lock():
            is_slow_again = payoff.was_last_check_slow and times.check_s > SLOW_CHECK_S
            slow_calls = payoff.collect_slow_calls(times)
            is_warning_due = payoff.add_moderate_check(times.check_s)

        if is_slow_again and run is not None:
            yield from self._keep_caching_if_run_waited(run)

        if slow_calls:
            yield from self._run_best_effort(self._stop_caching_if_slower(call, slow_calls))
        elif is_warning_due:
            yield from self._run_best_effort(self._warn_if_check_exceeds_runs(call, item_count))

    def _run_best_effort(self, procedure: Procedure[None]) -> Procedure[None]:
        with suppress(TierclusterError):
            yield from self._api.circuit_breaker.guard(with_one_timeout(procedure))

    def _stop_caching_if_slower(
        self, call: Call, slow_calls: Sequence[CallTimes]
    ) -> Procedure[None]:
        """Stop caching the function if hashing its inputs takes more time than hits save.

        This is called after several calls in a row were slow to hash their inputs. If the function
        has to stay cached, for example because it has a TTL, the user gets a warning instead.
        """
        # A miss has measured its run time. For a hit, that time is in the result's record.
        run_times = []
        for times in slow_calls:
            if times.run is not None:
                run_times.append(times.run)
                continue
            record = yield from self._catalog.read_record(times.key)
            if record is None:
                return
            run_times.append(_recorded_run_time(record, times.item_count))

        payoff = self._payoff
        shortest_hashing_s = min(times.check_s for times in slow_calls)
        with fork_lock():
            payoff.compare_with_run_times(shortest_hashing_s, run_times)

        if payoff.state is State.LOSING_TIME and self._reason_to_keep_caching() is None:
            yield from self._stop_caching_unless_costly(call)

        # If the function has to stay cached, tell the user what that costs.
        keep_reason = self._reason_to_keep_caching()
        if keep_reason is None:
            return
        is_slower_cached = payoff.state is State.LOSING_TIME and payoff.run_s < payoff.check_s
        if is_slower_cached:
            self._warn(_SLOWER_WARNING, call, self.describe_times(), keep_reason=keep_reason)
        elif keep_reason is KeepReason.ASYNC:  # hashing the inputs blocks the event loop
            self._warn(_BLOCKING_WARNING, call, self.describe_times())

    def _stop_caching_unless_costly(self, call: Call) -> Procedure[None]:
        """Stop caching a function whose inputs are slow to hash, unless it was costly elsewhere.

        This process has seen only quick runs. But another process may have recorded a slow run, or
        a run that mostly waited, and so may have called a paid service.
        """
        shared_limits = yield from self._catalog.read_bypass_limits()
        recorded_runs = yield from self._read_recorded_runs(call)

        with fork_lock():
            # The slower those runs were, the more time hashing must waste before caching stops.
            self._payoff.is_bypass_forbidden |= shared_limits.is_forbidden
            self._payoff.record_runs(recorded_runs)
            self._payoff.raise_threshold(shared_limits.threshold_s)
            self._payoff.bypass_if_losing()

        if self.should_bypass():
            self._warn(_BYPASS_WARNING, call, self.describe_times())
            yield from self._catalog.record_uncached_call(self.describe_times())

    def _warn_if_check_exceeds_runs(self, call: Call, item_count: int) -> Procedure[None]:
        """Warn if checking this call's inputs took longer than the function's average run."""
        runs = yield from self._read_recorded_runs(call)
        if not runs:
            return
        average_run_s = item_count * sum(run.seconds for run in runs) / len(runs)
        if average_run_s < call.check_s:
            self._warn(_SLOWER_WARNING, call, _describe_times(call.check_s, average_run_s))

    def _read_recorded_runs(self, call: Call) -> Procedure[list[RunTime]]:
        """Return the run times that the catalog has for the call's code version."""
        records = yield from self._catalog.read_records(MAX_RECORDS_READ)
        return [_recorded_run_time(record) for record in records if record.version == call.version]

    def _reason_to_keep_caching(self) -> KeepReason | None:
        if self._keep_reason is not None:
            return self._keep_reason
        if self._payoff.may_cost_money:
            return KeepReason.HAS_WAITED
        if is_watched():
            return KeepReason.CACHED_CALLER
        return None

    def _warn(
        self, template: str, call: Call, times: str, keep_reason: KeepReason | None = None
    ) -> None:
        """Warn, once per process, that the inputs are slow to hash, and name the slowest one.

        Args:
            template: The text of the warning, with ``{}`` for the details.
            call: The call whose inputs were hashed.
            times: A description of the times for hashing and for running.
            keep_reason: Why the function stays cached anyway, if the warning is to say so.
        """
        caveats = self._keys.caveats
        if not caveats.is_first_mention(template):
            return

        scheme = self._keys.scheme
        assert isinstance(scheme, DefaultKeys)  # with ``key=``, no inputs are hashed
        slowest = scheme.slowest_input(call)

        remedy = _REMEDY_FOR_CODE_OR_FILES if slowest in (CODE, FILES) else _REMEDY_FOR_VALUE
        if keep_reason is not None:
            remedy = f"{remedy}. It stays cached because {keep_reason.value}"
        caveats.add(Caveat(template, f"{times}. Slowest to check: {slowest}", remedy))


def _describe_times(check_s: float, run_s: float) -> str:
    run = format_duration(run_s) if round(run_s, 3) else "under 1 ms"
    return f"checking its inputs takes {format_duration(check_s)}, and running it takes {run}"


def _run_time(elapsed_s: float, busy_s: float | None) -> RunTime:
    """Describe a run. ``busy_s`` is its time on an idle machine, or None if it mostly waited."""
    if busy_s is None:
        return RunTime(elapsed_s, has_waited=True)
    return RunTime(busy_s, has_waited=False)


def _recorded_run_time(record: Record, item_count: int = 1) -> RunTime:
    run = _run_time(record.cost_s, record.busy_s)
    return run._replace(seconds=run.seconds * item_count)
