"""Fetches a request's entries before the request runs.

    in memory --> at once
    on disk --> read, then look again: it may have changed meanwhile
    unreadable, or missing from an incomplete slot --> ask the replicas, then look again
    on a disk that is late --> ask the replicas, and wait for the disk only if they lack it

This lets the verbs be written as if everything were in memory: nothing can happen between the last
look at an entry and its change.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from tiercluster.cluster.protocol.messages import WRITES, Refusal, Status
from tiercluster.node.common.cold_messages import TIMEOUT_S
from tiercluster.node.common.effects import Answer, Origin, Outbox
from tiercluster.node.common.jobs import Job
from tiercluster.node.memory_budget import MAX_DISK_READ_BYTES

from .block_reads import BlockReads, Reading
from .cold_queue import ColdQueue
from .entry_store import (
    FAILED,
    LACKING,
    LATER,
    OUT,
    EntryStore,
    Fetched,
    Found,
    Keys,
    LookupResult,
    NeedsFetch,
    ReplicaEntries,
    Unknown,
)

MAX_ROUNDS = 4  # after that, the client retries for an entry that keeps moving
AT_ONCE_BYTES = 2**20  # unpacked in one round; `block_reads` takes turns for more

NOT_NOW = Status.RETRY, Refusal("the keys cannot be read now"), b""

_NOT_OWNED = Status.RETRY, Refusal("the key has a new owner"), b""
_MAY_BE_APPLIED = Status.UNKNOWN_OUTCOME, Refusal("a replica had a write of the last owner"), b""

# FAILED: no copy can be read, because of a fault. LATER: ask again. OUT: see `Query`.
Outcome = Found | Unknown | None

Listed = Callable[[tuple[list[bytes], int] | None, float], None]


@dataclass(slots=True, eq=False)
class Query:
    """A request to look up some keys, and to act on their entries.

    Attributes:
        act: Called with the outcome for each key, and the time. Its result answers ``origin``.
        until: When the wait for the disk and the replicas ends.
        heads: Only the entries' metadata is needed.
        rounds: How many more times the query may wait.
        shows_out: Report an entry in a tier that is out of service as OUT, not as absent.
        doubts_absence: Ask the replicas for an absent key even if its slot is complete.
        is_background: No client is waiting, and ``max_bytes`` also limits the replicas' answers.
        waits: Counts its waits. The end of any but the latest does not run the query.
    """

    keys: Keys
    act: Callable[[list[Outcome], float], Answer | None]
    origin: Origin | None
    until: float
    heads: bool = False
    max_bytes: int = MAX_DISK_READ_BYTES
    rounds: int = MAX_ROUNDS
    shows_out: bool = False
    doubts_absence: bool = False
    is_background: bool = False
    fetched: Fetched = field(default_factory=dict)
    from_replicas: ReplicaEntries = field(default_factory=dict)
    waits: int = 0


def until_of(origin: Origin, now: float) -> float:
    """Return the request's deadline, or a default timeout from now if it has none."""
    return origin.deadline or now + TIMEOUT_S


def _is_write(origin: Origin | None) -> bool:
    return origin is not None and origin.kind in WRITES


