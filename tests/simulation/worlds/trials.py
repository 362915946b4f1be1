"""Trials of the voters that last longer than a world's faults, staged once it is well again.

Each ends with every client reading, writing and reading every key, under all checkers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.simulation.checkers.promises import Violation
from tests.simulation.models.node_model import SimNode
from tests.simulation.models.voters_model import ConsensusOfGroups
from tiercluster.cluster.protocol.messages import Kind, Propose, Request
from tiercluster.node.common.messages import AdminRequested
from tiercluster.node.control.failure_detector import MAX_MAP_LAG_S, TIMEOUTS_UNTIL_LOST
from tiercluster.node.control.quorum import LONG_QUORUM_LOSS_S
from tiercluster.tiermap import ChangeVoters, Command, Drain, RecoverVoters, Tier, encode_command

from .partitions import around

if TYPE_CHECKING:
    from .world import ClusterWorld

CAN_VOTE = "new voters can vote"
DECIDED_S = 2.5  # for a few decisions in a row, some of them lost or late
BACK_S = 20.0  # until nodes that were away are fully synced again


class Trials:
    """A method for each of `plan.TRIALS`, and `missed_change` for a planted bug."""

    def __init__(self, world: ClusterWorld) -> None:
        assert isinstance(world.consensus, ConsensusOfGroups)
        self._world = world
        self._loop = world.loop
        self._consensus = world.consensus
        self._nodes = {node.name: node for node in world.nodes}
        self._voters = list(self._consensus.voters)
        self._non_voters = [name for name in self._nodes if name not in self._voters]

    def stuck(self) -> None:
        """Stage a node that answers pings but no longer applies maps."""
        if not (names := self._consensus.may_be_partitioned()):
            return
        name = self._loop.random.choice(names)
        self._consensus.hold_up(name, 1000.0)
        drain = Drain(id="trial", by="operator", node=name, tiers=(Tier.WARM,))
        self._ask(self._nodes[self._consensus.leader or self._voters[0]], drain)
        self._pass(MAX_MAP_LAG_S + TIMEOUTS_UNTIL_LOST * 0.5)
        self._prove()

    def walled_in(self) -> None:
        """Change the voters while one node's Raft port is unreachable."""
        random = self._loop.random
        if not (names := self._non_voters + self._voters * (len(self._voters) > 2)):
            return
        name = random.choice(names)
        self._consensus.walled_in.add(name)
        self._loop.run(self._loop.now + DECIDED_S)
        node = name if name in self._non_voters else random.choice(list(self._nodes))
        raft = "" if node in self._voters else f"raft:{node}"
        change = ChangeVoters(id="trial", by="operator", node=node, raft=raft)
        self._ask(self._nodes[self._consensus.leader or self._voters[0]], change)
        self._pass(DECIDED_S)
        voters = self._consensus.voters
        if name in voters and (name in self._non_voters or len(voters) <= 2):
            raise Violation(CAN_VOTE, f"the voters are {voters}, and nobody reaches {name}")
        self._prove()

    def most_die(self) -> None:
        """Crash all nodes except a bare majority of the voters."""
        dead = self._non_voters + self._loop.random.sample(
            self._voters, (len(self._voters) - 1) // 2
        )
        for name in dead:
            self._nodes[name].crash()
        self._pass(TIMEOUTS_UNTIL_LOST * 0.5)
        self._prove()

    def minority(self) -> None:
        """Crash most voters, and perhaps one of the survivors before those voters return."""
        random = self._loop.random
        dead = random.sample(self._voters, (len(self._voters) + 1) // 2)
        for name in dead:
            self._nodes[name].crash()
        self._pass(1.0)
        self._world._try_all((0,))
        last = random.choice([None, *(node for node in self._world.nodes if node.is_up)])
        if last is not None:
            last.crash()
        for name in dead:
            self._nodes[name].start()
        self._pass(TIMEOUTS_UNTIL_LOST * 0.5)
        self._world._try_all((1,))
        if last is not None:
            last.start()
        self._world._wait(self._world._is_well, BACK_S, "after the voters were started")
        self._prove()

    def missed_change(self) -> None:
        """Stage a voter that is dead while the voters change, and returns to an ended log."""
        node = self._nodes[self._voters[-1]]
        other = (self._non_voters or self._voters)[0]
        raft = f"raft:{other}" if self._non_voters else ""
        node.crash()
        self._pass(TIMEOUTS_UNTIL_LOST * 0.5)
        change = ChangeVoters(id="trial", by="operator", node=other, raft=raft)
        self._ask(self._nodes[self._voters[0]], change)
        self._pass(0.0)
        node.start()
        self._world._wait(self._world._is_well, BACK_S, "after the voter was started")
        self._prove()

    def recovery(self) -> None:
        """Crash at least half of the voters, and recover with the survivors' data."""
        random = self._loop.random
        count = len(self._voters)
        dead = random.sample(self._voters, random.randint((count + 1) // 2, count))
        dead = dead[: len(self._nodes) - 1]
        self._recover(dead, keeps=True)

    def recovery_after_a_cut(self) -> None:
        """Recover from a node that was cut off before all others died, and must drop its data."""
        if not (names := self._consensus.may_be_partitioned()):
            return
        node = self._nodes[self._loop.random.choice(names)]
        network = self._world.network
        for source, target in around(node, self._world.nodes):
            network.cut(source, target)
        self._pass(TIMEOUTS_UNTIL_LOST * 0.5)
        self._world._call_all()
        self._recover([name for name in self._nodes if name != node.name], keeps=False)

    def _recover(self, dead: list[str], keeps: bool) -> None:
        for name in dead:
            self._nodes[name].crash()
        self._world.network.heal_all()
        self._loop.run(self._loop.now + LONG_QUORUM_LOSS_S + DECIDED_S)
        alive = [node for node in self._world.nodes if node.is_up]
        node = max(self._loop.random.sample(alive, len(alive)), key=_version)
        command = RecoverVoters(
            id="trial",
            by="operator",
            node=node.name,
            raft=f"raft:{node.name}",
            known_version=_version(node),
            survivors=tuple(survivor.name for survivor in alive if keeps),
        )
        self._ask(node, command)
        self._pass(1.0)
        self._prove()
        for name in dead:
            self._nodes[name].start()
        self._world._wait(self._world._is_well, BACK_S, "after the lost nodes were started")
        self._prove()

    def _ask(self, node: SimNode, command: Command) -> None:
        """Propose a command at this node, twice, because an election may lose a proposal."""
        fields = Propose(encode_command(command))
        request = Request(Kind.PROPOSE, 1, 0, 0, bytes(8), retry=False, fields=fields)
        node.shard_says(AdminRequested(-1, request))
        self._loop.after(1.5, node.shard_says, AdminRequested(-2, request))

    def _pass(self, seconds: float) -> None:
        """Run for this duration times the largest timeout multiplier, plus the time to decide."""
        cores: list[Any] = [node.core for node in self._world.nodes if node.is_up]
        timeout_multiplier = max(core._lease.timeout_multiplier for core in cores)
        self._loop.run(self._loop.now + seconds * timeout_multiplier + DECIDED_S)

    def _prove(self) -> None:
        self._world._call_all((1, 0, 1))


def _version(node: SimNode) -> int:
    assert node.control is not None
    return node.control.coordinator.state.map.version
