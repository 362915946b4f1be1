"""The replicated state machine as the Raft worker sees it: pure functions of immutable states."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Generic, TypeVar

S = TypeVar("S")


def _never(state: object) -> int:
    return 0


def _unnamed(state: object) -> str:
    return ""


@dataclass(frozen=True, slots=True)
class Machine(Generic[S]):
    """``apply`` is deterministic and does not raise; ``decode`` raises ValueError for bad bytes.
    ``voters_since``: the version that set the current voters, 0 for the configured ones.
    ``founded``: tells the cluster from others of its name; empty until it has begun."""

    initial: S
    apply: Callable[[S, bytes], S]
    encode: Callable[[S], bytes]
    decode: Callable[[bytes], S]
    digest: Callable[[S], str]
    version: Callable[[S], int]
    voters_since: Callable[[S], int] = _never
    founded: Callable[[S], str] = _unnamed

    def until_succeeded(self, since: int) -> Machine[S]:
        """The machine for the voters set in version ``since``. Once the voters change, further
        entries of this log have no effect, so the next log starts from exactly that state."""

        def apply(state: S, frame: bytes) -> S:
            return self.apply(state, frame) if self.voters_since(state) == since else state

        return replace(self, apply=apply)
