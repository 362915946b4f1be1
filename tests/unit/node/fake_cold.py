"""The cold process on a dict."""

from __future__ import annotations

import math
import sqlite3
import weakref
from dataclasses import dataclass, field, replace

import cbor2

from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.cold.ledger import LedgerTables
from tiercluster.node.common.blocks import MAX_ENTRIES, Packer, record_at
from tiercluster.node.common.cold_messages import (
    ColdAnswer,
    ColdBlocks,
    ColdCheckParts,
    ColdClose,
    ColdCommand,
    ColdCommit,
    ColdDied,
    ColdDone,
    ColdFailed,
    ColdFault,
    ColdKill,
    ColdLedgerDone,
    ColdListParts,
    ColdLoad,
    ColdMovePart,
    ColdOpen,
    ColdOpened,
    ColdPartCommand,
    ColdPartDone,
    ColdProbe,
    ColdRead,
    ColdRemoveParts,
    ColdStop,
    ColdTrim,
    ColdWrite,
    ColdWritten,
)
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.shard.engine import ShardEngine
from tiercluster.node.store.entries.entry_store import Found, NeedsFetch
from tiercluster.node.store.ledger.batches import Commit
from tiercluster.operations.parts import read_part

ROT = b"this piece does not match its checksum"


@dataclass
class FakeCold:
    """The cold process's contract on a dict. ``failing`` makes each operation fail; a full or
    read-only disk can still be read unless ``unreadable``, and damage shows on reading. ``silent``
    carries operations out but does not answer, which is the worst case. ``files``: the bytes of
    each part, by its name. No channel can be opened. The ledger is the real one, in memory."""

    blocks: dict[int, bytes] = field(default_factory=dict)
    files: dict[str, bytearray] = field(default_factory=dict)
    failing: FailureKind | None = None
    room_bytes: float = math.inf  # that other files leave
    silent: bool = False
    unreadable: bool = False
    closed: bool = False
    marker: tuple[str, int] | None = None
    index: bytes = b""
    log: list[ColdCommand] = field(default_factory=list)
    database: sqlite3.Connection | None = None
    ledger: LedgerTables | None = None

    def do(self, command: ColdCommand) -> ColdAnswer | None:
        self.log.append(command)
        if isinstance(command, ColdKill):
            self.closed = True
            return ColdDied("killed")
        answer = self._do(command)
        return None if self.silent else answer

    def _failure(self, command: ColdCommand) -> Failure | None:
        is_read = isinstance(command, ColdRead | ColdListParts | ColdCheckParts | ColdLoad) or (
            isinstance(command, ColdMovePart) and not command.is_write
        )
        opens = isinstance(command, ColdOpen | ColdProbe) and not is_routine(command)
        if self.closed and not opens:
            return Failure(FailureKind.GONE)
        takes_room = isinstance(command, ColdProbe) or getattr(command, "blocks", ())
        if takes_room and self.size_bytes + self.file_bytes >= self.room_bytes:
            return Failure(FailureKind.NO_SPACE)
        if self.failing is FailureKind.NO_SPACE and isinstance(command, ColdRemoveParts):
            return None
        if self.failing in (FailureKind.NO_SPACE, FailureKind.READ_ONLY):
            return Failure(self.failing) if not is_read or self.unreadable else None
        if self.failing is FailureKind.CORRUPT:
            return Failure(self.failing) if isinstance(command, ColdProbe) else None
        return Failure(self.failing) if self.failing else None

    def _do(self, command: ColdCommand) -> ColdAnswer | None:
        if isinstance(command, ColdFault | ColdStop):
            return None
        failure = self._failure(command)
        if failure is not None:
            return ColdFailed(command.request_id, failure, 0.001)
        if isinstance(command, ColdPartCommand):
            outcome = self._do_part(command)
            is_failure = isinstance(outcome, FailureKind)
            return ColdFailed(command.request_id, Failure(outcome), 0.0) if is_failure else outcome
        match command:
            case ColdWrite(request_id, blocks, capacity):
                self.blocks.update(blocks)
                return self._do_trim(request_id, capacity)
            case ColdTrim(request_id, capacity):
                return self._do(ColdWrite(request_id, (), capacity))
            case ColdRead(request_id, numbers, ordinals, heads):
                if self.failing is FailureKind.CORRUPT and numbers:
                    damaged = Failure(FailureKind.CORRUPT)
                    return ColdBlocks(request_id, (None,) * len(numbers), 0.001, damaged)
                parts = Packer().cut(
                    [self.block(block_number, heads) for block_number in numbers], ordinals, heads
                )
                return ColdBlocks(request_id, parts, 0.001)
            case ColdProbe(request_id, _, commits):
                if self.closed and self.ledger and self.ledger.last_commit not in range(*commits):
                    self.ledger = None
                self.closed = False
                return ColdDone(request_id, 0.001, not self.blocks, self.ledger is not None)
            case ColdCommit(request_id, data, values):
                if (commit := Commit.decode(data, [*map(memoryview, values)])).is_new:
                    self._create_ledger()
                return ColdLedgerDone(request_id, cbor2.dumps(self.ledger.commit(commit)))
            case ColdLoad(request_id, slots):
                return ColdLedgerDone(request_id, cbor2.dumps(self.ledger.load(cbor2.loads(slots))))
            case ColdOpen(request_id, wipe):
                if wipe:
                    self.blocks.clear()
                    self.files.clear()
                    self.ledger = None
                self.closed = False
                return ColdOpened(request_id, None, b"", self.oldest, self.size_bytes)
            case ColdClose(request_id, marker, index):
                self.closed, self.marker, self.index = True, marker, index
                if marker and self.size_bytes + len(index) > self.room_bytes > len(index):
                    return self._do_trim(request_id, self.room_bytes - len(index))
                return ColdDone(request_id, 0.001)
        return None

    def _create_ledger(self) -> None:
        self.database = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        weakref.finalize(self, self.database.close)
        self.database.execute("PRAGMA page_size = 512")
        self.ledger = LedgerTables(self.database)
        self.ledger.create()

    def block(self, number: int, heads: bool = False) -> bytes | None:
        if self.ledger and number < 0:
            return self.ledger.block(-number, heads)
        return self.blocks.get(number)

    def _do_part(self, command: ColdPartCommand) -> ColdPartDone | FailureKind:
        match command:
            case ColdMovePart():
                return self._move(command)
            case ColdRemoveParts():
                for name in command.names.split():
                    self.files.pop(name, None)
            case ColdCheckParts():
                parts = map(read_part, cbor2.loads(command.parts))
                missing = [len(self.files.get(part.name, b"")) < part.size_bytes for part in parts]
                return ColdPartDone(command.request_id, bytes(missing))
            case ColdListParts():
                return ColdPartDone(command.request_id, " ".join(self.files).encode())
        return ColdPartDone(command.request_id)

    def _move(self, order: ColdMovePart) -> ColdPartDone | FailureKind:
        if order.creates:
            part = read_part(order.part)
            self.files.pop(part.name, None)
            if self.size_bytes + self.file_bytes + part.size_bytes > self.room_bytes:
                return FailureKind.NO_SPACE
            self.files[part.name] = bytearray(part.size_bytes)
        if order.ticket:
            return ColdPartDone(order.request_id, is_complete=False, was_opened=False)
        if (file := self.files.get(read_part(order.part).name)) is None:
            return FailureKind.GONE if order.is_write else FailureKind.CORRUPT
        if order.is_write:
            memoryview(file)[order.start : order.end] = order.data
            return ColdPartDone(order.request_id)
        if self.failing is FailureKind.CORRUPT or file.startswith(ROT, order.start):
            return FailureKind.CORRUPT
        return ColdPartDone(
            order.request_id, order.head + file[order.start : order.end] + order.tail
        )

    def _do_trim(self, request_id: int, capacity: float) -> ColdWritten:
        while self.size_bytes > capacity:
            del self.blocks[min(self.blocks)]
        return ColdWritten(request_id, self.oldest, self.size_bytes, 0.001)

    @property
    def oldest(self) -> int:
        return min(self.blocks, default=0)

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self.blocks.values()))

    @property
    def file_bytes(self) -> int:
        return sum(map(len, self.files.values()))

    def opened(self) -> ColdOpened:
        """The state that the next process receives."""
        self.closed = False
        return ColdOpened(0, self.marker, self.index, self.oldest, self.size_bytes)

    def restart(self, process: str) -> ColdOpened:
        """`opened` with the ledger. A marker is good for one start, and blocks need one."""
        if self.marker is None:
            self.blocks.clear()
        opened, self.marker, self.index = self.opened(), None, b""
        found = self.ledger and self.ledger.open(process, lambda part: True)
        return replace(opened, ledger=cbor2.dumps(found)) if found else opened


def is_routine(command: ColdCommand) -> bool:
    return isinstance(command, ColdProbe) and command.is_routine


def value_in(shard: ShardEngine, cold: FakeCold, name: bytes, now: float) -> bytes | None:
    """This shard's value of the key, in memory or on disk."""
    store, slot = shard.store, slot_of(name)
    sight = store.find(name, slot, now, {})
    if isinstance(sight, NeedsFetch):
        serial, ordinal = store.locate(sight.address)[1], sight.address % MAX_ENTRIES
        plain = store.packed.packer.unpack(cold.block(serial) or b"")
        record = record_at(plain, ordinal) if isinstance(plain, bytes) else None
        sight = store.find(name, slot, now, {sight.address: record})
    return sight.value if isinstance(sight, Found) else None
