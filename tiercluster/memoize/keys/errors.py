"""The errors that keep a call from getting a cache key, or its result from being stored."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from tiercluster.errors import SerializationError
from tiercluster.memoize.code.origins import globals_in, is_user_code
from tiercluster.memoize.code.pythons import NEWEST_TESTED, RUNNING
from tiercluster.memoize.hashing.states import is_proxy, is_stdlib_class
from tiercluster.memoize.hidden_inputs import HiddenInput, describe_reasons, describe_remedies
from tiercluster.memoize.reach.findings import HashedVariable
from tiercluster.memoize.symbols import Symbol
from tiercluster.values.classes import module_of, package_of

MAX_NAMED: Final = 3  # files or variables in one message

_CONCURRENCY_PACKAGES = ("thread", "threading", "queue", "asyncio", "multiprocessing")


class NoKey(SerializationError):
    """No key can be derived for a call.

    Attributes:
        brief: The reason without any argument values, which is safe to store.
        why: The reason in full.
    """

    def __init__(self, function: str, brief: str, detail: str = "") -> None:
        super().__init__(f"{function} cannot be cached: {brief}{detail}")
        self.brief = brief
        self.why = brief + detail


class UntestedPython(NoKey):
    """No function gets a default key, because this Python's bytecode may be misread."""

    def __init__(self, function: str) -> None:
        running, newest = (".".join(map(str, each)) for each in (RUNNING, NEWEST_TESTED))
        super().__init__(
            function,
            f"this release of tiercluster cannot detect edits to code on Python {running}",
            f". The same applies to all functions without key=. Upgrade tiercluster, or use Python "
            f"{newest} or earlier",
        )


class HasHiddenInputs(NoKey):
    """A call has inputs that no hit could check, and that the user has not declared."""

    def __init__(self, function: str, hidden_inputs: Sequence[HiddenInput]) -> None:
        remedies = describe_remedies(hidden_inputs)
        super().__init__(function, describe_reasons(hidden_inputs), f". {remedies}")


class ChangedArgument(SerializationError):
    """The cached function has mutated an argument. The user has already been warned."""


class ImportedLate(SerializationError):
    """The function has imported code during its run that its key does not cover.

    Attributes:
        changed: The labels of the code and variables whose hashes now differ.
    """

    def __init__(self, modules: Iterable[str], changed: Iterable[str]) -> None:
        super().__init__(
            f"it imported {listed(sorted(modules))} while it was running, so changes to that code "
            "would go unnoticed; move the import to the top of the module or of the cached "
            "function"
        )
        self.changed = frozenset(changed)


def error_for_obstacles(
    function: str,
    variables: Mapping[Symbol, HashedVariable],
    hidden_inputs: Sequence[HiddenInput],
    argument_classes: Mapping[str, type],
) -> NoKey:
    """Return one error for all that keeps a call from having a key, with advice that can be pasted.

    Args:
        function: The name of the cached function.
        variables: The variables that cannot be hashed.
        hidden_inputs: The hidden inputs in the function's code.
        argument_classes: The class of each argument that cannot be hashed, by the argument's name.
    """
    # Collect the classes of the unhashable objects, each with the reason why hashing has failed.
    reason_by_class: dict[type, str] = {}
    for variable in variables.values():
        reason_by_class.update(variable.omissions)
    classes = dict.fromkeys([*reason_by_class, *argument_classes.values()])

    reasons = []
    remedies = []
    if classes:
        unhashable = [*sorted(variables), *(f"argument {name!r}" for name in argument_classes)]
        reasons.append(f"the {listed(unhashable)} cannot be hashed")
        remedies.append(_advise_on_variables(variables.values(), unhashable_classes=classes))
    if hidden_inputs:
        reasons.insert(0, describe_reasons(hidden_inputs))
        remedies.append(describe_remedies(hidden_inputs))

    detail = "".join(f". {remedy}" for remedy in remedies)
    if reason_by_class:
        detail = f" ({next(iter(reason_by_class.values()))}){detail}"
    return NoKey(function, "; ".join(reasons), detail)


def _advise_on_variables(
    variables: Iterable[HashedVariable], unhashable_classes: Collection[type]
) -> str:
    """Return advice on how to hash these variables, or else leave them out of the key."""
    advice = advise_hash_by(unhashable_classes)
    if _may_be_database(unhashable_classes):
        advice += ". Changes to the data in a database are not noticed, even with hash_by="

    names = sorted({variable.id.name for variable in variables if variable.id.name})
    if names:
        advice += f". If the result does not depend on the value, pass untracked={names}"
    return advice


def advise_hash_by(classes: Collection[type]) -> str:
    """Return advice on how to hash the objects of these classes with the ``hash_by`` option.

    An example is ``hash_by={sqlite3.Connection: lambda value: ADDRESS}``. The placeholder is
    deliberately an undefined name. A constant, pasted as it is, would give all databases one key.
    """
    names = {cls: _name_in_code(cls) for cls in classes}
    if not all(names.values()):
        return "Use hash_by= to identify the object that contains this value"

    rules = []
    for cls, name in names.items():
        function = "repr" if _has_own_repr(cls) else "lambda value: ADDRESS"
        rules.append(f"{name}: {function}")

    option = "hash_by={" + ", ".join(rules) + "}"

    # Say what the user must check or fill in before using these rules.
    if all(_has_own_repr(cls) for cls in classes):
        hint = "if repr() shows what identifies the value, such as the URL of a database"
    elif _may_be_database(classes):
        hint = "with ADDRESS replaced by what identifies the value, such as a database's path"
    else:
        hint = "with ADDRESS replaced by whatever the result depends on in that value"
    return f"Pass {option}, {hint}"


def _may_be_database(classes: Collection[type]) -> bool:
    """Return False if all of the classes belong to threads, queues or event loops."""
    return any(package_of(cls).lstrip("_") not in _CONCURRENCY_PACKAGES for cls in classes)


def _has_own_repr(cls: type) -> bool:
    """Return whether a class's repr may identify its objects.

    That of a standard class, such as a file or a generator, shows only a name or an address. That
    of a proxy shows another object, whose class we do not know.
    """
    if is_proxy(cls):
        return False

    return any("__repr__" in vars(base) for base in cls.__mro__ if not is_stdlib_class(base))


def can_name_in_code(cls: type) -> bool:
    return _name_in_code(cls) is not None


def _name_in_code(cls: type) -> str | None:
    """Return a name such as "sqlite3.Connection"; None if ``hash_by`` cannot name the class."""
    if is_user_code(cls):
        return cls.__name__
    if module_of(cls) == "builtins":
        return None

    # A class is often defined in a private module, such as `_sqlite3`, and exported by a public one
    # without the underscore. The classes of `_thread` are exported by `threading`.
    public_package = package_of(cls).lstrip("_")
    for module in (public_package, "threading"):
        module_globals = globals_in(sys.modules.get(module))
        for name, value in list(module_globals.items()):
            if value is cls and not name.startswith("_"):
                return f"{module}.{name}"
    return f"{module_of(cls)}.{cls.__qualname__}"


def listed(names: Sequence[str]) -> str:
    """Join the first few names for a message, and count the rest."""
    text = ", ".join(names[:MAX_NAMED])
    if len(names) > MAX_NAMED:
        text += f" and {len(names) - MAX_NAMED} more"
    return text
