"""Tags: nothing is served after the invalidation of one of its tags, whatever is lost meanwhile."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.harness.memory_node import Going, Memory
from tests.harness.seeds import seeds
from tiercluster.errors import InvalidKey, SerializationError, Unavailable
from tiercluster.memoize.calls.get_or_set import get_or_set
from tiercluster.operations.operations import GetOp, OnceStoreOp, PeekOp
from tiercluster.values.encodings import ENVELOPE
from tiercluster.values.envelopes import MAX_TAGS, Large, Metadata, seal, unseal
from tiercluster.values.limits import MAX_VALUE_BYTES

BYTE = st.integers(0, 255)


def test_a_value_is_gone_with_any_of_its_tags(memory: Memory) -> None:
    api = memory.api
    for key, tags in (("a", ["x", "y"]), ("b", ["y"]), ("c", ["x"]), ("d", [])):
        assert memory.run(api.set(key, key, None, tags)) is True
    assert memory.run(api.tags.invalidate("x")) == 1
    assert memory.run(api.get_many("abcd", {})) == {"b": "b", "d": "d"}
    assert [memory.run(api.get(key, "none")) for key in "abcd"] == ["none", "b", "none", "d"]
    assert [memory.run(api.exists(key)) for key in "abcd"] == [False, True, False, True]
    assert memory.run(api.ttl("a")) is None
    assert memory.run(api.gets("c")) is None
    assert memory.run(api.set("a", "again", None, ["x"])) is True
    assert memory.run(api.get("a", None)) == "again"


def test_a_value_whose_tag_is_invalidated_during_its_computation_is_not_served(
    memory: Memory,
) -> None:
    api, row = memory.api, ["old"]

    def query() -> str:
        found = row[0]
        row[0] = "new"
        memory.run(api.tags.invalidate("rows"))
        return found

    assert memory.run(get_or_set(api, "k", query, None, None, ["rows"])) == "old"
    assert memory.run(get_or_set(api, "k", lambda: row[0], None, None, ["rows"])) == "new"


def test_a_read_that_cannot_ask_for_the_tags_returns_no_value(memory: Memory) -> None:
    api = memory.api
    memory.run(api.set("a", 1, None, ["x"]))
    memory.run(api.set("b", 2, None))
    read, partial = api.get_many(["a", "b"], {}), dict[Any, Any]()
    memory.carry_out(next(read))
    read.send(None)  # asks for the token
    with pytest.raises(Unavailable):
        read.throw(Unavailable("the tag's owner is away"))
    read = api.get_many(["a", "b"], partial)
    memory.carry_out(next(read))
    with pytest.raises(Unavailable):
        read.throw(Unavailable("one of the owners is away"))
    assert partial == {"b": 2}


def test_a_value_that_cannot_get_tokens_is_not_stored(memory: Memory) -> None:
    written = Going(memory, memory.api.set("a", 1, None, ["x"]))
    while not written.is_done:
        written.step()
        memory.evict(*memory.entries)  # every write is evicted at once
    assert written.result is False


def test_an_envelope_is_checked() -> None:
    metadata = Metadata(((b"t" * 16, b"o" * 8),), 1.5)
    sealed, flags = seal(b"data", 2, metadata)
    assert flags == ENVELOPE
    assert unseal(sealed) == (metadata, b"data", 2)
    for bad in (b"", sealed[:3], sealed[:20], bytes((ENVELOPE,)) + sealed[1:]):
        with pytest.raises(SerializationError):
            unseal(bad)
    assert seal(full := bytes(MAX_VALUE_BYTES), 1, metadata) == (
        Large((full,), 1, metadata),
        ENVELOPE,
    )


@given(st.binary(max_size=100) | st.builds(lambda n, rest: bytes((2, n)) + rest, BYTE, st.binary()))
def test_any_bytes_are_an_envelope_or_an_error(data: bytes) -> None:
    """Anyone who may write a key controls the data that others unpack."""
    try:
        metadata, _, flags = unseal(data)
    except SerializationError:
        return
    assert flags != ENVELOPE
    assert len(metadata.tokens) <= MAX_TAGS
    assert metadata.cost_s >= 0


def test_wrong_tags_are_named_at_once(memory: Memory) -> None:
    for tags, error in (("x", TypeError), ([""], InvalidKey), (map(str, range(99)), ValueError)):
        with pytest.raises(error):
            next(memory.api.set("k", 1, None, tags))
    assert memory.run(memory.api.set("k", 1, None, [f"t{i}" for i in range(MAX_TAGS)])) is True


def test_two_messages_read_many_values_with_tags(memory: Memory) -> None:
    for i in range(20):
        memory.run(memory.api.set(f"k{i}", i, None, [f"t{i % 3}", "all"]))
    memory.steps.clear()
    assert len(memory.run(memory.api.get_many([f"k{i}" for i in range(20)], {}))) == 20
    assert [len(step.keys) for step in memory.steps if isinstance(step, GetOp)] == [20, 4]


@dataclass
class Past:
    """When a call began and ended, in steps."""

    call: Going
    tags: tuple[str, ...]
    value: Any = None
    began: int = 0
    ended: int = 0


@pytest.mark.parametrize("seed", seeds(1, 60))
def test_whatever_is_evicted_no_invalidated_value_is_served(seed: int) -> None:
    """Writers, readers and invalidations take turns at each message; entries and tokens vanish."""
    chance, memory = random.Random(seed), Memory()
    api, going, written, invalidated = memory.api, list[Past](), dict[int, Past](), list[Past]()
    for now in range(600):
        if chance.random() < 0.1 and memory.entries:
            memory.evict(chance.choice(list(memory.entries)))
        if len(going) < 4:
            key, tags = chance.choice("ab"), tuple(chance.sample("xyz", chance.randint(1, 2)))
            match chance.randrange(4):
                case 0:
                    going.append(Past(Going(memory, api.tags.invalidate(tags[0])), tags[:1]))
                    invalidated.append(going[-1])
                case 1:
                    going.append(Past(Going(memory, api.set(key, now, None, tags)), tags, now))
                    written[now] = going[-1]
                case _:
                    going.append(Past(Going(memory, api.get(key, None)), ()))
            going[-1].began = now
            going[-1].ended = 10**9
        past = chance.choice(going)
        past.call.step()
        if past.call.is_done:
            going.remove(past)
            past.ended = now
            if not past.tags and past.call.result is not None:
                _check(past, written[past.call.result], invalidated)


def _check(read: Past, write: Past, invalidated: list[Past]) -> None:
    for invalidation in invalidated:
        is_between = write.ended < invalidation.began and invalidation.ended < read.began
        assert not (is_between and invalidation.tags[0] in write.tags), (
            f"served after {invalidation}"
        )


def test_only_a_value_with_tags_is_read_to_know_whether_it_exists(memory: Memory) -> None:
    memory.run(memory.api.set("plain", "x" * 1000, 60))
    memory.run(memory.api.set("tagged", "x" * 1000, 60, ["t"]))
    memory.steps.clear()
    assert memory.run(memory.api.ttl("plain")) == 60
    assert memory.run(memory.api.exists("none")) is False
    assert [type(step) for step in memory.steps] == [PeekOp, PeekOp]
    assert memory.run(memory.api.ttl("tagged")) == 60
    memory.run(memory.api.tags.invalidate("t"))
    assert memory.run(memory.api.exists("tagged")) is False


def test_add_takes_the_place_of_an_invalidated_value_and_of_no_other(memory: Memory) -> None:
    api = memory.api
    assert memory.run(api.add("k", "old", None, ["t"])) is True
    assert memory.run(api.add("k", "other", None)) is False
    memory.run(api.tags.invalidate("t"))
    assert memory.run(api.add("k", "new", None)) is True
    assert memory.run(api.add("k", "other", None)) is False
    assert memory.run(api.get("k", None)) == "new"


@pytest.mark.parametrize("seed", seeds(10, 100))
def test_exactly_one_of_many_adds_replaces_an_invalidated_value(seed: int) -> None:
    """Also if the invalidated entry is evicted meanwhile."""
    chance, memory = random.Random(seed), Memory()
    api, encoded_key = memory.api, memory.api.space.encode_key("k")
    memory.run(api.set("k", "old", None, ["t"]))
    memory.run(api.tags.invalidate("t"))
    old = memory.entries[encoded_key]
    adds = [Going(memory, api.add("k", number, None)) for number in range(3)]
    while going := [add for add in adds if not add.is_done]:
        chance.choice(going).step()
        if chance.random() < 0.1 and memory.entries.get(encoded_key) == old:
            memory.evict(encoded_key)
    winners = [number for number, add in enumerate(adds) if add.result]
    assert winners == [memory.run(api.get("k", None))]


def test_an_add_that_fails_does_not_fetch_a_value_without_tags(memory: Memory) -> None:
    memory.run(memory.api.set("k", "x" * 1000, None))
    memory.steps.clear()
    assert memory.run(memory.api.add("k", 1, None)) is False
    assert [type(step) for step in memory.steps] == [OnceStoreOp, PeekOp]


def test_set_many_without_tokens_stores_nothing_and_ends_the_old_values(memory: Memory) -> None:
    api = memory.api
    memory.run(api.set("a", "old", None))
    written = Going(memory, api.set_many({"a": 1, "b": 2}, None, ["x"]))
    while not written.is_done:
        written.step()
        memory.evict(*memory.entries.keys() - api.space.encode_keys("ab"))
    assert (written.result, memory.entries) == (["a", "b"], {})
