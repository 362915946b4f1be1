"""A large input is hashed once and then only checked, and yet no change of it goes unnoticed."""

from __future__ import annotations

import gc
import sys
import weakref
from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from itertools import count
from typing import Any, NamedTuple

import numpy
import pandas
import polars
import pyarrow
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.projects import Project
from tiercluster import Client
from tiercluster.common.recent import Recent
from tiercluster.memoize.hashing import columns, states
from tiercluster.memoize.hashing.fingerprints import Hasher
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.values import digests

ROWS = 9000  # more than a batch of rows, a tile of a frame, and the smallest remembered buffer
PROGRAM = """
import numpy, pandas, polars, pyarrow
from dataclasses import dataclass
from caches import cache
N = {rows}
@dataclass
class Row: number: int
class Thing:
    def __init__(self, number): self.number = number
def make():
    {make}
def read(x, at): return str({read})
def same(x): return x
X = make()
@cache.cached
def by_global(at): return read(X, at)
def enclose(x): return cache.cached(lambda at: read(x, at))
by_closure = enclose(X)
by_argument = cache.cached(lambda x, at: read(x, at))
class Holder:
    def __init__(self, x): self.x = x
    @cache.cached
    def by_self(self, at): return read(self.x, at)
holder = Holder(X)
CALLS = [by_global, by_closure, lambda at: by_argument(X, at), holder.by_self]
"""


class Subject(NamedTuple):
    """Source code that makes ``x``, reads its element ``at``, and changes that to ``new``."""

    make: str
    read: str
    routes: list[str]


def of_frame(column: str) -> str:
    return f"return pandas.DataFrame(dict(a={column}))"


CELL = "x.iat[at, 0]"
SUBJECTS = {
    "array": Subject(
        "return numpy.zeros(N)",
        "x[at]",
        ["x[at] = new", "x[::-1][N - 1 - at] = new", "x.data[at] = new", "x.put(at, new)"],
    ),
    "gaps": Subject("return numpy.zeros((N, 4))[:, ::2].T", "x[1, at]", ["x.base[at, 2] = new"]),
    "fields": Subject("return numpy.zeros(N, 'i1,f8')", "x[at]", ["x['f1'][at] = new"]),
    "frame by rows": Subject(
        "global BASE; BASE = numpy.zeros((N, 40)); return pandas.DataFrame(BASE, copy=False)",
        "x.iat[at, 39]",
        ["BASE[at, 39] = new", "x.iat[at, 39] = new", "x.loc[at, 39] = new"],
    ),
    "text cells": Subject(
        of_frame("pandas.Series([f'a{n}' for n in range(N)], dtype=object)"),
        CELL,
        # The second frees a string, whose address the next one is likely to get.
        [f"{CELL} = str(new)", f"{CELL} = None; {CELL} = str(new)"],
    ),
    "lists in cells": Subject(of_frame("[[0] for _ in range(N)]"), CELL, [f"{CELL}[0] = new"]),
    "lists in tuples in cells": Subject(
        of_frame("[([0],) for _ in range(N)]"), CELL, [f"{CELL}[0][0] = new"]
    ),
    "objects in cells": Subject(
        of_frame("[Thing(0) for _ in range(N)]"), f"{CELL}.number", [f"{CELL}.number = new"]
    ),
    **{
        dtype: Subject(of_frame(f"pandas.array([0] * N, {dtype!r})"), CELL, [f"{CELL} = {new}"])
        for dtype, new in [
            ("Int64", "new"),
            ("string[python]", "str(new)"),
            ("string[pyarrow]", "str(new)"),
        ]
    },
    "polars": Subject(
        "global BASE; BASE = numpy.zeros(N); return polars.DataFrame(dict(a=BASE, b=['b'] * N))",
        "x.row(at)",
        ["BASE[at] = new", "x[at, 'b'] = str(new)", "x[at, 'b'] = str(new) * 20"],
    ),
    "arrow": Subject(
        "global BASE; BASE = numpy.zeros(N); return pyarrow.array(BASE)",
        "x[at]",
        ["BASE[at] = new"],
    ),
    "sparse": Subject(
        "import scipy.sparse; return scipy.sparse.csr_array(numpy.ones((1, N)))",
        "x[0, at]",
        ["x.data[at] = new"],
    ),
    "nested dict": Subject(
        "return {n: {'tags': [0], 'more': ({},)} for n in range(N)}",
        "same(x)[at]",
        ["x[at]['tags'][0] = new", "x[at]['tags'].append(new)", "x[at]['more'][0][new] = 0"],
    ),
    "long texts": Subject("return ['a' * 3000] * N", "same(x)[at]", ["x[at] = f'{new:3000}'"]),
    "sets": Subject("return [{0} for _ in range(N)]", "max(same(x)[at])", ["x[at].add(new)"]),
    "records": Subject(
        "return [Row(0) for _ in range(N)]",
        "vars(same(x)[at])",
        ["x[at].number = new", "x[at].added = new", "x[at].__dict__ = {'number': new}"],
    ),
    "counters": Subject(
        "from collections import Counter; return [Counter('a') for _ in range(N)]",
        "same(x)[at]",
        ["x[at]['a'] = new"],
    ),
    "empty ordered dict": Subject(
        "import collections; return [collections.OrderedDict()]", "x", ["x[0][new] = 0"]
    ),
    "namespaces": Subject(
        "import types; return [types.SimpleNamespace() for _ in range(N)]",
        "same(x)[at]",
        ["x[at].a = new"],
    ),
    "vectors": Subject("return list(numpy.zeros((N, 2)))", "same(x)[at]", ["x[at][1] = new"]),
}
MODEL = Subject(
    "global torch; import torch; return torch.nn.Sequential(torch.nn.Embedding(N, 2))",
    "x[0].weight[at].tolist()",
    [
        "x[0].weight.data[at, 0] = new",
        "x[0].weight.detach().numpy()[at, 0] = new",
        "with torch.no_grad(): x[0].weight.view(-1)[2 * at] = new",
        "x(torch.tensor(at))[0].backward(); torch.optim.SGD(x.parameters(), 1).step();"
        "x.zero_grad()",
    ],
)


