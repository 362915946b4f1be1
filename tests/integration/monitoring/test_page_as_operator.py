"""The page in a real browser, as an operator meets it: failures, long names, copied commands."""

from __future__ import annotations

import json
import os
import shlex
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from tests.chaos.fuzz.seeds import view
from tests.harness.browser import FOUND, OTHER_MACHINE, Browser
from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.harness.process import environment
from tests.integration.cli.staged import StagedCluster
from tests.integration.monitoring.page_queries import IS_WIDER, boxes, page_of, texts
from tiercluster.node.workers.http import HttpServer, MemberReports
from tiercluster.tiermap import Event

pytestmark = [pytest.mark.slow, pytest.mark.skipif(FOUND is None, reason="needs Chromium")]

HIDE_TAB = """
Object.defineProperty(document, "hidden", {get: () => true});
document.dispatchEvent(new Event("visibilitychange"));
"""


def click(browser: Browser, selector: str, share: float = 0.5) -> None:
    """Click with the mouse, at this share of the first such element's width."""
    browser.run(f"document.querySelector({selector!r}).scrollIntoView({{block: 'end'}})")
    box = browser.run(boxes(selector))[0]
    point = {"x": box["x"] + share * box["width"], "y": box["y"] + box["height"] / 2}
    for kind in ("mousePressed", "mouseReleased"):
        browser.call("Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **point)


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[Browser]:
    with Browser(tmp_path / "profile") as opened:
        yield opened


# --- on real nodes --------------------------------------------------------------------------------


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path / "cluster") as started:
        started.wait_until_stable()
        with started.client() as client:
            client.cached(lambda: 42)()
        yield started


def test_without_a_quorum_nothing_old_looks_current(
    cluster: ClusterUnderTest, browser: Browser
) -> None:
    browser.open(page_of(cluster))
    browser.wait_for(texts("#function-rows th"))
    browser.wait_for(texts(".tier .state"), lambda states: states == ["up"] * 9)

    cluster.kill("n2", "n3")
    browser.wait_for(texts(".tier .state"), lambda states: states[3:] == ["unknown"] * 6)
    last_spans = "[...document.querySelectorAll('.track')].map((one) => one.lastChild.className)"
    assert browser.run(last_spans)[3:] == ["span unknown"] * 6

    browser.wait_for(texts("#functions.old #functions-age"), lambda ages: ages and ages[0])
    with urlopen(f"{page_of(cluster)}functions.json") as answer:
        document = json.load(answer)
    assert (document["partial"], document["outdated"]) == (True, True)
    assert len(document["functions"]) == 1

    # The advice is that of `doctor`, and its commands are for this cluster.
    advice = " ".join(browser.wait_for(texts("#remedies"), lambda shown: "quorum" in shown[0]))
    assert "What to do" in advice
    assert "`" not in browser.run("document.body.innerText")
    commands = [code for code in browser.run(texts("code")) if code.startswith("tiercluster ")]
    assert all(code.endswith(f" --cluster {cluster.address('n1')}") for code in commands)
    assert browser.problems == []


def test_an_outage_without_a_quorum_is_not_drawn_as_up_afterwards(
    cluster: ClusterUnderTest, browser: Browser
) -> None:
    with cluster.client() as client:
        client.set("model", 1, persist=True)
    cluster.kill("n2", "n3")
    wait_until(lambda: not page_document(cluster)["quorum"], "n1 has lost the quorum")
    outage_at = time.time()
    cluster.restart("n2")
    cluster.restart("n3")
    cluster.wait_until_stable()

    browser.open(page_of(cluster))
    browser.wait_for(texts(".tier .state"), lambda states: states == ["up"] * 9)
    document = page_document(cluster)
    began = min(document["events"][0]["time"], document["time"] - 60)
    share = (outage_at - began) / (document["time"] - began)
    states_then = browser.run(
        "[...document.querySelectorAll('.track')].map((track) => [...track.children].findLast("
        f"(span) => parseFloat(span.style.left) <= {100 * share}).className)"
    )
    assert set(states_then[3:]) <= {"span unknown", "span down"}
    assert not [e for e in document["events"] if e["ref"] == "n1" and e["reason"] == "restarted"]


def page_document(cluster: ClusterUnderTest) -> Any:
    with urlopen(f"{page_of(cluster)}cluster.json") as answer:
        return json.load(answer)


def test_functions_are_called_partial_while_results_may_be_hidden(
    cluster: ClusterUnderTest, browser: Browser
) -> None:
    assert cluster.order("fault", "inject", "n2/cold", "--kind", "eio").code == 0
    cluster.wait_state("n2/cold", "DOWN")
    cluster.kill("n3")

    browser.open(page_of(cluster))
    (note,) = browser.wait_for(texts("#functions-partial:not([hidden])"))
    assert note.startswith("Partial figures.")
    assert "n2/cold" in note


