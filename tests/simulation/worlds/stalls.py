"""The end of a world whose Raft logs stall: the leader's log hangs once more, and nothing else."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.simulation.checkers.promises import Violation
from tests.simulation.models.stalled_logs import ConsensusWithStalls
from tiercluster.cluster.protocol.messages import Kind, Propose, Request
from tiercluster.node.common.messages import AdminRequested
from tiercluster.node.control.loop import STALLED_S
from tiercluster.tiermap import Barrier, encode_command, outcome_of

if TYPE_CHECKING:
    from .world import ClusterWorld

BYPASSED = "a stalled log is bypassed"
BYPASS_S = STALLED_S + 2.5  # with an election, and a few proposals that are lost or late
AGAIN_S = 0.25


def stall_the_leader(world: ClusterWorld) -> None:
    """Check that a leader whose log hangs soon gets a command committed, and keeps serving."""
    consensus = world.consensus
    assert isinstance(consensus, ConsensusWithStalls)
    if len(world.nodes) < 3 or consensus.leader is None:
        return  # the others cannot form a quorum
    node = next(node for node in world.nodes if node.name == consensus.leader)
    assert node.control is not None
    consensus.hang_log(node.name)

    # A barrier leaves the map as it is, so no other member shows that the node is behind. The first
    # one stalls the worker, but may still be committed.
    for command_id in ("stalls", "follows"):
        fields = Propose(encode_command(Barrier(id=command_id, by="operator")))
        request = Request(Kind.PROPOSE, 1, 0, 0, bytes(8), retry=False, fields=fields)
        deadline = world.loop.now + BYPASS_S
        while not outcome_of(node.control.coordinator.state, command_id):
            if world.loop.now > deadline:
                raise Violation(BYPASSED, f"{node.name} got nothing committed in {BYPASS_S} s")
            node.shard_says(AdminRequested(-1, request))
            world.loop.run(world.loop.now + AGAIN_S)

    world._call_all()
    consensus.heal_log(node.name)
