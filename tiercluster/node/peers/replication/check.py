"""Compares a replica's disk with its owner's, so that a backfill skips the entries that match.

The two compare their entries' versions, one page at a time. A page lies between two positions, each
a slot and a key hash.

`positions` encodes the limits of a page.

    owner                                         replica
      |--which versions are on your disk, here?----->|   a page, unchecked entries included
      |<--these--------------------------------------|
      |--in the stream: keep these, until then------>|   they are visible from now on
      |--in the stream: all other entries----------->|
      |--in the stream: the slot is complete-------->|   what is still unchecked goes

Within a slot a version names one write, and so one key and one value: a slot has one owner in each
ring, who counts its writes from the ring's version. So "keep" says what a put of that value would
say, and is ordered with the writes in the same way. No hash and no history of changes is involved.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice

from tiercluster.cluster.protocol.messages import OK, Kind, ReplicaVersions, Reply, VersionsPage
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.cold_messages import DEFAULT_READ_TIMEOUT_S
from tiercluster.node.common.effects import Answer, Origin, Outbox
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.lookup import RETRY_LATER_ANSWER
from tiercluster.node.store.entries.versions import Versions, spans
from tiercluster.node.store.entries.walk import END_OF_SCAN
from tiercluster.node.store.ledger.ledger_table import row_id_at

from .positions import join_page_end, join_position, split_page_end, split_position
from .sender import ReplicationSender
from .stream import Keep

# The slot, version and expiry of an entry that both the owner and the replica have.
# Hot path: this is a plain tuple, because one is made for each entry that is compared.
SharedEntry = tuple[int, int, float]


@dataclass(slots=True, eq=False)
class DiskComparison:
    """The comparison of one page of a replica's disk with the owner's.

    - ``first``, ``end``: the positions in ``slots`` between which the page lies.
    - ``replica_versions``: by slot, the versions that the replica ``node`` has.
    - ``position``: how far the owner's disk has been compared with those versions.
    - ``entries_to_skip``: those that need not be sent: their addresses on the owner's disk, and the
      keys of those that also have a copy in its hot tier.
    """

    node: str
    slots: frozenset[int]
    first: int
    end: int
    replica_versions: dict[int, set[int]]
    position: int
    entries_to_skip: set[int | bytes] = field(default_factory=set)

    def replica_has(self, slot: int, version: int) -> bool:
        return version in self.replica_versions.get(slot, ())


@dataclass(kw_only=True, eq=False, repr=False)
class DiskComparisons:
    """Finds the entries that a replica still has on disk, so that a backfill can skip them.

    This class has both the owner's and the replica's side of the exchange.

    Attributes:
        kept: How many entries the owners did not have to send to this node.
    """

    store: EntryStore
    versions: Versions
    sender: ReplicationSender
    peers: PeerRequests
    outbox: Outbox

    def __post_init__(self) -> None:
        self.kept = 0

    def counters(self) -> tuple[tuple[str, int], ...]:
        return ("kept_entries", self.kept), ("slots_unchecked", len(self.store.unchecked))

    # --- the owner --------------------------------------------------------------------------------

    def request_versions(
        self,
        node: str,
        slots: Sequence[int],
        start: int,
        on_done: Callable[[DiskComparison | None, float], None],
        now: float,
    ) -> None:
        """Ask a replica which entry versions it has on disk, so that those need not be sent.

        Args:
            node: The replica.
            slots: The slots to ask about. The answer lists only one page of their entries.
            start: The position at which that page begins.
            on_done: Called with the prepared comparison (None without a valid answer) and the time.
            now: Monotonic seconds.
        """

        def on_reply(reply: Reply | None, now: float) -> None:
            if reply is None or not isinstance(reply.fields, VersionsPage):
                on_done(None, now)
            else:
                on_done(self._begin_comparison(node, slots, start, reply.fields), now)

        first_slot, first_hash = split_position(start)
        request = ReplicaVersions(tuple(slots), slot=first_slot, key_hash=first_hash)
        is_sent = self.peers.send(
            node,
            Kind.REPLICA_VERSIONS,
            request,
            b"",
            on_reply,
            now,
            min_timeout_s=DEFAULT_READ_TIMEOUT_S,
        )
        if not is_sent:
            on_done(None, now)

    def _begin_comparison(
        self, node: str, slots: Sequence[int], start: int, page: VersionsPage
    ) -> DiskComparison:
        """Prepare to compare the local disk with a page of versions that a replica has listed.

        ``node`` is the replica. The page covers its entries in ``slots``, in a fixed order, from
        the position ``start`` onwards.
        """
        # A recent write that not all replicas have confirmed is sent even if this replica has it.
        # The replica then remembers the write, and can resend it if this node dies.
        unconfirmed_versions = self.sender.unconfirmed_versions() if page.versions else {}

        # The page has one flat list of versions, of which each slot takes the next `count`.
        remaining_versions = iter(page.versions)
        versions_by_slot: dict[int, set[int]] = {}
        for slot, count in zip(page.slots, page.counts, strict=False):
            listed_versions = set(islice(remaining_versions, max(count, 0)))
            versions_by_slot[slot] = listed_versions - unconfirmed_versions.get(slot, set())

        end = join_page_end(page.slot, page.key_hash)
        # With no versions, there is nothing to compare, so the comparison starts at its end.
        position = start if versions_by_slot else end
        return DiskComparison(
            node=node,
            slots=frozenset(slots),
            first=start,
            end=end,
            replica_versions=versions_by_slot,
            position=position,
        )

    def compare(
        self,
        comparison: DiskComparison,
        on_done: Callable[[list[SharedEntry], float], None],
        now: float,
    ) -> None:
        """Compare the next part of this node's disk with the versions that a replica has listed.

        This reads from the disk, and later calls ``on_done`` with the entries that both nodes have.
        The values of those entries need not be sent.
        """
        slots = sorted(comparison.replica_versions)

        def on_versions_read(end: int, now: float) -> None:
            shared_entries: list[SharedEntry] = []
            for slot, key_hashes in spans(slots, comparison.position, end):
                shared_entries += self._compare_slot(comparison, slot, key_hashes, now)

            comparison.position = end  # The next call continues here.
            on_done(shared_entries, now)

        self.versions.read(slots, comparison.position, comparison.end, on_versions_read, now)

    def _compare_slot(
        self, comparison: DiskComparison, slot: int, key_hashes: range, now: float
    ) -> list[SharedEntry]:
        """Return the live entries in part of a slot that the replica has in the same version.

        Each is also added to ``comparison.entries_to_skip``, so that the backfill does not send it.
        """
        # A delete by prefix leaves its entries in the index for a while, and hides them with a
        # tombstone. Find the ranges of key hashes that such deletes may have covered.
        deleted_ranges = {
            self.store.hashes.hash_range_of(tombstone.prefix)
            for tombstone in self.store.tombstones
            if tombstone.slots[slot]
        }

        ledger = self.store.ledger_index
        shared_entries: list[SharedEntry] = []

        for key_hash, address, expires, version in self.versions.entries(slot, key_hashes):
            if expires <= now or not comparison.replica_has(slot, version):
                continue
            if any(key_hash in hashes for hashes in deleted_ranges):
                continue  # The entry may have been deleted.

            shared_entries.append((slot, version, expires))
            comparison.entries_to_skip.add(address)

            # A persistent entry may have a second copy in memory, which must be skipped too.
            is_persistent = address < 0  # Rows of the ledger have negative addresses.
            if is_persistent:
                key_in_memory = ledger.key_of_hot_copy(row_id_at(address))
                if key_in_memory is not None:
                    comparison.entries_to_skip.add(key_in_memory)

        return shared_entries

    def confirm_current_entries(
        self, comparison: DiskComparison, shared_entries: Iterable[SharedEntry]
    ) -> None:
        """Tell the replica that its copies of these entries are current, so it may use them."""
        expiries_by_slot = defaultdict[int, dict[int, float]](dict)
        for slot, version, expires in shared_entries:
            expiries_by_slot[slot][version] = expires

        keeps = [
            Keep(slot, key_hashes, expiries_by_slot[slot])
            for slot, key_hashes in spans(expiries_by_slot, comparison.first, comparison.end)
        ]
        self.sender.send_keeps(comparison.node, keeps)

    # --- the replica ------------------------------------------------------------------------------

    def answer_version_request(
        self,
        request: ReplicaVersions,
        version: int,
        origin: Origin,
        may_answer: Callable[[Sequence[int], int], bool],
        now: float,
    ) -> Answer | None:
        """As a replica, tell an owner which versions of the entries are on this node's disk.

        The owner then does not have to send those entries. Each answer lists one page.

        Args:
            request: The owner's request.
            version: The version of the map under which the owner asks.
            origin: Where to send the answer.
            may_answer: Tells whether this node replicates the slots under that map version.
            now: Monotonic seconds.

        Returns:
            A refusal, or None if the answer will follow through the outbox once the page is read.
        """
        requested_slots = {slot for slot in request.slots if 0 <= slot < SLOTS}
        if not may_answer(sorted(requested_slots), version) or self.store.is_loading:
            return RETRY_LATER_ANSWER

        # Leave out the slots with divergent writes, which a previous owner sent to us but not to
        # the current owner. The owner then sends all values of those slots. If it sends none for
        # the key of a divergent write, we delete that key at the end of the backfill.
        divergent_slots = self.sender.uncommitted.slots_of_divergent_writes()
        slots = sorted(requested_slots - divergent_slots)
        start = join_position(request.slot, request.key_hash)

        def on_versions_read(end: int, now: float) -> None:
            page = self._build_page(slots, start, end)
            self.outbox.answer(origin, (OK, page, b""))

        self.versions.read(slots, start, END_OF_SCAN, on_versions_read, now)
        return None

    def _build_page(self, slots: list[int], start: int, end: int) -> VersionsPage:
        """List the versions of the entries on this disk, for one page of these slots.

        The page lies between the positions ``start`` and ``end``. Its versions form one flat list,
        and ``counts`` says how many of them belong to each slot.
        """
        listed_slots: list[int] = []
        counts: list[int] = []
        all_versions: list[int] = []
        for slot, key_hashes in spans(slots, start, end):
            versions = [version for _, _, _, version in self.versions.entries(slot, key_hashes)]
            if versions:
                listed_slots.append(slot)
                counts.append(len(versions))
                all_versions += versions

        next_slot, next_hash = split_page_end(end)
        return VersionsPage(
            slots=tuple(listed_slots),
            counts=tuple(counts),
            versions=tuple(all_versions),
            slot=next_slot,
            key_hash=next_hash,
        )

    def unhide_confirmed_entries(self, keep: Keep) -> None:
        """As a replica, unhide the entries on disk that the owner has confirmed to be current.

        ``keep`` lists them. If any has been evicted or lost meanwhile, the slot is marked as
        incomplete, so that it is copied again.
        """
        confirmed_count = self.versions.confirm(keep.slot, keep.key_hashes, keep.expiries)
        self.kept += confirmed_count

        # An entry may have disappeared since we listed it:
        # 1. We offer x. Then the disk evicts it, or fails.
        # 2. The owner tells us to keep x, and does not send it.
        # 3. The backfill ends. Unless this counts as a later loss, the slot is complete without x.
        if confirmed_count < len(keep.expiries):
            self.store.completeness.mark_incomplete((keep.slot,))
