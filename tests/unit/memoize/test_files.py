"""Files, and the rest of the outside, as inputs of cached functions."""

from __future__ import annotations

import asyncio
import functools
import os
import sqlite3
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import polars
import pytest
import zmq.auth

from tests.harness.program_parts import HEAD
from tests.harness.projects import Project
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client
from tiercluster.errors import SerializationError
from tiercluster.memoize import default_keys, file_hashes, files
from tiercluster.memoize.hashing_process import framed

Log, Patch = pytest.LogCaptureFixture, pytest.MonkeyPatch


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (made := tmp_path / "sales.csv").write_text("old")
    return made


def test_a_path_counts_by_its_contents(cache: Client, file: Path, caplog: Log) -> None:
    runs: list[int] = []
    read = cache.cached(lambda paths: runs.append(1) or paths[0].read_text())
    for text in ("old", "new", "old"):
        file.write_text(text)
        os.utime(file, (1, 1))
        assert read([file]) == text
    assert (len(runs), caplog.messages) == (2, [])
    file.unlink()
    assert read.invalidate([file])
    assert not list(cache.scan())


def test_a_file_is_hashed_once_unless_it_could_change_with_the_same_stamp(
    cache: Client, file: Path, monkeypatch: Patch
) -> None:
    hashed, key = [], cache.cached(lambda path: 0).key_for
    monkeypatch.setattr(file_hashes, "framed", lambda paths: hashed.append(1) or framed(paths))
    for tick_ns, count in ((10**12, 2), (-1, 3)):
        monkeypatch.setattr("tiercluster.common.file_stamps.TICK_NS", tick_ns)
        assert (key(file), len(hashed) > 0) == (key(file), True)
        assert len(hashed) == count


def test_a_directory_counts_by_all_below_it(
    cache: Client, tmp_path: Path, monkeypatch: Patch
) -> None:
    key, below = cache.cached(lambda path: 0).key_for, tmp_path / "below"
    changes = [
        below.mkdir,
        (below / "a").touch,
        lambda: (below / "a").write_text("1"),
        lambda: (below / "a").rename(below / "b"),
        lambda: (below / "loop").symlink_to(tmp_path),
    ]
    os.mkfifo(tmp_path / "pipe")
    assert len({(change(), key(tmp_path))[1] for change in changes}) == len(changes)
    monkeypatch.setattr(files, "MAX_FILES", 3)
    with pytest.raises(SerializationError, match="more than 3 files"):
        key(tmp_path)


WRITERS = {
    "plain": lambda out, n: out.write_text(f"{n}"),
    "renamed": lambda out, n: (
        (new := out.with_suffix(".new")).write_text(f"{n}"),
        new.replace(out),
    ),
    "native": lambda out, n: polars.DataFrame({f"{n}": []}).write_csv(out),
}


@pytest.mark.parametrize("how", WRITERS)
def test_a_function_that_writes_a_path_hits_while_its_output_is_intact(
    cache: Client, tmp_path: Path, how: str
) -> None:
    runs, out = [], tmp_path / "out.csv"
    export = cache.cached(lambda out, n: runs.append(n) or bool(WRITERS[how](out, n)))
    export(out, 1), export(out, 1)
    assert runs == [1]
    for spoil in (out.unlink, lambda: export(out, 2), lambda: out.write_text("3")):
        spoil()
        export(out, 1), export(out, 1)
        assert out.read_text().strip() == "1"
    assert runs == [1, 1, 2, 1, 1]


def test_callers_that_waited_find_the_result_of_a_writer(
    served: ServedCluster, tmp_path: Path
) -> None:
    runs = []

    async def download(to: Path) -> None:
        runs.append(1)
        await asyncio.sleep(0.05)
        to.write_bytes(os.urandom(8))

    async def main() -> None:
        async with AsyncClient(served.address, timeout=30) as client:
            await asyncio.gather(*map(client.cached(lock=True)(download), [tmp_path / "to"] * 3))

    asyncio.run(main())
    assert runs == [1]


def test_an_invalidation_reaches_a_running_writer(cache: Client, file: Path) -> None:
    @cache.cached
    def export(out: Path) -> None:
        export.invalidate(out)
        out.write_text("new")

    export(file)
    assert not list(cache.scan())


def test_no_result_is_stored_for_an_input_that_changed_meanwhile(
    cache: Client, file: Path, caplog: Log
) -> None:
    def by_others(folder: Path) -> None:
        (thread := threading.Thread(target=(folder / "arrived").touch)).start()
        thread.join()

    cache.cached(lambda path: path.write_text(path.read_text() + "er"))(file)
    cache.cached(by_others)(file.parent)
    assert not list(cache.scan())
    assert f"{file} changed while it was running" in caplog.text


