"""Django's processes share values and locks, although their SECRET_KEYs differ."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from django.conf import LazySettings, settings

from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster.contrib.django import TierclusterCache
from tiercluster.errors import SerializationError

OLDEST, OLD, NEW, STRANGE = (word * 12 for word in ("oldest", "older", "newer", "strange"))

Worker = Callable[..., TierclusterCache]


@pytest.fixture(params=["cluster", "local"])
def worker(request: pytest.FixtureRequest, namespace: str, tmp_path: Path) -> Worker:
    """Makes the backend of a process that has this SECRET_KEY and these fallbacks."""
    is_local = request.param == "local"
    location = tmp_path if is_local else request.getfixturevalue("nodes")
    options = {"namespace": namespace, "timeout": WAIT_TIMEOUT_S}
    if not settings.configured:
        settings.configure()

    def make(key: str, *fallbacks: str) -> TierclusterCache:
        project = LazySettings()
        project.configure(SECRET_KEY=key, SECRET_KEY_FALLBACKS=fallbacks)
        with patch("tiercluster.contrib.django.settings", project):
            return TierclusterCache(location, {"OPTIONS": options})

    return make


@pytest.mark.parametrize("holder", [("",), (STRANGE,), (NEW, OLD)], ids=["none", "other", "next"])
def test_a_lock_goes_to_one_worker(worker: Worker, holder: tuple[str, ...]) -> None:
    assert worker(*holder).add("lock", "first")
    assert not worker(OLD).add("lock", "second")
    assert not asyncio.run(worker(OLD).aadd("lock", "second"))
    assert worker(*holder).get("lock") == "first"


@pytest.mark.parametrize(
    "value",
    [{"cart": [1, 2]}, "text", b"bytes", None, np.arange(100_000)],
    ids=["dict", "text", "bytes", "none", "array"],
)
def test_a_value_from_during_a_rotation_is_read_before_and_after_it(
    worker: Worker, value: Any
) -> None:
    worker(NEW, OLD, OLDEST).set("session", value)

    for keys in [(OLDEST,), (OLD, OLDEST), (OLD,), (NEW, OLD), (NEW,)]:
        np.testing.assert_equal(worker(*keys).get("session", "missing"), value)


def test_a_value_from_before_a_rotation_is_read_until_its_key_is_removed(worker: Worker) -> None:
    worker(OLD).set("session", "cart")
    assert worker(NEW, OLD).get("session") == "cart"
    assert is_refused(worker(NEW), "session")


def test_several_signatures_do_not_convince_a_process_with_another_key(worker: Worker) -> None:
    worker(NEW, OLD).set("session", "cart")
    assert is_refused(worker(STRANGE), "session")


def is_refused(cache: TierclusterCache, key: str) -> bool:
    try:
        return cache.get(key) is None
    except SerializationError:
        return True
