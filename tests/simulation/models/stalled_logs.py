"""A consensus whose members can have a hung disk under their Raft log.

    working --the disk hangs--> hung --the worker has to write--> stalled
       ^-------------------------the disk answers--------------------'

A worker with a hung disk notices nothing until it has to store an entry or a vote. From then on it
neither votes, nor reports anything to its node. The proposals that it was given may be committed
after the disk has answered. One that has reached the log may do so even after a restart.

A node that subscribes to the map gets it from one other member, and proposes through that member.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf

from tiercluster.node.control.map_subscription import RENEW_INTERVAL_S, UPSTREAM_TIMEOUT_S
from tiercluster.tiermap import Command, MapState
from tiercluster.tiermap.raft.events import LeaderStatus

from .consensus_model import Consensus, Seat
from .loop import Loop
from .network import Network

SENT_FIRST = 0.3  # probability that a leader's entry reaches the others before its own disk
LANDS_LATER = 0.7  # probability that a proposal in a stalled worker is committed after all
FEED_S = 0.03  # between two updates of a subscription
SUSPECTED_S = 0.5  # until a subscriber leaves a member that answers no pings
NO_QUORUM = LeaderStatus(None, is_leader=False, quorum=False, term=0)


@dataclass(slots=True)
class HungLog:
    """A Raft log whose disk does not answer.

    Attributes:
        stalled_at: When the worker of the current process began to wait; None if it has not.
        entries: The proposals that were written to the log. They outlive the process.
        inbox: The proposals that wait for the worker. They are lost with the process.
    """

    stalled_at: float | None = None
    entries: list[Command] = field(default_factory=list)
    inbox: dict[str, Command] = field(default_factory=dict)  # by id


@dataclass(slots=True)
class Feed:
    """A node's subscription to the map of another member, its upstream."""

    upstream: str | None = None
    leave_at: float = -inf
    renew_at: float = -inf


