"""The notifications that systemd receives."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.cluster import PROGRAM
from tests.harness.ports import free_ports
from tiercluster.node.workers.supervisor import Life, Supervisor

NOW = 1000.0


@pytest.fixture
def heard(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ear:
        ear.bind(str(tmp_path / "notify"))
        ear.settimeout(60)
        yield ear


@pytest.mark.parametrize(
    ("watched", "silent_s", "is_alive"),
    [
        ({"WATCHDOG_USEC": "30000000"}, 1.0, True),
        ({"WATCHDOG_USEC": "30000000"}, 16.0, False),
        ({"WATCHDOG_USEC": "30000000", "WATCHDOG_PID": "1"}, 16.0, True),
        ({}, 16.0, True),
    ],
)
def test_the_watchdog_is_told_only_while_every_worker_turns(
    watched: dict[str, str], silent_s: float, is_alive: bool
) -> None:
    supervisor = Supervisor(watched, lambda: Life(NOW - silent_s, "serving"))
    assert ("WATCHDOG=1" in supervisor.news(NOW)) is is_alive
    assert "STATUS=serving" not in supervisor.news(NOW), "said before"


def test_a_node_says_when_it_is_ready_alive_and_stopping(
    heard: socket.socket, tmp_path: Path
) -> None:
    client, raft = free_ports(2)
    env = os.environ | {"NOTIFY_SOCKET": heard.getsockname(), "WATCHDOG_USEC": "400000"}
    command = [
        *PROGRAM,
        "start",
        "--listen",
        f"127.0.0.1:{client}",
        "--raft",
        f"127.0.0.1:{raft}",
        "--data",
        str(tmp_path / "data"),
    ]
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as node:
        said = ""
        while "READY=1" not in said:
            said += heard.recv(4096).decode() + "\n"
        node.send_signal(signal.SIGHUP)  # ExecReload, also without keys
        while "STATUS=serving" not in said:
            said += heard.recv(4096).decode() + "\n"
        assert "WATCHDOG=1" in said
        node.terminate()
        while "STOPPING=1" not in said:
            said += heard.recv(4096).decode() + "\n"
        assert node.wait(60) == 0
