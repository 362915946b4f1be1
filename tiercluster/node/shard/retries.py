"""Whether a write was applied already, so that its retry is not applied again.

A retry at the same node has the same id, and gets the answer that `RequestDedup` has saved. A retry
after a change of owner has a new id, and names the earlier request as its ``prior``. The earlier
owner's writes were replicated here with their idempotency keys, and `Retries` decides by those.

A SET is decided key by key, because a batch may have been split among other owners meanwhile:

    this node saw it stored, and has kept the key since          done
    it did not, and has seen every write since that attempt      store it
    it saw it stored, and the key holds nothing newer than that  store it, unless it is there
    anything else                                                unknown

In the last case, storing the value might overwrite a later write. Any other write is decided whole:

    this node has its answer, and has kept the key since         the same answer
    applying it twice does no more than applying it once         apply it
    this node has not seen it, and has long kept the key         apply it
    there are no replicas, and the key's slot began empty here   apply it
    it has not, and had the only possible owner's stream         apply it
    anything else                                                unknown

docs/design/replication.md#retries says why these are two tables.
"""

from __future__ import annotations

import math
from array import array
from collections import OrderedDict, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import NamedTuple

from tiercluster.cluster.protocol.codec import values_of
from tiercluster.cluster.protocol.messages import (
    REPEATABLE_WRITES,
    TRUSTED,
    Flags,
    Mode,
    Refusal,
    Request,
    Result,
    Status,
    Store,
    Stored,
)
from tiercluster.node.common.effects import SetKeys

from .engine import ShardEngine

# The most writes in each of the two tables: that for near deadlines, and that for distant ones.
LIMIT = 65_536
# The most keys in the saved responses of each table, which take 8 MB.
KEYS_LIMIT = 1_000_000
LONG_S = 10.0  # writes with a later deadline are kept separately
MAX_SET_KEYS = 1_000_000  # 16 MB
RUN_KEYS = 40  # the memory overhead of a run, in keys
NO_EPOCH = -1  # below every epoch: the key's next owner may not have got the write
REPLICATED = -1  # in place of an application: the write was sent to another node
CLOCK_SLACK_S = 0.5  # a client's estimate of this clock may give a retry a later deadline


@dataclass(slots=True)
class SavedAnswer:
    """The answer to a write, kept for its retry.

    Attributes:
        slot: The slot of a write of a single key; otherwise -1.
        epoch: The storage epoch in which the answer was recorded.
    """

    status: Status
    fields: Result
    slot: int = -1
    epoch: int = 0


_TOO_NEW = SavedAnswer(
    Status.UNKNOWN_OUTCOME, Refusal("this node took the key over too recently to know")
)
_Write = tuple[float, SavedAnswer | None, float, int, int]


class _Writes:
    """A bounded table of recent writes, in order of arrival.

    Attributes:
        by_idempotency_key: Each write's deadline, answer, arrival, key count and application.
        forgotten_until: By application, the last deadline of a write dropped for lack of room.
        forgotten_at: When the last such write had arrived; 0 if there was none.
    """

    def __init__(self, limit: int, keys_limit: int) -> None:
        self.by_idempotency_key: OrderedDict[tuple[bytes, int], _Write] = OrderedDict()
        self._limit = limit
        self._keys_limit = keys_limit
        self._keys = self.forgotten = 0
        self.forgotten_until = defaultdict[int, float](float)
        self.forgotten_at = 0.0

    def put(
        self,
        idempotency_key: tuple[bytes, int],
        deadline: float,
        answer: SavedAnswer | None,
        at: float,
        application: int,
    ) -> None:
        """Add or update a write."""
        by_idempotency_key = self.by_idempotency_key
        keys = 0
        if answer is not None:
            fields = answer.fields
            if type(fields) is Flags:
                keys = len(fields.found)
            elif type(fields) is Stored and (keys := len(fields.versions)) > 1:
                fields = Stored(_compact(fields.versions))
                answer = SavedAnswer(answer.status, fields, answer.slot, answer.epoch)
        self._keys += (
            keys - by_idempotency_key[idempotency_key][3]
            if idempotency_key in by_idempotency_key
            else keys
        )
        by_idempotency_key[idempotency_key] = deadline, answer, at, keys, application
        while len(by_idempotency_key) > self._limit or self._keys > self._keys_limit:
            dropped, _, self.forgotten_at, _, whose = self._drop_oldest()
            self.forgotten += 1
            self.forgotten_until[whose] = max(self.forgotten_until[whose], dropped)

    def expire(self, now: float, most: int) -> None:
        for _ in range(most):
            oldest = next(iter(self.by_idempotency_key.values()), None)
            if oldest is None or oldest[0] >= now:
                return
            self._drop_oldest()

    def _drop_oldest(self) -> _Write:
        _, write = self.by_idempotency_key.popitem(last=False)
        self._keys -= write[3]
        return write


