"""Serialization and hashing of Arrow's tables, batches and arrays, using Arrow's IPC stream format.

The metadata of a schema is stored and returned, but never acted on.
"""

from __future__ import annotations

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

from .arrow_maps import map_names_in, maps_in, with_map_names
from .ipc import validate_and_measure_padding

try:
    import numpy
except ImportError:  # pyarrow works without it
    numpy = None

# Text is first checked for being ASCII if its chunks have at least this many rows.
MIN_ROWS_FOR_ASCII_CHECK: Final = 10_000
# More than this would be long strings, or the unused remainder of a sliced array.
MAX_ASCII_BYTES_PER_ROW: Final = 256

# Without explicit options, environment variables could choose another version of the format.
_WRITE_OPTIONS = pyarrow.ipc.IpcWriteOptions(use_threads=False)
_READ_OPTIONS = pyarrow.ipc.IpcReadOptions(use_threads=False)

_OffsetFormat = Literal["i", "q"]  # the `struct` codes for 32 and 64 bits
_OFFSET_FORMATS_OF_STRINGS: dict[str, _OffsetFormat] = {
    "string": "i",
    "binary": "i",
    "large_string": "q",
    "large_binary": "q",
}


class StreamSection(Section):
    """Stores an Arrow table in the IPC stream format, outside the value's CBOR."""

    def __init__(self, table: Any) -> None:
        self._table = table

    def buffers(self) -> Sequence[Buffer]:
        _validate_table(self._table)  # Refuse now what a reader would refuse.
        stream = _write_table(self._table)
        padding_bytes = validate_and_measure_padding(stream)
        return [*stream, bytes(padding_bytes)]


# --- Reading --------------------------------------------------------------------------------------


def read_stream(section: Any) -> Any:
    """Decode and validate an untrusted Arrow IPC stream, and return a table that shares its memory.

    Raises:
        ValueError: The stream is malformed, or unsafe to use.
    """
    missing_padding_bytes = validate_and_measure_padding([require_type(memoryview, section)])
    if missing_padding_bytes > 0:
        raise ValueError("an Arrow stream has too many cells for its size")

    reader = pyarrow.ipc.open_stream(pyarrow.BufferReader(section), options=_READ_OPTIONS)
    table = reader.read_all()
    columns = table.columns

    # For a column without chunks, Arrow, pandas or polars would build an array from the type alone,
    # and no stored bytes would limit its size.
    if any(column.num_chunks == 0 for column in columns):
        raise ValueError("an Arrow stream has no batch")

    _validate_table(table)  # Otherwise an offset could point anywhere in this process.

    # Validation skips the bytes under null cells, so those are checked and repaired separately.
    sanitized_columns = [_sanitize_column(column) for column in columns]
    if _are_same_objects(sanitized_columns, columns):
        return table
    return table.from_arrays(sanitized_columns, schema=table.schema)


def _validate_table(table: Any) -> None:
    """Validate the table like ``validate(full=True)``, but faster for long ASCII columns.

    Arrow checks the UTF-8 of each string separately. Checking all bytes at once is several times
    quicker.
    """
    table.validate()  # This checks only the sizes of the buffers.
    for column in table.columns:
        has_long_chunks = len(column) >= MIN_ROWS_FOR_ASCII_CHECK * column.num_chunks
        is_long_text = has_long_chunks and _is_text(column.type)
        if is_long_text and all(_is_valid_ascii(chunk) for chunk in column.chunks):
            continue
        column.validate(full=True)


def _is_text(arrow_type: Any) -> bool:
    return bool(types.is_string(arrow_type) or types.is_large_string(arrow_type))


