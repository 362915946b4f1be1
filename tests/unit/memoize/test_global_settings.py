"""A global setting of a library is part of the key if it is not the default, and may matter."""

from __future__ import annotations

import decimal
import platform
import time
from collections.abc import Iterator
from typing import Any

import fsspec
import matplotlib.style
import numpy as np
import pandas as pd
import polars as pl
import pytest
import sklearn

from tests.harness.projects import Project
from tiercluster import Client
from tiercluster.memoize.keys.function_keys import FunctionKeys

PROGRAM = """
    import datetime, decimal, os, platform, socket, sys, time
    import numpy as np, pandas as pd, polars as pl
    from matplotlib.lines import Line2D
    from sklearn.preprocessing import StandardScaler
    from caches import RUNS, cache

    @cache.cached($options)
    def f(x=0):
        RUNS.append(x)
        $body
"""


def load(project: Project, body: str, options: str = "") -> Any:
    return project.load(PROGRAM, body=body, options=options)


@pytest.mark.parametrize(
    ("setting", "body"),
    [
        (lambda: decimal.localcontext(prec=3), "return decimal.Decimal(1) / 3"),
        (lambda: decimal.localcontext(rounding="ROUND_UP"), "return decimal.Decimal(1) / 3"),
        (lambda: np.printoptions(precision=2), "return f'{np.ones(1) / 3}'"),
        (lambda: pd.option_context("display.max_rows", 2), "return str(pd.Series(range(9)))"),
        (
            lambda: pd.option_context("display.float_format", lambda number: "?"),
            "return pd.Series([0.5]).to_string()",
        ),
        (
            lambda: pd.option_context("mode.string_storage", "python"),
            "return pd.Series(['a'], dtype='string').dtype.storage",
        ),
        (
            lambda: matplotlib.rc_context({"lines.linewidth": 7}),
            "return Line2D([], []).get_linewidth()",
        ),
        (lambda: matplotlib.style.context("bmh"), "return Line2D([], []).get_linewidth()"),
        (lambda: pl.Config(tbl_rows=2), "return str(pl.Series(range(9)))"),
        (lambda: pl.Config(float_precision=1), "return str(pl.Series([0.123]))"),
        (
            lambda: sklearn.config_context(transform_output="pandas"),
            "return type(StandardScaler().fit_transform([[1], [2]])).__name__",
        ),
    ],
)
def test_each_value_of_a_setting_has_its_own_result(
    project: Project, setting: Any, body: str
) -> None:
    app = load(project, body)
    usual = app.f()
    with setting():
        assert app.f() == app.f() != usual
    assert (app.f(), len(app.RUNS)) == (usual, 2)


def test_an_error_that_numpy_is_told_to_raise_is_raised(project: Project) -> None:
    app = load(project, "return float(np.float64(1) / x)")
    with np.errstate(all="ignore"):
        app.f()
    with np.errstate(all="raise"), pytest.raises(FloatingPointError):
        app.f()


@pytest.mark.parametrize(
    ("setting", "body", "options"),
    [
        (lambda: pd.option_context("display.max_rows", 2), "return pd.Series([1]).sum()", ""),
        (
            lambda: pd.option_context("mode.performance_warnings", False),
            "return pd.Series([1])",
            "",
        ),
        (lambda: pd.option_context("mode.string_storage", "python"), "return str(x)", ""),
        (lambda: np.errstate(all="ignore"), "return np.ones(1)", ""),
        (lambda: matplotlib.rc_context({"lines.linewidth": 7}), "return pd.Series([1])", ""),
        (lambda: pl.Config(tbl_rows=2), "return pl.Series([1]).sum()", ""),
        (lambda: decimal.localcontext(prec=3), "return x", "untracked=['decimal.*']"),
    ],
)
def test_a_setting_that_cannot_matter_is_not_in_the_key(
    project: Project, setting: Any, body: str, options: str
) -> None:
    key_for = load(project, body, options).f.key_for
    usual = key_for()
    with setting():
        assert key_for() == usual


