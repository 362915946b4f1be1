"""Another version of a library, or another account's secret, is a miss that says why."""

from __future__ import annotations

import sys
import zlib
from typing import Any

import pytest

from tests.harness.projects import Project
from tiercluster import Client
from tiercluster.client.setup import api_of, runner_of
from tiercluster.common import codec
from tiercluster.memoize.code import libraries
from tiercluster.memoize.hashing import secrets
from tiercluster.memoize.inputs import secret_hashes
from tiercluster.memoize.inputs.input_checks import DEFAULT_CHECKER
from tiercluster.memoize.inputs.traces import Input, Kind, Libraries, Root, Trace, unpack_trace
from tiercluster.memoize.keys import library_versions
from tiercluster.memoize.reach import packages
from tiercluster.operations.operations import GetOp

Patch = pytest.MonkeyPatch
Log = pytest.LogCaptureFixture

UPGRADE = "library scoring (from 1.0 to 2.0)"
PLAIN = """
    import scoring
    from caches import cache

    @cache.cached
    def f():
        return scoring.score()
"""
LAZY = """
    from caches import cache

    @cache.cached
    def f():
        import scoring
        return scoring.score()
"""
NESTED = """
    import scoring
    from caches import cache

    @cache.cached
    def inner():
        return scoring.score()

    @cache.cached
    def f():
        return inner()
"""
WAYS = {
    "a module": PLAIN,
    "a function": """
        from caches import cache
        from scoring import score

        @cache.cached
        def f():
            return score()
    """,
    "an import inside": LAZY,
    "a global": """
        import scoring
        from caches import cache

        scale = scoring.Scale()

        @cache.cached
        def f():
            return scale.score()
    """,
    "a base": """
        import scoring
        from caches import cache

        class OwnScale(scoring.Scale): ...

        f = cache.cached(lambda: OwnScale().score())
    """,
    "an argument": """
        import scoring
        from caches import cache

        score_with = cache.cached(lambda scale: scale.score())

        def f():
            return score_with(scoring.Scale())
    """,
    "a cached helper": NESTED,
}


def installed(project: Project, version: int, program: str) -> Any:
    """Load a program beside a library whose distribution has another name."""
    files = {
        "scoring.py": """
            def score(): return $version
            class Scale:
                def score(self): return $version
        """,
        f"py_scores-{version}.0.dist-info/RECORD": "scoring.py,,\n",
        "helpers.py": """
            from scoring import score
            def help_out(): return score()
        """,
    }
    return project.load(program, files, version=version)


def trace_of(cache: Client, function: Any) -> bytes:
    read = GetOp((api_of(cache).space.encode_key(function.key_for()),), meta=True)
    return bytes(runner_of(cache)(api_of(cache).read_entry(read)).metadata.trace)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("app", WAYS.values(), ids=WAYS)
def test_an_upgrade_is_a_miss_that_keeps_the_old_result(
    project: Project, caplog: Log, monkeypatch: Patch, app: str
) -> None:
    assert [installed(project, 1, app).f() for _ in range(2)] == [1, 1]
    assert not caplog.messages
    upgraded = installed(project, 2, app).f
    assert [upgraded(), upgraded()] == [2, 2]
    assert caplog.messages
    assert all(UPGRADE in text and "tiercluster keep " in text for text in caplog.messages)

    monkeypatch.setenv("TIERCLUSTER_CACHED", "only")
    assert installed(project, 1, app).f() == 1


def test_the_reason_comes_before_the_computation(project: Project, caplog: Log) -> None:
    program = """
        import scoring
        from caches import cache

        @cache.cached(untracked=["report"])
        def f():
            return report() or scoring.score()
    """
    seen = []
    for version in (1, 2):
        app = installed(project, version, program)
        app.report = lambda: seen.append(len(caplog.messages))
        app.f()
    assert seen == [0, 1]


def test_an_upgrade_of_what_a_library_requires_is_a_miss(project: Project) -> None:
    def load(version: int) -> Any:
        files = {
            "scoring.py": """
                import kernels
                def score(): return kernels.N
            """,
            "scoring-1.0.dist-info/RECORD": "scoring.py,,\n",
            "scoring-1.0.dist-info/METADATA": "Name: scoring\nRequires-Dist: kernels>=1\n",
            "kernels.py": f"N = {version}",
            f"kernels-{version}.0.dist-info/RECORD": "kernels.py,,\n",
        }
        return project.load(PLAIN, files).f

    assert load(1)() == 1
    assert "kernels" in str(load(2).explain())
    assert load(2)() == 2


