"""A seeded global generator is an input of a run that draws from it, and a hit advances it."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import numpy
import pytest

from tests.harness.projects import Project

from .programs import program

MODULES: dict[str, Any] = {"random": random, "numpy.random": numpy.random}
IMPORTS = "import random, time, numpy"


def make_unseeded() -> None:
    """Put the generators into states like those of a new process."""
    random.seed()
    numpy.random.set_bit_generator(numpy.random.MT19937())


@pytest.fixture(autouse=True)
def unseeded() -> Iterator[None]:
    make_unseeded()
    yield
    make_unseeded()


@pytest.mark.parametrize("name", MODULES)
@pytest.mark.parametrize("seed", range(3))
def test_a_script_gets_the_numbers_that_it_would_without_the_cache(
    project: Project, name: str, seed: int
) -> None:
    module = MODULES[name]
    app = project.load(program(IMPORTS, f"return {name}.random()"))
    steps = random.Random(seed).choices(["call", "draw", "seed"], k=8)

    def script(function: Any) -> list[float]:
        module.seed(seed)
        numbers = []
        for index, step in enumerate(steps):
            if step == "seed":
                module.seed(index)
            numbers.append(function(index) if step == "call" else module.random())
        return [*numbers, function(), module.random()]

    expected = script(app.f.__wrapped__)
    assert script(app.f) == expected
    app.RUNS.clear()
    assert (script(app.f), app.RUNS) == (expected, [])


@pytest.mark.parametrize("name", MODULES)
def test_each_seed_has_its_own_result(project: Project, name: str) -> None:
    app = project.load(program(IMPORTS, f"return {name}.random()"))
    results = [MODULES[name].seed(seed) or app.f() for seed in (1, 2, 3, 1)]
    assert (len(set(results)), results[0], len(app.RUNS)) == (3, results[3], 3)


@pytest.mark.parametrize("name", MODULES)
def test_an_unseeded_draw_stays_cached(project: Project, name: str) -> None:
    app = project.load(program(IMPORTS, f"return {name}.random()"))
    first = app.f()
    make_unseeded()
    assert app.f() == first


@pytest.mark.parametrize("name", MODULES)
def test_a_function_that_seeds_first_hits_in_any_state(project: Project, name: str) -> None:
    source = program(IMPORTS, f"return {name}.random()")
    app = project.load(source.replace(" RUNS.append", f" {name}.seed(x)\n RUNS.append"))
    outcomes = {(MODULES[name].seed(n), app.f(), MODULES[name].random()) for n in range(3)}
    assert (len(outcomes), len(app.RUNS)) == (1, 1)


def test_jitter_in_a_retry_costs_no_result(project: Project) -> None:
    app = project.load(program(IMPORTS, "time.sleep(random.random() / 1000)\n return x"))
    for seed in range(3):
        random.seed(seed)
        app.f()
    assert app.RUNS == [0]


def test_a_batch_that_draws_from_a_seeded_generator_is_not_stored(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    source = "import random\nfrom caches import cache\n"
    app = project.load(f"{source}f = cache.batched(lambda xs: [random.random() for x in xs])")
    random.seed(1)
    app.f([1, 2])
    assert app.f.explain([1, 2]).reason == "not stored"
    assert "seed:random" in caplog.text
