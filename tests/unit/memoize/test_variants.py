"""Branches, colleagues and imports keep each other's results."""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from threading import Semaphore
from types import SimpleNamespace
from typing import Any

import pytest

from tests.harness.memory_node import Memory
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.projects import Project
from tiercluster import Client, cached_refresh, export_archive, import_archive, local
from tiercluster.client.setup import api_of, runner_of
from tiercluster.memoize.calls import batches, flights, history, variants
from tiercluster.memoize.calls.batches import BatchedCalls, batch_caching
from tiercluster.memoize.catalog import catalog, pruning
from tiercluster.memoize.keys.trust import Trust
from tiercluster.operations.operations import Operation
from tiercluster.values.limits import MAX_VARIANTS

Patch = pytest.MonkeyPatch
APP = """
import os
from caches import cache
@cache.{}
def f(items):
    print(os.environ["BRANCH"], end="")
    return [os.environ["BRANCH"] for _ in items]
"""
DECORATORS = ["cached", "cached(lock=True)", "cached(600, stale=60, tags=['t'])", "batched"]


class Branches:
    """Calls a function whose result depends on a variable that only its trace shows."""

    def __init__(self, monkeypatch: Patch, capsys: pytest.CaptureFixture[str]) -> None:
        self._monkeypatch = monkeypatch
        self._capsys = capsys

    def computed(self, function: Any, names: str) -> str:
        """Call the function on each branch, and return the branches on which it has run."""
        for name in names:
            self._monkeypatch.setenv("BRANCH", name)
            assert function([1, 2]) == [name, name]
        return self._capsys.readouterr().out


@pytest.fixture
def branches(monkeypatch: Patch, capsys: pytest.CaptureFixture[str]) -> Branches:
    return Branches(monkeypatch, capsys)


@pytest.mark.parametrize("decorator", DECORATORS)
def test_the_latest_variants_stay(project: Project, branches: Branches, decorator: str) -> None:
    f = project.load(APP.format(decorator)).f
    assert branches.computed(f, "abab" + "cdef" * 2 + "a") == "abcdefa"
    assert project.load(APP.format(decorator)).f.explain([1, 2])


@pytest.mark.parametrize("decorator", ["cached", "batched"])
@pytest.mark.parametrize("way", ["invalidate", "refresh", "clear", "switch"])
def test_an_invalidation_reaches_all_variants(
    project: Project, branches: Branches, monkeypatch: Patch, decorator: str, way: str
) -> None:
    f = project.load(APP.format(decorator)).f
    branches.computed(f, "abc")
    with monkeypatch.context() as patch:
        if way == "switch":
            patch.setenv("TIERCLUSTER_CACHED", "refresh")
            f([1, 2])
        elif way == "clear":
            f.clear()
        else:
            getattr(f, way)([1, 2])
    assert branches.computed(f, "ba").removeprefix("c") == "ba"


def test_a_place_whose_input_keeps_changing_replaces_its_own_results(
    project: Project, branches: Branches, monkeypatch: Patch, tmp_path: Path
) -> None:
    f = project.load(APP.format("cached")).f
    branches.computed(f, "a")
    monkeypatch.chdir(tmp_path)
    assert branches.computed(f, "bcdefga") == "bcdefg"
    assert len(f.results()) == MAX_VARIANTS


@pytest.mark.slow
@pytest.mark.parametrize("decorator", ["cached", "batched"])
def test_an_import_adds_its_variants_once(
    project: Project, cache: Client, branches: Branches, tmp_path: Path, decorator: str
) -> None:
    f = project.load(APP.format(decorator)).f
    branches.computed(f, "ab")
    count = export_archive(cache, tmp_path / "a.zip").values
    f.clear()
    branches.computed(f, "c")
    assert [import_archive(cache, tmp_path / "a.zip").imported for _ in "12"] == [count, 0]
    assert branches.computed(project.load(APP.format(decorator)).f, "bac") == ""


class Model:
    """Only pickle can store this."""


def fit(items: list[int]) -> list[Model]:
    print("ran", end="")
    return [Model() for _ in items]


@pytest.mark.slow
@pytest.mark.parametrize("is_batched", [False, True])
def test_a_result_of_another_secret_stays_and_is_not_warned_of_again(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
    is_batched: bool,
) -> None:
    seen = []
    for secret in "abab":
        caplog.clear()
        with local(tmp_path, hmac_key=secret * 32) as cache:
            decorate: Any = cache.batched if is_batched else cache.cached(lock=True)
            decorate(fit)([1, 2])
        seen.append((capsys.readouterr().out, len(caplog.records)))
    assert seen == [("ran", 0), ("ran", 1), ("", 0), ("", 0)]


