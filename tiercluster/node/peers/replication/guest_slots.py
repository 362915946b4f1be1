"""Lets a returning node pass on its values, by joining slots that have moved as a guest replica.

As a *guest*, it is an extra replica until the slot's regular owner and replicas (its holders)
have fetched the values. Its persistent entries (rows) are suspended, that is hidden, until a
log of the changed keys shows which of them can be restored.

While a node is away, its slots move to other nodes, which may not get all its persistent values.

    suspended while the member is away --it serves, but does not hold the slot--> a guest
    a guest --the holders have fetched what it has restored--> SetGuestSlots without that slot

A guest is one more replica, so `peering` restores its rows and `returns` tells the holders. It
needs no backfill and counts as no copy: if nothing was lost, being a guest costs two maps. It is
not fully synced, so planned work waits for it. But the guest waits only for members that such work
needs anyway. While its own disk is out, a node is no guest, and its rows stay suspended.

See docs/design/persistence.md#the-change-log. A pure core.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial

from tiercluster.cluster.protocol.messages import Ack, HasFetched, Kind, Reply
from tiercluster.node.common.effects import ACK, Answer
from tiercluster.node.common.jobs import Job
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.lookup import RETRY_LATER_ANSWER
from tiercluster.tiermap import members_that_must_sync

from .replica_state import ReplicaState
from .returns import ReturnNotices
from .sender import ReplicationSender

ASK_AGAIN_S = 0.1  # after a holder has said that it is not done

_Questions = deque[tuple[str, HasFetched]]  # with the holder to ask


@dataclass(kw_only=True, eq=False, repr=False)
class GuestSlots(Job):
    """Chooses the slots that this node joins as a guest, and answers the guests of its own slots.

    Attributes:
        slots_to_share: The slots whose persistent values this node has kept through an absence, and
            which other nodes may lack.
    """

    view: MapView
    store: EntryStore
    replica_state: ReplicaState
    sender: ReplicationSender
    returns: ReturnNotices
    peers: PeerRequests

    def __post_init__(self) -> None:
        self.slots_to_share: set[int] = set()
        # The owner of each slot of which this node is a guest.
        self._owner_by_guest_slot: dict[int, str] = {}
        # The questions still to ask; None until the other nodes have been told of the restored
        # values.
        self._questions: _Questions | None = None
        self._is_asking = False
        self._ask_at = 0.0

    @property
    def wanted_guest_slots(self) -> tuple[int, ...]:
        """The slots that this node wants to join as a guest.

        They moved away while this node or its disk was absent, so their new nodes may lack values.
        """
        if not self.slots_to_share or self.store.has_entries_out:
            return ()

        regular_holders = self.replica_state.regular_holders
        return tuple(
            sorted(
                slot for slot in self.slots_to_share if self.view.node not in regular_holders[slot]
            )
        )

    def add_slots_to_share(self, slots: Iterable[int]) -> None:
        """Record that this node has persistent values of these slots which others may lack."""
        self.slots_to_share.update(slots)

    def use_holders(self) -> None:
        """Start over with passing on this node's values, because slots have moved again.

        A node that returns may have values of slots that have moved to other nodes. It joins those
        slots as an extra replica, a guest. A slot's new owner has to be told of the values.
        """
        completeness = self.store.completeness
        previous_owners = self._owner_by_guest_slot
        self._owner_by_guest_slot = {
            slot: self.replica_state.owner_of(slot) for slot in completeness.guest_slots
        }
        self._questions = None  # The answers of the previous holders no longer count.

        slots_with_new_owner = self._owner_by_guest_slot.items() - previous_owners.items()
        for slot, _owner in slots_with_new_owner:
            self.slots_to_share.add(slot)

            # Values that are still hidden as possibly stale are announced once they are restored.
            are_values_hidden = slot in self.store.ledger_index.suspended_slots
            if not are_values_hidden:
                # A slot that is marked like this is announced to its owner at the next tick.
                completeness.note_unshared_entries((slot,))

    def tick(self, now: float) -> None:
        """Take the next step in handing over the values that this node has returned with.

        Their slots have moved to other nodes meanwhile. This node stays in those slots as a guest
        until all the other nodes have fetched the values.
        """
        if not self.slots_to_share:
            return

        # Keep only the slots whose values are still hidden here, or are being handed over.
        hidden_slots = self.store.ledger_index.suspended_slots.keys()
        self.slots_to_share &= hidden_slots | self._owner_by_guest_slot.keys()

        guest_slots = self.slots_to_share.intersection(self._owner_by_guest_slot)
        if not guest_slots:
            return

        if self._can_others_fetch(guest_slots):
            # Ask the other nodes in turn whether they have our values, and leave when all have.
            if self._questions is None:
                self._questions = self._build_questions(guest_slots)
            elif not self._questions:  # Every node has said yes.
                self._leave(guest_slots)
            elif not self._is_asking and now >= self._ask_at:
                self._ask_next_question(self._questions, now)
        else:
            # More values are yet to become available, so every node will have to be asked again.
            self._questions = None

    def _can_others_fetch(self, slots: set[int]) -> bool:
        """Return whether our values in these slots are readable, and the others know of them."""
        if not slots.isdisjoint(self.store.ledger_index.restoring_slots):
            return False
        if not slots.isdisjoint(self.store.completeness.slots_with_unshared_entries):
            return False
        return self.returns.are_notices_acknowledged(slots)

    def _leave(self, slots: set[int]) -> None:
        """Stop being a guest of these slots, now that the other nodes have fetched our values.

        A slot is not given up yet if some of our values in it were unusable. This node first has to
        count how many of them are lost, which takes two steps.
        """
        store = self.store
        completeness = store.completeness

        # Step 1: a backfill shows which keys the owner has. It is needed where our values could not
        # be restored, because nobody knows which keys changed while we were away.
        slots_needing_backfill = {
            slot
            for slot, suspension in store.ledger_index.suspended_slots.items()
            if suspension.is_unverifiable
        }
        # Step 2: once the backfill has finished, the values that are still missing are counted.
        slots_being_counted = store.missing.slots.keys() - completeness.incomplete

        # A slot gets no backfill for as long as it is in `completeness.guest_slots`.
        completeness.set_guest_slots(completeness.guest_slots - slots_needing_backfill)

        finished_slots = slots - slots_needing_backfill - slots_being_counted
        self.slots_to_share -= finished_slots

    def _build_questions(self, slots: set[int]) -> _Questions:
        """List the nodes to ask whether they have fetched this node's values of these slots.

        Each item is a node and the request to send to it. The owners come first, because a replica
        learns of the values only through its owner.
        """
        # A replica whose disk is out of service may never fetch everything, so it is not asked.
        nodes_with_disk = {member.id for member in members_that_must_sync(self.view.map.serving)}

        slots_by_owner = defaultdict[str, list[int]](list)
        slots_by_replica = defaultdict[str, list[int]](list)
        for slot in sorted(slots):
            owner, *replicas = self.replica_state.regular_holders[slot]
            slots_by_owner[owner].append(slot)
            for replica in nodes_with_disk.intersection(replicas):
                slots_by_replica[replica].append(slot)

        recipients = [*slots_by_owner.items(), *sorted(slots_by_replica.items())]
        return deque((node, HasFetched(tuple(node_slots))) for node, node_slots in recipients)

    def _ask_next_question(self, questions: _Questions, now: float) -> None:
        """Ask the first holder in the queue whether it has fetched this node's values."""
        node, question = questions[0]
        on_answer = partial(self._on_answer, questions)

        self._is_asking = True
        is_sent = self.peers.send(node, Kind.HAS_FETCHED, question, b"", on_answer, now)
        if not is_sent:
            on_answer(None, now)

    def _on_answer(self, questions: _Questions, reply: Reply | None, now: float) -> None:
        """Move on to the next holder if this one has fetched the values; else ask again later."""
        self._is_asking = False
        if reply is None or not isinstance(reply.fields, Ack):
            self._ask_at = now + ASK_AGAIN_S
            return

        questions.popleft()
        # Do not wait for the next tick, because an idle shard seldom ticks.
        if questions and questions is self._questions:
            self._ask_next_question(questions, now)

    def answer(self, question: HasFetched, version: int) -> Answer:
        """Answer a node that asks whether we have fetched the values that it has offered.

        The asking node has returned after an absence, with values of slots that we now store. It
        keeps those values available until we acknowledge. Otherwise it asks again later.

        ``version`` is the version of the asking node's tier map.
        """
        if not self.replica_state.has_same_holders_as(version):
            return RETRY_LATER_ANSWER

        # The other nodes of these slots must know that there are values to fetch. They need the
        # logs of the keys that have changed, and our notice of the new values.
        slots = set(question.slots)
        have_received_logs = slots.isdisjoint(self.sender.slots_awaiting_logs())
        if not (have_received_logs and self.returns.are_notices_acknowledged(slots)):
            return RETRY_LATER_ANSWER

        # If our disk is out of service, we may never finish fetching, so nobody waits for us.
        is_still_fetching = not slots.isdisjoint(self.store.completeness.incomplete)
        can_finish = self.view.me in members_that_must_sync(self.view.map.serving)
        if is_still_fetching and can_finish:
            return RETRY_LATER_ANSWER

        return ACK
