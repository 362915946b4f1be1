"""Of a plain container or object only what the code reads counts, and in any doubt the whole."""

from __future__ import annotations

import gc
import weakref
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any
from uuid import UUID

import pytest

from tests.harness.projects import Project, fill
from tiercluster.memoize.reach.indexed_variables import MAX_REMEMBERED_PARTS, MAX_SHARED_CELLS
from tiercluster.memoize.reach.variable_hasher import VariableHasher

Log = pytest.LogCaptureFixture


PROGRAM = """
    import argparse, collections, dataclasses, functools, os, pathlib, sys, types, typing
    from caches import RUNS, cache

    class Box:
        def __init__(self, **held): vars(self).update(held)

    $definitions

    @cache.cached($options)
    def f(k="a"):
        RUNS.append(0)
        $body
"""
OTHERS = {"conf.py": "G = {'x': {'a': 1}}"}


def load(project: Project, definitions: str, body: str, options: str = "") -> Any:
    return project.load(PROGRAM, OTHERS, definitions=definitions, body=body, options=options)


def run(statement: str, app: Any) -> None:
    exec(fill(statement), vars(app))  # noqa: S102


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("definitions", "read", "unread_change", "change"),
    [
        ("G = {'a': 1, 'b': 2}", "G['a']", "G['c'] = 3", "G['a'] = 3"),
        ("G = {'a': 1, 'b': 2}", "G[k]", "G = {'a': 1}", "G = {'a': 3}"),
        ("G = {'a': 1, 'b': 2}", "G.get(k)", "del G['b']", "del G['a']"),
        ("G = {'a': 1, 'b': 2}", "sum(G[k] for _ in 'ab')", "G['b'] = 3", "G['a'] = 3"),
        ("G = {}", "G.get(k, 5)", "G['b'] = 3", "G['a'] = None"),
        ("G = {'a': {}}", "G.get(k, {'x': 1}).get('x')", "pass", "G.clear()"),
        ("G = {'a': {'x': 1}}", "G.get(k, {}).get('x')", "G['a']['y'] = 1", "G.clear()"),
        ("G = [1, 2]", "G[-1]", "G[0] = 3", "G.append(3)"),
        ("G = Box(d={'a': [1]}, n=1)", "G.d[k][0] + G.n", "G.d['a'] += [2]", "G.n = 2"),
        ("G = Box(a=1, rows=iter([]))", "G.a", "del G.rows", "Box.a = property(lambda _: 3)"),
        ("G = argparse.Namespace(a=1)", "G.a", "G.workers = 3", "G.a = 3"),
        ("G = types.SimpleNamespace(a=1)", "G.a", "G.b = 3", "G.a = 3"),
        pytest.param(
            """
            @dataclasses.dataclass(slots=True)
            class C:
                a: int = 1
                b: int = 2
            G = C()
            """,
            "G.a",
            "G.b = 3",
            "G.a = 3",
            id="a dataclass with slots",
        ),
        pytest.param(
            """
            class C(typing.NamedTuple):
                a: int = 1
                b: int = 2
            G = C()
            """,
            "G.a",
            "G = C(b=3)",
            "G = C(3)",
            id="a named tuple",
        ),
        pytest.param(
            """
            import pydantic
            class C(pydantic.BaseModel):
                a: int = 1
                b: int = 2
            G = C()
            """,
            "G.a",
            "G.b = 3",
            "G.a = 3",
            id="a model of pydantic",
        ),
        ("import conf", "conf.G['x'][k]", "conf.G['x']['b'] = 3", "conf.G['x']['a'] = 3"),
        pytest.param(
            """
            import conf
            def h():
                from conf import G
                return G["x"]["a"]
            """,
            "h()",
            "conf.G['x']['b'] = 3",
            "conf.G['x']['a'] = 3",
            id="an import in a helper",
        ),
        pytest.param(
            """
            G = {"a": 1, "b": 2}
            h = (lambda held: lambda: sum(held["a"] for _ in "ab"))(G)
            """,
            "h()",
            "G['b'] = 3",
            "G['a'] = 3",
            id="a closure",
        ),
        ("G = {'a': lambda: G['b'], 'b': 1}", "G['a']()", "G['c'] = 2", "G['b'] = 2"),
        pytest.param(
            """
            @dataclasses.dataclass
            class Record:
                x: object = None
                n = 1
            G = {"a": Record()}
            """,
            "G[k].n",
            "G['b'] = Box()",
            "Record.n = 2",
            id="the class of a record",
        ),
        pytest.param(
            """
            @dataclasses.dataclass
            class Record:
                x: object = None
            G = {"a": Record([1] * 999)}
            """,
            "repr(G[k])",
            "G['b'] = Record()",
            "G['a'].x.pop()",
            id="a large record",
        ),
        ("import numpy; G = {'a': numpy.ones(2)}", "G[k].sum()", "G['b'] = 2", "G['a'][0] = 2"),
        ("G = {'a': bytearray(1)}", "G[k][0]", "G['b'] = 2", "G['a'][0] = 2"),
        ("Box.h = lambda box: box.n; G = Box(a=Box(n=1))", "G.a.h()", "G.c = 1", "G.a.n = 2"),
    ],
)
def test_only_what_is_read_counts(
    project: Project, caplog: Log, definitions: str, read: str, unread_change: str, change: str
) -> None:
    first = load(project, definitions, f"return {read}").f()
    app = load(project, definitions, f"return {read}")
    assert app.f() == first
    run(unread_change, app)
    assert (app.f(), app.RUNS) == (first, [])
    run(change, app)
    assert app.f() == app.f.__wrapped__() != first
    assert not caplog.messages


