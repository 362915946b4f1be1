"""EVAL and SCRIPT on one node: what a script may do to keys, and where scripts are found."""

from __future__ import annotations

import gc
import shlex
from dataclasses import replace

import pytest

from tests.harness.budgets import assert_within
from tests.integration.redis_port.examples import examples
from tests.unit.node import core_world
from tests.unit.node.redis_world import RedisWorld
from tiercluster.cluster.protocol.messages import Mode, Store
from tiercluster.node.redis import batches, scripts
from tiercluster.node.redis.table import TABLE, find
from tiercluster.values.keys import SCRIPTS

from .test_lua import BUDGET

INCR = "return redis.call('incr', KEYS[1])"
WRITES = "redis.call('set', KEYS[1], 'new') redis.call('del', KEYS[2]) "
ANY = "return redis.pcall(unpack(ARGV))"


@pytest.fixture
def world() -> RedisWorld:
    return RedisWorld()


def evaluate(world: RedisWorld, source: str, *keys: str) -> object:
    return world.play(["EVAL", source, str(len(keys)), *keys])


@pytest.mark.slow
def test_a_command_answers_a_script_as_it_answers_a_client() -> None:
    direct, scripted, compared = RedisWorld(), RedisWorld(), set()
    for words in (shlex.split(command) for command, _ in examples()):
        request = [word.encode() for word in words]
        command = find(request)
        if command is None or not command.first or "noscript" in command.flags:
            continue
        for number in range(len(command.keys(request))):
            at = command.first + number * command.step
            words[at] = "{t}" + words[at]
        keys = [word for word in words if word.startswith("{t}")]
        answer = scripted.play(["EVAL", ANY, str(len(keys)), *keys, *words])
        batch = direct.batch(words)
        wanted = batch[0] if isinstance(batch, list) else direct.play(words)
        if not (isinstance(wanted, int) and abs(wanted) > 2**53):  # Lua's numbers are doubles
            assert repr(answer) == repr(wanted), words
        compared.add(command.name)
    assert len(compared) > 30


@pytest.mark.parametrize(
    ("rest", "text"),
    [
        ("error('no')", "user_script:1: no"),
        ("redis.call('incr', KEYS[1])", "not an integer"),
        ("while true do pcall(error) end", "too much work"),
        ("local t = {} t[1] = t return t", "nested more than"),
        ("redis.call('get', '{t}other')", "pass '{t}other' in KEYS"),
        ("redis.call('hset', KEYS[1], 1, 1)", "unknown command 'hset'"),
    ],
)
def test_a_script_that_fails_has_changed_nothing(world: RedisWorld, rest: str, text: str) -> None:
    world.play("MSET {t}a old {t}b old")
    assert text in str(evaluate(world, WRITES + rest, "{t}a", "{t}b"))
    assert world.play("MGET {t}a {t}b") == ["old", "old"]


@pytest.mark.parametrize(
    "command",
    [
        ["EVAL", "?", "0"],
        ["EVAL", "error()", "0"],
        ["EVAL", "string.rep('x', 2^30)", "0"],
        ["EVAL", "redis.call('set', KEYS[1], 1) redis.call('setrange', 1, -1, 1)", "1", "k"],
        ["SETRANGE", "k", "9000000", "x"],
        ["GET"],
    ],
    ids=range(6),
)
def test_a_failure_leaves_no_values_to_the_garbage_collector(
    world: RedisWorld, command: list[str]
) -> None:
    gc.collect(0)
    gc.disable()
    try:
        world.send(command)
        assert gc.collect(0) == 0
    finally:
        gc.enable()
    assert isinstance(world.answers()[0], Exception)


def test_a_command_with_one_undeclared_key_changes_none(world: RedisWorld) -> None:
    assert "in KEYS" in str(evaluate(world, "return redis.pcall('mset', 'a', 1, 'b', 2)", "a"))
    assert world.play("EXISTS a") == 0


def test_a_batch_counts_the_sources_of_the_scripts_that_it_names(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "MAX_QUEUED_BYTES", 50_000)
    shas = [world.play(["SCRIPT", "LOAD", INCR.ljust(16_000 + extra)]) for extra in range(4)]
    calls = [f"EVALSHA {sha} 1 n" for sha in shas]
    assert world.batch(*calls[:1] * 4) == [1, 2, 3, 4]
    assert "EXECABORT" in str(world.batch(*calls))
    assert (world.play("GET n"), world.client.held_bytes) == ("4", 0)


def test_a_script_that_fails_in_a_batch_leaves_the_other_commands_alone(world: RedisWorld) -> None:
    failing = ["EVAL", WRITES + "error()", "2", "{t}a", "{t}b"]
    answers = world.batch("SET {t}a 1", "SET {t}b 2", failing, "MGET {t}a {t}b")
    assert isinstance(answers, list)
    assert answers[3] == ["1", "2"]


def test_a_script_in_a_batch_has_only_its_own_keys_and_rights(world: RedisWorld) -> None:
    reading = ["EVAL_RO", "return redis.call('get', '{t}b')", "1", "{t}a"]
    _, refused, counted = world.batch("SET {t}b 1", reading, "INCR {t}b")
    assert ("in KEYS" in str(refused), counted) == (True, 2)


@pytest.mark.slow
def test_the_scripts_of_a_batch_share_one_budget(world: RedisWorld) -> None:
    assert world.batch(*[["EVAL", INCR, "1", "n"]] * 100) == [*range(1, 101)]
    assert "too much work" in str(world.batch(*[["EVAL", INCR, "1", "n"]] * 500))
    assert world.play("GET n") == "100"


