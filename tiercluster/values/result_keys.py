"""The layout of the default key under which a cached function stores a result.

    shop.report:{0f3c...}:0311a4c2...:9be1...0
    PREFIX       ARGUMENTS VERSION    INPUTS ^ VARIANT

`DefaultKeys` builds such keys, and `ResultKey.parse` is the only code that takes them apart. The
braces keep all results for the same arguments on one node.

One call can have several results, its variants, which were computed from different files or
environment variables. Their keys differ only in the last digit.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from .limits import MAX_VARIANTS

_ENDING: Final = re.compile(rb"\{([0-9a-f]{32})\}:([0-9a-f]{16}):([0-9a-f]{31})([0-9a-f])")
_ENDING_BYTES: Final = len("{}::") + 32 + 16 + 31 + 1
_VARIANT_DIGITS: Final = [b"%d" % variant for variant in range(MAX_VARIANTS)]


class ResultKey(NamedTuple):
    """The parts of a result's default key. The key of its catalog record has the same parts.

    Attributes:
        prefix: Everything before the braces: the function's name, after the namespace if the key
            includes that.
        arguments: The hash of the call's arguments.
        version: The version of Python, followed by a hash of the function's code and globals.
        inputs: The hash of all inputs that are known before the call, including files.
        variant: The number of this result among those of the same call.
    """

    prefix: bytes
    arguments: bytes
    version: bytes
    inputs: bytes
    variant: int

    @classmethod
    def parse(cls, key: bytes) -> ResultKey | None:
        """Split a key into its parts. Return None if it does not end like a default key."""
        match = _ENDING.fullmatch(key, len(key) - _ENDING_BYTES)
        if match is None:
            return None
        arguments, version, inputs, variant = match.groups()
        return cls(key[:-_ENDING_BYTES], arguments, version, inputs, int(variant, 16))

    @property
    def group(self) -> bytes:
        """The start of the key, which all results for the same arguments share."""
        return b"%b{%b}" % (self.prefix, self.arguments)

    @property
    def ending(self) -> bytes:
        """The key without its prefix."""
        return b"{%b}:%b:%b%x" % (self.arguments, self.version, self.inputs, self.variant)


def parse_default_key(key: bytes) -> ResultKey | None:
    """Parse a key that has no namespace in front. Return None if it is not a default key.

    Unlike `ResultKey.parse`, this rejects a brace in the prefix, since no function's name has one.
    """
    parsed = ResultKey.parse(key)
    if parsed is None or b"{" in parsed.prefix:
        return None
    return parsed


def variant_keys(key: bytes) -> list[bytes]:
    """Return the keys of all variants of a call, in order, given the key of any of them.

    Any other key, such as a custom key, has no variants, and is returned alone.
    """
    parsed = ResultKey.parse(key)
    if parsed is None or parsed.variant >= MAX_VARIANTS:
        return [key]
    stem = without_variant(key)
    return [stem + digit for digit in _VARIANT_DIGITS]


def without_variant(default_key: bytes) -> bytes:
    """Return the part of a default key that all variants of its call share."""
    return default_key[:-1]


def with_variant(default_key: str, variant: int) -> str:
    """Return the key of another variant of the same call."""
    return f"{default_key[:-1]}{variant}"
