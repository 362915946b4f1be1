"""Starts tiercluster, Redis and Kvrocks, all with TLS, and reads what they use."""

from __future__ import annotations

import random
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import redis

from tiercluster import Client

from .links import SERVER_HOST, Link
from .rounds import Run

REDIS = "Redis"
KVROCKS = "Kvrocks"
PROGRAMS = {REDIS: "redis-server", KVROCKS: "kvrocks"}
COMMAND = (sys.executable, "-m", "tiercluster")
HOST = "127.0.0.1"
PORTS = range(15_000, 32_000)  # below the ephemeral range
TIMEOUT_S = 60.0
MB = 10**6
MIB = 2**20
# The numbers of our nodes, and of the copies of a value. A peer runs one server for each copy.
LAYOUTS = {"One node": (1, 1), "Three nodes": (3, 2)}


@dataclass(frozen=True)
class Servers:
    """The running servers of one side. ``credentials`` is what a client needs for TLS."""

    pids: Sequence[int]
    ports: Sequence[int]
    credentials: Path
    host: str = HOST

    def cpu_s(self) -> float:
        times = [process.cpu_times() for pid in self.pids for process in _family(pid)]
        return sum(used.user + used.system for used in times)

    def peaks_mb(self) -> list[float]:
        """Return each server's highest resident memory, with that of its child processes."""
        return [sum(map(_peak_bytes, _family(pid))) / MB for pid in self.pids]

    def reset_peaks(self) -> None:
        for pid in self.pids:
            for process in _family(pid):
                Path(f"/proc/{process.pid}/clear_refs").write_text("5")


class Cluster(Servers):
    """Nodes of tiercluster, named n1, n2 and so on."""

    @property
    def addresses(self) -> list[str]:
        return [f"{self.host}:{port}" for port in self.ports]

    def connect(self, **options: Any) -> Client:
        return Client(self.addresses, credentials=self.credentials, timeout=TIMEOUT_S, **options)


class Peer(Servers):
    """A server that speaks the protocol of Redis, followed by its replicas."""

    def connect(self) -> redis.Redis:
        tls = {"ssl": True, "ssl_ca_certs": str(self.credentials)}
        return redis.Redis(self.host, self.ports[0], protocol=2, socket_timeout=TIMEOUT_S, **tls)

    def write(self, client: redis.Redis, *command: str | bytes) -> None:
        """Send a command, and wait for the replicas within the same round trip."""
        if replicas := len(self.ports) - 1:
            client.pipeline(transaction=False).execute_command(*command).wait(replicas, 0).execute()
        else:
            client.execute_command(*command)


