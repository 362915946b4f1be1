"""Finds out whether a write was applied already, so that its retry is not applied again.

A node's epoch rises whenever it may have missed writes.

A retry at the same node has the same id, and gets the answer that `RequestDedup` has saved. A retry
after a change of owner has a new id, and names the earlier request as its ``prior``. The earlier
owner's writes were replicated here with their idempotency keys, and `Retries` decides by those.

A SET is decided key by key, because a batch may have been split among other owners meanwhile:

- If this node saw the key stored, and has kept the key since, the write is done.
- If it did not, and has seen every write since that attempt, it stores the value.
- If it saw the key stored, and the key has nothing newer, it stores the value unless that is there.
- Otherwise the outcome is unknown, because storing the value might overwrite a later write.

Any other write is decided as a whole. If this node has its answer, and has kept the key since, it
repeats that answer. Otherwise it applies the write in these cases, and else the outcome is unknown:

- Applying the write twice does no more than applying it once.
- This node has not seen the write, and has kept the key for long.
- There are no replicas, and the key's slot began empty on this node.
- This node has not seen the write, and was the replica of the only node that could have applied it.

docs/design/replication.md#retries says why these are two sets of rules.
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
MAX_REMEMBERED_WRITES = 65_536
# The most keys in the saved responses of each table, which take 8 MB.
KEYS_LIMIT = 1_000_000
LONG_S = 10.0  # writes with a later deadline are kept separately
MAX_EXPIRED_AT_ONCE = 4000  # writes from each table
MAX_SET_KEYS = 1_000_000  # 16 MB
BATCH_OVERHEAD_KEYS = 40  # a `_StoredKeys` takes as much memory as this many keys
NO_EPOCH = -1  # below every epoch: the key's next owner may not have got the write
REPLICATED = -1  # in place of an application: the write was sent to another node
CLOCK_SLACK_S = 0.5  # a client's estimate of this clock may give a retry a later deadline
NOT_STORED = 0  # in place of a version: no earlier attempt of a SET has stored the key

IdempotencyKey = tuple[bytes, int]  # the client's id and the request's id


@dataclass(slots=True)
class SavedAnswer:
    """The answer to a write, kept for its retry.

    Attributes:
        slot: The slot of a write of a single key; otherwise None.
        epoch: The storage epoch in which the answer was recorded.
    """

    status: Status
    fields: Result
    slot: int | None = None
    epoch: int = 0


_UNKNOWN_AFTER_TAKEOVER = SavedAnswer(
    Status.UNKNOWN_OUTCOME,
    Refusal("this node took the key over too recently to know whether the request was applied"),
)

# A write's deadline, answer, time of arrival, number of keys in the answer, and application.
# Hot path: each write makes two of these, and a plain tuple is much faster than a named one.
_Write = tuple[float, SavedAnswer | None, float, int, int]


class _WriteTable:
    """A bounded table of recent writes, in order of arrival.

    Attributes:
        writes: The writes, the oldest first.
        forgotten: How many writes were dropped for lack of room.
        forgotten_until: By application, the last deadline of a write dropped for lack of room.
        forgotten_at: When the last such write had arrived; 0 if there was none.
    """

    def __init__(self, limit: int, keys_limit: int) -> None:
        self._limit = limit
        self._keys_limit = keys_limit
        self._key_count = 0  # in all saved answers

        self.writes: OrderedDict[IdempotencyKey, _Write] = OrderedDict()
        self.forgotten = 0
        self.forgotten_until = defaultdict[int, float](float)
        self.forgotten_at = 0.0

    def put(
        self,
        idempotency_key: IdempotencyKey,
        deadline: float,
        answer: SavedAnswer | None,
        arrived_at: float,
        application: int,
    ) -> None:
        """Add or update the record of a write, and forget the oldest if there are too many.

        ``answer`` is None while the write is still running. The table limits both the number of
        writes, and the total number of keys in their answers.
        """
        # The memory that an answer takes depends on the number of keys in it.
        key_count = 0
        if answer is not None:
            fields = answer.fields
            if type(fields) is Flags:  # such as the answer to a delete
                key_count = len(fields.found)
            elif type(fields) is Stored:
                key_count = len(fields.versions)
                if key_count > 1:  # Save the many versions of a bulk write in less memory.
                    compact_fields = Stored(_compact(fields.versions))
                    answer = SavedAnswer(answer.status, compact_fields, answer.slot, answer.epoch)

        # If the write is already in the table, its new record replaces the old one.
        writes = self.writes
        previous_key_count = 0
        if idempotency_key in writes:
            _deadline, _answer, _time, previous_key_count, _application = writes[idempotency_key]
        self._key_count += key_count - previous_key_count
        writes[idempotency_key] = deadline, answer, arrived_at, key_count, application

        while len(writes) > self._limit or self._key_count > self._keys_limit:
            self._forget_oldest()

    def _forget_oldest(self) -> None:
        """Drop the oldest write for lack of room, and record that its retry is not recognized."""
        _, (deadline, _, arrived_at, key_count, application) = self.writes.popitem(last=False)
        self._key_count -= key_count

        self.forgotten += 1
        self.forgotten_at = arrived_at
        self.forgotten_until[application] = max(self.forgotten_until[application], deadline)

    def expire(self, now: float) -> None:
        """Drop the oldest writes while they are past their deadline, up to a limit for one call."""
        writes = self.writes
        for _ in range(min(len(writes), MAX_EXPIRED_AT_ONCE)):
            deadline, _answer, _arrived_at, key_count, _application = next(iter(writes.values()))
            if deadline >= now:
                return

            writes.popitem(last=False)
            self._key_count -= key_count


def _compact(versions: Sequence[int]) -> Sequence[int]:
    """Return a bulk write's versions as a range (the usual case) or an array, to save memory."""
    consecutive = range(versions[0], versions[0] + len(versions))
    return consecutive if versions == tuple(consecutive) else array("q", versions)