@pytest.mark.slow
def test_the_variants_of_a_batch_are_searched_in_bulk(
    memory: Memory, project: Project, monkeypatch: Patch
) -> None:
    # On a slow machine, a call would write more records and read the function's history again.
    monkeypatch.setattr(batches, "monotonic", partial(getattr, memory, "now"))
    monkeypatch.setattr(history, "RECHECK_S", inf)

    function = project.load(APP.replace("@cache.{}", "")).f
    count = variants.MAX_CALLS_PER_READ + 1
    calls = BatchedCalls(
        memory.api, function, batch_caching(None, count, progress=False, options={})
    )
    for name in "abb":
        monkeypatch.setenv("BRANCH", name)
        memory.steps.clear()
        assert memory.run(calls.call((range(count),), {})) == [name] * count
        assert sum(isinstance(step, Operation) for step in memory.steps) < count / 10


def test_custom_keys_that_differ_in_their_last_digit_are_no_variants(
    cache: Client, monkeypatch: Patch
) -> None:
    def wrap(number: int) -> tuple[int, Model]:
        return number, Model()

    monkeypatch.setattr(
        Trust, "find_objections", lambda _, call, *rest: [] if call.key == b"n:1" else ["x"]
    )
    f = cache.cached(key="n:{number}")(wrap)
    assert [f(number)[0] for number in (1, 2, 2, 3)] == [1, 2, 2, 3]


@pytest.mark.parametrize("decorator", ["cached", "batched"])
def test_pruning_goes_by_the_last_use_and_spares_the_code_that_was_used_last(
    project: Project, cache: Client, monkeypatch: Patch, decorator: str
) -> None:
    program = """
        from caches import cache

        @cache.$decorator
        def f(items):
            return ["$branch"]
    """

    def use(branch: str) -> Any:
        f = project.load(program, decorator=decorator, branch=branch).f
        f([1])
        cache.functions()  # which reports the hits
        return f

    def prune_after(periods: float) -> int:
        clock = SimpleNamespace(time=lambda: time.time() + periods * pruning.UNUSED_S)
        for module in (catalog, pruning):
            monkeypatch.setattr(module, "time", clock)
        prune = pruning.Pruning(api_of(cache), "app.f:").run(pruning.UNUSED_S, is_dry=False)
        return runner_of(cache)(prune)

    for branch in ("main", "release", "abandoned"):
        use(branch)
    assert prune_after(0.9) == 0
    use("release")
    main = use("main")
    assert [prune_after(1.1), prune_after(2), prune_after(3)] == [1, 1, 0]
    assert main.explain([1])


@pytest.mark.slow
def test_an_import_reports_a_result_for_which_no_variant_is_free(
    project: Project, cache: Client, branches: Branches, tmp_path: Path
) -> None:
    f = project.load(APP.format("cached")).f
    branches.computed(f, "a")
    export_archive(cache, tmp_path / "a.zip")
    branches.computed(f, "bcde")
    report = import_archive(cache, tmp_path / "a.zip")
    assert (report.present, report.no_room) == (0, 1)
    assert "import again" in report.reasons[0]


def test_a_small_file_keeps_its_variants(tmp_path: Path, monkeypatch: Patch) -> None:
    def read() -> bytes:
        return Random(os.environ["BRANCH"]).randbytes(2**18)

    with local(tmp_path / "cache") as cache:
        cached = cache.cached(persist=True)(read)
        for name in "ab":
            monkeypatch.setenv("BRANCH", name)
            cached()
        assert len(cached.results()) == 2


def fit_large() -> tuple[Model, bytes]:
    return Model(), Random(0).randbytes(2**22)


@pytest.mark.slow
def test_an_import_adds_its_result_beside_a_large_pickle_of_another_secret(tmp_path: Path) -> None:
    for secret in "ab":
        with local(tmp_path / secret, hmac_key=secret * 32) as cache:
            cache.cached(fit_large)()
            export_archive(cache, tmp_path / f"{secret}.zip")
    with local(tmp_path / "b", hmac_key="a" * 32) as cache:
        assert [import_archive(cache, tmp_path / "a.zip").imported for _ in "12"] == [1, 0]
        assert cache.cached(fit_large).explain()


