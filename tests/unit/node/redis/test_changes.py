"""Commands that change a key at its owner, batches of them, and WATCH, on one node."""

from __future__ import annotations

import math

import pytest

from tests.unit.node.redis_world import RedisWorld
from tiercluster.cluster.protocol.messages import (
    MAX_REQUEST_KEYS,
    MAX_TRANSACTION_COMMANDS,
    Get,
    Kind,
    Mode,
    Status,
    Store,
    Transact,
)
from tiercluster.node.redis import batches, changes
from tiercluster.node.redis.changes import pack_words
from tiercluster.node.redis.strings import MAX_REREADS
from tiercluster.node.store.entries import verbs, watches
from tiercluster.values.serialization import PERSISTENT, ValueCodec

KEY = b"\0k"


@pytest.fixture
def world() -> RedisWorld:
    return RedisWorld()


@pytest.mark.parametrize(
    "command", ["GETDEL k", "GETSET k v", "SET k v GET", "GETEX k EX 9", "RENAME k {k}2"]
)
def test_a_command_that_fails_for_the_type_of_a_value_changes_nothing(command: str) -> None:
    world, (empty_list, flags) = RedisWorld(), ValueCodec("cbor").encode([])
    world.core.ask(99, Store(Mode.SET, (b"\0k",), (1,), bytes((flags,)), (None,)), empty_list)
    assert "WRONGTYPE" in str(world.play(command))
    assert (world.play("TYPE k"), world.play("TTL k")) == ("object", -1)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "command",
    [
        *("APPEND k 1", "SETRANGE k 1 x", "INCRBYFLOAT k 0.5", "GETSET k v", "SET k v KEEPTTL"),
        *("GETDEL k", "GETEX k EX 9", "EXPIRE k 9 LT", "PERSIST k"),
    ],
)
def test_a_change_is_one_request(world: RedisWorld, command: str) -> None:
    world.play("SET k 5 EX 100")
    before = len(world.core.replies)
    assert not isinstance(world.play(command), Exception)
    assert len(world.core.replies) == before + 1


def test_a_change_of_the_value_leaves_the_expiry_exactly_as_it_is(world: RedisWorld) -> None:
    world.play("SET k 5 PX 5000")
    for command in ("APPEND k 0", "INCRBYFLOAT k 1", "SET k 7 KEEPTTL", "SETRANGE k 0 8"):
        world.core.pass_by(0.25)
        world.play(command)
    assert world.play("PTTL k") == 4000


@pytest.mark.parametrize(("codec", "value"), [("cbor", "text"), ("cbor", 0.5), ("json", {"a": 1})])
def test_a_value_of_our_own_client_keeps_its_type_under_a_new_name(
    world: RedisWorld, codec: str, value: object
) -> None:
    data, flags = ValueCodec(codec).encode(value)
    world.core.ask(99, Store(Mode.SET, (KEY,), (len(data),), bytes((flags,)), (None,)), data)
    assert world.play("RENAME k {k}2") == "OK"
    reply = world.core.ask(100, Get((b"\0{k}2",)))
    assert (reply.body, reply.fields.flags) == (data, bytes((flags,)))  # type: ignore[attr-defined]


def test_a_key_cannot_be_renamed_into_another_slot(world: RedisWorld) -> None:
    world.play("SET a 1")
    assert "CROSSSLOT" in str(world.play("RENAME a b"))
    assert "CROSSSLOT" in str(world.batch("RENAME a b"))
    assert world.play("MGET a b") == ["1", None]


def test_the_reads_of_a_batch_are_counted(world: RedisWorld) -> None:
    world.play("SET {t}a 1")
    world.batch("GET {t}a", "GET {t}b", "SET {t}c 1")
    owner = world.core.core.engine.verbs
    assert (world.server.hits, world.server.misses) == (sum(owner.hits), owner.misses) == (1, 1)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("short_replies", range(1, 4 + 2 * MAX_REREADS))
