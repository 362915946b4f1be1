"""The control thread of a simulated node: the real `Coordinator`, its actions carried out."""

from __future__ import annotations

from random import Random
from typing import Any, Protocol

from tiercluster.node.control.actions import (
    AskBarrier,
    BecomeReady,
    ControlEvent,
    Finish,
    FollowFeed,
    LeaveFeed,
    Log,
    ProposeFrame,
    StopRequested,
    TellShard,
    UseVoters,
)
from tiercluster.node.control.coordinator import Coordinator
from tiercluster.node.messages import ShardOrder
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import MapState


class Outbound(Protocol):
    """Where its actions go."""

    def order(self, order: ShardOrder) -> None: ...

    def propose(self, frame: bytes) -> None: ...

    def barrier(self, token: str) -> None: ...

    def follow(self, is_following: bool) -> None: ...

    def use_voters(self, state: MapState) -> None: ...

    def ended(self) -> None: ...

    def decided(self, event: str, facts: tuple[tuple[str, Any], ...]) -> None: ...


class ControlSeat:
    """One process's coordinator."""

    def __init__(self, settings: NodeSettings, token: str, outbound: Outbound, now: float) -> None:
        random = Random(token)
        self._outbound = outbound
        self._count = 0
        self._node, self._token = settings.id, token
        self.coordinator = Coordinator(settings, token, self._new_id, random.random, now)

    def _new_id(self) -> str:
        self._count += 1
        return f"{self._token}:{self._count}"

    def stop(self, now: float, wall: float) -> None:
        """SIGTERM."""
        self.take(StopRequested(), now, wall)

    def take(self, event: ControlEvent, now: float, wall: float) -> None:
        self._carry_out(self.coordinator.handle(event, now, wall))

    def tick(self, now: float, wall: float) -> None:
        self._carry_out(self.coordinator.tick(now, wall))

    def _carry_out(self, actions: list[Any]) -> None:
        for action in actions:
            match action:
                case TellShard(order):
                    self._outbound.order(order)
                case ProposeFrame(frame):
                    self._outbound.propose(frame)
                case AskBarrier(token):
                    self._outbound.barrier(token)
                case FollowFeed(state) if any(m.id != self._node for m in state.map.members):
                    self._outbound.follow(True)
                case LeaveFeed():
                    self._outbound.follow(False)
                case UseVoters(state):
                    self._outbound.use_voters(state)
                case Finish():
                    self._outbound.ended()
                    return
                case Log(_, event, facts):
                    self._outbound.decided(event, facts)
                case BecomeReady():
                    pass
