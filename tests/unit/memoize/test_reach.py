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
import pyarrow
import pytest

from tests.harness.cluster import wait_until
from tests.harness.program_parts import HEAD, LIBRARY_PARTS, PARTS, filled
from tests.harness.projects import Project
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client, local
from tiercluster.calls import unconfirmed
from tiercluster.cluster.cluster_store import ClusterStore
from tiercluster.cluster.protocol.messages import Kind
from tiercluster.common.recent import Recent
from tiercluster.errors import NotRemembered, Unavailable
from tiercluster.memoize.code import origins
from tiercluster.memoize.reach.descriptions import MIN_TRUSTED_BYTES
from tiercluster.memoize.reach.reach import reach_of
from tiercluster.memoize.reach.tracking import Tracking

from .programs import program

Log = pytest.LogCaptureFixture
FRAMEWORKS = {
    "kit.dist-info/RECORD": "kit.py,,\nduckdb.py,,",
    "duckdb.py": "def sql(text): ...\ndef connect(): return type('C', (), {'execute': id})()",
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
    part = (PARTS | LIBRARY_PARTS)[kind]
    source = program(part.definition, f"NOTE\n return repr({part.read})")
    first = project.load(filled(source, "thing", 1)).f()
    is_read_by_library = kind in ("pydantic", "wrapt")  # which may use the docstring
    note = "pass  # how" if is_read_by_library else "'Why.'  # and how"
    app = project.load("\n" + filled(source, "thing", 1, note=note))
    assert (app.f(), app.RUNS) == (first, [])
    app = project.load(filled(source, "thing", 2))
    assert app.f() == app.f() != first
    assert len(app.RUNS) == 1
    exec(filled(part.change or part.definition, "thing", 4), vars(app))  # noqa: S102
    assert app.f() == app.f.__wrapped__()
    assert not caplog.messages


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("above", "body"),
    [
        ("import kit.rates", "return kit.rates.N"),
        ("from kit import rates as r", "return r.get()"),
        ("", "import kit.rates\n return kit.rates.N"),
        ("", "import kit.rates as r\n return [r.N for _ in 'a'][0]"),
        ("", "from kit import rates\n return rates.get()"),
        ("", "from kit.rates import N as n, get\n return n"),
        ("import kit", "return kit.late()"),
    ],
)
def test_of_another_module_only_what_is_used_counts(
    project: Project, above: str, body: str
) -> None:
    def load(n: int, unused: int) -> Any:
        rates = f"N, UNUSED = {n}, {unused}\ndef get(): return N"
        late = "def late():\n from .rates import get\n return get()"
        return project.load(program(above, body), {"kit/__init__.py": late, "kit/rates.py": rates})

    assert [load(1, 1).f(), load(2, 1).f()] == [1, 2]
    assert ((app := load(2, 2)).f(), app.RUNS) == (2, [])


def test_a_module_that_is_used_as_a_whole_counts_as_a_whole(project: Project) -> None:
    source = program("import rates", "return getattr(rates, x)")
    assert [project.load(source, {"rates.py": f"N = {n}"}).f("N") for n in (1, 2)] == [1, 2]


def test_an_object_that_others_replace_meanwhile_is_no_change_of_its_own(project: Project) -> None:
    above = "WORD = string.Template('old')"
    source = program(above, "meanwhile()\n return WORD.substitute()", "untracked=['meanwhile']")
    app = project.load(source.replace("def f(", "def g("))
    old, app.meanwhile = app.WORD, lambda: setattr(app, "WORD", app.string.Template("new"))
    assert app.g() == "new"
    app.WORD, app.meanwhile = old, lambda: None
    assert app.g() == "old"


def test_a_library_that_is_installed_beside_the_code_counts_by_its_build(project: Project) -> None:
    source, record = program("import rates", "return rates.N"), {"r.dist-info/RECORD": "rates.py,,"}
    assert [project.load(source, record | {"rates.py": f"N = {n}"}).f() for n in (1, 2)] == [1, 2]


def test_a_docstring_counts_if_the_code_reads_it(project: Project) -> None:
    sources = [program(f"def tool(): {text!r}", "return tool.__doc__") for text in "ab"]
    assert [project.load(source).f() for source in sources] == ["a", "b"]


