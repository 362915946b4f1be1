"""Data directories that are emptied, damaged or put back from a copy, with each way of starting.

One node at a time is struck, while the usual faults go on. The real `plan_start` decides how it
starts. If that makes it the only voter of a log that is not the cluster's, its process is a
`Stray`: the real cores on a consensus of their own, at the member's address. An operator then does
what the node's error says.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import copy
from dataclasses import dataclass, replace
from random import Random
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

from tests.simulation.checkers.promises import Violation
from tests.simulation.models.cold_model import Disk
from tests.simulation.models.consensus_model import Consensus
from tests.simulation.models.ledger_model import Ledger
from tests.simulation.models.node_model import SimNode
from tests.simulation.models.voters_model import ConsensusOfGroups, RaftFiles
from tiercluster.cluster.protocol.messages import Reply
from tiercluster.node.control.identity import DataFound, Start
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import NO_STATE, MapState

from .workload import Operators

if TYPE_CHECKING:
    from .world import ClusterWorld

ONE_CLUSTER = "one cluster at an address"
REJOINS = "a member starts from its directory"
DAMAGE = ("emptied", "raft_lost", "raft_damaged", "map_lost", "map_damaged", "older_copy")
FLAGS = ("as_before", "none", "peer", "join")
LOOK_S = 0.05
TOLD_S = 3.0  # in reach of a member with a quorum, until a stray must have stopped serving
EXIT_S = 15.0  # after everything is healed, until it must have exited
GROWN_S = 30.0  # until the first voter has been joined by two more
REJOIN_S = 12.0

Work = Iterator[float]  # yields how long to wait


@dataclass(frozen=True, slots=True)
class Copy:
    """A node's directory at an earlier time."""

    disk: Disk
    saved: MapState
    raft: RaftFiles


class Stray(SimNode):
    """A process that runs a log of its own: an empty one, or the beginning of the cluster's."""

    def __init__(
        self, world: ClusterWorld, member: SimNode, start: Start, log: list[MapState]
    ) -> None:
        consensus = Consensus(world.loop, world.network, lambda command, state: None)
        consensus.states = list(log)
        consensus.log = [Mock()] * (len(log) - 1)
        consensus.losses = consensus.lags = 0.0
        checkers: Any = _Unchecked(world)
        super().__init__(
            world.loop, world.network, consensus, checkers, start.settings, uses_wire=False
        )
        self.disk = copy_of_disk(member.disk)
        self.boot = member.boot
        self._start = start
        self.disk.evicted = lambda keys: None
        consensus.seat(self)
        consensus.seats[self.name].applied = len(log) - 1
        consensus.leader = self.name
        consensus.term = 1
        consensus.start()

    def plan_start(self) -> Start:
        return self._start

    @property
    def is_open(self) -> bool:
        """Whether it would answer a client."""
        core: Any = self.core
        return core is not None and core._gate.open


class _Unchecked:
    """A stand-in for the checkers on a stray node, which is outside the cluster that they know.

    A stray's answers are outside the promise; `Directories` judges whether it may answer at all.
    """

    def __init__(self, world: ClusterWorld) -> None:
        self._checkers = world.checkers
        self.excuses = self.copies = self

    def replied(self, node: SimNode, identity: bytes, reply: Reply) -> None:
        self._checkers.by_strays.add((identity.decode().partition("#")[0], reply.rid))

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *arguments: None


