"""A node that is added to a running cluster with keys: both sides say what is missing."""

from __future__ import annotations

import json
import signal
import urllib.request
from pathlib import Path

import pytest

from tests.harness.cluster import wait_until, with_keys
from tests.harness.forked import PROGRAM
from tests.harness.ports import free_ports
from tests.harness.process import NodeProcess, environment


@pytest.mark.slow
def test_a_new_key_is_asked_for_on_both_sides_and_then_lets_the_node_in(tmp_path: Path) -> None:
    with with_keys(tmp_path, nodes=1) as cluster:
        keys = tmp_path / "keys"
        assert cluster.cli("keygen", "--out", str(keys), "--node", "n4").code == 0
        command = [*PROGRAM, "start", "--id", "n4", "--listen", f"127.0.0.1:{free_ports(1)[0]}"]
        command += ["--join", cluster.address("n1"), "--data", str(tmp_path / "n4")]
        process = NodeProcess(
            command, tmp_path / "new", environment(TIERCLUSTER_CREDENTIALS=str(keys))
        )
        cluster.processes["n4"] = process
        wait_until(lambda: "does not know the key of n4" in process.tail(), "the new one says it")
        wait_until(lambda: "key_not_known" in cluster.log("n1"), "the member says it")
        (line,) = [line for line in cluster.log("n1").splitlines() if "key_not_known" in line][:1]
        assert '"whose": "n4"' in line
        assert f"kill -HUP {cluster.processes['n1'].pid}" in line
        cluster.processes["n1"].send(signal.SIGHUP)
        process.wait_ready()
        wait_until(lambda: _answering(cluster.ports["n1"].http) == ["n1", "n4"], "its page")
        # The same again, elsewhere: n4 may be only one.
        command[command.index("--listen") + 1] = f"127.0.0.1:{free_ports(1)[0]}"
        second = NodeProcess(
            [*command[:-1], str(tmp_path / "second")],
            tmp_path / "second.log",
            environment(TIERCLUSTER_CREDENTIALS=str(keys)),
        )
        cluster.processes["second"] = second
        assert second.wait() == 1
        assert "n4 is already running at 127.0.0.1:" in second.tail()


def _answering(http: int) -> list[str]:
    """The nodes that reported their figures to this node's page."""
    with urllib.request.urlopen(f"http://127.0.0.1:{http}/cluster.json", timeout=60) as answer:
        return [node["id"] for node in json.load(answer)["nodes"] if node["answers"]]
