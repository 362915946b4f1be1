"""The handlers of data requests (GET, STORE, DELETE and so on), which are called verbs.

A verb returns its answer, or None if it must wait for a disk or a replica; then it puts the answer
into the outbox later. Its caller (`shard/requests.py`) has checked lease, ownership, deadline and
retries, and holds the answer back until the replicas have the change.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, compress

from tiercluster.cluster.protocol.codec import values_of
from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    MAX_INSPECTED_BYTES,
    MAX_READ_BYTES,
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
from tiercluster.node.store.tables.key_hashes import KEY_HASH_BITS, TAG_BITS
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.operations.key_slots import slots_with
from tiercluster.operations.parts import Manifest, manifest_in
from tiercluster.operations.selectors import prefix_of
from tiercluster.values.keys import UPLOADS, has_fallback_token, namespaced_key
from tiercluster.values.limits import CLAIM_S
from tiercluster.values.result_keys import variant_keys
from tiercluster.values.serialization import (
    ENCODING,
    ENVELOPE,
    PERSISTENT,
    RAW,
    TO_ENCODINGS,
    claim_placeholder,
    head_of,
    is_claim,
    is_manifest,
)

from .block_reads import PORTION_BYTES
from .clears import MAX_TOMBSTONES, Tombstone
from .entry_store import LATER, EntryStore, Found, Keys, Unknown
from .lookup import MAX_ROUNDS, NOT_NOW, Lookup, Outcome, Query, until_of
from .reads import ReadCounts
from .sweep import Purge
from .tiering import Tiering
from .walk import END, PAGE, Listing, Walk

NOT_STORED = 0  # in place of a version
LAST = -1  # in place of the next cursor
ROOM_EACH = 128  # keys of one STORE between two checks of the tiers' limits
STORED_US = 15  # the estimated work for each key
MAX_PROMOTED = 100  # by one request, as each displaces others; the rest wait for their next read
INT64 = range(-(2**63), 2**63)
COUNTER_FLAGS = 0  # used by integers only (values/serialization.py)

_new = tuple.__new__  # half the time of a named tuple's own constructor
_LEASES = namespaced_key(UPLOADS, b"")  # they are never persistent
_SET = int(Mode.SET)
_INTEGER = re.compile(rb"-?[0-9]{1,19}")
_NOTHING = Found(0, 0, NEVER, b"", HOT)
_UNREAD = Found(0, 0, 0.0, b"", GONE)  # the entry exists, but its content is unknown
_ABSENT = OK, Counter(found=False, integer=True, value=0, version=0), b""
_OVERFLOW = Status.BAD_REQUEST, Refusal("the counter would overflow 64 bits"), b""
_NOT_KEPT = Status.RETRY, Refusal("the counter cannot be stored now"), b""
# Not RETRY: the client would wait for a tier that does not come back within its deadline.
_NO_TIER = Status.SHED, Refusal("no tier is left to store the counter"), b""
DISK_BEHIND = Status.RETRY, Refusal("a disk cannot keep up with the writes"), b""
_NO_CURSOR = Status.BAD_REQUEST, Refusal("no such cursor"), b""
_MISPLACED = Status.BAD_REQUEST, Refusal("an attachment is not in the slot of its key"), b""
_MANY_TOMBSTONES = Status.RETRY, Refusal("too many deletes wait for a disk or an absent node"), b""

Change = Callable[[list[Found | None], float], Answer | None]
Stores = Callable[[Sequence[int]], Answer]  # makes the answer to a write from its versions


@dataclass(kw_only=True, eq=False, repr=False)
class Verbs:
    """Executes the data requests on this node's entries.

    Args:
        declines_fill: Tells whether a recomputed value must leave the old entry of a key and slot.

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
    declines_fill: Callable[[bytes, int], bool]

    def __post_init__(self) -> None:
        self._change_log = self.store.change_log
        self._answer_bytes = self.store.memory.one_answer_bytes(MAX_READ_BYTES)
        self._counting: dict[int, Tombstone] = {}  # the newest tombstones, by version
        self.hits = [0, 0, 0, 0]
        self.misses = self._cold_bytes = self._stored = self._not_stored = self._deleted = 0

    def handle(
        self, request: Request, slots: Sequence[int], origin: Origin, now: float
    ) -> Answer | None:
        """Execute any data request except a GET, which goes to `get`.

        Args:
            request: A request that has passed the gate.
            slots: The slots of its keys.
            origin: Where a late answer goes.
            now: The monotonic time.

        Returns:
            The answer, or None if it will be put into the outbox later.
        """
        args = request.fields
        if type(args) is Store:  # it comes first, as a class pattern is slow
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
        """Answer a GET. Most reads end in hot; the remaining keys are looked up in all tiers."""
        count = len(slots)
        if args.meta:
            sizes = [MISS] * count
            flags = [0] * count
            values = [b""] * count
        else:
            sizes, flags, values = self.store.read_hot(args.keys, slots, now)
            misses = sizes.count(MISS)
            self.hits[HOT] += count - misses
            encodings = bytes(flags).translate(TO_ENCODINGS)
            has_files = ENVELOPE in encodings and any(map(is_manifest, values, flags))
            is_whole = not has_files and (not misses or self.store.is_all_in_hot)
            # A miss counts as -1 in the sum.
            if is_whole and sum(sizes) + misses <= self._answer_bytes:
                self.misses += misses
                self.read_counts.note(args.keys, sizes)
                return OK, Values(tuple(sizes), encodings), b"".join(values)
        return self._gather(Gathering(args.meta, sizes, flags, values), args, slots, origin, now)

    def _gather(
        self, gathering: Gathering, args: Get, slots: Sequence[int], origin: Origin, now: float
    ) -> Answer | None:
        """Look up the keys of a GET that hot did not have, and then answer the whole request.

        A key is left out if it cannot be read within half of the request's time, or, with
        ``at_once``, if reading it needs any wait.
        """
        holes = [index for index, size in enumerate(gathering.sizes) if size == MISS]
        wanted = [(args.keys[index], slots[index]) for index in holes]

        def answer(found: list[Outcome], now: float) -> Answer:
            if not args.at_once and found.count(LATER) == len(slots) > 0:
                return NOT_NOW
            max_promoted = self.tiering.promoted + MAX_PROMOTED
            for index, (key, slot), outcome in zip(holes, wanted, found, strict=True):
                if outcome is LATER:
                    gathering.sizes[index] = LEFT_OUT
                    continue
                if isinstance(outcome, Found):
                    gathering.fill(index, outcome)
                self._note_read(key, slot, outcome, max_promoted, now)
            if args.inline_bytes:
                origin.manifests = gathering.make_room_for_files(args, MAX_READ_BYTES)
            # The manifests that files are to replace must stay in the answer.
            max_bytes = MAX_READ_BYTES if origin.manifests else self._answer_bytes
            answered = gathering.answer(now, max_bytes)  # which may leave out more
            if self.store.parts.changes and self.store.is_disk_writable:
                self._count_evicted_files(gathering, args)
            self.read_counts.note(args.keys, gathering.sizes)
            return answered

        until = (now + until_of(origin, now)) / 2
        rounds = 0 if args.at_once else MAX_ROUNDS
        query = Query(wanted, answer, origin, until, rounds=rounds, max_bytes=self._answer_bytes)
        return self.lookup.run(query, now)

    def _count_evicted_files(self, answered: Gathering, args: Get) -> None:
        """Count a manifest as a miss if its first part, which belongs on this disk, is gone.

        Its reader then asks again for the manifest alone, which is not counted.
        """
        for index, manifest in enumerate(map(manifest_in, answered.values, answered.flags)):
            if manifest is None or manifest.id in self.store.parts.values:
                continue
            answered.sizes[index] = MISS if args.inline_bytes else LEFT_OUT
            if args.inline_bytes:
                self.misses += 1

    def _note_read(
        self, key: bytes, slot: int, outcome: Outcome, max_promoted: int, now: float
    ) -> None:
        retention = self.tiering.retention
        if not isinstance(outcome, Found):
            self.misses += 1
            retention.note_miss(key)
            return
        self.hits[outcome.tier_index] += 1
        if outcome.tier_index == COLD:
            self._cold_bytes += len(outcome.value)
        if outcome.tier_index >= COLD:
            self.read_counts.recent.note_slow(key)
        if outcome.tier_index == HOT:
            self.store.directory.hit(key, slot)
        elif retention.note_hit(key, outcome) and self.tiering.promoted < max_promoted:
            self.tiering.promote(key, slot, outcome, now)

    def claim(self, key: bytes, slot: int, token: int, now: float) -> int:
        """Store a placeholder under a missed key, to show that a client is computing its value.

        The placeholder contains ``token``, which identifies this claim.

        Returns:
            The placeholder's version, or NOT_STORED if it cannot be written now. Also NOT_STORED if
            the key has an entry that is only unreadable for now, or if the same function call has
            an entry under an alternative key (`variant_keys`), which the caller should read.
        """
        for variant in variant_keys(key):
            if self.store.tier_of(variant, slot, now) != GONE:
                return NOT_STORED
        if self.is_disk_behind((slot,)) or self.declines_fill(key, slot):
            return NOT_STORED
        record = Record(key, self.store.next_version(), ENVELOPE, claim_placeholder(token))
        tier_index = self._put_one(record, slot, now + CLAIM_S, now)
        self.tiering.make_room(now)
        return NOT_STORED if tier_index == GONE else record.version

    def peek(self, args: Peek, slots: Sequence[int], origin: Origin, now: float) -> Answer | None:
        """Answer with the version, time to live and encoding of each key, without its value."""

        def answer(outcomes: list[Outcome], now: float) -> Answer:
            if LATER in outcomes:
                return NOT_NOW
            found = [outcome if isinstance(outcome, Found) else _NOTHING for outcome in outcomes]
            versions = tuple(entry.version for entry in found)
            flags = bytes(entry.flags for entry in found)
            ttls = tuple(seconds_left(entry.expires, now) for entry in found)
            heads = (
                tuple(head_of(entry.value, entry.flags) for entry in found)
                if args.with_heads
                else ()
            )
            sizes = tuple(
                0 if entry.value == head else len(entry.value)
                for entry, head in zip(found, heads, strict=False)
            )
            return OK, Peeked(versions, ttls, flags.translate(TO_ENCODINGS), heads, sizes), b""

        keys = list(zip(args.keys, slots, strict=True))
        return self.lookup.run(Query(keys, answer, origin, until_of(origin, now), heads=True), now)

    def inspect(
        self, args: Inspect, slots: Sequence[int], origin: Origin, now: float
    ) -> Answer | None:
        """Answer an `Inspect`: tell which keys exist, with the values of small entries.

        An entry in a tier that is out of service may come back, so it is left out instead of being
        reported as a miss.

        Large values depend on the entries whose values are asked for. So those entries return to
        hot, or are marked as read, which delays their eviction.
        """
        store = self.store
        keys = list(zip(args.keys, slots, strict=True))
        gathering = Gathering(args.heads, [0] * len(keys), [0] * len(keys), [b""] * len(keys))

        def answer(outcomes: list[Outcome], now: float) -> Answer:
            max_promoted = self.tiering.promoted + MAX_PROMOTED
            for at, outcome in enumerate(outcomes):
                if isinstance(outcome, Found) and args.heads:
                    gathering.fill(at, outcome._replace(value=b""))
                elif isinstance(outcome, Found):
                    is_shown = len(outcome.value) <= MAX_INSPECTED_BYTES
                    gathering.fill(at, outcome if is_shown else outcome._replace(value=b""))
                    if outcome.address:
                        self._keep_inspected(*keys[at], outcome, max_promoted, now)
                else:
                    is_sure = outcome is None and not self._may_return(*keys[at], now)
                    gathering.sizes[at] = MISS if is_sure else LEFT_OUT
            return gathering.answer(now, MAX_READ_BYTES)

        until = (now + until_of(origin, now)) / 2
        # A slot may be complete here without the entries that a replica has on a disk that is out.
        doubts = store.tier_health.is_disk_out_elsewhere
        query = Query(
            keys,
            answer,
            origin,
            until,
            args.heads,
            PORTION_BYTES,
            shows_out=True,
            doubts_absence=doubts,
        )
        return self.lookup.run(query, now)

    def _may_return(self, key: bytes, slot: int, now: float) -> bool:
        """Return whether an unavailable tier or member may still have this absent key."""
        if self.store.tier_of(key, slot, now) != GONE:
            return True
        return not key.startswith(_LEASES) and self._change_log.may_return(key, slot)

    def _keep_inspected(
        self, key: bytes, slot: int, found: Found, max_promoted: int, now: float
    ) -> None:
        self.store.mark(found.address)
        tiering = self.tiering
        if tiering.promoted < max_promoted and tiering.retention.belongs_in_hot(key, found):
            tiering.promote(key, slot, found, now)

    # --- STORE ------------------------------------------------------------------------------------

    def store_values(
        self, args: Store, slots: Sequence[int], body: bytes, origin: Origin, now: float
    ) -> Answer | None:
        """Execute a SET, ADD, REPLACE or CAS, whose values are concatenated in ``body``."""
        if self.is_disk_behind(slots):
            return DISK_BEHIND
        if args.mode == _SET:
            batch = self._batch_of(args, slots, body, now)
            return self._write(batch, _stored, origin, now)
        if args.attached_keys and slots_of(args.attached_keys) != list(slots):
            return _MISPLACED
        claims = args.mode == Mode.ADD and bool(slots) and is_claim(body, args.flags[0])
        moves_up = claims and len(slots) == 1  # the values of a whole batch might not fit in memory

        def change(found: list[Found | None], now: float) -> Answer | None:
            if claims:
                for at, entry in enumerate(found):
                    # An entry that is there already serves as the claim.
                    if entry and entry is not _UNREAD and (moves_up or entry.tier_index == HOT):
                        self.tiering.pin_claimed(args.keys[at], slots[at], entry, now)
            return self._store_if(args, self._batch_of(args, slots, body, now), found, origin, now)

        keys = list(zip(args.keys, slots, strict=True))
        # A fill is declined if a silent disk has its entry. Retries would end in a timeout, after
        # which the client's cached functions would not even use the results in memory.
        is_blind = args.is_fill and self.tiering.is_disk_silent
        return self._change(keys, change, origin, now, heads=not moves_up, is_blind=is_blind)

    def is_disk_behind(self, slots: Sequence[int]) -> bool:
        """Return whether writes to these slots must be refused until a disk catches up.

        That is so if memory is full here or on a replica, or if too many changes are waiting for
        the slots' index to be loaded from the disk.
        """
        tiering = self.tiering
        replication = self.sender
        if self.store.ledger_index.deferred and self.store.refuses_changes(slots):
            return True
        if not (tiering.was_full or replication.is_pressed):
            return False
        return bool((tiering.pressure | replication.pressure(slots)) & Pressure.FULL)

    def _batch_of(self, args: Store, slots: Sequence[int], body: bytes, now: float) -> Batch:
        """Return the entries of a STORE request as a batch, with new versions."""
        count = len(slots)
        ttls = args.ttls
        versions = self.store.next_versions(count)
        values = values_of(body, args.sizes)
        if len(ttls) == 1:  # for all keys
            expiries = [expires_at(ttls[0], now)] * count
        else:
            expiries = [expires_at(ttl, now) for ttl in ttls]
        return _new(Batch, (slots, args.keys, versions, args.flags, expiries, values))

    def _store_if(
        self, args: Store, batch: Batch, found: list[Found | None], origin: Origin, now: float
    ) -> Answer | None:
        """Write the entries whose condition holds for ``found``."""
        allowed = []
        of_all = [NOT_STORED] * len(found)
        for at, old in enumerate(found):
            key = batch.keys[at]
            if (
                old is None
                and has_fallback_token(key)
                and self._is_token_away(key, batch.slots[at], now)
            ):
                continue
            if args.is_fill and (old is _UNREAD or self.declines_fill(key, batch.slots[at])):
                of_all[at] = UNSTORED
            elif _is_allowed(args, at, old):
                allowed.append(at)
            elif old is None:
                self._remove(key, batch.slots[at])
        self._not_stored += len(found) - len(allowed)

        def answer(versions: Sequence[int]) -> Answer:
            for at, version in zip(allowed, versions, strict=True):
                of_all[at] = version or UNSTORED
            return _stored(of_all)

        if not allowed:
            return answer(())
        if args.attached_keys:
            for at in allowed:
                self._attach(args, at, batch.slots[at], now)
        return self._write(batch.select(allowed), answer, origin, now)

    def _is_token_away(self, key: bytes, slot: int, now: float) -> bool:
        """Return whether a tag's missing token may exist on an unavailable member or tier.

        The token is the entry that holds the tag's current version. Creating a new one would
        invalidate all values with that tag, also those on healthy disks.
        """
        is_any_away = self._change_log.is_awaited or self.store.has_entries_out
        return is_any_away and self._may_return(key, slot, now)

    def _attach(self, args: Store, at: int, slot: int, now: float) -> None:
        """Store the extra entry that a request has attached to its key at index ``at``.

        This precedes the write of the key itself, so the answer waits until the replicas have both.
        """
        flags = RAW | args.flags[at] & ~ENCODING
        version = self.store.next_version()
        record = Record(args.attached_keys[at], version, flags, args.attached_values[at])
        self._put_one(record, slot, expires_at(args.attached_ttls[at], now), now)

    # --- what all writes share --------------------------------------------------------------------

    def _write(self, batch: Batch, answer: Stores, origin: Origin, now: float) -> Answer | None:
        """Store and replicate the entries, and answer now or when the disks have caught up.

        The callback ``answer`` gets their versions, with NOT_STORED for those that no tier took.
        """
        replication = self.sender
        tier_indexes = []
        is_full = False
        idempotency_key = idempotency_key_of(origin, now) if replication.is_on else None
        if len(batch.keys) > ROOM_EACH:
            self.tiering.spend(STORED_US * len(batch.keys))
        if batch.keys:
            for subset in batch.split(ROOM_EACH):
                tier_indexes += self._put(subset, idempotency_key, now)
                is_full = self.tiering.make_room(now)
        if is_full or replication.is_pressed or GONE in tier_indexes or COLD in tier_indexes:
            return self._answer_after_disks(batch, tier_indexes, answer, origin, now)
        return answer(batch.versions)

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
            return [self._put(single, idempotency_key, now)[0] for single in batch.split(1)]
        else:
            (slot,), (key,), (version,), (flags,), (expires,), (value,) = batch
            tier_index = self.tiering.place_own(
                Record(key, version, flags, value), slot, expires, now
            )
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
        idempotency_key = NO_IDEMPOTENCY_KEY if self.sender.is_on else None
        return self._put(Batch.of(record, slot, expires), idempotency_key, now)[0]

    def _answer_after_disks(
        self,
        batch: Batch,
        tier_indexes: list[TierIndex],
        answer: Stores,
        origin: Origin,
        now: float,
    ) -> Answer | None:
        """Delay the answer, and so the client's next write, until the disks have caught up.

        A value that only cold took counts as not stored if the disk fails before writing it.
        """
        store = self.store
        tiering = self.tiering
        replication = self.sender
        versions = [
            NOT_STORED if p == GONE else batch.versions[at] for at, p in enumerate(tier_indexes)
        ]
        on_disk = [at for at, tier_index in enumerate(tier_indexes) if tier_index == COLD]
        keys = batch.keys
        slots = batch.slots
        newest = store.packed.numbers.last

        def is_blocked() -> bool:
            is_filling = tiering.is_full and not tiering.is_disk_silent
            if is_filling or (on_disk and store.packed.leaving.first <= newest):
                return True
            return bool(replication.pressure(slots) & Pressure.BEHIND)

        def result() -> Answer:
            if store.is_disk_writable:
                return answer(versions)
            for at in on_disk:
                is_gone = store.tier_of(keys[at], slots[at], now) == GONE
                if is_gone and not replication.can_keep(slots[at], needs_disk=False):
                    versions[at] = NOT_STORED
            return answer(versions)

        if not any(versions) or not is_blocked():
            return result()
        tiering.hold_writer(
            is_blocked, lambda: self.outbox.answer(origin, result()), origin.deadline, now
        )
        return None

    def _change(
        self,
        keys: Keys,
        change: Change,
        origin: Origin,
        now: float,
        *,
        heads: bool = True,
        is_blind: bool = False,
    ) -> Answer | None:
        """Look up the keys' current entries, and then apply a change that depends on them.

        The request is refused if an entry cannot be read. With ``is_blind`` the change needs no
        content, so it is refused only if it is unknown whether an entry exists.
        """

        def act(outcomes: list[Outcome], now: float) -> Answer | None:
            found = [_UNREAD if isinstance(outcome, Unknown) else outcome for outcome in outcomes]
            unread = [key for key, outcome in zip(keys, found, strict=True) if outcome is _UNREAD]
            if unread and (not is_blind or GONE in [self.store.tier_of(*k, now) for k in unread]):
                return NOT_NOW
            return change(found, now)

        store = self.store
        if store.ledger_index.deferred and store.refuses_changes(slot for _, slot in keys):
            return DISK_BEHIND
        return self.lookup.run(Query(keys, act, origin, until_of(origin, now), heads), now)

    def _remove(
        self,
        key: bytes,
        slot: int,
        was_there: bool = False,
        idempotency_key: bytes = NO_IDEMPOTENCY_KEY,
    ) -> None:
        """Remove the key from all tiers and replicas, even if it seems absent."""
        # 1. The owner evicts x, or x is in a tier that is out. A replica still has it.
        # 2. A client deletes x. The owner finds nothing, and acknowledges.
        # 3. The replica becomes the owner, or the tier returns. Had nothing been removed in step 2,
        #    x would be read again.
        self.store.forget(key, slot)
        if self._change_log.slots:
            self._change_log.note_keys((key,), (slot,))
        if self.sender.is_on:
            self.sender.drop(slot, key, was_there, idempotency_key)

    # --- DELETE, TOUCH, RETIRE --------------------------------------------------------------------

    def delete(
        self, args: Delete, slots: Sequence[int], origin: Origin, now: float
    ) -> Answer | None:
        """Delete the keys; with a version, only entries of that version."""
        keys = list(zip(args.keys, slots, strict=True))
        idempotency_key = (
            idempotency_key_of(origin, now) if self.sender.is_on else NO_IDEMPOTENCY_KEY
        )

        def change(found: list[Found | None], now: float) -> Answer:
            deleted: dict[bytes, bool] = {}
            for (key, slot), entry in zip(keys, found, strict=True):
                is_match = entry is None or args.version in (None, entry.version)
                if is_match and key not in deleted:
                    deleted[key] = entry is not None
                    self._remove(key, slot, entry is not None, idempotency_key)
            self._deleted += sum(deleted.values())
            return OK, Flags(tuple([deleted.pop(key, False) for key in args.keys])), b""

        return self._change(keys, change, origin, now, is_blind=args.version is None)

    def touch(self, args: Touch, slots: Sequence[int], origin: Origin, now: float) -> Answer | None:
        """Give the keys a new expiry, and answer which of them exist."""
        keys = list(zip(args.keys, slots, strict=True))

        def change(found: list[Found | None], now: float) -> Answer:
            expires = expires_at(args.ttl, now)
            for (key, slot), entry in zip(keys, found, strict=True):
                if entry is None or expires <= now:
                    self._remove(key, slot)
                else:
                    self._retime(key, slot, entry.version, expires)
            return OK, Flags(tuple([entry is not None for entry in found])), b""

        return self._change(keys, change, origin, now)

    def _retime(self, key: bytes, slot: int, version: int, expires: float) -> None:
        self.store.retime(key, slot, expires)
        self._change_log.note_keys((key,), (slot,))
        if self.sender.is_on:
            self.sender.touch(slot, key, version, expires)

    def retire(
        self, args: Retire, slots: Sequence[int], origin: Origin, now: float
    ) -> Answer | None:
        """Turn persistent entries into ordinary ones that expire.

        They keep their versions, because a client that is recomputing a value may rely on the
        version to store its result.
        """
        keys = list(zip(args.keys, slots, strict=True))

        def change(found: list[Found | None], now: float) -> Answer:
            retired = [False] * len(keys)
            for at, (entry, (key, slot)) in enumerate(zip(found, keys, strict=True)):
                if entry and entry.version == args.versions[at] and entry.flags & PERSISTENT:
                    record = Record(key, entry.version, entry.flags & ENCODING, entry.value)
                    expires = min(entry.expires, expires_at(args.ttls[at], now))
                    self._put_one(record, slot, expires, now)
                    retired[at] = True
            self.tiering.make_room(now)
            return OK, Flags(tuple(retired)), b""

        if self.is_disk_behind(slots):
            return DISK_BEHIND
        return self._change(keys, change, origin, now, heads=False)

    # --- INCR -------------------------------------------------------------------------------------

    def incr(self, args: Incr, slot: int, origin: Origin, now: float) -> Answer | None:
        def change(found: list[Found | None], now: float) -> Answer | None:
            return self._incr(args, slot, found[0], origin, now)

        return self._change([(args.key, slot)], change, origin, now, heads=False)

    def _incr(
        self, args: Incr, slot: int, found: Found | None, origin: Origin, now: float
    ) -> Answer | None:
        flags = COUNTER_FLAGS | (PERSISTENT if args.persist else 0)
        if found is not None:
            if found.flags & ENCODING != COUNTER_FLAGS or not _INTEGER.fullmatch(found.value):
                return OK, Counter(found=True, integer=False, value=0, version=found.version), b""
            self.store.directory.hit(args.key, slot)
            total = int(found.value) + args.delta
            expires = found.expires
            flags |= found.flags
        elif args.initial is not None:
            total = args.initial + args.delta
            expires = expires_at(args.ttl, now)
        else:
            self._remove(args.key, slot)
            return _ABSENT
        if total not in INT64:
            return _OVERFLOW

        def answer(versions: Sequence[int]) -> Answer:
            if versions[0]:
                is_found = is_integer = True  # keywords would slow down every INCR
                return OK, Counter(is_found, is_integer, total, versions[0]), b""
            return _NO_TIER if self.store.tier_health.is_emergency else _NOT_KEPT

        version = self.store.next_version()
        record = Record(args.key, version, flags, b"%d" % total)
        return self._write(Batch.of(record, slot, expires), answer, origin, now)

    # --- SCAN, DELETE_PREFIX: for the slots that this node owns -----------------------------------

    def _owned(self, prefix: bytes) -> list[int]:
        slots = slots_with(prefix)
        return list(compress(slots, self.store.owned[slots.start : slots.stop]))

    def scan(self, args: Scan, origin: Origin, now: float) -> Answer | None:
        """Answer a SCAN with a page of keys, which may be longer than ``limit``, or empty.

        A cursor is a scan position without the namespace: the slot, then 24 bits of the key's hash.
        """
        if not 0 <= args.cursor < SLOTS << TAG_BITS:
            return _NO_CURSOR
        slot, tag = divmod(args.cursor, 1 << TAG_BITS)
        owned = self.store.owned

        def listed(page: tuple[list[bytes], int] | None, now: float) -> None:
            if page is None or owned != self.store.owned:
                self.outbox.answer(origin, NOT_NOW)
                return
            keys, end = page
            after = end >> KEY_HASH_BITS << TAG_BITS | end % (1 << TAG_BITS)
            self.outbox.answer(origin, (OK, Page(tuple(keys), LAST if end == END else after), b""))

        first = slot << KEY_HASH_BITS | self.store.hashes.hash_range_of(args.prefix)[tag]
        listing = Listing(
            args.prefix, self._owned(args.prefix), first, enough=min(max(args.limit, 1), PAGE)
        )
        self.walk.keys(listing, listed, now)
        return None

    def delete_prefix(
        self, args: DeletePrefix, application: int, origin: Origin, now: float
    ) -> Answer | None:
        """Delete the selected keys, or count the keys that such a delete has removed.

        Cursor 0 deletes them here and on the replicas. Requests with the returned cursor then count
        them, a page at a time. Entries that cannot be read are not counted.
        """
        if args.cursor:
            return self._count(args, origin, now) if args.cursor > 0 else _NO_CURSOR
        store = self.store
        slots = self._owned(prefix_of(args.selector))
        has_room = store.clears.has_room(application, args.selector) and (
            store.is_redundant or store.change_log.has_room(args.selector, slots)
        )
        if not has_room or self.sender.pressure(slots) & Pressure.MARKS:
            return _MANY_TOMBSTONES
        version = store.next_version()
        self._counting[version] = self.purge.clear(args.selector, slots, version, now, application)
        if len(self._counting) > 2 * MAX_TOMBSTONES:
            del self._counting[next(iter(self._counting))]
        self.sender.clear(args.selector, slots, version)
        return OK, Count(0, version), b""

    def _count(self, args: DeletePrefix, origin: Origin, now: float) -> Answer | None:
        tombstone = self._counting.get(version := args.cursor)
        if (
            tombstone is None or tombstone.selector != args.selector
        ):  # the sender's right covers no other
            return OK, Count(0, LAST), b""

        def answer(now: float) -> None:
            count = tombstone.take_count()
            self.outbox.answer(
                origin, (OK, Count(count, LAST if tombstone.is_counted else version), b"")
            )

        if tombstone.is_counted:
            answer(now)
        else:
            self.purge.waiting.append(answer)
            self.purge.tick(now)
        return None


