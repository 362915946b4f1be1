"""Admission to voting: first starts, wiped disks, and their conditions."""

from __future__ import annotations

import pytest

from tiercluster.tiermap.raft.admission import AdmissionPhase, Admit, Adopt, VoterAdmission

PEERS = frozenset({"b", "c"})


def fresh(peers: frozenset[str] = PEERS) -> VoterAdmission:
    return VoterAdmission(peers, admitted=False, now=0.0, timeout_s=3.0)


def test_an_admitted_member_votes_at_once() -> None:
    assert VoterAdmission(PEERS, admitted=True, now=0.0, timeout_s=3.0).may_vote


def test_a_member_without_peers_needs_nobody() -> None:
    alone = fresh(frozenset())
    assert alone.decide(1, 0.0) == Adopt(0, 1)
    assert alone.decide(1, 0.0) == Admit()


def test_at_a_first_start_all_are_empty_and_all_vote() -> None:
    member = fresh()
    member.on_answer("b", 0, 1)
    assert member.decide(1, 0.1) is None
    member.on_answer("c", 0, 1)
    assert member.decide(1, 0.2) == Adopt(0, 1)
    assert member.decide(1, 0.2) == Admit()
    assert member.may_vote


def test_an_empty_majority_waits_for_the_rest_and_then_begins_without() -> None:
    member = fresh()
    member.on_answer("b", 0, 1)
    assert member.decide(1, 2.9) is None
    assert member.decide(1, 3.0) == Admit()


def test_a_majority_does_not_begin_alone_if_a_peer_has_a_log() -> None:
    member = fresh()
    member.on_answer("b", 1, 2)
    assert member.decide(1, 100.0) is None
    assert not member.may_vote
    assert not member.may_follow


@pytest.mark.parametrize(
    ("answer", "votes"),
    [
        ((0, 1), True),
        ((1, 1), True),
        ((1, 11), False),
        ((2, 1), False),
        ((2, 11), False),
        ((2, 12), False),
        (None, False),
    ],
)
def test_in_a_later_group_a_member_votes_at_once_if_the_first_election_needs_it(
    answer: tuple[int, int] | None, votes: bool
) -> None:
    """No answer: that peer has gone on to the next group, so this one has decided something."""
    member = VoterAdmission(PEERS, admitted=False, now=0.0, timeout_s=3.0, least=11)
    member.on_answer("b", 1, 11)
    if answer is None:
        member.on_newer_voters("c")
    else:
        member.on_answer("c", *answer)
    while member.decide(1, 0.1):
        pass
    assert (member.may_vote, member.may_lead(11), member.may_lead(1)) == (votes, votes, False)


def test_a_wiped_member_follows_without_a_vote_until_it_has_caught_up() -> None:
    member = fresh()
    member.on_answer("b", 5, 90)
    member.on_answer("c", 7, 80)
    assert member.decide(1, 1.0) == Adopt(7, 90)
    assert member.phase is AdmissionPhase.CATCHING_UP
    assert member.may_follow
    assert not member.may_vote
    assert member.decide(89, 2.0) is None
    assert member.decide(90, 3.0) == Admit()


def test_only_the_first_answer_of_a_session_counts() -> None:
    member = fresh()
    member.on_answer("b", 5, 90)
    member.on_answer("b", 6, 200)
    member.on_answer("c", 5, 90)
    assert member.decide(1, 1.0) == Adopt(5, 90)


def test_after_a_new_session_everybody_is_asked_again() -> None:
    member = fresh()
    member.on_answer("b", 5, 90)
    member.forget_answers()
    member.on_answer("c", 5, 90)
    assert member.decide(1, 1.0) is None


def test_answers_of_non_voters_do_not_count() -> None:
    member = fresh()
    member.on_answer("b", 0, 1)
    member.on_answer("x", 0, 1)
    assert member.decide(1, 1.0) is None
