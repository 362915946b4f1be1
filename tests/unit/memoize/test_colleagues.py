"""Scripts and notebooks share results across checkouts, but not across projects or Pythons."""

from __future__ import annotations

import os
import pickle
import runpy
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cloudpickle
import pytest
from click.testing import CliRunner

from tests.harness.projects import Project, fill
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client
from tiercluster.cli.main import cli
from tiercluster.client.setup import api_of, runner_of
from tiercluster.errors import Unavailable
from tiercluster.memoize.calls import former_names, single_flight
from tiercluster.memoize.calls.variants import MAX_VARIANTS
from tiercluster.memoize.catalog import versions
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.catalog.clearing import clear_results
from tiercluster.memoize.code.origins import portable_path
from tiercluster.memoize.code.projects import home_at

from .folders import NAMED, write

Patch = pytest.MonkeyPatch
Run = Callable[[Path], dict[str, Any]]
TRAIN = """
import os
from dataclasses import dataclass
from pathlib import Path
HERE = Path(__file__).parent
NAME = os.path.join(os.path.dirname(__file__), "data.csv")
@dataclass
class Config:
    year: int
@cache.cached
def load(config):
    return {read}
hit = bool(load.explain(Config(2026)))
result = load(Config(2026))
"""
BY_GLOBAL = TRAIN.format(read='(HERE / "data.csv").read_text()')


def origin(url: str) -> dict[str, str]:
    return {".git/config": f'[core]\n\tbare = false\n[remote "origin"]\n\turl = {url}\n'}


def name_in(folder: Path) -> str:
    return home_at(str(folder / "jobs/train.py")).name


@pytest.fixture
def run(cache: Client) -> Run:
    return lambda script: runpy.run_path(str(script), {"cache": cache}, "__main__")


# --- the name of a project ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("files", "name"),
    [
        (NAMED, "shop"),
        (NAMED | origin("git@host:team/other.git"), "shop"),
        ({"pyproject.toml": '[tool.poetry]\nname = "shop"\n'}, "shop"),
        (origin("git@host:shop.git"), "shop"),
        (origin("https://me:secret@host/fork/Shop/"), "shop"),
        (origin("/srv/shop.git") | {"jobs/pyproject.toml": "[tool.ruff]\n"}, "shop"),
        ({"pyproject.toml": "[not toml"}, "folder"),
        ({"pyproject.toml": "project = 1"}, "folder"),
        ({"setup.py": ""}, "folder"),
    ],
)
def test_a_script_is_known_by_its_project_and_its_path_there(
    files: dict[str, str], name: str, tmp_path: Path
) -> None:
    assert name_in(write(tmp_path / "folder", files)) == f"{name}/jobs/train.py"


def test_a_script_outside_any_project_is_known_by_its_whole_path(tmp_path: Path) -> None:
    assert home_at(f"{tmp_path}/train.py")[:2] == (f"{tmp_path}/train.py", "")


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_a_repository_without_an_origin_has_one_name_in_its_clones_worktrees_and_copies(
    tmp_path: Path,
) -> None:
    def git(words: str) -> None:
        user = "-c user.name=a -c user.email=a@b -c commit.gpgsign=false"
        subprocess.run(f"git {user} {words}".split(), cwd=tmp_path, check=True)

    for place in ("a", "b"):
        git(f"init -q {place}/shop")
        git(f"-C {place}/shop commit -q --allow-empty -m {place}")
    git("clone -q a/shop clone")
    git("clone -q -o upstream clone second")
    git("-C a/shop commit -q --allow-empty -m later")
    git("-C a/shop worktree add -q ../../tree")
    shutil.copytree(tmp_path / "a/shop", tmp_path / "copy")
    (name,) = {
        name_in(tmp_path / folder) for folder in ("a/shop", "clone", "second", "tree", "copy")
    }
    assert name != name_in(tmp_path / "b/shop")


