"""Cached functions can use the built-in ``sentinel`` of Python 3.15, and tell sentinels apart."""

from __future__ import annotations

import sys
from collections.abc import Iterator

import pytest

from tests.harness.pickled_results import SECRET
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.projects import Project
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client


@pytest.fixture(scope="module")
def shared_client(served: ServedCluster) -> Iterator[Client]:
    """A client that may store pickles, as a result with a sentinel requires."""
    with Client(served.address, timeout=WAIT_TIMEOUT_S, hmac_key=SECRET) as client:
        yield client


if sys.version_info >= (3, 15):

    @pytest.mark.parametrize("marker", ["MISSING", "OTHER_NAME", "Options.UNSET"])
    def test_a_sentinel_can_be_a_default_and_a_result(project: Project, marker: str) -> None:
        program = """
            from caches import RUNS, cache

            MISSING = sentinel("MISSING")
            OTHER_NAME = sentinel("<missing>")

            class Options:
                UNSET = sentinel("UNSET")

            @cache.cached
            def is_default(x=$marker):
                RUNS.append(0)
                return x is $marker

            @cache.cached
            def find():
                RUNS.append(0)
                return [OTHER_NAME, MISSING]
        """
        for runs in (3, 0):
            app = project.load(program, marker=marker)
            assert (app.is_default(), app.is_default(1)) == (True, False)
            assert app.find() == [app.OTHER_NAME, app.MISSING]
            assert len(app.RUNS) == runs

    def test_sentinels_of_one_name_in_two_modules_are_different_arguments(project: Project) -> None:
        program = """
            import left, right
            from caches import RUNS, cache

            @cache.cached
            def is_left(x):
                RUNS.append(0)
                return x == left.MISSING
        """
        files = dict.fromkeys(["left.py", "right.py"], 'MISSING = sentinel("MISSING")')
        for runs in (2, 0):
            app = project.load(program, files)
            assert (app.is_left(app.left.MISSING), app.is_left(app.right.MISSING)) == (True, False)
            assert len(app.RUNS) == runs

    def test_a_variable_that_gets_another_sentinel_changes_the_key(project: Project) -> None:
        program = """
            from caches import RUNS, cache

            FIRST = sentinel("$name")
            SECOND = $second

            @cache.cached
            def f():
                RUNS.append(0)
                return repr(FIRST), FIRST == SECOND
        """
        outcomes = []
        for name, second in [
            ("a", "FIRST"),
            ("a", "sentinel('a')"),
            ("b", "FIRST"),
            ("b", "FIRST"),
        ]:
            app = project.load(program, name=name, second=second)
            outcomes.append((*app.f(), len(app.RUNS)))
        assert outcomes == [("a", True, 1), ("a", False, 1), ("b", True, 1), ("b", True, 0)]

    @pytest.mark.usefixtures("lenient")
    def test_arguments_that_only_their_identity_tells_apart_share_no_result(
        project: Project,
    ) -> None:
        program = """
            from caches import cache

            FIRST = sentinel("<missing>")
            SECOND = sentinel("<missing>")

            @cache.cached
            def is_first(x):
                return x == FIRST
        """
        app = project.load(program)
        assert (app.is_first(app.FIRST), app.is_first(app.SECOND)) == (True, False)
