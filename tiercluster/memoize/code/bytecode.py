"""What a code object does, and which variables it uses, read from its bytecode.

The source is not consulted: it may have been edited since it was imported, or not exist.
"""

from __future__ import annotations

import dis
import inspect
import marshal
import math
import re
from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from enum import Enum, auto
from functools import lru_cache
from itertools import pairwise, takewhile
from types import CodeType
from typing import Any, Final, NamedTuple

from blake3 import blake3

MAX_CODES: Final = 4096  # code objects whose analysis is cached
ITEM: Final = "[]"  # a subscript in the path of a `Use`
PARAMETER: Final = "\x01"  # precedes a parameter's name in a field of an f-string template

_FLAGS = (
    inspect.CO_VARARGS
    | inspect.CO_VARKEYWORDS
    | inspect.CO_GENERATOR
    | inspect.CO_COROUTINE
    | inspect.CO_ASYNC_GENERATOR
)
_JUMPS = frozenset((*dis.hasjrel, *dis.hasjabs))
_NAMED = frozenset((*dis.hasname, *dis.haslocal, *dis.hasfree))
# The compiler chooses these by the layout of the lines, and by what else the file or cell imports.
_FILLERS = frozenset(("NOP", "EXTENDED_ARG", "PUSH_NULL", "NOT_TAKEN"))
_SYNONYMS = {"LOAD_METHOD": "LOAD_ATTR", "LOAD_SMALL_INT": "LOAD_CONST"}
_FAST = re.compile(r"(?:LOAD|STORE)_FAST(?!_AND)")
_GLOBAL_LOADS = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
_LOADS = (*_GLOBAL_LOADS, "LOAD_FAST", "LOAD_DEREF", "LOAD_CLASSDEREF", "LOAD_FROM_DICT_OR_DEREF")
_STORES = ("STORE_GLOBAL", "STORE_DEREF", "STORE_FAST", "STORE_NAME")
_ENDINGS = (*_STORES, "STORE_ATTR", "STORE_SUBSCR", "POP_TOP", "RETURN_VALUE", "RETURN_CONST")
_COLLECTORS = ("BUILD_LIST", "BUILD_TUPLE", "BUILD_MAP", "BUILD_CONST_KEY_MAP")
_APPEND_MODES = ("a", "ab", "at")
_DELETES = ("DELETE_FAST", "DELETE_DEREF")
_FRAME_READERS = ("locals", "vars")
_END_OF_NAME = re.compile(r"([._-][\w.-]+)?\.\w+")  # ``.csv``, ``_mask.png``
_LONGEST_SELECTOR = 4  # instructions, for ``.get(key, default)``


class Access(Enum):
    """What code does with a variable, or with the attribute or item that it takes from it."""

    READ = auto()
    WRITE = auto()  # ``x.a = 1``, ``x[k] += 1``, ``x += 1``: the old value goes nowhere else
    LOG = auto()  # ``open(x, "a")``, ``x.open("a")``
    COLLECT = auto()  # ``[x, y]``, ``{"a": x}``: a read, after which a function may never be called


class Lookup(Enum):
    """A way to access part of a value. Each member's value is a template for its syntax."""

    ATTRIBUTE = ".{}"
    SUBSCRIPT = "[{}]"
    GET = ".get({})"


class Selector(NamedTuple):
    """One attribute access or lookup in a chain such as ``config.rates[year]`` (a *route*).

    Attributes:
        key: The attribute's name, or the key that is looked up.
        is_variable: The ``key`` is instead the name of a parameter or closure variable that holds
            the key, and that the code never assigns.
    """

    lookup: Lookup
    key: Any
    is_variable: bool = False


Route = tuple[Selector, ...]


