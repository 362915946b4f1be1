"""Behaviour that each framework's users rely on but its own suite (`upstream`) does not test.

All on one node, and thus in one file: a worker of pytest-xdist starts it once."""

from __future__ import annotations

import asyncio
import pickle
import threading
from collections.abc import Callable
from typing import Any

import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster import Client
from tiercluster.client.setup import connection_of
from tiercluster.errors import SerializationError, Unavailable
from tiercluster.values.limits import MAX_VALUE_BYTES

KEY = "a secret of the application"
NOBODY = "127.0.0.1:1"


# --- Django -------------------------------------------------------------------------------------


@pytest.fixture
def django_cache(nodes: str, namespace: str) -> Callable[..., Any]:
    pytest.importorskip("django")
    from django.conf import settings

    from tiercluster.contrib.django import TierclusterCache

    if not settings.configured:
        settings.configure()

    def make(location: Any = nodes, **params: Any) -> Any:
        own = {"namespace": namespace, "timeout": WAIT_TIMEOUT_S}
        return TierclusterCache(location, {**params, "OPTIONS": own | params.get("OPTIONS", {})})

    return make


def test_django_does_not_cache_with_timeout_0_and_never_expires_with_none(
    django_cache: Any,
) -> None:
    cache = django_cache(TIMEOUT=100)
    cache.set("over", 1, timeout=0)
    cache.set("always", 1, timeout=None)
    cache.set("shortly", 1)
    assert cache.get("over") is None
    assert cache.ttl("always") is None
    assert 0 < cache.ttl("shortly") <= 100
    assert cache.ttl("absent") == 0


def test_django_increments_only_existing_keys(django_cache: Any) -> None:
    cache = django_cache()
    with pytest.raises(ValueError, match="visits"):
        cache.incr("visits")
    cache.set("visits", 1, timeout=50)
    assert cache.incr("visits") == 2
    assert cache.ttl("visits") <= 50


def test_incr_version_keeps_the_remaining_ttl(django_cache: Any) -> None:
    cache = django_cache()
    cache.set("page", "html", timeout=50)
    assert cache.incr_version("page") == 2
    assert cache.get("page") is None
    assert 0 < cache.ttl("page", version=2) <= 50


def test_times_to_live_change_as_in_django_redis(django_cache: Any) -> None:
    cache = django_cache()
    cache.set("a", 1, timeout=50)
    assert cache.persist("a")
    assert cache.ttl("a") is None
    assert cache.expire("a", 20)
    assert 0 < cache.ttl("a") <= 20
    assert not cache.expire("absent", 20)


def test_patterns_find_and_delete_keys_of_one_version(django_cache: Any) -> None:
    cache = django_cache(KEY_PREFIX="shop")
    cache.set_many({"user:1": 1, "user:2": 2, "user:x": 3, "cart:1": 4})
    cache.set("user:1", "another version", version=2)
    assert sorted(cache.iter_keys("user:[0-9]")) == ["user:1", "user:2"]
    assert cache.delete_pattern("user:[0-9]") == 2
    assert cache.delete_pattern("user:*") == 1
    assert list(cache.iter_keys("*")) == ["cart:1"]
    assert cache.get("user:1", version=2) == "another version"


def test_a_key_function_that_hides_the_key_has_no_patterns(django_cache: Any) -> None:
    cache = django_cache(KEY_FUNCTION=lambda key, prefix, version: str(hash(key)))
    with pytest.raises(ValueError, match="KEY_FUNCTION"):
        cache.delete_pattern("*")


def test_the_tuning_arguments_of_django_redis_are_accepted(django_cache: Any) -> None:
    cache = django_cache()
    cache.set("a", 1)
    assert list(cache.iter_keys("*", itersize=100)) == ["a"]
    assert cache.delete_pattern("*", itersize=100) == 1


def test_ignore_key_check_creates_a_counter_that_never_expires(django_cache: Any) -> None:
    cache = django_cache(OPTIONS={"default_ttl": 50})
    assert cache.incr("visits", 2, ignore_key_check=True) == 2
    assert cache.incr("visits", ignore_key_check=True) == 3
    assert asyncio.run(cache.aincr("likes", ignore_key_check=True)) == 1
    assert (cache.ttl("visits"), cache.ttl("likes")) == (None, None)


def test_ignore_exceptions_points_to_its_replacement(django_cache: Any) -> None:
    with pytest.raises(TypeError, match='"on_error": "miss"'):
        django_cache(OPTIONS={"IGNORE_EXCEPTIONS": True})


