"""Decides whether the f-strings and `str` calls in some code can turn a table into text.

If they cannot, the options for displaying tables and arrays do not affect the code's result. A
*scalar* is a value that no such option affects: a string, a number, a date or a path. Whatever is
not certain to be a scalar may be a table.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import date, datetime
from functools import lru_cache
from inspect import CO_VARARGS, CO_VARKEYWORDS
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.instructions import (
    LOADS,
    MAX_CODES,
    STORES,
    SUBSCRIPT,
    Instruction,
    arguments_of,
    instructions_of,
    operand_spans,
)
from tiercluster.memoize.hashing.columns import PRIMITIVES

_SCALAR_TYPES = PRIMITIVES | {date, datetime, type(Path())}
_SCALAR_MAKERS = ("len", "int", "float", "str")
_NUMERIC_FORMAT = lazy_pattern(r".*[deEfFgG%,]")  # A table raises an error for such a format.
# These stand between an iterable and its loop, most of them only in a comprehension.
_LOOP_SETUP = ("GET_ITER", "SWAP", "LOAD_FAST_AND_CLEAR", "MAKE_CELL")
_EMPTY_CONTAINERS = ("BUILD_LIST", "BUILD_SET", "BUILD_MAP")


def may_format_table(function: FunctionType, arguments: Mapping[str, Any]) -> bool:
    """Return whether a function may pass a table to an f-string, `str`, `format`, ``%`` or `print`.

    ``arguments`` has the values of the parameters, as far as they are known.
    """
    codes = list(_with_nested_code(function.__code__))
    assigned = {name for code in codes for name in arguments_of(_instructions(code), STORES)}
    shadowed = {name for code in codes[1:] for name in code.co_cellvars}
    unchanged = set(arguments) - assigned - shadowed

    for code in codes:
        # A nested function sees a parameter only through its closure.
        names = unchanged if code is function.__code__ else unchanged.intersection(code.co_freevars)
        known = {name: arguments[name] for name in names}
        if _Conversions(code, function.__globals__, known).may_format_table():
            return True
    return False


def _with_nested_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _with_nested_code(constant)


@lru_cache(MAX_CODES)
def _instructions(code: CodeType) -> Sequence[Instruction]:
    return list(instructions_of(code))


class _Conversions:
    """Examines one code object. A value is identified by the index of its last instruction."""

    def __init__(
        self, code: CodeType, namespace: Mapping[str, Any], arguments: Mapping[str, Any]
    ) -> None:
        self._code = code
        self._instructions = _instructions(code)
        self._namespace = namespace
        self._arguments = arguments

    def may_format_table(self) -> bool:
        texts = [op.argument for op in self._instructions if type(op.argument) is str]
        constants = [op.argument for op in self._instructions if op.name == "LOAD_CONST"]
        has_percent_field = any("%" in text for text in constants if type(text) is str)
        has_keyword_file = any("file" in names for names in constants if type(names) is tuple)
        if "format" in texts or "str" in constants or ("print" in texts and has_keyword_file):
            return True

        # Each mention of `str` has to be a call that we can see, unlike ``map(str, tables)``.
        unseen_calls = sum(op.name in LOADS and op.argument == "str" for op in self._instructions)
        for index, op in enumerate(self._instructions):
            converts = op.name in ("FORMAT_SIMPLE", "CONVERT_VALUE")
            converts |= has_percent_field and op.name == "BINARY_OP" and op.argument in ("%", "%=")
            if op.matches("CALL", 1) and self._builtin_called_at(index) == "str":
                converts = True
                unseen_calls -= 1

            if converts and not self._is_scalar_operand(index):
                return True
            if op.name == "FORMAT_WITH_SPEC" and not self._is_harmless_format(index):
                return True
        return unseen_calls > 0

    def _is_harmless_format(self, index: int) -> bool:
        """Return whether a field with a format, as in ``f"{x:.2f}"``, cannot show a table."""
        spec = self._instructions[index - 1]
        if spec.name != "LOAD_CONST":
            return False
        is_numeric_format = bool(_NUMERIC_FORMAT().fullmatch(spec.argument))
        return is_numeric_format or self._is_scalar_operand(index - 1)

    def _is_scalar_operand(self, index: int, pending: Collection[str] = ()) -> bool:
        """Return whether the top of the stack is a scalar when an instruction begins."""
        return self._is_branchless_operand(index) and self._is_scalar(index - 1, pending)

    def _is_branchless_operand(self, index: int) -> bool:
        """Return False if an instruction's operand has branches, as in ``a if b else c``."""
        (span,) = operand_spans(self._instructions, index, count=1)
        first_offset = self._instructions[span.start].offset
        last_offset = self._instructions[index].offset
        return not any(
            op.is_jump and first_offset < op.argument <= last_offset for op in self._instructions
        )

    def _is_scalar(self, index: int, pending: Collection[str]) -> bool:
        """Judge a value. ``pending`` has the local variables that are already being judged."""
        op = self._instructions[index]
        match op.name:
            case "LOAD_CONST" | "BUILD_STRING" | "CONVERT_VALUE" | "FORMAT_SIMPLE":
                return True
            case "LOAD_FAST" if op.argument not in self._arguments:
                return op.argument in pending or self._is_scalar_local(op.argument, pending)
            case "LOAD_FAST" | "LOAD_DEREF" | "LOAD_GLOBAL":
                return type(self._value_loaded_by(op)) in _SCALAR_TYPES
            case "LOAD_ATTR":
                return bool(op.argument == "shape")
            case "CALL":
                return self._builtin_called_at(index) in _SCALAR_MAKERS
            case "BINARY_OP":
                right, left = operand_spans(self._instructions, index, count=2)
                operands = [left] if op.argument == SUBSCRIPT else [left, right]
                return all(self._is_scalar(span.end - 1, pending) for span in operands)
        return False

    def _is_scalar_local(self, name: str, pending: Collection[str]) -> bool:
        stores = [i for i, op in enumerate(self._instructions) if op.matches("STORE_FAST", name)]
        code = self._code
        variadic_count = (code.co_flags & (CO_VARARGS | CO_VARKEYWORDS)).bit_count()
        parameter_count = code.co_argcount + code.co_kwonlyargcount + variadic_count
        is_parameter = name in code.co_varnames[:parameter_count]
        if is_parameter or not stores:
            return False

        other_stores = [
            index for index in stores if not self._stores_scalar(index, {*pending, name})
        ]
        # A comprehension puts its variable's earlier value back, both at its end and on an error.
        comprehensions = sum(op.matches("LOAD_FAST_AND_CLEAR", name) for op in self._instructions)
        return len(other_stores) == 2 * comprehensions

    def _stores_scalar(self, index: int, pending: Collection[str]) -> bool:
        if self._instructions[index - 1].name != "FOR_ITER":
            return self._is_scalar_operand(index, pending)

        # This is the variable of a loop, so find the iterable.
        index -= 2
        while self._is_loop_setup(self._instructions[index]):
            index -= 1
        if not self._is_branchless_operand(index + 1):
            return False

        iterable = self._instructions[index]
        if iterable.matches("LOAD_ATTR", "columns") or self._builtin_called_at(index) == "range":
            return True
        items = self._value_loaded_by(iterable)  # An empty tuple stands for the items of a batch.
        return (
            type(items) in (list, tuple) and bool(items) and set(map(type, items)) <= _SCALAR_TYPES
        )

    def _is_loop_setup(self, op: Instruction) -> bool:
        return op.name in _LOOP_SETUP or (op.name in _EMPTY_CONTAINERS and op.argument == 0)

    def _value_loaded_by(self, op: Instruction) -> Any:
        """Return a constant, an argument or a global; for anything else, the instruction itself."""
        if op.name == "LOAD_CONST":
            return op.argument
        if op.name in ("LOAD_FAST", "LOAD_DEREF"):
            return self._arguments.get(op.argument, op)
        value = self._namespace.get(op.argument) if op.name == "LOAD_GLOBAL" else None
        return op if value is None else value  # None may be a table that is yet to be loaded.

    def _builtin_called_at(self, index: int) -> str | None:
        op = self._instructions[index]
        if op.name != "CALL":
            return None
        *_arguments, span = operand_spans(self._instructions, index, count=op.argument + 1)
        callee = self._instructions[span.end - 1]
        is_builtin = callee.name == "LOAD_GLOBAL" and callee.argument not in self._namespace
        return str(callee.argument) if is_builtin else None
