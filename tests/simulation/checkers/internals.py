"""What the checkers see of how a node keeps its entries. Nothing here changes the node."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import lru_cache
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from tiercluster.cluster.protocol.messages import Get
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.blocks import MAX_ENTRIES, Packer, Record, record_at
from tiercluster.node.common.effects import Origin
from tiercluster.node.common.failures import Failure
from tiercluster.node.common.tier_index import COLD, GONE, HOT, WARM
from tiercluster.node.control.replica_health import QUIET_PERIOD_S
from tiercluster.node.failover.tier_health import NOT_LIVE
from tiercluster.node.store.entries import change_log
from tiercluster.node.store.entries.entry_store import EntryStore, Found
from tiercluster.node.store.ledger.ledger_table import address_of_row, row_id_at
from tiercluster.node.store.tables.key_hashes import ALL_KEY_HASHES
from tiercluster.node.store.tiers.entry import UNCHECKED
from tiercluster.operations.parts import Part
from tiercluster.tiermap import TIERS, Tier

if TYPE_CHECKING:
    from tests.simulation.models.node_model import SimNode

# Entries that memory has let go.
SPILLS = ("not_admitted", "dropped", "dropped_disk_too_slow", "dropped_too_large")
_PACKER = Packer()

Judge = Callable[[int], None]  # receives the place (`node/store/tiers/entry.py`) that was read from


def counters(node: SimNode) -> dict[str, int]:
    """Return the node's counters of lost entries and of replicas."""
    engine = _engine(node)
    return dict(engine.receiver.counters(), **engine.store.removed_counts)


def parts(node: SimNode) -> Collection[Part]:
    """Return the parts that the node believes it has or is receiving."""
    held: Collection[Part] = _engine(node).store.parts.held_parts
    return held


def has_memory_fault(node: SimNode, tier: Tier) -> bool:
    """Return whether a fault is injected into the hot or the warm tier."""
    core: Any = node.core
    return bool(getattr(core.engine.store, tier).faults.is_on)


def has_parts_without_room(node: SimNode) -> bool:
    return node.core is not None and node.core.engine.parts.replicator.without_room > 0


def is_copying_parts(node: SimNode) -> bool:
    """Return whether its status says that some of its parts may lack a copy."""
    return bool(node.core and parts(node) and dict(_engine(node).parts.counters())["parts_to_copy"])


def cold_capacity(node: SimNode) -> int:
    """Return the cold tier's current limit, which sinks for a while after the disk was full."""
    return int(_engine(node).store.budget.capacity)


def uses_all_tiers(node: SimNode) -> bool:
    """Return whether it writes to each of its tiers. It may stop before any map says so."""
    return len(_engine(node).tier_health.writable) == len(TIERS)


def uses_disk(node: SimNode) -> bool:
    return COLD in _engine(node).tier_health.writable


def has_decided_on_disk(node: SimNode) -> bool:
    """Return whether it has adopted or wiped what the last process left."""
    return not _engine(node).startup.is_undecided


def has_slots(node: SimNode) -> bool:
    return node.core is not None and bool(_engine(node).replica_state.incarnation)


def max_changed_keys() -> int:
    """Return how many changed keys of one slot a node remembers for the disks that are away."""
    return change_log.MAX_CHANGES


def not_persisted(node: SimNode) -> int:
    return int(_engine(node).store.ledger_index.counts["not_persisted"])


def clearing(node: SimNode) -> tuple[bytes, ...]:
    """Return the selectors of the deletes that the node's ledger has yet to record."""
    return tuple(_engine(node).store.ledger_index.cleared_selectors)


def ledger_work(node: SimNode) -> list[str]:
    """Return what keeps the node's ledger from being valid and equal to its index in memory."""
    engine = _engine(node)
    ledger = node.disk.ledger
    store = engine.store
    table = engine.store.ledger_index
    if not table.is_used:
        return []
    names = (
        "pending_rows unpersisted_keys dirty_keys cleared_selectors pending_expiries slots_to_hide"
        " deferred_changes unloaded_slots discarded_rows pending_bytes"
    )
    work = {name: getattr(table, name) for name in names.split()}
    rows = (
        row
        for slot in table.index.leaves
        for row in table.rows(slot, ALL_KEY_HASHES, include_hot_copies=True)
    )
    on_disk = {put.id for put in ledger.rows()} if ledger else set()
    work["other rows"] = on_disk ^ {row_id_at(address) for _, address, _ in rows}
    stored = {part.name for part, held in store.parts.held_parts.items() if held.is_stored}
    work["other files"] = stored.symmetric_difference(ledger.synced_files() if ledger else ())
    work["void"] = dict(engine.ledger_writer.counters())["persistence_at_risk"]
    return [f"{name}: {what}" for name, what in work.items() if what]


def has_let_go(node: SimNode) -> bool:
    """Return whether it stops, and takes no more changes."""
    return bool(_engine(node).store.is_frozen_for_shutdown)


def is_checking(node: SimNode) -> bool:
    """Return whether it waits for owners to say which of its entries are current."""
    return node.core is not None and bool(_engine(node).store.unchecked)


def owned_count(node: SimNode) -> int:
    """Return how many slots the node owns."""
    return len(_engine(node).sender.owned.replicas) if node.core else 0


def unchecked(node: SimNode) -> int:
    """Return how many unchecked entries take room in the node's indexes."""
    store = _engine(node).store
    slots = *store.packed.index.leaves.values(), *store.ledger_index.index.leaves.values()
    return sum(part.expiries.count(UNCHECKED) for parts in slots for part in parts)


def replica_changes_s(node: SimNode) -> float:
    """Return how long the node's `ReplicaDamper` needs a stable map; 0 if all are in sync."""
    if node.control is None:
        return 0.0
    health = node.control.coordinator._replicas
    return QUIET_PERIOD_S * health._timeout_multiplier if health._out_of_sync else 0.0