def test_incrementing_a_tagged_number_blames_the_tags(django_cache: Any) -> None:
    cache = django_cache()
    cache.set("visits", 1, tags=["user:7"])
    with pytest.raises(SerializationError, match="was stored with tags"):
        cache.incr("visits")


def test_the_asynchronous_methods_see_the_same_cache(django_cache: Any) -> None:
    cache = django_cache()

    async def use() -> None:
        await cache.aset_many({"a": 1, "b": None})
        assert await cache.aget_many(["a", "b", "c"]) == {"a": 1, "b": None}
        assert await cache.aincr("a", 4) == 5
        assert await cache.aget_or_set("c", lambda: "made") == "made"
        assert sorted([key async for key in cache.aiter_keys("*")]) == ["a", "b", "c"]
        assert await cache.adelete_pattern("[ab]") == 2
        assert not await cache.ahas_key("a")

    asyncio.run(use())
    assert cache.get("c") == "made"


def test_django_threads_share_one_client(django_cache: Any) -> None:
    """Django makes a backend for each thread, and for each asynchronous request."""
    assert django_cache().client is django_cache().client
    assert django_cache().client is not django_cache(OPTIONS={"timeout": 1.0}).client


def test_djangos_client_is_exposed_and_outlives_a_with_block(django_cache: Any) -> None:
    cache = django_cache()
    with cache.client as client:
        client.set(cache.make_key("a"), "direct")
    assert cache.get("a") == "direct"


def test_a_location_may_have_semicolons_or_be_a_url(django_cache: Any, nodes: str) -> None:
    django_cache(f"{nodes};{NOBODY}").set("a", 1)
    assert django_cache(f"tier://{nodes}").get("a") == 1
    assert django_cache([nodes]).get("a") == 1


def test_the_error_for_an_unknown_option_lists_the_valid_ones(django_cache: Any) -> None:
    with pytest.raises(TypeError, match=r"'POOL'.*hmac_key"):
        django_cache(OPTIONS={"POOL": {}})


def test_get_or_set_keeps_what_was_stored_meanwhile(django_cache: Any) -> None:
    cache = django_cache()

    def slow(key: str) -> Callable[[], str]:
        return lambda: cache.set(key, "newer") or "older"

    assert cache.get_or_set("a", slow("a")) == cache.get("a") == "newer"
    assert asyncio.run(cache.aget_or_set("b", slow("b"))) == cache.get("b") == "newer"


def test_add_overwrites_an_entry_that_reads_as_a_miss(django_cache: Any) -> None:
    cache = django_cache(OPTIONS={"hmac_key": KEY})
    django_cache().set("unsigned", "old")
    cache.set("a", "old", tags=["tag"])
    cache.set("b", "old", tags=["tag"])
    assert not cache.add("a", "new")
    cache.invalidate_tag("tag")
    assert cache.add("a", "new")
    cache.get_or_set("b", "new")
    cache.get_or_set("unsigned", "new")
    assert [cache.get(key) for key in ("a", "b", "unsigned")] == ["new"] * 3


def test_every_django_write_takes_tags(django_cache: Any) -> None:
    cache = django_cache()
    assert cache.set_many({"a": 1}, tags=["t"]) == []
    assert asyncio.run(cache.aset_many({"b": 1}, tags=["t"])) == []
    assert cache.add("c", 1, tags=["t"])
    assert asyncio.run(cache.aadd("d", 1, tags=["t"]))
    assert cache.set("e", 1, nx=True, tags=["t"])
    assert cache.get_many("abcde") == dict.fromkeys("abcde", 1)
    assert cache.invalidate_tag("t") == 1
    assert cache.get_many("abcde") == {}


def test_nx_and_keys_work_as_in_django_redis(django_cache: Any) -> None:
    cache = django_cache()
    assert [cache.set("k1", 1, nx=True), cache.set("k1", 2, nx=True)] == [True, False]
    assert asyncio.run(cache.aset("k1", 3, nx=True)) is False
    assert cache.set("other", 1) is True
    assert (cache.get("k1"), cache.keys("k*")) == (1, ["k1"])
    assert asyncio.run(cache.akeys("k*")) == ["k1"]


