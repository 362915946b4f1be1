"""Fetches the entries that a request needs from the disk or the replicas, before the request runs.

A `Query` lists the request's keys and has a callback, ``on_outcomes``, which gets their entries.
After each fetch the keys are looked up again, because they may have changed meanwhile.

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
from tiercluster.node.common.cold_messages import DEFAULT_READ_TIMEOUT_S
from tiercluster.node.common.effects import Answer, Origin, Outbox
from tiercluster.node.common.jobs import Job
from tiercluster.node.memory_budget import MAX_DISK_READ_BYTES

from .block_reads import BlockReads, Reading
from .cold_queue import ColdQueue
from .entry_store import (
    READ_FAILED,
    SLOT_INCOMPLETE,
    TIER_OUT_OF_SERVICE,
    TRY_LATER,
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
MAX_UNPACKED_BYTES = 2**20  # unpacked in one round; `block_reads` takes turns for more

RETRY_LATER_ANSWER = Status.RETRY, Refusal("the keys cannot be read now"), b""

_NOT_OWNED = Status.RETRY, Refusal("the key has a new owner"), b""
_MAY_BE_APPLIED = (
    Status.UNKNOWN_OUTCOME,
    Refusal(
        "the key has just moved to this node, which cannot tell whether the previous owner "
        "applied an earlier attempt of this write"
    ),
    b"",
)

# READ_FAILED: no copy can be read, because of a fault. TRY_LATER: ask again. TIER_OUT_OF_SERVICE:
# see `Query`.
Outcome = Found | Unknown | None

Listed = Callable[[tuple[list[bytes], int] | None, float], None]


@dataclass(slots=True, eq=False)
class Query:
    """A request to look up some keys, and to act on their entries.

    Attributes:
        on_outcomes: Called with the outcome for each key, and the time. Its result answers
            ``origin``.
        until: When the wait for the disk and the replicas ends.
        metadata_only: Only the entries' metadata is needed.
        attempts_left: How many more times the query may wait.
        reports_out_of_service: Report an entry in a tier that is out of service as
            TIER_OUT_OF_SERVICE, not as absent.
        asks_replicas_if_absent: Ask the replicas for an absent key even if its slot is complete.
        is_background: No client is waiting, and ``max_bytes`` also limits the replicas' answers.
        wait_count: Counts its waits. The end of any but the latest does not run the query.
    """

    keys: Keys
    on_outcomes: Callable[[list[Outcome], float], Answer | None]
    origin: Origin | None
    until: float
    metadata_only: bool = False
    max_bytes: int = MAX_DISK_READ_BYTES
    attempts_left: int = MAX_ROUNDS
    reports_out_of_service: bool = False
    asks_replicas_if_absent: bool = False
    is_background: bool = False
    fetched: Fetched = field(default_factory=dict)
    from_replicas: ReplicaEntries = field(default_factory=dict)
    wait_count: int = 0


def deadline_of(origin: Origin, now: float) -> float:
    """Return the request's deadline, or a default timeout from now if it has none."""
    return origin.deadline or now + DEFAULT_READ_TIMEOUT_S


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
        self._waiting_for_disk: dict[Query, tuple[float, Keys]] = {}

    def tick(self, now: float) -> None:
        """Turn to the replicas for the reads that the disk has not answered in time."""
        for query, (ask_replicas_at, keys) in list(self._waiting_for_disk.items()):
            if now >= ask_replicas_at and query in self._waiting_for_disk:
                del self._waiting_for_disk[query]
                self._ask_replicas_instead_of_disk(query, keys, now)

    def run(self, query: Query, now: float) -> Answer | None:
        """Look up the query's keys, and pass the results to its callback ``on_outcomes``.

        Returns:
            The callback's answer, or None if some entries must first be fetched from the disk or
            from a replica. This method is then called again when they have arrived.
        """
        store = self.store

        # Hot path: answer a new batch at once if all its keys are in the hot tier, or all absent.
        is_batch = len(query.keys) > 1
        is_first_run = not query.wait_count
        if is_batch and is_first_run:
            hot_entries = store.find_all_in_hot(query.keys, now)
            if hot_entries is not None:
                return query.on_outcomes([*hot_entries], now)
            if not query.asks_replicas_if_absent and store.has_none_of(query.keys):
                return query.on_outcomes([None] * len(query.keys), now)

        # Look up each key on this node. That may decompress blocks in memory, which is slow. So
        # after MAX_UNPACKED_BYTES, the other compressed entries are left to a fetch.
        find = store.find
        fetched = query.fetched
        stop_unpacking_at = store.unpacked_bytes + MAX_UNPACKED_BYTES  # `find` raises that counter
        results = [
            find(key, slot, now, fetched, store.unpacked_bytes < stop_unpacking_at)
            for key, slot in query.keys
        ]
        if query.asks_replicas_if_absent:
            # Replace "certainly absent" (None) with the result that makes us ask the replicas.
            results = [SLOT_INCOMPLETE if result is None else result for result in results]

        # A key is unresolved if it was neither found, nor is certainly absent.
        unresolved_indexes = [
            index for index, result in enumerate(results) if result and type(result) is not Found
        ]
        if unresolved_indexes and query.attempts_left:
            is_fetching = self._start_fetch(query, results, unresolved_indexes, now)
            if is_fetching:
                return None

        # Nothing more can be fetched. The results of the resolved keys are their outcomes already,
        # so reuse the list, and replace only the results of the unresolved keys.
        outcomes: list[Outcome] = results  # type: ignore[assignment]
        for index in unresolved_indexes:
            key, slot = query.keys[index]
            outcomes[index] = self._final_outcome(key, slot, results[index], query, now)

        self.replicas.forget(query.from_replicas)
        return query.on_outcomes(outcomes, now)

    def _start_fetch(
        self, query: Query, results: list[LookupResult], unresolved_indexes: list[int], now: float
    ) -> bool:
        """Start fetching the entries that a query still lacks. Return whether a fetch has begun.

        ``results`` has the result of looking up each key on this node, and ``unresolved_indexes``
        selects the keys that were neither found nor certainly absent.
        """
        query.attempts_left -= 1

        # First choice: read this node's own blocks, unless a replica has already sent the entry.
        keys_by_location = {}
        for index in unresolved_indexes:
            result = results[index]
            key, slot = query.keys[index]
            if type(result) is NeedsFetch and not isinstance(query.from_replicas.get(key), Found):
                keys_by_location[result] = key, slot  # a `NeedsFetch` says where the entry is
        if keys_by_location:
            self._read_from_blocks(query, keys_by_location, now)
            return True

        # Second choice: ask the replicas. Skip the keys with the result TRY_LATER: this node has
        # their entries, and has only lacked the memory or the time to read them.
        missing_keys = [
            query.keys[index] for index in unresolved_indexes if results[index] is not TRY_LATER
        ]
        # Nor ask again for a key that a replica has answered.
        slots_by_key = {key: slot for key, slot in missing_keys if key not in query.from_replicas}
        if not slots_by_key:
            return False
        return self.replicas.get(list(slots_by_key.items()), query, self._begin_wait(query), now)

    def _read_from_blocks(
        self, query: Query, keys_in_blocks: dict[NeedsFetch, tuple[bytes, int]], now: float
    ) -> None:
        """Start reading a query's entries from their blocks, with the replicas as a fallback.

        If the disk is already responding slowly, the replicas are asked first. Otherwise they are
        asked only if the disk misses its deadline.
        """
        is_for_client = query.origin is not None  # background work simply waits for the disk
        may_ask_replicas = is_for_client and query.attempts_left and not query.from_replicas
        replicated_keys = []
        if may_ask_replicas:
            replicated_keys = [
                (key, slot) for key, slot in keys_in_blocks.values() if self.replicas.exist(slot)
            ]

        if replicated_keys:
            if self.cold_queue.is_late(now):
                self._ask_replicas_instead_of_disk(query, replicated_keys, now)
                return
            ask_replicas_at = now + self.cold_queue.deadline_s
            self._waiting_for_disk[query] = ask_replicas_at, replicated_keys

        reading = Reading(
            locations=list(keys_in_blocks),
            fetched=query.fetched,
            on_done=self._begin_wait(query),
            until=query.until,
            metadata_only=query.metadata_only,
            max_bytes=query.max_bytes,
            # A write is refused after its deadline, so it must not wait behind reads.
            is_urgent=_is_write(query.origin),
        )
        self.block_reads.start(reading, now)

    def _ask_replicas_instead_of_disk(self, query: Query, keys: Keys, now: float) -> None:
        """Ask the replicas instead of a slow disk. If there are none, run the query again now."""
        resume = self._begin_wait(query)
        if not self.replicas.get(keys, query, resume, now):
            resume(now)

    def _begin_wait(self, query: Query) -> Callable[[float], None]:
        """Return the callback that runs the query again, and disable any earlier one."""
        query.wait_count += 1
        return partial(self._resume, query, query.wait_count)

    def _resume(self, query: Query, wait_number: int, now: float) -> None:
        """Run the query again after a wait, unless a newer wait has replaced that one."""
        if wait_number != query.wait_count:
            return
        self._waiting_for_disk.pop(query, None)

        origin = query.origin
        if origin:
            refusal = self._refusal_after_wait(query, origin, now)
            if refusal:
                self.replicas.forget(query.from_replicas)
                self.outbox.answer(origin, refusal)
                return

        # Look the keys up again, instead of using the fetched entries directly. Otherwise:
        # 1. A key is overwritten while its old value is being read.
        # 2. The old value is promoted to the hot tier, and is served in place of the new one.
        answer = self.run(query, now)
        if answer and origin:
            self.outbox.answer(origin, answer)

    def _refusal_after_wait(self, query: Query, origin: Origin, now: float) -> Answer | None:
        """Return the refusal for a request that is no longer safe to run, or None if it is safe.

        The request was admitted earlier, but has since waited for the disk or for a replica.
        """
        # Check the ownership again. Otherwise:
        # 1. A slot moves to another node during the wait.
        # 2. A CAS is applied here, which now changes only a replica.
        # 3. The new owner accepts another CAS on the same version.
        owned = self.store.owned
        writing_client = origin.client  # None for a read
        if writing_client and not all(owned[slot] for _, slot in query.keys):
            return _NOT_OWNED

        # After a write's deadline, the client may have given up and written the key again. A client
        # that is still waiting sends the write with a new deadline.
        is_past_deadline = 0 < origin.deadline < now  # 0 means that it has no deadline
        if _is_write(origin) and is_past_deadline:
            return RETRY_LATER_ANSWER

        # A retried write such as INCR is in doubt if the previous owner may have applied it. A node
        # that has only just received the slot cannot tell, so it must not apply the write again.
        if origin.is_in_doubt:
            slots = [slot for _, slot in query.keys]
            if self.replicas.has_changed_recently(slots, now):
                return _MAY_BE_APPLIED
        return None

    def _final_outcome(
        self, key: bytes, slot: int, result: LookupResult, query: Query, now: float
    ) -> Outcome:
        """Decide the outcome for a key that this node could not read, once no more can be fetched.

        ``result`` says why the lookup on this node has failed. A replica's entry is used if there
        is one. The outcome None means that the key is absent, and TRY_LATER that the client should
        ask again.
        """
        # Ask for a retry if this node may have the entry, but had no time or memory to read it.
        was_left_unread = type(result) is NeedsFetch or result is TRY_LATER
        has_replica_sent_entry = isinstance(query.from_replicas.get(key), Found)
        if was_left_unread and not has_replica_sent_entry:
            return TRY_LATER

        if self.replicas.exist(slot):
            if key not in query.from_replicas:  # they have not answered yet
                return TRY_LATER
            replica_outcome = query.from_replicas[key]
            is_expired = isinstance(replica_outcome, Found) and replica_outcome.expires <= now
            if replica_outcome is not None and not is_expired:
                return replica_outcome

        # No replica has a live entry, so the result on this node decides.
        if was_left_unread:
            return TRY_LATER
        if result is READ_FAILED:
            return READ_FAILED
        if result is TIER_OUT_OF_SERVICE and query.reports_out_of_service:
            return TIER_OUT_OF_SERVICE
        return None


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

    def has_complete_replica(self, slot: int) -> bool:
        """Whether a replica reported having all of this slot's entries in its last key listing."""

    def has_changed_recently(self, slots: Sequence[int], now: float) -> bool:
        """Whether these slots may have recent writes whose idempotency keys this node lacks."""

    def forget(self, from_replicas: ReplicaEntries) -> None: ...

    def keys(
        self,
        prefix: bytes,
        slots: Sequence[int],
        first: int,
        then: Listed,
        now: float,
        max_entries: int = 0,
    ) -> None:
        """List the replicas' keys that begin with a prefix, in these slots.

        Args:
            prefix: The encoded prefix.
            slots: The slots to list.
            first: The scan position at which the list begins; see `walk.py`.
            then: Called with the keys and the position up to which the list is complete, or with
                None if a replica did not answer.
            now: The monotonic time.
            max_entries: The page size for each replica, or 0 for the default.
        """
