"""Hashes nested lists of primitive values, and bytecode, alike in every process."""

from __future__ import annotations

import dis
import inspect
import marshal
from bisect import bisect_left
from collections.abc import Callable, Sequence
from types import CodeType
from typing import Any

from blake3 import blake3

from .instructions import Instruction

_HASHED_FLAGS = (
    inspect.CO_VARARGS
    | inspect.CO_VARKEYWORDS
    | inspect.CO_GENERATOR
    | inspect.CO_COROUTINE
    | inspect.CO_ASYNC_GENERATOR
)


def digest_of(described: Any) -> bytes:
    """Hash nested lists and tuples of primitive values to 16 bytes."""
    # Not xxhash: arguments may be untrusted input, and an attacker could find two that collide.
    # Later versions of marshal also encode object identity.
    return blake3(marshal.dumps(described, 2)).digest(16)


def hash_code(
    code: CodeType, instructions: Sequence[Instruction], hash_nested: Callable[[CodeType], bytes]
) -> bytes:
    """Hash a code object's signature, instructions and exception handlers.

    ``hash_nested`` returns the hash of an inner function, lambda or comprehension.
    """
    # GET_ITER is not part of the hash. Including it would change the keys of stored results.
    instructions = [instruction for instruction in instructions if instruction.name != "GET_ITER"]
    offsets = [instruction.offset for instruction in instructions]

    parameter_counts = (code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount)
    flags = code.co_flags & _HASHED_FLAGS
    names = (code.co_name, code.co_varnames, code.co_freevars)
    body = [(op.name, _argument_to_hash(op, offsets, hash_nested)) for op in instructions]
    handlers = _exception_handlers(code, offsets)
    return digest_of((parameter_counts, flags, names, body, handlers))


def _argument_to_hash(
    instruction: Instruction, offsets: Sequence[int], hash_nested: Callable[[CodeType], bytes]
) -> Any:
    """Return an instruction's argument in a form that does not depend on the source's layout.

    The target of a jump is a byte offset, which also counts ignored instructions. So it is replaced
    by its index in ``offsets``, the list of the offsets of all hashed instructions.
    """
    if instruction.is_jump:
        return bisect_left(offsets, instruction.argument)
    return _normalize_constant(instruction.argument, hash_nested)


def _exception_handlers(code: CodeType, offsets: Sequence[int]) -> dict[int, tuple[int, bool]]:
    """Map each instruction inside a ``try`` or ``with`` to the handler of its exceptions.

    Instructions are identified by their index in ``offsets``, the list of their byte offsets.
    """
    handlers = {}
    for entry in dis.Bytecode(code).exception_entries:  # type: ignore[attr-defined]
        start = bisect_left(offsets, entry.start)
        end = bisect_left(offsets, entry.end)
        handler_index = bisect_left(offsets, entry.target)
        for index in range(start, end):
            handlers[index] = (handler_index, entry.lasti)
    return handlers


def _normalize_constant(value: Any, hash_nested: Callable[[CodeType], bytes]) -> Any:
    """Convert a constant in bytecode to a form that `marshal` writes alike in every process."""
    match value:
        case CodeType():
            return ["code", hash_nested(value)]
        case tuple():
            return tuple(_normalize_constant(item, hash_nested) for item in value)
        case frozenset():  # its order depends on the hash seed
            member_digests = [
                digest_of(_normalize_constant(member, hash_nested)) for member in value
            ]
            return ["set", *sorted(member_digests)]
        case slice():
            return [
                "slice",
                _normalize_constant((value.start, value.stop, value.step), hash_nested),
            ]
    return value
