"""An upgraded library or a rotated secret leaves a result a hit, and is reported once."""

from __future__ import annotations

import sys
import zlib
from typing import Any

import pytest

from tests.harness.projects import Project
from tiercluster import Client
from tiercluster.client.setup import api_of, runner_of
from tiercluster.memoize.code import libraries
from tiercluster.memoize.hashing import secrets
from tiercluster.memoize.inputs.traces import Input, Kind, Root, Trace, unpack_trace
from tiercluster.memoize.keys import advisories
from tiercluster.memoize.reach import packages
from tiercluster.operations.operations import GetOp

Patch = pytest.MonkeyPatch
Log = pytest.LogCaptureFixture

LIBRARY = """
def score(): return {0}
class Scale:
    def score(self): return {0}
"""
UPGRADE = "library scoring (from 1.0 to 2.0)"
PLAIN = "import scoring\n@cache.cached\ndef f(): return scoring.score()"
LAZY = "@cache.cached\ndef f():\n import scoring\n return scoring.score()"
NESTED = f"{PLAIN}\n@cache.cached\ndef outer(): return f()"
WAYS = {
    "a module": PLAIN,
    "a function": "from scoring import score\n@cache.cached\ndef f(): return score()",
    "an import inside": LAZY,
    "a global": "import scoring\ns = scoring.Scale()\n@cache.cached\ndef f(): return s.score()",
    "a base": "import scoring\nclass S(scoring.Scale): ...\nf = cache.cached(lambda: S().score())",
    "an argument": (
        "import scoring\ng = cache.cached(lambda s: s.score())\ndef f(): return g(scoring.Scale())"
    ),
    "a cached helper": f"{PLAIN}\ng = f\n@cache.cached\ndef f(): return g()",
}


def installed(project: Project, version: int, app: str) -> Any:
    """Load an application beside a library whose distribution has another name."""
    files = {
        "scoring.py": LIBRARY.format(version),
        f"py_scores-{version}.0.dist-info/RECORD": "scoring.py,,\n",
        "helpers.py": "from scoring import score\ndef help_out(): return score()",
    }
    return project.load(f"from caches import cache\n{app}", files)


def trace_of(cache: Client, function: Any) -> bytes:
    read = GetOp((api_of(cache).space.encode_key(function.key_for()),), meta=True)
    return bytes(runner_of(cache)(api_of(cache).read_entry(read)).metadata.trace)


@pytest.mark.parametrize("app", WAYS.values(), ids=WAYS)
def test_an_upgrade_is_a_hit_with_one_warning(project: Project, caplog: Log, app: str) -> None:
    assert [installed(project, 1, app).f() for _ in range(2)] == [1, 1]
    assert not caplog.messages
    upgraded = installed(project, 2, app).f
    assert [upgraded(), upgraded()] == [1, 1]
    [warning] = caplog.messages
    assert UPGRADE in warning
    assert ".clear()" in warning
    assert 'untracked=["package:NAME"]' in warning


def test_the_libraries_of_a_large_package_count(
    project: Project, caplog: Log, monkeypatch: Patch
) -> None:
    monkeypatch.setattr(packages, "MAX_FOLLOWED_BYTES", 0)
    app = "import helpers\n@cache.cached\ndef f(): return helpers.help_out()"
    assert [installed(project, version, app).f() for version in (1, 2)] == [1, 1]
    assert UPGRADE in caplog.text


def test_explain_names_the_upgrade_until_the_result_is_recomputed(project: Project) -> None:
    installed(project, 1, PLAIN).f()
    upgraded = installed(project, 2, PLAIN).f
    assert (upgraded.explain().reason, upgraded.explain().changed) == ("hit", (UPGRADE,))
    assert UPGRADE in str(upgraded.explain())
    upgraded.clear()
    assert (upgraded(), upgraded.explain().changed) == (2, ())


def test_a_batch_reports_the_upgrade_of_its_older_items(project: Project, caplog: Log) -> None:
    app = "import scoring\n@cache.batched\ndef f(items): return [scoring.score() for _ in items]"
    installed(project, 1, app).f([2, 3])
    upgraded = installed(project, 2, app).f
    assert upgraded([1, 2, 3]) == [2, 1, 1]
    assert caplog.text.count(UPGRADE) == 1
    assert UPGRADE in str(upgraded.explain([1, 2, 3]))


def test_a_hit_neither_imports_nor_searches(project: Project, monkeypatch: Patch) -> None:
    installed(project, 1, LAZY).f()
    monkeypatch.delattr(libraries, "_find_distributions")
    assert installed(project, 2, LAZY).f() == 1
    assert "scoring" not in sys.modules


