"""Cached functions notice edits on the newest Python, and are not cached on a newer one."""

from __future__ import annotations

import concurrent.futures
import math
import os
import sys

import pytest

from tests.harness.projects import Project, fill
from tiercluster import Client
from tiercluster.common.recent import Recent
from tiercluster.memoize import caveats
from tiercluster.memoize.keys import default_keys
from tiercluster.memoize.reach import packages

# An import above the function, an import inside it, and its call of `shop.rates.rate`.
IMPORTS = [
    ("", "import shop.rates", "shop.rates.rate()"),
    ("", "import shop.rates as rates", "rates.rate()"),
    ("", "from shop import rates", "rates.rate()"),
    ("import shop", "", "shop.ask()"),
]
if sys.version_info >= (3, 15):
    IMPORTS += [
        ("lazy import shop.rates", "", "shop.rates.rate()"),
        ("lazy import shop.rates as rates", "", "rates.rate()"),
        ("lazy from shop.rates import rate", "", "rate()"),
        ("import front", "", "front.rate()"),
    ]


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize(("above", "inside", "call"), IMPORTS)
def test_an_edit_behind_each_form_of_import_is_noticed(
    project: Project,
    monkeypatch: pytest.MonkeyPatch,
    above: str,
    inside: str,
    call: str,
    is_large: bool,
) -> None:
    template = """
        $above
        from caches import RUNS, cache

        @cache.cached
        def f():
            RUNS.append(0)
            $inside
            return $call
    """
    program = fill(template, above=above, inside=inside, call=call)
    files = {
        "shop/__init__.py": """
            def ask():
                import math, shop.rates
                return shop.rates.rate()
        """,
        "shop/rates.py": "def rate(): return str($rate)",
        "front.py": "lazy from shop.rates import rate",
    }
    if is_large:
        monkeypatch.setattr(packages, "MAX_WORK", 1)
        files["shop/unused.py"] = "# " + "x" * packages.MIN_LARGE_BYTES

    outcomes = []
    for rate in ("None", "-1", "-1"):
        app = project.load(program, files, rate=rate)
        outcomes.append((app.f(), len(app.RUNS)))
    assert outcomes == [("None", 1), ("-1", 1), ("-1", 0)]


@pytest.mark.usefixtures("lenient")
def test_on_an_untested_python_functions_run_uncached_with_one_warning(
    cache: Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(default_keys, "RUNNING", (3, 99))
    monkeypatch.setattr(caveats, "_logged", Recent(10))
    single = cache.cached(lambda: os.urandom(8))
    batch = cache.batched(lambda items: [os.urandom(8) for _ in items])
    custom = cache.cached(key="custom")(lambda: os.urandom(8))

    assert single() != single()
    assert batch([1]) != batch([1])
    assert custom() == custom()
    assert not single.invalidate()
    (warning,) = caplog.messages
    assert "Upgrade tiercluster" in warning


def test_a_cached_function_may_use_a_pool_of_interpreters(cache: Client) -> None:
    @cache.cached
    def factorials(count: int) -> list[int]:
        with concurrent.futures.InterpreterPoolExecutor(1) as pool:
            return list(pool.map(math.factorial, range(count)))

    assert factorials(4) == [1, 1, 2, 6]
