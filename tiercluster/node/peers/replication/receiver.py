"""The receiving side of replication: this node's copies of slots that others own.

An owner's messages are applied in order, each once (`sender`), and only if both nodes' maps agree
on the holders. The changes are stored like this node's own entries, but clients cannot read them
until this node owns the slot.

The receiver also asks the owners for a `backfill` of incomplete slots, except where this node only
replaces a restarting member (`TemporaryReplicas`). Packed entries from before a gap stay
*unchecked* until that backfill, which may `check` them:

    unchecked --the owner says that it is current--> visible
        '--its slot is complete, or is not to be held, or nothing comes for UNCHECKED_S--> removed
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import compress, repeat

from tiercluster.cluster.protocol.codec import values_of
from tiercluster.cluster.protocol.messages import (
    CLIENT_ID_BYTES,
    IDEMPOTENCY_KEY_BYTES,
    OK,
    OP_COPY,
    OP_DROP,
    OP_PUT,
    OP_RESENT,
    OP_TOUCH,
    QUERY_SEQ,
    Confirmed,
    Counter,
    Flags,
    Kind,
    Pressure,
    Refusal,
    Replicate,
    Request,
    Result,
    StartBackfill,
    Status,
    Stored,
)
from tiercluster.cluster.protocol.routing import SLOTS, holders, ring_of, serving_nodes, slots_of
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.effects import ACK, Answer, Origin, Outbox, Remembered, ToPeer
from tiercluster.node.common.invariants import InvariantError, require
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.store.background import BackgroundBudget, work_of
from tiercluster.node.store.changes import (
    BY_KEY,
    NO_IDEMPOTENCY_KEY,
    Batch,
    read_idempotency_key,
    sets_in,
)
from tiercluster.node.store.entries.entry_store import NOBODYS, EntryStore
from tiercluster.node.store.entries.sweep import Purge
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.entries.verbs import integer_of
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.tiermap import AdminState, Member, NodeState, Tier, TierMap

from .backfill import Backfill
from .check import Checks
from .contact import Contact
from .intake import Intake
from .lag import OwnLag, is_change
from .peering import Peering
from .replica_state import ReplicaState
from .stream import Clear, Op, keeps_in
from .uncommitted_suffix import UncommittedSuffix
from .visits import Visits

REQUEST_AGAIN_S = 1.0  # for slots that are still incomplete
REQUEST_SOON_S = 0.1  # while no messages arrive
RESTART_S = 90.0  # how long a member is expected back after a clean stop
BACKFILLED_S = 900.0  # the same, for a member that has rejoined and is backfilling
UNCHECKED_S = 900.0  # without a step of any backfill; then unchecked entries are given up

_CHANGES = OP_PUT, OP_DROP, OP_TOUCH, OP_RESENT
_BEHIND = "this node has not applied that map yet"
_OLD_MAP = "the slot assignment has changed since this was sent"
_OTHER_INCARNATION = "the message is from or for another incarnation"
_CLOSING = "this node is stopping, and its store is closed"
_GAP = "messages before this one are missing"
_STALE_BACKFILL = Status.REFUSED, Refusal(_OTHER_INCARNATION), b""


@dataclass(slots=True)
class _Source:
    """How far one owner's stream has been applied: ``applied`` is the last sequence number."""

    incarnation: str
    epoch: int
    applied: int = 0
    lag: OwnLag = field(default_factory=OwnLag)
    waiting: Origin | None = None  # of the last message that was confirmed with a lag


