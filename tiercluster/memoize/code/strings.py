"""Finds the strings in bytecode, and turns an f-string into a template such as ``{}.csv``."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from types import CodeType
from typing import Any, Final

from .instructions import Instruction, names_and_arguments, operand_spans, unassigned_parameters

PARAMETER: Final = "\x01"  # precedes a parameter's name in a field of an f-string template
_FILE_NAME_ENDING = re.compile(r"([._-][\w.-]+)?\.\w+")  # ``.csv``, ``_mask.png``


def find_strings(code: CodeType, instructions: Sequence[Instruction]) -> Iterator[str]:
    """Yield the string literals in code, and a template for each string that the code computes.

    Both ``f"part_{day}.csv"`` and ``"part_" + day + ".csv"`` give a template like "part_{}.csv".
    """
    parameters = unassigned_parameters(code, instructions)
    # The literal pieces of an f-string are yielded only as part of its template.
    f_string_text_indexes = set(indexes_of_f_string_text(instructions))

    for index, instruction in enumerate(instructions):
        if instruction.name == "LOAD_CONST" and index not in f_string_text_indexes:
            yield from _strings_in_constant(instruction.argument)
        elif instruction.name == "BUILD_STRING":  # an f-string
            yield _f_string_template(instructions, index, parameters)
        elif instruction.matches("BINARY_OP", "+"):
            file_name = _concatenated_file_name(instructions, index, parameters)
            if file_name is not None:
                yield file_name


def indexes_of_f_string_text(instructions: Sequence[Instruction]) -> Iterator[int]:
    """Yield the index of each instruction that loads a literal piece of an f-string."""
    for index, instruction in enumerate(instructions):
        if instruction.name == "BUILD_STRING":
            for start, end in operand_spans(instructions, index, count=instruction.argument):
                if end - start == 1:  # a ``{field}`` takes at least two instructions
                    yield start


def _f_string_template(
    instructions: Sequence[Instruction], index: int, parameters: Collection[str]
) -> str:
    """Return the template of the f-string that the BUILD_STRING at ``index`` joins."""
    spans = operand_spans(instructions, index, count=instructions[index].argument)
    pieces = [_template_piece(instructions[start:end], parameters) for start, end in spans]
    return "".join(reversed(pieces))  # the spans come last first


def _strings_in_constant(constant: Any) -> list[str]:
    values = constant if type(constant) in (tuple, frozenset) else [constant]
    return [value for value in values if type(value) is str]


def _template_piece(instructions: Sequence[Instruction], parameters: Collection[str]) -> str:
    """Convert the instructions for one piece of an f-string to template text.

    Literal text stays as it is. A field that shows one of the ``parameters`` keeps its name and
    format. Any other field becomes ``{}``.
    """
    match names_and_arguments(instructions):
        case [("LOAD_CONST", text)]:
            return str(text)
        case [("LOAD_FAST" | "LOAD_DEREF", name), _] if name in parameters:  # ``{day}``
            return _parameter_field(name)
        case [("LOAD_FAST" | "LOAD_DEREF", name), ("LOAD_CONST", str(spec)), (last_operation, _)]:
            if name in parameters and last_operation.startswith("FORMAT"):  # ``{day:02d}``
                return _parameter_field(name, spec)
    return "{}"


def _parameter_field(name: str, format_spec: str = "") -> str:
    return f"{{{PARAMETER}{name}:{format_spec}}}"


def _concatenated_file_name(
    instructions: Sequence[Instruction], index: int, parameters: Collection[str]
) -> str | None:
    """Convert an expression such as ``"part_" + str(i) + ".csv"`` to a template, "part_{}.csv".

    ``index`` is the position of the last ``+``. Return None unless the expression ends with a file
    extension, and has some other literal text.
    """
    last_term = instructions[index - 1].argument
    if type(last_term) is not str or not _FILE_NAME_ENDING.fullmatch(last_term):
        return None

    template = _concatenation_template(instructions, index, parameters)

    # A template such as "{}.csv" has no text of its own, and would match almost any file.
    literal_text = re.sub(r"\{.*?\}", "", template)
    stem = literal_text.rpartition(".")[0]
    return template if re.search(r"\w", stem) else None


def _concatenation_template(
    instructions: Sequence[Instruction], index: int, parameters: Collection[str]
) -> str:
    """Return the template for a chain of ``+`` operators, the last of which is at ``index``."""
    # ``a + b + c`` means ``(a + b) + c``, so take off the right operands one by one.
    template = ""
    while True:
        right, left = operand_spans(instructions, index, count=2)
        template = _template_term(instructions[right.start : right.end], parameters) + template
        index = left.end - 1
        if not instructions[index].matches("BINARY_OP", "+"):
            break
    return _template_term(instructions[left.start : left.end], parameters) + template


def _template_term(instructions: Sequence[Instruction], parameters: Collection[str]) -> str:
    """Convert one term of a concatenation to template text, like `_template_piece`."""
    match names_and_arguments(instructions):
        case [("LOAD_CONST", str(text))]:
            return text
        case [(_, name)] | [(_, "str"), (_, name), ("CALL", 1)] if name in parameters:
            return _parameter_field(name)  # ``name`` or ``str(name)``
    return "{}"
