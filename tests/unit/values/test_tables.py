"""Values of pandas, Arrow and polars come back as they were or are refused, and hostile ones cost
no more than their size."""

import pickle
import struct
import subprocess
import sys
import tracemalloc
from datetime import datetime
from io import BytesIO

import cbor2
import numpy
import pandas
import polars
import pyarrow
import pytest
import pytz

from tests.harness.tables import BERLIN, all_values, assert_same
from tiercluster.errors import SerializationError
from tiercluster.memoize.reach.reach import fingerprint
from tiercluster.values import sections
from tiercluster.values.arrays import of_pandas, of_polars
from tiercluster.values.arrays.ipc import MAX_DICTIONARY_READS, MAX_TYPE_DEPTH
from tiercluster.values.arrays.of_numpy import NpySection
from tiercluster.values.arrays.of_pandas import MAX_LEVELS
from tiercluster.values.encodings import Encoding
from tiercluster.values.serialization import ValueCodec

CBOR = ValueCodec("cbor")
VALUES = all_values()


@pytest.mark.parametrize("name", VALUES)
def test_a_value_comes_back_as_it_was(name):
    assert_same(CBOR.decode(*CBOR.encode({"in": [VALUES[name]]}))["in"][0], VALUES[name])


@pytest.mark.parametrize("is_nested", [False, True])
def test_dictionaries_that_differ_only_in_the_sign_of_zero_stay_apart(is_nested):
    chunks = [pyarrow.DictionaryArray.from_arrays([0], [zero]) for zero in (0.0, 0.0, -0.0, 0.0)]
    if is_nested:
        chunks = [pyarrow.StructArray.from_arrays([chunk], ["a"]) for chunk in chunks]
    column = pyarrow.chunked_array(chunks)
    assert repr(CBOR.decode(*CBOR.encode(column)).to_pylist()) == repr(column.to_pylist())


def test_a_column_of_text_may_hold_the_strings_of_numpy():
    series = pandas.Series([numpy.str_("a"), None], dtype="string[python]")
    assert_same(CBOR.decode(*CBOR.encode(series)), series)


def back(value):
    return CBOR.decode(*CBOR.encode(value))


def test_a_fixed_offset_of_pytz_is_kept_and_counts_in_a_key():
    east, west = (BERLIN.tz_convert(pytz.FixedOffset(minutes)) for minutes in (330, -300))
    for value in (east, east[0], pandas.Series(west)):
        assert_same(back(value), value)
    assert fingerprint(east) != fingerprint(west)


def test_the_missing_group_of_a_groupby_still_aligns():
    frame = pandas.DataFrame({"a": ["x", None, None], "b": [1, 2, 1], "n": [1.0, 2.0, 3.0]})
    sums = frame.groupby(["a", "b"], dropna=False)["n"].sum()
    assert back(sums).equals(sums)
    assert (back(sums) + sums).tolist() == [2.0, 6.0, 4.0]


def test_labels_that_are_tuples_with_the_nan_of_numpy_come_back_equal():
    labels = pandas.MultiIndex.from_product([["x", None], [1]]).to_flat_index()
    assert back(labels).equals(labels)


@pytest.mark.parametrize("dtype", [polars.String, polars.Categorical, polars.Enum(["b", "a"])])
@pytest.mark.parametrize("is_descending", [False, True])
@pytest.mark.parametrize("nulls_last", [False, True])
def test_a_sorted_column_of_polars_keeps_its_flag(dtype, is_descending, nulls_last):
    column = polars.Series(["b", None, "a", "b"], dtype=dtype)
    column = column.sort(descending=is_descending, nulls_last=nulls_last)
    assert back(column).flags == column.flags
    assert back(column.to_frame()).flags == column.to_frame().flags


def test_the_column_of_an_arrow_table_keeps_its_name():
    column = pyarrow.table({"rain": [1]})["rain"]
    assert back(column).to_pandas().name == "rain"
    assert back(pyarrow.chunked_array([[1]])).to_pandas().name is None
    assert back(pyarrow.record_batch({"rain": [1]})["rain"]).to_pandas().name == "rain"


