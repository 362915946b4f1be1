"""Classifies a *use* of a variable, such as ``config.rate``: does it read, write or import?"""

from __future__ import annotations

import inspect
import os
import sys
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache, partial
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any

from tiercluster.memoize.code.bytecode import CodeAnalysis, analyze
from tiercluster.memoize.code.instructions import SUBSCRIPT
from tiercluster.memoize.code.lazy_imports import look_through
from tiercluster.memoize.code.origins import MAX_MODULES, globals_in, is_user_code
from tiercluster.memoize.code.variable_uses import Access, Use
from tiercluster.memoize.code.writes import WRITE_ONLY_METHODS
from tiercluster.memoize.hashing.cache_attributes import is_written
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.memoize.hashing.stand_ins import StandsFor
from tiercluster.memoize.hashing.states import is_proxy
from tiercluster.memoize.inputs.environment import selects_service
from tiercluster.values.classes import attributes, derives_from, module_of

from .guards import Guards
from .variables import CONTAINERS, MISSING

_READ_ONLY_METHODS = ("get", "items", "keys", "values", "copy", "index", "count")
_METADATA_ATTRIBUTES = ("__name__", "__qualname__", "__module__", "__doc__", "__class__")
_PLAIN_DATA_MODULES = ("builtins", "types", "argparse")
_POOL_CLASSES = ("multiprocessing.pool:Pool", "concurrent.futures._base:Executor")
_WORKER_CONTEXT = "_create_worker_context"  # a thread pool's closure over its initializer
_EVALUATING_BUILTINS = ("globals", "eval", "exec")
_FRAME_ATTRIBUTES = frozenset(("f_locals", "f_globals", "__globals__", "__closure__"))
_IMPORTING_NAMES = frozenset(
    (
        "entry_points",
        "import_module",
        "import_string",
        "instantiate",
        "load_module",
        "pydoc",
        "reload",
        "resolve_name",
        "run_module",
        "run_path",
        "spec_from_file_location",
    )
)


def static_attribute(value: Any, path: Sequence[str]) -> Any:
    """Follow a chain of attributes without running any code. Return `MISSING` if that fails."""
    for name in path:
        value = look_through(inspect.getattr_static(value, name, MISSING))
    return value


def first_member_of(use: Use) -> str:
    """Return the first attribute or `SUBSCRIPT` in a use; empty for the variable itself."""
    return use.attribute_path[0] if use.attribute_path else use.assigned_part


# --- inputs that libraries hold -----------------------------------------------------------------


def leads_to_program_input(module: Any, path: Sequence[str], guards: Guards) -> bool:
    """Return whether an expression like ``sys.argv`` reads an input that a library holds.

    Normally we do not hash a library's variables. The exceptions are ``sys.argv``, proxies such as
    ``flask.request``, and any function or mock that the user has patched into the library.

    Args:
        module: The library, such as ``sys``.
        path: The attributes that the code reads from it, such as ``["argv"]``.
        guards: Receives checks that fail if the user patches the library later.
    """
    if not path or not issubclass(type(module), ModuleType):
        return False
    if module is sys:
        return path[0] == "argv"

    name = path[0]
    namespace = globals_in(module)
    attribute: Any = namespace.get(name)

    # Notice if a library's function or class is replaced. But we patch `os` and `os.path` ourselves
    # during each run, to see which files it reads.
    if module not in (os, os.path) and callable(attribute):
        guards.expect(partial(namespace.get, name), attribute)

    if _is_user_patch(attribute):
        return True

    if issubclass(type(attribute), ModuleType | type):
        return leads_to_program_input(attribute, path[1:], guards)
    return is_proxy(type(attribute))  # such as ``flask.request``


def _is_user_patch(attribute: Any) -> bool:
    """Return whether a library's attribute is a mock, or a function or class of the user's."""
    cls = type(attribute)
    is_user_definition = issubclass(cls, FunctionType | type) and is_user_code(attribute)
    return is_user_definition or derives_from(cls, "unittest.mock:NonCallableMock")


