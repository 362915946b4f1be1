"""Runs one script in a Lua state of its own, which ends with it.

lua_sandbox.lua is the other half: what a script sees, and what each thing costs. Only strings,
numbers and tables of them reach a script; the two Python functions are out of its reach.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache
from importlib.resources import files
from typing import Any, NoReturn, Protocol, TypeAlias

from .lua_compiler import Script, bytecode, sha1_of
from .lua_runtime import lua
from .resp import Answer, CommandError, Encoded, Simple

MAX_MEMORY_BYTES = 32 * 2**20  # of all that a script makes: no garbage is collected
MAX_DEPTH = 32  # of the tables in its result
MAX_ERROR_BYTES = 4096  # the rest of an error or a status is cut off
# The allocator's own limit only stops a single instruction. Python must never run into it: Lua
# would jump out of Python's frames, or abort the process.
ALLOCATOR_BYTES = 4 * MAX_MEMORY_BYTES

# Estimated time. `python benchmarks/scripts.py` compares it with that of the worst scripts known.
_START_US = 250
_PASS_NS = 0.1  # for each byte in use, whenever a table is searched or a string is made
_COPY_NS = 1.0  # for each byte that is copied
_WORD_NS = 300  # for each string that enters or leaves
_WORD_BYTES = 48

OUT_OF_MEMORY = (
    f"ERR the script needs more than {MAX_MEMORY_BYTES >> 20} MiB of memory, so nothing was "
    "changed: process less data at a time"
)

Call: TypeAlias = Callable[[list[bytes]], Answer]
_LuaValue: TypeAlias = Any


class Budget(Protocol):
    """The work that a request may still do, in estimated microseconds."""

    @property
    def work_left_us(self) -> int: ...

    def spend(self, work_us: int, /) -> None:
        """Deduct work from the budget; raise an exception if the budget is exceeded."""


def run_script(
    script: Script,
    keys: Sequence[bytes],
    arguments: Sequence[bytes],
    call: Call,
    budget: Budget,
    protocol: int,
) -> Encoded:
    """Run a script in a fresh Lua state, and return its encoded result.

    Args:
        script: The compiled script.
        keys: The script's KEYS.
        arguments: The script's ARGV.
        call: Runs a Redis command. The script can catch its CommandError, but no other exception.
        budget: Is charged for the work. The script cannot catch its exceptions.
        protocol: The RESP version of the result, 2 or 3.

    Raises:
        CommandError: The script has failed, or needs too much memory.
    """
    budget.spend(_START_US + len(script.code) // 100)
    return _Run(call, budget).result(script, keys, arguments, protocol)


@cache
def _sandbox_code() -> bytes:
    return bytecode(files(__package__).joinpath("lua_sandbox.lua").read_bytes(), b"=sandbox")


def _no_attributes(*_: object) -> NoReturn:
    raise AttributeError


class _Run:
    def __init__(self, call: Call, budget: Budget) -> None:
        self._call = call
        self._budget = budget
        self._raised: list[BaseException] = []
        self._held: list[_LuaValue] = []  # until the allocator's limit is lifted
        self._lua = lua().LuaRuntime(
            encoding=None,
            attribute_handlers=(_no_attributes, _no_attributes),
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            max_memory=ALLOCATOR_BYTES,
        )

    def result(
        self, script: Script, keys: Sequence[bytes], arguments: Sequence[bytes], protocol: int
    ) -> Encoded:
        try:
            outcome, spent_ns, text = self._run(script, keys, arguments, protocol)
        except lua().LuaError:  # the allocator's limit, outside the script's own code
            raise CommandError(OUT_OF_MEMORY) from None
        finally:
            self._lua.set_max_memory(0)  # Lua may be at the limit, and letting go allocates, too
            self._held.clear()
            del self._lua  # it refers to this object; its memory must not wait for the collector
        if self._raised:
            raise self._raised.pop()
        self._spend(spent_ns)
        if outcome == b"result":
            return Encoded((text,))
        raise CommandError(text.decode(errors="replace") if outcome == b"error" else OUT_OF_MEMORY)

    def _run(
        self, script: Script, keys: Sequence[bytes], arguments: Sequence[bytes], protocol: int
    ) -> tuple[bytes, float, bytes]:
        limits = (MAX_MEMORY_BYTES, MAX_DEPTH, MAX_ERROR_BYTES, _PASS_NS, _COPY_NS, _WORD_NS)
        self._lua.execute(_sandbox_code(), self._command, sha1_of, *limits)
        self._start_bytes = self._lua.get_memory_used()
        # No variable refers to the Lua state, as a traceback would keep it alive.
        held = self._held
        held += self._lua.globals()[b"run"], script.code, script.sha
        held += self._to_lua(keys, null=False), self._to_lua(arguments, null=False)
        outcome, spent_ns, value = held[0](*held[1:], protocol, self._left_ns)
        return outcome, spent_ns, b"".join(value.values()) if outcome == b"result" else value

    def _spend(self, work_ns: float) -> None:
        self._budget.spend(math.ceil(work_ns / 1000))

    @property
    def _left_ns(self) -> float:
        return self._budget.work_left_us * 1000.0

    def _command(self, spent_ns: float, protocol: int, words: _LuaValue) -> _LuaValue:
        """Run a Redis command on behalf of the script. Lua calls this.

        Returns:
            The remaining budget in nanoseconds and the reply, or None to abort the script.
        """
        try:
            self._spend(spent_ns)
            request = [w if type(w) is bytes else b"%.17g" % w for w in words.values()]
            reply = self._to_lua(self._answer(request), False if protocol == 2 else None)
            return self._left_ns, reply
        except BaseException as error:  # noqa: BLE001  lupa would hand it to Lua
            self._raised.append(error)
            return None
        finally:
            del words

    def _answer(self, request: list[bytes]) -> Answer:
        try:
            return self._call(request)
        except CommandError as error:
            return error.with_traceback(None)

    def _to_lua(self, answer: Answer, null: bool | None) -> _LuaValue:
        match answer:
            case None:
                return null
            case int():
                return answer
            case bytes():
                self._make_room([answer])
                return answer
            case Simple(text):
                return self._lua.table_from({b"ok": text})
            case CommandError():
                return self._lua.table_from({b"err": str(answer).encode(errors="replace")})
            case _:
                assert isinstance(answer, Sequence)
                strings = [item for item in answer if type(item) is bytes]
                assert len(strings) + answer.count(None) == len(answer), "would reach the script"
                self._make_room(strings)
                return self._lua.table_from([null if item is None else item for item in answer])

    def _make_room(self, strings: Sequence[bytes]) -> None:
        """Check the memory limit and charge the budget for strings that are passed to Lua.

        Lua interns each string, comparing it with all strings that have the same hash.
        """
        size = sum(map(len, strings)) + _WORD_BYTES * len(strings)
        used = self._lua.get_memory_used() - self._start_bytes
        if used + size > MAX_MEMORY_BYTES:
            raise CommandError(OUT_OF_MEMORY)
        each_ns = _WORD_NS + (used + size / 2) * _PASS_NS
        self._spend(size * _COPY_NS + len(strings) * each_ns)
