"""What short scripts pay for `local()`, beside diskcache: `python benchmarks/local_scripts.py`.

The two take turns. Each row has the median seconds, and the median ratio to diskcache. A script is
timed from its launch to its exit, with compiled bytecode, as after an installation. A last line
compares the CPU time of a cached function's small miss with joblib's.
"""

from __future__ import annotations

import argparse
import compileall
import os
import subprocess
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

import diskcache
import joblib

import tiercluster
from tiercluster.client.setup import api_of
from tiercluster.common.interpreter import python_command, python_environment

VALUE = bytes(100)
FILE_BYTES = 2**16  # both store such a value as a file here; a start reads none of them
BATCH = 10_000
MISSES = 300  # of a cached function, in one round
MISS = 3
SCRIPT = f"import sys, {{}}; sys.exit({MISS} if {{}}.get(sys.argv[2]) is None else 0)"
OURS = SCRIPT.format("tiercluster", "tiercluster.local(sys.argv[1])")
THEIRS = SCRIPT.format("diskcache", "diskcache.Cache(sys.argv[1])")


class Missed(Exception):
    """A script did not find its value."""


def script_s(code: str, place: Path, key: str) -> float:
    command = python_command("-c", code, str(place), key)
    env = python_environment(os.environ)
    began = time.perf_counter()
    done = subprocess.run(command, env=env, check=False)
    if done.returncode == MISS:
        raise Missed
    done.check_returncode()
    return time.perf_counter() - began


def compare(name: str, rounds: int, theirs: Callable[[], float], ours: Callable[[], float]) -> None:
    try:
        times = [(theirs(), ours()) for _ in range(rounds)]
    except Missed:
        print(f"| {name} | | a miss |", flush=True)
        return
    their_s, our_s = map(median, zip(*times, strict=True))
    ratio = median(ours / theirs for theirs, ours in times)
    print(f"| {name} | {their_s:.2f} | {our_s:.2f} ({ratio:.1f}) |", flush=True)


def hits(name: str, place: Path, rounds: int, count: int, value: bytes) -> None:
    """Scripts read the middle one of ``count`` values."""
    with tiercluster.local(place, timeout=60) as ours, diskcache.Cache(place) as theirs:
        api_of(ours).values.max_entry_bytes = FILE_BYTES // 2
        for start in range(0, count, BATCH):
            keys = list(map(str, range(start, min(start + BATCH, count))))
            ours.set_many(dict.fromkeys(keys, value))
            with theirs.transact():
                for key in keys:
                    theirs.set(key, value)
    key = str(count // 2)
    compare(
        name, rounds, partial(script_s, THEIRS, place, key), partial(script_s, OURS, place, key)
    )


def writes(place: Path, rounds: int, count: int) -> None:
    def store_s(store: Callable[[str, bytes], object]) -> float:
        prefix = os.urandom(4).hex()
        began = time.perf_counter()
        for number in range(count):
            store(f"{prefix}:{number}", VALUE)
        return time.perf_counter() - began

    with tiercluster.local(place) as ours, diskcache.Cache(place) as theirs:
        name = f"{count:,} new small values, one call each"
        compare(name, rounds, partial(store_s, theirs.set), partial(store_s, ours.set))


def kilobyte(number: int) -> bytes:
    return b"%08d" % number * 128


def misses(place: Path, rounds: int, count: int) -> None:
    def miss_ms(cached: Callable[[int], bytes], turn: int) -> float:
        began = time.process_time()
        for number in range(turn * count, (turn + 1) * count):
            cached(number)
        return (time.process_time() - began) / count * 1000

    with tiercluster.local(place) as cache:
        both = joblib.Memory(place, verbose=0).cache(kilobyte), cache.cached(kilobyte)
        times = [[miss_ms(cached, turn) for cached in both] for turn in range(rounds)]
    their_ms, our_ms = map(median, zip(*times, strict=True))
    print(f"\nCPU time of a miss of 1 KB: joblib {their_ms:.2f} ms, local() {our_ms:.2f} ms")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--writes", type=int, default=10_000, help="0 leaves a row out")
    parser.add_argument("--entries", type=int, default=1_000_000, help="in a large cache")
    parser.add_argument("--files", type=int, default=10_000, help="in a large cache")
    parser.add_argument("--directory", default="/var/tmp")
    chosen = parser.parse_args()
    compileall.compile_dir(Path(tiercluster.__file__).parent, quiet=2)
    rows = {
        "A script with one hit": (1, VALUE),
        f"The same among {chosen.entries:,} entries": (chosen.entries, VALUE),
        f"The same among {chosen.files:,} files": (chosen.files, bytes(FILE_BYTES)),
    }
    print("| seconds (ratio) | diskcache | `local()` |\n| --- | --- | --- |")
    with tempfile.TemporaryDirectory(dir=chosen.directory) as root:
        for number, (name, (count, value)) in enumerate(rows.items()):
            if count:
                hits(name, Path(root, str(number)), chosen.rounds, count, value)
        if chosen.writes:
            writes(Path(root, "writes"), chosen.rounds, chosen.writes)
        misses(Path(root, "misses"), chosen.rounds, MISSES)


if __name__ == "__main__":
    main()
