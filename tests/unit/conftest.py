"""The node in memory that call scripts run against."""

from __future__ import annotations

import pytest

from tests.harness.memory_node import Memory
from tiercluster.common.chance import chance
from tiercluster.memoize.calls import (
    cached_calls,
    call_loader,
    flights,
    get_or_set,
    inheritance,
    result_writer,
    results,
    single_flight,
)
from tiercluster.procedures import api, circuit_breaker, failures, locks, unstored, witnesses


class ForgetfulDict(dict):
    def __setitem__(self, key: object, value: object) -> None:
        pass


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> Memory:
    """The scripts use the memory's clock, and random numbers are always 0.5.

    Each script stands for a process of its own, so none waits for a flight of another.
    """
    made = Memory()
    monkeypatch.setattr(flights, "_flights", ForgetfulDict())
    for module in (
        api,
        circuit_breaker,
        failures,
        result_writer,
        cached_calls,
        call_loader,
        single_flight,
        locks,
        get_or_set,
        inheritance,
        results,
        unstored,
        witnesses,
    ):
        monkeypatch.setattr(module, "monotonic", lambda: made.now)
    monkeypatch.setattr(chance, "random", lambda: 0.5)
    return made
