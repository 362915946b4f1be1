"""How long a replica that answers pings may take to confirm a write."""

from __future__ import annotations

import pytest

from tiercluster.node.peers.replication.contact import CATCH_UP_TIMEOUT_FACTOR, Contact

AFTER_S = 0.5


@pytest.mark.parametrize(
    ("ours", "theirs", "factor"),
    [(9, 5, 1.0), (9, 6, CATCH_UP_TIMEOUT_FACTOR), (10, 5, CATCH_UP_TIMEOUT_FACTOR)],
    ids=["it stays behind", "it catches up", "we have a new map"],
)
def test_it_has_more_time_while_maps_change(ours: int, theirs: int, factor: float) -> None:
    contact = Contact()
    for now, (own, its) in ((0.0, (9, 5)), (10.0, (ours, theirs))):
        contact.use_members({"n2": "x"}, own, now)
        contact.pong_received("n2", now, its)
    assert not contact.is_overdue("n2", 10.01 - factor * AFTER_S, 10.0, AFTER_S)
    assert contact.is_overdue("n2", 9.99 - factor * AFTER_S, 10.0, AFTER_S)


def test_a_transfer_gives_it_more_time_up_to_a_limit_and_only_while_it_moves() -> None:
    contact = Contact()
    contact.use_members({"n2": "x"}, 5, 0.0)
    contact.note_transfer("n2", 10.0)
    assert not contact.silent_members(10.0, AFTER_S)
    assert not contact.is_overdue("n2", 9.0, 10.0, AFTER_S)
    assert contact.is_overdue("n2", 9.99 - CATCH_UP_TIMEOUT_FACTOR * AFTER_S, 10.0, AFTER_S)
    assert contact.is_overdue("n2", 9.0, 10.01 + AFTER_S, AFTER_S)


def test_it_has_more_time_while_we_are_behind() -> None:
    contact = Contact()
    contact.use_members({"n2": "x"}, 5, 0.0)
    contact.pong_received("n2", 0.0, 9)
    assert not contact.is_overdue("n2", 9.0, 10.0, AFTER_S)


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
    contact.use_members({"n2": "x"}, 1, 0.0)
    for answer in answers:
        contact.note_clock("n2", "x", *answer)
    assert contact.clock_ms("n2", 10.0) == expected_ms
    contact.use_members({"n2": "restarted"}, 2, 10.0)
    contact.note_clock("n2", "x", 110.0, 10.0, 10.0)
    assert contact.clock_ms("n2", 10.0) == 0
