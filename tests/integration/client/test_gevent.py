"""Under gevent, waiting for an answer blocks only the calling greenlet."""

from __future__ import annotations

import importlib.util
import select
import subprocess
import sys

import pytest

from tests.harness.memory_cluster import Answer
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client
from tiercluster.cluster.protocol.messages import Kind, Request

PROGRAM = """
from gevent import monkey
monkey.patch_all()
import sys
import gevent
from tiercluster import Client

with Client(sys.argv[1], timeout=20) as cache:
    cache.ping()
    readers = [gevent.spawn(cache.get, "k") for _ in range(15)]  # more than there are sessions
    writer = gevent.spawn(cache.set, "k", "written meanwhile")
    gevent.joinall([*readers, writer], raise_error=True)
    print(*{reader.value for reader in readers})
"""


@pytest.mark.skipif(importlib.util.find_spec("gevent") is None, reason="gevent is not installed")
def test_other_greenlets_run_while_a_call_waits(single: ServedCluster) -> None:
    """The node answers no read before it has been written to."""
    node = single["n1"]

    def read(request: Request) -> Answer | None:
        return node.answer(request) if node.asked(Kind.STORE) else None

    node.script(Kind.GET, read)
    arguments = [sys.executable, "-c", PROGRAM, single.address]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=60, check=False)
    assert (done.stdout, done.stderr) == ("written meanwhile\n", "")


def test_a_call_works_without_select_poll(
    single: ServedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """eventlet removes it."""
    monkeypatch.delattr(select, "poll")
    with Client(single.address, timeout=20) as client:
        assert client.set("k", 1)
        assert client.get("k") == 1
