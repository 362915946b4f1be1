"""The signatures that the frameworks' adapters put on their values.

A signature is an HMAC of a value's key, flags and bytes. It stands in one of two places:

    signature | flags of the value | value      stored with the flags CUSTOM
    value | signature                           stored with the value's own flags

In the first form, zeros after the flags keep the arrays of a value in sections aligned. The second
form is for pickles: Python ignores what follows a pickle, so a reader without a secret can load it.

An HMAC is slow for megabytes. So a pickle with large arrays may also be signed as the result of a
cached function is (`signed.py`), and long bytes as if they were its array.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from tiercluster.errors import SerializationError

from . import sections, signed
from .encodings import IN_SECTIONS, Encoding
from .pieces import Piece, view_of
from .sections import ALIGNMENT, Sliceable

SIGNATURE_BYTES: Final = 32

# The result of `signed.sign` begins with this header of its first section. No HMAC looks like it.
_SECTIONS_START = sections.join([[bytes(SIGNATURE_BYTES)]])[0]
_SIGNATURE_LAST = frozenset(map(int, (Encoding.RAW, Encoding.PICKLE, Encoding.PICKLE_SECTIONS)))


class ValueSpan(NamedTuple):
    """Where a value is among the stored bytes, and how it is encoded."""

    start: int
    end: int
    flags: int


def header_of(flags: int) -> bytes:
    """Return the bytes that state a value's flags, between the signature and the value."""
    size_bytes = ALIGNMENT - SIGNATURE_BYTES if flags in IN_SECTIONS else 1
    return bytes((flags,)).ljust(size_bytes, b"\0")


def signature_of(buffers: Iterable[Piece], flags: int, secret: bytes, encoded_key: bytes) -> bytes:
    """Return the signature of an encoded value."""
    mac = _start_signature(secret, encoded_key, header_of(flags))
    for buffer in buffers:
        mac.update(view_of(buffer))
    return mac.digest()


def find_signed_value(
    data: Sliceable, flags: int, secrets: Sequence[bytes], encoded_key: bytes
) -> ValueSpan | None:
    """Locate the value in stored bytes; None unless one of the secrets has signed it with an HMAC.

    ``data`` is read in steps, so it need not be in memory.
    """
    if len(data) <= SIGNATURE_BYTES:
        return None

    if flags in _SIGNATURE_LAST:
        span = ValueSpan(0, len(data) - SIGNATURE_BYTES, flags)
        header = header_of(flags)
        signature = bytes(data[span.end : len(data)])
    else:
        value_flags = data[SIGNATURE_BYTES : SIGNATURE_BYTES + 1][0]
        span = ValueSpan(SIGNATURE_BYTES + len(header_of(value_flags)), len(data), value_flags)
        header = bytes(data[SIGNATURE_BYTES : span.start])
        signature = bytes(data[:SIGNATURE_BYTES])

    for secret in secrets:
        mac = _start_signature(secret, encoded_key, header)
        for offset in range(span.start, span.end, signed.STEP_BYTES):
            mac.update(data[offset : min(offset + signed.STEP_BYTES, span.end)])
        if hmac.compare_digest(signature, mac.digest()):
            return span
    return None


def has_signed_arrays(data: Sliceable, flags: int) -> bool:
    """Return whether stored bytes have the form that `signed.sign` gives them."""
    return flags not in _SIGNATURE_LAST and data[: len(_SECTIONS_START)] == _SECTIONS_START


def is_signed(data: Sliceable, flags: int, secrets: Sequence[bytes], encoded_key: bytes) -> bool:
    """Return whether an adapter has signed stored bytes, in any form, with one of the secrets."""
    if not secrets:
        return False
    if not has_signed_arrays(data, flags):
        return find_signed_value(data, flags, secrets, encoded_key) is not None

    # Unlike `signed.verify`, this checks the value in steps. We do not need the new signature.
    binding = binding_of(encoded_key)
    try:
        signed.replace_signature(data, signed.Origin(secrets, binding), secrets[0], binding)
    except SerializationError:
        return False
    return True


def binding_of(encoded_key: bytes) -> signed.Binding:
    """Return what `signed.sign` must cover besides an adapter's value.

    No encoded key begins with 0xFF. So a cached function never accepts what an adapter has signed,
    nor the other way round.
    """
    assert encoded_key, "a signature must cover the key"
    return signed.Binding(b"\xff" + encoded_key, trace=b"")


def _start_signature(secret: bytes, encoded_key: bytes, header: bytes) -> hmac.HMAC:
    assert encoded_key, "a signature must cover the key"
    return hmac.new(secret, b"%d:%b%b" % (len(encoded_key), encoded_key, header), "sha256")