def test_a_django_tag_invalidates_moved_values_and_those_being_computed(django_cache: Any) -> None:
    cache = django_cache()

    async def use() -> None:
        await cache.aset("moved", "old", tags=["tag"])
        assert await cache.aincr_version("moved") == 2
        assert await cache.aget("moved", version=2) == "old"
        assert await cache.ainvalidate_tag("tag") == 1

    asyncio.run(use())
    assert cache.get("moved", version=2) is None
    cache.get_or_set("made", lambda: cache.invalidate_tag("tag") or "old", tags=["tag"])
    assert cache.get("made") is None


@pytest.mark.parametrize("method", ["set", "add", "get_or_set"])
def test_an_unpicklable_value_raises_as_django_expects(django_cache: Any, method: str) -> None:
    with pytest.raises(pickle.PickleError) as raised:
        getattr(django_cache(OPTIONS={"on_error": "miss"}), method)("a", threading.Lock())
    assert isinstance(raised.value, SerializationError)


def test_with_on_error_miss_a_failing_cluster_is_an_empty_cache(django_cache: Any) -> None:
    quick = {"timeout": 0.2}
    with pytest.raises(Unavailable):
        django_cache(NOBODY, OPTIONS=quick).get("a")
    cache = django_cache(NOBODY, OPTIONS={**quick, "on_error": "miss"})
    assert cache.get_or_set("a", lambda: "made") == "made"


# --- hmac_key, on the client that all adapters have ---------------------------------------------


def test_every_kind_of_read_checks_the_signature(django_cache: Any) -> None:
    options = {"hmac_key": KEY, "on_error": "raise"}
    client = django_cache(OPTIONS=options).client
    client.set("a", b"ours")
    client.set_many({"b": b"ours"})
    client.add("c", b"ours")
    client.get_or_set("d", b"ours")
    client.set("e", b"ours", tags=["tag"])
    django_cache().client.set("forged", b"theirs")
    reads: list[Callable[[str], Any]] = [
        client.get,
        lambda key: client.gets(key).value,
        lambda key: client.get_many([key])[key],
    ]
    for read in reads:
        assert [*map(read, "abcde")] == [b"ours"] * 5
        with pytest.raises(SerializationError, match="not signed"):
            read("forged")
    assert client.get_or_set("a", b"made") == b"ours"
    assert client.get_or_set("forged", b"made") == b"made"


@pytest.mark.parametrize("stale", [0, 10])
def test_a_cached_function_reads_what_it_signed(django_cache: Any, stale: int) -> None:
    client, calls = django_cache(OPTIONS={"hmac_key": KEY}).client, []
    function = client.cached(60, key="made", stale=stale)(lambda: calls.append(1) or "made")
    assert [function(), function(), calls] == ["made", "made", [1]]


def test_only_integers_that_can_be_counted_are_unsigned(django_cache: Any) -> None:
    signed = django_cache(OPTIONS={"hmac_key": KEY, "on_error": "raise"})
    django_cache().set_many({"counter": 1, "huge": 2**64, "flag": True})
    assert signed.incr("counter") == signed.get("counter") == 2
    for key in ("huge", "flag"):
        with pytest.raises(SerializationError):
            signed.get(key)


def test_a_value_that_its_signature_makes_large_is_signed_as_a_whole(django_cache: Any) -> None:
    signed, value = django_cache(OPTIONS={"hmac_key": KEY}), bytes(MAX_VALUE_BYTES)
    signed.set("a", value)
    assert signed.get("a") == value
    with pytest.raises(SerializationError, match="not signed"):
        django_cache(OPTIONS={"hmac_key": KEY[::-1], "on_error": "raise"}).get("a")


def test_an_unsigned_value_is_absent_for_every_read(
    django_cache: Any, caplog: pytest.LogCaptureFixture
) -> None:
    django_cache().set("old", "theirs")
    cache = django_cache(OPTIONS={"hmac_key": KEY})
    cache.set("new", None)
    assert cache.get_many(["old", "new"]) == {"new": None}
    assert asyncio.run(cache.aget("old", "default")) == "default"
    assert "old" not in cache
    assert "new" in cache
    (warning,) = caplog.messages
    assert "not signed" in warning


def test_cachelib_does_not_add_over_an_unsigned_value(nodes: str, namespace: str) -> None:
    from tiercluster.contrib.cachelib import TierclusterCache

    url = f"tier://{nodes}/{namespace}?timeout={WAIT_TIMEOUT_S}"
    TierclusterCache(url).set("a", "old")
    cache = TierclusterCache(url, hmac_key=KEY)
    assert not cache.has("a")  # or Flask-Caching would take the miss for a cached None
    assert not cache.add("a", "new")  # The old value may be the lock of a process without a secret.
    assert TierclusterCache(url).get("a") == "old"