def test_offsets_that_do_not_start_at_zero_come_back():
    """pyarrow 18 writes them wrongly: lists cannot be read, and texts are read as others."""
    offsets = pyarrow.array([1, 2, 3], "int32")
    buffers = [None, offsets.buffers()[1], pyarrow.py_buffer(b"abcdefgh" * 8)]
    texts = pyarrow.Array.from_buffers(pyarrow.string(), 2, buffers)
    lists = pyarrow.ListArray.from_arrays(offsets, [7, 8, 9])
    nested = pyarrow.StructArray.from_arrays([texts, lists], ["a", "b"])
    for value in (texts, lists, nested, polars.Series([[1], [2], [3]]).slice(1)):
        assert_same(back(value), value)


def test_a_sorted_column_of_polars_may_be_named_like_a_pattern():
    column = polars.Series("^a$", [2, 1]).sort()
    assert (back(column).name, back(column).flags) == (column.name, column.flags)


@pytest.mark.parametrize("name", ["zoned", "naive", "span", "period", "interval", "category"])
def test_a_series_or_its_array_can_be_written_to(name):
    column = VALUES["pandas frame"][name]
    for found in (back(column), back(column.array)):
        found[0] = column[1]
        assert repr(found[0]) == repr(column[1])


def test_every_cell_of_a_frame_can_be_written_and_no_other_reader_sees_it():
    frame = VALUES["pandas frame"].drop(columns="arrow list")
    stored = CBOR.encode(frame)
    found = CBOR.decode(*stored)
    for at in range(frame.shape[1]):
        found.iat[0, at] = frame.iat[2, at]
        assert repr(found.iat[0, at]) == repr(frame.iat[2, at])
    assert_same(CBOR.decode(*stored), frame)


@pytest.mark.parametrize("make", [pandas.DataFrame, pyarrow.table, polars.DataFrame])
def test_columns_of_numbers_are_copied_neither_to_be_sent_nor_to_be_read(make):
    columns = {name: numpy.ones(300_000, code) for name, code in zip("abcd", "ddld", strict=True)}
    table, size = make(columns), 4 * 8 * 300_000
    CBOR.decode(*CBOR.encode(table[:2]))  # imports
    tracemalloc.start()
    try:
        buffers, flags = CBOR.encode_buffers(table)
        data = bytearray().join(buffers)
        found = CBOR.decode(data, flags)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    for name in columns:
        assert any(numpy.shares_memory(table[name], numpy.asarray(buffer)) for buffer in buffers)
        assert numpy.shares_memory(found[name], data)
    assert peak < 1.2 * size


class Watched(pyarrow.ExtensionType):
    made = 0

    def __init__(self):
        super().__init__(pyarrow.int8(), "tests.watched")

    def __arrow_ext_serialize__(self):
        return b""

    @classmethod
    def __arrow_ext_deserialize__(cls, storage_type, serialized):
        cls.made += 1
        return cls()


def watched():
    return pyarrow.table({"w": Watched().wrap_array(pyarrow.array([1], "int8"))})


def with_attribute(table, name):
    setattr(table, name, "x")
    return table


def nested(levels):
    kind = pyarrow.int8()
    for _ in range(levels):
        kind = pyarrow.list_(kind)
    return pyarrow.nulls(1, kind)


def shared_dictionary():
    chunk = pyarrow.DictionaryArray.from_arrays([0], ["x" * 200_000])
    return pyarrow.chunked_array([chunk] * 2 * MAX_DICTIONARY_READS)


