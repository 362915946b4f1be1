"""Values and TTLs: every value round-trips, and the flags name its encoding."""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tiercluster.errors import SerializationError
from tiercluster.values.converter import MAX_DEPTH
from tiercluster.values.encodings import INT, RAW, Encoding
from tiercluster.values.envelopes import Large
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.serialization import MAX_INT, MIN_INT, ValueCodec, seconds
from tiercluster.values.signed import VARIABLE, find_secret

SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text()


def nested(one: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.recursive(
        one,
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
        max_leaves=8,
    )


@pytest.mark.slow
@given(nested(SCALARS | st.binary()))
@settings(max_examples=100)
@pytest.mark.parametrize("name", ["cbor", "pickle"])
def test_cbor_and_pickle_bring_back_what_they_were_given(name: str, value: Any) -> None:
    values = ValueCodec(name)
    found = values.decode(*values.encode(value))
    assert found == value
    assert type(found) is type(value)


@pytest.mark.slow
@given(nested(SCALARS))
@settings(max_examples=60)
def test_json_brings_back_what_it_was_given(value: Any) -> None:
    values = ValueCodec("json")
    assert values.decode(*values.encode(value)) == value


@given(st.integers(MIN_INT, MAX_INT), st.sampled_from(["cbor", "json", "bytes", "pickle"]))
def test_integers_are_decimals_under_every_serializer(value: int, name: str) -> None:
    data, flags = ValueCodec(name).encode(value)
    assert (data, flags) == (str(value).encode(), INT)
    assert ValueCodec("bytes").decode(data, flags) == value


@pytest.mark.parametrize("value", [True, False, MAX_INT + 1, MIN_INT - 1])
def test_a_value_that_incr_cannot_count_is_not_stored_as_an_integer(value: int) -> None:
    data, flags = ValueCodec("cbor").encode(value)
    assert flags == Encoding.CBOR
    assert (
        ValueCodec("cbor").decode(data, flags) is value
        or ValueCodec("cbor").decode(data, flags) == value
    )


def test_bytes_are_stored_as_they_are() -> None:
    assert ValueCodec("cbor").encode(b"\x00raw") == (b"\x00raw", RAW)
    assert ValueCodec("bytes").encode(bytearray(b"raw")) == (b"raw", RAW)


@pytest.mark.parametrize(
    ("name", "value"), [("json", b"bytes"), ("bytes", "text"), ("cbor", object()), ("json", {1})]
)
def test_a_value_that_the_serializer_cannot_write_is_an_error(name: str, value: Any) -> None:
    with pytest.raises(SerializationError, match="cannot serialize"):
        ValueCodec(name).encode(value)


class Upper:
    """A serializer of a user's own, with bugs to choose from."""

    def dumps(self, value: Any) -> Any:
        return value.upper().encode() if value != "text" else "no bytes"

    def loads(self, data: bytes) -> Any:
        if data == b"BROKEN":
            raise LookupError
        return data.decode().lower()


def test_a_custom_serializer_writes_and_reads_values() -> None:
    values = ValueCodec(Upper())
    data, flags = values.encode("abc")
    assert (data, flags) == (b"ABC", Encoding.CUSTOM)
    assert values.decode(data, flags) == "abc"
    assert values.encode(5) == (b"5", INT)
    for bad in ("text", None):
        with pytest.raises(SerializationError):
            values.encode(bad)
    with pytest.raises(SerializationError):
        values.decode(b"BROKEN", flags)
    with pytest.raises(SerializationError, match="custom"):
        ValueCodec("cbor").decode(data, flags)


def test_pickle_is_not_read_unless_asked_for() -> None:
    data, flags = ValueCodec("pickle").encode({1, 2})
    for name in ("cbor", "json", "bytes"):
        with pytest.raises(SerializationError, match="pickle"):
            ValueCodec(name).decode(data, flags)


@pytest.mark.parametrize(("name", "own"), [("json", Encoding.JSON), ("bytes", Encoding.RAW)])
def test_a_json_or_bytes_client_reads_only_its_own_encoding_and_integers(
    name: str, own: Encoding
) -> None:
    values = ValueCodec(name)
    for flags in set(Encoding) - {own, Encoding.INT, Encoding.COMPRESSED}:
        with pytest.raises(SerializationError, match=f"this client reads {name}"):
            values.decode(b"1", flags)  # valid as CBOR, too
        with pytest.raises(SerializationError, match=f"this client reads {name}"):
            list(values.decode_many("k", [b"1"], bytes([flags]), [b"k"]))
    assert values.decode(b"1", INT) == 1
    with pytest.raises(SerializationError, match="cannot be decompressed"):
        values.decode(b"1", Encoding.COMPRESSED)


@pytest.mark.parametrize("text", ["", "]]", '"]', "\\", '\\"[{'])
def test_json_is_read_up_to_the_depth_at_which_it_is_written(text: str) -> None:
    values, value = ValueCodec("json"), [text]
    for level in range(MAX_DEPTH - 1):
        value = [text, value, []] if level % 2 else {text: value}  # type: ignore[assignment]
    data, flags = values.encode(value)
    assert values.decode(data, flags) == value
    with pytest.raises(SerializationError, match="levels deep"):
        values.decode(b"[%b]" % data, flags)


def test_the_limit_of_an_entry_counts_its_serialized_bytes() -> None:
    assert ValueCodec("bytes").encode(bytes(MAX_VALUE_BYTES))[1] == RAW
    assert isinstance(ValueCodec("bytes").encode(bytes(MAX_VALUE_BYTES + 1))[0], Large)
    assert isinstance(ValueCodec("cbor").encode("x" * MAX_VALUE_BYTES)[0], Large)


@pytest.mark.parametrize("serializer", ["yaml", ""])
def test_an_unknown_serializer_is_a_value_error(serializer: str) -> None:
    with pytest.raises(ValueError, match="cbor"):
        ValueCodec(serializer)


def test_an_object_that_is_no_serializer_is_a_type_error() -> None:
    with pytest.raises(TypeError):
        ValueCodec(object())  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("ttl", "expected"),
    [
        (None, None),
        (math.inf, None),
        (5, 5.0),
        (0.25, 0.25),
        (timedelta(minutes=2), 120.0),
        (0, 0.0),
        (-3, -1.0),
        (-math.inf, -1.0),
        (timedelta(seconds=-1), -1.0),
        (1e300, 1e15),
        (timedelta.max, timedelta.max.total_seconds()),
    ],
)
def test_a_ttl_is_seconds_or_none_for_never(ttl: Any, expected: float | None) -> None:
    assert seconds(ttl) == expected


