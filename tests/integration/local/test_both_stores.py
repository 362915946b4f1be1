"""A real node and the embedded store get the same random calls, and must give the same answers."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from itertools import count
from random import Random
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

import tiercluster
from tests.harness.locks import take_lock
from tiercluster import Client
from tiercluster.errors import TierclusterError
from tiercluster.testing import Cluster

KEYS = ["a", "ab", "b", "{t}a", "{t}b", b"\xff\0"]
FILE = Random(0).randbytes(200_000)
VALUES = [0, 5, 2**63 - 1, "text", "words " * 500, b"", b"12", None, [1, {"a": 2.5}], FILE]

keys = st.sampled_from(KEYS)
values = st.sampled_from(range(len(VALUES)))
ttls = st.sampled_from([None, None, 0, 10**5, 10**6])
tags = st.sampled_from([(), (), ("x",), ("x", "y")])
namespaces = count()


class Side:
    """One store's client, with what it remembers between calls."""

    def __init__(self, cache: Client) -> None:
        self.cache = cache
        self.versions: dict[Any, int] = {}
        runs = count()

        @cache.cached(untracked=["*"], tags=["x"])
        def function(number: int) -> tuple[int, int]:
            return number, next(runs)

        @cache.batched(untracked=["*"], batch_size=2)
        def batch(numbers: list[int]) -> list[int]:
            return [100 * next(runs) + number for number in numbers]

        self.function = function
        self.batch = batch

    def answer(self, call: Callable[[Side], object]) -> object:
        try:
            return call(self)
        except (TierclusterError, KeyError) as error:
            return type(error)

    def gets(self, key: Any) -> object:
        if (item := self.cache.gets(key)) is None:
            return None
        self.versions[key] = item.version
        return item.value, rounded(item.ttl)


def rounded(ttl: float | None) -> float | None:
    return ttl if ttl in (None, math.inf) else round(ttl, -4)


class BothStores(RuleBasedStateMachine):
    def __init__(self, clients: list[Client]) -> None:
        super().__init__()
        name = f"run {next(namespaces)}"
        self.sides = [Side(client.namespaced(name)) for client in clients]

    def same(self, call: Callable[[Side], object]) -> None:
        of_node, of_directory = (side.answer(call) for side in self.sides)
        assert of_directory == of_node

    def call(self, name: str, *args: Any, **kwargs: Any) -> None:
        self.same(lambda side: getattr(side.cache, name)(*args, **kwargs))

    @invariant()
    def have_the_same_entries(self) -> None:
        self.call("get_many", KEYS)
        self.same(lambda side: sorted(side.cache.scan()))

    @rule(
        name=st.sampled_from(["set", "add", "get_or_set"]),
        key=keys,
        value=values,
        ttl=ttls,
        tags=tags,
    )
    def store(self, name: str, key: Any, value: int, ttl: Any, tags: Any) -> None:
        self.call(name, key, VALUES[value], ttl, tags=tags)

    @rule(key=keys, value=values, ttl=ttls)
    def replace(self, key: Any, value: int, ttl: Any) -> None:
        self.call("replace", key, VALUES[value], ttl)

    @rule(items=st.dictionaries(keys, values), ttl=ttls, tags=tags)
    def set_many(self, items: dict[Any, int], ttl: Any, tags: Any) -> None:
        self.call("set_many", {key: VALUES[value] for key, value in items.items()}, ttl, tags=tags)

    @rule(key=keys)
    def inspect(self, key: Any) -> None:
        self.same(lambda side: (side.gets(key), key in side.cache, rounded(side.cache.ttl(key))))

    @rule(key=keys, value=values)
    def cas(self, key: Any, value: int) -> None:
        self.same(lambda side: side.cache.cas(key, VALUES[value], side.versions.get(key, 1)))

    @rule(key=keys)
    def delete(self, key: Any) -> None:
        self.same(lambda side: side.cache.delete(key, version=side.versions.get(key)))

    @rule(some=st.lists(keys, max_size=3))
    def delete_many(self, some: list[Any]) -> None:
        self.call("delete_many", some)

    @rule(pattern=st.sampled_from(["a*", "*b", "{t}*", "?", "*"]))
    def delete_pattern(self, pattern: str) -> None:
        self.call("delete_pattern", pattern)

    @rule(key=keys, ttl=ttls)
    def touch(self, key: Any, ttl: Any) -> None:
        self.call("touch", key, ttl)

    @rule(key=keys, delta=st.sampled_from([1, -7]), initial=st.sampled_from([None, 0]), ttl=ttls)
    def incr(self, key: Any, delta: int, initial: int | None, ttl: Any) -> None:
        self.call("incr", key, delta, initial=initial, ttl=ttl)

    @rule(tag=st.sampled_from("xy"))
    def invalidate_tag(self, tag: str) -> None:
        self.call("invalidate_tag", tag)

    @rule(name=st.sampled_from("ab"))
    def lock(self, name: str) -> None:
        self.same(lambda side: take_lock(side.cache, name))

    @rule(number=st.integers(0, 2), name=st.sampled_from(["__call__", "invalidate", "refresh"]))
    def cached(self, number: int, name: str) -> None:
        self.same(lambda side: getattr(side.function, name)(number))

    @rule(numbers=st.lists(st.integers(0, 5), max_size=4))
    def batched(self, numbers: list[int]) -> None:
        self.same(lambda side: side.batch(numbers))

    @rule()
    def functions(self) -> None:
        self.same(lambda side: sorted((f.name, f.results) for f in side.cache.functions()))


@pytest.fixture(scope="module")
def clients(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Client]]:
    with (
        Cluster(1) as cluster,
        cluster.client(timeout=30, on_error="raise") as of_node,
        tiercluster.local(tmp_path_factory.mktemp("cache"), on_error="raise") as of_directory,
    ):
        yield [of_node, of_directory]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("runs", [5, 200])
def test_both_stores_give_the_same_answers(clients: list[Client], runs: int) -> None:
    chosen = settings(max_examples=runs, deadline=None, suppress_health_check=list(HealthCheck))
    run_state_machine_as_test(lambda: BothStores(clients), settings=chosen)