def test_a_read_of_one_slot_that_is_cut_short_never_has_half_of_a_transaction(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch, short_replies: int
) -> None:
    other, replies = RedisWorld(world.core), 0
    world.is_slow = True
    world.send("MGET {t}a {t}b")
    while world.waiting:
        replies += 1
        other.batch(f"SET {{t}}a {replies % 10}", f"SET {{t}}b {replies % 10}")
        monkeypatch.setattr(verbs, "MAX_READ_BYTES", 1 if replies <= short_replies else 2)
        world.finish()
    (answer,) = world.answers()
    if short_replies > 2 * MAX_REREADS:
        assert str(answer).startswith("CLUSTERDOWN a tier is too slow")
    else:
        assert answer == [str(replies)] * 2


def test_a_read_that_is_too_large_for_one_moment_is_not_repeated(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verbs, "MAX_READ_BYTES", 1)
    monkeypatch.setattr("tiercluster.node.redis.strings.AT_ONE_MOMENT_BYTES", 1)
    world.play("MSET {t}a 1 {t}b 2")
    world.is_slow, asked = True, []
    world.send("MGET {t}a {t}b")
    while world.waiting:
        asked += [len(run.operation.keys) for run in world.waiting if run.operation]
        world.finish()
    assert (asked, world.answers()) == ([2, 1], [["1", "2"]])


# --- batches --------------------------------------------------------------------------------------


def begin_slow_batch(world: RedisWorld, commands: list[str], steps: float = math.inf) -> None:
    """EXEC goes on until its operations wait, or it has taken so many steps."""
    for command in ("MULTI", *commands):
        world.play(command)
    world.is_slow, world.steps_left = True, steps
    world.send("EXEC")
    world.continue_deferred()


def test_the_commands_of_each_key_are_one_request(world: RedisWorld) -> None:
    answers = world.batch("MSET a 1 b 2", "EXPIRE a 9", "PING", "EXPIRE b 9", "MGET b none a")
    assert answers == ["OK", 1, "PONG", 1, ["2", None, "1"]]
    kinds = sorted(reply.kind for reply in world.core.replies.values())
    assert kinds == [Kind.TRANSACT, Kind.TRANSACT, Kind.TRANSACT_READ]


def test_the_slots_of_a_batch_wait_side_by_side(world: RedisWorld) -> None:
    begin_slow_batch(world, [f"INCR k{number}" for number in range(200)])
    assert len(world.waiting) == batches.MAX_UNDER_WAY
    while world.waiting:
        world.finish()
    world.continue_deferred()
    assert (world.answers(), world.queue.held_bytes) == ([[1] * 200], 0)


def test_the_longest_batch_on_one_key_runs(world: RedisWorld) -> None:
    answers = world.batch(*["INCR k"] * MAX_TRANSACTION_COMMANDS)
    assert answers == [*range(1, MAX_TRANSACTION_COMMANDS + 1)]


@pytest.mark.parametrize("command", ["SET {} 1 EX 99 NX GET", "INCRBYFLOAT {} 0.5"])
def test_the_longest_batch_of_small_commands_is_not_too_much_work(
    world: RedisWorld, command: str
) -> None:
    world.batch(*[command.format(f"{{t}}{n}") for n in range(MAX_TRANSACTION_COMMANDS)])
    assert world.play("DBSIZE") == MAX_TRANSACTION_COMMANDS


@pytest.mark.parametrize(
    "commands",
    [
        ["SET {t}0 1"] * (MAX_TRANSACTION_COMMANDS + 1),
        ["SET other 1", *["SET {t}0 1"] * (MAX_TRANSACTION_COMMANDS + 1)],
        ["MSET" + "".join(f" {{t}}{number} v" for number in range(MAX_REQUEST_KEYS + 1))],
    ],
    ids=["commands", "among other slots", "keys"],
)
def test_a_batch_that_is_too_large_to_be_atomic_changes_nothing(
    world: RedisWorld, commands: list[str]
) -> None:
    assert "transaction=False" in str(world.batch(*commands))
    assert world.play("DBSIZE") == 0


