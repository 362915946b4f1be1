"""The signatures that adapters put on values with large arrays, and on long bytes."""

from __future__ import annotations

import hmac
import pickle
from typing import Any

import pytest

from tiercluster.contrib.signing import AppendingCodec, SignedCodec
from tiercluster.errors import SerializationError
from tiercluster.procedures.failures import NotSigned
from tiercluster.values import signed
from tiercluster.values.encodings import RAW, Encoding
from tiercluster.values.pieces import joined

SECRET = b"sixteen bytes or more"
KEY = b"\0key"
CONTENT = bytes(range(256)) * 400
CUSTOM = int(Encoding.CUSTOM)

each_kind_of_value = pytest.mark.parametrize(
    "value", [CONTENT, pickle.PickleBuffer(CONTENT)], ids=["bytes", "array"]
)


def stored(value: Any) -> bytes:
    buffers, _ = SignedCodec(SECRET, "pickle").encode_buffers(value, KEY)
    return joined(buffers)


@each_kind_of_value
def test_a_value_is_read_only_under_its_key_and_with_its_secret(value: Any) -> None:
    other_secret = b"another secret of some length"
    data = stored(value)
    assert SignedCodec([other_secret, SECRET], "pickle").decode(data, CUSTOM, KEY) == CONTENT
    for secret, key in (other_secret, KEY), (SECRET, b"\0other"):
        with pytest.raises(NotSigned):
            SignedCodec(secret, "pickle").decode(data, CUSTOM, key)


@each_kind_of_value
def test_a_changed_or_shortened_value_is_refused(value: Any) -> None:
    data = stored(value)
    changed = data[:-1] + b"!"
    for spoilt in changed, data[:-1], data[:100]:
        with pytest.raises(NotSigned):
            SignedCodec(SECRET, "pickle").decode(spoilt, CUSTOM, KEY)


def test_a_client_that_did_not_ask_for_pickle_loads_none() -> None:
    with pytest.raises(SerializationError, match="written with pickle; this client reads cbor"):
        SignedCodec(SECRET, "cbor").decode(stored(pickle.PickleBuffer(CONTENT)), CUSTOM, KEY)


def test_adapters_and_cached_functions_do_not_accept_each_others_signatures() -> None:
    secret = signed.Secret((SECRET,))
    binding = signed.Binding(KEY, trace=b"")
    with pytest.raises(SerializationError, match="not signed"):
        signed.verify(stored(pickle.PickleBuffer(CONTENT)), secret, binding)

    result = signed.sign(signed.Pickled(pickle.dumps(1), arrays=()), secret, binding)
    with pytest.raises(NotSigned):
        SignedCodec(SECRET, "pickle").decode(joined(result), CUSTOM, KEY)


def test_long_bytes_with_an_hmac_as_earlier_releases_stored_them_are_read() -> None:
    body = bytes((RAW,)) + CONTENT
    signature = hmac.digest(SECRET, b"4:" + KEY + body, "sha256")
    assert SignedCodec(SECRET, "bytes").decode(signature + body, CUSTOM, KEY) == CONTENT


@each_kind_of_value
def test_an_appended_signature_covers_the_value_its_flags_and_its_key(value: Any) -> None:
    buffers, flags = AppendingCodec(SECRET, "pickle").encode_buffers(value, KEY)
    data = joined(buffers)
    reader = SignedCodec(SECRET, "pickle")
    assert reader.decode(data, flags, KEY) == CONTENT

    changed = data[:1000] + b"!" + data[1001:]
    for spoilt in changed, data[:-32], data + b".", data[:20], b"":
        with pytest.raises(NotSigned):
            reader.decode(spoilt, flags, KEY)
    for other_flags, key in (RAW, KEY), (CUSTOM, KEY), (flags, b"\0other"):
        with pytest.raises(NotSigned):
            reader.decode(data, other_flags, key)
