"""Records clients' calls and results for the linearizability checker.

Each thread takes a `Recorder` of its own from one `History`; an operation that is still open when
the run ends, or that raised, enters with ``ret=INF``.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from .linearizability import INF, HistoryOp, check

MAX_SHOWN = 60


class Asked(NamedTuple):
    """The first half of a `HistoryOp`: the client's request."""

    key: str
    f: str
    arg: Any = None


@dataclass(slots=True)
class Recorder:
    """The operations of one client, in the order in which it made them."""

    client: int
    ops: list[HistoryOp] = field(default_factory=list)
    errors: list[Exception] = field(default_factory=list)
    _open: list[HistoryOp] = field(default_factory=list)

    def record[T](self, key: str, f: str, arg: Any, call: Callable[[], T]) -> T | None:
        """Make and record a call. If it raises, keep the error and return None."""
        outs = self.record_all([Asked(key, f, arg)], lambda: [call()])
        return outs[0] if outs else None

    def record_all[T](self, asked: Sequence[Asked], call: Callable[[], Sequence[T]]) -> Sequence[T]:
        """Record several operations of one call, which returns the answer to each.

        If the call raises, the exception is kept, all outcomes are unknown and nothing is returned.
        """
        start = time.monotonic()
        self._open = [HistoryOp(self.client, *op, None, start, INF) for op in asked]
        outs: Sequence[T] = ()
        try:
            outs = call()
        except Exception as error:  # noqa: BLE001 - whatever it was, the history goes on
            self.errors.append(error)
        done = time.monotonic()
        self.ops += [
            op._replace(out=out, ret=done) for op, out in zip(self._open, outs, strict=False)
        ] or self._open
        self._open = []
        return outs

    def all_ops(self) -> list[HistoryOp]:
        return [*self.ops, *self._open]


@dataclass(slots=True)
class History:
    """All recorders of one run."""

    recorders: list[Recorder] = field(default_factory=list)

    def recorder(self) -> Recorder:
        recorder = Recorder(len(self.recorders))
        self.recorders.append(recorder)
        return recorder

    def ops(self) -> list[HistoryOp]:
        return [op for recorder in self.recorders for op in recorder.all_ops()]

    def clash(self) -> tuple[str | int, list[HistoryOp]] | None:
        """Return None if a cache that forgets but never lies explains all results."""
        return check(self.ops())

    def before(self, clash: tuple[str | int, list[HistoryOp]]) -> str:
        """Format the key's operations up to the conflict, one per line."""
        key, around = clash
        until = max(op.call for op in around)
        ops = [op for op in self.ops() if op.key == key and op.call <= until]
        last = sorted(ops, key=lambda op: op.call)[-MAX_SHOWN:]
        return "\n".join(
            f"{op.call - until:9.4f} {op.ret - until:9.4f} "
            f"{op.client:3} {op.f} {op.arg} -> {op.out}"
            for op in last
        )
