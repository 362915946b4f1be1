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


@pytest.mark.parametrize(
    "body",
    [
        "y = random.random(); time.sleep(y / 1000); return y",
        "sleep = random.random(); return sleep",
        "y = pick(); time.sleep(0.001 if y else 0); return y",
        "random.seed(random.random()); return random.random()",
        "y = pandas.Series(range(999)).sample().item(); time.sleep(numpy.random.rand() / 999)\n"
        " return y",
    ],
)
def test_a_real_draw_is_not_taken_for_jitter_or_a_seed(project: Project, body: str) -> None:
    app = project.load(program(f"{IMPORTS}, pandas\ndef pick(): return random.random()", body))
    results = {(random.seed(seed), numpy.random.seed(seed), app.f()) for seed in (1, 2)}
    assert len(results) == 2


def test_a_loop_over_many_seeds_hits_for_each(project: Project) -> None:
    app = project.load(program(IMPORTS, "return random.random()"))
    for _ in range(2):
        assert len({random.seed(seed) or app.f() for seed in range(10)}) == len(app.RUNS) == 10
    random.seed(9)
    assert app.f.explain().reason == "hit"
