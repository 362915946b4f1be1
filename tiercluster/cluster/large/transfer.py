"""What uploads and downloads share: they ask members about parts, and move several at a time.

The bytes of a part take the first of these ways that works (`Via`):

    CHANNEL   a connection to the member's disk process (`channels.py`), in a thread
    RELAY     a few pieces in each request or reply, through the member's shard

A member that fails is tried last from then on. A transfer fails when it has waited for the client's
timeout without progress or a sign of life. Only unanswered requests, channels and backoff use that
time up, so a client that is short of CPU time does not take its own delays for an outage.

A member whose queue stands still is left quickly the first time. After that, or if there is no
other, the transfer waits while that member's disk works. The upload of a value that also fits an
entry never waits like this, since memory can take the value.

A hurried transfer (`Patience.HURRIED`) also has an `Allowance`, which only moving bytes refill.
"""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from operator import methodcaller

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
from tiercluster.cluster.protocol.speeds import PROOF_S, Speeds
from tiercluster.cluster.session.operations import KeyIndices, MapOp, NodeOp, check, router_of
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import process
from tiercluster.errors import DeadlineExceeded, TierclusterError, Unavailable
from tiercluster.operations.interface import NotKept, Stalled
from tiercluster.operations.operations import NEAR, Operation, Path, Patience
from tiercluster.operations.parts import RELAYED_PIECES, Manifest, Part, bytes_of
from tiercluster.operations.steps import ChannelWork, Pause, Procedure
from tiercluster.tiermap import TierMap

from .allowance import Allowance
from .channels import Channel, NotOpened, Timeouts, connect
from .placement import PartPlacement
from .tickets import ChannelTicket, Detours, IdleChannels, read_ticket

MAX_CHANNELS = 4  # the most concurrent channels of one call
MAX_UPLOADS = 4  # the most concurrent uploads of one client
PLACE_PAUSE_S = 0.002  # a queued upload sleeps this long for each upload ahead of it
MAX_PLACE_PAUSE_S = 0.25
# A silent member gets the timeout divided by this, which leaves time to try another member.
PATIENCE_SHARE = 3
MAX_PATIENCE_S = 2.0
# The bounds of the backoff after a round without progress.
MIN_PAUSE_S = 0.001
MAX_PAUSE_S = 0.05
MAX_QUEUED_S = 30.0  # the longest wait without progress for a member that answers BUSY
STALLED_S = 5.0  # after a disk was too slow, values that fit an entry avoid files for this long
# The target duration of one relayed message to a distant member. The link idles for a round trip
# after each message.
RELAY_S = 2.0
# A detour around a distant member's direct port lasts longer by this multiple of
# `RoundTrip.slack_s`, because each attempt to connect costs more.
DETOUR_SLACKS = 10
SLICE_S = 1.0  # the longest that a call waits for its channels without doing anything else
CHECKS = 3  # how often a call checks its channels in the time that it gives a slow member

_NOT_YET_KNOWN = PartState.ARRIVING, PartState.BUSY


def _as_stalled(error: TierclusterError) -> TierclusterError:
    return Stalled(str(error)) if isinstance(error, DeadlineExceeded) else error


@lru_cache(1)
def _placement_of(router: Router) -> PartPlacement:
    return PartPlacement(router.tier_map)


class DiskTooSlow(NotKept):
    """An upload has not waited for a slow or failing disk, because the value also fits an entry."""


class DiskSizes:
    """A client's cache of the members' disk sizes, which is valid for one tier map.

    Threads may share it: a lost update only costs one more request.
    """

    def __init__(self) -> None:
        self._last: tuple[TierMap | None, dict[str, int]] = None, {}

    def under(self, tier_map: TierMap) -> dict[str, int]:
        """Return the known disk sizes in bytes by member id. The caller may add to the dict."""
        if (last := self._last)[0] != tier_map:
            self._last = last = tier_map, {}
        return last[1]


