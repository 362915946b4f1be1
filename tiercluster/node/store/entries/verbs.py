"""Executes the data requests of clients (GET, STORE, DELETE and so on) on this node's entries.

A handler returns its answer, or None if it must wait for a disk or a replica; it then sends the
answer later. A key is *left out* of an answer if it could not be read in time or did not fit, and
the client asks for it again.

The handlers are called verbs. Their caller (`shard/requests.py`) has checked lease, ownership,
deadline and retries, and holds the answer back until the replicas have the change.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from operator import itemgetter
from typing import cast

from tiercluster.cluster.protocol.codec import values_of
from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    MAX_INSPECTED_BYTES,
    MAX_READ_BYTES,
    MAX_SCAN_PAGE,
    MISS,
    OK,
    UNSTORED,
    Count,
    Counter,
    Delete,
    DeletePrefix,
    Flags,
    Get,
    Incr,
    Inspect,
    Mode,
    Page,
    Peek,
    Peeked,
    Pressure,
    Refusal,
    Request,
    Retire,
    Scan,
    Status,
    Store,
    Stored,
    Touch,
    Values,
)
from tiercluster.cluster.protocol.routing import SLOTS, slots_of
from tiercluster.node.common.blocks import Record
from tiercluster.node.common.effects import Answer, Origin, Outbox
from tiercluster.node.common.tier_index import COLD, GONE, HOT, REMOTE, TierIndex
from tiercluster.node.store.changes import (
    NO_IDEMPOTENCY_KEY,
    Batch,
    Replication,
    idempotency_key_of,
)
from tiercluster.node.store.tables.key_hashes import IN_NAMESPACE_BITS, KEY_HASH_BITS
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.operations.key_slots import slots_with
from tiercluster.operations.parts import Manifest, manifest_in
from tiercluster.operations.selectors import prefix_of
from tiercluster.values.encodings import ENCODING, ENVELOPE, PERSISTENT, RAW, TO_ENCODINGS
from tiercluster.values.envelopes import encode_claim, head_of, is_claim, is_manifest
from tiercluster.values.keys import UPLOADS, has_fallback_token, is_internal, namespaced_key
from tiercluster.values.limits import CLAIM_S
from tiercluster.values.result_keys import variant_keys

from .block_reads import BYTES_PER_TURN
from .clears import MAX_TOMBSTONES, Tombstone
from .entry_store import TRY_LATER, EntryStore, Found, Keys, Unknown
from .lookup import MAX_ROUNDS, RETRY_LATER_ANSWER, Lookup, Outcome, Query, deadline_of
from .reads import ReadCounts
from .sweep import Purge
from .tiering import Tiering
from .walk import END_OF_SCAN, PAGE_ENTRIES, Listing, Walk

NOT_STORED = 0  # in place of a version
NO_NEXT_CURSOR = -1  # in place of the next cursor
KEYS_PER_ROOM_CHECK = 128  # keys of one STORE between two checks of the tiers' limits
STORE_WORK_PER_KEY_US = 15  # the estimated work for each key
MAX_PROMOTED = 100  # by one request, as each displaces others; the rest wait for their next read
INT64 = range(-(2**63), 2**63)
COUNTER_FLAGS = 0  # used by integers only (values/encodings.py)

_new = tuple.__new__  # half the time of a named tuple's own constructor
_SECOND_BYTE = itemgetter(1)
_LEASES = namespaced_key(UPLOADS, b"")  # they are never persistent
# Hot path: looking up a member of an enum is slow.
_SET = int(Mode.SET)
_ADD = int(Mode.ADD)
_REPLACE = int(Mode.REPLACE)
_INTEGER = re.compile(rb"-?[0-9]{1,19}")
_NO_ENTRY = Found(0, 0, NEVER, b"", HOT)
_UNREADABLE = Found(0, 0, 0.0, b"", GONE)  # the entry exists, but its content is unknown
_ABSENT = OK, Counter(found=False, integer=True, value=0, version=0), b""
_OVERFLOW = Status.BAD_REQUEST, Refusal("the counter would overflow 64 bits"), b""
_COUNTER_NOT_STORED = Status.RETRY, Refusal("the counter cannot be stored now"), b""
# Not RETRY: the client would wait for a tier that does not come back within its deadline.
_NO_TIER = (
    Status.SHED,
    Refusal("the counter cannot be stored, because this node's tiers are out of service"),
    b"",
)
DISK_BEHIND = Status.RETRY, Refusal("a disk cannot keep up with the writes"), b""
_NO_CURSOR = Status.BAD_REQUEST, Refusal("the cursor of the scan is not valid"), b""
_MISPLACED = (
    Status.BAD_REQUEST,
    Refusal("two keys that must be stored together belong to different slots (groups of keys)"),
    b"",
)
_MANY_TOMBSTONES = (
    Status.RETRY,
    Refusal(
        "this delete was refused for now, because too many earlier deletes are still waiting "
        "for a disk or an unavailable node"
    ),
    b"",
)

Change = Callable[[list[Found | None], float], Answer | None]
BuildAnswer = Callable[[Sequence[int]], Answer]  # makes the answer to a write from its versions


@dataclass(kw_only=True, eq=False, repr=False)
class Verbs:
    """Executes the data requests on this node's entries.

    Args:
        may_decline_recomputed_values: Tells whether the following must be asked at all.
        declines_recomputed_value: Tells whether a recomputed value must leave the old entry of a
            key and slot.

    Attributes:
        hits: The number of hits, by tier index (HOT, WARM, COLD, REMOTE).
        misses: The number of keys answered without a value.
    """

    store: EntryStore
    tiering: Tiering
    lookup: Lookup
    walk: Walk
    purge: Purge
    sender: Replication
    outbox: Outbox
    read_counts: ReadCounts
    may_decline_recomputed_values: Callable[[], bool]
    declines_recomputed_value: Callable[[bytes, int], bool]

    def __post_init__(self) -> None:
        self._change_log = self.store.change_log
        self._answer_bytes = self.store.memory.one_answer_bytes(MAX_READ_BYTES)
        self._tombstones_by_cursor: dict[int, Tombstone] = {}  # the newest tombstones, by version
        self.hits = [0, 0, 0, 0]
        self.misses = 0
        self._cold_bytes = 0
        self._stored = 0
        self._not_stored = 0
        self._deleted = 0

    def handle(
        self, request: Request, slots: Sequence[int], origin: Origin, now: float
    ) -> Answer | None:
        """Execute any data request except a GET, which goes to `get`.

        Args:
            request: A request that has passed the admission checks.
            slots: The slots of its keys.
            origin: Where a late answer goes.
            now: The monotonic time.

        Returns:
            The answer, or None if it will be put into the outbox later.
        """
        args = request.fields
        # Hot path: STORE is tested first and by its type, because a class pattern is slow.
        if type(args) is Store:
            return self.store_values(args, slots, request.body, origin, now)

        match args:
            case Delete():
                return self.delete(args, slots, origin, now)
            case Incr():
                return self.incr(args, slots[0], origin, now)
            case Touch():
                return self.touch(args, slots, origin, now)
            case Peek():
                return self.peek(args, slots, origin, now)
            case Inspect():
                return self.inspect(args, slots, origin, now)
            case Retire():
                return self.retire(args, slots, origin, now)
            case Scan():
                return self.scan(args, origin, now)
            case DeletePrefix():
                return self.delete_prefix(args, request.sender.application, origin, now)
            case _:
                return Status.BAD_REQUEST, Refusal(f"{request.kind.name} is not a verb"), b""

    def counters(self) -> tuple[tuple[str, int], ...]:
        """Return the request metrics, as pairs of a name and a value."""
        return (
            ("remote_hits", self.hits[REMOTE]),
            ("misses", self.misses),
            ("cold_bytes_read", self._cold_bytes),
            ("stored", self._stored),
            ("not_stored", self._not_stored),
            ("deleted", self._deleted),
        )

    # --- GET, PEEK, INSPECT -----------------------------------------------------------------------

    def get(self, args: Get, slots: Sequence[int], origin: Origin, now: float) -> Answer | None:
        """Answer a GET from the hot tier if possible, and otherwise look in all tiers.

        A large value is stored in files, and its key has only a manifest that lists them. A GET
        that finds a manifest always takes the slower way, which may add the files to the answer.

        Returns:
            The answer, or None if it will be put into the outbox later.
        """
        key_count = len(slots)
        if args.meta:  # the quick read of the hot tier returns no metadata
            sizes = [MISS] * key_count
            flags = [0] * key_count
            values = [b""] * key_count
        else:
            sizes, flags, values = self.store.read_hot(args.keys, slots, now)
            misses = sizes.count(MISS)

            # Reads of the cache's own keys are not lookups; see `reads.py`.
            # Hot path: such a key has 0 as its second byte, so most requests need no closer look.
            if 0 in map(_SECOND_BYTE, args.keys):
                reads = zip(args.keys, sizes, strict=True)
                counted_sizes = [size for key, size in reads if not is_internal(key)]
                counted_misses = counted_sizes.count(MISS)
                self.hits[HOT] += len(counted_sizes) - counted_misses
            else:
                counted_misses = misses
                self.hits[HOT] += key_count - misses

            # Hot path: test the encodings first, because every manifest has the encoding ENVELOPE.
            encodings = bytes(flags).translate(TO_ENCODINGS)
            has_manifests = ENVELOPE in encodings and any(map(is_manifest, values, flags))

            # A miss in the hot tier is final only if no other tier has any entries.
            is_complete = not has_manifests and (not misses or self.store.is_all_in_hot)
            # Each miss has the size -1, so adding `misses` leaves the total size of the values.
            if is_complete and sum(sizes) + misses <= self._answer_bytes:
                self.misses += counted_misses
                self.read_counts.note(args.keys, sizes)
                return OK, Values(tuple(sizes), encodings), b"".join(values)

        return self._look_up_remaining_keys(
            PartialAnswer(args.meta, sizes, flags, values), args, slots, origin, now
        )

    def _look_up_remaining_keys(
        self,
        partial_answer: PartialAnswer,
        args: Get,
        slots: Sequence[int],
        origin: Origin,
        now: float,
    ) -> Answer | None:
        """Look up the keys of a GET that the hot tier did not have, then answer the whole request.

        ``partial_answer`` has the values that were found in the hot tier. A key that cannot be read
        in time is marked LEFT_OUT, and the client asks for it again.
        """
        missed_indexes = [index for index, size in enumerate(partial_answer.sizes) if size == MISS]
        missed_keys = [(args.keys[index], slots[index]) for index in missed_indexes]

        def answer(outcomes: list[Outcome], now: float) -> Answer:
            """Add the looked-up entries to those from the hot tier, and build the answer."""
            # The outcome TRY_LATER means that there was no memory or time to read the key's entry.
            unread_count = outcomes.count(TRY_LATER)
            is_nothing_readable = unread_count > 0 and unread_count == len(slots)
            if is_nothing_readable and not args.at_once:
                return RETRY_LATER_ANSWER

            # Fill in the entries that were found, and move at most MAX_PROMOTED to the hot tier.
            max_promoted = self.tiering.promoted + MAX_PROMOTED
            for index, (key, slot), outcome in zip(
                missed_indexes, missed_keys, outcomes, strict=True
            ):
                if outcome is TRY_LATER:
                    partial_answer.sizes[index] = LEFT_OUT
                    continue
                if isinstance(outcome, Found):
                    partial_answer.fill(index, outcome)
                self._note_read(key, slot, outcome, max_promoted, now)

            # The client may want large values in the answer itself, in place of their manifests.
            # Choose those values, whose files are read later, and allow a larger answer for them.
            if args.inline_bytes:
                origin.manifests = partial_answer.choose_values_to_inline(args, MAX_READ_BYTES)
            max_bytes = MAX_READ_BYTES if origin.manifests else self._answer_bytes
            reply = partial_answer.answer(now, max_bytes)  # leaves out the values beyond this size

            # Update the statistics. A manifest whose files have been evicted is not a real hit.
            has_had_large_values = self.store.parts.change_count
            if has_had_large_values and self.store.is_disk_writable:
                self._count_evicted_files(partial_answer, args)
            self.read_counts.note(args.keys, partial_answer.sizes)
            return reply

        until = (now + deadline_of(origin, now)) / 2  # halfway to the deadline
        max_waits = 0 if args.at_once else MAX_ROUNDS  # `at_once`: the client accepts no wait
        query = Query(
            missed_keys,
            answer,
            origin,
            until,
            attempts_left=max_waits,
            max_bytes=self._answer_bytes,
        )
        return self.lookup.run(query, now)

    def _count_evicted_files(self, partial_answer: PartialAnswer, args: Get) -> None:
        """Correct the hit statistics for manifests whose files this disk has evicted.

        The answer has already been built, so changing its sizes here affects only the counters.
        Such a read counts as a miss. The client then asks again without ``inline_bytes``, and that
        second request is marked LEFT_OUT, so that the same call is not counted twice.
        """
        manifests = map(manifest_in, partial_answer.values, partial_answer.flags)
        for index, manifest in enumerate(manifests):
            if manifest is None or manifest.id in self.store.parts.values:
                continue

            if args.inline_bytes:
                partial_answer.sizes[index] = MISS
                self.misses += 1
            else:
                partial_answer.sizes[index] = LEFT_OUT

    def _note_read(
        self, key: bytes, slot: int, outcome: Outcome, max_promoted: int, now: float
    ) -> None:
        """Count one key of a GET as a hit or a miss, and move a popular entry to the hot tier.

        The entry is not moved (promoted) if this node has already made ``max_promoted`` promotions.
        """
        retention = self.tiering.retention
        is_counted = not is_internal(key)
        if not isinstance(outcome, Found):
            if is_counted:
                self.misses += 1
            retention.note_miss(key)
            return

        if is_counted:
            self.hits[outcome.tier_index] += 1
        if outcome.tier_index == COLD:
            self._cold_bytes += len(outcome.value)
        if outcome.tier_index >= COLD:  # from the disk or from a replica
            self.read_counts.recent.note_slow(key)

        if outcome.tier_index == HOT:
            self.store.hot_index.hit(key, slot)
        elif retention.note_hit(key, outcome) and self.tiering.promoted < max_promoted:
            self.tiering.promote(key, slot, outcome, now)

    def claim(self, key: bytes, slot: int, token: int, now: float) -> int:
        """Store a claim under a missed key, to show that a client is computing its value.

        The claim contains ``token``, which identifies it.

        Returns:
            The claim's version, or NOT_STORED if it cannot be written now. Also NOT_STORED if
            the key has an entry that is only unreadable for now, or if the same function call has
            an entry under an alternative key (`variant_keys`), which the caller should read.
        """
        for variant in variant_keys(key):
            if self.store.tier_of(variant, slot, now) != GONE:
                return NOT_STORED
        if self.is_disk_behind((slot,)) or self.declines_recomputed_value(key, slot):
            return NOT_STORED

        record = Record(key, self.store.next_version(), ENVELOPE, encode_claim(token))
        tier_index = self._put_one(record, slot, now + CLAIM_S, now)
        self.tiering.make_room(now)
        return NOT_STORED if tier_index == GONE else record.version

    def peek(self, args: Peek, slots: Sequence[int], origin: Origin, now: float) -> Answer | None:
        """Answer with the version, time to live and encoding of each key, without its value."""

        def answer(outcomes: list[Outcome], now: float) -> Answer:
            """Describe the entries, or ask the client to retry if any could not be read yet."""
            if TRY_LATER in outcomes:
                return RETRY_LATER_ANSWER

            entries = [outcome if isinstance(outcome, Found) else _NO_ENTRY for outcome in outcomes]
            return OK, _describe_entries(entries, now, with_heads=args.with_heads), b""

        keys = list(zip(args.keys, slots, strict=True))
        return self.lookup.run(
            Query(keys, answer, origin, deadline_of(origin, now), metadata_only=True), now
        )

    def inspect(
        self, args: Inspect, slots: Sequence[int], origin: Origin, now: float
    ) -> Answer | None:
        """Tell a node's garbage collector which keys exist, with the values of small entries.

        The collector deletes the files of a large value once the value's key is absent. So a key is
        reported as a MISS only if that is certain. If a failed tier may still have the key, it is
        reported as LEFT_OUT.
        """
        keys = list(zip(args.keys, slots, strict=True))
        metadata_only = args.heads

        query = Query(
            keys,
            on_outcomes=partial(self._answer_inspection, keys, metadata_only=metadata_only),
            origin=origin,
            until=(now + deadline_of(origin, now)) / 2,  # halfway to the deadline
            metadata_only=metadata_only,
            max_bytes=BYTES_PER_TURN,
            reports_out_of_service=True,
            # If another node's disk has failed, it may have keys of which this node knows nothing.
            asks_replicas_if_absent=self.store.tier_health.is_disk_out_elsewhere,
        )
        return self.lookup.run(query, now)

    def _answer_inspection(
        self, keys: Keys, outcomes: list[Outcome], now: float, *, metadata_only: bool
    ) -> Answer:
        """Report each key to the garbage collector as found, absent (MISS) or unknown (LEFT_OUT).

        ``outcomes`` has the result of looking up each key. A long value is cut to its head.
        """
        count = len(keys)
        partial_answer = PartialAnswer(
            meta=metadata_only, sizes=[0] * count, flags=[0] * count, values=[b""] * count
        )
        max_promoted = self.tiering.promoted + MAX_PROMOTED

        for index, outcome in enumerate(outcomes):
            key, slot = keys[index]
            if not isinstance(outcome, Found):
                is_surely_absent = outcome is None and not self._may_return(key, slot, now)
                partial_answer.sizes[index] = MISS if is_surely_absent else LEFT_OUT
                continue

            if metadata_only:
                value = b""
            elif len(outcome.value) > MAX_INSPECTED_BYTES:
                # A manifest may be followed by a trace of any length, which is not needed.
                value = head_of(outcome.value, outcome.flags)
            else:
                value = outcome.value
            partial_answer.fill(index, outcome._replace(value=value))

            # The collector asks for a value only if a large value depends on that entry, as it does
            # on its manifest. Delay the eviction of such an entry.
            is_below_hot_tier = outcome.address != 0
            if is_below_hot_tier and not metadata_only:
                self.store.mark_as_read(outcome.address)
                tiering = self.tiering
                if tiering.promoted < max_promoted and tiering.retention.belongs_in_hot(
                    key, outcome
                ):
                    tiering.promote(key, slot, outcome, now)
        return partial_answer.answer(now, MAX_READ_BYTES)

    def _may_return(self, key: bytes, slot: int, now: float) -> bool:
        """Return whether an unavailable tier or node may still have this absent key."""
        if self.store.tier_of(key, slot, now) != GONE:
            return True
        return not key.startswith(_LEASES) and self._change_log.may_return(key, slot)

    # --- STORE ------------------------------------------------------------------------------------

    def store_values(
        self, args: Store, slots: Sequence[int], body: bytes, origin: Origin, now: float
    ) -> Answer | None:
        """Execute a SET, ADD, REPLACE or CAS, whose values are concatenated in ``body``."""
        if self.is_disk_behind(slots):
            return DISK_BEHIND
        if args.mode == _SET:
            batch = self._build_batch(args, slots, body, now)
            return self._write(batch, _stored, origin, now)

        # The other modes are conditional. They may attach a second key to each key, in its slot.
        if args.attached_keys and slots_of(args.attached_keys) != list(slots):
            return _MISPLACED

        keys = list(zip(args.keys, slots, strict=True))

        # A client claims a key by adding an entry which says that it is computing the value. If the
        # key exists, the client relies on the existing entry, so that is pinned in the hot tier.
        # It is moved (promoted) there only for a single key, since a whole batch might not fit.
        is_claim_request = args.mode == Mode.ADD and bool(slots) and is_claim(body, args.flags[0])
        may_promote = is_claim_request and len(slots) == 1

        def store_if_allowed(old_entries: list[Found | None], now: float) -> Answer | None:
            """Write the values whose conditions hold, given the keys' current entries."""
            if is_claim_request and any(old_entries):
                self._pin_existing_entries(keys, old_entries, now, may_promote=may_promote)
            batch = self._build_batch(args, slots, body, now)
            return self._store_conditionally(args, batch, old_entries, origin, now)

        # `is_fill` marks the result of a cached function. If the disk hangs, answer such a request
        # without reading the old entry. Otherwise the client would time out, and avoid this node.
        needs_only_existence = args.is_fill and self.tiering.is_disk_silent
        return self._change(
            keys,
            store_if_allowed,
            origin,
            now,
            metadata_only=not may_promote,
            needs_only_existence=needs_only_existence,
        )

    def _pin_existing_entries(
        self, keys: Keys, entries: list[Found | None], now: float, *, may_promote: bool
    ) -> None:
        """Protect from eviction the entries that a client has found when it tried to claim keys.

        The claim of a key that exists fails, and its client then relies on the existing entry. Only
        the hot tier protects entries. With ``may_promote``, an entry is moved there if necessary.
        """
        for (key, slot), entry in zip(keys, entries, strict=True):
            if entry is None or entry is _UNREADABLE:
                continue
            if entry.tier_index == HOT or may_promote:
                self.tiering.pin_claimed(key, slot, entry, now)

    def is_disk_behind(self, slots: Sequence[int]) -> bool:
        """Return whether writes to these slots must be refused until a disk catches up.

        That is so if memory is full here or on a replica, or if too many changes are waiting for
        the slots' index to be loaded from the disk.
        """
        tiering = self.tiering
        replication = self.sender
        if self.store.ledger_index.deferred_changes and self.store.refuses_changes(slots):
            return True
        if not (tiering.was_full or replication.is_any_replica_behind):
            return False

        pressure = tiering.pressure | replication.pressure(slots)
        return bool(pressure & Pressure.FULL)

    def _build_batch(self, args: Store, slots: Sequence[int], body: bytes, now: float) -> Batch:
        """Return the entries of a STORE request as a batch, with new versions."""
        count = len(slots)
        ttls = args.ttls
        versions = self.store.next_versions(count)
        values = values_of(body, args.sizes)

        if len(ttls) == 1:  # one time to live applies to all keys
            expiries = [expires_at(ttls[0], now)] * count
        else:
            expiries = [expires_at(ttl, now) for ttl in ttls]

        return _new(Batch, (slots, args.keys, versions, args.flags, expiries, values))

    def _store_conditionally(
        self,
        args: Store,
        batch: Batch,
        old_entries: list[Found | None],
        origin: Origin,
        now: float,
    ) -> Answer | None:
        """Write those entries of an ADD, REPLACE or CAS whose condition holds.

        The answer has a number for each key: its new version, NOT_STORED if the condition was
        false, or UNSTORED if this node declined the value or had no room for it.
        """
        allowed_indexes = []
        answered_versions = [NOT_STORED] * len(old_entries)
        is_function_result = args.is_fill
        may_decline = is_function_result and self.may_decline_recomputed_values()

        keys_with_entries = zip(batch.keys, batch.slots, old_entries, strict=True)
        for index, (key, slot, old_entry) in enumerate(keys_with_entries):
            is_absent = old_entry is None
            # Each tag has a token entry, and a new token invalidates all values with that tag.
            # So do not create a token while the old one may be on an unavailable node or tier.
            if is_absent and has_fallback_token(key):
                is_any_away = self._change_log.is_awaited or self.store.has_entries_out
                if is_any_away and self._may_return(key, slot, now):
                    continue

            # A cached function's result must not replace an entry on a failing disk.
            would_replace_unreadable = old_entry is _UNREADABLE and is_function_result
            if would_replace_unreadable or (
                may_decline and self.declines_recomputed_value(key, slot)
            ):
                answered_versions[index] = UNSTORED
            elif _is_allowed(args, index, old_entry):
                allowed_indexes.append(index)
            elif is_absent:
                # The client is told that the key is absent. Make sure that it stays so, because a
                # replica or a failed tier may still have a value.
                self._remove(key, slot)
        self._not_stored += len(old_entries) - len(allowed_indexes)

        def answer(written_versions: Sequence[int]) -> Answer:
            """Build the answer, given the new version of each entry that was allowed."""
            for index, version in zip(allowed_indexes, written_versions, strict=True):
                answered_versions[index] = version or UNSTORED
            return _stored(answered_versions)

        if not allowed_indexes:
            return answer(())

        # Attached entries are stored only together with their keys. They are written first, so that
        # the answer waits until the replicas have both.
        if args.attached_keys:
            for index in allowed_indexes:
                flags = RAW | (args.flags[index] & ~ENCODING)
                version = self.store.next_version()
                record = Record(
                    args.attached_keys[index], version, flags, args.attached_values[index]
                )
                expires = expires_at(args.attached_ttls[index], now)
                self._put_one(record, batch.slots[index], expires, now)

        if len(allowed_indexes) < len(old_entries):
            batch = batch.select(allowed_indexes)
        return self._write(batch, answer, origin, now)

    # --- what all writes share --------------------------------------------------------------------

    def _write(
        self, batch: Batch, build_answer: BuildAnswer, origin: Origin, now: float
    ) -> Answer | None:
        """Store the entries of a write, and send them to the replicas.

        Return the answer, or None if it is sent later because a disk has to catch up first.
        ``build_answer`` makes the answer from the entries' versions.
        """
        replication = self.sender
        tier_indexes = []
        is_memory_full = False
        idempotency_key = idempotency_key_of(origin, now) if replication.has_replicas else None

        # A large batch takes long, which leaves less time for moving entries between tiers.
        if len(batch.keys) > KEYS_PER_ROOM_CHECK:
            self.tiering.spend(STORE_WORK_PER_KEY_US * len(batch.keys))

        # Store a few entries at a time, so that the tiers stay close to their size limits.
        if batch.keys:
            for subset in batch.split(KEYS_PER_ROOM_CHECK):
                tier_indexes += self._put(subset, idempotency_key, now)
                is_memory_full = self.tiering.make_room(now)

        # Answer at once only if all entries are in memory, and nothing is waiting for a disk.
        if (
            is_memory_full
            or replication.is_any_replica_behind
            or GONE in tier_indexes
            or COLD in tier_indexes
        ):
            return self._answer_after_disks(batch, tier_indexes, build_answer, origin, now)
        return build_answer(batch.versions)

    def _put(self, batch: Batch, idempotency_key: bytes | None, now: float) -> list[TierIndex]:
        """Store the entries, queue them for the replicas, and return the tier of each.

        The ``idempotency_key`` is None if there are no replicas.
        """
        count = len(batch.keys)
        if self._change_log.slots:
            self._change_log.note_keys(batch.keys, batch.slots)

        if self.tiering.put_in_hot(batch):
            tier_index = HOT
        elif count > 1:
            # The hot tier has refused the batch as a whole, so store the entries one by one.
            return [self._put(single, idempotency_key, now)[0] for single in batch.split(1)]
        else:
            # The hot tier has refused the only entry, so try the lower tiers.
            (slot,), (key,), (version,), (flags,), (expires,), (value,) = batch
            record = Record(key, version, flags, value)
            tier_index = self.tiering.place_client_write(record, slot, expires, now)
            if tier_index == GONE:  # the old value must go from the replicas, too
                self._not_stored += 1
                self._remove(key, slot)
                return [GONE]

        self._stored += count
        if idempotency_key is not None:
            self.sender.put_all(batch, idempotency_key)
        return [tier_index] * count

    def _put_one(self, record: Record, slot: int, expires: float, now: float) -> TierIndex:
        """Store and replicate one entry without an idempotency key, and return its tier."""
        idempotency_key = NO_IDEMPOTENCY_KEY if self.sender.has_replicas else None
        return self._put(Batch.of(record, slot, expires), idempotency_key, now)[0]

    def _answer_after_disks(
        self,
        batch: Batch,
        tier_indexes: list[TierIndex],
        build_answer: BuildAnswer,
        origin: Origin,
        now: float,
    ) -> Answer | None:
        """Delay the answer to a write until the disks have caught up, to slow its client down.

        ``tier_indexes`` has the tier that took each entry, or GONE if none did. ``build_answer``
        makes the answer from the entries' versions. Return None if the answer is sent later.
        """
        # The entries that have gone to the cold tier are still in memory, in blocks that are queued
        # for the disk. So the answer waits until the newest block has been written.
        cold_indexes = [
            index for index, tier_index in enumerate(tier_indexes) if tier_index == COLD
        ]
        last_awaited_block = self.store.packed.block_numbers.last if cold_indexes else None
        must_wait = partial(self._must_wait_for_disks, batch.slots, last_awaited_block)

        versions = [
            NOT_STORED if tier_index == GONE else batch.versions[index]
            for index, tier_index in enumerate(tier_indexes)
        ]

        def final_answer() -> Answer:
            if not self.store.is_disk_writable:  # the disk may have failed during the wait
                for index in cold_indexes:
                    if self._is_lost_everywhere(batch.keys[index], batch.slots[index], now):
                        versions[index] = NOT_STORED
            return build_answer(versions)

        def send_answer() -> None:
            self.outbox.answer(origin, final_answer())

        is_any_stored = any(versions)
        if is_any_stored and must_wait():
            self.tiering.hold_writer(must_wait, send_answer, origin.deadline, now)
            return None
        return final_answer()

    def _must_wait_for_disks(self, slots: Sequence[int], last_awaited_block: int | None) -> bool:
        """Return whether this node's disk, or that of a replica of these slots, is behind.

        ``last_awaited_block`` is the number of the last block that must reach the disk, if any.
        """
        if self.tiering.is_full and not self.tiering.is_disk_silent:
            return True

        # Blocks are written in order, so a block is on the disk once only newer ones are queued.
        queued_blocks = self.store.packed.queued_for_disk
        if last_awaited_block is not None and queued_blocks.first <= last_awaited_block:
            return True

        return bool(self.sender.pressure(slots) & Pressure.BEHIND)

    def _is_lost_everywhere(self, key: bytes, slot: int, now: float) -> bool:
        """Return whether no tier has a key that was just written, and no replica can keep it."""
        is_gone_here = self.store.tier_of(key, slot, now) == GONE
        return is_gone_here and not self.sender.can_keep(slot, needs_disk=False)

    def _change(
        self,
        keys: Keys,
        change: Change,
        origin: Origin,
        now: float,
        *,
        metadata_only: bool = True,
        needs_only_existence: bool = False,
    ) -> Answer | None:
        """Run a read-modify-write: look up the keys' entries, and call ``change`` with them.

        If an entry cannot be read, the client is told to retry. But some changes, such as a plain
        DELETE, only need to know that the entry exists (``needs_only_existence``). Then ``change``
        gets the marker _UNREADABLE in place of that entry.
        """

        def apply_change(outcomes: list[Outcome], now: float) -> Answer | None:
            """Apply the change, or ask the client to retry if it needs an unreadable entry."""
            if Unknown not in map(type, outcomes):
                return change(cast("list[Found | None]", outcomes), now)

            entries = [
                _UNREADABLE if isinstance(outcome, Unknown) else outcome for outcome in outcomes
            ]
            unreadable_keys = [
                key for key, entry in zip(keys, entries, strict=True) if entry is _UNREADABLE
            ]
            if needs_only_existence:
                tiers = (self.store.tier_of(key, slot, now) for key, slot in unreadable_keys)
                if all(tier_index != GONE for tier_index in tiers):
                    return change(entries, now)
            return RETRY_LATER_ANSWER

        store = self.store
        # After a restart, changes are buffered until the disk's index is loaded. Refuse this one if
        # that buffer is filling up.
        if store.ledger_index.deferred_changes and store.refuses_changes(slot for _, slot in keys):
            return DISK_BEHIND

        query = Query(keys, apply_change, origin, deadline_of(origin, now), metadata_only)
        return self.lookup.run(query, now)

    def _remove(
        self,
        key: bytes,
        slot: int,
        was_there: bool = False,
        idempotency_key: bytes = NO_IDEMPOTENCY_KEY,
    ) -> None:
        """Remove the key from all tiers and replicas, even if it seems absent.

        ``was_there`` and ``idempotency_key`` are passed on to the replicas, so that they can answer
        a retry of the same delete.
        """
        # A key that seems absent may still be on a replica, or in a tier that is out of service.
        # Unless it is removed there too, the deleted value reappears when that replica becomes the
        # owner, or that tier returns.
        self.store.forget(key, slot)
        if self._change_log.slots:
            self._change_log.note_keys((key,), (slot,))
        if self.sender.has_replicas:
            self.sender.drop(slot, key, was_there, idempotency_key)

    # --- DELETE, TOUCH, RETIRE --------------------------------------------------------------------

    def delete(
        self, args: Delete, slots: Sequence[int], origin: Origin, now: float
    ) -> Answer | None:
        """Delete the keys, and answer which existed. With a version, delete only that version."""
        keys = list(zip(args.keys, slots, strict=True))
        idempotency_key = (
            idempotency_key_of(origin, now) if self.sender.has_replicas else NO_IDEMPOTENCY_KEY
        )

        def delete_entries(entries: list[Found | None], now: float) -> Answer:
            """Remove the keys, and answer which of them existed.

            ``entries`` has each key's current entry, or None. If the request gives a version, an
            entry with any other version stays.
            """
            existed_by_key: dict[bytes, bool] = {}
            for (key, slot), entry in zip(keys, entries, strict=True):
                # A key that seems absent is removed too, because a replica may still have it.
                should_remove = entry is None or args.version in (None, entry.version)
                if should_remove and key not in existed_by_key:
                    existed_by_key[key] = entry is not None
                    self._remove(key, slot, entry is not None, idempotency_key)

            self._deleted += sum(existed_by_key.values())
            # `pop` makes a key that is repeated in the request count as deleted only once.
            were_deleted = [existed_by_key.pop(key, False) for key in args.keys]
            return OK, Flags(tuple(were_deleted)), b""

        return self._change(
            keys, delete_entries, origin, now, needs_only_existence=args.version is None
        )

    def touch(self, args: Touch, slots: Sequence[int], origin: Origin, now: float) -> Answer | None:
        """Give the keys a new expiry, and answer which of them exist."""
        keys = list(zip(args.keys, slots, strict=True))

        def set_expiries(entries: list[Found | None], now: float) -> Answer:
            expires = expires_at(args.ttl, now)
            for (key, slot), entry in zip(keys, entries, strict=True):
                if entry is None or expires <= now:
                    self._remove(key, slot)
                    continue

                self.store.set_expiry(key, slot, expires)
                self._change_log.note_keys((key,), (slot,))
                if self.sender.has_replicas:
                    self.sender.touch(slot, key, entry.version, expires)
            return OK, Flags(tuple([entry is not None for entry in entries])), b""

        return self._change(keys, set_expiries, origin, now)

    def retire(
        self, args: Retire, slots: Sequence[int], origin: Origin, now: float
    ) -> Answer | None:
        """Turn persistent entries into ordinary ones that expire.

        An entry is changed only if it still has the version that the request gives. It keeps that
        version, because a client that is recomputing the value needs it for a compare-and-set.
        """
        keys = list(zip(args.keys, slots, strict=True))

        def retire_entries(entries: list[Found | None], now: float) -> Answer:
            """Store each persistent entry again with an expiry, and answer which were changed."""
            retired = [False] * len(keys)
            for index, (entry, (key, slot)) in enumerate(zip(entries, keys, strict=True)):
                if entry is None or not entry.flags & PERSISTENT:
                    continue
                if entry.version != args.versions[index]:  # it has been overwritten meanwhile
                    continue

                ordinary_flags = entry.flags & ENCODING  # without PERSISTENT
                record = Record(key, entry.version, ordinary_flags, entry.value)
                expires = min(entry.expires, expires_at(args.ttls[index], now))
                self._put_one(record, slot, expires, now)
                retired[index] = True

            self.tiering.make_room(now)
            return OK, Flags(tuple(retired)), b""

        if self.is_disk_behind(slots):
            return DISK_BEHIND
        return self._change(keys, retire_entries, origin, now, metadata_only=False)

    # --- INCR -------------------------------------------------------------------------------------

    def incr(self, args: Incr, slot: int, origin: Origin, now: float) -> Answer | None:
        """Answer an INCR: add its delta to the counter, or create the counter, and store the total.

        Nothing is stored if the entry is not an integer, if the total would overflow, or if the
        counter is absent and the request gives no initial value.
        """

        def increment(entries: list[Found | None], now: float) -> Answer | None:
            old_entry = entries[0]
            flags = COUNTER_FLAGS | (PERSISTENT if args.persist else 0)

            # A claim is not a value: it only says that a client is computing one.
            if old_entry is not None and not is_claim(old_entry.value, old_entry.flags):
                has_integer_encoding = (old_entry.flags & ENCODING) == COUNTER_FLAGS
                if not has_integer_encoding or not _INTEGER.fullmatch(old_entry.value):
                    version = old_entry.version
                    return OK, Counter(found=True, integer=False, value=0, version=version), b""
                self.store.hot_index.hit(args.key, slot)
                total = int(old_entry.value) + args.delta
                expires = old_entry.expires
                flags |= old_entry.flags
            elif args.initial is not None:
                total = args.initial + args.delta
                expires = expires_at(args.ttl, now)
            else:
                self._remove(args.key, slot)  # a replica or a failed tier may still have a value
                return _ABSENT

            if total not in INT64:
                return _OVERFLOW

            def answer(versions: Sequence[int]) -> Answer:
                (stored_version,) = versions
                if stored_version != NOT_STORED:
                    # Hot path: keywords would slow down every INCR.
                    is_found = is_integer = True
                    return OK, Counter(is_found, is_integer, total, stored_version), b""
                return _NO_TIER if self.store.tier_health.is_emergency else _COUNTER_NOT_STORED

            version = self.store.next_version()
            record = Record(args.key, version, flags, b"%d" % total)
            return self._write(Batch.of(record, slot, expires), answer, origin, now)

        return self._change([(args.key, slot)], increment, origin, now, metadata_only=False)

    # --- SCAN, DELETE_PREFIX: for the slots that this node owns -----------------------------------

    def _owned_slots_for(self, prefix: bytes) -> list[int]:
        """Return the slots that this node owns, among those that can hold keys with this prefix."""
        slots = slots_with(prefix)
        return list(compress(slots, self.store.owned[slots.start : slots.stop]))

    def scan(self, args: Scan, origin: Origin, now: float) -> Answer | None:
        """Answer a SCAN with the next page of keys that have a prefix.

        The page may be longer than ``args.limit``, or empty. It comes with the cursor at which the
        client continues. The answer is sent by a callback, because the disk may have to be read.
        """
        cursor_count = SLOTS << IN_NAMESPACE_BITS
        if not 0 <= args.cursor < cursor_count:
            return _NO_CURSOR
        owned_at_start = self.store.owned

        def send_page(page: tuple[list[bytes], int] | None, now: float) -> None:
            have_slots_moved = owned_at_start != self.store.owned
            if page is None or have_slots_moved:
                self.outbox.answer(origin, RETRY_LATER_ANSWER)
                return
            keys, end_position = page
            self.outbox.answer(origin, (OK, Page(tuple(keys), _cursor_for(end_position)), b""))

        target_entries = min(max(args.limit, 1), MAX_SCAN_PAGE)
        listing = Listing(
            prefix=args.prefix,
            slots=self._owned_slots_for(args.prefix),
            first=self._position_of_cursor(args.cursor, args.prefix),
            max_entries=max(target_entries, PAGE_ENTRIES),
            target_entries=target_entries,
            skipped_stems=args.skipped_stems,
            asks_all_replicas=args.with_replicas,
        )
        self.walk.keys(listing, send_page, now)
        return None

    def _position_of_cursor(self, cursor: int, prefix: bytes) -> int:
        """Convert a client's cursor to a position in the order of a scan: by slot, then key hash.

        A cursor is shorter than a position, because it omits the hash of the prefix's namespace.
        """
        slot, hash_offset = divmod(cursor, 1 << IN_NAMESPACE_BITS)
        key_hash = self.store.hashes.hash_range_of(prefix)[hash_offset]
        return (slot << KEY_HASH_BITS) | key_hash

    def delete_prefix(
        self, args: DeletePrefix, application: int, origin: Origin, now: float
    ) -> Answer | None:
        """Delete the keys that match a prefix or pattern, or report the progress of such a delete.

        The client's first request has the cursor 0. It creates a tombstone, which hides the keys
        at once, here and on the replicas. The keys are then removed in the background. Meanwhile
        the client polls with the returned cursor, to learn how many were removed.
        """
        if args.cursor < 0:
            return _NO_CURSOR
        if args.cursor > 0:
            return self._report_deleted_count(args, origin, now)

        slots = self._owned_slots_for(prefix_of(args.selector))
        if not self._has_room_for_tombstone(args.selector, slots, application):
            return _MANY_TOMBSTONES

        version = self.store.next_version()
        tombstone = self.purge.clear(args.selector, slots, version, now, application)

        # The version is unique, so it can identify this delete in the client's polls. Only the
        # newest tombstones are kept for those.
        cursor = version
        self._tombstones_by_cursor[cursor] = tombstone
        if len(self._tombstones_by_cursor) > 2 * MAX_TOMBSTONES:
            oldest_cursor = next(iter(self._tombstones_by_cursor))
            del self._tombstones_by_cursor[oldest_cursor]

        self.sender.clear(args.selector, slots, version)
        return OK, Count(0, cursor), b""

    def _has_room_for_tombstone(self, selector: bytes, slots: list[int], application: int) -> bool:
        """Return False if too many prefix deletes are unfinished, here or on a replica."""
        store = self.store
        if not store.tombstones.has_room(application, selector):
            return False

        # Nodes that are away learn of the delete from the change log. If that log is full, they
        # discard more keys than were deleted, which is harmless only if those have other copies.
        if not store.is_absent_data_replicated and not store.change_log.has_room(selector, slots):
            return False
        return not self.sender.pressure(slots) & Pressure.TOMBSTONES

    def _report_deleted_count(
        self, args: DeletePrefix, origin: Origin, now: float
    ) -> Answer | None:
        """Answer with the number of keys that a prefix delete has removed since the last report.

        The delete has left a tombstone, which counts the keys as they are removed in the
        background. If the removal is still running, the answer is sent after its next step.
        """
        version = args.cursor
        tombstone = self._tombstones_by_cursor.get(version)
        # The client was authorized only for its own selector, so it must not see another's count.
        if tombstone is None or tombstone.selector != args.selector:
            return OK, Count(0, NO_NEXT_CURSOR), b""

        def send_count(now: float) -> None:
            count = tombstone.take_count()
            next_cursor = NO_NEXT_CURSOR if tombstone.is_counted else version
            self.outbox.answer(origin, (OK, Count(count, next_cursor), b""))

        if tombstone.is_counted:
            send_count(now)
        else:
            self.purge.waiting.append(send_count)
            self.purge.tick(now)
        return None


