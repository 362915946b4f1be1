"""Whether this node serves, and if not, what it waits for."""

from __future__ import annotations

from tiercluster.node.effects import (
    Effect,
    ToControl,
)
from tiercluster.node.messages import ServingChanged, ShardTurn
from tiercluster.node.ownership.serving_lease import LeaseState, ServingLease
from tiercluster.node.ownership.slots import SlotOwnership
from tiercluster.node.settings import NodeSettings

from .engine import ShardEngine
from .gate import Gate
from .heartbeats import Heartbeats


class Serving:
    """Opens and shuts the gate, and reports every change to the control worker."""

    def __init__(
        self,
        settings: NodeSettings,
        engine: ShardEngine,
        outbox: list[Effect],
        gate: Gate,
        lease: ServingLease,
        ownership: SlotOwnership,
        heartbeats: Heartbeats,
    ) -> None:
        self._settings = settings
        self._outbox = outbox
        self._gate = gate
        self._lease = lease
        self._ownership = ownership
        self._heartbeats = heartbeats
        self._engine = engine
        self._view = engine.view
        self._told: tuple[bool, str] | None = None
        self._told_turn: object = None

    def open_gate(self) -> None:
        """Open the gate if this node may serve, else shut it."""
        may_serve = self._heartbeats.grants and bool(self._ownership.incarnation)
        self._gate.open = may_serve and not self._heartbeats.is_leaving

    def state(self, now: float) -> tuple[bool, str]:
        """Whether this node serves, and the reason in words."""
        me = self._view.me
        if self._gate.open and me is not None and not me.serves:
            what = "syncing: receiving the keys that it will own" if me.filling else "drained"
            return False, what
        if not self._gate.open:
            return False, "stopping" if self._heartbeats.is_leaving else self._awaited()
        state = self._lease.state(now)
        settling = "" if self._ownership.is_settled else ", settling"
        return state is not LeaseState.WAITING, f"lease {state.value}{settling}"

    def report(self, now: float) -> ServingChanged:
        is_alone = self._gate.open and self._lease.state(now) is LeaseState.MINORITY
        return ServingChanged(*self.state(now), self._view.version, is_alone)

    def _awaited(self) -> str:
        """The reason for waiting, until this node is in the map and has the newest version."""
        if source := self._settings.follows or self._settings.map:
            return f"waiting for the tier map, from {source}"
        others = ", ".join(node for node, _ in self._settings.peers)
        return f"waiting for the other voters: {others}" if others else "reading the tier map"

    def tell(self, now: float) -> None:
        """Tell the control worker if the state has changed."""
        serving = self.state(now)
        if self._told != serving:
            self._told = serving
            self._outbox.append(ToControl(self.report(now)))

    def unreachable(self, now: float) -> frozenset[str]:
        """The members that this node has waited for long enough."""
        after_s = self._settings.detector.down_after_s * self._lease.patience
        return self._engine.sender.unreachable(now, after_s)

    def tell_turn(self, now: float) -> None:
        """Tell the control worker that the shard runs, and the state of its replication."""
        facts = (
            self._heartbeats.withheld,
            self._view.version,
            self._engine.is_whole,
            self.unreachable(now),
        )
        is_full = self._engine.waits_for_room
        is_news, self._told_turn = (facts, is_full) != self._told_turn, (facts, is_full)
        self._outbox.append(ToControl(ShardTurn(now, *facts, is_news, is_full)))
