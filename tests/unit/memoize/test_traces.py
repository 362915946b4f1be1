"""What a run was seen to read is an input, and its warnings belong to its result."""

from __future__ import annotations

import asyncio
import os
import shutil
import sqlite3
import subprocess
import sys
import time
from collections import OrderedDict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import numpy
import pytest
import zmq.auth

from tests.harness.projects import Project
from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client
from tiercluster.common.file_stamps import TICK_NS
from tiercluster.common.recent import Recent
from tiercluster.memoize import caveats
from tiercluster.memoize.calls import runs
from tiercluster.memoize.inputs import file_rules, files, named_files, traces, watching
from tiercluster.memoize.inputs.named_files import MAX_GUESSED
from tiercluster.memoize.inputs.value_strings import MAX_SEARCHED, strings_in
from tiercluster.values.encodings import ENVELOPE, MANIFEST, RAW
from tiercluster.values.envelopes import Metadata, head_of, in_envelope, unseal

from .data_files import defined, home, write

__all__ = ["home"]  # a fixture

Log, Patch = pytest.LogCaptureFixture, pytest.MonkeyPatch


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "read",
    [
        "open('data/a1.csv', 'rb', 0).close() or Path('data/a1.csv').read_text()",
        "(DATA / ('a%d' % n)).with_suffix('.txt').read_text()",
        "in_thread(Path(chr(100) + 'ata', 'a' + '1.csv'[:n + 4]).read_text)",
        "polars.read_csv('data/a1.txt')",
        "polars.read_csv(f'data/a{n}.csv')",
        "polars.read_csv(f'data/a{abs(n):d}.csv')",
        "polars.read_csv('data/a{}.csv'.format(n))",
        "polars.read_csv('data/a' + str(n) + '.csv')",
        "polars.read_csv(f'{DATA}/a{n}.csv')",
        "polars.read_csv(os.path.join('data', 'a1.csv'))",
        "polars.read_csv(ALL)",
        "polars.read_csv('~/data/a1.csv')",
        "in_helper(n)",
        "[getattr(polars, 'read' + chr(95) + 'csv')(f'data/a{m}.csv') for m in [n] if json.load]",
        "[polars.read_csv(path) for path in DATA.glob('*.csv')]",
        "[polars.read_parquet(entry.path) for entry in list(os.scandir('data/parts'))]",
        "polars.SQLContext().execute(\"select * from read_csv('data/a1.csv')\").collect()",
        "polars.read_parquet('data/parts')",
        "polars.read_parquet(DATA / 'parts')",
        "polars.read_parquet(DATA / 'parts' / '0.parquet')",
        "subprocess.check_output('cat data/a%d.txt' % n, shell=True)",
        "cache.cached(lambda n: Path('data/a1.csv'[:n + 10]).read_text())(n)",
    ],
)
def test_a_file_counts_however_it_is_read(project: Project, caplog: Log, read: str) -> None:
    app = defined(project, f"return str({read})", "untracked=['program:cat']")
    assert app.f() == app.f()
    Path("unrelated.txt").write_text("1")
    assert app.f.explain()
    write(2)
    assert "data/" in app.f.explain().changed[0]
    assert app.f() == app.f() == app.f.__wrapped__()
    assert (len(app.RUNS), caplog.messages) == (3, [])


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "read",
    [
        "polars.read_csv(f'data/a{n}.csv').height",
        "Path(f'data/a{abs(n)}.csv').read_text(), polars.read_csv(b'a').height",
        "polars.read_parquet(DATA / 'parts' / '0.parquet').height",
        "len(glob.glob('data/*.txt'))",
        "Path(f'data/a{n + 3}.csv').write_text('a')",
        "{'data': 1, 'parts': 2}['data'], {}.get('data'), dict(data=1), n == 'data'",
        "'.', '/', '', '..', '~', '/usr'",
        "Path(os.path.join('data', 'a1.txt')).read_text()",
        "(Path('data') / f'a{n}.txt').read_text()",
        "Path(f'{DATA}/a1.txt').read_text()",
        "os.listdir(made := tempfile.mkdtemp(dir='.')), os.rmdir(made)",
    ],
)
def test_other_files_do_not_count(project: Project, read: str) -> None:
    Path("data/a2.csv").write_text("a")
    app = defined(project, f"return {read}")
    app.f()
    for name in ("a2.csv", "a3.csv", "parts/1.parquet"):
        Path("data", name).write_text("b")
    assert app.f.explain()


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "body",
    [
        "with contextlib.suppress(OSError): return Path('data/new.csv').read_text()",
        "return os.path.exists('data/new.csv')",
        "return (DATA / 'new.csv').is_file()",
        "return Path('vsc.wen/atad'[::-1]).exists()",
        "return os.path.lexists(b'data/new.csv')",
        "return os.access(path='data/new.csv', mode=os.R_OK)",
        "with contextlib.suppress(OSError): return os.path.getsize('data/new.csv')",
        "return os.access('new.csv', 0, dir_fd=(at := os.open('data', 0))), os.close(at)",
        "return sorted(glob.glob('data/*.csv'))",
        "return sorted(map(str, DATA.rglob('*.csv')))",
        "return sorted(os.listdir(DATA))",
        "return polars.read_csv(ALL).height",
        "return cache.cached(lambda path: path.exists())(DATA / 'new.csv'.lower())",
    ],
)
def test_a_file_that_appears_later_counts(project: Project, body: str) -> None:
    app = defined(project, body)
    before = app.f()
    assert app.f.explain()
    Path("data/new.csv").write_text("a\n3")
    assert app.f() != before


