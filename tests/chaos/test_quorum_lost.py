"""Two of three voters are gone: data is still served, and decisions are refused quickly."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest
from tests.harness.figures import report
from tests.harness.promise import Oracle
from tests.harness.traffic import owned_by, read, write

NO_QUORUM_S = 2.0


def quorum_lost(tmp_path: Path) -> float:
    """Seconds until a drain was refused."""
    oracle = Oracle()
    with (
        ClusterUnderTest(tmp_path) as cluster,
        cluster.client() as client,
    ):
        cluster.wait_until_stable()
        keys = owned_by(client, "n1", 50)
        assert all(write(client, oracle, key) for key in keys)
        cluster.kill("n2", "n3")
        began = time.monotonic()
        with cluster.client("n1") as survivor:
            first = [read(survivor, oracle, key) for key in keys]
            served_after_s = time.monotonic() - began
            assert all(number is not None for number in first)
            assert all(write(survivor, oracle, key) for key in keys)
            assert all(read(survivor, oracle, key) is not None for key in keys)
        drain = cluster.cli("tier", "drain", "n1/cold", at="n1")
        status = cluster.cli("status", "--json", at="n1")
    report(
        "quorum_lost",
        served_after_s=served_after_s,
        drain_exit=drain.code,
        drain_s=drain.seconds,
        stale=len(oracle.breaches),
    )
    assert drain.code == 3, (drain.out, drain.err)
    assert "quorum" in drain.err
    assert status.json["quorum"] is False
    assert oracle.is_kept
    return drain.seconds


def test_without_a_quorum_the_last_owner_serves_and_a_drain_is_refused(tmp_path: Path) -> None:
    quorum_lost(tmp_path)


@pytest.mark.alone
def test_without_a_quorum_a_drain_is_refused_within_two_seconds(tmp_path: Path) -> None:
    assert quorum_lost(tmp_path) <= NO_QUORUM_S
