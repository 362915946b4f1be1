"""The page in a real browser that is 390 pixels wide, with the longest names and fullest tables."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from tests.chaos.fuzz.seeds import view
from tests.harness.browser import FOUND, Browser
from tests.integration.cli.staged import StagedCluster
from tests.integration.monitoring.page_queries import IS_WIDER, boxes, texts
from tiercluster.cluster.protocol.usage import NodeUsage, Usage
from tiercluster.node.workers.http import HttpServer, MemberReports
from tiercluster.tiermap import MAX_NODE_ID_CHARS, Event, Health, NodeState

pytestmark = [pytest.mark.slow, pytest.mark.skipif(FOUND is None, reason="needs Chromium")]

WIDTH = 390


def function_named(label: str, **fields: Any) -> dict[str, Any]:
    figures = {"results": 3, "size_bytes": 5000, "earlier_bytes": 0, "hits": 7, "saved_s": 12}
    return {"label": label, "namespace": "", "namespace_label": "", **figures, **fields}


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


@pytest.fixture(params=["ip-10-0-12-13", "n" * (MAX_NODE_ID_CHARS - 1)], ids=["usual", "longest"])
def page(
    request: pytest.FixtureRequest, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Browser]:
    """Shows three nodes: the second has a disk that failed a while ago, and the third is down."""
    staged = StagedCluster()
    names = [f"{request.param}{number}" for number in range(3)]
    first, second, third = (
        replace(member, id=name) for member, name in zip(staged.map.members, names, strict=True)
    )
    failed_disk = replace(second.disk, health=Health.DOWN, reason="io_error")
    second = replace(second, tiers=(*second.tiers[:2], failed_disk))
    third = replace(third, state=NodeState.DOWN, reason="unreachable from 2 of the 2 nodes")
    tier_map = replace(staged.map, cluster="c" * 64, members=(first, second, third))

    failure = Event(
        version=1,
        time=time.time() - 100,
        by=second.id,
        ref=f"{second.id}/cold",
        from_state="UP",
        to_state="DOWN",
        reason="io_error",
        evidence=(("detail", "Input/output error"),),
    )
    exclusion = replace(failure, version=2, from_state="DOWN", evidence=(("out_s", 15.0),))
    node = replace(view(), node=first.id, map=tier_map, events=(failure, exclusion))
    node = replace(node, leader_status=replace(node.leader_status, leader=first.id, quorum=True))

    status = replace(staged.status("n2"), leader=first.id)

    used = Usage(b"team-analytics", entries=12_345_678, size_bytes=999 * 2**20, hits=999, misses=1)
    limited = Usage(b"team-analytics", limit_bytes=1000 * 2**20, charged_bytes=999 * 2**20)
    usage = NodeUsage(ring_version=tier_map.ring_version, age_s=3, held=(used,), limited=(limited,))
    functions = [function_named(f"pipeline.step{number}") for number in range(8)]
    functions.append(function_named("pipeline.smallest", kept_across=["a1b2c3"]))

    monkeypatch.setattr(MemberReports, "collect", lambda *_: {second.id: status})
    monkeypatch.setattr(MemberReports, "usages", lambda *_: {second.id: usage})
    monkeypatch.setattr(
        MemberReports, "functions", lambda *_: {"functions": functions, "partial": False}
    )
    server = HttpServer("127.0.0.1:0", lambda: node)
    server.start()
    try:
        browser.open(f"http://{server.address}/", WIDTH)
        browser.wait_for(f"location.host === '{server.address}'")
        for selector in (".track", "#function-rows tr", "#namespaces tr"):
            browser.wait_for(boxes(selector))
        yield browser
    finally:
        server.stop()


def test_nothing_is_wider_than_the_screen(page: Browser) -> None:
    page.run("document.querySelectorAll('.tier button').forEach((button) => button.click())")

    assert not page.run(IS_WIDER)
    assert max(box["right"] for box in page.run(boxes("#namespaces td"))) <= WIDTH


def test_what_is_wrong_with_a_node_has_a_whole_line(page: Browser) -> None:
    lines = page.run(boxes(".node.ill .about, .why"))
    assert len(lines) >= 2
    assert min(line["width"] for line in lines) > 0.8 * WIDTH


def test_a_failed_tier_keeps_the_detail_of_its_failure(page: Browser) -> None:
    assert any("io_error · Input/output error" in why for why in page.run(texts(".why")))


def test_a_kept_change_is_shown_although_its_function_is_small(page: Browser) -> None:
    assert page.run(texts("#function-rows .note")) == ["Results are kept across the change a1b2c3"]


def test_the_entries_of_namespaces_say_what_they_leave_out_and_include(page: Browser) -> None:
    (note,) = page.run(texts("#usage-note"))
    assert "may lack the changes of the last 3 s" in note
    assert "records of cached functions" in note
