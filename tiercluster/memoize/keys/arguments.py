"""The arguments of a call, matched to the function's parameters, without the ignored ones."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from inspect import Parameter
from itertools import pairwise
from types import FunctionType, MethodType
from typing import Any, NamedTuple

from tiercluster.memoize.bugs import call_user_code
from tiercluster.memoize.code.bytecode import Use, analyze, shifts_arguments
from tiercluster.memoize.code.origins import signature_of
from tiercluster.memoize.hashing.fingerprints import StandsFor
from tiercluster.memoize.reach.variables import closure_of

_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)

_GENERATORS = ("default_rng", "RandomState", "Random", "SeedSequence", "seed")


class Argument(NamedTuple):
    """One argument of a call.

    Attributes:
        slot: The position or keyword that identifies the argument in the key.
        name: The name to show in messages.
        value: The value that was passed, or the default.
        default: The parameter's default, or `Parameter.empty`.
        is_matched: False if a wrapper hides which parameter gets the argument.
    """

    slot: int | str
    name: str
    value: Any
    default: Any = Parameter.empty
    is_matched: bool = True


def checked_names(option: str, names: Any) -> tuple[str, ...]:
    """Return the value of an option that lists names. Raise TypeError if it is anything else."""
    if not isinstance(names, list | tuple | set) or any(type(name) is not str for name in names):
        raise TypeError(f"{option} must be a list of names, not {names!r}")
    return tuple(names)


def is_generator(function: Callable[..., Any]) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def require_class(cached: Any, args: Sequence[Any]) -> None:
    """Check that the arguments of a cached class method begin with its class.

    Since Python 3.13, `classmethod` binds only the call itself. ``Model.load.invalidate(1)`` gets
    no class, and would look for the result of a call that was never made.

    Raises:
        TypeError: The class is missing.
    """
    owner, _, name = getattr(cached, "__qualname__", "").rpartition(".")
    # `isinstance` would read `__class__`, and so load a lazy object.
    classes = args[0].__mro__ if args and issubclass(type(args[0]), type) else ()
    if not owner or any(kind.__qualname__ == owner for kind in classes):
        return
    if _is_class_method(cached, owner, name):
        owner = owner.rpartition(".")[2]
        raise TypeError(
            f"{owner}.{name} is a classmethod, and Python passes the class only to its calls: "
            f"name the class first, as in {owner}.{name}.invalidate({owner}, ...)"
        )


def _is_class_method(cached: Any, owner: str, name: str) -> bool:
    """Return whether a cached function is wrapped in `classmethod`.

    If its class cannot be found by name, a first parameter named ``cls`` decides.
    """
    if owner.endswith("<locals>"):
        return False
    found: Any = sys.modules.get(cached.__module__)
    for step in (*owner.split("."), name):
        found = inspect.getattr_static(found, step, None)
    if found is not None:
        return isinstance(found, classmethod) and found.__func__ is cached
    return list(signature_of(cached, follow_wrapped=True).parameters)[:1] == ["cls"]


class Parameters:
    """The parameters of one function.

    Calls are matched to the outermost signature: a decorator's wrapper may have other defaults than
    the function inside it, and can tell a positional argument from a keyword. The inner signature
    only lends its names to the wrapper's ``*args``.
    """

    def __init__(self, function: Callable[..., Any], ignored: Collection[str]) -> None:
        """Inspect the function's signature.

        Raises:
            ValueError: The function cannot take one of the ``ignored`` arguments.
        """
        self._outer = signature_of(function, follow_wrapped=False)
        self._inner = signature_of(function, follow_wrapped=True)
        self._listed = list(self._outer.parameters.values())
        self._ignored = ignored
        self._slots = [_slot_of(parameter, at) for at, parameter in enumerate(self._listed)]
        self._names = list(self._outer.parameters)
        self._defaults = [parameter.default for parameter in self._listed]
        inner = self._inner.parameters.values()
        self._inner_names = [parameter.name for parameter in inner if parameter.kind in _POSITIONAL]
        self._is_shifted = hasattr(inspect.unwrap(function, stop=_shifts), "__wrapped__")
        self._is_simple = all(parameter.kind in _POSITIONAL for parameter in self._listed)
        self.names = {*self._outer.parameters, *self._inner.parameters}
        takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in inner)
        if not takes_any and (unknown := set(ignored) - self.names):
            raise ValueError(
                f"ignore names {min(unknown)!r}, which is not an argument; "
                "for a global or a helper, use untracked="
            )

    def arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Argument]:
        """Return the arguments that belong in the key, including defaults.

        The result is the same for ``f(1)`` and ``f(x=1)``. An ignored ``self`` is replaced by its
        class, because the method may call any code of that class.

        Raises:
            TypeError: The arguments do not fit the signature.
        """
        values = args
        if kwargs or not self._is_simple or len(args) != len(self._listed):
            values = list(_bound(self._outer, args, kwargs).values())
        elif not self._ignored:  # the usual call
            return list(map(Argument, self._slots, self._names, args, self._defaults))
        found: list[Argument] = []
        for at, (parameter, value) in enumerate(zip(self._listed, values, strict=True)):
            name = parameter.name
            kind = parameter.kind
            default = parameter.default
            if kind is not parameter.VAR_POSITIONAL and kind is not parameter.VAR_KEYWORD:
                found.append(Argument(self._slots[at], name, value, default))
            elif name in self._ignored and self._outer == self._inner:
                continue
            elif kind is parameter.VAR_KEYWORD:
                found += [Argument(keyword, keyword, item) for keyword, item in value.items()]
            else:
                is_matched = not self._is_shifted and fits(self._inner, args, kwargs)
                names = dict(enumerate(self._inner_names)) if is_matched else {}
                found += [
                    Argument(i, names.get(i, f"{name}[{i - at}]"), item, is_matched=is_matched)
                    for i, item in enumerate(value, at)
                ]
        if not self._ignored:
            return found
        return [
            argument._replace(value=ClassOf(type(argument.value)))
            if argument.name in self._ignored
            else argument
            for argument in found
            if argument.name not in self._ignored or argument.name == "self"
        ]

    def by_name(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return all arguments by parameter name, including the ignored ones."""
        inner = _bound(self._inner, args, kwargs) if fits(self._inner, args, kwargs) else {}
        return inner | _bound(self._outer, args, kwargs)


