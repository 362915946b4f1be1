"""The results of random programs come back with the same content and behaviour, or are refused."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import datetime, time
from random import Random
from typing import Any

import numpy
import pandas
import polars
import pyarrow
import pytest

from tests.harness.seeds import seeds
from tiercluster.errors import SerializationError
from tiercluster.memoize.reach.reach import fingerprint
from tiercluster.values.serialization import ValueCodec

from .random_tables import FAILURES, Step, program, quietly, random_step, replay

CBOR = ValueCodec("cbor")
TRIES, FURTHER_STEPS = 12, 3
FAILED = "failed"
# What docs/reference/client.md lists as rejected. Any other refusal fails the test.
DOCUMENTED = re.compile(
    "SparseArray|tzfile|tzlocal|tzutc|tzoffset|Int128|extension type|an index has the dtype"
    "|the frequency"  # `tz_convert` of pandas 2 can leave one that does not fit the labels
    "|must be unique"  # `droplevel` can repeat labels in spite of ``allows_duplicate_labels``
    "|array invalid|unhashable"  # values that their own library finds broken
)
# A hit may have another key than its original, which costs a miss: CBOR drops the sign of a NaN,
# and the entries of an Arrow dictionary that no cell uses may change.
OTHER_KEY = re.compile(r"\['float', 'nan'|dictionary<|(List|Array|Struct)\(.*Categorical")


def observed(value: Any) -> Any:
    """All that a program can see of a value. It shares no code with the serializer."""
    return [type(value).__name__, *map(_plain, _aspects(value))]


def _plain(aspect: Any) -> Any:
    return aspect if type(aspect) is str else observed(aspect)


def _aspects(value: Any) -> list[Any]:
    match value:
        case pandas.DataFrame():
            columns = [_values(value.iloc[:, at]) for at in range(value.shape[1])]
            return [value.index, value.columns, value.attrs, repr(value.flags), *columns]
        case pandas.Series():
            return [value.index, value.name, value.attrs, repr(value.flags), _values(value)]
        case pandas.MultiIndex():
            return [*value.levels, *value.codes, *value.names, value.sortorder]
        case pandas.RangeIndex():
            return [repr(value)]
        case pandas.Index():
            return [value.name, repr(getattr(value, "freq", None)), _values(value)]
        case pandas.Categorical():
            return [value.codes, value.categories, value.ordered]
        case pandas.arrays.IntervalArray():
            return [value.left, value.right, value.closed]
        case pandas.api.extensions.ExtensionArray():
            missing = numpy.asarray(value.isna())
            return [repr(value.dtype), repr(getattr(value, "tz", None)), missing, _some(value)]
        case numpy.ndarray():
            items = _some(value.ravel()) if value.dtype == object else repr(value.tolist())
            return [repr(value.dtype), repr(value.shape), items]
        case polars.DataFrame():
            return [repr(value.shape), *value.get_columns()]
        case polars.Series():
            return [value.name, repr(value.dtype), repr(value.to_list())]
        case pyarrow.Table() | pyarrow.RecordBatch():
            schema = value.schema
            notes = [schema.metadata, *(field.metadata or None for field in schema)]
            return [repr(value.shape), schema.to_string(), repr(notes), *value.columns]
        case pyarrow.ChunkedArray() | pyarrow.Array():
            return [str(value.type), repr(value.to_pylist())]
        case list() | tuple():
            return list(value)
        case datetime() | time():
            return [repr(value), repr(value.tzinfo), value.fold, getattr(value, "unit", "")]
    return [repr(value), getattr(value, "unit", "")]


def _some(cells: Any) -> list[Any]:
    """Of a long column only a sample: each cell takes long to look at."""
    return list(cells[:: len(cells) // 30 + 1])


def _values(labelled: Any) -> Any:
    return labelled.to_numpy() if isinstance(labelled.dtype, numpy.dtype) else labelled.array


def sorted_flags(value: Any) -> list[Any]:
    """Not part of `observed`: whether polars flags the result of an operation is its own affair."""
    if isinstance(value, polars.DataFrame):
        return [*map(sorted_flags, value.get_columns())]
    is_flat = isinstance(value, polars.Series) and not value.dtype.is_nested()
    return [value.flags["SORTED_ASC"], value.flags["SORTED_DESC"]] if is_flat else []


def outcome(use: Callable[..., Any], *values: Any) -> Any:
    with quietly():
        try:
            return observed(use(*values))
        except FAILURES:  # which of several errors comes first depends on the layout in memory
            return FAILED


def overwritten(value: Any) -> Any:
    """The value after its last cells were copied to its first, in place."""
    if isinstance(value, pandas.DataFrame):
        for at in range(value.shape[1]):
            value.iat[0, at] = value.iat[-1, at]
    elif isinstance(value, pandas.Series):
        value.iloc[0] = value.iloc[-1]
    else:
        value[0] = value[-1]
    return value


WITH_THE_ORIGINAL: dict[str, Callable[[Any, Any], Any]] = {
    "equals": lambda one, other: one.equals(other),
    "align": lambda one, other: one[:9].align(other[:9][::-1]),
    "look up": lambda one, other: getattr(one, "index", one).get_indexer(
        getattr(other, "index", other)
    ),
    "append": lambda one, other: pandas.concat([one, other]).index,
    "stack": lambda one, other: polars.concat([one, other]),
}


def depends_on_layout(value: Any) -> bool:
    """pandas compares cells that are arrays by their addresses, and a frame without columns may
    still have the dtype of those that it had."""
    if not isinstance(value, pandas.DataFrame | pandas.Series):
        return False
    frame = value.to_frame() if value.ndim == 1 else value
    objects = frame.iloc[:, [dtype == numpy.dtype(object) for dtype in frame.dtypes]].to_numpy()
    return not frame.shape[1] or numpy.ndarray in set(map(type, objects.flat))


def check(steps: list[Step], value: Any, rng: Random, by_key: dict[str, Any]) -> None:
    if (expected := outcome(lambda: value)) == FAILED:  # the library has made a broken value
        return
    try:
        stored = CBOR.encode(value)
    except SerializationError as refusal:
        if not DOCUMENTED.search(str(refusal)):
            raise
        return
    # A twin stands in for the original: pandas takes shortcuts if two operands are one object.
    found, twin = CBOR.decode(*stored), replay(steps)
    assert outcome(lambda: found) == expected
    assert sorted_flags(found) == sorted_flags(value)
    assert fingerprint(found) == fingerprint(value) or OTHER_KEY.search(str(expected))
    key = fingerprint(value)
    assert by_key.setdefault(key, expected) == expected, "another value has the same key"
    for name, use in WITH_THE_ORIGINAL.items():
        assert outcome(use, twin, value) in (outcome(use, found, value), FAILED), name
    for _ in range(0 if depends_on_layout(value) else FURTHER_STEPS):
        step = random_step(value, rng)
        assert outcome(step, twin) in (outcome(step, found), FAILED), f"then {step.name}"
    if outcome(overwritten, twin) != FAILED:
        assert outcome(overwritten, found) != FAILED, "it is not writable"


@pytest.mark.parametrize("seed", seeds(1, 60))
def test_each_value_of_a_program_comes_back_the_same_or_is_refused(seed: int) -> None:
    by_key: dict[str, Any] = {}
    for steps, value in program(Random(seed), TRIES):
        try:
            check(steps, value, Random(steps[-1].seed), by_key)
        except Exception as error:
            error.add_note(" -> ".join(step.name for step in steps))
            raise
