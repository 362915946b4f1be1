"""A cluster of real processes that holds gigabytes, so that each step may take minutes."""

from __future__ import annotations

import shutil

from .cluster import ClusterUnderTest
from .lab.preload import SickDisk

STEP_S = 600.0


class HeavyCluster(ClusterUnderTest):
    """A cluster under test with long timeouts, and disks that can be slowed down."""

    def new_disk(self, node: str, bytes_per_s: int = 0) -> SickDisk:
        """Create a disk shim, whose variables belong in the node's `environment`."""
        (cold := self.data(node) / "cold").mkdir(exist_ok=True)
        return SickDisk(self.directory / f"disk-{node}", cold, bytes_per_s=bytes_per_s)

    def wait_ready(self, *nodes: str) -> None:
        for node in nodes:
            self.processes[node].wait_ready(STEP_S)

    def close(self) -> None:
        super().close()
        shutil.rmtree(self.directory / "data", ignore_errors=True)  # gigabytes; the logs stay

    def run(self, *arguments: str) -> None:
        done = self.order(*arguments)
        assert done.code == 0, (arguments, done.err)

    def wait(self, *arguments: str) -> None:
        self.run(*arguments, "--wait", f"--timeout={STEP_S}")
