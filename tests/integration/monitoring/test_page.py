"""The page in a real browser, of a cluster with a tier that failed and another that is drained."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.chaos.fuzz.seeds import view
from tests.harness.browser import FOUND, Browser
from tests.harness.cluster import ClusterUnderTest
from tests.integration.cli.staged import of_machines
from tests.integration.monitoring.page_queries import IS_WIDER
from tiercluster.node.workers.http import HttpServer, MemberReports
from tiercluster.tiermap import NodeState, TierFailed, TierRef

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(FOUND is None, reason="needs Chromium"),
]

HEADLINE = "document.querySelector('h1').textContent"
TEXT = "document.body.innerText"
HAS_RATES = "/[0-9]/.test(document.querySelector('.tier .rate')?.textContent)"
FOCUSED = "document.activeElement.closest('.tier') !== null"
OPEN = "document.querySelector('[aria-expanded=true]') !== null"
NAMESPACES = "document.getElementById('namespaces').textContent"
HOSTILE = "<img src=x>" + "w" * 150


def break_tiers(cluster: ClusterUnderTest) -> None:
    """n2/cold fails, and its probes with it; n3/warm is drained."""
    assert cluster.order("fault", "inject", "n2/cold", "--kind", "eio").code == 0
    failed = TierFailed(id="f", by="n2", ref=TierRef.parse("n2/cold"), generation=1, reason="eio")
    with cluster.admin() as admin:
        admin.propose(failed)
    assert cluster.order("tier", "drain", "n3/warm", "--wait").code == 0


def press(browser: Browser, key: str, text: str = "") -> None:
    for kind in ("keyDown", "keyUp"):
        browser.call(
            "Input.dispatchKeyEvent",
            type=kind,
            key=key,
            code=key,
            text=text,
            windowsVirtualKeyCode={"Tab": 9, "Enter": 13}[key],
        )


def test_the_page_shows_what_is_out_why_and_what_to_do(tmp_path: Path) -> None:
    with (
        ClusterUnderTest(tmp_path / "cluster") as cluster,
        Browser(tmp_path / "profile") as browser,
    ):
        cluster.wait_until_stable()
        with cluster.client() as client:
            client.namespaced(HOSTILE).set("secret", bytes(9000))
            client.namespaced(HOSTILE).get("secret")
        break_tiers(cluster)
        address = f"http://127.0.0.1:{cluster.ports['n1'].http}/"
        for width, is_dark in ((1280, False), (390, True)):
            browser.open(address, width, is_dark=is_dark)
            browser.wait_for(HAS_RATES)
            assert browser.run(HEADLINE) == "n2/cold is down. n3/warm is drained"
            assert "What to do: check its log" in browser.run(TEXT)
            browser.wait_for(f"{NAMESPACES}.includes('{HOSTILE}') && /KiB/.test({NAMESPACES})")
            assert "secret" not in browser.run(TEXT)
            assert not browser.run(IS_WIDER)
        while not browser.run(FOCUSED):
            press(browser, "Tab")
        press(browser, "Enter", "\r")
        assert browser.run(OPEN)
        assert "tiercluster tier why n1/hot" in browser.run(TEXT)
        assert browser.problems == []
        assert all(asked.startswith(address) for asked in browser.asked)
        cluster.kill("n1")
        browser.wait_for(f"{TEXT}.includes('n1 is not responding')")


def test_the_page_has_a_row_for_each_machine_which_opens_to_its_shards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = of_machines(3, 32)
    members = (
        replace(m, state=NodeState.DOWN) if m.host == "h2" or m.id == "n3.4" else m
        for m in cluster.map.members
    )
    cluster.state = replace(cluster.state, map=replace(cluster.map, members=tuple(members)))
    monkeypatch.setattr(
        MemberReports, "collect", lambda _, up: {m.id: cluster.status(m.id) for m in up.members}
    )
    server = HttpServer("127.0.0.1:0", lambda: replace(view(), map=cluster.map))
    server.start()
    rows = "[...document.querySelectorAll('.node .name')].map((name) => name.textContent)"
    try:
        with Browser(tmp_path) as browser:
            for width in (1280, 390):
                browser.open(f"http://{server.address}/", width)
                assert browser.wait_for(rows) == ["n1", "n1", "n2", "n3", "n3.4"]  # n1/warm fails
                assert "n2 and n3.4 are down" in browser.run(HEADLINE)
                assert not browser.run(IS_WIDER)
            browser.run("document.querySelectorAll('.machine button')[1].click()")
            assert len(browser.run(rows)) == 5 + 32
            assert browser.problems == []
    finally:
        server.stop()
