"""Writing a large value: its parts go to their holders, and then one small write makes it visible.

    for each part and holder: reserve room, send --> are they all still there? --> the manifest

Over a slow link each part is first sent only once. Its holder copies it to the others, as it would
after a failure, and the writer sends only those copies that are still missing then.

The manifest is an ordinary entry, so whatever holds for a key holds for the whole value. No client
ever deletes a part: nodes remove those that have neither a lease nor a manifest.

A short upload sends its lease along with its parts, and each node times it on its own clock. The
holders of the key end that lease when they see the manifest, so it usually costs no request. A long
upload keeps its lease in an entry, where one renewal reaches all copies of all parts.
"""

from __future__ import annotations

import os
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate, chain, islice

from tiercluster.cluster.protocol.messages import (
    MAX_FOUND_PARTS,
    Evicts,
    FindParts,
    Kind,
    Mode,
    MovePart,
    PartState,
    StatusQuery,
    Use,
    Via,
)
from tiercluster.cluster.protocol.node_status import TierNote, decode_status
from tiercluster.cluster.session.operations import MapOp, NodeOp, check, router_of
from tiercluster.common.clock import monotonic
from tiercluster.errors import DeadlineExceeded, TierclusterError, Unavailable, ValueTooLarge
from tiercluster.operations.interface import Commit, NotKept
from tiercluster.operations.operations import DeleteOp, Operation, StoreOp, TouchOp
from tiercluster.operations.parts import (
    ID_BYTES,
    PART_PIECES,
    Manifest,
    Part,
    bytes_of,
    lease_key,
    pieces,
    value_id,
)
from tiercluster.operations.steps import Pause, Procedure, with_deadline
from tiercluster.tiermap import NodeState
from tiercluster.values.pieces import Piece, view_of
from tiercluster.values.serialization import (
    MANIFEST,
    RAW_FLAGS,
    Large,
    Metadata,
    in_envelope,
    in_one_entry,
)

from .channels import Channel
from .transfer import (
    MAX_CHANNELS,
    DiskSizes,
    DiskTooSlow,
    PartOp,
    PartTransfer,
    Transfer,
    TransferContext,
)

LEASE_S = 30.0  # a crashed writer's parts are removed when its lease expires
RENEW_S = 4.0  # less than the time for which nodes spare a new part from eviction
CHEAP_S = 1.0  # a cached function that takes less does not wait for a saturated disk
MAX_SHORT_PARTS = 3  # with more, a lease entry takes fewer requests than telling their holders
BRIEF_PIECES = 2  # a near writer has sent this much long before its lease needs a renewal
MAX_UNCOPIED_S = 2.0  # how long a distant writer waits while the holders copy none of its parts
COPIED_POLL_S = 0.1
DISK_SHARE = 0.8  # the largest fraction of the cluster's disk space that one value may take
MIN_DISK_PIECES = 16  # a smaller disk does not count
MIN_DISK_PARTS = 8  # parts shrink until the smallest disk holds this many, so that they can fill it

NO_DISK = "no disk could store a part of the value: they are failing, drained, full or too busy"
OVER_QUOTA = "the value does not fit the quota of its namespace: see `tiercluster namespaces`"
LOST = "a part of the value was lost or evicted before the rest was stored"
NOT_WORTH = "the disk is full of values that would take much longer to compute again"
GIVEN_UP = "the cluster abandoned the value: its writer paused for too long, or a node was lost"


def store(
    access: TransferContext, encoded_key: bytes, value: Large, commit: Commit
) -> Procedure[int]:
    """Upload a large value as files, and return the version that ``commit`` returns.

    ``commit`` stores the description of those files under the key. See `Upload` for the errors.
    """
    storing = _store(access, encoded_key, value, commit)
    return access.uploads.in_turn(storing, access.timeout)


