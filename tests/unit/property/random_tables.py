"""Tables as programs make them: a random frame, perhaps by way of Parquet or CSV, after random
operations of pandas, polars and pyarrow. All that is random comes from the ``rng`` argument."""

from __future__ import annotations

import io
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from random import Random
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import numpy
import pandas
import polars
import pyarrow
import pyarrow.csv
import pyarrow.parquet
import pytz

Operation = Callable[[Any, Random], Any]
ROWS = (*(0, 1, 2, 3, 6, 6, 6, 12, 12) * 3, 1030)  # the last is above MIN_ROWS_TO_AVOID_COPY
FAILURES = (Exception, polars.exceptions.PanicException)
TEXTS = ("a", "b", "", "é", "a text that is too long to be inlined")
FREQS = ("D", "h", "90min", "-1D", "B", "W-WED", "ME", "QS-FEB", "bh", "24h", "SME", "ms")
ZONES: list[Any] = ["UTC", "Europe/Berlin", "+05:30", ZoneInfo("America/New_York"), UTC]
ZONES += [timezone(timedelta(hours=-3), "BRT"), "Etc/GMT+2", "dateutil/Asia/Tokyo"]
ZONES += [pytz.FixedOffset(330), pytz.FixedOffset(-1), pytz.utc, pytz.timezone("Europe/Dublin")]


@contextmanager
def quietly() -> Iterator[None]:
    with warnings.catch_warnings(action="ignore"), numpy.errstate(all="ignore"):
        yield


def cells(rng: Random, rows: int, *choices: Any) -> list[Any]:
    """Half of all columns have missing cells."""
    return rng.choices([*choices, None] if rng.random() < 0.5 else choices, k=rows)


# --- pandas ---------------------------------------------------------------------------------------


def times(rng: Random, rows: int) -> Any:
    """They begin before the clocks go back in Europe."""
    zone, unit = rng.choice([None, None, *ZONES]), rng.choice(["s", "ms", "us", "ns"])
    return pandas.date_range("2021-10-30 23:00", None, rows, rng.choice(FREQS), zone, unit=unit)


def typed(dtypes: list[Any], *choices: Any) -> Callable[[Random, int], Any]:
    return lambda rng, rows: pandas.Series(cells(rng, rows, *choices), dtype=rng.choice(dtypes))


PANDAS_COLUMNS: list[Callable[[Random, int], Any]] = [
    lambda rng, rows: numpy.array(rng.choices(range(4), k=rows), rng.choice("lllbBiL?D")),
    lambda rng, rows: numpy.arange(rows),
    typed([None, "f8", "f4", "f2", "Float64", "double[pyarrow]"], 0.5, -0.0, 2.0, numpy.inf),
    typed([None, "Int64", "UInt8", "int32[pyarrow]", object, "category"], 1, 2, 3),
    typed([None, "boolean", "bool[pyarrow]"], True, False),
    typed([None, None, object, "string[python]", "string[pyarrow]", "category"], *TEXTS),
    typed([None, pandas.CategoricalDtype(["z", *TEXTS], ordered=True)], *TEXTS),
    typed([object], 1, "1", 1.5, (1, "a"), pandas.NA, pandas.NaT, numpy.nan, b"x"),
    typed([None, "date32[pyarrow]", "M8[s]"], date(2020, 2, 29), date(1969, 1, 1)),
    typed([None, pandas.ArrowDtype(pyarrow.decimal128(5, 2))], Decimal("1.50"), Decimal(2)),
    typed([None, pandas.ArrowDtype(pyarrow.list_(pyarrow.int8()))], [1, 2], []),
    typed([None, "m8[s]", "duration[ms][pyarrow]"], timedelta(1), timedelta(seconds=-5)),
    typed(["Sparse[float]", "Sparse[int]", "f8", "f8"], 0, 1),
    times,
    lambda rng, rows: pandas.to_datetime(cells(rng, rows, *times(rng, 4))),
    lambda rng, rows: pandas.period_range("2020", None, rows, rng.choice(["D", "2M", "Q-NOV"])),
    lambda rng, rows: pandas.cut(cells(rng, rows, 1.0, 2.0, 9.0), [0, 1.5, 3], rng.random() < 0.5),
    lambda rng, rows: pandas.IntervalIndex.from_breaks(times(rng, rows + 1)),
    lambda rng, rows: pandas.interval_range(0, periods=rows, closed=rng.choice(["left", "both"])),
]