@pytest.mark.parametrize(
    "read",
    ["os.listdir('inbox')", "os.path.exists('inbox/a.txt')", "os.access('.', 0) and opened()"],
)
def test_a_file_counts_that_appears_in_a_directory_which_the_run_has_made(
    project: Project, read: str
) -> None:
    opened = """
        def opened():
            with contextlib.suppress(OSError):
                return open("inbox/a.txt").close
    """
    body = f"""
        os.makedirs("inbox", exist_ok=True)
        return bool({read})
    """
    app = defined(project, body, above=opened)
    assert (app.f(), bool(app.f.explain())) == (False, True)
    Path("inbox/a.txt").touch()
    assert not app.f.explain()


class Pair(NamedTuple):
    path: str


@dataclass(slots=True)
class Slotted:
    path: str


@pytest.mark.parametrize(
    "value",
    [Pair("a.b"), Slotted("a.b"), OrderedDict(x="a.b"), {"a.b": 1, "x": 2}, numpy.str_("a.b")],
)
def test_a_name_is_found_in_any_record(value: object) -> None:
    assert strings_in(value) == ["a.b"]


@pytest.mark.slow
def test_the_last_of_a_long_list_of_files_counts(project: Project) -> None:
    app = defined(project, "return polars.read_csv(n[-1]).item()")
    Path("other.csv").touch()
    names = [*["other.csv"] * MAX_SEARCHED, os.path.abspath("data/a1.csv")]
    app.f(names)
    write(2)
    assert app.f(names) == 2


@pytest.mark.parametrize(
    "body",
    [
        "return polars.read_csv(os.environ['SOURCE']).item()",
        pytest.param(
            """
            time.sleep(0.02)
            table = polars.read_csv(at("a1"))
            table.write_csv(at("b"))
            return table.item()
            """,
            id="the pattern of an output",
        ),
    ],
)
def test_a_name_may_come_from_a_variable_or_from_the_pattern_of_an_output(
    project: Project, monkeypatch: Patch, body: str
) -> None:
    monkeypatch.setenv("SOURCE", "data/a1.csv")
    app = defined(project, body, above="def at(name): return f'data/{name}.csv'")
    app.f()
    assert app.f.explain()
    write(2)
    assert app.f() == 2


def test_a_link_counts_although_the_code_resolves_it(project: Project) -> None:
    app = defined(project, "return Path(os.path.realpath('latest.txt')).read_text()")
    Path("other.txt").write_text("other")
    for target in ("data/a1.txt", "other.txt"):
        Path("latest.txt").unlink(missing_ok=True)
        os.symlink(target, "latest.txt")
        assert app.f() == Path(target).read_text()