def _store(
    access: TransferContext, encoded_key: bytes, value: Large, commit: Commit
) -> Procedure[int]:
    upload = Upload(access, encoded_key, value.metadata, may_be_entry=value.may_be_entry)
    try:
        if value.may_be_entry and access.uploads.has_stalled:
            raise NotKept(NO_DISK)
        yield from upload.send(value.buffers, is_all=True)
        return (yield from upload.finish(value.flags, commit))
    except (NotKept, ValueTooLarge) as error:
        if isinstance(error, DiskTooSlow):
            access.uploads.note_stall()
        # Some values go to files only for speed, and fit an ordinary entry as well.
        if (entry := in_one_entry(value)) is None:
            raise
    return (yield from commit(entry))


class _Content:
    """Buffers as one sequence of bytes, which begins at ``offset`` in its value."""

    def __init__(self, buffers: Sequence[Piece], offset: int) -> None:
        self._buffers = buffers
        self._starts = list(accumulate(map(len, buffers), initial=offset))
        self.end = self._starts[-1]

    def views(self, start: int, end: int) -> Iterator[memoryview]:
        """Yield the bytes between these offsets in the value, without copying them."""
        index = bisect_right(self._starts, start) - 1
        while (first := self._starts[index]) < end:
            yield view_of(self._buffers[index])[max(start - first, 0) : end - first]
            index += 1


@dataclass(slots=True)
class _Outgoing:
    """The progress of uploading one part of a large value to its nodes.

    Attributes:
        written: The bytes confirmed by each member that has reserved room for the part.
        farthest: The most bytes that any attempt has sent to each member. A retry counts as
            progress only once it gets further.
        refused: For each member that had no disk or no room, the map version at that time.
        why_refused: The error message to use if all members refuse the part.
        may_wait: A member may have refused only so that we go around its silent disk. If all
            refuse, they are asked again, and then wait for their disks.
    """

    part: Part
    content: _Content
    written: dict[str, int] = field(default_factory=dict)
    farthest: Counter[str] = field(default_factory=Counter)
    refused: dict[str, int] = field(default_factory=dict)
    why_refused: str = NO_DISK
    may_wait: bool = False

    @property
    def copies(self) -> list[str]:
        """The members that have stored the whole part."""
        return [node for node, size in self.written.items() if size == self.part.size_bytes]

    def views(self, start: int, end: int) -> Iterator[memoryview]:
        return self.content.views(self.part.offset + start, self.part.offset + end)

    def send(self, channel: Channel) -> None:
        channel.store(self.views(0, self.part.size_bytes))


