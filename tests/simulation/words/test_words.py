"""Every command beside every fault says only what is so, and the worlds notice one that lies."""

from __future__ import annotations

import pytest

from tests.harness.seeds import seeds
from tests.simulation.checkers.promises import Violation

from .planted import BUGS, planted
from .world import COMMANDS, DONE, FAULTS, NAMED, PAIRS, SAID, WELL, WordsWorld, scene_of

MORE = 10  # worlds with the same command and fault, if the one that found a bug no longer does


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, PAIRS))
def test_what_the_commands_say_is_so(seed: int) -> None:
    try:
        WordsWorld(seed).run()
    except Exception as found:
        again = f"python -m tests.simulation.words.run {seed} --trace"
        raise AssertionError(f"seed {seed}: {found}\n{again}") from found


def test_the_first_seeds_pair_every_command_with_every_fault() -> None:
    pairs = {(scene.command, scene.fault) for scene in map(scene_of, range(PAIRS))}
    assert len(pairs) == len(COMMANDS) * len(FAULTS)


def found_in(name: str, seed: int) -> str:
    with planted(name):
        try:
            WordsWorld(seed).run()
        except Violation as violation:
            return violation.invariant
    return ""


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_lie_is_found(name: str) -> None:
    bug = BUGS[name]
    tried = range(bug.seed, bug.seed + MORE * PAIRS, PAIRS)
    seed = next((seed for seed in tried if found_in(name, seed) == bug.found), None)
    assert seed is not None, f"no world of {list(tried)} finds it"
    WordsWorld(seed).run()  # else it has found a real one


def test_every_invariant_has_a_planted_lie() -> None:
    assert {bug.found for bug in BUGS.values()} == {DONE, WELL, NAMED, SAID}


@pytest.mark.slow
def test_one_seed_is_one_history() -> None:
    worlds = [WordsWorld(5), WordsWorld(5)]
    for world in worlds:
        world.run()
    assert worlds[0].loop.trace.digest == worlds[1].loop.trace.digest
