"""What large transfers cost the nodes: `python benchmarks/transfers.py [--before CHECKOUT]`.

Three nodes with credentials and two copies; one client writes an array, and reads it. Prints the
seconds of each, and the CPU seconds of the three node processes meanwhile, without their disk
processes. The busiest thread of each is taken for its shard. With `--before`, this checkout
and the other take turns, and the ratios are printed, too. Needs Linux.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

import numpy
from servers import cluster_of, make_keys, server

import tiercluster


def cpu_ns(pid: int) -> Counter[Path]:
    """For each thread of the process."""
    files = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return Counter({file: int(file.read_text().split()[0]) for file in files})


def measure(root: Path, size_bytes: int) -> dict[str, float]:
    keys, figures = make_keys(root / "keys"), {}
    nodes = cluster_of(3, root, f"--credentials={keys}", f"--cold={2 * size_bytes + 2**28}")
    value = numpy.random.default_rng(0).random(size_bytes // 8)
    with ExitStack() as stack:
        pids = [stack.enter_context(server(node.command, node.port)) for node in nodes]
        at = [f"--cluster={nodes[0].address}", f"--credentials={keys}"]
        stable = [sys.executable, "-m", "tiercluster", "status", "--wait", *at]
        subprocess.run(stable, check=True, capture_output=True)
        client = tiercluster.Client(nodes[0].address, credentials=keys, timeout=60)
        stack.enter_context(client).set("first", value[: 2**21])
        calls = {"write": partial(client.set, "key", value), "read": partial(client.get, "key")}
        for name, call in calls.items():
            before, began = {pid: cpu_ns(pid) for pid in pids}, time.perf_counter()
            found = call()
            figures[f"{name}, seconds"] = time.perf_counter() - began
            used = [(cpu_ns(pid) - before[pid]).values() for pid in pids]
            figures[f"{name}, CPU seconds of nodes"] = sum(map(sum, used)) / 1e9
            figures[f"{name}, CPU seconds of shards"] = sum(map(max, used)) / 1e9
    if not numpy.array_equal(found, value):
        raise SystemExit("the cluster has returned another value")
    return figures


def in_checkout(checkout: Path, mb: int, directory: str) -> dict[str, float]:
    command = [sys.executable, __file__, "--once", f"--mb={mb}", f"--directory={directory}"]
    environment = os.environ | {"PYTHONPATH": str(checkout.resolve())}
    return json.loads(subprocess.check_output(command, env=environment, cwd=checkout))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mb", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--directory", default="/var/tmp")
    parser.add_argument("--before", type=Path, metavar="CHECKOUT")
    parser.add_argument("--once", action="store_true", help=argparse.SUPPRESS)
    chosen = parser.parse_args()
    if chosen.once:
        with tempfile.TemporaryDirectory(dir=chosen.directory) as root:
            print(json.dumps(measure(Path(root), chosen.mb * 10**6)))
        return
    checkouts = [Path(__file__).parents[1], *filter(None, [chosen.before])]
    runs = [in_checkout(one, chosen.mb, chosen.directory) for one in checkouts * chosen.rounds]
    for name in runs[0]:
        each = [runs[at :: len(checkouts)] for at in range(len(checkouts))]
        now, *before = [median(run[name] for run in its) for its in each]
        print(
            f"{name:32}{now:7.3f}", *[f" before {it:7.3f}  ratio {now / it:.3f}" for it in before]
        )


if __name__ == "__main__":
    main()
