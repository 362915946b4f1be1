"""Uploads a large value as parts (files), and then stores a manifest that makes it visible.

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

import math
import os
from bisect import bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple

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
from tiercluster.values.encodings import MANIFEST, RAW_FLAGS
from tiercluster.values.envelopes import Metadata, in_envelope
from tiercluster.values.pieces import Piece, view_of

from .channels import Channel
from .context import DiskSizes, TransferContext
from .transfer import MAX_CHANNELS, PartOp, PartTransfer, Transfer

LEASE_S = 30.0  # a crashed writer's parts are removed when its lease expires
LEASE_TIMEOUTS = 3  # a lease lasts longer by this many of the client's timeouts
RENEW_S = 4.0  # less than the time for which nodes spare a new part from eviction
CHEAP_S = 1.0  # a cached function that takes less does not wait for a saturated disk
MAX_SHORT_PARTS = 3  # with more, a lease entry takes fewer requests than telling their holders
BRIEF_PIECES = 2  # a near writer has sent this much long before its lease needs a renewal
MAX_UNCOPIED_S = 2.0  # how long a distant writer waits while the holders copy none of its parts
COPIED_POLL_S = 0.1
DISK_SHARE = 0.8  # the largest fraction of the cluster's disk space that one value may take
MIN_DISK_PIECES = 16  # a smaller disk does not count
MIN_DISK_PARTS = 8  # parts shrink until the smallest disk holds this many, so that they can fill it
MAX_PLANNED_PIECES = 16  # in a part of a compressed value, whose writer may have two in memory
ESTIMATE_MARGIN = 1.1  # so that a value that is a little larger than estimated needs no more parts

NO_DISK = "no disk could store a part of the value: they are failing, drained, full or too busy"
OVER_QUOTA = "the value does not fit the quota of its namespace: see `tiercluster namespaces`"
LOST = "a part of the value was lost or evicted before the rest was stored: write the value again"
NOT_WORTH = "the disk is full of values that would take much longer to compute again than this one"
GIVEN_UP = (
    "the cluster abandoned the value before it was complete: its writer paused for too long, or a "
    "node was lost"
)


class _Content:
    """Buffers as one sequence of bytes, which begins at ``offset`` in its value."""

    def __init__(self, buffers: Sequence[Piece], offset: int) -> None:
        self._buffers = buffers
        self._starts = list(accumulate((len(buffer) for buffer in buffers), initial=offset))
        self.end = self._starts[-1]

    def release(self) -> None:
        self._buffers = ()

    def views(self, start: int, end: int) -> Iterator[memoryview]:
        """Yield the bytes between these offsets in the value, without copying them."""
        index = bisect_right(self._starts, start) - 1  # the buffer that contains `start`
        while self._starts[index] < end:
            buffer_start = self._starts[index]
            start_in_buffer = max(start - buffer_start, 0)
            end_in_buffer = end - buffer_start  # may be past the buffer's end, which slicing allows
            yield view_of(self._buffers[index])[start_in_buffer:end_in_buffer]
            index += 1


@dataclass(slots=True)
class _OutgoingPart:
    """The progress of uploading one part of a large value to its nodes.

    Attributes:
        written: The bytes confirmed by each member that has reserved room for the part.
        max_sent_bytes: The most bytes that any attempt has sent to each member. A retry counts
            as progress only once it gets further.
        refused_in_version: For each member that had no disk or no room, the map version then.
        refusal_message: The error message to use if all members refuse the part.
        may_ask_again: A member may have refused only because its disk is slow. If all members
            refuse, they are asked again, and told to wait for their disks this time.
    """

    part: Part
    content: _Content
    written: dict[str, int] = field(default_factory=dict)
    max_sent_bytes: Counter[str] = field(default_factory=Counter)
    refused_in_version: dict[str, int] = field(default_factory=dict)
    refusal_message: str = NO_DISK
    may_ask_again: bool = False

    @property
    def copies(self) -> list[str]:
        """The members that have stored the whole part."""
        return [node for node, size in self.written.items() if size == self.part.size_bytes]

    def views(self, start: int, end: int) -> Iterator[memoryview]:
        return self.content.views(self.part.offset + start, self.part.offset + end)

    def adopt_copies(self, growing: _OutgoingPart) -> None:
        """Count the copies that were sent while this part's size was not known yet."""
        self.written = dict.fromkeys(growing.copies, self.part.size_bytes)

    def note_contacted(self, node: str) -> None:
        """Remember that a node may get bytes of this part, so that its lease is ended later."""
        self.max_sent_bytes.setdefault(node, 0)

    def send(self, channel: Channel) -> None:
        channel.store(self.views(0, self.part.size_bytes))