def test_a_log_that_it_appends_to_does_not_count(cache: Client, file: Path, caplog: Log) -> None:
    @cache.cached
    def noted(x: int, log: Path) -> None:
        with open(log, "a") as one, file.open("a") as other:
            one.write(f"{x}"), other.write(f"{x}")

    for x in (1, 2, 1, 2):
        noted(x, file)
    assert (file.read_text(), caplog.messages) == ("old1122", [])


@pytest.mark.parametrize(
    ("path", "use"),
    [
        ("Path(__file__).parent / 'data/a.txt'", "DATA"),
        ("Path(__file__).parent", "DATA / 'data' / 'a.txt'"),
        ("{'a': os.path.join(os.path.dirname(__file__), 'data/a.txt')}", "DATA['a']"),
    ],
)
def test_a_file_in_a_global_counts_wherever_the_checkout_is(
    project: Project, caplog: Log, path: str, use: str
) -> None:
    source = (
        f"import os\nfrom pathlib import Path\nfrom caches import cache\nDATA = {path}\n"
        f"@cache.cached\ndef f(): return Path({use}).read_text(), os.urandom(8)"
    )
    one, same, other = (project.load(source, {"data/a.txt": text}).f() for text in "112")
    assert (one, other[0], caplog.messages) == (same, "2", [])


@pytest.mark.parametrize("how", ["python", "native", "inner hit"])
def test_a_file_that_is_not_in_the_key_is_named_once(
    cache: Client, file: Path, caplog: Log, how: str
) -> None:
    (inner := cache.cached(lambda path: path.read_text()))(file)
    read = {
        "python": lambda name, n: Path(name).read_text(),
        "native": lambda name, n: polars.read_csv(name).height,
        "inner hit": lambda name, n: inner(Path(name.replace("?", ""))),
    }[how]
    name = f"{file}?" if how == "inner hit" else str(file)
    cache.cached(depends_on=[file])(read)(name, 1)
    cache.cached(untracked=["sales.csv"])(read)(name, 2)
    assert not caplog.messages
    for n in (3, 4):
        cache.cached(read)(name, n)
    (warning,) = caplog.messages
    assert f"reads {file}" in warning


def test_native_reads_below_a_directory_that_counts_by_name_are_named(
    cache: Client, file: Path, caplog: Log
) -> None:
    folder = file.parent
    cache.cached(lambda name: polars.read_csv(folder / name).height)(file.name)
    cache.cached(lambda: polars.read_csv(folder / "*.csv").height)()
    assert [f"reads {file}" in line for line in caplog.messages] == [True, True]


def test_the_credentials_that_an_inner_call_loads_are_no_input(
    cache: Client, tmp_path: Path, caplog: Log
) -> None:
    public, _ = zmq.auth.create_certificates(tmp_path, "client")
    assert cache.cached(lambda name: bool(zmq.auth.load_certificate(name)))(public)
    assert not caplog.messages


def test_the_files_that_are_noted_for_a_call_are_limited(monkeypatch: Patch) -> None:
    monkeypatch.setattr(files, "MAX_OPENED", 2)
    with (opened := files.Opened()).watching():
        files.note_inputs("abc", "def")
    assert len(opened.sought_beside([], [])) == files.MAX_OPENED
    assert len(opened.read) == 2


def test_depends_on_counts_for_a_function_and_its_callers(
    cache: Client, file: Path, monkeypatch: Patch
) -> None:
    rows = [1]
    outside = [f"{file.parent}/*.csv", "env:REGION", "package:numpy", lambda: len(rows)]
    inner = cache.cached(depends_on=outside)(lambda: 0)
    outer = cache.cached(lambda: inner())
    changes = [
        lambda: None,
        lambda: file.write_text("new"),
        file.with_stem("more").touch,
        lambda: monkeypatch.setenv("REGION", ""),
        lambda: rows.append(2),
    ]
    keys = {key for change in changes for key in (change(), inner.key_for(), outer.key_for())[1:]}
    assert len(keys) == 2 * len(changes)


def test_a_function_in_depends_on_gets_the_arguments_that_it_names(
    cache: Client, file: Path
) -> None:
    read = cache.cached(depends_on=[lambda name: Path(name)])(
        lambda n, name: Path(name).read_text()
    )
    assert [read(0, str(file)), file.write_text("new"), read(0, str(file))] == ["old", 3, "new"]


def test_code_in_depends_on_counts_even_if_it_is_found_by_a_computed_name(project: Project) -> None:
    source = (
        "from caches import cache\ndef step(row): return {}\n"
        "@cache.cached(depends_on=[step])\ndef f(name): return globals()[name](0)"
    )
    assert [project.load(source.format(n)).f("step") for n in (1, 2)] == [1, 2]