class Use(NamedTuple):
    """One use of a variable, such as ``config.DATA / "sales.csv"``.

    Attributes:
        path: The attributes and subscripts (`ITEM`) that follow the name.
        joined: The literal strings that are then appended with ``/``.
        target: For a write, the attribute or the `ITEM` at the end of the path that it goes to.
        route: The start of the path, with its keys, as far as those are known before the code runs.
    """

    name: str
    is_global: bool
    path: tuple[str, ...] = ()
    access: Access = Access.READ
    joined: tuple[str, ...] = ()
    target: str = ""
    route: Route = ()
    context_methods: tuple[str, ...] = ()  # those that ``with`` calls on the variable itself

    def with_known_keys(self, variables: Collection[str]) -> Use:
        """Return a copy whose chain of lookups ends before the first key with an unknown value.

        In ``config.rates[year]``, the key is known only if ``year`` is among ``variables``.
        """
        if not self.route:
            return self
        known = takewhile(lambda step: not step.is_variable or step.key in variables, self.route)
        return self._replace(route=tuple(known))

    def inside_module(self) -> Use:
        """Turn a use of ``module.x.y`` into the use of ``x.y`` inside that module."""
        is_attribute = self.route and self.route[0].lookup is Lookup.ATTRIBUTE
        route = self.route[1:] if is_attribute else ()
        return self._replace(name=self.path[0], path=self.path[1:], route=route)

    def with_prefix(self, attributes: tuple[str, ...]) -> Use:
        """Return a copy with these attributes after the variable: ``x.y`` becomes ``x.a.y``."""
        route = *(Selector(Lookup.ATTRIBUTE, name) for name in attributes), *self.route
        return self._replace(path=attributes + self.path, route=route)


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


class CodeAnalysis(NamedTuple):
    """What `analyze` has found out about a code object, including the code nested in it.

    Attributes:
        digest: The hash of its instructions and signature, without docstrings and positions.
        assigned: The globals, closure variables and attributes that it assigns.
        rebound: The closure variables among those.
        incremented: The attributes that it changes with an operator such as ``+=``.
        words: The attributes and globals that it reads.
        strings: Its literal strings, and its f-strings with fields as `_piece` writes them.
        mentioned: The attributes that it reads, and its strings, which may name more.
        course: Its own uses and imports in their order, each with whether every run gets there.
        size: The number of its instructions.
    """

    digest: bytes
    uses: tuple[Use, ...]
    imports: tuple[Import, ...]
    assigned: frozenset[str]
    rebound: frozenset[str]
    incremented: frozenset[str]
    names_read: frozenset[str]
    strings: frozenset[str]
    mentioned: frozenset[str]
    events: tuple[tuple[Use | Import, bool], ...]
    size: int


class Statement(NamedTuple):
    """A simple statement, together with the condition of an ``if`` that comes right before it.

    Attributes:
        uses: Its uses of variables, in the order of their evaluation.
        variable: The variable that it assigns; empty if there is none.
    """

    uses: tuple[Use, ...]
    variable: str

    @property
    def names_read(self) -> set[str]:
        """The variables and attributes that it reads."""
        reads = (use for use in self.uses if use.access is not Access.WRITE)
        return {word for use in reads for word in (use.name, *use.path)}


class Instruction(NamedTuple):
    """A bytecode instruction, normalized across versions of Python.

    Attributes:
        effect: The change of the stack's depth; None for a jump.
    """

    name: str
    argument: Any
    effect: int | None
    offset: int


def digest_of(described: Any) -> bytes:
    """Hash nested lists and tuples of primitive values to 16 bytes."""
    # Not xxhash: arguments may be untrusted input, and an attacker could find two that collide.
    # Later versions of marshal also encode object identity.
    return blake3(marshal.dumps(described, 2)).digest(16)