def test_a_directory_that_the_result_names_is_made_again(project: Project) -> None:
    body = """
        os.mkdir("out")
        Path("out", "a").write_text("1")
        return "out"
    """
    app = defined(project, body)
    app.f()
    assert app.f.explain()
    shutil.rmtree("out")
    assert os.listdir(app.f()) == ["a"]


def test_a_log_that_an_earlier_call_has_opened_is_no_input(project: Project) -> None:
    app = defined(project, "return 'run.log'[:n]")
    with open("run.log", "a") as log:
        app.f()
        print("more", file=log, flush=True)
        assert app.f.explain()


@pytest.mark.parametrize("text", ["//", "/**/*.parquet"])
def test_no_string_has_the_whole_machine_searched(
    project: Project, monkeypatch: Patch, text: str
) -> None:
    searched: list[object] = []
    monkeypatch.setattr(files.Listing, "names", lambda one: searched.append(one) or [])
    app = defined(project, f"return polars.read_csv(b'a').height, {text!r}")
    app.f()
    assert (searched, bool(app.f.explain())) == ([], True)


@pytest.mark.parametrize("name", ["data", "data/**/*.parquet"])
def test_a_directory_that_is_too_large_to_search_is_reported(
    project: Project, monkeypatch: Patch, caplog: Log, name: str
) -> None:
    monkeypatch.setattr(files, "MAX_FILES", 2)
    monkeypatch.setattr(caveats, "_logged", Recent(10))
    defined(project, f"return polars.read_csv(b'a').height, {name!r}").f()
    (warning,) = caplog.messages
    assert "runs without the cache: it uses the folder data," in warning
    assert "depends_on=" in warning


@pytest.mark.parametrize(
    "arguments",
    [
        {"password": "hunter.two"},
        {"text": "ann@example.com"},
        {"text": "wJalrXUtnFEMI/K7MDENG/bPxRfiCY"},
        {"text": "of.variable"},
        {"text": "\ud83d.txt"},
    ],
)
def test_a_secret_is_not_taken_for_the_name_of_an_absent_file(
    cache: Client, monkeypatch: Patch, arguments: dict[str, str]
) -> None:
    monkeypatch.setenv("DB_PASSWORD", "of.variable")
    stored: list[traces.Trace] = []
    monkeypatch.setattr(traces.Trace, "pack", lambda one: stored.append(one) or b"")
    monkeypatch.setattr(runs, "_pack_with_cache", traces.Trace.pack)
    cache.cached(lambda password="", text="": os.path.exists(""))(**arguments)
    assert stored == [traces.Trace()]


@pytest.mark.parametrize(
    ("body", "argument"),
    [
        ("os.path.exists('sales' + '.csv'.lower())", "marker-horse"),
        ("Path('offline.flag').exists()", {"Authorization": "Bearer marker.abc"}),
        ("Path('offline.flag').exists(), Path(n).resolve().name", "marker, see clinic.org"),
        ("os.path.isfile(n)", "postgres://ada:marker@host/shop"),
        ("os.path.isfile(f'data/{n}.json')", "marker-of-variable"),
        ("os.path.isfile(n['api_key'])", {"api_key": "marker-horse"}),
        ("os.path.exists(n)", "https://host.org/a.csv?sig=marker"),
        ("(DATA / n).exists()", "postgres://ada:marker@host/shop"),
        ("os.path.isfile(n)", '{"private_key": "marker"}'),
        ("__import__('configparser').ConfigParser().read(n)", "marker-of-variable"),
        ("os.path.exists('flag') and n.Pool", ["marker.abc", "marker/abc", "marker, see a.csv"]),
        ("os.path.exists('flag')", "marker.csv"),
        ("os.path.exists(n[0] + '.csv') and n.apply", ["sales", "marker-horse"]),
    ],
)
def test_a_private_argument_is_not_stored_as_a_name(
    project: Project, monkeypatch: Patch, body: str, argument: object
) -> None:
    monkeypatch.setenv("DB_PASSWORD", "marker-of-variable")
    stored: list[traces.Trace] = []
    monkeypatch.setattr(traces.Trace, "pack", lambda one: stored.append(one) or b"")
    monkeypatch.setattr(runs, "_pack_with_cache", traces.Trace.pack)
    defined(project, f"return {body}").f(argument)
    assert stored
    assert "marker" not in repr(stored)


