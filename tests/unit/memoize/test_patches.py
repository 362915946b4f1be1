"""The wrappers exist only while a miss runs, and get along with the patches of others."""

from __future__ import annotations

import asyncio
import inspect
import os
import pickle
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partialmethod, wraps
from itertools import count
from pathlib import Path
from types import FrameType
from typing import Any
from unittest import mock

import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.projects import Project
from tiercluster import Client
from tiercluster.memoize.inputs import patches
from tiercluster.memoize.inputs.active_watches import MAX_SPAWNERS, is_watched
from tiercluster.platforms.paths import NATIVE_TESTS

from .data_files import defined, home

__all__ = ["home"]  # a fixture

Log = pytest.LogCaptureFixture


def functions() -> list[int]:
    environ = type(os.environ)
    of_os = os.stat, os.lstat, os.access, environ.__getitem__, environ.__iter__
    return list(map(id, (*of_os, threading.Thread.start, ThreadPoolExecutor.submit)))


BARE = functions()


@pytest.fixture(autouse=True)
def nothing_stays_patched() -> Iterator[None]:
    yield
    assert functions() == BARE


@pytest.fixture
def run(cache: Client) -> Any:
    """Return a cached function that calls a job. Only its second argument is in the key."""
    return cache.cached(lambda job, number=0: job(), ignore=["job"])


def is_done() -> bool:
    return os.path.exists("done")


def notices(run: Any, job: Callable[[], bool]) -> bool:
    """Return whether the result of a job that calls `is_done` is kept until that file exists."""
    assert not run(job, "notices")
    assert run.explain(job, "notices")
    Path("done").touch()
    return not run.explain(job, "notices")


def test_the_last_of_overlapping_misses_removes_the_wrappers(run: Any) -> None:
    barrier = threading.Barrier(16, timeout=WAIT_TIMEOUT_S)

    def job() -> bool:
        if barrier.wait() % 2:
            raise KeyError
        return set(functions()).isdisjoint(BARE)

    with ThreadPoolExecutor(16) as pool:
        futures = [pool.submit(run, job, number) for number in range(16)]
    assert [future.result() for future in futures if not future.exception()] == [True] * 8


def test_an_interrupt_at_any_call_removes_them(run: Any) -> None:
    def interrupt(frame: FrameType, event: str, argument: object) -> None:
        caller = frame.f_back or frame
        if caller.f_code.co_filename == patches.__file__ and next(calls) == at:
            raise KeyboardInterrupt

    tracer = sys.gettrace()
    for at in count():
        calls = count()
        sys.settrace(interrupt)
        try:
            run(int, at)
        except KeyboardInterrupt:
            assert (functions(), is_watched()) == (BARE, False)
        else:
            break
        finally:
            sys.settrace(tracer)
    assert at > 2 * len(patches.PATCHES)


def test_a_cancelled_task_a_paused_generator_and_a_batch_leave_none(cache: Client) -> None:
    @cache.cached
    async def cancelled() -> None:
        for task in asyncio.all_tasks():
            task.cancel()
        await asyncio.Future()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(cancelled())
    paused = cache.cached(lambda: (yield))()
    next(paused)
    with pytest.raises(ZeroDivisionError):
        cache.batched(lambda items: [1 / item for item in items], batch_size=1)([1, 0])
    assert functions() == BARE


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_the_child_of_a_fork_has_none(run: Any) -> None:
    def job() -> bool:
        if not (child := os.fork()):
            os._exit(0 if functions() == BARE else 1)
        assert os.waitpid(child, 0) == (child, 0)
        return is_done()

    assert notices(run, job)


def test_a_pool_that_outlives_a_miss_works_for_the_next(run: Any) -> None:
    with ThreadPoolExecutor(1) as pool:
        run(lambda: pool.submit(int).result())
        assert not pool.submit(is_watched).result()
        assert notices(run, lambda: pool.submit(is_done).result())


@mock.patch.object(os, "stat", inspect.unwrap(os.stat))  # the imitation of macOS wraps it
def test_a_wrapper_that_was_imported_during_a_miss_stands_for_the_original(
    run: Any, project: Project, caplog: Log
) -> None:
    app = defined(project, "return stat('data').st_ino", above="from os import stat")
    app.f()
    run(lambda: setattr(app, "stat", os.stat))
    assert app.stat is not os.stat
    assert app.stat in os.supports_fd & os.supports_dir_fd & os.supports_follow_symlinks
    assert pickle.loads(pickle.dumps(app.stat)) is os.stat
    assert type("Accessor", (), {"stat": app.stat})().stat("data") == os.stat("data")
    assert (app.f(), app.RUNS, caplog.messages) == (os.stat("data").st_ino, [1], [])
    assert run(lambda: app.f.key_for(threading.Thread.start), 1) == app.f.key_for(
        threading.Thread.start
    )


