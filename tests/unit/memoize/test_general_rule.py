"""Any object has a key by its state, or the call runs uncached."""

from __future__ import annotations

import copy
import logging
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import shared_memory
from pathlib import Path
from typing import Any

import pandas
import polars
import pytest

from tests.harness.process import python_output
from tests.harness.projects import Project, fill
from tiercluster import Client
from tiercluster.errors import SerializationError
from tiercluster.memoize.hashing import fingerprints
from tiercluster.memoize.hashing.columns import BATCH_ROWS, MIN_ROWS
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.memoize.reach import variable_hasher
from tiercluster.memoize.reach.reach import fingerprint

Log = pytest.LogCaptureFixture
KIT = """
import functools, os, pickle, threading, uuid
class Plain:
    def __init__(self, held): self.held = held
class Packed:
    '''Its pickle has the value, and neither its handle nor its pool.'''
    def __init__(self, n): self._handle, self.pool = iter([n]), Plain(iter(()))
    def __getstate__(self): return {'n': self._handle.__reduce__()[1][0][0]}
class Session:
    def __init__(self, n): self._lock, self.n, self.pid = threading.Lock(), n, object()
def request(app): return Plain(lambda: app)
class Named:
    def __init__(self, n): self.n = n
    def __reduce__(self): return 'NAMED'
NAMED = Named(0)
class Partly:
    def __init__(self, function): self._call = functools.partial(function)
    def __reduce__(self): return str, (self._call.func.__name__,)
    def __call__(self): return self._call()
class Opaque:
    def __init__(self, function): self._function = function
    def __reduce__(self): return pickle.loads, (pickle.dumps(id(self)),)
class Retrying:
    def __init__(self, function, option):
        self.__wrapped__, self._options, self._local = function, {'n': option}, threading.local()
        self._name, self._calls = f'task-{uuid.uuid4()}', 0
    def __call__(self):
        self._calls += 1
        return self.__wrapped__() + self._options['n']
class Precision:
    def __init__(self, digits): self.digits = digits
    def __enter__(self): self.before = os.urandom(8)
    def __exit__(self, *_): ...
    def __call__(self):
        with self: return self.digits
def rounding(precision):
    return lambda function: functools.wraps(function)(lambda: precision and function())
"""
LIBRARY = {"kit.py": KIT, "kit.dist-info/RECORD": "kit.py,,"}


class Node:
    def __init__(self, name: object, *others: Node) -> None:
        self.name = name
        self.others = set(others)


def key(*args: Any) -> Any:
    return FunctionKeys(lambda *given: given, None, (), None).key(args, {})


def given(project: Project, value: str, definitions: str = "", body: str = "return 0") -> Any:
    """Load a program with the global ``given`` and a cached function ``f``."""
    program = """
        import kit, threading
        from caches import RUNS, cache

        $definitions
        given = $value

        @cache.cached
        def f(x=0):
            RUNS.append(x)
            $body
    """
    return project.load(program, LIBRARY, definitions=definitions, value=value, body=body)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("name", ["x", "given"])
@pytest.mark.parametrize(
    ("definitions", "value"),
    [
        pytest.param(
            """
            class C:
                def __init__(self, n): self._n, self._lock = n, threading.Lock()
            """,
            "C($n)",
            id="beside a lock",
        ),
        pytest.param(
            """
            class C:
                def __init__(self, n): self.n = n
                def __getstate__(self): ...
            """,
            "C($n)",
            id="not in its pickle",
        ),
        pytest.param(
            """
            def made(n):
                class C: size = n
                return C()
            """,
            "made($n)",
            id="in a local class",
        ),
        ("", "kit.Plain($n)"),
        ("", "kit.Packed($n)"),
        pytest.param(
            """
            def with_unit(n):
                packed = kit.Packed(0)
                packed.unit = n
                return packed
            """,
            "with_unit($n)",
            id="added to a library's object",
        ),
        ("", "kit.Partly(lambda: $n)"),
        ("", "kit.Opaque(lambda: $n)"),
        ("", "kit.Retrying(lambda: $n, 0)"),
        ("", "kit.Retrying(lambda: 0, $n)"),
    ],
)
def test_an_object_counts_by_its_state(
    project: Project, caplog: Log, definitions: str, value: str, name: str
) -> None:
    for n, runs in ((1, 1), (2, 1), (1, 0)):
        app = given(project, fill(value, n=n), definitions, f"return bool({name})")
        app.f(app.given if name == "x" else 0)
        assert (len(app.RUNS), caplog.messages) == (runs, [])


@pytest.mark.parametrize("value", ["kit.Retrying(int, 1)", "kit.Precision(1)"])
def test_what_a_decorator_notes_while_it_runs_does_not_count(project: Project, value: str) -> None:
    app = given(project, value, body="return given()")
    before = app.f.key_for()
    app.given()
    app.given = copy.copy(app.given)  # so that it is read again
    assert app.f.key_for() == before


