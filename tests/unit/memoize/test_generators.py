"""A seeded global generator is an input of a run that draws from it, and a hit advances it."""

from __future__ import annotations

import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy
import pytest

from tests.harness.projects import Project
from tiercluster import Client
from tiercluster.memoize.inputs.generators import OPAQUE_GENERATORS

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


@pytest.mark.parametrize(
    ("name", "get", "put"),
    [("random", "getstate", "setstate"), ("numpy.random", "get_state", "set_state")],
)
def test_a_draw_counts_even_if_the_state_is_put_back(
    project: Project, name: str, get: str, put: str
) -> None:
    body = f"""state = {name}.{get}()
 number = {name}.random()
 {name}.{put}(state)
 return number"""
    app = project.load(program(IMPORTS, body))
    results = [MODULES[name].seed(seed) or app.f() for seed in (1, 2, 1)]
    assert (len(set(results)), len(app.RUNS)) == (2, 2)


@pytest.mark.parametrize(("library", "runs"), [("lottery", 2), ("patient", 1)])
def test_a_librarys_draw_is_jitter_only_if_that_library_retries(
    monkeypatch: pytest.MonkeyPatch, project: Project, tmp_path: Path, library: str, runs: int
) -> None:
    installed = tmp_path / "site-packages"
    installed.mkdir()
    (installed / "lottery.py").write_text("from random import random\ndef run(): return random()")
    (installed / "patient.py").write_text("import random\ndef run(): backoff = random.random()")
    monkeypatch.syspath_prepend(installed)

    body = f"time.sleep(random.random() / 1000)\n return {library}.run()"
    app = project.load(program(f"{IMPORTS}, {library}", body))
    for seed in (1, 2):
        random.seed(seed)
        app.f()
    del sys.modules[library]
    assert len(app.RUNS) == runs


def test_a_sample_of_polars_is_cached_only_until_the_program_seeds_polars(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    source = program("import polars", "return polars.Series(range(10**5)).sample(1).item()")
    app = project.load(source)
    assert app.f() == app.f()

    seeder = OPAQUE_GENERATORS["polars"].seeder  # this file must not mention it
    app = project.load(f"{source}\ndef seed(n): polars.{seeder}(n)")
    results = [app.seed(seed) or app.f() for seed in (1, 2, 1)]
    assert results[0] == results[2] != results[1]
    assert "seed:polars" in caplog.text


class FakeGpu:
    """Stands in for both `torch.cuda` and the generator of its only device."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.offset = 0
        self.default_generators = [self]

    def is_initialized(self) -> bool:
        return True

    def initial_seed(self) -> int:
        return self.seed

    def get_offset(self) -> int:
        return self.offset

    def draw(self) -> int:
        self.offset += 4
        return self.seed + self.offset


def test_a_draw_on_a_gpu_is_cached_only_while_that_is_unseeded(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    gpu = FakeGpu(seed=2**60)
    monkeypatch.setitem(sys.modules, "torch.cuda", gpu)
    draw = cache.cached(lambda device: device.draw(), hash_by={FakeGpu: lambda device: 0})
    assert draw(gpu) == draw(gpu)

    for seed in (100, 200):
        gpu.seed = seed
        gpu.offset = 0
        assert [draw(gpu), draw(gpu)] == [seed + 4, seed + 8]
