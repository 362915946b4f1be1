"""Gives a program the same random numbers, whether a cached function runs or hits the cache.

A global random generator is both an input and an output of a run that draws from it. So a hit
requires the generator's state from before the run, and then sets the state that the run left.

    the run has...                        a hit requires...         and afterwards...
    drawn from a seeded generator         the same state            sets the state that the run left
    drawn from an unseeded generator      an unseeded generator     does nothing
    seeded the generator, and then drawn  nothing                   sets the state that the run left
    only drawn jitter for a retry         nothing                   sets that state, if it has found
                                                                    the state that the run found

Jitter is repeated in that last way so that later calls find the states that they were stored for.
See docs/design/inputs.md#random-generators.
"""

from __future__ import annotations

import os
import random
import re
import sys
from collections.abc import Collection, Set
from enum import Enum, auto
from functools import lru_cache
from types import BuiltinMethodType, MethodType
from typing import Final, NamedTuple, cast

from tiercluster.memoize.code.libraries import is_library, read_or_empty
from tiercluster.memoize.code.origins import MAX_MODULES, file_of, globals_in
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.inputs import generators
from tiercluster.memoize.inputs.generators import OPAQUE_GENERATORS, UNSEEDED, Snapshot
from tiercluster.memoize.inputs.traces import STATE_BYTES, GeneratorChange, Input, Kind, Root
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.reach.random_draws import may_run

# These draw their pauses from Python's generator, as API clients do when they retry a request.
RETRY_LIBRARIES: Final = frozenset(("tenacity", "backoff", "stamina", "retry", "retrying"))
_RETRY_WORDS = re.compile(rb"(?i)retry|retries|backoff|jitter|reconnect")

# These libraries draw real samples from a generator, which a pause in the same run must not hide.
_SAMPLERS = {
    "random": ("networkx", "igraph", "faker", "nltk", "sympy", "polars", "torchvision", "deap"),
    "numpy.random": ("pandas", "scipy", "sklearn", "networkx", "skimage", "statsmodels"),
    "torch": ("torch",),
}


class Draws(NamedTuple):
    """What a run's use of the global generators adds to its result.

    Attributes:
        inputs: The states that a hit requires.
        changes: The states that a hit leaves behind.
        hidden_inputs: The uses that no hit could repeat.
    """

    inputs: list[Input]
    changes: list[GeneratorChange]
    hidden_inputs: list[HiddenInput]


class _Use(Enum):
    """How a run has used a global random generator."""

    NONE = auto()
    OWN_SEED = auto()  # it begins with ``random.seed(0)``, so a hit may find any state
    PAUSES = auto()  # only to vary the pauses between retries, so a hit may find any state
    AFFECTS_RESULT = auto()  # a hit must find the state that the run found


class DrawDetector:
    """Compares the global generators before and after one run. Create it right before the run."""

    def __init__(self) -> None:
        self._before = generators.take_snapshots()
        self._after: dict[str, Snapshot] = {}

    def stop(self) -> None:
        """Note the states in which the run has left the generators."""
        self._after = generators.take_snapshots()

    def describe(
        self, call: Call, *, used_by_hits: Collection[str], used_network: bool, is_batch: bool
    ) -> Draws:
        """Say what a cache hit must do about each global random generator that the run has used.

        If a function calls ``random.random()``, its result depends on the generator's state. So a
        hit must find the state that the run found, and leave the state that the run left.

        Args:
            call: The call, after its run.
            used_by_hits: The generators that inner cached calls depend on.
            used_network: Whether the run has talked to a server.
            is_batch: Whether the function is batched, so that each item has its own result.
        """
        draws = Draws(inputs=[], changes=[], hidden_inputs=[])

        # A run can depend on a generator without changing its state, as by ``random.getstate()``,
        # or through a hit of another cached function.
        used_without_change = set(used_by_hits)
        for code in call.reachable_code:
            used_without_change |= {read.generator for read in code.random_use.state_reads}
            for library in OPAQUE_GENERATORS.keys() & call.library_packages:
                if not code.names.read.isdisjoint(OPAQUE_GENERATORS[library].samplers):
                    used_without_change.add(library)

        for name, after in self._after.items():
            use = self._classify_use(call, name, used_without_change, used_network=used_network)
            if use is _Use.NONE:
                continue

            start_hash = None if use is _Use.OWN_SEED else _hash_of_state(self._before.get(name))
            if use is _Use.AFFECTS_RESULT:
                assert start_hash is not None
                _require_start_state(draws, name, start_hash, after, is_batch=is_batch)
            _require_end_state(draws, name, start_hash, after, is_batch=is_batch)
        return draws

    def _classify_use(
        self, call: Call, generator: str, used_without_change: Set[str], *, used_network: bool
    ) -> _Use:
        """Say how the run has used one global random generator."""
        seeded_first = call.reachable_code[0].seeded_generators  # by the cached function itself
        if generator in seeded_first or generator.partition(".")[0] in seeded_first:
            return _Use.OWN_SEED
        if generator in used_without_change:
            return _Use.AFFECTS_RESULT

        before = self._before.get(generator)  # None if the run has imported the module
        after = self._after[generator]
        has_moved = bool(after.state) if before is None else before.state != after.state
        if not has_moved:
            return _Use.NONE
        if _is_only_for_pauses(call, generator, used_network):
            return _Use.PAUSES
        return _Use.AFFECTS_RESULT


