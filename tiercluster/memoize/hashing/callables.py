"""Identifies functions, and the objects that libraries' decorators wrap them in, for hashing."""

from __future__ import annotations

import gc
import sys
from contextlib import suppress
from types import BuiltinFunctionType, FunctionType, GetSetDescriptorType, MethodType
from typing import Any

from tiercluster.common.patching import unpatched
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.origins import globals_in, is_user_code, module_name
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import NATIVE_TESTS, POSIX_NAMES
from tiercluster.values.classes import module_of, native_base

from .states import State, is_wrapt_wrapper, peek_attribute, state_of

# The attributes in which decorators' objects keep the function that they wrap.
_WRAPPED_ATTRIBUTES = ("__wrapped__", "py_func", "pyfunc")
_UFUNC_MODULES = ("numpy", "scipy.special")


def function_symbol(function: FunctionType) -> Symbol:
    """Return a function's name for use in a key. A lambda's name includes a hash of its code."""
    code = function.__code__
    name = f"{module_name(function.__globals__)}.{code.co_qualname}"
    if code.co_name == "<lambda>":
        name += f" {analyze(code).digest.hex()[:8]}"
    return Symbol(SymbolKind.FUNCTION, name)


def is_library_closure(function: FunctionType) -> bool:
    """Return whether a function is a closure that a library has made for its own use."""
    wraps_another_function = "__wrapped__" in vars(function)
    return bool(function.__closure__) and not wraps_another_function and not is_user_code(function)


def exported_name(value: Any) -> str | None:
    """Return the name under which a library exports a callable, such as "numpy.mean".

    Return None for the user's own code, and for a callable that cannot be looked up by its name.
    """
    cls = type(value)
    definition = value if cls is FunctionType else cls
    if cls is MethodType or is_user_code(definition):
        return None

    # Functions such as `os.path.exists` are native on Windows, but must have the same name there.
    if cls is BuiltinFunctionType and value in NATIVE_TESTS:
        return f"genericpath.{NATIVE_TESTS[value]}"

    name = peek_attribute(value, "__qualname__", default=peek_attribute(value, "__name__"))
    if not isinstance(name, str):
        return None

    # A numpy ufunc does not know its module, so try the modules that usually define ufuncs.
    candidates = _UFUNC_MODULES if cls.__name__ == "ufunc" else (module_of(value),)
    for candidate in candidates:
        module = sys.modules.get(candidate)
        if module is None:
            continue
        if _look_up(module, str(name)) is value and not is_user_code(module):
            portable_module_name = POSIX_NAMES.get(candidate, candidate)  # ntpath -> posixpath
            return f"{portable_module_name}.{name}"
    return None


def _look_up(module: Any, qualified_name: str) -> Any:
    """Return the function at a dotted name in a module, or None, without running any code."""
    target = module
    for attribute in qualified_name.split("."):
        namespace = globals_in(target) or peek_attribute(target, "__dict__", default={})
        target = namespace.get(attribute)

    if type(target) in (classmethod, staticmethod):
        target = target.__func__
    return unpatched(target)


def find_wrapped_function(wrapper: Any) -> Any:
    """Return the function inside a library's wrapper, such as `numpy.vectorize`, or None."""
    cls: Any = type(wrapper)
    if is_user_code(cls):
        return None

    # A proxy reports the ``__class__`` of its target. Skip one whose target is not a function.
    is_proxy_for_data = wrapper.__class__ not in (cls, FunctionType, MethodType)
    if is_proxy_for_data:
        return None

    if module_of(cls) == "joblib.memory":
        return wrapper.func

    # Most wrappers keep the function in an attribute such as ``__wrapped__``. Do not test for it
    # with `hasattr(wrapper, ...)`, since an RPC client pretends to have every attribute.
    instance_dict = peek_attribute(wrapper, "__dict__", default=())
    for name in _WRAPPED_ATTRIBUTES:
        if name in instance_dict or hasattr(cls, name):
            candidate = getattr(wrapper, name)
            if callable(candidate):
                return candidate

    # A numpy ufunc has no attribute for its Python function, but the garbage collector sees it.
    if cls.__name__ == "ufunc":
        return next(filter(callable, gc.get_referents(wrapper)), None)
    return None


def wrapper_state(wrapper: Any) -> State:
    """Return the options of the object that a decorator has wrapped a function in.

    An example is the ``otypes`` option of `numpy.vectorize`. The options are read from the object's
    pickled state if possible, and otherwise from its public attributes.
    """
    cls: type = type(wrapper)
    if module_of(cls) == "joblib.memory":
        return State({})  # its options only say where results are stored

    if not is_wrapt_wrapper(cls):  # a wrapper from the library wrapt is a proxy
        with suppress(Exception):  # its pickling methods may raise anything
            return state_of(wrapper)

    return State(_public_attributes(wrapper))


def _public_attributes(wrapper: Any) -> dict[str, Any]:
    """Return an object's public attributes, including the properties of a base written in C."""
    cls: type = type(wrapper)
    attrs = {
        name: peek_attribute(wrapper, name)
        for name, member in vars(native_base(cls)).items()
        if type(member) is GetSetDescriptorType
    }
    attrs |= peek_attribute(wrapper, "__dict__", default={})
    return {name: value for name, value in attrs.items() if not name.startswith("_")}
