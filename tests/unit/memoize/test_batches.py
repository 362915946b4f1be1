"""Batched functions: which items are computed, what is stored, and in how many requests."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy
import pandas
import polars
import pyarrow
import pytest
from scipy import sparse

from tests.harness.memory_node import Going, Memory
from tiercluster import cached_off, cached_refresh
from tiercluster.cluster.protocol.messages import Mode
from tiercluster.cluster.session.operations import build_request, read_reply
from tiercluster.common.recent import Recent
from tiercluster.errors import Unavailable
from tiercluster.memoize import caveats
from tiercluster.memoize.calls import batches, claims
from tiercluster.memoize.calls.batch_arguments import MAX_COLUMNS
from tiercluster.operations.operations import DeleteOp, FillOp, GetOp, OnceStoreOp
from tiercluster.operations.steps import run
from tiercluster.values.encodings import PERSISTENT

from .batched import Batched, double


@dataclass
class Point:
    x: int

    def size(self) -> int:
        return self.x


@pytest.fixture(autouse=True)
def clock(memory: Memory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "monotonic", lambda: memory.now)
    monkeypatch.setattr(caveats, "_logged", Recent(caveats.MAX_REMEMBERED))


def test_only_missing_items_are_computed_once_each_and_the_order_stays(memory: Memory) -> None:
    f = Batched(memory)
    assert f(items=[2, 4]) == [4, 8]
    assert f(iter([5, 4, 1, 5, 2, 3, 6])) == [10, 8, 2, 10, 4, 6, 12]
    assert f.batches == [[5, 1, 3], [6]]
    assert (f((6, 1), 0), f.batches, len(f.sent())) == ([12, 2], [], 1)
    assert (f([1, 1.0, True]), f.batches) == ([2, 2, 2], [[1.0, True]])
    assert f([1], more=1) == [3]
    assert f([]) == []


@pytest.mark.parametrize("tags", [(), ["all"], ["item:{items}"]])
def test_a_batch_takes_as_many_requests_as_one_item(tags: Any) -> None:
    one, many = Batched(Memory(), tags=tags), Batched(Memory(), size=30, tags=tags)
    one([-1])
    count = len(one.sent())
    many(range(30))
    assert len(many.sent()) <= count


def test_requests_are_limited(memory: Memory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(claims, "MAX_BULK_KEYS", 50)
    monkeypatch.setattr(batches, "MAX_READ_SIZE", 64)
    f = Batched(memory, size=200)
    f(range(200))
    assert max(len(store.keys) for store in f.sent(OnceStoreOp)) == 50
    assert max(len(operation.keys) for operation in f.sent()) == 64
    f(range(200))
    assert [len(read.keys) for read in f.sent(GetOp)] == [32, 64, 64, 40]
    memory.late_s = 0.5
    f(range(96))
    assert [len(read.keys) for read in f.sent(GetOp)] == [32, 32, 32]


@pytest.mark.parametrize(
    "function",
    [
        lambda items: tuple(items),
        lambda items: numpy.array(items, "int8"),
        lambda items: numpy.array([[item, 1] for item in items], "float32"),
        lambda items: numpy.array(["x" * item for item in items]),
        lambda items: [numpy.ones(2) * item for item in items],
    ],
)
def test_the_result_has_the_functions_type_whichever_items_hit(
    memory: Memory, function: Any
) -> None:
    for items in ([1], [2, 1, 3, 4, 5, 1], [5, 1]):
        assert repr(Batched(memory, function)(items)) == repr(function(items))


@pytest.mark.parametrize(
    "function",
    [
        lambda items: numpy.ma.masked_equal(numpy.array(items, "int8"), 1),
        lambda items: numpy.ma.array([[item, 0.5] for item in items]),
        lambda items: numpy.ma.array(items, mask=[item == 1 for item in items], hard_mask=True),
    ],
)
def test_masked_arrays_are_cached(
    memory: Memory, caplog: pytest.LogCaptureFixture, function: Any
) -> None:
    def shown(result: Any) -> Any:
        return repr(result), numpy.asarray(result).tolist(), result.hardmask

    f = Batched(memory, function)
    for items in ([1], [2, 1, 3, 4, 5, 1], [5, 1]):
        assert shown(f(items)) == shown(function(items))
    assert (f.batches, caplog.messages) == ([], [])


class Metres(numpy.ndarray):
    """An array whose class is the user's own."""