def pandas_frame(rng: Random) -> Any:
    rows = rng.choice(ROWS)
    frame = pandas.DataFrame({"n": numpy.arange(rows) % 3 * 0.5})
    for name in "abcd"[: rng.randint(1, 4)]:
        frame[name] = pandas.Series(rng.choice(PANDAS_COLUMNS)(rng, rows))
    return frame.set_axis(times(rng, rows)) if rng.random() < 0.25 else frame


def label(frame: Any, rng: Random) -> Any:
    return rng.choice(list(frame.columns))


def labels(frame: Any, rng: Random) -> list[Any]:
    return rng.sample(list(frame.columns), min(rng.randint(1, 3), frame.shape[1]))


def coin(rng: Random) -> bool:
    return rng.random() < 0.5


def grouped(frame: Any, rng: Random) -> Any:
    return frame.groupby(labels(frame, rng), dropna=coin(rng), sort=coin(rng), observed=coin(rng))


def by_levels(item: Any, rng: Random) -> Any:
    levels = list(range(item.index.nlevels))
    return item.groupby(level=levels, dropna=coin(rng), sort=coin(rng), observed=True)


def level(item: Any, rng: Random) -> int:
    return rng.randrange(getattr(item, "index", item).nlevels)


def small(item: Any) -> Any:
    """For operations whose results grow with the square of the rows."""
    return item[:12] if isinstance(item, pandas.Index) else item.iloc[:12]


def with_attrs(item: Any, rng: Random) -> Any:
    item = item.copy()
    item.attrs = {"source": rng.choice(["x", ("y", 1), {"at": date(2020, 1, 1)}])}
    return item


def written(write: Callable[[io.BytesIO], Any]) -> io.BytesIO:
    write(file := io.BytesIO())
    return io.BytesIO(file.getvalue())


def backend(rng: Random) -> dict[str, str]:
    return rng.choice([{}, {}, {"dtype_backend": "pyarrow"}, {"dtype_backend": "numpy_nullable"}])


def pandas_csv(frame: Any, rng: Random) -> Any:
    return pandas.read_csv(
        written(frame.to_csv),
        index_col=rng.choice([None, 0, [0, 1]]),
        parse_dates=True,
        engine=rng.choice(["c", "c", "pyarrow"]),
        **backend(rng),
    )


