"""The forecast of a drain, and its comparison with the outcome."""

from __future__ import annotations

import itertools
from array import array
from dataclasses import replace
from functools import cache
from typing import Any

import pytest

from tests import ROOT
from tests.cli.conftest import Run
from tests.cli.fakes import FakeCluster, drained, status_from
from tests.harness.process import python_output
from tiercluster.cli.bench.workload import zipf_keys, zipf_weights
from tiercluster.cli.forecast.forecast import forecast
from tiercluster.cli.forecast.miniature import MISSED, Miniature, Room
from tiercluster.cli.forecast.outcome import outcome
from tiercluster.cluster.errors import Unavailable
from tiercluster.node.tiers.entry import COLD, HOT, WARM
from tiercluster.tiermap import TIERS, Event, Tier, TierState

HALF = 4000
ROOM = Room(100, 100, 300)
NUMBERS = {f"key:{number}": number * 2_654_435_761 % 2**32 for number in range(2000)}
KEYS = [NUMBERS[k] for k in itertools.islice(zipf_keys(zipf_weights(2000, 0.8), 1), 2 * HALF)]


@cache
def played(then: Room) -> list[int]:
    """A node's results for the second half of the keys, given this capacity from then on."""
    tiers = Miniature(ROOM)
    tiers.play(KEYS[:HALF])
    tiers.use(then)
    places = tiers.play(KEYS[HALF:])
    return [places.count(place) for place in range(MISSED + 1)]


def told(share: float = 1.0, **more: object) -> dict[str, Any]:
    """That node's answer to READ_SAMPLE."""
    keys = [(place, key) for place, key in enumerate(KEYS) if key < share * 2**32]
    half = sum(place < HALF for place, _ in keys)
    reads = array("I", [key for _, key in keys]).tobytes()
    said = {"reads": reads, "half": half, "share": share, "seconds": HALF / 1000, "replicas": False}
    return said | {"room": (100, 100, 300), "counts": played(ROOM)} | more


@pytest.mark.parametrize("share", [1.0, 0.5])
@pytest.mark.parametrize("tier", TIERS)
def test_a_drain_is_foreseen_from_all_reads_or_from_those_of_some_keys(
    tier: Tier, share: float
) -> None:
    found = forecast(told(share), TIERS, tier)
    assert found is not None
    counts = played(replace(ROOM, **{str(tier): 0}))
    assert found.now.hit_ratio == pytest.approx(1 - played(ROOM)[-1] / HALF)
    assert found.after.hit_ratio == pytest.approx(
        1 - counts[-1] / HALF, abs=0.001 if share == 1 else 0.04
    )
    assert found.after.hit_ratio < found.now.hit_ratio - 0.01, "the tier was worth nothing"
    assert found.after.answered[TIERS.index(tier)] == 0
    assert sum(found.after.answered) + found.after.missed == pytest.approx(1000)


def test_replicas_answer_for_a_drained_disk_as_long_as_they_are_asked() -> None:
    alone, helped = (forecast(told(replicas=r), TIERS, Tier.COLD) for r in (False, True))
    assert alone is not None
    assert helped is not None
    assert helped.after.answered[3] > 100
    assert helped.after.hit_ratio > alone.after.hit_ratio + 0.05


@pytest.mark.parametrize("more_hits", [-300, 300])
def test_a_drained_disk_costs_the_hits_that_the_node_counted_there(more_hits: int) -> None:
    """Unlike the miniature's disk, a real one has values that expire or predate the sample."""
    hot, warm, cold, remote, missed = played(ROOM)
    counts = hot, warm, cold + more_hits, remote, missed - more_hits
    found = forecast(told(counts=counts), TIERS, Tier.COLD)
    assert found is not None
    expected = 1 - played(replace(ROOM, cold=0))[-1] / HALF
    assert found.after.hit_ratio == pytest.approx(expected, abs=0.02)


@pytest.mark.parametrize(
    ("tier", "replicas", "answered"),
    [
        (Tier.HOT, False, (0, 300, 700, 0)),
        (Tier.WARM, False, (100, 0, 900, 0)),
        (Tier.COLD, False, (100, 200, 0, 0)),
        (Tier.COLD, True, (100, 200, 0, 700)),
    ],
)
def test_hits_that_the_sample_does_not_explain_go_to_the_next_place(
    tier: Tier, replicas: bool, answered: tuple[int, ...]
) -> None:
    each_once = array("I", range(2 * HALF)).tobytes()
    said = told(reads=each_once, counts=(100, 200, 700, 0, 0), seconds=1, replicas=replicas)
    found = forecast(said, TIERS, tier)
    assert found is not None
    assert found.after.answered == answered


