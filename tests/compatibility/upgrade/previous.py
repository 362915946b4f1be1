"""Runs the previous release beside this one, from the repository's history."""

from __future__ import annotations

import subprocess
import sys
import tarfile
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import Any

import tiercluster
from tests import ROOT
from tests.harness.cluster import ClusterUnderTest
from tests.harness.process import environment

PREVIOUS_VERSION = "0.3.0"
PREVIOUS_COMMIT = "f301a85b1"
PYTHON = (sys.executable, "-P")  # which does not import from the working directory


@dataclass(frozen=True, slots=True)
class Installation:
    """A release of tiercluster, whose package is in ``folder``. All share our other libraries."""

    version: str
    folder: Path

    def environment(self, **extra: str) -> dict[str, str]:
        """Return an environment in which `PYTHON` imports this release, and our tests."""
        return environment(PYTHONPATH=f"{self.folder}:{ROOT}", **extra)


CURRENT = Installation(tiercluster.__version__, ROOT)


def install_previous(folder: Path) -> Installation:
    """Unpack the previous release's package into a folder."""
    command = ["git", "-c", "safe.directory=*", "archive", PREVIOUS_COMMIT, "tiercluster"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    assert done.returncode == 0, f"this needs a clone with its history: {done.stderr!r}"

    with tarfile.open(fileobj=BytesIO(done.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return Installation(PREVIOUS_VERSION, folder)


class MixedCluster(ClusterUnderTest):
    """A cluster whose nodes each start with the release that ``installed`` has for them."""

    def __init__(self, directory: Path, first: Installation, **options: Any) -> None:
        super().__init__(directory, program=(*PYTHON, "-m", "tiercluster"), **options)
        self.installed = dict.fromkeys(self.ids, first)

    def environment(self, node: str) -> dict[str, str]:
        return self._env | self.installed[node].environment()

    def releases(self) -> list[str]:
        """Return the release of each node, according to `status`."""
        return [node["release"] for node in self.order("status", "--json").json["nodes"]]

    def wait_until_safe(self) -> None:
        """Wait as an operator does before stopping a node."""
        done = self.order("status", "--wait", "--timeout=120")
        assert done.code == 0, done.err