# Functions that are called with k="a", and still read G["b"].
DOUBTS = {
    "the argument is assigned": """
        def f(k):
            k = "b"
            return G[k]
    """,
    "a loop assigns it": """
        def f(k):
            for k in "b":
                pass
            return G[k]
    """,
    "a comprehension hides it": "def f(k): return [G[k] for k in 'b']",
    "a lambda hides it": "def f(k): return (lambda k: G[k])('b')",
    "an outer lambda hides it": "def f(k): return (lambda k: lambda: G[k])('b')()",
    "an inner function assigns it": """
        def f(k):
            def h():
                nonlocal k
                k = "b"
            h()
            return G[k]
    """,
    "a class hides it": """
        def f(k):
            class C:
                k = "b"
                n = G[k]
            return C.n
    """,
    "a condition": "def f(k): return G['b' if k else k]",
    "an and": "def f(k): return G[k and 'b']",
    "a method is passed on": "def f(k): return list(map(G.get, 'bb'))",
    "an alias": """
        def f(k):
            alias = G
            return G[k] + alias["b"]
    """,
    "a recursion": "def f(k): return G[k] + (f('b') if k == 'a' else 0)",
    "globals": "def f(k): return G[k] + globals()['G']['b']",
    "a frame": "def f(k): return G[k] + sys._getframe().f_globals['G']['b']",
    "a recursion through the part": """
        G["a"] = lambda: f("b")
        def f(k): return G[k]() if k == "a" else G[k]
    """,
    "eval in a helper": """
        def h(text): return eval(text)
        def f(k): return G[k] + h("G")["b"]
    """,
    "a format string": """
        def h(): return "{G[b]}".format(**globals())
        def f(k): return G["a"], h()
    """,
    "a helper's own argument": """
        def h(k): return G[k]
        def f(k): return G[k] + h("b")
    """,
    "a cached helper's own argument": """
        @cache.cached
        def h(k): return G[k]
        def f(k): return h("b")
    """,
    "locals in a closure": """
        h = (lambda d: lambda: d["a"] + locals()["d"]["b"])(G)
        def f(k): return h()
    """,
    "a property": """
        class C(Box): a = property(lambda self: self.d["b"])
        H = C(a=1, d=G)
        def f(k): return H.a
    """,
    "a method named get": """
        class C(Box): get = lambda self, k: self.d["b"]
        H = C(a=1, d=G)
        def f(k): return H.get(k)
    """,
    "__getattr__": """
        class C(Box): __getattr__ = lambda self, k: self.d["b"]
        H = C(d=G)
        def f(k): return H.a
    """,
    "__missing__": """
        class C(dict): __missing__ = lambda self, k: self["b"]
        G = C(b=2)
        def f(k): return G[k]
    """,
    "__getitem__": """
        class C(dict): __getitem__ = lambda self, k: self.get("b")
        G = C(G)
        def f(k): return G[k]
    """,
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("doubt", DOUBTS)
@pytest.mark.usefixtures("lenient")
def test_in_any_doubt_the_whole_counts(project: Project, doubt: str) -> None:
    program = """
        import sys
        from caches import cache

        class Box:
            def __init__(self, **held): vars(self).update(held)

        G = {"a": 1, "b": 2}
        $function
        f = cache.cached(f)
    """
    app = project.load(program, function=DOUBTS[doubt])
    first = app.f("a")
    app.G["b"] = 7
    assert app.f("a") != first


@pytest.mark.parametrize(
    ("definitions", "read", "change"),
    [
        ("A = B = 1; G = {'a': lambda: A, 'b': lambda: B}", "G[k]()", "A = 2"),
        ("G = {'a': lambda: G['b'], 'b': 1}", "G[k]()", "G['b'] = 2"),
        ("Box.n = 1; G = {'a': Box(x=1)}", "G[k].n", "Box.n = 2"),
        pytest.param(
            """
            def h(): ...
            h.n = 1
            G = {"a": lambda g: g.n}
            """,
            "G[k](h)",
            "h.n = 2",
            id="an attribute of a function",
        ),
        ("G = dict(a=Box(n=1), b=Box(n=1))", "G[k] is G['b']", "G['a'] = G['b']"),
        ("A = object(); G = {'a': A}", "G[k] is A", "G['a'] = object()"),
        ("G = Box(a=Box(n=1), b=Box(n=1))", "G.a is G.b", "G.a = G.b"),
        ("A = Box(n=1); G = {'a': Box(n=1), 'b': A}", "G[k] is A", "G['a'] = A"),
        ("A = Box(n=1); G = {'a': Box(n=1), 'b': A}", "G['a'] is A", "G['a'] = A"),
        ("A = Box(n=1); G = {'a': [Box(n=1)], 'b': A}", "A in G[k]", "G['a'][0] = A"),
    ],
)
def test_code_and_identities_in_a_part_count(
    project: Project, caplog: Log, definitions: str, read: str, change: str
) -> None:
    first = load(project, definitions, f"return {read}").f()
    app = load(project, definitions, f"return {read}")
    assert (app.f(), app.RUNS) == (first, [])
    run(change, app)
    assert app.f() == app.f.__wrapped__() != first
    assert not caplog.messages


@pytest.mark.parametrize(
    ("value", "read"),
    [
        ("{'en': V}", "len(G[j]), H[k]"),
        ("{'en': collections.deque(V)}", "G[j][k]"),
        ("{'all': V, 'rows': [[n] for n in H]}", "len(G['all']), G['rows'][k]"),
        ("[V for n in H]", "len(G[k])"),
        ("[{'n': n, 'all': V} for n in H]", "len(G[k])"),
        ("[Record(V) for n in H]", "bool(G[k])"),
        ("[Box(all=V) for n in H]", "bool(G[k])"),
    ],
)
def test_what_calls_share_is_read_once(
    project: Project, monkeypatch: pytest.MonkeyPatch, value: str, read: str
) -> None:
    program = """
        import collections, dataclasses
        from caches import cache

        class Box:
            def __init__(self, **held): vars(self).update(held)

        @dataclasses.dataclass
        class Record:
            x: object = None

        H = [0, 1, 2]
        V = [0] * $size
        G = $value

        @cache.cached
        def f(k, j="en"):
            return $read
    """
    app = project.load(program, size=MAX_SHARED_CELLS + 1, value=value, read=read)
    sizes = []
    fingerprint = VariableHasher.fingerprint

    def counted(reading: VariableHasher, value: Any) -> Any:
        found = fingerprint(reading, value)
        sizes.append(max(reading.guards.position()))
        return found

    monkeypatch.setattr(VariableHasher, "fingerprint", counted)
    for key in app.H:
        app.f.key_for(key)
    assert len([size for size in sizes if size > MAX_SHARED_CELLS]) == 1


@pytest.mark.parametrize("read", ["G[j].run(H[k])", "G[k].run(k)"])
@pytest.mark.parametrize("loaded", ["[1]", "threading.Thread"])
@pytest.mark.parametrize("is_record", [True, False])
def test_a_part_that_the_first_call_changes_keeps_only_that_call_from_being_stored(
    project: Project, caplog: Log, read: str, loaded: str, is_record: bool
) -> None:
    program = """
        import dataclasses, threading
        from caches import RUNS, cache

        @dataclasses.dataclass(eq=$is_record)
        class Model:
            weights: object = None

            def run(self, x):
                self.weights = self.weights or $loaded
                return x

        G = [Model()] * 3
        H = [0, 1, 2]

        @cache.cached
        def f(k, j=0):
            RUNS.append(k)
            return $read
    """
    for runs in (3, 1):
        app = project.load(program, is_record=is_record, loaded=loaded, read=read)
        assert (list(map(app.f, app.H)), len(app.RUNS)) == (app.H, runs)
    assert f"changes the global app.{read[:4] if is_record else 'G'}, which" in caplog.text


def test_a_wrapper_or_a_caller_may_pass_another_key(project: Project) -> None:
    program = """
        import functools
        from caches import cache

        G = {"a": 1, "b": 2}

        def with_other_key(function):
            return functools.wraps(function)(lambda k: function("b"))

        @cache.cached
        @with_other_key
        def f(k="a"):
            return G[k]

        @cache.cached
        def apply(function, k):
            return function("b")

        def read(k):
            return G[k]
    """
    app = project.load(program)
    for app.G["b"] in (2, 3):
        assert app.f("a") == app.apply(app.read, "a") == app.G["b"]


def test_a_keyword_is_not_taken_for_a_positional_only_parameter(project: Project) -> None:
    program = """
        from caches import cache

        G = {"a": 1, "b": 2}

        @cache.cached
        def f(k, /, **rest):
            return G[k]
    """
    app = project.load(program)
    for app.G["a"] in (2, 3):
        assert app.f("a", k="b") == app.G["a"]


def test_a_formula_may_read_the_rest_of_a_local_variable(project: Project) -> None:
    body = """
        from app import G as held
        return held.a, "y ~ I(x * held.b)"
    """
    app = load(project, "G = Box(a=1, b=2)", body)
    before = app.f.key_for()
    app.G.b = 3
    assert app.f.key_for() != before


def test_an_ignored_argument_chooses_nothing(project: Project) -> None:
    app = load(project, "G = {'a': 1, 'b': 2}", "return G[k]", "ignore=['k']")
    assert app.f.key_for("a") == app.f.key_for("b")


def test_hash_by_says_what_counts_of_its_classes(project: Project) -> None:
    options = "hash_by={Box: lambda box: box.version}"
    app = load(project, "G = Box(a=1, version=1)", "return G.a", options)
    before = app.f.key_for()
    app.G.version = 2
    assert app.f.key_for() != before


def test_in_a_batch_only_a_shared_argument_chooses(project: Project) -> None:
    program = """
        from caches import RUNS, cache

        G = {"a": 1, "b": 2}
        H = dict(G)

        @cache.batched
        def f(items, k):
            RUNS.extend(items)
            return [G[k] * H[item] for item in items]
    """
    app = project.load(program)
    assert app.f(["a", "b"], "a") == [1, 2]
    app.G["b"] = 5
    assert (app.f(["b"], "a"), app.RUNS) == ([2], ["a", "b"])
    app.G["a"] = 3
    assert app.f(["b"], "a") == [6]
    app.H["b"] = 3
    assert app.f(["b"], "a") == [9]


def test_what_an_argument_chooses_is_an_input_of_its_call(project: Project) -> None:
    app = load(project, "G = {'a': {'text': 1}, 'b': {'text': 2}}", "return G[k]['text']")
    assert (app.f("a"), app.f("b")) == (1, 2)
    app.G["a"]["text"] = 3
    assert app.f.explain("a").changed == ("global app.G[k]",)
    assert app.f.explain("b").reason == "hit"
    assert app.f.key_for("a").split(":")[-2] == app.f.key_for("b").split(":")[-2]
    assert app.f.invalidate("a")


@pytest.mark.parametrize("key", ["k", "'a'"])
@pytest.mark.parametrize("kind", ["str", "pathlib.Path"])
def test_a_selected_file_counts(project: Project, tmp_path: Path, key: str, kind: str) -> None:
    program = """
        import pathlib, pyarrow
        from caches import cache

        G = {"a": $kind($path)}

        @cache.cached
        def f(k="a"):
            return pyarrow.OSFile(str(G[$key])).read()
    """
    file = tmp_path / "rows.csv"
    app = project.load(program, kind=kind, path=repr(str(file)), key=key)
    for content in (b"1", b"22"):
        file.write_bytes(content)
        assert app.f() == content


def test_a_chosen_string_may_name_a_setting(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = load(project, "G = {'a': 'SHOP_RATE'}", "return os.environ.copy()[G[k]]")
    for rate in "122":
        monkeypatch.setenv("SHOP_RATE", rate)
        assert app.f() == rate
    assert len(app.RUNS) == 2


@pytest.mark.parametrize("text", ["y ~ scaled(x)", "app.scaled"])
def test_a_chosen_string_may_name_code(project: Project, text: str) -> None:
    definitions = """
        G = {"a": ""}
        N = 1
        def scaled(): return N
    """
    app = load(project, definitions, "return G[k]")
    app.f()
    app.G["a"] = text
    before = app.f.key_for()
    app.N = 2
    assert app.f.key_for() != before


@pytest.mark.parametrize("key", ["k", "'a'"])
@pytest.mark.parametrize("old", [1, [1]])
def test_a_change_during_the_run_is_noticed(project: Project, key: str, old: object) -> None:
    program = """
        from caches import cache

        G = {"a": $old}

        def meanwhile():
            G["a"] = 5

        @cache.cached(untracked=["meanwhile"])
        def f(k="a"):
            meanwhile()
            return G[$key]
    """
    reset = """
        G = {"a": $old}
        def meanwhile(): ...
    """
    app = project.load(program, old=old, key=key)
    assert app.f() == 5
    run(fill(reset, old=old), app)
    assert "changed while the function was running" in app.f.explain().detail
    assert app.f() == old


def test_its_own_change_of_a_chosen_value_is_never_skipped(project: Project, caplog: Log) -> None:
    for _ in range(2):
        caplog.clear()
        app = load(project, "G = {'a': [1, 2]}", "return G[k].pop()")
        assert (app.f(), app.G) == (2, {"a": [1]})
        assert "changes the global app.G[k]" in caplog.text


def test_a_call_does_not_look_at_the_other_records(project: Project) -> None:
    definitions = """
        SEEN = set()

        class Record(Box):
            def __cache_key__(self):
                SEEN.add(self.n)
                return self.n

        G = [Record(n=n) for n in range(100)]
    """
    app = load(project, definitions, "return G[k].n")
    assert [app.f(k) for k in (3, -1, 3)] == [3, 99, 3]
    assert (app.SEEN, len(app.RUNS)) == ({3, 99}, 2)


def test_a_deleted_record_is_freed_by_the_next_choice(project: Project) -> None:
    app = load(project, "G = {'a': {1}, 'b': {2}}", "return len(G[k])")
    app.f.key_for("a")
    record = weakref.ref(app.G.pop("a"))
    app.f.key_for("b")
    assert record() is None


@pytest.mark.parametrize("read", ["G[k]", "G['a']", "G['b']"])
def test_an_array_in_a_deleted_container_is_freed_at_once(project: Project, read: str) -> None:
    app = load(project, "import numpy; G = {'a': numpy.ones(3), 'b': 1}", f"return {read}")
    app.f.key_for()
    array = weakref.ref(app.G["a"])
    del app.G
    assert array() is None


@pytest.mark.slow
def test_only_the_latest_keys_are_remembered(project: Project) -> None:
    app = load(project, "G = {}", "return G.get(k)")
    keys = [UUID(int=number) for number in range(MAX_REMEMBERED_PARTS + 5)]
    alive = weakref.WeakSet(keys)
    while keys:
        app.f.key_for(keys.pop())
    gc.collect()
    assert len(alive) == MAX_REMEMBERED_PARTS


# --- generated programs -------------------------------------------------------------------------

KEYS = (0, 1, 1, -1, -1, 2, "a", "b", True, 1.0)
SHAPES = (
    *("{{0: {}, 1: {}, 'a': {}}}", "{{0: {}, -1: {}, 'a': {}}}", "[{}, {}]", "({}, {}, {})"),
    *("types.SimpleNamespace(a={}, b={})", "Mirror({{0: {}, 1: {}}})"),
)
STEPS = (*["[k]", "[j]"] * 3, "[0]", "[-1]", "['a']", ".a", ".get(k)", ".get(j, 7)", ".get(0, [])")
FORMS = (
    *["{}"] * 3,
    *("[{} for _ in 'a']", "[{} for k in (0, 1)]", "(lambda j: {})(0)", "(lambda: {})()"),
    *("(k := 0, j := 0, {})", "(helper(j, k), {})", "({}, k != 0 and again(0, 0))", "(len(G), {})"),
)
CHANGES = (
    *("{}[0] = {}", "{}[1] = {}", "{}[-1] = {}", "{}['a'] = {}", "{}.a = {}", "{} = {}"),
    *("{}.append({})", "{}.insert(0, {})", "del {}[0]", "{}.clear()"),
)


def random_value(random: Random, levels: int) -> str:
    if not levels:
        return random.choice(["None", "1", "2", "3", "'xy'"])
    return random.choice(SHAPES).format(*(random_value(random, levels - 1) for _ in range(3)))


def random_read(random: Random) -> str:
    start = random.choice([*"GGGHHH", "(G if j else H)"])
    return start + "".join(random.choices(STEPS, k=random.choice([1, 1, 2])))


def random_program(random: Random) -> str:
    """Return a module with the cached function ``f`` and its uncached twin ``plain``."""
    program = """
        import types
        from caches import cache

        class Mirror(dict):
            def __missing__(self, key): return len(self)

        def initial():
            first = $first
            return first, $second

        def helper(k, j):
            return $helper

        def plain(k, j):
            $plain_body

        @cache.cached
        def f(k, j):
            $cached_body
    """
    body = """
        out = []
        try:
            out.append($first)
        except Exception as error:
            out.append(type(error))
        try:
            out.append($second)
        except Exception as error:
            out.append(type(error))
        return repr(out)
    """
    first_read, second_read = (random.choice(FORMS).format(random_read(random)) for _ in range(2))
    body = fill(body, first=first_read, second=second_read)
    return fill(
        program,
        first=random_value(random, 2),
        second=random.choice(["first", random_value(random, 2)]),
        helper=random_read(random),
        plain_body=body.replace("again", "plain"),
        cached_body=body.replace("again", "f"),
    )


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(80))
def test_a_generated_program_returns_what_it_would_uncached(
    project: Project, caplog: Log, seed: int
) -> None:
    random = Random(seed)
    source = random_program(random)
    app = project.load(source)
    calls = [random.choices(KEYS, k=2) for _ in range(3)]
    for change in random.sample(CHANGES, len(CHANGES)):
        for target in ("G", "H", random.choice(["G[0]", "G[1]", "G['a']", "G.a"])):
            app.G, app.H = app.initial()  # so that a stored result is one change away
            with suppress(LookupError, TypeError, AttributeError):
                run(change.format(target, random_value(random, 1)), app)
            for arguments in calls:
                assert app.f(*arguments) == app.plain(*arguments), source
    assert not caplog.messages