@lru_cache(MAX_CODES)
def analyze(code: CodeType) -> CodeAnalysis:
    """Return the hash of a code object, and the variables, imports and strings that it uses."""
    steps = _without_class_notes(list(instructions_of(code)))
    course = tuple(_course(steps, code.co_freevars))
    uses = [event for event, _ in course if isinstance(event, Use)]
    imports = [event for event, _ in course if isinstance(event, Import)]
    stores = ("STORE_GLOBAL", "STORE_DEREF", "STORE_ATTR")
    assigned = {step.argument for step in steps if step.name in stores}
    rebound = {step.argument for step in steps if step.name == "STORE_DEREF"}
    incremented = {step.argument for before, step in pairwise(steps) if _is_target(before, step)}
    size = len(steps)
    words = set(_attributes(steps))
    strings = set(_strings(code, steps))
    mentioned = words | strings
    words.update(use.name for use in uses if use.is_global)
    if ("PUSH_EXC_INFO", "POP_TOP") in pairwise(step.name for step in steps):  # a bare ``except:``
        words.add("BaseException")
    for nested in (step.argument for step in steps if type(step.argument) is CodeType):
        inner = analyze(nested)
        uses += (use.with_known_keys(nested.co_freevars) for use in inner.uses)
        imports += inner.imports
        assigned |= inner.assigned
        rebound |= inner.rebound
        incremented |= inner.incremented
        words |= inner.names_read
        strings.update(text.replace(PARAMETER, "") for text in inner.strings)  # it has its own
        mentioned |= inner.mentioned
        size += inner.size
    unchanged = {*parameters_of(code), *code.co_freevars} - rebound
    unchanged -= {step.argument for step in steps if step.name in (*_STORES, *_DELETES)}
    if any(use.is_global and use.name in _FRAME_READERS for use in uses):
        uses = [use._replace(route=()) for use in uses]
    return CodeAnalysis(
        digest=_digest(code, steps),
        uses=tuple(dict.fromkeys(use.with_known_keys(unchanged) for use in uses)),
        imports=tuple(imports),
        assigned=frozenset(assigned),
        rebound=frozenset(rebound),
        incremented=frozenset(incremented),
        names_read=frozenset(words),
        strings=frozenset(strings),
        mentioned=frozenset(mentioned),
        events=course,
        size=size,
    )


@lru_cache(MAX_CODES)
def statements_of(code: CodeType) -> Sequence[Statement]:
    """Split code into statements, without the code that is nested in it."""
    steps = list(instructions_of(code))
    statements = []
    uses = []
    for at, step in enumerate(steps):
        if step.name in _LOADS:
            uses.append(_use(steps, at))
        elif step.name in _ENDINGS or step.name == "RAISE_VARARGS":
            statements.append(Statement(tuple(uses), step.argument if step.name in _STORES else ""))
            is_unpacking = step.name in _STORES and steps[at + 1].name in _STORES
            if not is_unpacking:
                uses.clear()
    return statements


def parameters_of(code: CodeType) -> tuple[str, ...]:
    """Return the names of the parameters, without ``*args`` and ``**kwargs``."""
    return code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]


def _course(
    steps: Sequence[Instruction], cells: Collection[str]
) -> Iterator[tuple[Use | Import, bool]]:
    """Yield the variable uses and imports in order, each with whether every run reaches it.

    Every run reaches an instruction that no earlier jump or return can skip. Exceptions are
    ignored.
    """
    certain_from = 0.0  # an offset
    for at, step in enumerate(steps):
        is_certain = step.offset >= certain_from
        if step.name == "LOAD_FAST" and step.argument in cells:
            continue  # since Python 3.13, this hands a cell to nested code, which has its own uses
        if step.name in _LOADS:
            yield _use(steps, at), is_certain
        elif step.name == "IMPORT_NAME":
            yield from ((imported, is_certain) for imported in _imports(steps, at))
        elif step.name in ("RETURN_VALUE", "RETURN_CONST"):
            certain_from = math.inf
        elif step.effect is None:
            certain_from = max(certain_from, step.argument)


def shifts_arguments(code: CodeType, name: str, leading: int, wrapped: Collection[str]) -> bool:
    """Return whether a wrapper may pass ``*args`` on at other positions: ``f(session, *args)``.

    Args:
        code: The wrapper's code.
        name: The name of its ``*args`` parameter.
        leading: The number of positional arguments before ``*args`` in a call of the wrapper.
        wrapped: The wrapper's names for the wrapped function, since ``retry(f, *args)`` shifts
            nothing.
    """
    steps = list(instructions_of(code))
    for at, step in enumerate(steps):
        if type(step.argument) is CodeType and name in step.argument.co_freevars:
            if shifts_arguments(step.argument, name, leading, wrapped):
                return True
        elif step.name in (*_LOADS, *_STORES) and step.argument == name:
            last = steps[at - 2]
            before = steps[at - 1]
            after = steps[at + 1]
            is_spread = (before.name, after.name) == ("BUILD_LIST", "LIST_EXTEND")
            is_handed_over = last.name != "LOAD_CONST" and last.argument in wrapped
            if is_spread and before.argument != leading and not is_handed_over:
                return True
            if step.name in _STORES or after[:2] == ("BINARY_OP", "+"):
                return True
    return False


