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

The divergent writes of a transaction must not be served mixed with B's values. Once B changes their
slot, the slot is *torn*, and if B goes before the backfill has ended, C removes them all. C must
not do so sooner: B may be new to the slot, and C may have the only copy. To know which slots may
hold a transaction, the suffix keeps each slot's last answer to one, and treats it like a change.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field
from itertools import chain
from math import inf

from tiercluster.cluster.protocol.messages import OpKind

from .stream import Clear, Op

_PUT, _DROP, _TOUCH, _ANSWER, _COPY, _RESENT = map(int, OpKind)


@dataclass(slots=True, eq=False)
class _Changeset:
    """The changes of one replication message.

    Attributes:
        source: The incarnation of the owner that sent the message.
        position: All replicas have the changes once that owner reports this position as replicated.
        keys: The changed keys. The answer to a transaction is listed by its slot.
        clear: The message's prefix delete, if any.
        due: The commit of the owner's ledger that includes the changes; 0 if that ledger has no
            older values of the keys.
    """

    source: str
    position: int
    keys: list[bytes | int] = field(default_factory=list)
    clear: Clear | None = None
    due: int = 0


Change = tuple[str, tuple[Op, ...], Clear | None]  # from an incarnation; "": it is divergent


class UncommittedSuffix:
    """Keeps recent changes that may not have reached every replica, to resend after a failover.

    It keeps prefix deletes and the last change of each key. The owners limit its size
    (`sender.MAX_UNREPLICATED_BYTES`).
    """

    def __init__(self) -> None:
        # Changes by key, answers by slot. A change without a changeset is divergent.
        self._ops: dict[bytes | int, tuple[Op, _Changeset | None]] = {}
        self._changesets = defaultdict[str, deque[_Changeset]](deque)  # by source, oldest first
        self._torn: dict[int, str] = {}  # by slot: the source that has changed it

    def __bool__(self) -> bool:
        return bool(self._ops or self._changesets)

    def add(
        self, source: str, position: int, ops: Iterable[Op], clear: Clear | None, due: int = 0
    ) -> None:
        """Remember a replication message's changes until all replicas are known to have them.

        Args:
            source: The incarnation (membership id) of the owner that sent the message.
            position: All replicas have the changes once `mark_replicated` gets this position.
            ops: The changes of single keys.
            clear: A prefix delete, if any. It turns the remembered changes that it covers into
                deletes.
            due: The number of the owner's disk commit that must also complete first; 0 for none.
        """
        changeset = _Changeset(source, position, clear=clear, due=due)
        self._changesets[source].append(changeset)
        for op in ops:
            key = op.slot if op.kind == _ANSWER else op.key
            self._ops[key] = self._after(op), changeset
            changeset.keys.append(key)
        if clear:
            prefix = clear[0]
            slots = set(clear[1])
            version = clear[2]
            for key, (op, op_changeset) in self._ops.items():
                is_under = op.kind != _ANSWER and op.key.startswith(prefix)
                if is_under and op.slot in slots and op.version <= version:
                    self._ops[key] = op._replace(kind=_DROP, flags=0, value=b""), op_changeset

    def _after(self, op: Op) -> Op:
        """Return the change to remember for a key, given its remembered change and a new one.

        A change of expiry (a touch) is merged into the remembered value instead of replacing it.
        The response to a transaction is kept without its body. Copied and resent values become
        plain puts, because they too may carry a write that another replica lacks.
        """
        if op.kind == _TOUCH and op.key in self._ops:
            return self._ops[op.key][0]._replace(expires=op.expires)
        if op.kind in (_COPY, _RESENT):
            return op._replace(kind=_PUT)
        return op._replace(value=b"") if op.kind == _ANSWER else op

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
                prefix, cleared, version = changeset.clear
                changeset.clear = (
                    prefix,
                    tuple(slot for slot in cleared if slot not in slots),
                    version,
                )
                if taken := tuple(slot for slot in cleared if slot in slots):
                    clears.append((prefix, taken, version))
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
                    prefix, cleared, version = changeset.clear
                    moved = {slot for slot in cleared if source_of(slot) != source}
                    kept = tuple(slot for slot in cleared if slot not in moved)
                    changeset.clear = prefix, kept, version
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

    def is_divergent(self, key: bytes | int) -> bool:
        """Return whether a key's last change is a previous owner's, which the new owner may lack.

        Given a slot number instead of a key, answer for the slot's last transaction.
        """
        return key in self._ops and self._ops[key][1] is None

    def slots_in_doubt(self, slots: Iterable[int]) -> set[int]:
        """Return the hash slots that may contain a transaction which the new owner never received.

        Taking over a single write from such a slot could expose half of the transaction. The result
        has those ``slots`` in which several writes may belong to it, and all slots that `tear` has
        marked.
        """
        marked = set(filter(self.is_divergent, slots))
        divergent_writes = (
            (op for op, changeset in self._ops.values() if not changeset) if marked else ()
        )
        counts = Counter(op.slot for op in divergent_writes if op.kind != _ANSWER)
        return {slot for slot in marked if counts[slot] > 1} | self._torn.keys()

    def tear(self, source: str, ops: Iterable[Op]) -> None:
        """Mark the slots that may now mix a previous owner's transaction with the new one's values.

        Such a *torn* hash slot must never be served. A slot becomes torn when the new owner,
        ``source``, changes it with ``ops`` while it may contain a transaction that this owner never
        received (`slots_in_doubt`). A put that only repeats a remembered one does not count.
        """
        slots = {op.slot for op in ops if not self._has(op)}
        self._torn |= dict.fromkeys(slots & self.slots_in_doubt(slots), source)

    def slots_left_torn(self, source_of: Callable[[int], str]) -> set[int]:
        """Return the hash slots in which a departed owner has partly overwritten a transaction.

        That owner never received the transaction, and left before it had resynchronized this
        replica. The caller must delete the transaction's remaining writes, so that half of it is
        never served.
        """
        return {slot for slot, source in self._torn.items() if source != source_of(slot)}

    def _has(self, op: Op) -> bool:
        """Whether this is a put of the very version that is remembered for its key."""
        if op.key not in self._ops:
            return False
        known, _ = self._ops[op.key]
        return op.kind in (_PUT, _COPY, _RESENT) and known.kind == _PUT and op[1:4] == known[1:4]

    def slots_of_divergent_writes(self) -> set[int]:
        return {op.slot for op, changeset in self._ops.values() if not changeset}

    def pop_divergent_writes(self, slots: Container[int]) -> list[Op]:
        """Remove and return previous owners' writes in these slots that the new owner may lack.

        Also clear the marks that `tear` has set on the slots.
        """
        self._torn = {slot: source for slot, source in self._torn.items() if slot not in slots}
        keys = [
            key for key, (op, changeset) in self._ops.items() if not changeset and op.slot in slots
        ]
        return [op for op, _ in map(self._ops.pop, keys) if op.kind != _ANSWER]
