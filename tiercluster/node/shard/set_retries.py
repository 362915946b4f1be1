"""Decides, key by key, how to retry a SET whose earlier attempt may have been applied.

    this node saw it stored, and has kept the key since          done
    it did not, and has seen every write since that attempt      store it
    it saw it stored, and the key holds nothing newer than that  store it, unless it is there
    anything else                                                unknown

In the last case, storing the value might overwrite a later write.
"""

from __future__ import annotations

import math
from array import array
from collections import OrderedDict, defaultdict
from collections.abc import Sequence
from dataclasses import replace
from itertools import compress
from typing import NamedTuple

from tiercluster.cluster.wire import Mode, Request, Result, Store, Stored
from tiercluster.cluster.wire.codec import values_of
from tiercluster.node.effects import SetKeys

from .dedup import SavedAnswer
from .engine import ShardEngine

KEYS_LIMIT = 1_000_000  # 16 MB
RUN_KEYS = 40  # the memory overhead of a run, in keys
NO_ERA = -1  # below every floor: the key's next owner may not have got the write


class _Run(NamedTuple):
    """Keys that were stored together, by their hashes."""

    hashes: Sequence[int]
    versions: Sequence[int]
    era: int
    at: float = 0.0
    until: float = 0.0


class SetRetries:
    """The keys of recent SETs for which `RequestDedup` has no complete answer."""

    def __init__(self, engine: ShardEngine) -> None:
        self._engine = engine
        self._state = engine.replica_state
        self._runs: OrderedDict[tuple[bytes, int], list[_Run]] = OrderedDict()
        self._keys = 0
        self.forgotten = 0  # SETs evicted for lack of room
        self._forgotten_at = -math.inf  # the time of the newest run evicted for lack of room

    def remember(self, stored: SetKeys, era: int, now: float) -> None:
        hashes, versions = array("q", map(hash, stored.keys)), array("q", stored.versions)
        run = _Run(hashes, versions, era, now, now + stored.left_s)
        self._runs.setdefault((stored.client, stored.rid), []).append(run)
        self._keys += len(hashes) + RUN_KEYS
        while self._keys > KEYS_LIMIT:
            self.forgotten += 1
            self._forgotten_at = max(self._forgotten_at, self._drop_oldest().at)

    def moved(self, stored: SetKeys, stayed: Sequence[bool], now: float) -> None:
        """Remember a SET of this node that ends with MOVED; ``stayed``: which keys did not move."""
        self.remember(stored, NO_ERA, now)
        keys, versions = [*compress(stored.keys, stayed)], [*compress(stored.versions, stayed)]
        self.remember(stored._replace(keys=keys, versions=versions), self._state.era, now)

    def expire(self, now: float) -> None:
        while self._runs and next(iter(self._runs.values()))[-1].until < now:
            self._drop_oldest()

    def _drop_oldest(self) -> _Run:
        _, runs = self._runs.popitem(last=False)
        self._keys -= sum([len(run.hashes) + RUN_KEYS for run in runs])
        return runs[-1]

    def done(self, request: Request, slots: Sequence[int], first: SavedAnswer | None,
             now: float) -> list[int] | None:  # fmt: skip
        """The version that an earlier attempt gave each key, 0 where it is yet to be stored; None
        if that is unknown for any. ``first``: the answer to the first attempt, if it is known."""
        assert isinstance(request.fields, Store)
        keys, began = request.fields.keys, request.began_ms / 1000
        runs = self._runs.get((request.client, request.prior), [])
        if first is not None and isinstance(first.fields, Stored):
            if len(first.fields.versions) != len(keys):
                return None
            runs = [_Run([*map(hash, keys)], first.fields.versions, first.era), *runs]
        seen = _eras_by_version(runs)
        done = []
        for key, slot in zip(keys, slots, strict=True):
            version = self._done(key, slot, seen[hash(key)], began, now)
            if version is None:
                return None
            seen[hash(key)].pop(version, None)  # a batch may have a key more than once
            done.append(version)
        return done

    def _done(self, key: bytes, slot: int, eras: dict[int, int], began: float,
              now: float) -> int | None:  # fmt: skip
        if not eras:
            return 0 if began > max(self._state.witness.since[slot], self._forgotten_at) else None
        kept = [version for version, era in eras.items() if era >= self._state.since[slot]]
        if kept:
            return min(kept)
        entry = self._engine.in_hot(key, slot, now)
        if entry is None:
            return None
        if entry.version not in eras:
            return 0 if entry.version < min(eras) else None
        # It came back with the slot, so a replica may never have got it.
        self._engine.sender.put(slot, key, entry.version, entry.flags, entry.expires, entry.value)
        return entry.version


def _eras_by_version(runs: list[_Run]) -> defaultdict[int, dict[int, int]]:
    seen: defaultdict[int, dict[int, int]] = defaultdict(dict)
    for run in runs:
        for key, version in zip(run.hashes, run.versions, strict=True):
            if version > 0:
                seen[key][version] = run.era
    return seen


def is_set(request: Request) -> bool:
    return isinstance(request.fields, Store) and request.fields.mode == Mode.SET


def rest_of(request: Request, done: Sequence[int]) -> Request:
    """The request for the keys that are not done."""
    asked, left = request.fields, [not version for version in done]
    assert isinstance(asked, Store)
    ttls = tuple(compress(asked.ttls, left)) or asked.ttls
    keys, sizes = tuple(compress(asked.keys, left)), tuple(compress(asked.sizes, left))
    fields = Store(asked.mode, keys, sizes, bytes(compress(asked.flags, left)), ttls)
    body = b"".join(compress(values_of(request.body, asked.sizes), left))
    return replace(request, fields=fields, body=body)


def whole(rest: Result, done: Sequence[int]) -> Result:
    """The answer for all keys, from the answer to `rest_of`."""
    if not done or not isinstance(rest, Stored):
        return rest
    versions = iter(rest.versions)
    return Stored(tuple([version or next(versions) for version in done]))
