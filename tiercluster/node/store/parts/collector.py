"""Removes the parts of large values that were deleted, replaced, expired or lost.

Nobody is told when a manifest goes. Instead each node asks about the values of which it holds
parts, a few at a time and for ever, and removes its own parts if nobody can read them any more:

    the writer's lease, with the parts or in an entry --still runs--> kept
      '--> the manifest --is gone, or another--> ended
             '--> the tokens of its tags --one has changed--> ended
                    '--> some of its other parts --no member has one--> lost

Only sure answers end a value, and each of these is final. So a node may ask late, or be away for
any time. No answer is sure while a member or a disk is away that may have what is missing.
The reasons are in docs/decisions/0035-large-values.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable
from itertools import islice
from math import inf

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
from tiercluster.node.store.tables.missing import Missing
from tiercluster.node.store.tables.part_table import LargeValue, PartTable
from tiercluster.store.parts import Manifest, Part, lease_key, read_manifest
from tiercluster.store.ranking import is_valuable
from tiercluster.tiermap import Loss, NodeState
from tiercluster.values.keys import Space
from tiercluster.values.serialization import ENVELOPE, MANIFEST, unseal

from .files import PartFiles
from .replicator import Replicator
from .tasks import Steps, Task, ask

ROUND_VALUES = 128  # checked in one round
BUSY_PAUSE_S = 1.0  # between two rounds, for BUSY_S after a change
QUIET_PAUSE_S = 10.0  # between two rounds otherwise
BUSY_S = 60.0  # after a part has come or gone
READER_S = 5.0  # for which a value stays after a read, so that an overwrite does not cut it short
SAMPLES = 2  # parts of a value that are looked for in a round

Entry = tuple[int, bytes] | None  # flags and value; None: it is gone


class Collector:
    """The garbage collector for large values. It runs routinely, and at once if room is needed.

    Args:
        owner_of: Returns the owner of a slot, or "" if there is none.
    """

    def __init__(
        self,
        table: PartTable,
        files: PartFiles,
        replicator: Replicator,
        peers: PeerRequests,
        owner_of: Callable[[int], str],
        missing: Missing,
    ) -> None:
        self._missing = missing
        self._table = table
        self._files = files
        self._replicator = replicator
        self._peers = peers
        self._owner_of = owner_of
        self._routine = Task()
        self._hurried = Task()
        self._first_tick_at = inf
        self._ticked_at = -inf
        self._changes = 0
        self._changed_at = -inf
        self._clean_since = -inf
        self._hurried_at = 0.0  # when the last hurried round began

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
        if self._routine.is_idle and table.values and now >= self._routine.now + pause_s:
            self._routine.start(self._routine_round(), now)

    def has_looked(self, since: float, now: float) -> bool:
        """Return whether a collection that began at ``since`` or later has found no garbage.

        If not, begin one. Live values are evicted only after such a round.
        """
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
        table = self._table
        values = [value for value in table.values.values() if value not in table.ended]
        for at in range(0, len(values), ROUND_VALUES):
            yield from self._check(values[at : at + ROUND_VALUES])

    def _hurried_round(self, began: float) -> Steps[None]:
        before = self._table.counts["large_values_collected"]
        yield from self._check(self._next_values())
        if self._table.counts["large_values_collected"] == before:
            self._clean_since = began

    def _routine_round(self) -> Steps[None]:
        alive = yield from self._check(self._next_values())
        samples = [part for value, manifest in alive.items() for part in _samples(value, manifest)]
        for value in alive:
            self._replicator.recheck(value)
        yield from self._look_for(samples)

    def _next_values(self) -> list[LargeValue]:
        """Choose values to check: the newest, those they replace, and the longest unchecked."""
        table = self._table
        new = list(islice(reversed(table.unfinished), ROUND_VALUES))
        overwritten = filter(None, [table.values.get(value.previous) for value in new])
        values = dict.fromkeys((*new, *overwritten, *islice(table.values.values(), ROUND_VALUES)))
        for value in values:
            table.values.move_to_end(value.id)
        return [value for value in values if value not in table.ended]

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
        since = max([self._first_tick_at, *(held.written_at for held in value.parts.values())])
        return value.lease_s > 0 and self._ticked_at < since + value.lease_s

    def _look_for(self, parts: list[Part]) -> Steps[None]:
        """Search the cluster for these parts, and mark a value as lost if one is nowhere."""
        for part in (yield from self.nowhere(parts, (PartState.ABSENT, PartState.NO_DISK))):
            value = self._table.values.get(part.id)
            if value is None:  # its parts here have gone meanwhile, which `Losses` looks into
                continue
            if is_valuable(value.band) and not (value.was_evicted or value in self._table.ended):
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


def _samples(value: LargeValue, manifest: Manifest) -> list[Part]:
    """Return the next few parts of a large value to spot-check on other members.

    Successive calls rotate through all files. A small sample is enough, because a lost node takes
    many of a value's files with it.
    """
    first, value.sampled = value.sampled, value.sampled + SAMPLES
    numbers = {at % len(manifest.numbers) for at in range(first, value.sampled)}
    return [manifest.part(value.key, number) for number in sorted(numbers - value.parts.keys())]
