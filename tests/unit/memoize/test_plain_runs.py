"""A cached function raises, recurses and frees its arguments as it would without the cache."""

from __future__ import annotations

import gc
import os
import sys
import traceback
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import numpy
import pytest

from tiercluster import Client
from tiercluster.client.runners import MIN_FREE_FRAMES
from tiercluster.errors import Unavailable
from tiercluster.memoize.inputs.active_watches import Caller
from tiercluster.memoize.inputs.watching import Watch

from .watches import Exclusions, running

DECORATORS: dict[str, Callable[..., Any]] = {
    "plain": lambda cache, function: cache.cached(function),
    "locked": lambda cache, function: cache.cached(function, lock=True),
    "keyed": lambda cache, function: cache.cached(function, key=lambda items, kind: str(kind)),
    "batched": lambda cache, function: cache.batched(function),
}
each_decorator = pytest.mark.parametrize("decorate", DECORATORS.values(), ids=DECORATORS)


def doubled(items: list[Any], kind: type[BaseException] | None) -> list[Any]:
    if kind:
        raise kind(repr(sys.exception()))
    return [2 * item for item in items]


@pytest.fixture
def no_collector() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@each_decorator
@pytest.mark.parametrize("kind", [StopIteration, GeneratorExit, KeyboardInterrupt, Unavailable])
def test_an_exception_is_the_functions_own(cache: Client, decorate: Any, kind: Any) -> None:
    function = decorate(cache, doubled)
    with pytest.raises(kind, match="None") as caught:
        function([1], kind)
    assert caught.value.__context__ is None
    assert [frame.name for frame in traceback.extract_tb(caught.tb)][1:] == ["__call__", "doubled"]
    assert not function.invalidate([1], kind), "its claim is left"


def test_the_function_sees_the_exception_that_its_caller_handles(cache: Client) -> None:
    try:
        raise KeyError("handled")
    except KeyError:
        with pytest.raises(ValueError, match="handled") as caught:
            cache.cached(doubled)([1], ValueError)
        assert caught.value.__context__ is sys.exception()


@each_decorator
@pytest.mark.parametrize("args", [(), ([1],), ([1], None, 3)])
def test_python_itself_refuses_wrong_arguments(cache: Client, decorate: Any, args: Any) -> None:
    with pytest.raises(TypeError, match=r"^doubled\(\) (missing|takes)") as caught:
        decorate(cache, doubled)(*args)
    assert caught.value.__context__ is None


@each_decorator
@pytest.mark.parametrize("size", [8, pytest.param(300_000, marks=pytest.mark.slow)])
@pytest.mark.usefixtures("no_collector")
def test_no_argument_or_result_outlives_its_call(cache: Client, decorate: Any, size: int) -> None:
    function = decorate(cache, doubled)
    for name, kind in {"miss": None, "hit": None, "error": KeyError}.items():
        arrays = [numpy.ones(size)]
        with suppress(KeyError):
            arrays = arrays + function(arrays, kind)
        references = list(map(weakref.ref, arrays))
        del arrays
        assert all(reference() is None for reference in references), name


@pytest.mark.usefixtures("no_collector")
def test_no_argument_outlives_a_failure_of_the_cache() -> None:
    with Client("127.0.0.1:1", timeout=0.01) as cache:
        arrays = [numpy.ones(8)]
        reference = weakref.ref(arrays[0])
        cache.cached(doubled)([arrays.pop()], None)
        assert reference() is None


def test_a_variable_is_recorded_once_for_each_run_and_caller() -> None:
    library: dict[str, Any] = {"__name__": "shop", "__file__": "/site-packages/shop.py", "os": os}
    exec("def read(): os.getenv('PATH')", library)  # noqa: S102
    exclusions = Exclusions(excludes_all=False)
    outer = Watch(exclusions)

    with running(outer):
        # The inner run excludes the variable, so the outer run does not learn of this read.
        with running(Watch(Exclusions(excludes_all=True))):
            os.getenv("PATH")
        for _ in range(3):
            library["read"]()
        for _ in range(3):
            os.getenv("PATH")

    # Only the library's first read and the user's first read were examined.
    assert exclusions.asked_about == ["PATH", "PATH"]
    assert outer.variables["PATH"].caller is Caller.USER


class Wrapper:
    def __init__(self, function: Any) -> None:
        self.function = function

    def __call__(self, *args: Any) -> Any:
        return self.function(*args)


def deepest(decorate: Any) -> int:
    @decorate
    def descend(level: int) -> Any:
        try:
            return descend(level + 1)
        except RecursionError:
            return level

    return int(descend(0))


@pytest.mark.slow
def test_recursion_goes_as_deep_as_under_any_wrapper(cache: Client, caplog: Any) -> None:
    depth = deepest(cache.cached)
    assert depth >= deepest(Wrapper) - 1
    assert cache.functions()[0].results >= depth - MIN_FREE_FRAMES // 2
    assert all("near the recursion limit" in message for message in caplog.messages)
