"""Writers that make random calls on keys of their own, and tell their models."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from hashlib import shake_128
from itertools import count
from random import Random
from threading import Event
from typing import Any, NamedTuple

from tiercluster import Client
from tiercluster.errors import TierclusterError

from .model import Call, Change, Model, deleted, incremented, invalidated, stored, touched

BATCH_KEYS, BATCH_BYTES = 2000, 16 * 2**20  # of one read
RECENT_KEYS = (
    16  # half of the calls go to these, so that changes of a key follow each other closely
)
NUMBER_STEP = 1000  # between two values, so that a counter hardly reaches another's number
TTLS = (None, None, None, 86_400, 86_400, 5, 0.05)
PATTERN_BYTES = 4001  # that a value repeats; a prime, so that a misplaced page shows
CORRUPT = -1  # the number of a value that nobody wrote


class Load(NamedTuple):
    """``name`` is also the namespace. A group of keys shares a prefix and two tags. ``sizes``:
    bytes of values, the usual one first; none for counters. ``pause_s``: after each call."""

    name: str
    keys: int
    group_keys: int
    sizes: Sequence[int]
    pause_s: float
    clears: bool = False


class Unacknowledged(Exception):
    """A call has failed. Its writer makes no other before the crash, as it may still be applied."""


class Writer:
    """For one thread at a time. ``cache`` is replaced after each crash."""

    cache: Client

    def __init__(self, load: Load, seed: int) -> None:
        self.load, self._random = load, Random(f"{seed} {load.name}")
        self._keys = [f"{load.name}/{n // load.group_keys}/{n}" for n in range(load.keys)]
        self._groups: dict[str, list[str]] = {}
        for key in self._keys:
            self._groups.setdefault(_prefix(key), []).append(key)
        self._recent = deque(self._keys[:1], RECENT_KEYS)
        self._numbers = count(NUMBER_STEP, NUMBER_STEP)
        self._changed: set[str] = set()  # since the last check
        self.model = Model(self._keys)

    def fill(self, share: float) -> None:
        """Store the absent keys of this share of the groups."""
        for prefix, group in self._groups.items():
            if self._random.random() < share and (keys := [*filter(self.model.is_absent, group)]):
                self._set_many(keys, self._tags(prefix))

    def write(self, stop: Event) -> None:
        is_counter = not self.load.sizes
        weights = {
            self._incr if is_counter else self._set: 60,
            self._delete: 15,
            self._touch: 20,
            self._invalidate: 0 if is_counter else 3,
            self._delete_prefix: 1,
            self._clear: 0.3 if self.load.clears else 0,
        }
        while not stop.is_set():
            key = self._random.choice(self._random.choice((self._keys, self._recent)))
            self._recent.append(key)
            self._random.choices(list(weights), list(weights.values()))[0](key)
            stop.wait(self.load.pause_s)

    def check(self, *, is_full: bool) -> None:
        """Read all keys, or those that were changed. Only the batches are shuffled, as neighbours
        share blocks on disk."""
        keys = [key for key in self._keys if is_full or key in self._changed]
        self._changed.clear()
        step = min(BATCH_KEYS, BATCH_BYTES // (self.load.sizes or [1])[0])
        for at in sorted(range(0, len(keys), step), key=lambda _: self._random.random()):
            began, found = time.monotonic(), self.cache.get_many(keys[at : at + step])
            call = Call(began, time.monotonic(), "get_many")
            for key in keys[at : at + step]:
                self.model.observe(key, _number_of(key, found.get(key)), call)

    def _tags(self, prefix: str) -> list[str]:
        tag = self._random.choice(("", "", "a", "b"))
        return [prefix + tag] if tag and self.load.sizes else []

    def _set_many(self, keys: list[str], tags: list[str]) -> None:
        number, sizes = next(self._numbers), self.load.sizes
        values = {key: _value(key, number, sizes[0]) if sizes else number for key in keys}
        text, change = f"set_many {number}, {tags=}", stored(number, None, *tags)
        assert not self._call(text, keys, change, lambda: self.cache.set_many(values, tags=tags))

    def _set(self, key: str) -> None:
        number, tags = next(self._numbers), self._tags(_prefix(key))
        size, ttl = self._random.choice(self.load.sizes), self._random.choice(TTLS)
        text, change = f"set {number}, {size=}, {ttl=}, {tags=}", stored(number, ttl, *tags)
        value = _value(key, number, size)
        self._call(text, [key], change, lambda: self.cache.set(key, value, ttl, tags=tags))

    def _incr(self, key: str) -> None:
        initial = next(self._numbers)

        def incr() -> None:
            began, before = time.monotonic(), self.cache.incr(key, initial=initial) - 1
            read = Call(began, time.monotonic(), "incr")
            self.model.observe(key, None if before == initial else before, read)

        self._call(f"incr, {initial=}", [key], incremented(initial), incr)

    def _delete(self, key: str) -> None:
        self._call("delete", [key], deleted, lambda: self.cache.delete(key))

    def _touch(self, key: str) -> None:
        ttl = self._random.choice(TTLS)
        self._call(f"touch, {ttl=}", [key], touched(ttl), lambda: self.cache.touch(key, ttl))

    def _invalidate(self, key: str) -> None:
        keys, tag = self._groups[_prefix(key)], _prefix(key) + self._random.choice("ab")
        text = f"invalidate_tag {tag}"
        self._call(text, keys, invalidated(tag), lambda: self.cache.invalidate_tag(tag))

    def _delete_prefix(self, key: str) -> None:
        keys = self._groups[prefix := _prefix(key)]
        self._call("delete_prefix", keys, deleted, lambda: self.cache.delete_prefix(prefix))

    def _clear(self, _: str) -> None:
        self._call("clear", self._keys, deleted, self.cache.clear)

    def _call(self, text: str, keys: list[str], change: Change, call: Callable[[], Any]) -> Any:
        began, result, problem = time.monotonic(), None, ""
        try:
            result = call()
        except TierclusterError as error:  # its traceback would keep files of the disk open
            problem = repr(error)
        self._changed.update(keys)
        self.model.apply(keys, change, Call(began, time.monotonic(), text, problem))
        self.model.counts["unacknowledged" if problem else "calls"] += 1
        if problem:
            raise Unacknowledged(f"{keys[0]}: {text}: {problem}")
        return result


def _prefix(key: str) -> str:
    return key[: key.rindex("/") + 1]


def _pattern(key: str, number: int, size: int) -> bytes:
    head = f"{number} {key} {size} ".encode()
    return head + shake_128(head).digest(min(size, PATTERN_BYTES) - len(head))


def _value(key: str, number: int, size: int) -> bytes:
    pattern = _pattern(key, number, size)
    return (pattern * (size // len(pattern) + 1))[:size]


def _number_of(key: str, value: bytes | int | None) -> int | None:
    if not isinstance(value, bytes):
        return value
    digits = value[:20].partition(b" ")[0]
    begins_well = digits.isdigit() and value.startswith(_pattern(key, int(digits), len(value)))
    repeats = value.startswith(memoryview(value)[PATTERN_BYTES:])
    return int(digits) if begins_well and repeats else CORRUPT
