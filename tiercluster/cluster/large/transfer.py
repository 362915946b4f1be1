"""The logic that uploads and downloads of large values share: requests, retries and timeouts.

A large value is stored as parts, which are files on the disks of the cluster's members. The bytes
of a part travel in the first of these ways that works (`Via`):

    CHANNEL   over a TCP connection to the member's disk process (`channels.py`), in a thread
    RELAY     a few pieces in each request or reply, through the member's serving thread

A transfer works in rounds. In each round it asks members for some parts, and moves those
concurrently. A member that fails is tried last from then on.

Four time limits apply. They differ in what they measure, and in what happens when they run out:

1. The *progress timeout* (`_timeout_left_s`) ends the transfer. It is the client's timeout, and
   restarts with any progress or sign of life. Only unanswered requests, failed channels and backoff
   use it up, so a client that is short of CPU time does not mistake its own delays for an outage.
2. The *answer timeout* (`_answer_timeout_s`) ends one wait for a silent member. It is short at
   first, so that enough of the progress timeout remains to try another member.
3. The *allowance* (`_hurried_allowance`) ends the transfer, but only if the caller prefers a miss
   to a long wait. Unlike the progress timeout it ignores signs of life, and each MiB earns only a
   limited time, so it also stops a trickle.
4. The *slow-member limit* (`slow_after_s`) never ends the transfer. After this time a download may
   leave a member that is delivering bytes for one that would be much faster.

Three flags say how willing a transfer is to wait:

- `_prefers_miss` comes from the caller (`Patience.HURRIED`), and turns the allowance on.
- `_can_store_inline` comes from the value, which is small enough for an ordinary entry. The upload
  then raises `DiskTooSlow` instead of waiting for a disk, since memory can take the value.
- `is_last_resort` comes from events, and is the only flag that changes. Once it is set, members are
  asked to wait for their slow disks instead of refusing, unless the value can be stored inline.
"""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import (
    MAX_FOUND_PARTS,
    Fields,
    FindParts,
    Kind,
    MovePart,
    PartMoved,
    PartState,
    PartStates,
    Reply,
    Use,
    Via,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.protocol.speeds import MIN_SLOW_PERIOD_S
from tiercluster.cluster.session.operations import KeyIndices, MapOp, NodeOp, check, router_of
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import new_thread, process
from tiercluster.errors import DeadlineExceeded, TierclusterError, Unavailable
from tiercluster.operations.interface import NotKept, Stalled
from tiercluster.operations.operations import NEAR, Operation, Path, Patience
from tiercluster.operations.parts import RELAYED_PIECES, Manifest, Part, bytes_of
from tiercluster.operations.steps import ChannelWork, Pause, Procedure

from .allowance import Allowance
from .channels import Channel, NotOpened, Timeouts, connect
from .context import (
    SLICE_S,
    TransferContext,
)
from .placement import PartPlacement
from .tickets import ChannelTicket, read_ticket

MAX_CHANNELS = 4  # the most concurrent channels of one call
# A silent member gets the timeout divided by this, which leaves time to try another member.
FIRST_TRY_DIVISOR = 3
MAX_FIRST_TRY_S = 2.0
# The bounds of the backoff after a round without progress.
MIN_BACKOFF_S = 0.001
MAX_BACKOFF_S = 0.05
MAX_QUEUED_S = 30.0  # the longest wait without progress for a member that answers BUSY
# The target duration of one relayed message to a distant member. The link idles for a round trip
# after each message.
RELAY_TARGET_S = 2.0
MIN_MEASURED_S = 0.001  # a shorter duration is rounded up, so that throughput stays finite
# A detour around a distant member's direct port lasts longer by this multiple of
# `RoundTrip.slack_s`, because each attempt to connect costs more.
DETOUR_SLACK_FACTOR = 10
SPEED_CHECKS = 3  # how often a call checks its channels within `Transfer.slow_after_s`

_NOT_YET_KNOWN = PartState.ARRIVING, PartState.BUSY


def _as_stalled(error: TierclusterError) -> TierclusterError:
    """Convert a timeout to `Stalled`, and return any other error unchanged."""
    if isinstance(error, DeadlineExceeded):
        return Stalled(str(error))
    return error


@lru_cache(1)
def _placement_of(router: Router) -> PartPlacement:
    return PartPlacement(router.tier_map)


class DiskTooSlow(NotKept):
    """An upload has not waited for a slow or failing disk, because the value also fits an entry."""


class PartOp(NodeOp):
    """A request to one node to find, read or write parts of large values.

    The reply's body replaces the request's ``body``.
    """

    calls = 0

    def __init__(self, node: str, fields: FindParts | MovePart, body: bytes = b"") -> None:
        self.is_transfer = isinstance(fields, MovePart) or fields.use != Use.NONE
        kind = Kind.MOVE_PART if isinstance(fields, MovePart) else Kind.FIND_PARTS
        super().__init__(kind, node, fields)
        self.body = body
        self.map_version = 0

    def total_size(self) -> int:
        return len(self.body)

    def build_request(self, part: KeyIndices) -> tuple[Fields, bytes]:
        return self.fields, self.body

    def read_reply(self, part: KeyIndices, reply: Reply) -> KeyIndices:
        self.body = reply.body
        self.map_version = reply.map_version
        return super().read_reply(part, reply)


@dataclass(slots=True)
class PartTransfer:
    """The transfer of one part of a large value over its own TCP connection, and its outcome.

    Other code calls this a *job*, because it usually runs in a thread of its own.

    Attributes:
        work: Sends or receives the bytes, once the channel is open.
        reused: The idle channel for which the ticket was issued, if any.
        is_write: ``work`` calls `Channel.store`.
        channel: The channel, once it is open. It stays open if the transfer has succeeded.
        error: After `run`, None if the transfer has succeeded.
        moved_bytes: After `run`, the bytes that were sent or received.
        opened_at: When the channel was ready for the bytes.
        ended_at: When `run` returned.
        is_abandoned: The job was stopped by `abandon`, so its error is not the member's fault.
    """

    node: str
    address: str
    ticket: ChannelTicket
    timeouts: Timeouts
    work: Callable[[Channel], None]
    reused: Channel | None = None
    is_write: bool = False
    channel: Channel | None = None
    error: BaseException | None = None
    moved_bytes: int = 0
    opened_at: float | None = None
    ended_at: float | None = None
    is_abandoned: bool = False
    # Keeps `abandon` away from a socket that is being closed.
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def bytes_so_far(self) -> int:
        """The bytes moved until now. Once the job has ended, another may be using its channel."""
        if self.channel is not None and self.opened_at is not None and self.ended_at is None:
            return self.channel.moved_bytes
        return self.moved_bytes

    def seconds_open(self, now: float) -> float:
        """Return for how long the job has had its channel."""
        if self.opened_at is None:
            return 0.0
        until = now if self.ended_at is None else self.ended_at
        return until - self.opened_at

    def run(self) -> None:
        """Open the channel and move the bytes. An error is stored in ``error``, not raised."""
        try:
            channel = connect(
                self.address, self.ticket, self.timeouts, self.reused, will_store=self.is_write
            )
            with self._lock:
                self.channel = channel
                self.opened_at = monotonic()
            if not self.is_abandoned:
                self.work(channel)
        except OSError as error:
            self.error = error.with_traceback(None)
        except Exception as error:  # noqa: BLE001 - `Transfer.run_jobs` raises it in the caller
            self.error = error

        with self._lock:
            self.moved_bytes = self.bytes_so_far
            self.ended_at = monotonic()
            if self.is_abandoned and self.error is None:
                self.error = ConnectionAbortedError("the transfer was abandoned")
            if self.channel is not None and self.error is not None:
                self.channel.close()

    def abandon(self) -> None:
        """Make `run` return soon, unless it has already. Another thread calls this."""
        with self._lock:
            if self.ended_at is not None:
                return
            self.is_abandoned = True
            if self.channel is not None:
                self.channel.discard_unsent()
                self.channel.interrupt()


class _SearchResult(NamedTuple):
    """The outcome of asking the members for some parts.

    Attributes:
        not_found: The parts that no member has confirmed to have.
        uncertain: The parts about which some member gave no definite answer.
    """

    not_found: list[Part]
    uncertain: set[Part]


class Transfer:
    """The state of one upload or download: its timeouts, its tier map and the members' failures.

    The module's docstring explains how the timeouts and the flags differ.

    Args:
        context: The client's settings and shared state.
        latest: The call's latest operation, whose routing table and patience the transfer adopts.
        may_be_entry: The value can be stored inline, as an ordinary entry. The methods then raise
            `DiskTooSlow` where they would otherwise wait for a disk.

    Attributes:
        is_last_resort: Turning to another member would not help, because there is only one, one has
            already failed, or all have refused. Members are then asked to wait for their disks.
        slow_after_s: How long a member may be slow before a download turns to a faster one.
        placement: Where the parts belong, by the newest tier map that this transfer has seen.
    """

    def __init__(
        self, context: TransferContext, latest: Operation, *, may_be_entry: bool = False
    ) -> None:
        router = router_of(latest)
        assert router is not None
        self._context = context
        self.placement = _placement_of(router)
        self._newest_version = 0  # the newest map version that any member's answer has named

        # How long the transfer is willing to wait.
        self._can_store_inline = may_be_entry
        self._prefers_miss = latest.patience is Patience.HURRIED
        self.is_last_resort = len(self.placement.up) == 1
        self._hurried_allowance = Allowance(context.timeout)
        self.slow_after_s = min(context.timeout / FIRST_TRY_DIVISOR, MIN_SLOW_PERIOD_S)

        # What the transfer has learned about the members.
        self._failure_counts = Counter[str]()
        self._paths: dict[str, Path] = {}
        self._channels_by_ticket: dict[bytes, Channel] = {}  # idle, and about to be reused
        self._relayed_pieces = 1

        # Raised if the transfer times out.
        self._latest_error: TierclusterError = Unavailable(
            "the transfer of a large value has made no progress: its nodes are busy, or are "
            "starting"
        )
        self.note_progress()

    # --- time -------------------------------------------------------------------------------------

    def note_progress(self) -> None:
        """Restart the progress timeout and the backoff, because the transfer has advanced."""
        self._progress_at = monotonic()
        self._backoff_s = 0.0
        self._busy_since: float | None = None
        self._unanswered_s = 0.0  # spent on requests since the latest answer of any member
        self._timeout_left_s = self._context.timeout

    def restart_timeouts(self) -> None:
        """Restart the progress timeout and the allowance, for a new call or another member."""
        self.note_progress()
        self._hurried_allowance.renew()

    def _extend_timeout(self) -> None:
        """Refill the progress timeout, because a member is alive but has not moved bytes yet.

        After MAX_QUEUED_S without progress the refill shrinks, so that the wait ends eventually.
        """
        overdue_s = max(monotonic() - self._progress_at - MAX_QUEUED_S, 0.0)
        self._timeout_left_s = max(self._timeout_left_s, self._context.timeout - overdue_s)

    def _give_up_if_still_busy(self, node: str) -> None:
        """Record a BUSY answer, and raise `DiskTooSlow` after MIN_SLOW_PERIOD_S of such answers."""
        now = monotonic()
        if self._busy_since is None:
            self._busy_since = now
        elif now >= self._busy_since + MIN_SLOW_PERIOD_S:
            raise DiskTooSlow(f"the disk of {node} is busy")

    @property
    def _is_out_of_allowance(self) -> bool:
        """Whether the caller prefers a miss to a long wait, and the bytes have moved too slowly."""
        return self._prefers_miss and self._hurried_allowance.is_spent

    def note_failure(self, node: str, error: TierclusterError) -> None:
        """Record that a member has failed, so that it is tried last from now on."""
        has_other_members = len(self.placement.up) > 1
        if not self.has_failed(node) and has_other_members:
            self._hurried_allowance.renew()  # the next member gets a fresh start

        self._failure_counts[node] += 1
        self.is_last_resort = True
        self._latest_error = error

    def _note_disk_failure(self, node: str, error: TierclusterError) -> None:
        """Record that a member which answers requests has failed to move the bytes."""
        self.note_failure(node, error)
        if self._can_store_inline:
            raise DiskTooSlow(str(error))

    def back_off(self) -> Procedure[None]:
        """Pause before the next attempt, unless the previous attempt has made progress.

        The pause doubles each time. If it would outlast the progress timeout, the most recent error
        is raised instead.
        """
        if self._is_out_of_allowance:
            text = (
                "the transfer of a large value has stalled, or is slower than 1 MiB per timeout "
                f"({self._context.timeout:g} s), because a disk or the network is busy or slow. To "
                'wait longer, increase timeout=, or do not use on_error="miss"'
            )
            if self._can_store_inline:
                raise DiskTooSlow(text)
            raise Stalled(text)

        if self._backoff_s > 0:
            self._timeout_left_s -= self._backoff_s
            self._hurried_allowance.spend(self._backoff_s)
            if self._timeout_left_s <= 0:
                raise _as_stalled(self._latest_error)
            yield Pause(self._backoff_s)

        self._backoff_s = min(max(2 * self._backoff_s, MIN_BACKOFF_S), MAX_BACKOFF_S)

    def _answer_timeout_s(self, node: str) -> float:
        """Return how long to wait for a silent member: only briefly, if another could be tried."""
        timeout = self._context.timeout
        is_only_member = len(self.placement.up) == 1
        # If a second member is silent too, the cause is more likely a busy host than a fault.
        was_previous_request_unanswered = self._unanswered_s != 0

        if is_only_member or self.has_failed(node) or was_previous_request_unanswered:
            return max(timeout - self._unanswered_s, 0.0)
        return min(timeout / FIRST_TRY_DIVISOR, MAX_FIRST_TRY_S)

    def has_failed(self, node: str) -> bool:
        return node in self._failure_counts

    def sort_by_failures(self, nodes: Iterable[str]) -> list[str]:
        """Sort the members by their number of failures, keeping the given order among equals."""
        return sorted(nodes, key=lambda node: self._failure_counts[node])

    # --- requests ---------------------------------------------------------------------------------

    def _send_request(self, request: PartOp) -> Procedure[bool]:
        """Send a request to one member, and return whether the member has answered in time.

        A wait that ends without an answer uses up part of the transfer's timeout, and the next
        answer gives that time back.

        This raises if the whole call has expired, or if the member has failed before and the
        transfer's timeout is used up.
        """
        node = request.node
        assert node is not None
        sent_at = monotonic()
        answer_timeout_s = self._answer_timeout_s(node)
        answer_deadline = sent_at + answer_timeout_s
        request.until = answer_deadline

        try:
            yield request
        except (DeadlineExceeded, Unavailable) as error:
            # `until` has been lowered if the whole call has an earlier deadline.
            has_call_expired = request.until < answer_deadline and monotonic() >= request.until
            if has_call_expired:
                raise

            # Charge at most the answer timeout. A longer wait was an extension that the request was
            # granted because of a slow link or a working disk.
            waited_s = min(monotonic() - sent_at, answer_timeout_s)
            self._unanswered_s += waited_s
            self._timeout_left_s -= waited_s
            if self.has_failed(node) and self._timeout_left_s <= 0:
                # Give up now, or each remaining part would wait for this member in turn.
                raise _as_stalled(error) from None
            self.note_failure(node, error)
            return False

        # Refund the time spent on unanswered requests, or a few of them would add up to an outage.
        self._timeout_left_s += self._unanswered_s
        self._unanswered_s = 0.0

        self._paths[node] = request.path
        self._newest_version = max(self._newest_version, request.map_version)
        self.use_router(request.router)
        return True

    def use_router(self, router: Router | None) -> None:
        """Switch to the router's tier map if that is newer than the transfer's map."""
        if router is not None and router.version > self.placement.map.version:
            self.placement = _placement_of(router)

    @property
    def knows_all_members(self) -> bool:
        """Whether our cluster map lists every node that could have or accept the value's files.

        This is false if a newer map exists. It is also false while the cluster is stopped, because
        its members will come back with their disks.
        """
        tier_map = self.placement.map
        return self._newest_version <= tier_map.version and not tier_map.is_stopped

    def update_map(self) -> Procedure[None]:
        """Fetch the newest cluster map if ours may be outdated, or if a node keeps failing.

        In the second case, the new map may show that the node is down.
        """
        keeps_failing = self._backoff_s > MIN_BACKOFF_S and bool(self._failure_counts)
        if keeps_failing or not self.knows_all_members:
            request = MapOp()
            answer_deadline = monotonic() + self._context.timeout
            request.until = answer_deadline
            try:
                yield request
            except DeadlineExceeded as error:
                # `until` has been lowered if the whole call has an earlier deadline.
                has_call_expired = request.until < answer_deadline
                if has_call_expired:
                    raise
                raise _as_stalled(error) from None
            self.use_router(request.router)

        if self.placement.map.is_stopped:
            self._latest_error = Unavailable(self.placement.map.why_stopped)

    def via(self, node: str) -> Via:
        """Return whether bytes travel to and from this member on a channel, or are relayed."""
        is_relayed = self._context.is_proxied or self._context.detours.is_needed(node, monotonic())
        return Via.RELAY if is_relayed else Via.CHANNEL

    def path_to(self, node: str) -> Path:
        """Return the path by which the member has last answered this transfer."""
        return self._paths.get(node, NEAR)

    @property
    def relayed_bytes(self) -> int:
        """How many bytes to upload per request when no dedicated TCP connection can be used."""
        return bytes_of(self._relayed_pieces)

    def _adapt_relay_size(self, path: Path, size_bytes: int, seconds: float) -> None:
        """Adapt the number of bytes per upload request to the measured throughput.

        This applies to uploads without a dedicated TCP connection.
        """
        is_nearby = not path.slack_s
        if is_nearby:
            # Small requests, so that none occupies the node's serving thread for long.
            self._relayed_pieces = 1
            return

        bytes_in_target_time = int(size_bytes * RELAY_TARGET_S / max(seconds, MIN_MEASURED_S))
        piece_count = bytes_in_target_time // bytes_of(1)
        self._relayed_pieces = min(max(piece_count, 1), RELAYED_PIECES)

    def request_move(
        self, node: str, fields: MovePart, body: bytes = b""
    ) -> Procedure[tuple[PartMoved, bytes]]:
        """Ask a node to read or write a range of a part, and return its answer and reply body.

        With `Via.RELAY`, the part's bytes travel in ``body`` or in the reply's body. With
        `Via.CHANNEL`, the answer only has a ticket, which `create_job` uses to move the bytes.

        If the node does not answer, the returned state is FAILED.
        """
        started_at = monotonic()

        # If we have an idle channel to the node, name it in the request to avoid a new connection.
        pool_key = process(), node  # A forked child must not use its parent's sockets.
        idle_channel = None
        if fields.via == Via.CHANNEL:
            idle_channel = self._context.channels.take(pool_key, started_at)
        channel_name = idle_channel.name if idle_channel else b""

        # A node with a slow disk normally refuses. Ask it to wait if the value has no alternative.
        should_wait_for_disk = self.is_last_resort and not self._can_store_inline
        fields = replace(fields, channel=channel_name, is_patient=should_wait_for_disk)

        request = PartOp(node, fields, body)
        has_answered = yield from self._send_request(request)
        if not has_answered:
            return PartMoved(PartState.FAILED), b""
        answer = request.result
        assert isinstance(answer, PartMoved)

        if idle_channel:
            if answer.ticket:  # Set the channel aside for the job that will present this ticket.
                self._channels_by_ticket[answer.ticket] = idle_channel
            else:  # The node has granted no transfer, so the channel is still idle.
                self._context.channels.add(pool_key, idle_channel, started_at)

        # Account for any bytes of the value that the request or its reply has carried.
        sent_bytes = len(body)
        seconds = monotonic() - started_at
        if sent_bytes:
            self._adapt_relay_size(request.path, sent_bytes, seconds)

        relayed_bytes = sent_bytes + len(request.body)
        if relayed_bytes:
            waited_s = max(seconds - request.path.slack_s, 0.0)
            self._hurried_allowance.spend(waited_s, relayed_bytes)

        # Allow more time if the member is busy, or record that its disk has failed.
        if answer.state == PartState.QUEUED:
            self._timeout_left_s = self._context.timeout
        elif answer.state == PartState.BUSY:
            self._extend_timeout()
            if self._can_store_inline:
                self._give_up_if_still_busy(node)
        elif answer.state == PartState.FAILED:
            error = Unavailable(f"the disk of {node} is failing or overloaded")
            self._note_disk_failure(node, error)

        return answer, request.body

    # --- channels ---------------------------------------------------------------------------------

    def create_job(
        self, node: str, ticket: bytes, work: Callable[[Channel], None], *, is_write: bool = False
    ) -> PartTransfer | None:
        """Create the job that runs ``work`` on a dedicated TCP connection (channel) to a node.

        ``ticket`` is the node's permission to use a channel; it is empty if the node gave none.

        Returns:
            None if the member offers no channel. The next round then relays the bytes instead.
        """
        member = self.placement.map.member(node)
        if not ticket or member is None:
            # Remember not to ask this node for a channel for a while.
            self._context.detours.note(node, monotonic(), was_opened=False)
            return None

        # A value that is small enough can be stored in memory instead, so do not wait long.
        if self._can_store_inline:
            idle_s = min(self._context.timeout, MIN_SLOW_PERIOD_S)
        else:
            idle_s = self._answer_timeout_s(node)

        path = self._paths[node]
        idle_channel = self._channels_by_ticket.pop(ticket, None)
        timeouts = Timeouts(
            idle_s=idle_s,  # for a silent connection
            longest_s=self._context.timeout,
            slack_s=path.slack_s,  # extra time for a distant node
        )
        return PartTransfer(
            node=node,
            address=path.endpoint or member.address,
            ticket=read_ticket(ticket),
            timeouts=timeouts,
            work=work,
            reused=idle_channel,
            is_write=is_write,
        )

    def run_jobs(
        self,
        jobs: Sequence[PartTransfer],
        while_waiting: Callable[[], Procedure[None]],
        *,
        is_brief: bool = False,
        watches_speed: bool = False,
    ) -> Procedure[None]:
        """Move several parts concurrently, wait for all of them, and record their failures.

        Args:
            jobs: One job for each part to move.
            while_waiting: Runs periodically. The jobs take minutes on a slow link, and the nodes
                must be reminded not to remove the value.
            is_brief: The jobs end so soon that the calling thread may run one of them itself.
            watches_speed: Run ``while_waiting`` often enough to notice a slow member in time.
        """
        if not jobs:
            return

        started_at = monotonic()
        if watches_speed or self._prefers_miss:
            interval_s = self.slow_after_s / SPEED_CHECKS
        else:
            interval_s = SLICE_S

        # If the caller prefers a miss to a long wait, this thread must stay free to stop slow jobs.
        inline_count = 1 if is_brief and not self._prefers_miss else 0
        meter = _AllowanceMeter(jobs)
        start_jobs = partial(_run_together, jobs, inline_count=inline_count, seconds=interval_s)
        running_threads = yield ChannelWork(start_jobs)

        # Check on the jobs until all have ended. A caller that prefers a miss to a long wait has an
        # allowance of time, which waiting uses up and moving bytes refills.
        while running_threads:
            if not self._is_out_of_allowance:
                meter.charge(self._hurried_allowance, monotonic())

            if self._is_out_of_allowance:
                for job in jobs:
                    job.abandon()
            else:
                yield from while_waiting()
            wait_for_jobs = partial(_wait_for, running_threads, seconds=interval_s)
            running_threads = yield ChannelWork(wait_for_jobs)

        # Account for the last interval. Skip that if the jobs were abandoned, or their last bytes
        # would refill the allowance and the transfer would go on.
        if not self._is_out_of_allowance:
            meter.charge(self._hurried_allowance, monotonic())

        if all(job.error for job in jobs):  # no job succeeded, so the time counts as lost
            self._timeout_left_s -= monotonic() - max(started_at, self._progress_at)

        # Successful jobs come first, because recording a failure may raise.
        for job in sorted(jobs, key=lambda job: job.error is not None):
            self._note_outcome(job, monotonic())

    def _note_outcome(self, job: PartTransfer, now: float) -> None:
        """Record how a job has ended, and keep its channel for reuse if it has succeeded."""
        if job.error is not None and not isinstance(job.error, OSError):
            raise job.error  # a bug, not a network failure
        if job.is_abandoned:
            return

        needed_new_channel = job.reused is None
        if needed_new_channel:
            self._note_connection_attempt(job, now)

        pool_key = process(), job.node
        if isinstance(job.error, NotOpened):
            # Our other idle channels to this member are most likely dead, too.
            self._context.channels.discard(pool_key, now)
            self._extend_timeout()  # reconnecting or relaying needs time of its own
        elif job.error is not None:
            self._note_broken_job(job)
        elif job.channel is not None:
            self._context.channels.add(pool_key, job.channel, now)

    def _note_connection_attempt(self, job: PartTransfer, now: float) -> None:
        """Record whether a job could open a new channel. If not, later bytes are relayed."""
        if job.error and isinstance(job.error.__cause__, TimeoutError):
            # The connection has timed out. If the member is nearby and this is its first failure,
            # it is more likely busy than behind a firewall, and relaying would add to its work. So
            # replace `NotOpened` by its cause, which is handled like any other timeout.
            is_member_busy = self.path_to(job.node).is_near and not self.has_failed(job.node)
            if is_member_busy:
                job.error = job.error.__cause__

        was_opened = not isinstance(job.error, NotOpened)
        extra_detour_s = DETOUR_SLACK_FACTOR * job.timeouts.slack_s
        self._context.detours.note(job.node, now + extra_detour_s, was_opened=was_opened)

    def _note_broken_job(self, job: PartTransfer) -> None:
        """Record a job that has timed out or lost its connection, as a failure of its member."""
        has_timed_out = isinstance(job.error, TimeoutError)
        had_sign_of_life = job.channel is not None and job.channel.has_had_notice

        # One broken job is not an outage, so leave time to ask the member what has happened.
        is_first_failure = not self.has_failed(job.node)
        if is_first_failure or had_sign_of_life:
            self._timeout_left_s = self._context.timeout
        elif has_timed_out:
            self._extend_timeout()

        error_class = DeadlineExceeded if has_timed_out else Unavailable
        error = error_class(f"a transfer with {job.node} failed: {job.error}")
        self._note_disk_failure(job.node, error)

    # --- searching --------------------------------------------------------------------------------

    def has_all_parts(self, encoded_key: bytes, manifest: Manifest, use: Use) -> Procedure[bool]:
        """Return whether every part of a large value is on some node, without reading any disk.

        ``use`` says whether the nodes should also keep the files for a moment, and count a read.
        """
        for batch_start in manifest.numbers[::MAX_FOUND_PARTS]:
            numbers = manifest.numbers[batch_start : batch_start + MAX_FOUND_PARTS]
            parts = [manifest.part(encoded_key, number) for number in numbers]

            self.note_progress()
            lost_parts = yield from self.find_lost_parts(parts, use)
            if lost_parts:
                return False
            use = min(use, Use.KEEP)  # only the first batch counts as a read
        return True

    def find_lost_parts(self, parts: list[Part], use: Use) -> Procedure[set[Part]]:
        """Search the cluster for these parts, and return those that are certainly lost.

        A part is lost only if all members have denied having it under the same map. While a member
        is silent, the search times out like any request. It ends as soon as any part is known to be
        lost. An empty set means that all parts were found.
        """
        answered_nodes = set[str]()
        while True:
            yield from self.back_off()
            yield from self.update_map()

            placement_before = self.placement
            parts, uncertain_parts = yield from self._search(parts, use, answered_nodes)
            if not parts:
                return set()

            has_asked_everyone = placement_before is self.placement and self.knows_all_members
            lost_parts = set(parts) - uncertain_parts
            if has_asked_everyone and lost_parts:
                return lost_parts

    def _search(
        self, parts: list[Part], use: Use, answered_nodes: set[str]
    ) -> Procedure[_SearchResult]:
        """Ask the members for each part, the likeliest member first, until the part is found.

        Args:
            parts: The parts to look for.
            use: Whether the members should keep the files for a moment, and count a read.
            answered_nodes: The members that have already answered, and must not count the read
                again. This call adds to the set.
        """
        nodes_to_ask = {part: self._search_order(part) for part in parts}
        uncertain_parts = set[Part]()
        silent_nodes = set[str]()

        while any(nodes_to_ask.values()):
            for node, batch in _pop_next_batches(nodes_to_ask).items():
                states = None
                if node not in silent_nodes:
                    # Only a member's first answer may count a hit, so lower HIT to KEEP after that.
                    node_use = min(use, Use.KEEP) if node in answered_nodes else use
                    states = yield from self.fetch_states(node, batch, node_use)

                if states is None:
                    silent_nodes.add(node)
                    uncertain_parts.update(batch)
                    continue

                answered_nodes.add(node)
                for part, state in zip(batch, states, strict=True):
                    if state == PartState.STORED:
                        del nodes_to_ask[part]
                    elif state in _NOT_YET_KNOWN:
                        uncertain_parts.add(part)

        return _SearchResult(not_found=list(nodes_to_ask), uncertain=uncertain_parts)

    def _search_order(self, part: Part) -> list[str]:
        """Return the members to ask for a part. After a failure, healthy members come first."""
        usual_order = self.placement.search_order(part)
        if not self._failure_counts:
            return usual_order
        return self.sort_by_failures(self.placement.members(part)) + usual_order

    def fetch_states(self, node: str, parts: list[Part], use: Use) -> Procedure[bytes | None]:
        """Ask a node whether it has these parts, at most MAX_FOUND_PARTS of them.

        Return one `PartState` byte for each part, or None if the node does not answer.
        """
        packed_parts = tuple(part.pack() for part in parts)
        request = PartOp(node, FindParts(packed_parts, use))
        has_answered = yield from self._send_request(request)
        if not has_answered:
            return None

        assert isinstance(request.result, PartStates)
        states = request.result.states
        check(len(states) == len(parts), "states of parts")
        if use != Use.NONE and PartState.BUSY in states:
            self._extend_timeout()
        return states


def _pop_next_batches(nodes_to_ask: dict[Part, list[str]]) -> dict[str, list[Part]]:
    """Remove the first node from each part's list, and return the parts grouped by that node."""
    batches = defaultdict[str, list[Part]](list)
    for part, nodes in nodes_to_ask.items():
        batches[nodes.pop(0)].append(part)
    return batches


class _AllowanceMeter:
    """Charges the time and the bytes of concurrent jobs to an `Allowance`.

    Opening a channel is free: it has a timeout of its own, after which the bytes take a detour. So
    are the round trips that a channel to a distant member needs to get up to speed.
    """

    def __init__(self, jobs: Sequence[PartTransfer]) -> None:
        self._jobs = jobs
        self._charged_s = 0.0
        self._credited_bytes = 0

    def charge(self, allowance: Allowance, now: float) -> None:
        """Charge the time that has passed since the previous call, and credit the bytes moved."""
        waited_s = max(0.0, *[job.seconds_open(now) - job.timeouts.slack_s for job in self._jobs])
        moved_bytes = sum([job.bytes_so_far for job in self._jobs])
        allowance.spend(waited_s - self._charged_s, moved_bytes - self._credited_bytes)
        self._charged_s = waited_s
        self._credited_bytes = moved_bytes


def _run_together(
    jobs: Sequence[PartTransfer], inline_count: int, seconds: float
) -> list[threading.Thread]:
    """Run the first ``inline_count`` jobs in this thread, and each other job in a new thread.

    Return the threads that are still running after a wait of ``seconds``. If the call fails or is
    interrupted, the threads finish their parts and their results are ignored.
    """
    inline_jobs = list(jobs[:inline_count])
    threads = []
    for job in jobs[inline_count:]:
        thread = new_thread("tiercluster-transfer", job.run)
        try:
            thread.start()
            threads.append(thread)
        except RuntimeError:  # the process is out of threads, or is exiting
            inline_jobs.append(job)

    for job in inline_jobs:
        job.run()
    return _wait_for(threads, seconds)


def _wait_for(threads: list[threading.Thread], seconds: float) -> list[threading.Thread]:
    """Wait up to ``seconds`` for the threads, and return those that are still running."""
    deadline = monotonic() + seconds
    for thread in threads:
        thread.join(deadline - monotonic())
    return [thread for thread in threads if thread.is_alive()]
