"""A package that is too large to follow counts by its source files, and by its settings."""

from __future__ import annotations

import sys
from importlib import reload
from typing import Any
from unittest.mock import Mock

import pytest

from tests.harness.projects import Project, fill
from tiercluster.memoize.code import libraries
from tiercluster.memoize.reach import imports, packages, reach, summaries
from tiercluster.memoize.reach.variables import Global

CORE = """
import small
from . import config
HOOKS, _memo, _OFFSET = [], {}, 0
class Options:
    scale = 1
    def __init__(self): self.level = 0
    def total(self): return far()
OPTIONS = Options()
def make(n): return lambda: n + far()
def lazy():
    import other
    return other.N
_table = {"a": 0}
def set_option(value): _table["a"] = value
def by_name(name): return getattr(config, name)
def late():
    from . import engine
    return engine.run()
def near(): return far()
def far():
    _memo[len(_memo)] = 0
    hooked = sum(hook() for hook in HOOKS) + _table["a"]
    return (config.RATE + _OFFSET + OPTIONS.level + hooked + small.get()) * Options.scale + 100
"""
FILES = {
    "big/__init__.py": "from .core import *",
    "big/core.py": CORE,
    "big/config.py": """
        RATE = 1
        LATE = 0
    """,
    "big/engine.py": """
        from . import config
        GEAR = 0
        def run(): return config.LATE + GEAR
    """,
    "big/unused.py": "# " + "x" * packages.MIN_LARGE_BYTES,
    "small.py": """
        def get(): return 0
        def unused(): return 0
    """,
    "other.py": "N = 0",
}
PROGRAM = """
    import big
    from caches import RUNS, cache

    @cache.cached
    def f(x=0):
        RUNS.append(x)
        return $result
"""
APP = fill(PROGRAM, result="big.near()")


@pytest.fixture(autouse=True)
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packages, "MAX_WORK", 30)


def edited(name: str, old: str, new: str) -> dict[str, str]:
    return FILES | {name: FILES[name].replace(old, new)}


def extended(code: str, **blanks: object) -> dict[str, str]:
    """Return the files, with more code at the end of ``big.core``."""
    return FILES | {"big/core.py": CORE + fill(code, **blanks)}


@pytest.mark.parametrize(
    ("files", "changed"),
    [
        (edited("big/unused.py", "# ", "#"), ("source of the package big",)),
        (edited("small.py", "get(): return 0", "get(): return 1"), ("function small.get",)),
        (edited("small.py", "unused(): return 0", "unused(): return 1"), ()),
    ],
)
def test_all_its_files_count_and_of_the_code_beside_it_only_what_is_used(
    project: Project, caplog: pytest.LogCaptureFixture, files: Any, changed: Any
) -> None:
    project.load(APP, FILES).f()
    assert (project.load(APP, files).f.explain().changed, caplog.messages) == (changed, [])


def test_a_package_with_little_source_is_followed_whatever_it_takes(project: Project) -> None:
    keys = {project.load(APP, FILES | {"big/unused.py": text}).f.key_for() for text in "12"}
    assert len(keys) == 1


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "change",
    [
        "big.config.RATE = 2",
        "big.core._OFFSET = 1",
        "big.Options.scale = 2",
        "big.OPTIONS.level = 1",
        "big.HOOKS.append(lambda: 1)",
        "big.core.far = lambda: 1",
        "big.core.far = int",
        "big.core.sum = lambda hooks: 1",
        "big.set_option(1)",
        "big.core._table.update(a=1)",
    ],
)
def test_its_settings_count_and_its_caches_do_not(project: Project, change: str) -> None:
    app = project.load(APP, FILES)
    assert (app.f(), app.big.far(), app.f(), app.RUNS) == (101, 101, 101, [0])
    exec(change, vars(app))  # noqa: S102
    assert app.f() == app.big.near() != 101


def test_its_own_generator_counts_once_it_is_seeded(project: Project) -> None:
    files = extended("""
        import random
        RNG = random.Random()
        def near(): return RNG and far()
    """)
    project.load(APP, files).f()
    app = project.load(APP, files)
    assert app.f.explain()

    keys = {app.f.key_for()}
    for seed in (1, 2, 1):
        app.big.RNG.seed(seed)
        keys.add(app.f.key_for())
    assert len(keys) == 3


