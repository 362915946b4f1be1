"""Whatever a function reads from the user's code is in its key, or is named in a warning."""

from __future__ import annotations

import os
import sys
import weakref
from importlib import reload
from pathlib import Path
from typing import Any
from unittest.mock import create_autospec

import numpy
import pytest

from tests.harness.cluster import wait_until
from tests.harness.program_parts import HEAD, LIBRARY_PARTS, PARTS, filled
from tests.harness.projects import Project, fill
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client, local
from tiercluster.cluster.cluster_store import ClusterStore
from tiercluster.cluster.protocol.messages import Kind
from tiercluster.common.recent import Recent
from tiercluster.errors import NotRemembered, Unavailable
from tiercluster.memoize.code import origins
from tiercluster.memoize.reach.reach import reach_of
from tiercluster.memoize.reach.tracking import Tracking
from tiercluster.procedures import unconfirmed

Log = pytest.LogCaptureFixture
FRAMEWORKS = {
    "kit.dist-info/RECORD": "kit.py,,\nduckdb.py,,",
    "duckdb.py": """
class Error(Exception): ...
def default_connection(): raise Error
def sql(text): ...
def connect(): return type('C', (), {'execute': id})()
""",
    "kit.py": """
import dataclasses, functools
class Field:
    def __get__(self, instance, kind): return self
@dataclasses.dataclass
class Rate:
    n: int
class Model:
    def __init__(self): type(self)._uses = Rate(id(self))
class Retry:
    def __init__(self, tries): self.tries, self.calls, self.log = tries, 0, []
    def __call__(self, function):
        mode = self.tries
        def counting():
            self.calls += 1
            self.log.append(id(self))
            return function() * self.tries
        def noting():
            noting.mode = mode
            return function() * mode
        return functools.wraps(function)(counting if function.__name__ == 'g' else noting)
def traced(function):
    return lambda: (function.__name__, function())
def counted(function):
    def counting():
        function.calls = 1
        return function()
    return counting
def checked(function):
    return functools.wraps(function)(lambda: function())
""",
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", PARTS | LIBRARY_PARTS)
def test_an_edit_counts_and_a_docstring_does_not(project: Project, caplog: Log, kind: str) -> None:
    template = """
        $head
        $definition
        RUNS = []

        @cache.cached
        def f():
            NOTE
            RUNS.append(0)
            return repr($read)
    """
    part = (PARTS | LIBRARY_PARTS)[kind]
    program = fill(template, head=HEAD, definition=part.definition, read=part.read)
    first = project.load(filled(program, "thing", 1)).f()

    # New comments and docstrings, and all code one line lower.
    is_read_by_library = kind in ("pydantic", "wrapt")  # which may use the docstring
    note = "pass  # how" if is_read_by_library else "'Why.'  # and how"
    app = project.load("\n" + filled(program, "thing", 1, note=note))
    assert (app.f(), app.RUNS) == (first, [])

    # Another number in the source.
    app = project.load(filled(program, "thing", 2))
    assert app.f() == app.f() != first
    assert len(app.RUNS) == 1

    # Another number while the program runs.
    exec(filled(part.change or part.definition, "thing", 4), vars(app))  # noqa: S102
    assert app.f() == app.f.__wrapped__()
    assert not caplog.messages


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("import_above", "import_inside", "read"),
    [
        ("import kit.rates", "", "kit.rates.N"),
        ("from kit import rates as r", "", "r.get()"),
        ("", "import kit.rates", "kit.rates.N"),
        ("", "import kit.rates as r", "[r.N for _ in 'a'][0]"),
        ("", "from kit import rates", "rates.get()"),
        ("", "from kit.rates import N as n, get", "n"),
        ("import kit", "", "kit.late()"),
    ],
)
def test_of_another_module_only_what_is_used_counts(
    project: Project, import_above: str, import_inside: str, read: str
) -> None:
    template = """
        $above
        from caches import RUNS, cache

        @cache.cached
        def f():
            RUNS.append(0)
            $inside
            return $read
    """
    program = fill(template, above=import_above, inside=import_inside, read=read)
    files = {
        "kit/__init__.py": """
            def late():
                from .rates import get
                return get()
        """,
        "kit/rates.py": """
            N, UNUSED = $n, $unused
            def get(): return N
        """,
    }
    assert [project.load(program, files, n=n, unused=1).f() for n in (1, 2)] == [1, 2]

    app = project.load(program, files, n=2, unused=2)
    assert (app.f(), app.RUNS) == (2, [])


