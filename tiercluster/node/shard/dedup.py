"""Recently handled writes, so that a retry gets its answer and is not applied again."""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, replace

from tiercluster.cluster.wire import Flags, Result, Status, Stored

LIMIT = 65_536  # of each kind
KEYS_LIMIT = 1_000_000  # in the answers of each kind; 8 MB
LONG_S = 10.0  # writes with a later deadline are kept separately


@dataclass(slots=True)
class SavedAnswer:
    """An answer to remember. ``slot``: the slot of a write of one key, else -1; ``era``: the era of
    this process when the answer was recorded."""

    status: Status
    fields: Result
    body: bytes
    slot: int = -1
    era: int = 0


_Write = tuple[float, SavedAnswer | None, float, int]


class _Writes:
    """Writes in order of arrival, each with its deadline, answer, time of arrival and number of
    keys. ``forgotten_until``, ``forgotten_at``: the last deadline and arrival of those dropped for
    lack of room; 0: none."""

    def __init__(self, limit: int, keys_limit: int) -> None:
        self.by_name: OrderedDict[tuple[bytes, int], _Write] = OrderedDict()
        self._limit, self._keys_limit = limit, keys_limit
        self._keys = self.forgotten = 0
        self.forgotten_until = self.forgotten_at = 0.0

    def put(
        self, name: tuple[bytes, int], deadline: float, answer: SavedAnswer | None, at: float
    ) -> None:
        """Add or update a write."""
        by_name, keys = self.by_name, 0
        if answer is not None:
            fields = answer.fields
            if type(fields) is Flags:
                keys = len(fields.found)
            elif type(fields) is Stored and (keys := len(fields.versions)) > 1:
                fields = Stored(_compact(fields.versions))
                answer = SavedAnswer(answer.status, fields, answer.body, answer.slot, answer.era)
        self._keys += keys - by_name[name][3] if name in by_name else keys
        by_name[name] = deadline, answer, at, keys
        while len(by_name) > self._limit or self._keys > self._keys_limit:
            dropped, _, self.forgotten_at, _ = self._drop_oldest()
            self.forgotten += 1
            self.forgotten_until = max(self.forgotten_until, dropped)

    def expire(self, now: float, most: int) -> None:
        for _ in range(most):
            oldest = next(iter(self.by_name.values()), None)
            if oldest is None or oldest[0] >= now:
                return
            self._drop_oldest()

    def _drop_oldest(self) -> _Write:
        _, write = self.by_name.popitem(last=False)
        self._keys -= write[3]
        return write


def _compact(versions: Sequence[int]) -> Sequence[int]:
    """A bulk write's versions as a range (the usual case) or an array."""
    run = range(versions[0], versions[0] + len(versions))
    return run if versions == tuple(run) else array("q", versions)


class RequestDedup:
    """Answers by (client, request id), kept until the request's deadline; after that the request
    itself is refused. Past LIMIT or KEYS_LIMIT the oldest are forgotten, and a retry that may be
    one of them is answered "unknown" (`may_have_forgotten`).

    Writes with a distant deadline are kept separately. Among the others they would delay the expiry
    of later writes, and forgetting one would make every retry up to its deadline unknown."""

    def __init__(self, limit: int = LIMIT, keys_limit: int = KEYS_LIMIT) -> None:
        self._soon = _Writes(limit, keys_limit)
        self._late = _Writes(limit, keys_limit)

    def __len__(self) -> int:
        return len(self._soon.by_name) + len(self._late.by_name)

    @property
    def forgotten(self) -> int:
        """How many writes were dropped for lack of room."""
        return self._soon.forgotten + self._late.forgotten

    def begin(
        self,
        client: bytes,
        rid: int,
        deadline: float,
        now: float,
        answer: SavedAnswer | None = None,
    ) -> None:
        """Record a write, with its answer if that is known; ``deadline`` in monotonic seconds."""
        writes = self._soon if deadline <= now + LONG_S else self._late
        writes.put((client, rid), deadline, answer, now)

    def finish(self, client: bytes, rid: int, answer: SavedAnswer) -> None:
        name = client, rid
        writes = self._soon if name in self._soon.by_name else self._late
        known = writes.by_name.get(name)
        if known is not None:
            writes.put(name, known[0], answer, known[2])

    def knows(self, client: bytes, rid: int) -> bool:
        """True if this write was begun, even if it has no answer yet."""
        return (client, rid) in self._soon.by_name or (client, rid) in self._late.by_name

    def answer(self, client: bytes, rid: int) -> SavedAnswer | None:
        """The answer to this write; None if the write is unknown or not answered yet."""
        name = client, rid
        writes = self._soon if name in self._soon.by_name else self._late
        answer = writes.by_name.get(name, (0.0, None))[1]
        if answer is not None and type(answer.fields) is Stored:
            return replace(answer, fields=Stored(tuple(answer.fields.versions)))
        return answer

    def may_have_forgotten(self, deadline: float) -> bool:
        return deadline <= max(self._soon.forgotten_until, self._late.forgotten_until)

    def has_forgotten_since(self, began: float) -> bool:
        """More exact than `may_have_forgotten`, for a retry that says when it was first sent."""
        return began < max(self._soon.forgotten_at, self._late.forgotten_at)

    def expire(self, now: float, most: int = 4000) -> None:
        """Forget writes past their deadline, oldest first, at most ``most`` of each kind."""
        self._soon.expire(now, most)
        self._late.expire(now, most)
