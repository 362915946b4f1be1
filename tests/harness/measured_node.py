"""A node that measures the CPU time of its shard's turns: ``python -m`` this, as the program.

The figures are in a file that the test maps, too.
"""

from __future__ import annotations

import mmap
import os
import time
from pathlib import Path
from typing import Any

from tiercluster.cli.main import main
from tiercluster.node.shard.core import ShardCore
from tiercluster.node.workers.poller import Poller

from .budgets import reference_s

VARIABLE = "MEASURED_TURNS"
# The most seconds that one turn has taken: as a whole, outside the core, and in it.
WHOLE, PORTS, CORE = range(3)
# The seconds of the reference work. If the test sets it to zero, the next turn measures it again.
REFERENCE = 3


def mapped(path: Path) -> memoryview[float]:
    with path.open("a+b") as file:
        file.truncate((REFERENCE + 1) * 8)
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("d")


def measure(longest: memoryview[float]) -> None:
    wait = Poller.wait
    step = ShardCore.step
    began = in_core = 0.0

    def measured_wait(poller: Poller, seconds: float) -> Any:
        nonlocal began, in_core
        whole = time.thread_time() - began
        for at, taken in enumerate((whole, whole - in_core, in_core)):
            longest[at] = max(longest[at], taken)
        if not longest[REFERENCE]:
            longest[REFERENCE] = reference_s()
        began = time.thread_time()
        in_core = 0.0
        return wait(poller, seconds)

    def measured_step(core: ShardCore, event: Any, now: float) -> Any:
        nonlocal in_core
        before = time.thread_time()
        effects = step(core, event, now)
        in_core += time.thread_time() - before
        return effects

    Poller.wait = measured_wait  # type: ignore[assignment,method-assign]
    ShardCore.step = measured_step  # type: ignore[assignment,method-assign]


if __name__ == "__main__":
    measure(mapped(Path(os.environ.pop(VARIABLE))))
    main()