def _compact(versions: Sequence[int]) -> Sequence[int]:
    """Return a bulk write's versions as a range (the usual case) or an array, to save memory."""
    run = range(versions[0], versions[0] + len(versions))
    return run if versions == tuple(run) else array("q", versions)


class RequestDedup:
    """The answers to recent writes, by client and request id.

    An answer is kept until the request's deadline, after which the request itself is refused, or
    for as much longer as the request asks (`Slow`). Beyond LIMIT or KEYS_LIMIT the oldest are
    forgotten, and a retry that may be one of them is answered "unknown" (`may_have_forgotten`).

    Writes with a distant deadline are kept separately. Among the others they would delay the expiry
    of later writes, and forgetting one would make every retry up to its deadline unknown.
    """

    def __init__(self, limit: int = LIMIT, keys_limit: int = KEYS_LIMIT) -> None:
        self._soon = _Writes(limit, keys_limit)
        self._late = _Writes(limit, keys_limit)

    def __len__(self) -> int:
        return len(self._soon.by_idempotency_key) + len(self._late.by_idempotency_key)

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
        application: int = TRUSTED,
    ) -> None:
        """Record a write, with its answer if that is known; ``deadline`` in monotonic seconds."""
        writes = self._soon if deadline <= now + LONG_S else self._late
        writes.put((client, rid), deadline, answer, now, application)

    def finish(self, client: bytes, rid: int, answer: SavedAnswer) -> None:
        idempotency_key = client, rid
        writes = self._soon if idempotency_key in self._soon.by_idempotency_key else self._late
        known = writes.by_idempotency_key.get(idempotency_key)
        if known is not None:
            writes.put(idempotency_key, known[0], answer, known[2], known[4])

    def knows(self, client: bytes, rid: int) -> bool:
        """Return whether this write was begun, even if it has no answer yet."""
        key = client, rid
        return key in self._soon.by_idempotency_key or key in self._late.by_idempotency_key

    def answer(self, client: bytes, rid: int) -> SavedAnswer | None:
        """Return the answer to this write, or None if it is unknown or not answered yet."""
        idempotency_key = client, rid
        writes = self._soon if idempotency_key in self._soon.by_idempotency_key else self._late
        answer = writes.by_idempotency_key.get(idempotency_key, (0.0, None))[1]
        if answer is not None and type(answer.fields) is Stored:
            return replace(answer, fields=Stored(tuple(answer.fields.versions)))
        return answer

    def may_have_forgotten(self, deadline: float, application: int = TRUSTED) -> bool:
        """Return whether a write with this deadline may have been dropped for lack of room.

        Only this application's writes count. Otherwise another could overflow the table once, with
        deadlines a year away, and all retries would be "unknown" for that year.
        """
        soon = self._soon.forgotten_until
        late = self._late.forgotten_until
        return deadline <= max(soon[application], late[application])

    def has_forgotten_since(self, began: float) -> bool:
        """Return whether any write that arrived after ``began`` was dropped for lack of room.

        For a retry that says when it was first sent, this is more exact than `may_have_forgotten`.
        """
        return began < max(self._soon.forgotten_at, self._late.forgotten_at)

    def expire(self, now: float, most: int = 4000) -> None:
        """Forget the writes past their deadline, at most ``most`` from each of the two tables."""
        self._soon.expire(now, most)
        self._late.expire(now, most)


class _Run(NamedTuple):
    """The hashes and versions of keys that one SET has stored, kept to recognize its retry."""

    hashes: Sequence[int]
    versions: Sequence[int]
    epoch: int
    at: float = 0.0
    until: float = 0.0


