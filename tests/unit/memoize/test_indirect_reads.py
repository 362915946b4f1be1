"""A file counts although its name gets to a native reader by a detour."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest

from tests.harness.projects import Project
from tiercluster.memoize.inputs import recording

CONVERTER = """
import duckdb, polars
from caches import cache

def load(name):
    return polars.read_csv(name).item()

@cache.cached(ignore=["meanwhile"])
def convert(meanwhile):
    {read}
    meanwhile()
    polars.DataFrame([number]).write_parquet("out.parquet")
    return number
"""

TABLE_READER = """
import duckdb
from caches import cache

@cache.cached
def total(cells):
    return sum(duckdb.read_csv(cell).fetchall()[0][0] for cell in cells if cell.endswith("csv"))
"""


@pytest.fixture(autouse=True)
def source_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    Path("in.csv").write_text("a\n1\n")


@pytest.mark.parametrize(
    "read",
    [
        "number = load('in.csv'.strip())",
        "name = 'in.csv'; number = duckdb.read_csv(name).fetchall()[0][0]",
        "number = duckdb.sql(\"select a from 'in.csv'\").fetchall()[0][0]",
    ],
)
def test_an_input_that_is_edited_during_the_run_is_not_taken_for_an_output(
    project: Project, read: str
) -> None:
    app = project.load(CONVERTER.format(read=read))

    # Python sees nothing of a write to a file that is already open, as of one by another program.
    with open("in.csv", "r+b", buffering=0) as editor:

        def edit() -> None:
            time.sleep(0.02)  # so that the file's time is after the start of the run
            editor.write(b"a\n2\n")

        assert app.convert(edit) == 1

    assert app.convert(int) == 2
    assert app.convert.explain(int).reason == "hit"


def test_the_only_file_name_in_a_long_list_counts(project: Project) -> None:
    app = project.load(TABLE_READER)
    cells = ["none"] * 12_000
    cells[11_001] = "in.csv"
    assert app.total(cells) == 1
    assert app.total.explain(cells).reason == "hit"

    Path("in.csv").write_text("a\n22\n")
    assert app.total(cells) == 22


def test_a_network_path_in_a_string_is_not_cached(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(recording, "is_remote", lambda text: text.startswith("//"))  # as on Windows
    app = project.load(TABLE_READER)
    app.total(["//host/share/notes"])
    assert "network:cells" in caplog.text


CONFIGURED = """
    import ctypes, json, os, duckdb, pandas, polars, pyarrow
    from pathlib import Path
    from caches import cache

    def read_in_c(name):
        libc, buffer = ctypes.CDLL(None), ctypes.create_string_buffer(9)
        descriptor = libc.open(name.encode(), os.O_RDONLY)
        libc.read(descriptor, buffer, 9)
        libc.close(descriptor)
        return buffer.value

    @cache.cached
    def load(given=None):
        source = $source
        return $read
"""
SETTING = "json.loads(Path('settings.json').read_text())['source']"
IN_DUCKDB = "duckdb.read_csv(source).fetchall()"


def check_edit_is_noticed(app: Any, *arguments: object, edited: str = "in.csv") -> None:
    before = app.load(*arguments)
    assert app.load.explain(*arguments).reason == "hit"
    Path(edited).write_text("a\n22\n")
    assert app.load(*arguments) != before


@pytest.mark.parametrize(
    "read",
    [
        "pyarrow.OSFile(source).read()",  # PyArrow first asks Python whether it is a directory.
        "pyarrow.memory_map(source).read()",
        f"os.path.exists(source) and {IN_DUCKDB}",
    ],
)
def test_a_test_for_a_file_does_not_replace_the_check_of_its_contents(
    project: Project, read: str
) -> None:
    Path("settings.json").write_text('{"source": "in.csv"}')
    check_edit_is_noticed(project.load(CONFIGURED, source=SETTING, read=read))
