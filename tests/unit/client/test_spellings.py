"""Durations, sizes and directories are written the same way wherever they are taken."""

from __future__ import annotations

from datetime import timedelta
from inspect import signature
from pathlib import Path
from typing import Any

import pytest
from click import BadParameter

from tiercluster import AsyncClient, Client, async_local, local
from tiercluster.cli.options import Location
from tiercluster.cli.run.config import SETTINGS
from tiercluster.client.setup import ClientOptions, api_of
from tiercluster.memoize.calls.options import CachedOptions


@pytest.mark.parametrize("hour", ["1h", timedelta(hours=1)])
def test_every_duration_and_size_may_have_a_unit(tmp_path: Path, hour: Any) -> None:
    with local(tmp_path, size="64M", default_ttl=hour, timeout=hour) as cache:
        cache.set("default", 1, cost=hour)
        cache.get_or_set("locked", 1, hour, lock=hour)
        with cache.open("file", "wb", hour, size="1K") as file:
            file.write(b"x")
        function = cache.cached(hour, key="stale", stale=hour, lock=hour)(lambda: 1)
        function()
        assert function.prune(older_than=hour) == 0
        hours = [round(cache.ttl(key) / 3600, 1) for key in ("default", "locked", "file", "stale")]
        assert hours == [1, 1, 1, 2]


def test_urls_and_the_settings_of_a_node_take_units() -> None:
    with Client.from_url("tier://h:1?timeout=500ms&default_ttl=1d") as client:
        options = api_of(client).options
    assert (options.timeout, options.default_ttl) == (0.5, 86_400)
    assert SETTINGS["stop_grace_s"].read("2m") == 120
    assert SETTINGS["hot.size"].read("2G") == 2**31


@pytest.mark.parametrize("option", ["ttl", "stale", "lock"])
def test_a_malformed_duration_is_named_at_decoration(option: str) -> None:
    with Client() as client, pytest.raises(ValueError, match=f"(?i){option}: '1M' is not a dur"):
        client.cached(**{option: "1M"})(lambda: 1)


def test_type_checkers_are_told_of_every_option() -> None:
    assert signature(Client).parameters.keys() == ClientOptions.__annotations__.keys()
    for kind in (Client, AsyncClient):
        options = signature(kind.cached).parameters.keys() - {"self", "function_or_ttl"}
        assert options == CachedOptions.__annotations__.keys()


@pytest.mark.parametrize(
    "url", ["s3://me:secret@team/a", "tier://h:1", "simplecache::gs://a", Path("s3://team/a")]
)
def test_a_url_is_no_directory(url: Any) -> None:
    for take in (
        local,
        async_local,
        lambda url: Client(disk_cache=url),
        lambda url: SETTINGS["cold_dir"].read(str(url)),
        Location(),
    ):
        with pytest.raises((ValueError, BadParameter), match=r"^[\w:]+://\.\.\. is a URL"):
            take(url)


@pytest.mark.parametrize("path", ["C:/cache", "./s3:/a", "runs/12:30", "run:1"])
def test_a_directory_may_have_a_colon(path: str) -> None:
    assert Location()(path) == Path(path)