def test_a_module_that_is_used_as_a_whole_counts_as_a_whole(project: Project) -> None:
    program = """
        import rates
        from caches import cache

        @cache.cached
        def f(name):
            return getattr(rates, name)
    """
    assert [project.load(program, {"rates.py": "N = $n"}, n=n).f("N") for n in (1, 2)] == [1, 2]


def test_an_object_that_others_replace_meanwhile_is_no_change_of_its_own(project: Project) -> None:
    program = """
        from string import Template
        from caches import cache

        WORD = Template("old")

        @cache.cached(untracked=["meanwhile"])
        def g():
            meanwhile()
            return WORD.substitute()
    """
    app = project.load(program)
    old = app.WORD
    app.meanwhile = lambda: setattr(app, "WORD", app.Template("new"))
    assert app.g() == "new"

    app.WORD = old
    app.meanwhile = lambda: None
    assert app.g() == "old"


def test_a_library_that_is_installed_beside_the_code_counts_by_its_build(project: Project) -> None:
    program = """
        import rates
        from caches import cache

        @cache.cached
        def f():
            return rates.N
    """
    library = {"r.dist-info/RECORD": "rates.py,,", "rates.py": "N = $n"}
    assert [project.load(program, library, n=n).f() for n in (1, 2)] == [1, 2]


def test_a_docstring_counts_if_the_code_reads_it(project: Project) -> None:
    program = """
        from caches import cache

        def tool():
            "$text"

        @cache.cached
        def f():
            return tool.__doc__
    """
    assert [project.load(program, text=text).f() for text in "ab"] == ["a", "b"]


def test_sentinels_are_told_apart(project: Project) -> None:
    program = """
        from caches import cache

        A, B = object(), object()
        MODE = A

        @cache.cached
        def f():
            return MODE is A
    """
    app = project.load(program)
    assert app.f()
    app.MODE = app.B
    assert not app.f()


def test_an_installed_package_counts_by_name_unless_it_caches_its_own_functions(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = """
        import rates
        from caches import cache

        N = $own

        @cache.cached
        def f():
            return N + rates.N
    """
    monkeypatch.setattr(origins, "_adopted", set())

    def key_with(**numbers: int) -> Any:
        files = {"rates.py": "N = $other"}
        return project.load(program, files, "site-packages", **numbers).f.key_for()

    assert key_with(own=1, other=1) == key_with(own=1, other=2) != key_with(own=2, other=2)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("counter", "count"),
    [
        ("n = 0", "global n; n += 1"),
        ("n = 0", "global n; n = n + len(str(x))"),
        ("n = [0]", "n[0] += 1"),
        ("n = collections.Counter()", "n[f'{x}', str(x)] += 1"),
        ("n = {'f': []}", "n['f'].append(x)"),
        ("n = set()", "n.add(x)"),
        ("n = types.SimpleNamespace(calls=0)", "n.calls += 1"),
        pytest.param(
            """
            class N:
                calls = 0
                def __init__(self): N.calls += 1
            """,
            "N()",
            id="in a class",
        ),
        pytest.param(
            """
            n, lock = 0, threading.Lock()
            def count():
                global n
                with lock:
                    n += 1
            """,
            "count()",
            id="under a lock",
        ),
    ],
)
def test_a_function_may_count_its_calls_in_a_global(
    project: Project, caplog: Log, counter: str, count: str
) -> None:
    program = """
        import collections, threading, types
        from caches import RUNS, cache

        $counter

        @cache.cached
        def f(x):
            RUNS.append(x)
            $count
            return x
    """
    for runs in ([1, 2], []):
        app = project.load(program, counter=counter, count=count)
        assert ([app.f(1), app.f(2), app.f(1)], app.RUNS) == ([1, 2, 1], runs)
    assert not caplog.messages


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("start", "change"),
    [
        ("0", "global n; n += 1; x = x or n"),
        ("{}", "n[x] = n.get(x, 0) + 1"),
        ("random.Random(1)", "n.random()"),
        ("numpy.random.default_rng(1)", "n.random()"),
        ("random.Random(1)", "(lambda rng: rng.random())(n)"),
    ],
)
def test_its_own_changes_of_what_it_reads_are_never_skipped(
    project: Project, caplog: Log, start: str, change: str
) -> None:
    program = """
        import numpy, random
        from caches import RUNS, cache

        n = $start

        @cache.cached
        def f(x):
            RUNS.append(x)
            $change
            return x
    """
    for _ in range(2):
        app = project.load(program, start=start, change=change)
        assert [app.f(1), app.f(2), app.f(1)] == app.RUNS == [1, 2, 1]
    assert "global app.n" in caplog.messages[0]


