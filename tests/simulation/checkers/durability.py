"""Which persistent values must outlive the loss of all copies in memory.

`excuses` says when a slot may lose its values. That does not excuse the miss of a persistent value
that is *durable* at the slot's owner: the node has held it for DURABLE_S, with all its slots
complete and a disk that works. The value stops being durable there when

- the disk is corrupt, drained or wiped. One that is out for any other reason keeps the values,
  however long, except those that a write or a clear needs meanwhile;
- the cluster runs on without the node, or starts without it because it is late;
- the node has crashed, and its ledger gives way to a replica that is whole;
- the node crashes within COMMIT_S of a map that gave it the slot, or that voids its ledger;
- the node reaches a limit of its ledger, and counts that.

A single server's clean stop makes up for a void ledger, and for a disk that is out at the next
start. It may give up an intact disk only after a crash.

Even then, the value is only out of reach if a disk brings it back (`intact_disks`).

Only maps, faults and the nodes' counters are used here, never the contents of a ledger.

See docs/design/persistence.md#the-ledger.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from tests.simulation.models.loop import Loop
from tiercluster.cluster.protocol.routing import holders
from tiercluster.tiermap import (
    AdminState,
    Command,
    Member,
    NodeJoined,
    ReportUnreachable,
    ResumeCluster,
    Tier,
    TierMap,
    process_of,
)

from . import internals
from .intact_disks import IntactDisks, is_disk_retired
from .promises import INF, Violation

if TYPE_CHECKING:
    from tests.simulation.models.node_model import SimNode

AWAITED = "a crash of all keeps the ledgers"
STALLED = "a crash of a majority keeps the ledgers"
PROMISED_S = 2.0
DURABLE_S = 0.8  # in place of that, once the map has ledgers, so that worlds can be short
COMMIT_S = 0.5
PARTS = -1  # in place of a slot: the parts of large values, which any node may hold


@dataclass(slots=True)
class _Slot:
    """What is durable of one slot.

    Attributes:
        durable: For each holder, the time up to which acknowledged values are durable there.
    """

    holders: tuple[str, ...] = ()
    owned_in: int = 0  # the version of the map
    durable: dict[str, float] = field(default_factory=dict)


@dataclass(slots=True)
class _Node:
    """The history of one node's health and commits.

    Attributes:
        maps: When the node had which map version, since it has been able to commit.
    """

    unwell_at: float = 0.0
    disk_out_at: float = -INF
    maps: deque[tuple[float, int]] = field(default_factory=deque)
    committed_under: int = 0
    has_ended: bool = False  # the process that last held its slots
    has_missed_changes: bool = False  # it has stopped cleanly
    lacks_ledger: bool = False  # this process has started from those, and has yet to commit
    not_persisted: int = 0


class Durability:
    """Tracks, for each slot, up to what time its persistent values must survive a crash."""

    def __init__(self, loop: Loop, slots: Iterable[int]) -> None:
        self._loop = loop
        self._map = TierMap()
        self._slots = {number: _Slot() for number in slots}
        self.disks = IntactDisks(loop, self._slots)
        # By slot, and by its `durable_until` then: when it may last have lost the later values.
        self._losses = defaultdict[int, dict[float, float]](dict)
        self._kept_until: dict[int, float] = {}  # the latest of those keys
        self._nodes = defaultdict[str, _Node](_Node)
        self._crashed: set[str] = set()  # the nodes whose last process has left no marker
        self._last_processes: set[str] = set()  # from a crash of all until the cluster resumes
        self._ended: set[str] = set()
        self._stalled: set[str] = set()  # all processes until the grantors lost their majority

    # --- questions ------------------------------------------------------------------------------

    def may_be_lost(self, number: int, began: float, ended: float) -> bool:
        """Return whether a persistent value may be gone that was stored between these times."""
        losses = self._losses[number].items()
        return any(ended > durable and began <= lost_at for durable, lost_at in losses)

    def is_disk_out(self, number: int, since: float) -> bool:
        """Return whether any holder's disk has been out of service since then."""
        return any(self._nodes[name].disk_out_at >= since for name in self._slots[number].holders)

    def durable_until(self, number: int) -> float:
        if number == PARTS:
            return min(map(self.durable_until, self._slots))
        slot = self._slots[number]
        if not slot.holders or (owner := self._map.member(slot.holders[0])) is None:
            return -INF
        node = self._nodes[owner.id]
        is_void = node.has_ended and node.committed_under < self._first_valid(slot, owner)
        return -INF if is_void else slot.durable.get(owner.id, -INF)

    def _first_valid(self, slot: _Slot, owner: Member) -> int:
        """Return the oldest map under which a commit makes the owner's ledger valid."""
        return max(slot.owned_in, self._map.slot_returned_after, owner.ledger_invalid_until + 1)

    @property
    def _is_single_server(self) -> bool:
        return len(self._map.members) == 1

    # --- what happens ---------------------------------------------------------------------------

    def may_lose(self, number: int) -> None:
        """Record that the slot may lose all that is not durable."""
        self._kept_until[number] = until = self.durable_until(number)
        self._losses[number][until] = self._loop.now
        self.disks.may_lose(number, until)

    def depends_on_ledger(self, number: int) -> None:
        """Allow a further loss if a ledger is given up while the slot's holders are recovering."""
        if self.durable_until(number) < self._kept_until.get(number, -INF):
            self.may_lose(number)

    def lose_disk(self, name: str) -> None:
        self.disks.lose_disk(name)
        self._go_on_without(name)

    def _go_on_without(self, name: str) -> None:
        self._nodes[name].unwell_at = self._loop.now
        for slot in self._slots.values():
            slot.durable.pop(name, None)

    def lose_replicas(self, name: str) -> None:
        self._nodes[name].unwell_at = self._loop.now
        for slot in self._slots.values():
            if name in slot.holders[1:]:
                slot.durable.pop(name, None)

    def process_ended(self, node: SimNode, nodes: list[SimNode]) -> None:
        state = self._nodes[node.name]
        if self._is_single_server:
            self._note_missed_changes(node, state)
        state.has_ended = True
        state.not_persisted = 0
        state.maps = deque()
        self.lose_replicas(node.name)
        self.disks.process_ended(node)
        self._ended.add(node.process_id)
        (self._crashed.discard if node.disk.marker else self._crashed.add)(node.name)
        if not any(other.is_up for other in nodes):
            self._last_processes = set(self._ended)
        if not self._has_majority(nodes):
            self._stalled = self._ended | {other.process_id for other in nodes}

    def _note_missed_changes(self, node: SimNode, state: _Node) -> None:
        if node.has_crashed:
            state.has_missed_changes = False
            if state.lacks_ledger:
                state.committed_under = 0
        elif not state.has_ended:
            (me,) = self._map.members
            state.has_missed_changes = True
            state.committed_under = max(self._first_valid(s, me) for s in self._slots.values())
        state.lacks_ledger = False

    def _has_majority(self, nodes: list[SimNode]) -> bool:
        """Return whether the map's grantor processes are enough to grant a lease."""
        running = [n for n in nodes if n.is_stable_process and n.name in self._map.lease_grantors]
        return 2 * len(running) > len(self._map.lease_grantors)

    def committed(self, command: Command, new: TierMap) -> None:
        old, self._map = self._map, new
        self.disks.committed(new)
        for was in old.members:
            member = new.member(was.id)
            if member is None or not _keeps_disk(was, member, new):
                self._judge_loss(command, was.id)
                self._judge_join(command, old, was.id)
                if not (member and self._must_keep_disk(member)):
                    self._go_on_without(was.id)
        if old.is_stopped and not new.is_stopped:
            self._last_processes = set()
        if old.is_stopped and new.is_stopped:
            return
        table = holders(new)
        for number, slot in self._slots.items():
            names = table[number]
            before = slot.holders
            for name in set(names).difference(before):
                self._nodes[name].unwell_at = self._loop.now
            if names[:1] != before[:1]:
                slot.owned_in = new.version
            is_inherited = not set(names[:1]).isdisjoint(before)
            slot.durable = {n: at for n, at in slot.durable.items() if n in names and is_inherited}
            slot.holders = names
            if old.is_stopped and _gives_way(names, before, new):
                slot.durable.pop(names[0], None)

    def _must_keep_disk(self, member: Member) -> bool:
        """Return whether this is a single server with a valid ledger, which no map may give up."""
        if not self._is_single_server or is_disk_retired(member):
            return False
        return any(self.durable_until(number) > -INF for number in self._slots)

    def _judge_join(self, command: Command, old: TierMap, name: str) -> None:
        """Check that no new process gives up a slot's last copies while nobody has a lease."""
        if not (isinstance(command, NodeJoined) and command.node == name and self._stalled):
            return
        if process_of(command.incarnation) in self._stalled or not old.has_ledgers:
            return
        gone = {m.id for m in old.members if m.process in self._ended}
        for number, slot in self._slots.items():
            is_last = slot.holders[:1] == (name,) and gone.issuperset(slot.holders)
            if is_last and self.durable_until(number) > -INF:
                raise Violation(STALLED, f"map {self._map.version} gives up the disk of {name}")

    def _judge_loss(self, command: Command, name: str) -> None:
        """Check that the cluster does not abandon a valid ledger after all nodes crashed."""
        match command:
            case NodeJoined(incarnation=by) | ReportUnreachable(by_incarnation=by):
                is_wrong = process_of(by) not in self._last_processes
            case ResumeCluster(late=late):  # a saved disk may have copies of all its entries
                have_crashed = self._crashed.issuperset(m.id for m in self._map.serving)
                is_wrong = name not in late and have_crashed
            case _:
                is_wrong = False
        owned = (number for number, slot in self._slots.items() if slot.holders[:1] == (name,))
        is_wrong &= bool(self._last_processes) and self._map.has_ledgers
        if is_wrong and any(self.durable_until(number) > -INF for number in owned):
            raise Violation(AWAITED, f"map {self._map.version} gives up the disk of {name}")

    def look(self, nodes: list[SimNode], complete: set[str] | None) -> None:
        """Update what is durable from the current state of the nodes.

        ``complete`` names the nodes that are in service and have all their entries, if known.
        """
        if self._stalled and self._has_majority(nodes):
            self._stalled = set()
        for node in nodes:
            self._look_at(node, self._nodes[node.name])
            if complete is not None and node.name not in complete:
                self._nodes[node.name].unwell_at = self._loop.now
        until = self._loop.now - (DURABLE_S if self._map.has_ledgers else PROMISED_S)
        well = {name for name in complete or () if self._nodes[name].unwell_at < until}
        if well:
            for slot in self._slots.values():
                for name in well.intersection(slot.holders):
                    slot.durable[name] = until
            self.disks.renew(well, until)
        self.disks.look(nodes, {name: node.committed_under for name, node in self._nodes.items()})

    def _look_at(self, node: SimNode, state: _Node) -> None:
        now = self._loop.now
        disk = node.disk
        is_out = node.core is not None and not internals.uses_disk(node)
        has_slots = internals.has_slots(node)
        if disk.plan and disk.plan.kind == "corrupt":
            self.lose_disk(node.name)
        elif (disk.plan or not disk.is_mounted) and not has_slots:
            self._may_not_open(node, state)
        if disk.is_sick or (is_out and has_slots):
            state.disk_out_at = now
        if node.core is None or is_out or disk.is_sick or not (node.is_running and has_slots):
            state.unwell_at = now
            state.maps = deque()
        else:
            state.maps.append((now, node.core.view.map.version))
            while state.maps[0][0] < now - COMMIT_S:
                state.committed_under = state.maps.popleft()[1]
                state.lacks_ledger = False
        state.has_ended &= not has_slots
        if node.core and (count := internals.not_persisted(node)) > state.not_persisted:
            state.not_persisted = count
            for number, slot in self._slots.items():
                if node.name in slot.holders:
                    self._losses[number][-INF] = now
                    self.disks.not_persisted(number)

    def _may_not_open(self, node: SimNode, state: _Node) -> None:
        """Note a sick disk of a node that holds no slots, and so may have to start without it."""
        is_starting = node.is_up and state.has_ended
        if not self._is_single_server or (is_starting and not state.has_missed_changes):
            self.lose_disk(node.name)
        elif is_starting:
            state.lacks_ledger = True


def _gives_way(names: tuple[str, ...], before: tuple[str, ...], new: TierMap) -> bool:
    """Return whether the owner among these holders has crashed, and one of the others is whole."""
    crashed = {m.id for m in new.members if m.has_crashed}
    whole = {m.id for m in new.members if m.intact_version}
    return bool(crashed.intersection(names[:1]) and whole.intersection(names, before))


def _keeps_disk(was: Member, member: Member, new: TierMap) -> bool:
    if member.tier(Tier.COLD).admin is not AdminState.IN:
        return False
    if new.is_stopped or was.saved_incarnation != member.saved_incarnation:
        return bool(member.saved_incarnation)
    return member.can_hold_entries and member.incarnation == was.incarnation
