"""A real etcd (Debian's package etcd-server), and a cluster that keeps its map there."""

from __future__ import annotations

import json
import shutil
import urllib.request
from pathlib import Path

import pytest

from .cluster import ClusterUnderTest, wait_until
from .ports import free_ports
from .process import NodeProcess, environment

needs_etcd = pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd is not installed")


class EtcdServer:
    """One member, started at once; it keeps its data over a kill."""

    def __init__(self, directory: Path, *flags: str, scheme: str = "http") -> None:
        client, peer = free_ports(2)
        self.address = f"127.0.0.1:{client}"
        mine = f"{scheme}://{self.address}"
        peers = f"http://127.0.0.1:{peer}"
        self._log = directory / "etcd"
        self._command = [
            "etcd",
            "--name",
            "e1",
            "--data-dir",
            str(directory / "etcd-data"),
            "--listen-client-urls",
            mine,
            "--advertise-client-urls",
            mine,
            "--listen-peer-urls",
            peers,
            "--initial-advertise-peer-urls",
            peers,
            "--initial-cluster",
            f"e1={peers}",
            *flags,
        ]
        self.start()

    def start(self) -> None:
        self._process = NodeProcess(self._command, self._log, environment())

    def kill(self) -> None:
        self._process.kill()

    def wait_ready(self) -> None:
        wait_until(self._is_healthy, "etcd is healthy")

    def _is_healthy(self) -> bool:
        try:
            with urllib.request.urlopen(f"http://{self.address}/health", timeout=2) as answer:
                return bool(json.load(answer)["health"] == "true")
        except OSError:
            return False


class ClusterOnEtcd(ClusterUnderTest):
    """Like `ClusterUnderTest`, with its own etcd instead of Raft."""

    def start_all(self) -> None:
        self.etcd = EtcdServer(self.directory)
        self.etcd.wait_ready()
        super().start_all()

    def close(self) -> None:
        super().close()
        self.etcd.kill()

    def command(self, node: str) -> list[str]:
        of_raft = ("--raft", "--peer")
        command = super().command(node)
        at = command.index("--raft")
        kept = [flag for flag in command[:at] + command[at + 2 :] if not flag.startswith(of_raft)]
        return [*kept, "--map", f"etcd://{self.etcd.address}/tiercluster/test"]
