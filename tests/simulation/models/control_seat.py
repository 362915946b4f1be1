"""The control thread of a simulated node: the real `ControlLoop`, on a modelled consensus."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, Any

from tiercluster.node.common.messages import ShardOrder
from tiercluster.node.control.actions import Log
from tiercluster.node.control.coordinator import Coordinator
from tiercluster.node.control.identity import Start
from tiercluster.node.control.loop import ControlLoop
from tiercluster.tiermap import MapState

from .consensus_model import Consensus
from .loop import Loop

if TYPE_CHECKING:
    from .node_model import SimNode


class ControlSeat:
    """One process's coordinator. To its loop, this is both the shell and the consensus."""

    def __init__(self, start: Start, node: SimNode, consensus: Consensus, world_loop: Loop) -> None:
        self._node = node
        self._name = node.name
        self._process_id = node.process_id
        self._consensus = consensus
        self._note = world_loop.note
        self._count = 0
        jitter = Random(node.process_id).random
        secret = Random(node.process_id).randbytes(16) if node.has_hash_secret else b""
        self.coordinator = Coordinator(
            start.settings,
            node.process_id,
            new_id=self._new_id,
            jitter=jitter,
            now=node.clock(),
            saved=start.saved,
            hash_secret=secret,
        )
        both: Any = self
        self.loop = ControlLoop(self.coordinator, both, both)

    @property
    def stalled_s(self) -> float:
        return self._consensus.stalled_s(self._name)

    def _new_id(self) -> str:
        self._count += 1
        return f"{self._process_id}:{self._count}"

    def tell_shard(self, order: ShardOrder) -> bool:
        self._node.shard.order(order)
        return True

    def become_ready(self) -> None:
        pass

    def log(self, line: Log) -> None:
        if line.event != "proposed":
            self._note(self._name, f"{line.event} {line.facts}")

    def propose(self, frame: bytes) -> None:
        self._consensus.propose(self._name, frame)

    def barrier(self, barrier_id: str) -> None:
        self._consensus.barrier(self._name, barrier_id)

    def subscribe_to_peer(self, state: MapState, first: str, anew: bool) -> None:
        if any(member.id != self._name for member in state.map.members):
            self._consensus.set_subscribed(self._name, is_subscribed=True)

    def unsubscribe(self) -> None:
        self._consensus.set_subscribed(self._name, is_subscribed=False)

    def suspect(self, node: str) -> None:
        pass  # the model does not say which member a node follows

    def use_voters(self, state: MapState, is_ours: bool) -> None:
        self._consensus.use_voters(self._name, state, self._process_id)
