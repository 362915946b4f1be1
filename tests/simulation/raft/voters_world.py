"""Voters that change while they work, under the same random faults.

Every node runs, whether it votes or not, and hears of newer states from others now and then. A node
handles a change of voters in `take_up`, as in `node/workers/raft_groups.py`. The invariants are
those of `raft_world`, across all groups of voters: one sequence of commands for ever, one leader in
each term, one vote in it.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tiercluster.tiermap.raft import groups
from tiercluster.tiermap.raft.consensus import Application
from tiercluster.tiermap.raft.data_directory import read_marker
from tiercluster.tiermap.raft.settings import RaftSettings

from .raft_directed import Commands
from .raft_world import RaftWorld

ADDRESS = "127.0.0.1:1"
Peers = tuple[tuple[str, str], ...]


class State(NamedTuple):
    """The replicated state: the current voters and the applied commands.

    Attributes:
        voters: For each voter, the process that was running when the voter was named.
    """

    since: int
    voters: dict[str, int]
    commands: Commands


def _apply(state: State, frame: bytes) -> State:
    """Apply a command: ``+d#7`` gives d, running as process 7, a vote; ``-a`` removes a's."""
    command = frame.decode()
    commands = (*state.commands, command)
    name, _, process = command[1:].partition("#")
    is_voter = name in state.voters
    is_only_one = len(state.voters) == 1
    if command[0] == "+" and not is_voter:
        return State(len(commands), {**state.voters, name: int(process)}, commands)
    if command[0] == "-" and is_voter and not is_only_one:
        left = {voter: ran for voter, ran in state.voters.items() if voter != name}
        return State(len(commands), left, commands)
    return state._replace(commands=commands)


def _decode(data: bytes) -> State:
    since, voters, commands = json.loads(data)
    return State(since, voters, tuple(commands))


def application_of(voters: tuple[str, ...]) -> Application[State]:
    return Application(
        initial=State(0, dict.fromkeys(voters, 0), ()),
        apply=_apply,
        encode=lambda state: json.dumps(state).encode(),
        decode=_decode,
        digest=lambda state: state.commands[-1] if state.commands else "",
        version=lambda state: len(state.commands),
        voters_since=lambda state: state.since,
    )


@dataclass(slots=True)
class VotersWorld(RaftWorld):
    """A Raft world whose voters change, starting with those in ``first``."""

    first: tuple[str, ...] = ("a", "b", "c")
    application: Application[Any] = field(init=False)
    groups: dict[str, int] = field(default_factory=dict)  # of voters that each node knows
    processes: dict[str, int] = field(default_factory=dict)  # of nodes that run
    known: dict[str, State] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.application = application_of(self.first)
        RaftWorld.__post_init__(self)

    # --- nodes ------------------------------------------------------------------------------------

    def boot(self, name: str) -> None:
        """Start a process. It votes if its disk says so or, at first, if its settings do."""
        self.sessions += 1
        self.processes[name] = self.sessions
        self.known[name] = self.application.initial
        group = self.groups[name] = groups.newest_group(self.path / name)
        marker = read_marker(groups.directory_of(self.path / name, group))
        if marker is not None:
            self._open(name, group, marker.peers)
        elif name in self.first and not self.newest.since:
            self._open(name, 0, tuple((other, ADDRESS) for other in self.first if other != name))

    @property
    def newest(self) -> State:
        return max(self.known.values(), key=lambda state: len(state.commands))

    def _settings(self, name: str, group: int, peers: Peers) -> RaftSettings:
        directory = groups.directory_of(self.path / name, group)
        return RaftSettings(
            node_id=name,
            raft_address=ADDRESS,
            peers=peers,
            directory=directory,
            cluster="sim",
            group=group,
            fsync=False,
            batch_bytes=self.weather.batch_bytes,
            bootstrap_timeout_s=1e9,
        )

    def _open(self, name: str, group: int, peers: Peers) -> None:
        self.groups[name] = group
        self.open(self._settings(name, group, peers), self.application.until_voters_change(group))

    def take_up(self, name: str, state: State) -> None:
        """Switch a node to the new group of voters that it has learned of."""
        member = self.members.pop(name, None)
        had_vote = member is not None and member.admission.may_vote
        if member is not None:
            member.close()
        for other in self.names:
            self._break(name, other)
        if name not in state.voters:
            return
        peers = tuple((voter, ADDRESS) for voter in state.voters if voter != name)
        was_there = state.voters[name] == self.processes[name]
        has_vote = groups.may_vote_at_once(state.since, len(state.commands), had_vote, was_there)
        self.counts["began"] += has_vote
        settings = self._settings(name, state.since, peers)
        groups.enter(settings, self.application.encode(state), has_vote)
        groups.forget_earlier(self.path / name, state.since)
        self._open(name, state.since, peers)

    def crash(self, name: str) -> None:
        del self.processes[name], self.known[name]
        RaftWorld.crash(self, name)

    # --- random events ----------------------------------------------------------------------------

    @property
    def away(self) -> list[str]:
        return [name for name in self.names if name not in self.processes]

    @property
    def most_wiped(self) -> int:
        return len(self.newest.voters) // 2 if len(self.newest.voters) < 4 else 1

    @property
    def wiped(self) -> int:
        return sum(
            name not in self.members
            or self.groups[name] != self.newest.since
            or not self.members[name].admission.may_vote
            or len(self.commands_of(name)) < self.newest.since  # of two, it votes before it has it
            for name in self.newest.voters
        )

    def group_of(self, name: str) -> int:
        return self.groups[name]

    def commands_of(self, name: str) -> Commands:
        commands: Commands = self.members[name].consensus.state.commands
        return commands

    def _nemesis(self) -> None:
        RaftWorld._nemesis(self)
        if self.rng.random() < 0.02 and self.members:
            self._propose_voters()

    def _propose_voters(self) -> None:
        """Propose a change of the voters, and sometimes two at once."""
        for _ in range(self.rng.choice((1, 1, 2))):
            name = self.rng.choice(list(self.processes))
            change = f"-{name}" if name in self.newest.voters else f"+{name}#{self.processes[name]}"
            self.propose(self.rng.choice(list(self.members)), change)

    def step(self, diligence: float) -> None:
        RaftWorld.step(self, diligence)
        for name in list(self.processes):
            self._learn(name)
            state = self.known[name]
            if state.since > self.groups[name] and self.rng.random() < 0.5:
                self.take_up(name, state)
                self.groups[name] = state.since

    def _learn(self, name: str) -> None:
        """Update a node's state from its own Raft worker, or from another node."""
        states = [self.known[name]]
        if name in self.members:
            states.append(self.members[name].consensus.state)
        if self.rng.random() < 0.1:
            states.append(self.known[self.rng.choice(list(self.processes))])
        self.known[name] = max(states, key=lambda state: len(state.commands))
