"""Matches the arguments of a call to the function's parameters, to build a cache key from them."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from inspect import Parameter
from types import FunctionType, MethodType
from typing import Any, NamedTuple

from tiercluster.memoize.bugs import call_user_code
from tiercluster.memoize.code.forwarding import shifts_arguments
from tiercluster.memoize.code.origins import VARIADIC, signature_of
from tiercluster.memoize.hashing.stand_ins import StandsFor
from tiercluster.memoize.reach.variables import closure_of

_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


class ClassOf(NamedTuple):
    """The class of an ignored ``self``, which replaces the instance in the key."""

    cls: type


class Argument(NamedTuple):
    """One argument of a call.

    Attributes:
        position_or_keyword: What identifies the argument in the key.
        name: The name to show in messages.
        value: The value that was passed, or the default.
        default: The parameter's default, or `Parameter.empty`.
        is_matched: False if a wrapper hides which parameter gets the argument.
    """

    position_or_keyword: int | str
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

    ``Model.load(1)`` is given the class, but ``Model.load.invalidate(1)`` is not. Without this
    check, it would look for the result of a call that was never made.

    Raises:
        TypeError: The class is missing.
    """
    qualified_name = getattr(cached, "__qualname__", "")  # such as "Model.load"
    owner, _, name = qualified_name.rpartition(".")
    is_top_level_function = not owner
    if is_top_level_function or _begins_with_class(args, class_name=owner):
        return

    if _is_class_method(cached, owner, name):
        class_name = owner.rpartition(".")[2]
        raise TypeError(
            f"{class_name}.{name} is a classmethod, and Python does not pass the class to helpers "
            "such as invalidate(). Pass the class as the first argument, as in "
            f"{class_name}.{name}.invalidate({class_name}, ...)"
        )


def _begins_with_class(args: Sequence[Any], class_name: str) -> bool:
    """Return whether the first argument is the class with this qualified name, or a subclass."""
    # Avoid `isinstance` here: it reads `__class__`, which would make a lazy proxy load its object.
    if not args or not issubclass(type(args[0]), type):
        return False
    return any(base.__qualname__ == class_name for base in args[0].__mro__)


def _is_class_method(cached: Any, owner: str, name: str) -> bool:
    """Return whether the cached function ``<owner>.<name>`` is wrapped in `classmethod`."""
    if owner.endswith("<locals>"):  # it is defined in a function, not in a class
        return False

    # Look up a name such as "Model.load" without running descriptors.
    member: Any = sys.modules.get(cached.__module__)
    for attribute in f"{owner}.{name}".split("."):
        member = inspect.getattr_static(member, attribute, None)
    if member is not None:
        return isinstance(member, classmethod) and member.__func__ is cached

    # The class cannot be found by its name, so go by the name of the first parameter.
    parameter_names = signature_of(cached, follow_wrapped=True).parameters
    first_parameter = next(iter(parameter_names), None)
    return first_parameter == "cls"