class UploadQueue:
    """A queue that limits a client to MAX_UPLOADS concurrent uploads.

    Without a limit, uploads would slow each other down until most timed out. Threads and event
    loops may share the queue, because each change is one atomic call.
    """

    def __init__(self) -> None:
        self._lines: dict[tuple[int, int], list[object]] = {}  # by process
        self._progress_at = 0.0
        self._stalled_until = 0.0

    @property
    def has_stalled(self) -> bool:
        """Whether an upload has found the cluster's disks too slow within the last STALLED_S."""
        return monotonic() < self._stalled_until

    def note_stall(self) -> None:
        self._stalled_until = monotonic() + STALLED_S

    def note_progress(self) -> None:
        self._progress_at = monotonic()

    def in_turn(self, upload: Procedure[int], timeout: float) -> Procedure[int]:
        """Run an upload once fewer than MAX_UPLOADS are ahead of it, and return its result.

        It also starts if the running uploads make no progress for about ``timeout`` seconds.
        Otherwise an outage would make the last upload wait for the timeouts of all those ahead.
        """
        line = self._lines.setdefault(process(), [])
        since = monotonic()
        try:
            line.append(upload)
            while (ahead := line.index(upload) + 1 - MAX_UPLOADS) > 0:
                if monotonic() > max(since, self._progress_at) + timeout + SLICE_S:
                    break
                yield Pause(min(ahead * PLACE_PAUSE_S, MAX_PLACE_PAUSE_S))
            return (yield from upload)
        finally:
            line.remove(upload)


@dataclass(frozen=True, slots=True)
class TransferContext:
    """The settings and shared state for all of one client's transfers of large values.

    Attributes:
        timeout: The seconds without progress after which a transfer fails.
        is_proxied: The client uses a proxy. It then opens no extra TCP connections for transfers,
            because they would only share the proxy's connection.
    """

    timeout: float
    is_proxied: bool = False
    channels: IdleChannels[Channel] = field(
        default_factory=lambda: IdleChannels(methodcaller("close"))
    )
    detours: Detours = field(default_factory=Detours)
    disk_sizes: DiskSizes = field(default_factory=DiskSizes)
    speeds: Speeds = field(default_factory=Speeds)
    uploads: UploadQueue = field(default_factory=UploadQueue)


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

    Attributes:
        reused: The idle channel for which the ticket was issued, if any.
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

    def open_s(self, now: float) -> float:
        """Return for how long the job has had its channel."""
        if self.opened_at is None:
            return 0.0
        until = now if self.ended_at is None else self.ended_at
        return until - self.opened_at

    def run(self) -> None:
        try:
            channel = connect(self.address, self.ticket, self.timeouts, self.reused)
            with self._lock:
                self.channel = channel
                self.opened_at = monotonic()
            if not self.is_abandoned:
                self.work(channel)
        except Exception as error:  # noqa: BLE001 - `Transfer.run` raises what it does not expect
            self.error = error.with_traceback(None) if isinstance(error, OSError) else error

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


