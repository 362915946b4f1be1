"""Faults of the whole node, for game days: kill, freeze, partition.

Each ends by itself, and none is possible unless the node was started with --allow-faults. This is
part of the shard's shell; the cores know nothing of it.
"""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Callable

import structlog

from tiercluster.cluster.protocol.messages import (
    KINDS,
    Ack,
    Kind,
    NodeFault,
    Refusal,
    Result,
    Role,
    Status,
)

from .messages import CutOff

MAX_NODE_FAULT_MS = 60_000.0
DELAY_S = 0.1  # so that the answer gets out first
KILLED = 128 + signal.SIGKILL

_NOT_ALLOWED = Status.REFUSED, Refusal("this node was started without --allow-faults")
_DONE = Status.OK, Ack()

log = structlog.get_logger("tiercluster.faults")


def kill() -> None:
    """Die as with `kill -9`. The kernel protects the first process of a container from that signal,
    so it exits at once by itself."""
    os.kill(os.getpid(), signal.SIGKILL)
    os._exit(KILLED)


def freeze(seconds: float) -> None:
    """Stop all threads that run Python: PyDLL sleeps without releasing the interpreter lock."""
    ctypes.PyDLL(None).usleep(int(seconds * 1e6))


class NodeFaults:
    """The faults of this node, owned by the shard's thread. ``tell_control`` extends a partition to
    the consensus."""

    def __init__(self, is_allowed: bool, tell_control: Callable[[CutOff], object]) -> None:
        self._is_allowed = is_allowed
        self._tell_control = tell_control
        self._cut_until = 0.0
        self._due: tuple[float, Callable[[], None]] | None = None  # a kill or a freeze

    def answer(self, asked: NodeFault, now: float) -> tuple[Status, Result]:
        """Begin the requested fault. Another one replaces it if it is not due yet."""
        if not self._is_allowed:
            return _NOT_ALLOWED
        seconds = asked.for_ms / 1000
        if asked.kind in ("freeze", "partition") and not 0 < asked.for_ms <= MAX_NODE_FAULT_MS:
            text = f"{asked.kind} must last more than 0 and at most {MAX_NODE_FAULT_MS / 1000:g} s"
            return Status.BAD_REQUEST, Refusal(text)
        match asked.kind:
            case "kill":
                self._due = now + DELAY_S, kill
            case "freeze":
                self._due = now + DELAY_S, lambda: freeze(seconds)
            case "partition":
                self._cut_off(now + seconds)
            case "":
                self._cut_off(0.0)
            case _:
                text = f"unknown node fault {asked.kind!r}: use one of kill, freeze, partition"
                return Status.BAD_REQUEST, Refusal(text)
        log.warning("node_fault", kind=asked.kind or "healed", for_ms=asked.for_ms)
        return _DONE

    def _cut_off(self, until: float) -> None:
        self._cut_until = until
        self._tell_control(CutOff(until))

    def tick(self, now: float) -> None:
        """Carry out a kill or a freeze that is due."""
        if self._due is not None and now >= self._due[0]:
            act, self._due = self._due[1], None
            act()

    def is_cut_off(self, now: float) -> bool:
        """Whether nothing passes between this node and the other members now."""
        return now < self._cut_until

    def drops(self, kind: Kind, now: float) -> bool:
        """Whether a request is lost: in a partition, those that only members send."""
        return now < self._cut_until and KINDS[kind].role is Role.NODE
