"""What readers notice of a fault in a cluster of three, with the default options.

    python benchmarks/recovery.py kill [--before DIR]   how soon a key is served again after kill -9
    python benchmarks/recovery.py disk                  the p99 of reads while a disk is made up for

``--before``: another checkout, whose nodes and client take turns with ours.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from servers import PROGRAM, cluster_of, server

from tiercluster import Client
from tiercluster.client.admin import Admin

ROOT = Path(__file__).parents[1]
CALM_S = 2.0  # after the start, whose load lengthens the failure detector's timeouts
SMALL_KEYS = [f"small{number}" for number in range(1000)]
COSTLY_BYTES = (*[40_000] * 100, *[600_000] * 10, 10_000_000)  # 20 MB
LOOK_S = 0.25
LONGEST_S = 300.0


@contextmanager
def cluster(*flags: str) -> Iterator[tuple[str, list[int]]]:
    """The addresses and pids of three nodes that have all their copies."""
    with ExitStack() as stack:
        nodes = cluster_of(3, Path(stack.enter_context(tempfile.TemporaryDirectory())), *flags)
        pids = [stack.enter_context(server(node.command, node.port)) for node in nodes]
        addresses = ",".join(node.address for node in nodes)
        with Client(addresses, timeout=30) as client:
            while len({client.explain(key).owner for key in SMALL_KEYS[:50]}) < len(nodes):
                time.sleep(LOOK_S)
        wait = [*PROGRAM, "status", "--wait", "--cluster", addresses]
        subprocess.run(wait, check=True, capture_output=True)
        yield addresses, pids


def kill_once() -> float:
    with cluster() as (addresses, pids), Client(addresses, timeout=30) as client:
        client.set_many(dict.fromkeys(SMALL_KEYS, 1))
        with Admin(addresses) as admin:
            status = admin.status_of(addresses.split(",")[0])
        assert status is not None
        victim = next(number for number in (1, 2) if f"n{number + 1}" != status.leader)
        key = next(key for key in SMALL_KEYS if client.explain(key).owner == f"n{victim + 1}")
        time.sleep(CALM_S)
        began = time.perf_counter()
        os.kill(pids[victim], signal.SIGKILL)
        time.sleep(0.005)
        assert client.get(key) == 1
        return time.perf_counter() - began


def kill(rounds: int, before: Path | None) -> None:
    checkouts = {"now": ROOT} | ({"before": before.resolve()} if before else {})
    times: dict[str, list[float]] = {name: [] for name in checkouts}
    for _ in range(rounds):
        for name, checkout in checkouts.items():
            command = [sys.executable, str(Path(__file__).resolve()), "kill-once"]
            env = os.environ | {"PYTHONPATH": str(checkout)}
            times[name].append(float(subprocess.check_output(command, env=env, cwd=checkout)))
    medians = {name: statistics.median(samples) for name, samples in times.items()}
    for name, samples in times.items():
        listed = " ".join(f"{took:.2f}" for took in sorted(samples))
        print(f"{name:7} {medians[name]:.2f} s   {listed}")
    if before:
        print(f"ratio   {medians['now'] / medians['before']:.2f}")


def p99_until(client: Client, is_over: Callable[[], bool]) -> tuple[float, float]:
    """Of small reads, in ms; and the seconds that they went on."""
    began = time.perf_counter()
    times = []
    while not times or not is_over():
        look_at = time.perf_counter() + LOOK_S
        while (asked_at := time.perf_counter()) < look_at:
            client.get(random.choice(SMALL_KEYS))
            times.append(time.perf_counter() - asked_at)
            time.sleep(0.001)
        if asked_at > began + LONGEST_S:
            raise SystemExit("the copies were not replaced")
    return 1000 * statistics.quantiles(times, n=100)[-1], time.perf_counter() - began


def disk(megabytes: int) -> None:
    with (
        cluster("--allow-faults", "--cold", "2GiB") as (addresses, _),
        Client(addresses, timeout=30) as client,
        Admin(addresses) as admin,
    ):
        for number, size in enumerate(COSTLY_BYTES * (megabytes // 20)):
            client.set(f"costly{number}", os.urandom(size), cost=3600)
        client.set_many(dict.fromkeys(SMALL_KEYS, bytes(1024)))
        time.sleep(CALM_S)
        until = time.perf_counter() + 5
        usual_ms, _ = p99_until(client, lambda: time.perf_counter() > until)
        admin.fault("n2", "cold", "eio", 0, 1.0)
        while "n2" not in admin.hello().unplaced:
            time.sleep(LOOK_S / 10)

        def is_replaced() -> bool:
            others = [admin.status_of(address) for address in addresses.split(",")[::2]]
            missing = "slots_to_backfill", "parts_to_copy"
            return all(status and not any(map(status.count, missing)) for status in others)

        busy_ms, took_s = p99_until(client, is_replaced)
    print(f"p99 of reads: {usual_ms:.2f} ms, and {busy_ms:.2f} ms in {took_s:.1f} s of copying")
    print(f"ratio {busy_ms / usual_ms:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("fault", choices=["kill", "disk", "kill-once"])
    parser.add_argument("--before", type=Path)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--mb", type=int, default=400, help="of costly values")
    given = parser.parse_args()
    if given.fault == "kill":
        kill(given.rounds, given.before)
    elif given.fault == "disk":
        disk(given.mb)
    else:
        print(kill_once())


if __name__ == "__main__":
    main()
