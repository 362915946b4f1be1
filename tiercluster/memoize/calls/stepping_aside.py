"""Times the calls of a cached function, and warns or runs it uncached as `payoff` decides."""

from __future__ import annotations

from contextlib import suppress
from statistics import fmean
from typing import Any, Final

from tiercluster.calls.api import Api
from tiercluster.common.clock import monotonic
from tiercluster.common.recent import Recent
from tiercluster.common.stopwatch import Stopwatch
from tiercluster.common.threads import fork_lock
from tiercluster.errors import TierclusterError
from tiercluster.memoize import switches
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.catalog.records import Record
from tiercluster.memoize.catalog.reports import format_duration
from tiercluster.memoize.caveats import Caveat, Caveats
from tiercluster.memoize.inputs.watching import is_watched
from tiercluster.memoize.keys.default_keys import CODE, FILES, Call, DefaultKeys
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.operations.steps import Procedure, with_one_timeout
from tiercluster.values.keys import Key

from .payoff import SLOW_S, Check, Payoff, RunTime, State

MAX_RECALLED: Final = 1000  # records among which a costly result is sought
MAX_INNER: Final = 256  # nested functions whose `Payoff` is kept for their next decoration
ASYNC: Final = "it is async, and may cost money"

_ASIDE = "runs without the cache until a run is slow: {}"
_LOSES = "is slower with the cache: {}"
_BLOCKS = "holds up the event loop at each call: {}"
_FOR_VALUE = "If that never changes, wrap it in tiercluster.constant()"
_FOR_OTHERS = "Pass it less, or cache only its caller"
_DOWNLOAD = "is slower to download than to run: {}"

_inner_payoffs = Recent[object, Payoff](MAX_INNER)


def payoff_of(function: object, *options: object) -> Payoff:
    """Return the `Payoff` for a function that is being decorated with these options.

    A nested function keeps its earlier one, since each call of the outer function decorates it
    anew.
    """
    code = getattr(function, "__code__", None)
    if "<locals>" not in getattr(code, "co_qualname", ""):
        return Payoff()
    definition = code, id(code), options  # a cell that is run again has equal code
    payoff = _inner_payoffs.get(definition) or Payoff()
    _inner_payoffs.put(definition, payoff)
    return payoff


