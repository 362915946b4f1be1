"""What has happened to the copies of each key, and whether that excuses a miss.

A node is *out* while it cannot be relied on for its copies: through a fault (a crash, a vote, a
sick tier, an operator's force or haste) or through planned work. Each slot remembers which of its
holders have been out since all of them last said that they are complete.

| what happened | excuses |
| --- | --- |
| its namespace may have had a quota | any miss of that key, in every world |
| a full disk evicted the key's block or row, or declined its copy | any miss of that key |
| memory let entries go, above a disk that is full, sick or out | any miss in that node's slots |
| a surge made a node drop entries | nothing yet: that node is out through a fault |
| the holders of all its copies were out, at least one through a fault | any miss in the slot |
| the only copy that the settings allow was out, or its slot moved | any miss in the slot |
| owners resumed from their ledgers | any miss in slots without a whole replica |
| one holder was out, and the network or a process was disturbed | a plain read, meanwhile |

A drain never counts as one of those holders, unless it is forced or the node has a fault too: the
drained node must leave all copies behind. A stopped node takes its copies with it, and must bring
the persistent ones back (`intact_disks`).

Holders that share a zone, or a host, count as one if the copies could have been in another: on a
member that served, and was in sync with their owner.

A stop of the whole cluster takes no node out, unless that loses its disk or is late for the start.

Of a persistent value that has reached the disk, these excuse less (`durability`, `intact_disks`).
Of a value of high rank (`ranks`), neither an eviction nor a lack of memory excuses anything.

Where the plan says that all values fit (`Plan.is_spacious`), no eviction excuses anything. Where it
says that nothing may be lost (`Plan.is_roomy`), nothing does.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from tests.simulation.models.loop import Loop
from tests.simulation.models.network import Network
from tests.simulation.worlds.plan import Plan
from tiercluster.cluster.protocol.messages import WRITES, Fault, Kind, Request
from tiercluster.cluster.protocol.routing import holders, slot_of
from tiercluster.node.shard.requests import keys_of
from tiercluster.operations.selectors import prefix_of
from tiercluster.tiermap import (
    AdminState,
    Command,
    Drain,
    Health,
    Member,
    NodeJoined,
    NodeState,
    RemoveNode,
    TierMap,
    has_working_disk,
)
from tiercluster.values.keys import namespace_of

from . import internals
from .durability import PARTS, Durability
from .promises import INF

if TYPE_CHECKING:
    from tests.simulation.models.node_model import SimNode

AFTER_S = 1.5  # for so long a fault may still show: an I/O that hangs, a link that reconnects
LOOK_S = 0.05  # between two looks at the nodes
AMPLE_GRACE_S = 5.0  # a stop with so much grace has the time to hand everything over
FULL_SHARE = 0.5  # of a disk's capacity; it evicts whole blocks, and admits from two thirds on
NOBODY = ""  # in place of a second holder that the map does not name


@dataclass(slots=True)
class _Slot:
    """Times are the latest at which something was so."""

    number: int
    out: set[str] = field(default_factory=set)
    missing: set[str] = field(default_factory=set)  # those of `out` that were not merely drained
    copies: int = 2  # that it had when it was last complete
    is_spread: tuple[bool, bool] = (False, False)  # it could be then: over domains, over machines
    has_fault: bool = False
    is_single: bool = False
    moved_in: int = 0  # the version of the map in which its only copy last changed owners
    lost_at: float = -INF
    destroyed_at: float = -INF  # lost, and not for lack of room
    unreachable_at: float = -INF


class Excuses:
    """Tracks the faults and evictions that may have destroyed all copies of a key.

    Attributes:
        said: The counters of each node that answers and has the newest map, as of `look`.
    """

    def __init__(self, loop: Loop, plan: Plan, network: Network) -> None:
        self._loop = loop
        self._plan = plan
        self._network = network
        self.nodes: list[SimNode] = []
        self.map = TierMap()
        self.holders = holders(self.map)
        self.said: dict[str, dict[str, int]] = {}
        self.faulty: set[str] = set()
        self._slot_of = {key: slot_of(key) for key in plan.all_keys}
        used = range(len(self.holders)) if plan.has_parts else self._slot_of.values()
        self._slots = {slot: _Slot(slot) for slot in sorted(set(used))}
        self._durability = Durability(loop, self._slots)
        self.limited_until = -INF  # `Plan.limited`
        self._evicted_at: dict[bytes, float] = {}
        self._faulty_until: defaultdict[str, float] = defaultdict(lambda: -INF)
        self._sick_tiers: defaultdict[str, set[str]] = defaultdict(set)
        self._forced: set[str] = set()
        self._stopped: set[str] = set()  # by the book, and not back yet
        # Their disks were given up while they were not running. The command line refuses that
        # while copies are missing, but the simulated operators do not use it.
        self._retired_while_away: set[str] = set()
        self._spills: dict[str, int] = {}
        self._disturbed_until = -INF
        self._parts = _Slot(PARTS)  # all parts of large values, which any node may hold

    # --- questions ------------------------------------------------------------------------------

    def may_be_lost(
        self, key: bytes, since: float, persisted_at: float = INF, asked_at: float = INF
    ) -> bool:
        """Return whether a value that the key had at the time ``since`` may be gone.

        A persistent value was stored by ``persisted_at``. The call that missed the value began at
        ``asked_at``.
        """
        if self.was_limited(namespace_of(key), since):
            return True
        slot = self._slots[self._slot_of[key]]
        is_lost = slot.lost_at >= since and self._is_volatile(slot, since, persisted_at)
        is_lost = is_lost and not self._is_brought_back(key, since, persisted_at, asked_at)
        return (is_lost or self._evicted_at.get(key, -INF) >= since) and not self._plan.is_roomy

    def was_limited(self, namespace: bytes, since: float) -> bool:
        return namespace in self._plan.limited and since <= self.limited_until

    def _is_volatile(self, slot: _Slot, since: float, persisted_at: float) -> bool:
        return persisted_at == INF or self._durability.may_be_lost(slot.number, since, persisted_at)

    def _is_brought_back(self, key: bytes, since: float, stored_at: float, asked_at: float) -> bool:
        return stored_at < INF and self._durability.disks.must_have(key, since, stored_at, asked_at)

    def may_be_unreachable(self, key: bytes, since: float) -> bool:
        """Return whether no copy may have been readable at some moment since then."""
        return self._slots[self._slot_of[key]].unreachable_at >= since and not self._plan.is_roomy

    def is_durable(self, key: bytes, since: float, persisted_at: float) -> bool:
        """Return whether the key's owner has been able to read it from its own disk since then."""
        number = self._slot_of[key]
        durability = self._durability
        is_stored = persisted_at <= durability.durable_until(number)
        return is_stored and not durability.is_disk_out(number, since - AFTER_S)

    def may_be_hidden(self, key: bytes, since: float) -> bool:
        """Return whether a persistent value's last copy may have been on a disk that was out."""
        return self._may_hide(self._slots[self._slot_of[key]], since)

    def _may_hide(self, slot: _Slot, since: float) -> bool:
        is_out = slot.lost_at >= since and self._durability.is_disk_out(slot.number, since - LOOK_S)
        return is_out and not self._plan.is_roomy

    def may_lose_any(self, since: float, persisted_at: float = INF) -> bool:
        """Like `may_be_lost`, for a value with parts in all slots, on disks that evict nothing."""
        lost_at = max(self._parts.lost_at, *[slot.lost_at for slot in self._slots.values()])
        slots = self._parts, *self._slots.values()
        is_volatile = any(self._is_volatile(slot, since, persisted_at) for slot in slots)
        return lost_at >= since and is_volatile and not self._plan.is_roomy

    def may_miss_any(self, since: float) -> bool:
        """Like `may_be_unreachable`, for a value with parts in all slots."""
        unreachable_at = max(slot.unreachable_at for slot in self._slots.values())
        is_hidden = any(self._may_hide(slot, since) for slot in self._slots.values())
        return (unreachable_at >= since or is_hidden) and not self._plan.is_roomy

    def may_be_destroyed(
        self, key: bytes, is_large: bool, since: float, stored_at: float, asked_at: float
    ) -> bool:
        """Like `may_be_lost`, for a persistent value of high rank, which always has room."""
        if not is_large and self._is_brought_back(key, since, stored_at, asked_at):
            return False
        slots = self._slots_of_value(key, is_large)
        is_volatile = any(self._is_volatile(slot, since, stored_at) for slot in slots)
        return is_volatile and any(slot.destroyed_at >= since for slot in slots)

    def may_be_out_of_reach(self, key: bytes, is_large: bool, since: float) -> bool:
        """Return whether a persistent value of high rank may be unreachable or hidden."""
        return any(
            slot.unreachable_at >= since
            or (slot.destroyed_at >= since and self._may_hide(slot, since))
            for slot in self._slots_of_value(key, is_large)
            if slot is not self._parts
        )

    def _slots_of_value(self, key: bytes, is_large: bool) -> list[_Slot]:
        return [self._parts, *self._slots.values()] if is_large else [self._slots[slot_of(key)]]

    def may_lack_copies(self, name: str) -> bool:
        member = self.map.member(name)
        return name in self.faulty or (member is not None and _is_stood_in_for(member))

    def holders_of(self, key: bytes) -> tuple[str, ...]:
        return self.holders[self._slot_of[key]]

    def is_complete(self) -> bool:
        """Return whether the status reports complete replicas (`node/monitoring/health/`)."""
        serving = {node.name for node in self.nodes if node.is_serving}
        members = [member for member in self.map.members if member.can_hold_entries]
        members = [m for m in members if not _is_stood_in_for(m)] or members
        are_ready = (
            m.id in serving and self._is_backfilled(m.id) and not m.out_of_sync for m in members
        )
        is_moving = self.map.old_ring or any(map(internals.is_copying_parts, self.nodes))
        return bool(members) and not is_moving and all(are_ready)

    def _is_backfilled(self, name: str) -> bool:
        member = self.map.member(name)
        said = self.said.get(name)
        if member is None or said is None:
            return False
        return not member.backfilling and not said["slots_to_backfill"]

    # --- what happens ---------------------------------------------------------------------------

    def committed(self, command: Command, new: TierMap) -> None:
        if isinstance(command, Drain | RemoveNode) and command.force:
            self._forced.add(command.node)
        old = self.map
        before = self.holders
        self.map = new
        for member in new.members:
            was = old.member(member.id)
            if member.disk.admin is AdminState.IN:
                self._retired_while_away.discard(member.id)
            elif was and was.disk.admin is AdminState.IN and not was.can_hold_entries:
                self._retired_while_away.add(member.id)
        if self._plan.has_persistence:
            self._durability.committed(command, new)
        if old.is_stopped or new.is_stopped:
            self._note_stop(command, old, new)
        else:
            self._note_ousted(old, new)
        self.look(clears=False)  # who held the slots until now
        if old.is_stopped and new.is_stopped:
            return
        self.holders = holders(new)
        if old.is_stopped:
            self._note_resumption(old, new)
        # These leave the holders in this map, before `look` can see their processes let go.
        gone = {m.id for m in new.members if m.handed_over}
        for number, slot in self._slots.items():
            departed = gone.intersection(before[number]).difference(self.holders[number])
            slot.out |= departed
            slot.missing |= departed - self._merely_drained()
            is_single = slot.is_single or old.copies == 1 or new.copies == 1
            if is_single and before[number][:1] != self.holders[number][:1]:
                slot.moved_in = new.version
                self._lose(slot)
        self.look(clears=False)

    def _note_stop(self, command: Command, old: TierMap, new: TierMap) -> None:
        """Record which members stop with the cluster, which counts as planned work.

        A member that is late, or whose disk is out, loses its keys through a fault. A member that
        merely joins without its disk does not.
        """
        running = {node.name for node in self.nodes if node.is_stable_process}
        self._stopped |= {m.id for m in new.members if m.stopping and m.id in running}
        if isinstance(command, NodeJoined):
            return
        for was in old.members:
            member = new.member(was.id)
            if (
                member
                and not member.saved_incarnation
                and (was.saved_incarnation if old.is_stopped else was.can_hold_entries)
            ):
                self._faulty_until[was.id] = max(self._faulty_until[was.id], self._loop.now)

    def _note_resumption(self, old: TierMap, new: TierMap) -> None:
        """Record what may be lost when a stopped cluster resumes.

        Replicas give way to the ledger of their owner, unless they are whole. In a planned stop,
        members of one domain should have backfilled from them instead.
        """
        crashed = {m.id for m in new.members if m.saved_incarnation and m.has_crashed}
        whole = {m.id for m in new.members if m.intact_version}
        is_planned = bool(old.stop.saved)
        if len(crashed) > 1 or not is_planned:
            for number, slot in self._slots.items():
                names = self.holders[number]
                has_given_way = crashed.intersection(names[:1]) and whole.isdisjoint(names)
                if has_given_way and not (is_planned and self._is_one(slot)):
                    self._lose(slot)

    def _note_ousted(self, old: TierMap, new: TierMap) -> None:
        """Count it as a fault if a member with copies is voted out or marked out of sync.

        This applies even if the member was about to stop as planned.
        """
        for node in self.nodes:
            was = old.member(node.name)
            member = new.member(node.name)
            if not (
                was
                and member
                and was.can_hold_entries
                and node.is_up
                and was.process == node.process_id
            ):
                continue
            is_ousted = member.state is NodeState.DOWN or member.out_of_sync_version == new.version
            if is_ousted and not internals.has_let_go(node):
                self._stopped.discard(node.name)

    def struck(self, name: str) -> None:
        """Record that a fault has cost this node copies just now."""
        self._faulty_until[name] = max(self._faulty_until[name], self._loop.now)
        self._durability.lose_replicas(name)
        self.look(clears=False)

    def wiped(self, node: SimNode) -> None:
        self._durability.lose_disk(node.name)
        self.crashed(node)

    def taken(self, node: SimNode, request: Request) -> None:
        """Record the keys that a request may change.

        A node whose disk is out gives up the entries there that a change may concern.
        """
        if request.kind in WRITES:
            self._note_late_write(node, keys_of(request))
        if self._plan.has_persistence:
            self._durability.disks.changed(self._changed_by(request))
        is_well = internals.uses_disk(node) and node.disk.plan is None
        if not self._plan.has_persistence or is_well:
            return
        if not internals.has_slots(node):
            return
        if request.kind is Kind.DELETE_PREFIX and self.map.copies > 1:  # marks may be scarce
            self._durability.lose_disk(node.name)
        elif request.kind in WRITES:
            hidden = filter(self._lacks_replica, keys_of(request))
            self._evicted_at.update(dict.fromkeys(hidden, self._loop.now))

    def _note_late_write(self, node: SimNode, keys: Sequence[bytes]) -> None:
        """Record a write of the only copy on a former owner.

        A process takes writes for a slot until it learns that the slot has moved, or ends.
        """
        assert node.core is not None
        believed = node.core.view.map
        me = believed.member(node.name)
        if believed.copies > 1 or me is None or me.process != node.process_id:
            return
        for number in self._slots.keys() & map(slot_of, keys):
            slot = self._slots[number]
            if believed.version < slot.moved_in and holders(believed)[number] == (node.name,):
                self._lose(slot)

    def _changed_by(self, request: Request) -> Sequence[bytes]:
        """Return the keys that a request may change.

        A deleted prefix counts as one.
        """
        fields = request.fields
        if request.kind is Kind.DELETE_PREFIX:
            return [prefix_of(fields.selector)]
        return keys_of(request) if request.kind in WRITES else ()

    def _lacks_replica(self, key: bytes) -> bool:
        slot = self._slots.get(slot_of(key))
        return self.map.copies == 1 or (slot is not None and len(slot.out) >= slot.copies)

    def crashed(self, node: SimNode) -> None:
        self._stopped.discard(node.name)
        self.struck(node.name)

    def asked_to_stop(self, node: SimNode) -> None:
        """Record whether this node's stop counts as planned work.

        A stop with little grace is planned work only if `status --wait` would allow it.
        """
        self.look()
        is_alone = not any(other.is_stopping for other in self.nodes if other is not node)
        if self._plan.stop_grace_s >= AMPLE_GRACE_S or (is_alone and self.is_complete()):
            self._stopped.add(node.name)
        else:
            self._stopped.discard(node.name)

    def closed(self, node: SimNode, unsaved: int) -> None:
        """Record that a stop could not save so many entries, which memory has then let go."""
        self._note_spills(node, self._spills.get(node.name, 0) + unsaved)

    def process_ended(self, node: SimNode) -> None:
        self._sick_tiers.pop(node.name, None)
        self._spills.pop(node.name, None)
        if self._plan.has_persistence:
            self._durability.process_ended(node, self.nodes)
            self.look(clears=False)

    def injected(self, node: SimNode, fault: Fault) -> None:
        self.look(clears=False)
        sick = self._sick_tiers[node.name]
        (sick.add if fault.kind else sick.discard)(fault.tier)
        self.look(clears=False)

    def evicted(self, keys: list[bytes]) -> None:
        """Record that a disk has evicted these entries."""
        if not self._plan.is_spacious:
            self._evicted_at.update(dict.fromkeys(keys, self._loop.now))

    # --- looking --------------------------------------------------------------------------------

    def look(self, clears: bool = True) -> None:
        """Note who is out now. ``clears``: and which slots have all their copies again."""
        now = self._loop.now
        nodes = [node for node in self.nodes if node.boot]
        if self._network.is_disturbed or not all(node.is_running for node in nodes):
            self._disturbed_until = now + AFTER_S
        self.faulty = {node.name for node in nodes if self._is_faulty(node)}
        out = self.faulty | {node.name for node in nodes if self._is_worked_on(node)}
        missing = out - self._merely_drained()
        backfilled = self._ask(nodes) - out if clears else set()
        if self._plan.has_persistence:
            self._durability.look(nodes, backfilled if clears else None)
        is_disturbed = now <= self._disturbed_until or self._plan.is_starved
        is_single = self.map.copies == 1
        is_spread = {node.name: self._can_be_spread(node.name) for node in self.nodes}
        for number, slot in self._slots.items():
            names = self._counted(self.holders[number])
            if self.map.old_ring or (self._plan.places and backfilled.issuperset(names)):
                slot.is_spread = is_spread[names[0]] if names else (False, False)
            if slot.out and len(names) > 1 and backfilled.issuperset(names):
                slot.out = set()
                slot.missing = set()
                slot.has_fault = False
                slot.is_single = False
                slot.copies = max(2, min(self.map.copies, len(names)))
            if len(names) < 2:
                slot.out.add(NOBODY)
                slot.is_single |= is_single
                if missing.issuperset(names):  # The last holder is out, too.
                    slot.missing.add(NOBODY)
            if not out.isdisjoint(names):
                slot.out |= out.intersection(names)
                slot.missing |= missing.intersection(names)
                slot.has_fault |= not self.faulty.isdisjoint(names)
            are_all_out = len(slot.out) >= 2 if slot.is_single else len(slot.missing) >= slot.copies
            if are_all_out and (slot.has_fault or slot.is_single) and not self._is_one(slot):
                self._may_lose(slot, names, out)
            if is_disturbed and len(slot.out) > (NOBODY in slot.out):
                slot.unreachable_at = now
        if self._plan.has_parts:
            self._look_at_parts(missing, clears)

    def _merely_drained(self) -> set[str]:
        """Return the nodes that have no fault, and whose disks' copies a drain has to pass on.

        Without replicas, or without enough other disks, a drain cannot do that.
        """
        members = self.map.present
        drained = {member.id for member in members if member.disk.admin is not AdminState.IN}
        if self.map.copies == 1 or len(members) - len(drained) < self.map.copies:
            return set()
        return drained - self.faulty - self._retired_while_away

    def _counted(self, names: tuple[str, ...]) -> tuple[str, ...]:
        """Return the holders whose faults can excuse a miss.

        A holder whose disk has stand-ins is no excuse any more once those are complete.
        """
        if not (self._plan.begins_full and self.map.excluded_disks):
            return names
        placed = tuple(name for name in names if name not in self.map.excluded_disks)
        return placed if len(placed) > 1 else names

    def _look_at_parts(self, out: set[str], clears: bool) -> None:
        """Update which nodes may lack their copies of parts.

        Parts are copied apart from their slots, and may be complete later. A stop passes on
        only one copy of each. A disk that was full has its copies back only when no node reports
        any for which it had no room; but for values of high rank there is always room.
        """
        parts = self._parts
        is_crowded = any(map(internals.has_parts_without_room, self.nodes))
        lack_room = is_crowded and not self._plan.begins_full
        counted = self._counted(tuple(node.name for node in self.nodes))
        faulty = self.faulty.intersection(counted)
        if clears and parts.out and not (faulty or lack_room) and self.is_complete():
            parts.out = set()
        worked_on = {m.id for m in self.map.members if m.id in out and m.can_hold_entries}
        parts.out |= faulty | worked_on.intersection(counted)
        if faulty and len(parts.out) >= self.map.copies:
            self._lose(parts)

    def _lose(self, slot: _Slot) -> None:
        slot.destroyed_at = self._loop.now
        self._spill(slot)

    def _spill(self, slot: _Slot) -> None:
        slot.lost_at = self._loop.now
        if self._plan.has_persistence:
            self._durability.may_lose(slot.number)

    def _can_be_spread(self, owner: str) -> tuple[bool, bool]:
        """Return whether the owner's copies can be in several domains, and on several machines."""
        if not self._plan.places or self.map.old_ring:
            return False, False
        reached = [m for m in self.map.serving if owner not in m.out_of_sync]
        return len({m.domain for m in reached}) > 1, len({m.machine for m in reached}) > 1

    def _is_one(self, slot: _Slot) -> bool:
        """Return whether only one domain was out, and the slot must have had a copy elsewhere."""
        if not any(slot.is_spread) or slot.is_single or NOBODY in slot.out:
            return False
        out = [member for member in self.map.members if member.id in slot.out]
        are_one = len({m.domain for m in out}) == 1, len({m.machine for m in out}) == 1
        return any(map(all, zip(slot.is_spread, are_one, strict=True)))

    def _may_lose(self, slot: _Slot, names: tuple[str, ...], out: set[str]) -> None:
        """Allow a loss only while a holder is out, because later writes reach all holders."""
        if not names or not out.isdisjoint(names):
            self._lose(slot)
        elif self._plan.has_persistence:
            self._durability.depends_on_ledger(slot.number)

    def _ask(self, nodes: list[SimNode]) -> set[str]:
        """Read the nodes' counters, and return the nodes that report being complete.

        A process that has not joined, or whose cluster is stopped, lacks nothing only because it
        keeps no slots.
        """
        self.said = {}
        for node in nodes:
            if node.core is not None:
                said = internals.counters(node)
                self._note_spills(node, sum(said[name] for name in internals.SPILLS))
                if node.is_running and node.core.view.map.version == self.map.version:
                    self.said[node.name] = said
        keeping = (name for name, said in self.said.items() if said["slots_kept"])
        return set(filter(self._is_backfilled, keeping))

    def _note_spills(self, node: SimNode, spills: int) -> None:
        has_spilled = spills > self._spills.get(node.name, 0)
        self._spills[node.name] = spills
        if not has_spilled or self._plan.is_spacious:
            return
        if self._plan.has_surges:  # it may have been overrun
            self._faulty_until[node.name] = self._loop.now + AFTER_S
        is_full = node.disk.size_bytes > FULL_SHARE * node.disk.capacity_bytes
        if is_full or node.name in self.faulty or self._is_worked_on(node):
            for number, slot in self._slots.items():
                if node.name in self.holders[number] or node.name in slot.out:
                    self._spill(slot)

    def _is_faulty(self, node: SimNode) -> bool:
        name = node.name
        now = self._loop.now
        member = self.map.member(name)
        if node.disk.is_sick or self._sick_tiers[name]:
            self._faulty_until[name] = now + AFTER_S
        if member is not None and _is_in_service(member) and not node.is_stopping:
            self._forced.discard(name)
            if node.is_stable_process:
                self._stopped.discard(name)
        if now <= self._faulty_until[name] or name in self._forced:
            return True
        if member is None or name in self._stopped or member.state is NodeState.LEFT:
            return False
        if node.is_stopping or not node.is_stable_process or member.out_of_sync:
            return True
        if all(record.admin is AdminState.IN for record in member.tiers) and any(
            record.suspect or record.health is Health.DOWN for record in member.tiers
        ):
            self._faulty_until[name] = now + AFTER_S
            return True
        return False

    def _is_worked_on(self, node: SimNode) -> bool:
        member = self.map.member(node.name)
        if member is not None and self.map.is_stopped:
            return not all(record.is_usable for record in member.tiers)
        if member is None or node.core is None or internals.has_let_go(node):
            return True
        return not (_is_in_service(member) and internals.uses_all_tiers(node))


def _is_stood_in_for(member: Member) -> bool:
    """Return whether the status ignores what the member lacks."""
    return not member.disk_counts_as_copy and not has_working_disk(member)


def _is_in_service(member: Member) -> bool:
    return member.state is NodeState.UP and all(record.is_usable for record in member.tiers)
