"""Checks that an untrusted Arrow IPC stream costs no more to read than its size suggests.

Arrow checks that a stream is well formed, but would inflate compressed buffers, call the code of
extension types, and copy a name once for each of a million fields that point to it. So the headers
of the messages are read here first. The same checks are applied to the streams that we write.

The format is described at https://arrow.apache.org/docs/format/Columnar.html.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from tiercluster.values.allowed import check_dtype_names
from tiercluster.values.sections import Buffer

# Without a limit, a column of nulls could have any length while taking no space.
MAX_CELLS_PER_BYTE: Final = 16
# Arrow validates the dictionaries again for each batch. This limits the bytes that it reads for
# that, as a multiple of the stream's size.
MAX_DICTIONARY_READS: Final = 256
MAX_TYPE_DEPTH: Final = 32
# Validated headers are cached, because every text column of pandas repeats the same schema.
MAX_CACHED_HEADERS: Final = 256
MAX_CACHED_HEADER_BYTES: Final = 4096

# A header is a FlatBuffer, whose tables keep their attributes in numbered slots. The numbers come
# from Arrow's Message.fbs and Schema.fbs, and the names read _<TABLE>_<ATTRIBUTE>.
_MESSAGE_VERSION = 0
_MESSAGE_HEADER_TYPE = 1
_MESSAGE_HEADER = 2
_MESSAGE_BODY_LENGTH = 3
_MESSAGE_METADATA = 4
_DICTIONARY_BATCH_ID = 0
_DICTIONARY_BATCH_DATA = 1
_DICTIONARY_BATCH_IS_DELTA = 2
_BATCH_LENGTH = 0
_BATCH_NODES = 1
_BATCH_BUFFERS = 2
_BATCH_COMPRESSION = 3
_SCHEMA_ENDIANNESS = 0
_SCHEMA_FIELDS = 1
_SCHEMA_METADATA = 2
_FIELD_NAME = 0
_FIELD_TYPE_CODE = 2
_FIELD_TYPE = 3
_FIELD_DICTIONARY = 4
_FIELD_CHILDREN = 5
_FIELD_METADATA = 6
_DICTIONARY_ENCODING_ID = 0
_TIMESTAMP_TIMEZONE = 1
_DECIMAL_SCALE = 1
_DECIMAL_BIT_WIDTH = 2
_METADATA_KEY = 0
_METADATA_VALUE = 1

# The values that those slots may hold.
_VERSION_5 = 4
_LITTLE_ENDIAN = 0
_KIND_SCHEMA = 1
_KIND_DICTIONARY = 2
_KIND_BATCH = 3
_TYPE_DECIMAL = 7
_TYPE_TIMESTAMP = 10
_TYPE_UNION = 14
_TYPE_BINARY_VIEW = 23
_TYPE_STRING_VIEW = 24
# The types from Null (1) to LargeList (21). Higher codes are run-end encoding and the views.
_ALLOWED_TYPES = frozenset(range(1, 22)) - {_TYPE_UNION}
_DEFAULT_DECIMAL_BITS = 128
_DECIMAL_DIGITS_BY_BITS = {32: 9, 64: 18, 128: 38, 256: 76}

_UINT8 = struct.Struct("<B")
_INT16 = struct.Struct("<h")
_UINT16 = struct.Struct("<H")
_INT32 = struct.Struct("<i")
_UINT32 = struct.Struct("<I")
_INT64 = struct.Struct("<q")
_UINT64 = struct.Struct("<Q")
_BUFFER_ENTRY = struct.Struct("<QQ")  # offset and size
_NODE_ENTRY = struct.Struct("<QQ")  # length and number of nulls
_MESSAGE_PREFIX = struct.Struct("<II")  # continuation marker and size of the header
_CONTINUATION_MARKER = 0xFFFFFFFF
_HEADER_ALIGNMENT = 8

_JSON_ESCAPE = re.compile(r"\\u([0-9a-fA-F]{4})")
_UNEXPECTED_MESSAGE = "an Arrow stream has an unexpected message"


def validate_and_measure_padding(stream: Iterable[Buffer]) -> int:
    """Validate the headers of an Arrow stream, and return how many bytes of padding it lacks.

    A stream may hold at most MAX_CELLS_PER_BYTE cells for each of its bytes, so that a few bytes
    cannot describe a huge table. A writer appends the missing padding, and a reader refuses a
    stream that lacks any.

    Raises:
        ValueError: The stream is unsafe to read for any other reason.
        struct.error: A header is malformed.
    """
    reader = _StreamReader(stream)
    totals = _count_reading_work(_read_messages(reader))

    if totals.dictionary_bytes > MAX_DICTIONARY_READS * reader.size_bytes:
        raise ValueError(
            "too many chunks of Arrow data share a large dictionary; call combine_chunks() first"
        )

    required_bytes = totals.cell_count // MAX_CELLS_PER_BYTE
    return max(0, required_bytes - reader.size_bytes)


class _ReadingWork(NamedTuple):
    """How many cells, and how many bytes of dictionaries, Arrow goes through to read a stream."""

    cell_count: int
    dictionary_bytes: int


def _count_reading_work(messages: Iterable[_Message]) -> _ReadingWork:
    """Add up the work that Arrow has to do to read the messages of a stream.

    Raises:
        ValueError: A schema appears anywhere but at the start.
    """
    cell_count = 0
    dictionary_bytes = 0
    sizes_by_dictionary_id: dict[int, int] = {}

    for position, message in enumerate(messages):
        if message.kind == _KIND_SCHEMA and position > 0:
            raise ValueError(_UNEXPECTED_MESSAGE)

        cell_count += message.cell_count
        if message.dictionary_id is not None:
            sizes_by_dictionary_id[message.dictionary_id] = message.body_bytes
        elif message.kind == _KIND_BATCH:
            # Arrow validates all the dictionaries again for each batch of rows.
            dictionary_bytes += sum(sizes_by_dictionary_id.values())

    return _ReadingWork(cell_count, dictionary_bytes)


# --- Messages -------------------------------------------------------------------------------------


class _Message(NamedTuple):
    """What the validated header of an Arrow message says about the message's body."""

    kind: int
    body_bytes: int
    cell_count: int = 0
    dictionary_id: int | None = None  # set only if the message defines a dictionary


