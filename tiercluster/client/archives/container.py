"""The file of an archive: a ZIP file without compression, whose members have checksums.

    0.cbor, 1.cbor, ...   each a `Batch`: entries of one namespace, with their values up to 8 MiB
    0.bin, 1.bin, ...     each one larger value
    tiercluster.json      the versions of the formats, and the number of batches

Values are the bytes that a cache stores, and are never decoded here. A reader treats the file as
hostile: it extracts nothing, finds members only by these names, and limits each read.

The reasons: docs/design/local-store.md#archives.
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
from typing import IO, Annotated, Final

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
from tiercluster.values.keys import MAX_USER_NAMESPACE_BYTES
from tiercluster.values.limits import MAX_COST_S, MAX_KEY_BYTES, MAX_TTL_S, MAX_VALUE_BYTES
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import ENVELOPE, MANIFEST, MAX_TAGS, Encoding

from .remote import RemoteFile, is_url, temporary_name

VERSIONS: Final = {"archive": 1, "values": FORMATS["values"]}
VALUE_ENCODINGS: Final = frozenset(map(int, Encoding)) - {ENVELOPE, MANIFEST}
MAX_ENTRIES: Final = 1000  # per batch; the same limit applies to notes
BATCH_BYTES: Final = MAX_VALUE_BYTES  # a batch ends with the entry that reaches this
MAX_READ_BYTES: Final = 32 * 2**20  # at once: a batch, or the directory of the ZIP file
MAX_MEMBERS: Final = 250_000  # so that the ZIP directory fits into MAX_READ_BYTES

_DESCRIPTION = "tiercluster.json"
_LOCAL_HEADER = struct.Struct("<26xHH")  # ends with the sizes of its name and its extra field
# The header of the first member: no compression, one of these names, and the extra field of ZIP64.
# It tells an archive from other files even if the rest is damaged.
_START = re.compile(rb"PK\x03\x04.{4}\0\0.{20}(0\.cbor|0\.bin|tiercluster\.json)\x01\0", re.DOTALL)
_START_BYTES = 64
# What `zipfile`, `json` and the codec raise for bytes that they cannot read.
_DAMAGE = (
    zipfile.BadZipFile,
    struct.error,
    ValueError,
    KeyError,
    EOFError,
    OverflowError,
    RuntimeError,
    OSError,
)

Progress = Callable[[str, float], object]  # gets a stage, and the fraction of it that is done


def ignore_progress(stage: str, fraction: float) -> None:
    pass


# --- what it holds --------------------------------------------------------------------------------


def _require(is_true: object, what: str) -> None:
    if not is_true:
        raise ValueError(what)


@dataclass(frozen=True, slots=True)
class Retention:
    """What decides how long a cache keeps an entry.

    Attributes:
        read_at: The Unix time at which the entry was exported.
        ttl_s: The time to live that was left then; None for no expiry.
        cost_s: How long the value took to compute.
        is_persistent: Whether the value survives a crash.
    """

    read_at: float
    ttl_s: Annotated[float, Range(0, MAX_TTL_S)] | None
    cost_s: Annotated[float, Range(0, MAX_COST_S)]
    is_persistent: bool

    @property
    def left_s(self) -> float | None:
        """The TTL now. A clock that is behind the exporter's does not extend it."""
        return None if self.ttl_s is None else self.ttl_s - max(time.time() - self.read_at, 0.0)

    @property
    def is_expired(self) -> bool:
        return (left_s := self.left_s) is not None and left_s <= 0