class PartialAnswer:
    """The values of a GET that are known so far."""

    __slots__ = ("entries", "flags", "meta", "sizes", "values")

    def __init__(self, meta: bool, sizes: list[int], flags: list[int], values: list[bytes]) -> None:
        self.meta = meta
        self.sizes = sizes
        self.flags = flags
        self.values = values
        self.entries: dict[int, Found] = {}

    def fill(self, index: int, found: Found) -> None:
        """Put an entry into the answer, for the request's key at ``index``."""
        self.sizes[index] = len(found.value)
        self.flags[index] = found.flags
        self.values[index] = found.value
        if self.meta:
            self.entries[index] = found

    def choose_values_to_inline(self, args: Get, max_bytes: int) -> list[tuple[int, Manifest]]:
        """Choose the large values whose content is sent inside this answer (inlined).

        Inlining the files saves the client a second request. Entries that would take the answer
        beyond ``max_bytes`` are marked as left out.

        Returns:
            The manifest of each chosen value, with the index of its key in the request.
        """
        manifests = []
        total_bytes = 0
        for index, value in enumerate(self.values):
            manifest = manifest_in(value, self.flags[index])
            if manifest and not manifest.is_inlined(args.inline_bytes):
                manifest = None  # the client will download this value itself

            size_bytes = len(value)
            if manifest:
                size_bytes += manifest.size_bytes
            # With `at_once`, the client wants only the values that need no disk read.
            would_wait_for_disk = manifest is not None and args.at_once
            if total_bytes + size_bytes > max_bytes or would_wait_for_disk:
                self._leave_out(index)
                continue

            total_bytes += size_bytes
            if manifest:
                manifests.append((index, manifest))
        return manifests

    def _leave_out(self, index: int) -> None:
        self.sizes[index] = LEFT_OUT
        self.values[index] = b""

    def answer(self, now: float, max_bytes: int) -> Answer:
        """Build the GET's answer, marking the values beyond a total of ``max_bytes`` as left out.

        The first value is included whatever its size.
        """
        bytes_before = 0
        for index, value in enumerate(self.values):
            total_bytes = bytes_before + len(value)
            is_hit = self.sizes[index] > 0  # a miss has a negative size
            is_first_value = not bytes_before
            if not is_first_value and is_hit and total_bytes > max_bytes:
                self._leave_out(index)
            bytes_before = total_bytes

        body = b"".join(self.values)
        sizes = tuple(self.sizes)
        flags = bytes(self.flags)
        if not self.meta:
            # A plain GET gets only the part of the flags that says how each value is encoded.
            return OK, Values(sizes, flags.translate(TO_ENCODINGS)), body

        entries = [self.entries.get(index, _NO_ENTRY) for index in range(len(sizes))]
        versions = tuple(entry.version for entry in entries)
        tier_indexes = bytes(entry.tier_index for entry in entries)
        ttls = tuple(seconds_left(entry.expires, now) for entry in entries)
        return OK, Values(sizes, flags, versions, ttls, tier_indexes), body


