"""Analyzes the bytecode of a function: its hash, and the variables, imports and strings it uses.

The source is not consulted: it may have been edited since it was imported, or not exist.
"""

from __future__ import annotations

import dis
import inspect
import marshal
import re
import sys
from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from enum import Enum, auto
from functools import lru_cache
from itertools import pairwise
from types import CodeType
from typing import Any, Final, NamedTuple

from blake3 import blake3

MAX_CODES: Final = 4096  # code objects whose analysis is cached
SUBSCRIPT: Final = "[]"  # a subscript in the path of a `Use`
PARAMETER: Final = "\x01"  # precedes a parameter's name in a field of an f-string template

_HASHED_FLAGS = (
    inspect.CO_VARARGS
    | inspect.CO_VARKEYWORDS
    | inspect.CO_GENERATOR
    | inspect.CO_COROUTINE
    | inspect.CO_ASYNC_GENERATOR
)
_JUMP_OPCODES = frozenset((*dis.hasjrel, *dis.hasjabs))
_NAME_OPCODES = frozenset((*dis.hasname, *dis.haslocal, *dis.hasfree))
# The compiler chooses these by the layout of the lines, and by what else the file or cell imports.
_IGNORED_OPS = frozenset(("NOP", "EXTENDED_ARG", "PUSH_NULL", "NOT_TAKEN"))
_SYNONYMS = {"LOAD_METHOD": "LOAD_ATTR", "LOAD_SMALL_INT": "LOAD_CONST"}
_LOCAL_VARIABLE_OP = re.compile(r"(?:LOAD|STORE)_FAST(?!_AND)")
_GLOBAL_LOADS = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
LOADS = (*_GLOBAL_LOADS, "LOAD_FAST", "LOAD_DEREF", "LOAD_CLASSDEREF", "LOAD_FROM_DICT_OR_DEREF")
_ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_SUPER_ATTR", "IMPORT_FROM")
_STORES = ("STORE_GLOBAL", "STORE_DEREF", "STORE_FAST", "STORE_NAME")
_NONLOCAL_STORES = ("STORE_GLOBAL", "STORE_DEREF", "STORE_ATTR")
_DELETES = ("DELETE_FAST", "DELETE_DEREF")
_RETURNS = ("RETURN_VALUE", "RETURN_CONST")
STATEMENT_ENDS = (*_STORES, *_RETURNS, "STORE_ATTR", "STORE_SUBSCR", "POP_TOP", "RAISE_VARARGS")
_CONTAINER_BUILDERS = ("BUILD_LIST", "BUILD_TUPLE", "BUILD_MAP", "BUILD_CONST_KEY_MAP")
_APPEND_MODES = ("a", "ab", "at")
_FRAME_READERS = ("locals", "vars")
_CLASS_METADATA = ("__doc__", "__firstlineno__")
_FILE_NAME_ENDING = re.compile(r"([._-][\w.-]+)?\.\w+")  # ``.csv``, ``_mask.png``
_MAX_SELECTOR_INSTRUCTIONS = 4  # as in ``.get(key, default)``


class Access(Enum):
    """What code does with a variable, or with the attribute or item that it takes from it."""

    READ = auto()
    WRITE = auto()  # ``x.a = 1``, ``x[k] += 1``, ``x += 1``: the old value goes nowhere else
    APPEND_TO_FILE = auto()  # ``open(x, "a")``, ``x.open("a")``
    # ``[x, y]``, ``{"a": x}``: a read, after which a function may never be called.
    PUT_IN_CONTAINER = auto()


class Lookup(Enum):
    """A way to access part of a value. Each member's value is a template for its syntax."""

    ATTRIBUTE = ".{}"
    SUBSCRIPT = "[{}]"
    GET = ".get({})"


class Selector(NamedTuple):
    """One attribute access or item lookup in a chain such as ``config.rates[year]``.

    Attributes:
        key: The attribute's name, or the key that is looked up.
        key_is_variable: The ``key`` is instead the name of a parameter or closure variable that
            holds the key, and that the code never assigns.
    """

    lookup: Lookup
    key: Any
    key_is_variable: bool = False


LookupChain = tuple[Selector, ...]


