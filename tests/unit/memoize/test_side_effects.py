"""Deriving a key runs none of the program's code that the call would not, and changes no state."""

from __future__ import annotations

import random

from tiercluster import Client


def test_the_random_numbers_after_a_seed_stay_the_same(cache: Client) -> None:
    state = random.getstate()
    function = cache.cached(ttl=60, jitter=0.5, early=1, lock=True)(lambda: 0)
    function(), function()
    assert random.getstate() == state
