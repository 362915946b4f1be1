"""Finds the strings in bytecode, and turns f-strings and t-strings into templates: ``{}.csv``.

``t"part_{day}.csv"`` has one *field*, ``{day}``, between two literal *pieces*, "part_" and ".csv".
It compiles to three steps: create a tuple of the pieces, create a tuple of the fields, and combine
the two tuples with BUILD_TEMPLATE.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from types import CodeType
from typing import Any, Final, NamedTuple

from tiercluster.common.patterns import lazy_pattern

from .instructions import Instruction, names_and_arguments, operand_spans, unassigned_parameters

PARAMETER: Final = "\x01"  # precedes a parameter's name in a field of an f-string template
_FILE_NAME_ENDING = lazy_pattern(r"([._-][\w.-]+)?\.\w+")  # ``.csv``, ``_mask.png``


class _TStringText(NamedTuple):
    """The literal pieces of a t-string, and the indexes of the instructions that load them.

    Attributes:
        is_certain: False if a jump hides whether this is the t-string's tuple or another one.
    """

    pieces: list[str]
    indexes: range
    is_certain: bool


class _PossiblePieces(NamedTuple):
    """An instruction that may create the tuple of a t-string's literal pieces.

    Attributes:
        position: The index of the instruction.
        is_certain: Whether the tuple is known to lie right below the t-string's fields.
    """

    position: int
    is_certain: bool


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
        elif instruction.name == "BUILD_TEMPLATE":  # a t-string
            yield from _t_string_templates(instructions, index, parameters)
        elif instruction.matches("BINARY_OP", "+"):
            file_name = _concatenated_file_name(instructions, index, parameters)
            if file_name is not None:
                yield file_name


def indexes_of_f_string_text(instructions: Sequence[Instruction]) -> Iterator[int]:
    """Yield the index of each instruction that loads literal text of an f-string or t-string."""
    for index, instruction in enumerate(instructions):
        if instruction.name == "BUILD_STRING":
            for start, end in operand_spans(instructions, index, count=instruction.argument):
                if end - start == 1:  # a ``{field}`` takes at least two instructions
                    yield start
        elif instruction.name == "BUILD_TEMPLATE":
            for text in _t_string_texts(instructions, index):
                if text.is_certain:
                    yield from text.indexes


def _f_string_template(
    instructions: Sequence[Instruction], index: int, parameters: Collection[str]
) -> str:
    """Return the template of the f-string that the BUILD_STRING at ``index`` joins."""
    spans = operand_spans(instructions, index, count=instructions[index].argument)
    pieces = [_template_piece(instructions[start:end], parameters) for start, end in spans]
    return "".join(reversed(pieces))  # the spans come last first


def _t_string_templates(
    instructions: Sequence[Instruction], index: int, parameters: Collection[str]
) -> Iterator[str]:
    """Yield the template of the t-string that the BUILD_TEMPLATE at ``index`` creates."""
    for text in _t_string_texts(instructions, index):
        field_count = len(text.pieces) - 1
        if text.is_certain:
            fields_tuple_index = index - 1
            last_to_first = list(operand_spans(instructions, fields_tuple_index, field_count))
            fields = [
                _t_string_field(instructions[start:end], parameters)
                for start, end in reversed(last_to_first)
            ]
        else:
            fields = ["{}"] * field_count  # we cannot tell where the code for each field begins

        # Put a field between every two pieces: ["part_", ".csv"] and ["{}"] give "part_{}.csv".
        first_piece, *other_pieces = text.pieces
        pairs = zip(fields, other_pieces, strict=True)
        yield first_piece + "".join(field + piece for field, piece in pairs)


def _t_string_texts(instructions: Sequence[Instruction], index: int) -> Iterator[_TStringText]:
    """Yield the literal pieces of the t-string that the BUILD_TEMPLATE at ``index`` creates.

    Normally there is one result, such as ["part_", ".csv"]. If we cannot tell which tuple holds the
    pieces, we yield each tuple that has the right number of strings.
    """
    fields_tuple = instructions[index - 1]
    field_count: int = fields_tuple.argument if fields_tuple.name == "BUILD_TUPLE" else 0
    piece_count = field_count + 1  # one piece before each field, and one at the end

    for position, is_certain in _find_possible_pieces(instructions, index):
        start, pieces = _literal_strings_ending_at(instructions, position)
        if len(pieces) != piece_count:
            continue

        yield _TStringText(pieces, indexes=range(start, position + 1), is_certain=is_certain)
        if is_certain:
            return


def _find_possible_pieces(
    instructions: Sequence[Instruction], index: int
) -> Iterator[_PossiblePieces]:
    """Search backwards from the BUILD_TEMPLATE at ``index`` for the tuple of literal pieces.

    That tuple has exactly one value above it on the stack: the tuple of the fields. So we count
    the values that the instructions push. A field such as ``{a if b else c}`` contains a jump,
    which makes the count unreliable. Any tuple before such a jump may then be the right one.
    """
    values_above = 0
    is_count_reliable = True
    for position in reversed(range(index)):
        instruction = instructions[position]
        may_create_tuple = instruction.name in ("LOAD_CONST", "BUILD_TUPLE")
        may_be_below_fields = values_above == 1 or not is_count_reliable
        if may_create_tuple and may_be_below_fields:
            yield _PossiblePieces(position, is_certain=is_count_reliable)

        if instruction.is_jump:
            is_count_reliable = False
        values_above += instruction.stack_effect or 0


def _literal_strings_ending_at(
    instructions: Sequence[Instruction], index: int
) -> tuple[int, list[str]]:
    """Read the tuple that the LOAD_CONST or BUILD_TUPLE at ``index`` creates.

    Returns:
        The index of the first instruction of the tuple's code, and the tuple's literal strings.
    """
    instruction = instructions[index]
    if instruction.name == "LOAD_CONST":
        is_tuple = type(instruction.argument) is tuple
        strings = _strings_in_constant(instruction.argument) if is_tuple else []
        return index, strings

    # A long tuple does not become one constant. Each item gets a LOAD_CONST of its own.
    item_count = instruction.argument
    start = max(index - item_count, 0)
    constants = [item.argument for item in instructions[start:index] if item.name == "LOAD_CONST"]
    return start, _strings_in_constant(tuple(constants))


def _t_string_field(instructions: Sequence[Instruction], parameters: Collection[str]) -> str:
    """Convert the instructions for one field of a t-string to text, like `_template_piece`."""
    # A field compiles to: load its value, load its source text, load its format if it has one, and
    # BUILD_INTERPOLATION. The argument of that instruction is 2 without a format, and 3 with one. A
    # conversion such as ``!r`` gives other numbers.
    match names_and_arguments(instructions):
        case [("LOAD_FAST" | "LOAD_DEREF", name), _, ("BUILD_INTERPOLATION", 2)]:
            if name in parameters:  # ``{day}``
                return _parameter_field(name)
        case [(load, name), _, ("LOAD_CONST", str(spec)), ("BUILD_INTERPOLATION", 3)]:
            if load in ("LOAD_FAST", "LOAD_DEREF") and name in parameters:  # ``{day:02d}``
                return _parameter_field(name, spec)
    return "{}"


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
    extension.
    """
    last_term = instructions[index - 1].argument
    if type(last_term) is not str or not _FILE_NAME_ENDING().fullmatch(last_term):
        return None

    # ``a + b + c`` means ``(a + b) + c``, so take off the right operands one by one.
    template = ""
    while True:
        right, left = operand_spans(instructions, index, count=2)
        template = _template_term(instructions[right.start : right.end], parameters) + template

        index = left.end - 1  # the last instruction of the left operand
        is_left_another_sum = instructions[index].matches("BINARY_OP", "+")
        if not is_left_another_sum:
            return _template_term(instructions[left.start : left.end], parameters) + template


def _template_term(instructions: Sequence[Instruction], parameters: Collection[str]) -> str:
    """Convert one term of a concatenation to template text, like `_template_piece`."""
    match names_and_arguments(instructions):
        case [("LOAD_CONST", str(text))]:
            return text
        case [(_, name)] | [(_, "str"), (_, name), ("CALL", 1)] if name in parameters:
            return _parameter_field(name)  # ``name`` or ``str(name)``
    return "{}"
