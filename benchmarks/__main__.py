"""The command `./dev bench`."""

from __future__ import annotations

import argparse
import importlib
import sys
import tempfile
from pathlib import Path

from .harness import publishing
from .harness.rounds import MIN_ROUNDS, Run

BENCHMARKS = {
    "workday": "a team's jobs from launch to exit, beside Redis and zstd (needs root)",
    "links": "real results over links of ordinary speed, beside Redis and zstd (needs root)",
    "jobs": "whole scripts with local(), beside joblib and diskcache",
    "sizes": "results of 1 KB to 100 MB with local(), beside joblib and diskcache",
    "disks": "a job on a disk of 125 MB/s, beside plain files (needs root)",
    "team": "16 workers with more results than memory, beside Redis and Kvrocks",
    "small": "gets and sets of 1 KB, beside Redis",
    "interfaces": "each interface with small and large inputs, beside what it would replace",
    "memory": "a node's peak memory, beside the sizing formula",
    "repair": "the time to replace the copies of a dead disk",
    "failover": "the picture of a disk that fails under load",
}
FEWER_ROUNDS = {"workday": 3}  # Each of its rounds takes a minute.


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="./dev bench",
        description="\n".join(f"  {name:12}{subject}" for name, subject in BENCHMARKS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("name", nargs="?", choices=BENCHMARKS, metavar="NAME")
    parser.add_argument("--rounds", type=int, help="of each comparison")
    parser.add_argument("--only", default="", metavar="TEXT", help="the cases with it in the name")
    parser.add_argument("--directory", default="/var/tmp", help="on the disk to be used")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--quick", action="store_true", help="one tiny round, to see that it works")
    modes.add_argument("--save", action="store_true", help="record the run, and update the docs")
    modes.add_argument("--redraw", action="store_true", help="update the docs from the record")
    chosen = parser.parse_args()
    if chosen.name is None:
        parser.print_help()
        parser.exit()

    min_rounds = FEWER_ROUNDS.get(chosen.name, MIN_ROUNDS)
    if chosen.rounds is None:
        chosen.rounds = min_rounds
    if chosen.save and (chosen.only or chosen.rounds < min_rounds):
        parser.error(f"--save needs all cases, and {min_rounds} rounds or more")
    if sys.platform != "linux" and not chosen.redraw:
        parser.error("the benchmarks need Linux")
    return chosen


def main() -> None:
    chosen = parse_arguments()
    if chosen.redraw:
        publishing.redraw(chosen.name)
        return
    benchmark = importlib.import_module(f"benchmarks.{chosen.name}")
    with tempfile.TemporaryDirectory(dir=chosen.directory) as directory:
        run = Run(Path(directory), 1 if chosen.quick else chosen.rounds, chosen.quick, chosen.only)
        results = benchmark.measure(run)
    if chosen.save:
        publishing.save(chosen.name, run.caption(), results)
        publishing.redraw(chosen.name)
    publishing.preview(run.caption(), benchmark.show(results))


if __name__ == "__main__":
    main()