class Use(NamedTuple):
    """One use of a variable, such as ``config.DATA / "sales.csv"``.

    Attributes:
        path: The attributes and subscripts (`SUBSCRIPT`) that follow the name.
        joined_segments: The literal strings that are then appended with ``/``.
        target: For a write, the attribute or `SUBSCRIPT` that is assigned, which follows the path.
        lookup_chain: The start of the path, with its keys, as far as those are known before the
            code runs.
        context_methods: The methods that a ``with`` statement calls on the variable itself.
    """

    name: str
    is_global: bool
    path: tuple[str, ...] = ()
    access: Access = Access.READ
    joined_segments: tuple[str, ...] = ()
    target: str = ""
    lookup_chain: LookupChain = ()
    context_methods: tuple[str, ...] = ()

    @property
    def full_path(self) -> tuple[str, ...]:
        """The ``path`` and the ``target``: ``("a", "b")`` for both ``x.a.b`` and ``x.a.b = 1``."""
        return (*self.path, self.target) if self.target else self.path

    def with_known_keys(self, variables: Collection[str]) -> Use:
        """Return a copy whose chain of lookups ends before the first key with an unknown value.

        In ``config.rates[year]``, the key is known only if ``year`` is among ``variables``.
        """
        for index, selector in enumerate(self.lookup_chain):
            if selector.key_is_variable and selector.key not in variables:
                return self._replace(lookup_chain=self.lookup_chain[:index])
        return self

    def inside_module(self) -> Use:
        """Turn a use of ``module.x.y`` into the use of ``x.y`` inside that module."""
        starts_with_attribute = (
            self.lookup_chain and self.lookup_chain[0].lookup is Lookup.ATTRIBUTE
        )
        lookup_chain = self.lookup_chain[1:] if starts_with_attribute else ()
        return self._replace(name=self.path[0], path=self.path[1:], lookup_chain=lookup_chain)

    def with_prefix(self, attributes: tuple[str, ...]) -> Use:
        """Return a copy with these attributes after the variable: ``x.y`` becomes ``x.a.y``."""
        selectors = tuple(Selector(Lookup.ATTRIBUTE, name) for name in attributes)
        return self._replace(
            path=attributes + self.path, lookup_chain=selectors + self.lookup_chain
        )


class Import(NamedTuple):
    """An import statement inside a function, for one variable that it assigns.

    Attributes:
        module: The module's name as written.
        level: The number of leading dots.
        is_from: Whether the statement is ``from ... import``.
        path: The attributes that lead to the imported value: from the module if ``is_from``,
            otherwise from its top-level package.
        variable: The name that is assigned.
    """

    module: str
    level: int
    is_from: bool
    path: tuple[str, ...]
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
        strings: Its literal strings, and its f-strings as templates (see `_template_piece`).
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
        return {name for use in reads for name in (use.name, *use.path)}


class Instruction(NamedTuple):
    """A bytecode instruction, normalized across versions of Python.

    Attributes:
        name: The name of the operation, such as "LOAD_FAST".
        argument: The name, constant, operator or jump target that it refers to.
        effect: The change of the stack's depth; None for a jump.
        offset: Its position in the original bytecode.
    """

    name: str
    argument: Any
    effect: int | None
    offset: int

    @property
    def is_jump(self) -> bool:
        return self.effect is None

    def matches(self, name: str, argument: Any) -> bool:
        return self.name == name and bool(self.argument == argument)


class Span(NamedTuple):
    """A range of instructions, as the indexes for a slice."""

    start: int
    end: int


def digest_of(described: Any) -> bytes:
    """Hash nested lists and tuples of primitive values to 16 bytes."""
    # Not xxhash: arguments may be untrusted input, and an attacker could find two that collide.
    # Later versions of marshal also encode object identity.
    return blake3(marshal.dumps(described, 2)).digest(16)


@lru_cache(MAX_CODES)
def analyze(code: CodeType) -> CodeAnalysis:
    """Return the hash of a code object, and the variables, imports and strings that it uses."""
    instructions = _without_class_metadata(list(instructions_of(code)))
    analysis = _analyze_own_instructions(code, instructions)

    # Inner functions, lambdas and comprehensions are constants of the enclosing code.
    for instruction in instructions:
        if type(instruction.argument) is CodeType:
            analysis = _include_nested_code(analysis, instruction.argument)

    modified_variables = (
        _arguments_of(instructions, _STORES + _DELETES) | analysis.assigned_closure_variables
    )
    unmodified_inputs = {*parameters_of(code), *code.co_freevars} - modified_variables
    uses = _drop_unreliable_lookups(analysis.uses, unmodified_inputs)
    return analysis._replace(uses=uses)


