"""The fast path of most reads: one key, whose value is in hot, and nothing to wait for.

All preconditions are checked here at once. If any fails, the request takes the slow path
(`pipeline`).
"""

from __future__ import annotations

from tiercluster.cluster.routing.ring import slot_of
from tiercluster.cluster.wire import OK, Get, Request, Values

from .engine import ShardEngine
from .gate import Gate
from .replies import Replies


class HotReads:
    def __init__(self, engine: ShardEngine, gate: Gate, replies: Replies) -> None:
        self._find = engine.in_hot
        self._sender = engine.sender
        self._gate = gate
        self._replies = replies

    def answer(self, identity: bytes, request: Request, now: float) -> bool:
        """Answer a GET; False, with no side effects, if it needs the slow path."""
        asked, sender = request.fields, self._sender
        assert type(asked) is Get
        if len(asked.keys) != 1 or asked.meta or sender.is_suspended or sender.is_busy:
            return False
        key = asked.keys[0]
        slot = slot_of(key)
        entry = self._find(key, slot, now) if self._gate.is_clear(slot, request, now) else None
        if entry is None:
            return False
        value = entry.value
        values = Values((len(value),), bytes((entry.flags,)))
        self._replies.say(identity, request.rid, request.kind, OK, values, value, now)
        return True
