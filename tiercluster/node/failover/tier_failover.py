"""Failover of this node's own tiers: compares breakers and prober with the map. Pure.

Level-triggered: every tick returns each difference again until the map shows it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from tiercluster.node.common.failures import FailureKind
from tiercluster.node.common.messages import (
    DrainDone,
    Probed,
    ProbeDenied,
    ShardStats,
    ShardTurn,
    SlowDiskReport,
    TierTripped,
)
from tiercluster.node.common.proposals import Proposal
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
    UseLedgers,
    VoidLedger,
    brief,
    evidence,
)

from .prober import ProbeNow, Prober, ProposeFailed, ProposeRecovered, ProposeRecovering, Step
from .recovery_table import AttemptResult, FailoverAttempt, attempt_recovery
from .tier_health import is_trip_over

OPEN_STATS = 3  # after this many reports of an open breaker in a row, assume a lost TierTripped


@dataclass(frozen=True, slots=True)
class TripReport:
    """Why the shard stopped using a tier: the reason and evidence for `TierFailed`."""

    kind: str
    evidence: Evidence
    keeps_data: bool  # whether the tier's entries are still good


@dataclass(slots=True)
class _Trip:
    """A tier that the shard avoids until the map shows its recovery.

    ``record`` and ``incarnation`` are from the map at the time of the trip. ``was_seen_out`` says
    that this map or a later one showed the tier as not UP.
    """

    report: TripReport
    record: TierRecord
    incarnation: str
    was_seen_out: bool


@dataclass(frozen=True, slots=True)
class FailoverEnded:
    """A failover attempt has ended."""

    ref: TierRef
    verdict: AttemptResult
    took_s: float


class TierFailover:
    """Proposes the failures, recoveries and finished drains of this node's tiers.

    The shard avoids a failed tier at once, but other nodes and clients learn of it only through
    these commands. ``node`` is this node's id.
    """

    def __init__(self, node: str, settings: RecoverySettings) -> None:
        self._node = node
        self._timeout_s = settings.attempt_timeout_s
        self.prober = Prober(settings)
        self._member: Member | None = None
        self._trips: dict[Tier, _Trip] = {}
        self._attempts: dict[Tier, FailoverAttempt] = {}
        # The outcome of the last `TierFailed` command for each tier, since it last tripped.
        self._codes: dict[Tier, OutcomeCode] = {}
        self._drained: dict[Tier, Evidence] = {}
        # How many reports in a row have shown a tier's breaker open without a known trip.
        self._open_stats: dict[Tier, int] = dict.fromkeys(TIERS, 0)

    def is_tripped(self, tier: Tier) -> bool:
        """Whether the shard has stopped using the tier, and the map shows no recovery yet."""
        return tier in self._trips

    @property
    def is_well(self) -> bool:
        """Whether all tiers are healthy and nothing is to be done until the next event."""
        if self._member is None or self._trips or self._attempts:
            return False
        return all(
            t.health is Health.UP and not (t.suspect or t.is_read_only) for t in self._member.tiers
        )

    # --- events ---------------------------------------------------------------------------------

    def use_member(self, member: Member | None, now: float, jitter: float) -> None:
        """Take this node's tier states from the tier map; forget outages and drains that are over.

        Args:
            member: This node in the map; None while it has not joined, or has stopped serving.
            now: Monotonic seconds.
            jitter: A random number from 0 to 1, which spreads the probes.
        """
        before, self._member = self._member, member
        if member is None:
            return
        if before is not None and _was_taken_out_as_slow(before, member):
            self._note_slow_disk(member.tier(Tier.COLD), now)
        for record in member.tiers:
            trip = self._trips.get(record.tier)
            if trip is not None:
                trip.was_seen_out |= record.health is not Health.UP
                if is_trip_over(record, trip.record, trip.was_seen_out):
                    del self._trips[record.tier]
            self.prober.use_record(record, self.is_tripped(record.tier), now, jitter)
            if record.admin is not AdminState.DRAINING:
                self._drained.pop(record.tier, None)

    def _note_slow_disk(self, record: TierRecord, now: float) -> None:
        """Record that the disk has worked until now, so that it keeps its entries when it returns.

        The shard uses a slow disk until the map says DOWN, so no `TierTripped` reports this.
        """
        if not self.is_tripped(Tier.COLD):
            self._trip(Tier.COLD, TripReport("slow", record.evidence, keeps_data=True), now)

    def tripped(self, report: TierTripped, now: float) -> None:
        """Begin the failover of a tier whose breaker has opened.

        If the cause was corruption, the tier will not keep its entries when it returns.
        """
        took_ms = round((now - report.first_error_at) * 1000, 1)
        known: dict[str, str | int | float] = {"kind": str(report.kind), "to_trip_ms": took_ms}
        facts = evidence(**known | dict(report.evidence))
        keeps = report.kind is not FailureKind.CORRUPT
        self._trip(report.tier, TripReport(str(report.kind), facts, keeps), now)

    def _trip(self, tier: Tier, report: TripReport, now: float) -> None:
        """Record that a tier has failed, so that `tick` proposes `TierFailed`; start a timer.

        The timer limits how long the failover may take.
        """
        record = self._member.tier(tier) if self._member is not None else TierRecord(tier)
        incarnation = self._member.incarnation if self._member is not None else ""
        is_out = record.health is not Health.UP
        self._trips[tier] = _Trip(report, record, incarnation, is_out)
        ref = TierRef(self._node, tier)
        until = now + self._timeout_s
        self._attempts[tier] = FailoverAttempt(ref, record.generation, now, until)
        self._codes.pop(tier, None)
        self.prober.tripped(tier, now)

    def stats(self, stats: ShardStats, now: float) -> None:
        """Act on the shard's periodic statistics.

        Cache hits in a recovered tier shorten the wait that would follow its next failure. A
        circuit breaker that stays open without a known failure starts a failover, because its
        `TierTripped` report must have been lost.
        """
        for tier, counted, breaker in zip(TIERS, stats.tiers, stats.breakers, strict=True):
            self.prober.traffic(tier, counted.hits, now)
            is_lost = breaker != "closed" and not self.is_tripped(tier) and self._is_up(tier)
            self._open_stats[tier] = self._open_stats[tier] + 1 if is_lost else 0
            if self._open_stats[tier] >= OPEN_STATS:
                facts = evidence(breaker=breaker, note="its report was lost")
                self._trip(tier, TripReport("breaker open", facts, self._is_adopted(tier)), now)

    def _is_up(self, tier: Tier) -> bool:
        return self._member is not None and self._member.tier(tier).health is Health.UP

    def probed(self, report: Probed, now: float, jitter: float) -> None:
        """Pass a probe's result to the prober, and note if the tier has lost its entries.

        Args:
            report: The result.
            now: Monotonic seconds.
            jitter: A random number from 0 to 1, which spreads the probes.
        """
        if report.is_emptied and (trip := self._trips.get(report.tier)):
            trip.report = replace(trip.report, keeps_data=False)
        failure = report.failure
        text = "" if failure is None else brief(f"{failure.kind}: {failure.detail}", 200)
        self.prober.probed(report.tier, text, now, jitter)

    def denied(self, report: ProbeDenied, now: float) -> None:
        self.prober.denied(report.tier, report.wait_s, now)

    def drained(self, report: DrainDone) -> None:
        """Record that the shard has finished a drain, so that `tick` proposes `Drained`."""
        facts = evidence(moved=report.moved, left_behind=report.left_behind)
        self._drained.update(dict.fromkeys(report.tiers, facts))

    def decided(self, command: Command, outcome: Outcome) -> None:
        """Record the outcome of a `TierFailed`, by which `ended` judges the failover."""
        if isinstance(command, TierFailed):
            self._codes[command.ref.tier] = outcome.code

    # --- decisions ------------------------------------------------------------------------------

    def tick(self, now: float, jitter: float) -> tuple[list[Tier], list[Proposal]]:
        """Return the tiers to probe now, and the commands whose effect the map still lacks."""
        member = self._member
        if member is None:
            return [], []
        steps = self.prober.tick(now, jitter)
        probes = [w.tier for w in steps if isinstance(w, ProbeNow)]
        failed = (self._failed(member.tier(tier), trip) for tier, trip in self._trips.items())
        proposals = {d.subject: d for d in failed if d is not None}
        for step in steps:
            record = member.tier(step.tier)
            proposal = self._proposal(record, step)
            if proposal is None:
                continue
            # The guard keeps a suspect tier UP, so the prober's proposal replaces the failure.
            if record.suspect or proposal.subject not in proposals:
                proposals[proposal.subject] = proposal
        return probes, [*_with_one_recovery([*proposals.values()]), *self._drain_proposals(member)]

    def _failed(self, record: TierRecord, trip: _Trip) -> Proposal | None:
        """Propose `TierFailed` for a tier whose breaker opened, unless it is marked out already."""
        if record.health is not Health.UP or record.admin is AdminState.OUT:
            return None
        return self._failure_proposal(record, trip.report.kind, trip.report.evidence)

    def _failure_proposal(
        self, record: TierRecord, reason: str, facts: Evidence, *, is_slow: bool = False
    ) -> Proposal:
        """Build the proposal (`TierFailed`) that marks one of this node's tiers as failed.

        It applies to the generation of the tier that ``record`` describes.
        """
        command = TierFailed(
            id="",
            by=self._node,
            ref=TierRef(self._node, record.tier),
            generation=record.generation,
            reason=brief(reason),
            evidence=facts,
            is_slow=is_slow,
        )
        return Proposal(str(command.ref), ("failed", record.generation), command)

    def _proposal(self, record: TierRecord, step: Step) -> Proposal | None:
        """Build the proposal to mark a probed tier as failed, recovering or recovered.

        ``step`` is the `Prober`'s decision. Return None if it only asks for another probe.
        """
        node = self._node
        ref = TierRef(self._node, record.tier)
        generation = record.generation
        command: Command
        match step:
            case ProbeNow():
                return None
            case ProposeFailed(reason=reason):
                return self._failure_proposal(
                    record, f"a probe failed: {reason}", evidence(probe=reason)
                )
            case ProposeRecovering():
                facts = evidence(probe="succeeded")
                command = TierRecovering(
                    id="", by=node, ref=ref, generation=generation, evidence=facts
                )
            case ProposeRecovered(successes=successes, stable_s=stable_s):
                keep = self._may_keep_entries(record.tier)
                facts = evidence(probes=successes, stable_s=round(stable_s, 3))
                command = TierRecovered(
                    id="", by=node, ref=ref, generation=generation, keep=keep, evidence=facts
                )
        return Proposal(str(ref), (type(command).__name__, generation), command)

    def _may_keep_entries(self, tier: Tier) -> bool:
        """Return whether a recovered tier may keep its entries.

        They must be intact, and the outage must have begun in this incarnation, which then knows
        every change to their keys since.
        """
        trip = self._trips.get(tier)
        member = self._member
        if member is None:
            return False
        if self._is_adopted(tier):  # the shard knows every change since then, too
            return trip is None or trip.report.keeps_data
        return bool(trip and trip.report.keeps_data and trip.incarnation == member.incarnation)

    def _is_adopted(self, tier: Tier) -> bool:
        """Return whether this tier is a disk whose entries from before a restart are still valid.

        Such a disk may have failed before this node joined.
        """
        return tier is Tier.COLD and self._member is not None and bool(self._member.disk_of)

    def ledger_proposals(self, turn: ShardTurn, tier_map: TierMap) -> list[Proposal]:
        """Return the tier map command, if any, that this node's ledger needs.

        `VoidLedger` declares the store invalid, so that its contents are not trusted after a crash.
        `UseLedgers` records that the cluster has begun to keep persistent values. The shard's
        report says whether either is needed (see `ledger/writer.py`).
        """
        node = self._node
        known = turn.ledger_to_void
        if known:
            return [Proposal("ledger", known, VoidLedger(id="", by=node, node=node, known=known))]
        is_first = turn.has_ledger and not tier_map.has_ledgers
        return [Proposal("ledger", 0, UseLedgers(id="", by=node))] if is_first else []

    def slow_disk_proposals(self, report: SlowDiskReport | None) -> list[Proposal]:
        """Propose `TierFailed` for this node's disk, if the shard has found it too slow to keep."""
        if report is None or report.stays_because is not None:
            return []
        if self.is_tripped(Tier.COLD) or self._member is None or not self._is_up(Tier.COLD):
            return []
        reason = "slow: for several seconds, it was much slower than the disks of other nodes"
        record = self._member.tier(Tier.COLD)
        return [self._failure_proposal(record, reason, evidence_of_slowness(report), is_slow=True)]

    def _drain_proposals(self, member: Member) -> list[Proposal]:
        """Propose `Drained` for each tier that is closed, but still DRAINING in the map."""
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
        """Remove and return the failovers that have succeeded or failed since the last call."""
        ended = []
        for tier, attempt in list(self._attempts.items()):
            verdict = attempt_recovery(attempt, tier_map, self._codes.get(tier), now)
            if verdict is not None:
                del self._attempts[tier]
                ended.append(FailoverEnded(attempt.ref, verdict, now - attempt.started))
        return ended


