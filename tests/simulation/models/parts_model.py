"""The cold process's work on the files of parts, as in `node/cold/parts.py`.

One thread creates, unlinks and lists, in order. Each sync has its own, and so has each transfer,
which moves one piece at a time: any fault can come between two pieces. A file that is unlinked
stays usable while open.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING

import cbor2

from tiercluster.cluster.large.channels import NotOpened, Timeouts
from tiercluster.cluster.large.tickets import MAGIC, IdleChannels, read_ticket
from tiercluster.node.cold.parts import WATCHDOG_INTERVAL_S
from tiercluster.node.common.cold_messages import (
    MAX_DISK_SILENCE_S,
    ColdAnswer,
    ColdCheckParts,
    ColdCutChannels,
    ColdFailed,
    ColdListParts,
    ColdMovePart,
    ColdPartCommand,
    ColdPartDone,
    ColdRemoveParts,
    ColdSyncParts,
)
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.operations.part_files import file_bytes
from tiercluster.operations.parts import Part, bytes_of, pieces, read_part

from .channel_model import End, Thread, connect, run_thread
from .network import Host, Network
from .timing_model import PIECE_SCALE

if TYPE_CHECKING:
    from .cold_model import ColdModel

IDLE_S = 2.0  # a fifth of the product's
FULL_S = 0.5  # after a write has found no space, in which evictions count as its consequence
SYNC_S = 0.2  # the most that a sync takes
PIECE_S = 0.004  # the most that a piece takes longer than a block


@dataclass(slots=True)
class File:
    """The file of one part.

    Attributes:
        pieces: The pieces that were written, by position.
        is_torn: Whether a power cut has damaged the file.
    """

    part: Part
    pieces: dict[int, bytes] = field(default_factory=dict)
    is_synced: bool = False
    is_torn: bool = False

    @property
    def is_whole(self) -> bool:
        return sum(map(len, self.pieces.values())) == self.part.size_bytes and not self.is_torn


class _DiskError(Exception):
    pass


class PartsModel:
    """Carries out the cold process's commands about parts.

    Attributes:
        sockets: The connections that the shard has passed on, by the request id of their command.
    """

    def __init__(
        self, cold: ColdModel, network: Network, host: Host, tell: Callable[[ColdAnswer], None]
    ) -> None:
        self._cold = cold
        self._disk = cold.disk
        self._tell = tell
        self._network = network
        self._loop = network.loop
        self._host = host
        self._in_order: deque[ColdMovePart | ColdRemoveParts | ColdListParts] = deque()
        self._threads: dict[int, Thread[None]] = {}  # by the request id of their first command
        self._created: dict[int, bytes | Failure] = {}  # by the request id of the transfer
        self.sockets: dict[int, End] = {}
        self._idle = IdleChannels(End.close)

    @property
    def is_idle(self) -> bool:
        return not self._threads

    def carry_out(self, command: ColdPartCommand, failure: Failure | None) -> None:
        assert not isinstance(command, ColdCutChannels), "no world has credentials"
        if failure is not None:
            self._answer(command, failure)
            self._hang_up(command.request_id)
        elif isinstance(command, ColdMovePart):
            if command.creates:
                self._queue_in_order(-command.request_id, command)
            self._start(command.request_id, self._transfer(command))
        elif isinstance(command, ColdCheckParts):
            names = [read_part(packed).name for packed in cbor2.loads(command.parts)]
            missing = bytes([name not in self._disk.files for name in names])
            self._answer(command, self._cold.failure(writes=False) or missing)
        elif isinstance(command, ColdSyncParts):
            self._start(command.request_id, self._sync(command))
        else:
            self._queue_in_order(command.request_id, command)

    def _queue_in_order(
        self, thread: int, command: ColdMovePart | ColdRemoveParts | ColdListParts
    ) -> None:
        self._in_order.append(command)
        if len(self._in_order) == 1:
            self._start(thread, self._change_directory())

    def interrupt(self) -> None:
        """Break the channels of the transfers under way, and the idle ones."""
        self._idle.expire(inf)
        for request_id in self._threads:
            self._hang_up(request_id)

    def die(self) -> None:
        self._idle.expire(inf)
        for request_id in list(self.sockets):
            self._hang_up(request_id)
        while self._threads:
            self._threads.popitem()[1].close()
        self._in_order.clear()

    def _start(self, request_id: int, work: Thread[None]) -> None:
        def thread() -> Thread[None]:
            yield from work
            del self._threads[request_id]
            self._cold.resume()

        self._threads[request_id] = started = thread()
        self._loop.after(0.0, run_thread, self._loop, started, lambda: self._host.is_running)

    def _hang_up(self, request_id: int) -> None:
        if end := self.sockets.pop(request_id, None):
            end.close()

    def _answer(self, command: ColdPartCommand, outcome: bytes | Failure) -> None:
        if isinstance(outcome, Failure):
            self._note(f"fails a {type(command).__name__}: {outcome.kind}")
            self._tell(ColdFailed(command.request_id, outcome, 0.0))
        else:
            self._tell(ColdPartDone(command.request_id, outcome))

    def _note(self, what: str) -> None:
        self._loop.note(self._host.name, what)

    # --- the directory --------------------------------------------------------------------------

    def _change_directory(self) -> Thread[None]:
        while self._in_order:
            yield from self._cold.operation()
            command = self._in_order.popleft()
            failure = self._cold.failure(writes=isinstance(command, ColdMovePart))
            outcome = failure or self._change(command)
            if isinstance(command, ColdMovePart):
                self._created[command.request_id] = outcome
            else:
                self._answer(command, outcome)

    def _change(self, command: ColdMovePart | ColdRemoveParts | ColdListParts) -> bytes | Failure:
        files = self._disk.files
        match command:
            case ColdMovePart():
                part = read_part(command.part)
                files.pop(part.name, None)
                if failure := self._cold.no_room(self._disk.used_bytes + file_bytes(part)):
                    return failure
                self._note(f"creates {part.name}")
                files[part.name] = File(part)
            case ColdRemoveParts():
                has_just_refused = self._loop.now < self._disk.full_at + FULL_S
                is_full = has_just_refused or self._disk.room_bytes < inf
                for name in command.names.split():
                    self._note(f"unlinks {name}")
                    if files.pop(name, None) and is_full:
                        self._disk.unlinked_when_full.add(name)
            case ColdListParts():
                return " ".join(files).encode()
        return b""

    def _sync(self, command: ColdSyncParts) -> Thread[None]:
        files = [*filter(None, map(self._disk.files.get, command.names.split()))]
        yield from self._cold.operation(more_s=self._loop.uniform(0.0, SYNC_S), syncs=True)
        failure = self._cold.failure(writes=False)
        for file in files:
            file.is_synced |= file.is_whole and not failure
        self._answer(command, failure or b"")

    # --- transfers ------------------------------------------------------------------------------

    def _transfer(self, order: ColdMovePart) -> Thread[None]:
        try:
            try:
                end = (yield from self._open_channel(order)) if order.ticket else None
            except OSError:
                yield from self._await_file(order)
                raise
            yield from self._await_file(order)
            data = yield from self._move(order, end)
            if end and (order.to or order.is_write):
                end.send(MAGIC) if order.is_write else (yield from end.receive(IDLE_S))
            self._answer(order, b"" if end or order.is_write else order.head + data + order.tail)
            if kept := self.sockets.pop(order.request_id, None):
                self._idle.add(read_ticket(order.ticket).secret, kept, self._loop.now)
        except _DiskError as error:
            self._answer(order, error.args[0])
        except OSError as error:
            self._note(f"loses the channel for {read_part(order.part).name}: {error!r}")
            was_opened = not isinstance(error, NotOpened)
            self._tell(
                ColdPartDone(order.request_id, b"", is_complete=False, was_opened=was_opened)
            )
        self._hang_up(order.request_id)

    def _await_file(self, order: ColdMovePart) -> Thread[None]:
        while order.creates and order.request_id not in self._created:
            yield from self._with_notices(order, iter([PIECE_S]))
        if failure := self._created.pop(order.request_id, None):
            raise _DiskError(failure)

    def _open_channel(self, order: ColdMovePart) -> Thread[End]:
        ticket = read_ticket(order.ticket)
        if idle := self._idle.take(order.channel, self._loop.now):
            self.sockets[order.request_id] = idle
        elif order.channel:
            raise NotOpened
        if order.to:
            opening = connect(self._network, self._host, order.to, ticket, Timeouts(IDLE_S), idle)
            return self.sockets.setdefault(order.request_id, (yield from opening))
        end = self.sockets.get(order.request_id)
        if end is None or (yield from end.receive(IDLE_S)) != ticket.secret:
            raise ConnectionAbortedError
        end.send(MAGIC)
        return end

    def _move(self, order: ColdMovePart, end: End | None) -> Thread[bytes]:
        """Read or write a range of a part, and return the bytes that were read."""
        name = read_part(order.part).name
        data = order.data
        if (file := self._disk.files.get(name)) is None:
            raise _DiskError(Failure(FailureKind.CORRUPT, f"there is no {name}"))
        for start in pieces(order.start, order.end):
            size_bytes = min(bytes_of(1), order.end - start)
            while end and order.is_write and len(data) < size_bytes:
                data += yield from end.receive(IDLE_S)
            yield from self._at_disk(order, size_bytes)
            if order.is_write:
                file.pieces[start] = data[:size_bytes]
                data = data[size_bytes:]
                continue
            if file.is_torn:
                raise _DiskError(Failure(FailureKind.CORRUPT, f"{name} is torn"))
            assert start in file.pieces, f"{name} is read at {start}, where nobody has written"
            data += file.pieces[start]
            if end:
                end.send(file.pieces[start])
        if order.is_write and file.is_whole:
            self._note(f"has all of {name}")
        return data

    def _at_disk(self, order: ColdMovePart, size_bytes: int) -> Thread[None]:
        self._disk.moves_piece()
        more_s = self._loop.uniform(0.0, PIECE_S)
        operation = self._cold.operation(size_bytes, more_s, scale=PIECE_SCALE)
        yield from self._with_notices(order, operation)
        if failure := self._cold.failure(writes=order.is_write, reads=not order.is_write):
            raise _DiskError(failure)

    def _with_notices(self, order: ColdMovePart, waits: Iterator[float]) -> Thread[None]:
        """Wait for the disk, and send notices on the transfer's channel as the watchdog does."""
        loop = self._loop
        for wait_s in waits:
            until = loop.now + wait_s
            while (left_s := until - loop.now) > 1e-9:
                yield min(left_s, WATCHDOG_INTERVAL_S)
                end = self.sockets.get(order.request_id)
                is_working = loop.now < self._cold.reported_at + MAX_DISK_SILENCE_S
                may_wait = loop.now < self._disk.free_at or (order.is_patient and is_working)
                if end and may_wait and not order.to:
                    end.notify()
