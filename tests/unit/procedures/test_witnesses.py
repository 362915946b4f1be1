"""Witnesses: which entries prove that nothing was invalidated since a given time."""

from __future__ import annotations

from tests.harness.memory_node import Memory
from tiercluster.errors import Unavailable
from tiercluster.operations.operations import GetOp
from tiercluster.procedures.witnesses import RECHECK_S, Witnesses, namespace_witness


def create(memory: Memory, witnesses: Witnesses, name: str) -> bytes:
    key = memory.api.space.encode_key(name)
    memory.run(witnesses.create_if_due(memory.api.space, key, timeout_s=1.0))
    return key


def is_older(memory: Memory, witnesses: Witnesses, key: bytes, since: float) -> bool:
    return key in memory.run(witnesses.read_older({key: since}))


def test_another_process_tells_the_age_of_a_witness_from_its_ttl(memory: Memory) -> None:
    created_at = memory.now
    key = create(memory, Witnesses(is_enabled=True), "f")
    memory.now += 600.0

    other = Witnesses(is_enabled=True)
    for each in key, namespace_witness(memory.api.space):
        assert is_older(memory, other, each, since=created_at + 10.0)
        assert not is_older(memory, other, each, since=created_at + 1.0), "clocks may drift"
        assert not is_older(memory, other, each, since=created_at - 10.0)


def test_a_witness_that_the_client_has_seen_needs_no_margin_until_it_is_replaced(
    memory: Memory,
) -> None:
    witnesses = Witnesses(is_enabled=True)
    key = create(memory, witnesses, "f")
    since = memory.now
    assert is_older(memory, witnesses, key, since)

    memory.evict(key)
    memory.now += RECHECK_S + 1
    create(memory, witnesses, "f")
    assert key in memory.entries
    assert not is_older(memory, witnesses, key, since)


def test_an_entry_without_the_ttl_of_a_witness_proves_nothing(memory: Memory) -> None:
    for ttl_s in None, 3600.0:
        memory.run(memory.api.set("old", b"token", ttl_s))
        memory.now += 600.0
        key = memory.api.space.encode_key("old")
        assert not is_older(memory, Witnesses(is_enabled=True), key, since=memory.now)


def test_one_miss_creates_the_witnesses_of_all_functions_even_after_a_failure(
    memory: Memory,
) -> None:
    witnesses = Witnesses(is_enabled=True)
    idle_key = memory.api.space.encode_key("idle")
    witnesses.register(memory.api.space, idle_key)

    memory.fails[GetOp] = Unavailable("down")
    create(memory, witnesses, "f")
    memory.fails.clear()
    create(memory, witnesses, "g")
    assert idle_key in memory.entries

    memory.steps.clear()
    create(memory, witnesses, "g")
    create(memory, witnesses, "idle")
    assert not memory.steps
