"""Runs the random tests with fresh seeds until the time is up or one fails.

Other arguments go to pytest: `./dev soak 60 tests/simulation -k large`.
"""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import time
from itertools import count

import pytest

from tests import ROOT
from tests.harness import seeds

SEEDS_PER_ROUND = 8
DEADLINE = "TIERCLUSTER_SOAK_DEADLINE"  # on the monotonic clock, which all processes share


def main() -> int:
    parser = argparse.ArgumentParser(prog="./dev soak", description=__doc__)
    parser.add_argument("minutes", type=float, help="no test begins after this time")
    chosen, others = parser.parse_known_args()
    deadline = time.monotonic() + 60 * chosen.minutes
    command = [sys.executable, "-m", "pytest", "-p", "tests.gates.soak", "-n", "auto"]
    for first in count(random.randrange(10**8, 10**9), SEEDS_PER_ROUND):
        fresh = f"{first}:{SEEDS_PER_ROUND}"
        print(f"{seeds.VARIABLE}={fresh}", flush=True)
        env = os.environ | {seeds.VARIABLE: fresh, DEADLINE: str(deadline)}
        code = subprocess.call([*command, "-m", "seeded or hypothesis", *others], cwd=ROOT, env=env)
        if code or time.monotonic() >= deadline:
            break
    if code:
        print(f'to repeat a test: {seeds.VARIABLE}={fresh} ./dev pytest -m "" TEST')
    return code


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Shuffle, so that a short soak tries all kinds. Every worker must get the same order."""
    random.Random(os.environ[seeds.VARIABLE]).shuffle(items)


def pytest_runtest_setup() -> None:
    if time.monotonic() >= float(os.environ[DEADLINE]):
        pytest.skip("the time is up")


if __name__ == "__main__":
    sys.exit(main())
