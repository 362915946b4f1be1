"""Makes sure that each part (file) of a large value is on all nodes that should store it.

A part is one file of the value, and its holders are the nodes that should store it. A part is
*unverified* until all of them have confirmed that they do. It is *stranded* if this node is
leaving, and no other node will take it.

Each node asks the holders of its parts whether they have them. A node that is leaving first gets
its parts onto nodes that stay.

    unverified --all holders have it--> verified; dropped here if this node is not one of them
       ^   '--one lacks it--> copied there, from cold process to cold process --.
       '--- a new map, or the part's turn has come again <----------------------'

Whoever has a part pushes it, as in OpenStack Swift's replicator. So backfill, handoff and drain are
one mechanism, and a node without parts sends nothing. A node or disk leaves only when each of its
parts is on a node that stays (`sole_parts`). A drained disk also waits for its
stand-ins.

The most valuable parts go first. `second_copies.py` says what they may evict. The last copy of a
part is worth as much as a new write, but a valuable one first looks for a node with room to spare.

A part for which a copy finds no room has a `_RetryState`, until it has its copies or the map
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
from tiercluster.node.store.background import BackgroundBudget, end_of_pause, estimate_work_s
from tiercluster.node.store.second_copies import SecondCopies, stops_with_disk
from tiercluster.operations.parts import Part, bytes_of
from tiercluster.operations.ranking import Amount
from tiercluster.tiermap import AdminState, Member, Tier, needs_stand_ins

from .files import PartFiles
from .part_table import HeldPart, LargeValue, PartTable, disk_bytes_of

PARTS_PER_ROUND = 64
PARTS_QUEUED_PER_TURN = 512  # the parts queued as unverified in one turn, after a new map
MAX_COPIES = 2  # under way
MAX_SMALL_COPIES = 8  # on a node without clients; their time goes into waiting, not into bytes
WORK_PER_FILE_S = 0.002  # the work of copying a part, beside that for its bytes
RETRY_S = 0.2  # after a round without progress
WRITER_HEAD_START_S = 0.5  # after a part has come: its writer is probably sending the other copies
NEW_PART_AGE_S = 2.0  # after which a part that is still unverified is reported
MAX_STAND_INS = 2  # nodes after the holders that are asked for a copy which one of those lacks
MAX_SENT_HITS = 2**31 - 1

_FULL_STATES = PartState.NO_ROOM, PartState.OVER_QUOTA

UsualHolders = Callable[[float], Sequence[tuple[str, ...]]]
States = dict[tuple[str, Part], int]  # by node and part; no key: not known


class _SearchStage(Enum):
    """The stage of the search for a node with disk space for a copy of a part.

    Only a node that is leaving gets beyond ASKING.

    ASKING --no member takes the last copy--> INSISTING --still none does--> STRANDED
                                                  ^--------its next turn--------'
    """

    ASKING = auto()  # the receiver may evict only what it would for a redundant copy
    # The receiver may evict as for a write, as it does at once for a cheap value's last copy.
    INSISTING = auto()
    STRANDED = auto()  # no node takes the part, so it is lost if this disk leaves


@dataclass(frozen=True, slots=True)
class _RetryState:
    """The retry state of a part that could not be replicated for lack of disk space.

    Attributes:
        stage: What the next copy may evict, or that no node is left to ask.
        full_nodes: The nodes that had no room. They are skipped until the next attempt.
    """

    stage: _SearchStage = _SearchStage.ASKING
    full_nodes: tuple[str, ...] = ()


_UNTRIED = _RetryState()


@dataclass(slots=True)
class _CheckProgress:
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
    """One attempt to copy a part to another node.

    Attributes:
        node: The receiver.
        hits: The value's hit count when the attempt began.
        evicts: What the receiver may evict to make room.
    """

    task: Task
    node: str
    held_part: HeldPart
    value: LargeValue
    hits: int
    evicts: Evicts


def estimate_part_work_s(part: Part) -> float:
    """Estimate the seconds of background work that sending or receiving this part takes."""
    return WORK_PER_FILE_S + estimate_work_s(part_bytes=part.size_bytes)


def _is_small(part: Part) -> bool:
    """Whether the part is copied by a single request, which is quicker than a channel."""
    return part.size_bytes <= bytes_of(1)


@dataclass(kw_only=True, eq=False, repr=False)
class Replicator:
    """Replicates this node's parts to the peers that lack them.

    It works in rounds. Each round takes parts from three queues, so that none starves another:
    those whose receivers were busy, those not checked yet, and those due for another check. For
    ``usual_holders``, see `TemporaryReplicas`.
    """

    view: MapView
    table: PartTable
    files: PartFiles
    peers: PeerRequests
    usual_holders: UsualHolders
    copy_rules: SecondCopies
    background: BackgroundBudget

    def __post_init__(self) -> None:
        self._throttle = self.background.throttle()
        self._ticked_at = 0.0

        # The last tier map that was seen.
        self._map_version = 0
        self._holders_and_disks: object = None  # kept only to notice when they change
        # While a node restarts, its parts are not copied elsewhere. This has each slot's nodes.
        self._holders_before_restart: Sequence[tuple[str, ...]] = ()

        # Verifying that other nodes have the parts.
        self._task = Task()
        self._next_round_at = 0.0
        self._check_progress = _CheckProgress()
        # After a new map, all parts are queued as unverified again, a batch at a time.
        self._parts_to_queue: Iterator[HeldPart | None] = iter(())
        self._left_to_queue_count = 0  # about how many are left to queue; 0 only if there are none
        self._rechecks: dict[HeldPart, None] = {}  # verified, but due for another check
        self._parts_with_busy_receiver: dict[HeldPart, None] = {}

        # Sending copies.
        self._copiers = [Task() for _ in range(MAX_SMALL_COPIES)]
        self._queued_copies: dict[tuple[str, HeldPart], Evicts] = {}  # by receiver and part
        self._detours = Detours()  # the peers to which direct connections have recently failed
        self._channels = IdleChannels[bytes](lambda name: None)  # open connections to peers' disks
        self._paused_until = 0.0  # the end of the pause that receivers have asked for

        # Parts for which no node has room.
        self._retry_states: dict[HeldPart, _RetryState] = {}
        self.stranded_count = 0  # how many of those will be lost when this node leaves
        self.keeps_last_copies = False  # this node is stopping, and a valuable part found no room

    # --- what others want to know -----------------------------------------------------------------

    @property
    def _is_leaving(self) -> bool:
        return self.view.me is None or not takes_parts(self.view.me)

    @property
    def _waits_for_all_replicas(self) -> bool:
        """Whether stand-ins replace this node's disk, which does not just return from a stop."""
        me = self.view.me
        if me is None or me.disk_counts_as_copy or not self.files.is_readable:
            return False
        return me.disk.admin is not AdminState.IN or not me.is_leaving

    @property
    def sole_parts(self) -> int:
        """The number of parts that might be lost if this node's disk were removed now.

        That is found out only once the tier map says that the disk is leaving, and which disks
        replace it. Until then all files count.
        """
        me = self.view.me
        lacks_stand_ins = me is not None and needs_stand_ins(self.view.map, me)
        if not self._is_leaving or lacks_stand_ins:
            return len(self.table)
        return self.pending + self.stranded_count

    @property
    def pending(self) -> int:
        """The number of parts that may still have to be copied."""
        return self._unverified_count + (len(self.table.arriving) if self._is_leaving else 0)

    @property
    def _unverified_count(self) -> int:
        """The number of parts whose replicas are yet to be checked.

        It may be too high while files are still being queued after a new map.
        """
        table = self.table
        return min(
            len(table.unverified) + self._left_to_queue_count, len(table) - len(table.arriving)
        )

    @property
    def missing(self) -> int:
        """The number of parts that may lack a copy, not counting those written just now."""
        # The writer of a fresh part is probably still sending its other copies. A part is fresh if
        # it was written a moment ago, and under the current map.
        fresh_since = max(self._ticked_at - NEW_PART_AGE_S, self.view.applied_at)
        latest_parts = islice(reversed(self.table.unverified), MAX_FOUND_PARTS)
        fresh_parts = [
            held_part for held_part in latest_parts if held_part.written_at > fresh_since
        ]
        return self._unverified_count - len(fresh_parts)

    @property
    def bytes_to_copy(self) -> int:
        """An estimate of what is left to send. Many unverified parts will need no copy."""
        if not (self._unverified_count and self.files.is_readable):
            return 0
        return self._queued_copy_bytes + self._check_progress.expected_bytes

    @property
    def _queued_copy_bytes(self) -> int:
        return sum([disk_bytes_of(held_part.part) for _, held_part in self._queued_copies])

    @property
    def without_room(self) -> int:
        """The number of parts that lack a copy because no node has room for it, or takes it."""
        return len(self._retry_states)

    @property
    def at_risk(self) -> Amount:
        """The number of valuable large values that have too few copies, and their bytes.

        Only the under-replicated parts on this node count, and none if its disk is unreadable.
        """
        return self.table.at_risk.amount if self.files.is_readable else Amount(0, 0)

    @property
    def last_copies(self) -> Amount:
        """The number and size of the valuable large values that may exist only here.

        These are the values in `at_risk`, or all such values if the cluster keeps no replicas.
        """
        if self.view.map.copies > 1 or (self._is_leaving and self.files.is_readable):
            return self.at_risk
        return self.table.valuable_values.amount

    @property
    def is_busy(self) -> bool:
        """Whether replication work is due right now. Pending retries wait for a regular tick."""
        has_work = (self.table.unverified or self._rechecks) and self.files.is_readable
        is_round_due = self._next_round_at <= self._ticked_at
        return bool(self._left_to_queue_count or (has_work and is_round_due))

    # --- what sets it to work ---------------------------------------------------------------------

    def use_map(self) -> None:
        """Check the copies of all parts again, because a new map may lose or move some."""
        if self._map_version != self.view.version:
            self._map_version = self.view.version
            self._restart_verification()

    def _restart_verification(self) -> None:
        """Queue all parts to have their replicas checked again, after a change of the tier map."""
        # If the parts now belong on other disks, start over with the most valuable parts. Otherwise
        # leave the unchecked parts at the front of the queue. If every new map restarted the queue,
        # frequent changes could keep the parts at its end from ever being checked.
        tier_map = self.view.map
        disks = [(member.id, member.tier(Tier.COLD).generation) for member in tier_map.members]
        holders_and_disks = holders_by_slot(tier_map), disks
        if holders_and_disks != self._holders_and_disks:
            self._holders_and_disks = holders_and_disks
            self.table.unverified.clear()

        # Forget the decisions that were made under the old map.
        self._holders_before_restart = ()
        self._queued_copies = {}
        self._retry_states = {}
        self.stranded_count = 0
        self.keeps_last_copies = False

        # The parts are queued a batch at a time, beginning now.
        self._skip_pause_before_next_round()
        self._parts_to_queue = self.table.parts_by_priority()
        self._left_to_queue_count = len(self.table)
        self._check_progress = _CheckProgress(total_bytes=self.table.room_bytes)
        self._queue_some_unverified()

    def _queue_some_unverified(self) -> None:
        """After a new map, queue the next batch of parts to have their copies verified."""
        if not self._left_to_queue_count:
            return

        batch = list(islice(self._parts_to_queue, PARTS_QUEUED_PER_TURN))
        # The batch also has None items, which stand for time spent sorting.
        parts = [held_part for held_part in batch if held_part is not None]
        may_have_more = len(batch) == PARTS_QUEUED_PER_TURN
        if may_have_more:
            # The count is only an estimate, and must not reach 0 before the last batch.
            self._left_to_queue_count = max(self._left_to_queue_count - len(parts), 1)
        else:
            self._left_to_queue_count = 0
        self.table.mark_unverified(parts)

    def recheck(self, value: LargeValue) -> None:
        """Queue a check of the value's replicas, which also sends its hit count to their nodes."""
        if self.view.others_up:
            self._rechecks |= {
                held_part: None
                for held_part in value.parts
                if held_part.is_stored and held_part in self.table
            }

    def tick(self, now: float) -> None:
        """Continue with the queued copies. When they are done, verify the next batch of parts."""
        self._ticked_at = now

        # Copies are postponed while a node restarts. Once that is over, check all parts again.
        if self._holders_before_restart and self._holders_before_restart != self.usual_holders(now):
            self._restart_verification()
        self._queue_some_unverified()
        self._start_copies(now)

        is_copying = self._queued_copies or not all(copier.is_idle for copier in self._copiers)
        is_round_due = now >= max(self._next_round_at, self._throttle.next_batch_at)
        if is_round_due and self._task.is_idle and not is_copying:
            self._start_round(now)

    def _skip_pause_before_next_round(self) -> None:
        self._next_round_at = 0.0

    def _start_round(self, now: float) -> None:
        """Choose a batch of parts, and start to ask other nodes whether they have them."""
        self._next_round_at = now + RETRY_S

        # Without peers, check parts only if the lack of replicas has to be reported.
        unverified = self.table.unverified
        has_peers = bool(self.view.others_up)
        has_risk_to_report = self._is_leaving or self.table.at_risk.amount.values > 0
        is_worth_checking = has_peers or has_risk_to_report
        if not unverified or not is_worth_checking:
            unverified.clear()  # this also frees the memory of a dict that was emptied item by item

        # Take some parts from each of three queues, first those with busy receivers. Otherwise:
        # 1. A full peer answers BUSY, and gives its garbage collector a moment to free space.
        # 2. We offer all other parts first, so the peer forgets that this one has waited.
        # 3. The peer starts waiting anew at each offer, and never takes the part.
        retries = self._parts_with_busy_receiver
        self._parts_with_busy_receiver = {}

        # The writer of a very new part is probably still sending the other copies itself.
        older_parts = (
            held_part
            for held_part in self.table.unverified
            if not held_part.is_active(now, WRITER_HEAD_START_S)
        )
        queues = (retries, older_parts, self._rechecks)
        batch = [held_part for queue in queues for held_part in islice(queue, PARTS_PER_ROUND)]
        batch = list(dict.fromkeys(batch))  # without duplicates

        has_joined = bool(self.view.incarnation)
        if batch and has_joined and not self.view.map.is_stopped:
            self._throttle.spend(estimate_work_s(entries=len(batch)), now)
            self._task.start(self._verify(batch), now)

    def forget(self, held_part: HeldPart) -> None:
        """Drop all records of a part that was removed from the table."""
        self._rechecks.pop(held_part, None)
        self._parts_with_busy_receiver.pop(held_part, None)
        self._set_retry_state(held_part, None)

    def _retry_state_of(self, held_part: HeldPart) -> _RetryState:
        return self._retry_states.get(held_part, _UNTRIED)

    def _set_retry_state(self, held_part: HeldPart, retry_state: _RetryState | None) -> None:
        """Set a part's retry state, or clear it with None.

        This also updates ``stranded_count``, the number of parts that no other node will take.
        """
        old_state = self._retry_states.pop(held_part, _UNTRIED)
        if old_state.stage is _SearchStage.STRANDED:
            self.stranded_count -= 1

        if retry_state is not None:
            self._retry_states[held_part] = retry_state
            if retry_state.stage is _SearchStage.STRANDED:
                self.stranded_count += 1

    # --- verifying --------------------------------------------------------------------------------

    def find(self, asked: Iterable[tuple[str, Part]], placement: PartPlacement) -> Steps[States]:
        """Ask nodes whether they have parts, and return the `PartState` by node and part.

        ``asked`` has pairs of a node and a part. A node is left out of the result if it has not
        answered, or has another tier map than ``placement``. If this node's own map has changed
        meanwhile, the result is empty.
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
            answer = reply.fields
            if not isinstance(answer, PartStates):
                continue

            for part, state in zip(parts, answer.states, strict=False):
                would_refuse = state == PartState.ABSENT and not answer.takes_parts
                states[node, part] = PartState.NO_DISK if would_refuse else state
                if state == PartState.ENDED:
                    self.table.mark_dead(part.id)  # the node knows that the value is dead

        is_map_current = placement.map.version == self.view.version
        return states if is_map_current else {}

    def _build_query(self, parts: list[Part]) -> FindParts:
        """Build the request that asks a node for these parts, and tells it their hit counts."""
        values = [self.table.values.get(part.id) for part in parts]
        hit_counts = tuple([min(value.hits, MAX_SENT_HITS) if value else 0 for value in values])
        return FindParts(tuple([part.pack() for part in parts]), Use.NONE, hit_counts)

    def _verify(self, batch: list[HeldPart]) -> Steps[None]:
        """Find out which nodes have these parts, and start to send the missing copies."""
        table = self.table
        placement = self.files.placement

        # Update the queues.
        unverified = table.unverified
        for held_part in batch:
            if held_part in unverified:
                # Move the part to the end, so that one silent node holds up no other parts.
                del unverified[held_part]
                unverified[held_part] = None
            elif held_part in self._retry_states:
                # No node had room for this part. Forget which nodes were full, to ask them again.
                stage = self._retry_states[held_part].stage
                self._set_retry_state(held_part, _RetryState(stage, full_nodes=()))
            self._rechecks.pop(held_part, None)

        states = yield from self._gather_states(batch, placement)

        # The answers are outdated if the tier map has changed while we were waiting for them.
        if placement.map.version == self.view.version:
            unverified_parts = {held_part for held_part in batch if held_part in table.unverified}
            for held_part in batch:
                if held_part in table:
                    self._act_on_answers(held_part, placement, states)

            # A node that is leaving keeps waiting for its copies only while they make progress.
            has_verified_any = any(
                held_part not in table.unverified for held_part in unverified_parts
            )
            if self._is_leaving and has_verified_any:
                self.background.progress.advance("parts", self.pending)

            # These two sums give the estimate of how much is left to copy.
            checked_bytes = sum([disk_bytes_of(held_part.part) for held_part in unverified_parts])
            self._check_progress.seen_bytes += checked_bytes
            self._check_progress.lacking_bytes += self._queued_copy_bytes

        self._start_copies(self._task.now)

    def _gather_states(self, batch: list[HeldPart], placement: PartPlacement) -> Steps[States]:
        """Ask the relevant nodes about these parts. A node that is silent counts as BUSY.

        This can take several rounds: if a node turns out to take no parts, another one may have
        to be asked instead.
        """
        states: States = {}
        while True:
            questions = [
                (node, held_part.part)
                for held_part in batch
                for node in self._nodes_to_ask(held_part, placement, states)
                if (node, held_part.part) not in states
            ]
            if not questions:
                return states

            # Enter BUSY for each question first. The answers that arrive then replace it.
            states |= dict.fromkeys(questions, PartState.BUSY)
            states |= yield from self.find(questions, placement)

    def _act_on_answers(
        self, held_part: HeldPart, placement: PartPlacement, states: States
    ) -> None:
        """Use the nodes' answers about a part to mark it as replicated, or to queue copies.

        ``states`` has what each node has reported about the part.
        """
        retry_state = self._retry_state_of(held_part)
        if retry_state.stage is _SearchStage.STRANDED:
            # No node took the part last time. Try again, and insist that the receivers make room.
            self._set_retry_state(
                held_part, _RetryState(_SearchStage.INSISTING, retry_state.full_nodes)
            )

        # Do not queue a part as unverified again if its receivers were full. They may stay full,
        # and a drain or a repair would then wait forever for that queue to become empty. Only a
        # leaving node keeps trying.
        has_found_no_room = held_part in self._retry_states
        may_check_again = self._is_leaving or not has_found_no_room

        self._record_copy_count(held_part, placement, states)
        is_stored_for_absent_node = slot_of_part(held_part.part) in self.copy_rules.extra_slots
        if is_stored_for_absent_node:
            self.table.extra_copies[held_part] = None

        if self.table.is_dead(held_part.part.id):  # a dead value needs no copies
            is_done = True
        else:
            is_done = self._queue_copies(held_part, placement, states)

        if not is_done:
            if may_check_again:
                self.table.unverified[held_part] = None
            return

        # Check the next batch at once if there is a backlog, or if old parts are being repaired.
        # New parts wait, or else each write would start a check.
        unverified = self.table.unverified
        has_backlog = max(len(unverified), len(self._rechecks)) >= PARTS_PER_ROUND
        is_new = held_part.is_active(self._task.now, NEW_PART_AGE_S)
        is_repair = held_part in unverified and not is_new
        if has_backlog or is_repair:
            self._skip_pause_before_next_round()
        unverified.pop(held_part, None)

        # If the part still lacks a copy for want of room, keep its retry state for a later attempt.
        was_refused = bool(retry_state.full_nodes)
        has_no_receiver = self._retry_state_of(held_part).stage is _SearchStage.STRANDED
        needs_another_attempt = was_refused or has_no_receiver
        if not needs_another_attempt:
            self._set_retry_state(held_part, None)

    def _nodes_to_ask(
        self, held_part: HeldPart, placement: PartPlacement, states: States
    ) -> list[str]:
        """Return the nodes to ask whether they have a part: at first, those that should.

        If their answers (``states``) show too few copies of a valuable value, the result includes
        the nodes to which the client may have uploaded the part instead.
        """
        part = held_part.part
        targets = self._target_nodes(held_part, placement, states)
        have_all_answered = all((node, part) in states for node in targets)
        if not have_all_answered:
            return targets

        value = self.table.values.get(part.id)
        if value and value.is_valuable and self._has_too_few_copies(part, placement, states):
            return self._likely_holders(part, placement)
        return targets

    def _likely_holders(self, part: Part, placement: PartPlacement) -> list[str]:
        """Return the other nodes that probably have the part, and count as its replicas."""
        # A writer that cannot reach a holder uses the next best node, so include a few of those.
        best_first = placement.takers(part)
        candidates = best_first[: len(placement.holders(part)) + MAX_STAND_INS]
        return [node for node in candidates if node != self.view.node and node in placement.durable]

    def _has_too_few_copies(self, part: Part, placement: PartPlacement, states: States) -> bool:
        """Return whether the nodes' answers show fewer copies of the part than are needed."""
        reported_states = [
            states.get((node, part)) for node in self._likely_holders(part, placement)
        ]
        return reported_states.count(PartState.STORED) < others_needed(self.view.me, placement.map)

    def _record_copy_count(
        self, held_part: HeldPart, placement: PartPlacement, states: States
    ) -> None:
        """Record whether the part has too few copies, given what the nodes report in ``states``.

        While a missing copy may be on its way, the earlier verdict is left as it is.
        """
        part = held_part.part
        if not self._has_too_few_copies(part, placement, states):
            self.table.note_copies(held_part, is_under_replicated=False)
            return

        reported_states = {
            states[node, part] for node in self._target_nodes(held_part, placement, states)
        }
        # The writer of a new part is probably still sending its other copies.
        now = self._task.now
        is_new = PartState.ABSENT in reported_states and held_part.is_active(now, NEW_PART_AGE_S)
        may_be_arriving = PartState.ARRIVING in reported_states or PartState.BUSY in reported_states
        if not (is_new or may_be_arriving):
            self.table.note_copies(held_part, is_under_replicated=True)

    def _target_nodes(
        self, held_part: HeldPart, placement: PartPlacement, states: States
    ) -> list[str]:
        """Return the other nodes that should have a copy of this part.

        These are the nodes to which the part is assigned, except those that are full or have no
        working disk. If that leaves none and this node is leaving, the next best node is used.
        """
        part = held_part.part
        full_nodes = self._retry_state_of(held_part).full_nodes
        candidates = [
            node
            for node in placement.takers(part)  # all nodes that accept parts, the best first
            if node != self.view.node and node not in full_nodes
            if states.get((node, part)) not in (PartState.NO_DISK, PartState.OUT)
        ]

        assigned_nodes = [node for node in candidates if node in placement.holders(part)]
        if assigned_nodes:
            return assigned_nodes
        return candidates[:1] if self._is_leaving else []

    def _queue_copies(self, held_part: HeldPart, placement: PartPlacement, states: States) -> bool:
        """Queue transfers to the nodes that lack a part. Return True if no work remains.

        ``states`` has what each node has reported about the part. If the part has all its copies
        and no longer belongs on this node, it is removed here.
        """
        part = held_part.part
        targets = self._target_nodes(held_part, placement, states)
        receivers = [node for node in targets if states[node, part] != PartState.STORED]

        if self._is_leaving:
            has_copy_on_a_target = len(receivers) < len(targets)
            if not has_copy_on_a_target:  # the part must be handed over before this node goes
                return self._queue_last_copy(held_part, targets, states)
            if not self._waits_for_all_replicas:
                return True  # one copy that stays is enough: its node makes the others

        is_fully_replicated_elsewhere = not receivers and len(targets) >= placement.map.copies
        if is_fully_replicated_elsewhere and self._is_surplus(part, placement):
            self.table.remove(held_part)

        # Skip the nodes that only stand in for another one during its restart.
        due_receivers = [node for node in receivers if not self._postpone_copy(node, part)]
        for node in due_receivers:
            if self._can_send(states[node, part]):
                # Each copy has a limit on what its receiver may evict to make room.
                eviction_limit = self.copy_rules.evicts(node, slot_of_part(part), self._task.now)
                self._queued_copies[node, held_part] = eviction_limit
        return not due_receivers

    def _queue_last_copy(self, held_part: HeldPart, targets: list[str], states: States) -> bool:
        """Queue a copy of a part that only this leaving node has. Return True if no work remains.

        The copy goes to the first of ``targets``, with a limit on what that node may evict for it.
        """
        part = held_part.part
        if not targets:
            # A valuable part is first offered only to nodes that can take it without evicting much.
            # If all refuse, it is offered to each again, with permission to evict as for a write.
            has_second_attempt = not self._may_force_eviction(held_part)
            if has_second_attempt:
                self._set_retry_state(held_part, _RetryState(_SearchStage.INSISTING, full_nodes=()))
                return False

            # No node takes the part, and nothing is left to try.
            full_nodes = self._retry_state_of(held_part).full_nodes
            will_disk_return = stops_with_disk(self.view.me)

            if will_disk_return and full_nodes:
                # The others have no room, but the part survives here until this node restarts.
                value = self.table.values[held_part.part.id]
                if value.is_valuable:
                    self.keeps_last_copies = True  # the cluster should wait for this disk to return
            else:
                self._set_retry_state(held_part, _RetryState(_SearchStage.STRANDED, full_nodes))
            return True

        receiver = targets[0]
        if not self._can_send(states[receiver, part]):
            return False

        if not self._may_force_eviction(held_part):
            # A valuable part first looks for a node that has room without evicting much.
            eviction_limit = self.copy_rules.evicts(receiver, slot_of_part(part), self._task.now)
        elif stops_with_disk(self.view.me):
            eviction_limit = Evicts.CHEAP  # the part will come back with this node's disk anyway
        else:
            eviction_limit = Evicts.ALWAYS
        self._queued_copies[receiver, held_part] = eviction_limit
        return False

    def _may_force_eviction(self, held_part: HeldPart) -> bool:
        """Return whether the receiver of this part's last copy may evict as for a write."""
        is_cheap = not self.table.values[held_part.part.id].is_valuable
        return is_cheap or self._retry_state_of(held_part).stage is _SearchStage.INSISTING

    def _can_send(self, receiver_state: int) -> bool:
        """Return whether a part can be sent now to a node that reports this `PartState`."""
        is_wanted = receiver_state in (PartState.ABSENT, PartState.ARRIVING)
        return is_wanted and self.files.is_readable

    def _is_surplus(self, part: Part, placement: PartPlacement) -> bool:
        """Return whether this node may delete a part because it is assigned to other nodes.

        It may not while it is out of sync with an owner, since it will get those slots back.
        """
        is_in_sync = self.view.me is not None and not self.view.me.out_of_sync
        is_holder = self.view.node in placement.holders(part)
        return is_in_sync and not is_holder and self.files.takes_parts

    def _postpone_copy(self, node: str, part: Part) -> bool:
        """Skip a copy to a node that only stands in for a restarting one; return True if so.

        This remembers the holders that are awaited, so that `tick` notices when the wait is over.
        """
        usual_holders = self.usual_holders(self._task.now)  # empty unless a node is restarting
        if not self._holders_before_restart:
            self._holders_before_restart = usual_holders
        return bool(usual_holders) and node not in usual_holders[slot_of_part(part)]

    # --- copying ----------------------------------------------------------------------------------

    def _start_copies(self, now: float) -> None:
        """Set idle tasks to work on the queued copies."""
        for copier in self._copiers:
            if self._queued_copies and copier.is_idle:
                copier.start(self._copy_queued_parts(copier), now)

    def _copy_queued_parts(self, task: Task) -> Steps[None]:
        """Send queued copies one after the other, until none is left or a pause is due.

        Several tasks run this loop at the same time.
        """
        while self._queued_copies:
            resume_at = max(self._throttle.next_batch_at, self._paused_until)
            if task.now < resume_at:
                return
            node, held_part = next(iter(self._queued_copies))

            # All tasks may send small parts while the node has no clients. Otherwise only the first
            # MAX_COPIES tasks work.
            is_small = _is_small(held_part.part)
            may_all_tasks_copy = is_small and not self.background.has_clients(task.now)
            if not (may_all_tasks_copy or task in self._copiers[:MAX_COPIES]):
                return

            evicts = self._queued_copies.pop((node, held_part))
            map_version = self.view.version
            state = yield from self._copy_part(task, node, held_part, evicts)
            if state == PartState.STORED:
                self._handle_copied(node, held_part, map_version, task.now)
            else:
                self._handle_not_copied(node, held_part, state, task.now)

    def _handle_copied(self, node: str, held_part: HeldPart, map_version: int, now: float) -> None:
        """Record that a node has stored a copy of a part.

        ``map_version`` is the version of the tier map when the copy began.
        """
        self.background.copied.add(held_part.part.size_bytes, now)
        self._throttle.spend(estimate_part_work_s(held_part.part), now)

        if self._is_leaving:
            # The stop waits only while the handover makes progress. Each pair of a receiver and a
            # part is a task of its own, so sending the same copy again does not count as progress.
            copy_task = ("part", node, held_part.part)
            remaining_work = 0
            self.background.progress.advance(copy_task, remaining_work)

            # If one copy is enough, count the part as verified right away. Otherwise the stop would
            # have to wait for another pass over all parts.
            is_one_copy_enough = not self._waits_for_all_replicas
            is_map_unchanged = map_version == self.view.version
            if is_one_copy_enough and is_map_unchanged:
                self.table.unverified.pop(held_part, None)

        # A part for which a node had no room stays on record as such until it is checked again.
        has_found_no_room_before = held_part in self._retry_states
        if has_found_no_room_before:
            self._rechecks[held_part] = None
        self._skip_pause_before_next_round()

    def _handle_not_copied(self, node: str, held_part: HeldPart, state: int, now: float) -> None:
        """Decide what to do next, after a node has not stored a copy of a part.

        ``state`` is the node's answer: it is full, it is busy, or the transfer has failed.
        """
        self._throttle.spend(WORK_PER_FILE_S, now)
        is_still_held = held_part in self.table

        if state in _FULL_STATES:
            if is_still_held:  # Remember the node, so that another receiver is chosen.
                retry_state = self._retry_state_of(held_part)
                full_nodes = (*retry_state.full_nodes, node)
                self._set_retry_state(held_part, _RetryState(retry_state.stage, full_nodes))
            self._skip_pause_before_next_round()  # that round looks for another node
        elif state in (PartState.BUSY, PartState.QUEUED) and is_still_held:
            self._parts_with_busy_receiver[held_part] = None
        elif state == PartState.FAILED:
            # Cancel the other copies to this node, as each of them would wait for a timeout too.
            self._queued_copies = {
                (receiver, queued_part): evicts
                for (receiver, queued_part), evicts in self._queued_copies.items()
                if receiver != node
            }

    def _copy_part(self, task: Task, node: str, held_part: HeldPart, evicts: Evicts) -> Steps[int]:
        """Upload a part to a node as a client would, and return its `PartState` there.

        ``evicts`` says which values that node may evict to make room.
        """
        if held_part not in self.table:
            return PartState.ABSENT

        value = self.table.values[held_part.part.id]
        upload = _Upload(
            task=task,
            node=node,
            held_part=held_part,
            value=value,
            hits=min(value.hits, MAX_SENT_HITS),
            evicts=evicts,
        )

        # Prefer a channel: a direct connection between the two nodes' disk processes. If none can
        # be opened, fall back to relaying the bytes in ordinary requests.
        member = self.view.members.get(node)
        is_worth_a_channel = not _is_small(held_part.part)
        if member and is_worth_a_channel and not self._detours.is_needed(node, task.now):
            # Ask for permission first, naming an open connection if there is one to reuse.
            idle_channel = self._channels.take(member, task.now) or b""
            answer = yield from self._request_write(
                upload,
                start=0,
                end=held_part.part.size_bytes,
                via=Via.CHANNEL,
                channel=idle_channel,
            )
            if answer.state != PartState.READY:
                return answer.state

            state = yield from self._send_over_channel(
                task, member, held_part, answer.ticket, idle_channel
            )
            if state is not None:
                return state

        return (yield from self._relay(upload))

    def _relay(self, upload: _Upload) -> Steps[int]:
        """Send a part to a node in ordinary requests, a piece at a time.

        Return the part's final `PartState` on that node.
        """
        held_part = upload.held_part
        size_bytes = held_part.part.size_bytes

        # A write of no bytes asks whether the receiver has room. That is worth a round trip if the
        # part is large, or if a node has refused it before.
        should_ask_first = not _is_small(held_part.part) or held_part in self._retry_states
        answer = PartMoved(PartState.READY)
        if should_ask_first:
            answer = yield from self._request_write(upload, start=0, end=0, via=Via.RELAY)

        # Each answer says how many bytes the receiver has written, and so where to continue.
        sent_bytes = 0
        while answer.state == PartState.READY and answer.written < size_bytes:
            has_receiver_lost_bytes = answer.written < sent_bytes
            if has_receiver_lost_bytes:
                break

            # Read the next piece from the local file, and send it.
            start = answer.written
            end = min(start + bytes_of(piece_count=1), size_bytes)
            command = ColdMovePart(request_id=0, part=held_part.part.pack(), start=start, end=end)
            (piece,) = yield [partial(self.files.start_transfer, held_part, command)]
            if piece is None:  # the part was removed, or cannot be read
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

        The bytes are in ``body``, or follow over a channel; ``channel`` names one that is already
        open. Without a valid answer, the result has the state FAILED.
        """
        request = MovePart(
            upload.held_part.part.pack(),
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
            is_patient=True,  # wait for a slow disk, instead of being sent to another node
        )
        (reply,) = yield [ask(self.peers, upload.node, Kind.MOVE_PART, request, body)]
        answer = reply.fields if reply else None
        if not isinstance(answer, PartMoved):
            return PartMoved(PartState.FAILED)

        self.table.counts["large_values_displaced"] += answer.evicted
        requested_pause_end = end_of_pause(answer.rest_ms, upload.task.now)
        self._paused_until = max(self._paused_until, requested_pause_end)
        return answer

    def _send_over_channel(
        self, task: Task, member: Member, held_part: HeldPart, ticket: bytes, idle_channel: bytes
    ) -> Steps[int | None]:
        """Send a part over a channel: a direct connection between two nodes' disk processes.

        ``ticket`` is the peer's permission for the transfer. ``idle_channel`` names an open channel
        to reuse; if it is empty, a new one is opened.

        Returns:
            The part's `PartState` on the node, or None if no connection could be opened.
        """
        part = held_part.part
        if not ticket:  # a node without a direct port gives no ticket
            self._note_failed_connection(member, task.now, is_new=not idle_channel)
            return None

        command = ColdMovePart(
            request_id=0,  # the queue assigns the real id
            part=part.pack(),
            start=0,
            end=part.size_bytes,
            ticket=ticket,
            to=member.address,
            channel=idle_channel,
        )
        (outcome,) = yield [partial(self.files.start_transfer, held_part, command)]
        if outcome is None:  # the part was removed, or cannot be read
            return PartState.ABSENT
        if not outcome.was_opened:
            self._note_failed_connection(member, task.now, is_new=not idle_channel)
            return None

        if not idle_channel:  # remember that new connections to this node work
            self._detours.note(member.id, task.now, was_opened=True)
        if not outcome.is_complete:
            return PartState.FAILED

        self.table.counts["parts_copied"] += 1
        self._channels.add(member, read_ticket(ticket).secret, task.now)  # keep it for reuse
        return PartState.STORED

    def _note_failed_connection(self, member: Member, now: float, *, is_new: bool) -> None:
        """Drop a node's idle channels. If a new one has failed, also avoid channels for a while."""
        if is_new:
            self._detours.note(member.id, now, was_opened=False)
        self._channels.discard(member, now)
