"""When to probe a tier that is out, and when it may return. Pure, one per node.

    IN_USE --out, by the map or by the breaker--> HOLDING --hold-down over--> PROBING
    PROBING --probe failed--> HOLDING (a relapse if one had succeeded before)
    PROBING --its breaker trips--> HOLDING
    PROBING --not now, its breaker is open--> PROBING, the next probe when it is half-open
    PROBING --N successes in a row over a stable time--> TierRecovered proposed and applied: IN_USE
    IN_USE --out again--> HOLDING, the hold-down doubled (a relapse)
    any --too many relapses in the window--> LATCHED --an operator's restore--> PROBING at once

An operator's restore is a TierRecovering without evidence; our own always has some. A tier whose
DOWN the guard refused is never LATCHED: no operator could restore it. The hold-down shrinks only
while reads succeed in the tier, never by time alone. Drained tiers are not probed.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import StrEnum

from tiercluster.node.settings import RecoverySettings
from tiercluster.tiermap import TIERS, AdminState, Health, Tier, TierRecord

PROBE_TIMEOUT_S = 3.0  # a probe without an answer has failed
CALM_S = 10.0  # reads must succeed for at least this long before the hold-down halves


class Phase(StrEnum):
    IN_USE = "in_use"
    HOLDING = "holding"
    PROBING = "probing"
    LATCHED = "latched"


@dataclass(frozen=True, slots=True)
class AskProbe:
    """Probe the tier now, through its real path."""

    tier: Tier


@dataclass(frozen=True, slots=True)
class WantRecovering:
    """The first probe succeeded: propose TierRecovering."""

    tier: Tier


@dataclass(frozen=True, slots=True)
class WantRecovered:
    """The tier has been stable for long enough: propose TierRecovered."""

    tier: Tier
    successes: int
    stable_s: float


@dataclass(frozen=True, slots=True)
class WantFailed:
    """A probe failed although the map says RECOVERING: propose TierFailed."""

    tier: Tier
    reason: str


Wish = AskProbe | WantRecovering | WantRecovered | WantFailed


@dataclass(slots=True)
class _Watch:
    """The state of one tier. Each ``level`` doubles the hold-down; ``due`` is the earliest time for
    the next probe."""

    tier: Tier
    phase: Phase = Phase.IN_USE
    level: int = 0
    has_recovered: bool = False
    due: float = 0.0
    asked_at: float | None = None
    streak: int = 0
    first_success_at: float = 0.0
    failure: str = ""
    relapses: deque[float] = field(default_factory=deque)
    calm_since: float = 0.0
    hits: int = 0
    health: Health = Health.UP
    since_version: int = -1


class Prober:
    """``tick`` returns the actions due now, and repeats each proposal until the map shows it."""

    def __init__(self, settings: RecoverySettings) -> None:
        self._settings = settings
        self._watches = {tier: _Watch(tier) for tier in TIERS}

    def phase(self, tier: Tier) -> Phase:
        return self._watches[tier].phase

    @property
    def latched(self) -> tuple[Tier, ...]:
        """The tiers that only an operator can bring back."""
        return tuple(t for t, watch in self._watches.items() if watch.phase is Phase.LATCHED)

    def hold_down_s(self, tier: Tier) -> float:
        """The current hold-down, without jitter."""
        level = self._watches[tier].level
        return min(self._settings.hold_down_s * 2.0**level, self._settings.hold_down_max_s)

    # --- events ---------------------------------------------------------------------------------

    def use_record(self, record: TierRecord, is_tripped: bool, now: float, jitter: float) -> None:
        """``record``: our tier in the map. ``is_tripped``: whether the shard avoids it. ``jitter``:
        a random number from 0 to 1."""
        watch = self._watches[record.tier]
        was, is_new = watch.health, record.since_version != watch.since_version
        watch.health, watch.since_version = record.health, record.since_version
        if record.admin is not AdminState.IN:
            watch.phase = Phase.IN_USE
            self._forget_probes(watch)
        elif record.health is Health.UP and not record.suspect and not is_tripped:
            self._come_back(watch, now)
        elif is_new and record.health is Health.RECOVERING and not record.evidence:
            self._start_over(watch, now)
        elif watch.phase is Phase.IN_USE:
            self._go_out(watch, now, jitter)
        elif is_new and watch.streak and record.health is Health.DOWN and was is not Health.UP:
            # It came back and failed again between two maps: earlier probes no longer count.
            self._fail(watch, "", now, jitter)
        elif watch.phase is Phase.LATCHED and record.suspect:
            self._hold(watch, now, jitter)

    def tripped(self, tier: Tier, now: float) -> None:
        """Requests failed in the tier. If it is being probed already, as a suspect one is while it
        serves, the probes so far prove nothing and the hold-down begins again."""
        watch = self._watches[tier]
        if watch.phase in (Phase.HOLDING, Phase.PROBING):
            watch.phase, watch.asked_at, watch.streak = Phase.HOLDING, None, 0
            watch.due = max(watch.due, now + self.hold_down_s(tier))

    def probed(self, tier: Tier, failure: str, now: float, jitter: float) -> None:
        """The result of a probe; ``failure`` is empty if it succeeded."""
        watch = self._watches[tier]
        if watch.asked_at is None or watch.phase is not Phase.PROBING:
            return
        watch.asked_at = None
        if failure:
            self._fail(watch, failure, now, jitter)
            return
        watch.first_success_at = watch.first_success_at if watch.streak else now
        watch.streak += 1
        watch.failure = ""
        watch.due = now + self._settings.probe_interval_s

    def denied(self, tier: Tier, wait_s: float, now: float) -> None:
        """The probe did not run: the tier's breaker is open for another ``wait_s``. Some other
        probe must have failed, so successes are counted from zero again."""
        watch = self._watches[tier]
        if watch.asked_at is None or watch.phase is not Phase.PROBING:
            return
        watch.asked_at = None
        watch.streak = 0
        watch.due = now + wait_s

    def traffic(self, tier: Tier, hits: int, now: float) -> None:
        """``hits``: the number of reads that the tier has answered since the start."""
        watch = self._watches[tier]
        grew, watch.hits = hits > watch.hits, hits
        if watch.phase is not Phase.IN_USE or not watch.has_recovered or not grew:
            return
        if now - watch.calm_since >= max(CALM_S, self.hold_down_s(tier)):
            watch.calm_since = now
            watch.has_recovered = watch.level > 0
            watch.level = max(0, watch.level - 1)

    def tick(self, now: float, jitter: float) -> tuple[Wish, ...]:
        """The actions due now, in the order of the tiers."""
        wishes: list[Wish] = []
        for watch in self._watches.values():
            if watch.asked_at is not None and now - watch.asked_at > PROBE_TIMEOUT_S:
                self.probed(watch.tier, "the probe was not answered", now, jitter)
            wishes += self._wishes(watch, now)
        return tuple(wishes)

    # --- decisions ------------------------------------------------------------------------------

    def _wishes(self, watch: _Watch, now: float) -> list[Wish]:
        wishes: list[Wish] = []
        if watch.phase is Phase.HOLDING and now >= watch.due:
            watch.phase = Phase.PROBING
        if watch.health is Health.RECOVERING and watch.failure:
            wishes.append(WantFailed(watch.tier, watch.failure))
        if watch.phase is not Phase.PROBING:
            return wishes
        stable_s = now - watch.first_success_at
        if watch.streak >= self._settings.successes and stable_s >= self._settings.stable_s:
            wishes.append(WantRecovered(watch.tier, watch.streak, stable_s))
        elif watch.streak and watch.health is Health.DOWN:
            wishes.append(WantRecovering(watch.tier))
        if watch.asked_at is None and now >= watch.due:
            watch.asked_at = now
            wishes.append(AskProbe(watch.tier))
        return wishes

    def _come_back(self, watch: _Watch, now: float) -> None:
        if watch.phase is Phase.IN_USE:
            return
        watch.phase = Phase.IN_USE
        watch.has_recovered = True
        watch.calm_since = now
        self._forget_probes(watch)

    def _start_over(self, watch: _Watch, now: float) -> None:
        """An operator restored the tier: clear its hold-down, latch and history."""
        watch.phase = Phase.PROBING
        watch.level = 0
        watch.has_recovered = False
        watch.relapses.clear()
        watch.due = now
        self._forget_probes(watch)

    def _go_out(self, watch: _Watch, now: float, jitter: float) -> None:
        self._forget_probes(watch)
        if watch.has_recovered:
            self._relapse(watch, now)
        if watch.phase is not Phase.LATCHED:
            self._hold(watch, now, jitter)

    def _fail(self, watch: _Watch, failure: str, now: float, jitter: float) -> None:
        if watch.streak:
            self._relapse(watch, now)
        self._forget_probes(watch)
        watch.failure = failure
        if watch.phase is not Phase.LATCHED:
            self._hold(watch, now, jitter)

    def _relapse(self, watch: _Watch, now: float) -> None:
        watch.level += self.hold_down_s(watch.tier) < self._settings.hold_down_max_s
        watch.relapses.append(now)
        while watch.relapses[0] <= now - self._settings.latch_window_s:
            watch.relapses.popleft()
        if len(watch.relapses) > self._settings.latch_relapses:
            watch.relapses.popleft()
            watch.phase = Phase.LATCHED

    def _hold(self, watch: _Watch, now: float, jitter: float) -> None:
        watch.phase = Phase.HOLDING
        watch.due = now + self.hold_down_s(watch.tier) * (1 + self._settings.jitter * jitter)

    def _forget_probes(self, watch: _Watch) -> None:
        watch.asked_at = None
        watch.streak = 0
        watch.failure = ""