class Referee:
    """Measures whether caching one function saves time, and warns or stops caching if not.

    A function with a reason in ``kept_for``, such as a TTL, only gets the warning.
    """

    def __init__(
        self, api: Api, keys: FunctionKeys, catalog: Catalog, payoff: Payoff, kept_for: str
    ) -> None:
        self._api = api
        self._keys = keys
        self._catalog = catalog
        self._payoff = payoff
        self._kept_for = kept_for

    def is_aside(self) -> bool:
        """Return whether a call is to run uncached.

        A call within another cached function never does, because the outer function learns of some
        files only from this function's key and trace.
        """
        return self._payoff.state is State.ASIDE and not is_watched() and switches.allows_runs()

    def times(self) -> str:
        return _times(self._payoff.check_s, self._payoff.run_s)

    def uncached(self, run: Procedure[Any]) -> Procedure[Any]:
        """Time a run without the cache. If it is costly, tell later processes."""
        stopwatch = Stopwatch(is_thorough=True)
        began = monotonic()
        value = yield from run
        elapsed_s = monotonic() - began
        run_time = _run_time(elapsed_s, stopwatch.busy_s(elapsed_s))
        with fork_lock():
            is_costly = self._payoff.note_uncached(run_time)
        yield from self._pin_if_waited(run_time)
        if is_costly:
            yield from self._api.gate.guarded(
                self._catalog.set_bypass_threshold(self._payoff.stake_s)
            )
        return value

    def _pin_if_waited(self, run: RunTime) -> Procedure[None]:
        if run.is_real_wait and not self._payoff.is_pinned:
            with fork_lock():
                self._payoff.pin()
            yield from self._api.gate.guarded(self._catalog.forbid_bypass())

    def review(self, call: Call, began: float, key: Key, items: int = 1) -> Procedure[None]:
        """Record the times of a finished call, and judge whether caching still pays.

        This does nothing under the strict switch, where the machine's speed must not matter.

        Args:
            call: The call, with its measured times.
            began: The monotonic time at which the call began.
            key: A result whose record has the run time, in case the call does not.
            items: The number of items in a batched call, by which that time is multiplied.
        """
        if switches.is_strict():
            return
        run = _run_time(*call.run_times) if call.run_times else None
        check = Check(call.check_s, began, call.checked_at, run, key, items)
        with fork_lock():
            is_repeated = self._payoff.is_alert and call.check_s > SLOW_S
            streak = self._payoff.extend_streak(check)
            is_due = self._payoff.ends_patience(call.check_s)
        if run and is_repeated:
            yield from self._pin_if_waited(run)
        if streak or is_due:
            judgement = self._judge(call, streak) if streak else self._judge_quick(call, items)
            with suppress(TierclusterError):
                yield from self._api.gate.guarded(with_one_timeout(judgement))

    def _judge(self, call: Call, streak: list[Check]) -> Procedure[None]:
        runs = []
        for check in streak:
            if check.run:
                runs.append(check.run)
            elif record := (yield from self._catalog.read_record(check.key)):
                runs.append(_recorded(record, check.items))
            else:
                return
        with fork_lock():
            self._payoff.note_streak(min(check.seconds for check in streak), runs)
        if self._payoff.state is State.LOSING and not self._reason_to_stay():
            yield from self._try_stepping_aside(call)
        is_slower = self._payoff.state is State.LOSING and self._payoff.run_s < self._payoff.check_s
        if is_slower and (reason := self._reason_to_stay()):
            self._warn(_LOSES, call, self.times(), f". It stays cached because {reason}")
        elif self._kept_for == ASYNC:
            self._warn(_BLOCKS, call, self.times())

    def _try_stepping_aside(self, call: Call) -> Procedure[None]:
        """Stop caching, unless the run times that other processes recorded speak against it."""
        payoff = self._payoff
        stake_s, is_pinned = yield from self._catalog.read_bypass_limits()
        runs = yield from self._recalled(call)
        with fork_lock():
            payoff.is_pinned |= is_pinned
            payoff.note_runs(runs)
            payoff.raise_stake(stake_s)
            payoff.step_aside()
        if self.is_aside():
            self._warn(_ASIDE, call, self.times())
            yield from self._catalog.record_uncached_call(self.times())

    def _judge_quick(self, call: Call, items: int) -> Procedure[None]:
        """Warn if checking this call's inputs took longer than the function's average run.

        This is for checks that are too quick to turn caching off. The average is multiplied by
        ``items``, the number of items in a batched call.
        """
        runs = yield from self._recalled(call)
        if runs and (run_s := items * fmean(run.seconds for run in runs)) < call.check_s:
            self._warn(_LOSES, call, _times(call.check_s, run_s))

    def _recalled(self, call: Call) -> Procedure[list[RunTime]]:
        """Return the run times that the catalog has for the call's code version."""
        records = yield from self._catalog.read_records(MAX_RECALLED)
        return [_recorded(record) for record in records if record.version == call.version]

    def _reason_to_stay(self) -> str:
        if self._kept_for:
            return self._kept_for
        if self._payoff.may_cost_money:
            return "it has waited, which may cost money"
        return "its cached caller must learn what it reads" if is_watched() else ""

    def _warn(self, what: str, call: Call, times: str, note: str = "") -> None:
        scheme = self._keys.scheme
        assert isinstance(scheme, DefaultKeys)  # custom keys check nothing
        if self._keys.caveats.is_new(what):
            slowest = scheme.slowest_input(call)
            remedy = _FOR_OTHERS if slowest in (CODE, FILES) else _FOR_VALUE
            subject = f"{times}. Slowest to check: {slowest}"
            self._keys.caveats.add(Caveat(what, subject, remedy + note))


def _times(check_s: float, run_s: float) -> str:
    run = format_duration(run_s) if round(run_s, 3) else "under 1 ms"
    return f"checking its inputs takes {format_duration(check_s)}, and running it {run}"


def _run_time(elapsed_s: float, busy_s: float | None) -> RunTime:
    return RunTime(elapsed_s if busy_s is None else busy_s, has_waited=busy_s is None)


def _recorded(record: Record, items: int = 1) -> RunTime:
    run = _run_time(record.cost_s, record.busy_s)
    return run._replace(seconds=run.seconds * items)


def note_download(caveats: Caveats, download_s: float, cost_s: float) -> None:
    """Recommend ``disk_cache`` if a large result took longer to download than to compute."""
    if download_s > max(cost_s, SLOW_S) and not switches.is_strict() and caveats.is_new(_DOWNLOAD):
        times = f"{format_duration(download_s)} against {format_duration(cost_s)}"
        remedy = "Give the client a disk_cache=, which keeps large results on this machine"
        caveats.add(Caveat(_DOWNLOAD, times, remedy))
