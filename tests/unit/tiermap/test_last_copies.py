"""When the absence of a member with last copies becomes a loss."""

from __future__ import annotations

import pytest

from tests.unit.node.maintenance.committed_log import Committed
from tiercluster.tiermap import LOST, Drain, LastCopies, RemoveNode, Tier, Whereabouts, apply


def report(log: Committed, whereabouts: Whereabouts) -> None:
    log.commit(LastCopies, node="n2", whereabouts=whereabouts, known_version=log.map.version)


def absence() -> Committed:
    log = Committed()
    log.stop("n2")
    report(log, Whereabouts.AWAY)
    return log


def losses(log: Committed) -> list[str]:
    return [event.ref for event in log.state.events if event.to_state == LOST]


@pytest.mark.parametrize(("answer", "lost"), [(Whereabouts.BACK, []), (Whereabouts.GONE, ["n2"])])
def test_the_member_answers_after_its_return(answer: Whereabouts, lost: list[str]) -> None:
    log = absence()
    log.join("n2", "again", "i2")
    report(log, answer)
    assert losses(log) == lost
    log.commit(RemoveNode, node="n2", force=True)
    assert losses(log) == lost


def test_a_drain_and_a_removal_are_one_loss() -> None:
    log = absence()
    log.commit(Drain, node="n2", tiers=(Tier.COLD,), force=True)
    assert losses(log) == ["n2"]
    log.commit(RemoveNode, node="n2")
    assert losses(log) == ["n2"]


def test_a_report_that_comes_after_the_removal_is_a_loss() -> None:
    log = Committed()
    log.commit(RemoveNode, node="n2", force=True)
    report(log, Whereabouts.AWAY)
    assert losses(log) == ["n2"]


def test_a_late_answer_does_not_count_for_the_next_absence() -> None:
    log = absence()
    known = log.join("n2", "again", "i2").version
    log.join("n2", "once-more", "again")
    late = LastCopies(
        id="late", by="n2", node="n2", whereabouts=Whereabouts.BACK, known_version=known
    )
    assert apply(log.state, late).map == log.map
