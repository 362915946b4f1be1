"""A user's program, which is only type-checked. Each line with a mistake says so at its end."""

import asyncio
import json
import pickle
from datetime import timedelta
from pathlib import Path
from typing import Any, Generic, Self, TypeVar, assert_type

import tiercluster

T = TypeVar("T")

cache = tiercluster.local(size="2G", default_ttl="1h", on_error="miss", serializer=pickle)
async_cache = tiercluster.AsyncClient(timeout="500ms")
HASHES = {Path: str}


@cache.cached
def parse(text):
    return json.loads(text)


@cache.cached("1h", stale=timedelta(1), lock=True, hash_by=HASHES, depends_on=[Path("a"), json])
def clean(frame):
    return frame.dropna()


@cache.cached
def anything() -> Any: ...


@cache.cached()
def square(x: int) -> int: ...


@cache.cached
def first(items: list[T]) -> T: ...


@cache.cached
async def download(session):
    return await session.get()


@async_cache.cached(ttl=60)
async def fetch(name: str) -> int: ...


@cache.batched
def encode(texts, model):
    return model.encode(texts)


@cache.batched(batch_size=8, ttl="1d", shared=["model"])
def embed(texts: list[str], model: str = "") -> list[float]: ...


@async_cache.batched(progress=True)
async def ask(prompts: list[str]) -> list[str]: ...


class Model:
    @cache.cached
    def predict(self, x: int) -> str: ...

    @cache.batched()
    def untyped(self, rows):
        self.predict(1)
        self.load("a")
        return rows.copy()

    @property
    @cache.cached
    def size(self) -> int: ...

    @classmethod
    @cache.cached
    def load(cls, name: str) -> int: ...

    @cache.cached(ttl=1)
    @classmethod
    def create(cls, name) -> Self: ...

    @staticmethod
    @cache.cached
    def scale(x: int) -> int: ...

    @staticmethod
    @cache.cached
    def shift(x):
        return x + 1

    @staticmethod
    @cache.cached
    def constant() -> int: ...

    @cache.cached
    async def answer(self, x: int) -> str: ...

    @classmethod
    @cache.cached
    async def find(cls, name: str) -> int: ...

    @staticmethod
    @cache.cached
    async def ping(x: int) -> int: ...


class Child(Model, Generic[T]):
    @cache.cached
    def guess(self, x: int) -> str:
        return super().predict(x)

    @cache.cached
    def item(self) -> T: ...


async def functions(unknown):
    print(parse("{}")["a"], clean(unknown).shape, anything().name, encode([], unknown).shape)
    print((await download(unknown)).text, await download.invalidate(unknown))
    assert_type(square.refresh(x=1), int)
    assert_type(list(map(square, [1])), list[int])
    assert_type(first([1]), int)
    assert_type(asyncio.run(fetch("a")), int)
    assert_type(embed(["a"]), list[float])
    assert_type(await ask(["a"]), list[str])
    assert_type(cache.cached(ord, ttl=60)("a"), int)
    square.prune(older_than="30d")
    square("1")  # wrong
    square.invalidate()  # wrong
    square.invalidat(1)  # wrong
    embed([1])  # wrong
    await fetch(1)  # wrong


async def methods(model: Model, child: Child[int], unknown):
    assert_type(model.predict(1), str)
    assert_type(Model.predict(model, 1), str)
    assert_type(child.predict.invalidate(1), bool)
    assert_type(child.item(), int)
    assert_type(Model.load("a"), int)
    assert_type(child.load(name="a"), int)
    assert_type(Model.scale(1), int)
    assert_type(model.scale(1), int)
    assert_type(Model.constant() + model.constant(), int)
    assert_type(await child.answer(1), str)
    assert_type(await Model.find("a"), int)
    assert_type(await model.ping(1), int)
    print(model.size + 1)
    print(model.untyped(unknown).shape)
    print(Model.shift(1), model.shift(1))
    Model.create("a").predict(1)
    Model.load.invalidate(Model, "a")
    model.predict("1")  # wrong
    Model.load(1)  # wrong
    Model.scale("1")  # wrong
    await model.answer()  # wrong


def options():
    with tiercluster.Client.from_env(nodes="a:1") as client, client.open("k", "wb") as file:
        file.write(client.get("k"))
    tiercluster.locl()  # wrong
    tiercluster.local(on_error="mis")  # wrong
    tiercluster.local(namespase="a")  # wrong
    tiercluster.Client(on_error="mis")  # wrong
    tiercluster.Client(serializer="jsno")  # wrong
    tiercluster.Client.from_env(timout=1)  # wrong
    cache.open("k", "w")  # wrong
    cache.cached(tll=5)  # wrong
    cache.cached(serializer="pikle")  # wrong
    cache.batched(tll=5)  # wrong
    cache.batched(lock=True)  # wrong
    async_cache.cached(tll=5)  # wrong
    async_cache.batched(tll=5)  # wrong


assert_type(square.__name__, str)
tiercluster.local(size=2e9)
