"""Copies each part (one file of a large value) to the other members that should store it.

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
changes. All other parts only wait in a queue, so a new map creates no object for them.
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
from .part_table import HeldPart, LargeValue, PartTable, disk_bytes_of

ROUND_PARTS = 64
PARTS_QUEUED_PER_TURN = 512  # the parts queued as unverified in one turn, after a new map
MAX_COPIES = 2  # under way
MAX_SMALL_COPIES = 8  # on a node without clients; their time goes into waiting, not into bytes
WORK_PER_FILE_S = 0.002  # the work of copying a part, beside that for its bytes
RETRY_S = 0.2  # after a round without progress
WRITER_HEAD_START_S = 0.5  # after a part has come: its writer is probably sending the other copies
NEW_PART_AGE_S = 2.0  # after which a part that is still unverified is reported
MAX_STAND_INS = 2  # members after the holders that are asked for a copy which one of those lacks
MAX_SENT_HITS = 2**31 - 1

_FULL_STATES = PartState.NO_ROOM, PartState.OVER_QUOTA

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


@dataclass(frozen=True, slots=True, kw_only=True)
class _Upload:
    """One attempt to copy a part to another member.

    Attributes:
        node: The receiver.
        hits: The value's hit count when the attempt began.
        evicts: What the receiver may evict to make room.
    """

    task: Task
    node: str
    held: HeldPart
    value: LargeValue
    hits: int
    evicts: Evicts


def work_of_part(part: Part) -> float:
    """Estimate the seconds of background work that sending or receiving this part takes."""
    return WORK_PER_FILE_S + work_of(part_bytes=part.size_bytes)


def _is_small(part: Part) -> bool:
    """Whether the part is copied by a single request, which is quicker than a channel."""
    return part.size_bytes <= bytes_of(1)


@dataclass(kw_only=True, eq=False, repr=False)
class Replicator:
    """Replicates this node's parts (the files of large values) to the members that lack them.

    It works in rounds. Each round takes parts from three queues, so that none starves another:
    those whose receivers were busy, those not checked yet, and those due for another check. For
    ``usual_holders``, see `TemporaryReplicas`.
    """

    view: MapView
    table: PartTable
    files: PartFiles
    peers: PeerRequests
    usual_holders: UsualHolders
    rule: SecondCopies
    background: BackgroundBudget

    def __post_init__(self) -> None:
        self._throttle = self.background.throttle()
        self._ticked_at = 0.0

        # The last tier map that was seen.
        self._map_version = 0
        self._layout: object = None  # its holders and their disks
        self._awaited_holders: Sequence[tuple[str, ...]] = ()  # copies are postponed for them

        # Verifying that other members have the parts.
        self._task = Task()
        self._next_round_at = 0.0
        self._pass = _Pass()
        self._parts_to_queue: Iterator[HeldPart | None] = iter(())  # as unverified, after a new map
        self._unqueued_count = 0  # about how many those are; 0 only if there are none
        self._rechecks: dict[HeldPart, None] = {}  # verified, but due for another check
        self._deferred: dict[HeldPart, None] = {}  # their receivers were busy in this round

        # Sending copies.
        self._copiers = [Task() for _ in range(MAX_SMALL_COPIES)]
        self._to_copy: dict[tuple[str, HeldPart], Evicts] = {}  # by receiver and part
        self._detours = Detours()
        self._channels = IdleChannels[bytes](lambda name: None)  # the cold process closes them
        self._rests_until = 0.0  # the end of the pause that receivers have asked for

        # Parts for which no member has room.
        self._repairs: dict[HeldPart, _Repair] = {}  # written by `_set_repair`
        self.stranded = 0  # how many of those are STRANDED
        self.keeps_last_copies = False  # this node is stopping, and a valuable part found no room

    # --- what others want to know -----------------------------------------------------------------

    @property
    def _is_leaving(self) -> bool:
        return self.view.me is None or not takes_parts(self.view.me)

    @property
    def _awaits_stand_ins(self) -> bool:
        """Whether only this node's disk is being drained, so there is time to make all replicas."""
        me = self.view.me
        return me is not None and not (me.is_placed or me.is_leaving) and self.files.is_readable

    @property
    def sole_parts(self) -> int:
        """The number of parts that might be lost if this node's disk were removed now.

        That is found out only once the tier map says that the disk is leaving. Until then all files
        count.
        """
        return self.pending + self.stranded if self._is_leaving else len(self.table)

    @property
    def pending(self) -> int:
        """The number of parts that may still have to be copied."""
        return self._unverified_count + (len(self.table.arriving) if self._is_leaving else 0)

    @property
    def _unverified_count(self) -> int:
        """The number of parts whose replicas are yet to be checked.

        It may be too high while files are still being queued after a cluster change.
        """
        table = self.table
        return min(len(table.unverified) + self._unqueued_count, len(table) - len(table.arriving))

    @property
    def missing(self) -> int:
        """The number of parts that may lack a copy, not counting those written just now."""
        # The writer of a fresh part is probably still sending its other copies.
        fresh_since = max(self._ticked_at - NEW_PART_AGE_S, self.view.applied_at)
        latest_parts = islice(reversed(self.table.unverified), MAX_FOUND_PARTS)
        fresh_parts = [held for held in latest_parts if held.written_at > fresh_since]
        return self._unverified_count - len(fresh_parts)

    @property
    def bytes_to_copy(self) -> int:
        """An estimate of what is left to send. Many unverified parts will need no copy."""
        if not (self._unverified_count and self.files.is_readable):
            return 0
        return self._queued_copy_bytes + self._pass.expected_bytes

    @property
    def _queued_copy_bytes(self) -> int:
        return sum([disk_bytes_of(held.part) for _, held in self._to_copy])

    @property
    def without_room(self) -> int:
        """The number of parts that lack a copy because no member has room for it, or takes it."""
        return len(self._repairs)

    @property
    def at_risk(self) -> Amount:
        """The number of costly or often-read large values that lack replicas, and their bytes.

        Only the under-replicated parts on this node count, and none if its disk is unreadable.
        """
        return self.table.at_risk.amount if self.files.is_readable else Amount(0, 0)

    @property
    def last_copies(self) -> Amount:
        """The number and size of the costly or often-read large values that may exist only here.

        These are the values in `at_risk`, or all such values if the cluster keeps no replicas.
        """
        if self.view.map.copies > 1 or (self._is_leaving and self.files.is_readable):
            return self.at_risk
        return self.table.worth_keeping.amount

    @property
    def is_busy(self) -> bool:
        """Whether replication work is due right now. Pending retries wait for a regular tick."""
        has_work = (self.table.unverified or self._rechecks) and self.files.is_readable
        return bool(self._unqueued_count or (has_work and self._next_round_at <= self._ticked_at))

    # --- what sets it to work ---------------------------------------------------------------------

    def use_map(self) -> None:
        """Recheck all parts' replicas after a cluster change, which may lose or move some."""
        if self._map_version != self.view.version:
            self._map_version = self.view.version
            self._start_over()

    def _start_over(self) -> None:
        """Queue all parts to have their copies verified again.

        Parts that are still unverified stay ahead, or frequent changes would starve the last ones.
        Only if copies have to move is the queue rebuilt, with the most valuable parts first.
        """
        tier_map = self.view.map
        disks = [(member.id, member.tier(Tier.COLD).generation) for member in tier_map.members]
        layout = holders_by_slot(tier_map), disks
        if layout != self._layout:
            self._layout = layout
            self.table.unverified.clear()

        # Forget the decisions that were made under the old map.
        self._awaited_holders = ()
        self._to_copy = {}
        self._repairs = {}
        self.stranded = 0
        self.keeps_last_copies = False

        self._next_round_at = 0.0
        self._parts_to_queue = self.table.parts_by_priority()
        self._unqueued_count = len(self.table)
        self._pass = _Pass(total_bytes=self.table.room_bytes)
        self._queue_some_unverified()

    def _queue_some_unverified(self) -> None:
        """After a cluster change, queue the next batch of parts to have their copies verified."""
        if not self._unqueued_count:
            return

        batch = list(islice(self._parts_to_queue, PARTS_QUEUED_PER_TURN))
        parts = [held for held in batch if held is not None]  # None stands for time spent sorting
        may_have_more = len(batch) == PARTS_QUEUED_PER_TURN
        if may_have_more:
            self._unqueued_count = max(self._unqueued_count - len(parts), 1)
        else:
            self._unqueued_count = 0
        self.table.mark_unverified(parts)

    def recheck(self, value: LargeValue) -> None:
        """Queue a check of the value's replicas, which also sends its hit count to their nodes."""
        if self.view.others_up:
            self._rechecks |= {
                held: None for held in value.parts if held.is_stored and held in self.table
            }

    def tick(self, now: float) -> None:
        """Continue with the queued copies. When they are done, verify the next batch of parts."""
        self._ticked_at = now

        # Copies may have been postponed for a restarting member that is no longer expected.
        if self._awaited_holders and self._awaited_holders != self.usual_holders(now):
            self._start_over()
        self._queue_some_unverified()
        self._start_copies(now)

        is_copying = self._to_copy or not all(copier.is_idle for copier in self._copiers)
        is_round_due = now >= max(self._next_round_at, self._throttle.next_batch_at)
        if is_round_due and self._task.is_idle and not is_copying:
            self._start_round(now)

    def _start_round(self, now: float) -> None:
        """Choose a batch of parts, and start to ask other members whether they have them."""
        table = self.table
        self._next_round_at = now + RETRY_S
        if not table.unverified:
            table.unverified.clear()  # a dict that was emptied item by item keeps its memory
        elif not (self.view.others_up or self._is_leaving or table.at_risk.amount.values):
            table.unverified.clear()  # there is no member to ask, and no risk to report

        # Parts whose receivers were busy (deferred parts) are retried first. Otherwise:
        # 1. A full member says BUSY, and looks for dead values before it evicts or refuses.
        # 2. We offer it all our other parts, and it forgets that this one has waited (`POLL_S`).
        # 3. It says BUSY again, for ever.
        idle_unverified = (
            held for held in table.unverified if not held.is_active(now, WRITER_HEAD_START_S)
        )
        queues = (self._deferred, idle_unverified, self._rechecks)
        self._deferred = {}
        batch = dict.fromkeys(held for queue in queues for held in islice(queue, ROUND_PARTS))

        if batch and self.view.incarnation and not self.view.map.is_stopped:
            self._throttle.spend(work_of(entries=len(batch)), now)
            self._task.start(self._verify(list(batch)), now)

    def forget(self, held: HeldPart) -> None:
        """Drop all records of a part that was removed from the table."""
        self._rechecks.pop(held, None)
        self._deferred.pop(held, None)
        self._set_repair(held, None)

    def _repair_of(self, held: HeldPart) -> _Repair:
        return self._repairs.get(held, _UNTRIED)

    def _set_repair(self, held: HeldPart, repair: _Repair | None) -> None:
        """Set a part's retry state, or clear it with None.

        This also updates ``stranded``, the number of files that no other member will take.
        """
        old_repair = self._repairs.pop(held, _UNTRIED)
        if old_repair.state is _Search.STRANDED:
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
        parts_by_node = defaultdict[str, list[Part]](list)
        for node, part in asked:
            parts_by_node[node].append(part)

        # This node answers for itself without a message.
        own_id = self.view.node
        local_parts = parts_by_node.pop(own_id, [])
        states: States = {(own_id, part): self.files.state_of(part) for part in local_parts}

        batches = [
            (node, parts[start : start + MAX_FOUND_PARTS])
            for node, parts in parts_by_node.items()
            for start in range(0, len(parts), MAX_FOUND_PARTS)
        ]
        replies = yield [
            ask(self.peers, node, Kind.FIND_PARTS, self._build_query(parts))
            for node, parts in batches
        ]
        for (node, parts), reply in zip(batches, replies, strict=True):
            if not reply or reply.map_version != placement.map.version:
                continue
            if isinstance(reply.fields, PartStates):
                states |= self._read_states(node, parts, reply.fields)

        is_map_current = placement.map.version == self.view.version
        return states if is_map_current else {}

    def _read_states(self, node: str, parts: list[Part], answer: PartStates) -> States:
        """Return a member's states of these parts, and end the values that it knows to be dead."""
        states: States = {}
        for part, state in zip(parts, answer.states, strict=False):
            would_refuse = state == PartState.ABSENT and not answer.takes_parts
            states[node, part] = PartState.NO_DISK if would_refuse else state
            if state == PartState.ENDED:
                self.table.end(part.id)
        return states

    def _build_query(self, parts: list[Part]) -> FindParts:
        """Build the request that asks a member for these parts, and tells it their hit counts."""
        values = [self.table.values.get(part.id) for part in parts]
        hit_counts = tuple([min(value.hits, MAX_SENT_HITS) if value else 0 for value in values])
        return FindParts(tuple([part.pack() for part in parts]), Use.NONE, hit_counts)

    def _verify(self, batch: list[HeldPart]) -> Steps[None]:
        """Find out which members have these parts, and start to send the missing copies."""
        table = self.table
        placement = self.files.placement
        self._requeue(batch)
        states = yield from self._gather_states(batch, placement)

        if placement.map.version == self.view.version:
            unverified_parts = {held for held in batch if held in table.unverified}
            for held in batch:
                if held in table:
                    self._act_on_answers(held, placement, states)

            # Update the progress of a handover, and the estimate of what is left to copy.
            if self._is_leaving and any(held not in table.unverified for held in unverified_parts):
                self.background.progress.advance("parts", self.pending)
            self._pass.seen_bytes += sum([disk_bytes_of(held.part) for held in unverified_parts])
            self._pass.lacking_bytes += self._queued_copy_bytes

        self._start_copies(self._task.now)

    def _requeue(self, batch: list[HeldPart]) -> None:
        """Update the queues for a batch of parts that is about to be verified."""
        unverified = self.table.unverified
        for held in batch:
            if held in unverified:
                # Move the part to the end, so that one silent member holds up no other parts.
                del unverified[held]
                unverified[held] = None
            elif held in self._repairs:
                # The members that were full may have room by now.
                self._set_repair(held, _Repair(self._repairs[held].state, refused=()))
            self._rechecks.pop(held, None)

    def _gather_states(self, batch: list[HeldPart], placement: PartPlacement) -> Steps[States]:
        """Ask the relevant members about these parts. A member that is silent counts as BUSY.

        This can take several rounds: if a member turns out to take no parts, another one may have
        to be asked instead.
        """
        states: States = {}
        while True:
            questions = [
                (node, held.part)
                for held in batch
                for node in self._members_to_ask(held, placement, states)
                if (node, held.part) not in states
            ]
            if not questions:
                return states

            states |= dict.fromkeys(questions, PartState.BUSY)
            states |= yield from self.find(questions, placement)

    def _act_on_answers(self, held: HeldPart, placement: PartPlacement, states: States) -> None:
        """Use the members' answers to mark a part as replicated, or to queue its copies."""
        table = self.table
        repair = self._repair_of(held)
        if repair.state is _Search.STRANDED:  # no member took the part last time, so try again
            self._set_repair(held, _Repair(_Search.INSISTING, repair.refused))
        is_retry = held in self._repairs and not self._is_leaving

        self._record_copy_count(held, placement, states)
        if slot_of_part(held.part) in self.rule.extra_slots:
            table.extra[held] = None

        is_done = table.has_ended(held.part.id) or self._order_copies(held, placement, states)
        if is_done:
            self._mark_verified(held, was_refused=bool(repair.refused))
        elif not is_retry:  # nobody should wait for another attempt at a copy that was declined
            table.unverified[held] = None

    def _mark_verified(self, held: HeldPart, *, was_refused: bool) -> None:
        """Record that a part needs no further work for now.

        Its retry state is kept if a full member has refused it, or no member takes it at all.
        """
        unverified = self.table.unverified

        # Start the next round at once only for real repair work. A few new parts and rechecks wait
        # for the regular round, or writes and hits would keep the shard ticking.
        is_repair = held in unverified and not held.is_active(self._task.now, NEW_PART_AGE_S)
        has_backlog = max(len(unverified), len(self._rechecks)) >= ROUND_PARTS
        if is_repair or has_backlog:
            self._next_round_at = 0.0

        unverified.pop(held, None)
        if not was_refused and self._repair_of(held).state is not _Search.STRANDED:
            self._set_repair(held, None)

    def _members_to_ask(
        self, held: HeldPart, placement: PartPlacement, states: States
    ) -> list[str]:
        """Return the members to ask whether they have a part: at first, those that should.

        If their answers (``states``) show too few copies of a costly or often-read value, the
        result includes the members to which the client may have uploaded the file instead.
        """
        part = held.part
        targets = self._targets(held, placement, states)
        have_all_answered = all((node, part) in states for node in targets)
        if not have_all_answered:
            return targets

        value = self.table.values.get(part.id)
        if value and value.is_valuable and self._has_too_few_copies(part, placement, states):
            return self._likely_holders(part, placement)
        return targets

    def _likely_holders(self, part: Part, placement: PartPlacement) -> list[str]:
        """Return the other members that probably have the part, and count as its replicas."""
        takers = placement.takers(part)[: len(placement.holders(part)) + MAX_STAND_INS]
        return [node for node in takers if node != self.view.node and node in placement.durable]

    def _has_too_few_copies(self, part: Part, placement: PartPlacement, states: States) -> bool:
        """Return whether the members' answers show fewer copies of the part than are needed."""
        reported_states = [
            states.get((node, part)) for node in self._likely_holders(part, placement)
        ]
        return reported_states.count(PartState.STORED) < others_needed(self.view.me, placement.map)

    def _record_copy_count(self, held: HeldPart, placement: PartPlacement, states: States) -> None:
        """Record whether the part is under-replicated, unless a copy may be on its way."""
        part = held.part
        if not self._has_too_few_copies(part, placement, states):
            self.table.note_copies(held, is_short=False)
            return

        reported_states = {states[node, part] for node in self._targets(held, placement, states)}
        # The writer of a new part is probably still sending its other copies.
        is_new = PartState.ABSENT in reported_states and held.is_active(
            self._task.now, NEW_PART_AGE_S
        )
        may_be_arriving = PartState.ARRIVING in reported_states or PartState.BUSY in reported_states
        if not (is_new or may_be_arriving):
            self.table.note_copies(held, is_short=True)

    def _targets(self, held: HeldPart, placement: PartPlacement, states: States) -> list[str]:
        """Return the other members that should have a copy of this part.

        These are the members to which it is assigned, except those that are full or have no working
        disk. If that leaves none and this node is leaving, it is the next member that can take it.
        """
        part = held.part
        full_members = self._repair_of(held).refused
        candidates = [
            node
            for node in placement.takers(part)
            if node != self.view.node and node not in full_members
            if states.get((node, part)) not in (PartState.NO_DISK, PartState.OUT)
        ]

        assigned_members = [node for node in candidates if node in placement.holders(part)]
        if assigned_members:
            return assigned_members
        return candidates[:1] if self._is_leaving else []

    def _order_copies(self, held: HeldPart, placement: PartPlacement, states: States) -> bool:
        """Queue transfers to the members that lack a part. Return True if no work remains."""
        part = held.part
        targets = self._targets(held, placement, states)
        receivers = [node for node in targets if states[node, part] != PartState.STORED]

        if self._is_leaving and receivers == targets:  # no member that stays has the part
            return self._order_last_copy(held, targets, states)
        if self._is_leaving and not self._awaits_stand_ins:
            return True  # one copy that stays is enough: its node makes the others

        is_fully_replicated_elsewhere = not receivers and len(targets) >= placement.map.copies
        if is_fully_replicated_elsewhere and self._is_surplus(part, placement):
            self.table.remove(held)

        receivers = [node for node in receivers if not self._is_copy_postponed(node, part)]
        for node in receivers:
            if self._can_send(states[node, part]):
                self._to_copy[node, held] = self.rule.evicts(
                    node, slot_of_part(part), self._task.now
                )
        return not receivers

    def _order_last_copy(self, held: HeldPart, targets: list[str], states: States) -> bool:
        """Queue a copy of a part that only this leaving node has. Return True if all is done.

        For a valuable part, members are first asked to use only the room that they can spare. If
        all refuse, this node insists, and they may evict as they would for a write.
        """
        part = held.part
        if not targets:
            return self._handle_no_receiver(held)

        receiver = targets[0]
        if not self._can_send(states[receiver, part]):
            return False

        if not self._is_insisting(held):
            evicts = self.rule.evicts(receiver, slot_of_part(part), self._task.now)
        elif stops_with_disk(self.view.me):  # the part will come back with this node's disk
            evicts = Evicts.CHEAP
        else:
            evicts = Evicts.ALWAYS
        self._to_copy[receiver, held] = evicts
        return False

    def _handle_no_receiver(self, held: HeldPart) -> bool:
        """Handle a last copy that no member takes. Return True if nothing is left to try."""
        if not self._is_insisting(held):
            # Ask all members again, and this time allow them to evict more.
            self._set_repair(held, _Repair(_Search.INSISTING, refused=()))
            return False

        full_members = self._repair_of(held).refused
        stays_on_this_disk = stops_with_disk(self.view.me) and bool(full_members)
        if not stays_on_this_disk:
            self._set_repair(held, _Repair(_Search.STRANDED, full_members))
        elif self.table.values[held.part.id].is_valuable:
            self.keeps_last_copies = True
        return True

    def _is_insisting(self, held: HeldPart) -> bool:
        """Return whether the receiver of this part's last copy may evict as for a write."""
        is_cheap = not self.table.values[held.part.id].is_valuable
        return is_cheap or self._repair_of(held).state is _Search.INSISTING

    def _can_send(self, receiver_state: int) -> bool:
        """Return whether a part can be sent now to a member that reports this `PartState`."""
        is_wanted = receiver_state in (PartState.ABSENT, PartState.ARRIVING)
        return is_wanted and self.files.is_readable

    def _is_surplus(self, part: Part, placement: PartPlacement) -> bool:
        """Return whether this node may delete a part because it is assigned to other nodes.

        It may not while it is out of sync with an owner, since it will get those slots back.
        """
        is_in_sync = self.view.me is not None and not self.view.me.out_of_sync
        is_holder = self.view.node in placement.holders(part)
        return is_in_sync and not is_holder and self.files.takes_parts

    def _is_copy_postponed(self, node: str, part: Part) -> bool:
        """Return whether to skip a copy to a member that only stands in for a restarting one."""
        usual_holders = self.usual_holders(self._task.now)  # empty unless a member is restarting
        if not self._awaited_holders:
            self._awaited_holders = usual_holders
        return bool(usual_holders) and node not in usual_holders[slot_of_part(part)]

    # --- copying ----------------------------------------------------------------------------------

    def _start_copies(self, now: float) -> None:
        """Set idle tasks to work on the queued copies."""
        for copier in self._copiers:
            if self._to_copy and copier.is_idle:
                copier.start(self._copy_queued_parts(copier), now)

    def _copy_queued_parts(self, task: Task) -> Steps[None]:
        """Send queued copies one after the other, until none is left or a pause is due."""
        while self._to_copy and task.now >= max(self._throttle.next_batch_at, self._rests_until):
            node, held = next(iter(self._to_copy))

            # Only a few tasks may copy at once, except for small parts on a node without clients.
            is_unlimited = _is_small(held.part) and not self.background.has_clients(task.now)
            if not (is_unlimited or task in self._copiers[:MAX_COPIES]):
                return

            evicts = self._to_copy.pop((node, held))
            map_version = self.view.version
            state = yield from self._copy_part(task, node, held, evicts)
            if state == PartState.STORED:
                self._handle_copied(node, held, map_version, task.now)
            else:
                self._handle_not_copied(node, held, state, task.now)

    def _handle_copied(self, node: str, held: HeldPart, map_version: int, now: float) -> None:
        """Record that a member has stored a copy, which was begun under ``map_version``."""
        self.background.copied.add(held.part.size_bytes, now)
        self._throttle.spend(work_of_part(held.part), now)

        if self._is_leaving:
            self.background.progress.advance(("part", node, held.part), 0)
            # One copy is enough for a node that leaves. Count the part as verified right away, or
            # the stop would have to wait for another pass over all parts.
            if not self._awaits_stand_ins and map_version == self.view.version:
                self.table.unverified.pop(held, None)

        if held in self._repairs:
            self._rechecks[held] = None
        self._next_round_at = 0.0

    def _handle_not_copied(self, node: str, held: HeldPart, state: int, now: float) -> None:
        """Plan what to do after a member has answered a copy with a state other than STORED."""
        self._throttle.spend(WORK_PER_FILE_S, now)
        is_still_held = held in self.table

        if state in _FULL_STATES:
            if is_still_held:
                repair = self._repair_of(held)
                self._set_repair(held, _Repair(repair.state, (*repair.refused, node)))
            self._next_round_at = 0.0  # look for another member at once
        elif state in (PartState.BUSY, PartState.QUEUED) and is_still_held:
            self._deferred[held] = None
        elif state == PartState.FAILED:
            # Drop the other copies to this member, as each would wait for a timeout too.
            self._to_copy = {
                (receiver, queued_part): evicts
                for (receiver, queued_part), evicts in self._to_copy.items()
                if receiver != node
            }

    def _copy_part(self, task: Task, node: str, held: HeldPart, evicts: Evicts) -> Steps[int]:
        """Upload a part to a member as a client would, and return its `PartState` there.

        ``evicts`` says which values that member may evict to make room.
        """
        if held not in self.table:
            return PartState.ABSENT

        value = self.table.values[held.part.id]
        upload = _Upload(
            task=task,
            node=node,
            held=held,
            value=value,
            hits=min(value.hits, MAX_SENT_HITS),
            evicts=evicts,
        )

        # Prefer a direct connection (a channel) between the two disk processes.
        member = self.view.members.get(node)
        if member and not _is_small(held.part) and not self._detours.is_needed(node, task.now):
            idle_channel = self._channels.take(member, task.now) or b""
            answer = yield from self._request_write(
                upload, 0, held.part.size_bytes, Via.CHANNEL, channel=idle_channel
            )
            if answer.state != PartState.READY:
                return answer.state

            state = yield from self._send_over_channel(
                task, member, held, answer.ticket, idle_channel
            )
            if state is not None:
                return state

        return (yield from self._relay(upload))

    def _relay(self, upload: _Upload) -> Steps[int]:
        """Send a part in ordinary requests, a piece at a time. Return its `PartState` there."""
        held = upload.held
        size_bytes = held.part.size_bytes

        # If a refusal would waste much work, or is likely, first ask with an empty write.
        answer = PartMoved(PartState.READY)
        if not _is_small(held.part) or held in self._repairs:
            answer = yield from self._request_write(upload, 0, 0, Via.RELAY)

        # The receiver says where to continue. Stop if it has less than was already sent.
        sent_bytes = 0
        while answer.state == PartState.READY and sent_bytes <= answer.written < size_bytes:
            start = answer.written
            end = min(start + bytes_of(1), size_bytes)
            command = ColdMovePart(request_id=0, part=held.part.pack(), start=start, end=end)
            (piece,) = yield [partial(self.files.start_transfer, held, command)]
            if piece is None:
                return PartState.ABSENT

            answer = yield from self._request_write(
                upload, start, end, Via.RELAY, body=bytes(piece.data)
            )
            sent_bytes = end

        if sent_bytes == size_bytes and answer.written == size_bytes:
            self.table.counts["parts_copied"] += 1
        return answer.state

    def _request_write(
        self,
        upload: _Upload,
        start: int,
        end: int,
        via: Via,
        *,
        body: bytes = b"",
        channel: bytes = b"",
    ) -> Steps[PartMoved]:
        """Ask the receiver to write a range of the part's bytes, and return its answer.

        The bytes are in ``body``, or follow over a direct connection; ``channel`` names an open
        one. Without a valid answer, the result has the state FAILED.
        """
        request = MovePart(
            upload.held.part.pack(),
            start,
            end,
            via,
            is_write=True,
            evicts=upload.evicts,
            cost=upload.value.cost,
            hits=upload.hits,
            is_copy=True,
            lease_s=upload.value.lease_s,
            channel=channel,
            is_patient=True,
        )
        (reply,) = yield [ask(self.peers, upload.node, Kind.MOVE_PART, request, body)]
        answer = reply.fields if reply else None
        if not isinstance(answer, PartMoved):
            return PartMoved(PartState.FAILED)

        self.table.counts["large_values_displaced"] += answer.evicted
        requested_pause_end = end_of_rest(answer.rest_ms, upload.task.now)
        self._rests_until = max(self._rests_until, requested_pause_end)
        return answer

    def _send_over_channel(
        self, task: Task, member: Member, held: HeldPart, ticket: bytes, idle_channel: bytes
    ) -> Steps[int | None]:
        """Send a part over a direct connection: ``idle_channel``, or a new one if that is empty.

        Returns:
            The part's `PartState` on the member, or None if no connection could be opened.
        """
        part = held.part
        outcome = None
        if ticket:  # a member without a direct port gives no ticket
            command = ColdMovePart(
                request_id=0,
                part=part.pack(),
                start=0,
                end=part.size_bytes,
                ticket=ticket,
                to=member.address,
                channel=idle_channel,
            )
            (outcome,) = yield [partial(self.files.start_transfer, held, command)]
            if outcome is None:
                return PartState.ABSENT

        if not idle_channel:  # remember whether new connections to this member work
            was_opened = outcome is not None and outcome.was_opened
            self._detours.note(member.id, task.now, was_opened=was_opened)
        if outcome is None or not outcome.was_opened:
            self._channels.discard(member, task.now)
            return None
        if not outcome.is_complete:
            return PartState.FAILED

        self.table.counts["parts_copied"] += 1
        self._channels.add(member, read_ticket(ticket).secret, task.now)
        return PartState.STORED
