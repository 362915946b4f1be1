"""The time that a machine sleeps counts toward TTLs and leases, but not toward watchdogs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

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


# Both the client and its node find that a night has passed between any two readings of the clock.
RESTLESS = """
import itertools, sys, threading, time
from pathlib import Path
from unittest.mock import Mock
real, nights = time.clock_gettime, itertools.count(step=8 * 3600.0)
time.clock_gettime = lambda which: real(which) + next(nights) * (which == time.CLOCK_BOOTTIME)

from tiercluster.client.local.node import LocalNode
from tiercluster.node.workers.local import _Attendant

client = LocalNode(Path(sys.argv[1]), {}, 1.0)
client._spawn = Mock()
next(client.join())

node = Mock(**{"_is_ready.wait.side_effect": [False, True], "_serve.side_effect": SystemExit})
_Attendant._run(node, Mock())
"""


@pytest.mark.slow
@pytest.mark.linux
def test_a_night_of_sleep_does_not_end_the_start_of_a_local_node(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", RESTLESS, tmp_path], capture_output=True)
    assert done.returncode == 0, done.stderr
