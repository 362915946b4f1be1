"""Arrow's tables, batches and arrays as IPC streams. The metadata of a schema is kept, not used."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from struct import calcsize
from typing import Any, Final, Literal

import pyarrow
import pyarrow.compute
from pyarrow import types

from tiercluster.values.allowed import require_type
from tiercluster.values.digests import digest, remembered
from tiercluster.values.sections import Buffer, Section
from tiercluster.values.shapes import Shape

from .ipc import padding_needed

try:
    import numpy
except ImportError:  # pyarrow works without it
    numpy = None

LONG_ROWS = 10_000  # from this chunk length on, `_validate` tries its ASCII shortcut
MAX_ASCII_BYTES = 256  # for each row; more would be long strings, or the rest of a sliced array

_WRITE = pyarrow.ipc.IpcWriteOptions(use_threads=False)  # else the environment picks the version
_READ = pyarrow.ipc.IpcReadOptions(use_threads=False)
_OFFSETS: dict[str, Literal["i", "q"]] = {
    "string": "i",
    "binary": "i",
    "large_string": "q",
    "large_binary": "q",
}


class Stream(Section):
    """Stores an Arrow table in the IPC stream format, outside the value's CBOR."""

    def __init__(self, table: Any) -> None:
        self._table = table

    def buffers(self) -> Sequence[Buffer]:
        _validate(self._table)  # run the reader's checks
        stream = _written(self._table)
        return [*stream, bytes(padding_needed(stream))]


def read_stream(section: Any) -> Any:
    """Decode and validate an Arrow IPC section into a table, without copying it.

    Each column must have a chunk. Otherwise Arrow, pandas or polars would build an array from the
    type alone, and no stored bytes would limit its size.
    """
    if padding_needed([require_type(memoryview, section)]):
        raise ValueError("an Arrow stream has too many cells for its size")
    table = pyarrow.ipc.open_stream(pyarrow.BufferReader(section), options=_READ).read_all()
    if not all(column.num_chunks for column in table.columns):
        raise ValueError("an Arrow stream has no batch")
    _validate(table)  # or an offset may point anywhere in this process
    columns = table.columns
    safe = [*map(_safe_column, columns)]
    return table if _are_same(safe, columns) else table.from_arrays(safe, schema=table.schema)


def _validate(table: Any) -> None:
    """Validate the table like ``validate(full=True)``, but faster for long ASCII columns.

    Arrow checks the UTF-8 of each string separately. Checking all bytes at once is several times
    quicker.
    """
    table.validate()
    for column in table.columns:
        is_long_text = _is_text(column.type) and len(column) >= LONG_ROWS * column.num_chunks
        if not (is_long_text and all(map(_is_valid_ascii, column.chunks))):
            column.validate(full=True)


def _is_text(kind: Any) -> bool:
    return bool(types.is_string(kind) or types.is_large_string(kind))


def _is_valid_ascii(text: Any) -> bool:
    """Return True if a string array is valid and all ASCII; False if Arrow must check it.

    The sizes of the buffers must have been validated already.
    """
    (present, offsets, data) = text.buffers()
    rows = len(text)
    if numpy is None or not data or len(data) > MAX_ASCII_BYTES * rows:
        return False
    form = _OFFSETS[str(text.type)]
    ends = numpy.frombuffer(offsets, form, rows + 1, text.offset * calcsize(form))
    if ends[0] < 0 or ends[-1] > len(data) or (ends[1:] < ends[:-1]).any():
        return False
    nulls = 0
    if present is not None:
        bits = pyarrow.Array.from_buffers(pyarrow.bool_(), rows, [None, present], 0, text.offset)
        nulls = bits.false_count
    return bool(nulls == text.null_count and numpy.frombuffer(data, "B").max() < 128)


# --- beneath the nulls ----------------------------------------------------------------------------
#
# Arrow allows any bytes beneath a null, and its own functions leave some there, so they are no
# reason to refuse a table. But it follows the indices beneath nulls to merge dictionaries, and
# polars takes the text beneath them for UTF-8. So those are replaced if they are not valid.


