"""Failover of this node's own tiers: compares breakers and prober with the map. Pure.

Level-triggered: every tick returns each difference again until the map shows it.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from enum import StrEnum

from tiercluster.node.failover.recovery_table import (
    AttemptResult,
    FailoverAttempt,
    attempt_recovery,
)
from tiercluster.node.failures import FailureKind
from tiercluster.node.messages import DrainDone, Probed, ProbeDenied, ShardStats, TierTripped
from tiercluster.node.settings import RecoverySettings
from tiercluster.tiermap import (
    TIERS,
    AdminState,
    Command,
    Drained,
    Evidence,
    Health,
    Member,
    Outcome,
    OutcomeCode,
    Tier,
    TierFailed,
    TierMap,
    TierRecord,
    TierRecovered,
    TierRecovering,
    TierRef,
    brief,
    evidence,
)

from .proposals import Proposal

OPEN_STATS = 3  # consecutive reports of an open breaker without a known trip


@dataclass(slots=True)
class _Trip:
    """The shard avoids this tier. ``record``: the tier's record in the map at that time."""

    report: TripReport
    record: TierRecord
    incarnation: str
    was_seen_out: bool


@dataclass(frozen=True, slots=True)
class TripReport:
    kind: str
    evidence: Evidence
    keeps_data: bool  # whether the tier's entries are still good


@dataclass(frozen=True, slots=True)
class FailoverEnded:
    """A failover attempt has ended."""

    ref: TierRef
    verdict: AttemptResult
    took_s: float


