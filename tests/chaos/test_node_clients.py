"""Node.js Redis clients in cluster mode, while a node is killed and returns, a tier is drained, and
a node leaves and returns. npm fetches the clients."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.harness.figures import report
from tests.harness.lab.records import Call, ClientHistory
from tests.harness.lab.verdict import judge
from tests.harness.process import NodeProcess, environment
from tests.harness.redis_cluster import RedisClusterUnderTest

PROGRAM = Path(__file__).parents[1] / "harness" / "node_client.js"
PACKAGES = {"ioredis": "ioredis@6.2.0", "redis": "redis@6.4.0"}
CALM_S = 1.5  # before and after each fault

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("npm") is None, reason="Node.js is not installed"),
]


@pytest.fixture(scope="module")
def modules(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("npm")
    command = ["npm", "install", "--no-audit", "--no-fund", "--prefix", str(folder)]
    done = subprocess.run([*command, *PACKAGES.values()], capture_output=True, text=True)
    if done.returncode:
        pytest.skip(f"npm cannot fetch them: {done.stderr}")
    return folder / "node_modules"


def disturb(cluster: RedisClusterUnderTest) -> tuple[float, float]:
    """When n3 was killed, and when it was back."""
    time.sleep(CALM_S)
    killed = time.monotonic()
    cluster.kill("n3")
    time.sleep(CALM_S)
    cluster.restart("n3")
    cluster.wait_state("n3", "UP")
    back = time.monotonic()
    for kind, ref in (("tier", "n2/hot"), ("node", "n1")):
        for order in ("drain", "restore"):
            time.sleep(CALM_S)
            done = cluster.order(kind, order, ref, "--wait")
            assert done.code == 0, done.err
    time.sleep(CALM_S)
    return killed, back


@pytest.mark.parametrize("name", PACKAGES)
def test_a_cluster_client_goes_on_and_reads_nothing_old(
    name: str, modules: Path, tmp_path: Path
) -> None:
    with RedisClusterUnderTest(tmp_path) as cluster:
        cluster.wait_until_stable()
        out = tmp_path / "calls"
        command = ["node", str(PROGRAM), name, str(cluster.redis_port()), str(out)]
        client = NodeProcess(command, tmp_path / name, environment(NODE_PATH=str(modules)))
        try:
            client.wait_ready()
            killed, back = disturb(cluster)
        finally:
            code = client.stop()
    assert code == 0, client.tail()
    calls = [Call(*json.loads(line)) for line in out.read_text().splitlines()]
    verdict = judge([ClientHistory(name, calls)])
    failed = [call for call in calls if call.error]
    report(
        f"node_client/{name}",
        calls=len(calls),
        errors=Counter(call.error for call in failed),
        errors_until_s=max((call.end - killed for call in failed), default=0.0),
        longest_s=max(call.end - call.start for call in calls),
        violations=verdict.violations,
    )
    assert verdict.violations == 0, verdict.examples
    # ioredis resends the commands in flight to the dead node; the other client reports them.
    assert all(name == "redis" and killed < call.end < back for call in failed), failed