def test_a_change_by_others_counts_even_after_its_own(project: Project) -> None:
    program = """
        from caches import cache

        MEMO = {}

        @cache.cached
        def size():
            return len(MEMO)

        @cache.cached
        def f(x):
            return MEMO.setdefault(x, "own")
    """
    app = project.load(program)
    assert [app.size(), app.f(1), app.size()] == [0, "own", 1]
    app.MEMO[1] = "other"
    assert app.f(1) == "other"


def test_a_result_is_not_stored_if_others_changed_a_global_meanwhile(
    project: Project, caplog: Log
) -> None:
    program = """
        from caches import cache

        RATES = [1]

        @cache.cached(untracked=["meanwhile"])
        def f():
            meanwhile()
            return RATES[-1]
    """
    app = project.load(program)
    app.meanwhile = lambda: app.RATES.append(2)
    assert app.f() == 2

    app.meanwhile = lambda: None
    app.RATES = [1]
    assert app.f() == 1
    assert "global app.RATES changed while" in caplog.text


@pytest.mark.usefixtures("lenient")
@pytest.mark.parametrize(
    ("definition", "read", "advice"),
    [
        ("N = 1", "globals()['N']", "untracked=['globals']"),
        ("class C(kit.Model): age = kit.Field()", "bool(C)", "version=1"),
        ("import duckdb", "duckdb.sql('with t as (from stock) from t')", "untracked=['stock']"),
    ],
)
def test_what_cannot_be_checked_runs_uncached_until_it_is_declared(
    project: Project, caplog: Log, definition: str, read: str, advice: str
) -> None:
    program = """
        import kit
        from caches import RUNS, cache

        $definition

        @cache.cached($options)
        def f(x=0):
            RUNS.append(x)
            return $read

        @cache.cached
        def caller():
            return f()
    """
    app = project.load(program, FRAMEWORKS, definition=definition, read=read, options="")
    assert (app.f(1) == app.f(1), app.RUNS) == (True, [1, 1])
    (warning,) = caplog.messages
    assert warning.startswith("app.f runs without the cache")
    assert advice in warning

    app = project.load(program, FRAMEWORKS, definition=definition, read=read, options=advice)
    app.caller()
    assert (app.caller.explain().reason, caplog.messages) == ("hit", [warning])


@pytest.mark.parametrize("pattern", ["get", "N", "rates.*", "*"])
def test_untracked_names_do_not_count(project: Project, pattern: str) -> None:
    program = """
        from caches import cache
        from rates import get

        @cache.cached(untracked=["$pattern"])
        def f():
            return $result
    """
    rates = """
        N = $n
        def get(): return N
    """

    def call(result: str, n: int) -> Any:
        return project.load(program, {"rates.py": rates}, pattern=pattern, result=result, n=n).f()

    assert [call("get()", n=1), call("get()", n=2)] == [1, 1]
    assert call("get() + 1", n=2) == 3


SIZE_OF_GLOBAL = """
    from caches import cache

    @cache.cached
    def f():
        return len(BIG)
"""


def test_a_global_of_plain_values_is_hashed_only_once(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = project.load(SIZE_OF_GLOBAL)
    app.BIG = [bytes(2**20), {"words": ["a", "b"]}]
    key = app.f.key_for()
    with monkeypatch.context() as patch:
        patch.delattr("tiercluster.memoize.reach.variable_hasher.VariableHasher.describe")
        patch.delattr("tiercluster.values.digests.xxh3_128")
        assert app.f.key_for() == key


def test_a_deleted_array_is_not_kept_alive(project: Project) -> None:
    app = project.load(SIZE_OF_GLOBAL)
    app.BIG = numpy.zeros(9)
    app.f()
    array = weakref.ref(app.BIG)
    del app.BIG
    assert array() is None


def test_what_is_remembered_is_limited() -> None:
    recent = Recent[str, int](2)
    for at, key in enumerate("abac"):
        recent.put(key, at)
    assert list(map(recent.get, "abc")) == [2, None, 3]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("method", "arguments", "stored_count", "recomputed"),
    [("invalidate", [5], 2, [5]), ("refresh", [5], 3, [5]), ("clear", [], 0, [5, 6])],
)
def test_an_invalidation_reaches_all_versions(
    project: Project,
    cache: Client,
    method: str,
    arguments: list[int],
    stored_count: int,
    recomputed: list[int],
) -> None:
    old_program = """
        from caches import RUNS, cache

        @cache.cached
        def f(x=0):
            RUNS.append(x)
            return x + N
    """
    new_program = """
        from caches import cache

        N = 2

        @cache.cached(version=2)
        def f(x=0, y=1):
            return x * N
    """
    old = project.load(old_program)
    new = project.load(new_program)
    for old.N in (1, 3):
        old.f(5), old.f(6)

    getattr(new.f, method)(*arguments)
    assert len(list(cache.scan())) == stored_count

    old.RUNS.clear()
    old.f(5), old.f(6)
    assert recomputed == old.RUNS