def evidence_of_slowness(report: SlowDiskReport) -> Evidence:
    """Return the results of the speed tests in a report, for an event or a log line."""
    figures = {}
    if report.slowness is not None:
        figures["write_slowness"] = round(report.slowness.writing, 2)
        figures["read_slowness"] = round(report.slowness.reading, 2)
    if report.peers_slowness is not None:
        figures["peers_write_slowness"] = round(report.peers_slowness.writing, 2)
        figures["peers_read_slowness"] = round(report.peers_slowness.reading, 2)
    return evidence(**figures)


def _was_taken_out_as_slow(before: Member, after: Member) -> bool:
    """Return whether a member's disk was taken out for being slow between these two records."""
    was_up = before.tier(Tier.COLD).health is Health.UP
    return was_up and after.tier(Tier.COLD).is_slow and before.incarnation == after.incarnation


def _with_one_recovery(proposals: list[Proposal]) -> list[Proposal]:
    """Merge the proposals of `TierRecovered`, so that those tiers return in one map."""
    back = {p.subject: p.command for p in proposals if isinstance(p.command, TierRecovered)}
    if len(back) < 2:
        return proposals
    first, *others = back.values()
    command = replace(first, along=tuple(tier for other in others for tier in other.about))
    rest = [proposal for proposal in proposals if proposal.subject not in back]
    return [*rest, Proposal(str(first.ref), command.about, command)]
