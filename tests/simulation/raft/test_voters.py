"""Voters are added and removed, one after the other or two at once, and nothing is ever lost."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.harness.seeds import seeds
from tiercluster.tiermap.raft import groups
from tiercluster.tiermap.raft.consensus import Application

from .raft_world import Weather
from .voters_world import State, VotersWorld

FIVE = ("a", "b", "c", "d", "e")
WEATHERS = (
    Weather(crash=0.005),
    Weather(crash=0.01, wipe=0.02),
    Weather(crash=0.005, drop=0.05),
    Weather(blackout=0.01),
)


def live_through(seed: int, path: Path, patch: pytest.MonkeyPatch, steps: int = 400) -> VotersWorld:
    first = FIVE[: (1, 3, 3, 5)[seed // len(WEATHERS) % 4]]
    weather = WEATHERS[seed % len(WEATHERS)]
    world = VotersWorld(seed, path, patch, FIVE, weather, first=first)
    world.live(steps)
    return world


# Every fifth seed has another weather and another number of first voters.
SEEDS = [pytest.param(seed, marks=pytest.mark.slow if seed % 5 else ()) for seed in range(16)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_no_command_is_lost_or_changed_while_the_voters_change(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = live_through(seed, tmp_path, monkeypatch)
    assert len(world.order) > 1


@pytest.mark.parametrize("seed", seeds(0, 20, first=1000))
def test_nothing_is_lost_in_longer_worlds(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    live_through(seed, tmp_path, monkeypatch, steps=1000)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("voters", "with_vote"), [(3, 1), (4, 2), (5, 2)])
def test_new_voters_agree_although_too_few_of_them_begin_with_a_vote(
    voters: int, with_vote: int, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others were named in quick succession, each while it restarted."""
    names = FIVE[:voters]
    world = VotersWorld(seed, tmp_path, monkeypatch, names, Weather(), first=names[:with_vote])
    world.heal()
    commands = (*world.order, "named")
    state = State(len(commands), dict.fromkeys(names, -1), commands)
    for name in names:
        world.known[name] = state
        world.take_up(name, state)
    assert world.counts["began"] == with_vote
    world.seed += 1  # names the command that all must agree on
    until = world.clock.now + 60.0
    late = groups.directory_of(tmp_path / names[-1], state.since)
    while not world.commands_of(names[-1]) and world.clock.now < until:
        assert groups.known_before(late), "a restart would leave it without any map"
        world.step(1.0)
    world.live(0)


def _goes_on(application: Application[Any], since: int) -> Application[Any]:
    return application


BUGS: dict[str, tuple[object, str, Callable[..., object], int]] = {
    "two changes at once": (Application, "until_voters_change", _goes_on, 3),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_the_worlds_find_a_planted_bug(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    where, attribute, wrong, seed = BUGS[name]
    monkeypatch.setattr(where, attribute, wrong)
    with pytest.raises(AssertionError):
        live_through(seed, tmp_path, monkeypatch)