REFUSED = {
    "put it in .attrs": lambda: with_attribute(pandas.DataFrame({"a": [1]}), "source"),
    "'_source' would be lost": lambda: with_attribute(pandas.Series([1]), "_source"),
    "store it separately": lambda: with_attribute(polars.DataFrame({"a": [1]}), "source"),
    "'unit' would be lost": lambda: with_attribute(pandas.Index([1]), "unit"),
    "'a'[,:] Array": lambda: polars.Series("a", [[]], polars.Array(polars.Int8, 0)),
    "flagged as sorted": lambda: polars.Series([2, 1]).set_sorted(),
    "does not exist in": lambda: pandas.Timestamp(
        datetime(2026, 1, 1, tzinfo=pytz.timezone("Europe/Berlin"))  # with the offset of 1893
    ),
    "SparseArray cannot be serialized": lambda: pandas.Series([0, 1], dtype="Sparse[int]"),
    "object cannot be serialized": lambda: pandas.Series([object()]),
    "Sub cannot be serialized": lambda: type("Sub", (pandas.DataFrame,), {})(),
    "tzfile cannot be serialized": lambda: BERLIN.tz_convert("dateutil/Asia/Tokyo"),
    "freq to None": lambda: pandas.bdate_range(
        "2026", periods=2, freq="C", holidays=["2026-12-24"]
    ),
    f"than {MAX_LEVELS} levels": lambda: pandas.MultiIndex.from_arrays([[1]] * (MAX_LEVELS + 1)),
    "an index has the dtype": lambda: pandas.Index(pandas.arrays.ArrowExtensionArray(nested(1))),
    "its storage type": watched,
    "cast it to large_string": lambda: pyarrow.array(["a"], pyarrow.string_view()),
    "'union' has an unsupported": lambda: pyarrow.Table.from_batches(
        [], pyarrow.schema({"union": pyarrow.sparse_union([])})
    ),
    "'runs' has an unsupported": lambda: pyarrow.table(
        {"runs": pyarrow.RunEndEncodedArray.from_arrays([7], ["a"])}
    ),
    "'views' has an unsupported": lambda: pyarrow.table(
        {"views": pyarrow.ListViewArray.from_arrays([0, 0], [2, 2], [1, 2])}
    ),
    "Invalid UTF8": lambda: pyarrow.array([b"\xff"]).view(pyarrow.string()),
    f"than {MAX_TYPE_DEPTH} levels": lambda: nested(MAX_TYPE_DEPTH),
    "combine_chunks": shared_dictionary,
    "dictionary_decode": lambda: pyarrow.DictionaryArray.from_arrays([0], words("a")[0].chunk(0)),
    "'a'[,:] Object": lambda: polars.Series("a", [object()], dtype=polars.Object),
    "'a'[,:] Int128": lambda: polars.Series("a", [1], dtype=polars.Int128),
    "LazyFrame cannot be serialized": polars.LazyFrame,
}


@pytest.mark.parametrize("advice", REFUSED)
def test_what_would_not_come_back_is_refused(advice):
    with pytest.raises(SerializationError, match=advice):
        CBOR.encode(REFUSED[advice]())


def test_an_early_polars_is_not_asked_to_export_arrays(monkeypatch):
    monkeypatch.setattr(of_polars, "_VERSION", (1, 42, 1))
    CBOR.encode(VALUES["polars frame"].drop("pairs"))
    with pytest.raises(SerializationError, match="a newer polars"):
        CBOR.encode(VALUES["polars frame"])


# --- hostile bytes --------------------------------------------------------------------------------


def named(name, *parts):
    return cbor2.CBORTag(27, [name, *parts])


SECTION, HUGE = named("section"), named("range", 0, 2**40, 1)
ARRAY, NOTES = named("numpy.ndarray", SECTION), named("tuple", {}, True)
HUGE_AXIS = named("tuple", HUGE, None)


def read(value, *files):
    parts = [cbor2.dumps(value), *files]
    return CBOR.decode(b"".join(sections.join([part] for part in parts)), Encoding.CBOR_SECTIONS)


def npy(array):
    return b"".join(NpySection(array).buffers())


def stream(*tables, **options):
    sink = pyarrow.BufferOutputStream()
    options = pyarrow.ipc.IpcWriteOptions(**options)
    with pyarrow.ipc.new_stream(sink, tables[0].schema, options=options) as writer:
        for table in tables:
            writer.write_table(table)
    return sink.getvalue().to_pybytes()


def changed(data, old, new):
    assert old in data
    return data.replace(old, new)


def words(*values):
    return pyarrow.table({"a": pyarrow.array(values).dictionary_encode()})


def one_name_for_all_fields():
    data = bytearray(stream(pyarrow.table({"x" * 4000: [1], "second": [1]})))
    long, short = data.index(b"x" * 4000) - 4, data.index(b"second") - 4
    for at in range(0, short, 4):
        if at + struct.unpack_from("<I", data, at)[0] == short:
            struct.pack_into("<I", data, at, long - at)
    return bytes(data)


def overlapping():
    data = stream(pyarrow.table({"a": numpy.ones(100), "b": numpy.ones(100)}))
    return changed(data, struct.pack("<QQ", 0, 800), struct.pack("<QQ", 0, 1600))