class Site(ExitStack):
    """Starts servers on loopback, or across a link. Leaving the block kills and removes them."""

    def __init__(self, run: Run, link: Link | None = None) -> None:
        super().__init__()
        self._host = HOST if link is None else SERVER_HOST
        self._launcher = () if link is None else link.launcher
        self._run = run
        self._ports = filter(_is_free, random.sample(PORTS, len(PORTS)))

    def new_directory(self) -> Path:
        return Path(self.enter_context(tempfile.TemporaryDirectory(dir=self._run.directory)))

    def free_port(self) -> int:
        return next(self._ports)

    def start_cluster(self, nodes: int, *flags: str, launcher: Sequence[str] = ()) -> Cluster:
        keys = self.new_directory() / "keys"
        _output_of(*COMMAND, "keygen", f"--out={keys}")
        ports = {f"n{number + 1}": next(self._ports) for number in range(nodes)}
        rafts = {node: f"{HOST}:{next(self._ports)}" for node in ports}
        pids = []
        for node, port in ports.items():
            command = [*COMMAND, "start", f"--id={node}", f"--host={node}", f"--credentials={keys}"]
            command += [f"--listen={self._host}:{port}", f"--raft={rafts[node]}"]
            command += [f"--peer={other}={at}" for other, at in rafts.items() if other != node]
            command += [f"--data={self.new_directory()}", *flags]
            pids.append(self._start([*launcher, *command], port))
        cluster = Cluster(pids, list(ports.values()), keys, self._host)
        wait = ["--wait", "--redundant"] if nodes > 1 else ["--wait"]
        where = [f"--cluster={cluster.addresses[0]}", f"--credentials={keys}"]
        _output_of(*COMMAND, "status", *wait, *where)
        return cluster

    def start_redis(self, copies: int, memory_mib: int = 0) -> Peer:
        """Start Redis without persistence. By default, it has no memory limit."""
        settings = {
            "save": "",
            "protected-mode": "no",  # or it refuses the client across a link
            "maxmemory": memory_mib * MIB,
            "maxmemory-policy": "allkeys-lru",
            "repl-diskless-sync-delay": 0,
            "client-output-buffer-limit": "replica 0 0 0",  # or large values disconnect it
        }
        return self._start_peer(REDIS, copies, settings)

    def start_kvrocks(self, copies: int, memory_mib: int) -> Peer:
        """Start Kvrocks with half of the memory for its cache, and half for write buffers."""
        settings = {
            "rocksdb.block_cache_size": memory_mib // 2,
            "rocksdb.write_buffer_size": memory_mib // 4,
            "rocksdb.max_write_buffer_number": 2,
            "rocksdb.enable_blob_files": "yes",  # so that compaction does not rewrite large values
            "rocksdb.compression": "no",
        }
        return self._start_peer(KVROCKS, copies, settings)

    def _start_peer(self, name: str, copies: int, settings: Mapping[str, object]) -> Peer:
        self._run.peers[name] = version_of(name)
        tls = _tls_settings(self.new_directory(), self._host)
        ports = [next(self._ports) for _ in range(copies)]
        pids = []
        for port in ports:
            own = {"bind": self._host, "port": next(self._ports), "tls-port": port}
            own["dir"] = self.new_directory()
            if pids:
                own["slaveof"] = f"{self._host} {ports[0]}"
            command = [PROGRAMS[name]]
            for setting, value in {**settings, **tls, **own}.items():
                command += [f"--{setting}", str(value)]
            pids.append(self._start(command, port))
        peer = Peer(pids, ports, tls["tls-cert-file"], self._host)
        with peer.connect() as client:
            wait_until(lambda: client.info()["connected_slaves"] == copies - 1, "replicas connect")
            peer.write(client, "SET", "ready", "yes")
        return peer

    def _start(self, command: Sequence[str], port: int) -> int:
        """Start a server, and return its pid once it listens on the port."""
        name = command[0]
        command = [*self._launcher, *command]
        path = self.new_directory() / "log"
        with path.open("w") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.callback(_kill, process)
        wait_until(
            lambda: _accepts(self._host, port) or process.poll() is not None, f"{name} listens"
        )
        if process.returncode is not None:
            sys.exit(f"a server did not start:\n{path.read_text()}")
        return process.pid


def version_of(peer: str) -> str:
    """Return the version of a peer's program, or exit if it is not installed."""
    program = PROGRAMS[peer]
    said = _output_of(program, "--version") if shutil.which(program) else ""
    # The name must match, because Valkey also installs a redis-server.
    if found := re.match(rf"{peer}\D*([\d.]+)", said, re.IGNORECASE):
        return found[1]
    sys.exit(f"{peer} is not on the PATH: docs/concepts/benchmarks.md says how to install it")


def wait_until(is_done: Callable[[], bool], what: str, timeout_s: float = TIMEOUT_S) -> None:
    deadline = time.monotonic() + timeout_s
    while not is_done():
        if time.monotonic() > deadline:
            sys.exit(f"gave up waiting until {what}")
        time.sleep(0.2)


def _tls_settings(directory: Path, host: str) -> dict[str, Any]:
    """Make a certificate, and return the settings with which a peer uses it."""
    certificate = directory / "tls.crt"
    key = directory / "tls.key"
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    command += ["-nodes", "-subj", "/CN=peer", "-addext", f"subjectAltName=IP:{host}"]
    _output_of(*command, "-keyout", str(key), "-out", str(certificate))
    files = {"tls-cert-file": certificate, "tls-key-file": key, "tls-ca-cert-file": certificate}
    return files | {"tls-auth-clients": "no", "tls-replication": "yes"}


def _output_of(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{' '.join(command)} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def _is_free(port: int) -> bool:
    with suppress(OSError), socket.create_server((HOST, port)):
        return True
    return False


def _accepts(host: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


def _family(pid: int) -> list[psutil.Process]:
    parent = psutil.Process(pid)
    return [parent, *parent.children(recursive=True)]


def _peak_bytes(process: psutil.Process) -> int:
    status = Path(f"/proc/{process.pid}/status").read_text()
    return 1024 * int(status.partition("VmHWM:")[2].split()[0])


def _kill(server: subprocess.Popen[bytes]) -> None:
    if server.poll() is None:
        for process in _family(server.pid):
            with suppress(psutil.NoSuchProcess):
                process.kill()
    server.wait()
