"""Finds the user's functions that another library caches, such as with `st.cache_data`.

Such a cache can answer without running the function, and its answer may come from before an edit
of a helper, a global or a file. We cannot tell how old the answer is, so it is a hidden input.
`functools.cache` is the exception, because we can look inside it (`loaders`).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from types import FunctionType
from typing import Any, Final
from weakref import WeakKeyDictionary

from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.lazy_imports import read_global
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.hashing.states import peek_attribute
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.reach.uses import static_attribute
from tiercluster.memoize.reach.variables import closure_of
from tiercluster.values.classes import module_of

from .call import Call

MAX_DECORATORS: Final = 16  # around one function

# Matches the full name of a decorator's wrapper, such as "joblib.memory.MemorizedFunc".
_CACHING_WRAPPER = re.compile(r"(?i)(?!functools\.|tiercluster\.).*(cach|(?<!not)memor?i[sz])")
_JOBLIB_RESULT = re.compile(r".*/joblib/.*/(?P<function>[^/]+)/[0-9a-f]{32}/output\.pkl")

_found_by_reach = WeakKeyDictionary[Reach, list[HiddenInput]]()


def find_other_caches(call: Call, read_paths: Iterable[str]) -> Iterator[HiddenInput]:
    """Yield the functions whose results a run may have got from another library's cache.

    Args:
        call: The call, after its run.
        read_paths: The files that the run has opened.
    """
    for reach in call.reachable_code:
        if reach not in _found_by_reach:
            _found_by_reach[reach] = list(_find_cached_functions(reach))
        yield from _found_by_reach[reach]

    # ``memory.cache(load)(path)`` leaves no wrapper in a variable, but a hit reads joblib's file.
    for match in filter(None, map(_JOBLIB_RESULT.fullmatch, read_paths)):
        yield _describe(match["function"], library="joblib")


def _find_cached_functions(reach: Reach) -> Iterator[HiddenInput]:
    for function in reach.definitions.functions:
        for value in _values_around(function):
            hidden = _describe_if_cached(value)
            if hidden is not None:
                yield hidden


def _values_around(function: FunctionType) -> Iterator[Any]:
    """Yield what a function's own name now refers to, and the variables that it reads."""
    first_name, *attributes = function.__code__.co_qualname.split(".")
    yield static_attribute(function.__globals__.get(first_name), attributes)

    closure = closure_of(function)
    for use in analyze(function.__code__).uses:
        variables = function.__globals__ if use.is_global else closure
        if use.name in variables:
            yield static_attribute(read_global(variables, use.name), use.attribute_path)


def _describe_if_cached(value: Any) -> HiddenInput | None:
    """Return a hidden input if a value is a user's function that another library caches.

    That library may return an outdated result without our knowledge.
    """
    layers = [value]
    for _ in range(MAX_DECORATORS):
        wrapped = _unwrap_once(layers[-1])
        if wrapped is None:
            break
        layers.append(wrapped)
    *wrappers, function = layers

    # Take the library of the last wrapper that is a cache.
    library = None
    for wrapper in wrappers:
        name = _library_name_of(wrapper)
        if name is not None and _CACHING_WRAPPER.match(name):
            library = name.partition(".")[0]
    if library is None:
        return None

    is_user_function = type(function) is FunctionType and is_user_code(function)
    return _describe(function.__name__, library) if is_user_function else None


def _unwrap_once(value: Any) -> Any:
    """Return the function inside a wrapper, or None. This runs no code of the wrapper."""
    if type(value) in (staticmethod, classmethod):
        return value.__func__
    if not callable(value) or issubclass(type(value), type):
        return None
    attributes = peek_attribute(value, "__dict__", default={})
    return attributes.get("__wrapped__") if type(attributes) is dict else None


def _library_name_of(wrapper: Any) -> str | None:
    """Return the full name of a wrapper's code or class; None if that is the user's own."""
    if type(wrapper) is FunctionType:
        name = f"{wrapper.__globals__.get('__name__')}.{wrapper.__code__.co_qualname}"
        return None if is_user_code(wrapper) else name

    cls = type(wrapper)
    return None if is_user_code(cls) else f"{module_of(cls)}.{cls.__qualname__}"


def _describe(function: str, library: str) -> HiddenInput:
    return HiddenInput(
        f"it uses {function}, which {library} caches, and may answer with an outdated result",
        f"Cache {function} with tiercluster or functools.cache instead, or clear the other cache "
        "after each change",
        name=f"loaded:{function}",
    )
