"""The live view."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Run
from tests.cli.staged import UNREACHABLE, StagedCluster, status_from
from tests.harness.memory_cluster import failed
from tiercluster.cli.admin.top import rows
from tiercluster.node.health.view import View


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiercluster.cli.admin.top.command.time.sleep", lambda _: None)


def test_top_shows_what_status_shows(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(failed("n2/cold"))
    ran = run("top", "--count", "2")
    assert ran.code == 0
    assert "leader n1" in ran.out
    assert "DOWN" in ran.out


def test_top_json_is_a_status_document_a_line(run: Run) -> None:
    lines = run("top", "--count", "3", "--json").lines
    assert len(lines) == 3
    assert set(lines[0]) == {"cluster", "version", "leader", "quorum", "nodes"}


def test_the_stream_goes_on_after_a_moment_in_which_nobody_answers(
    run: Run, cluster: StagedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    troubles = iter([UNREACHABLE, None])

    def sleep(seconds: float) -> None:
        cluster.trouble = next(troubles)

    monkeypatch.setattr("tiercluster.cli.admin.top.command.time.sleep", sleep)
    ran = run("top", "--count", "3", "--json")
    assert ran.code == 0
    assert len(ran.lines) == 2
    assert ran.err.startswith("no member is responding: ")
    cluster.trouble = UNREACHABLE
    assert run("top", "--count", "3", "--json").code == 3


def test_lookups_per_second_are_measured_between_two_refreshes(cluster: StagedCluster) -> None:
    said = {"n1": cluster.status_dict("n1"), "n2": cluster.status_dict("n2")}
    later = {"n1": cluster.status_dict("n1"), "n3": cluster.status_dict("n3")}
    later["n1"]["tiers"][0]["hits"] += 500
    later["n1"]["tiers"][2]["hits"] = 0  # restarted
    views = [
        View(cluster.map, {n: status_from(s) for n, s in one.items()}) for one in (said, later)
    ]
    rates = rows.lookups_per_s(*views, seconds=2.0)
    assert rates == {"n1/hot": 250.0, "n1/warm": 0.0}
