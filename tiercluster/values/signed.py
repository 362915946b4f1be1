"""The stored form of a signed pickle, and the secret that signs it.

The stored form consists of these `sections`:

    signature | salt and tag of the arrays | the pickle | an array | ...

The signature is an HMAC-SHA256 of the key with its namespace, of the result's trace, and of the
next two sections. The arrays may be gigabytes, so their tag is a GMAC (NIST SP 800-38D), which is
several times as fast. Its key is derived from the secret and the salt, and serves one value only.

The reasons: docs/design/values.md#signed-pickles.
"""

from __future__ import annotations

import hmac
import os
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib import import_module
from itertools import chain
from typing import Any, Final, NamedTuple

from tiercluster.errors import SerializationError
from tiercluster.platforms.memory import discard_pages

from . import sections
from .limits import MAX_VALUE_BYTES
from .sections import Buffer, Sliceable

VARIABLE: Final = "TIERCLUSTER_HMAC_KEY"
MIN_KEY_BYTES: Final = 16
STEP_BYTES: Final = 32 * 2**20  # arrays are authenticated in steps, so other threads can run

HmacKey = str | bytes | Sequence[str | bytes]

# A framework adapter may sign untrusted bytes with the same secret. Its messages begin with a
# digit, so none of its signatures is valid here.
_SIGNING = b"signed pickle 2"
_DERIVING = b"key of the arrays 1"
_ARRAYS = struct.Struct(">Q32s16s")  # the number of arrays, the salt and the GMAC tag
_NO_ARRAYS = _ARRAYS.pack(0, b"", b"")
_NONCE = bytes(12)  # each key is used once
_FORGED = (
    "its pickle was not signed for this key with this client's secret, so it was not loaded; all "
    f"who share results need the same {VARIABLE}"
)


def checked_secrets(hmac_key: object, name: str = "hmac_key") -> tuple[bytes, ...]:
    """Convert one secret, or a list of secrets, to a tuple of bytes.

    Raises:
        ValueError: The list is empty, or a secret is not a str or bytes of at least MIN_KEY_BYTES.
    """
    given: Any = hmac_key if isinstance(hmac_key, list | tuple) else [hmac_key]
    found = tuple(os.fsencode(key) if isinstance(key, str) else key for key in given)
    if not found or not all(isinstance(key, bytes) and len(key) >= MIN_KEY_BYTES for key in found):
        raise ValueError(
            f"{name} must be a str or bytes of at least {MIN_KEY_BYTES} bytes, or a list of them"
        )
    return found


class Secret:
    """The keys with which a client signs pickles. They show in no `repr` and cannot be pickled."""

    def __init__(self, keys: tuple[bytes, ...] = ()) -> None:
        self._keys = keys

    def keys(self) -> tuple[bytes, ...]:
        """Return all accepted keys, the signing key first; SerializationError if unavailable."""
        return self._keys

    def __reduce__(self) -> tuple[Any, ...]:
        raise SerializationError("a secret cannot be pickled")


def secret_of(
    hmac_key: HmacKey | None, environment: Mapping[str, str], of_line: bytes = b""
) -> Secret | None:
    """Return a client's signing secret from the first source that has one, or None.

    Args:
        hmac_key: The client's argument of that name.
        environment: The environment variables.
        of_line: The secret in the client's credential string, if any.

    Raises:
        ValueError: The secret is too short.
    """
    if hmac_key is not None:
        return Secret(checked_secrets(hmac_key))
    text = environment.get(VARIABLE) or of_line
    return Secret(checked_secrets(text, VARIABLE)) if text else None


class Pickled(NamedTuple):
    """A value as a pickle of protocol 5."""

    stream: bytes
    arrays: Sequence[Buffer]


class Binding(NamedTuple):
    """The context that a pickle's signature covers, so that it cannot be reused elsewhere.

    Attributes:
        encoded_key: The key of its entry, with the namespace.
        trace: The stored list of the inputs that the cached function has read, which must be
            unchanged for the pickle to be loaded.
    """

    encoded_key: bytes
    trace: bytes


def sign(pickled: Pickled, secret: Secret, binding: Binding) -> list[Buffer]:
    """Sign a pickle, and return the buffers to store. The arrays are not copied."""
    key = secret.keys()[0]
    of_arrays = _NO_ARRAYS
    if pickled.arrays:
        salt = os.urandom(32)
        of_arrays = _ARRAYS.pack(len(pickled.arrays), salt, _tag(key, salt, pickled.arrays))
    signed = (of_arrays, pickled.stream)
    signature = _hmac(key, (_SIGNING, *binding, *signed))
    return sections.join([buffer] for buffer in (signature, *signed, *pickled.arrays))


