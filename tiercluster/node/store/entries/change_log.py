"""Records which keys change while a node is away, so that it can catch up (as Ceph's PG log does).

A slot's history is divided into intervals. One begins with each map in which the slot loses a
holder or changes its owner, and is named by that map's version. A holder that leaves has all
changes of its own interval, so it needs to know only those of the later ones.

A slot has a log only from such a map on, until no node is away any more. `replication/peering.py`
opens, exchanges and closes the logs. See docs/design/persistence.md#the-change-log.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from tiercluster.cluster.protocol.messages import Departure, SlotHistory
from tiercluster.node.store.ledger.suspended import MAX_PREFIXES, Baseline, ChangedKeys
from tiercluster.node.store.tables.key_hashes import KeyHashes

MAX_CHANGES = 2048  # keys in one slot's log, of 8 bytes each; then its oldest interval is forgotten
MAX_EVENTS = 64  # the same, for its intervals and departures together


@dataclass(slots=True)
class SlotLog:
    """The keys that have changed in one slot, by interval, so that absent nodes can catch up.

    Attributes:
        since: The log has all changes of the intervals that began after this map version.
        began: The version with which the current interval began.
        intervals: The changes of each interval, by its first version. Empty ones may be left out.
        departures: The holders that have left after ``since``, in order.
        was_owner_incomplete: The slot's owner has been missing entries at some time, which an
            absent node may have.
        is_partial: This log may omit older changes that another node's log still has.
    """

    since: int
    began: int
    intervals: dict[int, ChangedKeys] = field(default_factory=dict)
    departures: tuple[Departure, ...] = ()
    was_owner_incomplete: bool = False
    is_partial: bool = False

    @property
    def is_recording(self) -> bool:
        """Whether the log covers the current interval, so that new changes must be added to it."""
        return self.since < self.began

    @property
    def current(self) -> ChangedKeys:
        """The changes of the current interval."""
        if self.began not in self.intervals:
            self.intervals[self.began] = ChangedKeys()
        return self.intervals[self.began]

    def begin_interval(
        self, version: int, departed_commits: Mapping[str, int], unconfirmed: ChangedKeys | None
    ) -> None:
        """Start a new interval, because the slot has changed its owner or lost a holder.

        Args:
            version: The map version with which the interval begins.
            departed_commits: The holders that have left, each with the last ledger commit that it
                has reported.
            unconfirmed: The changes that those holders may not have received.
        """
        self.began = version
        self.departures += tuple(
            Departure(node, version, commit) for node, commit in departed_commits.items()
        )
        if unconfirmed:
            self.current.update(unconfirmed)
        self.trim()

    def note_owner_incomplete(self) -> None:
        """Record that the slot's owner is missing entries, which an absent node may have."""
        self.was_owner_incomplete = True

    def trim(self) -> None:
        """Shrink this change log to its size limits.

        Similar deleted prefixes are merged first. If that is not enough, the oldest changes are
        forgotten.
        """
        for changes in self.intervals.values():
            if changes.prefixes and self.prefix_count > MAX_PREFIXES:
                changes.merge_prefixes()

        while self._is_too_long():
            departure_versions = [departure.left_version for departure in self.departures]
            oldest_version = min([*self.intervals, *departure_versions])
            self.forget_until(oldest_version)

    @property
    def prefix_count(self) -> int:
        return sum([len(changes.prefixes) for changes in self.intervals.values()])

    def _is_too_long(self) -> bool:
        """Return whether the log exceeds its limit on keys, on events or on deleted prefixes."""
        key_count = sum([len(changes.keys) for changes in self.intervals.values()])
        event_count = len(self.intervals) + len(self.departures)
        return (
            key_count > MAX_CHANGES or event_count > MAX_EVENTS or self.prefix_count > MAX_PREFIXES
        )

    def forget_until(self, version: int) -> None:
        """Forget the changes in the intervals that began at or before this map version.

        Nodes that left the slot by then are forgotten too, and the log is marked as partial.
        """
        self.since = max(self.since, version)
        self.is_partial = True
        self.intervals = {
            began: changes for began, changes in self.intervals.items() if began > version
        }
        self.departures = tuple(
            departure for departure in self.departures if departure.left_version > version
        )

    def missed_by(self, node: str, baseline: Baseline) -> ChangedKeys | None:
        """Return the keys that have changed while a node was away, or None if that is not known.

        The returning node sends its ``baseline``: the version of the tier map, and the number of
        the disk commit, up to which its data is current.
        """
        if baseline.version < self.since:
            return None  # the log does not reach back far enough

        if self._is_older_copy(node, baseline):
            return None

        # The log groups the changes by the tier map version at which each group began.
        missed = ChangedKeys()
        for first_map_version, changes in self.intervals.items():
            if first_map_version > baseline.version:
                missed.update(changes)
        return missed

    def _is_older_copy(self, node: str, baseline: Baseline) -> bool:
        """Return whether a node's disk lacks commits that it had when the node left.

        That happens if a backup was restored. The disk has then missed more than this log shows.
        """
        for departure in self.departures:
            if departure.node == node and departure.left_version > baseline.version:
                return baseline.commit < departure.commit
        return False

    def history(self, slot: int) -> SlotHistory:
        """Copy the log into a message."""
        intervals = tuple((began, *changes.plain) for began, changes in self.intervals.items())
        return SlotHistory(
            slot, self.since, intervals, self.departures, self.was_owner_incomplete, self.is_partial
        )

    def prepend_saved(self, saved: SlotHistory) -> None:
        """Prepend the changes saved at a clean shutdown, unless this log may omit older changes."""
        if not self.is_partial:
            departures = saved.departures + self.departures
            self.follow(
                replace(
                    saved,
                    departures=departures,
                    was_owner_incomplete=saved.was_owner_incomplete or self.was_owner_incomplete,
                )
            )

    def follow(self, history: SlotHistory) -> None:
        """Merge the slot owner's change log into this one, keeping the keys recorded only here."""
        self.since = history.since
        self.departures = history.departures
        self.was_owner_incomplete = history.was_owner_incomplete
        self.is_partial = history.is_partial

        for began, keys, prefixes in history.intervals:
            changes = self.intervals.setdefault(began, ChangedKeys())
            changes.update(ChangedKeys.of((keys, prefixes)))
        self.trim()


