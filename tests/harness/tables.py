"""Frames, series and tables of every kind that can be stored, and how to compare them exactly."""

from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal

import numpy
import pandas
import polars
import polars.testing
import pyarrow

BERLIN = pandas.date_range("2026-10-25", periods=4, freq="h", tz="Europe/Berlin", name="at")


def pandas_columns():
    """Return a column of four cells for each kind of data."""
    texts = ["a", None, "", "é"]
    return {
        "int": numpy.arange(4),
        "next int": numpy.arange(4) * 2,
        "float": [0.5, numpy.nan, -0.0, numpy.inf],
        "bool": [True, False, True, True],
        "complex": numpy.arange(4) * 1j,
        "objects": pandas.array([1, "1", (2, [3]), pandas.NA], object).to_numpy(),
        "dates": [date(2026, 1, 1), None, Decimal("1.10"), pandas.NaT],
        "text": texts,
        "string": pandas.array(texts, "string[python]"),
        "arrow string": pandas.array(texts, "string[pyarrow]"),
        "arrow list": pandas.array(
            [[1], None, [], [2]], pandas.ArrowDtype(pyarrow.list_(pyarrow.int8()))
        ),
        "nullable": pandas.array([1, None, 3, 4], "UInt8"),
        "nullable float": pandas.array([1.5, None, 3, 4], "Float32"),
        "nullable bool": pandas.array([True, None, False, True]),
        "category": pandas.Categorical(["b", None, "a", "b"], ["z", "b", "a"], ordered=True),
        "range category": pandas.Categorical([0, 1, 1, 0], range(3)),
        "bins": pandas.cut([1, 2, 3, 4], 2),
        "naive": numpy.array([1, 2, "NaT", 4], "M8[s]"),
        "next naive": numpy.array([1, 2, 3, 4], "M8[s]"),
        "zoned": BERLIN,
        "offset": BERLIN.tz_convert(timezone(timedelta(hours=-3))).as_unit("ms"),
        "span": pandas.to_timedelta([1, 2, None, 4], "s"),
        "period": pandas.period_range("2026-01", periods=4, freq="Q-NOV"),
        "interval": pandas.interval_range(0, 4, closed="both"),
    }


def pandas_values():
    frame = pandas.DataFrame(pandas_columns())
    noted = pandas.DataFrame({"a": [1]}).set_flags(allows_duplicate_labels=False)
    noted.attrs = {"unit": ("m", numpy.float32(2))}
    grid = numpy.arange(4000.0).reshape(2000, 2)
    levels = pandas.MultiIndex.from_product([range(2), ["x", None]], names=["n", ("a", 1)])
    indexes = {
        **{name: pandas.Index(frame[name]) for name in ("text", "category", "period", "interval")},
        "hours": BERLIN,
        "month ends": pandas.date_range("2026", periods=4, freq="ME", tz=UTC),
        "business days": pandas.bdate_range("2026-01-01", periods=4),
        "spans": pandas.timedelta_range(0, periods=4, freq="2s"),
        "range": pandas.RangeIndex(9, 1, -2, name=0),
        "levels": levels,
        "tuples": levels.dropna().to_flat_index().repeat(2),
        "times as objects": BERLIN.astype(object),
        "text as objects": pandas.Index([*"abcd"], object),
    }
    return {
        "frame": frame,
        "rows": frame.iloc[::-2],
        "no rows": frame.iloc[:0],
        "no columns": frame.iloc[:, :0],
        "nothing": pandas.DataFrame(),
        "same labels": frame[["int", "int", "text"]],
        "attrs and flags": noted,
        "long": pandas.DataFrame(grid),
        "long and mixed": frame.iloc[[0, 1, 2, 3] * 256],
        "row by row": pandas.DataFrame(grid, copy=False),
        "object times": pandas.DataFrame({"a": pandas.Series([*BERLIN], dtype=object), "b": 1}),
        "object text": pandas.DataFrame([["a", "b"]], dtype=object),
        "grouped": frame.groupby(["bool", "category"], observed=False)[["int"]].agg(["min", "max"]),
        **{f"series of {name}": frame[name] for name in frame},
        **{f"index of {name}": index for name, index in indexes.items()},
        **{
            f"frame by {name}": pandas.DataFrame(numpy.eye(4), index, index)
            for name, index in indexes.items()
        },
        "unique": frame["text"].unique(),
        "timestamp": BERLIN[3],
        "nanosecond": pandas.Timestamp(1),
        "timedelta": pandas.Timedelta(1, "s").as_unit("s"),
        "period": frame["period"][1],
        "interval": frame["interval"][1],
    }