def test_neither_title_nor_headline_claims_that_all_is_well_without_knowing(
    cluster: ClusterUnderTest, browser: Browser
) -> None:
    browser.open(page_of(cluster))
    browser.wait_for("document.title.startsWith('All 9 tiers are up')")
    browser.run(HIDE_TAB)
    assert "are up" not in browser.run("document.title")

    cluster.kill("n3")
    browser.wait_for("document.title.includes('n3 is down')")
    assert "What to do" in browser.run(texts("#remedies"))[0]

    cluster.kill("n1")
    browser.wait_for("document.title === 'n1 is not responding'")
    assert browser.run(texts("h1")) == ["The state of the cluster is unknown"]


def test_copied_commands_act_on_the_pages_cluster_whatever_the_shell_says(
    cluster: ClusterUnderTest, browser: Browser
) -> None:
    browser.open(page_of(cluster))
    browser.wait_for(texts("#function-rows th"))
    browser.wait_for(texts(".tier button"))
    click(browser, ".tier button")
    commands = browser.run(texts(".command code"))
    assert len(commands) == 7

    env = environment(TIERCLUSTER_CLUSTER=f"127.0.0.1:{cluster.ports['n1'].raft}")  # not a cluster

    def run(command: str) -> subprocess.CompletedProcess[str]:
        program = [sys.executable, "-m", *shlex.split(command)]
        return subprocess.run(program, env=env, capture_output=True, text=True, check=False)

    for command in commands:
        done = run(command)
        assert done.returncode == 0, (command, done.stderr)

    # Once the page's node is dead, the commands and the advice turn to the other nodes.
    cluster.kill("n1")
    (advice,) = browser.wait_for(texts("#lost:not([hidden]) code"))
    assert "What to do" in browser.run(texts("#lost"))[0]
    commands = browser.run(texts(".command code"))
    for command in (advice, *commands):
        addresses = shlex.split(command)[-1].split(",")
        assert sorted(addresses) == sorted(map(cluster.address, cluster.ids))
        assert addresses[-1] == cluster.address("n1")

    wait_until(lambda: "n1 is DOWN" in run(advice).stdout, "doctor reports the dead node")
    assert "<lambda>" in run(commands[0]).stdout


