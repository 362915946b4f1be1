"""Proposals are repeated until their outcome is known."""

from __future__ import annotations

from tiercluster.node.common.proposals import RESEND_INTERVAL_S, Proposal, Proposer
from tiercluster.tiermap import MapState, Outcome, OutcomeCode, ReportReachable

WANTED = Proposal("peer:n2", "up", ReportReachable(id="", by="n1", node="n2", incarnation="n2#1"))


def test_a_proposal_is_decided_once_even_if_its_outcome_comes_twice() -> None:
    """It was proposed again while the first answer was on its way."""
    proposer = Proposer(lambda: "id-1")
    assert [c.id for c, _ in proposer.commands_to_send([WANTED], 10.0, 0.0)] == ["id-1"]
    assert [
        c.id for c, _ in proposer.commands_to_send([WANTED], 10.0 + RESEND_INTERVAL_S, 0.0)
    ] == ["id-1"]
    told = Outcome("id-1", OutcomeCode.DONE, "recorded", 7)
    decided = proposer.pop_decided(MapState(outcomes=(told, told)), 10.5)
    assert [(s.subject, s.outcome) for s in decided] == [("peer:n2", told)]
    assert proposer.pop_decided(MapState(outcomes=(told, told)), 10.6) == []


def test_a_decided_proposal_is_repeated_under_another_id_after_a_pause() -> None:
    ids = iter(("id-1", "id-2"))
    proposer = Proposer(lambda: next(ids))
    proposer.commands_to_send([WANTED], 10.0, 0.0)
    proposer.pop_decided(MapState(outcomes=(Outcome("id-1", OutcomeCode.STALE, "", 7),)), 10.1)
    assert proposer.commands_to_send([WANTED], 10.2, 0.0) == []
    assert [c.id for c, _ in proposer.commands_to_send([WANTED], 10.5, 0.0)] == ["id-2"]
