"""Sees to it that each part on this node is also on the other members that should have it.

    unverified --all holders have it--> verified; dropped here if this node is not one of them
       ^   '--one lacks it--> copied there, from disk process to disk process --.
       '--- a new map, or the part's turn has come again <----------------------'

Whoever has a part pushes it, as in OpenStack Swift's replicator. So backfill, handoff and drain are
one mechanism, and a node without parts sends nothing. A node or disk leaves only when each of its
parts is on a member that stays (`sole_parts`). A disk that is drained alone also waits for its
stand-ins.

The most valuable parts go first. `second_copies` says what they may evict; the last copy of a part
is worth as much as a new write. A valuable one first looks for a member with room to spare.

A part for which a copy finds no room has a `_Repair` record, until it has its copies or the map
changes. All other parts only take a place in a queue, so a new map creates no object for them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from itertools import islice

from tiercluster.cluster.large.placement import (
    PartPlacement,
    others_needed,
    slot_of_part,
    takes_parts,
)
from tiercluster.cluster.large.tickets import Detours, IdleChannels, read_ticket
from tiercluster.cluster.protocol.messages import (
    MAX_FOUND_PARTS,
    Evicts,
    FindParts,
    Kind,
    MovePart,
    PartMoved,
    PartState,
    PartStates,
    Use,
    Via,
)
from tiercluster.cluster.protocol.routing import holders as holders_by_slot
from tiercluster.node.common.cold_messages import ColdMovePart
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.common.tasks import Steps, Task, ask
from tiercluster.node.store.background import BackgroundBudget, end_of_rest, work_of
from tiercluster.node.store.second_copies import SecondCopies, stops_with_disk
from tiercluster.operations.parts import Part, bytes_of
from tiercluster.operations.ranking import Amount
from tiercluster.tiermap import Member, Tier

from .files import PartFiles
from .part_table import HeldPart, LargeValue, PartTable, room_for

ROUND_PARTS = 64
MARKED_PARTS = 512  # the parts queued as unverified in one turn, after a new map
MAX_COPIES = 2  # under way
MAX_SMALL_COPIES = 8  # on a node without clients; their time goes into waiting, not into bytes
FILE_S = 0.002  # the work of copying a part, beside that for its bytes
RETRY_S = 0.2  # after a round without progress
WRITER_S = 0.5  # after a part has come: its writer is probably sending the other copies
NEW_S = 2.0  # after which a part that is still unverified is reported
MAX_STAND_INS = 2  # members after the holders that are asked for a copy which one of those lacks
MAX_SENT_HITS = 2**31 - 1

_FULL = PartState.NO_ROOM, PartState.OVER_QUOTA

UsualHolders = Callable[[float], Sequence[tuple[str, ...]]]
States = dict[tuple[str, Part], int]  # by member and part; no key: not known


class _Search(Enum):
    """The stage of the search for a member with disk space for a copy of a part.

    Only a node that is leaving gets beyond ASKING.

    ASKING --no member takes the last copy--> INSISTING --still none does--> STRANDED
                                                  ^--------its next turn--------'
    """

    ASKING = auto()  # the receiver may evict only what it would for a redundant copy
    # The receiver may evict as for a write, as it does at once for a cheap value's last copy.
    INSISTING = auto()
    STRANDED = auto()  # no member takes the part, so it is lost if this disk leaves


@dataclass(frozen=True, slots=True)
class _Repair:
    """The retry state of a part that could not be replicated for lack of disk space.

    Attributes:
        state: What the next copy may evict, or that no member is left to ask.
        refused: The members that were full. They are passed over until the next attempt.
    """

    state: _Search = _Search.ASKING
    refused: tuple[str, ...] = ()


_UNTRIED = _Repair()


@dataclass(slots=True)
class _Pass:
    """The progress of checking the parts' replicas since the cluster last changed.

    Attributes:
        seen_bytes: The size of the files that have been checked, out of ``total_bytes``.
        lacking_bytes: The size of the copies that were found missing, and queued for sending.
    """

    total_bytes: int = 0
    seen_bytes: int = 0
    lacking_bytes: int = 0

    @property
    def expected_bytes(self) -> int:
        """The bytes that the unchecked parts will need copied, if they are like those checked."""
        unseen_bytes = max(self.total_bytes - self.seen_bytes, 0)
        return unseen_bytes * self.lacking_bytes // max(self.seen_bytes, 1)


def work_of_part(part: Part) -> float:
    """Estimate the seconds of background work that sending or receiving this part takes."""
    return FILE_S + work_of(part_bytes=part.size_bytes)


def _is_small(part: Part) -> bool:
    """Whether the part is copied by a single request, which is quicker than a channel."""
    return part.size_bytes <= bytes_of(1)


@dataclass(eq=False, repr=False)
class Replicator:
    """Replicates this node's parts (the files of large values) to the members that lack them.

    It works in rounds. Each round takes parts from three queues, so that none starves another:
    those whose receivers were busy, those not checked yet, and those due for another check. For
    ``usual_holders``, see `TemporaryReplicas`.
    """

    _view: MapView
    _table: PartTable
    _files: PartFiles
    _peers: PeerRequests
    _usual_holders: UsualHolders
    _rule: SecondCopies
    _background: BackgroundBudget

    def __post_init__(self) -> None:
        self._task = Task()
        self._round_at = 0.0
        self._copiers = [Task() for _ in range(MAX_SMALL_COPIES)]
        self._to_copy: dict[tuple[str, HeldPart], Evicts] = {}
        # The parts that are yet to be queued as unverified since the last map.
        self._to_mark: Iterator[HeldPart | None] = iter(())
        self._unmarked = 0  # about how many those are; 0 only if there are none
        self._layout: object = None  # the holders and their disks in the last map
        self._rechecks: dict[HeldPart, None] = {}  # verified, but their turn has come again
        self._deferred: dict[HeldPart, None] = {}  # their targets were busy in this round
        self._repairs: dict[HeldPart, _Repair] = {}  # written by `_record`
        self.stranded = 0  # how many of those are STRANDED
        self.keeps_last_copies = False  # this node is stopping, and a valuable part found no room
        self._awaited: Sequence[tuple[str, ...]] = ()  # the holders for which copies were put off
        self._detours = Detours()
        self._channels = IdleChannels[bytes](lambda name: None)  # the cold process closes them
        self._throttle = self._background.throttle()
        self._pass = _Pass()
        self._rests_until = 0.0  # the end of the pause that receivers of copies have asked for
        self._version = 0
        self._ticked_at = 0.0

    # --- what others want to know -----------------------------------------------------------------

    @property
    def _is_leaving(self) -> bool:
        return self._view.me is None or not takes_parts(self._view.me)

    @property
    def _awaits_stand_ins(self) -> bool:
        """Whether only this node's disk is being drained, so there is time to make all replicas."""
        me = self._view.me
        return me is not None and not (me.is_placed or me.is_leaving) and self._files.is_readable

    @property
    def sole_parts(self) -> int:
        """The number of parts that might be lost if this node's disk were removed now.

        That is found out only once the tier map says that the disk is leaving. Until then all files
        count.
        """
        return self.pending + self.stranded if self._is_leaving else len(self._table)

    @property
    def pending(self) -> int:
        """The number of parts that may still have to be copied."""
        return self._unverified + (len(self._table.arriving) if self._is_leaving else 0)

    @property
    def _unverified(self) -> int:
        """The number of parts whose replicas are yet to be checked.

        It may be too high while files are still being queued after a cluster change.
        """
        table = self._table
        return min(len(table.unverified) + self._unmarked, len(table) - len(table.arriving))

    @property
    def missing(self) -> int:
        """The number of parts that may lack a copy, not counting those written just now."""
        unverified = self._table.unverified
        newest = self._ticked_at - NEW_S
        recent = islice(reversed(unverified), MAX_FOUND_PARTS)
        return self._unverified - sum(
            [held.written_at > max(newest, self._view.applied_at) for held in recent]
        )

    @property
    def bytes_to_copy(self) -> int:
        """An estimate of what is left to send. Many unverified parts will need no copy."""
        if not (self._unverified and self._files.is_readable):
            return 0
        return self._ordered_bytes + self._pass.expected_bytes

    @property
    def _ordered_bytes(self) -> int:
        return sum([room_for(held.part) for _, held in self._to_copy])

    @property
    def without_room(self) -> int:
        """The number of parts that lack a copy because no member has room for it, or takes it."""
        return len(self._repairs)

    @property
    def at_risk(self) -> Amount:
        """The number of costly or often-read large values that lack replicas, and their bytes.

        Only the under-replicated parts on this node count, and none if its disk is unreadable.
        """
        return self._table.at_risk.amount if self._files.is_readable else Amount(0, 0)

    @property
    def last_copies(self) -> Amount:
        """The number and size of the costly or often-read large values that may exist only here.

        These are the values in `at_risk`, or all such values if the cluster keeps no replicas.
        """
        if self._view.map.copies > 1 or (self._is_leaving and self._files.is_readable):
            return self.at_risk
        return self._table.worth_keeping.amount

    @property
    def is_busy(self) -> bool:
        """Whether replication work is due right now. Pending retries wait for a regular tick."""
        has_work = (self._table.unverified or self._rechecks) and self._files.is_readable
        return bool(self._unmarked or (has_work and self._round_at <= self._ticked_at))

    # --- what sets it to work ---------------------------------------------------------------------

    def use_map(self) -> None:
        """Recheck all parts' replicas after a cluster change, which may lose or move some."""
        if self._version != self._view.version:
            self._version = self._view.version
            self._start_over()

    def _start_over(self) -> None:
        """Queue all parts to have their copies verified again.

        Parts that are still unverified stay ahead, or frequent changes would starve the last ones.
        Only if copies have to move is the queue rebuilt, with the most valuable parts first.
        """
        tier_map = self._view.map
        disks = [(member.id, member.tier(Tier.COLD).generation) for member in tier_map.members]
        layout = holders_by_slot(tier_map), disks
        if layout != self._layout:
            self._layout = layout
            self._table.unverified.clear()
        self._awaited = ()
        self._to_copy = {}
        self._repairs = {}
        self.stranded = 0
        self.keeps_last_copies = False
        self._round_at = 0.0
        self._to_mark = self._table.held_by_worth()
        self._unmarked = len(self._table)
        self._pass = _Pass(self._table.room_bytes)
        self._mark_some()

    def _mark_some(self) -> None:
        if not self._unmarked:
            return
        items = [*islice(self._to_mark, MARKED_PARTS)]
        parts = [held for held in items if held is not None]
        self._unmarked = max(self._unmarked - len(parts), 1) if len(items) == MARKED_PARTS else 0
        self._table.doubt(parts)

    def recheck(self, value: LargeValue) -> None:
        """Queue a check of the value's replicas, which also sends its hit count to their nodes."""
        if self._view.others_up:
            self._rechecks |= {
                held: None for held in value.parts if held.is_stored and held in self._table
            }

    def tick(self, now: float) -> None:
        self._ticked_at = now
        if self._awaited and self._awaited != self._usual_holders(now):
            self._start_over()
        self._mark_some()
        self._start_copies(now)
        is_copying = self._to_copy or not all(copier.is_idle for copier in self._copiers)
        if is_copying or not self._task.is_idle or now < max(self._round_at, self._throttle.due):
            return
        table = self._table
        self._round_at = now + RETRY_S
        if not table.unverified:
            table.unverified.clear()  # a dict that was emptied item by item keeps its memory
        elif not (self._view.others_up or self._is_leaving or table.at_risk.amount.values):
            table.unverified.clear()  # there is no member to ask, and no risk to report
        due = (held for held in table.unverified if not held.is_active(now, WRITER_S))
        # Deferred parts do not wait for their next turn. Otherwise:
        # 1. A full member says BUSY, and looks for ended values before it evicts or refuses.
        # 2. We offer it all our other parts, and it forgets that this one has waited (`POLL_S`).
        # 3. It says BUSY again, for ever.
        queues = (self._deferred, due, self._rechecks)
        self._deferred = {}
        batch = dict.fromkeys(held for queue in queues for held in islice(queue, ROUND_PARTS))
        if batch and self._view.incarnation and not self._view.map.is_stopped:
            self._throttle.spend(work_of(entries=len(batch)), now)
            self._task.start(self._verify(list(batch)), now)

    def forget(self, held: HeldPart) -> None:
        """Drop all records of a part that was removed from the table."""
        self._rechecks.pop(held, None)
        self._deferred.pop(held, None)
        self._record(held, None)

    def _repair_of(self, held: HeldPart) -> _Repair:
        return self._repairs.get(held, _UNTRIED)

    def _record(self, held: HeldPart, repair: _Repair | None) -> None:
        """Set a part's retry state, or clear it with None.

        This also updates ``stranded``, the number of files that no other member will take.
        """
        if self._repairs.pop(held, _UNTRIED).state is _Search.STRANDED:
            self.stranded -= 1
        if repair is not None:
            self._repairs[held] = repair
            if repair.state is _Search.STRANDED:
                self.stranded += 1

    # --- verifying --------------------------------------------------------------------------------

    def find(self, asked: Iterable[tuple[str, Part]], placement: PartPlacement) -> Steps[States]:
        """Ask members whether they have parts, and return the `PartState` by member and part.

        Only answers given under the placement's map count, and only while that is still this node's
        map. A member that lacks a part and would not take it is reported as NO_DISK.
        """
        by_node = defaultdict[str, list[Part]](list)
        table = self._table
        for node, part in asked:
            by_node[node].append(part)
        me = self._view.node
        states: States = {(me, part): self._files.state_of(part) for part in by_node.pop(me, ())}
        batches = [
            (node, parts[at : at + MAX_FOUND_PARTS])
            for node, parts in by_node.items()
            for at in range(0, len(parts), MAX_FOUND_PARTS)
        ]
        replies = yield [
            ask(self._peers, node, Kind.FIND_PARTS, self._query(parts)) for node, parts in batches
        ]
        for (node, parts), reply in zip(batches, replies, strict=True):
            found = reply.fields if reply and reply.map_version == placement.map.version else None
            if not isinstance(found, PartStates):
                continue
            for part, state in zip(parts, found.states, strict=False):
                is_closed = state == PartState.ABSENT and not found.takes_parts
                states[node, part] = PartState.NO_DISK if is_closed else state
                if state == PartState.ENDED:
                    table.end(part.id)
        return states if placement.map.version == self._view.version else {}

    def _query(self, parts: list[Part]) -> FindParts:
        values = [self._table.values.get(part.id) for part in parts]
        hits = tuple([min(value.hits, MAX_SENT_HITS) if value else 0 for value in values])
        return FindParts(tuple(map(Part.pack, parts)), Use.NONE, hits)

    def _verify(self, batch: list[HeldPart]) -> Steps[None]:
        table = self._table
        placement = self._files.placement
        states = States()
        for held in batch:
            if held in table.unverified:  # to the end, so that one silent member holds up no others
                table.unverified[held] = table.unverified.pop(held)
            elif repair := self._repairs.get(held):  # a member may have room by now
                self._record(held, _Repair(repair.state, refused=()))
            self._rechecks.pop(held, None)
        # A member that turns out to take no parts may make another the target.
        while asked := [
            (node, held.part)
            for held in batch
            for node in self._to_ask(held, placement, states)
            if (node, held.part) not in states
        ]:
            states |= dict.fromkeys(asked, PartState.BUSY)
            states |= yield from self.find(asked, placement)
        if placement.map.version == self._view.version:
            due = {held for held in batch if held in table.unverified}
            for held in batch:
                if held in table:
                    self._decide(held, placement, states)
            if self._is_leaving and any(held not in table.unverified for held in due):
                self._background.progress.advance("parts", self.pending)
            self._pass.seen_bytes += sum([room_for(held.part) for held in due])
            self._pass.lacking_bytes += self._ordered_bytes
        self._start_copies(self._task.now)

    def _decide(self, held: HeldPart, placement: PartPlacement, states: States) -> None:
        """Use the members' answers to mark a part as replicated, or to queue its copies."""
        table = self._table
        repair = self._repair_of(held)
        if repair.state is _Search.STRANDED:
            self._record(held, _Repair(_Search.INSISTING, repair.refused))
        # Another attempt at a copy that was declined is no work that anybody should wait for.
        is_retry = held in self._repairs and not self._is_leaving
        self._count_copies(held, placement, states)
        if slot_of_part(held.part) in self._rule.extra:
            table.extra[held] = None
        if table.has_ended(held.part.id) or self._order_copies(held, placement, states):
            # A few new parts and rechecks wait for the regular round, or writes and hits would keep
            # the shard ticking.
            is_repair = held in table.unverified and not held.is_active(self._task.now, NEW_S)
            if is_repair or max(len(table.unverified), len(self._rechecks)) >= ROUND_PARTS:
                self._round_at = 0.0
            table.unverified.pop(held, None)
            if not repair.refused and self._repair_of(held).state is not _Search.STRANDED:
                self._record(held, None)
        elif not is_retry:
            table.unverified[held] = None

    def _to_ask(self, held: HeldPart, placement: PartPlacement, states: States) -> list[str]:
        """Return the members to ask whether they have a part: at first, those that should.

        If their answers (``states``) show too few copies of a costly or often-read value, the
        result includes the members to which the client may have uploaded the file instead.
        """
        targets = self._targets(held, placement, states)
        part = held.part
        are_asked = all((node, part) in states for node in targets)
        value = self._table.values.get(part.id)
        if are_asked and value and value.is_valuable and self._is_short(part, placement, states):
            return self._likely(part, placement)
        return targets

    def _likely(self, part: Part, placement: PartPlacement) -> list[str]:
        """Return the other members that probably have the part, and count as its replicas."""
        takers = placement.takers(part)[: len(placement.holders(part)) + MAX_STAND_INS]
        return [node for node in takers if node != self._view.node and node in placement.durable]

    def _is_short(self, part: Part, placement: PartPlacement, states: States) -> bool:
        found = [states.get((node, part)) for node in self._likely(part, placement)]
        return found.count(PartState.STORED) < others_needed(self._view.me, placement.map)

    def _count_copies(self, held: HeldPart, placement: PartPlacement, states: States) -> None:
        """Record whether the part is under-replicated, unless a copy may be on its way."""
        part = held.part
        targets = self._targets(held, placement, states)
        said = {states[node, part] for node in targets}
        is_new = PartState.ABSENT in said and held.is_active(self._task.now, NEW_S)
        if not self._is_short(part, placement, states):
            self._table.note_copies(held, is_short=False)
        elif not is_new and said.isdisjoint((PartState.ARRIVING, PartState.BUSY)):
            self._table.note_copies(held, is_short=True)

    def _targets(self, held: HeldPart, placement: PartPlacement, states: States) -> list[str]:
        """Return the other members that should have a copy of this part.

        These are the members to which it is assigned, except those that are full or have no working
        disk. If that leaves none and this node is leaving, it is the next member that can take it.
        """
        part = held.part
        refused = self._repair_of(held).refused
        takers = [
            node
            for node in placement.takers(part)
            if node != self._view.node and node not in refused
            if states.get((node, part)) not in (PartState.NO_DISK, PartState.OUT)
        ]
        holders = [node for node in takers if node in placement.holders(part)]
        return holders or (takers[:1] if self._is_leaving else [])

    def _order_copies(self, held: HeldPart, placement: PartPlacement, states: States) -> bool:
        """Queue transfers to the members that lack a part. Return True if no work remains."""
        part = held.part
        targets = self._targets(held, placement, states)
        lacking = [node for node in targets if states[node, part] != PartState.STORED]
        is_last = self._is_leaving and lacking == targets
        repair = self._repair_of(held)
        is_valuable = self._table.values[part.id].is_valuable
        insists = repair.state is _Search.INSISTING or not is_valuable
        returns = stops_with_disk(self._view.me)
        if is_last and not targets and not insists:
            self._record(held, _Repair(_Search.INSISTING, refused=()))
            return False
        if is_last:
            stays_here = returns and repair.refused
            if not (targets or stays_here):
                self._record(held, _Repair(_Search.STRANDED, repair.refused))
            elif not targets and is_valuable:
                self.keeps_last_copies = True
            lacking = lacking[:1]
        elif self._is_leaving and not self._awaits_stand_ins:
            return True  # one copy that stays is enough: its node makes the others
        else:
            is_replaced = not lacking and len(targets) >= placement.map.copies
            if is_replaced and self._is_surplus(part, placement):
                self._table.remove(held)
            lacking = [node for node in lacking if not self._is_put_off(node, part)]
        for node in lacking:
            is_wanted = states[node, part] in (PartState.ABSENT, PartState.ARRIVING)
            if is_wanted and self._files.is_readable:
                second = self._rule.evicts(node, slot_of_part(part), self._task.now)
                last = Evicts.CHEAP if returns else Evicts.ALWAYS
                self._to_copy[node, held] = last if is_last and insists else second
        return not lacking

    def _is_surplus(self, part: Part, placement: PartPlacement) -> bool:
        """Return whether this node may delete a part because it is assigned to other nodes.

        It may not while it is out of sync with an owner, since it will get those slots back.
        """
        is_in_sync = self._view.me is not None and not self._view.me.out_of_sync
        is_holder = self._view.node in placement.holders(part)
        return is_in_sync and not is_holder and self._files.takes_parts

    def _is_put_off(self, node: str, part: Part) -> bool:
        """Whether to skip a copy to a member that only stands in during another's restart."""
        usual = self._usual_holders(self._task.now)
        self._awaited = self._awaited or usual
        return bool(usual) and node not in usual[slot_of_part(part)]

    # --- copying ----------------------------------------------------------------------------------

    def _start_copies(self, now: float) -> None:
        for copier in self._copiers:
            if self._to_copy and copier.is_idle:
                copier.start(self._copy_all(copier), now)

    def _copy_all(self, task: Task) -> Steps[None]:
        while self._to_copy and task.now >= max(self._throttle.due, self._rests_until):
            node, held = next(iter(self._to_copy))
            is_light = _is_small(held.part) and not self._background.has_clients(task.now)
            if not (is_light or task in self._copiers[:MAX_COPIES]):
                return
            evicts = self._to_copy.pop((node, held))
            version = self._view.version
            state = yield from self._copy(task, node, held, evicts)
            if state == PartState.STORED:
                self._background.copied.add(held.part.size_bytes, task.now)
                self._throttle.spend(work_of_part(held.part), task.now)
                if self._is_leaving:
                    self._background.progress.advance(("part", node, held.part), 0)
            else:
                self._throttle.spend(FILE_S, task.now)
            is_enough = self._is_leaving and not self._awaits_stand_ins
            if state in _FULL and held in self._table:
                repair = self._repair_of(held)
                self._record(held, _Repair(repair.state, (*repair.refused, node)))
            elif state in (PartState.BUSY, PartState.QUEUED) and held in self._table:
                self._deferred[held] = None
            elif state == PartState.STORED and is_enough and version == self._view.version:
                # Not only at its next turn: a stop would wait for another pass.
                self._table.unverified.pop(held, None)
            elif state == PartState.FAILED:  # each of the others would wait for a timeout, too
                self._to_copy = {to: how for to, how in self._to_copy.items() if to[0] != node}
            if state == PartState.STORED and held in self._repairs:
                self._rechecks[held] = None
            if state in (PartState.STORED, *_FULL):
                self._round_at = 0.0

    def _copy(self, task: Task, node: str, held: HeldPart, evicts: Evicts) -> Steps[int]:
        """Upload a part to a member as a client would, and return its `PartState` there.

        ``evicts`` says which values that member may evict to make room.
        """
        if held not in self._table:
            return PartState.ABSENT
        packed = held.part.pack()
        size_bytes = held.part.size_bytes
        value = self._table.values[held.part.id]
        hits = min(value.hits, MAX_SENT_HITS)

        def write(
            start: int, end: int, via: Via, body: bytes = b"", idle: bytes = b""
        ) -> Steps[PartMoved]:
            fields = MovePart(
                packed,
                start,
                end,
                via,
                is_write=True,
                evicts=evicts,
                cost=value.cost,
                hits=hits,
                is_copy=True,
                lease_s=value.lease_s,
                channel=idle,
                is_patient=True,
            )
            (reply,) = yield [ask(self._peers, node, Kind.MOVE_PART, fields, body)]
            answer = reply.fields if reply else None
            if not isinstance(answer, PartMoved):
                return PartMoved(PartState.FAILED)
            self._table.counts["large_values_displaced"] += answer.evicted
            self._rests_until = max(self._rests_until, end_of_rest(answer.rest_ms, task.now))
            return answer

        member = self._view.members.get(node)
        if member and not (_is_small(held.part) or self._detours.is_needed(node, task.now)):
            idle = self._channels.take(member, task.now) or b""
            answer = yield from write(0, size_bytes, Via.CHANNEL, idle=idle)
            if answer.state != PartState.READY:
                return answer.state
            state = yield from self._send(task, member, held, answer.ticket, idle)
            if state is not None:
                return state
        answer = PartMoved(PartState.READY)
        if not _is_small(held.part) or held in self._repairs:  # ask first where a refusal is costly
            answer = yield from write(0, 0, Via.RELAY)
        end = 0
        while answer.state == PartState.READY and end <= (start := answer.written) < size_bytes:
            end = min(start + bytes_of(1), size_bytes)
            (read,) = yield [partial(self._files.move, held, ColdMovePart(0, packed, start, end))]
            if read is None:
                return PartState.ABSENT
            answer = yield from write(start, end, Via.RELAY, bytes(read.data))
        self._table.counts["parts_copied"] += 1 if end == size_bytes == answer.written else 0
        return answer.state

    def _send(
        self, task: Task, member: Member, held: HeldPart, ticket: bytes, idle: bytes
    ) -> Steps[int | None]:
        """Send a part to a member over the channel named ``idle``, or over a new one.

        The result is a `PartState`, or None if no connection could be opened.
        """
        part = held.part
        sent = None
        if ticket:
            order = ColdMovePart(
                0, part.pack(), 0, part.size_bytes, ticket=ticket, to=member.address, channel=idle
            )
            (sent,) = yield [partial(self._files.move, held, order)]
            if sent is None:
                return PartState.ABSENT
        if not idle:
            self._detours.note(member.id, task.now, was_opened=sent is not None and sent.was_opened)
        if sent is None or not sent.was_opened:
            self._channels.discard(member, task.now)
            return None
        if not sent.is_complete:
            return PartState.FAILED
        self._table.counts["parts_copied"] += 1
        self._channels.add(member, read_ticket(ticket).secret, task.now)
        return PartState.STORED
