"""Finds what the user's code does with the global random generators.

A run shows *that* a generator's state has changed. Only the code shows why: whether the function
has seeded the generator itself, or has only drawn the length of a pause before a retry.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.bytecode import Use, analyze, statements_of
from tiercluster.memoize.code.origins import innermost, is_user_code

from .string_references import RANDOM_MODULES, library_uses
from .uses import static_attribute

MAX_HELPER_DEPTH: Final = 3  # of calls in which a function's seeding is looked for

_DRAWING_FUNCTION = lazy_pattern(
    r"(numpy\.)?random\.(?!seed|default_rng|[gs]et_?(state|bit_))[a-z_]+"
    r"|torch\.(rand(n|int|perm)?(_like)?|normal|bernoulli|multinomial|poisson)"
)
_SEEDS_OWN_GENERATOR = lazy_pattern(r"(numpy\.)?random\.seed|torch(\.random)?\.manual_seed")
_SEEDS_ALL_GENERATORS = lazy_pattern(r"[\w.]+\.(set_seed|seed_everything)")
# These do not draw, so they may come before the seeding.
_PREPARATION = lazy_pattern(r"(os|sys|time|logging|pathlib|torch\.(cuda|backends))\b.*")


class Draw(NamedTuple):
    """A use of a global random generator, such as "numpy.random", and the code that makes it."""

    generator: str
    code: CodeType


class RandomUse(NamedTuple):
    """The draws that some functions make themselves.

    Attributes:
        draws: Those that may affect a result.
        pausing_generators: The generators from which they draw the length of a pause.
    """

    draws: list[Draw]
    pausing_generators: set[str]


def random_use_in(functions: Sequence[FunctionType]) -> RandomUse:
    """Return the global generators that these functions draw from, and for what purpose."""
    names_in_pauses = {name for function in functions for name in _names_in_pauses(function)}

    random_use = RandomUse(draws=[], pausing_generators=set())
    for function in functions:
        code = function.__code__
        for use, full_name in _named_library_uses(function):
            generator = _generator_behind(full_name)
            if generator is None or not _DRAWING_FUNCTION().fullmatch(full_name):
                continue

            # The first is so for the helper in ``sleep(backoff(attempt))``.
            if code.co_name in names_in_pauses or _is_only_for_sleep(use, code):
                random_use.pausing_generators.add(generator)
            else:
                random_use.draws.append(Draw(generator, code))
    return random_use


def generators_seeded_first(function: Any) -> set[str]:
    """Return the generators that each run of a function seeds before it can draw from them.

    The result of such a function does not depend on the state in which it finds those generators.
    """
    seeded = set[str]()
    for full_name in _first_library_uses(innermost(function), MAX_HELPER_DEPTH):
        if full_name is None:
            break

        generator = _generator_behind(full_name)
        if generator is not None and _SEEDS_OWN_GENERATOR().fullmatch(full_name):
            seeded.add(generator)
        elif _SEEDS_ALL_GENERATORS().fullmatch(full_name):
            seeded.update(RANDOM_MODULES)
        elif not _PREPARATION().fullmatch(full_name):
            break  # Any other function of a library may draw.
    return seeded


def _first_library_uses(function: Any, depth: int) -> Iterator[str | None]:
    """Yield the library functions that each run uses, in order, also through the user's helpers.

    None stands for a step that may draw unseen: a branch, or a method of some object.
    """
    if type(function) is not FunctionType or depth == 0:
        yield None
        return

    library_names = dict(_named_library_uses(function))
    for action, always_runs in analyze(function.__code__).events:
        if not isinstance(action, Use):
            continue

        value = function.__globals__.get(action.name) if action.is_global else None
        helper = static_attribute(value, action.path)
        if action in library_names:
            yield library_names[action] if always_runs else None
        elif always_runs and _is_user_function(helper):
            yield from _first_library_uses(innermost(helper), depth - 1)
        elif callable(helper) or (action.path and not action.is_global):
            yield None


def _is_user_function(thing: Any) -> bool:
    function = innermost(thing) if callable(thing) else None
    return type(function) is FunctionType and is_user_code(function)


def _named_library_uses(function: FunctionType) -> Iterator[tuple[Use, str]]:
    """Yield each use of a library in a function, with a name such as "numpy.random.rand"."""
    for use, library_object in library_uses(function):
        yield use, ".".join([library_object, *use.path])


def _generator_behind(function_name: str) -> str | None:
    """Return the module whose global generator a function uses, such as "numpy.random", if any."""
    for module in RANDOM_MODULES:
        if function_name.startswith(f"{module}."):
            return module
    return None


def may_run(code: CodeType, mentioned_names: Collection[str]) -> bool:
    """Return False for a method that no code mentions, and that is not called implicitly."""
    owner, _, name = code.co_qualname.rpartition(".")
    is_method = bool(owner) and not owner.endswith(">")  # not ``f.<locals>``
    if not is_method:
        return True
    return name in mentioned_names or name.startswith(("__", "forward"))


def _names_in_pauses(function: FunctionType) -> set[str]:
    """Return the variables and helpers from which a function computes the length of a pause."""
    if "sleep" not in analyze(function.__code__).names_read:
        return set()

    # Accept both ``sleep(backoff())`` and ``delay = backoff(); sleep(delay)``.
    names = set[str]()
    for statement in reversed(statements_of(function.__code__)):
        if "sleep" in statement.names_read or statement.variable in names:
            names |= statement.names_read
    return names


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