def test_a_url_counts_by_its_etag_and_without_one_nothing_is_cached(
    cache: Client, caplog: Log, monkeypatch: Patch
) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("ETag", etag)
            self.end_headers()

        def log_message(self, *args: Any) -> None: ...

    monkeypatch.setenv("no_proxy", "*")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/rates?token=secret"
        fetch, got = cache.cached(depends_on=[url])(lambda: os.urandom(8)), []
        for etag in ("a", "a", "b", "", ""):  # noqa: B007 - the handler reads it
            got.append(fetch())
        server.shutdown()
    got.append(fetch())
    assert list(map(got.index, got)) == [0, 0, 2, 3, 4, 5]
    assert "/rates cannot be checked" in caplog.text
    assert "secret" not in caplog.text


def test_a_call_that_is_given_a_pipe_is_not_cached(cache: Client, tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    drawn = cache.cached(lambda path: os.urandom(8))
    assert drawn(pipe) != drawn(pipe)
    assert drawn(tmp_path) == drawn(tmp_path)


def test_a_database_file_counts_with_its_write_ahead_log(cache: Client, tmp_path: Path) -> None:
    key = cache.cached(lambda path: 0).key_for
    with closing(sqlite3.connect(path := tmp_path / "db")) as writer:
        writer.executescript("pragma journal_mode=wal; create table t(a)")
        before = key(path)
        writer.executescript("insert into t values (1)")
        assert key(path) != before


def test_a_file_of_duckdb_counts_with_its_log(cache: Client, file: Path) -> None:
    key = cache.cached(lambda path: 0).key_for
    before = key(file)
    Path(f"{file}.wal").write_text("a commit")
    assert key(file) != before


def test_a_table_that_is_named_inside_a_value_warns(cache: Client, file: Path, caplog: Log) -> None:
    config = SimpleNamespace(paths={"sales": str(file)})
    cache.cached(lambda: polars.read_csv(config.paths["sales"]).columns)()
    cache.cached(lambda names: polars.read_csv(names[0]).columns)([str(file)])
    assert caplog.text.count(f"reads {file}") == 2
    assert len(files.tables_in(["a.csv"] * 2 * files.MAX_SEARCHED)) == files.MAX_SEARCHED - 1


@pytest.mark.parametrize(
    "path", ["f'{data}/a.csv'", "Path(data, 'a.csv')", "Path(__file__).parent / 'data' / 'a.csv'"]
)
def test_a_table_whose_path_is_put_together_warns(project: Project, caplog: Log, path: str) -> None:
    source = f"{HEAD}import polars\nfrom pathlib import Path\n"
    source += f"@cache.cached\ndef f(data): polars.read_csv({path})"
    app = project.load(source, {"data/a.csv": "a"})
    app.f("" if "__file__" in path else str(Path(app.__file__).with_name("data")))
    assert "data/a.csv, and will not notice" in caplog.text


@pytest.mark.parametrize(
    ("body", "is_warned"),
    [
        ("with contextlib.suppress(OSError): open('extra')", True),
        ("return os.path.exists('extra.json')", True),
        ("return glob.glob('extra/*')", True),
        ("return inner(pathlib.Path('extra'))", True),
        ("return (data / 'a').exists(), os.listdir(data)", False),
        ("with contextlib.suppress(OSError): open(data / 'extra')", False),
        ("return (ROOT / 'extra.json').exists()", False),
        ("if not os.path.exists('out.json'): open('out.json', 'w').close()", False),
    ],
)
def test_a_file_that_may_appear_later_is_in_the_key_or_in_a_warning(
    project: Project, tmp_path: Path, monkeypatch: Patch, caplog: Log, body: str, is_warned: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    (data := tmp_path / "data").mkdir()
    project.load(
        f"{HEAD}import contextlib, glob, os, pathlib\nROOT = pathlib.Path()\n"
        f"inner = cache.cached(lambda path: path.exists())\n@cache.cached\ndef f(data):\n {body}"
    ).f(data)
    assert ["looks for" in one and "extra" in one for one in caplog.messages] == [True] * is_warned


def test_a_file_that_is_read_by_to_thread_is_reported(
    served: ServedCluster, file: Path, caplog: Log
) -> None:
    async def read(name: str) -> str:
        return await asyncio.to_thread(Path(name).read_text)

    async def main() -> None:
        async with AsyncClient(served.address, timeout=30) as client:
            await client.cached(read)(str(file.rename(file.with_name("notes"))))

    asyncio.run(main())
    assert "notes, and will not notice" in caplog.text


@pytest.mark.parametrize(
    ("body", "named"),
    [
        ("polars.read_csv(f'data/a{abs(n):d}.csv')", "a1.csv"),
        ("polars.read_csv('data/a{}.csv'.format(n))", "a1.csv"),
        ("polars.read_csv(f'{DATA}/a{n}.csv')", "a1.csv"),
        ("polars.read_csv(ALL)", "a1.csv"),
        ("polars.read_csv('~/data/a1.csv')", "a1.csv"),
        ("polars.SQLContext().execute(\"select * from read_csv('data/a1.csv')\")", "a1.csv"),
        ("polars.read_json('data/a.json')", "a.json"),
        ("polars.read_parquet('data/parts')", "0.parquet"),
        ("polars.read_parquet(DATA / 'parts')", "0.parquet"),
        ("polars.read_parquet(DATA / 'parts' / '0.parquet')", ""),
        ("polars.read_csv(b'a').write_csv(f'data/a{n + 1}.csv')", ""),
        ("f'data/a{n}.csv'", ""),
    ],
)
def test_a_native_read_is_named_however_its_path_is_written(
    project: Project, tmp_path: Path, monkeypatch: Patch, caplog: Log, body: str, named: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    os.makedirs("data/parts")
    (frame := polars.DataFrame({"a": [1]})).write_csv("data/a1.csv")
    frame.write_json("data/a.json")
    frame.write_parquet("data/parts/0.parquet")
    above = "import pathlib, polars\nDATA = pathlib.Path('data')\nALL = DATA / '*.csv'"
    project.load(f"{HEAD}{above}\n@cache.cached\ndef f(n): {body}").f(1)
    assert [f"{named}, and will not" in one for one in caplog.messages] == [True] * bool(named)


def test_only_the_first_runs_guess_at_files(cache: Client, file: Path, caplog: Log) -> None:
    read = cache.cached(lambda folder, name: folder and polars.read_csv(f"{folder}/{name}.csv"))
    for n in range(default_keys.MAX_GUESSING_RUNS):
        read("", n)
    read(str(file.parent), file.stem)
    assert not caplog.messages


def test_further_files_are_named_up_to_a_limit(cache: Client, tmp_path: Path, caplog: Log) -> None:
    read = cache.cached(lambda name: Path(name).read_text())
    for n in range(default_keys.MAX_FILE_WARNINGS + 1):
        (file := tmp_path / str(n)).touch()
        read(str(file))
    assert ["Further files" in one for one in caplog.messages] == [False, False, True]


def test_too_many_files_to_check_are_reported(
    cache: Client, file: Path, monkeypatch: Patch, caplog: Log
) -> None:
    monkeypatch.setattr(files, "MAX_OPENED", 1)
    cache.cached(lambda name: (Path(name + "~").write_text(""), Path(name).read_text()))(str(file))
    assert "the rest were not checked" in caplog.text


@pytest.mark.parametrize("options", ["", "depends_on=[Model]", "untracked=['Model']"])
def test_a_class_that_only_a_pickle_names_is_reported(
    project: Project, caplog: Log, options: str
) -> None:
    project.load(
        f"{HEAD}import pickle\nclass Model: n = 1\nSAVED = pickle.dumps([Model(), range(1)])\n"
        f"@cache.cached({options})\ndef f(): return pickle.loads(SAVED)[0].n"
    ).f()
    assert ["finds app.Model" in one for one in caplog.messages] == [True] * (not options)


def test_a_pattern_within_a_given_directory_names_no_other_files(
    cache: Client, file: Path, monkeypatch: Patch, caplog: Log
) -> None:
    monkeypatch.chdir(file.parent)
    (data := Path("data")).mkdir()
    (data / "a.csv").write_text("a")
    cache.cached(lambda folder: list(map(polars.read_csv, folder.glob("*.csv"))))(data)
    assert not caplog.messages


def test_a_library_in_depends_on_counts_by_its_version(cache: Client, monkeypatch: Patch) -> None:
    keys = set()
    for version in "121":
        monkeypatch.setattr(polars, "__version__", version)
        keys.add(cache.cached(depends_on=[polars])(lambda: 0).key_for())
    assert len(keys) == 2


def test_a_memo_from_before_a_change_of_the_environment_is_named(
    cache: Client, monkeypatch: Patch, caplog: Log
) -> None:
    settings = functools.cache(lambda: os.environ["REGION"])
    for region in "ab":
        monkeypatch.setenv("REGION", region)
        cache.cached(depends_on=["env:REGION"])(lambda: settings().upper())()
    assert "cache_clear()" in caplog.text


def test_a_search_for_installed_packages_is_not_reported(
    project: Project, tmp_path: Path, monkeypatch: Patch, caplog: Log
) -> None:
    source = "from importlib.metadata import version\n@cache.cached\ndef f(): version('pytest')"
    app = project.load(HEAD + source)
    with monkeypatch.context() as patch:
        patch.syspath_prepend(tmp_path / "python3.zip")  # as in most Pythons, it does not exist
        app.f()
    assert caplog.messages == []
