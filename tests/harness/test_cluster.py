"""The plumbing, with a stand-in for the node."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tiercluster.common.ports import is_free
from tiercluster.testing import ClusterError

from .cluster import ClusterUnderTest, wait_until
from .ports import free_ports
from .process import thread_states

FAKE = (sys.executable, str(Path(__file__).with_name("fake_start.py")))


def exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def test_every_process_is_gone_when_the_block_is_left(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, program=FAKE) as cluster:
        pids = [p.pid for p in cluster.processes.values()]
        assert all(map(exists, pids))
        cluster.freeze("n2")
    assert not any(map(exists, pids))


@pytest.mark.slow
@pytest.mark.linux
def test_no_thread_of_a_frozen_node_still_runs(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1) as cluster:
        for _ in range(50):
            cluster.freeze("n1")
            assert thread_states(cluster.processes["n1"].pid) == {"T"}
            cluster.thaw("n1")


KILLED = """
import os, sys
from pathlib import Path
from tests.harness.cluster import ClusterUnderTest

with ClusterUnderTest(Path(sys.argv[1]), nodes=1) as cluster:
    print(cluster.processes["n1"].pid, flush=True)
    os._exit(9)
"""


@pytest.mark.slow
@pytest.mark.linux
def test_a_node_does_not_outlive_tests_that_were_killed(tmp_path: Path) -> None:
    command = [sys.executable, "-c", KILLED, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 9, done.stderr
    wait_until(lambda: not exists(int(done.stdout)), "the node is gone")


@pytest.mark.slow
def test_a_killed_node_starts_again_with_the_same_flags(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, program=FAKE) as cluster:
        before = cluster.processes["n1"].said()
        cluster.kill("n1")
        assert not cluster.is_alive("n1")
        cluster.restart("n1")
        assert cluster.processes["n1"].said() == before
        assert "--peer=n2=" in before


def test_stopping_a_node_returns_its_exit_code(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1, program=FAKE) as cluster:
        assert cluster.stop("n1") == 0


def test_a_node_that_ends_early_is_reported_with_its_output(tmp_path: Path) -> None:
    broken = (sys.executable, "-c", "import sys; sys.exit('port taken')")
    with (
        pytest.raises(ClusterError, match="port taken"),
        ClusterUnderTest(tmp_path, program=broken),
    ):
        pass


def test_a_command_has_a_process_of_its_own_where_that_matters(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1, program=FAKE) as cluster:
        assert cluster.program("status").out == "ready status\n"


def test_ports_are_free_different_and_below_the_ephemeral_range() -> None:
    ports = free_ports(9)
    assert len(set(ports)) == 9
    assert all(is_free(p) and p < 32768 for p in ports)
