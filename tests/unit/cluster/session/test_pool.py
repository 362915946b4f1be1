"""Sessions and contexts: after a fork, and when ZeroMQ refuses."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
import zmq

from tiercluster import Client
from tiercluster.cluster.net.sockets import new_context
from tiercluster.cluster.session.pool import Pool
from tiercluster.errors import Unavailable

ADDRESS = "127.0.0.1:1"


def test_the_child_of_a_fork_leaves_its_parents_state_alone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pool = Pool((ADDRESS,), None)
    parents = pool.shared()
    assert pool.shared() is parents
    child = os.getpid() + 1
    monkeypatch.setattr(os, "getpid", lambda: child)
    assert pool.shared() is not parents
    assert pool.shared() is pool.shared()


FORKS_WITH_THE_LOCK = """
import os
from tiercluster.common.threads import fork_lock

held = fork_lock()
with held:
    if os.fork():
        assert os.wait()[1] == 0
    else:
        assert fork_lock() is not held
        assert fork_lock().acquire(blocking=False)
"""


def test_a_lock_that_was_held_at_a_fork_is_open_in_the_child() -> None:
    subprocess.run([sys.executable, "-c", FORKS_WITH_THE_LOCK], check=True, timeout=60)


def test_a_context_takes_more_sockets_than_many_threads_and_members_need() -> None:
    context = new_context(has_many=True)
    assert context.get(zmq.MAX_SOCKETS) == context.get(zmq.SOCKET_LIMIT) > 10_000
    context.term()


@pytest.mark.parametrize("on_error", ["raise", "miss"])
def test_a_context_that_cannot_be_made_is_unavailable(
    monkeypatch: pytest.MonkeyPatch, on_error: str
) -> None:
    def refuse() -> None:
        raise zmq.ZMQError(24, "Too many open files")

    monkeypatch.setattr(zmq, "Context", refuse)
    client = Client(ADDRESS, on_error=on_error)
    if on_error == "miss":
        assert client.get("k") is None
    else:
        with pytest.raises(Unavailable, match="Too many open files"):
            client.get("k")
    client.close()


SHORT_OF_DESCRIPTORS = f"""
import contextlib, os, resource
from tiercluster import Client

client, taken = Client({ADDRESS!r}, on_error="miss", timeout=0.01), []
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
with contextlib.suppress(OSError):
    while True:
        taken.append(os.dup(1))
for descriptor in taken[:24]:
    os.close(descriptor)
    client.get("k")
"""


@pytest.mark.slow
def test_a_process_that_is_short_of_descriptors_is_not_aborted() -> None:
    subprocess.run([sys.executable, "-c", SHORT_OF_DESCRIPTORS], check=True, timeout=60)