def _is_valid_ascii(strings: Any) -> bool:
    """Return True if a quick check shows that an Arrow string array is valid and all ASCII.

    False only means that Arrow has to validate the array. The sizes of the array's buffers must
    have been validated already.
    """
    _, offsets_buffer, characters = strings.buffers()
    row_count = len(strings)
    if numpy is None or not characters or len(characters) > MAX_ASCII_BYTES_PER_ROW * row_count:
        return False

    # String number i consists of the characters from offsets[i] to offsets[i + 1].
    offset_format = _OFFSET_FORMATS_OF_STRINGS[str(strings.type)]
    skipped_bytes = strings.offset * calcsize(offset_format)
    offsets = numpy.frombuffer(offsets_buffer, offset_format, row_count + 1, offset=skipped_bytes)
    is_out_of_bounds = offsets[0] < 0 or offsets[-1] > len(characters)
    if is_out_of_bounds or (offsets[1:] < offsets[:-1]).any():
        return False

    if _count_nulls_in_bitmap(strings) != strings.null_count:
        return False
    return bool(numpy.frombuffer(characters, numpy.uint8).max() < 128)


def _count_nulls_in_bitmap(array: Any) -> int:
    """Count the nulls in an array's validity bitmap, instead of trusting its ``null_count``."""
    bitmap = array.buffers()[0]
    if bitmap is None:
        return 0
    is_valid = pyarrow.Array.from_buffers(
        pyarrow.bool_(), len(array), [None, bitmap], null_count=0, offset=array.offset
    )
    return int(is_valid.false_count)


# --- Invalid data under nulls ---------------------------------------------------------------------
#
# A null cell still occupies bytes in its array. Arrow allows any bytes there, and its own functions
# leave arbitrary ones, so they are no reason to refuse a table. But Arrow follows the indices under
# nulls when it merges dictionaries, and polars assumes that the text under nulls is UTF-8. So such
# data is replaced if it is invalid, which is called sanitizing here.


def _sanitize_column(column: Any) -> Any:
    """Replace any invalid data that is hidden under a column's nulls.

    A null cell still has bytes in the buffers, and Arrow's validation skips them. Return the same
    column if nothing had to be replaced.
    """
    arrow_type = column.type
    is_nested = arrow_type.num_fields > 0
    is_text_with_nulls = _is_text(arrow_type) and column.null_count > 0
    if not (is_nested or is_text_with_nulls or types.is_dictionary(arrow_type)):
        return column

    chunks = column.chunks
    sanitized_chunks = [_sanitize_array(chunk) for chunk in chunks]
    if _are_same_objects(sanitized_chunks, chunks):
        return column
    return pyarrow.chunked_array(sanitized_chunks, arrow_type)


def _sanitize_array(array: Any) -> Any:
    """Replace invalid text and dictionary indices under the array's nulls, at any depth.

    Return the same object if nothing had to be replaced. The array must not be a slice, which holds
    for arrays that were read from a stream.
    """
    if _is_text(array.type):
        return _sanitize_text(array)
    if types.is_dictionary(array.type):
        return _sanitize_dictionary_array(array)
    if array.type.num_fields > 0:
        return _sanitize_nested_array(array)
    return array


def _sanitize_text(strings: Any) -> Any:
    """Make sure that the bytes hidden under a string array's nulls are valid UTF-8.

    Arrow's validation skips those bytes. If any are invalid, return a copy that has empty strings
    under its nulls. Otherwise return the same array.
    """
    if strings.null_count == 0:
        return strings

    all_strings = _expose_data_under_nulls(strings)
    if len(all_strings) >= MIN_ROWS_FOR_ASCII_CHECK and _is_valid_ascii(all_strings):
        return strings

    try:
        all_strings.validate(full=True)
    except pyarrow.ArrowInvalid:
        return _overwrite_data_under_nulls(strings, "")
    return strings


def _sanitize_dictionary_array(array: Any) -> Any:
    """Replace invalid data under the nulls of a dictionary array's indices and of its values."""
    indices = array.indices
    dictionary = array.dictionary
    sanitized_indices = _sanitize_indices(indices, dictionary_length=len(dictionary))
    sanitized_dictionary = _sanitize_array(dictionary)
    if sanitized_indices is indices and sanitized_dictionary is dictionary:
        return array

    return pyarrow.DictionaryArray.from_arrays(
        sanitized_indices, sanitized_dictionary, ordered=array.type.ordered, safe=False
    )


