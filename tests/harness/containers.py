"""The cluster of `compose/compose.yaml`, on the container engine that `docker` finds here.

with ComposeProject(tmp_path) as project:
    project.sh("docker compose up -d --wait")
    assert project.cli("status", "--json")
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from functools import cache
from pathlib import Path
from types import TracebackType
from typing import Self

from tests import ROOT
from tests.harness.lab.clients import Clients, Load
from tests.harness.process import output_of

BLOCK = re.compile(r"^```sh\n(.*?)^```", re.DOTALL | re.MULTILINE)
COMMAND_S = 600.0  # an image may be built


@cache
def missing() -> str | None:
    """Return why no containers can run here; None if they can."""
    if shutil.which("docker") is None:
        return "needs docker"
    for command in (["docker", "compose", "version"], ["docker", "info"]):
        tried = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
        if tried.returncode != 0:
            return f"{' '.join(command)}: {tried.stderr.strip()}"
    return None


def told_by(page: str) -> list[str]:
    """Return the shell commands of a docs page, block by block."""
    return BLOCK.findall((ROOT / page).read_text())


class ComposeProject:
    """Has its own containers, volumes and network, and removes them on exit."""

    def __init__(self, directory: Path, **env: str) -> None:
        self._directory = directory
        self.name = f"tiercluster-test-{os.getpid()}"
        self._env = os.environ | {
            "COMPOSE_PROJECT_NAME": self.name,
            "COMPOSE_FILE": "compose/compose.yaml",
            "COMPOSE_PROGRESS": "quiet",
            **env,
        }

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, _: BaseException | None, trace: TracebackType | None
    ) -> None:
        logs = self.sh("docker compose --profile '*' logs")
        (self._directory / "containers.log").write_text(logs)
        # Clients outlive their `docker run` if that is killed, as it is when a test fails.
        self.sh(f"docker ps -q --filter network={self.name}_default | xargs -r docker kill")
        self.sh("docker compose --profile '*' down --volumes --remove-orphans --timeout 1")

    def sh(self, commands: str) -> str:
        """Run commands and return their output. AssertionError with that output if one fails."""
        return output_of(["bash", "-ec", commands], self._env, COMMAND_S, ROOT)

    def cli(self, *words: str) -> str:
        """Run `tiercluster` with these arguments, as an operator would."""
        return self.sh(f"docker compose run --rm shell {' '.join(words)}")

    def address(self, node: str) -> str:
        where = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        return self.sh(f"docker inspect -f '{where}' $(docker compose ps -q {node})").strip()

    def clients(self, *names: str, load: Load) -> Clients:
        """Start applications in containers of their own."""
        self._directory.chmod(0o777)  # they run as another user
        here = self._directory
        mounts = (f"{ROOT}:{ROOT}:ro", f"{here}:{here}", f"{self.name}_credentials:/credentials:ro")
        program = [  # not by `compose run`, which does not pass signals on
            "docker",
            "run",
            "--rm",
            "--no-healthcheck",
            f"--network={self.name}_default",
            f"--env=PYTHONPATH={ROOT}",
            *(f"--volume={mount}" for mount in mounts),
            "--entrypoint=python3",
            "tiercluster:dev",
        ]
        return Clients(
            names,
            load,
            seed=1,
            nodes="n1:7701,n2:7701,n3:7701",
            keys=Path("/credentials/clients/app"),
            directory=self._directory,
            program=lambda _: program,
        )
