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
    """The changes of one message. ``source``: the incarnation of the owner that sent it.
    ``position``: they are on all replicas once that owner reports this position as replicated.
    ``due``: the commit of its ledger that has them; 0 if it has no older values."""

    source: str
    position: int
    keys: list[bytes | int] = field(default_factory=list)
    clear: Clear | None = None
    due: int = 0


Change = tuple[str, tuple[Op, ...], Clear | None]  # from an incarnation; "": it is divergent


class UncommittedSuffix:
    """The last uncommitted change of each key, and the uncommitted prefix deletes. The owners limit
    its size (`sender.MAX_UNREPLICATED_BYTES`)."""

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
        """Remember a message's changes, until `mark_replicated` reaches ``position``. A prefix
        delete turns the remembered changes that it covers into deletes."""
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
            for key, (op, its) in self._ops.items():
                is_under = op.kind != _ANSWER and op.key.startswith(prefix)
                if is_under and op.slot in slots and op.version <= version:
                    self._ops[key] = op._replace(kind=_DROP, flags=0, value=b""), its

    def _after(self, op: Op) -> Op:
        """Merge a change with the key's remembered one. A touch must not displace the value that it
        applies to, and an answer is kept without its body.

        Every value is remembered as a put: even a copy may stand for an unconfirmed write."""
        if op.kind == _TOUCH and op.key in self._ops:
            return self._ops[op.key][0]._replace(expires=op.expires)
        if op.kind in (_COPY, _RESENT):
            return op._replace(kind=_PUT)
        return op._replace(value=b"") if op.kind == _ANSWER else op

    def mark_replicated(self, source: str, position: int, durable: float = inf) -> None:
        """Forget what this owner had sent up to ``position``: all holders have it. But keep
        what its ledger lacks after the commit ``durable``."""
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
        """Remove and return the prefix deletes and the changes in these slots, for a new owner to
        resend, or to be discarded after a gap. The prefix deletes must be applied first."""
        clears: list[Clear] = []
        for changeset in chain.from_iterable(self._changesets.values()):
            if changeset.clear:
                prefix, its, version = changeset.clear
                changeset.clear = prefix, tuple(slot for slot in its if slot not in slots), version
                if taken := tuple(slot for slot in its if slot in slots):
                    clears.append((prefix, taken, version))
        keys = [key for key, (op, _) in self._ops.items() if op.slot in slots]
        return clears, [self._ops.pop(key)[0] for key in keys]

    def mark_divergent(self, source_of: Callable[[int], str]) -> set[int]:
        """After a change of owner, mark the previous owner's changes as divergent, and return their
        slots, which need a backfill to match the new owner. ``source_of`` gives the incarnation of
        a slot's owner."""
        doubtful: set[int] = set()
        for key, (op, changeset) in self._ops.items():
            if changeset and changeset.source != source_of(op.slot):
                self._ops[key] = op, None
                doubtful.add(op.slot)
        for source, changesets in list(self._changesets.items()):
            for changeset in changesets:
                if changeset.clear:
                    prefix, its, version = changeset.clear
                    moved = {slot for slot in its if source_of(slot) != source}
                    kept = tuple(slot for slot in its if slot not in moved)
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
        """The contents, in a form from which `add` rebuilds them after a restart."""
        changesets = chain.from_iterable(self._changesets.values())
        clears: list[Change] = [(one.source, (), one.clear) for one in changesets if one.clear]
        return clears + [(of.source if of else "", (op,), None) for op, of in self._ops.values()]

    def is_divergent(self, key: bytes | int) -> bool:
        """Whether the key's last change is a divergent write, which the new owner may lack. Given a
        slot number instead of a key: whether the slot's last transaction is divergent."""
        return key in self._ops and self._ops[key][1] is None

    def slots_in_doubt(self, slots: Iterable[int]) -> set[int]:
        """The slots whose divergent writes must not be adopted one by one: those of ``slots`` in
        which several may belong to one transaction, and all torn slots."""
        marked = set(filter(self.is_divergent, slots))
        divergent_writes = (
            (op for op, changeset in self._ops.values() if not changeset) if marked else ()
        )
        counts = Counter(op.slot for op in divergent_writes if op.kind != _ANSWER)
        return {slot for slot in marked if counts[slot] > 1} | self._torn.keys()

    def tear(self, source: str, ops: Iterable[Op]) -> None:
        """Record which slots may now mix a divergent transaction with the new owner's values, so
        that the mixture is never served.

        Each slot in doubt (`slots_in_doubt`) that the owner ``source`` changes with ``ops`` becomes
        torn. A put that only repeats a remembered one does not count."""
        slots = {op.slot for op in ops if not self._has(op)}
        self._torn |= dict.fromkeys(slots & self.slots_in_doubt(slots), source)

    def slots_left_torn(self, source_of: Callable[[int], str]) -> set[int]:
        """The torn slots whose owner has gone before its backfill could repair them. The caller
        must remove their divergent writes."""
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
        """Remove and return the divergent writes in these slots, which are then no longer torn."""
        self._torn = {slot: source for slot, source in self._torn.items() if slot not in slots}
        keys = [
            key for key, (op, changeset) in self._ops.items() if not changeset and op.slot in slots
        ]
        return [op for op, _ in map(self._ops.pop, keys) if op.kind != _ANSWER]