def check_every_route(project: Project, subject: Subject) -> None:
    app = project.load(PROGRAM.format(rows=ROWS, **subject._asdict()))
    values = count(1000)
    places = st.sampled_from([columns.BATCH_ROWS, ROWS - 1]) | st.integers(0, ROWS - 1)

    @settings(max_examples=4, deadline=None, database=None)
    @given(at=places, routes=st.permutations(subject.routes))
    def check(at: int, routes: list[str]) -> None:
        for route in routes:
            before = [call(at) for call in app.CALLS]
            keys = app.by_global.key_for(at), app.by_argument.key_for(app.X, at)
            exec(route, vars(app), {"x": app.X, "at": at, "new": next(values)})  # noqa: S102
            right = app.read(app.X, at)
            assert right not in before, "the route changes nothing"
            assert [call(at) for call in app.CALLS] == [right] * len(before)
            # A function that has stepped aside would be right with any key.
            assert app.by_global.key_for(at) not in keys
            assert app.by_argument.key_for(app.X, at) not in keys

    check()


@pytest.mark.slow_after_first
@pytest.mark.parametrize("name", SUBJECTS)
def test_a_change_of_one_element_is_noticed_by_every_route(project: Project, name: str) -> None:
    check_every_route(project, SUBJECTS[name])


@pytest.mark.slow
def test_a_change_of_one_weight_is_noticed_by_every_route(project: Project) -> None:
    pytest.importorskip("torch")
    check_every_route(project, MODEL)


# --- the work -------------------------------------------------------------------------------------


def key(value: Any) -> bytes:
    return Hasher(Labels(), {}).fingerprint_argument(value).digest


def counted(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> list[None]:
    calls: list[None] = []
    real = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *a, **k: calls.append(None) or real(*a, **k))
    return calls


@pytest.mark.parametrize("way", range(4), ids=["global", "closure", "argument", "self"])
def test_a_hit_checks_once_and_a_miss_twice(
    project: Project, monkeypatch: pytest.MonkeyPatch, way: int
) -> None:
    call = project.load(PROGRAM.format(rows=ROWS, **SUBJECTS["array"]._asdict())).CALLS[way]
    call(0)
    hashes = counted(monkeypatch, digests, "blake3")
    checks = counted(monkeypatch, digests, "xxh3_128")
    call(0)
    assert len(checks) == 1
    call(1)
    assert (len(checks), len(hashes)) == (3, 0)


