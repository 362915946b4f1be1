"""No call notices a rolling restart, and the worlds notice what used to make calls wait or fail."""

from __future__ import annotations

import pytest

from tests.harness.seeds import seeds
from tests.simulation.worlds.rolling import LAYOUTS, RollingWorld
from tiercluster.node.control import rebalance
from tiercluster.node.peers.replication.dedup_window import DeduplicationWindow

BUGS = {
    "an INCR under way at a return is in doubt": (
        DeduplicationWindow,
        "would_have_seen",
        False,
        "incr|add|cas|replace",
    ),
    "shards hand over one by one": (rebalance, "_can_do_without", False, "handed over in maps"),
}


@pytest.mark.parametrize("seed", seeds(0, 2 * len(LAYOUTS)))
def test_no_call_fails_while_one_machine_after_the_other_goes_and_returns(seed: int) -> None:
    RollingWorld(seed).run()


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def run_worlds() -> None:
        for seed in range(2, 40):
            RollingWorld(seed).run()

    owner, function, result, found = BUGS[name]
    monkeypatch.setattr(owner, function, lambda *told: result)
    with pytest.raises(AssertionError, match=found):
        run_worlds()
