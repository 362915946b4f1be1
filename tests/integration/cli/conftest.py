"""Runs a command as a shell would, over the cluster in memory."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from click.testing import CliRunner

from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client
from tiercluster.cli.main import cli

from .staged import StagedCluster, session


@dataclass(frozen=True)
class Ran:
    code: int
    out: str
    err: str
    raw: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.out)

    @property
    def lines(self) -> list[Any]:
        return [json.loads(line) for line in self.out.splitlines()]


Run = Callable[..., Ran]


@pytest.fixture(autouse=True)
def _no_settings_of_ours(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith("TIERCLUSTER_") and name != "TIERCLUSTER_CACHED":
            monkeypatch.delenv(name)


@pytest.fixture
def cluster() -> StagedCluster:
    return StagedCluster()


@pytest.fixture(scope="module")
def served() -> Iterator[ServedCluster]:
    """The node that the data commands reach."""
    with ServedCluster(1) as cluster:
        yield cluster


@pytest.fixture
def client(served: ServedCluster, namespace: str) -> Iterator[Client]:
    with Client(served.address, namespace=namespace, timeout=WAIT_TIMEOUT_S) as client:
        yield client


@pytest.fixture
def run(cluster: StagedCluster, client: Client) -> Run:
    def run_command(*args: str, stdin: bytes | None = None) -> Ran:
        result = CliRunner().invoke(
            cli, list(args), input=stdin, obj=session(cluster, client), prog_name="tiercluster"
        )
        # The guard lets nothing through but an exit.
        assert result.exception is None or isinstance(result.exception, SystemExit)
        return Ran(result.exit_code, result.stdout, result.stderr, result.stdout_bytes)

    return run_command