def _safe_column(column: Any) -> Any:
    kind = column.type
    if not (kind.num_fields or types.is_dictionary(kind) or (_is_text(kind) and column.null_count)):
        return column
    chunks = column.chunks
    safe = [*map(_safe_array, chunks)]
    return column if _are_same(safe, chunks) else pyarrow.chunked_array(safe, kind)


def _safe_array(array: Any) -> Any:
    """Replace invalid text and dictionary indices beneath the array's nulls, at any depth.

    Return the same object if nothing had to be replaced. The array must have no offset, which holds
    for arrays from a stream.
    """
    kind = array.type
    if _is_text(kind):
        return _blanked(array, "") if array.null_count and not _is_all_utf8(array) else array
    if types.is_dictionary(kind):
        components = array.indices, array.dictionary
        safe = [_safe_indices(*components), _safe_array(components[1])]
        rebuild = partial(pyarrow.DictionaryArray.from_arrays, ordered=kind.ordered, safe=False)
        return array if _are_same(safe, components) else rebuild(*safe)
    if not kind.num_fields:
        return array
    is_struct = types.is_struct(kind)
    children = [*map(array.field, range(kind.num_fields))] if is_struct else [array.values]
    if _are_same(safe := [*map(_safe_array, children)], children):
        return array
    own = array.buffers()[: kind.num_buffers]
    return pyarrow.Array.from_buffers(kind, len(array), own, children=safe)


def _safe_indices(indices: Any, dictionary: Any) -> Any:
    """Return the dictionary indices, zeroing those beneath nulls if any is out of range.

    -1 is kept, which saves a copy: Arrow tolerates it, because pandas's categoricals use it.
    """
    if not indices.null_count:
        return indices
    least, most = pyarrow.compute.min_max(_without_nulls(indices)).as_py().values()
    return indices if least >= -1 and most < len(dictionary) else _blanked(indices, 0)


def _is_all_utf8(text: Any) -> bool:
    bare = _without_nulls(text)
    try:
        if len(bare) < LONG_ROWS or not _is_valid_ascii(bare):
            bare.validate(full=True)
    except pyarrow.ArrowInvalid:
        return False
    return True


def _without_nulls(flat: Any) -> Any:
    return pyarrow.Array.from_buffers(flat.type, len(flat), [None, *flat.buffers()[1:]], 0)


def _blanked(flat: Any, blank: str | int) -> Any:
    cells = flat.fill_null(blank).buffers()[1:]
    return pyarrow.Array.from_buffers(flat.type, len(flat), [flat.buffers()[0], *cells])


def _are_same(arrays: Iterable[Any], others: Iterable[Any]) -> bool:
    return all(map(operator.is_, arrays, others))


# --- writing --------------------------------------------------------------------------------------


class _Sink:
    """A file-like object that collects the buffers which Arrow writes, without copying them."""

    closed = False

    def __init__(self) -> None:
        self.buffers: list[Buffer] = []

    def write(self, data: Any) -> None:
        self.buffers.append(_view(data))


def _written(table: Any) -> list[Buffer]:
    batches = table.to_batches() if table.num_rows else [_as_batch(table)]
    batches = [*map(_rebased, batches)]
    kinds = [*_in_dictionaries(table.schema.types)]
    if len(batches) == 1 or not any(map(types.is_floating, kinds)):
        return _stream(table.schema, batches)
    # A writer leaves out a dictionary that equals the one before it, and to Arrow -0.0 equals 0.0.
    # So the batches get another writer wherever the bytes of their dictionaries change.
    runs = groupby(batches, lambda batch: digest(_stream(table.schema, [batch.slice(0, 0)])))
    streams = [_stream(table.schema, run) for _, run in runs]
    *head, end = _stream(table.schema, [])
    return [*head, *(buffer for stream in streams for buffer in stream[len(head) : -1]), end]