def test_the_library_of_an_argument_or_an_item_counts(cache: Client) -> None:
    rows = pd.Series(range(9))
    show = cache.cached(lambda table: len(str(table)))
    show_all = cache.batched(lambda tables: [len(str(table)) for table in tables])
    assert [show(rows)] == show_all([rows]) == [len(str(rows))]
    with pd.option_context("display.max_rows", 2):
        assert [show(rows)] == show_all([rows]) == [len(str(rows))]


def test_the_default_dtype_of_pytorch_counts(project: Project) -> None:
    program = """
        import torch
        from caches import cache

        @cache.cached
        def f():
            return torch.ones(1).element_size()
    """
    torch = pytest.importorskip("torch")
    app = project.load(program)
    assert app.f() == 4
    torch.set_default_dtype(torch.float64)
    try:
        assert app.f() == 8
    finally:
        torch.set_default_dtype(torch.float32)


@pytest.fixture
def zones() -> Iterator[pytest.MonkeyPatch]:
    with pytest.MonkeyPatch.context() as patches:
        yield patches
    time.tzset()


def test_the_time_zone_counts_for_code_that_uses_local_time(
    project: Project, zones: pytest.MonkeyPatch
) -> None:
    other_key_for = load(project, "return time.sleep(x)").f.key_for
    app = load(project, "return datetime.datetime.fromtimestamp(x).hour")
    hours = []
    other_keys = set()
    for zone in ("UTC0", "JST-9", "UTC0"):
        zones.setenv("TZ", zone)
        time.tzset()
        hours.append(app.f())
        other_keys.add(other_key_for())
    assert (hours, len(app.RUNS), len(other_keys)) == ([0, 9, 0], 2, 1)


def test_the_files_in_the_memory_of_fsspec_count(project: Project) -> None:
    app = load(project, "return int(pd.read_csv('memory://rows.csv').a[0])")
    memory = fsspec.filesystem("memory")
    try:
        for number in (1, 2, 2):
            memory.pipe("rows.csv", b"a\n%d" % number)
            assert app.f() == number
    finally:
        memory.rm("rows.csv")
    assert len(app.RUNS) == 2


@pytest.mark.parametrize(("options", "runs"), [("", 2), ("untracked=['decimal.prec']", 1)])
def test_a_hit_does_not_skip_the_change_of_a_setting(
    project: Project, caplog: pytest.LogCaptureFixture, options: str, runs: int
) -> None:
    app = load(project, "decimal.getcontext().prec = 5; return 1", options)
    for _ in range(2):
        with decimal.localcontext():
            app.f()
    assert len(app.RUNS) == runs
    assert ("untracked=['decimal.prec']" in caplog.text) == (not options)


def test_default_settings_add_nothing_to_a_key(project: Project) -> None:
    body = "return str([pd.Series([np.ones(1)]), StandardScaler(), decimal.Decimal(x)])"
    app = load(project, body)
    keys = FunctionKeys(app.f.__wrapped__, key=None, tags=(), version=None)
    assert list(keys.scheme.call((), {}).inputs) == ["argument x"]


@pytest.mark.linux
@pytest.mark.parametrize(
    ("fact", "body", "changed"),
    [
        ("machine", "return sys.platform", ("setting platform",)),
        ("machine", "return platform.system()", ("setting platform",)),
        ("machine", "return socket.gethostname()", ()),
        ("node", "return socket.gethostname()", ("setting hostname",)),
        ("node", "return sys.platform", ()),
    ],
)
def test_another_machine_misses_only_if_the_code_asks_what_differs(
    project: Project, monkeypatch: pytest.MonkeyPatch, fact: str, body: str, changed: Any
) -> None:
    app = load(project, body)
    app.f()
    monkeypatch.setattr(platform, fact, lambda: "other")
    assert app.f.explain().changed == changed


@pytest.mark.parametrize(
    ("body", "options", "changed"),
    [
        ("return os.cpu_count()", "", ("setting cpu_count",)),
        ("return os.cpu_count()", "untracked=['cpu_count']", ()),
        ("return os.sep", "", ()),
    ],
)
def test_the_number_of_cores_is_in_the_key_if_the_code_asks_for_it(
    project: Project, monkeypatch: pytest.MonkeyPatch, body: str, options: str, changed: Any
) -> None:
    app = load(project, body, options)
    app.f()
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: range(4096), raising=False)
    assert app.f.explain().changed == changed
