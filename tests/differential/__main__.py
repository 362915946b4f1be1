"""Plays cases to Redis and to new nodes: `python -m tests.differential SEED [--count N]`."""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

from tests.harness.redis_cluster import RedisClusterUnderTest

from .servers import NO_CONTROL, beside_redis, has_control


def main() -> int | str:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seed", type=int, help="of the first case")
    parser.add_argument("--count", type=int, default=1, help="of cases")
    parser.add_argument("--nodes", type=int, default=3)
    args = parser.parse_args()
    if not has_control():
        return NO_CONTROL
    differences = 0
    with (
        tempfile.TemporaryDirectory() as folder,
        RedisClusterUnderTest(Path(folder), nodes=args.nodes, faults=False) as cluster,
        beside_redis(cluster, Path(folder)) as servers,
    ):
        for report in filter(None, map(servers.report, range(args.seed, args.seed + args.count))):
            differences += 1
            print(report, end="\n\n", flush=True)
    for what, count in servers.counts.most_common():
        print(f"{count:>9,}  {what}")
    print(f"{differences:>9,}  differences that are not known")
    return 1 if differences else 0


if __name__ == "__main__":
    sys.exit(main())
