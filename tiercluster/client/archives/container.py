"""Reads and writes archives of cached values, which are uncompressed ZIP files.

    0.cbor, 1.cbor, ...   each a `Batch`: entries of one namespace, with their values up to 8 MiB
    0.bin, 1.bin, ...     each one larger value
    tiercluster.json      the versions of the formats, and the number of batches

Values are the bytes that a cache stores, and are never decoded here. The reader treats the file as
untrusted: it extracts nothing, looks members up only by these names, and limits the size of each
read. docs/design/local-store.md#archives explains the design.
"""

from __future__ import annotations

import io
import json
import os
import re
import stat
import struct
import tempfile
import time
import zipfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, Annotated, Any, Final, NamedTuple

from tiercluster.common import codec
from tiercluster.common.codec import Range, Size, Unsigned
from tiercluster.common.files import sync_directory
from tiercluster.common.formats import FORMATS
from tiercluster.errors import ArchiveError, TierclusterError
from tiercluster.memoize.catalog import entry_keys
from tiercluster.memoize.catalog.records import MAX_ENTRY_BYTES, Record, parse_entry
from tiercluster.memoize.inputs.traces import MAX_TRACE_BYTES
from tiercluster.operations.parts import PIECE_BYTES
from tiercluster.platforms.files import sync_file
from tiercluster.platforms.portable import system
from tiercluster.values.encodings import ENVELOPE, MANIFEST, Encoding
from tiercluster.values.envelopes import MAX_TAGS
from tiercluster.values.keys import MAX_USER_NAMESPACE_BYTES
from tiercluster.values.limits import MAX_COST_S, MAX_KEY_BYTES, MAX_TTL_S, MAX_VALUE_BYTES
from tiercluster.values.sections import Buffer

from .remote import FILE_MODE, RemoteFile, is_url, temporary_name

VERSIONS: Final = {"archive": 1, "values": FORMATS["values"]}
VALUE_ENCODINGS: Final = frozenset(map(int, Encoding)) - {ENVELOPE, MANIFEST}
MAX_ENTRIES: Final = 1000  # per batch; the same limit applies to notes
BATCH_BYTES: Final = MAX_VALUE_BYTES  # a batch ends with the entry that reaches this
MAX_READ_BYTES: Final = 32 * 2**20  # limits a batch, and the directory of the ZIP file
MAX_MEMBERS: Final = 250_000  # so that the ZIP directory fits into MAX_READ_BYTES

_DESCRIPTION_FILE = "tiercluster.json"

# The fixed part of a ZIP member's header ends with the sizes of its name and its extra field.
_MEMBER_HEADER = struct.Struct("<26xHH")

# The header of the first member: no compression, one of our names, and the extra field of ZIP64.
# This distinguishes an archive from other files even if the rest of it is damaged.
_ARCHIVE_START = re.compile(
    rb"PK\x03\x04.{4}\0\0.{20}(0\.cbor|0\.bin|tiercluster\.json)\x01\0", re.DOTALL
)
_ARCHIVE_START_BYTES = 64

# What `zipfile`, `json` and the codec raise for bytes that they cannot read.
_PARSING_ERRORS = (
    zipfile.BadZipFile,
    struct.error,
    ValueError,
    KeyError,
    EOFError,
    OverflowError,
    RuntimeError,
    OSError,
)

Progress = Callable[[str, float], object]  # receives a stage's name, and the fraction done


def ignore_progress(stage: str, fraction: float) -> None:
    pass


# --- the contents of an archive -------------------------------------------------------------------


def _require(condition: object, problem: str) -> None:
    if not condition:
        raise ValueError(problem)


