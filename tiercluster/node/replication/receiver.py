"""The receiving side of replication: this node's replicas of keys that others own.

An owner's messages are applied in order, each once (`sender`), and only if our map is at least as
new as the sender's and shows it as the owner. The changes go into the directory like this node's
own entries, but clients cannot read them until this node owns the slot.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from tiercluster.cluster.routing.ring import slot_of, slots_of
from tiercluster.cluster.wire import (
    CLIENT_ID_BYTES,
    NAME_BYTES,
    OK,
    Ack,
    Confirmed,
    Counter,
    Fill,
    Flags,
    Get,
    Kind,
    OpKind,
    Refusal,
    Replicate,
    Request,
    Result,
    Status,
    Stored,
)
from tiercluster.cluster.wire.codec import values_of
from tiercluster.node.changes import Batch
from tiercluster.node.effects import Answered, Effects, Remembered, ToPeer
from tiercluster.node.entries.directory import slots_in
from tiercluster.node.entries.placement import Placer
from tiercluster.node.entries.scans import starting_with
from tiercluster.node.entries.store import EntryStore
from tiercluster.node.entries.tiering import Tiering
from tiercluster.node.entries.writes import integer_of
from tiercluster.node.failover.tier_health import NOT_LIVE
from tiercluster.node.map_view import MapView
from tiercluster.node.tiers.entry import COLD, NEVER
from tiercluster.node.write_names import BY_KEY, NO_NAME, read_name, sets_in
from tiercluster.tiermap import NodeState

from .replica_state import ReplicaState

ASK_AGAIN_S = 1.0  # for slots that have not been filled
ASK_SOON_S = 0.1  # while no messages arrive
ASKED_SLOTS = 4096  # per message

_PUT, _DROP = int(OpKind.PUT), int(OpKind.DROP)
_BEHIND = "this node has not applied that map yet"
_OLD_MAP = "the slot assignment has changed since this was sent"
_OTHER_INCARNATION = "the message is from or for another incarnation"
_CLOSING = "this node is stopping, and its store is closed"
_GAP = "messages before this one are missing"
_ACK = OK, Ack(), b""
_STALE_FILL = Status.REFUSED, Refusal(_OTHER_INCARNATION), b""


@dataclass(slots=True)
class _Source:
    """The stream of one owner."""

    incarnation: str
    epoch: int
    applied: int = 0


class ReplicationReceiver:
    """Applies the changes that owners send. ``begin_fill`` is called with (node, slots, map
    version) when a node wants all entries of these slots."""

    def __init__(
        self,
        node: str,
        view: MapView,
        store: EntryStore,
        tiering: Tiering,
        placer: Placer,
        replica_state: ReplicaState,
        effects: Effects,
        begin_fill: Callable[[str, tuple[int, ...], int], None],
    ) -> None:
        self._node = node
        self._store = store
        self._tiering = tiering
        self._placer = placer
        self._replica_state = replica_state
        self._effects = effects
        self._begin_fill = begin_fill
        self._view = view
        self._sources: dict[str, _Source] = {}
        self._ask_at = 0.0
        self._memory: tuple[int, ...] = (NOT_LIVE,) * COLD  # the live generations of hot and warm
        self._taken_then = 0
        self.messages = self.taken = self.refused = 0

    def forget_departed(self) -> None:
        """Forget the streams of owners that the newest map shows as gone or restarted."""
        known = {m.id: m.incarnation for m in self._view.map.members if m.state is NodeState.UP}
        for node, source in list(self._sources.items()):
            if known.get(node) != source.incarnation:
                del self._sources[node]
        self._ask_at = 0.0

    # --- messages from owners -------------------------------------------------------------------

    def replicate(self, request: Request, now: float, is_closing: bool = False) -> Answered:
        """Take one message of a stream; refused while the store is being closed."""
        asked = request.fields
        assert isinstance(asked, Replicate)
        mine = self._replica_state.incarnation
        why = _CLOSING if is_closing else self._refusal(asked, request.map_version, mine)
        source = self._sources.get(asked.node)
        is_known = source is not None and source.epoch == asked.epoch
        applied = source.applied if source is not None and is_known else 0
        if not why and asked.seq > applied:
            if asked.seq == applied + 1:
                self._take(asked, request.body, now)
                applied = asked.seq
            else:
                why = _GAP
        if why:
            self.refused += 1
        return OK, Confirmed(mine, asked.epoch, applied, why), b""

    def may_tell(self, request: Request) -> bool:
        """Whether this node may answer an owner's read: it has all of its acknowledged writes."""
        asked = request.fields
        assert isinstance(asked, Get)
        table = self._replica_state.table
        is_kept = all(self._node in table[slot][1:] for slot in slots_of(asked.keys))
        return request.map_version <= self._view.version and is_kept

    def _refusal(self, asked: Replicate, version: int, mine: str) -> str:
        if version > self._view.version:
            return _BEHIND
        sender = self._view.map.member(asked.node)
        is_up = sender is not None and sender.state is NodeState.UP
        if not is_up or sender is None or sender.incarnation != asked.incarnation:
            return _OTHER_INCARNATION
        if asked.to != mine or not mine:
            return _OTHER_INCARNATION
        known = self._sources.get(asked.node)
        if known is not None and asked.epoch < known.epoch:
            return _OTHER_INCARNATION
        # Under an older map the keys may have gone to another owner or replica, and come back
        # since. Otherwise both nodes have the same table: the sender owns the slots, and this node
        # replicates them.
        return _OLD_MAP if version < self._replica_state.since_version else ""

    def _take(self, asked: Replicate, body: bytes, now: float) -> None:
        source = self._sources.get(asked.node)
        if source is None or source.epoch != asked.epoch:
            source = self._sources[asked.node] = _Source(asked.incarnation, asked.epoch)
            if asked.resync:
                self._replica_state.missed_writes(asked.node, now)
                self._store.set_floors(self._replica_state.floors, self._replica_state.era)
                self._ask_at = 0.0
        source.applied = asked.seq
        self.messages += 1
        self._replica_state.witness.heard(asked.node, now)
        self._take_ops(asked, body, now)
        for bucket in asked.cleared:
            self._clear(asked.node, asked.prefix, bucket)
        if asked.filled:
            self._replica_state.filled(asked.node, asked.filled)
        self._tiering.make_room(now)

    def _take_ops(self, asked: Replicate, body: bytes, now: float) -> None:
        placer, slots, values = self._placer, slots_of(asked.keys), values_of(body, asked.sizes)
        sent_at = min(asked.sent_ms / 1000 or now, now)  # a delay must not lengthen a TTL
        expiries = [NEVER if ttl is None else sent_at + ttl for ttl in asked.ttls]
        columns = slots, asked.keys, asked.versions, asked.flags, expiries, values
        self.taken += len(slots)
        if len(slots) > 1 and not any(asked.kinds) and placer.takes_in_hot(values):  # only PUTs
            placer.put_all_in_hot(Batch(*columns))
        else:
            for kind, slot, key, version, flags, expires, value in zip(
                asked.kinds, *columns, strict=True
            ):
                if kind == _PUT:
                    placer.keep(key, slot, value, flags, expires, version, now)
                elif kind == _DROP:
                    self._store.forget(key, slot)
                else:
                    self._touch(key, slot, version, expires)
        marks = asked.names[CLIENT_ID_BYTES::NAME_BYTES]
        if BY_KEY in marks:
            self._effects.waiting += sets_in(asked)
        for at, mark in enumerate(marks):
            if mark == BY_KEY:
                continue
            name = asked.names[at * NAME_BYTES : (at + 1) * NAME_BYTES]
            if name != NO_NAME:
                self._remember(name, slots[at], asked.kinds[at], asked.versions[at],
                               asked.flags[at], values[at])  # fmt: skip

    def _touch(self, key: bytes, slot: int, version: int, expires: float) -> None:
        entry = self._store.directory.get(key, slot)
        if entry is None:
            self._store.packed.retime(key, slot, version, expires)
        elif entry.version == version:
            self._store.directory.retime(key, slot, expires)

    def _clear(self, owner: str, prefix: bytes, bucket: int) -> None:
        table, store = self._replica_state.table, self._store
        slots = [slot for slot in slots_in(bucket) if table[slot][:1] == (owner,)]
        for entry in starting_with(store.directory, prefix, bucket):
            slot = slot_of(entry.key)
            if slot in slots:
                store.directory.remove(entry.key, slot)
        store.packed.forget_prefix(prefix, slots)

    def _remember(self, name: bytes, slot: int, kind: int, version: int, flags: int,
                  value: bytes) -> None:  # fmt: skip
        client, rid, left_s, is_incr = read_name(name)
        fields: Result
        if kind == _DROP:
            fields = Flags((bool(flags),))
        elif is_incr:
            total = integer_of(value)
            if total is None:
                return  # not a valid INCR result
            fields = Counter(True, True, total, version)
        else:
            fields = Stored((version,))
        self._effects.waiting.append(Remembered(client, rid, left_s, (OK, fields, b""), slot))

    # --- missing entries ------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Ask the owners for entries of slots that this node has begun to replicate, or has lost
        with a tier. Replicas are kept in memory: without a memory tier, nobody is asked."""
        self._look_at_memory()
        if self._replica_state.is_whole or now < self._ask_at or not self._has_memory:
            return
        has_come, self._taken_then = self.messages > self._taken_then, self.messages
        self._ask_at = now + (ASK_AGAIN_S if has_come else ASK_SOON_S)
        me = self._view.me
        if me is None:
            return
        for owner, slots in self._replica_state.wanted().items():
            member = self._view.map.member(owner)
            if member is None:
                continue
            for start in range(0, len(slots), ASKED_SLOTS):
                part = tuple(slots[start : start + ASKED_SLOTS])
                fields = Fill(self._node, me.incarnation, member.incarnation, part)
                self._effects.waiting.append(ToPeer(owner, Kind.FILL, fields, b"", 0))

    def _look_at_memory(self) -> None:
        before, self._memory = self._memory, tuple(self._store.tier_health.live[:COLD])
        if any(
            was not in (NOT_LIVE, is_now) for was, is_now in zip(before, self._memory, strict=True)
        ):
            self._replica_state.lost_some()

    @property
    def _has_memory(self) -> bool:
        return any(place < COLD for place in self._store.tier_health.writable)

    def fill(self, request: Request) -> Answered:
        """Start a backfill for a replica that asks for slots owned by this node."""
        asked = request.fields
        assert isinstance(asked, Fill)
        me, sender = self._view.me, self._view.map.member(asked.node)
        is_ours = me is not None and me.incarnation == asked.to
        if not is_ours or sender is None or sender.incarnation != asked.incarnation:
            return _STALE_FILL
        table = self._replica_state.table
        good = tuple(
            s for s in asked.slots
            if 0 <= s < len(table) and table[s][:1] == (self._node,) and asked.node in table[s]
        )  # fmt: skip
        if good:
            self._begin_fill(asked.node, good, request.map_version)
        return _ACK

    def counters(self) -> tuple[tuple[str, int], ...]:
        return (
            ("copies_taken", self.taken),
            ("copies_not_taken", self.refused),
            ("slots_kept", self._replica_state.kept),
            ("slots_to_fill", self._replica_state.missing),
        )