class ChangeLog:
    """Records which keys change in each slot while a node that stored the slot is away.

    The dict ``slots`` is empty in a healthy cluster, so writes test it first.
    """

    def __init__(self, hashes: KeyHashes) -> None:
        self._hashes = hashes
        self.slots: dict[int, SlotLog] = {}
        self.is_awaited = False  # some node is away, or has said that it has suspended rows

    def set_awaited(self, *, is_awaited: bool) -> None:
        self.is_awaited = is_awaited

    def note_keys(self, keys: Sequence[bytes], slots: Sequence[int]) -> None:
        """Record that these keys were written, deleted or given a new expiry."""
        for key, slot in zip(keys, slots, strict=True):
            log = self.slots.get(slot)
            if log and log.is_recording:
                is_new_key = log.current.add_key(self._hashes.fingerprint_of(key))
                if is_new_key:
                    log.trim()

    def has_room(self, selector: bytes, slots: Iterable[int]) -> bool:
        """Return whether a prefix delete can be logged without discarding an absent node's keys.

        A log with too many prefixes merges them into broader ones, which cover keys that were not
        deleted. That matters where the owner is missing entries, because the absent node may have
        their only copies.
        """
        if not self.is_awaited:
            return True

        for slot in self.slots.keys() & slots:
            log = self.slots[slot]
            is_full = log.was_owner_incomplete and log.prefix_count >= MAX_PREFIXES
            if is_full and selector not in log.current.prefixes:
                return False
        return True

    def note_prefix(self, selector: bytes, slots: Iterable[int], version: int) -> None:
        """Record that the selected keys were deleted, up to a version."""
        for slot in self.slots.keys() & slots:
            log = self.slots[slot]
            if log.is_recording:
                log.current.add_prefix(selector, version)
                log.trim()

    def may_have_changed(self, key: bytes, slot: int) -> bool:
        """Return whether the key is logged as changed, or the log is too incomplete to tell."""
        log = self.slots.get(slot)
        if log is None or log.is_partial:
            return True
        fingerprint = self._hashes.fingerprint_of(key)
        return any(changes.has(key, fingerprint) for changes in log.intervals.values())

    def may_return(self, key: bytes, slot: int) -> bool:
        """Return whether a node that is away could bring back a value of this absent key."""
        log = self.slots.get(slot)
        if log is None or not (log.was_owner_incomplete and log.is_recording):
            return False

        changes = log.intervals.get(log.began)
        has_changed = changes and changes.has(key, self._hashes.fingerprint_of(key))
        return not has_changed
