"""A cached function may use what a helper under `functools.cache` holds, but not change it."""

from __future__ import annotations

import pytest

from tests.harness.projects import Project

PROGRAM = """
    import functools, numpy, random
    from caches import RUNS, cache

    @functools.cache
    def load(n=0):
        return $value

    @cache.cached
    def f():
        RUNS.append(1)
        $body

    @cache.cached
    def read():
        return repr(load())
"""


@pytest.mark.parametrize("is_read_first", [False, True])
@pytest.mark.parametrize(
    "body",
    ["rows = load(); rows['b'] = 2", "load()['b'] = 2", "load().update(b=2)"],
)
def test_a_hit_does_not_skip_the_change_of_a_loaded_value(
    project: Project, caplog: pytest.LogCaptureFixture, body: str, is_read_first: bool
) -> None:
    for _ in range(2):
        app = project.load(PROGRAM, value="{'a': 1}", body=body)
        if is_read_first:
            assert app.read() == "{'a': 1}"
        app.f()
        assert app.read() == "{'a': 1, 'b': 2}"
    assert "loaded:load" in caplog.text


@pytest.mark.parametrize("value", ["numpy.random.default_rng(0)", "random.Random(0)"])
def test_draws_from_a_loaded_generator_are_not_repeated(project: Project, value: str) -> None:
    for _ in range(2):
        app = project.load(PROGRAM, value=value, body="return load().random()")
        plain = app.load.__wrapped__()
        assert [app.f(), app.f()] == [plain.random(), plain.random()]


@pytest.mark.parametrize(
    "body",
    ["rows = load().copy(); rows['b'] = 2", "rows = load(); rows = dict(rows); rows['b'] = 2"],
)
def test_a_copy_of_a_loaded_value_may_be_changed(project: Project, body: str) -> None:
    app = project.load(PROGRAM, value="{'a': 1}", body=body)
    assert (app.f(), app.f(), app.RUNS) == (None, None, [1])


def test_a_helper_that_only_calculates_may_be_filled_outside_cached_calls(project: Project) -> None:
    app = project.load(PROGRAM, value="n and n + load(n - 1)", body="return load(3)")
    for n in range(300):
        app.load(n)
    assert (app.f(), app.f(), app.RUNS) == (6, 6, [1])


def test_a_change_of_a_loaded_value_is_noticed_although_a_part_cannot_be_hashed(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    value = "{'rate': 1, 'rows': (row for row in ())}"
    app = project.load(PROGRAM, value=value, body="return load()['rate']")
    assert (app.f(), app.f(), app.RUNS) == (1, 1, [1])

    app.load()["rate"] = 2
    assert app.f() == 2
    assert "loaded:load" in caplog.text
