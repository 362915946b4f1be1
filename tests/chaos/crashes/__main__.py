"""Crash all processes again and again, and check that nothing is stale or lost."""

from __future__ import annotations

import argparse
import secrets
import shutil
import tempfile
from pathlib import Path

from .rounds import ENDS, SITES, Plan, Run


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.chaos.crashes", description=__doc__)
    parser.add_argument("site", choices=SITES)
    parser.add_argument("end", choices=ENDS)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--values", type=int, default=100_000)
    parser.add_argument("--files-mb", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**6))
    parser.add_argument("--read-all-every", type=int, default=1, metavar="ROUNDS")
    plan = Plan(**vars(parser.parse_args()))
    directory = Path(tempfile.mkdtemp(prefix="crashes-")).resolve()
    print(f"{plan} in {directory}")
    Run(plan, directory).play()
    shutil.rmtree(directory)
    print("0 stale, 0 lost")


if __name__ == "__main__":
    main()
