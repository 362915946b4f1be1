"""Lets an owner that is missing entries read them, and lists of keys, from the slot's replicas.

A replica has every acknowledged change of a key, deletes included. So its answer is the newest
value, unless a change was on its way when the owner asked, or has been made since. The sender
removes such a key from the answers (`ReplicationSender.watch`), and the owner asks again.

If the owner merely passed a divergent write (`uncommitted_suffix`) on to a reader, the older value
could return later, from the owner's disk or from another replica. So the replica marks it
DIVERGENT, and the owner writes it as its own.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain

from tiercluster.cluster.protocol.codec import values_of
from tiercluster.cluster.protocol.messages import (
    LEFT_OUT,
    MISS,
    OK,
    Kind,
    Refusal,
    ReplicaGet,
    ReplicaKeys,
    ReplicaPage,
    Reply,
    Status,
    Values,
)
from tiercluster.cluster.protocol.routing import SLOTS, slot_of, slots_of
from tiercluster.node.common.cold_messages import DEFAULT_READ_TIMEOUT_S
from tiercluster.node.common.effects import Answer, Origin, Outbox
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.common.tier_index import DIVERGENT, REMOTE
from tiercluster.node.store.background import BackgroundBudget, estimate_work_s
from tiercluster.node.store.entries.block_reads import BYTES_PER_TURN
from tiercluster.node.store.entries.completeness import Completeness
from tiercluster.node.store.entries.entry_store import (
    READ_FAILED,
    TRY_LATER,
    Found,
    Keys,
    ReplicaEntries,
)
from tiercluster.node.store.entries.lookup import RETRY_LATER_ANSWER, Listed, Lookup, Outcome, Query
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.entries.verbs import PartialAnswer
from tiercluster.node.store.entries.walk import END_OF_SCAN, PAGE_ENTRIES, Listing, Walk
from tiercluster.node.store.tables.key_hashes import KeyHashes
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.operations.selectors import any_selects
from tiercluster.values.envelopes import head_of
from tiercluster.values.limits import MAX_VALUE_BYTES

from .positions import join_page_end, join_position, split_page_end, split_position
from .replica_state import ReplicaState
from .sender import ReplicationSender
from .uncommitted_suffix import UncommittedSuffix

MAX_KEYS_PER_REQUEST = 1000  # in one message

_NO_REPLICA = Status.REFUSED, Refusal("this node is not a replica of these keys"), b""


@dataclass(kw_only=True, slots=True)
class _KeyListing:
    """A request for one page of keys that has been sent to several replicas.

    Attributes:
        is_backfill: Whether the keys are listed for a backfill, rather than for a client's scan.
        slots: The slots to list.
        first: The position at which the page begins.
        replica_count: How many replicas were asked.
        replica_count_by_slot: How many replicas were asked about each slot.
        unconfirmed_keys: For each key with a change that the replicas may not have received,
            whether the key exists now.
        unconfirmed_clears: The selectors of the prefix deletes that they may not have received.
        pending_replies: How many replicas have yet to reply or time out.
        pages: The pages that have arrived.
    """

    is_backfill: bool
    slots: Sequence[int]
    first: int
    replica_count: int
    replica_count_by_slot: Counter[int]
    unconfirmed_keys: dict[bytes, bool]
    unconfirmed_clears: tuple[bytes, ...]
    pending_replies: int
    pages: list[ReplicaPage] = field(default_factory=list)


@dataclass(kw_only=True, eq=False, repr=False)
class ReplicaReads:
    """Lets an owner fetch entries and lists of keys from the replicas of incomplete slots.

    A replica that answers no ping for ``silent_s * timeout_multiplier`` counts as failed.
    """

    sender: ReplicationSender
    replica_state: ReplicaState
    tiering: Tiering
    peers: PeerRequests
    hashes: KeyHashes
    silent_s: float

    def __post_init__(self) -> None:
        self.timeout_multiplier = 1.0
        self._complete_on_replica: set[int] = set()  # see `has_complete_replica`
        self.forget = self.sender.unwatch
        self.has_changed_recently = self.replica_state.has_changed_recently

    def use_timeout_multiplier(self, factor: float) -> None:
        self.timeout_multiplier = factor

    def exist(self, slot: int) -> bool:
        """Whether the slot has a replica that can be asked."""
        return bool(self.sender.replicas_of(slot))

    def has_complete_replica(self, slot: int) -> bool:
        """Whether a replica said that the slot was complete, when it last listed its keys."""
        return slot in self._complete_on_replica and self.exist(slot)

    def get(self, keys: Keys, query: Query, then: Callable[[float], None], now: float) -> bool:
        """Fetch entries that this owner may have lost from the replicas, to avoid a cache miss.

        Args:
            keys: Pairs of a key and its slot.
            query: The lookup. The outcomes are collected in ``query.from_replicas``.
            then: Called with the time, once all replicas have answered or timed out.
            now: Monotonic seconds.

        Returns:
            False if there is no replica to ask. ``then`` is not called in that case.
        """
        # Group the keys by replica, in batches that fit into one message.
        keys_by_node = defaultdict[str, list[bytes]](list)
        for key, slot in keys:
            for node in self.sender.replicas_of(slot):
                keys_by_node[node].append(key)

        batches = []
        for node, node_keys in keys_by_node.items():
            for start in range(0, len(node_keys), MAX_KEYS_PER_REQUEST):
                batches.append((node, node_keys[start : start + MAX_KEYS_PER_REQUEST]))

        pending_replies = len(batches)
        sent_at = now

        def on_reply(node: str, batch: list[bytes], reply: Reply | None, now: float) -> None:
            nonlocal pending_replies
            outcomes = self._process_reply(node, reply, len(batch), sent_at=sent_at, now=now)
            self._record_outcomes(query.from_replicas, batch, outcomes, now)

            pending_replies -= 1
            if not pending_replies:
                then(now)

        # If we change a key while waiting, the replica's answer is outdated, and could bring back a
        # deleted value. `watch` removes such a key from the results.
        self.sender.watch(query.from_replicas, [key for _, batch in batches for key in batch])

        for node, batch in batches:
            self._request_values(node, batch, query, partial(on_reply, node, batch), now)
        return bool(batches)

    def _request_values(
        self,
        node: str,
        keys: list[bytes],
        query: Query,
        on_reply: Callable[[Reply | None, float], None],
        now: float,
    ) -> None:
        """Ask one replica for these keys. ``on_reply`` gets None if sending fails or times out."""
        # A replica normally answers with a miss if an entry is in one of its failed storage tiers.
        # - With `is_backfill`, it reports the failure instead, until it gives up on that tier.
        # - With `must_be_sure`, it always reports the failure.
        is_backfill = query.reports_out_of_service
        must_be_sure = is_backfill and query.asks_replicas_if_absent
        request = ReplicaGet(
            keys=tuple(keys),
            heads=query.metadata_only,  # only the metadata, without the values
            is_backfill=is_backfill,
            must_be_sure=must_be_sure,
            step_bytes=query.max_bytes if query.is_background else 0,
        )
        time_left_s = query.until - now
        timeout_s = min(time_left_s / 2, DEFAULT_READ_TIMEOUT_S)

        is_sent = self.peers.send(
            node, Kind.REPLICA_GET, request, b"", on_reply, now, min_timeout_s=timeout_s
        )
        if not is_sent:
            on_reply(None, now)

    def _process_reply(
        self, node: str, reply: Reply | None, key_count: int, *, sent_at: float, now: float
    ) -> list[Outcome]:
        """Turn a replica's reply into an outcome for each key, and watch a replica that gave none.

        Without a usable reply, every outcome is TRY_LATER (try again), or READ_FAILED if the
        replica has also stopped answering pings.
        """
        outcomes = _decode_outcomes(reply, key_count, sent_at)
        if outcomes:
            return outcomes

        if reply is None:
            # Start to time the replica's silence, unless an earlier missing reply has done so.
            contact = self.sender.contact
            contact.start_silence_timers((node,), now)

            timeout_s = self.silent_s * self.timeout_multiplier
            if node in contact.silent_members(now, timeout_s):
                return [READ_FAILED] * key_count

        return [TRY_LATER] * key_count

    def _record_outcomes(
        self, results: ReplicaEntries, keys: list[bytes], outcomes: list[Outcome], now: float
    ) -> None:
        """Merge one replica's outcomes into ``results``, where the first value found wins."""
        for key, outcome in zip(keys, outcomes, strict=True):
            # `ReplicationSender.watch` removes a key from the results if this node changes it.
            has_changed_since_request = key not in results
            if outcome is None or has_changed_since_request:
                continue

            is_already_found = isinstance(results[key], Found)  # at another replica
            if not isinstance(outcome, Found):  # The replica could not read the entry.
                if not is_already_found:
                    results[key] = outcome
            elif outcome.tier_index == DIVERGENT:
                # The previous owner sent this write to the replica, but not to us. Store it as our
                # own write, after which the key is looked up again.
                self._adopt(key, outcome, now)
            elif not is_already_found:
                results[key] = outcome._replace(tier_index=REMOTE)

    def _adopt(self, key: bytes, divergent_write: Found, now: float) -> None:
        """Store and replicate a previous owner's write that had reached only a replica.

        Otherwise the older value could return after a client has read this one. Like any change,
        this removes the key from the pending answers, so the key is looked up again.
        """
        slot = slot_of(key)
        self.tiering.place_copy(divergent_write.record(key), slot, divergent_write.expires, now)
        self.sender.adopt(slot, key, divergent_write)

        # From now on, this node cannot tell whether a retried write was already applied:
        # 1. The last owner applies an INCR, sends it to the other replica only, and dies.
        # 2. We cannot read our own copy of the counter, and adopt that replica's.
        # 3. The retry of the INCR finds its idempotency key unknown here, and would count again.
        self.replica_state.note_adopted_write(slot, now)

    def keys(
        self,
        prefix: bytes,
        slots: Sequence[int],
        first: int,
        then: Listed,
        now: float,
        max_entries: int = 0,
    ) -> None:
        """List one page of the replicas' keys, for a scan or a backfill.

        Args:
            prefix: What the keys must begin with; empty for a backfill.
            slots: The slots to list.
            first: The position at which the page begins.
            then: Called with the keys and the next position, or None if the page must be retried.
            now: Monotonic seconds.
            max_entries: The page size for each replica; 0 for the default.
        """
        # A replica that has returned may restore more keys from its disk, once it has received the
        # log of the keys that changed meanwhile. Until then its list would be incomplete.
        if not self.sender.slots_awaiting_logs().isdisjoint(slots):
            then(None, now)
            return

        slots_by_node = defaultdict[str, list[int]](list)
        for slot in slots:
            for node in self.sender.replicas_of(slot):
                slots_by_node[node].append(slot)
        if not slots_by_node:
            then(([], END_OF_SCAN), now)
            return

        # Our latest writes may not have reached the replicas, so their pages may be out of date.
        # Note those keys now, and whether each exists, to correct the pages when they arrive.
        changed_keys = self.sender.unconfirmed_keys(set(slots), now)
        unconfirmed_keys = {
            key: exists for key, exists in changed_keys.items() if key.startswith(prefix)
        }

        is_backfill = not prefix  # A client's scan always has a prefix.
        listing = _KeyListing(
            is_backfill=is_backfill,
            slots=slots,
            first=first,
            replica_count=len(slots_by_node),
            replica_count_by_slot=Counter(chain.from_iterable(slots_by_node.values())),
            unconfirmed_keys=unconfirmed_keys,
            unconfirmed_clears=() if is_backfill else self.sender.unconfirmed_clears(),
            pending_replies=len(slots_by_node),
        )

        def on_reply(reply: Reply | None, now: float) -> None:
            if reply is not None and isinstance(reply.fields, ReplicaPage):
                listing.pages.append(reply.fields)
            listing.pending_replies -= 1
            if not listing.pending_replies:
                then(self._finish_listing(listing), now)

        first_slot, first_hash = split_position(first)
        for node, node_slots in slots_by_node.items():
            request = ReplicaKeys(
                prefix, tuple(node_slots), slot=first_slot, key_hash=first_hash, most=max_entries
            )
            is_sent = self.peers.send(
                node,
                Kind.REPLICA_KEYS,
                request,
                b"",
                on_reply,
                now,
                min_timeout_s=DEFAULT_READ_TIMEOUT_S,
            )
            if not is_sent:
                on_reply(None, now)

    def _finish_listing(self, listing: _KeyListing) -> tuple[list[bytes], int] | None:
        """Combine the pages of keys that the replicas have sent.

        Returns:
            The keys and the position of the next page, or None if the listing must be retried.
        """
        if len(listing.pages) < listing.replica_count:
            return None  # Some replica has not sent a page.

        if listing.is_backfill:
            self._note_completeness(listing)

        keys, end = _merge_pages(
            listing.pages, listing.unconfirmed_keys, listing.first, self.hashes
        )

        # A prefix delete (a clear) may not have reached a replica, which then lists deleted keys.
        clears = listing.unconfirmed_clears
        if clears and any(any_selects(clears, key) for key in keys):
            return None
        return keys, end

    def _note_completeness(self, listing: _KeyListing) -> None:
        """Record what the replicas have said, with their pages of keys, about their own copies.

        Each page names the slots in which its replica has lost entries for good (``lacking``), and
        the slots in which it has all entries.
        """
        replica_count_by_slot = listing.replica_count_by_slot
        lacking_count_by_slot = Counter(slot for page in listing.pages for slot in page.lacking)
        slots_lacking_on_all_replicas = (
            slot
            for slot, lacking_count in lacking_count_by_slot.items()
            if lacking_count == replica_count_by_slot[slot]
        )
        self.replica_state.note_lost_on_all_replicas(slots_lacking_on_all_replicas)

        # Record afresh which of the listed slots are complete on at least one replica.
        self._complete_on_replica.difference_update(listing.slots)
        for page in listing.pages:
            self._complete_on_replica.update(
                slot for slot in page.complete_slots if slot in replica_count_by_slot
            )


