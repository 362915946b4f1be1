"""Decides whether a data request may be handled now: deadline, lease, map version and ownership."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from tiercluster.cluster.wire import Incr, Request, Route, Status, Store, kinds_for
from tiercluster.node.map_view import MapView
from tiercluster.node.ownership.serving_lease import LeaseState, ServingLease
from tiercluster.node.ownership.slots import SlotOwnership, SlotState

WRITES = kinds_for(Route.WRITE, Route.WRITE_ALL)
DATA = WRITES | kinds_for(Route.READ, Route.READ_ALL)
WHOLE_NODE = kinds_for(Route.READ_ALL, Route.WRITE_ALL)


def is_repeatable(request: Request) -> bool:
    """True if applying the write twice has the same effect as applying it once."""
    fields = request.fields
    return not isinstance(fields, Incr) and not (isinstance(fields, Store) and fields.mode)


@dataclass(frozen=True, slots=True)
class Admission:
    status: Status
    text: str


_SERVED = int(max(SlotState))

PASS = Admission(Status.OK, "")
_LATE = Admission(Status.DEADLINE, "the request came after its deadline")
_CLOSED = Admission(Status.RETRY, "this node is not serving (starting, stopping, or voted out)")
_NO_LEASE = Admission(Status.RETRY, "this node has no lease from its peers at the moment")
_BEHIND = Admission(Status.RETRY, "this node has not applied that map yet")
_SETTLING = Admission(Status.RETRY, "this node is taking over these keys and awaits its peers")
_STALE = Admission(Status.STALE_MAP, "these keys have another owner in the newer map")
_FENCED = Admission(Status.RETRY, "quorum is lost and on_quorum_loss is fence")
_READ_ONLY = Admission(Status.READ_ONLY, "quorum is lost and on_quorum_loss is read_only")


class Gate:
    """Checks each data request once; a batch passes as a whole or not at all."""

    def __init__(
        self, view: MapView, ownership: SlotOwnership, lease: ServingLease, on_quorum_loss: str
    ) -> None:
        self._view = view
        self._ownership = ownership
        self._lease = lease
        self._on_quorum_loss = on_quorum_loss
        self.open = False  # set by `Serving` when this incarnation may serve

    def is_clear(self, slot: int, request: Request, now: float) -> bool:
        """The fast check for a request with one key in this slot. If it is False, `check` gives the
        full verdict."""
        version, ownership = request.map_version, self._ownership
        return (
            self.open
            and now < self._lease.held_until
            and ownership.newest_gain <= version <= self._view.version
            and ownership.slots[slot] == _SERVED
            and (not request.deadline_ms or now * 1000 <= request.deadline_ms)
        )

    def check(self, request: Request, slots: Sequence[int], now: float) -> Admission:
        """Return PASS, or the status to refuse with, before anything is applied. ``slots``: the
        slots of the request's keys."""
        if len(slots) == 1 and self.is_clear(slots[0], request, now):
            return PASS
        if request.deadline_ms and now * 1000 > request.deadline_ms:
            return _LATE
        if not self.open:
            return _CLOSED
        if now >= self._lease.held_until:
            refusal = self._without_lease(request, now)
            if refusal is not None:
                return refusal
        if request.map_version > self._view.version:
            return _BEHIND
        if request.kind in WHOLE_NODE:
            if request.map_version < self._ownership.ring_version:
                return _STALE  # a client that asks every member must know them all
            return PASS if self._ownership.is_settled else _SETTLING
        return self._check_slots(slots, request.map_version)

    def takes_writes(self, now: float) -> bool:
        """Whether a write of a served slot would pass."""
        if not self.open or now < self._lease.held_until:
            return self.open
        return self._on_quorum_loss == "serve" and self._lease.state(now) is LeaseState.MINORITY

    def has_gained(self, slots: Sequence[int], version: int) -> bool:
        """True if this node gained one of these slots after the map of that version."""
        gained = self._ownership.gained
        return any(gained[slot] > version for slot in slots)

    def _without_lease(self, request: Request, now: float) -> Admission | None:
        if self._lease.state(now) is not LeaseState.MINORITY:
            return _NO_LEASE
        if self._on_quorum_loss == "fence":
            return _FENCED
        if self._on_quorum_loss == "read_only" and request.kind in WRITES:
            return _READ_ONLY
        return None

    def _check_slots(self, asked: Sequence[int], version: int) -> Admission:
        slots, gained = self._ownership.slots, self._ownership.gained
        # A request sent before this incarnation began may be a write from before an outage.
        checks_gain = version < self._ownership.newest_gain
        if not checks_gain and set(map(slots.__getitem__, asked)) <= {_SERVED}:
            return PASS
        for slot in asked:
            state = slots[slot]
            if state == SlotState.SERVED:
                if checks_gain and version < gained[slot]:
                    return _STALE
            elif state == SlotState.SETTLING:
                return _SETTLING
            else:
                return _STALE
        return PASS
