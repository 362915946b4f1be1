"""The result types of client calls."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Generic, NamedTuple, TypeVar

T = TypeVar("T")


class Item(NamedTuple, Generic[T]):
    """A value with its metadata.

    - ``ttl``: seconds left; None: it never expires
    - ``node``: which one answered; ``tier``: where it had the value, "replica" if the tier failed
      and another node had a copy
    - ``degraded``: a substitute answered, because the key's preferred node, or the tier that had
      the value, is out of service"""

    value: T
    version: int
    ttl: float | None
    tier: str
    node: str
    degraded: bool


@dataclass(frozen=True, slots=True)
class Allowance:
    """The answer of a rate limit; true if the call is allowed.

    - ``remaining``: how many more calls are allowed now
    - ``retry_after``: seconds until this call would be allowed; 0 if it is"""

    is_allowed: bool
    remaining: int
    retry_after: float

    def __bool__(self) -> bool:
        return self.is_allowed


@dataclass(frozen=True, slots=True)
class Placement:
    """Where a key lives now, and why.

    - ``owner``: the owning node; "" if no member serves
    - ``tiers``: for each tier, the tier that takes its work; absent if there is none
    - ``skipped``: the nodes and tiers that were passed over, with the reason
    - ``copies``: the replicas, which hold the same entries as the owner
    - ``hosts``, ``zones``: those of the owner and the replicas, by node; absent if it has none"""

    owner: str
    preference: tuple[str, ...]
    tiers: Mapping[str, str]
    version: int
    skipped: Mapping[str, str]
    copies: tuple[str, ...] = ()
    hosts: Mapping[str, str] = field(default_factory=dict)
    zones: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class TierStatus:
    """One tier, as ``tiercluster tier list`` shows it. Its figures are None if the node did not
    answer."""

    ref: str
    tier: str
    state: str
    generation: int
    entries: int | None
    bytes: int | None
    capacity_bytes: int | None
    hits: int | None
    misses: int | None
    reason: str
    since_version: int


@dataclass(frozen=True, slots=True)
class Stats:
    """This client's counters since it was created.

    - ``swallowed``: errors that ``on_error="miss"`` turned into misses, or that the call could do
      without, by type name
    - ``errors``: the sum of ``swallowed``
    - ``retries_denied``: retries not made because their budget, a tenth of the calls, was used up
    - ``near_hits``: reads answered by the near cache; they are counted nowhere else
    - ``near_misses``: keys that were not in the near cache and were requested from nodes
    - ``near_invalidations``: copies dropped because their node reported a change
    - ``near_resets``: how often all copies of a node were dropped
    - ``near_audited``: copies that were compared with their node's version
    - ``near_stale``: audited copies that were outdated; must be 0
    - ``unconfirmed``: keys, tags, prefixes and patterns whose invalidation failed with
      ``on_error="miss"`` and is being retried now; other clients may still read the old values"""

    calls: int
    hits: int
    misses: int
    errors: int
    swallowed: Mapping[str, int]
    retries: int
    retries_denied: int
    rerouted: int
    stale_maps: int
    late_answers: int
    bad_answers: int
    connections: int
    map_version: int
    near_hits: int = 0
    near_misses: int = 0
    near_entries: int = 0
    near_invalidations: int = 0
    near_resets: int = 0
    near_audited: int = 0
    near_stale: int = 0
    unconfirmed: int = 0
