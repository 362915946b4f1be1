"""Frames, series, indexes and scalars of pandas, taken apart into the arrays that they are made of.

Not by `pyarrow.Table.from_pandas`, which changes objects, labels and frequencies, and whose way
back follows instructions in the table's metadata. See docs/design/values.md#arrays-and-tables.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from datetime import timedelta, timezone, tzinfo
from functools import cache, partial
from importlib import import_module
from itertools import accumulate, chain, groupby
from typing import Any, Final

import numpy
import pandas
from blake3 import blake3
from pandas import arrays
from pandas.api.extensions import ExtensionArray
from pandas.tseries.frequencies import to_offset

from tiercluster.values.allowed import checked_keys, checked_text, exactly
from tiercluster.values.classes import (
    WouldBeLost,
    calendar_of,
    check_no_added_attributes,
    class_named,
    derives_from,
)
from tiercluster.values.digests import digest, remembered
from tiercluster.values.headroom import require_memory
from tiercluster.values.pieces import Piece
from tiercluster.values.sections import Buffer, Section
from tiercluster.values.shapes import Shape

from .of_numpy import element_pieces, header, memory, read_npy

try:
    from pandas.api.internals import create_dataframe_from_blocks as _from_blocks
except ImportError:  # pandas 2
    _from_blocks = None

MAX_LEVELS: Final = 64  # of a MultiIndex, whose lookup table grows with their square
MAX_FREQ_CHARS: Final = 100  # pandas takes seconds to parse a long one
MAX_PERIOD_DTYPES: Final = 1024  # the limit that we put on pandas's unbounded cache
SHORT_ROWS: Final = 1024  # shorter columns are cheaper to copy than to take one by one
MAX_BLOCKS: Final = 100  # pandas warns that a frame with more is fragmented
TILE_COLUMNS: Final = 32  # a row-major block is transposed for hashing in tiles of this size
TILE_ROWS: Final = 8192
_PLAIN = "biufcmM"  # kinds of dtypes
_PYTZ = ("pytz.tzinfo:BaseTzInfo", "pytz:_FixedOffset")
_OWN_ATTRIBUTES = frozenset((*vars(pandas.Series()), *pandas.DataFrame._internal_names_set))
_SAMPLE_INDEXES = (
    pandas.Index([0]),
    pandas.RangeIndex(0),
    pandas.DatetimeIndex([]),
    pandas.MultiIndex.from_arrays([[0]]),
)
_INDEX_ATTRIBUTES = frozenset(name for index in _SAMPLE_INDEXES for name in vars(index))
_FIXED_STEPS = (pandas.offsets.Tick, pandas.offsets.Day)
_LONG_SUFFIX = re.compile(r"[A-Za-z]-\d{3}")


# --- frames and series ----------------------------------------------------------------------------


class _Columns(Section):
    """Neighbouring columns of one dtype, as one .npy array in Fortran order."""

    def __init__(self, frame: Any, first: int, end: int) -> None:
        self._frame = frame
        self._first = first
        self._end = end

    def buffers(self) -> Sequence[Piece]:
        frame = self._frame
        first = self._first
        end = self._end
        if len(frame) < SHORT_ROWS:
            require_memory(len(frame) * (end - first) * _column_at(frame, first).itemsize)
            found = [numpy.asfortranarray(frame.iloc[:, first:end].to_numpy())]
        else:  # pandas 2 may copy a slice of columns
            found = [_column_at(frame, at) for at in range(first, end)]
        return [
            header(found[0].dtype, (len(frame), end - first), is_fortran=True),
            *chain.from_iterable(map(element_pieces, found)),
        ]


def _frame_components(frame: Any) -> list[Any]:
    return [
        _notes(frame),
        _axis_component(frame.index),
        _axis_component(frame.columns),
        *_runs(frame),
    ]


def _frame_key(frame: Any) -> list[Any]:
    """Return the frame's components for a cache key, independent of its blocks' memory layout."""
    blocks = [block for block in frame._mgr.blocks if _is_plain(block.dtype)]
    others = [block for block in frame._mgr.blocks if not _is_plain(block.dtype)]
    places = sorted(at for block in others for at in block.mgr_locs.as_array.tolist())
    plain = [(block.mgr_locs.as_array, numpy.asarray(block.values)) for block in blocks]
    numbers = remembered(
        lambda: chain([b"blocks"], *map(memory, chain.from_iterable(plain))),
        partial(_digest_of_blocks, plain),
        sum(values.nbytes for _, values in plain),
    )
    axes = map(_axis_component, frame.axes)
    return [_notes(frame), *axes, numbers, places, *(_column_at(frame, at) for at in places)]


def _digest_of_blocks(blocks: Iterable[tuple[Any, Any]]) -> bytes:
    """Hash a frame's columns in order, from blocks of (column positions, one row per column)."""
    digests: dict[int, bytes] = {}
    for places, values in blocks:
        digests.update(zip(places.tolist(), _column_digests(values), strict=True))
    return digest(digests[at] for at in sorted(digests))


