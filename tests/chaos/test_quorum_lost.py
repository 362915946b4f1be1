"""Two of three voters are gone: nothing is served, and callers are told why."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.figures import report
from tests.harness.promise import Oracle
from tests.harness.traffic import owned_by, read, write
from tiercluster.errors import NoQuorum

NO_QUORUM_S = 2.0


@pytest.mark.alone
def test_without_a_quorum_calls_say_so_and_a_drain_is_refused_in_time(tmp_path: Path) -> None:
    oracle = Oracle()
    with (
        ClusterUnderTest(tmp_path) as cluster,
        cluster.client() as client,
    ):
        cluster.wait_until_stable()
        keys = [key for node in cluster.ids for key in owned_by(client, node, 1)]
        assert all(write(client, oracle, key) for key in keys)
        cluster.kill("n2", "n3")
        wait_until(lambda: "only a minority" in cluster.cli("status", at="n1").out, "n1 knows it")
        with cluster.client("n1", timeout=0.3) as newcomer:
            for key in keys:
                with pytest.raises(NoQuorum, match="quorum is lost: n1 cannot reach a majority"):
                    newcomer.get(key)
        assert cluster.status("n1")["quorum"] is False
        drain = cluster.cli("tier", "drain", "n1/cold", at="n1")
        cluster.restart("n2")
        wait_until(lambda: write(client, oracle, "another"), "a majority serves again")
        assert read(client, oracle, keys[0]) is not None
    report(
        "quorum_lost",
        drain_exit=drain.code,
        drain_s=drain.seconds,
        stale=len(oracle.breaches),
    )
    assert drain.code == 3, (drain.out, drain.err)
    assert "quorum" in drain.err
    assert oracle.is_kept
    assert drain.seconds <= NO_QUORUM_S
