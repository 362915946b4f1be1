"""No result is stored if a file that native code has read is unknown, or was edited meanwhile."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.harness.projects import Project

CONVERTER = """
import polars
from caches import cache

@cache.cached(ignore=["meanwhile"])
def convert(source, meanwhile):
    table = polars.read_csv({source})
    meanwhile()
    table.write_parquet("out.parquet")
    return table.item()
"""

DECODER = """
import duckdb, polars
from caches import cache

@cache.cached
def load(reversed_name):
    return duckdb.read_csv(reversed_name[::-1]).fetchall()[0][0]

@cache.cached
def parse(text):
    return polars.read_csv(text.encode()).item()
"""


@pytest.fixture(autouse=True)
def source_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    Path("in.csv").write_text("a\n1\n")


@pytest.mark.parametrize("source", ["source", "'in.csv'"])
def test_an_input_that_is_edited_during_the_run_is_not_taken_for_an_output(
    project: Project, source: str
) -> None:
    app = project.load(CONVERTER.format(source=source))
    argument = "in.csv" if source == "source" else None

    # Python sees nothing of a write to a file that is already open, as of one by another program.
    with open("in.csv", "r+b", buffering=0) as editor:

        def edit() -> None:
            time.sleep(0.02)  # so that the file's time is after the start of the run
            editor.write(b"a\n2\n")

        assert app.convert(argument, edit) == 1

    assert app.convert(argument, int) == 2
    assert app.convert.explain(argument, int).reason == "hit"


def test_a_reader_without_any_known_file_is_not_cached(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    app = project.load(DECODER)
    assert app.load("vsc.ni") == 1
    Path("in.csv").write_text("a\n2\n")
    assert app.load("vsc.ni") == 2
    assert "reader:read_csv" in caplog.text


def test_a_reader_of_data_in_memory_is_cached(project: Project) -> None:
    app = project.load(DECODER)
    assert app.parse("a\n3\n") == 3
    assert app.parse.explain("a\n3\n").reason == "hit"
