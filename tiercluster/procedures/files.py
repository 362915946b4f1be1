"""Reads and writes a cached value as a binary file, for the `open` method of both clients.

Neither a reader nor a writer buffers more than BUFFERED_PIECES pieces of 1 MiB.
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
from tiercluster.operations.decompressor import decompress
from tiercluster.operations.interface import Download, PartGone, Upload
from tiercluster.operations.operations import GetOp, Use
from tiercluster.operations.parts import Manifest, bytes_of, pieces, read_manifest
from tiercluster.operations.steps import Procedure
from tiercluster.values.encodings import COMPRESSED, ENVELOPE, MANIFEST, RAW
from tiercluster.values.envelopes import Envelope, Metadata
from tiercluster.values.keys import Key
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.numbers import integer
from tiercluster.values.serialization import TTL, Default

from .api import Api
from .failures import no_room_error

BUFFERED_PIECES = 16
EARLIER_WRITE_FAILED = "an earlier write to this file failed: open it again"
OPENED_BEFORE_FORK = (
    "this file was opened before a fork: only the parent process can write or store it"
)
EARLIER_READ_FAILED = (
    "an earlier read of this file failed, and bytes may have been skipped: seek first"
)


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
        raise SerializationError(
            "open() does not support signed values, so a client with hmac_key= must use get() and "
            "set() instead"
        )
    if mode == "rb":
        return (yield from _open_for_reading(api, key))

    encoded_key = api.space.encode_key(key)
    ttl_s = api.ttl_of(ttl)
    if isinstance(size, str):
        size = parse_size(size)
    expected_bytes = integer("size", size, 0)

    metadata = yield from api.add_tag_tokens(tags or (), Metadata(persist=persist))
    if metadata is None:
        raise no_room_error()

    upload = api.store.upload(encoded_key, metadata)
    if expected_bytes > MAX_VALUE_BYTES:
        # Fail before the first write if the store is too small for a value of this size.
        yield from upload.expect(expected_bytes)
    return Writing(api, encoded_key, ttl_s, metadata, upload)


def _open_for_reading(api: Api, key: Key) -> Procedure[Reading]:
    """Return a reader for a value. A small value is read at once, and a large one on demand.

    Raises:
        KeyError: The key has no value.
        NotBytes: The value was not stored as bytes.
    """
    encoded_key = api.space.encode_key(key)
    read = GetOp((encoded_key,), meta=True)
    read.inline_bytes = api.store.inline_bytes
    entry = yield from api.errors.or_miss(api.read_entry(read, Use.HIT), fallback=None)
    api.lookups.count(is_hit=entry is not None)
    if entry is None:
        raise KeyError(key)
    if entry.flags == COMPRESSED:
        data, flags = yield from decompress(entry.data)
        entry = Envelope(entry.metadata, memoryview(data), flags)

    # The entry of a large value holds only a manifest, which describes the value's files.
    manifest = read_manifest(entry.data) if entry.flags == MANIFEST else None
    encoding = entry.flags if manifest is None else manifest.flags
    if encoding != RAW:
        # In a local variable, the error would form a cycle that keeps the value in memory.
        raise _not_bytes_error(key, entry, manifest)
    if manifest is None:
        return Reading(entry.data)

    download = api.store.download(read, encoded_key, manifest)
    try:
        local_copy = yield from api.errors.or_miss(download.open(), fallback=None)
    except PartGone:
        local_copy = None  # The first read reports the error, as it does without copies.
    return Reading(local_copy or download)


def _not_bytes_error(key: Key, entry: Envelope, manifest: Manifest | None) -> NotBytes:
    """Build the error for opening a value that is not bytes. Only a large value has a manifest."""
    error = NotBytes(f"the value of {key!r} is not bytes: read it with get()")
    if manifest is not None:
        error.size_bytes = manifest.value_bytes
    else:
        error.size_bytes = len(entry.data)
        error.encoded = (bytes(entry.data), entry.flags)  # saves the caller a second read
    return error


class Reading:
    """A seekable reader of the value that a key had when it was opened."""

    def __init__(self, source: bytes | memoryview | Download) -> None:
        """Read from a value in memory, or from a download that fetches it piece by piece."""
        self.position = 0
        self._buffer_start = 0  # the offset in the value at which the buffer begins
        self._needs_seek = False
        self._download: Download | None

        if isinstance(source, bytes | memoryview):
            self._download = None
            self._buffer = memoryview(source)
            self.size_bytes = len(source)
        else:
            self._download = source
            self._buffer = memoryview(b"")
            self.size_bytes = source.manifest.value_bytes

    def seek(self, offset: int, whence: int) -> int:
        """Move to another position like `io.IOBase.seek`, and return the new position."""
        origins = {os.SEEK_SET: 0, os.SEEK_CUR: self.position, os.SEEK_END: self.size_bytes}
        if whence not in origins:
            raise ValueError(f"whence must be 0, 1 or 2, not {whence!r}")

        self.position = integer("a position", origins[whence] + offset, 0)
        # After a failed read, only an absolute seek tells the caller where it is again.
        if whence != os.SEEK_CUR:
            self._needs_seek = False
        return self.position

    def read(self, size: int) -> Procedure[bytes]:
        """Return up to ``size`` bytes, or all remaining bytes if ``size`` is negative."""
        remaining_bytes = max(self.size_bytes - self.position, 0)
        if size < 0 or size > remaining_bytes:
            size = remaining_bytes

        result = BytesIO()
        while result.tell() < size:
            data = yield from self.read_some(size - result.tell())
            result.write(data)
            del data  # Let the old buffer be freed before the next one is downloaded.
        return result.getvalue()

    def read_some(self, max_bytes: int) -> Procedure[memoryview]:
        """Return between 1 and ``max_bytes`` of the next bytes, or none at the end of the value."""
        if self.position >= self.size_bytes or max_bytes == 0:
            return memoryview(b"")

        if self._download is not None:
            if self._needs_seek:
                raise Unavailable(EARLIER_READ_FAILED)

            # Forbid further reads until this one has succeeded. If it fails or is cancelled, `read`
            # loses the bytes that it had collected, so reading on would silently skip them.
            self._needs_seek = True
            yield from self._download.keep()  # Keep the value readable even if it is overwritten.
            is_buffered = 0 <= self.position - self._buffer_start < len(self._buffer)
            if not is_buffered:
                yield from self._refill_buffer(self._download, max_bytes)
            self._needs_seek = False

        offset = self.position - self._buffer_start
        data = self._buffer[offset:][:max_bytes]
        self.position += len(data)
        return data

    def _refill_buffer(self, download: Download, needed_bytes: int) -> Procedure[None]:
        """Download the bytes at the current position, reading ahead if access is sequential."""
        # A download works in whole pieces of 1 MiB, so round both ends of the range.
        start = self.position - self.position % bytes_of(piece_count=1)
        piece_count = len(pieces(start, self.position + needed_bytes))
        wanted_bytes = bytes_of(piece_count)

        is_sequential = start == self._buffer_start + len(self._buffer)
        if is_sequential:  # Double the buffer each time, so that a long read needs few requests.
            wanted_bytes = max(wanted_bytes, 2 * len(self._buffer))
        size_bytes = min(wanted_bytes, bytes_of(BUFFERED_PIECES), self.size_bytes - start)

        self._buffer = memoryview(b"")  # Free the old buffer before allocating the new one.
        buffer = memoryview(bytearray(size_bytes))
        yield from download.read(start, buffer)
        self._buffer_start = start
        self._buffer = buffer

    def close(self) -> None:
        self._buffer = memoryview(b"")


class Writing:
    """A value that is being written. Its key keeps the old value until `commit`."""

    def __init__(
        self, api: Api, encoded_key: bytes, ttl_s: float | None, metadata: Metadata, upload: Upload
    ) -> None:
        self._api = api
        self._key = encoded_key
        self._ttl_s = ttl_s
        self._metadata = metadata
        self._opening_process = process()
        self._upload: Upload | None = upload  # None once it has failed or ended
        self._unsent = bytearray()
        self.position = 0

    def write(self, data: Any) -> Procedure[int]:
        """Append a bytes-like object to the value, and return the number of bytes written."""
        view = memoryview(data)
        can_be_cast = view.nbytes > 0 and view.c_contiguous
        content = view.cast("B") if can_be_cast else memoryview(view.tobytes())
        upload = self._take_upload()

        # Send the data in batches of a fixed size, and keep what is left over for the next write.
        batch_bytes = bytes_of(BUFFERED_PIECES)
        remainder = content
        while len(self._unsent) + len(remainder) >= batch_bytes:
            missing_bytes = batch_bytes - len(self._unsent)
            yield from upload.send((self._unsent, remainder[:missing_bytes]))
            self._unsent = bytearray()
            remainder = remainder[missing_bytes:]
        self._unsent += remainder
        yield from upload.send(())  # Sending nothing keeps the upload alive.

        self.position += len(content)
        self._upload = upload  # The write has succeeded, so the file is usable again.
        return len(content)

    def commit(self) -> Procedure[None]:
        """Finish the file, and store what was written as the key's new value.

        Raises:
            Unavailable: The value could not be stored.
        """
        upload = self._take_upload()
        unsent, self._unsent = self._unsent, bytearray()

        if self.position <= MAX_VALUE_BYTES:
            # A value this small is still entirely in our buffer, so the upload is not needed.
            version = yield from self._store_from_memory(bytes(unsent))
            yield from upload.abandon()
        else:
            version = yield from self._finish_upload(upload, unsent)

        if version == 0:  # The store had no room for the value.
            raise no_room_error()

    def _finish_upload(self, upload: Upload, unsent: bytearray) -> Procedure[int]:
        """Upload the rest of a large value, and point the key to its files.

        Returns:
            The key's new version, or 0 if the value was not stored.
        """
        # The key's own entry is an envelope of metadata, whereas the files hold the raw bytes.
        entry_flags = self._api.add_storage_flags(ENVELOPE, self._metadata, is_large=True)
        store_entry = partial(self._store_entry, entry_flags)

        yield from self._api.persist_tokens(entry_flags, self._metadata)
        yield from upload.send((unsent,))
        return (yield from upload.finish(flags=RAW, commit=store_entry))

    def _store_from_memory(self, content: bytes) -> Procedure[int]:
        """Store the complete value as `set` would. Return its version, or 0 if not stored."""
        data, flags = yield from self._api.prepare_entry(content, RAW, self._metadata)
        if isinstance(data, bytes):
            return (yield from self._store_entry(flags, data))

        commit = partial(self._store_entry, flags)
        return (yield from self._api.store.store_large(self._key, data, commit))

    def _store_entry(self, flags: int, data: bytes) -> Procedure[int]:
        return self._api.put_entry(self._key, self._ttl_s, flags, data)

    def discard(self) -> Procedure[None]:
        """Abandon what was written. A forked child leaves the upload to its parent."""
        if self._upload is not None and self._opening_process == process():
            yield from self._take_upload().abandon()

    def _take_upload(self) -> Upload:
        """Return the upload, and mark the file as unusable until the caller puts the upload back.

        A write that fails halfway therefore cannot be followed by a commit of incomplete data.

        Raises:
            Unavailable: An earlier write has failed, or the file was opened before a fork.
        """
        # A child would upload under its parent's id, so the nodes would mix up their data.
        if self._opening_process != process():
            raise Unavailable(OPENED_BEFORE_FORK)

        upload, self._upload = self._upload, None
        if upload is None:
            raise Unavailable(EARLIER_WRITE_FAILED)
        return upload