LABELLED: dict[str, Operation] = {
    "slice": lambda x, rng: x.iloc[rng.choice([0, 1]) :: rng.choice([1, 2, -1])],
    "take": lambda x, rng: x.iloc[rng.choices(range(len(x)), k=4)],
    "no rows": lambda x, rng: x.iloc[:0],
    "sort_index": lambda x, rng: x.sort_index(level=level(x, rng), ascending=coin(rng)),
    "reset_index": lambda x, rng: x.reset_index(),
    "index": lambda x, rng: x.index,
    "unstack": lambda x, rng: small(x).unstack(level(x, rng)),
    "swaplevel": lambda x, rng: x.swaplevel(),
    "droplevel": lambda x, rng: x.droplevel(level(x, rng)),
    "count by levels": lambda x, rng: by_levels(x, rng).count(),
    "loc": lambda x, rng: x.loc[rng.choice(list(x.index))],
    "loc from": lambda x, rng: x.loc[rng.choice(list(x.index)) :],
    "concat": lambda x, rng: pandas.concat([x, x.iloc[:2]], keys=rng.choice([None, ["p", None]])),
    "shift": lambda x, rng: x.shift(1, freq=rng.choice([None, "infer"])),
    "resample": lambda x, rng: x.iloc[:3].resample(rng.choice(["D", "W", "ME"])).first(),
    "tz_convert": lambda x, rng: x.tz_convert(rng.choice(ZONES)),
    "to_period": lambda x, rng: x.to_period(rng.choice([None, "W", "h"])),
    "convert_dtypes": lambda x, rng: x.convert_dtypes(**backend(rng)),
    "astype": lambda x, rng: x.astype(rng.choice([object, "category", "string", str])),
    "dropna": lambda x, rng: x.dropna(),
    "ffill": lambda x, rng: x.ffill(),
    "divide": lambda x, rng: x / x,
    "value_counts": lambda x, rng: x.value_counts(dropna=coin(rng), sort=False),
    "max": lambda x, rng: x.max(),
    "rename_axis": lambda x, rng: x.rename_axis(index=[rng.choice([0, ("a", 1)])]),
    "attrs": with_attrs,
    "flags": lambda x, rng: x.set_flags(allows_duplicate_labels=False),
    "to_numpy": lambda x, rng: x.to_numpy(copy=True),
}
PANDAS_FRAME: dict[str, Operation] = {
    **LABELLED,
    "column": lambda x, rng: x[label(x, rng)],
    "last column": lambda x, rng: x.iloc[:, -1],
    "columns": lambda x, rng: x[labels(x, rng)],
    "row": lambda x, rng: x.iloc[-1],
    "set_index": lambda x, rng: x.set_index(labels(x, rng), drop=coin(rng), append=coin(rng)),
    "index by one": lambda x, rng: x.set_index(label(x, rng), drop=False),
    "sort_values": lambda x, rng: x.sort_values(labels(x, rng), kind="stable"),
    "group sizes": lambda x, rng: grouped(small(x), rng).size(),
    "group firsts": lambda x, rng: grouped(small(x), rng).first(),
    "group agg": lambda x, rng: grouped(small(x), rng).agg(["count", "last"]),
    "pivot": lambda x, rng: small(x).pivot(index=label(x, rng), columns=labels(x, rng)),
    "crosstab": lambda x, rng: pandas.crosstab(*(small(x)[label(x, rng)] for _ in "ab")),
    "stack": lambda x, rng: small(x).stack(future_stack=True),
    "transpose": lambda x, rng: small(x).T,
    "melt": lambda x, rng: x.melt(label(x, rng)),
    "merge": lambda x, rng: small(x).merge(x.iloc[:2], "outer", label(x, rng), indicator=True),
    "dummies": lambda x, rng: pandas.get_dummies(small(x)),
    "parquet": lambda x, rng: pandas.read_parquet(written(x.to_parquet), **backend(rng)),
    "csv": pandas_csv,
    "to arrow": lambda x, rng: pyarrow.Table.from_pandas(x),
    "to polars": lambda x, rng: polars.from_pandas(x),
}
PANDAS_SERIES: dict[str, Operation] = {
    **LABELLED,
    "to_frame": lambda x, rng: x.to_frame(),
    "cell": lambda x, rng: x.iloc[rng.randrange(len(x))],
    "array": lambda x, rng: x.array if not isinstance(x.dtype, numpy.dtype) else x.unique(),
    "as index": lambda x, rng: pandas.Index(x),
    "sort_values": lambda x, rng: x.sort_values(kind="stable"),
    "diff": lambda x, rng: x.diff(),
    "qcut": lambda x, rng: pandas.qcut(x, 2, duplicates="drop"),
    "explode": lambda x, rng: x.explode(),
    "split": lambda x, rng: x.str.split("e", expand=coin(rng)),
    "zone": lambda x, rng: x.dt.tz_convert(rng.choice(ZONES)),
    "part of a time": lambda x, rng: getattr(x.dt, rng.choice(["hour", "date", "timetz"])),
    "codes": lambda x, rng: x.cat.codes,
}
PANDAS_INDEX: dict[str, Operation] = {
    "slice": lambda x, rng: x[rng.choice([0, 1]) :: rng.choice([1, 2, -1])],
    "label": lambda x, rng: x[rng.randrange(len(x))],
    "to_frame": lambda x, rng: x.to_frame(),
    "as labels": lambda x, rng: pandas.Series(numpy.arange(len(x)), x),
    "union": lambda x, rng: x[::2].union(x[1:]),
    "unique": lambda x, rng: x.unique(),
    "sortlevel": lambda x, rng: x.sortlevel(level(x, rng), sort_remaining=coin(rng))[0],
    "level": lambda x, rng: x.get_level_values(level(x, rng)),
    "unused levels": lambda x, rng: x.remove_unused_levels(),
    "flat": lambda x, rng: x.to_flat_index(),
    "product": lambda x, rng: pandas.MultiIndex.from_product([small(x), [1, None]]),
    "isna": lambda x, rng: x.to_frame(index=False).isna(),
    "shift": lambda x, rng: x.shift(1),
}
SCALAR: dict[str, Operation] = {
    "in a series": lambda x, rng: pandas.Series([x, None]),
    "a day later": lambda x, rng: x + timedelta(days=1),
    "fold": lambda x, rng: x.replace(fold=1),
    "other zone": lambda x, rng: x.replace(tzinfo=rng.choice(ZONES)),
}

