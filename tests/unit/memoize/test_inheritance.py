"""A result expires and is invalidated with the cached results that its run has used."""

from __future__ import annotations

import asyncio
import functools
import itertools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random
from typing import Any

import pytest

from tiercluster import Client
from tiercluster.memoize.calls.inheritance import MAX_SINGLE_CALLS
from tiercluster.memoize.inputs.workers import WorkerDetector
from tiercluster.values.envelopes import MAX_TAGS

Log = pytest.LogCaptureFixture

_ticks = itertools.count()


def fetch() -> int:
    """Stand in for a server, whose answer is new each time."""
    return next(_ticks)


def cached(cache: Client, function: Callable[..., Any], **options: Any) -> Any:
    untracked = ["fetch", *options.pop("untracked", [])]
    return cache.cached(untracked=untracked, **options)(function)


def chain(cache: Client, **options: Any) -> tuple[Any, Any]:
    """Return a function, and one that calls it by way of a third."""
    inner = cached(cache, lambda n: fetch(), **options)
    middle = cached(cache, lambda n: [inner(n)])
    return inner, cached(cache, lambda n: middle(n)[0])


INVALIDATIONS: dict[str, Callable[[Client, Any], object]] = {
    "tag": lambda cache, inner: cache.invalidate_tag("row:1"),
    "clear": lambda cache, inner: inner.clear(),
    "invalidate": lambda cache, inner: inner.invalidate(1),
    "refresh": lambda cache, inner: inner.refresh(1),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_inner_a_hit", [False, True])
@pytest.mark.parametrize("how", INVALIDATIONS)
def test_an_invalidation_reaches_the_callers_at_any_depth(
    cache: Client, how: str, is_inner_a_hit: bool
) -> None:
    inner, outer = chain(cache, tags=["row:{n}"])
    if is_inner_a_hit:
        inner(1)
    first, other = outer(1), outer(2)
    assert outer(1) == first

    INVALIDATIONS[how](cache, inner)
    assert outer.explain(1).reason == "invalidated"
    assert outer(1) == inner(1) != first
    assert (outer(2) == other) == (how != "clear")


@pytest.mark.parametrize("is_inner_a_hit", [False, True])
def test_a_caller_expires_with_the_result_that_it_has_used(
    cache: Client, is_inner_a_hit: bool
) -> None:
    inner, outer = chain(cache, ttl=1000)
    if is_inner_a_hit:
        inner(1)
        cache.touch(inner.key_for(1), 500)
    outer(1)
    assert cache.ttl(outer.key_for(1)) == pytest.approx(500 if is_inner_a_hit else 1000, abs=60)


def test_a_caller_keeps_its_own_shorter_ttl(cache: Client) -> None:
    inner = cached(cache, lambda: fetch(), ttl=1000)
    outer = cached(cache, lambda: inner(), ttl=100)
    outer()
    assert cache.ttl(outer.key_for()) == pytest.approx(100, abs=60)


def test_other_kinds_of_caller_inherit_too(cache: Client) -> None:
    inner = cached(cache, lambda: fetch(), tags=["rows"])

    def in_thread() -> int:
        with ThreadPoolExecutor() as pool:
            return pool.submit(inner).result()

    async def in_task() -> int:
        return await asyncio.to_thread(inner)

    batched = cache.batched(untracked=["fetch"])(lambda items: [inner() for _ in items])
    awaitable = cached(cache, in_task)
    callers = [
        cached(cache, in_thread),
        cached(cache, lambda: inner(), watch=False),
        cache.cached(key="outer")(lambda: inner()),
        lambda: cache.get_or_set("value", inner),
        lambda: batched([1, 2])[1],
        lambda: asyncio.run(awaitable()),
    ]
    for _ in range(2):
        cache.invalidate_tag("rows")
        assert {caller() for caller in callers} == {inner()}


def test_other_kinds_of_callee_pass_their_tags_on(cache: Client) -> None:
    keyed = cache.cached(key="inner", tags=["rows"])(lambda: fetch())
    batched = cache.batched(untracked=["fetch"], tags=["rows"])(lambda ns: [fetch() for _ in ns])
    unstored = cached(cache, lambda: fetch(), tags=["rows"], unless=lambda value: True)
    callers = [
        cached(cache, lambda: keyed()),
        cached(cache, lambda: batched([1, 2])),
        cached(cache, lambda: unstored()),
        cached(cache, lambda: cache.get_or_set("value", fetch, tags=["rows"])),
    ]
    first = [caller() for caller in callers]
    assert [caller() for caller in callers] == first
    cache.invalidate_tag("rows")
    assert all(caller() != old for caller, old in zip(callers, first, strict=True))


@pytest.mark.parametrize("how", INVALIDATIONS)
def test_an_invalidation_during_the_callers_run_wins(cache: Client, how: str) -> None:
    inner = cached(cache, lambda n: fetch(), tags=["row:{n}"])
    with ThreadPoolExecutor() as pool:
        outer = cache.cached(key="outer")(
            lambda: (inner(1), pool.submit(INVALIDATIONS[how], cache, inner).result())[0]
        )
        assert outer() != inner(1)
    assert cache.get("outer") is None


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(3))
def test_no_invalidation_is_lost_among_many_calls(cache: Client, seed: int) -> None:
    inner = cached(cache, lambda n: fetch())
    part = cached(cache, lambda ns: [inner(n) for n in ns])
    whole = cached(cache, lambda parts: [part(ns) for ns in parts])

    random = Random(seed)
    sizes = [1, MAX_SINGLE_CALLS, MAX_SINGLE_CALLS + 1]
    for size in sizes:
        parts = [random.sample(range(100), size) for _ in range(MAX_SINGLE_CALLS)]
        whole(parts)
        assert whole.explain(parts).reason == "hit"
        inner.invalidate(random.choice(random.choice(parts)))
        assert whole(parts) == [[inner(n) for n in ns] for ns in parts]