@pytest.mark.parametrize(
    ("definitions", "value"),
    [
        ("", "object()"),
        pytest.param(
            """
            class Missing:
                def __repr__(self): return "missing"
            """,
            "Missing()",
            id="a sentinel with a repr",
        ),
        ("", "kit.NAMED"),
        ("", "kit.Session(1)"),
        ("", "kit.request(1)"),
        pytest.param(
            """
            class Reader:
                def __getstate__(self): ...
            reader = Reader()
            reader._rows = iter([])
            """,
            "reader",
            id="an iterator that is not in its pickle",
        ),
    ],
)
def test_a_name_an_identity_or_a_handle_has_no_key(
    project: Project, definitions: str, value: str
) -> None:
    app = given(project, value, definitions)
    with pytest.raises(SerializationError, match="argument 'x' cannot be hashed"):
        app.f.key_for(app.given)


def test_what_is_pickled_as_the_way_to_find_it_has_no_key() -> None:
    memory = shared_memory.SharedMemory(create=True, size=1)
    try:
        with pytest.raises(SerializationError, match="has state that cannot be inspected"):
            key(memory)
    finally:
        memory.close()
        memory.unlink()


def test_a_client_in_a_global_has_no_key(project: Project) -> None:
    app = given(project, "[kit.Session(1), 1]", body="return len(given)")
    with pytest.raises(SerializationError, match=r"the global app\.given cannot be hashed"):
        app.f.key_for()


def test_one_object_twice_differs_from_two_unless_it_is_hashed_by_value() -> None:
    one, other = Node(1), Node(1)
    assert key([one, one]) == key([other, other]) != key([one, other])
    assert key(one, one) != key(one, other) == key(other, one)
    assert key([one], [one]) != key([one], [other])
    for row in ([0], [[0] * 99], pandas.Series([0])):
        assert key([row, row]) != key([row, copy.deepcopy(row)])
        assert key(row, row) != key(row, copy.deepcopy(row))
    pair = (0, tuple(range(99)))
    assert key([pair, pair]) == key([pair, (0, tuple(range(99)))])


def clique(size: int) -> Node:
    nodes = [Node(f"n{at}") for at in range(size)]
    for node in nodes:
        node.others = set(nodes)
    return nodes[0]


@pytest.mark.slow
def test_cycles_chains_and_shared_parts_are_walked_once() -> None:
    def shapes(end: int) -> list[Any]:
        chain, nested, doubled, endless = Node(end), [end], [end], [end]
        for _ in range(sys.getrecursionlimit()):
            chain = Node(0, chain)
            nested = [nested]
        for _ in range(99):
            doubled = [doubled, doubled]
        endless += [endless, endless]
        return [chain, nested, doubled, endless, clique(10 + end)]

    for shape, same, other in zip(shapes(0), shapes(0), shapes(1), strict=True):
        assert fingerprint(shape) == fingerprint(same) != fingerprint(other)


@pytest.mark.slow
def test_a_graph_has_the_same_key_in_another_process() -> None:
    code = f"from {__name__} import *; print(fingerprint(clique(30)))"
    assert python_output("-c", code).strip() == fingerprint(clique(30))


@pytest.mark.usefixtures("lenient")
def test_a_graph_that_is_too_large_has_no_key(
    project: Project, caplog: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fingerprints, "MAX_OBJECTS", 3)
    app = given(project, "[kit.Plain(n) for n in range(4)]", body="return len(given)")
    assert app.f(app.given) == app.f(app.given) == 4
    assert len(app.RUNS) == 2
    assert "app.given cannot be hashed (it consists of more than 3 objects" in caplog.text
    with pytest.raises(SerializationError, match="more than 3 objects"):
        key(app.given)


@pytest.mark.parametrize("name", ["x", "given"])
@pytest.mark.parametrize(
    "value",
    [
        "kit.Plain({'files': [f'{DATA}/a.csv']})",
        "kit.Plain(pathlib.Path(DATA))",
        "polars.scan_csv(f'{DATA}/*.csv')",
        "polars.scan_csv(DATA)",
    ],
)
def test_the_files_that_a_library_s_object_names_count(
    project: Project, tmp_path_factory: pytest.TempPathFactory, value: str, name: str
) -> None:
    file = tmp_path_factory.mktemp("data") / "a.csv"
    file.write_text("a\n1")
    definitions = f"""
        import pathlib, polars
        DATA = {str(file.parent)!r}
    """
    app = given(project, value, definitions, f"return {name} is None")
    argument = app.given if name == "x" else 0
    before = app.f.key_for(argument)
    file.write_text("a\n22")
    assert app.f.key_for(argument) != before


