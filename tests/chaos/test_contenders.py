"""Cached functions and invalidations, from processes, threads and tasks, under faults.

Run it with ``./dev pytest -m slow -s tests/chaos/test_contenders.py``.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.harness import contenders
from tests.harness.cluster import ClusterUnderTest
from tests.harness.contenders import CHECKERS, FLAWS, ITEMS, History, Reading
from tests.harness.figures import report
from tests.harness.process import WAIT_TIMEOUT_S

PROCESSES = 3
ROOT = Path(__file__).parents[2]


@contextmanager
def contending(cluster: ClusterUnderTest, flaw: str = "") -> Iterator[History]:
    """The history is filled on exit, and ends with what another client reads of the sessions."""
    history, pipe = History(), subprocess.PIPE
    for number in range(ITEMS):
        (cluster.directory / f"source{number}").touch()
    command = [sys.executable, "-m", contenders.__name__, cluster.addresses, str(cluster.directory)]
    with ExitStack() as stack:
        processes = []
        for number in range(PROCESSES):
            arguments = [*command, str(number), flaw]
            process = subprocess.Popen(arguments, stdin=pipe, stdout=pipe, text=True, cwd=ROOT)
            stack.enter_context(process)
            stack.callback(process.kill)
            processes.append(process)
        yield history
        for process in processes:
            printed, _ = process.communicate(timeout=WAIT_TIMEOUT_S)
            assert process.returncode == 0
            for line in printed.splitlines():
                history.add(line)
    with cluster.client() as client:
        found = client.get_many(history.least)
    history.readings += [
        Reading(str(k), value, history.least[str(k)]) for k, value in found.items()
    ]


def faults(cluster: ClusterUnderTest, node: str) -> None:
    def well() -> None:
        assert cluster.order("status", "--wait").code == 0
        time.sleep(1.0)

    for frozen_s in (0.8, 3.0):  # the cluster waits for the node, and goes on without it
        cluster.freeze(node)
        time.sleep(frozen_s)
        cluster.thaw(node)
        well()
    for verb in ("drain", "restore"):
        assert cluster.order("node", verb, node, "--wait").code == 0
        time.sleep(1.0)
    well()
    for end in (cluster.stop, cluster.kill):
        end(node)
        time.sleep(1.0)
        cluster.restart(node)
        well()


@pytest.mark.slow
def test_cached_results_and_deletes_stay_correct_through_faults(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path) as cluster:
        cluster.wait_until_stable()
        with contending(cluster) as history:
            for node in cluster.ids:
                faults(cluster, node)
    seen = {name: len(getattr(history, name)) for name in ("results", "readings")}
    found = {checker.__name__: checker(history) for checker in CHECKERS}
    report("contenders", **seen, **{name: len(some) for name, some in found.items()})
    assert {name: some[:3] for name, some in found.items() if some} == {}
    assert min(seen.values()) > 100


@pytest.mark.slow
@pytest.mark.parametrize("flaw", FLAWS)
def test_each_checker_finds_its_flaw(tmp_path: Path, flaw: str) -> None:
    with ClusterUnderTest(tmp_path, nodes=1) as cluster, contending(cluster, flaw) as history:
        time.sleep(8.0)
    assert CHECKERS[FLAWS.index(flaw)](history)
