"""Analyzes the bytecode of a function, to find the variables, imports and strings that it uses.

The source is not consulted: it may have been edited since it was imported, or not exist.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import lru_cache
from itertools import pairwise
from types import CodeType
from typing import NamedTuple

from .digests import hash_code
from .instructions import (
    LOADS,
    MAX_CODES,
    STATEMENT_ENDS,
    STORES,
    Instruction,
    arguments_of,
    begins_augmented_assignment,
    instructions_of,
    parameters_of,
)
from .strings import PARAMETER, find_strings
from .variable_uses import Access, Use, trace_use

_ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_SUPER_ATTR", "IMPORT_FROM")
_NONLOCAL_STORES = ("STORE_GLOBAL", "STORE_DEREF", "STORE_ATTR")
_DELETES = ("DELETE_FAST", "DELETE_DEREF")
_FRAME_READERS = ("locals", "vars")
_CLASS_METADATA = ("__doc__", "__firstlineno__")


class Import(NamedTuple):
    """An import statement inside a function, for one variable that it assigns.

    Attributes:
        module: The module's name as written.
        level: The number of leading dots.
        is_from: Whether the statement is ``from ... import``.
        attribute_path: The way to the imported value: from the module if ``is_from``,
            otherwise from its top-level package.
        variable: The name that is assigned.
    """

    module: str
    level: int
    is_from: bool
    attribute_path: tuple[str, ...]
    variable: str


class Event(NamedTuple):
    """A use of a variable or an import, and whether every run of the code gets that far."""

    action: Use | Import
    always_runs: bool


class CodeAnalysis(NamedTuple):
    """What `analyze` has found out about a code object, including the code nested in it.

    Attributes:
        digest: The hash of its instructions and signature, without docstrings and positions.
        assigned: The globals, closure variables and attributes that it assigns.
        assigned_closure_variables: The closure variables among those.
        incremented: The attributes that it changes with an operator such as ``+=``.
        names_read: The attributes and globals that it reads.
        strings: Its literal strings, and its f-strings as templates (see `strings`).
        possible_attribute_names: The attributes that it reads, and its strings, which may name
            more.
        events: Its uses and imports in their order, without those of nested code.
        size: The number of its instructions.
    """

    digest: bytes
    uses: tuple[Use, ...]
    imports: tuple[Import, ...]
    assigned: frozenset[str]
    assigned_closure_variables: frozenset[str]
    incremented: frozenset[str]
    names_read: frozenset[str]
    strings: frozenset[str]
    possible_attribute_names: frozenset[str]
    events: tuple[Event, ...]
    size: int


class Statement(NamedTuple):
    """A simple statement, together with the condition of an ``if`` that comes right before it.

    Attributes:
        uses: Its uses of variables, in the order of their evaluation.
        variable: The variable that it assigns, if any.
    """

    uses: tuple[Use, ...]
    variable: str | None

    @property
    def names_read(self) -> set[str]:
        """The variables and attributes that it reads."""
        reads = (use for use in self.uses if use.access is not Access.WRITE)
        return {name for use in reads for name in (use.name, *use.attribute_path)}


@lru_cache(MAX_CODES)
def analyze(code: CodeType) -> CodeAnalysis:
    """Return the hash of a code object, and the variables, imports and strings that it uses."""
    instructions = _without_class_metadata(list(instructions_of(code)))
    analysis = _analyze_own_instructions(code, instructions)

    # Add the inner functions, lambdas and classes.
    nested_codes = [op.argument for op in instructions if type(op.argument) is CodeType]
    for nested_code in nested_codes:
        analysis = _include_nested_code(analysis, nested_code)

    # The ``lookup_chain`` of a use such as ``rates[year]`` says that only one item of ``rates`` is
    # read. Which item that is can be predicted before a call only if ``year`` is a parameter or a
    # closure variable that the code never assigns or deletes.
    inputs = {*parameters_of(code), *code.co_freevars}
    assigned_here = arguments_of(instructions, STORES + _DELETES)
    unmodified_inputs = inputs - assigned_here - analysis.assigned_closure_variables

    # Through ``locals()`` or ``vars()``, the code can read any part of a variable.
    uses: Sequence[Use] = analysis.uses
    if any(use.is_global and use.name in _FRAME_READERS for use in uses):
        uses = [use._replace(lookup_chain=()) for use in uses]

    distinct_uses = dict.fromkeys(use.with_known_keys(unmodified_inputs) for use in uses)
    return analysis._replace(uses=tuple(distinct_uses))


def _analyze_own_instructions(code: CodeType, instructions: Sequence[Instruction]) -> CodeAnalysis:
    """Find what a code object reads, assigns and imports, without its nested functions."""
    # Each event is either a use of a variable or an import statement.
    events = tuple(_find_events(instructions, code.co_freevars))
    uses = tuple(event.action for event in events if isinstance(event.action, Use))
    imports = tuple(event.action for event in events if isinstance(event.action, Import))

    strings = frozenset(find_strings(code, instructions))
    attributes_read, attributes_incremented = _find_attribute_accesses(instructions)
    globals_read = {use.name for use in uses if use.is_global}
    names_read = attributes_read | globals_read

    # The code's syntax may use built-ins without naming them.
    implied = set()
    if _has_bare_except(instructions):  # ``except:`` means ``except BaseException:``
        implied.add("BaseException")
    if _formats_implicitly(instructions, names_read, strings):  # ``f"{x}"`` means ``format(x)``
        implied.add("format")
    names_read |= implied

    return CodeAnalysis(
        digest=hash_code(code, instructions, hash_nested=_digest_of_nested_code),
        uses=uses,
        imports=imports,
        assigned=arguments_of(instructions, _NONLOCAL_STORES),
        assigned_closure_variables=arguments_of(instructions, ["STORE_DEREF"]),
        incremented=frozenset(attributes_incremented),
        names_read=frozenset(names_read),
        strings=strings,
        possible_attribute_names=strings | attributes_read,  # `getattr` takes a string
        events=events,
        size=len(instructions),
    )


def _digest_of_nested_code(code: CodeType) -> bytes:
    return analyze(code).digest


def _find_attribute_accesses(instructions: Sequence[Instruction]) -> tuple[set[str], set[str]]:
    """Return the attributes that code reads, and those that it updates as in ``x.calls += 1``."""
    read = set()
    incremented = set()
    for previous, instruction in pairwise(instructions):
        if begins_augmented_assignment(previous, instruction):
            incremented.add(instruction.argument)
        elif instruction.name in _ATTRIBUTE_LOADS:
            read.add(instruction.argument)
    return read, incremented


def _formats_implicitly(
    instructions: Sequence[Instruction], names_read: Collection[str], strings: Collection[str]
) -> bool:
    """Return whether code turns a value into text without calling `str` or `format` by name."""
    # Look for the fields "%s", "%r" and "%(name)s". We know the last one by its ending, ")s".
    has_percent_field = any("%s" in text or "%r" in text or ")s" in text for text in strings)
    calls_print = "print" in names_read

    for instruction in instructions:
        if instruction.name.startswith("FORMAT"):  # ``f"{value}"``
            return True
        if has_percent_field and instruction.matches("BINARY_OP", "%"):  # ``"%s" % value``
            return True
        if calls_print and _may_pass_keyword(instruction, "file"):  # ``print(value, file=file)``
            return True
    return False


def _may_pass_keyword(instruction: Instruction, keyword: str) -> bool:
    """Return whether an instruction may load a call's tuple of keywords, including this one."""
    return type(instruction.argument) is tuple and keyword in instruction.argument