def test_no_program_is_run_to_name_a_repository(tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.delattr(subprocess, "Popen")
    log = f"{'0' * 40} {'1' * 40} Ada <a@b> 1 +0000\tcommit (initial): a\n"
    assert name_in(write(tmp_path, {".git/logs/HEAD": log})) == "111111111111/jobs/train.py"


def test_repositories_without_a_log_are_not_known_by_their_folders_name(tmp_path: Path) -> None:
    folders = [write(tmp_path / user / "shop", {".git/packed-refs": user}) for user in "ab"]
    assert name_in(folders[0]) != name_in(folders[1])


@pytest.mark.parametrize("files", [NAMED, origin("git@host:shop.git")])
@pytest.mark.parametrize("owns_script", [False, True])
def test_a_project_of_another_user_counts_only_for_their_scripts(
    files: dict[str, str], owns_script: bool, tmp_path: Path, monkeypatch: Patch
) -> None:
    script = write(tmp_path, files | {"jobs/train.py": ""}) / "jobs/train.py"
    lstat = os.lstat

    def of_stranger(path: str) -> os.stat_result:
        status = lstat(path)
        if Path(path) == script and not owns_script:
            return status
        return os.stat_result((*status[:4], status.st_uid + 1, status.st_gid + 1, *status[6:]))

    with monkeypatch.context() as patch:
        patch.setattr(os, "lstat", of_stranger)
        name = name_in(tmp_path)
    assert name == ("shop/jobs/train.py" if owns_script else str(script))


# --- housekeeping ---------------------------------------------------------------------------------

JOB = """
from pathlib import Path
from uuid import uuid4
ROOT = Path(__file__).parent.parent
@cache.{decorator}
def draw(items):
    return [(ROOT / "data.csv").read_text() + uuid4().hex for _ in items]
"""
CHORES = (
    {".git/HEAD": ""},
    {".git/index": ""},
    {".git/logs/HEAD": "000 111 Ada"},
    origin("git@host:sales"),
    NAMED,
)
After = Callable[..., Any]
in_both_stores = pytest.mark.parametrize("cache", ["cluster", "local"], indirect=True)


@pytest.fixture(params=["cached", "batched"])
def after(request: pytest.FixtureRequest, cache: Client, tmp_path: Path) -> After:
    """Write files into a project, and return its script's function as a new process has it."""

    def define(files: dict[str, str], folder: str = "study", cache: Client = cache) -> Any:
        home_at.cache_clear()
        former_names.possible_former_names.cache_clear()
        job = {"jobs/job.py": JOB.format(decorator=request.param), "data.csv": "1"}
        script = write(tmp_path / folder, job | files) / "jobs/job.py"
        return runpy.run_path(str(script), {"cache": cache}, "__main__")["draw"]

    return define


@pytest.mark.slow_after_first
@in_both_stores
def test_housekeeping_keeps_the_results(after: After, monkeypatch: Patch) -> None:
    drawn = [after(files)([n]) for n, files in enumerate(({}, *CHORES))]
    monkeypatch.setenv("TIERCLUSTER_CACHED", "only")
    draw = after({})
    assert [draw([n]) for n in range(len(drawn))] == drawn
    assert draw.explain([0])
    assert len(draw.results()) == len(drawn)
    assert not after({"data.csv": "2"}).explain([0])


@pytest.mark.slow_after_first
@in_both_stores
@pytest.mark.parametrize("verb", ["clear", "invalidate", "refresh", "switch"])
def test_deletions_reach_results_from_before_housekeeping(
    verb: str, after: After, monkeypatch: Patch
) -> None:
    before = after({})
    before([1])
    draw = after(NAMED)
    if verb == "clear":
        draw.clear()
    elif verb == "switch":
        monkeypatch.setenv("TIERCLUSTER_CACHED", "refresh")
        draw([1])
    else:
        assert getattr(draw, verb)([1])
    assert not before.results()


def test_another_checkout_shares_and_invalidates_after_housekeeping(after: After) -> None:
    old = after({})([1])
    assert after(NAMED)([2]) == after(NAMED, "clone")([2])
    after({}, "clone").invalidate([1])
    assert after({})([1]) != old


def test_another_project_at_the_same_path_gets_its_own_results(after: After) -> None:
    assert after(origin("git@host:north"))([1]) != after(origin("git@host:south"))([1])


def test_a_renamed_copy_leaves_the_results_of_its_template(after: After) -> None:
    theirs = after(origin("git@host:template"), "template")([1])
    after(origin("git@host:template"))([2])
    assert after(NAMED)([1]) != theirs
    after({}).clear()
    assert after({}, "template")([1]) == theirs


@pytest.mark.slow_after_first
@in_both_stores
@pytest.mark.parametrize("verb", ["clear", "invalidate", "command"])
def test_a_running_process_notices_the_deletions_of_another_checkout(
    verb: str, after: After, cache: Client
) -> None:
    old = after({})([1])
    draw = after(NAMED)
    assert draw([1]) == old
    theirs = after(NAMED, "clone")
    if verb == "clear":
        theirs.clear()
    elif verb == "invalidate":
        theirs.invalidate([1])
    else:
        theirs([2])
        prefix = theirs.results()[0].key.partition("{")[0]
        runner_of(cache)(clear_results(Catalog(api_of(cache), prefix)))
    assert draw([1]) != old


def test_an_invalidation_counts_for_a_checkout_that_gets_the_name_later(after: After) -> None:
    old = after({})([1])
    after(NAMED, "clone").invalidate([1])
    after({})([2])
    assert after(NAMED)([1]) != old


def test_own_deletions_and_the_misses_of_others_keep_earlier_results(after: After) -> None:
    draw = after({})
    draw([1])
    draw.clear()
    old = draw([1])
    after(NAMED).invalidate([2])
    after(NAMED, "clone")([3])
    assert after({})([1]) == old


def test_the_same_path_on_another_machine_is_another_copy(after: After, monkeypatch: Patch) -> None:
    theirs = after({})([1])
    monkeypatch.setattr(former_names, "host_name", lambda: "another")
    assert after(NAMED)([1]) != theirs


def test_only_the_first_miss_looks_for_earlier_names(after: After, monkeypatch: Patch) -> None:
    draw = after(NAMED)
    draw([1])
    monkeypatch.setattr(former_names, "read_entries", lambda *_: pytest.fail("a further request"))
    assert draw([2]) == after({})([2])


def test_an_invalidation_that_cannot_learn_the_earlier_names_ends_their_use(
    after: After, served: ServedCluster, monkeypatch: Patch
) -> None:
    def fail(*arguments: object) -> None:
        raise Unavailable("an outage")

    with Client(served.address, timeout=60, on_error="miss") as cache:
        old = after({}, cache=cache)([1])
        draw = after(NAMED, cache=cache)
        assert draw([1]) == old
        with monkeypatch.context() as patch:
            patch.setattr(former_names, "read_entries", fail)
            draw.invalidate([1])
        assert draw([1]) != old


# --- results --------------------------------------------------------------------------------------


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("read", "data"),
    [
        ('(HERE / "data.csv").read_text()', "link/jobs/data.csv"),
        ("Path(NAME).read_text()", "link/jobs/data.csv"),
        ('(Path(__file__).resolve().parents[1] / "data.csv").read_text()', "link/data.csv"),
        ('(Path(__file__).resolve().parents[2] / "data.csv").read_text()', "data.csv"),
        ('(HERE.parent.parent / "data.csv").read_text()', "data.csv"),
    ],
)
def test_another_checkout_hits_unless_its_data_differs(
    read: str, data: str, run: Run, tmp_path: Path
) -> None:
    def run_in(home: str, text: str) -> tuple[bool, str]:
        project = write(tmp_path / home / home, NAMED | {"jobs/train.py": TRAIN.format(read=read)})
        (tmp_path / home / "link").symlink_to(project)
        write(tmp_path / home, {data: text})
        found = run(tmp_path / home / "link/jobs/train.py")
        return found["hit"], found["result"]

    assert run_in("ada", "1") == (False, "1")
    assert run_in("bob", "1") == (True, "1")
    assert run_in("eve", "2") == (False, "2")


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "read",
    [
        'sorted(HERE.glob("*.csv"))',
        "{NAME: 1}",
        "HERE",
        'f"sqlite:///{NAME}"',
        '[{"id": at, "path": NAME} for at in range(20_000)]',
        '__import__("numpy").array([NAME])',
        '__import__("pandas").DataFrame({"id": range(50_000), "path": NAME})',
    ],
)
def test_a_result_that_holds_a_path_in_its_checkout_is_no_hit_in_another(
    read: str, run: Run, tmp_path: Path
) -> None:
    for name in ("numpy", "pandas"):
        pytest.importorskip(name if name in read else "os")
    files = NAMED | {"train.py": TRAIN.format(read=read), "data.csv": "1"}
    homes = ("ada", "bob", "ada", "bob")
    scripts = {home: write(tmp_path / home, files) / "train.py" for home in homes}
    found = [run(scripts[home]) for home in homes]
    assert [outcome["hit"] for outcome in found] == [False, False, True, True]


