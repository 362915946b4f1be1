"""A ``lazy import`` of Python 3.15 is treated like an import statement inside the function."""

from __future__ import annotations

import os
import sys

import pytest

from tests.harness.projects import Project, fill
from tiercluster.memoize.reach import packages

# An import, and an expression that calls `shop.rates.rate` through it.
FORMS = [
    ("lazy import shop.rates", "shop.rates.rate()"),
    ("lazy import shop.rates as rates", "rates.rate()"),
    ("lazy from shop import rates", "rates.rate()"),
    ("lazy from shop.rates import rate", "rate()"),
    ("lazy from front import rate", "rate()"),
    ("import front", "front.rate()"),
    ("import front", "getattr(front, 'ra' + x)()"),
    ("import shop", "shop.ask()"),
]
FILES = {
    "shop/__init__.py": """
        lazy from .rates import rate
        lazy from .broken import other

        def ask():
            return rate()
    """,
    "shop/rates.py": "def rate(): return $rate",
    "shop/broken.py": "raise SystemExit('needs a GPU')",
    "front.py": "lazy from shop.rates import rate\nlazy import not_installed",
}
BRANCH = """
    $statement
    from caches import RUNS, cache

    @cache.cached
    def f(x):
        RUNS.append(0)
        return $expression if x else 0
"""

if sys.version_info >= (3, 15):

    @pytest.fixture(params=["small", "large"])
    def files(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
        if request.param == "small":
            return FILES
        monkeypatch.setattr(packages, "MAX_WORK", 1)
        return FILES | {"shop/unused.py": "# " + "x" * packages.MIN_LARGE_BYTES}

    @pytest.mark.parametrize(("statement", "expression"), FORMS)
    def test_a_branch_that_is_not_taken_imports_nothing(
        project: Project, files: dict[str, str], statement: str, expression: str
    ) -> None:
        program = fill(BRANCH, statement=statement, expression=expression)
        for runs in (1, 0):
            app = project.load(program, files, rate=1)
            assert (app.f(""), len(app.RUNS)) == (0, runs)
            assert "shop.rates" not in sys.modules

    @pytest.mark.usefixtures("lenient")
    @pytest.mark.parametrize(("statement", "expression"), FORMS)
    def test_an_edit_behind_a_branch_that_is_taken_is_noticed(
        project: Project, files: dict[str, str], statement: str, expression: str
    ) -> None:
        program = fill(BRANCH, statement=statement, expression=expression)
        for rate in (1, 22):
            for _ in range(3):  # a conditional import may take two runs
                app = project.load(program, files, rate=rate)
                assert app.f("te") == rate
            assert not app.RUNS

    def test_the_function_gets_the_error_of_an_import_that_fails(project: Project) -> None:
        program = """
            lazy import driver
            from caches import RUNS, cache

            @cache.cached
            def f():
                RUNS.append(0)
                return driver.VERSION
        """
        app = project.load(program, {"driver.py": "raise OSError('no device')"})
        with pytest.raises(OSError, match="no device"):
            app.f()
        assert app.RUNS == [0]

    def test_a_missing_module_does_not_prevent_caching(project: Project) -> None:
        program = fill(BRANCH, statement="lazy import absent", expression="absent.rate()")
        for runs in (1, 0):
            app = project.load(program)
            assert (app.f(0), len(app.RUNS)) == (0, runs)

    @pytest.mark.usefixtures("lenient")
    def test_a_module_that_is_no_longer_missing_is_noticed(project: Project) -> None:
        program = """
            lazy import optional
            from caches import RUNS, cache

            @cache.cached
            def f():
                RUNS.append(0)
                try:
                    return optional.RATE
                except ImportError:
                    return 0
        """
        for runs in (1, 0):
            app = project.load(program)
            assert (app.f(), len(app.RUNS)) == (0, runs)
        assert project.load(program, {"optional.py": "RATE = 2"}).f() == 2

    @pytest.mark.parametrize(
        ("statement", "expression"),
        [
            ("lazy from colorsys import rgb_to_hsv", "rgb_to_hsv(x, x, x)[2]"),
            ("lazy import colorsys", "colorsys.rgb_to_hsv(x, x, x)[2]"),
            (
                "lazy import colorsys\nimport os",
                "colorsys.rgb_to_hsv(x, x, x)[2] or os.chdir(x)",
            ),
        ],
    )
    def test_a_library_is_imported_only_by_the_calls_that_use_it(
        project: Project, monkeypatch: pytest.MonkeyPatch, statement: str, expression: str
    ) -> None:
        program = fill(BRANCH, statement=statement, expression=expression)
        for _ in range(2):
            monkeypatch.delitem(sys.modules, "colorsys", raising=False)
            app = project.load(program)
            assert app.f(0) == 0
            assert "colorsys" not in sys.modules
            assert app.f(1) == 1
        assert not app.RUNS

    @pytest.mark.usefixtures("lenient")
    def test_a_module_is_imported_after_the_function_has_set_it_up(
        project: Project, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        program = """
            import os
            lazy import conf
            from caches import cache

            @cache.cached
            def f():
                os.environ["SHOP_MODE"] = "fast"
                return conf.MODE
        """
        monkeypatch.setitem(os.environ, "SHOP_MODE", "slow")
        app = project.load(program, {"conf.py": "import os; MODE = os.environ['SHOP_MODE']"})
        assert app.f() == "fast"

    def test_a_name_is_bound_at_its_first_use_and_has_one_key_before_and_after(
        project: Project,
    ) -> None:
        statement = "lazy from conf import RATE\nimport conf"
        program = fill(BRANCH, statement=statement, expression="RATE")
        app = project.load(program, {"conf.py": "RATE = 1"})
        assert app.f(0) == 0

        app.conf.RATE = 2
        assert (app.f(1), app.f(1), len(app.RUNS)) == (2, 2, 2)

        app = project.load(program, {"conf.py": "RATE = 2"})
        assert (app.f(1), app.RUNS) == (2, [])
        app.conf.RATE = 3
        assert app.f(1) == 3
