"""Sessions and contexts: after a fork, and when ZeroMQ refuses."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import Any

import pytest
import zmq

from tests.harness.cluster import wait_until
from tiercluster import Client
from tiercluster.cluster.near_cache import feed
from tiercluster.cluster.near_cache.near_cache import NearCache
from tiercluster.cluster.net.sockets import new_context
from tiercluster.cluster.session.session import Pool
from tiercluster.errors import Unavailable
from tiercluster.values.serialization import ValueCodec

ADDRESS = "127.0.0.1:1"


def copies_of(near: NearCache) -> object:
    near.sample(1)  # a call notices the fork
    return near.copies


@pytest.mark.parametrize(
    ("make", "state_of"),
    [
        (lambda: Pool((ADDRESS,), None), Pool.shared),
        (lambda: NearCache(10, (ADDRESS,), None, ValueCodec("cbor")), copies_of),
    ],
    ids=["pool", "near"],
)
def test_the_child_of_a_fork_leaves_its_parents_state_alone(
    monkeypatch: pytest.MonkeyPatch, make: Any, state_of: Any
) -> None:
    one = make()
    parents = state_of(one)
    assert state_of(one) is parents
    child = os.getpid() + 1
    monkeypatch.setattr(os, "getpid", lambda: child)
    assert state_of(one) is not parents
    assert state_of(one) is state_of(one)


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


def test_a_near_cache_starts_once_descriptors_are_free(monkeypatch: pytest.MonkeyPatch) -> None:
    contexts, asked = zmq.Context, []

    def refuse_once() -> Any:
        asked.append(1)
        if len(asked) == 1:
            raise zmq.ZMQError(24, "Too many open files")
        return contexts()

    monkeypatch.setattr(feed, "AGAIN_S", 0.01)
    monkeypatch.setattr(zmq, "Context", refuse_once)
    one = NearCache(10, (ADDRESS,), None, ValueCodec("cbor"))
    one.new_read((b"k",))
    wait_until(lambda: len(asked) == 2, "another try")
    one.close()
