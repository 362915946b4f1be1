"""Which values are persistent, and the tokens of their tags with them."""

from __future__ import annotations

from itertools import product

import pytest

from tests.harness.memory_node import Going, Memory
from tests.harness.options import cluster_options
from tiercluster.errors import Unavailable
from tiercluster.memoize.calls.get_or_set import get_or_set
from tiercluster.node.store.entries.retention import pin_queue_for
from tiercluster.operations.operations import GetOp, OnceStoreOp
from tiercluster.procedures.api import Api
from tiercluster.procedures.failures import Swallowed
from tiercluster.procedures.unconfirmed import Unconfirmed
from tiercluster.values.encodings import ENVELOPE, MANIFEST, PERSISTENT
from tiercluster.values.envelopes import tag_ids
from tiercluster.values.keys import Space

KEY = b"\0k"


def client(persist: bool | None) -> Api:
    options = cluster_options("", None, "cbor", 1.0, "raise", persist=persist)
    return Api(options, Space(b""), Swallowed(Unconfirmed(remembers=True)))


def persistent(memory: Memory) -> set[bytes]:
    memory.carry_out(read := GetOp([*memory.entries], meta=True))
    return {key for at, key in enumerate(read.keys) if read.found(at).is_persistent}


def tokens(*tags: str) -> tuple[bytes, ...]:
    return client(None).tags.encode_keys(tag_ids(tags))


def compute_for(memory: Memory, seconds: float) -> None:
    def compute() -> int:
        memory.now += seconds
        return 1

    memory.run(get_or_set(memory.api, "k", compute, None, None, ["x"]))


def test_the_call_decides_before_the_client_and_the_client_before_the_cost(memory: Memory) -> None:
    for call, default, cost in product((None, True, False), (None, True, False), (None, 0.9, 1)):
        memory.run(client(default).set("k", 1, None, (), cost, call))
        wanted = next(choice for choice in (call, default, cost == 1) if choice is not None)
        assert (KEY in persistent(memory)) is wanted, (call, default, cost)


@pytest.mark.parametrize("seconds", [0.5, 1.0])
def test_a_second_of_computing_makes_a_result_and_its_token_persistent(
    memory: Memory, seconds: float
) -> None:
    compute_for(memory, seconds)
    assert persistent(memory) == ({KEY, *tokens("x")} if seconds == 1 else set())


def test_a_token_becomes_persistent_without_invalidating_its_values(memory: Memory) -> None:
    api = memory.api
    memory.run(api.set("old", 1, None, ["x", "y"]))
    memory.run(api.set("k", 2, None, ["x", "z"], persist=True))
    assert persistent(memory) == {KEY, *tokens("x", "z")}
    assert memory.run(api.get_many(["old", "k"], {})) == {"old": 1, "k": 2}
    assert (memory.run(api.tags.invalidate("x")), memory.run(api.exists("k"))) == (1, False)


def test_persistent_tokens_take_no_more_requests_than_others(memory: Memory) -> None:
    for requests in (4, 2):
        memory.steps.clear()
        memory.run(client(True).set("k", 1, None, ["x"]))
        assert len(memory.steps) == requests


@pytest.mark.parametrize("steps", [1, 2, 3])
@pytest.mark.parametrize("is_used_again", [False, True])
def test_an_upgrade_never_undoes_an_invalidation(
    memory: Memory, steps: int, is_used_again: bool
) -> None:
    api = memory.api
    memory.run(api.set("old", 1, None, ["x"]))
    write = Going(memory, api.set("k", 2, None, ["x"], persist=True))
    for _ in range(steps):
        write.step()
    memory.run(api.tags.invalidate("x"))
    memory.run(api.set("new", 3, None, ["x"] * is_used_again))
    while not write.is_done:
        write.step()
    assert memory.run(api.get_many(["old", "k", "new"], {})) == {"new": 3}
    assert persistent(memory) == {KEY}


def test_two_writers_may_upgrade_one_token_at_once(memory: Memory) -> None:
    api = memory.api
    memory.run(api.set("a", 1, None, ["x"]))
    memory.run_all([api.set(key, 1, None, ["x"], persist=True) for key in "bc"])
    assert memory.run(api.get_many("abc", {})) == dict.fromkeys("abc", 1)
    assert persistent(memory) == {b"\0b", b"\0c", *tokens("x")}


def test_a_failed_upgrade_fails_a_set_but_leaves_a_result_cached(memory: Memory) -> None:
    memory.run((api := client(None)).set("a", 1, None, ["x"]))
    memory.fails[OnceStoreOp] = Unavailable("the tag's owner is away")
    with pytest.raises(Unavailable):
        memory.run(api.set("a", 2, None, ["x"], persist=True))
    assert api.unconfirmed.hides(b"\0a")
    compute_for(memory, 1.0)
    assert memory.run(memory.api.get("k", None)) == 1
    assert memory.api.swallowed.counts() == {"Unavailable": 1}


def test_a_counter_that_is_persistent_stays_so(memory: Memory) -> None:
    for count, persist in enumerate((None, True, None, False), 1):
        assert memory.run(memory.api.incr("k", 1, 0, None, persist)) == count
        assert (KEY in persistent(memory)) is (count > 1)


def test_a_persistent_manifest_is_pinned() -> None:
    assert pin_queue_for(KEY, ENVELOPE | PERSISTENT, bytes((MANIFEST,)))