@pytest.mark.parametrize(
    "make",
    [
        lambda: pandas.DataFrame(numpy.ones((ROWS, 2)), copy=False),
        lambda: pandas.Series(["a", None] * ROWS, dtype=object),
        lambda: polars.Series(["a", None] * ROWS),
        lambda: bytes(columns.SLICE_CHARS + 1),
        lambda: pyarrow.array([[1], None] * ROWS),
        lambda: [{"tags": [n]} for n in range(columns.BATCH_ROWS)],
    ],
)
def test_a_known_value_is_not_hashed_again(
    monkeypatch: pytest.MonkeyPatch, make: Callable[[], Any]
) -> None:
    value = make()
    first = key(value)
    monkeypatch.delattr(digests, "blake3")
    monkeypatch.delattr(columns, "digest_of_primitives")
    assert key(value) == first


def test_long_texts_are_told_apart() -> None:
    start = "a" * columns.SLICE_CHARS
    texts = [start, start + "a", start + "b", start + "\ud800", (start + "a").encode()]
    assert len(set(map(key, texts))) == len(texts)


def test_a_hash_of_memory_that_was_changing_is_not_remembered() -> None:
    memory = [b"before"]
    digests.remembered(lambda: memory, lambda: memory.append(b"after") or b"torn")
    assert digests.remembered(lambda: [b"before"], lambda: b"right") == b"right"


def test_the_hashes_that_were_used_last_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digests, "_digests", Recent(2))
    hashes = counted(monkeypatch, digests, "blake3")
    for filler in (1, 2, 1, 3, 1, 2):
        key(numpy.full(ROWS, filler))
    assert len(hashes) == 4


def test_neither_an_array_nor_its_cells_are_kept_alive(cache: Client) -> None:
    cell = "".join(["a", "cell"])
    references = sys.getrefcount(cell)
    array = numpy.array([cell] * ROWS, object)
    gone = weakref.ref(array)
    gc.disable()
    try:
        cache.cached(lambda cells: len(cells)).key_for(array[1:])
        del array
        assert (gone(), sys.getrefcount(cell)) == (None, references)
    finally:
        gc.enable()


def test_replaced_cells_are_released_at_the_next_check() -> None:
    cell = "".join(["a", "cell"])
    references = sys.getrefcount(cell)
    array = numpy.array([cell] * ROWS, object)
    key(array)
    array[:] = ""
    key(array)
    assert sys.getrefcount(cell) == references


def test_windows_of_an_array_hold_a_limited_number_of_pointers() -> None:
    array = numpy.arange(200).astype(object)
    for start in range(100):
        key(array[start : start + 100])
        held = columns._views[id(array)].by_layout.values()  # noqa: SLF001
        assert sum(len(cells.copy) for cells in held) <= (columns.MAX_COPIES + 1) * len(array)


# --- columns --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Frozen:
    held: Any


class Pair(NamedTuple):
    held: Any


class Thing:
    def __init__(self, held: Any) -> None:
        self.held = held


# Source code, so that each evaluation makes new objects. No two expressions have the same value.
EXPRESSIONS = st.recursive(
    st.sampled_from([
        "0", "0.0", "-0.0", "False", "None", "''", "'a'", "'aa'", "b'a'", "bytearray(b'a')",
        "date(2020, 1, 1)", "date(2020, 1, 2)", "numpy.int64(0)", "numpy.float64(0)",
        "numpy.str_('a')", "numpy.zeros(1)", "numpy.zeros((1, 1))", "numpy.zeros(1, int)",
        "[]", "()", "{}", "set()", "{0}", "{'a'}", "frozenset({0})",
    ]),
    lambda inner: st.builds(
        str.format,
        st.sampled_from([
            "[{}]", "[{}, {}]", "({},)", "dict(a={})", "dict(b={})", "OrderedDict(a={})",
            "Frozen({})", "Pair({})", "Thing({})",
        ]),
        inner,
        inner,
    ),
    max_leaves=3,
)  # fmt: skip
NAMES = {**globals(), "OrderedDict": OrderedDict, "date": date}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("size", [columns.MIN_ROWS, columns.BATCH_ROWS])
@settings(deadline=None)
@given(rows=st.lists(EXPRESSIONS, min_size=2, max_size=2, unique=True))
def test_tables_have_the_same_key_only_if_all_rows_agree(size: int, rows: list[str]) -> None:
    def keys() -> list[bytes]:
        layouts = [[0] * size, [1] * size, [0, 1] * size, [1, 0] * size, [0] * (size - 1) + [1]]
        return [key([makers[which]() for which in layout]) for layout in layouts]

    makers = [eval(f"lambda: {row}", NAMES) for row in rows]  # noqa: S307
    found = keys()
    assert len(set(found)) == len(found)
    assert keys() == found


