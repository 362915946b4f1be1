"""Budgets of CPU time that hold on any host, because their unit is a fixed piece of work.

The reference work runs in the thread that is measured, at about the same moment. It takes about
14 ms on a core of an AMD EPYC, with Python 3.11.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable

ATTEMPTS = 3  # a neighbour on the host can slow one attempt, but a regression slows all
SAMPLES = 5
ROUNDS = 20


def reference_s() -> float:
    """Return the CPU seconds that this thread now needs for the reference work."""
    return statistics.median(_cpu_s(_reference_work) for _ in range(SAMPLES))


def assert_within(budget: float, work: Callable[[], object]) -> None:
    """Fail unless one attempt at ``work`` takes less than ``budget`` times the reference work."""
    costs = []
    for _ in range(ATTEMPTS):
        costs.append(_cpu_s(work) / reference_s())
        if costs[-1] < budget:
            return
    raise AssertionError(f"it took {costs} times the reference work, and may take {budget}")


def _cpu_s(work: Callable[[], object]) -> float:
    began = time.thread_time()
    work()
    return time.thread_time() - began


def _reference_work() -> None:
    """Format, hash and slice keys as a node does, but with none of our code.

    It creates almost no containers, so it starts no garbage collection of the measured heap.
    """
    for _ in range(ROUNDS):
        sizes = {b"key:%0100d" % number: number for number in range(1000)}
        for key in sorted(sizes):
            sizes[key] += len(key[4:].lstrip(b"0"))