@dataclass(frozen=True, slots=True)
class Entry:
    """One exported key, with its value and metadata.

    Attributes:
        value: The value's bytes, or the number of the ZIP member that holds them.
        keeps_cost: The exact computing time was stored with the value, and is stored again.
        tags: The ids of the tags. Their tokens would mean nothing in another cache.
        trace: The inputs that a cached function read while it computed the value.
        record: The packed `Record` of a cached function's result; empty for another value.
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

    def check(self) -> None:
        """Raise ValueError for contents that are well typed but invalid, such as a repeated key."""
        _require(not self.namespace.startswith(b"\0"), "an internal namespace")
        _require(len({entry.key for entry in self.entries}) == len(self.entries), "a repeated key")
        for entry in self.entries:
            _require(entry.encoding in VALUE_ENCODINGS, "an unknown encoding")
            _require(not entry.record or parse_entry(Record, entry.record), "an invalid record")
        for note in self.notes:
            _require(entry_keys.NOTE_NAME.fullmatch(note.name), "an invalid note")


# --- writing --------------------------------------------------------------------------------------


def created(
    path: str | os.PathLike[str], progress: Progress = ignore_progress
) -> AbstractContextManager[Writer]:
    """Write an archive, which replaces the file at a path or URL if the block ends without error.

    Raises:
        ArchiveError: The archive cannot be written, the existing file is of another kind, or that
            file has values and the new archive has none.
    """
    return _created_at_url(str(path), progress) if is_url(path) else _created_at_path(path)


@contextmanager
def _created_at_url(url: str, progress: Progress) -> Iterator[Writer]:
    remote = RemoteFile(url)
    if url.endswith("/"):  # fsspec would drop the slash, and write a file of the folder's name
        raise remote.folder_error()
    old_start = remote.read_start(_START_BYTES)
    _check_start(remote.name, old_start)
    with _scratch_file() as file:
        with _writing(file) as writer:
            yield writer
        if old_start and not writer.has_entries:
            with _downloaded(remote, progress) as old:
                _check_has_no_entries(remote.name, old)
        remote.replace_with(file, partial(progress, "uploading"))


@contextmanager
def _created_at_path(path: str | os.PathLike[str]) -> Iterator[Writer]:
    target = Path(os.path.realpath(os.path.expanduser(path)))
    beside = target.with_name(temporary_name())
    try:
        if target.exists():
            _check_replaceable(path, target)
        with open(beside, "xb") as file:
            with suppress(FileNotFoundError):
                system.fchmod(file.fileno(), target.stat().st_mode & 0o777)
            with _writing(file) as writer:
                yield writer
            sync_file(file.fileno())
        if not writer.has_entries and target.exists():
            with _LimitedFile(io.FileIO(target)) as old:
                _check_has_no_entries(path, old)
        os.replace(beside, target)
        sync_directory(target.parent)
    except TierclusterError:  # some are OSErrors, too
        raise
    except OSError as error:
        raise ArchiveError(f"cannot write {path}: {error.strerror or error}") from error
    finally:
        with suppress(OSError):
            beside.unlink()


@contextmanager
def _writing(file: IO[bytes]) -> Iterator[Writer]:
    with zipfile.ZipFile(file, "w") as members:
        writer = Writer(members)
        yield writer
        writer.finish()


@contextmanager
def _scratch_file() -> Iterator[IO[bytes]]:
    """Open a temporary file without a name, which not even a killed process leaves behind."""
    try:
        with tempfile.TemporaryFile() as file:
            yield file
    except TierclusterError:  # some are OSErrors, too
        raise
    except OSError as error:
        raise ArchiveError(
            f"cannot keep a temporary copy of the archive ({error.strerror or error}): set TMPDIR "
            "to a directory that has room for it"
        ) from error


def _check_replaceable(path: str | os.PathLike[str], target: Path) -> None:
    if not target.is_file():
        raise ArchiveError(f"{path} is not a regular file: name one, such as results.zip")
    with open(target, "rb") as file:
        _check_start(path, file.read(_START_BYTES))


def _check_start(path: str | os.PathLike[str], start: bytes) -> None:
    """Refuse to replace a file whose first bytes are not those of an archive."""
    if start and not _START.match(start):
        raise ArchiveError(
            f"{path} exists and is no archive of tiercluster: name another file, or delete it"
        )


def _check_has_no_entries(path: str | os.PathLike[str], file: _LimitedFile) -> None:
    """Refuse to replace an intact archive that has values by an empty archive."""
    try:
        archive = Archive(path, file, ignore_progress)
    except ArchiveError:
        return
    if any(batch.entries for batch, _ in archive.batches()):
        raise ArchiveError(
            f"there are no values to export, and {path} has some: check that you have named "
            "the right cache and namespace, or delete the file"
        )


class Writer:
    """Writes exported values and bookkeeping entries into a ZIP archive, grouped in batches."""

    def __init__(self, members: zipfile.ZipFile) -> None:
        self._members = members
        self._batches = self._large_values = self._size_bytes = 0
        self._namespace = b""
        self._entries: list[Entry] = []
        self._notes: list[Note] = []
        self.has_entries = False

    def add_entry(self, namespace: bytes, entry: Entry) -> None:
        inline = entry.value if isinstance(entry.value, bytes) else b""
        self._make_room(namespace, inline, entry.key, entry.trace, entry.record, *entry.tags)
        self._entries.append(entry)
        self.has_entries = True

    def add_note(self, namespace: bytes, note: Note) -> None:
        self._make_room(namespace, note.value)
        self._notes.append(note)

    def add_large(self, pieces: Iterable[Buffer]) -> int:
        """Write a large value as its own ZIP member, and return the number for `Entry.value`.

        If iterating over ``pieces`` raises, the partial member stays in the file, unused.
        """
        number = self._large_values
        self._large_values += 1
        self._write(f"{number}.bin", pieces)
        return number

    def finish(self) -> None:
        self._end_batch()
        self._write(_DESCRIPTION, [json.dumps({**VERSIONS, "batches": self._batches}).encode()])

    def _make_room(self, namespace: bytes, *contents: bytes) -> None:
        count = len(self._entries) + len(self._notes)
        if namespace != self._namespace or count >= MAX_ENTRIES or self._size_bytes >= BATCH_BYTES:
            self._end_batch()
        self._namespace = namespace
        self._size_bytes += sum(map(len, contents))

    def _end_batch(self) -> None:
        if self._entries or self._notes:
            batch = Batch(self._namespace, tuple(self._entries), tuple(self._notes))
            self._write(f"{self._batches}.cbor", [codec.dumps(codec.to_plain(batch))])
            self._batches += 1
        self._entries = []
        self._notes = []
        self._size_bytes = 0

    def _write(self, name: str, pieces: Iterable[Buffer]) -> None:
        if len(self._members.infolist()) >= MAX_MEMBERS:
            raise ArchiveError(
                f"an archive holds at most {MAX_MEMBERS:,} large values and batches of small ones: "
                "export fewer functions or namespaces at a time"
            )
        with self._members.open(name, "w", force_zip64=True) as member:
            for piece in pieces:
                member.write(piece)


# --- reading --------------------------------------------------------------------------------------


class _LimitedFile(io.BufferedReader):
    """A file that refuses huge reads: `zipfile` trusts the size that a ZIP directory claims."""

    def read(self, size: int | None = -1, /) -> bytes:
        _require((size or 0) <= MAX_READ_BYTES, "it has too many members")
        return super().read(size)


@contextmanager
def opened(path: str | os.PathLike[str], progress: Progress = ignore_progress) -> Iterator[Archive]:
    """Open the archive at a path or URL, and verify the checksum of every value.

    Raises:
        ArchiveError: The archive cannot be read, or is not intact.
    """
    if is_url(path):
        remote = RemoteFile(str(path))
        with _downloaded(remote, progress) as file:
            yield Archive(remote.name, file, progress)
        return
    try:
        if not stat.S_ISREG(os.stat(os.path.expanduser(path)).st_mode):
            raise ArchiveError(f"{path} is not a regular file: name one that an export has written")
        file = _LimitedFile(io.FileIO(os.path.expanduser(path)))
    except OSError as error:
        raise ArchiveError(f"cannot read {path}: {error.strerror}") from error
    with file:
        yield Archive(path, file, progress)


def _downloaded(remote: RemoteFile, progress: Progress) -> _LimitedFile:
    """Return a temporary copy of the remote file, which disappears when it is closed."""
    with _scratch_file() as file:
        for chunk in remote.chunks(partial(progress, "downloading")):
            file.write(chunk)
        file.flush()
        return _LimitedFile(io.FileIO(os.dup(file.fileno())))


class Archive:
    """An archive that is open for reading, and whose checksums have been verified.

    Attributes:
        namespaces: The namespaces of its entries and notes.
    """

    def __init__(
        self, path: str | os.PathLike[str], file: _LimitedFile, progress: Progress
    ) -> None:
        self._path = path
        self._file = file
        self._progress = progress
        self._stamp = self._current_stamp()
        self.size_bytes = self._stamp[0]
        self.namespaces: set[bytes] = set()
        self._large_values: dict[int, LargeValue] = {}
        self._checked_bytes = 0
        with self._refusing("is damaged, cut off, or no archive of tiercluster"):
            self._members = zipfile.ZipFile(file)
            self._check_directory()
            self._batches = self._read_description()
            for number in range(self._batches):
                self._check_batch(number)

    def batches(self) -> Iterator[tuple[Batch, int]]:
        """Yield each batch, with the number of bytes that it takes in the file."""
        for number in range(self._batches):
            with self._still_intact():
                found = self._batch(number)
            yield found

    def value_of(self, entry: Entry) -> bytes | LargeValue:
        return entry.value if isinstance(entry.value, bytes) else self._large_values[entry.value]

    def read(self, offset: int, size_bytes: int) -> bytes:
        """Return a range of the archive file's bytes. This is thread-safe."""
        with self._still_intact():
            return system.pread(self._file.fileno(), size_bytes, offset)

    @contextmanager
    def _refusing(self, what: str) -> Iterator[None]:
        try:
            yield
        except _DAMAGE as error:
            raise ArchiveError(f"{self._path} {what} ({error}): copy or export it again") from error

    @contextmanager
    def _still_intact(self) -> Iterator[None]:
        """Raise ArchiveError if the block fails to read, or the file changed since its check."""
        with self._refusing("has become unreadable during the import"):
            yield
            _require(self._current_stamp() == self._stamp, "it was changed")

    def _current_stamp(self) -> tuple[int, int]:
        status = os.fstat(self._file.fileno())
        return status.st_size, status.st_mtime_ns

    def _check_directory(self) -> None:
        """Reject compressed or overlapping ZIP members, which could expand to any size."""
        members = self._members.infolist()
        _require(all(info.compress_type == zipfile.ZIP_STORED for info in members), "compression")
        _require(all(info.compress_size == info.file_size for info in members), "wrong sizes")
        _require(sum(info.file_size for info in members) <= self.size_bytes, "wrong sizes")
        # If the file is cut off after a value that is an archive itself, `zipfile` finds that one.
        _require(members and members[0].header_offset == 0, "its directory is missing")

    def _read_description(self) -> int:
        """Check the archive's format versions, and return its number of batches."""
        found = json.loads(self._member(_DESCRIPTION))
        _require(isinstance(found, dict) and type(found["batches"]) is int, "its description")
        if any(found[name] != version for name, version in VERSIONS.items()):
            raise ArchiveError(
                f"{self._path} has a format that this tiercluster cannot read: import it with the "
                "release that has exported it, or a later one"
            )
        return int(found["batches"])

    def _member(self, name: str) -> bytes:
        _require(self._members.getinfo(name).file_size <= MAX_READ_BYTES, f"{name} is too large")
        return self._members.read(name)

    def _batch(self, number: int) -> tuple[Batch, int]:
        data = self._member(f"{number}.cbor")
        return codec.from_plain(Batch, codec.loads(data, MAX_READ_BYTES)), len(data)

    def _check_batch(self, number: int) -> None:
        batch, size_bytes = self._batch(number)
        batch.check()
        self.namespaces.add(batch.namespace)
        self._note_checked(size_bytes)
        for entry in batch.entries:
            if isinstance(entry.value, int):
                _require(entry.value not in self._large_values, "a value that is used twice")
                self._large_values[entry.value] = self._check_large(f"{entry.value}.bin")

    def _check_large(self, name: str) -> LargeValue:
        info = self._members.getinfo(name)
        _require(info.file_size > MAX_VALUE_BYTES, f"{name} is too small")
        with self._members.open(info) as member:  # `zipfile` verifies the checksum at the end
            while piece := member.read(PIECE_BYTES):
                self._note_checked(len(piece))
        header = system.pread(self._file.fileno(), _LOCAL_HEADER.size, info.header_offset)
        offset = info.header_offset + len(header) + sum(_LOCAL_HEADER.unpack(header))
        return LargeValue(self, offset, info.file_size)

    def _note_checked(self, size_bytes: int) -> None:
        self._checked_bytes += size_bytes
        self._progress("checking", self._checked_bytes / self.size_bytes)


@dataclass(frozen=True, slots=True)
class LargeValue:
    """A value in an archive, with random access by slicing.

    An upload reads several parts at once, and a member opened by `zipfile` would read all the bytes
    that it seeks over.
    """

    archive: Archive
    offset: int
    size_bytes: int

    def __len__(self) -> int:
        return self.size_bytes

    def __getitem__(self, span: slice, /) -> bytes:
        start, end, _ = span.indices(self.size_bytes)
        return self.archive.read(self.offset + start, end - start)