def _read_messages(reader: _StreamReader) -> Iterator[_Message]:
    """Validate and yield the header of each message in a stream, skipping the bodies."""
    while True:
        marker, header_bytes = _MESSAGE_PREFIX.unpack(reader.read(_MESSAGE_PREFIX.size))
        if marker != _CONTINUATION_MARKER or header_bytes % _HEADER_ALIGNMENT != 0:
            raise ValueError("a table is not an Arrow stream")
        if header_bytes == 0:  # An empty header ends the stream.
            return

        header = reader.read(header_bytes)
        if header_bytes <= MAX_CACHED_HEADER_BYTES:
            message = _parse_header_cached(header)
        else:
            message = _parse_header(header)

        reader.skip(message.body_bytes)
        yield message


def _parse_header(header: bytes) -> _Message:
    """Parse the header of a schema, dictionary or batch message; raise ValueError if unsafe."""
    message = _FlatBuffer(header).read_root_table()
    # Metadata is refused because older versions of Arrow used it to turn on compression.
    if message.read_int(_MESSAGE_VERSION, _INT16) != _VERSION_5 or message.has(_MESSAGE_METADATA):
        raise ValueError(
            "an Arrow message uses another version of the format, or has custom metadata"
        )

    kind = message.read_int(_MESSAGE_HEADER_TYPE, _UINT8)
    content = message.read_table(_MESSAGE_HEADER)
    body_bytes = message.read_int(_MESSAGE_BODY_LENGTH, _UINT64)

    if kind == _KIND_SCHEMA:
        _check_schema(content)
        return _Message(kind, body_bytes)

    if kind == _KIND_BATCH:
        _check_buffers(content, body_bytes)
        return _Message(kind, body_bytes, _count_cells(content))

    # A delta extends an earlier dictionary. It is refused because Arrow would copy both.
    if kind == _KIND_DICTIONARY and not content.read_int(_DICTIONARY_BATCH_IS_DELTA, _UINT8):
        batch = content.read_table(_DICTIONARY_BATCH_DATA)
        _check_buffers(batch, body_bytes)
        cell_count = _count_cells(batch)
        dictionary_id = content.read_int(_DICTIONARY_BATCH_ID, _INT64)
        return _Message(kind, body_bytes, cell_count, dictionary_id)

    raise ValueError(_UNEXPECTED_MESSAGE)


_parse_header_cached = lru_cache(MAX_CACHED_HEADERS)(_parse_header)


def _check_buffers(batch: _FlatTable, body_bytes: int) -> None:
    """Raise ValueError if the buffers of a record batch hold more data than its body's size."""
    if batch.has(_BATCH_COMPRESSION):
        raise ValueError("compressed Arrow data is not allowed")

    entries = batch.read_vector(_BATCH_BUFFERS, item_bytes=_BUFFER_ENTRY.size)
    total_bytes = sum(size for _offset, size in _BUFFER_ENTRY.iter_unpack(entries))
    if total_bytes > body_bytes:
        raise ValueError("the buffers of an Arrow batch overlap")