HOSTILE_STREAMS = {
    "compressed": lambda: stream(pyarrow.table({"a": numpy.zeros(10**5)}), compression="zstd"),
    "another version": lambda: stream(words("a"), metadata_version=pyarrow.ipc.MetadataVersion.V4),
    "unexpected message": lambda: stream(words("a"), words("a", "b"), emit_dictionary_deltas=True),
    "too many cells": lambda: changed(
        stream(pyarrow.table({"a": pyarrow.nulls(777)})),
        struct.pack("<Q", 777),
        struct.pack("<Q", 2**50),
    ),
    "header overlap": one_name_for_all_fields,
    "batch overlap": overlapping,
    "(?i)offset": lambda: changed(
        stream(pyarrow.table({"a": ["abc", "defg"]})),
        struct.pack("<3i", 0, 3, 7),
        struct.pack("<3i", 0, 2**30, 7),
    ),
    "cut off": lambda: stream(words("a"))[:-20],
    "no batch": lambda: stream(pyarrow.Table.from_batches([], words("a").schema)),
    "unsupported Arrow type": lambda: stream(
        pyarrow.table(
            {"a": pyarrow.nulls(1, pyarrow.list_(pyarrow.dense_union([*words("a").schema])))}
        )
    ),
}


@pytest.mark.parametrize("kind", ["pyarrow.Table", "pyarrow.RecordBatch", "polars.DataFrame"])
@pytest.mark.parametrize("why", HOSTILE_STREAMS)
def test_a_hostile_stream_is_refused(kind, why):
    with pytest.raises(SerializationError, match=why):
        read(named(kind, SECTION), HOSTILE_STREAMS[why]())


@pytest.mark.parametrize("scale", [39, -39, 2**31 - 1])
def test_a_decimal_whose_scale_is_beyond_the_tables_of_arrow_is_refused(scale):
    table = pyarrow.table({"a": pyarrow.nulls(1, pyarrow.decimal128(5, scale))})
    with pytest.raises(SerializationError, match="scale is beyond 38"):
        read(named("pyarrow.Table", SECTION), stream(table))


@pytest.mark.parametrize(
    "name", ["M8[s/0]", r"M8[s/\t-0]", r"\u006d8[s\/0]", r"datetime64\u005Bs\u002f0]"]
)
def test_metadata_for_pandas_names_no_dtype_that_numpy_crashes_on(name):
    table = pyarrow.table({"a": [1]}, metadata={"pandas": f'{{"numpy_type": "{name}"}}'})
    with pytest.raises(SerializationError, match="a fraction of a time unit"):
        read(named("pyarrow.Table", SECTION), stream(table))
    zoned = pyarrow.table(pandas.DataFrame({"Flow M8[l/s]": BERLIN}, BERLIN))
    assert_same(back(zoned), zoned)


def without_nulls(flat):
    return pyarrow.Array.from_buffers(flat.type, len(flat), [None, *flat.buffers()[1:]])


def with_null_last(flat):
    present = pyarrow.py_buffer(b"\1")
    return pyarrow.Array.from_buffers(flat.type, 2, [present, *flat.buffers()[1:]])


# How to nest an array of two cells, and how to find it again.
NESTINGS = {
    "flat": (lambda cells: cells, lambda array: array),
    "list": (lambda cells: pyarrow.ListArray.from_arrays([0, 2], cells), lambda one: one.values),
    "struct": (
        lambda cells: pyarrow.StructArray.from_arrays(
            [cells], ["a"], mask=pyarrow.array([False, True])
        ),
        lambda array: array.field(0),
    ),
    "map": (
        lambda cells: pyarrow.MapArray.from_arrays([0, 2], ["a", "b"], cells),
        lambda array: array.items,
    ),
}


@pytest.mark.parametrize("nesting", NESTINGS)
def test_no_text_that_is_not_utf8_lies_beneath_a_null(nesting):
    nest, find = NESTINGS[nesting]
    value = nest(with_null_last(pyarrow.array([b"a", b"\xf4"])).view(pyarrow.string()))
    assert (found := back(value)) == value
    assert without_nulls(find(found)).to_pylist() == ["a", ""]


@pytest.mark.parametrize("nesting", NESTINGS)
@pytest.mark.parametrize(("index", "kept"), [(2**31 - 1, 0), (1, 0), (-2, 0), (-1, -1)])
def test_no_index_that_points_outside_lies_beneath_a_null(nesting, index, kept):
    nest, find = NESTINGS[nesting]
    indices = with_null_last(pyarrow.array([0, index], "int32"))
    value = nest(pyarrow.DictionaryArray.from_arrays(indices, ["a"], ordered=True))
    assert (found := back(value)) == value
    assert without_nulls(find(found).indices).to_pylist() == [0, kept]


