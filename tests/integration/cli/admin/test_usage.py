"""`namespaces` and `keys`, after what real clients have done on three nodes with replicas."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from click.testing import CliRunner

from tests.harness.locks import take_lock
from tests.harness.process import WAIT_TIMEOUT_S
from tests.harness.samples import noise
from tests.harness.served_cluster import ServedCluster
from tests.integration.cli.conftest import Ran
from tiercluster import Client
from tiercluster.cli import connections
from tiercluster.cli.main import cli
from tiercluster.cluster.protocol.messages import Kind, Refusal, Status
from tiercluster.cluster.protocol.usage import NodeUsage, encode_usage
from tiercluster.node.workers import http

LARGE = 12 * 2**20 + 12_345
HOSTILE = "\x1b[2J\n[bold]"


def ran(cluster: ServedCluster, *args: str) -> Ran:
    result = CliRunner().invoke(cli, [*args, "--cluster", cluster["n1"].address])
    return Ran(result.exit_code, result.stdout, result.stderr, result.stdout_bytes)


def by_name(cluster: ServedCluster) -> dict[str, Any]:
    return {
        usage["namespace"]: usage
        for usage in ran(cluster, "namespaces", "--json").json["namespaces"]
    }


@pytest.fixture(scope="module")
def used() -> Iterator[ServedCluster]:
    with (
        pytest.MonkeyPatch.context() as patch,
        ServedCluster(3, replicas=2) as cluster,
        Client(cluster.address, timeout=WAIT_TIMEOUT_S) as plain,
    ):
        patch.setattr(connections, "CALL_S", WAIT_TIMEOUT_S)  # a busy machine takes its time
        web, models = plain.namespaced("web"), plain.namespaced("models")
        plain.set_many(dict.fromkeys(map(str, range(30)), b"x"))
        plain.namespaced(HOSTILE).set(b"\xff\x1b", bytes(5000))
        web.set("session:secret", b"page", tags=["t"])
        assert [web.get("session:secret") for _ in range(9)] == [b"page"] * 9
        assert web.get("absent") is None
        models.set("weights", noise(1, LARGE))
        assert len(models.get("weights")) == LARGE
        square = plain.namespaced("functions").cached(key="square:{x}")(lambda x: x * x)
        assert [square(3), square(3), square(3)] == [9, 9, 9]
        assert take_lock(plain.namespaced("jobs"), "nightly")
        yield cluster


@pytest.mark.slow
def test_everything_counts_once_and_for_the_namespace_of_its_user(used: ServedCluster) -> None:
    found = by_name(used)
    assert {
        name: (usage["entries"], usage["hits"], usage["misses"]) for name, usage in found.items()
    } == {
        "models": (1, 1, 0),
        HOSTILE: (1, 0, 0),
        "": (30, 0, 0),
        "web": (2, 9, 1),  # with its tag
        "functions": (2, 2, 1),  # with the tag of its function
        "jobs": (1, 0, 0),
    }
    assert found["models"]["bytes"] == pytest.approx(LARGE, abs=1024)
    assert found["models"]["largest_bytes"] == pytest.approx(LARGE, abs=1024)


def test_the_table_has_the_largest_first_and_no_control_character(used: ServedCluster) -> None:
    said = ran(used, "namespaces", "--limit", "3")
    assert (said.code, said.err) == (0, "")
    assert [line.split()[:2] for line in said.out.splitlines()] == [
        ["NAMESPACE", "ENTRIES"],
        ["models", "1"],
        ["\\x1b[2J\\x0a[bold]", "1"],
        ["(default)", "30"],
        ["(other)", "5"],
    ]


@pytest.mark.slow
def test_a_value_in_parts_is_one_large_key(used: ServedCluster) -> None:
    assert ran(used, "keys", "--big", "--limit", "2", "--json").json == {
        "keys": [
            {"namespace": "models", "key": "weights", "bytes": pytest.approx(LARGE, abs=1024)},
            {"namespace": HOSTILE, "key": "\udcff\x1b", "bytes": 5000},
        ],
        "partial": [],
    }
    assert ran(used, "keys", "--big").out.splitlines()[2].endswith("\\xff\\x1b")


def test_the_most_read_key_comes_first(used: ServedCluster) -> None:
    assert ran(used, "keys", "--hot").out.splitlines()[1].split()[1:] == ["web", "session:secret"]


def test_the_page_is_told_no_key(used: ServedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "CONNECT_S", WAIT_TIMEOUT_S)
    ran(used, "keys", "--big")
    members = http.MemberReports("n0", None)
    reports = members.usages(used.map).values()
    members.close()
    assert [(bool(report.held), report.hot, report.big) for report in reports] == [
        (True, (), ())
    ] * 3


@pytest.mark.parametrize("flags", [(), ("--hot", "--big")])
def test_keys_needs_to_be_told_which(used: ServedCluster, flags: tuple[str, ...]) -> None:
    said = ran(used, "keys", *flags)
    assert (said.code, "tiercluster scan" in said.err) == (2, True)


def test_a_node_that_counts_for_too_long_makes_the_figures_partial(used: ServedCluster) -> None:
    counting = encode_usage(NodeUsage(is_counting=True))
    used["n2"].script(Kind.USAGE, lambda _: (Status.OK, counting, b""))
    said = ran(used, "namespaces", "--timeout", "0", "--json")
    used["n2"].script(Kind.USAGE, None)
    assert "increase --timeout" in said.json["partial"][-1]


@pytest.mark.slow
def test_a_node_that_goes_down_meanwhile_leaves_its_entries_to_its_replicas() -> None:
    with ServedCluster(3, replicas=2) as cluster:
        with Client(cluster.address, timeout=WAIT_TIMEOUT_S) as client:
            client.set_many(dict.fromkeys(map(str, range(90)), b"x"))
        busy = Status.SHED, Refusal("busy"), b""
        cluster["n3"].script(Kind.USAGE, lambda _: cluster.down("n3") or busy)
        said = ran(cluster, "namespaces", "--json")
    assert (said.code, said.json["namespaces"][0]["entries"]) == (0, 90)
    assert said.err.startswith("partial figures: n3: down")
    assert said.json["partial"][0].startswith("n3: down")


@pytest.mark.slow
def test_a_quota_is_set_shown_and_removed(used: ServedCluster) -> None:
    assert ran(used, "namespace", "limit", "team", "200").code == 2
    assert "limited to 200 GiB" in ran(used, "namespace", "limit", "team", "200GiB").err
    lines = [line.split() for line in ran(used, "namespaces", "--limit", "1").out.splitlines()]
    assert lines[0][-4:] == ["LIMIT", "USED", "EVICTED", "REFUSED"]
    assert lines[2][-5:] == ["200", "GiB", "0%", "0", "0"]
    assert ran(used, "namespace", "limit", "team", "none", "--json").json["limit_bytes"] is None
    assert "team" not in by_name(used)
