"""An owner's questions to its replicas about entries that it lacks, and a replica's answers.

A replica has every acknowledged change of a key, deletes included. So its answer is the newest
value, unless a change was on its way when the owner asked, or has been made since. The sender
removes such a key from the answers (`ReplicationSender.watch`), and the owner asks again.

A replica may also have a divergent write (`uncommitted_suffix`): an earlier owner's write that this
owner never saw. If the owner merely passed it on to a reader, the older value could return later,
from the owner's disk or from another replica. So the replica marks it DIVERGENT, and the owner
writes it as its own.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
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
from tiercluster.node.common.cold_messages import TIMEOUT_S
from tiercluster.node.common.effects import Answer, Origin, Outbox
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.common.tier_index import DIVERGENT, REMOTE
from tiercluster.node.store.background import BackgroundBudget, work_of
from tiercluster.node.store.entries.block_reads import PORTION_BYTES
from tiercluster.node.store.entries.completeness import Completeness
from tiercluster.node.store.entries.entry_store import FAILED, LATER, Found, Keys
from tiercluster.node.store.entries.lookup import NOT_NOW, Listed, Lookup, Outcome, Query
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.entries.verbs import Gathering
from tiercluster.node.store.entries.walk import END, PAGE, Listing, Walk
from tiercluster.node.store.tables.key_hashes import KEY_HASH_BITS, KeyHashes
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.operations.selectors import any_selects
from tiercluster.values.limits import MAX_VALUE_BYTES
from tiercluster.values.serialization import head_of

from .replica_state import ReplicaState
from .sender import ReplicationSender
from .uncommitted_suffix import UncommittedSuffix

ASKED_KEYS = 1000  # in one message

_NO_REPLICA = Status.REFUSED, Refusal("this node is not a replica of these keys"), b""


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
        self._whole: set[int] = set()  # see `have_all`
        self.forget = self.sender.unwatch
        self.is_new = self.replica_state.is_new

    def use_timeout_multiplier(self, factor: float) -> None:
        self.timeout_multiplier = factor

    def exist(self, slot: int) -> bool:
        """Whether the slot has a replica that can be asked."""
        return bool(self.sender.replicas_of(slot))

    def have_all(self, slot: int) -> bool:
        """Whether a replica said that the slot was complete, when it last listed its keys."""
        return slot in self._whole and self.exist(slot)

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
        entries = query.from_replicas
        by_node = defaultdict[str, list[bytes]](list)
        for key, slot in keys:
            for node in self.sender.replicas_of(slot):
                by_node[node].append(key)
        batches = [
            (node, node_keys[at : at + ASKED_KEYS])
            for node, node_keys in by_node.items()
            for at in range(0, len(node_keys), ASKED_KEYS)
        ]
        waiting = len(batches)
        sent_at = now

        def finish(node: str, asked: list[bytes], reply: Reply | None, now: float) -> None:
            nonlocal waiting
            if reply is None:
                self.sender.contact.expect((node,), now)
            silent_s = self.silent_s * self.timeout_multiplier
            is_silent = reply is None and node in self.sender.contact.silent(now, silent_s)
            unknown: list[Outcome] = [FAILED if is_silent else LATER] * len(asked)
            found = _found(reply, len(asked), sent_at) or unknown
            for key, outcome in zip(asked, found, strict=True):
                if outcome is None or key not in entries:
                    continue
                if isinstance(outcome, Found) and outcome.tier_index == DIVERGENT:
                    self._adopt(key, outcome, now)
                elif not isinstance(entries[key], Found):
                    entries[key] = (
                        outcome._replace(tier_index=REMOTE)
                        if isinstance(outcome, Found)
                        else outcome
                    )
            waiting -= 1
            if not waiting:
                then(now)

        # An answer is only as new as the question:
        # 1. We lack a key, and ask the replica, which sends its value.
        # 2. Meanwhile a client deletes the key here.
        # 3. The value arrives. A backfill would store it, and the key would be back.
        self.sender.watch(entries, [key for _, asked in batches for key in asked])
        for node, asked in batches:
            must_be_sure = query.shows_out and query.doubts_absence
            step_bytes = query.max_bytes if query.is_background else 0
            fields = ReplicaGet(
                tuple(asked), query.heads, query.shows_out, must_be_sure, step_bytes
            )
            done = partial(finish, node, asked)
            timeout_s = min((query.until - now) / 2, TIMEOUT_S)
            if not self.peers.send(node, Kind.REPLICA_GET, fields, b"", done, now, timeout_s):
                done(None, now)
        return bool(batches)

    def _adopt(self, key: bytes, divergent_write: Found, now: float) -> None:
        """Store and replicate a previous owner's write that had reached only a replica.

        Otherwise the older value could return after a client has read this one. Like any change,
        this removes the key from the pending answers, so the key is looked up again.
        """
        slot = slot_of(key)
        self.tiering.place_copy(divergent_write.record(key), slot, divergent_write.expires, now)
        self.sender.adopt(slot, key, divergent_write)
        # From now on this node cannot tell whether a write in doubt was applied:
        # 1. The last owner applies an INCR, sends it to the other replica only, and dies.
        # 2. We cannot read our own copy of the counter, and adopt that replica's.
        # 3. The retry of the INCR finds its idempotency key unknown here, and would count again.
        self.replica_state.adopted(slot, now)

    def keys(
        self,
        prefix: bytes,
        slots: Sequence[int],
        first: int,
        then: Listed,
        now: float,
        most: int = 0,
    ) -> None:
        """List one page of the replicas' keys, for a scan or a backfill.

        Args:
            prefix: What the keys must begin with; empty for a backfill.
            slots: The slots to list.
            first: The position at which the page begins.
            then: Called with the keys and the next position, or None if the page must be retried.
            now: Monotonic seconds.
            most: The page size for each replica; 0 for the default.
        """
        if not self.sender.unpeered().isdisjoint(slots):
            then(None, now)
            return
        by_node = defaultdict[str, list[int]](list)
        for slot in slots:
            for node in self.sender.replicas_of(slot):
                by_node[node].append(slot)
        asked_of = Counter(chain(*by_node.values()))  # how many replicas, by slot
        pages: list[ReplicaPage | None] = []
        # The changes that are on their way count, too. Otherwise:
        # 1. The owner stores a key and sends it on. Then its tier fails.
        # 2. The replica lists its keys before it has that one, and the slot counts as complete.
        # 3. The replica confirms the write, the client is told that it is done, and reads miss.
        changed = self.sender.unconfirmed_keys(set(slots), now)
        late = {key: exists for key, exists in changed.items() if key.startswith(prefix)}
        cleared = self.sender.unconfirmed_clears() if prefix else ()  # a backfill has no prefix

        def finish(reply: Reply | None, now: float) -> None:
            fields = reply.fields if reply else None
            pages.append(fields if isinstance(fields, ReplicaPage) else None)
            if len(pages) < len(by_node):
                return
            if not prefix and all(pages):
                lacking = Counter(slot for page in pages if page for slot in page.lacking)
                self.replica_state.lacked_by_all(s for s in lacking if lacking[s] == asked_of[s])
                self._whole.difference_update(slots)
                self._whole.update(s for page in pages if page for s in page.whole if s in asked_of)
            page = _joined(pages, late, first, self.hashes)
            is_in_doubt = page and cleared and any(any_selects(cleared, key) for key in page[0])
            then(None if is_in_doubt else page, now)

        for node, held in by_node.items():
            asked = ReplicaKeys(prefix, tuple(held), *divmod(first, 1 << KEY_HASH_BITS), most)
            if not self.peers.send(node, Kind.REPLICA_KEYS, asked, b"", finish, now, TIMEOUT_S):
                finish(None, now)
        if not by_node:
            then(([], END), now)


def _found(reply: Reply | None, count: int, sent_at: float) -> list[Outcome]:
    """Decode a replica's reply into an outcome for each of the ``count`` requested keys.

    TTLs count from the time of the request (``sent_at``), so that a delay cannot lengthen them.

    Returns:
        For each key the entry, None for a miss, or LATER if the replica left the key out. The list
        is empty if the reply is missing or malformed.
    """
    values = reply.fields if reply else None
    if reply is None or not isinstance(values, Values):
        return []
    columns = values.sizes, values.flags, values.versions, values.ttls, values.found_in
    sizes = [max(size, 0) for size in values.sizes]
    if {*map(len, columns)} != {count} or sum(sizes) != len(reply.body):
        return []
    return [
        Found(version, flags, NEVER if ttl is None else sent_at + ttl, value, tier_index)
        if size >= 0
        else (None if size == MISS else LATER)
        for size, flags, version, ttl, tier_index, value in zip(
            *columns, values_of(reply.body, sizes), strict=True
        )
    ]


def _joined(
    pages: list[ReplicaPage | None], late: dict[bytes, bool], first: int, hashes: KeyHashes
) -> tuple[list[bytes], int] | None:
    """Merge the pages of keys that several replicas have listed.

    Args:
        pages: Each replica's page, or None if it gave none.
        late: For each key with a change that the replicas may lack, whether the key exists now.
            This overrides the pages.
        first: The position at which the pages begin.
        hashes: Gives the position of a key.

    Returns:
        The keys and the position of the next page, which starts where the shortest page ends. None
        if any page is missing.
    """
    given = [page for page in pages if page is not None]
    if len(given) < len(pages):
        return None
    end = min(
        END if page.slot < 0 else page.slot << KEY_HASH_BITS | page.key_hash for page in given
    )
    keys = [key for page in given for key in page.keys]
    keys += [key for key in late if first <= hashes.position_of(key) < end]
    return [key for key in dict.fromkeys(keys) if late.get(key, True)], end


@dataclass(kw_only=True, eq=False, repr=False)
class ReplicaAnswers:
    """The replica's side: answers an owner's requests for entries and for lists of keys.

    ``may_answer``: whether this node replicates the slots, in its own map and in the owner's
    (`ReplicationReceiver.may_answer`). ``gives_up``: whether backfills have stopped waiting for
    this node's failed tiers (`Backfill.gives_up`).
    """

    lookup: Lookup
    walk: Walk
    completeness: Completeness
    uncommitted: UncommittedSuffix
    outbox: Outbox
    background: BackgroundBudget
    may_answer: Callable[[Sequence[int], int], bool]
    gives_up: Callable[[float], bool]

    def __post_init__(self) -> None:
        self._throttle = self.background.throttle()

    def get(self, asked: ReplicaGet, version: int, origin: Origin, now: float) -> Answer | None:
        """As a replica, answer the owner's request for entries that it lacks.

        A value is flagged if it is one of a previous owner's last writes, which the current owner
        may never have received.

        Returns:
            The answer, or None if it will follow after a disk read. The slots' holders are checked
            again after that read.
        """
        slots = slots_of(asked.keys)
        count = len(asked.keys)
        divergent_writes = [*map(self.uncommitted.is_divergent, asked.keys)]

        def answer(outcomes: list[Outcome], now: float) -> Answer:
            if not self.may_answer(slots, version):
                return _NO_REPLICA
            sizes = [MISS if outcome is None else LEFT_OUT for outcome in outcomes]
            gathering = Gathering(meta=True, sizes=sizes, flags=[0] * count, values=[b""] * count)
            for index, outcome in enumerate(outcomes):
                if isinstance(outcome, Found) and divergent_writes[index]:
                    gathering.fill(index, outcome._replace(tier_index=DIVERGENT))
                elif isinstance(outcome, Found):
                    value = head_of(outcome.value, outcome.flags) if asked.heads else outcome.value
                    gathering.fill(index, outcome._replace(value=value))
            if asked.step_bytes:
                self._throttle.spend(work_of(sum(map(len, gathering.values)), checks=count), now)
            return gathering.answer(now, MAX_VALUE_BYTES)

        if not self.may_answer(slots, version):
            return _NO_REPLICA
        keys = list(zip(asked.keys, slots, strict=True))
        until = now + TIMEOUT_S / 2
        heads = asked.heads and not any(divergent_writes)
        max_bytes = PORTION_BYTES
        if asked.step_bytes:
            max_bytes = min(asked.step_bytes, self._throttle.step(now).size_bytes)
        shows_out = asked.must_be_sure or (asked.is_backfill and not self.gives_up(now))
        query = Query(keys, answer, origin, until, heads, max_bytes, shows_out=shows_out)
        return self.lookup.run(query, now)

    def keys(self, asked: ReplicaKeys, version: int, origin: Origin, now: float) -> Answer | None:
        """Answer an owner's request for a page of keys.

        The page also names the slots in which this node lacks entries for good, so that the owner
        can count a loss.

        Returns:
            A refusal, or None if the answer goes through the outbox.
        """
        slots = sorted({slot for slot in asked.slots if 0 <= slot < SLOTS})

        def listed(page: tuple[list[bytes], int] | None, now: float) -> None:
            if page is None or not self.may_answer(slots, version):
                self.outbox.answer(origin, NOT_NOW)
                return
            keys, end = page
            after = (-1, 0) if end == END else divmod(end, 1 << KEY_HASH_BITS)
            lacking = tuple(filter(self.completeness.lacks_for_good, slots))
            whole = tuple(slot for slot in slots if slot not in self.completeness.incomplete)
            self.outbox.answer(origin, (OK, ReplicaPage(tuple(keys), lacking, *after, whole), b""))

        if not self.may_answer(slots, version):
            return _NO_REPLICA
        first = asked.slot << KEY_HASH_BITS | asked.key_hash
        most = min(asked.most or PAGE, PAGE)
        gives_up = bool(asked.prefix) or self.gives_up(now)  # a backfill has no prefix
        listing = Listing(asked.prefix, slots, first, most=most, gives_up=gives_up)
        self.walk.keys(listing, listed, now)
        return None