@pytest.mark.filterwarnings("ignore:.*cannot be cached")
def test_all_functions_count_and_an_uncached_one_says_why(
    cluster: ClusterUnderTest, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("TIERCLUSTER_CACHED")  # The tests' strict mode would raise.
    with cluster.client() as client, closing(sqlite3.connect(":memory:")) as connection:
        for number in range(24):
            client.namespaced(f"large{number}").cached(lambda: os.urandom(5000).hex())()

        @client.cached
        def small() -> None:
            time.sleep(2.5)

        @client.cached
        def query(connection: sqlite3.Connection) -> int:
            return len(connection.execute("select 1").fetchall())

        small(), small(), query(connection)

    with cluster.client() as client:
        wait_until(
            lambda: any(function.hits for function in client.functions()), "the hit is reported"
        )
        (reason,) = (function.uncached for function in client.functions() if function.uncached)

    browser.open(page_of(cluster))
    browser.wait_for(
        texts("#functions-title"), lambda title: title and title[0][-3:] in ("2 s", "3 s")
    )
    assert browser.run(texts(".uncached")) == [f"Runs uncached: {reason.replace('`', '')}"]


# --- on a staged node -----------------------------------------------------------------------------


@contextmanager
def staged_page(
    monkeypatch: pytest.MonkeyPatch,
    functions: list[dict[str, Any]],
    failures: int = 0,
    prefix: str = "tiercluster-",
    count: Callable[..., dict[str, Any]] | None = None,
) -> Iterator[str]:
    """Serve the page of nodes named as in Kubernetes. The last one's disk has failed so often."""
    staged = StagedCluster()
    names = {member.id: f"{prefix}{i}" for i, member in enumerate(staged.map.members)}
    members = tuple(replace(member, id=names[member.id]) for member in staged.map.members)
    statuses = {name: staged.status(node) for node, name in names.items()}
    began = time.time() - 1000
    events = tuple(
        Event(
            version=number + 1,
            time=began + number,
            ref=f"{prefix}2/cold",
            from_state="DOWN" if number % 2 else "UP",
            to_state="UP" if number % 2 else "DOWN",
            by=f"{prefix}2",
            reason=f"reason {number}",
            evidence=(),
        )
        for number in range(2 * failures)
    )
    node = replace(view(), node=f"{prefix}0", events=events)
    node = replace(node, map=replace(staged.map, members=members))

    monkeypatch.setattr(MemberReports, "collect", lambda *_: statuses)
    monkeypatch.setattr(MemberReports, "usages", lambda *_: {})
    monkeypatch.setattr(
        MemberReports, "functions", count or (lambda *_: {"functions": functions, "partial": False})
    )
    server = HttpServer("127.0.0.1:0", lambda: node)
    server.start()
    try:
        yield f"http://{server.address}/"
    finally:
        server.stop()


def function_in(namespace: str) -> dict[str, Any]:
    figures = {"results": 3, "size_bytes": 5000, "earlier_bytes": 0, "hits": 7, "saved_s": 11.99}
    labels = {"label": "pipeline.load_trips", "namespace_label": namespace}
    return {"namespace": namespace, "uncached": "", **labels, **figures}


@pytest.mark.parametrize("width", [1280, 820, 390])
def test_long_names_fit(browser: Browser, monkeypatch: pytest.MonkeyPatch, width: int) -> None:
    functions = [function_in("n" * length) for length in (61, 110, 194)]
    with staged_page(monkeypatch, functions, failures=1) as page:
        browser.open(page, width)
        rows = browser.wait_for(texts("#function-rows tr"))
        names = browser.wait_for(boxes(".node .name"))
        assert not browser.run(IS_WIDER)

        assert len(set(rows)) == 3, "each row shows its namespace"
        assert all(row.endswith("12 s") for row in rows)
        assert all(box["width"] > 130 for box in browser.run(boxes("#function-rows th")))

        one_line = 25  # pixels
        assert all(box["height"] < one_line for box in (*names, *browser.run(boxes(".ref"))))
        spills = (
            "[...document.querySelectorAll('.name')].some((n) => n.scrollWidth > n.clientWidth)"
        )
        assert not browser.run(spills)

        (axis,) = browser.run(boxes(".axis"))
        assert all(mark["right"] <= axis["right"] + 1 for mark in browser.run(boxes(".axis span")))


def test_a_long_node_name_leaves_room_for_its_history_on_a_phone(
    browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    prefix = "ip-10-0-12-34.eu-west-1.compute.internal"
    with staged_page(monkeypatch, [], failures=1, prefix=prefix) as page:
        browser.open(page, width=390)
        browser.wait_for(boxes(".track"))
        click(browser, "[role=rowgroup]:last-child > div:last-child .name button")

        one_line = 25  # pixels
        changes_and_times = browser.run(
            "[...document.querySelectorAll('.change, time')].map((one) => {"
            "  const text = new Range(); text.selectNodeContents(one);"
            "  return text.getBoundingClientRect().height })"
        )
        assert len(changes_and_times) == 8
        assert max(changes_and_times) < one_line
        assert not browser.run(IS_WIDER)


def test_copy_fills_the_clipboard_although_the_page_is_not_a_secure_context(
    browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    with staged_page(monkeypatch, []) as page:
        browser.open(page.replace("127.0.0.1", OTHER_MACHINE))
        command, _ = browser.wait_for(texts("#usage-keys code"))
        assert browser.run("[isSecureContext, 'clipboard' in navigator]") == [False, False]

        click(browser, "#usage-keys button")
        browser.wait_for(texts("#usage-keys button"), lambda labels: labels[0] == "Copied")

        browser.run("document.body.appendChild(document.createElement('textarea')).focus()")
        browser.call("Input.dispatchKeyEvent", type="keyDown", commands=["paste"])
        assert browser.wait_for("document.querySelector('textarea').value") == command


def test_the_page_says_that_it_is_counting_until_the_functions_are_there(
    browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_end = threading.Event()

    def count(*_: object) -> dict[str, Any]:
        may_end.wait()
        return {"functions": [function_in("") | {"saved_s": -0.04}], "partial": False}

    with staged_page(monkeypatch, [], count=count) as page:
        browser.open(page)
        browser.wait_for(texts("#functions:not([hidden])"), lambda shown: "counted" in str(shown))
        may_end.set()
        figures, note = browser.wait_for(texts("#function-rows tr"))
        assert figures.endswith("-40 ms")
        assert note == "Caching has made this function slower"
        assert browser.run(texts("#functions-title")) == [
            "Caching has cost 40 ms more than it has saved"
        ]


def test_a_tiers_older_events_are_announced_and_its_card_stays_on_the_screen(
    browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    with staged_page(monkeypatch, [], failures=7) as page:
        browser.open(page, height=400)
        browser.wait_for(boxes(".track"))
        last_tier = "[role=rowgroup]:last-child > div:last-child"

        click(browser, f"{last_tier} .track", share=0.9)
        (card,) = browser.wait_for(boxes("#card"))
        assert 0 <= card["top"] < card["bottom"] <= 400

        click(browser, f"{last_tier} .name button")
        assert len(browser.run(texts(".panel li"))) == 10
        assert browser.run(texts(".panel .more")) == ["Show 4 older"]
        click(browser, ".panel .more")
        assert "reason 0" in browser.run(texts(".panel li"))[13]