def _describe_entries(entries: list[Found], now: float, *, with_heads: bool) -> Peeked:
    """Return the version, time to live and encoding of each entry, for the answer to a PEEK.

    With ``with_heads``, add each value's size and its head: the metadata at the start of the
    value, such as its tags.
    """
    versions = tuple([entry.version for entry in entries])
    ttls = tuple([seconds_left(entry.expires, now) for entry in entries])
    encodings = bytes([entry.flags for entry in entries]).translate(TO_ENCODINGS)
    if not with_heads:
        return Peeked(versions, ttls, encodings, (), ())

    heads = tuple(head_of(entry.value, entry.flags) for entry in entries)
    # If only the head was read from the disk, the value's size is unknown, and is reported as 0.
    sizes = tuple(
        0 if entry.value == head else len(entry.value)
        for entry, head in zip(entries, heads, strict=True)
    )
    return Peeked(versions, ttls, encodings, heads, sizes)


def seconds_left(expires: float, now: float) -> float | None:
    """Return the remaining time to live, or None if the entry never expires."""
    return None if expires == NEVER else max(expires - now, 0.0)


def expires_at(ttl: float | None, now: float) -> float:
    """Return when an entry with this ``ttl`` in seconds expires; ``now`` unless it is positive."""
    if ttl is None:
        return NEVER
    return now + ttl if ttl > 0 else now


def integer_of(value: bytes) -> int | None:
    """Return the 64-bit integer in a counter's value, or None for any other value."""
    if not _INTEGER.fullmatch(value):
        return None
    return int(value) if int(value) in INT64 else None


def _cursor_for(position: int) -> int:
    """Return the cursor at which a client continues a scan, or NO_NEXT_CURSOR at its end."""
    if position == END_OF_SCAN:
        return NO_NEXT_CURSOR
    slot = position >> KEY_HASH_BITS
    hash_bits = position % (1 << IN_NAMESPACE_BITS)
    return (slot << IN_NAMESPACE_BITS) | hash_bits


def _stored(versions: Sequence[int]) -> Answer:
    return OK, Stored(tuple(versions)), b""


def _is_allowed(args: Store, index: int, found: Found | None) -> bool:
    """Return whether an ADD, REPLACE or CAS may write a key whose current entry is ``found``."""
    if args.mode == _ADD:
        return found is None
    if args.mode == _REPLACE:
        return found is not None
    return found is not None and found.version == args.versions[index]
