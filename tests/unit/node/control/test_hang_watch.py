"""A control thread counts as hung only if the rest of its process has kept running."""

from __future__ import annotations

from tiercluster.node.control.hang_watch import HUNG_S, HangWatch


def test_a_thread_hangs_until_its_next_turn() -> None:
    watch = HangWatch(now=0.0)
    verdicts = [watch.is_hung(turned_at=0.0, now=beat / 4) for beat in range(1, 40)]
    assert verdicts.index(True) == 4 * HUNG_S
    assert not watch.is_hung(turned_at=10.0, now=10.0)


def test_a_pause_of_the_whole_process_is_no_hang() -> None:
    assert not HangWatch(now=0.0).is_hung(turned_at=0.0, now=3600.0)
