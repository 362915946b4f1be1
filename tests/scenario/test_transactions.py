"""Transactions at their owner: in every state of every tier, and when the owner dies."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from tests.harness.memory_cluster import MemoryCluster, MemoryNode, joined
from tests.unit.node.shard_world import MiB, World, key, noise, only, settings, transaction
from tiercluster.cluster.protocol.codec import decode_request, encode_request
from tiercluster.cluster.protocol.messages import (
    MAX_KEPT_ANSWER_BYTES,
    MAX_REQUEST_KEYS,
    MISS,
    Get,
    Kind,
    Replicate,
    Reply,
    Request,
    Status,
    Transact,
    Transacted,
    Values,
)
from tiercluster.cluster.protocol.routing import Router, holders, slot_of
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.peers.replication import stream
from tiercluster.node.redis.changes import pack_words, unpack_words
from tiercluster.node.shard.events import Requested
from tiercluster.node.store.entries import block_reads
from tiercluster.tiermap import Tier

from .outcomes import ALONE_CELLS, CELLS
from .test_verbs_by_state import ROWS, at, bring_into, comes_back, world_with_key_in

A, B = "{k}a", "{k}b"


def answers(body: bytes) -> list[str]:
    """The last line of each, without the mark of its type."""
    return [answer.decode().split()[-1].lstrip("+:$") for answer in unpack_words(body)]


def run(world: World, *commands: str) -> list[str]:
    status, fields, body = world.answers[world.send(*transaction(*commands))]
    assert (status, fields.error) == (Status.OK, "")  # type: ignore[attr-defined]
    return answers(body)


# --- tiers ----------------------------------------------------------------------------------------

STATES = [
    (verb, row, column, is_alone)
    for is_alone, cells in ((False, CELLS), (True, ALONE_CELLS))
    for verb, row, column in cells
    if verb in ("replace", "touch")
]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("verb", "row", "column", "is_alone"), STATES)
def test_a_transaction_has_the_outcome_of_the_verb_that_does_the_same(
    verb: str, row: str, column: str, is_alone: bool
) -> None:
    world = world_with_key_in(ROWS[row][0], is_alone)
    bring_into(world, ROWS[row], column)
    command = "SET k 6 XX" if verb == "replace" else "EXPIRE k 60 NX"
    _, fields, body = world.answers[world.send(*transaction(command))]
    words = {"OK": "stored", "-1": "refused", "1": "touched", "0": "absent"}
    assert isinstance(fields, Transacted)
    said = "not-stored" if fields.error else words[answers(body)[0]]
    assert at(world, said) == (ALONE_CELLS if is_alone else CELLS)[verb, row, column]
    comes_back(world, ROWS[row], column)
    assert world.get("k") in (None, {"stored": b"6", "touched": b"5"}.get(said))


def with_b_on_disk() -> World:
    world = only(Tier.COLD)
    world.store(B, b"1")
    world.recover(Tier.HOT)
    world.store(A, b"1")
    assert (world.place(A), world.place(B)) == ("hot", "cold")
    world.hold_cold = True
    return world


def test_a_transaction_that_waits_for_the_disk_sees_what_was_written_meanwhile() -> None:
    world = with_b_on_disk()
    waiting = world.send(*transaction(f"INCR {A}", f"INCR {B}"))
    assert waiting not in world.answers
    assert world.incr(A, 10).value == 11
    world.release_cold(9)
    assert answers(world.answers[waiting][2]) == ["12", "2"]


def test_a_transaction_that_only_overwrites_does_not_wait_for_the_disk() -> None:
    assert run(with_b_on_disk(), f"SET {B} 5", f"EXPIRE {B} 9", f"INCR {B}") == ["OK", "1", "6"]


@pytest.mark.parametrize(
    ("command", "left"), [("DEL {}", None), ("EXPIRE {} 9", b"x"), ("SET {} y XX", b"y")]
)
def test_a_transaction_that_needs_no_values_is_not_limited_by_their_size(
    monkeypatch: pytest.MonkeyPatch, command: str, left: bytes | None
) -> None:
    world, names = only(Tier.COLD), [f"{{k}}{number}" for number in range(4)]
    for name in names:
        world.store(name, b"x")
    monkeypatch.setattr(block_reads, "PORTION", 1)
    monkeypatch.setattr(block_reads, "MAX_HELD_BYTES", 2)
    world.recover(Tier.HOT)
    assert set(run(world, *map(command.format, names))) <= {"1", "OK"}
    assert [*map(world.get, names)] == [left] * len(names)


@pytest.mark.parametrize("command", [f"SET {B} 2 get", f"GETEX {B} EX 9", f"GETDEL {B}"])
def test_a_transaction_gets_the_values_that_it_needs_from_the_disk(command: str) -> None:
    world = with_b_on_disk()
    world.hold_cold = False
    assert run(world, f"EXPIRE {B} 9", command) == ["1", "1"]


def test_a_read_that_waits_for_the_disk_does_not_see_half_of_a_transaction() -> None:
    world = with_b_on_disk()
    reading = world.send(Get((key(A), key(B))))
    run(world, f"SET {A} 2", f"SET {B} 2")
    world.release_cold(9)
    assert world.answers[reading][2] == b"22"


def test_an_entry_that_cannot_be_read_is_a_miss_for_a_read_and_holds_up_a_change() -> None:
    world = with_b_on_disk()
    world.hold_cold, world.cold.failing = False, FailureKind.IO_ERROR
    assert world.answers[world.send(*transaction(f"INCR {A}", f"INCR {B}"))][0] is Status.RETRY
    reading = world.send(*transaction(f"GET {A}", f"GET {B}"), kind=Kind.TRANSACT_READ)
    assert answers(world.answers[reading][2]) == ["1", "-1"]


def test_long_transactions_that_wait_for_one_block_do_not_all_run_in_one_step() -> None:
    world = with_b_on_disk()
    waiting = [world.send(*transaction(*[f"INCR {B}"] * 900)) for _ in range(4)]
    world.release_cold(9)
    assert [world.answers[rid][0] for rid in waiting] == [Status.OK] * 2 + [Status.RETRY] * 2
    assert world.get(B) == b"1801"


def test_if_no_tier_takes_one_value_no_key_keeps_its_new_one() -> None:
    world = only(Tier.HOT)
    world.store(A, b"old")
    too_large = [b"SET", B.encode(), noise(1, 900_000)]
    fields = world.ask(*transaction(f"SET {A} new", too_large))
    assert isinstance(fields, Transacted)
    assert fields.error.startswith("OOM")
    assert (world.get(A), world.get(B)) == (None, None)


def test_if_the_disk_fails_before_it_has_a_value_the_error_says_that_the_rest_is_done() -> None:
    world = only(Tier.HOT, Tier.COLD, config=settings(cold=64 * MiB))
    world.hold_cold = True
    waiting = world.send(*transaction(f"INCR {A}", [b"SET", B.encode(), noise(1, 900_000)]))
    assert waiting not in world.answers
    world.fail(Tier.COLD)
    world.tick(1.0, 2)
    assert (world.get(A), world.get(B)) == (b"1", None)
    assert "all other changes were made" in world.answers[waiting][1].error  # type: ignore[attr-defined]


# --- the owner dies -------------------------------------------------------------------------------


class Trio:
    """Three nodes, and one client of the slot of A and B."""

    def __init__(self, replicas: int = 2) -> None:
        self.now = 100.0
        joins = [replace(joined(node), replicas=replicas) for node in ("n1", "n2", "n3")]
        self.cluster = MemoryCluster(joins, lambda: self.now)
        self._rid = 0
        self.pass_time(15.0)

    def pass_time(self, seconds: float) -> None:
        for step_s in (0.1, seconds - 0.2, 0.1):
            self.now += step_s
            self.cluster.turn()

    @property
    def owner(self) -> MemoryNode:
        return self.cluster[Router(self.cluster.map).owner_of(key(A)) or ""]

    @property
    def replicas(self) -> tuple[str, ...]:
        return holders(self.cluster.map)[slot_of(key(A))][1:]

    def request(self, fields: Any, body: bytes, kind: Kind = Kind.TRANSACT) -> Request:
        self._rid += 1
        version, deadline_ms = self.cluster.map.version, int(1000 * self.now) + 3000
        return Request(kind, self._rid, version, deadline_ms, b"a client", False, fields, body)

    def send(self, request: Request) -> Reply | None:
        self.owner.receive(b"port", decode_request(encode_request(request)))
        replies = [reply for _, reply in self.owner.outgoing if isinstance(reply, Reply)]
        self.owner.outgoing.clear()
        return replies[-1] if replies else None

    def retry(self, first: Request) -> Reply:
        again = self.request(first.fields, first.body)
        reply = self.send(replace(again, prior=first.rid, began_ms=first.deadline_ms - 3000))
        assert reply is not None
        return reply

    def lose(self, is_lost: Callable[[str, Replicate], bool]) -> None:
        """The present owner's messages to its replicas get lost if this says so."""
        owner, send = self.owner, self.owner.send_peer

        def lossy(node: str, kind: Kind, rid: int, version: int, fields: Any, body: bytes) -> bool:
            if isinstance(fields, Replicate) and is_lost(node, fields):
                return True
            return send(node, kind, rid, version, fields, body)

        owner.send_peer = lossy  # type: ignore[method-assign]

    def lose_all_but_the_first(self) -> None:
        first: dict[str, int] = {}
        self.lose(lambda node, message: first.setdefault(node, message.seq) != message.seq)

    def kill_owner(self) -> None:
        owner = self.owner
        owner.is_running = False
        self.cluster.down(owner.id)
        self.pass_time(1.0)

    def count(self, names: list[str]) -> int:
        values = self.owner.ask(Get(tuple(map(key, names)))).fields
        assert isinstance(values, Values)
        return len(names) - values.sizes.count(MISS)


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [2, 3])
@pytest.mark.parametrize("has_arrived", [True, False])
def test_a_retry_at_the_next_owner_is_applied_once(replicas: int, has_arrived: bool) -> None:
    trio = Trio(replicas)
    trio.send(trio.request(*transaction(f"SET {A} 1", f"SET {B} token")))
    trio.lose(lambda node, message: not has_arrived)
    first = trio.request(*transaction(f"INCR {A}", f"GETDEL {B}"))
    assert (trio.send(first) is not None) == has_arrived
    trio.kill_owner()
    assert answers(trio.retry(first).body) == ["2", "token"]
    assert trio.owner.ask(Get((key(A), key(B)))).body == b"2"


