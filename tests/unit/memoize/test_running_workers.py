"""Work for a thread or process that was already running is observed, or else not stored."""

from __future__ import annotations

import multiprocessing
from pathlib import Path

import pytest

from tests.harness.projects import Project

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
needs_fork = pytest.mark.skipif(
    "fork" not in multiprocessing.get_all_start_methods(), reason="needs fork"
)

PROCESS_POOL = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from caches import cache

FORK = multiprocessing.get_context("fork")
RATE = 1
RUNS = []

def price(count):
    return count * RATE

@cache.cached(ignore=["pool"])
def total(pool, count):
    RUNS.append(count)
    return sum(pool.map(price, [count]))

def new_pool():
    return FORK.Pool(1)

def new_executor():
    return ProcessPoolExecutor(1, FORK)
"""

THREAD_POOL = """
from multiprocessing.pool import ThreadPool
from caches import cache

POOL = ThreadPool(1)

def read(reversed_name):
    with open(reversed_name[::-1]) as file:
        return file.read()

@cache.cached
def load(reversed_name):
    return POOL.apply(read, [reversed_name])
"""

SERVING_THREAD = """
import queue, threading
from caches import cache

RATE = 1

def serve(questions, answers):
    for count in iter(questions.get, None):
        answers.put(count * RATE)

def start():
    queues = queue.Queue(), queue.Queue()
    threading.Thread(target=serve, args=queues).start()
    return queues

@cache.cached(ignore=["questions", "answers"])
def ask(questions, answers, count):
    questions.put(count)
    return answers.get()

@cache.cached
def ask_new_thread(count):
    questions, answers = start()
    questions.put(count)
    questions.put(None)
    return answers.get()
"""


@needs_fork
@pytest.mark.parametrize("factory", ["new_pool", "new_executor"])
def test_the_answer_of_a_worker_with_old_variables_is_not_stored(
    project: Project, caplog: pytest.LogCaptureFixture, factory: str
) -> None:
    app = project.load(PROCESS_POOL)
    with getattr(app, factory)() as pool:
        assert app.total(pool, 5) == 5
        app.RATE = 2
        assert app.total(pool, 5) == 5  # as without the cache
    assert "workers:processes" in caplog.text

    with getattr(app, factory)() as pool:
        assert app.total(pool, 5) == 10


@needs_fork
def test_a_worker_that_the_same_code_has_forked_is_trusted(project: Project) -> None:
    app = project.load(PROCESS_POOL)
    with app.new_executor() as pool:
        assert [app.total(pool, count) for count in (1, 2, 1, 2)] == [1, 2, 1, 2]
    assert app.RUNS == [1, 2]


def test_a_file_that_a_running_thread_pool_reads_counts(project: Project, tmp_path: Path) -> None:
    app = project.load(THREAD_POOL)
    file = tmp_path / "data.txt"
    with app.POOL:
        for text in ("old", "newer"):
            file.write_text(text)
            assert app.load(str(file)[::-1]) == text
        assert app.load.explain(str(file)[::-1]).reason == "hit"


def test_the_answer_of_a_thread_that_was_already_running_is_not_stored(project: Project) -> None:
    app = project.load(SERVING_THREAD)
    questions, answers = app.start()
    try:
        for app.RATE in (1, 2):
            assert app.ask(questions, answers, 5) == 5 * app.RATE
    finally:
        questions.put(None)


def test_the_answer_of_a_thread_that_the_function_starts_is_stored(project: Project) -> None:
    app = project.load(SERVING_THREAD)
    assert app.ask_new_thread(5) == 5
    assert app.ask_new_thread.explain(5).reason == "hit"
