"""How evenly copies are spread over zones and hosts, how many move, and what a ring costs.

python benchmarks/placement.py
"""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import replace

from tiercluster.cluster.protocol.routing import SLOTS, holders
from tiercluster.tiermap import Member, TierMap

# The number of members in each domain.
LAYOUTS = ((2, 2, 2), (3, 2, 1), (4, 1, 1), (4, 4), (4, 4, 4), (32, 32, 32), (333, 333, 334))


def map_of(sizes: tuple[int, ...]) -> TierMap:
    zones = [f"z{zone}" for zone, size in enumerate(sizes) for _ in range(size)]
    members = (Member(f"n{i:04}", "a:1", zone=zone) for i, zone in enumerate(zones))
    return TierMap(members=tuple(members), replicas=2)


def main() -> None:
    print("| members by domain | busiest, of an even share | copies made, of its own | ms of CPU |")
    print("| --- | --- | --- | --- |")
    for sizes in LAYOUTS:
        tier_map = map_of(sizes)
        began = time.process_time()
        table = holders(tier_map)
        took_ms = (time.process_time() - began) * 1e3
        held = Counter(node for nodes in table for node in nodes)
        busiest = max(held.values()) / (2 * SLOTS / sum(sizes))
        gone = next(member for member in tier_map.members if held[member.id])
        after = holders(replace(tier_map, members=tuple(m for m in tier_map.members if m != gone)))
        made = sum(len(set(new) - set(old)) for old, new in zip(table, after, strict=True))
        layout = ", ".join(map(str, sizes))
        print(f"| {layout} | {busiest:.2f} | {made / held[gone.id]:.1f} | {took_ms:.0f} |")


if __name__ == "__main__":
    main()
