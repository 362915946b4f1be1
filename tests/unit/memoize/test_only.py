"""With ``TIERCLUSTER_CACHED=only``, stored results are returned, and no function ever runs."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from tiercluster import Client, cached_off, cached_refresh
from tiercluster.errors import NotCached

pytestmark = pytest.mark.usefixtures("lenient")


def only(spelling: str = "only") -> AbstractContextManager[Any]:
    return patch.dict(os.environ, TIERCLUSTER_CACHED=spelling)


def assert_refused(reason: str, call: Callable[..., Any], *args: Any) -> None:
    with only(), pytest.raises(NotCached, match=reason):
        call(*args)
    with only("olny"), pytest.raises(ValueError, match=r"must be 'only', .* not 'olny'"):
        call(*args)


def paid(items: Any = ()) -> Any:
    pytest.fail("the function has run")


@pytest.mark.parametrize(
    "options", [{"untracked": ["numbers"]}, {"key": "k:{x}", "lock": True}], ids=str
)
def test_a_hit_is_returned_and_a_miss_leaves_nothing_behind(cache: Client, options: Any) -> None:
    numbers = iter(range(9))
    following = cache.cached(**options)(lambda x: next(numbers))
    following(1)
    assert_refused("<lambda>: never computed", following, 2)
    assert_refused("refresh", following.refresh, 1)
    for block in (cached_off, cached_refresh):
        with block():
            assert_refused("caching is switched to", following, 1)
    with only():
        assert following.explain(1)
        assert following(1) == 0
    assert [following(2), following(2)] == [1, 1]


def test_the_error_names_the_changed_input(cache: Client, tmp_path: Path) -> None:
    read = cache.cached(lambda name: Path(name).read_text())
    outer = cache.cached(lambda name: read(name))
    (file := tmp_path / "prompt.txt").write_text("old")
    outer(str(file))
    with only():
        assert outer(str(file)) == "old"
    file.write_text("newer")
    assert_refused(r"changed: .*prompt\.txt", outer, str(file))


def test_a_batch_needs_all_its_items(cache: Client) -> None:
    double = cache.batched(lambda items: [2 * item for item in items])
    double([1, 2])
    assert_refused("1 of 3 items miss, the first at index 2", double, iter([1, 2, 3]))
    assert_refused("refresh", double.refresh, [1])
    assert_refused("list of items is empty", double, [])
    with only():
        assert double([2, 1]) == [4, 2]


def test_a_stale_result_is_returned_and_not_renewed(cache: Client) -> None:
    cache.set("k", "old", "1h")
    with only():
        assert cache.cached("1h", "k", stale="1d")(paid)() == "old"


def test_get_or_set_stores_a_ready_value_but_computes_none(cache: Client) -> None:
    assert_refused("'k': no value", cache.get_or_set, "k", paid)
    with only():
        assert [cache.get_or_set("k", 1), cache.get_or_set("k", paid)] == [1, 1]


@pytest.mark.parametrize("decorator", ["cached", "batched"])
def test_no_kind_of_call_runs(cache: Client, decorator: str) -> None:
    async def ask(items: Any) -> Any:
        paid()

    def stream(items: Any) -> Any:
        yield paid()

    decorate = getattr(cache, decorator)
    assert_refused("never computed", lambda: asyncio.run(decorate(ask)([1])))
    assert_refused("generator", decorate(stream), [1])
    assert_refused("bypassed: .*object", decorate(paid), [object()])
    assert_refused("signature", decorate(paid), [1], 2)
    with patch("tiercluster.client.runners._check_stack_space", side_effect=RecursionError):
        assert_refused("recursion limit", decorate(paid), [1])


@pytest.mark.parametrize("decorator", ["cached", "batched"])
@pytest.mark.parametrize(
    "place", ["client.functions.home_of", "procedures.error_policy.ErrorPolicy.or_recompute"]
)
def test_a_bug_runs_nothing(cache: Client, decorator: str, place: str) -> None:
    with patch(f"tiercluster.{place}", side_effect=KeyError):
        assert_refused("bug in tiercluster", getattr(cache, decorator)(paid), [1])


@pytest.mark.parametrize("on_error", ["compute", "miss"])
def test_an_outage_runs_nothing(on_error: Any) -> None:
    with Client("127.0.0.1:1", timeout=0.05, on_error=on_error) as cache:
        for decorate in (cache.cached(lock=True), cache.cached, cache.batched):
            assert_refused("the cache cannot be used", decorate(paid), [1])


def test_a_miss_takes_no_lock(cache: Client) -> None:
    with patch("tiercluster.procedures.locks.CacheLock.acquire", paid):
        assert_refused("never computed", cache.cached(lock=True)(paid))


def test_no_warning_claims_a_run(cache: Client, caplog: pytest.LogCaptureFixture) -> None:
    assert_refused("cannot be hashed", cache.cached(lambda item: paid()), object())
    assert not caplog.messages
    with Client("127.0.0.1:1", timeout=0.05) as absent:
        assert_refused("cannot be used", absent.cached(paid))
    assert "cached functions run without it" in caplog.text