def _column_digests(block: Any) -> Iterator[bytes]:
    name = f"{block.dtype.str} ".encode()
    for first in range(0, len(block), TILE_COLUMNS):
        columns = block[first : first + TILE_COLUMNS]
        hashes = [blake3() for _ in range(len(columns))]
        for start in range(0, block.shape[1], TILE_ROWS):
            tile = columns[:, start : start + TILE_ROWS]
            if tile.strides[1] != tile.itemsize:
                tile = tile.copy(order="C")
            for hashed, cells in zip(hashes, tile.view(numpy.uint8), strict=True):
                hashed.update(cells)
        yield from (name + hashed.digest() for hashed in hashes)


def _runs(frame: Any) -> Iterator[Any]:
    """Yield the frame's columns for storing, with neighbours of one numpy dtype as one array."""
    dtypes = frame.dtypes.tolist()
    has_rows = len(frame) > 0
    # `dtype.str` is slow, so compute it once for each distinct dtype.
    distinct = {id(dtype): dtype for dtype in dtypes} if has_rows else {}
    names = {key: dtype.str for key, dtype in distinct.items() if _is_plain(dtype)}
    kinds = [names.get(id(dtype), at) for at, dtype in enumerate(dtypes)]
    for _, run in groupby(range(len(kinds)), kinds.__getitem__):
        first, *others = run
        if others:
            yield _Columns(frame, first, others[-1] + 1)
        else:
            yield _column_at(frame, first)


def _column_at(frame: Any, at: int) -> Any:
    """Return a column's underlying array without making a Series, which is ten times slower."""
    array = frame._get_column_array(at)
    return _column(numpy.asarray(array).view() if isinstance(array.dtype, numpy.dtype) else array)


def _is_plain(dtype: Any) -> bool:
    return isinstance(dtype, numpy.dtype) and dtype.kind in _PLAIN and not dtype.metadata


def _of_frame(kind: Any, notes: Any, rows: Any, labels: Any, *runs: Any) -> Any:
    index = _axis(rows)
    columns = _axis(labels)
    blocks = [*map(_block, runs)]
    starts = [*accumulate([math.prod(block.shape[1:]) for block in blocks], initial=0)]
    if starts[-1] != len(columns) or any(len(block) != len(index) for block in blocks):
        raise ValueError("the columns of a frame do not fit its labels")
    if _from_blocks is None:
        frame = _joined([*map(_as_frame, blocks)], len(columns)) if blocks else kind(index=index)
        frame.index = index
        frame.columns = columns
    else:
        places = map(numpy.arange, starts, starts[1:])
        frame = _from_blocks([*zip(map(_by_column, blocks), places, strict=True)], index, columns)
    return _with_notes(frame, *exactly(tuple, notes))


def _block(run: Any) -> Any:
    """Decode one stored piece of a frame: a single column, or a 2-D array of adjacent columns."""
    if type(run) is not memoryview:
        return _column(run)
    block = read_npy(run)
    if block.ndim != 2 or not block.size or not _is_plain(block.dtype):
        raise ValueError("these are not columns of a frame")
    return block


def _by_column(block: Any) -> Any:
    if type(block) is not numpy.ndarray:
        return block
    return block.T if block.ndim == 2 else block[None]


def _as_frame(block: Any) -> Any:
    if block.ndim == 2:
        return pandas.DataFrame(block, copy=False)
    return pandas.Series(block, dtype=block.dtype, copy=False).to_frame()