def _hash_of_state(snapshot: Snapshot | None) -> bytes:
    """Hash a generator's state. None stands for a generator that has not been imported yet."""
    digest = UNSEEDED if snapshot is None else snapshot.digest()
    return digest[:STATE_BYTES]


def _require_start_state(
    draws: Draws, generator: str, start: bytes, after: Snapshot, *, is_batch: bool
) -> None:
    """Add to ``draws`` that a hit must find a generator in the state with the hash ``start``."""
    draws.inputs.append(Input(Kind.GENERATOR, Root.NONE, os.fsencode(generator), b"", (start,)))

    # After draws from a seeded generator, a hit must leave the state that the run left. It cannot
    # if that state cannot be stored. It also cannot in a batch: an item's numbers depend on the
    # item's position, which is not in its key.
    was_seeded = start != UNSEEDED[:STATE_BYTES]
    if was_seeded and (is_batch or not after.pack()):
        unrepeatable_draw = HiddenInput(
            f"it draws from the seeded global generator of {generator}, and a cache hit could not "
            "repeat those draws",
            "Seed the generator in the function's first statement, or make sure that the draws "
            "cannot affect the result",
            name=f"seed:{generator}",
        )
        draws.hidden_inputs.append(unrepeatable_draw)


def _require_end_state(
    draws: Draws, generator: str, start: bytes | None, after: Snapshot, *, is_batch: bool
) -> None:
    """Add to ``draws`` that a hit must leave a generator in the state that the run left.

    That does not apply to an unseeded generator, whose state is arbitrary. Nor does it apply to a
    batch, whose items hit separately.
    """
    end_state = after.pack()  # empty if the state cannot be saved
    if end_state and after.is_seeded() and not is_batch:
        draws.changes.append(GeneratorChange(generator, start, end_state))


def _is_only_for_pauses(call: Call, generator: str, used_network: bool) -> bool:
    """Return whether a run has used a random generator only to vary its pauses (jitter).

    An example is ``time.sleep(random.random())`` before a retry. Such numbers do not affect the
    result, so the generator's state need not prevent a hit. If in doubt, the answer is False.
    """
    packages = call.library_packages
    if _has_own_draws(call, generator):
        return False
    if not packages.isdisjoint(_SAMPLERS.get(generator, ())):  # a library such as pandas samples
        return False

    if generator != "random":  # Libraries do not use other generators, like numpy's, for pauses.
        return _has_random_pause(call, generator)

    # Network clients and retry libraries take their pauses from Python's module `random`.
    uses_retry_library = not RETRY_LIBRARIES.isdisjoint(packages)
    may_have_paused = _has_random_pause(call, generator) or used_network or uses_retry_library
    if not may_have_paused:
        return False

    # No other library may seem to use `random` for more than pauses.
    libraries = filter(is_library, packages - RETRY_LIBRARIES - {"tiercluster"})
    return not any(_may_sample(library, module_count=len(sys.modules)) for library in libraries)


def _has_random_pause(call: Call, generator: str) -> bool:
    """Return whether the user's code takes the length of a pause from this generator."""
    return any(generator in code.random_use.pausing_generators for code in call.reachable_code)


@lru_cache(MAX_MODULES)
def _may_sample(library: str, module_count: int) -> bool:
    """Return whether a library has a module that uses `random`, and never speaks of retrying.

    Only loaded modules are searched, so another ``module_count`` repeats the search.
    """
    for name, module in sys.modules.copy().items():
        namespace = globals_in(module)
        if name.partition(".")[0] == library and any(map(_is_random, list(namespace.values()))):
            source = read_or_empty(file_of(namespace) or "")
            if not _RETRY_WORDS.search(source):
                return True
    return False


def _is_random(value: object) -> bool:
    """Return whether a value is the module `random`, or one of its functions."""
    if type(value) not in (MethodType, BuiltinMethodType):
        return value is random
    return cast("MethodType", value).__self__ is cast("MethodType", random.choice).__self__


def _has_own_draws(call: Call, generator: str) -> bool:
    """Return whether the user's code draws from a generator, other than for a pause."""
    # The key covers all methods of a class, but a method that is never mentioned does not run.
    mentioned_names = {
        name for code in call.reachable_code for name in code.names.possible_attributes
    }
    mentioned_names.add(getattr(call.reachable_code[0].origin.root, "__name__", ""))

    return any(
        draw.generator == generator and may_run(draw.code, mentioned_names)
        for code in call.reachable_code
        for draw in code.random_use.draws
    )
