"""A seeded global generator is an input of a run that draws from it, and a hit advances it."""

from __future__ import annotations

import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy
import pytest

from tests.harness.projects import Project, fill
from tiercluster import Client
from tiercluster.memoize.inputs.generators import OPAQUE_GENERATORS

MODULES: dict[str, Any] = {"random": random, "numpy.random": numpy.random}


DRAWS = """
    import random, numpy
    from caches import RUNS, cache

    @cache.cached
    def f(x=0):
        RUNS.append(x)
        return $module.random()
"""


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
    app = project.load(DRAWS, module=name)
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
    app = project.load(DRAWS, module=name)
    results = [MODULES[name].seed(seed) or app.f() for seed in (1, 2, 3, 1)]
    assert (len(set(results)), results[0], len(app.RUNS)) == (3, results[3], 3)


@pytest.mark.parametrize("name", MODULES)
def test_an_unseeded_draw_stays_cached(project: Project, name: str) -> None:
    app = project.load(DRAWS, module=name)
    first = app.f()
    make_unseeded()
    assert app.f() == first


@pytest.mark.parametrize("name", MODULES)
def test_a_function_that_seeds_first_hits_in_any_state(project: Project, name: str) -> None:
    program = """
        import random, numpy
        from caches import RUNS, cache

        @cache.cached
        def f(seed):
            $module.seed(seed)
            RUNS.append(seed)
            return $module.random()
    """
    app = project.load(program, module=name)
    outcomes = {(MODULES[name].seed(n), app.f(0), MODULES[name].random()) for n in range(3)}
    assert (len(outcomes), len(app.RUNS)) == (1, 1)


def test_jitter_in_a_retry_costs_no_result(project: Project) -> None:
    program = """
        import random, time
        from caches import RUNS, cache

        @cache.cached
        def f(x):
            RUNS.append(x)
            time.sleep(random.random() / 1000)
            return x
    """
    app = project.load(program)
    for seed in range(3):
        random.seed(seed)
        app.f(0)
    assert app.RUNS == [0]


def test_a_batch_that_draws_from_a_seeded_generator_is_not_stored(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    program = """
        import random
        from caches import cache

        @cache.batched
        def f(items):
            return [random.random() for item in items]
    """
    app = project.load(program)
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
        pytest.param(
            """
            y = pandas.Series(range(999)).sample().item()
            time.sleep(numpy.random.rand() / 999)
            return y
            """,
            id="a library's draw beside jitter",
        ),
    ],
)
def test_a_real_draw_is_not_taken_for_jitter_or_a_seed(project: Project, body: str) -> None:
    program = """
        import random, time, numpy, pandas
        from caches import cache

        def pick():
            return random.random()

        @cache.cached
        def f():
            $body
    """
    app = project.load(program, body=body)
    results = {(random.seed(seed), numpy.random.seed(seed), app.f()) for seed in (1, 2)}
    assert len(results) == 2


def test_a_loop_over_many_seeds_hits_for_each(project: Project) -> None:
    app = project.load(DRAWS, module="random")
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
    program = """
        import random, numpy
        from caches import RUNS, cache

        @cache.cached
        def f():
            RUNS.append(0)
            state = $module.$get()
            number = $module.random()
            $module.$put(state)
            return number
    """
    app = project.load(program, module=name, get=get, put=put)
    results = [MODULES[name].seed(seed) or app.f() for seed in (1, 2, 1)]
    assert (len(set(results)), len(app.RUNS)) == (2, 2)


LIBRARIES = {
    "lottery": """
        from random import random
        def run(): return random()
    """,
    "patient": """
        import random
        def run(): backoff = random.random()
    """,
}


@pytest.mark.parametrize(("library", "runs"), [("lottery", 2), ("patient", 1)])
def test_a_librarys_draw_is_jitter_only_if_that_library_retries(
    monkeypatch: pytest.MonkeyPatch, project: Project, tmp_path: Path, library: str, runs: int
) -> None:
    program = """
        import random, time, $library
        from caches import RUNS, cache

        @cache.cached
        def f():
            RUNS.append(0)
            time.sleep(random.random() / 1000)
            return $library.run()
    """
    installed = tmp_path / "site-packages"
    installed.mkdir()
    (installed / f"{library}.py").write_text(fill(LIBRARIES[library]))
    monkeypatch.syspath_prepend(installed)

    app = project.load(program, library=library)
    for seed in (1, 2):
        random.seed(seed)
        app.f()
    del sys.modules[library]
    assert len(app.RUNS) == runs


def test_a_sample_of_polars_is_cached_only_until_the_program_seeds_polars(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    program = """
        import polars
        from caches import cache

        @cache.cached
        def f():
            return polars.Series(range(10**5)).sample(1).item()

        $seed
    """
    app = project.load(program, seed="")
    assert app.f() == app.f()

    seeder = OPAQUE_GENERATORS["polars"].seeder  # this file must not mention it
    app = project.load(program, seed=f"def seed(n): polars.{seeder}(n)")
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