@pytest.mark.slow
@pytest.mark.parametrize("dies", [True, False])
def test_the_retry_of_a_transaction_with_a_long_answer_has_an_unknown_outcome(dies: bool) -> None:
    trio = Trio()
    trio.send(trio.request(*transaction(f"SET {B} {'x' * MAX_KEPT_ANSWER_BYTES}")))
    first = trio.request(*transaction(f"INCR {A}", f"GETDEL {B}"))
    assert trio.send(first)
    if dies:
        trio.kill_owner()
    reply = trio.retry(first) if dies else trio.send(replace(first, retry=True))
    assert reply is not None
    assert reply.status is Status.UNKNOWN_OUTCOME
    assert trio.owner.ask(Get((key(A), key(B)))).body == b"1"


@pytest.mark.slow
def test_a_replica_gets_all_keys_of_the_largest_transaction_or_none() -> None:
    trio, names = Trio(), [f"{{k}}{number}" for number in range(MAX_REQUEST_KEYS)]
    trio.lose_all_but_the_first()
    earlier = trio.request(*transaction(f"SET {A} 1"))
    trio.owner.step(Requested(b"port", earlier))  # in the same turn, so its message is still open
    largest = trio.request(*transaction(*[f"SET {name} {'x' * 2000}" for name in names]))
    trio.owner.step(Requested(b"port", largest))
    trio.cluster.run_until_stable()
    trio.kill_owner()
    assert trio.count(names) == len(names)


