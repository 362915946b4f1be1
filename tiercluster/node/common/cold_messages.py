"""The messages between the shard and its cold process. All are frozen.

The cold process stores *blocks* under numbers assigned by the node, and unpacks requested entries.
Only the node knows which entries are still valid. The *parts* of large values are files beside the
blocks, and so is the *ledger* of persistent entries. Commands about those two are answered in any
order; all others in the order in which they came.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from tiercluster.common.codec import Form

from .blocks import Buffer
from .failures import Failure

MAX_TRANSFERS = 64  # of parts, at a time

# Bytes arrive as views of their frame (`cold/frames.py`).
_Copied = Annotated[bytes, Form(bytes)]
_Excerpts = Annotated[tuple[Buffer | None, ...], Form(tuple)]
_Blocks = Annotated[tuple[tuple[int, Buffer], ...], Form(lambda rows: tuple(map(tuple, rows)))]

# --- shard -> cold ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ColdWrite:
    """Append blocks to the log; answered by ColdWritten.

    Attributes:
        blocks: Pairs of number and bytes, in ascending order. Those already stored are skipped.
        capacity_bytes: The oldest blocks are evicted to stay within this size.
    """

    token: int
    blocks: _Blocks
    capacity_bytes: int


@dataclass(frozen=True, slots=True)
class ColdTrim:
    """Evict the oldest blocks down to ``capacity_bytes``; answered by ColdWritten.

    Attributes:
        before: Also delete the files with only lower block numbers (`BlockLog.drop_before`).
    """

    token: int
    capacity_bytes: int
    before: int = 0


@dataclass(frozen=True, slots=True)
class ColdRead:
    """Read blocks, or one entry from each; answered by ColdBlocks.

    Attributes:
        numbers: The blocks. A negative number is minus the id of a ledger row. Without numbers, the
            command only tests that the disk can be read.
        ordinals: The position of the wanted entry in each block (`Packer.cut`).
        heads: Only the metadata of each value is needed; see `head_of`.
    """

    token: int
    numbers: tuple[int, ...]
    ordinals: tuple[int, ...] = ()
    heads: bool = False


@dataclass(frozen=True, slots=True)
class ColdProbe:
    """Write, read back, verify and delete a test block, opening the store if it is closed.

    The answer is a failure, or ColdDone with the time for writing and reading alone.

    Attributes:
        is_routine: The store is in use. Such a probe opens nothing and waits for no sync, as that
            would hold up the commands behind it.
        commits: A store that is opened keeps its ledger and its parts if the ledger's last commit
            is in this range.
    """

    token: int
    is_routine: bool = False
    commits: tuple[int, int] = (0, 0)


@dataclass(frozen=True, slots=True)
class ColdOpen:
    """Open the store, and empty it if ``wipe``; answered by ColdOpened.

    Attributes:
        process: The token of the node's process, which the ledger records.
    """

    token: int
    wipe: bool
    process: str = ""


@dataclass(frozen=True, slots=True)
class ColdClose:
    """Flush and close the store, so that the disk may be unmounted.

    The answer is ColdDone, or ColdWritten if blocks were evicted to make room for the marker.

    Attributes:
        marker: The incarnation and generation. It marks the store as clean, for a restart to trust.
        index: Saved with the marker, and returned by the next open.
    """

    token: int
    marker: tuple[str, int] | None = None
    index: _Copied = b""


@dataclass(frozen=True, slots=True)
class ColdFault:
    """Inject a fault into the store's own I/O path.

    Attributes:
        kind: One of eio, enospc, slow, corrupt and hang; "" clears the fault.
        ms: The delay, for slow and hang.
        rate: The share of operations that are affected, from 0 to 1.
        for_ms: How long the fault lasts; 0 means until it is cleared.
    """

    kind: str
    ms: float
    rate: float
    for_ms: float = 0.0


@dataclass(frozen=True, slots=True)
class ColdStop:
    """End the process."""


@dataclass(frozen=True, slots=True)
class ColdKill:
    """End the process at once, whatever it waits for; answered by ColdDied."""

    token: int


@dataclass(frozen=True, slots=True)
class ColdCreatePart:
    """Create the file of a part (`Part.pack`), with all its space."""

    token: int
    part: _Copied


@dataclass(frozen=True, slots=True)
class ColdMovePart:
    """Read or write the pieces between ``start`` and ``end`` in a part.

    Attributes:
        data: The one piece to write, if there is no channel. One that is read is in the answer.
        ticket: The channel's ticket (`ChannelTicket.pack`), if there is a channel.
        to: The address of the member to which to open the channel.
        descriptor: The shard's socket of an incoming channel; a copy travels beside the command.
        identity: The certificate and key for TLS on an incoming channel.
        is_scrub: The pieces are only verified, on the disk itself and not in the page cache.
    """

    token: int
    part: _Copied
    start: int
    end: int
    is_write: bool = False
    data: _Copied = field(default=b"", repr=False)
    ticket: _Copied = field(default=b"", repr=False)
    to: str = ""
    descriptor: int = -1
    identity: _Copied = field(default=b"", repr=False)
    is_scrub: bool = False


@dataclass(frozen=True, slots=True)
class ColdCutChannels:
    """Close the channels of the transfers with these tokens. Each is then answered as usual."""

    token: int
    transfers: Annotated[tuple[int, ...], Form(tuple)]


@dataclass(frozen=True, slots=True)
class ColdRemoveParts:
    """Unlink these files; spaces separate their names."""

    token: int
    names: str


@dataclass(frozen=True, slots=True)
class ColdListParts:
    """Name the files of all parts, separated by spaces, in the ``data`` of the answer."""

    token: int


@dataclass(frozen=True, slots=True)
class ColdCheckParts:
    """Check the files of a CBOR list of parts (`Part.pack`).

    The answer's ``data`` has a byte for each part, which is 1 if its file is missing or too short.
    """

    token: int
    parts: _Copied = field(repr=False)


@dataclass(frozen=True, slots=True)
class ColdSyncParts:
    """Make these files and their names durable; spaces separate the names."""

    token: int
    names: str


@dataclass(frozen=True, slots=True)
class ColdCommit:
    """Apply a `Commit` to the ledger, durably; the answer has a `Committed`."""

    token: int
    data: _Copied = field(repr=False)


@dataclass(frozen=True, slots=True)
class ColdLoad:
    """Read the ledger's index of the first of these slots; the answer has their `SlotRows`."""

    token: int
    slots: _Copied = field(repr=False)