def _has_bare_except(instructions: Sequence[Instruction]) -> bool:
    """Return whether code has ``except:``, which discards the exception without testing it."""
    return any(
        previous.name == "PUSH_EXC_INFO" and instruction.name == "POP_TOP"
        for previous, instruction in pairwise(instructions)
    )


def _include_nested_code(outer: CodeAnalysis, nested_code: CodeType) -> CodeAnalysis:
    """Extend an analysis with that of an inner function, lambda, class or comprehension."""
    # A call of the outer function does not tell what ``year`` is in ``lambda year: rates[year]``.
    # So any item of ``rates`` may be read, and the ``year`` in ``f"{year}.csv"`` may be any text.
    analysis = analyze(nested_code)
    uses = tuple(use.with_known_keys(nested_code.co_freevars) for use in analysis.uses)
    unmarked_strings = {text.replace(PARAMETER, "") for text in analysis.strings}
    inner = analysis._replace(uses=uses, strings=frozenset(unmarked_strings))

    closure_variables = outer.assigned_closure_variables | inner.assigned_closure_variables
    return outer._replace(
        uses=outer.uses + inner.uses,
        imports=outer.imports + inner.imports,
        assigned=outer.assigned | inner.assigned,
        assigned_closure_variables=closure_variables,
        incremented=outer.incremented | inner.incremented,
        names_read=outer.names_read | inner.names_read,
        strings=outer.strings | inner.strings,
        possible_attribute_names=outer.possible_attribute_names | inner.possible_attribute_names,
        size=outer.size + inner.size,
    )


