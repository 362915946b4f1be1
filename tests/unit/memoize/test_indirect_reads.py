"""A file counts although its name gets to a native reader by a detour."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import duckdb
import numpy
import pandas
import polars
import pyarrow
import pytest

from tests.harness.projects import Project
from tiercluster.memoize.inputs import named_files, recording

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
    import ctypes, glob, json, os, duckdb, pandas, polars, pyarrow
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
ANY_QUERY = "duckdb.sql('select 1').fetchall()"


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


@pytest.mark.linux
def test_any_native_library_may_read_what_a_settings_file_names(project: Project) -> None:
    Path("settings.json").write_text('{"source": "in.csv"}')
    check_edit_is_noticed(project.load(CONFIGURED, source=SETTING, read="read_in_c(source)"))


@pytest.mark.parametrize("name", ["my data/sales 2024.csv", "in(1).csv", "müller.csv", "rows"])
@pytest.mark.parametrize("suffix", ["json", "yaml"])
def test_a_name_in_a_settings_file_may_have_any_form(
    project: Project, name: str, suffix: str
) -> None:
    Path("my data").mkdir()
    Path(name).write_text("a\n1\n")
    Path("settings.json").write_text(json.dumps({"source": name}))
    Path("settings.yaml").write_text(f"source: {name}  # the input", encoding="utf-8")
    source = SETTING if suffix == "json" else "Path('settings.yaml').read_text('utf-8')[8:-13]"
    check_edit_is_noticed(project.load(CONFIGURED, source=source, read=IN_DUCKDB), edited=name)


@pytest.mark.parametrize(
    "text", ["Müller\n".encode("latin-1"), b"nothing\n" * 20_000], ids=["Latin-1", "long"]
)
def test_a_text_file_is_searched_to_its_end(project: Project, text: bytes) -> None:
    Path("index.txt").write_bytes(text + b"in.csv")
    source = "Path('index.txt').read_text('latin-1').split()[-1]"
    read = "duckdb.sql(f'from {source!r}').fetchall()"
    check_edit_is_noticed(project.load(CONFIGURED, source=source, read=read))


def test_a_table_that_native_code_reads_may_name_files(project: Project) -> None:
    Path("index.csv").write_text("name\nin.csv\n")
    source = "polars.read_csv('index.csv').item()"
    check_edit_is_noticed(project.load(CONFIGURED, source=source, read=IN_DUCKDB))


def test_a_file_that_the_run_tests_for_may_be_read_natively(project: Project) -> None:
    pandas.DataFrame({"name": ["in.csv"]}).to_parquet("index.parquet")
    source = "pandas.read_parquet('index.parquet').name[0]"
    read = f"os.path.exists(source) and {IN_DUCKDB}"
    check_edit_is_noticed(project.load(CONFIGURED, source=source, read=read))


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "make",
    [
        numpy.array,
        pandas.Series,
        pandas.Categorical,
        polars.Series,
        pyarrow.array,
        lambda cells: [{"name": cell} for cell in cells],
    ],
)
def test_every_cell_of_a_table_is_searched(project: Project, make: Any) -> None:
    cells = ["none"] * 3000
    cells[2001] = "in.csv"
    source = "str(given[2001]).split(': ')[-1].strip('}').strip(chr(39))"
    read = "duckdb.sql(f'from {source!r}').fetchall()"
    check_edit_is_noticed(project.load(CONFIGURED, source=source, read=read), make(cells))


def test_prose_and_vocabularies_name_no_folders(project: Project) -> None:
    Path("logs/old").mkdir(parents=True)
    Path(".state").write_text("1")
    Path("words.txt").write_text("look into logs/old for that\n.state\n")
    app = project.load(CONFIGURED, source="Path('words.txt').read_text()", read=ANY_QUERY)
    app.load()
    Path("logs/old/a.log").write_text("2")
    Path(".state").write_text("2")
    assert app.load.explain().reason == "hit"


@pytest.mark.parametrize(
    ("source", "read"),
    [
        ("sorted(glob.glob('days/*.csv'))", f"Path(source[-1]).read_text(), {IN_DUCKDB}"),
        ("'days'", "Path(source, given).read_text(), polars.scan_csv(source).collect().rows()"),
    ],
    ids=["a listing", "a folder"],
)
def test_native_code_may_read_all_files_although_python_has_opened_one(
    project: Project, source: str, read: str
) -> None:
    Path("days").mkdir()
    for day in (1, 2, 3):
        Path(f"days/{day}.csv").write_text("a\n1\n")
    app = project.load(CONFIGURED, source=source, read=read)
    check_edit_is_noticed(app, "3.csv", edited="days/2.csv")


def test_a_whole_folder_is_an_input_if_there_are_too_many_names_to_try(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(named_files, "MAX_GUESSED", 1)  # as if the folder were large
    Path("days").mkdir()
    for day in ("first", "last"):
        Path(f"days/{day}.csv").write_text("a\n1\n")
    app = project.load(CONFIGURED, source="'days/' + given[-1] + '.csv'", read=IN_DUCKDB)
    check_edit_is_noticed(app, ["first"] * 1500 + ["last"], edited="days/last.csv")


@pytest.mark.linux
@pytest.mark.parametrize("padding", [0, 100_000], ids=["settings", "data"])
def test_a_mention_of_the_system_makes_no_input(project: Project, padding: int) -> None:
    with open("in.csv") as unrelated:
        link = f"/dev/fd/{unrelated.fileno()}"
        Path("notes.json").write_text(json.dumps([link, "/dev/fd/*", " " * padding]))
        app = project.load(CONFIGURED, source="Path('notes.json').read_text()", read=ANY_QUERY)
        app.load()
        Path("in.csv").write_text("a\n22\n")
        assert app.load.explain().reason == "hit"


def test_a_word_in_a_large_json_file_names_no_folder(project: Project) -> None:
    Path("sales").mkdir()
    Path("sales/may.csv").write_text("1")
    Path("articles.json").write_text(json.dumps(["our sales have grown"] * 10_000))
    source = "Path('articles.json').read_text()"
    app = project.load(CONFIGURED, source=source, read=ANY_QUERY)
    app.load()
    Path("sales/may.csv").write_text("22")
    assert app.load.explain().reason == "hit"


def test_a_table_is_searched_again_once_a_file_has_appeared(project: Project) -> None:
    table = numpy.array([*(f"{n}@example.com" for n in range(3000)), "late.csv"])
    read = "duckdb.sql(f'select content from read_text({source!r})').fetchall()"
    app = project.load(CONFIGURED, source="str(given[-1])", read=read)
    app.load(table)
    app.load.clear()
    Path("late.csv").write_text("a\n1\n")
    check_edit_is_noticed(app, table, edited="late.csv")


@pytest.mark.parametrize("lists_itself", [False, True])
def test_an_index_that_is_an_argument_may_name_a_file_beside_it(
    project: Project, lists_itself: bool
) -> None:
    Path("index.csv").write_text("index.csv\n" * lists_itself + "in.csv")
    app = project.load(CONFIGURED, source="Path(given).read_text().split()[-1]", read=IN_DUCKDB)
    check_edit_is_noticed(app, "index.csv")


@pytest.mark.parametrize("name", ["o'neil 2.csv", "Smith, John 2.csv", "a; b 2.csv"])
def test_a_name_in_a_table_may_have_punctuation(project: Project, name: str) -> None:
    Path(name).write_text("a\n1\n")
    Path("index.jsonl").write_text(json.dumps({"number": 1, "name": name}) + "\n")
    source = "json.loads(Path('index.jsonl').read_text())['name']"
    check_edit_is_noticed(project.load(CONFIGURED, source=source, read=IN_DUCKDB), edited=name)


def test_a_view_in_a_database_may_name_a_file(project: Project) -> None:
    with duckdb.connect("shop.duckdb") as database:
        database.sql("create view sales as from 'in.csv'")
    read = "duckdb.connect(source, read_only=True).sql('from sales').fetchall()"
    check_edit_is_noticed(project.load(CONFIGURED, source="'shop.duckdb'", read=read))
