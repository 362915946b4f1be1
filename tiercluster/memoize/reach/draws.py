"""Finds where the user's code draws from a global random generator without seeding it.

Only the code is read. What a library draws mostly decides no result, like the initial weights that
a checkpoint replaces, and is not reported.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from types import CodeType, FunctionType
from typing import NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.bytecode import Use, statements_of

from .texts import GENERATORS, library_uses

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
        for use, start in library_uses(function):
            name = ".".join((start, *use.path))
            named = [module for module in GENERATORS if name.startswith(f"{module}.")]
            if _SEEDING().search(name):
                found.seeded.update(named or GENERATORS)  # as `transformers.set_seed` seeds all
            elif _DRAW().fullmatch(name) and not (_is_jitter(use, code) or _passes_generator(code)):
                found.drawn.append((named[0], code))
    return found


def may_run(code: CodeType, words: Collection[str]) -> bool:
    """Return False for a method that is not among ``words``, and is not called implicitly."""
    owner, _, name = code.co_qualname.rpartition(".")
    is_method = bool(owner) and not owner.endswith(">")
    return not is_method or name in words or name.startswith(("__", "forward"))


def _passes_generator(code: CodeType) -> bool:
    """Return whether code has the keyword by which PyTorch takes a generator of the caller's."""
    return any(type(names) is tuple and "generator" in names for names in code.co_consts)


def _is_jitter(draw: Use, code: CodeType) -> bool:
    """Return whether a draw only sets the length of a pause, as before a retry."""
    statements = statements_of(code)
    pauses = [statement for statement in statements if "sleep" in statement.names_read]
    lengths = {word for pause in pauses for word in pause.names_read}
    drawing = [statement for statement in statements if draw in statement.uses]
    only_pause = (statement in pauses or statement.variable in lengths for statement in drawing)
    return bool(drawing) and all(only_pause)
