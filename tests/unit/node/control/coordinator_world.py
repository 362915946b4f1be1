"""A coordinator against the real state machine."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from typing import TypeVar

from tests.harness.joins import committed
from tiercluster.cluster.protocol.messages import Kind, Propose, Request
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.messages import (
    AdminRequested,
    ColdReady,
    PingReceived,
    Probed,
    RunProbe,
    ShardOrder,
    ShardTurn,
    TierTripped,
    Withhold,
)
from tiercluster.node.control.actions import (
    Action,
    AskBarrier,
    ControlEvent,
    Log,
    ProposeFrame,
    TellShard,
)
from tiercluster.node.control.coordinator import Coordinator
from tiercluster.node.control.room_check import RoomStage
from tiercluster.node.settings import NodeSettings, RecoverySettings
from tiercluster.tiermap import (
    NO_STATE,
    Command,
    MapState,
    NodeJoined,
    ReportUnreachable,
    Tier,
    TierMap,
    TierRecord,
    decode_command,
    encode_command,
)
from tiercluster.tiermap.raft import Applied, BarrierDone, LeaderStatus

O = TypeVar("O")  # noqa: E741
SETTINGS = NodeSettings(recovery=RecoverySettings(jitter=0.0), discovery_wait_s=0.0)
LEADS = LeaderStatus("n1", True, True, 1)
LOST = LeaderStatus(None, False, False, 1)
OPEN = ColdReady(False, "", 0, None)
WALL = 1e9  # the wall clock stands still


def join(node: str, number: int = 1, expected: str = "") -> NodeJoined:
    return NodeJoined(
        id=f"join-{node}-{number}",
        by=node,
        node=node,
        cluster="default",
        address=f"{node}:1",
        raft=f"{node}:2",
        expected=expected,
        incarnation=f"{node}-t#{number}",
    )


class CoordinatorUnderTest:
    """One node n1, a consensus that commits at once unless ``commits`` is False, and other members
    that are heard unless they are silent."""

    def __init__(
        self,
        *others: str,
        state: MapState | None = None,
        cold: ColdReady | None = OPEN,
        leads: LeaderStatus = LEADS,
        process_id: str = "t",
        settings: NodeSettings | None = None,
        saved: MapState = NO_STATE,
        room: RoomStage = RoomStage.PASSED,
    ) -> None:
        self.state = state or MapState()
        for node in others:
            self.state = committed(self.state, join(node))
        self.others, self.silent = list(others), set[str]()
        self.stuck: dict[str, TierMap] = {}  # members that stay at an earlier map
        self.now, self.commits = 100.0, True
        self.sole_parts = 0
        self.progress: dict[str, int] = {}  # by member
        self.lacking: dict[str, int] = {}  # slots, by member
        self.fully_synced: set[str] = set()  # members that say so
        self.is_shard_silent = False
        self.withheld: frozenset[str] = frozenset()
        self.proposed: list[Command] = []
        self.orders: list[ShardOrder] = []
        self.logs: list[Log] = []
        self.other_actions: list[Action] = []
        ids = count()
        self.node = Coordinator(
            settings or SETTINGS,
            process_id,
            lambda: f"{process_id}-{next(ids)}",
            lambda: 0.5,
            self.now,
            saved,
            room=room,
        )
        self.tell(Applied(self.state))
        self.tell(leads)
        if cold is not None:
            self.tell(cold)
        self.run(0.1)

    def tell(self, event: ControlEvent) -> None:
        self._do(self.node.handle(event, self.now, WALL))

    def _do(self, actions: list[Action]) -> None:
        for action in actions:
            match action:
                case ProposeFrame(frame):
                    self.proposed.append(decode_command(frame))
                    if self.commits:
                        self.commit(decode_command(frame))
                case TellShard(order):
                    self.orders.append(order)
                    if isinstance(order, Withhold):
                        self.withheld = order.nodes
                        self.tell(ShardTurn(self.now, order.nodes))
                case AskBarrier(barrier_id):
                    self.tell(BarrierDone(barrier_id, True, self.state.map.version))
                case Log():
                    self.logs.append(action)
                case _:
                    self.other_actions.append(action)

    def commit(self, command: Command) -> None:
        after = committed(self.state, command)
        if after is not self.state:
            self.state = after
            self.tell(Applied(after))

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.05)):
            self.now += 0.05
            if not self.is_shard_silent:
                turn = ShardTurn(self.now, self.withheld, sole_parts=self.sole_parts)
                turn = replace(turn, progress=self.progress.get("n1", 0))
                if self.state.map.is_stopped:
                    sealed_in = self.state.map.stop.since - 1
                    turn = replace(turn, version=self.state.map.version, complete_version=sealed_in)
                self.tell(turn)
            for node in self.others:
                member = self.state.map.member(node)
                if node not in self.silent and member is not None:
                    its = self.stuck.get(node, self.state.map)
                    heard = PingReceived(node, member.incarnation, self.now, its.version, "", False)
                    heard = replace(heard, progress=self.progress.get(node, 0))
                    lacking, fully_synced = self.lacking.get(node, 0), node in self.fully_synced
                    self.tell(
                        replace(
                            heard, digest=its.digest, lacking=lacking, fully_synced=fully_synced
                        )
                    )
            self.tick()

    def tick(self) -> None:
        self._do(self.node.tick(self.now, WALL))

    def of(self, kind: type[O]) -> list[O]:
        """The proposals, orders or actions of this kind."""
        everything = [*self.proposed, *self.orders, *self.other_actions]
        return [thing for thing in everything if isinstance(thing, kind)]

    def tier(self, tier: Tier = Tier.COLD) -> TierRecord:
        member = self.state.map.member("n1")
        assert member is not None
        return member.tier(tier)

    def trip(self, tier: Tier = Tier.COLD, kind: FailureKind = FailureKind.IO_ERROR) -> None:
        generation = self.tier(tier).generation
        self.tell(TierTripped(tier, generation, kind, (("failures", 5),), self.now - 0.1))

    def answer_probes(self, seconds: float, failure: Failure | None = None) -> None:
        """Runs on and answers every probe as it comes."""
        for _ in range(round(seconds / 0.05)):
            orders, self.orders = self.orders, []
            for order in orders:
                if isinstance(order, RunProbe):
                    self.tell(Probed(order.tier, failure, 0.001))
            self.run(0.05)

    def logged(self, event: str) -> list[dict[str, object]]:
        return [dict(log.facts) for log in self.logs if log.event == event]


def vote_out(world: CoordinatorUnderTest, incarnation: str) -> None:
    for node in world.others:
        command = ReportUnreachable(
            id=f"r-{node}-{incarnation}", by=node, node="n1", incarnation=incarnation
        )
        world.commit(command)


def ask(world: CoordinatorUnderTest, command: Command, request_id: int = 1) -> None:
    fields = Propose(encode_command(command))
    world.tell(AdminRequested(request_id, Request(Kind.PROPOSE, 1, 0, 0, b"c" * 8, False, fields)))
