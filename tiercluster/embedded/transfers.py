"""Large values on their way to and from their files, which the caller's own thread writes and maps.

    write the files --> store the manifest, as any entry --> evict

Nothing is evicted before that unless the disk is full, since the value may shrink or be abandoned.
A value that is written at once is one part, so that it can be mapped.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from tiercluster.common.units import short_size
from tiercluster.errors import TierclusterError, ValueTooLarge
from tiercluster.operations.buffers import fill_new_buffer
from tiercluster.operations.interface import Commit, Download, NotKept, PartGone
from tiercluster.operations.part_files import DamagedFile
from tiercluster.operations.parts import ID_BYTES, Manifest, Part, bytes_of, pieces
from tiercluster.operations.steps import FileWork, Procedure
from tiercluster.values.pieces import Piece
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import MANIFEST, Metadata, in_envelope

from . import entries, eviction, value_files
from .database import Database
from .directory import Folders, Marker
from .engine import DiskFull, Engine, raise_if_interruption
from .value_files import PartReader
from .verbs import on_database, on_engine

MAX_SHARE: Final = 0.8  # the largest share of the cache that one value may take
MAX_OPEN_PARTS: Final = 16  # how many files a reader opens ahead of its position

NO_SPACE = "the disk has too little space for the value"
NOT_WORTH = "the cache is full of values that would take much longer to compute again"
GONE = "the value was overwritten, deleted or lost while it was being read"


class FileUpload:
    """Writes a large value to files in a local cache. It implements `Upload`.

    With ``is_mapped``, readers will build arrays on the mapped file, so it is not compressed.
    """

    def __init__(self, key: bytes, metadata: Metadata, *, is_mapped: bool = False) -> None:
        self._key = key
        self._metadata = metadata
        self._is_mapped = is_mapped
        self._manifest = Manifest(0, 0, 0, os.urandom(ID_BYTES))
        self._begun: tuple[Folders, Marker] | None = None

    def expect(self, size_bytes: int) -> Procedure[None]:
        yield from on_database(partial(self._admit, size_bytes))

    def send(self, buffers: Sequence[Piece]) -> Procedure[None]:
        if not (size_bytes := sum(map(len, buffers))):
            return
        before = self._manifest
        self._manifest = manifest = before._replace(
            size_bytes=before.size_bytes + size_bytes,
            part_bytes=before.part_bytes or bytes_of(len(pieces(0, size_bytes))),
        )
        part = manifest.part(self._key, manifest.numbers[-1])
        try:
            engine, wait_s, folders = yield from on_engine(self._prepare)
            write = partial(self._write, engine, folders, part, buffers)
            yield FileWork(partial(engine.with_room, write, size_bytes, wait_s))
        except BaseException as error:
            self._end(is_stored=False)
            if isinstance(error, DiskFull):
                raise NotKept(NO_SPACE) from error
            raise

    def finish(self, flags: int, commit: Commit) -> Procedure[int]:
        manifest = self._manifest._replace(flags=flags)
        # After an error, keep the files: the entry may exist, and a sweep removes orphans.
        version = None
        try:
            version = yield from commit(in_envelope(manifest.pack(), MANIFEST, self._metadata))
        finally:
            self._end(is_stored=version != 0)
        return version

    def abandon(self) -> Procedure[None]:
        yield FileWork(partial(self._end, is_stored=False))

    def _admit(self, size_bytes: int, database: Database) -> Folders:
        """Check that the cache accepts a value of this size, and return the folders to write to.

        Raise ValueTooLarge if the cache's size limit is too low. Raise `NotKept` if the disk lacks
        space, or if an optional value would evict others that took far longer to compute.
        """
        room_bytes = eviction.capacity(database, self._written_bytes)
        limit_bytes = database.folders.limit_to_memory(database.state.limit_bytes)
        if size_bytes > MAX_SHARE * limit_bytes:
            if limit_bytes < database.state.limit_bytes:
                remedy = "raise the memory limit, or move the cache from its tmpfs to a disk"
            else:
                remedy = "pass local() a larger size"
            raise ValueTooLarge(
                f"the value is {short_size(size_bytes)} or more, but this cache can store at most "
                f"{short_size(MAX_SHARE * limit_bytes)} per value: {remedy}"
            )
        if size_bytes > room_bytes:
            raise NotKept(NO_SPACE)
        old = entries.heads(database, (self._key,)).get(self._key)
        added_bytes = max(size_bytes - (old.file_bytes if old else 0), 0)
        is_worth_it = partial(eviction.is_worth_it, database, added_bytes, self._metadata.cost_s)
        if self._metadata.is_optional and not is_worth_it(room_bytes):
            raise NotKept(NOT_WORTH)
        return database.folders

    @property
    def _written_bytes(self) -> int:
        """The bytes of the value that are already in files, without the latest part."""
        return self._manifest.numbers[-1] * self._manifest.part_bytes if self._begun else 0

    def _prepare(self, engine: Engine, wait_s: float) -> tuple[Engine, float, Folders]:
        engine.sweep_if_due(wait_s)
        return engine, wait_s, engine.read(partial(self._admit, self._manifest.size_bytes), wait_s)

    def _write(
        self, engine: Engine, folders: Folders, part: Part, buffers: Sequence[Piece]
    ) -> None:
        try:
            folders.check_space(part.size_bytes)
            if self._begun is None:
                self._begun = folders, Marker(value_files.marker_path(folders, part.id))
            value_files.write_part(folders, part, buffers, is_mapped=self._is_mapped)
        except OSError as error:
            with suppress(OSError):
                (folders.files / part.name).unlink()
            raise engine.public_error(error) from error

    def _end(self, *, is_stored: bool) -> None:
        if self._begun is not None:
            folders, marker = self._begun
            self._begun = None
            if not is_stored:
                value_files.remove(folders, self._manifest)
            marker.remove()


class FileDownload(Download):
    """Reads a large value from its files. Opened parts stay readable if the value is removed."""

    def __init__(self, key: bytes, manifest: Manifest) -> None:
        self.manifest = manifest
        self._key = key
        self._readers: dict[int, PartReader] = {}
        self._number = 0  # of the part that was read last

    def whole(self, is_writable: bool) -> Procedure[Buffer]:
        """Return the whole value, mapping its file if possible.

        A file of up to 1 MiB is copied instead. That is as quick, and Linux allows a process only
        65,530 mappings.
        """
        size_bytes = self.manifest.size_bytes
        reader = yield from self._reader(0)
        is_one_large_part = bytes_of(1) < size_bytes <= self.manifest.part_bytes
        if is_writable and is_one_large_part and not reader.is_compressed:
            return (yield from self._verified(FileWork(partial(reader.plain.map, is_writable))))
        return (
            yield from fill_new_buffer(size_bytes, partial(self.read, 0), is_writable=is_writable)
        )

    def keep(self) -> Procedure[None]:
        with suppress(TierclusterError):  # `read` raises the error again
            for number in self.manifest.numbers[self._number :][:MAX_OPEN_PARTS]:
                yield from self._reader(number)

    def read(self, offset: int, into: memoryview) -> Procedure[None]:
        for at in pieces(0, len(into)):
            self._number, start = divmod(offset + at, self.manifest.part_bytes)
            reader = yield from self._reader(self._number)
            read = partial(_read_piece, reader, start, into, at)
            yield from self._verified(FileWork(read))

    def _reader(self, number: int) -> Procedure[PartReader]:
        if number not in self._readers:
            if len(self._readers) >= MAX_OPEN_PARTS:
                del self._readers[next(iter(self._readers))]
            self._readers[number] = yield from on_database(partial(self._open, number))
        return self._readers[number]

    def _open(self, number: int, database: Database) -> PartReader:
        try:
            return PartReader(database.folders, self.manifest.part(self._key, number))
        except (FileNotFoundError, DamagedFile):
            raise PartGone(GONE) from None

    def _verified(self, work: FileWork) -> Procedure[Buffer]:
        """Run a read of the files, and raise `PartGone` if it fails.

        Damaged files are removed, so that the key is absent for all other calls, too.
        """
        try:
            content: Buffer = yield work
        except DamagedFile:
            entries.warn_of_miss("its file is damaged, as after a power cut")
            yield from on_database(lambda db: value_files.remove(db.folders, self.manifest))
            raise PartGone(GONE) from None
        except OSError as error:
            raise_if_interruption(error)
            entries.warn_of_miss(f"its file cannot be read: {error.strerror}")
            raise PartGone(GONE) from None
        return content


def _read_piece(reader: PartReader, start: int, into: memoryview, at: int) -> None:
    reader.read(start, into[at : at + bytes_of(1)])
