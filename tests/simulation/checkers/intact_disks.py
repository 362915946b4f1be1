"""Which of the losses that `durability` allows an intact disk must undo.

A holder that has been complete for a while has a *copy* of its slot on its disk. When a slot may
lose values, that opens a *debt* on the copies that exist then. While the debt is open, its values
may miss. Once a copy's node and the slot's holders are well again, they must be there, unless

- a write-like call, or a delete by pattern in its namespace, may have concerned the key since the
  copy was last known to be current; or
- the copy was given up for a `Reason`.

A clean stop is no fault. So the copy of a stopped node must outlast one fault, even of the process
that served its slot: the other holder has the record of changes too.

Only maps, faults and the requests that nodes take are used here, never a node's record of changes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING

from tests.simulation.models.loop import Loop
from tiercluster.cluster.protocol.routing import holders, slot_of
from tiercluster.tiermap import AdminState, Member, NodeState, Tier, TierMap, has_working_disk

from . import internals
from .promises import INF

if TYPE_CHECKING:
    from tests.simulation.models.node_model import SimNode


class Reason(Enum):
    """Why a copy need not bring anything back. This is the whole list."""

    DISK_LOST = "the disk is wiped, corrupt, drained or removed"
    DISPLACED = "the slot has moved on while the node was in service"
    LEDGER_BEHIND = "the node has crashed before its ledger could name the slot"
    RECORD_LOST = "a process that served the slot meanwhile has ended or was voted out"
    NOBODY_SERVES = "the last serving member was drained by force, so nobody keeps a record"
    RECORD_FULL = "more keys have changed than a record holds"
    VOTERS_RECOVERED = "the voters were recovered"


@dataclass(slots=True)
class _Copy:
    """What one node's disk has of one slot."""

    until: float  # it has the persistent values that were acknowledged by then
    is_away: bool = False  # the map has gone on without it since then
    outlasts_crash: bool = False  # its ledger has a header that names the slot
    moves: int = 0  # how often the slot's holders have changed since then
    owners: set[str] = field(default_factory=set)  # that maps have named while it was away
    servers: set[str] = field(default_factory=set)  # whose processes may have changed keys past it
    stopped_process: str | None = None  # that has handed the slot over in a clean stop
    faults: set[str] = field(default_factory=set)  # the processes that have had one since that stop
    has_lost_a_server: bool = False

    @property
    def has_no_record(self) -> bool:
        """Whether nobody need know any more which keys have changed past this copy."""
        has_second_record = self.stopped_process is not None and len(self.faults) <= 1
        return self.has_lost_a_server and not has_second_record


@dataclass(slots=True)
class _Slot:
    """The copies of a slot, and what depends on them."""

    number: int
    holders: tuple[str, ...] = ()
    # The holders with working disks, and the version of the map that made each so.
    keepers: dict[str, int] = field(default_factory=dict)
    copies: dict[str, _Copy] = field(default_factory=dict)
    # When values may last have been lost: by the time until which they were safe anyway, and the
    # nodes whose copies have later ones.
    debts: dict[tuple[float, frozenset[str]], float] = field(default_factory=dict)
    losses: dict[float, float] = field(default_factory=dict)  # the same, with no copy left
    repaid_at: float = -INF

    def owe(self, safe_until: float, names: Iterable[str], lost_at: float) -> None:
        """Open a debt on those copies that have more than is safe, or else note a loss."""
        debtors = frozenset(name for name in names if self.copies[name].until > safe_until)
        if debtors:
            debt = (safe_until, debtors)
            self.debts[debt] = max(lost_at, self.debts.get(debt, -INF))
        else:
            self.losses[safe_until] = max(lost_at, self.losses.get(safe_until, -INF))

    def is_owed_by(self, name: str) -> bool:
        return any(name in debtors for _, debtors in self.debts)

    def release(self, name: str, brought_until: float) -> None:
        """Take a copy out of all debts. It has brought back what was stored until that time."""
        for safe_until, debtors in [debt for debt in self.debts if name in debt[1]]:
            lost_at = self.debts.pop((safe_until, debtors))
            self.owe(max(safe_until, brought_until), debtors - {name}, lost_at)


