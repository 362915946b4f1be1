"""Checks that an Arrow IPC stream costs no more to read than its size suggests.

Arrow checks that a stream is well formed, but would inflate compressed buffers, call the code of
extension types, and copy a name once for each of a million fields that point to it. So the headers
of the messages are read here first, and the same checks decide what is written.

The format: https://arrow.apache.org/docs/format/Columnar.html. The numbers of the slots are those
of its Message.fbs and Schema.fbs.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from tiercluster.values.allowed import check_dtype_names
from tiercluster.values.sections import Buffer

# Without a limit, a column of nulls could have any length in no bytes.
MAX_CELLS_PER_BYTE: Final = 16
MAX_DICTIONARY_READS: Final = 256  # times the stream's size; each batch checks its dictionaries
MAX_TYPE_DEPTH: Final = 32
MAX_REMEMBERED: Final = 256  # the number of cached headers; each text column repeats a schema
MAX_REMEMBERED_BYTES: Final = 4096  # a larger header is not cached
_UNEXPECTED = "an Arrow stream has an unexpected message"
_V5 = 4
_SCHEMA = 1
_DICTIONARY = 2
_BATCH = 3
_DECIMAL = 7
_TIMESTAMP = 10
_BINARY_VIEW = 23
_STRING_VIEW = 24
_DIGITS = {32: 9, 64: 18, 128: 38, 256: 76}  # of a decimal, by its bits
# From Null to LargeList, without Union (14). Later come run-end encoding and the views.
_ALLOWED_TYPES = frozenset((*range(1, 14), *range(15, 22)))
_PREFIX = struct.Struct("<II")
_CONTINUATION = 0xFFFFFFFF
_PAIR = struct.Struct("<QQ")
_JSON_ESCAPE = re.compile(r"\\u([0-9a-fA-F]{4})")


def padding_needed(stream: Iterable[Buffer]) -> int:
    """Validate an Arrow stream, and return how much padding its number of cells requires.

    Readers refuse more than MAX_CELLS_PER_BYTE, so that a few bytes cannot claim a huge table.

    Returns:
        The number of bytes to append after the end of the stream.

    Raises:
        ValueError: The stream is unsafe to read for any other reason.
        struct.error: A header is malformed.
    """
    source = _Source(stream)
    cells = reads = 0
    dictionaries: dict[int, int] = {}
    for number, message in enumerate(_messages(source)):
        cells += message.cells
        if message.kind == _DICTIONARY:
            dictionaries[message.dictionary] = message.body_bytes
        elif message.kind == _BATCH:
            reads += sum(dictionaries.values())
        elif number:  # a second schema
            raise ValueError(_UNEXPECTED)
    if reads > MAX_DICTIONARY_READS * source.size_bytes:
        raise ValueError("too many chunks share a large dictionary; call combine_chunks() first")
    return max(0, cells // MAX_CELLS_PER_BYTE - source.size_bytes)


class _Message(NamedTuple):
    """The contents of a validated Arrow message header. ``dictionary`` is a dictionary's id."""

    kind: int
    body_bytes: int
    cells: int = 0
    dictionary: int = 0


def _messages(source: _Source) -> Iterator[_Message]:
    while True:
        mark, size = _PREFIX.unpack(b"".join(source.take(_PREFIX.size)))
        if mark != _CONTINUATION or size % 8:
            raise ValueError("a table is not an Arrow stream")
        if not size:
            return
        header = b"".join(source.take(size))
        message = (_remembered if size <= MAX_REMEMBERED_BYTES else _checked_message)(header)
        source.take(message.body_bytes)
        yield message


def _checked_message(data: bytes) -> _Message:
    message = _Header(data).table_at(0)
    if message.number(0, "h") != _V5 or message.has(4):  # metadata once named a compression
        raise ValueError("an Arrow message has another version, or metadata")
    kind = message.number(1, "B")
    header = message.table(2)
    body_bytes = message.number(3, "Q")
    if kind == _SCHEMA:
        _check_schema(header)
        return _Message(kind, body_bytes)
    if kind == _DICTIONARY and not header.number(2, "B"):  # refuse deltas, which Arrow copies
        cells = _cells(header.table(1), body_bytes)
        return _Message(kind, body_bytes, cells, header.number(0, "q"))
    if kind == _BATCH:
        return _Message(kind, body_bytes, _cells(header, body_bytes))
    raise ValueError(_UNEXPECTED)


_remembered = lru_cache(MAX_REMEMBERED)(_checked_message)


def _cells(batch: _Table, body_bytes: int) -> int:
    if batch.has(3):
        raise ValueError("compressed Arrow data is not allowed")
    if sum(size for _, size in _PAIR.iter_unpack(batch.vector(2, _PAIR.size))) > body_bytes:
        raise ValueError("the buffers of an Arrow batch overlap")
    lengths = (length for length, _ in _PAIR.iter_unpack(batch.vector(1, _PAIR.size)))
    return max(batch.number(0, "Q"), sum(lengths))


