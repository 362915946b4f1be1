"""Behaviour that each framework's users rely on but its own suite (`upstream`) does not test.

All on one node, and thus in one file: a worker of pytest-xdist starts it once."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from tests.harness.process import PATIENCE_S
from tiercluster import Client
from tiercluster.errors import SerializationError, Unavailable

KEY, OTHER_KEY = "a secret of the application", "a secret of somebody else"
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
        own = {"namespace": namespace, "timeout": PATIENCE_S}
        return TierclusterCache(location, {**params, "OPTIONS": own | params.get("OPTIONS", {})})

    return make


def test_a_timeout_of_0_is_not_cached_by_django_and_none_is_for_ever(django_cache: Any) -> None:
    cache = django_cache(TIMEOUT=100)
    cache.set("over", 1, timeout=0)
    cache.set("always", 1, timeout=None)
    cache.set("shortly", 1)
    assert cache.get("over") is None
    assert cache.ttl("always") is None
    assert 0 < cache.ttl("shortly") <= 100
    assert cache.ttl("absent") == 0


def test_django_counts_only_what_exists(django_cache: Any) -> None:
    cache = django_cache()
    with pytest.raises(ValueError, match="visits"):
        cache.incr("visits")
    cache.set("visits", 1, timeout=50)
    assert cache.incr("visits") == 2
    assert cache.ttl("visits") <= 50


def test_a_version_moves_with_the_time_it_has_left(django_cache: Any) -> None:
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


def test_a_lock_of_django_is_held_by_one(django_cache: Any) -> None:
    cache = django_cache()
    with cache.lock("import"):
        assert not cache.lock("import", blocking_timeout=0).acquire()
    assert cache.lock("import", blocking_timeout=0).acquire()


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
    assert django_cache()._client is django_cache()._client
    assert django_cache()._client is not django_cache(OPTIONS={"timeout": 1.0})._client


def test_long_keys_are_shortened_and_stay_apart(django_cache: Any) -> None:
    cache = django_cache()
    start = "é" * 2000
    with pytest.warns(match="memcached"):
        cache.set_many({f"{start}a": 1, f"{start}b": 2})
    with pytest.warns(match="memcached"):
        assert cache.get(f"{start}a") == 1


def test_a_cluster_that_fails_is_an_empty_cache_if_asked_for(django_cache: Any) -> None:
    quick = {"timeout": 0.2}
    with pytest.raises(Unavailable):
        django_cache(NOBODY, OPTIONS=quick).get("a")
    cache = django_cache(NOBODY, OPTIONS={**quick, "on_error": "miss"})
    assert cache.get_or_set("a", lambda: "made") == "made"


# --- signed pickle, for all ---------------------------------------------------------------------


def test_only_what_the_application_signed_is_unpickled(django_cache: Any) -> None:
    signed = django_cache(OPTIONS={"hmac_key": KEY})
    signed.set("a", {1, 2})
    assert signed.get("a") == {1, 2}
    with pytest.raises(SerializationError):
        django_cache(OPTIONS={"hmac_key": OTHER_KEY}).get("a")
    django_cache().set("forged", {1, 2})  # pickled by somebody without the key
    with pytest.raises(SerializationError):
        signed.get("forged")


def test_a_new_hmac_key_still_reads_what_the_old_one_signed(django_cache: Any) -> None:
    django_cache(OPTIONS={"hmac_key": KEY}).set("a", "old")
    assert django_cache(OPTIONS={"hmac_key": [OTHER_KEY, KEY]}).get("a") == "old"


@pytest.mark.parametrize("key", ["", "short", []])
def test_a_weak_hmac_key_is_refused(django_cache: Any, key: Any) -> None:
    with pytest.raises(ValueError, match="at least 16 bytes"):
        django_cache(OPTIONS={"hmac_key": key})


# --- cachelib, Flask-Caching --------------------------------------------------------------------


def test_a_timeout_of_0_is_for_ever_in_cachelib(nodes: str, namespace: str) -> None:
    pytest.importorskip("cachelib")
    from tiercluster.contrib.cachelib import TierclusterCache

    cache = TierclusterCache(nodes, namespace=namespace, timeout=PATIENCE_S, hmac_key=KEY)
    cache.set("a", None, timeout=0)
    assert cache.has("a")
    assert cache.inc("visits") == 1
    with Client(nodes, namespace=namespace, timeout=PATIENCE_S) as client:
        assert client.ttl("a") == float("inf")
        assert 0 < (client.ttl("visits") or 0) <= 300


def test_flask_caching_loads_the_backend_by_its_path(nodes: str, namespace: str) -> None:
    flask = pytest.importorskip("flask")
    flask_caching = pytest.importorskip("flask_caching")
    app, calls = flask.Flask("shop"), []
    own = {"nodes": nodes, "namespace": namespace, "timeout": PATIENCE_S}
    path = "tiercluster.contrib.flask.TierclusterCache"
    cache = flask_caching.Cache(app, config={"CACHE_TYPE": path, "CACHE_OPTIONS": own})

    @app.get("/")
    @cache.cached()
    def front() -> str:
        calls.append(1)
        return "front"

    assert [app.test_client().get("/").text for _ in range(2)] == ["front", "front"]
    assert len(calls) == 1


# --- dogpile.cache ------------------------------------------------------------------------------


def test_what_one_process_makes_for_dogpile_is_locked_for_all(nodes: str, namespace: str) -> None:
    dogpile = pytest.importorskip("dogpile.cache")
    own = {"nodes": nodes, "namespace": namespace, "timeout": PATIENCE_S, "distributed_lock": True}
    here, elsewhere = (
        dogpile.make_region().configure("tiercluster", arguments=own) for _ in range(2)
    )
    assert here.get_or_create("key", lambda: elsewhere.key_is_locked("key")) is True
    assert elsewhere.get("key") is True
    assert not elsewhere.key_is_locked("key")


# --- asyncio ------------------------------------------------------------------------------------


def _run(use: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(use())  # type: ignore[arg-type]


def test_a_ttl_of_0_is_for_ever_in_aiocache(nodes: str, namespace: str) -> None:
    pytest.importorskip("aiocache")
    from tiercluster.contrib.aiocache import TierclusterCache

    async def use() -> None:
        client = {"namespace": namespace, "timeout": PATIENCE_S}
        async with TierclusterCache(nodes, client=client, timeout=PATIENCE_S) as cache:
            await cache.set("a", [1], ttl=0)
            assert await cache.get("a") == [1]
            assert await cache.raw("ttl", "a") == float("inf")
            await cache.set("visits", 3)
            assert await cache.increment("visits") == 4

    _run(use)


def test_tags_of_cashews_invalidate_what_they_name(nodes: str, namespace: str) -> None:
    cashews = pytest.importorskip("cashews")
    import tiercluster.contrib.cashews  # noqa: F401 - registers the scheme

    async def use() -> None:
        cache = cashews.Cache()
        cache.setup(f"tier://{nodes}/{namespace}?timeout={PATIENCE_S}", suppress=False)
        cache.register_tag("user", "user:{id}")
        await cache.set("user:1", {"name": "Ada"}, tags=["user"])
        await cache.delete_tags("user")
        assert await cache.get("user:1") is None
        await cache.close()

    _run(use)


def test_cashews_goes_on_without_the_cluster(namespace: str) -> None:
    pytest.importorskip("cashews")
    from cashews import CacheBackendInteractionError

    from tiercluster.contrib.cashews import TierclusterBackend

    async def use() -> None:
        backend = TierclusterBackend(f"tier://{NOBODY}/{namespace}", timeout=0.2)
        assert await backend.get("a", default="no") == "no"
        assert await backend.set_lock("a", "me", 1) is False
        with pytest.raises(CacheBackendInteractionError):
            await backend.ping()

    _run(use)


# --- requests-cache, limits ---------------------------------------------------------------------


def test_expired_responses_leave_the_cluster(nodes: str, namespace: str) -> None:
    pytest.importorskip("requests_cache")
    from requests_cache.models import CachedResponse

    from tiercluster.contrib.requests_cache import TierclusterCache

    client = {"timeout": PATIENCE_S, "hmac_key": KEY}
    cache = TierclusterCache(namespace, nodes, client=client, ttl_offset=10)
    cache.responses["a"] = CachedResponse(status_code=200)
    cache.redirects["b"] = "a"
    assert cache.get_response("b").status_code == 200
    cache.clear()
    assert cache.get_response("b") is None
    cache.responses["a"] = CachedResponse(status_code=200)
    cache.responses["a"] = CachedResponse(status_code=200, content=bytes(9 * 2**20))
    assert cache.get_response("a") is None, "too large to cache, and the older one is outdated"


@pytest.mark.parametrize(
    "strategy",
    ["FixedWindowRateLimiter", "MovingWindowRateLimiter", "SlidingWindowCounterRateLimiter"],
)
def test_many_threads_get_no_more_than_the_limit(nodes: str, namespace: str, strategy: str) -> None:
    limits = pytest.importorskip("limits")
    from limits import strategies

    import tiercluster.contrib.limits  # noqa: F401 - registers the scheme

    storage = limits.storage.storage_from_string(f"tier://{nodes}/{namespace}", timeout=PATIENCE_S)
    limiter, limit, allowed = getattr(strategies, strategy)(storage), limits.parse("7/day"), []

    def hit() -> None:
        allowed.extend(limiter.hit(limit, "ada") for _ in range(5))

    threads = [threading.Thread(target=hit) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sum(allowed) == 7
