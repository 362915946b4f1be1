"""The compose files without Docker: everything that they name exists, and they agree."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from functools import partial
from typing import Any

import pytest

from tests import ROOT
from tiercluster.cli.run.config import load
from tiercluster.node.workers.http import TEXT, HttpPort, Response, handler_of

yaml = pytest.importorskip("yaml")
COMPOSE = ROOT / "compose"
SERVICES: dict[str, Any] = yaml.safe_load((COMPOSE / "compose.yaml").read_text())["services"]
NODES, LATER = ("n1", "n2", "n3"), ("n4", "n5")


@pytest.mark.parametrize("node", NODES)
def test_a_node_is_known_by_the_name_of_its_service(node: str) -> None:
    settings = load(None, SERVICES[node]["environment"]).settings
    assert (settings.id, settings.advertise) == (node, f"{node}:7701")
    assert settings.peers == tuple((n, f"{n}:7801") for n in NODES if n != node)
    assert (settings.raft, settings.direct) == ("0.0.0.0:7801", "0.0.0.0:7601")
    assert settings.credentials is not None
    assert f"{node}:/data" in SERVICES[node]["volumes"]


def test_a_later_node_can_join_through_any_member() -> None:
    for node in LATER:
        settings = load(None, SERVICES[node]["environment"]).settings
        assert (settings.id, settings.advertise) == (node, f"{node}:7701")
        assert not settings.has_vote
    for node in (*NODES, *LATER):
        settings = load(None, SERVICES[node]["environment"]).settings
        assert (
            settings.join.removesuffix(":7701") in SERVICES[node]["networks"]["default"]["aliases"]
        )


def test_no_compose_file_has_a_private_ip_address() -> None:
    for file in COMPOSE.glob("*.yaml"):
        assert not re.search(r"\b(10|172|192)\.\d+\.\d+\.\d+", file.read_text()), file.name


def test_prometheus_scrapes_the_http_port_of_each_node() -> None:
    told = yaml.safe_load((COMPOSE / "prometheus.yaml").read_text())
    assert told["scrape_configs"][0]["static_configs"][0]["targets"] == [f"{n}:7901" for n in NODES]


def test_the_image_has_a_configurable_base_and_copies_only_files_that_exist() -> None:
    text = (COMPOSE / "Dockerfile").read_text()
    assert text.index("ARG BASE=") < text.index("FROM ${BASE}")
    for source in re.findall(r"^COPY (.+) \S+$", text, re.MULTILINE):
        for name in source.split():
            assert (COMPOSE.parent / name).exists(), name


def test_the_image_is_built_with_the_files_that_the_package_metadata_names() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    copied = re.findall(r"^COPY (.+) /src/$", (COMPOSE / "Dockerfile").read_text(), re.MULTILINE)
    ignore_rules = (ROOT / ".dockerignore").read_text().splitlines()
    for name in (project["readme"], *project["license-files"]):
        assert name in " ".join(copied).split()
        assert f"!{name}" in ignore_rules


def test_one_server_publishes_the_ports_that_it_tells_others_to_use() -> None:
    server = yaml.safe_load((COMPOSE / "one-server.yaml").read_text())["services"]["server"]
    given = {k: re.sub(r"\$\{SERVER.*\}", "cache", v) for k, v in server["environment"].items()}
    settings = load(None, given).settings
    assert (settings.address, settings.raft_address) == ("cache:7701", "cache:7801")
    assert settings.direct == "0.0.0.0:7601"
    assert server["ports"] == ["7701:7701", "7601:7601", "7801:7801", "127.0.0.1:7901:7901"]
    assert settings.credentials is not None


def test_no_guide_sends_a_signal_through_docker() -> None:
    """Docker would take it for a manual stop, and not restart the container after a crash."""
    for file in [*COMPOSE.glob("*.*"), *(ROOT / "docs").rglob("*.md")]:
        assert not re.search(r"docker (compose )?kill +-", file.read_text()), file


@pytest.mark.parametrize("file", ["compose.yaml", "one-server.yaml"])
def test_one_service_builds_the_image_and_the_nodes_survive_a_reboot(file: str) -> None:
    services = yaml.safe_load((COMPOSE / file).read_text())["services"].values()
    ours = [service for service in services if service["image"] == "tiercluster:dev"]
    assert sum("build" in service for service in ours) == 1
    assert all(service.get("pull_policy") == "never" for service in ours if "build" not in service)

    nodes = [service for service in ours if "TIERCLUSTER_LISTEN" in service.get("environment", ())]
    assert {node["restart"] for node in nodes} == {"unless-stopped"}
    assert {node["environment"]["TIERCLUSTER_STAY_AFTER_STOP"] for node in nodes} == {"true"}


def test_the_health_check_asks_the_http_port_if_there_is_one() -> None:
    def is_healthy(**env: str) -> bool:
        command = [sys.executable, "-IS", COMPOSE / "healthcheck.py"]
        return subprocess.run(command, env=env, capture_output=True, check=False).returncode == 0

    assert "!compose/healthcheck.py" in (ROOT / ".dockerignore").read_text()
    assert is_healthy()
    for status in (200, 503):
        answer = Response(status, b"", TEXT)
        port = HttpPort("127.0.0.1:0", partial(handler_of, lambda *_, answer=answer: answer))
        port.start()
        try:
            address = port.address.replace("127.0.0.1", "0.0.0.0")
            assert is_healthy(TIERCLUSTER_HTTP=address) == (status == 200)
        finally:
            port.stop()
