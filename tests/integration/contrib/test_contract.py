"""What every adapter promises, whatever its framework: one set-up, and `hmac_key`."""

from __future__ import annotations

import pickle
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster import Client
from tiercluster.contrib.settings import client_for_bytes, is_directory
from tiercluster.errors import SerializationError

KEY, OTHER_KEY = "a secret of the application", "a secret of somebody else"
NOBODY = "127.0.0.1:1"
VALUE = "a value"

pytestmark = pytest.mark.filterwarnings("ignore:Cache key will cause errors if used with memcached")


@dataclass
class Cache:
    """An adapter through its framework's calls. ``read`` gives something false for a miss."""

    write: Callable[[str], Any]
    read: Callable[[str], Any]
    close: Callable[[], Any] = lambda: None  # the framework has no such call


def _django(url: str, secrets: tuple[str, ...] = ("",), **options: Any) -> Cache:
    from django.conf import LazySettings, settings

    from tiercluster.contrib.django import TierclusterCache

    if not settings.configured:
        settings.configure()
    project = LazySettings()
    project.configure(SECRET_KEY=secrets[0], SECRET_KEY_FALLBACKS=secrets[1:])
    with patch("tiercluster.contrib.django.settings", project):
        cache = TierclusterCache("", {"OPTIONS": {"url": url, **options}})
    return Cache(lambda key: cache.set(key, VALUE), cache.get, cache.close)


def _cachelib(url: str, **options: Any) -> Cache:
    from tiercluster.contrib.cachelib import TierclusterCache

    cache = TierclusterCache(url=url, **options)
    return Cache(lambda key: cache.set(key, VALUE), cache.get)


def _flask_caching(url: str, **options: Any) -> Cache:
    from flask import Flask
    from flask_caching import Cache as FlaskCache

    path = "tiercluster.contrib.flask.TierclusterCache"
    config = {"CACHE_TYPE": path, "CACHE_OPTIONS": {"url": url, **options}}
    cache = FlaskCache(Flask("shop"), config=config)
    return Cache(lambda key: cache.set(key, VALUE), cache.get)


def _requests_cache(url: str, **options: Any) -> Cache:
    from requests_cache.models import CachedResponse

    from tiercluster.contrib.requests_cache import TierclusterCache

    cache = TierclusterCache(url=url, **options)
    write = cache.responses.__setitem__
    return Cache(
        lambda key: write(key, CachedResponse(status_code=200)), cache.get_response, cache.close
    )


# Each adapter, with options that its framework's own backends accept.
ADAPTERS: dict[Callable[..., Cache], dict[str, Any]] = {
    _django: {"MAX_ENTRIES": 1000, "CULL_FREQUENCY": 2},
    _cachelib: {"key_prefix": None, "threshold": 10, "check_connection": True},
    _flask_caching: {"key_prefix": lambda: "tenant:", "threshold": 10},
    _requests_cache: {"ttl": False, "decode_content": False},
}


class Adapter:
    """Makes caches of one kind, by default on the test's node and namespace."""

    def __init__(self, make: Callable[..., Cache], url: str) -> None:
        self.usual_options = ADAPTERS[make]
        self._make = make
        self._url = url

    def __call__(self, url: str = "", **options: Any) -> Cache:
        return self.at(f"{url or self._url}?timeout={WAIT_TIMEOUT_S}", **options)

    def at(self, location: str | Path, **options: Any) -> Cache:
        return self._make(location, **options)


@pytest.fixture(params=ADAPTERS, ids=lambda make: make.__name__[1:])
def adapter(request: pytest.FixtureRequest, nodes: str, namespace: str) -> Adapter:
    pytest.importorskip(request.param.__name__[1:])
    return Adapter(request.param, f"tier://{nodes}/{namespace}")


class AsItIs:
    dumps = loads = staticmethod(bytes)


