"""Tracks which storage tiers are usable, from the cluster's tier map and local circuit breakers.

A tier trips when its breaker opens after too many failures. Its generation in the map rises
whenever its entries are invalidated.

Only the map puts a tier into service; a breaker, an ended drain or a missing store takes it out.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from tiercluster.node.common.effects import Outbox
from tiercluster.node.common.failures import Failure, FailureKind
from tiercluster.node.common.map_view import MapView
from tiercluster.node.common.messages import TierTripped
from tiercluster.node.common.tier_index import TIER_INDEXES, TierIndex
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap import TIERS, AdminState, Health, Tier, TierRecord, has_working_disk

from .breaker import Breaker
from .recovery_table import has_cold_elsewhere

NOT_LIVE = -1  # matches no entry
MAX_DETAIL_LENGTH = 200  # of a failure's description in the report of a trip
ERRORS_QUIET_S = 120.0  # a tier's errors are forgotten after this long without another


@dataclass(slots=True)
class LocalTier:
    """One tier: its record in the map, and the local reasons not to use it."""

    tier: Tier
    breaker: Breaker
    record: TierRecord | None = None
    record_at_trip: TierRecord | None = None  # the record when the breaker opened
    was_seen_down: bool = False  # some map since then showed it not UP
    drained_generation: int | None = None  # the generation whose drain has ended
    is_read_only: bool = False  # serves what it holds, takes nothing new
    needs_probe: bool = False
    # The I/O errors and corrupt reads since the tier was last quiet. They may be too rare for the
    # breaker, and replicas hide them from clients, so only this count tells the operator.
    errors: int = 0
    error_at: float = 0.0

    @property
    def is_taken_out(self) -> bool:
        """Whether this node avoids the tier: its breaker has opened, or its drain has ended."""
        return self.record_at_trip is not None or self.drained_generation is not None

    @property
    def is_readable(self) -> bool:
        return self.record is not None and self.record.is_readable and not self.is_taken_out

    @property
    def is_usable(self) -> bool:
        may_be_written = not self.is_taken_out and not self.is_read_only
        return self.record is not None and self.record.is_usable and may_be_written

    @property
    def is_draining(self) -> bool:
        """Whether the tier is being drained: readable, but closed to new entries."""
        return self.is_readable and self.record is not None and not self.record.is_usable

    @property
    def is_closing(self) -> bool:
        """Whether this node has finished the tier's drain, but the map does not show that yet."""
        is_asked = self.record is not None and self.record.admin is AdminState.DRAINING
        return is_asked and self.drained_generation is not None

    def request_probe(self) -> None:
        """Ask for a probe soon."""
        self.needs_probe = True

    def take_probe_request(self) -> bool:
        """Return whether a probe was asked for since the last call."""
        was_requested = self.needs_probe
        self.needs_probe = False
        return was_requested

    def recent_errors(self, now: float) -> int:
        return self.errors if now < self.error_at + ERRORS_QUIET_S else 0

    def count_error(self, failure: Failure, now: float) -> None:
        """Count a failure if it points to faulty hardware, rather than to a busy or full tier."""
        if failure.kind in (FailureKind.IO_ERROR, FailureKind.CORRUPT):
            self.errors = self.recent_errors(now) + 1
            self.error_at = now

    def apply_record(self, record: TierRecord | None, now: float) -> None:
        """Take the tier's record from a new tier map, which may put the tier back into service."""
        self.record = record
        if record is None:
            return

        # A drained tier stays closed until the map brings it back empty, as a new generation.
        if record.generation != self.drained_generation:
            self.drained_generation = None

        if self.record_at_trip is None:
            return  # The tier's circuit breaker has not opened (tripped).

        # Close the breaker once the map has shown the tier as failed, and then as recovered.
        if record.health is not Health.UP:
            self.was_seen_down = True
        if is_trip_over(record, self.record_at_trip, self.was_seen_down):
            self.record_at_trip = None
            self.breaker.reset(now)
            self.errors = 0
            # A join makes a tier usable without any probe, even if its store did not open. So a
            # tier that was never seen out of service needs a probe now.
            self.needs_probe = not self.was_seen_down