def test_the_number_of_such_files_is_limited(
    project: Project, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(fingerprints, "MAX_PATHS", 1)
    (file := tmp_path / "a.csv").touch()
    app = given(project, f"kit.Plain([{str(file)!r}] * 2)")
    assert "refers to more than 1 files" in str(app.f.explain(app.given))


def test_a_new_file_counts_for_the_pattern_of_a_lazy_frame(tmp_path: Path) -> None:
    before = key(frame := polars.scan_csv(tmp_path / "*.csv"))
    (tmp_path / "a.csv").write_text("a\n1")
    assert key(frame) != before


@pytest.mark.parametrize("name", ["x", "given"])
def test_a_variable_in_a_placeholder_counts(
    project: Project, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    app = given(project, "kit.Plain('${env:KIT_RATE,1}')", body=f"return {name} is None")
    keys = set()
    for rate in "121":
        monkeypatch.setenv("KIT_RATE", rate)
        keys.add(app.f.key_for(app.given if name == "x" else 0))
    assert len(keys) == 2


def test_the_cells_of_a_table_name_no_files(tmp_path: Path) -> None:
    (file := tmp_path / "a.csv").write_text("1")
    before = key(frame := pandas.DataFrame({"name": [str(file)]}))
    file.write_text("22")
    assert key(frame) == before


# --- a call without a key -------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"lock": True}, {"key": "k:{rows}"}])
@pytest.mark.usefixtures("lenient")
def test_a_call_without_a_key_runs_uncached_and_says_so(
    cache: Client, caplog: Log, options: Any
) -> None:
    first = cache.cached(**options)(lambda rows: next(rows))
    assert [first(iter([1])), first(iter([2])), first.refresh(iter([3]))] == [1, 2, 3]
    assert not first.invalidate(iter([]))
    explanation = first.explain(iter([]))
    (listed,) = cache.functions()
    assert (explanation.reason, listed.results) == ("bypassed", 0)
    assert listed.uncached in explanation.detail
    assert f"runs uncached: {listed.uncached}" in repr(cache.functions())
    if not options:
        (warning,) = caplog.messages
        assert all(words in warning for words in ("'rows'", "ignore=", "Pass a list instead"))


@pytest.mark.usefixtures("lenient")
def test_the_listing_forgets_that_once_a_result_is_stored(cache: Client) -> None:
    same = cache.cached(lambda x: bool(x))
    same(object())
    same(1)
    assert [function.uncached for function in cache.functions()] == [""]


@pytest.mark.usefixtures("lenient")
def test_an_item_without_a_key_spares_no_other_from_an_invalidation(cache: Client) -> None:
    truths = cache.batched(lambda items: [bool(item) for item in items])
    assert truths([0, 1]) == truths([0, threading.Event()]) == [False, True]
    assert truths.explain([object()]).reason == "bypassed"
    assert truths.invalidate([object(), 1])
    assert [bool(truths.explain([n])) for n in (0, 1)] == [True, False]


def test_under_the_strict_switch_it_raises(cache: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIERCLUSTER_CACHED", "strict")
    truth, truths = cache.cached(lambda x: bool(x)), cache.batched(lambda items: [*items])
    assert truth(1)
    assert truth.explain(1)
    for call in (truth, truths):
        with pytest.raises(SerializationError, match="cannot be hashed"):
            call([object()])


@pytest.mark.parametrize(("size", "is_seen"), [(2, True), (9, False)])
def test_a_large_callable_that_is_partly_unseen_counts_by_its_class(
    project: Project, monkeypatch: pytest.MonkeyPatch, size: int, is_seen: bool
) -> None:
    monkeypatch.setattr(variable_hasher, "MAX_PARTLY_SEEN", 5)
    definitions = """
        precision = kit.Precision(1)
        precision.rows = iter([])
    """
    app = given(project, "kit.rounding(precision)(lambda: 1)", definitions, body="return given()")
    app.precision.units = [app.kit.Plain(n) for n in range(size)]
    before = app.f.key_for()
    app.precision.digits = 2
    assert (app.f.key_for() != before) is is_seen


@pytest.mark.parametrize("make", [ThreadPoolExecutor, threading.Condition, logging.StreamHandler])
def test_a_pool_or_a_logger_in_an_argument_does_not_count(make: Any) -> None:
    assert key(Node([1, make()])) == key(Node([1, make()])) != key(Node([2, make()]))


@pytest.mark.parametrize("size", [MIN_ROWS, BATCH_ROWS - 1, BATCH_ROWS])
def test_many_rows_are_hashed_at_once_and_still_told_apart(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rows() -> list[Any]:
        return [{"a": 1, "b": 2} for _ in range(size)]

    lasts = [{"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 1.0, "b": 2}, {"a": 1, "b": [2]}, ("a", 1)]
    shared = rows()
    keys = [key([*rows(), last]) for last in lasts] + [key([*shared, shared[0]])]
    keys += [key(shared, shared[0]), key(shared, rows()[0])]
    assert len(set(keys)) == len(keys)
    described: list[Any] = []
    monkeypatch.setattr(fingerprints, "_is_small", described.append)
    key(rows())
    assert dict not in map(type, described)
