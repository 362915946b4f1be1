"""What the command lines of the special worlds share: their arguments, and the loop over seeds."""

from __future__ import annotations

import argparse
import gc
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext

from .world import ClusterWorld


def seed_parser(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("seed", type=int)
    parser.add_argument("--trace", action="store_true", help="print everything that happened")
    parser.add_argument("--count", type=int, default=1, help="run so many seeds, from SEED on")
    return parser


def run_seeds[W: ClusterWorld](
    arguments: argparse.Namespace,
    make: Callable[[int, bool], W],
    around: Callable[[], AbstractContextManager[object]] = nullcontext,
) -> Iterator[tuple[int, W, str]]:
    """Run each world and print its trace. Yields its seed, the world, and its alarm if any."""
    gc.set_threshold(100_000, 50, 1000)  # a quarter less time
    for seed in range(arguments.seed, arguments.seed + arguments.count):
        world = make(seed, arguments.trace)
        alarm = ""
        try:
            with around():
                world.run()
        except Exception as found:  # noqa: BLE001 - a core that raises is a finding, too
            alarm = f"{type(found).__name__}: {found}"
        for line in world.loop.trace.lines:
            print(line)
        yield seed, world, alarm
