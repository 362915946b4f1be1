"""Writes large values to the files of a local cache, and reads or memory-maps them.

    write the files --> store the manifest that lists them, like any other entry --> evict

Nothing is evicted earlier unless the disk is full, because the value may compress well or be
abandoned. A value that is written all at once becomes a single file, so that it can be mapped.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from tiercluster.common.units import short_size
from tiercluster.errors import TierclusterError, ValueTooLarge
from tiercluster.operations.buffers import fill_new_buffer
from tiercluster.operations.interface import Commit, Download, NotKept, PartGone
from tiercluster.operations.part_files import DamagedFile
from tiercluster.operations.parts import ID_BYTES, Manifest, Part, bytes_of, out_of_memory, pieces
from tiercluster.operations.steps import FileWork, Procedure
from tiercluster.values.encodings import MANIFEST
from tiercluster.values.envelopes import Metadata, in_envelope
from tiercluster.values.pieces import Piece
from tiercluster.values.sections import Buffer

from . import entries, eviction, value_files
from .database import Database
from .directory import CacheFolders
from .engine import DiskFull, Engine, reraise_if_from_signal_handler
from .handlers import run_with_database, run_with_engine
from .markers import Marker
from .value_files import PartReader

MAX_VALUE_SHARE: Final = 0.8  # the largest share of the cache that one value may take
MAX_OPEN_PARTS: Final = 16  # how many files a reader opens ahead of its position
MAX_READ_BYTES: Final = 2**30  # that one system call is sure to read

NO_SPACE_MESSAGE = "the disk has too little space for the value"
NOT_WORTH_MESSAGE = (
    "the cache is full of values that would take much longer to recompute than this one; to make "
    "room, pass a larger size= when you open the cache"
)
GONE_MESSAGE = "the value was overwritten, deleted or lost while it was being read"


class _Destination(NamedTuple):
    """What an upload needs in order to write a file outside the engine's lock."""

    engine: Engine
    folders: CacheFolders
    timeout_s: float


class _FilesInProgress(NamedTuple):
    """Where an upload's files are, and the marker that keeps them from being deleted as orphans."""

    folders: CacheFolders
    marker: Marker


