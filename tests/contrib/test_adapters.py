"""Behaviour that each framework's users rely on but its own suite (`upstream`) does not test.

All on one node, and thus in one file: a worker of pytest-xdist starts it once."""

from __future__ import annotations

import asyncio
import importlib
import pickle
import threading
import time
import weakref
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster import Client
from tiercluster.client.setup import api_of, connection_of
from tiercluster.errors import SerializationError, Unavailable, ValueTooLarge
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


def test_a_django_lock_has_one_holder(django_cache: Any) -> None:
    cache = django_cache()
    with cache.lock("import"):
        assert not cache.lock("import", blocking_timeout=0).acquire()
    assert cache.lock("import", blocking_timeout=0).acquire()


def test_the_tuning_arguments_of_django_redis_are_accepted(django_cache: Any) -> None:
    cache = django_cache()
    with cache.lock("import", timeout=50, sleep=0.1):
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


def test_blocking_and_async_methods_share_one_near_cache(django_cache: Any) -> None:
    cache = django_cache(OPTIONS={"near_cache": 10})

    async def use() -> None:
        for number in range(50):
            cache.set("a", number)
            assert await cache.aget("a") == number
            await cache.aset("a", -number)
            assert cache.get("a") == -number
        assert (await cache.aclient.stats()).near_misses == cache.client.stats().near_misses == 100

    asyncio.run(use())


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


@pytest.mark.parametrize("near_cache", [0, 10])
def test_every_kind_of_read_checks_the_signature(django_cache: Any, near_cache: int) -> None:
    options = {"hmac_key": KEY, "near_cache": near_cache, "on_error": "raise"}
    client = django_cache(OPTIONS=options).client
    client.set("a", b"ours")
    client.set_many({"b": b"ours"})
    client.add("c", b"ours")
    client.pipeline().set("d", b"ours").execute()
    client.set("e", b"ours", tags=["tag"])
    django_cache().client.set("forged", b"theirs")
    reads: list[Callable[[str], Any]] = [
        client.get,
        lambda key: client.gets(key).value,
        lambda key: client.get_many([key])[key],
        lambda key: client.pipeline().get(key).execute()[0],
    ]
    for read in reads * 2:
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


def test_cachelib_adds_over_an_unsigned_value(nodes: str, namespace: str) -> None:
    from tiercluster.contrib.cachelib import TierclusterCache

    url = f"tier://{nodes}/{namespace}?timeout={WAIT_TIMEOUT_S}"
    TierclusterCache(url).set("a", "old")
    cache = TierclusterCache(url, hmac_key=KEY)
    assert not cache.has("a")  # or Flask-Caching would take the miss for a cached None
    assert cache.add("a", "new")
    assert not cache.add("a", "newer")
    assert cache.get("a") == "new"


def test_cashews_deletes_a_tag_that_an_old_secret_has_signed(nodes: str, namespace: str) -> None:
    import cashews

    import tiercluster.contrib.cashews  # noqa: F401 - registers the scheme

    async def use(secret: str) -> None:
        cache = cashews.Cache()
        cache.setup(f"tier://{nodes}/{namespace}?timeout={WAIT_TIMEOUT_S}", hmac_key=secret)
        await cache.delete_tags("tag")
        assert await cache.get("a") is None
        await cache.set("a", "value", expire=60, tags=["tag"])

    for secret in (KEY[::-1], KEY, KEY):
        asyncio.run(use(secret))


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


# --- dogpile.cache ------------------------------------------------------------------------------


def test_dogpiles_distributed_lock_excludes_other_processes(nodes: str, namespace: str) -> None:
    dogpile = pytest.importorskip("dogpile.cache")
    own = {
        "nodes": nodes,
        "namespace": namespace,
        "timeout": WAIT_TIMEOUT_S,
        "distributed_lock": True,
    }
    here, elsewhere = (
        dogpile.make_region().configure("tiercluster", arguments=own) for _ in range(2)
    )
    assert here.get_or_create("key", lambda: elsewhere.key_is_locked("key")) is True
    assert elsewhere.get("key") is True
    assert not elsewhere.key_is_locked("key")


