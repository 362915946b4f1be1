"""Finds what the user's code does with the global random generators.

To *draw* is to take a random number from a generator, as ``random.random()`` does.

A run shows *that* a generator's state has changed. Only the code shows why: whether the function
has seeded the generator itself, or has only drawn the length of a pause before a retry.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.bytecode import analyze, statements_of
from tiercluster.memoize.code.flows import only_pauses_or_prints
from tiercluster.memoize.code.origins import innermost, is_user_code
from tiercluster.memoize.code.variable_uses import Use
from tiercluster.memoize.inputs.generators import OPAQUE_GENERATORS

from .string_references import RANDOM_MODULES, library_uses
from .uses import static_attribute

MAX_HELPER_DEPTH: Final = 3  # of calls in which a function's seeding is looked for

_DRAWING_FUNCTION = lazy_pattern(
    r"(numpy\.)?random\.(?!seed|default_rng|[gs]et_?(state|bit_))[a-z_]+"
    r"|torch\.(rand(n|int|perm)?(_like)?|normal|bernoulli|multinomial|poisson)"
)
_READS_STATE = lazy_pattern(
    r"(numpy\.)?random\.get_?state|torch(\.random)?\.(get_rng_state|initial_seed|fork_rng)"
)
_SEEDS_OWN_GENERATOR = lazy_pattern(
    r"(numpy\.)?random\.seed|torch(\.random)?\.manual_seed"
    r"|(polars|cv2|tensorflow)\.[\w.]*(set_random_seed|setRNGSeed|set_seed)"
)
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
        state_reads: The places where they read a generator's state. They may draw and then put
            that state back, so that comparing the states around a run would show nothing.
    """

    draws: list[Draw]
    pausing_generators: set[str]
    state_reads: list[Draw]


def random_use_in(functions: Sequence[FunctionType]) -> RandomUse:
    """Return the global generators that these functions draw from, and for what purpose."""
    random_use = RandomUse(draws=[], pausing_generators=set(), state_reads=[])
    for function in functions:
        code = function.__code__
        for use, full_name in _named_library_uses(function):
            generator = _generator_behind(full_name)
            if generator is None:
                continue

            if _READS_STATE().fullmatch(full_name):  # such as "random.getstate"
                random_use.state_reads.append(Draw(generator, code))
            if not _DRAWING_FUNCTION().fullmatch(full_name):
                continue

            if _is_only_for_pauses(use, code, functions):
                # As in ``sleep(random())``, which cannot affect a result.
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
            break  # The analysis cannot tell what happens next, so the function may draw here.

        generator = _generator_behind(full_name)
        if generator is not None and _SEEDS_OWN_GENERATOR().fullmatch(full_name):
            seeded.add(generator)
        elif _SEEDS_ALL_GENERATORS().fullmatch(full_name):
            seeded.update(RANDOM_MODULES)
        elif not _PREPARATION().fullmatch(full_name):
            break  # Any other function of a library may draw.
    return seeded


def _first_library_uses(function: Any, depth: int) -> Iterator[str | None]:
    """Yield the names of the library functions that every run of a function calls, in order.

    The user's helper functions are followed, down to ``depth`` levels. None is yielded for a step
    that may draw a number without our knowing, such as a conditional call or an unknown method.
    """
    if type(function) is not FunctionType or depth == 0:
        yield None
        return

    library_names = dict(_named_library_uses(function))
    for action, always_runs in analyze(function.__code__).events:
        if not isinstance(action, Use):
            continue

        if action in library_names:
            # In ``seed(randint(0, 9))``, the draw happens first, although ``seed`` is listed first.
            statement_draws = _has_draw_beside(action, function, library_names)
            yield library_names[action] if always_runs and not statement_draws else None
            continue

        global_value = function.__globals__.get(action.name) if action.is_global else None
        callee = static_attribute(global_value, action.attribute_path)
        may_be_method_of_local = bool(action.attribute_path) and not action.is_global
        if always_runs and _is_user_function(callee):
            yield from _first_library_uses(innermost(callee), depth - 1)
        elif callable(callee) or may_be_method_of_local:
            yield None


def _has_draw_beside(use: Use, function: FunctionType, library_names: Mapping[Use, str]) -> bool:
    """Return whether a statement with this use also draws a random number."""
    return any(
        _DRAWING_FUNCTION().fullmatch(library_names.get(other, ""))
        for statement in statements_of(function.__code__)
        if use in statement.uses
        for other in statement.uses
    )


def _is_user_function(thing: Any) -> bool:
    function = innermost(thing) if callable(thing) else None
    return type(function) is FunctionType and is_user_code(function)


def _named_library_uses(function: FunctionType) -> Iterator[tuple[Use, str]]:
    """Yield each use of a library in a function, with a name such as "numpy.random.rand"."""
    for use, library_object in library_uses(function):
        yield use, ".".join([library_object, *use.attribute_path])


def _generator_behind(function_name: str) -> str | None:
    """Return the module whose global generator a function uses, such as "numpy.random", if any."""
    for module in (*RANDOM_MODULES, *OPAQUE_GENERATORS):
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


def _is_only_for_pauses(draw: Use, code: CodeType, functions: Sequence[FunctionType]) -> bool:
    """Return whether a random number only sets the length of a pause, as before a retry."""

    def is_the_draw(use: Use) -> bool:
        return use == draw

    def calls_this_code(use: Use) -> bool:
        last_name = use.attribute_path[-1] if use.attribute_path else use.name
        return last_name == code.co_name

    if not _uses_in_own_body(code, is_the_draw):
        return False  # a number that is drawn in a nested function cannot be followed
    if only_pauses_or_prints(code, is_the_draw):
        return True

    # The code may return the number, like ``backoff`` in ``sleep(backoff(attempt))``. Then all of
    # its callers must use the result only for pauses.
    all_codes = [function.__code__ for function in functions]
    callers = [other for other in all_codes if any(map(calls_this_code, analyze(other).uses))]
    if not callers or not only_pauses_or_prints(code, is_the_draw, may_return=True):
        return False
    return all(
        _uses_in_own_body(caller, calls_this_code)
        and only_pauses_or_prints(caller, calls_this_code)
        for caller in callers
    )


def _uses_in_own_body(code: CodeType, is_wanted: Callable[[Use], bool]) -> bool:
    """Return whether some code has such a use, and none in a lambda or another nested function."""
    nested = [constant for constant in code.co_consts if type(constant) is CodeType]
    if any(is_wanted(use) for each in nested for use in analyze(each).uses):
        return False
    return any(is_wanted(use) for statement in statements_of(code) for use in statement.uses)