def _decode_outcomes(reply: Reply | None, count: int, sent_at: float) -> list[Outcome]:
    """Decode a replica's reply into an outcome for each of the ``count`` requested keys.

    TTLs count from the time of the request (``sent_at``), so that a delay cannot lengthen them.

    Returns:
        For each key the entry, None for a miss, or TRY_LATER if the replica left the key out. The
        list is empty if the reply is missing or malformed.
    """
    if reply is None or not isinstance(reply.fields, Values):
        return []

    fields = reply.fields
    columns = (fields.sizes, fields.flags, fields.versions, fields.ttls, fields.found_in)
    value_sizes = [max(size, 0) for size in fields.sizes]  # A negative size means "no value".
    if any(len(column) != count for column in columns) or sum(value_sizes) != len(reply.body):
        return []

    outcomes: list[Outcome] = []
    values = values_of(reply.body, value_sizes)
    for size, flags, version, ttl, tier_index, value in zip(
        fields.sizes,
        fields.flags,
        fields.versions,
        fields.ttls,
        fields.found_in,
        values,
        strict=True,
    ):
        if size >= 0:
            expires = NEVER if ttl is None else sent_at + ttl
            outcomes.append(Found(version, flags, expires, value, tier_index))
        elif size == MISS:
            outcomes.append(None)
        else:
            outcomes.append(TRY_LATER)
    return outcomes