class ConsensusWithStalls(Consensus):
    """All members vote, and `hang_log` makes the disk of one of them hang."""

    def __init__(
        self, loop: Loop, network: Network, committed: Callable[[Command, MapState], None]
    ) -> None:
        super().__init__(loop, network, committed)
        self._hung: dict[str, HungLog] = {}
        self._feeds: dict[str, Feed] = {}

    # --- the fault --------------------------------------------------------------------------------

    def hang_log(self, name: str) -> None:
        self._loop.note(name, "has a Raft log that hangs")
        self._hung.setdefault(name, HungLog())

    def heal_log(self, name: str) -> None:
        """Let the disk answer, and release the proposals that have waited for it."""
        log = self._hung.pop(name, None)
        if log is None:
            return
        self._loop.note(name, "has a Raft log that works again")
        waiting = log.inbox.values() if self.seats[name].voter.is_up else ()
        for command in (*log.entries, *waiting):
            if self._loop.chance(LANDS_LATER):
                self._later(self._loop.uniform(0.0, 0.5), self._commit_late, name, command)

    def heal_logs(self) -> None:
        for name in list(self._hung):
            self.heal_log(name)

    def stalled_s(self, name: str) -> float:
        log = self._hung.get(name)
        if log is None or log.stalled_at is None:
            return 0.0
        return self._loop.now - log.stalled_at

    def _is_stalled(self, name: str) -> bool:
        return name in self._hung and self._hung[name].stalled_at is not None

    def _write(self, name: str) -> None:
        """Have a member store something in its log, which stalls it if the disk hangs."""
        if name in self._hung and self._is_running(name) and not self._is_stalled(name):
            self._loop.note(name, "is stalled by its Raft log")
            self._hung[name].stalled_at = self._loop.now

    def restarted(self, name: str, saved: MapState) -> None:
        super().restarted(name, saved)
        self._feeds.pop(name, None)
        if log := self._hung.get(name):
            log.inbox.clear()
            log.stalled_at = self._loop.now  # it cannot open the log

    # --- a stalled worker takes no part -----------------------------------------------------------

    def _hears(self, source: str, target: str) -> bool:
        is_stalled = self._is_stalled(source) or self._is_stalled(target)
        return not is_stalled and super()._hears(source, target)

    def _stand(self, seat: Seat) -> None:
        if not self._is_stalled(seat.voter.name):
            super()._stand(seat)

    def _able(self) -> list[str]:
        for name in self._hung:
            self._write(name)  # its vote
        return super()._able()

    def _append(self, node: str, command: Command, barrier_id: str | None) -> None:
        """Commit an entry if enough members can store it, and stall those that cannot."""
        leader = self.leader
        if leader is None or not self.has_majority(leader):
            return

        if leader in self._hung and not self._loop.chance(SENT_FIRST):
            self._write(leader)
            self._hung[leader].entries.append(command)
            return

        followers = [name for name in self._hung if name != leader and self._hears(leader, name)]
        for name in followers:
            self._write(name)
        if self.has_majority(leader):
            super()._append(node, command, barrier_id)
        else:
            self._hung[followers[0]].entries.append(command)
        self._write(leader)

    # --- subscriptions ----------------------------------------------------------------------------

    def set_subscribed(self, name: str, is_subscribed: bool) -> None:
        if not is_subscribed:
            self._feeds.pop(name, None)
        elif name not in self._feeds:
            self._feeds[name] = Feed()
            self._loop.after(FEED_S, self._follow, name, self._feeds[name])

    def _reaches(self, name: str, other: str) -> bool:
        """Return whether two nodes can talk to each other, whatever their Raft workers do."""
        return super()._hears(name, other) and super()._hears(other, name)

    def _follow(self, name: str, feed: Feed) -> None:
        """Pass on the upstream's maps and its quorum, as `MapSubscriber` does."""
        if self._feeds.get(name) is not feed:
            return
        self._loop.after(FEED_S, self._follow, name, feed)
        if not self._is_running(name):
            return

        now = self._loop.now
        seat = self.seats[name]
        if feed.upstream is None or now > feed.leave_at:
            others = [other for other in self.seats if other != name]
            untried = [other for other in others if other != feed.upstream]
            feed.upstream = self._loop.random.choice(untried or others)
            feed.leave_at = now + UPSTREAM_TIMEOUT_S
            feed.renew_at = now
            seat.voter.on_consensus_event(NO_QUORUM)
        if not self._reaches(name, feed.upstream):
            feed.leave_at = min(feed.leave_at, now + SUSPECTED_S)
            return

        upstream = self.seats[feed.upstream]
        self._catch_up(seat, upstream.applied)
        if now >= feed.renew_at:
            feed.renew_at = now + RENEW_INTERVAL_S
            has_quorum = feed.upstream not in self._feeds and self._hears_leader(upstream)
            leader = self.leader if has_quorum else None
            status = LeaderStatus(leader, is_leader=False, quorum=has_quorum, term=0)
            seat.voter.on_consensus_event(status)
            if has_quorum:
                feed.leave_at = now + UPSTREAM_TIMEOUT_S

    def _send(self, node: str, command: Command, barrier_id: str | None) -> None:
        """Pass a proposal to the node's upstream if it has one, and otherwise to its worker."""
        feed = self._feeds.get(node)
        if feed is None and self._is_stalled(node):
            self._hung[node].inbox[command.id] = command
        elif feed is None:
            super()._send(node, command, barrier_id)
        elif feed.upstream is not None and self._forwards(feed.upstream, node):
            delay_s = self._network.delay(node, feed.upstream)
            self._later(delay_s, self._arrive, node, command, barrier_id, self.term)

    def _forwards(self, upstream: str, node: str) -> bool:
        """Return whether the node's proposals reach the leader through this member."""
        if self.leader is None:
            return False
        return self._reaches(node, upstream) and self._hears(upstream, self.leader)
