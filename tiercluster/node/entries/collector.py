"""Removes the chunks of large values that have ended, whatever has ended them.

Nobody is told when a manifest goes. Instead each node asks about the values of which it holds
chunks, a few at a time and for ever, and removes its own chunks if nobody can read them any more:

    the writer's lease --is there--> kept
      '--> the manifest --is gone, or another--> removed
             '--> the tokens of its tags --one has changed--> removed
                    '--> some of its chunks --one is gone--> removed

Only a sure answer of a key's owner removes anything, and each of these is final. So a node may ask
late, or be away for any time. The reasons are in docs/decisions/0035-large-values.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator
from functools import partial
from itertools import islice

from tiercluster.cluster.protocol.codec import values_of
from tiercluster.cluster.protocol.messages import (
    MAX_REQUEST_KEYS,
    MISS,
    Inspect,
    Kind,
    Reply,
    Values,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.errors import SerializationError
from tiercluster.large.chunks import Manifest, chunk_key, read_manifest
from tiercluster.node.peer_requests import PeerRequests
from tiercluster.values.keys import MAX_USER_NAMESPACE_BYTES, Space
from tiercluster.values.serialization import ENVELOPE, MANIFEST, unseal

from .chunks import ChunkTable, LargeValue
from .cold_queue import TIMEOUT_S

ROUND_VALUES = 128  # asked about in one round
BUSY_PAUSE_S, QUIET_PAUSE_S = 1.0, 10.0  # between two rounds
BUSY_S = 60.0  # after a chunk has come or gone
READER_S = 5.0  # for which a value stays after a read, so that an overwrite does not cut it short
SAMPLES = 4  # chunks of a value that are asked for in a round
MAX_ASKED = 8  # requests under way; the others are for clients that wait

Entries = dict[bytes, tuple[int, bytes] | None]  # flags and value; None: gone. No key: not known
Round = Generator[list[bytes], Entries, list[LargeValue]]


def ended(table: ChunkTable, values: list[LargeValue]) -> Round:
    """Those of the values that nobody can read any more. It yields keys, and gets their entries."""
    # The lease is asked for before the manifest. The other way round:
    # 1. We find no manifest, because the writer is still at work.
    # 2. It stores the manifest, and gives up its lease.
    # 3. We find no lease, and remove a value that has just been acknowledged.
    leases = yield [value.lease for value in values]
    values = [value for value in values if leases.get(value.lease, True) is None]
    for value in values:
        table.note_finished(value)
    entries = yield [value.key for value in values if value.key]
    entries[b""] = None
    needs = {value: _needs(value, entries[value.key]) for value in values if value.key in entries}
    found = yield [key for wanted in needs.values() for key in wanted or ()]
    return [value for value, wanted in needs.items() if wanted is None or _lacks(wanted, found)]


def _needs(value: LargeValue, entry: tuple[int, bytes] | None) -> dict[bytes, bytes] | None:
    """The keys that a read of the value also needs, each with what it must hold; nothing for a
    chunk. None if the entry is not the value's manifest."""
    if entry is None or entry[0] != ENVELOPE or value.key[0] > MAX_USER_NAMESPACE_BYTES:
        return None
    try:
        envelope = unseal(entry[1])
        manifest = read_manifest(envelope.data)
    except SerializationError:
        return None
    if envelope.flags != MANIFEST or manifest.lease != value.lease:
        return None
    tags = Space(value.key[1 : 1 + value.key[0]]).tags().prefix
    tokens = {tags + tag: token for tag, token in envelope.metadata.tokens}
    return tokens | dict.fromkeys(_next_samples(value, manifest), b"")


def _next_samples(value: LargeValue, manifest: Manifest) -> list[bytes]:
    """Each chunk has its turn. A lost node has taken many, so one of them is soon met."""
    first, value.sampled = value.sampled, value.sampled + SAMPLES
    count = len(manifest.numbers)
    return [chunk_key(value.lease, at % count) for at in range(first, value.sampled)]


def _lacks(wanted: dict[bytes, bytes], found: Entries) -> bool:
    known = [(found[key], data) for key, data in wanted.items() if key in found]
    return any(entry is None or entry[1] != data for entry, data in known)


class Collector:
    """Runs one round at a time. ``owner_of``: the owner of a slot, "" if there is none."""

    def __init__(
        self, table: ChunkTable, peers: PeerRequests, owner_of: Callable[[int], str]
    ) -> None:
        self._table = table
        self._peers = peers
        self._owner_of = owner_of
        self._round: Round | None = None
        self._unasked: list[tuple[str, tuple[bytes, ...]]] = []
        self._entries: Entries = {}
        self._asked = self._changes = 0
        self._ended_at = self._changed_at = float("-inf")
        self.collected = 0

    def counters(self) -> tuple[tuple[str, int], ...]:
        return ("chunks_held", len(self._table)), ("large_values_collected", self.collected)

    def tick(self, now: float) -> None:
        table = self._table
        table.remove_some()
        if self._changes != table.added + table.removed:
            self._changes, self._changed_at = table.added + table.removed, now
        pause_s = BUSY_PAUSE_S if now < self._changed_at + BUSY_S else QUIET_PAUSE_S
        if self._round is None and table.values and now >= self._ended_at + pause_s:
            values = list(islice(table.values.values(), ROUND_VALUES))
            for value in values:
                table.values.move_to_end(value.lease)
            self._round = ended(table, values)
            self._begin(next(self._round), now)

    def _begin(self, keys: list[bytes], now: float) -> None:
        by_owner = defaultdict[str, list[bytes]](list)
        for key in dict.fromkeys(keys):
            by_owner[self._owner_of(slot_of(key))].append(key)
        self._entries = {}
        self._unasked = [
            (owner, tuple(its[at : at + MAX_REQUEST_KEYS]))
            for owner, its in by_owner.items()
            for at in range(0, len(its) if owner else 0, MAX_REQUEST_KEYS)
        ]
        self._go_on(now)

    def _go_on(self, now: float) -> None:
        while self._unasked and self._asked < MAX_ASKED:
            owner, keys = self._unasked.pop()
            finish = partial(self._answered, keys)
            ask = partial(self._peers.send, owner, Kind.INSPECT, Inspect(keys), b"")
            self._asked += ask(finish, now, TIMEOUT_S)
        if self._asked or self._round is None:
            return
        try:
            wanted = self._round.send(self._entries)
        except StopIteration as end:
            self._round, self._ended_at = None, now
            self._remove(end.value, now)
        else:
            self._begin(wanted, now)

    def _answered(self, keys: tuple[bytes, ...], reply: Reply | None, now: float) -> None:
        self._asked -= 1
        if reply is not None and isinstance(found := reply.fields, Values):
            datas = values_of(reply.body, [max(size, 0) for size in found.sizes])
            for key, size, flags, data in zip(keys, found.sizes, found.flags, datas, strict=False):
                if size >= MISS:
                    self._entries[key] = None if size == MISS else (flags, data)
        self._go_on(now)

    def _remove(self, values: list[LargeValue], now: float) -> None:
        for value in values:
            if now >= value.read_at + READER_S:
                self._table.remove(value)
                self.collected += 1
