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
from tiercluster.memoize.code.lazy_imports import read_global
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
_TAKES_NO_NUMBER = lazy_pattern(r"(os|sys|time|logging|pathlib|torch\.(cuda|backends))\b.*")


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
    """Find where these functions use a global random generator, and for what purpose.

    To *draw* is to take a random number, as ``random.random()`` does. A draw may affect the result,
    unless it only sets the length of a pause, as in ``sleep(random())``.
    """
    random_use = RandomUse(draws=[], pausing_generators=set(), state_reads=[])
    for function in functions:
        code = function.__code__
        for use, full_name in _library_uses_with_names(function):
            generator = _generator_behind(full_name)
            if generator is None:
                continue

            if _READS_STATE().fullmatch(full_name):  # such as "random.getstate"
                random_use.state_reads.append(Draw(generator, code))
            if not _DRAWING_FUNCTION().fullmatch(full_name):
                continue

            if _is_only_for_pauses(use, code, functions):
                random_use.pausing_generators.add(generator)
            else:
                random_use.draws.append(Draw(generator, code))
    return random_use


def generators_seeded_first(function: Any) -> set[str]:
    """Return the random generators that a function always seeds before it takes any number.

    If a function begins with ``random.seed(0)``, its result does not depend on the generator's
    earlier state. We go through its calls in order, until we come to one that may take a number.
    """
    seeded = set[str]()
    for full_name in _certain_library_calls(innermost(function), MAX_HELPER_DEPTH):
        if full_name is None:
            break  # We cannot tell what this call does, so it may take a number.

        generators = _generators_seeded_by(full_name)
        if not generators and not _TAKES_NO_NUMBER().fullmatch(full_name):
            break  # Any function of a library may take a number, unless it is known not to.
        seeded.update(generators)
    return seeded


def _generators_seeded_by(function_name: str) -> Collection[str]:
    """Return the generators that a library's function, such as "random.seed", seeds."""
    generator = _generator_behind(function_name)
    if generator is not None and _SEEDS_OWN_GENERATOR().fullmatch(function_name):
        return [generator]
    if function_name.startswith("faker.") and function_name.endswith("Faker.seed"):
        return ["faker"]
    if _SEEDS_ALL_GENERATORS().fullmatch(function_name):  # such as "lightning.seed_everything"
        return RANDOM_MODULES
    return []


def _certain_library_calls(function: Any, remaining_depth: int) -> Iterator[str | None]:
    """Yield the names of the library functions that a function calls, in order.

    For ``random.seed(0); x = random.random()``, yield "random.seed" and then "random.random".
    Yield None for a call that we are unsure about, such as one under an ``if``.

    The calls in the user's helper functions are included, down to ``remaining_depth`` levels.
    """
    if type(function) is not FunctionType or remaining_depth == 0:
        yield None
        return

    library_names = dict(_library_uses_with_names(function))
    for use, always_runs in analyze(function.__code__).events:
        if not isinstance(use, Use):
            continue  # an import statement

        if use in library_names:
            # In ``seed(randint(0, 9))``, ``seed`` is named first, but ``randint`` runs first.
            is_certain = always_runs and not _has_draw_in_statement(use, function, library_names)
            yield library_names[use] if is_certain else None
            continue

        # Follow a helper of the user's that is always called. We cannot tell what any other call
        # does. Reading plain data yields nothing.
        global_value = read_global(function.__globals__, use.name) if use.is_global else None
        callee = static_attribute(global_value, use.attribute_path)
        may_call_method_of_local = bool(use.attribute_path) and not use.is_global  # ``model.fit``
        if always_runs and _is_user_function(callee):
            yield from _certain_library_calls(innermost(callee), remaining_depth - 1)
        elif callable(callee) or may_call_method_of_local:
            yield None


def _has_draw_in_statement(
    use: Use, function: FunctionType, library_names: Mapping[Use, str]
) -> bool:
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


def _library_uses_with_names(function: FunctionType) -> Iterator[tuple[Use, str]]:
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
    """Return whether a random number only sets the length of a pause, as before a retry.

    Args:
        draw: The place where the number is taken, such as the ``random()`` in ``sleep(random())``.
        code: The function that takes the number.
        functions: All of the user's functions that the cached call may run.
    """

    def is_the_draw(use: Use) -> bool:
        return use == draw

    if not _uses_in_own_body(code, is_the_draw):
        return False  # we cannot follow a number that is taken in a nested function
    if only_pauses_or_prints(code, is_the_draw):
        return True

    # The code may also return the number, like ``backoff`` in ``sleep(backoff(attempt))``.
    is_at_most_returned = only_pauses_or_prints(code, is_the_draw, may_return=True)
    return is_at_most_returned and _callers_only_pause(code.co_name, functions)


def _callers_only_pause(function_name: str, functions: Sequence[FunctionType]) -> bool:
    """Return whether a function has callers, and all of them only sleep for or print its result."""

    def is_the_call(use: Use) -> bool:
        return use.last_name == function_name

    all_codes = [function.__code__ for function in functions]
    callers = [code for code in all_codes if any(map(is_the_call, analyze(code).uses))]
    return bool(callers) and all(
        _uses_in_own_body(caller, is_the_call) and only_pauses_or_prints(caller, is_the_call)
        for caller in callers
    )


def _uses_in_own_body(code: CodeType, is_wanted: Callable[[Use], bool]) -> bool:
    """Return whether some code has such a use, and none in a lambda or another nested function."""
    nested = [constant for constant in code.co_consts if type(constant) is CodeType]
    if any(is_wanted(use) for each in nested for use in analyze(each).uses):
        return False
    return any(is_wanted(use) for statement in statements_of(code) for use in statement.uses)
