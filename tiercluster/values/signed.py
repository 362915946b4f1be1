"""Signs pickles with a shared secret, and verifies them before they are loaded.

A signed pickle consists of these `sections`:

    signature | arrays header (count, salt and tag) | the pickle | an array | ...

The signature is an HMAC-SHA256 of the cache key with its namespace, of the result's recorded
inputs, and of the next two sections. The arrays may be gigabytes, so their tag is a GMAC (NIST SP
800-38D), which is several times as fast. Its key is derived from the secret and the salt, and is
used for one value only.

See docs/design/values.md#signed-pickles for the reasons.
"""

from __future__ import annotations

import hmac
import os
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib import import_module
from typing import Any, Final, NamedTuple

from tiercluster.common.credentials import HMAC_KEY_FILE, is_line, parse_line
from tiercluster.common.setting_text import read_secret_file, read_variable
from tiercluster.errors import SerializationError
from tiercluster.platforms.memory import discard_pages

from . import sections
from .limits import MAX_VALUE_BYTES
from .sections import Buffer, Sliceable

VARIABLE: Final = "TIERCLUSTER_HMAC_KEY"
HOW_TO_GET_SECRET: Final = (
    "get credentials that include the signing secret (`tiercluster keygen --client NAME` adds it), "
    f"or set {VARIABLE} to a secret that all users of the cache share"
)
MIN_KEY_BYTES: Final = 16
STEP_BYTES: Final = 32 * 2**20  # Arrays are authenticated in steps, so that other threads can run.

HmacKey = str | bytes | Sequence[str | bytes]

# Each use of the secret has its own prefix. A framework adapter may sign untrusted bytes with the
# same secret, but its messages begin with a digit, so none of its signatures is valid here.
_SIGNATURE_PREFIX = b"signed pickle 2"
_KEY_DERIVATION_PREFIX = b"key of the arrays 1"

_SIGNATURE_BYTES = 32
_SALT_BYTES = 32
_ARRAYS_HEADER = struct.Struct(">Q32s16s")  # the number of arrays, the salt and the GMAC tag
_HEADER_WITHOUT_ARRAYS = _ARRAYS_HEADER.pack(0, b"", b"")
_NONCE = bytes(12)  # A constant nonce is safe, because each key is used only once.
_BAD_SIGNATURE_MESSAGE = (
    "its pickle was not signed for this key with this client's secret, so it was not loaded; "
    f"everyone who shares results needs the same secret, in their credentials or in {VARIABLE}"
)


# --- Secrets --------------------------------------------------------------------------------------


def checked_secrets(hmac_key: object, name: str = "hmac_key") -> tuple[bytes, ...]:
    """Convert one secret, or a list of secrets, to a tuple of bytes.

    Args:
        hmac_key: The secret or secrets, as the user has given them.
        name: The argument or environment variable that they came from, for the error message.

    Raises:
        ValueError: The list is empty, or a secret is not a str or bytes of at least MIN_KEY_BYTES.
    """
    secrets: Any = hmac_key if isinstance(hmac_key, list | tuple) else [hmac_key]
    keys = tuple(os.fsencode(secret) if isinstance(secret, str) else secret for secret in secrets)

    are_valid = all(isinstance(key, bytes) and len(key) >= MIN_KEY_BYTES for key in keys)
    if not keys or not are_valid:
        raise ValueError(
            f"{name} must be a str or bytes of at least {MIN_KEY_BYTES} bytes, or a list of them"
        )
    return keys


class Secret:
    """The keys with which a client signs pickles. They never appear in a `repr` or a pickle."""

    def __init__(self, keys: tuple[bytes, ...] = ()) -> None:
        self._keys = keys

    def keys(self) -> tuple[bytes, ...]:
        """Return all keys whose signatures are accepted. The first is used for signing.

        A subclass that loads its keys on demand raises `SerializationError` if that fails.
        """
        return self._keys

    def __reduce__(self) -> tuple[Any, ...]:
        raise SerializationError("a secret cannot be pickled")