def test_the_miniature_keeps_room_free_in_warm_only_if_it_has_a_disk() -> None:
    keys = [*range(8), 0]
    assert Miniature(Room(0, 8, 64)).play(keys)[-1] == COLD
    assert Miniature(Room(0, 8, 0)).play(keys)[-1] == WARM


def test_the_miniature_promotes_at_once_what_is_about_to_leave_the_disk() -> None:
    tiers = Miniature(Room(4, 0, 64))
    tiers.play(range(4 + 64))
    assert tiers.play([0, 0, 30, 30]) == [COLD, HOT, COLD, COLD]


def test_nothing_is_foreseen_from_too_few_reads() -> None:
    assert forecast({"room": (1, 1, 1), "replicas": True}, TIERS, Tier.HOT) is None


def test_a_dry_run_says_it_all_and_does_nothing(run: Run, cluster: FakeCluster) -> None:
    cluster.read_sample, version = told(), cluster.map.version
    ran = run("tier", "drain", "n2/warm", "--dry-run")
    assert ran.code == 0
    assert "n2/warm has 10 entries (2.0 KiB); they would go to n2/cold" in ran.out
    assert "hit ratio" in ran.out
    cluster.read_sample |= {"reads": cluster.read_sample["reads"][:8000], "half": 1000}
    document = run("tier", "drain", "n2/cold", "--dry-run", "--json").json
    assert document["goes_to"] == "other nodes, which have copies"
    assert document["hit_ratio"]["afterwards"] < document["hit_ratio"]["now"]
    assert document["reads_per_s"]["afterwards"]["cold"] == 0
    assert cluster.map.version == version


def test_a_dry_run_says_that_it_would_be_refused(run: Run) -> None:
    run("tier", "drain", "n1/cold")
    ran = run("tier", "drain", "n2/cold", "--dry-run")
    assert ran.code == 6
    assert "would refuse it: refused by the guard" in ran.out
    assert "too few reads to predict" in ran.out
    assert run("tier", "drain", "n2/*", "--dry-run").code == 2


def test_why_shows_what_was_foreseen_beside_what_came(run: Run, cluster: FakeCluster) -> None:
    cluster.read_sample = told()
    run("tier", "drain", "n2/warm")
    facts = (("reads", 100), ("hits", 60))
    cluster.apply(replace(drained("n2/warm"), time=10**10, evidence=facts))
    cluster.said["n2"] = {"counters": {"misses": 30, "remote_hits": 10}}
    found = run("tier", "why", "n2/warm", "--json").json["hit_ratio"]
    assert (found["since"], found["reads"]) == (round(40 / 30, 4), 30)  # the fake's tiers: 90 hits
    assert found["foreseen"] < found["before"]
    assert f"{found['foreseen']:.1%} foreseen" in run("tier", "why", "n2/warm").out


def drain_events(**facts: float) -> list[Event]:
    foreseen = (("hit_ratio", 0.5), ("foreseen_hit_ratio", 0.4))
    common = {"ref": "n2/warm", "by": "me", "reason": ""}
    return [
        Event(version=2, time=100.0, from_state="UP", to_state=TierState.DRAINING,
              evidence=foreseen, **common),
        Event(version=3, time=101.0, from_state="DRAINING", to_state=TierState.DRAINED,
              evidence=tuple(facts.items()), **common),
    ]  # fmt: skip


def test_a_node_that_was_restarted_does_not_know_what_came() -> None:
    said = {"tiers": [{"hits": 80}], "counters": {"misses": 120}, "uptime_s": 500.0}
    history = drain_events(reads=100, hits=30)
    assert outcome(history, status_from(said), 200.0) == {
        "before": 0.5, "foreseen": 0.4, "since": 0.5, "reads": 100,
    }  # fmt: skip
    restarted = outcome(history, status_from(said | {"uptime_s": 50.0}), 200.0)
    assert restarted is not None
    assert restarted["since"] is None
    assert outcome(history[1:], status_from(said), 200.0) is None


def test_a_drain_does_not_depend_on_the_forecast(
    run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def silent(*_: object) -> None:
        raise Unavailable("no answer")

    monkeypatch.setattr("tests.cli.fakes.FakeAdmin.read_sample", silent)
    assert run("tier", "drain", "n2/warm").code == 0


@pytest.mark.slow
def test_the_real_tiers_do_with_a_real_trace_what_was_foreseen() -> None:
    traces = ROOT / "tiercluster" / "cli" / "demo" / "traces"
    program = ROOT / "benchmarks" / "drains.py"
    out = python_output(program, traces, timeout_s=3600, PYTHONPATH=str(ROOT))
    points = [float(row.split()[-1]) for row in out.splitlines()[1:]]
    assert len(points) == len(TIERS)
    assert max(map(abs, points)) <= 2, out
