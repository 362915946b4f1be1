"""A real Kubernetes of one node, with Docker and a registry, inside a sandbox.

    with Kubernetes(tmp_path) as machine:
        machine.sh("kubectl get pods")

Commands run in a private copy of the checkout. Debian has the other programs that it needs, and
conda-forge has `kubernetes`, `coredns` and `cni-plugins`. A killed test run leaves empty cgroups.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests import ROOT
from tests.harness.cluster import wait_until
from tests.harness.process import NodeProcess, output_of

from . import sandbox
from .clients import Clients, Load

BOOT = Path(__file__).with_suffix(".sh")
COMMAND_S = 600.0
TOOLS = (
    *("kubectl", "kubelet", "kube-apiserver", "kube-controller-manager", "kube-scheduler"),
    *("coredns", "etcd", "containerd", "dockerd", "docker-registry", "openssl"),
)


def missing() -> str | None:
    """Return why no Kubernetes can run here; None if one can."""
    if absent := [tool for tool in TOOLS if shutil.which(tool) is None]:
        return f"not installed: {', '.join(absent)}"
    return sandbox.missing() if _network_plugins() else "not installed: the CNI plugins"


def _network_plugins() -> Path | None:
    beside = Path(shutil.which("kubelet") or "").parent.parent / "lib/cni"
    places = (beside, Path("/usr/lib/cni"), Path("/opt/cni/bin"))
    return next((place for place in places if (place / "bridge").exists()), None)


def _cgroups() -> set[Path]:
    """Return the cgroups that containerd has made for Kubernetes.

    They belong to the real machine, and outlive a killed sandbox.
    """
    mounts = Path("/sys/fs/cgroup")
    tops = [*mounts.glob("k8s.io"), *mounts.glob("*/k8s.io")]
    return {Path(group).resolve() for top in tops for group, _, _ in os.walk(top)}


def _removes_cgroups(others: set[Path]) -> bool:
    """Remove all cgroups except ``others``. Return False if one still has processes."""
    try:
        for group in sorted(_cgroups() - others, reverse=True):  # children first
            group.rmdir()
    except OSError:
        return False
    return True


class Kubernetes(ExitStack):
    """The logs of its programs are in ``directory``/logs."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self._env = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(directory),
            "KUBECONFIG": str(directory / "kubeconfig"),
        }

    def __enter__(self) -> Kubernetes:
        wheels = ["wheel", "-qqw", str(self._directory / "wheels"), str(ROOT), "hatchling"]
        subprocess.run([sys.executable, "-m", "pip", *wheels], check=True)
        places = (self._directory, ROOT, _network_plugins(), sys.base_prefix)
        boot = [*sandbox.UNSHARE, "bash", str(BOOT), *map(str, places)]
        is_clean = partial(_removes_cgroups, _cgroups())
        power = NodeProcess(boot, self._directory / "boot", self._env)
        with ExitStack() as stack:
            stack.callback(wait_until, is_clean, "all containers have ended")
            stack.callback(power.kill)
            power.wait_ready(COMMAND_S)
            first = Path(f"/proc/{power.pid}/task/{power.pid}/children").read_text().split()[0]
            self._enter = ["nsenter", f"--target={first}", "--net", "--mount"]
            self.push(stack.pop_all())
        return self

    def sh(self, commands: str) -> str:
        """Run commands and return their output. AssertionError with that output if one fails."""
        script = f"cd {self._directory}/checkout\n{commands}"
        shell = [*self._enter, "--pid", "bash", "-eo", "pipefail", "-c", script]
        return output_of(shell, self._env, COMMAND_S)

    def clients(self, *names: str, load: Load, nodes: str, credentials: str) -> Clients:
        """Start clients that resolve names like a pod. ``credentials`` is within the checkout."""
        program = [*self._enter, f"--wd={ROOT}", sys.executable]
        return Clients(
            names,
            load,
            seed=1,
            nodes=nodes,
            keys=self._directory / "checkout" / credentials,
            directory=self._directory,
            program=lambda _: program,
        )
