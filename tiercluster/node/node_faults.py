"""Faults of the whole node, for game days: kill, freeze, partition.

Each ends by itself, and none is possible unless the node was started with --allow-faults. The
shard's loop applies them; `ShardCore` knows nothing of them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from tiercluster.cluster.protocol.messages import (
    Ack,
    NodeFault,
    Refusal,
    Result,
    Status,
)

MAX_NODE_FAULT_MS = 60_000.0
DELAY_S = 0.1  # so that the answer gets out first

_NOT_ALLOWED = Status.REFUSED, Refusal("this node was started without --allow-faults")
_DONE = Status.OK, Ack()


class Process(Protocol):
    """What a fault acts on."""

    def kill(self) -> None: ...

    def freeze(self, seconds: float) -> None: ...

    def cut_off(self, until: float) -> None:
        """Extend a partition to the consensus."""

    def log_fault(self, fault: NodeFault) -> None: ...


class NodeFaults:
    """Applies the faults that a game day injects into this node.

    ``cut_off_until``: before this time, nothing passes between this node and other members.
    """

    def __init__(self, is_allowed: bool, process: Process) -> None:
        self._is_allowed = is_allowed
        self._process = process
        self.cut_off_until = 0.0
        self._due: tuple[float, Callable[[], None]] | None = None  # a kill or a freeze

    def inject(self, fault: NodeFault, now: float) -> tuple[Status, Result]:
        """Begin a fault, and return the answer. Another one replaces it until it is due."""
        if not self._is_allowed:
            return _NOT_ALLOWED
        seconds = fault.for_ms / 1000
        if fault.kind in ("freeze", "partition") and not 0 < fault.for_ms <= MAX_NODE_FAULT_MS:
            text = f"{fault.kind} must last more than 0 and at most {MAX_NODE_FAULT_MS / 1000:g} s"
            return Status.BAD_REQUEST, Refusal(text)
        match fault.kind:
            case "kill":
                self._due = now + DELAY_S, self._process.kill
            case "freeze":
                self._due = now + DELAY_S, lambda: self._process.freeze(seconds)
            case "partition":
                self._cut_off(now + seconds)
            case "":
                self._cut_off(0.0)
            case _:
                text = f"unknown node fault {fault.kind!r}: use one of kill, freeze, partition"
                return Status.BAD_REQUEST, Refusal(text)
        self._process.log_fault(fault)
        return _DONE

    def _cut_off(self, until: float) -> None:
        self.cut_off_until = until
        self._process.cut_off(until)

    def tick(self, now: float) -> None:
        """Carry out a kill or a freeze that is due."""
        if self._due is not None and now >= self._due[0]:
            act, self._due = self._due[1], None
            act()
