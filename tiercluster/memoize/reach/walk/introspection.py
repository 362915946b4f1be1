"""Adds docstrings and annotations to a cache key if some code reads them, as to build a prompt."""

from __future__ import annotations

import sys
from annotationlib import Format
from collections.abc import Collection
from functools import partial
from types import BuiltinFunctionType, FunctionType, GenericAlias, ModuleType
from typing import Any, NamedTuple, NewType, TypeAliasType, get_args

from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.lazy_imports import is_lazy
from tiercluster.memoize.code.origins import is_user_code, is_user_package, module_name
from tiercluster.memoize.code.variable_uses import Use
from tiercluster.memoize.hashing.fingerprints import Hasher
from tiercluster.memoize.hashing.type_hints import (
    TYPING_MODULES,
    aliases_in,
    type_structure,
    value_of_alias,
)
from tiercluster.memoize.reach.docstrings import find_exposed_definitions, knows_docstring_reader
from tiercluster.memoize.reach.findings import VariableRef
from tiercluster.memoize.reach.members import annotations_of
from tiercluster.memoize.reach.string_references import (
    globals_evaluated_in,
    globals_in_quoted_hints,
    strings_in_nested_annotations,
)
from tiercluster.memoize.reach.tracking import Context
from tiercluster.memoize.reach.uses import static_attribute
from tiercluster.memoize.reach.variables import MISSING
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.values.classes import module_of

from .references import ReferenceResolver
from .state import QueuedDefinition, WalkState
from .variables import VariableCollector


class _Hints(NamedTuple):
    """Some annotations, and the globals in which the names in their quoted parts are looked up."""

    hints: Collection[Any]
    namespace: dict[str, Any]


def _read_metadata(definition: Any, name: str) -> Any:
    try:
        return getattr(definition, name, None)
    except NameError, ImportError:  # An annotation names what exists only for type checkers.
        return type_structure(list(annotations_of(definition).items()))


def _is_users_value(value: Any) -> bool:
    """Return whether what an annotation names is the user's constant, function or `type` alias.

    That excludes classes, other aliases, and the building blocks that libraries supply.
    """
    cls = type(value)
    if value is MISSING or is_lazy(value) or get_args(value):
        return False
    if cls is FunctionType:
        return is_user_code(value)
    if cls in (TypeAliasType, NewType):
        return is_user_package(str(value.__module__).partition(".")[0])

    is_building_block = module_of(cls) in TYPING_MODULES
    return not (is_building_block or issubclass(cls, (type, ModuleType, BuiltinFunctionType)))


def _value_of_global(namespace: dict[str, Any], use: Use) -> Any:
    """Return the value of a global, which may be another module's, as in ``models.Orders``."""
    value = namespace.get(use.name)
    for name in use.attribute_path:
        if type(value) is ModuleType:
            value = vars(value).get(name)
    return value


def _is_alias(value: Any) -> bool:
    """Return whether a value stands for another type, without running any code of the value."""
    return type(value) is GenericAlias or module_of(type(value)) in TYPING_MODULES


def _may_be_quoted_type(text: str, namespace: dict[str, Any]) -> bool:
    """Tell a type such as "Order" from a string that merely has the name of some variable."""
    uses = globals_in_quoted_hints([text])
    values = [_value_of_global(namespace, use) for use in uses]
    return "[" in text or any(issubclass(type(each), type) or _is_alias(each) for each in values)


def _quoted_types_in_inner_definitions(function: FunctionType) -> list[str]:
    """Return strings like the "Order" of a ``def total(order: "Order")`` inside a function."""
    strings = sorted(strings_in_nested_annotations(function.__code__))
    return [text for text in strings if _may_be_quoted_type(text, function.__globals__)]


def _global_aliases_used_by(function: FunctionType) -> list[Any]:
    """Return the type aliases, such as ``list["Order"]``, in the globals that a function reads."""
    global_uses = [use for use in analyze(function.__code__).uses if use.is_global]
    values = [_value_of_global(function.__globals__, use) for use in global_uses]
    return [value for value in values if _is_alias(value)]


def _definition_of_alias(alias: Any, namespace: dict[str, Any]) -> _Hints:
    """Return what a type alias stands for. ``namespace`` has the globals where it is used."""
    if type(alias) is not TypeAliasType:
        # After ``Orders = list["Order"]``, the alias is the annotation itself.
        return _Hints([alias], namespace)

    # After ``type Orders = list["Order"]``, the alias knows the module that has defined it.
    module = sys.modules.get(str(alias.__module__))
    if module is None or not is_user_code(module):
        return _Hints([], namespace)  # we do not look into a library's alias
    return _Hints([value_of_alias(alias)], vars(module))