def test_sentinels_are_told_apart(project: Project) -> None:
    app = project.load(program("A, B = object(), object()\nMODE = A", "return MODE is A"))
    assert app.f()
    app.MODE = app.B
    assert not app.f()


def test_an_installed_package_counts_by_name_unless_it_caches_its_own_functions(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(origins, "_adopted", set())
    source = program("import rates\nN = 1", "return N + rates.N")
    keys = [
        project.load(text, {"rates.py": f"N = {n}"}, "site-packages").f.key_for()
        for text, n in ((source, 1), (source, 2), (source.replace("N = 1", "N = 2"), 2))
    ]
    assert keys[0] == keys[1] != keys[2]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("above", "count"),
    [
        ("n = 0", "global n; n += 1"),
        ("n = 0", "global n; n = n + len(str(x))"),
        ("n = [0]", "n[0] += 1"),
        ("n = collections.Counter()", "n[f'{x}', str(x)] += 1"),
        ("n = {'f': []}", "n['f'].append(x)"),
        ("n = set()", "n.add(x)"),
        ("n = types.SimpleNamespace(calls=0)", "n.calls += 1"),
        ("class N:\n calls = 0\n def __init__(self): N.calls += 1", "N()"),
        ("n, lock = 0, threading.Lock()\ndef count():\n global n\n with lock: n += 1", "count()"),
    ],
)
def test_a_function_may_count_its_calls_in_a_global(
    project: Project, caplog: Log, above: str, count: str
) -> None:
    for runs in ([1, 2], []):
        app = project.load(program(above, f"{count}\n return x"))
        assert ([app.f(1), app.f(2), app.f(1)], app.RUNS) == ([1, 2, 1], runs)
    assert not caplog.messages


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("above", "change"),
    [
        ("n = 0", "global n; n += 1; x = x or n"),
        ("n = {}", "n[x] = n.get(x, 0) + 1"),
        ("import random\nn = random.Random(1)", "n.random()"),
        ("import numpy\nn = numpy.random.default_rng(1)", "n.random()"),
        ("import random\nn = random.Random(1)", "(lambda rng: rng.random())(n)"),
    ],
)
def test_its_own_changes_of_what_it_reads_are_never_skipped(
    project: Project, caplog: Log, above: str, change: str
) -> None:
    for _ in range(2):
        app = project.load(program(above, f"{change}\n return x"))
        assert [app.f(1), app.f(2), app.f(1)] == app.RUNS == [1, 2, 1]
    assert "global app.n" in caplog.messages[0]


def test_a_change_by_others_counts_even_after_its_own(project: Project) -> None:
    reader = "MEMO = {}\n@cache.cached\ndef size(): return len(MEMO)"
    app = project.load(program(reader, "return MEMO.setdefault(x, 'own')"))
    assert [app.size(), app.f(1), app.size()] == [0, "own", 1]
    app.MEMO[1] = "other"
    assert app.f(1) == "other"


def test_a_result_is_not_stored_if_others_changed_a_global_meanwhile(
    project: Project, caplog: Log
) -> None:
    app = project.load(
        program("RATES = [1]", "meanwhile()\n return RATES[-1]", "untracked=['meanwhile']")
    )
    app.meanwhile = lambda: app.RATES.append(2)
    assert app.f() == 2
    app.meanwhile, app.RATES = lambda: None, [1]
    assert app.f() == 1
    assert "global app.RATES changed while" in caplog.text


@pytest.mark.usefixtures("lenient")
@pytest.mark.parametrize(
    ("above", "read", "advice"),
    [
        ("N = 1", "globals()['N']", "untracked=['globals']"),
        ("import kit\nclass C(kit.Model): age = kit.Field()", "bool(C)", "version=1"),
        ("import duckdb", "duckdb.sql('with t as (from stock) from t')", "untracked=['stock']"),
    ],
)
def test_what_cannot_be_checked_runs_uncached_until_it_is_declared(
    project: Project, caplog: Log, above: str, read: str, advice: str
) -> None:
    app = project.load(program(above, f"return {read}"), FRAMEWORKS)
    assert (app.f(1) == app.f(1), app.RUNS) == (True, [1, 1])
    (warning,) = caplog.messages
    assert warning.startswith("app.f runs without the cache")
    assert advice in warning

    caller = "\n@cache.cached\ndef g(): return f()"
    app = project.load(program(above, f"return {read}", advice) + caller, FRAMEWORKS)
    app.g()
    assert (app.g.explain().reason, caplog.messages) == ("hit", [warning])


