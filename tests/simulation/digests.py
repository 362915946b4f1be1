"""Checks that a refactoring of the node changes no simulated history: ``./dev digests [COMMIT]``.

One world of each kind runs on the working tree and on COMMIT, which is HEAD by default. The two
must have the same digest and the same number of steps.
"""

from __future__ import annotations

import argparse
import io
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests import ROOT
from tests.simulation.run import KINDS
from tests.simulation.worlds.plan import plan_of
from tests.simulation.worlds.world import ClusterWorld


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", nargs="?", default="HEAD")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--print", action="store_true", help="only print this tree's histories")
    arguments = parser.parse_args()
    if arguments.print:
        print_histories(arguments.seed)
        return 0

    with tempfile.TemporaryDirectory() as old_tree:
        command = ["git", "archive", arguments.commit, "tiercluster", "tests"]
        archive = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
        with tarfile.open(fileobj=io.BytesIO(archive)) as files:
            files.extractall(old_tree)

        runs = [start_in(tree, arguments.seed) for tree in (Path(old_tree), ROOT)]
        old, new = (run.communicate()[0].splitlines() for run in runs)
    if any(run.returncode for run in runs):
        return 1

    differences = [pair for pair in zip(old, new, strict=True) if pair[0] != pair[1]]
    for old_history, new_history in differences:
        print(f"was {old_history}\nis  {new_history}")
    print(f"{len(differences)} of {len(new)} histories differ from those of {arguments.commit}")
    return bool(differences)


def start_in(tree: Path, seed: int) -> subprocess.Popen[str]:
    """Run this file on the node and the simulation of another tree."""
    return subprocess.Popen(
        [sys.executable, "-P", __file__, "--print", "--seed", str(seed)],
        env=os.environ | {"PYTHONPATH": str(tree)},
        stdout=subprocess.PIPE,
        text=True,
    )


def print_histories(seed: int) -> None:
    for name, (kind, _description) in KINDS.items():
        world = ClusterWorld(seed, plan=kind(plan_of(seed)))
        world.run()
        print(f"--{name}: digest {world.loop.trace.digest:08x}, {world.checkers.steps} steps")


if __name__ == "__main__":
    sys.exit(main())
