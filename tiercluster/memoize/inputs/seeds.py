"""Tells whether the program has seeded the generator of Python's `random` module.

Unlike NumPy and PyTorch, `random` keeps no record of that, and wrapping `random.seed` would miss
``from random import seed``. But the generator's state shows it:

- Python fills a new state from a *key*, which it repeats to 624 words. The operating system
  provides 624 different words, but a seed has only a few. The filling can be undone, so a state
  that is at most a few blocks old shows whether its key repeats. That settles the state that we
  find when this module is imported.
- From then on, the generator is unseeded for as long as its numbers continue that same sequence.

Source: M. Matsumoto and T. Nishimura: Mersenne Twister. ACM TOMACS 8(1), 1998, and
``init_by_array`` in their revision of 2002. Python promises that seeding will not change.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import cache
from typing import Any, Final
from weakref import WeakKeyDictionary

from tiercluster.platforms.portable import system

WORDS: Final = 624  # in the state, and in each block of numbers that it yields
MAX_BLOCKS_BEFORE_IMPORT: Final = 16  # after more draws than these, the generator counts as seeded
CHUNK_BYTES: Final = 2**15
# If more numbers are drawn between two checks, the generator counts as seeded, which is safe.
MAX_CHUNKS: Final = 256
SAMPLE_BYTES: Final = 16  # of the next numbers, which identify a position in a sequence

_MIDDLE = 397
_TWIST = 0x9908B0DF
_TOP_BIT = 0x80000000
_WORD = 0xFFFFFFFF

State = tuple[Any, ...]  # as from `random.getstate`


class SeedDetector:
    """Follows a generator from a state; by default, the global one from its present state."""

    def __init__(self, first_state: State | None = None) -> None:
        self._first_state: State | None = first_state or random.getstate()
        self._unseeded_state: State | None = None  # a recent one; None once there was a seed

    def is_seeded(self, state: State) -> bool:
        """Return whether a recent state of the generator comes from a seed."""
        first_state = self._first_state
        if first_state is not None:
            if not _may_be_seeded(first_state):
                self._unseeded_state = first_state
            self._first_state = None

        if self._continues_unseeded_sequence(state):
            return False

        # ``random.seed()`` without an argument starts a new unseeded sequence.
        words = _words_of(state)
        is_new = words[0] == _TOP_BIT
        if is_new and not _has_repeating_key(words):
            self._unseeded_state = state
            return False

        self._unseeded_state = None
        return True

    def _continues_unseeded_sequence(self, state: State) -> bool:
        """Search the numbers after the last unseeded state for those that ``state`` gives next."""
        start = self._unseeded_state
        if start is None:
            return False

        sample = _generator_in(state).randbytes(SAMPLE_BYTES)
        generator = _generator_in(start)
        previous_start = start
        previous_chunk = b""
        for _ in range(MAX_CHUNKS):
            chunk_start = generator.getstate()
            chunk = generator.randbytes(CHUNK_BYTES)
            if sample in previous_chunk[-SAMPLE_BYTES:] + chunk:
                # Stay one chunk behind, since another thread may still ask about an earlier state.
                self._unseeded_state = previous_start
                return True
            previous_start = chunk_start
            previous_chunk = chunk
        return False


def _generator_in(state: State) -> random.Random:
    generator = random.Random(0)
    generator.setstate(state)
    return generator


def _words_of(state: State) -> Sequence[int]:
    _version, words_and_position, _normal_number = state
    return tuple(words_and_position[:WORDS])


def _may_be_seeded(state: State) -> bool:
    """Return False if a state, or one of the few before it, was filled without a seed."""
    words = _words_of(state)
    for _ in range(MAX_BLOCKS_BEFORE_IMPORT):
        if _has_repeating_key(words):
            return True
        if words[0] == _TOP_BIT:  # Only a new state begins like this.
            return False
        words = _previous_block(words)
    return True


def _has_repeating_key(words: Sequence[int]) -> bool:
    """Undo the two passes of ``init_by_array``, and return whether the key's words repeat."""
    # Both passes end by changing the first few words again, so those are skipped.
    indexes = range(3, WORDS)
    after_first_pass = {
        index: ((words[index] + index) ^ _scramble(words[index - 1], 1566083941)) & _WORD
        for index in indexes
    }

    base = _words_before_key()
    key_words = [
        (after_first_pass[index] - (base[index] ^ _scramble(after_first_pass[index - 1], 1664525)))
        & _WORD
        for index in indexes[1:]
    ]
    return len(set(key_words)) < WORDS // 2


@cache
def _words_before_key() -> Sequence[int]:
    """Return the constant state into which ``init_by_array`` mixes the key."""
    words = [19650218]
    for index in range(1, WORDS):
        words.append((_scramble(words[-1], 1812433253) + index) & _WORD)
    return words


def _scramble(word: int, factor: int) -> int:
    return ((word ^ (word >> 30)) * factor) & _WORD


def _previous_block(words: Sequence[int]) -> Sequence[int]:
    """Return the state from which the generator has computed this one, except its first word."""
    sequence = [0] * WORDS + list(words)
    for index in reversed(range(WORDS)):
        # This recovers the top bit of one word, and the other bits of the next.
        twisted = sequence[index + WORDS] ^ sequence[index + _MIDDLE]
        mixed = ((twisted ^ _TWIST) << 1 | 1) if twisted & _TOP_BIT else twisted << 1
        sequence[index] = mixed & _TOP_BIT
        if index + 1 < WORDS:
            sequence[index + 1] |= mixed & ~_TOP_BIT
    return [0, *sequence[1:WORDS]]


_detector = SeedDetector()


def is_seeded(state: State) -> bool:
    """Return whether a recent state of the generator in `random` comes from a seed."""
    return _detector.is_seeded(state)


class _Followed:
    """The detector for a generator other than the global one, and its latest answer."""

    def __init__(self, state: State) -> None:
        self.detector = SeedDetector(state)
        self.latest = (state, self.detector.is_seeded(state))


_followed = WeakKeyDictionary[random.Random, _Followed]()


def has_seed(generator: random.Random) -> bool:
    """Like `is_seeded`, for the present state of a generator that the program has created."""
    state = generator.getstate()
    followed = _followed.get(generator) or _followed.setdefault(generator, _Followed(state))
    latest = followed.latest
    if state != latest[0]:
        latest = followed.latest = (state, followed.detector.is_seeded(state))
    return latest[1]


def _start_over() -> None:
    global _detector
    _detector = SeedDetector()


# In the child of a fork, `random` takes a new key from the operating system.
system.register_at_fork(after_in_child=_start_over)
