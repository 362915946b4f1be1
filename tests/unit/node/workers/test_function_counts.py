"""When the dashboard's cached functions are counted, and what is shown in the meantime."""

from __future__ import annotations

from dataclasses import replace
from queue import SimpleQueue
from typing import Any

import pytest

from tests.chaos.fuzz.seeds import view
from tests.harness.cluster import wait_until
from tiercluster.node.workers import function_counts
from tiercluster.node.workers.function_counts import REST_S, FunctionCounts
from tiercluster.tiermap import TierMap


class Counting:
    """Counts that end when the test says so, on a clock that the test moves."""

    def __init__(self) -> None:
        self.now = 0.0
        self.view = view()
        self._started = SimpleQueue[TierMap]()
        self._outcomes = SimpleQueue[Any]()
        self._counts = FunctionCounts(self._count)

    def _count(self, tier_map: TierMap) -> Any:
        self._started.put(tier_map)
        outcome = self._outcomes.get()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def shown(self) -> tuple[list[str], bool, bool]:
        """Return the functions, whether they are being counted, and whether they are outdated."""
        document = self._counts.latest(self.view)
        return list(document["functions"]), document["counting"], document["outdated"]

    def finish(self, outcome: Any, after_s: float = 0.0) -> None:
        self._started.get(timeout=60)
        assert self._started.empty(), "only one count runs at a time"
        self.now += after_s
        self._outcomes.put(outcome)
        wait_until(lambda: not self.shown()[1], "the count has ended")


@pytest.fixture
def counting(monkeypatch: pytest.MonkeyPatch) -> Counting:
    counting = Counting()
    monkeypatch.setattr(function_counts, "WAIT_S", 0.0)
    monkeypatch.setattr(function_counts, "monotonic", lambda: counting.now)
    return counting


def test_a_long_count_delays_no_request_and_earns_a_long_rest(counting: Counting) -> None:
    assert counting.shown() == counting.shown() == ([], True, False)
    counting.finish({"functions": ["f"]}, after_s=100)

    counting.now += 99
    assert counting.shown() == (["f"], False, False)
    counting.now += 1
    assert counting.shown() == (["f"], True, False)
    counting.finish({"functions": ["g"]})
    assert counting.shown() == (["g"], False, False)


@pytest.mark.parametrize("failure", [None, RuntimeError("a bug")])
def test_a_failed_count_leaves_the_last_figures_as_outdated(
    counting: Counting, failure: Exception | None
) -> None:
    counting.shown()
    counting.finish({"functions": ["f"]})

    # A change of the cluster ends the rest early.
    counting.now += 1
    counting.view = replace(counting.view, serving=not counting.view.serving)
    counting.shown()
    counting.finish(failure)
    assert counting.shown() == (["f"], False, True)

    counting.now += REST_S
    counting.shown()
    counting.finish({"functions": []})
    assert counting.shown() == ([], False, False)
