"""The page as the HTTP port serves it."""

from __future__ import annotations

import json
import re
import urllib.request
from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.chaos.fuzz.seeds import view
from tiercluster.cluster.protocol.usage import NodeUsage
from tiercluster.node.workers import http
from tiercluster.node.workers.http import HttpServer, MemberReports
from tiercluster.tiermap import Member, TierMap

LINK = re.compile(r"""(?:src|href|from|import|url)(?:=|\(| )["'](.+?)["']""")


class Members(MemberReports):
    """Counts how often the other members are asked."""

    asked = 0

    def collect(self, tier_map: TierMap) -> dict[str, dict[str, object]]:
        self.asked += 1
        return {}


@pytest.fixture
def address() -> Iterator[str]:
    server = HttpServer("127.0.0.1:0", view)
    server.start()
    yield f"http://{server.address}"
    server.stop()


def test_the_page_loads_its_own_files_and_nothing_else() -> None:
    served = http.StatusPage(view, Members("n1", None)).files
    seen, waiting = set(), ["/"]
    while waiting:
        path = waiting.pop()
        seen.add(path)
        text = served[path].body.decode()
        links = {"/" + link.removeprefix("./") for link in LINK.findall(text)}
        waiting += links - seen
        foreign = re.findall(r"(?:https?:)?//[\w.]+\.[\w/]+", text)
        assert foreign in ([], ["http://www.w3.org/2000/svg"]), path
    assert seen | {"/index.html"} == set(served), "each file is used"


def test_the_content_security_policy_allows_only_this_node(address: str) -> None:
    for path in ("/", "/page.js", "/cluster.json"):
        with urllib.request.urlopen(address + path, timeout=120) as answer:
            policy = dict(
                rule.partition(" ")[::2]
                for rule in answer.headers["Content-Security-Policy"].split("; ")
            )
            assert policy.pop("require-trusted-types-for") == "'script'"
            assert policy.pop("default-src") == "'none'"
            assert set(policy.values()) == {"'self'", "'none'"}
            assert answer.headers["X-Content-Type-Options"] == "nosniff"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("query", ["", "?since=x", "?since=-1", "?since=" + "9" * 900, "?since=²"])
def test_an_invalid_query_string_still_gets_the_document(address: str, query: str) -> None:
    quoted = urllib.request.quote(query, safe="?=-")
    with urllib.request.urlopen(f"{address}/cluster.json{quoted}", timeout=120) as answer:
        assert json.load(answer)["node"] == "n1"


def test_members_are_asked_once_a_second_however_many_read_the_page(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    members = Members("n1", None)
    monkeypatch.setattr(http, "SNAPSHOT_TTL_S", 1000.0)
    shown = http.StatusPage(view, members)
    for since in range(5):
        assert json.loads(shown.document(since))["node"] == "n1"
    assert members.asked == 1
    monkeypatch.setattr(http, "SNAPSHOT_TTL_S", 0.0)
    shown.document(0)
    assert members.asked == 2


def test_members_take_turns_to_tell_their_usage(monkeypatch: pytest.MonkeyPatch) -> None:
    class Counted(Members):
        def usages(self, tier_map: TierMap) -> dict[str, NodeUsage]:
            return {m.id: NodeUsage(age_s=0.0) for m in tier_map.members[: http.MAX_MEMBERS]}

    monkeypatch.setattr(http, "MAX_MEMBERS", 2)
    monkeypatch.setattr(http, "USAGE_TTL_S", 0.0)
    others = TierMap(members=tuple(Member(f"m{n}", f"a:{n}") for n in (1, 2, 3)))
    seen = replace(view(), map=others)
    shown = http.StatusPage(lambda: seen, Counted("n1", None))
    first, second = (" ".join(json.loads(shown.usage())["partial"]) for _ in range(2))
    assert "m3: not queried yet" in first
    assert "m3" not in second
