"""The last trial of a world whose faults hit one host or zone: it goes once more, all at once.

The others must keep their leases, vote all of it out, and serve its keys in time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.simulation.checkers.promises import Violation
from tests.simulation.models.consensus_model import ETCD
from tiercluster.node.peers.membership.serving_lease import LeaseState

if TYPE_CHECKING:
    from .world import ClusterWorld

OUTLIVED = "a lost domain is outlived"
SERVED_S = 1.5  # times the timeout multiplier
ELECTION_S = 0.5  # more, if the leader was lost: the model's proposals do not wait for the next
RESTED_S = 4.0  # since the last join, after which no grantor doubts a member
LOOK_S = 0.05


def lose_domain(world: ClusterWorld) -> tuple[float, int]:
    """Fail the victims' domain, and return the seconds and the maps that recovery took."""
    loop = world.loop
    consensus = world.consensus
    names = world.plan.victims
    loop.run(loop.now + RESTED_S)
    consensus.losses = consensus.lags = 0.0
    others = [node for node in world.nodes if node.name not in names]
    cores: list[Any] = [node.core for node in others]
    timeout_multiplier = max(core._lease.timeout_multiplier for core in cores)
    longest_s = SERVED_S * timeout_multiplier + ELECTION_S * (consensus.leader in names)
    began = loop.now
    version = consensus.state.map.version
    _strike(world, [node.name for node in others])
    while any(m.id in names for m in consensus.state.map.serving) or not all(
        node.is_serving for node in others
    ):
        loop.run(loop.now + LOOK_S)
        for node, core in zip(others, cores, strict=True):
            if core._lease.state(node.clock()) is LeaseState.MINORITY or not node.is_stable_member:
                raise Violation(OUTLIVED, f"{node.name} has lost its lease")
        if loop.now > began + longest_s:
            raise Violation(OUTLIVED, f"the keys of {names} are not served after {longest_s} s")
    return loop.now - began, consensus.state.map.version - version


def _strike(world: ClusterWorld, others: list[str]) -> None:
    how = world.loop.random.choice(("killed", "frozen", "cut off"))
    world.loop.note("-", f"{world.plan.victims} are {how}")
    for node in world.nodes:
        if node.name in others:
            continue
        if how == "cut off":
            for other in others + [ETCD] * world.loop.chance(0.5):
                world.network.cut(node.name, other)
                world.network.cut(other, node.name)
        else:
            (node.crash if how == "killed" else node.pause)()