class FileUpload:
    """Writes a large value to files in a local cache. It implements `Upload`.

    With ``will_be_mapped``, readers will build arrays on the mapped file, so it is not compressed.
    """

    def __init__(self, key: bytes, metadata: Metadata, *, will_be_mapped: bool = False) -> None:
        self._key = key
        self._metadata = metadata
        self._will_be_mapped = will_be_mapped
        self._manifest = Manifest(flags=0, size_bytes=0, part_bytes=0, id=os.urandom(ID_BYTES))
        self._in_progress: _FilesInProgress | None = None

    def expect(self, size_bytes: int) -> Procedure[None]:
        """Raise if the cache would not accept a value of this size."""
        yield from run_with_database(lambda database: self._check_admission(database, size_bytes))

    def send(self, buffers: Sequence[Piece]) -> Procedure[None]:
        """Append bytes to the value, as one more file. After an error, all files are deleted."""
        size_bytes = sum(len(buffer) for buffer in buffers)
        if size_bytes == 0:
            return

        part = self._add_part_to_manifest(size_bytes)
        try:
            destination = yield from run_with_engine(self._prepare_write)
            write_part = partial(self._write_part, destination, part, buffers)
            yield FileWork(
                lambda: destination.engine.retry_if_disk_full(
                    write_part, destination.timeout_s, needed_bytes=size_bytes
                )
            )
        except BaseException as error:
            self._clean_up(keep_files=False)
            if isinstance(error, DiskFull):
                raise NotKept(NO_SPACE_MESSAGE) from error
            raise

    def finish(self, flags: int, commit: Commit) -> Procedure[int]:
        """Store the entry that points to the written files, by calling ``commit``.

        Returns:
            The entry's version, or 0 if the write's condition did not hold.
        """
        manifest = self._manifest._replace(flags=flags)

        # After an error, the entry may or may not exist, so the files are kept. If they turn out to
        # be orphans, a later sweep deletes them.
        was_rejected = False
        try:
            version = yield from commit(in_envelope(manifest.pack(), MANIFEST, self._metadata))
            was_rejected = version == 0
        finally:
            self._clean_up(keep_files=not was_rejected)
        return version

    def abandon(self) -> Procedure[None]:
        """Delete the files that were written so far."""
        yield FileWork(lambda: self._clean_up(keep_files=False))

    def _add_part_to_manifest(self, size_bytes: int) -> Part:
        """Extend the value's manifest by a part of this size, and return that part."""
        part_bytes = self._manifest.part_bytes
        if part_bytes == 0:
            # The first part, rounded up to whole pieces, sets the size of all parts but the last.
            piece_count = len(pieces(0, size_bytes))
            part_bytes = bytes_of(piece_count)

        total_bytes = self._manifest.size_bytes + size_bytes
        self._manifest = self._manifest._replace(size_bytes=total_bytes, part_bytes=part_bytes)

        last_number = self._manifest.numbers[-1]
        return self._manifest.part(self._key, last_number)

    def _prepare_write(self, engine: Engine, timeout_s: float) -> _Destination:
        """Check that the cache still accepts the growing value, and return where to write it."""

        def check_and_get_folders(database: Database) -> CacheFolders:
            self._check_admission(database, self._manifest.size_bytes)
            return database.folders

        engine.sweep_orphaned_files_if_due(timeout_s)
        folders = engine.run(check_and_get_folders, timeout_s)
        return _Destination(engine, folders, timeout_s)

    def _check_admission(self, database: Database, size_bytes: int) -> None:
        """Raise unless the cache accepts a value of this size.

        Raises:
            ValueTooLarge: The cache's size limit is too low.
            NotKept: The disk lacks space, or the value is optional and would evict other values
                that took far longer to compute.
        """
        capacity_bytes = eviction.compute_capacity(database, uploaded_bytes=self._uploaded_bytes)
        _check_size_limit(database, size_bytes)

        # Replacing an old value under the same key frees that value's space.
        old_header = entries.read_headers(database, [self._key]).get(self._key)
        freed_bytes = 0 if old_header is None else old_header.file_bytes
        added_bytes = max(size_bytes - freed_bytes, 0)

        if size_bytes > _room_for_one_value(capacity_bytes):
            if added_bytes > 0:
                raise NotKept(NO_SPACE_MESSAGE)
            # A nearly full disk stops the cache from growing, but this write does not grow it.
            database.allow_size(database.used_bytes() + eviction.MIN_DATABASE_BYTES)

        if self._metadata.is_optional and not eviction.is_worth_storing(
            database,
            size_bytes=added_bytes,
            cost_s=self._metadata.cost_s,
            capacity_bytes=capacity_bytes,
        ):
            raise NotKept(NOT_WORTH_MESSAGE)

    @property
    def _uploaded_bytes(self) -> int:
        """The bytes of the value that are already in files, not counting the latest part."""
        if self._in_progress is None:
            return 0
        earlier_part_count = len(self._manifest.numbers) - 1
        return earlier_part_count * self._manifest.part_bytes

    def _write_part(self, destination: _Destination, part: Part, buffers: Sequence[Piece]) -> None:
        """Write the file of one part. After an error, delete it, so that a retry starts afresh."""
        folders = destination.folders
        try:
            folders.require_free_space(part.size_bytes)
            if self._in_progress is None:
                # The files have no entry yet. The marker keeps them from being deleted as orphans.
                marker = value_files.begin_writing(folders, part.id)
                self._in_progress = _FilesInProgress(folders, marker)
            value_files.write_part(folders, part, buffers, will_be_mapped=self._will_be_mapped)
        except OSError as error:
            with suppress(OSError):
                (folders.files / part.name).unlink()
            raise destination.engine.to_public_error(error) from error

    def _clean_up(self, *, keep_files: bool) -> None:
        """End the upload: remove its marker file and, unless ``keep_files``, the value's files."""
        in_progress = self._in_progress
        if in_progress is None:
            return

        self._in_progress = None
        if not keep_files:
            value_files.remove(in_progress.folders, self._manifest)
        in_progress.marker.remove()


def _room_for_one_value(capacity_bytes: int) -> int:
    """Return the size of the largest value that fits beside the database's own pages."""
    return capacity_bytes - eviction.MIN_DATABASE_BYTES


def _check_size_limit(database: Database, size_bytes: int) -> None:
    """Raise ValueTooLarge if a value would take too large a share of the cache."""
    configured_limit = database.state.limit_bytes
    effective_limit = database.folders.cap_to_memory_limit(configured_limit)
    # In the smallest caches, the overhead leaves less than the usual share.
    room_bytes = _room_for_one_value(effective_limit - eviction.overhead_bytes(database))
    max_value_bytes = min(MAX_VALUE_SHARE * effective_limit, room_bytes)
    if size_bytes <= max_value_bytes:
        return

    if effective_limit < configured_limit:
        remedy = "raise the memory limit, or move the cache from its tmpfs to a disk"
    else:
        remedy = "pass a larger size= when you open the cache"
    raise ValueTooLarge(
        f"the value is {short_size(size_bytes)} or more, but this cache can store at most "
        f"{short_size(max_value_bytes)} per value: {remedy}"
    )


