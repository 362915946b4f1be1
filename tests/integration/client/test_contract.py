"""The value API as the contract names it: the same tests for Client and AsyncClient."""

from __future__ import annotations

import datetime
import math
import time
from datetime import timedelta
from typing import Any

import pytest

from tests.harness.stores import cluster_only
from tests.integration.both_clients import Blocking, Make
from tiercluster import Item, errors


@pytest.mark.parametrize(
    "value",
    [
        "text",
        b"bytes",
        b"",
        "",
        0,
        1,
        -5,
        2**63 - 1,
        -(2**63),
        2**70,
        1.5,
        True,
        False,
        None,
        [1, "a", None],
        {"a": {"b": [1, 2]}},
        datetime.datetime(2024, 1, 2, tzinfo=datetime.UTC),
    ],
)
def test_a_value_comes_back_as_it_was(client: Any, value: Any) -> None:
    assert client.set("k", value) is True
    found = client.get("k", "default")
    assert found == value
    assert type(found) is type(value)


def test_a_missing_key_gives_the_default(client: Any) -> None:
    assert client.get("missing") is None
    assert client.get("missing", 7) == 7


def test_a_stored_none_is_no_miss(client: Any) -> None:
    client.set("k", None)
    assert client.get("k", "default") is None
    assert client.gets("k").value is None
    assert client.gets("missing") is None


def test_gets_carries_version_ttl_and_place(client: Any) -> None:
    client.set("k", "v", ttl=100)
    item = client.gets("k")
    assert isinstance(item, Item)
    assert item.value == "v"
    assert item.version > 0
    assert 90 < item.ttl <= 100
    assert item.tier in ("hot", "warm", "cold")
    assert item.node
    assert item.degraded is False


def test_versions_grow(client: Any) -> None:
    client.set("k", 1)
    first = client.gets("k").version
    client.set("k", 2)
    assert client.gets("k").version > first


def test_bulk_calls_handle_many_keys(client: Any) -> None:
    items = {f"k{i}": i for i in range(300)}
    assert client.set_many(items) == []
    assert client.get_many([*items, "missing"]) == items
    assert client.delete_many([*items, "missing"]) == 300
    assert client.get_many(items) == {}


def test_bulk_calls_accept_no_keys(client: Any) -> None:
    assert client.get_many([]) == {}
    assert client.set_many({}) == []
    assert client.delete_many([]) == 0


def test_bytes_and_text_name_the_same_key(client: Any) -> None:
    client.set("k", 1)
    assert client.get(b"k") == 1
    assert client.get_many(["k", b"k"]) == {"k": 1, b"k": 1}


def test_add_stores_only_if_absent(client: Any) -> None:
    assert client.add("k", 1) is True
    assert client.add("k", 2) is False
    assert client.get("k") == 1


def test_replace_stores_only_if_present(client: Any) -> None:
    assert client.replace("k", 1) is False
    client.set("k", 1)
    assert client.replace("k", 2) is True
    assert client.get("k") == 2


def test_cas_stores_only_over_the_same_version(client: Any) -> None:
    client.set("k", 1)
    version = client.gets("k").version
    assert client.cas("k", 2, version) is True
    assert client.cas("k", 3, version) is False
    assert client.get("k") == 2


def test_delete_says_whether_it_was_there(client: Any) -> None:
    client.set("k", 1)
    assert client.delete("k") is True
    assert client.delete("k") is False
    assert client.get("k") is None


def test_delete_of_another_version_does_nothing(client: Any) -> None:
    client.set("k", 1)
    version = client.gets("k").version
    assert client.delete("k", version=version + 1) is False
    assert client.delete("k", version=version) is True


def test_incr_returns_the_new_count(client: Any) -> None:
    client.set("n", 5)
    assert client.incr("n") == 6
    assert client.incr("n", 10) == 16
    assert client.decr("n", 20) == -4
    assert client.get("n") == -4


def test_incr_of_an_absent_key_needs_an_initial_value(client: Any) -> None:
    with pytest.raises(KeyError):
        client.incr("n")
    assert client.incr("n", initial=0) == 1
    assert client.incr("n", initial=0) == 2
    assert client.decr("m", 3, initial=10) == 7
    assert (client.get("n"), client.get("m")) == (2, 7)


def test_incr_of_a_non_integer_raises(client: Any) -> None:
    client.set("k", "text")
    with pytest.raises(errors.SerializationError):
        client.incr("k")
    assert client.get("k") == "text"


def test_the_ttl_of_incr_applies_only_to_a_new_counter(client: Any) -> None:
    client.incr("n", initial=0, ttl=100)
    client.decr("n", ttl=1000)
    client.incr("n", initial=0, ttl=None)
    assert 90 < client.ttl("n") <= 100
    client.touch("n", 1000)
    assert 900 < client.ttl("n") <= 1000


def test_a_counter_with_a_ttl_counts_from_one_and_ends(client: Any) -> None:
    def hit() -> int:
        return client.incr("hits", initial=0, ttl=0.3)

    counts = [hit()]
    while counts[-1] == len(counts):
        counts.append(hit())
    assert counts[-1] == 1


@pytest.mark.parametrize("ttl", [50, 50.0, timedelta(seconds=50)])
def test_ttl_is_seconds_or_a_timedelta(client: Any, ttl: Any) -> None:
    client.set("k", 1, ttl=ttl)
    assert 40 < client.ttl("k") <= 50


def test_ttl_is_inf_without_expiry_and_none_for_an_absent_key(client: Any) -> None:
    client.set("k", 1, ttl=None)
    assert client.ttl("k") == math.inf
    assert client.ttl("missing") is None
    client.set("k", 1, ttl=math.inf)
    assert client.ttl("k") == math.inf


