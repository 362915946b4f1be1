"""A node's time-outs and the leases that it grants grow with the load on its host."""

from __future__ import annotations

from tiercluster.node.peers.membership.timeout_multiplier import MAX_MULTIPLIER, TimeoutMultiplier
from tiercluster.node.settings import DetectorSettings

SETTINGS = DetectorSettings()


def multiplier_after(*silences: float) -> TimeoutMultiplier:
    timeout_multiplier, now = TimeoutMultiplier(SETTINGS), 100.0
    for silence in silences:
        now += silence
        timeout_multiplier.silence_ended(silence, now)
    return timeout_multiplier


def test_timeout_multiplier_is_one_on_a_quiet_host() -> None:
    assert multiplier_after(*[0.1, 0.11, 0.13] * 20).factor(106.8) == 1.0


def test_timeout_multiplier_grows_with_the_silences() -> None:
    silences = [0.2, 0.35, 0.6, 1.2, 2.0]
    factors = [multiplier_after(*[0.1, 0.2, *[s] * 5]).factor(110.0) for s in silences]
    assert factors == sorted(factors)
    assert (factors[0], factors[-1]) == (1.0, MAX_MULTIPLIER)


def test_one_long_silence_hardly_raises_the_timeout_multiplier() -> None:
    assert multiplier_after(0.1, 30.0).factor(130.2) == 1.0


def test_old_silences_are_forgotten() -> None:
    timeout_multiplier = multiplier_after(*[0.9] * 6)
    assert timeout_multiplier.factor(106.0) > 3.0
    assert timeout_multiplier.factor(160.0) == 1.0


def test_the_end_of_a_partition_counts_once_however_many_members_were_behind_it() -> None:
    """Otherwise the next failover, up to minutes later, takes eight times as long."""
    timeout_multiplier = multiplier_after(0.1)
    for member in range(32):
        timeout_multiplier.silence_ended(600.0, 700.0 + member / 10)
    assert timeout_multiplier.factor(704.0) == 1.0