class Transfer:
    """The state of one upload or download: its timeout, its tier map and the members' failures.

    Args:
        access: The client's settings and shared state.
        latest: The call's latest operation, whose routing table and patience the transfer adopts.
        may_be_entry: The value can be stored as an entry instead. The methods then raise
            `DiskTooSlow` where they would otherwise wait for a disk.

    Attributes:
        is_patient: Members are asked to wait for their disks, since turning to another is no use.
    """

    def __init__(
        self, access: TransferContext, latest: Operation, *, may_be_entry: bool = False
    ) -> None:
        router = router_of(latest)
        assert router is not None
        self._access = access
        self._may_be_entry = may_be_entry
        self._is_hurried = latest.patience is Patience.HURRIED
        self._allowance = Allowance(access.timeout)
        # How long a member may be slow before the transfer turns to another.
        self.proof_s = min(access.timeout / PATIENCE_SHARE, PROOF_S)
        self.placement = _placement_of(router)
        self._failures = Counter[str]()
        self.is_patient = len(self.placement.up) == 1
        self._paths: dict[str, Path] = {}
        self._reused: dict[bytes, Channel] = {}  # by the ticket that was issued for each
        self._relayed_pieces = 1
        self._newest_version = 0  # of the maps under which members have answered
        self._error: TierclusterError = Unavailable(
            "a large value has made no progress: its nodes are busy, or are starting"
        )
        self.note_progress()

    # --- time -------------------------------------------------------------------------------------

    def note_progress(self) -> None:
        """Restart the timeout."""
        self._progress_at = monotonic()
        self._pause_s = 0.0
        self._busy_since: float | None = None
        self._unanswered_s = 0.0  # spent on requests since the latest answer of any member
        self._left_s = self._access.timeout

    def start_anew(self) -> None:
        """Restart the timeout and the allowance, for a new call or a new choice of member."""
        self.note_progress()
        self._allowance.renew()

    def _note_queued(self) -> None:
        """Extend the timeout for a member that is alive, but busy evicting or transferring."""
        overdue_s = max(monotonic() - self._progress_at - MAX_QUEUED_S, 0.0)
        self._left_s = max(self._left_s, self._access.timeout - overdue_s)

    def _note_busy(self, node: str) -> None:
        """Record that a member has deferred the upload of a value that also fits an entry."""
        now = monotonic()
        if self._busy_since is None:
            self._busy_since = now
        elif now >= self._busy_since + PROOF_S:
            raise DiskTooSlow(f"the disk of {node} is busy")

    @property
    def _is_overdue(self) -> bool:
        return self._is_hurried and self._allowance.is_spent

    def _check_allowance(self) -> None:
        """Raise if the transfer is hurried, and has used up its time."""
        if not self._is_overdue:
            return
        text = (
            "a large value has stalled, or moved by less than 1 MiB per timeout "
            f"({self._access.timeout:g} s), because a disk or the network is busy or slow. To wait "
            'longer, increase the timeout, or do not use on_error="miss"'
        )
        raise DiskTooSlow(text) if self._may_be_entry else Stalled(text)

    def note_failure(self, node: str, error: TierclusterError) -> None:
        if not self.has_failed(node) and len(self.placement.up) > 1:
            self._allowance.renew()  # for the next member
        self._failures[node] += 1
        self.is_patient = True
        self._error = error

    def _note_disk_failure(self, node: str, error: TierclusterError) -> None:
        """Record that a member which answers requests has failed to move the bytes."""
        self.note_failure(node, error)
        if self._may_be_entry:
            raise DiskTooSlow(str(error))

    def next_round(self) -> Procedure[None]:
        """Back off before another attempt, unless the previous attempt has made progress.

        Raise the most recent error instead if the pause would outlast the transfer's timeout.
        """
        self._check_allowance()
        if self._pause_s:
            self._left_s -= self._pause_s
            self._allowance.spend(self._pause_s)
            if self._left_s <= 0:
                raise _as_stalled(self._error)
            yield Pause(self._pause_s)
        self._pause_s = min(max(2 * self._pause_s, MIN_PAUSE_S), MAX_PAUSE_S)

    def _patience_s(self, node: str) -> float:
        """Return how long to wait for the member: briefly at first, if another could be tried.

        If the previous member was silent too, the cause is more likely a busy host than a fault.
        """
        timeout = self._access.timeout
        is_only_choice = len(self.placement.up) == 1
        if is_only_choice or self.has_failed(node) or self._unanswered_s:
            return max(timeout - self._unanswered_s, 0.0)
        return min(timeout / PATIENCE_SHARE, MAX_PATIENCE_S)

    def has_failed(self, node: str) -> bool:
        return node in self._failures

    def best_first(self, nodes: Iterable[str]) -> list[str]:
        """Sort the members by their number of failures, keeping the given order among equals."""
        return sorted(nodes, key=self._failures.__getitem__)

    # --- requests ---------------------------------------------------------------------------------

    def _ask(self, ask: PartOp) -> Procedure[bool]:
        """Send a request to one member, and return whether the member has answered.

        An answer gives the transfer back all the time that it has waited for one. Otherwise a few
        slow answers would add up to an outage.
        """
        assert ask.node is not None
        began = monotonic()
        patience_s = self._patience_s(ask.node)
        ask.until = until = began + patience_s
        try:
            yield ask
        except (DeadlineExceeded, Unavailable) as error:
            if ask.until < until and monotonic() >= ask.until:  # the deadline of the whole call
                raise
            # Any longer wait was for a slow link or a working disk.
            waited_s = min(monotonic() - began, patience_s)
            self._unanswered_s += waited_s
            self._left_s -= waited_s
            if self.has_failed(ask.node) and self._left_s <= 0:
                raise _as_stalled(error) from None  # or each part would wait for it in turn
            self.note_failure(ask.node, error)
            return False
        self._left_s += self._unanswered_s
        self._unanswered_s = 0.0
        self._paths[ask.node] = ask.path
        self._newest_version = max(self._newest_version, ask.map_version)
        self.use_router(ask.router)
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
        is_stuck = self._pause_s > MIN_PAUSE_S and bool(self._failures)
        if is_stuck or not self.knows_all_members:
            newest = MapOp()
            newest.until = until = monotonic() + self._access.timeout
            try:
                yield newest
            except DeadlineExceeded as error:
                if newest.until < until:  # the deadline of the whole call
                    raise
                raise _as_stalled(error) from None
            self.use_router(newest.router)
        if self.placement.map.is_stopped:
            self._error = Unavailable(self.placement.map.why_stopped)

    def via(self, node: str) -> Via:
        is_relayed = self._access.is_proxied or self._access.detours.is_needed(node, monotonic())
        return Via.RELAY if is_relayed else Via.CHANNEL

    def path_to(self, node: str) -> Path:
        """Return the path by which the member has last answered this transfer."""
        return self._paths.get(node, NEAR)

    @property
    def relayed_bytes(self) -> int:
        """How many bytes to upload per request when no dedicated TCP connection can be used."""
        return bytes_of(self._relayed_pieces)

    def _note_relayed(self, path: Path, size_bytes: int, seconds: float) -> None:
        """Adapt the number of bytes per upload request to the measured throughput.

        This applies to uploads without a dedicated TCP connection. Nearby nodes get 1 MiB per
        request, so that no request occupies their serving thread for long.
        """
        fitting = int(size_bytes * RELAY_S / max(seconds, MIN_PAUSE_S)) // bytes_of(1)
        self._relayed_pieces = min(max(fitting, 1), RELAYED_PIECES) if path.slack_s else 1

    def move(
        self, node: str, fields: MovePart, body: bytes = b""
    ) -> Procedure[tuple[PartMoved, bytes]]:
        """Ask a node to read or write a range of a part; return its answer and body.

        If the node does not answer, the returned state is FAILED.
        """
        began = monotonic()
        channels = self._access.channels
        idle = channels.take((process(), node), began) if fields.via == Via.CHANNEL else None
        fields = replace(
            fields,
            channel=idle.name if idle else b"",
            is_patient=self.is_patient and not self._may_be_entry,
        )
        ask = PartOp(node, fields, body)
        if not (yield from self._ask(ask)):
            return PartMoved(PartState.FAILED), b""
        answer = ask.result
        assert isinstance(answer, PartMoved)
        if idle and answer.ticket:
            self._reused[answer.ticket] = idle
        elif idle:
            channels.add((process(), node), idle, began)

        took_s = monotonic() - began
        if body:
            self._note_relayed(ask.path, len(body), took_s)
        if relayed_bytes := len(body) + len(ask.body):
            self._allowance.spend(max(took_s - ask.path.slack_s, 0.0), relayed_bytes)

        if answer.state == PartState.QUEUED:
            self._left_s = self._access.timeout
        elif answer.state == PartState.BUSY:
            self._note_queued()
            if self._may_be_entry:
                self._note_busy(node)
        elif answer.state == PartState.FAILED:
            error = Unavailable(f"the disk of {node} is failing or overloaded")
            self._note_disk_failure(node, error)
        return answer, ask.body

    # --- channels ---------------------------------------------------------------------------------

    def job(self, node: str, ticket: bytes, work: Callable[[Channel], None]) -> PartTransfer | None:
        """Create the job that runs ``work`` on a dedicated TCP connection (channel) to a node.

        Returns:
            None if the member offers no channel. The next round then relays the bytes instead.
        """
        member = self.placement.map.member(node)
        if ticket and member is not None:
            path = self._paths[node]
            idle_s = self._patience_s(node)
            if self._may_be_entry:
                idle_s = min(self._access.timeout, PROOF_S)
            timeouts = Timeouts(idle_s, self._access.timeout, path.slack_s)
            address = path.endpoint or member.address
            reused = self._reused.pop(ticket, None)
            return PartTransfer(node, address, read_ticket(ticket), timeouts, work, reused)
        self._access.detours.note(node, monotonic(), was_opened=False)
        return None

    def run(
        self,
        jobs: Sequence[PartTransfer],
        keep: Callable[[], Procedure[None]],
        *,
        is_brief: bool = False,
        is_watched: bool = False,
    ) -> Procedure[None]:
        """Run the jobs concurrently, and record their failures.

        On a slow link that takes minutes, so ``keep`` runs periodically to stop the nodes from
        removing the value. If ``is_brief``, the calling thread may run one of the jobs instead.
        If ``is_watched``, ``keep`` runs often enough to abandon the jobs of a slow member in time.
        """
        if not jobs:
            return
        began = monotonic()
        check_s = self.proof_s / CHECKS if is_watched or self._is_hurried else SLICE_S
        own = 1 if is_brief and not self._is_hurried else 0
        meter = _Meter(jobs)

        running = yield ChannelWork(partial(_run_together, jobs, own=own, seconds=check_s))
        while running:
            if not self._is_overdue:
                meter.charge(self._allowance, monotonic())
            if self._is_overdue:
                for job in jobs:
                    job.abandon()
            else:
                yield from keep()
            running = yield ChannelWork(partial(_wait_for, running, seconds=check_s))
        if not self._is_overdue:  # the last bytes of abandoned jobs must not earn another round
            meter.charge(self._allowance, monotonic())

        if all(job.error for job in jobs):  # no job succeeded, so the time counts as lost
            self._left_s -= monotonic() - max(began, self._progress_at)
        for job in sorted(jobs, key=lambda job: job.error is not None):  # a failure may raise
            self._note_outcome(job, monotonic())

    def _note_outcome(self, job: PartTransfer, now: float) -> None:
        if not isinstance(job.error, OSError | None):
            raise job.error
        if job.is_abandoned:
            return
        if job.error and job.reused is None and isinstance(job.error.__cause__, TimeoutError):
            # If the port answers our requests, a first timeout points to a busy member rather
            # than to a firewall. A detour would add to that member's work.
            is_busy = self.path_to(job.node).is_near and not self.has_failed(job.node)
            job.error = job.error.__cause__ if is_busy else job.error
        was_opened = not isinstance(job.error, NotOpened)
        if job.reused is None:
            later_s = DETOUR_SLACKS * job.timeouts.slack_s
            self._access.detours.note(job.node, now + later_s, was_opened=was_opened)
        if not was_opened:
            self._access.channels.discard((process(), job.node), now)  # most likely dead, too
            self._note_queued()  # a new channel or the detour needs time of its own
        elif job.error is not None:
            # One late transfer is no outage: there is time to ask the member what has happened.
            is_late = isinstance(job.error, TimeoutError)
            if not self.has_failed(job.node) or (job.channel and job.channel.has_had_notice):
                self._left_s = self._access.timeout
            elif is_late:
                self._note_queued()
            kind = DeadlineExceeded if is_late else Unavailable
            error = kind(f"a transfer with {job.node} failed: {job.error}")
            self._note_disk_failure(job.node, error)
        elif job.channel is not None:
            self._access.channels.add((process(), job.node), job.channel, now)

    # --- searching --------------------------------------------------------------------------------

    def is_whole(self, encoded_key: bytes, manifest: Manifest, use: Use) -> Procedure[bool]:
        """Return whether every part of a large value is on some node, reading no disk.

        ``use`` says whether the nodes should also keep the files for a moment, and count a read.
        """
        for first in manifest.numbers[::MAX_FOUND_PARTS]:
            numbers = manifest.numbers[first : first + MAX_FOUND_PARTS]
            self.note_progress()
            if not (yield from self.find([manifest.part(encoded_key, n) for n in numbers], use)):
                return False
            use = min(use, Use.KEEP)
        return True

    def find(self, parts: list[Part], use: Use) -> Procedure[bool]:
        """Return whether each of these parts can be served by some member.

        The result is False only if all members have denied having a part under the same map. While
        a member is silent, this times out like any request.
        """
        return not (yield from self.missing(parts, use))

    def missing(self, parts: list[Part], use: Use) -> Procedure[set[Part]]:
        """Search the cluster for these parts, and return those that are certainly lost.

        The search ends as soon as any is known to be lost. An empty set means that all were found.
        """
        hits = set[str]()  # the members that have counted this read
        while True:
            yield from self.next_round()
            yield from self.update_map()
            placement = self.placement
            parts, unsure = yield from self._search(parts, use, hits)
            if not parts:
                return set()
            is_final = placement is self.placement and self.knows_all_members
            if is_final and not unsure.issuperset(parts):
                return set(parts) - unsure

    def _search(
        self, parts: list[Part], use: Use, hits: set[str]
    ) -> Procedure[tuple[list[Part], set[Part]]]:
        """Ask the members for each part, the likeliest first, until it is found.

        Args:
            parts: The files to look for.
            use: Whether the members should keep the files for a moment, and count a read.
            hits: The members that have already answered, and must not count the read again. This
                call adds to the set.

        Returns:
            The parts that were not found, and the parts about which some member gave no definite
            answer.
        """
        orders = {part: self._search_order(part) for part in parts}
        unsure = set[Part]()
        silent = set[str]()
        while any(orders.values()):
            asked = defaultdict[str, list[Part]](list)
            for part, order in orders.items():
                asked[order.pop(0)].append(part)
            for node, batch in asked.items():
                node_use = min(use, Use.KEEP) if node in hits else use
                states = None if node in silent else (yield from self.states(node, batch, node_use))
                (silent if states is None else hits).add(node)
                for part, state in zip(batch, states or [PartState.BUSY] * len(batch), strict=True):
                    if state == PartState.STORED:
                        del orders[part]
                    elif state in _NOT_YET_KNOWN:
                        unsure.add(part)
        return list(orders), unsure

    def _search_order(self, part: Part) -> list[str]:
        order = self.placement.search_order(part)
        return self.best_first(self.placement.members(part)) + order if self._failures else order

    def states(self, node: str, parts: list[Part], use: Use) -> Procedure[bytes | None]:
        """Ask a node whether it has these parts, at most MAX_FOUND_PARTS of them.

        Return one `PartState` byte for each file, or None if the node does not answer.
        """
        ask = PartOp(node, FindParts(tuple(map(Part.pack, parts)), use))
        if not (yield from self._ask(ask)):
            return None
        assert isinstance(ask.result, PartStates)
        check(len(ask.result.states) == len(parts), "states of parts")
        if use != Use.NONE and PartState.BUSY in ask.result.states:
            self._note_queued()
        return ask.result.states


