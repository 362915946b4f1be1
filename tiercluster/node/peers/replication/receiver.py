"""Keeps this node's replicas equal to their owners, by applying each owner's stream of changes.

An owner's messages are applied in order, each once (`sender`), and only if both nodes' maps agree
on the holders. The changes are stored like this node's own entries, but clients cannot read them
until this node owns the slot.

`backfill_requests.py` asks the owners for the backfills that arrive in these streams.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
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
    Replicate,
    Request,
    Result,
    Stored,
)
from tiercluster.cluster.protocol.routing import SLOTS, slots_of
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.effects import Answer, Origin, Outbox, Remembered
from tiercluster.node.common.invariants import InvariantError, require
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.store.background import BackgroundBudget, estimate_work_s
from tiercluster.node.store.changes import (
    NO_IDEMPOTENCY_KEY,
    PER_KEY_RETRY_FLAG,
    Batch,
    read_idempotency_key,
    sets_in,
)
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.sweep import Purge
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.entries.verbs import integer_of
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.tiermap import NodeState

from .check import DiskComparisons
from .contact import Contact
from .intake import CopyAdmission
from .lag import CommitLag, is_change
from .peering import Peering
from .replica_state import ReplicaState
from .stream import Clear, Op, keeps_in
from .unchecked_entries import UncheckedEntries
from .uncommitted_suffix import UncommittedSuffix

OTHER_INCARNATION = "the message is from or for an earlier or later run of a node"

_CHANGING_KINDS = OP_PUT, OP_DROP, OP_TOUCH, OP_RESENT
_BEHIND = "this node has not applied that map yet"
_OLD_MAP = "the slot assignment has changed since this was sent"
_CLOSING = "this node is stopping, and its store is closed"
_GAP = "messages before this one are missing"


@dataclass(slots=True)
class _Source:
    """How far one owner's stream has been applied: ``applied`` is the last sequence number."""

    incarnation: str
    epoch: int
    applied: int = 0
    lag: CommitLag = field(default_factory=CommitLag)
    request_to_answer: Origin | None = None  # the last message that was confirmed with a lag