@pytest.mark.parametrize("name", ["'data/new.csv'", "DATA / 'new.csv'"])
def test_a_file_that_a_worker_has_not_found_counts(project: Project, name: str) -> None:
    pool = """
        from multiprocessing.dummy import Pool
        POOL = Pool(1)  # older than the call
    """
    app = defined(project, f"return POOL.apply(os.path.exists, [{name}])", above=pool)
    with app.POOL:
        assert (app.f("new"), app.f("new"), len(app.RUNS)) == (False, False, 1)
        Path("data/new.csv").touch()
        assert app.f("new")


def test_a_file_that_a_memo_has_not_found_counts(project: Project) -> None:
    memo = """
        @functools.cache
        def has(name):
            return os.path.exists("new.json")
    """
    app = defined(project, "return has(n[0])", above=memo)
    assert not app.f(["new.json", 1])
    assert not app.f(["new.json", 2])
    Path("new.json").touch()
    app.has.cache_clear()
    assert app.f(["new.json", 2])


@pytest.mark.slow
def test_a_file_that_a_library_was_asked_for_counts(project: Project) -> None:
    app = defined(project, "return fsspec.filesystem('file').exists(n)", above="import fsspec")
    assert not app.f("data/new.csv")
    Path("data/new.csv").touch()
    assert app.f("data/new.csv")


@pytest.mark.parametrize("name", ["'postgres/flag'", "'postgres.json'", "'logo@2x.png'"])
def test_an_absent_file_counts_although_it_resembles_a_secret(
    project: Project, monkeypatch: Patch, name: str
) -> None:
    monkeypatch.setenv("DB_PASSWORD", "postgres")
    os.mkdir("postgres")
    app = defined(project, f"return os.access({name}, os.R_OK)")
    assert not app.f()
    Path(name.strip("'")).touch()
    assert app.f()


def test_a_function_that_deletes_its_working_directory_still_returns(project: Project) -> None:
    body = """
        os.chdir("gone")
        os.rmdir("../gone")
        return polars.read_csv and 1
    """
    os.mkdir("gone")
    assert defined(project, body).f() == 1


def test_a_task_is_watched_although_an_import_runs_its_loop(project: Project) -> None:
    app = defined(project, "return run()", "untracked=['run']")

    async def read() -> str:
        return Path("data/a1.csv").read_text()

    importing = compile("lambda: asyncio.run(read())", "<frozen importlib._bootstrap>", "eval")
    app.run = eval(importing, {"asyncio": asyncio, "read": read})  # noqa: S307
    app.f()
    write(2)
    assert app.f() == "a\n2"


def test_a_pool_that_was_there_before_works_for_whoever_submits(cache: Client) -> None:
    with ThreadPoolExecutor(1) as pool:
        read = cache.cached(
            lambda a: pool.submit(Path(f"data/{a}1.c" + "sv"[:]).read_text).result(),
            untracked=["pool"],
        )
        pool.submit(int).result()
        before = read("a")
        write(2)
        assert read("a") != before


def test_an_async_function_is_watched_in_its_threads(served: ServedCluster) -> None:
    async def read(a: str) -> str:
        return await asyncio.to_thread(Path("data", a[::-1]).read_text)

    async def main() -> None:
        async with AsyncClient(served.address, timeout=30) as client:
            before = await client.cached(read)("vsc.1a")
            write(2)
            assert await client.cached(read)("vsc.1a") != before

    asyncio.run(main())


def test_a_caller_gets_the_inputs_of_an_inner_hit(project: Project, monkeypatch: Patch) -> None:
    inner = """
        @cache.cached
        def g():
            return Path("vsc.1a/atad"[::-1]).read_text(), os.getenv("x")
    """
    app = defined(project, "return g()", above=inner)
    app.g(), app.f()
    write(2)
    monkeypatch.setenv("x", "1")
    assert app.f.explain().changed == ("file data/a1.csv", "environment variable x")


def test_a_database_counts_with_its_log(project: Project) -> None:
    body = """
        time.sleep(0.02)  # the clock of the file system ticks meanwhile
        with contextlib.closing(sqlite3.connect("w")) as db:
            return db.execute("select * from t").fetchall()
    """
    app = defined(project, body)
    with closing(sqlite3.connect("w")) as writer:
        writer.executescript("pragma journal_mode=wal; create table t(a)")
        assert (app.f(), bool(app.f.explain())) == ([], True)
        writer.executescript("insert into t values (1)")
        assert app.f() == [(1,)]