def scripts_with(data: str, tmp_path: Path) -> list[Path]:
    """One checkout for each character, whose file shows only in the trace."""
    text = TRAIN.format(read='Path(__file__).with_name("data.csv").read_text()')
    files = NAMED | {"train.py": text}
    return [
        write(tmp_path / str(at), files | {"data.csv": rows}) / "train.py"
        for at, rows in enumerate(data)
    ]


def test_colleagues_whose_files_differ_keep_their_results_and_share_equal_ones(
    run: Run, tmp_path: Path
) -> None:
    ada, bob, eve = scripts_with("122", tmp_path)
    found = [run(script) for script in (ada, bob, ada, bob, eve)]
    assert [outcome["hit"] for outcome in found] == [False, False, True, True, True]
    assert [outcome["result"] for outcome in found] == list("12122")
    write(bob.parent, {"data.csv": "3"})
    assert len(run(bob)["load"].results()) == 3
    load, config = found[0]["load"], found[0]["Config"](2026)
    assert load.invalidate(config)
    assert not run(bob)["hit"]


def test_callers_in_several_places_compute_once_after_their_file_has_changed(
    run: Run, tmp_path: Path, monkeypatch: Patch
) -> None:
    scripts = scripts_with("11", tmp_path)
    for script in scripts:
        script.write_text(script.read_text().replace("@cache.cached", "@cache.cached(lock=True)"))
    found = [run(script) for script in scripts]
    locks, name_of = set[bytes](), single_flight.lock_name
    monkeypatch.setattr(
        single_flight, "lock_name", lambda *words: locks.add(name := name_of(*words)) or name
    )
    for data, first in ("2", 1), ("3", 0):
        for script in scripts:
            write(script.parent, {"data.csv": data})
        assert found[first]["load"](found[first]["Config"](2026)) == data
        assert run(scripts[1 - first])["hit"]
    assert len(locks) == 1


