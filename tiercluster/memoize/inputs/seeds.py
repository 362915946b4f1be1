"""Tells whether the program has seeded the generator of Python's `random` module.

Unlike NumPy and PyTorch, `random` keeps no record of that, and wrapping `random.seed` would miss
``from random import seed``. But the generator's state shows it:

- Python fills a new state from a *key*, which it repeats to 624 words. The operating system
  provides 624 different words, but a seed has only a few. The filling can be undone, so a state
  from which nothing has been drawn yet shows whether its key repeats.
- From then on, the generator is unseeded for as long as its numbers continue that same sequence.
- Any other state counts as seeded, which can only cause a miss.

Source: M. Matsumoto and T. Nishimura: Mersenne Twister. ACM TOMACS 8(1), 1998, and
``init_by_array`` in their revision of 2002. Python promises that seeding will not change.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Final
from weakref import WeakKeyDictionary

from tiercluster.platforms.portable import system

WORDS: Final = 624  # in the state, and in each block of numbers that it yields
CHUNK_BYTES: Final = 2**15
# If more numbers are drawn between two checks, the generator counts as seeded, which is safe.
MAX_CHUNKS: Final = 256
SAMPLE_BYTES: Final = 16  # of the next numbers, which identify a position in a sequence

_TOP_BIT = 0x80000000
_WORD = 0xFFFFFFFF

# The multipliers in the two passes of ``init_by_array``.
_FIRST_PASS_FACTOR = 1664525
_SECOND_PASS_FACTOR = 1566083941
# Both passes end by changing the first few words again, so those cannot be recovered.
_FIRST_RECOVERABLE_INDEX = 3

State = tuple[Any, ...]  # as from `random.getstate`


class SeedDetector:
    """Follows one generator from the first state that we see of it."""

    def __init__(self, first_state: State) -> None:
        self._unchecked_first_state: State | None = first_state  # checking it would slow imports
        self._unseeded_state: State | None = None  # a recent one; None once there was a seed
        self._latest_answer: tuple[State, bool] | None = None

    def is_seeded(self, state: State) -> bool:
        """Return whether a recent state of the generator comes from a seed."""
        latest = self._latest_answer
        if latest is None or latest[0] != state:
            latest = self._latest_answer = (state, self._detect_seed(state))
        return latest[1]

    def _detect_seed(self, state: State) -> bool:
        """Return whether the generator's state results from a seed that the program has set.

        An unseeded state is remembered, so that later states can be recognized as following from
        it.
        """
        # Check the first state only now, since that is too slow to do during an import.
        first_state = self._unchecked_first_state
        if first_state is not None:
            if _is_new_and_unseeded(first_state):
                self._unseeded_state = first_state
            self._unchecked_first_state = None

        # If the program has only drawn numbers since the last known unseeded state, replaying the
        # generator from there must eventually produce the bytes that ``state`` gives next.
        start = self._unseeded_state
        if start is not None:
            next_bytes = _generator_in(state).randbytes(SAMPLE_BYTES)
            recent_state = _replay_until(next_bytes, start)
            if recent_state is not None:
                self._unseeded_state = recent_state  # so that the next replay is short
                return False

        # ``random.seed()`` without an argument starts a new unseeded sequence.
        if _is_new_and_unseeded(state):
            self._unseeded_state = state
            return False

        self._unseeded_state = None
        return True


def _replay_until(wanted_bytes: bytes, start: State) -> State | None:
    """Run a generator from ``start`` until it produces the wanted bytes. None if it does not.

    Return its state from a chunk before those bytes. A later state would not do, since another
    thread may still ask about a slightly older one.
    """
    replay = _generator_in(start)
    state_before_previous_chunk = start
    previous_chunk = b""
    for _ in range(MAX_CHUNKS):
        state_before_chunk = replay.getstate()
        chunk = replay.randbytes(CHUNK_BYTES)
        overlap = previous_chunk[-SAMPLE_BYTES:]  # The bytes may span two chunks.
        if wanted_bytes in overlap + chunk:
            return state_before_previous_chunk

        state_before_previous_chunk = state_before_chunk
        previous_chunk = chunk
    return None


def _generator_in(state: State) -> random.Random:
    generator = random.Random(0)
    generator.setstate(state)
    return generator


def _is_new_and_unseeded(state: State) -> bool:
    """Return whether the operating system has filled a state, and nothing was drawn since."""
    _version, words_and_position, _normal_number = state
    words = words_and_position[:WORDS]
    is_new = words[0] == _TOP_BIT  # `init_by_array` ends by setting this word
    return is_new and not _has_repeating_key(words)


def _has_repeating_key(words: Sequence[int]) -> bool:
    """Return whether a fresh state of the Mersenne Twister was made from a seed such as 42.

    To seed the generator, Python repeats the seed until it has 624 words (the key), and mixes
    those into the state in two passes. This function undoes both passes to recover the key. A
    program's seed gives few distinct words, whereas the operating system's words all differ.
    """
    key_words = _undo_first_pass(_undo_second_pass(words))

    # A seed gives a handful of distinct words, and the operating system gives about 620.
    return len(set(key_words)) < WORDS // 2


def _undo_second_pass(words: Sequence[int]) -> dict[int, int]:
    """Return the words, by index, as they were before seeding mixed each with the one before it."""
    after_first_pass = {}
    for index in range(_FIRST_RECOVERABLE_INDEX, WORDS):
        mixed_in = _scramble(words[index - 1], _SECOND_PASS_FACTOR)
        after_first_pass[index] = ((words[index] + index) ^ mixed_in) & _WORD
    return after_first_pass


def _undo_first_pass(after_first_pass: Mapping[int, int]) -> list[int]:
    """Return the words of the key, which seeding has added to those of a constant state."""
    constant_words = _words_before_key()
    key_words = []
    for index in range(_FIRST_RECOVERABLE_INDEX + 1, WORDS):  # each step needs the previous word
        mixed_in = _scramble(after_first_pass[index - 1], _FIRST_PASS_FACTOR)
        without_key = constant_words[index] ^ mixed_in
        key_words.append((after_first_pass[index] - without_key) & _WORD)
    return key_words


@cache
def _words_before_key() -> Sequence[int]:
    """Return the constant state into which ``init_by_array`` mixes the key."""
    words = [19650218]
    for index in range(1, WORDS):
        words.append((_scramble(words[-1], 1812433253) + index) & _WORD)
    return words


def _scramble(word: int, factor: int) -> int:
    return ((word ^ (word >> 30)) * factor) & _WORD


_global_detector = SeedDetector(random.getstate())
_other_detectors = WeakKeyDictionary[random.Random, SeedDetector]()


def is_seeded(state: State) -> bool:
    """Return whether a recent state of the generator in `random` comes from a seed."""
    return _global_detector.is_seeded(state)


def has_seed(generator: random.Random) -> bool:
    """Like `is_seeded`, for the present state of a generator that the program has created."""
    state = generator.getstate()
    return _other_detectors.setdefault(generator, SeedDetector(state)).is_seeded(state)


def _start_over() -> None:
    global _global_detector
    _global_detector = SeedDetector(random.getstate())


# In the child of a fork, `random` takes a new key from the operating system.
system.register_at_fork(after_in_child=_start_over)