@dataclass(kw_only=True, eq=False, repr=False)
class ReplicationReceiver(Job):
    """The replica's side of replication: applies owners' changes, and requests missing entries.

    - ``is_put_off``: some incomplete slots are not being copied, because the member that usually
      stores them is only restarting.
    """

    view: MapView
    store: EntryStore
    tiering: Tiering
    replica_state: ReplicaState
    outbox: Outbox
    purge: Purge
    backfill: Backfill
    contact: Contact
    uncommitted: UncommittedSuffix
    checks: Checks
    intake: Intake
    background: BackgroundBudget
    peering: Peering
    visits: Visits

    def __post_init__(self) -> None:
        self._node = self.view.node
        self._throttle = self.background.throttle()
        # When to discard the possibly stale entries that no owner has validated.
        self._checks_due = math.inf
        self._min_epochs = list(self.replica_state.min_epochs)  # as of the last `use_min_epochs`
        self.temporary_replicas = TemporaryReplicas(self.view.node)
        # By owner, how far its stream has been applied. Only current incarnations are listed.
        self._sources: dict[str, _Source] = {}
        # The last commit for which an owner waited when the holders last changed.
        self._awaited_before = 0
        # When backfills may next be requested.
        self._request_at = 0.0
        self._is_asking = self.is_put_off = False
        self._messages_then = 0  # `_messages` at the last request for a backfill
        self._messages = self._applied_ops = self._refused = 0

    def use_map(self, now: float) -> None:
        """Forget the streams of owners that are gone or have restarted.

        The next tick asks for any needed backfills at once.
        """
        known = {m.id: m.incarnation for m in self.view.map.members if m.state is NodeState.UP}
        for node, source in list(self._sources.items()):
            if known.get(node) != source.incarnation:
                del self._sources[node]
        self.temporary_replicas.use_map(self.view.map, now)
        self._request_at = 0.0
        self._is_asking = True

    def use_min_epochs(self) -> None:
        """Forget the changes kept for resending in slots whose local copy was invalidated.

        A changed minimum epoch shows that the slot's entries have been hidden as possibly stale.
        They must not be sent to other replicas if this node becomes the owner.
        """
        before, self._min_epochs = self._min_epochs, list(self.replica_state.min_epochs)
        if self.uncommitted:
            self.uncommitted.pop(
                {slot for slot, was in enumerate(before) if was != self._min_epochs[slot]}
            )

    def _source_of_slot(self) -> Callable[[int], str]:
        """Return a function from a slot to its owner's membership id, or "" for no owner.

        `UncommittedSuffix`, which keeps recent changes for resending after a failover, uses it to
        recognize the changes of previous owners.
        """
        sources = {member.id: member.incarnation for member in self.view.map.members}
        return lambda slot: sources.get(self.replica_state.owner_of(slot), "")

    def use_owners(self, now: float) -> None:
        """Have slots resynchronized where this replica has writes that a new owner may lack.

        These are a previous owner's last changes, which were not known to have reached all
        replicas. They are marked as divergent, so that the resynchronization overwrites or removes
        them.
        """
        state = self.replica_state
        if state.since_version == self.view.version:
            self._awaited_before = self.store.ledger_index.awaited
        slots = self.uncommitted.mark_divergent(self._source_of_slot())
        if slots:
            state.doubt(slots, now)
            self.store.set_min_epochs(state.min_epochs, state.epoch)

    def release_unchecked(self, now: float) -> None:
        """Free the space of hidden, possibly stale entries that no owner is going to validate."""
        store = self.store
        min_epochs = store.min_epochs
        me = self.view.me
        if not store.unchecked or store.is_sealed:
            self._checks_due = math.inf
            return
        self._checks_due = min(self._checks_due, now + UNCHECKED_S)
        is_late = now > self._checks_due
        is_expected = me is not None and _expects_slots(me) and not self.view.is_of_predecessor
        others = {slot for slot in store.unchecked if min_epochs[slot] == NOBODYS}
        # A log of changes may cover any absence, so suspended rows wait without a deadline.
        # That includes those which were still waiting for a visit when the cluster stopped.
        if is_expected or self.view.previous.is_stopped:
            self.visits.bring(store.ledger_index.suspended)
        waiting = others if is_expected and not is_late else others & self.visits.brought
        store.forget_packed(others - waiting)
        if not is_late:
            waiting = waiting | store.completeness.incomplete
        store.end_checks(store.unchecked - waiting)
        if is_late:
            self._checks_due = math.inf

    # --- messages from owners -------------------------------------------------------------------

    def replicate(
        self, request: Request, origin: Origin, now: float, is_closing: bool = False
    ) -> Answer:
        """Apply an owner's message if it is the next one of its stream.

        Duplicates and queries are only answered.

        Args:
            request: The `Replicate` message, with its values in the body.
            origin: Its sender, whom `report_commit` may answer again.
            now: Monotonic seconds.
            is_closing: Whether this node's store is being closed, so that it must refuse.

        Returns:
            An answer that says how far the stream is applied, and the reason for any refusal.
        """
        message = request.fields
        assert isinstance(message, Replicate)
        mine = self.replica_state.incarnation
        # A store that is being closed confirms nothing:
        # 1. This node stops, and saves the keys that it owns in the store, marked as clean.
        # 2. One of them moves to A, with this node as its replica, and A writes it.
        # 3. If we confirmed that, A would acknowledge a write that our store will never have.
        # 4. All others stop, and our next process serves the old value from the store.
        why = _CLOSING if is_closing else self._refusal(message, request.map_version, mine)
        source = self._sources.get(message.node)
        is_known = source is not None and source.epoch == message.epoch
        applied = source.applied if source is not None and is_known else 0
        if not why and message.seq > applied:
            if message.seq == applied + 1:
                self._apply(message, request.body, now)
                applied = message.seq
            else:
                why = _GAP
        if why:
            self._refused += 1
        pressure = self.tiering.pressure
        is_query = message.seq == QUERY_SEQ
        rest_ms = self._count_copies(message, now) if OP_COPY in message.kinds and not why else 0
        lag = None
        source = self._sources[message.node] if applied else None
        if source is not None and source.lag.due:
            lag = source.lag.report(self.store.ledger_index)
            source.waiting = origin
        confirmed = Confirmed(
            mine,
            message.epoch,
            applied,
            why,
            pressure,
            is_query,
            rest_ms,
            lag,
            self.store.ledger_index.durable,
        )
        return OK, confirmed, b""

    def report_commit(self) -> None:
        """Confirm again to the owners that wait for this ledger, as it has committed or is void."""
        ledger = self.store.ledger_index
        for source in self._sources.values():
            if source.lag.due and source.waiting:
                confirmed = Confirmed(
                    self.replica_state.incarnation,
                    source.epoch,
                    source.applied,
                    why="",
                    pressure=self.tiering.pressure,
                    lag=source.lag.report(ledger),
                    durable=ledger.durable,
                )
                self.outbox.answer(source.waiting, (OK, confirmed, b""))

    def _count_copies(self, message: Replicate, now: float) -> int:
        """Charge the entries copied in this message to the time budget for background work.

        Return for how many milliseconds the owner should pause before it copies more.
        """
        self._checks_due = now + UNCHECKED_S
        ops = zip(message.kinds, message.sizes, strict=True)
        sizes = [size for kind, size in ops if kind == OP_COPY]
        return self._throttle.spend_for_peer(work_of(sum(sizes), len(sizes)), now)

    def may_answer(self, slots: Sequence[int], version: int) -> bool:
        """Return whether this node may answer an owner's question about these slots.

        It must replicate all of them, and its map must name the same holders as the owner's map,
        which has ``version``.
        """
        # A new owner does not know what the previous one was waiting for:
        # 1. We apply x = 2, and our ledger still has x = 1. The owner dies.
        # 2. The next owner was out of sync. It fetches x = 2 from us, and a client reads that.
        # 3. We crash, and restore x = 1.
        ledger = self.store.ledger_index
        if min(self._awaited_before, ledger.awaited) > ledger.durable:
            return False
        state = self.replica_state
        is_kept = all(self._node in state.table[slot][1:] for slot in slots)
        return is_kept and state.has_table_of(version)

    def _refusal(self, message: Replicate, version: int, mine: str) -> str:
        """Return why a replication message must not be applied, or "" if it may be.

        Args:
            message: The owner's message.
            version: The version of the sender's map.
            mine: This node's incarnation.
        """
        if version > self.view.version:
            return _BEHIND
        sender = self.view.map.member(message.node)
        is_up = sender is not None and sender.state is NodeState.UP
        if not is_up or sender is None or sender.incarnation != message.incarnation:
            return _OTHER_INCARNATION
        if message.to != mine or not mine:
            return _OTHER_INCARNATION
        known = self._sources.get(message.node)
        if known is not None and message.epoch < known.epoch:
            return _OTHER_INCARNATION
        # It is not enough that the sender owns the slots now:
        # 1. A sends a write, which is delayed. A map moves the key to B, who writes it, too.
        # 2. Another map moves the key back to A, and the delayed message arrives.
        # 3. It would replace B's acknowledged value with an older one.
        # From `since_version` on both nodes have the same table, so the slots need no check.
        return _OLD_MAP if version < self.replica_state.since_version else ""

    def _apply(self, message: Replicate, body: bytes, now: float) -> None:
        """Apply an accepted message atomically.

        Its contents come in the order in which the owner queued them: changes of keys, entries to
        keep, a prefix delete, and the end of a backfill.
        """
        source = self._sources.get(message.node)
        if source is None or source.epoch != message.epoch:
            require(source is None or source.epoch < message.epoch, "stream epochs only rise")
            source = self._sources[message.node] = _Source(message.incarnation, message.epoch)
        if message.seq != source.applied + 1:  # `replicate` has refused or skipped any other
            raise InvariantError("a stream is applied in order, each message once")
        source.applied = message.seq
        self._messages += 1
        if message.durable:
            self.contact.note_commit(message.node, message.durable)
        self.replica_state.dedup_window.message_from(message.node, now)
        # Only a client's write has an idempotency key; those of a backfill are all zeros.
        if message.idempotency_keys != bytes(len(message.idempotency_keys)):
            self.replica_state.dedup_window.note_write(now)
            if now >= self.background.waits_until:
                self.background.note_request(now)
        sent_at = min(message.sent_ms / 1000 or now, now)  # a delay must not lengthen a TTL
        if message.logs:
            self.peering.follow(message.node, message.logs)
        columns = self._apply_ops(message, body, sent_at, now)
        clear = None
        if message.kept:
            self._apply_keeps(message, sent_at)
        if message.kept or message.backfilled:
            self._checks_due = now + UNCHECKED_S
        if message.cleared and message.prefix:
            table = enumerate(self.replica_state.table)
            replicated = {s for s, who in table if who[:1] == (message.node,) and self._node in who}
            slots = sorted(replicated.intersection(message.cleared))
            self.purge.clear(message.prefix, slots, message.cleared_version, now)
            clear = message.prefix, tuple(slots), message.cleared_version
        if self.store.ledger_index.dirty or self.store.ledger_index.cleared:
            self._note_lag(source.lag, message)
        if message.position > message.replicated or message.lag or self.uncommitted:
            ops = [*map(Op._make, zip(message.kinds, *columns, repeat(NO_IDEMPOTENCY_KEY)))]
            self._add_to_uncommitted(message, ops, clear)
        if message.backfilled:
            self.replica_state.backfilled(message.node, message.backfilled, message.ticket)
            self.store.end_checks(message.backfilled)
            self._forget_divergent_writes(
                set(message.backfilled) - self.store.completeness.incomplete
            )
        self.tiering.make_room(now)

    def _apply_keeps(self, message: Replicate, sent_at: float) -> None:
        """Make visible the entries on this disk that their owner has declared current."""
        for keep in keeps_in(message, sent_at):
            if 0 <= keep.slot < SLOTS and self.replica_state.owner_of(keep.slot) == message.node:
                self.checks.keep(keep)

    def _note_lag(self, lag: OwnLag, message: Replicate) -> None:
        """Record the commit of this ledger for which the answers about a message must wait."""
        ledger = self.store.ledger_index
        ops = zip(message.keys, message.kinds, message.flags, strict=True)
        dues = [ledger.due_for((key,)) if is_change(kind, flags) else 0 for key, kind, flags in ops]
        # A prefix also covers the evicted rows, which have left the index but not yet the disk.
        due = ledger.last_due if message.cleared else max(dues, default=0)
        lag.note(message.seq, due, bytes(map(bool, dues)))
        ledger.note_awaited(due)

    def _add_to_uncommitted(self, message: Replicate, ops: list[Op], clear: Clear | None) -> None:
        """Remember the message's changes, which another replica may lack if the owner dies.

        Forget the earlier changes that, according to the message, have reached all replicas.
        """
        lag = message.lag
        due = lag.due if lag and message.seq <= lag.seq else 0
        self.uncommitted.add(message.incarnation, message.position, ops, clear, due)
        durable = message.durable if lag else math.inf
        self.uncommitted.mark_replicated(message.incarnation, message.replicated, durable)

    def _forget_divergent_writes(self, slots: set[int]) -> None:
        """Delete a previous owner's writes in these slots that the current owner never had.

        Otherwise this node could later take over, and serve those values.
        """
        for op in self.uncommitted.pop_divergent_writes(slots):
            self.store.forget(op.key, op.slot)

    def _apply_ops(self, message: Replicate, body: bytes, sent_at: float, now: float) -> Batch:
        """Store a message's changes, and return them as columns.

        Their idempotency keys are recorded, so that this node recognizes retries if it becomes the
        owner.
        """
        tiering = self.tiering
        slots = slots_of(message.keys)
        values = values_of(body, message.sizes)
        expiries = [NEVER] * len(slots)
        if message.ttls.count(None) < len(slots):
            expiries = [NEVER if ttl is None else sent_at + ttl for ttl in message.ttls]
        columns = Batch(slots, message.keys, message.versions, message.flags, expiries, values)
        self._applied_ops += len(slots)
        kinds = message.kinds
        if self.store.change_log.slots:
            are_changes = [kind in _CHANGES for kind in kinds]
            changed = [*compress(message.keys, are_changes)], [*compress(slots, are_changes)]
            self.store.change_log.note_keys(*changed)
        if OP_COPY in kinds and self.intake.takes_all(message.flags):
            kinds = kinds.replace(bytes((OP_COPY,)), bytes((OP_PUT,)))
        if any(kinds) or not tiering.put_in_hot(columns):  # PUT is kind 0
            for kind, slot, key, version, flags, expires, value in zip(
                kinds, *columns, strict=True
            ):
                if kind == OP_PUT:
                    tiering.place_copy(Record(key, version, flags, value), slot, expires, now)
                elif kind == OP_COPY:
                    self.intake.take(Record(key, version, flags, value), slot, expires, now)
                elif kind == OP_RESENT:
                    self.intake.place(Record(key, version, flags, value), slot, expires, now)
                elif kind == OP_DROP:
                    self.store.forget(key, slot)
                elif kind == OP_TOUCH:
                    self.store.retime(key, slot, expires)
        marks = message.idempotency_keys[CLIENT_ID_BYTES::IDEMPOTENCY_KEY_BYTES]
        if BY_KEY in marks:
            self.outbox += sets_in(message)
        if marks.count(BY_KEY) == len(marks):
            return columns
        for at, mark in enumerate(marks):
            if mark == BY_KEY:
                continue
            idempotency_key = message.idempotency_keys[
                at * IDEMPOTENCY_KEY_BYTES : (at + 1) * IDEMPOTENCY_KEY_BYTES
            ]
            if idempotency_key != NO_IDEMPOTENCY_KEY:
                self._remember_write(
                    idempotency_key,
                    slots[at],
                    message.kinds[at],
                    message.versions[at],
                    message.flags[at],
                    values[at],
                )
        return columns

    def _remember_write(
        self, idempotency_key: bytes, slot: int, kind: int, version: int, flags: int, value: bytes
    ) -> None:
        """Rebuild the owner's answer to a replicated write, and save it in case of a retry."""
        client, rid, left_s, is_incr = read_idempotency_key(idempotency_key)
        fields: Result
        if kind == OP_DROP:
            fields = Flags((bool(flags),))
        elif is_incr:
            total = integer_of(value)
            if total is None:
                return  # not a valid INCR result
            fields = Counter(found=True, integer=True, value=total, version=version)
        else:
            fields = Stored((version,))
        self.outbox.append(Remembered(client, rid, left_s, fields, slot))

    # --- missing entries ------------------------------------------------------------------------

    @property
    def is_busy(self) -> bool:
        """Whether a backfill was due at the last tick, or the map has changed since."""
        return self._is_asking

    def tick(self, now: float) -> None:
        """Ask the owners for the entries of incomplete slots, if there is room for them."""
        me = self.view.me
        self.release_unchecked(now)
        if self.replica_state.is_fully_synced or me is None:
            self._is_asking = self.is_put_off = False
            return
        if now < self._request_at:
            return
        has_come = self._messages > self._messages_then
        self._messages_then = self._messages
        self._request_at = now + (REQUEST_AGAIN_S if has_come else REQUEST_SOON_S)
        self._is_asking = self.is_put_off = False
        if self.tiering.pressure & Pressure.NO_ROOM:
            return
        put_off = self.put_off(now)
        for owner, wanted in self.replica_state.wanted(now).items():
            member = self.view.map.member(owner)
            slots = [s for s in wanted if s not in put_off]
            self.is_put_off |= len(slots) < len(wanted)
            if member is not None and slots:
                self._is_asking = True
                loss_number = self.store.completeness.loss_number
                fields = StartBackfill(
                    self._node, me.incarnation, member.incarnation, tuple(slots), loss_number
                )
                self.outbox.append(ToPeer(owner, Kind.BACKFILL, fields, b"", 0))

    def put_off(self, now: float) -> set[int]:
        """Return the slots not worth copying here, as their usual node is only restarting."""
        return self.temporary_replicas.slots(self.view.map, self.contact.handing_over, now)

    @property
    def waits_for_room(self) -> bool:
        """Whether slots are incomplete only because this node has no room for the rest."""
        state = self.store.completeness
        is_full = bool(self.tiering.pressure & Pressure.NO_ROOM)
        return bool(state.incomplete) and (is_full or not state.backfillable)

    def start_backfill(self, message: StartBackfill) -> Answer:
        """As the owner, start the backfill that a replica asks for.

        Slots that this node does not own, or that the sender does not hold, are ignored.
        """
        me = self.view.me
        sender = self.view.map.member(message.node)
        is_ours = me is not None and me.incarnation == message.to
        if not is_ours or sender is None or sender.incarnation != message.incarnation:
            return _STALE_BACKFILL
        table = self.replica_state.table
        good = tuple(
            s
            for s in message.slots
            if 0 <= s < len(table) and table[s][:1] == (self._node,) and message.node in table[s]
        )
        if good:
            self.backfill.begin(message.node, good, message.ticket)
        return ACK

    def counters(self) -> Counters:
        return (
            ("copies_taken", self._applied_ops),
            ("copies_not_taken", self._refused),
            ("slots_kept", self.replica_state.kept),
            ("slots_lost", self.replica_state.slots_lost),
            ("slots_to_backfill", self.replica_state.missing),
            ("backfill_waits_for_room", int(self.waits_for_room)),
            ("backfill_waits_for_restart", int(self.is_put_off)),
        )