def _merge_pages(
    pages: list[ReplicaPage], unconfirmed_keys: dict[bytes, bool], first: int, hashes: KeyHashes
) -> tuple[list[bytes], int]:
    """Merge the pages of keys that several replicas have listed.

    Args:
        pages: Each replica's page.
        unconfirmed_keys: For each key with a change that the replicas may not have received,
            whether the key exists now. This overrides the pages.
        first: The position at which the pages begin.
        hashes: Gives the position of a key.

    Returns:
        The keys, and the position of the next page, which starts where the shortest page ends.
    """
    end = min(join_page_end(page.slot, page.key_hash) for page in pages)

    keys = [key for page in pages for key in page.keys]
    keys += [key for key in unconfirmed_keys if first <= hashes.position_of(key) < end]

    unique_keys = dict.fromkeys(keys)
    existing_keys = [key for key in unique_keys if unconfirmed_keys.get(key, True)]
    return existing_keys, end


@dataclass(kw_only=True, eq=False, repr=False)
class ReplicaAnswers:
    """The replica's side: answers an owner's requests for entries and for lists of keys.

    ``may_answer``: whether this node replicates the slots, in its own map and in the owner's
    (`ReplicationReceiver.may_answer`). ``skips_failed_tiers``: whether backfills have stopped
    waiting for this node's failed tiers (`Backfill.skips_failed_tiers`).
    """

    lookup: Lookup
    walk: Walk
    completeness: Completeness
    uncommitted: UncommittedSuffix
    outbox: Outbox
    background: BackgroundBudget
    may_answer: Callable[[Sequence[int], int], bool]
    skips_failed_tiers: Callable[[float], bool]

    def __post_init__(self) -> None:
        self._throttle = self.background.throttle()

    def get(self, request: ReplicaGet, version: int, origin: Origin, now: float) -> Answer | None:
        """As a replica, answer the owner's request for entries that the owner is missing.

        ``version`` is the version of the owner's map.

        Returns:
            The answer, or None if it will follow after a disk read.
        """
        slots = slots_of(request.keys)
        if not self.may_answer(slots, version):
            return _NO_REPLICA

        # A "divergent" write came from a previous owner, and never reached the current one. The
        # owner has to store it, so it needs the value even if it has asked only for metadata.
        is_divergent = [self.uncommitted.is_divergent(key) for key in request.keys]

        def on_lookup_done(outcomes: list[Outcome], now: float) -> Answer:
            if not self.may_answer(slots, version):  # The map may have changed during a disk read.
                return _NO_REPLICA
            return self._build_answer(request, outcomes, is_divergent, now)

        is_background_work = bool(request.step_bytes)  # That is done in small steps.
        if is_background_work:
            max_bytes = min(request.step_bytes, self._throttle.batch_limits(now).size_bytes)
        else:
            max_bytes = BYTES_PER_TURN

        # Unless it is reported as such, an entry in a failed tier is a miss.
        must_report_failed_tiers = request.must_be_sure or (
            request.is_backfill and not self.skips_failed_tiers(now)
        )

        wants_only_metadata = request.heads
        query = Query(
            keys=list(zip(request.keys, slots, strict=True)),
            on_outcomes=on_lookup_done,
            origin=origin,
            until=now + DEFAULT_READ_TIMEOUT_S / 2,
            metadata_only=wants_only_metadata and not any(is_divergent),
            max_bytes=max_bytes,
            reports_out_of_service=must_report_failed_tiers,
        )
        return self.lookup.run(query, now)

    def _build_answer(
        self, request: ReplicaGet, outcomes: list[Outcome], is_divergent: list[bool], now: float
    ) -> Answer:
        """Encode the outcomes of a lookup as the answer to an owner's request for entries.

        ``is_divergent`` says for each key whether its value came from a previous owner, and never
        reached the current one. Such a value is flagged, and always sent in full.
        """
        count = len(request.keys)
        # The answer has a size for each key. A key without a value gets a special size instead:
        # MISS if it does not exist, or LEFT_OUT if it could not be read now.
        sizes = [MISS if outcome is None else LEFT_OUT for outcome in outcomes]
        partial_answer = PartialAnswer(
            meta=True, sizes=sizes, flags=[0] * count, values=[b""] * count
        )

        for index, outcome in enumerate(outcomes):
            if not isinstance(outcome, Found):
                continue
            if is_divergent[index]:
                partial_answer.fill(index, outcome._replace(tier_index=DIVERGENT))
            elif request.heads:  # The owner wants only the metadata.
                partial_answer.fill(
                    index, outcome._replace(value=head_of(outcome.value, outcome.flags))
                )
            else:
                partial_answer.fill(index, outcome)

        if request.step_bytes:  # Charge background work to its time budget.
            size_bytes = sum(len(value) for value in partial_answer.values)
            self._throttle.spend(estimate_work_s(size_bytes, checks=count), now)

        return partial_answer.answer(now, MAX_VALUE_BYTES)

    def keys(self, request: ReplicaKeys, version: int, origin: Origin, now: float) -> Answer | None:
        """Answer an owner's request for a page of keys. ``version`` is that of the owner's map.

        Returns:
            A refusal, or None if the answer will follow through the outbox.
        """
        slots = sorted({slot for slot in request.slots if 0 <= slot < SLOTS})
        if not self.may_answer(slots, version):
            return _NO_REPLICA

        def on_listed(page: tuple[list[bytes], int] | None, now: float) -> None:
            if page is None or not self.may_answer(slots, version):
                self.outbox.answer(origin, RETRY_LATER_ANSWER)
                return
            keys, end = page

            # The reply also names the slots in which this node has permanently lost entries, so
            # that the owner can count a loss.
            next_slot, next_hash = split_page_end(end)
            reply = ReplicaPage(
                keys=tuple(keys),
                lacking=tuple(slot for slot in slots if self.completeness.has_permanent_loss(slot)),
                slot=next_slot,
                key_hash=next_hash,
                complete_slots=tuple(
                    slot for slot in slots if slot not in self.completeness.incomplete
                ),
            )
            self.outbox.answer(origin, (OK, reply, b""))

        # Only a backfill, which has no prefix, waits for tiers that are out of service.
        is_backfill = not request.prefix
        listing = Listing(
            prefix=request.prefix,
            slots=slots,
            first=join_position(request.slot, request.key_hash),
            max_entries=min(request.most, PAGE_ENTRIES) if request.most else PAGE_ENTRIES,
            may_skip_failed_tiers=not is_backfill or self.skips_failed_tiers(now),
        )
        self.walk.keys(listing, on_listed, now)
        return None
