"""A laptop and three nodes in network namespaces, with real delay, a real rate and lost packets."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.harness.figures import report
from tests.harness.lab.sandbox import missing, run_inside

pytestmark = [pytest.mark.slow, pytest.mark.root]

TIMEOUT_S = 900.0
MAX_COPIES = 1.2
OTHER_BYTES = 20_000  # heartbeats, maps and headers beside a small value


def play(scene: str, directory: Path, *numbers: float) -> Any:
    if reason := missing():
        pytest.skip(reason)
    arguments = [scene, str(directory), *map(str, numbers)]
    log = directory / "far"
    code = run_inside([sys.executable, "-m", "tests.chaos.far_client", *arguments], log, TIMEOUT_S)
    assert code == 0, log.with_suffix(".err").read_text()[-4000:]
    return json.loads(log.with_suffix(".out").read_text().splitlines()[-1])


@pytest.mark.alone  # a busy host lengthens a failover beyond the default timeout
@pytest.mark.parametrize("loss", [0.0, 0.01])
@pytest.mark.parametrize("round_trip_ms", [1, 40, 150, 300])
def test_no_call_fails_and_a_read_moves_its_value_once(
    round_trip_ms: int, loss: float, tmp_path: Path
) -> None:
    figures = play("everyday", tmp_path, round_trip_ms, loss)
    report("slow link", round_trip_ms=round_trip_ms, loss=loss, **figures)
    reads = [figure for name, figure in figures.items() if name.startswith("read")]
    assert len(reads) == 5
    assert [read for read in reads if read["bytes"] > MAX_COPIES * read["of"] + OTHER_BYTES] == []


def test_a_copy_crosses_a_slow_link_between_nodes_once(tmp_path: Path) -> None:
    sent = play("slow_nodes", tmp_path, 2_000_000)
    report("slow link between nodes", **sent)
    assert sent["of"] < sent["bytes"] < MAX_COPIES * sent["of"]


@pytest.mark.alone  # a starved node loses its lease on any link
def test_large_entries_on_thin_links_cost_no_lease_and_no_replica(tmp_path: Path) -> None:
    assert play("thin_links", tmp_path, 4_000_000, 20e6 / 8) == {}


def test_doctor_names_a_node_that_is_too_far_for_its_lease(tmp_path: Path) -> None:
    said = play("far_node", tmp_path, 160)
    assert said["before"] == []
    assert any("from n3 to n1, n2 takes up to 1" in text for text in said["after"])