class Retries:
    """Decides whether a retried write was already applied, so that it is not applied twice.

    The answers to recent writes are in ``answers``. A SET's keys and versions are remembered as
    well if no single answer covers it: when it came from another owner, or its keys have moved.
    """

    def __init__(self, engine: ShardEngine) -> None:
        self._engine = engine
        self._state = engine.replica_state
        self.answers = RequestDedup()
        self._runs: OrderedDict[tuple[bytes, int], list[_Run]] = OrderedDict()
        self._keys = 0
        self._forgotten = 0  # SETs evicted for lack of room
        self._forgotten_at = -math.inf  # the time of the newest run evicted for lack of room

    @property
    def forgotten(self) -> int:
        """How many writes were forgotten before their deadline."""
        return self.answers.forgotten + self._forgotten

    def remember_set(self, stored: SetKeys, epoch: int, now: float) -> None:
        hashes = array("q", map(hash, stored.keys))
        versions = array("q", stored.versions)
        run = _Run(hashes, versions, epoch, now, now + stored.left_s)
        self._runs.setdefault((stored.client, stored.rid), []).append(run)
        self._keys += len(hashes) + RUN_KEYS
        while self._keys > MAX_SET_KEYS:
            self._forgotten += 1
            self._forgotten_at = max(self._forgotten_at, self._drop_oldest().at)

    def set_moved(self, stored: SetKeys, stayed: Sequence[bool], now: float) -> None:
        """Remember a SET that was applied here but not acknowledged.

        For each key, ``stayed`` says whether it has kept its owner.
        """
        self.remember_set(stored, NO_EPOCH, now)
        keys = [*compress(stored.keys, stayed)]
        versions = [*compress(stored.versions, stayed)]
        self.remember_set(stored._replace(keys=keys, versions=versions), self._state.epoch, now)

    def expire(self, now: float) -> None:
        before = now - CLOCK_SLACK_S
        self.answers.expire(before)
        while self._runs and next(iter(self._runs.values()))[-1].until < before:
            self._drop_oldest()

    def _drop_oldest(self) -> _Run:
        _, runs = self._runs.popitem(last=False)
        self._keys -= sum([len(run.hashes) + RUN_KEYS for run in runs])
        return runs[-1]

    # --- decisions ------------------------------------------------------------------------------

    def may_have_forgotten(self, request: Request, deadline: float) -> bool:
        """Return whether the record of this retry's earlier attempt may have been evicted.

        If so, this node cannot tell whether the write was applied.
        """
        answers = self.answers
        may_be_own = answers.may_have_forgotten(deadline, request.sender.application)
        if not request.prior:  # its earlier attempts were sent to this node
            return may_be_own
        may_be_any = (
            is_set(request) or may_be_own or answers.may_have_forgotten(deadline, REPLICATED)
        )
        return may_be_any and answers.has_forgotten_since(request.began_ms / 1000)

    def earlier_answer(
        self, request: Request, slots: Sequence[int], now: float
    ) -> SavedAnswer | None:
        """Find out whether a non-SET write that is retried at a new owner was already applied.

        Returns:
            The answer to repeat, an UNKNOWN_OUTCOME, or None if the write is to be applied.
        """
        known = self.answers.answer(request.client, request.prior)
        # A saved answer is valid only within its epoch, like an entry:
        # 1. We are one of two replicas, and get a write that the other lacks. The owner dies.
        # 2. The other owns the key, and backfills us with the value before that write.
        # 3. We become the owner, and the retry comes. We remember a write that we no longer have.
        is_kept = known is not None and (
            known.slot < 0 or self._state.since[known.slot] <= known.epoch
        )
        # A replica rebuilds an answer from the change that it got, which does not name the verb.
        if known is not None and is_kept and type(known.fields) is request.kind.reply:
            return known
        if request.kind in REPEATABLE_WRITES:
            return None
        # A refusal by this process says nothing about other nodes. Any other saved answer means
        # that the write was here, and that its key has moved since.
        has_moved = known is not None and known.status is not Status.RETRY
        # The time of the first attempt, by which a SET is decided, is not always enough here:
        # 1. We are out of sync with the owner, which is removed by force. We become the owner.
        # 2. It and its replica R lag behind that map. It applies an INCR, and sends it to R.
        # 3. We fetch the counter from R, without the idempotency key. Then the retry comes: first
        #    sent after we became the owner, and never seen here. It would count twice.
        # That time is enough if we were the replica of the only node that could apply the write.
        # Without this exception, every return of a member would fail the INCRs under way.
        is_sure = self._state.dedup_window.is_sure(slots, request.began_ms / 1000)
        is_sure |= self._state.began_empty(slots)
        return _TOO_NEW if has_moved or (self._state.is_new(slots, now) and not is_sure) else None

    def earlier_versions(
        self, request: Request, slots: Sequence[int], now: float
    ) -> list[int] | None:
        """Find out which keys of a SET that is retried at a new owner were already stored.

        Returns:
            The version that an earlier attempt gave each key, with 0 where the key is yet to be
            stored. None if that is unknown for any key.
        """
        first = self.answers.answer(request.client, request.prior)
        assert isinstance(request.fields, Store)
        keys = request.fields.keys
        began = request.began_ms / 1000
        runs = self._runs.get((request.client, request.prior), [])
        if first is not None and isinstance(first.fields, Stored):
            if len(first.fields.versions) != len(keys):
                return None
            runs = [_Run([*map(hash, keys)], first.fields.versions, first.epoch), *runs]
        seen = _epochs_by_version(runs)
        done = []
        for key, slot in zip(keys, slots, strict=True):
            version = self._earlier_version(key, slot, seen[hash(key)], began, now)
            if version is None:
                return None
            seen[hash(key)].pop(version, None)  # a batch may have a key more than once
            done.append(version)
        return done

    def _earlier_version(
        self, key: bytes, slot: int, epochs: dict[int, int], began: float, now: float
    ) -> int | None:
        """Find out whether an earlier attempt of a retried SET has already stored this key.

        The mapping ``epochs`` has the epoch of each version that an earlier attempt gave the key.

        Returns:
            The version with which it was stored, 0 to store it now, or None if that is unknown.
        """
        if not epochs:
            # A SET is not harmless twice:
            # 1. The last owner stores x = 1, a client reads it, and the writer's answer is lost.
            # 2. Another client writes x = 2, and is answered. We get the slot, and x = 2 with it.
            # 3. The retry of x = 1 comes. Stored again, it would bring the older value back.
            return (
                0 if began > max(self._state.dedup_window.since[slot], self._forgotten_at) else None
            )
        kept = [version for version, epoch in epochs.items() if epoch >= self._state.since[slot]]
        if kept:
            return min(kept)
        entry = self._engine.store.hot_entry(key, slot, now)
        if entry is None:
            return None
        if entry.version not in epochs:
            return 0 if entry.version < min(epochs) else None
        # The entry came back with the slot, so a replica may lack it: replicate it again.
        self._engine.sender.put(slot, key, entry.version, entry.flags, entry.expires, entry.value)
        return entry.version