class _HeadStart(NamedTuple):
    """An attempt to send a part before its size was known."""

    outgoing: _OutgoingPart
    started_at: float


class Upload:
    """The upload of one large value to the cluster.

    ``pause_s`` is the longest time that the caller may take between two method calls.
    ``may_be_entry`` says that the caller can store the value as an entry instead, so that a slow
    disk is not worth waiting for. ``id`` is a new `value_id`, if the caller has to know it.

    The methods raise ValueTooLarge if the cluster's disks are too small, and `NotKept` if the disks
    have not kept all parts. After any error the upload cannot be continued.
    """

    _transfer: Transfer  # set once the upload has begun

    def __init__(
        self,
        context: TransferContext,
        encoded_key: bytes,
        metadata: Metadata,
        pause_s: float = 0.0,
        *,
        may_be_entry: bool = False,
        id: bytes | None = None,
    ) -> None:
        self._context = context
        self._can_store_inline = may_be_entry
        self._key = encoded_key
        self._metadata = metadata
        self._id = id or value_id(encoded_key, os.urandom(ID_BYTES))

        # The lease stops the nodes from removing the parts before the manifest is stored.
        self._lease_key = lease_key(self._id, encoded_key)
        self._lease_s = LEASE_S + LEASE_TIMEOUTS * context.timeout
        self._pause_s = pause_s
        self._renewed_at = 0.0
        self._has_lease_entry = False
        self._parts_with_own_lease: list[_OutgoingPart] = []

        self._disks: _DiskCapacity | None = None  # None until the upload has begun
        self.size_bytes = 0  # of all bytes passed to `send` so far
        self._part_bytes: int | None = None  # chosen when the first bytes are sent
        self._estimated_bytes: int | None = None  # of the whole value, if the caller has all of it
        self._head_start: _HeadStart | None = None  # from `send_growing`, for the next `send`
        self._is_far = False  # the link is slow, so the nodes should make the copies

    def expect(self, size_bytes: int) -> Procedure[None]:
        """Begin the upload if necessary, and check that the disks could hold this many bytes."""
        return self._abandon_on_error(self._begin_and_check_size(size_bytes))

    def plan(self, estimated_bytes: int, is_whole_value: bool) -> Procedure[int]:
        """Prepare for a value whose size will be known only at its end.

        Args:
            estimated_bytes: The likely size of the bytes that the caller has at hand.
            is_whole_value: No other bytes will follow those.

        Returns:
            The size of a part, which each `send` but the last must bring.
        """
        yield from self.expect(estimated_bytes)
        assert self._disks is not None

        max_pieces = min(self._disks.part_pieces, MAX_PLANNED_PIECES)
        if is_whole_value:
            self._estimated_bytes = estimated_bytes
            self._part_bytes = _split_evenly(int(estimated_bytes * ESTIMATE_MARGIN) + 1, max_pieces)
        else:
            self._part_bytes = bytes_of(max_pieces)
        return self._part_bytes

    def send_growing(self, follow: Callable[[], Iterable[memoryview]]) -> Procedure[None]:
        """Try to upload the next part of a planned value while its bytes are being produced.

        The members reserve room for a whole part, and shorten it if its bytes end early. This is
        only a head start. The caller must then pass the same bytes to `send`, which makes the
        copies that are still missing, and handles any refusal.

        Args:
            follow: Returns the part's bytes. It is called in one thread for each copy.
        """
        return self._abandon_on_error(self._send_growing(follow))

    def send(self, buffers: Sequence[Piece], *, is_whole_value: bool = False) -> Procedure[None]:
        """Upload the next bytes of the value, without copying them.

        Args:
            buffers: The bytes. All calls but the last must bring the same number of MiB, which must
                be a power of two unless `plan` has chosen it. A call without bytes is only a
                keep-alive.
            is_whole_value: The buffers are the whole value, so this is the only call.
        """
        if all(len(buffer) == 0 for buffer in buffers):
            return self._renew_if_due()
        return self._abandon_on_error(
            self._send(_Content(buffers, self.size_bytes), is_whole_value)
        )

    def _renew_if_due(self) -> Procedure[None]:
        """Renew the lease if the upload has begun, and the last renewal was RENEW_S ago."""
        if self._disks is not None and monotonic() >= self._renewed_at + RENEW_S:
            yield from self._renew_lease(self._lease_s + self._pause_s)

    def finish(
        self, flags: int, commit: Commit, original_bytes: int | None = None
    ) -> Procedure[int]:
        """Make the uploaded value visible by committing its manifest, and return its version.

        ``original_bytes`` is the size before compression, if the uploaded bytes were compressed.
        """
        part_bytes = 0 if self._part_bytes is None else self._part_bytes
        manifest = Manifest(
            flags=flags,
            size_bytes=self.size_bytes,
            part_bytes=part_bytes,
            id=self._id,
            original_bytes=original_bytes,
        )
        yield from self._abandon_on_error(self._verify_parts(manifest))

        # If this fails the lease is left to expire, because the manifest may still arrive.
        store_manifest = commit(in_envelope(manifest.pack(), MANIFEST, self._metadata))
        version = yield from with_deadline(self._lease_safe_until, store_manifest)

        # The nodes that hold the key end the lease themselves when they store the manifest. The
        # version is 0 if it was not stored, and then they must be told like all other nodes.
        key_holders = self._transfer.placement.holders(manifest.part(self._key, 0))
        already_released = key_holders if version else ()
        yield from self._release_lease(already_released)
        return version

    def abandon(self) -> Procedure[None]:
        """End the lease. The nodes then keep the files only if the value was committed."""
        return self._release_lease(already_released=())

    # --- the lease --------------------------------------------------------------------------------

    @property
    def _lease_safe_until(self) -> float:
        """The time until which the lease certainly protects the parts, with a margin."""
        return self._renewed_at + self._lease_s - RENEW_S

    def _release_lease(self, already_released: Sequence[str]) -> Procedure[None]:
        """End the lease that protects the uploaded parts from removal, ignoring errors.

        The members in ``already_released`` need no request, because they have seen the manifest.
        """
        # The lease covers the whole value, so it is enough to name one part to each member.
        part_by_node = {}
        for outgoing in self._parts_with_own_lease:
            for node in (*outgoing.written, *outgoing.max_sent_bytes):
                part_by_node[node] = outgoing.part

        with suppress(TierclusterError):  # the lease will expire anyway
            if self._has_lease_entry:
                yield DeleteOp((self._lease_key,))
            for node, part in part_by_node.items():
                if node not in already_released and not self._transfer.has_failed(node):
                    yield PartOp(node, FindParts((part.pack(),), ends_lease=True))

    def _abandon_on_error(self, procedure: Procedure[None]) -> Procedure[None]:
        """Run a step of the upload, and release the lease if it is refused or interrupted.

        After any other error the lease is left to expire. The cluster is failing then, and
        releasing the lease would take another timeout.
        """
        try:
            yield from procedure
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException as error:
            is_refusal = isinstance(error, NotKept | ValueTooLarge)
            is_interruption = not isinstance(error, Exception)
            if is_refusal or is_interruption:
                yield from self.abandon()
            raise

    def _begin_and_check_size(self, size_bytes: int) -> Procedure[None]:
        """Get the cluster map on the first call, and check that the disks can hold the value."""
        if self._disks is None:
            self._renewed_at = monotonic()

            # The map of an idle client may show a disk as down that is back. A value that fits an
            # entry is stored anyway, but any other would be refused without asking a node.
            map_request = MapOp(unless_owner_of=self._key if self._can_store_inline else b"")
            map_request.is_transfer = True
            yield map_request

            self._disks = _DiskCapacity(map_request, self._context.disk_sizes)
            self._transfer = Transfer(
                self._context, map_request, may_be_entry=self._can_store_inline
            )
            # A distant client stores a value as an ordinary entry whenever it fits in one. So if
            # this value would fit, the client is near, and slow answers only show a busy node.
            has_slow_answers = map_request.path.slack_s > 0
            self._is_far = has_slow_answers and not self._can_store_inline

        yield from self._disks.require(size_bytes)

    def _verify_parts(self, manifest: Manifest) -> Procedure[None]:
        """Raise `NotKept` unless all parts still exist, and renew their lease for the commit.

        The lease is what stops the nodes from removing parts that have no manifest yet.
        """
        was_quick = not self._has_lease_entry and monotonic() < self._renewed_at + RENEW_S
        if was_quick:  # the holders have only just confirmed the parts
            return

        self._transfer.restart_timeouts()
        is_complete = yield from self._transfer.has_all_parts(self._key, manifest, Use.NONE)
        if not is_complete:
            raise NotKept(LOST)

        # Finding the parts is not enough. If the lease expired while this process was paused, a
        # node may already have decided to remove them, and we would acknowledge an unreadable
        # value. Renewing raises in that case, and otherwise makes the lease outlast the commit.
        yield from self._renew_lease(self._lease_s)

    def _renew_lease(self, lease_s: float) -> Procedure[None]:
        """Protect the parts from removal for another ``lease_s``, with a lease entry."""
        if self._has_lease_entry:
            return self._extend_lease_entry(lease_s)
        return self._create_lease_entry(lease_s)

    def _create_lease_entry(self, lease_s: float) -> Procedure[None]:
        """Store the entry whose existence tells all nodes to keep the uploaded parts.

        Parts that were sent earlier carry a lease of their own. If that may have expired before the
        entry was stored, this raises `NotKept`.
        """
        own_leases_safe_until = self._lease_safe_until
        self._renewed_at = monotonic()
        self._has_lease_entry = True

        request = StoreOp(Mode.SET, (self._lease_key,), (b"",), RAW_FLAGS, lease_s)
        yield request
        self._transfer.use_router(router_of(request))

        was_stored = bool(request.versions[0])
        if not was_stored:
            raise NotKept(NO_DISK)
        if self._parts_with_own_lease and monotonic() >= own_leases_safe_until:
            raise NotKept(GIVEN_UP)

    def _extend_lease_entry(self, lease_s: float) -> Procedure[None]:
        """Give the lease entry a new TTL, or raise `NotKept` if the entry is already gone."""
        self._renewed_at = monotonic()
        touch = TouchOp((self._lease_key,), lease_s)
        yield touch
        self._transfer.use_router(router_of(touch))
        if not touch.found[0]:
            raise NotKept(GIVEN_UP)

    # --- the parts --------------------------------------------------------------------------------

    def _send(self, content: _Content, is_whole_value: bool) -> Procedure[None]:
        """Split the next bytes of the value into parts, and upload all copies of those parts."""
        yield from self._begin_and_check_size(content.end)
        if self._part_bytes is None:
            assert self._disks is not None
            if is_whole_value:
                self._part_bytes = _split_evenly(content.end, self._disks.part_pieces)
            else:  # More bytes will follow, so these must fill whole parts.
                piece_count = len(pieces(0, content.end))
                self._part_bytes = bytes_of(min(piece_count, self._disks.part_pieces))

        parts = self._split_into_parts(content, self._part_bytes)
        self.size_bytes = content.end
        if is_whole_value:
            self._estimated_bytes = content.end

        started_at = monotonic()
        if self._head_start is not None:  # `send_growing` has already tried to send the first part.
            parts[0].adopt_copies(self._head_start.outgoing)
            started_at = self._head_start.started_at
            self._head_start = None
        yield from self._ensure_lease(parts)

        if self._is_far:
            # Cross the slow link only once, and let the nodes make the other copies.
            yield from self._upload_parts(parts, max_copies=1)
            yield from self._await_copies(parts, max_wait_s=monotonic() - started_at)
        yield from self._upload_parts(parts, max_copies=MAX_CHANNELS)

        # The records of these parts may outlive this call, but their bytes must not.
        content.release()

    def _split_into_parts(self, content: _Content, part_bytes: int) -> list[_OutgoingPart]:
        """Return the parts that hold ``content``, the bytes after those that were already sent."""
        # This manifest is never stored. It only computes the numbers and the ranges of the parts.
        layout = Manifest(flags=0, size_bytes=content.end, part_bytes=part_bytes, id=self._id)
        parts_already_sent = self.size_bytes // part_bytes
        new_numbers = layout.numbers[parts_already_sent:]
        return [_OutgoingPart(layout.part(self._key, number), content) for number in new_numbers]

    def _ensure_lease(self, parts: list[_OutgoingPart]) -> Procedure[None]:
        """Make sure that a lease will stop the nodes from removing these parts.

        A short upload sends a lease with each part, and a long one stores one lease as an entry.
        """
        assert self._part_bytes is not None
        if self._has_lease_entry:
            return

        is_short = self._likely_total_bytes <= MAX_SHORT_PARTS * self._part_bytes
        if self._estimated_bytes is not None and is_short:
            self._parts_with_own_lease += parts
        else:
            yield from self._create_lease_entry(self._lease_s + self._pause_s)

    def _send_growing(self, follow: Callable[[], Iterable[memoryview]]) -> Procedure[None]:
        """Make one attempt to send a part of unknown size to the members that offer a channel."""
        part_bytes = self._part_bytes
        assert part_bytes is not None

        # Describe the next part as if it were full. It has no content, as `follow` has its bytes.
        offset = self.size_bytes
        part = Part(
            self._id,
            number=offset // part_bytes,
            offset=offset,
            size_bytes=part_bytes,
            key=self._key,
        )
        outgoing = _OutgoingPart(part, _Content((), offset))
        self._head_start = _HeadStart(outgoing, started_at=monotonic())
        yield from self._ensure_lease([outgoing])

        def send(channel: Channel) -> None:
            channel.store(follow(), part_bytes)

        self._transfer.restart_timeouts()
        yield from self._renew_if_due()

        # Ask the part's nodes for channels. Skip those that have failed, refuse the part or offer
        # no channel.
        max_copies = 1 if self._is_far else MAX_CHANNELS
        jobs: list[PartTransfer] = []
        for node in self._nodes_to_send_to(outgoing)[:max_copies]:
            if self._transfer.via(node) is not Via.CHANNEL or self._transfer.has_failed(node):
                continue

            fields = self._build_write_request(part, 0, part.size_bytes, Via.CHANNEL)
            answer, _ = yield from self._transfer.request_move(node, fields)
            if answer.state != PartState.READY:
                continue

            outgoing.note_contacted(node)
            new_job = self._transfer.create_job(node, answer.ticket, send, is_write=True)
            if new_job is not None:
                jobs.append(new_job)

        yield from self._transfer.run_jobs(jobs, self._while_sending, is_brief=self._is_brief)

        for job in jobs:
            if job.error is None:
                outgoing.written[job.node] = part_bytes
                self._note_upload_advanced()

    @property
    def _likely_total_bytes(self) -> int:
        """The size that the whole value will have, as far as that is known."""
        return max(self.size_bytes, self._estimated_bytes or 0)

    @property
    def _is_brief(self) -> bool:
        """Whether the value is sent so soon that nothing needs to be done meanwhile."""
        return self._can_store_inline and self._likely_total_bytes <= bytes_of(BRIEF_PIECES)

    def _upload_parts(self, parts: list[_OutgoingPart], max_copies: int) -> Procedure[None]:
        """Upload each part to the nodes that still need it; with ``max_copies`` 1, to just one."""
        queued_parts = deque(parts)
        active_parts = list[_OutgoingPart]()
        self._transfer.restart_timeouts()

        while True:
            # Drop the finished parts, and fill their channels from the queue.
            active_parts = [part for part in active_parts if self._needs_upload(part, max_copies)]
            while queued_parts and len(active_parts) < MAX_CHANNELS:
                next_part = queued_parts.popleft()
                if self._needs_upload(next_part, max_copies):
                    active_parts.append(next_part)
            if not active_parts:
                return

            yield from self._transfer.back_off()
            yield from self._transfer.update_map()
            yield from self._renew_if_due()
            yield from self._run_round(active_parts, max_copies)

    def _needs_upload(self, outgoing: _OutgoingPart, max_copies: int) -> bool:
        """Return whether a part may still have to be sent to some member."""
        if not self._transfer.knows_all_members:  # a newer map may ask for more copies
            return True
        if max_copies == 1 and outgoing.copies:
            return False
        return bool(self._nodes_to_send_to(outgoing)) or not outgoing.copies

    def _await_copies(self, parts: list[_OutgoingPart], max_wait_s: float) -> Procedure[None]:
        """Wait while the nodes replicate the uploaded parts, and record the new copies.

        The wait ends after ``max_wait_s``, the time that sending the copies ourselves would take.
        It ends sooner if the nodes do not seem to be copying.
        """
        started_at = monotonic()
        last_activity_at = started_at
        while True:
            parts = [outgoing for outgoing in parts if self._nodes_to_send_to(outgoing)]
            if not parts:
                return

            # Ask each node about the copies that it lacks, as many as fit in one request.
            expected_by_node = defaultdict[str, list[_OutgoingPart]](list)
            for outgoing in parts[-MAX_FOUND_PARTS:]:
                for node in self._nodes_to_send_to(outgoing):
                    expected_by_node[node].append(outgoing)

            yield Pause(COPIED_POLL_S)
            for node, expected_parts in expected_by_node.items():
                is_copying = yield from self._poll_copies(node, expected_parts)
                if is_copying:
                    last_activity_at = monotonic()

            give_up_at = min(started_at + max_wait_s, last_activity_at + MAX_UNCOPIED_S)
            if monotonic() >= give_up_at:
                return
            yield from self._renew_if_due()

    def _poll_copies(self, node: str, expected_parts: list[_OutgoingPart]) -> Procedure[bool]:
        """Record which of these parts a node has, and return whether any is there or arriving."""
        parts = [outgoing.part for outgoing in expected_parts]
        states = yield from self._transfer.fetch_states(node, parts, Use.NONE)
        if states is None:
            return False

        for outgoing, state in zip(expected_parts, states, strict=True):
            if state == PartState.STORED:
                outgoing.written[node] = outgoing.part.size_bytes
        return PartState.ARRIVING in states or PartState.STORED in states

    def _nodes_to_send_to(self, outgoing: _OutgoingPart) -> list[str]:
        """Return the members to which the part must still be sent.

        The part needs as many copies as the map says, unless fewer members accept it.
        """
        placement = self._transfer.placement
        stored_on = outgoing.copies
        candidates = self._find_candidates(outgoing, stored_on)

        ranked = self._transfer.sort_by_failures(candidates)

        # The configured number of copies is required, even if it takes nodes that have failed.
        required_count = max(placement.map.copies - len(stored_on), 0)
        required_nodes = ranked[:required_count]

        # The map may assign the part to more nodes than that, as during a rebalance. Those extra
        # copies are not worth waiting for a failed node: the other nodes will copy the part to it.
        usable_holders = {*stored_on, *candidates}.intersection(placement.holders(outgoing.part))
        wanted_count = max(len(usable_holders) - len(stored_on), required_count)
        extra_nodes = [
            node
            for node in ranked[required_count:wanted_count]
            if not self._transfer.has_failed(node)
        ]
        return required_nodes + extra_nodes

    def _find_candidates(self, outgoing: _OutgoingPart, stored_on: list[str]) -> list[str]:
        """Return the members that could take another copy of the part, the preferred first.

        Raises:
            NotKept: Every member has refused the part, and asking again would not help.
        """
        placement = self._transfer.placement
        candidates = []
        for node in placement.takers(outgoing.part):
            # A refusal counts only under the map in which it was given.
            has_refused = outgoing.refused_in_version.get(node) == placement.map.version
            if not has_refused and node not in stored_on:
                candidates.append(node)

        has_nowhere_to_go = not candidates and not stored_on
        # With an outdated map, there may be members that we have not asked yet.
        have_all_refused = has_nowhere_to_go and self._transfer.knows_all_members
        if not have_all_refused:
            return candidates

        if not outgoing.may_ask_again:
            raise NotKept(outgoing.refusal_message)

        # Some refusals may have been due to a slow disk. Ask again, and wait for the disks now.
        outgoing.may_ask_again = False
        outgoing.refused_in_version.clear()
        self._transfer.is_last_resort = True
        return self._find_candidates(outgoing, stored_on)

    def _run_round(self, parts: list[_OutgoingPart], max_copies: int) -> Procedure[None]:
        """Make one attempt to send each part to up to ``max_copies`` nodes that still need it."""
        uploads: list[tuple[PartTransfer, _OutgoingPart]] = []
        for outgoing in parts:
            free_channels = MAX_CHANNELS - len(uploads)
            nodes = self._nodes_to_send_to(outgoing)[: min(free_channels, max_copies)]
            for node in nodes:
                job = yield from self._send_next_request(node, outgoing)
                if job is not None:
                    uploads.append((job, outgoing))
            if any(self._transfer.via(node) is Via.RELAY for node in nodes):
                break  # relay one part at a time, or the reservations of waiting parts would expire

        jobs = [job for job, _ in uploads]
        yield from self._transfer.run_jobs(jobs, self._while_sending, is_brief=self._is_brief)

        for job, outgoing in uploads:
            # An attempt is progress if it has sent more of the part than any earlier attempt.
            if job.moved_bytes > outgoing.max_sent_bytes[job.node]:
                outgoing.max_sent_bytes[job.node] = job.moved_bytes
                self._note_upload_advanced()
            if job.error is None:
                outgoing.written[job.node] = outgoing.part.size_bytes

    def _while_sending(self) -> Procedure[None]:
        """Keep the lease alive, and tell queued uploads that this upload is still moving."""
        self._context.uploads.note_progress()  # a channel that stood still would have timed out
        return self._renew_if_due()

    def _send_next_request(
        self, node: str, outgoing: _OutgoingPart
    ) -> Procedure[PartTransfer | None]:
        """Send one node the next request in the upload of a part.

        The request asks for a dedicated TCP connection (channel) if one can be used. Otherwise the
        first request only reserves room, and each later one carries bytes.

        Returns:
            The job that sends the part over a channel, if the member has granted one.
        """
        via = self._transfer.via(node)
        body = b""
        if via is Via.CHANNEL:
            start = 0
            end = outgoing.part.size_bytes
        elif node in outgoing.written:
            start = outgoing.written[node]
            end = min(start + self._transfer.relayed_bytes, outgoing.part.size_bytes)
            body = b"".join(outgoing.views(start, end))
        else:  # an empty range only reserves room
            start = end = 0

        fields = self._build_write_request(outgoing.part, start, end, via)

        # A node with a slow disk answers NO_DISK, unless we ask it to wait (`is_last_resort`). We
        # can still ask that if all other nodes refuse, too. For a value that also fits an ordinary
        # entry we never do, as memory can take the value.
        could_wait_next_time = not self._transfer.is_last_resort and not self._can_store_inline
        answer, _ = yield from self._transfer.request_move(node, fields, body)
        if answer.state == PartState.NO_DISK and could_wait_next_time:
            outgoing.may_ask_again = True

        if answer.state == PartState.READY and via is Via.CHANNEL:
            # Remember the node now, because the job goes on even if the call is cancelled.
            outgoing.note_contacted(node)
            return self._transfer.create_job(node, answer.ticket, outgoing.send, is_write=True)

        self._note_answer(node, outgoing, answer.state, answer.written)
        return None

    def _build_write_request(self, part: Part, start: int, end: int, via: Via) -> MovePart:
        """Build the request to write a range of a part, with what the node needs to make room."""
        metadata = self._metadata
        evicts = Evicts.IF_WORTH_IT if metadata.is_optional else Evicts.ALWAYS
        value_bytes = max(self._likely_total_bytes, part.offset + part.size_bytes)
        own_lease_s = 0.0 if self._has_lease_entry else self._lease_s
        is_dispensable = metadata.is_optional and not metadata.persist
        is_quick_to_compute = 0 < metadata.cost_s < CHEAP_S

        return MovePart(
            part.pack(),
            start,
            end,
            via,
            is_write=True,
            evicts=evicts,
            cost=metadata.cost_s / value_bytes,
            value_bytes=value_bytes,
            lease_s=own_lease_s,
            is_cheap=is_dispensable and is_quick_to_compute,
        )

    def _note_answer(
        self, node: str, outgoing: _OutgoingPart, state: int, written_bytes: int
    ) -> None:
        """Record a node's answer to a write, or raise `NotKept` if it ends the whole upload."""
        if state in (PartState.READY, PartState.STORED):
            check(outgoing.part.has_range(0, written_bytes), "bytes written")
            # A node's first answer counts as progress too, unless the node has failed before.
            is_first_answer = node not in outgoing.written and not self._transfer.has_failed(node)
            has_advanced = written_bytes > outgoing.written.get(node, 0)
            if is_first_answer or has_advanced:
                self._note_upload_advanced()
            outgoing.written[node] = written_bytes
        elif state == PartState.ABSENT:  # the member's reservation has expired
            outgoing.written.pop(node, None)
        elif state in (PartState.NO_DISK, PartState.NO_ROOM, PartState.OVER_QUOTA):
            if state == PartState.OVER_QUOTA:
                outgoing.refusal_message = OVER_QUOTA
            outgoing.refused_in_version[node] = self._transfer.placement.map.version
            # A refusal restarts only this upload's timeout, not those of the queued uploads.
            self._transfer.note_progress()
        elif state == PartState.ENDED:
            raise NotKept(LOST)
        elif state == PartState.NOT_WORTH_IT:
            raise NotKept(NOT_WORTH)

    def _note_upload_advanced(self) -> None:
        """Restart the timeouts of this upload, and of the uploads that are queued behind it."""
        self._transfer.note_progress()
        self._context.uploads.note_progress()