@dataclass(kw_only=True, eq=False, repr=False)
class ReplicationReceiver(Job):
    """The replica's side of replication: applies the owners' changes, and confirms them.

    Attributes:
        applied_messages: How many messages this process has applied, from all owners together.
    """

    view: MapView
    store: EntryStore
    tiering: Tiering
    replica_state: ReplicaState
    outbox: Outbox
    purge: Purge
    contact: Contact
    uncommitted: UncommittedSuffix
    comparisons: DiskComparisons
    intake: CopyAdmission
    background: BackgroundBudget
    peering: Peering
    unchecked_entries: UncheckedEntries

    def __post_init__(self) -> None:
        self._node = self.view.node
        self._throttle = self.background.throttle()

        # By owner, how far its stream of changes has been applied.
        self._sources: dict[str, _Source] = {}

        # A slot's minimum epoch rises when its entries are hidden as possibly stale. This copy of
        # the epochs shows, at the next tier map, in which slots that has happened.
        self._min_epochs = list(self.replica_state.min_epochs)

        # The disk commit that an old owner was waiting for when the owners last changed. This node
        # does not answer a new owner's reads before that commit is done.
        self._commit_awaited_at_holder_change = 0

        # Totals since the process started.
        self.applied_messages = 0
        self._applied_ops = 0
        self._refused = 0

    def use_map(self) -> None:
        """Forget the streams of owners that are gone or have restarted."""
        live_incarnations = {
            member.id: member.incarnation
            for member in self.view.map.members
            if member.state is NodeState.UP
        }
        for node, source in list(self._sources.items()):
            if live_incarnations.get(node) != source.incarnation:
                del self._sources[node]

    def use_min_epochs(self) -> None:
        """Forget the changes kept for resending in slots whose local copy was invalidated.

        A changed minimum epoch shows that the slot's entries have been hidden as possibly stale.
        They must not be sent to other replicas if this node becomes the owner.
        """
        previous_epochs = self._min_epochs
        self._min_epochs = list(self.replica_state.min_epochs)

        if self.uncommitted:
            invalidated_slots = {
                slot
                for slot, epoch in enumerate(previous_epochs)
                if epoch != self._min_epochs[slot]
            }
            self.uncommitted.pop(invalidated_slots)

    def use_owners(self, now: float) -> None:
        """Have slots copied again if this replica may differ from their new owner.

        The previous owner's last changes may have reached this node, but not the new owner. They
        are marked as divergent, so that a backfill overwrites or removes them.
        """
        state = self.replica_state
        have_holders_changed = state.holders_changed_version == self.view.version
        if have_holders_changed:
            self._commit_awaited_at_holder_change = self.store.ledger_index.awaited_commit

        incarnations = {member.id: member.incarnation for member in self.view.map.members}
        divergent_slots = self.uncommitted.mark_divergent(
            lambda slot: incarnations.get(state.owner_of(slot), "")
        )
        if divergent_slots:
            state.mark_slots_divergent(divergent_slots, now)
            self.store.set_min_epochs(state.min_epochs, state.epoch)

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
        own_incarnation = self.replica_state.incarnation

        if is_closing:
            # A store that is being closed confirms nothing:
            # 1. This node stops, and saves the keys that it owns in the store, marked as clean.
            # 2. One of the keys moves to A, with this node as its replica, and A writes it.
            # 3. If we confirmed that, A would acknowledge a write that our store will never have.
            # 4. All other nodes stop, and our next process serves the old value from the store.
            refusal = _CLOSING
        else:
            refusal = self._refusal(message, request.map_version, own_incarnation)

        source = self._sources.get(message.node)
        if source is not None and source.epoch == message.epoch:
            applied_seq = source.applied
        else:
            applied_seq = 0  # Nothing of this stream has been applied yet.

        is_new_message = message.seq > applied_seq  # neither a duplicate nor a query
        if is_new_message and not refusal:
            if message.seq == applied_seq + 1:
                self._apply(message, request.body, now)
                applied_seq = message.seq
            else:
                refusal = _GAP

        pressure = self.tiering.pressure
        rest_ms = 0  # for how long the owner should pause its backfill
        if refusal:
            self._refused += 1
        elif OP_COPY in message.kinds:
            # Charge the copied entries to the budget for background work.
            self.unchecked_entries.note_backfill_progress(now)
            ops = zip(message.kinds, message.sizes, strict=True)
            sizes = [size for kind, size in ops if kind == OP_COPY]
            rest_ms = self._throttle.spend_for_peer(estimate_work_s(sum(sizes), len(sizes)), now)

        # Tell the owner which of the applied changes are not on this node's disk yet.
        lag = None
        if applied_seq:
            source = self._sources[message.node]
            if source.lag.required_commit:
                lag = source.lag.report(self.store.ledger_index)
                source.request_to_answer = origin

        is_query = message.seq == QUERY_SEQ
        durable = self.store.ledger_index.durable_commit
        # Hot path: keywords would slow down every replicated write.
        confirmed = Confirmed(
            own_incarnation,
            message.epoch,
            applied_seq,
            refusal,
            pressure,
            is_query,
            rest_ms,
            lag,
            durable,
        )
        return OK, confirmed, b""

    def report_commit(self) -> None:
        """Tell the owners that are waiting for this node's disk how far it has got.

        An owner may be holding back answers until its changes are on this disk. So its last message
        is answered a second time, whenever the ledger completes a commit or fails.
        """
        ledger = self.store.ledger_index
        for source in self._sources.values():
            if not source.lag.required_commit or source.request_to_answer is None:
                continue  # This owner is not waiting for our disk.

            confirmed = Confirmed(
                incarnation=self.replica_state.incarnation,
                epoch=source.epoch,
                applied=source.applied,
                why="",
                pressure=self.tiering.pressure,
                lag=source.lag.report(ledger),
                durable=ledger.durable_commit,
            )
            self.outbox.answer(source.request_to_answer, (OK, confirmed, b""))

    def may_answer(self, slots: Sequence[int], version: int) -> bool:
        """Return whether this replica may answer an owner's request for entries of these slots.

        It must replicate all the slots, and agree on their owners and replicas with the owner's
        map, which has ``version``. After a change of owner, its disk must also have caught up.
        """
        # A new owner does not know which of our commits the previous owner was waiting for:
        # 1. We apply x = 2, and our disk still has x = 1. The owner dies.
        # 2. The next owner was out of sync. It fetches x = 2 from us, and a client reads that.
        # 3. We crash, and restore x = 1.
        ledger = self.store.ledger_index
        required_commit = min(self._commit_awaited_at_holder_change, ledger.awaited_commit)
        if ledger.durable_commit < required_commit:
            return False

        state = self.replica_state
        # The first holder of a slot is its owner, and the others are its replicas.
        replicates_all = all(self._node in state.holders_by_slot[slot][1:] for slot in slots)
        return replicates_all and state.has_same_holders_as(version)

    def _refusal(self, message: Replicate, map_version: int, own_incarnation: str) -> str:
        """Return the reason to refuse a replication message, or "" if it may be applied.

        ``map_version`` is the version of the sender's map. The result is sent to the sender.

        A node gets a new incarnation id at each join, and each new stream has a higher epoch. A
        message for any earlier one is refused.
        """
        if map_version > self.view.version:
            return _BEHIND

        # The sender, this node and the stream must all be the ones that the message names.
        sender = self.view.map.member(message.node)
        if sender is None or sender.state is not NodeState.UP:
            return OTHER_INCARNATION
        if sender.incarnation != message.incarnation:
            return OTHER_INCARNATION
        if not own_incarnation or message.to != own_incarnation:
            return OTHER_INCARNATION

        current_stream = self._sources.get(message.node)
        if current_stream is not None and message.epoch < current_stream.epoch:
            return OTHER_INCARNATION

        # Refuse a message that was sent before the holders last changed. Otherwise:
        # 1. A sends x = 1, and the message is delayed.
        # 2. The slot moves to B, which writes x = 2, and then back to A.
        # 3. The message arrives, and overwrites x = 2.
        # The sender of any later message has the same holders as we do, so its slots need no check.
        if map_version < self.replica_state.holders_changed_version:
            return _OLD_MAP

        return ""

    def _apply(self, message: Replicate, body: bytes, now: float) -> None:
        """Apply the next message from a slot's owner to this replica.

        A message usually has just writes of single keys. It may also have a delete by prefix, or
        news about the copying of whole slots (a backfill).
        """
        # Hot path: the steps that every message needs are written out, to save calls.
        # 1. Advance our position in this owner's stream. A new epoch means a new stream.
        stream = self._sources.get(message.node)
        if stream is None or stream.epoch != message.epoch:
            require(stream is None or stream.epoch < message.epoch, "stream epochs only rise")
            stream = _Source(message.incarnation, message.epoch)
            self._sources[message.node] = stream
        if message.seq != stream.applied + 1:
            raise InvariantError("a stream is applied in order, each message once")
        stream.applied = message.seq
        self.applied_messages += 1

        # 2. Record how far the owner's disk has got, and whether clients are writing.
        owners_last_commit = message.durable
        if owners_last_commit:
            self.contact.note_commit(message.node, owners_last_commit)
        self.replica_state.dedup_window.note_message_from(message.node, now)

        # A change that no client has made has an idempotency key of all zeros.
        has_client_write = message.idempotency_keys != bytes(len(message.idempotency_keys))
        if has_client_write:
            self.replica_state.dedup_window.note_write(now)
            if now >= self.background.clients_busy_until:
                self.background.note_request(now)  # Background work makes way for clients.

        # 3. Apply the changes. TTLs count from the sending, so that delays do not lengthen them.
        sent_at = min(message.sent_ms / 1000, now) if message.sent_ms else now
        if message.logs:  # These list the keys that have changed while a node was away.
            self.peering.adopt_owner_logs(message.node, message.logs)
        batch = self._apply_ops(message, body, sent_at, now)
        if message.kept:
            # The owner has declared these entries on our disk current.
            self.unchecked_entries.note_backfill_progress(now)
            for keep in keeps_in(message, sent_at):
                is_valid_slot = 0 <= keep.slot < SLOTS
                if is_valid_slot and self.replica_state.owner_of(keep.slot) == message.node:
                    self.comparisons.unhide_confirmed_entries(keep)

        prefix_delete = None
        if message.cleared and message.prefix:
            # A prefix delete applies only to the slots that this node replicates for the sender.
            replicated_slots = {
                slot
                for slot, slot_holders in enumerate(self.replica_state.holders_by_slot)
                if self._node in slot_holders and slot_holders[0] == message.node
            }
            slots = sorted(replicated_slots.intersection(message.cleared))

            self.purge.clear(message.prefix, slots, message.cleared_version, now)
            prefix_delete = Clear(message.prefix, tuple(slots), message.cleared_version)

        # 4. Keep track of the changes until they are safe everywhere.
        ledger = self.store.ledger_index
        is_our_disk_behind = ledger.dirty_keys or ledger.cleared_selectors
        if is_our_disk_behind:
            self._note_required_commit(stream.lag, message)

        is_any_replica_behind = message.position > message.replicated
        is_owners_disk_behind = message.lag
        if is_any_replica_behind or is_owners_disk_behind or self.uncommitted:
            self._remember_for_resending(message, batch, prefix_delete)

        if message.backfilled:  # These slots have now been copied completely.
            self.unchecked_entries.note_backfill_progress(now)
            self.replica_state.note_backfilled(
                message.node, message.backfilled, message.loss_number
            )
            self.store.end_checks(message.backfilled)

            # Delete a previous owner's writes that the current owner never had. Otherwise this node
            # could later take over, and serve those values.
            complete_slots = set(message.backfilled) - self.store.completeness.incomplete
            for op in self.uncommitted.pop_divergent_writes(complete_slots):
                self.store.forget(op.key, op.slot)

        self.tiering.make_room(now)

    def _note_required_commit(self, lag: CommitLag, message: Replicate) -> None:
        """Record which disk commit will make a message's changes durable on this replica.

        Until that commit, a crash could bring back the older values on this disk. ``lag`` is
        reported to the owner, which delays its answers about those keys.
        """
        ledger = self.store.ledger_index

        # For each change, find the commit that replaces the key's older value on our disk. The
        # number is 0 if the change need not wait for any commit.
        commits = [
            ledger.commit_needed_for((key,)) if is_change(kind, flags) else 0
            for key, kind, flags in zip(message.keys, message.kinds, message.flags, strict=True)
        ]

        if message.cleared:
            # A prefix delete also covers evicted values that are still on the disk.
            required_commit = ledger.last_needed_commit
        else:
            required_commit = max(commits, default=0)

        has_older_value = bytes(map(bool, commits))  # one byte for each change
        lag.note(message.seq, required_commit, has_row=has_older_value)
        ledger.note_awaited(required_commit)

    def _remember_for_resending(
        self, message: Replicate, batch: Batch, clear: Clear | None
    ) -> None:
        """Remember a message's changes, so that this replica can resend them if the owner dies.

        Another replica, or the owner's own disk, may still be missing them. ``batch`` has the
        message's changes of single keys, and ``clear`` its prefix delete.
        """
        # Hot path: this turns the batch's columns into one `Op` for each key.
        ops = [*map(Op._make, zip(message.kinds, *batch, repeat(NO_IDEMPOTENCY_KEY)))]

        # If the owner's disk is behind, the changes are kept until that disk completes a commit.
        owner_lag = message.lag
        required_commit = 0
        if owner_lag and message.seq <= owner_lag.seq:  # The lag covers messages up to its `seq`.
            required_commit = owner_lag.required_commit
        self.uncommitted.add(message.incarnation, message.position, ops, clear, required_commit)

        # Forget the changes that are now on all replicas, and also on the owner's disk. If the
        # owner reports no lag, all its commits count as completed.
        completed_commit = message.durable if owner_lag else math.inf
        self.uncommitted.mark_replicated(message.incarnation, message.replicated, completed_commit)

    def _apply_ops(self, message: Replicate, body: bytes, sent_at: float, now: float) -> Batch:
        """Store a message's changes of single keys, and return them as a batch.

        ``body`` has the values. TTLs count from ``sent_at``, the time at which the owner sent them.
        """
        slots = slots_of(message.keys)
        values = values_of(body, message.sizes)
        has_any_ttl = message.ttls.count(None) < len(slots)
        if has_any_ttl:
            expiries = [NEVER if ttl is None else sent_at + ttl for ttl in message.ttls]
        else:
            expiries = [NEVER] * len(slots)
        batch = Batch(slots, message.keys, message.versions, message.flags, expiries, values)
        self._applied_ops += len(slots)

        kinds = message.kinds  # one byte for each change: a put, a backfill's copy, a delete, ...
        if self.store.change_log.slots:  # Changes are being logged for an absent node.
            is_changing = [kind in _CHANGING_KINDS for kind in kinds]
            changed_keys = list(compress(batch.keys, is_changing))
            self.store.change_log.note_keys(changed_keys, list(compress(slots, is_changing)))

        # A full disk may decline a backfill's copies. If ours will not, treat them as puts.
        if OP_COPY in kinds and self.intake.accepts_all(message.flags):
            kinds = kinds.replace(bytes((OP_COPY,)), bytes((OP_PUT,)))

        # Hot path: a message with only puts (OP_PUT is 0) usually goes to the hot tier in one step.
        has_only_puts = not any(kinds)
        is_stored = has_only_puts and self.tiering.put_in_hot(batch)
        if not is_stored:
            self._apply_one_by_one(kinds, batch, now)

        # Remember the writes, to recognize their retries if this node becomes the owner. Each write
        # has an idempotency key of a fixed size, in which the byte after the client's id marks a
        # plain `set`. The keys are joined end to end, so the slice picks that byte from each.
        markers = message.idempotency_keys[CLIENT_ID_BYTES::IDEMPOTENCY_KEY_BYTES]
        plain_set_count = markers.count(PER_KEY_RETRY_FLAG)
        if plain_set_count > 0:
            self.outbox += sets_in(message)  # These are remembered by key.
        if plain_set_count < len(markers):
            self._remember_results(message, batch, markers)

        return batch

    def _apply_one_by_one(self, kinds: bytes, batch: Batch, now: float) -> None:
        """Apply each change in a batch according to its kind (an `OpKind`)."""
        tiering = self.tiering
        for kind, slot, key, version, flags, expires, value in zip(kinds, *batch, strict=True):
            if kind == OP_PUT:
                tiering.place_copy(Record(key, version, flags, value), slot, expires, now)
            elif kind == OP_COPY:
                self.intake.store_or_decline(Record(key, version, flags, value), slot, expires, now)
            elif kind == OP_RESENT:
                self.intake.place(Record(key, version, flags, value), slot, expires, now)
            elif kind == OP_DROP:
                self.store.forget(key, slot)
            elif kind == OP_TOUCH:
                self.store.set_expiry(key, slot, expires)

    def _remember_results(self, message: Replicate, batch: Batch, markers: bytes) -> None:
        """Save the results of a message's writes, in case a client retries them on this node.

        Each write has an id of a fixed size, its idempotency key. ``markers`` has one byte for each
        write, which says whether it is a plain `set`.
        """
        for index, marker in enumerate(markers):
            if marker == PER_KEY_RETRY_FLAG:
                continue  # The caller has already recorded the plain `set` calls.

            start = index * IDEMPOTENCY_KEY_BYTES
            idempotency_key = message.idempotency_keys[start : start + IDEMPOTENCY_KEY_BYTES]
            if idempotency_key == NO_IDEMPOTENCY_KEY:
                continue  # No client made this change, so none will retry it.

            self._remember_write(
                idempotency_key,
                batch.slots[index],
                message.kinds[index],
                batch.versions[index],
                batch.flags[index],
                batch.values[index],
            )

    def _remember_write(
        self, idempotency_key: bytes, slot: int, kind: int, version: int, flags: int, value: bytes
    ) -> None:
        """Rebuild the owner's answer to a replicated write, and save it in case of a retry."""
        client_id, request_id, remember_for_s, is_incr = read_idempotency_key(idempotency_key)

        result: Result
        if kind == OP_DROP:
            key_existed = bool(flags)  # The flags of a delete carry its result.
            result = Flags((key_existed,))
        elif is_incr:
            total = integer_of(value)
            if total is None:
                return  # not a valid INCR result
            result = Counter(found=True, integer=True, value=total, version=version)
        else:
            result = Stored((version,))

        self.outbox.append(Remembered(client_id, request_id, remember_for_s, result, slot))

    def counters(self) -> Counters:
        """Return the receiver's metrics, as pairs of a name and a value."""
        return (
            ("copies_taken", self._applied_ops),
            ("copies_not_taken", self._refused),
            ("slots_kept", self.replica_state.held_slot_count),
            ("slots_lost", self.replica_state.slots_lost),
            ("slots_to_backfill", self.replica_state.incomplete_slot_count),
        )
