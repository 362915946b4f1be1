"""One object gets one warning, and following a warning's advice ends it and gives hits."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest

from tests.harness.memory_node import Memory
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.projects import Project, fill
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client, constant
from tiercluster.common.recent import Recent
from tiercluster.memoize import caveats
from tiercluster.memoize.calls import history
from tiercluster.memoize.calls.cached_calls import CachedCalls, Caching
from tiercluster.memoize.calls.single_flight import SINGLE_FLIGHT_LOCK_S

from .timed import JUDGED, Machine, machine

__all__ = ["machine"]
pytestmark = pytest.mark.usefixtures("lenient")

Log = pytest.LogCaptureFixture
Patch = pytest.MonkeyPatch
OPTION = re.compile(r"\b(\w+)=(?!=)|(constant)\(\)|(__cache_key__)")
QUIET = "tiercluster.procedures.failures.QUIET_S"  # in which a client does not repeat a warning
PROGRAM = """
    import os, pathlib, threading, time, tiercluster
    from caches import RUNS, cache

    $definitions

    @cache.cached($options)
    def f(x=0):
        RUNS.append(x)
        $body
"""
SESSION = """
    class Session:
        def __init__(self):
            self.host, self.last, self.pool = "a", 0.0, $pool

        def get(self):
            self.gaps = [self.last]
            self.last = time.perf_counter()
            return self.host

    S = $session
"""
COUNTER = """
    class Meter:
        calls = 0

        def __init__(self):
            self.calls = 0

        def read(self):
            self.calls += 1
            return 1

    M = Meter()
"""
KIT = {
    "kit/__init__.py": """
class Field:
    def __get__(self, instance, owner): return 1
class Model: pass
class StoreClient:
    def __init__(self): self.headers = {}
    def get_object(self): return 1
""",
    "duckdb.py": """