@pytest.mark.parametrize(("sortorder", "kept"), [(0, 0), (1, 1), (2, None), (3, None), (-1, None)])
def test_a_multi_index_does_not_claim_an_order_that_it_lacks(sortorder, kept):
    index = pandas.MultiIndex.from_arrays([[1, 1, 2], [2, 1, 3]])
    index.sortorder = sortorder
    assert back(index).sortorder == kept


@pytest.mark.parametrize("dtype", [float, object])
def test_two_nans_do_not_pass_for_unique_labels(dtype):
    level = pandas.Index([float("nan"), float("nan")], dtype)
    with pytest.raises(SerializationError, match="must be unique"):
        CBOR.encode(pandas.MultiIndex([level], [[0, 1]], verify_integrity=False))


def test_the_code_of_an_extension_type_does_not_run():
    data = stream(watched())
    pyarrow.register_extension_type(Watched())
    try:
        before = Watched.made
        with pytest.raises(SerializationError, match="extension type"):
            read(named("pyarrow.Table", SECTION), data)
        assert Watched.made == before
    finally:
        pyarrow.unregister_extension_type("tests.watched")


def test_polars_is_given_no_type_that_it_would_expand():
    cells = pyarrow.DictionaryArray.from_arrays([0] * 1000, [[1] * 1000])
    with pytest.raises(SerializationError, match="not written by polars"):
        read(named("polars.DataFrame", SECTION), stream(pyarrow.table({"a": cells})))


NO_ROWS = named("tuple", named("range", 0, 0, 1), None)
HOSTILE_VALUES = {
    "a set of a range": (cbor2.CBORTag(258, HUGE),),
    "objects of a range": (named("numpy.ndarray", named("tuple", 1), False, HUGE),),
    "an index of a range": (named("pandas.Index", HUGE, None),),
    "a series of a range": (named("pandas.Series", NOTES, HUGE_AXIS, None, HUGE),),
    "a range that is not paid for": (named("pandas.RangeIndex", HUGE_AXIS, SECTION), b"\0"),
    "categories": (named("pandas.Categorical", ARRAY, HUGE, False), npy(numpy.zeros(1, "i1"))),
    "rows": (named("pandas.Series", NOTES, HUGE_AXIS, None, ARRAY), npy(numpy.zeros(1))),
    "labels without columns": (named("pandas.DataFrame", NOTES, NO_ROWS, HUGE_AXIS),),
    "columns without rows": (
        named("pandas.DataFrame", NOTES, NO_ROWS, HUGE_AXIS, SECTION),
        npy(numpy.zeros((0, 2**40))),
    ),
    "a code without a category": (
        named("pandas.Categorical", ARRAY, named("pandas.Index", ARRAY, None), False),
        npy(numpy.array([9])),
        npy(numpy.zeros(1)),
    ),
    **{
        f"the codes {codes} for one label": (
            named(
                "pandas.MultiIndex",
                [named("pandas.Index", ARRAY, None)],
                [ARRAY] * len(codes),
                [None],
                None,
            ),
            npy(numpy.zeros(1)),
            *(npy(numpy.array([code])) for code in codes),
        )
        for codes in ([1], [-2], [256], [0, 0], [])
    },
    **{
        f"{cells} flagged as sorted": (
            named("polars.Series", SECTION, b"\1"),
            stream(polars.DataFrame({"a": cells}, {"a": dtype}).to_arrow()),
        )
        for cells, dtype in (
            ([2, 1], polars.Int8),
            ([1, None, 2], polars.Int8),
            (["a", "b", "a"], polars.Categorical),
            ([[2], [1]], polars.List(polars.Int8)),
        )
    },
    "an offset of years": (
        named("pandas.DatetimeIndex", ARRAY, 2**40, None, None),
        npy(numpy.zeros(1, "M8[s]")),
    ),
    "a file as a zone": (
        named("pandas.DatetimeIndex", ARRAY, "dateutil//dev/zero", None, None),
        npy(numpy.zeros(1, "M8[s]")),
    ),
    "another class": (named("pandas.HDFStore", "file"),),
}


@pytest.mark.parametrize("name", HOSTILE_VALUES)
def test_a_hostile_value_is_refused_without_taking_memory(name):
    with pytest.raises(SerializationError) as refusal:
        read(*HOSTILE_VALUES[name])
    assert not isinstance(refusal.value.__cause__.__cause__, MemoryError)