def test_dogpile_says_which_arguments_it_ignores(caplog: pytest.LogCaptureFixture) -> None:
    dogpile = pytest.importorskip("dogpile.cache")
    dogpile.make_region().configure("tiercluster", arguments={"hmac_kye": KEY})
    assert "hmac_kye" in caplog.text
    assert KEY not in caplog.text


# --- asyncio ------------------------------------------------------------------------------------


def _run(use: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(use())  # type: ignore[arg-type]


def test_a_ttl_of_0_never_expires_in_aiocache(nodes: str, namespace: str) -> None:
    pytest.importorskip("aiocache")
    from tiercluster.contrib.aiocache import TierclusterCache

    async def use() -> None:
        client = {"namespace": namespace, "timeout": WAIT_TIMEOUT_S}
        async with TierclusterCache(nodes, client=client, timeout=WAIT_TIMEOUT_S) as cache:
            await cache.set("a", [1], ttl=0)
            assert await cache.get("a") == [1]
            assert await cache.raw("ttl", "a") == float("inf")
            await cache.set("visits", 3)
            assert await cache.increment("visits") == 4

    _run(use)


def test_cashews_tags_invalidate_their_values(nodes: str, namespace: str) -> None:
    cashews = pytest.importorskip("cashews")
    import tiercluster.contrib.cashews  # noqa: F401 - registers the scheme

    async def use() -> None:
        cache = cashews.Cache()
        cache.setup(f"tier://{nodes}/{namespace}?timeout={WAIT_TIMEOUT_S}", suppress=False)
        cache.register_tag("user", "user:{id}")
        await cache.set("user:1", {"name": "Ada"}, tags=["user"])
        await cache.delete_tags("user")
        assert await cache.get("user:1") is None
        await cache.close()

    _run(use)


@pytest.fixture
def tagged(nodes: str, namespace: str) -> Callable[[], Any]:
    """Makes a cache of cashews with a client of its own, as in another process."""
    cashews = pytest.importorskip("cashews")
    import tiercluster.contrib.cashews  # noqa: F401 - registers the scheme

    def make() -> Any:
        cache = cashews.Cache()
        cache.setup(f"tier://{nodes}/{namespace}?timeout={WAIT_TIMEOUT_S}")
        return cache

    return make


def test_a_tag_has_the_keys_of_all_tasks_and_clients(tagged: Any) -> None:
    async def use() -> None:
        caches, keys = [tagged() for _ in range(4)], [f"page:{n}" for n in range(600)]
        sets = [caches[n % 4].set(key, "old", tags=["pages"]) for n, key in enumerate(keys)]
        await asyncio.gather(*sets)
        assert await caches[0].get_many(*keys) == ("old",) * len(keys)
        await caches[0].delete_tags("pages")
        assert not any(await caches[0].get_many(*keys))

    _run(use)


@pytest.mark.parametrize(
    ("expires", "left"), [((900, 60), 900), ((60, 900), 900), ((60, None), -1), ((None, 60), -1)]
)
def test_a_tag_lives_as_long_as_its_last_key(tagged: Any, expires: Any, left: int) -> None:
    async def use() -> None:
        cache = tagged()
        for key, expire in zip("ab", expires, strict=True):
            await cache.set(key, "old", expire=expire, tags=["pages"])
        assert await cache.get_expire("_tag:pages") == pytest.approx(left, rel=0.1)

    _run(use)


def test_a_tag_drops_only_keys_without_a_value_whatever_the_clock_says(
    tagged: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    from tiercluster.contrib import cashews

    async def use() -> None:
        cache, later = tagged(), time.time() + 3600
        await cache.set("short", "old", expire=50, tags=["pages"])
        await cache.set("long", "old", expire=200, tags=["pages"])
        await cache.set_raw("short", "ended", ttl=0)
        monkeypatch.setattr(cashews, "time", SimpleNamespace(time=lambda: later))
        await cache.set("new", "old", tags=["pages"])
        assert sorted(await cache.set_pop("_tag:pages")) == ["long", "new"]

    _run(use)


def test_a_value_is_deleted_if_it_cannot_be_added_to_its_tag(
    tagged: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def use() -> None:
        monkeypatch.setattr("tiercluster.values.serialization.MAX_VALUE_BYTES", 1000)
        cache = tagged()
        monkeypatch.setattr("tiercluster.cluster.large.upload.DISK_SHARE", 0.0)
        await cache.set_add("_tag:full", "x" * 900)
        with pytest.raises(ValueTooLarge):
            await cache.set("a" * 100, "old", tags=["full"])
        assert await cache.get("a" * 100) is None
        monkeypatch.setattr("tiercluster.contrib.procedures.MAX_TRIES", 0)
        await cache.set("b", "old", tags=["contended"])
        assert await cache.get("b") is None

    _run(use)


def test_a_key_leaves_its_tag_only_with_its_value(tagged: Any) -> None:
    async def use() -> None:
        cache = tagged()
        await cache.set("a", "stored again", tags=["pages"])
        await cache.set_remove("_tag:pages", "a")  # the late second half of a delete
        assert await cache.set_pop("_tag:pages") == ["a"]  # a delete_tags that gets no further
        assert await cache.get("a") is None

    _run(use)


def test_a_cancelled_task_removes_no_other_tasks_key_from_a_tag(tagged: Any) -> None:
    async def use() -> None:
        cache = tagged()
        first, second = (asyncio.create_task(cache.set_add("_tag:pages", key)) for key in "ab")
        await cache.init()
        await asyncio.sleep(0)
        first.cancel()
        await second
        assert sorted(await cache.set_pop("_tag:pages")) == ["a", "b"]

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
        for invalidate in (backend.set_pop("_tag:pages"), backend.delete_match("page:*")):
            with pytest.raises(CacheBackendInteractionError):
                await invalidate

    _run(use)


# --- requests-cache, limits ---------------------------------------------------------------------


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


@pytest.mark.parametrize(
    "strategy",
    ["FixedWindowRateLimiter", "MovingWindowRateLimiter", "SlidingWindowCounterRateLimiter"],
)
def test_many_threads_get_no_more_than_the_limit(nodes: str, namespace: str, strategy: str) -> None:
    limits = pytest.importorskip("limits")
    from limits import strategies

    import tiercluster.contrib.limits  # noqa: F401 - registers the scheme

    storage = limits.storage.storage_from_string(
        f"tier://{nodes}/{namespace}", timeout=WAIT_TIMEOUT_S
    )
    limiter, limit, allowed = getattr(strategies, strategy)(storage), limits.parse("7/day"), []

    def hit() -> None:
        allowed.extend(limiter.hit(limit, "ada") for _ in range(5))

    threads = [threading.Thread(target=hit) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sum(allowed) == 7


@pytest.mark.parametrize("step_s", [-3600, 3600])
@pytest.mark.parametrize(
    "strategy",
    ["FixedWindowRateLimiter", "MovingWindowRateLimiter", "SlidingWindowCounterRateLimiter"],
)
def test_a_step_of_the_wall_clock_neither_resets_nor_prolongs_a_limit(
    nodes: str, namespace: str, strategy: str, step_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = pytest.importorskip("limits")
    from limits import strategies

    from tiercluster.contrib import limits as adapter

    storage = adapter.TierclusterStorage(f"tier://{nodes}/{namespace}", timeout=WAIT_TIMEOUT_S)
    limiter, limit = getattr(strategies, strategy)(storage), limits.parse("3 per 10 minutes")
    assert [limiter.hit(limit, "ada") for _ in range(2)] == [True, True]
    stepped = SimpleNamespace(time=lambda: time.time() + step_s)
    for module in (adapter, strategies):
        monkeypatch.setattr(module, "time", stepped)
    assert limiter.get_window_stats(limit, "ada").remaining == 1
    assert [limiter.hit(limit, "ada") for _ in range(2)] == [True, False]
    assert 0 < limiter.get_window_stats(limit, "ada").reset_time - stepped.time() <= 601


def test_hundreds_of_tasks_share_a_moving_window(nodes: str, namespace: str) -> None:
    limits = pytest.importorskip("limits")
    from limits.aio.strategies import MovingWindowRateLimiter

    from tiercluster.contrib.limits import AsyncTierclusterStorage

    async def use() -> None:
        storage = AsyncTierclusterStorage(
            f"async+tier://{nodes}/{namespace}", timeout=WAIT_TIMEOUT_S
        )
        limiter, limit = MovingWindowRateLimiter(storage), limits.parse("280/day")
        assert sum(await asyncio.gather(*(limiter.hit(limit, "ada") for _ in range(300)))) == 280

    asyncio.run(use())


# --- closing ------------------------------------------------------------------------------------


def _closable(kind: str, url: str) -> tuple[Any, Any, Callable[[], Awaitable[Any]]]:
    """A cache for asyncio, its client, and how its framework closes it."""
    pytest.importorskip(kind)
    module = importlib.import_module(f"tiercluster.contrib.{kind}")
    if kind == "fastapi":
        owner = module.TierclusterCache(url)

        async def live() -> None:
            async with owner.lifespan(None):
                pass

        return owner.client, owner.client, live
    is_cashews = kind == "cashews"
    cache = module.TierclusterBackend(url) if is_cashews else module.TierclusterCache(url)
    cache.timeout = None
    return cache, client_of(cache), cache.close


@pytest.mark.parametrize("kind", ["aiocache", "cashews", "fastapi"])
def test_connections_are_closed_after_the_calls_of_other_tasks(
    kind: str, nodes: str, namespace: str
) -> None:
    async def use() -> None:
        cache, client, close = _closable(
            kind, f"tier://{nodes}/{namespace}?timeout={WAIT_TIMEOUT_S}"
        )
        await cache.set("k", 1)
        (session,) = connection_of(client).sessions()
        calls = [asyncio.create_task(cache.get("k")) for _ in range(3)]
        await asyncio.sleep(0)
        calls.pop().cancel()
        await close()
        assert await asyncio.gather(*calls) == [1, 1]
        assert session.is_closed
        assert connection_of(client).router is not None, "the seeds may be gone by the next call"

    _run(use)


@pytest.mark.parametrize("kind", ["aiocache", "cashews"])
def test_a_closed_cache_remembers_its_unconfirmed_deletes(kind: str) -> None:
    async def use() -> None:
        cache, _, close = _closable(kind, f"tier://{NOBODY}?timeout=0.01&on_error=miss")
        await cache.delete("k")
        await close()
        assert (await client_of(cache).stats()).unconfirmed == 1

    _run(use)


def test_a_closed_backend_remembers_its_unconfirmed_deletes_and_ends_its_near_cache() -> None:
    pytest.importorskip("requests_cache")
    from tiercluster.contrib.requests_cache import TierclusterCache

    before = set(threading.enumerate())
    cache: Any = TierclusterCache(nodes=NOBODY, timeout=0.01, on_error="miss", near_cache=1)
    assert cache.responses.get("k") is None
    cache.responses.bulk_delete(["k"])
    near = api_of(client_of(cache.responses)).near
    feed = weakref.ref(near._own.feed)  # noqa: SLF001 - only memory shows it
    (thread,) = (t for t in set(threading.enumerate()) - before if t.name == "tiercluster-near")
    cache.close()
    assert client_of(cache.responses).stats().unconfirmed == 1
    thread.join(WAIT_TIMEOUT_S)
    assert feed() is None


def test_a_secret_in_the_environment_leaves_fastapi_an_ordinary_client(
    nodes: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    from tiercluster.contrib.fastapi import TierclusterCache

    monkeypatch.setenv("TIERCLUSTER_HMAC_KEY", KEY)
    url = f"tier://{nodes}/{namespace}?timeout={WAIT_TIMEOUT_S}"
    with Client.from_url(url) as job:
        job.set("report", "ready")
    assert asyncio.run(TierclusterCache(url).client.get("report")) == "ready"
    assert asyncio.run(TierclusterCache(url, serializer="pickle").client.get("report")) is None
    assert asyncio.run(TierclusterCache(url, hmac_key=KEY).client.get("report")) is None
