"""Finds, measures and removes the entries that are copies of a cluster's values (`copies.py`).

The file `COPIES_STAMP` exists while a cache may have copies, so that a client can tell with one
system call that there is nothing to remove. It was modified when unused copies were last removed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from xxhash import xxh3_128_digest

from tiercluster.common.clock import unix_time
from tiercluster.errors import SerializationError
from tiercluster.operations.local_directory import COPIES_STAMP
from tiercluster.operations.parts import Part, manifest_in
from tiercluster.operations.selectors import selection_of
from tiercluster.values.envelopes import unseal
from tiercluster.values.keys import namespaced_key

from . import entries
from .database import Database
from .rows import EntryHeader, parse_header
from .transaction import Transaction

KEY_PREFIX: Final = namespaced_key(b"\0copies", b"")
MAX_UNUSED_S: Final = 7 * 86_400.0
STAMP_PRECISION_S: Final = 60.0  # so that most processes that only read copies write nothing

_IN_RANGE: Final = f"{entries.USE_KEY_INDEX} AND key >= ? AND key < ?"
_RANGE: Final = (KEY_PREFIX, entries.prefix_upper_bound(KEY_PREFIX))

type FindCopies = Callable[[Database], list[EntryHeader]]


class CopyUsage(NamedTuple):
    """The number of some copies, and the space that their files take."""

    number: int
    size_bytes: int

    @classmethod
    def of(cls, copies: Sequence[EntryHeader]) -> CopyUsage:
        return cls(len(copies), sum(header.file_bytes for header in copies))


def key_of_copy(encoded_key: bytes) -> bytes:
    """Return the key of the copy of the value that has this key in its cluster."""
    return KEY_PREFIX + xxh3_128_digest(encoded_key)


def id_of(header: EntryHeader) -> bytes:
    """Return the id of the value of which an entry is a copy."""
    manifest = manifest_in(header.value_prefix, header.flags)
    return b"" if manifest is None else manifest.id


def path_of(database: Database, value_id: bytes) -> Path:
    """Return the path of the file of the copy with this id."""
    part = Part(value_id, number=0, offset=0, size_bytes=0, key=b"")
    return database.folders.files / part.name


def modified_at_ns(path: Path) -> int:
    """Return when a copy's file was last written or used. A missing file counts as the oldest."""
    try:
        return path.lstat().st_mtime_ns
    except FileNotFoundError:
        return 0


# --- finding copies -------------------------------------------------------------------------------


def find_all(database: Database) -> list[EntryHeader]:
    return entries.select_headers(database, _IN_RANGE, *_RANGE)


def find_unused(database: Database) -> list[EntryHeader]:
    """Return the copies that were last written or read more than `MAX_UNUSED_S` ago."""
    cutoff_ns = (unix_time() - MAX_UNUSED_S) * 1e9
    return [
        header
        for header in find_all(database)
        if modified_at_ns(path_of(database, id_of(header))) < cutoff_ns
    ]


def find_by_keys(encoded_keys: Iterable[bytes], database: Database) -> list[EntryHeader]:
    """Return the copies of the values that have these keys in their cluster."""
    return list(entries.read_headers(database, list(map(key_of_copy, encoded_keys))).values())


def find_selected(selector: bytes, database: Database) -> list[EntryHeader]:
    """Return the copies of the values whose keys match the selector of a bulk delete.

    A copy from an earlier release does not record its value's key, and is never selected.
    """
    selection = selection_of(selector)
    selected = []
    rows = database.query(f"SELECT key, head, body FROM entries WHERE {_IN_RANGE}", _RANGE)
    for key, packed_header, body in rows:
        header = parse_header(key, packed_header)
        entry = entries.decode_body(database, header, body)
        with suppress(SerializationError):
            original_key = unseal(entry or b"").metadata.trace
            if original_key and selection.has(original_key):
                selected.append(header)
    return selected


# --- removing copies ------------------------------------------------------------------------------


def remove_files(find: FindCopies, database: Database) -> list[EntryHeader]:
    """Delete the files of some copies, and return those copies. This works even on a full disk.

    A copy without its file counts as absent. Readers that have mapped the file are not disturbed.
    """
    copies = find(database)
    for header in copies:
        with suppress(OSError):  # as for a mapped file on Windows, which a later sweep deletes
            path_of(database, id_of(header)).unlink()
    return copies


def remove_entries(copies: Sequence[EntryHeader], transaction: Transaction) -> None:
    """Remove the entries of copies after `remove_files`, unless they were written again since."""
    current = transaction.find_unexpired([header.key for header in copies])
    for header in copies:
        if current.get(header.key) == header:
            transaction.remove(header)

    # Files are deleted after the lock has been released, when another writer of one of these copies
    # may have created a new file with the same name.
    transaction.obsolete_files.clear()


def mark_as_having_copies(database: Database) -> None:
    """Create the stamp, unless it exists."""
    with suppress(FileExistsError):
        _stamp_path(database).touch(exist_ok=False)


def note_search_for_unused(database: Database) -> None:
    """Record that unused copies have just been removed, and whether any copies are left.

    The caller must hold the directory's lock.
    """
    stamp = _stamp_path(database)
    with suppress(OSError):  # A full disk may have no room for the stamp.
        if not find_all(database):
            stamp.unlink(missing_ok=True)
        elif abs(unix_time() - modified_at_ns(stamp) / 1e9) > STAMP_PRECISION_S:
            stamp.touch()


def _stamp_path(database: Database) -> Path:
    return database.folders.directory.path / COPIES_STAMP
