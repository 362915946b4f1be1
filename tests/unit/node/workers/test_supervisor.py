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
from tiercluster.node.monitoring.page.life import Life
from tiercluster.node.workers.supervisor import Supervisor

NOW = 1000.0


@pytest.fixture
def systemd(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind(str(tmp_path / "notify"))
        receiver.settimeout(60)
        yield receiver


@pytest.mark.parametrize(
    ("watched", "silent_s", "is_alive"),
    [
        ({"WATCHDOG_USEC": "30000000"}, 1.0, True),
        ({"WATCHDOG_USEC": "30000000"}, 16.0, False),
        ({"WATCHDOG_USEC": "30000000", "WATCHDOG_PID": "1"}, 16.0, True),
        ({}, 16.0, True),
    ],
)
def test_the_watchdog_is_fed_only_while_every_worker_runs(
    watched: dict[str, str], silent_s: float, is_alive: bool
) -> None:
    supervisor = Supervisor(watched, lambda: Life(NOW - silent_s, "serving"))
    assert ("WATCHDOG=1" in supervisor.due_lines(NOW)) is is_alive
    assert "STATUS=serving" not in supervisor.due_lines(NOW), "it was sent before"


def test_a_node_says_when_it_is_ready_alive_and_stopping(
    systemd: socket.socket, tmp_path: Path
) -> None:
    client, raft = free_ports(2)
    env = os.environ | {"NOTIFY_SOCKET": systemd.getsockname(), "WATCHDOG_USEC": "400000"}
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
        received = ""
        while "READY=1" not in received:
            received += systemd.recv(4096).decode() + "\n"
        node.send_signal(signal.SIGHUP)  # ExecReload, also without keys
        while "STATUS=serving" not in received:
            received += systemd.recv(4096).decode() + "\n"
        assert "WATCHDOG=1" in received
        node.terminate()
        while "STOPPING=1" not in received:
            received += systemd.recv(4096).decode() + "\n"
        assert node.wait(60) == 0
