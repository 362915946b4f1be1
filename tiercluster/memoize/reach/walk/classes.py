"""Adds a user's class to a cache key, with its bases, fields, methods and other members."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Any

from tiercluster.memoize.code.origins import globals_in
from tiercluster.memoize.hashing.states import is_connection_class
from tiercluster.memoize.reach import messages
from tiercluster.memoize.reach.findings import VariableRef
from tiercluster.memoize.reach.members import (
    annotations_of,
    declared_fields,
    is_generated_member,
    is_library_name_table,
    is_special_data,
    libraries_of_bases,
    libraries_with_fields_in,
    package_of_member,
    unwrap_descriptor,
)
from tiercluster.memoize.reach.tracking import Context
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.values.classes import attributes, module_defining

from .introspection import Introspection
from .state import WalkState
from .variables import VariableCollector


class ClassAnalyzer:
    """Adds the parts of classes to the findings of a walk."""

    def __init__(
        self, state: WalkState, variables: VariableCollector, introspection: Introspection
    ) -> None:
        self._state = state
        self._findings = state.findings
        self._guards = state.guards
        self._variables = variables
        self._introspection = introspection

    def analyze(self, symbol: Symbol, cls: type, context: Context) -> str:
        """Add a class to the cache key, with its bases, fields and members.

        All members are included, whether or not the user's code names them, since a library may
        call any of them.

        Returns:
            The name under which the class's bases and fields are hashed in the key.
        """
        self._findings.definitions.classes.append(cls)
        self._findings.definitions.class_labels[id(cls)] = str(symbol)

        bases = self._guards.watch_attribute(cls, "__bases__")
        bases_and_fields = (type(cls), bases, declared_fields(cls))

        # Notice if the program later adds a member, or changes the defaults of a named tuple.
        self._guards.watch_contents(vars(cls))
        if issubclass(cls, tuple):
            self._guards.watch_attribute(cls.__new__, "__defaults__")

        # The docstring, the annotations and the subclasses matter only if some code reads them.
        self._introspection.add_metadata_if_read(symbol, cls, context)
        subclasses = VariableRef(
            symbol=Symbol(SymbolKind.OTHER, f"subclasses of {symbol}"),
            getter=partial(type.__subclasses__, cls),
            context=context,
            owner=cls,
        )
        self._state.defer_until_read("__subclasses__", partial(self._variables.add, subclasses))

        annotations = annotations_of(cls)
        namespace = globals_in(module_defining(cls))
        self._introspection.add_quoted_types(namespace, annotations.values(), context)

        # A library may fill these fields from environment variables of the same names.
        self._findings.names.read.update(annotations)

        self._add_members(symbol, cls, context)

        # The bases and fields may hold a library's objects, so skip whatever cannot be hashed.
        lenient = context.ignoring_unhashable()
        label = f"the definition of {symbol}"
        return self._variables.add_value(label, bases_and_fields, lenient, owner=cls)

    def _add_members(self, class_symbol: Symbol, cls: type, context: Context) -> None:
        """Add a class's methods and attributes to the cache key, except for generated ones."""
        base_libraries = libraries_of_bases(cls)  # the libraries that the class inherits from
        field_libraries = libraries_with_fields_in(cls)  # those that supply fields, as ORMs do

        for name, member in sorted(vars(cls).items()):
            qualified_name = f"{class_symbol.name}.{name}"
            if is_generated_member(cls, name, member):
                continue
            if context.tracking.is_variable_untracked(qualified_name):
                continue  # the user has excluded it

            # Notice if the program later replaces the member.
            self._guards.expect(partial(vars(cls).get, name), member)

            content = unwrap_descriptor(member)  # for a property, its getter and setter
            if base_libraries and is_library_name_table(cls, name, member):
                # A library has built this dict, in an order that may differ between processes. So
                # hash a sorted copy, and watch the original.
                self._guards.watch_contents(member, dict.values(member))
                content = dict(sorted(dict.items(member)))

            variable = VariableRef(
                symbol=Symbol(SymbolKind.ATTRIBUTE, qualified_name),
                getter=partial(_return_unchanged, content),
                context=context,
                owner=cls,
                name=name,
            )
            self._add_member(variable, member, base_libraries, field_libraries)

    def _add_member(
        self,
        variable: VariableRef,
        member: Any,
        base_libraries: Collection[str],
        field_libraries: Collection[str],
    ) -> None:
        """Add one method or attribute of a user's class to the cache key.

        If the class inherits from a library, such as an ORM, two kinds of members are special:

        - A *field*, such as ``name = Column(String)``, cannot be hashed. We report it instead.
        - Private *metadata*, such as ``_meta``, is hashed only if some code reads it. But a
          database connection inside the metadata affects results, so it is always added.

        Args:
            variable: The member's name, and the content to hash.
            member: The member as it is stored in the class.
            base_libraries: The libraries that the class inherits from.
            field_libraries: The libraries among those that have put fields into the class.
        """
        package = package_of_member(member)  # "sqlalchemy" for a ``Column``; None for a method

        is_library_metadata = variable.name.startswith("_") and package in base_libraries
        if is_library_metadata:
            self._add_connections_in(member, variable)

        if package is not None and package in field_libraries:
            # A field refers to all of the library's state. The user can pass ``version=`` or
            # ``untracked=`` to have the function cached all the same.
            options = variable.context.tracking
            user_has_opted_out = options.has_version or options.is_untracked(package)
            is_private = variable.name.startswith("_")
            if not is_private and not user_has_opted_out:
                self._state.add_hidden_input(messages.library_fields(package), variable.context)
            return

        # If the member may be bookkeeping, wait until some code reads it.
        name = variable.name
        add_to_key = partial(self._variables.add, variable)
        if type(member) in (int, float):  # it may be a counter that the code only increments
            self._state.defer_until_read(name, add_to_key, is_number=True)
        elif is_library_metadata or is_special_data(name, member):  # a library's internal data
            self._state.defer_until_read(name, add_to_key)
        else:
            add_to_key()

    def _add_connections_in(self, metadata: Any, variable: VariableRef) -> None:
        """Add the connections in a library's data about a class, such as a model's database."""
        for name, value in attributes(metadata).items():
            qualified_name = f"{variable.symbol.name}.{name}"
            is_untracked = variable.context.tracking.is_variable_untracked(qualified_name)
            if is_connection_class(type(value)) and not is_untracked:
                symbol = Symbol(SymbolKind.ATTRIBUTE, qualified_name)
                getter = partial(getattr, metadata, name, None)
                connection = VariableRef(symbol, getter, variable.context, metadata, name)
                self._variables.add(connection)


def _return_unchanged(value: Any) -> Any:
    return value
