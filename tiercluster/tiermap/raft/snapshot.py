"""Raft snapshots: the state at one log index, as a checksummed file and as chunks for sending.

``SnapshotStore`` takes the place of pysyncobj's Serializer (pickle, gzip, a file renamed without an
fsync, open files left behind). Nothing here is pickled.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from .files import DamagedError, read_file, replace_durably, seal_record, unseal_record
from .journal import Entry, index_of
from .settings import MAX_SNAPSHOT_BYTES, SNAPSHOT_CHUNK_BYTES

MAGIC = b"tcS1"

Chunk = tuple[bytes, bool, bool]  # bytes, is the first, is the last (and empty)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state at one log index, with the two entries that begin the trimmed log.

    Attributes:
        state: The encoded state after ``last`` was applied.
        last: The last entry that the snapshot covers.
        previous: The entry before ``last``, which pysyncobj also keeps.
    """

    state: bytes
    last: Entry
    previous: Entry

    @property
    def index(self) -> int:
        """The index of the last log entry that the snapshot covers."""
        return index_of(self.last)


def encode(snapshot: Snapshot) -> bytes:
    return seal_record(MAGIC, snapshot)


def decode(path: Path, data: bytes) -> Snapshot:
    """Decode a snapshot; raise DamagedError for anything but the output of `encode`."""
    snapshot = unseal_record(Snapshot, path, MAGIC, data, MAX_SNAPSHOT_BYTES)
    if snapshot.index != index_of(snapshot.previous) + 1:
        raise DamagedError(f"{path} holds no snapshot")
    return snapshot


class _Transfer(NamedTuple):
    """An encoded snapshot that is being sent to a follower, and how much of it has been sent."""

    data: bytes
    sent_bytes: int


@dataclass(slots=True)
class SnapshotStore:
    """The newest snapshot on the disk, those being sent, and the one being received."""

    path: Path
    fsync: bool = True
    _sending: dict[object, _Transfer] = field(default_factory=dict)  # by follower
    _received_bytes: bytearray | None = None
    _current_sender: object = None

    def read(self) -> Snapshot | None:
        """Read the snapshot on disk; return None if there is none.

        Raises:
            DamagedError: The file is corrupt.
        """
        data = read_file(self.path, MAX_SNAPSHOT_BYTES)
        return None if data is None else decode(self.path, data)

    def write(self, snapshot: Snapshot) -> None:
        """Write a snapshot, durably. Transfers in progress start again with it."""
        data = encode(snapshot)
        if len(data) > MAX_SNAPSHOT_BYTES:
            raise ValueError(f"a snapshot of {len(data)} bytes; the limit is {MAX_SNAPSHOT_BYTES}")
        replace_durably(self.path, data, self.fsync)
        self._sending.clear()

    def add_chunk(self, sender: object, chunk: Chunk) -> Snapshot | None:
        """Add a received chunk to the snapshot that the leader is sending.

        Returns:
            The snapshot once it is complete. None before that, and for an invalid snapshot, which
            the leader then sends again.
        """
        data, is_first, is_last = chunk
        if is_first:
            self._received_bytes = bytearray()
            self._current_sender = sender

        if self._received_bytes is None or self._current_sender != sender:
            return None  # We have missed the start of this snapshot.
        if len(self._received_bytes) + len(data) > MAX_SNAPSHOT_BYTES:
            self._received_bytes = None
            return None

        self._received_bytes += data
        if not is_last:
            return None

        encoded_snapshot = bytes(self._received_bytes)
        self._received_bytes = None
        try:
            return decode(Path(f"snapshot from {sender}"), encoded_snapshot)
        except DamagedError:
            return None

    # --- the part of pysyncobj's Serializer that is still called --------------------------------

    def getTransmissionData(self, transmissionID: object) -> Chunk | None:
        """Return the next chunk to send to a follower, or None if there is no snapshot.

        pysyncobj calls this repeatedly, with the follower as the id. The last chunk is empty.
        """
        transfer = self._sending.get(transmissionID)
        if transfer is None:
            data = read_file(self.path, MAX_SNAPSHOT_BYTES)
            if data is None:
                return None
            transfer = _Transfer(data, sent_bytes=0)

        start = transfer.sent_bytes
        chunk = transfer.data[start : start + SNAPSHOT_CHUNK_BYTES]
        is_first = start == 0
        is_last = not chunk

        if is_last:
            self._sending.pop(transmissionID, None)
        else:
            self._sending[transmissionID] = _Transfer(transfer.data, sent_bytes=start + len(chunk))
        return chunk, is_first, is_last

    def cancelTransmisstion(self, id: object) -> None:
        self._sending.pop(id, None)