def _joined(pieces: list[Any], width: int) -> Any:
    """Join frames side by side in pandas 2, avoiding the copy of `concat` for long columns."""
    if len(pieces) == 1:
        return pieces[0]
    if len(pieces[0]) >= SHORT_ROWS and width < MAX_BLOCKS:
        columns = (column for piece in pieces for _, column in piece.items())
        return pandas.DataFrame(dict(enumerate(columns)), copy=False)
    return pandas.concat(pieces, axis=1, ignore_index=True)


def _series_components(series: Any) -> list[Any]:
    return [_notes(series), _axis_component(series.index), _name(series.name), _values(series)]


def _of_series(kind: Any, notes: Any, rows: Any, name: Any, values: Any) -> Any:
    series = kind(_column(values), dtype=values.dtype, name=_name(name), copy=False)
    series.index = _axis(rows)
    return _with_notes(series, *exactly(tuple, notes))


def _notes(item: Any) -> tuple[Any, ...]:
    """Return ``attrs`` and the duplicate-labels flag; refuse attributes that would be lost."""
    check_no_added_attributes(item, partial(_is_own, item), "put it in .attrs")
    if not item.flags.allows_duplicate_labels:
        _check_unique(item.axes)
    return (item.attrs, item.flags.allows_duplicate_labels)


def _is_own(item: Any, attribute: str) -> bool:
    """Return whether pandas itself, and not the application, has set this attribute.

    For some names the value decides, because applications also use names that pandas reserves.
    """
    held = vars(item)[attribute]
    is_series = isinstance(item, pandas.Series)
    match attribute:
        case "_metadata":  # unpickling sets it; before pandas 2.1, that of a series had "name"
            usual = list(type(item)._metadata)
            if is_series:
                usual.append("name")
            return type(held) is list and all(type(name) is str and name in usual for name in held)
        case "_cache":  # the values of properties
            return type(held) is dict and all(hasattr(type(item), str(name)) for name in held)
        case "_name":
            return is_series
        case "_typ":  # unpickling sets it
            return type(held) is str and held == type(item)._typ
    return attribute in _OWN_ATTRIBUTES


def _with_notes(item: Any, attrs: Any, allows_duplicates: Any) -> Any:
    item.attrs = exactly(dict, attrs)
    if not exactly(bool, allows_duplicates):
        _check_unique(item.axes)
        item.flags.allows_duplicate_labels = False
    return item


def _values(labelled: Any) -> Any:
    is_numpy = isinstance(labelled.dtype, numpy.dtype)
    return _column(labelled.to_numpy() if is_numpy else labelled.array)


def _column(values: Any) -> Any:
    return values if isinstance(values, ExtensionArray) else _vector(values, _PLAIN + "O")


def _vector(values: Any, kinds: str) -> Any:
    if exactly(numpy.ndarray, values).ndim != 1 or values.dtype.kind not in kinds:
        raise ValueError(f"a column has the dtype {values.dtype!s:.100}; convert it with astype()")
    return values


# --- indexes --------------------------------------------------------------------------------------


class _Zeros(Section):
    """Padding of one byte per label of a RangeIndex, which pandas may materialize on reading.

    The padding keeps the reader's memory use proportional to the stored size.
    """

    def __init__(self, count: int) -> None:
        self._count = count

    def buffers(self) -> Sequence[Buffer]:
        return [bytes(self._count)]


def _axis_component(index: Any) -> Any:
    """Return the stored form of an axis: a RangeIndex as (range, name), any other as it is.

    Unlike a RangeIndex that is stored alone, the range needs no padding to limit a reader's memory
    use: the data that it labels bounds its length.
    """
    return (_range(index), *_names(index)) if type(index) is pandas.RangeIndex else index


def _axis(component: Any) -> Any:
    if type(component) is not tuple:
        return _index(component)
    labels, name = component
    return pandas.RangeIndex(exactly(range, labels), name=_name(name))


def _range(index: Any) -> range:
    return range(index.start, index.stop, index.step)


def _of_range(kind: type, component: Any, zeros: Any) -> Any:
    index = _axis(exactly(tuple, component))
    if len(index) != len(exactly(memoryview, zeros)):
        raise ValueError("a range has too many labels for its size")
    return index


def _index(component: Any) -> Any:
    if not isinstance(component, pandas.Index):
        raise ValueError(f"expected an index, found {type(component).__name__}")
    return component


def _flat(component: Any) -> Any:
    if isinstance(_index(component), pandas.MultiIndex):
        raise ValueError("a MultiIndex serves as categories or as a level; use to_flat_index()")
    return component


