"""A client is pickled as its settings, and without secrets."""

from __future__ import annotations

import marshal
import pickle
import re
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.harness.served_cluster import ServedCluster
from tiercluster import AsyncClient, Client
from tiercluster.client.setup import api_of, connection_of
from tiercluster.cluster.net.curve_keys import make_keys
from tiercluster.contrib.settings import client_arguments

from .client_world import copied


@pytest.mark.parametrize("serializer", ["json", marshal])
def test_the_copy_of_a_used_client_works_by_itself(single: ServedCluster, serializer: Any) -> None:
    with Client(single.address, timeout=60, serializer=serializer) as client:
        shop = client.namespaced("shop")
        shop.set("k", [1])
        shop.get("k")
        copy = copied(shop)
    with copy:
        assert (copy.namespace, copy.get("k")) == ("shop", [1])


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_pickle_has_all_settings_and_no_key(kind: Any, tmp_path: Path) -> None:
    for name in ("cluster", "client"):
        make_keys(tmp_path, name)
    settings = {"default_ttl": 5, "timeout": 2, "on_error": "miss"}
    client = kind("a:1,b:2", namespace="shop", serializer="json", credentials=tmp_path, **settings)
    copy = copied(client)
    assert type(copy) is kind
    of_copy, of_client = (
        replace(api_of(compared).options, values=None) for compared in (copy, client)
    )
    assert of_copy == of_client
    assert connection_of(copy).keys == connection_of(client).keys
    assert connection_of(client).keys.secret not in pickle.dumps(client)


def test_a_client_that_signs_is_not_pickled() -> None:
    client = Client(**client_arguments({"hmac_key": "a secret of the application"}, "shop"))
    with pytest.raises(TypeError, match="secret"):
        pickle.dumps(client)


def test_the_names_in_pickles_and_in_keys_of_cached_functions_stay() -> None:
    """Moving or renaming one of these makes old pickles unreadable, or changes keys."""
    client = Client("a:1", serializer=marshal)
    pickled = pickle.dumps(client.cached(5)(partial(len)), protocol=0).decode("latin-1")
    assert set(re.findall(r"ctiercluster\.(\S+)\n(\S+)", pickled)) == {
        ("memoize.calls.cached_calls", "Caching"),
        ("memoize.code.projects", "Home"),
        ("client.client", "Client"),
        ("client.functions", "CachedFunction"),
        ("client.setup", "_Module"),
        ("client.setup", "_unpickled"),
    }