def instructions_of(code: CodeType) -> Iterator[Instruction]:
    """Yield the instructions with values in place of indexes, which a docstring would shift."""
    extra = 0  # the effect of the fillers since the last step
    for instruction in dis.get_instructions(code):
        effect = dis.stack_effect(instruction.opcode, instruction.arg) + extra
        extra = 0
        name = _SYNONYMS.get(instruction.opname, instruction.opname)
        if name in _FILLERS:
            extra = effect
        elif opnames := _FAST.findall(name):  # Python 3.13 merges two that are on one line
            variables = instruction.argval if len(opnames) > 1 else (instruction.argval,)
            effect -= dis.stack_effect(instruction.opcode, instruction.arg)
            for opname, variable in zip(opnames, variables, strict=True):
                effect += 1 if opname == "LOAD_FAST" else -1
                yield Instruction(opname, variable, effect, instruction.offset)
                effect = 0
        elif instruction.opcode in _JUMPS:
            yield Instruction(name, instruction.argval, None, instruction.offset)
        elif instruction.opcode in dis.hasconst:
            yield Instruction(
                name, code.co_consts[instruction.arg or 0], effect, instruction.offset
            )
        elif name in ("BINARY_OP", "BINARY_SUBSCR"):
            yield Instruction("BINARY_OP", instruction.argrepr or ITEM, effect, instruction.offset)
        else:
            argument = instruction.argval if instruction.opcode in _NAMED else instruction.arg
            yield Instruction(name, argument, effect, instruction.offset)


def _without_class_notes(steps: list[Instruction]) -> list[Instruction]:
    """Drop the instructions by which a class body assigns its docstring and line number."""
    notes = (("STORE_NAME", "__doc__"), ("STORE_NAME", "__firstlineno__"))
    stores = {at for at, step in enumerate(steps) if step[:2] in notes}
    return [step for at, step in enumerate(steps) if at not in stores and at + 1 not in stores]


def _digest(code: CodeType, steps: Sequence[Instruction]) -> bytes:
    # Each loop implies this instruction, and patch releases of Python 3.13 place it differently.
    steps = [step for step in steps if step.name != "GET_ITER"]
    offsets = [step.offset for step in steps]
    body = [
        (name, bisect_left(offsets, argument) if effect is None else _constant(argument))
        for name, argument, effect, _ in steps
    ]
    handlers = {
        at: (bisect_left(offsets, entry.target), entry.lasti)
        for entry in dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]
        for at in range(bisect_left(offsets, entry.start), bisect_left(offsets, entry.end))
    }
    counts = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount
    names = code.co_name, code.co_varnames, code.co_freevars
    return digest_of((counts, code.co_flags & _FLAGS, names, body, handlers))


def _constant(value: Any) -> Any:
    match value:
        case CodeType():
            return ["code", analyze(value).digest]
        case tuple():
            return tuple(map(_constant, value))
        case frozenset():
            return ["set", *sorted(digest_of(_constant(member)) for member in value)]
        case slice():
            return ["slice", _constant((value.start, value.stop, value.step))]
    return value


def _attributes(steps: Sequence[Instruction]) -> Iterator[str]:
    for before, step in pairwise(steps):
        is_load = step.name in ("LOAD_ATTR", "LOAD_SUPER_ATTR", "IMPORT_FROM")
        if is_load and not _is_target(before, step):
            yield step.argument


def unassigned_parameters(code: CodeType, steps: Sequence[Instruction]) -> set[str]:
    return set(parameters_of(code)) - {step.argument for step in steps if step.name in _STORES}


def _strings(code: CodeType, steps: Sequence[Instruction]) -> Iterator[str]:
    parameters = unassigned_parameters(code, steps)
    pieces = set[int]()  # of f-strings
    for at, step in reversed(list(enumerate(steps))):
        if step.name == "LOAD_CONST" and at not in pieces:
            is_many = type(step.argument) in (tuple, frozenset)
            values = step.argument if is_many else (step.argument,)
            yield from (value for value in values if type(value) is str)
        elif step.name == "BUILD_STRING":
            spans = list(operand_spans(steps, at, step.argument))[::-1]
            pieces.update(start for start, end in spans if end - start == 1)
            yield "".join(_piece(steps[start:end], parameters) for start, end in spans)
        elif step[:2] == ("BINARY_OP", "+"):
            yield from _summed_name(steps, at, parameters)


