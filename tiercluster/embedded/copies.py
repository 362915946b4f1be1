"""Stores this machine's copies of a cluster's large values, as entries of a local cache.

A copy is an internal entry with one uncompressed file. Its key is a hash of the value's key, so a
new value replaces the copy of the old one. Its id is that of the cluster's manifest, which is new
for each write. The id is part of every checksum, so no file can pass for another value's copy. The
entry records the value's key in place of a trace, so that a delete by prefix can find the copy.

    remove the old copy, and evict other copies --> lock a marker, and allocate the file
        --> write the file --> store the entry

Copies only ever evict other copies, and nothing here waits for the disk to sync. Everything may
block, and may raise OSError or `TierclusterError`. `client/copies.py` decides what to copy.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from errno import EDQUOT, ENOSPC
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import Final, NamedTuple

from tiercluster.common.files import OpenFile
from tiercluster.common.units import short_size
from tiercluster.operations.interface import NotKept
from tiercluster.operations.local_directory import OLD_COPIES
from tiercluster.operations.part_files import DamagedFile, PartFile, file_bytes
from tiercluster.operations.parts import ID_BYTES, Manifest, Part, bytes_of, pieces
from tiercluster.values.encodings import MANIFEST, RAW
from tiercluster.values.envelopes import Metadata, in_envelope
from tiercluster.values.pieces import Piece

from . import copy_entries, entries, eviction, value_files
from .connection import EmbeddedConnection
from .copy_entries import CopyUsage, FindCopies, id_of, modified_at_ns
from .database import Database
from .directory import CacheFolders
from .engine import DiskFull, get_engine, reraise_if_from_signal_handler
from .markers import Marker, is_marker_held
from .rows import EntryHeader
from .transaction import Transaction

LOCK_TIMEOUT_S: Final = 1.0  # for a process that has locked the cache, and makes no progress
# Other programs are left 1/SPARE_SPACE_DIVISOR of the file system, but at most MAX_SPARE_BYTES.
SPARE_SPACE_DIVISOR: Final = 20
MAX_SPARE_BYTES: Final = 2**30
MAX_EVICTION_ROUNDS: Final = 3  # for one copy, since other processes may take the room first


def describe_copy(encoded_key: bytes, value_id: bytes, size_bytes: int) -> Part:
    """Return the description of a copy: a single part that spans the whole value."""
    key = copy_entries.key_of_copy(encoded_key)
    return Part(value_id, number=0, offset=0, size_bytes=size_bytes, key=key)


class CopyStore:
    """The copies in the local cache of one directory.

    Args:
        parent: The directory of the cache.
        max_bytes: The limit on the total size of the copies.
        shares_size_limit: The copies must also fit into what the cache's own size limit leaves.
    """

    def __init__(self, parent: Path, max_bytes: int, *, shares_size_limit: bool) -> None:
        self._max_bytes = max_bytes
        self._shares_size_limit = shares_size_limit
        self._connection = EmbeddedConnection(parent, size_limit=None)  # keeps the engine open
        self._engine = get_engine(parent)

    def close(self) -> None:
        self._connection.close()

    def find(self, copy: Part, *, is_writable: bool) -> memoryview | None:
        """Verify a copy and map it into memory. Return None if there is no such copy.

        Raises:
            DamagedFile: The copy was damaged, and has been removed.
        """

        def locate(database: Database) -> CacheFolders | None:
            return database.folders if _is_stored(database, copy) else None

        folders = self._engine.run(locate, LOCK_TIMEOUT_S)
        if folders is None:
            return None
        folders.directory.open_pinned()  # This raises if other users have been given access.

        try:
            reader = value_files.PartReader(folders, copy)
            return reader.part_file.map(is_writable, touches=True)
        except FileNotFoundError:  # It has just been evicted.
            return None
        except DamagedFile:
            (folders.files / copy.name).unlink(missing_ok=True)
            raise

    def last_write_ns(self, copy: Part) -> int:
        """Return a time that changes whenever the writer of an unfinished copy makes progress."""
        return modified_at_ns(self._engine.folders(LOCK_TIMEOUT_S).files / copy.name)

    def remove_unfinished(self, copy: Part) -> None:
        """Take a copy away from a writer that has stalled, so that no other read waits for it."""
        folders = self._engine.folders(LOCK_TIMEOUT_S)
        (folders.files / copy.name).unlink(missing_ok=True)
        value_files.marker_path(folders, copy.id).unlink(missing_ok=True)

    def create_file(self, copy: Part) -> _UnfinishedFile | None:
        """Make room for a copy, and allocate its file. Return None if another writer is ahead.

        Raises:
            NotKept: There is no room. If the sizes alone show that, no other value's copy has been
                evicted.
        """
        engine = self._engine
        if engine.run(partial(_is_taken, copy), LOCK_TIMEOUT_S):
            return None

        engine.run(_remove_old_folder, LOCK_TIMEOUT_S)
        engine.sweep_orphaned_files_if_due(LOCK_TIMEOUT_S)

        def create_if_it_fits(database: Database) -> _UnfinishedFile | None:
            if _is_taken(copy, database):
                return None
            has_old_entry = bool(entries.read_headers(database, [copy.key]))
            if has_old_entry or self._missing_bytes(database, copy) > 0:
                raise _RoomNeeded("other files keep taking the room that is made for its copy")
            return _UnfinishedFile.create(database.folders, copy)

        # Checking and allocating under one lock keeps several writers from taking the same room.
        # Evicted files are deleted only after their transaction, which is therefore separate.
        for _ in range(MAX_EVICTION_ROUNDS):
            with suppress(_RoomNeeded):
                return engine.run_locked(create_if_it_fits, LOCK_TIMEOUT_S)
            engine.write_without_sync(partial(self._make_room, copy), LOCK_TIMEOUT_S)
        return engine.run_locked(create_if_it_fits, LOCK_TIMEOUT_S)

    def add_entry(self, copy: Part, file: OpenFile, original_key: bytes) -> None:
        """Store the entry of a copy whose file is complete, unless the file has been removed."""
        part_bytes = bytes_of(len(pieces(0, copy.size_bytes)))
        manifest = Manifest(RAW, copy.size_bytes, part_bytes, copy.id)

        def add(transaction: Transaction) -> None:
            if not file.is_in_place:
                return
            old_header = transaction.find_unexpired([copy.key]).get(copy.key)
            if old_header is not None:
                if id_of(old_header) == copy.id:
                    return  # The entry names our file, which its removal would delete.
                transaction.remove(old_header)
            copy_entries.mark_as_having_copies(transaction.database)
            entry = in_envelope(manifest.pack(), MANIFEST, Metadata(trace=original_key))
            transaction.add_copy(copy.key, entry)

        self._engine.write_without_sync(add, LOCK_TIMEOUT_S)

    # --- cleaning up ------------------------------------------------------------------------------

    def measure(self) -> CopyUsage:
        return CopyUsage.of(self._engine.run(copy_entries.find_all, LOCK_TIMEOUT_S))

    def remove(self, find: FindCopies = copy_entries.find_all) -> CopyUsage:
        """Remove the copies that ``find`` returns, and return how much they took."""
        return self._engine.remove_copies(find, LOCK_TIMEOUT_S)

    def remove_unused(self) -> None:
        self._engine.remove_unused_copies(LOCK_TIMEOUT_S)

    @contextmanager
    def removing_all_if_refused(self) -> Iterator[None]:
        """Remove all copies if the disk refuses a write in this block, and raise the error.

        No copy is begun unless the disk reports room for it. So a refusal means a quota, or another
        program that is filling the disk. Either way, the user needs the space more than we do.
        """
        try:
            yield
        except OSError as error:  # `DiskFull` and `NotKept` are OSErrors too.
            cause = error.__cause__ if isinstance(error, NotKept) else error
            is_out_of_space = isinstance(cause, OSError) and cause.errno in (ENOSPC, EDQUOT)
            if is_out_of_space or isinstance(error, DiskFull):
                with suppress(OSError):
                    self.remove()
            raise

    # --- room -------------------------------------------------------------------------------------

    def _missing_bytes(self, database: Database, copy: Part) -> int:
        """Return how many bytes must be evicted before a new copy fits; 0 or less if it does."""
        folders = database.folders
        unfinished_bytes = _count_unfinished_bytes(folders)
        stored_bytes = sum(header.file_bytes for header in copy_entries.find_all(database))
        spare_bytes = shutil.disk_usage(folders.store).total // SPARE_SPACE_DIVISOR

        room_bytes = min(
            self._max_bytes - stored_bytes - unfinished_bytes,
            folders.free_bytes() - min(spare_bytes, MAX_SPARE_BYTES),
        )
        if self._shares_size_limit:
            capacity_bytes = eviction.compute_capacity(database, uploaded_bytes=unfinished_bytes)
            room_bytes = min(room_bytes, capacity_bytes - database.used_bytes() - unfinished_bytes)
        return file_bytes(copy) - room_bytes

    def _make_room(self, copy: Part, transaction: Transaction) -> None:
        """Remove the entry that has the new copy's key, or else evict until the new copy fits."""
        database = transaction.database
        if _is_taken(copy, database):
            return

        old_header = transaction.find_unexpired([copy.key]).get(copy.key)
        if old_header is not None:
            transaction.remove(old_header)
            if id_of(old_header) == copy.id:
                # Its file is gone already. Files are deleted after the lock has been released, when
                # another writer of this copy may have created a new one with the same name.
                transaction.obsolete_files.clear()
            return

        missing_bytes = self._missing_bytes(database, copy)
        candidates = copy_entries.find_all(database)
        if missing_bytes > sum(header.file_bytes for header in candidates):
            raise NotKept(
                f"no room for a value of {short_size(copy.size_bytes)}: disk_cache_size is "
                f"{short_size(self._max_bytes)}, and the disk has "
                f"{short_size(database.folders.free_bytes())} free"
            )

        def last_use_ns(header: EntryHeader) -> int:
            return modified_at_ns(copy_entries.path_of(database, id_of(header)))

        # Evict the less recently used of two random copies. With exact LRU, a loop over slightly
        # more data than fits would never hit. See Psounis and Prabhakar, INFOCOM 2001.
        random = SystemRandom()  # This leaves the application's seed alone.
        while missing_bytes > 0:
            victim = min(random.sample(candidates, min(2, len(candidates))), key=last_use_ns)
            candidates.remove(victim)
            transaction.remove(victim)
            missing_bytes -= victim.file_bytes


