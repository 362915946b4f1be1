"""Queues reads and writes for the process that does the disk I/O, and notices when the disk hangs.

The disk is *silent* while it shows no activity. A request's *patience* is the silence that it
tolerates before it times out.

    block requested --the window has room--> in flight --answered--> finished
          '--the disk is silent for too long, or the tier is out--> given up

Reads requested within one turn of the shard are batched. Work waits for as long as the disk shows
signs of life, and lateness alone never counts against the tier (`failover/disk_activity.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from math import inf

from tiercluster.node.common.blocks import Buffer
from tiercluster.node.common.cold_messages import (
    MAX_DISK_SILENCE_S,
    NO_REQUEST_ID,
    ColdActivity,
    ColdAnswer,
    ColdBlocks,
    ColdClose,
    ColdCommand,
    ColdDelayed,
    ColdDied,
    ColdFailed,
    ColdMovePart,
    ColdOpening,
    ColdRead,
    ColdSpace,
    ColdSpeedTest,
    ColdStarted,
    ColdWrite,
    ColdWritten,
)
from tiercluster.node.common.effects import Outbox
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.tasks import Call
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.failover.disk_activity import MAX_SILENCE_S, DiskActivity
from tiercluster.node.failover.recovery import FailedOperation, Recovery
from tiercluster.node.failover.tier_health import TierHealth

MAX_READS_IN_FLIGHT = 8  # read messages in flight
MAX_BYTES_IN_FLIGHT = 8 * 2**20  # of all messages in flight
MAX_BATCH_ENTRIES = 64  # entries per read message
BATCH_BYTES = 2**20  # per read message; a single block may be larger
MAX_WAITING = 2**17  # blocks or entries that wait to be read
# For a command that waits for a sync, on top of the deadline of an operation.
SYNC_ALLOWANCE_S = 2.0
SERVICE_DEADLINE_S = 5.0  # opening, wiping, closing
# For a command that may take long whatever the disk does, and delays no answer.
SLOW_COMMAND_TIMEOUT_S = 3600.0
BEHIND_S = 0.03  # a disk is behind while any other command is older than this

QUEUE_FULL = Failure(FailureKind.SHED, "too many operations are waiting for the disk")
TIMED_OUT = Failure(FailureKind.TIMEOUT, "the disk has not answered in time")
_OUT_OF_SERVICE = Failure(FailureKind.SHED, "the cold tier is out of service")

ColdResult = ColdAnswer | Failure
Finish = Callable[[ColdResult, float], None]
Excerpts = Sequence[Buffer | None]  # what was read of each block; None: it is gone
Deliver = Callable[[Excerpts | Failure, float], None]


class _CommandKind(Enum):
    """What a command does. Only reads and writes count for the tier's circuit breaker."""

    READ = auto()
    WRITE = auto()
    SERVICE = auto()  # anything sent by `ColdQueue.submit`, such as a probe or a wipe


@dataclass(slots=True)
class _SentCommand:
    """A command that was sent to the cold process, and is not answered yet.

    Attributes:
        finish: None once the command is given up. It still occupies the cold process then.
        patience_s: How long the disk may be silent before the command is given up. If infinite, the
            command waits until the disk is declared hung.
        breaker_epoch: The epoch of the tier's circuit breaker when the command was sent.
        shrinks: How often the tier had been shrunk for lack of space by then.
        reads: The reads that the command was sent for, if any.
    """

    finish: Finish | None
    sent_at: float
    patience_s: float
    kind: _CommandKind
    breaker_epoch: int = 0
    shrinks: int = 0
    size_bytes: int = 0
    reads: Sequence[_QueuedRead] = ()


@dataclass(slots=True)
class _QueuedRead:
    """A caller's request for some entries; the arguments of `ColdQueue.read` explain the fields."""

    serials: Sequence[int]
    ordinals: Sequence[int]
    deliver: Deliver | None  # None once it has been called
    asked_at: float
    patience_s: float
    size_bytes: int
    metadata_only: bool

    def is_out_of_patience(self, silent_s: float, now: float) -> bool:
        """Return whether to give this read up, after the disk has been silent for so long."""
        # Silence from before the read was requested counts for at most MAX_DISK_SILENCE_S.
        # Otherwise, after a long stall, even a patient caller would get misses at once, although
        # the disk may be about to answer.
        return self.patience_s <= min(silent_s, MAX_DISK_SILENCE_S + (now - self.asked_at))

    def finish(self, read: Excerpts | Failure, now: float) -> None:
        """Pass the result to the caller, unless the caller already has one."""
        deliver, self.deliver = self.deliver, None
        if deliver is not None:
            deliver(read, now)