def _epochs_by_version(runs: list[_Run]) -> defaultdict[int, dict[int, int]]:
    seen: defaultdict[int, dict[int, int]] = defaultdict(dict)
    for run in runs:
        for key, version in zip(run.hashes, run.versions, strict=True):
            if version > 0:
                seen[key][version] = run.epoch
    return seen


def is_set(request: Request) -> bool:
    return isinstance(request.fields, Store) and request.fields.mode == Mode.SET


def rest_of(request: Request, done: Sequence[int]) -> Request:
    """Return a retried SET without the keys that earlier attempts have stored."""
    asked = request.fields
    left = [not version for version in done]
    assert isinstance(asked, Store)
    ttls = tuple(compress(asked.ttls, left)) or asked.ttls
    keys = tuple(compress(asked.keys, left))
    sizes = tuple(compress(asked.sizes, left))
    flags = bytes(compress(asked.flags, left))
    fields = replace(asked, keys=keys, sizes=sizes, flags=flags, ttls=ttls)
    body = b"".join(compress(values_of(request.body, asked.sizes), left))
    return replace(request, fields=fields, body=body)


def answer_for_all(rest: Result, done: Sequence[int]) -> Result:
    """Build the response for all keys of a retried SET of which only some were stored now.

    ``done`` has the version that earlier attempts gave each key, or 0. ``rest`` is the result for
    the keys with 0.
    """
    if not done or not isinstance(rest, Stored):
        return rest
    versions = iter(rest.versions)
    return Stored(tuple([version or next(versions) for version in done]))