@pytest.mark.parametrize("decorator", DECORATORS)
def test_a_variant_is_found_after_the_first_has_gone(
    project: Project, cache: Client, branches: Branches, decorator: str
) -> None:
    branches.computed(project.load(APP.format(decorator)).f, "ab")
    assert cache.delete_many([key for key in cache.scan() if key.endswith("0")])
    assert branches.computed(project.load(APP.format(decorator)).f, "b") == ""


WRITER = """
import os
from caches import cache
@cache.cached
def f(path):
    path.write_text("done")
    return os.environ["BRANCH"]
"""


def test_a_function_that_writes_a_file_of_its_key_keeps_other_variants(
    project: Project, monkeypatch: Patch, tmp_path: Path
) -> None:
    for name in "ab":
        monkeypatch.setenv("BRANCH", name)
        (tmp_path / "out.txt").unlink(missing_ok=True)
        f = project.load(WRITER).f
        f(tmp_path / "out.txt")
    assert len(f.results()) == 2


PAUSING = """
import os
from caches import cache
pause = int
@cache.{}(untracked=["pause"])
def f(items):
    pause()
    print(os.environ["BRANCH"], end="")
    return [os.environ["BRANCH"] for _ in items]
"""


@pytest.mark.slow_after_first
@pytest.mark.parametrize("decorator", ["cached", "batched"])
@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize("event", ["none", "failure", "invalidate", "refresh", "clear"])
def test_overlapping_runs_keep_their_results_unless_invalidated(
    project: Project, branches: Branches, monkeypatch: Patch, decorator: str, order: str, event: str
) -> None:
    def pause() -> None:
        gate = gates[name]
        begun.release()
        assert gate.acquire(timeout=WAIT_TIMEOUT_S)
        if (event, name) == ("failure", "a"):
            raise ZeroDivisionError

    monkeypatch.setattr(flights, "MAX_WAIT_S", 0)  # each thread stands for a process
    app = project.load(PAUSING.format(decorator))
    app.pause = pause
    begun = Semaphore(0)
    gates = {name: Semaphore(0) for name in "ab"}
    monkeypatch.setenv("BRANCH", "c")
    with ThreadPoolExecutor(2) as pool:
        runs = {}
        for name in "ab":
            runs[name] = pool.submit(app.f, [1, 2])
            assert begun.acquire(timeout=WAIT_TIMEOUT_S)
        app.pause = int
        if event == "clear":
            app.f.clear()
        elif event in ("invalidate", "refresh"):
            getattr(app.f, event)([1, 2])
        for name in order:
            monkeypatch.setenv("BRANCH", name)
            gates[name].release()
            assert isinstance(runs[name].exception(), ZeroDivisionError | None)
    branches.computed(app.f, "")
    later = project.load(PAUSING.format(decorator)).f
    assert branches.computed(later, "ba") == {"none": "", "failure": "a"}.get(event, "ba")


def test_a_refresh_deletes_an_older_run_that_has_moved_to_another_key(
    project: Project, monkeypatch: Patch, tmp_path: Path
) -> None:
    program = """
        import os
        from caches import cache

        @cache.cached(untracked=["pause"])
        def f(path):
            pause()
            path.write_text("done")
            return os.environ["BRANCH"]
    """

    def wait() -> None:
        begun.release()
        assert gate.acquire(timeout=WAIT_TIMEOUT_S)

    def let_finish() -> None:
        gate.release()
        older.result()

    monkeypatch.setenv("BRANCH", "a")
    app = project.load(program)
    begun = Semaphore(0)
    gate = Semaphore(0)
    app.pause = wait
    with ThreadPoolExecutor(1) as pool:
        older = pool.submit(app.f, tmp_path / "out.txt")
        assert begun.acquire(timeout=WAIT_TIMEOUT_S)
        app.pause = let_finish
        app.f.refresh(tmp_path / "out.txt")
    assert not app.f.results()


def test_an_older_writer_does_not_replace_the_result_of_the_refresh_switch(
    project: Project, tmp_path: Path
) -> None:
    program = """
        from caches import cache

        @cache.cached(ignore=["answer", "meanwhile"])
        def f(out, answer, meanwhile):
            out.write_text("1")
            meanwhile()
            return answer
    """

    def refresh() -> None:
        with cached_refresh():
            app.f(out, "new", int)

    app = project.load(program)
    out = tmp_path / "out.txt"
    app.f(out, "old", lambda: Context().run(refresh))
    assert app.f(out, "again", int) == "new"