def _slot_of(parameter: Parameter, position: int) -> int | str:
    """Return what identifies a parameter in the key: its position if required, else its name.

    So a required parameter can be renamed, and an optional one inserted.
    """
    is_required = parameter.default is Parameter.empty and parameter.kind in _POSITIONAL
    return position if is_required else f"={parameter.name}"


def fits(signature: inspect.Signature, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """Return whether a function with this signature takes these arguments."""
    try:
        signature.bind(*args, **kwargs)
    except TypeError:
        return False
    return True


class ClassOf(NamedTuple):
    """The class of an ignored ``self``, which replaces the instance in the key."""

    kind: type


def seed_parameters(function: Any) -> frozenset[str]:
    """Return the local names that a function uses as seeds, as in ``default_rng(seed)``."""
    if not isinstance(function, FunctionType):
        return frozenset()
    uses = [event for event, _ in analyze(function.__code__).events if isinstance(event, Use)]
    return frozenset(
        seed.name
        for maker, seed in pairwise(uses)
        if (maker.name, *maker.path)[-1] in _GENERATORS and not seed.is_global and not seed.path
    )


def _shifts(wrapper: Any) -> bool:
    """Return whether a decorator's wrapper passes ``*args`` on at other positions.

    An example is a wrapper that calls ``f(session, *args)``.
    """
    is_object = type(wrapper) not in (FunctionType, MethodType)
    function = type(wrapper).__call__ if is_object else getattr(wrapper, "__func__", wrapper)
    if type(function) is not FunctionType or isinstance(wrapper, StandsFor):
        return False
    code = function.__code__
    held = {**getattr(wrapper, "__dict__", {}), **closure_of(function)}
    wrapped = [name for name, value in held.items() if value is wrapper.__wrapped__]
    rest = inspect.getargs(code).varargs
    return rest is not None and shifts_arguments(code, rest, code.co_argcount - is_object, wrapped)


def _bound(
    signature: inspect.Signature, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    bound = call_user_code(signature.bind, *args, **kwargs)
    bound.apply_defaults()
    return bound.arguments
