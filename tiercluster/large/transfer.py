"""Values that are too large for one entry: their chunks go to and come from all nodes at once.

    write: take a lease --> chunks --> are they all there? --> the manifest --> give the lease up
    read:  the manifest --> are its chunks all there? --> chunks

The manifest is an ordinary entry, so whatever holds for a key holds for the whole value. No client
ever deletes a chunk: nodes remove those that have neither a lease nor a manifest. `chunks.py`
describes the formats.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from io import BytesIO
from itertools import islice
from math import inf

from tiercluster.cluster.protocol.messages import MAX_REQUEST_KEYS, Kind, Mode, Reply, StatusQuery
from tiercluster.cluster.protocol.node_status import decode_status
from tiercluster.cluster.session.operations import (
    DeleteOp,
    GetOp,
    InspectOp,
    NodeOp,
    Operation,
    Part,
    StoreOp,
    TouchOp,
)
from tiercluster.cluster.session.steps import Pause, Procedure, with_deadline
from tiercluster.common.clock import monotonic
from tiercluster.errors import (
    DeadlineExceeded,
    SerializationError,
    TierclusterError,
    Unavailable,
    ValueTooLarge,
)
from tiercluster.tiermap import NodeState
from tiercluster.values.sections import Buffer
from tiercluster.values.serialization import (
    CHUNK,
    MANIFEST,
    RAW_FLAGS,
    Large,
    Metadata,
    in_envelope,
)

from .chunks import CHUNK_BYTES, ID_BYTES, Manifest, chunk_key, head_for, lease_key

MIN_WINDOW, MAX_WINDOW = 2, 16  # chunks under way
WINDOW_SHARE = 4  # a window should take less than this part of the timeout, or it is sent again
PAUSE_S = 0.05  # after nodes have refused a whole window
LEASE_S = 30.0  # after which the chunks of a writer that has crashed are removed
RENEW_S = 10.0
KEEP_S = 1.0  # between two reminders to keep the value of an open file; also the wait for one
DISK_SHARE = 0.8  # of the disks, the most that one value may take: above it they evict
MIN_DISK_CHUNKS = 16  # a smaller disk takes no entry of a chunk's size

NO_DISK = "no disk could store a chunk of the value: they are failing, drained or too small"
LOST = "a chunk of the value was lost or evicted before the rest was stored"
GONE = "the value was overwritten, deleted or lost while it was being read"
GIVEN_UP = "the cluster abandoned the value: its writer paused for too long, or a node was lost"

Commit = Callable[[bytes], Procedure[int]]  # stores a manifest; returns its version, or 0


class NotKept(Unavailable):
    """The cluster answers, but has not kept all of a value."""


class ChunkGone(Unavailable):
    """A chunk is missing: its value was overwritten, deleted or lost."""


# --- moving chunks --------------------------------------------------------------------------------


class _Window(Operation):
    """Some chunks, each in a message of its own, so that none is copied. ``done``: the indices of
    those that were answered."""

    is_transfer = True
    done: list[int]

    def fits_one_message(self) -> bool:
        return False

    def split(self, part: Part) -> Iterator[Part]:
        return ((index,) for index in part)

    def read_reply(self, part: Part, reply: Reply) -> Part:
        left = super().read_reply(part, reply)
        self.done += () if left else part
        return left

    def hits_and_misses(self) -> tuple[int, int]:
        return 0, 0


class ChunkStoreOp(_Window, StoreOp):
    def __init__(self, keys: Sequence[bytes], chunks: Sequence[bytes]) -> None:
        super().__init__(Mode.SET, keys, chunks, bytes((CHUNK,)) * len(keys), None)
        self.done = []

    @property
    def is_set(self) -> bool:
        """A chunk never changes, so no newer write could be undone."""
        return False


class ChunkGetOp(_Window, GetOp):
    def __init__(self, keys: Sequence[bytes]) -> None:
        super().__init__(keys)
        self.done = []


class _Pace:
    """How many chunks to move at a time, and when to give up: after ``timeout`` seconds in which
    none has moved."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._until = inf
        self.window = MIN_WINDOW

    def begin(self) -> None:
        """Restart the timeout: an earlier call's time without progress does not count."""
        self._until = inf

    def move(self, chunks: _Window) -> Procedure[None]:
        """Transfer a window of chunks, and adapt the window's size to the time that took. The
        caller retries the chunks that are not ``done`` afterwards."""
        began = monotonic()
        chunks.until = until = min(self._until, began + self._timeout)
        try:
            yield chunks
        except (DeadlineExceeded, Unavailable):
            self._until, self.window = inf if chunks.done else until, MIN_WINDOW
            if monotonic() + 2 * PAUSE_S >= self._until:
                raise
            yield Pause(PAUSE_S)
            return
        self._until, share = inf, (monotonic() - began) * WINDOW_SHARE / self._timeout
        if share > 1:
            self.window = max(self.window // 2, MIN_WINDOW)
        elif 2 * share < 1:
            self.window = min(self.window * 2, MAX_WINDOW)


def is_whole(manifest: Manifest, *, will_read: bool = True) -> Procedure[bool]:
    """False if a chunk is known to be gone; no disk is read for this. ``will_read``: the nodes
    are to keep them for a moment, even if the value is overwritten."""
    lease, numbers = manifest.lease, manifest.numbers
    for first in numbers[::MAX_REQUEST_KEYS]:
        some = numbers[first : first + MAX_REQUEST_KEYS]
        inspect = InspectOp([chunk_key(lease, number) for number in some], will_read)
        yield inspect
        if inspect.is_any_gone:
            return False
    return True


# --- writing --------------------------------------------------------------------------------------


def store(encoded_key: bytes, value: Large, timeout: float, commit: Commit) -> Procedure[int]:
    """Send the value, and return what ``commit`` does. Raises as the methods of `Upload`."""
    upload = Upload(encoded_key, timeout)
    yield from upload.expect(value.size_bytes)
    for buffer in value.buffers:
        yield from upload.add(buffer)
    return (yield from upload.finish(value.flags, value.metadata, commit))


class Upload:
    """A value on its way to the cluster; at most MAX_WINDOW chunks of it wait here. ``pause_s``:
    how long the caller may take between two calls.

    ValueTooLarge if the cluster's disks are too small, `NotKept` if they have not kept all of it.
    After any error it is of no further use."""

    def __init__(self, encoded_key: bytes, timeout: float, pause_s: float = 0.0) -> None:
        self._id, self._head = os.urandom(ID_BYTES), head_for(encoded_key)
        self._lease = lease_key(self._id)
        self._lease_s, self._pause_s = LEASE_S + 3 * timeout, pause_s
        self._renewed_at = -inf
        self._pace = _Pace(timeout)
        self._disks: _Disks | None = None  # known from the first message on
        self._open = bytearray(self._head)  # the next chunk
        self._unsent: dict[int, bytes] = {}  # by number
        self._count = self.size_bytes = 0

    def unsent(self) -> bytes | None:
        """The whole value, unless some of it has been sent."""
        chunks = (*self._unsent.values(), bytes(self._open))
        is_whole = len(self._unsent) == self._count
        return b"".join([one[len(self._head) :] for one in chunks]) if is_whole else None

    def expect(self, size_bytes: int) -> Procedure[None]:
        """Take the lease, and check that the cluster's disks could hold this many bytes."""
        return self._or_abandon(self._expect(size_bytes))

    def add(self, data: Buffer) -> Procedure[None]:
        """Append to the value. The bytes are copied once, into their messages."""
        return self._or_abandon(self._add(memoryview(data)))

    def finish(self, flags: int, metadata: Metadata, commit: Commit) -> Procedure[int]:
        manifest = Manifest(flags, self.size_bytes, CHUNK_BYTES - len(self._head), self._id)
        yield from self._or_abandon(self._complete(manifest))
        # If this fails the lease is left to expire, because the manifest may still arrive.
        storing = commit(in_envelope(manifest.pack(), MANIFEST, metadata))
        version = yield from with_deadline(self._renewed_at + self._lease_s - RENEW_S, storing)
        yield from self.abandon()
        return version

    def abandon(self) -> Procedure[None]:
        """Give up the lease, so that the chunks stay only if they have a manifest."""
        if self._disks is not None:
            with suppress(TierclusterError):  # it expires
                yield DeleteOp((self._lease,))

    def _or_abandon(self, procedure: Procedure[None]) -> Procedure[None]:
        try:
            yield from procedure
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException as error:
            if isinstance(error, NotKept | ValueTooLarge) or not isinstance(error, Exception):
                yield from self.abandon()  # else the cluster fails, and would take another timeout
            raise

    def _expect(self, size_bytes: int) -> Procedure[None]:
        if self._disks is None:
            self._renewed_at, lease_s = monotonic(), self._lease_s + self._pause_s
            take = StoreOp(Mode.SET, (self._lease,), (b"",), RAW_FLAGS, lease_s)
            take.is_transfer = True
            yield take
            if not take.versions[0]:
                raise NotKept(NO_DISK)
            self._disks = _Disks(take)
        yield from self._disks.require(size_bytes)

    def _add(self, rest: memoryview) -> Procedure[None]:
        self.size_bytes += len(rest)
        while len(rest) >= (room := CHUNK_BYTES - len(self._open)):
            self._cut(rest[:room])
            rest = rest[room:]
            yield from self._send(MAX_WINDOW)
        self._open += rest
        yield from self._renew_if_due()

    def _cut(self, end: Buffer) -> None:
        self._unsent[self._count] = b"".join((self._open, end))
        self._open, self._count = bytearray(self._head), self._count + 1

    def _send(self, least: int) -> Procedure[None]:
        """Send windows until fewer than ``least`` chunks are unsent."""
        while len(self._unsent) >= least:
            yield from self._expect(self.size_bytes)
            yield from self._renew_if_due()
            numbers = list(islice(self._unsent, self._pace.window))
            keys = [chunk_key(self._lease, number) for number in numbers]
            write = ChunkStoreOp(keys, [self._unsent[number] for number in numbers])
            yield from self._pace.move(write)
            for index in write.done:
                if not write.versions[index]:
                    raise NotKept(NO_DISK)
                del self._unsent[numbers[index]]

    def _complete(self, manifest: Manifest) -> Procedure[None]:
        if len(self._open) > len(self._head):
            self._cut(b"")
        yield from self._send(1)
        if not (yield from is_whole(manifest, will_read=False)):
            raise NotKept(LOST)
        # The lease must have lasted until now, and must outlast the call that stores the manifest:
        # 1. This process is paused, and its lease expires. A node finds no manifest either.
        # 2. We go on, and find all chunks there.
        # 3. That node removes its chunks, and we acknowledge a value that nobody can read.
        yield from self._renew(self._lease_s)

    def _renew_if_due(self) -> Procedure[None]:
        if self._disks is not None and monotonic() >= self._renewed_at + RENEW_S:
            yield from self._renew(self._lease_s + self._pause_s)

    def _renew(self, lease_s: float) -> Procedure[None]:
        self._renewed_at, touch = monotonic(), TouchOp((self._lease,), lease_s)
        yield touch
        if not touch.found[0]:
            raise NotKept(GIVEN_UP)


class _Disks:
    """What the cluster's disks could hold. Only as many members are asked as a value needs, most
    often the one that has just answered ``first``."""

    def __init__(self, first: Operation) -> None:
        assert first.router is not None
        members = sorted(first.router.members, key=lambda member: member.id != first.answered_by)
        self._unasked = [member.id for member in members if member.state is NodeState.UP][::-1]
        self._copies, self._count = first.router.tier_map.copies, len(members)
        self._sizes: list[int] = []

    def require(self, size_bytes: int) -> Procedure[None]:
        while size_bytes > self._room(0) and self._unasked:
            ask = NodeOp(Kind.STATUS, self._unasked.pop(), StatusQuery())
            with suppress(Unavailable, DeadlineExceeded):
                yield ask
                size = decode_status(ask.result).tier("cold").capacity_bytes
                self._sizes.append(size if size >= MIN_DISK_CHUNKS * CHUNK_BYTES else 0)
        room = self._room(self._count - len(self._sizes))
        if self._sizes and size_bytes > room:
            raise ValueTooLarge(
                f"the value is {size_bytes / 2**20:.0f} MiB or more, but this cluster's disks "
                f"can store at most {room / 2**20:.0f} MiB per value: give its nodes a larger "
                "--cold"
            )

    def _room(self, silent: int) -> float:
        """The largest value that fits, in bytes. ``silent`` members, whose disk size is unknown,
        are assumed to match the largest known disk."""
        total = sum(self._sizes) + silent * max(self._sizes, default=0)
        return total * DISK_SHARE / self._copies


# --- reading --------------------------------------------------------------------------------------


class Download:
    """Reads the chunks of the value that has this manifest under the key ``encoded_key``."""

    def __init__(self, encoded_key: bytes, manifest: Manifest, timeout: float) -> None:
        self.encoded_key, self.manifest = encoded_key, manifest
        self._head = head_for(encoded_key)
        self._pace = _Pace(timeout)
        self._kept_at = monotonic()

    def check(self) -> Procedure[None]:
        """`ChunkGone` if a chunk is known to be missing. Nothing is transferred."""
        if not (yield from is_whole(self.manifest)):
            raise ChunkGone(GONE)

    def keep(self) -> Procedure[None]:
        """Remind the nodes that the value is being read, if that is due. A slow reader's own
        fetches are too rare, and reach too few nodes, to keep the chunks of an overwritten
        value."""
        if monotonic() < self._kept_at + KEEP_S:
            return
        lease, numbers = self.manifest.lease, self.manifest.numbers[:MAX_REQUEST_KEYS]
        inspect = InspectOp([chunk_key(lease, number) for number in numbers], will_read=True)
        inspect.until = monotonic() + KEEP_S
        with suppress(TierclusterError):  # what is needed may be here, or on other nodes
            yield inspect
        self._kept_at = monotonic()

    def chunks(self, wanted: range) -> Procedure[list[memoryview]]:
        """The first of these chunks, as many as make a window. `ChunkGone` if one is missing."""
        numbers, found = wanted[: self._pace.window], dict[int, memoryview]()
        self._pace.begin()
        while missing := [number for number in numbers if number not in found]:
            del missing[self._pace.window :]
            read = ChunkGetOp([chunk_key(self.manifest.lease, number) for number in missing])
            yield from self._pace.move(read)
            for index in read.done:
                found[missing[index]] = self._content(missing[index], read.datas[index])
        return [found[number] for number in numbers]

    def _content(self, number: int, chunk: bytes | None) -> memoryview:
        """The payload of a chunk, or `ChunkGone`. Its head names the key, so a manifest that was
        copied to another key reads nothing."""
        size_bytes = len(self._head) + self.manifest.size_of(number)
        if chunk is None or len(chunk) != size_bytes or not chunk.startswith(self._head):
            raise ChunkGone(GONE)
        return memoryview(chunk)[len(self._head) :]

    def whole(self, is_writable: bool) -> Procedure[Buffer]:
        """The value, in one buffer: as bytes, or one on which arrays can be built."""
        yield from self.check()
        buffer, left = _buffer(self.manifest.size_bytes, is_writable), self.manifest.numbers
        while left:
            for chunk in (yield from self.chunks(left)):
                buffer.write(chunk)
                left = left[1:]
        return buffer.getvalue() if isinstance(buffer, BytesIO) else memoryview(buffer)


def _buffer(size_bytes: int, is_writable: bool) -> BytesIO | mmap.mmap:
    """A buffer for a download. Neither kind uses memory before it is written to, so a manifest with
    a false size costs nothing. CPython's BytesIO hands its bytes over without a copy."""
    try:
        if is_writable:
            return mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE)
        return BytesIO(bytes(size_bytes))
    except (MemoryError, OSError):
        raise SerializationError(
            f"this process does not have enough memory for a value of {size_bytes} bytes"
        ) from None
