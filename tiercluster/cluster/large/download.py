"""Reading a large value: its parts come from several members at once, straight into one buffer.

    the manifest --> are all parts there? --> each part, from the first member that has it

If a member fails, the next one continues at the piece where it ended.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from tiercluster.cluster.protocol.messages import MovePart, PartState, Use, Via
from tiercluster.cluster.session.operations import check
from tiercluster.common.clock import monotonic
from tiercluster.errors import TierclusterError
from tiercluster.operations.buffers import filled
from tiercluster.operations.interface import PartGone, Stalled
from tiercluster.operations.operations import Operation
from tiercluster.operations.parts import RELAYED_PIECES, Manifest, Part, bytes_of
from tiercluster.operations.steps import Procedure
from tiercluster.values.sections import Buffer

from .channels import Channel
from .transfer import MAX_CHANNELS, Access, Job, Transfer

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


class Download:
    """Downloads one large value from the nodes that have its parts.

    ``manifest`` describes the files, and was read from ``encoded_key`` by the operation
    ``read``. The methods raise `PartGone` if a file is missing.
    """

    def __init__(
        self, access: Access, read: Operation, encoded_key: bytes, manifest: Manifest
    ) -> None:
        self.encoded_key = encoded_key
        self.manifest = manifest
        self._transfer = Transfer(access, read)
        self._kept_at: float | None = None
        self._avoided: tuple[str, ...] = ()

    def avoid_owner(self) -> None:
        """Read from the key's owner only if no other member can serve the value."""
        self._avoided = self._first_holders[:1]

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
            return (yield from filled(self.manifest.size_bytes, fill, is_writable=is_writable))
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
        jobs = list[Job]()
        seen = [pending.start for pending in ranges]

        def keep_if_moving() -> Procedure[None]:
            if seen != (starts := [pending.start for pending in ranges]):
                seen[:] = starts
                if any(pending.into for pending in ranges) or not is_last:
                    yield from self.keep()
                transfer.note_progress()

        for wanted in ranges:
            members = transfer.placement.members(wanted.part)
            members = sorted(members, key=self._avoided.__contains__)
            nodes = transfer.best_first(node for node in members if node not in wanted.lacking)
            if not nodes:
                if not (yield from transfer.find([wanted.part], Use.KEEP)):
                    raise PartGone(GONE)
                wanted.lacking.clear()
            for node in nodes:
                if (yield from self._ask(node, wanted, jobs)) in _TRIED:
                    break
        yield from transfer.run(jobs, keep_if_moving)
        yield from keep_if_moving()

    def _ask(self, node: str, wanted: _Range, jobs: list[Job]) -> Procedure[int]:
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
        answer, body = yield from self._transfer.move(node, fields)
        if answer.state == PartState.READY and via is Via.CHANNEL:
            jobs += filter(None, [self._transfer.job(node, answer.ticket, wanted.receive)])
        elif answer.state == PartState.READY:
            check(len(body) == size_bytes, "size of a piece")
            wanted.into[:size_bytes] = body
            wanted.advance(size_bytes)
            self._transfer.note_progress()
        elif answer.state not in (PartState.BUSY, PartState.QUEUED, PartState.FAILED):
            wanted.lacking.add(node)
        return answer.state