def test_a_commit_to_the_log_during_the_run_leaves_no_result(project: Project) -> None:
    body = """
        with contextlib.closing(sqlite3.connect("w")) as db:
            rows = db.execute("select * from t").fetchall()
        meanwhile()
        return rows
    """
    app = defined(project, body, "untracked=['meanwhile']")
    with closing(sqlite3.connect("w")) as writer:
        writer.executescript("pragma journal_mode=wal; create table t(a)")
        app.meanwhile = lambda: (time.sleep(0.02), writer.executescript("insert into t values (1)"))
        assert (app.f(), app.f()) == ([], [(1,)])


@pytest.mark.parametrize(
    "path", ["Path(__file__).parent / 'data' / NAME", "os.path.abspath('data/a.txt')"]
)
def test_colleagues_share_results_as_far_as_their_files_are_equal(
    project: Project, monkeypatch: Patch, path: str
) -> None:
    program = """
        import os
        from pathlib import Path
        from caches import cache

        NAME = "a.txt"

        @cache.cached
        def f():
            return Path($path).read_text(), os.urandom(8)
    """
    found = []
    for text in "112":
        app = project.load(program, {"data/a.txt": text}, path=path)
        monkeypatch.chdir(project.checkout)
        found.append(app.f())
    assert (found[0], found[2][0]) == (found[1], "2")


def test_a_relative_path_that_was_made_absolute_follows_the_working_directory(
    project: Project, monkeypatch: Patch
) -> None:
    app = defined(project, "return Path('data/a1.csv').resolve().read_text()")
    app.f()
    monkeypatch.chdir(shutil.copytree("data", "../other/data").removesuffix("data"))
    assert app.f.explain()
    write(2)
    assert app.f() == "a\n2"


@pytest.mark.parametrize(
    "read", ["Path('data/a1.csv').read_text()", "polars.read_csv('data/a1.csv')"]
)
def test_no_result_is_stored_if_a_file_changes_during_the_run(project: Project, read: str) -> None:
    app = defined(project, f"{read}, meanwhile()", "untracked=['meanwhile']")
    app.meanwhile = lambda: (time.sleep(0.02), os.truncate("data/a1.csv", 1))
    app.f()
    assert app.f.explain().reason == "not stored"
    assert "data/a1.csv changed while the function was running" in app.f.explain().detail


@pytest.mark.parametrize(
    "body",
    [
        """
        Path("out.txt").write_text("1")
        return "out.txt"
        """,
        """
        if not os.path.exists("out.txt"):
            Path("out.txt").write_text("1")
        return Path("out.txt").read_text()
        """,
    ],
    ids=["its name is returned", "it is read again"],
)
def test_an_output_counts_if_a_hit_would_rely_on_it(project: Project, body: str) -> None:
    app = defined(project, body)
    app.f()
    assert app.f.explain()
    Path("out.txt").write_text("2")
    assert not app.f.explain()


@pytest.mark.slow_after_first
@pytest.mark.parametrize("pattern", ["a1.csv", "*.csv", "data/", "data/a*", "~/data"])
def test_untracked_leaves_a_file_out_until_it_is_taken_back(project: Project, pattern: str) -> None:
    body = "return Path('data/a1.csv').read_text()"
    defined(project, body).f()
    write(2)
    app = defined(project, body, f"untracked=[{pattern!r}]")
    assert (app.f(), app.f(2)) == ("a\n1", "a\n2")
    write(3)
    assert app.f(2) == "a\n2"
    assert defined(project, body).f.explain(2).changed == (f"option untracked {pattern}",)


def test_a_file_in_an_ignored_argument_is_no_input(cache: Client) -> None:
    read = cache.cached(ignore=["folder"])(lambda folder: Path(folder, "a1.csv").read_text())
    before = read("data")
    write(2)
    assert read("data") == before


