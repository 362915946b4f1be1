"""Seeded bytes that compress well, not at all, or only in places."""

from __future__ import annotations

from random import Random

_WORDS = [Random(number).randbytes(6).hex().encode() + b" " for number in range(16)]


def noise(seed: int, size_bytes: int) -> bytes:
    return Random(seed).randbytes(size_bytes)


def too_large() -> bytes:
    """Return bytes that fit none of the tests' stores. They repeat too seldom to compress."""
    return noise(0, 2**20) * 320


def prose(seed: int, size_bytes: int) -> bytes:
    """Return random words, which shrink to about a fifth."""
    word_count = size_bytes // len(_WORDS[0]) + 1
    return b"".join(Random(seed).choices(_WORDS, k=word_count))[:size_bytes]


def mixed(seed: int, size_bytes: int) -> bytes:
    """Return alternating runs of words, noise and zeros, which shrink to less than half."""
    run_bytes = size_bytes // 12 + 1
    runs = [
        prose(seed + number, run_bytes) + noise(seed + number, run_bytes) + bytes(run_bytes)
        for number in range(4)
    ]
    return b"".join(runs)[:size_bytes]