def _labels(values: Any) -> Any:
    """Return an index's values, refusing nested and dictionary-encoded Arrow types.

    pandas turns labels into objects to compare them, which would expand those encodings.
    """
    kind = getattr(values.dtype, "pyarrow_dtype", None)
    if kind is not None and (kind.num_fields or hasattr(kind, "index_type")):
        raise ValueError(f"an index has the dtype {values.dtype!s:.100}; convert it with astype()")
    return values


def _name(name: Any) -> Any:
    """Return the name of an index or a series, after checking that pandas can safely hash it."""
    checked_keys([name])
    return name


def _names(index: Any) -> list[Any]:
    """Return an index's names for storing, refusing an index with attributes that would be lost."""
    check_no_added_attributes(index, partial(_is_own_to_index, index), "store it separately")
    return [*map(_name, index.names)]


def _is_own_to_index(index: Any, attribute: str) -> bool:
    """Return whether pandas itself, and not the application, has set this attribute of an index.

    pandas either sets an attribute on each new index, or later overrides a default of the class.
    """
    if not attribute.startswith("_"):
        return attribute == "sortorder" and isinstance(index, pandas.MultiIndex)
    return attribute in _INDEX_ATTRIBUTES or hasattr(type(index), attribute)


def _with_shared_nan(label: Any) -> Any:
    """Replace each NaN in a tuple label by the object `numpy.nan`.

    Tuples are equal only if their NaNs are the same object, and pandas mostly uses numpy's.
    """
    if type(label) is not tuple:
        return label
    return tuple([numpy.nan if type(item) is float and item != item else item for item in label])


def _of_index(kind: type, values: Any, name: Any) -> Any:
    labels = _labels(_column(values))
    if labels.dtype == object and tuple in set(map(type, labels)):
        labels = numpy.fromiter(map(_with_shared_nan, labels), object, len(labels))
    index = pandas.Index(
        labels, dtype=labels.dtype, name=_name(name), copy=False, tupleize_cols=False
    )
    return exactly(kind, index)


def _levels(levels: list[Any]) -> list[Any]:
    if len(levels) > MAX_LEVELS:
        raise ValueError(f"a MultiIndex has more than {MAX_LEVELS} levels")
    _check_unique(map(_flat, levels))
    return levels


def _check_unique(indexes: Iterable[Any]) -> None:
    """Raise ValueError if an index has duplicate labels, and cache the result for pandas.

    pandas's own check is unsafe for untrusted labels. Its hash table compares any two labels, even
    if their hashes differ, and labels can be chosen to collide. Its error also lists every label.
    """
    for index in indexes:
        if not _is_unique(index):
            raise ValueError("labels that must be unique are not")
        index._cache["is_unique"] = True  # where pandas remembers the answer


def _is_unique(index: Any) -> bool:
    if type(index) is pandas.RangeIndex:
        return True
    columns = _sort_keys(index)
    if columns is None:
        labels = _with_shared_nan(tuple(map(_with_shared_nan, index.tolist())))
        return len(set(checked_keys(labels))) == len(labels)
    if index.dtype.kind == "f" and index.isna().sum() > 1:  # pandas treats all NaNs as equal
        return False
    order = numpy.lexsort(columns)
    repeats = [column[order[1:]] == column[order[:-1]] for column in columns]
    return not numpy.logical_and.reduce(repeats).any()


def _sort_keys(index: Any) -> list[Any] | None:
    """Return numeric arrays that identify the labels; None if the index has no such form."""
    if isinstance(index, pandas.MultiIndex):
        return [*index.codes]
    if isinstance(index, pandas.CategoricalIndex):
        return [index.codes]
    if isinstance(index, pandas.DatetimeIndex | pandas.TimedeltaIndex | pandas.PeriodIndex):
        return [index.asi8]
    return [index.to_numpy()] if _is_plain(index.dtype) else None


def _multi_components(index: Any) -> list[Any]:
    levels = _levels([*index.levels])
    return [levels, _codes([*index.codes], levels), _names(index), index.sortorder]