def test_a_long_frequency_is_refused_unparsed():
    """50 KB of digits would keep pandas busy for seconds."""
    freq = "1" * 100 + "s"
    for value, dtype in (
        (named("pandas.DatetimeIndex", ARRAY, None, freq, None), "M8[s]"),
        (named("pandas.Period", 1, freq), "i8"),
        (named("pandas.PeriodArray", ARRAY, freq), "i8"),
    ):
        with pytest.raises(
            SerializationError, match="freq of a pandas index or period is longer than"
        ):
            read(value, npy(numpy.zeros(1, dtype)))


@pytest.mark.parametrize("zone", [None, "Europe/Berlin"])
@pytest.mark.parametrize("freq", ["90min", "-2D", "3B", "cbh", "-3bh", "-1ME", "SMS", "W", "CBME"])
def test_a_frequency_is_read_without_hashing_the_labels_or_stepping_through_them(
    freq, zone, monkeypatch
):
    index = pandas.date_range("2026-03-27 10:00", periods=30, freq=freq, tz=zone)
    stored = CBOR.encode(index)
    with monkeypatch.context() as patch:
        patch.setattr(pandas.tseries.frequencies, "_FrequencyInferer", None)
        patch.setattr(pandas.arrays.DatetimeArray, "_generate_range", None)
        found = CBOR.decode(*stored)
    assert_same(found, index)


@pytest.mark.parametrize(
    ("freq", "days"),
    [("D", [0, 2, 2, 3]), ("D", ["NaT"] * 2), ("B", [0, 1, 5]), ("B", [0, 900, 4]), ("0B", [0, 1])],
)
def test_labels_must_fit_their_frequency(freq, days):
    labels = numpy.array(days, "M8[D]").astype("M8[s]")
    with pytest.raises(SerializationError, match="do not follow its freq"):
        read(named("pandas.DatetimeIndex", ARRAY, None, freq, None), npy(labels))


@pytest.mark.parametrize(
    ("start", "end", "freq", "unit"),
    [
        ("2250", "2262-04-01", "MS", "ns"),
        ("1690", "1677-10-01", "-1MS", "ns"),
        ("1700", "2020", "52W", "ns"),
        ("1700", "2020", "250B", "ns"),
        ("9990-01-01", "9999-01-01", "YS", "s"),
    ],
)
def test_an_index_may_span_all_the_times_of_its_unit(start, end, freq, unit):
    index = pandas.date_range(start, end, freq=freq, unit=unit)
    assert_same(back(index), index)


def test_a_frequency_with_another_calendar_is_refused():
    freq = pandas.offsets.CDay(calendar=numpy.busdaycalendar("1111110"))
    with pytest.raises(SerializationError, match="freq to None"):
        CBOR.encode(pandas.date_range("2026-01-05", periods=3, freq=freq))


def test_frequencies_do_not_pile_up_in_the_caches_of_pandas(monkeypatch):
    monkeypatch.setattr(of_pandas, "MAX_PERIOD_DTYPES", 3)
    for days in range(1, 9):
        read(named("pandas.PeriodArray", ARRAY, f"{days}D"), npy(numpy.zeros(1, "i8")))
    assert len(vars(pandas.PeriodDtype)["_cache_dtypes"]) <= 3
    index = named("pandas.DatetimeIndex", ARRAY, None, "REQ-N-JAN-MON-001", None)
    with pytest.raises(SerializationError, match="not a valid freq for a pandas index"):
        read(index, npy(numpy.zeros(0, "M8[s]")))


@pytest.mark.parametrize(
    "nest",
    [lambda cells: cells, polars.Series.implode, lambda cells: cells.to_frame().to_struct()],
    ids=["column", "list", "struct"],
)
def test_polars_is_not_led_to_hash_a_long_category_for_each_cell(nest):
    count = 2 * of_polars.MAX_CATEGORY_READS
    words = polars.Series("a", ["x" * count, "y"], polars.Categorical)
    allowed, refused = (nest(words.gather([0] * n + [1])) for n in (count, count + 9))
    assert_same(back(allowed), allowed)
    with pytest.raises(SerializationError, match="repeat categories"):
        CBOR.encode(refused)
    with pytest.raises(SerializationError, match="repeat categories"):
        read(named("polars.Series", SECTION), stream(refused.to_frame().to_arrow()))