@dataclass(frozen=True, slots=True)
class Retention:
    """The properties that decide how long a cache keeps an entry.

    Attributes:
        read_at: The Unix time at which the entry was exported.
        ttl_s: The time to live that was left at that time; None if the entry never expires.
        cost_s: How long the value took to compute.
        is_persistent: Whether the value survives a crash.
    """

    read_at: float
    ttl_s: Annotated[float, Range(0, MAX_TTL_S)] | None
    cost_s: Annotated[float, Range(0, MAX_COST_S)]
    is_persistent: bool

    @property
    def remaining_ttl_s(self) -> float | None:
        """The time to live that is left now, which is negative once the entry has expired."""
        if self.ttl_s is None:
            return None

        # If our clock is behind the exporter's, that must not extend the TTL.
        age_s = max(time.time() - self.read_at, 0.0)
        return self.ttl_s - age_s

    @property
    def is_expired(self) -> bool:
        remaining_s = self.remaining_ttl_s
        return remaining_s is not None and remaining_s <= 0


@dataclass(frozen=True, slots=True)
class Entry:
    """One exported key, with its value and metadata.

    Attributes:
        value: The value's bytes, or the number of the ZIP member that holds them.
        keeps_cost: Whether the exact computing time was stored with the value, so that an import
            should store it too.
        tags: The IDs of the value's tags, without their tokens, which are specific to one cache.
        trace: The inputs that a cached function read while it computed the value.
        record: The serialized `Record` that describes a cached function's result. It is empty for
            other values.
    """

    key: Annotated[bytes, Size(MAX_KEY_BYTES, least=1)]
    encoding: int
    value: Annotated[bytes, Size(MAX_VALUE_BYTES)] | Unsigned
    retention: Retention
    keeps_cost: bool = False
    tags: Annotated[tuple[Annotated[bytes, Size(16, least=16)], ...], Size(MAX_TAGS)] = ()
    trace: Annotated[bytes, Size(MAX_TRACE_BYTES)] = b""
    record: Annotated[bytes, Size(MAX_ENTRY_BYTES)] = b""


@dataclass(frozen=True, slots=True)
class Note:
    """An exported entry with bookkeeping about a cached function, not about a single result.

    `entry_keys.note_names` selects these entries.
    """

    name: str
    value: Annotated[bytes, Size(MAX_ENTRY_BYTES)]
    retention: Retention


@dataclass(frozen=True, slots=True)
class Batch:
    """The values and bookkeeping entries (notes) of one namespace in one member of the ZIP file."""

    namespace: Annotated[bytes, Size(MAX_USER_NAMESPACE_BYTES)]
    entries: Annotated[tuple[Entry, ...], Size(MAX_ENTRIES)]
    notes: Annotated[tuple[Note, ...], Size(MAX_ENTRIES)]

    def validate(self) -> None:
        """Raise ValueError for contents that are well typed but invalid, such as a repeated key."""
        is_internal_namespace = self.namespace.startswith(b"\0")
        _require(not is_internal_namespace, "an internal namespace")

        distinct_keys = {entry.key for entry in self.entries}
        _require(len(distinct_keys) == len(self.entries), "a repeated key")

        for entry in self.entries:
            _require(entry.encoding in VALUE_ENCODINGS, "an unknown encoding")
            if entry.record:
                _require(parse_entry(Record, entry.record), "an invalid record")

        for note in self.notes:
            _require(entry_keys.NOTE_NAME.fullmatch(note.name), "an invalid note")


class SizedBatch(NamedTuple):
    """A batch that was read from an archive, with the number of bytes that it takes in the file."""

    batch: Batch
    size_bytes: int


# --- writing --------------------------------------------------------------------------------------


def create_archive(
    path: str | os.PathLike[str], progress: Progress = ignore_progress
) -> AbstractContextManager[Writer]:
    """Return a context manager for writing an archive to a path or URL.

    An existing archive is replaced only if the ``with`` block ends without an error.

    Raises:
        ArchiveError: The archive cannot be written, or it would replace a file that is not an
            archive, or it is empty and would replace an archive that has values.
    """
    if is_url(path):
        return _create_remote_archive(str(path), progress)
    return _create_local_archive(path)


