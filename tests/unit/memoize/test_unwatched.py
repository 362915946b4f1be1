"""With ``watch=False``, only declared files count, and no caller who watches is misled."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tests.harness.projects import Project
from tiercluster import Client

from .data_files import defined, home, write

__all__ = ["home"]  # a fixture

each_decorator = pytest.mark.parametrize("decorator", ["cached", "batched"])


def read(folders: list[Any]) -> list[str]:
    return [Path(folder, "a1.csv").read_text()[-1] for folder in folders]


@each_decorator
@pytest.mark.parametrize(
    ("folder", "declared", "expected"),
    [("data", [], "1"), (Path("data"), [], "2"), ("data", ["data/*.csv"], "2")],
)
def test_a_file_counts_only_as_a_path_or_if_it_is_declared(
    cache: Client, decorator: str, folder: Any, declared: list[str], expected: str
) -> None:
    function = getattr(cache, decorator)(read, watch=False, depends_on=declared)
    function([folder])
    assert function.explain([folder])
    write(2)
    assert function([folder]) == [expected]


def test_code_and_globals_count(project: Project) -> None:
    for body, value, runs in (("G", 1, 1), ("G", 1, 0), ("G", 2, 1), ("-G", 2, 1)):
        app = defined(project, f"return {body}", "watch=False", f"G = {value}")
        app.f()
        assert len(app.RUNS) == runs


@each_decorator
def test_no_result_is_served_to_a_caller_who_watches(cache: Client, decorator: str) -> None:
    unwatched = getattr(cache, decorator)(read, watch=False)
    outer = cache.cached(lambda _: unwatched(["DATA".swapcase()]))
    unwatched(["data"])
    for number in (2, 3):
        write(number)
        assert outer("inner miss") == outer("inner hit") == [str(number)]
        assert outer.explain("inner hit")
    write(4)
    assert getattr(cache, decorator)(read)(["data"]) == ["4"]
    assert unwatched(["data"]) == ["1"]


def test_a_function_still_watches_within_an_unwatched_one(cache: Client) -> None:
    inner = cache.cached(read)

    @cache.cached(watch=False)
    async def outer() -> list[str]:
        return inner(["data"])

    asyncio.run(outer())
    write(2)
    assert (inner(["data"]), asyncio.run(outer())) == (["2"], ["1"])


def test_a_miss_is_explained_by_the_option(cache: Client) -> None:
    cache.cached(read, watch=False)(["data"])
    assert "option watch" in cache.cached(read).explain(["data"]).changed


def test_a_list_of_files_is_refused(cache: Any) -> None:
    with pytest.raises(TypeError, match="depends_on"):
        cache.cached(read, watch=["data"])
