"""The alarm for diverging states, which should never ring, does work."""

from __future__ import annotations

import pytest

from tiercluster.tiermap.raft.consensus import MAX_DIGESTS, DigestError, Digests


@pytest.mark.parametrize(
    ("told", "mismatches"),
    [
        ([("b", 5, "x"), ("c", 5, "x")], 0),
        ([("b", 4, "w")], 0),  # at another index
        ([("b", 5, "x"), ("c", 5, "y"), ("c", 5, "y")], 1),  # told again: one difference
    ],
)
def test_states_that_differ_at_one_index_are_counted(
    told: list[tuple[str, int, str]], mismatches: int
) -> None:
    digests = Digests(voters=3)
    digests.record_own(5, "x")
    for report in told:
        digests.record_peer(*report)
    assert digests.mismatches == mismatches


def test_a_node_that_differs_from_a_majority_gives_up() -> None:
    digests = Digests(voters=3)
    digests.record_own(5, "x")
    digests.record_peer("b", 5, "y")
    with pytest.raises(DigestError, match="after Raft log entry 5"):
        digests.record_peer("c", 5, "y")


def test_the_digest_of_a_faster_member_is_compared_at_its_index() -> None:
    digests = Digests(voters=2)
    digests.record_peer("b", 7, "y")
    digests.record_own(7, "x")
    assert digests.mismatches == 1


def test_old_digests_are_forgotten() -> None:
    digests = Digests(voters=3)
    for index in range(MAX_DIGESTS + 2):
        digests.record_own(index, "x")
    digests.record_peer("b", 0, "y")
    assert digests.mismatches == 0