def test_a_result_is_no_newer_than_the_hit_that_it_has_used(project: Project) -> None:
    installed(project, 1, NESTED).f()
    upgraded = installed(project, 2, NESTED)
    upgraded.outer()
    upgraded.f.clear()
    assert upgraded.outer.explain().changed == (UPGRADE,)


def test_untracked_accepts_an_upgrade_and_keeps_the_result(project: Project, caplog: Log) -> None:
    installed(project, 1, PLAIN).f()
    accepting = PLAIN.replace("cached", "cached(untracked=['package:scoring'])")
    assert (installed(project, 2, accepting).f(), caplog.text) == (1, "")


def test_a_reader_without_the_library_is_not_warned(project: Project, caplog: Log) -> None:
    installed(project, 1, LAZY).f()
    assert (project.load(f"from caches import cache\n{LAZY}").f(), caplog.text) == (1, "")


def test_an_upgrade_under_a_running_program_shows_both_versions(project: Project) -> None:
    installed(project, 2, PLAIN).scoring.__version__ = "1.0"
    assert str(libraries.library_version("scoring")) == "1.0/2.0"


def test_the_advisories_have_a_limit(project: Project, cache: Client, monkeypatch: Patch) -> None:
    monkeypatch.setattr(advisories, "MAX_ADVISORIES", 0)
    function = installed(project, 1, PLAIN).f
    function()
    assert not trace_of(cache, function)


# --- secrets --------------------------------------------------------------------------------------

ASKS = (
    "import os\nfrom caches import cache\n"
    "@cache.cached\ndef f(): return len(os.environ['SHOP_API_KEY'])"
)


def test_a_rotated_secret_is_a_hit_with_one_warning(
    project: Project, cache: Client, caplog: Log, monkeypatch: Patch
) -> None:
    monkeypatch.setenv("SHOP_API_KEY", "hunter2")
    function = project.load(ASKS).f
    assert ([function(), function()], caplog.text) == ([7, 7], "")
    monkeypatch.setenv("SHOP_API_KEY", "hunter22")
    assert [function(), function()] == [7, 7]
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
def test_a_secret_that_the_key_leaves_out_is_reported_too(
    project: Project, caplog: Log, monkeypatch: Patch, name: str
) -> None:
    for secret, warnings in (("hunter2", 0), ("hunter2", 0), ("hunter22", 1)):
        monkeypatch.setattr(secrets, "_firsts", {})  # as in a new process
        monkeypatch.setenv("SHOP_API_KEY", secret)
        assert getattr(project.load(SHOP), name)() == 7
        assert caplog.text.count("the secret SHOP_API_KEY") == warnings


@pytest.mark.parametrize("key", [b"the key of a colleague", b""])
def test_only_its_owner_can_compare_a_guessable_secret(
    project: Project, cache: Client, caplog: Log, monkeypatch: Patch, key: bytes
) -> None:
    monkeypatch.setenv("SHOP_API_KEY", "hunter2")
    function = project.load(ASKS).f
    function()
    [advisory] = (unpack_trace(trace_of(cache, function)) or Trace()).advisories
    monkeypatch.setattr(advisories, "_private_key", lambda: key)
    monkeypatch.setenv("SHOP_API_KEY", "hunter22")
    assert (function(), caplog.text) == (7, "")
    monkeypatch.setenv("SHOP_API_KEY", "hunter2")
    function.refresh()
    again = (unpack_trace(trace_of(cache, function)) or Trace()).advisories
    assert advisory.states not in [other.states for other in again]


@pytest.mark.parametrize("key", [b"the key of a colleague", b""])
def test_a_colleague_is_told_once_of_another_random_secret(
    project: Project, caplog: Log, monkeypatch: Patch, key: bytes
) -> None:
    token = "3f9a0c1d2e4b5a69788796a5"[: secrets.MIN_RANDOM_CHARS]
    assert not secrets.is_random("SHOP_API_KEY", token[:-1])
    assert not secrets.is_random("SHOP_PASSWORD", token)
    monkeypatch.setenv("SHOP_API_KEY", token)
    function = project.load(ASKS).f
    function()
    monkeypatch.setattr(advisories, "_private_key", lambda: key)
    assert (function(), caplog.text) == (len(token), "")
    monkeypatch.setenv("SHOP_API_KEY", f"{token}0")
    assert [function(), function()] == [len(token)] * 2
    assert caplog.text.count("a different value of the secret SHOP_API_KEY") == 1


@pytest.mark.parametrize("kind", [Kind.FILE, Kind.PICKLED])
def test_a_forged_trace_cannot_pass_another_input_off_as_an_advisory(kind: Kind) -> None:
    forged = Trace()
    object.__setattr__(forged, "advisories", (Input(kind, Root.NONE, b"this"),))
    assert unpack_trace(forged.pack()) is None