@contextmanager
def _create_remote_archive(url: str, progress: Progress) -> Iterator[Writer]:
    """Write an archive to a local temporary file, and upload it to ``url`` once it is complete."""
    remote = RemoteFile(url)
    if url.endswith("/"):  # fsspec would drop the slash, and write a file with the folder's name
        raise remote.folder_error()

    existing_header = remote.read_start(_ARCHIVE_START_BYTES)
    _refuse_to_replace_other_file(remote.name, existing_header)

    with _temporary_file() as file:
        with _open_writer(file) as writer:
            yield writer

        if existing_header and not writer.has_entries:
            with _download(remote, progress) as existing_file:
                _refuse_to_replace_values_with_nothing(remote.name, existing_file)

        remote.replace_with(file, partial(progress, "uploading"))


@contextmanager
def _create_local_archive(path: str | os.PathLike[str]) -> Iterator[Writer]:
    """Write an archive to a temporary file, and rename it to ``path`` once it is complete."""
    target = Path(os.path.realpath(os.path.expanduser(path)))

    with _temporary_path_beside(target, display_path=path) as temporary:
        # Fail before the export starts if it would overwrite an unrelated file.
        if target.exists():
            if not target.is_file():
                raise ArchiveError(
                    f"{path} is not a regular file: pass a file name, such as results.zip"
                )
            with open(target, "rb") as target_file:
                _refuse_to_replace_other_file(path, target_file.read(_ARCHIVE_START_BYTES))

        with open(temporary, "xb", opener=partial(system.open, mode=FILE_MODE)) as file:
            with _open_writer(file) as writer:
                yield writer
            sync_file(file.fileno())

        # Only now do we know whether there was anything to export.
        is_export_empty = not writer.has_entries
        if is_export_empty and target.exists():
            with _LimitedFile(io.FileIO(target)) as existing_file:
                _refuse_to_replace_values_with_nothing(path, existing_file)

        os.replace(temporary, target)
        sync_directory(target.parent)


@contextmanager
def _temporary_path_beside(target: Path, display_path: str | os.PathLike[str]) -> Iterator[Path]:
    """Yield an unused path in the directory of ``target``, and delete that file afterwards.

    Raises:
        ArchiveError: The block has raised an OSError. The message names ``display_path``.
    """
    temporary = target.with_name(temporary_name())
    try:
        yield temporary
    except TierclusterError:  # some of these are also OSErrors, but must not be reworded
        raise
    except OSError as error:
        raise ArchiveError(f"cannot write {display_path}: {error.strerror or error}") from error
    finally:
        with suppress(OSError):  # the block may have renamed the file, or never created it
            temporary.unlink()


@contextmanager
def _open_writer(file: IO[bytes]) -> Iterator[Writer]:
    with zipfile.ZipFile(file, "w") as zip_file:
        writer = Writer(zip_file)
        yield writer
        writer.finish()


@contextmanager
def _temporary_file() -> Iterator[IO[bytes]]:
    """Open a temporary file that has no name, so that not even a killed process leaves it behind.

    Raises:
        ArchiveError: The file cannot be created or written, for example because the disk is full.
    """
    try:
        with tempfile.TemporaryFile() as file:
            yield file
    except TierclusterError:  # some of these are also OSErrors, but must not be reworded
        raise
    except OSError as error:
        raise ArchiveError(
            f"cannot keep a temporary copy of the archive ({error.strerror or error}): set TMPDIR "
            "to a directory that has room for it"
        ) from error


def _refuse_to_replace_other_file(path: str | os.PathLike[str], first_bytes: bytes) -> None:
    """Raise ArchiveError if a file is not empty, and does not begin like an archive."""
    if first_bytes and not _ARCHIVE_START.match(first_bytes):
        raise ArchiveError(
            f"{path} exists and is not a tiercluster archive: choose another file name, or delete "
            "the file"
        )


def _refuse_to_replace_values_with_nothing(
    path: str | os.PathLike[str], existing_file: _LimitedFile
) -> None:
    """Raise ArchiveError if an empty export would overwrite an intact archive that has values."""
    try:
        archive = Archive(path, existing_file, ignore_progress)
    except ArchiveError:
        return  # a damaged archive may be replaced

    if any(batch.entries for batch, _size_bytes in archive.batches()):
        raise ArchiveError(
            f"there are no values to export, so the existing archive {path} was not overwritten: "
            "check that you chose the right cache and namespace, or delete the file"
        )


