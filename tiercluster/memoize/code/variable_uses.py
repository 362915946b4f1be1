"""Works out from bytecode what code does with a variable, as in ``config.rates[year] = 1``."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

from .instructions import (
    GLOBAL_LOADS,
    LOADS,
    SUBSCRIPT,
    Instruction,
    begins_augmented_assignment,
    names_and_arguments,
)

_CONTAINER_BUILDERS = ("BUILD_LIST", "BUILD_TUPLE", "BUILD_MAP")
_APPEND_MODES = ("a", "ab", "at")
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
        attribute_path: The attributes and subscripts (`SUBSCRIPT`) that follow the name.
        joined_segments: The literal strings that are then appended with ``/``.
        assigned_part: For a write, the attribute or `SUBSCRIPT` that is assigned, after the path.
        lookup_chain: The start of the path, with its keys, as far as those are known before the
            code runs.
        context_methods: The methods that a ``with`` statement calls on the variable itself.
    """

    name: str
    is_global: bool
    attribute_path: tuple[str, ...] = ()
    access: Access = Access.READ
    joined_segments: tuple[str, ...] = ()
    assigned_part: str = ""
    lookup_chain: LookupChain = ()
    context_methods: tuple[str, ...] = ()

    @property
    def full_attribute_path(self) -> tuple[str, ...]:
        """The whole path: ``("a", "b")`` for both ``x.a.b`` and ``x.a.b = 1``."""
        if self.assigned_part:
            return (*self.attribute_path, self.assigned_part)
        return self.attribute_path

    @property
    def last_name(self) -> str:
        """The last name that is read: "b" for ``x.a.b``, and "x" for ``x`` alone."""
        return self.attribute_path[-1] if self.attribute_path else self.name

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
        return self._replace(
            name=self.attribute_path[0],
            attribute_path=self.attribute_path[1:],
            lookup_chain=lookup_chain,
        )

    def with_prefix(self, attributes: tuple[str, ...]) -> Use:
        """Return a copy with these attributes after the variable: ``x.y`` becomes ``x.a.y``."""
        selectors = tuple(Selector(Lookup.ATTRIBUTE, name) for name in attributes)
        return self._replace(
            attribute_path=attributes + self.attribute_path,
            lookup_chain=selectors + self.lookup_chain,
        )


def trace_use(instructions: Sequence[Instruction], load_index: int) -> Use:
    """Work out what code does with the variable that the instruction at ``load_index`` loads.

    We simulate the instructions that follow, until one of them consumes the value. For
    ``config.limit = 5``, the result says that the attribute "limit" of ``config`` is written.
    """
    load = instructions[load_index]
    tracer = _ValueTracer(instructions, load_index)
    tracer.run()

    next_two_instructions = instructions[load_index + 1 : load_index + 3]
    return Use(
        name=load.argument,
        is_global=load.name in GLOBAL_LOADS,
        attribute_path=tuple(tracer.attribute_path),
        access=tracer.access,
        joined_segments=tuple(tracer.joined_segments),
        assigned_part=tracer.assigned_part,
        lookup_chain=tuple(_parse_selectors(instructions, load_index + 1)),
        context_methods=_context_methods(next_two_instructions),
    )


