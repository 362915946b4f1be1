"""Sends an owner's changes to its replicas, and holds answers until the replicas confirm them.

Each replica has a stream of numbered messages. A barrier delays answers further, until a
replica has a change on its disk. The *position* counts the bytes queued in slots that have several
replicas, and a *clear* is a prefix delete.

A stream (`stream`) is a reliable queue over links that may lose messages. The receiver applies
message n + 1 only after n, so at any time it has exactly what this node had at some earlier time.
An answer about a key waits until every stream has confirmed what was queued for
that key. That includes reads: a value that was read must not be lost with this node.

A peer that confirms nothing does not block answers forever: the map will show it DOWN, or out of
sync with this node. Without a quorum the map cannot change, and the answers wait.

A pure core. Times are monotonic seconds.

Each message says up to which position all replicas have confirmed, so that they can trim their
uncommitted suffixes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from functools import partial
from itertools import repeat
from math import inf

from tiercluster.cluster.protocol.messages import (
    EVICTION,
    OP_COPY,
    OP_DROP,
    OP_PUT,
    OP_RESENT,
    OP_TOUCH,
    Confirmed,
    Kind,
    LedgerLag,
    Pressure,
    SlotHistory,
)
from tiercluster.cluster.protocol.routing import Choices, slot_of, slots_of
from tiercluster.node.common.effects import Answer, Origin, Outbox, ToPeer
from tiercluster.node.common.invariants import require
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.store.changes import NO_IDEMPOTENCY_KEY, Batch
from tiercluster.node.store.entries.change_log import ChangeLog
from tiercluster.node.store.entries.entry_store import Found, ReplicaEntries
from tiercluster.node.store.ledger.ledger_table import LedgerTable
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.operations.selectors import any_selects, selects
from tiercluster.tiermap import NodeState, Tier, TierMap

from .barriers import Barriers
from .contact import Contact
from .stream import (
    OP_BYTES,
    Clear,
    HeldAnswer,
    HeldAnswers,
    Keep,
    Message,
    Op,
    Stream,
    cost_of,
    key_of,
)
from .uncommitted_suffix import Change, UncommittedSuffix

POLL_S = 0.005  # between two empty messages to a peer under pressure
# After this much idle time, an empty message updates both ends on what is replicated and on disk.
STATUS_UPDATE_DELAY_S = 0.1
# How much one replica may have and another lack. Above it, writes are shed.
MAX_UNREPLICATED_BYTES = 64 * 2**20
# The same for the messages that await one replica's ledger. Without a quorum, that ledger stays
# valid.
MAX_BARRIERS = 4096

_ALL_KEYS = b""  # the selector that matches every key

# An owner's requests to this node as its replica. Our own streams do not concern their answers.
_REQUESTS_FROM_OWNERS = frozenset(
    (Kind.REPLICATE, Kind.REPLICA_GET, Kind.REPLICA_KEYS, Kind.REPLICA_VERSIONS)
)
_make_op = partial(tuple.__new__, Op)  # half the time of a named tuple's own constructor


class OwnedSlots:
    """The slots that ``node`` owns, and the nodes that replicate them.

    - ``replicas``: by owned slot, its replicas.
    - ``peers``: the nodes that replicate any owned slot. Each needs a stream.
    """

    def __init__(self, node: str, holders_by_slot: Choices = ()) -> None:
        self.holders_by_slot = holders_by_slot
        self.replicas = {
            slot: holders[1:]
            for slot, holders in enumerate(holders_by_slot)
            if holders and holders[0] == node
        }
        self.peers = dict.fromkeys(peer for peers in self.replicas.values() for peer in peers)

    def owns_all(self, keys: Sequence[bytes]) -> bool:
        """Whether the node owns all of these keys."""
        return all(slot in self.replicas for slot in slots_of(keys))

    def is_replicated_by(self, peer: str, slot: int) -> bool:
        """Whether the node owns the slot and the peer replicates it."""
        return peer in self.replicas.get(slot, ())


class ReplicationSender(Job):
    """Sends this node's writes to its replicas, and delays responses until they confirm.

    - ``is_any_replica_behind``: some replica has reported that it is behind with storing entries.
    - ``uncommitted``: the changes that this node has, and another holder of their slot may lack.
    """

    def __init__(
        self, node: str, outbox: Outbox, ledger: LedgerTable, change_log: ChangeLog
    ) -> None:
        self._node = node
        self._outbox = outbox
        self._ledger_index = ledger
        self._change_log = change_log
        self.contact = Contact()
        self.now = 0.0

        # From the current tier map.
        self._incarnation = ""
        self._ring_version = 0
        self.owned = OwnedSlots(node)
        self._members_with_disk: set[str] = set()

        # Each replica has a stream of messages. Streams are numbered, so that a replica can refuse
        # the messages of an old one.
        self._streams: dict[str, Stream] = {}
        self._epoch = 0  # the number of the newest stream

        # If a slot has several replicas, they must remember each change until all of them have it.
        self.uncommitted = UncommittedSuffix()
        self._position = 0  # how many bytes have been queued for such slots
        self._replicated_position = 0  # how many of those bytes all replicas have confirmed

        # Answers to clients wait for the replicas. A barrier makes them wait for a replica's disk.
        self._answers = HeldAnswers(outbox)
        self._barriers = Barriers(self._answers, change_log)

        self._pressure: dict[str, int] = {}  # by overloaded replica, its `Pressure` flags
        self.is_any_replica_behind = False

        # Numbers of messages, for the node's metrics.
        self.sent = 0
        self.resent = 0
        self.refused = 0

    # --- the map --------------------------------------------------------------------------------

    def use_map(
        self,
        tier_map: TierMap,
        incarnation: str,
        holders_by_slot: Choices,
        now: float,
        logs: Sequence[SlotHistory] = (),
    ) -> None:
        """Apply a new tier map: open and close replication streams to match the replicas.

        A replica that has restarted gets a new stream.

        Args:
            tier_map: The new map.
            incarnation: This node's incarnation, or "" if it has none.
            holders_by_slot: The holders of each slot, the owner first.
            now: Monotonic seconds.
            logs: The logs of the keys that changed while a node was away, for the replicas.
        """
        self.now = now

        # If this node has left or rejoined, drop all streams and fail all waiting answers.
        if incarnation != self._incarnation:
            self._answers.fail_all()
            self._invalidate_watches(_ALL_KEYS)
            self._streams.clear()
            self._barriers.active.clear()
            self._replicated_position = self._position
            self.contact.clear(now)
            self._incarnation = incarnation

        # Work out which slots this node owns now, and their replicas.
        previous = self.owned
        if holders_by_slot is not previous.holders_by_slot:
            self.owned = OwnedSlots(self._node, holders_by_slot)
        if previous.replicas != self.owned.replicas:
            self._invalidate_watches(_ALL_KEYS)
            self._remember_unconfirmed(previous.replicas.keys() - self.owned.replicas.keys())
        self._members_with_disk = {
            member.id for member in tier_map.members if member.tier(Tier.COLD).is_readable
        }

        is_same_ring = tier_map.ring_version == self._ring_version
        self._ring_version = tier_map.ring_version
        # Fail the waiting answers for keys that have moved, before any stream ends. Otherwise:
        # 1. Our replica B becomes the owner, and refuses our last write.
        # 2. We end B's stream, which releases the answers that waited for it.
        # 3. The client is told of a write that the new owner does not have.
        self._fail_answers_for_moved_keys(is_same_ring)

        peer_incarnations = {
            member.id: member.incarnation
            for member in tier_map.members
            if member.state is NodeState.UP and member.id != self._node
        }
        self.contact.use_members(peer_incarnations, tier_map.version, now)
        self._update_streams(peer_incarnations, logs, now)
        self._check_invariants()

    def _update_streams(
        self, peer_incarnations: dict[str, str], logs: Sequence[SlotHistory], now: float
    ) -> None:
        """Begin and end streams of changes, so that there is exactly one for each current replica.

        Args:
            peer_incarnations: The incarnation of each other member that is UP.
            logs: The logs of the keys that changed while a node was away, for the replicas.
            now: Monotonic seconds.
        """
        obsolete_streams: list[Stream] = []
        for node, stream in list(self._streams.items()):
            # A replica that has rejoined has a new incarnation, and needs a new stream.
            is_current = node in self.owned.peers and peer_incarnations[node] == stream.to
            if not is_current:
                obsolete_streams.append(self._streams.pop(node))

        for node in self.owned.peers:
            if node not in self._streams:
                self._set_pressure(node, flags=0)
                self._epoch += 1
                to = peer_incarnations[node]
                self._streams[node] = Stream(node, to, self._epoch, now, self._position)

        # Queue the logs before ending any stream. Otherwise:
        # 1. We end B's stream, which acknowledges a write of x that B has missed.
        # 2. We die before the other replicas have a log that lists x.
        # 3. B returns, and restores its old value of x.
        self.send_logs(logs)

        # Nobody waits for a node that is gone, has restarted, or no longer replicates our slots.
        for stream in obsolete_streams:
            self._barriers.lift(stream, applied=inf, durable=inf)
            self._mark_replicated(stream.abandon())

        # Drop the queued changes of slots that have moved away from this node or from the replica.
        # If such a change were resent under the new map, it could overwrite a newer value. Messages
        # keep their numbers, so the streams have no holes.
        for node, stream in self._streams.items():
            dropped_ops = stream.drop_moved_slots(partial(self.owned.is_replicated_by, node))
            self._answers.confirmed(op.key for op in dropped_ops)

        for former_replica in self._pressure.keys() - self._streams.keys():
            self._set_pressure(former_replica, flags=0)

    def _check_invariants(self) -> None:
        """Raise `InvariantError` if the streams do not fit the map.

        A replica without a stream would silently miss writes, and an answer that waits for no
        message would wait forever.
        """
        require(self._streams.keys() == self.owned.peers.keys(), "each replica has a stream")

        answers_wait_for_messages = len(self._answers) > 0 and not self._barriers.active
        if self._answers.has_unconfirmed_keys or answers_wait_for_messages:
            has_unconfirmed = any(stream.unconfirmed for stream in self._streams.values())
            require(has_unconfirmed, "keys and answers wait only for unconfirmed messages")

    def send_uncommitted(self) -> None:
        """Resend the previous owner's last changes in the slots that this node has taken over.

        The other replicas of the previous owner may lack those changes.
        """
        clears, ops = self.uncommitted.pop(self.owned.replicas)

        for clear in clears:
            self.clear(clear.selector, clear.slots, clear.version)

        for op in ops:
            if op.kind == OP_PUT:
                self._queue(op._replace(kind=OP_RESENT))
            else:
                self._queue(op)

    def unreplicated(self) -> list[Change]:
        """Return the changes that may not have reached every copy, to be saved at a clean stop."""
        self._remember_unconfirmed(set(self.owned.replicas))
        return self.uncommitted.changes()

    def inherit(self, incarnation: str, changes: Iterable[Change]) -> None:
        """Load the changes that were not fully replicated when this node last stopped.

        Call this before any stream begins.
        """
        self._incarnation = incarnation
        for source, ops, clear in changes:
            # The owner resends this change first, at stream position 0. So all replicas have it
            # once position 1 is reported as replicated.
            self.uncommitted.add(source, position=1, ops=ops, clear=clear)

    def _remember_unconfirmed(self, lost_slots: set[int]) -> None:
        """Remember the changes that replicas have not confirmed in slots that this node gives up.

        The new owner may be missing those changes, and this node may own the slots again.
        """
        for message in self._unconfirmed_messages():
            ops = [op for op in message.ops if op.slot in lost_slots]
            clear = message.clear
            if clear is not None:
                clear = clear._replace(slots=tuple(lost_slots.intersection(clear.slots)))

            self.uncommitted.add(self._incarnation, position=0, ops=ops, clear=clear)

    def _fail_answers_for_moved_keys(self, is_same_ring: bool) -> None:
        """Fail the responses that wait for replication of keys that this node no longer owns.

        If the hash ring has changed, also fail those that cover all keys, such as listings: they
        may miss keys that this node has gained.
        """

        def has_moved(answer: HeldAnswer) -> bool:
            keys = answer.origin.keys
            if keys:
                return not self.owned.owns_all(keys)
            return not is_same_ring

        self._answers.fail_matching(has_moved)

    # --- what the replicas have -----------------------------------------------------------------

    @property
    def has_replicas(self) -> bool:
        """Whether changes are replicated to any node now."""
        return bool(self._streams)

    def replicas_of(self, slot: int) -> Sequence[str]:
        """Return the replicas of a slot; none unless this node owns it."""
        return self.owned.replicas.get(slot, ())

    def can_keep(self, slot: int, needs_disk: bool) -> bool:
        """Return whether a replica could store an entry that no tier of this node takes.

        If so, the write can still succeed.

        Args:
            slot: The entry's slot.
            needs_disk: Whether the entry fits only on disk.
        """
        return any(
            not needs_disk or node in self._members_with_disk for node in self.replicas_of(slot)
        )

    def watch(self, entries: ReplicaEntries, keys: Sequence[bytes]) -> None:
        """Prepare to read these keys from the replicas, so that outdated results can be ignored.

        A replica's answer is outdated if this node changes the key before the answer arrives. So
        the keys are put into the dictionary ``entries``, and a key is removed as soon as it
        changes. Only the answers for the keys that remain may be used.
        """
        # Leave out the keys for which the replicas are not up to date yet. They may be missing a
        # slot's log of changed keys, a delete by prefix, or a write of the key itself.
        slots_awaiting_logs = self.slots_awaiting_logs()
        if slots_awaiting_logs:
            keys = [key for key in keys if slot_of(key) not in slots_awaiting_logs]

        prefix_deletes = self.unconfirmed_clears()
        for key in keys:
            if self._answers.is_any_unconfirmed((key,)) or any_selects(prefix_deletes, key):
                continue
            entries[key] = None  # No replica has answered yet.

        if entries:
            self._answers.watches[id(entries)] = entries  # until `unwatch` is called

    def unwatch(self, entries: ReplicaEntries) -> None:
        """Stop tracking local writes to keys that were being read from replicas (see `watch`)."""
        self._answers.watches.pop(id(entries), None)

    def _invalidate_watches(self, selector: bytes) -> None:
        """Invalidate the pending reads from replicas (see `watch`) of the selected keys."""
        for entries in self._answers.watches.values():
            for key in [key for key in entries if selects(selector, key)]:
                del entries[key]

    def unconfirmed_keys(self, slots: Container[int], now: float) -> dict[bytes, bool]:
        """Return the keys in these slots with a change that some replica may lack.

        Each key maps to whether it exists after its last change. `ReplicaReads.keys` corrects the
        replicas' listings with the result.
        """
        exists_by_key: dict[bytes, bool] = {}
        for message in self._unconfirmed_messages():
            for op in message.ops:
                if op.slot in slots:
                    exists_by_key[op.key] = op.kind != OP_DROP and op.expires > now
        return exists_by_key

    def unconfirmed_clears(self) -> tuple[bytes, ...]:
        """Return the selectors of the prefix deletes that some replica has not confirmed.

        A replica's answer about a selected key could bring a deleted entry back.
        """
        messages = self._unconfirmed_messages()
        return tuple([message.clear.selector for message in messages if message.clear])

    def unconfirmed_versions(self) -> dict[int, set[int]]:
        """Return, by slot, the versions of the changes that some replica may not have yet.

        Copies sent by a backfill are left out, because their receiver knows that it lacks entries
        until the backfill ends.
        """
        # Each owner numbers its own writes, so a version is unique only within its slot.
        versions_by_slot: dict[int, set[int]] = {}
        for message in self._unconfirmed_messages():
            for op in message.ops:
                if op.kind != OP_COPY:
                    versions_by_slot.setdefault(op.slot, set()).add(op.version)
        return versions_by_slot

    def _unconfirmed_messages(self) -> list[Message]:
        """Return the messages of all streams that their replicas have not confirmed yet."""
        return [message for stream in self._streams.values() for message in stream.unconfirmed]

    # --- peering --------------------------------------------------------------------------------

    @property
    def last_durable_commit(self) -> int:
        """The number of the last completed commit of this node's ledger."""
        return self._ledger_index.durable_commit

    def changes_in_flight(self) -> tuple[list[bytes], list[Clear]]:
        """Return the changed keys and prefix deletes that may not be safely on every copy yet."""
        keys: list[bytes] = []
        clears: list[Clear] = []

        # Changes that another holder may not have received.
        batches: list[Change | Message] = [
            *self.uncommitted.changes(),
            *self._unconfirmed_messages(),
        ]
        for batch in batches:
            keys += [op.key for op in batch.ops if op.kind != OP_COPY]  # A copy changes nothing.
            if batch.clear:
                clears.append(batch.clear)

        # Changes that a replica has received, but has not yet committed to its disk.
        for barrier in self._barriers.active:
            keys.extend(barrier.keys)
            if barrier.clear:
                clears.append(barrier.clear)

        return keys, clears

    def send_logs(self, logs: Sequence[SlotHistory]) -> None:
        """Send each replica the change logs of its slots.

        Responses to clients about those keys wait until the replica has confirmed the logs.
        """
        for node, stream in self._streams.items():
            replica_logs = [log for log in logs if self.owned.is_replicated_by(node, log.slot)]
            if not replica_logs:
                continue

            stream.put_logs(replica_logs, self.now)
            slots = frozenset(log.slot for log in replica_logs)
            self._barriers.await_logs(stream, slots, self._position)

    def slots_awaiting_logs(self) -> set[int]:
        """Return the slots whose change log some replica has not confirmed yet.

        With that log the replica may restore suspended rows, so until then a miss there
        does not prove that a key is absent.
        """
        return set[int]().union(*[barrier.slots for barrier in self._barriers.active])

    def _update_barriers(self, stream: Stream, reply: Confirmed, messages: list[Message]) -> None:
        """Delay or release answers, depending on which changes a replica has written to disk.

        A replica confirms a message once it is in memory. If its disk still has older values of the
        keys, it says so in ``reply.lag``. A barrier then delays our answers about those keys until
        the replica reports a commit. ``messages`` are those that the reply confirms.
        """
        # Messages are numbered without gaps, and `stream.seq` is the number of the newest one.
        last_confirmed_seq = stream.seq - len(stream.unconfirmed)
        if reply.applied < last_confirmed_seq:
            return  # A later reply has overtaken this one.

        lag = reply.lag
        if lag is None:  # Nothing is waiting for the replica's disk.
            self._barriers.lift(stream, reply.applied, durable=inf)
            return

        for message in messages:
            if message.seq <= lag.seq:
                self._barriers.await_commit(stream, message, lag)
        self._barriers.lift(stream, reply.applied, reply.durable)

    def _report_own_lag(self, stream: Stream, message: Message) -> LedgerLag | None:
        """Return which messages, including this one, are not on this node's disk yet, if any."""
        selector = message.clear.selector if message.clear else b""
        required_commit = self._ledger_index.commit_needed_for(
            (*map(key_of, message.ops), selector)
        )
        stream.commit_lag.note(message.seq, required_commit)
        return stream.commit_lag.report(self._ledger_index)

    # --- back-pressure --------------------------------------------------------------------------

    def pressure(self, slots: Sequence[int]) -> int:
        """Return the union of the `Pressure` flags that the replicas of these slots report."""
        flags = 0
        for node, reported in self._pressure.items():
            if any(self.owned.is_replicated_by(node, slot) for slot in slots):
                flags |= reported
        return flags

    def pressure_of(self, node: str) -> int:
        return self._pressure.get(node, 0)

    def note_room(self, node: str) -> None:
        """Clear the node's NO_ROOM flag. It has asked for a backfill, so it has room again."""
        self._set_pressure(node, self.pressure_of(node) & ~Pressure.NO_ROOM)

    def _set_pressure(self, node: str, flags: int) -> None:
        """Record the `Pressure` flags that a replica has reported; 0 forgets the replica."""
        self._pressure[node] = flags
        self._pressure = {node: flags for node, flags in self._pressure.items() if flags}
        self.is_any_replica_behind = any(
            flags & Pressure.BEHIND for flags in self._pressure.values()
        )

    def is_full(self, slots: Sequence[int]) -> bool:
        """Return whether a replica of one of these slots is too far behind to take more writes."""
        # A replica can be behind with confirming messages, or with writing them to its disk. There
        # is one barrier for each message that is not on that disk yet.
        barriers = self._barriers
        for stream in self._streams.values():
            is_disk_behind = barriers.active and barriers.count(stream) >= MAX_BARRIERS
            if not (stream.is_full or is_disk_behind):
                continue
            if any(self.owned.is_replicated_by(stream.node, slot) for slot in slots):
                return True

        # If a slot has several replicas, the faster ones must keep in memory whatever the slowest
        # has not confirmed. Limit that, too.
        unreplicated_bytes = self._position - self._replicated_position
        return unreplicated_bytes > MAX_UNREPLICATED_BYTES and self._has_several_replicas(slots)

    def _has_several_replicas(self, slots: Sequence[int]) -> bool:
        """Return whether any of these slots has several replicas, which can then diverge."""
        return any(len(self.owned.replicas.get(slot, ())) > 1 for slot in slots)

    # --- changes --------------------------------------------------------------------------------

    def put(
        self, slot: int, key: bytes, version: int, flags: int, expires: float, value: bytes
    ) -> None:
        """Replicate a key's new value.

        Args:
            slot: The key's slot. Nothing is sent unless this node owns it and it has replicas.
            key: The encoded key.
            version: The version of the new entry.
            flags: The entry's flags.
            expires: Its expiry in monotonic seconds, or NEVER.
            value: Its value.
        """
        self._queue(
            _make_op((OP_PUT, slot, key, version, flags, expires, value, NO_IDEMPOTENCY_KEY))
        )

    def adopt(self, slot: int, key: bytes, entry: Found) -> None:
        """Replicate a previous owner's write, found on a replica, as if this node had made it.

        The key is also added to the change log, for absent members.
        """
        self._change_log.note_keys((key,), (slot,))
        self.put(slot, key, entry.version, entry.flags, entry.expires, entry.value)

    def put_all(self, batch: Batch, idempotency_key: bytes) -> None:
        """Replicate the new values of a write to one or more keys.

        Keys with the same replicas are queued together, which is faster than calling `put` for
        each. The idempotency key lets a replica recognize a retry of the write.
        """
        if len(batch.keys) == 1:
            # Hot path: most writes have a single key, and need no grouping.
            (slot,), (key,), (version,), (flags,), (expires,), (value,) = batch
            self._queue(
                _make_op((OP_PUT, slot, key, version, flags, expires, value, idempotency_key))
            )
            return

        replicas_by_slot = self.owned.replicas
        ops_by_replicas = defaultdict[tuple[str, ...], list[Op]](list)
        # Hot path: this turns the batch's columns into one `Op` for each key.
        for op in map(_make_op, zip(repeat(OP_PUT), *batch, repeat(idempotency_key))):
            ops_by_replicas[replicas_by_slot.get(op.slot, ())].append(op)

        for replicas, ops in ops_by_replicas.items():
            if len(replicas) > 1:  # The position counts only the bytes that go to several replicas.
                self._position += cost_of(ops)
            for node in replicas:
                self._streams[node].put_all(ops, self.now)
                self._answers.queued(map(key_of, ops))

    def drop(
        self,
        slot: int,
        key: bytes,
        was_there: bool = False,
        idempotency_key: bytes = NO_IDEMPOTENCY_KEY,
    ) -> None:
        """Replicate the removal of a key.

        Args:
            slot: The key's slot.
            key: The encoded key.
            was_there: The result of the delete, with which a replica answers the client's retry
                after a failover.
            idempotency_key: Identifies the client's request, if there is one.
        """
        # A delete has no version, expiry or value. On the wire, its flags carry its result.
        version = 0
        flags = was_there
        self._queue(_make_op((OP_DROP, slot, key, version, flags, NEVER, b"", idempotency_key)))

    def evict(self, slot: int, key: bytes) -> None:
        """Have the replicas follow an eviction. No answer waits for their ledgers to do so."""
        self._queue(_make_op((OP_DROP, slot, key, 0, EVICTION, NEVER, b"", NO_IDEMPOTENCY_KEY)))

    def touch(self, slot: int, key: bytes, version: int, expires: float) -> None:
        """Replicate a new expiry for this version of the key's value."""
        self._queue(_make_op((OP_TOUCH, slot, key, version, 0, expires, b"", NO_IDEMPOTENCY_KEY)))

    def _queue(self, op: Op, nodes: Sequence[str] = ()) -> None:
        """Queue a change for ``nodes``, by default all replicas of the change's slot.

        The key counts as unconfirmed (see `must_wait`) until those nodes confirm the change.
        """
        replicas = self.owned.replicas.get(op.slot, ())
        if len(replicas) > 1:  # The position counts only the bytes that go to several replicas.
            self._position += cost_of((op,))

        recipients = nodes or replicas
        for node in recipients:
            self._streams[node].put(op, self.now)
            self._answers.queued((op.key,))

    def clear(self, selector: bytes, slots: Sequence[int], version: int) -> None:
        """Replicate the removal of the selected entries, up to this version."""
        self._invalidate_watches(selector)
        if self._has_several_replicas(slots):
            self._position += OP_BYTES

        for node, stream in self._streams.items():
            replica_slots = tuple(slot for slot in slots if self.owned.is_replicated_by(node, slot))
            stream.put_clear(Clear(selector, replica_slots, version), self.now)

    def send_backfill(
        self,
        node: str,
        slot: int,
        key: bytes,
        version: int,
        flags: int,
        expires: float,
        value: bytes,
        is_optional: bool = True,
    ) -> None:
        """Send an existing entry to one replica, as part of its backfill.

        If ``is_optional`` is true, a replica with a full disk may decline the entry. Otherwise it
        treats the entry as a write.
        """
        if not self.owned.is_replicated_by(node, slot):
            return

        kind = OP_COPY if is_optional else OP_PUT
        # Hot path: this runs for every entry of a backfill.
        op = Op(kind, slot, key, version, flags, expires, value, NO_IDEMPOTENCY_KEY)
        self._queue(op, nodes=(node,))
        self._streams[node].note_copy()

    def has_copies_ahead(self, node: str) -> bool:
        """Return whether a new write to this replica would queue behind background copies."""
        stream = self._streams.get(node)
        return stream is not None and stream.last_copy_seq > stream.seq - len(stream.unconfirmed)

    def backfill_paused_until(self, node: str) -> float:
        """Return the time until which this replica has asked its backfill to pause."""
        stream = self._streams.get(node)
        return stream.backfill_paused_until if stream is not None else -NEVER

    def send_keeps(self, node: str, keeps: Sequence[Keep]) -> None:
        """Tell one replica, as part of its backfill, which entries on its disk are current."""
        stream = self._streams.get(node)
        replica_keeps = [keep for keep in keeps if self.owned.is_replicated_by(node, keep.slot)]
        if stream is not None and replica_keeps:
            stream.put_keeps(replica_keeps, self.now)

    def send_backfill_done(self, node: str, slots: tuple[int, ...], loss_number: int = 0) -> None:
        """Tell the node that it has been sent all entries of these slots."""
        stream = self._streams.get(node)
        replica_slots = tuple(slot for slot in slots if self.owned.is_replicated_by(node, slot))
        if stream is not None and replica_slots:
            stream.put_backfilled(replica_slots, loss_number, self.now)

    def backlog(self, node: str) -> int:
        """Return the bytes that a replica has yet to confirm, or -1 if it has no stream.

        Where slots have several replicas, the slowest one counts. A backfill pauses while the
        backlog is high.
        """
        stream = self._streams.get(node)
        if stream is None:
            return -1
        return max(stream.size, self._position - self._replicated_position)

    def epoch(self, node: str) -> int:
        """Return the serial number of the replication stream to this node; 0 if there is none.

        Each new stream gets a higher number, by which a backfill detects that its stream has ended.
        """
        stream = self._streams.get(node)
        return stream.epoch if stream is not None else 0

    # --- answers --------------------------------------------------------------------------------

    @property
    def waits_for_disk(self) -> bool:
        """Whether answers are held, or writes refused, because a replica's disk is behind."""
        return self.is_any_replica_behind or any(
            barrier.required_commit for barrier in self._barriers.active
        )

    def must_wait(self, origin: Origin) -> bool:
        """Return whether the answer to a request could show a change that is not replicated yet."""
        if origin.kind in _REQUESTS_FROM_OWNERS:
            return False  # This node is answering as a replica, so its own streams do not matter.

        if self._barriers.active and self._barriers.wait_lists_for(origin):
            return True

        if not origin.keys:  # A request without keys, such as a listing, may concern any key.
            return any(stream.unconfirmed for stream in self._streams.values())
        return self._answers.is_any_unconfirmed(origin.keys)

    @property
    def is_busy(self) -> bool:
        """Whether any change or message is unconfirmed, or not yet reported as committed.

        The shard then ticks more often, so that lost messages are resent promptly.
        """
        if self._answers.has_unconfirmed_keys or self._barriers.active:
            return True

        # Hot path: this runs for each request, and a loop is quicker than `any`.
        for stream in self._streams.values():
            if stream.unconfirmed or stream.commit_lag.required_commit:
                return True
        return False

    def hold(self, origin: Origin, answer: Answer) -> None:
        """Delay an answer until the replicas have confirmed everything queued so far.

        That way, no client sees a change that could be lost with this node.
        """
        # Messages are confirmed in order, so it is enough to wait for each stream's newest one.
        wait_lists = [
            stream.unconfirmed[-1].held for stream in self._streams.values() if stream.unconfirmed
        ]
        if self._barriers.active:
            wait_lists += self._barriers.wait_lists_for(origin)

        self._answers.hold(origin, answer, wait_lists)

    # --- the streams ----------------------------------------------------------------------------

    def flush(self, now: float) -> None:
        """Send each replica the messages that are newly queued, or that must be resent."""
        self.now = now
        for stream in self._streams.values():
            # New messages are stamped with the position, the total of the bytes queued so far.
            if stream.position != self._position:
                stream.advance(self._position)
            if not stream.unconfirmed:
                continue

            for message in stream.take_messages_to_send():
                if message.sent_at:  # It has been sent before.
                    self.resent += 1
                stream.sent(message, now)
                self._send(stream, message, now)

    def _send(self, stream: Stream, message: Message, now: float) -> None:
        """Send one message to a replica.

        A replica remembers recent changes, to resend them if this node dies. So each message also
        says which changes it may forget: those that are on all replicas and on this node's disk.
        """
        self.sent += 1
        ledger = self._ledger_index
        replica_clock_ms = self.contact.clock_ms(stream.node, now)

        # The lag says which of the messages have changes that are not on this node's disk yet.
        may_have_uncommitted = (
            ledger.dirty_keys or ledger.cleared_selectors or stream.commit_lag.required_commit
        )
        lag = self._report_own_lag(stream, message) if may_have_uncommitted else None

        fields, body = stream.pack(
            message,
            node=self._node,
            incarnation=self._incarnation,
            now=now,
            sent_ms=replica_clock_ms,
            position=self._position,
            replicated=self._replicated_position,
            lag=lag,
            durable=ledger.durable_commit,
        )
        self._outbox.append(ToPeer(stream.node, Kind.REPLICATE, fields, body, 0))

    def not_sent(self, node: str, seq: int, now: float) -> None:
        """Handle a message that could not be sent: query the replica, then resend from ``seq``."""
        stream = self._streams.get(node)
        if stream is not None:
            stream.not_sent(seq, now)

    def confirmed(self, node: str, reply: Confirmed, now: float) -> None:
        """Record how far a replica has applied its stream, and release the answers that waited.

        The reply also says how far the replica's disk has got, and whether it is overloaded.
        """
        stream = self._streams.get(node)
        if stream is None or reply.incarnation != stream.to or reply.epoch != stream.epoch:
            return  # The reply is about a stream that has ended.

        confirmed_messages = stream.confirm(reply, now)

        if reply.durable:  # the number of the last commit to its disk
            self.contact.note_commit(node, reply.durable)
        if reply.why:  # The replica gives a reason only when it refuses a message.
            self.refused += 1
        if reply.pressure or node in self._pressure:
            self._set_pressure(node, reply.pressure)
        if reply.lag or self._barriers.active:  # Some answers may depend on the replica's disk.
            self._update_barriers(stream, reply, confirmed_messages)

        self._mark_replicated(confirmed_messages)

    def _mark_replicated(self, messages: list[Message]) -> None:
        """Release the answers that waited for messages which a replica has just confirmed."""
        for message in messages:
            self._answers.confirmed(map(key_of, message.ops))
            self._answers.count_confirmation(message.held)

        # Work out how many of the queued bytes are now safe on all replicas. They end at the oldest
        # message that some replica has not confirmed, or has not yet written to its disk.
        has_pending_bytes = self._replicated_position < self._position
        if has_pending_bytes:
            pending_positions = [
                stream.unconfirmed[0].position
                for stream in self._streams.values()
                if stream.unconfirmed
            ]
            pending_positions += [barrier.position for barrier in self._barriers.active]
            self._replicated_position = min(pending_positions, default=self._position)

    def tick(self, now: float) -> None:
        """Poll idle replicas, and query the replicas whose confirmations are overdue.

        A replica reports that it is overloaded only in its confirmations. Without polling, writes
        and backfills would keep waiting after the overload has ended.
        """
        for stream in self._streams.values():
            is_idle = not stream.unconfirmed
            if is_idle and now >= stream.waiting_since + self._poll_interval_s(stream):
                stream.poll(now)

            query = stream.due_query(now)
            if query is not None:
                self._send(stream, query, now)

    def _poll_interval_s(self, stream: Stream) -> float:
        """Return after how many seconds to send an idle replica an empty message; inf for never.

        The two nodes report their status to each other only with messages and confirmations. So
        while there are no writes, an empty message is needed whenever either has news.
        """
        # Poll an overloaded replica to learn when it has recovered. One that has only run out of
        # space (NO_ROOM) needs no polling, because it asks for a backfill once it has room again.
        is_overloaded = self.pressure_of(stream.node) > Pressure.NO_ROOM
        if is_overloaded:
            return POLL_S

        # Tell the replica soon when our disk has committed the changes that we sent to it. Until
        # then, it has to treat their keys as unsaved.
        awaited_commit = stream.commit_lag.required_commit  # 0 for none
        has_commit_to_report = 0 < awaited_commit <= self._ledger_index.durable_commit
        if has_commit_to_report:
            return POLL_S

        # The replica keeps recent changes until we tell it that they are safe everywhere. And while
        # a barrier waits for its disk, we keep asking, in case its report of the commit was lost.
        if stream.needs_status_update or self._barriers.count(stream):
            return STATUS_UPDATE_DELAY_S

        return inf

    # --- peers that do not answer ---------------------------------------------------------------

    def stalled(self, now: float) -> None:
        """Restart the replicas' timeouts, because this process was paused and heard nothing."""
        self.contact.stalled(now)
        for stream in self._streams.values():
            stream.restart_timeout(now)

    def late_replicas(self, since: float) -> list[str]:
        """Return the replicas that owe a confirmation and have sent none since ``since``."""
        return [
            stream.node
            for stream in self._streams.values()
            if stream.is_sending and stream.waiting_since < since
        ]

    def unreachable(self, now: float, after_s: float) -> frozenset[str]:
        """Return the members that answered no ping, or confirmed nothing new, for ``after_s``.

        Writes would wait for such a replica until the replica is marked out of sync.
        """
        silent_members = self.contact.silent_members(now, after_s)
        overdue_replicas = {
            stream.node
            for stream in self._streams.values()
            if stream.is_sending
            and self.contact.is_overdue(stream.node, stream.waiting_since, now, after_s)
        }
        return frozenset(silent_members | overdue_replicas)

    def counters(self) -> Counters:
        """Return the sender's metrics, as pairs of a name and a value."""
        return (
            ("copies_sent", self.sent),
            ("copies_resent", self.resent),
            ("copies_refused", self.refused),
            ("copies_unconfirmed_bytes", sum(stream.size for stream in self._streams.values())),
            ("answers_waiting_for_copies", len(self._answers)),
        )
