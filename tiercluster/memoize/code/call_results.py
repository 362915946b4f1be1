"""Finds the functions whose results some code changes in place, as in ``load()["rate"] = 2``."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import lru_cache
from types import CodeType

from .bytecode import analyze
from .instructions import GLOBAL_LOADS, MAX_CODES, Instruction, instructions_of
from .variable_uses import Access, Use, trace_use

_CALLS = ("CALL", "CALL_KW", "CALL_FUNCTION_EX")
_CHANGING_METHOD = re.compile(
    r"append|extend|insert|update|pop(item|left)?|remove|clear|reverse|(partial_)?fit"
    r"|fit_(transform|predict)|set_params|load_state_dict"
)


@lru_cache(MAX_CODES)
def changes_result_of(code: CodeType, function_name: str) -> bool:
    """Return whether code calls a function, and changes the returned value in place.

    For the function "load", both ``load().append(x)`` and ``rows = load(); rows.append(x)`` do.
    """
    instructions = list(instructions_of(code))
    for call_index in _find_calls_of(function_name, instructions):
        uses = _uses_of_result(code, instructions, call_index)
        if any(_is_change(use) for use in uses):
            return True
    return False


def _find_calls_of(function_name: str, instructions: Sequence[Instruction]) -> Iterator[int]:
    """Yield the index of each instruction that calls a function or method of this name."""
    for index, instruction in enumerate(instructions):
        loads_name = instruction.name in (*GLOBAL_LOADS, "LOAD_ATTR")
        if not loads_name or instruction.argument != function_name:
            continue

        call_index = _find_call(instructions, index)
        if call_index is not None:  # otherwise the function is only passed on
            yield call_index


def _uses_of_result(
    code: CodeType, instructions: Sequence[Instruction], call_index: int
) -> list[Use]:
    """Return what code does with the result of the call instruction at ``call_index``."""
    after_call = instructions[call_index + 1]
    if after_call.name != "STORE_FAST":  # the result is used at once, as in ``load().append(x)``
        return [trace_use(instructions, call_index)]

    # The result is assigned to a local variable, as in ``rows = load()``.
    variable = after_call.argument
    assignments = [each for each in instructions if each.matches("STORE_FAST", variable)]
    if len(assignments) > 1:
        return []  # after ``rows = rows.copy()``, the variable holds another object
    return [use for use in analyze(code).uses if use.name == variable]


def _find_call(instructions: Sequence[Instruction], load_index: int) -> int | None:
    """Return the index of the instruction that calls the function which is loaded at an index."""
    depth = 1 if instructions[load_index].name == "LOAD_ATTR" else 0  # the attribute's owner
    for index in range(load_index, len(instructions)):
        depth += instructions[index].stack_effect or 0
        if depth <= 1 and instructions[index].name in _CALLS:
            return index
    return None


def _is_change(use: Use) -> bool:
    if use.access is Access.WRITE:
        return bool(use.full_attribute_path)
    return len(use.attribute_path) == 1 and bool(_CHANGING_METHOD.fullmatch(use.attribute_path[0]))