class RequestDedup:
    """The answers to recent writes, by client and request id.

    An answer is kept until the request's deadline, after which the request itself is refused, or
    for as much longer as the request asks (`Slow`). Beyond MAX_REMEMBERED_WRITES or KEYS_LIMIT the
    oldest are forgotten, and a retry that may be one of them is answered "unknown"
    (`may_have_forgotten`).

    Writes with a distant deadline are kept separately. Among the others they would delay the expiry
    of later writes, and forgetting one would make every retry up to its deadline unknown.
    """

    def __init__(self, limit: int = MAX_REMEMBERED_WRITES, keys_limit: int = KEYS_LIMIT) -> None:
        self._short_lived = _WriteTable(limit, keys_limit)
        self._long_lived = _WriteTable(limit, keys_limit)

    def __len__(self) -> int:
        return len(self._short_lived.writes) + len(self._long_lived.writes)

    @property
    def forgotten(self) -> int:
        """How many writes were dropped for lack of room."""
        return self._short_lived.forgotten + self._long_lived.forgotten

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
        table = self._short_lived if deadline <= now + LONG_S else self._long_lived
        table.put((client, rid), deadline, answer, now, application)

    def finish(self, client: bytes, rid: int, answer: SavedAnswer) -> None:
        """Save the answer to a write that was begun, unless the write has been dropped since."""
        idempotency_key = client, rid
        table = (
            self._short_lived if idempotency_key in self._short_lived.writes else self._long_lived
        )
        write = table.writes.get(idempotency_key)
        if write is not None:
            deadline, _, arrived_at, _, application = write
            table.put(idempotency_key, deadline, answer, arrived_at, application)

    def knows(self, client: bytes, rid: int) -> bool:
        """Return whether this write was begun, even if it has no answer yet."""
        key = client, rid
        return key in self._short_lived.writes or key in self._long_lived.writes

    def answer(self, client: bytes, rid: int) -> SavedAnswer | None:
        """Return the answer to this write, or None if it is unknown or not answered yet."""
        idempotency_key = client, rid
        write = self._short_lived.writes.get(idempotency_key)
        if write is None:
            write = self._long_lived.writes.get(idempotency_key)
        if write is None:
            return None

        _deadline, answer, _time, _key_count, _application = write
        if answer is not None and type(answer.fields) is Stored:
            # The versions may have been saved in a compact form, and a reply needs a tuple.
            return replace(answer, fields=Stored(tuple(answer.fields.versions)))
        return answer

    def may_have_forgotten(self, deadline: float, application: int = TRUSTED) -> bool:
        """Return whether a write with this deadline may have been dropped for lack of room.

        Only this application's writes count. Otherwise another could overflow the table once, with
        deadlines a year away, and all retries would be "unknown" for that year.
        """
        last_forgotten_deadline = max(
            self._short_lived.forgotten_until[application],
            self._long_lived.forgotten_until[application],
        )
        return deadline <= last_forgotten_deadline

    def has_forgotten_since(self, first_sent_at: float) -> bool:
        """Return whether any write that arrived after this time was dropped for lack of room.

        For a retry that says when it was first sent, this is more exact than `may_have_forgotten`.
        """
        return first_sent_at < max(self._short_lived.forgotten_at, self._long_lived.forgotten_at)

    def expire(self, now: float) -> None:
        """Drop writes that are past their deadline."""
        self._short_lived.expire(now)
        self._long_lived.expire(now)


