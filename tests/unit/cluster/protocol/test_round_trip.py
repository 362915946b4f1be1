"""The estimate of a round trip, and the slack that waits get from it."""

from __future__ import annotations

import pytest

from tiercluster.cluster.protocol.round_trip import MAX_S, RoundTrip


def after(*samples: float) -> RoundTrip:
    trip = RoundTrip()
    for seconds in samples:
        trip.measure(seconds)
    return trip


def test_it_is_smoothed_as_the_rfc_says() -> None:
    assert after(0.2, 0.28).smoothed_s == pytest.approx(0.21)


def test_a_lan_gets_no_slack_even_after_a_pause() -> None:
    assert after(0.001, 0.002, 3.0, 0.001, 5.0).slack_s == 0


@pytest.mark.parametrize("seconds", [0.04, 0.15, 0.3])
def test_a_far_member_gets_time_for_a_packet_that_is_lost_twice(seconds: float) -> None:
    assert 3 * seconds < after(*[seconds] * 30).slack_s < 6 * seconds


def test_a_member_that_stays_far_is_believed_and_one_that_is_near_again_at_once() -> None:
    far = [0.001, *[0.3] * 30]
    assert after(*far).smoothed_s > 0.25
    assert after(*far, 0.001).slack_s == 0


def test_a_guess_lasts_only_until_the_first_measurement() -> None:
    trip = RoundTrip()
    trip.guess(0.3)
    trip.guess(0.9)
    assert trip.smoothed_s == 0.3
    trip.measure(0.2)
    assert trip.smoothed_s == 0.2


def test_the_slack_has_a_limit() -> None:
    assert after(*[86_400.0] * 30).slack_s < 8 * MAX_S
