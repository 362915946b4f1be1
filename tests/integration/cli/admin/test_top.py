"""`top`: on a terminal, in a pipe, and as a stream of JSON."""

from __future__ import annotations

import os
import pty
import select
import signal
import subprocess
import sys

import pytest

from tests.harness.memory_cluster import failed
from tests.harness.process import WAIT_TIMEOUT_S, environment
from tests.harness.served_cluster import ServedCluster
from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import UNREACHABLE, StagedCluster, status_from
from tiercluster.cli.admin.top import lookups_per_s
from tiercluster.node.monitoring.health.view import View

RESTORED = b"\x1b[?1049l"  # leaves the alternate screen


@pytest.fixture
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiercluster.cli.admin.top.time.sleep", lambda _: None)


@pytest.mark.usefixtures("_no_waiting")
def test_top_shows_what_status_shows(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(failed("n2/cold"))
    ran = run("top", "--count", "2")
    assert ran.code == 0
    assert "leader n1" in ran.out
    assert "DOWN" in ran.out


@pytest.mark.usefixtures("_no_waiting")
def test_top_json_is_a_status_document_a_line(run: Run) -> None:
    lines = run("top", "--count", "3", "--json").lines
    assert len(lines) == 3
    assert set(lines[0]) == {"cluster", "version", "leader", "quorum", "repair", "nodes"}


def test_a_pipe_gets_each_refresh_and_no_table_of_a_cluster_that_is_gone(
    run: Run, cluster: StagedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    troubles = iter([UNREACHABLE, None])

    def sleep(seconds: float) -> None:
        cluster.trouble = next(troubles, None)

    monkeypatch.setattr("tiercluster.cli.admin.top.time.sleep", sleep)
    ran = run("top", "--count", "3")
    before, after = ran.out.split("no member is responding: ")
    assert (ran.code, before.count("n3/cold"), after.count("n3/cold")) == (0, 1, 1)
    assert " \n" not in ran.out


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_top_and_restores_the_terminal(
    served: ServedCluster, number: signal.Signals
) -> None:
    screen, terminal = pty.openpty()
    command = [sys.executable, "-m", "tiercluster", "top", "--cluster", served.address]
    top = subprocess.Popen(command, stdout=terminal, stderr=terminal, env=environment(TERM="xterm"))
    try:
        _read_until(screen, b"n1/cold")
        top.send_signal(number)
        _read_until(screen, RESTORED)
        assert top.wait(WAIT_TIMEOUT_S) == 0
    finally:
        top.kill()
        top.wait()
        os.close(screen)
        os.close(terminal)


def _read_until(screen: int, wanted: bytes) -> None:
    shown = b""
    while wanted not in shown:
        assert select.select([screen], [], [], WAIT_TIMEOUT_S)[0], shown
        shown += os.read(screen, 2**16)


def test_the_stream_goes_on_after_a_moment_in_which_nobody_answers(
    run: Run, cluster: StagedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    troubles = iter([UNREACHABLE, None])

    def sleep(seconds: float) -> None:
        cluster.trouble = next(troubles)

    monkeypatch.setattr("tiercluster.cli.admin.top.time.sleep", sleep)
    ran = run("top", "--count", "3", "--json")
    assert ran.code == 0
    assert len(ran.lines) == 2
    assert ran.err.startswith("no member is responding: ")
    cluster.trouble = UNREACHABLE
    assert run("top", "--count", "3", "--json").code == 3


def test_lookups_per_second_are_measured_between_two_refreshes(cluster: StagedCluster) -> None:
    said = {"n1": cluster.status_dict("n1"), "n2": cluster.status_dict("n2")}
    later = {"n1": cluster.status_dict("n1"), "n3": cluster.status_dict("n3")}
    later["n1"]["tiers"][0]["hits"] += 500
    later["n1"]["tiers"][2]["hits"] = 0  # restarted
    views = [
        View(cluster.map, {n: status_from(s) for n, s in statuses.items()})
        for statuses in (said, later)
    ]
    rates = lookups_per_s(*views, seconds=2.0)
    assert rates == {"n1/hot": 250.0, "n1/warm": 0.0}