class Writer:
    """Writes exported values and bookkeeping entries into a ZIP archive, grouped in batches."""

    def __init__(self, zip_file: zipfile.ZipFile) -> None:
        self._zip_file = zip_file
        self._batch_count = 0
        self._large_value_count = 0
        self.has_entries = False

        # The batch that is being collected.
        self._namespace = b""
        self._entries: list[Entry] = []
        self._notes: list[Note] = []
        self._batch_bytes = 0

    def add_entry(self, namespace: bytes, entry: Entry) -> None:
        """Add a key with its value and metadata to the current batch, or to a new one."""
        self._start_new_batch_if_needed(namespace)
        self._entries.append(entry)
        self.has_entries = True

        self._batch_bytes += len(entry.key) + len(entry.trace) + len(entry.record)
        self._batch_bytes += sum(len(tag) for tag in entry.tags)
        if isinstance(entry.value, bytes):  # a large value is in a ZIP member of its own
            self._batch_bytes += len(entry.value)

    def add_note(self, namespace: bytes, note: Note) -> None:
        self._start_new_batch_if_needed(namespace)
        self._notes.append(note)
        self._batch_bytes += len(note.value)

    def add_large_value(self, chunks: Iterable[Buffer]) -> int:
        """Write a large value as its own ZIP member, and return the number for `Entry.value`.

        If iterating over ``chunks`` raises, the partial member stays in the file, unused.
        """
        number = self._large_value_count
        self._large_value_count += 1
        self._write_member(f"{number}.bin", chunks)
        return number

    def finish(self) -> None:
        """Write the last batch, and the description that completes the archive."""
        self._flush_batch()
        description = {**VERSIONS, "batches": self._batch_count}
        self._write_member(_DESCRIPTION_FILE, [json.dumps(description).encode()])

    def _start_new_batch_if_needed(self, namespace: bytes) -> None:
        """Write out the current batch if it is full, or belongs to another namespace."""
        item_count = len(self._entries) + len(self._notes)
        is_full = item_count >= MAX_ENTRIES or self._batch_bytes >= BATCH_BYTES
        if is_full or namespace != self._namespace:
            self._flush_batch()
        self._namespace = namespace

    def _flush_batch(self) -> None:
        """Write the collected entries and notes, if any, as one ZIP member, and start afresh."""
        if self._entries or self._notes:
            batch = Batch(self._namespace, tuple(self._entries), tuple(self._notes))
            data = codec.dumps(codec.to_plain(batch))
            self._write_member(f"{self._batch_count}.cbor", [data])
            self._batch_count += 1

        self._entries = []
        self._notes = []
        self._batch_bytes = 0

    def _write_member(self, name: str, chunks: Iterable[Buffer]) -> None:
        """Add a file with the given contents to the ZIP archive."""
        if len(self._zip_file.infolist()) >= MAX_MEMBERS:
            raise ArchiveError(
                f"an archive holds at most {MAX_MEMBERS:,} large values and batches of small ones: "
                "export fewer functions or namespaces at a time"
            )

        # The size is not known in advance, and may exceed what plain ZIP can describe.
        with self._zip_file.open(name, "w", force_zip64=True) as member:
            for chunk in chunks:
                member.write(chunk)


# --- reading --------------------------------------------------------------------------------------


class _LimitedFile(io.BufferedReader):
    """A file that refuses huge reads: `zipfile` trusts the size that a ZIP directory claims."""

    def read(self, size: int | None = -1, /) -> bytes:
        _require(size is None or size <= MAX_READ_BYTES, "it has too many members")
        return super().read(size)


class _FileState(NamedTuple):
    """The attributes of a file that reveal whether it has been modified."""

    size_bytes: int
    modified_at_ns: int