@pytest.mark.slow
def test_a_call_has_only_so_many_results_and_the_latest_is_among_them(
    run: Run, tmp_path: Path
) -> None:
    for script in scripts_with("abcdefg", tmp_path):
        assert not run(script)["hit"]
        assert (last := run(script))["hit"]
    assert len(last["load"].results()) == MAX_VARIANTS


def test_the_refresh_switch_leaves_no_older_result_in_another_slot(
    run: Run, tmp_path: Path, monkeypatch: Patch
) -> None:
    ada, bob = scripts_with("12", tmp_path)
    run(ada), run(bob)
    with monkeypatch.context() as patch:
        patch.setenv("TIERCLUSTER_CACHED", "refresh")
        load = run(bob)["load"]
    assert len(load.results()) == 1


@pytest.mark.parametrize("project", [{}, NAMED], ids=["alone", "in one project"])
@pytest.mark.parametrize(
    ("options", "read"),
    [
        ("", "HERE.name"),
        ("", "os.path.basename(os.getcwd())"),
        ("", 'Path(__file__).with_name("data.csv").read_text()'),
        ("hash_by={sqlite3.Connection: bool}", 'DB.execute("SELECT * FROM t").fetchone()[0]'),
        ("untracked=['DB']", 'DB.execute("SELECT * FROM t").fetchone()[0]'),
        ("ignore=['db']", 'db.execute("SELECT * FROM t").fetchone()[0]'),
        ("", 'subprocess.check_output("pwd", text=True)[-6:-1]'),
        ("", 'run("pwd", text=True, stdout=-1).stdout[-6:-1]'),
    ],
)
def test_copies_of_a_script_get_their_own_results(
    options: str, read: str, project: dict[str, str], run: Run, tmp_path: Path, monkeypatch: Patch
) -> None:
    text = f"""
import os, sqlite3, subprocess
from subprocess import run
from pathlib import Path
HERE = Path(__file__).parent
DB = sqlite3.connect(":memory:")
DB.execute("CREATE TABLE t AS SELECT ?", [HERE.name])
@cache.cached({options})
def load(db): return {read}
result = load({"DB" if "ignore" in options else None})
DB.close()
"""
    for name in ("north", "south"):
        folder = write(write(tmp_path, project) / name, {"train.py": text, "data.csv": name})
        monkeypatch.chdir(folder)
        assert run(folder / "train.py")["result"] == name


def test_colleagues_share_results_that_use_a_constant_with_a_path(run: Run, tmp_path: Path) -> None:
    program = """
        import os
        from tiercluster import constant

        FILES = constant([os.path.join(os.path.dirname(__file__), "data.csv")])

        @cache.cached
        def load():
            return len(FILES)

        hit = bool(load.explain())
        load()
    """
    files = NAMED | {"train.py": fill(program)}
    scripts = [write(tmp_path / home, files) / "train.py" for home in ("ada", "bob")]
    assert [run(script)["hit"] for script in scripts] == [False, True]


