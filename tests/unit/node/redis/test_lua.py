"""The sandbox: scripts get what Lua gives, no more than that, and only for a short time."""

from __future__ import annotations

import gc
from collections.abc import Sequence
from contextlib import suppress

import pytest
from lupa.lua51 import LuaRuntime

from tests.harness.budgets import assert_within
from tiercluster.node.redis import lua_compiler, lua_sandbox
from tiercluster.node.redis.lua_compiler import MAX_SCRIPT_BYTES, ScriptCache, compile_script
from tiercluster.node.redis.lua_sandbox import MAX_DEPTH, MAX_ERROR_BYTES, MAX_MEMORY_BYTES
from tiercluster.node.redis.resp import Answer, CommandError

from .lua_attacks import ATTACKS, MiB, Spent, run

BUDGET = 10  # times the reference work; a hole in the sandbox's limits would take hundreds

# --- time and memory ------------------------------------------------------------------------------


@pytest.mark.alone
@pytest.mark.parametrize("name", ATTACKS)
def test_a_script_that_wants_too_much_is_stopped_in_time(name: str) -> None:
    def work() -> None:
        with pytest.raises(Spent):
            run(*ATTACKS[name])

    assert_within(BUDGET, work)


@pytest.mark.slow
def test_a_script_that_ends_at_the_limit_of_the_allocator_does_not_end_the_process(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lua_sandbox, "MAX_MEMORY_BYTES", 30_000)
    for limit in range(120_000, 150_000, 100):
        monkeypatch.setattr(lua_sandbox, "ALLOCATOR_BYTES", limit)
        with pytest.raises(CommandError):
            run("local a = ARGV[1]:rep(120) error(a)", [b"a" * 200])


@pytest.mark.parametrize(
    ("source", "arguments", "result"),
    [
        ("local n = 0 for i = 1, 20000 do n = n + 1 end return n", (), 20_000),
        ("local t = {} for i = 1, 1000 do t[i] = i end return #t", (), 1000),
        ("local s = '' for i = 1, 500 do s = s .. 'x' end return #s", (), 500),
        ("for i = 1, #ARGV do redis.call('echo', ARGV[i]) end return 1", [b"k"] * 300, 1),
        ("return #redis.call('echo', ARGV[1]) < 1 or 7", [bytes(4 * MiB)], 7),
    ],
    ids=["sums", "a table", "a string", "commands", "a large value"],
)
def test_ordinary_work_fits(source: str, arguments: Sequence[bytes], result: int) -> None:
    assert run(source, arguments) == result


@pytest.mark.parametrize(
    "source",
    [
        "local s = ARGV[1] while true do pcall(function() s = s .. s end) end",
        "local s = ARGV[1] pcall(function() return s" + " .. s" * 150 + " end) return 1",
        "for i = 1, 99 do pcall(redis.pcall, 'echo', ARGV[1] .. i) end return 1",
    ],
    ids=["by and by", "at once", "in replies"],
)
def test_memory_is_limited_even_if_work_is_not(source: str) -> None:
    with pytest.raises(CommandError, match=f"more than {MAX_MEMORY_BYTES >> 20} MiB of memory"):
        run(source, [bytes(MiB)], budget_us=10**9)


def test_a_script_leaves_no_memory_to_the_garbage_collector() -> None:
    class Interrupted(Exception):
        pass

    def interrupt(request: list[bytes]) -> Answer:
        raise kept

    def states() -> int:
        return sum(type(one) is LuaRuntime for one in gc.get_objects(0))

    kept = Interrupted()
    gc.collect(0)
    gc.disable()
    try:
        for source in ("return {1}", "error()", "redis.call('x')", "while true do end"):
            with suppress(CommandError, Interrupted, Spent):
                run(source, call=interrupt)
        assert states() == 0
    finally:
        gc.enable()


def test_a_result_that_contains_itself_is_an_error() -> None:
    for source in ("local t = {} t[1] = t return t", "local t = {} t.map = t return t"):
        with pytest.raises(CommandError, match=f"nested more than {MAX_DEPTH} tables deep"):
            run(source)


def test_a_long_error_is_cut() -> None:
    with pytest.raises(CommandError) as raised:
        run("error(ARGV[1])", [b"\r\n" * 10**5])
    assert len(str(raised.value)) < MAX_ERROR_BYTES + 100


@pytest.mark.parametrize(
    ("source", "text"),
    [
        (b" " * (MAX_SCRIPT_BYTES + 1), "pass data in ARGV"),
        (b"return a" + b"<a" * 8000, "bytes of bytecode"),
        (b"return " + b"(" * 5000, "too many syntax levels"),
        (b"local function f(a, b, c, ...) end", "at most 2 parameters"),
        (LuaRuntime(encoding=None).execute("return string.dump(function() end)"), "unexpected"),
    ],
    ids=["long", "dense", "deep", "parameters before dots", "bytecode"],
)
def test_what_lua_cannot_take_safely_is_not_compiled(source: bytes, text: str) -> None:
    with pytest.raises(CommandError, match=text):
        compile_script(source)