def _drop_unreliable_lookups(
    uses: Sequence[Use], unmodified_inputs: Collection[str]
) -> tuple[Use, ...]:
    """Return the distinct uses, with only those lookups that can be predicted before a call.

    The ``lookup_chain`` of a use such as ``rates[year]`` says that only one item of ``rates`` is
    read. Which item that is can be predicted only if ``year`` is one of the ``unmodified_inputs``:
    the parameters and closure variables that the code never assigns.
    """
    # Through ``locals()`` or ``vars()``, the code can read any part of a variable.
    if any(use.is_global and use.name in _FRAME_READERS for use in uses):
        uses = [use._replace(lookup_chain=()) for use in uses]

    distinct_uses = dict.fromkeys(use.with_known_keys(unmodified_inputs) for use in uses)
    return tuple(distinct_uses)


def _analyze_own_instructions(code: CodeType, instructions: Sequence[Instruction]) -> CodeAnalysis:
    """Find what a code object reads, assigns and imports, without its nested functions."""
    events = tuple(_find_events(instructions, code.co_freevars))
    uses = tuple(event.action for event in events if isinstance(event.action, Use))
    imports = tuple(event.action for event in events if isinstance(event.action, Import))
    strings = frozenset(_find_strings(code, instructions))
    attributes_read, attributes_incremented = _find_attribute_accesses(instructions)

    names_read = attributes_read | {use.name for use in uses if use.is_global}
    if _has_bare_except(instructions):  # it means the same as ``except BaseException:``
        names_read.add("BaseException")
    if any(instruction.name.startswith("FORMAT") for instruction in instructions):
        names_read.add("format")  # which is what a field of an f-string calls

    assigned_nonlocals = _arguments_of(instructions, _NONLOCAL_STORES)  # also globals, attributes
    assigned_closure_variables = _arguments_of(instructions, ["STORE_DEREF"])
    possible_attribute_names = strings | attributes_read  # a string may be passed to `getattr`

    return CodeAnalysis(
        digest=_hash_code(code, instructions),
        uses=uses,
        imports=imports,
        assigned=assigned_nonlocals,
        assigned_closure_variables=assigned_closure_variables,
        incremented=frozenset(attributes_incremented),
        names_read=frozenset(names_read),
        strings=strings,
        possible_attribute_names=possible_attribute_names,
        events=events,
        size=len(instructions),
    )


def _find_attribute_accesses(instructions: Sequence[Instruction]) -> tuple[set[str], set[str]]:
    """Return the attributes that code reads, and those that it updates as in ``x.calls += 1``."""
    read = set()
    incremented = set()
    for previous, instruction in pairwise(instructions):
        if _begins_augmented_assignment(previous, instruction):
            incremented.add(instruction.argument)
        elif instruction.name in _ATTRIBUTE_LOADS:
            read.add(instruction.argument)
    return read, incremented


def _has_bare_except(instructions: Sequence[Instruction]) -> bool:
    """Return whether code has ``except:``, which discards the exception without testing it."""
    return any(
        previous.name == "PUSH_EXC_INFO" and instruction.name == "POP_TOP"
        for previous, instruction in pairwise(instructions)
    )


def _include_nested_code(outer: CodeAnalysis, nested_code: CodeType) -> CodeAnalysis:
    """Extend an analysis with that of an inner function, lambda, class or comprehension."""
    inner = analyze(nested_code)

    # The arguments of the inner function cannot be predicted from those of the outer one. So in
    # ``lambda year: rates[year]``, any item of ``rates`` may be read, and in an f-string, a field
    # ``{year}`` may have any value.
    inner_uses = tuple(use.with_known_keys(nested_code.co_freevars) for use in inner.uses)
    inner_strings = {text.replace(PARAMETER, "") for text in inner.strings}

    return outer._replace(
        uses=outer.uses + inner_uses,
        imports=outer.imports + inner.imports,
        assigned=outer.assigned | inner.assigned,
        assigned_closure_variables=outer.assigned_closure_variables
        | inner.assigned_closure_variables,
        incremented=outer.incremented | inner.incremented,
        names_read=outer.names_read | inner.names_read,
        strings=outer.strings | inner_strings,
        possible_attribute_names=outer.possible_attribute_names | inner.possible_attribute_names,
        size=outer.size + inner.size,
    )