@pytest.mark.parametrize("name", ["count", "plot"])
def test_an_attribute_that_hides_one_of_the_class_is_not_dropped(name):
    frame = pandas.DataFrame({"a": [1]})
    bare = fingerprint(frame)
    setattr(frame, name, 1)
    assert fingerprint(frame) != bare
    with pytest.raises(SerializationError, match="would be lost"):
        CBOR.encode(frame)


def test_what_pandas_itself_leaves_on_an_object_is_no_added_attribute():
    times, words = pandas.Series(BERLIN), pandas.Series(["a"], dtype="category")
    labels, frame = pandas.Index(["a"]), pickle.loads(pickle.dumps(words.to_frame()))
    assert all((times.dt, words.cat, words.str, labels.str, frame.plot))
    for value in (times, words, labels, frame, pickle.loads(pickle.dumps(times))):
        assert_same(back(value), value)


def test_an_accessor_may_be_of_another_class_than_the_one_that_was_registered(monkeypatch):
    """Like ``dt`` of an Arrow column on pandas 2, which keeps the accessors that were used."""

    class Chooser:
        def __new__(cls, frame):
            return range(len(frame))

    monkeypatch.setattr(polars.DataFrame, "ns", polars.api.NameSpace("ns", Chooser), raising=False)
    frame = polars.DataFrame({"a": [1]})
    times = pandas.Series(BERLIN).astype("timestamp[ns, tz=UTC][pyarrow]")
    assert all((frame.ns, times.dt))
    for value in (frame, times):
        assert_same(back(value), value)
    with pytest.raises(SerializationError, match="'dt' would be lost"):
        CBOR.encode(with_attribute(pandas.Series([1]), "dt"))


def test_pandas_is_not_led_to_spell_out_a_long_label_for_each_of_its_codes():
    label = named("pandas.Index", named("numpy.ndarray", named("tuple", 1), False, ["x"]), None)
    index = named("pandas.CategoricalIndex", named("pandas.Categorical", ARRAY, label, False), None)
    for why, value in (
        ("has duplicate labels", named("pandas.MultiIndex", [index], [ARRAY], [None], None)),
        (
            "has duplicate labels",
            named("pandas.Series", named("tuple", {}, False), index, None, ARRAY),
        ),
        ("neither numbers", named("pandas.IntervalArray", index, index, "left")),
    ):
        with pytest.raises(SerializationError, match=why):
            read(value, *[npy(numpy.zeros(3, "i1"))] * 2)


IMPORTS = """
import sys
from tiercluster import Client
from tiercluster.memoize.reach.reach import fingerprint
from tiercluster.values.serialization import ValueCodec
def loaded():
    return [name for name in ("numpy", "pandas", "polars", "pyarrow") if sys.modules.get(name)]
codec = ValueCodec("cbor")
codec.decode(*codec.encode({"a": (1, range(2))})), fingerprint(range(2))
print(loaded())
codec.decode(bytes.fromhex(sys.argv[1]), 2)
print(loaded())
sys.modules["polars"] = None
try:
    codec.decode(bytes.fromhex(sys.argv[2]), 9)
except TypeError as error:
    print(error)
"""


@pytest.mark.slow
def test_a_library_is_imported_when_it_is_met_and_named_when_it_is_missing():
    stored = [CBOR.encode(value)[0].hex() for value in (numpy.ones(1), polars.Series([1]))]
    command = [sys.executable, "-c", IMPORTS, *stored]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    assert lines[:2] == ["[]", "['numpy']"]
    assert "pip install 'tiercluster[polars]'" in lines[2]


@pytest.mark.parametrize(
    "field",
    [
        pyarrow.field("a", pyarrow.timestamp("us", "TEXT")),
        pyarrow.field("a", pyarrow.int8(), metadata={"key": "TEXT"}),
        pyarrow.field("a", pyarrow.struct([("TEXT", pyarrow.int8())])),
    ],
    ids=["zone", "metadata", "name"],
)
def test_polars_is_not_given_a_schema_whose_texts_are_not_utf8(field: pyarrow.Field) -> None:
    table, sink = (
        pyarrow.table([pyarrow.nulls(1, field.type)], schema=pyarrow.schema([field])),
        BytesIO(),
    )
    with pyarrow.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
    forged = pyarrow.ipc.open_stream(sink.getvalue().replace(b"TEXT", b"\xff\xffXT")).read_all()
    with pytest.raises(ValueError, match="not written by polars"):
        of_polars._from_arrow(forged)  # noqa: SLF001 - a panic of polars is a ValueError, too