@pytest.mark.parametrize("pattern", ["get", "N", "rates.*", "*"])
def test_untracked_names_do_not_count(project: Project, pattern: str) -> None:
    source = program("from rates import get", "return get()", f"untracked=[{pattern!r}]")
    rates = [{"rates.py": f"N = {n}\ndef get(): return N"} for n in (1, 2)]
    assert [project.load(source, one).f() for one in rates] == [1, 1]
    assert project.load(source + " + 1", rates[1]).f() == 3


def test_a_large_global_is_hashed_once_if_it_cannot_change_unseen(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    app, array = project.load(program("", "return len(BIG)")), numpy.zeros(MIN_TRUSTED_BYTES, "u1")
    app.BIG = array.view()
    app.BIG.flags.writeable = False
    key, array[0] = app.f.key_for(), 1
    assert app.f.key_for() != key, "the memory under the view was writable"
    array.flags.writeable = False
    app.BIG = [array, pyarrow.array(array), {"words": ["a", "b"]}]
    key = app.f.key_for()
    with monkeypatch.context() as patch:
        patch.delattr("tiercluster.memoize.reach.descriptions.VariableDescription.describe")
        patch.delattr("tiercluster.values.digests.xxh3_128")
        assert app.f.key_for() == key
    array.flags.writeable, array[0] = True, 2
    assert app.f.key_for() != key


def test_a_deleted_array_is_not_kept_alive(project: Project) -> None:
    app = project.load(program("import numpy\nBIG = numpy.zeros(9)", "return len(BIG)"))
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
@pytest.mark.parametrize("how", ["invalidate", "refresh", "clear"])
def test_an_invalidation_reaches_all_versions(project: Project, cache: Client, how: str) -> None:
    old = project.load(program("N = 1", "return x + N"))
    new = project.load(program("N = 2", "return x * N", "version=2").replace("x=0", "x=0, y=1"))
    for old.N in (1, 3):
        old.f(5), old.f(6)
    getattr(new.f, how)(*[] if how == "clear" else [5])
    assert len(list(cache.scan())) == {"invalidate": 2, "refresh": 3, "clear": 0}[how]
    old.RUNS.clear()
    old.f(5), old.f(6)
    assert ([5, 6] if how == "clear" else [5]) == old.RUNS


def test_an_invalidation_reaches_a_running_call_of_another_version(project: Project) -> None:
    old = project.load(program("", "return meanwhile(x)", "untracked=['meanwhile']"))
    old.meanwhile = project.load(program("", "return 0")).f.invalidate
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
    (one := cache.cached(lambda: 1))()
    for node in ("n1", "n2"):
        served[node].seen.clear()
    assert [one.invalidate(), one.invalidate()] == [True, False]
    kinds = Kind.SCAN, Kind.DELETE_PREFIX
    assert sum(any(r.kind in kinds for r in served[node].seen) for node in ("n1", "n2")) == 1


@pytest.mark.parametrize("decorator", ["traced", "counted"])
def test_the_client_of_a_cached_function_in_a_wrapper_does_not_count(
    project: Project, decorator: str
) -> None:
    """Ray wraps the methods of an actor like this."""
    above = f"import kit\n@kit.{decorator}\n@cache.cached\ndef g(): return 1"
    app = project.load(program(above, "return g()"), FRAMEWORKS)
    symbols = reach_of(app.f, Tracking(), "").symbols
    assert "function app.g" in symbols
    assert [label for label in symbols if "_run" in label or "tiercluster" in label] == []


def test_a_hit_takes_one_round_trip(project: Project, cache: Client) -> None:
    app = project.load(program("N = [1]", "return N"))
    app.f()
    before = cache.stats().calls
    assert (app.f(), cache.stats().calls) == ([1], before + 1)


def test_what_another_cached_function_has_changed_is_an_input(project: Project) -> None:
    above = "import numpy\nMODEL = numpy.zeros(1)\n@cache.cached\ndef fit(n): MODEL.fill(n)"
    app = project.load(program(above, "return MODEL.item()"))
    for n in (1, 2):
        app.fit(n)
        assert app.f() == n


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("above", "read"),
    [
        (
            "import polars\nsales = polars.DataFrame({'a': [%d]})",
            "polars.sql('select a from sales').collect().item()",
        ),
        ("import pandas\nN, Q = %d, 'a > @N'", "len(pandas.DataFrame({'a': [1]}).query(Q))"),
        ("import pydantic\n@pydantic.validate_call\ndef g(n: (int, str)[%d]): return n", "g('1')"),
        ("import sys\nsys.argv[:] = ['%d']", "sys.argv[0]"),
        ("def given(): '%d'", "x.__doc__"),
        ("from inspect import getdoc\ndef g(): '%d'", "getdoc(g)"),
        ("class given: pass\nclass Sub(given): n = %d", "x.__subclasses__()[0].n"),
    ],
)
def test_what_is_read_indirectly_counts(
    project: Project, caplog: Log, monkeypatch: pytest.MonkeyPatch, above: str, read: str
) -> None:
    monkeypatch.setattr("sys.argv", [])
    for n, runs in ((0, 1), (1, 1), (0, 0)):
        app = project.load(program(above % n, f"return {read}"))
        exec("f(globals().get('given'))", vars(app))  # noqa: S102 - Polars searches the stack
        assert (len(app.RUNS), caplog.messages) == (runs, [])


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("above", "read"),
    [
        ("class C(kit.Model): _RATE = kit.Rate(%d)", "C()._RATE.n"),
        ("class C(kit.Model): RATE = kit.Rate(%d)", "bool(C)"),
        ("class A: n = %d\nclass B: a: 'list[A]'", "bool(B)"),
        ("A = typing.Literal[%d]\nclass B: a: list['A']", "bool(B)"),
        ("class A: n = %d\n@kit.checked\ndef g(a: 'A' = 0): ...", "g()"),
        ("class A: n = %d\ndef g(a: 'A'): ...", "typing.get_type_hints(g)['a'].n"),
        ("@kit.Retry(%d)\ndef g(): return 1", "g()"),
        ("@kit.Retry(%d)\ndef h(): return 1", "h()"),
        ("@kit.traced\ndef g(): return %d", "g()"),
        ("@kit.counted\ndef g(): return %d", "g()"),
        ("g = functools.partial(abs, %d)\ng.__name__ = 'g'\ng = kit.traced(g)", "g()"),
        ("@contextlib.contextmanager\ndef c(n): yield\n@c(%d)\ndef g(): ...", "g()"),
        ("kit.patch = lambda: %d", "kit.patch()"),
        ("def scaled(x): return %d", "'y ~ scaled(x)'"),
        ("T = [%d]\nS = []", "duckdb.sql('select a from S s, T')"),
        ("T = [%d]\ndef link(): return duckdb.connect()", "bool(link().execute('from T'))"),
        ("T = [%d]", "duckdb.sql(x)"),
        (
            "from concurrent.futures import ThreadPoolExecutor as P\nPOOL = P(1, '', id, (%d,))",
            "bool(POOL)",
        ),
    ],
)
def test_what_only_a_library_looks_at_counts(
    project: Project, caplog: Log, above: str, read: str
) -> None:
    for n, runs in ((0, 1), (1, 1), (0, 0)):
        source = program(f"import duckdb, kit\n{above % n}", f"return {read}")
        app = project.load(source, FRAMEWORKS)
        app.f("from T")
        app.f("from T")
        assert (len(app.RUNS), caplog.messages) == (runs, [])


