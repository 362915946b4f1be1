"""Defines the messages between a shard and its cold process, which does all of the disk I/O.

The cold process stores blocks under numbers that the shard assigns, and unpacks the requested
entries. Only the shard knows which entries are still valid. The cold process also keeps the ledger
and the parts.

Commands about the ledger or about parts, and speed tests, are answered in any order. All others are
answered in the order in which they came.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from tiercluster.common.codec import Form

from .blocks import Buffer
from .failures import Failure

DEFAULT_READ_TIMEOUT_S = 2.0  # for a reader without a deadline, of this node's disk or of a peer's
MAX_TRANSFERS = 64  # the most concurrent transfers of large values' parts
# Without a `ColdActivity`; from then on, callers go around the disk if they can.
MAX_DISK_SILENCE_S = 2.0

# Bytes arrive as views of their frame (`cold/frames.py`).
_Copied = Annotated[bytes, Form(bytes)]
_Viewed = Annotated[Buffer, Form(memoryview)]
_Excerpts = Annotated[tuple[Buffer | None, ...], Form(tuple)]
_Blocks = Annotated[tuple[tuple[int, Buffer], ...], Form(lambda rows: tuple(map(tuple, rows)))]


@dataclass(frozen=True, slots=True)
class _Numbered:
    """A command that is answered, or its answer. Both have the same ``request_id``."""

    request_id: int


# --- shard -> cold ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ColdWrite(_Numbered):
    """Append blocks to the log; answered by ColdWritten.

    Attributes:
        blocks: Pairs of number and bytes, in ascending order. Those already stored are skipped.
        capacity_bytes: The oldest blocks are evicted to stay within this size.
    """

    blocks: _Blocks
    capacity_bytes: int


@dataclass(frozen=True, slots=True)
class ColdTrim(_Numbered):
    """Evict the oldest blocks down to ``capacity_bytes``; answered by ColdWritten.

    Attributes:
        before: Also delete the files with only lower block numbers (`BlockLog.drop_before`).
    """

    capacity_bytes: int
    before: int = 0


@dataclass(frozen=True, slots=True)
class ColdRead(_Numbered):
    """Read blocks, or one entry from each; answered by ColdBlocks.

    Attributes:
        numbers: The blocks. A negative number is minus the id of a row in the ledger. Without
            numbers, the command only tests that the disk can be read.
        ordinals: The position of the wanted entry in each block (`Packer.cut`).
        metadata_only: Only the metadata of each value is needed; see `head_of`.
    """

    numbers: tuple[int, ...]
    ordinals: tuple[int, ...] = ()
    metadata_only: bool = False


@dataclass(frozen=True, slots=True)
class ColdProbe(_Numbered):
    """Write, read back, verify and delete a test block, opening the store if it is closed.

    The answer is a failure, or ColdDone with the time for writing and reading alone.

    Attributes:
        is_routine: The store is in use. Such a probe opens nothing and waits for no sync, as that
            would hold up the commands behind it.
        commits: The half-open range in which the node expects the number of the last commit to its
            ledger. If the probe reopens the store and finds another number, that ledger is deleted.
    """

    is_routine: bool = False
    commits: tuple[int, int] = (0, 0)


@dataclass(frozen=True, slots=True)
class ColdSpeedTest(_Numbered):
    """Write, sync and read back 1 MiB in an open store; answered by ColdSpeedTested.

    Attributes:
        is_sustained: Repeat the writing and the reading many times. A throttled volume that has
            been idle allows a short burst at full speed, and so would pass a brief test.
    """

    is_sustained: bool = False


@dataclass(frozen=True, slots=True)
class ColdOpen(_Numbered):
    """Open the store, and empty it if ``wipe``; answered by ColdOpened.

    Attributes:
        process: The unique id of the node's process, which the ledger records.
    """

    wipe: bool
    process: str = ""


@dataclass(frozen=True, slots=True)
class ColdClose(_Numbered):
    """Flush and close the store, so that the disk may be unmounted.

    The answer is ColdDone, or ColdWritten if blocks were evicted to make room for the
    clean-shutdown marker file.

    Attributes:
        marker: The node's incarnation and the tier's generation number. If given, they
            are written to that file, so that a restart can trust the stored entries.
        index: The encoded index of the entries. It is saved with the marker, and returned by the
            next open.
        is_final: No later command or probe may open the store again.
    """

    marker: tuple[str, int] | None = None
    index: _Copied = b""
    is_final: bool = False


@dataclass(frozen=True, slots=True)
class ColdFault:
    """Inject a fault into the store's own I/O path.

    Attributes:
        kind: One of eio, enospc, slow, corrupt and hang; "" clears the fault.
        ms: The delay, for slow.
        rate: The share of operations that are affected, from 0 to 1.
        for_ms: How long the fault lasts; 0 means until it is cleared.
    """

    kind: str
    ms: float
    rate: float
    for_ms: float = 0.0


@dataclass(frozen=True, slots=True)
class ColdStop:
    """Tells the cold process to exit, after the commands that were sent before."""


@dataclass(frozen=True, slots=True)
class ColdKill(_Numbered):
    """Kill the cold process at once, even if it is stuck in I/O; answered by ColdDied."""


@dataclass(frozen=True, slots=True)
class ColdMovePart(_Numbered):
    """Read or write the bytes from ``start`` to ``end`` of a part.

    The bytes travel either in this command and its answer, or over a channel.

    Attributes:
        part: From `Part.pack`.
        data: The bytes to write, if there is no channel.
        ticket: The channel's ticket (`ChannelTicket.pack`), if there is a channel.
        to: The address of the node to which to open the channel.
        descriptor: The shard's socket of an incoming channel; a copy travels beside the command.
        identity: The certificate and key for TLS on an incoming channel.
        channel: The name of the idle channel to use instead of a new one.
        is_scrub: The pieces are only verified, on the disk itself and not in the page cache.
        creates: The file is first created, and its space allocated.
        is_patient: As in `MovePart`.
        head: Put before the bytes in the answer, and ``tail`` after them, which saves a copy.
    """

    part: _Copied
    start: int
    end: int
    is_write: bool = False
    data: _Copied = field(default=b"", repr=False)
    ticket: _Copied = field(default=b"", repr=False)
    to: str = ""
    descriptor: int = -1
    identity: _Copied = field(default=b"", repr=False)
    channel: _Copied = field(default=b"", repr=False)
    is_scrub: bool = False
    creates: bool = False
    is_patient: bool = False
    head: _Copied = field(default=b"", repr=False)
    tail: _Copied = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True)
class ColdCutChannels(_Numbered):
    """Abort file transfers, and close all idle channels. Each transfer still gets its answer.

    Attributes:
        transfers: The request ids of the `ColdMovePart` commands to abort.
    """

    transfers: Annotated[tuple[int, ...], Form(tuple)]


@dataclass(frozen=True, slots=True)
class ColdRemoveParts(_Numbered):
    """Delete these parts of large values; spaces separate their names."""

    names: str


@dataclass(frozen=True, slots=True)
class ColdListParts(_Numbered):
    """List the parts of large values; the answer's ``data`` has space-separated names."""