# --- polars ---------------------------------------------------------------------------------------

MOMENTS = (datetime(2021, 10, 31, 0, 30), datetime(2021, 10, 31, 1, 30), datetime(1969, 1, 1))
POLARS_COLUMNS: list[tuple[list[Any], tuple[Any, ...]]] = [
    ([polars.Int64, polars.UInt8, polars.Int32, polars.Int128], (1, 2, 3)),
    ([polars.Float64, polars.Float32], (0.5, -0.0, 2.0, float("nan"))),
    ([polars.Boolean], (True, False)),
    ([polars.String, polars.Categorical, polars.Enum(["z", *TEXTS])], TEXTS),
    ([polars.Categorical(polars.Categories("own", "tests", polars.UInt8))], TEXTS),
    ([polars.Binary], (b"", b"\xff" * 20)),
    ([polars.Datetime("ms"), polars.Datetime("ns", "Europe/Berlin"), polars.Date], MOMENTS),
    ([polars.Duration("us")], (timedelta(1), timedelta(0))),
    ([polars.Time], (time(1), time(23, 59))),
    ([polars.Decimal(9, 2)], (Decimal("1.50"), Decimal(-2))),
    ([polars.List(polars.Int8), polars.Array(polars.Int8, 2)], ([1, 2], [None, 3])),
    ([polars.List(polars.String), polars.List(polars.Categorical)], (["a", None], [], ["b"])),
    ([None], ({"x": 1, "y": "a"}, {"x": None, "y": None})),
    ([polars.Null], (None,)),
]


def polars_frame(rng: Random) -> Any:
    rows = rng.choice(ROWS)
    columns = [polars.Series("n", numpy.arange(rows) % 3)]
    for name in "abcd"[: rng.randint(1, 4)]:
        dtypes, choices = rng.choice(POLARS_COLUMNS)
        columns.append(polars.Series(name, cells(rng, rows, *choices), rng.choice(dtypes)))
    return polars.DataFrame(columns)


def polars_groups(frame: Any, rng: Random) -> Any:
    return frame.group_by(labels(frame, rng), maintain_order=True)


def polars_join(frame: Any, rng: Random) -> Any:
    how = rng.choice(["left", "full", "semi"])
    return frame.join(frame.head(2), label(frame, rng), how, maintain_order="left_right")


POLARS: dict[str, Operation] = {
    "slice": lambda x, rng: x.slice(rng.choice([1, 3]), rng.choice([None, 2])),
    "take": lambda x, rng: x[rng.choices(range(len(x)), k=4)],
    "reverse": lambda x, rng: x.reverse(),
    "clear": lambda x, rng: x.clear(rng.choice([0, 2])),
    "shift": lambda x, rng: x.shift(1),
    "concat": lambda x, rng: polars.concat([x, x.head(2)], rechunk=False),
    "drop_nulls": lambda x, rng: x.drop_nulls(),
    "unique": lambda x, rng: x.unique(maintain_order=True),
    "max": lambda x, rng: x.max(),
    "to arrow": lambda x, rng: x.to_arrow(),
    "to pandas": lambda x, rng: x.to_pandas(),
}
POLARS_FRAME: dict[str, Operation] = {
    **POLARS,
    "column": lambda x, rng: x[label(x, rng)],
    "columns": lambda x, rng: x.select(labels(x, rng)),
    "no columns": lambda x, rng: x.drop(x.columns),
    "sort": lambda x, rng: x.sort(
        label(x, rng), descending=coin(rng), nulls_last=coin(rng), maintain_order=True
    ),
    "row index": lambda x, rng: x.with_row_index(),
    "literal": lambda x, rng: x.with_columns(same=polars.lit(rng.choice([1, "a", None, [1]]))),
    "filter": lambda x, rng: x.filter(polars.col(label(x, rng)).is_not_null()),
    "group lists": lambda x, rng: polars_groups(x, rng).agg(polars.all()),
    "group sizes": lambda x, rng: polars_groups(x, rng).len(),
    "join": polars_join,
    "explode": lambda x, rng: x.explode(label(x, rng)),
    "to_struct": lambda x, rng: x.to_struct("all"),
    "unnest": lambda x, rng: x.unnest(label(x, rng)),
    "unpivot": lambda x, rng: x.unpivot(label(x, rng)),
    "parquet": lambda x, rng: polars.read_parquet(written(x.write_parquet)),
    "csv": lambda x, rng: polars.read_csv(written(x.write_csv), try_parse_dates=True),
}
POLARS_SERIES: dict[str, Operation] = {
    **POLARS,
    "to_frame": lambda x, rng: x.to_frame(),
    "sort": lambda x, rng: x.sort(descending=coin(rng), nulls_last=coin(rng)),
    "cast": lambda x, rng: x.cast(rng.choice([polars.String, polars.Categorical, polars.Float32])),
    "implode": lambda x, rng: x.implode(),
    "cut": lambda x, rng: x.cut([1], include_breaks=coin(rng)),
    "rle": lambda x, rng: x.rle(),
    "no name": lambda x, rng: x.alias(""),
    "to_numpy": lambda x, rng: x.to_numpy(writable=True),
}