def test_code_that_a_string_names_counts(project: Project) -> None:
    library = FRAMEWORKS | {
        "kit.py": "from pkgutil import resolve_name\nfind = lambda s: resolve_name(s)"
    }
    source = program("import kit\nJOB = {'run': 'jobs.daily:run'}", "return kit.find(JOB['run'])()")
    for n, runs in ((1, 1), (2, 1), (2, 0)):
        jobs = {"jobs/__init__.py": "", "jobs/daily.py": f"def run(): return {n}"}
        app = project.load(source, library | jobs)
        assert (app.f(), len(app.RUNS)) == (n, runs)


@pytest.mark.slow
def test_a_model_with_a_forward_reference_hits_at_once(project: Project) -> None:
    above = "from pydantic import BaseModel as M\nclass B(M): a: 'A'\nclass A(M): n: int = 1"
    for runs in (1, 0):
        app = project.load(program(above, "return B(a={}).a.n"))
        assert (app.f(), len(app.RUNS)) == (1, runs)


@pytest.mark.parametrize(
    ("above", "lookup"),
    [
        ("import runpy", "runpy.run_path"),
        ("import sys", "sys.modules.get"),
        ("import importlib.util", "importlib.util.spec_from_file_location"),
        ("from importlib import import_module as load", "load"),
    ],
)
@pytest.mark.usefixtures("lenient")
def test_loading_code_by_name_unwatched_warns(
    project: Project, caplog: Log, above: str, lookup: str
) -> None:
    project.load(program(above, f"return x and {lookup}(x)", "watch=False")).f()
    assert "tiercluster cannot check what that finds" in caplog.text