def _sanitize_indices(indices: Any, dictionary_length: int) -> Any:
    """Set the dictionary indices under nulls to zero if any of them is out of range."""
    if indices.null_count == 0:
        return indices

    extremes = pyarrow.compute.min_max(_expose_data_under_nulls(indices)).as_py()
    # Arrow tolerates -1, because pandas's categoricals use it. Keeping it saves a copy.
    if extremes["min"] >= -1 and extremes["max"] < dictionary_length:
        return indices
    return _overwrite_data_under_nulls(indices, 0)


def _sanitize_nested_array(array: Any) -> Any:
    """Replace invalid data under the nulls in the fields of a struct or the items of a list."""
    arrow_type = array.type
    if types.is_struct(arrow_type):
        children = [array.field(position) for position in range(arrow_type.num_fields)]
    else:
        children = [array.values]

    sanitized_children = [_sanitize_array(child) for child in children]
    if _are_same_objects(sanitized_children, children):
        return array

    # ``buffers()`` lists the array's own buffers first, and then those of its children.
    parent_buffers = array.buffers()[: arrow_type.num_buffers]
    return pyarrow.Array.from_buffers(
        arrow_type, len(array), parent_buffers, children=sanitized_children
    )


def _expose_data_under_nulls(array: Any) -> Any:
    """Return a view of a flat array without its validity bitmap, so that no cell is null."""
    data_buffers = array.buffers()[1:]
    return pyarrow.Array.from_buffers(array.type, len(array), [None, *data_buffers], null_count=0)


def _overwrite_data_under_nulls(array: Any, filler: str | int) -> Any:
    """Return a copy of a flat array that has the same nulls, but ``filler`` stored under them."""
    validity_bitmap = array.buffers()[0]
    data_buffers = array.fill_null(filler).buffers()[1:]
    return pyarrow.Array.from_buffers(array.type, len(array), [validity_bitmap, *data_buffers])


def _are_same_objects(arrays: Iterable[Any], others: Iterable[Any]) -> bool:
    return all(array is other for array, other in zip(arrays, others, strict=True))


# --- Writing --------------------------------------------------------------------------------------


class _BufferCollector:
    """A file-like object that collects the buffers which Arrow writes, without copying them."""

    closed = False

    def __init__(self) -> None:
        self.buffers: list[Buffer] = []

    def write(self, data: Any) -> None:
        self.buffers.append(_as_byte_view(data))


def _write_table(table: Any) -> list[Buffer]:
    """Return the buffers of an IPC stream that holds the table, mostly without copying its data."""
    if table.num_rows > 0:
        batches = table.to_batches()
    else:  # Readers require a batch, but ``to_batches()`` may return none.
        batches = [_table_to_batch(table)]
    batches = [_rebase_offsets(batch) for batch in batches]

    # This raises TypeError for a dictionary of dictionaries, which a stream cannot express.
    dictionary_types = list(_types_inside_dictionaries(table.schema.types))

    # Between batches, Arrow's writer would confuse dictionaries that differ only in 0.0 and -0.0.
    has_float_dictionary = any(types.is_floating(arrow_type) for arrow_type in dictionary_types)
    if has_float_dictionary and len(batches) != 1:
        return _write_batches_with_exact_dictionaries(table.schema, batches)
    return _write_batches(table.schema, batches)


def _write_batches(schema: Any, batches: Iterable[Any]) -> list[Buffer]:
    collector = _BufferCollector()
    with pyarrow.ipc.new_stream(collector, schema, options=_WRITE_OPTIONS) as writer:
        for batch in batches:
            writer.write_batch(batch)
    return collector.buffers


