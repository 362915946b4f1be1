"""Long commands take many turns, and what they hold is counted."""

from __future__ import annotations

import pytest

from tests.unit.node.redis_world import RedisWorld
from tiercluster.node.redis import batches, long_work

KEYS = [f"k{number}" for number in range(3000)]
STEPS = 4  # of a turn


@pytest.fixture
def world() -> RedisWorld:
    world = RedisWorld()
    assert world.play("MSET " + " ".join(f"{key} v" for key in KEYS)) == "OK"
    return world


def in_turns(world: RedisWorld, command: str) -> tuple[object, int, int]:
    """The answer, the number of turns, and the most bytes that were held between two."""
    world.steps_left, turns, held = STEPS, 1, 0
    world.send(command)
    while world.deferred:
        world.steps_left, turns, held = STEPS, turns + 1, max(held, world.queue.held_bytes)
        world.queue.continue_run(world.deferred.pop())
    (answer,) = world.answers()
    assert world.queue.held_bytes == 0
    return answer, turns, held


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("DBSIZE", len(KEYS)),
        ("KEYS *2999", ["k2999"]),
        ("MGET " + " ".join(KEYS), ["v"] * len(KEYS)),
        ("EXISTS " + " ".join(KEYS * 2), 2 * len(KEYS)),
        ("DEL " + " ".join(KEYS * 2), len(KEYS)),
        ("MSET " + " ".join(f"{key} w" for key in KEYS), "OK"),
        ("CONFIG GET " + "sav? " * 20, ["save", ""]),
    ],
    ids=lambda value: str(value)[:6],
)
def test_a_long_command_takes_several_turns(
    world: RedisWorld, command: str, expected: object
) -> None:
    answer, turns, _ = in_turns(world, command)
    assert answer == expected
    assert turns > 2


def test_a_batch_is_counted_while_it_is_queued_and_while_it_runs(world: RedisWorld) -> None:
    for command in ("MULTI", *[f"ECHO {'x' * 1000}"] * 100):
        world.play(command)
    assert world.queue.held_bytes > 100_000
    answer, turns, held = in_turns(world, "EXEC")
    assert answer == ["x" * 1000] * 100
    assert turns > 10
    assert held > 190_000


def test_short_arguments_count_against_the_size_of_a_batch(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "MAX_QUEUED_BYTES", 10_000)
    world.play("MULTI")
    assert "at most" in str(world.play("DEL" + " k" * 1000))


@pytest.mark.parametrize("command", ["KEYS *", "MGET " + " ".join(KEYS)], ids=["KEYS", "MGET"])
def test_an_answer_is_given_up_once_it_is_too_large(
    world: RedisWorld, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(long_work, "MAX_ANSWER_BYTES", 15_000)
    assert "would exceed" in str(in_turns(world, command)[0])


def test_an_answer_that_waits_for_an_earlier_one_is_counted(world: RedisWorld) -> None:
    world.play(f"SET big {'x' * 1000}")
    world.is_slow = True
    world.send("GET k1")
    world.send("GET big")
    world.finish(1)
    assert world.queue.held_bytes > 1000


def test_nothing_is_changed_if_a_late_key_is_invalid(world: RedisWorld) -> None:
    for command in ("DEL", "MSET"):
        assert "a key is" in str(world.play(f"{command} {' '.join(KEYS * 4)} {'k' * 1025} v"))
    assert world.play("GET k0") == "v"


def test_the_number_of_options_is_limited(world: RedisWorld) -> None:
    assert "too many" in str(world.play("COMMAND INFO" + " get" * 1000))


@pytest.mark.slow
def test_a_scan_waits_until_a_crowded_slot_is_sorted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tiercluster.node.store.tiers.hot.CROWDED_KEYS", 2)
    monkeypatch.setattr("tiercluster.node.store.tiers.hot.DEALT_KEYS", 1)
    world = RedisWorld()
    for number in range(300):
        world.play(f"SET {{tag}}{number} v")
    assert world.play("DBSIZE") == 300


def test_values_are_counted_while_the_rest_of_an_mget_is_read(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.node.store.entries.verbs.MAX_READ_BYTES", 10_000)
    values = [letter * 10_000 for letter in "abc"]
    world.play("MSET a {} b {} c {}".format(*values))
    world.is_slow = True
    world.send("MGET a none b k1 c")
    for rounds in (1, 2, 2):
        world.finish()
        assert world.queue.held_bytes > rounds * 10_000
    world.finish()
    assert world.answers() == [[values[0], None, values[1], "v", values[2]]]
    assert world.queue.held_bytes == 0
