"""The check, which keeps a backfill from sending values that the replica still has on disk.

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
from itertools import chain, islice

from tiercluster.cluster.protocol.messages import OK, Kind, ReplicaVersions, Reply, VersionsPage
from tiercluster.cluster.protocol.routing import SLOTS
from tiercluster.node.common.cold_messages import TIMEOUT_S
from tiercluster.node.common.effects import Answer, Origin, Outbox
from tiercluster.node.common.peer_requests import PeerRequests
from tiercluster.node.store.entries.entry_store import EntryStore
from tiercluster.node.store.entries.lookup import NOT_NOW
from tiercluster.node.store.entries.versions import Versions, spans
from tiercluster.node.store.entries.walk import END
from tiercluster.node.store.tables.key_hashes import KEY_HASH_BITS

from .sender import ReplicationSender
from .stream import Keep

Same = tuple[int, int, float]  # slot, version and expiry of an entry that both nodes have


@dataclass(slots=True, eq=False)
class Check:
    """The comparison of one page of a replica's disk with the owner's.

    - ``first``, ``end``: the positions in ``slots`` between which the page lies.
    - ``offered``: by slot, the versions that the replica ``node`` has.
    - ``position``: how far the owner's disk has been compared with the offer.
    - ``kept``: the addresses, on the owner's disk, of the entries that need not be sent.
    """

    node: str
    slots: frozenset[int]
    first: int
    end: int
    offered: dict[int, set[int]]
    position: int
    kept: set[int] = field(default_factory=set)

    def has(self, slot: int, version: int) -> bool:
        return version in self.offered.get(slot, ())


@dataclass(kw_only=True, eq=False, repr=False)
class Checks:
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

    def ask(
        self,
        node: str,
        slots: Sequence[int],
        first: int,
        then: Callable[[Check | None, float], None],
        now: float,
    ) -> None:
        """Ask a replica which entry versions it has on disk, so that those need not be sent.

        ``then`` is called with the result, or with None if no valid answer comes.

        The answer covers one page of ``slots``, which begins at ``first`` in the order of key
        hashes.
        """

        def finish(reply: Reply | None, now: float) -> None:
            offer = reply.fields if reply else None
            if not isinstance(offer, VersionsPage):
                then(None, now)
                return
            # An unconfirmed change is sent even if this replica has it, so that it enters the
            # replica's uncommitted suffix.
            unconfirmed = self.sender.unconfirmed_versions() if offer.versions else set()
            versions = iter(offer.versions)
            runs = zip(offer.slots, offer.counts, strict=False)
            offered = {slot: set(islice(versions, max(n, 0))) - unconfirmed for slot, n in runs}
            end = END if offer.slot < 0 else offer.slot << KEY_HASH_BITS | offer.key_hash
            then(Check(node, frozenset(slots), first, end, offered, first if offered else end), now)

        asked = ReplicaVersions(tuple(slots), *divmod(first, 1 << KEY_HASH_BITS))
        if not self.peers.send(node, Kind.REPLICA_VERSIONS, asked, b"", finish, now, TIMEOUT_S):
            then(None, now)

    def compare(self, check: Check, then: Callable[[list[Same], float], None], now: float) -> None:
        """Find the entries in the next range of this node's disk that the replica has too.

        ``then`` is called with the entries that both nodes have at that moment, whose values need
        not be sent. The backfill looks up all others by their keys.
        """
        slots = sorted(check.offered)

        def known(end: int, now: float) -> None:
            same: list[Same] = []
            for slot, key_hashes in spans(slots, check.position, end):
                # Only its key could tell whether a prefix delete has ended an entry.
                tombstones = (tombstone for tombstone in self.store.clears if tombstone.slots[slot])
                marked = {
                    self.store.hashes.hash_range_of(tombstone.prefix) for tombstone in tombstones
                }
                for key_hash, address, expires, version in self.versions.entries(slot, key_hashes):
                    is_visible = expires > now and not any(key_hash in span for span in marked)
                    if is_visible and check.has(slot, version):
                        same.append((slot, version, expires))
                        check.kept.add(address)
            check.position = end
            then(same, now)

        self.versions.read(slots, check.position, check.end, known, now)

    def vouch(self, check: Check, same: Iterable[Same]) -> None:
        """Tell the replica that its copies of these entries are current, so it may use them."""
        by_slot = defaultdict[int, dict[int, float]](dict)
        for slot, version, expires in same:
            by_slot[slot][version] = expires
        pages = spans(by_slot, check.first, check.end)
        self.sender.keep(
            check.node, [Keep(slot, key_hashes, by_slot[slot]) for slot, key_hashes in pages]
        )

    # --- the replica ------------------------------------------------------------------------------

    def offer(
        self,
        asked: ReplicaVersions,
        version: int,
        origin: Origin,
        may_answer: Callable[[Sequence[int], int], bool],
        now: float,
    ) -> Answer | None:
        """Tell an owner which versions are on a page of this disk, so its backfill can skip them.

        Args:
            asked: The owner's request.
            version: The version of the map under which the owner asks.
            origin: Where to send the answer.
            may_answer: `ReplicationReceiver.may_answer`.
            now: Monotonic seconds.

        Returns:
            A refusal, or None if the answer will follow through the outbox once the page is read.
        """
        slots = sorted({slot for slot in asked.slots if 0 <= slot < SLOTS})
        if not may_answer(slots, version) or self.store.is_loading:
            return NOT_NOW
        # Offer nothing in slots with divergent writes. Only a put clears that mark, so an entry
        # that was merely kept would be removed at the end of the backfill.
        slots = sorted(set(slots) - self.sender.uncommitted.slots_of_divergent_writes())
        first = asked.slot << KEY_HASH_BITS | asked.key_hash

        def known(end: int, now: float) -> None:
            by_slot = {
                slot: slot_versions
                for slot, key_hashes in spans(slots, first, end)
                if (
                    slot_versions := [
                        entry[-1] for entry in self.versions.entries(slot, key_hashes)
                    ]
                )
            }
            counts = tuple(map(len, by_slot.values()))
            versions = tuple(chain(*by_slot.values()))
            after = (-1, 0) if end == END else divmod(end, 1 << KEY_HASH_BITS)
            self.outbox.answer(
                origin, (OK, VersionsPage(tuple(by_slot), counts, versions, *after), b"")
            )

        self.versions.read(slots, first, END, known, now)
        return None

    def keep(self, keep: Keep) -> None:
        """As a replica, unhide the entries on disk that the owner has confirmed to be current.

        If any of them has been evicted or lost meanwhile, mark the slot as incomplete again.
        """
        count = self.versions.confirm(*keep)
        self.kept += count
        # 1. We offer x. Then the disk evicts it, or fails.
        # 2. The owner tells us to keep x, and does not send it.
        # 3. The backfill ends. Unless this counts as a later loss, the slot is complete without x.
        if count < len(keep.expiries):
            self.store.completeness.lose((keep.slot,))
