"""Lets a returning member pass its persistent values to the nodes that took over its slots.

    suspended while the member is away --it serves, but does not hold the slot--> Visit in the map
    a guest --the holders have fetched what it has restored--> Visit without that slot

A *guest* is one more replica, so `peering` restores its rows and `returns` tells the holders. It
needs no backfill and counts as no copy: if nothing was lost, a visit costs two maps. It is not
fully synced, so planned work waits for it. But the guest waits only for members that such work
needs anyway. While its own disk is out it visits nothing, and its rows stay suspended.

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
from tiercluster.node.store.entries.lookup import NOT_NOW
from tiercluster.tiermap import relied_on

from .replica_state import ReplicaState
from .returns import Returns
from .sender import ReplicationSender

ASK_AGAIN_S = 0.1  # after a holder has said that it is not done

_Questions = deque[tuple[str, HasFetched]]  # with the holder to ask


@dataclass(kw_only=True, eq=False, repr=False)
class Visits(Job):
    """Lets a returning member bring its persistent entries to slots that have moved meanwhile.

    The member *visits* such a slot as a *guest*: a temporary, additional replica. This class
    chooses the slots to visit, and answers the guests of this node's own slots.

    Attributes:
        brought: The slots whose persistent values this node has kept through an absence, and which
            other nodes may lack.
    """

    view: MapView
    store: EntryStore
    replica_state: ReplicaState
    sender: ReplicationSender
    returns: Returns
    peers: PeerRequests

    def __post_init__(self) -> None:
        self.brought: set[int] = set()
        # The owner of each slot of which this node is a temporary replica.
        self._owners: dict[int, str] = {}
        # The questions still to ask; None until the other nodes have been told of the restored
        # values.
        self._questions: _Questions | None = None
        self._is_asking = False
        self._ask_at = 0.0

    @property
    def wanted(self) -> tuple[int, ...]:
        """The slots that this node wants to join as a temporary extra replica.

        They moved away while this node or its disk was absent, so their new nodes may lack values.
        """
        if not self.brought or self.store.has_entries_out:
            return ()
        residents = self.replica_state.residents
        return tuple(sorted(s for s in self.brought if self.view.node not in residents[s]))

    def bring(self, slots: Iterable[int]) -> None:
        """Record that this node has persistent values of these slots which others may lack."""
        self.brought.update(slots)

    def use_holders(self) -> None:
        """Start asking anew who has fetched our values, because owners or replicas have changed.

        A new owner may not have been told of the values that this node has restored from its disk.
        """
        completeness = self.store.completeness
        before = self._owners
        self._owners = {slot: self.replica_state.owner_of(slot) for slot in completeness.visited}
        self._questions = None
        for slot, _ in self._owners.items() - before.items():
            self.brought.add(slot)
            if slot not in self.store.ledger_index.suspended:
                completeness.pass_over((slot,))

    def tick(self, now: float) -> None:
        """Ask the next node whether it has fetched the values that this node returned with.

        Once all have, this node stops being a temporary replica of those slots.
        """
        if not self.brought:
            return
        store = self.store
        self.brought &= store.ledger_index.suspended.keys() | self._owners.keys()
        slots = self.brought.intersection(self._owners)
        if not slots:
            return
        unrestored = (*store.ledger_index.restoring, *store.completeness.passed_over)
        if not (slots.isdisjoint(unrestored) and self.returns.has_told(slots)):
            self._questions = None
        elif self._questions is None:
            self._questions = self._questions_about(slots)
        elif not self._questions:
            self._leave(slots)
        elif not self._is_asking and now >= self._ask_at:
            self._ask(self._questions, now)

    def _leave(self, slots: set[int]) -> None:
        """Stop being a temporary replica of these slots, unless values could not be restored there.

        Only a resynchronization with the owner shows which of those values are lost. So this node
        requests one, and stays until `losses` has counted them.
        """
        store = self.store
        refused = {slot for slot, rows in store.ledger_index.suspended.items() if rows.is_refused}
        uncounted = store.missing.slots.keys() - store.completeness.incomplete
        store.completeness.use_visits(store.completeness.visited - refused)
        self.brought -= slots - refused - uncounted

    def _questions_about(self, slots: set[int]) -> _Questions:
        """Build the queue of requests that ask each node whether it has fetched these slots.

        The owners come first, because they tell the replicas that there is more to fetch.
        """
        relied = {member.id for member in relied_on(self.view.map.serving)}
        owned = defaultdict[str, list[int]](list)
        replicated = defaultdict[str, list[int]](list)
        for slot in sorted(slots):
            owner, *replicas = self.replica_state.residents[slot]
            owned[owner].append(slot)
            for node in relied.intersection(replicas):
                replicated[node].append(slot)
        asked = *owned.items(), *sorted(replicated.items())
        return deque((node, HasFetched(tuple(held))) for node, held in asked)

    def _ask(self, questions: _Questions, now: float) -> None:
        node, question = questions[0]
        answered = partial(self._answered, questions)
        self._is_asking = True
        if not self.peers.send(node, Kind.HAS_FETCHED, question, b"", answered, now):
            answered(None, now)

    def _answered(self, questions: _Questions, reply: Reply | None, now: float) -> None:
        self._is_asking = False
        if reply is not None and isinstance(reply.fields, Ack):
            questions.popleft()
            if questions and questions is self._questions:  # an idle shard seldom ticks
                self._ask(questions, now)
        else:
            self._ask_at = now + ASK_AGAIN_S

    def answer(self, question: HasFetched, version: int) -> Answer:
        """Tell a guest (a temporary replica) whether this holder has fetched all its entries.

        Args:
            question: The slots that the guest wants to leave.
            version: The version of the guest's map.

        Returns:
            An acknowledgment if the guest may leave, and otherwise a request to ask again.
        """
        slots = set(question.slots)
        is_peered = self.replica_state.has_table_of(version) and slots.isdisjoint(
            self.sender.unpeered()
        )
        is_relied_on = self.view.me in relied_on(self.view.map.serving)
        is_fetching = is_relied_on and not slots.isdisjoint(self.store.completeness.incomplete)
        if is_peered and self.returns.has_told(slots) and not is_fetching:
            return ACK
        return NOT_NOW
