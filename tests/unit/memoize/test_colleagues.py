"""Scripts and notebooks share results across checkouts, and keep them through housekeeping."""

from __future__ import annotations

import os
import pickle
import runpy
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cloudpickle
import pytest
from click.testing import CliRunner

from tests.harness.projects import Project
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client
from tiercluster.cli.main import cli
from tiercluster.client.setup import api_of, runner_of
from tiercluster.memoize.calls import single_flight
from tiercluster.memoize.calls.variants import MAX_VARIANTS
from tiercluster.memoize.catalog import versions
from tiercluster.memoize.catalog.pruning import Pruning
from tiercluster.memoize.code.origins import portable
from tiercluster.memoize.code.projects import home_at

Patch = pytest.MonkeyPatch
Run = Callable[[Path], dict[str, Any]]
NAMED = {"pyproject.toml": '[project]\nname = "shop"\n'}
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


def write(folder: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def origin(url: str) -> dict[str, str]:
    return {".git/config": f'[core]\n\tbare = false\n[remote "origin"]\n\turl = {url}\n'}


@pytest.fixture
def run(cache: Client) -> Run:
    return lambda script: runpy.run_path(str(script), {"cache": cache}, "__main__")


# --- the location of a script ---------------------------------------------------------------------


@pytest.mark.parametrize(
    ("script", "text"),
    [("train.py", BY_GLOBAL), ("jobs/train.py", TRAIN.format(read='Path("data.csv").read_text()'))],
    ids=["at the top", "in a folder"],
)
def test_housekeeping_keeps_the_results(
    script: str, text: str, run: Run, tmp_path: Path, monkeypatch: Patch
) -> None:
    folder = write(tmp_path / "draft", {script: text, "data.csv": "1"})
    monkeypatch.chdir(folder)
    run(folder / script)
    for files in ({".git/index": ""}, origin("git@host:study"), NAMED):
        home_at.cache_clear()
        assert run(write(folder, files) / script)["hit"]
    assert run(folder.rename(tmp_path / "final") / script)["hit"]


@pytest.mark.parametrize("project", [{}, NAMED], ids=["alone", "in one project"])
@pytest.mark.parametrize(
    ("options", "read"),
    [
        ("", "HERE.name"),
        ("", "os.path.basename(os.getcwd())"),
        ("", 'Path(__file__).with_name("data.csv").read_text()'),
        ("", 'DB.execute("SELECT * FROM t").fetchone()[0]'),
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
    text = TRAIN.format(read="len(FILES)").replace(
        "@dataclass", "from tiercluster import constant\nFILES = constant([NAME])\n@dataclass"
    )
    scripts = [write(tmp_path / home, {"train.py": text}) / "train.py" for home in ("ada", "bob")]
    assert [run(script)["hit"] for script in scripts] == [False, True]


@pytest.mark.parametrize(
    ("options", "read"),
    [("", "sys.maxsize, os.name"), ("", "platform.system()"), ("ignore=['verbose']", "1")],
)
def test_the_location_does_not_count_without_need(
    options: str, read: str, run: Run, tmp_path: Path
) -> None:
    text = f"""
import os, platform, sys
@cache.cached({options})
def load(verbose=False): return {read}
"""
    write(tmp_path, {"study/train.py": text, "app/train.py": text})
    run(tmp_path / "study/train.py")["load"]()
    assert run(tmp_path / "app/train.py")["load"].explain()


def test_a_detour_to_the_checkout_does_not_count_unless_it_follows_a_link(tmp_path: Path) -> None:
    write(tmp_path, {"books/old/a": ""})
    (tmp_path / "link").symlink_to(tmp_path / "books/old")

    def is_direct(way: str, checkout: str = f"{tmp_path}/") -> bool:
        return portable(f"{tmp_path}/{way}/a", checkout) == portable(f"{checkout}a", checkout)

    assert [*map(is_direct, ("books/..", "books/old/../..", "link/.."))] == [True, True, False]
    assert is_direct("books/../lib", f"{tmp_path}/lib/")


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
        home = home_at(str(script), str(script.parent))
    assert home.checkout == f"{tmp_path if owns_script else script.parent}/"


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
    assert [one["hit"] for one in found] == [False, False, True, True]


def scripts_with(data: str, tmp_path: Path) -> list[Path]:
    """One checkout for each character, whose file shows only in the trace."""
    text = TRAIN.format(read='Path(__file__).with_name("data.csv").read_text()')
    files = NAMED | {"train.py": text}
    return [
        write(tmp_path / str(at), files | {"data.csv": one}) / "train.py"
        for at, one in enumerate(data)
    ]


def test_colleagues_whose_files_differ_keep_their_results_and_share_equal_ones(
    run: Run, tmp_path: Path
) -> None:
    ada, bob, eve = scripts_with("122", tmp_path)
    found = [run(one) for one in (ada, bob, ada, bob, eve)]
    assert [one["hit"] for one in found] == [False, False, True, True, True]
    assert [one["result"] for one in found] == list("12122")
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


def test_a_notebook_is_known_by_the_name_of_its_directory(
    cache: Client, tmp_path: Path, monkeypatch: Patch
) -> None:
    def hits_in(folder: str) -> bool:
        write(tmp_path / folder.partition("/")[0], NAMED)
        monkeypatch.chdir(write(tmp_path / folder, {"notes.ipynb": ""}))
        cells = {"__name__": "__main__", "cache": cache}
        exec("@cache.cached\ndef f(): return 1\nhit = bool(f.explain())\nf()", cells)  # noqa: S102
        return bool(cells["hit"])

    assert [*map(hits_in, ("ada/books", "bob/books", "bob/other"))] == [False, True, False]


def test_a_worker_without_the_checkout_derives_the_same_key(run: Run, tmp_path: Path) -> None:
    text = BY_GLOBAL.replace("Config(2026)", "1").replace('"data.csv").read_text()', '"a").name')
    load = run(write(tmp_path / "ada", NAMED | {"train.py": text}) / "train.py")["load"]
    key, sent = load.key_for(1), cloudpickle.dumps(load)
    shutil.rmtree(tmp_path / "ada")
    home_at.cache_clear()
    assert pickle.loads(sent).key_for(1) == key


@pytest.mark.parametrize("cache", ["local"], indirect=True)
@pytest.mark.parametrize("verb", ["clear", "invalidate", "refresh", "prune"])
def test_a_script_leaves_the_results_of_its_namesake_in_another_folder(
    verb: str, run: Run, tmp_path: Path
) -> None:
    def load(folder: str, body: str, year: int = 1) -> Any:
        text = f"YEAR = {year}\n@cache.cached\ndef load(): return {body}\nload()"
        return run(write(tmp_path / folder, {"main.py": text}) / "main.py")["load"]

    other, moved, earlier = load("shop", "1"), load("draft", "2"), load("study", "3")
    copy, own = load("copy", "YEAR", year=2), load("study", "YEAR")
    shutil.rmtree(tmp_path / "draft")
    getattr(own, verb)()
    assert [bool(one.explain()) for one in (other, moved, earlier)] == [True, False, False]
    assert other.key_for() in [result.key for result in other.results()]
    assert bool(own.explain()) == (verb in ("refresh", "prune"))
    assert bool(copy.explain()) == (verb == "prune"), "a change of YEAR must find no old result"


@pytest.mark.parametrize("cache", ["local"], indirect=True)
def test_the_last_version_of_each_namesake_outlasts_a_prune_of_all(
    cache: Client, run: Run, tmp_path: Path
) -> None:
    loads = []
    for number, folder in enumerate(("shop", "shop", "study")):
        text = f"@cache.cached\ndef load(): return {number}\nload()"
        loads.append(run(write(tmp_path / folder, {"main.py": text}) / "main.py")["load"])
    prefix = loads[0].key_for().partition("{")[0]
    runner_of(cache)(Pruning(api_of(cache), prefix).run(0, is_dry=False))
    assert [bool(load.explain()) for load in loads] == [False, True, True]


def prune(served: ServedCluster, cache: Client) -> str:
    words = ["functions", "--prune", "--cluster", served.address, "--namespace", cache.namespace]
    return CliRunner().invoke(cli, [*words, "--older-than", "0"]).output.split()[-1]


@pytest.mark.slow
def test_scripts_of_other_names_neither_share_nor_prune_their_results(
    run: Run, served: ServedCluster, cache: Client, tmp_path: Path
) -> None:
    found = []
    for name, text in (
        ("a", BY_GLOBAL),
        ("b", BY_GLOBAL),
        ("c", BY_GLOBAL.replace("()\n", "()*2\n")),
    ):
        files = {f"{name}.py": text, "data.csv": "1"}
        found.append(run(write(tmp_path / name / "project", files) / f"{name}.py"))
    assert [one["hit"] for one in found] == [False] * 3
    assert [prune(served, cache), found[-1]["load"].prune(older_than=0)] == ["0", 0]


@pytest.mark.slow
def test_another_python_is_named_as_the_reason_for_a_miss_and_keeps_its_results(
    project: Project, served: ServedCluster, cache: Client, monkeypatch: Patch
) -> None:
    def load(python: str, factor: int) -> Any:
        monkeypatch.setattr(versions, "PYTHON", python)
        return project.load(f"from caches import *\n@cache.cached\ndef f(x): return x * {factor}").f

    load("0311", 1)(1)
    load("0311", 2)(1)
    f = load("0313", 3)
    assert f.explain(1).changed == ("the version of Python (from 3.11 to 3.13)",)
    f(1)
    assert load("0311", 4).explain(1).changed == ("function app.f",)
    assert [one.is_current for one in f.results()] == [True, True, False]
    assert [f.prune(older_than=0), prune(served, cache), prune(served, cache)] == [0, "1", "0"]
    assert load("0311", 2).explain(1)
    assert load("0313", 3).explain(1)