def test_a_variable_that_differs_in_each_run_is_reported(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    config = """
        import random
        RATE = random.random()
        LATE = 0
    """
    for _ in range(4):
        project.load(APP, FILES | {"big/config.py": config}).f()
    (warning,) = caplog.messages
    assert "never had a cache hit, because the variable big.config.RATE" in warning


def test_a_patch_that_takes_the_name_of_its_function_is_followed(project: Project) -> None:
    program = """
        import big, functools
        from caches import cache

        N = $n
        big.core.far = functools.wraps(big.far)(lambda: N)

        @cache.cached
        def f():
            return big.near() + big.far()
    """
    assert [project.load(program, FILES, n=n).f() for n in (1, 2)] == [102, 103]


def test_what_differs_among_processes_without_a_meaning_does_not_count(project: Project) -> None:
    set_up = """
        from collections import defaultdict

        for name in "$order":
            setattr(Options, name, make(ord(name)))

        class Dummy:
            def __getnewargs__(self): ...

        Options.dummy = Dummy()
        Options.dummy.index = id(Options)
        Options._count = id(Options)
        Options.overloads = {(Options,) * ord(name): far}
        _table = Options()
        _table.rows = defaultdict(set)
        _table.rows[name]
    """
    keys = set()
    for order in ("ab", "ba"):
        app = project.load(APP, FILES)
        exec(fill(set_up, order=order), vars(app.big.core))  # noqa: S102
        keys.add(app.f.key_for())
    assert len(keys) == 1


def test_a_package_counts_that_it_imports_inside_a_function(project: Project) -> None:
    files = edited("big/core.py", "def near(): return far()", "def near(): return far() + lazy()")
    results = [project.load(APP, files | {"other.py": f"N = {n}"}).f() for n in (1, 2)]
    assert results == [102, 103]


def test_old_code_does_not_get_the_key_of_its_edited_file(project: Project) -> None:
    files = edited("big/core.py", "100", "200")
    app = project.load(APP, FILES)
    (project.checkout / "big/core.py").write_text(files["big/core.py"])
    assert (app.f(), project.load(APP, files).f()) == (101, 201)


def test_its_own_function_can_be_cached(project: Project) -> None:
    program = """
        import big
        from caches import cache

        f = cache.cached(big.near)
    """
    project.load(program, FILES).f()
    assert project.load(program, FILES).f.explain().reason == "hit"
    assert project.load(program, edited("big/core.py", "100", "200")).f() == 201


def test_its_code_counts_as_an_argument_and_is_read_once_for_all_functions(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    read: list[str] = []
    content = libraries.read_or_empty
    summarize = summaries.summarize
    monkeypatch.setattr(packages, "read_or_empty", lambda path: read.append(path) or content(path))

    def record_and_summarize(variable: Global) -> summaries.Summary:
        read.append(variable.qualified_name)
        return summarize(variable)

    monkeypatch.setattr(summaries, "summarize", record_and_summarize)
    app = project.load(PROGRAM, FILES, result="x[0]().total() + x[1]()")
    for n in (1, 2):
        assert app.f([app.big.Options, app.big.make(n), app.big.near]) == 202 + n
    assert app.cache.cached(app.big.near)() == 101
    assert (read.count("big.core.far"), read.count(app.big.core.__file__)) == (1, 1)


@pytest.mark.parametrize(
    ("setting", "call"),
    [
        ("big.config.LATE = $n", "big.by_name('LATE')"),
        ("vars(big.config).update(LATE=$n)", "big.late()"),
        ("from big import engine; engine.GEAR = $n", "big.late()"),
        ("big.config.LATE = array.array('b', [$n])", "big.by_name('LATE')[0]"),
    ],
)
def test_a_setting_counts_that_a_helper_assigns_and_no_name_leads_to(
    project: Project, caplog: pytest.LogCaptureFixture, setting: str, call: str
) -> None:
    program = """
        import big, helper
        from caches import cache

        @cache.cached
        def f():
            return big.near() + $call
    """
    helper = """
        import array, big
        $setting
    """
    files = FILES | {"helper.py": helper}
    results = [project.load(program, files, call=call, setting=setting, n=n).f() for n in (1, 2)]
    assert (results, caplog.messages) == ([102, 103], [])


@pytest.mark.parametrize(
    ("store", "read", "write"),
    [
        ("threading.local()", "vars(_s).get('n', 0)", "_s.n = 1"),
        ("contextvars.ContextVar('n')", "_s.get(0)", "_s.set(1)"),
        ("collections.ChainMap()", "_s.get('n', 0)", "_s['n'] = 1"),
        ("{}.get", "_s('n', 0)", "_s.__self__['n'] = 1"),
    ],
)
def test_an_option_counts_wherever_its_setter_keeps_it(
    project: Project, store: str, read: str, write: str
) -> None:
    option = """
        import collections, contextvars, threading
        _s = $store
        def put(): $write
    """
    files = extended(option, store=store, write=write)
    files["big/core.py"] = files["big/core.py"].replace("+ 100", f"+ 100 + {read}")
    app = project.load(APP, files)
    assert (app.f(), app.f(), app.big.put(), app.f(), len(app.RUNS)) == (101, 101, None, 102, 2)


@pytest.mark.parametrize("change", ["big.set_option(1)", "big.config.RATE = 2"])
def test_a_setting_counts_that_another_cached_function_has_made(
    project: Project, change: str
) -> None:
    program = """
        import big
        from caches import cache

        @cache.cached
        def f():
            return big.near()

        @cache.cached
        def g():
            $change
            return big.near()
    """
    app = project.load(program, FILES, change=change)
    assert (app.f(), app.g(), app.f()) == (101, 102, 102)


def test_what_a_call_loads_counts_only_once_something_else_replaces_it(project: Project) -> None:
    files = extended("""
        from pathlib import PurePath
        MODEL = None
        def load():
            global MODEL
            MODEL = MODEL or PurePath("a")
            return MODEL.name
    """)
    app = project.load(PROGRAM, files, result="big.near() and big.load()")
    assert (app.f(), app.f(), len(app.RUNS)) == ("a", "a", 1)
    app.big.core.MODEL = app.big.PurePath("b")
    assert app.f() == "b"


def test_what_lies_too_deep_counts_if_other_code_assigns_it(project: Project) -> None:
    program = """
        import big
        from caches import cache

        big.config.RATE = $nested_list

        @cache.cached
        def f():
            return big.near()
    """
    depth = summaries.MAX_DEPTH + 1
    keys = set()
    for n in (1, 2):
        app = project.load(program, FILES, nested_list="[" * depth + str(n) + "]" * depth)
        keys.add(app.f.key_for())
    assert len(keys) == 2


def test_the_key_does_not_depend_on_what_earlier_calls_have_imported(project: Project) -> None:
    program = fill(PROGRAM, result="big.near() + big.late()")
    key = project.load(program, FILES).f.key_for()
    app = project.load(program, FILES)
    app.big.late()
    assert app.f.key_for() == key


def test_an_edit_counts_after_a_reload_and_old_code_never_gets_its_key(project: Project) -> None:
    app = project.load(PROGRAM, FILES, result="big.near() + big.late()")
    assert app.f() == 101
    (project.checkout / "big/engine.py").write_text("def run(): return 1")
    reload(app.big.config)
    assert app.f() == 101
    reload(app.big.engine)
    assert app.f() == 102


@pytest.mark.parametrize("limit", ["MAX_FOLLOWED_BYTES", "MAX_DEFINITIONS"])
def test_its_size_or_a_table_of_functions_makes_it_large_at_once(
    project: Project, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(packages, "MAX_WORK", 10_000)
    key = project.load(APP, FILES).f.key_for()
    monkeypatch.setattr(packages, limit, 0)
    assert project.load(APP, FILES).f.key_for() != key


def test_its_size_alone_does_not_make_it_large_for_an_argument(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packages, "MAX_WORK", 10_000)
    monkeypatch.setattr(packages, "MAX_FOLLOWED_BYTES", 0)
    keys = set()
    for files in (FILES, edited("big/unused.py", "# ", "#")):
        app = project.load(PROGRAM, files, result="x.level")
        keys.add(app.f.key_for(app.big.Options()))
    assert len(keys) == 1


def test_a_generated_hash_method_does_not_count(project: Project) -> None:
    keys = set()
    for salt in (1, 2):  # as attrs has one for each process
        app = project.load(APP, FILES)
        source = f"Options.__hash__ = lambda self: {salt}"
        exec(compile(source, "<attrs generated>", "exec"), vars(app.big.core))  # noqa: S102
        keys.add(app.f.key_for())
    assert len(keys) == 1


def test_imports_wait_for_the_call_beyond_the_limit_of_the_search(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(imports, "MAX_SEARCHED", 0)
    project.load(PROGRAM, FILES, result="big.lazy()").f.key_for()
    assert "other" not in sys.modules


STEP = """
    import $next
    UNUSED = 0
    def run(): return $next.run() + 1
"""
LAST_STEP = """
    RATE = 1
    def run(): return RATE
"""
CHAIN = {f"step{n}.py": fill(STEP, next=f"step{n + 1}") for n in range(20)} | {
    "step20.py": LAST_STEP
}


def test_beyond_the_total_limit_all_modules_count_by_their_files(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = """
        import step0, step20
        from caches import RUNS, cache

        @cache.cached
        def f():
            RUNS.append(0)
            return step0.run()
    """
    monkeypatch.setattr(packages, "MAX_TOTAL_WORK", 100)
    assert project.load(program, CHAIN).f() == 21
    app = project.load(program, CHAIN)
    assert (app.f(), app.RUNS) == (21, [])
    app.step20.RATE = 2
    assert app.f() == 22
    files = CHAIN | {"step15.py": CHAIN["step15.py"].replace("UNUSED = 0", "UNUSED = 1")}
    assert project.load(program, files).f.explain().changed == ("source of the package step15",)


def test_code_without_a_package_does_not_restart_a_walk_beyond_the_total_limit() -> None:
    budget = packages.Budget(frozenset(), root_package=None, earlier_work=packages.MAX_TOTAL_WORK)
    budget.spend("not_importable", 1)
    assert budget.total == packages.MAX_TOTAL_WORK + 1


def test_memoized_helpers_share_one_limit_and_are_still_reported(
    project: Project, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = """
        import functools
        from caches import cache

        $helpers

        @cache.cached
        def f(x):
            return h0() + h1() + h2() + h3() + h4() + h5() + h6() + h7() + h8()
    """
    helper = """
        N$n = 1
        @functools.cache
        def h$n(): return N$n
    """
    monkeypatch.setattr(reach, "MAX_MEMO_WORK", 1)
    monkeypatch.setattr(reach, "reach_of", walks := Mock(wraps=reach.reach_of))
    app = project.load(program, helpers="".join(fill(helper, n=n) for n in range(9)))
    assert (app.f(1), app.f(2), walks.call_count, caplog.messages) == (9, 9, 1, [])
    app.N8 = 2
    app.f(0)
    assert "Call h8.cache_clear()" in caplog.text


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("value", "read"),
    [
        ("string.Template(TEXT)", "VALUE.substitute()"),
        ("xmlrpc.client.ServerProxy('http://' + TEXT)", "repr(VALUE)"),
        ("struct.Struct(str(len(TEXT)) + 'x').pack", "VALUE()"),
        ("operator.itemgetter(TEXT)", "VALUE({'a': 1, 'bb': 2})"),
        ("datetime.timezone(datetime.timedelta(0), TEXT)", "VALUE.tzname(None)"),
        ("[array.array('b', TEXT.encode())]", "VALUE[0].tobytes()"),
        ("inspect.formatannotationrelativeto(types.SimpleNamespace(__module__=TEXT))", "ask2()"),
    ],
)
def test_the_objects_of_libraries_in_it_count(
    project: Project, monkeypatch: pytest.MonkeyPatch, value: str, read: str
) -> None:
    code = """
        import array, datetime, inspect, operator, os, string, struct, types, xmlrpc.client
        TEXT = os.environ["SHOP"]
        VALUE = $value
        del TEXT
        def ask(): return $read
        def ask2(): return VALUE(type("Order", (), {"__module__": "a"}))
    """
    files = extended(code, value=value, read=read)
    for text in ("a", "bb"):
        monkeypatch.setenv("SHOP", text)
        app = project.load(PROGRAM, files, result="big.near(), big.ask()")
        assert app.f()[1] == app.big.ask()
