"""Alerts and dashboard use metrics that a node really exports, and Prometheus accepts them."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import urllib.request
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest

from tests import ROOT
from tests.harness.cluster import ClusterUnderTest
from tests.harness.pages import left_to
from tiercluster.cluster.protocol.messages import Status
from tiercluster.node.monitoring.health import findings
from tiercluster.node.monitoring.health.findings import FindingKind, Level

COMPOSE = ROOT / "compose"
RULES = (COMPOSE / "alerts.yaml").read_text()
DASHBOARD: dict[str, Any] = json.loads(
    (COMPOSE / "grafana" / "dashboards" / "tiercluster.json").read_text()
)
QUERIES = [target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"]]
PROMTOOL = shutil.which("promtool")


def promtool(*arguments: str | Path) -> None:
    assert PROMTOOL is not None
    done = subprocess.run([PROMTOOL, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_node_exports_every_metric_that_is_queried_and_the_docs_list_all(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, nodes=1) as cluster:
        where = f"http://127.0.0.1:{cluster.ports['n1'].http}/metrics"
        with urllib.request.urlopen(where, timeout=60) as answer:
            told = answer.read().decode()
    asked = " ".join([*re.findall(r"expr: (.*(?:\n {10,}.*)*)", RULES), *QUERIES])
    names = set(re.findall(r"tiercluster_\w+", asked))
    exported = set(re.findall(r"^# TYPE (\w+)", told, re.MULTILINE))
    assert names <= exported
    page = (ROOT / "docs" / "operate/observability.md").read_text()
    first_cells = "".join(re.findall(r"^\| [^|]+", page, re.MULTILINE))
    assert set(re.findall(r"tiercluster_\w+", first_cells)) == exported
    # These counters are not exported before their first event.
    later = {f"refused_{status.name.lower()}" for status in Status} | {"digest_mismatches"}
    kinds = set(re.findall(r'kind="(\w+)"', told)) | later
    for pattern in re.findall(r'events_total{[^}]*kind=~?"(.+?)"', asked):
        for wanted in pattern.split("|"):
            assert any(re.fullmatch(wanted, kind) for kind in kinds), wanted


def test_the_guide_configures_prometheus_as_compose_does() -> None:
    scrape_config, rule_files = left_to("test_the_guide_configures_prometheus_as_compose_does")
    compose_config = (COMPOSE / "prometheus.yaml").read_text()
    assert scrape_config.replace("10.0.0.", "n") in compose_config
    assert rule_files in compose_config


def test_every_grave_finding_that_a_node_can_make_has_an_alert() -> None:
    patterns = re.findall(r'tiercluster_finding{kind=~?"(.+?)"', RULES)
    alerted = {FindingKind(name) for pattern in patterns for name in pattern.split("|")}
    grave = {kind for kind, rule in findings.RULES.items() if rule.level >= Level.FAILURE}
    assert grave - alerted == {
        FindingKind.SILENT
    }  # Prometheus sees that itself: TierclusterNoMetrics


def test_every_alert_says_what_to_do_and_is_tested() -> None:
    alerts = re.findall(r"- alert: (\w+)", RULES)
    ends = re.findall(r"what_to_do: (\S+)#(\S+)", RULES)
    assert len(ends) == len(alerts) >= 10
    for page, anchor in ends:
        heads = re.findall(r"^#+ (.+)$", (ROOT / page).read_text(), re.MULTILINE)
        assert anchor in {re.sub(r"[^\w-]", "", head.lower().replace(" ", "-")) for head in heads}
    tested = "".join(file.read_text() for file in COMPOSE.glob("*.test.yaml"))
    assert set(re.findall(r"alertname: (\w+)", tested)) == set(alerts)


def test_no_panel_of_the_dashboard_covers_another() -> None:
    places = [panel["gridPos"] for panel in DASHBOARD["panels"]]
    for a, b in combinations(places, 2):
        is_beside = a["x"] + a["w"] <= b["x"] or b["x"] + b["w"] <= a["x"]
        assert is_beside or a["y"] + a["h"] <= b["y"] or b["y"] + b["h"] <= a["y"]
    assert all(place["x"] + place["w"] <= 24 for place in places)


@pytest.mark.slow
@pytest.mark.skipif(PROMTOOL is None, reason="needs promtool")
def test_prometheus_accepts_the_rules_and_the_queries_and_alerts_as_expected(
    tmp_path: Path,
) -> None:
    promtool("check", "config", COMPOSE / "prometheus.yaml")
    promtool("test", "rules", *sorted(COMPOSE.glob("*.test.yaml")))
    queries = [query.replace("$__rate_interval", "1m") for query in QUERIES]
    rules = [{"record": f"panel_{i}", "expr": query} for i, query in enumerate(queries)]
    file = tmp_path / "queries.yaml"  # JSON is YAML, too
    file.write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
    promtool("check", "rules", file)
