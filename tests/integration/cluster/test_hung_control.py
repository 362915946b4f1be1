"""A node whose control thread hangs leaves its keys to the others."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tiercluster.common.interpreter import python_command

# The control thread hangs while a file named after its node exists.
PROGRAM = """
import os, sys, time
from tiercluster.cli.main import main
from tiercluster.node.control import hang_watch, loop

def turn(*arguments, original=loop.ControlLoop.turn):
    while os.path.exists(os.path.join({directory!r}, "hang-" + node)):
        time.sleep(0.05)
    original(*arguments)

node = sys.argv[sys.argv.index("--id") + 1]
loop.ControlLoop.turn = turn
hang_watch.HUNG_S = 2.0
main()
"""


@pytest.mark.slow
def test_the_others_take_over_until_the_thread_runs_again(tmp_path: Path) -> None:
    program = python_command("-c", PROGRAM.format(directory=str(tmp_path)))
    values = {f"key{number}": number for number in range(30)}
    with ClusterUnderTest(tmp_path, program=program) as cluster, cluster.client() as cache:
        cluster.wait_until_stable()
        cache.set_many(dict.fromkeys(values, "old"))

        (tmp_path / "hang-n2").touch()
        cluster.wait_state("n2", "DOWN", at="n1")
        wait_until(lambda: "control_thread_hangs" in cluster.processes["n2"].tail(), "it is logged")
        assert not cache.set_many(values)

        (tmp_path / "hang-n2").unlink()
        cluster.wait_state("n2", "UP", at="n1")
        cluster.wait_until_stable()
        assert cache.get_many(values) == values
