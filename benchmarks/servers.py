"""The servers that the benchmarks start: each a process of its own, ended by its pid."""

from __future__ import annotations

import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

READY_S = 30.0
STOP_S = 5.0
LOWEST_PORT = 15_000
HIGHEST_PORT = 32_000  # below the ephemeral range
PROGRAM = (sys.executable, "-m", "tiercluster")


def free_port() -> int:
    for port in random.sample(range(LOWEST_PORT, HIGHEST_PORT), 1000):
        with socket.socket() as s:
            try:
                s.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port
    raise RuntimeError("no free port")


def start_command(directory: Path, port: int, *flags: str) -> list[str]:
    """The command line of a single node."""
    return [*PROGRAM, *_start(directory, port, free_port()), *flags]


class Node(NamedTuple):
    id: str
    port: int
    command: list[str]

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"


def cluster_of(
    count: int, directory: Path, *flags: str, program: Sequence[str] = PROGRAM
) -> list[Node]:
    """The voters n1, n2, ... of one cluster. None is started yet."""
    rafts = {f"n{number + 1}": free_port() for number in range(count)}

    def node(name: str, port: int) -> Node:
        peers = [f"--peer={other}=127.0.0.1:{at}" for other, at in rafts.items() if other != name]
        start = _start(directory / name, port, rafts[name])
        return Node(name, port, [*program, *start, "--id", name, *peers, *flags])

    return [node(name, free_port()) for name in rafts]


def _start(directory: Path, port: int, raft_port: int) -> list[str]:
    ports = ["--listen", f"127.0.0.1:{port}", "--raft", f"127.0.0.1:{raft_port}"]
    return ["start", "--data", str(directory), *ports]


def make_keys(directory: Path) -> Path:
    """Keys for the nodes n1 to n3 and their clients."""
    command = [sys.executable, "-m", "tiercluster", "keygen", "--out", str(directory)]
    subprocess.run(command, check=True, capture_output=True)
    return directory


def make_certificate(directory: Path) -> tuple[str, str]:
    """The files of a certificate for 127.0.0.1 and of its key, for a peer with TLS."""
    certificate = str(directory / "tls.crt")
    key = str(directory / "tls.key")
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    command += ["-nodes", "-subj", "/CN=peer", "-addext", "subjectAltName=IP:127.0.0.1"]
    subprocess.run([*command, "-keyout", key, "-out", certificate], check=True, capture_output=True)
    return certificate, key


def resident(pid: int) -> int:
    """The resident memory of a process, in bytes."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


@contextmanager
def server(command: list[str], port: int, cpu: int | None = None) -> Iterator[int]:
    """The pid, once it accepts on the port."""
    pinned = ["taskset", "-c", str(cpu), *command] if cpu is not None else command
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen(pinned, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            if not comes_up(process, port):
                log.seek(0)
                raise SystemExit(f"a server did not start:\n{log.read().decode(errors='replace')}")
            yield process.pid
        finally:
            stop(process)


def stop(process: subprocess.Popen[bytes]) -> None:
    """Terminated, or killed if it takes too long."""
    process.terminate()
    try:
        process.wait(STOP_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def comes_up(process: subprocess.Popen[bytes], port: int) -> bool:
    """Wait until the port accepts connections; False if the process ends or takes too long."""
    until = time.monotonic() + READY_S
    while time.monotonic() < until and process.poll() is None:
        with socket.socket() as s:
            if s.connect_ex(("127.0.0.1", port)) == 0:
                return True
        time.sleep(0.05)
    return False