@dataclass(kw_only=True, eq=False, repr=False)
class ColdQueue(Job):
    """Sends commands to the cold process, matches its answers, and notices a disk that hangs.

    Attributes:
        deadline_s: A read that takes longer is late, so a replica may answer in its place.
        shed_count: Counts the operations that never reached the process.
    """

    deadline_s: float
    disk: DiskActivity
    tier_health: TierHealth
    recovery: Recovery
    outbox: Outbox

    def __post_init__(self) -> None:
        self._queued_reads: deque[_QueuedRead] = deque()
        self.waiting = 0  # blocks or entries that `flush` has yet to send
        self._in_flight: dict[int, _SentCommand] = {}  # the oldest first
        self._request_id = 0  # 0 is that of `Startup`
        self._transfers = 0  # the commands of `transfer` that are neither answered nor given up
        self.are_reads_paused = False
        self.shed_count = 0

    # --- requests ---------------------------------------------------------------------------------

    def read(
        self,
        serials: Sequence[int],
        ordinals: Sequence[int],
        deliver: Deliver,
        now: float,
        until: float,
        size_bytes: int = 0,
        metadata_only: bool = False,
        is_urgent: bool = False,
    ) -> bool:
        """Queue a read of some entries from the compressed blocks on the disk.

        Args:
            serials: For each entry, the serial number of its block in the disk's log.
            ordinals: For each entry, its position in that block.
            deliver: Called with the entries or a Failure, and the time.
            now: The monotonic time.
            until: The caller's deadline, which says how long to wait for an unresponsive disk.
            size_bytes: The total size of the blocks.
            metadata_only: Only the entries' metadata is needed.
            is_urgent: Put the read at the head of the queue.

        Returns:
            False if the queue is full. Then ``deliver`` is never called.
        """
        if self.waiting + len(serials) > MAX_WAITING:
            self.shed_count += len(serials)
            return False

        self.waiting += len(serials)
        patience_s = max(until - now, MAX_DISK_SILENCE_S)
        # Hot path: this runs for every read from the disk, and positional arguments are faster.
        queued_read = _QueuedRead(
            serials, ordinals, deliver, now, patience_s, size_bytes, metadata_only
        )
        if is_urgent:
            self._queued_reads.appendleft(queued_read)
        else:
            self._queued_reads.append(queued_read)
        return True

    def write(
        self, blocks: tuple[tuple[int, bytes], ...], capacity_bytes: int, finish: Finish, now: float
    ) -> None:
        """Write these blocks; ``finish`` gets ColdWritten or a Failure."""
        size_bytes = sum([len(data) for _, data in blocks])
        request_id = self._register_command(finish, now, inf, _CommandKind.WRITE, size_bytes)
        self.outbox.cold(ColdWrite(request_id, blocks, capacity_bytes))

    def call(
        self, command: Callable[[int], ColdCommand], patience_s: float = SERVICE_DEADLINE_S
    ) -> Call:
        """Return `submit` as a call that a `Task` can wait for. Its result is a `ColdResult`."""

        def start(finish: Finish, now: float) -> None:
            self.submit(command, finish, now, patience_s)

        return start

    def submit(
        self,
        command: Callable[[int], ColdCommand],
        finish: Finish,
        now: float,
        patience_s: float = SERVICE_DEADLINE_S,
    ) -> int:
        """Send a command whose result the breaker does not count, such as a probe or a wipe.

        Args:
            command: Builds the command from its request id.
            finish: Called with the answer or a Failure, and the time.
            now: The monotonic time.
            patience_s: How long a silence of the disk to wait through. With infinity the command
                is never given up, but the disk counts as hung if the command takes too long.

        Returns:
            The command's request id.
        """
        request_id = self._register_command(finish, now, patience_s, _CommandKind.SERVICE)
        self.outbox.cold(command(request_id))
        return request_id

    def transfer(
        self, order: ColdMovePart | ColdSpeedTest, finish: Finish, now: float, patience_s: float
    ) -> int:
        """Like `submit`, for a transfer or a speed test, which may take long and need no ticks."""

        def on_finished(outcome: ColdResult, now: float) -> None:
            self._transfers -= 1
            finish(outcome, now)

        self._transfers += 1

        def build_command(request_id: int) -> ColdCommand:
            return replace(order, request_id=request_id)

        return self.submit(build_command, on_finished, now, patience_s)

    def close_store(self, now: float) -> None:
        """Close the store without waiting for it. If that fails, the next probe finds out."""
        self.submit(ColdClose, lambda outcome, at: None, now)

    def _register_command(
        self, finish: Finish, now: float, patience_s: float, kind: _CommandKind, size_bytes: int = 0
    ) -> int:
        """Remember a command that is about to be sent to the disk, and return its request id.

        ``finish`` is called with the answer, or with a timeout once the disk has shown no activity
        for ``patience_s``.
        """
        if not self._in_flight:
            self.disk.note_first_command(now)

        self._request_id += 1
        self._in_flight[self._request_id] = _SentCommand(
            finish=finish,
            sent_at=now,
            patience_s=patience_s,
            kind=kind,
            # How often the tier has changed its health, and has been shrunk. These two counters
            # show whether a late answer is about an earlier state of the tier.
            breaker_epoch=self.tier_health.tiers[COLD].breaker.epoch,
            shrinks=self.recovery.begun(COLD),
            size_bytes=size_bytes,
        )
        return self._request_id

    @property
    def _reads_in_flight(self) -> int:
        read_kind = _CommandKind.READ
        return len([sent for sent in self._in_flight.values() if sent.kind is read_kind])

    @property
    def _bytes_in_flight(self) -> int:
        return sum([sent.size_bytes for sent in self._in_flight.values()])

    @property
    def is_empty(self) -> bool:
        return not (self._in_flight or self._queued_reads)

    @property
    def is_busy(self) -> bool:
        return len(self._in_flight) + len(self._queued_reads) != self._transfers

    def counters(self) -> Counters:
        return (("cold_operations_shed", self.shed_count),)

    def pause_reads(self, *, is_paused: bool) -> None:
        """Stop or resume sending the queued reads, whose results would pile up in memory."""
        self.are_reads_paused = is_paused

    def flush(self, now: float) -> None:
        """Send queued reads to the cold process in batches, up to the limit on reads in flight."""
        while self._queued_reads and not self.are_reads_paused:
            reads_in_flight = self._reads_in_flight
            if reads_in_flight >= MAX_READS_IN_FLIGHT:
                return
            if reads_in_flight and self._bytes_in_flight >= MAX_BYTES_IN_FLIGHT:
                return

            # Send the first queued read, together with as many of the next as fit in one message.
            queue = self._queued_reads
            first_read = queue.popleft()
            batch = [first_read]
            serials = [*first_read.serials]
            ordinals = [*first_read.ordinals]
            size_bytes = first_read.size_bytes

            while queue and size_bytes < BATCH_BYTES:
                next_read = queue[0]
                is_same_kind = next_read.metadata_only == first_read.metadata_only
                if not is_same_kind or len(serials) + len(next_read.serials) > MAX_BATCH_ENTRIES:
                    break
                batch.append(queue.popleft())
                serials += next_read.serials
                ordinals += next_read.ordinals
                size_bytes += next_read.size_bytes

            self.waiting -= len(serials)
            request_id = self._register_command(
                finish=partial(_deliver_batch, batch),
                now=now,
                patience_s=inf,  # each read in the batch has its own timeout
                kind=_CommandKind.READ,
                size_bytes=size_bytes,
            )
            self._in_flight[request_id].reads = batch
            self.outbox.cold(
                ColdRead(request_id, tuple(serials), tuple(ordinals), first_read.metadata_only)
            )

    # --- how the disk is doing --------------------------------------------------------------------

    def silent_s(self, now: float) -> float:
        """Return for how long commands have waited for a disk that does not work on them."""
        if not self._in_flight:
            return 0.0
        send_times = (
            sent.sent_at
            for sent in self._in_flight.values()
            if sent.kind is not _CommandKind.SERVICE
        )
        oldest_age_s = now - next(send_times, now)
        return max(now - self.disk.heard_at, self.disk.stuck_s(oldest_age_s, now))

    def is_silent(self, now: float) -> bool:
        """Return whether callers should go around the disk instead of waiting for it."""
        return self.silent_s(now) >= MAX_DISK_SILENCE_S

    def is_stuck(self, now: float) -> bool:
        """Like `is_silent`, but also true if only a commit of the ledger is stuck."""
        return self.is_silent(now) or self.disk.stuck_s(self._oldest_untimed_age_s(now), now) > 0

    def _oldest_untimed_age_s(self, now: float) -> float:
        """Return the age of the oldest command that has no timeout of its own, or 0 if none."""
        for sent in self._in_flight.values():
            if sent.patience_s == inf:
                return now - sent.sent_at
        return 0.0

    def _should_reads_wait(self, now: float) -> bool:
        """Return whether reads should keep waiting. A disk with last copies gets more time."""
        silent_s = self.silent_s(now)
        return silent_s < MAX_DISK_SILENCE_S or (
            silent_s < MAX_SILENCE_S and self.disk.has_last_copies
        )

    def is_behind(self, now: float) -> bool:
        """Return whether commands wait for the disk, and their callers should, too."""
        commands = (
            sent for sent in self._in_flight.values() if sent.patience_s != SLOW_COMMAND_TIMEOUT_S
        )
        is_waiting = bool(self._queued_reads) or any(
            now >= sent.sent_at + BEHIND_S for sent in commands
        )
        return is_waiting and self._should_reads_wait(now)

    def is_late(self, now: float) -> bool:
        """Return whether a new read would wait behind work that is overdue."""
        start_times = [
            sent.sent_at
            for sent in self._in_flight.values()
            if sent.kind is not _CommandKind.SERVICE
        ]
        if self._queued_reads:
            start_times.append(self._queued_reads[0].asked_at)
        return now >= min(start_times, default=now) + self.deadline_s or self.is_silent(now)

    # --- answers ----------------------------------------------------------------------------------

    def receive(self, answer: ColdAnswer, now: float) -> None:
        """Handle a message from the disk process. An answer to an abandoned command is ignored."""
        match answer:
            case ColdDied(reason):
                failure = Failure(FailureKind.DEAD, reason)
                self.tier_health.trip(COLD, failure, now)
                for request_id in list(self._in_flight):
                    self._fail_command(request_id, failure, now)
            case ColdFailed(request_id, failure) if request_id == NO_REQUEST_ID:
                # The failure belongs to no command, so take the whole tier out of service.
                self.tier_health.trip(COLD, failure, now)
            case ColdFailed(request_id, failure):
                self._fail_command(request_id, failure, now)
            case ColdActivity():
                self.disk.note_report(answer, now)
            case ColdStarted() | ColdOpening() | ColdSpace() | ColdDelayed():
                pass  # these do not answer a command
            case _:  # a command has succeeded
                sent = self._in_flight.pop(answer.request_id, None)
                if sent is not None and sent.finish is not None:
                    self._record_result(sent, answer, now)
                    sent.finish(answer, now)

    def _record_result(self, sent: _SentCommand, answer: ColdAnswer, now: float) -> None:
        """Count the disk's answer to a read or write as a success or a failure of the cold tier.

        Other commands, such as probes, are not counted.
        """
        if not isinstance(answer, ColdBlocks | ColdWritten) or sent.kind is _CommandKind.SERVICE:
            return

        is_write = sent.kind is _CommandKind.WRITE
        if isinstance(answer, ColdBlocks) and answer.damaged is not None:  # the data was corrupt
            operation = FailedOperation(is_write, sent.breaker_epoch, sent.shrinks)
            self.recovery.failed(COLD, answer.damaged, now, operation)
            return

        self.tier_health.succeeded(COLD, now, sent.breaker_epoch, is_write=is_write)
        self.recovery.succeeded(COLD, is_write, now)

    def _fail_command(self, request_id: int, failure: Failure, now: float) -> None:
        """Fail a command in flight: report the failure to recovery, and then to its sender."""
        sent = self._in_flight.pop(request_id, None)
        if sent is None or sent.finish is None:
            return

        if sent.kind is not _CommandKind.SERVICE:
            is_write = sent.kind is _CommandKind.WRITE
            operation = FailedOperation(is_write, sent.breaker_epoch, sent.shrinks)
            self.recovery.failed(COLD, failure, now, operation)
        sent.finish(failure, now)

    def not_sent(self, command: ColdCommand, now: float) -> None:
        """Fail a command that could not be sent because the cold process's queue was full."""
        self.shed_count += 1
        request_id = getattr(command, "request_id", None)
        if request_id is not None:
            self._fail_command(request_id, QUEUE_FULL, now)

    # --- time -------------------------------------------------------------------------------------

    def extend_timeouts(self, seconds: float) -> None:
        """Discount a stall of the shard, which is not the disk's fault."""
        self.disk.extend_timeouts(seconds)
        for sent in self._in_flight.values():
            sent.sent_at += seconds

    def tick(self, now: float) -> None:
        """Take a hung disk out of service, and time out the commands that have waited too long."""
        tier = self.tier_health.tiers[COLD]
        if tier.is_readable:
            silent_s = now - self.disk.heard_at if self._in_flight else 0.0
            failure = self.disk.detect_hang(silent_s, self._oldest_untimed_age_s(now))
            if failure:
                self.tier_health.trip(COLD, failure, now)
                for request_id in list(self._in_flight):
                    self._fail_command(request_id, failure, now)

        is_out_of_service = not tier.is_readable
        if is_out_of_service:
            self.disk.forget()  # its recorded activity no longer matters

        # If all tiers have failed, fail the reads and writes at once, but not the other commands.
        if self.tier_health.is_emergency:
            request_ids = [
                request_id
                for request_id, sent in self._in_flight.items()
                if sent.kind is not _CommandKind.SERVICE
            ]
            for request_id in request_ids:
                self._fail_command(request_id, _OUT_OF_SERVICE, now)

        # Time out the commands that were sent to the disk and have waited too long.
        for request_id, sent in list(self._in_flight.items()):
            if not self._has_timed_out(sent, now, is_out_of_service):
                continue

            # A command that has timed out usually stays in `_in_flight`, because a disk that hangs
            # is recognized by the age of its unanswered commands.
            has_exceeded_max_wait = now - sent.sent_at >= self.disk.longest_s
            if is_out_of_service or has_exceeded_max_wait:
                self._in_flight.pop(request_id, None)

            # Call the command's callback only once, so that a late answer is ignored.
            finish, sent.finish = sent.finish, None
            if finish is not None:
                finish(TIMED_OUT, now)

        if is_out_of_service or not self._should_reads_wait(now):
            self._give_up_reads(self.silent_s(now), now, is_out_of_service)
        self.flush(now)  # send the reads that are still queued

    def _has_timed_out(self, sent: _SentCommand, now: float, is_out_of_service: bool) -> bool:
        """Return whether to stop waiting for the disk's answer to a command.

        A slow disk may still be working. So a command times out only if the disk has shown no
        activity for the command's ``patience_s``, or if the command has exceeded the maximum wait.
        """
        patience_s = sent.patience_s
        # Nothing waits indefinitely for a disk that is out of service.
        if is_out_of_service and patience_s == inf:
            patience_s = SYNC_ALLOWANCE_S

        age_s = now - sent.sent_at
        if age_s < patience_s:
            return False

        has_disk_been_silent = now >= self.disk.heard_at + patience_s
        has_exceeded_max_wait = age_s >= self.disk.longest_s
        return has_disk_been_silent or has_exceeded_max_wait

    def _give_up_reads(self, silent_s: float, now: float, is_out_of_service: bool) -> None:
        """Fail the reads whose callers will not wait any longer for the disk.

        The disk has shown no activity for ``silent_s``. If it is out of service, all reads that are
        still queued fail.
        """
        sent_reads = [read for command in self._in_flight.values() for read in command.reads]

        # Rebuild the queue before any callback runs, because a callback may add new reads.
        queued_reads = self._queued_reads
        self._queued_reads = deque()
        abandoned_reads: list[_QueuedRead] = []
        for read in queued_reads:
            if is_out_of_service or read.is_out_of_patience(silent_s, now):
                abandoned_reads.append(read)
            else:
                self._queued_reads.append(read)

        failure = _OUT_OF_SERVICE if is_out_of_service else TIMED_OUT
        for read in abandoned_reads:
            self.waiting -= len(read.serials)
            self.shed_count += len(read.serials)
            read.finish(failure, now)

        for read in sent_reads:
            if read.is_out_of_patience(silent_s, now):
                read.finish(TIMED_OUT, now)


def _deliver_batch(batch: list[_QueuedRead], answer: ColdResult, now: float) -> None:
    """Give each read of a batch its own slice of the disk's answer, or the failure."""
    if isinstance(answer, Failure):
        for read in batch:
            read.finish(answer, now)
        return

    assert isinstance(answer, ColdBlocks)
    start = 0
    for read in batch:
        end = start + len(read.serials)
        read.finish(answer.blocks[start:end], now)
        start = end
