"""The guide to deploying on Kubernetes, on a real cluster, while applications work.

    ./dev pytest -m "" tests/chaos/test_kubernetes.py

The tests share one deployment. It downloads wheels with pip.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from tests.harness.lab.clients import LIGHT
from tests.harness.lab.kubernetes import Kubernetes, missing
from tests.harness.lab.verdict import judge
from tests.harness.pages import left_to

pytestmark = [pytest.mark.slow, pytest.mark.root]

SERVICE, WEB = "tiercluster:7701", "deploy/kubernetes/credentials/clients/web"
ROLLED_OUT = "kubectl rollout status statefulset/tiercluster --timeout 300s"
WAIT = "kubectl exec tiercluster-0 -c node -- tiercluster status --wait --timeout 300"
APPLICATION = f"""
import subprocess, tiercluster
cache = tiercluster.Client("{SERVICE}", credentials="{WEB}", timeout=60)
values = {{f"user:{{number}}": number for number in range(500)}}
"""


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubernetes]:
    if reason := missing():
        pytest.skip(reason)
    with Kubernetes(tmp_path_factory.mktemp("k8s")) as machine:
        machine.sh("".join(left_to("test_the_guide_deploys_a_cluster")))
        machine.sh(WAIT)
        yield machine


@contextmanager
def under_load(machine: Kubernetes, scenario: str) -> Iterator[None]:
    """No call may fail, no read be stale, and no value lost."""
    machine.sh(f"python -c '{APPLICATION}cache.clear()'")  # what the last clients have left
    load = replace(LIGHT, threads=1, pause_s=0.05, timeout_s=5.0)
    with machine.clients("c1", "c2", load=load, nodes=SERVICE, credentials=WEB) as clients:
        yield
        machine.sh(f"{ROLLED_OUT}\n{WAIT}")
    verdict = judge(clients.histories)
    verdict.report(scenario)
    assert verdict.violations == 0, (verdict.examples, verdict.clash)
    assert verdict.lost == 0, verdict.missing
    assert verdict.errors == {}


def test_the_guide_deploys_a_cluster(machine: Kubernetes) -> None:
    assert "nodes 3/3 UP" in machine.sh(WAIT)
    assert "client.key_secret" in machine.sh("kubectl describe secret web-cache-credentials")


def test_a_rolling_restart_loses_nothing(machine: Kubernetes) -> None:
    with under_load(machine, "kubernetes_restart"):
        machine.sh("kubectl rollout restart statefulset/tiercluster")


def test_a_pod_that_is_killed_comes_back(machine: Kubernetes) -> None:
    with under_load(machine, "kubernetes_kill"):
        machine.sh("""
            pid=$(grep -lsz '^TIERCLUSTER_ID=tiercluster-1$' /proc/*/environ | cut -d/ -f3)
            kill -9 $pid
            kubectl delete pod tiercluster-1""")


def test_credentials_are_rotated(machine: Kubernetes) -> None:
    with under_load(machine, "kubernetes_rotation"):
        for step in ("start", "switch", "finish"):
            machine.sh(f"""
                cd deploy/kubernetes
                tiercluster keygen --out credentials --rotate {step}
                tar czf credentials.tgz --exclude hmac_key -C credentials .
                kubectl apply -k .
                {ROLLED_OUT}""")


def test_scaling_to_zero_and_back_keeps_the_values(machine: Kubernetes) -> None:
    """All pods get new addresses, and a client that runs throughout finds them once DNS does."""
    restart = f"""
        kubectl scale statefulset/tiercluster --replicas=0
        kubectl wait --for delete pods --selector app=tiercluster --timeout 300s
        kubectl scale statefulset/tiercluster --replicas=3
        {ROLLED_OUT}
        {WAIT}
        address=$(kubectl get pod tiercluster-0 --output jsonpath={{.status.podIP}})
        until getent ahostsv4 tiercluster | grep -qwF "$address"; do sleep 1; done"""
    program = f"""{APPLICATION}
cache.set_many(values)
subprocess.run(["bash", "-ec", {restart!r}], check=True)
assert cache.get_many(values) == values"""
    machine.sh(f"python -c {shlex.quote(program)}")
