"""Tracks since when this node would recognize the retry of any write to each slot.

Clients retry a write whose answer was lost. A node that has seen all writes to a slot since the
first try can tell whether that try was applied, and so never applies a write twice.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from tiercluster.cluster.protocol.routing import (
    SLOTS,
    Choices,
)

OBSERVE_WRITES_S = 1.0  # a backfilling member watches writes this long: a client's default timeout


class DeduplicationWindow:
    """Tracks, for each slot, since when this node would recognize the retry of any write.

    ``sees_all_writes_since`` has that time, in monotonic seconds. A write first sent later either
    reached this node or was never visible to any client, so an unknown retry of it is safe to
    apply.

    A new replica counts from the first message, ping or pong which shows that the owner has the
    same table of holders. It cannot count from the map: the owner may apply that map later, and its
    earlier writes arrive by backfill, without idempotency keys. Only the last change of owner is
    covered, because an owner that regains a slot may expose writes that it never replicated.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._holders_by_slot: Choices = ((),) * SLOTS  # each slot's owner, and then its replicas
        self.written_at = -math.inf  # when a client's write was last replicated to this node

        # By slot, since when every write has reached this node. The time is infinite until the
        # slot's owner has been heard from.
        self.sees_all_writes_since = [math.inf] * SLOTS
        self._unheard_slots: dict[str, list[int]] | None = None  # a cache of those slots, by owner

        # When a slot changes its owner, the old owner may go on serving it for a moment.
        self._owner_changed_at = [-math.inf] * SLOTS
        self._have_old_owners_stopped = False
        self._sole_owner_since = [math.inf] * SLOTS  # since when only the current owner can serve

        # By slot, since when the previous owner served alone, and sent every write to this node.
        self._saw_last_owner_since = [math.inf] * SLOTS

    def ready_at(self, old_owners_stopped_at: float) -> float:
        """Return when a joining member may take over its slots without making retries fail.

        The earliest time is ``old_owners_stopped_at``, since which no previous owner can be
        serving. If clients are writing, the member first observes the replicated writes for up to
        OBSERVE_WRITES_S more, so that it can recognize their retries.
        """
        # With few entries, a backfill is quicker than a slow call:
        # 1. The owner applies a SET, whose answer waits for a replica on a busy host.
        # 2. We backfill, get the value without its idempotency key, and take the slot over.
        # 3. The owner answers MOVED. We cannot tell whether the retry was applied, so it fails.
        observe_until = min(old_owners_stopped_at, self.written_at) + OBSERVE_WRITES_S
        return max(old_owners_stopped_at, observe_until)

    def note_write(self, now: float) -> None:
        """Record that a client's write has come in a stream."""
        self.written_at = now

    def note_old_owners_stopped(self, now: float) -> None:
        """Record that every previous owner has applied the current map or lost its lease.

        From now on, only the owners in the current table can serve.
        """
        if not self._have_old_owners_stopped:
            self._have_old_owners_stopped = True
            self._sole_owner_since = [min(since, now) for since in self._sole_owner_since]

    def would_have_seen(self, slots: Iterable[int], began: float) -> bool:
        """Return whether this node would have seen a write first sent at ``began``, if applied.

        That requires that only the last owner of these slots can have applied the write, and that
        this node was receiving that owner's stream by then.

        If so, an unknown retry is safe to apply even just after a change of owner, when
        `shard.retries` would otherwise refuse it.
        """
        return all(
            began > max(self._saw_last_owner_since[slot], self.sees_all_writes_since[slot])
            for slot in slots
        )

    def begin(self, slot: int) -> None:
        """Record that this node can no longer recognize every retried write to a slot.

        The slot's copy may now contain writes that this node never saw. The next message from the
        slot's owner starts a new period in which all writes are seen.
        """
        self.sees_all_writes_since[slot] = math.inf
        self._unheard_slots = None

    def use_table(self, holders_by_slot: Choices, now: float) -> None:
        """Update, for new slot holders, since when this node has seen every write to each slot.

        ``holders_by_slot`` lists the nodes that store each slot, the owner first.
        """
        if holders_by_slot is not self._holders_by_slot:
            old_and_new_holders = zip(self._holders_by_slot, holders_by_slot, strict=True)
            for slot, (old_holders, new_holders) in enumerate(old_and_new_holders):
                has_new_owner = old_holders[:1] != new_holders[:1]
                if has_new_owner:
                    self._note_new_owner(slot, now)

            self._holders_by_slot = holders_by_slot
            self._unheard_slots = None

        # In the slots that this node owns, it sees every write from now on.
        self.note_message_from(self._node, now)

    def _note_new_owner(self, slot: int, now: float) -> None:
        """Record that a slot has changed its owner, which limits the retries that we can recognize.

        Suppose that a slot moves from node A to B, and now to C. We forget having seen A's writes,
        and rely only on B's. Otherwise A could get the slot back, with writes that it never
        replicated.
        """
        # Forget the writes from before the outgoing owner (B) got the slot.
        outgoing_owner_began_at = self._owner_changed_at[slot]
        seen_since = max(self.sees_all_writes_since[slot], outgoing_owner_began_at)
        self.sees_all_writes_since[slot] = seen_since

        # A may have gone on serving for a moment after B got the slot. Record since when B has been
        # the only node to accept writes, and has also sent them all to us.
        served_alone_since = self._sole_owner_since[slot]
        self._saw_last_owner_since[slot] = max(seen_since, served_alone_since)

        # The new owner (C) does not serve alone until `note_old_owners_stopped` is called.
        self._owner_changed_at[slot] = now
        self._sole_owner_since[slot] = math.inf
        self._have_old_owners_stopped = False

    def unheard_slots_by_owner(self) -> dict[str, list[int]]:
        """Return the slots stored here whose writes may not all reach this node yet, by owner.

        A message from the owner ends that uncertainty (see `note_message_from`).
        """
        if self._unheard_slots is None:
            self._unheard_slots = {}
            for slot, slot_holders in enumerate(self._holders_by_slot):
                if self.sees_all_writes_since[slot] == math.inf and self._node in slot_holders:
                    owner = slot_holders[0]
                    self._unheard_slots.setdefault(owner, []).append(slot)

        return self._unheard_slots

    def note_message_from(self, owner: str, now: float) -> None:
        """Record that this node sees every write to this owner's slots from ``now`` on.

        Slots for which that was already known keep their earlier time. Call this only for a message
        which proves that the owner agrees with this node on who the replicas are.
        """
        for slot in self.unheard_slots_by_owner().pop(owner, ()):
            self.sees_all_writes_since[slot] = now