def _count_cells(batch: _FlatTable) -> int:
    """Return the total length of a record batch's arrays, including nested ones."""
    entries = batch.read_vector(_BATCH_NODES, item_bytes=_NODE_ENTRY.size)
    row_count = batch.read_int(_BATCH_LENGTH, _UINT64)
    cell_count: int = sum(length for length, _null_count in _NODE_ENTRY.iter_unpack(entries))
    # A batch without columns can still have rows.
    return max(row_count, cell_count)


# --- Schemas --------------------------------------------------------------------------------------


def _check_schema(schema: _FlatTable) -> None:
    """Raise ValueError if a schema has metadata or fields that are unsafe to give to Arrow."""
    if schema.read_int(_SCHEMA_ENDIANNESS, _INT16) != _LITTLE_ENDIAN:
        raise ValueError("big-endian Arrow data is not allowed")

    for key, value in _read_metadata(schema, _SCHEMA_METADATA):
        if key == b"pandas":
            # This JSON names dtypes, which ``to_pandas()`` passes to numpy's parser.
            check_dtype_names(_expand_json_escapes(value.decode(errors="replace")))

    dictionary_ids = []
    for field in _walk_fields(schema.read_tables(_SCHEMA_FIELDS), levels_left=MAX_TYPE_DEPTH):
        _check_field(field)
        if field.has(_FIELD_DICTIONARY):
            encoding = field.read_table(_FIELD_DICTIONARY)
            dictionary_ids.append(encoding.read_int(_DICTIONARY_ENCODING_ID, _INT64))

    if len(set(dictionary_ids)) < len(dictionary_ids):
        raise ValueError("Arrow fields share a dictionary")


def _expand_json_escapes(text: str) -> str:
    r"""Replace each escape such as ``\u0041`` by the character that it stands for."""
    return _JSON_ESCAPE.sub(lambda escape: chr(int(escape[1], 16)), text)


def _walk_fields(fields: Iterable[_FlatTable], levels_left: int) -> Iterator[_FlatTable]:
    """Yield the fields and all fields nested in them, depth first."""
    for field in fields:
        if levels_left == 0:
            raise ValueError(f"an Arrow type is nested more than {MAX_TYPE_DEPTH} levels deep")
        yield field
        yield from _walk_fields(field.read_tables(_FIELD_CHILDREN), levels_left - 1)


def _check_field(field: _FlatTable) -> None:
    """Raise ValueError if a field of a schema has a type that is unsafe to read."""
    name = field.read_bytes(_FIELD_NAME).decode(errors="replace")
    type_code = field.read_int(_FIELD_TYPE_CODE, _UINT8)
    metadata_keys = [key for key, _value in _read_metadata(field, _FIELD_METADATA)]

    # Arrow would run the code that is registered for the extension.
    if b"ARROW:extension:name" in metadata_keys:
        raise ValueError(f"{name!r:.100} has an extension type; cast it to its storage type")

    # Every cell of a view may refer to the same long text, which multiplies its size.
    if type_code in (_TYPE_BINARY_VIEW, _TYPE_STRING_VIEW):
        raise ValueError(f"{name!r:.100} has a view type; cast it to large_string or large_binary")

    if type_code not in _ALLOWED_TYPES:
        raise ValueError(
            f"{name!r:.100} has an unsupported Arrow type, such as a union, a list view or run-end "
            "encoding; convert it to a struct, a list or plain values"
        )

    if type_code == _TYPE_TIMESTAMP:
        # We do not need the time zone's name, but reading it counts against the header's read
        # budget. That rejects a small header in which many fields point to one long name.
        field.read_table(_FIELD_TYPE).read_bytes(_TIMESTAMP_TIMEZONE)
    elif type_code == _TYPE_DECIMAL:
        # Arrow's casts use the scale as an index into an array, without checking its range.
        decimal = field.read_table(_FIELD_TYPE)
        bits = decimal.read_int(_DECIMAL_BIT_WIDTH, _INT32) or _DEFAULT_DECIMAL_BITS
        max_scale = _DECIMAL_DIGITS_BY_BITS.get(bits, 0)
        scale = decimal.read_int(_DECIMAL_SCALE, _INT32)
        if abs(scale) > max_scale:
            raise ValueError(
                f"{name!r:.100} is a decimal whose scale is beyond {max_scale} digits; cast it to "
                "a decimal with a smaller scale"
            )


def _read_metadata(owner: _FlatTable, slot: int) -> list[tuple[bytes, bytes]]:
    """Return the keys and values in the metadata of a schema or a field."""
    return [
        (entry.read_bytes(_METADATA_KEY), entry.read_bytes(_METADATA_VALUE))
        for entry in owner.read_tables(slot)
    ]


# --- Readers --------------------------------------------------------------------------------------


