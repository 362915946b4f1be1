"""The shard's queue of requests to the cold process, with deadlines and limits.

    block requested --the window has room--> in flight --answered, or too late--> finished
                    \\--waited too long, or the tier is out--> shed (never counts against the tier)

Reads requested within one turn of the shard are batched. A message's deadline runs from when it is
sent. The window keeps that close to when the process starts on it, so a long queue does not look
like a slow disk.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from tiercluster.node.common.blocks import Buffer
from tiercluster.node.common.cold_messages import (
    UNASKED,
    ColdAnswer,
    ColdBlocks,
    ColdClose,
    ColdCommand,
    ColdDied,
    ColdFailed,
    ColdOpening,
    ColdRead,
    ColdSpace,
    ColdStarted,
    ColdWrite,
    ColdWritten,
)
from tiercluster.node.common.effects import Outbox
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.latency import LatencyMeter, Pace
from tiercluster.node.failover.recovery import FailedOperation, Recovery
from tiercluster.node.failover.tier_health import TierHealth
from tiercluster.node.store.tiers.entry import COLD, NEVER

WINDOW = 8  # read messages in flight
WINDOW_BYTES = 8 * 2**20  # of all messages in flight
BATCH = 64  # entries per read message
BATCH_BYTES = 2**20  # per read message; a single block may be larger
SLOWEST_BYTES_PER_S = 16 * 2**20  # a deadline grows by this for more than BATCH_BYTES in flight
MAX_WAITING = 2**17  # blocks or entries that wait to be read
TIMEOUT_S = 2.0  # how long a reader without a deadline waits for room in the window
SHED_EACH_S = 0.05  # between checks for overdue reads
SYNC_S = 2.0  # for a command that waits for a sync, on top of the deadline of an operation
SERVICE_DEADLINE_S = 5.0  # opening, wiping, closing

SHED = Failure(FailureKind.SHED, "too much cold work is waiting")
_OUT = Failure(FailureKind.SHED, "the cold tier is out of service")
_LATE = Failure(FailureKind.TIMEOUT, "the cold store missed the deadline of an operation")

ColdResult = ColdAnswer | Failure
Finish = Callable[[ColdResult, float], None]
Excerpts = Sequence[Buffer | None]  # what was read of each block; None: it is gone
Deliver = Callable[[Excerpts | Failure, float], None]

_READS, _WRITES, _SERVICE = range(3)


@dataclass(slots=True)
class _Sent:
    """A command that was sent to the disk process, and is not answered yet.

    Attributes:
        breaker_epoch: The epoch of the tier's circuit breaker when the command was sent.
        shrinks: How often the tier had been shrunk for lack of space by then.
    """

    finish: Finish
    due: float
    kind: int
    breaker_epoch: int = 0
    shrinks: int = 0
    size_bytes: int = 0


@dataclass(slots=True)
class _Wanted:
    numbers: Sequence[int]
    ordinals: Sequence[int]
    deliver: Deliver
    until: float
    size_bytes: int
    heads: bool


class ColdQueue:
    """Sends commands to the cold process, matches its answers, and enforces their deadlines.

    Attributes:
        sheds: Counts the operations that never reached the process.
    """

    def __init__(
        self,
        deadline_s: float,
        tier_health: TierHealth,
        recovery: Recovery,
        outbox: Outbox,
        pace_window_s: float = 4.0,
    ) -> None:
        self._deadline_s = deadline_s
        self._tier_health = tier_health
        self._recovery = recovery
        self._outbox = outbox
        self._wanted: deque[_Wanted] = deque()
        self.waiting = 0  # blocks or entries that `flush` has yet to send
        self._in_flight: dict[int, _Sent] = {}
        self._reading = 0  # the number of read commands in flight
        self._token = 0  # 0 is that of `Startup`
        self._meters = (LatencyMeter(pace_window_s), LatencyMeter(pace_window_s))
        self._shed_at = 0.0
        self.sheds = 0

    # --- requests ---------------------------------------------------------------------------------

    def read(
        self,
        numbers: Sequence[int],
        ordinals: Sequence[int],
        deliver: Deliver,
        now: float,
        until: float,
        size_bytes: int = 0,
        heads: bool = False,
    ) -> bool:
        """Queue a read of one entry from each of some blocks.

        Args:
            numbers: The serials of the blocks.
            ordinals: The position of the entry in each block.
            deliver: Called with the entries or a Failure, and the time.
            now: The monotonic time.
            until: While the disk responds, the read may stay queued until then, but at least for
                one operation's deadline.
            size_bytes: The total size of the blocks.
            heads: Only the entries' metadata is needed.

        Returns:
            False if the queue is full. Then ``deliver`` is never called.
        """
        if self.waiting + len(numbers) > MAX_WAITING:
            self.sheds += len(numbers)
            return False
        self.waiting += len(numbers)
        until = max(until, now + self._deadline_s)
        self._wanted.append(_Wanted(numbers, ordinals, deliver, until, size_bytes, heads))
        return True

    def write(
        self, blocks: tuple[tuple[int, bytes], ...], capacity_bytes: int, finish: Finish, now: float
    ) -> None:
        """Write these blocks; ``finish`` gets ColdWritten or a Failure."""
        size_bytes = sum([len(data) for _, data in blocks])
        token = self._begin(finish, now + self._deadline_s, _WRITES, size_bytes)
        self._outbox.cold(ColdWrite(token, blocks, capacity_bytes))

    def submit(
        self,
        command: Callable[[int], ColdCommand],
        finish: Finish,
        now: float,
        deadline_s: float = SERVICE_DEADLINE_S,
    ) -> int:
        """Send a command whose result the breaker does not count, such as a probe or a wipe.

        Args:
            command: Builds the command from its token.
            finish: Called with the answer or a Failure, and the time.
            now: The monotonic time.
            deadline_s: How long to wait for the answer.

        Returns:
            The token that identifies the command.
        """
        token = self._begin(finish, now + deadline_s, _SERVICE)
        self._outbox.cold(command(token))
        return token

    def close_store(self, now: float) -> None:
        """Close the store without waiting for it. If that fails, the next probe finds out."""
        self.submit(ColdClose, lambda outcome, at: None, now)

    def _begin(self, finish: Finish, due: float, kind: int, size_bytes: int = 0) -> int:
        self._token += 1
        epoch = self._tier_health.tiers[COLD].breaker.epoch
        shrinks = self._recovery.begun(COLD)
        due += max(0, self._bytes_in_flight + size_bytes - BATCH_BYTES) / SLOWEST_BYTES_PER_S
        self._in_flight[self._token] = _Sent(finish, due, kind, epoch, shrinks, size_bytes)
        return self._token

    @property
    def _bytes_in_flight(self) -> int:
        return sum([sent.size_bytes for sent in self._in_flight.values()])

    @property
    def is_idle(self) -> bool:
        return not (self._in_flight or self._wanted)

    @property
    def unanswered(self) -> int:
        return len(self._in_flight) + len(self._wanted)

    def flush(self, now: float) -> None:
        """Send queued reads to the disk process in batches, up to the limit on reads in flight."""
        queued = self._wanted
        while queued and self._reading < WINDOW:
            if self._reading and self._bytes_in_flight >= WINDOW_BYTES:
                return
            batch = [first := queued.popleft()]
            numbers = [*first.numbers]
            ordinals = [*first.ordinals]
            size = first.size_bytes
            while queued and queued[0].heads == first.heads and size < BATCH_BYTES:
                if len(numbers) + len(queued[0].numbers) > BATCH:
                    break
                batch.append(wanted := queued.popleft())
                numbers += wanted.numbers
                ordinals += wanted.ordinals
                size += wanted.size_bytes
            self.waiting -= len(numbers)
            self._reading += 1
            token = self._begin(partial(self._deliver, batch), now + self._deadline_s, _READS, size)
            self._outbox.cold(ColdRead(token, tuple(numbers), tuple(ordinals), first.heads))

    def _deliver(self, batch: list[_Wanted], answer: ColdResult, now: float) -> None:
        assert isinstance(answer, ColdBlocks | Failure)
        self._reading -= 1
        end = 0
        for wanted in batch:
            start, end = end, end + len(wanted.numbers)
            wanted.deliver(answer if isinstance(answer, Failure) else answer.blocks[start:end], now)

    # --- answers ----------------------------------------------------------------------------------

    def receive(self, answer: ColdAnswer, now: float) -> None:
        """Handle an answer of the process; one that comes after its deadline changes nothing."""
        match answer:
            case ColdDied(reason):
                dead = Failure(FailureKind.DEAD, reason)
                self._tier_health.trip(COLD, dead, now)
                for token in list(self._in_flight):
                    self._end(token, dead, now)
            case ColdFailed(token, failure) if token == UNASKED:
                self._tier_health.trip(COLD, failure, now)
            case ColdFailed(token, failure):
                self._end(token, failure, now)
            case ColdStarted() | ColdOpening() | ColdSpace():
                pass
            case _:
                sent = self._in_flight.pop(answer.token, None)
                if sent is not None:
                    self._succeeded(sent, answer, now)
                    sent.finish(answer, now)

    def _succeeded(self, sent: _Sent, answer: ColdAnswer, now: float) -> None:
        """Record a read's or write's result; commands sent by `submit` are not counted."""
        if not isinstance(answer, ColdBlocks | ColdWritten) or sent.kind == _SERVICE:
            return
        is_write = sent.kind == _WRITES
        # A large value must not make this disk look slower than those of the peers.
        self._meters[sent.kind].record(answer.took_s / max(1, sent.size_bytes / BATCH_BYTES), now)
        if isinstance(answer, ColdBlocks) and answer.damaged is not None:
            operation = FailedOperation(is_write, sent.breaker_epoch, sent.shrinks)
            self._recovery.failed(COLD, answer.damaged, now, operation)
            return
        self._tier_health.succeeded(COLD, now, sent.breaker_epoch, is_write=is_write)
        self._recovery.succeeded(COLD, is_write, now)

    def _end(self, token: int, failure: Failure, now: float) -> None:
        """Finish an operation that failed or was abandoned."""
        sent = self._in_flight.pop(token, None)
        if sent is None:
            return
        if sent.kind != _SERVICE:
            if failure.kind is FailureKind.TIMEOUT:
                self._meters[sent.kind].record(self._deadline_s, now)
            operation = FailedOperation(sent.kind == _WRITES, sent.breaker_epoch, sent.shrinks)
            self._recovery.failed(COLD, failure, now, operation)
        sent.finish(failure, now)

    def not_sent(self, command: ColdCommand, now: float) -> None:
        """Fail a command that could not be sent because the disk process's queue was full."""
        self.sheds += 1
        token = getattr(command, "token", None)
        if token is not None:
            self._end(token, SHED, now)

    # --- time -------------------------------------------------------------------------------------

    def held_up(self, seconds: float) -> None:
        """Extend all deadlines: the shard stalled for this long, which is not the disk's fault."""
        for sent in self._in_flight.values():
            sent.due += seconds

    def tick(self, now: float) -> None:
        late = [token for token, sent in self._in_flight.items() if sent.due <= now]
        for token in late:
            self._end(token, _LATE, now)
        if self._tier_health.is_emergency:
            # No tier is left, so nobody waits for the disk.
            for token in [t for t, sent in self._in_flight.items() if sent.kind != _SERVICE]:
                self._end(token, _OUT, now)
        is_out = not self._tier_health.tiers[COLD].is_readable
        if is_out:
            for meter in self._meters:  # latencies from before an outage are obsolete
                meter.forget()
        if self._wanted and (is_out or late):
            self._shed(NEVER, _OUT if is_out else _LATE, now)
        elif self._wanted and now >= self._shed_at:
            self._shed(now, SHED, now)
        self.flush(now)

    def _shed(self, before: float, why: Failure, now: float) -> None:
        """Fail the queued reads whose deadlines are before ``before``, with the failure ``why``."""
        self._shed_at = now + SHED_EACH_S
        waited = self._wanted
        self._wanted = deque([wanted for wanted in waited if wanted.until >= before])
        for wanted in waited:
            if wanted.until < before:
                self.waiting -= len(wanted.numbers)
                self.sheds += len(wanted.numbers)
                wanted.deliver(why, now)

    def paces(self, now: float) -> tuple[Pace, Pace]:
        """How long reads and writes took in the store, without their wait in the queue."""
        read, write = self._meters
        return read.pace(now), write.pace(now)
