"""The order of commands and answers on one connection."""

from __future__ import annotations

import pytest

from tests.unit.node.redis_world import RedisWorld
from tiercluster.cluster.errors import DeadlineExceeded, Unavailable
from tiercluster.node import output
from tiercluster.node.redis.lane import MAX_BEGUN, MAX_RUNNING


@pytest.fixture
def world() -> RedisWorld:
    return RedisWorld()


def test_answers_keep_their_order_whichever_is_ready_first(world: RedisWorld) -> None:
    world.is_slow = True
    for command in ("SET a 1", "SET b 2", "GET c"):
        world.send(command)
    assert len(world.waiting) == 3
    world.finish(2)
    world.finish(1)
    assert world.answers() == []
    world.finish(0)
    assert world.answers() == ["OK", "OK", None]


def test_a_command_waits_for_an_earlier_one_on_the_same_key(world: RedisWorld) -> None:
    world.is_slow = True
    for command in ("SET a 1", "MGET b a", "GET c"):
        world.send(command)
    assert len(world.waiting) == 1  # and those behind it wait, too
    world.finish()
    assert len(world.waiting) == 2
    world.finish()
    world.finish()
    assert world.answers() == ["OK", [None, "1"], None]


@pytest.mark.parametrize("command", ["PING", "DBSIZE", "MULTI", "HELLO 3", "FOO"])
def test_what_has_no_key_waits_for_all_before_it(world: RedisWorld, command: str) -> None:
    world.is_slow = True
    world.send("SET a 1")
    world.send(command)
    assert len(world.waiting) == 1
    assert world.answers() == []
    world.finish()
    assert world.answers()[0] == "OK"


def test_no_more_than_a_limit_run_at_a_time(world: RedisWorld) -> None:
    world.is_slow = True
    for i in range(MAX_RUNNING + 5):
        world.send(f"GET k{i}")
    assert len(world.waiting) == MAX_RUNNING
    assert not world.lane.is_idle  # so nothing more is read
    while world.waiting:
        world.finish()
    assert world.answers() == [None] * (MAX_RUNNING + 5)
    assert world.lane.is_idle


def test_running_commands_hold_only_so_much(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.node.redis.lane.MAX_RUNNING_BYTES", 30_000)
    world.is_slow = True
    for i in range(5):
        world.send(f"SET k{i} {'v' * 20_000}")
    assert 0 < len(world.waiting) <= 2
    while world.waiting:
        world.finish()
    assert world.answers() == ["OK"] * 5


def test_nothing_more_begins_until_much_output_is_taken(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output, "MAX_OUTPUT_BYTES", 100)
    world.play(f"SET k {'x' * 101}")
    for _ in range(3):
        world.send("GET k")
    for _ in range(2):
        assert world.lane.is_cut
        assert len(world.answers()) == 1
        world.lane.go()
    assert not world.lane.is_cut
    assert len(world.answers()) == 1


def test_other_connections_get_their_turn_during_a_long_pipeline(world: RedisWorld) -> None:
    for _ in range(MAX_BEGUN + 1):
        world.send("PING")
    assert world.answers() == ["PONG"] * MAX_BEGUN
    world.lane.go()
    assert world.answers() == ["PONG"]


@pytest.mark.parametrize(
    ("command", "kind"), [("GET a", "CLUSTERDOWN"), ("SET a 1", "CLUSTERDOWN"), ("INCR a", "ERR")]
)
@pytest.mark.parametrize("error", [Unavailable("why"), DeadlineExceeded("why")])
def test_only_what_is_harmless_to_repeat_is_answered_as_such(
    world: RedisWorld, command: str, kind: str, error: Unavailable | DeadlineExceeded
) -> None:
    """Cluster clients repeat a command by themselves after CLUSTERDOWN."""
    world.is_slow = True
    world.send(command)
    (run,) = world.waiting
    run.error = error
    world.lane.resume(run)
    assert str(world.answers()[0]) == f"{kind} why"


def test_a_change_begins_again_if_the_key_was_written_meanwhile(world: RedisWorld) -> None:
    world.play("SET a x")
    world.is_slow = True
    world.send("APPEND a y")
    world.finish()  # it has read the value
    world.is_slow = False
    other = RedisWorld()
    other.core = world.core
    other._last_rid = 1000
    other.play("SET a z")
    world.is_slow = True
    while world.waiting:
        world.finish()
    assert world.answers() == [2]
    world.is_slow = False
    assert world.play("GET a") == "zy"


def test_the_rest_is_dropped_after_bytes_that_are_no_request(world: RedisWorld) -> None:
    world.is_slow = True
    world.send("GET a")
    world.lane.end("ERR Protocol error")
    assert not world.lane.is_over
    world.finish()
    assert [str(answer) for answer in world.answers()] == ["None", "ERR Protocol error"]
    assert world.lane.is_over


def test_a_client_is_not_told_to_repeat_what_would_find_nothing(world: RedisWorld) -> None:
    world.play("SET a 1")
    world.is_slow = True
    world.send("GETDEL a")
    world.finish()  # it has read the value, and deletes it
    (run,) = world.waiting
    run.error = Unavailable("why")
    world.lane.resume(run)
    assert str(world.answers()[0]) == "ERR why"


@pytest.mark.parametrize("line", ["POST / HTTP/1.1", "Host: localhost", "host: a"])
@pytest.mark.parametrize("is_known", [True, False])
def test_nothing_runs_after_a_line_of_http(world: RedisWorld, line: str, is_known: bool) -> None:
    world.talk.is_known = is_known
    world.send(line)
    world.send("SET a 1")
    assert world.lane.is_over
    assert ["HTTP" in str(answer) for answer in world.answers()] == [True]