def _find_events(
    instructions: Sequence[Instruction], closure_variables: Collection[str]
) -> Iterator[Event]:
    """Yield the variable uses and imports in order, each with whether every run reaches it.

    Every run reaches an instruction that no earlier jump or return can skip. Exceptions are
    ignored.
    """
    furthest_jump_target = 0
    may_have_returned = False
    for index, instruction in enumerate(instructions):
        always_runs = not may_have_returned and instruction.offset >= furthest_jump_target

        if instruction.name in LOADS:
            if not _only_builds_closure(instruction, closure_variables):
                yield Event(trace_use(instructions, index), always_runs)
        elif instruction.name == "IMPORT_NAME":
            for imported in _parse_import(instructions, index):
                yield Event(imported, always_runs)
        elif instruction.name in _RETURNS:
            may_have_returned = True
        elif instruction.is_jump:
            furthest_jump_target = max(furthest_jump_target, instruction.argument)


def _only_builds_closure(load: Instruction, closure_variables: Collection[str]) -> bool:
    """Return whether a load only passes a variable on to an inner function, without reading it.

    The value of a closure variable is read with LOAD_DEREF. Since Python 3.13, LOAD_FAST is used to
    put the variable itself into the closure of an inner function.
    """
    return load.name == "LOAD_FAST" and load.argument in closure_variables


def _parse_import(instructions: Sequence[Instruction], index: int) -> Iterator[Import]:
    """Yield an `Import` for each variable that the IMPORT_NAME instruction at ``index`` assigns."""
    # Python first pushes the number of leading dots, and the names that follow ``from x import``.
    level = instructions[index - 2].argument
    is_from = bool(instructions[index - 1].argument)
    module = instructions[index].argument

    # ``from m import a, b as c`` continues with: IMPORT_FROM a, store a, IMPORT_FROM b, store c.
    path: tuple[str, ...] = ()
    for instruction in instructions[index + 1 :]:
        if instruction.name == "IMPORT_FROM":
            path += (instruction.argument,)
        elif instruction.name in _STORES:
            yield Import(module, level, is_from, path, variable=instruction.argument)
            path = ()
        elif instruction.name not in ("SWAP", "POP_TOP"):
            break  # the next statement begins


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
            is_assignment = instruction.name in _STORES
            variable = instruction.argument if is_assignment else None
            statements.append(Statement(tuple(uses), variable))

            # ``a, b = f(x)`` becomes two statements, which have the same uses.
            has_next_target = is_assignment and instructions[index + 1].name in _STORES
            if not has_next_target:
                uses.clear()
    return statements


def parameters_of(code: CodeType) -> tuple[str, ...]:
    """Return the names of the parameters, without ``*args`` and ``**kwargs``."""
    return code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]


def unassigned_parameters(code: CodeType, instructions: Sequence[Instruction]) -> set[str]:
    """Return the parameters that still hold the caller's arguments throughout the code."""
    return set(parameters_of(code)) - _arguments_of(instructions, _STORES)


def shifts_arguments(
    code: CodeType, args_name: str, leading_count: int, wrapped_names: Collection[str]
) -> bool:
    """Return whether a decorator's wrapper may change the positions of the arguments it forwards.

    For example, ``def wrapper(*args): return f(session, *args)`` moves each one place to the right.

    Args:
        code: The wrapper's code.
        args_name: The name of its ``*args`` parameter.
        leading_count: How many arguments precede ``*args``: 1 for ``def wrapper(self, *args)``.
        wrapped_names: The wrapper's names for the wrapped function.
    """
    instructions = list(instructions_of(code))
    is_args_reassigned = args_name in _arguments_of(instructions, _STORES)
    if is_args_reassigned:
        return True

    for index, instruction in enumerate(instructions):
        loads_args = instruction.name in LOADS and instruction.argument == args_name
        if loads_args and _is_shifting_load(instructions, index, leading_count, wrapped_names):
            return True

    # The wrapper may leave the call to an inner function that has ``args`` in its closure.
    inner_functions = [op.argument for op in instructions if type(op.argument) is CodeType]
    return any(
        shifts_arguments(inner, args_name, leading_count, wrapped_names)
        for inner in inner_functions
        if args_name in inner.co_freevars
    )


def _is_shifting_load(
    instructions: Sequence[Instruction],
    index: int,
    leading_count: int,
    wrapped_names: Collection[str],
) -> bool:
    """Return whether the expression that loads ``args`` at ``index`` moves its items.

    ``(session,) + args`` always does. ``f(a, b, *args)`` does, except in a wrapper that itself
    takes two arguments before ``*args``. ``leading_count`` is the number of such arguments.
    """
    following = instructions[index + 1]
    if following.matches("BINARY_OP", "+"):
        return True

    # ``f(a, b, *args)`` compiles to: load a, load b, BUILD_LIST 2, load args, LIST_EXTEND.
    build_list = instructions[index - 1]
    if build_list.name != "BUILD_LIST" or following.name != "LIST_EXTEND":
        return False

    # ``retry(function, *args)`` shifts nothing, since it will call ``function(*args)``.
    before_args = instructions[index - 2]
    if before_args.name != "LOAD_CONST" and before_args.argument in wrapped_names:
        return False

    passed_count: int = build_list.argument
    return passed_count != leading_count