class IntactDisks:
    """Follows the copies of these slots. `Durability` tells it what happens."""

    def __init__(self, loop: Loop, slots: Iterable[int]) -> None:
        self._loop = loop
        self._map = TierMap()
        self._slots = {number: _Slot(number) for number in slots}
        self._changed_at = defaultdict[int, dict[bytes, float]](dict)  # by slot and key
        self._given_up_at: dict[bytes, float] = {}  # keys that had changed when a copy came back

    def must_have(self, key: bytes, began: float, ended: float, asked_at: float) -> bool:
        """Return whether a persistent value from this period had to be back at ``asked_at``."""
        slot = self._slots[slot_of(key)]
        if asked_at <= slot.repaid_at or began <= self._given_up_at.get(key, -INF):
            return False
        owed = [(safe_until, lost_at) for (safe_until, _), lost_at in slot.debts.items()]
        gaps = (*owed, *slot.losses.items())
        return not any(ended > safe_until and began <= lost_at for safe_until, lost_at in gaps)

    # --- what happens ---------------------------------------------------------------------------

    def may_lose(self, number: int, safe_until: float) -> None:
        """Record that the slot's holders may lose the values stored after ``safe_until``."""
        if slot := self._slots.get(number):
            slot.owe(safe_until, slot.copies, self._loop.now)

    def not_persisted(self, number: int) -> None:
        """Record that any of the slot's values may never have reached a disk."""
        self._slots[number].owe(-INF, (), self._loop.now)

    def changed(self, keys: Iterable[bytes]) -> None:
        """Record a request that may change these keys, or treat them as absent."""
        for key in keys:
            self._changed_at[slot_of(key)][key] = self._loop.now

    def lose_disk(self, name: str) -> None:
        self._give_up_all(Reason.DISK_LOST, lambda holder, _: holder == name)
        # Only its disk could have shown that an owner never came to serve.
        self._give_up_all(Reason.RECORD_LOST, lambda _, copy: name in copy.owners - copy.servers)

    def process_ended(self, node: SimNode) -> None:
        self._note_fault(node.process_id, is_clean_stop=bool(node.disk.marker))
        self._lose_record(node.name)
        if not node.disk.marker:
            self._give_up_all(
                Reason.LEDGER_BEHIND,
                lambda holder, copy: holder == node.name and not copy.outlasts_crash,
            )

    def committed(self, new: TierMap) -> None:
        old = self._map
        self._map = new
        if old.recovery_version != new.recovery_version:
            self._give_up_all(Reason.VOTERS_RECOVERED, lambda *_: True)
        staying = {}
        for was in old.members:
            member = new.member(was.id)
            if member and _has_failed(was, member):
                self._note_fault(was.process, is_clean_stop=False)
            if member is None or is_disk_retired(member):
                self.lose_disk(was.id)
            if member and member.state is NodeState.UP and member.incarnation == was.incarnation:
                staying[was.id] = member
            else:
                self._lose_record(was.id)
        if _is_last_drained(old, new):
            self._give_up_all(Reason.NOBODY_SERVES, lambda _, copy: copy.is_away)
        table = holders(new)
        working = {member.id for member in new.members if has_working_disk(member)}
        for slot in self._slots.values():
            before = slot.holders
            slot.holders = () if new.is_stopped else table[slot.number]
            if slot.holders != before:
                for copy in slot.copies.values():
                    copy.moves += 1
            keepers = working.intersection(slot.holders)
            slot.keepers = {name: slot.keepers.get(name, new.version) for name in keepers}
            self._note_departures(slot, staying)

    def _note_departures(self, slot: _Slot, staying: dict[str, Member]) -> None:
        for name, copy in list(slot.copies.items()):
            member = staying.get(name)
            if member and not copy.is_away:
                if name in slot.holders:
                    continue
                if slot.holders and member.serves and not member.out_of_sync:
                    self._give_up(slot, name, Reason.DISPLACED)
                    continue
                if member.stopping and member.handed_over and len(slot.holders) > 1:
                    copy.stopped_process = member.process
                    copy.faults = {other.process for other in self._map.up if _is_behind(other)}
            copy.is_away = True
            copy.owners.update(slot.holders[:1])

    def look(self, nodes: list[SimNode], committed_under: dict[str, int]) -> None:
        """Note who serves past which copy, given the map that each ledger has caught up with."""
        running = [node for node in nodes if node.is_running and self._is_member(node)]
        names = {node.name for node in running}
        diskless = {node.name for node in running if _works_without_disk(node)}
        for slot in self._slots.values():
            for name, copy in slot.copies.items():
                if name in diskless:
                    copy.servers.add(name)
                if copy.is_away or name in diskless:
                    copy.servers.update(names.intersection(slot.holders[:1]))
                elif name in names:
                    copy.outlasts_crash = committed_under[name] >= slot.keepers.get(name, INF)

    def renew(self, well: set[str], until: float) -> None:
        """Collect the debts of the nodes that have been complete since ``until``."""
        serving = self._map.serving
        settled = well | {member.id for member in serving if not has_working_disk(member)}
        for slot in self._slots.values():
            if not slot.holders or not settled.issuperset(slot.holders):
                continue
            for name in sorted(well.intersection(slot.copies)):
                if slot.is_owed_by(name) and settled >= slot.copies[name].owners:
                    self._collect(slot, name)
            self._renew_copies(slot, well, until)

    def _renew_copies(self, slot: _Slot, well: set[str], until: float) -> None:
        """Bring the copies up to date.

        A new holder has none while another holder's disk is out, because its backfill may have
        passed over what is there.
        """
        is_whole = well.issuperset(slot.holders)
        for name in dict.fromkeys((*slot.copies, *slot.holders)):
            if slot.is_owed_by(name):
                continue
            if name not in slot.holders:
                if is_whole or name in well:
                    del slot.copies[name]
            elif is_whole or (name in well and name in slot.copies):
                slot.copies[name] = _Copy(until)

    def _collect(self, slot: _Slot, name: str) -> None:
        copy = slot.copies[name]
        if copy.servers and self._count_changes(slot, copy) > internals.max_changed_keys():
            self._give_up(slot, name, Reason.RECORD_FULL)
            return
        if copy.is_away:
            self._explain(slot, name, f"is back, with what was stored until {copy.until:.4f}")
        for key, changed_at in self._changed_at[slot.number].items():
            if changed_at > copy.until:
                self._given_up_at[key] = changed_at
        slot.release(name, copy.until)
        slot.repaid_at = self._loop.now

    def _count_changes(self, slot: _Slot, copy: _Copy) -> int:
        """Return an upper bound on the changes recorded since this copy was current.

        A slot's record may name a key once more after each change of its holders.
        """
        keys = sum(at > copy.until for at in self._changed_at[slot.number].values())
        return keys * max(copy.moves, 1)

    def _is_member(self, node: SimNode) -> bool:
        member = self._map.member(node.name)
        return (
            member is not None
            and member.state is NodeState.UP
            and member.process == node.process_id
        )

    def _lose_record(self, name: str) -> None:
        for slot in self._slots.values():
            for copy in slot.copies.values():
                copy.has_lost_a_server |= name in copy.servers
        self._give_up_all(Reason.RECORD_LOST, lambda _, copy: copy.has_no_record)

    def _note_fault(self, process: str, *, is_clean_stop: bool) -> None:
        """Count a process that has ended or fallen behind against the copies of stopped nodes."""
        for slot in self._slots.values():
            for copy in slot.copies.values():
                if not (is_clean_stop and process == copy.stopped_process):
                    copy.faults.add(process)
        self._give_up_all(Reason.RECORD_LOST, lambda _, copy: copy.has_no_record)

    def _give_up_all(self, reason: Reason, applies: Callable[[str, _Copy], bool]) -> None:
        for slot in self._slots.values():
            for name, copy in list(slot.copies.items()):
                if applies(name, copy):
                    self._give_up(slot, name, reason)

    def _give_up(self, slot: _Slot, name: str, reason: Reason) -> None:
        self._explain(slot, name, f"is excused: {reason.value}")
        slot.release(name, -INF)
        del slot.copies[name]

    def _explain(self, slot: _Slot, name: str, text: str) -> None:
        self._loop.note("-", f"slot {slot.number}: the copy of {name} {text}")


def _has_failed(was: Member, member: Member) -> bool:
    is_voted_out = was.state is NodeState.UP and member.state is not NodeState.UP
    return _is_behind(member) or (is_voted_out and not member.has_stopped_cleanly)


def _is_behind(member: Member) -> bool:
    return bool(member.out_of_sync or member.catching_up)


def _is_last_drained(old: TierMap, new: TierMap) -> bool:
    """Return whether this map ends the drain of the last member that served."""
    served = {member.id for member in old.serving}
    has_heir = any(member.id in served for member in new.serving)
    drained = (m for m in new.up if all(tier.admin is not AdminState.IN for tier in m.tiers))
    return not has_heir and any(member.id in served for member in drained)


def is_disk_retired(member: Member) -> bool:
    return member.state is NodeState.LEFT or member.tier(Tier.COLD).admin is not AdminState.IN


def _works_without_disk(node: SimNode) -> bool:
    return internals.has_slots(node) and (node.disk.is_sick or not internals.uses_disk(node))
