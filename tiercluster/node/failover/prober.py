"""Decides when to test (probe) a failed storage tier, and when the tier may return to service.

    IN_USE --out, by the map or by the breaker--> HELD_DOWN --hold-down over--> PROBING
    PROBING --probe failed--> HELD_DOWN (a relapse if one had succeeded before)
    PROBING --its breaker trips--> HELD_DOWN
    PROBING --not now, its breaker is open--> PROBING, the next probe when it is half-open
    PROBING --N successes in a row over a stable time--> TierRecovered is committed: IN_USE
    IN_USE --out again--> HELD_DOWN, the hold-down doubled (a relapse)
    any --too many relapses in the window--> LATCHED --an operator's restore--> PROBING at once

An operator's restore shows in the map as RECOVERING without evidence; this node's own proposals
always carry evidence. A suspect tier does not stay LATCHED, because an operator cannot restore a
tier that is UP.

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
MIN_HEALTHY_PERIOD_S = 10.0  # reads must succeed for at least this long before the hold-down halves


class Phase(StrEnum):
    """Where a tier is on its way back into service. The module docstring shows the transitions."""

    IN_USE = "in_use"
    HELD_DOWN = "holding"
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
class _TierState:
    """How far one tier is on its way back into service.

    Attributes:
        backoff_level: How often the hold-down has been doubled.
        has_recovered: Whether the tier has returned recently, so that a failure is a relapse.
        next_probe_at: The earliest time for the next probe.
        probe_sent_at: When the unanswered probe was ordered; None if there is none.
        success_streak: The number of successful probes in a row, since ``first_success_at``.
        last_error: Why the last probe failed; None if it did not.
        relapse_times: The times of recent relapses.
        healthy_since: When the tier returned, or its hold-down last shrank.
        hits: The tier's count of hits in the shard's last report.
        health: The tier's health in the last tier map.
        since_version: The map version in which the tier's record last changed; None without a map.
    """

    tier: Tier
    phase: Phase = Phase.IN_USE
    backoff_level: int = 0
    has_recovered: bool = False
    next_probe_at: float = 0.0
    probe_sent_at: float | None = None
    success_streak: int = 0
    first_success_at: float = 0.0
    last_error: str | None = None
    relapse_times: deque[float] = field(default_factory=deque)
    healthy_since: float = 0.0
    hits: int = 0
    health: Health = Health.UP
    since_version: int | None = None


def _is_in_service(record: TierRecord) -> bool:
    """Return whether the tier map shows a tier as working.

    A suspect tier is UP, but only because the cluster has refused to mark it as DOWN.
    """
    return record.health is Health.UP and not record.suspect


class Prober:
    """Schedules the probes of this node's failed tiers, and keeps a flapping tier out of service.

    `tick` returns the steps that are due, and repeats each proposal until the map shows it.
    """

    def __init__(self, settings: RecoverySettings) -> None:
        self._settings = settings
        self._states = {tier: _TierState(tier) for tier in TIERS}

    def phase(self, tier: Tier) -> Phase:
        return self._states[tier].phase

    @property
    def latched(self) -> tuple[Tier, ...]:
        """The tiers that only an operator can bring back."""
        return tuple(tier for tier, state in self._states.items() if state.phase is Phase.LATCHED)

    def hold_down_s(self, tier: Tier) -> float:
        """Return how long the tier must now wait after a failure until a probe, without jitter."""
        level = self._states[tier].backoff_level
        return min(self._settings.hold_down_s * 2.0**level, self._settings.hold_down_max_s)

    # --- events ---------------------------------------------------------------------------------

    def use_record(self, record: TierRecord, is_tripped: bool, now: float, jitter: float) -> None:
        """Start, restart or end the probing of a tier, to match its record in a new tier map.

        A failed tier is probed (tested) until it works again. ``is_tripped`` says that this node
        avoids the tier, whatever the map says. ``jitter`` is a random number from 0 to 1.
        """
        state = self._states[record.tier]
        has_record_changed = record.since_version != state.since_version
        was_out_of_service = state.health is not Health.UP
        state.health = record.health
        state.since_version = record.since_version

        # An operator's command makes a tier RECOVERING without any evidence.
        is_restored_by_operator = record.health is Health.RECOVERING and not record.evidence

        if record.admin is AdminState.OUT:  # A drained tier is not probed.
            state.phase = Phase.IN_USE
            self._forget_probes(state)

        elif _is_in_service(record) and not is_tripped:
            if state.phase is not Phase.IN_USE:  # It is back. Its next failure is a relapse.
                state.phase = Phase.IN_USE
                state.has_recovered = True
                state.healthy_since = now
                self._forget_probes(state)

        elif has_record_changed and is_restored_by_operator:
            # Forget its failures, and probe it at once.
            state.phase = Phase.PROBING
            state.backoff_level = 0
            state.has_recovered = False
            state.relapse_times.clear()
            state.next_probe_at = now
            self._forget_probes(state)

        elif state.phase is Phase.IN_USE:
            # It has just gone out of service. Schedule its first probe, unless it fails too often.
            self._forget_probes(state)
            if state.has_recovered:
                self._count_relapse(state, now)
            if self.phase(record.tier) is not Phase.LATCHED:
                self._start_hold_down(state, now, jitter)

        else:
            # It was already being recovered. If it was out of service and now has a newer DOWN
            # record, it has failed again, perhaps after a return in a map that we skipped.
            has_new_failure = has_record_changed and record.health is Health.DOWN
            if was_out_of_service and has_new_failure and state.success_streak > 0:
                self._record_failed_probe(state, error=None, now=now, jitter=jitter)
            elif state.phase is Phase.LATCHED and record.suspect:
                # After too many failures, the probes stop until an operator restores the tier. But
                # an operator cannot restore a suspect tier, which is UP in the map.
                self._start_hold_down(state, now, jitter)

    def on_breaker_opened(self, tier: Tier, now: float) -> None:
        """Restart the wait before probing, because requests have failed in a recovering tier.

        That happens to a failed tier that the cluster could not spare, and that serves while it is
        probed. The failed requests show that the successful probes so far prove nothing.
        """
        state = self._states[tier]
        if state.phase not in (Phase.HELD_DOWN, Phase.PROBING):
            return

        state.phase = Phase.HELD_DOWN
        state.probe_sent_at = None
        state.success_streak = 0
        state.next_probe_at = max(state.next_probe_at, now + self.hold_down_s(tier))

    def record_probe_result(self, tier: Tier, error: str | None, now: float, jitter: float) -> None:
        """Count the result of a probe that `tick` ordered. ``error`` is None after a success."""
        state = self._states[tier]
        is_result_awaited = state.phase is Phase.PROBING and state.probe_sent_at is not None
        if not is_result_awaited:
            return
        state.probe_sent_at = None

        if error is not None:
            self._record_failed_probe(state, error, now, jitter)
            return

        if state.success_streak == 0:
            state.first_success_at = now
        state.success_streak += 1
        state.last_error = None
        state.next_probe_at = now + self._settings.probe_interval_s

    def postpone_probe(self, tier: Tier, wait_s: float, now: float) -> None:
        """Postpone a probe that did not run, because the breaker is open for another ``wait_s``.

        Some other probe must have failed, so successes are counted from zero again.
        """
        state = self._states[tier]
        is_result_awaited = state.phase is Phase.PROBING and state.probe_sent_at is not None
        if not is_result_awaited:
            return

        state.probe_sent_at = None
        state.success_streak = 0
        state.next_probe_at = now + wait_s

    def record_hits(self, tier: Tier, hits: int, now: float) -> None:
        """Shorten the wait before future probes, if a recovered tier keeps answering reads.

        That wait, the hold-down, doubles whenever a tier fails again soon after recovering. It is
        halved after each healthy period. ``hits`` is the total of the reads that the tier has
        answered.
        """
        state = self._states[tier]
        has_new_hits = hits > state.hits
        state.hits = hits

        is_recently_recovered = state.phase is Phase.IN_USE and state.has_recovered
        if not is_recently_recovered or not has_new_hits:
            return
        required_healthy_s = max(MIN_HEALTHY_PERIOD_S, self.hold_down_s(tier))
        if now - state.healthy_since < required_healthy_s:
            return

        state.healthy_since = now
        if state.backoff_level > 0:
            state.backoff_level -= 1  # This halves the hold-down.
        else:
            state.has_recovered = False  # Its next failure counts as a first one.

    def tick(self, now: float, jitter: float) -> tuple[Step, ...]:
        """Return what is now due for the failed tiers: probes, and changes of their health.

        After its hold-down, a tier is probed repeatedly. The first success makes it RECOVERING in
        the tier map, and enough successes in a row put it back into service.
        """
        for state in self._states.values():
            sent_at = state.probe_sent_at
            if sent_at is not None and now - sent_at > PROBE_TIMEOUT_S:
                self.record_probe_result(state.tier, "the probe was not answered", now, jitter)

        steps: list[Step] = []
        for state in self._states.values():
            is_probe_due = now >= state.next_probe_at
            if state.phase is Phase.HELD_DOWN and is_probe_due:
                state.phase = Phase.PROBING

            if state.health is Health.RECOVERING and state.last_error is not None:
                steps.append(ProposeFailed(state.tier, state.last_error))
            if state.phase is not Phase.PROBING:
                continue

            has_passed = self._has_passed_probes(state, now)
            if has_passed and not self._should_wait_for_other_tiers(state, now):
                stable_s = now - state.first_success_at
                steps.append(ProposeRecovered(state.tier, state.success_streak, stable_s))
            elif state.success_streak > 0 and state.health is Health.DOWN:
                steps.append(ProposeRecovering(state.tier))

            # Only one probe runs at a time.
            if is_probe_due and state.probe_sent_at is None:
                state.probe_sent_at = now
                steps.append(ProbeNow(state.tier))
        return tuple(steps)

    # --- decisions ------------------------------------------------------------------------------

    def _has_passed_probes(self, state: _TierState, now: float) -> bool:
        """Return whether enough probes in a row have succeeded, over a long enough time."""
        is_stable = now - state.first_success_at >= self._settings.stable_s
        return is_stable and state.success_streak >= self._settings.successes

    def _should_wait_for_other_tiers(self, state: _TierState, now: float) -> bool:
        """Return whether a tier that was restored together with this one is still being tested.

        Such tiers return in a single change of the tier map, because each change is expensive for
        all nodes. A probe that fails, is denied or times out ends the wait.
        """
        if state.health is not Health.RECOVERING:
            return False

        for other in self._states.values():
            was_restored_together = other.since_version == state.since_version
            is_being_tested = other.success_streak > 0 or other.probe_sent_at is not None
            is_pending = is_being_tested and not self._has_passed_probes(other, now)
            if was_restored_together and is_pending:
                return True
        return False

    def _record_failed_probe(
        self, state: _TierState, error: str | None, now: float, jitter: float
    ) -> None:
        """Handle a failed probe: discard earlier successes, and wait before probing again.

        If there were successes, the tier is flapping. The wait then doubles, and after too many
        such failures the probes stop.
        """
        if state.success_streak > 0:
            self._count_relapse(state, now)
        self._forget_probes(state)
        state.last_error = error

        if state.phase is not Phase.LATCHED:
            self._start_hold_down(state, now, jitter)

    def _count_relapse(self, state: _TierState, now: float) -> None:
        """Record a relapse: the tier has failed again, soon after it seemed to work.

        Each relapse doubles the wait before the next probe (the hold-down). After too many relapses
        in a short time, the tier is not probed any more.
        """
        if self.hold_down_s(state.tier) < self._settings.hold_down_max_s:
            state.backoff_level += 1

        # Count only the relapses within the sliding window.
        state.relapse_times.append(now)
        window_start = now - self._settings.latch_window_s
        while state.relapse_times[0] <= window_start:
            state.relapse_times.popleft()

        if len(state.relapse_times) > self._settings.latch_relapses:
            state.relapse_times.popleft()
            state.phase = Phase.LATCHED  # Only an operator can bring the tier back now.

    def _start_hold_down(self, state: _TierState, now: float, jitter: float) -> None:
        """Start the wait before a failed tier is probed.

        Random jitter keeps tiers that failed together from returning together.
        """
        jitter_factor = 1 + self._settings.jitter * jitter
        state.phase = Phase.HELD_DOWN
        state.next_probe_at = now + self.hold_down_s(state.tier) * jitter_factor

    def _forget_probes(self, state: _TierState) -> None:
        """Discard past results and any pending probe, so none counts toward the next recovery."""
        state.probe_sent_at = None
        state.success_streak = 0
        state.last_error = None