def _codes(codes: list[Any], levels: list[Any]) -> list[Any]:
    """Return the codes of a MultiIndex, raising ValueError unless they fit its levels.

    pandas's own check would turn the codes of a level's NaN into -1. The missing group of
    ``groupby(dropna=False)`` has such codes, and would no longer align.
    """
    if len(codes) != len(levels) or len({len(_vector(column, "i")) for column in codes}) != 1:
        raise ValueError("the codes of a MultiIndex do not fit its levels")
    for column, level in zip(codes, levels, strict=True):
        if len(column) and not -1 <= column.min() <= column.max() < len(level):
            raise ValueError("a code of a MultiIndex has no label")
    return codes


def _is_sorted(codes: list[Any], depth: int) -> bool:
    """Return whether the rows of a MultiIndex are sorted by its first ``depth`` levels.

    Lookups trust ``sortorder``, and find wrong rows if it is untrue. That is no reason to refuse an
    index, because ``sortlevel`` can leave it untrue.
    """
    in_order: Any = True
    for column in reversed(codes[:depth]):
        in_order = (column[:-1] < column[1:]) | ((column[:-1] == column[1:]) & in_order)
    return 0 <= depth <= len(codes) and bool(numpy.all(in_order))


def _of_multi(kind: Any, levels: Any, codes: Any, names: Any, sortorder: Any) -> Any:
    _codes(exactly(list, codes), _levels(exactly(list, levels)))
    is_sorted = sortorder is not None and _is_sorted(codes, exactly(int, sortorder))
    return kind(
        levels,
        codes,
        sortorder=sortorder if is_sorted else None,
        names=[*map(_name, exactly(list, names))],
        verify_integrity=False,
    )


# --- times ----------------------------------------------------------------------------------------


def _times_components(index: Any) -> list[Any]:
    zone = getattr(index, "tz", None)
    moments = (index if zone is None else index.tz_convert(None)).to_numpy()
    try:  # a frequency's name omits holidays, and the labels may not fit it after a zone change
        freq = index.freq and _times(moments, zone, index.freqstr).freq
    except ValueError:
        freq = None
    if freq != index.freq or calendar_of(freq) != calendar_of(index.freq):
        kind = WouldBeLost if calendar_of(index.freq) else TypeError  # a pickle keeps the others
        raise kind(f"the frequency {index.freq} would be lost; set the index's freq to None")
    return [moments, _zone_component(zone), index.freqstr, *_names(index)]


def _of_times(kind: type, moments: Any, zone: Any, freq: Any, name: Any) -> Any:
    index = _times(_vector(moments, "mM"), _zone(zone), freq)
    index.name = _name(name)
    return exactly(kind, index)


def _times(moments: Any, zone: tzinfo | None, freq: Any) -> Any:
    utc = pandas.Index(moments, copy=False)
    index = _in_zone(utc, zone)
    if freq is not None:
        offset = to_offset(_freq(freq))
        if not (_fits(utc, offset) or (zone and _fits(index.tz_localize(None), offset))):
            raise ValueError(f"the labels do not fit the frequency {freq}")
        # The setter of `freq` would put the labels into a hash table, where they can be chosen to
        # collide. pandas 3.1 has moved the frequency from the array to the index.
        (index if hasattr(index, "_freq") else index._data)._freq = offset
    return index


def _fits(labels: Any, offset: Any) -> bool:
    """Return whether these timezone-naive labels have the frequency ``offset``.

    pandas steps through a calendar in Python, so for months or business hours only the order and
    the two ends are checked. That is enough to bound the length of any range that pandas generates
    between two of the labels.
    """
    is_fixed = isinstance(offset, _FIXED_STEPS)
    if labels.hasnans or (labels.dtype.kind == "m" and not is_fixed):
        return False
    if len(labels) < 2:
        return True
    if is_fixed:
        return bool((labels[:-1] + offset).equals(labels[1:]))
    ascending = labels.asi8 if offset.n > 0 else labels.asi8[::-1]
    is_ordered = (ascending[:-1] < ascending[1:]).all()
    return bool(is_ordered) and _are_steps_apart(labels[0], labels[-1], len(labels) - 1, offset)


def _are_steps_apart(first: Any, last: Any, steps: int, offset: Any) -> bool:
    if first.unit == "ns":  # in nanoseconds, a span of more than 292 years overflows
        first = first.as_unit("us")
        last = last.as_unit("us")
    # Also compare one step past the end: in business hours, 17:00 equals the next day's 09:00.
    return bool(first + steps * offset == last or first + (steps + 1) * offset == last + offset)


