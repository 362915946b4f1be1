"""Recognizes a dict in which code only remembers what it has computed.

    if key not in MEMO:                 if key in MEMO:
        MEMO[key] = compute(key)            return MEMO[key]
    ...                                 MEMO[key] = ...

Such code does the same whether or not the dict has an entry, so a hit may skip adding one. That is
not true of a vocabulary, as in ``ids[word] = len(ids)``, or of a record of what has been seen.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from types import CodeType

from .bytecode import ITEM, Instruction, instructions_of

_VARIABLE_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF")
_KEY_PARTS = ("LOAD_FAST", "LOAD_DEREF", "LOAD_CONST", "LOAD_ATTR", "BUILD_TUPLE")
_READ_ITEM = "read"
_STORE_ITEM = "store"
_TEST = "test"


def is_memo_table(name: str, codes: Iterable[CodeType]) -> bool:
    """Return whether all uses of a global or closure variable in some code are those of a memo."""
    return all(_uses_only_as_memo(name, code) for code in codes)


def _uses_only_as_memo(name: str, code: CodeType) -> bool:
    if name not in (*code.co_names, *code.co_freevars):
        return is_memo_table(name, _nested_code(code))

    steps = list(instructions_of(code))
    uses = [
        _classify_use(steps, index)
        for index, step in enumerate(steps)
        if step.name in _VARIABLE_LOADS and step.argument == name
    ]
    kinds = [kind for kind, _ in uses if kind != _READ_ITEM]
    if uses and kinds != [_TEST, _STORE_ITEM]:
        return False

    positions = dict(uses)
    is_memo = not uses or _skips_only_the_store(
        steps, name, positions[_TEST], positions[_STORE_ITEM]
    )
    return is_memo and is_memo_table(name, _nested_code(code))


def _nested_code(code: CodeType) -> list[CodeType]:
    return [constant for constant in code.co_consts if type(constant) is CodeType]


def _classify_use(steps: Sequence[Instruction], load_index: int) -> tuple[str, int]:
    """Return what the code does with the dict that it has just loaded, and at which index."""
    index = load_index + 1
    if steps[index].name == "CONTAINS_OP":
        return _TEST, index

    # The key is the one value that the following instructions leave on the stack.
    depth = 0
    while steps[index].name in _KEY_PARTS:
        depth += steps[index].effect or 0
        index += 1

    if depth == 1 and steps[index].matches("BINARY_OP", ITEM):
        return _READ_ITEM, index
    if depth == 1 and steps[index].name == "STORE_SUBSCR":
        return _STORE_ITEM, index
    return "", index


def _skips_only_the_store(steps: Sequence[Instruction], name: str, test: int, store: int) -> bool:
    """Return whether finding the key merely saves computing its value."""
    jump = steps[test + 1]
    if not (jump.is_jump and jump.name.endswith("IF_FALSE")):
        return False

    is_not_in = bool(steps[test].argument)
    if is_not_in:
        # The jump leads to the statement after the store, and nothing returns before that.
        lands_after_store = steps[store].offset < jump.argument <= steps[store + 1].offset
        returns = any(step.name.startswith("RETURN") for step in steps[test:store])
        return lands_after_store and not returns

    first = steps[test + 2]
    if not (first.name in _VARIABLE_LOADS and first.argument == name):
        return False
    kind, index = _classify_use(steps, test + 2)
    return kind == _READ_ITEM and steps[index + 1].name == "RETURN_VALUE"