class Directories:
    """Strikes until `finish`."""

    def __init__(self, world: ClusterWorld, operators: Operators) -> None:
        assert isinstance(world.consensus, ConsensusOfGroups)
        self._world = world
        self._loop = world.loop
        self._consensus = world.consensus
        self._operators = operators
        self._random = Random(f"directories {world.plan.seed}")
        self._flags = {node.name: node.settings for node in world.nodes}
        self._copies: dict[str, Copy] = {}
        self._is_on = True
        self._is_busy = False

    def begin(self) -> None:
        """Prepare the cluster for faults of its directories.

        Most clusters of one voter grow to three first, so that a copy can be of earlier voters. A
        node cannot be struck while it is the only voter: that would be the whole cluster.
        """
        world = self._world
        if len(self._consensus.voters) == 1 and self._random.random() < 0.8:
            self._carry_out(self._back_up(world.nodes[0]))
            world._wait(lambda: not self._is_busy and world._is_well(), GROWN_S, "a backup")
            for name in world.plan.names[1:3]:
                world._wait(lambda name=name: self._has_vote(name), GROWN_S, "more voters")
            world.wait_until_well(GROWN_S)
        self._carry_out(self._strike_again_and_again())

    def _has_vote(self, name: str) -> bool:
        if name not in self._consensus.voters and not self._consensus.why_not_fully_synced():
            self._operators._vote(self._consensus, [(name, True)])
        return name in self._consensus.voters and not self._consensus.why_not_fully_synced()

    def finish(self) -> None:
        """Call it when all other faults are healed."""
        self._is_on = False
        until = self._loop.now + EXIT_S
        while self._is_busy:
            if self._loop.now > until:
                raise Violation(ONE_CLUSTER, "a node of another cluster runs on")
            for node in self._world.nodes:
                if not node.is_up:
                    node.start()
            self._loop.run(self._loop.now + LOOK_S)

    def prove(self) -> None:
        """Check that a member can restart while the node that its flags name is dead.

        The cluster is healthy beforehand. The member may have no flags at all, and no Raft files.
        """
        first, *others = self._world.nodes
        non_voters = [node for node in others if node.name not in self._consensus.voters]
        if len(self._consensus.voters) < 3 or not non_voters:
            return
        node = self._random.choice(non_voters)
        first.crash()
        node.crash()
        node.settings = self._with_flags(node, self._random.choice(("as_before", "none")))
        if not self._is_stray(node, node.plan_start()):
            node.start()
        until = self._loop.now + REJOIN_S
        while not node.is_stable_process:
            if self._loop.now > until:
                raise Violation(REJOINS, f"{node.name} stays out while {first.name} is away")
            self._loop.run(self._loop.now + LOOK_S)

    def _carry_out(self, work: Work) -> None:
        pause_s = next(work, None)
        self._is_busy = pause_s is not None
        if pause_s is not None:
            self._loop.after(pause_s, self._carry_out, work)

    # --- the faults -------------------------------------------------------------------------------

    def _strike_again_and_again(self) -> Work:
        while self._is_on:
            yield self._random.uniform(0.0, 0.6)
            voters = self._consensus.voters
            nodes = [n for n in self._world.nodes if (n.name,) != voters]
            # Raft survives the loss of one voter's files at a time.
            if not self._is_on or self._consensus.why_not_fully_synced():
                continue
            node = self._random.choice([*nodes, nodes[0]])
            damage = self._random.choice(DAMAGE)
            if damage == "older_copy" and node.name not in self._copies:
                yield from self._back_up(node)
            else:
                yield from self._strike(node, damage, self._random.choice(FLAGS))

    def _end(self, node: SimNode, is_clean: bool) -> Work:
        boot = node.boot
        until = self._loop.now + 3.0
        if is_clean:
            node.stop()
            while node.is_up and node.boot == boot and self._loop.now < until:
                yield LOOK_S
        node.crash()

    def _back_up(self, node: SimNode) -> Work:
        yield from self._end(node, is_clean=True)
        raft = self._consensus.copy_files(node.name)
        self._copies[node.name] = Copy(copy_of_disk(node.disk), node.saved, raft)
        node.start()

    def _strike(self, node: SimNode, damage: str, flags: str) -> Work:
        yield from self._end(node, self._random.random() < 0.5)
        self._loop.note(node.name, f"its directory: {damage}; its flags: {flags}")
        self._world.checkers.reached.add(f"directory {damage}, flags {flags}")
        self._world.checkers.excuses.crashed(node)
        self._damage(node, damage)
        node.settings = self._with_flags(node, flags)
        try:
            start = node.plan_start()
        except ValueError as error:
            self._loop.note(node.name, f"does not start: {error}")
            self._follow_advice(node)
            return
        if self._is_stray(node, start):
            yield from self._run_stray(node, start)
            self._follow_advice(node)
        elif self._finds_nobody(node, start):
            self._follow_advice(node)
        else:
            self._consensus.use_flags(start.settings)
            node.start()

    def _damage(self, node: SimNode, damage: str) -> None:
        if damage in ("emptied", "raft_lost", "raft_damaged"):
            self._consensus.put_files(node.name, RaftFiles())
        if damage in ("emptied", "map_lost", "map_damaged"):
            node.saved = NO_STATE
            node.missed_changes = b""
        node.damage = "a file is damaged" if damage.endswith("damaged") else ""
        if damage in ("emptied", "older_copy"):
            self._world.checkers.excuses.wiped(node)
        if damage == "emptied":
            node.disk.wipe()
        if damage == "older_copy":
            old = self._copies[node.name]
            node.disk = copy_of_disk(old.disk)
            node.saved = old.saved
            self._consensus.put_files(node.name, old.raft)

    def _with_flags(self, node: SimNode, flags: str) -> NodeSettings:
        others = [other for other in self._world.nodes if other is not node]
        voters = self._consensus.voters
        peers = tuple((name, f"raft:{name}") for name in voters if name != node.name)
        bare = replace(node.settings, peers=(), join="")
        return {
            "as_before": self._flags[node.name],
            "none": bare,
            "peer": replace(bare, peers=peers),
            "join": replace(bare, join=self._random.choice(others).settings.listen),
        }[flags]

    def _follow_advice(self, node: SimNode) -> None:
        """Empty the directory, and start the node with --join."""
        self._damage(node, "emptied")
        node.settings = self._with_flags(node, "join")
        node.start()

    def _finds_nobody(self, node: SimNode, start: Start) -> bool:
        """Return whether the node cannot find its cluster.

        That is so if --peer names other voters than the cluster's first, and the node knows of
        nobody else. A real node then serves nothing, and logs that it needs --join.
        """
        is_new = self._files(node).peers is None and bool(start.settings.peers)
        tier_map = self._consensus.state.map
        return is_new and (tier_map.voters_since > 0 or node.name not in self._consensus.voters)

    def _files(self, node: SimNode) -> DataFound:
        return self._consensus.files_of(node.settings)

    # --- a node that runs a cluster of its own ----------------------------------------------------

    @staticmethod
    def _is_stray(node: SimNode, start: Start) -> bool:
        return [name for name, _ in start.settings.voters] == [node.name]

    def _run_stray(self, node: SimNode, start: Start) -> Work:
        applied = self._consensus.copy_files(node.name).applied
        is_copy = self._files(node).peers is not None
        stray = Stray(self._world, node, start, self._consensus.states[: applied * is_copy + 1])
        self._loop.note(node.name, "runs a log of its own")
        self._world.checkers.reached.add("a stray copy" if is_copy else "a stray founder")
        stray.start()
        began = found_at = self._loop.now
        while stray.is_up:
            if not self._is_in_reach(stray):
                found_at = self._loop.now
            elif stray.is_open and (found_at == began or self._loop.now > found_at + TOLD_S):
                raise Violation(ONE_CLUSTER, f"another {node.name} serves beside the cluster")
            yield LOOK_S
        if "--join" not in stray.refusal:
            raise Violation(ONE_CLUSTER, f"{node.name} has ended without advice: {stray.refusal}")
        node.boot = stray.boot
        self._world.network.servers[node.settings.listen] = node

    def _is_in_reach(self, stray: Stray) -> bool:
        """Return whether a serving voter with a quorum has the stray out, and can call it."""
        network = self._world.network
        tier_map = self._consensus.state.map
        for node in self._world.nodes:
            core: Any = node.core
            is_able = node.is_running and node.is_stable_process and core._lease.has_quorum
            is_told = is_able and node.name in tier_map.lease_grantors and core.view.map is tier_map
            if is_told and not network.is_disturbed:
                return True
        return False


def copy_of_disk(disk: Disk) -> Disk:
    other = copy(disk)
    other.blocks = dict(disk.blocks)
    other.files = dict(disk.files)
    other.ledger = disk.ledger and Ledger(disk.ledger)
    return other