@pytest.mark.parametrize(
    "function",
    [
        lambda items: numpy.array(items).view(Metres),
        lambda items: sparse.csr_matrix([[item, 1] for item in items]).todense(),
        lambda items: numpy.rec.fromarrays([items, items], names="a,b"),
        lambda items: {"label": items},
        lambda items: (items, [-item for item in items]),
        lambda items: pandas.Index(items),
        lambda items: sparse.coo_array(numpy.array(items)),
        lambda items: numpy.array(items).squeeze(),
        lambda items: numpy.array([[item, 0] for item in items]).squeeze(),
        lambda items: numpy.array(items, "datetime64[D]" if 1 in items else float),
        lambda items: None,
    ],
)
def test_a_result_that_cannot_be_split_or_joined_is_returned_with_a_warning(
    memory: Memory, caplog: pytest.LogCaptureFixture, function: Any
) -> None:
    f = Batched(memory, function)
    for items in ([1, 2, 3], [1, 2, 3, 4]):
        assert repr(f(items)) == repr(function(items))
    assert "neither split nor cached" in caplog.text


def test_a_run_of_all_items_is_not_repeated_if_its_result_has_no_rows(memory: Memory) -> None:
    f = Batched(memory, lambda items: {"label": items})
    assert (f([1, 2]), f.batches) == ({"label": [1, 2]}, [[1, 2]])


def test_repeated_items_do_not_share_a_result(memory: Memory) -> None:
    for _ in range(2):
        first, second = Batched(memory, lambda items: [[item] for item in items])([1, 1])
        assert first == second
        assert first is not second


@pytest.mark.parametrize("error", [KeyboardInterrupt, OSError])
def test_an_interrupted_call_keeps_its_batches_and_no_claim(memory: Memory, error: Any) -> None:
    def fail(args: Any) -> None:
        if 4 in args[0]:
            memory.steps.clear()
            raise error

    f = Batched(memory, key="n:{items}")
    f.meanwhile = fail
    with pytest.raises(error):
        f(range(6))
    assert len([key for key in memory.entries if b"n:" in key]) == 3
    assert len(f.sent()) == 1  # one request withdraws all claims
    down = dict.fromkeys((DeleteOp, OnceStoreOp), Unavailable("down"))
    f.meanwhile = lambda args: memory.fails.update(down) or fail(args)
    with pytest.raises(error):
        f(range(6))
    assert (f.batches, len(f.sent())) == ([[3, 4, 5]], 1)


def test_withdrawing_claims_keeps_what_another_call_has_stored(memory: Memory) -> None:
    f, other = Batched(memory), Batched(memory)
    f.meanwhile = lambda args: other([2])[1]
    with pytest.raises(IndexError):
        f([1, 2, 3])
    assert (other([1, 2, 3]), other.batches) == ([2, 4, 6], [[1, 3]])


def test_a_refresh_on_a_dead_cluster_waits_for_only_one_delete() -> None:
    f = Batched(memory := Memory("miss"))
    memory.fails |= dict.fromkeys((DeleteOp, OnceStoreOp), Unavailable("down"))
    with cached_refresh():
        assert (f([1, 2, 3]), len(f.sent(DeleteOp))) == ([2, 4, 6], 1)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"key": "n:{items}"}, {"tags": ["t"]}])
def test_no_step_undoes_an_invalidation(options: Any) -> None:
    for steps in range(14):
        memory, price = Memory(), [1]
        unseen = {} if "key" in options else {"ignore": ["price"]}
        f = Batched(memory, lambda items, price: price * len(items), **options, **unseen)
        going = Going(memory, f.calls.call(([1, 2], price), {}))
        for _ in range(steps):
            going.is_done or going.step()
        price[0] = 2
        f([2], price, verb="invalidate")
        while not going.is_done:
            going.step()
        assert f([1, 2], price)[1] == 2
        assert f.batches in ([], [[2]])


