"""Tells a store which entry a record in the catalog describes, so that it can remove orphans.

The catalog belongs to cached functions, and a store treats its entries as opaque bytes, with one
exception. A *record* describes another entry, its *subject*, and is no longer needed some time
after that entry has gone. This module is all that a store knows about records. A record is a CBOR
array with these items, whatever else it contains:

    0   the subject's namespace
    2   the subject's key
    7   the seconds that the subject took to compute

No other entry of the catalog is an array of that length.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from tiercluster.common import codec
from tiercluster.values.encodings import COSTLY_S
from tiercluster.values.keys import CATALOG, MAX_USER_NAMESPACE_BYTES, namespaced_key, scope_of
from tiercluster.values.limits import MAX_KEY_BYTES
from tiercluster.values.result_keys import ResultKey

LONG_RETENTION_S: Final = 7 * 24 * 3600.0  # how long the record of a costly result outlives it
SHORT_RETENTION_S: Final = 600.0  # the same for a cheap result, of which there may be millions
MAX_RECORD_BYTES: Final = 2**20
MAX_RECORD_ITEMS: Final = 4096  # CBOR items, at any depth
CATALOG_PREFIX: Final = namespaced_key(CATALOG, b"")

_NO_ARGUMENTS: Final = b"0" * 32  # a hash that no real call has


class Subject(NamedTuple):
    """The entry that a record describes.

    Attributes:
        key: The entry's encoded key, with its namespace.
        retention_s: For how long the record stays once the entry has gone.
    """

    key: bytes
    retention_s: float


def retention_s_for(cost_s: float) -> float:
    """Return for how long a record outlives a result that took ``cost_s`` to compute."""
    return LONG_RETENTION_S if cost_s >= COSTLY_S else SHORT_RETENTION_S


def subject_of(key: bytes, value: bytes) -> Subject | None:
    """Return what the entry with this encoded key and value describes; None if it is no record."""
    if not key.startswith(CATALOG_PREFIX):
        return None

    try:
        items = codec.loads(value, MAX_RECORD_BYTES, MAX_RECORD_ITEMS)
    except ValueError:
        return None

    match items:
        case [bytes(namespace), _, bytes(subject_key), _, _, _, _, float(cost_s) | int(cost_s), *_]:
            if _is_forged(key, namespace, subject_key) or _is_key_of_no_call(subject_key):
                return None
            return Subject(namespaced_key(namespace, subject_key), retention_s_for(cost_s))
    return None


def _is_forged(record_key: bytes, namespace: bytes, subject_key: bytes) -> bool:
    """Return whether a record names an impossible key, or one outside its own namespace.

    Any writer can store any bytes in the catalog. If a record could name another namespace, its
    removal would tell the writer which keys exist there.
    """
    is_possible = (
        len(namespace) <= MAX_USER_NAMESPACE_BYTES and 0 < len(subject_key) <= MAX_KEY_BYTES
    )
    return not is_possible or namespace != scope_of(record_key)


def _is_key_of_no_call(key: bytes) -> bool:
    """Return whether this is the key of no result, whose record must stay all the same.

    Release 0.1 has stored such records to name the functions whose other results have none.
    """
    result_key = ResultKey.parse(key)
    return result_key is not None and result_key.arguments == _NO_ARGUMENTS
