"""What becomes of the running commands of a connection that the node has dropped."""

from __future__ import annotations

import math
from itertools import count

import pytest

from tests.unit.node.redis_world import RedisWorld
from tiercluster.node.redis.command_queue import CommandQueue
from tiercluster.node.redis.state import ClientState

LARGE_BYTES = 20_000
READS = ["GET large", "DBSIZE"] * 3


def dropped_after(steps: int, *commands: str) -> RedisWorld | None:
    """A world whose connection was dropped after so many steps of the last command. None if that
    has ended before."""
    world = RedisWorld()
    world.play(["SET", "large", "x" * LARGE_BYTES])
    for command in commands[:-1]:
        world.play(command)
    world.steps_left = 1
    world.send(commands[-1])
    for _ in range(steps):
        if world.deferred:
            world.queue.continue_run(world.deferred.pop(0))
    if not world.deferred:
        return None
    world.queue.connection_lost()
    world.steps_left = math.inf
    return world


def run_to_the_end(world: RedisWorld) -> int:
    """Return the number of operations. No reply is held at any step, and nothing at the end."""
    world.is_slow, operations = True, 0
    while world.deferred or world.waiting:
        assert world.client.held_bytes < LARGE_BYTES
        world.continue_deferred()
        if world.waiting:
            world.finish()
            operations += 1
    assert (world.queue.held_bytes, world.queue.output.size_bytes) == (0, 0)
    world.is_slow, world.client = False, ClientState(2, world.server)
    world.queue = CommandQueue(world.client, world, lambda client_id: None)
    return operations


@pytest.mark.slow
def test_a_batch_applies_all_its_writes_or_none_and_keeps_no_replies() -> None:
    batch = "MULTI", *READS, "SET a 1", "GET large", "SET b 1", *READS, "MSET c 1 d 1", "EXEC"
    outcomes = set()
    for steps in count():
        if (world := dropped_after(steps, *batch)) is None:
            break
        assert run_to_the_end(world) <= 5  # the writes, and a read that had begun
        outcomes.add(world.play("EXISTS a b c d"))
    assert outcomes == {0, 4}


@pytest.mark.parametrize(
    "commands", [("MULTI", *READS, "EXEC"), ("MGET" + " large" * 2 + " a" * 600,), ("KEYS *",)]
)
def test_a_read_ends_at_once(commands: tuple[str, ...]) -> None:
    for steps in count():
        if (world := dropped_after(steps, *commands)) is None:
            break
        assert run_to_the_end(world) <= 1  # a step of the batch that had begun
    assert steps > 0


def test_a_long_write_is_completed_and_counted_until_then() -> None:
    keys = [f"k{number}" for number in range(600)]
    world = dropped_after(2, "MSET " + " 1 ".join(keys) + " 1")
    assert world is not None
    assert world.queue.held_bytes > 0
    run_to_the_end(world)
    assert world.play(["EXISTS", *keys]) == len(keys)
