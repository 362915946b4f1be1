"""Downloads a large value from the members that store its parts, straight into one buffer.

    the manifest --> are all parts there? --> each part, from the first member that has it

Several parts arrive at once. If a member fails, the next one continues at the piece where it ended.

A download can have three reasons to ask a member only after the others:

- The member is the key's owner, and has sent only the manifest of a value that it would normally
  send whole (`_owner_without_value`). This is known before the download begins.
- The member is much slower than another holder of the part. Either the client has measured that
  lately (`Speeds`, which all its downloads share), or this download has interrupted the member
  (`_abandoned_as_slow`), which it does only once for each member.
- The member has failed during this download (`Transfer.sort_by_failures`). This outweighs the other
  two reasons.

A member that has denied having a part is different: it is not asked for that part again until a
search of the cluster has shown that the part still exists (`_PendingRange.nodes_without_part`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import MovePart, PartState, Use, Via
from tiercluster.cluster.protocol.speeds import Measurement
from tiercluster.cluster.session.operations import check
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.operations.buffers import fill_new_buffer
from tiercluster.operations.interface import PartGone, Stalled
from tiercluster.operations.operations import GetOp, Operation
from tiercluster.operations.parts import RELAYED_PIECES, Manifest, Part, bytes_of
from tiercluster.operations.steps import Procedure
from tiercluster.values.sections import Buffer

from .channels import Channel
from .context import TransferContext
from .transfer import MAX_CHANNELS, PartTransfer, Transfer

KEEP_S = 1.0  # how often the nodes are reminded to keep the parts of a value being read
REPORTED_BYTES = 2**17  # how often a reader that follows a download is told about its progress

type Fill = Callable[[memoryview], Procedure[None]]

GONE = "the value was overwritten, deleted or lost while it was being read"
_ENDS_ATTEMPT = PartState.READY, PartState.FAILED  # after any other answer the next member is asked


class _Arrivals:
    """Reports how many bytes at the start of a buffer have arrived, while several threads fill it.

    Args:
        offset: The offset in the value at which the buffer begins.
        part_bytes: The size of the value's parts, each of which arrives in order.
        report: Takes the number of bytes. A late call may bring a lower number than an earlier one.
    """

    def __init__(self, offset: int, part_bytes: int, report: Callable[[int], None]) -> None:
        self._offset = offset
        self._part_bytes = part_bytes
        self._report = report
        self._end_by_part: dict[int, int] = {}  # by number; offsets in the value

    def note(self, part: Part, end_in_part: int) -> None:
        """Record that the wanted bytes of a part have arrived up to this offset."""
        self._end_by_part[part.number] = part.offset + end_in_part

        # Go from part to part, until the first byte that has not arrived.
        gapless_end = self._offset
        while True:
            part_number = gapless_end // self._part_bytes
            arrived_end = self._end_by_part.get(part_number, 0)
            if arrived_end <= gapless_end:
                break
            gapless_end = arrived_end
        self._report(gapless_end - self._offset)


@dataclass(slots=True)
class _PendingRange:
    """The bytes of one part of a large value that are still to be downloaded.

    Attributes:
        start: The offset in the part of the next byte to read.
        into: The unfilled rest of the destination buffer.
        arrivals: Is told about the bytes that have arrived, if somebody follows the download.
        nodes_without_part: The members that have said that they cannot serve the part.
    """

    part: Part
    start: int
    into: memoryview
    arrivals: _Arrivals | None = None
    nodes_without_part: set[str] = field(default_factory=set)

    @property
    def piece(self) -> memoryview:
        """The slice of the destination buffer that receives the next 1 MiB, or the rest."""
        return self.into[: bytes_of(1)]

    def advance(self, size_bytes: int) -> None:
        """Record that the next ``size_bytes`` have arrived."""
        self.start += size_bytes
        if self.arrivals is not None:
            self.arrivals.note(self.part, self.start)

        # Even an empty view of the buffer would make `BytesIO.getvalue` copy it.
        if size_bytes < len(self.into):
            self.into = self.into[size_bytes:]
        else:
            self.into = memoryview(b"")

    def receive(self, channel: Channel) -> None:
        """Fill the rest of the range from a channel, piece by piece."""
        while self.into:
            if self.arrivals is None:
                channel.receive_piece(self.piece)
            else:
                self._receive_in_steps(channel, self.arrivals)
            self.advance(len(self.piece))

    def _receive_in_steps(self, channel: Channel, arrivals: _Arrivals) -> None:
        """Receive the next piece, and report its bytes before it is complete.

        That is safe because the member has verified the whole piece before it began to send. If
        the member fails, the next one writes the same bytes again.
        """
        piece = self.piece
        channel.await_piece()
        for start in range(0, len(piece), REPORTED_BYTES):
            step = piece[start : start + REPORTED_BYTES]
            channel.receive(step)
            arrivals.note(self.part, self.start + start + len(step))


class _Receiving(NamedTuple):
    """A job, and the range that it downloads."""

    job: PartTransfer
    pending: _PendingRange


class Download:
    """Downloads one large value from the nodes that have its parts.

    ``manifest`` describes the files, and was read from ``encoded_key`` by the operation
    ``read``. The methods raise `PartGone` if a file is missing.
    """

    def __init__(
        self, context: TransferContext, read: Operation, encoded_key: bytes, manifest: Manifest
    ) -> None:
        self.encoded_key = encoded_key
        self.manifest = manifest
        self._transfer = Transfer(context, read)
        self._reminded_at: float | None = None
        self._speeds = context.speeds
        self._owner_without_value: str | None = None
        self._abandoned_as_slow: set[str] = set()  # the members that this download has interrupted

    def avoid_owner(self, read: GetOp) -> None:
        """Prefer other members to the key's owner, which has not sent the value with ``read``."""
        if not self._key_holders:
            return
        owner = self._key_holders[0]
        self._owner_without_value = owner

        # A late answer from a nearby owner means that it gave up waiting for its disk.
        waited_s = read.answer_times.pop(owner, 0.0)
        attempt = Measurement(bytes_of(1), waited_s)
        if not attempt.is_fast and not read.path.is_far:
            self._speeds.note(owner, attempt, monotonic())

    @property
    def _key_holders(self) -> tuple[str, ...]:
        """The members that hold the key and the value's first part, beginning with the owner."""
        return self._transfer.placement.holders(self.manifest.part(self.encoded_key, 0))

    def open(self) -> Procedure[memoryview | None]:
        """Note that the caller has just checked the value's files, and return None.

        This does no I/O. It only postpones the next keep-alive to the nodes.
        """
        self._reminded_at = monotonic()
        yield from ()
        return None

    def check(self) -> Procedure[None]:
        """Verify that all parts of the value exist, and have them kept for a moment.

        The nodes then keep the files even if the value is overwritten. The first call counts as a
        hit of the value. A missing file raises `PartGone`.
        """
        use = Use.HIT if self._reminded_at is None else Use.KEEP
        try:
            is_complete = yield from self._transfer.has_all_parts(
                self.encoded_key, self.manifest, use
            )
            if not is_complete:
                raise PartGone(GONE)
        finally:
            self._reminded_at = monotonic()

    def keep(self) -> Procedure[None]:
        """Remind the nodes to keep the value's parts, at most every KEEP_S, ignoring errors.

        A slow reader's own fetches are too rare, and reach too few nodes, to keep the parts of an
        overwritten value alive.
        """
        if self._reminded_at is None or monotonic() >= self._reminded_at + KEEP_S:
            with suppress(TierclusterError):  # the parts still needed may be on other nodes
                yield from self.check()

    def whole(self, is_writable: bool, fill: Fill | None = None) -> Procedure[Buffer]:
        """Download the whole value, as bytes or as a writable buffer that can back arrays.

        ``fill``, if given, is called with the new buffer, and must `read` the value into it.
        """
        yield from self.check()

        size_bytes = self.manifest.value_bytes
        read_from_start = fill or partial(self.read, 0)
        try:
            return (
                yield from fill_new_buffer(size_bytes, read_from_start, is_writable=is_writable)
            )
        except Stalled:
            # Suppose that the owner has already failed to include this value in its reply, and that
            # no other node holds the key. Then the value's only disk hangs. Report a miss, as for
            # an ordinary entry on that disk.
            is_only_on_stalled_owner = self._key_holders == (self._owner_without_value,)
            if is_only_on_stalled_owner:
                raise PartGone(GONE) from None
            raise

    def read(
        self, offset: int, into: memoryview, on_filled: Callable[[int], None] | None = None
    ) -> Procedure[None]:
        """Fill the buffer with the value's bytes from ``offset`` on.

        The range must begin at a multiple of 1 MiB, and end at one or at the end of the value.
        ``on_filled`` is called from any thread with a number of bytes at the start of the buffer
        that are complete. Those numbers may come out of order.
        """
        return self.read_stored(offset, into, on_filled)

    def read_stored(
        self, offset: int, into: memoryview, on_arrival: Callable[[int], None] | None = None
    ) -> Procedure[None]:
        """Fill the buffer with the bytes of the value's files, with the same limits as `read`.

        ``on_arrival`` is called from any thread with the number of bytes at the start of the buffer
        that have arrived. Its last call may be out of date, but one of its calls has them all.
        """
        arrivals = None
        if on_arrival is not None:
            arrivals = _Arrivals(offset, self.manifest.part_bytes, on_arrival)

        reaches_end_of_value = offset + len(into) == self.manifest.size_bytes
        ranges = list[_PendingRange]()
        self._transfer.restart_timeouts()

        while ranges or into:
            # Split ranges off the front of the buffer, until each channel has one to download.
            while into and len(ranges) < MAX_CHANNELS:
                part_number, start_in_part = divmod(offset, self.manifest.part_bytes)
                part = self.manifest.part(self.encoded_key, part_number)
                range_bytes = min(part.size_bytes - start_in_part, len(into))
                ranges.append(_PendingRange(part, start_in_part, into[:range_bytes], arrivals))
                offset += range_bytes
                into = into[range_bytes:]

            yield from self._transfer.back_off()
            yield from self._transfer.update_map()
            yield from self._run_round(ranges, is_last=reaches_end_of_value and not into)
            ranges = [pending for pending in ranges if pending.into]

    def _run_round(self, ranges: list[_PendingRange], *, is_last: bool) -> Procedure[None]:
        """Make one attempt to download each of these byte ranges of a large value.

        While bytes arrive, the nodes are reminded not to delete the value. ``is_last`` says that
        these ranges end the value, so that no reminder is needed once they are complete.
        """
        downloads = list[_Receiving]()
        previous_offsets = [pending.start for pending in ranges]

        def note_any_progress() -> Procedure[None]:
            """If bytes have arrived since the last call, keep the value and restart the timeout."""
            nonlocal previous_offsets
            offsets = [pending.start for pending in ranges]
            if offsets == previous_offsets:
                return
            previous_offsets = offsets

            has_more_to_read = not is_last or any(pending.into for pending in ranges)
            if has_more_to_read:
                yield from self.keep()
            self._transfer.note_progress()

        def while_waiting() -> Procedure[None]:
            self._abandon_slow_members(downloads)
            return note_any_progress()

        for pending in ranges:
            yield from self._request_range(pending, downloads)

        abandoned_before = self._abandoned_as_slow.copy()
        jobs = [download.job for download in downloads]
        yield from self._transfer.run_jobs(jobs, while_waiting, watches_speed=True)

        # Record each member's speed. For an abandoned member, that has been done already.
        abandoned_in_this_round = self._abandoned_as_slow - abandoned_before
        now = monotonic()
        for node, node_downloads in _group_by_member(downloads).items():
            speed = self._measure(node, node_downloads, now)
            has_failed = any(download.job.error for download in node_downloads)
            # A quick failure must not make the member look fast.
            is_meaningful = speed.seconds > 0 and not (has_failed and speed.is_fast)
            if is_meaningful and node not in abandoned_in_this_round:
                self._speeds.note(node, speed, now)

        yield from note_any_progress()

    def _request_range(
        self, pending: _PendingRange, downloads: list[_Receiving]
    ) -> Procedure[None]:
        """Ask one member after another for a byte range, until one serves it or fails.

        If the bytes will come over a channel, the job for them is appended to ``downloads``.
        """
        nodes = self._members_to_ask(pending)
        if not nodes:
            # Every member has denied having the part, but it may have been moving between them.
            lost_parts = yield from self._transfer.find_lost_parts([pending.part], Use.KEEP)
            if lost_parts:
                raise PartGone(GONE)
            pending.nodes_without_part.clear()  # the next round asks them all again
            return

        for node in nodes:
            state = yield from self._request_from(node, pending, downloads)
            if state in _ENDS_ATTEMPT:
                return

    # --- the choice of a member -------------------------------------------------------------------

    def _members_to_ask(self, pending: _PendingRange) -> list[str]:
        """Return the members that may have the range, in the order in which to try them.

        Members that are expected to be slow come after the others, and failed members come last.
        """

        def is_expected_to_be_slow(node: str) -> bool:
            return node == self._owner_without_value or self._is_slow(node, pending)

        members = self._transfer.placement.members(pending.part)
        candidates = [node for node in members if node not in pending.nodes_without_part]
        candidates.sort(key=is_expected_to_be_slow)
        return self._transfer.sort_by_failures(candidates)

    def _is_slow(self, node: str, pending: _PendingRange) -> bool:
        """Return whether the member is known to be much slower than another holder of the range."""
        if node in self._abandoned_as_slow:
            return bool(self._other_holders(node, pending))
        if node not in self._speeds.suspects:
            return False
        return self._speeds.is_avoided(node, self._other_holders(node, pending), monotonic())

    def _other_holders(self, node: str, pending: _PendingRange) -> list[str]:
        """Return the holders that could serve the range instead of ``node``.

        Holders are left out if they are missing the part, have been too slow, or have failed.
        """
        placement = self._transfer.placement
        excluded = {node, *pending.nodes_without_part, *self._abandoned_as_slow}
        return [
            other
            for other in placement.holders(pending.part)
            if other in placement.durable
            and other not in excluded
            and not self._transfer.has_failed(other)
        ]

    def _abandon_slow_members(self, downloads: list[_Receiving]) -> None:
        """Stop the running downloads of parts that another member would deliver much sooner."""
        now = monotonic()
        running = [download for download in downloads if download.job.ended_at is None]
        for node, node_downloads in _group_by_member(running).items():
            path = self._transfer.path_to(node)
            min_observed_s = self._transfer.slow_after_s
            if path.is_far:
                min_observed_s += path.slack_s

            speed = self._measure(node, node_downloads, now)
            is_too_early_to_judge = speed.seconds < min_observed_s
            if node in self._abandoned_as_slow or is_too_early_to_judge:
                continue

            # A job is slow only in comparison with the other members that have the same part.
            slow_jobs = [
                job
                for job, pending in node_downloads
                if self._speeds.is_much_slower(node, speed, self._other_holders(node, pending), now)
            ]
            if slow_jobs:
                for job in slow_jobs:
                    job.abandon()
                self._abandoned_as_slow.add(node)
                self._speeds.note(node, speed, now)
                self._transfer.restart_timeouts()

    def _measure(self, node: str, downloads: list[_Receiving], now: float) -> Measurement:
        """Return what a member's concurrent jobs have delivered together."""
        size_bytes = sum([job.bytes_so_far for job, _ in downloads])
        if any(pending.into for _, pending in downloads):
            size_bytes += bytes_of(1)  # a member sends nothing until it has read a whole piece
        seconds = max([job.seconds_open(now) for job, _ in downloads])
        return Measurement(size_bytes, seconds, self._transfer.path_to(node).is_far)

    # --- requests ---------------------------------------------------------------------------------

    def _request_from(
        self, node: str, pending: _PendingRange, downloads: list[_Receiving]
    ) -> Procedure[int]:
        """Request a byte range of a large value from one node, and return its `PartState` answer.

        If the bytes will come over a channel, a job that receives them is appended to
        ``downloads``. Otherwise the reply brings the next bytes, which are copied into ``pending``.
        """
        path = self._transfer.path_to(node)
        via = self._choose_via(node)
        size_bytes = len(pending.into)
        if via is Via.RELAY:
            # The bytes come in the reply itself. Ask a distant node for more, to save round trips.
            is_distant = path.slack_s > 0
            max_pieces = RELAYED_PIECES if is_distant else 1
            size_bytes = min(size_bytes, bytes_of(max_pieces))

        fields = MovePart(pending.part.pack(), pending.start, pending.start + size_bytes, via)
        sent_at = monotonic()
        answer, body = yield from self._transfer.request_move(node, fields)

        if answer.state == PartState.READY and via is Via.CHANNEL:
            job = self._transfer.create_job(node, answer.ticket, pending.receive)
            if job is not None:
                downloads.append(_Receiving(job, pending))
        elif answer.state == PartState.READY:
            check(len(body) == size_bytes, "size of a piece")
            pending.into[:size_bytes] = body
            pending.advance(size_bytes)
            self._transfer.note_progress()
            now = monotonic()
            self._speeds.note(node, Measurement(size_bytes, now - sent_at, path.is_far), now)
        elif answer.state not in (PartState.BUSY, PartState.QUEUED, PartState.FAILED):
            pending.nodes_without_part.add(node)  # Asking this node again would not help.
        return answer.state

    def _choose_via(self, node: str) -> Via:
        """Return whether to download from a member over a channel, or in its replies (relayed)."""
        usual_via = self._transfer.via(node)

        # Relay only if the network itself is slow (`is_far`). If slow answers were enough, an
        # overload would feed itself:
        # 1. Many readers make a node answer slowly.
        # 2. They take the node for distant, and have its serving thread relay their values.
        # 3. That thread falls further behind, until the node loses its lease.
        has_single_part = len(self.manifest.numbers) == 1
        if self._transfer.path_to(node).is_far and has_single_part:
            return Via.RELAY  # a new channel would take a dozen round trips to get up to speed
        return usual_via


def _group_by_member(downloads: Iterable[_Receiving]) -> dict[str, list[_Receiving]]:
    by_member = defaultdict[str, list[_Receiving]](list)
    for download in downloads:
        by_member[download.job.node].append(download)
    return by_member
