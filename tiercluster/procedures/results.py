"""The result types of client calls."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple


class Item[T](NamedTuple):
    """A value and its metadata, as returned by `Client.gets`.

    Attributes:
        value: The cached value.
        version: Changes with every write of the key. Pass it to `Client.cas`.
        ttl: Seconds until the value expires, or None if it never does.
        tier: Where the value was found: ``"hot"``, ``"warm"`` or ``"cold"``, or ``"replica"`` if
            the tier had failed and another node supplied the value.
        node: The ID of the node that answered.
        degraded: True if the key's preferred node, or the tier that held the value, is out of
            service and a substitute answered.
    """

    value: T
    version: int
    ttl: float | None
    tier: str
    node: str
    degraded: bool


@dataclass(frozen=True, slots=True)
class Placement:
    """Where a key is stored and why, as returned by `Client.explain`.

    Attributes:
        owner: The ID of the node that owns the key, or ``""`` if no node is serving.
        preference: The nodes that can own the key, in order of preference.
        tiers: For each tier name, the tier that currently does its work, such as ``"n2/cold"``. A
            tier with no substitute is left out.
        version: The version of the tier map that this placement is based on.
        skipped: The nodes and tiers that were passed over, each with the reason.
        copies: The IDs of the nodes that hold the key's replicas.
        hosts: The hosts of the owner and the replicas, by node ID, where they are set.
        zones: The zones of the owner and the replicas, by node ID, where they are set.
    """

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
    """The status of one tier, as returned by `Client.tiers`.

    The counts and sizes are None if the node did not answer.

    Attributes:
        ref: The node and the tier, such as ``"n2/cold"``.
        tier: ``"hot"``, ``"warm"`` or ``"cold"``.
        state: ``"UP"``, ``"DRAINING"``, ``"DRAINED"``, ``"DOWN"`` or ``"RECOVERING"``.
        generation: Increases whenever the tier returns to service without its previous contents.
        entries: The number of entries in the tier.
        bytes: The space in use, in bytes.
        capacity_bytes: The size of the tier, in bytes.
        hits: The number of hits in the tier.
        misses: The number of misses in the tier.
        reason: Why the tier is in this state.
        since_version: The version of the tier map in which the tier entered this state.
    """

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
    """A client's counters since it was created, as returned by `Client.stats`.

    Attributes:
        calls: Requests sent to the cluster or the local cache. One of your calls can take several.
        hits: Values that you asked for and got from the cache. A read or a call of a cached
            function counts once. `Client.get_many` and a batched function count once for each item.
        misses: Values that you asked for and that were not in the cache, counted in the same way.
            A call that does not look for a result, such as a refresh, is neither a hit nor a miss.
        errors: The total of ``swallowed``.
        swallowed: Errors that were not raised, by exception name: those that ``on_error="miss"``
            turned into misses, and those that the call could recover from, such as a result that
            could not be cached.
        retries: Requests that were sent again.
        retries_denied: Retries that were skipped because the retry budget, a tenth of all calls,
            was used up.
        rerouted: Requests that were redirected to another node.
        stale_maps: Replies saying that the client's tier map was out of date.
        late_answers: Replies that arrived when no call was waiting for them any more.
        bad_answers: Replies that could not be decoded.
        connections: Connections that are currently open.
        map_version: The newest version of the tier map that the client has seen.
        unconfirmed: Keys, tags, prefixes and patterns whose invalidation failed under
            ``on_error="miss"`` and is being retried. Other clients may still read their old values.
    """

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
    unconfirmed: int = 0
