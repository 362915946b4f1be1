"""The keys of the catalog, which stores metadata about cached functions and their results.

All entries are in one internal namespace. Each key begins with the function's namespace in
hexadecimal, by which nodes check rights, and a hash of the function's name:

    NAMESPACE:FUNCTION:r{ARGUMENTS}:VERSION:INPUTS   a `Record`; empty once it was invalidated
    NAMESPACE:FUNCTION:vVERSION                      a `CodeVersion`
    NAMESPACE:FUNCTION:tVERSION                      the Unix time of its last hit, in microseconds
    NAMESPACE:FUNCTION:iINPUTS                       the `Imports` of a call
    NAMESPACE:FUNCTION:i1, ...:i2, ...:i3            its `KeptList`, `History` and `KeptLinks`
    NAMESPACE:FUNCTION:u                             why a call has run `Uncached`
    NAMESPACE:FUNCTION:stake                         the bypass threshold, in microseconds
    NAMESPACE:FUNCTION:pinned                        1 if the cache must never be bypassed
    NAMESPACE:FUNCTION:hits{HASH}, ...:saved{HASH}   counters; the second is in microseconds
    NAMESPACE:FUNCTION:owner, NAMESPACE:{NAME}COPY   see `calls/former_names.py`

`calls/payoff.py` explains bypassing.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from tiercluster.memoize.code.digests import digest_of
from tiercluster.operations.key_slots import slot_of, tag_in_slot
from tiercluster.values.keys import (
    CATALOG,
    Key,
    Space,
    decode_text,
    encode_key,
    namespaced_key,
    scope_prefix,
)
from tiercluster.values.result_keys import parse_default_key

# The names of the entries of which each function has one.
UNCACHED_REASON: Final = "u"
BYPASS_THRESHOLD: Final = "stake"
BYPASS_FORBIDDEN: Final = "pinned"
HIT_COUNT: Final = "hits"
TIME_SAVED: Final = "saved"
NAME_OWNER: Final = "owner"
# These match `NOTE_NAME`, since release 0.2 refuses an archive that has a note of another form.
FIRST_HISTORY: Final = "i0"  # as release 0.3 has stored it
KEPT_CHANGES: Final = "i1"
HISTORY: Final = "i2"
KEPT_LINKS: Final = "i3"

NOTE_NAME: Final = re.compile(r"[0-9a-f]{16}:[itv][0-9a-f]{0,64}")  # see `note_names`

_SPACE = Space(CATALOG)
_FUNCTION_PREFIX = re.compile(re.escape(_SPACE.prefix) + rb"[0-9a-f]*:[0-9a-f]{16}:")
_VERSION_ENTRY = re.compile(rb":[tv](\w{16})\Z")


class CatalogKeys(NamedTuple):
    """Builds the encoded keys of one function's catalog entries.

    Attributes:
        namespace: The namespace of the function's results.
        prefix: The start of all these keys, within the catalog's own namespace.
    """

    namespace: bytes
    prefix: str

    @property
    def records_prefix(self) -> str:
        """The start of the keys of the function's records, for scans."""
        return f"{self.prefix}r"

    def entry(self, name: str) -> bytes:
        """Return the key of an entry such as `HISTORY`."""
        return _SPACE.encode_key(self.prefix + name)

    def counter(self, name: str) -> bytes:
        """Return the key of a counter. All are in one slot, so that a fault loses all or none."""
        return self.entry(f"{name}{{{_short_hash(self.prefix)}}}")

    def symbols(self, version: str) -> bytes:
        return self.entry(f"v{version:.16}")

    def last_use(self, version: str) -> bytes:
        return self.entry(f"t{version}")

    def imports(self, call_id: str) -> bytes:
        return self.entry(f"i{call_id}")

    def record(self, result_key: Key) -> bytes:
        """Return the key of a result's record.

        The part in braces decides where a key is stored. It is chosen so that the record is on the
        same node as its result, and one request can write both.
        """
        encoded_key = encode_key(result_key)
        default_key = parse_default_key(encoded_key)
        if default_key is not None:
            return _SPACE.prefix + self.records_prefix.encode() + default_key.ending

        slot = slot_of(namespaced_key(self.namespace, encoded_key))
        hash_tag = tag_in_slot(_short_hash(decode_text(encoded_key)), slot)
        return _SPACE.encode_key(f"{self.records_prefix}{{{hash_tag}}}")


@lru_cache
def catalog_keys_for(namespace: bytes, result_prefix: str) -> CatalogKeys:
    """Return the catalog keys of the function whose default keys begin with ``result_prefix``."""
    return CatalogKeys(namespace, f"{scope_prefix(namespace)}{_short_hash(result_prefix)}:")


def copy_tokens_prefix(namespace: bytes, result_prefix: str) -> bytes:
    """Return the start of the keys of the tokens that identify the copies of a function's script.

    It leaves out the name of the script's project, so it stays the same when that changes.
    """
    function_name, _, location = result_prefix.partition("@")
    # This is empty for a notebook, whose location may be just the name of its project.
    script_name = location.rpartition(".py-")[0]
    hash_tag = _short_hash(f"{function_name}@{script_name}")
    return _SPACE.encode_key(f"{scope_prefix(namespace)}{{{hash_tag}}}")


def function_prefix_of(encoded_key: bytes) -> bytes | None:
    """Return the start of a catalog key that identifies its function; None if it has none."""
    match = _FUNCTION_PREFIX.match(encoded_key)
    return match[0] if match else None


def version_of_entry(encoded_key: bytes) -> str | None:
    """Return the code version in a key from `CatalogKeys.symbols` or `CatalogKeys.last_use`."""
    match = _VERSION_ENTRY.search(encoded_key)
    return match[1].decode() if match else None


def is_key_of_code_version(encoded_key: bytes) -> bool:
    """Return whether a key is from `CatalogKeys.symbols`."""
    prefix = function_prefix_of(encoded_key)
    return prefix is not None and encoded_key.startswith(b"v", len(prefix))


def sibling_entry(encoded_key: bytes, name: str) -> bytes:
    """Return the key of an entry, such as `HISTORY`, of the function that has this catalog key."""
    return (function_prefix_of(encoded_key) or b"") + name.encode()


def note_names(encoded_keys: Iterable[bytes]) -> list[str]:
    """Select the *notes*, the entries that an export includes besides records, and name them.

    Notes hold the symbols of code versions, the imports of calls, the times of last use, the
    history and the kept changes. The name of a note is its key without the namespace.
    """
    names = (_SPACE.text(key).partition(":")[2] for key in encoded_keys if b"{" not in key)
    return [name for name in names if NOTE_NAME.fullmatch(name)]


def note_key(namespace: bytes, name: str) -> bytes:
    """Return the encoded key for one of the `note_names`."""
    return _SPACE.encode_key(scope_prefix(namespace) + name)


def _short_hash(text: str) -> str:
    return digest_of(text).hex()[:16]
