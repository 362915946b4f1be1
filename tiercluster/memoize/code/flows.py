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
    """Return the globals that some code changes, and reads only to print them or to sleep.

    An example is ``calls`` in ``calls += 1; print(calls)``. Such a global cannot affect a result.
    """
    analysis = analyze(code)
    global_uses = [use for use in analysis.uses if use.is_global]
    changed_in_place = {use.name for use in global_uses if use.access is Access.WRITE}
    read = {use.name for use in global_uses if use.access is not Access.WRITE}
    changed_and_read = (changed_in_place | analysis.assigned) & read

    # We cannot follow a value into a nested function, so rule out the globals that those read.
    for constant in code.co_consts:
        if type(constant) is CodeType:
            changed_and_read -= analyze(constant).names_read

    def is_bookkeeping(name: str) -> bool:
        return only_pauses_or_prints(code, lambda use: use.name == name, assignable_global=name)

    return frozenset(filter(is_bookkeeping, changed_and_read))


def only_pauses_or_prints(
    code: CodeType,
    is_traced_read: Callable[[Use], bool],
    *,
    assignable_global: str = "",
    may_return: bool = False,
) -> bool:
    """Return whether a value is only printed, logged, or used as the length of a pause.

    Such a value cannot affect the code's result. An example is the random number in
    ``delay = random.random(); time.sleep(delay)``.

    Args:
        code: The code to examine, without its nested functions.
        is_traced_read: Tells whether a use of a variable yields the value in question.
        assignable_global: A global that the value may be stored in, as in ``calls = calls + 1``.
        may_return: Whether the code may also return the value.
    """
    statements = list(_split_into_statements(code))

    # Every statement that depends on the value must keep it out of the result.
    for index in _find_dependent_statements(statements, is_traced_read):
        statement = statements[index]
        controls_loop = any(op.name in _LOOP_INSTRUCTIONS for op in statement.instructions)
        if controls_loop:
            return False  # the number of iterations may affect the result

        # The last instruction shows which kind of statement this is.
        is_allowed_return = may_return and statement.last.name.startswith("RETURN")
        is_allowed_assignment = statement.last.matches("STORE_GLOBAL", assignable_global)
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


def _find_dependent_statements(
    statements: Sequence[_Statement], is_traced_read: Callable[[Use], bool]
) -> set[int]:
    """Return the indexes of the statements that depend on a value, by a taint analysis.

    A statement is *tainted* if it reads the value, which ``is_traced_read`` tells. The taint
    spreads to the local variable that the statement assigns, and so to all statements that read
    that variable. It also spreads from the condition of an ``if`` to both branches.
    """
    tainted = set[int]()
    tainted_locals = set[str]()

    def is_tainted(use: Use) -> bool:
        if not use.is_global and use.name in tainted_locals:
            return True  # such as ``delay`` after ``delay = random.random()``
        return use.access is not Access.WRITE and is_traced_read(use)

    # In a loop, a statement can taint an earlier one. So repeat until nothing more is found.
    while True:
        count_before = len(tainted)
        for index, statement in enumerate(statements):
            depends_on_value = index in tainted or any(map(is_tainted, statement.uses))
            if not depends_on_value:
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

    Printing, logging and sleeping are harmless. So are an ``if`` and an assignment to a local
    variable, because the caller also checks every statement that depends on those. The last
    instruction shows which kind of statement this is.
    """
    last = statement.last
    if _is_branch(last):
        jump_target: int = last.argument
        return jump_target > last.offset  # an ``if`` jumps forward, and a ``while`` backward

    if last.name == "STORE_FAST":  # ``a = value``
        # A plain assignment leaves nothing on the stack. The one in ``f(a := value)`` leaves a copy
        # of the value there, which ``f`` may then use in any way.
        left_on_stack = sum(instruction.stack_effect or 0 for instruction in statement.instructions)
        return left_on_stack == 0

    if last.name == "POP_TOP":  # a call whose result is discarded, such as ``print(value)``
        return bool(statement.uses) and _is_message_or_pause(statement)

    return _is_final_return_of_none(statement, later_statements)


def _is_final_return_of_none(statement: _Statement, later_statements: Sequence[_Statement]) -> bool:
    """Return whether a statement is a ``return None`` that skips no real work.

    If a function ends with ``if calls > 9: print(calls)``, Python adds a ``return None`` to both
    branches. The condition decides which one runs, but the result is None either way.
    """
    is_at_end = all(later.is_return_of_none for later in later_statements)
    return statement.is_return_of_none and is_at_end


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