def test_a_module_counts_that_only_the_function_can_find(project: Project, tmp_path: Path) -> None:
    body = "sys.path.append(x)\n import aside\n sys.path.pop()\n return aside.N"
    for n in (1, 22):
        app = project.load(program("import sys", body), {"lib/aside.py": f"N = {n}"})
        assert app.f(str(next(tmp_path.rglob("lib")))) == n
        del app.sys.modules["aside"]


def test_hash_by_of_an_inner_function_hides_nothing_from_its_caller(project: Project) -> None:
    above = (
        "B = bytearray(1)\n@cache.cached(hash_by={bytearray: len})\ndef size(): return len(B)\n"
        "def first(): return B[0]\ndef helper(): return first()"
    )
    app = project.load(program(above, "return size() * helper()"))
    for n in (1, 2):
        app.B[0] = n
        assert app.f() == n


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("module", "value", "use"),
    [
        ("builtins", "{%d: 0}.keys()", "len(x)"),
        ("pandas", "next(m.DataFrame({'a': [%d]}).itertuples())", "x.a"),
        ("scipy.sparse", "m.csr_matrix([[%d]]).copy()", "x.max()"),
        ("scipy.stats", "m.uniform(0, %d)", "x.rvs()"),
        ("sklearn.neighbors", "m.KDTree([[0], [%d]])", "x.query([[1]])"),
    ],
)
def test_an_argument_hits_after_it_was_used(
    project: Project, module: str, value: str, use: str
) -> None:
    numpy.random.set_bit_generator(numpy.random.MT19937())  # unseeded, as in a new process
    for n, runs in ((1, 1), (2, 1), (1, 0)):
        app = project.load(program(f"import {module} as m\ngiven = {value % n}", use))
        app.f(app.given)
        app.f(app.given)
        assert len(app.RUNS) == runs


@pytest.mark.parametrize(
    ("steps", "is_warned"),
    [
        ("f(); RATE = 2", True),
        ("f(); FILE.write_text('new')", True),
        ("f(); RATE = 2; rate.cache_clear()", False),
        ("f(); OTHER = 2", False),
    ],
)
def test_a_memo_that_may_be_outdated_is_named_in_a_warning(
    project: Project, tmp_path: Path, caplog: Log, steps: str, is_warned: bool
) -> None:
    helper = "RATE = OTHER = 1\n@functools.cache\ndef rate(): return RATE, FILE.read_text()"
    app = project.load(program(helper, "return rate(), OTHER"))
    vars(app)["FILE"] = tmp_path / "rates"
    exec(f"FILE.write_text('old'); {steps}; f()", vars(app))  # noqa: S102
    assert ["rate.cache_clear()" in one for one in caplog.messages] == [True] * is_warned


def test_an_instance_of_a_replaced_class_has_a_key_of_its_own(project: Project) -> None:
    definition = "class Mode(enum.Enum): FAST = 1"
    app = project.load(program(definition, "return x is Mode.FAST"))
    old = app.Mode.FAST
    exec(definition, vars(app))  # noqa: S102
    assert [app.f(one) for one in (app.Mode.FAST, old, old)] == [True, False, False]
    assert len(app.RUNS) == 2