def _summed_name(
    steps: Sequence[Instruction], at: int, parameters: Collection[str]
) -> Iterator[str]:
    """Yield ``"part_" + str(n) + ".csv"`` as an f-string, if more than its suffix is known."""
    ending = steps[at - 1].argument
    if type(ending) is not str or not _END_OF_NAME.fullmatch(ending):
        return
    text = ""
    first = at
    while steps[at][:2] == ("BINARY_OP", "+"):
        (second, _), (first, _) = operand_spans(steps, at, 2)
        text = _term(steps[second:at], parameters) + text
        at = second - 1
    text = _term(steps[first : at + 1], parameters) + text
    if re.search(r"\w", re.sub(r"\{.*?\}", "", text).rpartition(".")[0]):
        yield text


def _term(steps: Sequence[Instruction], parameters: Collection[str]) -> str:
    """Return one term of a sum of strings as template text, like `_piece`."""
    match [step[:2] for step in steps if step.name != "PRECALL"]:
        case [("LOAD_CONST", str(text))]:
            return text
        case [(_, name)] | [(_, "str"), (_, name), ("CALL", 1)] if name in parameters:
            return f"{{{PARAMETER}{name}:}}"
    return "{}"


def operand_spans(steps: Sequence[Instruction], at: int, count: int) -> Iterator[tuple[int, int]]:
    """Yield the range of instructions for each operand of the instruction ``at``, last first.

    Each operand, such as a piece of an f-string, has added one value to the stack.
    """
    for _ in range(count):
        end = at
        added = 0
        while added < 1 and at:
            at -= 1
            added += steps[at].effect or 0
        yield at, end


def _piece(steps: Sequence[Instruction], parameters: Collection[str]) -> str:
    """Return one piece of an f-string as template text.

    Literal text stays. A field with a parameter gets the marker `PARAMETER`, the name and the
    format. Any other field becomes ``{}``.
    """
    match [step[:2] for step in steps]:
        case [("LOAD_CONST", text)]:
            return str(text)
        case [("LOAD_FAST" | "LOAD_DEREF", name), _] if name in parameters:
            return f"{{{PARAMETER}{name}:}}"
        case [("LOAD_FAST" | "LOAD_DEREF", name), ("LOAD_CONST", str(form)), (last, _)] if (
            name in parameters and last.startswith("FORMAT")
        ):
            return f"{{{PARAMETER}{name}:{form}}}"
    return "{}"


def _is_target(before: Instruction, step: Instruction) -> bool:
    """Return whether two instructions begin an augmented assignment such as ``x.a += 1``."""
    return before[:2] == ("COPY", 1) and step.name == "LOAD_ATTR"


def _use(steps: Sequence[Instruction], start: int) -> Use:
    """Follow the value that is loaded at ``start`` to the instruction that consumes it.

    Whatever is not recognized is a read.
    """
    load = steps[start]
    access = Access.READ
    path: list[str] = []
    joined: list[str] = []
    target = ""
    above = 0  # values on the stack above ours
    for at in range(start + 1, len(steps) - 1):
        before, step, after = steps[at - 1 : at + 2]
        match above, step.name, step.argument:
            case 0, "LOAD_ATTR", attribute:
                path += [] if joined else [attribute]
            case 0, "LOAD_CONST", str(mode) if mode in _APPEND_MODES and (
                "open" in (before.argument, steps[start - 1].argument) and after.name != "BINARY_OP"
            ):
                access = Access.LOG
                break
            case 1, "BINARY_OP", "[]":
                path = [*path, ITEM]
                above = 0
            case 1, "BINARY_OP", "/" if (
                before.name == "LOAD_CONST" and type(before.argument) is str
            ):
                joined = [*joined, before.argument]
                above = 0
            case _ if _is_write(load, above, step, after):
                access = Access.WRITE
                target = _target(above, step, after)
                break
            case _, name, _ if name in _COLLECTORS and above < 1 - (step.effect or 0):
                access = Access.COLLECT
                break
            case _:
                is_push = step.name == "LOAD_CONST" or step.name in _LOADS
                if step.effect is None or step.name in ("COPY", "SWAP") or not (above or is_push):
                    break
                if (above := above + step.effect) < 1:
                    break
    is_global = load.name in _GLOBAL_LOADS
    use = Use(load.argument, is_global, tuple(path), access, tuple(joined), target)
    route = tuple(_route(steps, start + 1))
    return use._replace(route=route, context_methods=_context_methods(steps[start + 1 : start + 3]))