def test_a_script_that_the_owner_has_not_compiled_yet_has_the_whole_budget(
    world: RedisWorld,
) -> None:
    long = f"local n = 0 for i = 1, 100000 do n = n + 1 end {INCR}"
    assert evaluate(world, long.ljust(16_000), "n") == 1
    calls = [["EVAL", INCR.ljust(16_000 + extra), "1", "n"] for extra in range(3)]
    assert world.batch(*calls) == [2, 3, 4]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("name", [name.decode() for name in TABLE])
def test_no_command_takes_a_script_beyond_its_keys(world: RedisWorld, name: str) -> None:
    world.play("SET other 7")
    words = [name, *["other", "1", "1"][: abs(TABLE[name.encode()].arity) - 1]]
    answer = world.play(["EVAL", ANY, "1", "{other}k", *words])
    assert isinstance(answer, Exception) or name in ("PING", "ECHO", "TIME")
    assert world.play("GET other") == "7"


@pytest.mark.alone
@pytest.mark.parametrize(
    "body",
    [
        "redis.call('incrby', k, 0)",
        "redis.call('del', k) redis.call('setrange', k, 8e6, 'x')",
        "redis.call('set', k, '1e4000') redis.pcall('incrbyfloat', k, '1e-4000')",
        "redis.call('set', k, 1) redis.pcall('mget', k, k, k, k, k, k, k, k, k, k, k, k, k, k)",
        "redis.pcall('no such command', k)",
    ],
)
def test_the_commands_of_a_script_count_as_its_work(world: RedisWorld, body: str) -> None:
    def work() -> None:
        answer = evaluate(world, f"local k = KEYS[1] while true do {body} end", "k")
        assert "too much work" in str(answer)

    assert_within(BUDGET, work)


def test_keys_of_several_slots_are_refused_with_advice(world: RedisWorld) -> None:
    assert "one hash tag" in str(evaluate(world, "return 1", "a", "b"))
    assert "one hash tag" in str(world.batch(["EVAL", "return 1", "2", "a", "b"]))


def test_a_script_without_keys_has_none(world: RedisWorld) -> None:
    sha = world.play(["SCRIPT", "LOAD", ANY])
    assert "in KEYS" in str(world.play(f"EVALSHA {sha} 0 SET {sha} 1"))


def test_a_script_works_in_the_selected_database(world: RedisWorld) -> None:
    world.play("SELECT 3")
    assert evaluate(world, "return {redis.call('incr', KEYS[1]), KEYS[1]}", "n") == [1, "n"]
    assert world.batch("GET n", "SELECT 0", "GET n") == ["1", "OK", None]


# --- where scripts are found ----------------------------------------------------------------------


def test_another_port_finds_what_was_loaded_until_it_is_flushed(world: RedisWorld) -> None:
    sha = world.play(["SCRIPT", "LOAD", INCR])
    world.play("FLUSHALL")
    assert RedisWorld(world.core).play(f"EVALSHA {sha} 1 n") == 1
    assert RedisWorld(world.core).batch(f"EVALSHA {sha} 1 n") == [2]
    assert RedisWorld(world.core).play(f"SCRIPT EXISTS {sha}") == [1]
    world.play("SCRIPT FLUSH")
    assert "NOSCRIPT" in str(RedisWorld(world.core).play(f"EVALSHA {sha} 1 n"))


def test_an_entry_that_is_not_the_script_of_its_digest_is_not_run(world: RedisWorld) -> None:
    key, source = SCRIPTS + b"0" * 40, b"return 1"
    world.core.ask(99, Store(Mode.SET, (key,), (len(source),), b"\1", (None,)), source)
    assert "NOSCRIPT" in str(world.play(f"EVALSHA {'0' * 40} 0"))


def test_a_pipeline_may_name_the_script_of_an_eval_that_is_under_way(world: RedisWorld) -> None:
    world.is_slow = True
    world.send(["EVAL", INCR, "1", "a"])
    world.send("EVALSHA 2bab3b661081db58bd2341920e0ba7cf5dc77b25 1 b")
    world.finish(1)
    world.finish(0)
    assert world.answers() == [1, 1]


# --- the switch -----------------------------------------------------------------------------------


def test_a_port_without_scripts_refuses_them(world: RedisWorld) -> None:
    world.server.settings = replace(world.server.settings, scripts=False)
    for command in ("EVAL return 0", "EVALSHA 0 1 k", "SCRIPT LOAD return"):
        assert "turned off" in str(world.play(command))
        assert "turned off" in str(world.batch(command))


def test_an_owner_without_scripts_refuses_those_of_other_ports(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    without = replace(core_world.settings(), scripts=False)
    monkeypatch.setattr(core_world, "settings", lambda: without)
    world = RedisWorld()
    assert "turned off on node n1" in str(evaluate(world, INCR, "n"))
    assert world.play("EXISTS n") == 0


@pytest.mark.parametrize("command", ["EVAL return 0", "EVALSHA 0 1 k", "SCRIPT LOAD return"])
def test_a_node_without_lua_says_what_to_install(
    world: RedisWorld, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr(scripts, "load_lua", lambda: None)
    assert "tiercluster[lua]" in str(world.play(command))
    assert "tiercluster[lua]" in str(world.batch(command))
