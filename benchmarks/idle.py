"""What a cluster costs that nobody asks: `python benchmarks/idle.py [--seconds 20]`.

Starts three nodes, waits until they are stable, and counts the CPU time of each and of each of its
threads, in percent of one core.

`--assert-percent 5` ends with exit code 1 if the three together take more.
"""

from __future__ import annotations

import argparse
import runpy
import sys
import threading
import time
from contextlib import ExitStack
from pathlib import Path

from node_death import SERVE_S, start_nodes, wait_until_all_serve

from tiercluster import Client
from tiercluster.client.admin import Admin

AS_NODE = "--as-node"
CALM_S = 5.0  # without a decision


def run_node(arguments: list[str]) -> None:
    """`tiercluster ARGUMENTS` in this process, with threads that the system knows by name."""
    run = threading.Thread.run

    def run_named(thread: threading.Thread) -> None:
        Path(f"/proc/self/task/{threading.get_native_id()}/comm").write_text(thread.name[:15])
        run(thread)

    threading.Thread.run = run_named  # type: ignore[method-assign]
    sys.argv = ["tiercluster", *arguments]
    runpy.run_module("tiercluster", run_name="__main__")


def wait_until_stable(addresses: list[str]) -> None:
    """Until nothing has been decided for CALM_S."""
    with Admin(addresses) as admin:
        began = since = time.monotonic()
        version = admin.hello().version
        while time.monotonic() - since < CALM_S:
            time.sleep(CALM_S / 10)
            if (newest := admin.hello().version) != version:
                version = newest
                since = time.monotonic()
            if since - began > SERVE_S:
                raise SystemExit("the cluster does not come to rest")


def cpu_s(task: Path) -> float:
    """CPU seconds of a process or thread so far."""
    return int((task / "schedstat").read_text().split()[0]) / 1e9


def threads(pid: int) -> dict[tuple[str, int], float]:
    """CPU seconds of each thread by name and id."""
    tasks = Path(f"/proc/{pid}/task").iterdir()
    return {((t / "comm").read_text().strip(), int(t.name)): cpu_s(t) for t in tasks}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument(
        "--assert-percent",
        type=float,
        default=100.0,
        help="exit code 1 if the nodes take more of a core",
    )
    args = parser.parse_args()
    with ExitStack() as stack:
        program = (sys.executable, __file__, AS_NODE)
        addresses, pids = start_nodes(stack, 2, "16MiB", program)
        with Client(addresses, timeout=5.0) as client:
            wait_until_all_serve(client)
        wait_until_stable(addresses)
        began = time.monotonic()
        before = [threads(pid) for pid in pids]
        time.sleep(args.seconds)
        took = time.monotonic() - began
        after = [threads(pid) for pid in pids]
    total = 0.0
    for node, (old, new) in enumerate(zip(before, after, strict=True), 1):
        shares = {thread: 100 * (s - old.get(thread, 0.0)) / took for thread, s in new.items()}
        total += sum(shares.values())
        print(f"n{node} {sum(shares.values()):5.2f} %")
        for (name, _), share in sorted(shares.items(), key=lambda s: -s[1]):
            if share >= 0.01:
                print(f"    {name:16} {share:5.2f}")
    print(f"all three: {total:.2f} % of one core")
    if total > args.assert_percent:
        raise SystemExit(1)


if __name__ == "__main__":
    if sys.argv[1:2] == [AS_NODE]:
        run_node(sys.argv[2:])
    else:
        main()