def _freq(component: Any) -> Any:
    if len(exactly(str, component)) > MAX_FREQ_CHARS:
        raise ValueError(f"a frequency has more than {MAX_FREQ_CHARS} characters")
    if _LONG_SUFFIX.search(component):  # pandas keeps each suffix that it has parsed
        raise ValueError(f"{component} is not the name of a frequency")
    return component


def _in_zone(utc: Any, zone: tzinfo | None) -> Any:
    return utc if zone is None else utc.tz_localize("UTC").tz_convert(zone)


def _zone_component(zone: Any) -> Any:
    """Return the stored form of a time zone.

    A zone from pytz, which pandas 2 uses, is stored as its name, or as its fixed offset in minutes.
    """
    if not any(derives_from(type(zone), name) for name in _PYTZ):
        return zone
    component = zone.zone or zone.utcoffset(None) // timedelta(minutes=1)
    found = _zone(component)
    if type(found) is not type(zone) or (not zone.zone and repr(found) != repr(zone)):
        raise TypeError(f"pytz cannot look up the zone {zone!r}; convert it with tz_convert()")
    return component


def _zone(component: Any) -> Any:
    if type(component) is str:
        return import_module("pytz").timezone(checked_text(component))
    if type(component) is int:
        return import_module("pytz").FixedOffset(component)
    if component is not None and not isinstance(component, tzinfo):
        raise ValueError(f"expected a time zone, found {type(component).__name__}")
    return component


def _timestamp_components(moment: Any) -> list[Any]:
    components = [moment.asm8, _zone_component(moment.tz), moment.fold]
    if moment.tz is not None and type(moment.tz) is not timezone:
        found = _of_timestamp(type(moment), *components)
        if found.isoformat() != moment.isoformat():
            raise TypeError(f"{moment} does not exist in {moment.tz}; make it with tz_localize()")
    return components


def _of_timestamp(kind: Any, utc: Any, zone: Any, fold: Any) -> Any:
    moment = _in_zone(kind(exactly(numpy.datetime64, utc)), _zone(zone))
    return moment if moment.fold == exactly(int, fold) else moment.replace(fold=fold)


def _of_periods(kind: Any, ordinals: Any, dtype: Any) -> Any:
    if len(pandas.PeriodDtype._cache_dtypes) >= MAX_PERIOD_DTYPES:
        pandas.PeriodDtype.reset_cache()
    return kind(_vector(ordinals, "i"), dtype=pandas.PeriodDtype(_freq(dtype)))


# --- other arrays ---------------------------------------------------------------------------------


def _categories(component: Any) -> Any:
    _check_unique([_flat(component)])
    return component


def _of_categorical(kind: Any, codes: Any, categories: Any, is_ordered: Any) -> Any:
    dtype = pandas.CategoricalDtype(_categories(categories), exactly(bool, is_ordered))
    return kind.from_codes(_vector(codes, "i"), dtype=dtype)


def _masked_components(array: Any) -> list[Any]:
    dtype = array.dtype.numpy_dtype
    return [array.to_numpy(dtype, na_value=dtype.type(0)), array.isna()]


@cache
def _text_dtype(storage: str, has_na: bool) -> Any:
    missing = {} if has_na else {"na_value": numpy.nan}
    return pandas.StringDtype(storage, **missing)


def _has_na(array: Any) -> bool:
    return array.dtype.na_value is pandas.NA


def _of_texts(kind: type, texts: Any, has_na: Any) -> Any:
    if not all(issubclass(found, str | None) for found in set(map(type, _vector(texts, "O")))):
        raise ValueError("a column of text holds something else")
    return pandas.array(texts, _text_dtype("python", exactly(bool, has_na)))


def _of_arrow_texts(kind: type, column: Any, has_na: Any) -> Any:
    if str(_arrow(column).type) not in ("string", "large_string"):
        raise ValueError("a column of text holds something else")
    return _text_dtype("pyarrow", exactly(bool, has_na)).__from_arrow__(column)


def _arrow_component(array: Any) -> Any:
    return array.__arrow_array__().slice(0)  # without the name that it had in an Arrow table


def _arrow(component: Any) -> Any:
    if type(component) is not class_named("pyarrow:ChunkedArray"):
        raise ValueError(f"expected an Arrow column, found {type(component).__name__}")
    return component


