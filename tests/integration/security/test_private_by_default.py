"""A node or a gateway without options serves the user who started it, and no other."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.harness.cluster import wait_until
from tests.harness.process import NodeProcess, environment
from tests.harness.users import OTHER, OWNER, as_user
from tiercluster.common.ports import reserved_ports

pytestmark = pytest.mark.root

ROOT = 0
DIRECT, CLIENT, RAFT, HTTP, GATEWAY = OFFSETS = (0, 100, 200, 201, 202)
READ_AND_WRITE = """
import sys, time, tiercluster
began = time.monotonic()
try:
    with tiercluster.Client(sys.argv[1], timeout=60) as cache:
        assert cache.set("large", bytes(5_000_000)) and len(cache.get("large")) == 5_000_000
        print("served")
except tiercluster.errors.Unauthorized as error:
    assert time.monotonic() < began + 30
    print(error)
"""
ASK = """
import socket, sys
with socket.create_connection(("127.0.0.1", int(sys.argv[1])), 60) as connection:
    connection.sendall(sys.argv[2].encode())
    print(connection.recv(4096).decode())
"""
ASK_THE_DIRECT_PORT = """
import socket, sys
from tiercluster.cluster.protocol.codec import encode_request
from tiercluster.cluster.protocol.framing import joined
from tiercluster.cluster.protocol.messages import CLIENT_ID_BYTES, Hello, Kind, Request
hello = Request(Kind.HELLO, 1, 0, 0, bytes(CLIENT_ID_BYTES), False, Hello())
with socket.create_connection(("127.0.0.1", int(sys.argv[1])), 60) as connection:
    try:
        connection.sendall(joined(encode_request(hello)))
        print("served" if connection.recv(4096) else "closed")
    except ConnectionError:
        print("closed")
"""


def output(user: int, program: str, *arguments: object) -> str:
    command = [*as_user(user), sys.executable, "-c", program, *map(str, arguments)]
    env = environment(HOME="/nonexistent")
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@dataclass
class Machine:
    folder: Path
    first_port: int
    stack: ExitStack

    def port(self, offset: int) -> int:
        return self.first_port + offset

    def address(self, offset: int) -> str:
        return f"127.0.0.1:{self.port(offset)}"

    def run(self, user: int, name: str, *arguments: str) -> NodeProcess:
        home = self.folder / name
        home.mkdir()
        os.chown(home, user, user)
        command = [*as_user(user), sys.executable, "-m", "tiercluster", *arguments]
        env = environment(HOME=str(home), TIERCLUSTER_DATA=str(home / "data"))
        process = NodeProcess(command, self.folder / f"{name}-log", env)
        self.stack.callback(process.stop)
        return process


@contextmanager
def new_machine() -> Iterator[Machine]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        folder.chmod(0o755)
        yield Machine(folder, stack.enter_context(reserved_ports(OFFSETS)), stack)


@contextmanager
def node_and_gateway(*flags: str) -> Iterator[Machine]:
    with new_machine() as machine:
        client = machine.address(CLIENT)
        ports = "--listen", client, "--http", machine.address(HTTP)
        machine.run(OWNER, "node", "start", *ports, "--cold=256MiB", *flags).wait_ready()
        ports = "--listen", machine.address(GATEWAY), "--cluster", client
        machine.run(OWNER, "gateway", "gateway", *ports, *flags).wait_ready()
        yield machine


@pytest.fixture(scope="module")
def private() -> Iterator[Machine]:
    with node_and_gateway() as machine:
        yield machine


def assert_served(machine: Machine, user: int) -> None:
    assert output(user, READ_AND_WRITE, machine.address(CLIENT)) == "served"
    assert output(user, ASK_THE_DIRECT_PORT, machine.port(DIRECT)) == "served"
    assert " 200 " in output(user, ASK, machine.port(HTTP), "GET /cluster.json HTTP/1.0\r\n\r\n")
    assert output(user, ASK, machine.port(GATEWAY), "PING\r\n") == "+PONG"


@pytest.mark.parametrize("user", [OWNER, ROOT])
def test_its_user_is_served_without_a_home_and_so_is_root(private: Machine, user: int) -> None:
    assert_served(private, user)


def test_another_user_is_refused_on_every_port_and_is_told_why(private: Machine) -> None:
    why = "serves only the user who started it"
    assert why in output(OTHER, READ_AND_WRITE, private.address(CLIENT))
    assert output(OTHER, ASK_THE_DIRECT_PORT, private.port(DIRECT)) == "closed"
    assert " 403 " in output(OTHER, ASK, private.port(HTTP), "GET /cluster.json HTTP/1.0\r\n\r\n")
    assert re.match(f"-DENIED .*{why}", output(OTHER, ASK, private.port(GATEWAY), "PING\r\n"))
    assert_served(private, OWNER)


def test_with_insecure_every_user_is_served() -> None:
    with node_and_gateway("--insecure") as machine:
        assert_served(machine, OTHER)


@pytest.mark.parametrize(("user", "may_vote"), [(OWNER, True), (OTHER, False)])
def test_only_the_same_users_nodes_can_form_a_cluster(user: int, may_vote: bool) -> None:
    with new_machine() as machine:
        peers = f"--peer=n1={machine.address(RAFT)}", f"--peer=n2={machine.address(HTTP)}"
        common = "start", *peers, "--cold=256MiB"
        first = machine.run(OWNER, "n1", *common, "--listen", machine.address(CLIENT))
        ports = "--listen", machine.address(GATEWAY), "--raft", machine.address(HTTP)
        machine.run(user, "n2", *common, "--id=n2", *ports)

        if may_vote:
            first.wait_ready()
        else:
            wait_until(lambda: "from another user" in first.tail(100), "the refusal in the log")
            assert "ready" not in first.said()