def test_the_cache_keeps_the_scripts_that_were_used_last(monkeypatch: pytest.MonkeyPatch) -> None:
    cache = ScriptCache()
    first, second = cache.compile(b"return 1"), cache.compile(b"return 2")
    monkeypatch.setattr(lua_compiler, "MAX_CACHED_BYTES", cache.size_bytes)
    assert cache.with_source(b"return 1") is first
    cache.compile(b"return 3")
    assert (cache.with_sha(first.sha), cache.with_sha(second.sha)) == (first, None)


# --- no way out -----------------------------------------------------------------------------------

LEFT_OUT = """_G os coroutine load loadstring getfenv setfenv getmetatable setmetatable newproxy
collectgarbage cjson cmsgpack struct bit string.dump string.gsub string.match string.gmatch
string.gfind table.foreach math.random"""


@pytest.mark.parametrize("name", LEFT_OUT.split())
def test_what_is_left_out_is_named(name: str) -> None:
    with pytest.raises(CommandError, match=f"'{name}' is not available"):
        run(f"return {name}")


@pytest.mark.parametrize("name", ["python", "io", "debug", "require", "dofile", "print", "run"])
def test_what_redis_has_not_does_not_exist(name: str) -> None:
    with pytest.raises(CommandError, match=f"nonexistent global variable '{name}'"):
        run(f"return {name}")


@pytest.mark.parametrize("search", ["('a'):gsub('a', '')", "('a'):find('a*')", "('a'):find(-1)"])
def test_patterns_are_left_out_of_the_methods_of_strings_too(search: str) -> None:
    with pytest.raises(CommandError, match="matching a pattern has no limit"):
        run(f"return {search}")


def test_the_functions_of_redis_have_no_attributes() -> None:
    with pytest.raises(CommandError, match="attempt to index field 'call'"):
        run("return redis.call.__globals__")


@pytest.mark.parametrize(
    "source",
    [
        "pcall(redis.call, 'first') redis.call('second')",
        "redis.pcall('first') redis.call('second')",
        "xpcall(function() redis.call('first') end, function() redis.call('second') end)",
        "pcall(table.sort, {1, 2}, function() redis.call('first') end) redis.call('second')",
    ],
)
def test_an_exception_of_python_ends_the_script_unseen(source: str) -> None:
    calls: list[list[bytes]] = []

    def fail(request: list[bytes]) -> Answer:
        calls.append(request)
        raise KeyError

    with pytest.raises(KeyError):
        run(source, call=fail)
    assert calls == [[b"first"]]


def test_nothing_is_left_for_the_next_script() -> None:
    run("rawset(string, 'len', type) rawset(redis, 'note', 1) KEYS.note = 1")
    assert run("return {('abc'):len(), redis.note or 0, KEYS.note or 0}") == [3, 0, 0]


def test_no_address_is_shown() -> None:
    assert run("return {tostring({}), tostring(type)}") == [b"table: 0x0", b"function: 0x0"]


# --- metering changes no program ------------------------------------------------------------------


@pytest.mark.parametrize(
    "source",
    [
        "local n = 0 for i = '1', '9', '2' do if i > 3 and i <= 7 then n = n + i end end return n",
        "local n = 0 repeat local m = n n = -(-n - '1') until m >= 3 or 'a' > 'b' return n",
        "local s = '' for k, v in ipairs({'a', 'b', 'c'}) do if k == 3 then break end "
        "s = s .. k .. v end return s",
        "local function f(...) return select('#', ...), ... end return #{f(f(f(1, 2)))}",
        "local function f(a, b, ...) return arg.n + a end return f(1, 2, 3, 4)",
        "local fs = {} for i = 1, 3 do fs[i] = function() i = i * 2 return i end end "
        "return fs[2]() + fs[2]() ^ 2 % 5 / 1",
        "local o = {n = 2} function o:f(n) if n < 1 then return self.n end "
        "return self:f(n - 1) end return o:f(50)",
        "local a, b = 1 < 2, 2 <= 1 return tostring(a) .. tostring(not b and #'abc')",
        "local t = {" + ", ".join(f"'{i}'" for i in range(300)) + "} return t[300] + '4000'",
        "local " + ", ".join(["a"] * 199) + " = 1 return select('#', " + "'1' + 1, " * 45 + "1)",
    ],
    ids=range(10),
)
def test_a_program_gives_what_it_gives_in_plain_lua(source: str) -> None:
    assert run(source) == LuaRuntime(encoding=None).execute(source)
