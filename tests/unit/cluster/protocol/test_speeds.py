"""Which members a client avoids, judging by the speed of its reads."""

from __future__ import annotations

import pytest

from tiercluster.cluster.protocol.speeds import (
    MEASUREMENT_TTL_S,
    SUSPICION_TTL_S,
    Measurement,
    Speeds,
)


def read_at(mb_per_s: float, seconds: float = 1.0, is_far: bool = False) -> Measurement:
    return Measurement(mb_per_s * 1e6 * seconds, seconds, is_far)


@pytest.mark.parametrize(
    ("own", "other", "is_avoided"),
    [(5, 100, True), (12, 40, True), (5, 10, False), (100, 5, False), (100, 2000, False)],
    ids=["4 %", "10 % on a busy host", "both slow", "the faster one", "disk against page cache"],
)
def test_a_member_is_avoided_if_it_is_slow_and_another_is_much_faster(
    own: float, other: float, is_avoided: bool
) -> None:
    speeds = Speeds()
    speeds.note("n1", read_at(own), 0.0)
    speeds.note("n2", read_at(other), 0.0)
    assert speeds.is_avoided("n1", ["n2"], 1.0) == is_avoided
    assert not speeds.is_avoided("n1", [], 1.0)


def test_short_delays_add_up_unless_a_fast_read_comes_between_them() -> None:
    speeds = Speeds()
    late = read_at(10, seconds=0.2)
    for read in late, read_at(100), late:
        speeds.note("n1", read, 0.0)
        assert not speeds.is_avoided("n1", ["n2"], 0.0)
    speeds.note("n1", late, 0.0)
    assert speeds.is_avoided("n1", ["n2"], 0.0)


def test_a_small_read_says_nothing_about_speed() -> None:
    speeds = Speeds()
    speeds.note("n1", Measurement(1000, 5.0), 0.0)
    assert not speeds.suspects


@pytest.mark.parametrize(("mb_per_s", "is_avoided"), [(10, True), (100, False)])
def test_a_slow_member_is_tried_again_and_one_read_decides(
    mb_per_s: float, is_avoided: bool
) -> None:
    speeds = Speeds()
    speeds.note("n1", read_at(10), 0.0)
    assert speeds.is_avoided("n1", ["n2"], MEASUREMENT_TTL_S - 1)
    assert not speeds.is_avoided("n1", ["n2"], MEASUREMENT_TTL_S)
    speeds.note("n1", read_at(mb_per_s, seconds=0.1), MEASUREMENT_TTL_S)
    assert speeds.is_avoided("n1", ["n2"], MEASUREMENT_TTL_S + 1) == is_avoided


def test_a_member_that_is_not_read_from_ceases_to_be_a_suspect() -> None:
    speeds = Speeds()
    speeds.note("n1", read_at(5), 0.0)
    assert not speeds.is_avoided("n1", ["n2"], SUSPICION_TTL_S)
    assert not speeds.suspects


@pytest.mark.parametrize("is_far", [False, True])
def test_only_a_near_client_expects_an_unknown_member_to_be_fast(is_far: bool) -> None:
    assert Speeds().is_much_slower("n1", read_at(5, is_far=is_far), ["n2"], 0.0) != is_far


@pytest.mark.parametrize(("best", "is_slower"), [(6, False), (100, True)])
def test_a_member_without_a_recent_measurement_is_expected_to_match_the_best_so_far(
    best: float, is_slower: bool
) -> None:
    speeds = Speeds()
    speeds.note("n3", read_at(best), 0.0)
    speeds.note("n2", read_at(1), 0.0)
    assert speeds.is_much_slower("n1", read_at(5), ["n2"], 1000.0) == is_slower
