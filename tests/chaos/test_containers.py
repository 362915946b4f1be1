"""The container procedures of docs/operate/deployment.md, run while applications work.

    ./dev pytest -m slow tests/chaos/test_containers.py

It uses the engine that `docker` finds (DOCKER_HOST); BASE and PIP_FLAGS as in compose/Dockerfile.
"""

from __future__ import annotations

import json
import re
import time
from ipaddress import ip_network
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.cluster import wait_until
from tests.harness.containers import ComposeProject, missing, told_by
from tests.harness.lab.clients import LIGHT
from tests.harness.lab.verdict import judge
from tests.harness.pages import left_to

LOOK_S = 0.5
WAIT = ("status", "--wait", "--timeout", "300")


def members(project: ComposeProject) -> dict[str, str]:
    return {node["id"]: node["state"] for node in json.loads(project.cli("node list --json"))}


def recreate_elsewhere(project: ComposeProject, node: str) -> None:
    """Another container has taken its address meanwhile."""
    was = project.address(node)
    project.sh(f"docker compose rm --stop --force {node}")
    other = project.sh("docker compose run --detach --entrypoint sleep shell 600").strip()
    project.sh(f"docker compose up -d --no-deps --wait {node}")
    assert project.address(node) != was
    project.sh(f"docker rm --force {other}")
    project.cli(*WAIT)


def lose(project: ComposeProject, node: str) -> None:
    """The node is removed permanently, with its disk."""
    project.sh(f"docker compose kill {node} && docker compose rm --force {node}")
    project.sh(f"docker volume rm {project.name}_{node}")


def lose_and_get_back(project: ComposeProject, node: str) -> None:
    """Under the same name, with an empty disk. The other voters have voted it DOWN."""
    lose(project, node)
    while members(project)[node] != "DOWN":
        time.sleep(LOOK_S)
    project.sh(f"docker compose up -d --wait {node}")
    project.cli(*WAIT)


@pytest.mark.slow
def test_a_cluster_in_containers_survives_the_steps_of_its_guide(tmp_path: Path) -> None:
    if reason := missing():
        pytest.skip(reason)
    blocks = told_by("docs/operate/deployment.md")
    begin, restart_in_turn, replace_n3 = (block for block in blocks if "docker compose" in block)
    with ComposeProject(tmp_path) as project:
        project.sh("docker compose build")
        project.sh(begin)
        with project.clients("c1", "c2", "c3", load=LIGHT) as clients:
            recreate_elsewhere(project, "n2")
            assert members(project) == dict.fromkeys(("n1", "n2", "n3"), "UP")
            project.sh(restart_in_turn)
            lose(project, "n3")
            project.sh(replace_n3)
            project.cli(*WAIT)
            lose_and_get_back(project, "n1")
            lose_and_get_back(project, "n2")  # so n1 votes again
            assert members(project) == dict.fromkeys(("n1", "n2", "n4"), "UP")
    verdict = judge(clients.histories)
    verdict.report("containers")
    assert verdict.violations == 0, (verdict.examples, verdict.clash)
    assert verdict.lost == 0, verdict.missing


@pytest.mark.slow
def test_one_server_is_reached_from_outside_and_keeps_its_values(tmp_path: Path) -> None:
    if reason := missing():
        pytest.skip(reason)
    file = "compose/one-server.yaml"
    _, up, keygen = re.findall(r"^#   (.+)$", (ROOT / file).read_text(), re.MULTILINE)
    value = tmp_path / "value"
    value.write_text("large" * 2**22)
    # The engine's machine has the first address. A new engine does not list it as `Gateway`.
    subnet = "docker network inspect bridge -f '{{(index .IPAM.Config 0).Subnet}}'"
    server = str(ip_network(ComposeProject(tmp_path).sh(subnet).strip())[1])
    with ComposeProject(tmp_path, COMPOSE_FILE=file, SERVER=server) as project:
        project.sh(f"docker compose build && {up}")
        line = project.sh(f"{keygen} 2>/dev/null").strip()
        laptop = "docker run --rm -i --no-healthcheck"
        laptop += f" --env=TIERCLUSTER_CREDENTIALS={line} tiercluster:dev --cluster={server}"
        project.sh(f"{laptop} set result - <{value}")
        project.sh("docker compose up -d --wait --force-recreate server")
        project.sh(f"{laptop} get result | cmp -n {value.stat().st_size} - {value}")
        assert line not in project.sh("docker compose logs")
        (reload,) = re.findall(r"`(.+HUP.+)`", (ROOT / file).read_text())
        project.sh(reload)
        wait_until(lambda: "keys_renewed" in project.sh("docker compose logs"), "the reload")
        project.sh("docker compose exec -T server sh -c 'kill -KILL -1' || true")
        restarts = "docker inspect -f '{{.RestartCount}}' $(docker compose ps -aq server)"
        wait_until(lambda: int(project.sh(restarts)) > 0, "the restart after a crash")
        project.cli(*WAIT)
        assert "single point of failure" in project.cli("doctor")


@pytest.mark.slow
def test_prometheus_watches_the_nodes(tmp_path: Path) -> None:
    if reason := missing():
        pytest.skip(reason)
    (watch,) = left_to("test_prometheus_watches_the_nodes")
    with ComposeProject(tmp_path) as project:

        def ask(path: str) -> str:
            url = f"http://prometheus:9090/api/v1/{path}"
            fetch = f"from urllib.request import urlopen; print(urlopen('{url}').read().decode())"
            return project.sh(f'docker compose run --rm --entrypoint python3 shell -c "{fetch}"')

        def scraped() -> int:
            return len(json.loads(ask("query?query=up==1"))["data"]["result"])

        project.sh("docker compose build")
        project.sh(watch)
        wait_until(lambda: scraped() == 3, "Prometheus has scraped all nodes")
        assert "TierclusterNodeDown" in ask("rules")
