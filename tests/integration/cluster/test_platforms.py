"""Real nodes and clients on the systems that users have, beside the one that runs the tests."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.like_macos import like_macos
from tests.harness.process import WAIT_TIMEOUT_S, environment, output_of

FIRST_EXAMPLE = """
import tiercluster

cache = tiercluster.local("cache")

@cache.cached
def report(year):
    print("computed")
    return f"an expensive report for {year}"

report(2026)
report(2026)
"""
FROZEN_DISK_PROCESS = """
import os, signal
from pathlib import Path
from tiercluster.node.common.cold_messages import ColdWrite
from tiercluster.node.workers.cold import ColdProcess

cold = ColdProcess(Path("cold"))
cold.launch()
os.kill(cold.pid, signal.SIGSTOP)
print(cold.tell(ColdWrite(1, ((1, bytes(2**24)),), 2**30)), cold.wants_write)
cold.close(0)
"""
FROZEN_NODE = """
from tests.harness.direct_node import KEYS, Node

node = Node({keys})  # it reads only while we wait for it
direct = node.ready()
message = [b"head", bytes(2**20)]
count = 0
while not direct.is_writing:
    assert direct.send(message)
    count += 1
print(node.answers(direct, count) == [message] * count)
"""


def run(script: str, folder: Path, env: dict[str, str], python: str = sys.executable) -> str:
    (folder / "job.py").write_text(script)
    return output_of([python, "job.py"], env, WAIT_TIMEOUT_S, folder)


def run_like_macos(script: str, folder: Path) -> str:
    return run(script, folder, like_macos(environment(PYTHONPATH=str(ROOT))))


@pytest.mark.slow
def test_a_result_is_cached_with_the_python_of_the_distribution(tmp_path: Path) -> None:
    """Only the same minor version can load our installed libraries."""
    python = shutil.which(f"python3.{sys.version_info.minor}", path=os.defpath) or sys.executable
    libraries = [path for path in sys.path if path.endswith("-packages")]
    env = environment(PYTHONPATH=os.pathsep.join([str(ROOT), *libraries]))
    assert run(FIRST_EXAMPLE, tmp_path, env, python) == "computed\n"


@pytest.mark.slow
def test_a_result_is_cached_on_macos(tmp_path: Path) -> None:
    assert run_like_macos(FIRST_EXAMPLE, tmp_path) == "computed\n"


@pytest.mark.slow
def test_a_node_on_macos_does_not_wait_until_its_disk_process_reads(tmp_path: Path) -> None:
    assert run_like_macos(FROZEN_DISK_PROCESS, tmp_path).splitlines()[0] == "True True"


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["None", "KEYS"], ids=["plain", "tls"])
def test_a_client_on_macos_does_not_wait_until_a_node_reads(tmp_path: Path, keys: str) -> None:
    assert run_like_macos(FROZEN_NODE.format(keys=keys), tmp_path) == "True\n"