@pytest.mark.parametrize(
    "definition",
    [
        "@dataclasses.dataclass\nclass Fit: score: int",
        "class Fit(typing.NamedTuple): score: int",
        "class Fit(enum.Enum): GOOD = 1",
        "class Fit(Exception): pass",
    ],
)
def test_results_keep_their_classes_after_a_reload(definition: str, tmp_path: Path) -> None:
    kinds = f"import dataclasses, enum, typing\n{definition}"
    text = program("import kinds\nfrom kinds import Fit", "return Fit(x), kinds.Fit(x)")
    with local(tmp_path / "cache", hmac_key="k" * 32) as cache, Project(tmp_path, cache) as project:
        app = project.load(text, {"kinds.py": kinds})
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
    ("above", "read", "name"),
    [
        ("import flask", "x and flask.request.path", "request"),
        ("import kit", "kit.session.user", "session"),
        ("import kit", "from kit import session; session.user", "session"),
        ("from kit import flags", "flags.rate", "flags"),
    ],
)
@pytest.mark.usefixtures("lenient")
def test_a_proxy_of_a_library_is_named_in_a_warning(
    project: Project, caplog: Log, above: str, read: str, name: str
) -> None:
    for options in ("", f"untracked=[{name!r}]"):
        library = {"kit.py": PROXIES, "kit.dist-info/RECORD": "kit.py,,"}
        project.load(program(above, read, options), library).f()
        assert [name in one for one in caplog.messages] == [True]


@pytest.mark.usefixtures("lenient")
def test_a_warning_is_not_repeated_when_the_script_is_rerun(project: Project, caplog: Log) -> None:
    app = project.load(source := program("ROWS = iter([])", "return bool(ROWS)"))
    for _ in range(2):
        exec(compile(f"{source}\nf()", app.__file__, "exec"), vars(app))  # noqa: S102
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
        shown.append([one.value for one in app.run().text])
        assert [one[0] for one in shown[-1]] == [name] * 5, app.exception
    assert shown[0] == shown[2]
    assert not [one for one in caplog.records if one.name == "tiercluster"]


LIBRARIES = {
    "kit.dist-info/RECORD": "kit.py,,",
    "kit.py": "def make(n):\n if n:\n  def g(): return 1\n else:\n  def g(): return 0\n return g",
}


@pytest.mark.parametrize(
    ("above", "change", "read"),
    [
        ("P = collections.namedtuple('P', 'a')", "P.__new__.__defaults__ = (%d,)", "P().a"),
        ("def given(): ...", "given.__name__ = '%d'", "int(x.__name__)"),
        ("", "__doc__ = '%d'", "int(__doc__)"),
        ("import kit", "given = kit.make(%d)", "x()"),
        pytest.param(
            "import pytest\ntqdm = pytest.importorskip('tqdm').tqdm\ntqdm.monitor_interval = 0",
            "ROWS = tqdm([%d], disable=True)",
            "sum(ROWS)",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_what_is_kept_beside_the_code_counts(
    project: Project, caplog: Log, above: str, change: str, read: str
) -> None:
    app = project.load(program(f"given = None\n{above}", f"return {read}"), LIBRARIES)
    for n in (0, 1, 0):
        exec(change % n, vars(app))  # noqa: S102
        assert app.f(app.given) == n
    assert (len(app.RUNS), caplog.messages) == (2, [])


@pytest.mark.parametrize(("name", "value"), [("ttl", 60), ("tags", ["prices"])])
def test_a_result_from_before_a_ttl_or_a_tag_was_added_is_not_returned(
    project: Project, name: str, value: object
) -> None:
    project.load(program("", "return x")).f()
    app = project.load(program("", "return x", f"{name}={value}"))
    assert app.f.explain().changed == (f"option {name}",)


@pytest.mark.usefixtures("lenient")
def test_what_a_function_from_a_library_holds_unseen_is_named(
    project: Project, caplog: Log
) -> None:
    library = LIBRARIES | {"kit.py": "def load(model): return lambda: bool(model)"}
    project.load(program("import kit\npredict = kit.load(iter([]))", "predict()"), library).f()
    assert "the variable model of" in caplog.text


@pytest.mark.usefixtures("lenient")
def test_a_pool_whose_initializer_cannot_be_read_causes_a_warning(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    pool = "from concurrent.futures import Executor\nPOOL = Executor()\n"
    project.load(f"{HEAD}{pool}@cache.cached\ndef f(): return bool(POOL)").f()
    assert "cannot check the initializer of the global app.POOL" in caplog.text


def test_a_function_counts_that_its_wrapper_finds_only_by_its_attribute(project: Project) -> None:
    top = "def inner(): return %d\ndef outer(): return outer.__wrapped__()\n"
    top += "outer.__wrapped__ = inner"
    assert [project.load(program(top % n, "return outer()")).f() for n in (1, 2)] == [1, 2]
