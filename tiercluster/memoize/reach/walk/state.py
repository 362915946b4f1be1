"""The shared state of a walk, which finds the code and variables for a function's cache key."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from tiercluster.memoize.code.origins import innermost
from tiercluster.memoize.hashing.fingerprints import HashBy
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.reach.findings import Findings
from tiercluster.memoize.reach.packages import Budget, user_package_of
from tiercluster.memoize.reach.tracking import Context
from tiercluster.memoize.symbols import Symbol, SymbolKind


class QueuedDefinition(NamedTuple):
    """A function, class or module that has been found, and is waiting to be analyzed."""

    symbol: Symbol
    definition: Any
    context: Context


class _DeferredAttribute(NamedTuple):
    name: str
    add_to_key: Callable[[], object]
    is_number: bool


class WalkState:
    """The progress of one walk.

    Attributes:
        findings: The results so far.
        cached_function: The user's function without its decorators; None if the walk starts at an
            argument.
        queue: The definitions that are waiting to be analyzed.
        current_symbol: The definition that is being analyzed.
        current_package: The user's package to which the current work is charged, if any.
        known_parameters: The root's parameters that may serve as keys, as in ``rates[country]``.
        incremented_attributes: The attributes that the code changes with an operator such as
            ``+=``.
    """

    def __init__(self, findings: Findings) -> None:
        """Prepare a search for the code and variables that a function refers to.

        ``findings`` will receive the results. Its ``origin`` says where the search starts.
        """
        origin = findings.origin
        self.origin = origin
        self.findings = findings
        self.labels = findings.labels
        self.guards = findings.guards

        # The search starts at a cached function, or at a function or class in one of its arguments.
        self.cached_function = None if origin.is_argument else innermost(origin.root)
        self.budget = self._new_budget()

        # The functions and classes that are still to be analyzed, and where we are now.
        self.queue: deque[QueuedDefinition] = deque()
        self.current_symbol = Symbol(SymbolKind.OTHER, "the decorator")
        self.current_package: str | None = None

        # The parameters whose values we will know, like ``country`` in ``rates[country]``.
        self.known_parameters = origin.known_parameters

        # What the search has come across so far.
        self.incremented_attributes = set[str]()  # like ``calls`` in ``self.calls += 1``
        self._hash_by_options: list[HashBy] = []  # each distinct ``hash_by`` option so far
        self._deferred_attributes: list[_DeferredAttribute] = []  # hashed only if code reads them

    def _new_budget(self) -> Budget:
        """Return the limits on how long each of the user's packages may take to analyze."""
        origin = self.origin
        first_definition = origin.root if origin.is_argument else self.cached_function
        return Budget(
            large_packages=origin.large_packages,
            root_package=user_package_of(first_definition),
            earlier_work=origin.earlier_work,
        )

    def is_in_large_package(self, definition: Any) -> bool:
        return user_package_of(definition) in self.origin.large_packages

    def add_hidden_input(self, hidden: HiddenInput, context: Context) -> None:
        """Record something that the code reads and the key cannot cover, unless it is declared."""
        is_declared = hidden.name is not None and context.tracking.is_untracked(hidden.name)
        if not is_declared:
            self.findings.unhashed.hidden_inputs.append(hidden)

    def record_possible_write(self, name: str) -> None:
        """Record that the current definition may change a variable of this name."""
        self.findings.writes.functions_changing[name].add(self.current_symbol)

    def hash_by_number(self, context: Context) -> int:
        """Return a number for the ``hash_by`` option in effect, which is 0 for the root's.

        A variable is hashed once under each such option, because what identifies the variable for
        one cached function may not do so for that function's caller.
        """
        hash_by = context.tracking.hash_by
        if hash_by not in self._hash_by_options:
            self._hash_by_options.append(hash_by)
        return self._hash_by_options.index(hash_by)

    def unique_symbol(self, owner: object, symbol: Symbol, context: Context) -> Symbol:
        """Return a variable's symbol, extended if necessary to distinguish it from namesakes."""
        number = self.hash_by_number(context)
        if number > 0:
            symbol = Symbol(symbol.kind, f"{symbol.name} (hash_by #{number})")
        return self.labels.label_for(owner, symbol)

    def defer_until_read(
        self, attribute: str, add_to_key: Callable[[], object], *, is_number: bool = False
    ) -> None:
        """Call ``add_to_key`` later, but only if some code reads an attribute of this name.

        A number is treated more cautiously. It is left out only if the code increments it without
        reading it, as with a call counter.
        """
        self._deferred_attributes.append(_DeferredAttribute(attribute, add_to_key, is_number))

    def add_deferred_attributes(self) -> None:
        """Add those of the deferred attributes that the code found so far may read."""
        candidates = self._deferred_attributes
        self._deferred_attributes = []
        for attribute in candidates:
            if self._may_be_read(attribute):
                attribute.add_to_key()
            else:
                self._deferred_attributes.append(attribute)

    def _may_be_read(self, attribute: _DeferredAttribute) -> bool:
        # The code that reads an argument is outside this walk, so assume that it reads everything
        # except special attributes such as ``__doc__``.
        if self.origin.is_argument and not attribute.name.endswith("_"):
            return True
        if attribute.name in self.findings.names.possible_attributes:
            return True
        return attribute.is_number and attribute.name not in self.incremented_attributes