def _check_schema(schema: _Table) -> None:
    if schema.number(0, "h"):
        raise ValueError("big-endian Arrow data is not allowed")
    for key, text in _metadata(schema, 2):
        if key == b"pandas":  # JSON, which ``to_pandas`` follows
            check_dtype_names(_JSON_ESCAPE.sub(_unescaped, text.decode(errors="replace")))
    fields = _fields(schema.tables(1), MAX_TYPE_DEPTH)
    ids = [field.table(4).number(0, "q") for field in map(_checked_field, fields) if field.has(4)]
    if len(set(ids)) < len(ids):
        raise ValueError("Arrow fields share a dictionary")


def _unescaped(escape: re.Match[str]) -> str:
    return chr(int(escape[1], 16))


def _fields(fields: Iterable[_Table], levels: int) -> Iterator[_Table]:
    for field in fields:
        if not levels:
            raise ValueError(f"an Arrow type is nested more than {MAX_TYPE_DEPTH} levels deep")
        yield field
        yield from _fields(field.tables(5), levels - 1)


def _checked_field(field: _Table) -> _Table:
    name = field.vector(0).decode(errors="replace")
    kind = field.number(2, "B")
    if b"ARROW:extension:name" in (key for key, _ in _metadata(field, 6)):
        raise ValueError(f"{name!r:.100} has an extension type; cast it to its storage type")
    if kind in (_BINARY_VIEW, _STRING_VIEW):  # each of its cells may span all of its bytes
        raise ValueError(f"{name!r:.100} has a view type; cast it to large_string or large_binary")
    if kind not in _ALLOWED_TYPES:
        raise ValueError(
            f"{name!r:.100} has an unsupported Arrow type, such as a union, a list view or run-end "
            "encoding; convert it to a struct, a list or plain values"
        )
    if kind == _TIMESTAMP:
        field.table(3).vector(1)  # counts the time zone's name against the header's size
    if kind == _DECIMAL:
        _check_scale(name, field.table(3))
    return field


def _check_scale(name: str, decimal: _Table) -> None:
    """Refuse a decimal scale that Arrow's casts would use as an unchecked, out-of-range index."""
    most = _DIGITS.get(decimal.number(2, "i") or 128, 0)
    if abs(decimal.number(1, "i")) > most:
        raise ValueError(f"{name!r:.100} is a decimal whose scale is beyond {most}; cast it")


def _metadata(owner: _Table, slot: int) -> list[tuple[bytes, bytes]]:
    return [(pair.vector(0), pair.vector(1)) for pair in owner.tables(slot)]


class _Source:
    """A reader that consumes several buffers as one stream of bytes, without copying them."""

    def __init__(self, buffers: Iterable[Buffer]) -> None:
        self._left = [memoryview(buffer) for buffer in buffers][::-1]
        self.size_bytes = sum(map(len, self._left))

    def take(self, size: int) -> list[memoryview]:
        taken = []
        while size:
            if not self._left:
                raise ValueError("an Arrow stream is cut off")
            buffer = self._left.pop()
            if len(buffer) > size:
                self._left.append(buffer[size:])
            taken.append(buffer[:size])
            size -= len(taken[-1])
        return taken


class _Header:
    """A reader for the FlatBuffer of an Arrow header (https://flatbuffers.dev/internals).

    Its tables may point to the same bytes, so reading fails once the vectors and strings read add
    up to more than the buffer's size.
    """

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._unread = len(data)

    def number(self, at: int, form: str) -> int:
        if at < 0:
            raise ValueError("an Arrow header points outside of itself")
        return int(struct.unpack_from("<" + form, self._data, at)[0])

    def table_at(self, pointer: int) -> _Table:
        return _Table(self, pointer + self.number(pointer, "I"))

    def vector_at(self, pointer: int, item_bytes: int) -> tuple[int, bytes]:
        """Return the start offset and the bytes of the items of the vector at this pointer."""
        at = pointer + self.number(pointer, "I")
        size = self.number(at, "I") * item_bytes
        self._unread -= size
        if self._unread < 0:
            raise ValueError("the parts of an Arrow header overlap")
        return at + 4, self._data[at + 4 : at + 4 + size]


class _Table:
    """A table of a FlatBuffer. A slot that is absent reads as zero, or as empty."""

    def __init__(self, header: _Header, at: int) -> None:
        self._header = header
        self._at = at
        self._slots = at - header.number(at, "i")
        self._slots_bytes = header.number(self._slots, "H")

    def _place(self, slot: int) -> int:
        entry = 4 + 2 * slot
        offset = self._header.number(self._slots + entry, "H") if entry < self._slots_bytes else 0
        return offset and self._at + offset

    def has(self, slot: int) -> bool:
        return bool(self._place(slot))

    def number(self, slot: int, form: str) -> int:
        place = self._place(slot)
        return place and self._header.number(place, form)

    def table(self, slot: int) -> _Table:
        if not (place := self._place(slot)):
            raise ValueError("a part of an Arrow header is missing")
        return self._header.table_at(place)

    def vector(self, slot: int, item_bytes: int = 1) -> bytes:
        place = self._place(slot)
        return self._header.vector_at(place, item_bytes)[1] if place else b""

    def tables(self, slot: int) -> Iterator[_Table]:
        if place := self._place(slot):
            start, pointers = self._header.vector_at(place, 4)
            yield from map(self._header.table_at, range(start, start + len(pointers), 4))