def _split_evenly(size_bytes: int, max_pieces: int) -> int:
    """Return the part size that splits a value into the fewest parts, of about equal size."""
    piece_count = len(pieces(0, size_bytes))
    part_count = math.ceil(piece_count / max_pieces)
    return bytes_of(math.ceil(piece_count / part_count))


class _DiskCapacity:
    """An estimate of the largest value that the cluster's disks could hold.

    Members are asked for their disk sizes only until the value is known to fit. Usually the member
    that has just answered ``map_request`` is enough.
    """

    def __init__(self, map_request: Operation, cache: DiskSizes) -> None:
        router = router_of(map_request)
        assert router is not None
        self._copies = router.tier_map.copies
        self._member_count = len(router.members)

        self._cached_sizes = cache.for_map(router.tier_map)
        known_sizes = self._cached_sizes.copy()  # other threads may add to the cache
        # The sizes are in bytes. A disk that is too small to count has the size 0.
        self._sizes = list(known_sizes.values())

        # Ask the member that has just answered first, since we are connected to it.
        members = sorted(router.members, key=lambda member: member.id != map_request.answered_by)
        self._nodes_to_ask = deque(
            member.id
            for member in members
            if member.state is NodeState.UP and member.id not in known_sizes
        )

    @property
    def part_pieces(self) -> int:
        """The size limit of one part in MiB: a power of two, lower if a disk is small."""
        smallest_disk_bytes = min((size for size in self._sizes if size > 0), default=0)
        fitting_pieces = smallest_disk_bytes // bytes_of(MIN_DISK_PARTS)
        if fitting_pieces == 0:  # no disk size is known
            return PART_PIECES

        power_of_two_below = 1 << (fitting_pieces.bit_length() - 1)
        return min(power_of_two_below, PART_PIECES)

    def require(self, size_bytes: int) -> Procedure[None]:
        """Raise ValueTooLarge if the cluster's disks cannot hold a value of this size."""
        while size_bytes > self._max_value_bytes(unknown_disks=0) and self._nodes_to_ask:
            yield from self._fetch_disk_size(self._nodes_to_ask.popleft())

        max_bytes = self._max_value_bytes(unknown_disks=self._member_count - len(self._sizes))
        if self._sizes and size_bytes > max_bytes:
            raise ValueTooLarge(
                f"the value is {size_bytes / 2**20:.0f} MiB or more, but this cluster's disks "
                f"can store at most {max_bytes / 2**20:.0f} MiB per value: give its nodes a larger "
                "--cold"
            )

    def _fetch_disk_size(self, node: str) -> Procedure[None]:
        """Ask a member for the size of its disk, and record the size if the member answers."""
        request = NodeOp(Kind.STATUS, node, StatusQuery())
        with suppress(Unavailable, DeadlineExceeded):
            yield request
            disk = decode_status(request.result).tier("cold")
            if disk.note is TierNote.SHRUNK:  # its limit is only temporarily low
                return

            is_large_enough = disk.capacity_bytes >= bytes_of(MIN_DISK_PIECES)
            usable_bytes = disk.capacity_bytes if is_large_enough else 0
            self._sizes.append(usable_bytes)
            self._cached_sizes[node] = usable_bytes

    def _max_value_bytes(self, unknown_disks: int) -> float:
        """Return the size of the largest value that fits the disks, with all its copies.

        Each of the ``unknown_disks`` is assumed to be as large as the largest known disk.
        """
        total_bytes = sum(self._sizes) + unknown_disks * max(self._sizes, default=0)
        return total_bytes * DISK_SHARE / self._copies
