"""Cached functions: which caller refreshes a result, and when; their keys and tags."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from typing import Any

import pytest

from tests.unit.cluster.calls.memory import Going, Memory
from tiercluster.cluster.calls.cached_functions import CachedCalls, Caching
from tiercluster.cluster.calls.freshness import Freshness
from tiercluster.cluster.calls.making import MAKER_LOCK_S
from tiercluster.cluster.errors import SerializationError, Unavailable
from tiercluster.cluster.session.operations import OnceStoreOp

TTL_S = 60.0


class Report:
    """A function that takes a second and counts its calls."""

    def __init__(self, memory: Memory, fresh: Freshness, **options: Any) -> None:
        self.memory, self.made = memory, 0
        caching = {
            "ttl": TTL_S, "key": "r", "cache_none": True, "unless": None, "tags": (), "lock": None,
        }  # fmt: skip
        self.calls = CachedCalls(
            memory.api, self.make, Caching(fresh=fresh, **{**caching, **options})
        )

    def make(self) -> int:
        self.memory.now += 1.0
        self.made += 1
        return self.made

    def __call__(self) -> Any:
        return self.memory.run(self.calls.call((), {}))


def test_an_outdated_result_is_made_again_by_one_while_the_others_get_it(memory: Memory) -> None:
    report = Report(memory, Freshness(stale_s=30.0))
    assert [report(), report()] == [1, 1]
    memory.now += TTL_S
    first = Going(memory, report.calls.call((), {}))
    while report.made == 1:
        first.step()
    assert [report(), report()] == [1, 1]
    while not first.is_done:
        first.step()
    assert [first.result, report(), report.made] == [2, 2, 2]
    memory.now += TTL_S + 30.0
    assert report() == 3


def test_a_client_that_comes_too_late_for_the_lease_makes_nothing(memory: Memory) -> None:
    report = Report(memory, Freshness(stale_s=30.0))
    report()
    memory.now += TTL_S
    late = Going(memory, report.calls.call((), {}))
    late.step()
    assert report() == 2
    while not late.is_done:
        late.step()
    assert [late.result, report.made] == [2, 2]


def test_after_a_failure_the_others_keep_the_old_result_for_a_while(memory: Memory) -> None:
    report = Report(memory, Freshness(stale_s=30.0))
    report()
    memory.now += TTL_S

    def fail() -> int:
        raise RuntimeError("the database is away")

    report.calls._function = fail
    with pytest.raises(RuntimeError):
        report()
    assert [report(), report()] == [1, 1]
    report.calls._function = report.make
    memory.now += MAKER_LOCK_S
    assert report() == 2


def test_without_a_lease_the_old_result_will_do(memory: Memory) -> None:
    report = Report(memory, Freshness(stale_s=30.0))
    report()
    memory.now += TTL_S
    memory.fails[OnceStoreOp] = Unavailable("the owner of the lease is away")
    assert [report(), report.made] == [1, 1]


def test_an_expensive_result_is_refreshed_before_its_end(memory: Memory) -> None:
    """With a random number of 0.5, it is due once less than ln 2 times its cost is left."""
    report = Report(memory, Freshness(early=1.0))
    report()
    memory.now += TTL_S - 1.0
    assert report() == 1
    memory.now += 1.0 - math.log(2) + 0.01
    assert report() == 2


def test_one_of_many_readers_renews_a_result_early_and_few_do() -> None:
    """The paper's point: with 10 reads a second, a result that takes 1 s and is fresh for 60."""
    chance, fresh, begun = random.Random(1), Freshness(early=1.0), list[float]()
    for _ in range(200):
        left = 60.0
        while not fresh.is_due(left, 1.0, 1 - chance.random()):
            left -= 0.1
        begun.append(left)
    assert sum(left > 0 for left in begun) > 190, "it was renewed before its end"
    assert sum(begun) / len(begun) < 6.0, "and not much too early"


def test_jitter_takes_a_part_of_the_ttl() -> None:
    fresh = Freshness(jitter=0.2, stale_s=5.0)
    assert [fresh.lifetime_s(100.0, chance) for chance in (0.0, 0.5, 1.0)] == [105.0, 95.0, 85.0]
    assert [fresh.lifetime_s(ttl, 0.5) for ttl in (None, 0.0, -1.0)] == [None, 0.0, -1.0]
    for wrong in ({"jitter": 1.1}, {"jitter": -0.1}, {"stale_s": -1.0}, {"early": math.nan}):
        with pytest.raises(ValueError):
            Freshness(**wrong)


def test_a_result_goes_with_its_tags(memory: Memory) -> None:
    report = Report(memory, Freshness(stale_s=30.0, early=1.0), tags=("reports", "r:{{}}"))
    assert [report(), report()] == [1, 1]
    memory.run(memory.api.tags.invalidate("r:{}"))
    assert [report(), report()] == [2, 2]


def keys(memory: Memory, function: Callable[..., Any], **options: Any) -> CachedCalls:
    options = {"key": None, "tags": ()} | options
    caching = Caching(None, cache_none=True, unless=None, fresh=Freshness(), lock=None, **options)
    return CachedCalls(memory.api, function, caching)


def test_a_template_takes_the_arguments_by_name_place_and_attribute(memory: Memory) -> None:
    def find(self: Any, user: int, lang: str = "en", **more: Any) -> None: ...

    key = keys(memory, find, key="{self.real}:{user}:{lang}:{0.imag}:{more[page]}")
    assert key.key_for((7, 1), {"page": 3}) == "7:1:en:0:3"
    for wrong in ({"key": "{usr}"}, {"tags": ["{usr.id}"]}):
        with pytest.raises(ValueError, match="names 'usr', which is not an argument"):
            keys(memory, find, **wrong)
    with pytest.raises(TypeError, match="a list of tags"):
        keys(memory, find, tags="user")


def test_a_method_of_what_makes_no_key_says_what_to_do(memory: Memory) -> None:
    def find(self: object, user: int) -> None: ...

    with pytest.raises(SerializationError, match=r'such as "find:\{self\.id\}"'):
        keys(memory, find).key_for((object(), 1), {})
