"""The files in which a local cache keeps large values, and the compression of values.

A large value consists of parts, each of which is one file, and is checksummed in pieces of 1 MiB.
A part is normally a `PartFile`, which can be memory-mapped. If it has no arrays and compresses
well, its file holds instead:

    each piece, as a checksum and a Zstandard frame
    a table with the offset at which each piece begins, and the offset at which the last piece ends

A compressed file is recognized by being smaller than its part. While a value is being written, a
`Marker` with its id keeps its files from being deleted as orphans. Everything here may raise
OSError.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from io import FileIO
from pathlib import Path
from struct import Struct
from typing import Final

from zstandard import ZstdCompressor, ZstdDecompressor, ZstdError, frame_content_size

from tiercluster.common.files import OpenFile, sync_directory
from tiercluster.operations.interface import NotKept
from tiercluster.operations.part_files import DamagedFile, PartFile, regroup_buffers
from tiercluster.operations.parts import ID_BYTES, Manifest, Part, bytes_of, pieces
from tiercluster.platforms.files import SYNC_FLAGS, sync_data
from tiercluster.values.pieces import Piece, view_of
from tiercluster.values.sections import Buffer

from .directory import CacheFolders
from .markers import Marker, is_marker_held
from .rows import CorruptionError, add_checksum, verify_and_strip_checksum

MARKER_SUFFIX: Final = "-writing"
SAMPLE_BYTES: Final = 4096
MAX_COMPRESSED_SHARE: Final = 0.6  # compression is worthwhile if it shrinks a value to this share

_UINT64 = Struct("<Q")


# --- compression ----------------------------------------------------------------------------------


def try_compress(compressor: ZstdCompressor, value: bytes) -> bytes | None:
    """Return the value as a Zstandard frame, or None if it does not compress well."""
    is_worth_sampling = len(value) > 2 * SAMPLE_BYTES
    if is_worth_sampling and not _does_sample_compress(compressor, value):
        return None

    frame: bytes = compressor.compress(value)
    if len(frame) > MAX_COMPRESSED_SHARE * len(value):
        return None
    return frame


def _does_sample_compress(compressor: ZstdCompressor, value: Buffer) -> bool:
    """Return whether a small sample from the middle of a value compresses well."""
    middle = len(value) // 2
    sample = bytes(value[middle : middle + SAMPLE_BYTES])
    return try_compress(compressor, sample) is not None


def decompress(decompressor: ZstdDecompressor, frame: bytes, size_bytes: int) -> bytes:
    """Decompress a frame that holds exactly ``size_bytes``, or raise `CorruptionError`."""
    with suppress(ZstdError):
        # A forged frame could ask for any amount of memory.
        if frame_content_size(frame) == size_bytes:
            return decompressor.decompress(frame)
    raise CorruptionError("a value cannot be decompressed")


# --- one part -------------------------------------------------------------------------------------


def write_part(
    folders: CacheFolders, part: Part, buffers: Sequence[Piece], *, will_be_mapped: bool
) -> None:
    """Write one part of a large value to a new file.

    The file is compressed if that saves enough space, unless readers will memory-map it.
    """
    with FileIO(folders.files / part.name, "x") as file:
        part_file = PartFile(part, file.fileno())
        is_compressed = not will_be_mapped and _try_write_compressed(file, part, buffers)
        if not is_compressed:
            part_file.allocate()
            part_file.write(0, buffers)
        part_file.seal()


def _try_write_compressed(file: FileIO, part: Part, buffers: Sequence[Piece]) -> bool:
    """Write a part in compressed form. If that saves no space, leave the file empty.

    Each 1 MiB piece is compressed separately, and a table of their offsets follows at the end, so
    that a reader can seek to any piece.

    Returns:
        Whether the part was written.
    """
    compressor = ZstdCompressor(level=1)
    largest_buffer = max(buffers, key=len)
    if not _does_sample_compress(compressor, view_of(largest_buffer)):
        return False

    uncompressed_pieces = regroup_buffers(buffers, size_bytes=bytes_of(piece_count=1))
    offsets = [0]  # where each piece begins in the file, and finally where the last one ends
    with open(file.fileno(), "wb", closefd=False) as writer:
        for piece_number, views in enumerate(uncompressed_pieces):
            frame = compressor.compress(b"".join(views))
            writer.write(add_checksum(frame, key=_piece_identity(part, piece_number)))
            offsets.append(writer.tell())

        for offset in offsets:
            writer.write(_UINT64.pack(offset))

    # Readers recognize a compressed file by its being smaller than the part.
    if file.tell() >= part.size_bytes:
        file.truncate(0)
        return False
    return True


def _piece_identity(part: Part, piece_number: int) -> bytes:
    """Return the bytes that tie a piece's checksum to its place, so that it is valid only there."""
    return part.pack() + _UINT64.pack(piece_number)


