"""Reading a large value: its parts come from several members at once, straight into one buffer.

    the manifest --> are all parts there? --> each part, from the first member that has it

If a member fails, the next one continues at the piece where it ended. The same happens if a
member is much slower than another holder of the part (`Speeds`), but only once for each member.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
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
from .transfer import MAX_CHANNELS, PartTransfer, Transfer, TransferContext

KEEP_S = 1.0  # how often the nodes are reminded to keep the parts of a value being read

GONE = "the value was overwritten, deleted or lost while it was being read"
_TRIED = PartState.READY, PartState.FAILED  # after any other answer the next member is asked


@dataclass(slots=True)
class _Range:
    """The bytes of one part of a large value that are still to be downloaded.

    Attributes:
        start: The offset in the part of the next byte to read.
        into: The unfilled rest of the destination buffer.
        lacking: The members that have said that they cannot serve the part.
    """

    part: Part
    start: int
    into: memoryview
    lacking: set[str] = field(default_factory=set)

    @property
    def piece(self) -> memoryview:
        """The slice of the destination buffer that receives the next 1 MiB, or the rest."""
        return self.into[: bytes_of(1)]

    def advance(self, size_bytes: int) -> None:
        self.start += size_bytes
        # Even an empty view of the buffer would make `BytesIO.getvalue` copy it.
        self.into = self.into[size_bytes:] or memoryview(b"")

    def receive(self, channel: Channel) -> None:
        while self.into:
            channel.receive_piece(self.piece)
            self.advance(len(self.piece))


class _Receiving(NamedTuple):
    """A job, and the range that it downloads."""

    job: PartTransfer
    wanted: _Range


class Download:
    """Downloads one large value from the nodes that have its parts.

    ``manifest`` describes the files, and was read from ``encoded_key`` by the operation
    ``read``. The methods raise `PartGone` if a file is missing.
    """

    def __init__(
        self, access: TransferContext, read: Operation, encoded_key: bytes, manifest: Manifest
    ) -> None:
        self.encoded_key = encoded_key
        self.manifest = manifest
        self._transfer = Transfer(access, read)
        self._kept_at: float | None = None
        self._speeds = access.speeds
        self._avoided: tuple[str, ...] = ()
        self._abandoned: set[str] = set()  # the members that this download has found too slow

    def avoid_owner(self, read: GetOp) -> None:
        """Prefer other members to the key's owner, which has not sent the value with ``read``."""
        self._avoided = self._first_holders[:1]
        for owner in self._avoided:
            waited_s = read.answer_times.pop(owner, 0.0)
            # A late answer from a near owner means that it gave up waiting for its disk.
            attempt = Measurement(bytes_of(1), waited_s)
            if not attempt.is_fast and not read.path.is_far:
                self._speeds.note(owner, attempt, monotonic())

    @property
    def _first_holders(self) -> tuple[str, ...]:
        return self._transfer.placement.holders(self.manifest.part(self.encoded_key, 0))

    def open(self) -> Procedure[memoryview | None]:
        """Note that the caller has just checked the value's files, and return None.

        This does no I/O. It only postpones the next keep-alive to the nodes.
        """
        self._kept_at = monotonic()
        yield from ()
        return None

    def check(self) -> Procedure[None]:
        """Verify that all parts of the value exist, and have them kept for a moment.

        The nodes then keep the files even if the value is overwritten. The first call counts as a
        hit of the value. A missing file raises `PartGone`.
        """
        use = Use.HIT if self._kept_at is None else Use.KEEP
        try:
            if not (yield from self._transfer.is_whole(self.encoded_key, self.manifest, use)):
                raise PartGone(GONE)
        finally:
            self._kept_at = monotonic()

    def keep(self) -> Procedure[None]:
        """Remind the nodes to keep the value's parts, at most every KEEP_S, ignoring errors.

        A slow reader's own fetches are too rare, and reach too few nodes, to keep the parts of an
        overwritten value alive.
        """
        if self._kept_at is None or monotonic() >= self._kept_at + KEEP_S:
            with suppress(TierclusterError):  # the parts still needed may be on other nodes
                yield from self.check()

    def whole(self, is_writable: bool) -> Procedure[Buffer]:
        """Download the whole value, as bytes or as a writable buffer that can back arrays."""
        yield from self.check()
        fill = partial(self.read, 0)
        try:
            return (
                yield from fill_new_buffer(self.manifest.size_bytes, fill, is_writable=is_writable)
            )
        except Stalled:
            if not self._avoided or self._avoided != self._first_holders:
                raise
            raise PartGone(GONE) from None  # its only disk hangs, so it is a miss, like an entry

    def read(self, offset: int, into: memoryview) -> Procedure[None]:
        """Fill the buffer with the value's bytes from ``offset`` on.

        The range must begin at a multiple of 1 MiB, and end at one or at the end of the value.
        """
        transfer = self._transfer
        ranges = list[_Range]()
        end = offset + len(into)
        transfer.start_anew()
        while (ranges := [wanted for wanted in ranges if wanted.into]) or into:
            while into and len(ranges) < MAX_CHANNELS:
                number, start = divmod(offset, self.manifest.part_bytes)
                part = self.manifest.part(self.encoded_key, number)
                ranges.append(_Range(part, start, some := into[: part.size_bytes - start]))
                offset = offset + len(some)
                into = into[len(some) :]
            yield from transfer.next_round()
            yield from transfer.update_map()
            yield from self._round(ranges, is_last=not into and end == self.manifest.size_bytes)

    def _round(self, ranges: list[_Range], *, is_last: bool) -> Procedure[None]:
        """Make one attempt to download each of these byte ranges of a large value.

        While bytes arrive, the nodes are reminded not to delete the value. ``is_last`` says that
        these ranges end the value, so that no reminder is needed once they are complete.
        """
        transfer = self._transfer
        jobs = list[_Receiving]()
        seen = [pending.start for pending in ranges]

        def keep_if_moving() -> Procedure[None]:
            if seen != (starts := [pending.start for pending in ranges]):
                seen[:] = starts
                if any(pending.into for pending in ranges) or not is_last:
                    yield from self.keep()
                transfer.note_progress()

        def watch() -> Procedure[None]:
            self._abandon_slow_members(jobs)
            return keep_if_moving()

        for wanted in ranges:
            nodes = self._members_to_ask(wanted)
            if not nodes:
                if not (yield from transfer.find([wanted.part], Use.KEEP)):
                    raise PartGone(GONE)
                wanted.lacking.clear()
            for node in nodes:
                if (yield from self._ask(node, wanted, jobs)) in _TRIED:
                    break
        abandoned_before = self._abandoned.copy()
        yield from transfer.run([job for job, _ in jobs], watch, is_watched=True)
        self._note_speeds(jobs, noted=self._abandoned - abandoned_before)
        yield from keep_if_moving()

    # --- the choice of a member -------------------------------------------------------------------

    def _members_to_ask(self, wanted: _Range) -> list[str]:
        """Return the members that may have the range, in the order in which to try them."""
        members = self._transfer.placement.members(wanted.part)
        members = [node for node in members if node not in wanted.lacking]
        members.sort(key=lambda node: node in self._avoided or self._is_slow(node, wanted))
        return self._transfer.best_first(members)

    def _is_slow(self, node: str, wanted: _Range) -> bool:
        """Return whether the member is known to be much slower than another holder of the range."""
        if node in self._abandoned:
            return bool(self._alternatives(node, wanted))
        if node not in self._speeds.suspects:
            return False
        return self._speeds.is_avoided(node, self._alternatives(node, wanted), monotonic())

    def _alternatives(self, node: str, wanted: _Range) -> list[str]:
        """Return the other holders of the range that have not let this download down."""
        placement = self._transfer.placement
        excluded = {node, *wanted.lacking, *self._abandoned}
        return [
            other
            for other in placement.holders(wanted.part)
            if other in placement.durable
            and other not in excluded
            and not self._transfer.has_failed(other)
        ]

    def _abandon_slow_members(self, jobs: list[_Receiving]) -> None:
        """Stop the running jobs that another holder would finish much sooner."""
        now = monotonic()
        running = [receiving for receiving in jobs if receiving.job.ended_at is None]
        for node, own in _by_member(running).items():
            path = self._transfer.path_to(node)
            proof_s = self._transfer.proof_s + (path.slack_s if path.is_far else 0.0)
            read = self._measure(node, own, now)
            if node in self._abandoned or read.seconds < proof_s:
                continue

            too_slow = [
                job
                for job, wanted in own
                if self._speeds.is_much_slower(node, read, self._alternatives(node, wanted), now)
            ]
            for job in too_slow:
                job.abandon()
            if too_slow:
                self._abandoned.add(node)
                self._speeds.note(node, read, now)
                self._transfer.start_anew()

    def _note_speeds(self, jobs: list[_Receiving], noted: set[str]) -> None:
        """Record the speed of each member in a finished round, except those ``noted`` already."""
        now = monotonic()
        for node, own in _by_member(jobs).items():
            read = self._measure(node, own, now)
            has_failed_quickly = read.is_fast and any(job.error for job, _ in own)
            if node not in noted and read.seconds > 0 and not has_failed_quickly:
                self._speeds.note(node, read, now)

    def _measure(self, node: str, own: list[_Receiving], now: float) -> Measurement:
        """Return what a member's concurrent jobs have delivered together."""
        size_bytes = sum([job.bytes_so_far for job, _ in own])
        if any(wanted.into for _, wanted in own):
            size_bytes += bytes_of(1)  # a member sends nothing until it has read a whole piece
        seconds = max([job.open_s(now) for job, _ in own])
        return Measurement(size_bytes, seconds, self._transfer.path_to(node).is_far)

    # --- requests ---------------------------------------------------------------------------------

    def _ask(self, node: str, wanted: _Range, jobs: list[_Receiving]) -> Procedure[int]:
        """Request a byte range of a large value from one node, and return its `PartState` answer.

        If the bytes will come over a dedicated TCP connection, a job that receives them is appended
        to ``jobs``. Otherwise the reply brings the next bytes, which are copied into ``wanted``.
        """
        path = self._transfer.path_to(node)
        via = self._transfer.via(node)
        # Slow answers alone must not decide this, or an overload would feed itself:
        # 1. Many readers make a node answer slowly.
        # 2. They take it for distant, and have its serving thread relay their values.
        # 3. That thread falls further behind, until the node loses its lease.
        if path.is_far and len(self.manifest.numbers) == 1:
            via = Via.RELAY  # a new channel would take a dozen round trips to get up to speed
        size_bytes = len(wanted.into)
        if via is Via.RELAY:
            size_bytes = min(size_bytes, bytes_of(RELAYED_PIECES if path.slack_s else 1))
        fields = MovePart(wanted.part.pack(), wanted.start, wanted.start + size_bytes, via)
        began = monotonic()
        answer, body = yield from self._transfer.move(node, fields)
        if answer.state == PartState.READY and via is Via.CHANNEL:
            if job := self._transfer.job(node, answer.ticket, wanted.receive):
                jobs.append(_Receiving(job, wanted))
        elif answer.state == PartState.READY:
            check(len(body) == size_bytes, "size of a piece")
            wanted.into[:size_bytes] = body
            wanted.advance(size_bytes)
            self._transfer.note_progress()
            now = monotonic()
            self._speeds.note(node, Measurement(size_bytes, now - began, path.is_far), now)
        elif answer.state not in (PartState.BUSY, PartState.QUEUED, PartState.FAILED):
            wanted.lacking.add(node)
        return answer.state


def _by_member(jobs: Iterable[_Receiving]) -> dict[str, list[_Receiving]]:
    by_member = defaultdict[str, list[_Receiving]](list)
    for receiving in jobs:
        by_member[receiving.job.node].append(receiving)
    return by_member
