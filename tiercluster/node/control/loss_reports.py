"""Records in the cluster's event log how many costly values were lost. Pure, level-triggered."""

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
    """Proposes `ValuesLost` and `LastCopies`, so that what the shard has found outlasts it."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._reported = Counter[Loss]()
        self._due = dict.fromkeys(Loss, -inf)
        self._known = Counter[tuple[str, Whereabouts]]()  # the version of each decided report

    def proposals(self, turn: ShardTurn, now: float) -> list[Proposal]:
        proposals = [
            Proposal(f"{report.whereabouts}:{report.node}", report.known, report)
            for report in turn.last_copies
            if report.known > self._known[report.node, report.whereabouts]
        ]
        for cause, total in turn.lost:
            reported = self._reported[cause]
            if total > reported and now >= self._due[cause]:
                command = ValuesLost(id="", by=self._node, cause=cause, count=total - reported)
                proposals.append(Proposal(f"lost:{cause}", reported, command))
        return proposals

    def decided(self, command: Command, now: float) -> None:
        if isinstance(command, ValuesLost):
            self._reported[command.cause] += command.count
            self._due[command.cause] = now + PAUSE_S
        elif isinstance(command, LastCopies):
            self._known[command.node, command.whereabouts] = command.known