def with_optional_kernels(
    project: Project, version: int, app: str = PLAIN, *, imports: bool = False, extra_file: str = ""
) -> Any:
    """Load a program whose library requires another, which it may import while it runs."""
    files = {
        "ranking.py": f"""
            def score():
                if {imports}:
                    import kernels
                return {version}
        """,
        "ranking-1.0.dist-info/RECORD": "ranking.py,,\n",
        "ranking-1.0.dist-info/METADATA": "Name: ranking\nRequires-Dist: py-kernels\n",
        "kernels.py": "",
        f"py_kernels-{version}.0.dist-info/RECORD": f"kernels.py,,\n{extra_file},,\n",
    }
    return project.load(app.replace("scoring", "ranking"), files)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, 1),
        ({"extra_file": "kernels.libs/libblas.so.3"}, 1),
        ({"extra_file": "kernels/lib/libblas.so.3"}, 2),
        ({"imports": True}, 2),
    ],
)
def test_a_requirement_counts_only_if_the_run_may_have_used_it(
    project: Project, monkeypatch: Patch, options: dict[str, Any], expected: int
) -> None:
    monkeypatch.setattr(library_versions, "_behind_hits", set())
    assert with_optional_kernels(project, 1, **options).f() == 1
    assert with_optional_kernels(project, 2, **options).f() == expected


def test_a_caller_depends_on_the_requirements_behind_a_hit(
    project: Project, monkeypatch: Patch
) -> None:
    monkeypatch.setattr(library_versions, "_behind_hits", set())
    with_optional_kernels(project, 1, NESTED, imports=True).inner()
    assert with_optional_kernels(project, 1, NESTED, imports=True).f() == 1
    assert "kernels" not in sys.modules
    assert with_optional_kernels(project, 2, NESTED, imports=True).f() == 2


def test_the_libraries_of_a_large_package_count(
    project: Project, caplog: Log, monkeypatch: Patch
) -> None:
    program = """
        import helpers
        from caches import cache

        @cache.cached
        def f():
            return helpers.help_out()
    """
    monkeypatch.setattr(packages, "MAX_FOLLOWED_BYTES", 0)
    assert [installed(project, version, program).f() for version in (1, 2)] == [1, 2]
    assert UPGRADE in caplog.text


def test_explain_names_the_upgrade_until_the_result_is_recomputed(project: Project) -> None:
    installed(project, 1, PLAIN).f()
    upgraded = installed(project, 2, PLAIN).f
    assert (upgraded.explain().reason, upgraded.explain().changed) == ("changed", (UPGRADE,))
    assert UPGRADE in str(upgraded.explain())
    assert (upgraded(), upgraded.explain().changed) == (2, ())


def test_a_batch_does_not_mix_two_versions(project: Project, caplog: Log) -> None:
    program = """
        import scoring
        from caches import cache

        @cache.batched
        def f(items):
            return [scoring.score() for _ in items]
    """
    installed(project, 1, program).f([2, 3])
    upgraded = installed(project, 2, program).f
    assert upgraded([1, 2, 3]) == [2, 2, 2]
    assert caplog.text.count(UPGRADE) == 1


def test_a_hit_neither_imports_nor_searches(project: Project, monkeypatch: Patch) -> None:
    installed(project, 1, LAZY).f()
    monkeypatch.delattr(libraries, "_find_distributions")
    assert installed(project, 1, LAZY).f() == 1
    assert "scoring" not in sys.modules


def test_a_result_has_the_libraries_of_the_hit_that_it_has_used(project: Project) -> None:
    app = installed(project, 1, NESTED)
    assert (app.inner(), app.f()) == (1, 1)
    assert installed(project, 2, NESTED).f.explain().changed == (UPGRADE,)


def test_untracked_accepts_an_upgrade_and_keeps_the_result(project: Project, caplog: Log) -> None:
    installed(project, 1, PLAIN).f()
    accepting = PLAIN.replace("cached", "cached(untracked=['package:scoring'])")
    assert (installed(project, 2, accepting).f(), caplog.text) == (1, "")


def test_a_reader_without_the_library_is_not_warned(project: Project, caplog: Log) -> None:
    installed(project, 1, LAZY).f()
    assert (project.load(LAZY).f(), caplog.text) == (1, "")


def test_an_upgrade_under_a_running_program_shows_both_versions(project: Project) -> None:
    installed(project, 2, PLAIN).scoring.__version__ = "1.0"
    assert str(libraries.library_version("scoring")) == "1.0/2.0"