def _write_batches_with_exact_dictionaries(schema: Any, batches: Iterable[Any]) -> list[Buffer]:
    """Write an IPC stream in which each batch keeps the exact bytes of its dictionaries.

    Arrow's writer omits a dictionary that equals the previous one, and it considers -0.0 equal to
    0.0. So we start a new writer wherever the bytes change, and join the writers' output.
    """

    def hash_dictionaries(batch: Any) -> bytes:
        only_dictionaries = batch.slice(0, 0)
        return digest(_write_batches(schema, [only_dictionaries]))

    # Every stream starts with the schema and ends with a marker, which the result needs only once.
    *schema_buffers, end_marker = _write_batches(schema, [])

    buffers = list(schema_buffers)
    for _, similar_batches in groupby(batches, key=hash_dictionaries):
        stream = _write_batches(schema, similar_batches)
        without_schema_and_marker = stream[len(schema_buffers) : -1]
        buffers += without_schema_and_marker
    buffers.append(end_marker)
    return buffers


def _rebase_offsets(batch: Any) -> Any:
    """Return an equal batch in which the offsets of all strings and lists start at 0.

    When polars slices a column, the offsets of the result start above 0. pyarrow 18 corrupts such
    a column when writing it: it drops the items before the first offset, but keeps the offsets.
    """
    if not any(_has_nonzero_first_offset(column) for column in batch.columns):
        return batch

    columns = [_with_offsets_from_zero(column) for column in batch.columns]
    return pyarrow.RecordBatch.from_arrays(columns, schema=batch.schema)


def _with_offsets_from_zero(array: Any) -> Any:
    """Return the array if its offsets start at 0, and otherwise a copy whose offsets do."""
    if not _has_nonzero_first_offset(array):
        return array

    compact_copy = pyarrow.concat_arrays([array])

    # Concatenating does not copy a dictionary, so it cannot repair the offsets inside one.
    if _has_nonzero_first_offset(compact_copy):
        raise TypeError(
            "the dictionary of an Arrow array has offsets that do not start at 0, which is not "
            "supported; call dictionary_decode() on the array"
        )
    return compact_copy


def _has_nonzero_first_offset(array: Any) -> bool:
    """Return whether the offsets of this array, or of any array nested in it, start above 0."""
    offset_format = _offset_format(array.type)
    if offset_format is not None:  # Only strings and lists have offsets of their own.
        offsets_buffer = array.buffers()[1]  # Buffer 0 is the bitmap of the nulls.
        first_offset_bytes = _as_byte_view(offsets_buffer)[: calcsize(offset_format)]
        if any(byte != 0 for byte in first_offset_bytes):
            return True

    return any(_has_nonzero_first_offset(child) for child in _child_arrays(array))


def _child_arrays(array: Any) -> list[Any]:
    """Return the arrays directly inside an array: its dictionary, its fields or its list items."""
    arrow_type = array.type
    if types.is_dictionary(arrow_type):
        return [array.dictionary]
    if types.is_struct(arrow_type) or types.is_union(arrow_type):
        return [array.field(position) for position in range(arrow_type.num_fields)]
    if hasattr(array, "values"):  # any kind of list
        return [array.values]
    return []


def _offset_format(arrow_type: Any) -> _OffsetFormat | None:
    """Return the `struct` code of this type's offsets, or None if it has no offsets."""
    if types.is_list(arrow_type) or types.is_map(arrow_type):
        return "i"
    if types.is_large_list(arrow_type):
        return "q"
    return _OFFSET_FORMATS_OF_STRINGS.get(str(arrow_type))


