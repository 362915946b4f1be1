"""The files in deploy/: everything that they name exists, and their tools accept them."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests import ROOT
from tiercluster.cli.run.config import load

DEPLOY = ROOT / "deploy"
UNIT = (DEPLOY / "systemd" / "tiercluster.service").read_text()


def test_the_settings_that_come_with_the_systemd_unit_are_valid() -> None:
    settings = load(DEPLOY / "systemd" / "node.toml", {}).settings
    assert settings.credentials is not None
    assert settings.data == Path("/var/lib/tiercluster")


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    unit = tmp_path / "tiercluster.service"
    unit.write_text(UNIT.replace("/opt/tiercluster/bin/tiercluster", sys.executable))
    done = subprocess.run(
        ["systemd-analyze", "verify", unit],
        capture_output=True,
        text=True,
        check=False,
        env=os.environ | {"SYSTEMD_LOG_LEVEL": "warning"},
    )
    assert (done.returncode, done.stderr) == (0, "")


def resources() -> list[dict[str, Any]]:
    """All but the secret, whose content the operator brings."""
    yaml = pytest.importorskip("yaml")
    files = DEPLOY / "kubernetes"
    names = yaml.safe_load((files / "kustomization.yaml").read_text())["resources"]
    return [yaml.safe_load((files / name).read_text()) for name in names]


@pytest.mark.parametrize(("number", "zone"), [(0, "eu-west-1a"), (1, "eu-west-1b"), (2, "")])
def test_each_pod_is_a_voter_that_the_others_find_by_its_name(number: int, zone: str) -> None:
    service, pods, _ = resources()
    node = pods["spec"]["template"]["spec"]["containers"][0]
    name = f"{pods['metadata']['name']}-{number}"
    given = {"TIERCLUSTER_ID": name, "POD_IP": "10.1.2.3"}  # by Kubernetes
    given |= {"TIERCLUSTER_HOST": "ip-10-0-0-1.ec2.internal", "TIERCLUSTER_ZONE": zone}
    env = {
        variable["name"]: variable.get("value", given.get(variable["name"]))
        for variable in node["env"]
    }
    for variable, value in given.items():
        env = {key: text.replace(f"$({variable})", value) for key, text in env.items()}
    settings = load(None, env).settings
    voters = [f"{pods['metadata']['name']}-{i}" for i in range(pods["spec"]["replicas"])]
    domain = service["metadata"]["name"]
    assert settings.peers == tuple((v, f"{v}.{domain}:7801") for v in voters if v != name)
    assert (settings.host, settings.zone) == ("ip-10-0-0-1.ec2.internal", zone)
    assert settings.advertise == "10.1.2.3:7701"
    assert (settings.raft, settings.direct) == ("0.0.0.0:7801", "0.0.0.0:7601")
    assert {"name": "direct", "containerPort": 7601} in node["ports"]
    assert {"name": "direct", "port": 7601} in service["spec"]["ports"]


@pytest.mark.slow
def test_kubernetes_knows_every_field() -> None:
    schemas = pytest.importorskip("kubernetes_validate", reason="needs kubernetes-validate")
    for resource in resources():
        schemas.validate(resource, schemas.latest_version(), strict=True)


def test_the_unit_allows_the_disk_process_its_calls_and_never_gives_up() -> None:
    general, _, service = UNIT.partition("[Service]")
    assert "StartLimitIntervalSec=0" in general.splitlines()
    assert "SystemCallFilter=@system-service mincore" in service.splitlines()
    assert "SystemCallErrorNumber=EPERM" in service.splitlines()
