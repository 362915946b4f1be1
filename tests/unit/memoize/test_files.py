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
from typing import Any

import polars
import pytest

from tests.harness.projects import Project
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client
from tiercluster.errors import SerializationError
from tiercluster.memoize.inputs import file_hashes, files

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
    ask = file_hashes.Hasher.ask
    monkeypatch.setattr(file_hashes.Hasher, "ask", lambda *call: hashed.append(1) or ask(*call))
    for tick_ns, count in ((10**12, 2), (-1, 3)):
        monkeypatch.setattr("tiercluster.common.file_stamps.TICK_NS", tick_ns)
        assert (key(file), len(hashed) > 0) == (key(file), True)
        assert len(hashed) == count


def test_a_directory_in_depends_on_counts_by_all_below_it(
    cache: Client, tmp_path: Path, monkeypatch: Patch
) -> None:
    key = cache.cached(depends_on=[tmp_path])(lambda path: 0).key_for
    below = tmp_path / "below"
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
        os.link(file, folder / "arrived")  # unseen, as by another process

    cache.cached(lambda path: path.write_text(path.read_text() + "er"))(file)
    cache.cached(by_others)(file.parent)
    assert not list(cache.scan())
    assert f"{file} changed while the function was running" in caplog.text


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
    program = """
        import os
        from pathlib import Path
        from caches import cache

        DATA = $path

        @cache.cached
        def f():
            return Path($use).read_text(), os.urandom(8)
    """
    first, same, other = (
        project.load(program, {"data/a.txt": text}, path=path, use=use).f() for text in "112"
    )
    assert (first, other[0], caplog.messages) == (same, "2", [])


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
    program = """
        from caches import cache

        def step(row):
            return $n

        @cache.cached(depends_on=[step], untracked=["globals"])
        def f(name):
            return globals()[name](0)
    """
    assert [project.load(program, n=n).f("step") for n in (1, 2)] == [1, 2]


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


@pytest.mark.parametrize(("name", "side"), [("a.duckdb", "a.duckdb.wal"), ("a.shp", "a.dbf")])
def test_a_file_counts_with_its_side_files(
    cache: Client, tmp_path: Path, name: str, side: str
) -> None:
    key = cache.cached(lambda path: 0).key_for
    (file := tmp_path / name).write_text("rows")
    before = key(file)
    (tmp_path / side).write_text("more rows")
    assert key(file) != before


@pytest.mark.parametrize("options", ["", "depends_on=[Model]", "untracked=['Model']"])
def test_a_class_that_only_a_pickle_names_is_reported(
    project: Project, caplog: Log, options: str
) -> None:
    program = """
        import pickle
        from caches import cache

        class Model:
            n = 1

        SAVED = pickle.dumps([Model(), range(1)])

        @cache.cached($options)
        def f():
            return pickle.loads(SAVED)[0].n
    """
    project.load(program, options=options).f()
    assert ["finds app.Model" in warning for warning in caplog.messages] == [True] * (not options)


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
