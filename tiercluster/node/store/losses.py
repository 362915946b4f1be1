"""Finds out whether the valuable copies that this node has lost were the last ones.

    a row that could not be read    --its slot is backfilled, and it has not come--> lost
    a row that was forced out       --any move is over, and its owner lacks it-----> lost
    a part                          --no member has it, and its value is current---> lost
    a slot whose rows are unknown   --no holder has it, nor may an absent member---> may be lost

While a member or a disk is away that may have a row or part, its value is only *unreachable*.
A member that may have a slot is marked in the map (`LastCopies`), because this process may not live
to see it return. The marked member then says itself whether it has kept its rows.
`control/loss_reports.py` turns the losses into events. See docs/design/failover.md#losses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import TypeVar

from tiercluster.cluster.protocol.messages import PartState
from tiercluster.cluster.protocol.routing import ring_of
from tiercluster.node.common.jobs import Counters, Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.tasks import Steps, Task
from tiercluster.node.store.background import Throttle, work_of
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.parts.files import PartFiles
from tiercluster.node.store.parts.service import PartService
from tiercluster.operations.parts import Part, manifest_in
from tiercluster.tiermap import (
    AdminState,
    LastCopies,
    Loss,
    Member,
    Tier,
    TierMap,
    Whereabouts,
    has_working_disk,
)

T = TypeVar("T")

PAUSE_S = 2.0  # between two passes
PAUSE_FACTOR = 10  # times the length of a pass, if that is longer
PAGE = 128  # parts or keys that are asked about at once
TURN_ROWS = 2048  # looked at in one turn, and the rest of their slot

_LACKS = PartState.ABSENT, PartState.NO_DISK, PartState.ENDED


@dataclass(kw_only=True, eq=False, repr=False)
class Losses(Job):
    """Repeatedly checks whether the copies that this node has lost exist on any other member."""

    view: MapView
    store: EntryStore
    files: PartFiles
    parts: PartService
    throttle: Throttle

    def __post_init__(self) -> None:
        self._missing = self.store.missing
        self._completeness = self.store.completeness
        self._task = Task()
        self._due = 0.0
        self._unreachable = 0  # values, as of the last pass
        self._lost_ids: set[bytes] = set()  # of the large values that this pass has counted
        self._absent: dict[str, LastCopies] = {}  # the newest report about each member

    def counters(self) -> Counters:
        lost = self._missing.lost
        return (
            ("costly_values_lost", lost.total() - lost[Loss.UNACCOUNTED]),
            ("values_unreachable", self._unreachable),
        )

    @property
    def is_busy(self) -> bool:
        return not self._task.is_idle

    def tick(self, now: float) -> None:
        missing = self._missing
        if self._completeness.unaccounted:
            self._count_slots()
        if missing.slots and self._is_drained:  # a drain reports what it leaves behind
            missing.forget_slots(missing.slots)
        if not self._task.is_idle:
            self._task.tick(now)
        elif not (missing.slots or missing.evicted or missing.parts):
            self._unreachable = 0
            missing.forget_excused()
            self._due = now + PAUSE_S
        elif now >= self._due:
            self._task.start(self._pass(now), now)

    @property
    def _is_running(self) -> bool:
        view = self.view
        return bool(view.incarnation) and not (view.map.is_stopped or self.store.is_sealed)

    @property
    def _is_drained(self) -> bool:
        me = self.view.me
        return me is not None and me.tier(Tier.COLD).admin is not AdminState.IN

    @property
    def _is_anybody_away(self) -> bool:
        return any(map(_is_away, self.view.map.present))

    @property
    def _may_have_rows(self) -> bool:
        tier_map = self.view.map
        disks = (member.tier(Tier.COLD) for member in tier_map.present)
        return tier_map.has_ledgers and any(disk.admin is not AdminState.OUT for disk in disks)

    def _pass(self, began: float) -> Steps[None]:
        missing = self._missing
        self._lost_ids.clear()
        rows = yield from self._judge_rows()
        keys = yield from self._in_pages([*missing.evicted], self._judge_evicted)
        ids = yield from self._in_pages([*missing.parts], self._judge_parts)
        self._unreachable = rows + keys + ids if self._is_anybody_away else 0
        self._due = self._task.now + max(PAUSE_S, PAUSE_FACTOR * (self._task.now - began))

    def _rest(self, work_s: float) -> Steps[None]:
        self.throttle.spend(work_s, self._task.now)
        yield [self._task.next_tick]
        yield from self._task.until(lambda: self.throttle.allows(self._task.now))

    def _in_pages(
        self, items: list[T], judge: Callable[[list[T]], Steps[set[bytes]]]
    ) -> Steps[int]:
        """Check possibly lost items in batches, and count those that are only unreachable for now.

        The function ``judge`` checks one batch, and returns the keys or ids of such items.
        """
        unreachable = set[bytes]()
        for first in range(0, len(items), PAGE):
            if not self._is_running:
                break
            page = items[first : first + PAGE]
            unreachable |= yield from judge(page)
            yield from self._rest(work_of(entries=len(page)))
        return len(unreachable)

    # --- slots ------------------------------------------------------------------------------------

    def _count_slots(self) -> None:
        """Count the slots without a source, unless this disk or an absent one may restore them."""
        slots = self._completeness.unaccounted.difference(self.store.ledger_index.restoring)
        self._completeness.account_for(slots)
        if not (slots and self._may_have_rows):
            return
        here = slots.intersection(self.store.ledger_index.suspended) - set(self.store.kept)
        if here:  # they have moved away while this disk was out
            self._absent[self.view.node] = self._report(self.view.node, Whereabouts.AWAY)
        absent = list(_absent_holders(self.view.map, slots - here))
        for node in sorted(set[str]().union(*absent)):
            self._absent[node] = self._report(node, Whereabouts.AWAY)
        if lost := absent.count(set()):
            self._missing.lost[Loss.UNACCOUNTED] += lost

    def last_copies(self) -> Iterator[LastCopies]:
        """Yield the reports about absent members, and about this one once it has returned."""
        yield from self._absent.values()
        me = self.view.me
        if not (me and me.keeps_last_copies and me.has_tier and self._is_running):
            return
        if self._may_have_rows and not self.store.ledger_index.has_kept_rows:
            yield self._report(me.id, Whereabouts.GONE)
        elif not (_is_away(me) or me.visits or self.store.ledger_index.suspended):
            yield self._report(me.id, Whereabouts.BACK)

    def _report(self, node: str, whereabouts: Whereabouts) -> LastCopies:
        view = self.view
        return LastCopies(
            id="", by=view.node, node=node, whereabouts=whereabouts, known=view.version
        )

    # --- rows -------------------------------------------------------------------------------------

    def _judge_rows(self) -> Steps[int]:
        """Count the persistent entries still missing after a resync as lost, if no member is away.

        Returns:
            The number of rows that are only unreachable, because an absent member may have them.
        """
        missing = self._missing
        unreachable = 0
        searched = 0
        for slot in list(missing.slots):
            if slot not in missing.slots or not self._is_backfilled(slot):
                continue
            causes, rows = missing.rows_in(slot, self._task.now)
            if causes and self._is_anybody_away:
                unreachable += causes.total()
            else:
                missing.lose_rows(slot, causes)
            if (searched := searched + rows) >= TURN_ROWS:
                yield from self._rest(work_of(checks=searched))
                searched = 0
        return unreachable

    def _is_backfilled(self, slot: int) -> bool:
        is_complete = slot not in self._completeness.incomplete
        has_all_rows = is_complete and not self.store.ledger_index.displaced
        return has_all_rows and self._is_running and self.files.is_readable

    def _judge_evicted(self, keys: list[bytes]) -> Steps[set[bytes]]:
        # During a move, a copy on another member proves nothing:
        # 1. This node joins, and evicts x for a later copy. The old owner still has x.
        # 2. The move ends, and the old owner gives up the slot.
        tier_map = self.view.map
        if tier_map.old_ring or any(m.is_backfilling or m.is_leaving for m in tier_map.up):
            return set()
        evicted = self._missing.evicted
        entries = yield from self.parts.collector.inspect(keys, heads=True)
        for key, entry in entries.items():
            if evicted.pop(key) > self._task.now and entry is None:
                self._missing.lose(Loss.EVICTED)
        return set(keys).difference(entries)

    # --- parts ------------------------------------------------------------------------------------

    def _judge_parts(self, parts: list[Part]) -> Steps[set[bytes]]:
        """Ask the members for parts that this node has lost, and count the values now lost.

        The result has the ids of the large values whose fate is still unknown. A member that
        wrongly reports a copy runs this check itself, once it finds that copy missing.
        """
        missing = self._missing.parts
        placement = self.files.placement
        asked = [(node, part) for part in parts for node in placement.members(part)]
        states = yield from self.parts.replicator.find(asked, placement)
        found = {part for (_, part), state in states.items() if state == PartState.STORED}
        lacking = [part for part in parts if part not in found]
        nowhere = yield from self.parts.collector.nowhere(lacking, _LACKS)
        entries = yield from self.parts.collector.inspect(part.key for part in lacking)
        for part in parts:
            if part in found or (part.key in entries and self._is_moot(part, entries[part.key])):
                del missing[part]
            elif part in nowhere and part.key in entries:
                self._lose(part.id, missing.pop(part))
        return {part.id for part in parts if part in missing}

    def _is_moot(self, part: Part, entry: tuple[int, bytes] | None) -> bool:
        """Return whether a missing part need not be reported as a loss.

        That is so if its large value was overwritten or deleted, or is already known to be gone.
        """
        if self._missing.parts[part] is Loss.EVICTED:  # that itself ends the value
            return False
        manifest = manifest_in(entry[1], entry[0]) if entry else None
        return manifest is None or manifest.id != part.id or self.store.parts.has_ended(part.id)

    def _lose(self, id: bytes, cause: Loss) -> None:
        if id not in self._lost_ids:
            self._lost_ids.add(id)
            self._missing.lose(cause)
            self.parts.collector.end(id, "large_values_lost")


def _absent_holders(tier_map: TierMap, slots: Iterable[int]) -> Iterator[set[str]]:
    """Yield for each slot the absent members that would hold it if they were back."""
    ring = ring_of(tier_map)
    absent = {m.id for m in tier_map.present if m.may_keep_last_copies}
    staying = {m.id for m in tier_map.serving if has_working_disk(m)} - absent
    tables = {node: ring.best(frozenset({node, *staying}), tier_map.copies) for node in absent}
    for slot in slots:
        yield {node for node in absent if node in tables[node][slot]}


def _is_away(member: Member) -> bool:
    """Whether the member may have values that cannot be read now."""
    if member.tier(Tier.COLD).admin is AdminState.OUT:
        return False
    return bool(member.out_of_sync) or not (member.serves and has_working_disk(member))