class Error(Exception): ...
def default_connection(): raise Error
def sql(query): pass
""",
    "kit-1.dist-info/RECORD": "kit/__init__.py,,\nduckdb.py,,\n",
}


def program(definitions: str, body: str, options: str = "") -> str:
    return fill(PROGRAM, definitions=definitions, body=body, options=options)


class Fix(NamedTuple):
    """How a program follows some advice: with options of the decorator, or other definitions."""

    options: str = ""
    definitions: str | None = None


class Case(NamedTuple):
    """A program that gets a warning, and the fix for each option that the warning names."""

    definitions: str
    read: str
    advice: dict[str, Fix]
    argument: str = "0"
    options: str = ""  # with which it gets the warning


def declared(name: str, options: str = "depends_on=[lambda: 1]") -> dict[str, Fix]:
    """Return the advice about a hidden input, whose two options go together."""
    return dict.fromkeys(("depends_on", "untracked"), Fix(f"{options}, untracked=[{name!r}]"))


CONSTANT_SESSION = fill(SESSION, pool=None, session="tiercluster.constant(Session())")
CASES = {
    "a session that is partly hidden": Case(
        fill(SESSION, pool="threading.local()", session="Session()"),
        "S.get()",
        {
            "hash_by": Fix("hash_by={Session: lambda session: session.host}"),
            "untracked": Fix("untracked=['S']"),
        },
    ),
    "a session that changes": Case(
        fill(SESSION, pool=None, session="Session()"),
        "S.get()",
        {"constant": Fix(definitions=CONSTANT_SESSION)},
    ),
    "a global that counts": Case(
        COUNTER, "M.read()", {"untracked": Fix("untracked=['Meter.calls']")}
    ),
    "an argument that counts": Case(
        COUNTER, "x.read()", {"untracked": Fix("untracked=['Meter.calls']")}, argument="Meter()"
    ),
    "an argument that changes": Case(
        fill(SESSION, pool=None, session="Session()"),
        "x.get()",
        {"constant": Fix(definitions=CONSTANT_SESSION)},
        argument="S",
    ),
    "an argument without a key": Case(
        """
        class Reader:
            def __init__(self): self.rows = iter([])
        """,
        "1",
        {
            "hash_by": Fix("hash_by={Reader: lambda reader: 1}"),
            "ignore": Fix("ignore=['x']"),
            "__cache_key__": Fix(
                definitions="""
                    class Reader:
                        def __cache_key__(self): return 1
                """
            ),
        },
        argument="Reader()",
    ),
    "a lookup": Case("N = 1", "globals()['N']", declared("globals", "depends_on=[lambda: N]")),
    "a lookup in an argument": Case(
        "def g(): return eval('1')", "x()", declared("eval"), argument="g"
    ),
    "a table": Case("import duckdb", "x and duckdb.sql('select * from stock')", declared("stock")),
    "fields": Case(
        """
        import kit
        class Person(kit.Model): age = kit.Field()
        """,
        "Person().age",
        {"version": Fix("version=1")},
    ),
    "an inner dependency": Case(
        """
        @cache.cached(depends_on=[lambda n: n])
        def inner(n): return n
        """,
        "inner(1)",
        declared("depends_on:app.inner"),
    ),
    "a pickle": Case(
        """
        import pickle
        class C: pass
        DATA = pickle.dumps(C())
        """,
        "bool(pickle.loads(DATA))",
        {"depends_on": Fix("depends_on=[C]")},
    ),
    "an unwatched import": Case(
        "import importlib",
        "importlib.import_module('math').pi",
        declared("importlib.import_module", "watch=False, depends_on=[lambda: 1]"),
        options="watch=False",
    ),
    "a pool whose initializer is hidden": Case(
        """
        import concurrent.futures
        POOL = concurrent.futures.Executor()
        """,
        "POOL.shutdown()",
        declared("POOL"),
    ),
}


def advised(caplog: Log, about: str = "") -> set[str]:
    """Return the options that the only warning names, and forget that warning."""
    (warning,) = caplog.messages
    caplog.clear()
    assert about in warning
    return {"".join(found) for found in OPTION.findall(warning)}


def warnings_of(project: Project, caplog: Log, source: str, argument: str) -> tuple[list[str], int]:
    """Run a program as a new process would. Return its warnings, and how often its function ran."""
    caplog.clear()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(caveats, "_logged", Recent(caveats.MAX_REMEMBERED))
        patch.setattr(QUIET, 0.0)
        app = project.load(source, KIT)
        app.f(eval(argument, vars(app)))  # noqa: S307
    return caplog.messages, len(app.RUNS)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("name", CASES)
def test_each_option_that_a_warning_names_ends_it(project: Project, caplog: Log, name: str) -> None:
    case = CASES[name]
    body = f"return {case.read}"
    warnings_of(project, caplog, program(case.definitions, body, case.options), case.argument)
    assert advised(caplog) == case.advice.keys()

    for fix in dict.fromkeys(case.advice.values()):
        source = program(fix.definitions or case.definitions, body, fix.options)
        assert warnings_of(project, caplog, source, case.argument) == ([], 1)
        assert warnings_of(project, caplog, source, case.argument) == ([], 0)


def assert_silent_hit(project: Project, caplog: Log, source: str, argument: str = "0") -> None:
    assert warnings_of(project, caplog, source, argument)[0] == []
    assert warnings_of(project, caplog, source, argument) == ([], 0)


@pytest.mark.parametrize("make_iterator", [iter, partial(map, int), lambda ns: (n for n in ns)])
def test_a_list_in_place_of_an_iterator_ends_the_warning(
    cache: Client, caplog: Log, make_iterator: Callable[[range], Iterator[int]]
) -> None:
    total = cache.cached(lambda numbers: sum(numbers))
    assert total(make_iterator(range(3))) == 3
    assert "Pass a list instead" in caplog.text

    caplog.clear()
    assert total([0, 1, 2]) == 3
    assert caplog.messages == []


def test_hash_by_gives_a_closure_a_key(project: Project, caplog: Log) -> None:
    source = """
        from caches import RUNS, cache

        class Reader:
            def __init__(self): self.rows = iter([])

        def make(held):
            return lambda x: RUNS.append(held)

        f = cache.cached($options)(make(Reader()))
    """
    warnings_of(project, caplog, fill(source, options=""), "0")
    assert advised(caplog, "its variable 'held' cannot be hashed") == {"hash_by"}
    assert_silent_hit(project, caplog, fill(source, options="hash_by={Reader: bool}"))


def test_hash_by_replaces_a_constant_without_effect(project: Project, caplog: Log) -> None:
    definitions = """
        class Reader:
            def __init__(self): self.rows = iter([])

        V = $value
    """
    source = program(fill(definitions, value="tiercluster.constant(Reader())"), "pass")
    warnings_of(project, caplog, source, "0")
    assert advised(caplog, "Do not wrap") == {"hash_by"}

    source = program(fill(definitions, value="Reader()"), "V.rows", "hash_by={Reader: bool}")
    assert_silent_hit(project, caplog, source)


# --- files ----------------------------------------------------------------------------------------


class FileCase(NamedTuple):
    """A function's body, its options before and after the advice, and a limit to lower."""

    body: str
    after: str
    before: str = ""
    limit: tuple[str, int] | None = None


