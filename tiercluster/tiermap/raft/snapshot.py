"""Raft snapshots: the state at one log index, as a checksummed file and as chunks for sending.

``SnapshotStore`` takes the place of pysyncobj's Serializer (pickle, gzip, a file renamed without an
fsync, open files left behind). Nothing here is pickled.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from .files import DamagedError, read_file, replace_durably, seal_record, unseal_record
from .journal import Entry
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
        return self.last[1]


def encode(snapshot: Snapshot) -> bytes:
    return seal_record(MAGIC, snapshot)


def decode(path: Path, data: bytes) -> Snapshot:
    """Decode a snapshot; raise DamagedError for anything but the output of `encode`."""
    snapshot = unseal_record(Snapshot, path, MAGIC, data, MAX_SNAPSHOT_BYTES)
    if snapshot.index != snapshot.previous[1] + 1:
        raise DamagedError(f"{path} holds no snapshot")
    return snapshot


@dataclass(slots=True)
class SnapshotStore:
    """The newest snapshot on the disk, those being sent, and the one being received."""

    path: Path
    fsync: bool = True
    _sending: dict[object, tuple[bytes, int]] = field(default_factory=dict)
    _arriving: bytearray | None = None
    _arriving_from: object = None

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
            self._arriving = bytearray()
            self._arriving_from = sender
        if self._arriving is None or self._arriving_from != sender:
            return None
        if len(self._arriving) + len(data) > MAX_SNAPSHOT_BYTES:
            self._arriving = None
            return None
        self._arriving += data
        if not is_last:
            return None
        whole = bytes(self._arriving)
        self._arriving = None
        try:
            return decode(Path(f"snapshot from {sender}"), whole)
        except DamagedError:
            return None

    # --- the part of pysyncobj's Serializer that is still called --------------------------------

    def getTransmissionData(self, transmissionID: object) -> Chunk | None:
        data, at = self._sending.get(transmissionID) or (
            read_file(self.path, MAX_SNAPSHOT_BYTES),
            0,
        )
        if data is None:
            return None
        chunk = data[at : at + SNAPSHOT_CHUNK_BYTES]
        if chunk:
            self._sending[transmissionID] = data, at + len(chunk)
        else:
            self._sending.pop(transmissionID, None)
        return chunk, at == 0, not chunk

    def cancelTransmisstion(self, id: object) -> None:
        self._sending.pop(id, None)
