"""Validates the keys and namespaces that users pass, and converts them to bytes."""

from __future__ import annotations

from collections.abc import Sequence

from tiercluster.common.patterns import lazy_pattern
from tiercluster.errors import InvalidKey

from .limits import MAX_KEY_BYTES, MAX_NAMESPACE_BYTES

Key = str | bytes


def namespaced_key(namespace: bytes, key: bytes) -> bytes:
    """Encode a key as the namespace's length byte, the namespace, and the key."""
    return bytes((len(namespace),)) + namespace + key


# Each user namespace has companion namespaces for its locks and tags, so that scans
# and clears of data do not touch them. No user namespace starts with a NUL byte.
LOCKS_MARK = b"\0lock:"
TAGS_MARK = b"\0tags:"
# A tag's *token* is the internal entry whose removal invalidates the values stored with the tag.
# While that token is unreachable, a fallback token is used, whose id ends with this suffix.
SPARE_MARK = b"\0\0\0+"
CATALOG = b"\0functions"  # the namespace of `memoize/catalog/catalog.py`
UPLOADS = b"\0uploads"  # the namespace of the upload leases in `operations/parts.py`
MAX_USER_NAMESPACE_BYTES = MAX_NAMESPACE_BYTES - len(LOCKS_MARK)


def encode_key(key: Key) -> bytes:
    """Encode a key to 1 to 1024 bytes; InvalidKey says why that is impossible."""
    if isinstance(key, str):
        encoded = encode_text(key)
    elif isinstance(key, bytes):
        encoded = bytes(key)
    else:
        raise InvalidKey(f"a key must be str or bytes, not {type(key).__name__}")
    if not 0 < len(encoded) <= MAX_KEY_BYTES:
        raise InvalidKey(f"a key must be 1 to {MAX_KEY_BYTES} bytes long, not {len(encoded)}")
    return encoded


def encode_text(text: str) -> bytes:
    """Encode as UTF-8; lone surrogates from `decode_text` become the original bytes again."""
    try:
        return text.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError as error:
        raise InvalidKey(f"a key must be encodable as UTF-8: {error.reason}") from None


def decode_text(key: bytes) -> str:
    """Decode a key as UTF-8, turning invalid bytes into lone surrogates (PEP 383)."""
    return key.decode("utf-8", "surrogateescape")


def encode_prefix(prefix: Key) -> bytes:
    """Encode the start of a key, 0 to 1024 bytes; InvalidKey for anything else."""
    is_empty = isinstance(prefix, str | bytes) and not prefix
    return b"" if is_empty else encode_key(prefix)


def encode_namespace(namespace: str) -> bytes:
    """Encode a namespace; ValueError if it is too long or starts with a NUL byte."""
    if not isinstance(namespace, str):
        raise TypeError(f"a namespace must be str, not {type(namespace).__name__}")
    encoded = namespace.encode()
    if len(encoded) > MAX_USER_NAMESPACE_BYTES or encoded.startswith(b"\0"):
        raise ValueError(
            f"a namespace is at most {MAX_USER_NAMESPACE_BYTES} bytes and cannot start with NUL"
        )
    return encoded


def is_internal(encoded_key: bytes) -> bool:
    """Whether an encoded key is one of the cache's own, such as a lock or a tag."""
    # The first byte is the namespace's length. Only internal namespaces begin with a NUL byte.
    return encoded_key[0] > 0 and encoded_key[1] == 0


def is_token(encoded_key: bytes) -> bool:
    """Return whether an encoded key names the internal entry that keeps a tag's values valid."""
    return encoded_key.startswith(TAGS_MARK, 1)


def is_bookkeeping(encoded_key: bytes) -> bool:
    """Return whether a key is a lock, an upload's lease or in the catalog.

    An outdated entry of these kinds cannot make a read return an outdated value.
    """
    return is_internal(encoded_key) and encoded_key.startswith((CATALOG, UPLOADS, LOCKS_MARK), 1)


def own_tag_of(function: str) -> str:
    """Return the tag that a function's results carry if their keys do not identify them."""
    return f"\0{function}"


def fallback_tag_id(tag_id: bytes) -> bytes:
    """Return the id of a tag's fallback token, used while its primary token is unreachable."""
    return tag_id[: -len(SPARE_MARK)] + SPARE_MARK


def has_fallback_token(encoded_key: bytes) -> bool:
    """Return whether an encoded key names a tag's primary token, rather than its fallback token."""
    return is_token(encoded_key) and not encoded_key.endswith(SPARE_MARK)


