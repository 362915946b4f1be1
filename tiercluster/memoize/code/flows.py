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
    def is_condition(self) -> bool:
        return _is_branch(self.last)

    @property
    def controls_loop(self) -> bool:
        return any(op.name in _LOOP_INSTRUCTIONS for op in self.instructions)

    @property
    def is_return(self) -> bool:
        return self.last.name.startswith("RETURN")

    @property
    def is_return_of_none(self) -> bool:
        return self.is_return and all(op.argument is None for op in self.instructions)

    @property
    def discards_result(self) -> bool:
        """Whether it is an expression whose result is not used, such as ``print(value)``."""
        return self.last.name == "POP_TOP"

    @property
    def assigns_local(self) -> bool:
        return self.last.name == "STORE_FAST"

    def assigns_global(self, name: str) -> bool:
        return self.last.matches("STORE_GLOBAL", name)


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
    nested_codes = [constant for constant in code.co_consts if type(constant) is CodeType]
    read_by_nested_code = {name for nested in nested_codes for name in analyze(nested).names_read}
    candidates = changed_and_read - read_by_nested_code
    return frozenset(name for name in candidates if _is_bookkeeping(name, code))


def _is_bookkeeping(name: str, code: CodeType) -> bool:
    """Return whether code reads a global only to print it, to sleep, or to update that global."""
    return only_pauses_or_prints(code, lambda use: use.name == name, assignable_global=name)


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
    for index in _find_dependent_statements(statements, is_traced_read):
        statement = statements[index]
        if statement.controls_loop:
            return False  # the number of iterations may affect the result
        if may_return and statement.is_return:
            continue
        if statement.assigns_global(assignable_global):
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
    """Return the indexes of the statements that depend on a value, directly or indirectly."""
    taint = _Taint(statements, is_traced_read)

    # In a loop, a statement can taint an earlier one. So repeat until nothing more is found.
    while True:
        count_before = len(taint.statement_indexes)
        taint.spread()
        if len(taint.statement_indexes) == count_before:
            return taint.statement_indexes


class _Taint:
    """The statements and local variables that are known to depend on a value.

    ``is_traced_read`` tells whether a use of a variable yields that value.
    """

    def __init__(
        self, statements: Sequence[_Statement], is_traced_read: Callable[[Use], bool]
    ) -> None:
        self._statements = statements
        self._is_traced_read = is_traced_read
        self._local_variables: set[str] = set()
        self.statement_indexes: set[int] = set()

    def spread(self) -> None:
        """Go through the statements once, and taint each one that depends on the value."""
        for index, statement in enumerate(self._statements):
            if index in self.statement_indexes or any(map(self._is_tainted, statement.uses)):
                # Also taint the variable that it assigns, or the branches that it controls.
                self.statement_indexes.add(index)
                if statement.assigns_local:
                    self._local_variables.add(statement.last.argument)
                elif statement.is_condition:
                    self.statement_indexes.update(_indexes_in_branches(self._statements, index))

    def _is_tainted(self, use: Use) -> bool:
        if not use.is_global and use.name in self._local_variables:
            return True  # such as ``delay`` after ``delay = random.random()``
        return use.access is not Access.WRITE and self._is_traced_read(use)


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
    variable, because the caller also checks every statement that depends on those.
    """
    if statement.is_condition:
        # The condition of an ``if`` jumps forward. That of a ``while`` jumps backward.
        jump = statement.last
        target_offset: int = jump.argument
        return target_offset > jump.offset

    if statement.assigns_local:
        # Unlike ``a = value``, ``f(a := value)`` leaves a copy of the value on the stack, which
        # ``f`` may then use in any way.
        left_on_stack = sum(op.stack_effect or 0 for op in statement.instructions)
        return left_on_stack == 0

    if statement.discards_result:
        return bool(statement.uses) and _is_message_or_pause(statement)

    # If a function ends with ``if calls > 9: print(calls)``, Python adds a ``return None`` to both
    # branches. The condition decides which one runs, but the result is None either way.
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
