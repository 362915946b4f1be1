"""A row of a batched function is what its item would get, whichever items were computed with it."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import Any

import numpy
import pandas
import polars
import pyarrow
import pytest

from tests.harness.memory_node import Memory
from tests.harness.projects import Project

from .batched import Batched

IDS = {"ada": 2**60 + 1, "bo": None, "cyril": 7}
CITIES = {"ada": "Rye", "bo": None, "cyril": "Ely"}
NAMES = list(IDS)


def id_frame(names: list[str]) -> Any:
    return pandas.DataFrame({"name": names, "id": [IDS[name] for name in names]})


def id_series(names: list[str]) -> Any:
    return id_frame(names)["id"]


def id_records(names: list[str]) -> Any:
    return id_frame(names).to_dict("records")


def id_array(names: list[str]) -> Any:
    return numpy.array([IDS[name] or numpy.nan for name in names])


def cities(names: list[str]) -> Any:
    return pandas.Series([CITIES[name] for name in names])


def categories(names: list[str]) -> Any:
    return pandas.DataFrame({"name": pandas.Categorical(names)})


def category_codes(names: list[str]) -> Any:
    return pandas.Categorical(names).codes


def arrow_categories(names: list[str]) -> Any:
    return pyarrow.table({"name": pyarrow.array(names).dictionary_encode()})


def padded_lists(names: list[str]) -> Any:
    width = max(map(len, names))
    return [[*name.encode(), *[0] * (width - len(name))] for name in names]


def padded_array(names: list[str]) -> Any:
    return numpy.array(padded_lists(names))


def padded_by_option(names: list[str], tokenize: Any = None) -> Any:
    if tokenize:
        return tokenize(names, padding=True)
    width = sorted(map(len, names))[-1]
    return [{"ids": numpy.frombuffer(name.ljust(width).encode(), "u1")} for name in names]


def describe(result: Any) -> str:
    return repr((result, getattr(result, "dtypes", None)))


@pytest.mark.parametrize(
    "function",
    [
        *(id_frame, id_series, id_records, id_array, cities, categories, arrow_categories),
        *(category_codes, padded_lists, padded_array, padded_by_option),
    ],
)
def test_a_row_is_not_used_without_the_items_that_have_shaped_it(
    memory: Memory, function: Callable[[list[str]], Any]
) -> None:
    batched = Batched(memory, function)
    batched(NAMES)

    assert describe(batched(NAMES)) == describe(function(NAMES))
    assert batched.batches == []
    assert not batched(["bo"], verb="explain")

    for name in NAMES:
        assert describe(batched([name])) == describe(function([name]))
        batched([name])
        assert batched.batches == []


def scores(names: list[str]) -> Any:
    return pandas.Series([None if name == "bo" else 0.5 for name in names])


def declared_ids(names: list[str]) -> Any:
    return pandas.Series([IDS[name] for name in names], dtype="Int64")


def declared_categories(names: list[str]) -> Any:
    return pandas.Series(pandas.Categorical(names, categories=NAMES[::-1]))


def pooled_embeddings(names: list[str]) -> Any:
    return numpy.array([[sum(codes) + 0.5, 0.25] for codes in padded_lists(names)])


def counts(names: list[str]) -> Any:
    return numpy.array([[len(name), name.count("a")] for name in names])


@pytest.mark.parametrize(
    "function", [scores, declared_ids, declared_categories, pooled_embeddings, counts]
)
def test_an_independent_row_is_a_hit_by_itself(
    memory: Memory, function: Callable[[list[str]], Any]
) -> None:
    batched = Batched(memory, function)
    batched(NAMES)
    assert describe(batched(["ada"])) == describe(function(["ada"]))
    assert batched.batches == []


def test_a_call_with_more_items_computes_only_those(memory: Memory) -> None:
    batched = Batched(memory, id_frame)
    batched(["ada", "bo"])
    assert describe(batched(NAMES)) == describe(id_frame(NAMES))
    assert batched.batches == [["cyril"]]


TOOLS = '''
    import pydoc
    from caches import cache

    def weather(city):
        """$text"""

    @cache.batched
    def describe(tools):
        return [pydoc.getdoc(tool) for tool in tools]
'''


def test_an_edit_to_the_docstring_of_an_item_is_noticed(project: Project) -> None:
    for text in "Tell the weather of today.", "Tell the weather of tomorrow.":
        app = project.load(TOOLS, text=text)
        assert app.describe([app.weather]) == [text]
        assert app.describe.explain([app.weather])


AMOUNTS = {"ada": 2**60 + 1, "bo": 1.5}


def amount_array(names: list[str]) -> Any:
    return numpy.array([AMOUNTS[name] for name in names])


def amount_series(names: list[str]) -> Any:
    return pandas.Series([AMOUNTS[name] for name in names])


@pytest.mark.parametrize("function", [amount_array, amount_series])
def test_a_large_integer_is_not_rounded_by_a_fraction_beside_it(
    function: Callable[..., Any],
) -> None:
    cached = Batched(Memory(), function)
    cached(["ada", "bo"])
    assert (cached(["bo"]).tolist(), cached.batches) == ([1.5], [])
    assert cached(["ada"]).tolist() == [2**60 + 1]


def dummies(names: list[str]) -> Any:
    return pandas.get_dummies(names)


def test_a_row_has_no_dummy_column_of_an_earlier_neighbour() -> None:
    cached = Batched(Memory(), dummies)
    cached(["ada", "bo"])
    assert list(cached(["ada"]).columns) == ["ada"]


VALUES: dict[str, Any] = {
    "three": 3,
    "half": 1.5,
    "true": True,
    "x": "x",
    "long": "longer",
    "none": None,
    "unsigned": 2**63 + 5,
    "negative": -1,
    "day": datetime(2020, 1, 6),
    "a": {"a": 1},
    "b": {"b": 1},
    "a_half": {"a": 1.5},
    "empty": [],
    "ones": [1, 1],
    "halves": [1, 0.5],
}


def in_frame(names: list[str]) -> Any:
    return pandas.DataFrame({"value": [VALUES[name] for name in names]})


def in_array(names: list[str]) -> Any:
    return numpy.array([VALUES[name] for name in names])


def in_arrow(names: list[str]) -> Any:
    return pyarrow.table({"value": [VALUES[name] for name in names]})


def in_polars(names: list[str]) -> Any:
    return polars.Series([VALUES[name] for name in names], strict=False)


def from_frame(names: list[str]) -> Any:
    return in_frame(names).to_dict("records")


def from_array(names: list[str]) -> Any:
    return list(in_array(names))


def from_arrow(names: list[str]) -> Any:
    return in_arrow(names).to_pylist()


WIDENING_PAIRS = {
    in_frame: "three+half true+x true+none half+x day+none three+unsigned negative+unsigned",
    in_array: "three+half true+x three+x x+long three+none ones+halves negative+unsigned",
    in_arrow: "three+half three+none a+b a+a_half empty+ones ones+halves",
    in_polars: "three+half true+x true+none a+b empty+ones",
    from_frame: "three+half three+none",
    from_array: "three+half true+x",
    from_arrow: "a+b ones+halves",
}


@pytest.mark.parametrize(
    ("function", "pair"),
    [(function, pair) for function, pairs in WIDENING_PAIRS.items() for pair in pairs.split()],
)
def test_a_row_does_not_keep_a_type_that_only_its_neighbour_needs(
    memory: Memory, function: Callable[[list[str]], Any], pair: str
) -> None:
    names = pair.split("+")
    batched = Batched(memory, function)
    batched(names)
    assert (describe(batched(names)), batched.batches) == (describe(function(names)), [])

    for name in names:
        assert describe(batched([name])) == describe(function([name]))


def plain_list(names: list[str]) -> Any:
    return [{"score": 1.0 if name == "three" else 0.5} for name in names]


def whole_floats(names: list[str]) -> Any:
    return numpy.array([float(len(name)) for name in names])


@pytest.mark.parametrize(
    ("function", "name"),
    [(plain_list, "three"), (whole_floats, "three"), (in_frame, "half"), (in_arrow, "half")],
)
def test_a_row_whose_type_no_neighbour_explains_is_a_hit_by_itself(
    memory: Memory, function: Callable[[list[str]], Any], name: str
) -> None:
    batched = Batched(memory, function)
    batched(["three", "half"])
    assert (describe(batched([name])), batched.batches) == (describe(function([name])), [])
