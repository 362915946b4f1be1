"""The demo's checker finds the violations that it exists for."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

import pytest

from tests.harness.cluster import wait_until
from tiercluster import Client
from tiercluster.cli.lab.demo.report import CostlyResults, DemoReport, DemoTimes
from tiercluster.cli.lab.demo.show import trace
from tiercluster.cli.lab.demo.traffic import (
    PHASES,
    Database,
    DemoClient,
    Stage,
    player_of,
    shares,
    text_of,
)
from tiercluster.cli.lab.load import Tally, running
from tiercluster.cli.lab.measuring import Latencies

ONE_MS = Latencies()
ONE_MS.record(0.001)
GOOD = DemoReport(
    fault="pulled",
    ref="n2/cold",
    trace_requests=10,
    clients=2,
    phases={name: Tally(hits=7, misses=3, reads_took=ONE_MS) for name in PHASES},
    phase_seconds=dict.fromkeys(PHASES, 2.0),
    moments=DemoTimes(100.0, 100.5, 101.0, (101.1, 101.25), 110.0, 112.5),
    costly=CostlyResults(45, kept_during=45, kept_after=45, cheap_evicted=200),
    events=(),
)


def test_a_hit_below_the_acknowledged_version_is_stale() -> None:
    database = Database()
    old = database.load("k")
    database.acknowledge("k", database.update("k")[0])
    assert database.is_stale("k", database.min_version("k"), old)
    assert not database.is_stale("k", database.min_version("k"), database.load("k"))


def test_a_read_that_began_before_the_write_was_acknowledged_may_be_older() -> None:
    database = Database()
    old, min_version = database.load("k"), database.min_version("k")
    database.acknowledge("k", database.update("k")[0])
    assert not database.is_stale("k", min_version, old)


def test_a_value_of_another_row_or_from_the_future_counts_as_stale() -> None:
    database = Database()
    assert database.is_stale("k", 0, [1, text_of("other")])
    assert database.is_stale("k", 0, [2, text_of("k")])


def test_an_older_acknowledgement_does_not_lower_the_minimum() -> None:
    database = Database()
    database.acknowledge("k", 3)
    database.acknowledge("k", 2)
    assert database.min_version("k") == 3


def test_every_key_has_one_player_and_keeps_its_place_in_the_trace() -> None:
    trace = [str(i % 17) for i in range(100)]
    dealt = shares(trace, 3)
    assert sum(map(len, dealt)) == 100
    for number, share in enumerate(dealt):
        assert share == [key for key in trace if player_of(key, 3) == number]


def test_a_flawless_demo_is_reported_as_good_with_its_intervals() -> None:
    assert GOOD.is_good
    assert GOOD.document()["seconds"] == {
        "break_to_first_error": 0.5,
        "first_error_to_commit": 0.5,
        "first_error_to_last_client": 0.75,
        "healed_to_enabled": 2.5,
    }
    assert GOOD.document()["phases"]["before"] == {
        "seconds": 2.0,
        "reads": 10,
        "reads_per_s": 5,
        "hit_ratio": 0.7,
        "read_p50_us": 1000,
        "read_p99_us": 1000,
    }


@pytest.mark.parametrize(
    ("findings", "problem"),
    [
        (
            replace(GOOD, phases=GOOD.phases | {"during": Tally(1, failed_reads=1)}),
            "1 reads failed",
        ),
        (
            replace(GOOD, phases=GOOD.phases | {"after": Tally(1, wrong=2)}),
            "2 reads were stale",
        ),
        (replace(GOOD, phases=dict.fromkeys(PHASES, Tally())), "nothing was read"),
        (replace(GOOD, moments=DemoTimes(100.0)), "n2/cold never failed over"),
        (
            replace(GOOD, costly=replace(GOOD.costly, kept_during=43)),
            "2 expensive results were lost",
        ),
        (
            replace(GOOD, costly=replace(GOOD.costly, kept_after=42)),
            "3 expensive results were lost",
        ),
        (replace(GOOD, costly=replace(GOOD.costly, cheap_evicted=0)), "the disks were never full"),
        (replace(GOOD, clients=3), "a client kept using the broken tier"),
        (replace(GOOD, moments=replace(GOOD.moments, enabled=None)), "n2/cold never recovered"),
    ],
)
def test_the_report_names_each_flaw(findings: DemoReport, problem: str) -> None:
    assert not findings.is_good
    assert problem in findings.problems()


def test_the_key_trace_comes_with_the_package() -> None:
    assert len(trace()) == 20_000


def test_the_auditor_counts_stale_reads_in_the_current_phase(client: Client) -> None:
    database = Database()
    client.set("k", database.load("k"))
    database.acknowledge("k", database.update("k")[0])
    auditor = DemoClient(database, Stage("during"), ["k"], is_auditor=True)
    during = auditor.tallies["during"]
    with running([auditor], lambda: nullcontext(client)):
        wait_until(lambda: during.hits > 1, "the auditor reads")
    assert (during.wrong, during.writes, auditor.tallies["before"].reads) == (during.hits, 0, 0)