@pytest.mark.slow
def test_a_large_result_is_checked_before_it_is_read(project: Project) -> None:
    app = defined(project, "return os.urandom(2**23) + Path('data/a1.csv').read_bytes()")
    app.f(), app.f()
    write(2)
    assert (app.f()[-1:], app.f()[-1:], len(app.RUNS)) == (b"2", b"2", 2)
    assert len(app.f.results()) == 1


def test_each_item_of_a_batch_has_its_own_files(project: Project) -> None:
    program = """
        import polars
        from pathlib import Path
        from caches import RUNS, cache

        def table(n):
            return polars.read_csv(f"data/a{n}.csv")

        @cache.batched
        def f(numbers):
            RUNS.extend(numbers)
            return [(table(n).item(), Path("data/a1.txt").read_text()) for n in numbers]
    """
    Path("data/a2.csv").write_text("a\n2")
    app = project.load(program)
    for name in ("a2.csv", "a1.txt"):
        app.f([1, 2])
        Path("data", name).write_text("a\n5")
    assert app.f([1, 2]) == [(1, "a\n5"), (5, "a\n5")]
    assert app.RUNS == [1, 2, 2, 1, 2]


def test_the_credentials_that_an_inner_call_loads_are_no_input(cache: Client) -> None:
    public, _ = zmq.auth.create_certificates(".", "client")
    load = cache.cached(lambda name: bool(zmq.auth.load_certificate(name[::-1])))
    load(public[::-1])
    os.remove(public)
    assert load.explain(public[::-1])


# --- the environment ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "read",
    [
        "os.getenv('app_model'.upper())",
        "'APP_MODEL' in os.environ and os.environ['APP_MODEL']",
        "dict(os.environ).get('APP_MODEL')",
        "[value for name, value in os.environ.items() if name.startswith('APP_')]",
        "os.path.expandvars('$APP_MODEL')",
        "in_thread(lambda: os.getenv('app_model'.upper()))",
        "list(os.environ) and os.getenv('ledom_ppa'[::-1].upper())",
        "[value for name, value in os.environ.items() if name.lower().startswith('app_')]",
    ],
)
def test_a_variable_counts_however_it_is_read(
    project: Project, monkeypatch: Patch, read: str
) -> None:
    app, found = defined(project, f"return repr({read})"), set()
    for value in ("", "small", "large"):
        found.update((app.f(), app.f()))
        monkeypatch.setenv("UNRELATED", value)
        assert app.f.explain()
        monkeypatch.setenv("APP_MODEL", value + "1")
    assert len(found) == len(app.RUNS) == 3


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("name", "old", "new", "is_hit"),
    [
        ("OPENAI_API_KEY", "a", "b", False),
        ("HF_TOKEN", "a", "b", False),
        ("SERVICE_KEY", "A1" * 10, "B2" * 10, False),
        ("DATABASE_URL", "pg://ann:a@host/db", "pg://ann:a@host/other", False),
        ("OPENAI_API_KEY", "", "b", False),
        ("SORT_KEY", "age", "name", False),
        ("MODEL_KEY", "meta-llama/Llama-3-8B", "meta-llama/Llama-3-70B", False),
        ("USE_AUTH", "0", "1", False),
        ("MAX_TOKENS", "1", "2", False),
        ("LEFT_OUT", "1", "2", True),
    ],
)
@pytest.mark.parametrize("read", ["os.environ[NAME]", "Path('.env').read_text()"])
def test_a_secret_counts_like_any_other_setting(
    project: Project, monkeypatch: Patch, read: str, name: str, old: str, new: str, is_hit: bool
) -> None:
    options = "untracked=['env:LEFT_OUT', '.env']" if name == "LEFT_OUT" else ""
    app = defined(project, f"return {read}", options, f"NAME = {name!r}")
    for value in (old, new):
        monkeypatch.setenv(name, value)
        Path(".env").write_text(f"{name}={value}")
        app.f()
    assert (len(app.RUNS) == 1) == is_hit


def test_a_field_of_a_settings_class_counts(project: Project, monkeypatch: Patch) -> None:
    read = "[dict(os.environ).get(name.upper()) for name in Settings.__annotations__]"
    app = defined(project, f"return {read}", above="class Settings: rate: int")
    app.f()
    monkeypatch.setenv("RATE", "2")
    assert app.f() == ["2"]