def test_too_many_tags_keep_a_result_from_being_stored(cache: Client, caplog: Log) -> None:
    inner = cached(cache, lambda n: fetch(), tags=["row:{n}"])

    def total() -> int:
        return sum(inner(n) for n in range(MAX_TAGS + 1))

    cached(cache, total)()
    assert cached(cache, total).explain().reason != "hit"
    assert f"more than {MAX_TAGS} tags" in caplog.text

    declared = cached(cache, total, untracked=["expiry:*"])
    declared()
    assert declared.explain().reason == "hit"


@pytest.mark.parametrize("caller", ["key", "get_or_set"])
def test_a_caller_with_its_own_key_never_drops_a_tag(cache: Client, caller: str) -> None:
    prices = dict.fromkeys(range(MAX_TAGS + 8), 1)
    price = cache.cached(key="price:{n}", tags=["row:{n}"])(lambda n: prices[n])

    def add_up() -> int:
        return sum(map(price, prices))

    total = cache.cached(key="total")(add_up)
    if caller == "get_or_set":
        total = partial(cache.get_or_set, "total", add_up)

    assert total() == len(prices)
    prices[MAX_TAGS + 7] = 2
    cache.invalidate_tag(f"row:{MAX_TAGS + 7}")
    assert total() == len(prices) + 1


def test_a_loader_passes_on_what_each_of_its_many_runs_has_used(cache: Client) -> None:
    prices = {"tea": 1, "milk": 1}
    price = cache.cached(key="price:{item}", tags=["{item}"])(lambda item: prices[item])

    @functools.cache
    def cost_of_order(number: int) -> int:
        return price("tea" if number == 1 else "milk")

    total = cached(cache, lambda number, note: cost_of_order(number))
    for number in range(100):
        total(number, "first")
    total(1, "again")
    assert total.explain(1, "again").reason == "hit"

    cache.invalidate_tag("tea")
    assert total.explain(1, "again").reason == "invalidated"


def test_a_callee_in_another_namespace_must_be_declared(cache: Client, caplog: Log) -> None:
    inner = cached(cache.namespaced(f"{cache.namespace}2"), lambda: fetch())
    outer = cached(cache, lambda: inner())
    outer()
    assert outer.explain().reason == "not stored"
    assert "another cache or namespace" in caplog.text


@pytest.mark.parametrize("key", [None, "rows"])
def test_a_shorter_ttl_applies_to_a_stored_result(cache: Client, key: str | None) -> None:
    def define(ttl: float) -> Any:
        untracked = [] if key else ["fetch"]
        return cache.cached(ttl=ttl, key=key, untracked=untracked)(lambda: fetch())

    first = define(1000)()
    cache.touch(define(1000).key_for(), 400)  # as if it were 600 s old
    assert define(800)() == first
    assert define(500).explain().reason == "expired"
    assert define(500)() != first


def test_a_callee_that_is_renewed_does_not_count_as_expired(cache: Client) -> None:
    inner = cached(cache, lambda: fetch(), ttl=100, stale=1000)
    inner()
    cache.touch(inner.key_for(), 500)
    outer = cached(cache, lambda: inner())
    outer()
    assert cache.ttl(outer.key_for()) == pytest.approx(100, abs=60)


@pytest.mark.parametrize("ttl", [None, 100])
def test_a_callee_in_a_worker_is_not_overlooked(
    cache: Client, monkeypatch: pytest.MonkeyPatch, ttl: int | None
) -> None:
    monkeypatch.setattr(WorkerDetector, "have_workers_existed", lambda self: True)
    inner = cached(cache, lambda: fetch(), ttl=ttl)
    outer = cached(cache, lambda: callable(inner))
    outer()
    assert outer.explain().reason == ("not stored" if ttl else "hit")
    inner.clear()
    assert outer.explain().reason != "hit"
