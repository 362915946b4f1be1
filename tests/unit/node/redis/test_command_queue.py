"""The order of commands and answers on one connection."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from tests.unit.node.redis_world import RedisWorld
from tiercluster.errors import DeadlineExceeded, Unavailable
from tiercluster.node.access import backpressure
from tiercluster.node.redis.command_queue import MAX_RUNNING, MAX_STARTED
from tiercluster.node.redis.resp import Push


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
def test_a_command_without_keys_waits_for_all_earlier_ones(world: RedisWorld, command: str) -> None:
    world.is_slow = True
    world.send("SET a 1")
    world.send(command)
    assert len(world.waiting) == 1
    assert world.answers() == []
    world.finish()
    assert world.answers()[0] == "OK"


def test_the_number_of_running_commands_is_limited(world: RedisWorld) -> None:
    world.is_slow = True
    for i in range(MAX_RUNNING + 5):
        world.send(f"GET k{i}")
    assert len(world.waiting) == MAX_RUNNING
    assert not world.queue.wants_input  # so nothing more is read
    while world.waiting:
        world.finish()
    assert world.answers() == [None] * (MAX_RUNNING + 5)
    assert world.queue.wants_input


def test_the_memory_of_running_commands_is_limited(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.node.redis.command_queue.MAX_RUNNING_BYTES", 30_000)
    world.is_slow = True
    for i in range(5):
        world.send(f"SET k{i} {'v' * 20_000}")
    assert 0 < len(world.waiting) <= 2
    while world.waiting:
        world.finish()
    assert world.answers() == ["OK"] * 5


def test_no_command_starts_while_the_output_is_full(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backpressure, "MAX_OUTPUT_BYTES", 100)
    world.play(f"SET k {'x' * 101}")
    for _ in range(3):
        world.send("GET k")
    for _ in range(2):
        assert world.queue.is_paused
        assert len(world.answers()) == 1
        world.resume()
    assert not world.queue.is_paused
    assert len(world.answers()) == 1


def test_other_connections_get_their_turn_during_a_long_pipeline(world: RedisWorld) -> None:
    for _ in range(MAX_STARTED + 1):
        world.send("PING")
    assert world.answers() == ["PONG"] * MAX_STARTED
    world.resume()
    assert world.answers() == ["PONG"]


@pytest.mark.parametrize(
    ("command", "kind"), [("GET a", "CLUSTERDOWN"), ("SET a 1", "CLUSTERDOWN"), ("INCR a", "ERR")]
)
@pytest.mark.parametrize("error", [Unavailable("why"), DeadlineExceeded("why")])
def test_only_a_repeatable_command_fails_with_clusterdown(
    world: RedisWorld, command: str, kind: str, error: Unavailable | DeadlineExceeded
) -> None:
    """Cluster clients repeat a command by themselves after CLUSTERDOWN."""
    world.is_slow = True
    world.send(command)
    (run,) = world.waiting
    run.error = error
    world.queue.continue_run(run)
    assert str(world.answers()[0]) == f"{kind} why"


def test_malformed_input_is_answered_in_order_and_ends_the_connection(world: RedisWorld) -> None:
    world.is_slow = True
    world.send("GET a")
    world.queue.data_received(b"*x\r\nPING\r\n")
    assert not world.queue.is_finished
    world.finish()
    refusal = "ERR Protocol error: invalid multibulk length"
    assert [str(answer) for answer in world.answers()] == ["None", refusal]
    assert world.queue.is_finished


def test_getdel_does_not_fail_with_clusterdown_once_it_may_have_deleted(world: RedisWorld) -> None:
    world.play("SET a 1")
    world.is_slow = True
    world.send("GETDEL a")
    (run,) = world.waiting
    run.error = Unavailable("why")
    world.queue.continue_run(run)
    assert str(world.answers()[0]) == "ERR why"


@pytest.mark.parametrize("line", ["POST / HTTP/1.1", "Host: localhost", "host: a"])
@pytest.mark.parametrize("is_authenticated", [True, False])
def test_nothing_runs_after_a_line_of_http(
    world: RedisWorld, line: str, is_authenticated: bool
) -> None:
    world.client.is_authenticated = is_authenticated
    world.send(line)
    world.send("SET a 1")
    assert world.queue.is_finished
    assert ["HTTP" in str(answer) for answer in world.answers()] == [True]


def test_input_that_is_read_ahead_is_counted_and_parsed_a_piece_a_turn(world: RedisWorld) -> None:
    world.is_slow = True
    for data in (b"GET a\r\nPING\r\nEC", b"HO ", b"x" * 5000, b"\r\nPING\r\n"):
        world.queue.data_received(data)
    assert world.queue.held_bytes > 5000
    world.finish()
    turns = 0
    while world.queue.is_paused:
        world.resume()
        turns += 1
    assert turns == 3
    assert world.answers() == [None, "PONG", "x" * 5000, "PONG"]
    assert world.queue.held_bytes == 0


def test_a_long_request_is_not_read_to_its_end_while_another_command_runs(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tiercluster.node.redis.command_queue.MAX_RUNNING_BYTES", 1000)
    world.is_slow = True
    world.send("GET a")
    world.queue.data_received(b"*2\r\n$4\r\nECHO\r\n$3000\r\n" + b"x" * 2000)
    wants_input = [world.queue.wants_input]
    world.finish()
    assert [*wants_input, world.queue.wants_input] == [False, True]


def test_no_command_overtakes_a_watch(world: RedisWorld) -> None:
    world.is_slow = True
    world.send("WATCH {t}version")
    world.send("GET {t}data")
    assert len(world.waiting) == 1


@pytest.mark.parametrize("between", [b"", b"WATCH a\r\n", b"GET a\r\n"])
def test_a_batch_in_a_pipeline_does_not_run_after_a_refused_watch(
    world: RedisWorld, between: bytes
) -> None:
    world.queue.data_received(b"WATCH a b\r\n" + between + b"MUL")
    assert "CROSSSLOT" in str(world.answers()[0])
    world.queue.data_received(b"TI\r\nSET a 1\r\nEXEC\r\n")
    assert "preceding WATCH failed" in str(world.answers()[-1])
    assert world.batch("INCR a") == [1]


@pytest.mark.parametrize("has_waited", [False, True])
def test_a_watch_that_fails_aborts_a_batch_unless_the_client_has_waited_for_the_error(
    world: RedisWorld, has_waited: bool
) -> None:
    world.is_slow = True
    for command in ["WATCH a"] if has_waited else ["WATCH a", "PING"]:
        world.send(command)
    run, world.is_slow = world.waiting.pop(), False
    run.error = Unavailable("no owner")
    world.queue.continue_run(run)
    assert "CLUSTERDOWN" in str(world.answers()[0])
    world.batch("SET a 1")
    assert world.play("EXISTS a") == has_waited


def test_unwatch_ends_a_watch_that_has_failed(world: RedisWorld) -> None:
    world.queue.data_received(b"WATCH a b\r\nUNWATCH\r\nMULTI\r\nINCR a\r\nEXEC\r\n")
    assert world.answers()[-1] == [1]


def test_tracking_cannot_begin_in_a_batch_whose_reads_it_would_miss(world: RedisWorld) -> None:
    world.play("HELLO 3")
    assert "EXECABORT" in str(world.batch("CLIENT TRACKING ON", "GET a"))


def test_push_messages_behind_a_command_are_joined_and_keep_their_order(world: RedisWorld) -> None:
    world.client.protocol, world.is_slow = 3, True
    world.send("GET a")
    for number in range(3000):
        world.queue.push(Push([number]))
    world.queue.output = output = Mock()
    world.finish()
    sent = [piece for call in output.add.call_args_list for piece in call.args[0]]
    assert b"".join(sent) == b"_\r\n" + b"".join(b">1\r\n:%d\r\n" % n for n in range(3000))
    assert len(sent) < 20


def test_a_watch_that_ends_after_its_connection_holds_no_memory(world: RedisWorld) -> None:
    world.is_slow = True
    world.send("WATCH a")
    world.queue.connection_lost()
    world.finish()
    assert world.queue.held_bytes == 0