class TierFailover:
    """``node`` is this node's id."""

    def __init__(self, node: str, settings: RecoverySettings) -> None:
        self._node = node
        self._timeout_s = settings.attempt_timeout_s
        self.prober = Prober(settings)
        self._member: Member | None = None
        self._trips: dict[Tier, _Trip] = {}
        self._attempts: dict[Tier, FailoverAttempt] = {}
        self._codes: dict[Tier, OutcomeCode] = {}
        self._drained: dict[Tier, Evidence] = {}
        self._open_stats: dict[Tier, int] = dict.fromkeys(TIERS, 0)

    def is_tripped(self, tier: Tier) -> bool:
        return tier in self._trips

    def is_known(self, ref: str) -> bool:
        """Whether ``ref`` is a tier of ours that the shard already avoids."""
        return any(str(TierRef(self._node, tier)) == ref for tier in self._trips)

    @property
    def is_well(self) -> bool:
        """Whether all tiers are healthy and nothing is to be done until the next event."""
        if self._member is None or self._trips or self._attempts:
            return False
        return all(t.health is Health.UP and not t.suspect for t in self._member.tiers)

    # --- events ---------------------------------------------------------------------------------

    def use_member(self, member: Member | None, now: float, jitter: float) -> None:
        """``member``: this node in the map, None while it takes no part."""
        self._member = member
        if member is None:
            return
        for record in member.tiers:
            trip = self._trips.get(record.tier)
            if trip is not None:
                trip.was_seen_out |= record.health is not Health.UP
                if _is_back(record, trip):
                    del self._trips[record.tier]
            self.prober.use_record(record, self.is_tripped(record.tier), now, jitter)
            if record.admin is not AdminState.DRAINING:
                self._drained.pop(record.tier, None)

    def tripped(self, report: TierTripped, now: float) -> None:
        """The shard has stopped using the tier."""
        took_ms = round((now - report.first_error_at) * 1000, 1)
        known: dict[str, str | int | float] = {"kind": str(report.kind), "to_trip_ms": took_ms}
        facts = evidence(**known | dict(report.evidence))
        keeps = report.kind is not FailureKind.CORRUPT
        self._trip(report.tier, TripReport(str(report.kind), facts, keeps), now)

    def _trip(self, tier: Tier, report: TripReport, now: float) -> None:
        record = self._member.tier(tier) if self._member is not None else TierRecord(tier)
        incarnation = self._member.incarnation if self._member is not None else ""
        is_out = record.health is not Health.UP
        self._trips[tier] = _Trip(report, record, incarnation, is_out)
        ref, until = TierRef(self._node, tier), now + self._timeout_s
        self._attempts[tier] = FailoverAttempt(ref, record.generation, now, until)
        self._codes.pop(tier, None)
        self.prober.tripped(tier, now)

    def stats(self, stats: ShardStats, now: float) -> None:
        """Successful reads shrink the hold-down. A breaker that stays open without a known trip
        means that its report was lost."""
        for tier, counted, breaker in zip(TIERS, stats.tiers, stats.breakers, strict=True):
            self.prober.traffic(tier, counted.hits, now)
            is_lost = breaker != "closed" and not self.is_tripped(tier) and self._is_up(tier)
            self._open_stats[tier] = self._open_stats[tier] + 1 if is_lost else 0
            if self._open_stats[tier] >= OPEN_STATS:
                facts = evidence(breaker=breaker, note="its report was lost")
                self._trip(tier, TripReport("breaker open", facts, False), now)

    def _is_up(self, tier: Tier) -> bool:
        return self._member is not None and self._member.tier(tier).health is Health.UP

    def ejected(self, tier: Tier, facts: Evidence, now: float) -> None:
        """Our TierFailed for a slow tier was applied. The tier worked until then, so its entries
        are still valid."""
        self._trip(tier, TripReport("slow", facts, keeps_data=True), now)

    def probed(self, report: Probed, now: float, jitter: float, too_slow: str = "") -> None:
        """``too_slow``: why a successful probe counts as failed, else empty."""
        if report.is_emptied and (trip := self._trips.get(report.tier)):
            trip.report = replace(trip.report, keeps_data=False)
        failure = report.failure
        text = too_slow if failure is None else brief(f"{failure.kind}: {failure.detail}", 200)
        self.prober.probed(report.tier, text, now, jitter)

    def denied(self, report: ProbeDenied, now: float) -> None:
        self.prober.denied(report.tier, report.wait_s, now)

    def drained(self, report: DrainDone) -> None:
        facts = evidence(
            moved=report.moved, left_behind=report.left_behind, reads=report.reads, hits=report.hits
        )
        self._drained.update(dict.fromkeys(report.tiers, facts))

    def settled(self, command: Command, outcome: Outcome) -> None:
        """Record the outcome of one of our commands."""
        if isinstance(command, TierFailed):
            self._codes[command.ref.tier] = outcome.code

    # --- decisions ------------------------------------------------------------------------------

    def tick(self, now: float, jitter: float) -> tuple[list[Tier], list[Proposal]]:
        """The tiers to probe now, and all commands that the map lacks."""
        member = self._member
        if member is None:
            return [], []
        wishes = self.prober.tick(now, jitter)
        probes = [w.tier for w in wishes if isinstance(w, AskProbe)]
        failed = (self._failed(member.tier(tier), trip) for tier, trip in self._trips.items())
        desires = {d.subject: d for d in failed if d is not None}
        for wish in wishes:
            record = member.tier(wish.tier)
            desire = self._wished(record, wish)
            if desire is None:
                continue
            # The guard keeps a suspect tier UP, so the prober's proposal replaces the failure.
            if record.suspect or desire.subject not in desires:
                desires[desire.subject] = desire
        return probes, [*desires.values(), *self._drain_desires(member)]

    def _failed(self, record: TierRecord, trip: _Trip) -> Proposal | None:
        if record.health is not Health.UP or record.admin is AdminState.OUT:
            return None
        return self._down(record, trip.report.kind, trip.report.evidence)

    def _down(self, record: TierRecord, reason: str, facts: Evidence) -> Proposal:
        command = TierFailed(
            id="",
            by=self._node,
            ref=TierRef(self._node, record.tier),
            generation=record.generation,
            reason=brief(reason),
            evidence=facts,
        )
        return Proposal(str(command.ref), ("failed", record.generation), command)

    def _wished(self, record: TierRecord, wish: Wish) -> Proposal | None:
        match wish:
            case WantFailed(reason=reason):
                return self._down(record, f"a probe failed: {reason}", evidence(probe=reason))
            case WantRecovering():
                facts = evidence(probe="succeeded")
                return self._up(
                    record,
                    "recovering",
                    TierRecovering(
                        id="",
                        by=self._node,
                        ref=TierRef(self._node, record.tier),
                        generation=record.generation,
                        evidence=facts,
                    ),
                )
            case WantRecovered(successes=successes, stable_s=stable_s):
                keep = self._keeps(record.tier)
                facts = evidence(probes=successes, stable_s=round(stable_s, 3), keep=int(keep))
                return self._up(
                    record,
                    "recovered",
                    TierRecovered(
                        id="",
                        by=self._node,
                        ref=TierRef(self._node, record.tier),
                        generation=record.generation,
                        keep=keep,
                        evidence=facts,
                    ),
                )
            case AskProbe():
                return None

    def _up(self, record: TierRecord, what: str, command: Command) -> Proposal:
        return Proposal(str(TierRef(self._node, record.tier)), (what, record.generation), command)

    def _keeps(self, tier: Tier) -> bool:
        """Whether this incarnation knows every change to the tier's keys since the tier went
        out."""
        trip, member = self._trips.get(tier), self._member
        if trip is None or member is None:
            return False
        return trip.report.keeps_data and trip.incarnation == member.incarnation

    def _drain_desires(self, member: Member) -> list[Proposal]:
        return [
            Proposal(
                f"drained:{tier}",
                (member.incarnation, member.tier(tier).generation),
                Drained(
                    id="",
                    by=self._node,
                    node=self._node,
                    tiers=(tier,),
                    incarnation=member.incarnation,
                    evidence=facts,
                ),
            )
            for tier, facts in self._drained.items()
        ]

    def ended(self, tier_map: TierMap, now: float) -> list[FailoverEnded]:
        """The failovers that ended since the last call, successful or not."""
        ended = []
        for tier, attempt in list(self._attempts.items()):
            verdict = attempt_recovery(attempt, tier_map, self._codes.get(tier), now)
            if verdict is not None:
                del self._attempts[tier]
                ended.append(FailoverEnded(attempt.ref, verdict, now - attempt.started))
        return ended


