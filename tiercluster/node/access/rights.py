"""Defines what a credential may do in each namespace, and how that is written in its key file."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from fnmatch import fnmatchcase
from functools import cached_property, lru_cache

from tiercluster.values.keys import decode_text, encode_namespace, scope_of

MAX_PATTERNS = 100  # of one credential
MAX_REMEMBERED = 1024  # namespaces of one credential; others are matched again
EVERY = "*"


class Right(IntEnum):
    """A level of access. WRITE includes READ, as a write's answer reveals the previous entry."""

    NONE = 0
    READ = 1
    WRITE = 2


@dataclass(frozen=True)
class Rights:
    """The namespaces that a credential may read and write, as `fnmatch` patterns.

    Raises:
        ValueError: A pattern is invalid, or there are more than MAX_PATTERNS.
    """

    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        patterns = self.read + self.write
        if len(patterns) > MAX_PATTERNS:
            raise ValueError(f"a credential has at most {MAX_PATTERNS} patterns")

        for pattern in patterns:
            if not isinstance(pattern, str) or not pattern.isprintable():
                raise ValueError(f"a pattern must be printable text, not {pattern!r}")
            encode_namespace(pattern)  # Raises ValueError if it could not be a namespace.

    @property
    def is_restricted(self) -> bool:
        return EVERY not in self.write

    @property
    def can_invent_names(self) -> bool:
        """Whether the rights are restricted, yet a wildcard allows writing to new namespaces."""
        has_wildcard = any(character in "*?[" for pattern in self.write for character in pattern)
        return self.is_restricted and has_wildcard

    def to(self, namespace: bytes | None) -> Right:
        """Return the level of access to a namespace; None asks about all namespaces at once."""
        if _matches(namespace, self.write):
            return Right.WRITE
        if _matches(namespace, self.read):
            return Right.READ
        return Right.NONE

    def allows(self, needed: Right, key: bytes) -> bool:
        """Return whether these rights give at least this access to an encoded key."""
        # Hot path: the right to the key's prefix (a length byte and the namespace) is cached.
        namespace_prefix = key[: 1 + key[0]]
        return self.to_prefix(namespace_prefix) >= needed or self.to(scope_of(key)) >= needed

    def allows_reading(self, namespace: bytes | None) -> bool:
        return self.to(namespace) >= Right.READ

    @cached_property
    def to_prefix(self) -> Callable[[bytes], Right]:
        """A cached function that returns the level of access to all keys with an encoded prefix."""
        return lru_cache(MAX_REMEMBERED)(lambda prefix: self.to(scope_of(prefix)))


UNRESTRICTED = Rights(write=(EVERY,))


def _matches(namespace: bytes | None, patterns: tuple[str, ...]) -> bool:
    """Return whether a pattern matches the namespace. None means that all namespaces must match."""
    if namespace is None:
        return EVERY in patterns
    name = decode_text(namespace)
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def format_rights(rights: Rights) -> bytes:
    """Format rights as two indented lines of TOML, for a key file."""
    # A JSON list of strings is also valid TOML.
    read = json.dumps(rights.read, ensure_ascii=False)
    write = json.dumps(rights.write, ensure_ascii=False)
    return f"    read = {read}\n    write = {write}\n".encode()


def parse_rights(text: bytes) -> Rights:
    """Parse the output of `format_rights`. An empty text grants no rights.

    Raises:
        ValueError: The text is invalid; the message says why.
    """
    table = tomllib.loads(text.decode())

    has_only_known_names = table.keys() <= {"read", "write"}
    has_only_lists = all(type(value) is list for value in table.values())
    if not (has_only_known_names and has_only_lists):
        raise ValueError('expected only read = ["PATTERN", ...] and write = ["PATTERN", ...]')

    return Rights(read=tuple(table.get("read", ())), write=tuple(table.get("write", ())))
