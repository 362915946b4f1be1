"""Other programs compete for the CPU while a cluster starts, loses a node and gets it back."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tiercluster import Client
from tiercluster.errors import TierclusterError

BUSY, MAX_S = 3, 120  # programs, and after that they end by themselves
HOG = f"import time; t = time.time() + {MAX_S}\nwhile time.time() < t: sum(range(1000))"
KEYS = [f"k{i}" for i in range(60)]


@contextmanager
def busy_programs() -> Iterator[None]:
    """The busy programs and processes started meanwhile share one CPU; other tests get the rest."""
    processors = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(processors)})
    hogs = [subprocess.Popen([sys.executable, "-c", HOG]) for _ in range(BUSY)]
    try:
        yield
    finally:
        os.sched_setaffinity(0, processors)
        for hog in hogs:
            hog.kill()
            hog.wait()


def serves_all(client: Client) -> bool:
    try:
        return not client.set_many(dict.fromkeys(KEYS, "v")) and len(client.get_many(KEYS)) == 60
    except TierclusterError:
        return False


@pytest.mark.alone
@pytest.mark.linux
def test_on_a_busy_host_only_the_dead_node_is_voted_out_and_all_keys_are_served_again(
    tmp_path: Path,
) -> None:
    with busy_programs(), ClusterUnderTest(tmp_path) as cluster, cluster.client() as client:
        wait_until(lambda: serves_all(client), "the new cluster serves all keys")
        cluster.kill("n3")
        cluster.wait_state("n3", "DOWN")
        wait_until(lambda: serves_all(client), "the others serve all keys")
        cluster.restart("n3")
        cluster.wait_state("n3", "UP")
        cluster.wait_until_stable()
        assert serves_all(client)
        with cluster.admin() as admin:
            lost = [event.ref for event in admin.events(0) if event.to_state == "DOWN"]
        assert lost == ["n3"]
