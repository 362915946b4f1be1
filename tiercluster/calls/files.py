"""A value as a binary file: the procedures behind `open`, for both clients. Neither kind of file
holds more than a window of chunks."""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import partial
from io import BytesIO
from typing import Any

from tiercluster.cluster.session.operations import GetOp
from tiercluster.cluster.session.steps import Procedure
from tiercluster.errors import SerializationError, Unavailable
from tiercluster.large.chunks import read_manifest
from tiercluster.large.transfer import ChunkGone, Download, Upload
from tiercluster.values.keys import Key
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.numbers import integer
from tiercluster.values.serialization import (
    ENVELOPE,
    MANIFEST,
    NO_METADATA,
    RAW,
    TTL,
    Default,
    Metadata,
    seal,
)

from .api import NO_ROOM, Api

MAX_PAUSE_S = 3600.0  # between two writes to a file; a dead writer's chunks stay this long
SPOILED = "an earlier write to this file failed: open it again"
ADRIFT = "an earlier read of this file failed, and bytes may have been skipped: seek first"


class NotBytes(SerializationError):
    """The value to open is not bytes. ``encoded``: the data and flags of a small value, which has
    been read all the same."""

    encoded: tuple[bytes, int] | None = None


def open_file(
    api: Api, key: Key, mode: str, ttl: TTL | Default, tags: Iterable[Key], size: int
) -> Procedure[Reading | Writing]:
    if mode not in ("rb", "wb"):
        raise ValueError(f"mode must be 'rb' or 'wb', not {mode!r}")
    if api.values.signs:
        raise SerializationError("a file cannot be signed: with hmac_key, use get and set")
    if mode == "rb":
        return (yield from _open_to_read(api, key))
    encoded_key, ttl_s, size = api.space.encode_key(key), api.ttl_of(ttl), integer("size", size, 0)
    metadata = (yield from api.tags.metadata(tags)) if tags else NO_METADATA
    if metadata is None:
        raise Unavailable(NO_ROOM)
    upload = Upload(encoded_key, api.options.timeout, MAX_PAUSE_S)
    if size > MAX_VALUE_BYTES:
        yield from upload.expect(size)
    return Writing(api, encoded_key, ttl_s, metadata, upload)


def _open_to_read(api: Api, key: Key) -> Procedure[Reading]:
    encoded_key = api.space.encode_key(key)
    entry = yield from api.or_miss(api.head(GetOp((encoded_key,), meta=True)), None)
    if entry is None:
        raise KeyError(key)
    manifest = read_manifest(entry.data) if entry.flags == MANIFEST else None
    if (manifest or entry).flags != RAW:
        error = NotBytes(f"the value of {key!r} is not bytes: read it with get")
        error.encoded = None if manifest else (entry.data, entry.flags)
        raise error
    if manifest is None:
        return Reading(entry.data)
    download = Download(encoded_key, manifest, api.options.timeout)
    try:
        return Reading((yield from api.or_miss(api.local_copy(download, False), None)) or download)
    except ChunkGone:  # the file's reads will say so, as they do without a disk cache
        return Reading(download)


class Reading:
    """The value that a key had when it was opened: its bytes, or the way to its chunks."""

    def __init__(self, source: bytes | memoryview | Download) -> None:
        self.position = self._first = 0  # the number of the first chunk that is here
        self._is_adrift = False
        if isinstance(source, Download):
            self._download: Download | None = source
            self.size_bytes, self._chunk_bytes = source.manifest[1:3]
            self._chunks: list[memoryview] = []
        else:
            self._download, self._chunks = None, [memoryview(source)]
            self.size_bytes = self._chunk_bytes = len(source)

    def seek(self, offset: int, whence: int) -> int:
        starts = {os.SEEK_SET: 0, os.SEEK_CUR: self.position, os.SEEK_END: self.size_bytes}
        if whence not in starts:
            raise ValueError(f"whence must be 0, 1 or 2, not {whence!r}")
        self.position = integer("a position", starts[whence] + offset, 0)
        self._is_adrift &= whence == os.SEEK_CUR
        return self.position

    def read(self, size: int) -> Procedure[bytes]:
        """``size``: negative for all that is left."""
        left = max(self.size_bytes - self.position, 0)
        found, size = BytesIO(), left if size < 0 else min(size, left)
        while found.tell() < size:
            found.write((yield from self.read_some(size - found.tell())))
        return found.getvalue()

    def read_some(self, most: int) -> Procedure[memoryview]:
        """The next bytes of one chunk; empty at the end."""
        if self.position >= self.size_bytes or not most:
            return memoryview(b"")
        number, offset = divmod(self.position, self._chunk_bytes)
        if self._download is not None:
            # A failed or cancelled read has advanced the position, and has lost the bytes it read.
            if self._is_adrift:
                raise Unavailable(ADRIFT)
            self._is_adrift = True
            yield from self._download.keep()
            if not 0 <= number - self._first < len(self._chunks):
                yield from self._fetch(self._download, number, most)
            self._is_adrift = False
        some = self._chunks[number - self._first][offset : offset + most]
        self.position += len(some)
        return some

    def _fetch(self, download: Download, number: int, size: int) -> Procedure[None]:
        """Fetch the requested chunks, and read further ahead for as long as reads are
        sequential."""
        is_straight_on = number == self._first + len(self._chunks)
        needed = (self.position + size - 1) // self._chunk_bytes + 1 - number
        count = max(needed, 2 * len(self._chunks) * is_straight_on)
        self._first, self._chunks = number, []
        wanted = download.manifest.numbers[number : number + count]
        self._chunks = yield from download.chunks(wanted)

    def close(self) -> None:
        self._chunks = []


class Writing:
    """A value that is being written. Its key is not touched before `commit`."""

    def __init__(
        self, api: Api, encoded_key: bytes, ttl_s: float | None, metadata: Metadata, upload: Upload
    ) -> None:
        self._store = partial(api.put_entry, encoded_key, ttl_s)
        self._metadata = metadata
        self._upload: Upload | None = upload  # None once it has failed or ended
        self.position = 0

    def write(self, data: Any) -> Procedure[int]:
        view = memoryview(data)
        flat = view.cast("B") if view.nbytes and view.c_contiguous else view.tobytes()
        upload = self._take()
        yield from upload.add(flat)
        self._upload, self.position = upload, upload.size_bytes
        return len(flat)

    def commit(self) -> Procedure[None]:
        upload = self._take()
        unsent = upload.unsent() if upload.size_bytes <= MAX_VALUE_BYTES else None
        data, flags = (None, RAW) if unsent is None else seal(unsent, RAW, self._metadata)
        if isinstance(data, bytes):
            version = yield from self._store(flags, data)
            yield from upload.abandon()
        else:
            version = yield from upload.finish(RAW, self._metadata, partial(self._store, ENVELOPE))
        if not version:
            raise Unavailable(NO_ROOM)

    def discard(self) -> Procedure[None]:
        if self._upload is not None:
            yield from self._take().abandon()

    def _take(self) -> Upload:
        upload, self._upload = self._upload, None
        if upload is None:
            raise Unavailable(SPOILED)
        return upload
