"""A seed's case: what three connections send, and in which order. It depends on no answer."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from random import Random
from typing import NamedTuple

from . import commands
from .commands import KEYS, ON_ALL_KEYS, ON_KEYS, OTHERS, SELECT, TAGGED, Commands, Request
from .lua import Scripts

# The connections. The last one asks about the cluster, which Redis answers only in cluster mode.
FIRST, SECOND, CLUSTER = range(3)
SCENES = 24  # in one case


class Step(NamedTuple):
    """Requests that belong together. ``is_pipelined``: they do not wait for the answers to the
    step before. ``pause_s``: after their answers."""

    connection: int
    requests: Sequence[Request]
    is_pipelined: bool = False
    pause_s: float = 0.0


def case_of(seed: int) -> list[Step]:
    return list(_Author(Random(seed)).steps())


class _Author:
    def __init__(self, random: Random) -> None:
        self._random = random
        self._commands = Commands(random, oddness=random.choice((0, 0.05, 0.3)))
        self._scripts = Scripts(self._commands)
        self._pipelined = random.choice((0, 0.7, 1))  # the share of steps
        self._keys = [*TAGGED[:2], *random.sample(KEYS, 3)]  # few, so that commands meet

    def steps(self) -> Iterator[Step]:
        random = self._random
        database = b"%d" % random.choice(commands.DATABASES)
        for connection in (FIRST, SECOND, CLUSTER):
            yield Step(connection, [(b"HELLO", random.choice((b"2", b"3")))])
        for connection in (FIRST, SECOND):
            yield Step(connection, [(b"SELECT", database)])
        weights = {self._plain: 40, self._batch: 10, self._watch: 8, self._loaded: 4}
        weights |= {self._expiry: 1, self._hello: 2, self._tracking: 1, self._aside: 3}
        for scene in random.choices([*weights], [*weights.values()], k=SCENES):
            yield from scene()
        yield self._command(FIRST, ["QUIT"])

    # --- scenes -----------------------------------------------------------------------------------

    def _plain(self) -> Iterator[Step]:
        for _ in range(self._random.randint(1, 4)):
            yield self._any(FIRST, self._keys)

    def _batch(self, watched: Sequence[bytes] = ()) -> Iterator[Step]:
        """On one key, on one slot or on several; the other connection may come in between."""
        random = self._random
        keys = watched or random.choice((self._keys[-1:], TAGGED, self._keys, self._keys))
        yield self._command(FIRST, ["MULTI"])
        for _ in range(random.randrange(7)):
            yield self._any(FIRST, keys, on_all_keys=0.2 if watched else 2)
            if random.random() < 0.05:
                yield self._command(SECOND, ON_KEYS, keys)
            if random.random() < 0.03:
                yield self._command(FIRST, ["MULTI", "WATCH key", "GET", "NOSUCH"], keys)
        yield self._command(FIRST, ["DISCARD" if random.random() < 0.1 else "EXEC"])

    def _watch(self) -> Iterator[Step]:
        random = self._random
        yield self._command(FIRST, ["WATCH key [key]"], TAGGED)
        for _ in range(random.randrange(4)):
            match random.randrange(10):
                case 0:
                    yield self._command(FIRST, ["UNWATCH", "WATCH key", *SELECT], TAGGED)
                case 1:
                    yield self._command(FIRST, ON_KEYS, TAGGED)
                case 2:
                    yield self._command(SECOND, [*ON_ALL_KEYS, *SELECT])
                case 3:
                    yield self._eval(SECOND, TAGGED)
                case _:
                    yield self._command(SECOND, ON_KEYS, TAGGED)
        yield from self._batch(TAGGED)

    def _loaded(self) -> Iterator[Step]:
        """A script that one connection has loaded is known to the other."""
        (_, source, *rest), *after = self._script(TAGGED)
        sha = _sha(source)
        yield self._step(FIRST, [(b"SCRIPT", b"LOAD", source)])
        connection = self._random.choice((FIRST, SECOND))
        yield self._step(connection, [(b"SCRIPT", b"EXISTS", sha, sha[::-1])])
        yield self._step(connection, [(b"EVALSHA", sha.upper(), *rest), *after])

    def _expiry(self) -> Iterator[Step]:
        """A command finds a key that has just expired."""
        key = self._random.choice(self._keys)
        yield Step(FIRST, [(b"PSETEX", key, b"1", b"5")], pause_s=0.003)
        yield self._command(FIRST, ON_KEYS, [key])

    def _hello(self) -> Iterator[Step]:
        yield self._command(FIRST, commands.HELLO)

    def _tracking(self) -> Iterator[Step]:
        yield self._step(FIRST, [(b"HELLO", b"3")])
        for _ in range(4):
            yield self._command(FIRST, commands.TRACKING)

    def _aside(self) -> Iterator[Step]:
        yield self._command(CLUSTER, commands.ASIDE)

    # --- steps ------------------------------------------------------------------------------------

    def _any(self, connection: int, keys: Sequence[bytes], on_all_keys: float = 2) -> Step:
        kinds = (ON_KEYS, ON_ALL_KEYS, SELECT, OTHERS, ())
        (forms,) = self._random.choices(kinds, (30, on_all_keys, 1.5, 4, 8))
        return self._command(connection, forms, keys) if forms else self._eval(connection, keys)

    def _eval(self, connection: int, keys: Sequence[bytes]) -> Step:
        random = self._random
        key = random.choice(keys)
        (name, source, *rest), *after = self._script(TAGGED if key in TAGGED else [key])
        suffix = b"_RO" if random.random() < 0.15 else b""
        if random.random() < 0.75:
            words = [name + suffix, source, *rest]
            is_changed = random.random() < 0.1  # seldom: any argument may be a time to live
            request = self._commands.perhaps_odd(words, words[3:]) if is_changed else tuple(words)
            return self._step(connection, [request, *after])
        load = [(b"SCRIPT", b"LOAD", source)] if random.random() < 0.8 else []
        return self._step(connection, [*load, (b"EVALSHA" + suffix, _sha(source), *rest), *after])

    def _script(self, keys: Sequence[bytes]) -> list[Request]:
        """EVAL; then, if Redis may keep what a failed script has changed, all keys are set anew."""
        script = self._scripts.one(keys)
        call = (b"EVAL", script.source, b"%d" % len(script.keys), *script.keys, *script.arguments)
        anew = (b"MSET", *[word for key in script.keys for word in (key, b"1")])
        return [call, anew] if script.may_fail_late else [call]

    def _command(self, connection: int, forms: Sequence[str], keys: Sequence[bytes] = KEYS) -> Step:
        return self._step(connection, commands.without_expired(self._commands.one_of(forms, keys)))

    def _step(self, connection: int, requests: list[Request]) -> Step:
        return Step(connection, requests, self._random.random() < self._pipelined)


def _sha(source: bytes) -> bytes:
    return hashlib.sha1(source, usedforsecurity=False).hexdigest().encode()