MARKER = "untracked=['data/'], depends_on=['stamp.txt']"
READ_ALL = "[path.read_text() for path in pathlib.Path('data').iterdir()]"
FILE_CASES = {
    "uses the folder data": FileCase(READ_ALL, MARKER, limit=("files.MAX_FILES", 9)),
    "files, too many to check": FileCase(READ_ALL, MARKER, limit=("watching.MAX_WATCHED", 9)),
    "too long to be stored": FileCase(READ_ALL, MARKER, limit=("traces.MAX_TRACE_BYTES", 200)),
    "holds more than": FileCase(
        "pass", "depends_on=['stamp.txt']", "depends_on=['data']", ("files.MAX_FILES", 9)
    ),
    "does not exist": FileCase(
        "pass",
        "depends_on=['stump.txt'], untracked=['missing:*stump.txt']",
        "depends_on=['stump.txt']",
    ),
    "changed while the function was running": FileCase(
        "(path := pathlib.Path('stamp.txt')).write_text(path.read_text() + '1')",
        "untracked=['stamp.txt']",
    ),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("about", FILE_CASES)
def test_the_advice_about_files_ends_the_warning(
    project: Project, caplog: Log, monkeypatch: Patch, tmp_path: Path, about: str
) -> None:
    body, after, before, limit = FILE_CASES[about]
    (tmp_path / "work" / "data").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    for name in ("stamp.txt", *(f"data/{n}.csv" for n in range(20))):
        Path(name).write_text(name)
    if limit:
        monkeypatch.setattr(f"tiercluster.memoize.inputs.{limit[0]}", limit[1])
    warnings_of(project, caplog, program("import duckdb", body, before), "0")
    assert advised(caplog, about) == set(re.findall(r"(\w+)=", after))
    assert_silent_hit(project, caplog, program("import duckdb", body, after))


# --- batches, libraries and secrets ---------------------------------------------------------------


@pytest.mark.slow_after_first
@pytest.mark.parametrize("option", ["split", "shared"])
def test_either_option_ends_the_doubt_about_an_argument_of_a_batch(
    project: Project, caplog: Log, option: str
) -> None:
    source = """
        from caches import RUNS, cache

        @cache.batched($options)
        def g(xs, ys):
            RUNS.extend(xs)
            return xs

        def f(x):
            return g([1, 2], [3, 4])
    """
    warnings_of(project, caplog, fill(source, options=""), "0")
    assert advised(caplog, f"{option}=['ys']") == {"split", "shared"}
    assert_silent_hit(project, caplog, fill(source, options=f"{option}=['ys']"))


def test_untracked_keeps_a_result_from_before_an_upgrade(
    project: Project, caplog: Log, monkeypatch: Patch
) -> None:
    def runs_with(version: int, options: str = "") -> int:
        files = {"scoring.py": "N = 1", f"scoring-{version}.dist-info/RECORD": "scoring.py,,\n"}
        app = project.load(program("import scoring", "return scoring.N", options), files)
        app.f()
        return len(app.RUNS)

    # The results of release 0.2 have no history, so there is no `keep` command for them.
    with monkeypatch.context() as patch:
        patch.setattr(history, "MAX_RECORDED_CODES", 0)
        assert runs_with(1) == 1
    assert (runs_with(2), advised(caplog, "package:scoring")) == (1, {"untracked"})
    assert (runs_with(3, "untracked=['package:scoring']"), caplog.messages) == (0, [])


def test_untracked_keeps_a_result_of_an_older_secret(
    project: Project, caplog: Log, monkeypatch: Patch
) -> None:
    body = "return bool(os.environ['SHOP_API_KEY'])"
    for seed in (1, 2):
        monkeypatch.setenv("SHOP_API_KEY", Random(seed).randbytes(20).hex())
        warnings_of(project, caplog, program("", body), "0")
    assert advised(caplog, "env:SHOP_API_KEY") == {"untracked"}
    source = program("", body, "untracked=['env:SHOP_API_KEY']")
    assert warnings_of(project, caplog, source, "0") == ([], 0)


def test_hmac_key_lets_a_pickle_be_stored(
    served: ServedCluster, tmp_path: Path, caplog: Log
) -> None:
    source = program("class C: pass", "return C()")
    with (
        Client(served.address, timeout=WAIT_TIMEOUT_S) as client,
        Project(tmp_path / "a", client) as project,
    ):
        warnings_of(project, caplog, source, "0")
    assert advised(caplog) == {"hmac_key"}
    with (
        Client(served.address, timeout=WAIT_TIMEOUT_S, hmac_key=b"k" * 32) as client,
        Project(tmp_path / "b", client) as project,
    ):
        assert_silent_hit(project, caplog, source)


# --- timing ---------------------------------------------------------------------------------------


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("about", "name", "options"),
    [
        ("until a call takes longer", "f", {}),
        ("is slower with the cache", "f", {"ttl": 600}),
        ("blocks the event loop", "slowly", {}),
    ],
)
def test_constant_ends_a_warning_about_slow_checks(
    machine: Machine,
    cache: Client,
    caplog: Log,
    monkeypatch: Patch,
    about: str,
    name: str,
    options: Any,
) -> None:
    def runs_of_process() -> int:
        monkeypatch.setattr(caveats, "_logged", Recent(caveats.MAX_REMEMBERED))
        f = cache.cached(untracked=["machine"], **options)(getattr(machine.app, name))
        return machine.runs_in(2 * JUDGED, f if name == "f" else lambda x: asyncio.run(f(x)), 1)

    machine.app.Table.__cache_key__ = eval("lambda _: machine.compute(0.03)", vars(machine.app))  # noqa: S307
    runs_of_process()
    assert advised(caplog, about) == {"constant"}
    constant(machine.app.TABLE)
    runs_of_process()
    assert (runs_of_process(), caplog.messages) == (0, [])


def test_a_fixed_duration_ends_the_warning_about_a_lost_lock(
    memory: Memory, caplog: Log, monkeypatch: Patch
) -> None:
    def blocking() -> float:
        memory.now += 2 * SINGLE_FLIGHT_LOCK_S  # without a renewal
        return memory.now

    def call(lock: float) -> Any:
        calls = CachedCalls(memory.api, blocking, Caching(key=str(lock), lock=lock))
        return memory.run(calls.call((), {}))

    monkeypatch.setattr(QUIET, 0.0)
    call(lock=True)
    assert advised(caplog, "lock was lost") == {"lock"}
    first = call(3 * SINGLE_FLIGHT_LOCK_S)
    assert (call(3 * SINGLE_FLIGHT_LOCK_S), caplog.messages) == (first, [])
