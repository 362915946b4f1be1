"""Reads the instructions of a code object, in a form that is alike in all versions of Python."""

from __future__ import annotations

import dis
import re
import sys
from collections.abc import Collection, Iterator, Sequence
from types import CodeType
from typing import Any, Final, NamedTuple

MAX_CODES: Final = 4096  # code objects whose analysis is cached
SUBSCRIPT: Final = "[]"  # a subscript in the path of a `Use`
_JUMP_OPCODES = frozenset((*dis.hasjrel, *dis.hasjabs))
_NAME_OPCODES = frozenset((*dis.hasname, *dis.haslocal, *dis.hasfree))
# The compiler chooses these by the layout of the lines, and by what else the file or cell imports.
_IGNORED_OPS = frozenset(("NOP", "EXTENDED_ARG", "PUSH_NULL", "NOT_TAKEN"))
_SYNONYMS = {"LOAD_SMALL_INT": "LOAD_CONST"}
_LOCAL_VARIABLE_OP = re.compile(r"(?:LOAD|STORE)_FAST(?!_AND)")
GLOBAL_LOADS = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
LOADS = (*GLOBAL_LOADS, "LOAD_FAST", "LOAD_DEREF", "LOAD_FROM_DICT_OR_DEREF")
STORES = ("STORE_GLOBAL", "STORE_DEREF", "STORE_FAST", "STORE_NAME")
STATEMENT_ENDS = (*STORES, "RETURN_VALUE", "STORE_ATTR", "STORE_SUBSCR", "POP_TOP", "RAISE_VARARGS")


class Instruction(NamedTuple):
    """A bytecode instruction, normalized across versions of Python.

    Attributes:
        name: The name of the operation, such as "LOAD_FAST".
        argument: The name, constant, operator or jump target that it refers to.
        stack_effect: The change of the stack's depth; None for a jump.
        offset: Its position in the original bytecode.
    """

    name: str
    argument: Any
    stack_effect: int | None
    offset: int

    @property
    def is_jump(self) -> bool:
        return self.stack_effect is None

    def matches(self, name: str, argument: Any) -> bool:
        return self.name == name and bool(self.argument == argument)


class Span(NamedTuple):
    """A range of instructions, as the indexes for a slice."""

    start: int
    end: int


def parameters_of(code: CodeType) -> tuple[str, ...]:
    """Return the names of the parameters, without ``*args`` and ``**kwargs``."""
    return code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]


def unassigned_parameters(code: CodeType, instructions: Sequence[Instruction]) -> set[str]:
    """Return the parameters that still hold the caller's arguments throughout the code."""
    return set(parameters_of(code)) - arguments_of(instructions, STORES)


def instructions_of(code: CodeType) -> Iterator[Instruction]:
    """Yield the instructions of a code object, in a form that depends only on what the code does.

    Instructions such as NOP, which reflect the layout of the source, are dropped. Their effect on
    the depth of the stack is added to that of the next instruction, so that the total stays right.
    """
    dropped_effect = 0
    for raw in dis.get_instructions(code):
        if raw.opname in _IGNORED_OPS:
            dropped_effect += dis.stack_effect(raw.opcode, raw.arg)
        else:
            yield from _normalize_instruction(code, raw, extra_effect=dropped_effect)
            dropped_effect = 0


def _normalize_instruction(
    code: CodeType, raw: dis.Instruction, extra_effect: int
) -> Iterator[Instruction]:
    """Convert an instruction from `dis` to one or two that are alike in all versions of Python.

    Args:
        code: The code that contains the instruction.
        raw: The instruction.
        extra_effect: How many values the instructions that the caller has dropped, such as
            PUSH_NULL, add to the stack. They are counted as this instruction's.
    """
    name = _SYNONYMS.get(raw.opname, raw.opname)
    effect = dis.stack_effect(raw.opcode, raw.arg) + extra_effect

    # The compiler may merge two operations on local variables, as in "STORE_FAST_LOAD_FAST".
    local_operations = _LOCAL_VARIABLE_OP.findall(name)
    if local_operations:
        yield from _split_local_operations(raw, local_operations, extra_effect)
    elif name == "LOAD_COMMON_CONSTANT" and loads_literal(raw):
        yield Instruction("LOAD_CONST", raw.argval, effect, raw.offset)
    elif raw.opcode in _JUMP_OPCODES:
        # The effect on the stack is unknown, since it depends on whether the jump is taken.
        yield Instruction(name, raw.argval, stack_effect=None, offset=raw.offset)
    else:
        yield Instruction(name, _resolve_argument(code, raw), effect, raw.offset)


def loads_literal(raw: dis.Instruction) -> bool:
    """Return whether an instruction from `dis` loads a constant, which is then its ``argval``."""
    if raw.opname == "LOAD_COMMON_CONSTANT":
        # Python 3.15 has added values such as None and "" to this table of built-in callables.
        return sys.version_info >= (3, 15) and not callable(raw.argval)
    return raw.opname in ("LOAD_CONST", "LOAD_SMALL_INT")


def _resolve_argument(code: CodeType, raw: dis.Instruction) -> Any:
    """Return the operator, constant or name that an instruction refers to by a number.

    The number itself is not stable: adding a docstring shifts the indexes of all constants.
    """
    if raw.opname == "BINARY_OP":
        return raw.argrepr  # the operator's symbol, such as "+", or `SUBSCRIPT` for ``x[key]``
    if raw.opcode in dis.hasconst:
        return code.co_consts[raw.arg or 0]
    if raw.opcode in _NAME_OPCODES:
        return raw.argval
    return raw.arg


def _split_local_operations(
    raw: dis.Instruction, operations: Sequence[str], extra_effect: int
) -> Iterator[Instruction]:
    """Yield a plain LOAD_FAST or STORE_FAST for each of the operations in one instruction.

    The compiler merges two such operations if they are on the same line. ``extra_effect`` is added
    to the stack effect of the first.
    """
    variables = raw.argval if len(operations) > 1 else [raw.argval]
    for operation, variable in zip(operations, variables, strict=True):
        effect = 1 if operation == "LOAD_FAST" else -1
        yield Instruction(operation, variable, effect + extra_effect, raw.offset)
        extra_effect = 0


def operand_spans(instructions: Sequence[Instruction], index: int, count: int) -> Iterator[Span]:
    """Yield the instructions that compute each operand of the one at ``index``, last operand first.

    For the ``+`` in ``a.b + c``, these are the load of ``c``, and then the two loads of ``a.b``.
    Each of the ``count`` operands has added one value to the stack. So walking backwards, an
    operand begins where the stack effects add up to 1.
    """
    start = index
    for _ in range(count):
        end = start
        values_added = 0
        while values_added < 1 and start > 0:
            start -= 1
            values_added += instructions[start].stack_effect or 0
        yield Span(start, end)


def arguments_of(instructions: Sequence[Instruction], names: Collection[str]) -> frozenset[Any]:
    """Return the arguments of all instructions that have one of these names."""
    return frozenset(op.argument for op in instructions if op.name in names)


def names_and_arguments(instructions: Sequence[Instruction]) -> list[tuple[str, Any]]:
    """Return the name and argument of each instruction, for use in a ``match`` statement."""
    return [(instruction.name, instruction.argument) for instruction in instructions]


def begins_augmented_assignment(first: Instruction, second: Instruction) -> bool:
    """Return whether two instructions begin an augmented assignment such as ``x.a += 1``."""
    return second.name == "LOAD_ATTR" and first.matches("COPY", 1)
