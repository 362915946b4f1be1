"""The figures and notes on the page in a real browser, compared with what has really happened."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.harness.browser import FOUND, Browser
from tests.harness.cluster import ClusterUnderTest, wait_until
from tests.integration.monitoring.page_queries import IS_WIDER, boxes, page_of, texts
from tiercluster.errors import Refused
from tiercluster.memoize.catalog import records
from tiercluster.tiermap import TierFailed, TierRef

pytestmark = [pytest.mark.slow, pytest.mark.skipif(FOUND is None, reason="needs Chromium")]

SCIENTIST = "👩\u200d🔬"


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterUnderTest]:
    sizes = {"hot": "32MiB", "warm": "32MiB", "cold": "256MiB"}
    with ClusterUnderTest(tmp_path / "cluster", sizes=sizes) as started:
        started.wait_until_stable()
        yield started


def all_function_rows(browser: Browser) -> list[list[str]]:
    """Return the cells of each row in the table of functions, once that is shown in full."""
    browser.wait_for(texts("#function-rows tr"))
    browser.run("document.getElementById('more-functions').click()")
    cells = "[...row.cells].map((cell) => cell.innerText)"
    rows: list[list[str]] = browser.run(
        f"[...document.querySelectorAll('#function-rows tr')].map((row) => {cells})"
    )
    return rows


def test_a_function_with_many_results_hides_no_other(
    cluster: ClusterUnderTest, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "MAX_UNSAMPLED_ITEM_RESULTS", 12_000)  # Each result gets a record.
    with cluster.client() as client:
        client.namespaced("rows").batched(lambda numbers: numbers)(list(range(12_000)))
        for number in range(60):
            client.namespaced(f"large{number}").cached(lambda: os.urandom(1000))()
    listed = cluster.order("functions", "--json").json["functions"]
    assert sorted(function["results"] for function in listed) == [1] * 60 + [12_000]

    browser.open(page_of(cluster))
    shown = [(row[1], row[2]) for row in all_function_rows(browser) if len(row) > 1]
    assert sorted(shown) == sorted(
        (function["namespace"] or "(default)", f"{function['results']:,}") for function in listed
    )
    assert not browser.run(boxes("#functions-partial"))


def test_the_page_does_not_count_its_own_reads(cluster: ClusterUnderTest, browser: Browser) -> None:
    def totals() -> dict[str, str]:
        return dict(line.split("\n") for line in browser.run(texts("#totals div")))

    def lookups() -> int:
        nodes = cluster.order("status", "--json").json["nodes"]
        return sum(node["tiers"][0]["hits"] + node["tiers"][0]["misses"] for node in nodes)

    with cluster.client() as client:
        client.cached(lambda: 1)()
    lookups_before = lookups()

    browser.open(page_of(cluster))
    browser.wait_for(texts("#function-rows tr"))
    browser.wait_for(texts(".node .rate"), lambda rates: rates == ["0"] * 3)
    assert cluster.order("functions").code == 0
    assert lookups() == lookups_before
    assert (totals()["lookups/s"], totals()["hits, last min"]) == ("0", "\N{EN DASH}")

    with cluster.client() as client:
        assert client.get_many([f"missing{number}" for number in range(20)]) == {}
    wait_until(lambda: totals()["hits, last min"] == "0.0 %", "the misses are shown")


class Model:
    """Only pickle can store it."""


@pytest.mark.filterwarnings("ignore")
def test_functions_have_the_sizes_and_notes_of_the_command_line(
    cluster: ClusterUnderTest, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("TIERCLUSTER_CACHED")  # The tests' strict mode would raise.
    url = f"{page_of(cluster)}healthz"
    with cluster.client() as client:

        @client.cached
        def table() -> bytes:
            return b"the same row, again\n" * 2**18

        @client.cached
        def fit() -> Model:
            return Model()

        @client.cached
        def download(url: str) -> int:
            with urlopen(url) as answer:
                return len(answer.read())

        table(), fit(), download(url)
        stats = {re.findall(r"\w+", function.name)[-1]: function for function in client.functions()}

    browser.open(page_of(cluster))
    table_row, _, download_note, fit_row, fit_note = all_function_rows(browser)
    assert re.fullmatch(r"5.0 MiB\n[\d.]+ (B|KiB) compressed", table_row[3])
    assert download_note == ["Used the network, and never expires"]
    assert fit_row[0].endswith("fit")
    assert fit_note == [f"Runs uncached: {stats['fit'].uncached.replace('`', '')}"]
    assert "Model" in fit_note[0]
    assert "used in the last 30 days" in browser.run(texts("#function-commands"))[0]


def test_a_namespace_with_a_quota_is_readable_everywhere(
    cluster: ClusterUnderTest, browser: Browser
) -> None:
    with cluster.client() as client:
        client.namespaced("team-analytics").set("key", bytes(5000))

        def study() -> int:
            return 1

        study.__qualname__ = SCIENTIST
        client.namespaced(SCIENTIST).cached(study)()
    assert cluster.order("namespace", "limit", "team-analytics", "100MiB").code == 0

    for width in (390, 768, 900, 1100, 1280):
        browser.open(page_of(cluster), width)
        names = browser.wait_for(texts("#namespaces th"), lambda names: len(names) >= 2)
        assert {"team-analytics", SCIENTIST} <= set(names)
        assert all(box["height"] < 40 for box in browser.run(boxes("#namespaces th"))), width
        assert not browser.run(IS_WIDER), width

    name, namespace, *_ = all_function_rows(browser)[0]
    assert (SCIENTIST in name, namespace) == (True, SCIENTIST)
    assert browser.wait_for(texts("#events li:first-child .evidence span")) == [
        "namespace team-analytics",
        "old quota unlimited",
        "new quota 100 MiB",
    ]


def test_a_drained_tier_gets_advice(cluster: ClusterUnderTest, browser: Browser) -> None:
    assert cluster.order("tier", "drain", "n3/warm", "--wait").code == 0
    browser.open(page_of(cluster))
    restore = f"tiercluster tier restore n3/warm --cluster {cluster.address('n1')}"
    browser.wait_for(texts("#remedies code"), lambda commands: restore in commands)


def test_a_tier_that_stays_up_has_been_failing_only_since_its_failure(
    cluster: ClusterUnderTest, browser: Browser
) -> None:
    def fail(ref: str) -> None:
        assert cluster.order("fault", "inject", ref, "--kind", "eio").code == 0
        failed = TierFailed(
            id=ref, by="n1", time=time.time(), ref=TierRef.parse(ref), generation=1, reason="eio"
        )
        with cluster.admin() as admin, suppress(Refused):  # The second tier has to stay up.
            admin.propose(failed)

    browser.open(page_of(cluster))
    up_for = "document.querySelectorAll('.track')[8]?.ariaLabel ?? ''"
    browser.wait_for(up_for, lambda label: re.fullmatch(r"up for ([5-9]|\d\d) s", label))

    fail("n2/cold")
    failed_at = time.time()
    fail("n3/cold")
    browser.wait_for(texts(".tier .state"), lambda states: states[8] == "up, failing")
    why = browser.wait_for(texts(".why"), lambda lines: lines[8].startswith("for "))[8]

    seconds = re.match(r"for (?:under )?(\d+) s", why)
    assert seconds is not None, why
    assert int(seconds[1]) <= time.time() - failed_at + 1
