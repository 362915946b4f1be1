"""Bugs of persistent entries (docs/design/persistence.md#the-ledger)."""

from __future__ import annotations

from math import inf
from typing import Any

from tests.simulation.checkers.durability import AWAITED, STALLED
from tests.simulation.checkers.ledger_checkers import CURRENT, SETTLED, UNDELAYED
from tests.simulation.checkers.misses import COMPLETE, LOST
from tests.simulation.worlds.crashes import REPORTED, SPARED
from tests.simulation.worlds.large_users import KEPT
from tests.simulation.worlds.plan import numbered_keys
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.control.joining import Joining
from tiercluster.node.control.resumption import Resumption
from tiercluster.node.maintenance.restart import Startup, Validity
from tiercluster.node.peers.replication.barriers import Barriers
from tiercluster.node.peers.replication.replica_state import ReplicaState
from tiercluster.node.store.entries.entry_store import TIER_OUT_OF_SERVICE, EntryStore
from tiercluster.node.store.entries.walk import Walk
from tiercluster.node.store.ledger import writer
from tiercluster.node.store.ledger.ledger_table import LedgerTable
from tiercluster.node.store.ledger.writer import LedgerWriter
from tiercluster.node.store.parts.part_table import PartTable
from tiercluster.tiermap import machine

from .planting import COPIES, EXPIRED, STALE, Bug, Plant, only, set_to, wrapped

CALM = {"faults": (), "voters": 0, "late": 0, "places": (), "replicas": 2}
BUSY = {"has_users": False, "keys": numbered_keys(12), "call_every_s": 0.01}


def _only_writes(original: Any) -> Any:
    return lambda self, origin, *rest: bool(origin.client) and original(self, origin, *rest)


def _in_memory_only(original: Any) -> Any:
    """Apply a change to the index, but hide it from the disk and from the answers."""

    def change(self: Any, *asked: Any) -> Any:
        before = (
            dict(self.pending_expiries),
            dict(self.dirty_keys),
            dict(self.cleared_selectors),
            self.last_hiding_commit,
        )
        result = original(self, *asked)
        self.pending_expiries, self.dirty_keys, self.cleared_selectors, self.last_hiding_commit = (
            before
        )
        return result

    return change


def _header_first(original: Any) -> Any:
    def commit(self: Any, now: float) -> None:
        table = self._table
        later = {}
        if self._map_version != self.view.version and not self._held_answers:
            later, table.pending_expiries = table.pending_expiries, {}
        original(self, now)
        table.pending_expiries |= {
            id: (table.next_commit, expires) for id, (_, expires) in later.items()
        }

    return commit


def _void_at_once(original: Any) -> Any:
    return property(lambda self: self._is_failing or original.fget(self))


def _any_change(self: Any, origin: Any) -> Any:
    return max((0, *self._table.dirty_keys.values(), *self._table.cleared_selectors.values()))


def _only_after_a_stop(original: Any) -> Any:
    def assess(self: Startup, me: Any, disk: Any) -> Any:
        validity = original(self, me, disk)
        is_given_up = self.has_crashed and validity is Validity.OUTDATED
        return Validity.UNCHECKABLE if is_given_up else validity

    return assess


def _only_owned(original: Any) -> Any:
    return lambda self, holding, slots: original(self, holding, holding.owned.intersection(slots))


def _any_ping(self: Any, tier_map: Any, incarnation: str) -> bool:
    return any(map(self._last_ping, tier_map.serving))


def _gives_up_hidden(original: Any) -> Any:
    def own_keys(self: Any, listing: Any, *more: Any) -> Any:
        if listing.may_skip_failed_tiers and not listing.prefix:
            for slot, address in listing.lower_tiers:
                if listing.fetched[address] is TIER_OUT_OF_SERVICE:
                    self._store.discard(slot, address)
        return original(self, listing, *more)

    return own_keys


def _bug(plant: Plant, seed: int, invariant: str, nodes: int, *crashes: str, **more: Any) -> Bug:
    changes = {**CALM, "nodes": nodes, "crashes": crashes or ("nothing",), **more}
    return Bug(plant, seed, only(invariant), has_crashes=True, changes=changes)


_NO_WAIT = set_to(LedgerWriter, "delay_until_committed", lambda self, origin, answer, now: False)

