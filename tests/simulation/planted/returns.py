"""Bugs of a node that returns with its disk (`bugs` says how they are planted)."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any
from weakref import WeakKeyDictionary

from tests.simulation.checkers.copies import LEFT_OVER, OLDER
from tests.simulation.checkers.misses import COMPLETE
from tests.simulation.worlds.plan import MANY, numbered_keys
from tiercluster.node.peers.replication.receiver import ReplicationReceiver
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES
from tiercluster.node.store.tables.packed_index import PackedIndex
from tiercluster.node.store.tiers.entry import NEVER, UNCHECKED

from .planting import COPIES, EXPIRED, STALE, Bug, only, set_to, wrapped


def _keeps_the_rest(original: Any) -> Any:
    """Treat entries that the owner has neither sent nor confirmed as unchanged."""

    def apply(self: ReplicationReceiver, message: Any, *rest: Any) -> None:
        index = self.store.packed.index
        original(self, message, *rest)
        for slot in message.backfilled:
            rows = index.entries(slot, ALL_KEY_HASHES)
            index.confirm(
                slot, ALL_KEY_HASHES, {at: NEVER for _, at, ends in rows if ends == UNCHECKED}
            )

    return apply


def _keeps_old_expiries(stack: ExitStack) -> None:
    old = WeakKeyDictionary[PackedIndex, dict[int, float]]()
    doubt = PackedIndex.hide_until_checked
    confirm = PackedIndex.confirm

    def noting(self: PackedIndex, slot: int) -> None:
        rows = self.entries(slot, ALL_KEY_HASHES)
        old.setdefault(self, {}).update({at: ends for _, at, ends in rows if ends != UNCHECKED})
        doubt(self, slot)

    def restoring(self: PackedIndex, slot: int, key_hashes: range, expiries: Any) -> None:
        before = old.get(self, {})
        confirm(self, slot, key_hashes, {at: before.pop(at, ends) for at, ends in expiries.items()})

    set_to(PackedIndex, "hide_until_checked", noting)(stack)
    set_to(PackedIndex, "confirm", restoring)(stack)


def _also_if_unchecked(original: Any) -> Any:
    def retime(self: EntryStore, key: bytes, slot: int, expires: float) -> None:
        original(self, key, slot, expires)
        if found := self.packed.index.find(key, slot):
            self.packed.index.put(key, slot, found[0], expires)

    return retime


def _spares_all(original: Any) -> Any:
    return lambda *told, **named: original(*told, **{**named, "keeps_unchecked": True})


def _returning(plant: Any, seed: int, found: str, *mute: str) -> Bug:
    return Bug(plant, seed, only(found), mute=mute, has_returns=True)


_SERVED = set_to(PackedIndex, "hide_until_checked", lambda self, slot: None)

RETURN_BUGS: dict[str, Bug] = {
    "unchecked entries are visible": _returning(_SERVED, 0, OLDER),
    "unchecked entries are visible, by what is read": _returning(_SERVED, 2, STALE, *COPIES),
    "a check misses a delete": _returning(
        wrapped(ReplicationReceiver, "_apply", _keeps_the_rest), 0, OLDER
    ),
    "a check misses a touch": _returning(_keeps_old_expiries, 16, EXPIRED, COMPLETE)._replace(
        changes={"keys": numbered_keys(MANY), "call_every_s": 0.02}
    ),
    "a touch makes an unchecked entry visible": _returning(
        wrapped(EntryStore, "set_expiry", _also_if_unchecked), 3, OLDER
    ),
    "unchecked entries stay for ever": _returning(
        wrapped(PackedIndex, "prune", _spares_all), 0, LEFT_OVER
    ),
}
