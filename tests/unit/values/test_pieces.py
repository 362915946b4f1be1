"""Large values are encoded in pieces, and copies that exceed the memory limit are refused."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pytest

from tiercluster.errors import CannotWrite, SerializationError
from tiercluster.memoize.pickles import pickling
from tiercluster.platforms.cgroups import MemoryLimit
from tiercluster.values import converter, headroom, long_cbor
from tiercluster.values.pieces import Deferred, joined, view_of
from tiercluster.values.serialization import ValueCodec

MIB = 2**20
CODEC = ValueCodec("cbor")


def encode(value: Any) -> tuple[bytes, int]:
    pieces, flags = CODEC.encode_buffers(value)
    return joined(pieces), flags


def long_texts() -> list[str]:
    return [f"{number:010000}" for number in range(3000)]


@pytest.fixture
def full_container(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = MemoryLimit(512 * MIB, used_bytes=500 * MIB, free_bytes=12 * MIB)
    monkeypatch.setattr(headroom, "read_memory_if_limited", lambda: memory)


@pytest.mark.parametrize(
    "value",
    [
        pytest.param([f"é{number:0100}" for number in range(300)], id="texts"),
        pytest.param([f"é{number}" if number % 7 else "" for number in range(1500)], id="words"),
        pytest.param(["a"] * 1500 + ["\0"], id="words with a NUL"),
        pytest.param(list(range(-1, 1500)), id="integers"),
        pytest.param([*range(1500), 2**70], id="a big integer"),
        pytest.param([number / 3 for number in range(1500)], id="floats"),
        pytest.param({"text": "aé€😀" * 500, "data": bytes(3000), "n": None}, id="long strings"),
        pytest.param({str(number) for number in range(500)}, id="set"),
        pytest.param([{"id": number, "at": (number, "x")} for number in range(1200)], id="records"),
        pytest.param((["a" * 50] * 50, np.arange(2000)), id="with an array"),
    ],
)
def test_pieces_add_up_to_the_same_bytes(value: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    whole = encode(value)
    monkeypatch.setattr(long_cbor, "MAX_WHOLE_BYTES", 200)
    monkeypatch.setattr(long_cbor._LimitedFile, "room_bytes", 200)  # noqa: SLF001 - a copy of that
    monkeypatch.setattr(long_cbor, "MAX_BATCH_BYTES", 200)
    monkeypatch.setattr(long_cbor, "PIECE_BYTES", 100)
    monkeypatch.setattr(converter, "MAX_KEPT_CHARS", 100)

    pieces, flags = CODEC.with_limit(0).encode_buffers(value)
    assert any(isinstance(piece, Deferred) for piece in pieces)
    assert (joined(pieces), flags) == whole


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: np.arange(4e6).reshape(-1, 10)[:, :9], id="strided"),
        pytest.param(lambda: np.arange(8e6).reshape(2, -1)[:, ::-2], id="long rows"),
        pytest.param(lambda: pd.DataFrame(np.arange(4e6).reshape(-1, 10), copy=False), id="frame"),
        pytest.param(lambda: [np.full(1000, number) for number in range(4000)], id="vectors"),
        pytest.param(long_texts, id="texts"),
    ],
)
@pytest.mark.slow_after_first
def test_a_large_value_is_written_without_a_copy(make: Callable[[], Any]) -> None:
    value = make()
    tracemalloc.start()
    try:
        pieces, flags = CODEC.encode_buffers(value)
        size_bytes = sum(len(view_of(piece)) for piece in pieces)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < size_bytes / 2
    copy = CODEC.decode(memoryview(bytearray(joined(pieces))), flags)
    assert all(map(np.array_equal, np.asarray(copy, object)[::997], np.asarray(value)[::997]))


def test_a_value_that_changes_before_it_is_written_is_refused() -> None:
    texts = [f"{number:01000}" for number in range(10_000)]
    pieces, _ = CODEC.encode_buffers(texts)
    texts[-1] = texts[0]
    with pytest.raises(CannotWrite, match="changed while it was being stored"):
        joined(pieces)


def test_an_oversized_integer_is_refused_in_a_long_value_too() -> None:
    with pytest.raises(CannotWrite, match="store it as bytes"):
        CODEC.encode([*long_texts(), 2**10_000])


def test_a_buffer_that_decoding_has_freed_cannot_be_decoded_again() -> None:
    texts = long_texts()
    data, flags = encode(texts)
    buffer = memoryview(bytearray(data))
    assert CODEC.decode(buffer, flags) == texts
    with pytest.raises(SerializationError):
        CODEC.decode(buffer, flags)


@pytest.mark.usefixtures("full_container")
@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: bytearray(5 * MIB), id="bytearray"),
        pytest.param(lambda: {str(n): np.ones((2, n % 2)) for n in range(3000)}, id="vectors"),
        pytest.param(lambda: pl.DataFrame({"text": ["x" * 1000] * 5000}), id="polars"),
    ],
)
def test_a_copy_that_does_not_fit_is_refused(make: Callable[[], Any]) -> None:
    with pytest.raises(CannotWrite, match="memory limit of 512"):
        CODEC.encode(make())


@pytest.mark.usefixtures("full_container")
def test_a_pickle_stops_growing_at_the_limit() -> None:
    assert pickling.dump(["small", np.ones(MIB)], check_for_losses=True).arrays
    with pytest.raises(headroom.ShortOfMemory):
        pickling.dump(long_texts(), check_for_losses=True)


def test_a_long_list_of_numbers_is_stored_as_it_was_when_the_call_began() -> None:
    numbers = [1.5] * (2**20 + converter.BLOCK_CELLS)
    pieces, flags = CODEC.encode_buffers(numbers)
    numbers[-1] = 2.5
    assert CODEC.decode(joined(pieces), flags)[-1] == 1.5


def test_a_nested_long_text_is_encoded_without_a_copy() -> None:
    response = {"choices": [{"message": {"text": "x" * 32 * MIB}}]}
    tracemalloc.start()
    try:
        CODEC.encode_buffers(response)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 8 * MIB


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: bytes(5 * MIB), id="bytes"),
        pytest.param(lambda: "x" * 5 * MIB, id="text"),
        pytest.param(lambda: [1] * 200_000, id="numbers"),
        pytest.param(lambda: ["a"] * 200_000, id="words"),
    ],
)
def test_a_value_whose_objects_do_not_fit_is_not_decoded(
    make: Callable[[], Any], request: pytest.FixtureRequest
) -> None:
    data, flags = encode(make())
    request.getfixturevalue("full_container")
    with pytest.raises(SerializationError, match="memory limit of 512"):
        CODEC.decode(memoryview(bytearray(data)), flags)
