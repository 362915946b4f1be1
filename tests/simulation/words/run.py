"""From the command line: ``python -m tests.simulation.words.run SEED [--trace] [--count N]``."""

from __future__ import annotations

import argparse
import gc
import sys
import time
from collections import Counter
from contextlib import nullcontext

from .planted import BUGS, planted
from .world import PAIRS, WordsWorld


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seed", type=int)
    parser.add_argument("--trace", action="store_true", help="print everything that happened")
    parser.add_argument("--count", type=int, default=1, help=f"{PAIRS} in a row have every pair")
    parser.add_argument("--planted", choices=BUGS, help="with this bug")
    arguments = parser.parse_args()
    gc.set_threshold(100_000, 50, 1000)
    alarms, codes = 0, Counter[int]()
    for seed in range(arguments.seed, arguments.seed + arguments.count):
        world, alarm = WordsWorld(seed, arguments.trace), None
        try:
            with planted(arguments.planted) if arguments.planted else nullcontext():
                world.run()
        except Exception as found:  # noqa: BLE001 - a core that raises is a finding, too
            alarms, alarm = alarms + 1, found
        for line in world.loop.trace.lines:
            print(line)
        if alarm is not None:
            print(f"seed {seed}: {world.scene}\n  {type(alarm).__name__}: {alarm}", flush=True)
        codes.update([code for line, code in world.codes if line == world.scene.command][:1])
    print(f"{alarms} alarms, {time.process_time():.0f} s of CPU")
    print(f"exit codes: {dict(sorted(codes.items()))}")
    return alarms > 0


if __name__ == "__main__":
    sys.exit(main())