def _of_intervals(kind: Any, left: Any, right: Any, closed: Any) -> Any:
    if not all(_index(ends).dtype.kind in "iufmM" for ends in (left, right)):
        raise ValueError("the ends of intervals are neither numbers nor times")
    return kind.from_arrays(left, right, exactly(str, closed))


def _refusing_notes(shape: Shape) -> Shape:
    """Wrap the codec of a pandas array or scalar to refuse objects with user-added attributes.

    Such attributes would be lost in storage. Only public names count.

    pandas itself sets only private attributes, which vary with its version and the object's
    history.
    """

    def checked(split: Callable[[Any], Collection[Any]], item: Any) -> Collection[Any]:
        if getattr(item, "__dict__", None):
            check_no_added_attributes(item, lambda name: name[:1] == "_", "store it separately")
        return split(item)

    return Shape(
        partial(checked, shape.components), shape.make, shape.key and partial(checked, shape.key)
    )


_TABLES_AND_INDEXES: dict[type, Shape] = {
    pandas.DataFrame: Shape(_frame_components, _of_frame, _frame_key),
    pandas.Series: Shape(_series_components, _of_series),
    **dict.fromkeys(
        (pandas.Index, pandas.CategoricalIndex, pandas.PeriodIndex, pandas.IntervalIndex),
        Shape(lambda index: [_labels(_values(index)), *_names(index)], _of_index),
    ),
    **dict.fromkeys(
        (pandas.DatetimeIndex, pandas.TimedeltaIndex), Shape(_times_components, _of_times)
    ),
    pandas.RangeIndex: Shape(
        lambda index: [_axis_component(index), _Zeros(len(index))], _of_range, _axis_component
    ),
    pandas.MultiIndex: Shape(
        _multi_components,
        _of_multi,
        lambda index: [[*index.levels], [*index.codes], _names(index), index.sortorder],
    ),
}
_ARRAYS_AND_SCALARS: dict[type, Shape] = {
    pandas.Categorical: Shape(
        lambda array: [array.codes, _categories(array.categories), bool(array.ordered)],
        _of_categorical,
        lambda array: [array.codes, array.categories, bool(array.ordered)],
    ),
    **dict.fromkeys(
        (arrays.IntegerArray, arrays.FloatingArray, arrays.BooleanArray),
        Shape(
            _masked_components,
            lambda kind, values, mask: kind(_vector(values, "biuf"), _vector(mask, "b")),
        ),
    ),
    **dict.fromkeys(
        (arrays.DatetimeArray, arrays.TimedeltaArray),
        Shape(
            lambda array: [pandas.Index(array, copy=False)],
            lambda kind, index: exactly(kind, _flat(index)._data),  # ``array`` may be read-only
        ),
    ),
    arrays.PeriodArray: Shape(lambda array: [array.asi8, str(array.dtype)], _of_periods),
    arrays.IntervalArray: Shape(
        lambda array: [array.left, array.right, array.closed], _of_intervals
    ),
    arrays.StringArray: Shape(
        lambda array: [array.to_numpy(object, na_value=None), _has_na(array)],
        _of_texts,
        lambda array: [array._ndarray, _has_na(array)],
    ),
    arrays.ArrowStringArray: Shape(
        lambda array: [_arrow_component(array), _has_na(array)], _of_arrow_texts
    ),
    arrays.ArrowExtensionArray: Shape(
        lambda array: [_arrow_component(array)], lambda kind, column: kind(_arrow(column))
    ),
    pandas.Timestamp: Shape(_timestamp_components, _of_timestamp),
    pandas.Timedelta: Shape(
        lambda span: [span.asm8], lambda kind, span: kind(exactly(numpy.timedelta64, span))
    ),
    pandas.Period: Shape(
        lambda period: [period.ordinal, period.freqstr],
        lambda kind, ordinal, freq: kind(ordinal=exactly(int, ordinal), freq=_freq(freq)),
    ),
    pandas.Interval: Shape(
        lambda interval: [interval.left, interval.right, interval.closed],
        lambda kind, left, right, closed: kind(left, right, exactly(str, closed)),
    ),
    type(pandas.NA): Shape(lambda missing: [], lambda kind: pandas.NA),
    type(pandas.NaT): Shape(lambda missing: [], lambda kind: pandas.NaT),
}
SHAPES: Final = _TABLES_AND_INDEXES | {
    kind: _refusing_notes(shape) for kind, shape in _ARRAYS_AND_SCALARS.items()
}