def last_version(node: SimNode) -> int:
    """Return the newest version that the node has given to a write."""
    return int(_engine(node).store.version)


def visible(node: SimNode, key: bytes) -> Found | None:
    """Return the entry that the node would serve from its own tiers if it owned the key."""
    store: EntryStore = _engine(node).store
    slot = slot_of(key)
    now = node.clock()
    if store.is_frozen_for_shutdown:  # this process will never own it
        return None
    entry = store.hot_index.get(key, slot)
    if entry is not None and store.is_visible(entry.key, slot, now):
        return Found(entry.version, entry.flags, entry.expires, entry.value, HOT)
    row = store.packed.index.find(key, slot) if entry is None else None
    if row and (found := _visible_at(node, key, *row)):
        return found
    row = store.ledger_index.find(key, slot) if store.ledger_index.is_used else None
    return _visible_at(node, key, address_of_row(row[0]), row[1]) if row else None


def is_loading(node: SimNode) -> bool:
    """Return whether some of its ledger's index has yet to be read back."""
    return node.core is not None and bool(_engine(node).store.ledger_index.unloaded_slots)


def _visible_at(node: SimNode, key: bytes, address: int, expires: float) -> Found | None:
    store: EntryStore = _engine(node).store
    slot = slot_of(key)
    now = node.clock()
    place, serial, _ = store.locate(address)
    if expires <= now or place == GONE or store.tier_health.live[place] == NOT_LIVE:
        return None
    record = _record(node, store, address, place, serial)
    if (
        record is None
        or record.key != key
        or store.is_hidden_by_tombstone(key, slot, record.version)
    ):
        return None
    return Found(record.version, record.flags, expires, record.value, place, address)


def keys_in(block: bytes) -> list[bytes]:
    """Return the keys of all entries in a block of the disk, alive or not."""
    plain = _PACKER.unpack(block)
    assert not isinstance(plain, Failure)
    records = takewhile(bool, (record_at(plain, at) for at in range(MAX_ENTRIES)))
    return [record.key for record in records if record]


def _record(
    node: SimNode, store: EntryStore, address: int, place: int, serial: int
) -> Record | None:
    if address < 0 and not serial:
        return store.ledger_index.pending_record(address)
    if not serial:
        found = (store.warm.blocks if place == WARM else store.packed.queued_for_disk).read(address)
        return None if isinstance(found, Failure) else found
    block = node.disk.block(serial)
    return _record_in(block, address % MAX_ENTRIES) if block else None


@lru_cache(maxsize=2048)
def _record_in(block: bytes, ordinal: int) -> Record | None:
    plain = _PACKER.unpack(block)
    return None if isinstance(plain, Failure) else record_at(plain, ordinal)


def _engine(node: SimNode) -> Any:
    core: Any = node.core
    return core.engine


# --- reads --------------------------------------------------------------------------------------


def watch_reads(core: Any, judge: Judge) -> None:
    """Call ``judge`` at the moment of every read whose value may be used.

    Checking the answer would be too late: a batch waits for its slowest key, and may answer with
    what it read before the map changed.
    """
    shard = core.engine
    _watch_finding(shard.store, judge)
    _watch_bulk(shard.verbs, judge)


def watch_ledger(
    core: Any, waits: Callable[[Sequence[bytes]], None], overflows: Callable[[], None]
) -> None:
    """Report the answers that wait for the ledger.

    ``waits`` gets the keys of each such answer, unless one of the keys changed before the index was
    read back. ``overflows`` is called when too many keys have changed by then.
    """
    writer = core.engine.ledger_writer
    store = core.engine.store
    unseen = set[bytes]()
    change_unseen = store.ledger_index._note_unindexed_change

    def watched_holds(origin: Origin, *rest: Any) -> bool:
        # The method is looked up at each call, so that a bug can be planted in a running node.
        is_held: bool = type(writer).delay_until_committed(writer, origin, *rest)
        if (
            is_held
            and origin.keys
            and not unseen & store.ledger_index.dirty_keys.keys() & {*origin.keys}
        ):
            waits(origin.keys)
        return is_held

    def watched_change(key: bytes, *rest: Any) -> None:
        change_unseen(key, *rest)
        unseen.add(key)
        if store.ledger_index.has_too_many_deferred_changes:
            overflows()

    writer.delay_until_committed = watched_holds
    store.ledger_index._note_unindexed_change = watched_change


def watch_declines(core: Any, declined: Callable[[list[bytes]], None]) -> None:
    """Call ``declined`` with the key of each copy that a full disk does not take."""
    intake = core.engine.receiver.intake
    take = intake.store_or_decline

    def watched_take(record: Record, *rest: Any) -> None:
        before = intake.declined
        take(record, *rest)
        if intake.declined > before:
            declined([record.key])

    intake.store_or_decline = watched_take


def _watch_finding(store: Any, judge: Judge) -> None:
    original = store.find

    def find(*args: Any) -> Any:
        found = original(*args)
        if isinstance(found, Found):
            judge(found.tier_index)
        return found

    store.find = find


def _watch_bulk(verbs: Any, judge: Judge) -> None:
    """Watch GETs without metadata, which read the hot tier directly, through their hit count."""
    original = verbs.get

    def get(asked: Get, slots: Sequence[int], origin: Origin, now: float) -> Any:
        before = verbs.hits[HOT]
        answered = original(asked, slots, origin, now)
        if verbs.hits[HOT] > before:
            judge(HOT)
        return answered

    verbs.get = get


def lost_values(node: SimNode) -> int:
    """Return how many costly values the node has found lost."""
    return _engine(node).store.missing.lost.total()