@pytest.mark.parametrize("ttl", [0, -1, -0.5, timedelta(seconds=-5)])
def test_a_ttl_of_zero_or_less_is_gone_at_once(client: Any, ttl: Any) -> None:
    client.set("k", "old")
    client.set("k", "new", ttl=ttl)
    assert client.get("k") is None
    assert client.exists("k") is False


def test_an_entry_expires(client: Any) -> None:
    client.set("k", 1, ttl=0.05)
    time.sleep(0.1)
    assert client.get("k") is None
    assert client.ttl("k") is None


def test_touch_changes_the_ttl(client: Any) -> None:
    client.set("k", 1)
    assert client.touch("k", 50) is True
    assert 40 < client.ttl("k") <= 50
    assert client.touch("missing", 50) is False
    assert client.touch("k", 0) is True
    assert client.exists("k") is False


def test_the_default_ttl_is_taken_where_none_is_given(make: Make) -> None:
    client = make(default_ttl=60)
    client.set("a", 1)
    client.set("b", 1, ttl=None)
    client.set_many({"c": 1})
    assert 50 < client.ttl("a") <= 60
    assert client.ttl("b") == math.inf
    assert 50 < client.ttl("c") <= 60


def test_exists_tells_whether_the_key_is_there(client: Any) -> None:
    assert client.exists("k") is False
    client.set("k", None)
    assert client.exists("k") is True


def test_scan_yields_the_keys_of_this_namespace(make: Make, namespace: str) -> None:
    client, other = make(), make(namespace=f"{namespace}-other")
    client.set_many({f"a{i}": i for i in range(150)} | {"b": 1, "ü": 2})
    other.set("a-other", 1)
    assert sorted(client.scan("a")) == sorted(f"a{i}" for i in range(150))
    assert len(list(client.scan())) == 152
    assert len(list(client.scan(limit=10))) == 10
    assert list(client.scan(limit=0)) == []
    assert list(client.scan("ü")) == ["ü"]


def test_keys_that_are_no_text_come_back_from_a_scan_and_can_be_used(client: Any) -> None:
    client.set(b"\xff\x00", 1)
    (key,) = client.scan()
    assert client.get(key) == 1


@pytest.mark.slow
def test_delete_prefix_and_clear_count(make: Make, namespace: str) -> None:
    client, other = make(), make(namespace=f"{namespace}2")
    client.set_many({f"a{i}": i for i in range(50)} | {"b": 1})
    other.set("a", 1)
    assert client.delete_prefix("a") == 50
    assert client.get("b") == 1
    assert client.clear() == 1
    assert client.clear() == 0
    assert other.get("a") == 1


def test_namespaces_keep_their_keys_apart(make: Make, namespace: str) -> None:
    client = make()
    other = client.namespaced(f"{namespace}/x")
    client.set("k", 1)
    assert other.get("k") is None
    other.set("k", 2)
    assert client.get("k") == 1
    other.close()
    assert client.get("k") == 1
    assert other.namespace == f"{namespace}/x"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("serializer", ["json", "bytes", "pickle", "cbor"])
def test_each_serializer_reads_what_it_wrote(make: Make, serializer: str) -> None:
    client = make(serializer=serializer)
    value: Any = {
        "json": {"a": [1, None]},
        "bytes": b"raw",
        "pickle": {1, 2},
        "cbor": {"a": b"b"},
    }[serializer]
    client.set("k", value)
    client.set("n", 41)
    assert client.get("k") == value
    assert client.incr("n") == 42
    assert client.get("n") == 42


def test_pickle_is_read_only_by_those_who_asked_for_it(make: Make) -> None:
    make(serializer="pickle").set("k", {1, 2})
    with pytest.raises(errors.SerializationError, match="pickle"):
        make().get("k")


@cluster_only
def test_explain_names_owner_and_tiers(client: Any) -> None:
    placement = client.explain("k")
    assert placement.owner == placement.preference[0]
    assert set(placement.tiers) == {"hot", "warm", "cold"}
    assert placement.tiers["hot"] == f"{placement.owner}/hot"
    assert placement.version > 0
    assert placement.skipped == {}


def test_ping_and_stats_report_on_the_store(client: Any) -> None:
    client.set("k", 1)
    client.get("k")
    client.get("missing")
    assert 0 < client.ping() < 3
    stats = client.stats()
    assert (stats.hits, stats.misses, stats.errors) == (1, 1, 0)


@cluster_only
def test_tiers_and_stats_report_on_the_cluster(client: Any) -> None:
    assert {status.tier for status in client.tiers()} == {"hot", "warm", "cold"}
    assert client.stats().map_version > 0


def test_a_mapping_reads_and_writes_its_namespace(make: Make) -> None:
    client = make()
    if isinstance(client, Blocking):
        pytest.skip("a mapping cannot be awaited")
    mapping = client.mapping(ttl=60)
    mapping["a"] = 1
    mapping.update(b=2, c=None)
    assert 50 < client.ttl("a") <= 60
    assert mapping["c"] is None
    assert sorted(mapping) == ["a", "b", "c"]
    assert len(mapping) == 3
    assert dict(mapping) == {"a": 1, "b": 2, "c": None}
    assert "a" in mapping
    assert 5 not in mapping
    del mapping["a"]
    with pytest.raises(KeyError):
        mapping["a"]
    with pytest.raises(KeyError):
        del mapping["a"]
    assert mapping.pop("b") == 2
    mapping.clear()
    assert len(mapping) == 0