@pytest.mark.parametrize("size", [columns.MIN_ROWS, 2 * columns.BATCH_ROWS])
@pytest.mark.parametrize(
    ("make", "can_tell"),
    [(lambda n: [n], True), (Thing, True), (lambda n: ((n,),), False), (Frozen, False)],
)
def test_an_object_in_two_rows_matters_only_if_code_can_tell(
    size: int, make: Callable[[int], Any], can_tell: bool
) -> None:
    rows = [{"held": make(1)} for _ in range(size)]
    apart = key(rows)
    rows[-1]["held"] = rows[0]["held"]
    assert (key(rows) != apart) is can_tell


def test_values_that_recur_within_others_have_the_key_of_their_copies() -> None:
    def inner() -> list[Frozen]:
        return list(map(Frozen, range(columns.MIN_ROWS)))

    shared = inner()
    assert key([*shared, *map(Frozen, shared)]) == key([*inner(), *map(Frozen, inner())])


def test_settings_that_rows_share_are_read_once(monkeypatch: pytest.MonkeyPatch) -> None:
    shared = Counter(range(columns.MAX_INNER_LENGTH_PER_ROW + 1))
    text = "a" * (columns.SLICE_CHARS + 1)
    read = counted(monkeypatch, states, "_attributes")
    hashed = counted(monkeypatch, columns, "digest_of_text")
    key([(shared, text)] * columns.BATCH_ROWS)
    assert (len(read), len(hashed)) == (1, 1)


def test_a_long_text_that_rows_share_is_not_hashed_for_each(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    text = "a" * (columns.MAX_AVERAGE_CHARS + 1)
    hashed: list[Any] = []
    monkeypatch.setattr(columns, "digest_of", lambda value: hashed.append(value) or b"")
    monkeypatch.setattr(digests, "_digests", Recent(1))
    key([Frozen(text) for _ in range(columns.BATCH_ROWS)])
    assert hashed.count(text) == 1


@pytest.mark.slow
def test_cycles_and_large_shared_parts_are_not_spelled_out(monkeypatch: pytest.MonkeyPatch) -> None:
    shared = list(range(100 * columns.MAX_COLUMN_LENGTH_PER_ROW))
    rows = [{"shared": shared} for _ in range(columns.BATCH_ROWS)]
    for number, row in enumerate(rows):
        row |= {"all": rows, "left": rows[number - 1], "right": rows[number - 2]}
    batches = counted(monkeypatch, Hasher, "_hash_batch")
    before = key(rows)
    assert len(batches) < 100
    shared[-1] = 0
    assert key(rows) != before


def test_rows_beyond_the_limits_on_classes_and_depth_are_told_apart() -> None:
    def nested(leaf: int, depth: int = columns.MAX_PLAIN_DEPTH + 1) -> Any:
        return [nested(leaf, depth - 1)] if depth else leaf

    kinds = map(numpy.dtype, "?bhilBHILefdFD")
    mixed = [*(kind.type(0) for kind in kinds), 0, "", None] * 2
    assert len(set(map(type, mixed))) > columns.MAX_KINDS
    assert key([*mixed, 1]) != key([*mixed, 2])
    assert key([nested(1)] * columns.BATCH_ROWS) != key([nested(2)] * columns.BATCH_ROWS)
