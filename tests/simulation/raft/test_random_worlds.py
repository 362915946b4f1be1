"""Random worlds: power cuts, partitions, slow links, compaction, lost messages, wiped disks.

The seed stands in the test's id. ``./dev soak`` runs more of them.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.seeds import seeds
from tiercluster.tiermap.raft.driver import RaftDriver

from .raft_world import RaftWorld, Weather

WEATHERS = {
    "power cuts and compaction": Weather(blackout=0.02),
    "lossy links": Weather(drop=0.05, crash=0.005),
    "wiped disks": Weather(wipe=0.03, crash=0.005),
    "calm": Weather(crash=0.0, storm=0.2, compact=0.1),
}
FIVE = ("a", "b", "c", "d", "e")


def live_through(seed: int, path: Path, patch: pytest.MonkeyPatch, steps: int) -> RaftWorld:
    kind = list(WEATHERS)[seed % len(WEATHERS)]
    names = FIVE if seed % 5 == 4 else FIVE[:3]
    world = RaftWorld(seed, path, patch, names, WEATHERS[kind])
    world.live(steps)
    return world


@pytest.mark.parametrize("seed", seeds(1, 20))  # each weather, with three members and five
def test_nothing_that_was_applied_is_ever_lost_or_changed(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = live_through(seed, tmp_path, monkeypatch, steps=250)

    assert len(world.order) > 1  # it has also got something done


def test_the_worlds_find_a_barrier_that_an_earlier_process_has_passed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make = RaftDriver.__init__
    monkeypatch.setattr(
        RaftDriver, "__init__", lambda self, settings, app, session: make(self, settings, app, 0)
    )
    with pytest.raises(AssertionError, match="a barrier was done too early"):
        live_through(0, tmp_path, monkeypatch, steps=250)


@pytest.mark.parametrize("seed", seeds(0, 20, first=1000))
def test_nothing_is_lost_in_longer_worlds(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    live_through(seed, tmp_path, monkeypatch, steps=700)
