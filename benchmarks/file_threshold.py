"""From which size a value is quicker as a file: `python benchmarks/file_threshold.py`.

Two clients of one local node take turns with the same arrays. One stores them as entries, which
stay in memory, and the other as files. The same is then done on three nodes with two copies. Prints
milliseconds as an entry and as a file, and their ratio: below 1 the file is quicker.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

import numpy

import tiercluster
from tiercluster.client.setup import api_of
from tiercluster.testing import Cluster
from tiercluster.values.limits import MAX_VALUE_BYTES

SIZES_KIB = (64, 128, 256, 512, 1024, 2048, 4096, 8000)


def compare(where: str, connect: Callable[[], tiercluster.Client], rounds: int) -> None:
    with connect() as entries, connect() as files:
        api_of(entries).values.max_entry_bytes = MAX_VALUE_BYTES
        api_of(files).values.max_entry_bytes = 0
        for kib in SIZES_KIB:
            value, times = numpy.random.default_rng(0).random(kib * 128), defaultdict(list)
            for client in (entries, files) * rounds:
                for verb, arguments in (("set", ("key", value)), ("get", ("key",))):
                    began = time.perf_counter()
                    getattr(client, verb)(*arguments)
                    times[verb].append(1000 * (time.perf_counter() - began))
            pairs = [(median(its[::2]), median(its[1::2])) for its in times.values()]
            cells = [f"{entry:.2f}, {file:.2f} ({file / entry:.2f})" for entry, file in pairs]
            print(f"| {where}, {kib} KiB | {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--directory", default="/var/tmp")
    chosen = parser.parse_args()
    print("| entry, file (ratio) | set | get |\n| --- | --- | --- |")
    with tempfile.TemporaryDirectory(dir=chosen.directory) as root:
        compare("local", partial(tiercluster.local, root, linger=0), chosen.rounds)
        with Cluster(flags=["--hot=256MiB", "--cold=2GiB"], directory=Path(root, "nodes")) as nodes:
            compare("cluster", nodes.client, chosen.rounds)


if __name__ == "__main__":
    main()
