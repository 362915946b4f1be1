"""Records what this node last heard from each other member, to tell which ones are unreachable.

`heartbeats` feeds in the pings and pongs. Replication reads from them which replicas are
unreachable, and what time it is on a replica's clock. Times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Container, Iterable
from typing import NamedTuple

# Times the usual timeout, for a replica with another map or a busy link.
CATCH_UP_TIMEOUT_FACTOR = 8.0


class _ReportedMap(NamedTuple):
    """The newest map version that a member has reported, and when it first did so."""

    version: int
    reported_at: float


_NO_MAP = _ReportedMap(version=0, reported_at=-math.inf)


def _only_for[TT](nodes: Container[str], by_node: dict[str, TT]) -> dict[str, TT]:
    """Return a copy of ``by_node`` that has only the items of ``nodes``."""
    return {node: value for node, value in by_node.items() if node in nodes}


class Contact:
    """Tracks each other live member's last answer to a ping, tier map version and clock offset.

    Most members are pinged rarely, so only a *watched* member can count as silent. A ping starts
    the watch. The answer ends it, unless this node still depends on that member.
    """

    def __init__(self) -> None:
        # All dictionaries are keyed by the id of a member.
        self._incarnations: dict[str, str] = {}
        self._clock_offsets: dict[str, float] = {}  # its clock minus ours

        # For telling whether a member is unreachable.
        self._silent_since: dict[str, float] = {}  # only for members that we are waiting for
        self._awaiting_pong: set[str] = set()  # the members that have not answered a ping

        # A member gets more time while it receives a large message, or the tier map is changing.
        self._transfer_progress_at: dict[str, float] = {}
        self._reported_maps: dict[str, _ReportedMap] = {}
        self._map_version = 0  # of this node's own map
        self._map_applied_at = -math.inf

        # What the members have reported about themselves.
        self.fully_synced_version: dict[str, int] = {}  # the map under which it has all its entries
        self.commits: dict[str, int] = {}  # the number of the last commit to its disk
        self.has_suspended: dict[str, bool] = {}  # whether it has hidden entries to restore
        self.handing_over: set[str] = set()  # members that wait to hand over their slots and stop

    def use_members(self, incarnations: dict[str, str], version: int, now: float) -> None:
        """Start tracking the other members that are UP in a new map, and forget the rest.

        A member that has rejoined has a new incarnation. It does not inherit the silence timer or
        the clock offset of its previous incarnation, and is watched until it answers a ping.
        """
        if version != self._map_version:
            self._map_version = version
            self._map_applied_at = now

        previous = self._incarnations
        self._incarnations = incarnations
        unchanged = {node for node in incarnations if previous.get(node) == incarnations[node]}
        newly_joined = [node for node in incarnations if node not in unchanged]

        # These facts are about one incarnation of a member.
        self._silent_since = _only_for(unchanged, self._silent_since)
        self._awaiting_pong &= unchanged
        self._transfer_progress_at = _only_for(unchanged, self._transfer_progress_at)
        self._clock_offsets = _only_for(unchanged, self._clock_offsets)
        self.has_suspended = _only_for(unchanged, self.has_suspended)
        self.commits = _only_for(unchanged, self.commits)
        self.handing_over = {
            node for node in self.handing_over if previous.get(node) == incarnations.get(node)
        }

        # These are kept for as long as the member is UP.
        self._reported_maps = _only_for(incarnations, self._reported_maps)
        self.fully_synced_version = _only_for(incarnations, self.fully_synced_version)

        self.start_silence_timers(newly_joined, now)

    def ping_received(self, node: str, fully_synced_version: int, hands_over: bool) -> None:
        """Record whether a member is fully synced, and whether it waits to hand over its slots.

        A drain needs both facts before it may rely on the member's copies.
        """
        self.fully_synced_version[node] = fully_synced_version
        if hands_over:
            self.handing_over.add(node)

    def note_commit(self, node: str, commit: int) -> None:
        """Record the highest commit number that a member has reported for its ledger.

        If the member returns with a disk that lacks this commit, the disk is an outdated copy.
        """
        if commit > self.commits.get(node, 0):
            self.commits[node] = commit

    def clear(self, now: float) -> None:
        """Restart all members' silence timers, because this node has just joined or rejoined."""
        self._silent_since.clear()
        self.start_silence_timers(self._incarnations, now)

    def start_silence_timers(self, nodes: Iterable[str], now: float) -> None:
        """Start timing these members' silence, for `silent_members`. Running timers are kept."""
        for node in nodes:
            if node in self._incarnations:
                self._silent_since.setdefault(node, now)
                self._awaiting_pong.add(node)

    def update_watched_members(self, needed: Collection[str]) -> list[str]:
        """Stop timing the silence of members that no longer matter, and return the rest, to ping.

        A member matters if it is in ``needed``, or has not answered its last ping.
        """
        self._silent_since = {
            node: since
            for node, since in self._silent_since.items()
            if node in needed or node in self._awaiting_pong
        }
        return list(dict.fromkeys([*needed, *self._silent_since]))  # in order, without duplicates

    def pong_received(self, node: str, now: float, map_version: int = 0) -> None:
        """Restart a watched member's silence timer.

        Also note when its map version last rose, because `is_overdue` gives more time to a member
        that is still applying maps.
        """
        if node not in self._silent_since:
            return

        self._silent_since[node] = now
        self._awaiting_pong.discard(node)

        last_reported = self._reported_maps.get(node, _NO_MAP)
        if map_version > last_reported.version:
            self._reported_maps[node] = _ReportedMap(map_version, reported_at=now)

    def note_transfer(self, node: str, now: float) -> None:
        """Record that a member is receiving a long message of ours, or has answered with values.

        It is alive, and its confirmations may be waiting behind such messages. So may its pongs, if
        it has no second connection for pings.
        """
        self._transfer_progress_at[node] = now
        if node in self._silent_since:
            self._silent_since[node] = now

    def note_clock(
        self, node: str, incarnation: str, clock: float, asked_at: float, now: float
    ) -> None:
        """Update the estimate of the offset between a member's clock and this node's.

        The member's clock showed ``clock`` at some time between ``asked_at`` and ``now``, which
        gives a lower and an upper bound for the offset (Cristian, 1989). The estimate moves only as
        far as these bounds require, so a slow answer does not spoil a more precise estimate.
        """
        if self._incarnations.get(node) != incarnation:
            return

        min_offset = clock - now
        max_offset = clock - asked_at
        estimate = self._clock_offsets.get(node, max_offset)
        self._clock_offsets[node] = min(max(estimate, min_offset), max_offset)

    def clock_ms(self, node: str, now: float) -> int:
        """Convert ``now`` to milliseconds on the member's clock; 0 until it has answered a ping.

        A replica counts TTLs from this time, so that a delayed message does not lengthen them.
        """
        offset = self._clock_offsets.get(node)
        return 0 if offset is None else max(math.ceil((now + offset) * 1000), 0)

    def is_overdue(self, node: str, sent_at: float, now: float, after_s: float) -> bool:
        """Return whether a replica should by now have confirmed a message sent at ``sent_at``.

        The usual timeout is ``after_s``. It is extended in two cases:

        - One of the two nodes is switching to a new map. A replica refuses messages while the maps
          differ, and marking it out of sync would create yet another map to catch up with.
        - A large transfer is making progress. Marking the replica out of sync would cause a
          backfill, which would only add to the load on the link.
        """
        replica_map = self._reported_maps.get(node, _NO_MAP)
        transfer_progress_at = self._transfer_progress_at.get(node, -math.inf)
        last_progress_at = max(replica_map.reported_at, self._map_applied_at, transfer_progress_at)

        has_recent_progress = now - last_progress_at < after_s
        is_our_map_older = replica_map.version > self._map_version
        if has_recent_progress or is_our_map_older:
            timeout_s = after_s * CATCH_UP_TIMEOUT_FACTOR
        else:
            timeout_s = after_s

        return now - sent_at > timeout_s

    def stalled(self, now: float) -> None:
        """Restart all silence timers: this process was paused, so it could not hear anybody."""
        self._silent_since = dict.fromkeys(self._silent_since, now)

    def silent_members(self, now: float, after_s: float) -> set[str]:
        """Return the watched members that have answered no ping for ``after_s``."""
        return {node for node, at in self._silent_since.items() if now - at > after_s}