# --- instructions ---------------------------------------------------------------------------------


def instructions_of(code: CodeType) -> Iterator[Instruction]:
    """Yield the instructions of a code object, in a form that depends only on what the code does.

    Instructions such as NOP, which reflect the layout of the source, are dropped. Their effect on
    the depth of the stack is added to that of the next instruction, so that the total stays right.
    """
    dropped_effect = 0
    for raw in dis.get_instructions(code):
        if raw.opname in _IGNORED_OPS:
            dropped_effect += dis.stack_effect(raw.opcode, raw.arg)
        else:
            yield from _normalize_instruction(code, raw, extra_effect=dropped_effect)
            dropped_effect = 0


def _normalize_instruction(
    code: CodeType, raw: dis.Instruction, extra_effect: int
) -> Iterator[Instruction]:
    """Convert an instruction from `dis` to one or two that are alike in all versions of Python.

    ``extra_effect`` is added to its effect on the depth of the stack.
    """
    name = _SYNONYMS.get(raw.opname, raw.opname)
    effect = dis.stack_effect(raw.opcode, raw.arg) + extra_effect

    local_operations = _LOCAL_VARIABLE_OP.findall(name)  # two in "STORE_FAST_LOAD_FAST"
    if local_operations:
        yield from _split_local_operations(raw, local_operations, extra_effect)
    elif name == "LOAD_COMMON_CONSTANT" and loads_literal(raw):
        yield Instruction("LOAD_CONST", raw.argval, effect, raw.offset)
    elif raw.opcode in _JUMP_OPCODES:
        # The effect on the stack is unknown, since it depends on whether the jump is taken.
        yield Instruction(name, raw.argval, effect=None, offset=raw.offset)
    elif name in ("BINARY_OP", "BINARY_SUBSCR"):
        # Treat ``x[key]`` as an operator like ``+``, as Python itself does since 3.14.
        operator = raw.argrepr or SUBSCRIPT
        yield Instruction("BINARY_OP", operator, effect, raw.offset)
    else:
        yield Instruction(name, _resolve_argument(code, raw), effect, raw.offset)


def loads_literal(raw: dis.Instruction) -> bool:
    """Return whether an instruction from `dis` loads a constant, which is then its ``argval``."""
    if raw.opname == "LOAD_COMMON_CONSTANT":
        # Python 3.15 has added values such as None and "" to this table of built-in callables.
        return sys.version_info >= (3, 15) and not callable(raw.argval)
    return raw.opname in ("LOAD_CONST", "LOAD_SMALL_INT")


def _resolve_argument(code: CodeType, raw: dis.Instruction) -> Any:
    """Return an instruction's constant or name instead of its index, which a docstring shifts."""
    if raw.opcode in dis.hasconst:
        return code.co_consts[raw.arg or 0]
    if raw.opcode in _NAME_OPCODES:
        return raw.argval
    return raw.arg


def _split_local_operations(
    raw: dis.Instruction, operations: Sequence[str], extra_effect: int
) -> Iterator[Instruction]:
    """Yield a plain LOAD_FAST or STORE_FAST for each of the operations in one instruction.

    Python 3.13 merges two such operations if they are on the same line. ``extra_effect`` is added
    to the stack effect of the first.
    """
    variables = raw.argval if len(operations) > 1 else [raw.argval]
    for operation, variable in zip(operations, variables, strict=True):
        effect = 1 if operation == "LOAD_FAST" else -1
        yield Instruction(operation, variable, effect + extra_effect, raw.offset)
        extra_effect = 0


def operand_spans(instructions: Sequence[Instruction], index: int, count: int) -> Iterator[Span]:
    """Yield the instructions that compute each operand of the one at ``index``, last operand first.

    For the ``+`` in ``a.b + c``, these are the load of ``c``, and then the two loads of ``a.b``.
    Each of the ``count`` operands has added one value to the stack. So walking backwards, an
    operand begins where the stack effects add up to 1.
    """
    start = index
    for _ in range(count):
        end = start
        values_added = 0
        while values_added < 1 and start > 0:
            start -= 1
            values_added += instructions[start].effect or 0
        yield Span(start, end)


