"""Consensus whose voters change: one log after the other, as `tiermap/raft/groups.py` has it.

    log of the first voters --enough are ready for a change: it ends--> log of the next ones

Nothing is decided until a majority of the new voters have learned of the end and elect a leader.
Members that the last leader told know at once. The others elect one more leader in the old log, if
they are a majority of it, or subscribe to another member, when their coordinator asks for it. As in
the product, some vote at once and some must hear all others first.

A recovery begins a log without ending the last one. What only the lost voters knew stays in the
order of all commands, and the others pass it by. The lost voters decide nothing if they return.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from tiercluster.node.control.identity import DataFound
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import Command, MapState, RecoverVoters
from tiercluster.tiermap.raft import Applied, Healed, LearnerStatus, Sick, groups

from .consensus_model import ELECTION_S, TICK_S, Consensus, Seat, Voter
from .loop import Loop
from .network import Network

NO_VOTE_YET = Sick("it has no vote yet")
NO_GROUP = -1  # of a process without a Raft directory, until it has a map
TOLD = 0.8  # probability that the last leader tells a member of the end before it moves on
FORGOTTEN = 3  # commands of the last second, of which a journal does not say that they are decided
CONNECT_S = (0.02, 0.6)  # until a map subscriber hears of the map through its member


@dataclass(frozen=True, slots=True)
class Log:
    """One of the logs: its voters, and where it begins and ends in the order of all commands."""

    voters: tuple[str, ...]
    begin: int
    end: int | None = None
    term: int = 0  # the last one before it


@dataclass(slots=True)
class Part:
    """One member's state in the consensus.

    Attributes:
        on_disk: The newest log in which the member took part, if any.
        group: The newest log that its process knows of.
        known: How many commands its disk has, and knows to be decided.
    """

    on_disk: int | None
    has_vote: bool
    group: int = 0
    known: int = 0
    is_subscribed: bool = False  # another member
    has_map: bool = False  # of that member
    answered: set[str] = field(default_factory=set)  # voters, when it asked for its vote
    learns: int = 0  # the version that asked for it to get a vote, while that waits
    reached: LearnerStatus | None = None  # what its learner has last said

    @property
    def has_raft_worker(self) -> bool:
        return self.on_disk == self.group


@dataclass(frozen=True, slots=True)
class RaftFiles:
    """A member's Raft directory, as in `Part`; by default there is none."""

    on_disk: int | None = None
    has_vote: bool = False
    applied: int = 0