@dataclass(frozen=True, slots=True)
class ColdCheckParts(_Numbered):
    """Check that parts of large values exist and have their full length.

    ``parts`` is a CBOR list that describes the parts (`Part.pack`). The answer's ``data`` has a
    byte for each part, which is 1 if its file is missing or too short.
    """

    parts: _Copied = field(repr=False)


@dataclass(frozen=True, slots=True)
class ColdSyncParts(_Numbered):
    """Sync parts of large values, and their directory entries; spaces separate the names."""

    names: str


@dataclass(frozen=True, slots=True)
class ColdCommit(_Numbered):
    """Write an encoded `Commit` durably to the ledger. The answer contains a `Committed`."""

    data: _Copied = field(repr=False)
    values: Annotated[tuple[Buffer, ...], Form(tuple)] = field(repr=False)


@dataclass(frozen=True, slots=True)
class ColdLoad(_Numbered):
    """Read the index of the persistent entries in some slots, given as a CBOR list.

    The answer has the `SlotRows` of as many leading slots as fit in one batch.
    """

    slots: _Copied = field(repr=False)


ColdPartCommand = (
    ColdMovePart
    | ColdCutChannels
    | ColdRemoveParts
    | ColdListParts
    | ColdCheckParts
    | ColdSyncParts
)
ColdLedgerCommand = ColdCommit | ColdLoad
ColdCommand = (
    ColdWrite
    | ColdTrim
    | ColdRead
    | ColdProbe
    | ColdSpeedTest
    | ColdOpen
    | ColdClose
    | ColdFault
    | ColdStop
    | ColdKill
    | ColdPartCommand
    | ColdLedgerCommand
)

# --- cold -> shard ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ColdDone(_Numbered):
    """The cold process's answer that a command has succeeded.

    Attributes:
        is_empty: A probe has found no block in the store.
        has_ledger: A probe has found a ledger on the disk.
    """

    took_s: float
    is_empty: bool = False
    has_ledger: bool = False


