"""Stored values as Redis clients read them."""

from __future__ import annotations

import json
from typing import Any
from unittest.mock import patch

import cbor2
import pytest

from tiercluster.node.redis.resp import CommandError
from tiercluster.node.redis.values import text_of, text_or_none
from tiercluster.values.serialization import ENVELOPE, MANIFEST, NO_METADATA, Encoding, in_envelope

NUMBERS = [0, 23, 24, 2**16, 2**64 - 1, 2**64, -1, -(2**64), -(2**64) - 1, 2**8191, 1.5, 0.1, 1e300]


@pytest.mark.parametrize("value", ["", "grüße", "x" * 70_000, *NUMBERS], ids=lambda v: str(v)[:9])
@pytest.mark.parametrize("canonical", [True, False])
def test_texts_and_numbers_are_read_as_python_writes_them(value: Any, canonical: bool) -> None:
    data = cbor2.dumps(value, canonical=canonical)
    assert text_or_none(data, Encoding.CBOR) == str(value).encode()


@pytest.mark.parametrize("text", ["", "grüße", 'a"\\\n'])
@pytest.mark.parametrize("is_ascii", [True, False])
def test_a_text_in_json_is_read_without_its_quotes(text: str, is_ascii: bool) -> None:
    data = json.dumps(text, ensure_ascii=is_ascii).encode()
    assert text_or_none(data, Encoding.JSON) == text.encode()


@pytest.mark.parametrize(
    "data",
    [b"", b"\x18", b"\x1c", b"\x62a", b"\x61ab", b"\x7f\xff", b"\xc2", b"\xfb\0", b"\xf5", b"\x80"],
)
def test_other_cbor_items_are_not_read_as_text(data: bytes) -> None:
    assert text_or_none(data, Encoding.CBOR) is None


def test_nothing_inside_a_big_integer_is_decoded() -> None:
    data = cbor2.dumps(cbor2.CBORTag(2, cbor2.CBORTag(35, "never seen before")))
    with patch("re._compile") as compile_:
        assert text_or_none(data, Encoding.CBOR) is None
    assert not compile_.called


def test_a_large_value_is_an_error_that_says_how_to_read_it() -> None:
    with pytest.raises(CommandError, match=r"WRONGTYPE .* larger than 8 MiB .* Python client"):
        text_of(in_envelope(b"", MANIFEST, NO_METADATA), ENVELOPE)
