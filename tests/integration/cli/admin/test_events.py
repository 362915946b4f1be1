"""The cluster's decisions, listed once or followed live."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.harness.memory_cluster import failed
from tests.integration.cli.conftest import Run
from tests.integration.cli.staged import StagedCluster
from tiercluster.cli.admin import events
from tiercluster.errors import Unavailable

FIELDS = ["version", "time", "ref", "from", "to", "by", "reason", "evidence"]


def test_events_are_one_object_a_line_oldest_first(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(failed("n2/cold"))
    lines = run("events", "--json").lines
    assert all(list(line) == FIELDS for line in lines)
    versions = [line["version"] for line in lines]
    assert versions == sorted(versions)
    last = lines[-1]
    assert (last["ref"], last["from"], last["to"], last["by"]) == ("n2/cold", "UP", "DOWN", "n2")
    assert last["evidence"] == {"failures": 15, "kind": "io_error"}


def test_since_is_the_last_version_already_seen(run: Run, cluster: StagedCluster) -> None:
    seen = cluster.map.version
    cluster.commit(failed("n2/cold"))
    lines = run("events", "--since", str(seen), "--json").lines
    assert [line["ref"] for line in lines] == ["n2/cold"]
    assert run("events", "--since", str(seen + 1), "--json").out == ""


def test_follow_prints_new_events_and_ends_cleanly_on_ctrl_c(
    run: Run, cluster: StagedCluster
) -> None:
    looks = iter(range(3))

    def watch() -> None:
        if next(looks, None) is None:
            raise KeyboardInterrupt

    cluster.on_watch = watch
    cluster.later = [failed("n2/cold")]
    ran = run("events", "--follow", "--since", str(cluster.map.version), "--json")
    assert (ran.code, ran.err) == (0, "")
    assert [line["ref"] for line in ran.lines] == ["n2/cold"]


def test_follow_outlives_a_moment_in_which_nobody_answers(
    run: Run, cluster: StagedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits: list[float] = []
    monkeypatch.setattr("tiercluster.cli.admin.events.time.sleep", waits.append)
    troubles = iter([Unavailable("nobody home"), None, KeyboardInterrupt()])

    def watch() -> None:
        trouble = next(troubles)
        if trouble is not None:
            raise trouble

    cluster.on_watch = watch
    cluster.later = [failed("n2/cold")]
    ran = run("events", "--follow", "--since", str(cluster.map.version), "--json")
    assert ran.code == 0
    assert ran.err == "waiting for the cluster: nobody home\n"
    assert [line["to"] for line in ran.lines] == ["DOWN"]
    assert waits == [events.RETRY_S]


def test_the_table_has_a_row_for_each_event(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(failed("n2/cold"))
    rows = run("events").out.splitlines()
    assert rows[0].split()[:4] == ["VERSION", "TIME", "REF", "FROM"]
    assert "kind=io_error" in rows[-1]


def test_a_kind_of_failure_is_shown_with_its_meaning(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(replace(failed("n2/cold"), reason="gone"))
    assert "gone (its directory is missing)" in run("events").out


def test_a_node_that_joins_is_not_said_to_have_left(run: Run) -> None:
    assert "LEFT" not in run("events").out
    assert run("events").out.splitlines()[1].split()[3:6] == ["n1", "(new)", "UP"]
    assert run("events", "--json").lines[0]["from"] == "LEFT"


@pytest.mark.parametrize("command", [("events",), ("tier", "why", "n2/cold"), ("status",)])
@pytest.mark.parametrize("is_terminal", [False, True])
def test_control_characters_in_users_text_are_escaped(
    run: Run,
    cluster: StagedCluster,
    monkeypatch: pytest.MonkeyPatch,
    command: tuple[str, ...],
    is_terminal: bool,
) -> None:
    text = "ada\x1b]0;x\x07\nforged"
    cluster.commit(replace(failed("n2/cold"), by=text, reason=text, evidence=(("detail", text),)))
    if is_terminal:
        monkeypatch.setenv("TTY_COMPATIBLE", "1")

    ran = run(*command)
    assert r"ada\x1b]0;x\x07\nforged" in ran.out
    assert "\x1b]" not in ran.out + ran.err
    assert "\nforged" not in ran.out + ran.err