def test_the_place_for_temporary_files_does_not_count(project: Project, monkeypatch: Patch) -> None:
    app = defined(project, "return bool(tempfile.gettempdir())")
    monkeypatch.setattr("tempfile.tempdir", None)
    app.f()
    monkeypatch.setenv("TMPDIR", os.getcwd())
    assert app.f.explain()


def test_a_variable_that_the_function_sets_does_not_make_it_miss(
    project: Project, monkeypatch: Patch
) -> None:
    body = """
        os.environ["MODE"] = "fast"
        return os.getenv("MODE")
    """
    monkeypatch.setenv("MODE", "slow")
    app = defined(project, body)
    app.f(), app.f()
    monkeypatch.setenv("MODE", "slow")
    assert (app.f(), len(app.RUNS)) == ("fast", 1)


def test_what_a_memo_has_read_counts_for_later_calls(project: Project, caplog: Log) -> None:
    memo = """
        @functools.cache
        def load():
            return Path("data/a1.csv").read_text()
    """
    app = defined(project, "return load()", above=memo)
    app.f(1), app.f(2)
    write(2)
    assert (bool(app.f.explain(2)), caplog.messages) == (False, [])
    app.f(2)
    assert "load.cache_clear()" in caplog.text


# --- warnings -------------------------------------------------------------------------------------


def test_a_method_of_an_own_generator_is_no_draw_from_the_global_one(
    project: Project, caplog: Log
) -> None:
    defined(project, "return choice([1, 2])", above="choice = random.Random(0).choice").f()
    assert "(from random)" not in caplog.text


def test_untracked_silences_the_warning_of_a_stored_result(project: Project, caplog: Log) -> None:
    before = defined(project, "return random.random()").f()
    caplog.clear()
    assert defined(project, "return random.random()", "untracked=['seed:random']").f() == before
    assert not caplog.messages


# --- the program ----------------------------------------------------------------------------------

ENDING = """
import os, tiercluster
from tiercluster.memoize.inputs import patches, watching
class ExcludeAll:
    def excludes_path(self, path): return True
    def excludes_variable(self, name): return True
class Late:
    def __del__(self, environ=os.environ, write=os.write, id=id, iter=iter):
        id(self), iter(environ), environ["HOME"]
        write(1, b"ended")
os.late = Late()
os.late.run = patches.running(watching.Watch(ExcludeAll()), None)
next(os.late.run)
import ctypes
ctypes.pythonapi.Py_IncRef(ctypes.py_object(os.late.run))  # it never ends, as in a daemon thread
"""


@pytest.mark.slow
def test_objects_can_be_finalized_after_our_modules() -> None:
    command = [sys.executable, "-c", ENDING]
    ended = subprocess.run(command, capture_output=True, text=True, check=True)
    assert (ended.stdout, ended.stderr) == ("ended", "")


# --- limits and forms -----------------------------------------------------------------------------


def test_too_many_files_to_watch_are_reported(
    project: Project, monkeypatch: Patch, caplog: Log
) -> None:
    monkeypatch.setattr(watching, "MAX_WATCHED", 1)
    defined(project, "return [path.read_text() for path in DATA.glob('a*')]").f()
    assert "files, too many to check" in caplog.text


def test_a_trace_that_is_too_large_is_not_stored(project: Project, monkeypatch: Patch) -> None:
    monkeypatch.setattr(traces, "MAX_TRACE_BYTES", 1)
    app = defined(project, "return os.getenv('A')")
    app.f()
    assert "too long" in app.f.explain().detail


def test_large_files_that_were_only_maybe_read_are_not_hashed(
    project: Project, monkeypatch: Patch
) -> None:
    monkeypatch.setattr(file_rules, "MAX_HASHED_BYTES", 1)
    app = defined(project, "return polars.read_parquet('data/parts').item()")
    time.sleep(2 * TICK_NS / 1e9)  # a file that has only just been written is always hashed
    app.f()
    os.utime("data/parts/0.parquet", (1, 1))
    assert app.f.explain().changed == ("size or change time of the file data/parts/0.parquet",)


