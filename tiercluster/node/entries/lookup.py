"""Fetches a request's entries before the request runs.

    in memory --> at once
    on disk, or only on a replica --> read first, then look again: it may have changed meanwhile

This lets the verbs be written as if everything were in memory: nothing can happen between reading
an entry and changing it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tiercluster.cluster.wire import Refusal, Status
from tiercluster.node.effects import Answered, Effects, Origin

from .block_reads import BlockReads, Results
from .sight import GONE, Below, Found, Sight
from .store import EntryStore

LOOKS = 3  # after that, an entry that keeps moving is a miss, or the client retries

UNKNOWN = Found(0, 0, 0.0, b"", GONE)  # the entry exists, but its content is unknown
_UNREADABLE = Status.RETRY, Refusal("the key cannot be read now"), b""
_NOT_OWNED = Status.RETRY, Refusal("the key has a new owner"), b""

Keys = Sequence[tuple[bytes, int]]  # with their slots


class Lookup:
    def __init__(self, store: EntryStore, reads: BlockReads, effects: Effects) -> None:
        self._store = store
        self._reads = reads
        self._effects = effects

    def read(
        self, keys: Keys, answer: Callable[[list[Found | None], float], Answered], origin: Origin,
        now: float,
    ) -> Answered | None:  # fmt: skip
        """Answer a read-only request; unreadable entries count as misses. None if the answer
        follows as an effect."""

        def act(sights: list[Sight], now: float) -> Answered:
            return answer([one if isinstance(one, Found) else None for one in sights], now)

        return self._look(keys, act, origin, now, {}, LOOKS)

    def change(
        self, keys: Keys, change: Callable[[list[Found | None], float], Answered | None],
        origin: Origin, now: float, is_blind: bool = False,
    ) -> Answered | None:  # fmt: skip
        """Apply a change that depends on the current entries. It is refused if the keys changed
        owner during the read, or if an entry is unreadable. With ``is_blind``, an unreadable entry
        is passed as UNKNOWN instead."""

        def act(sights: list[Sight], now: float) -> Answered | None:
            unread = UNKNOWN if is_blind else None
            found = [one if one is None or isinstance(one, Found) else unread for one in sights]
            is_known = is_blind or found.count(None) == sights.count(None)
            return change(found, now) if is_known else _UNREADABLE

        return self._look(keys, act, origin, now, {}, LOOKS)

    def _look(
        self, keys: Keys, act: Callable[[list[Sight], float], Answered | None], origin: Origin,
        now: float, seen: Results, looks: int,
    ) -> Answered | None:  # fmt: skip
        find = self._store.find
        sights = [find(key, slot, now, seen) for key, slot in keys]
        below = [sight for sight in sights if isinstance(sight, Below)]
        if not below or looks == 1:
            return act(sights, now)

        def arrived(results: Results, now: float) -> None:
            answered = self._again(keys, act, origin, now, {**seen, **results}, looks - 1)
            if answered is not None:
                self._effects.answer(origin, answered)

        return None if self._reads.ask(below, arrived, now, origin.deadline) else act(sights, now)

    def _again(
        self, keys: Keys, act: Callable[[list[Sight], float], Answered | None], origin: Origin,
        now: float, seen: Results, looks: int,
    ) -> Answered | None:  # fmt: skip
        owned = self._store.directory.owned
        if origin.client and not all(owned[slot] for _, slot in keys):
            return _NOT_OWNED
        return self._look(keys, act, origin, now, seen, looks)
