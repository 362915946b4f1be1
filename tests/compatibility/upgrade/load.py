"""A client that writes and checks persistent values until its standard input is closed.

    python -m tests.compatibility.upgrade.load ADDRESSES PREFIX

It uses only the public API, so that any release can run it. It prints one line once all keys are
stored, and a JSON report at the end.
"""

from __future__ import annotations

import json
import random
import select
import sys

import tiercluster
from tests.harness.promise import Oracle, number_in, value_of

SIZES = [5_000_000] * 4 + [100_000] * 16 + [200] * 180  # in parts, on disk, and tiny
PAUSE_S = 0.02
WRITE_SHARE = 0.4


def main(addresses: str, prefix: str) -> None:
    oracle = Oracle()
    chance = random.Random(prefix)
    sizes = {f"{prefix}{number}": size for number, size in enumerate(SIZES)}
    keys = list(sizes)
    errors = []

    with tiercluster.Client(addresses, timeout=60, persist=True) as cache:

        def write(key: str) -> None:
            number = oracle.begin(key)
            assert cache.set(key, value_of(key, number, chance.randbytes(sizes[key])))
            oracle.acknowledge(key, number)

        def read(key: str) -> None:
            oracle.judge(key, oracle.floor(key), number_in(key, cache.get(key)))

        for key in keys:
            write(key)
        print("stored", flush=True)

        # Half of the keys are not written again, so a value that is lost stays lost.
        while not select.select([sys.stdin], [], [], PAUSE_S)[0]:
            try:
                if chance.random() < WRITE_SHARE:
                    write(chance.choice(keys[::2]))
                else:
                    read(chance.choice(keys))
            except tiercluster.TierclusterError as error:
                errors.append(repr(error))

        for key in keys:
            read(key)

    report = {
        "version": tiercluster.__version__,
        "errors": errors,
        "breaches": [repr(breach) for breach in oracle.breaches],
        "numbers": {key: oracle.floor(key) for key in keys},
    }
    print(json.dumps(report))


if __name__ == "__main__":
    main(*sys.argv[1:])