def service_settings_of(module: Any) -> tuple[str, ...]:
    """Return a library's variables that choose a service or account, like ``openai.base_url``."""
    namespace = globals_in(module)
    if not namespace or is_user_code(module):
        return ()
    if namespace.get("__name__") in sys.stdlib_module_names:
        return ()
    return _service_settings_among(tuple(namespace))


@lru_cache(MAX_MODULES)
def _service_settings_among(names: tuple[str, ...]) -> tuple[str, ...]:
    public = [name for name in names if name.islower() and not name.startswith("_")]
    return tuple(name for name in public if selects_service(name) or is_secret(name, "any value"))


def input_attributes_of(value: Any, use: Use) -> list[str]:
    """Return the attributes of a progress bar or a pool of workers that can affect a result.

    We do not hash such objects as a whole. But a bar yields the items of its iterable, and a pool
    runs its initializer in each worker.
    """
    names = []

    # The use may be ``for x in bar``, as opposed to ``bar.update()``.
    if not use.attribute_path and derives_from(type(value), "tqdm.std:tqdm"):
        names.append("iterable")

    # A pool keeps its initializer, and the arguments for that, in one of two ways.
    if any(derives_from(type(value), pool_class) for pool_class in _POOL_CLASSES):
        has_worker_context = static_attribute(value, (_WORKER_CONTEXT,)) is not MISSING
        names += [_WORKER_CONTEXT] if has_worker_context else ["_initializer", "_initargs"]

    return names


# --- computed names -----------------------------------------------------------------------------


def is_computed_lookup(value: Any, use: Use) -> bool:
    """Return whether a use finds code or variables by a computed name, as `eval` does."""
    if value is sys:
        return use.attribute_path[:2] in (("modules", SUBSCRIPT), ("modules", "get"))
    is_builtin = value is MISSING
    return is_builtin and use.name in _EVALUATING_BUILTINS


def is_computed_import(value: Any, use: Use) -> bool:
    """Return whether a use gets a module by a computed name, as `import_module` does."""
    if type(value) is ModuleType:
        names = [value.__name__, *use.attribute_path]
    elif type(value) is FunctionType:
        names = [value.__module__, value.__name__, *use.attribute_path]
    else:
        is_builtin = value is MISSING
        return is_builtin and use.name == "__import__"

    return not _IMPORTING_NAMES.isdisjoint(names) and not is_user_code(value)


def can_read_any_variable(analysis: CodeAnalysis) -> bool:
    """Return whether code can get to variables that it does not name, as `eval` can."""
    evaluates = any(use.is_global and use.name in _EVALUATING_BUILTINS for use in analysis.uses)
    return evaluates or not _FRAME_ATTRIBUTES.isdisjoint(analysis.names_read)


# --- writes -------------------------------------------------------------------------------------


def is_write_only(value: Any, use: Use) -> bool:
    """Return whether a use only writes to a value, like ``calls += 1`` or ``calls.append(x)``."""
    if use.access is Access.WRITE:
        return True
    if not use.attribute_path or use.attribute_path[-1] not in WRITE_ONLY_METHODS:
        return False

    # On anything but a built-in container, a method such as ``append`` may do more than write.
    path_to_receiver = use.attribute_path[:-1]
    if path_to_receiver == (SUBSCRIPT,) and type(value) in (dict, defaultdict):
        # In ``calls[name].append(x)``, any value of the dict may be the receiver.
        return CONTAINERS.issuperset(map(type, list(value.values())))
    return type(static_attribute(value, path_to_receiver)) in CONTAINERS


