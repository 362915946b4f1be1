"""Times the calls of a cached function, and warns or runs it uncached as `payoff` decides."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final, NamedTuple

from tiercluster.calls.api import Api
from tiercluster.common.clock import cpu_time, monotonic
from tiercluster.common.threads import fork_lock
from tiercluster.errors import TierclusterError
from tiercluster.memoize import switches
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.catalog.records import Record
from tiercluster.memoize.catalog.reports import duration
from tiercluster.memoize.caveats import Caveat, Caveats
from tiercluster.memoize.inputs.watching import is_watched
from tiercluster.memoize.keys.default_keys import Call, DefaultKeys
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.platforms.waits import wait_count
from tiercluster.store.steps import Procedure, with_one_timeout
from tiercluster.values.keys import Key

from .payoff import SLOW_S, STREAK, Payoff, RunTime, State

MAX_RECALLED: Final = 1000  # records among which a costly result is sought

_ASIDE = "runs without the cache until a run is slow: {}"
_LOSES = "is slower with the cache: {}"
_REMEDY = "Pass it only what it needs, say what identifies that with hash_by=, or cache its caller"
_DOWNLOAD = "is slower to download than to run: {}"


class Stopwatch:
    """Tells computing from waiting, in the thread that has created it."""

    def __init__(self) -> None:
        self._waits = wait_count()
        self._cpu_s = cpu_time()

    def busy_s(self, elapsed_s: float) -> float | None:
        """Return the time without what a busy machine has added; None if it was mostly a wait."""
        cpu_s = cpu_time() - self._cpu_s
        if wait_count() == self._waits and cpu_s >= 0:
            return cpu_s
        return elapsed_s if cpu_s > elapsed_s / 2 else None


class _SlowCheck(NamedTuple):
    seconds: float
    key: Key
    items: int


class Referee:
    """Watches whether caching one function pays.

    Attributes:
        is_alert: The latest check was slow, so even a quick one has to be passed to `review`.
    """

    def __init__(self, api: Api, keys: FunctionKeys, catalog: Catalog, kept_for: str) -> None:
        """Begin with caching. ``kept_for``: why the function must stay cached, if it must."""
        self.is_alert = False
        self._api = api
        self._keys = keys
        self._catalog = catalog
        self._kept_for = kept_for
        self._payoff = Payoff()
        self._streak: list[_SlowCheck] = []
        self._alert_since = 0.0

    def is_aside(self) -> bool:
        """Return whether a call is to run uncached. None does within another cached function, which
        learns of some files only from this one's key and trace."""
        return self._payoff.state is State.ASIDE and not is_watched()

    def times(self) -> str:
        check = duration(self._payoff.check_s)
        return f"checking its inputs takes {check}, and running it {duration(self._payoff.run_s)}"

    def uncached(self, run: Procedure[Any]) -> Procedure[Any]:
        """Time a run without the cache. If it is costly, tell later processes."""
        stopwatch = Stopwatch()
        began = monotonic()
        value = yield from run
        elapsed_s = monotonic() - began
        run_time = _run_time(elapsed_s, stopwatch.busy_s(elapsed_s))
        with fork_lock():
            is_costly = self._payoff.note_uncached(run_time)
        if is_costly:
            yield from self._api.gate.guarded(self._catalog.note_stake(self._payoff.stake_s))
        return value

    def review(self, call: Call, began: float, key: Key, items: int = 1) -> Procedure[None]:
        """Take note of a finished call, whose run took ``items`` times that of the result at
        ``key``. Under the strict switch, nothing depends on the speed of the machine."""
        if switches.is_strict():
            return
        with fork_lock():
            streak = self._extend_streak(_SlowCheck(call.check_s, key, items), began)
        if streak:
            with suppress(TierclusterError):
                yield from self._api.gate.guarded(with_one_timeout(self._judge(call, streak)))

    def _extend_streak(self, check: _SlowCheck, began: float) -> list[_SlowCheck]:
        """Return the streak if this check completes it."""
        if self._payoff.state is State.ASIDE:
            return []
        if check.seconds <= SLOW_S or not self.is_alert:
            # A first slow check may have fingerprinted a value once and for all. So may those of
            # other threads that began before it ended.
            self.is_alert = check.seconds > SLOW_S
            self._alert_since = monotonic()
            self._streak = []
        elif began >= self._alert_since:
            self._streak.append(check)
        if len(streak := self._streak) < STREAK:
            return []
        self._streak = []
        return streak

    def _judge(self, call: Call, streak: list[_SlowCheck]) -> Procedure[None]:
        payoff = self._payoff
        runs = []
        for check in streak:
            if (record := (yield from self._catalog.record(check.key))) is None:
                return
            runs.append(_recorded(record, check.items))
        with fork_lock():
            payoff.note_streak(min(check.seconds for check in streak), runs)
        if payoff.state is not State.LOSING:
            return
        if reason := self._reason_to_stay():
            self._warn(_LOSES, call, f"It stays cached because {reason}. {_REMEDY}")
            return
        stake_s = yield from self._catalog.stake()
        records = yield from self._catalog.records(MAX_RECALLED)
        runs = [_recorded(record) for record in records if record.version == call.version]
        with fork_lock():
            payoff.note_runs(runs)
            payoff.raise_stake(stake_s)
            payoff.step_aside()
            self.is_alert = True  # another thread may have had a quick check meanwhile
        if self.is_aside():
            self._warn(_ASIDE, call, _REMEDY)
            yield from self._catalog.note_uncached(self.times())

    def _reason_to_stay(self) -> str:
        if self._kept_for:
            return self._kept_for
        if self._payoff.mostly_waits:
            return "it mostly waits, which may cost money"
        return "a cached function calls it" if is_watched() else ""

    def _warn(self, what: str, call: Call, remedy: str) -> None:
        scheme = self._keys.scheme
        assert isinstance(scheme, DefaultKeys)  # custom keys check nothing
        if self._keys.caveats.is_new(what):
            subject = f"{self.times()}. Slowest to check: {scheme.slowest_input(call)}"
            self._keys.caveats.add(Caveat(what, subject, remedy))


def _run_time(elapsed_s: float, busy_s: float | None) -> RunTime:
    return RunTime(elapsed_s if busy_s is None else busy_s, has_waited=busy_s is None)


def _recorded(record: Record, items: int = 1) -> RunTime:
    run = _run_time(record.cost_s, record.busy_s)
    return run._replace(seconds=run.seconds * items)


def note_download(caveats: Caveats, download_s: float, cost_s: float) -> None:
    """Recommend ``disk_cache`` if a large result took longer to download than to compute."""
    if download_s > max(cost_s, SLOW_S) and not switches.is_strict() and caveats.is_new(_DOWNLOAD):
        times = f"{duration(download_s)} against {duration(cost_s)}"
        remedy = "Give the client a disk_cache=, which keeps large results on this machine"
        caveats.add(Caveat(_DOWNLOAD, times, remedy))