def namespace_of(encoded_key: bytes) -> bytes:
    """Return an encoded key's namespace; for a lock or a tag, the user's namespace."""
    name = encoded_key[1 : 1 + encoded_key[0]]
    is_companion = name.startswith((LOCKS_MARK, TAGS_MARK))
    return name.partition(b":")[2] if is_companion else name


def scope_prefix(namespace: bytes) -> str:
    """Return the key prefix for a user's namespace within internal namespaces that all share.

    Those hold the bookkeeping of cached functions (CATALOG) and unfinished uploads (UPLOADS).
    """
    return f"{namespace.hex()}:"


_SCOPE_PREFIX = lazy_pattern(rb"((?:[0-9a-f]{2}){0,%d}):" % MAX_USER_NAMESPACE_BYTES)


def scope_of(prefix: bytes) -> bytes | None:
    """Return the user namespace that all keys with this encoded prefix belong to, or None.

    Internal keys, such as locks and catalog records, belong to the namespace that they serve.
    """
    name = namespace_of(prefix)

    # An encoded key consists of the namespace's length in one byte, the namespace, and the key.
    key_start = 1 + prefix[0]
    raw_namespace = prefix[1:key_start]

    # In the catalog and the uploads, each key begins with the user's namespace in hexadecimal.
    # Testing ``name`` would also match the locks and tags of those two, which belong to no user.
    if raw_namespace in (CATALOG, UPLOADS):
        match = _SCOPE_PREFIX().match(prefix, key_start)
        if match:
            name = bytes.fromhex(match[1].decode())

    is_internal_namespace = name.startswith(b"\0")
    return None if is_internal_namespace else name


# Separates keys that are encoded at once. If a key contains it, they are encoded one by one.
_KEY_SEPARATOR = "\x1e"


class Space:
    """One namespace: adds its prefix to keys and removes it again."""

    __slots__ = ("_prefix_text", "name", "prefix")

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.prefix = namespaced_key(name, b"")
        self._prefix_text = _prefix_as_text(self.prefix)

    def encode_key(self, key: Key) -> bytes:
        if type(key) is str and key.isascii() and 0 < len(key) <= MAX_KEY_BYTES:
            return self.prefix + key.encode()
        return self.prefix + encode_key(key)

    def encode_keys(self, keys: Sequence[Key]) -> list[bytes]:
        """Apply `encode_key` to each key; strings are encoded and checked in bulk."""
        # This is the hot path of bulk operations, so it avoids a Python loop over the keys.
        encoded = self._try_encoding_at_once(keys)
        if encoded and len(encoded) == len(keys):
            key_sizes = {size - len(self.prefix) for size in set(map(len, encoded))}
            if min(key_sizes) > 0 and max(key_sizes) <= MAX_KEY_BYTES:
                return encoded

        return [self.encode_key(key) for key in keys]

    def _try_encoding_at_once(self, keys: Sequence[Key]) -> list[bytes]:
        """Encode string keys in bulk, by joining them, encoding the text and splitting it again.

        If a key is not a string or contains the separator, the result has the wrong length.
        """
        prefix = self._prefix_text
        if prefix is None:
            return []
        try:
            joined = prefix + (_KEY_SEPARATOR + prefix).join(keys)  # type: ignore[arg-type]
            return joined.encode().split(_KEY_SEPARATOR.encode())
        except TypeError, UnicodeEncodeError:  # bytes; lone surrogates from `decode_text`
            return []

    def starting_with(self, prefix: Key) -> bytes:
        return self.prefix + encode_prefix(prefix)

    def text(self, encoded_key: bytes) -> str:
        """Strip this namespace from an encoded key, and return the user's key as text."""
        return decode_text(encoded_key[len(self.prefix) :])

    def locks(self) -> Space:
        """Return the internal namespace that holds this namespace's locks."""
        return Space(LOCKS_MARK + self.name)

    def tags(self) -> Space:
        """Return the internal namespace with the entries that keep this namespace's tags valid."""
        return Space(TAGS_MARK + self.name)

    def all_prefixes(self) -> list[bytes]:
        """Return the key prefixes of this namespace, and of its tags and locks."""
        return [space.prefix for space in (self, self.tags(), self.locks())]


def _prefix_as_text(prefix: bytes) -> str | None:
    """Return the prefix as text, or None if it cannot be used to encode keys in bulk."""
    try:
        text = prefix.decode()
    except UnicodeDecodeError:  # the length byte of a long namespace is not valid UTF-8
        return None
    return None if _KEY_SEPARATOR in text else text