@contextmanager
def open_archive(
    path: str | os.PathLike[str], progress: Progress = ignore_progress
) -> Iterator[Archive]:
    """Open the archive at a path or URL, and verify the checksum of every value.

    Raises:
        ArchiveError: The archive cannot be read, or is not intact.
    """
    if is_url(path):
        remote = RemoteFile(str(path))
        with _download(remote, progress) as file:
            yield Archive(remote.name, file, progress)
    else:
        with _open_regular_file(path) as file:
            yield Archive(path, file, progress)


def _open_regular_file(path: str | os.PathLike[str]) -> _LimitedFile:
    """Open a local file for reading. Raise ArchiveError if that fails, or it is a special file."""
    expanded_path = os.path.expanduser(path)
    try:
        # Check before opening, because opening a named pipe would block.
        if not stat.S_ISREG(os.stat(expanded_path).st_mode):
            raise ArchiveError(
                f"{path} is not a regular file: pass an archive that was created by an export"
            )
        return _LimitedFile(io.FileIO(expanded_path))
    except OSError as error:
        raise ArchiveError(f"cannot read {path}: {error.strerror}") from error


def _download(remote: RemoteFile, progress: Progress) -> _LimitedFile:
    """Return a temporary copy of the remote file, which disappears when it is closed."""
    with _temporary_file() as file:
        for chunk in remote.read_chunks(partial(progress, "downloading")):
            file.write(chunk)
        file.flush()

        # A duplicate descriptor keeps the nameless file alive after this block.
        return _LimitedFile(io.FileIO(os.dup(file.fileno())))