def verified(data: Buffer, secret: Secret, binding: Binding) -> Pickled:
    """Verify a signed pickle, and return it unloaded. Its arrays are views of writable ``data``.

    Raises:
        SerializationError: ``data`` was not signed with this secret for this binding.
    """
    # The pickle is copied before it is checked. Otherwise:
    # 1. We map a file, and find the signature valid.
    # 2. Another process writes into that file, which changes our mapped pages.
    # 3. We load the pickle of that process.
    found = sections.split(data)
    try:
        signature, of_arrays, stream = [_moved_out(next(found)) for _ in range(3)]
        message = (_SIGNING, *binding, of_arrays, stream)
        key = _signer(secret.keys(), message, signature)
        count, salt, tag = _ARRAYS.unpack(of_arrays)
        arrays = [next(found) for _ in range(count)]
    except ValueError:  # it is cut off
        raise SerializationError(_FORGED) from None
    if arrays and not hmac.compare_digest(tag, _tag(key, salt, arrays)):
        raise SerializationError(_FORGED)
    return Pickled(stream, arrays)


def _moved_out(section: memoryview) -> bytes:
    """Copy a writable section, and free the memory of a long one."""
    copy = bytes(section)
    if len(section) > MAX_VALUE_BYTES:
        discard_pages(section)
    return copy


def signed_anew(
    data: Sliceable, origin: tuple[Iterable[bytes], Binding] | None, key: bytes, binding: Binding
) -> bytes:
    """Re-sign a stored pickle, and return the bytes that must replace the start of ``data``.

    Args:
        data: The signed pickle. It is read in steps, and is not unpickled.
        origin: The accepted keys and the binding of the existing signature. With None, any pickle
            is signed without a check.
        key: The key for the new signature.
        binding: The binding for the new signature.

    Raises:
        SerializationError: ``data`` is truncated, or was not signed as ``origin`` says.
    """
    # Each byte is read once, for the check and for the new signature. Otherwise another process
    # could let us check one pickle, and sign another.
    signers, signed_for = origin or ((), binding)
    found = sections.spans(data)
    keys = [key, *signers]
    salt = os.urandom(32)
    try:
        signature = _small_section(data, next(found), 32)
        of_arrays = _small_section(data, next(found), _ARRAYS.size)
        stream = next(found)
        count, old_salt, old_tag = _ARRAYS.unpack(of_arrays)
        gmacs = (
            [_gmac(key, salt), *(_gmac(signer, old_salt) for signer in keys[1:])] if count else []
        )
        arrays = (next(found) for _ in range(count))
        _feed([gmac.authenticate_additional_data for gmac in gmacs], data, arrays)
    except ValueError:  # it is cut off
        raise SerializationError(_FORGED) from None
    tag, *old_tags = [_tag_of(gmac) for gmac in gmacs] or [old_tag] * len(keys)
    new_of_arrays = _ARRAYS.pack(count, salt, tag) if count else _NO_ARRAYS
    new = _begin_hmac(key, (_SIGNING, *binding, new_of_arrays))
    olds = [_begin_hmac(signer, (_SIGNING, *signed_for, of_arrays)) for signer in keys[1:]]
    _feed([mac.update for mac in (new, *olds)], data, [stream])
    proofs = (mac.digest() + arrays_tag for mac, arrays_tag in zip(olds, old_tags, strict=True))
    if origin and not any(hmac.compare_digest(signature + old_tag, proof) for proof in proofs):
        raise SerializationError(_FORGED)
    return b"".join(sections.join([[new.digest()], [new_of_arrays]]))


def _small_section(data: Sliceable, span: tuple[int, int], size_bytes: int) -> bytes:
    start, end = span
    if end - start != size_bytes:
        raise ValueError("a section has the wrong size")
    return bytes(data[start:end])


def _feed(
    updates: Sequence[Callable[[Buffer], object]], data: Sliceable, spans: Iterable[tuple[int, int]]
) -> None:
    """Pass each span of ``data``, preceded by its length, to every MAC function in ``updates``."""
    for start, end in spans:
        steps = (data[at : min(at + STEP_BYTES, end)] for at in range(start, end, STEP_BYTES))
        for step in chain([(end - start).to_bytes(8, "big")], steps):
            for update in updates:
                update(step)


def _signer(keys: Iterable[bytes], message: Sequence[bytes], signature: bytes) -> bytes:
    for key in keys:
        if hmac.compare_digest(signature, _hmac(key, message)):
            return key
    raise SerializationError(_FORGED)


def _hmac(key: bytes, parts: Iterable[bytes]) -> bytes:
    return _begin_hmac(key, parts).digest()


def _begin_hmac(key: bytes, parts: Iterable[bytes]) -> hmac.HMAC:
    signed = hmac.new(key, b"tiercluster", "sha256")
    for part in parts:
        signed.update(len(part).to_bytes(8, "big"))
        signed.update(part)
    return signed


def _tag(key: bytes, salt: bytes, arrays: Iterable[Buffer]) -> bytes:
    gmac = _gmac(key, salt)
    for array in arrays:
        _feed([gmac.authenticate_additional_data], memoryview(array), [(0, len(array))])
    return _tag_of(gmac)


def _gmac(key: bytes, salt: bytes) -> Any:
    ciphers = import_module("cryptography.hazmat.primitives.ciphers")  # most clients never need it
    algorithm = ciphers.algorithms.AES(_hmac(key, (_DERIVING, salt)))
    return ciphers.Cipher(algorithm, ciphers.modes.GCM(_NONCE)).encryptor()


def _tag_of(gmac: Any) -> bytes:
    gmac.finalize()
    return bytes(gmac.tag)
