"""Finds the entries that a request is about, before it is carried out.

    in memory --> at once
    on disk, or only on a replica --> read first, then look again: it may have changed meanwhile

So the verbs are written as if everything were in memory, and nothing happens between their look at
an entry and their change of it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from tiercluster.cluster.wire import Refusal, Status
from tiercluster.node.effects import Answered, Effects, Origin

from .block_reads import BlockReads, Results
from .sight import GONE, Below, Found, Sight
from .store import EntryStore

LOOKS = 3  # an entry that moves on each time is taken for a miss, or the client asks again

UNKNOWN = Found(0, 0, 0.0, b"", GONE)  # there is an entry, and no telling what
_UNREADABLE = Status.RETRY, Refusal("the key cannot be read now"), b""
_NOT_OWNED = Status.RETRY, Refusal("the key has got another owner"), b""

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
        """Answer a request that changes nothing: what cannot be read now counts as a miss. None if
        the answer follows as an effect."""

        def act(sights: list[Sight], now: float) -> Answered:
            return answer([one if isinstance(one, Found) else None for one in sights], now)

        return self._look(keys, act, origin, now, {}, LOOKS)

    def change(
        self, keys: Keys, change: Callable[[list[Found | None], float], Answered | None],
        origin: Origin, now: float, is_blind: bool = False,
    ) -> Answered | None:  # fmt: skip
        """Carry out a change that depends on what is there. It is refused if that cannot be read
        now, or if the keys got another owner while they were read. With ``is_blind`` it is carried
        out all the same, and gets UNKNOWN for such an entry."""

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
