"""Pipelines: few messages, each key's calls in their order, an error for each call that failed."""

from __future__ import annotations

import random
from typing import Any

import pytest

from tests.harness.memory_node import Memory
from tests.harness.seeds import seeds
from tiercluster.calls.pipelines import MAX_CALLS
from tiercluster.client.client import Pipeline
from tiercluster.cluster.protocol.messages import Mode
from tiercluster.errors import CannotWrite, InvalidKey, Unavailable
from tiercluster.store.operations import GetOp, OnceStoreOp, StoreOp
from tiercluster.values.serialization import Encoding


def pipeline(memory: Memory) -> Pipeline:
    return Pipeline(memory.run, memory.api)


def test_calls_of_a_kind_travel_together_and_each_key_keeps_its_order(memory: Memory) -> None:
    calls = pipeline(memory)
    for i in range(50):
        calls.set(f"k{i}", i).get(f"k{i}").get("none", "nothing")
    calls.set("k0", "last").get("k0").delete("k1").get("k1").incr("n", initial=0).decr("n")
    results = calls.execute(raise_on_error=False)
    assert results[:150] == [x for i in range(50) for x in (True, i, "nothing")]
    assert results[150:] == [True, "last", True, None, 1, 0]
    assert len(memory.steps) == 8
    assert len(calls) == 0


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", seeds(10, 40))
def test_a_pipeline_gives_the_same_results_as_single_calls(seed: int) -> None:
    chance = random.Random(seed)
    together, alone = Memory(), Memory()
    calls, expected = pipeline(together), []
    for i in range(40):
        verb = chance.choice(("get", "set", "add", "delete", "touch", "incr"))
        key = chance.choice("abc")
        arguments: tuple[Any, ...] = {"set": (i,), "add": (i,), "touch": (60,)}.get(verb, ())
        named = {"initial": 0} if verb == "incr" else {}
        getattr(calls, verb)(key, *arguments, **named)
        one = pipeline(alone)
        getattr(one, verb)(key, *arguments, **named)
        expected += one.execute(raise_on_error=False)
    assert calls.execute(raise_on_error=False) == expected


def test_each_call_that_failed_has_its_error(memory: Memory) -> None:
    away = Unavailable("away")
    memory.run(memory.api.set("there", 1, None))
    memory.fails[OnceStoreOp] = away
    calls = pipeline(memory).get("there").add("a", 1).incr("missing").set("b", 2).delete("there")
    one, add, incr, stored, deleted = calls.execute(raise_on_error=False)
    assert (one, add, stored, deleted) == (1, away, True, True)
    assert isinstance(incr, KeyError)
    with pytest.raises(Unavailable):
        pipeline(memory).add("a", 1).set("c", 3).execute()
    assert memory.run(memory.api.get("c", None)) == 3


def test_with_on_error_miss_failures_are_misses() -> None:
    memory = Memory("miss")
    memory.fails = {GetOp: Unavailable("away"), StoreOp: Unavailable("away")}
    memory.fails[OnceStoreOp] = Unavailable("away")
    results = pipeline(memory).get("a", 5).set("a", 1).add("b", 1).execute(raise_on_error=False)
    assert results[:2] == [5, False]
    assert isinstance(results[2], Unavailable)
    assert memory.api.swallowed.counts() == {"Unavailable": 2}


def test_with_on_error_miss_an_unreadable_value_is_a_miss() -> None:
    memory = Memory("miss")
    memory.carry_out(StoreOp(Mode.SET, [b"\0k"], [b"\xff\xff"], bytes([Encoding.CBOR]), None))
    assert pipeline(memory).get("k", 5).execute() == [5]
    assert memory.api.swallowed.counts() == {"SerializationError": 1}


@pytest.mark.slow
def test_wrong_arguments_are_named_when_the_call_is_collected(memory: Memory) -> None:
    calls = pipeline(memory)
    with pytest.raises(InvalidKey):
        calls.get("")
    with pytest.raises(CannotWrite):
        calls.set("k", object())
    with pytest.raises(TypeError, match="delta"):
        calls.incr("k", 1.5)  # type: ignore[arg-type]
    assert len(calls) == 0
    for _ in range(MAX_CALLS):
        calls.get("k")
    with pytest.raises(ValueError, match="execute"):
        calls.get("k")