def _arguments_of(instructions: Sequence[Instruction], names: Collection[str]) -> frozenset[Any]:
    """Return the arguments of all instructions that have one of these names."""
    return frozenset(op.argument for op in instructions if op.name in names)


def _as_pairs(instructions: Sequence[Instruction]) -> list[tuple[str, Any]]:
    """Return the name and argument of each instruction, for use in a ``match`` statement."""
    return [(instruction.name, instruction.argument) for instruction in instructions]


def _without_class_metadata(instructions: list[Instruction]) -> list[Instruction]:
    """Drop the instructions by which a class body assigns its docstring and line number."""
    dropped: set[int] = set()
    for index, instruction in enumerate(instructions):
        if instruction.name == "STORE_NAME" and instruction.argument in _CLASS_METADATA:
            dropped.update((index - 1, index))  # the load of the constant, and the store
    return [instruction for index, instruction in enumerate(instructions) if index not in dropped]


def _begins_augmented_assignment(first: Instruction, second: Instruction) -> bool:
    """Return whether two instructions begin an augmented assignment such as ``x.a += 1``."""
    return second.name == "LOAD_ATTR" and first.matches("COPY", 1)


# --- the hash of code -----------------------------------------------------------------------------


def _hash_code(code: CodeType, instructions: Sequence[Instruction]) -> bytes:
    """Hash a code object's signature, instructions and exception handlers."""
    # Patch releases of Python 3.13 place GET_ITER differently, which must not change the hash.
    instructions = [instruction for instruction in instructions if instruction.name != "GET_ITER"]
    offsets = [instruction.offset for instruction in instructions]

    body = []
    for instruction in instructions:
        if instruction.is_jump:
            # Hash the target's index, since its byte offset also counts ignored instructions.
            target_index = bisect_left(offsets, instruction.argument)
            body.append((instruction.name, target_index))
        else:
            body.append((instruction.name, _normalize_constant(instruction.argument)))

    parameter_counts = (code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount)
    names = (code.co_name, code.co_varnames, code.co_freevars)
    handlers = _exception_handlers(code, offsets)
    return digest_of((parameter_counts, code.co_flags & _HASHED_FLAGS, names, body, handlers))


def _exception_handlers(code: CodeType, offsets: Sequence[int]) -> dict[int, tuple[int, bool]]:
    """Map each instruction inside a ``try`` or ``with`` to the handler of its exceptions.

    Instructions are identified by their index in ``offsets``, the list of their byte offsets.
    """
    handlers = {}
    for entry in dis.Bytecode(code).exception_entries:  # type: ignore[attr-defined]
        start = bisect_left(offsets, entry.start)
        end = bisect_left(offsets, entry.end)
        handler_index = bisect_left(offsets, entry.target)
        for index in range(start, end):
            handlers[index] = (handler_index, entry.lasti)
    return handlers


def _normalize_constant(value: Any) -> Any:
    """Convert a constant in bytecode to a form that `marshal` writes alike in every process."""
    match value:
        case CodeType():
            return ["code", analyze(value).digest]
        case tuple():
            return tuple(_normalize_constant(item) for item in value)
        case frozenset():  # its order depends on the hash seed
            member_digests = [digest_of(_normalize_constant(member)) for member in value]
            return ["set", *sorted(member_digests)]
        case slice():
            return ["slice", _normalize_constant((value.start, value.stop, value.step))]
    return value


# --- strings --------------------------------------------------------------------------------------


def _find_strings(code: CodeType, instructions: Sequence[Instruction]) -> Iterator[str]:
    """Yield the string literals in code, and a template such as "{}.csv" for each computed one."""
    parameters = unassigned_parameters(code, instructions)
    f_string_text_indexes = set(indexes_of_f_string_text(instructions))

    for index, instruction in enumerate(instructions):
        if instruction.name == "LOAD_CONST" and index not in f_string_text_indexes:
            yield from _strings_in_constant(instruction.argument)
        elif instruction.name == "BUILD_STRING":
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
    match _as_pairs(instructions):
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
    without_precall = [instruction for instruction in instructions if instruction.name != "PRECALL"]
    match _as_pairs(without_precall):
        case [("LOAD_CONST", str(text))]:
            return text
        case [(_, name)] | [(_, "str"), (_, name), ("CALL", 1)] if name in parameters:
            return _parameter_field(name)  # ``name`` or ``str(name)``
    return "{}"


# --- the uses of variables ------------------------------------------------------------------------


