"""A node obeys signals at once, whichever of its threads the system gives them to."""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until, with_keys
from tests.harness.machines import Machines
from tests.harness.process import WAIT_TIMEOUT_S, environment

TGKILL = {"x86_64": 234, "aarch64": 131}.get(platform.machine())
pytestmark = [
    pytest.mark.linux,
    pytest.mark.skipif(TGKILL is None, reason="tgkill's number here is not known"),
]
SOON_S = 50.0  # the main thread looks by itself after a minute


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterUnderTest]:
    with with_keys(tmp_path, nodes=1) as cluster:
        yield cluster


def threads(process: int) -> list[int]:
    """The threads that can receive a signal (libzmq's block all), the main one first."""
    tasks = sorted(Path(f"/proc/{process}/task").iterdir(), key=lambda task: int(task.name))
    return [int(task.name) for task in tasks if not _refuses(task, signal.SIGHUP)]


def _refuses(task: Path, number: signal.Signals) -> bool:
    try:
        status = (task / "status").read_text()
    except FileNotFoundError, ProcessLookupError:  # the thread has just ended
        return True
    blocked = re.search(r"SigBlk:\s*([0-9a-f]+)", status)
    assert blocked is not None
    return bool(int(blocked[1], 16) >> (number - 1) & 1)


def hit(process: int, thread: int, number: signal.Signals) -> None:
    """The signal goes to this thread; os.kill leaves the choice to the system.

    Nothing happens if the thread has just ended.
    """
    assert TGKILL is not None
    done = ctypes.CDLL(None, use_errno=True).syscall(TGKILL, process, thread, int(number))
    assert done == 0 or ctypes.get_errno() == errno.ESRCH, os.strerror(ctypes.get_errno())


def test_a_node_reloads_its_keys_and_stops_whichever_thread_gets_the_signal(
    cluster: ClusterUnderTest,
) -> None:
    process = cluster.processes["n1"]
    hits: list[int] = []
    # Some threads end when they are idle, so the list is read again before each signal.
    while others := [thread for thread in threads(process.pid) if thread not in hits]:
        hits.append(thread := others[0])
        before = cluster.log("n1").count("keys_renewed")
        hit(process.pid, thread, signal.SIGHUP)

        def is_settled(thread: int = thread, before: int = before) -> bool:
            has_ended = thread not in threads(process.pid)  # its pending signal has gone with it
            return has_ended or cluster.log("n1").count("keys_renewed") > before

        wait_until(is_settled, f"keys are read when thread {hits.index(thread)} is hit", SOON_S)

    lasting = [thread for thread in threads(process.pid) if thread in hits]
    assert len(lasting) >= 4  # main, shard, control, cold
    hit(process.pid, lasting[3], signal.SIGTERM)
    assert process.wait(SOON_S) == 0


@pytest.mark.slow
@pytest.mark.parametrize("shards", [0, 1])
def test_reloads_do_not_kill_a_node_that_is_starting(tmp_path: Path, shards: int) -> None:
    """The signals go to the whole group, from before the node's modules are imported."""
    machines = Machines(tmp_path, nodes=1, shards=shards)
    command = machines.command("n1")
    program = "from tiercluster.cli import main as m; load = m.load; "
    program += "m.load = lambda lazy: print('loading') or load(lazy); m.main()"
    out, log = tmp_path / "out", tmp_path / "log"
    with out.open("w") as stdout, log.open("w") as stderr:
        node = subprocess.Popen(
            [sys.executable, "-c", program, *command[command.index("start") :]],
            env=environment(NOTIFY_SOCKET=str(tmp_path / "systemd")),
            stdout=stdout,
            stderr=stderr,
            start_new_session=True,
        )
    try:
        wait_until(lambda: "loading" in out.read_text(), "the command is being imported")
        until = time.monotonic() + WAIT_TIMEOUT_S
        while "ready" not in out.read_text() and node.poll() is None and time.monotonic() < until:
            os.killpg(node.pid, signal.SIGHUP)
            time.sleep(0.01)
        assert "ready" in out.read_text(), log.read_text()
        assert "killed by signal" not in log.read_text()
    finally:
        node.terminate()
        node.wait(WAIT_TIMEOUT_S)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("shards", [0, 1])
def test_a_reload_does_not_kill_a_node_without_credentials(tmp_path: Path, shards: int) -> None:
    with Machines(tmp_path, nodes=1, shards=shards) as machines:
        process = machines.processes["n1"]
        process.send(signal.SIGHUP)
        process.send(signal.SIGTERM)
        assert process.wait(WAIT_TIMEOUT_S) == 0
