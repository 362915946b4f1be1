"""`locate`: where a key lives, or would, and why."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.cli.conftest import Run
from tests.harness.memory_cluster import failed
from tests.harness.served_cluster import ServedCluster
from tiercluster import Client

KEY = "user:42"  # its preference is n2, n3, n1


@pytest.fixture
def served() -> Iterator[ServedCluster]:
    with ServedCluster(3, replicas=2) as cluster:
        cluster.commit(failed("n2/cold"))
        yield cluster


@pytest.fixture
def namespace() -> str:
    return ""


def test_locate_prints_the_document_of_the_contract(run: Run, served: ServedCluster) -> None:
    assert run("locate", KEY, "--json").json == {
        "key": KEY,
        "owner": "n2",
        "preference": ["n2", "n3", "n1"],
        "tiers": {"hot": "n2/hot", "warm": "n2/warm", "cold": None},
        "version": served.map.version,
    }


def test_locate_says_whether_the_key_exists_in_which_tier_and_on_which_replicas(
    run: Run, client: Client
) -> None:
    out = run("locate", KEY).out
    assert out.startswith(f"{KEY} does not exist; n2 would own it, with copies at n3\n")
    assert "STORED IN" in out
    client.set(KEY, "Ada")
    assert run("locate", KEY).out.startswith(f"{KEY} is in n2/hot; copies: n3\n")


def test_locate_says_why_a_tier_is_passed_over(run: Run) -> None:
    out = run("locate", KEY).out
    assert "n2/cold" in out
    assert "DOWN: 15 of 15 operations failed: io_error" in out