class _StreamReader:
    """Reads several buffers as one stream of bytes, without joining them first."""

    def __init__(self, buffers: Iterable[Buffer]) -> None:
        self._unread = [memoryview(buffer) for buffer in buffers]
        self._unread.reverse()  # so that `pop` returns the next one
        self.size_bytes = sum(map(len, self._unread))

    def read(self, size_bytes: int) -> bytes:
        return b"".join(self._consume(size_bytes))

    def skip(self, size_bytes: int) -> None:
        self._consume(size_bytes)

    def _consume(self, size_bytes: int) -> list[memoryview]:
        """Advance by ``size_bytes``, and return views of the bytes that were passed."""
        views = []
        missing_bytes = size_bytes
        while missing_bytes > 0:
            if not self._unread:
                raise ValueError("an Arrow stream is cut off")

            buffer = self._unread.pop()
            if len(buffer) > missing_bytes:
                # Put back what is left over for the next read.
                self._unread.append(buffer[missing_bytes:])
                buffer = buffer[:missing_bytes]

            views.append(buffer)
            missing_bytes -= len(buffer)
        return views


class _Vector(NamedTuple):
    """The items of a FlatBuffer vector as bytes, and the position where they start."""

    start: int
    data: bytes


class _FlatBuffer:
    """Reads the FlatBuffer of an Arrow header (https://flatbuffers.dev/internals).

    Many tables may point to the same bytes, which would let a small header describe a huge schema.
    So reading fails once the vectors and strings read add up to more than the buffer's size.
    """

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._budget_bytes = len(data)

    def read_int(self, position: int, int_type: struct.Struct) -> int:
        if position < 0:  # `struct` would count it from the end
            raise ValueError("an Arrow header points outside of itself")
        return int(int_type.unpack_from(self._data, position)[0])

    def read_root_table(self) -> _FlatTable:
        return self.read_table(pointer_position=0)

    def read_table(self, pointer_position: int) -> _FlatTable:
        return _FlatTable(self, self._follow_pointer(pointer_position))

    def read_vector(self, pointer_position: int, item_bytes: int) -> _Vector:
        """Return the FlatBuffers vector that a pointer leads to.

        Each read is deducted from a budget, so that a malicious header cannot make us read the same
        bytes over and over through many pointers.
        """
        position = self._follow_pointer(pointer_position)
        item_count = self.read_int(position, _UINT32)
        size_bytes = item_count * item_bytes

        self._budget_bytes -= size_bytes
        if self._budget_bytes < 0:
            raise ValueError("the parts of an Arrow header overlap")

        start = position + _UINT32.size  # The items follow their count.
        return _Vector(start, self._data[start : start + size_bytes])

    def _follow_pointer(self, position: int) -> int:
        """Return the target of the pointer at ``position``. Pointers are relative to themselves."""
        return position + self.read_int(position, _UINT32)


class _FlatTable:
    """A table in a FlatBuffer: a record whose attributes are in numbered, optional slots.

    The table's *vtable* lists where the value of each slot is. An absent number reads as zero, and
    an absent vector as empty.
    """

    def __init__(self, buffer: _FlatBuffer, position: int) -> None:
        self._buffer = buffer
        self._position = position
        self._vtable_position = position - buffer.read_int(position, _INT32)
        self._vtable_bytes = buffer.read_int(self._vtable_position, _UINT16)

    def _find_slot(self, slot: int) -> int | None:
        """Return the position of a slot's value in the buffer, or None if the slot is absent."""
        # A vtable holds its own size, the table's size, and then an offset for each slot.
        entry_offset = (2 + slot) * _UINT16.size
        if entry_offset >= self._vtable_bytes:
            return None

        value_offset = self._buffer.read_int(self._vtable_position + entry_offset, _UINT16)
        if value_offset == 0:
            return None
        return self._position + value_offset

    def has(self, slot: int) -> bool:
        return self._find_slot(slot) is not None

    def read_int(self, slot: int, int_type: struct.Struct) -> int:
        position = self._find_slot(slot)
        if position is None:
            return 0
        return self._buffer.read_int(position, int_type)

    def read_table(self, slot: int) -> _FlatTable:
        position = self._find_slot(slot)
        if position is None:
            raise ValueError("a part of an Arrow header is missing")
        return self._buffer.read_table(position)

    def read_vector(self, slot: int, item_bytes: int) -> bytes:
        position = self._find_slot(slot)
        if position is None:
            return b""
        return self._buffer.read_vector(position, item_bytes).data

    def read_bytes(self, slot: int) -> bytes:
        return self.read_vector(slot, item_bytes=1)

    def read_tables(self, slot: int) -> Iterator[_FlatTable]:
        """Yield each table of a slot that holds a vector of pointers to tables."""
        position = self._find_slot(slot)
        if position is None:
            return

        pointers = self._buffer.read_vector(position, item_bytes=_UINT32.size)
        for offset in range(0, len(pointers.data), _UINT32.size):
            yield self._buffer.read_table(pointers.start + offset)
