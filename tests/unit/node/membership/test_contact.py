"""A member's clock is estimated from the round trips of pings."""

from __future__ import annotations

import pytest

from tiercluster.node.membership.contact import Contact


@pytest.mark.parametrize(
    ("answers", "expected_ms"),
    [
        pytest.param([], 0, id="unknown"),
        pytest.param([(101, 1, 1), (105, 2, 5), (106, 6, 9)], 110_000, id="late answers"),
        pytest.param([(104, 1, 5)], 113_000, id="in doubt, no TTL is cut short"),
        pytest.param([(104, 1, 5), (106, 6, 6)], 110_000, id="a quicker answer"),
        pytest.param([(101, 1, 1), (502, 2, 2)], 510_000, id="our clock stood still"),
    ],
)
def test_a_members_clock_is_estimated_from_round_trips(
    answers: list[tuple[float, float, float]], expected_ms: int
) -> None:
    contact = Contact()
    contact.use_members({"n2": "x"}, 0.0)
    for answer in answers:
        contact.note_clock("n2", "x", *answer)
    assert contact.clock_ms("n2", 10.0) == expected_ms
    contact.use_members({"n2": "restarted"}, 10.0)
    contact.note_clock("n2", "x", 110.0, 10.0, 10.0)
    assert contact.clock_ms("n2", 10.0) == 0
