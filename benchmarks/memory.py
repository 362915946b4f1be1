"""A node's peak memory in the worst case known, beside the formula of the deployment guide.

The hot tier is filled with small values. Large ones then displace all but a few popular ones,
which keep the allocator from returning the memory between them.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterator

from tiercluster import Client

from .harness.publishing import table
from .harness.rounds import Run, figure
from .harness.servers import MB, MIB, Site

TIERS_MIB = ((64, 64), (256, 16), (16, 128))  # hot and warm
SMALL_BYTES = 470  # the size that fills CPython's pools most
LARGE_BYTES = 20_000
ENTRY_BYTES = 280  # what hot counts besides the value
BATCH_BYTES = 2**19
POPULAR_SHARE = 0.02
READS = 6  # of each popular value
SETTLE_S = 10.0  # in which the node compacts its memory, and may need more to do so


def formula_mb(hot_mib: int, warm_mib: int) -> float:
    return 110 + (1.9 * hot_mib + 1.15 * warm_mib) * MIB / MB


def measure(run: Run) -> list[tuple[int, int, float]]:
    tiers_mib = [(4, 4)] if run.is_quick else TIERS_MIB
    return [(hot, warm, peak_mb(run, hot, warm)) for hot, warm in tiers_mib]


def peak_mb(run: Run, hot_mib: int, warm_mib: int) -> float:
    with Site(run) as site:
        node = site.start_cluster(1, f"--hot={hot_mib}MiB", f"--warm={warm_mib}MiB", "--cold=2GiB")
        client = site.enter_context(node.connect(serializer="bytes"))
        popular = fill(client, hot_mib * MIB)
        displace(client, popular, 1.2 * (hot_mib + warm_mib) * MIB)
        time.sleep(0 if run.is_quick else SETTLE_S)
        return node.peaks_mb()[0]


def fill(client: Client, total_bytes: int) -> list[str]:
    """Store small values, and return the keys of those that will stay popular."""
    keys: list[str] = []
    for batch in batches("a", SMALL_BYTES, total_bytes):
        client.set_many(batch)
        keys += batch
    return random.Random(2).sample(keys, int(len(keys) * POPULAR_SHARE))


def displace(client: Client, popular: list[str], total_bytes: float) -> None:
    for number, batch in enumerate(batches("b", LARGE_BYTES, total_bytes)):
        if number % (total_bytes // BATCH_BYTES // READS) == 0:
            client.get_many(popular)
        client.set_many(batch)
        client.get_many(batch)


def batches(prefix: str, size_bytes: int, total_bytes: float) -> Iterator[dict[str, bytes]]:
    cost_bytes = size_bytes + ENTRY_BYTES
    each = BATCH_BYTES // cost_bytes
    for first in range(0, int(total_bytes / cost_bytes), each):
        yield {f"{prefix}{first + at:09}": os.urandom(size_bytes) for at in range(each)}


def show(results: list[tuple[int, int, float]]) -> dict[str, str]:
    rows = (
        {
            "Flags": f"`--hot {hot}MiB --warm {warm}MiB`",
            "Peak": f"{figure(peak)} MB",
            "Formula": f"{figure(formula_mb(hot, warm))} MB",
        }
        for hot, warm, peak in results
    )
    return {"memory": table(rows)}