@dataclass(frozen=True, slots=True)
class ColdWritten(_Numbered):
    """The blocks are stored.

    Attributes:
        oldest: The lowest block number that is left.
        size_bytes: The log's size on disk.
    """

    oldest: int
    size_bytes: int
    took_s: float


@dataclass(frozen=True, slots=True)
class ColdBlocks(_Numbered):
    """The answer to a ColdRead.

    Attributes:
        blocks: The requested blocks or entries, in order; None for a missing or corrupt one.
        damaged: Describes the first corrupt one.
    """

    blocks: _Excerpts
    took_s: float
    damaged: Failure | None = None


@dataclass(frozen=True, slots=True)
class ColdOpened(_Numbered):
    """The cold process's answer to a successful ColdOpen.

    Attributes:
        marker: The node's incarnation and the tier's generation at the last clean shutdown. None if
            there was no such shutdown; then the log is empty.
        index: The index of entries that was saved at that shutdown.
        ledger: An encoded `FoundLedger` if the disk has a ledger.
    """

    marker: tuple[str, int] | None
    index: _Copied
    oldest: int
    size_bytes: int
    ledger: _Copied = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True)
class ColdStarted:
    """The first message of a process: it has loaded its code, and not yet touched the disk."""


@dataclass(frozen=True, slots=True)
class ColdOpening:
    """Warns the node that a ColdOpen may take long, because there is saved data to load.

    Attributes:
        size_bytes: The size of the clean-shutdown marker file, which holds the saved index.
    """

    size_bytes: int


@dataclass(frozen=True, slots=True)
class ColdSpace:
    """An unsolicited report of the size of the store's files plus the file system's free space."""

    size_bytes: int


@dataclass(frozen=True, slots=True)
class ColdActivity:
    """An unsolicited report that the disk has just answered a read, with its work in ``took_s``.

    Attributes:
        reads: The number of reads, by all programs if the system tells that.
        moved_bytes: The bytes read and written, likewise.
        is_awaited: Some work of the process was waiting for the disk.
        longest_s: The age of the oldest read, write or flush of bulk data that has not ended.
    """

    took_s: float
    reads: int = 0
    moved_bytes: int = 0
    is_awaited: bool = False
    longest_s: float = 0.0


@dataclass(frozen=True, slots=True)
class DiskTiming:
    """How long the cold process has waited for its disk, and how much the disk did meanwhile.

    Attributes:
        operations: The number of reads and writes, by all programs if the system tells that.
        moved_bytes: The bytes read and written, likewise.
    """

    waited_s: float
    operations: int
    moved_bytes: int


@dataclass(frozen=True, slots=True)
class ColdDelayed:
    """An unsolicited report that the disk has kept real work waiting during the last second."""

    timing: DiskTiming


@dataclass(frozen=True, slots=True)
class ColdSpeedTested(_Numbered):
    """The answer to a `ColdSpeedTest` in which no disk error occurred."""

    writing: DiskTiming
    reading: DiskTiming


@dataclass(frozen=True, slots=True)
class ColdPartDone(_Numbered):
    """The answer to a command about a large value's parts, if no disk error occurred.

    Attributes:
        is_complete: False if the transfer's connection has failed.
        was_opened: False if that connection could not even be opened.
    """

    data: _Viewed = field(default=b"", repr=False)
    is_complete: bool = True
    was_opened: bool = True


@dataclass(frozen=True, slots=True)
class ColdLedgerDone(_Numbered):
    """The cold process's answer to a successful command on the ledger."""

    data: _Copied = field(repr=False)


NO_REQUEST_ID = -1


@dataclass(frozen=True, slots=True)
class ColdFailed(_Numbered):
    """The cold process's answer that a command has failed.

    The request id NO_REQUEST_ID means that the store's directory or the ledger was found missing
    between commands.
    """

    failure: Failure
    took_s: float


@dataclass(frozen=True, slots=True)
class ColdDied:
    """The cold process has exited, and all commands in flight are lost.

    The next ColdOpen or ColdProbe restarts it.
    """

    reason: str


ColdAnswer = (
    ColdDone
    | ColdWritten
    | ColdBlocks
    | ColdStarted
    | ColdOpening
    | ColdSpace
    | ColdActivity
    | ColdDelayed
    | ColdSpeedTested
    | ColdOpened
    | ColdFailed
    | ColdDied
    | ColdPartDone
    | ColdLedgerDone
)


@dataclass(frozen=True, slots=True)
class ColdNote:
    """A log message that the cold process asks the node to write. It answers no command."""

    level: str
    event: str
    fields: tuple[tuple[str, str | int | float], ...] = ()
