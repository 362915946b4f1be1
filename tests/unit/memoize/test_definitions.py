"""The blocking client's decorator takes coroutine functions, generators and any method."""

from __future__ import annotations

import asyncio
import gc
import inspect
import pickle
import traceback
import weakref
from pathlib import Path
from typing import Any

import numpy
import pytest

from tiercluster import AsyncClient, Client, local
from tiercluster.errors import Unavailable


async def doubled(items: list[Any]) -> list[Any]:
    print("ran", end=" ")
    await asyncio.sleep(0)
    return [2 * item for item in items]


@pytest.mark.parametrize("decorator", ["cached", "batched"])
def test_a_coroutine_function_hits_in_a_later_loop_without_a_blocking_step(
    cache: Client, decorator: str, capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    function = getattr(cache, decorator)(doubled)
    hits = cache.stats().hits
    monkeypatch.setattr(cache, "_connection", None)
    assert inspect.iscoroutinefunction(function)
    assert asyncio.run(function([1])) == asyncio.run(function([1])) == [2]
    assert capsys.readouterr().out == "ran "
    monkeypatch.undo()
    assert cache.stats().hits > hits
    assert asyncio.run(function.invalidate([1]))


def test_a_coroutine_function_is_pickled_and_closed_with_its_client(
    tmp_path: Path, capsys: Any
) -> None:
    with local(tmp_path, on_error="raise") as cache:
        function = cache.namespaced("other").cached(doubled)
        copy = pickle.loads(pickle.dumps(function))
        with copy.__made_of__()[0]:
            assert asyncio.run(function([1])) == asyncio.run(copy([1]))
    assert capsys.readouterr().out == "ran "
    with pytest.raises(Unavailable, match="closed"):
        asyncio.run(function([1]))


@pytest.mark.slow
def test_a_thousand_calls_run_at_once(cache: Client) -> None:
    @cache.cached(ignore=["barrier"])
    async def meet(number: int, barrier: Any) -> int:
        await barrier.wait()
        return number

    async def gather(barrier: Any) -> list[int]:
        return await asyncio.gather(*(meet(number, barrier) for number in range(1000)))

    assert asyncio.run(gather(asyncio.Barrier(1000))) == asyncio.run(gather(None)) == [*range(1000)]


@pytest.mark.parametrize("lock", [None, True])
def test_a_cancelled_call_leaves_neither_its_claim_nor_its_argument(
    cache: Client, lock: bool | None
) -> None:
    @cache.cached(lock=lock, ignore=["limit"])
    async def hang(array: Any, limit: Any) -> None:
        limit.reschedule(0)
        await asyncio.Event().wait()

    async def call(array: Any) -> list[str]:
        async with asyncio.timeout(None) as limit:
            try:
                await hang(array, limit)
            except asyncio.CancelledError as error:
                return [frame.name for frame in traceback.extract_tb(error.__traceback__)]
        return []

    arrays = [numpy.ones(3)]
    reference = weakref.ref(arrays[0])
    gc.disable()
    try:
        assert asyncio.run(call(arrays.pop())) == ["call", "__call__", "hang", "wait"]
        assert reference() is None
    finally:
        gc.enable()
    assert not asyncio.run(hang.invalidate(numpy.ones(3), None))


def test_a_returned_coroutine_is_handed_on_with_a_warning(
    shared_client: Client, caplog: Any
) -> None:
    assert asyncio.run(shared_client.cached(lambda: doubled([1]))()) == [2]
    assert "returns a coroutine" in caplog.text


def test_generators_run_uncached_with_one_warning_each(caplog: Any) -> None:
    def rows(items: Any) -> Any:
        yield from items

    async def stream(items: Any) -> Any:
        yield items

    async def listed(items: Any) -> list[Any]:
        return [item async for item in items]

    for cache in (Client("a:1"), AsyncClient("a:1")):
        decorators: list[Any] = [cache.cached, cache.batched]
        for decorate in decorators:
            assert inspect.isgeneratorfunction(decorate(rows))
            assert list(decorate(rows)([1])) == asyncio.run(listed(decorate(stream)(1))) == [1]
    assert ["is a generator" in message for message in caplog.messages] == [True, True]


@pytest.mark.parametrize("decorator", ["cached", "batched"])
def test_methods_of_every_kind_keep_their_signatures(
    cache: Client, decorator: str, capsys: Any
) -> None:
    def free(items: list[int]) -> list[int]:
        print("ran", end=" ")
        return items

    def bound(self: object, items: list[int]) -> list[int]:
        return free(items)

    decorate = getattr(cache, decorator)
    methods = [
        decorate(bound),
        decorate(staticmethod(free)),
        staticmethod(decorate(free)),
        decorate(classmethod(bound)),
        classmethod(decorate(bound)),
    ]
    for number, method in enumerate(methods):
        model = type("Model", (), {"method": method})()
        assert inspect.signature(model.method) == inspect.signature(free)
        assert model.method([number]) == model.method([number]) == [number]
        assert capsys.readouterr().out == "ran "
    assert inspect.iscoroutinefunction(decorate(doubled).__get__(model))


def test_bound_methods_are_equal_if_function_and_instance_are_the_same(cache: Client) -> None:
    model = type("Model", (list,), {"a": cache.cached(doubled), "b": cache.cached(doubled)})
    first = model()
    assert {first.a} == {first.a}
    assert first.a not in (first.b, model().a, model.a, doubled)


class Loader:
    @classmethod
    def load(cls, number: int = 0) -> int:
        return number


@pytest.mark.parametrize("is_local", [False, True])
def test_a_class_method_without_its_class_is_refused(
    cache: Client, monkeypatch: pytest.MonkeyPatch, is_local: bool
) -> None:
    class Local:
        @classmethod
        def load(cls, number: int = 0) -> int:
            return number

    owner: Any = Local if is_local else Loader
    assert not cache.cached(owner.load).invalidate(1)  # this has its class already
    cached = cache.cached(vars(owner)["load"].__func__)
    monkeypatch.setattr(owner, "load", classmethod(cached))
    assert owner.load(1) == 1
    # These are what `owner.load.invalidate` and the like give.
    for method in cached.invalidate, cached.refresh, cached.explain, cached.key_for:
        with pytest.raises(TypeError, match=rf"load.invalidate\({owner.__name__}, "):
            method(1)
    assert cached.invalidate(owner, 1)
