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
    """Append blocks, given as (number, bytes) in ascending order; answered by ColdWritten. Blocks
    already stored are skipped. The oldest blocks are evicted to stay within ``capacity_bytes``."""

    token: int
    blocks: _Blocks
    capacity_bytes: int


@dataclass(frozen=True, slots=True)
class ColdTrim:
    """Evict the oldest blocks down to ``capacity_bytes``; answered by ColdWritten. With ``before``,
    see `BlockLog.drop_before`."""

    token: int
    capacity_bytes: int
    before: int = 0


@dataclass(frozen=True, slots=True)
class ColdRead:
    """Read blocks or, with ``ordinals``, one entry from each (`Packer.cut`); answered by
    ColdBlocks. ``heads``: see `head_of`. Without numbers it only tests that the disk can be
    read. A negative number is minus the id of a row of the ledger."""

    token: int
    numbers: tuple[int, ...]
    ordinals: tuple[int, ...] = ()
    heads: bool = False


@dataclass(frozen=True, slots=True)
class ColdProbe:
    """Write, read back, verify and delete a probe block through the real path; answered by ColdDone
    with the time for writing and reading alone, or a failure. Opens a store that is closed.
    ``is_routine``: for a store in use. It opens nothing and waits for no sync, as that would hold
    up the commands behind it. ``commits``: a store that is opened keeps its ledger and its parts if
    the ledger's last commit is in this range."""

    token: int
    is_routine: bool = False
    commits: tuple[int, int] = (0, 0)


@dataclass(frozen=True, slots=True)
class ColdOpen:
    """Open the store, and empty it if ``wipe``; answered by ColdOpened. ``process``: the token of
    the node's process, which the ledger records."""

    token: int
    wipe: bool
    process: str = ""


@dataclass(frozen=True, slots=True)
class ColdClose:
    """Flush and close the store, so that the disk may be unmounted; answered by ColdDone.
    ``marker`` (incarnation, generation) marks it as clean: a restart may trust it, and gets
    ``index`` back. If blocks were evicted to make room for that, the answer is ColdWritten."""

    token: int
    marker: tuple[str, int] | None = None
    index: _Copied = b""


@dataclass(frozen=True, slots=True)
class ColdFault:
    """Inject a fault into the store's own I/O path: eio, enospc, slow, corrupt, hang; "" clears it.
    ``ms`` is for slow and hang, ``rate`` is the share of operations hit, 0 to 1, and ``for_ms`` is
    how long the fault lasts (0: until it is cleared)."""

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
        ticket: That of the channel (`ChannelTicket.pack`), if there is one.
        to: The address of the member to which to open the channel.
        descriptor: Otherwise its socket, in the shard; a copy travels beside the command.
        identity: With that, the certificate and key for TLS.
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
    """Look for the files of a CBOR list of parts (`Part.pack`). The ``data`` of the answer has a
    byte for each, which is 1 if its file is missing or too short."""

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

    ``is_empty``: a probe found no block in the store. ``has_ledger``: it found a ledger.
    """

    token: int
    took_s: float
    is_empty: bool = False
    has_ledger: bool = False


@dataclass(frozen=True, slots=True)
class ColdWritten:
    """The blocks are stored. ``oldest``: the lowest block number left; ``size_bytes``: the store's
    size on disk."""

    token: int
    oldest: int
    size_bytes: int
    took_s: float


@dataclass(frozen=True, slots=True)
class ColdBlocks:
    """The requested blocks or entries, in order; None for a missing or corrupt one. ``damaged``
    describes the first corrupt one."""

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
    """Comes before the answer to a ColdOpen that has a ledger, or a marker of this size."""

    size_bytes: int


@dataclass(frozen=True, slots=True)
class ColdSpace:
    """Answers no command. The store's files and the free space are so many bytes together."""

    size_bytes: int


@dataclass(frozen=True, slots=True)
class ColdPartDone:
    """The answer to a `ColdPartCommand` in which the disk has not failed. Its channel may have:
    in the middle (not ``is_complete``), or at the start (not even ``was_opened``)."""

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
    """A command failed. With the token UNASKED, the store's directory or ledger was found missing
    while no command was running."""

    token: int
    failure: Failure
    took_s: float


@dataclass(frozen=True, slots=True)
class ColdDied:
    """The process has exited; all commands in flight are lost. The next ColdOpen or ColdProbe
    restarts it."""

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