class FileDownload(Download):
    """Reads a large value from its files. Opened files stay readable if the value is removed."""

    def __init__(self, key: bytes, manifest: Manifest) -> None:
        self.manifest = manifest
        self._key = key
        self._readers: dict[int, PartReader] = {}  # by part number, in the order of their opening
        self._current_part_number = 0

    def whole(self, is_writable: bool) -> Procedure[Buffer]:
        """Return the whole value in one buffer.

        A writable buffer, as arrays need, is memory-mapped if the value is one uncompressed file.
        Otherwise the value is copied from its files.
        """
        size_bytes = self.manifest.size_bytes
        reader = yield from self._get_reader(0)

        is_one_plain_file = size_bytes <= self.manifest.part_bytes and not reader.is_compressed
        if is_one_plain_file and not is_writable and size_bytes <= MAX_READ_BYTES:
            return (yield from self._run_file_read(FileWork(reader.part_file.read_all)))

        # Copying a small file is as fast, and Linux allows a process only 65,530 mappings.
        if is_one_plain_file and is_writable and size_bytes > bytes_of(piece_count=1):
            map_file = partial(reader.part_file.map, is_writable)
            return (yield from self._run_file_read(FileWork(map_file)))

        read_from_start = partial(self.read, 0)
        return (yield from fill_new_buffer(size_bytes, read_from_start, is_writable=is_writable))

    def keep(self) -> Procedure[None]:
        """Open the next files now, so that they stay readable even if the value is overwritten."""
        remaining_numbers = self.manifest.numbers[self._current_part_number :]
        with suppress(TierclusterError):  # `read` will raise the error again.
            for part_number in remaining_numbers[:MAX_OPEN_PARTS]:
                yield from self._get_reader(part_number)

    def read(self, offset: int, into: memoryview) -> Procedure[None]:
        """Fill a buffer with the value's bytes from ``offset`` on, one piece of 1 MiB at a time."""
        for buffer_offset in pieces(0, len(into)):
            part_number, part_offset = divmod(offset + buffer_offset, self.manifest.part_bytes)
            self._current_part_number = part_number
            reader = yield from self._get_reader(part_number)

            piece = into[buffer_offset : buffer_offset + bytes_of(1)]
            yield from self._run_file_read(FileWork(partial(reader.read_piece, part_offset, piece)))
            # Our caller still refers to that step. While a view exists, `fill_new_buffer` would
            # have to copy the whole value.
            piece.release()

    def _get_reader(self, part_number: int) -> Procedure[PartReader]:
        """Return the reader of one part, opening its file if it is not open yet."""
        if part_number not in self._readers:
            if len(self._readers) >= MAX_OPEN_PARTS:
                oldest_number = next(iter(self._readers))
                del self._readers[oldest_number]  # Dropping a reader closes its file.

            open_part = partial(self._open_part, part_number)
            self._readers[part_number] = yield from run_with_engine(open_part)
        return self._readers[part_number]

    def _open_part(self, part_number: int, engine: Engine, timeout_s: float) -> PartReader:
        part = self.manifest.part(self._key, part_number)
        folders = engine.folders(timeout_s)
        try:
            return PartReader(folders, part)
        except FileNotFoundError, DamagedFile:
            engine.run(partial(entries.warn_if_file_is_lost, value_id=part.id), timeout_s)
            raise PartGone(GONE_MESSAGE) from None
        except OSError as error:
            raise engine.to_public_error(error) from error

    def _run_file_read(self, read: FileWork) -> Procedure[Buffer]:
        """Run a read of the value's files, and delete them if they turn out to be damaged.

        Raises:
            PartGone: The files are damaged or unreadable. Callers treat that as a miss.
        """
        try:
            content: Buffer = yield read
        except DamagedFile:
            entries.warn_of_unreadable_value(entries.LOST_FILE_REASON)
            # Delete the files, so that the key is absent for all other calls, too.
            yield from run_with_database(
                lambda database: value_files.remove(database.folders, self.manifest)
            )
            raise PartGone(GONE_MESSAGE) from None
        except MemoryError:
            raise out_of_memory(self.manifest.size_bytes) from None
        except OSError as error:
            reraise_if_from_signal_handler(error)
            entries.warn_of_unreadable_value(f"its file cannot be read: {error.strerror}")
            raise PartGone(GONE_MESSAGE) from None
        return content