class _StoredKeys(NamedTuple):
    """The keys that an attempt of a SET has stored, kept to recognize its retry.

    Attributes:
        hashes: The built-in hash of each key.
        versions: The version that each key got.
        epoch: The storage epoch in which this node learned of the write.
    """

    hashes: Sequence[int]
    versions: Sequence[int]
    epoch: int
    recorded_at: float = 0.0
    expires_at: float = 0.0


class Retries:
    """Decides whether a retried write was already applied, so that it is not applied twice.

    The answers to recent writes are in ``answers``. A SET's keys and versions are remembered as
    well if no single answer covers it: when it came from another owner, or its keys have moved.
    """

    def __init__(self, engine: ShardEngine) -> None:
        self._engine = engine
        self._replica_state = engine.replica_state
        self.answers = RequestDedup()

        # What each SET has stored, by the id of its first attempt; the oldest first.
        self._stored_sets: OrderedDict[IdempotencyKey, list[_StoredKeys]] = OrderedDict()
        self._key_count = 0  # in all batches, with their overhead
        self._forgotten_sets = 0  # dropped for lack of room
        self._newest_forgotten_at = -math.inf  # when the newest of those was recorded

    @property
    def forgotten(self) -> int:
        """How many writes were forgotten before their deadline."""
        return self.answers.forgotten + self._forgotten_sets

    def remember_set(self, stored: SetKeys, epoch: int, now: float) -> None:
        """Remember which keys a SET has stored. If there is no room, forget the oldest SETs."""
        # Hot path: a replica does this for every SET, and `map` is faster than a comprehension.
        hashes = array("q", map(hash, stored.keys))
        versions = array("q", stored.versions)
        batch = _StoredKeys(hashes, versions, epoch, now, now + stored.left_s)
        self._stored_sets.setdefault((stored.client, stored.rid), []).append(batch)
        self._key_count += len(hashes) + BATCH_OVERHEAD_KEYS

        while self._key_count > MAX_SET_KEYS:
            forgotten_batch = self._drop_oldest_set()
            self._forgotten_sets += 1
            self._newest_forgotten_at = max(self._newest_forgotten_at, forgotten_batch.recorded_at)

    def remember_unacknowledged_set(
        self, stored: SetKeys, has_kept_owner: Sequence[bool], now: float
    ) -> None:
        """Remember a SET that was applied here, but whose client was not told so.

        ``has_kept_owner`` says for each key whether it has belonged to this node ever since.
        """
        # All keys were stored, but the next owner of a key that has moved may not have the write.
        self.remember_set(stored, NO_EPOCH, now)

        # The keys that have stayed here are sure to have it.
        stayed = stored._replace(
            keys=list(compress(stored.keys, has_kept_owner)),
            versions=list(compress(stored.versions, has_kept_owner)),
        )
        self.remember_set(stayed, self._replica_state.epoch, now)

    def expire(self, now: float) -> None:
        """Drop the records of writes for which no retry can arrive any more."""
        cutoff = now - CLOCK_SLACK_S
        self.answers.expire(cutoff)

        while self._stored_sets:
            batches_of_oldest_set = next(iter(self._stored_sets.values()))
            if batches_of_oldest_set[-1].expires_at >= cutoff:
                return
            self._drop_oldest_set()

    def _drop_oldest_set(self) -> _StoredKeys:
        """Drop all batches of the oldest SET, and return the last of them."""
        _, batches = self._stored_sets.popitem(last=False)
        for batch in batches:
            self._key_count -= len(batch.hashes) + BATCH_OVERHEAD_KEYS
        return batches[-1]

    # --- decisions --------------------------------------------------------------------------------

    def may_have_forgotten(self, request: Request, deadline: float) -> bool:
        """Return whether this node may have dropped its record of a retry's earlier attempt.

        Writes are normally remembered until ``deadline``, but the oldest are dropped early if too
        many arrive. The node then cannot tell whether such a write was applied.
        """
        answers = self.answers
        application = request.sender.application
        was_sent_to_other_owner = bool(request.prior)
        if not was_sent_to_other_owner:
            return answers.may_have_forgotten(deadline, application)

        # Our record can be gone only if we have dropped a write that came after the first attempt.
        first_sent_at = request.began_ms / 1000
        if not answers.has_forgotten_since(first_sent_at):
            return False
        if is_set(request):
            return True

        # The first attempt may have reached this node from the client, or from the earlier owner by
        # replication. Dropped records are tracked separately for those two sources.
        return any(
            answers.may_have_forgotten(deadline, source) for source in (application, REPLICATED)
        )

    def earlier_answer(
        self, request: Request, slots: Sequence[int], now: float
    ) -> SavedAnswer | None:
        """Find out whether a write that is retried at a new owner was already applied.

        This handles all writes except SET. ``request.prior`` is the id of the first attempt. If the
        old owner applied that attempt, this node may have saved the answer as its replica.

        Returns:
            The answer to repeat, an UNKNOWN_OUTCOME, or None if the write is to be applied.
        """
        saved_answer = self.answers.answer(request.client, request.prior)
        if saved_answer is not None and self._can_repeat(saved_answer, request):
            return saved_answer

        if request.kind in REPEATABLE_WRITES:  # applying these twice does no harm
            return None

        # We have an answer, but another node has owned the key since, and may have changed it. An
        # answer of RETRY does not count, because it only means that we refused the write.
        if saved_answer is not None and saved_answer.status is not Status.RETRY:
            return _UNKNOWN_AFTER_TAKEOVER

        # Applying the write is unsafe if an earlier owner may have applied it without our knowing.
        # That is ruled out if we were then a replica of the only node that could have applied it.
        replica_state = self._replica_state
        first_sent_at = request.began_ms / 1000
        if replica_state.dedup_window.would_have_seen(slots, first_sent_at):
            return None

        # It is also ruled out if the slots started empty here, without any earlier owner's writes.
        if replica_state.began_empty(slots):
            return None

        # Otherwise it is possible if this node has taken over a slot recently. Even a write that
        # was sent after the takeover may have reached an old owner that still had the old tier map.
        if replica_state.has_changed_recently(slots, now):
            return _UNKNOWN_AFTER_TAKEOVER
        return None

    def _can_repeat(self, saved_answer: SavedAnswer, retry: Request) -> bool:
        """Return whether the saved answer to an earlier attempt is a valid answer to its retry."""
        # A saved answer is valid only within its epoch, like an entry:
        # 1. We are one of two replicas, and get a write that the other misses. The owner dies.
        # 2. The other owns the key, and backfills us with the value before that write.
        # 3. We become the owner, and the retry comes. We remember a write that we no longer have.
        slot = saved_answer.slot
        if slot is not None and saved_answer.epoch < self._replica_state.last_event_epochs[slot]:
            return False

        # A replica rebuilds the answer from the change that it got. The change does not say which
        # kind of request has caused it, so the answer may be of the wrong type.
        return type(saved_answer.fields) is retry.kind.reply

    def earlier_versions(
        self, request: Request, slots: Sequence[int], now: float
    ) -> list[int] | None:
        """Find out which keys of a SET that is retried at a new owner were already stored.

        Every stored value gets a version. As a replica, this node has recorded the versions that
        earlier attempts of the SET produced.

        Returns:
            The version that an earlier attempt gave each key, with NOT_STORED where the key is yet
            to be stored. None if that is unknown for any key.
        """
        assert isinstance(request.fields, Store)
        keys = request.fields.keys
        attempts = self._earlier_attempts(request, keys)
        if attempts is None:
            return None

        # For each key's hash, this has the versions that earlier attempts gave the key. Each
        # version maps to the epoch in which this node saw it.
        writes_by_key_hash: defaultdict[int, dict[int, int]] = defaultdict(dict)
        for batch in attempts:
            for key_hash, stored_version in zip(batch.hashes, batch.versions, strict=True):
                if stored_version > NOT_STORED:
                    writes_by_key_hash[key_hash][stored_version] = batch.epoch

        first_sent_at = request.began_ms / 1000
        versions = []
        for key, slot in zip(keys, slots, strict=True):
            epoch_by_version = writes_by_key_hash[hash(key)]
            version = self._earlier_version(key, slot, epoch_by_version, first_sent_at, now)
            if version is None:
                return None

            # If the request sets the same key twice, each of those writes needs its own version.
            epoch_by_version.pop(version, None)
            versions.append(version)

        return versions

    def _earlier_attempts(self, retry: Request, keys: Sequence[bytes]) -> list[_StoredKeys] | None:
        """Return the keys and versions that earlier attempts of a retried SET have stored.

        ``retry.prior`` is the id of the first attempt. The result is None if the saved answer to
        that attempt does not fit the retry's keys.
        """
        # Attempts are recorded if they were replicated to this node, or were never acknowledged.
        attempts = self._stored_sets.get((retry.client, retry.prior), [])

        # This node may also have saved the answer to the first attempt, which has its versions.
        first_answer = self.answers.answer(retry.client, retry.prior)
        if first_answer is None or not isinstance(first_answer.fields, Stored):
            return attempts

        versions = first_answer.fields.versions
        if len(versions) != len(keys):
            return None

        first_attempt = _StoredKeys([hash(key) for key in keys], versions, first_answer.epoch)
        return [first_attempt, *attempts]

    def _earlier_version(
        self,
        key: bytes,
        slot: int,
        epoch_by_version: dict[int, int],
        first_sent_at: float,
        now: float,
    ) -> int | None:
        """Find out whether an earlier attempt of a retried SET has already stored this key.

        ``epoch_by_version`` has the versions that earlier attempts gave the key, each with the
        epoch in which this node saw it. The epoch rises whenever this node may have missed writes.

        Returns:
            The version with which it was stored, NOT_STORED to store it now, or None if that is
            unknown.
        """
        if not epoch_by_version:
            # No attempt is on record. If we may have missed one, we cannot store the key now,
            # because that could overwrite a later write.
            dedup_window = self._replica_state.dedup_window
            has_seen_all = first_sent_at > dedup_window.sees_all_writes_since[slot]
            has_forgotten_none = first_sent_at > self._newest_forgotten_at
            return NOT_STORED if has_seen_all and has_forgotten_none else None

        # Trust the record of an attempt only if it is no older than the last time that this node
        # may have missed writes to the slot.
        min_epoch = self._replica_state.last_event_epochs[slot]
        valid_versions = [
            version for version, epoch in epoch_by_version.items() if epoch >= min_epoch
        ]
        if valid_versions:
            return min(valid_versions)

        # The slot has been on another node since, which may never have received the value, or may
        # have overwritten it. So tell from the key's current entry what has become of the attempt.
        entry = self._engine.store.hot_entry(key, slot, now)
        if entry is None:
            return None

        if entry.version in epoch_by_version:
            # The entry came back with the slot, so a replica may not have it: replicate it again.
            sender = self._engine.sender
            sender.put(slot, key, entry.version, entry.flags, entry.expires, entry.value)
            return entry.version

        # Unless the entry is older than all attempts, a later write may have replaced the SET.
        return NOT_STORED if entry.version < min(epoch_by_version) else None


