"""What a credential may do in each namespace, and how that is written in a file."""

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
        if len(self.read + self.write) > MAX_PATTERNS:
            raise ValueError(f"a credential has at most {MAX_PATTERNS} patterns")
        for pattern in self.read + self.write:
            if not isinstance(pattern, str) or not pattern.isprintable():
                raise ValueError(f"a pattern must be printable text, not {pattern!r}")
            encode_namespace(pattern)

    @property
    def is_restricted(self) -> bool:
        return EVERY not in self.write

    @property
    def can_invent_names(self) -> bool:
        """Whether the rights are restricted, yet a wildcard allows writing to new namespaces."""
        return self.is_restricted and not set("*?[").isdisjoint("".join(self.write))

    def to(self, namespace: bytes | None) -> Right:
        """Return the level of access to a namespace; None asks about all namespaces at once."""
        if _matches(namespace, self.write):
            return Right.WRITE
        return Right.READ if _matches(namespace, self.read) else Right.NONE

    def allows(self, needed: Right, key: bytes) -> bool:
        """Return whether these rights give at least this access to an encoded key."""
        return self.to_prefix(key[: 1 + key[0]]) >= needed or self.to(scope_of(key)) >= needed

    def allows_reading(self, namespace: bytes | None) -> bool:
        return self.to(namespace) >= Right.READ

    @cached_property
    def to_prefix(self) -> Callable[[bytes], Right]:
        """A cached function that returns the level of access to all keys with an encoded prefix."""
        return lru_cache(MAX_REMEMBERED)(lambda prefix: self.to(scope_of(prefix)))


UNRESTRICTED = Rights(write=(EVERY,))


def _matches(namespace: bytes | None, patterns: tuple[str, ...]) -> bool:
    if namespace is None:
        return EVERY in patterns
    name = decode_text(namespace)
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def format_rights(rights: Rights) -> bytes:
    """Format rights as two indented lines of TOML, for a key file."""
    read, write = (
        json.dumps(patterns, ensure_ascii=False) for patterns in (rights.read, rights.write)
    )
    return f"    read = {read}\n    write = {write}\n".encode()


def parse_rights(text: bytes) -> Rights:
    """Parse the output of `format_rights`. An empty text grants no rights.

    Raises:
        ValueError: The text is invalid; the message says why.
    """
    found = tomllib.loads(text.decode())
    if found.keys() - {"read", "write"} or any(type(value) is not list for value in found.values()):
        raise ValueError('expected only read = ["PATTERN", ...] and write = ["PATTERN", ...]')
    return Rights(**{name: tuple(patterns) for name, patterns in found.items()})