ColdPartCommand = (
    ColdCreatePart
    | ColdMovePart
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
class ColdDone:
    """A command has succeeded.

    Attributes:
        is_empty: A probe has found no block in the store.
        has_ledger: A probe has found a ledger.
    """

    token: int
    took_s: float
    is_empty: bool = False
    has_ledger: bool = False


@dataclass(frozen=True, slots=True)
class ColdWritten:
    """The blocks are stored.

    Attributes:
        oldest: The lowest block number that is left.
        size_bytes: The log's size on disk.
    """

    token: int
    oldest: int
    size_bytes: int
    took_s: float


@dataclass(frozen=True, slots=True)
class ColdBlocks:
    """The answer to a ColdRead.

    Attributes:
        blocks: The requested blocks or entries, in order; None for a missing or corrupt one.
        damaged: Describes the first corrupt one.
    """

    token: int
    blocks: _Excerpts
    took_s: float
    damaged: Failure | None = None


@dataclass(frozen=True, slots=True)
class ColdOpened:
    """The store is open.

    ``marker`` and ``index`` come from the last clean close; opening removes them. Without a marker
    the store has no blocks. ``ledger``: a `FoundLedger`, if there is one.
    """

    token: int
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
    """Says that a ColdOpen may take long: it has found a ledger, or a marker of this size."""

    size_bytes: int


@dataclass(frozen=True, slots=True)
class ColdSpace:
    """An unasked report of the size of the store's files plus the file system's free space."""

    size_bytes: int


@dataclass(frozen=True, slots=True)
class ColdPartDone:
    """The answer to a `ColdPartCommand` in which the disk has not failed.

    Attributes:
        is_complete: False if the transfer's connection has failed.
        was_opened: False if that connection could not even be opened.
    """

    token: int
    data: _Copied = field(default=b"", repr=False)
    is_complete: bool = True
    was_opened: bool = True


@dataclass(frozen=True, slots=True)
class ColdLedgerDone:
    """The answer to a `ColdLedgerCommand` that has succeeded."""

    token: int
    data: _Copied = field(repr=False)


UNASKED = -1


@dataclass(frozen=True, slots=True)
class ColdFailed:
    """A command has failed.

    The token UNASKED means that the directory or the ledger was found missing between commands.
    """

    token: int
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
    | ColdOpened
    | ColdFailed
    | ColdDied
    | ColdPartDone
    | ColdLedgerDone
)


@dataclass(frozen=True, slots=True)
class ColdNote:
    """A line for the node's log. It answers no command, and never reaches the shard's core."""

    level: str
    event: str
    fields: tuple[tuple[str, str | int | float], ...] = ()
