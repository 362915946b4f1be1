"""What the usual models of the consensus leave out, and a node's status shows."""

from __future__ import annotations

from typing import Any

from tests.simulation.models.consensus_model import Etcd, Seat
from tests.simulation.models.voters_model import ConsensusOfGroups
from tiercluster.cluster.protocol.node_status import decode_status
from tiercluster.tiermap import MapState
from tiercluster.tiermap.raft import Healed, LeaderStatus, Sick

RENEW_S = 0.3
EARLIER_S = 0.7  # each node notices so much sooner than the one before it


class VotersThatReturn(ConsensusOfGroups):
    """While a voter subscribes to another member, its Raft worker still reports on the leader."""

    def _term_of(self, seat: Seat) -> int:
        name = seat.voter.name
        leader = self.leader
        is_back = self._may_vote(name) and leader is not None and self._hears(leader, name)
        return self.term if is_back else super()._term_of(seat)


class EtcdWithNonVoters(Etcd):
    """A model of etcd during whose outages the nodes follow each other.

    It imitates `node/control/map_subscription.py`. All nodes lose etcd at once, so there is no
    newer map to pass on, only what each node says about a quorum.
    """

    def __init__(self, *parts: Any) -> None:
        super().__init__(*parts)
        self._asks_at: dict[str, float] = {}  # of the nodes that miss it

    def restarted(self, name: str, saved: MapState) -> None:
        super().restarted(name, saved)
        self._asks_at.pop(name, None)

    def _stand(self, seat: Seat) -> None:
        voter = seat.voter
        now = self._loop.now
        if not self._is_running(voter.name):
            return
        timeout_s = self.fallback_s - EARLIER_S * list(self.seats).index(voter.name)
        if self._hears_leader(seat):
            super()._stand(seat)
            if self._asks_at.pop(voter.name, None) is not None:
                voter.on_consensus_event(Healed())
        elif voter.name in self._asks_at:
            self._ask_another(seat)
        elif now - seat.heard_at > timeout_s:
            self._asks_at[voter.name] = now
            seat.told = LeaderStatus(None, is_leader=False, quorum=False, term=self.term)
            voter.on_consensus_event(seat.told)
            voter.on_consensus_event(Sick("etcd cannot be used"))

    def _ask_another(self, seat: Seat) -> None:
        name = seat.voter.name
        if self._loop.now < self._asks_at[name]:
            return
        self._asks_at[name] = self._loop.now + RENEW_S
        others = [other for other in self.seats if other != name and self._hears(name, other)]
        leader = None
        quorum = False
        if others:
            node: Any = self.seats[others[0]].voter
            core = node.core
            now = node.clock()
            report = core.status(now)
            status = decode_status(report)
            leader = status.leader
            quorum = status.quorum
        seat.voter.on_consensus_event(LeaderStatus(leader, is_leader=False, quorum=quorum, term=0))