class Introspection:
    """Adds the docstrings and annotations of functions and classes to the findings of a walk."""

    def __init__(
        self, state: WalkState, variables: VariableCollector, references: ReferenceResolver
    ) -> None:
        self._state = state
        self._variables = variables
        self._references = references

        # The functions that, as far as we know yet, are not handed to a library.
        self._unexposed_functions: dict[FunctionType, Context] = {}

    def add_metadata_if_read(self, label: str, definition: Any, context: Context) -> None:
        """Add the docstring and annotations of a definition to the key, if code reads them.

        Normally, editing a docstring must not invalidate results. It has to if some code reads
        ``__doc__``, for example to build a prompt. We will know that only once all the code is
        analyzed, so the decision is deferred.
        """
        self._add_attribute_if_read(label, definition, "__doc__", context)
        self._add_attribute_if_read(label, definition, "__annotations__", context)
        if type(definition) is FunctionType:
            # Add the class in an annotation such as "Order" later, if some code reads annotations.
            add_quoted_types = partial(self._add_quoted_types_of, definition, context)
            self._state.defer_until_read("__annotations__", add_quoted_types)

            # A library may read the annotations too; `add_types_of_exposed_functions` decides.
            self._unexposed_functions[definition] = context

    def _add_attribute_if_read(
        self, label: str, definition: Any, name: str, context: Context
    ) -> None:
        """Add an attribute such as ``__doc__`` to the key later, if some code reads it."""
        attribute = VariableRef(
            symbol=Symbol(SymbolKind.OTHER, f"{name} of {label}"),
            getter=partial(_read_metadata, definition, name),
            context=context.reporting_if_unhashable(),
            owner=definition,
            name=name,
        )
        self._state.defer_until_read(name, partial(self._variables.add, attribute))

    def add_quoted_types_in_body(self, function: FunctionType, context: Context) -> None:
        """Add the quoted types in a function's inner definitions, and in the aliases that it uses.

        The names that are not quoted are in the function's code, like any other global.
        """
        hints = [*_quoted_types_in_inner_definitions(function), *_global_aliases_used_by(function)]
        if hints:
            self.add_quoted_types(function.__globals__, hints, context)

    def add_types_of_exposed_functions(self) -> None:
        """Add what a function's annotations name, if a library gets the function and may read them.

        The annotations themselves enter the key with the docstring; see `docstrings`.
        """
        if not (self._unexposed_functions and knows_docstring_reader(self._state.findings)):
            return

        for definition in find_exposed_definitions(self._state.findings):
            if type(definition) is FunctionType and definition in self._unexposed_functions:
                context = self._unexposed_functions.pop(definition)
                hints = annotations_of(definition, Format.STRING).values()
                self.add_quoted_types(definition.__globals__, hints, context)

    def add_wrapped_annotations(
        self, label: str, wrapper: FunctionType, wrapped: Any, context: Context
    ) -> None:
        """Add a decorated function's annotations, by which a library may convert its values."""
        if type(wrapped) is not FunctionType:
            return
        hints = annotations_of(wrapped)
        if not hints:
            return

        self._state.guards.watch_attribute(wrapped, "__annotations__")
        self._variables.add_value(f"the annotations of {label}", hints, context, owner=wrapper)
        self._add_quoted_types_of(wrapped, context)

    def _add_quoted_types_of(self, function: FunctionType, context: Context) -> None:
        self.add_quoted_types(function.__globals__, annotations_of(function).values(), context)

    def add_quoted_types(
        self, namespace: dict[str, Any], hints: Collection[Any], context: Context
    ) -> None:
        """Add the classes and values that quoted annotations such as "list[Order]" name to the key.

        An annotation may name a type alias, whose definition has quoted parts of its own. With
        ``type Orders = list["Order"]``, the annotation "Orders" leads to the class ``Order``. So we
        also search the definition of each alias that we come across.

        Args:
            namespace: The globals in which to look the names up.
            hints: The annotations of one function or class.
            context: The options for hashing.
        """
        to_search = [_Hints(hints, namespace)]
        seen_alias_ids = set[int]()  # an alias may refer to itself

        while to_search:
            current = to_search.pop()
            assigned_aliases = self._add_named_types(current.namespace, current.hints, context)
            named_values = self._add_named_values(current.namespace, current.hints, context)

            # An alias from ``type Orders = ...`` is either in a hint itself, or is named in quotes.
            declared_aliases = aliases_in([*current.hints, *named_values])
            for alias in [*assigned_aliases, *declared_aliases]:
                if id(alias) not in seen_alias_ids:
                    seen_alias_ids.add(id(alias))
                    to_search.append(_definition_of_alias(alias, current.namespace))

    def _add_named_types(
        self, namespace: dict[str, Any], hints: Collection[Any], context: Context
    ) -> list[Any]:
        """Add the classes and aliases that quoted annotations such as "models.Order" name.

        Returns:
            The aliases among them, such as ``Orders`` after ``Orders = list[Order]``.
        """
        aliases = []
        for use in globals_in_quoted_hints(hints):
            # For "models.Order", the global is ``models``, and the type is its attribute ``Order``.
            global_value = namespace.get(use.name)
            named_type = static_attribute(global_value, use.attribute_path)
            qualified_name = f"{module_name(namespace)}.{use.name}"
            if context.tracking.is_variable_untracked(qualified_name, named_type):
                continue

            if issubclass(type(named_type), type):
                # Notice if the global is later given another value. It stays out of the key,
                # because a worker process may lack it, and must still derive the same key.
                self._state.guards.expect(partial(namespace.get, use.name), global_value)
                self._queue_class(named_type, context)
                # After ``Number = int``, the annotation's text does not say which class it means.
                if named_type.__name__ != (use.name, *use.attribute_path)[-1]:
                    self._references.add_global(namespace, use, context)
            elif get_args(named_type):  # an alias, such as ``Orders = list[Order]``
                self._references.add_global(namespace, use, context)
                aliases.append(named_type)
        return aliases

    def _add_named_values(
        self, namespace: dict[str, Any], hints: Collection[Any], context: Context
    ) -> list[Any]:
        """Add and return the values that hints name, as in "Annotated[int, Field(gt=LIMIT)]"."""
        values = []
        for use in globals_evaluated_in(hints):
            value = static_attribute(namespace.get(use.name, MISSING), use.attribute_path)
            if _is_users_value(value):
                self._references.add_global(namespace, use, context)
                values.append(value)
        return values

    def _queue_class(self, cls: type, context: Context) -> None:
        """Have a class analyzed later, unless it belongs to a library."""
        hasher = Hasher(self._state.labels, hash_by={})
        hasher.describe_any_class(cls)
        for symbol, definition in hasher.definitions.items():
            self._state.queue.append(QueuedDefinition(symbol, definition, context))