def test_a_detour_to_the_checkout_does_not_count_unless_it_follows_a_link(tmp_path: Path) -> None:
    write(tmp_path, {"books/old/a": ""})
    (tmp_path / "link").symlink_to(tmp_path / "books/old")

    def is_direct(way: str, checkout: str = f"{tmp_path}/") -> bool:
        return portable_path(f"{tmp_path}/{way}/a", checkout) == portable_path(
            f"{checkout}a", checkout
        )

    assert [*map(is_direct, ("books/..", "books/old/../..", "link/.."))] == [True, True, False]
    assert is_direct("books/../lib", f"{tmp_path}/lib/")


def test_any_number_of_experiment_folders_keep_their_results(run: Run, tmp_path: Path) -> None:
    scripts = [
        write(tmp_path / str(n), {"train.py": BY_GLOBAL, "data.csv": str(n)}) / "train.py"
        for n in range(MAX_VARIANTS + 1)
    ]
    assert not any(run(script)["hit"] for script in scripts)
    assert all(run(script)["hit"] for script in scripts)


def test_a_notebook_is_known_by_its_directory_in_the_project(
    cache: Client, tmp_path: Path, monkeypatch: Patch
) -> None:
    cell = """
        @cache.cached
        def f():
            return 1

        hit = bool(f.explain())
        f()
    """

    def hits_in(folder: str) -> bool:
        write(tmp_path / folder.partition("/")[0], NAMED)
        monkeypatch.chdir(write(tmp_path / folder, {"notes.ipynb": ""}))
        variables = {"__name__": "__main__", "cache": cache}
        exec(fill(cell), variables)  # noqa: S102
        return bool(variables["hit"])

    assert [*map(hits_in, ("ada/books", "bob/books", "bob/other"))] == [False, True, False]


def test_a_worker_without_the_checkout_derives_the_same_key(run: Run, tmp_path: Path) -> None:
    text = BY_GLOBAL.replace("Config(2026)", "1").replace('"data.csv").read_text()', '"a").name')
    load = run(write(tmp_path / "ada", NAMED | {"train.py": text}) / "train.py")["load"]
    key, sent = load.key_for(1), cloudpickle.dumps(load)
    shutil.rmtree(tmp_path / "ada")
    home_at.cache_clear()
    assert pickle.loads(sent).key_for(1) == key


def prune(served: ServedCluster, cache: Client) -> str:
    words = ["functions", "--prune", "--cluster", served.address, "--namespace", cache.namespace]
    return CliRunner().invoke(cli, [*words, "--older-than", "0"]).output.split()[-1]


@pytest.mark.slow
def test_two_projects_neither_share_nor_prune_the_results_of_their_scripts(
    run: Run, served: ServedCluster, cache: Client, tmp_path: Path
) -> None:
    found = []
    for name, text in (
        ("a", BY_GLOBAL),
        ("b", BY_GLOBAL),
        ("c", BY_GLOBAL.replace("()\n", "()*2\n")),
    ):
        files = origin(f"git@host:{name}") | {"train.py": text, "data.csv": "1"}
        found.append(run(write(tmp_path / name / "project", files) / "train.py"))
    assert [outcome["hit"] for outcome in found] == [False] * 3
    assert [prune(served, cache), found[-1]["load"].prune(older_than=0)] == ["0", 0]


@pytest.mark.slow
def test_another_python_is_named_as_the_reason_for_a_miss_and_keeps_its_results(
    project: Project, served: ServedCluster, cache: Client, monkeypatch: Patch
) -> None:
    program = """
        from caches import cache

        @cache.cached
        def f(x):
            return x * $factor
    """

    def load(python: str, factor: int) -> Any:
        monkeypatch.setattr(versions, "PYTHON", python)
        return project.load(program, factor=factor).f

    load("0311", 1)(1)
    load("0311", 2)(1)
    f = load("0313", 3)
    assert f.explain(1).changed == ("the version of Python (from 3.11 to 3.13)",)
    f(1)
    assert load("0311", 4).explain(1).changed == ("function app.f",)
    assert [result.is_current for result in f.results()] == [True, True, False]
    assert [f.prune(older_than=0), prune(served, cache), prune(served, cache)] == [0, "1", "0"]
    assert load("0311", 2).explain(1)
    assert load("0313", 3).explain(1)
