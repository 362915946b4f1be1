"""A value as a binary file: the procedures behind `open`, for both clients.

Neither a reader nor a writer buffers more than BUFFERED_PIECES of its value.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import partial
from io import BytesIO
from typing import Any

from tiercluster.common.threads import process
from tiercluster.common.units import parse_size
from tiercluster.errors import SerializationError, Unavailable
from tiercluster.operations.interface import Download, PartGone, Upload
from tiercluster.operations.operations import GetOp, Use
from tiercluster.operations.parts import Manifest, bytes_of, pieces, read_manifest
from tiercluster.operations.steps import Procedure
from tiercluster.values.keys import Key
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.numbers import integer
from tiercluster.values.serialization import (
    ENVELOPE,
    MANIFEST,
    RAW,
    TTL,
    Default,
    Envelope,
    Metadata,
)

from .api import NO_ROOM, Api

BUFFERED_PIECES = 16
SPOILED = "an earlier write to this file failed: open it again"
INHERITED = "this file was opened before a fork: only the parent can write or store it"
ADRIFT = "an earlier read of this file failed, and bytes may have been skipped: seek first"


class NotBytes(SerializationError):
    """The value cannot be opened as a file, because it was not stored as bytes.

    Attributes:
        encoded: The data and flags of a small value, which has already been read; otherwise None.
    """

    encoded: tuple[bytes, int] | None = None


def open_file(
    api: Api,
    key: Key,
    mode: str,
    ttl: TTL | Default,
    tags: Iterable[Key],
    size: int | str,
    persist: bool | None = None,
) -> Procedure[Reading | Writing]:
    """Open a value for reading or writing. `Client.open` describes the arguments and errors."""
    if mode not in ("rb", "wb"):
        raise ValueError(f"mode must be 'rb' or 'wb', not {mode!r}")
    if api.values.signs:
        raise SerializationError("a file cannot be signed: with hmac_key, use get and set")
    if mode == "rb":
        return (yield from _open_to_read(api, key))
    encoded_key = api.space.encode_key(key)
    ttl_s = api.ttl_of(ttl)
    size = integer("size", parse_size(size) if isinstance(size, str) else size, 0)
    metadata = yield from api.add_tag_tokens(tags or (), Metadata(persist=persist))
    if metadata is None:
        raise Unavailable(NO_ROOM)
    upload = api.store.upload(encoded_key, metadata)
    if size > MAX_VALUE_BYTES:
        yield from upload.expect(size)
    return Writing(api, encoded_key, ttl_s, metadata, upload)


def _open_to_read(api: Api, key: Key) -> Procedure[Reading]:
    encoded_key = api.space.encode_key(key)
    read = GetOp((encoded_key,), meta=True)
    read.inline_bytes = api.store.inline_bytes
    entry = yield from api.or_miss(api.read_entry(read, Use.HIT), None)
    if entry is None:
        raise KeyError(key)
    manifest = read_manifest(entry.data) if entry.flags == MANIFEST else None
    if (manifest or entry).flags != RAW:
        # In a variable, the error would form a cycle with this frame, and keep the value in memory.
        raise _not_bytes(key, entry, manifest)
    if manifest is None:
        return Reading(bytes(entry.data))
    download = api.store.download(read, encoded_key, manifest)
    try:
        return Reading((yield from api.or_miss(download.open(), None)) or download)
    except PartGone:  # reading the file raises this again, as it does without a disk cache
        return Reading(download)


def _not_bytes(key: Key, entry: Envelope, manifest: Manifest | None) -> NotBytes:
    error = NotBytes(f"the value of {key!r} is not bytes: read it with get")
    error.size_bytes = manifest.size_bytes if manifest else len(entry.data)
    error.encoded = None if manifest else (bytes(entry.data), entry.flags)
    return error


class Reading:
    """A seekable reader of the value that a key had when it was opened."""

    def __init__(self, source: bytes | memoryview | Download) -> None:
        self.position = 0
        self._start = 0  # the offset in the value at which the buffer begins
        self._needs_seek = False
        if not isinstance(source, bytes | memoryview):
            self._download: Download | None = source
            self.size_bytes = source.manifest.size_bytes
            self._buffer = memoryview(b"")
        else:
            self._download = None
            self._buffer = memoryview(source)
            self.size_bytes = len(source)

    def seek(self, offset: int, whence: int) -> int:
        starts = {os.SEEK_SET: 0, os.SEEK_CUR: self.position, os.SEEK_END: self.size_bytes}
        if whence not in starts:
            raise ValueError(f"whence must be 0, 1 or 2, not {whence!r}")
        self.position = integer("a position", starts[whence] + offset, 0)
        if whence != os.SEEK_CUR:
            self._needs_seek = False
        return self.position

    def read(self, size: int) -> Procedure[bytes]:
        """Return up to ``size`` bytes, or all remaining bytes if ``size`` is negative."""
        left = max(self.size_bytes - self.position, 0)
        found = BytesIO()
        size = left if size < 0 else min(size, left)
        while found.tell() < size:
            found.write((yield from self.read_some(size - found.tell())))
        return found.getvalue()

    def read_some(self, most: int) -> Procedure[memoryview]:
        """Return between 1 and ``most`` of the next bytes, or none at the end of the value."""
        if self.position >= self.size_bytes or not most:
            return memoryview(b"")
        if self._download is not None:
            # A failed or cancelled read has advanced the position, and has lost the bytes it read.
            if self._needs_seek:
                raise Unavailable(ADRIFT)
            self._needs_seek = True
            yield from self._download.keep()
            if not 0 <= self.position - self._start < len(self._buffer):
                yield from self._fetch(self._download, most)
            self._needs_seek = False
        some = self._buffer[self.position - self._start :][:most]
        self.position += len(some)
        return some

    def _fetch(self, download: Download, size: int) -> Procedure[None]:
        """Buffer the next ``size`` bytes, doubling the read-ahead while reads are sequential."""
        start = self.position - self.position % bytes_of(1)
        end = self.position + size
        wanted = bytes_of(len(pieces(start, end)))  # rounded up to whole pieces
        is_sequential = start == self._start + len(self._buffer)
        if is_sequential:
            wanted = max(wanted, 2 * len(self._buffer))
        self.close()
        size_bytes = min(wanted, bytes_of(BUFFERED_PIECES), self.size_bytes - start)
        yield from download.read(start, buffer := memoryview(bytearray(size_bytes)))
        self._start = start
        self._buffer = buffer

    def close(self) -> None:
        self._buffer = memoryview(b"")


class Writing:
    """A value that is being written. Its key is not touched before `commit`."""

    def __init__(
        self, api: Api, encoded_key: bytes, ttl_s: float | None, metadata: Metadata, upload: Upload
    ) -> None:
        self._api = api
        self._key = encoded_key
        self._store = partial(api.put_entry, encoded_key, ttl_s)
        self._metadata = metadata
        self._process = process()
        self._upload: Upload | None = upload  # None once it has failed or ended
        self._unsent = bytearray()
        self.position = 0

    def write(self, data: Any) -> Procedure[int]:
        view = memoryview(data)
        flat = view.cast("B") if view.nbytes and view.c_contiguous else view.tobytes()
        upload = self._take()
        rest = memoryview(flat)
        while len(rest) >= (room := bytes_of(BUFFERED_PIECES) - len(self._unsent)):
            yield from upload.send((self._unsent, rest[:room]))
            self._unsent = bytearray()
            rest = rest[room:]
        self._unsent += rest
        yield from upload.send(())
        self.position += len(flat)
        self._upload = upload
        return len(flat)

    def commit(self) -> Procedure[None]:
        upload = self._take()
        unsent, self._unsent = self._unsent, bytearray()
        if self.position <= MAX_VALUE_BYTES:
            version = yield from self._store_whole(bytes(unsent))
            yield from upload.abandon()
        else:
            flags = self._api.add_storage_flags(ENVELOPE, self._metadata, is_large=True)
            yield from self._api.persist_tokens(flags, self._metadata)
            yield from upload.send((unsent,))
            version = yield from upload.finish(RAW, partial(self._store, flags))
        if not version:
            raise Unavailable(NO_ROOM)

    def _store_whole(self, content: bytes) -> Procedure[int]:
        data, flags = yield from self._api.prepare_entry(content, RAW, self._metadata)
        commit = partial(self._store, flags)
        if isinstance(data, bytes):
            return (yield from commit(data))
        return (yield from self._api.store.store_large(self._key, data, commit))

    def discard(self) -> Procedure[None]:
        if self._upload is not None and self._process == process():
            yield from self._take().abandon()

    def _take(self) -> Upload:
        """Remove and return ``_upload``, which the caller must assign again after a success.

        Until then the file is unusable. A write that fails halfway therefore cannot be followed by
        a commit of incomplete data.
        """
        # A child has the same value id, so nodes would keep its parts in place of the parent's.
        if self._process != process():
            raise Unavailable(INHERITED)
        upload, self._upload = self._upload, None
        if upload is None:
            raise Unavailable(SPOILED)
        return upload