def test_a_result_is_not_stored_if_a_native_test_may_have_missed_a_file(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """On Windows, ``from os.path import exists`` gives a function that no wrapper sees."""
    monkeypatch.setitem(NATIVE_TESTS, os.access, "exists")
    app = defined(project, "return exists(n[::-1], 0)", above="exists = os.access")
    assert not app.f("enod")
    Path("done").touch()
    assert app.f("enod")
    assert "Write os.path.exists(...) instead" in caplog.text

    app = defined(project, "return os.access(n[::-1], 0)")
    assert app.f("enod")
    assert app.f.explain("enod")


# --- the patches of others ------------------------------------------------------------------------


def test_an_older_patch_works_during_a_miss_and_is_put_back(run: Any) -> None:
    with mock.patch("os.stat", wraps=os.stat) as stat:
        run(lambda: os.stat("data").st_ino)
        assert os.stat is stat
    stat.assert_any_call("data")
    assert notices(run, is_done)


def test_an_older_patch_of_a_method_is_bound_as_usual(run: Any) -> None:
    for number, member in enumerate((mock.Mock(wraps=abs), partialmethod(lambda self, job: 1))):
        with mock.patch.object(ThreadPoolExecutor, "submit", member):
            member.return_value = 1
            assert run(lambda: ThreadPoolExecutor().submit(int), number) == 1
            if isinstance(member, mock.Mock):
                member.assert_called_once_with(mock.ANY)


def test_a_patch_from_within_a_miss_stays(run: Any) -> None:
    def instrument() -> None:
        stat = os.stat
        patch.setattr(os, "stat", wraps(stat)(lambda *args, **options: stat(*args, **options)))

    with pytest.MonkeyPatch.context() as patch:
        run(instrument)
        assert run.explain(instrument)
        assert notices(run, is_done)
        assert os.stat.__code__.co_filename == __file__
    run(int, 1)  # the end of that patch has put our wrapper back


def test_a_result_is_not_stored_if_an_older_patch_took_the_wrapper_away(run: Any) -> None:
    patch = mock.patch("os.stat", wraps=os.stat)
    patch.start()
    run(lambda: (patch.stop(), is_done(), run(int, 1)))
    assert "a mock or patch of os.stat was removed" in run.explain(int).detail


def test_the_file_of_a_program_counts_although_a_library_wraps_popen(run: Any) -> None:
    library: dict[str, Any] = {"__name__": "spy", "__file__": "/site-packages/spy.py"}
    exec("def wrap(init): return lambda *args, **named: init(*args, **named)", library)  # noqa: S102
    with mock.patch("subprocess.Popen.__init__", library["wrap"](subprocess.Popen.__init__)):
        for text in (b"old", b"newer"):
            Path("notes.txt").write_bytes(text)
            assert run(lambda: subprocess.check_output(["cat", "notes.txt"])) == text


def test_a_greenlet_works_for_the_run_that_has_spawned_it(run: Any) -> None:
    gevent = pytest.importorskip("gevent")

    def below(levels: int, job: Callable[[], bool]) -> Any:
        return gevent.spawn(below, levels - 1, job).get() if levels else job()

    request = gevent.spawn(notices, run, lambda: below(MAX_SPAWNERS, is_done))
    bystander = gevent.spawn(is_watched)
    assert (request.get(), bystander.get()) == (True, False)
    assert not run(lambda: below(MAX_SPAWNERS + 1, is_watched))
    gevent.get_hub().destroy()


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.slow
def test_the_file_of_a_program_counts_although_gevent_starts_it() -> None:
    pytest.importorskip("gevent")
    # In a process of its own, since gevent takes over the waiting for all children.
    Path("job.py").write_text("""
import gevent.subprocess, pathlib, tiercluster

@tiercluster.local("results", timeout=60).cached(untracked=["program:cat"])
def read():
    return gevent.subprocess.check_output("cat notes.txt", shell=True, text=True)

for text in ("old", "newer"):
    pathlib.Path("notes.txt").write_text(text)
    print(read(), bool(read.explain()))
""")
    assert subprocess.check_output([sys.executable, "job.py"]) == b"old True\nnewer True\n"
