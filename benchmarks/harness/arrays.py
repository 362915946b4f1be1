"""A function that returns incompressible arrays, cached by each side, and the time of a call."""

from __future__ import annotations

import functools
import pickle
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import NamedTuple

import numpy as np

from tiercluster import Client

from .servers import Cluster, Peer

NOISE_ITEMS = 16_000_000
ITEM_BYTES = 8
PAGE_ITEMS = 512

Function = Callable[[int, int], np.ndarray]
computed: list[int] = []  # the numbers that `result` has run with during the current call


class Call(NamedTuple):
    size_bytes: int
    ms: float
    is_hit: bool


@functools.cache
def noise() -> np.ndarray:
    return np.random.default_rng(0).integers(2**64, size=NOISE_ITEMS, dtype=np.uint64)


def expected(size_bytes: int, number: int) -> np.ndarray:
    items = size_bytes // ITEM_BYTES
    start = number * 1_000_003 % (NOISE_ITEMS - items)
    return noise()[start : start + items]


def result(size_bytes: int, number: int) -> np.ndarray:
    computed.append(number)
    return expected(size_bytes, number).copy()


def cached_by(client: Client) -> Function:
    """Cache `result` persistently, as happens by default to a function that takes a second."""
    return client.cached(persist=True, untracked=["computed", "expected"])(result)


def cached_on(servers: Cluster | Peer, stack: ExitStack) -> Function:
    """Connect, and cache `result`. A peer gets pickles, under keys that need no hashing."""
    client = stack.enter_context(servers.connect())
    if isinstance(servers, Cluster):
        return cached_by(client)

    def cached(size_bytes: int, number: int) -> np.ndarray:
        key = f"{size_bytes}:{number}"
        if found := client.get(key):
            return pickle.loads(found)  # noqa: S301
        array = result(size_bytes, number)
        servers.write(client, "SET", key, pickle.dumps(array, pickle.HIGHEST_PROTOCOL))
        return array

    return cached


def timed(function: Function, size_bytes: int, number: int) -> Call:
    """Time a call, and then check its result."""
    right = expected(size_bytes, number)
    computed.clear()
    began = time.perf_counter()
    found = function(size_bytes, number)
    found[::PAGE_ITEMS].tobytes()  # a mapped file is not read until its pages are used
    ms = 1000 * (time.perf_counter() - began)
    if not np.array_equal(found, right):
        raise SystemExit(f"result {number} of {size_bytes} bytes came back wrong")
    return Call(size_bytes, ms, is_hit=not computed)
