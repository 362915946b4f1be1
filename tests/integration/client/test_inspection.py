"""Frameworks that inspect a cached function find its signature and code."""

from __future__ import annotations

import inspect
from functools import partial
from pathlib import Path
from typing import Any, get_type_hints

import pydantic
import pytest

from tiercluster import AsyncClient, CachedFunction, Client, local


def plain(x: int, y: int = 1, *, z: int = 2) -> int:
    return x + y + z


async def awaited(x: int) -> int:
    return x


@pytest.mark.parametrize(("kind", "function"), [(Client, plain), (AsyncClient, awaited)])
def test_a_cached_function_can_be_inspected(kind: Any, function: Any) -> None:
    cached = kind("a:1").cached(function)
    for ask in ("isroutine", "iscoroutinefunction", "getfullargspec", "getsource"):
        assert getattr(inspect, ask)(cached) == getattr(inspect, ask)(function)
    assert not inspect.getfullargspec(cached.__call__).args, "Celery would demand these"
    actor = type("Actor", (), {"method": cached})
    assert inspect.getmembers(actor, inspect.isroutine)[-1] == ("method", cached)


def test_a_cached_partial_or_bound_method_is_no_function() -> None:
    cache = Client("a:1")
    for other in (cache.cached(partial(plain, 1)), cache.cached(plain).__get__(1)):
        assert not inspect.isfunction(other)
        assert cache.cached(other).key_for()


class Tool(pydantic.BaseModel):
    factor: int

    def _run(self, x: int) -> Any:
        """Subclasses override this, as in LangChain."""


@pytest.mark.parametrize("name", ["run", "_run"])
def test_a_cached_method_of_a_pydantic_model_stays_a_method(name: str, tmp_path: Path) -> None:
    if name == "run":
        pytest.importorskip("pydantic", "2.14", "it refuses the method before the class exists")
    with local(tmp_path, timeout=60) as cache:
        method = cache.cached(lambda self, x: self.factor * x)
        method.__qualname__ = f"Multiplier.{name}"
        kind: Any = type("Multiplier", (Tool,), {name: method, "__module__": __name__})
        assert [getattr(kind(factor=factor), name)(5) for factor in (2, 3)] == [10, 15]
        assert getattr(kind(factor=2), name).explain(5)
        assert kind(factor=2).model_dump() == {"factor": 2}
        assert name not in Tool.__annotations__


def test_cloudpickle_does_not_take_a_cached_function_apart() -> None:
    cloudpickle = pytest.importorskip("cloudpickle")
    cached = Client("a:1").cached(lambda x: x)
    copy = cloudpickle.loads(cloudpickle.dumps(cached))
    assert (type(copy), copy.key_for(1)) == (CachedFunction, cached.key_for(1))


def test_a_notebook_shows_a_client_and_a_function_without_asking_a_node() -> None:
    cache = Client("a:1", namespace="<shop>")
    cached = cache.cached(60, ignore=["z"])(plain)
    assert repr(cached) == "<cached function plain(x, y, z)>"
    assert all(text in cache._repr_html_() for text in ("a:1", "&lt;shop&gt;", "cbor", "hits"))
    assert all(text in cached._repr_html_() for text in ("plain(x, y, z)", "60", "ignore", "a:1"))
    assert cache.stats().calls == 0


def test_a_cached_function_has_the_annotations_of_the_original() -> None:
    cached = Client("a:1").cached(plain)
    assert get_type_hints(cached) == {"x": int, "y": int, "z": int, "return": int}

    cached.__annotations__ = {"x": float}
    assert get_type_hints(cached) == {"x": float}
    assert get_type_hints(plain)["x"] is int
    assert inspect.get_annotations(CachedFunction) == {}
