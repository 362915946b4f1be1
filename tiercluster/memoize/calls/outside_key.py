"""Checks a key against the run: finds the user's functions that ran although the key lacks them.

`plugins` makes them inputs of the result. Code that the user has left out on purpose, as with
``ignore=["on_progress"]``, stays out, and so does everything that this code calls.
"""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Iterable, Iterator
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, Final
from weakref import WeakKeyDictionary

from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.inputs.watching import CodeId, CodeInKey, Execution, Watch
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.key_settings import KeySettings
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.reach.tracking import Tracking
from tiercluster.memoize.reach.variables import closure_of
from tiercluster.memoize.symbols import SymbolKind

MAX_OBJECTS: Final = 20_000  # that are searched for code in the values which a key leaves out

_code_by_reach: WeakKeyDictionary[Reach, CodeInKey] = WeakKeyDictionary()


def code_in_key(call: Call) -> CodeInKey:
    """Return the user's code that the key of a call covers."""
    parts = []
    for reach in call.reachable_code:
        if reach not in _code_by_reach:
            symbols = reach.digests_by_symbol
            packages = [each.name for each in symbols if each.kind is SymbolKind.PACKAGE_SOURCE]
            functions = ids_of_functions(reach.definitions.functions)
            _code_by_reach[reach] = CodeInKey(
                functions=frozenset(functions), packages=frozenset(packages)
            )
        parts.append(_code_by_reach[reach])

    if len(parts) == 1:
        return parts[0]
    return CodeInKey(
        functions=frozenset(function for part in parts for function in part.functions),
        packages=frozenset(package for part in parts for package in part.packages),
    )


def ids_of_functions(functions: Iterable[FunctionType]) -> Iterator[CodeId]:
    """Yield the ids of some functions, and of those that are defined inside them."""
    for function in functions:
        yield from ids_within(function.__code__, function.__globals__)


def ids_within(code: CodeType, namespace: dict[str, Any]) -> Iterator[CodeId]:
    """Yield the id of a function's code, followed by those of the functions inside it."""
    yield CodeId.of(code, namespace)
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from ids_within(constant, namespace)


def find_executions(settings: KeySettings, call: Call, watch: Watch) -> list[Execution]:
    """Return the functions that a finished run has executed, and that have to become inputs."""
    executions = [execution for execution in list(watch.executed.values()) if execution]
    if not executions:
        return []

    # The options of a cached function also apply when it runs as a part of another.
    callees = [each for code in call.reachable_code for each in code.definitions.cached_functions]
    all_options = [settings.tracking, *(callee._tracking() for callee in callees)]
    left_out = set(ids_of_functions(_functions_in(_values_left_out(settings, call, all_options))))

    # After an import during the run, the key covers more than it did before.
    in_key = code_in_key(call)

    def is_left_out(code: CodeId, name: str) -> bool:
        if in_key.covers(code):
            return False
        parts = name.split(".")
        names = [name, *parts, f"{code.module}.{name}", f"{code.module}.{parts[0]}"]
        names += [code.module, code.module.rpartition(".")[2]]
        return code in left_out or any(options.is_untracked(*names) for options in all_options)

    return [
        execution
        for execution in executions
        if not in_key.covers(execution.id)
        and not _is_part_of_function_in_key(execution.code, call)
        and not any(is_left_out(code, name) for code, name in execution.callers.items())
    ]


def _is_part_of_function_in_key(code: CodeType, call: Call) -> bool:
    """Return whether code begins within such a function, as the pieces of `torch.compile` do."""
    functions = (each for reach in call.reachable_code for each in reach.definitions.functions)
    return any(
        line == code.co_firstlineno
        for function in functions
        if function.__code__.co_filename == code.co_filename
        for _, _, line in function.__code__.co_lines()
    )


def _values_left_out(settings: KeySettings, call: Call, all_options: list[Tracking]) -> list[Any]:
    """Return the arguments, variables and classes that the options keep from being hashed."""
    values: list[Any] = []
    hashed_by_rule = tuple(cls for options in all_options for cls in options.hash_by)
    for cls in hashed_by_rule:
        values += [cls, *type.__subclasses__(cls)]

    for name, value in settings.parameters.by_name(call.args, call.kwargs).items():
        if name in settings.tracking.ignored or issubclass(type(value), hashed_by_rule):
            values.append(value)
    values += [value for name, value in call.kwargs.items() if name in settings.tracking.ignored]

    for reach in call.reachable_code:
        for function in reach.definitions.functions:
            namespace = function.__globals__
            variables = {name: namespace[name] for name in namespace.keys() & reach.names.read}
            for name, value in (variables | dict(closure_of(function))).items():
                full_name = f"{function.__module__}.{name}"
                if any(each.is_variable_untracked(full_name, value) for each in all_options):
                    values.append(value)
    return values


def _functions_in(values: Iterable[Any]) -> Iterator[FunctionType]:
    """Yield the functions that values hold, including the methods of the user's classes."""
    queue = deque(values)
    seen: set[int] = set()
    while queue and len(seen) < MAX_OBJECTS:
        value = queue.popleft()
        cls = type(value)
        if id(value) in seen or issubclass(cls, ModuleType | FrameType):
            continue
        seen.add(id(value))

        if cls is FunctionType:
            yield value
            queue += closure_of(value).values()
        elif issubclass(cls, type):
            for base in filter(is_user_code, value.__mro__):
                queue += vars(base).values()
        else:
            queue += [cls, *gc.get_referents(value)[:MAX_OBJECTS]]
