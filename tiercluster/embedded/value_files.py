"""The files of large values, and the rule for compressing a value.

A part is a `PartFile`, which can be mapped. If it has no arrays and compresses well, it is instead:

    each piece, as a Zstandard frame with a checksum | where each begins, and where the last ends

Such a file is known by being smaller than its part. While a value is being written, a `Marker`
with its id keeps its files from being swept. Everything here raises OSError.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Sequence
from contextlib import suppress
from io import FileIO
from pathlib import Path
from struct import Struct
from typing import Final

from zstandard import ZstdCompressor, ZstdDecompressor, ZstdError, frame_content_size

from tiercluster.common.files import OpenFile, sync_directory
from tiercluster.operations.interface import NotKept
from tiercluster.operations.part_files import DamagedFile, PartFile, divided
from tiercluster.operations.parts import ID_BYTES, Manifest, Part, bytes_of, pieces
from tiercluster.platforms.files import SYNC_FLAGS, sync_data
from tiercluster.values.pieces import Piece, view_of
from tiercluster.values.sections import Buffer

from .directory import Folders, is_marked
from .rows import Damaged, checked, with_checksum

MARKER_SUFFIX: Final = "-writing"
SAMPLE_BYTES: Final = 4096
MAX_COMPRESSED_SHARE: Final = 0.6  # compression pays only if it shrinks a value to this share

_OFFSET = Struct("<Q")


def compressed(compressor: ZstdCompressor, value: bytes) -> bytes | None:
    """Return the value as a Zstandard frame, or None if it does not compress well."""
    if len(value) > 2 * SAMPLE_BYTES and not _is_promising(compressor, value):
        return None
    frame: bytes = compressor.compress(value)
    return frame if len(frame) <= MAX_COMPRESSED_SHARE * len(value) else None


def expanded(decompressor: ZstdDecompressor, frame: bytes, size_bytes: int) -> bytes:
    """Decompress a frame of exactly ``size_bytes``, or raise `Damaged`."""
    with suppress(ZstdError):
        # A forged frame could ask for any amount of memory.
        if frame_content_size(frame) == size_bytes:
            return decompressor.decompress(frame)
    raise Damaged("a value cannot be decompressed")


def _is_promising(compressor: ZstdCompressor, value: Buffer) -> bool:
    middle = len(value) // 2
    return compressed(compressor, bytes(value[middle : middle + SAMPLE_BYTES])) is not None


# --- one part -------------------------------------------------------------------------------------


def write_part(folders: Folders, part: Part, buffers: Sequence[Piece], *, is_mapped: bool) -> None:
    """Write one part of a large value, compressed if that pays and it is not to be mapped."""
    with FileIO(folders.files / part.name, "x") as file:
        plain = PartFile(part, file.fileno())
        if is_mapped or not _write_compressed(file, part, buffers):
            plain.allocate()
            plain.write(0, buffers)
        plain.seal()


def _write_compressed(file: FileIO, part: Part, buffers: Sequence[Piece]) -> bool:
    """Write a part compressed. If that does not pay, leave the file empty and return False."""
    compressor = ZstdCompressor(level=1)
    if not _is_promising(compressor, view_of(max(buffers, key=len))):
        return False
    offsets = [0]
    with open(file.fileno(), "wb", closefd=False) as writer:
        for number, views in enumerate(divided(buffers, bytes_of(1))):
            frame = compressor.compress(b"".join(views))
            writer.write(with_checksum(frame, _name_of_piece(part, number)))
            offsets.append(writer.tell())
        writer.writelines(map(_OFFSET.pack, offsets))
    if file.tell() < part.size_bytes:
        return True
    file.truncate(0)
    return False


def _name_of_piece(part: Part, number: int) -> bytes:
    return part.pack() + _OFFSET.pack(number)


class PartReader:
    """One open part of a large value. It stays readable if the value is removed."""

    def __init__(self, folders: Folders, part: Part) -> None:
        path = folders.files / part.name
        status = path.lstat()
        if not stat.S_ISREG(status.st_mode):
            raise DamagedFile(f"{part.name} is a link, a pipe or a device")
        self._part = part
        self._file = OpenFile(path, os.O_RDONLY)
        self._file_bytes = status.st_size
        self.is_compressed = status.st_size < part.size_bytes
        self.plain = PartFile(part, self._file.descriptor)

    def read(self, start: int, piece: memoryview) -> None:
        """Read the block of up to 1 MiB at offset ``start``; `DamagedFile` if it is corrupt.

        The buffer ``piece`` must have exactly the block's size.
        """
        if not self.is_compressed:
            self.plain.read(start, piece)
            return
        starts = pieces(0, self._part.size_bytes)
        number = starts.index(start)
        at = self._file_bytes - _OFFSET.size * (len(starts) + 1 - number)
        first, end = (int.from_bytes(self._bytes(at + skip, 8), "little") for skip in (0, 8))
        try:
            frame = checked(self._bytes(first, end - first), _name_of_piece(self._part, number))
            piece[:] = expanded(ZstdDecompressor(), frame, len(piece))
        except Damaged:
            raise DamagedFile(f"{self._part.name} is corrupt") from None

    def _bytes(self, start: int, count: int) -> bytes:
        if not (0 <= start <= self._file_bytes and 0 <= count <= bytes_of(2)):
            raise DamagedFile(f"{self._part.name} is corrupt")
        return self._file.read_at(start, count)


# --- whole values ---------------------------------------------------------------------------------


def paths_of(folders: Folders, manifest: Manifest) -> Iterable[Path]:
    return (folders.files / manifest.part(b"", number).name for number in manifest.numbers)


def marker_path(folders: Folders, id: bytes) -> Path:
    return folders.files / f"{id.hex()}{MARKER_SUFFIX}"


def size_of(folders: Folders, manifest: Manifest) -> int:
    """Return the bytes of a value's files, or raise `NotKept`."""
    try:
        return sum(path.lstat().st_size for path in paths_of(folders, manifest))
    except FileNotFoundError:
        raise NotKept("the cache was removed while the value was being written") from None


def sync(folders: Folders, manifest: Manifest) -> None:
    with suppress(FileNotFoundError):  # `size_of` reports the missing file
        for path in paths_of(folders, manifest):
            file = OpenFile(path, SYNC_FLAGS)
            sync_data(file.descriptor)
        sync_directory(folders.files)


def remove(folders: Folders, manifest: Manifest) -> None:
    """Remove a value's files. What remains, as a mapped file does on Windows, is swept later."""
    with suppress(OSError):
        for path in paths_of(folders, manifest):
            path.unlink()


def unmarked(folders: Folders, known: set[bytes]) -> dict[Path, bytes]:
    """Return possible orphans: files whose value id is not in ``known``, and that nobody writes.

    The result maps each path to its value's id.
    """
    found = {}
    for name in os.listdir(folders.files):
        with suppress(ValueError):
            id = bytes.fromhex(name[: 2 * ID_BYTES])
            if name.endswith(MARKER_SUFFIX):
                is_marked(folders.files / name)  # this removes the marker if it was abandoned
            elif id not in known and not is_marked(marker_path(folders, id)):
                found[folders.files / name] = id
    return found
