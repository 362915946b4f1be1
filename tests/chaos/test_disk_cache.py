"""``disk_cache`` among real processes, which die, and on a real file system, which fills up."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path

import numpy
import pytest

from tests.harness import mounts
from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.local_caches import program, said
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.samples import noise

SIZE_BYTES = 20 * 2**20
READER = """
import random

def pwritev(descriptor, data, at, real=os.pwritev):
    if at == 2**22 and {stops}:
        input("stopped\\n")
    return real(descriptor, data, at)

cache, os.pwritev = tiercluster.Client({address!r}, disk_cache=place, timeout=120), pwritev
input("ready\\n")
print(cache.get("bytes") == random.Random(0).randbytes(20 * 2**20), cache.stats().errors)
"""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path_factory.mktemp("node"), nodes=1) as one, one.client() as client:
        assert client.set("bytes", noise(0, SIZE_BYTES))
        assert client.set("array", numpy.ones(SIZE_BYTES, "u1"))
        yield one


def reader(
    cluster: ClusterUnderTest, place: Path, *, stops: bool = False
) -> AbstractContextManager[subprocess.Popen[str]]:
    return program(READER.format(address=cluster.addresses, stops=stops), place)


def release(*readers: subprocess.Popen[str]) -> None:
    assert {said(reader) for reader in readers} == {"ready"}
    for reader in readers:
        print(file=reader.stdin, flush=True)


def moved_bytes(cluster: ClusterUnderTest) -> int:
    with cluster.admin(timeout_s=WAIT_TIMEOUT_S) as admin:
        status = admin.status_of(cluster.address())
    assert status is not None
    return status.count("part_bytes_direct") + status.count("part_bytes_relayed")


def suffixes(place: Path) -> list[str]:
    """For each copy, ".part" if it is being written, and otherwise ""."""
    return [
        ".part" if path.with_name(path.name.replace("0.part", "writing")).exists() else ""
        for path in place.glob("*/store/files/*.part")
    ]


def test_eight_processes_fetch_a_value_once(cluster: ClusterUnderTest, tmp_path: Path) -> None:
    before = moved_bytes(cluster)
    with ExitStack() as stack:
        release(*(readers := [stack.enter_context(reader(cluster, tmp_path)) for _ in range(8)]))
        assert {said(reader) for reader in readers} == {"True 0"}
    wait_until(lambda: moved_bytes(cluster) >= before + SIZE_BYTES, "the bytes are counted")
    assert (moved_bytes(cluster) - before, suffixes(tmp_path)) == (SIZE_BYTES, [""])


def test_another_process_takes_over_from_one_that_is_killed_while_it_downloads(
    cluster: ClusterUnderTest, tmp_path: Path
) -> None:
    with reader(cluster, tmp_path, stops=True) as first, reader(cluster, tmp_path) as second:
        release(first)
        assert (said(first), suffixes(tmp_path)) == ("stopped", [".part"])
        release(second)
        with pytest.raises(subprocess.TimeoutExpired):
            second.wait(1)
        first.kill()
        assert (said(second), suffixes(tmp_path)) == ("True 0", [""])


@pytest.mark.root
def test_reads_go_to_the_cluster_while_the_file_system_is_full(
    cluster: ClusterUnderTest, tmp_path: Path
) -> None:
    mounts.mount_tmpfs(tmp_path, "32m")
    filler = mounts.fill(tmp_path)
    with cluster.client(disk_cache=tmp_path) as client:
        assert (client.get("array").sum(), suffixes(tmp_path)) == (SIZE_BYTES, [])
        filler.unlink()
        held = client.get("array")
        assert (suffixes(tmp_path), client.stats().swallowed) == ([""], {"DiskCacheError": 1})
        # Its eviction frees nothing, because it is still mapped.
        assert (len(client.get("bytes")), suffixes(tmp_path)) == (SIZE_BYTES, [])
        mounts.fill(tmp_path)
        held += 1
        assert held.sum() == 2 * SIZE_BYTES