def _rebased(batch: Any) -> Any:
    """Return the batch with offsets that start at 0, which those of a polars slice do not.

    The writer of pyarrow 18 would drop the items before the first offset, but keep the offsets.
    """
    if not any(map(_starts_late, batch.columns)):
        return batch
    columns = [
        pyarrow.concat_arrays([column]) if _starts_late(column) else column
        for column in batch.columns
    ]
    if any(map(_starts_late, columns)):
        raise TypeError("a dictionary has offsets that do not start at 0; call dictionary_decode()")
    return pyarrow.RecordBatch.from_arrays(columns, schema=batch.schema)


def _starts_late(array: Any) -> bool:
    kind = array.type
    if types.is_dictionary(kind):
        return _starts_late(array.dictionary)
    if types.is_struct(kind) or types.is_union(kind):
        return any(_starts_late(array.field(at)) for at in range(kind.num_fields))
    is_short_list = types.is_list(kind) or types.is_map(kind)
    form = "i" if is_short_list else "q" if types.is_large_list(kind) else _OFFSETS.get(str(kind))
    if form and any(_view(array.buffers()[1])[: calcsize(form)]):
        return True
    return hasattr(array, "values") and _starts_late(array.values)


def _stream(schema: Any, batches: Iterable[Any]) -> list[Buffer]:
    sink = _Sink()
    with pyarrow.ipc.new_stream(sink, schema, options=_WRITE) as writer:
        for batch in batches:
            writer.write_batch(batch)
    return sink.buffers


def _in_dictionaries(kinds: Iterable[Any], is_within: bool = False) -> Iterator[Any]:
    """Yield all types that occur within the values of dictionary types.

    Raises:
        TypeError: A dictionary's values are directly another dictionary, which IPC cannot express.
    """
    for kind in kinds:
        if is_within:
            yield kind
        if isinstance(kind, pyarrow.BaseExtensionType):
            yield from _in_dictionaries([kind.storage_type], is_within)
        elif not types.is_dictionary(kind):
            inner = [kind.field(at).type for at in range(kind.num_fields)]
            yield from _in_dictionaries(inner, is_within)
        elif types.is_dictionary(kind.value_type):
            raise TypeError("nested dictionaries are not supported; call dictionary_decode()")
        else:
            yield from _in_dictionaries([kind.value_type], is_within=True)


def _view(buffer: Any) -> memoryview:
    return memoryview(buffer or b"").cast("B")


def _as_batch(table: Any) -> Any:
    """Convert a table with one batch, or no rows, to a record batch, keeping its dictionaries."""
    if table.num_rows:
        (batch,) = table.to_batches()
        return batch
    if not all(column.num_chunks for column in table.columns):  # only in the writer
        padding_needed(_stream(table.schema, []))  # checks the types: `nulls` crashes on a union
    arrays = [
        column.chunk(0) if column.num_chunks else pyarrow.nulls(0, column.type)
        for column in table.columns
    ]
    return pyarrow.RecordBatch.from_arrays(arrays, schema=table.schema)


def _as_table(column: Any) -> Any:
    return pyarrow.Table.from_arrays([column], schema=pyarrow.schema([("values", column.type)]))


# --- content --------------------------------------------------------------------------------------


def _table_key(table: Any) -> list[Any]:
    return [table.schema.serialize().to_pybytes(), table.num_rows, *map(_column_key, table.columns)]


def _column_key(column: Any) -> bytes:
    compute = partial(column_digest, column)
    try:
        return remembered(partial(memory, column), compute, column.get_total_buffer_size())
    except TypeError:  # some dictionaries cannot be written
        return compute()


def column_digest(column: Any) -> bytes:
    """Hash the cells of a chunked array, without its type."""
    return digest([repr(_content(column.type, column.chunks)).encode()])


def memory(column: Any) -> list[Buffer]:
    """Return a column's buffers, whose quick checksum tells whether it was hashed before.

    Raise TypeError for a dictionary column that Arrow's IPC format cannot express.
    """
    return [b"arrow", *_written(_as_table(column))]