@pytest.mark.parametrize("ttl", ["five", True, object(), math.nan])
def test_an_invalid_ttl_is_an_error(ttl: Any) -> None:
    with pytest.raises((TypeError, ValueError)):
        seconds(ttl)


def _references(depth: int) -> bytes:
    """A list of lists, each of which holds the one before twice, as the member of a set: hashing it
    would take 2 ** depth steps."""
    item = b"\xd8\x1c\x82\x01\x02"
    pairs = (b"\xd8\x1c\x82" + 2 * (b"\xd8\x1d" + cbor2.dumps(at)) for at in range(depth))
    return b"\xd9\x01\x02" + b"\x98" + bytes((depth + 1,)) + item + b"".join(pairs)


@pytest.mark.parametrize(
    "data",
    [
        _references(100),
        b"\xd9\x01\x00\x82" + cbor2.dumps("x" * 100) + b"\xd8\x19\x00",  # a text again, by number
        b"\xc2\x59\x04\x01" + b"\xff" * 1025,  # an integer of 1025 bytes
        b"\xc3\x59\x04\x01" + b"\xff" * 1025,
        b"\xd8\x1e\x82\xc2\x59\x04\x01" + b"\xff" * 1025 + b"\x03",  # in a fraction
        b"\xc2\x9b" + b"\xff" * 8,  # an invalid byte string
        b"\xd8\x23" + cbor2.dumps("a+"),  # a regular expression
        b"\xd8\x24" + cbor2.dumps("To: a\n"),  # a mail, which is parsed with them
        b"\xd8\x1e\x82\xd8\x1e\x82\x01\x02\x03",  # a fraction of fractions
        b"\x81" * 1_000_000,
        b"\x9b" + b"\xff" * 8,
        b"\x5b\x7f" + b"\xff" * 7,
        b"\xbf" * 500,
    ],
)
def test_a_value_that_would_blow_up_in_its_reader_is_refused(data: bytes) -> None:
    with pytest.raises(SerializationError):
        ValueCodec("cbor").decode(data, int(Encoding.CBOR))


@pytest.mark.parametrize(
    "value",
    [2**8191, -(2**8191), 2**64, Fraction(3, 4), Decimal("1.5"), {1, 2}],
)
def test_values_that_python_has_come_back_as_they_were(value: Any) -> None:
    data, flags = ValueCodec("cbor").encode(value)
    assert ValueCodec("cbor").decode(data, flags) == value


def test_an_integer_that_could_not_be_read_is_not_written() -> None:
    with pytest.raises(SerializationError, match="1024 bytes"):
        ValueCodec("cbor").encode(2**8192)


_WAYS: list[Callable[[Any], Any]] = [
    lambda inner: [inner],
    lambda inner: {"k": inner},
    lambda inner: frozenset([inner]),
]


@pytest.mark.parametrize("way", _WAYS)
def test_a_value_nested_too_deeply_to_be_read_is_not_written(way: Callable[[Any], Any]) -> None:
    values, value = ValueCodec("cbor"), way(1)
    for _ in range(MAX_DEPTH - 1):
        value = way(value)
    assert values.decode(*values.encode(value)) == value
    with pytest.raises(SerializationError, match="deep"):
        values.encode(way(value))


def test_a_value_nested_without_end_does_not_end_the_process() -> None:
    value: Any = 1
    for _ in range(20_000):
        value = [value]
    with pytest.raises(SerializationError, match="deep"):
        ValueCodec("cbor").encode(value)


def test_one_value_that_cannot_be_read_hides_no_other() -> None:
    values, found = ValueCodec("cbor"), {}
    good, bad = values.encode([1]), ValueCodec("pickle").encode({1, 2})
    datas, flags = zip(good, bad, good, strict=True)

    def decode() -> None:
        for key, value in values.decode_many("abc", datas, bytes(flags), [b"a", b"b", b"c"]):
            found[key] = value

    with pytest.raises(SerializationError):
        decode()
    assert found == {"a": [1], "c": [1]}


def test_whitespace_around_the_secret_in_the_environment_is_ignored() -> None:
    secret = "a secret that is long enough to sign with"
    clean, typed = (find_secret(None, {VARIABLE: text}) for text in (secret, f" {secret}\r\n"))
    assert clean is not None
    assert typed is not None
    assert typed.keys() == clean.keys()
    assert find_secret(None, {VARIABLE: "\n"}) is None
