"""Tells the cluster, through the tier map, when this node's storage tiers fail and recover.

A tier trips when its circuit breaker opens after too many failures. It is then *probed* (tested)
until it works again.

Every tick compares the tiers with the map, and proposes each difference again until the map shows
it.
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
    InvalidateLedger,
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
    brief,
    evidence,
)

from .prober import ProbeNow, Prober, ProposeFailed, ProposeRecovered, ProposeRecovering
from .recovery_table import AttemptResult, FailoverAttempt, check_failover
from .tier_health import is_trip_over

# After this many reports of an open breaker in a row, assume a lost TierTripped.
MAX_UNEXPLAINED_REPORTS = 3
MAX_ERROR_LENGTH = 200  # of the text that describes a failed probe


@dataclass(frozen=True, slots=True)
class TripReport:
    """Why the shard stopped using a tier: the reason and evidence for `TierFailed`."""

    kind: str
    evidence: Evidence
    keeps_data: bool  # whether the tier's entries are still good


@dataclass(slots=True)
class _Trip:
    """A tier that the shard avoids until the map shows its recovery.

    ``record`` and ``incarnation`` are from the map at the time of the trip. ``was_seen_down`` says
    that this map or a later one showed the tier as not UP.
    """

    report: TripReport
    record: TierRecord
    incarnation: str | None
    was_seen_down: bool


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
        self._member: Member | None = None  # this node's record in the tier map

        # A tier "trips" when its circuit breaker opens. The failover is the attempt to have the
        # cluster mark that tier as failed.
        self._trips: dict[Tier, _Trip] = {}
        self._attempts: dict[Tier, FailoverAttempt] = {}
        self._failure_outcomes: dict[Tier, OutcomeCode] = {}  # the cluster's last response to each

        # The news of a trip can get lost. This counts how often in a row the periodic statistics
        # have shown a tier's breaker open, although no trip is known.
        self._unexplained_open_counts: dict[Tier, int] = dict.fromkeys(TIERS, 0)

        self._finished_drains: dict[Tier, Evidence] = {}  # until the tier map shows them

    def is_tripped(self, tier: Tier) -> bool:
        """Whether the shard has stopped using the tier, and the map shows no recovery yet."""
        return tier in self._trips

    @property
    def are_all_healthy(self) -> bool:
        """Whether all tiers are healthy and nothing is to be done until the next event."""
        if self._member is None or self._trips or self._attempts:
            return False
        return all(
            record.health is Health.UP and not record.suspect and not record.is_read_only
            for record in self._member.tiers
        )

    # --- events ---------------------------------------------------------------------------------

    def sync_with_map(self, member: Member | None, now: float, jitter: float) -> None:
        """Update the state of this node's tiers from its record in the latest tier map.

        This starts or ends the probing of failed tiers, and forgets the outages and drains that the
        map shows to be over.

        Args:
            member: This node in the map; None while it has not joined, or has stopped serving.
            now: Monotonic seconds.
            jitter: A random number from 0 to 1, which spreads the probes.
        """
        previous = self._member
        self._member = member
        if member is None:
            return

        # A slow disk is taken out through the map, without its circuit breaker having opened.
        if previous is not None and previous.incarnation == member.incarnation:
            was_up = previous.disk.health is Health.UP
            if was_up and member.disk.is_slow:
                self._note_slow_disk(member.disk, now)

        for record in member.tiers:
            # Forget that a tier's breaker has opened, once the map has put it back in service.
            trip = self._trips.get(record.tier)
            if trip is not None:
                trip.was_seen_down |= record.health is not Health.UP
                if is_trip_over(record, trip.record, trip.was_seen_down):
                    del self._trips[record.tier]

            self.prober.use_record(record, self.is_tripped(record.tier), now, jitter)
            if record.admin is not AdminState.DRAINING:
                self._finished_drains.pop(record.tier, None)

    def _note_slow_disk(self, record: TierRecord, now: float) -> None:
        """Record that the disk has worked until now, so that it keeps its entries when it returns.

        The shard uses a slow disk until the map says DOWN, so no `TierTripped` reports this.
        """
        if not self.is_tripped(Tier.COLD):
            self._begin_failover(
                Tier.COLD, TripReport("slow", record.evidence, keeps_data=True), now
            )

    def on_breaker_opened(self, report: TierTripped, now: float) -> None:
        """Begin the failover of a tier whose breaker has opened.

        If the cause was corruption, the tier will not keep its entries when it returns.
        """
        time_to_trip_ms = round((now - report.first_error_at) * 1000, 1)
        facts: dict[str, str | int | float] = {
            "kind": str(report.kind),
            "to_trip_ms": time_to_trip_ms,
        }
        facts.update(report.evidence)

        is_corrupt = report.kind is FailureKind.CORRUPT
        trip_report = TripReport(str(report.kind), evidence(**facts), keeps_data=not is_corrupt)
        self._begin_failover(report.tier, trip_report, now)

    def _begin_failover(self, tier: Tier, report: TripReport, now: float) -> None:
        """Record that a tier has failed, so that `tick` proposes to take it out of service.

        The failure (a trip of the tier's circuit breaker) is remembered until the tier has
        recovered. The attempt to get it into the tier map has a deadline.
        """
        if self._member is None:  # This node has not joined yet.
            record = TierRecord(tier)
            incarnation = None
        else:
            record = self._member.tier(tier)
            incarnation = self._member.incarnation

        is_already_out = record.health is not Health.UP
        self._trips[tier] = _Trip(report, record, incarnation, was_seen_down=is_already_out)
        self._attempts[tier] = FailoverAttempt(
            ref=TierRef(self._node, tier),
            generation=record.generation,
            started=now,
            deadline=now + self._timeout_s,
        )
        self._failure_outcomes.pop(tier, None)
        self.prober.on_breaker_opened(tier, now)

    def stats(self, stats: ShardStats, now: float) -> None:
        """Pass on each tier's cache hits and breaker state from the shard's periodic statistics."""
        for tier, tier_stats, breaker_state in zip(TIERS, stats.tiers, stats.breakers, strict=True):
            self.prober.record_hits(tier, tier_stats.hits, now)
            self._detect_unreported_trip(tier, breaker_state, now)

    def _detect_unreported_trip(self, tier: Tier, breaker_state: str, now: float) -> None:
        """Begin a failover if a tier's circuit breaker stays open without a known failure.

        The thread that serves requests reports when a breaker opens (trips), but that report can
        get lost. Its periodic statistics also show ``breaker_state``, which reveals the loss.
        """
        is_open = breaker_state != "closed"
        if not is_open or self.is_tripped(tier) or not self._is_up(tier):
            self._unexplained_open_counts[tier] = 0
            return

        self._unexplained_open_counts[tier] += 1
        if self._unexplained_open_counts[tier] >= MAX_UNEXPLAINED_REPORTS:
            facts = evidence(breaker=breaker_state, note="its report was lost")
            report = TripReport(
                "its circuit breaker is open",
                facts,
                keeps_data=self._is_disk_from_before_restart(tier),
            )
            self._begin_failover(tier, report, now)

    def _is_up(self, tier: Tier) -> bool:
        return self._member is not None and self._member.tier(tier).health is Health.UP

    def record_probe_result(self, report: Probed, now: float, jitter: float) -> None:
        """Pass a probe's result to the prober, and note if the tier has lost its entries.

        Args:
            report: The result.
            now: Monotonic seconds.
            jitter: A random number from 0 to 1, which spreads the probes.
        """
        trip = self._trips.get(report.tier)
        if trip is not None and report.is_emptied:
            trip.report = replace(trip.report, keeps_data=False)

        error = None
        if report.failure is not None:
            error = brief(f"{report.failure.kind}: {report.failure.detail}", MAX_ERROR_LENGTH)
        self.prober.record_probe_result(report.tier, error, now, jitter)

    def postpone_probe(self, report: ProbeDenied, now: float) -> None:
        self.prober.postpone_probe(report.tier, report.wait_s, now)

    def drained(self, report: DrainDone) -> None:
        """Record that the shard has finished a drain, so that `tick` proposes `Drained`."""
        facts = evidence(moved=report.moved, left_behind=report.left_behind)
        self._finished_drains.update(dict.fromkeys(report.tiers, facts))

    def record_outcome(self, command: Command, outcome: Outcome) -> None:
        """Record the outcome of a `TierFailed`, which shows whether the failover has worked."""
        if isinstance(command, TierFailed):
            self._failure_outcomes[command.ref.tier] = outcome.code

    # --- decisions ------------------------------------------------------------------------------

    def tick(self, now: float, jitter: float) -> tuple[list[Tier], list[Proposal]]:
        """Return the tiers to probe now, and the commands whose effect is not in the map yet."""
        member = self._member
        if member is None:
            return [], []

        steps = self.prober.tick(now, jitter)
        tiers_to_probe = [step.tier for step in steps if isinstance(step, ProbeNow)]

        # Each tier gets at most one change of health. A tier that has failed here, but is in
        # service in the map, gets `TierFailed`.
        proposal_by_tier: dict[Tier, Proposal] = {}
        for tier, trip in self._trips.items():
            record = member.tier(tier)
            if record.health is Health.UP and record.admin is not AdminState.OUT:
                report = trip.report
                proposal_by_tier[tier] = self._failure_proposal(
                    record, report.kind, report.evidence
                )

        # The result of a probe normally waits until the tier's failure is in the map. But the
        # cluster may refuse to mark a tier as failed, and mark it as suspect instead. Such a tier
        # could never recover if the result had to wait.
        for step in steps:
            record = member.tier(step.tier)
            if step.tier in proposal_by_tier and not record.suspect:
                continue

            ref = TierRef(self._node, record.tier)
            change: Command
            match step:
                case ProbeNow():
                    continue
                case ProposeFailed(reason=error):
                    proposal_by_tier[step.tier] = self._failure_proposal(
                        record, f"a probe failed: {error}", evidence(probe=error)
                    )
                    continue
                case ProposeRecovering():
                    change = TierRecovering(
                        id="",
                        by=self._node,
                        ref=ref,
                        generation=record.generation,
                        evidence=evidence(probe="succeeded"),
                    )
                case ProposeRecovered(successes=successes, stable_s=stable_s):
                    change = TierRecovered(
                        id="",
                        by=self._node,
                        ref=ref,
                        generation=record.generation,
                        keep=self._may_keep_entries(record.tier),
                        evidence=evidence(probes=successes, stable_s=round(stable_s, 3)),
                    )
            change_key = (type(change).__name__, record.generation)
            proposal_by_tier[step.tier] = Proposal(str(ref), change_key, change)
        proposals = _merge_recoveries(list(proposal_by_tier.values()))

        # A finished drain gets `Drained`.
        for tier, facts in self._finished_drains.items():
            command = Drained(
                id="",
                by=self._node,
                node=self._node,
                tiers=(tier,),
                incarnation=member.incarnation,
                evidence=facts,
            )
            key = (member.incarnation, member.tier(tier).generation)  # identifies this drain
            proposals.append(Proposal(f"drained:{tier}", key, command))
        return tiers_to_probe, proposals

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

    def _may_keep_entries(self, tier: Tier) -> bool:
        """Return whether a recovered tier may keep its entries.

        The entries must be undamaged. This node must also have seen every write since the tier
        failed, so that it knows which entries are outdated.
        """
        if self._member is None:
            return False

        trip = self._trips.get(tier)  # the record of the tier's failure
        if trip is not None and not trip.report.keeps_data:
            return False

        # No write was missed if the disk stayed valid through a restart, or if this node has been a
        # member without a break since the failure (it has the same incarnation).
        if self._is_disk_from_before_restart(tier):
            return True
        return trip is not None and trip.incarnation == self._member.incarnation

    def _is_disk_from_before_restart(self, tier: Tier) -> bool:
        """Return whether this tier is a disk whose entries from before a restart are still valid.

        Such a disk may have failed before this node joined.
        """
        if tier is not Tier.COLD or self._member is None:
            return False
        return bool(self._member.saved_incarnation)

    def ledger_proposals(self, shard_report: ShardTurn, tier_map: TierMap) -> list[Proposal]:
        """Return the command, if any, that the map needs about this node's persistent entries.

        `InvalidateLedger` says that the ledger must not be trusted after a crash. `UseLedgers` says
        that the cluster has stored its first persistent entry.
        """
        node = self._node

        version_to_invalidate = shard_report.ledger_to_invalidate
        if version_to_invalidate:
            command = InvalidateLedger(
                id="", by=node, node=node, known_version=version_to_invalidate
            )
            return [Proposal("ledger", key=version_to_invalidate, command=command)]

        return self.first_ledger_proposals(shard_report, tier_map)

    def first_ledger_proposals(self, shard_report: ShardTurn, tier_map: TierMap) -> list[Proposal]:
        """Propose `UseLedgers` if this node has a ledger, and the map knows of none."""
        if not shard_report.has_ledger or tier_map.has_ledgers:
            return []
        return [Proposal("ledger", key="first ledger", command=UseLedgers(id="", by=self._node))]

    def slow_disk_proposals(self, report: SlowDiskReport | None) -> list[Proposal]:
        """Propose `TierFailed` for this node's disk, if the shard has found it too slow to keep."""
        if report is None or self._member is None:
            return []

        has_reason_to_stay = report.stays_because is not None
        is_in_service = self._is_up(Tier.COLD) and not self.is_tripped(Tier.COLD)
        if has_reason_to_stay or not is_in_service:
            return []

        reason = "slow: for several seconds, it was much slower than the disks of other nodes"
        record = self._member.tier(Tier.COLD)
        return [self._failure_proposal(record, reason, evidence_of_slowness(report), is_slow=True)]

    def pop_finished_failovers(self, tier_map: TierMap, now: float) -> list[FailoverEnded]:
        """Remove and return the failovers that have succeeded or failed since the last call."""
        finished = []
        for tier, attempt in list(self._attempts.items()):
            outcome = self._failure_outcomes.get(tier)
            verdict = check_failover(attempt, tier_map, outcome, now)
            if verdict is None:
                continue  # The failover is still in progress.

            del self._attempts[tier]
            finished.append(FailoverEnded(attempt.ref, verdict, took_s=now - attempt.started))
        return finished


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


def _merge_recoveries(proposals: list[Proposal]) -> list[Proposal]:
    """Combine all `TierRecovered` proposals into one, so that the tiers return in a single map.

    Each change of the tier map is expensive for all nodes. Other proposals are left as they are.
    """
    recoveries: list[TierRecovered] = []
    other_proposals = []
    for proposal in proposals:
        if isinstance(proposal.command, TierRecovered):
            recoveries.append(proposal.command)
        else:
            other_proposals.append(proposal)
    if len(recoveries) < 2:
        return proposals

    # Extend the first command to the tiers of the others. `about` lists a command's tiers.
    first, *rest = recoveries
    further_tiers = tuple(tier for recovery in rest for tier in recovery.about)
    command = replace(first, along=further_tiers)
    merged_proposal = Proposal(subject=str(first.ref), key=command.about, command=command)
    return [*other_proposals, merged_proposal]