class PartReader:
    """The open file of one part of a large value. It stays readable if the value is removed.

    Attributes:
        is_compressed: Whether the file is compressed.
        part_file: Reads or maps the file, provided that it is not compressed.
    """

    def __init__(self, folders: CacheFolders, part: Part) -> None:
        path = f"{folders.files}/{part.name}"  # Hot path: pathlib would take as long as the read.
        file_stat = os.lstat(path)
        if not stat.S_ISREG(file_stat.st_mode):
            raise DamagedFile(f"{part.name} is a link, a pipe or a device")

        self._part = part
        self._file = OpenFile(path, os.O_RDONLY)
        self._file_bytes = file_stat.st_size
        self.is_compressed = file_stat.st_size < part.size_bytes
        self.part_file = PartFile(part, self._file.descriptor)

    def read_piece(self, offset: int, into: memoryview) -> None:
        """Read the piece of up to 1 MiB that begins at ``offset`` into a buffer of the same size.

        Raises:
            DamagedFile: The piece does not match its checksum.
        """
        if not self.is_compressed:
            self.part_file.read(offset, into)
            return

        piece_offsets = pieces(0, self._part.size_bytes)
        piece_number = piece_offsets.index(offset)
        stored = self._read_compressed_piece(piece_number, piece_count=len(piece_offsets))
        try:
            frame = verify_and_strip_checksum(stored, key=_piece_identity(self._part, piece_number))
            into[:] = decompress(ZstdDecompressor(), frame, len(into))
        except CorruptionError:
            raise DamagedFile(f"{self._part.name} is corrupt") from None

    def _read_compressed_piece(self, piece_number: int, piece_count: int) -> bytes:
        """Look up a piece in the table at the end of the file, and return its stored bytes."""
        # The table has the start of each piece, followed by the end of the last piece.
        table_offset = self._file_bytes - _UINT64.size * (piece_count + 1)
        entry_offset = table_offset + _UINT64.size * piece_number

        start = self._read_uint64(entry_offset)
        end = self._read_uint64(entry_offset + _UINT64.size)
        return self._read_range(start, end - start)

    def _read_uint64(self, offset: int) -> int:
        return int.from_bytes(self._read_range(offset, _UINT64.size), "little")

    def _read_range(self, offset: int, size_bytes: int) -> bytes:
        """Read bytes from the file. The range may come from a damaged table, so it is checked."""
        max_bytes = bytes_of(piece_count=2)  # Compression may enlarge a piece, but never this much.
        is_plausible = 0 <= offset <= self._file_bytes and 0 <= size_bytes <= max_bytes
        if not is_plausible:
            raise DamagedFile(f"{self._part.name} is corrupt")
        return self._file.read_at(offset, size_bytes)


# --- whole values ---------------------------------------------------------------------------------


def part_paths(folders: CacheFolders, manifest: Manifest) -> Iterator[Path]:
    """Yield the paths of a large value's files."""
    for number in manifest.numbers:
        part = manifest.part(b"", number)  # The file's name does not depend on the key.
        yield folders.files / part.name


def marker_path(folders: CacheFolders, value_id: bytes) -> Path:
    """Return the path of the marker which shows that a large value is still being written."""
    return folders.files / f"{value_id.hex()}{MARKER_SUFFIX}"


def begin_writing(folders: CacheFolders, value_id: bytes) -> Marker:
    """Create the marker of a large value, before the first of its files is written."""
    folders.files.mkdir(exist_ok=True)  # The user may have removed it to free some space.
    return Marker(marker_path(folders, value_id))


def has_all_files(folders: CacheFolders, manifest: Manifest) -> bool:
    """Return whether all files of a large value exist."""
    return all(path.exists() for path in part_paths(folders, manifest))


def total_size(folders: CacheFolders, manifest: Manifest) -> int:
    """Return the total size of a large value's files. Raise `NotKept` if a file is missing."""
    try:
        return sum(path.lstat().st_size for path in part_paths(folders, manifest))
    except FileNotFoundError:
        raise NotKept(
            "the cache was removed while the value was being written, so it was not stored"
        ) from None


def sync(folders: CacheFolders, manifest: Manifest) -> None:
    """Wait until the files of a large value are on disk."""
    with suppress(FileNotFoundError):  # `total_size` reports this when the entry is stored.
        for path in part_paths(folders, manifest):
            file = OpenFile(path, SYNC_FLAGS)
            sync_data(file.descriptor)
        sync_directory(folders.files)


def remove(folders: CacheFolders, manifest: Manifest) -> None:
    """Delete the files of a large value.

    This stops at a file that cannot be deleted now, such as a mapped file on Windows. A later sweep
    deletes what is left.
    """
    with suppress(OSError):
        for path in part_paths(folders, manifest):
            path.unlink()


def find_possible_orphans(folders: CacheFolders, ids_in_use: set[bytes]) -> dict[Path, bytes]:
    """Find the files of large values that are neither in ``ids_in_use`` nor still being written.

    Returns:
        The path of each such file, with the id of its value.
    """
    orphans = {}
    for file_name in os.listdir(folders.files):
        try:
            value_id = bytes.fromhex(file_name[: 2 * ID_BYTES])  # A name begins with the id in hex.
        except ValueError:
            continue  # The cache did not create this file.

        path = folders.files / file_name
        if file_name.endswith(MARKER_SUFFIX):
            is_marker_held(path)  # This removes the marker if its writer has died.
        elif value_id not in ids_in_use and not is_marker_held(marker_path(folders, value_id)):
            orphans[path] = value_id
    return orphans