# --- pyarrow --------------------------------------------------------------------------------------

ARROW: dict[str, Operation] = {
    "slice": lambda x, rng: x.slice(rng.choice([1, 3]), rng.choice([None, 2])),
    "take": lambda x, rng: x.take(rng.choices(range(len(x)), k=4)),
    "drop_null": lambda x, rng: x.drop_null(),
    "to pandas": lambda x, rng: x.to_pandas(),
    "to polars": lambda x, rng: polars.from_arrow(x),
}
ARROW_TABLE: dict[str, Operation] = {
    **ARROW,
    "column": lambda x, rng: x.column(rng.randrange(x.num_columns)),
    "no columns": lambda x, rng: x.select([]),
    "concat": lambda x, rng: pyarrow.concat_tables([x, x.slice(1)]),
    "batch": lambda x, rng: x.to_batches()[-1],
    "parquet": lambda x, rng: pyarrow.parquet.read_table(
        written(lambda file: pyarrow.parquet.write_table(x, file, row_group_size=500))
    ),
    "csv": lambda x, rng: pyarrow.csv.read_csv(written(lambda to: pyarrow.csv.write_csv(x, to))),
}
ARROW_COLUMN: dict[str, Operation] = {
    **ARROW,
    "encode": lambda x, rng: x.dictionary_encode(),
    "combine": lambda x, rng: x.combine_chunks(),
    "value_counts": lambda x, rng: x.value_counts(),
}

# --- programs -------------------------------------------------------------------------------------

OPERATIONS: list[tuple[Any, dict[str, Operation]]] = [
    (pandas.DataFrame, PANDAS_FRAME),
    (pandas.Series, PANDAS_SERIES),
    (pandas.Index, PANDAS_INDEX),
    (polars.DataFrame, POLARS_FRAME),
    (polars.Series, POLARS_SERIES),
    (pyarrow.Table | pyarrow.RecordBatch, ARROW_TABLE),
    (pyarrow.ChunkedArray | pyarrow.Array, ARROW_COLUMN),
    (pandas.api.extensions.ExtensionArray, {"as a series": lambda x, rng: pandas.Series(x)}),
    (numpy.ndarray, {"as a frame": lambda x, rng: pandas.DataFrame(x), "T": lambda x, rng: x.T}),
    (object, SCALAR),
]


class Step(NamedTuple):
    """An operation with its random choices, so that it can be applied to several values."""

    name: str
    operation: Operation
    seed: int

    def __call__(self, value: Any) -> Any:
        with quietly():
            return self.operation(value, Random(self.seed))


def random_step(value: Any, rng: Random) -> Step:
    operations = next(known for kind, known in OPERATIONS if isinstance(value, kind))
    name = rng.choice(list(operations))
    return Step(name, operations[name], rng.getrandbits(32))


def program(rng: Random, tries: int) -> Iterator[tuple[list[Step], Any]]:
    """Each value of a program, with the steps that make it. Steps that fail are left out."""
    make = rng.choice([pandas_frame, pandas_frame, polars_frame])
    steps: list[Step] = []
    value = None
    for _ in range(tries):
        first = Step(make.__name__, lambda _, rng: make(rng), rng.getrandbits(32))
        step = random_step(value, rng) if steps else first
        try:
            value = step(value)
        except FAILURES:
            continue
        steps = [*steps, step]
        yield steps, value


def replay(steps: list[Step]) -> Any:
    """The value of these steps, which shares no object with any other."""
    value = None
    for step in steps:
        value = step(value)
    return value