def _types_inside_dictionaries(
    arrow_types: Iterable[Any], *, in_dictionary: bool = False
) -> Iterator[Any]:
    """Search Arrow types recursively, and yield each type that occurs in a dictionary's values.

    For example, ``dictionary<values=list<float>>`` yields ``list<float>`` and ``float``.

    Raises:
        TypeError: A dictionary's values are directly another dictionary, which IPC cannot express.
    """
    for arrow_type in arrow_types:
        if in_dictionary:
            yield arrow_type

        if types.is_dictionary(arrow_type):
            if types.is_dictionary(arrow_type.value_type):
                raise TypeError(
                    "nested dictionary-encoded Arrow arrays are not supported; call "
                    "dictionary_decode() on the array"
                )
            yield from _types_inside_dictionaries([arrow_type.value_type], in_dictionary=True)
        else:
            if isinstance(arrow_type, pyarrow.BaseExtensionType):
                children = [arrow_type.storage_type]
            else:
                positions = range(arrow_type.num_fields)
                children = [arrow_type.field(position).type for position in positions]
            yield from _types_inside_dictionaries(children, in_dictionary=in_dictionary)


def _as_byte_view(buffer: Any) -> memoryview:
    """Return a view of an Arrow buffer's bytes, which is empty if the buffer is None."""
    return memoryview(buffer or b"").cast("B")


def _table_to_batch(table: Any) -> Any:
    """Convert a table with one batch, or no rows, to a record batch, keeping its dictionaries."""
    if table.num_rows > 0:
        (batch,) = table.to_batches()
        return batch

    if any(column.num_chunks == 0 for column in table.columns):
        # Refuse unsupported types first, because `pyarrow.nulls` crashes on a union.
        validate_and_measure_padding(_write_batches(table.schema, []))

    empty_arrays = []
    for column in table.columns:
        if column.num_chunks > 0:
            empty_arrays.append(column.chunk(0))  # It may have a dictionary.
        else:
            empty_arrays.append(pyarrow.nulls(0, column.type))
    return pyarrow.RecordBatch.from_arrays(empty_arrays, schema=table.schema)


def _column_to_table(column: Any) -> Any:
    return pyarrow.Table.from_arrays([column], schema=pyarrow.schema([("values", column.type)]))


# --- Hashing --------------------------------------------------------------------------------------


def _table_key(table: Any) -> list[Any]:
    """Return the values that identify a table in a cache key."""
    schema = table.schema.serialize().to_pybytes()
    column_hashes = [_hash_column_cached(column) for column in table.columns]
    return [schema, table.num_rows, *column_hashes]


def _hash_column_cached(column: Any) -> bytes:
    """Hash a column's cells, reusing the result if the same bytes were hashed before."""
    try:
        return remembered(
            partial(raw_column_bytes, column),
            partial(hash_column, column),
            column.get_total_buffer_size(),
        )
    except TypeError:  # `raw_column_bytes` does not support every dictionary.
        return hash_column(column)


def hash_column(column: Any) -> bytes:
    """Hash the cells of a chunked array, without its type."""
    hashes = _hash_chunks(column.type, column.chunks)
    return digest([repr(hashes).encode()])


def raw_column_bytes(column: Any) -> list[Buffer]:
    """Return a column's buffers, whose quick checksum tells whether it was hashed before.

    Raise TypeError for a dictionary column that Arrow's IPC format cannot express.
    """
    return [b"arrow", *_write_table(_column_to_table(column))]


def _hash_chunks(arrow_type: Any, chunks: Sequence[Any]) -> object:
    """Return a hash, or nested lists of hashes, of the cells in a column's chunks.

    For the common types, the result does not depend on how the column is sliced or split into
    chunks, nor on the bytes under its nulls.
    """
    if types.is_dictionary(arrow_type):
        return _hash_dictionary_chunks(arrow_type, chunks)

    if not _can_hash_values(arrow_type):
        # Hash the serialized column instead. Equal columns may then get different hashes, which
        # only costs a cache miss.
        column = pyarrow.chunked_array(chunks, arrow_type)
        return digest(_write_table(_column_to_table(column)))

    # Hash the positions of the nulls, and separately the values of the other cells.
    chunks = [chunk for chunk in chunks if len(chunk) > 0]
    nulls_hash = _hash_fixed_width(chunk.is_valid() for chunk in chunks)

    value_chunks = [chunk.drop_null() if chunk.null_count else chunk for chunk in chunks]
    value_chunks = [chunk for chunk in value_chunks if len(chunk) > 0]
    return [nulls_hash, _hash_values(arrow_type, value_chunks)]


