"""A batched function on the in-memory cluster, which records its batches."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.harness.memory_node import Memory
from tiercluster.memoize.calls import batches
from tiercluster.operations.operations import Operation
from tiercluster.operations.steps import Compute, run

FACTOR = [2]  # a global that tests can change


def double(items: list[Any], more: int = 0) -> list[Any]:
    return [item * FACTOR[0] + more for item in items]


class Batched:
    """``batches``: the lists that the function got in the last call."""

    def __init__(
        self, memory: Memory, function: Callable[..., Any] = double, size: int = 3, **options: Any
    ) -> None:
        if "key" not in options:
            # The hooks of a test run during the call, but are no part of the function.
            options["untracked"] = [*options.get("untracked", ()), "test_*.<locals>.*"]
        caching = batches.batch_caching(None, size, options.pop("progress", False), options)
        self.memory, self.calls = memory, batches.BatchedCalls(memory.api, function, caching)
        self.meanwhile: Callable[[list[Any]], Any] = lambda batch: None

    def __call__(self, *args: Any, verb: str = "call", **kwargs: Any) -> Any:
        self.batches: list[Any] = []
        self.memory.steps.clear()
        result = run(getattr(self.calls, verb)(args, kwargs), self._carry_out)
        self.calls.caveats.log()
        return result

    def _carry_out(self, step: Any) -> Any:
        if type(step) is Compute:
            self.batches += [list(items) for items in step.function.args[:1]]
            self.meanwhile(step.function.args[:1])
        return self.memory.carry_out(step)

    def sent(self, kind: type = Operation) -> list[Any]:
        return [step for step in self.memory.steps if isinstance(step, kind)]
