"""One attempt, without sockets."""

from __future__ import annotations

from typing import Any

from tiercluster.cluster.protocol.messages import Reply, Status
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.attempt import Attempt, Sent, Subcall
from tiercluster.cluster.session.operations import kind_of
from tiercluster.errors import DeadlineExceeded
from tiercluster.operations.operations import Incr, IncrOp
from tiercluster.tiermap import Member, NodeState, TierMap

KEYS = tuple(b"\0key%d" % i for i in range(40))


def map_of(*down: str, version: int = 10, incarnation: str = "a") -> TierMap:
    members = tuple(
        Member(
            f"n{i}",
            f"h{i}:1",
            incarnation=incarnation,
            state=NodeState.DOWN if f"n{i}" in down else NodeState.UP,
        )
        for i in (1, 2, 3)
    )
    return TierMap("c", version, version, members, f"d{version}")


class AttemptUnderTest:
    """Carries out an attempt's requests without sockets."""

    def __init__(self, attempt: Attempt, tier_map: TierMap) -> None:
        self.attempt = attempt
        self.router = Router(tier_map)
        self.epochs: dict[str, int] = {"n1": 1, "n2": 1, "n3": 1}
        self.now = 0.0
        self.last_rid = 0
        self.sent: list[tuple[str, int, bool, Subcall]] = []

    def step(self, now: float | None = None) -> list[tuple[str, int, bool, Subcall]]:
        self.now = self.now if now is None else now
        sent = []
        for subcall in self.attempt.step(self.now, self.router, self.epochs.get):
            node = self.attempt.target(subcall, self.router)
            assert node is not None
            is_retry = subcall.rid != 0
            if not is_retry:
                self.last_rid += 1
            rid = subcall.rid or self.last_rid
            self.attempt.note_sent(subcall, Sent(node, rid, self.epochs[node], 0), self.now)
            sent.append((node, rid, is_retry, subcall))
        self.sent += sent
        return sent

    def answer(self, subcall: Subcall, status: Status, fields: Any, body: bytes = b"") -> None:
        self.attempt.operation.answered_by = subcall.node or ""
        reply = Reply(kind_of(self.attempt.operation), subcall.rid, 10, 0, status, fields, body)
        self.attempt.note_reply(subcall, reply, self.now)


def world_of(operation: Any, deadline: float = 1.0) -> AttemptUnderTest:
    return AttemptUnderTest(Attempt(operation, 0.0, deadline, lambda: 1.0), map_of())


def incr() -> IncrOp:
    return IncrOp(Incr(KEYS[0], 1, None, None))


def owner_of(key: bytes, *down: str) -> str:
    return Router(map_of(*down)).owner_of(key) or ""


def assert_unknown(world: AttemptUnderTest) -> None:
    assert isinstance(world.attempt.error, DeadlineExceeded)
    assert "not known" in str(world.attempt.error)