def _context_methods(steps: Sequence[Instruction]) -> tuple[str, ...]:
    """Return the methods that are called if these two instructions begin a ``with`` statement."""
    # Since Python 3.14, the exit method is loaded first, by its number in a table of CPython.
    match [step[:2] for step in steps]:
        case [("BEFORE_WITH", _), _] | [("COPY", 1), ("LOAD_SPECIAL", 1)]:
            return "__enter__", "__exit__"
        case [("BEFORE_ASYNC_WITH", _), _] | [("COPY", 1), ("LOAD_SPECIAL", 3)]:
            return "__aenter__", "__aexit__"
    return ()


def _route(steps: Sequence[Instruction], at: int) -> Iterator[Selector]:
    """Yield the chain of lookups, as in ``.rates[year]``, that begins at instruction ``at``."""
    while True:
        match [step[:2] for step in steps[at : at + _LONGEST_SELECTOR]]:
            case [("LOAD_ATTR", "get"), key, ("PRECALL" | "CALL", 1), *_]:
                lookup = Lookup.GET
                at += 3
            case [("LOAD_ATTR", "get"), key, default, ("PRECALL" | "CALL", 2)] if _pushes(*default):
                lookup = Lookup.GET
                at += 4
            case [("LOAD_ATTR", name), *_]:
                lookup = Lookup.ATTRIBUTE
                key = "LOAD_CONST", name
                at += 1
            case [key, ("BINARY_OP", "[]"), *_]:
                lookup = Lookup.SUBSCRIPT
                at += 2
            case _:
                return
        if steps[at - 1].name == "PRECALL":  # in Python 3.11, a call takes two instructions
            at += 1
        match key:
            case "LOAD_CONST", constant:
                yield Selector(lookup, constant)
            case "LOAD_FAST" | "LOAD_DEREF", name:
                yield Selector(lookup, name, is_variable=True)
            case _:
                return


def _pushes(name: str, argument: Any) -> bool:
    """Return whether an instruction adds a value to the stack, and takes none from it."""
    return name in ("LOAD_CONST", *_LOADS) or (name in _COLLECTORS and argument == 0)


def _target(above: int, step: Instruction, after: Instruction) -> str:
    if above:
        return "" if step.name == "BINARY_OP" else ITEM
    return str(step.argument if step.name == "STORE_ATTR" else after.argument)


def _is_write(load: Instruction, above: int, step: Instruction, after: Instruction) -> bool:
    match above, step.name:
        case (0, "STORE_ATTR") | (1, "STORE_SUBSCR"):
            return True
        case 0, "COPY":
            return _is_target(step, after)
        case 1, "COPY":  # x[k] += ...
            return step[:2] == after[:2] == ("COPY", 2)
        case 1, "BINARY_OP":  # x += ...
            is_stored = after[:2] == (load.name.replace("LOAD", "STORE"), load.argument)
            return is_stored and load.name in ("LOAD_GLOBAL", "LOAD_DEREF")
    return False


def _imports(steps: Sequence[Instruction], at: int) -> Iterator[Import]:
    """Yield an `Import` for each variable that the import statement at ``at`` assigns."""
    level, names, module = (step.argument for step in steps[at - 2 : at + 1])
    path: tuple[str, ...] = ()
    for step in steps[at + 1 :]:
        if step.name == "IMPORT_FROM":
            path += (step.argument,)
        elif step.name in _STORES:
            yield Import(module, level, bool(names), path, step.argument)
            path = ()
        elif step.name not in ("SWAP", "POP_TOP"):
            break
