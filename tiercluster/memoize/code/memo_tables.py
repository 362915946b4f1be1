"""Recognizes from bytecode a dict that code uses only as a memo: to remember what it has computed.

    if key not in MEMO:                 if key in MEMO:
        MEMO[key] = compute(key)            return MEMO[key]
    ...                                 MEMO[key] = ...

Such code does the same whether or not the dict has an entry, so a hit may skip adding one. That is
not true of a vocabulary, as in ``ids[word] = len(ids)``, or of a record of what has been seen.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import Enum, auto
from types import CodeType
from typing import NamedTuple

from .instructions import SUBSCRIPT, Instruction, instructions_of

_VARIABLE_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF")
_KEY_PARTS = ("LOAD_FAST", "LOAD_DEREF", "LOAD_CONST", "LOAD_ATTR", "BUILD_TUPLE")


class _Action(Enum):
    TEST = auto()  # ``key in memo``
    READ = auto()  # ``memo[key]``
    STORE = auto()  # ``memo[key] = value``
    OTHER = auto()


class _DictUse(NamedTuple):
    """What code does with a dict, and the index of the instruction that does it."""

    action: _Action
    position: int


def is_memo_table(name: str, codes: Iterable[CodeType]) -> bool:
    """Return whether all uses of a global or closure variable in some code are those of a memo."""
    return all(
        _uses_only_as_memo(name, code) and is_memo_table(name, _nested_code(code)) for code in codes
    )


def _uses_only_as_memo(name: str, code: CodeType) -> bool:
    """Return whether a function does not use the dict ``name``, or uses it only as a memo.

    A memo is used like this: ``if key not in memo: memo[key] = compute(key)``. So there must be one
    test for a key, followed by one store. Apart from those, the function may only read items.
    """
    if name not in (*code.co_names, *code.co_freevars):
        return True

    instructions = list(instructions_of(code))
    uses = [
        _classify_use(instructions, index)
        for index, instruction in enumerate(instructions)
        if _loads_variable(instruction, name)
    ]
    if not uses:
        return True

    other_than_reads = [use for use in uses if use.action is not _Action.READ]
    match other_than_reads:
        case [_DictUse(_Action.TEST, test_index), _DictUse(_Action.STORE, store_index)]:
            return _skips_only_the_store(instructions, name, test_index, store_index)
    return False


def _nested_code(code: CodeType) -> list[CodeType]:
    return [constant for constant in code.co_consts if type(constant) is CodeType]


def _loads_variable(instruction: Instruction, name: str) -> bool:
    return instruction.name in _VARIABLE_LOADS and instruction.argument == name


def _classify_use(instructions: Sequence[Instruction], load_index: int) -> _DictUse:
    """Return what the code does with the dict that it loads at ``load_index``."""
    next_index = load_index + 1
    if instructions[next_index].name == "CONTAINS_OP":
        return _DictUse(_Action.TEST, next_index)  # ``key in memo``

    after_key = _skip_key(instructions, next_index)
    if after_key is None:
        return _DictUse(_Action.OTHER, next_index)
    if instructions[after_key].matches("BINARY_OP", SUBSCRIPT):
        return _DictUse(_Action.READ, after_key)  # ``memo[key]``
    if instructions[after_key].name == "STORE_SUBSCR":
        return _DictUse(_Action.STORE, after_key)  # ``memo[key] = value``
    return _DictUse(_Action.OTHER, after_key)


def _skip_key(instructions: Sequence[Instruction], index: int) -> int | None:
    """Return the index after a simple key, such as ``(a, b.c)``; None if none begins at ``index``.

    The instructions of a key leave exactly one value on the stack.
    """
    values_added = 0
    while instructions[index].name in _KEY_PARTS:
        values_added += instructions[index].stack_effect or 0
        index += 1
    return index if values_added == 1 else None


def _skips_only_the_store(
    instructions: Sequence[Instruction], name: str, test_index: int, store_index: int
) -> bool:
    """Return whether finding a key in the dict ``name`` merely saves computing its value.

    The code must have one of two forms:

        if key not in memo:                 if key in memo:
            memo[key] = compute(key)            return memo[key]
                                            memo[key] = compute(key)

    ``test_index`` and ``store_index`` are the positions of the ``in`` and of the assignment.
    """
    # The test must be the whole condition of an ``if``, so the jump over the body comes next.
    jump = instructions[test_index + 1]
    if not (jump.is_jump and jump.name.endswith("IF_FALSE")):
        return False

    is_not_in = bool(instructions[test_index].argument)  # 0 for ``in``, and 1 for ``not in``
    if is_not_in:
        # The body must end with the store, and must not return.
        end_of_body = jump.argument  # where the ``if`` jumps to
        store, after_store = instructions[store_index : store_index + 2]
        ends_with_store = store.offset < end_of_body <= after_store.offset
        returns = any(op.name.startswith("RETURN") for op in instructions[test_index:store_index])
        return ends_with_store and not returns

    # The body must be ``return memo[key]``.
    start_index = test_index + 2  # right after the jump
    if not _loads_variable(instructions[start_index], name):
        return False
    use = _classify_use(instructions, start_index)
    return use.action is _Action.READ and instructions[use.position + 1].name == "RETURN_VALUE"
