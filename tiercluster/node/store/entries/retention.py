"""The admission policy of a full disk: which new entries are worth evicting older ones.

    missed once, stored by the application, never read in hot --> rejected, while that pays off
    missed again, or read in hot, or written without a miss    --> admitted
    costly to compute, which counts as a read in hot           --> admitted
    a claim, a lease, a manifest or a tag's token              --> pinned in hot, or else admitted

In most caches most keys are requested only once, and each evicts a better entry from the disk
(CacheLib's "reject first", Berg et al., OSDI 2020). Rejecting them costs a second miss for those
that do return. So two miniature caches, one with the rule and one without, replay a sample of the
reads, and the node follows the one with more hits (set dueling, Qureshi et al., ISCA 2007).

What the disk has already is kept by `SecondChance`.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict

from xxhash import xxh3_64_intdigest

from tiercluster.node.common.tier_index import COLD, REMOTE
from tiercluster.node.store.tiers.entry import OVERHEAD_BYTES
from tiercluster.node.store.tiers.eviction import FOR_VALUES, FOR_WORK, PINNED_SHARE, Ghosts
from tiercluster.operations.parts import PREFIX as LEASES
from tiercluster.values.keys import TAGS_MARK
from tiercluster.values.serialization import ENCODING, ENVELOPE, is_claim, is_manifest

from .entry_store import EntryStore, Found

ROOMY_SHARE = 2 / 3  # below this usage, a disk no longer counts as full
RESIZE_FACTOR = 2  # admission restarts when the entry count is off by this factor

PLACES_AN_ENTRY = 2  # miss history cells per entry that the tiers hold
PAGE_PLACES = 2**11  # allocated lazily: allocating all at once would stall a large node
DUEL_KEYS = 1024  # in each miniature
LEAD_SHARE = 8  # the lead is capped at keys / LEAD_SHARE hits, so that it can reverse quickly
_AGAIN = 1
_FINGERPRINT = 0xFFFE
_ALL = 1 << 64


def pinned_for(key: bytes, flags: int, value: bytes) -> int:
    """Return the queue in which the hot tier protects this entry from eviction; 0 for none.

    Protected are the manifests of large values, the placeholders of running computations, tag
    tokens and upload leases. They are tiny and seldom read, but other data or work depends on them.
    A replica can recognize them as well as their owner can.
    """
    if flags & ENCODING == ENVELOPE:
        if is_manifest(value, flags):
            return FOR_VALUES
        return FOR_WORK if is_claim(value, flags) else 0
    if key.startswith(TAGS_MARK, 1):
        return FOR_VALUES
    return FOR_WORK if key.startswith(LEASES) else 0


class Retention:
    """Decides which entries a full disk admits, and which reads promote an entry to hot.

    Attributes:
        admission: The filter for new entries; None while the disk has room, or takes no writes.
    """

    def __init__(self, store: EntryStore) -> None:
        self._store = store
        self._reread = Ghosts()  # keys on disk that were read again a short while ago
        self.admission: AdmissionFilter | None = None

    @property
    def size_bytes(self) -> int:
        return self.admission.history.size_bytes if self.admission else 0

    def tick(self) -> None:
        log = self._store.log
        budget = self._store.budget
        is_open = self._store.is_disk_writable
        if budget.live_log_bytes <= budget.log_room * ROOMY_SHARE or not is_open:
            self.admission = None
        elif log.is_crowded and log.is_full:
            room_bytes = budget.log_room + self._store.warm.capacity
            entries = room_bytes * log.count // budget.live_log_bytes + 1
            before = self.admission.entries if self.admission else 0
            if not before / RESIZE_FACTOR < entries < before * RESIZE_FACTOR:
                self.admission = AdmissionFilter(entries)

    def note_miss(self, key: bytes) -> None:
        if self.admission is not None:
            self.admission.note_read(key, is_miss=True)

    def belongs_in_hot(self, key: bytes, found: Found) -> bool:
        """Return whether this is a metadata entry that the hot tier protects, and has room for.

        Such entries can be on the disk after a restart, for example.
        """
        if not (queue := pinned_for(key, found.flags, found.value)):
            return False
        hot = self._store.hot
        return 2 * PINNED_SHARE * hot.policy.pinned_bytes(queue) < hot.capacity

    def note_hit(self, key: bytes, found: Found) -> bool:
        """Count a hit outside the hot tier, and return whether to promote the entry to that tier.

        An entry is promoted on its second read. The first is enough if only a replica had it, if it
        is protected metadata, or if a full disk is about to evict it.

        Otherwise a promotion from a full disk takes a third read, because the old copy would waste
        disk space. That read must follow the second so soon that the hot tier would still have had
        the entry.
        """
        if found.tier_index == REMOTE:
            return True
        was_read = self._store.mark(found.address)
        if self.belongs_in_hot(key, found):
            return True
        if self.admission is None:
            return was_read
        self.admission.note_read(key, is_miss=False)
        if 0 < self._store.locate(found.address)[1] < self._store.log.clock_hand:
            return True  # the hand has passed its block, which is about to be evicted
        if not was_read or found.tier_index != COLD or self._reread.pop(key):
            return was_read
        self._reread.remember(key, self._store.hot.capacity / (len(found.value) + OVERHEAD_BYTES))
        return False


class MissHistory:
    """An approximate set of recently missed keys.

    A key takes 2 bytes: 15 bits of its hash, and whether it was missed again. It is forgotten when
    another key takes its place.
    """

    __slots__ = ("_pages", "_places")

    def __init__(self, entries: int) -> None:
        self._places = PLACES_AN_ENTRY * entries
        self._pages: dict[int, array[int]] = {}

    @property
    def size_bytes(self) -> int:
        return 2 * min(self._places, len(self._pages) * PAGE_PLACES)

    def note(self, digest: int) -> bool:
        """Count a miss; True if the key was missed before."""
        page, at, mark = self._place(digest)
        is_again = page[at] & _FINGERPRINT == mark
        page[at] = mark | _AGAIN if is_again else mark
        return is_again

    def is_missed_once(self, digest: int) -> bool:
        page, at, mark = self._place(digest)
        return page[at] == mark

    def _place(self, digest: int) -> tuple[array[int], int, int]:
        number, at = divmod((digest >> 16) % self._places, PAGE_PLACES)
        if number not in self._pages:
            self._pages[number] = array("H", (0,)) * min(self._places, PAGE_PLACES)
        return self._pages[number], at, digest & _FINGERPRINT or _FINGERPRINT


class Duel:
    """Simulates two small LRU caches, to learn whether selective admission gives more hits.

    Each cache holds ``keys`` keys. The selective one admits a key only on its second miss.

    Attributes:
        lead: The selective cache's recent hits minus those of the plain cache.
    """

    __slots__ = ("_history", "_keys", "_plain", "_selective", "lead")

    def __init__(self, keys: int) -> None:
        self._keys = keys
        self._plain: OrderedDict[int, None] = OrderedDict()
        self._selective: OrderedDict[int, None] = OrderedDict()
        self._history = MissHistory(keys)
        self.lead = 0

    def read(self, digest: int) -> None:
        plain = self._plain
        selective = self._selective
        most = self._keys // LEAD_SHARE + 1
        self.lead = max(-most, min(self.lead + (digest in selective) - (digest in plain), most))
        self._use(plain, digest)
        if digest in selective or self._history.note(digest) or len(selective) < self._keys:
            self._use(selective, digest)

    def _use(self, cache: OrderedDict[int, None], digest: int) -> None:
        cache[digest] = None
        cache.move_to_end(digest)
        if len(cache) > self._keys:
            cache.popitem(last=False)


class AdmissionFilter:
    """Keeps keys that were requested only once off a full disk, while that gives more hits.

    Attributes:
        entries: How many entries the tiers below hot can hold; at least 1.
    """

    __slots__ = ("_duel", "_sampled_below", "entries", "history")

    def __init__(self, entries: int) -> None:
        keys = min(entries, DUEL_KEYS)
        self.entries = entries
        self.history = MissHistory(entries)
        self._duel = Duel(keys)
        self._sampled_below = _ALL * keys // entries

    def note_read(self, key: bytes, *, is_miss: bool) -> None:
        """Record a read that the hot tier could not serve; ``is_miss`` if no other tier could."""
        digest = xxh3_64_intdigest(key)
        if is_miss:
            self.history.note(digest)
        if digest < self._sampled_below:
            self._duel.read(digest)

    def admits(self, key: bytes) -> bool:
        """Return whether to keep an unread entry in a lower tier when the hot tier evicts it."""
        return self._duel.lead <= 0 or not self.history.is_missed_once(xxh3_64_intdigest(key))