@pytest.fixture
def stranger(nodes: str, namespace: str) -> Iterator[Client]:
    """Reaches the cluster, but has no secret."""
    with Client(nodes, namespace=namespace, serializer=AsItIs, timeout=WAIT_TIMEOUT_S) as client:
        yield client


def _is_refused(cache: Cache, key: str) -> bool:
    with suppress(SerializationError):
        return not cache.read(key)
    return True


# --- the set-up -----------------------------------------------------------------------------------


@pytest.mark.slow_after_first
def test_the_url_names_the_nodes_and_the_namespace(
    adapter: Adapter, stranger: Client, nodes: str, namespace: str
) -> None:
    adapter().write("k")
    assert len(list(stranger.scan())) == 1
    assert adapter().read("k")
    assert not adapter(f"tier://{nodes}/{namespace}-blog").read("k")


def test_an_option_overrides_the_url(adapter: Adapter, nodes: str, namespace: str) -> None:
    adapter(f"tier://{NOBODY}/other", nodes=nodes, namespace=namespace).write("k")
    assert adapter().read("k")


def test_the_options_of_the_frameworks_own_backends_are_accepted(adapter: Adapter) -> None:
    cache = adapter(**adapter.usual_options)
    for key in ("k", "k" * 2000):
        cache.write(key)
        assert cache.read(key)


@pytest.mark.parametrize("key", ["", "é" * 2000], ids=["empty", "long"])
def test_keys_of_any_length_stay_apart(adapter: Adapter, key: str) -> None:
    cache = adapter()
    cache.write(key)
    assert cache.read(key)
    assert not cache.read(f"{key}a")


def test_a_cache_works_after_it_was_closed(adapter: Adapter) -> None:
    cache = adapter()
    for key in "ab":
        cache.write(key)
        cache.close()
        assert cache.read(key)


# --- a local cache --------------------------------------------------------------------------------


def test_only_what_is_clearly_a_path_is_a_directory() -> None:
    paths = [
        Path("cache"),
        "/var/cache",
        "./cache",
        "../cache",
        ".cache",
        "~/cache",
        "cache/django",
    ]
    others = ["cache", "cache:7701/shop", "[::1]:7701", "tier://a/b", "", None, ["a", "b"]]
    assert list(filter(is_directory, paths + others)) == paths


def test_a_directory_takes_the_place_of_the_url(adapter: Adapter, tmp_path: Path) -> None:
    cache = adapter.at(tmp_path, **adapter.usual_options)
    cache.write("k")
    cache.close()
    assert cache.read("k")
    assert adapter.at(str(tmp_path), **adapter.usual_options).read("k")
    assert not adapter.at(tmp_path / "other", **adapter.usual_options).read("k")