def is_set(request: Request) -> bool:
    """Return whether a request stores values unconditionally, unlike an ADD or a REPLACE."""
    return isinstance(request.fields, Store) and request.fields.mode == Mode.SET


def without_stored_keys(request: Request, earlier_versions: Sequence[int]) -> Request:
    """Return a retried SET without the keys that earlier attempts have stored.

    ``earlier_versions`` has the version that an earlier attempt gave each key, or NOT_STORED.
    """
    fields = request.fields
    assert isinstance(fields, Store)
    must_store = [version == NOT_STORED for version in earlier_versions]

    # A request has either one TTL for each key, or a single TTL for all. If filtering leaves no
    # TTL, it has dropped the shared one or no key remains, and the original list stays.
    remaining_ttls = tuple(compress(fields.ttls, must_store))
    if not remaining_ttls:
        remaining_ttls = fields.ttls

    remaining_fields = replace(
        fields,
        keys=tuple(compress(fields.keys, must_store)),
        sizes=tuple(compress(fields.sizes, must_store)),
        flags=bytes(compress(fields.flags, must_store)),
        ttls=remaining_ttls,
    )
    remaining_values = compress(values_of(request.body, fields.sizes), must_store)
    return replace(request, fields=remaining_fields, body=b"".join(remaining_values))


def with_earlier_versions(result: Result, earlier_versions: Sequence[int]) -> Result:
    """Extend the result of a retried SET to the keys that earlier attempts have stored.

    ``earlier_versions`` has the version that an earlier attempt gave each key, or NOT_STORED.
    ``result`` covers only the keys with NOT_STORED. Any other kind of result is returned as it is.
    """
    if not earlier_versions or not isinstance(result, Stored):
        return result

    new_versions = iter(result.versions)
    all_versions = []
    for version in earlier_versions:
        if version == NOT_STORED:
            all_versions.append(next(new_versions))
        else:
            all_versions.append(version)
    return Stored(tuple(all_versions))
