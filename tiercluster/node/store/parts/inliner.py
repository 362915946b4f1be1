"""Answers a GET with a large value itself, instead of the manifest that lists its files.

That saves the client two round trips. If the file is not here, or the disk is slow or busy, the
manifest stays in the answer, and the client downloads the value itself.

A value's first part belongs to its key's slot, so the key's owner usually has the file of a value
of one part. Inlining cannot make an answer stale: a part never changes.

Values that are read repeatedly are kept in the memory that waiting answers do not need.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import cast

from tiercluster.cluster.protocol.codec import values_of
from tiercluster.cluster.protocol.messages import MAX_READ_BYTES, Sender, Status, Values
from tiercluster.node.common.cold_messages import ColdMovePart, ColdPartDone
from tiercluster.node.common.effects import Origin, Outbox, Release
from tiercluster.node.common.jobs import Job
from tiercluster.node.store.entries.lookup import deadline_of
from tiercluster.operations.parts import Manifest
from tiercluster.values.encodings import COMPRESSED
from tiercluster.values.envelopes import envelope_head, unseal
from tiercluster.values.limits import MAX_VALUE_BYTES

from .files import PartFiles
from .part_table import HeldPart, PartTable, disk_bytes_of

MAX_FILE_WAIT_S = 0.1  # for one file; a little later, the client would repeat its request
MAX_WAITING_BYTES = 2 * MAX_READ_BYTES  # of all answers that wait for files, and the cache


@dataclass(slots=True, eq=False)
class _PendingAnswer:
    """An answer that waits for files, which are read one after the other.

    Attributes:
        entries: The bytes for each key; none once the answer has been sent.
        unread: The manifests that are still to be replaced, by the index of their key.
        send_at: When to send it as it is. Each file that arrives postpones that, up to
            ``deadline``.
    """

    origin: Origin
    fields: Values
    entries: list[bytes]
    unread: dict[int, Manifest]
    size_bytes: int
    send_at: float
    deadline: float


@dataclass(kw_only=True, eq=False, repr=False)
class Inliner(Job):
    """Reads large values from their files, and puts them into the answers to GET requests.

    Args:
        may_start_transfer: Tells whether a sender may begin another transfer now.
        note_hit: Counts a read of the value with this id.
    """

    table: PartTable
    files: PartFiles
    outbox: Outbox
    may_start_transfer: Callable[[Sender, float], bool]
    note_hit: Callable[[bytes, float], None]

    def __post_init__(self) -> None:
        # An answer stays here until the disk replies, even if it has been sent meanwhile.
        self._waiting_answers: list[_PendingAnswer] = []
        # By the file and its manifest's entry; the least recently read first.
        self._cached_values: dict[tuple[HeldPart, bytes], bytes] = {}

    @property
    def is_busy(self) -> bool:
        return any(answer.entries for answer in self._waiting_answers)

    @property
    def _free_bytes(self) -> int:
        return MAX_WAITING_BYTES - sum(answer.size_bytes for answer in self._waiting_answers)

    @property
    def _cached_bytes(self) -> int:
        return sum(
            disk_bytes_of(held_part.part) + 2 * len(manifest)
            for held_part, manifest in self._cached_values
        )

    def inline_and_send(self, origin: Origin, fields: Values, body: bytes, now: float) -> None:
        """Replace the manifests in an answer with their values, and then send the answer.

        The manifests are those in ``origin.manifests``. If the disk is slow or busy, send the
        answer at once as it is, and the client downloads the files itself.
        """
        manifests = dict(origin.manifests)
        origin.manifests = ()

        size_bytes = len(body) + sum(manifest.size_bytes for manifest in manifests.values())
        deadline = (now + deadline_of(origin, now)) / 2  # half of the request's remaining time
        entry_sizes = [max(size, 0) for size in fields.sizes]  # a miss has a negative size
        answer = _PendingAnswer(
            origin=origin,
            fields=fields,
            entries=values_of(body, entry_sizes),
            unread=manifests,
            size_bytes=size_bytes,
            send_at=min(now + MAX_FILE_WAIT_S, deadline),
            deadline=deadline,
        )

        is_disk_slow = any(now >= other.send_at for other in self._waiting_answers)
        is_memory_full = size_bytes > self._free_bytes
        if is_disk_slow or is_memory_full or not self.may_start_transfer(origin.sender, now):
            self._send(answer)
        else:
            self._read_next_file(answer, now)

    def tick(self, now: float) -> None:
        """Send the answers that have waited too long for a file, with their remaining manifests."""
        for answer in self._waiting_answers:
            if answer.entries and now >= answer.send_at:
                self._send(answer)

    def _read_next_file(self, answer: _PendingAnswer, now: float) -> None:
        """Start to read the next file that the answer needs, or send the answer if none is left."""
        while answer.unread:
            index, manifest = answer.unread.popitem()
            part = manifest.part(answer.origin.keys[index], 0)  # the value's only file
            held_part = self.table.held_parts.get(part)
            if not (held_part and held_part.is_stored and self.files.is_readable):
                continue  # the client will download this value itself

            # A few recently read values are cached in memory. A hit is taken out of that cache
            # here, and `_replace_manifest` adds it again as the newest.
            encoded_manifest = answer.entries[index]
            cached_entry = self._cached_values.pop((held_part, encoded_manifest), None)
            if cached_entry:
                self._replace_manifest(answer, index, held_part, cached_entry, now)
                continue

            self._start_read(answer, index, held_part, manifest, now)
            return

        self._send(answer)

    def _start_read(
        self,
        answer: _PendingAnswer,
        index: int,
        held_part: HeldPart,
        manifest: Manifest,
        now: float,
    ) -> None:
        """Start reading the file of the value at ``index`` of the answer.

        The client expects an ordinary entry, which has metadata before and after the value. That
        metadata comes from the manifest. The disk process adds it, which saves a copy here.
        """
        part = held_part.part

        metadata = unseal(answer.entries[index]).metadata
        if manifest.header is None:  # the value is not compressed
            head = envelope_head(manifest.flags, metadata, part.size_bytes)
        else:
            compression_header = manifest.header.pack()
            payload_bytes = len(compression_header) + part.size_bytes
            head = envelope_head(COMPRESSED, metadata, payload_bytes) + compression_header

        command = ColdMovePart(
            request_id=0,  # the queue assigns the real id
            part=part.pack(),
            start=0,
            end=part.size_bytes,
            head=head,
            tail=metadata.trace,
        )
        on_read = partial(self._on_file_read, answer, index, held_part)
        self.files.start_transfer(held_part, command, on_read, now, answer.origin.sender)
        self._waiting_answers.append(answer)

        # Limit the cache of recently read values to the memory that waiting answers leave free.
        while self._cached_values and self._cached_bytes > self._free_bytes:
            least_recently_read = next(iter(self._cached_values))
            del self._cached_values[least_recently_read]

    def _on_file_read(
        self,
        answer: _PendingAnswer,
        index: int,
        held_part: HeldPart,
        outcome: ColdPartDone | None,
        now: float,
    ) -> None:
        """Put a value from the disk into its answer, and go on with the next file.

        If the read has failed, ``outcome`` is None, and the manifest stays in the answer.
        """
        self._waiting_answers.remove(answer)
        was_already_sent = not answer.entries
        if was_already_sent:
            return

        if outcome and outcome.is_complete and len(outcome.data) <= MAX_VALUE_BYTES:
            entry = cast(bytes, outcome.data)  # it may be a memoryview, which sockets accept too
            self._replace_manifest(answer, index, held_part, entry, now)

        answer.send_at = min(now + MAX_FILE_WAIT_S, answer.deadline)
        self._read_next_file(answer, now)

    def _replace_manifest(
        self, answer: _PendingAnswer, index: int, held_part: HeldPart, entry: bytes, now: float
    ) -> None:
        """Replace a manifest with its value, and cache the value if it was read before."""
        if self.table.values[held_part.part.id].hits:
            self._cached_values[held_part, answer.entries[index]] = entry
        answer.entries[index] = entry
        self.note_hit(held_part.part.id, now)

    def _send(self, answer: _PendingAnswer) -> None:
        """Send the answer with the values that it has by now."""
        entries, answer.entries = answer.entries, []

        # A key without an entry keeps its old size, which may be a code such as MISS.
        old_sizes = answer.fields.sizes
        sizes = tuple(
            len(entry) if entry else old_size
            for entry, old_size in zip(entries, old_sizes, strict=True)
        )
        fields = replace(answer.fields, sizes=sizes)

        values = [entry for entry in entries if entry]
        body = values[0] if len(values) == 1 else b"".join(values)  # avoids copying a single value
        self.outbox.append(Release(answer.origin, (Status.OK, fields, body), is_good=True))
