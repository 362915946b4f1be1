"""Tells from bytecode whether a decorator's wrapper passes ``*args`` on in the same positions."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from types import CodeType

from .instructions import LOADS, STORES, Instruction, arguments_of, instructions_of


def shifts_arguments(
    code: CodeType, args_name: str, leading_parameter_count: int, wrapped_names: Collection[str]
) -> bool:
    """Return whether a decorator's wrapper may change the positions of the arguments it forwards.

    For example, ``def wrapper(*args): return f(session, *args)`` moves each one place to the right.

    Args:
        code: The wrapper's code.
        args_name: The name of its ``*args`` parameter.
        leading_parameter_count: How many parameters precede ``*args``, such as ``self``.
        wrapped_names: The wrapper's names for the wrapped function.
    """
    instructions = list(instructions_of(code))
    is_args_reassigned = args_name in arguments_of(instructions, STORES)
    if is_args_reassigned:
        return True

    for index, instruction in enumerate(instructions):
        if instruction.name not in LOADS or instruction.argument != args_name:
            continue
        if _is_shifting_load(instructions, index, leading_parameter_count, wrapped_names):
            return True

    # The wrapper may leave the call to an inner function.
    inner_functions = [op.argument for op in instructions if type(op.argument) is CodeType]
    return any(
        shifts_arguments(inner, args_name, leading_parameter_count, wrapped_names)
        for inner in inner_functions
        if args_name in inner.co_freevars
    )


def _is_shifting_load(
    instructions: Sequence[Instruction],
    index: int,
    leading_parameter_count: int,
    wrapped_names: Collection[str],
) -> bool:
    """Return whether one use of ``args`` in a decorator's wrapper moves the arguments.

    In ``def wrapper(*args)``, the call ``f(session, *args)`` moves them one place to the right. In
    ``def wrapper(self, *args)``, the call ``f(self, *args)`` leaves them where they are.

    Args:
        instructions: The wrapper's bytecode.
        index: The position of the instruction that loads ``args``.
        leading_parameter_count: How many parameters the wrapper has before ``*args``.
        wrapped_names: The wrapper's names for the wrapped function.
    """
    following = instructions[index + 1]
    if following.matches("BINARY_OP", "+"):  # ``(session,) + args``
        return True

    # ``f(a, b, *args)`` compiles to: load a, load b, BUILD_LIST 2, load args, LIST_EXTEND.
    build_list = instructions[index - 1]
    if build_list.name != "BUILD_LIST" or following.name != "LIST_EXTEND":
        return False

    # ``retry(function, *args)`` moves nothing, since ``retry`` will call ``function(*args)``.
    last_leading_argument = instructions[index - 2]  # the "load b" above
    is_constant = last_leading_argument.name == "LOAD_CONST"  # a string may equal such a name
    if not is_constant and last_leading_argument.argument in wrapped_names:
        return False

    leading_argument_count: int = build_list.argument
    return leading_argument_count != leading_parameter_count
