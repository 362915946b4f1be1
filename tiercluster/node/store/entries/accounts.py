"""Counts what is written to each namespace with a quota. `usage/quotas.py` enforces the quotas.

A namespace's quota is divided among the nodes, and this node's part of it is called its *share*.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf

from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.store.tables.key_hashes import SHARED_PREFIXES
from tiercluster.operations.ranking import NEWCOMERS_SHARE
from tiercluster.values.keys import scope_of

ENTRY_BYTES = 64  # charged beside key and value: an entry's overhead in the index and on the disk
MAX_SHARED_KEYS = 50_000  # of one account; then the oldest entry is evicted
SLACK_DIVISOR = 16  # entries vary by 1 / SLACK_DIVISOR of a share, so that they go in batches
MIN_SLACK_BYTES = 2**18
PROTECTED_SHARE = 1 - 1 / NEWCOMERS_SHARE  # of the room for entries is kept for valuable rows


@dataclass(slots=True, eq=False)
class Account:
    """The usage of one namespace with a quota on this node, as an owner and as a replica.

    Attributes:
        share_bytes: This node's share of the limit.
        part_factor: Multiplies the space allowed for large values, while this node stores them in
            place of failed disks.
        resized_at: When the share or that factor last changed.
        entry_bytes: The size of its entries at the last count, less those evicted since.
        valuable_bytes: The size of its valuable rows at the last count.
        written_bytes: The size of the entries written since that count began.
        over_since: The time since which its large values are known to exceed the quota; otherwise
            inf.
        shared: The sizes of its keys in the internal namespaces that all users share
            (SHARED_PREFIXES), the oldest first. Some of these keys may no longer exist.
    """

    name: bytes
    limit_bytes: int = 0
    share_bytes: int = 0
    part_factor: float = 1.0
    resized_at: float = -inf
    entry_bytes: float = 0.0
    valuable_bytes: float = 0.0
    written_bytes: int = 0
    over_since: float = inf
    evicted: int = 0
    refused: int = 0
    shared: OrderedDict[bytes, int] = field(default_factory=OrderedDict)

    @property
    def slack_bytes(self) -> int:
        return max(self.share_bytes // SLACK_DIVISOR, MIN_SLACK_BYTES)

    def resize(self, sizes: tuple[int, int, float], now: float) -> bool:
        """Set the limit, this node's share and the part factor. Return whether any has changed."""
        if sizes == (self.limit_bytes, self.share_bytes, self.part_factor):
            return False
        self.limit_bytes, self.share_bytes, self.part_factor = sizes
        self.resized_at = now
        return True

    def note_count(self, entry_bytes: float, written_before: int) -> None:
        """Record a count of the entries, which began when ``written_bytes`` was as given."""
        self.entry_bytes = entry_bytes
        self.written_bytes -= written_before

    def note_valuable(self, size_bytes: float) -> None:
        self.valuable_bytes = size_bytes

    def note_over(self, since: float) -> None:
        """Record since when the large values exceed the quota; infinity if they do not."""
        self.over_since = since

    def note_evicted(self, count: int, entry_bytes: float = 0.0) -> None:
        """Count evictions, and the bytes by which they have reduced the counted entries."""
        self.evicted += count
        self.entry_bytes -= entry_bytes

    def note_refused(self) -> None:
        self.refused += 1

    def max_entry_bytes(self, part_bytes: float) -> float:
        """Return the bytes left for ordinary entries while large values take ``part_bytes``."""
        return self.share_bytes - part_bytes / self.part_factor

    def has_room_for_valuable(self, size_bytes: int, part_bytes: float) -> bool:
        """Return whether another valuable entry of this size would be safe from quota eviction.

        Ordinary entries may use at least half of this node's share of the quota, however much the
        namespace's large values take (now ``part_bytes``). The result allows for the fact that an
        eviction goes somewhat below the limit.
        """
        room_bytes = max(self.max_entry_bytes(part_bytes), self.share_bytes / 2)
        protected_bytes = PROTECTED_SHARE * room_bytes * (1 - 1 / SLACK_DIVISOR)
        return self.valuable_bytes + size_bytes <= protected_bytes

    def max_part_bytes(self, value_bytes: int) -> float:
        """Return the bytes that the namespace's large values may use on this node.

        Large values and ordinary entries compete for one quota. Ordinary entries may keep up to
        half of it, or less if a single large value of ``value_bytes`` would not fit otherwise.
        """
        share_bytes = self.share_bytes
        room_beside_value = max(
            share_bytes - value_bytes / self.part_factor, share_bytes // SLACK_DIVISOR
        )
        max_entry_bytes = min(share_bytes // 2, room_beside_value)
        reserved_entry_bytes = min(self.entry_bytes, max_entry_bytes)
        return (share_bytes - reserved_entry_bytes) * self.part_factor


class Accounts(dict[bytes | None, Account]):
    """The accounts of the namespaces with quotas, by namespace.

    Args:
        forget: Removes a key, given with its slot, from all tiers.

    Attributes:
        used_at: For each position in the hot tier, the value of the counter ``clock`` when its
            entry was stored or last seen to be read. Entry versions cannot give that order, because
            those of different owners are not comparable.
    """

    def __init__(self, forget: Callable[[bytes, int], None]) -> None:
        self._forget = forget
        self.used_at = array("Q")
        self.clock = 1

    def of(self, key: bytes) -> Account | None:
        """Return the account of the key's namespace, or None if that has no quota."""
        # A key starts with the length of its namespace. An internal namespace begins with a zero
        # byte, and its keys are charged to the user namespace that they serve.
        namespace = key[1 : 1 + key[0]] if key[1] else scope_of(key)
        return self.get(namespace)

    def charge(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Charge newly stored entries to the accounts of their namespaces."""
        for key, value in zip(keys, values, strict=True):
            account = self.of(key)
            if account:
                size_bytes = len(key) + len(value) + ENTRY_BYTES
                account.written_bytes += size_bytes
                if key.startswith(SHARED_PREFIXES):
                    self._track_shared_key(account, key, size_bytes)

    def _track_shared_key(self, account: Account, key: bytes, size_bytes: int) -> None:
        """Remember an account's key in a shared namespace, evicting its oldest key if needed."""
        account.shared[key] = size_bytes
        account.shared.move_to_end(key)
        if len(account.shared) > MAX_SHARED_KEYS:
            oldest_key, _ = account.shared.popitem(last=False)
            self._forget(oldest_key, slot_of(oldest_key))
            account.evicted += 1

    def note_used(self, positions: Sequence[int]) -> None:
        """Record the hot tier's entries at these positions as the most recently used."""
        self.cover(max(positions, default=0) + 1)
        for position in positions:
            self.clock += 1
            self.used_at[position] = self.clock

    def cover(self, count: int) -> None:
        """Grow the array of last-use times to ``count`` items. New items count as oldest."""
        missing_count = max(count - len(self.used_at), 0)
        self.used_at.frombytes(bytes(self.used_at.itemsize * missing_count))