class Parameters:
    """The parameters of one function.

    Calls are matched to the outermost signature: a decorator's wrapper may have other defaults than
    the function inside it, and can tell a positional argument from a keyword. The inner signature
    only lends its names to the wrapper's ``*args``.

    Attributes:
        names: The names of the parameters in both signatures.
    """

    def __init__(self, function: Callable[..., Any], ignored: Collection[str]) -> None:
        """Inspect the signature of a function, which other decorators may have wrapped.

        Raises:
            ValueError: The function cannot take one of the ``ignored`` arguments.
        """
        self._ignored = ignored

        # The signature of the outermost decorator's wrapper, to which calls are matched.
        self._wrapper_signature = signature_of(function, follow_wrapped=False)
        self._parameters = list(self._wrapper_signature.parameters.values())
        self._positions_or_keywords = [
            _position_or_keyword(parameter, i) for i, parameter in enumerate(self._parameters)
        ]
        self._names = [parameter.name for parameter in self._parameters]
        self._defaults = [parameter.default for parameter in self._parameters]
        self._are_all_positional = all(each.kind in _POSITIONAL for each in self._parameters)

        # The signature of the function inside all decorators.
        self._wrapped_signature = signature_of(function, follow_wrapped=True)
        inner_parameters = self._wrapped_signature.parameters.values()
        self._wrapped_names = [each.name for each in inner_parameters if each.kind in _POSITIONAL]
        # A decorator may add or remove arguments, as by calling ``f(session, *args)``.
        self._are_args_shifted = _has_shifting_wrapper(function)

        self.names = {*self._wrapper_signature.parameters, *self._wrapped_signature.parameters}

        # Reject a misspelled name in ``ignore``, unless the function takes ``**kwargs``.
        unknown_names = set(self._ignored) - self.names
        parameters = self._wrapped_signature.parameters.values()
        takes_any_keyword = any(each.kind is Parameter.VAR_KEYWORD for each in parameters)
        if unknown_names and not takes_any_keyword:
            raise ValueError(
                f"ignore= lists {min(unknown_names)!r}, which is not a parameter of the cached "
                "function; to leave a global or a helper function out of the key, use untracked="
            )

    def arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Argument]:
        """Return the arguments that belong in the key, including defaults.

        The result is the same for ``f(1)`` and ``f(x=1)``.

        Raises:
            TypeError: The arguments do not fit the signature.
        """
        is_each_passed_by_position = (
            not kwargs and self._are_all_positional and len(args) == len(self._parameters)
        )
        if is_each_passed_by_position:
            # Hot path: most cache hits come here, so skip the slow binding, and loop in C.
            arguments = list(
                map(Argument, self._positions_or_keywords, self._names, args, self._defaults)
            )
        else:
            arguments = self._bind_arguments(args, kwargs)

        if not self._ignored:
            return arguments

        kept = []
        for argument in arguments:
            if argument.name not in self._ignored:
                kept.append(argument)
            elif argument.name == "self":
                # The class stays in the key, because the method may call any code of that class.
                kept.append(argument._replace(value=ClassOf(type(argument.value))))
        return kept

    def with_defaults(self) -> list[Argument]:
        """Return an argument for each named parameter. Its value is the default, even if empty."""
        arguments = map(
            Argument, self._positions_or_keywords, self._names, self._defaults, self._defaults
        )
        return [
            argument
            for argument, parameter in zip(arguments, self._parameters, strict=True)
            if parameter.kind not in VARIADIC and argument.name not in self._ignored
        ]

    def left_out(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[str]:
        """Name the parameters for which a call passes no argument."""
        passed = self._wrapper_signature.bind(*args, **kwargs).arguments
        return [name for name in self._names if name not in passed]

    def _bind_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Argument]:
        """Match a call to the signature, with one result for each item of *args and **kwargs."""
        values = _bind_with_defaults(self._wrapper_signature, args, kwargs)

        arguments: list[Argument] = []
        for position, parameter in enumerate(self._parameters):
            name = parameter.name
            value = values[name]

            if parameter.kind not in VARIADIC:  # an ordinary parameter
                position_or_keyword = self._positions_or_keywords[position]
                arguments.append(Argument(position_or_keyword, name, value, parameter.default))
            elif name in self._ignored and self._has_own_variadics():
                continue  # For example, ``ignore=["kwargs"]`` leaves out all items of ``**kwargs``.
            elif parameter.kind is Parameter.VAR_KEYWORD:  # ``**kwargs``
                arguments += [Argument(keyword, keyword, item) for keyword, item in value.items()]
            else:  # ``*args``
                # If a decorator passes ``*args`` on unchanged, the items can be named after the
                # parameters of the function that it wraps.
                wrapped = self._wrapped_signature
                can_name_items = not self._are_args_shifted and fits(wrapped, args, kwargs)
                arguments += self._expand_star_args(
                    name, value, first_position=position, is_matched=can_name_items
                )
        return arguments

    def _has_own_variadics(self) -> bool:
        """Return whether ``*args`` and ``**kwargs`` are the function's own, not a decorator's.

        In a decorator's ``wrapper(*args, **kwargs)``, they hold every argument of the call.
        """
        return self._wrapper_signature == self._wrapped_signature

    def _expand_star_args(
        self, parameter_name: str, values: Sequence[Any], first_position: int, is_matched: bool
    ) -> list[Argument]:
        """Return one argument for each item of ``*args``.

        If a decorator passes them on unchanged (``is_matched``), they get the names of the wrapped
        function's parameters. Otherwise they are called ``args[0]``, ``args[1]`` and so on.
        """
        arguments = []
        for index, value in enumerate(values):
            position = first_position + index
            if is_matched and position < len(self._wrapped_names):
                name = self._wrapped_names[position]
            else:
                name = f"{parameter_name}[{index}]"
            arguments.append(Argument(position, name, value, is_matched=is_matched))
        return arguments

    def by_name(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return all arguments by parameter name, including the ignored ones."""
        inner_arguments = {}
        if fits(self._wrapped_signature, args, kwargs):
            inner_arguments = _bind_with_defaults(self._wrapped_signature, args, kwargs)
        return inner_arguments | _bind_with_defaults(self._wrapper_signature, args, kwargs)


def _position_or_keyword(parameter: Parameter, position: int) -> int | str:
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


def _bind_with_defaults(
    signature: inspect.Signature, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> dict[str, Any]:
    bound = call_user_code(signature.bind, *args, **kwargs)
    bound.apply_defaults()
    return bound.arguments


def _has_shifting_wrapper(function: Callable[..., Any]) -> bool:
    """Return whether any decorator around a function changes the positions of its arguments."""
    outermost_shifting = inspect.unwrap(function, stop=_shifts_positional_arguments)
    # If there is none, `unwrap` has returned the innermost function, which wraps nothing.
    return hasattr(outermost_shifting, "__wrapped__")


def _shifts_positional_arguments(wrapper: Any) -> bool:
    """Return whether a decorator's wrapper passes ``*args`` on at other positions.

    For example, a wrapper that calls ``f(session, *args)`` moves each argument one to the right.
    The caller's arguments then cannot be named after the parameters of ``f``.
    """
    # Find the function that runs when the wrapper is called. It may be a bound method.
    function: Any
    if _is_callable_object(wrapper):
        function = type(wrapper).__call__
    else:
        function = getattr(wrapper, "__func__", wrapper)

    if type(function) is not FunctionType:
        return False  # native code cannot be analyzed
    if isinstance(wrapper, StandsFor):
        return False  # this library's own wrappers pass arguments on unchanged

    code = function.__code__
    star_args_name = inspect.getargs(code).varargs
    if star_args_name is None:
        return False

    parameters_before_star = code.co_argcount
    if _is_callable_object(wrapper):
        parameters_before_star -= 1  # the caller does not pass ``self``

    # Find the attributes and closure variables in which the wrapper keeps what it wraps.
    variables = {**getattr(wrapper, "__dict__", {}), **closure_of(function)}
    wrapped_names = [name for name, value in variables.items() if value is wrapper.__wrapped__]
    return shifts_arguments(code, star_args_name, parameters_before_star, wrapped_names)


def _is_callable_object(wrapper: Any) -> bool:
    return type(wrapper) not in (FunctionType, MethodType)