class _Meter:
    """Charges the time and the bytes of concurrent jobs to an `Allowance`.

    Opening a channel is free: it has a timeout of its own, after which the bytes take a detour. So
    are the round trips that a channel to a distant member needs to get up to speed.
    """

    def __init__(self, jobs: Sequence[PartTransfer]) -> None:
        self._jobs = jobs
        self._charged_s = 0.0
        self._credited_bytes = 0

    def charge(self, allowance: Allowance, now: float) -> None:
        """Record what has happened since the previous call."""
        waited_s = max(0.0, *[job.open_s(now) - job.timeouts.slack_s for job in self._jobs])
        moved_bytes = sum([job.bytes_so_far for job in self._jobs])
        allowance.spend(waited_s - self._charged_s, moved_bytes - self._credited_bytes)
        self._charged_s = waited_s
        self._credited_bytes = moved_bytes


def _run_together(jobs: Sequence[PartTransfer], own: int, seconds: float) -> list[threading.Thread]:
    """Run ``own`` jobs here and the others in threads; return those that run after ``seconds``.

    If the call fails or is interrupted, the threads finish their parts and their results are
    ignored.
    """
    ours = [*jobs[:own]]
    threads = []
    for job in jobs[own:]:
        thread = threading.Thread(target=job.run, name="tiercluster-transfer", daemon=True)
        try:
            thread.start()
            threads.append(thread)
        except RuntimeError:  # the process is out of threads, or is exiting
            ours.append(job)
    for job in ours:
        job.run()
    return _wait_for(threads, seconds)


def _wait_for(threads: list[threading.Thread], seconds: float) -> list[threading.Thread]:
    """Wait up to ``seconds`` for the threads, and return those that are still running."""
    until = monotonic() + seconds
    for thread in threads:
        thread.join(until - monotonic())
    return [thread for thread in threads if thread.is_alive()]
