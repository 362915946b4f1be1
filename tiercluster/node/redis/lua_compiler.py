"""Compiles a Lua script, and instruments it to charge a time budget before slow instructions.

Counting instructions does not limit time. One `a < b` of two long strings takes 50 ms, and so does
a loop of a few thousand lookups in a table whose keys collide. So such instructions are *metered*:
each is preceded by an assignment of its operand to a global that no script can name.

    LT 0 a b     ->     SETGLOBAL a "2";  SETGLOBAL b "2";  LT 0 a b

The globals' `__newindex` in lua_sandbox.lua charges it. The format of bytecode is that of Lua 5.1
(ldump.c, lopcodes.h), and Lua verifies the result when it loads it.
"""

from __future__ import annotations

import hashlib
import struct
from array import array
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from io import BytesIO
from itertools import accumulate
from operator import add, mul

from .lua_runtime import lua
from .resp import CommandError

# Lua's compiler takes quadratic time for some programs. At this size none can have the SETLIST
# that is followed by a number in place of an instruction, either.
MAX_SCRIPT_BYTES = 16 * 1024
# Metering takes time per instruction, of which `a<a<a` has five for two bytes. Ordinary code of
# the longest size compiles to a fifth of this.
MAX_BYTECODE_BYTES = 160 * 1024
# Lua 5.1 writes beyond its stack if a function with `...` lacks many arguments (CVE-2014-5461).
MAX_PARAMETERS_BEFORE_DOTS = 2
MAX_CACHED_BYTES = 16 * 2**20  # of sources and bytecode
SHA_BYTES = 40
_ENTRY_BYTES = 500
_START_US = 200
_BYTE_US = 1.5

