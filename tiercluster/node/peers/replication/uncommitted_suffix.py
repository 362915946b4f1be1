"""The uncommitted suffix: changes that this node has, and another holder of their slot may lack.

An owner sends to each replica separately. When it dies, two replicas may differ by its last
changes:

    1. A sends the write w to B and C. It reaches only B, and A dies.
    2. B owns the key now, and answers a read, or the retry of the write, with w.
    3. B dies, and C answers with the value before w.

So a replica remembers a change until the owner says that all replicas have it, and that its own
ledger has no older value (`lag`). A new owner first sends what it remembers, and its answers about
those keys wait as they do for any write. This is Raft's rule for a new leader's uncommitted
entries, with only the last change of each key.

If w has reached only C, no client was told of it, but C differs from its new owner B. Such a change
is a *divergent write*. C requests a backfill, which overwrites these keys, and then removes those
that the backfill did not bring. If B cannot read its own copy meanwhile, and gets a divergent write
from C, it adopts that write as its own (`replica_reads`).
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field
from itertools import chain
from math import inf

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
        due: The commit of the owner's ledger that includes the changes; 0 if that ledger has no
            older values of the keys.
    """

    source: str
    position: int
    keys: list[bytes] = field(default_factory=list)
    clear: Clear | None = None
    due: int = 0


Change = tuple[str, tuple[Op, ...], Clear | None]  # from an incarnation; "": it is divergent


class UncommittedSuffix:
    """Keeps recent changes that may not have reached every replica, to resend after a failover.

    It keeps prefix deletes and the last change of each key. The owners limit its size
    (`sender.MAX_UNREPLICATED_BYTES`).
    """

    def __init__(self) -> None:
        # A change without a changeset is divergent.
        self._ops: dict[bytes, tuple[Op, _Changeset | None]] = {}
        self._changesets = defaultdict[str, deque[_Changeset]](deque)  # by source, oldest first

    def __bool__(self) -> bool:
        return bool(self._ops or self._changesets)

    def add(
        self, source: str, position: int, ops: Iterable[Op], clear: Clear | None, due: int = 0
    ) -> None:
        """Remember a replication message's changes until all replicas are known to have them.

        Args:
            source: The incarnation (membership id) of the owner that sent the message.
            position: All replicas have the changes once `mark_replicated` gets this position.
            ops: The changes of single keys. A copy is none, but it replaces a remembered one.
            clear: A prefix delete, if any. It turns the remembered changes that it covers into
                deletes.
            due: The number of the owner's disk commit that must also complete first; 0 for none.
        """
        changeset = _Changeset(source, position, clear=clear, due=due)
        self._changesets[source].append(changeset)
        for op in ops:
            if op.kind != OP_COPY or op.key in self._ops:
                self._ops[op.key] = self._after(op), changeset
                changeset.keys.append(op.key)
        if clear:
            selector = clear[0]
            slots = set(clear[1])
            version = clear[2]
            for key, (op, op_changeset) in self._ops.items():
                if selects(selector, op.key) and op.slot in slots and op.version <= version:
                    self._ops[key] = op._replace(kind=OP_DROP, flags=0, value=b""), op_changeset

    def _after(self, op: Op) -> Op:
        """Return the change to remember for a key, given its remembered change and a new one.

        A change of expiry (a touch) is merged into the remembered value instead of replacing it.
        Copied and resent values become plain puts.
        """
        if op.kind == OP_TOUCH and op.key in self._ops:
            return self._ops[op.key][0]._replace(expires=op.expires)
        if op.kind in (OP_COPY, OP_RESENT):
            return op._replace(kind=OP_PUT)
        return op

    def mark_replicated(self, source: str, position: int, durable: float = inf) -> None:
        """Forget the changes that an owner sent up to ``position``, since all replicas have them.

        Keep those that the owner has not yet committed to its disk. ``durable`` is the number of
        its last commit.
        """
        lagging = []
        changesets = self._changesets[source]
        while changesets and changesets[0].position <= position:
            changeset = changesets.popleft()
            if changeset.due > durable:
                lagging.append(changeset)
                continue
            for key in changeset.keys:
                if key in self._ops and self._ops[key][1] is changeset:
                    del self._ops[key]
        changesets.extendleft(reversed(lagging))
        if not changesets:
            del self._changesets[source]

    def pop(self, slots: Container[int]) -> tuple[list[Clear], list[Op]]:
        """Remove and return the prefix deletes and the changes in these slots.

        A new owner resends them, the prefix deletes first. A node that has missed writes discards
        them.
        """
        clears: list[Clear] = []
        for changeset in chain.from_iterable(self._changesets.values()):
            if changeset.clear:
                selector, cleared, version = changeset.clear
                changeset.clear = (
                    selector,
                    tuple(slot for slot in cleared if slot not in slots),
                    version,
                )
                if taken := tuple(slot for slot in cleared if slot in slots):
                    clears.append((selector, taken, version))
        keys = [key for key, (op, _) in self._ops.items() if op.slot in slots]
        return clears, [self._ops.pop(key)[0] for key in keys]

    def mark_divergent(self, source_of: Callable[[int], str]) -> set[int]:
        """Mark the changes from previous owners as divergent: the new owners may lack them.

        Args:
            source_of: Returns the incarnation of a slot's current owner.

        Returns:
            The slots of those changes, which need a backfill to match their new owners.
        """
        doubtful: set[int] = set()
        for key, (op, changeset) in self._ops.items():
            if changeset and changeset.source != source_of(op.slot):
                self._ops[key] = op, None
                doubtful.add(op.slot)
        for source, changesets in list(self._changesets.items()):
            for changeset in changesets:
                if changeset.clear:
                    selector, cleared, version = changeset.clear
                    moved = {slot for slot in cleared if source_of(slot) != source}
                    kept = tuple(slot for slot in cleared if slot not in moved)
                    changeset.clear = selector, kept, version
                    doubtful |= moved
            self._changesets[source] = deque(filter(self._has_any, changesets))
            if not self._changesets[source]:
                del self._changesets[source]
        return doubtful

    def _has_any(self, changeset: _Changeset) -> bool:
        """Whether the changeset still has a prefix delete, or the last change of any key."""
        if changeset.clear and changeset.clear[1]:
            return True
        return any(key in self._ops and self._ops[key][1] is changeset for key in changeset.keys)

    def changes(self) -> list[Change]:
        """Return all remembered changes, in a form that `add` can load after a restart."""
        changesets = chain.from_iterable(self._changesets.values())
        clears: list[Change] = [
            (changeset.source, (), changeset.clear) for changeset in changesets if changeset.clear
        ]
        return clears + [
            (origin.source if origin else "", (op,), None) for op, origin in self._ops.values()
        ]

    def is_divergent(self, key: bytes) -> bool:
        """Whether a key's last change is a previous owner's, which the new owner may lack."""
        return key in self._ops and self._ops[key][1] is None

    def slots_of_divergent_writes(self) -> set[int]:
        return {op.slot for op, changeset in self._ops.values() if not changeset}

    def pop_divergent_writes(self, slots: Container[int]) -> list[Op]:
        """Remove and return the divergent writes in these slots."""
        keys = [
            key for key, (op, changeset) in self._ops.items() if not changeset and op.slot in slots
        ]
        return [op for op, _ in map(self._ops.pop, keys)]