def test_an_invalidation_reaches_a_running_call_of_another_version(project: Project) -> None:
    old_program = """
        from caches import RUNS, cache

        @cache.cached(untracked=["meanwhile"])
        def f(x):
            RUNS.append(x)
            return meanwhile(x)
    """
    new_program = """
        from caches import cache

        @cache.cached
        def f(x):
            return 0
    """
    old = project.load(old_program)
    old.meanwhile = project.load(new_program).f.invalidate
    assert [old.f(1), old.f(1), old.RUNS] == [True, True, [1, 1]]


def test_failed_invalidations_are_remembered_like_keys_not_like_prefixes(
    served: ServedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    delete = create_autospec(ClusterStore.delete_selected, side_effect=ClusterStore.delete_selected)
    monkeypatch.setattr(ClusterStore, "delete_selected", delete)
    monkeypatch.setattr(unconfirmed, "MAX_BULK_DELETES", 0)
    monkeypatch.setattr(unconfirmed, "MAX_KEYS", 8)  # for two calls, and their callers' tags
    with Client(served.address, namespace="away", timeout=30, on_error="miss") as client:
        drawn = client.cached(lambda x: os.urandom(8))
        old = [drawn(x) for x in range(3)]
        with monkeypatch.context() as patch:
            patch.setattr(delete, "side_effect", Unavailable("away"))
            assert [drawn.invalidate(x) for x in (0, 1, 1)] == [False] * 3
            with pytest.raises(NotRemembered, match="at most 8 keys"):
                drawn.invalidate(2)
            # The hit comes first: the others retry their invalidations, which opens the breaker.
            assert [drawn(x) == old[x] for x in (2, 1, 0)] == [True, False, False]
        wait_until(lambda: not client.stats().unconfirmed, "the retries")
        assert list(client.scan()) == [drawn.key_for(2)]


def test_an_invalidation_asks_one_node(served: ServedCluster, cache: Client) -> None:
    function = cache.cached(lambda: 1)
    function()
    for node in ("n1", "n2"):
        served[node].seen.clear()
    assert [function.invalidate(), function.invalidate()] == [True, False]
    kinds = Kind.SCAN, Kind.DELETE_PREFIX
    assert sum(any(r.kind in kinds for r in served[node].seen) for node in ("n1", "n2")) == 1


@pytest.mark.parametrize("decorator", ["kit.traced", "kit.counted"])
def test_the_client_of_a_cached_function_in_a_wrapper_does_not_count(
    project: Project, decorator: str
) -> None:
    """Ray wraps the methods of an actor like this."""
    program = """
        import kit
        from caches import cache

        @$decorator
        @cache.cached
        def g():
            return 1

        @cache.cached
        def f():
            return g()
    """
    app = project.load(program, FRAMEWORKS, decorator=decorator)
    symbols = reach_of(app.f, Tracking(), "").digests_by_symbol
    assert "function app.g" in symbols
    assert [label for label in symbols if "_run" in label or "tiercluster" in label] == []


def test_a_hit_takes_one_round_trip(project: Project, cache: Client) -> None:
    program = """
        from caches import cache

        N = [1]

        @cache.cached
        def f():
            return N
    """
    app = project.load(program)
    app.f()
    before = cache.stats().calls
    assert (app.f(), cache.stats().calls) == ([1], before + 1)


def test_what_another_cached_function_has_changed_is_an_input(project: Project) -> None:
    program = """
        import numpy
        from caches import cache

        MODEL = numpy.zeros(1)

        @cache.cached
        def fit(n):
            MODEL.fill(n)

        @cache.cached
        def f():
            return MODEL.item()
    """
    app = project.load(program)
    for n in (1, 2):
        app.fit(n)
        assert app.f() == n


# Definitions with a number, and an expression that depends on it. The argument x is ``given``.
INDIRECT_READS = {
    "a table in SQL": (
        """
        import polars
        sales = polars.DataFrame({"a": [$n]})
        """,
        "polars.sql('select a from sales').collect().item()",
    ),
    "a variable in a query": (
        """
        import pandas
        N, QUERY = $n, "a > @N"
        """,
        "len(pandas.DataFrame({'a': [1]}).query(QUERY))",
    ),
    "an annotation": (
        """
        import pydantic
        @pydantic.validate_call
        def g(n: (int, str)[$n]): return n
        """,
        "g('1')",
    ),
    "the command line": (
        """
        import sys
        sys.argv[:] = ["$n"]
        """,
        "sys.argv[0]",
    ),
    "the docstring of an argument": ("def given(): '$n'", "x.__doc__"),
    "a docstring that inspect reads": (
        """
        from inspect import getdoc
        def g(): "$n"
        """,
        "getdoc(g)",
    ),
    "a subclass of an argument": (
        """
        class given: pass
        class Sub(given): n = $n
        """,
        "x.__subclasses__()[0].n",
    ),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", INDIRECT_READS)
def test_what_is_read_indirectly_counts(
    project: Project, caplog: Log, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    program = """
        from caches import RUNS, cache

        given = None
        $definitions

        @cache.cached
        def f(x):
            RUNS.append(x)
            return $read
    """
    definitions, read = INDIRECT_READS[kind]
    monkeypatch.setattr("sys.argv", [])
    for n, runs in ((0, 1), (1, 1), (0, 0)):
        app = project.load(program, definitions=definitions, read=read, n=n)
        exec("f(given)", vars(app))  # noqa: S102 - Polars searches the stack
        assert (len(app.RUNS), caplog.messages) == (runs, [])


# Definitions with a number, and an expression through which only a library can get at it.
SEEN_BY_LIBRARIES = {
    "a private field": ("class C(kit.Model): _RATE = kit.Rate($n)", "C()._RATE.n"),
    "a public field": ("class C(kit.Model): RATE = kit.Rate($n)", "bool(C)"),
    "a class in a quoted annotation": (
        """
        class A: n = $n
        class B: a: "list[A]"
        """,
        "bool(B)",
    ),
    "a quoted alias": (
        """
        A = typing.Literal[$n]
        class B: a: list["A"]
        """,
        "bool(B)",
    ),
    "an annotation of a decorated function": (
        """
        class A: n = $n
        @kit.checked
        def g(a: "A" = 0): ...
        """,
        "g()",
    ),
    "a type hint": (
        """
        class A: n = $n
        def g(a: "A"): ...
        """,
        "typing.get_type_hints(g)['a'].n",
    ),
    "an option in a decorator's object": (
        """
        @kit.Retry($n)
        def g(): return 1
        """,
        "g()",
    ),
    "an option in a decorator's closure": (
        """
        @kit.Retry($n)
        def h(): return 1
        """,
        "h()",
    ),
    "a traced function": (
        """
        @kit.traced
        def g(): return $n
        """,
        "g()",
    ),
    "a counted function": (
        """
        @kit.counted
        def g(): return $n
        """,
        "g()",
    ),
    "a traced partial": (
        """
        g = functools.partial(abs, $n)
        g.__name__ = "g"
        g = kit.traced(g)
        """,
        "g()",
    ),
    "a context manager as a decorator": (
        """
        @contextlib.contextmanager
        def context(n): yield
        @context($n)
        def g(): ...
        """,
        "g()",
    ),
    "a patch": ("kit.patch = lambda: $n", "kit.patch()"),
    "a function in a formula": ("def scaled(x): return $n", "'y ~ scaled(x)'"),
    "the second table of a query": ("T, S = [$n], []", "duckdb.sql('select a from S s, T')"),
    "a table in a connection's query": (
        """
        T = [$n]
        def link(): return duckdb.connect()
        """,
        "bool(link().execute('from T'))",
    ),
    "a table that an argument names": ("T = [$n]", "duckdb.sql(x)"),
    "the arguments of a pool's initializer": (
        """
        from concurrent.futures import ThreadPoolExecutor
        POOL = ThreadPoolExecutor(1, initializer=id, initargs=($n,))
        """,
        "bool(POOL)",
    ),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", SEEN_BY_LIBRARIES)
def test_what_only_a_library_looks_at_counts(project: Project, caplog: Log, kind: str) -> None:
    program = """
        import contextlib, duckdb, functools, kit, typing
        from caches import RUNS, cache

        $definitions

        @cache.cached
        def f(x):
            RUNS.append(x)
            return $read
    """
    definitions, read = SEEN_BY_LIBRARIES[kind]
    for n, runs in ((0, 1), (1, 1), (0, 0)):
        app = project.load(program, FRAMEWORKS, definitions=definitions, read=read, n=n)
        app.f("from T")
        app.f("from T")
        assert (len(app.RUNS), caplog.messages) == (runs, [])


def test_code_that_a_string_names_counts(project: Project) -> None:
    program = """
        import kit
        from caches import RUNS, cache

        JOB = {"run": "jobs.daily:run"}

        @cache.cached
        def f():
            RUNS.append(0)
            return kit.find(JOB["run"])()
    """
    files = {
        "kit.dist-info/RECORD": "kit.py,,",
        "kit.py": """
            from pkgutil import resolve_name
            find = lambda name: resolve_name(name)
        """,
        "jobs/__init__.py": "",
        "jobs/daily.py": "def run(): return $n",
    }
    for n, runs in ((1, 1), (2, 1), (2, 0)):
        app = project.load(program, files, n=n)
        assert (app.f(), len(app.RUNS)) == (n, runs)


@pytest.mark.slow
def test_a_model_with_a_forward_reference_hits_at_once(project: Project) -> None:
    program = """
        from pydantic import BaseModel
        from caches import RUNS, cache

        class B(BaseModel):
            a: "A"

        class A(BaseModel):
            n: int = 1

        @cache.cached
        def f():
            RUNS.append(0)
            return B(a={}).a.n
    """
    for runs in (1, 0):
        app = project.load(program)
        assert (app.f(), len(app.RUNS)) == (1, runs)


@pytest.mark.parametrize(
    ("imports", "lookup"),
    [
        ("import runpy", "runpy.run_path"),
        ("import sys", "sys.modules.get"),
        ("import importlib.util", "importlib.util.spec_from_file_location"),
        ("from importlib import import_module as load", "load"),
    ],
)
@pytest.mark.usefixtures("lenient")
def test_loading_code_by_name_unwatched_warns(
    project: Project, caplog: Log, imports: str, lookup: str
) -> None:
    program = """
        $imports
        from caches import cache

        @cache.cached(watch=False)
        def f(name):
            return name and $lookup(name)
    """
    project.load(program, imports=imports, lookup=lookup).f(None)
    assert "tiercluster cannot check what that finds" in caplog.text


def test_a_module_counts_that_only_the_function_can_find(project: Project, tmp_path: Path) -> None:
    program = """
        import sys
        from caches import cache

        @cache.cached
        def f(folder):
            sys.path.append(folder)
            import aside
            sys.path.pop()
            return aside.N
    """
    for n in (1, 22):
        app = project.load(program, {"lib/aside.py": "N = $n"}, n=n)
        assert app.f(str(next(tmp_path.rglob("lib")))) == n
        del sys.modules["aside"]


def test_hash_by_of_an_inner_function_hides_nothing_from_its_caller(project: Project) -> None:
    program = """
        from caches import cache

        BUFFER = bytearray(1)

        @cache.cached(hash_by={bytearray: len})
        def size():
            return len(BUFFER)

        def first(): return BUFFER[0]
        def helper(): return first()

        @cache.cached
        def f():
            return size() * helper()
    """
    app = project.load(program)
    for n in (1, 2):
        app.BUFFER[0] = n
        assert app.f() == n


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("module", "value", "use"),
    [
        ("builtins", "{$n: 0}.keys()", "len(x)"),
        ("pandas", "next(pandas.DataFrame({'a': [$n]}).itertuples())", "x.a"),
        ("scipy.sparse", "scipy.sparse.csr_matrix([[$n]]).copy()", "x.max()"),
        ("scipy.stats", "scipy.stats.uniform(0, $n)", "x.rvs()"),
        ("sklearn.neighbors", "sklearn.neighbors.KDTree([[0], [$n]])", "x.query([[1]])"),
    ],
)
def test_an_argument_hits_after_it_was_used(
    project: Project, module: str, value: str, use: str
) -> None:
    program = """
        import $module
        from caches import RUNS, cache

        given = $value

        @cache.cached
        def f(x):
            RUNS.append(x)
            $use
    """
    numpy.random.set_bit_generator(numpy.random.MT19937())  # unseeded, as in a new process
    for n, runs in ((1, 1), (2, 1), (1, 0)):
        app = project.load(program, module=module, value=value, use=use, n=n)
        app.f(app.given)
        app.f(app.given)
        assert len(app.RUNS) == runs


@pytest.mark.parametrize(
    ("change", "is_warned"),
    [
        ("RATE = 2", True),
        ("FILE.write_text('new')", True),
        ("RATE = 2; rate.cache_clear()", False),
        ("OTHER = 2", False),
    ],
)
def test_a_memo_that_may_be_outdated_is_named_in_a_warning(
    project: Project, tmp_path: Path, caplog: Log, change: str, is_warned: bool
) -> None:
    program = """
        import functools
        from caches import cache

        RATE = OTHER = 1

        @functools.cache
        def rate():
            return RATE, FILE.read_text()

        @cache.cached
        def f():
            return rate(), OTHER
    """
    app = project.load(program)
    app.FILE = tmp_path / "rates"
    app.FILE.write_text("old")
    app.f()
    exec(change, vars(app))  # noqa: S102
    app.f()
    assert ["rate.cache_clear()" in warning for warning in caplog.messages] == [True] * is_warned


def test_an_instance_of_a_replaced_class_has_a_key_of_its_own(project: Project) -> None:
    program = """
        import enum
        from caches import RUNS, cache

        class Mode(enum.Enum): FAST = 1

        @cache.cached
        def f(mode):
            RUNS.append(mode)
            return mode is Mode.FAST
    """
    app = project.load(program)
    old = app.Mode.FAST
    exec("class Mode(enum.Enum): FAST = 1", vars(app))  # noqa: S102
    assert [app.f(mode) for mode in (app.Mode.FAST, old, old)] == [True, False, False]
    assert len(app.RUNS) == 2


@pytest.mark.parametrize(
    ("decorator", "definition"),
    [
        ("@dataclasses.dataclass", "class Fit: score: int"),
        ("", "class Fit(typing.NamedTuple): score: int"),
        ("", "class Fit(enum.Enum): GOOD = 1"),
        ("", "class Fit(Exception): pass"),
    ],
)
def test_results_keep_their_classes_after_a_reload(
    decorator: str, definition: str, tmp_path: Path
) -> None:
    program = """
        import kinds
        from caches import RUNS, cache
        from kinds import Fit

        @cache.cached
        def f(x):
            RUNS.append(x)
            return Fit(x), kinds.Fit(x)
    """
    kinds = """
        import dataclasses, enum, typing
        $decorator
        $definition
    """
    with local(tmp_path / "cache", hmac_key="k" * 32) as cache, Project(tmp_path, cache) as project:
        app = project.load(program, {"kinds.py": kinds}, decorator=decorator, definition=definition)
        reload(app.kinds)
        assert [*map(type, app.f(1) + app.f(1))] == [app.Fit, app.kinds.Fit] * 2
        assert app.RUNS == [1]


PROXIES = """
class Flags:
    def __getattr__(self, name): return 1
    def __setattr__(self, name, value): ...
class Session(Flags):
    def __eq__(self, other): return True
flags, session = Flags(), Session()
"""


@pytest.mark.parametrize(
    ("imports", "use", "name"),
    [
        ("import flask", "x and flask.request.path", "request"),
        ("import kit", "kit.session.user", "session"),
        ("import kit", "from kit import session; session.user", "session"),
        ("from kit import flags", "flags.rate", "flags"),
    ],
)
@pytest.mark.usefixtures("lenient")
def test_a_proxy_of_a_library_is_named_in_a_warning(
    project: Project, caplog: Log, imports: str, use: str, name: str
) -> None:
    program = """
        $imports
        from caches import cache

        @cache.cached($options)
        def f(x):
            $use
    """
    library = {"kit.py": PROXIES, "kit.dist-info/RECORD": "kit.py,,"}
    for options in ("", f"untracked=[{name!r}]"):
        project.load(program, library, imports=imports, use=use, options=options).f(0)
        assert [name in warning for warning in caplog.messages] == [True]


@pytest.mark.usefixtures("lenient")
def test_a_warning_is_not_repeated_when_the_script_is_rerun(project: Project, caplog: Log) -> None:
    program = """
        from caches import cache

        ROWS = iter([])

        @cache.cached
        def f():
            return bool(ROWS)
    """
    app = project.load(program)
    for _ in range(2):
        exec(compile(fill(program), app.__file__, "exec"), vars(app))  # noqa: S102
        app.f()
    assert len(caplog.messages) == 1


STREAMLIT_APP = """
import os, streamlit as st
from streamlit.proto.Common_pb2 import FileURLs
from streamlit.runtime.uploaded_file_manager import UploadedFile, UploadedFileRec
from caches import cache
upload = UploadedFileRec("id", "a.txt", "text/plain", st.session_state.name.encode())
@cache.cached
def drawn(): return st.session_state.name + os.urandom(8).hex()
st.text(cache.cached(lambda: st.query_params.get_all("q")[0])())
st.text(cache.cached(lambda: st.secrets["db"]["user"])())
st.text(cache.cached(lambda state: state.name)(st.session_state))
st.text(cache.cached(lambda file: file.read().decode())(UploadedFile(upload, FileURLs())))
st.text(drawn())
"""


@pytest.mark.slow
@pytest.mark.usefixtures("project")
def test_streamlit_sessions_share_results_only_if_their_state_is_the_same(
    caplog: Log, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    testing, shown = pytest.importorskip("streamlit.testing.v1"), []
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])  # Streamlit replaces it
    (script := tmp_path / "page.py").write_text(STREAMLIT_APP)
    for name in "aba":
        app = testing.AppTest.from_file(script, default_timeout=60)
        app.session_state["name"], app.query_params["q"] = name, [name, "last"]
        app.secrets["db"] = {"user": name}
        shown.append([element.value for element in app.run().text])
        assert [text[0] for text in shown[-1]] == [name] * 5, app.exception
    assert shown[0] == shown[2]
    assert not [record for record in caplog.records if record.name == "tiercluster"]


@pytest.mark.parametrize(
    ("definition", "change", "read"),
    [
        ("P = collections.namedtuple('P', 'a')", "P.__new__.__defaults__ = ($n,)", "P().a"),
        ("def given(): ...", "given.__name__ = '$n'", "int(x.__name__)"),
        ("", "__doc__ = '$n'", "int(__doc__)"),
        ("import kit", "given = kit.make($n)", "x()"),
        pytest.param(
            """
            import pytest
            tqdm = pytest.importorskip("tqdm").tqdm
            tqdm.monitor_interval = 0
            """,
            "ROWS = tqdm([$n], disable=True)",
            "sum(ROWS)",
            marks=pytest.mark.slow,
            id="a progress bar",
        ),
    ],
)
def test_what_is_kept_beside_the_code_counts(
    project: Project, caplog: Log, definition: str, change: str, read: str
) -> None:
    program = """
        import collections
        from caches import RUNS, cache

        given = None
        $definition

        @cache.cached
        def f(x):
            RUNS.append(x)
            return $read
    """
    library = {
        "kit.dist-info/RECORD": "kit.py,,",
        "kit.py": """
            def make(n):
                if n:
                    def g(): return 1
                else:
                    def g(): return 0
                return g
        """,
    }
    app = project.load(program, library, definition=definition, read=read)
    for n in (0, 1, 0):
        exec(fill(change, n=n), vars(app))  # noqa: S102
        assert app.f(app.given) == n
    assert (len(app.RUNS), caplog.messages) == (2, [])


@pytest.mark.parametrize(("name", "value"), [("ttl", 60), ("tags", ["prices"])])
def test_a_result_from_before_a_ttl_or_a_tag_was_added_is_not_returned(
    project: Project, name: str, value: object
) -> None:
    program = """
        from caches import cache

        @cache.cached($options)
        def f():
            return 0
    """
    project.load(program, options="").f()
    app = project.load(program, options=f"{name}={value}")
    assert app.f.explain().changed == (f"option {name}",)


@pytest.mark.usefixtures("lenient")
def test_what_a_function_from_a_library_holds_unseen_is_named(
    project: Project, caplog: Log
) -> None:
    program = """
        import kit
        from caches import cache

        predict = kit.load(iter([]))

        @cache.cached
        def f():
            predict()
    """
    library = {
        "kit.dist-info/RECORD": "kit.py,,",
        "kit.py": "def load(model): return lambda: bool(model)",
    }
    project.load(program, library).f()
    assert "the variable model of" in caplog.text


@pytest.mark.usefixtures("lenient")
def test_a_pool_whose_initializer_cannot_be_read_causes_a_warning(
    project: Project, caplog: Log
) -> None:
    program = """
        from concurrent.futures import Executor
        from caches import cache

        POOL = Executor()

        @cache.cached
        def f():
            return bool(POOL)
    """
    project.load(program).f()
    assert "cannot check the initializer of the global app.POOL" in caplog.text


def test_a_function_counts_that_its_wrapper_finds_only_by_its_attribute(project: Project) -> None:
    program = """
        from caches import cache

        def inner(): return $n
        def outer(): return outer.__wrapped__()
        outer.__wrapped__ = inner

        @cache.cached
        def f():
            return outer()
    """
    assert [project.load(program, n=n).f() for n in (1, 2)] == [1, 2]