class Gathering:
    """The values of a GET that are known so far."""

    __slots__ = ("entries", "flags", "meta", "sizes", "values")

    def __init__(self, meta: bool, sizes: list[int], flags: list[int], values: list[bytes]) -> None:
        self.meta = meta
        self.sizes = sizes
        self.flags = flags
        self.values = values
        self.entries: dict[int, Found] = {}

    def fill(self, index: int, found: Found) -> None:
        self.sizes[index] = len(found.value)
        self.flags[index] = found.flags
        self.values[index] = found.value
        if self.meta:
            self.entries[index] = found

    def make_room_for_files(self, args: Get, max_bytes: int) -> list[tuple[int, Manifest]]:
        """Return the manifests to replace by their values, and leave out what then does not fit."""
        manifests = []
        total = 0
        for index, value in enumerate(self.values):
            manifest = manifest_in(value, self.flags[index])
            if manifest and not manifest.is_inlined(args.inline_bytes):
                manifest = None
            size_bytes = len(value) + (manifest.size_bytes if manifest else 0)
            if total + size_bytes > max_bytes or (manifest and args.at_once):
                self._leave_out(index)
                continue
            total += size_bytes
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
        for index, total in enumerate(accumulate(map(len, self.values))):
            is_first = total == len(self.values[index])
            if total > max_bytes and self.sizes[index] > 0 and not is_first:
                self._leave_out(index)
        body = b"".join(self.values)
        sizes = tuple(self.sizes)
        flags = bytes(self.flags)
        if not self.meta:
            return OK, Values(sizes, flags.translate(TO_ENCODINGS)), body
        found = [self.entries.get(i, _NOTHING) for i in range(len(sizes))]
        versions = tuple(entry.version for entry in found)
        tier_indexes = bytes(entry.tier_index for entry in found)
        ttls = tuple(seconds_left(entry.expires, now) for entry in found)
        return OK, Values(sizes, flags, versions, ttls, tier_indexes), body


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


def _stored(versions: Sequence[int]) -> Answer:
    return OK, Stored(tuple(versions)), b""


def _is_allowed(args: Store, index: int, found: Found | None) -> bool:
    match args.mode:
        case Mode.ADD:
            return found is None
        case Mode.REPLACE:
            return found is not None
        case _:
            return found is not None and found.version == args.versions[index]