def _hash_dictionary_chunks(arrow_type: Any, chunks: Sequence[Any]) -> object:
    """Hash a dictionary-encoded column: its indices, and which dictionary applies to which rows."""

    def hash_dictionary(chunk: Any) -> object:
        return _hash_chunks(arrow_type.value_type, [chunk.dictionary])

    indices_hash = _hash_chunks(arrow_type.index_type, [chunk.indices for chunk in chunks])

    # Merge neighbours with equal dictionaries, so that splitting a chunk does not change the hash.
    dictionary_runs = []
    for dictionary_hash, run in groupby(chunks, key=hash_dictionary):
        row_count = sum(len(chunk) for chunk in run)
        dictionary_runs.append((dictionary_hash, row_count))
    return [indices_hash, dictionary_runs]


def _can_hash_values(arrow_type: Any) -> bool:
    """Return whether `_hash_values` supports this type."""
    return bool(
        types.is_primitive(arrow_type)
        or types.is_decimal(arrow_type)
        or types.is_struct(arrow_type)
        or _is_list(arrow_type)
        or _is_text_or_binary(arrow_type)
    )


def _is_list(arrow_type: Any) -> bool:
    return bool(
        types.is_list(arrow_type)
        or types.is_large_list(arrow_type)
        or types.is_fixed_size_list(arrow_type)
    )


def _is_text_or_binary(arrow_type: Any) -> bool:
    return str(arrow_type) in _OFFSET_FORMATS_OF_STRINGS


def _hash_values(arrow_type: Any, chunks: Sequence[Any]) -> object:
    """Return a hash, or nested lists of hashes, of the values in chunks that have no nulls."""
    if types.is_struct(arrow_type):
        field_hashes = []
        for position, field in enumerate(arrow_type):
            field_chunks = [chunk.field(position) for chunk in chunks]
            field_hashes.append(_hash_chunks(field.type, field_chunks))
        return field_hashes

    # Lists and strings are hashed as their lengths and their concatenated contents.
    if _is_list(arrow_type):
        lengths_hash = _hash_fixed_width(chunk.value_lengths() for chunk in chunks)
        items_hash = _hash_chunks(arrow_type.value_type, [chunk.flatten() for chunk in chunks])
        return [lengths_hash, items_hash]

    if _is_text_or_binary(arrow_type):
        lengths_hash = _hash_fixed_width(pyarrow.compute.binary_length(chunk) for chunk in chunks)
        characters_hash = digest(_string_bytes(chunk) for chunk in chunks)
        return [lengths_hash, characters_hash]

    return _hash_fixed_width(chunks)


def _hash_fixed_width(chunks: Iterable[Any]) -> bytes:
    """Hash chunks of numbers, booleans or other values of a fixed width, as if they were joined."""
    return digest(_fixed_width_bytes(chunk) for chunk in chunks)