@pytest.mark.slow
def test_ten_thousand_increments_of_one_counter_are_one_request(world: RedisWorld) -> None:
    assert world.batch(*["INCR k"] * 10_000, "EXPIRE k 9") == [*range(1, 10_001), 1]
    assert (len(world.core.replies), world.queue.held_bytes) == (1, 0)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "commands",
    [
        ["INCR {t}a", "DECR {t}b", "INCRBY {t}a 5", "DECRBY {t}b 2", "DECRBY {t}a -1"] * 5,
        [*["INCR k"] * 9, "GET k", "INCR k", "DEL k other", *["DECR k"] * 9],
        [*["INCR k"] * 9, "SELECT 1", *["INCR k"] * 9],
        [*["INCR k"] * 9, "INCRBY k x", f"DECRBY k {-(2**63)}", "INCR k"],
        ["SET k text", *["INCR k"] * 9],
        [f"SET k {2**63 - 1}", "INCR k", "DECR k", *["INCRBY k 0"] * 9],
        [f"SET k {-(2**63)}", *[f"INCRBY k {2**62}"] * 3, *["INCR k"] * 9],
    ],
    ids=["two keys", "between", "databases", "bad steps", "text", "signs", "large sum"],
)
def test_increments_that_are_added_up_get_the_answers_that_they_would_one_by_one(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch, commands: list[str]
) -> None:
    expected = RedisWorld().batch(*commands)
    monkeypatch.setattr(changes, "MAX_TRANSACTION_COMMANDS", 6)
    assert str(world.batch(*commands)) == str(expected)


def test_increments_whose_sum_overflows_the_counter_all_fail(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "MAX_TRANSACTION_COMMANDS", 2)
    world.play(f"SET k {2**63 - 2}")
    assert str(world.batch(*["INCR k"] * 3)).count("overflow") == 3
    assert world.play("GET k") == str(2**63 - 2)


@pytest.mark.parametrize("command", ["EVAL ( 1 k", "EVALSHA none 1 k", "DBSIZE"])
def test_a_batch_is_planned_over_many_turns(world: RedisWorld, command: str) -> None:
    begin_slow_batch(world, [command] * 50, steps=20)
    assert (len(world.deferred), world.waiting, world.answers()) == (1, [], [])


def test_few_large_transactions_of_a_batch_are_under_way_at_once(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "MAX_UNDER_WAY_BYTES", 3500)
    sha = world.play(["SCRIPT", "LOAD", "return 1".ljust(1000)])
    begin_slow_batch(world, [f"EVALSHA {sha} 1 k{number}" for number in range(9)])
    assert len(world.waiting) == 3


def test_among_other_slots_a_crowded_one_is_run_key_by_key(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "MAX_REQUEST_KEYS", 2)
    answers = world.batch("MSET {t}a 1 {t}b 2 {t}c 3 other 4", "INCR {t}c", "DEL {t}a other none")
    assert answers == ["OK", 4, 2]


@pytest.mark.parametrize(
    ("commands", "error"),
    [
        (["SETRANGE {t}a 8000000 x"] * 30, "too much work"),
        ([f"SETRANGE {{t}}{name} 8000000 x" for name in "abc"], "at most 16 MiB"),
        (["SETRANGE {t}a 8000000 x", *["GET {t}a"] * 3], "at most 16 MiB"),
    ],
    ids=["work", "values", "answers"],
)
def test_a_batch_that_reaches_a_limit_at_the_owner_changes_nothing(
    world: RedisWorld, commands: list[str], error: str
) -> None:
    assert error in str(world.batch("SET {t}first 1", *commands))
    assert world.play("DBSIZE") == 0


def test_the_number_of_queued_commands_is_limited(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "MAX_QUEUED", 3)
    assert "previous errors" in str(world.batch("SET a 1", "MGET a b c"))


@pytest.mark.parametrize(
    ("keys", "counts", "body"),
    [
        ((), (), pack_words([])),
        ((KEY, b"\0other"), (), pack_words([])),
        ((b"\6\0lock:k",), (), pack_words([])),
        ((KEY,), (3,), pack_words([b"\0", b"GET"])),
        ((KEY,), (4, -1), pack_words([b"\0", b"GET", b"k"])),
        ((KEY,), (3,), pack_words([b"", b"GET", KEY])),
        ((KEY,), (3,), pack_words([b"\0", b"GET", b"k"])[:-1]),
        ((KEY,), (), b"\xff" * 9),
    ],
)
def test_a_request_that_no_port_would_send_is_refused(
    world: RedisWorld, keys: tuple[bytes, ...], counts: tuple[int, ...], body: bytes
) -> None:
    reply = world.core.ask(1, Transact(keys, counts, 2), body, kind=Kind.TRANSACT)
    assert reply.status is Status.BAD_REQUEST


