"""When to probe a tier that is out of service, and when it may return. Pure.

    IN_USE --out, by the map or by the breaker--> HOLDING --hold-down over--> PROBING
    PROBING --probe failed--> HOLDING (a relapse if one had succeeded before)
    PROBING --its breaker trips--> HOLDING
    PROBING --not now, its breaker is open--> PROBING, the next probe when it is half-open
    PROBING --N successes in a row over a stable time--> TierRecovered is committed: IN_USE
    IN_USE --out again--> HOLDING, the hold-down doubled (a relapse)
    any --too many relapses in the window--> LATCHED --an operator's restore--> PROBING at once

An operator's restore shows in the map as RECOVERING without evidence; this node's own proposals
always carry evidence. A *suspect* tier, whose DOWN the guard refused, does not stay LATCHED,
because an operator cannot restore a tier that is UP.

The *hold-down* is the wait before a failed tier is probed. A *relapse* is a new failure of a tier
that had seemed to recover.

The hold-down shrinks only while reads succeed in the tier, never by time alone. A drained tier is
not probed. A tier that is still draining is probed, as it may have the only copies.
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
    """Where a tier is on its way back into service. The module docstring shows the transitions."""

    IN_USE = "in_use"
    HOLDING = "holding"
    PROBING = "probing"
    LATCHED = "latched"


@dataclass(frozen=True, slots=True)
class ProbeNow:
    """The instruction to test a failed tier now, through the same I/O path that requests use."""

    tier: Tier


@dataclass(frozen=True, slots=True)
class ProposeRecovering:
    """The first probe succeeded: propose TierRecovering."""

    tier: Tier


@dataclass(frozen=True, slots=True)
class ProposeRecovered:
    """The tier has been stable for long enough: propose TierRecovered."""

    tier: Tier
    successes: int
    stable_s: float


@dataclass(frozen=True, slots=True)
class ProposeFailed:
    """A probe failed although the map says RECOVERING: propose TierFailed."""

    tier: Tier
    reason: str


Step = ProbeNow | ProposeRecovering | ProposeRecovered | ProposeFailed


@dataclass(slots=True)
class _Probing:
    """The recovery state of one tier.

    Attributes:
        level: How often the hold-down, the wait between a failure and the first probe, has been
            doubled.
        has_recovered: Whether the tier has returned recently, so that a failure is a relapse.
        due: The earliest time for the next probe.
        asked_at: When the unanswered probe was ordered; None if there is none.
        streak: The number of successful probes in a row, since ``first_success_at``.
        failure: Why the last probe failed; empty if it did not.
        relapses: The times of recent relapses.
        calm_since: When the tier returned, or its hold-down last shrank.
        hits: The tier's count of hits in the shard's last report.
        health: The tier's health in the last tier map. ``since_version`` comes from the same
            record.
    """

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
    """Schedules the probes of this node's failed tiers, and keeps a flapping tier out of service.

    `tick` returns the steps that are due, and repeats each proposal until the map shows it.
    """

    def __init__(self, settings: RecoverySettings) -> None:
        self._settings = settings
        self._probings = {tier: _Probing(tier) for tier in TIERS}

    def phase(self, tier: Tier) -> Phase:
        return self._probings[tier].phase

    @property
    def latched(self) -> tuple[Tier, ...]:
        """The tiers that only an operator can bring back."""
        return tuple(t for t, probing in self._probings.items() if probing.phase is Phase.LATCHED)

    def hold_down_s(self, tier: Tier) -> float:
        """Return how long the tier must now wait after a failure until a probe, without jitter."""
        level = self._probings[tier].level
        return min(self._settings.hold_down_s * 2.0**level, self._settings.hold_down_max_s)

    # --- events ---------------------------------------------------------------------------------

    def use_record(self, record: TierRecord, is_tripped: bool, now: float, jitter: float) -> None:
        """Start, restart or end a tier's recovery, to match the tier's record in the map.

        ``is_tripped`` says that the shard avoids the tier, whatever the map says. ``jitter`` is a
        random number from 0 to 1.
        """
        probing = self._probings[record.tier]
        was = probing.health
        is_new = record.since_version != probing.since_version
        probing.health = record.health
        probing.since_version = record.since_version
        if record.admin is AdminState.OUT:
            probing.phase = Phase.IN_USE
            self._forget_probes(probing)
        elif record.health is Health.UP and not record.suspect and not is_tripped:
            self._come_back(probing, now)
        elif is_new and record.health is Health.RECOVERING and not record.evidence:
            self._start_over(probing, now)
        elif probing.phase is Phase.IN_USE:
            self._go_out(probing, now, jitter)
        elif is_new and probing.streak and record.health is Health.DOWN and was is not Health.UP:
            # The tier returned and failed again between two maps: earlier probes no longer count.
            self._fail(probing, "", now, jitter)
        elif probing.phase is Phase.LATCHED and record.suspect:
            self._hold(probing, now, jitter)

    def tripped(self, tier: Tier, now: float) -> None:
        """Restart the wait before probing, because requests have failed in a recovering tier.

        That happens to a failed tier that the cluster could not spare, and that serves while it is
        probed. The failed requests show that the successful probes so far prove nothing.
        """
        probing = self._probings[tier]
        if probing.phase in (Phase.HOLDING, Phase.PROBING):
            probing.phase = Phase.HOLDING
            probing.asked_at = None
            probing.streak = 0
            probing.due = max(probing.due, now + self.hold_down_s(tier))

    def probed(self, tier: Tier, failure: str, now: float, jitter: float) -> None:
        """Count the result of a probe that `tick` ordered. ``failure`` is empty after a success."""
        probing = self._probings[tier]
        if probing.asked_at is None or probing.phase is not Phase.PROBING:
            return
        probing.asked_at = None
        if failure:
            self._fail(probing, failure, now, jitter)
            return
        probing.first_success_at = probing.first_success_at if probing.streak else now
        probing.streak += 1
        probing.failure = ""
        probing.due = now + self._settings.probe_interval_s

    def denied(self, tier: Tier, wait_s: float, now: float) -> None:
        """Postpone a probe that did not run, because the breaker is open for another ``wait_s``.

        Some other probe must have failed, so successes are counted from zero again.
        """
        probing = self._probings[tier]
        if probing.asked_at is None or probing.phase is not Phase.PROBING:
            return
        probing.asked_at = None
        probing.streak = 0
        probing.due = now + wait_s

    def traffic(self, tier: Tier, hits: int, now: float) -> None:
        """Halve the hold-down of a recovered tier that has been answering reads for a while.

        The hold-down is the wait between a failure and the first probe. ``hits`` is the tier's
        total since the start.
        """
        probing = self._probings[tier]
        grew = hits > probing.hits
        probing.hits = hits
        if probing.phase is not Phase.IN_USE or not probing.has_recovered or not grew:
            return
        if now - probing.calm_since >= max(CALM_S, self.hold_down_s(tier)):
            probing.calm_since = now
            probing.has_recovered = probing.level > 0
            probing.level = max(0, probing.level - 1)

    def tick(self, now: float, jitter: float) -> tuple[Step, ...]:
        """Fail the probes that have timed out, and return the steps that are due for all tiers."""
        steps: list[Step] = []
        for probing in self._probings.values():
            if probing.asked_at is not None and now - probing.asked_at > PROBE_TIMEOUT_S:
                self.probed(probing.tier, "the probe was not answered", now, jitter)
        for probing in self._probings.values():
            steps += self._steps(probing, now)
        return tuple(steps)

    # --- decisions ------------------------------------------------------------------------------

    def _steps(self, probing: _Probing, now: float) -> list[Step]:
        """Return the probe and the health changes that are now due for one failed tier.

        Probing begins once the wait after the tier's failure is over.
        """
        steps: list[Step] = []
        if probing.phase is Phase.HOLDING and now >= probing.due:
            probing.phase = Phase.PROBING
        if probing.health is Health.RECOVERING and probing.failure:
            steps.append(ProposeFailed(probing.tier, probing.failure))
        if probing.phase is not Phase.PROBING:
            return steps
        if self._is_proven(probing, now) and not self._awaits_others(probing, now):
            stable_s = now - probing.first_success_at
            steps.append(ProposeRecovered(probing.tier, probing.streak, stable_s))
        elif probing.streak and probing.health is Health.DOWN:
            steps.append(ProposeRecovering(probing.tier))
        if probing.asked_at is None and now >= probing.due:
            probing.asked_at = now
            steps.append(ProbeNow(probing.tier))
        return steps

    def _is_proven(self, probing: _Probing, now: float) -> bool:
        is_stable = now - probing.first_success_at >= self._settings.stable_s
        return is_stable and probing.streak >= self._settings.successes

    def _awaits_others(self, probing: _Probing, now: float) -> bool:
        """Return whether a tier that was restored together with this one is still being proven.

        Such tiers return in one map, because each map costs every shard passes over all slots. A
        probe that fails, is denied or times out ends the wait.
        """
        return probing.health is Health.RECOVERING and any(
            (other.streak or other.asked_at is not None) and not self._is_proven(other, now)
            for other in self._probings.values()
            if other.since_version == probing.since_version
        )

    def _come_back(self, probing: _Probing, now: float) -> None:
        """Stop probing a tier that is in service again. Its next failure counts as a relapse."""
        if probing.phase is Phase.IN_USE:
            return
        probing.phase = Phase.IN_USE
        probing.has_recovered = True
        probing.calm_since = now
        self._forget_probes(probing)

    def _start_over(self, probing: _Probing, now: float) -> None:
        """Forget a tier's failures and probe it at once, because an operator has restored it."""
        probing.phase = Phase.PROBING
        probing.level = 0
        probing.has_recovered = False
        probing.relapses.clear()
        probing.due = now
        self._forget_probes(probing)

    def _go_out(self, probing: _Probing, now: float, jitter: float) -> None:
        """Schedule the first probe of a tier that has just failed, unless it fails too often."""
        self._forget_probes(probing)
        if probing.has_recovered:
            self._relapse(probing, now)
        if probing.phase is not Phase.LATCHED:
            self._hold(probing, now, jitter)

    def _fail(self, probing: _Probing, failure: str, now: float, jitter: float) -> None:
        """Handle a failed probe: discard earlier successes, and wait before probing again.

        If there were successes, the tier is flapping. The wait then doubles, and after too many
        such failures the probes stop.
        """
        if probing.streak:
            self._relapse(probing, now)
        self._forget_probes(probing)
        probing.failure = failure
        if probing.phase is not Phase.LATCHED:
            self._hold(probing, now, jitter)

    def _relapse(self, probing: _Probing, now: float) -> None:
        """Double the wait before probes, and stop probing a tier that fails again too often."""
        if self.hold_down_s(probing.tier) < self._settings.hold_down_max_s:
            probing.level += 1
        probing.relapses.append(now)
        while probing.relapses[0] <= now - self._settings.latch_window_s:
            probing.relapses.popleft()
        if len(probing.relapses) > self._settings.latch_relapses:
            probing.relapses.popleft()
            probing.phase = Phase.LATCHED

    def _hold(self, probing: _Probing, now: float, jitter: float) -> None:
        """Start the wait before a failed tier is probed.

        Random jitter keeps tiers that failed together from returning together.
        """
        probing.phase = Phase.HOLDING
        probing.due = now + self.hold_down_s(probing.tier) * (1 + self._settings.jitter * jitter)

    def _forget_probes(self, probing: _Probing) -> None:
        """Discard past results and any pending probe, so none counts toward the next recovery."""
        probing.asked_at = None
        probing.streak = 0
        probing.failure = ""