def _fixed_width_bytes(array: Any) -> memoryview:
    """Return the bytes of an array of numbers, booleans or other values of a fixed width."""
    if types.is_boolean(array.type):
        # Booleans are packed as bits, so a slice may start in the middle of a byte.
        array = array.cast(pyarrow.uint8())
    return _slice_main_buffer(array, item_bytes=array.type.bit_width // 8, item_count=len(array))


def _string_bytes(strings: Any) -> memoryview:
    """Return the concatenated bytes of all the strings in an array, without copying them."""
    offset_format = _OFFSET_FORMATS_OF_STRINGS[str(strings.type)]
    offsets = _slice_main_buffer(
        strings, item_bytes=calcsize(offset_format), item_count=len(strings) + 1
    ).cast(offset_format)
    characters = _as_byte_view(strings.buffers()[2])
    return characters[offsets[0] : offsets[-1]]


def _slice_main_buffer(array: Any, *, item_bytes: int, item_count: int) -> memoryview:
    """Return the part of an array's values or offsets that it uses: a slice shares the rest."""
    start = array.offset * item_bytes
    end = start + item_count * item_bytes
    return _as_byte_view(array.buffers()[1])[start:end]


# --- Tables, columns and arrays -------------------------------------------------------------------


def _encode_table(table: Any) -> list[Any]:
    """Return what to store for a table: its data, and any names that Arrow's reader would drop."""
    map_names = map_names_in(table.schema)
    return [StreamSection(table)] if map_names is None else [StreamSection(table), map_names]


def _decode_table(cls: type, section: Any, map_names: Any = None) -> Any:
    table = read_stream(section)
    return table if map_names is None else with_map_names(table, map_names)


def _reduce(item: Any) -> Any:
    """Pickle data with maps in our own format, since Arrow's pickle changes the type of a map."""
    cls = type(item)
    arrow_types = item.schema.types if hasattr(item, "schema") else [item.type]
    if cls not in SHAPES or not maps_in(arrow_types):
        return NotImplemented

    section, *others = SHAPES[cls].components(item)
    try:
        return _unpickle, (cls, b"".join(section.buffers()), *others)
    except TypeError, ValueError:  # Our format refuses some types, such as unions.
        return NotImplemented


def _unpickle(cls: type, stream: bytes, *others: Any) -> Any:
    return SHAPES[cls].make(cls, memoryview(stream), *others)


def _encode_column(column: Any) -> list[Any]:
    """Return what to store for an Arrow column or array: its data, and its name if it has one.

    A column has a name if it was taken from a table. The name is kept because `to_pandas` uses it.
    """
    section, *map_names = _encode_table(_column_to_table(column))
    if column._name is None and not map_names:
        return [section]
    return [section, column._name, *map_names]


def _column_key(column: Any) -> list[Any]:
    return [column._name, *_table_key(_column_to_table(column))]


def _decode_column(cls: type, section: Any, name: Any = None, map_names: Any = None) -> Any:
    """Rebuild a `ChunkedArray` from a stored table that has it as its only column."""
    table = _decode_table(cls, section, map_names)
    (column,) = table.columns
    if name is None:
        # Make a new object, which does not carry the name of the table's column.
        return pyarrow.chunked_array(column.chunks, column.type)
    return table.rename_columns([require_type(str, name)]).column(0)


def _decode_array(cls: type, section: Any, name: Any = None, map_names: Any = None) -> Any:
    """Rebuild an `Array` from a stored table that has a single column with a single chunk."""
    (array,) = _decode_column(cls, section, map_names=map_names).chunks
    if name is not None:
        # An array gets a name only by being taken from a batch.
        batch = pyarrow.RecordBatch.from_arrays([array], [require_type(str, name)])
        array = batch.column(0)
    return require_type(cls, array)


_ARRAY_CLASSES = [
    cls
    for cls in vars(pyarrow.lib).values()
    if isinstance(cls, type) and issubclass(cls, pyarrow.Array)
]
SHAPES: Final[dict[type, Shape]] = {
    pyarrow.Table: Shape(_encode_table, _decode_table, key=_table_key, pickled=_reduce),
    pyarrow.RecordBatch: Shape(
        lambda batch: _encode_table(pyarrow.Table.from_batches([batch])),
        lambda cls, *components: _table_to_batch(_decode_table(cls, *components)),
        key=lambda batch: _table_key(pyarrow.Table.from_batches([batch])),
        pickled=_reduce,
    ),
    pyarrow.ChunkedArray: Shape(_encode_column, _decode_column, key=_column_key, pickled=_reduce),
    **dict.fromkeys(
        _ARRAY_CLASSES, Shape(_encode_column, _decode_array, key=_column_key, pickled=_reduce)
    ),
}