class _RoomNeeded(NotKept):
    """Entries must be removed before a copy can be written."""


class _UnfinishedFile(NamedTuple):
    """The file of a new copy, and the marker that makes other processes wait for it."""

    file: OpenFile
    marker: Marker
    folders: CacheFolders  # The paths of both are valid only while this object exists.

    @classmethod
    def create(cls, folders: CacheFolders, copy: Part) -> _UnfinishedFile:
        """Lock the marker, and allocate the file. The caller must hold the directory's lock."""
        path = folders.files / copy.name
        try:
            with ExitStack() as undo:
                marker = value_files.begin_writing(folders, copy.id)
                undo.callback(marker.remove)

                # A killed writer may have left this file. It is never reused, since a reader that
                # has mapped a file must not see it change.
                path.unlink(missing_ok=True)
                file = OpenFile(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
                undo.callback(path.unlink, missing_ok=True)
                undo.callback(file.close)
                PartFile(copy, file.descriptor).allocate()
                undo.pop_all()
        except OSError as error:
            # The engine would take an OSError for a failure of the whole cache.
            reraise_if_from_signal_handler(error)
            raise NotKept(f"its file cannot be created: {error.strerror}") from error
        return cls(file, marker, folders)


class NewCopy:
    """Writes one copy: call `reserve`, `write` and `publish` in turn, and always `close`.

    Any thread may call `close` at any time. It never waits, and makes the other methods fail.
    """

    def __init__(self, store: CopyStore, copy: Part, original_key: bytes) -> None:
        self._store = store
        self._original_key = original_key
        self._copy = copy
        self._is_closed = False
        self._keeps_file = False
        self._unfinished: list[_UnfinishedFile] = []  # at most one, which only one thread can pop

    def reserve(self) -> bool:
        """Allocate the copy's file, and return True, unless another writer is ahead."""
        with self._store.removing_all_if_refused():
            unfinished = self._store.create_file(self._copy)
        if unfinished is None:
            return False

        self._unfinished.append(unfinished)
        if self._is_closed:
            self.close()
        return True

    def write(self, start: int, buffers: Iterable[Piece]) -> None:
        """Write whole pieces of the value at the offset ``start``, as `PartFile.write` does."""
        unfinished = self._get_unfinished()
        with self._store.removing_all_if_refused():
            PartFile(self._copy, unfinished.file.descriptor).write(start, buffers)

    def publish(self) -> None:
        """Make the complete copy available to all processes."""
        unfinished = self._get_unfinished()
        PartFile(self._copy, unfinished.file.descriptor).seal()
        with self._store.removing_all_if_refused():
            self._store.add_entry(self._copy, unfinished.file, self._original_key)
        self._keeps_file = True

    def map(self, *, is_writable: bool) -> memoryview:
        """Map the complete copy into memory, even if it has been evicted already."""
        unfinished = self._get_unfinished()
        return PartFile(self._copy, unfinished.file.descriptor).map(is_writable)

    def close(self) -> None:
        """Stop other processes from waiting, and remove the file unless it has been published.

        The file is closed only with its last reference, because another thread may be writing.
        """
        self._is_closed = True
        try:
            file, marker, _folders = self._unfinished.pop()
        except IndexError:
            return

        # If we have stalled, both paths may lead to the files of another writer by now.
        if not file.is_in_place:
            return
        if not self._keeps_file:
            with suppress(OSError):
                os.unlink(file.path)
        marker.remove()

    def _get_unfinished(self) -> _UnfinishedFile:
        try:
            return self._unfinished[0]
        except IndexError:
            raise NotKept("the copy was abandoned") from None


def _is_stored(database: Database, copy: Part) -> bool:
    """Return whether a copy has its entry and its file."""
    header = entries.read_headers(database, [copy.key]).get(copy.key)
    if header is None or id_of(header) != copy.id:
        return False
    return os.path.lexists(database.folders.files / copy.name)


def _is_taken(copy: Part, database: Database) -> bool:
    """Return whether a copy is being written, or is complete."""
    # Look at the marker first, because a writer removes it only after it has stored the entry.
    marker_path = value_files.marker_path(database.folders, copy.id)
    return is_marker_held(marker_path) or _is_stored(database, copy)


def _count_unfinished_bytes(folders: CacheFolders) -> int:
    """Return the size of the files that are being written, which have no entry yet."""
    total_bytes = 0
    for marker_path in folders.files.glob(f"*{value_files.MARKER_SUFFIX}"):
        with suppress(FileNotFoundError, ValueError):
            value_id = bytes.fromhex(marker_path.name[: 2 * ID_BYTES])
            first_part = Part(value_id, number=0, offset=0, size_bytes=0, key=b"")
            if is_marker_held(marker_path):
                total_bytes += (folders.files / first_part.name).lstat().st_size
    return total_bytes


def _remove_old_folder(database: Database) -> None:
    """Remove the folder of an earlier release's copies, unless the cache has copies already.

    Clients of that release may still be running, and should not lose their copies again and again.
    """
    folder = database.folders.directory.path / OLD_COPIES
    if folder.exists() and not copy_entries.find_all(database):
        shutil.rmtree(folder, ignore_errors=True)
