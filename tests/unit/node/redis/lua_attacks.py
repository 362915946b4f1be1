"""Scripts that try to take much time or memory in few instructions, and a way to run them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import hiredis

from tiercluster.node.redis.lua_compiler import compile_script, compile_us
from tiercluster.node.redis.lua_sandbox import Call, run_script
from tiercluster.node.redis.resp import encode
from tiercluster.node.redis.view import MAX_WORK_US

MiB = 2**20


class Spent(Exception):
    pass


class Budget:
    def __init__(self, work_us: int = MAX_WORK_US) -> None:
        self.work_left_us = work_us

    def spend(self, work_us: int) -> None:
        self.work_left_us -= work_us
        if self.work_left_us < 0:
            raise Spent


def echo(request: list[bytes]) -> bytes:
    return request[-1]


def run(
    source: str, arguments: Sequence[bytes] = (), call: Call = echo, budget_us: int = MAX_WORK_US
) -> Any:
    budget = Budget(budget_us)
    budget.spend(compile_us(source.encode()))
    reader = hiredis.Reader()
    reader.feed(encode(run_script(compile_script(source.encode()), [], arguments, call, budget, 2)))
    return reader.gets()


def forever(body: str, before: str = "") -> str:
    return f"local a, b = ARGV[1], ARGV[2] local t, x = {{}} {before} while true do {body} end"


def colliding(count: int) -> str:
    """Fills t with numbers that share a chain, in a table of the next power of two."""
    size = 2 ** (count - 1).bit_length() - 1
    return f"local far = 2^52 + {size} for i = 1, {count} do t[2^52 + i * {size}] = 1 end"


def alike(count: int, size: int) -> list[bytes]:
    """Strings with one hash, which Lua takes from some of their bytes only."""
    return [b"x" * (size - 4) + i.to_bytes(3) + b"x" for i in range(count)]


ZEROS, DIGITS, SPACES = [b"\0" * 10**5] * 2, [b"0" * 10**5 + b"1"] * 2, [b" " * 10**5 + b"1"] * 2
LARGE = [b"x" * MiB, b"y"]
LONG_ZEROS = '"' + "\\0" * 3000 + '"'
MANY = ",".join(["1"] * 200)
NAMES = ",".join(f"v{i}" for i in range(55))
SPARSE = "t = {1, 2, 3, 4, " + (", ".join(f"[{5 * 2**i}] = 1" for i in range(28)) + "}")
FULL = colliding(511) + " x = 0.5"  # every new key makes Lua build the table anew

# Each by its name: the script, and ARGV.
ATTACKS: dict[str, tuple[str, Sequence[bytes]]] = {
    "an empty loop": (forever(""), ()),
    "arithmetic": (forever("x = x % 7 + x ^ 0.3", "x = 3"), ()),
    "a loop in pcall": (forever("pcall(function() while true do end end)"), ()),
    "a loop in a handler": (
        forever("xpcall(x, x)", "x = function() while true do end end"),
        (),
    ),
    "a loop in a comparison": (
        forever("pcall(table.sort, {1, 2}, function() while true do end end)"),
        (),
    ),
    "tail calls": ("local function f() return f() end while true do pcall(f) end", ()),
    "nested pcalls": ("local function f() pcall(f) pcall(f) end f()", ()),
    "large frames": (
        forever("pcall(f)", f"local function f() f({MANY}, f()) end"),
        (),
    ),
    "growing arguments": (f"local function f(...) f({MANY}, ...) end f()", ()),
    "growing results": (
        forever("f(99)", f"local function f(n) if n > 0 then return {MANY}, f(n - 1) end end"),
        (),
    ),
    "the table arg": (forever("f(unpack(t, 1, 7000))", "local function f(...) end"), ()),
    "closures": (forever(f"x = function() return {NAMES} end", f"local {NAMES}"), ()),
    "large empty tables": (
        forever("pcall(f)", "local function f() return {f()," + "1," * 4000 + "} end"),
        (),
    ),
    "errors late in a long function": (
        forever("pcall(f)", "local function f() if a then " + "x=nil " * 1500 + "end x() end"),
        (),
    ),
    "long errors": (forever("pcall(error, a)"), LARGE),
    "a long level of an error": (forever("pcall(error, 'x', a)"), DIGITS),
    "comparing": (forever("x = a < b"), ZEROS),
    "comparing once": ("return ARGV[1] <= ARGV[1]", [b"\0" * 8 * MiB]),
    "comparing constants": (forever(f"x = {LONG_ZEROS} < {LONG_ZEROS}"), ()),
    "comparing in sort": (forever("table.sort({a, b, a, b})"), ZEROS),
    "adding strings": (forever("x = a + b"), DIGITS),
    "negating strings": (forever("x = -a"), SPACES),
    "strings as the limits of a loop": (forever("for i = a, b, a do end"), DIGITS),
    "tonumber": (forever("tonumber(a)"), DIGITS),
    "select": (forever("select(a, 1)"), DIGITS),
    "math on strings": (forever("math.max(a, b)"), DIGITS),
    "a slow remainder": (forever("math.fmod(1e308, 3e-308)"), ()),
    "the same concatenation": (forever("x = a .. b"), LARGE),
    "a wide concatenation": ("local a = ARGV[1] return a" + " .. a" * 150, LARGE),
    "doubling": (forever("x = x .. x", "x = 'x'"), ()),
    "concatenating numbers": (forever("x = t .. t .. t .. t", "t = 1.2345678e300"), ()),
    "strings with one hash": (
        forever("t = t + 1 x = a .. t .. 'x'", "t = 10000"),
        [b"x" * 200],
    ),
    "short arguments with one hash": ("return 1", alike(20_000, 128)),
    "long arguments with one hash": ("return 1", alike(900, 16_000)),
    "numbers with one hash": (forever("x = t[far]", colliding(1000)), ()),
    "storing numbers with one hash": (forever("", colliding(4000)), ()),
    "rawget with one hash": (forever("rawget(t, far)", colliding(500)), ()),
    "pairs with one hash": (forever("for _ in pairs(t) do end", colliding(500)), ()),
    "maxn with one hash": (forever("table.maxn(t)", colliding(500)), ()),
    "a long index for ipairs": (forever("x(t, a)", "x = ipairs(t)"), SPACES),
    "many nils": (forever("local " + ",".join(["v"] * 190)), ()),
    "next in an emptied table": (
        forever("next(t)", "t = {unpack(t, 1, 7000)}"),
        (),
    ),
    "rehashing": (
        forever("x = x + 1 t[x] = 1 t[x] = nil", "x = 0.5 t = {a:byte(1, -1)}"),
        [b"x" * 7000],
    ),
    "rehashing with one hash": (forever("x = x + 1 t[x] = 1 t[x] = nil", FULL), ()),
    "rehashing by nil alone": (forever("x = x + 1 t[x] = b", FULL), ()),
    "rehashing by rawset": (forever("x = x + 1 rawset(t, x, nil)", FULL), ()),
    "rehashing by insert": (forever("table.insert(t, -30, nil)", FULL), ()),
    "rep": ("return string.rep('x', 2^30)", ()),
    "rep of nothing": ("return string.rep('', 2^31 - 1)", ()),
    "rep beyond 32 bits": ("return string.rep('', -2^32 + 2^31 - 1)", ()),
    "rep again and again": (forever("a:rep(1000)"), [b"x" * 100]),
    "upper": (forever("a:upper()"), ZEROS),
    "sub": (forever("a:sub(2)"), LARGE),
    "byte": (forever("a:byte(1, -1)"), [b"x" * 7000]),
    "format of numbers": (forever("string.format('%99.99f', 1e308)"), ()),
    "format with quotes": (forever("string.format('%q', a)"), ZEROS),
    "quoting one long string": ("return #string.format('%q', ARGV[1])", [bytes(3 * MiB)]),
    "a long text that may be a pattern": ("return string.find('', ARGV[1])", [b"x" * 3 * MiB]),
    "a plain search": (forever("a:find(b, 1, true)"), [b"x" * 10**5, b"x" * 1000 + b"y"]),
    "insert far below": ("table.insert({}, -2^31 + 1, 1)", ()),
    "insert beyond 32 bits": ("table.insert({}, 2^31 + 1, 1)", ()),
    "insert in a sparse table": (forever("table.insert(t, 1, 1)", SPARSE), ()),
    "remove in a sparse table": (forever("table.remove(t, 1)", SPARSE), ()),
    "unpack beyond 32 bits": ("return unpack({}, -2^31, 2^31 - 1)", ()),
    "unpack of NaN": (forever("pcall(unpack, t, 0/0, 1/0)"), ()),
    "concat of one string": ("local a = ARGV[1] return table.concat({" + "a," * 999 + "})", LARGE),
    "concat with a long separator": (f"return table.concat({{{MANY}}}, ARGV[1])", LARGE),
    "concat of numbers": (forever("table.concat(t)", "t = {" + "1.1e300," * 200 + "}"), ()),
    "sha1hex": (forever("redis.sha1hex(a)"), LARGE),
    "sha1hex of little": (forever("redis.sha1hex('')"), ()),
    "error_reply": (forever("redis.error_reply(a)"), ZEROS),
    "commands": (forever("redis.call('echo', 1)"), ()),
    "commands with long words": (forever("redis.call('echo', a)"), LARGE),
    "commands with many words": (forever("redis.call(a:byte(1, -1))"), [b"x" * 1000]),
    "a result that doubles": ("local t = {} for i = 1, 30 do t = {t, t} end return t", ()),
    "a result of one string": ("local a = ARGV[1] return {" + "a," * 999 + "}", LARGE),
    "compiling a chain": (forever("", "x = a" + " or a" * 3000), ()),
    "compiling sums": (forever("", "x = 1 x = x" + "+x" * 7000), ()),
    "compiling functions": (forever("", "t = {" + "function()end," * 1000 + "}"), ()),
}
