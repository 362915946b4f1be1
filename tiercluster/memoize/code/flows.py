"""Tells whether a value goes nowhere but into messages and pauses, and so cannot affect a result.

That is so for a counter that is printed, the time of a rate limiter's last call, and the random
length of a pause before a retry. The value is followed through local variables and conditions.
Whatever this analysis does not understand counts as a real use.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from types import CodeType
from typing import NamedTuple

from .bytecode import (
    LOADS,
    MAX_CODES,
    STATEMENT_ENDS,
    Access,
    Instruction,
    Use,
    analyze,
    instructions_of,
    trace_use,
)

_LOG_METHODS = ("debug", "info", "warning", "error")
_OTHER_SINKS = ("sleep", "set_description", "set_postfix")
_LOOP_STEPS = ("FOR_ITER", "GET_ITER", "JUMP_BACKWARD")


class _Step(NamedTuple):
    """A simple statement, or a condition up to its jump."""

    instructions: Sequence[Instruction]
    uses: Sequence[Use]

    @property
    def last(self) -> Instruction:
        return self.instructions[-1]

    @property
    def is_return_of_none(self) -> bool:
        return self.last.name.startswith("RETURN") and all(
            each.argument is None for each in self.instructions
        )


@lru_cache(MAX_CODES)
def self_contained_variables(code: CodeType) -> frozenset[str]:
    """Return the globals that some code changes, and reads only for messages and pauses."""
    analysis = analyze(code)
    uses = [use for use in analysis.uses if use.is_global]
    written = {use.name for use in uses if use.access is Access.WRITE}.union(analysis.assigned)
    read = {use.name for use in uses if use.access is not Access.WRITE}

    nested = [constant for constant in code.co_consts if type(constant) is CodeType]
    candidates = (written & read).difference(*(analyze(each).names_read for each in nested))

    def is_self_contained(name: str) -> bool:
        return only_pauses_or_prints(code, lambda use: use.name == name, own_variable=name)

    return frozenset(filter(is_self_contained, candidates))


def only_pauses_or_prints(
    code: CodeType,
    is_source: Callable[[Use], bool],
    *,
    own_variable: str = "",
    may_return: bool = False,
) -> bool:
    """Return whether the values that some code reads from a source affect nothing else.

    Args:
        code: The code, whose nested functions are not examined.
        is_source: Selects the reads to follow.
        own_variable: A global that may be assigned such a value.
        may_return: Whether the code may also return such a value.
    """
    steps = list(_steps_of(code))
    affected = _find_affected(steps, is_source)

    for index in affected:
        step = steps[index]
        if any(each.name in _LOOP_STEPS for each in step.instructions):
            return False
        is_allowed_return = may_return and step.last.name.startswith("RETURN")
        is_own_update = step.last.matches("STORE_GLOBAL", own_variable)
        if not (is_allowed_return or is_own_update or _is_harmless(step, steps[index + 1 :])):
            return False
    return True


def _steps_of(code: CodeType) -> Iterator[_Step]:
    instructions = list(instructions_of(code))
    start = 0
    for index, instruction in enumerate(instructions):
        if instruction.name in STATEMENT_ENDS or _is_branch(instruction):
            loads = [each for each in range(start, index) if instructions[each].name in LOADS]
            uses = [trace_use(instructions, each) for each in loads]
            yield _Step(instructions[start : index + 1], uses)
            start = index + 1


def _is_branch(instruction: Instruction) -> bool:
    return instruction.is_jump and "_IF_" in instruction.name


def _find_affected(steps: Sequence[_Step], is_source: Callable[[Use], bool]) -> set[int]:
    """Return the indexes of the steps that use such a value, or that run depending on one."""
    affected = set[int]()
    variables = set[str]()

    def is_affecting(use: Use) -> bool:
        is_local_copy = not use.is_global and use.name in variables
        return is_local_copy or (use.access is not Access.WRITE and is_source(use))

    while True:
        count_before = len(affected)
        for index, step in enumerate(steps):
            if index not in affected and not any(map(is_affecting, step.uses)):
                continue
            affected.add(index)
            if step.last.name == "STORE_FAST":
                variables.add(step.last.argument)
            elif _is_branch(step.last):
                affected.update(_steps_in_branches(steps, index))
        if len(affected) == count_before:
            return affected


def _steps_in_branches(steps: Sequence[_Step], condition: int) -> Iterator[int]:
    """Yield the indexes of the steps from a condition to where its branches meet again."""
    end_offset = steps[condition].last.argument
    for index in range(condition + 1, len(steps)):
        instructions = [each for each in steps[index].instructions if each.offset < end_offset]
        if not instructions:
            return
        yield index

        # The first branch ends with a jump over the second.
        jumps = [each.argument for each in instructions if each.name == "JUMP_FORWARD"]
        end_offset = max([end_offset, *jumps])


def _is_harmless(step: _Step, later_steps: Sequence[_Step]) -> bool:
    """Return whether a step is a message or a pause, or only hands a value on to later steps."""
    last = step.last
    if _is_branch(last):
        return bool(last.argument > last.offset)  # not the condition of a loop
    if last.name == "STORE_FAST":
        # With ``a = b = value`` or ``f(a := value)``, a copy remains on the stack.
        return sum(each.effect or 0 for each in step.instructions) == 0
    if last.name == "POP_TOP":
        return bool(step.uses) and _is_message_or_pause(step)

    # If a function ends with an ``if``, Python repeats the implicit return in each branch.
    return all(each.is_return_of_none for each in (step, *later_steps))


def _is_message_or_pause(step: _Step) -> bool:
    *owners, function = (step.uses[0].name, *step.uses[0].path)
    if function == "print":
        names = {name for use in step.uses for name in use.path}
        keywords = [each.argument for each in step.instructions if type(each.argument) is tuple]
        return not any("file" in each for each in keywords) or bool(names & {"stderr", "stdout"})

    is_logger = any("log" in owner.lower() for owner in owners)
    return function in _OTHER_SINKS or (is_logger and function in _LOG_METHODS)
