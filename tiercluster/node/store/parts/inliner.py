"""Replaces the manifests in the answer to a GET with their values, which saves two round trips.

A value's first part belongs to its key's slot, so the key's owner usually has the file of a value
of one part. If it has not, or its disk is slow or busy, the manifest stays in the answer, and the
client downloads the value. The answer is final by then: a part never changes.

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
from tiercluster.node.store.entries.lookup import until_of
from tiercluster.operations.parts import Manifest
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.serialization import envelope_head, unseal

from .files import PartFiles
from .part_table import HeldPart, PartTable, room_for

FILE_S = 0.1  # the longest wait for one file; a little later, the client would repeat its request
MAX_WAITING_BYTES = 2 * MAX_READ_BYTES  # of all answers that wait for files, and the kept values


@dataclass(slots=True, eq=False)
class _Answer:
    """An answer that waits for files, which are read one after the other.

    Attributes:
        entries: The bytes for each key; none once the answer has been sent.
        unread: The manifests that are still to be replaced, by the index of their key.
        due: When it is sent as it is. Each file that arrives postpones that, up to ``latest``.
    """

    origin: Origin
    fields: Values
    entries: list[bytes]
    unread: dict[int, Manifest]
    size_bytes: int
    due: float
    latest: float


@dataclass(eq=False, repr=False)
class Inliner(Job):
    """Reads files into answers.

    Args:
        has_place: Tells whether a sender may begin another transfer now.
        note_hit: Counts a read of the value with this id.
    """

    _table: PartTable
    _files: PartFiles
    _outbox: Outbox
    _has_place: Callable[[Sender, float], bool]
    _note_hit: Callable[[bytes, float], None]

    def __post_init__(self) -> None:
        self._reading: list[_Answer] = []  # until the disk answers, even if they have been sent
        # By the file and its manifest's entry; the least recently read first.
        self._kept: dict[tuple[HeldPart, bytes], bytes] = {}

    @property
    def is_busy(self) -> bool:
        return any(answer.entries for answer in self._reading)

    @property
    def _free_bytes(self) -> int:
        return MAX_WAITING_BYTES - sum(answer.size_bytes for answer in self._reading)

    @property
    def _kept_bytes(self) -> int:
        return sum(room_for(held.part) + 2 * len(manifest) for held, manifest in self._kept)

    def complete(self, origin: Origin, fields: Values, body: bytes, now: float) -> None:
        """Read the values of ``origin.manifests``, and then release the answer."""
        unread = dict(origin.manifests)
        origin.manifests = ()
        entries = values_of(body, [max(size, 0) for size in fields.sizes])
        size_bytes = len(body) + sum(manifest.size_bytes for manifest in unread.values())
        latest = (now + until_of(origin, now)) / 2
        answer = _Answer(
            origin, fields, entries, unread, size_bytes, min(now + FILE_S, latest), latest
        )
        is_slow = any(now >= other.due for other in self._reading)
        is_full = size_bytes > self._free_bytes
        if is_slow or is_full or not self._has_place(origin.sender, now):
            self._send(answer)
        else:
            self._read_next(answer, now)

    def tick(self, now: float) -> None:
        for answer in self._reading:
            if answer.entries and now >= answer.due:
                self._send(answer)

    def _read_next(self, answer: _Answer, now: float) -> None:
        while answer.unread:
            index, manifest = answer.unread.popitem()
            part = manifest.part(answer.origin.keys[index], 0)
            held = self._table.held.get(part)
            if not (held and held.is_stored and self._files.is_readable):
                continue
            if entry := self._kept.pop((held, answer.entries[index]), None):
                self._insert(answer, index, held, entry, now)
                continue
            metadata = unseal(answer.entries[index]).metadata
            head = envelope_head(manifest.flags, metadata, part.size_bytes)
            order = ColdMovePart(0, part.pack(), 0, part.size_bytes, head=head, tail=metadata.trace)
            done = partial(self._was_read, answer, index, held)
            self._files.move(held, order, done, now, answer.origin.sender)
            self._reading.append(answer)
            while self._kept and self._kept_bytes > self._free_bytes:
                del self._kept[next(iter(self._kept))]
            return
        self._send(answer)

    def _was_read(
        self, answer: _Answer, index: int, held: HeldPart, read: ColdPartDone | None, now: float
    ) -> None:
        self._reading.remove(answer)
        if not answer.entries:
            return
        if read and read.is_complete and len(read.data) <= MAX_VALUE_BYTES:
            self._insert(answer, index, held, cast(bytes, read.data), now)  # sockets take views
        answer.due = min(now + FILE_S, answer.latest)
        self._read_next(answer, now)

    def _insert(
        self, answer: _Answer, index: int, held: HeldPart, entry: bytes, now: float
    ) -> None:
        if self._table.values[held.part.id].hits:
            self._kept[held, answer.entries[index]] = entry
        answer.entries[index] = entry
        self._note_hit(held.part.id, now)

    def _send(self, answer: _Answer) -> None:
        entries, answer.entries = answer.entries, []
        pairs = zip(entries, answer.fields.sizes, strict=True)
        fields = replace(answer.fields, sizes=tuple(len(entry) or size for entry, size in pairs))
        found = [*filter(None, entries)]
        body = found[0] if len(found) == 1 else b"".join(found)
        self._outbox.append(Release(answer.origin, (Status.OK, fields, body), is_good=True))
