"""Long columns of ASCII are validated by a shortcut, which must refuse all that Arrow refuses."""

from __future__ import annotations

from array import array

import pyarrow
import pytest

from tiercluster.values.arrays import ipc, of_pyarrow
from tiercluster.values.arrays.of_pyarrow import MIN_ROWS_FOR_ASCII_CHECK, read_stream

ROWS = MIN_ROWS_FOR_ASCII_CHECK
ASCII = b"ab" * ROWS
ALL_VALID = b"\xff" * ROWS


def stream_of(kind: str, data: bytes = ASCII, offset: int = 2, nulls: int = 0) -> memoryview:
    """Strings of two bytes, but the first ends at ``offset``."""
    offsets = array("i" if kind == "string" else "q", range(0, len(data) + 1, 2))
    offsets[1] = offset
    buffers = [*map(pyarrow.py_buffer, (ALL_VALID, offsets, data))]
    column = pyarrow.Array.from_buffers(getattr(pyarrow, kind)(), ROWS, buffers, nulls)
    table, sink = pyarrow.table({"text": column}), pyarrow.BufferOutputStream()
    with pyarrow.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
    return memoryview(sink.getvalue().to_pybytes())


@pytest.mark.parametrize("kind", ["string", "large_string"])
@pytest.mark.parametrize("numpy", [of_pyarrow.numpy, None], ids=["numpy", "no numpy"])
def test_a_long_column_of_text_is_read_only_if_it_is_valid(
    kind: str, numpy: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(of_pyarrow, "numpy", numpy)
    accents = "é".encode() * ROWS
    assert read_stream(stream_of(kind))[0][-1].as_py() == "ab"
    assert read_stream(stream_of(kind, accents))[0][-1].as_py() == "é"
    for flawed in (
        stream_of(kind, ASCII[:-1] + b"\xff"),
        stream_of(kind, accents, offset=1),  # within a character
        stream_of(kind, offset=2**30),
        stream_of(kind, offset=-1),
        stream_of(kind, offset=5),  # beyond the next one
        stream_of(kind, nulls=5),
    ):
        with pytest.raises(pyarrow.ArrowInvalid):
            read_stream(flawed)


def test_only_a_limited_number_of_short_headers_is_cached() -> None:
    header_cache = ipc._parse_header_cached  # noqa: SLF001 - it shows only in the memory used
    header_cache.cache_clear()

    def cache_size_after_writing(column_name: str) -> int:
        of_pyarrow.StreamSection(pyarrow.table({column_name: [1]})).buffers()
        return header_cache.cache_info().currsize

    # A table has two headers, for its schema and its batch. A long schema is not cached.
    assert cache_size_after_writing("a") == 2
    assert cache_size_after_writing("a" * ipc.MAX_CACHED_HEADER_BYTES) == 2

    sizes = [cache_size_after_writing(str(number)) for number in range(ipc.MAX_CACHED_HEADERS)]
    assert max(sizes) == ipc.MAX_CACHED_HEADERS