LEDGER_BUGS = {
    "answers that do not wait for the ledger": _bug(_NO_WAIT, 0, CURRENT, 1),
    "a crash undoes what has not waited for the ledger": _bug(
        _NO_WAIT, 0, STALE, 1, "nothing", "nothing", **BUSY
    )._replace(mute=(CURRENT, *COPIES)),
    "answers that do not wait for a replica's ledger": _bug(
        set_to(Barriers, "await_commit", lambda self, stream, message, lag: None), 0, CURRENT, 3
    ),
    "a crashed replica gives up its rows": _bug(
        wrapped(Startup, "_find_baselines", _only_owned), 0, COMPLETE, 3, "wiped", user_every_s=1.0
    ),
    "reads that do not wait for the ledger": _bug(
        wrapped(LedgerWriter, "delay_until_committed", _only_writes), 0, CURRENT, 1, **BUSY
    ),
    "a touch does not reach the ledger": _bug(
        wrapped(LedgerTable, "set_expiry", _in_memory_only), 4, EXPIRED, 1, "nothing", "nothing"
    ),
    "a prefix delete does not wait for the ledger": _bug(
        wrapped(LedgerTable, "clear", _in_memory_only), 1, CURRENT, 1, user_every_s=0.02
    ),
    "a delete by pattern leaves a failed ledger valid": _bug(
        wrapped(LedgerTable, "clear", _in_memory_only), 2, STALE, 1, "blind_delete"
    )._replace(mute=(CURRENT, *COPIES)),
    "a header is written before the deletes that it vouches for": _bug(
        wrapped(LedgerWriter, "_commit", _header_first), 1, CURRENT, 3, "restart", **BUSY
    ),
    "a ledger is trusted for a slot that has been away": _bug(
        set_to(machine.dispatch, "_moves_of_slots", lambda before, after: (False, False)),
        0,
        CURRENT,
        3,
        "slots_return",
        replicas=1,  # a change would wait for the ledger of a node that stays a replica
    ),
    "an outage does not void the ledger": _bug(
        wrapped(LedgerWriter, "_is_invalid", _void_at_once), 0, CURRENT, 1, "cold_dies"
    ),
    "new entries wait for another commit": _bug(
        set_to(writer, "COMMIT_INTERVAL_S", inf), 0, LOST, 1, call_every_s=2.0, user_every_s=2.0
    )._replace(mute=(COMPLETE,)),
    "the ledger records no parts": _bug(
        set_to(PartTable, "records_for_commit", lambda self, commit: {}),
        7,
        KEPT,
        1,
        has_large_values=True,
    ),
    "a crashed node does not offer its ledger": _bug(
        set_to(Joining, "_crashed_incarnation", ""), 0, AWAITED, 3
    ),
    "one ping proves that the cluster went on": _bug(
        set_to(Resumption, "_do_pings_show_running_cluster", _any_ping), 0, STALLED, 3, "majority"
    ),
    "a backfill gives up a disk that is away": _bug(
        wrapped(Walk, "_own_keys", _gives_up_hidden), 0, LOST, 3, "disks_away", user_every_s=1.0
    )._replace(mute=(COMPLETE,)),
    "a node that was voted out wipes its disk": _bug(
        set_to(EntryStore, "keep_disk", lambda self: self.abandon(COLD)),
        0,
        SPARED,
        3,
        "left_behind",
    ),
    "a node that crashed alone wipes its disk": _bug(
        wrapped(Startup, "_assess_validity", _only_after_a_stop), 0, SPARED, 3, "alone"
    ),
    "lost slots are not counted": _bug(
        set_to(ReplicaState, "count_lost", lambda self, slots: None), 1, REPORTED, 3, "wiped"
    ),
    "all keys wait for the ledger": _bug(
        set_to(LedgerWriter, "_needed_commit", _any_change), 0, UNDELAYED, 1, **BUSY
    ),
    "unpersisted entries never reach the ledger": _bug(
        set_to(LedgerWriter, "_fetch_unpersisted", lambda self, now: None),
        1,
        SETTLED,
        1,
        "full_disk",
        has_surges=True,
        largest_bytes=5000,
    )._replace(mute=(COMPLETE, LOST)),
}