# --- secrets --------------------------------------------------------------------------------------

ASKS = """
    import os
    from caches import cache

    @cache.cached
    def f():
        return len(os.environ["SHOP_API_KEY"])
"""


def test_another_secret_is_a_miss_with_one_warning(
    project: Project, cache: Client, caplog: Log, monkeypatch: Patch
) -> None:
    monkeypatch.setenv("SHOP_API_KEY", "hunter2")
    function = project.load(ASKS).f
    assert ([function(), function()], caplog.text) == ([7, 7], "")
    monkeypatch.setenv("SHOP_API_KEY", "hunter22")
    assert [function(), function()] == [8, 8]
    [warning] = caplog.messages
    assert "the secret SHOP_API_KEY" in warning
    assert b"hunter" not in warning.encode() + zlib.decompress(trace_of(cache, function))


SHOP = """
import os
from caches import cache
API_KEY = os.environ["SHOP_API_KEY"]
class Shop:
    def __init__(self, api_key): self.api_key = api_key
    @cache.cached
    def ask(self): return len(self.api_key)
    @cache.batched
    def ask_all(self, items): return [len(self.api_key) for _ in items]
@cache.cached
def in_global(): return len(API_KEY)
def in_argument(): return Shop(API_KEY).ask()
def in_batch(): return Shop(API_KEY).ask_all([1])[0]
"""


@pytest.mark.parametrize("name", ["in_global", "in_argument", "in_batch"])
def test_a_secret_that_the_key_leaves_out_counts_too(
    project: Project, caplog: Log, monkeypatch: Patch, name: str
) -> None:
    for secret, warnings in (("hunter2", 0), ("hunter2", 0), ("hunter22", 1)):
        monkeypatch.setattr(secrets, "_firsts", {})  # as in a new process
        monkeypatch.setenv("SHOP_API_KEY", secret)
        assert getattr(project.load(SHOP), name)() == len(secret)
        assert caplog.text.count("the secret SHOP_API_KEY") == warnings


@pytest.mark.parametrize("key", [b"the key of a colleague", b""])
def test_only_its_owner_can_compare_a_guessable_secret(
    project: Project, monkeypatch: Patch, key: bytes
) -> None:
    monkeypatch.setenv("SHOP_API_KEY", "hunter2")
    function = project.load(ASKS).f
    function()
    monkeypatch.setattr(secret_hashes, "_private_key", lambda: key)
    assert function.explain().changed == ("secret SHOP_API_KEY",)


@pytest.mark.parametrize("key", [b"the key of a colleague", b""])
def test_a_colleague_hits_only_with_the_same_random_secret(
    project: Project, caplog: Log, monkeypatch: Patch, key: bytes
) -> None:
    token = "3f9a0c1d2e4b5a69788796a5"[: secrets.MIN_RANDOM_CHARS]
    assert not secrets.is_random("SHOP_API_KEY", token[:-1])
    assert not secrets.is_random("SHOP_PASSWORD", token)
    monkeypatch.setenv("SHOP_API_KEY", token)
    function = project.load(ASKS).f
    function()
    monkeypatch.setattr(secret_hashes, "_private_key", lambda: key)
    assert (function(), caplog.text) == (len(token), "")
    monkeypatch.setenv("SHOP_API_KEY", f"{token}0")
    assert [function(), function()] == [len(token) + 1] * 2
    assert caplog.text.count("a change to the secret SHOP_API_KEY") == 1


@pytest.mark.parametrize("kind", [Kind.FILE, Kind.PICKLED])
def test_a_forged_trace_cannot_pass_another_input_off_as_a_library(kind: Kind) -> None:
    forged = Libraries()
    object.__setattr__(forged, "used", (Input(kind, Root.NONE, b"this"),))
    assert unpack_trace(Trace(libraries=forged).pack()) is None


def test_the_libraries_and_warnings_in_a_trace_of_the_first_release_are_checked() -> None:
    library = Input(Kind.LIBRARY, Root.NONE, b"scoring", states=(bytes(8),), version="1.0")
    caveat = ["will not notice", "", "", "eval"]
    first_format = [[], [caveat], b"", [codec.to_plain(library)]]

    trace = unpack_trace(zlib.compress(codec.dumps(first_format)))
    assert trace is not None
    assert trace.libraries.used == (library,)
    assert DEFAULT_CHECKER.find_changed(trace.inputs) == [Input(Kind.UNCHECKED, Root.NONE, b"eval")]
