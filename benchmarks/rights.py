"""What the check of rights costs a read: `python benchmarks/rights.py`.

Two applications take turns at one node: one may do everything, and one may only read "team-*".
Prints the median time of a call, and the quartiles of the ratios of the rounds. Values of 1 KiB.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median, quantiles
from timeit import repeat

from servers import PROGRAM, READY_S, free_port, make_keys, server, start_command

from tiercluster import Client

KEYS = [f"key{number}" for number in range(100)]
CALLS = 50  # in one turn
RIGHTS = {"free": (), "restricted": ("--read=team-*",)}


def compare(name: str, calls: list[Callable[[], object]], rounds: int) -> None:
    free, restricted = times = list[float](), list[float]()
    for number in range(rounds):
        order = (0, 1) if number % 2 else (1, 0)
        for at in order:
            times[at].append(1e6 * median(repeat(calls[at], number=1, repeat=CALLS)))
    low, ratio, high = quantiles(b / a for a, b in zip(free, restricted, strict=True))
    print(
        f"{name}: {median(free):.0f} us, restricted {median(restricted):.0f} us, "
        f"ratio {ratio:.3f} ({low:.3f} to {high:.3f})"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=200)
    rounds = parser.parse_args().rounds
    port = free_port()
    connect = partial(Client, f"127.0.0.1:{port}", namespace="team-a", timeout=READY_S)
    with tempfile.TemporaryDirectory() as directory:
        keys = make_keys(Path(directory, "keys"))
        for name, flags in RIGHTS.items():
            keygen = [*PROGRAM, "keygen", f"--out={keys}", f"--client={name}", *flags]
            subprocess.run(keygen, check=True, capture_output=True)
        with (
            server(start_command(Path(directory, "n1"), port, f"--credentials={keys}"), port),
            connect(credentials=keys / "clients/free") as free,
            connect(credentials=keys / "clients/restricted") as restricted,
        ):
            free.set_many(dict.fromkeys(KEYS, os.urandom(1024)))
            both = free, restricted
            compare("get", [partial(client.get, KEYS[0]) for client in both], rounds)
            compare("get_many of 100", [partial(client.get_many, KEYS) for client in both], rounds)


if __name__ == "__main__":
    main()