def is_trip_over(record: TierRecord, record_at_trip: TierRecord, was_seen_down: bool) -> bool:
    """Whether the map has put a tier back into service since its breaker opened.

    UP alone does not prove that, because the failure may not be committed yet. The shard and the
    control worker must agree on this rule, or one would use a tier that the other reports failed.

    Args:
        record: The tier in the current map.
        record_at_trip: The tier in the map when the breaker opened.
        was_seen_down: Whether some map since then showed the tier as not UP.
    """
    if record.health is not Health.UP or record.suspect:
        return False
    if was_seen_down or record.generation != record_at_trip.generation:
        return True

    # The tier may have gone DOWN and come back between two maps that this node saw. That changes
    # its record, but so does a drain, which is not a recovery.
    has_record_changed = record.since_version > record_at_trip.since_version
    return has_record_changed and record.admin is record_at_trip.admin


class TierHealth:
    """Tracks which of this node's tiers may be read and written.

    Attributes:
        tiers: The state of each tier, by tier index.
        live: By tier index, the generation that an entry needs to be readable; NOT_LIVE if the tier
            may not be read.
        writable: The tiers that take new entries, best first.
        is_emergency: Whether this member has no readable tier left.
    """

    def __init__(self, settings: NodeSettings, view: MapView, outbox: Outbox) -> None:
        self._node = settings.id
        self._view = view
        self._outbox = outbox
        self._on_trip: Callable[[], None] = lambda: None  # called when a breaker opens

        all_tier_settings = (settings.hot, settings.warm, settings.cold)
        self.tiers = tuple(
            LocalTier(tier, Breaker(tier_settings))
            for tier, tier_settings in zip(TIERS, all_tier_settings, strict=True)
        )

        # These are derived from `tiers`, so that requests can look them up quickly.
        self.live: list[int] = [NOT_LIVE] * len(TIERS)  # the generation of each readable tier
        self.writable: tuple[TierIndex, ...] = ()
        self.is_emergency = False  # whether no tier is readable

    def watch_trips(self, on_trip: Callable[[], None]) -> None:
        """Have ``on_trip`` called whenever a breaker has opened and the attributes show that."""
        self._on_trip = on_trip

    def update(self, now: float) -> None:
        """Take each tier's record from the newest map."""
        member = self._view.me
        for tier_state in self.tiers:
            record = member.tier(tier_state.tier) if member is not None else None
            tier_state.apply_record(record, now)
        self._refresh()

    def _refresh(self) -> None:
        """Recompute `live`, `writable` and `is_emergency` after the state of a tier has changed."""
        for tier_index, tier_state in zip(TIER_INDEXES, self.tiers, strict=True):
            self.live[tier_index] = (
                self.generation(tier_index) if tier_state.is_readable else NOT_LIVE
            )

        self.writable = self._find_writable_tiers()

        is_any_readable = any(tier_state.is_readable for tier_state in self.tiers)
        self.is_emergency = self._view.me is not None and not is_any_readable

    def _find_writable_tiers(self) -> tuple[TierIndex, ...]:
        """Return the indexes of the tiers that accept new entries, best first."""
        is_any_usable = any(tier_state.is_usable for tier_state in self.tiers)

        writable = []
        for tier_index, tier_state in zip(TIER_INDEXES, self.tiers, strict=True):
            if tier_state.is_usable:
                writable.append(tier_index)
            elif tier_state.is_draining and not tier_state.is_read_only:
                # A draining memory tier takes entries only if no other tier is usable. A draining
                # disk always does, because its drain may take long and there is no tier below it.
                is_still_needed = tier_state.tier is Tier.COLD or not is_any_usable
                if is_still_needed:
                    writable.append(tier_index)
        return tuple(writable)

    @property
    def is_disk_out_elsewhere(self) -> bool:
        """Whether the disk of another member that is UP has failed, or is drained."""
        others = (member for member in self._view.map.up if member.id != self._node)
        return not all(has_working_disk(member) for member in others)

    def has_other_tier(self, tier_index: TierIndex) -> bool:
        """Return whether another tier, on any node, can take over from the tier at this index."""
        if any(
            tier_state.is_usable
            for index, tier_state in enumerate(self.tiers)
            if index != tier_index
        ):
            return True
        return has_cold_elsewhere(self._view.map, self._node)

    @property
    def is_disk_excluded(self) -> bool:
        """Whether this node's disk is excluded, so that other members store its copies."""
        return self._node in self._view.map.excluded_disks

    @property
    def are_copies_kept(self) -> bool:
        """Whether the cluster keeps each entry on several members."""
        return self._view.map.copies > 1

    def generation(self, tier_index: TierIndex) -> int:
        """Return the tier's current generation in the map, or 0 if there is none yet."""
        record = self.tiers[tier_index].record
        return record.generation if record is not None else 0

    def succeeded(
        self,
        tier_index: TierIndex,
        now: float,
        breaker_epoch: int | None = None,
        *,
        is_write: bool = False,
    ) -> None:
        """Count a successful operation in the tier's circuit breaker."""
        self.tiers[tier_index].breaker.record_success(now, breaker_epoch, is_write=is_write)

    def failed(
        self, tier_index: TierIndex, failure: Failure, now: float, *, is_write: bool = False
    ) -> None:
        """Count a failure of a tier, and have the tier probed.

        If the breaker opens, stop using the tier and tell the control worker.
        """
        tier_state = self.tiers[tier_index]
        if failure.counts:
            tier_state.needs_probe = True
        tier_state.count_error(failure, now)

        has_breaker_opened = tier_state.breaker.record_failure(now, failure.kind, is_write=is_write)
        if has_breaker_opened:
            self._take_out(tier_state, failure)

    def trip(self, tier_index: TierIndex, failure: Failure, now: float) -> None:
        """Take a tier that cannot work any more out of use at once, whatever its failure count."""
        tier_state = self.tiers[tier_index]
        if tier_state.breaker.trip(now, failure.kind):
            self._take_out(tier_state, failure)

    def _take_out(self, tier_state: LocalTier, failure: Failure) -> None:
        """Stop using a tier whose breaker has just opened, and tell the control worker."""
        # Remember the tier's present record in the map, to recognize its recovery later.
        record = tier_state.record or TierRecord(tier_state.tier)
        tier_state.record_at_trip = record
        tier_state.was_seen_down = record.health is not Health.UP
        self._refresh()
        self._on_trip()

        trip = tier_state.breaker.last_trip
        assert trip is not None
        evidence = (
            ("failures", trip.failures),
            ("calls", trip.calls),
            ("detail", failure.detail[:MAX_DETAIL_LENGTH]),
        )
        self._outbox.control(
            TierTripped(
                tier=tier_state.tier,
                generation=record.generation,
                kind=failure.kind,
                evidence=evidence,
                first_error_at=trip.first_error_at,
            )
        )

    def make_read_only(self, tier_index: TierIndex, is_read_only: bool) -> None:
        self.tiers[tier_index].is_read_only = is_read_only
        self._refresh()

    def close(self, tier_index: TierIndex) -> None:
        """Stop reading and writing a drained tier, until the tier map brings it back empty."""
        self.tiers[tier_index].drained_generation = self.generation(tier_index)
        self._refresh()

    def is_drain_cancelled(self, tier_index: TierIndex) -> bool:
        """Return whether the tier's drain was cancelled after this node had closed the tier."""
        tier_state = self.tiers[tier_index]
        if tier_state.record is None or tier_state.drained_generation is None:
            return False

        is_same_generation = tier_state.record.generation == tier_state.drained_generation
        return is_same_generation and tier_state.record.admin is AdminState.IN

    def reopen(self, tier_index: TierIndex) -> None:
        """Allow reads and writes again in a tier that was closed at the end of a drain."""
        self.tiers[tier_index].drained_generation = None
        self._refresh()

    def is_drained(self, tier_index: TierIndex) -> bool:
        """Whether an operator has taken the tier out of service."""
        record = self.tiers[tier_index].record
        return record is not None and record.admin is AdminState.OUT
