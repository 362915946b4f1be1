"""A hanging disk does not slow the cache, and heavy writes are not mistaken for a sick disk."""

from __future__ import annotations

import os
import time
from itertools import product
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest
from tests.harness.figures import median, percentile, report
from tests.harness.growth import memory_bytes
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.promise import Oracle
from tests.harness.traffic import owned_by, write
from tiercluster import Client

READING_S = 10.0
SMALL = {"hot": "2MiB", "warm": "1MiB", "cold": "64MiB"}


class HotReads:
    """Durations of paced hits, in turns from the cluster under test and from a healthy control.
    Whatever else slows the machine down slows both."""

    def __init__(self, client: Client, control: Client, keys: list[str]) -> None:
        self.clients, self.keys = (client, control), keys
        self.took: dict[Client, list[float]] = {client: [], control: []}

    def run(self, seconds: float) -> HotReads:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            for key, client in product(self.keys, self.clients):
                began = time.perf_counter()
                found = client.get(key)
                self.took[client].append(time.perf_counter() - began)
                assert found is not None
                time.sleep(0.0005)
        return self

    def microseconds(self, share: float) -> float:
        return percentile(self.took[self.clients[0]], share) * 1e6

    def against_control(self) -> float:
        ours, control = map(median, self.took.values())
        return ours / control


class ColdWork:
    """Fill the node far beyond its memory tiers and read the keys that are on disk."""

    def __init__(self, client: Client, keys: list[str]) -> None:
        self.client, self.keys = client, keys
        self.next = 0

    def fill(self) -> None:
        for start in range(0, len(self.keys), 50):
            chosen = self.keys[start : start + 50]
            self.client.set_many({key: os.urandom(4000) for key in chosen})

    def some(self, count: int = 40) -> None:
        self.client.get_many([self.keys[(self.next + i) % len(self.keys)] for i in range(count)])
        self.next += count


@pytest.mark.alone
def test_a_hung_disk_costs_hot_hits_at_most_a_tenth(tmp_path: Path) -> None:
    with (
        ClusterUnderTest(tmp_path / "sick", sizes=SMALL) as cluster,
        ClusterUnderTest(tmp_path / "healthy", sizes=SMALL) as healthy,
        cluster.client(on_error="miss") as client,
        healthy.client(on_error="miss") as control,
        cluster.client(on_error="miss", timeout=0.5) as asker,
    ):
        cluster.wait_until_stable()
        healthy.wait_until_stable()
        work = ColdWork(asker, owned_by(client, "n1", 1500, prefix="cold"))
        work.fill()
        hot = owned_by(client, "n1", 20, prefix="hot")
        for writer in (client, control) * 3:
            assert all(write(writer, Oracle(), key) for key in hot)
        HotReads(client, control, hot).run(0.5)
        before = HotReads(client, control, hot).run(READING_S)
        memory = memory_bytes(cluster.processes["n1"].pid)
        hang = ("fault", "inject", "n1/cold", "--kind", "hang")
        assert cluster.order(*hang).code == 0
        injected = time.monotonic()
        during = HotReads(client, control, hot)
        failed_over_s = 0.0
        while time.monotonic() - injected < WAIT_TIMEOUT_S and not failed_over_s:
            work.some()
            during.run(0.1)
            tiers = {t.ref: t.state for t in client.tiers()}
            if tiers["n1/cold"] != "UP":
                failed_over_s = time.monotonic() - injected
        during.run(READING_S)
        grown = memory_bytes(cluster.processes["n1"].pid) - memory
        state = cluster.states()["n1/cold"]
    slowdown = during.against_control() / before.against_control()
    report(
        "hung_disk",
        before_p50_us=before.microseconds(0.5),
        during_p50_us=during.microseconds(0.5),
        before_p99_us=before.microseconds(0.99),
        during_p99_us=during.microseconds(0.99),
        slowdown=slowdown,
        failed_over_s=failed_over_s,
        grown_mib=grown / 2**20,
    )
    assert failed_over_s, "the tier never failed over"
    assert state in ("DOWN", "RECOVERING")
    assert grown < 64 * 2**20
    assert slowdown <= 1.1


def burst(tmp_path: Path, mebibytes: int, scenario: str) -> None:
    """Values of 16 KiB through set_many, as fast as they go, into 8 MiB a node."""
    small = {"hot": "1MiB", "warm": "1MiB", "cold": "8MiB"}
    with ClusterUnderTest(tmp_path, sizes=small) as cluster:
        wait_until_stable = cluster.wait_until_stable()["version"]
        stored = lost = 0
        began = time.monotonic()
        with cluster.client(serializer="bytes", on_error="miss") as client:
            for batch in range(mebibytes * 64 // 100):
                values = {f"b{batch}/{i}": os.urandom(16384) for i in range(100)}
                missing = len(client.set_many(values))
                stored, lost = stored + 100 - missing, lost + missing
        took = time.monotonic() - began
        events = cluster.cli("events", "--json", "--since", str(wait_until_stable)).lines
        states = cluster.states()
    report(
        scenario,
        mebibytes=mebibytes,
        seconds=took,
        stored=stored,
        not_stored=lost,
        decisions=len([e for e in events if e["version"] > wait_until_stable]),
    )
    assert [e for e in events if e["version"] > wait_until_stable] == []
    assert set(states.values()) == {"UP"}
    assert stored > 0


@pytest.mark.slow
def test_a_burst_far_above_capacity_trips_no_breaker(tmp_path: Path) -> None:
    burst(tmp_path, 2048, "burst")