_FLAGS = {b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"}
# The collector may free what the parser still uses (CVE-2025-49844).
_COMPILE = b"""
collectgarbage("stop")
local chunk, why = loadstring(...)
return chunk and string.dump(chunk), why
"""


@dataclass(frozen=True, slots=True)
class Script:
    """A compiled Lua script.

    Attributes:
        source: The text that the client has sent.
        sha: The SHA-1 of the source, as 40 hexadecimal digits.
        code: The bytecode, with inserted instructions that charge the script's time budget.
        may_write: Whether the shebang line allows writes; None without such a line.
    """

    source: bytes
    sha: bytes
    code: bytes
    may_write: bool | None

    @property
    def size_bytes(self) -> int:
        return _ENTRY_BYTES + len(self.source) + len(self.code)


class ScriptCache:
    """The scripts that were used last, up to MAX_CACHED_BYTES."""

    def __init__(self) -> None:
        self._by_sha: OrderedDict[bytes, Script] = OrderedDict()
        self.size_bytes = 0

    def with_sha(self, sha: bytes) -> Script | None:
        if sha in self._by_sha:
            self._by_sha.move_to_end(sha)
        return self._by_sha.get(sha)

    def with_source(self, source: bytes) -> Script | None:
        script = self.with_sha(sha1_of(source)) if len(source) <= MAX_SCRIPT_BYTES else None
        return script if script and script.source == source else None  # SHA-1 has collisions

    def compile(self, source: bytes) -> Script:
        """Compile a script and cache it, evicting the least recently used scripts if necessary."""
        script = compile_script(source)
        if self._by_sha.setdefault(script.sha, script) is script:
            self.size_bytes += script.size_bytes
        while self.size_bytes > MAX_CACHED_BYTES:
            self.size_bytes -= self._by_sha.popitem(last=False)[1].size_bytes
        return script

    def clear(self) -> None:
        self._by_sha.clear()
        self.size_bytes = 0


def sha1_of(data: bytes) -> bytes:
    return hashlib.sha1(data, usedforsecurity=False).hexdigest().encode()


def compile_us(source: bytes) -> int:
    """Estimate the longest time that `compile_script` can take, in microseconds."""
    return _START_US + int(_BYTE_US * min(len(source), MAX_SCRIPT_BYTES))


@lru_cache(1)  # a node that is asked and owns the keys would compile it twice in one turn
def compile_script(source: bytes) -> Script:
    """Compile a Lua script to bytecode that charges a time budget as it runs.

    Raises:
        CommandError: The script is too long, or not valid Lua.
    """
    if len(source) > MAX_SCRIPT_BYTES:
        raise CommandError(
            f"ERR a script is at most {MAX_SCRIPT_BYTES} bytes long, this one is {len(source)}: "
            "pass data in ARGV"
        )
    may_write = _shebang(source)
    # Lua takes what begins with an escape character for bytecode.
    text = (b" " if may_write is None else b"--") + source
    plain = bytecode(text, b"@user_script")
    if len(plain) > MAX_BYTECODE_BYTES:
        raise _not_compiled(f"it has more than {MAX_BYTECODE_BYTES} bytes of bytecode: shorten it")
    dump = _Dump(plain)
    _function(dump, code := bytearray(dump.take(_HEADER_BYTES)))
    return Script(source, sha1_of(source), bytes(code), may_write)


def bytecode(text: bytes, name: bytes) -> bytes:
    """Compile Lua source to plain bytecode, without time checks; raise CommandError if invalid."""
    code, why = lua().LuaRuntime(encoding=None).execute(_COMPILE, text, name)
    if code is None:
        raise _not_compiled(why.decode(errors="replace"))
    return bytes(code)


def _not_compiled(why: str) -> CommandError:
    return CommandError(f"ERR Error compiling script (new function): {why}")


def _shebang(source: bytes) -> bool | None:
    """Whether the line `#!lua flags=...` allows writes; None if there is none."""
    if not source.startswith(b"#!"):
        return None
    line, end, _ = source.partition(b"\n")
    if not end:
        raise CommandError("ERR Invalid script shebang")
    engine, *options = line.split()
    if engine != b"#!lua":
        raise _bad_shebang("Unexpected engine in script shebang", engine)
    flags: list[bytes] = []
    for option in options:
        if not option.startswith(b"flags="):
            raise _bad_shebang("Unknown lua shebang option", option)
        flags += filter(None, option.removeprefix(b"flags=").split(b","))
    for flag in flags:
        if flag not in _FLAGS:
            raise _bad_shebang("Unexpected flag in script shebang", flag)
    return b"no-writes" not in flags


def _bad_shebang(text: str, word: bytes) -> CommandError:
    return CommandError(f"ERR {text}: {word.decode(errors='replace')}")


# --- the dump of a function -----------------------------------------------------------------------

_HEADER_BYTES = 12
_INT = struct.Struct("I")  # an instruction is an int, too
_SIZE = struct.Struct("N")
_STRING = 4
_CONSTANT_BYTES = {0: 0, 1: 1, 3: 8}  # of nil, a boolean and a number


class _Dump:
    """A sequential reader for the binary chunk format of Lua 5.1."""

    def __init__(self, data: bytes) -> None:
        self.take = BytesIO(data).read

    def number(self) -> int:
        number: int = _INT.unpack(self.take(_INT.size))[0]
        return number

    def words(self) -> array[int]:
        return array("I", self.take(_INT.size * self.number()))

    def string(self) -> bytes:
        """Read a string, and return it together with its length prefix."""
        size = self.take(_SIZE.size)
        return size + self.take(_SIZE.unpack(size)[0])

    def constant(self) -> bytes:
        """Read a constant, and return it together with its type byte."""
        kind = self.take(1)
        return kind + (self.string() if kind[0] == _STRING else self.take(_CONSTANT_BYTES[kind[0]]))


def _function(dump: _Dump, out: bytearray) -> None:
    """Copy the next Lua function in the bytecode, with nested ones, to ``out``, adding metering.

    Metering is the inserted code that charges slow instructions to the script's time budget.

    Speed matters: a script may have a thousand functions or 40,000 instructions, and must be
    compiled within one turn of the event loop.
    """
    out += dump.string() + dump.take(2 * _INT.size)  # its source, and its first and last line
    upvalues, parameters, has_dots, registers = dump.take(4)
    if has_dots and parameters > MAX_PARAMETERS_BEFORE_DOTS:
        raise _not_compiled(f"at most {MAX_PARAMETERS_BEFORE_DOTS} parameters may precede '...'")
    out += bytes((upvalues, parameters, has_dots, registers + 1))
    code = dump.words()
    constants = [dump.constant() for _ in range(dump.number())]
    meters = _metering_code(code, constants, spare=registers)
    counts = [len(meter) // _INT.size + 1 for meter in meters]  # what each instruction becomes
    starts = [0, *accumulate(counts)]
    _move(code, starts)
    out += _INT.pack(starts[-1]) + b"".join(map(add, meters, map(_INT.pack, code)))
    out += _INT.pack(len(constants) + len(_METER_NAMES)) + b"".join(constants + _METER_NAMES)
    out += _INT.pack(count := dump.number())
    for _ in range(count):
        _function(dump, out)
    lines = map(_INT.pack, dump.words())
    out += _INT.pack(starts[-1]) + b"".join(map(mul, lines, counts))
    out += _INT.pack(count := dump.number())
    for _ in range(count):  # the locals, and where each begins and ends
        out += dump.string() + _INT.pack(starts[dump.number()]) + _INT.pack(starts[dump.number()])
    out += _INT.pack(count := dump.number())
    for _ in range(count):  # the names of the upvalues
        out += dump.string()


# --- instructions ---------------------------------------------------------------------------------
# From the lowest bit: the operation (6 bits), A (8), C (9), B (9); or Bx (18) in place of C and B.

_LOADK = 1
_LOADNIL = 3
_GETTABLE = 6
_SETGLOBAL = 7
_SETTABLE = 9
_NEWTABLE = 10
_SELF = 11
_ADD = 12
_UNM = 18
_LEN = 20
_CONCAT = 21
_JMP = 22
_LT = 24
_LE = 25
_CALL = 28
_TAILCALL = 29
_RETURN = 30
_FORLOOP = 31
_FORPREP = 32
_TFORLOOP = 33
_SETLIST = 34
_CLOSURE = 36
_VARARG = 37
_IS_CONSTANT = 256  # a bit of B and C
_FREE_NILS = 16  # so many take no longer than any instruction

# What is metered: a pass over all memory; comparing a string, or reading a number from it;
# copying a string, or writing a number; storing a value in a table.
_PASS, _READ, _COPY, _STORE = range(4)
_METER_NAMES = [bytes([_STRING]) + _SIZE.pack(2) + b"%d\0" % (meter + 1) for meter in range(4)]

_JUMPS = frozenset({_JMP, _FORLOOP, _FORPREP})
_CALLS = frozenset({_CALL, _TAILCALL})
_READS_B_AND_C = frozenset({*range(_ADD, _UNM), _LT, _LE})
_MAKES_A_PASS = _CALLS | {_GETTABLE, _NEWTABLE, _SELF, _LEN, _TFORLOOP, _CLOSURE, _VARARG}
_MAY_BE_OPEN = _CALLS | {_RETURN, _SETLIST}  # if B is 0, it takes all that its predecessor gave


def _metering_code(code: Sequence[int], constants: Sequence[bytes], spare: int) -> list[bytes]:
    """Return the metering instructions to insert before each instruction of a function.

    Metering is the inserted code that charges slow instructions to the script's time budget.

    Args:
        code: The function's instructions.
        constants: The function's constants.
        spare: A register that the function does not use.
    """
    known = dict.fromkeys(code, b"")  # a long function repeats its instructions
    opens = set()  # the instructions that take a variable number of values from their predecessor
    for instruction in known:
        for meter, operand in _meters_of(instruction):
            pay = _SETGLOBAL | len(constants) + meter << 14
            if operand < _IS_CONSTANT:
                known[instruction] += _INT.pack(pay | operand << 6)
            elif meter == _STORE or constants[operand - _IS_CONSTANT][0] == _STRING:
                load = _LOADK | spare << 6 | operand - _IS_CONSTANT << 14
                known[instruction] += _INT.pack(load) + _INT.pack(pay | spare << 6)
        if instruction & 63 in _MAY_BE_OPEN and not instruction >> 23:
            opens.add(instruction)
    meters = [known[instruction] for instruction in code]
    if not opens:
        return meters
    for at in reversed(range(len(code))):
        if code[at] in opens:  # nothing may come between it and its predecessor
            meters[at - 1] = meters[at - 1] + meters[at]
            meters[at] = b""
    return meters


def _meters_of(instruction: int) -> list[tuple[int, int]]:
    """Return what a Lua instruction must charge to the script's time budget before it runs.

    Each charge is a pair of a kind of cost (_READ, _STORE, _COPY or _PASS) and the register or
    constant that it applies to.
    """
    operation = instruction & 63
    a = instruction >> 6 & 255
    c = instruction >> 14 & 511
    b = instruction >> 23
    if operation in _READS_B_AND_C:
        return [(_READ, b), (_READ, c)]
    if operation == _UNM:
        return [(_READ, b)]
    if operation == _FORPREP:
        return [(_READ, a), (_READ, a + 1), (_READ, a + 2)]
    if operation == _LOADNIL and b - a >= _FREE_NILS:
        return [(_PASS, a)]
    if operation == _SETTABLE:
        return [(_STORE, c)]
    if operation == _CONCAT:
        return [(_PASS, a), *[(_COPY, operand) for operand in range(b, c + 1)]]
    return [(_PASS, a)] if operation in _MAKES_A_PASS else []


def _move(code: array[int], starts: Sequence[int]) -> None:
    """Adjust jump offsets for the inserted metering, and turn tail calls into ordinary calls.

    Metering is the inserted code that charges slow instructions to the script's time budget.

    Args:
        code: The original instructions, which are changed in place.
        starts: The new position at which each instruction's metering begins.
    """
    zero = 2**17 - 1  # Bx of a jump to the next instruction
    for after, instruction in enumerate(code, 1):
        operation = instruction & 63
        if operation in _JUMPS:
            distance = starts[after + (instruction >> 14) - zero] - starts[after]
            code[after - 1] = instruction & 2**14 - 1 | distance + zero << 14
        elif operation == _TAILCALL:  # it would take the line out of an error of redis.call
            code[after - 1] += _CALL - _TAILCALL
