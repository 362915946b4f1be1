"""The options of a cached function that decide which code and variables its key includes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum, auto
from fnmatch import fnmatchcase
from types import FunctionType
from typing import Any, Final, NamedTuple

from tiercluster.memoize.hashing.fingerprints import HashBy
from tiercluster.memoize.hashing.stand_ins import StandsFor
from tiercluster.memoize.inputs.depends_on import DependsOn
from tiercluster.values.classes import module_of

# These attributes are hashed only if some code reads them, either directly or through one of the
# listed names. Otherwise, editing a docstring would invalidate results.
INTROSPECTED: Final = {
    "__doc__": ("getdoc", "model_json_schema"),
    "__annotations__": (
        *("get_type_hints", "get_annotations", "annotation", "__annotate__"),
        *("signature", "getfullargspec", "validate_call", "TypeAdapter"),
    ),
    "__subclasses__": (),
}


@dataclass(frozen=True)
class ProjectRule:
    """A function in a client's ``hash_by``.

    Unlike a decorator's rule, it is in a key only where it applies, so that adding one to a project
    does not recompute all its results.
    """

    function: Callable[[Any], Any]
    identity: object

    def __call__(self, value: Any) -> object:
        return self.identity, self.function(value)


class Tracking(NamedTuple):
    """The options of a cached function that decide what its key includes.

    Attributes:
        untracked: Patterns for the names to leave out.
        hash_by: For some classes, a function that returns the value to hash instead.
        ignored: The parameters whose arguments and defaults are left out.
        depends_on: The option of that name, if given.
        has_version: Whether the function has the ``version`` option, which stands for the fields of
            classes that cannot be hashed.
        introspected: The `INTROSPECTED` attributes that the cached function reads. This is set only
            for hashing the classes and functions in its arguments.
        function_name: The name of the cached function.
    """

    untracked: frozenset[str] = frozenset()
    hash_by: HashBy = {}
    ignored: frozenset[str] = frozenset()
    depends_on: DependsOn | None = None
    has_version: bool = False
    introspected: frozenset[str] = frozenset()
    function_name: str = ""

    @property
    def decorator_hash_rules(self) -> list[Callable[[Any], Any]]:
        """The functions in ``hash_by`` that a decorator has given, rather than the client."""
        return [rule for rule in self.hash_by.values() if type(rule) is not ProjectRule]

    @property
    def hides_values(self) -> bool:
        """Whether the options may keep us from looking at some variable or argument."""
        may_name_variable = any(":" not in pattern for pattern in self.untracked)
        return may_name_variable or bool(self.hash_by or self.ignored)

    def is_untracked(self, *names: str) -> bool:
        """Return whether any of the names matches a pattern in ``untracked``."""
        return any(fnmatchcase(name, pattern) for pattern in self.untracked for name in names)

    def is_variable_untracked(self, qualified_name: str, value: Any = None) -> bool:
        """Return whether a pattern in ``untracked`` matches a variable.

        A pattern may match the variable's name, with or without its module, or the full name of the
        function or class that the variable holds.
        """
        short_name = qualified_name.rpartition(".")[2]
        names = [qualified_name, short_name]
        if issubclass(type(value), FunctionType | type | Tracked):
            modules = {value.__module__, module_of(value)}
            names += [f"{module}.{getattr(value, '__name__', '')}" for module in modules]
        return self.is_untracked(*names)


class Tracked(StandsFor):
    """The base class of cached functions.

    When one cached function calls another, the options of the inner function also apply to its
    share of the outer function's key.
    """

    def _tracking(self) -> Tracking:
        raise NotImplementedError

    def _as_source(self) -> Any:
        """Return the function's `inheritance.Source`; None if it is never cached."""
        raise NotImplementedError

    def _options_for_callers(self) -> tuple[object, ...]:
        """Return the TTL, tags and so on that a caller's result inherits; empty if it has none."""
        raise NotImplementedError

    def _become(self, new: Any) -> None:
        """Take on the code and the options of a reloaded definition."""
        raise NotImplementedError


class IfUnhashable(Enum):
    """What to do about a variable whose value cannot be hashed exactly."""

    RAISE = auto()  # the variable may be all that distinguishes two functions from one factory
    REPORT = auto()  # the calls that read the variable run uncached
    IGNORE = auto()  # the variable is a library's internal state


class Context(NamedTuple):
    """The rules for hashing a variable, which depend on the code that leads to it."""

    if_unhashable: IfUnhashable
    tracking: Tracking

    @property
    def is_inside_library_object(self) -> bool:
        """Whether the variable is a library's internal state, as only that has ``IGNORE``."""
        return self.if_unhashable is IfUnhashable.IGNORE

    def reporting_if_unhashable(self) -> Context:
        return Context(IfUnhashable.REPORT, self.tracking)

    def ignoring_unhashable(self) -> Context:
        return Context(IfUnhashable.IGNORE, self.tracking)


class UnhashableVariable(TypeError):
    """A variable that must be part of the key cannot be hashed.

    Attributes:
        classes: The classes of its unhashable parts.
    """

    def __init__(self, name: str, label: str, reason: object, classes: Iterable[type]) -> None:
        super().__init__(f"{label}: {reason}")
        self.name = name
        self.classes = list(classes)