def _is_back(record: TierRecord, trip: _Trip) -> bool:
    """Whether the map lets the shard use the tier again; the same rule as in `tier_health`."""
    if record.health is not Health.UP or record.suspect:
        return False
    if trip.was_seen_out or record.generation != trip.record.generation:
        return True
    return record.since_version > trip.record.since_version and record.admin is trip.record.admin


# --- Prober ---------------------------------------------------------------------------------------
# When to probe a tier that is out, and when it may return. Pure, one per node.
#
#     IN_USE --out, by the map or by the breaker--> HOLDING --hold-down over--> PROBING
#     PROBING --probe failed--> HOLDING (a relapse if one had succeeded before)
#     PROBING --its breaker trips--> HOLDING
#     PROBING --not now, its breaker is open--> PROBING, the next probe when it is half-open
#     PROBING --N successes in a row over a stable time--> TierRecovered is committed: IN_USE
#     IN_USE --out again--> HOLDING, the hold-down doubled (a relapse)
#     any --too many relapses in the window--> LATCHED --an operator's restore--> PROBING at once
#
# An operator's restore is a TierRecovering without evidence; our own always has some. A tier whose
# DOWN the guard refused is never LATCHED: no operator could restore it. The hold-down shrinks only
# while reads succeed in the tier, never by time alone. A drained tier is not probed; one that is
# still draining is, as it may have the only copies.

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
class _Probing:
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
        self._probings = {tier: _Probing(tier) for tier in TIERS}

    def phase(self, tier: Tier) -> Phase:
        return self._probings[tier].phase

    @property
    def latched(self) -> tuple[Tier, ...]:
        """The tiers that only an operator can bring back."""
        return tuple(t for t, probing in self._probings.items() if probing.phase is Phase.LATCHED)

    def hold_down_s(self, tier: Tier) -> float:
        """The current hold-down, without jitter."""
        level = self._probings[tier].level
        return min(self._settings.hold_down_s * 2.0**level, self._settings.hold_down_max_s)

    # --- events ---------------------------------------------------------------------------------

    def use_record(self, record: TierRecord, is_tripped: bool, now: float, jitter: float) -> None:
        """``record``: our tier in the map. ``is_tripped``: whether the shard avoids it. ``jitter``:
        a random number from 0 to 1."""
        probing = self._probings[record.tier]
        was, is_new = probing.health, record.since_version != probing.since_version
        probing.health, probing.since_version = record.health, record.since_version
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
            # It came back and failed again between two maps: earlier probes no longer count.
            self._fail(probing, "", now, jitter)
        elif probing.phase is Phase.LATCHED and record.suspect:
            self._hold(probing, now, jitter)

    def tripped(self, tier: Tier, now: float) -> None:
        """Requests failed in the tier. If it is being probed already, as a suspect one is while it
        serves, the probes so far prove nothing and the hold-down begins again."""
        probing = self._probings[tier]
        if probing.phase in (Phase.HOLDING, Phase.PROBING):
            probing.phase, probing.asked_at, probing.streak = Phase.HOLDING, None, 0
            probing.due = max(probing.due, now + self.hold_down_s(tier))

    def probed(self, tier: Tier, failure: str, now: float, jitter: float) -> None:
        """The result of a probe; ``failure`` is empty if it succeeded."""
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
        """The probe did not run: the tier's breaker is open for another ``wait_s``. Some other
        probe must have failed, so successes are counted from zero again."""
        probing = self._probings[tier]
        if probing.asked_at is None or probing.phase is not Phase.PROBING:
            return
        probing.asked_at = None
        probing.streak = 0
        probing.due = now + wait_s

    def traffic(self, tier: Tier, hits: int, now: float) -> None:
        """``hits``: the number of reads that the tier has answered since the start."""
        probing = self._probings[tier]
        grew, probing.hits = hits > probing.hits, hits
        if probing.phase is not Phase.IN_USE or not probing.has_recovered or not grew:
            return
        if now - probing.calm_since >= max(CALM_S, self.hold_down_s(tier)):
            probing.calm_since = now
            probing.has_recovered = probing.level > 0
            probing.level = max(0, probing.level - 1)

    def tick(self, now: float, jitter: float) -> tuple[Wish, ...]:
        """The actions due now, in the order of the tiers."""
        wishes: list[Wish] = []
        for probing in self._probings.values():
            if probing.asked_at is not None and now - probing.asked_at > PROBE_TIMEOUT_S:
                self.probed(probing.tier, "the probe was not answered", now, jitter)
            wishes += self._wishes(probing, now)
        return tuple(wishes)

    # --- decisions ------------------------------------------------------------------------------

    def _wishes(self, probing: _Probing, now: float) -> list[Wish]:
        wishes: list[Wish] = []
        if probing.phase is Phase.HOLDING and now >= probing.due:
            probing.phase = Phase.PROBING
        if probing.health is Health.RECOVERING and probing.failure:
            wishes.append(WantFailed(probing.tier, probing.failure))
        if probing.phase is not Phase.PROBING:
            return wishes
        stable_s = now - probing.first_success_at
        if probing.streak >= self._settings.successes and stable_s >= self._settings.stable_s:
            wishes.append(WantRecovered(probing.tier, probing.streak, stable_s))
        elif probing.streak and probing.health is Health.DOWN:
            wishes.append(WantRecovering(probing.tier))
        if probing.asked_at is None and now >= probing.due:
            probing.asked_at = now
            wishes.append(AskProbe(probing.tier))
        return wishes

    def _come_back(self, probing: _Probing, now: float) -> None:
        if probing.phase is Phase.IN_USE:
            return
        probing.phase = Phase.IN_USE
        probing.has_recovered = True
        probing.calm_since = now
        self._forget_probes(probing)

    def _start_over(self, probing: _Probing, now: float) -> None:
        """An operator restored the tier: clear its hold-down, latch and history."""
        probing.phase = Phase.PROBING
        probing.level = 0
        probing.has_recovered = False
        probing.relapses.clear()
        probing.due = now
        self._forget_probes(probing)

    def _go_out(self, probing: _Probing, now: float, jitter: float) -> None:
        self._forget_probes(probing)
        if probing.has_recovered:
            self._relapse(probing, now)
        if probing.phase is not Phase.LATCHED:
            self._hold(probing, now, jitter)

    def _fail(self, probing: _Probing, failure: str, now: float, jitter: float) -> None:
        if probing.streak:
            self._relapse(probing, now)
        self._forget_probes(probing)
        probing.failure = failure
        if probing.phase is not Phase.LATCHED:
            self._hold(probing, now, jitter)

    def _relapse(self, probing: _Probing, now: float) -> None:
        probing.level += self.hold_down_s(probing.tier) < self._settings.hold_down_max_s
        probing.relapses.append(now)
        while probing.relapses[0] <= now - self._settings.latch_window_s:
            probing.relapses.popleft()
        if len(probing.relapses) > self._settings.latch_relapses:
            probing.relapses.popleft()
            probing.phase = Phase.LATCHED

    def _hold(self, probing: _Probing, now: float, jitter: float) -> None:
        probing.phase = Phase.HOLDING
        probing.due = now + self.hold_down_s(probing.tier) * (1 + self._settings.jitter * jitter)

    def _forget_probes(self, probing: _Probing) -> None:
        probing.asked_at = None
        probing.streak = 0
        probing.failure = ""
