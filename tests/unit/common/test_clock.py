"""The time that a machine sleeps counts toward TTLs and leases, but not toward watchdogs."""

from __future__ import annotations

import subprocess
import sys

import pytest

# Waking from sleep moves CLOCK_BOOTTIME ahead, and leaves CLOCK_MONOTONIC where it was.
SLEEPER = """
import time
real, slept = time.clock_gettime, 0.0
time.clock_gettime = lambda which: real(which) + slept * (which == time.CLOCK_BOOTTIME)

from tests.harness.served_cluster import ServedCluster
from tiercluster import Client

with ServedCluster(1) as cluster, Client(cluster.address, timeout=30) as client:
    client.set("an hour", 1, ttl=3600)
    client.set("a day", 2, ttl=86400)
    with cluster.lock:
        slept = 8 * 3600.0
    print(client.get("an hour"), client.get("a day"))
"""


@pytest.mark.slow
@pytest.mark.linux
def test_a_night_of_sleep_ends_a_ttl_of_an_hour() -> None:
    done = subprocess.run([sys.executable, "-c", SLEEPER], capture_output=True, text=True)
    assert done.stdout.split() == ["None", "2"], done.stderr