@dataclass(kw_only=True, eq=False, repr=False)
class Lookup(Job):
    """Looks up keys for requests, fetching entries from the disk or the replicas as needed."""

    store: EntryStore
    block_reads: BlockReads
    cold_queue: ColdQueue
    replicas: Replicas
    outbox: Outbox

    def __post_init__(self) -> None:
        # The queries that wait for the disk, with the time and the keys for asking the replicas.
        self._impatient: dict[Query, tuple[float, Keys]] = {}

    def tick(self, now: float) -> None:
        """Turn to the replicas for the reads that the disk has not answered in time."""
        for query, (due, keys) in list(self._impatient.items()):
            if now >= due and query in self._impatient:
                del self._impatient[query]
                self._bypass_disk(query, keys, now)

    def run(self, query: Query, now: float) -> Answer | None:
        """Look up the query's keys, and call its ``act`` once their entries are in memory.

        Returns:
            The result of ``act``, or None if the query must wait. Its answer is then sent later.
        """
        store = self.store
        fetched = query.fetched
        find = store.find
        most = store.unpacked_bytes + AT_ONCE_BYTES
        results = [
            find(key, slot, now, fetched, store.unpacked_bytes < most) for key, slot in query.keys
        ]
        if query.doubts_absence:
            results = [result or LACKING for result in results]
        unsure = [at for at, result in enumerate(results) if result and type(result) is not Found]
        if unsure and query.rounds and self._fetch(query, results, unsure, now):
            return None
        outcomes: list[Outcome] = results  # type: ignore[assignment]
        for at in unsure:
            outcomes[at] = self._outcome(*query.keys[at], results[at], query, now)
        self.replicas.forget(query.from_replicas)
        return query.act(outcomes, now)

    def _fetch(
        self, query: Query, results: list[LookupResult], unsure: list[int], now: float
    ) -> bool:
        """Start fetching unresolved keys from the disk or replicas. Return whether it began."""
        query.rounds -= 1
        theirs = query.from_replicas
        below = {
            result: query.keys[at]
            for at in unsure
            if type(result := results[at]) is NeedsFetch
            and not isinstance(theirs.get(query.keys[at][0]), Found)
        }
        if below:
            self._read(query, below, now)
            return True
        doubtful = dict(query.keys[at] for at in unsure if results[at] is not LATER)
        keys = [(key, slot) for key, slot in doubtful.items() if key not in theirs]
        return bool(keys) and self.replicas.get(keys, query, self._next_wait(query), now)

    def _read(self, query: Query, below: dict[NeedsFetch, tuple[bytes, int]], now: float) -> None:
        """Read entries from the disk. A request first tries the replicas if the disk is late."""
        origin = query.origin
        if origin and query.rounds and not query.from_replicas:
            keys = [(key, slot) for key, slot in below.values() if self.replicas.exist(slot)]
            if keys and self.cold_queue.is_late(now):
                self._bypass_disk(query, keys, now)
                return
            if keys:
                self._impatient[query] = now + self.cold_queue.deadline_s, keys
        # Unlike a read, a write cannot outwait its deadline, and so must not wait behind reads.
        limits = query.until, query.heads, query.max_bytes, _is_write(origin)
        self.block_reads.start(
            Reading([*below], query.fetched, self._next_wait(query), *limits), now
        )

    def _bypass_disk(self, query: Query, keys: Keys, now: float) -> None:
        resume = self._next_wait(query)
        if not self.replicas.get(keys, query, resume, now):
            resume(now)

    def _next_wait(self, query: Query) -> Callable[[float], None]:
        """Return the callback that runs the query again, and disable any earlier one."""
        query.waits += 1
        return partial(self._resume, query, query.waits)

    def _resume(self, query: Query, wait: int, now: float) -> None:
        if wait == query.waits:
            self._impatient.pop(query, None)
            self._again(query, now)

    def _again(self, query: Query, now: float) -> None:
        origin = query.origin
        owned = self.store.owned
        # A write passed the gate before its wait:
        # 1. A CAS on x waits for the disk. Meanwhile the slot moves, and this node is its replica.
        # 2. The new owner accepts another CAS on the same version.
        # 3. The disk answers. Applied now, the first CAS would change only a replica's copy.
        if origin and origin.client and not all(owned[slot] for _, slot in query.keys):
            self.replicas.forget(query.from_replicas)
            self.outbox.answer(origin, _NOT_OWNED)
            return
        # The gate has checked its deadline, too. The client may have given up since, and written
        # the key again. If it is still waiting, it sends the write with a new deadline.
        if origin and _is_write(origin) and 0 < origin.deadline < now:
            self.replicas.forget(query.from_replicas)
            self.outbox.answer(origin, NOT_NOW)
            return
        # What came from a replica may be the earlier attempt of this very write (`Retries`).
        if origin and origin.is_in_doubt and self.replicas.is_new([s for _, s in query.keys], now):
            self.replicas.forget(query.from_replicas)
            self.outbox.answer(origin, _MAY_BE_APPLIED)
            return
        # Each round starts from the key again, not from what was fetched:
        # 1. A GET finds x = 1 on disk, and waits.
        # 2. A SET of x = 2 is acknowledged.
        # 3. The disk answers. Taken as it is, x = 1 would be promoted, and be read from then on.
        if (answer := self.run(query, now)) and origin:
            self.outbox.answer(origin, answer)

    def _outcome(
        self, key: bytes, slot: int, result: LookupResult, query: Query, now: float
    ) -> Outcome:
        is_unread = type(result) is NeedsFetch or result is LATER
        if is_unread and not isinstance(query.from_replicas.get(key), Found):
            return LATER
        theirs = query.from_replicas.get(key, LATER) if self.replicas.exist(slot) else None
        if theirs is None or (isinstance(theirs, Found) and theirs.expires <= now):
            if result is OUT and query.shows_out:
                return OUT
            if is_unread:
                return LATER
            return FAILED if result is FAILED else None
        return theirs


class Replicas(Protocol):
    """The interface through which a key's owner reads from replicas; see `ReplicaReads`."""

    def exist(self, slot: int) -> bool:
        """Whether this node owns the slot, and has a replica to ask."""

    def get(self, keys: Keys, query: Query, then: Callable[[float], None], now: float) -> bool:
        """Fetch the replicas' entries into ``query.from_replicas``, and then call ``then``.

        Until `forget` is called, a key that changes is removed from that dict at once.

        Returns:
            False if there is no replica to ask.
        """

    def have_all(self, slot: int) -> bool:
        """Whether a replica reported having all of this slot's entries in its last key listing."""

    def is_new(self, slots: Sequence[int], now: float) -> bool:
        """Whether these slots may have recent writes whose idempotency keys this node lacks."""

    def forget(self, from_replicas: ReplicaEntries) -> None: ...

    def keys(
        self,
        prefix: bytes,
        slots: Sequence[int],
        first: int,
        then: Listed,
        now: float,
        most: int = 0,
    ) -> None:
        """List the replicas' keys with a prefix, from the scan position ``first`` on (`walk.py`).

        The callback ``then`` gets the keys and the position up to which the list is complete, or
        None if a replica did not answer. ``most`` is the page size for each replica, or 0 for the
        default.
        """
