"""Pre-votes: a majority of fresh grants, each counted once."""

from __future__ import annotations

from tiercluster.tiermap.raft.consensus import PreVote


def test_a_pre_vote_is_won_by_a_majority_and_spent() -> None:
    votes = PreVote(voters=5, retry_s=0.1, valid_s=0.4)
    assert votes.begins_round(1.0)
    votes.granted("b", 1)
    assert not votes.has_won(1.0)
    votes.granted("c", 1)
    assert votes.has_won(1.1)
    assert not votes.has_won(1.1)


def test_a_pre_vote_counts_nobody_twice_and_no_answer_to_an_earlier_round() -> None:
    votes = PreVote(voters=5, retry_s=0.1, valid_s=0.4)
    votes.begins_round(1.0)
    votes.granted("b", 1)
    votes.granted("b", 1)
    assert not votes.has_won(1.0)
    assert not votes.begins_round(1.05)
    assert votes.begins_round(1.1)
    votes.granted("c", 1)
    votes.granted("d", 1)
    assert not votes.has_won(1.1)


def test_expired_pre_votes_do_not_count() -> None:
    votes = PreVote(voters=3, retry_s=0.1, valid_s=0.4)
    votes.begins_round(1.0)
    votes.granted("b", 1)
    assert not votes.has_won(1.5)


def test_a_single_voter_needs_no_answers() -> None:
    assert PreVote(voters=1, retry_s=0.1, valid_s=0.4).has_won(0.0)
