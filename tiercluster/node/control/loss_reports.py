"""Records in the cluster's event log how many valuable entries this node has lost.

The shard, the thread that owns the store, reports the losses as running totals.
"""

from __future__ import annotations

from collections import Counter
from math import inf

from tiercluster.node.common.messages import ShardTurn
from tiercluster.node.common.proposals import Proposal
from tiercluster.tiermap import Command, LastCopies, Loss, ValuesLost, Whereabouts

# The pause between two reports. Each creates a tier map version, and displaces an older event from
# the event log.
PAUSE_S = 30.0


class LossReports:
    """Proposes `ValuesLost` and `LastCopies`, so that the record of a loss outlasts the process."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._reported_counts = Counter[Loss]()
        self._next_report_at = dict.fromkeys(Loss, -inf)
        # The map version of the last decided `LastCopies`, by its member and whereabouts.
        self._decided_versions = Counter[tuple[str, Whereabouts]]()

    def proposals(self, shard_report: ShardTurn, now: float) -> list[Proposal]:
        """Return a proposal for each loss in the shard's report that is not in the map yet."""
        return [
            *self._last_copies_proposals(shard_report),
            *self._lost_values_proposals(shard_report, now),
        ]

    def _last_copies_proposals(self, shard_report: ShardTurn) -> list[Proposal]:
        """Propose recording which members have left with the only copies of values, or are back."""
        proposals = []
        for command in shard_report.last_copies:
            # Skip the command if the same one, based on the same map or a later one, was committed.
            committed_version = self._decided_versions[command.node, command.whereabouts]
            if command.known_version > committed_version:
                subject = f"{command.whereabouts}:{command.node}"
                proposals.append(Proposal(subject, key=command.known_version, command=command))
        return proposals

    def _lost_values_proposals(self, shard_report: ShardTurn, now: float) -> list[Proposal]:
        """Propose recording, for each cause, how many values were lost since the last report."""
        proposals = []
        for cause, total_count in shard_report.lost:
            reported_count = self._reported_counts[cause]
            new_count = total_count - reported_count
            if new_count > 0 and now >= self._next_report_at[cause]:
                command = ValuesLost(id="", by=self._node, cause=cause, count=new_count)
                proposals.append(Proposal(f"lost:{cause}", key=reported_count, command=command))
        return proposals

    def record_outcome(self, command: Command, now: float) -> None:
        """Record that a command of this node was committed, so that no loss is reported twice."""
        if isinstance(command, ValuesLost):
            self._reported_counts[command.cause] += command.count
            self._next_report_at[command.cause] = now + PAUSE_S
        elif isinstance(command, LastCopies):
            self._decided_versions[command.node, command.whereabouts] = command.known_version
