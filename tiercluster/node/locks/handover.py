"""Handover of a slot's locks from its owner to the next one."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from tiercluster.cluster.routing.ring import slot_of

MAX_TOLD = 5000  # per message; an owner with more sends none, and the next owner waits
NEVER_HAD, HAS_STILL = 0, -1  # NEVER_HAD also if the owner does not know


@dataclass(frozen=True, slots=True)
class Held:
    version: int
    expires: float
    slot: int


class Owner(NamedTuple):
    """An owner is a process: if it is voted out and rejoins, it still knows what it granted
    before."""

    node: str
    process: str


class Told(NamedTuple):
    """The locks that an owner has granted. ``clear_s``: for how long it has known of all locks;
    inf: always. ``locks``: key, version, seconds left. In a farewell (a broadcast to all members),
    ``clear_s`` and ``lost`` have one item per slot; ``lost`` is the ring version at which the owner
    lost the slot, NEVER_HAD, or HAS_STILL."""

    clear_s: tuple[float, ...]
    locks: tuple[tuple[bytes, int, float], ...]
    lost: tuple[int, ...] = ()


class Farewell(NamedTuple):
    clear_since: tuple[float, ...]
    by_slot: Mapping[int, Mapping[bytes, Held]]
    lost: tuple[int, ...]

    def is_about(self, slot: int, gained: int) -> bool:
        """Whether this owner had the slot until ring version ``gained``. A new process takes the
        last owner from the map it finds, and may be wrong."""
        known = min(len(self.lost), len(self.clear_since))
        return slot < known and self.lost[slot] in (HAS_STILL, gained)


def locks_by_slot(told: Told, now: float) -> dict[int, dict[bytes, Held]]:
    """Locks by slot, computed from their keys, whatever the sender says."""
    slots: dict[int, dict[bytes, Held]] = {}
    for key, version, left_s in told.locks:
        slot = slot_of(key)
        slots.setdefault(slot, {})[key] = Held(version, now + left_s, slot)
    return slots


def tell_all(
    since: Iterable[float], held: Iterable[tuple[bytes, Held]], lost: tuple[int, ...], now: float
) -> Told | None:
    """A farewell, with ``since`` and ``lost`` of each slot; None if the locks do not fit into one
    message."""
    locks = _left(held, now)
    if len(locks) > MAX_TOLD:
        return None
    return Told(tuple([max(0.0, now - one) for one in since]), locks, lost)


def tell_slot(since: float, held: Iterable[tuple[bytes, Held]], now: float) -> Told | None:
    """The locks of one slot; None if it is not settled, or if they do not fit into one message."""
    locks = _left(held, now)
    return None if since == inf or len(locks) > MAX_TOLD else Told((now - since,), locks)


def _left(held: Iterable[tuple[bytes, Held]], now: float) -> tuple[tuple[bytes, int, float], ...]:
    return tuple((key, h.version, h.expires - now) for key, h in held if h.expires > now)