class DirectorySecret(Secret):
    """The secret in a directory of credentials.

    If its file is unusable, only `keys` fails, so a client that needs no secret goes on working.
    """

    def __init__(self, file: str) -> None:
        super().__init__()
        self._file = file
        self._problem: str | None = None
        try:
            self._keys = checked_secrets(read_secret_file(file), name="its content")
        except ValueError as error:
            self._problem = f"the secret file {file} cannot be used: {error}"

    def keys(self) -> tuple[bytes, ...]:
        if self._problem is not None:
            raise SerializationError(self._problem)
        return self._keys

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave the secret out: a copy reads the same directory on its own machine."""
        return DirectorySecret, (self._file,)


def find_secret(
    hmac_key: HmacKey | None, environment: Mapping[str, str], credentials: str | None = None
) -> Secret | None:
    """Return a client's signing secret from the first of three sources that has one, or None.

    Args:
        hmac_key: The client's argument of that name.
        environment: The environment variables.
        credentials: The client's token, or the directory of its credentials.

    Raises:
        ValueError: The secret is too short, or the token is damaged.
    """
    if hmac_key is not None:
        return Secret(checked_secrets(hmac_key))

    configured_key = read_variable(environment, VARIABLE)
    if configured_key:
        return Secret(checked_secrets(configured_key, name=VARIABLE))

    if not credentials:
        return None
    if is_line(credentials):
        key = parse_line(credentials).hmac_key
        return Secret(checked_secrets(key)) if key else None

    file = os.path.abspath(os.path.join(os.path.expanduser(credentials), HMAC_KEY_FILE))
    return DirectorySecret(file) if os.path.lexists(file) else None


# --- Signing and verifying ------------------------------------------------------------------------


class Pickled(NamedTuple):
    """A pickle of protocol 5, and its out-of-band buffers."""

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

    # An HMAC would be slow for large arrays. So they get a faster authentication tag of their own,
    # which goes into a header, and the signature covers only that header and the pickle.
    if pickled.arrays:
        salt = os.urandom(_SALT_BYTES)
        tag = _compute_arrays_tag(key, salt, pickled.arrays)
        arrays_header = _ARRAYS_HEADER.pack(len(pickled.arrays), salt, tag)
    else:
        arrays_header = _HEADER_WITHOUT_ARRAYS

    signature = _compute_signature(key, binding, arrays_header, pickled.stream)
    contents = [signature, arrays_header, pickled.stream, *pickled.arrays]
    return sections.join([content] for content in contents)


def verify(data: Buffer, secret: Secret, binding: Binding) -> Pickled:
    """Check the signature of a stored pickle, and return the pickle without loading it.

    If ``data`` is writable, the returned arrays are views of it.

    Raises:
        SerializationError: ``data`` was not signed with this secret for this binding.
    """
    remaining_sections = sections.split(data)
    try:
        # Copy the pickle before checking it. ``data`` may be a mapped file, which another process
        # could overwrite after we have found the signature valid.
        signature = _copy_and_free(next(remaining_sections))
        arrays_header = _copy_and_free(next(remaining_sections))
        stream = _copy_and_free(next(remaining_sections))
        key = _find_signing_key(secret, signature, binding, arrays_header, stream)

        array_count, salt, tag = _ARRAYS_HEADER.unpack(arrays_header)
        arrays = [next(remaining_sections) for _ in range(array_count)]
    except ValueError:  # The data is truncated.
        raise SerializationError(_BAD_SIGNATURE_MESSAGE) from None

    if arrays and not hmac.compare_digest(tag, _compute_arrays_tag(key, salt, arrays)):
        raise SerializationError(_BAD_SIGNATURE_MESSAGE)
    return Pickled(stream, arrays)


def _copy_and_free(section: memoryview) -> bytes:
    """Copy a writable section, and free the memory of the original if it is long."""
    copy = bytes(section)
    if len(section) > MAX_VALUE_BYTES:
        discard_pages(section)
    return copy


def _find_signing_key(
    secret: Secret, signature: bytes, binding: Binding, arrays_header: bytes, stream: bytes
) -> bytes:
    """Return the key that produced the signature, raising SerializationError if none did."""
    for key in secret.keys():  # noqa: SIM118 - not a dict
        expected_signature = _compute_signature(key, binding, arrays_header, stream)
        if hmac.compare_digest(signature, expected_signature):
            return key
    raise SerializationError(_BAD_SIGNATURE_MESSAGE)


# --- Replacing a signature ------------------------------------------------------------------------


class Origin(NamedTuple):
    """What the existing signature of a pickle must match, for the pickle to be signed again.

    Attributes:
        keys: The trusted signing keys. Any one of them may have made the signature.
        binding: The cache key and the inputs that the signature must cover.
    """

    keys: Iterable[bytes]
    binding: Binding


def replace_signature(
    data: Sliceable, origin: Origin | None, new_key: bytes, new_binding: Binding
) -> bytes:
    """Sign a stored pickle again, and return the bytes that must replace the start of ``data``.

    Args:
        data: The signed pickle. It is read in steps, and is not unpickled.
        origin: What the existing signature must match. With None, it is not checked.
        new_key: The signing key for the new signature.
        new_binding: The cache key and the inputs that the new signature is to cover.

    Raises:
        SerializationError: ``data`` is truncated, or its signature does not match ``origin``.
    """
    trusted_keys = [] if origin is None else list(origin.keys)

    # Each byte is read only once, both to check it and to sign it. Otherwise another process could
    # let us check one pickle, and then sign a different one.
    try:
        stored = _StoredPickle(data)
        new_arrays_header, matching_keys = stored.authenticate_arrays(new_key, trusted_keys)
    except ValueError:  # The data is truncated.
        raise SerializationError(_BAD_SIGNATURE_MESSAGE) from None

    new_mac = _start_signature(new_key, new_binding, new_arrays_header)
    if origin is None:
        stored.feed_pickle_to([new_mac])
    else:
        # We do not know which key made the old signature, so recompute it with each candidate.
        old_macs = [
            _start_signature(key, origin.binding, stored.arrays_header) for key in matching_keys
        ]
        stored.feed_pickle_to([new_mac, *old_macs])
        if not any(hmac.compare_digest(stored.signature, mac.digest()) for mac in old_macs):
            raise SerializationError(_BAD_SIGNATURE_MESSAGE)

    header_buffers = sections.join([[new_mac.digest()], [new_arrays_header]])
    return b"".join(header_buffers)


class _StoredPickle:
    """Reads a signed pickle step by step, so that it never has to be in memory as a whole.

    The constructor and `authenticate_arrays` raise ValueError if the data is malformed.
    """

    def __init__(self, data: Sliceable) -> None:
        self._data = data
        self._remaining_spans = sections.spans(data)
        self.signature = self._read_next_section(_SIGNATURE_BYTES)
        self.arrays_header = self._read_next_section(_ARRAYS_HEADER.size)
        self._pickle_span = next(self._remaining_spans)

    def _read_next_section(self, expected_bytes: int) -> bytes:
        start, end = next(self._remaining_spans)
        if end - start != expected_bytes:
            raise ValueError("a section has the wrong size")
        return bytes(self._data[start:end])

    def authenticate_arrays(
        self, new_key: bytes, old_keys: list[bytes]
    ) -> tuple[bytes, list[bytes]]:
        """Compute a new tag for the arrays and check their old tag, in a single pass over them.

        Returns:
            The new header for the arrays, and those of ``old_keys`` that match the old tag.
        """
        array_count, old_salt, old_tag = _ARRAYS_HEADER.unpack(self.arrays_header)
        if array_count == 0:
            return _HEADER_WITHOUT_ARRAYS, old_keys

        new_salt = os.urandom(_SALT_BYTES)
        new_gmac = _start_gmac(new_key, new_salt)
        old_gmacs = {key: _start_gmac(key, old_salt) for key in old_keys}
        self._feed_arrays_to([new_gmac, *old_gmacs.values()], array_count)

        new_header = _ARRAYS_HEADER.pack(array_count, new_salt, _finish_gmac(new_gmac))
        matching_keys = [
            key
            for key, gmac in old_gmacs.items()
            if hmac.compare_digest(old_tag, _finish_gmac(gmac))
        ]
        return new_header, matching_keys

    def _feed_arrays_to(self, gmacs: Sequence[Any], array_count: int) -> None:
        for _ in range(array_count):
            start, end = next(self._remaining_spans)
            for chunk in _read_with_length(self._data, start, end):
                for gmac in gmacs:
                    gmac.authenticate_additional_data(chunk)

    def feed_pickle_to(self, macs: Sequence[hmac.HMAC]) -> None:
        """Read the pickle once, and update each of the HMACs with it."""
        start, end = self._pickle_span
        for chunk in _read_with_length(self._data, start, end):
            for mac in macs:
                mac.update(chunk)


# --- Message authentication codes -----------------------------------------------------------------


def _compute_signature(key: bytes, binding: Binding, arrays_header: bytes, stream: bytes) -> bytes:
    parts = (_SIGNATURE_PREFIX, binding.encoded_key, binding.trace, arrays_header, stream)
    return _start_hmac(key, parts).digest()


def _start_signature(key: bytes, binding: Binding, arrays_header: bytes) -> hmac.HMAC:
    """Return the HMAC of `_compute_signature`, before the pickle has been fed to it."""
    return _start_hmac(key, (_SIGNATURE_PREFIX, binding.encoded_key, binding.trace, arrays_header))


def _start_hmac(key: bytes, parts: Iterable[bytes]) -> hmac.HMAC:
    """Return an HMAC that has been fed these parts. A length before each keeps them apart."""
    mac = hmac.new(key, b"tiercluster", "sha256")
    for part in parts:
        mac.update(len(part).to_bytes(8, "big"))
        mac.update(part)
    return mac


def _compute_arrays_tag(key: bytes, salt: bytes, arrays: Iterable[Buffer]) -> bytes:
    gmac = _start_gmac(key, salt)
    for array in arrays:
        for chunk in _read_with_length(memoryview(array), start=0, end=len(array)):
            gmac.authenticate_additional_data(chunk)
    return _finish_gmac(gmac)


def _start_gmac(key: bytes, salt: bytes) -> Any:
    # Import cryptography only now, because most clients never need it.
    ciphers = import_module("cryptography.hazmat.primitives.ciphers")
    single_use_key = _start_hmac(key, (_KEY_DERIVATION_PREFIX, salt)).digest()
    cipher = ciphers.Cipher(ciphers.algorithms.AES(single_use_key), ciphers.modes.GCM(_NONCE))
    return cipher.encryptor()


def _finish_gmac(gmac: Any) -> bytes:
    gmac.finalize()
    return bytes(gmac.tag)


def _read_with_length(data: Sliceable, start: int, end: int) -> Iterator[Buffer]:
    """Yield the length of a span of ``data`` as 8 bytes, and then its contents in chunks."""
    yield (end - start).to_bytes(8, "big")
    for offset in range(start, end, STEP_BYTES):
        yield data[offset : min(offset + STEP_BYTES, end)]