@pytest.fixture
def homeless(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", "/dev/null/state")


@pytest.mark.usefixtures("homeless")
def test_the_set_up_fails_if_pickles_cannot_be_signed(adapter: Adapter, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="Pass hmac_key, or set XDG_STATE_HOME"):
        adapter.at(tmp_path)
    adapter.at(tmp_path, hmac_key=KEY).write("k")


@pytest.mark.usefixtures("homeless")
def test_no_secret_is_needed_without_pickles(tmp_path: Path) -> None:
    with client_for_bytes(tmp_path, {}, "files") as client:
        assert client.set("k", b"")
    with pytest.raises(ValueError, match="hmac_key"):
        client_for_bytes(tmp_path, {"serializer": "pickle"}, "files")


@pytest.mark.usefixtures("homeless")
@pytest.mark.parametrize("adapter", [_django], indirect=True)
@pytest.mark.parametrize("is_local", [True, False])
def test_django_signs_with_its_secret_key(adapter: Adapter, tmp_path: Path, is_local: bool) -> None:
    make = partial(adapter.at, tmp_path) if is_local else adapter
    make(secrets=("old",)).write("k")
    assert make(secrets=("new", "old")).read("k")
    assert _is_refused(make(secrets=("new",)), "k")


def test_a_size_is_refused_for_a_cluster() -> None:
    with pytest.raises(ValueError, match="`size` is only for a cache in a local directory"):
        client_for_bytes(NOBODY, {"size": "1GiB"}, "files")


def test_a_directory_that_somebody_else_has_filled_is_not_trusted(
    adapter: Adapter, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    adapter.at(tmp_path / "theirs").write("k")
    shutil.copytree(tmp_path / "theirs", tmp_path / "ours")
    assert adapter.at(tmp_path / "ours").read("k")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state of another user"))
    assert _is_refused(adapter.at(str(tmp_path / "ours")), "k")


# --- hmac_key -------------------------------------------------------------------------------------


class Touches:
    def __init__(self, path: Path) -> None:
        self._path = path

    def __reduce__(self) -> Any:
        return Path.touch, (self._path,)


def test_nothing_unsigned_is_read_whatever_its_encoding(
    adapter: Adapter, stranger: Client, nodes: str, namespace: str, tmp_path: Path
) -> None:
    cache, attack = adapter(hmac_key=KEY), pickle.dumps(Touches(tmp_path / "ran"))
    cache.write("k")
    (name,) = stranger.scan()
    forgeries = [
        ("bytes", attack),
        ("pickle", Touches(tmp_path / "ran")),
        (AsItIs, bytes(33) + attack),
        ("cbor", [[2e10, 1]]),
        ("json", [[2e10, 1]]),
    ]
    for serializer, value in forgeries:
        with Client(
            nodes, namespace=namespace, serializer=serializer, timeout=WAIT_TIMEOUT_S
        ) as one:
            for tags in ((), ("tag",)):
                one.set(name, value, tags=tags)
                assert _is_refused(cache, "k"), (serializer, tags)
    assert not (tmp_path / "ran").exists()


def test_a_signed_value_counts_only_under_its_key_and_namespace(
    adapter: Adapter, stranger: Client, nodes: str, namespace: str
) -> None:
    cache = adapter(hmac_key=KEY)
    cache.write("root")
    (name,) = stranger.scan()
    stranger.set(name.replace("root", "eve"), stranger.get(name))
    stranger.namespaced(f"{namespace}-blog").set(name, stranger.get(name))
    assert cache.read("root")
    assert _is_refused(cache, "eve")
    assert _is_refused(adapter(f"tier://{nodes}/{namespace}-blog", hmac_key=KEY), "root")


def test_the_first_secret_signs_and_all_are_accepted(adapter: Adapter) -> None:
    both = adapter(hmac_key=[OTHER_KEY, KEY])
    adapter(hmac_key=KEY).write("old")
    both.write("new")
    assert both.read("old")
    assert adapter(hmac_key=OTHER_KEY).read("new")
    assert _is_refused(adapter(hmac_key=OTHER_KEY), "old")


def test_the_secret_of_the_environment_counts_like_the_option(
    adapter: Adapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    adapter(persist=False).write("unsigned")  # with equal options, Django would keep its client
    adapter(hmac_key=KEY).write("signed")
    monkeypatch.setenv("TIERCLUSTER_HMAC_KEY", KEY)
    assert _is_refused(adapter(), "unsigned")
    assert adapter().read("signed")


@pytest.mark.parametrize("old_secret", [None, OTHER_KEY], ids=["first", "rotated"])
def test_with_a_new_secret_an_old_value_misses_and_is_replaced(
    adapter: Adapter, old_secret: str | None
) -> None:
    adapter(hmac_key=old_secret).write("k")
    cache = adapter(hmac_key=KEY)
    assert not cache.read("k")
    cache.write("k")
    assert cache.read("k")


def test_a_weak_secret_is_refused(adapter: Adapter) -> None:
    for weak in ("", "short", [], [KEY, "short"], 2**200):
        with pytest.raises(ValueError, match="at least 16 bytes"):
            adapter(hmac_key=weak)