def _content(kind: Any, chunks: Sequence[Any]) -> object:
    """Return hashes of a column's cells that ignore slicing, chunking and bytes beneath nulls."""
    if types.is_dictionary(kind):
        indices = _content(kind.index_type, [chunk.indices for chunk in chunks])
        runs = groupby(chunks, lambda chunk: _content(kind.value_type, [chunk.dictionary]))
        return [indices, [(dictionary, sum(map(len, run))) for dictionary, run in runs]]
    # Here equal columns may get different hashes, but different columns never the same.
    if not _has_cells(kind):
        return digest(_written(_as_table(pyarrow.chunked_array(chunks, kind))))
    chunks = [chunk for chunk in chunks if len(chunk)]
    present = [chunk.drop_null() if chunk.null_count else chunk for chunk in chunks]
    return [_numbers(chunk.is_valid() for chunk in chunks), _cells(kind, [*filter(len, present)])]


def _has_cells(kind: Any) -> bool:
    is_fixed = types.is_primitive(kind) or types.is_decimal(kind)
    return is_fixed or types.is_struct(kind) or _is_list(kind) or str(kind) in _OFFSETS


def _is_list(kind: Any) -> bool:
    return bool(types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind))


def _cells(kind: Any, chunks: Sequence[Any]) -> object:
    if types.is_struct(kind):
        fields = enumerate(kind)
        return [_content(field.type, [chunk.field(at) for chunk in chunks]) for at, field in fields]
    if _is_list(kind):
        items = _content(kind.value_type, [chunk.flatten() for chunk in chunks])
        return [_numbers(chunk.value_lengths() for chunk in chunks), items]
    if str(kind) in _OFFSETS:
        lengths = (pyarrow.compute.binary_length(chunk) for chunk in chunks)
        return [_numbers(lengths), digest(map(_characters, chunks))]
    return _numbers(chunks)


def _numbers(chunks: Iterable[Any]) -> bytes:
    whole = (
        chunk.cast(pyarrow.uint8()) if types.is_boolean(chunk.type) else chunk for chunk in chunks
    )
    return digest(_window(chunk, chunk.type.bit_width // 8, len(chunk)) for chunk in whole)


def _characters(chunk: Any) -> memoryview:
    form = _OFFSETS[str(chunk.type)]
    offsets = _window(chunk, calcsize(form), len(chunk) + 1).cast(form)
    return _view(chunk.buffers()[2])[offsets[0] : offsets[-1]]


def _window(chunk: Any, item_bytes: int, count: int) -> memoryview:
    return _view(chunk.buffers()[1])[chunk.offset * item_bytes :][: count * item_bytes]


# --- shapes ---------------------------------------------------------------------------------------


def _column_components(column: Any) -> list[Any]:
    """Return what to store for an Arrow column: its data, and its name in its table, if any.

    The name is kept because `to_pandas` uses it.
    """
    return [Stream(_as_table(column)), *([] if column._name is None else [column._name])]


def _named_column_key(column: Any) -> list[Any]:
    return [column._name, *_table_key(_as_table(column))]


def _of_column(kind: type, section: Any, name: Any = None) -> Any:
    table = read_stream(section)
    (column,) = table.columns
    if name is None:
        return pyarrow.chunked_array(column.chunks, column.type)
    return table.rename_columns([require_type(str, name)]).column(0)


def _of_array(kind: type, section: Any, name: Any = None) -> Any:
    (array,) = _of_column(kind, section).chunks
    if name is not None:
        array = pyarrow.RecordBatch.from_arrays([array], [require_type(str, name)]).column(0)
    return require_type(kind, array)


_ARRAYS = [
    kind
    for kind in vars(pyarrow.lib).values()
    if isinstance(kind, type) and issubclass(kind, pyarrow.Array)
]
SHAPES: Final[dict[type, Shape]] = {
    pyarrow.Table: Shape(
        lambda table: [Stream(table)], lambda kind, section: read_stream(section), _table_key
    ),
    pyarrow.RecordBatch: Shape(
        lambda batch: [Stream(pyarrow.Table.from_batches([batch]))],
        lambda kind, section: _as_batch(read_stream(section)),
        lambda batch: _table_key(pyarrow.Table.from_batches([batch])),
    ),
    pyarrow.ChunkedArray: Shape(_column_components, _of_column, _named_column_key),
    **dict.fromkeys(_ARRAYS, Shape(_column_components, _of_array, _named_column_key)),
}
