"""The plans and recorded histories of a laboratory's clients.

All processes of a machine share one monotonic clock, so calls of several clients can be compared.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import cbor2

from tests.harness.linearizability import HistoryOp


@dataclass(frozen=True, slots=True)
class ClientPlan:
    """The plan of one client process.

    Attributes:
        own: The keys that only this client writes.
        all_own: The own keys of all clients, which this client reads.
        shared: The keys that all clients write.
        pause_s: The pause between the calls of one thread.
    """

    name: str
    nodes: str
    keys: str
    out: str
    seed: int
    own: tuple[str, ...]
    all_own: tuple[str, ...]
    shared: tuple[str, ...]
    counters: tuple[str, ...]
    value_bytes: int
    threads: int
    pause_s: float
    timeout_s: float

    def save(self, path: Path) -> None:
        path.write_bytes(cbor2.dumps(asdict(self)))

    @classmethod
    def load(cls, path: Path) -> ClientPlan:
        fields = cbor2.loads(path.read_bytes())
        lists = ("own", "all_own", "shared", "counters")
        return cls(**fields | {name: tuple(fields[name]) for name in lists})


class Call(NamedTuple):
    """A call on a key with one writer.

    Attributes:
        number: The value written or found; None for a miss.
        error: The exception's name; empty if the call was answered.
        stored: Whether a write was stored.
    """

    key: str
    f: str  # "r", "w" or "d"
    number: int | None
    start: float
    end: float
    error: str
    stored: bool


@dataclass(slots=True)
class ClientHistory:
    """All calls of one client process; ``owners``: the owners of its keys at the start."""

    name: str
    calls: list[Call] = field(default_factory=list)
    ops: list[HistoryOp] = field(default_factory=list)
    errors: dict[str, int] = field(default_factory=dict)
    owners: dict[str, str] = field(default_factory=dict)

    def count(self, error: str) -> None:
        self.errors[error] = self.errors.get(error, 0) + 1

    def save(self, path: Path) -> None:
        path.write_bytes(cbor2.dumps(asdict(self)))

    @classmethod
    def load(cls, path: Path) -> ClientHistory:
        fields: dict[str, Any] = cbor2.loads(path.read_bytes())
        ops = [HistoryOp(*_hashable(op)) for op in fields.pop("ops")]
        calls = [Call(*call) for call in fields.pop("calls")]
        return cls(**fields, calls=calls, ops=ops)


def _hashable(op: Sequence[Any]) -> list[Any]:
    return [tuple(value) if isinstance(value, list) else value for value in op]
