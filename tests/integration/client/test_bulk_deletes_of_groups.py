"""Many groups of keys are deleted by name, but only if a listing shows every copy of them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import tiercluster
from tests.harness.stores import StoreUnderTest, cluster_only
from tiercluster import Client
from tiercluster.client.setup import api_of, runner_of
from tiercluster.cluster import scans as cluster_scans
from tiercluster.cluster.protocol.messages import Scan
from tiercluster.cluster.protocol.node_status import NodeStatus, TierReport, decode_status
from tiercluster.cluster.session.operations import ScanOp
from tiercluster.common.codec import record
from tiercluster.embedded.database import Database
from tiercluster.errors import Unavailable
from tiercluster.operations.operations import DeleteOp
from tiercluster.operations.steps import Procedure
from tiercluster.procedures import scans
from tiercluster.tiermap import THIS_RELEASE, Member, Release

GROUPS = [f"f:{{{number:04}}}" for number in range(scans.MIN_BULK_GROUPS)]
KEYS = [f"{group}:{version}" for group in GROUPS for version in ("old", "new")]
OTHER_KEYS = ["f:{9999}:new", "f:{0001x}:new", "g:{0001}:new"]


@pytest.fixture
def cache(store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    # The nodes that run inside the tests' process name no release, and so would count as old.
    monkeypatch.setattr(Member, "release", THIS_RELEASE)
    with store.client() as cache:
        cache.set_many(dict.fromkeys(KEYS + OTHER_KEYS, 1))
        yield cache


def delete(cache: Client, before_step: Any = lambda step: None) -> scans.DeletedGroups:
    """Delete GROUPS. ``before_step`` is called with each request, and may raise in its place."""

    def watched(procedure: Procedure[Any]) -> Procedure[Any]:
        try:
            step = next(procedure)
            while True:
                try:
                    before_step(step)
                except Unavailable as error:
                    step = procedure.throw(error)
                else:
                    step = procedure.send((yield step))
        except StopIteration as stop:
            return stop.value

    return runner_of(cache)(watched(scans.delete_groups_by_name(api_of(cache), GROUPS)))


def report(monkeypatch: pytest.MonkeyPatch, **fields: Any) -> None:
    """Change what the nodes say about themselves from now on."""

    def decode(result: object) -> NodeStatus:
        return replace(decode_status(result), **fields)

    monkeypatch.setattr(cluster_scans, "decode_status", decode)


def test_all_keys_of_the_groups_are_deleted_and_no_others(cache: Client) -> None:
    outcome = delete(cache)
    assert sorted(outcome.keys) == sorted(KEYS)
    assert outcome.finished == set(GROUPS)
    assert sorted(cache.scan()) == sorted(OTHER_KEYS)


def test_a_group_that_gains_a_key_meanwhile_is_not_finished(
    cache: Client, store: StoreUnderTest
) -> None:
    def store_before_delete(step: object) -> None:
        if isinstance(step, DeleteOp):
            with store.client() as other:
                other.set(f"{GROUPS[0]}:moved", 1)

    assert delete(cache, store_before_delete).finished == set(GROUPS[1:])


def test_no_group_is_finished_after_a_failure(cache: Client) -> None:
    def fail_delete(step: object) -> None:
        if isinstance(step, DeleteOp):
            raise Unavailable("no answer")

    assert delete(cache, fail_delete) == ([], set())


def test_a_listing_is_given_up_among_too_many_keys(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scans, "PAGE_KEYS", 1)
    monkeypatch.setattr(scans, "MAX_LISTED_PER_GROUP", 1)
    assert delete(cache) == ([], set())


@cluster_only
def test_no_group_is_finished_if_a_tier_fails_meanwhile(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_disk(step: object) -> None:
        if isinstance(step, ScanOp):
            report(monkeypatch, tiers=(TierReport("cold", breaker="open"),))

    assert not delete(cache, fail_disk).finished


def test_replicas_are_listed_too_or_else_nothing_is(
    cluster: Any, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[object] = []
    cluster.wait_until_stable()
    with cluster.client(namespace=namespace) as cache:
        cache.set_many(dict.fromkeys(KEYS, 1))
        assert sorted(delete(cache, steps.append).keys) == sorted(KEYS)
        assert {step.fields.with_replicas for step in steps if isinstance(step, ScanOp)} == {True}

        steps.clear()
        monkeypatch.setattr(Member, "release", Release(0, 2, 0))
        assert delete(cache, steps.append) == ([], set())
        assert not any(isinstance(step, ScanOp) for step in steps)


def test_other_scans_are_encoded_as_older_nodes_expect() -> None:
    form = record(Scan, omits_defaults=True)
    assert len(form.plain(Scan(b"\0", 0, 1))) == 3
    assert len(form.plain(Scan(b"\0", 0, 1, (b"\0f:",)))) == 4
    with_replicas = Scan(b"\0", 0, 1, with_replicas=True)
    assert form.unpack(form.plain(with_replicas)) == with_replicas


def test_a_local_cache_syncs_earlier_evictions_even_if_no_key_is_listed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A power cut could otherwise bring back a result that was evicted just before."""
    syncs = []
    with tiercluster.local(tmp_path) as cache:
        cache.set("other", 1)
        monkeypatch.setattr(Database, "is_synced", lambda *args: False)
        monkeypatch.setattr(Database, "sync", lambda database: syncs.append(database))
        assert delete(cache) == ([], set(GROUPS))
        assert syncs


def test_hash_tags_may_differ_in_length(cache: Client) -> None:
    groups = [*GROUPS, "f:{0001x}"]
    outcome = runner_of(cache)(scans.delete_groups_by_name(api_of(cache), groups))
    assert sorted(outcome.keys) == sorted([*KEYS, "f:{0001x}:new"])
