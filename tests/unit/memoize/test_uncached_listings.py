"""The listings show each function whose results are not stored, with the reason."""

from __future__ import annotations

import pytest

from tests.harness.projects import Project
from tiercluster import Client

pytestmark = pytest.mark.usefixtures("lenient")

PROGRAM = """
    import threading
    from caches import cache

    @cache.$decorator
    def f(rows, weights=None):
        $body
"""


@pytest.mark.parametrize(
    ("decorator", "body", "reason"),
    [
        ("cached", "rows.append(3)", "it modified its argument 'rows'"),
        ("cached", "return threading.Lock()", "lock"),
        ("batched", "return [threading.Lock() for _ in rows]", "lock"),
        ("batched", "return {'total': 3}", "one row for each item"),
    ],
)
def test_a_function_whose_result_is_refused_is_listed(
    project: Project, cache: Client, decorator: str, body: str, reason: str
) -> None:
    project.load(PROGRAM, decorator=decorator, body=body).f([1, 2])

    (listed,) = cache.functions()
    assert reason in listed.uncached


def test_a_function_that_returns_a_coroutine_is_listed(project: Project, cache: Client) -> None:
    body = "import asyncio; return asyncio.sleep(0)"
    project.load(PROGRAM, decorator="cached", body=body).f([1, 2]).close()

    (listed,) = cache.functions()
    assert listed.uncached == "it returns a coroutine"