# --- WATCH ----------------------------------------------------------------------------------------


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("before", "meanwhile", "runs"),
    [
        ("SET k 1", ["GET k", "SET {k}near 1", "SETNX k 2", "PERSIST k", "WATCH k"], True),
        ("DEL k", ["DEL k", "GETDEL k", "EXPIRE k 9", "SET k 1 XX"], True),
        ("SET k 1", ["SET k 1"], False),
        ("SET k 1", ["SET k 1", "WATCH k"], False),
        ("SET k 1", ["INCR k"], False),
        ("SET k 1", ["DEL k"], False),
        ("SET k 1", ["FLUSHDB"], False),
        ("SET k 1", ["EXPIRE k 9", "PERSIST k"], False),
        ("DEL k", ["SET k 1", "DEL k"], False),
        ("DEL k", ["APPEND k 1", "GETDEL k"], False),
    ],
)
def test_a_batch_runs_only_if_no_watched_key_has_changed(
    world: RedisWorld, before: str, meanwhile: list[str], runs: bool
) -> None:
    for command in (before, "WATCH k", *meanwhile):
        world.play(command)
    assert world.batch("SET {k}done 1") == (["OK"] if runs else None)
    assert world.play("EXISTS {k}done") == runs


def test_a_key_that_another_batch_stores_and_deletes_has_changed(world: RedisWorld) -> None:
    world.play("WATCH k")
    RedisWorld(world.core).batch("SET k 1", "DEL k")
    assert world.batch() is None


def test_a_watched_key_that_expires_has_changed(world: RedisWorld) -> None:
    world.play("SET k 1 PX 100")
    world.play("WATCH k")
    world.core.pass_by(0.2)
    assert world.batch("SET k 2") is None


def test_a_watch_that_the_owner_had_no_room_for_aborts_the_batch(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watches, "MAX_WATCHED", 2)
    world.play("WATCH k")
    RedisWorld(world.core).play("WATCH {t}a {t}b")
    assert world.batch("SET k 2") is None


@pytest.mark.parametrize("end", ["UNWATCH", "RESET", "MULTI, DISCARD", "MULTI, EXEC"])
def test_a_watch_ends(world: RedisWorld, end: str) -> None:
    for command in ("WATCH k", *end.split(", "), "SET k 1"):
        world.play(command)
    assert world.batch("INCR k") == [2]


def test_a_watch_that_cannot_be_honoured_gets_an_error(world: RedisWorld) -> None:
    assert "hash tag" in str(world.play("WATCH a b"))
    assert "at most" in str(world.play("WATCH" + " k" * (MAX_REQUEST_KEYS + 1)))
    for commands in (["SET b 1"], ["FLUSHDB", "SET a 1"]):
        assert world.play("WATCH a") == "OK"
        assert "hash tag" in str(world.play("WATCH b"))
        assert "WATCH guards only" in str(world.batch(*commands))
    assert world.play("DBSIZE") == 0


def test_a_persistent_value_stays_so_until_it_is_replaced(world: RedisWorld) -> None:
    world.core.ask(99, Store(Mode.SET, (KEY,), (1,), bytes((PERSISTENT,)), (None,)), b"1")
    commands = (
        "APPEND k 2",
        "INCR k",
        "RENAME k {k}2",
        "RENAME {k}2 k",
        "GETEX k EX 9",
        "GETSET k 1",
    )
    for rid, command in enumerate(commands, 100):
        assert not isinstance(world.play(command), Exception)
        reply = world.core.ask(rid, Get((KEY, b"\0{k}2"), meta=True))
        assert (PERSISTENT in reply.fields.flags) is (command != commands[-1])
