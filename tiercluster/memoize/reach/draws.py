"""Finds where the user's code draws from a global random generator without seeding it.

Only the code is read. What a library draws mostly decides no result, like the initial weights that
a checkpoint replaces, and is not reported.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Iterator
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType
from typing import Any, NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.bytecode import Use, analyze, statements_of
from tiercluster.memoize.code.origins import globals_in, is_users

from .imports import closure_of

_GENERATORS = ("random", "numpy.random", "torch")
_DRAW = lazy_pattern(
    r"(numpy\.)?random\.(?!seed|default_rng|[gs]et_?(state|bit_))[a-z_]+"
    r"|torch\.(rand(n|int|perm)?(_like)?|normal|bernoulli|multinomial|poisson)"
)
_SEEDING = lazy_pattern(r"\.(\w+_)?seed(_\w+)?$|(random|torch)\.set_?(rng_)?state$")


class Draws(NamedTuple):
    """What some functions do with the global generators, which are named by their modules.

    Attributes:
        drawn: Each generator that is drawn from, with the code that does so.
        seeded: The generators that are seeded.
    """

    drawn: list[tuple[str, CodeType]]
    seeded: set[str]


def draws_in(functions: Iterable[FunctionType]) -> Draws:
    """Return the global generators that these functions draw from, and those that they seed."""
    found = Draws([], set())
    for function in functions:
        code = function.__code__
        for use, name in _library_names(function):
            named = [module for module in _GENERATORS if name.startswith(f"{module}.")]
            if _SEEDING().search(name):
                found.seeded.update(named or _GENERATORS)  # as `transformers.set_seed` seeds all
            elif _DRAW().fullmatch(name) and not (_is_jitter(use, code) or _passes_generator(code)):
                found.drawn.append((named[0], code))
    return found


def may_run(code: CodeType, words: Collection[str]) -> bool:
    """Return False for a method that is not among ``words``, and is not called implicitly."""
    owner, _, name = code.co_qualname.rpartition(".")
    is_method = bool(owner) and not owner.endswith(">")
    return not is_method or name in words or name.startswith(("__", "forward"))


def _library_names(function: FunctionType) -> Iterator[tuple[Use, str]]:
    """Yield each use of a library with its full name, such as ``numpy.random.rand``."""
    code = analyze(function.__code__)
    local = {name: _name_of(value) for name, value in closure_of(function).items()}
    for statement in code.imports:
        module = statement.module if statement.is_from else statement.module.partition(".")[0]
        local[statement.variable] = ".".join((module, *statement.path))
    for use in code.uses:
        start = local.get(use.name)
        if use.is_global:
            start = _name_of(function.__globals__.get(use.name))
        if start:
            yield use, ".".join((start, *use.path))


def _name_of(value: Any) -> str:
    """Return the full name of a library's module or function; empty for other values."""
    if known := globals_in(value):
        return "" if is_users(value) else str(known.get("__name__"))
    if type(value) is FunctionType:
        return "" if is_users(value) else f"{value.__module__}.{value.__name__}"
    if type(value) in (BuiltinFunctionType, MethodType) or "cython" in type(value).__name__:
        name = getattr(value, "__name__", "")
        for module in _GENERATORS:
            if globals_in(sys.modules.get(module)).get(name) is value:
                return f"{module}.{name}"
    return ""


def _passes_generator(code: CodeType) -> bool:
    """Return whether code has the keyword by which PyTorch takes a generator of the caller's."""
    return any(type(names) is tuple and "generator" in names for names in code.co_consts)


def _is_jitter(draw: Use, code: CodeType) -> bool:
    """Return whether a draw only sets the length of a pause, as before a retry."""
    statements = statements_of(code)
    pauses = [statement for statement in statements if "sleep" in statement.words]
    lengths = {word for pause in pauses for word in pause.words}
    drawing = [statement for statement in statements if draw in statement.uses]
    return bool(drawing) and all(
        statement in pauses or statement.variable in lengths for statement in drawing
    )