def test_globals_count_even_if_they_change_during_a_batch(
    memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    f = Batched(memory)
    f([1])
    with monkeypatch.context() as patch:
        f.meanwhile = lambda args: patch.setitem(double.__globals__, "FACTOR", [3])
        assert f([2]) == [6]
        told = f([1, 2], verb="explain")
        assert "FACTOR; 2 of 2 items miss" in str(told)
        assert f([1]) == [3]
        assert f([1], verb="invalidate")
    f = Batched(memory)
    assert (f([1, 2]), f.batches) == ([2, 4], [[1, 2]])
    assert f([1, 2], verb="explain")


def test_files_and_classes_of_items_count(
    memory: Memory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = paths = [tmp_path / "a", tmp_path / "b"]
    a.write_text("a")
    b.write_text("b")
    read = Batched(memory, lambda paths: [path.read_text() for path in paths])
    read.meanwhile = lambda args: a.write_text("changed")
    read([a])
    a.write_text("a")
    read.meanwhile = lambda args: None
    assert read(paths) == ["a", "b"]
    b.write_text("bb")
    assert (read(paths), read.batches) == (["a", "bb"], [[b]])
    sizes = Batched(memory, lambda points: [point.size() for point in points])
    assert (sizes([Point(1)]), sizes([Point(1)]), sizes.batches) == ([1], [1], [])
    monkeypatch.setattr(Point, "size", lambda self: -self.x)
    assert sizes([Point(1)]) == [-1]


def test_switches_refresh_clear_and_unless_apply_to_each_item(memory: Memory) -> None:
    f = Batched(memory, unless=lambda result: result == 4, tags=["item:{items}"])
    f([1, 2, 3])
    memory.run(memory.api.tags.invalidate("item:3"))
    assert (f([1, 2, 3]), f.batches) == ([2, 4, 6], [[2, 3]])
    assert {result.arguments for result in memory.run(f.calls.results())} == {
        "items=1, more=0",
        "items=3, more=0",
    }
    with cached_off():
        assert (f([1] * 4), f.batches, f.sent()) == ([2] * 4, [[1, 1, 1], [1]], [])
    with cached_refresh():
        assert (f([1]), f.batches) == ([2], [[1]])
    assert (f([1], verb="refresh"), f.batches) == ([2], [[1]])
    assert memory.run(memory.api.exists(f.calls.key_for(([1],), {})))
    memory.run(f.calls.clear())
    assert f([1], verb="explain").reason == "invalidated"


@pytest.mark.parametrize(("count", "flag"), [(3, 0), (12, PERSISTENT)])
def test_items_persist_if_the_whole_call_is_costly(memory: Memory, count: int, flag: int) -> None:
    f = Batched(memory)
    f.meanwhile = lambda args: setattr(memory, "now", memory.now + 0.3)
    f(range(count))
    results = [store for store in f.sent(OnceStoreOp) if store.mode is Mode.CAS]
    assert {flags & PERSISTENT for result in results for flags in result.flags} == {flag}


def test_a_costly_batch_makes_the_tokens_of_its_items_persistent_together(memory: Memory) -> None:
    f = Batched(memory, tags=["all", "item:{items}"])
    f.meanwhile = lambda args: setattr(memory, "now", memory.now + 2)
    f(range(3))
    tokens, results = [write for write in f.sent(OnceStoreOp) if write.mode is Mode.CAS]
    assert [flags & PERSISTENT for flags in tokens.flags] == [PERSISTENT] * 4
    assert all(tokens.versions + results.versions)
    memory.run(memory.api.tags.invalidate("item:1"))
    assert (f(range(3)), f.batches) == ([0, 2, 4], [[1]])


def test_results_are_returned_if_they_cannot_be_stored(memory: Memory) -> None:
    memory.fails[OnceStoreOp] = Unavailable("down")
    assert Batched(memory)([1, 2]) == [2, 4]


def test_progress_is_shown_only_while_computing(
    memory: Memory, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tqdm.tqdm.monitor_interval", 0)
    for is_shown in (True, False):
        Batched(memory, progress=True)(range(5))
        assert ("5/5" in capsys.readouterr().err) is is_shown


@pytest.mark.parametrize(
    ("options", "items", "said"),
    [
        ({}, "text", "not a str"),
        ({"size": batches.MAX_BATCH_SIZE + 1}, [1], "batch_size must be"),
        ({"lock": True}, [1], "no option 'lock'"),
        ({"ignore": ["items"]}, [1], "hash_by"),
        ({"depends_on": [lambda items: 1]}, [1], "hash_by"),
        ({"split": "more"}, [1], "list of names"),
        ({"split": ["less"]}, [1], "not one of the other arguments"),
        ({"split": ["more"], "shared": ["more"]}, [1], "both split= and shared="),
        ({"split": ["more"], "depends_on": [lambda more: 1]}, [1], "hash_by"),
        ({"function": lambda: None}, [1], "first argument"),
        ({"function": lambda items: []}, [1], "0 results for 1 items"),
    ],
)
def test_mistakes_are_named(memory: Memory, options: Any, items: Any, said: str) -> None:
    with pytest.raises((TypeError, ValueError), match=said):
        Batched(memory, **options)(items)


def test_a_rerun_finds_the_batches_that_followed_a_change_of_an_argument(memory: Memory) -> None:
    def predict(items: list[int], model: dict[str, bool]) -> list[int]:
        model["training"] = False
        return items

    f = Batched(memory, predict)
    f(range(11), {"training": True})
    assert f(range(12), {"training": True}) == [*range(12)]
    assert f.batches == [[0, 1, 2], [11]], "the batch that changes it must run each time"


# How to make an argument of some numbers, and how to read them from it.
COLUMNS: dict[str, tuple[Callable[[list[int]], Any], Callable[[Any], Any]]] = {
    "list": (list, list),
    "tuple": (tuple, list),
    "iterator": (iter, list),
    "array": (numpy.array, list),
    "dict": (lambda ns: {"n": ns}, lambda one: one["n"]),
    "frame": (lambda ns: pandas.DataFrame({"n": ns}), lambda one: one.n[range(len(one))]),
    "series": (lambda ns: pandas.Series(ns, list(map(str, ns))), lambda one: map(int, one.index)),
    "polars": (lambda ns: polars.DataFrame({"n": ns}), lambda one: one["n"]),
    "arrow": (pyarrow.array, lambda one: one.to_pylist()),
    "sparse": (lambda ns: sparse.coo_array(numpy.c_[ns]), lambda one: one.toarray()[:, 0]),
}


def pairs(items: list[str], other: Any, kind: str = "list") -> list[str]:
    return [f"{item}{n}" for item, n in zip(items, COLUMNS[kind][1](other), strict=True)]


@pytest.mark.parametrize("kind", COLUMNS)
def test_a_call_with_an_argument_as_long_as_its_items_runs_whole(
    memory: Memory, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    f, make = Batched(memory, pairs, size=1), COLUMNS[kind][0]
    for last in "bc":
        assert f(["a", last], make([1, 2]), kind) == ["a1", f"{last}2"]
        # Nothing is read or stored, apart from the note that lists the function as uncached.
        assert all(key.endswith(b":u") for request in f.sent() for key in request.keys)
    with cached_off():
        assert f(["a", "b"], other=make([1, 2]), kind=kind) == ["a1", "b2"]
    assert f(["a", "b"], make([1, 2]), kind, verb="explain").reason == "bypassed"
    (warning,) = caplog.messages
    assert "split=['other']" in warning
    assert "shared=['other']" in warning


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", COLUMNS)
def test_a_split_argument_counts_row_by_row(memory: Memory, kind: str) -> None:
    f, make = Batched(memory, pairs, split=["other"]), COLUMNS[kind][0]
    assert f(["a", "b"], make([1, 2]), kind) == ["a1", "b2"]
    assert f(list("bcaac"), make([2, 3, 4, 1, 3]), kind) == ["b2", "c3", "a4", "a1", "c3"]
    assert f.batches == [["c", "a"]]
    assert f(["a"], make([4]), kind, verb="invalidate")
    assert (f(["a", "a"], make([1, 4]), kind), f.batches) == (["a1", "a4"], [["a"]])
    with pytest.raises(ValueError, match="must have 1 rows"):
        f(["a"], make([1, 2]), kind)


def test_the_name_of_a_split_argument_stands_for_its_row_in_a_key(memory: Memory) -> None:
    f = Batched(memory, pairs, split=["other"], key="pair:{items}:{other}")
    assert f.calls.key_for((["a"], [1]), {}) == "pair:a:1"


def test_other_arguments_are_shared_without_a_warning(
    memory: Memory, caplog: pytest.LogCaptureFixture
) -> None:
    f = Batched(memory, lambda items, other=0, words=0: items, shared=["words"])
    wide = dict.fromkeys(range(MAX_COLUMNS + 1), (0, 0))
    for other in ("xy", numpy.array(1), [0] * 3, {"a": 1, "b": 2}, {1, 2}, wide):
        f([1, 2], other, ["a", "b"])
        assert (f([2, 1], other, ["a", "b"]), f.batches) == ([2, 1], [])
    f([1], [1])
    assert (f([1], [1]), f.batches, caplog.messages) == ([1], [], [])


def columns(items: list[int]) -> dict[str, list[Any]]:
    """Whether an item has company decides the dtypes that its batch gets."""
    return {
        "n": [None if item == 3 else item for item in items],
        "text": [None if item == 1 else str(item) for item in items],
    }


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "function",
    [
        lambda items: pandas.DataFrame({"n": items}, dtype="int8"),
        lambda items: pandas.DataFrame(columns(items)),
        lambda items: pandas.DataFrame(columns(items), index=items),
        lambda items: pandas.DataFrame({"id": [2**item for item in items], "n": 1}).set_index("id"),
        lambda items: pandas.Series(columns(items)["n"], map(str, items), name="n"),
        lambda items: polars.DataFrame(columns(items)),
        lambda items: polars.Series("text", columns(items)["text"]),
        lambda items: pyarrow.table(columns(items)),
        lambda items: sparse.csr_matrix([[item, 0] for item in items], dtype="float32"),
        lambda items: sparse.coo_array([[0, item] for item in items]),
    ],
)
def test_tables_and_sparse_matrices_come_out_as_from_the_function(
    memory: Memory, caplog: pytest.LogCaptureFixture, function: Any
) -> None:
    def shown(result: Any) -> Any:
        details = result.toarray() if sparse.issparse(result) else getattr(result, "dtypes", None)
        return repr(result), repr(details), type(getattr(result, "index", None))

    f = Batched(memory, function)
    for items in ([1], [2], [4, 1, 3, 0, 5, 2, 1], [3, 2, 1]):
        assert shown(f(items)) == shown(function(items))

    # The None of item 3 has got its type from items that the last call lacks.
    result = function([3, 2])
    has_nan = isinstance(result, pandas.DataFrame | pandas.Series) and result.isna().any(axis=None)
    has_null = isinstance(result, polars.DataFrame | pyarrow.Table)
    assert (f.batches, caplog.messages) == ([[3]] if has_nan or has_null else [], [])


@pytest.mark.parametrize(
    ("function", "said"),
    [
        (lambda items: numpy.eye(len(items)), "different shapes"),
        (lambda items: [{"id": at} for at, _ in enumerate(items)], "position of each item"),
        (lambda items: pandas.DataFrame({items[0]: items}), "different columns"),
        (lambda items: pandas.Series(items, dtype="category"), "different dtypes"),
        (lambda items: pandas.Series(items, items).sort_index(), "a different order"),
        (lambda items: pandas.Series(items, range(1, len(items) + 1)), "index of numbers"),
    ],
)
def test_a_call_runs_whole_if_its_results_show_that_they_depend_on_the_batch(
    memory: Memory, caplog: pytest.LogCaptureFixture, function: Any, said: str
) -> None:
    items = list("dcba")
    assert repr(Batched(memory, function)(items)) == repr(function(items))
    assert said in caplog.text


def test_a_tuple_of_columns_is_not_taken_for_rows(memory: Memory) -> None:
    f = Batched(memory, lambda items: (items, [-item for item in items]))
    for items in ([1, 2], [2, 1]):
        assert (f(items), f.batches) == ((items, [-item for item in items]), [items])


@pytest.mark.parametrize("mode", [Mode.ADD, Mode.CAS])
def test_a_failing_owner_costs_only_its_own_items(memory: Memory, mode: Mode) -> None:
    def carry_out(step: Any) -> Any:
        if type(step) in (OnceStoreOp, FillOp) and step.mode is mode and len(step.keys) == 3:
            read_reply(step, (0, 2), memory.cluster["n1"].ask(*build_request(step, (0, 2))))
            raise Unavailable("the owner of the second key is down")
        return memory.carry_out(step)

    f = Batched(memory)
    assert run(f.calls.call(([1, 2, 3],), {}), carry_out) == [2, 4, 6]
    assert len(memory.run(f.calls.results())) == 2
    assert (f([1, 2, 3]), f.batches) == ([2, 4, 6], [[2]])


@pytest.mark.slow
def test_no_grad_and_autocast_count_for_any_tensor_in_the_items_or_beside_them(
    memory: Memory,
) -> None:
    torch = pytest.importorskip("torch")
    plain, weight = torch.ones(2, 2), torch.ones(2, 2, requires_grad=True)
    squares = Batched(memory, lambda items: [item @ item for item in items])
    scaled = Batched(memory, lambda items, x: [item * x @ x for item in items])
    with torch.no_grad():
        squares([weight])
    with torch.autocast("cpu"):
        assert squares([plain])[0].dtype is scaled([1], plain)[0].dtype is torch.bfloat16
    found = (
        squares([weight])[0].requires_grad,
        squares([plain])[0].dtype,
        scaled([1], plain)[0].dtype,
    )
    assert found == (True, torch.float32, torch.float32)
    squares([plain])
    assert not squares.batches
