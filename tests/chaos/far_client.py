"""A client with credentials and the default options, at the far end of a slow link.

python -m tests.chaos.far_client SCENE DIRECTORY [NUMBER ...]      (inside the laboratory's sandbox)

This process is the laptop. It prints its figures as JSON, and fails if a call does.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import permutations
from pathlib import Path

import tiercluster
from tests.harness.cluster import wait_until
from tests.harness.lab.cluster import LabCluster
from tests.harness.lab.emulator import Link
from tests.harness.lab.network import OPERATOR, BadLinks, between
from tests.harness.lab.sandbox import settle_in
from tests.harness.lab.switch import DEVICE
from tiercluster.node.peers.replication.stream import QUERY_S

SIZES = (10, 600_000, 7 * 2**20, 100_000_000)
BYTES_PER_S = 50e6 / 8
TIERS = {"hot": "128MiB", "warm": "64MiB", "cold": "1GiB"}
START_S = 60.0
WRITES = 10
ALARMS = ("waiting for heartbeats", "ReportUnreachable", "ReplicaOutOfSync")

Figures = dict[str, object]


def carried(process: int | str = "self") -> tuple[int, int]:
    """The bytes that the host of a process has received and sent, with all headers."""
    lines = Path(f"/proc/{process}/net/dev").read_text().splitlines()
    fields = next(line.split() for line in lines if line.split()[0] == f"{DEVICE}:")
    return int(fields[1]), int(fields[9])


@contextmanager
def laboratory(directory: Path, nodes: int = 3) -> Iterator[tuple[LabCluster, BadLinks]]:
    settle_in()
    network = BadLinks([f"n{number + 1}" for number in range(nodes)], 1)
    try:
        with LabCluster(directory, network, nodes=nodes, sizes=TIERS) as cluster:
            cluster.wait_until_fully_synced(START_S)
            yield cluster, network
    finally:
        network.close()


@contextmanager
def halfway(way: int, size_bytes: int, act: Callable[[], None]) -> Iterator[None]:
    """Act once half of so many bytes have been received (0) or sent (1)."""
    half = carried()[way] + size_bytes // 2

    def watch() -> None:
        wait_until(lambda: carried()[way] >= half, "half has passed", 10 * START_S)
        act()

    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    yield
    watcher.join()


def everyday(directory: Path, round_trip_ms: float, loss: float) -> Figures:
    """Values of all sizes and a cached function. Nodes die during a write and during a read."""
    figures: Figures = {}

    @contextmanager
    def measured(name: str, way: int, size_bytes: int) -> Iterator[None]:
        before, began = carried()[way], time.monotonic()
        yield
        seconds, size = time.monotonic() - began, carried()[way] - before
        figures[name] = {"seconds": round(seconds, 2), "bytes": size, "of": size_bytes}
        print(name, figures[name], file=sys.stderr, flush=True)

    with laboratory(directory) as (cluster, network):
        link = Link(loss=loss, delay_s=round_trip_ms / 2000, bytes_per_s=BYTES_PER_S)
        network.move_away(OPERATOR, link)
        network.wire_hosts()

        def connect() -> tiercluster.Client:
            return tiercluster.Client(cluster.address("n1"), credentials=cluster.client_keys)

        values = {f"k{size}": os.urandom(size) for size in SIZES}
        *entries, (large, content) = values.items()
        with connect() as writer:
            for key, value in values.items():
                with measured(f"write {len(value)}", 1, len(value)):
                    assert writer.set(key, value)
            for key, value in entries:
                with measured(f"read {len(value)}", 0, len(value)):
                    assert writer.get(key) == value
        key, value = entries[-1]
        with measured(f"read {len(value)} as a new client", 0, len(value)), connect() as reader:
            assert reader.get(key) == value
        for expected in (1, 0):
            with measured(f"cached, {expected} computed", 0, 0), connect() as cache:
                assert _computes(cache) == expected
        with connect() as cache:
            owner, value = cache.explain(key).owner, os.urandom(len(value))
            with halfway(1, len(value), lambda: cluster.kill(owner)):
                assert cache.set(key, value)
            assert cache.get(key) == value
            cluster.restart(owner)
            assert cluster.cli("status", "--wait").code == 0
            other = next(node for node in cluster.ids if node != owner)
            with (
                measured(f"read {len(content)}", 0, len(content)),
                halfway(0, len(content), lambda: cluster.kill(other)),
            ):
                assert cache.get(large) == content
            assert cache.stats().errors == 0
    return figures


def _computes(cache: tiercluster.Client) -> int:
    @cache.cached(key="table:{rows}")
    def table(rows: int) -> list[int]:
        return list(range(rows))

    was_cached = table.explain(100_000)
    assert table(100_000) == list(range(100_000))
    assert cache.stats().errors == 0
    return int(not was_cached)


def far_node(directory: Path, round_trip_ms: float) -> Figures:
    """What `doctor` says before and after one node has moved away."""
    with laboratory(directory) as (cluster, network):

        def warnings() -> list[str]:
            found = cluster.cli("doctor", "--json", at="n1").json
            return [finding["text"] for finding in found if finding["check"].startswith("distance")]

        before = warnings()
        network.link(Link(delay_s=round_trip_ms / 2000), between({"n3"}, {"n1", "n2"}))
        wait_until(lambda: len(warnings()) == len(cluster.ids), "each node says so", START_S)
        return {"before": before, "after": warnings()}


def slow_nodes(directory: Path, size_bytes: float) -> Figures:
    """What the nodes send for some writes, if a copy takes longer than they wait in silence."""
    with laboratory(directory) as (cluster, network):

        def sent_bytes() -> int:
            return sum(carried(cluster.processes[node].pid)[1] for node in cluster.ids)

        link = Link(bytes_per_s=size_bytes / (1.5 * QUERY_S))
        network.link(link, permutations(cluster.ids, 2))
        value, before = os.urandom(int(size_bytes)), sent_bytes()
        address, keys = cluster.address("n1"), cluster.client_keys
        with tiercluster.Client(address, credentials=keys, timeout=START_S) as cache:
            for number in range(WRITES):
                assert cache.set(f"k{number}", value)
        return {"bytes": sent_bytes() - before, "of": WRITES * len(value)}


def thin_links(directory: Path, size_bytes: float, bytes_per_s: float) -> Figures:
    """What goes wrong in some writes, if a copy takes longer than a lease lasts."""
    with laboratory(directory) as (cluster, network):

        def alarms() -> Counter[str]:
            logs = "".join(map(cluster.log, cluster.ids))
            return Counter({alarm: logs.count(alarm) for alarm in ALARMS})

        network.wire_hosts()
        network.throttle_wires(bytes_per_s)
        value = os.urandom(int(size_bytes))
        before = alarms()
        address = cluster.address("n1")
        keys = cluster.client_keys
        with tiercluster.Client(address, credentials=keys, timeout=START_S) as cache:
            for number in range(WRITES):
                began = time.monotonic()
                assert cache.set(f"k{number}", value)
                if raised := alarms() - before:
                    return dict(raised)
                assert time.monotonic() - began > size_bytes / bytes_per_s, "no copy took the link"
                assert cache.get(f"k{number}") == value
        return {}


if __name__ == "__main__":
    scene: Callable[..., Figures] = globals()[sys.argv[1]]
    print(json.dumps(scene(Path(sys.argv[2]), *map(float, sys.argv[3:]))))
