"""Finds where the user's code draws from a global random generator without seeding it.

Only the user's code is examined. What a library draws rarely decides a result, like the initial
weights that a checkpoint replaces, and is not reported.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from types import CodeType, FunctionType
from typing import NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.bytecode import Use, statements_of

from .string_references import RANDOM_MODULES, library_uses

_DRAWING_FUNCTION = lazy_pattern(
    r"(numpy\.)?random\.(?!seed|default_rng|[gs]et_?(state|bit_))[a-z_]+"
    r"|torch\.(rand(n|int|perm)?(_like)?|normal|bernoulli|multinomial|poisson)"
)
_SEEDING_FUNCTION = lazy_pattern(r"\.(\w+_)?seed(_\w+)?$|(random|torch)\.set_?(rng_)?state$")


class Draw(NamedTuple):
    """A use of a global random generator, such as "numpy.random", and the code that makes it."""

    generator: str
    code: CodeType


class RandomUse(NamedTuple):
    """What some functions do with the global generators, which are named by their modules."""

    draws: list[Draw]
    seeded_generators: set[str]


def random_use_in(functions: Iterable[FunctionType]) -> RandomUse:
    """Return the global generators that these functions draw from, and those that they seed."""
    draws = []
    seeded = set[str]()
    for function in functions:
        code = function.__code__
        for use, library_object in library_uses(function):
            full_name = ".".join([library_object, *use.path])  # such as "numpy.random.rand"
            generators = [name for name in RANDOM_MODULES if full_name.startswith(f"{name}.")]

            if _SEEDING_FUNCTION().search(full_name):
                # A function of another library, such as `transformers.set_seed`, seeds them all.
                seeded.update(generators or RANDOM_MODULES)
            elif _DRAWING_FUNCTION().fullmatch(full_name):
                is_harmless = _is_only_for_sleep(use, code) or _passes_own_generator(code)
                if not is_harmless:
                    draws.append(Draw(generators[0], code))

    return RandomUse(draws, seeded)


def may_run(code: CodeType, mentioned_names: Collection[str]) -> bool:
    """Return False for a method that no code mentions, and that is not called implicitly."""
    owner, _, name = code.co_qualname.rpartition(".")
    is_method = bool(owner) and not owner.endswith(">")  # not ``f.<locals>``
    if not is_method:
        return True
    return name in mentioned_names or name.startswith(("__", "forward"))


def _passes_own_generator(code: CodeType) -> bool:
    """Return whether code passes ``generator=``, which keeps PyTorch from using the global one."""
    # The keywords of each call are stored as a tuple among the constants.
    return any(type(constant) is tuple and "generator" in constant for constant in code.co_consts)


def _is_only_for_sleep(draw: Use, code: CodeType) -> bool:
    """Return whether a random number only sets the length of a pause, as before a retry."""
    statements = statements_of(code)
    sleeps = [statement for statement in statements if "sleep" in statement.names_read]
    names_in_sleeps = {name for sleep in sleeps for name in sleep.names_read}

    drawing_statements = [statement for statement in statements if draw in statement.uses]
    if not drawing_statements:
        return False
    # Accept both ``sleep(random())`` and ``delay = random(); sleep(delay)``.
    return all(
        statement in sleeps or statement.variable in names_in_sleeps
        for statement in drawing_statements
    )
