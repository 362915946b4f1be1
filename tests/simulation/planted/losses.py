"""Bugs that lose values or mix them up, in worlds with users. Each was in the product once."""

from __future__ import annotations

from typing import Any

from tests.simulation.checkers.misses import ABSENT, COMPLETE, LOST
from tests.simulation.checkers.slots import LEGAL_STATE
from tiercluster.cluster.protocol import routing
from tiercluster.cluster.protocol.messages import OK, Flags
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.peers.replication import replica_reads
from tiercluster.node.store.entries.completeness import Completeness
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.sweep import Purge
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.entries.verbs import Verbs
from tiercluster.node.store.entries.walk import Walk
from tiercluster.tiermap import drains

from .planting import COPIES, EXPIRED, Bug, all_of, only, set_to, wrapped


def _in_another_order(original: Any) -> Any:
    return lambda *told: original(*told)[::-1]


def _only_in_hot(original: Any) -> Any:
    def retime(self: EntryStore, key: bytes, slot: int, expires: float) -> None:
        if self.hot_index.get(key, slot) is not None:
            original(self, key, slot, expires)

    return retime


def _empties_slots(original: Any) -> Any:
    def clear(self: Purge, prefix: bytes, slots: Any, *rest: Any) -> Any:
        if self._store.tombstones.count:
            self._store.forget_packed(slots)
        return original(self, prefix, slots, *rest)

    return clear


def _stays_due(original: Any) -> Any:
    def complete(self: Completeness, *args: Any) -> None:
        due = dict(self.backfillable)
        original(self, *args)
        self.backfillable = due

    return complete


def _disk_goes_unnoticed(original: Any) -> Any:
    def abandon(self: EntryStore, place: int) -> None:
        if place == COLD:
            self.log.clear()
        original(self, place)

    return abandon


def _drops_in_silence(self: Tiering, allowed_bytes: int, reason: str) -> None:
    blocks = self._packed.warm.blocks
    while blocks.size_bytes and self._warm_excess_bytes() > 2 * self._packed.warm.capacity:
        self._packed.drop(blocks, (blocks.first,))


def _only_in_memory(original: Any) -> Any:
    def place_copy(self: Tiering, record: Any, slot: int, *rest: Any) -> None:
        if len(record.value) > self.store.hot.largest:
            self.store.forget(record.key, slot)
        else:
            original(self, record, slot, *rest)

    return place_copy


def _unknown_is_absent(original: Any) -> Any:
    def touch(self: Verbs, asked: Any, slots: Any, *rest: Any) -> Any:
        if self.store.completeness.incomplete.isdisjoint(slots):
            return original(self, asked, slots, *rest)
        return OK, Flags((False,) * len(slots)), b""

    return touch


def _lists_only_hot(original: Any) -> Any:
    def own_keys(self: Walk, listing: Any, *more: Any) -> Any:
        if listing.prefix:
            listing.lower_tiers = []
        return original(self, listing, *more)

    return own_keys


def _of_users(plant: Any, seed: int, found: str, *mute: str) -> Bug:
    return Bug(plant, seed, only(found), mute=mute, has_users=True)


LOSS_BUGS: dict[str, Bug] = {
    "without replicas, only the best in line gets a copy": Bug(
        set_to(routing, "_next_owners", lambda ring, among, unsettled: ring.best(among, 1)),
        0,
        only(LOST),
        has_moves=True,
    ),
    "a replica's answer is taken for another key": _of_users(
        wrapped(replica_reads, "_decode_outcomes", _in_another_order),
        0,
        "another key's value",
        COMPLETE,
        LOST,
        *COPIES,
    )._replace(changes={"work": ("sicken",)}),
    "a touch below hot is forgotten": _of_users(
        wrapped(EntryStore, "set_expiry", _only_in_hot), 0, EXPIRED
    ),
    "one prefix too many empties warm and cold": _of_users(
        wrapped(Purge, "clear", _empties_slots), 2, LOST, COMPLETE
    ),
    "a drained disk is not backfilled": _of_users(
        wrapped(EntryStore, "abandon", _disk_goes_unnoticed), 0, COMPLETE, LOST
    )._replace(changes={"work": ("drain_tier",)}),
    "a drained node hands over before other disks replace its own": _of_users(
        set_to(drains, "refusal_of_exclusion", lambda tier_map, node: "planted"), 1, LOST, COMPLETE
    )._replace(changes={"work": ("crash_in_a_drain",), "replicas": 2, "is_roomy": False}),
    "a backfill outruns the disk": _of_users(
        all_of(
            set_to(Tiering, "pressure", property(lambda self: 0)),
            set_to(Tiering, "_drop_overflow", _drops_in_silence),
        ),
        22,
        COMPLETE,
    ),
    "large values have no replica": _of_users(
        wrapped(Tiering, "place_copy", _only_in_memory), 0, COMPLETE
    ),
    "an unknown key is reported as absent": _of_users(
        wrapped(Verbs, "touch", _unknown_is_absent), 2, ABSENT, LOST
    ),
    "a scan lists only hot": _of_users(wrapped(Walk, "_own_keys", _lists_only_hot), 0, LOST),
    "a complete slot stays due for a backfill": _of_users(
        wrapped(Completeness, "complete", _stays_due), 0, LEGAL_STATE
    ),
}
