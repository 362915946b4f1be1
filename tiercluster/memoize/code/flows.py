"""Tells from bytecode whether a value only goes into messages and pauses, and not into a result.

That is so for a counter that is printed, the time of a rate limiter's last call, and the random
length of a pause before a retry. This is a taint analysis: a statement is *tainted* if it uses the
value or a local copy of it, or runs only depending on one. Whatever the analysis does not
understand counts as a real use.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from types import CodeType
from typing import NamedTuple

from .bytecode import analyze
from .instructions import LOADS, MAX_CODES, STATEMENT_ENDS, Instruction, instructions_of
from .variable_uses import Access, Use, trace_use

_LOG_METHODS = ("debug", "info", "warning", "error")
_PAUSES_AND_PROGRESS = ("sleep", "set_description", "set_postfix")
_LOOP_INSTRUCTIONS = ("FOR_ITER", "GET_ITER", "JUMP_BACKWARD")


class _Statement(NamedTuple):
    """A simple statement, or a condition up to its jump."""

    instructions: Sequence[Instruction]
    uses: Sequence[Use]

    @property
    def last(self) -> Instruction:
        return self.instructions[-1]

    @property
    def is_return_of_none(self) -> bool:
        return self.last.name.startswith("RETURN") and all(
            instruction.argument is None for instruction in self.instructions
        )


@lru_cache(MAX_CODES)
def bookkeeping_globals(code: CodeType) -> frozenset[str]:
    """Return the globals that some code changes, and reads only for messages and pauses.

    An example is ``calls`` in ``calls += 1; print(calls)``. Such a global cannot affect a result.
    """
    analysis = analyze(code)
    global_uses = [use for use in analysis.uses if use.is_global]
    mutated = {use.name for use in global_uses if use.access is Access.WRITE}
    read = {use.name for use in global_uses if use.access is not Access.WRITE}
    candidates = (mutated | analysis.assigned) & read

    # Nested functions are not examined, so any read in them may matter.
    for constant in code.co_consts:
        if type(constant) is CodeType:
            candidates -= analyze(constant).names_read

    def is_bookkeeping(name: str) -> bool:
        return only_pauses_or_prints(code, lambda use: use.name == name, own_variable=name)

    return frozenset(filter(is_bookkeeping, candidates))


def only_pauses_or_prints(
    code: CodeType,
    is_source: Callable[[Use], bool],
    *,
    own_variable: str = "",
    may_return: bool = False,
) -> bool:
    """Return whether some values are only printed, logged, or used as the length of a pause.

    That is so for ``random.random()`` in ``delay = random.random(); time.sleep(delay)``.

    Args:
        code: The code, whose nested functions are not examined.
        is_source: Selects the reads whose values to follow.
        own_variable: A global that may be assigned such a value.
        may_return: Whether the code may also return such a value.
    """
    statements = list(_split_into_statements(code))

    for index in _find_tainted(statements, is_source):
        statement = statements[index]
        controls_loop = any(op.name in _LOOP_INSTRUCTIONS for op in statement.instructions)
        if controls_loop:
            return False

        is_allowed_return = may_return and statement.last.name.startswith("RETURN")
        is_allowed_assignment = statement.last.matches("STORE_GLOBAL", own_variable)
        if is_allowed_return or is_allowed_assignment:
            continue
        if not _is_harmless(statement, later_statements=statements[index + 1 :]):
            return False
    return True


def _split_into_statements(code: CodeType) -> Iterator[_Statement]:
    instructions = list(instructions_of(code))
    start = 0
    for end, instruction in enumerate(instructions):
        if instruction.name in STATEMENT_ENDS or _is_branch(instruction):
            loads = [index for index in range(start, end) if instructions[index].name in LOADS]
            uses = [trace_use(instructions, index) for index in loads]
            yield _Statement(instructions[start : end + 1], uses)
            start = end + 1


def _is_branch(instruction: Instruction) -> bool:
    return instruction.is_jump and "_IF_" in instruction.name


def _find_tainted(statements: Sequence[_Statement], is_source: Callable[[Use], bool]) -> set[int]:
    """Return the indexes of the statements that depend on the reads which ``is_source`` selects.

    The dependency spreads through local variables, and from a condition to its branches.
    """
    tainted = set[int]()
    tainted_locals = set[str]()

    def is_tainted(use: Use) -> bool:
        if not use.is_global and use.name in tainted_locals:
            return True
        return use.access is not Access.WRITE and is_source(use)

    # In a loop, a statement can taint an earlier one. So repeat until nothing more is found.
    while True:
        count_before = len(tainted)
        for index, statement in enumerate(statements):
            if index not in tainted and not any(map(is_tainted, statement.uses)):
                continue

            tainted.add(index)
            if statement.last.name == "STORE_FAST":  # it assigns a local variable
                tainted_locals.add(statement.last.argument)
            elif _is_branch(statement.last):
                tainted.update(_indexes_in_branches(statements, index))

        if len(tainted) == count_before:
            return tainted


def _indexes_in_branches(statements: Sequence[_Statement], condition_index: int) -> Iterator[int]:
    """Yield the indexes of the statements in both branches of an ``if``, given its condition."""
    end_offset = statements[condition_index].last.argument  # where the condition jumps to
    for index in range(condition_index + 1, len(statements)):
        inside_branch = [op for op in statements[index].instructions if op.offset < end_offset]
        if not inside_branch:
            return
        yield index

        # If there is an ``else``, the first branch ends with a jump over it.
        jump_targets = [op.argument for op in inside_branch if op.name == "JUMP_FORWARD"]
        end_offset = max([end_offset, *jump_targets])


def _is_harmless(statement: _Statement, later_statements: Sequence[_Statement]) -> bool:
    """Return whether a statement keeps the values that it uses out of the function's result.

    That holds for printing, logging and sleeping. It also holds for an ``if`` and for assigning a
    local variable, because the statements that depend on those are checked separately.
    """
    last = statement.last
    if _is_branch(last):
        return bool(last.argument > last.offset)  # only the condition of a loop jumps backward

    if last.name == "STORE_FAST":  # ``a = value``
        # With ``a = b = value`` or ``f(a := value)``, a copy remains on the stack.
        values_left = sum(instruction.stack_effect or 0 for instruction in statement.instructions)
        return values_left == 0

    if last.name == "POP_TOP":  # a call whose result is discarded
        return bool(statement.uses) and _is_message_or_pause(statement)

    # If a function ends with an ``if``, Python repeats the implicit return in each branch.
    return statement.is_return_of_none and all(
        later.is_return_of_none for later in later_statements
    )


def _is_message_or_pause(call: _Statement) -> bool:
    """Return whether a call is like ``print(x)``, ``logger.info(x)`` or ``time.sleep(x)``."""
    callee = call.uses[0]
    *owners, function = (callee.name, *callee.attribute_path)
    if function == "print":
        return _prints_to_console(call)

    is_logger = any("log" in owner.lower() for owner in owners)
    return function in _PAUSES_AND_PROGRESS or (is_logger and function in _LOG_METHODS)


def _prints_to_console(call: _Statement) -> bool:
    """Return whether a call of `print` has no ``file=``, or passes stdout or stderr there."""
    keyword_tuples = [op.argument for op in call.instructions if type(op.argument) is tuple]
    if not any("file" in keywords for keywords in keyword_tuples):
        return True
    return any(name in ("stderr", "stdout") for use in call.uses for name in use.attribute_path)