def _find_events(
    instructions: Sequence[Instruction], closure_variables: Collection[str]
) -> Iterator[Event]:
    """Yield the variable uses and imports in order, each with whether the code always runs it."""
    skippable_indexes = _indexes_that_may_be_skipped(instructions)
    for index, instruction in enumerate(instructions):
        always_runs = index not in skippable_indexes
        if instruction.name in LOADS and not _only_builds_closure(instruction, closure_variables):
            yield Event(trace_use(instructions, index), always_runs)
        elif instruction.name == "IMPORT_NAME":
            for imported in _parse_import(instructions, index):
                yield Event(imported, always_runs)


def _indexes_that_may_be_skipped(instructions: Sequence[Instruction]) -> set[int]:
    """Return the instructions that an earlier ``return`` or jump can skip, ignoring exceptions."""
    skippable = set()
    furthest_jump_target = 0
    may_have_returned = False
    for index, instruction in enumerate(instructions):
        if may_have_returned or instruction.offset < furthest_jump_target:
            skippable.add(index)

        if instruction.name == "RETURN_VALUE":
            may_have_returned = True
        elif instruction.is_jump:
            furthest_jump_target = max(furthest_jump_target, instruction.argument)
    return skippable


def _only_builds_closure(load: Instruction, closure_variables: Collection[str]) -> bool:
    """Return whether a load only passes a variable on to an inner function, without reading it.

    The value of a closure variable is read with LOAD_DEREF. LOAD_FAST is used to put the variable
    itself into the closure of an inner function.
    """
    return load.name == "LOAD_FAST" and load.argument in closure_variables


def _parse_import(instructions: Sequence[Instruction], index: int) -> Iterator[Import]:
    """Yield an `Import` for each variable that is assigned by the IMPORT_NAME at ``index``.

    ``from ..shop import a`` begins with: load 2 (the dots), load ("a",), IMPORT_NAME shop.
    """
    level = instructions[index - 2].argument
    imported_names = instructions[index - 1].argument  # None for a plain ``import``
    module = instructions[index].argument

    is_from = bool(imported_names)

    # ``import a.b.c as x`` assigns "x", and the attributes ("b", "c") lead to its value.
    attribute_path: tuple[str, ...] = ()
    for instruction in instructions[index + 1 :]:
        if instruction.name == "IMPORT_FROM":
            attribute_path += (instruction.argument,)
        elif instruction.name in STORES:
            yield Import(module, level, is_from, attribute_path, instruction.argument)
            attribute_path = ()
        elif instruction.name not in ("SWAP", "POP_TOP"):  # these two only tidy up the stack
            return  # the next statement begins


@lru_cache(MAX_CODES)
def statements_of(code: CodeType) -> Sequence[Statement]:
    """Split code into simple statements, each with the variables that it uses and assigns.

    Inner functions and other nested code are left out.
    """
    instructions = list(instructions_of(code))
    statements = []
    uses = []
    for index, instruction in enumerate(instructions):
        if instruction.name in LOADS:
            uses.append(trace_use(instructions, index))
        elif instruction.name in STATEMENT_ENDS:
            variable = instruction.argument if instruction.name in STORES else None
            statements.append(Statement(tuple(uses), variable))

            # Each variable in ``a, b = f(x)`` gets its own `Statement`, and all have the same uses.
            has_next_target = instruction.name in STORES and instructions[index + 1].name in STORES
            if not has_next_target:
                uses.clear()
    return statements


def _without_class_metadata(instructions: list[Instruction]) -> list[Instruction]:
    """Drop the instructions by which a class body assigns its docstring and line number."""
    dropped: set[int] = set()
    for index, instruction in enumerate(instructions):
        if instruction.name == "STORE_NAME" and instruction.argument in _CLASS_METADATA:
            dropped.update((index - 1, index))  # the load of the constant, and the store
    return [instruction for index, instruction in enumerate(instructions) if index not in dropped]