def trace_use(instructions: Sequence[Instruction], load_index: int) -> Use:
    """Work out what code does with the variable that it loads at ``load_index``.

    For ``config.limit = 5``, the result says that the attribute "limit" of ``config`` is written.
    """
    load = instructions[load_index]
    tracer = _ValueTracer(instructions, load_index)
    for index in range(load_index + 1, len(instructions) - 1):
        if not tracer.step(index):
            break

    return Use(
        name=load.argument,
        is_global=load.name in _GLOBAL_LOADS,
        path=tuple(tracer.path),
        access=tracer.access,
        joined_segments=tuple(tracer.path_segments),
        target=tracer.target,
        lookup_chain=tuple(_parse_selectors(instructions, load_index + 1)),
        context_methods=_context_methods(instructions[load_index + 1 : load_index + 3]),
    )


class _ValueTracer:
    """Follows a loaded value on the interpreter's stack, until an instruction consumes it.

    The public attributes are those of the resulting `Use`. Whatever is not recognized is a read.
    """

    def __init__(self, instructions: Sequence[Instruction], load_index: int) -> None:
        self._instructions = instructions
        self._load_index = load_index
        self._values_above = 0  # how many values lie above the traced one on the stack
        self.path: list[str] = []
        self.path_segments: list[str] = []  # "a" and "b" for ``value / "a" / "b"``
        self.access = Access.READ
        self.target = ""

    def step(self, index: int) -> bool:
        """Simulate one instruction, and return whether the value can be followed any further.

        If the instruction consumes the value, record how in ``access``.
        """
        previous, current, following = self._instructions[index - 1 : index + 2]
        was_lookup = self._follow_lookup(previous, current)
        if was_lookup:
            return True

        if self._is_opened_for_appending(previous, current, following):
            self.access = Access.APPEND_TO_FILE
            return False

        target = self._find_write_target(current, following)
        if target is not None:
            self.access = Access.WRITE
            self.target = target
            return False

        if self._is_put_into_container(current):
            self.access = Access.PUT_IN_CONTAINER
            return False

        return self._skip_unrelated(current)

    def _is_put_into_container(self, instruction: Instruction) -> bool:
        """Return whether an instruction builds a container of the value, as in ``[value, x]``."""
        if instruction.name not in _CONTAINER_BUILDERS:
            return False
        item_count = 1 - (instruction.effect or 0)  # it pops the items, and pushes one container
        return self._values_above < item_count

    def _follow_lookup(self, previous: Instruction, current: Instruction) -> bool:
        """Record a step such as ``value.name``, ``value[key]`` or ``value / "text"``.

        Here ``value`` is the traced variable, or the result of the steps so far. Return whether
        ``current`` is such a step.
        """
        is_on_top_of_stack = self._values_above == 0
        if is_on_top_of_stack and current.name == "LOAD_ATTR":
            if not self.path_segments:  # an attribute of ``(value / "a")`` is not one of the value
                self.path.append(current.argument)
            return True

        is_left_operand = self._values_above == 1 and current.name == "BINARY_OP"
        if not is_left_operand:
            return False

        operator = current.argument
        right_operand_is_text = previous.name == "LOAD_CONST" and type(previous.argument) is str
        if (
            operator == SUBSCRIPT
        ):  # `SUBSCRIPT` is "[]", both as an operator and as a step in a path
            self.path.append(SUBSCRIPT)
        elif operator == "/" and right_operand_is_text:
            self.path_segments.append(previous.argument)
        else:
            return False

        self._values_above = 0  # the result has replaced both operands
        return True

    def _is_opened_for_appending(
        self, previous: Instruction, current: Instruction, following: Instruction
    ) -> bool:
        """Return whether ``current`` is the mode in ``open(x, "a")`` or ``x.open("a")``."""
        if self._values_above != 0 or current.name != "LOAD_CONST":
            return False
        is_append_mode = type(current.argument) is str and current.argument in _APPEND_MODES
        before_value = self._instructions[self._load_index - 1]
        calls_open = "open" in (previous.argument, before_value.argument)
        is_operand = following.name == "BINARY_OP"  # as in ``open(x / "a")``
        return is_append_mode and calls_open and not is_operand

    def _find_write_target(self, current: Instruction, following: Instruction) -> str | None:
        """Return which part of the value ``current`` writes to, or None if it is not a write.

        The result is "name" for ``value.name = 1``, `SUBSCRIPT` for ``value[key] = 1``, and "" for
        ``value += 1``.
        """
        # 0 means that the value is on top of the stack, and 1 that a key or operand lies above it.
        match self._values_above, current.name:
            case 0, "STORE_ATTR":  # value.name = ...
                return str(current.argument)
            case 0, "COPY" if _begins_augmented_assignment(current, following):  # value.name += ...
                return str(following.argument)
            case 1, "STORE_SUBSCR":  # value[key] = ...
                return SUBSCRIPT
            case 1, "COPY" if current.argument == 2 and following.matches("COPY", 2):
                return SUBSCRIPT  # value[key] += ...
            case 1, "BINARY_OP" if self._stores_same_variable(following):  # value += ...
                return ""
        return None

    def _stores_same_variable(self, instruction: Instruction) -> bool:
        """Return whether an instruction assigns the global or closure variable that was loaded."""
        load = self._instructions[self._load_index]
        if load.name == "LOAD_GLOBAL":
            return instruction.matches("STORE_GLOBAL", load.argument)
        return load.name == "LOAD_DEREF" and instruction.matches("STORE_DEREF", load.argument)

    def _skip_unrelated(self, instruction: Instruction) -> bool:
        """Simulate an instruction that leaves the traced value untouched on the stack.

        Return False if the instruction consumes or moves the value, which ends the tracing.
        """
        if instruction.effect is None or instruction.name in ("COPY", "SWAP"):
            return False  # after a jump or a rearrangement, the value's position is unknown

        only_pushes = instruction.name == "LOAD_CONST" or instruction.name in LOADS
        if self._values_above == 0 and not only_pushes:
            return False  # the value is on top of the stack, so the instruction works on it

        # If no other value remains above it, the instruction's result has replaced the value.
        self._values_above += instruction.effect
        return self._values_above >= 1


