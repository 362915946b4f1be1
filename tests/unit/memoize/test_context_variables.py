"""A context variable is identified by the value that it has for the caller."""

from __future__ import annotations

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import ContextVar

import pytest

from tests.harness.projects import Project
from tiercluster import Client

PROGRAM = """
    import contextvars, types
    from caches import RUNS, cache

    tenant = contextvars.ContextVar("tenant")
    STATE = types.SimpleNamespace(now=[tenant])

    @cache.cached
    def f():
        RUNS.append(0)
        return $read
"""


@pytest.mark.parametrize("read", ["tenant.get()", "STATE.now[0].get()"])
def test_each_value_has_its_own_result(
    project: Project, caplog: pytest.LogCaptureFixture, read: str
) -> None:
    app = project.load(PROGRAM, read=read)
    names = ["acme", "bigco", "acme", "bigco"]
    assert [app.tenant.set(name) and app.f() for name in names] == names
    assert (len(app.RUNS), caplog.messages) == (2, [])


def test_a_default_differs_from_the_same_value_that_was_set(cache: Client) -> None:
    tenant = ContextVar("tenant", default="acme")
    read = cache.cached(lambda variable: variable.get("nobody"))
    assert read(tenant) == "nobody"
    tenant.set("acme")
    assert read(tenant) == "acme"


def test_concurrent_threads_and_tasks_get_their_own_results(cache: Client) -> None:
    tenant = ContextVar[int]("tenant")
    runs = []

    @cache.cached
    async def read_async() -> int:
        runs.append(1)
        await asyncio.sleep(0)
        return tenant.get()

    async def serve(number: int) -> int:
        tenant.set(number)
        return await read_async()

    async def serve_all() -> list[int]:
        return await asyncio.gather(*map(serve, range(4)))

    assert asyncio.run(serve_all()) == asyncio.run(serve_all()) == [0, 1, 2, 3]
    assert len(runs) == 4

    read = cache.cached(lambda: tenant.get())
    numbers = [0, 1, 2, 3] * 5
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda number: tenant.set(number) and read(), numbers)) == numbers


@pytest.mark.usefixtures("lenient")
def test_an_unhashable_value_is_not_cached_and_repr_is_not_advised(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    app = project.load(PROGRAM, read="tenant.get().total_changes")
    with closing(sqlite3.connect(":memory:")) as connection:
        app.tenant.set(connection)
        assert (app.f(), app.f(), len(app.RUNS)) == (0, 0, 2)
    assert "runs without the cache" in caplog.text
    assert ": repr" not in caplog.text