@pytest.mark.slow
def test_a_new_owner_passes_on_a_transaction_in_one_piece(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream, "MESSAGE_OPS", 1)
    trio, sent = Trio(replicas=3), list[tuple[bytes, ...]]()
    heir, other = trio.replicas
    trio.lose(lambda node, message: node == other)
    trio.send(trio.request(*transaction(f"SET {A} 1", f"SET {B} 1")))
    dying, trio.owner.is_running = trio.owner.id, False
    trio.cluster.down(dying)
    assert trio.owner.id == heir
    trio.lose(lambda node, message: bool(sent.append(message.keys)))
    trio.pass_time(1.0)
    # The last is that of its answer, which marks the two changes as belonging together.
    assert next(keys for keys in sent if key(A) in keys) == (key(A), key(B), key(A))


@pytest.mark.slow
@pytest.mark.parametrize("comes_back", [False, True], ids=["at the next owner", "there and back"])
def test_a_watch_does_not_outlive_a_move(comes_back: bool) -> None:
    trio, watch = Trio(), Transact((key(A),), (), 2, (0,))
    reply = trio.send(trio.request(watch, pack_words([]), Kind.TRANSACT_READ))
    assert reply is not None
    assert isinstance(reply.fields, Transacted)
    first = trio.owner.id
    trio.cluster.down(first)
    trio.pass_time(1.0)
    if comes_back:  # the same process, which has missed whatever happened meanwhile
        old = trio.cluster.member(first)
        again = replace(joined(first), id="again", expected=old.incarnation)
        trio.cluster.commit(replace(again, incarnation=f"{old.process}#2"))
        trio.pass_time(2.0)
        assert trio.owner.id == first
    result = trio.send(trio.request(*transaction(f"SET {A} 1", stamps=reply.fields.stamps)))
    assert result is not None
    assert (result.fields, trio.count([A])) == (Transacted(is_aborted=True), 0)
