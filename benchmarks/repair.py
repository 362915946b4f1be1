"""How long a dead disk's copies take to replace, and what clients feel of it.

Three nodes store persistent values of 1 KB to 16 MB, each twice. A third of them are costly.
Then the disk of n2 fails.

One client reads and writes small values as fast as it can, and reads a stored value in every
twentieth call. It runs before the fault, and during at most half of the repair, which then
ends on an idle cluster. At the end n1 is killed, and a sample of the values is read from n3.
"""

from __future__ import annotations

import os
import random
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from tiercluster import Client
from tiercluster.client.admin import Admin
from tiercluster.node.monitoring.health.findings import awaited
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import Tier

from .harness.publishing import table
from .harness.rounds import Run, Sample, figure
from .harness.servers import MB, TIMEOUT_S, Cluster, Site, wait_until

VALUES = 40_000
LOAD_S = 20.0
REPAIR_S = 1800.0
# How many of 2,000 values have each size.
MIX = {1000: 1000, 10_000: 700, 100_000: 280, MB: 17, 16 * MB: 3}
SIZES = random.Random(0).sample([*MIX], counts=[*MIX.values()], k=sum(MIX.values()))
NOISE = random.Random(0).randbytes(max(MIX) + MB)
COST_S = 60.0
BATCH = 60
WRITERS = 4
LIVE_KEYS = 300
CHECKED_VALUES = 2000


def value_of(number: int) -> bytes:
    """Return bytes that do not compress."""
    start = number * 7919 % MB
    return NOISE[start : start + SIZES[number % len(SIZES)]]


def store(client: Client, numbers: range) -> None:
    cheap = {f"result:{number}": value_of(number) for number in numbers if number % 3}
    is_stored = not client.set_many(cheap, persist=True)
    for number in numbers[::3]:
        is_stored &= client.set(f"result:{number}", value_of(number), persist=True, cost=COST_S)
    if not is_stored:
        raise SystemExit("some values were not stored")


class Calls(NamedTuple):
    """What the client has seen in one phase."""

    per_s: float
    p99_ms: float


def run_client(client: Client, count: int, seconds: float, is_over: Callable[[], bool]) -> Calls:
    """Call the cache for so long, or until ``is_over``, which is asked every two seconds."""
    chance = random.Random(1)
    small = [number for number in range(count) if SIZES[number % len(SIZES)] < MB]
    took: list[float] = []
    while not took or (sum(took) < seconds and not is_over()):
        until = time.monotonic() + min(max(seconds, 0.01), 2.0)
        while (began := time.monotonic()) < until:
            kind = chance.random()
            key = f"live:{chance.randrange(LIVE_KEYS)}"
            if kind < 0.2:
                client.set(key, NOISE[:1000])
            else:
                client.get(key if kind < 0.95 else f"result:{chance.choice(small)}")
            took.append(time.monotonic() - began)
    return Calls(len(took) / sum(took), 1000 * sorted(took)[len(took) * 99 // 100])


def view_of(admin: Admin) -> View:
    tier_map = admin.hello()
    statuses = {member.id: admin.status_of(member.id) for member in tier_map.present}
    return View(tier_map, {node: status for node, status in statuses.items() if status})


def is_settled(admin: Admin) -> bool:
    view = view_of(admin)
    return len(view.map.serving) == 3 and not awaited(view)


class Mark(NamedTuple):
    """A moment of the repair, and the bytes on the two healthy disks by then."""

    at: float
    size_bytes: int

    @classmethod
    def of(cls, admin: Admin) -> Mark:
        view = view_of(admin)
        return cls(time.monotonic(), sum(view.tier(n, Tier.COLD).bytes for n in ("n1", "n3")))


def mb_per_s(first: Mark, last: Mark) -> float:
    return (last.size_bytes - first.size_bytes) / MB / (last.at - first.at)


def measure(run: Run) -> Sample:
    count = 400 if run.is_quick else VALUES
    with Site(run) as site:
        cluster = site.start_cluster(3, "--cold=4GB", "--allow-faults")
        client = site.enter_context(cluster.connect(serializer="bytes"))
        admin = Admin(cluster.addresses, credentials=cluster.credentials, timeout=TIMEOUT_S)
        site.enter_context(admin)
        fill(client, range(count))
        wait_until(partial(is_settled, admin), "all copies are complete", REPAIR_S)
        results = {"values": count, "peak_before_mb": max(cluster.peaks_mb())}
        results |= repair(client, admin, count, 0.2 if run.is_quick else LOAD_S)
        results["peak_after_mb"] = max(cluster.peaks_mb())
        verify(cluster, client, count)
    return results


def fill(client: Client, numbers: range) -> None:
    with ThreadPoolExecutor(WRITERS) as writers:
        batches = [numbers[at : at + BATCH] for at in numbers[::BATCH]]
        list(writers.map(partial(store, client), batches))
    client.set_many({f"live:{number}": NOISE[:1000] for number in range(LIVE_KEYS)})


def repair(client: Client, admin: Admin, count: int, seconds: float) -> Sample:
    healthy = run_client(client, count, seconds, lambda: False)
    admin.fault("n2", "cold", "eio", 0, 1.0)
    client.set_many({f"notice:{number}": b"" for number in range(20)}, persist=True)
    before = Mark.of(admin)
    while not admin.hello().excluded_disks:
        run_client(client, BATCH, 0.2, lambda: True)
    began = before._replace(at=time.monotonic())
    halfway_bytes = 1.25 * before.size_bytes  # the two disks will grow by half
    during = run_client(client, count, seconds, lambda: Mark.of(admin).size_bytes > halfway_bytes)
    loaded = Mark.of(admin)
    wait_until(partial(is_settled, admin), "the copies are replaced", REPAIR_S)
    ended = Mark.of(admin)
    return {
        "copied_mb": (ended.size_bytes - began.size_bytes) / MB,
        "loaded_mb_per_s": mb_per_s(began, loaded),
        "idle_mb_per_s": mb_per_s(loaded, ended),
        "calls_before": healthy.per_s,
        "calls_during": during.per_s,
        "p99_before_ms": healthy.p99_ms,
        "p99_during_ms": during.p99_ms,
    }


def verify(cluster: Cluster, client: Client, count: int) -> None:
    os.kill(cluster.pids[0], signal.SIGKILL)
    for number in random.Random(2).sample(range(count), min(count, CHECKED_VALUES)):
        if client.get(f"result:{number}") != value_of(number):
            raise SystemExit(f"value {number} is wrong or missing after the repair")


def show(results: Sample) -> dict[str, str]:
    rates = {"Idle": results["idle_mb_per_s"], "Under load": results["loaded_mb_per_s"]}
    rows = (
        {
            "Cluster": phase,
            "Rate of copying": f"{figure(rate)} MB/s",
            "Time for 1 TB, at that rate": f"{figure(1e6 / rate / 3600)} h" if rate > 0 else "",
        }
        for phase, rate in rates.items()
    )
    details = (
        "The nodes held {values} values, and copied {copied_mb} MB. The client made {calls_before} "
        "calls a second before the repair, and {calls_during} during it.\nIts p99 went from "
        "{p99_before_ms} to {p99_during_ms} ms, and a node's peak memory from {peak_before_mb} to "
        "{peak_after_mb} MB."
    ).format_map({name: figure(value) for name, value in results.items()})
    return {"repair": f"{table(rows)}\n\n{details}"}