class ConsensusOfGroups(Consensus):
    """``voters`` are the first ones."""

    def __init__(
        self,
        loop: Loop,
        network: Network,
        committed: Callable[[Command, MapState], None],
        voters: tuple[str, ...],
    ) -> None:
        super().__init__(loop, network, committed)
        self._parts: dict[str, Part] = {}
        self._logs = {0: Log(voters, 0)}
        self.walled_in: set[str] = set()  # nodes whose Raft port nobody reaches
        self._lost = range(0)  # indices of states that a recovery has given up

    def seat(self, voter: Voter) -> None:
        super().seat(voter)
        votes = voter.name in self._logs[0].voters
        self._parts[voter.name] = Part(0 if votes else None, votes)

    @property
    def _group(self) -> int:
        return self.state.map.voters_since

    @property
    def voters(self) -> tuple[str, ...]:
        return self._logs[self._group].voters

    def why_not_fully_synced(self) -> str:
        """Return the reason why not all voters vote yet; empty if they do."""
        if self.state.map.voter_change.since:
            return f"{self.state.map.voter_change} waits"
        missing = [name for name in self.voters if not self._may_vote(name)]
        return f"{missing} of {self.voters} have no vote yet" if missing else ""

    def may_be_partitioned(self) -> list[str]:
        """Leave out the voters if there are at most two, because a lease then needs them all."""
        names = super().may_be_partitioned()
        return names if len(self.voters) > 2 else [n for n in names if n not in self.voters]

    # --- a majority -------------------------------------------------------------------------------

    def _takes_part(self, name: str, group: int) -> bool:
        part = self._parts[name]
        is_there = part.has_raft_worker and part.group == group and name not in self.walled_in
        return name in self._logs[group].voters and is_there

    def _may_vote(self, name: str) -> bool:
        return self._takes_part(name, self._group) and self._parts[name].has_vote

    def _reach(self, name: str, others: tuple[str, ...]) -> list[str]:
        """Return those of ``others`` that this member can talk to in both directions."""
        return [o for o in others if self._hears(name, o) and self._hears(o, name)]

    def has_majority(self, name: str) -> bool:
        if not self._is_running(name) or not self._may_vote(name):
            return False
        near = [other for other in self._reach(name, self.voters) if self._may_vote(other)]
        return 2 * len(near) > len(self.voters)

    def _hears_leader(self, seat: Seat) -> bool:
        """Return whether news from the leader reaches this member.

        Members of different logs do not talk to each other. A member that must ask all others for
        its vote takes no part until then.
        """
        part = self._parts[seat.voter.name]
        takes_part = part.group == self._group and (part.has_vote or self._has_asked_all(part))
        takes_part &= seat.voter.name not in self.walled_in
        is_told = part.has_map if self._is_subscriber(seat) else takes_part
        return is_told and super()._hears_leader(seat)

    def _has_asked_all(self, part: Part) -> bool:
        return len(part.answered) == len(self.voters) - 1

    def _term_of(self, seat: Seat) -> int:
        """Return the term that this member knows, or 0.

        A member that subscribes to another hears of no term, unless its own Raft worker does.
        """
        return 0 if self._is_subscriber(seat) and not self._may_vote(seat.voter.name) else self.term

    def _is_subscriber(self, seat: Seat) -> bool:
        """Return whether this member gets its maps from another member. The leader never does."""
        return self._parts[seat.voter.name].is_subscribed and seat.voter.name != self.leader

    # --- the end of a log -------------------------------------------------------------------------

    def _send(self, node: str, command: Command, barrier_id: str | None) -> None:
        if self._hears_leader(self.seats[node]):
            super()._send(node, command, barrier_id)

    def _later(
        self,
        delay_s: float,
        action: Callable[..., None],
        node: str,
        command: Command,
        *args: object,
    ) -> None:
        """Schedule a step of a proposal, which has no effect if the log ends first."""

        def act(*told: object) -> None:
            if self._group == group:
                action(*told)
            else:
                self._came(command)

        group = self._group
        super()._later(delay_s, act, node, command, *args)

    def _append(self, node: str, command: Command, barrier_id: str | None) -> None:
        leader = self.leader
        group = self._group
        super()._append(node, command, barrier_id)
        if leader is not None and self._group != group:
            self._end_log(leader, group)

    def _end_log(self, leader: str, group: int) -> None:
        """End a log, and begin the next with the same state but without the outcomes."""
        end = len(self.log)
        tier_map = self.state.map
        self._logs[group] = replace(self._logs[group], end=end)
        self.log.append(self.log[-1])
        self.states.append(replace(self.state, outcomes=()))
        voters = tuple(member.id for member in tier_map.voters)
        self._logs[self._group] = Log(voters, end + 1, term=self.term)
        self._loop.note(leader, f"has ended the log, next are {voters}")
        self.depose()
        for name in self._logs[group].voters:
            if name == leader or (self._hears(leader, name) and self._loop.chance(TOLD)):
                delay_s = self._network.delay(leader, name) if name != leader else 0.0
                self._loop.after(delay_s, self._learn_end, name, group)

    def _learn_end(self, name: str, group: int) -> None:
        seat = self.seats[name]
        end = self._logs[group].end
        if end is not None and self._is_running(name) and self._takes_part(name, group):
            while seat.applied < end:
                self._catch_up(seat, end)

    def _tick(self) -> None:
        super()._tick()
        for name, part in self._parts.items():
            if not self._is_running(name):
                continue
            if part.is_subscribed:
                self._subscribe_to_others(name, part)
            if part.group != self._group and part.has_raft_worker:
                self._elect_once_more(name, part.group)
            if self._takes_part(name, self._group) and not part.has_vote:
                self._ask_for_vote(name, part)
            if part.learns:
                self._learn(name, part)

    def _learn(self, name: str, part: Part) -> None:
        """Let voters that know of a learner answer it, as in `workers/raft_learner.py`."""
        voters = () if name in self.walled_in else self._logs[part.group].voters
        knowing = (
            other
            for other in self._reach(name, voters)
            if self._takes_part(other, part.group)
            and self.states[self.seats[other].applied].map.voter_change.learner == name
        )
        reached = LearnerStatus(part.learns, tuple(knowing))
        if reached != part.reached:
            part.reached = reached
            self.seats[name].voter.on_consensus_event(reached)

    def _elect_once_more(self, name: str, group: int) -> None:
        """Let a member of an ended log win an election by chance, and so learn of the end."""
        voters = self._logs[group].voters
        left = [other for other in self._reach(name, voters) if self._takes_part(other, group)]
        if 2 * len(left) > len(voters) and self._loop.chance(TICK_S / ELECTION_S[1]):
            self._learn_end(name, group)

    # --- a recovery -------------------------------------------------------------------------------

    def _recover(self, name: str, state: MapState) -> None:
        seat = self.seats[name]
        self._lost = range(seat.applied + 1, len(self.states))
        self.log.append(
            RecoverVoters(id="recovery", by="operator", node=name, raft="", known_version=0)
        )
        self.states.append(state)
        self._committed(self.log[-1], state)
        self._logs[self._group] = Log((name,), len(self.log), term=self.term)
        seat.applied = len(self.log)
        self.depose()

    def _catch_up(self, seat: Seat, last: int) -> None:
        lost = self._lost
        if seat.applied < lost.stop <= last:
            if seat.applied < lost.start - 1:
                last = lost.start - 1
            else:
                seat.applied = lost.stop - 1
        super()._catch_up(seat, last)

    # --- following another member -----------------------------------------------------------------

    def set_subscribed(self, name: str, is_subscribed: bool) -> None:
        part = self._parts[name]
        if is_subscribed and not part.is_subscribed:
            self.hold_up(name, self._loop.uniform(*CONNECT_S))
            part.has_map = False
        part.is_subscribed = is_subscribed or not part.has_raft_worker

    def _subscribe_to_others(self, name: str, part: Part) -> None:
        """Fetch the map from any reachable member, whether there is a leader or not.

        A node that has a map is told each change since.
        """
        seat = self.seats[name]
        others = self._reach(name, tuple(other for other in self.seats if other != name))
        if not self.states[seat.applied].map.members:  # it knows no address but that of --join
            others = [other for other in others if f"10.0.0.1:{other}" == seat.voter.settings.join]
        if not others or self._loop.now < seat.lags_until:
            return
        last = self.seats[self._loop.random.choice(others)].applied
        part.has_map = True
        if last > seat.applied and not self.states[seat.applied].map.version:
            seat.applied = last
            seat.voter.on_consensus_event(Applied(self.states[last]))
        elif last > seat.applied:
            self._catch_up(seat, last)

    # --- taking part in the next log --------------------------------------------------------------

    def use_voters(self, name: str, state: MapState, process_id: str) -> None:
        part = self._parts[name]
        group = state.map.voters_since
        if is_ours := state.map.recovery_version > self.state.map.version:
            self._recover(name, state)
        change = state.map.voter_change
        part.learns = change.since if change.learner == name else 0
        if group <= part.group:
            return
        if group > self.states[self.seats[name].applied].map.voters_since:  # by the saved map
            self.seats[name].applied = self._index_of(state)
        had_vote = part.has_raft_worker and part.has_vote
        new = groups.Participation(name, part.group).after(
            state.map, process_id, had_vote or is_ours
        )
        part.group = group
        if not new.is_voter:
            if had_vote and not part.is_subscribed and part.on_disk is not None:
                # The Raft worker is closed, which records all that it knows to be decided.
                applied = self.seats[name].applied
                end = self._logs[part.on_disk].end
                part.known = max(part.known, min(applied, end or applied))
            self.set_subscribed(name, is_subscribed=True)
            return
        part.on_disk = group
        part.answered = set()
        part.has_vote = new.may_vote_at_once
        self._loop.note(name, f"is among the voters of {group}, has a vote: {part.has_vote}")
        if part.has_vote:
            self.set_subscribed(name, is_subscribed=False)
        else:
            part.known = self.seats[name].applied
            self.seats[name].voter.on_consensus_event(NO_VOTE_YET)

    def _ask_for_vote(self, name: str, part: Part) -> None:
        """Give a member its vote once all others have answered and it has their log.

        This follows `raft/admission.py`. Of two voters, the other one has all that was committed;
        before the first leader, nothing was.
        """
        others = tuple(other for other in self.voters if other != name)
        near = self._reach(name, others)
        part.answered |= {other for other in near if self._takes_part(other, self._group)}
        are_few = 0 < 2 * sum(map(self._may_vote, others)) <= len(self.voters)
        is_new = are_few and self.term == self._logs[self._group].term
        has_log = len(others) == 1 or is_new or self._hears_leader(self.seats[name])
        if self._has_asked_all(part) and has_log:
            part.has_vote = True
            self._loop.note(name, "has its vote")
            self.seats[name].voter.on_consensus_event(Healed())

    # --- a process starts -------------------------------------------------------------------------

    def files_of(self, settings: NodeSettings) -> DataFound:
        group = self._parts[settings.id].on_disk
        if group is None:
            return DataFound()
        others = (name for name in self._logs[group].voters if name != settings.id)
        return DataFound(group=group, peers=tuple((name, f"raft:{name}") for name in others))

    def copy_files(self, name: str) -> RaftFiles:
        part = self._parts[name]
        is_in_log = part.on_disk is not None
        return RaftFiles(part.on_disk, part.has_vote, self.seats[name].applied * is_in_log)

    def put_files(self, name: str, files: RaftFiles) -> None:
        """Replace the Raft directory of a node that is not running."""
        self._parts[name] = Part(files.on_disk, files.has_vote, NO_GROUP)
        self.seats[name].applied = files.applied

    def use_flags(self, settings: NodeSettings) -> None:
        """Create an empty Raft directory for a node that starts with --peer and has none."""
        if settings.peers and self._parts[settings.id].on_disk is None:
            self.put_files(settings.id, RaftFiles(0))

    def restarted(self, name: str, saved: MapState) -> None:
        super().restarted(name, saved)
        part = self._parts[name]
        if part.has_raft_worker and not part.has_vote:
            self.seats[name].voter.on_consensus_event(NO_VOTE_YET)

    def _on_disk(self, seat: Seat, saved: MapState) -> int:
        part = self._parts[seat.voter.name]
        part.group = NO_GROUP if part.on_disk is None else part.on_disk
        part.answered = set()
        part.learns = 0
        part.reached = None
        part.is_subscribed = part.on_disk is None
        part.has_map = False
        if part.on_disk is None or not part.has_vote:
            return max(part.known, self._index_of(saved))
        log = self._logs[part.on_disk]
        applied = seat.applied if log.end is None else min(seat.applied, log.end)
        part.known = max(part.known, log.begin, applied - FORGOTTEN)
        return self._loop.random.randint(part.known, max(part.known, applied))

    def _index_of(self, saved: MapState) -> int:
        return next((at for at, state in enumerate(self.states) if state.map is saved.map), 0)
