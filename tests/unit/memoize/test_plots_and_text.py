"""What a program has set up for plots and for display is an input of the code that may use it."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import matplotlib as mpl
import pandas as pd
import pytest
from matplotlib import colors, pyplot

from tests.harness.projects import Project, fill

PROGRAM = """
    import io, string
    from matplotlib import colors, pyplot
    from caches import cache

    @cache.cached
    def f(x=0):
        $body
"""


@pytest.fixture(autouse=True)
def no_figures() -> Iterator[None]:
    pyplot.switch_backend("agg")
    yield
    pyplot.close("all")


@pytest.mark.parametrize(
    "body",
    [
        "file = io.StringIO(); print(x, file=file); return file.getvalue()",
        "return x.__repr__()",
        "return '%s' % x",
        "return string.Template('${x}').substitute(x=x)",
    ],
)
def test_each_way_to_make_text_depends_on_the_display_options(project: Project, body: str) -> None:
    app = project.load(PROGRAM, body=body)
    table = pd.DataFrame([1 / 7])
    usual = app.f(table)
    with pd.option_context("display.precision", 2):
        assert app.f(table) != usual


def test_a_registered_colormap_is_an_input(project: Project) -> None:
    app = project.load(PROGRAM, body="return colors.to_hex(pyplot.get_cmap('brand')(0))")
    for color in ("#ff0000", "#0000ff"):
        mpl.colormaps.register(colors.ListedColormap([color]), name="brand")
        try:
            assert app.f() == color
        finally:
            mpl.colormaps.unregister("brand")


def test_a_named_color_is_an_input(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    app = project.load(PROGRAM, body="return colors.to_hex('brand')")
    for color in ("#ff0000", "#0000ff"):
        monkeypatch.setitem(colors.get_named_colors_mapping(), "brand", color)
        assert app.f() == color


@pytest.mark.usefixtures("lenient")
def test_the_current_figure_is_an_input(project: Project) -> None:
    app = project.load(PROGRAM, body="return pyplot.gcf().get_figwidth(), len(pyplot.gcf().axes)")
    for width in (3, 4):
        figure = pyplot.figure(figsize=(width, 1))
        assert app.f() == (width, 0)
    figure.add_subplot()
    assert app.f() == (4, 1)


def test_a_plot_in_a_fresh_figure_is_cached(project: Project) -> None:
    app = project.load(PROGRAM, body="return len(pyplot.gca().lines)")
    app.f()
    pyplot.close("all")
    assert app.f.explain().reason == "hit"


@pytest.mark.slow
def test_a_settings_file_counts_before_matplotlib_is_imported(tmp_path: Path) -> None:
    program = """
        import tiercluster

        @tiercluster.local("cache").cached
        def f():
            from matplotlib.lines import Line2D
            return Line2D([], []).get_linewidth()

        print(f())
    """
    (tmp_path / "app.py").write_text(fill(program))
    environment = os.environ | {"MPLCONFIGDIR": str(tmp_path / "config")}

    def run() -> bytes:
        command = [sys.executable, "app.py"]
        return subprocess.check_output(command, cwd=tmp_path, env=environment).strip()

    assert run() == b"1.5"
    (tmp_path / "matplotlibrc").write_text("lines.linewidth: 9\n")
    assert run() == b"9.0"
