"""Arrays and tables count by their content, not by where it lies in memory."""

import pickle
from pathlib import Path

import numpy
import pandas
import polars
import pyarrow
import pytest

from tests.harness.tables import BERLIN, all_values
from tiercluster.memoize.reach.reach import fingerprint
from tiercluster.values.serialization import ValueCodec

GRID = numpy.arange(4096.0).reshape(2048, 2)


@pytest.mark.slow
def test_tables_differ_from_each_other_but_not_from_what_is_read_back():
    codec, values = ValueCodec("cbor"), all_values()
    del values["pandas row by row"], values["arrow no chunks"]  # others have the same content
    marks = {name: fingerprint(value) for name, value in values.items()}
    assert len(set(marks.values())) == len(marks)
    assert {name: fingerprint(codec.decode(*codec.encode(values[name]))) for name in marks} == marks


def differ(one, other):
    return fingerprint(one) != fingerprint(other)


@pytest.mark.parametrize("name", ["_metadata", "_name", "_typ", "_cache"])
@pytest.mark.parametrize("note", ["metres", ["metres"], {"unit": "metres"}])
def test_a_note_under_a_name_that_pandas_reserves_counts(name, note):
    frame = pandas.DataFrame(GRID)
    setattr(frame, name, note)
    other = pandas.DataFrame(GRID)
    setattr(other, name, "feet")
    assert differ(frame, other)


@pytest.mark.parametrize("table", [pandas.DataFrame(GRID), pandas.Series([1], name="a")])
def test_what_unpickling_sets_is_not_a_note(table):
    assert fingerprint(pickle.loads(pickle.dumps(table))) == fingerprint(table)


@pytest.mark.parametrize("name", ["_source", "sortorder"])
@pytest.mark.parametrize("labels", [range(2), ["a", "b"], numpy.arange(2).astype("M8[s]")])
def test_a_note_on_an_index_counts_whatever_its_name(name, labels):
    series, other = pandas.Series([1, 2], labels), pandas.Series([1, 2], labels)
    setattr(series.index, name, "survey")
    setattr(other.index, name, "census")
    assert differ(series, other)


@pytest.mark.parametrize(
    "make",
    [
        lambda: pandas.Categorical([1]),
        lambda: pandas.array([1]),
        lambda: pandas.Timestamp(1),
        lambda: pandas.Timedelta(1),
        lambda: pandas.Period("2020"),
    ],
)
def test_a_note_on_an_array_or_a_scalar_of_pandas_counts(make):
    item, other = make(), make()
    item.source = "survey"
    other.source = "census"
    assert differ(item, other)


def padded(filler):
    array = numpy.full(16, filler, "u1").view(numpy.dtype([("a", "u1"), ("b", "f8")], align=True))
    array["a"], array["b"] = 1, 2
    return array


def beneath_a_null(number):
    return pyarrow.array(numpy.array([1, number]), mask=numpy.array([False, True]))


def maps_of_dictionaries(*numbers):
    items = (pyarrow.DictionaryArray.from_arrays([0], [number]) for number in numbers)
    return pyarrow.chunked_array(
        [pyarrow.MapArray.from_arrays([0, 1], [1], values) for values in items]
    )


CELLS = [{"a": ["x", None], "b": True}, None, {"a": [], "b": None}, {"a": ["é"], "b": False}]
SAME = {
    "strides": (GRID[::2], GRID[::2].copy()),
    "padding": (padded(0), padded(255)),
    "blocks": (pandas.DataFrame(GRID), pandas.DataFrame(GRID, copy=False)),
    "beneath a mask": (
        pandas.arrays.IntegerArray(numpy.array([7]), numpy.array([True])),
        pandas.array([None], "Int64"),
    ),
    "beneath a null": (beneath_a_null(2), beneath_a_null(3)),
    "slices": (pyarrow.array(CELLS * 2).slice(3, 4), pyarrow.array([CELLS[3], *CELLS[:3]])),
    "chunks": (
        pyarrow.chunked_array([CELLS]),
        pyarrow.chunked_array([CELLS[:1], [], CELLS[1:]], pyarrow.array(CELLS).type),
    ),
    "text in chunks": (
        pandas.Series(["a", "b"]),
        pandas.concat([pandas.Series(["a"]), pandas.Series(["b"])], ignore_index=True),
    ),
    "categories of other series": (
        polars.Series(["p", "q", "r"], dtype=polars.Categorical)[1:].reverse(),
        polars.Series(["r", "q"], dtype=polars.Categorical),
    ),
}
DIFFERENT = {
    "one element": (GRID, numpy.where(GRID == 2000, 0, GRID)),
    "order": (GRID, numpy.asfortranarray(GRID)),
    "numbers with fields": tuple(numpy.full(1, n, ("<i2", {"a": ("i1", 1)})) for n in (1, 2)),
    "objects": (numpy.array([1], object), numpy.array([True], object)),
    "long doubles": (numpy.zeros(1, "g"), numpy.ones(1, "g")),
    "scalar": (numpy.float64(1), 1.0),
    "labels": (pandas.DataFrame(GRID), pandas.DataFrame(GRID, columns=[1, 0])),
    "zone": (BERLIN, BERLIN.tz_convert("Europe/Paris")),
    "categories": (pandas.Categorical(["a"]), pandas.Categorical(["a"], ["a", "b"])),
    "ends of texts": (pyarrow.array(["ab", "c"]), pyarrow.array(["a", "bc"])),
    "texts": (pyarrow.array(["ab", "c"]).slice(1), pyarrow.array(["ab", "d"]).slice(1)),
    "ends of lists": (pyarrow.array([[1], [2, 3]]), pyarrow.array([[1, 2], [3]])),
    "places of nulls": (pyarrow.array([1, None]), pyarrow.array([None, 1])),
    "dictionaries": tuple(pyarrow.array([letter]).dictionary_encode() for letter in "ab"),
    "maps": tuple(pyarrow.array([[(1, n)]], pyarrow.map_("int8", "int8")) for n in (1, 2)),
    "signs of zero": (maps_of_dictionaries(0.0, 0.0), maps_of_dictionaries(0.0, -0.0)),
    "slices of pairs": tuple(
        polars.Series([[1, 2], [n, n], None, [3, 4]], dtype=polars.Array(polars.Int8, 2))[1:]
        for n in (5, 6)
    ),
    "names": (polars.Series("a", [1]), polars.Series("b", [1])),
    "paths": (Path("a"), Path("b")),
    "ranges": (range(0), range(1, 1)),
}


@pytest.mark.parametrize("name", SAME)
def test_the_layout_does_not_count(name):
    assert len(set(map(fingerprint, SAME[name]))) == 1


@pytest.mark.parametrize("name", DIFFERENT)
def test_the_content_counts(name):
    assert len(set(map(fingerprint, DIFFERENT[name]))) == 2


def test_a_mapped_file_counts_as_its_array(tmp_path):
    numpy.save(tmp_path / "grid.npy", GRID)
    assert fingerprint(numpy.load(tmp_path / "grid.npy", mmap_mode="r")) == fingerprint(GRID)