class Archive:
    """An archive that is open for reading, and whose checksums have been verified.

    Attributes:
        namespaces: The namespaces of its entries and notes.
        size_bytes: The size of the file.
    """

    def __init__(
        self, path: str | os.PathLike[str], file: _LimitedFile, progress: Progress
    ) -> None:
        """Read and verify the whole archive. Raise ArchiveError if any part of it is invalid."""
        self._path = path
        self._file = file
        self._progress = progress
        self._initial_state = self._read_file_state()
        self.size_bytes = self._initial_state.size_bytes

        # These are filled in as the batches are verified.
        self.namespaces: set[bytes] = set()
        self._large_values: dict[int, LargeValue] = {}
        self._verified_bytes = 0

        with self._translating_errors("is damaged, truncated, or not a tiercluster archive"):
            self._zip_file = zipfile.ZipFile(file)
            self._verify_zip_directory()

            # The description has the versions of the formats, and the number of batches.
            description: dict[str, Any] = json.loads(self._read_member(_DESCRIPTION_FILE))
            is_well_formed = isinstance(description, dict) and type(description["batches"]) is int
            _require(is_well_formed, problem="its description is invalid")

            has_unknown_format = any(
                description[name] not in range(1, latest + 1) for name, latest in VERSIONS.items()
            )
            if has_unknown_format:
                raise ArchiveError(
                    f"{self._path} has a format that this version of tiercluster cannot read: "
                    "import it with the version that exported it, or a later one"
                )

            self._batch_count: int = description["batches"]
            for number in range(self._batch_count):
                self._verify_batch(number)

    def batches(self) -> Iterator[SizedBatch]:
        """Read the batches from the file, one at a time."""
        for number in range(self._batch_count):
            with self._ensuring_file_is_unchanged():
                sized_batch = self._read_batch(number)
            yield sized_batch

    def value_of(self, entry: Entry) -> bytes | LargeValue:
        """Return an entry's bytes, or for a large value an object that reads them on demand."""
        if isinstance(entry.value, bytes):
            return entry.value
        return self._large_values[entry.value]

    def read(self, offset: int, size_bytes: int) -> bytes:
        """Return a range of the archive file's bytes. This is thread-safe."""
        with self._ensuring_file_is_unchanged():
            return system.pread(self._file.fileno(), size_bytes, offset)

    @contextmanager
    def _translating_errors(self, problem: str) -> Iterator[None]:
        """Turn a failure to read or parse the file into an ArchiveError that states ``problem``."""
        try:
            yield
        except _PARSING_ERRORS as error:
            message = f"{self._path} {problem} ({error}): copy or export it again"
            raise ArchiveError(message) from error

    @contextmanager
    def _ensuring_file_is_unchanged(self) -> Iterator[None]:
        """Raise ArchiveError if the block fails to read, or the file has changed since opening."""
        with self._translating_errors("has become unreadable during the import"):
            yield
            _require(self._read_file_state() == self._initial_state, "it was changed")

    def _read_file_state(self) -> _FileState:
        status = os.fstat(self._file.fileno())
        return _FileState(size_bytes=status.st_size, modified_at_ns=status.st_mtime_ns)

    def _verify_zip_directory(self) -> None:
        """Reject ZIP files that could expand to any size (ZIP bombs), or that are cut off."""
        members = self._zip_file.infolist()
        if any(info.compress_type != zipfile.ZIP_STORED for info in members):
            raise ValueError("compression")
        if any(info.compress_size != info.file_size for info in members):
            raise ValueError("wrong sizes")

        # Members can only add up to more than the whole file if they overlap.
        if sum(info.file_size for info in members) > self.size_bytes:
            raise ValueError("wrong sizes")

        # `zipfile` looks for the directory at the end of the file. If the file is cut off after a
        # cached value that is itself a ZIP file, it finds the directory of that value instead. We
        # can tell because the first member is then not at the start of the file.
        if not members or members[0].header_offset != 0:
            raise ValueError("its directory is missing")

    def _read_member(self, name: str) -> bytes:
        _require(self._zip_file.getinfo(name).file_size <= MAX_READ_BYTES, f"{name} is too large")
        return self._zip_file.read(name)

    def _read_batch(self, number: int) -> SizedBatch:
        data = self._read_member(f"{number}.cbor")
        batch = codec.from_plain(Batch, codec.loads(data, MAX_READ_BYTES))
        return SizedBatch(batch, size_bytes=len(data))

    def _verify_batch(self, number: int) -> None:
        """Verify a batch and the large values that it refers to, and remember where those are."""
        batch, size_bytes = self._read_batch(number)
        batch.validate()
        self.namespaces.add(batch.namespace)
        self._report_verified(size_bytes)

        for entry in batch.entries:
            if isinstance(entry.value, int):  # the number of the ZIP member that holds the value
                member_number = entry.value
                _require(member_number not in self._large_values, "a value that is used twice")
                self._large_values[member_number] = self._verify_large_value(f"{member_number}.bin")

    def _verify_large_value(self, member_name: str) -> LargeValue:
        """Verify the checksum of a large value, and return its location in the archive file."""
        info = self._zip_file.getinfo(member_name)
        _require(info.file_size > MAX_VALUE_BYTES, f"{member_name} is too small")

        # `zipfile` verifies the checksum when the member has been read to its end.
        with self._zip_file.open(info) as member:
            while chunk := member.read(PIECE_BYTES):
                self._report_verified(len(chunk))

        # The data follows the member's header, its name and its extra field.
        header = system.pread(self._file.fileno(), _MEMBER_HEADER.size, info.header_offset)
        name_bytes, extra_field_bytes = _MEMBER_HEADER.unpack(header)
        data_offset = info.header_offset + len(header) + name_bytes + extra_field_bytes
        return LargeValue(archive=self, offset=data_offset, size_bytes=info.file_size)

    def _report_verified(self, size_bytes: int) -> None:
        self._verified_bytes += size_bytes
        self._progress("checking", self._verified_bytes / self.size_bytes)


@dataclass(frozen=True, slots=True)
class LargeValue:
    """A large value in an archive, whose slices are read straight from the file.

    An upload reads several parts of a value at once. That would be slow with `zipfile`, which reads
    all the bytes that it seeks over.
    """

    archive: Archive
    offset: int
    size_bytes: int

    def __len__(self) -> int:
        return self.size_bytes

    def __getitem__(self, span: slice, /) -> bytes:
        start, end, _step = span.indices(self.size_bytes)
        return self.archive.read(self.offset + start, end - start)
