"""Runs a script in namespaces of its own: it has only a loopback network, and leaves no process."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from shutil import which

import pytest

from tests import ROOT
from tests.harness.cluster import ClusterUnderTest
from tests.harness.lab import sandbox
from tests.harness.process import environment, output_of

TIMEOUT_S = 1800
SETTINGS = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # makes it use 127.0.0.1, also on Linux
    "RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES": str(100 * 2**20),
    "RAY_TMPDIR": "/run",  # the paths of its sockets must be short
    "RAY_worker_niceness": "0",  # at the default of 15, the other tests starve its workers
    "SPARK_LOCAL_IP": "127.0.0.1",
    "SPARK_LOCAL_HOSTNAME": "localhost",
    "PYSPARK_PYTHON": sys.executable,
    "PYSPARK_SUBMIT_ARGS": "--master local[1] --conf spark.ui.enabled=false pyspark-shell",
    "STREAMLIT_BROWSER_GATHER_USAGE_STATS": "false",
}


def run_isolated(library: str, code: str, directory: Path, nodes: int = 0) -> None:
    """The script must exit with 0. ``TIERCLUSTER_CLUSTER`` leads it to a cluster of ``nodes``."""
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    if os.geteuid() != 0 or not (which("unshare") and which("ip")):
        pytest.skip("a network namespace needs root, unshare and ip")
    (directory / "script.py").write_text(code)
    homes = dict.fromkeys(("HOME", "XDG_CACHE_HOME", "SPARK_LOCAL_DIRS"), str(directory))
    env = environment(PYTHONPATH=str(ROOT), **homes, **SETTINGS)
    command = [*sandbox.UNSHARE, sys.executable, "-m", __name__, str(nodes)]
    print(output_of(command, env, TIMEOUT_S, directory))


def _main(nodes: int) -> int:
    sandbox.settle_in()
    with ExitStack() as stack:
        if nodes:
            cluster = stack.enter_context(ClusterUnderTest(Path.cwd(), nodes=nodes))
            os.environ["TIERCLUSTER_CLUSTER"] = cluster.addresses
        return subprocess.call([sys.executable, "script.py"])


if __name__ == "__main__":
    sys.exit(_main(int(sys.argv[1])))
