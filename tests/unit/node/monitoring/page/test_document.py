"""The document behind the page."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from importlib.resources import files
from typing import Any

from tests.chaos.fuzz.seeds import view
from tests.integration.cli.staged import of_machines, status_from
from tiercluster.node.monitoring.health.findings import FindingKind
from tiercluster.node.monitoring.page.document import Changes, snapshot
from tiercluster.node.monitoring.page.round_robin import RoundRobin
from tiercluster.tiermap import Event

EVENTS = tuple(
    Event(version, 100.0 + version, "n2/cold", "UP", "DOWN", "n2", 'an "error"', (("calls", 15),))
    for version in (3, 4, 4, 7)
)
VIEW = replace(view(), events=EVENTS)
OTHERS = [member.id for member in VIEW.map.present if member.id != VIEW.node]


def document(said: dict[str, Any] | None = None, since: int = 0) -> Any:
    others = {node: status_from(plain) for node, plain in (said or {}).items()}
    return json.loads(snapshot(VIEW, others, Changes(), 200.0, False).body(since))


def test_a_node_that_did_not_answer_has_a_state_and_no_figures() -> None:
    other = OTHERS[0]
    silent = next(node for node in document()["nodes"] if node["id"] == other)
    assert (silent["answers"], silent["tiers"][0]["entries"]) == (False, None)
    assert silent["tiers"][0]["state"] in ("UP", "DOWN", "RECOVERING", "DRAINING", "DRAINED")
    said = {other: {"serving": True, "tiers": [{"tier": "hot", "entries": 9}, {"tier": "warm"}]}}
    heard = next(node for node in document(said)["nodes"] if node["id"] == other)
    assert (heard["answers"], heard["serving"], heard["tiers"][0]["entries"]) == (True, True, 9)


def test_the_document_has_the_findings_from_all_statuses() -> None:
    found = {(finding["kind"], finding["subject"]) for finding in document()["findings"]}
    assert {("tier_failing", "n1/warm"), ("silent", OTHERS[0])} <= found
    heard = document({OTHERS[0]: {"serving": True}})["findings"]
    assert ("silent", OTHERS[0]) not in {(finding["kind"], finding["subject"]) for finding in heard}


def test_the_document_says_what_to_do_about_a_failed_tier() -> None:
    advice = {finding["subject"]: finding["advice"] for finding in document()["findings"]}
    assert advice["n1/warm"] == "run `tiercluster tier probe n1/warm` to see the error"


def test_the_page_has_words_only_for_kinds_that_exist() -> None:
    script = (files("tiercluster.node.monitoring.page") / "files" / "history.js").read_text()
    words = script.partition("const WORDS = {")[2].partition("};")[0]
    assert {"tier_down"} < set(re.findall(r"(\w+):", words)) <= set(FindingKind)


def test_only_later_changes_are_sent_and_each_is_encoded_once() -> None:
    assert [event["version"] for event in document(since=3)["events"]] == [4, 4, 7]
    assert document(since=7)["events"] == []
    assert document()["events"][0] == {
        "version": 3,
        "time": 103.0,
        "ref": "n2/cold",
        "from": "UP",
        "to": "DOWN",
        "by": "n2",
        "reason": 'an "error"',
        "evidence": {"calls": 15},
    }
    changes = Changes().use(EVENTS)
    assert changes.use(EVENTS) is changes


def test_a_node_tells_how_many_slots_lack_copies_and_why() -> None:
    said = {OTHERS[0]: {"counters": {"slots_to_backfill": 7, "backfill_waits_for_room": 1}}}
    nodes = {node["id"]: node for node in document(said)["nodes"]}
    assert (nodes[VIEW.node]["slots_to_backfill"], nodes[VIEW.node]["backfill"]) == (0, "")
    assert nodes[OTHERS[0]]["slots_to_backfill"] == 7
    assert "7 slots, and has no room" in nodes[OTHERS[0]]["backfill"]


def test_members_of_a_large_cluster_take_turns_and_are_silent_only_once_they_were_asked() -> None:
    cluster, turns = of_machines(3, 3), RoundRobin("n1", most=3)
    own = replace(VIEW, map=cluster.map)
    for silent in ([], ["n2.2"], ["n2.2"], ["n2.2"]):
        asked = turns.next_batch(cluster.map)
        assert len(asked.members) <= 3
        turns.record_answers(
            asked, {m.id: cluster.status(m.id) for m in asked.members if m.id != "n2.2"}
        )
        body = snapshot(own, turns.statuses, Changes(), 200.0, False, turns.unasked).body(0)
        told = json.loads(body)
        assert [
            finding["subject"] for finding in told["findings"] if finding["kind"] == "silent"
        ] == silent
    assert sum(node["answers"] for node in told["nodes"]) == 8
    assert told["machines"][1] == {
        "name": "n2",
        "host": "h2",
        "zone": "z2",
        "nodes": ["n2", "n2.1", "n2.2"],
    }
