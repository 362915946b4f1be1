"""The admission policy of a full disk: which new entries are worth evicting older ones.

The *admission filter* that decides this is sized for the number of entries that the disk can hold.

This module also decides when an entry that is read is promoted, and which entries are pinned.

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
from tiercluster.node.store.tiers.eviction import (
    PINNED_LIMIT_DIVISOR,
    VALUE_PIN_QUEUE,
    WORK_PIN_QUEUE,
    Ghosts,
)
from tiercluster.operations.parts import PREFIX as LEASES
from tiercluster.values.encodings import ENCODING, ENVELOPE
from tiercluster.values.envelopes import is_claim, is_manifest
from tiercluster.values.keys import TAGS_MARK

from .entry_store import EntryStore, Found

NOT_FULL_FRACTION = 2 / 3  # below this usage, a disk no longer counts as full
RESIZE_FACTOR = 2  # admission restarts when the entry count is off by this factor

CELLS_PER_ENTRY = 2  # miss history cells per entry that the tiers hold
PAGE_CELLS = 2**11  # allocated lazily: allocating all at once would stall a large node
DUEL_KEYS = 1024  # in each miniature
# The advantage is capped at keys / MAX_LEAD_DIVISOR hits, so that it can reverse quickly.
MAX_LEAD_DIVISOR = 8
_MISSED_AGAIN_BIT = 1
_FINGERPRINT_MASK = 0xFFFE
_DIGEST_COUNT = 1 << 64


def pin_queue_for(key: bytes, flags: int, value: bytes) -> int:
    """Return the queue in which the hot tier protects this entry from eviction; 0 for none.

    Pinned are the manifests of large values, the claims of running computations, tag tokens and
    upload leases. They are tiny and seldom read, but other data or work depends on them. A replica
    can recognize them as well as their owner can.
    """
    if flags & ENCODING == ENVELOPE:
        if is_manifest(value, flags):
            return VALUE_PIN_QUEUE
        return WORK_PIN_QUEUE if is_claim(value, flags) else 0

    if key.startswith(TAGS_MARK, 1):
        return VALUE_PIN_QUEUE
    return WORK_PIN_QUEUE if key.startswith(LEASES) else 0


class Retention:
    """Decides which entries a full disk admits, and which reads promote an entry to hot.

    Attributes:
        admission: The filter for new entries; None while the disk has room, or takes no writes.
    """

    def __init__(self, store: EntryStore) -> None:
        self._store = store
        self._recently_reread = Ghosts()  # keys on disk that were read again a short while ago
        self.admission: AdmissionFilter | None = None

    @property
    def size_bytes(self) -> int:
        return self.admission.history.size_bytes if self.admission else 0

    def tick(self) -> None:
        """Turn the admission filter on for a full disk, and off once the disk has room again.

        The filter keeps entries off the disk if their keys were requested only once.
        """
        log = self._store.log
        budget = self._store.budget
        is_disk_writable = self._store.is_disk_writable

        has_room = budget.live_log_bytes <= budget.log_limit_bytes * NOT_FULL_FRACTION
        if has_room or not is_disk_writable:
            self.admission = None
            return

        if not (log.is_full and log.must_evict_live_entries):
            return  # between the two thresholds, the filter stays on or off as it is

        self._create_or_resize_filter()

    def _create_or_resize_filter(self) -> None:
        """Size the admission filter for the number of entries that fit below the hot tier."""
        log = self._store.log
        budget = self._store.budget

        # Estimate that number from the mean size of the entries on the disk.
        room_bytes = budget.log_limit_bytes + self._store.warm.capacity
        entry_capacity = room_bytes * log.count // budget.live_log_bytes + 1

        # Create a filter of that size, unless the present one is close enough.
        filter_capacity = self.admission.entries if self.admission else 0
        is_size_right = (
            filter_capacity / RESIZE_FACTOR < entry_capacity < filter_capacity * RESIZE_FACTOR
        )
        if not is_size_right:
            self.admission = AdmissionFilter(entry_capacity)

    def note_miss(self, key: bytes) -> None:
        if self.admission is not None:
            self.admission.note_read(key, is_miss=True)

    def belongs_in_hot(self, key: bytes, found: Found) -> bool:
        """Return whether this is a metadata entry that the hot tier protects, and has room for.

        Such entries can be on the disk after a restart, for example.
        """
        pin_queue = pin_queue_for(key, found.flags, found.value)
        if not pin_queue:
            return False

        # Such promotions may fill only half of the queue's share of the hot tier.
        hot = self._store.hot
        return 2 * PINNED_LIMIT_DIVISOR * hot.policy.pinned_bytes(pin_queue) < hot.capacity

    def _should_promote_on_full_disk(
        self, key: bytes, found: Found, *, was_read_before: bool
    ) -> bool:
        """Return whether to move an entry that was just read to the hot tier, if the disk is full.

        Each such move leaves a dead copy behind, which wastes disk space. So an entry on the disk
        must be read a third time, soon after its second read.
        """
        # The disk evicts its oldest blocks, and a scan ahead of that saves the entries that were
        # read. If the scan has already passed this entry, only a promotion can still save it.
        _, disk_serial, _ = self._store.locate(found.address)
        is_on_disk = disk_serial > 0
        is_about_to_be_evicted = is_on_disk and disk_serial < self._store.log.rescue_scan_serial
        if is_about_to_be_evicted:
            return True
        if not was_read_before:
            return False
        if found.tier_index != COLD:
            return True  # an entry in memory moves on its second read, as usual

        # The block records only the first read. The second is recorded in `_recently_reread`.
        is_third_read = self._recently_reread.pop(key)
        if is_third_read:
            return True

        # Remember the second read for as long as the hot tier would have kept the entry.
        entries_that_fit_in_hot = self._store.hot.capacity / (len(found.value) + OVERHEAD_BYTES)
        self._recently_reread.remember(key, entries_that_fit_in_hot)
        return False

    def note_hit(self, key: bytes, found: Found) -> bool:
        """Count a read of an entry outside the hot tier, and return whether to move it there.

        Usually an entry is moved (promoted) on its second read.
        """
        if found.tier_index == REMOTE:  # only a replica had the entry
            return True

        was_read_before = self._store.mark_as_read(found.address)
        if self.belongs_in_hot(key, found):  # it is metadata on which other values depend
            return True
        if self.admission is None:  # the admission filter exists only while the disk is full
            return was_read_before

        self.admission.note_read(key, is_miss=False)
        return self._should_promote_on_full_disk(key, found, was_read_before=was_read_before)


class MissHistory:
    """An approximate set of recently missed keys.

    A key takes 2 bytes: 15 bits of its hash, and whether it was missed again. It is forgotten when
    another key takes its place.
    """

    __slots__ = ("_cell_count", "_pages")

    def __init__(self, entries: int) -> None:
        self._cell_count = CELLS_PER_ENTRY * entries
        self._pages: dict[int, array[int]] = {}

    @property
    def size_bytes(self) -> int:
        return 2 * min(self._cell_count, len(self._pages) * PAGE_CELLS)

    def note(self, digest: int) -> bool:
        """Record a miss of the key with this hash, and return whether it was missed before."""
        page, offset, fingerprint = self._locate(digest)
        was_missed_before = (page[offset] & _FINGERPRINT_MASK) == fingerprint
        page[offset] = (fingerprint | _MISSED_AGAIN_BIT) if was_missed_before else fingerprint
        return was_missed_before

    def is_missed_once(self, digest: int) -> bool:
        """Return whether the key with this hash is remembered as missed exactly once."""
        page, offset, fingerprint = self._locate(digest)
        return page[offset] == fingerprint

    def _locate(self, digest: int) -> tuple[array[int], int, int]:
        """Return the page and offset of the cell for a key's hash, and the key's fingerprint."""
        page_number, offset = divmod((digest >> 16) % self._cell_count, PAGE_CELLS)
        if page_number not in self._pages:
            self._pages[page_number] = array("H", (0,)) * min(self._cell_count, PAGE_CELLS)

        # A fingerprint is never 0, which stands for an empty cell.
        fingerprint = (digest & _FINGERPRINT_MASK) or _FINGERPRINT_MASK
        return self._pages[page_number], offset, fingerprint


class Duel:
    """Simulates two small LRU caches, to learn whether selective admission gives more hits.

    Each cache holds ``keys`` keys. The selective one admits a key only on its second miss.

    Attributes:
        selective_advantage: The selective cache's recent hits minus those of the plain cache.
    """

    __slots__ = ("_history", "_max_keys", "_plain", "_selective", "selective_advantage")

    def __init__(self, keys: int) -> None:
        self._max_keys = keys
        self._plain: OrderedDict[int, None] = OrderedDict()
        self._selective: OrderedDict[int, None] = OrderedDict()
        self._history = MissHistory(keys)
        self.selective_advantage = 0

    def read(self, digest: int) -> None:
        """Replay a read in two small simulated caches, to see which of them gets more hits.

        The plain cache admits every key, and the selective one only keys that were missed twice.
        ``selective_advantage`` is how many more hits the selective cache has had recently.
        ``digest`` is the hash of the key.
        """
        is_plain_hit = digest in self._plain
        is_selective_hit = digest in self._selective

        max_advantage = self._max_keys // MAX_LEAD_DIVISOR + 1
        if is_selective_hit and not is_plain_hit:
            self.selective_advantage = min(self.selective_advantage + 1, max_advantage)
        elif is_plain_hit and not is_selective_hit:
            self.selective_advantage = max(self.selective_advantage - 1, -max_advantage)

        self._touch(self._plain, digest)
        if is_selective_hit:
            self._touch(self._selective, digest)
            return

        # The selective cache takes a new key only on its second miss, or while it has room.
        was_missed_before = self._history.note(digest)
        if was_missed_before or len(self._selective) < self._max_keys:
            self._touch(self._selective, digest)

    def _touch(self, cache: OrderedDict[int, None], digest: int) -> None:
        """Make a key the most recently used in a cache, and evict the oldest key if it is full."""
        cache[digest] = None
        cache.move_to_end(digest)
        if len(cache) > self._max_keys:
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
        self._sampled_below = _DIGEST_COUNT * keys // entries

    def note_read(self, key: bytes, *, is_miss: bool) -> None:
        """Record a read that the hot tier could not serve; ``is_miss`` if no other tier could."""
        digest = xxh3_64_intdigest(key)
        if is_miss:
            self.history.note(digest)
        if digest < self._sampled_below:
            self._duel.read(digest)

    def admits(self, key: bytes) -> bool:
        """Return whether to keep an unread entry in a lower tier when the hot tier evicts it."""
        return self._duel.selective_advantage <= 0 or not self.history.is_missed_once(
            xxh3_64_intdigest(key)
        )
