"""The keys of a game day: chosen by their owner, and enough of them to keep a tier busy."""

from __future__ import annotations

import random
import time
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from itertools import count, islice

from tiercluster.checks import INF, HistoryOp
from tiercluster.cli.session import ClientLike
from tiercluster.cluster.routing.router import Router
from tiercluster.cluster.wire import wire_key
from tiercluster.tiermap import TierMap

from .traffic import TTL_S

VALUE_BYTES = 16 * 2**10
BATCH = 32  # most values in one call: half a MiB
BATCHES = 128  # minimum number of batches: a tier drops entries if it gets too much at once
SAMPLE, ENOUGH = 4000, 300  # keys to look at, and to find, to keep a tier busy
FILLER = -1  # the client number of filling writes
CONTENDED = "contended"  # prefix of the keys that have several writers


def keys_on(
    tier_map: TierMap, namespace: str, prefix: str, nodes: Collection[str] = ()
) -> Iterator[str]:
    """Generate keys owned by these nodes, forever; any keys if none of the nodes serves."""
    router, space = Router(tier_map), namespace.encode()
    nodes = [m.id for m in tier_map.members if m.id in nodes and m.serves]
    for number in count():
        key = f"{prefix}{number}"
        if not nodes or router.owner_of(wire_key(space, key.encode())) in nodes:
            yield key


def mixed_keys(
    tier_map: TierMap, namespace: str, prefix: str, nodes: Collection[str], total: int
) -> list[str]:
    """``total`` keys: half of them owned by these nodes, the others by any node."""
    on_them = keys_on(tier_map, namespace, f"{prefix}there-", nodes)
    anywhere = keys_on(tier_map, namespace, f"{prefix}any-")
    return [*islice(on_them, total // 2), *islice(anywhere, total - total // 2)]


@dataclass(slots=True)
class Filling:
    """The values written to keep a tier busy: ``numbers`` by key, and the calls that wrote them."""

    numbers: dict[str, int] = field(default_factory=dict)
    ops: list[HistoryOp] = field(default_factory=list)

    def pour(self, client: ClientLike, keys: Iterator[str], size_bytes: int) -> None:
        """Write ``size_bytes`` of values that cannot be compressed."""
        left = max(1, size_bytes // VALUE_BYTES)
        at_once = max(1, min(BATCH, left // BATCHES))
        while left > 0:
            batch = list(islice(keys, min(at_once, left)))
            self._store(client, batch)
            left -= len(batch)

    def _store(self, client: ClientLike, keys: list[str]) -> None:
        pad, began = random.randbytes(VALUE_BYTES), time.monotonic()
        refused = set(client.set_many({key: [1, pad] for key in keys}, TTL_S))
        ended = time.monotonic()
        for key in keys:
            self.numbers[key] = 1
            until = INF if key in refused else ended
            self.ops.append(HistoryOp(FILLER, key, "w", 1, None, began, until))

    def found_in(self, client: ClientLike, tier: str) -> list[str]:
        """Some keys that this tier holds now; reading them keeps it busy. Looks at the oldest keys,
        which have moved down furthest."""
        oldest = islice(list(self.numbers), SAMPLE)
        there = (key for key in oldest if (item := client.gets(key)) and item.tier == tier)
        return list(islice(there, ENOUGH))

    def went_on(self, ops: list[HistoryOp]) -> None:
        """Record later writes to these keys."""
        self.ops += [op for op in ops if op.f != "r" and op.key in self.numbers]
