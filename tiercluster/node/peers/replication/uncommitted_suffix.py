"""Keeps recent changes that some replica may be missing, to send them again if their owner dies.

A *changeset* holds the changes of one replication message, and its *source* is the owner that sent
it.

These changes are the uncommitted suffix. An owner sends to each replica separately, so when it
dies, two replicas may differ by its last changes:

    1. A sends the write w to B and C. It reaches only B, and A dies.
    2. B owns the key now, and answers a read, or the retry of the write, with w.
    3. B dies, and C answers with the value before w.

So a replica remembers a change until the owner says that all replicas have it, and that its own
ledger has no older value (`lag`). A new owner first sends what it remembers, and its answers about
those keys wait as they do for any write. This is Raft's rule for a new leader's uncommitted
entries, with only the last change of each key.

If w has reached only C, no client was told of it, but C differs from its new owner B. Such a change
is a divergent write. C requests a backfill, which overwrites these keys, and then removes those
that the backfill did not bring. If B cannot read its own copy meanwhile, and gets a divergent write
from C, it adopts that write as its own (`replica_reads`).
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field
from itertools import chain
from math import inf
from typing import NamedTuple

from tiercluster.cluster.protocol.messages import (
    OP_COPY,
    OP_DROP,
    OP_PUT,
    OP_RESENT,
    OP_TOUCH,
)
from tiercluster.operations.selectors import selects

from .stream import Clear, Op


@dataclass(slots=True, eq=False)
class _Changeset:
    """The changes of one replication message.

    Attributes:
        source: The incarnation of the owner that sent the message.
        position: All replicas have the changes once that owner reports this position as replicated.
        keys: The changed keys.
        clear: The message's prefix delete, if any.
        required_commit: The commit of the owner's ledger that includes the changes; 0 if that
            ledger has no older values of the keys.
    """

    source: str
    position: int
    keys: list[bytes] = field(default_factory=list)
    clear: Clear | None = None
    required_commit: int = 0


class Change(NamedTuple):
    """Remembered changes, in the form in which they are saved when the node stops.

    Attributes:
        source: The incarnation of the owner that made the changes, or "" if they are divergent.
        ops: The changes of single keys.
        clear: A prefix delete, if any.
    """

    source: str
    ops: tuple[Op, ...]
    clear: Clear | None


class UncommittedSuffix:
    """Keeps recent changes that may not have reached every replica, to resend after a failover.

    It keeps prefix deletes and the last change of each key. The owners limit its size
    (`sender.MAX_UNREPLICATED_BYTES`).
    """

    def __init__(self) -> None:
        # By key: its last change, and the changeset that brought it (None if it is divergent).
        # Hot path: the pairs are plain tuples, because one is made for each replicated write.
        self._last_changes: dict[bytes, tuple[Op, _Changeset | None]] = {}
        self._changesets = defaultdict[str, deque[_Changeset]](deque)  # by source, oldest first

    def __bool__(self) -> bool:
        return bool(self._last_changes or self._changesets)

    def add(
        self,
        source: str,
        position: int,
        ops: Iterable[Op],
        clear: Clear | None,
        required_commit: int = 0,
    ) -> None:
        """Remember a replication message's changes until all replicas are known to have them.

        Args:
            source: The incarnation of the owner that sent the message.
            position: All replicas have the changes once `mark_replicated` gets this position.
            ops: The changes of single keys.
            clear: A prefix delete, if any.
            required_commit: The number of the owner's disk commit that must also complete first; 0
                for none.
        """
        changeset = _Changeset(source, position, clear=clear, required_commit=required_commit)
        self._changesets[source].append(changeset)

        for op in ops:
            # OP_COPY is a copy of an existing entry, not a new write. It needs remembering only if
            # it replaces a change that is remembered already.
            if op.kind != OP_COPY or op.key in self._last_changes:
                self._last_changes[op.key] = self._merge_with_remembered(op), changeset
                changeset.keys.append(op.key)

        if clear:
            # Turn the remembered changes that the prefix delete covers into deletes.
            cleared_slots = set(clear.slots)
            for key, (op, last_changeset) in self._last_changes.items():
                is_selected = selects(clear.selector, op.key) and op.slot in cleared_slots
                if is_selected and op.version <= clear.version:
                    delete = op._replace(kind=OP_DROP, flags=0, value=b"")
                    self._last_changes[key] = delete, last_changeset

    def _merge_with_remembered(self, op: Op) -> Op:
        """Return the change to remember for a key, given its remembered change and a new one.

        A change of expiry (a touch) is merged into the remembered value instead of replacing it.
        Copied and resent values become plain puts.
        """
        if op.kind == OP_TOUCH and op.key in self._last_changes:
            remembered_op, _ = self._last_changes[op.key]
            return remembered_op._replace(expires=op.expires)

        if op.kind in (OP_COPY, OP_RESENT):
            return op._replace(kind=OP_PUT)

        return op

    def mark_replicated(self, source: str, position: int, durable: float = inf) -> None:
        """Forget the changes that are on all replicas, and also on the owner's disk.

        Args:
            source: The incarnation of the owner that sent the changes.
            position: All replicas have the changes that the owner sent up to this position.
            durable: The number of the owner's last completed disk commit.
        """
        changesets = self._changesets[source]
        awaiting_commit = []

        # A changeset has the changes of one message. Go through those that all replicas have.
        while changesets and changesets[0].position <= position:
            changeset = changesets.popleft()
            is_on_owners_disk = changeset.required_commit <= durable
            if not is_on_owners_disk:
                awaiting_commit.append(changeset)
                continue

            for key in changeset.keys:
                if key in self._last_changes:
                    _, latest_changeset = self._last_changes[key]
                    if latest_changeset is changeset:  # Otherwise the key has changed again.
                        del self._last_changes[key]

        # Put back those that must wait for the owner's disk, in their original order.
        changesets.extendleft(reversed(awaiting_commit))
        if not changesets:
            del self._changesets[source]

    def pop(self, slots: Container[int]) -> tuple[list[Clear], list[Op]]:
        """Remove and return the prefix deletes (clears) and the changes of keys in these slots.

        A node that becomes the owner of the slots resends the result to their replicas. A node that
        has missed writes discards it, because it may be outdated.
        """
        popped_clears: list[Clear] = []
        for changeset in chain.from_iterable(self._changesets.values()):
            clear = changeset.clear
            if clear is None:
                continue

            # A prefix delete can cover other slots too, and is still remembered for those.
            popped_slots = tuple(slot for slot in clear.slots if slot in slots)
            other_slots = tuple(slot for slot in clear.slots if slot not in slots)
            changeset.clear = clear._replace(slots=other_slots)
            if popped_slots:
                popped_clears.append(clear._replace(slots=popped_slots))

        popped_ops = [op for op, _ in self._last_changes.values() if op.slot in slots]
        for op in popped_ops:
            del self._last_changes[op.key]

        return popped_clears, popped_ops

    def mark_divergent(self, source_of: Callable[[int], str]) -> set[int]:
        """Mark the changes from previous owners as divergent: the new owners may not have them.

        Args:
            source_of: Returns the incarnation of a slot's current owner.

        Returns:
            The slots of those changes, which need a backfill to match their new owners.
        """
        divergent_slots: set[int] = set()
        for key, (op, last_changeset) in self._last_changes.items():
            if last_changeset and last_changeset.source != source_of(op.slot):
                self._last_changes[key] = op, None  # No changeset means divergent.
                divergent_slots.add(op.slot)

        # Limit each prefix delete to the slots that its sender still owns.
        for changeset in chain.from_iterable(self._changesets.values()):
            clear = changeset.clear
            if clear is None:
                continue

            moved_slots = {slot for slot in clear.slots if source_of(slot) != changeset.source}
            remaining_slots = tuple(slot for slot in clear.slots if slot not in moved_slots)
            changeset.clear = clear._replace(slots=remaining_slots)
            divergent_slots |= moved_slots

        # Forget the changesets that no longer have anything to resend.
        for source, changesets in list(self._changesets.items()):
            needed = [changeset for changeset in changesets if self._is_still_needed(changeset)]
            if needed:
                self._changesets[source] = deque(needed)
            else:
                del self._changesets[source]

        return divergent_slots

    def _is_still_needed(self, changeset: _Changeset) -> bool:
        """Whether the changeset still has a prefix delete, or the last change of any key."""
        if changeset.clear and changeset.clear.slots:
            return True

        for key in changeset.keys:
            if key in self._last_changes:
                _, latest_changeset = self._last_changes[key]
                if latest_changeset is changeset:
                    return True
        return False

    def changes(self) -> list[Change]:
        """Return all remembered changes, so that they can be saved when the node stops.

        Each is paired with its source, the owner that sent it. A prefix delete is called a clear.
        """
        changes: list[Change] = []
        for changeset in chain.from_iterable(self._changesets.values()):
            if changeset.clear:
                changes.append(Change(changeset.source, ops=(), clear=changeset.clear))

        for op, last_changeset in self._last_changes.values():
            # A write loses its changeset when the slot gets a new owner, which may never have
            # received the write. That is saved as an empty source.
            source = last_changeset.source if last_changeset else ""
            changes.append(Change(source, ops=(op,), clear=None))

        return changes

    def is_divergent(self, key: bytes) -> bool:
        """Whether a key's last change is a previous owner's, which the new owner may lack."""
        if key not in self._last_changes:
            return False
        _, changeset = self._last_changes[key]
        return changeset is None

    def slots_of_divergent_writes(self) -> set[int]:
        return {op.slot for op, changeset in self._last_changes.values() if not changeset}

    def pop_divergent_writes(self, slots: Container[int]) -> list[Op]:
        """Remove and return the divergent writes in these slots."""
        divergent_ops = [
            op
            for op, changeset in self._last_changes.values()
            if changeset is None and op.slot in slots
        ]
        for op in divergent_ops:
            del self._last_changes[op.key]
        return divergent_ops