def test_the_secret_is_never_pickled() -> None:
    from tiercluster.contrib.settings import client_arguments

    with pytest.raises(SerializationError, match="hmac_key"):
        pickle.dumps(client_arguments({"hmac_key": KEY}, "shop"))


# --- cachelib, Flask-Caching --------------------------------------------------------------------


def test_a_timeout_of_0_never_expires_in_cachelib(nodes: str, namespace: str) -> None:
    pytest.importorskip("cachelib")
    from tiercluster.contrib.cachelib import TierclusterCache

    cache = TierclusterCache(nodes, namespace=namespace, timeout=WAIT_TIMEOUT_S, hmac_key=KEY)
    cache.set("a", None, timeout=0)
    assert cache.has("a")
    assert cache.inc("visits") == 1
    with Client(nodes, namespace=namespace, timeout=WAIT_TIMEOUT_S) as client:
        assert client.ttl("a") == float("inf")
        assert 0 < (client.ttl("visits") or 0) <= 300


@pytest.mark.parametrize("number", [2**63 - 1, 2**63, -(2**63) - 1, 2**20_000], ids="abcd")
def test_cachelib_stores_integers_of_any_size(nodes: str, namespace: str, number: int) -> None:
    pytest.importorskip("cachelib")
    from tiercluster.contrib.cachelib import TierclusterCache

    cache = TierclusterCache(nodes, namespace=namespace, timeout=WAIT_TIMEOUT_S)
    assert cache.set("a", number)
    assert cache.get("a") == number


def test_flask_caching_loads_the_backend_by_its_path(nodes: str, namespace: str) -> None:
    flask = pytest.importorskip("flask")
    flask_caching = pytest.importorskip("flask_caching")
    app, calls = flask.Flask("shop"), []
    own = {"nodes": nodes, "namespace": namespace, "timeout": WAIT_TIMEOUT_S}
    path = "tiercluster.contrib.flask.TierclusterCache"
    cache = flask_caching.Cache(app, config={"CACHE_TYPE": path, "CACHE_OPTIONS": own})

    @app.get("/")
    @cache.cached()
    def front() -> str:
        calls.append(1)
        return "front"

    assert [app.test_client().get("/").text for _ in range(2)] == ["front", "front"]
    assert len(calls) == 1


# --- requests-cache -----------------------------------------------------------------------------


def test_expired_responses_leave_the_cluster(
    nodes: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("requests_cache")
    from requests_cache.models import CachedResponse

    from tiercluster.contrib.requests_cache import TierclusterCache

    client = {"timeout": WAIT_TIMEOUT_S, "hmac_key": KEY}
    cache = TierclusterCache(namespace, nodes, client=client, ttl_offset=10)
    cache.responses["a"] = CachedResponse(status_code=200)
    cache.redirects["b"] = "a"
    assert cache.get_response("b").status_code == 200
    cache.clear()
    assert cache.get_response("b") is None
    cache.responses["a"] = CachedResponse(status_code=200)
    monkeypatch.setattr("tiercluster.cluster.large.upload.DISK_SHARE", 0.0)
    cache.responses["a"] = CachedResponse(status_code=200, content=bytes(9 * 2**20))
    assert cache.get_response("a") is None, "too large to cache, and the older one is outdated"


def client_of(adapter: Any) -> Any:
    return adapter._client  # noqa: SLF001 - no framework has a call that shows its connections


def test_a_session_that_closes_its_backend_breaks_no_call_of_another(
    nodes: str, namespace: str
) -> None:
    pytest.importorskip("requests_cache")
    from tiercluster.contrib.requests_cache import TierclusterCache

    cache = TierclusterCache(namespace, nodes, timeout=WAIT_TIMEOUT_S)
    in_use = client_of(cache.redirects)
    connection = connection_of(in_use)
    cache.close()
    assert in_use.set("a", "b")
    del in_use
    assert connection.is_closed


def test_a_closed_backend_remembers_its_unconfirmed_deletes() -> None:
    pytest.importorskip("requests_cache")
    from tiercluster.contrib.requests_cache import TierclusterCache

    cache: Any = TierclusterCache(nodes=NOBODY, timeout=0.01, on_error="miss")
    assert cache.responses.get("k") is None
    cache.responses.bulk_delete(["k"])
    cache.close()
    assert client_of(cache.responses).stats().unconfirmed == 1