def arrow_values():
    kind = pyarrow.dictionary(pyarrow.int8(), pyarrow.string(), ordered=True)
    table = pyarrow.table(
        {
            "int": [1, None, 3],
            "bool": [True, None, False],
            "text": ["a", None, "é"],
            "decimal": [Decimal("1.5"), None, Decimal(2)],
            "zoned": pyarrow.array([1, 2, None], pyarrow.timestamp("us", "Europe/Berlin")),
            "lists": [[{"a": 1, "b": "x"}], None, [None, {"a": None, "b": ""}]],
            "map": pyarrow.array([[("a", 1)], None, []], pyarrow.map_("string", "int8")),
            "dictionary": pyarrow.array(["b", None, "a"], kind),
            "null": pyarrow.nulls(3),
        },
        metadata={"pandas": "not even JSON"},
    )
    return {
        "table": table,
        "slice": table.slice(1),
        "chunks": pyarrow.concat_tables([table, table.slice(2)]),
        "no rows": table.slice(0, 0),
        "no chunks": pyarrow.Table.from_batches([], table.schema),
        "no columns": table.select([]),
        "batch": table.to_batches()[0],
        "empty batch": table.to_batches()[0].slice(0, 0),
        "other dictionaries": pyarrow.chunked_array(
            [pyarrow.array([letter], kind) for letter in "ab"]
        ),
        "array": table["lists"].chunk(0),
        "empty array": table["dictionary"].chunk(0).slice(0, 0),
        "many nulls": pyarrow.nulls(100_000),
    }


def polars_values():
    frame = polars.DataFrame(
        {
            "int": [1, None],
            "text": ["a long text that is not inlined", None],
            "bytes": [b"a", None],
            "category": polars.Series(["b", "a"], dtype=polars.Categorical),
            "enum": polars.Series(["a", None], dtype=polars.Enum(["z", "a"])),
            "zoned": polars.Series([datetime(2026, 1, 1), None]).dt.replace_time_zone("Asia/Tokyo"),
            "time": [time(1), None],
            "decimal": [Decimal("1.50"), None],
            "lists": [[{"a": "x"}], None],
            "pairs": polars.Series([[1, 2], None], dtype=polars.Array(polars.Int8, 2)),
            "null": [None, None],
        }
    )
    return {
        "frame": frame,
        "chunks": polars.concat([frame, frame.slice(1)], rechunk=False),
        "no rows": frame.clear(),
        "nothing": polars.DataFrame(),
        "slice": frame.slice(1),
        "series": frame["enum"],
        "series without a name": polars.Series([1.5]),
    }


def all_values():
    """Build the sample values of all libraries afresh, by name."""
    made = {"pandas": pandas_values(), "arrow": arrow_values(), "polars": polars_values()}
    return {
        f"{kind} {name}": value for kind, values in made.items() for name, value in values.items()
    }


def assert_same(found, value):
    assert type(found) is type(value)
    exact = {"check_exact": True, "check_index_type": True}
    if isinstance(value, pandas.DataFrame):
        pandas.testing.assert_frame_equal(found, value, check_column_type=True, **exact)
        assert found.attrs == value.attrs
    elif isinstance(value, pandas.Series):
        pandas.testing.assert_series_equal(found, value, **exact)
    elif isinstance(value, pandas.Index):
        pandas.testing.assert_index_equal(found, value, exact=True)
        assert getattr(found, "freq", None) == getattr(value, "freq", None)
    elif isinstance(value, pandas.api.extensions.ExtensionArray):
        pandas.testing.assert_extension_array_equal(found, value)
    elif isinstance(value, numpy.ndarray):  # the unique texts of pandas 2
        assert (found.dtype, found.tolist()) == (value.dtype, value.tolist())
    elif isinstance(value, polars.DataFrame):
        polars.testing.assert_frame_equal(found, value, check_exact=True)
    elif isinstance(value, polars.Series):
        polars.testing.assert_series_equal(found, value, check_exact=True)
    elif isinstance(value, pyarrow.Table | pyarrow.RecordBatch):
        assert found.equals(value, check_metadata=True)
        assert found.shape == value.shape
    elif isinstance(value, pyarrow.Array):
        assert (found, str(found)) == (value, str(value))
    elif isinstance(value, pyarrow.ChunkedArray):
        assert found == value
    else:
        assert (found, repr(found), getattr(found, "unit", 0)) == (
            (value, repr(value), getattr(value, "unit", 0))
        )
