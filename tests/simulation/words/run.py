"""From the command line: ``python -m tests.simulation.words.run SEED [--trace] [--count N]``."""

from __future__ import annotations

import sys
import time
from collections import Counter
from contextlib import nullcontext
from functools import partial

from tests.simulation.worlds.seeds import run_seeds, seed_parser

from .planted import BUGS, planted
from .world import PAIRS, WordsWorld


def main() -> int:
    parser = seed_parser(f"{__doc__} {PAIRS} seeds in a row have every pair.")
    parser.add_argument("--planted", choices=BUGS, help="with this bug")
    arguments = parser.parse_args()
    around = partial(planted, arguments.planted) if arguments.planted else nullcontext
    alarms = 0
    codes = Counter[int]()
    for seed, world, alarm in run_seeds(arguments, WordsWorld, around):
        if alarm:
            alarms += 1
            print(f"seed {seed}: {world.scene}\n  {alarm}", flush=True)
        codes.update([code for line, code in world.codes if line == world.scene.command][:1])
    print(f"{alarms} alarms, {time.process_time():.0f} s of CPU")
    print(f"exit codes: {dict(sorted(codes.items()))}")
    return alarms > 0


if __name__ == "__main__":
    sys.exit(main())
