"""A cluster of one with a real ledger in memory. The test plays the control worker."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import count
from typing import Any

from tests.unit.node.core_world import CoreWorld
from tests.unit.node.fake_cold import FakeCold
from tests.unit.node.shard_world import CLIENT, KINDS, key, settings
from tiercluster.cluster.protocol.messages import Fields, Get, Mode, Reply, Request, Status, Store
from tiercluster.node.common.cold_messages import (
    ColdActivity,
    ColdAnswer,
    ColdCommand,
    ColdOpen,
    ColdOpening,
)
from tiercluster.node.common.messages import ColdReady, ShardTurn, StopServing, Withhold
from tiercluster.node.maintenance.restart import REOPEN_S
from tiercluster.node.shard.core import ShardCore
from tiercluster.node.shard.events import Requested, Started, TurnBegan
from tiercluster.tiermap import (
    AwaitDisks,
    Command,
    InvalidateLedger,
    MapState,
    NodeJoined,
    NodeStopping,
    ResumeCluster,
    Tier,
    TierFailed,
    TierRecovered,
    TierRef,
    UseLedgers,
    apply,
)
from tiercluster.values.encodings import PERSISTENT


class Node(CoreWorld):
    """``hangs``: the kinds of commands that wait in ``hanging`` until `resume`."""

    is_disk_working = False  # it shows signs of life meanwhile

    def __init__(self, **sizes: int) -> None:
        self.now, self.wall_offset_s, self.boot_id = 100.0, 1e9, "boot"
        self.disk, self.state, self._ids = FakeCold(), MapState(), count(1)
        self._settings = settings(**sizes)
        self.has_quorum = True
        self.start()

    def start(self, hangs: tuple[type, ...] = (), mishaps: Sequence[ColdAnswer] = ()) -> None:
        """A new process. If the last one still ran, it has crashed. ``mishaps``: how its first
        attempts to open the store end."""
        self.join(hangs, mishaps)
        self.serve()

    def launch(self, hangs: tuple[type, ...]) -> str:
        self.replies, self.reports, self.hanging, self.hangs = {}, [], list[ColdCommand](), hangs
        token = f"p{next(self._ids)}"
        self.core = ShardCore(self._settings, token, self.now)
        self.step(TurnBegan(self.now + self.wall_offset_s))
        self.step(Started(self.boot_id))
        self.step(Withhold(frozenset(), True))
        return token

    def join(self, hangs: tuple[type, ...] = (), mishaps: Sequence[ColdAnswer] = ()) -> None:
        token, before = self.launch(hangs), self.state.map.member("n1")
        for mishap in mishaps:
            self.hanging.clear()
            self.step(ColdOpening(0))
            self.step(mishap)
            self.now += REOPEN_S
            self.tick()
        self.run_disk()
        ready = next(report for report in self.reports if isinstance(report, ColdReady))
        if before:
            self.commit(AwaitDisks, known_version=self.state.map.version)
        last = before.incarnation if before else ""
        self.commit(
            NodeJoined,
            node="n1",
            cluster="c",
            address="a:1",
            incarnation=f"{token}#1",
            expected=last,
            saved_incarnation=last if ready.keepable or ready.ledger_map else "",
            has_crashed=not ready.keepable,
        )

    def serve(self) -> None:
        self.commit(ResumeCluster, since=self.map.stop.since)
        self.wait(0.3)

    def stop(self) -> None:
        self.commit(NodeStopping, node="n1", incarnation=self.core.view.incarnation)
        self.step(StopServing(1.0))
        while not self.core.engine.shutdown.is_over:
            self.wait(0.1)

    def commit(self, kind: type[Command], **fields: Any) -> None:
        self.state = apply(self.state, kind(id=str(next(self._ids)), by="n1", **fields))
        self.use(self.state.map)

    def fail(self, tier: Tier) -> None:
        self._commit_about(tier, TierFailed, reason="test")

    def recover(self, tier: Tier, keep: bool = True) -> None:
        self._commit_about(tier, TierRecovered, keep=keep)

    def _commit_about(self, tier: Tier, kind: type[Command], **fields: Any) -> None:
        generation = self.map.members[0].tier(tier).generation
        self.commit(kind, ref=TierRef("n1", tier), generation=generation, **fields)

    # --- time and the disk ------------------------------------------------------------------------

    def wait(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.1)):
            self.now += 0.1
            self.step(TurnBegan(self.now + self.wall_offset_s))
            if self.is_disk_working:
                self.step(ColdActivity(0.1, moved_bytes=10**7))
            self.tick()
            self.run_disk()
            self._propose()

    def _propose(self) -> None:
        turn = next(report for report in reversed(self.reports) if isinstance(report, ShardTurn))
        if self.has_quorum and turn.ledger_to_invalidate > self.map.members[0].ledger_invalid_until:
            self.commit(InvalidateLedger, node="n1", known_version=turn.ledger_to_invalidate)
        if self.has_quorum and turn.has_ledger and not self.map.has_ledgers:
            self.commit(UseLedgers)

    def tell_cold(self, command: ColdCommand) -> bool:
        self.hanging.append(command)
        return True

    def run_disk(self) -> None:
        while due := [command for command in self.hanging if not isinstance(command, self.hangs)]:
            self.hanging.remove(command := due[0])
            is_first = isinstance(command, ColdOpen) and not command.wipe
            if answer := self.disk.restart(command.process) if is_first else self.disk.do(command):
                self.step(answer)

    def resume(self) -> None:
        self.hangs = ()
        self.run_disk()

    # --- requests ---------------------------------------------------------------------------------

    def send(self, fields: Fields, body: bytes = b"", prior: int = 0) -> int:
        rid, kind, deadline_ms = (
            next(self._ids),
            KINDS[type(fields).__name__],
            self.now * 1000 + 5000,
        )
        request = Request(
            kind, rid, self.map.version, int(deadline_ms), CLIENT, False, fields, body
        )
        if prior:
            request = replace(request, retry=True, prior=prior, began_ms=int(self.now * 1000))
        self.last_request = request
        self.step(Requested(b"me", request))
        self.run_disk()
        self.flush()
        self.run_disk()
        return rid

    def status(self, rid: int) -> Status | None:
        return reply.status if (reply := self.replies.get((b"me", rid))) else None

    def call(self, fields: Fields, body: bytes = b"") -> Reply:
        rid, until = self.send(fields, body), self.now + 5
        while self.status(rid) is None and self.now < until:
            self.wait(0.1)
        assert self.status(rid) is Status.OK, self.replies.get((b"me", rid))
        return self.replies[b"me", rid]

    def set(self, name: str | int, value: bytes, **more: Any) -> None:
        self.call(*store(name, value, **more))

    def get(self, name: str | int) -> bytes | None:
        reply = self.call(Get((key(name),), False))
        return reply.body if reply.fields.sizes[0] >= 0 else None

    def count(self, counter: str) -> int:
        return dict(self.core.engine.counters())[counter]


def store(
    name: str | int, value: bytes, ttl: float | None = None, flags: int = PERSISTENT, **more: Any
) -> tuple[Store, bytes]:
    fields = Store(int(Mode.SET), (key(name),), (len(value),), bytes((flags,)), (ttl,), ())
    return replace(fields, **more), value