class TemporaryReplicas:
    """The slots that a node replicates only until a member is back from a planned restart.

    Backfilling them would copy that member's whole share onto the others' disks, for a minute, and
    might evict what those hold. So the slots stay incomplete while the member is expected back,
    unless other planned work waits for complete copies. A slot that comes to this node after the
    stop has lost a copy for another reason, and is backfilled.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._stopped_at: dict[str, float] = {}
        # The slots that this node has stored without a break since the latest of those stops.
        self._held: set[int] = set()

    def use_map(self, tier_map: TierMap, now: float) -> None:
        """Track the members that have stopped cleanly, and the slots stored here ever since."""
        before = self._stopped_at
        self._stopped_at = {
            m.id: before.get(m.id, now)
            for m in tier_map.members
            if _has_stopped(m) or (m.is_backfilling and m.id in before)
        }
        if self._stopped_at:
            held = {slot for slot, nodes in enumerate(holders(tier_map)) if self._node in nodes}
            self._held = held if self._stopped_at.keys() - before.keys() else held & self._held

    def expected(self, tier_map: TierMap, now: float) -> set[str]:
        """Return the members that are likely to be back from a planned restart soon."""
        return {
            m.id
            for m in tier_map.members
            if m.id in self._stopped_at and _is_expected(m, now - self._stopped_at[m.id])
        }

    def usual_holders(self, tier_map: TierMap, now: float) -> Sequence[tuple[str, ...]]:
        """Return the holders that each slot will have once the restarting members are back.

        The result is empty if no member is expected back, or during a rebalance.
        """
        if tier_map.old_ring or not (expected := self.expected(tier_map, now)):
            return ()
        among = serving_nodes(tier_map) | expected
        return ring_of(tier_map).best(among, tier_map.copies, tier_map.unplaced)

    def slots(self, tier_map: TierMap, leaving: set[str], now: float) -> set[int]:
        """Return the slots not to copy now, as a restarting member will take them back.

        Args:
            tier_map: The current map.
            leaving: The members that wait to hand over their slots. They need all others fully
                synced, so nothing is postponed while any of them serves.
            now: Monotonic seconds.
        """
        if not (usual := self.usual_holders(tier_map, now)):
            return set()
        serving = {m.id for m in tier_map.serving}
        is_awaited = not serving.isdisjoint(leaving) or any(map(_is_draining, tier_map.serving))
        if is_awaited or self._node not in serving:
            return set()
        return {slot for slot in self._held if self._node not in usual[slot]}


def _expects_slots(member: Member) -> bool:
    """Whether the member is likely to get slots back that it has held."""
    return member.is_backfilling or member.state is NodeState.DOWN or bool(member.out_of_sync)


def _is_expected(member: Member, away_s: float) -> bool:
    """Whether a member that stopped ``away_s`` seconds ago is likely to take its slots back soon.

    A member that has rejoined but cannot receive copies is not expected. It may serve only once its
    temporary replacements have all entries (`control/replica_health`), so if they waited for it,
    neither side would proceed.
    """
    if not member.is_backfilling:
        return away_s < RESTART_S
    return not member.out_of_sync and member.tier(Tier.COLD).is_usable and away_s < BACKFILLED_S


def _has_stopped(member: Member) -> bool:
    """Whether the member has made a planned stop with its data, and so is expected back."""
    if not member.has_usable:
        return False  # it was drained
    if member.state is NodeState.UP:
        return member.handed_over
    return member.has_stopped_cleanly


def _is_draining(member: Member) -> bool:
    return any(record.admin is AdminState.DRAINING for record in member.tiers)
