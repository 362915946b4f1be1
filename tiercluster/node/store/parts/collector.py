"""Removes the parts of large values that were deleted, replaced, expired or lost.

Nobody is told when a manifest goes. Instead each node asks about the values of which it holds
parts, a few at a time and for ever, and removes its own parts if nobody can read them any more:

    the writer's lease, with the parts or in an entry --still runs--> kept
      '--> the manifest --is gone, or another--> ended
             '--> the tokens of its tags --one has changed--> ended
                    '--> some of its other parts --no member has one--> lost

A round checks the values that are new, or known to be deleted or overwritten, and a sample of all
others. As in the active expiry of Redis, rounds follow faster while the samples have much garbage.

Only sure answers end a value, and each of these is final. So a node may ask late, or be away for
any time. No answer is sure while a member or a disk is away that may have what is missing.
The reasons are in docs/design/large-values.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, count, islice
from math import ceil, inf

from tiercluster.cluster.protocol.codec import values_of
from tiercluster.cluster.protocol.messages import (
    MAX_REQUEST_KEYS,
    MISS,
    Inspect,
    Kind,
    PartState,
    Values,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.errors import SerializationError
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.common.tasks import Steps, Task, ask
from tiercluster.node.store.tables.missing import Missing
from tiercluster.operations.parts import Manifest, Part, lease_key, read_manifest
from tiercluster.tiermap import Loss, NodeState
from tiercluster.values.keys import Space
from tiercluster.values.serialization import ENVELOPE, MANIFEST, unseal

from .files import PartFiles
from .part_table import LargeValue, PartTable
from .replicator import Replicator

ROUND_VALUES = 128  # in a sample, and checked at once
MAX_SUSPECTS = 1024  # new values that one round checks, and as many deleted ones
GARBAGE_SHARE = 16  # a sample is clean if at most 1 / GARBAGE_SHARE of its bytes have ended
MAX_CLEAN_CHANGES = 512  # parts that may come or go before another sample is due
BUSY_PAUSE_S = 1.0  # between two rounds, for BUSY_S after a change
QUIET_PAUSE_S = 10.0  # between two rounds otherwise
BUSY_S = 60.0  # after a part has come or gone
READER_S = 5.0  # for which a value stays after a read, so that an overwrite does not cut it short
SOUGHT_PARTS = 2  # parts of a value that are looked for in a round

Entry = tuple[int, bytes] | None  # flags and value; None: it is gone


@dataclass(eq=False, repr=False)
class Collector:
    """The garbage collector for large values. It runs routinely, and at once if room is needed.

    Args:
        owner_of: Returns the owner of a slot, or "" if there is none.
    """

    _table: PartTable
    _files: PartFiles
    _replicator: Replicator
    _peers: PeerRequests
    _owner_of: Callable[[int], str]
    _missing: Missing

    def __post_init__(self) -> None:
        self._routine = Task()
        self._hurried = Task()
        self._first_tick_at = inf
        self._ticked_at = -inf
        self._changes = 0
        self._changed_at = -inf
        self._clean_since = -inf
        self._hurried_at = 0.0  # when the last hurried round began
        self._samples = _samples_of(self._table)
        self._garbage = 0.0  # the share of the last sample's bytes that had ended
        self._clean_until = 0  # in terms of `PartTable.changes`

    def tick(self, now: float) -> None:
        self._first_tick_at = min(self._first_tick_at, now)
        self._ticked_at = now
        table = self._table
        for value in [ended for ended in table.ended if now >= ended.read_at + READER_S]:
            table.remove_value(value)
        if self._changes != table.changes:
            self._changes = table.changes
            self._changed_at = now
        pause_s = BUSY_PAUSE_S if now < self._changed_at + BUSY_S else QUIET_PAUSE_S
        pause_s /= 1 + int(GARBAGE_SHARE * self._garbage)
        if self._routine.is_idle and table.values and now >= self._routine.now + pause_s:
            self._routine.start(self._routine_round(), now)

    def has_looked(self, since: float, now: float) -> bool:
        """Return whether a collection that began at ``since`` or later has found no garbage.

        If not, begin one. Live values are evicted only after such a round. Among many values, a
        recent clean sample is as good, or each write to a full disk would wait for a round.
        """
        if self._is_clean and not any(self._suspects()):
            return True
        if self._clean_since < since and self._hurried.is_idle:
            self._hurried_at = now
            self._hurried.start(self._hurried_round(now), now)
        return self._clean_since >= since

    def looking_s(self, now: float) -> float:
        """Return how long the current urgent collection has been running; 0 if there is none."""
        return 0.0 if self._hurried.is_idle else now - self._hurried_at

    # --- rounds -----------------------------------------------------------------------------------

    def check_all(self) -> Steps[None]:
        """Check all values on this node, and mark those that nobody can read as garbage."""
        yield from self._check_pages(self._table.values.values())

    @property
    def _is_clean(self) -> bool:
        return self._table.changes < self._clean_until

    def _hurried_round(self, began: float) -> Steps[None]:
        before = self._table.counts["large_values_collected"]
        yield from self._round([] if self._is_clean else next(self._samples))
        if self._table.counts["large_values_collected"] == before:
            self._clean_since = began

    def _routine_round(self) -> Steps[None]:
        alive = yield from self._round(next(self._samples))
        parts = [part for value, manifest in alive.items() for part in _to_seek(value, manifest)]
        for value in alive:
            self._replicator.recheck(value)
        yield from self._look_for(parts)

    def _round(self, sample: list[LargeValue]) -> Steps[dict[LargeValue, Manifest]]:
        """Check the new values, the suspects and a sample. Return the sample's live values."""
        table = self._table
        suspects = [*self._suspects()]
        yield from self._check_pages(
            value for value in chain(suspects, self._new()) if value not in sample
        )
        alive = yield from self._check(sample)
        for value in suspects:
            table.deleted.pop(value, None)
        if sample:
            self._judge(sample)
        return alive

    def _judge(self, sample: list[LargeValue]) -> None:
        """Decide for how long a checked sample vouches for the values that it has left out."""
        table = self._table
        ended_bytes = sum([value.size_bytes for value in sample if value in table.ended])
        self._garbage = ended_bytes / max(sum([value.size_bytes for value in sample]), 1)
        changes = min((len(table.values) - ROUND_VALUES) // GARBAGE_SHARE, MAX_CLEAN_CHANGES)
        self._clean_until = table.changes + changes if GARBAGE_SHARE * self._garbage <= 1 else 0

    def _new(self) -> Iterator[LargeValue]:
        return islice(reversed(self._table.unfinished), MAX_SUSPECTS)

    def _suspects(self) -> Iterator[LargeValue]:
        """Yield the values whose keys this node has seen deleted, or being overwritten."""
        table = self._table
        yield from islice(table.deleted, MAX_SUSPECTS)
        yield from filter(None, [table.values.get(value.previous) for value in self._new()])

    def _check_pages(self, values: Iterable[LargeValue]) -> Steps[None]:
        live = [value for value in dict.fromkeys(values) if value not in self._table.ended]
        for at in range(0, len(live), ROUND_VALUES):
            yield from self._check(live[at : at + ROUND_VALUES])

    def _check(self, values: list[LargeValue]) -> Steps[dict[LargeValue, Manifest]]:
        """Mark the unreadable values as garbage. Return the live ones, with their manifests."""
        # The lease is asked for before the manifest. The other way round:
        # 1. We find no manifest, because the writer is still at work.
        # 2. It stores the manifest, and gives up its lease.
        # 3. We find no lease, and remove a value that has just been acknowledged.
        unleased = yield from self._without_lease(values)
        entries = yield from self.inspect(value.key for value in values)
        opened = {
            value: _opened(value, entries[value.key]) for value in values if value.key in entries
        }
        tokens = yield from self.inspect(
            key for contents in opened.values() if contents for key in contents[1]
        )
        alive = {}
        for value, contents in opened.items():
            if contents is None and value not in unleased:
                continue
            self._table.note_finished(value)
            if contents is None or _has_changed(contents[1], tokens):
                self.end(value.id, "large_values_collected")
            else:
                alive[value] = contents[0]
        return alive

    def _without_lease(self, values: list[LargeValue]) -> Steps[set[LargeValue]]:
        """Return the values whose writers will store no manifest from now on."""
        table = self._table
        unfinished = {
            lease_key(value.id, value.key): value
            for value in values
            if not (value.is_finished or self._is_leased_here(value))
        }
        for key, lease in (yield from self.inspect(unfinished)).items():
            if lease is None:
                table.note_finished(unfinished[key])
        return {value for value in values if value.is_finished or value in table.committed}

    def _is_leased_here(self, value: LargeValue) -> bool:
        """Whether the lease that came with the value's parts runs. A restart begins it anew."""
        since = max([self._first_tick_at, *(held.written_at for held in value.parts)])
        return value.lease_s > 0 and self._ticked_at < since + value.lease_s

    def _look_for(self, parts: list[Part]) -> Steps[None]:
        """Search the cluster for these parts, and mark a value as lost if one is nowhere."""
        for part in (yield from self.nowhere(parts, (PartState.ABSENT, PartState.NO_DISK))):
            value = self._table.values.get(part.id)
            if value is None:  # its parts here have gone meanwhile, which `Losses` looks into
                continue
            if value.is_valuable and not (value.was_evicted or value in self._table.ended):
                self._missing.lose(self._missing.parts.get(part, Loss.HOLDERS_GONE))
            self.end(part.id, "large_values_lost")

    def gone(self, parts: list[Part]) -> Steps[list[Part]]:
        """Return those of these parts that are permanently gone.

        A part is gone if a member knows that its value was deleted, replaced or lost. It is also
        gone if no member has it, and no disk that might have it is unavailable.
        """
        has_ended = self._table.has_ended
        asked = [part for part in parts if not has_ended(part.id)]
        nowhere = yield from self.nowhere(asked, (PartState.ABSENT,))
        is_sure = self._files.takes_parts
        return [part for part in parts if has_ended(part.id) or (is_sure and part in nowhere)]

    def nowhere(self, parts: list[Part], lacks: Container[int]) -> Steps[list[Part]]:
        """Ask all members for these parts, and return those that none of them has.

        A member lacks a file if it reports a `PartState` in ``lacks``. Only answers under one
        version of the tier map count, and the result is empty while any member is down.
        """
        placement = self._files.placement
        # Any member may have stood in for a holder, and comes back with its parts.
        is_any_down = any(m.state is NodeState.DOWN for m in placement.map.members)
        if placement.map.is_stopped or is_any_down or not placement.up:
            return []
        orders = {part: placement.search_order(part) for part in parts}
        while any(orders.values()):
            asked = [(order.pop(0), part) for part, order in orders.items()]
            states = yield from self._replicator.find(asked, placement)
            for node, part in asked:
                if states.get((node, part)) not in lacks:
                    del orders[part]
        return list(orders)

    def end(self, id: bytes, counter: str) -> None:
        """Mark a value as garbage, and add it to this counter unless it was marked before."""
        self._table.counts[counter] += 0 if self._table.has_ended(id) else 1
        self._table.end(id)

    def inspect(self, keys: Iterable[bytes], heads: bool = False) -> Steps[dict[bytes, Entry]]:
        """Ask the keys' owners for their entries; with ``heads``, without the values.

        Returns:
            By key, the flags and the value, or None if the key is absent. A key is left out unless
            its owner has given a definite answer.
        """
        by_owner = defaultdict[str, list[bytes]](list)
        for key in dict.fromkeys(keys):
            by_owner[self._owner_of(slot_of(key))].append(key)
        asked = [
            (owner, Inspect(tuple(owned[at : at + MAX_REQUEST_KEYS]), heads))
            for owner, owned in by_owner.items()
            for at in range(0, len(owned) if owner else 0, MAX_REQUEST_KEYS)
        ]
        replies = yield [ask(self._peers, owner, Kind.INSPECT, fields) for owner, fields in asked]
        entries: dict[bytes, Entry] = {}
        for (_, fields), reply in zip(asked, replies, strict=True):
            if reply is not None and isinstance(found := reply.fields, Values):
                datas = values_of(reply.body, [max(size, 0) for size in found.sizes])
                rows = zip(fields.keys, found.sizes, found.flags, datas, strict=False)
                for key, size, flags, data in rows:
                    if size >= MISS:
                        entries[key] = None if size == MISS else (flags, data)
        return entries


def _samples_of(table: PartTable) -> Iterator[list[LargeValue]]:
    """Yield samples of the table's live values, which in turn cover all of them.

    Each has values of all ages, because those that were written together often end together. It is
    drawn by parts, so that a few huge values do not hide among many small ones.
    """
    parts: list[Part] = []
    listed_at = 0
    for turn in count():
        step = ceil(len(table) / ROUND_VALUES) if len(table.values) > ROUND_VALUES else 1
        if not turn % step or abs(table.changes - listed_at) > len(parts) // GARBAGE_SHARE:
            parts = [*table.held]
            listed_at = table.changes
        values = dict.fromkeys(table.values.get(part.id) for part in parts[turn % step :: step])
        yield [value for value in values if value and value not in table.ended]


def _opened(value: LargeValue, entry: Entry) -> tuple[Manifest, dict[bytes, bytes]] | None:
    """Decode an entry as the value's manifest, or return None if it is anything else.

    Returns:
        The manifest, and the token that each of its tags must have, by the tag's key.
    """
    if entry is None or entry[0] != ENVELOPE:
        return None
    try:
        envelope = unseal(entry[1])
        manifest = read_manifest(envelope.data)
    except SerializationError:
        return None
    if envelope.flags != MANIFEST or manifest.id != value.id:
        return None
    tags = Space(value.key[1 : 1 + value.key[0]]).tags().prefix
    return manifest, {tags + tag: token for tag, token in envelope.metadata.tokens}


def _has_changed(tokens: dict[bytes, bytes], found: dict[bytes, Entry]) -> bool:
    known = [(found[key], token) for key, token in tokens.items() if key in found]
    return any(entry is None or entry[1] != token for entry, token in known)


def _to_seek(value: LargeValue, manifest: Manifest) -> list[Part]:
    """Return the next few parts of a large value to spot-check on other members.

    Successive calls rotate through all files. A small sample is enough, because a lost node takes
    many of a value's files with it.
    """
    numbers = {at % len(manifest.numbers) for at in value.next_sample(SOUGHT_PARTS)}
    return [manifest.part(value.key, at) for at in sorted(numbers) if not value.has_part(at)]
