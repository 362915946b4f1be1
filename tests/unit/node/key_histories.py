"""Every value that each key has had, and the check of a shard's answers against that."""

from __future__ import annotations

import random
from dataclasses import dataclass
from functools import lru_cache

from hypothesis.stateful import RuleBasedStateMachine

from tiercluster.cluster.protocol.messages import Fields, Result, Status, Stored
from tiercluster.node.settings import MiB

from .shard_world import ShardUnderTest
from .shard_world import settings as node_settings

KEYS = 40
INF = float("inf")


@lru_cache(maxsize=512)
def incompressible(seed: int, size: int) -> bytes:
    return b"%d:" % seed + random.Random(seed % 64).randbytes(size)


@dataclass
class Was:
    """A value that a key had; None: none."""

    value: bytes | None
    expires: float = INF


class KeyHistories(RuleBasedStateMachine):
    IS_ALONE = True

    def __init__(self) -> None:
        super().__init__()
        self.world = ShardUnderTest(node_settings(hot=MiB, warm=MiB, cold=2 * MiB), self.IS_ALONE)
        self.world.hold_cold = self.world.hold_peers = True
        self.history: dict[int, list[Was]] = {name: [Was(None)] for name in range(KEYS)}
        self.reads: dict[int, list[tuple[int, int, float]]] = {}  # rid: (name, from, asked at)
        self.writes: dict[int, list[tuple[int, Was]]] = {}
        self.written = 0
        self.ring = 1

    # --- sending and checking -------------------------------------------------------------------

    def fresh(self, big: bool) -> bytes:
        self.written += 1
        return incompressible(self.written, 50_000 if big else 20)

    def send(self, fields: Fields, body: bytes = b"") -> int:
        return self.world.send(fields, body)

    def at_once(self, fields: Fields, body: bytes = b"") -> tuple[Status, Result]:
        """The answer, after whatever it has to wait for."""
        rid, world = self.send(fields, body), self.world
        for _ in range(20):
            if rid in world.answers:
                break
            world.hold_cold = world.hold_peers = world.cold.silent = False
            world.run()
            world.tick(0.1)
        world.hold_cold = world.hold_peers = True
        self.await_answers()
        return world.answers[rid][:2]

    def await_answers(self) -> None:
        """Check every answer that has come."""
        for rid in [r for r in self.reads if r in self.world.answers]:
            self.check_read(rid)
        for rid in [w for w in self.writes if w in self.world.answers]:
            self.check_write(rid)

    def check_read(self, rid: int) -> None:
        status, values, body = self.world.answers[rid]
        if status is Status.RETRY:  # no key could be read in time
            del self.reads[rid]
            return
        assert status is Status.OK
        offset = 0
        for (name, since, asked_at), size in zip(self.reads.pop(rid), values.sizes, strict=True):
            if size < 0:
                continue
            value = body[offset : offset + size]
            offset += size
            allowed = [w.value for w in self.history[name][since:] if w.expires > asked_at]
            assert value in allowed, (name, value[:20], [v and v[:20] for v in allowed])

    def check_write(self, rid: int) -> None:
        status, stored, _ = self.world.answers[rid]
        assert status is Status.OK
        assert isinstance(stored, Stored)
        for (name, was), version in zip(self.writes.pop(rid), stored.versions, strict=True):
            if not version and self.history[name][-1] is was:
                self.history[name].append(Was(None))