def _context_methods(instructions: Sequence[Instruction]) -> tuple[str, ...]:
    """Return the methods that are called if these two instructions begin a ``with`` statement."""
    # Since Python 3.14, the exit method is loaded first, by its number in a table of CPython.
    match _as_pairs(instructions):
        case [("BEFORE_WITH", _), _] | [("COPY", 1), ("LOAD_SPECIAL", 1)]:
            return "__enter__", "__exit__"
        case [("BEFORE_ASYNC_WITH", _), _] | [("COPY", 1), ("LOAD_SPECIAL", 3)]:
            return "__aenter__", "__aexit__"
    return ()


def _parse_selectors(instructions: Sequence[Instruction], index: int) -> Iterator[Selector]:
    """Yield the chain of lookups that begins at instruction ``index``.

    For ``config.rates[year]``, these are the attribute ``rates`` and the subscript ``year``. The
    chain ends at the first instruction that does anything else.
    """
    while True:
        upcoming = instructions[index : index + _MAX_SELECTOR_INSTRUCTIONS]
        selector, instruction_count = _parse_selector(upcoming)
        if selector is None:
            return
        yield selector

        index += instruction_count
        if instructions[index - 1].name == "PRECALL":
            index += 1  # in Python 3.11, a call takes two instructions: PRECALL and CALL


def _parse_selector(instructions: Sequence[Instruction]) -> tuple[Selector | None, int]:
    """Return the lookup that these instructions begin with, and how many of them it takes.

    The lookup is None if there is none, or if its key is neither a constant nor a local variable.
    """
    match _as_pairs(instructions):
        case [("LOAD_ATTR", "get"), key, ("PRECALL" | "CALL", 1), *_]:
            return _keyed_selector(Lookup.GET, key), 3  # .get(key)
        case [("LOAD_ATTR", "get"), key, default, ("PRECALL" | "CALL", 2)] if _is_atom(default):
            return _keyed_selector(Lookup.GET, key), 4  # .get(key, default)
        case [("LOAD_ATTR", name), *_]:
            return Selector(Lookup.ATTRIBUTE, name), 1  # .name
        case [key, ("BINARY_OP", "[]"), *_]:
            return _keyed_selector(Lookup.SUBSCRIPT, key), 2  # [key]
    return None, 0


def _keyed_selector(lookup: Lookup, load_key: tuple[str, Any]) -> Selector | None:
    """Return the selector whose key this instruction loads, if it is a constant or a local."""
    match load_key:
        case "LOAD_CONST", constant:
            return Selector(lookup, constant)
        case "LOAD_FAST" | "LOAD_DEREF", name:
            return Selector(lookup, name, key_is_variable=True)
    return None


def _is_atom(instruction: tuple[str, Any]) -> bool:
    """Return whether an instruction is a whole expression: a constant, a variable, ``[]``, etc."""
    name, argument = instruction
    builds_empty_container = name in _CONTAINER_BUILDERS and argument == 0
    return name == "LOAD_CONST" or name in LOADS or builds_empty_container
