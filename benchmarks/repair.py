"""How long a dead disk's copies take to replace, and what clients feel of it.

    python benchmarks/repair.py [--size 10GB] [--seconds 40]

Three nodes with default settings store ``--size`` of persistent values, each twice. That is 20,000
values for each GB, of 1 KB to 16 MB; a third of them are costly. Then the disk of n2 fails.

One client reads and writes small values as fast as it can, and reads a stored value in every
twentieth call. It runs for ``--seconds`` before the fault, and for as long from the start of the
repair, which then ends on an idle cluster. The time for a whole repair, under load and idle,
follows from the bytes that each phase has copied. With ``--seconds 0`` all of it is idle.
At the end n1 is killed, and a sample of the values is read from the last disk.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from returning_node import wait_until
from servers import cluster_of, server

from tiercluster import Client
from tiercluster.client.admin import Admin
from tiercluster.common.units import parse_size
from tiercluster.node.monitoring.health.findings import awaited
from tiercluster.node.monitoring.health.view import View
from tiercluster.tiermap import Tier

MB = 10**6
# How many of 2,000 values have each size.
MIX = {1000: 1000, 10_000: 700, 100_000: 280, MB: 17, 16 * MB: 3}
MEAN_BYTES = 50_000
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
    statuses = {member.id: admin.status_of(member.address) for member in tier_map.present}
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


def peak_mb(pid: int) -> float:
    """Return the most resident memory that a node and its cold process have had."""
    total = 0
    for path in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):
            fields = dict(line.split(":", 1) for line in path.read_text().splitlines())
            if pid in (int(fields["Pid"]), int(fields["PPid"])):
                total += 1024 * int(fields["VmHWM"].split()[0])
    return total / MB


def print_memory(when: str, pids: list[int]) -> None:
    print(f"peak memory {when}:", ", ".join(f"{peak_mb(pid):.0f} MB" for pid in pids), flush=True)


def print_phase(name: str, first: Mark, last: Mark, total_bytes: int) -> None:
    seconds = last.at - first.at
    if (size_bytes := last.size_bytes - first.size_bytes) > 0:
        rate = size_bytes / seconds
        phase = f"{size_bytes / MB:.0f} MB in {seconds:.0f} s, {rate / MB:.1f} MB/s"
        print(f"repair {name}: {phase}; all of it would take {total_bytes / rate:.0f} s")


def measure(client: Client, admin: Admin, count: int, seconds: float) -> None:
    healthy = run_client(client, count, seconds, lambda: False)
    print(f"client before: {healthy.per_s:.0f} calls/s, p99 {healthy.p99_ms:.1f} ms", flush=True)
    admin.fault("n2", "cold", "eio", 0, 1.0)
    client.set_many({f"notice:{number}": b"" for number in range(20)}, persist=True)
    before = Mark.of(admin)
    while not admin.hello().unplaced:
        run_client(client, BATCH, 0.2, lambda: True) if seconds else time.sleep(0.1)
    began = loaded = before._replace(at=time.monotonic())
    if seconds:
        during = run_client(client, count, seconds, partial(is_settled, admin))
        loaded = Mark.of(admin)
        rate = f"{during.per_s:.0f} calls/s ({during.per_s / healthy.per_s:.0%})"
        p99 = f"{during.p99_ms:.1f} ms ({during.p99_ms / healthy.p99_ms:.1f} times)"
        print(f"client during the repair: {rate}, p99 {p99}")
        if repair := view_of(admin).repair:
            print(f"status: {repair.text}", flush=True)
    wait_until(partial(is_settled, admin), "the copies are replaced")
    ended = Mark.of(admin)
    print_phase("under load", began, loaded, ended.size_bytes - began.size_bytes)
    print_phase("idle", loaded, ended, ended.size_bytes - began.size_bytes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--size", type=parse_size, default="10GB", help="of all values, once")
    parser.add_argument("--seconds", type=float, default=40.0, help="of each phase with a client")
    args = parser.parse_args()
    numbers = range(args.size // MEAN_BYTES)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cold = f"{3 * args.size // 2 // MB + 500}MB"
        nodes = cluster_of(3, folder, "--cold", cold, "--allow-faults")
        pids = [stack.enter_context(server(node.command, node.port)) for node in nodes]
        addresses = [node.address for node in nodes]
        admin = stack.enter_context(Admin(addresses, timeout=10.0))
        wait_until(partial(is_settled, admin), "the nodes form a cluster")
        client = stack.enter_context(Client(addresses, timeout=60.0, serializer="bytes"))
        began = time.monotonic()
        with ThreadPoolExecutor(WRITERS) as writers:
            batches = [numbers[at : at + BATCH] for at in numbers[::BATCH]]
            list(writers.map(partial(store, client), batches))
        client.set_many({f"live:{number}": NOISE[:1000] for number in range(LIVE_KEYS)})
        wait_until(partial(is_settled, admin), "all copies are complete")
        size_mb = sum(SIZES[number % len(SIZES)] for number in numbers) / MB
        print(
            f"stored {len(numbers)} values, {size_mb:.0f} MB, in {time.monotonic() - began:.0f} s"
        )
        print_memory("before", pids)
        measure(client, admin, len(numbers), args.seconds)
        print_memory("after", pids)
        os.kill(pids[0], signal.SIGKILL)
        sample = random.Random(2).sample(numbers, min(len(numbers), CHECKED_VALUES))
        wrong = sum(client.get(f"result:{number}") != value_of(number) for number in sample)
        print(f"wrong or missing: {wrong} of {len(sample)}")
        for pid in pids[1:]:
            os.kill(pid, signal.SIGKILL)
    if wrong:
        raise SystemExit(1)


if __name__ == "__main__":
    main()