def test_the_arguments_choose_among_the_many_files_of_a_helper(project: Project) -> None:
    for n in range(2, MAX_GUESSED + 2):
        Path(f"data/a{n}.csv").touch()
    app = defined(project, "return in_helper(n).item()")
    app.f()
    Path("data/a2.csv").write_text("a")
    assert app.f.explain()
    write(2)
    assert app.f() == 2


def many_tables(count: int) -> list[Path]:
    paths = [Path(f"data/{n}.csv") for n in range(count)]
    for path in paths:
        path.write_text("a\n1")
    return paths


@pytest.mark.parametrize("read", ["Path(f'data/{n + 1}.csv').read_text()", "table(n)"])
def test_a_miss_does_not_look_at_each_file_of_a_large_directory(
    project: Project, monkeypatch: Patch, read: str
) -> None:
    monkeypatch.setattr(named_files, "MAX_GUESSED", 2)
    paths = many_tables(40)
    helper = "def table(n): return polars.read_csv(f'data/{n}.csv').item()"
    app = defined(project, f"return json.load and {read}", above=helper)
    with mock.patch("os.path.isfile", wraps=os.path.isfile) as is_file:
        app.f()
    assert is_file.call_count < len(paths) / 2


@pytest.mark.parametrize("opened", ["'data/a1.csv'", "hidden()", "below()"])
def test_all_of_many_files_count_unless_python_has_opened_the_one_that_was_meant(
    project: Project, monkeypatch: Patch, opened: str
) -> None:
    helpers = """
        hidden = lambda: "data/.b.csv!"[:-1]
        below = lambda: "data/parts/b.csv!"[:-1]
    """
    monkeypatch.setattr(named_files, "MAX_GUESSED", 2)
    paths = many_tables(6)
    Path("data/.b.csv").touch()
    Path("data/parts/b.csv").touch()
    body = f"return Path({opened}).read_text(), polars.read_csv(f'data/{{n + 1}}.csv').item()"
    app = defined(project, body, above=helpers)
    for path in paths:
        app.f()
        path.write_text("a\n2")
        assert app.f.explain().changed == (f"file {path}",)


def test_real_paths_are_those_of_the_standard_library(home: Path) -> None:
    Path("latest").symlink_to("data/parts")
    Path("data/link").symlink_to("a1.csv")
    paths = ["", "/", "latest/", "latest/../link", "latest/./0.parquet", f"{home}//latest/no/file"]
    real = files.RealPaths()
    assert [real[path] for path in paths] == list(map(os.path.realpath, paths))
    assert real["no/" * 1000 + "file"] == f"{home}/{'no/' * 1000}file"


def test_the_search_for_names_in_a_value_is_limited() -> None:
    assert len(strings_in(["a.csv"] * 2 * MAX_SEARCHED)) == MAX_SEARCHED - 1


def forged_traces() -> Iterator[bytes]:
    yield b"no trace"
    yield traces.Trace((traces.Input(traces.Kind.FILE, traces.Root.HOME, b"\0"),)).pack()[:-9]
    for kind in traces.Kind:
        yield traces.Trace((traces.Input(kind, traces.Root.HOME, b"\0\xff", b"\0["),)).pack()


@pytest.mark.slow
def test_a_forged_trace_is_a_miss(cache: Client, monkeypatch: Patch) -> None:
    for at, data in enumerate(forged_traces()):
        draw = cache.cached(lambda n: os.urandom(8))
        with monkeypatch.context() as patch:
            patch.setattr(traces.Trace, "pack", lambda _, data=data: data)
            patch.setattr(runs, "_pack_with_cache", traces.Trace.pack)
            before = draw(at)
        assert (bool(draw.explain(at)), draw(at) == before) == (False, False)


@pytest.mark.parametrize("flags", [RAW, MANIFEST])
def test_the_head_of_an_entry_has_no_trace(flags: int) -> None:
    metadata = Metadata(((b"t" * 16, b"k" * 8),), 1.0, trace=b"trace" * 1000)
    head = head_of(entry := in_envelope(b"value", flags, metadata), ENVELOPE)
    assert unseal(entry) == (metadata, b"value", flags)
    assert unseal(head)[:2] == (
        metadata._replace(trace=b""),
        b"value" if flags == MANIFEST else b"",
    )
    assert head_of(head, ENVELOPE) == head