class _ValueTracer:
    """Follows a loaded value on the interpreter's stack, until an instruction consumes it.

    The public attributes are those of the resulting `Use`. Whatever is not recognized is a read.
    """

    def __init__(self, instructions: Sequence[Instruction], load_index: int) -> None:
        self._instructions = instructions
        self._load_index = load_index
        self._values_above_on_stack = 0  # how many values were pushed after the traced one
        self.attribute_path: list[str] = []
        self.joined_segments: list[str] = []  # "a" and "b" for ``value / "a" / "b"``
        self.access = Access.READ
        self.assigned_part = ""

    def run(self) -> None:
        """Simulate the instructions after the load, until one of them consumes the value."""
        last_index = len(self._instructions) - 1  # left out, since each step looks one ahead
        for index in range(self._load_index + 1, last_index):
            is_still_on_stack = self._step(index)
            if not is_still_on_stack:
                return

    def _step(self, index: int) -> bool:
        """Simulate one instruction, and return whether the traced value is still on the stack.

        If the instruction consumes the value, ``access`` is set to say what it does with the value.
        """
        previous, current, following = self._instructions[index - 1 : index + 2]
        is_lookup = self._follow_lookup(previous, current)
        if is_lookup:  # ``value.name`` or ``value[key]``: go on tracing the result
            return True

        if self._is_opened_for_appending(previous, current, following):  # ``open(value, "a")``
            self.access = Access.APPEND_TO_FILE
            return False

        assigned_part = self._find_assigned_part(current, following)
        if assigned_part is not None:  # ``value.name = 1``
            self.access = Access.WRITE
            self.assigned_part = assigned_part
            return False

        if self._is_put_into_container(current):  # ``[value, other]``
            self.access = Access.PUT_IN_CONTAINER
            return False

        return self._skip_unrelated(current)

    def _is_put_into_container(self, instruction: Instruction) -> bool:
        """Return whether an instruction builds a container of the value, as in ``[value, x]``."""
        if instruction.name not in _CONTAINER_BUILDERS:
            return False
        # The instruction pops the items, and pushes one container.
        item_count = 1 - (instruction.stack_effect or 0)
        return self._values_above_on_stack < item_count

    def _follow_lookup(self, previous: Instruction, current: Instruction) -> bool:
        """Record ``current`` if it computes ``value.name``, ``value[key]`` or ``value / "text"``.

        Here ``value`` is the value that we are tracing on Python's stack. The instruction's result
        takes the place of that value, and is traced from now on.

        Returns:
            Whether the instruction is one of those three.
        """
        is_on_top_of_stack = self._values_above_on_stack == 0
        if is_on_top_of_stack and current.name == "LOAD_ATTR":
            # In ``(value / "a").name``, the attribute belongs to the new path, so skip it.
            if not self.joined_segments:
                self.attribute_path.append(current.argument)
            return True

        # In ``value[key]`` and ``value / "text"``, the right operand lies above the value.
        is_left_operand = self._values_above_on_stack == 1 and current.name == "BINARY_OP"
        if not is_left_operand:
            return False

        operator = current.argument
        is_text = previous.name == "LOAD_CONST" and type(previous.argument) is str
        if operator == SUBSCRIPT:
            self.attribute_path.append(SUBSCRIPT)
        elif operator == "/" and is_text:
            self.joined_segments.append(previous.argument)
        else:
            return False

        self._values_above_on_stack = 0  # the result has replaced both operands
        return True

    def _is_opened_for_appending(
        self, previous: Instruction, current: Instruction, following: Instruction
    ) -> bool:
        """Return whether ``current`` is the mode in ``open(x, "a")`` or ``x.open("a")``."""
        if self._values_above_on_stack != 0 or current.name != "LOAD_CONST":
            return False
        is_append_mode = type(current.argument) is str and current.argument in _APPEND_MODES
        before_value = self._instructions[self._load_index - 1]
        calls_open = "open" in (previous.argument, before_value.argument)
        is_operand = following.name == "BINARY_OP"  # as in ``open(x / "a")``
        return is_append_mode and calls_open and not is_operand

    def _find_assigned_part(self, current: Instruction, following: Instruction) -> str | None:
        """Return which part of the value ``current`` writes to, or None if it is not a write.

        The result is "name" for ``value.name = 1``, `SUBSCRIPT` for ``value[key] = 1``, and "" for
        ``value += 1``.
        """
        is_on_top_of_stack = self._values_above_on_stack == 0
        if is_on_top_of_stack:
            if current.name == "STORE_ATTR":  # value.name = ...
                return str(current.argument)
            if begins_augmented_assignment(current, following):  # value.name += ...
                return str(following.argument)
            return None

        is_below_key_or_operand = self._values_above_on_stack == 1
        if not is_below_key_or_operand:
            return None

        # ``value[key] += ...`` starts by copying both operands, to read the item and then store it.
        is_augmented = current.matches("COPY", 2) and following.matches("COPY", 2)
        if current.name == "STORE_SUBSCR" or is_augmented:
            return SUBSCRIPT
        if current.name == "BINARY_OP" and self._stores_same_variable(following):  # value += ...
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
        if instruction.stack_effect is None or instruction.name in ("COPY", "SWAP"):
            return False  # after a jump or a rearrangement, the value's position is unknown

        only_pushes = instruction.name == "LOAD_CONST" or instruction.name in LOADS
        if self._values_above_on_stack == 0 and not only_pushes:
            return False  # the value is on top of the stack, so the instruction works on it

        # If no other value remains above it, the instruction's result has replaced the value.
        self._values_above_on_stack += instruction.stack_effect
        return self._values_above_on_stack >= 1


def _context_methods(instructions: Sequence[Instruction]) -> tuple[str, ...]:
    """Return the methods that are called if these two instructions begin a ``with`` statement."""
    # The exit method is loaded first, by its number in a table of CPython.
    match names_and_arguments(instructions):
        case [("COPY", 1), ("LOAD_SPECIAL", 1)]:
            return "__enter__", "__exit__"
        case [("COPY", 1), ("LOAD_SPECIAL", 3)]:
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


def _parse_selector(instructions: Sequence[Instruction]) -> tuple[Selector | None, int]:
    """Return the lookup that these instructions begin with, and how many of them it takes.

    The lookup is None if there is none, or if its key is neither a constant nor a local variable.
    """
    match names_and_arguments(instructions):
        case [("LOAD_ATTR", "get"), key, ("CALL", 1), *_]:
            return _keyed_selector(Lookup.GET, key), 3  # .get(key)
        case [("LOAD_ATTR", "get"), key, default, ("CALL", 2)] if _is_atom(default):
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
