"""A large value goes through three nodes with keys and 128 MiB of memory each, while they fail.

TIERCLUSTER_LARGE_MIB=1024 pytest -m slow -s tests/chaos/test_large_values.py

That takes eight times the size on the disk. The default is 100 MiB.
"""

from __future__ import annotations

import os
import shutil
import time
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random

import pytest
from xxhash import xxh3_128, xxh3_128_digest

from tests.harness.cluster import ClusterUnderTest, wait_until, with_keys
from tests.harness.figures import report
from tiercluster import Client

MIB = 2**20
SIZE_MIB = int(os.environ.get("TIERCLUSTER_LARGE_MIB", "100"))
LONG_S = 60.0 + SIZE_MIB  # for a backfill
SMALL = {f"small{number}": Random(number).randbytes(1000) for number in range(1000)}
CONTESTED_MIB, OVERWRITES = 12, 6
FILE_BYTES = 48 * MIB  # the most memory that a file may take

pytestmark = pytest.mark.slow


def pieces(seed: int, mib: int = SIZE_MIB) -> Iterator[bytes]:
    """They do not compress, and each is different."""
    noise = Random(seed).randbytes(MIB + mib)
    return (noise[at : at + MIB] for at in range(mib))


def digest(some: Iterator[bytes]) -> bytes:
    total = xxh3_128()
    for piece in some:
        total.update(piece)
    return total.digest()


def streamed(client: Client, key: str) -> bytes:
    with client.open(key) as file:
        return digest(iter(partial(file.read, MIB), b""))


def with_peak[T](do: Callable[[], T]) -> tuple[T, int]:
    tracemalloc.start()
    try:
        return do(), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def count(cluster: ClusterUnderTest, counter: str, *nodes: str) -> int:
    with cluster.admin(*nodes) as admin:
        statuses = [admin.status_of(cluster.address(node)) for node in nodes or cluster.ids]
    return sum(status.count(counter) for status in statuses if status)


def wait_for_copies(cluster: ClusterUnderTest) -> None:
    assert cluster.cli("status", "--wait", "--timeout", str(LONG_S)).code == 0


def break_disk(cluster: ClusterUnderTest, node: str) -> None:
    assert cluster.order("fault", "inject", f"{node}/cold", "--kind", "eio").code == 0


@contextmanager
def running(directory: Path) -> Iterator[tuple[ClusterUnderTest, Client]]:
    sizes = {"hot": "64MiB", "warm": "64MiB", "cold": f"{3 * SIZE_MIB + 512}MiB"}
    try:
        with (
            with_keys(directory, sizes=sizes) as cluster,
            cluster.client(credentials=directory / "keys") as client,
        ):
            wait_for_copies(cluster)
            yield cluster, client
    finally:
        for disk in directory.glob("*/cold"):
            shutil.rmtree(disk)


def test_large_values_outlast_a_killed_node_and_a_failing_disk(tmp_path: Path) -> None:
    with running(tmp_path) as (cluster, client), ThreadPoolExecutor(1) as pool:
        assert client.set_many(SMALL) == []

        # A node is killed in the middle of a set.
        began, value = time.monotonic(), b"".join(pieces(1))
        writing = pool.submit(client.set, "first", value)
        wait_until(lambda: count(cluster, "parts_held", "n1") > 0, "a part", LONG_S)
        assert not writing.done()
        cluster.kill("n1")
        assert writing.result() is True
        written_s, first = time.monotonic() - began, xxh3_128_digest(value)
        del value, writing
        found, get_bytes = with_peak(lambda: xxh3_128_digest(client.get("first")))
        assert found == first
        cluster.restart("n1")
        wait_for_copies(cluster)

        # A disk fails in the middle of a file.
        def write_file() -> None:
            with client.open("second", "wb") as file:
                for number, piece in enumerate(pieces(2)):
                    file.write(piece)
                    if number == SIZE_MIB // 2:
                        break_disk(cluster, "n2")

        _, write_bytes = with_peak(write_file)
        found, read_bytes = with_peak(lambda: streamed(client, "second"))
        assert (found, streamed(client, "first")) == (digest(pieces(2)), first)
        assert cluster.order("fault", "clear", "n2/cold").code == 0
        cluster.wait_state("n2/cold", "UP")
        wait_for_copies(cluster)

        # Small values have stayed where they were.
        items = {key: client.gets(key) for key in SMALL}
        assert {key: item and item.value for key, item in items.items()} == SMALL
        assert {item.tier for item in items.values() if item} == {"hot"}
        assert count(cluster, "demoted") == 0

        # A node is killed in the middle of a read. Then a disk fails, with some last copies.
        with client.open("first") as file:
            start = file.read(SIZE_MIB * MIB // 4)
            cluster.kill("n3")
            assert digest(iter([start, file.read()])) == first
        break_disk(cluster, "n1")
        last = client.get("second")
        assert last is None or xxh3_128_digest(last) == digest(pieces(2))

        client.clear()
        wait_until(lambda: count(cluster, "parts_held", "n1", "n2") == 0, "no parts", LONG_S)
    memory = {"get_mib": get_bytes, "file_write_mib": write_bytes, "file_read_mib": read_bytes}
    figures = {name: size / MIB for name, size in memory.items()}
    report("large_values", size_mib=SIZE_MIB, written_with_a_kill_s=written_s, **figures)
    assert max(get_bytes - SIZE_MIB * MIB, write_bytes, read_bytes) < FILE_BYTES


def test_readers_beside_overwriters_see_whole_values_and_no_miss(tmp_path: Path) -> None:
    values = [b"".join(pieces(seed, CONTESTED_MIB + seed)) for seed in range(4)]
    with running(tmp_path) as (cluster, client), ThreadPoolExecutor(4) as pool:
        assert client.set("k", values[0])

        def write(first: int) -> None:
            for number in range(OVERWRITES):
                assert client.set("k", values[first + number % 2])

        def read() -> set[int]:
            seen = set()
            while not all(writer.done() for writer in writers):
                seen.add(values.index(client.get("k")))
            return seen

        writers = [pool.submit(write, first) for first in (0, 2)]
        readers = [pool.submit(read) for _ in range(2)]
        assert [writer.result() for writer in writers] == [None, None]
        assert len(set().union(*(reader.result() for reader in readers))) > 1
        wait_until(lambda: count(cluster, "parts_held") == 2, "one value is left", LONG_S)
