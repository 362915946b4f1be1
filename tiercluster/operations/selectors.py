"""Selectors, which describe the keys of a bulk delete by a prefix and an optional glob.

Messages, marks and logs carry a selector as bytes, in one of two forms:

    an encoded prefix                                              all keys that begin with it
    0xFF, three sizes, glob, separators, excluded, encoded prefix  only some; see `Selection`

No encoded prefix begins with 0xFF, because no namespace is that long.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Final

from tiercluster.errors import InvalidKey
from tiercluster.values.keys import (
    LOCKS_MARK,
    UPLOADS,
    Space,
    decode_text,
    encode_text,
    is_internal,
)
from tiercluster.values.limits import MAX_KEY_BYTES, MAX_NAMESPACE_BYTES

from .globs import compile_glob

MAX_FILTER_BYTES: Final = 255  # for the glob, the separators and the excluded key together
MAX_DECODED: Final = 2048  # selectors that are remembered

_FILTERED: Final = b"\xff"  # the first byte of a selector that is more than a prefix
_HEAD_BYTES: Final = 4  # that byte, and the three sizes

MAX_SELECTOR_BYTES: Final = _HEAD_BYTES + MAX_FILTER_BYTES + 1 + MAX_NAMESPACE_BYTES + MAX_KEY_BYTES


@dataclass(frozen=True)
class Selection:
    """A decoded selector.

    Attributes:
        prefix: The encoded start of the keys. If it is empty, all namespaces are selected, except
            those of locks and upload leases, on which running programs rely.
        glob: What the rest of a key must match.
        separators: The characters that a star in the glob does not match.
        excluded: One key that is not selected, without the prefix. Empty if there is none.
    """

    prefix: bytes
    glob: str = "*"
    separators: str = ""
    excluded: str = ""

    @cached_property
    def is_prefix(self) -> bool:
        """Whether all keys with the prefix are selected."""
        return bool(self.prefix) and self == Selection(self.prefix)

    @property
    def is_too_long(self) -> bool:
        return len(encode_text(self.glob + self.separators + self.excluded)) > MAX_FILTER_BYTES

    def encode(self) -> bytes:
        """Return this selection as bytes, for messages and logs.

        Raises:
            InvalidKey: The glob is too long.
        """
        if self.is_prefix:
            return self.prefix
        if self.is_too_long:
            raise InvalidKey(
                f"a pattern to delete can have at most {MAX_FILTER_BYTES} bytes from its first "
                "wildcard to its end"
            )

        fields = [encode_text(text) for text in (self.glob, self.separators, self.excluded)]
        sizes = bytes(len(field) for field in fields)
        return _FILTERED + sizes + b"".join(fields) + self.prefix

    def has(self, key: bytes) -> bool:
        """Return whether an encoded key is selected."""
        if not self.prefix:
            return not _is_lock_or_upload_lease(key)
        if not key.startswith(self.prefix):
            return False
        return self.is_prefix or self._matches_after_prefix(key)

    def _matches_after_prefix(self, key: bytes) -> bool:
        rest = decode_text(key[len(self.prefix) :])
        if self.excluded and rest == self.excluded:
            return False
        return self._expression.fullmatch(rest) is not None

    @cached_property
    def _expression(self) -> re.Pattern[str]:
        return compile_glob(self.glob, self.separators)

    def counts(self, key: bytes) -> bool:
        """Return whether a deleted key is included in the number that is reported to the user.

        A delete of all namespaces also removes internal keys, which are left out of that number.
        """
        return bool(self.prefix) or not is_internal(key)


def _is_lock_or_upload_lease(key: bytes) -> bool:
    # An encoded key begins with the length of its namespace, and then the namespace.
    has_namespace = not key.startswith(b"\0")
    return has_namespace and key.startswith((LOCKS_MARK, UPLOADS), 1)


EVERYTHING: Final = Selection(b"").encode()


@dataclass(frozen=True, slots=True)
class KeyPattern:
    """The fields of a `Selection` without a namespace, as encoded text that can be stored."""

    head: bytes
    glob: bytes
    separators: bytes

    @property
    def is_valid(self) -> bool:
        is_short = len(self.glob + self.separators) <= MAX_FILTER_BYTES
        return is_short and len(self.head) <= MAX_KEY_BYTES

    def selector(self, space: Space) -> bytes:
        prefix = space.starting_with(self.head)
        return Selection(prefix, decode_text(self.glob), decode_text(self.separators)).encode()


@lru_cache(MAX_DECODED)
def selection_of(selector: bytes) -> Selection:
    """Decode the result of `Selection.encode`.

    This accepts any bytes, so the caller must validate the prefix of an untrusted selector.
    """
    if not selector.startswith(_FILTERED):
        return Selection(prefix=selector)

    # The head has the sizes of the glob, the separators and the excluded key. The prefix is last.
    fields = []
    offset = _HEAD_BYTES
    for size in selector[1:_HEAD_BYTES]:
        fields.append(decode_text(selector[offset : offset + size]))
        offset += size

    prefix = selector[offset:]
    return Selection(prefix, *fields)  # A truncated selector has fewer than the three fields.


def prefix_of(selector: bytes) -> bytes:
    """Return the encoded start of all selected keys, which is empty for EVERYTHING."""
    return selection_of(selector).prefix


def selects(selector: bytes, key: bytes) -> bool:
    """Return whether a selector covers an encoded key."""
    if selector.startswith(_FILTERED):
        return selection_of(selector).has(key)
    return key.startswith(selector)


def any_selects(selectors: Iterable[bytes], key: bytes) -> bool:
    return any(selects(selector, key) for selector in selectors)
