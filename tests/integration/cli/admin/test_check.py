"""`check`: the line and the exit code that monitors read."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
from itertools import islice, product

import pytest

from tests.harness.memory_cluster import failed
from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import NODES, UNREACHABLE, StagedCluster, drained, stopped
from tiercluster.cli.admin.check import MAX_LISTED
from tiercluster.errors import Unauthorized
from tiercluster.node.monitoring.health.findings import findings

TRIPPED = {"tier": "cold", "breaker": "open"}
FIGURES = re.compile(r"(\w+=\d+(B|c)?(;\d+){0,4})( \w+=\d+(B|c)?(;\d+){0,4})*")


def trouble(cluster: StagedCluster, what: str) -> None:
    match what:
        case "a tier":
            cluster.commit(failed("n2/cold"))
        case "a node":
            cluster.commit(stopped("n3"))
        case "quorum":
            cluster.said = {node: {"quorum": False} for node in ("n1", "n2", "n3")}
        case "silence":
            cluster.silent.add("n2")
        case "copies":
            cluster.said = {"n3": {"counters": {"slots_to_backfill": 7}}}
        case "differ":
            cluster.said = {"n3": {"digest_mismatches": 1}}
        case "all disks":
            cluster.said = {node: {"tiers": [TRIPPED]} for node in ("n1", "n2", "n3")}
        case "a vote":
            cluster.said = {"n3": {"voting": False, "note": "no space"}}
        case "a frame":
            cluster.said = {"n3": {"failed_frames": 2}}
        case "unreachable":
            cluster.trouble = UNREACHABLE
        case "keys":
            cluster.trouble = Unauthorized("n1 does not accept this client's credentials")


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("what", "arguments", "code", "text"),
    [
        ("", "", 0, "OK - 3 nodes, 9 tiers up"),
        ("a tier", "", 1, "WARNING - n2/cold is DOWN: "),
        ("a tier", "-w 1", 0, "OK - n2/cold is DOWN: "),
        ("a tier", "-c 0", 2, "CRITICAL - n2/cold is DOWN: "),
        ("a node", "", 2, "CRITICAL - n3 is DOWN: "),
        ("a node", "--critical 3", 1, "WARNING - n3 is DOWN: "),
        ("quorum", "", 2, "CRITICAL - there is no quorum"),
        ("silence", "", 1, "WARNING - n2 is not responding"),
        ("copies", "", 1, "WARNING - n3 is missing replicas of 7 slots, and is copying them"),
        ("differ", "", 2, "CRITICAL - n3 found 1 mismatches with another"),
        ("all disks", "", 2, "CRITICAL - n1/cold is failing"),
        ("a vote", "", 1, "WARNING - n3 is not voting"),
        ("a frame", "", 2, "CRITICAL - n3 could not apply 2 changes to the tier map"),
        ("unreachable", "", 2, "CRITICAL - no member answers"),
        ("keys", "", 3, "UNKNOWN - n1 does not accept"),
        ("", "--warning many", 3, "UNKNOWN - Invalid value for '--warning'"),
        ("", "--cluster nowhere:x", 3, "UNKNOWN - Invalid value for '--cluster'"),
        ("", "--credentials /nowhere --no-such", 3, "UNKNOWN - No such option"),
    ],
)
def test_check_prints_one_line_and_exits_with_its_level(
    run: Run, cluster: StagedCluster, what: str, arguments: str, code: int, text: str
) -> None:
    trouble(cluster, what)
    ran = run("check", *arguments.split())
    assert ran.out.startswith(f"TIERCLUSTER {text}")
    assert (ran.code, ran.out.count("\n"), ran.err) == (code, 1, "")
    _, bar, figures = ran.out.strip().partition(" | ")
    assert not bar or FIGURES.fullmatch(figures)


def test_a_drained_tier_is_listed_without_an_alarm(run: Run, cluster: StagedCluster) -> None:
    assert run("tier", "drain", "n2/cold").code == 0
    cluster.commit(drained("n2/cold"))
    ran = run("check")
    assert (ran.code, ran.out.partition(" | ")[0]) == (0, "TIERCLUSTER OK - n2/cold is DRAINED")


@pytest.mark.slow
def test_check_ends_within_its_timeout_if_a_call_hangs() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        where = f"127.0.0.1:{silent.getsockname()[1]}"
        command = [sys.executable, "-m", "tiercluster", "check", "-t", "100ms", "--cluster", where]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout) == (
        2,
        "TIERCLUSTER CRITICAL - no response within 0.1 s\n",
    )


def test_the_figures_count_the_slots_that_lack_copies(run: Run, cluster: StagedCluster) -> None:
    cluster.said = {node: {"counters": {"slots_to_backfill": 7}} for node in ("n1", "n3")}
    assert " slots_to_backfill=14 " in run("check").out


@pytest.mark.parametrize(("count", "rest"), [(MAX_LISTED, ""), (MAX_LISTED + 2, "; and 2 more")])
def test_findings_beyond_the_limit_are_only_counted(
    run: Run, cluster: StagedCluster, count: int, rest: str
) -> None:
    troubles = product(("failed_frames", "digest_mismatches", "voting"), NODES)
    for what, node in islice(troubles, count):
        cluster.said.setdefault(node, {})[what] = False if what == "voting" else 1
    texts = [finding.text for finding in findings(cluster.view())]
    line = run("check").out.partition(" | ")[0]
    assert len(texts) == count
    listed = [text for text in texts if text in line]
    assert len(listed) == MAX_LISTED
    assert line == f"TIERCLUSTER CRITICAL - {'; '.join(listed)}{rest}"
