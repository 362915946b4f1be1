"""Finds the functions whose results some code changes in place, as in ``load()["rate"] = 2``."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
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
    """Return whether code changes what a function returns, at once or through a local variable."""
    instructions = list(instructions_of(code))
    assignments = Counter(each.argument for each in instructions if each.name == "STORE_FAST")

    for index, instruction in enumerate(instructions):
        is_load = instruction.name in (*GLOBAL_LOADS, "LOAD_ATTR")
        if not is_load or instruction.argument != function_name:
            continue
        call_index = _find_call(instructions, index)
        if call_index is None:
            continue

        following = instructions[call_index + 1]
        if following.name != "STORE_FAST":
            uses = [trace_use(instructions, call_index)]
        elif assignments[following.argument] == 1:  # unlike with ``rows = rows.copy()``
            uses = [use for use in analyze(code).uses if use.name == following.argument]
        else:
            continue
        if any(map(_is_change, uses)):
            return True
    return False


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