def may_change(value: Any, use: Use) -> bool:
    """Return whether a use such as ``model.fit(x)`` may change the value of its variable."""
    if use.access is Access.WRITE:
        return True
    if type(value) is defaultdict:  # even reading it may add an item
        return True
    if not use.attribute_path:  # ``model(x)`` or ``train(model)``
        return _may_change_when_called_or_passed(value)

    path = use.attribute_path
    if type(value) in CONTAINERS and path[-1] in (SUBSCRIPT, *_READ_ONLY_METHODS):
        return False  # indexing or a method like ``get`` only reads a built-in container

    # In ``models[name].fit``, the class of the item is unknown, so ``fit`` may be a method.
    uses_member_of_item = SUBSCRIPT in path and path[-1] != SUBSCRIPT
    return uses_member_of_item or _passes_through_method(value, path)


def _may_change_when_called_or_passed(value: Any) -> bool:
    """Return whether a value is like a model or a data frame, which a call often changes."""
    cls = type(value)
    if issubclass(cls, FunctionType | type):
        return False
    is_library_object = module_of(cls) not in _PLAIN_DATA_MODULES and not is_user_code(cls)
    return is_library_object or callable(value)


def _passes_through_method(value: Any, path: Sequence[str]) -> bool:
    """Return whether any attribute in a chain such as ``a.b.c`` is a method or a property."""
    for name in path:
        class_member = static_attribute(type(value), (name,))
        is_slot = type(class_member) is MemberDescriptorType
        if hasattr(type(class_member), "__get__") and not is_slot:
            return True
        value = static_attribute(value, (name,))
    return False


def log_parameters(function: Any) -> frozenset[str]:
    """Return the names of a function's variables that it only uses to open files for appending."""
    if not isinstance(function, FunctionType):
        return frozenset()
    local_uses = [use for use in analyze(function.__code__).uses if not use.is_global]
    used_otherwise = {use.name for use in local_uses if use.access is not Access.APPEND_TO_FILE}
    return frozenset(use.name for use in local_uses) - used_otherwise


# --- the state of a library's decorator ---------------------------------------------------------


class WrittenParts:
    """The parts of one variable that a function may change.

    Attributes:
        is_whole: Whether it changes the variable itself, or its items.
        attributes: The attributes that it changes.
    """

    def __init__(self, *, is_whole: bool = False) -> None:
        self.is_whole = is_whole
        self.attributes: set[str] = set()

    def add(self, use: Use) -> None:
        """Record the part that a use changes, such as "calls" for ``stats.calls += 1``."""
        member = first_member_of(use)
        is_attribute = bool(member) and member != SUBSCRIPT
        if is_attribute:
            self.attributes.add(member)
        else:
            self.is_whole = True


def written_closure_parts(
    analysis: CodeAnalysis, closure: Mapping[str, Any]
) -> dict[str, WrittenParts]:
    """Return which parts of its closure variables a library's function may change, by variable.

    For example, ``stats.calls += 1`` changes the attribute "calls" of the variable "stats".
    """
    # A variable that is assigned through ``nonlocal`` changes as a whole.
    written = {name: WrittenParts(is_whole=True) for name in analysis.assigned_closure_variables}

    for use in analysis.uses:
        if not use.is_global and _may_change_closure_value(use, closure.get(use.name)):
            parts = written.setdefault(use.name, WrittenParts())
            parts.add(use)
    return written


def _may_change_closure_value(use: Use, value: Any) -> bool:
    """Return whether a library's use of a closure variable may change the value in it."""
    if first_member_of(use) in _METADATA_ATTRIBUTES:
        return False

    # Functions and cache clients are treated as unchanging, so that they are hashed whole.
    if issubclass(type(value), FunctionType | StandsFor):
        return False

    # The variable may hold None until the library fills it. Judge the use as if it held a dict, so
    # that the answer is the same before and after.
    return may_change({}, use)


def fixed_attributes_of(value: Any, written: WrittenParts) -> list[str]:
    """Return the attributes of a decorator's object that the library never changes."""
    cls = type(value)
    if written.is_whole or issubclass(cls, Collection):
        return []  # a memo or a counter changes as a whole
    return [
        name
        for name in attributes(value)
        if name not in written.attributes and not is_written(cls, name)
    ]