class Upload:
    """The upload of one large value to the cluster.

    ``pause_s`` is the longest time that the caller may take between two method calls.
    ``may_be_entry`` says that the caller can store the value as an entry instead, so that a slow
    disk is not worth waiting for.

    The methods raise ValueTooLarge if the cluster's disks are too small, and `NotKept` if the disks
    have not kept all parts. After any error the upload cannot be continued.
    """

    _transfer: Transfer  # set once the upload has begun

    def __init__(
        self,
        access: TransferContext,
        encoded_key: bytes,
        metadata: Metadata,
        pause_s: float = 0.0,
        *,
        may_be_entry: bool = False,
    ) -> None:
        self._access = access
        self._may_be_entry = may_be_entry
        self._key = encoded_key
        self._metadata = metadata
        self._id = value_id(encoded_key, os.urandom(ID_BYTES))
        self._lease = lease_key(self._id, encoded_key)
        self._lease_s = LEASE_S + 3 * access.timeout
        self._pause_s = pause_s
        self._renewed_at = 0.0
        self._has_lease_entry = False
        self._leased: list[_Outgoing] = []  # the parts that were sent with a lease of their own
        self._disks: _Disks | None = None  # None until the upload has begun
        self.size_bytes = self._part_bytes = 0
        self._is_far = False

    def expect(self, size_bytes: int) -> Procedure[None]:
        """Begin the upload if necessary, and check that the disks could hold this many bytes."""
        return self._or_abandon(self._expect(size_bytes))

    def send(self, buffers: Sequence[Piece], *, is_all: bool = False) -> Procedure[None]:
        """Upload the next bytes of the value, without copying them.

        Args:
            buffers: The bytes. All calls but the last must bring the same number of MiB, which must
                be a power of two. A call without bytes is only a keep-alive.
            is_all: Whether the buffers are the whole value, so that this is the only call.
        """
        if not any(map(len, buffers)):
            return self._renew_if_due()
        return self._or_abandon(self._send(_Content(buffers, self.size_bytes), is_all))

    def _renew_if_due(self) -> Procedure[None]:
        if self._disks is not None and monotonic() >= self._renewed_at + RENEW_S:
            yield from self._renew(self._lease_s + self._pause_s)

    def finish(self, flags: int, commit: Commit) -> Procedure[int]:
        manifest = Manifest(flags, self.size_bytes, self._part_bytes, self._id)
        yield from self._or_abandon(self._confirm(manifest))
        # If this fails the lease is left to expire, because the manifest may still arrive.
        storing = commit(in_envelope(manifest.pack(), MANIFEST, self._metadata))
        version = yield from with_deadline(self._renewed_at + self._lease_s - RENEW_S, storing)
        holders = self._transfer.placement.holders(manifest.part(self._key, 0))
        yield from self._release(informed=holders if version else ())
        return version

    def abandon(self) -> Procedure[None]:
        """End the lease. The nodes then keep the files only if the value was committed."""
        return self._release(informed=())

    # --- the lease --------------------------------------------------------------------------------

    def _release(self, informed: Sequence[str]) -> Procedure[None]:
        """End the lease, of which the ``informed`` members know from the manifest."""
        parts = {
            node: outgoing.part
            for outgoing in self._leased
            for node in (*outgoing.written, *outgoing.farthest)
        }
        with suppress(TierclusterError):  # the lease will expire anyway
            if self._has_lease_entry:
                yield DeleteOp((self._lease,))
            for node, part in parts.items():
                if node not in informed and not self._transfer.has_failed(node):
                    yield PartOp(node, FindParts((part.pack(),), ends_lease=True))

    def _or_abandon(self, procedure: Procedure[None]) -> Procedure[None]:
        try:
            yield from procedure
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException as error:
            if isinstance(error, NotKept | ValueTooLarge) or not isinstance(error, Exception):
                # Not after other errors: the cluster is failing then, and releasing the lease would
                # take another timeout.
                yield from self.abandon()
            raise

    def _expect(self, size_bytes: int) -> Procedure[None]:
        if self._disks is None:
            self._renewed_at = monotonic()
            known = MapOp(unless_owner_of=self._key)
            known.is_transfer = True
            yield known
            self._disks = _Disks(known, self._access.disk_sizes)
            self._transfer = Transfer(self._access, known, may_be_entry=self._may_be_entry)
            # A far writer would have chosen the entry, so slow answers then come from a busy node.
            self._is_far = known.path.slack_s > 0 and not self._may_be_entry
        yield from self._disks.require(size_bytes)

    def _confirm(self, manifest: Manifest) -> Procedure[None]:
        is_short = not self._has_lease_entry and monotonic() < self._renewed_at + RENEW_S
        if is_short:  # the holders have only just confirmed the parts
            return
        self._transfer.start_anew()
        if not (yield from self._transfer.is_whole(self._key, manifest, Use.NONE)):
            raise NotKept(LOST)
        # The lease must have lasted until now, and must outlast the call that stores the manifest:
        # 1. This process is paused, and its lease expires. A node finds no manifest either.
        # 2. We go on, and find all parts there.
        # 3. That node removes its parts, and we acknowledge a value that nobody can read.
        yield from self._renew(self._lease_s)

    def _renew(self, lease_s: float) -> Procedure[None]:
        return self._touch_entry(lease_s) if self._has_lease_entry else self._store_entry(lease_s)

    def _store_entry(self, lease_s: float) -> Procedure[None]:
        """Continue the lease in an entry, before it can have expired for any part."""
        expires = self._renewed_at + self._lease_s - RENEW_S
        self._renewed_at = monotonic()
        self._has_lease_entry = True
        yield (take := StoreOp(Mode.SET, (self._lease,), (b"",), RAW_FLAGS, lease_s))
        self._transfer.use_router(router_of(take))
        if not take.versions[0]:
            raise NotKept(NO_DISK)
        if self._leased and monotonic() >= expires:
            raise NotKept(GIVEN_UP)

    def _touch_entry(self, lease_s: float) -> Procedure[None]:
        self._renewed_at = monotonic()
        touch = TouchOp((self._lease,), lease_s)
        yield touch
        self._transfer.use_router(router_of(touch))
        if not touch.found[0]:
            raise NotKept(GIVEN_UP)

    # --- the parts --------------------------------------------------------------------------------

    def _send(self, content: _Content, is_all: bool) -> Procedure[None]:
        yield from self._expect(content.end)
        self._part_bytes = self._part_bytes or self._choose_part_bytes(content.end, is_all)
        manifest = Manifest(0, content.end, self._part_bytes, self._id)
        numbers = manifest.numbers[self.size_bytes // self._part_bytes :]
        parts = [_Outgoing(manifest.part(self._key, number), content) for number in numbers]
        self.size_bytes = content.end
        if is_all and len(parts) <= MAX_SHORT_PARTS:
            self._leased = parts
        elif not self._has_lease_entry:
            yield from self._store_entry(self._lease_s + self._pause_s)
        began = monotonic()
        if self._is_far:
            yield from self._spread(parts, 1)
            yield from self._await_copies(parts, monotonic() - began)
        yield from self._spread(parts, MAX_CHANNELS)

    def _spread(self, parts: list[_Outgoing], max_copies: int) -> Procedure[None]:
        """Upload each part to the nodes that still need it; with ``max_copies`` 1, to just one."""

        def is_due(outgoing: _Outgoing) -> bool:
            if not self._transfer.knows_all_members:  # a newer map may ask for more copies
                return True
            is_enough = max_copies == 1 and bool(outgoing.copies)
            return not is_enough and bool(self._lacking(outgoing) or not outgoing.copies)

        waiting = filter(is_due, parts)
        going = list[_Outgoing]()
        self._transfer.start_anew()
        while going := list(islice(chain(filter(is_due, going), waiting), MAX_CHANNELS)):
            yield from self._transfer.next_round()
            yield from self._transfer.update_map()
            yield from self._renew_if_due()
            yield from self._round(going, max_copies)

    def _await_copies(self, parts: list[_Outgoing], sent_s: float) -> Procedure[None]:
        """Wait while the nodes replicate the uploaded parts, and record the new copies.

        The wait lasts at most ``sent_s``, the time that sending the copies ourselves would take.
        """
        began = copied_at = monotonic()
        while parts := [outgoing for outgoing in parts if self._lacking(outgoing)]:
            by_node = defaultdict[str, list[_Outgoing]](list)
            for outgoing in parts[-MAX_FOUND_PARTS:]:
                for node in self._lacking(outgoing):
                    by_node[node].append(outgoing)
            yield Pause(COPIED_POLL_S)
            for node, batch in by_node.items():
                states = yield from self._transfer.states(node, [o.part for o in batch], Use.NONE)
                for outgoing, state in zip(batch, states or b"", strict=False):
                    if state in (PartState.ARRIVING, PartState.STORED):
                        copied_at = monotonic()
                    if state == PartState.STORED:
                        outgoing.written[node] = outgoing.part.size_bytes
            if monotonic() >= min(began + sent_s, copied_at + MAX_UNCOPIED_S):
                return
            yield from self._renew_if_due()

    def _choose_part_bytes(self, size_bytes: int, is_all: bool) -> int:
        """Return a part size in bytes that splits the value into files of about equal size."""
        assert self._disks is not None
        count = len(pieces(0, size_bytes))
        most = self._disks.part_pieces
        if not is_all:
            return bytes_of(min(count, most))
        part_count = -(-count // most)
        return bytes_of(-(-count // part_count))

    def _lacking(self, outgoing: _Outgoing) -> list[str]:
        """Return the members to which the part must still be sent.

        The part needs as many copies as the map says, unless fewer members accept it.
        """
        part = outgoing.part
        have = outgoing.copies
        placement = self._transfer.placement
        refused = [n for n, version in outgoing.refused.items() if version == placement.map.version]
        takers = [n for n in placement.takers(part) if n not in refused and n not in have]
        if not have and not takers and self._transfer.knows_all_members:
            if not outgoing.may_wait:
                raise NotKept(outgoing.why_refused)
            outgoing.may_wait = False
            outgoing.refused.clear()
            self._transfer.is_patient = True
            return self._lacking(outgoing)
        holders = {*have, *takers}.intersection(placement.holders(part))
        count = max(placement.map.copies, len(holders)) - len(have)
        # Holders beyond the usual number are not worth waiting for: the others will copy it there.
        needed = max(placement.map.copies - len(have), 0)
        chosen = self._transfer.best_first(takers)[: max(count, 0)]
        return chosen[:needed] + [n for n in chosen[needed:] if not self._transfer.has_failed(n)]

    def _round(self, going: list[_Outgoing], max_copies: int) -> Procedure[None]:
        jobs: list[tuple[PartTransfer, _Outgoing]] = []
        for outgoing in going:
            nodes = self._lacking(outgoing)[: min(MAX_CHANNELS - len(jobs), max_copies)]
            for node in nodes:
                if job := (yield from self._step(node, outgoing)):
                    jobs.append((job, outgoing))
            if any(self._transfer.via(node) is Via.RELAY for node in nodes):
                break  # relay one part at a time, or the reservations of waiting parts would expire
        is_brief = self._may_be_entry and self.size_bytes <= bytes_of(BRIEF_PIECES)
        yield from self._transfer.run(
            [job for job, _ in jobs], self._while_sending, is_brief=is_brief
        )
        for job, outgoing in jobs:
            self._note_moved(job.node, outgoing, job.moved_bytes)
            if job.error is None:
                outgoing.written[job.node] = outgoing.part.size_bytes

    def _while_sending(self) -> Procedure[None]:
        self._access.uploads.note_progress()  # an idle channel times out
        return self._renew_if_due()

    def _step(self, node: str, outgoing: _Outgoing) -> Procedure[PartTransfer | None]:
        """Send one node the next request in the upload of a part.

        The request asks for a dedicated TCP connection (channel) if one can be used. Otherwise the
        first request only reserves room, and each later one carries bytes.

        Returns:
            The job that sends the part over a channel, if the member has granted one.
        """
        part = outgoing.part
        via = self._transfer.via(node)
        body = b""
        start = end = outgoing.written.get(node, 0)
        if via is Via.CHANNEL:
            start = 0
            end = part.size_bytes
        elif node in outgoing.written:
            end = min(start + self._transfer.relayed_bytes, part.size_bytes)
            body = b"".join(outgoing.views(start, end))
        metadata = self._metadata
        evicts = Evicts.IF_WORTH_IT if metadata.is_optional else Evicts.ALWAYS
        cost = metadata.cost_s / self.size_bytes
        is_dispensable = metadata.is_optional and not metadata.persist
        fields = MovePart(
            part.pack(),
            start,
            end,
            via,
            is_write=True,
            evicts=evicts,
            cost=cost,
            value_bytes=self.size_bytes,
            lease_s=0.0 if self._has_lease_entry else self._lease_s,
            is_cheap=is_dispensable and 0 < metadata.cost_s < CHEAP_S,
        )
        is_impatient = not (self._transfer.is_patient or self._may_be_entry)
        answer, _ = yield from self._transfer.move(node, fields, body)
        outgoing.may_wait |= is_impatient and answer.state == PartState.NO_DISK
        if answer.state == PartState.READY and via is Via.CHANNEL:
            outgoing.farthest.setdefault(node, 0)  # the job goes on if the call is cancelled
            return self._transfer.job(node, answer.ticket, outgoing.send)
        self._note_answer(node, outgoing, answer.state, answer.written)
        return None

    def _note_answer(self, node: str, outgoing: _Outgoing, state: int, written: int) -> None:
        if state in (PartState.READY, PartState.STORED):
            check(outgoing.part.has_range(0, written), "bytes written")
            is_first = node not in outgoing.written and not self._transfer.has_failed(node)
            if is_first or written > outgoing.written.get(node, 0):
                self._note_progress()
            outgoing.written[node] = written
        elif state == PartState.ABSENT:  # the member's reservation has expired
            outgoing.written.pop(node, None)
        elif state in (PartState.NO_DISK, PartState.NO_ROOM, PartState.OVER_QUOTA):
            if state == PartState.OVER_QUOTA:
                outgoing.why_refused = OVER_QUOTA
            outgoing.refused[node] = self._transfer.placement.map.version
            self._transfer.note_progress()
        elif state in (PartState.ENDED, PartState.NOT_WORTH_IT):
            raise NotKept(LOST if state == PartState.ENDED else NOT_WORTH)

    def _note_moved(self, node: str, outgoing: _Outgoing, moved_bytes: int) -> None:
        if moved_bytes > outgoing.farthest[node]:
            outgoing.farthest[node] = moved_bytes
            self._note_progress()

    def _note_progress(self) -> None:
        self._transfer.note_progress()
        self._access.uploads.note_progress()


class _Disks:
    """An estimate of the largest value that the cluster's disks could hold.

    Members are asked for their disk sizes only until the value is known to fit. Usually the member
    that has just answered the operation ``first`` is enough.
    """

    def __init__(self, first: Operation, known: DiskSizes) -> None:
        router = router_of(first)
        assert router is not None
        members = sorted(router.members, key=lambda member: member.id != first.answered_by)
        self._known = known.under(router.tier_map)
        sizes = self._known.copy()
        up = [member.id for member in members if member.state is NodeState.UP]
        self._unasked = [node for node in reversed(up) if node not in sizes]
        self._copies = router.tier_map.copies
        self._count = len(members)
        self._sizes = list(sizes.values())

    @property
    def part_pieces(self) -> int:
        """The size limit of one part in MiB: a power of two, lower if a disk is small."""
        smallest = min(filter(None, self._sizes), default=0) // bytes_of(MIN_DISK_PARTS)
        return min(1 << smallest.bit_length() - 1, PART_PIECES) if smallest else PART_PIECES

    def require(self, size_bytes: int) -> Procedure[None]:
        """Raise ValueTooLarge if the cluster's disks cannot hold a value of this size."""
        while size_bytes > self._room(0) and self._unasked:
            ask = NodeOp(Kind.STATUS, node := self._unasked.pop(), StatusQuery())
            with suppress(Unavailable, DeadlineExceeded):
                yield ask
                disk = decode_status(ask.result).tier("cold")
                if disk.note is not TierNote.SHRUNK:  # its limit would be only temporarily low
                    size = disk.capacity_bytes
                    self._sizes.append(size if size >= bytes_of(MIN_DISK_PIECES) else 0)
                    self._known[node] = self._sizes[-1]
        room = self._room(self._count - len(self._sizes))
        if self._sizes and size_bytes > room:
            raise ValueTooLarge(
                f"the value is {size_bytes / 2**20:.0f} MiB or more, but this cluster's disks "
                f"can store at most {room / 2**20:.0f} MiB per value: give its nodes a larger "
                "--cold"
            )

    def _room(self, silent: int) -> float:
        """Return the size in bytes of the largest value that fits the disks.

        Args:
            silent: The number of members with an unknown disk size. Each is assumed to match the
                largest known disk.
        """
        total = sum(self._sizes) + silent * max(self._sizes, default=0)
        return total * DISK_SHARE / self._copies
